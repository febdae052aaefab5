"""What the runs of `search` have found, and whether their agreement is evidence of a minimum."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from .._global.unit_cube import Point, Points, Values

__all__ = [
    "Noise",
    "RunEnds",
    "count_agreeing",
    "has_converged",
    "is_agreement_scattered",
    "is_on_plateau",
    "value_resolution",
]

_NEAR_FRACTION = 0.01  # of the box, in each variable


class _Tolerance(NamedTuple):
    """Two values match if their difference is within both of these fractions.

    The first is of the decrease from a good random point to the lowest one, which no added constant changes. But the
    walls of a narrow valley make that decrease huge, so the second is of the value itself.
    """

    of_decrease: float
    of_value: float


_EQUAL = _Tolerance(1e-8, 1e-6)  # what converged runs reach; they agree wherever they are
_SIMILAR = _Tolerance(1e-3, 1e-2)  # what small jumps leave between runs; they agree if their points are near
_ZERO_FRACTION = 1e-12  # of the decrease; within it values match even at a minimum of 0

_GOOD_QUANTILE = 0.1  # of the random points' values; their median may be a penalty
_ROUNDING_ERRORS = 16  # units in the last place, by which the order of a sum changes it
_MAX_FLOAT32_INTEGER = 2**24  # up to which sums of whole numbers have no rounding error
_PLATEAU_FRACTION = 0.25  # of the random points; if so many are as low as the best, any run agrees by chance

# A periodic or symmetric function has many local minima of one depth, on which a bare majority of runs meets by chance.
_SCATTERED_MAJORITY = 0.75


class Noise(NamedTuple):
    """The noise at the best point: its deviation, the standard error of the mean there, and that at any other end.

    Each is NaN if it was not measured.
    """

    deviation: float = np.nan
    standard_error: float = np.nan
    comparison_error: float = np.nan


class RunEnds(NamedTuple):
    """The final point and value of each run, the index of the best run, and the values at all random initial points."""

    points: Points
    values: Values
    best_index: int
    sample_values: Values
    noise: Noise | None = None


def value_resolution(value: float, sample_values: Values) -> float:
    """Return the difference within which another value counts as equal to this low one."""
    return _compute_tolerance(value, sample_values, _EQUAL)


def has_converged(ends: RunEnds, planned_runs: int, box_widths: Point) -> bool:
    """Apply the test of success: most of the planned runs agree, and neither on a plateau nor by chance."""
    most_agree = planned_runs > 1 and 2 * count_agreeing(ends, box_widths) > planned_runs
    return most_agree and not is_on_plateau(ends, box_widths) and not is_agreement_scattered(ends, box_widths)


def count_agreeing(ends: RunEnds, box_widths: Point) -> int:
    """Count the runs that ended as low as the best one, or near it with a similar value."""
    return int(_mark_agreeing(ends, box_widths).sum())


def is_agreement_scattered(ends: RunEnds, box_widths: Point) -> bool:
    """Return whether the runs that agree are a bare majority, and only with those that ended far from the best one."""
    if ends.noise is not None:  # Noise scatters the ends of runs even around a single minimum.
        return False
    agrees = _mark_agreeing(ends, box_widths)
    agrees_nearby = agrees & _mark_near(ends, box_widths)
    return bool(agrees_nearby.mean() <= 0.5 < agrees.mean() < _SCATTERED_MAJORITY)


def _mark_near(ends: RunEnds, box_widths: Point) -> np.ndarray:
    return np.all(np.abs(ends.points - ends.points[ends.best_index]) <= _NEAR_FRACTION * box_widths, axis=1)


def _mark_agreeing(ends: RunEnds, box_widths: Point) -> np.ndarray:
    value = ends.values[ends.best_index]
    excess = ends.values - value
    is_equal = np.abs(excess) <= value_resolution(value, ends.sample_values)
    is_similar = excess <= _compute_tolerance(value, ends.sample_values, _SIMILAR)
    agrees = is_equal | (_mark_near(ends, box_widths) & is_similar)

    # Means of a few noisy calls never differ significantly. So they must be shown to be within one deviation.
    if ends.noise is not None:
        error = np.hypot(ends.noise.standard_error, ends.noise.comparison_error)
        agrees |= excess + 2 * error <= ends.noise.deviation
    agrees[ends.best_index] = True
    return agrees


def is_on_plateau(ends: RunEnds, box_widths: Point) -> bool:
    """Return whether many of the random points were already as low as the best one."""
    if not box_widths.any():  # The bounds fix every variable.
        return False
    value = ends.values[ends.best_index]
    if ends.noise is not None:
        value += 2 * np.nan_to_num(ends.noise.standard_error)
    defined_values = ends.sample_values[np.isfinite(ends.sample_values)]
    equally_low = np.sum(defined_values <= value + value_resolution(value, defined_values))
    return bool(equally_low > _PLATEAU_FRACTION * len(defined_values))


def _compute_tolerance(value: float, sample_values: Values, fractions: _Tolerance) -> float:
    """Return the difference from `value` that these fractions allow, but no less than its rounding error."""
    defined_values = sample_values[np.isfinite(sample_values)]
    if len(defined_values) == 0 or not np.isfinite(value):
        return 0.0
    decrease = np.quantile(defined_values, _GOOD_QUANTILE) - value
    tolerance = min(fractions.of_decrease * decrease, max(fractions.of_value * abs(value), _ZERO_FRACTION * decrease))

    with np.errstate(over="ignore"):
        fits_float32 = np.array_equal(defined_values, defined_values.astype(np.float32))
    are_exact_integers = abs(value) < _MAX_FLOAT32_INTEGER and not np.any(defined_values % 1)
    epsilon = float(np.finfo(np.float32 if fits_float32 and not are_exact_integers else np.float64).eps)
    return float(max(tolerance, _ROUNDING_ERRORS * epsilon * abs(value)))
