"""Newton's step from a point: what could it gain, and does it prove that a minimum is near?

Curvature at one point does not prove a minimum. Newton's step d = −H⁻¹g leads to one if the Hessian hardly changes on
the way: if h = ‖H^(−1/2) (H(x + d) − H(x)) H^(−1/2)‖ is at most ¼, there is exactly one minimum within (1 − √(1 − 2h))
/ h times the step (Kantorovich 1948; in the coordinates H^(1/2) x, so that the units of x do not matter).
"""

import dataclasses

import numpy as np

from ....parts.backends import backend_of
from ....parts.linalg import conjugate_gradient
from ..rule import MAX_CONTRACTION, MAX_HESSIAN_CHANGE
from .examination import Examination, draw_unit_vector
from .face import deflate
from .lanczos import Preconditioner
from .spectrum import Spectrum

__all__ = ["NewtonStep", "take_newton_step"]

# h is 1/2 on |x|³ and more on higher powers; the ratio is 8/27 on x⁴
_FLAT_MINIMUM_HESSIAN_CHANGE = 0.49
_FLAT_MINIMUM_CONTRACTION = 0.29
_MIN_RELATIVE_CURVATURE = 1e-4  # for the widths, curvature counts as at least this part of the largest
_MAX_FLAT_PART = 1e-6  # of a variable in the flat directions, up to which it is determined

_MAX_CG_STEPS = 100  # of conjugate gradients; what they leave unsolved shows in the contraction
_MAX_SINGULAR_CG_STEPS = 40  # without a positive bound on the curvature they would not converge
_CG_TOLERANCE = 1e-3  # the residual of Newton's equation, relative to the gradient
_MAX_CG_TOLERANCE = 0.1  # It still gives the gain and the direction of the step roughly.

_POWER_METHOD_STEPS = 6  # They estimate the norm of the Hessian's change to a factor of 2.
_MAX_POWER_SHORTFALL = 1e4  # A random unit vector has less than 1 / (10⁴ √n) of a direction once in 12,000 times.


@dataclasses.dataclass(frozen=True)
class NewtonStep:
    """Newton's step from a point, and what it proves.

    **Fields:**
    - `step`: the step, a flat vector.
    - `predicted_decrease`: ½ gᵀH⁻¹g, the decrease that it promises.
    - `value_after_step`: the objective at its end.
    - `hessian_change`: the relative change h of the Hessian along it; infinite unless the Hessian is positive definite.
    - `contraction`: the length of the second step over that of the first; 0 if the second is only rounding error.
    - `distance_to_minimum`: an upper bound on the distance to the minimum.
    - `min_curvature`: the least curvature that the step has used.
    - `valley_widths`: how far each variable can move without a higher value.
    - `is_determined`: which variables have no part in the flat directions.
    """

    step: np.ndarray
    predicted_decrease: float
    value_after_step: float
    contraction: float
    min_curvature: float
    valley_widths: np.ndarray | float
    is_determined: np.ndarray | bool
    hessian_change: float = np.inf
    distance_to_minimum: float = np.inf

    @property
    def proves_minimum(self) -> bool:
        """Whether it is proved that a minimum is near."""
        return self.hessian_change <= MAX_HESSIAN_CHANGE and self.contraction <= MAX_CONTRACTION

    @property
    def curvature_fades(self) -> bool:
        """Whether the curvature fades along the step as it does beside a flat minimum."""
        return not (self.hessian_change < _FLAT_MINIMUM_HESSIAN_CHANGE and self.contraction < _FLAT_MINIMUM_CONTRACTION)


def take_newton_step(
    examination: Examination,
    spectrum: Spectrum,
    deflated_rows: np.ndarray,
    preconditioner: Preconditioner | None = None,
) -> NewtonStep:
    """Return Newton's step orthogonal to `deflated_rows`. If H ≻ 0, also bound the distance to the minimum."""
    if spectrum.eigendecomposition is None:
        newton = _solve_by_products(examination, spectrum, deflated_rows, preconditioner)
    else:
        newton = _solve_by_eigenvectors(examination, spectrum, *spectrum.eigendecomposition)
    examination.measurements.record_flatness(newton_step=examination.face.to_user_step(newton.step))
    if spectrum.eigenvalue_lower_bound <= 0:
        return newton

    # The error of the gradient may lengthen the step by noise / λ_min, most of all along the lowest eigenvector.
    weakest_direction = spectrum.direction
    if weakest_direction is None:
        weakest_direction = deflate(draw_unit_vector(examination.random, examination.n), deflated_rows)
    step_error = examination.gradient_noise / newton.min_curvature * weakest_direction
    longest_step = newton.step + np.copysign(1, step_error @ newton.step) * step_error
    hessian_change = _measure_hessian_change(examination, spectrum, deflated_rows, longest_step)

    # A step that is mostly error may go from −x to x on x⁴, where the Hessians agree. So test its midpoint too.
    if hessian_change <= MAX_HESSIAN_CHANGE and np.linalg.norm(step_error) > np.linalg.norm(newton.step):
        halfway_change = _measure_hessian_change(examination, spectrum, deflated_rows, longest_step / 2)
        hessian_change = max(hessian_change, halfway_change)

    # Kantorovich's theorem bounds the distance in the norm of H. Dividing by √λ_min gives a Euclidean bound.
    length_in_hessian_norm = np.sqrt(2 * max(newton.predicted_decrease, 0))
    max_length = length_in_hessian_norm / np.sqrt(newton.min_curvature) + np.linalg.norm(step_error)
    distance = _kantorovich_factor(hessian_change) * float(max_length)
    return dataclasses.replace(newton, hessian_change=hessian_change, distance_to_minimum=distance)


def _solve_by_eigenvectors(
    examination: Examination, spectrum: Spectrum, eigenvalues: np.ndarray, eigenvectors: np.ndarray
) -> NewtonStep:
    """Return Newton's step without the nearly flat directions, along which it would be rounding error only."""
    is_positive_definite = spectrum.eigenvalue_lower_bound > 0
    cutoff = 0 if is_positive_definite else np.sqrt(np.finfo(examination.dtype).eps) * spectrum.hessian_norm
    is_curved = np.abs(eigenvalues) > max(cutoff, spectrum.rounding_error)
    curvatures = np.abs(eigenvalues[is_curved])
    basis = eigenvectors[:, is_curved]

    slopes = examination.gradient @ basis
    step = -basis @ (slopes / eigenvalues[is_curved])
    value_after_step, next_gradient = examination.smooth_face.value_and_gradient(step)

    # The Newton decrement ‖H^(−1/2) g‖ before and after the step shows how quickly the method contracts.
    decrement = float(np.linalg.norm(slopes / np.sqrt(curvatures)))
    next_decrement = float(np.linalg.norm(next_gradient @ basis / np.sqrt(curvatures)))
    has_converged = np.linalg.norm(next_gradient) <= examination.gradient_noise

    # The valley is the ellipsoid on which the quadratic model is no higher than at the point. Its half-width in
    # variable i is decrement · √(H⁻¹)ᵢᵢ.
    inverse_diagonal = basis**2 @ (1 / np.maximum(curvatures, _MIN_RELATIVE_CURVATURE * spectrum.hessian_norm))
    return NewtonStep(
        step=step,
        predicted_decrease=decrement**2 / 2,
        value_after_step=value_after_step,
        contraction=0.0 if has_converged else _divide_norms(next_decrement, decrement),
        min_curvature=float(np.min(curvatures, initial=np.inf)),
        valley_widths=decrement * np.sqrt(inverse_diagonal),
        is_determined=np.linalg.norm(eigenvectors[:, ~is_curved], axis=1) <= _MAX_FLAT_PART,
    )


def _solve_by_products(
    examination: Examination, spectrum: Spectrum, deflated_rows: np.ndarray, preconditioner: Preconditioner | None
) -> NewtonStep:
    """Solve (H + shift · I) step = −g by preconditioned conjugate gradients, orthogonal to `deflated_rows`.

    The result's `contraction` is the gradient's norm after the step over that before it. Its `valley_widths` bound the
    radius of the region in which the quadratic model is no higher than at the point.
    """

    def precondition(v: np.ndarray) -> np.ndarray:
        if preconditioner is None:
            return v
        return deflate(preconditioner.factor @ (v @ preconditioner.factor), deflated_rows)

    gradient = deflate(examination.gradient, deflated_rows)
    squared_norm = float(gradient @ precondition(gradient))
    is_positive_definite = spectrum.eigenvalue_lower_bound > 0
    if is_positive_definite:
        shift = 0.0
        min_curvature = spectrum.eigenvalue_lower_bound
        max_steps = _MAX_CG_STEPS
        tolerance = _CG_TOLERANCE
    else:  # No minimum can be proved, so only the size of the decrease must be right.
        shift = 2 * max(-spectrum.least_curvature, 0)
        curvature_error = np.sqrt(np.finfo(examination.dtype).eps) * spectrum.hessian_norm
        min_curvature = float(max(curvature_error, np.finfo(float).tiny))
        max_steps = _MAX_SINGULAR_CG_STEPS
        first_decrease = squared_norm / 2 if preconditioner else _divide_norms(squared_norm, 2 * spectrum.hessian_norm)
        tolerance = _relax_tolerance(examination, first_decrease)

    def multiply(v: np.ndarray) -> np.ndarray:
        return deflate(examination.hessian_times(v), deflated_rows) + shift * v

    zero = np.zeros(examination.n)
    step, _ = conjugate_gradient(multiply, zero, -gradient, tolerance, max_steps, precondition, backend_of(zero))
    value_after_step, next_gradient = examination.smooth_face.value_and_gradient(step)
    predicted_decrease = -0.5 * float(gradient @ step)

    # Both norms are the preconditioner's, in which conjugate gradients measure their accuracy.
    next_gradient = deflate(next_gradient, deflated_rows)
    next_squared_norm = float(next_gradient @ precondition(next_gradient))
    contraction = abs(_divide_norms(next_squared_norm, squared_norm)) ** 0.5
    has_converged = contraction <= 2 * _CG_TOLERANCE or np.linalg.norm(next_gradient) <= examination.gradient_noise

    valley_curvature = max(min_curvature, _MIN_RELATIVE_CURVATURE * spectrum.hessian_norm)
    return NewtonStep(
        step=step,
        predicted_decrease=predicted_decrease,
        value_after_step=value_after_step,
        contraction=0.0 if has_converged else contraction,
        min_curvature=min_curvature,
        valley_widths=float(np.sqrt(2 * max(predicted_decrease, 0) / valley_curvature)),
        is_determined=is_positive_definite,
    )


def _relax_tolerance(examination: Examination, first_gain: float) -> float:
    """Return the relative residual that suffices where only the gain matters, and a first step promises `first_gain`.

    The absolute residual is that of a point whose gain is just negligible.
    """
    negligible_gain = examination.settings.tolerance * abs(examination.value)
    margin = _divide_norms(negligible_gain, first_gain) ** 0.5
    return float(np.clip(_CG_TOLERANCE * margin, _CG_TOLERANCE, _MAX_CG_TOLERANCE))


def _divide_norms(numerator: float, denominator: float) -> float:
    """Divide two norms, with infinity for a denominator of 0."""
    return float(numerator / denominator) if denominator > 0 else np.inf


def _kantorovich_factor(h: float) -> float:
    """Return the largest ratio of the distance to the minimum and the step's length, for the Hessian's change h."""
    return 2 / (1 + (1 - 2 * h) ** 0.5) if h <= 0.5 else np.inf


def _measure_hessian_change(
    examination: Examination, spectrum: Spectrum, deflated_rows: np.ndarray, step: np.ndarray
) -> float:
    """Estimate ‖Wᵀ (H(x + step) − H(x)) W‖ by the power method. The whitening W ≈ H^(−1/2) is a matrix or a number."""
    whitening = np.asarray(spectrum.whitening)
    dimension = whitening.shape[1] if whitening.ndim else examination.n
    multiply_after_step = examination.smooth_face.hessian_product(step)

    v = draw_unit_vector(examination.random, dimension)
    norm = 0.0
    for num_steps in range(1, _POWER_METHOD_STEPS + 1):
        direction = deflate(np.dot(whitening, v), deflated_rows)
        change = deflate(multiply_after_step(direction) - examination.hessian_times(direction), deflated_rows)
        image = np.dot(change, whitening)
        norm = float(np.linalg.norm(image))
        if not np.isfinite(norm):
            return np.inf

        # After k steps, the true norm is at most the estimate / γ^(1/k), where γ is the start's component along the
        # dominant eigenvector. Stop if the norm is small enough even for an improbably small γ.
        max_norm = norm * (_MAX_POWER_SHORTFALL * np.sqrt(dimension)) ** (1 / num_steps)
        if max_norm <= MAX_HESSIAN_CHANGE:
            break
        v = image / norm
    return norm
