"""Edges: limits that single variables reach at infinity, as the logarithm of a variance does where that variance is 0.

A variable *escapes* if the value stays level as it alone moves outward, and rises gradually as it moves inward. In a
variable such as the variance itself, that is an active bound with a multiplier of the right sign. So the point is
optimal if the other variables are at a minimum. An *idle* variable has lost its effect with those that escape, as the
mean of a component with the weight 0 has.
"""

from typing import NamedTuple

import numpy as np

from ....core.errors import join_first_names
from ...problem.active_set import variable_sizes_of
from ...problem.feasible_moves import FeasibleMoves
from ...problem.problem import HostProblem
from ..budget import Budget
from ..measurements import Edge, Finding, Flatness, LowerPoint, Measurements, Shape
from .axis import MIN_FAR_POSITION, Axis, Stretch

__all__ = ["describe_edge", "find_edge"]

_MAX_CANDIDATE_RISE = 1e3  # of Hᵢᵢxᵢ², in negligible changes; on e⁻ˣ that is x² times the remaining gain
_MAX_UNSCREENED = 8  # candidates; among more, one gradient sorts out those that lie in a parabola
_MAX_SLOPE_FRACTION = 0.3  # of a parabola's slope at twice the position; 1/x has an eighth of it
_MAX_FRUITLESS_CANDIDATES = 8  # Escaping variables are among the largest, so the search may end after so many others.
_MAX_CANDIDATES = 2000  # Each costs about a dozen values. Only the dead units of a network are more.

_NEAR_DISTANCE = 1.0  # in magnitudes of the variable, so that one side ends at 0
_FAR_DISTANCES = (8.0, 1e3)  # in sizes of at least 1; much farther out, the terms of a plain logit cancel inexactly
_OVERFLOW_FACTOR = 1.25  # Terms with e⁻ˣ underflow before eˣ overflows: in float32, from a fifth before that x.

# The decay length is the excess over the limit, divided by the slope. A hinge of the power p ends after p of them.
_DECAY_LENGTHS = 4
_MIN_DECAY_LENGTH = 1e-3  # of the position; e⁻ˣ overflows nearer, so a shorter one belongs to a far origin
_MAX_REMAINING_FRACTION = 0.5  # of the excess after those lengths: 0.02 on e⁻ˣ, and 0.2 on 1/x
_MIN_REMAINING_FRACTION = 1e-3
_MAX_ZERO_FRACTION = 0.01  # of the value, for a limit that counts as 0; 1/x has a thousandth at the farthest distance
_MAX_POWER = 6  # A tail x⁻ᵖ has the decay length x/p. That of a peak is far shorter.
_MAX_ASYMMETRY = 1e-6  # relative; an even power gives the same value to the bit
_NUM_POSITIONS_TO_BOUND = 8  # enough for one of them to lie among the data
_MAX_RECEDED_FRACTION = 0.7  # of the highest rise; a peak at the end of the data has half of it

_IDLE_MOVE = 0.5  # relative to a variable's size
_MAX_IDLE_CHANGE = 0.01  # of the negligible change: ten units of rounding in float32
_IDLE_SHRINKAGE = 0.01  # Weights that separate classes together no longer do so at this fraction.
_MAX_NAMES_SHOWN = 30


class _Escape(NamedTuple):
    """A variable on whose `axis` the value stays level in the direction `sign`, at least up to the position `far`.

    In the other direction the value begins to change at `onset`, where it has the `decay_length`.
    """

    axis: Axis
    sign: float
    far: float
    onset: float
    decay_length: float

    @property
    def is_two_sided(self) -> bool:
        """Whether the value has the same limit in the other direction, as for a peak's position, or for x in 1/x²."""
        return self.axis.is_level(self.onset - _FAR_DISTANCES[-1] * (self.far - self.onset))

    @property
    def has_left_data(self) -> bool:
        """Whether the variable behaves as the position of a peak, and not as a scale."""
        has_short_tail = self.decay_length < abs(self.onset) / _MAX_POWER
        if not self.is_two_sided:
            return has_short_tail and self._recedes_toward_bound()
        if has_short_tail:
            return True

        # A scale enters by an odd power or an exactly even one. A Lorentzian peak has two similar tails.
        mirror_ratio = self.axis.change_at(-self.onset) / self.axis.change_at(self.onset)
        return mirror_ratio > 0 and abs(mirror_ratio - 1) > _MAX_ASYMMETRY

    def _recedes_toward_bound(self) -> bool:
        """Return whether the rise ebbs again before a bound, which then hides the other tail of a peak."""
        problem = self.axis.problem
        bound = (problem.lower if self.sign > 0 else problem.upper)[self.axis.index]
        if np.isinf(bound):
            return False
        positions = np.linspace(self.onset, bound, _NUM_POSITIONS_TO_BOUND).tolist()
        rises = [self.axis.change_at(position) for position in positions]
        return rises[-1] < _MAX_RECEDED_FRACTION * max(rises)

    @property
    def is_switch(self) -> bool:
        """Whether the variable has turned a term off by its own magnitude, which explains why others are idle."""
        return self.sign * self.onset > 0 and not self.is_two_sided


def find_edge(budget: Budget, measurements: Measurements, finding: Finding) -> Edge | LowerPoint | Finding | None:
    """Return the edge at which the point lies, or None.

    If a variable has run past its minimum, return a lower point. If a peak has left the data, return that finding.
    """
    problem = budget.problem
    curvatures = measurements.flatness.curvatures
    if curvatures is None or not _may_be_at_edge(problem, measurements, finding):
        return None

    value = measurements.value
    negligible = measurements.tolerance * abs(value)
    if budget.run is not None:  # Nothing is small beside a limit of 0.
        negligible += np.finfo(np.float64).eps * np.fmin(abs(budget.run.first_value), 1)
    start = budget.x if budget.run is None or budget.run.start is None else budget.run.start

    # Far out, second differences may show a curvature that is only rounding noise.
    is_noise = (np.abs(budget.x) >= MIN_FAR_POSITION) & (curvatures < measurements.product_error)
    candidates = _list_candidates(problem, budget.x, np.where(is_noise, 0, curvatures), negligible)

    moves = FeasibleMoves(problem, budget.x)
    escapes: list[_Escape] = []
    others: list[int] = []
    for index in candidates:
        axis = Axis(moves, index, value, negligible)
        escape = _find_escape(axis, float(start[index]))
        if escape is None:
            others.append(index)
        elif axis.change_at(escape.onset) < 0:
            return LowerPoint(axis.point_at(escape.onset), -axis.change_at(escape.onset))
        else:
            escapes.append(escape)
        is_fruitless = not escapes and len(others) == _MAX_FRUITLESS_CANDIDATES
        if is_fruitless or budget.limits.is_late(budget.start_time):
            return None
    departed = next((escape for escape in escapes if escape.has_left_data), None)
    if departed is not None:
        name = problem.names[departed.axis.index]
        reason = f"{name} has moved so far that it has no effect, like a peak outside the data: start elsewhere"
        return Finding(Shape.UNKNOWN, reason, obstacle="asymptote")
    return _join_escapes(escapes, others, start, measurements.flatness) if escapes else None


def describe_edge(problem: HostProblem, edge: Edge) -> str:
    """Name each escaping variable with its direction, and the idle variables."""
    limits = np.where(edge.signs > 0, problem.upper, problem.lower)  # They are mostly infinite.
    moves = [f"{problem.names[i]} → {limits[i]:+g}" for i in np.flatnonzero(edge.signs)]
    text = f"the optimum is at the edge of a range: the loss levels off as {join_first_names(moves, _MAX_NAMES_SHOWN)}"
    if edge.is_idle.any():
        names = [problem.names[i] for i in np.flatnonzero(edge.is_idle)]
        text += f", where it does not depend on {join_first_names(names, _MAX_NAMES_SHOWN)}"
    return f"{text}; the other variables are at a minimum"


def _may_be_at_edge(problem: HostProblem, measurements: Measurements, finding: Finding) -> bool:
    """Return whether a feasible point is no proved minimum, although it has passed the first test of its gradient."""
    is_steep = finding.shape is Shape.SLOPED and measurements.method is None
    may_pass_for_symmetry = finding.shape is Shape.RISES and measurements.symmetry_dimension > 0
    is_proved = finding.is_minimum and not may_pass_for_symmetry
    if is_proved or finding.obstacle == "corner" or is_steep or measurements.was_stopped:
        return False
    return measurements.is_feasible and not problem.is_quadratic_program


def _list_candidates(problem: HostProblem, x: np.ndarray, curvatures: np.ndarray, negligible: float) -> list[int]:
    """Return the variables with hardly any curvature, the largest first."""
    is_candidate = np.isfinite(curvatures) & ~(curvatures * x**2 > _MAX_CANDIDATE_RISE * negligible)
    if np.count_nonzero(is_candidate) > _MAX_UNSCREENED:
        # In a large model, most weights have a small effect.
        is_doubtful = is_candidate & (curvatures * variable_sizes_of(x) ** 2 > negligible)
        doubled = problem.clip_to_bounds(np.where(is_doubtful, 2 * x, x))
        if is_doubtful.any() and problem.may_evaluate(doubled):
            slopes = np.abs(problem.objective.gradient(doubled))
            is_curved = is_doubtful & (slopes >= _MAX_SLOPE_FRACTION * curvatures * np.abs(x))
            is_candidate &= ~is_curved | (np.abs(x) >= MIN_FAR_POSITION)  # A far slope may be noise.
    indices = np.flatnonzero(is_candidate)
    return indices[np.argsort(-np.abs(x[indices]))][:_MAX_CANDIDATES].tolist()


# ---- one variable ------------------------------------------------------------------------------------


def _find_escape(axis: Axis, start: float) -> _Escape | None:
    """Test whether the value stays level on one side of a variable, and leaves that level gradually on the other."""
    sign = 1.0 if axis.position > 0 else -1.0
    outward = _follow_side(axis, sign, start)
    inward = _follow_side(axis, -sign, start)
    if inward.beyond is None:  # The variable's origin may lie beyond it, as for the logarithm of a large unit.
        sign, outward, inward = -sign, inward, outward
    if inward.beyond is None or not _is_open_end(axis, sign, outward):
        return None

    onset = axis.locate_onset(inward.level, inward.beyond)
    limit = axis.change_at(outward.level) if outward.beyond is None else 0.0
    excess = axis.change_at(onset) - limit
    if not np.isfinite(excess):
        return None
    slope = sign * axis.derivative_at(onset)
    decay_length = float(-excess / slope)
    min_length = 0 if outward.beyond is None else _MIN_DECAY_LENGTH * abs(axis.position)
    if not min_length < decay_length < np.inf:
        return None

    probe = onset + sign * _DECAY_LENGTHS * decay_length
    remaining_fraction = (axis.change_at(probe) - limit) / excess
    min_fraction = _MIN_REMAINING_FRACTION if outward.beyond is None else -1  # Noise hides the exact limit.
    if not min_fraction < remaining_fraction < _MAX_REMAINING_FRACTION:
        return None
    far = outward.level if outward.beyond is None else axis.position
    return _Escape(axis, sign, far, onset, decay_length)


def _follow_side(axis: Axis, sign: float, start: float) -> Stretch:
    """Follow the level values in one direction. The `start` is visited too, since a narrow peak had an effect there."""
    magnitude = abs(axis.position)
    distances = [_NEAR_DISTANCE * magnitude, *(distance * max(magnitude, 1) for distance in _FAR_DISTANCES)]
    positions = [axis.position + sign * distance for distance in distances]
    if sign * (start - axis.position) > 0:
        positions.append(start)
    return axis.follow(positions)


def _is_open_end(axis: Axis, sign: float, stretch: Stretch) -> bool:
    """Return whether a level stretch is endless, or ends far out at a bound, in overflow or in rounding noise."""
    bound = (axis.problem.upper if sign > 0 else axis.problem.lower)[axis.index]
    is_far = sign * axis.position >= MIN_FAR_POSITION
    if stretch.beyond is None:
        return is_far or np.isinf(bound)
    has_moved_far = is_far or sign * stretch.level >= MIN_FAR_POSITION
    if not (has_moved_far and axis.is_feasible(stretch.beyond)):
        return False
    onset = axis.locate_onset(stretch.level, stretch.beyond)
    return axis.is_noisy(onset) or bool(np.isnan(axis.change_at(_OVERFLOW_FACTOR * onset)))


# ---- all variables -----------------------------------------------------------------------------------


def _join_escapes(escapes: list[_Escape], others: list[int], start: np.ndarray, flatness: Flatness) -> Edge | None:
    """Return the edge of these escapes, with the idle ones of the `others`. Return None if it is a plateau."""
    axis = escapes[0].axis
    problem = axis.problem
    x = axis.moves.x
    value_at = axis.moves.value_if_feasible
    curvatures = flatness.curvatures
    assert curvatures is not None

    signs = np.zeros(len(x))
    near_x = x.copy()
    far_x = x.copy()
    for escape in escapes:
        signs[escape.axis.index] = escape.sign
        near_x[escape.axis.index] = escape.onset
        far_x[escape.axis.index] = escape.far
    limit = value_at(far_x)
    if np.isnan(limit):  # Together they may underflow to 0/0.
        far_x, limit = x, axis.value
    max_change = len(escapes) * axis.negligible

    # A change that is small only beside the first value must lead to 0, since every change of tiny data is that small.
    terms = flatness.estimate_terms(x).sum()
    tolerance = problem.tolerance
    is_zero = abs(limit) <= max(_MAX_ZERO_FRACTION * abs(axis.value), tolerance**2 * terms)
    if not abs(limit - axis.value) <= (max_change if is_zero else len(escapes) * tolerance * abs(axis.value)):
        return None

    # A variable in a tiny unit seems to have no effect either, but Newton's step would gain from it.
    sizes = variable_sizes_of(x)
    slopes = np.maximum(np.abs(problem.objective.gradient(x)) - problem.objective.gradient_error(x), 0)
    may_gain = (slopes**2 > _MAX_CANDIDATE_RISE * axis.negligible * curvatures) & (curvatures > 0)
    is_idle = np.zeros(len(x), bool)
    for index in others:
        has_more_room_above = problem.upper[index] - x[index] >= x[index] - problem.lower[index]
        moved = far_x.copy()
        moved[index] += _IDLE_MOVE * sizes[index] * (1 if has_more_room_above else -1)
        is_idle[index] = not may_gain[index] and abs(value_at(moved) - limit) <= _MAX_IDLE_CHANGE * axis.negligible

    # Variables that regain an effect on their own way back have run away together, or onto a plateau.
    if is_idle.any():
        returned_points = (np.where(is_idle, start, x), np.where(is_idle, _IDLE_SHRINKAGE * x, far_x))
        regains_effect = any(abs(value_at(point) - limit) > max_change for point in returned_points)
        if regains_effect or not any(escape.is_switch for escape in escapes):
            return None

    edge = Edge(signs, is_idle, near_x, problem.clip_to_bounds(far_x))
    has_effect = np.isfinite(curvatures) | (slopes * sizes > axis.negligible)  # A bound holds the other variables.
    is_fitted = has_effect & ~edge.is_undetermined & (problem.lower < problem.upper)
    return edge if is_fitted.any() else None
