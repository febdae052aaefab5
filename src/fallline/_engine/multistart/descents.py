"""The descents of a search, which have no certificate, and give up once they are unlikely to beat a target."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import Array

from ...core.arrays import trees
from ...core.compilation.compiling import MatmulHeavyJit
from ...core.objectives.trial_errors import evaluate_trial
from ...core.results.status import Ending
from ...core.running._job import current_team
from ...core.running.sweep import sweep
from ..loop import metric_names_of
from ..problem.compiled import Compiled
from ..problem.objectives import Squares
from ..problem.problem import HostProblem
from ..problem.programs import ProgramSignature
from ..solver import SHORT_RUN_STEPS, DefaultSolver
from . import lbfgs
from .ends import End, EndKind, end_of_run, falls_without_bound, free_gradient, value_tolerance

__all__ = ["Descents", "SearchStopped"]

_MAX_EVALUATIONS = 2000  # of one descent; a network would go on gaining a little for ever
_SETTLED_FRACTION = 0.1  # of the tolerance of values, so that what a settled descent has left stays within it
_COMPILED_CHUNK = 5 * lbfgs.WINDOW  # evaluations of a cheap gradient between two checks of the user's limits

# Work in array entries of the loss, for each of which a gradient takes about 4 ns.
_HOST_WORK = 110_000  # of one evaluation from Python, beside the gradient
_COMPILED_WORK = 10_000  # the same in the compiled loop
_MAX_CHEAP_GRADIENT_WORK = 500_000  # Beside a costlier gradient, compiling saves little.


class SearchStopped(Exception):
    """Ends a search from within a descent, when a limit of the user's is reached."""


@dataclasses.dataclass
class Descents:
    """The descents for one `problem`, each of at most `steps` iterations.

    `check_limits()` raises `SearchStopped` if the search must end.
    """

    problem: HostProblem
    steps: int
    check_limits: Callable[[], None]
    is_compiled: bool = False
    inverse_curvatures: np.ndarray | None = None  # of each variable, as the last L-BFGS descent has estimated them

    @property
    def takes_lbfgs_steps(self) -> bool:
        """Whether L-BFGS suits the problem. A fit whose gradient needs the Jacobian gains more from Gauss–Newton."""
        return self.problem.constraints is None and not isinstance(self.problem.objective, Squares)

    def estimate_compiled_speedup(self) -> float:
        """Return how many times as fast a compiled descent would be, or 1 if none is possible or worthwhile."""
        function = self.problem.objective.function
        if type(function) is not Compiled or not self.takes_lbfgs_steps or current_team().is_multiprocess:
            return 1.0
        work = function.work.evaluation
        if work > _MAX_CHEAP_GRADIENT_WORK or not function.has_reverse_gradient(self.problem.flat_start):
            return 1.0
        return (work + _HOST_WORK) / (work + _COMPILED_WORK)

    def descend(self, start: np.ndarray, scales: np.ndarray, target: float = np.inf) -> End:
        """Descend by the quickest method. `scales` has a typical change of each variable."""
        if not self.takes_lbfgs_steps:
            return self.descend_by_solver(start, target)
        self.problem.begin_descent()
        return self._reject_if_unbounded(self._descend_by_lbfgs(start, scales, target), target)

    def descend_by_solver(self, start: np.ndarray, target: float = np.inf) -> End:
        """Make a short run of the default solver."""
        problem = self.problem
        problem.begin_descent()
        values: list[float] = []

        def should_give_up(_x: np.ndarray, value: float) -> bool:
            self.check_limits()
            values.append(value)

            # Under constraints the values may also rise, while the point becomes feasible.
            variation = np.ptp(values[-lbfgs.WINDOW :]) if len(values) > lbfgs.WINDOW else np.inf
            return bool(value - lbfgs.EXTRAPOLATION * variation > target)

        solver = DefaultSolver(problem, step_callback=should_give_up)
        run = solver.run_algorithm(start, min(self.steps, SHORT_RUN_STEPS))
        self.check_limits()
        return self._reject_if_unbounded(end_of_run(problem, run), target)

    def descend_in_one_sweep(self, starts: np.ndarray) -> list[End] | None:
        """Make a short run from each row of `starts` in one compiled program. Return None if JAX cannot trace it."""
        problem = self.problem
        compiled_solver = DefaultSolver(problem).to_compiled_solver(self.steps)
        if compiled_solver is None:
            return None

        # `sweep` asks a function of a random key for each initial point. Here the seeds only count the runs.
        starts = problem.clip_to_bounds(starts)
        remaining_starts = iter(starts)
        steps = min(self.steps, SHORT_RUN_STEPS)
        runs = sweep(
            compiled_solver.prepared.problem,
            lambda _key: problem.tree(next(remaining_starts)),
            compiled_solver.method,
            range(len(starts)),
            steps=steps,
            record=("value",),
            progress=False,
        )
        problem.objective.calls.update({name: int(np.sum(counts)) for name, counts in runs.calls.counts.items()})

        points = np.asarray(jax.vmap(trees.flatten)(runs.x), np.float64)
        metrics = np.array([runs.measures[name] for name in metric_names_of(problem)], np.float64).T
        codes = np.asarray(runs.status.code)
        kinds = np.where(np.asarray(runs.steps) < steps, EndKind.SETTLED, EndKind.UNFINISHED)
        if problem.constraints is not None:
            kinds[~np.asarray(runs.state.is_feasible)] = EndKind.INFEASIBLE
        kinds[(codes == Ending.DIVERGED) | ~np.isfinite(metrics).all(axis=1)] = EndKind.DIVERGED
        first_values = np.asarray(runs.history["value"])[:, 0].tolist()
        ends = map(End, points, metrics, map(EndKind, kinds), starts, first_values)
        return [self._reject_if_unbounded(end, np.inf) for end in ends]

    def _reject_if_unbounded(self, end: End, target: float) -> End:
        if end.is_valid and end.value < target and falls_without_bound(self.problem, end):
            return end._replace(kind=EndKind.DIVERGED)
        return end

    def _descend_by_lbfgs(self, start: np.ndarray, scales: np.ndarray, target: float) -> End:
        problem = self.problem
        first_value, gradient = problem.objective.first_order(start)
        if not np.isfinite(first_value):
            return End(start, np.full(2, np.nan), EndKind.DIVERGED, start, first_value)

        dtype = problem.dtype if self.is_compiled else np.dtype(np.float64)
        bounds = (problem.lower.astype(dtype), problem.upper.astype(dtype)) if problem.is_bounded else (None, None)
        limits = lbfgs.Limits(*bounds, np.zeros((), dtype), np.asarray(target, dtype), np.zeros((), np.int32))
        descent = lbfgs.begin_descent(start.astype(dtype), first_value, gradient, scales, limits)
        max_evaluations = min(self.steps, _MAX_EVALUATIONS)
        while descent.evaluations < max_evaluations and not descent.has_ended(limits):
            self.check_limits()
            min_gain = _SETTLED_FRACTION * value_tolerance(problem, float(descent.iterate.value), first_value)
            chunk = _COMPILED_CHUNK if self.is_compiled else lbfgs.WINDOW
            pause = min(int(descent.evaluations) + chunk, max_evaluations)
            limits = limits._replace(min_gain=np.asarray(min_gain, dtype), max_evaluations=np.asarray(pause, np.int32))
            descent = self._advance(descent, limits)

        self.inverse_curvatures = np.asarray(descent.iterate.inverse.diagonal, np.float64)
        x = problem.clip_to_bounds(np.asarray(descent.iterate.x))
        gradient = free_gradient(problem, x, np.asarray(descent.iterate.gradient))
        metrics = np.array([descent.iterate.value, np.linalg.norm(gradient)], np.float64)
        kind = EndKind.SETTLED if descent.gain <= limits.min_gain else EndKind.UNFINISHED
        return End(x, metrics, kind, start, first_value)

    def _advance(self, descent: lbfgs.Descent, limits: lbfgs.Limits) -> lbfgs.Descent:
        objective = self.problem.objective
        function = objective.function

        def evaluate(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            value, gradient = objective.first_order(np.asarray(x, np.float64))
            return x.dtype.type(value), np.asarray(gradient, x.dtype)

        def advance_on_host() -> lbfgs.Descent:
            return lbfgs.advance(evaluate, descent, limits)  # pyright: ignore[reportArgumentType]

        def advance_compiled() -> lbfgs.Descent:
            assert isinstance(function, Compiled)
            advanced = jax.tree.map(np.array, _compile_advance(function.signature)(function.data, descent, limits))
            objective.calls["gradient"] += int(advanced.evaluations - descent.evaluations)
            return advanced

        if not self.is_compiled:
            return advance_on_host()

        # An error at one trial point ends a compiled loop, whereas the host only shortens its step.
        return evaluate_trial(advance_compiled, advance_on_host, is_start=lambda: False)


@functools.lru_cache(maxsize=8)
def _compile_advance(signature: ProgramSignature) -> MatmulHeavyJit:
    def advance(data: list[Array], descent: lbfgs.Descent, limits: lbfgs.Limits) -> lbfgs.Descent:
        return lbfgs.advance(jax.value_and_grad(lambda x: signature.call(data, x)[0]), descent, limits)

    return MatmulHeavyJit(advance)
