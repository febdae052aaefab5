"""The decrease that may be left beside a minimum of value 0, where no decrease is small relative to the value."""

import numpy as np

from ...problem.linearization import Linearization
from ...problem.problem import relative_violations_of
from ..measurements import Measurements

__all__ = ["NEGLIGIBLE_VALUE", "find_accepted_decrease"]

NEGLIGIBLE_VALUE = 1e-16  # of a sum of squares whose variables are as near to 0 as a barrier method takes them
_MAX_RELATIVE_REST = 0.02  # of a decrease that takes the value to 0: the accuracy of the quadratic model there


def find_accepted_decrease(point: Linearization, measurements: Measurements, machine_epsilon: float) -> float:
    """Return the decrease that comes from steps so short that the point counts as being at their end."""
    resolution = machine_epsilon**0.5  # A barrier method stops about so far from its limits.
    multipliers = measurements.constraint_multipliers(len(point.constraint_values))
    slopes = point.gradient + multipliers @ point.jacobian
    distances = point.bound_slacks.toward(-slopes)
    slacks = point.constraint_slacks.toward(multipliers)
    is_blocked = distances <= resolution
    is_near = relative_violations_of(slacks, point.jacobian, point.x) <= resolution
    gap = float(np.abs(slopes[is_blocked]) @ distances[is_blocked] + np.abs(multipliers[is_near]) @ slacks[is_near])

    # Newton's step must be short beside the variables. Where both they and the value go to 0, only limits have a size.
    newton_decrease = float(np.fmax(measurements.predicted_decrease or 0.0, 0.0))
    sizes = np.maximum(np.abs(point.x), resolution)
    if _is_whole_value(newton_decrease, point.value):
        sizes = np.maximum(sizes, _distances_of_limits_from_origin(point, resolution))
    elif not measurements.on_face.is_minimum:  # A singular Hessian can predict any decrease, so these sizes need a cap.
        sizes = np.maximum(sizes, np.minimum(_distances_of_limits_from_origin(point, resolution), 1))
    max_decrease = measurements.tolerance**0.5 * float(np.abs(slopes[~is_blocked]) @ sizes[~is_blocked])
    return min(newton_decrease, max_decrease) + (gap if _is_whole_value(gap, point.value) else 0.0)


def _is_whole_value(decrease: float, value: float) -> bool:
    return abs(value - decrease) <= _MAX_RELATIVE_REST * decrease


def _distances_of_limits_from_origin(point: Linearization, resolution: float) -> np.ndarray:
    """Return, along each axis, about the distance from the origin to the nearest limit that misses it."""
    magnitudes = abs(point.jacobian)
    row_sums = magnitudes @ np.ones(len(point.x))
    linear_parts = point.jacobian @ point.x
    bounds = np.abs([point.x - point.bound_slacks.below, point.x + point.bound_slacks.above])
    limits = np.abs([linear_parts - point.constraint_slacks.below, linear_parts + point.constraint_slacks.above])
    inverse_bounds = np.where(bounds > resolution, 1 / bounds, 0).max(axis=0)
    inverse_limits = np.where(limits > resolution * row_sums, 1 / limits, 0).max(axis=0)
    return 1 / np.maximum(inverse_bounds, inverse_limits @ magnitudes)
