"""The coordinates in which `search` works: nearly logarithmic where positive bounds span decades."""

from __future__ import annotations

import numpy as np
import scipy

from .._global.unit_cube import Point, Points

__all__ = ["SearchScale"]

_MIN_RATIO = 100  # of the bounds; from here on, a uniform sample of ten points mostly misses the lowest decade

# A tiny lower bound often only keeps a variable positive. With this weight, a third of the coordinate's range is spread
# evenly between the bounds, so that such a variable is still resolved near its upper bound.
_LINEAR_WEIGHT = 0.5


class SearchScale:
    """Replaces each variable x whose bounds span decades by t = log(z) + z, where z is a multiple of x.

    `lower` and `upper` are the bounds in the new coordinates.
    """

    def __init__(self, lower: Point, upper: Point):
        self._is_logarithmic = (lower > 0) & (upper / _MIN_RATIO >= lower)
        self._min_x = lower[self._is_logarithmic]
        self._max_x = upper[self._is_logarithmic]
        log_ratio = np.log(self._max_x) - np.log(self._min_x)
        self._max_z = _LINEAR_WEIGHT * log_ratio

        log_min_z = np.log(self._max_z) - log_ratio
        self.lower = lower.copy()
        self.upper = upper.copy()
        self.lower[self._is_logarithmic] = log_min_z + np.exp(log_min_z)
        self.upper[self._is_logarithmic] = np.log(self._max_z) + self._max_z

    def to_coordinates(self, point: Point) -> Point:
        """Convert a point in the user's variables to coordinates."""
        z = point[self._is_logarithmic] / self._max_x * self._max_z
        coordinates = point.copy()
        coordinates[self._is_logarithmic] = np.log(z) + z
        return coordinates

    def to_variables(self, points: Points) -> Points:
        """Convert rows of coordinates to the user's variables. A bound is converted without rounding."""
        if not self._is_logarithmic.any():
            return points
        t = points[:, self._is_logarithmic]
        z = scipy.special.wrightomega(t)
        x = np.clip(z / self._max_z * self._max_x, self._min_x, self._max_x)
        x = np.where(t <= self.lower[self._is_logarithmic], self._min_x, x)
        x = np.where(t >= self.upper[self._is_logarithmic], self._max_x, x)

        variables = points.copy()
        variables[:, self._is_logarithmic] = x
        return variables
