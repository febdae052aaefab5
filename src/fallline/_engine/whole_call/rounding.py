"""Whether an answer in float64 holds for the user's own function, after its point is rounded to float32.

It may not: where columns are collinear but for their rounding, float64 fits those errors with huge weights. Such a
point shows itself by its *sensitivity*, the rise of the value when the variables move by a unit of rounding.
"""

import functools
from collections.abc import Callable

import jax
import numpy as np

from ...core.results.certificate import Verdict
from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from ..answer import Answer, RoundedPoint
from ..certificate.rule import is_step_short
from ..problem.interacting_rows import join_like
from ..problem.problem import HostProblem
from ..rounding import default_tolerance
from ..solver import DefaultSolver

__all__ = ["FLOAT32_ERROR", "choose_after_rounding", "name_precision_if_doubtful"]

_EPSILON = float(np.finfo(np.float32).eps)
_TOLERANCE = default_tolerance(_EPSILON)
FLOAT32_ERROR = 10 * _EPSILON  # relative, of a short sum
_MAX_SENSITIVITY = 1e-5  # of the value; fitted rounding errors have at least 1/n for n rows
_NOISE_MARGIN = 10  # times the scatter of the errors of float32, of which there are only a few samples
_NOISE_OFFSETS = (10 * _EPSILON, -100 * _EPSILON, 1000 * _EPSILON)  # relative; they change every rounding

# To fit rounding errors gains about the sensitivity. On a dozen rows, that can be a third of the value.
_MIN_REAL_GAIN = 100  # in sensitivities
_MAX_SPURIOUS_GAIN = 0.5

_RETREAT_FRACTIONS = 0.9 ** np.arange(20)  # A logarithm becomes noisy at less than half of its limit in float64.
_MAX_EDGE_ERROR = 10 * _EPSILON**0.5  # Noise of ε·x balances a remainder of 1/x at about √ε.

_ADVICE = "center and scale the data, and drop redundant columns, or give the data and the start in float64"
_UNFINISHED = (Ending.INTERRUPTED, Ending.BUDGET, Ending.STEP_LIMIT)


def name_precision_if_doubtful(answer: Answer) -> Answer:
    """Add a warning to a finished answer in float32 that has no proof of a minimum."""
    best = answer.best
    if best.termination in _UNFINISHED or best.certificate is None or best.passes_tests_of_minimum:
        return answer
    precision = answer.solver.problem.dtype
    return answer.with_warnings(f"the point was judged in {precision}, which may hide a lower value; {_ADVICE}")


@np.errstate(all="ignore")
def choose_after_rounding(problem: HostProblem, wide: Answer, solve_in_float32: Callable[[], Answer]) -> Answer:
    """Return the `wide` answer if the user's own `problem` confirms it, and else compare it with one in float32."""
    rounding = _Rounding(join_like(problem, wide.solver.problem), wide)
    run, value = wide.best.run, rounding.point.value
    rounded = wide._replace(rounded=rounding.point)
    is_roughly_equal = abs(value - run.value) <= _TOLERANCE * max(abs(run.value), abs(run.first_value))
    if current_stop_reason() or (wide.best.termination in _UNFINISHED and is_roughly_equal):
        return rounded

    # A run in float32 would end in the noise that keeps the point from its limit.
    is_near_limit = _TOLERANCE * abs(run.value) < abs(value - run.value) <= _MAX_EDGE_ERROR * abs(run.value)
    if wide.best.edge and is_near_limit and rounding.is_feasible():
        return rounded.with_warnings(f"float32 cannot compute the loss any nearer to its limit, {run.value:.6g}")

    is_confirmed = rounding.has_same_value() and rounding.is_feasible()
    if is_confirmed and rounding.is_harmless():
        return _recognize_lower_bound(rounding.problem, rounded)
    narrow = name_precision_if_doubtful(solve_in_float32())

    # Float32 stalls early on an asymptote, at a point that looks flat. A fall past 0 may come from rounded data.
    certificate = wide.best.certificate
    is_above_asymptote = narrow.best.is_flat_minimum and 0 < run.value < (1 - _TOLERANCE) * narrow.best.run.value
    if is_above_asymptote and certificate and certificate.obstacle == "asymptote" and not wide.best.edge:
        return narrow.without_success(certificate.reason)
    return _choose_for_sensitive_point(rounding, rounded, narrow) if is_confirmed else narrow


class _Rounding:
    """The `point` in float32 that stands for a `wide` answer, and how it fares in the user's own `problem`."""

    def __init__(self, problem: HostProblem, wide: Answer):
        self.problem = problem
        self._wide_problem = wide.solver.problem
        self._run = wide.best.run
        self.point = self._round(self._run.x)

        # At the edge of a range, float32 may overflow or be mostly noise.
        edge = wide.best.edge
        if edge is not None and self._measure_error(self.point) > _TOLERANCE * abs(self._run.value):
            retreats = (np.where(edge.signs, fraction * edge.near_x, self._run.x) for fraction in _RETREAT_FRACTIONS)
            self.point = min(map(self._round, retreats), key=self._measure_error)

    def _round(self, x: np.ndarray) -> RoundedPoint:
        rounded_x = self.problem.clip_to_bounds(x)
        return RoundedPoint(rounded_x, self.problem.objective.plain_value(rounded_x))

    def compute_wide_value(self, x: np.ndarray) -> float:
        """Return the widened objective at a flat point."""
        with jax.enable_x64(True):
            return self._wide_problem.objective.uncounted_value(x)

    def _measure_error(self, point: RoundedPoint) -> float:
        errors = np.abs(np.array([point.value, self.compute_wide_value(point.x)]) - self._run.value)
        return float(np.nan_to_num(errors.max(), nan=np.inf))

    @property
    def _decrease(self) -> float:
        return abs(self._run.first_value - self._run.value)

    @functools.cached_property
    def _data_size(self) -> float:
        """The run's decrease, but at most the value at 0, since tiny data would vanish beside a start of ones."""
        value_at_zero = abs(self.compute_wide_value(self.problem.clip_to_bounds(np.zeros_like(self._run.x))))
        return min(self._decrease, value_at_zero) if value_at_zero > 0 else self._decrease

    def is_far_above_lowest(self, value: float) -> bool:
        """Return whether a value exceeds the lowest by a factor of two, and by more than float32 loses of the data."""
        excess = value - self._run.value
        return excess > _MAX_SPURIOUS_GAIN * abs(value) and excess > FLOAT32_ERROR * self._data_size

    def has_same_value(self) -> bool:
        """Return whether both functions have one value at the point, up to the errors of float32."""

        def compute_error(point: RoundedPoint) -> float:
            return point.value - self.compute_wide_value(point.x)

        error = compute_error(self.point)
        if not np.isfinite(error):
            return False
        if abs(error) <= FLOAT32_ERROR * abs(self.point.value) + FLOAT32_ERROR**2 * self._decrease:
            return True
        nearby_errors = [compute_error(self._round(self.point.x * (1 + offset))) for offset in _NOISE_OFFSETS]
        return bool(abs(error) <= _NOISE_MARGIN * np.ptp([error, *nearby_errors]))

    @functools.cached_property
    def sensitivity(self) -> float:
        """The rise of the value, as a mean over both sides, so that the slope against a constraint does not count."""
        x = self._run.x
        room = np.minimum(x - self.problem.lower, self.problem.upper - x)
        steps = np.minimum(_EPSILON * np.abs(x), room) * np.random.default_rng(0).uniform(-1, 1, (2, len(x)))
        mean_value = np.mean([self.compute_wide_value(x + step) for step in (*steps, *-steps)])
        return float(abs(mean_value - self._run.value))

    def is_harmless(self) -> bool:
        """Return whether the sensitivity is small beside the value, or in an exact fit beside the data."""
        excess = self.sensitivity - _MAX_SENSITIVITY * abs(self._run.value)
        if excess <= 0:
            return True
        is_exact_fit = abs(self._run.value) <= FLOAT32_ERROR**2 * self._data_size
        return excess <= (FLOAT32_ERROR if is_exact_fit else FLOAT32_ERROR**2) * self._data_size

    def is_feasible(self) -> bool:
        """Return whether the user's constraints at the point are violated by little more than the widened ones."""
        constraints, wide_constraints = self.problem.constraints, self._wide_problem.constraints
        if constraints is None or wide_constraints is None:
            return True
        x = self._run.x
        violations = np.abs(constraints.excess(self.point.x))
        with jax.enable_x64(True):
            added_violations = violations - np.abs(wide_constraints.excess(x))
            if np.all(added_violations <= 0):
                return True
            terms = abs(wide_constraints.function.jacobian(x)) @ np.maximum(np.abs(x), 1)
            terms = terms + np.abs(wide_constraints.function.values(x))
        return bool(np.all(added_violations <= FLOAT32_ERROR * terms))


def _choose_for_sensitive_point(rounding: _Rounding, wide: Answer, narrow: Answer) -> Answer:
    """Return the `wide` answer if it is the same as the `narrow` one, or has gained more than rounding explains."""
    if wide.best.termination is not Ending.CONVERGED or current_stop_reason():
        return narrow
    run, narrow_run = wide.best.run, narrow.best.run

    # A run that starts beside an exact fit has no decrease by which to measure the rounding of its value.
    if is_step_short(run.x - rounding.problem.flat_start, run.x, _TOLERANCE):
        return wide
    value = rounding.point.value
    narrow_value = max(rounding.compute_wide_value(narrow_run.x), narrow_run.value)
    gain = narrow_value - run.value
    remark = f"float64 reaches the value {run.value:.6g}, at a point where float32 gives {value:.6g}"
    if not gain <= _MIN_REAL_GAIN * rounding.sensitivity and not rounding.is_far_above_lowest(value):
        return wide.with_warnings(remark)
    if rounding.is_far_above_lowest(narrow_value):
        return (wide if value < narrow_run.value else narrow).without_success(f"{remark}; {_ADVICE}")
    return wide if is_step_short(run.x - narrow_run.x, run.x, _TOLERANCE) else narrow.with_warnings(remark)


def _recognize_lower_bound(problem: HostProblem, answer: Answer) -> Answer:
    """Call a minimum global if it meets a declared lower bound as nearly as data in float32 can."""
    run, certificate, *_ = answer.best
    if problem.lower_bound is None or certificate is None or certificate.verdict is Verdict.GLOBAL_MINIMUM:
        return answer
    max_excess = FLOAT32_ERROR * min(abs(run.first_value - run.value), 1)
    is_declared = problem.statistics is None  # A fit has its bound from its loss.
    if (
        not is_declared
        or answer.best.termination is not Ending.CONVERGED
        or run.value > problem.lower_bound + max_excess
    ):
        return answer
    narrow = DefaultSolver(problem).certify(run._replace(x=problem.clip_to_bounds(run.x))).certificate
    is_global = narrow is not None and narrow.verdict is Verdict.GLOBAL_MINIMUM
    return answer._replace(best=answer.best._replace(certificate=narrow)) if is_global else answer
