"""Starts in other units than the data, such as a width of 1 for wavelengths in meters.

Tripling such a variable changes little, so the run ends flat as if on a symmetry of scale. Unlike a symmetry, the value
changes after further powers of ten. A position acts only through its ratio to a width, or its product with a rate, so
pairs are scaled too. `Scaling` and `find_level_scalings` take NumPy's arrays or JAX's.
"""

import functools
import itertools
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from ..parts.backends import backend_of
from .certificate.measurements import Flatness
from .flat_directions import MIN_TERM_GAIN, UnexplainedFlatness, join_names
from .loop import Run
from .problem.feasible_moves import FeasibleMoves
from .problem.functions import MAX_DENSE_VARIABLES
from .problem.problem import HostProblem
from .trust_region.step import Array

__all__ = [
    "MAX_SCALINGS",
    "Ends",
    "Scaling",
    "WrongUnits",
    "find_level_scalings",
    "find_variables_in_wrong_units",
    "max_decades",
]

MAX_SCALINGS = 12  # More such variables are weights of a network.
_MAX_NET_RATE = 0.01  # of a pair's rates; a position and a width cancel so well if they are a hundred times too large
_TRIAL_DECADES = 0.1  # It shows whether a scaling is a symmetry, without going where the model may fail.
_LEVEL_DECADES = 0.5  # A descent finds an effect that is nearer.
_HINGE_DECADES = 2  # A dead ReLU unit has come back to life with its whole effect by then.
_SMALL_SHARE = 0.1  # of the far change; a variable in the right units makes more of it at once
_MIN_FAR_CHANGE = 1e-4  # relative; less is within the tolerance of float32
_MAX_FAR_CHANGE = 1e3  # relative; a shape saturates, unlike a coefficient, whose units do not hinder a descent
_MIN_FLAT_SHARE = 1e-3  # of a random flat direction's largest entry; less is an error of the eigenvectors
_SETTLING_DECADES = 4  # from the first effect; a peak that has changed the value by 1% has passed the data by then
_MAX_SLOWDOWN, _MIN_SECONDS = 10, 0.01  # of a far call; the time of a quick one varies by more
_MAX_RESCALED_STARTS = 3  # One variable in the right units gives a lower value, and the next end is tested again.
_DECADES_BEYOND_ONSET = (0.5, 1, 0, -1, 2)  # At its onset, a shape may be a straight line over the data.


class Ends(NamedTuple):
    """The flat points at which a run has begun and ended, and at the end the value and a random flat direction."""

    start: Array
    x: Array
    value: Array
    flat_direction: Array

    @property
    def min_flat_rate(self) -> Array:
        """The least relative move along the flat direction by which a variable counts as undetermined."""
        xp = backend_of(self.x).xp
        return _MIN_FLAT_SHARE * xp.max(xp.abs(self.flat_direction) / xp.maximum(xp.abs(self.x), 1))

    @property
    def is_undetermined(self) -> Array:
        """The mask of the variables that the flat direction moves."""
        return abs(self.flat_direction) > self.min_flat_rate * abs(self.x)


class Scaling(NamedTuple):
    """The indices of two variables that are scaled, or twice the same index. `sign` is 1 if the `second` grows.

    A pair keeps its ratio, or its product if `first` is the larger index. It is scaled from its initial values. If the
    scaling `keeps_fit`, the others have their final values, since an initial amplitude may be too small to act.
    """

    first: Array
    second: Array
    sign: Array
    keeps_fit: Array

    @property
    def first_power(self) -> Array:
        """The power of the second variable's factor by which the first is scaled."""
        return 1 - 2 * (self.first > self.second)

    def apply(self, x: Array, decades: float) -> Array:
        """Scale a point by so many powers of ten. A single variable grows from a magnitude of at least 1."""
        xp = backend_of(x).xp
        is_small = (self.first == self.second) & (self.sign > 0) & (xp.abs(x) < 1)
        exponents = self.sign * decades * xp.where(xp.arange(len(x)) == self.first, self.first_power, 1)
        scaled = xp.where(is_small, xp.copysign(1, x), x) * 10.0 ** exponents.astype(x.dtype)
        return xp.where(self.to_mask(x), scaled, x)

    def to_mask(self, x: Array) -> Array:
        """Return the mask of the scaled variables."""
        indices = backend_of(x).xp.arange(len(x))
        return (indices == self.first) | (indices == self.second)

    def origin(self, run: Ends) -> Array:
        """Return the point that is scaled."""
        return backend_of(run.x).xp.where(~self.to_mask(run.x) & self.keeps_fit, run.x, run.start)

    def list_probes(self, run: Ends, far_decades: int) -> list[Array]:
        """Return the points whose values the two tests below need."""
        origin = self.origin(run)
        scaled = [self.apply(origin, decades) for decades in (_LEVEL_DECADES, _HINGE_DECADES, far_decades)]
        return [origin, *scaled, self.apply(run.x, _LEVEL_DECADES)]

    def has_distant_effect(self, probe_values: Array, run: Ends) -> Array:
        """Return whether the value is level near the origin, but has settled at another level far away."""
        origin_value, near_value, middle_value, far_value, _ = probe_values
        far_change = abs(far_value - origin_value)
        is_level = abs(near_value - origin_value) <= _SMALL_SHARE * far_change

        # A logit of a mixture acts weakly at first too, but has much of its effect at the middle distance.
        begins_late = (self.first != self.second) | (abs(middle_value - origin_value) <= _SMALL_SHARE * far_change)
        is_distant = begins_late & (abs(far_value - middle_value) > _SMALL_SHARE * far_change)
        has_settled = far_change < _MAX_FAR_CHANGE * (abs(origin_value) + abs(run.value))
        return is_level & is_distant & has_settled & (far_change > _MIN_FAR_CHANGE * abs(run.value))

    def explains_end(self, probe_values: Array, run: Ends) -> Array:
        """Return whether the variables have hardly acted in a run that has left something for them to fit.

        A pair must also be undetermined apart from its scale. That spares a vector that the model normalizes with a
        small constant in the denominator.
        """
        origin_value, near_value, _, far_value, value_near_end = probe_values
        is_single = self.first == self.second
        rates = run.flat_direction / run.x
        has_free_ratio = abs(rates[self.first] - self.first_power * rates[self.second]) > run.min_flat_rate
        was_level = abs(near_value - origin_value) <= _SMALL_SHARE * abs(run.value)

        def has_moved(decades: float) -> Array:
            return self.sign * (abs(run.x) - abs(self.apply(run.start, decades)))[self.second] >= 0

        # A variable that has gone all the way to an edge is level too. With a huge height, a peak that is still far too
        # wide acts as a straight line, and is not level.
        is_level = (abs(value_near_end - run.value) <= MIN_TERM_GAIN * abs(run.value)) & ~has_moved(_HINGE_DECADES)
        is_inexact_fit = abs(far_value - origin_value) < _MAX_FAR_CHANGE**2 * abs(run.value)
        return is_inexact_fit & was_level & ((is_single & is_level) | (has_free_ratio & (is_level | ~has_moved(1))))


class WrongUnits(NamedTuple):
    """The starts at which undetermined variables have an effect, and a finding if the end is flat without them."""

    starts: list[np.ndarray]
    finding: UnexplainedFlatness | None = None


class _DistantEffect(NamedTuple):
    """A scaling, the power of ten at which its effect sets in, and whether it explains the flat end."""

    scaling: Scaling
    onset: int
    explains_end: bool


def find_level_scalings(run: Ends, first_gradient: Array, first_value: Array) -> Array:
    """Return the mask of the index pairs of `Scaling` that have an undetermined variable, and began level."""
    xp = backend_of(run.x).xp
    is_flat = run.is_undetermined
    rates = first_gradient * run.start  # with respect to the logarithms
    net_rates = xp.triu(rates + rates[:, None]) + xp.tril(rates - rates[:, None])
    do_rates_cancel = xp.abs(net_rates) < _MAX_NET_RATE * xp.abs(rates)
    has_no_effect = xp.abs(rates) <= MIN_TERM_GAIN * abs(first_value)
    is_undetermined = xp.triu(is_flat | is_flat[:, None]) | (is_flat & is_flat[:, None])  # both factors of a product
    return (do_rates_cancel | xp.diag(has_no_effect)) & is_undetermined


def max_decades(x: Array) -> int:
    """Return the farthest scaling. SI prefixes reach no farther, and in float32 a squared width must not vanish."""
    return 30 if x.dtype == np.float64 else 18


@np.errstate(all="ignore")  # Far trial points overflow.
def find_variables_in_wrong_units(problem: HostProblem, run: Run, flatness: Flatness) -> WrongUnits:
    """Scale the undetermined variables by many powers of ten, and test whether they then have an effect."""
    is_costly = len(run.x) > MAX_DENSE_VARIABLES or problem.route.descends_first
    if run.start is None or flatness.flat_direction is None or is_costly:
        return WrongUnits([])
    ends = Ends(run.start, run.x, run.value, flatness.flat_direction)
    pairs = np.argwhere(find_level_scalings(ends, problem.objective.gradient(run.start), run.first_value))
    if len(pairs) > MAX_SCALINGS:
        return WrongUnits([])

    moves = FeasibleMoves(problem, run.x)
    choices = itertools.product((False, True), pairs, (-1, 1))
    scalings = (Scaling(first, second, sign, keeps_fit) for keeps_fit, (first, second), sign in choices)
    effects = [effect for scaling in scalings if (effect := _follow(moves, ends, scaling))]
    starts = [
        problem.clip_to_bounds(scaling.apply(scaling.origin(ends), onset + decades))
        for decades in _DECADES_BEYOND_ONSET
        for scaling, onset, _ in effects[:_MAX_RESCALED_STARTS]
    ] or list(_find_valley_exits(moves, ends))
    starts += _shrink_amplitudes(moves, ends, run.first_value)
    cause = next((effect.scaling for effect in effects if effect.explains_end), None)
    if cause is None:
        return WrongUnits(starts)
    names = join_names(problem, cause.to_mask(run.x))
    reason = f"the loss has a plateau in {names}: start at the order of magnitude of the data"
    return WrongUnits(starts, UnexplainedFlatness(reason, "plateau", []))


def _follow(moves: FeasibleMoves, run: Ends, scaling: Scaling) -> _DistantEffect | None:
    """Return the effect that a scaling has only after many powers of ten, if it has one."""
    point_at = functools.partial(scaling.apply, scaling.origin(run))
    if scaling.first_power < 0 and not _begins_level(moves, point_at):  # At a start of ones, many rates are equal.
        return None
    changes = _measure_changes(moves, point_at, _SETTLING_DECADES)
    if not changes.size:
        return None
    probe_values = np.array([moves.value_if_feasible(point) for point in scaling.list_probes(run, len(changes))])
    if not scaling.has_distant_effect(probe_values, run):
        return None
    onset = 1 + int(np.argmax(changes > _SMALL_SHARE * changes[-1]))
    return _DistantEffect(scaling, onset, bool(scaling.explains_end(probe_values, run)))


def _find_valley_exits(moves: FeasibleMoves, run: Ends) -> Iterator[np.ndarray]:
    """Yield the far ends of a level valley along which each variable is a power of the others, as in a/b²."""
    rates = np.where(run.x != 0, run.flat_direction / run.x, 0)
    is_leader = np.arange(len(rates)) == np.argmax(np.abs(rates))
    if _begins_level(moves, functools.partial(_scale_by_powers, run.x, is_leader)):  # So does any variable near 0.
        return
    for powers in np.outer((-1, 1), rates / np.abs(rates).max()):
        point_at = functools.partial(_scale_by_powers, run.x, powers)
        if not _begins_level(moves, point_at):
            return
        changes = _measure_changes(moves, point_at, extra_decades=0)

        # An error of the powers changes the value gradually.
        has_exit = len(changes) > _HINGE_DECADES and changes[-1] > MIN_TERM_GAIN * abs(run.value)
        if has_exit and changes[-1 - _HINGE_DECADES] < _SMALL_SHARE * changes[-1]:
            yield moves.problem.clip_to_bounds(point_at(len(changes)))


def _shrink_amplitudes(moves: FeasibleMoves, run: Ends, first_value: float) -> list[np.ndarray]:
    """Return starts with a smaller amplitude if it was so large that the descent has switched off the shape instead."""
    if not 0 < _MAX_FAR_CHANGE * run.value < first_value:
        return []
    factors = np.where(np.eye(len(run.x)), np.sqrt(run.value / first_value), 1)
    starts = (moves.problem.clip_to_bounds(start) for start in factors[run.is_undetermined] * run.start)
    low_starts = [start for start in starts if _SMALL_SHARE * moves.value_if_feasible(start) < run.value]
    return low_starts[:_MAX_RESCALED_STARTS]


def _scale_by_powers(x: np.ndarray, powers: np.ndarray, decades: float) -> np.ndarray:
    return x * 10 ** (decades * powers)


def _begins_level(moves: FeasibleMoves, point_at: Callable[[float], np.ndarray]) -> bool:
    origin_value, near_value = (moves.value_if_feasible(point_at(decades)) for decades in (0, _TRIAL_DECADES))
    return abs(near_value - origin_value) <= _MIN_FAR_CHANGE * abs(origin_value)


def _measure_changes(moves: FeasibleMoves, point_at: Callable[[int], np.ndarray], extra_decades: int) -> np.ndarray:
    """Return the value's change after each power of ten, up to `extra_decades` beyond an effect; none on a failure.

    A jump to the farthest point could hang: the steps of a differential equation's solver grow with its rates.
    """
    start_time = time.process_time()
    origin_value = moves.value_if_feasible(point_at(0))
    max_seconds = _MAX_SLOWDOWN * max(time.process_time() - start_time, _MIN_SECONDS)
    changes: list[float] = []
    for decades in range(1, max_decades(moves.x) + 1):
        start_time = time.process_time()
        changes.append(abs(moves.value_if_feasible(point_at(decades)) - origin_value))
        if not np.isfinite(changes[-1]) or time.process_time() - start_time > max_seconds:
            return np.zeros(0)
        if decades > extra_decades and changes[-1 - extra_decades] > MIN_TERM_GAIN * abs(origin_value):
            break
    return np.array(changes)
