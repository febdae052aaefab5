"""The descents of a search, which have no certificate, and give up once they are unlikely to beat a target.

The end of a descent depends only on the problem and on its `Trial`, so any thread or process may make it.
"""

import enum
import functools
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array

from ...core.arrays import trees
from ...core.compilation._bounded_jit import BoundedCacheJit
from ...core.compilation.compiling import AdaptiveEffortJit, MatmulHeavyJit, QuickCompileJit
from ...core.objectives.trial_errors import evaluate_trial
from ...core.results.status import Ending
from ...core.running.sweep import sweep
from ..loop import metric_names_of
from ..problem.compiled import Compiled
from ..problem.differences import Numerical
from ..problem.objectives import Squares
from ..problem.problem import HostProblem
from ..problem.programs import ProgramSignature
from ..solver import SHORT_RUN_STEPS, DefaultSolver
from . import lbfgs
from .ends import End, EndKind, end_of_run, free_gradient, reject_if_unbounded, value_tolerance

__all__ = [
    "Method",
    "Outcome",
    "SearchStopped",
    "Trial",
    "descend",
    "descend_in_one_sweep",
    "measure_value_error",
    "takes_lbfgs_steps",
]

_MAX_EVALUATIONS = 2000  # of one descent; a network would go on gaining a little for ever
_SETTLED_FRACTION = 0.3  # of the tolerance of values, so that what a settled descent has left stays within it
_MAX_VALUE_ERROR = 1e-6  # relative; more would lead to steps beyond a thousandth of a variable's scale
_CHUNK_WORK = 3e7  # array entries between two checks of the user's limits


class SearchStopped(Exception):
    """Ends a search from within a descent, when a limit of the user's is reached."""


class Method(enum.Enum):
    """How a descent runs: by the default solver, or by L-BFGS in Python or in a loop that is compiled."""

    SOLVER = enum.auto()
    HOST = enum.auto()
    QUICKLY_COMPILED = enum.auto()  # without optimizations
    COMPILED = enum.auto()
    OPTIMIZED = enum.auto()  # with XLA's full effort

    @property
    def is_compiled(self) -> bool:
        """Whether the loop is compiled."""
        return self in _COMPILERS


_COMPILERS: dict[Method, type[BoundedCacheJit]] = {
    Method.QUICKLY_COMPILED: QuickCompileJit,
    Method.COMPILED: MatmulHeavyJit,
    Method.OPTIMIZED: AdaptiveEffortJit,
}


class Trial(NamedTuple):
    """A descent from `start` of at most `steps` iterations, which gives up unless it may fall below the `target`.

    **Fields:**
    - `scales`: a typical change of each variable, for L-BFGS.
    - `value_error`: the relative error of the values, which sets the steps of finite differences.
    - `sample`: the number of the sample of rows, or None for all rows.
    - `calls`: those that have served to choose the start.
    """

    start: np.ndarray
    steps: int
    method: Method = Method.SOLVER
    target: float = np.inf
    scales: np.ndarray = np.ones(1)
    value_error: float = 0.0
    sample: int | None = None
    calls: Counter[str] = Counter()


class Outcome(NamedTuple):
    """The `end` of a descent, its `calls`, and after L-BFGS its estimate of each variable's inverse curvature."""

    end: End
    calls: Counter[str]
    inverse_curvatures: np.ndarray | None = None


def takes_lbfgs_steps(problem: HostProblem) -> bool:
    """Return whether L-BFGS suits the problem. A fit whose gradient needs the Jacobian gains more from Gauss–Newton."""
    return problem.constraints is None and not isinstance(problem.objective, Squares)


def measure_value_error(problem: HostProblem, end: End) -> float:
    """Return the relative error of the values at an `end` if L-BFGS needs forward differences, and otherwise 0."""
    function = problem.objective.function
    if not (isinstance(function, Numerical) and function.has_differenced_jacobian and takes_lbfgs_steps(problem)):
        return 0.0
    magnitude = max(abs(end.value), end.first_value - end.value)  # The value itself may be 0.
    noise = function.noise(end.x) / magnitude if end.is_valid and magnitude else 0.0
    return max(min(noise, _MAX_VALUE_ERROR), function.output_epsilon, problem.machine_epsilon)


def descend(problem: HostProblem, trial: Trial, check_limits: Callable[[], None]) -> Outcome:
    """Make the descent of a `trial`. `check_limits()` raises `SearchStopped` if it must be abandoned."""
    problem.begin_descent()
    if trial.method is Method.SOLVER:
        end = _descend_by_solver(problem, trial, check_limits)
        inverse_curvatures = None
    else:
        end, inverse_curvatures = _descend_by_lbfgs(problem, trial, check_limits)
    end = reject_if_unbounded(problem, end, trial.target)
    return Outcome(end, problem.objective.calls.copy(), inverse_curvatures)


# ---- by the default solver ---------------------------------------------------------------------------


def _descend_by_solver(problem: HostProblem, trial: Trial, check_limits: Callable[[], None]) -> End:
    values: list[float] = []

    def should_give_up(_x: np.ndarray, value: float) -> bool:
        check_limits()
        values.append(value)

        # Under constraints the values may also rise, while the point becomes feasible.
        variation = np.ptp(values[-lbfgs.WINDOW :]) if len(values) > lbfgs.WINDOW else np.inf
        return bool(value - lbfgs.EXTRAPOLATION * variation > trial.target)

    solver = DefaultSolver(problem, step_callback=should_give_up)
    run = solver.run_algorithm(trial.start, min(trial.steps, SHORT_RUN_STEPS))
    check_limits()
    return end_of_run(problem, run)


def descend_in_one_sweep(problem: HostProblem, starts: np.ndarray, max_steps: int) -> list[End] | None:
    """Make a short run from each row of `starts` in one compiled program. Return None if JAX cannot trace it."""
    compiled_solver = DefaultSolver(problem).to_compiled_solver(max_steps)
    if compiled_solver is None:
        return None

    # `sweep` asks a function of a random key for each initial point. Here the seeds only count the runs.
    starts = problem.clip_to_bounds(starts)
    remaining_starts = iter(starts)
    steps = min(max_steps, SHORT_RUN_STEPS)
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
    return [reject_if_unbounded(problem, end) for end in ends]


# ---- by L-BFGS ---------------------------------------------------------------------------------------

_Evaluate = Callable[[np.ndarray], tuple[float, np.ndarray]]


def _descend_by_lbfgs(
    problem: HostProblem, trial: Trial, check_limits: Callable[[], None]
) -> tuple[End, np.ndarray | None]:
    """Return the end of the descent, and the estimated inverse curvatures."""
    start = trial.start
    evaluate = _use_forward_differences(problem, trial) if trial.value_error else problem.objective.first_order
    first_value, gradient = evaluate(start)
    if not np.isfinite(first_value):
        return End(start, np.full(2, np.nan), EndKind.DIVERGED, start, first_value), None

    is_compiled = trial.method.is_compiled
    dtype = problem.dtype if is_compiled else np.dtype(np.float64)
    chunk = _count_evaluations_per_chunk(problem) if is_compiled else lbfgs.WINDOW
    bounds = (problem.lower.astype(dtype), problem.upper.astype(dtype)) if problem.is_bounded else (None, None)
    limits = lbfgs.Limits(*bounds, np.zeros((), dtype), np.asarray(trial.target, dtype), np.zeros((), np.int32))
    descent = lbfgs.begin_descent(start.astype(dtype), first_value, gradient, trial.scales, limits)

    max_evaluations = min(trial.steps, _MAX_EVALUATIONS)
    while descent.evaluations < max_evaluations and not descent.has_ended(limits):
        check_limits()
        min_gain = _SETTLED_FRACTION * value_tolerance(problem, float(descent.iterate.value), first_value)
        pause = min(int(descent.evaluations) + chunk, max_evaluations)
        limits = limits._replace(min_gain=np.asarray(min_gain, dtype), max_evaluations=np.asarray(pause, np.int32))
        advance = functools.partial(_advance_on_host, evaluate, descent, limits)
        if is_compiled:
            # An error at one trial point ends a compiled loop, whereas the host only shortens its step.
            advance_compiled = functools.partial(_advance_compiled, problem, trial.method, descent, limits)
            descent = evaluate_trial(advance_compiled, advance, is_start=lambda: False)
        else:
            descent = advance()

    x = problem.clip_to_bounds(np.asarray(descent.iterate.x))
    gradient = free_gradient(problem, x, np.asarray(descent.iterate.gradient))
    metrics = np.array([descent.iterate.value, np.linalg.norm(gradient)], np.float64)
    kind = EndKind.SETTLED if descent.gain <= limits.min_gain else EndKind.UNFINISHED
    return End(x, metrics, kind, start, first_value), np.asarray(descent.iterate.inverse.diagonal, np.float64)


def _count_evaluations_per_chunk(problem: HostProblem) -> int:
    """Return the length of one compiled call. After each, the gain that counts as settled follows the value."""
    return int(np.clip(_CHUNK_WORK / (problem.objective.function.work.evaluation + 1), 1, 5 * lbfgs.WINDOW))


def _use_forward_differences(problem: HostProblem, trial: Trial) -> _Evaluate:
    """Return the value with a gradient by forward differences, which is left out where the value has risen."""
    objective = problem.objective
    lowest_value = np.inf

    def evaluate(x: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal lowest_value
        value = objective.value(x)
        if not value < lowest_value:
            return max(value, np.nextafter(lowest_value, np.inf)), np.zeros(len(x))  # Even a tie must be rejected.
        lowest_value = value

        # This step balances the error of truncation against those of the value and of rounding x.
        steps = np.sqrt(trial.value_error * trial.scales * np.maximum(np.abs(x), trial.scales))
        return value, objective.rough_gradient(x, steps / np.maximum(np.abs(x), 1))

    return evaluate


def _advance_on_host(evaluate: _Evaluate, descent: lbfgs.Descent, limits: lbfgs.Limits) -> lbfgs.Descent:
    def evaluate_in_dtype(x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        value, gradient = evaluate(np.asarray(x, np.float64))
        return x.dtype.type(value), np.asarray(gradient, x.dtype)

    return lbfgs.advance(evaluate_in_dtype, descent, limits)  # pyright: ignore[reportArgumentType]


def _advance_compiled(
    problem: HostProblem, method: Method, descent: lbfgs.Descent, limits: lbfgs.Limits
) -> lbfgs.Descent:
    function = problem.objective.function
    assert isinstance(function, Compiled)
    advanced = jax.tree.map(np.array, _compile_advance(function.signature, method)(function.data, descent, limits))
    problem.objective.calls["gradient"] += int(advanced.evaluations - descent.evaluations)
    return advanced


@functools.lru_cache(maxsize=8)
def _compile_advance(signature: ProgramSignature, method: Method) -> BoundedCacheJit:
    def advance(data: list[Array], descent: lbfgs.Descent, limits: lbfgs.Limits) -> lbfgs.Descent:
        return lbfgs.advance(jax.value_and_grad(lambda x: signature.call(data, x)[0]), descent, limits)

    return _COMPILERS[method](advance)
