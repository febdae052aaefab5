"""Interval arithmetic on arrays, rounded outward.

It assumes IEEE 754 double precision with gradual underflow. Every bound is computed by rounding to nearest and then
moved outward by more than its error. Signs are kept, so that 1/x stays positive on [0, 1]. A bound may be infinite,
but is never NaN: an unknown bound is an infinite one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = [
    "EPS",
    "UNDERFLOW_ALLOWANCE",
    "Interval",
    "add",
    "multiply",
    "round_down",
    "round_up",
    "weighted_sum",
    "where",
]

EPS = 2.0**-52  # twice the largest relative error of one operation
# above the sum of all errors of underflow in one rule, and far from the slow subnormal numbers
UNDERFLOW_ALLOWANCE = 1e-290
# no lower bound is above this, nor an upper one below its negative, so that sums of them do not overflow
_MAX_FINITE_BOUND = 1e290


class Interval(NamedTuple):
    """Arrays of lower and upper bounds."""

    lower: np.ndarray
    upper: np.ndarray

    @property
    def magnitude(self) -> np.ndarray:
        """The largest absolute value."""
        return np.maximum(-self.lower, self.upper)

    @property
    def mignitude(self) -> np.ndarray:
        """The smallest absolute value."""
        return np.maximum(np.maximum(self.lower, -self.upper), 0) + 0.0

    def midpoint_and_radius(self) -> tuple[np.ndarray, np.ndarray]:
        """Return a ball that contains the interval. That of an unbounded interval is 0 ± ∞."""
        midpoint = self.lower / 2 + self.upper / 2
        midpoint = np.where(np.isfinite(midpoint), midpoint, 0)
        radius = np.maximum(self.upper - midpoint, midpoint - self.lower) * (1 + 2 * EPS)
        return midpoint, radius

    def map(self, function: Callable[[np.ndarray], np.ndarray]) -> Interval:
        """Apply the same indexing or reshaping to both arrays."""
        return Interval(function(self.lower), function(self.upper))

    def with_signed_zeros(self) -> Interval:
        """Return the same interval with +0 for a lower bound of zero, and −0 for an upper one."""
        return Interval(self.lower + 0.0, -(0.0 - self.upper))


def where(condition: np.ndarray, if_true: Interval, if_false: Interval) -> Interval:
    """Choose between two intervals, entry by entry."""
    lower = np.where(condition, if_true.lower, if_false.lower)
    upper = np.where(condition, if_true.upper, if_false.upper)
    return Interval(lower, upper)


def round_down(values: np.ndarray, relative_error: float = EPS) -> np.ndarray:
    """Return lower bounds of numbers that were computed with the right sign and at most this relative error."""
    capped = np.minimum(values, _MAX_FINITE_BOUND)
    lower = capped - (np.abs(capped) * (relative_error + EPS) + UNDERFLOW_ALLOWANCE)
    lower = np.where(np.signbit(values), lower, np.maximum(lower, 0))
    return np.fmax(lower, -np.inf)  # replaces NaN by −∞


def round_up(values: np.ndarray, relative_error: float = EPS) -> np.ndarray:
    """Return upper bounds of numbers that were computed with the right sign and at most this relative error."""
    return -round_down(-values, relative_error)


def _add_rounding_down(a: np.ndarray, b: np.ndarray) -> np.ndarray:
    """Bound a + b from below. A sum has only a relative error, also where it cancels or underflows."""
    total = np.minimum(a + b, _MAX_FINITE_BOUND)
    return np.fmax(total - np.abs(total) * (2 * EPS), -np.inf)


def add(a: Interval, b: Interval) -> Interval:
    """Enclose the sum of two intervals."""
    return Interval(_add_rounding_down(a.lower, b.lower), -_add_rounding_down(-a.upper, -b.upper))


def multiply(a: Interval, b: Interval) -> Interval:
    """Enclose the product of two intervals. Here 0 · ∞ = 0, since infinite bounds are not attained."""
    # `fmin` and `fmax` skip the NaN of 0 · ∞.
    corners = a.lower * b.lower, a.lower * b.upper, a.upper * b.lower, a.upper * b.upper
    minimum = np.fmin(np.fmin(corners[0], corners[1]), np.fmin(corners[2], corners[3]))
    maximum = np.fmax(np.fmax(corners[0], corners[1]), np.fmax(corners[2], corners[3]))

    # Widen both ends by a tiny amount, since a product that is computed as 0 may be a tiny number of either sign.
    lower = round_down(minimum - UNDERFLOW_ALLOWANCE)
    upper = round_up(maximum + UNDERFLOW_ALLOWANCE)

    # The widening must not lose a known sign. Factors of the same sign have a product ≥ 0, and factors of opposite
    # signs have a product ≤ 0.
    have_same_sign = ((a.lower >= 0) & (b.lower >= 0)) | ((a.upper <= 0) & (b.upper <= 0))
    have_opposite_signs = ((a.lower >= 0) & (b.upper <= 0)) | ((a.upper <= 0) & (b.lower >= 0))
    return Interval(
        lower=np.where(have_same_sign, np.maximum(lower, 0), lower),
        upper=np.where(have_opposite_signs, np.minimum(upper, 0), upper),
    )


def weighted_sum(weights: np.ndarray, terms: Interval, *, are_signs: bool) -> Interval:
    """Enclose the sum of weights · terms along the first axis.

    Each weight may itself carry one rounding error. With `are_signs` all weights are ±1, and the products are exact.
    """
    terms = terms.with_signed_zeros()
    is_positive = weights > 0
    lower = weights * np.where(is_positive, terms.lower, terms.upper)
    upper = weights * np.where(is_positive, terms.upper, terms.lower)
    if not are_signs:
        lower = round_down(lower, 2 * EPS)
        upper = round_up(upper, 2 * EPS)
        if not weights.all():  # a weight of 0 cancels even an infinite bound
            lower = np.where(weights == 0, 0, lower)
            upper = np.where(weights == 0, 0, upper)
    return Interval(_sum_rounding_down(lower), -_sum_rounding_down(-upper))


def _sum_rounding_down(terms: np.ndarray) -> np.ndarray:
    """Bound the sum along the first axis from below.

    In any order, the error of adding n terms is below (n − 1) u Σ|terms|, for the unit roundoff u (Higham 2002, 4.2).
    """
    if len(terms) == 1:
        return terms[0]
    lower = terms.sum(axis=0) - (len(terms) + 1) * EPS * np.abs(terms).sum(axis=0)
    return np.fmax(np.minimum(lower, _MAX_FINITE_BOUND), -np.inf)
