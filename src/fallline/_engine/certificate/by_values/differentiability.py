"""Test on values whether a function has the derivative that a certificate has used.

Differences along the axes, and the gradients that JAX picks at a kink, exist also where no derivative does, as for
min(x, y) or √(xy) at 0. The linear model then fails in mixed directions: its remainder at a distance t does not fall
like t².
"""

from collections.abc import Callable

import numpy as np

from ...problem.matrices import submatrix
from .neighborhood import FeasibleRay

__all__ = ["PROBE_DISTANCES", "has_other_slope_along", "is_differentiable_along"]

_DISTANCE_RATIO = 32.0
PROBE_DISTANCES = 1e-3 / _DISTANCE_RATIO ** np.arange(5)  # down to 1e-9: a variable's scale may be far below its length

# Between two distances, a smooth remainder falls by `_DISTANCE_RATIO` squared, and one at a kink by that ratio.
_MIN_SMOOTH_DECAY = _DISTANCE_RATIO**1.75
_RELATIVE_DERIVATIVE_ERROR = 1e-5  # relative; differences at a bound are one-sided, and no more accurate than this
_MAX_LINEAR_DECAY = 3 * _DISTANCE_RATIO  # the most by which the remainder at a kink falls between two distances
_MAX_SLOPE_VARIATION = 0.1  # between two distances; noise and nearby kinks change a central difference by more


def is_differentiable_along(ray: FeasibleRay, gradient: np.ndarray) -> bool:
    """Return whether the objective and the active constraints follow their linear models along a ray from the point.

    `gradient` is the objective's gradient at the ray's origin. A ray on which the objective may not be evaluated passes
    the test.
    """
    neighborhood = ray.neighborhood
    if neighborhood.problem.constraints is not None and not _constraints_follow_linear_model(ray):
        return False
    if not neighborhood.problem.may_evaluate(ray.point_in_bounds(PROBE_DISTANCES[0])):
        return True

    # The value has its own rounding error, and inherits one from the rounding of the point.
    point_rounding = neighborhood.relative_rounding_error * float(np.abs(gradient) @ np.abs(neighborhood.x))
    error = neighborhood.value_rounding_error + point_rounding
    slope_error = _RELATIVE_DERIVATIVE_ERROR * float(np.abs(gradient) @ np.abs(ray.direction))
    if _follows_linear_model(ray, neighborhood.value_change_at, gradient, error, slope_error):
        return True

    # The noise comes last, because measuring it costs calls.
    noise = neighborhood.value_noise
    return noise > 0 and _follows_linear_model(ray, neighborhood.value_change_at, gradient, error + noise, slope_error)


def has_other_slope_along(ray: FeasibleRay, gradient: np.ndarray, tolerance: float) -> bool:
    """Return whether the values along a line are smooth, but have a slope that the `gradient` lacks.

    That slope counts only if it moves the minimum on the line by more than the relative `tolerance`.
    """
    neighborhood = ray.neighborhood
    direction = np.where(neighborhood.is_at_bound, 0, ray.direction)
    distances = PROBE_DISTANCES[1:3]  # At the longest one, third derivatives would look like a slope.
    ahead, behind = (
        np.array([FeasibleRay(neighborhood, sign * direction).change_at(distance) for distance in distances])
        for sign in (1, -1)
    )
    value_error = neighborhood.value_error
    second_differences = np.abs(ahead + behind)
    is_smooth = second_differences[1] <= second_differences[0] / _MIN_SMOOTH_DECAY + value_error

    missing_slopes = (ahead - behind) / (2 * distances) - gradient @ direction
    curvature = second_differences[0] / distances[0] ** 2
    slope_error = value_error / distances[1] + _RELATIVE_DERIVATIVE_ERROR * np.abs(gradient) @ np.abs(direction)
    is_steady = np.ptp(missing_slopes) <= _MAX_SLOPE_VARIATION * abs(missing_slopes[0])
    return bool(is_smooth and is_steady and abs(missing_slopes[0]) > tolerance * curvature + slope_error)


def _constraints_follow_linear_model(ray: FeasibleRay) -> bool:
    """Return whether the active constraints follow their linear models along a ray, or True if none is active.

    The test uses one weighted sum of the constraints, in which each constraint changes by about 1 along the ray.
    """
    neighborhood = ray.neighborhood
    is_active = neighborhood.is_constraint_active
    if not is_active.any():
        return True
    active_gradients = submatrix(neighborhood.constraint_jacobian, is_active, None)
    typical_changes = abs(active_gradients) @ np.abs(ray.direction)

    # Unequal weights keep the kinks of two constraints from canceling.
    weights = np.linspace(1, 2, len(typical_changes)) / np.where(typical_changes > 0, typical_changes, 1)

    def change_of_sum(point: np.ndarray) -> float:
        return float(weights @ neighborhood.constraint_changes_at(point)[is_active])

    slope_error = _RELATIVE_DERIVATIVE_ERROR * float(weights @ typical_changes)
    rounding_error = float(weights @ neighborhood.constraint_rounding_errors[is_active])
    return _follows_linear_model(ray, change_of_sum, weights @ active_gradients, rounding_error, slope_error)


def _follows_linear_model(
    ray: FeasibleRay,
    change_at: Callable[[np.ndarray], float],
    gradient: np.ndarray,
    value_error: float,
    slope_error: float,
) -> bool:
    """Return whether a function follows its linear model along a ray, as a differentiable function does.

    The function is probed at shrinking distances. The remainder is the part of |actual change − predicted change| that
    the error of the slope does not explain. It must fall like distance², or be within `value_error`. At a kink the
    remainder falls only like the distance.

    **Arguments:**
    - `change_at`: returns the function's change from the ray's origin to a point.
    - `gradient`: the function's gradient at the ray's origin.
    - `slope_error`: the error of the slope along the ray.
    """
    if not np.isfinite(gradient).all():
        return False

    origin = ray.neighborhood.x
    earlier_remainders: list[float] = []
    was_last_decay_quadratic = False
    for distance in PROBE_DISTANCES:
        point = ray.point_in_bounds(distance)
        predicted_change = float(gradient @ (point - origin))
        remainder = abs(change_at(point) - predicted_change) - slope_error * distance
        if remainder <= value_error:
            # Even at a kink, the remainder finally drops below the error. So check how it got there.
            if was_last_decay_quadratic or len(earlier_remainders) < 2:  # One earlier remainder shows no rate of decay.
                return True

            # A linear decay reaches the error in a small drop, so the previous remainder was not far above the error.
            has_decayed_linearly = earlier_remainders[-1] <= _MAX_LINEAR_DECAY * value_error
            return not has_decayed_linearly

        # Near a kink with a large curvature, one decay can look quadratic. So require two quadratic decays in a row.
        can_compare = len(earlier_remainders) > 0 and bool(np.isfinite(earlier_remainders[-1]))
        is_decay_quadratic = can_compare and remainder <= earlier_remainders[-1] / _MIN_SMOOTH_DECAY
        if is_decay_quadratic and was_last_decay_quadratic:
            return True
        was_last_decay_quadratic = is_decay_quadratic
        earlier_remainders.append(remainder)
    return False
