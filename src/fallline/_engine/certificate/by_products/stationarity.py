"""The first-order test: is the point stationary? The answer depends on neither the units nor the origin of a variable.

The norm of the gradient only sorts out the points that are far from stationary. For the others, the test asks what
the gradient could still gain. The gain is negligible if one of these holds:

- **Value:** it is at most `tolerance` · |f|.
- **Step:** the value is near 0, so that nothing can be relative to it, and all points at least as low as this one lie
  within √`tolerance` of it, in each variable. That is relative to the variable's size where this is below 1; a size
  above 1 may be only the distance to the origin, and widens nothing.
- **Rounding:** it is within the measured rounding error of the value, or is lost by rounding the point.
"""

import enum
import functools
from collections.abc import Callable

import numpy as np

from ...rounding import RESOLUTION_IN_EPSILONS
from ..measurements import Finding, Shape
from ..rule import is_gain_negligible, is_step_short, length_scales
from .examination import DescentStep, Examination
from .newton_step import NewtonStep

__all__ = [
    "NegligibleGainReason",
    "explain_negligible_gain",
    "find_first_order_descent",
    "is_gradient_large",
    "is_newton_step_short",
    "report_remaining_gain",
]

_LINEAR_GROWTH_RANGE = (1.3, 2.3)  # by which factor a decrease of first order grows when the step doubles
_NUM_FLAT_DIRECTIONS = 3  # eigenvectors that are searched one by one, beside the gradient's part in all of them
_MIN_GAIN_BESIDE_ZERO = 0.25  # on any power |x|ᵖ, Newton's step promises at least half of the value
_MAX_CONTRACTION = 0.01  # the largest ratio of the second Newton step to the first at a point that has arrived

# Errors of the point and of the value.
_SMALL_POINT_ERROR_IN_EPSILONS = 3  # a tight estimate of the relative error of each variable
_NOISE_MARGIN_FOR_PREDICTIONS = 3  # times the value's noise, which a predicted decrease must exceed
_NOISE_MARGIN_FOR_SEARCHES = 10  # the same for a decrease that a line search measures

# The relative error of Newton's step: at least this much, and these multiples of two measures of nonlinearity.
_MIN_RELATIVE_STEP_ERROR = 0.01
_STEP_ERROR_PER_CONTRACTION = 30
_STEP_ERROR_PER_HESSIAN_CHANGE = 15


class NegligibleGainReason(enum.Enum):
    """Why a gain does not count; see the module's docstring."""

    VALUE = enum.auto()
    STEP = enum.auto()
    ROUNDING = enum.auto()


def is_gradient_large(examination: Examination) -> bool:
    """Return whether the gradient g is too large for a stationary point, and record the scale of the threshold.

    A gradient step has the length ‖g‖ / ‖H‖, and lowers f by at least ‖g‖² / 2‖H‖. Each limit below is the ‖g‖ up to
    which that step is tiny relative to x, or its decrease is lost in rounding, or both step and decrease are small.
    """
    tolerance = examination.settings.tolerance
    hessian_norm = examination.hessian_norm
    user_point_norm = float(np.linalg.norm(examination.flat_point * examination.face.units))

    def norm_for_decrease(fraction_of_value: float) -> float:
        return float(np.sqrt(2 * hessian_norm * fraction_of_value * abs(examination.value)))

    tiny_step_limit = tolerance * hessian_norm * max(user_point_norm, 1)
    rounding_limit = norm_for_decrease(examination.machine_epsilon**1.5)
    small_step_limit = examination.step_tolerance * hessian_norm * min(user_point_norm, 1)
    max_norm = max(tiny_step_limit, rounding_limit, min(small_step_limit, norm_for_decrease(tolerance)))
    examination.measurements.gradient_scale = max_norm / tolerance
    return float(np.linalg.norm(examination.gradient / examination.face.units)) > max_norm + examination.gradient_noise


def is_newton_step_short(examination: Examination, newton: NewtonStep) -> bool:
    """Whether Newton's step is small beside each variable. A large constant in the value cannot hide this."""
    # So far below the last bit of the value, the gradient itself may be rounding error.
    is_unmeasurable = newton.predicted_decrease <= examination.machine_epsilon**1.5 * abs(examination.value)
    if newton.proves_minimum and is_unmeasurable:
        return True
    user_unit_lengths = 1 / examination.face.units
    return bool(is_step_short(newton.step, examination.flat_point, examination.settings.tolerance, user_unit_lengths))


def explain_negligible_gain(
    examination: Examination, newton: NewtonStep, *, has_scale: bool = False
) -> NegligibleGainReason | None:
    """Return the reason why the decrease that Newton's step predicts is negligible, or None if it is significant.

    The module's docstring lists the reasons. `has_scale` rules out STEP, for a caller with its own scale for decreases.
    """
    predicted_decrease = newton.predicted_decrease

    # The error of a gradient by finite differences predicts a decrease by itself.
    spurious_decrease = 2 * examination.gradient_error**2 / newton.min_curvature
    if is_gain_negligible(predicted_decrease, examination.value, examination.settings.tolerance, spurious_decrease):
        return NegligibleGainReason.VALUE

    # The step must be a reliable distance to the minimum. Both the step and the region in which the quadratic model is
    # lower (its "valley") must then be small in each variable.
    if not has_scale and _does_step_measure_distance(examination, newton):
        uncertainty = np.maximum(np.abs(newton.step), newton.valley_widths)
        if _is_within_step_tolerance(examination, newton, uncertainty):
            return NegligibleGainReason.STEP

    measured_decrease = examination.value - newton.value_after_step
    is_prediction_tiny = predicted_decrease <= examination.rise_from_rounding()
    if is_prediction_tiny and measured_decrease <= examination.rise_from_rounding(_SMALL_POINT_ERROR_IN_EPSILONS):
        return NegligibleGainReason.ROUNDING
    is_lost_in_noise = predicted_decrease <= _NOISE_MARGIN_FOR_PREDICTIONS * examination.value_noise
    return NegligibleGainReason.ROUNDING if is_lost_in_noise else None


def _does_step_measure_distance(examination: Examination, newton: NewtonStep) -> bool:
    """Return whether a short Newton step would show that the point is close to a minimum.

    That is so if the function is nearly quadratic, so that a second step would be far shorter. It is also so near a
    flat minimum of value 0, such as that of x⁴, which is not quadratic at any distance.
    """
    if newton.contraction <= _MAX_CONTRACTION:
        return True
    spectrum = examination.spectrum
    is_convex = spectrum is None or spectrum.least_curvature >= -examination.zero_curvature
    falls_toward_zero = newton.predicted_decrease >= _MIN_GAIN_BESIDE_ZERO * abs(examination.value)
    return is_convex and newton.curvature_fades and falls_toward_zero


def _is_within_step_tolerance(examination: Examination, newton: NewtonStep, step: np.ndarray) -> bool:
    return bool(np.all(np.abs(step) <= examination.step_tolerance * _choose_reference_lengths(examination, newton)))


def _choose_reference_lengths(examination: Examination, newton: NewtonStep) -> np.ndarray:
    """Return a reference length for each variable. Newton's step is judged relative to these lengths.

    A variable's length is usually its own magnitude, capped at 1 in the user's units. That fails for a variable that
    may be 0 at the minimum, or that the minimum does not determine. Such a variable i gets the length c / √Hᵢᵢ, where c
    is the typical value of √Hⱼⱼ · lengthⱼ among the other variables j.
    """
    magnitudes_at_minimum = np.abs(examination.flat_point + newton.step)
    larger_magnitudes = np.maximum(np.abs(examination.flat_point), magnitudes_at_minimum)

    # The error of Newton's step grows as the function departs from a quadratic.
    hessian_change = newton.hessian_change if np.isfinite(newton.hessian_change) else 0
    relative_step_error = max(
        _MIN_RELATIVE_STEP_ERROR,
        _STEP_ERROR_PER_CONTRACTION * newton.contraction,
        _STEP_ERROR_PER_HESSIAN_CHANGE * hessian_change,
    )
    rounding_error = RESOLUTION_IN_EPSILONS * examination.machine_epsilon * examination.point_norm
    is_clearly_nonzero = magnitudes_at_minimum > relative_step_error * np.abs(newton.step) + rounding_error

    root_curvatures = np.ones(examination.n)
    if examination.hessian is not None:
        root_curvatures = np.sqrt(np.abs(examination.hessian.diagonal()))
    has_own_length = is_clearly_nonzero & newton.is_determined & (root_curvatures > 0)

    return length_scales(larger_magnitudes, root_curvatures, has_own_length, 1 / examination.face.units)


def report_remaining_gain(examination: Examination, gain: float) -> Finding:
    """Return "not stationary" for a point from which the value can still fall by a significant `gain`.

    This also lowers the certificate's `gradient_scale`, so that the gradient exceeds tolerance · scale.
    """
    tolerance = examination.settings.tolerance
    measurements = examination.measurements

    # The gain grows with the square of the gradient. This gives the norm at which the gain would be negligible.
    rounding_rise = examination.rise_from_rounding(_SMALL_POINT_ERROR_IN_EPSILONS)
    negligible_gain = max(tolerance * abs(examination.value), rounding_rise)
    negligible_norm = measurements.gradient_norm * min(np.sqrt(negligible_gain / gain), 1)
    measurements.gradient_scale = min(float(negligible_norm / tolerance), measurements.gradient_scale)

    reason = f"the gradient is small relative to the curvature, but the value can still fall by {gain:.1e}"
    return Finding(Shape.SLOPED, f"{reason}: keep minimizing")


def find_first_order_descent(
    examination: Examination, directions: list[np.ndarray], newton: NewtonStep | None = None, *, has_scale: bool = False
) -> DescentStep | None:
    """Run line searches along `directions` for a significant decrease that comes from a slope, not from curvature.

    **Arguments:**
    - `newton`: Newton's step, if it is known. It adds the directions without curvature to the search, and restricts it
      to the decreases that the gradient explains.
    - `has_scale`: True if the caller has its own scale for decreases. The filter for a minimum of value 0 is then off.

    Return the step with the largest decrease, or None.
    """
    if newton is not None:
        directions = [*directions, *_flat_directions(examination, newton)]

    min_decrease = (
        examination.settings.tolerance * abs(examination.value)
        + examination.rise_from_rounding()
        + _NOISE_MARGIN_FOR_SEARCHES * examination.value_noise
    )

    descents = []
    for candidate in directions:
        length = np.linalg.norm(candidate)
        if not 0 < length < np.inf:
            continue
        direction = candidate / length

        # Shorter steps cannot gain enough, unless the gradient is only that of one side of a kink.
        downhill_slope = examination.gradient_error - float(direction @ examination.gradient)
        max_slope = np.inf if newton is None else 2 * downhill_slope
        descent = _search_linear_decrease(examination, direction, min_decrease, max_slope)
        if descent is None:
            continue

        # Ignore a tiny step toward a minimum of value 0. Its decrease is at most about |f|, and the 2 is a margin.
        may_end_at_zero = not has_scale and descent.decrease <= 2 * abs(examination.value)
        if newton and may_end_at_zero and _is_within_step_tolerance(examination, newton, descent.step * direction):
            continue

        # A larger decrease comes from negative curvature, even if it happens to look linear over a range of steps.
        if descent.decrease <= descent.step * max_slope:
            descents.append(descent)
    return max(descents, key=lambda descent: descent.decrease, default=None)


def _search_linear_decrease(
    examination: Examination, direction: np.ndarray, min_decrease: float, max_slope: float
) -> DescentStep | None:
    """Double a step along a unit `direction` for as long as the value falls linearly, and return the last such step.

    Return None if there is no linear decrease above `min_decrease`. Steps too short for it at `max_slope` are skipped.
    """
    steps = examination.trial_steps

    # Steps that are lost in the rounding of the point count as no decrease.
    size_along_direction = np.linalg.norm(direction * examination.flat_point)
    is_resolved = steps > RESOLUTION_IN_EPSILONS * examination.machine_epsilon * size_along_direction

    @functools.cache
    def decrease_at(index: int) -> float:
        is_measured = 0 <= index < len(steps) and is_resolved[index]
        return examination.measure_decrease(steps[index] * direction) if is_measured else 0.0

    candidates = np.flatnonzero(max_slope * steps > min_decrease).tolist()
    first = next((index for index in candidates if abs(decrease_at(index)) > min_decrease), None)
    if first is None or decrease_at(first) < 0:  # The first significant change must be a decrease.
        return None
    last = _find_end_of_linear_decrease(decrease_at, first)
    return None if last is None else DescentStep(direction, float(steps[last]), decrease_at(last))


def _flat_directions(examination: Examination, newton: NewtonStep) -> list[np.ndarray]:
    """Return directions in which Newton's step may have missed a decrease, since their curvature is too small."""
    if examination.spectrum is None or examination.spectrum.eigendecomposition is None:
        # Without eigenvectors, take a gradient step in proportion to the variables, which tell their units.
        return [-((examination.flat_point / examination.point_scale) ** 2) * examination.gradient]
    eigenvalues, vectors = examination.spectrum.eigendecomposition
    flat = vectors[:, np.abs(eigenvalues) < newton.min_curvature]
    lowest = flat.T[:_NUM_FLAT_DIRECTIONS]
    return [-flat @ (flat.T @ examination.gradient), *lowest, *-lowest]


def _find_end_of_linear_decrease(decrease_at: Callable[[int], float], first: int) -> int | None:
    """Return the last index up to which a decrease is linear in the step length, or None if it is not so at `first`.

    The steps double with each index, so a linear decrease about doubles too.
    """
    min_growth, max_growth = _LINEAR_GROWTH_RANGE

    def is_about_twice_previous(index: int) -> bool:
        return min_growth * decrease_at(index - 1) < decrease_at(index) < max_growth * decrease_at(index - 1)

    # The entry before the first may be noise, and the next may be past the linear range. So either neighbor will do.
    if not (is_about_twice_previous(first) or is_about_twice_previous(first + 1)):
        return None
    last = first
    while is_about_twice_previous(last + 1):
        last += 1
    return last
