"""Starts in other units than the data, such as a width of 1 for wavelengths in meters.

Tripling such a variable changes little, so the run ends flat as if on a symmetry of scale. Unlike a
symmetry, the value changes after further powers of ten. A position and its width act only through their ratio, so pairs
are scaled too. The tests take NumPy's arrays or JAX's.
"""

from __future__ import annotations

import itertools
import time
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
    "find_level_scalings",
    "find_variables_in_wrong_units",
    "max_decades",
    "rescale_start",
]

MAX_SCALINGS = 12  # More such variables are weights of a network.
_LEVEL_DECADES = 0.5  # A descent finds an effect that is nearer.
_HINGE_DECADES = 2  # A dead ReLU unit has come back to life with its whole effect by then.
_SMALL_SHARE = 0.1  # of the far change; a variable in the right units makes more of it at once
_MIN_FAR_CHANGE = 1e-4  # relative; less is within the tolerance of float32
_MAX_FAR_CHANGE = 1e3  # relative; a shape saturates, unlike a coefficient, whose units do not hinder a descent
_MIN_FLAT_SHARE = 0.01  # of a random flat direction's largest entry; less is an error of the eigenvectors
_SETTLING_DECADES = 4  # from the first effect; a peak that has changed the value by 1% has passed the data by then
_MAX_SLOWDOWN, _MIN_SECONDS = 30, 0.01  # of a far call; the time of a quick one varies by more
_MAX_RESCALED_STARTS = 3  # One variable in the right units gives a lower value, and the next end is tested again.
_DECADES_BEYOND_ONSET = (0.5, 1, 0, -1, 2)  # At its onset, a shape may be a straight line over the data.


class Ends(NamedTuple):
    """The flat points at which a run has begun and ended, with their values."""

    start: Array
    first_value: Array
    x: Array
    value: Array


class Scaling(NamedTuple):
    """The indices of two variables that grow or shrink together, or twice the same index. `sign` is 1 for growing."""

    first: Array
    second: Array
    sign: Array

    def apply(self, x: Array, decades: float) -> Array:
        """Scale a point by so many powers of ten. A single variable grows from a magnitude of at least 1."""
        xp = backend_of(x).xp
        indices = xp.arange(len(x))
        is_small = (self.first == self.second) & (self.sign > 0) & (xp.abs(x) < 1)
        scaled = xp.where(is_small, xp.copysign(1, x), x) * 10.0 ** xp.asarray(self.sign * decades, x.dtype)
        return xp.where((indices == self.first) | (indices == self.second), scaled, x)

    def list_probes(self, run: Ends, far_decades: int) -> list[Array]:
        """Return the points whose values the two tests below need."""
        from_start = [self.apply(run.start, step) for step in (_LEVEL_DECADES, _HINGE_DECADES, far_decades)]
        return [*from_start, self.apply(run.x, _LEVEL_DECADES)]

    def has_distant_effect(self, probe_values: Array, run: Ends) -> Array:
        """Return whether the value is level near the start, but has settled at another level far away."""
        near_value, middle_value, far_value, _ = probe_values
        far_change = abs(far_value - run.first_value)
        is_level = abs(near_value - run.first_value) <= _SMALL_SHARE * far_change
        is_distant = abs(far_value - middle_value) > _SMALL_SHARE * far_change
        has_settled = far_change < _MAX_FAR_CHANGE * (abs(run.first_value) + abs(run.value))
        return is_level & is_distant & has_settled & (far_change > _MIN_FAR_CHANGE * abs(run.value))

    def explains_end(self, probe_values: Array, run: Ends, flat_direction: Array) -> Array:
        """Return whether the variables have hardly acted in a run, and are undetermined at its end.

        A pair must be undetermined apart from its scale. That spares a vector that the model normalizes with a small
        constant in the denominator.
        """
        xp = backend_of(run.x).xp
        is_pair = self.first != self.second
        sizes = xp.maximum(xp.abs(run.x), 1)
        rates = flat_direction / xp.where(is_pair, run.x, sizes)
        rate = rates[self.first] - is_pair * rates[self.second]
        is_undetermined = abs(rate) > _MIN_FLAT_SHARE * xp.max(xp.abs(flat_direction) / sizes)

        was_level = abs(probe_values[0] - run.first_value) <= _SMALL_SHARE * abs(run.value)
        is_level = abs(probe_values[-1] - run.value) <= MIN_TERM_GAIN * abs(run.value)

        # With a huge height, a peak that is still far too wide acts as a straight line.
        has_stayed = self.sign * (xp.abs(run.x) - xp.abs(self.apply(run.start, 1)))[self.second] < 0
        return is_undetermined & was_level & (is_level | (is_pair & has_stayed))


class _DistantEffect(NamedTuple):
    """A scaling, the power of ten at which its effect sets in, and the values at its probes."""

    scaling: Scaling
    onset: int
    probe_values: np.ndarray


def find_level_scalings(start: Array, gradient: Array, value: Array) -> Array:
    """Return the mask of the pairs i ≤ j whose joint scaling leaves the `value` at the `start` level to first order.

    The diagonal stands for single variables. These belong to no other pair.
    """
    xp = backend_of(start).xp
    rates = gradient * start  # with respect to the logarithms
    max_rate = MIN_TERM_GAIN * abs(value)
    has_effect = xp.abs(rates) > max_rate
    is_level_pair = has_effect & has_effect[:, None] & (xp.abs(rates + rates[:, None]) <= max_rate)
    return xp.triu(is_level_pair, 1) | xp.diag(~has_effect)


@np.errstate(all="ignore")  # Far trial points overflow.
def rescale_start(problem: HostProblem, run: Run) -> list[np.ndarray]:
    """Return copies of the start of a `run` in which variables that had no effect are scaled until they have one."""
    if run.start is None:
        return []
    ends = Ends(run.start, run.first_value, run.x, run.value)
    effects = _find_distant_effects(FeasibleMoves(problem, run.x), ends)[:_MAX_RESCALED_STARTS]
    starts = (
        scaling.apply(run.start, onset + extra) for extra in _DECADES_BEYOND_ONSET for scaling, onset, _ in effects
    )
    return [problem.clip_to_bounds(point) for point in starts]


@np.errstate(all="ignore")
def find_variables_in_wrong_units(problem: HostProblem, run: Run, flatness: Flatness) -> UnexplainedFlatness | None:
    """Test whether a flat end has variables that would have an effect only at another order of magnitude."""
    if run.start is None or flatness.flat_direction is None:
        return None
    ends = Ends(run.start, run.first_value, run.x, run.value)
    for scaling, _, probe_values in _find_distant_effects(FeasibleMoves(problem, run.x), ends):
        if scaling.explains_end(probe_values, ends, flatness.flat_direction):
            names = join_names(problem, np.isin(np.arange(len(run.x)), scaling[:2]))
            reason = f"the loss has a plateau in {names}: start at the order of magnitude of the data"
            return UnexplainedFlatness(reason, "plateau", [])
    return None


def _find_distant_effects(moves: FeasibleMoves, run: Ends) -> list[_DistantEffect]:
    """Return the scalings of the start that have an effect only far away."""
    problem = moves.problem
    if len(run.x) > MAX_DENSE_VARIABLES or problem.route.descends_first:
        return []
    pairs = np.argwhere(find_level_scalings(run.start, problem.objective.gradient(run.start), run.first_value))
    if len(pairs) > MAX_SCALINGS:
        return []
    scalings = (Scaling(first, second, sign) for (first, second), sign in itertools.product(pairs, (-1, 1)))
    return [effect for scaling in scalings if (effect := _follow_scaling(moves, run, scaling))]


def _follow_scaling(moves: FeasibleMoves, run: Ends, scaling: Scaling) -> _DistantEffect | None:
    """Scale the start by one power of ten after the other, until a little beyond the first effect.

    A jump to the farthest point could hang: the steps of a differential equation's solver grow with its rates.
    """
    changes: list[float] = []
    max_seconds = np.inf
    for decades in range(1, max_decades(run.x) + 1):
        start_time = time.process_time()
        changes.append(abs(_value_at(moves, scaling.apply(run.start, decades)) - run.first_value))
        seconds = time.process_time() - start_time
        max_seconds = min(max_seconds, _MAX_SLOWDOWN * max(seconds, _MIN_SECONDS))
        if not np.isfinite(changes[-1]) or seconds > max_seconds:
            return None
        if decades > _SETTLING_DECADES and changes[-1 - _SETTLING_DECADES] > MIN_TERM_GAIN * abs(run.first_value):
            break
    probe_values = np.array([_value_at(moves, point) for point in scaling.list_probes(run, len(changes))])
    onset = 1 + int(np.argmax(np.array(changes) > _SMALL_SHARE * changes[-1]))
    return _DistantEffect(scaling, onset, probe_values) if scaling.has_distant_effect(probe_values, run) else None


def max_decades(x: Array) -> int:
    """Return the farthest scaling. SI prefixes reach no farther, and in float32 a squared width must not vanish."""
    return 30 if x.dtype == np.float64 else 18


def _value_at(moves: FeasibleMoves, point: np.ndarray) -> float:
    return moves.value_if_feasible(moves.problem.clip_to_bounds(point))
