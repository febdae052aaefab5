"""The descent where a Hessian costs many gradients: quasi-Newton steps, and Newton's only while they pay.

1. Quasi-Newton steps run until the value no longer falls.
2. If they progress poorly, and have cost as much as Newton's method would, that takes over.
3. If it gains less for its cost, quasi-Newton steps take the rest of the run.

An end that the certificate does not accept is finished by Newton's method, within a budget.
"""

import enum
import functools
from collections.abc import Callable

import numpy as np

from ..core.results.status import Ending
from ..parts._quasi_newton import DeferredDenseInverse, DenseInverse, LimitedInverse, QuasiNewton
from .collapse import end_if_collapsed
from .constrained.barrier_host import barrier_on_host
from .constrained.best_point import run_keeping_best_point
from .growing_samples import MIN_BLOCKS, GrowingSamples
from .kinks.method import solve_with_kinks
from .loop import IterationMonitor
from .plan import is_dense_spectrum_affordable, keeps_dense_inverse
from .problem.problem import HostProblem
from .settling import CONVERGENCE_WINDOW, VALUE_ERROR_IN_EPSILONS, has_settled
from .trust_region.host import trust_region_on_host
from .trust_region.quasi_newton import iterate_quasi_newton
from .trust_region.step import Box

__all__ = [
    "build_quasi_newton",
    "can_finish_by_newton",
    "descend_by_quasi_newton",
    "finish_by_newton",
    "is_progress_poor",
    "limit_detection",
    "work_so_far",
]

_PAIR_RANGE = (10, 30)  # of L-BFGS; networks need a third of the steps with the longer memory
_MAX_PAIR_ENTRIES = 10_000_000  # of the stored steps, unless they are the fewest: 160 MB with the gradients' changes
_DEFERRED_PAIRS = 100  # Up to about so many steps, L-BFGS with all its pairs needs fewer gradients than dense BFGS.
_MIN_DEFERRED_WORK = 1e7  # array entries of a gradient, beside which the recursion over those pairs is negligible
_UPDATE_WORK_PER_VARIABLE = 100  # array entries that a step handles beside its gradient, mostly in those pairs

_HESSIANS_BEFORE_NEWTON = 4  # About half of what Newton's method needs where it does well.
_MIN_STEPS_BEFORE_NEWTON = 200  # Compiling the Hessian costs at least so many gradients.
_MAX_STEPS_BEFORE_NEWTON = 4000  # They cost as much as four of the longest steps by conjugate gradients.
_PROGRESS_CHECK_INTERVAL = 25  # steps, since each check reads the whole history
_GOOD_REDUCTION = 0.1  # A method that brings the value or the gradient to this fraction is doing well.
_STIFF_DISCOUNT = 0.1  # A descent that shows no end pays only this fraction of the price of a sparse factor.
_NEWTON_WINDOW = 8  # steps, of which the first few only find the trust radius

_MIN_FINISHING_WORK = 3e9  # in array entries: some ten seconds
_MIN_FINISHING_PRODUCTS = 2000  # a few steps by conjugate gradients
_BARRIER_STEPS = 30  # The interior-point method needs about so many Hessians, also from a good start.
_MIN_BARRIER_WORK = 3e10  # in array entries: about a minute


class _Phase(enum.IntEnum):
    """The phases of the descent. Checkpoints store these numbers."""

    DESCENT = 1
    NEWTON = 2
    LAST_DESCENT = 3


def descend_by_quasi_newton(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    """Take quasi-Newton steps from `x`; Newton's if these progress poorly; and the former again if Newton's do worse.

    The `monitor` ends the run. A resumed run skips to the phase that it was in.
    """
    if monitor.phases.descent.earlier_gradients is None:
        monitor.phases.descent.earlier_gradients = problem.objective.calls["gradient"]

    try:
        _run_phases(problem, x, monitor)
    finally:
        limit_detection(problem, max(work_so_far(problem), monitor.phases.newton.detection_budget))


def _run_phases(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    descent, newton = monitor.phases.descent, monitor.phases.newton
    is_smooth = problem.objective.function.is_smooth
    _name_descent(problem, monitor)
    if descent.phase == _Phase.DESCENT:
        # The relaxation of a network's kinks takes longer than the whole descent.
        may_hand_over = is_smooth or not problem.route.is_network
        _run_quasi_newton(problem, x, monitor, may_hand_over=may_hand_over)
        if monitor.has_ended:
            return
        descent.phase = _Phase.NEWTON
        newton.decrease_to_beat = _recent_decrease_per_gradient(monitor)
        newton.detection_budget = work_so_far(problem) / (_STIFF_DISCOUNT if _is_sparse(monitor) else 1)
        _begin_newton_window(monitor)

    monitor.name_algorithm("trust-region")
    limit_detection(problem, newton.detection_budget)
    if not is_smooth:
        solve_with_kinks(trust_region_on_host, problem, monitor.x, monitor)
        return
    if descent.phase == _Phase.NEWTON:
        has_newton_lost = _run_newton_while_it_pays(problem, monitor)
        can_continue = has_newton_lost and monitor.reopen()
        if not can_continue:
            return
        descent.phase = _Phase.LAST_DESCENT

    _run_quasi_newton(problem, monitor.x, monitor, may_hand_over=False)


def _name_descent(problem: HostProblem, monitor: IterationMonitor) -> None:
    """Name the quasi-Newton methods that have run up to the current step."""
    if problem.objective.function.num_blocks >= MIN_BLOCKS:
        monitor.name_algorithm("adaptive-sample-size")
    inverse = _choose_inverse(problem)
    monitor.name_algorithm("self-scaling-bfgs" if isinstance(inverse, DenseInverse) else "l-bfgs")
    if monitor.phases.descent.has_switched_to_dense:
        monitor.name_algorithm("self-scaling-bfgs")


def work_so_far(problem: HostProblem) -> float:
    """Return the work of all quasi-Newton steps of a call, in array entries."""
    cost = problem.route.cost
    return problem.objective.calls["gradient"] * (cost.gradient_work + _UPDATE_WORK_PER_VARIABLE * cost.n)


def limit_detection(problem: HostProblem, budget: float) -> None:
    """Let the problem's functions detect their sparsity only for this much work."""
    for function in problem.unstacked_functions:
        function.detection_budget = budget


def can_finish_by_newton(problem: HostProblem) -> bool:
    """Return whether Newton's method can finish the run without taking far longer than the run itself.

    It cannot for a large neural network with kinks. Under constraints it is an interior-point method, whose Hessians
    must fit into a budget of work or be sparse. That budget also becomes the problem's limit for detecting sparsity.
    """
    cost = problem.route.cost  # of one dense Hessian
    is_network = problem.route.is_network
    if is_network and problem.has_kinks and not is_dense_spectrum_affordable(problem, cost.n):
        return False
    if problem.constraints is None:
        return True

    budget = max(_MIN_BARRIER_WORK, work_so_far(problem))
    limit_detection(problem, budget)
    function = problem.objective.function
    start = problem.flat_start
    are_dense_hessians_affordable = _BARRIER_STEPS * cost.work <= budget
    if are_dense_hessians_affordable:
        return function.has_matrices(start)
    return not is_network and function.has_sparse_curvature(start)


def finish_by_newton(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Finish a run from `x` by Newton's method, and return the multipliers of its constraints.

    A neural network may have no minimum that Newton's method can reach, and the step limit would take hours. So its
    run stops after a limited number of Hessian–vector products.
    """
    calls = problem.objective.calls
    cost = problem.route.cost

    newton = monitor.phases.newton
    if newton.max_products is None:  # A resumed run keeps its limits.
        min_products = _MIN_FINISHING_PRODUCTS if problem.constraints is None else _BARRIER_STEPS * cost.n
        newton.max_products = calls["hvp"] + max(min_products, _MIN_FINISHING_WORK / cost.gradient_work)
        newton.detection_budget = max(_MIN_FINISHING_WORK, work_so_far(problem))
    max_products = newton.max_products
    limit_detection(problem, newton.detection_budget)

    def is_over_budget() -> bool:
        return problem.route.is_network and calls["hvp"] > max_products

    with monitor.handing_over_if(is_over_budget):
        if problem.constraints is None:
            monitor.name_algorithm("trust-region")
            return solve_with_kinks(functools.partial(trust_region_on_host, is_finish=True), problem, x, monitor)
        monitor.name_algorithm("filter-line-search")
        run = functools.partial(solve_with_kinks, barrier_on_host, problem, x, monitor)
        return run_keeping_best_point(run, x, monitor, is_cut_short=is_over_budget)


# ---- quasi-Newton steps ------------------------------------------------------------------------------


def _run_quasi_newton(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor, *, may_hand_over: bool) -> None:
    """Take quasi-Newton steps until the `monitor` ends the run. With `may_hand_over`, return early if progress is poor.

    A line search may fail because the estimate of the Hessian is spoiled, so the method then restarts with a new one.
    """
    objective = problem.objective
    values: list[float] = []
    descent = monitor.phases.descent
    if descent.first_step_of_estimate is None:
        descent.first_step_of_estimate = monitor.step
    while True:
        # Nearly every trial is accepted, so its gradient is computed with its value, and then read from the cache.
        method = build_quasi_newton(
            problem, lambda x: objective.first_order(x)[0], lambda x: objective.function.jacobian(x)[0]
        )
        stages = GrowingSamples(method, objective, monitor.phases.samples)
        for previous, current in iterate_quasi_newton(method, x, monitor, stages.step):
            if isinstance(method.inverse, DeferredDenseInverse) and method.inverse.is_dense:
                descent.has_switched_to_dense = True  # A resumed run may be past this phase.
                monitor.name_algorithm("self-scaling-bfgs")
            if not stages.has_all_rows:
                continue
            new_rows = monitor.history_rows[len(values) :]
            values += [float(value) for value, *_ in new_rows]
            if end_if_collapsed(monitor):
                return
            if has_settled(problem, values, previous.x, current.x):
                monitor.termination = Ending.CONVERGED
                return
            if may_hand_over and is_progress_poor(monitor):
                return

        # No iterate was recorded if the initial value or gradient is not finite. To record it ends the run as diverged.
        if not monitor.history_rows:
            value, gradient = objective.first_order(x)
            monitor(x, value, np.linalg.norm(gradient))
        if monitor.has_ended:
            return

        # If even a fresh estimate has failed within a few steps, the value cannot be lowered further.
        if monitor.step - descent.first_step_of_estimate < CONVERGENCE_WINDOW:
            monitor.termination = Ending.CONVERGED
            return
        descent.first_step_of_estimate = monitor.step
        x = monitor.x


def build_quasi_newton(
    problem: HostProblem, value: Callable[[np.ndarray], float], gradient: Callable[[np.ndarray], np.ndarray]
) -> QuasiNewton:
    """Return the quasi-Newton method for a function of the problem's variables, without any curvature yet."""
    box = Box(problem.lower, problem.upper) if problem.is_bounded else Box()
    is_dense = keeps_dense_inverse(problem)
    return QuasiNewton(
        value,
        gradient,
        inverse=_choose_inverse(problem),
        project=problem.clip_to_bounds,
        is_free=box.is_free,
        relative_value_error=VALUE_ERROR_IN_EPSILONS * problem.machine_epsilon,
        # A dense estimate learns a kink only from steps that cross it, which bisection finds.
        interpolates=not problem.has_kinks or not is_dense,
    )


def _choose_inverse(problem: HostProblem) -> DenseInverse | LimitedInverse | DeferredDenseInverse:
    """Return an empty estimate of the inverse Hessian, of the kind that suits the problem."""
    if not keeps_dense_inverse(problem):
        return LimitedInverse(int(np.clip(_MAX_PAIR_ENTRIES // len(problem.lower), *_PAIR_RANGE)))

    # Penalties rescale the matrix, samples replace it by their Hessian, and limited memory cannot learn kinks.
    function = problem.objective.function
    if problem.constraints is not None or function.num_blocks >= MIN_BLOCKS or not function.is_smooth:
        return DenseInverse()
    has_costly_gradient = problem.route.cost.gradient_work >= _MIN_DEFERRED_WORK
    return DeferredDenseInverse(_DEFERRED_PAIRS) if has_costly_gradient else DenseInverse()


def is_progress_poor(monitor: IterationMonitor) -> bool:
    """Return whether a quasi-Newton run should hand over to Newton's method. This is tested only every few steps.

    It should if its second half has made little progress, and it has already cost as much as Newton's method would,
    with either dense or sparse Hessians.
    """
    if monitor.step % _PROGRESS_CHECK_INTERVAL != 0:
        return False
    if _has_fallen_tenfold_since(monitor, monitor.step // 2):
        return False

    num_hessians = _HESSIANS_BEFORE_NEWTON if monitor.problem.constraints is None else _BARRIER_STEPS / 2
    newton_cost = num_hessians * monitor.problem.route.cost.in_gradients
    break_even_step = min(max(newton_cost, _MIN_STEPS_BEFORE_NEWTON), _MAX_STEPS_BEFORE_NEWTON)
    return monitor.step >= break_even_step or _is_sparse_newton_worthwhile(monitor)


def _is_sparse_newton_worthwhile(monitor: IterationMonitor) -> bool:
    """Return whether the Hessian is sparse, and the run has cost as much as the detection of its pattern would.

    That detection is most of the cost of a sparse Newton method. An unconstrained run whose gains per step do not
    shrink is probably stiff, and needs to have cost only a fraction of it.
    """
    problem = monitor.problem
    is_constrained = problem.constraints is not None
    if is_constrained and problem.route.is_network:
        return False

    min_work = problem.objective.function.detection_work
    is_stiff = not is_constrained and _has_steady_gains(monitor)
    if is_stiff:
        min_work *= _STIFF_DISCOUNT
    elif monitor.step < _MIN_STEPS_BEFORE_NEWTON:
        return False
    return work_so_far(problem) >= min_work and _is_sparse(monitor)


def _has_steady_gains(monitor: IterationMonitor) -> bool:
    """Return whether the gain of a step has not fallen since the run's second quarter, as on a stiff problem."""
    at_quarter, at_half, latest = (_value_at(monitor, monitor.step // divisor) for divisor in (4, 2, 1))
    return at_half - latest >= 1.5 * (at_quarter - at_half)  # A constant gain has the ratio 2.


def _is_sparse(monitor: IterationMonitor) -> bool:
    descent = monitor.phases.descent
    if descent.is_sparse is None:
        descent.is_sparse = monitor.problem.objective.function.has_short_columns(monitor.x)
    return bool(descent.is_sparse)


def _has_fallen_tenfold_since(monitor: IterationMonitor, step: int) -> bool:
    """Return whether the value's magnitude or the least norm of the gradient has fallen tenfold since a step."""
    values, gradient_norms, *_ = np.array(monitor.history_rows, np.float64).T
    has_value_fallen = abs(values[-1]) <= _GOOD_REDUCTION * abs(values[step])
    has_gradient_fallen = gradient_norms[step:].min() <= _GOOD_REDUCTION * gradient_norms[: step + 1].min()
    return bool(has_value_fallen or has_gradient_fallen)


def _value_at(monitor: IterationMonitor, step: int) -> float:
    value, *_ = monitor.history_rows[step]
    return float(value)


# ---- Newton's trial ----------------------------------------------------------------------------------


def _recent_decrease_per_gradient(monitor: IterationMonitor) -> float:
    """Return the mean decrease for one gradient over the last quarter of the quasi-Newton steps."""
    gradients = monitor.problem.objective.calls["gradient"] - (monitor.phases.descent.earlier_gradients or 0)
    decrease = _value_at(monitor, 3 * monitor.step // 4) - _value_at(monitor, monitor.step)
    return decrease / (gradients / 4)


def _begin_newton_window(monitor: IterationMonitor) -> None:
    monitor.phases.newton.window_step = monitor.step
    monitor.phases.newton.window_products = monitor.problem.objective.calls["hvp"]


def _run_newton_while_it_pays(problem: HostProblem, monitor: IterationMonitor) -> bool:
    """Take Newton's steps, and return whether they have ended because a window of them gained too little."""
    has_lost = False

    def judge_finished_window() -> bool:
        nonlocal has_lost
        if monitor.step - monitor.phases.newton.window_step >= _NEWTON_WINDOW:
            has_lost = not _has_window_paid(monitor)
            _begin_newton_window(monitor)
        return has_lost

    with monitor.handing_over_if(judge_finished_window):
        trust_region_on_host(_for_gauss_newton(problem, monitor.x), monitor.x, monitor)
    monitor.restart_state = None  # A checkpoint of this phase is of no use to the next.
    return has_lost


def _for_gauss_newton(problem: HostProblem, x: np.ndarray) -> HostProblem:
    """Return a fit as its sum of squares, whose Jacobian the standard errors need anyway. Other problems stay."""
    squares = problem.objective.as_squares
    if squares is None or not squares.function.has_matrices(x):
        return problem
    squares.calls = problem.objective.calls
    squares.function.jacobian(x)  # A resumed run must read the residuals from the same program.
    return problem.with_objective(squares)


def _has_window_paid(monitor: IterationMonitor) -> bool:
    """Return whether the last few Newton steps gained more per gradient than quasi-Newton steps did, or gained much."""
    newton = monitor.phases.newton
    first_step = int(newton.window_step)
    products = monitor.problem.objective.calls["hvp"] - newton.window_products
    cost_in_gradients = products * monitor.problem.route.cost.gradients_per_product
    decrease = _value_at(monitor, first_step) - _value_at(monitor, monitor.step)
    quasi_newton_decrease = newton.decrease_to_beat * cost_in_gradients
    return decrease >= quasi_newton_decrease or _has_fallen_tenfold_since(monitor, first_step)
