"""`DescentCosts`: the time that the descents of a search take with each method, estimated from the traced program.

All work is counted in array entries of the loss, for each of which a gradient takes about 4 ns.
"""

from typing import NamedTuple

from ...core.running._job import current_team
from ..problem.compiled import Compiled
from ..problem.problem import HostProblem
from .descents import Method, takes_lbfgs_steps

__all__ = ["DescentCosts", "is_gradient_slower_than_python"]

_HOST_WORK = 150_000  # of one evaluation from Python, beside the gradient
_RESTART_WORK = 100_000  # the same in a plain loop of restarts, such as one with SciPy
_UNNOTICED_WORK = 1e8  # less than half a second
_LOOP_WORK = 10_000  # the same in a compiled loop
_MOVE_WORK = 700_000  # of Python around a compiled descent
_UPDATE_WORK_PER_VARIABLE = 80  # of a step of L-BFGS
_OPERATIONS_OF_LOOP = 120  # The gradient of a loss with so many takes as long to compile as L-BFGS itself.
_NEGLIGIBLE_HOST_SHARE = 0.3  # of a gradient; a compiled loop then saves little


class _Effort(NamedTuple):
    """The work of compiling L-BFGS alone, and the factors by which the times of the loss and of an update change."""

    compilation: float
    loss_slowdown: float = 1.0
    update_slowdown: float = 1.0


# These are medians over 22 small models.
_EFFORTS = {
    Method.QUICKLY_COMPILED: _Effort(compilation=1e8, loss_slowdown=3, update_slowdown=2),
    Method.COMPILED: _Effort(compilation=2.5e8),
    Method.OPTIMIZED: _Effort(compilation=5e8, loss_slowdown=0.75),
}


class DescentCosts:
    """The costs of descents on a `problem`. `plain_method` is the one that compiles nothing."""

    def __init__(self, problem: HostProblem):
        function = problem.objective.function
        self.plain_method = Method.HOST if takes_lbfgs_steps(problem) else Method.SOLVER
        self._can_compile = _can_compile_loop(problem)
        self._loss_work = 0.0
        self._update_work = _UPDATE_WORK_PER_VARIABLE * len(problem.lower)
        self._relative_length = 1.0
        if self._can_compile:
            self._loss_work = function.work.evaluation
            self._relative_length += function.work.operations / _OPERATIONS_OF_LOOP

    @property
    def has_cheap_gradient(self) -> bool:
        """Whether Python would take longer than the gradient, and a compiled loop can save that time."""
        return self._can_compile and 2 * self._gradient_work(Method.COMPILED) < _HOST_WORK

    @property
    def gains_from_loop(self) -> bool:
        """Whether a compiled loop is possible, and saves a noticeable share of the time."""
        return self._can_compile and _NEGLIGIBLE_HOST_SHARE * self._loss_work < _HOST_WORK

    def choose_method(self, num_gradients: float, max_gradients: float, current: Method) -> tuple[Method, float]:
        """Return the method that takes the most gradients while plain restarts take `num_gradients`, and their number.

        That lies between `num_gradients` and `max_gradients`. Of equal methods it is the quickest. The `current` one
        has been compiled already.
        """
        if not self._can_compile:
            return self.plain_method, num_gradients
        work_of_restarts = num_gradients * (self._loss_work + _RESTART_WORK)
        available_work = work_of_restarts + _UNNOTICED_WORK - self._compilation_work(current)

        def compilation_left(method: Method) -> float:
            return 0.0 if method is current else self._compilation_work(method)

        def count_gradients(method: Method) -> float:
            affordable = (available_work - compilation_left(method)) / self._gradient_work(method)
            return min(max(affordable, num_gradients), max_gradients) if method.is_compiled else num_gradients

        def rank(method: Method) -> tuple[float, float]:
            count = count_gradients(method)
            return -count, compilation_left(method) + count * self._gradient_work(method)

        best = min((Method.HOST, *_EFFORTS), key=rank)
        return best, count_gradients(best)

    def move_in_gradients(self, method: Method) -> float:
        """Return the time of Python around a compiled descent, in gradients of that descent."""
        return _MOVE_WORK / self._gradient_work(method) if method.is_compiled else 0.0

    def _gradient_work(self, method: Method) -> float:
        if method.is_compiled:
            effort = _EFFORTS[method]
            return effort.loss_slowdown * self._loss_work + effort.update_slowdown * self._update_work + _LOOP_WORK
        return self._loss_work + self._update_work + _HOST_WORK

    def _compilation_work(self, method: Method) -> float:
        return _EFFORTS[method].compilation * self._relative_length if method.is_compiled else 0.0


def is_gradient_slower_than_python(function: Compiled) -> bool:
    """Return whether a loop in Python mostly waits for this function's gradient, during which other threads run."""
    return function.work.evaluation > _HOST_WORK


def _can_compile_loop(problem: HostProblem) -> bool:
    function = problem.objective.function
    if type(function) is not Compiled or not takes_lbfgs_steps(problem) or current_team().is_multiprocess:
        return False
    return function.has_reverse_gradient(problem.flat_start)
