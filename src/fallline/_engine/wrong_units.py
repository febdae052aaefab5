"""Starts in other units than the data, such as a width of 1 for wavelengths in meters.

Tripling such a variable changes little, so the run ends flat as if on a symmetry of scale. Unlike a
symmetry, the value changes after further powers of ten. A position and its width act only through their ratio, so pairs
are scaled too. The tests take NumPy's arrays or JAX's.
"""

from __future__ import annotations

import bisect
import itertools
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

__all__ = ["MAX_SCALINGS", "Ends", "Scaling", "find_level_scalings", "find_variables_in_wrong_units", "rescale_start"]

MAX_SCALINGS = 12  # More such variables are weights of a network.
_LEVEL_DECADES = 0.5  # A descent finds an effect that is nearer.
_HINGE_DECADES = 2  # A dead ReLU unit has come back to life with its whole effect by then.
_SMALL_SHARE = 0.1  # of the far change; a variable in the right units makes more of it at once
_MIN_FAR_CHANGE = 1e-4  # relative; less is within the tolerance of float32
_MAX_FAR_CHANGE = (
    1e6  # relative; a shape saturates, unlike a coefficient, whose units are no obstacle to Newton's method
)
_MIN_FLAT_SHARE = 0.01  # of a random flat direction's largest entry; less is an error of the eigenvectors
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

    def list_probes(self, run: Ends) -> list[Array]:
        """Return the points whose values the two tests below need."""
        from_start = [self.apply(run.start, step) for step in (_LEVEL_DECADES, _HINGE_DECADES, _max_decades(run.x))]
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
    moves = FeasibleMoves(problem, run.x)

    def locate_onset(scaling: Scaling) -> int:
        def change_after(decades: int) -> float:
            return abs(_value_at(moves, scaling.apply(ends.start, decades)) - ends.first_value)

        max_decades = _max_decades(ends.x)
        min_change = _SMALL_SHARE * change_after(max_decades)
        return bisect.bisect_left(range(max_decades), True, lo=1, key=lambda step: change_after(step) > min_change)

    scalings = [scaling for scaling, _ in _find_distant_effects(moves, ends)[:_MAX_RESCALED_STARTS]]
    onsets = [(scaling, locate_onset(scaling)) for scaling in scalings]
    starts = (scaling.apply(ends.start, onset + extra) for extra in _DECADES_BEYOND_ONSET for scaling, onset in onsets)
    return [problem.clip_to_bounds(point) for point in starts]


@np.errstate(all="ignore")
def find_variables_in_wrong_units(problem: HostProblem, run: Run, flatness: Flatness) -> UnexplainedFlatness | None:
    """Test whether a flat end has variables that would have an effect only at another order of magnitude."""
    if run.start is None or flatness.flat_direction is None:
        return None
    ends = Ends(run.start, run.first_value, run.x, run.value)
    for scaling, probe_values in _find_distant_effects(FeasibleMoves(problem, run.x), ends):
        if scaling.explains_end(probe_values, ends, flatness.flat_direction):
            names = join_names(problem, np.isin(np.arange(len(run.x)), scaling[:2]))
            reason = f"the loss has a plateau in {names}: start at the order of magnitude of the data"
            return UnexplainedFlatness(reason, "plateau", [])
    return None


def _find_distant_effects(moves: FeasibleMoves, run: Ends) -> list[tuple[Scaling, np.ndarray]]:
    """Return the scalings of the start that have an effect only far away, each with the values at its probes."""
    problem = moves.problem
    if len(run.x) > MAX_DENSE_VARIABLES or problem.route.descends_first:
        return []
    pairs = np.argwhere(find_level_scalings(run.start, problem.objective.gradient(run.start), run.first_value))
    if len(pairs) > MAX_SCALINGS:
        return []
    found = []
    for (first, second), sign in itertools.product(pairs, (-1, 1)):
        scaling = Scaling(first, second, sign)
        probe_values = np.array([_value_at(moves, point) for point in scaling.list_probes(run)])
        if scaling.has_distant_effect(probe_values, run):
            found.append((scaling, probe_values))
    return found


def _max_decades(x: Array) -> int:
    """Return the farthest scaling. SI prefixes reach no farther, and in float32 a squared width must not vanish."""
    return 30 if x.dtype == np.float64 else 18


def _value_at(moves: FeasibleMoves, point: np.ndarray) -> float:
    return moves.value_if_feasible(moves.problem.clip_to_bounds(point))
