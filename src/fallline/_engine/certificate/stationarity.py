"""The first-order test: is the point stationary? The answer depends on neither the units nor the origin of a variable.

The norm of the gradient only sorts out the points that are far from stationary. For the others, the test asks what
the gradient could still gain. The gain is negligible if one of these holds:

- **Value:** it is at most `tolerance` · |f|.
- **Step:** the value is near 0, so that nothing can be relative to it, and all points at least as low as this one lie
  within √`tolerance` of it, in each variable. That is relative to the variable's size where this is below 1; a size
  above 1 may be only the distance to the origin, and widens nothing.
- **Rounding:** it is within the measured rounding error of the value, or is lost by rounding the point.
"""

from __future__ import annotations

import enum

import numpy as np

from ...core.arrays import trees
from ...core.results.certificate import Verdict
from .examination import MAX_AXES_SEARCHED, Examination
from .newton_step import NewtonStep
from .rule import Finding, is_gain_negligible, is_step_short, length_scales
from .value_search import DescentStep

__all__ = [
    "NegligibleGainReason",
    "describe_falling_variable",
    "explain_negligible_gain",
    "find_first_order_descent",
    "is_gradient_large",
    "is_newton_step_short",
    "report_remaining_gain",
]

_PATH_FRACTIONS = np.array([0.03, 0.2, 0.5, 1.0])  # of a way, on which a value falls steadily or not
_LINEAR_GROWTH_RANGE = (1.3, 2.3)  # by which factor a decrease of first order grows when the step doubles
_NUM_FLAT_DIRECTIONS = 3  # eigenvectors that are searched one by one, beside the gradient's part in all of them
_MIN_GAIN_BESIDE_ZERO = 0.25  # on any power |x|ᵖ, Newton's step promises at least half of the value
_MAX_CONTRACTION = 0.01  # the largest ratio of the second Newton step to the first at a point that has arrived


class NegligibleGainReason(enum.Enum):
    """Why a gain does not count; see the module's docstring."""

    VALUE = enum.auto()
    STEP = enum.auto()
    ROUNDING = enum.auto()


def _is_gain_unmeasurable(examination: Examination, gain: float) -> bool:
    """Whether a gain is so far below the last bit of the value that the gradient itself may be rounding error."""
    return gain <= examination.machine_epsilon**1.5 * abs(examination.value)


def is_gradient_large(examination: Examination) -> bool:
    """Whether the norm of the gradient alone shows that the point is not stationary."""
    if examination.examined.is_rescaled:
        return False
    gradient_norm = examination.gradient_norm
    hessian_norm = examination.hessian_norm

    # A step against the gradient gains at least ‖g‖² / 2‖H‖. A gain that cannot be measured shows nothing.
    if hessian_norm > 0 and _is_gain_unmeasurable(examination, gradient_norm**2 / (2 * hessian_norm)):
        return False
    max_stationary_norm = examination.settings.tolerance * hessian_norm * examination.point_scale
    return gradient_norm > max_stationary_norm + examination.derivative_errors.gradient


def is_newton_step_short(examination: Examination, newton: NewtonStep) -> bool:
    """Whether Newton's step is small beside each variable. A large constant in the value cannot hide this."""
    if newton.proves_minimum and _is_gain_unmeasurable(examination, newton.predicted_decrease):
        return True
    sizes = np.maximum(np.abs(examination.flat_point), examination.examined.variable_sizes)
    return bool(is_step_short(newton.step, sizes, examination.settings.tolerance, examination.examined.user_unit))


def explain_negligible_gain(
    examination: Examination, newton: NewtonStep, *, has_scale: bool = False
) -> NegligibleGainReason | None:
    """Return the reason why the gain that Newton's step promises does not count, or None if it does.

    The gain may be small beside the value (VALUE), come from a very short step (STEP), or be lost in rounding errors
    (ROUNDING). `has_scale` says that the caller has its own scale for gains, such as the depth of a valley. A short
    step is then no reason.
    """
    # The error of a gradient by finite differences promises a gain by itself.
    spurious_gain = 2 * examination.derivative_errors.gradient**2 / newton.min_curvature
    if is_gain_negligible(newton.predicted_decrease, examination.value, examination.settings.tolerance, spurious_gain):
        return NegligibleGainReason.VALUE

    if not has_scale and _is_short_step_conclusive(examination, newton):
        uncertainty = np.maximum(np.abs(newton.step), newton.valley_widths)
        if _is_short_near_zero_minimum(examination, newton, uncertainty):
            return NegligibleGainReason.STEP

    # `rise_from_rounding(k)` is the rise of the value if each variable is off by k rounding errors.
    measured_decrease = examination.value - newton.value_after_step
    is_prediction_tiny = newton.predicted_decrease <= examination.rise_from_rounding(30)
    if is_prediction_tiny and measured_decrease <= examination.rise_from_rounding(3):
        return NegligibleGainReason.ROUNDING
    is_lost_in_noise = newton.predicted_decrease <= 3 * examination.value_noise
    return NegligibleGainReason.ROUNDING if is_lost_in_noise else None


def _is_short_step_conclusive(examination: Examination, newton: NewtonStep) -> bool:
    """Return whether a short Newton step would show that the point is close to a minimum.

    That is so if the function is nearly quadratic, so that a second step would be far shorter. It is also so near a
    flat minimum of value 0, such as that of x⁴, which is not quadratic at any distance.
    """
    if newton.contraction <= _MAX_CONTRACTION:
        return True
    spectrum = examination.spectrum
    is_convex = spectrum is None or spectrum.rayleigh >= -examination.certificate_fields["curvature_tolerance"]
    falls_toward_zero = newton.predicted_decrease >= _MIN_GAIN_BESIDE_ZERO * abs(examination.value)
    return is_convex and newton.curvature_fades and falls_toward_zero


def _is_short_near_zero_minimum(examination: Examination, newton: NewtonStep, step: np.ndarray) -> bool:
    return bool(np.all(np.abs(step) <= examination.step_tolerance * _length_scales(examination, newton)))


def _length_scales(examination: Examination, newton: NewtonStep) -> np.ndarray:
    """Return for each variable the length beside which Newton's step counts as short, near a minimum of value 0.

    A variable's length is its own size, at most 1 in the user's units. One whose minimum may be at 0, or which a flat
    direction leaves undetermined, has no size. `length_scales` gives it that of the others, at equal curvature.
    """
    at_minimum = np.abs(examination.flat_point + newton.step)
    sizes = np.maximum(np.abs(examination.flat_point), at_minimum)

    # The minimum may be this far from the end of the step. The error grows with the ratio of the second Newton step to
    # the first (`contraction`), and with the Hessian's relative change along the step.
    hessian_change = newton.hessian_change if np.isfinite(newton.hessian_change) else 0
    step_error = max(0.01, 30 * newton.contraction, 15 * hessian_change) * np.abs(newton.step)
    is_nonzero = at_minimum > step_error + 100 * examination.machine_epsilon * examination.point_norm

    root_curvatures = np.ones(examination.n)
    if examination.hessian is not None:
        root_curvatures = np.sqrt(np.abs(np.diagonal(examination.hessian), dtype=np.float64))
    has_size = is_nonzero & newton.is_determined & (root_curvatures > 0)
    return length_scales(sizes, root_curvatures, has_size, examination.examined.user_unit)


def report_remaining_gain(examination: Examination, gain: float) -> Finding:
    """Return "not stationary" for a point from which the value can still fall by a significant `gain`.

    This also lowers the certificate's `gradient_scale`, so that the gradient exceeds tolerance · scale.
    """
    tolerance = examination.settings.tolerance
    fields = examination.certificate_fields

    # The gain grows with the square of the gradient. This gives the norm at which the gain would be negligible.
    negligible_gain = max(tolerance * abs(examination.value), examination.rise_from_rounding(3))
    negligible_norm = examination.gradient_norm * min(np.sqrt(negligible_gain / gain), 1)
    fields.update(gradient_scale=min(float(negligible_norm / tolerance), fields["gradient_scale"]))

    reason = f"the gradient is small for the largest curvature, but the value can still fall by {gain:.1e}"
    advice = examination.describe_endless_descent() or "keep minimizing"
    return Finding(Verdict.NOT_STATIONARY, f"{reason}: {advice}", rests_on_values=True)


def find_first_order_descent(
    examination: Examination, directions: list[np.ndarray], newton: NewtonStep | None = None, *, has_scale: bool = False
) -> DescentStep | None:
    """Measure the largest significant decrease of first order along `directions`. Return that point, or None.

    A decrease is of first order as long as it doubles with the step. If `newton` is given, the flat directions that
    Newton's step leaves out are searched too, since the Hessian does not tell what can be gained along them. A short
    step toward the value 0 is then ignored, unless the caller has its own scale for gains (`has_scale`).
    """
    if newton is not None:
        directions = [*directions, *_flat_directions(examination, newton)]
    steps = examination.trial_steps[::-1]  # from short to long, by factors of 2

    # A decrease must exceed the tolerance, the effect of rounding the point, and the noise of the value.
    min_decrease = (
        examination.settings.tolerance * abs(examination.value)
        + examination.rise_from_rounding(30)
        + 10 * examination.value_noise
    )

    best = None
    for candidate in directions:
        length = np.linalg.norm(candidate)
        if not 0 < length < np.inf:
            continue
        direction = candidate / length

        # Steps that are lost in the rounding of the point count as no decrease.
        is_resolved = steps > 100 * examination.machine_epsilon * np.linalg.norm(direction * examination.flat_point)
        decreases = np.where(is_resolved, examination.measure_decreases(direction[None], steps)[0], 0)
        index = _end_of_first_order(decreases, min_decrease)
        if index is None:
            continue
        step = steps[index]
        decrease = decreases[index]

        if newton is not None:
            may_approach_zero = not has_scale and decrease <= 2 * abs(examination.value)
            if may_approach_zero and _is_short_near_zero_minimum(examination, newton, step * direction):
                continue
            # Negative curvature that fades looks linear for a while, but the gradient does not explain it.
            max_slope = examination.derivative_errors.gradient - float(direction @ examination.gradient)
            if decrease > 2 * step * max_slope:
                continue
        if best is None or decrease > best.decrease:
            best = DescentStep(direction.astype(examination.dtype), float(step), float(decrease))
    return best


def _flat_directions(examination: Examination, newton: NewtonStep) -> list[np.ndarray]:
    """Return directions in which Newton's step may have missed a decrease, since their curvature is too small."""
    if examination.spectrum is None or examination.spectrum.eigendecomposition is None:
        # Without eigenvectors, take a gradient step in proportion to the variables, which tell their units.
        return [-((examination.flat_point / examination.point_scale) ** 2) * examination.gradient]
    eigenvalues, vectors = examination.spectrum.eigendecomposition
    flat = vectors[:, np.abs(eigenvalues) < newton.min_curvature]
    lowest = flat.T[:_NUM_FLAT_DIRECTIONS]
    return [-flat @ (flat.T @ examination.gradient), *lowest, *-lowest]


def _end_of_first_order(decreases: np.ndarray, min_decrease: float) -> int | None:
    """Return the last index up to which the `decreases` at doubling steps grow linearly.

    The growth starts at the first change above `min_decrease`. Return None if that change is a rise, or if the growth
    is not linear there.
    """
    min_growth, max_growth = _LINEAR_GROWTH_RANGE

    def has_doubled(i: int) -> bool:
        if not 0 < i < len(decreases):
            return False
        return min_growth * decreases[i - 1] < decreases[i] < max_growth * decreases[i - 1]

    first = int(np.argmax(np.abs(decreases) > min_decrease))
    starts_linearly = decreases[first] > min_decrease and (has_doubled(first) or has_doubled(first + 1))
    if not starts_linearly:
        return None
    last = first
    while has_doubled(last + 1):
        last += 1
    return last


def describe_falling_variable(examination: Examination) -> str:
    """Return a sentence that names a variable along which the value falls steadily, or an empty string.

    Each variable moves downhill by a tenth of its size, and the value is measured at the `_PATH_FRACTIONS` of that way.
    A steady fall suggests that there is no minimum. Problems with many variables are not tested.
    """
    if examination.n > MAX_AXES_SEARCHED:
        return ""
    lengths = 0.1 * np.maximum(np.abs(examination.flat_point), examination.examined.user_unit)
    downhill_steps = np.diag(-np.sign(examination.gradient) * lengths)

    # `decreases` has a row for each variable, and a column for each fraction of the way.
    decreases = np.nan_to_num(examination.measure_decreases(downhill_steps, _PATH_FRACTIONS), neginf=0)
    total_decreases = decreases[:, -1]

    is_measurable = total_decreases > 1e3 * examination.machine_epsilon * abs(examination.value)
    keeps_slope = total_decreases > 0.5 * np.abs(examination.gradient) * lengths
    falls_from_start = (decreases >= 0.3 * _PATH_FRACTIONS * total_decreases[:, None]).all(axis=1)
    is_steady = is_measurable & keeps_slope & falls_from_start
    if not is_steady.any():
        return ""

    # Report the variable with the largest fall, in the user's units.
    steepest = int(np.argmax(np.where(is_steady, total_decreases, 0)))
    name = trees.coordinate_names(examination.point)[steepest]
    coordinate = (examination.flat_point / examination.examined.user_unit)[steepest]
    return f"the value falls steadily along {name} = {coordinate:.3g}: keep minimizing; it may have no minimum"
