"""Newton's step from a point: what could it gain, and does it prove that a minimum is near?

Curvature at one point does not prove a minimum. Newton's step d = −H⁻¹g leads to one if the Hessian hardly changes on
the way: if h = ‖H^(−1/2) (H(x + d) − H(x)) H^(−1/2)‖ is at most ¼, there is exactly one minimum within (1 − √(1 − 2h))
/ h times the step (Kantorovich 1948; in the coordinates H^(1/2) x, so that the units of x do not matter).
"""

from __future__ import annotations

import dataclasses
import functools

import numpy as np
from jaxtyping import Array, PyTree

from ...._deprecated import serve_old_names
from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.objectives.problem import Problem
from ....core.results.calls import Calls
from ....parts.backends import backend_of
from ....parts.linalg import conjugate_gradient
from ..rule import MAX_CONTRACTION, MAX_HESSIAN_CHANGE
from .host_derivatives import HostDerivatives
from .spectrum import (
    Derivatives,
    Spectrum,
    draw_unit_vectors,
    hessian_times_rows,
    projected_hessian_product,
)

__all__ = ["NewtonStep", "shifted_value_and_gradient", "take_newton_step"]

# h is 1/2 on |x|³ and more on higher powers; the ratio is 8/27 on x⁴
_FLAT_MINIMUM_HESSIAN_CHANGE = 0.49
_FLAT_MINIMUM_CONTRACTION = 0.29
_NUM_PROBE_VECTORS = 64  # vectors with which the change of a large Hessian is measured
_MAX_CG_STEPS = 100  # of conjugate gradients; what they leave unsolved shows in the contraction
_CG_TOLERANCE = 1e-3  # the residual of Newton's equation, relative to the gradient
_POWER_METHOD_STEPS = 6  # of the power method, which only has to estimate the norm of the Hessian's change
_MIN_RELATIVE_CURVATURE = 1e-4  # for the widths, curvature counts as at least this part of the largest
_MAX_FLAT_PART = 1e-6  # of a variable in the flat directions, up to which it is determined
_MAX_SUBSPACE_ITERATIONS = 2
# Already the first estimate is at least a sixth of the true norm. So an estimate below this proves the norm acceptable.
_SAFELY_SMALL_CHANGE = MAX_HESSIAN_CHANGE / 10


@dataclasses.dataclass(frozen=True)
class NewtonStep:
    """Newton's step from a point, and what it proves.

    **Fields:**
    - `step`: the step, a flat vector.
    - `predicted_decrease`: ½ gᵀH⁻¹g, the decrease that it promises.
    - `value_after_step`: the objective at its end.
    - `hessian_change`: the relative change h of the Hessian along it.
    - `contraction`: the length of the second step over that of the first; 0 if the second is only rounding error.
    - `distance_to_minimum`: an upper bound on the distance to the minimum.
    - `min_curvature`: the least curvature that the step has used.
    - `valley_widths`: how far each variable can move without a higher value.
    - `is_determined`: which variables have no part in the flat directions.
    """

    step: np.ndarray
    predicted_decrease: float
    value_after_step: float
    hessian_change: float
    contraction: float
    distance_to_minimum: float
    min_curvature: float
    valley_widths: np.ndarray | float
    is_determined: np.ndarray | bool

    @property
    def proves_minimum(self) -> bool:
        """Whether it is proved that a minimum is near."""
        return self.hessian_change <= MAX_HESSIAN_CHANGE and self.contraction <= MAX_CONTRACTION

    @property
    def curvature_fades(self) -> bool:
        """Whether the curvature fades along the step as it does beside a flat minimum."""
        return not (self.hessian_change < _FLAT_MINIMUM_HESSIAN_CHANGE and self.contraction < _FLAT_MINIMUM_CONTRACTION)


def shifted_value_and_gradient(
    problem: Derivatives, x: PyTree, shift: np.ndarray
) -> tuple[float, np.ndarray, np.ndarray]:
    """Value and gradient at x + shift, and x as one vector."""
    if isinstance(problem, HostDerivatives):
        return *problem.value_and_gradient(shift), problem.point
    return _compiled_value_and_gradient(problem, x, shift)


@jit_with_problem
def _compiled_value_and_gradient(problem: Problem, x: PyTree, shift: Array) -> tuple[Array, Array, Array]:
    flat = trees.flatten(x)
    value, gradient = problem.value_and_gradient(trees.unflatten(flat + shift, x))
    return value, trees.flatten(gradient), flat


def take_newton_step(
    problem: Derivatives,
    x: PyTree,
    gradient: np.ndarray,
    spectrum: Spectrum,
    deflated_rows: np.ndarray,
    gradient_noise: float,
    random: np.random.Generator,
) -> tuple[NewtonStep, Calls]:
    """Take Newton's step from `x` toward the nearest stationary point, and measure whether a minimum is near.

    **Arguments:**
    - `spectrum`: describes the Hessian at `x`. Without an eigendecomposition, conjugate gradients find the step.
    - `deflated_rows`: orthonormal directions, such as symmetries, in which the step does not move.
    - `gradient_noise`: the rounding error of the gradient.

    Return the step with its measurements, and the count of evaluations.
    """
    if spectrum.eigendecomposition is None:
        return _newton_by_products(problem, x, gradient, spectrum, deflated_rows, gradient_noise, random)
    dtype = deflated_rows.dtype
    hessian_norm = spectrum.hessian_norm
    is_positive_definite = spectrum.eigenvalue_lower_bound > 0

    # Leave out the nearly flat directions, along which the step would be rounding error only.
    eigenvalues, eigenvectors = spectrum.eigendecomposition
    cutoff = 0 if is_positive_definite else np.sqrt(np.finfo(dtype).eps) * hessian_norm
    is_curved = np.abs(eigenvalues) > cutoff
    curvatures = np.abs(eigenvalues[is_curved])
    curved_basis = eigenvectors[:, is_curved]

    # The minimum determines a variable only if the flat directions have no component along that variable.
    is_determined = np.linalg.norm(eigenvectors[:, ~is_curved], axis=1) <= _MAX_FLAT_PART

    gradient_in_basis = curved_basis.T @ np.asarray(gradient, np.float64)
    step = -curved_basis @ (gradient_in_basis / eigenvalues[is_curved])
    value_after_step, next_gradient, _ = shifted_value_and_gradient(problem, x, step.astype(dtype))
    calls = Calls(gradient=1)

    # The Newton decrement ‖H^(−1/2) g‖ before and after the step shows how quickly the method contracts.
    decrement = np.linalg.norm(gradient_in_basis / np.sqrt(curvatures))
    next_decrement = np.linalg.norm(curved_basis.T @ np.asarray(next_gradient, np.float64) / np.sqrt(curvatures))
    has_converged = float(np.linalg.norm(next_gradient)) <= gradient_noise

    # Kantorovich's theorem bounds the distance to a minimum, if the Hessian is positive definite and hardly changes.
    hessian_change = np.inf
    distance_to_minimum = np.inf
    if is_positive_definite:
        # The error of the gradient may make the true step longer, so measure along the longest plausible step.
        worst_case_step = _lengthen_by_noise(step, gradient_noise, curvatures, curved_basis).astype(dtype)
        hessian_change, change_calls = _measure_hessian_change(
            problem, x, worst_case_step, curvatures, curved_basis, random
        )
        calls += change_calls
        distance_to_minimum = _bound_distance_to_minimum(worst_case_step, curvatures, curved_basis, hessian_change)

    # The valley is the ellipsoid on which the quadratic model is no higher than at `x`. Its half-width in variable i is
    # decrement · √(H⁻¹)ᵢᵢ.
    inverse_diagonal = curved_basis**2 @ (1 / np.maximum(curvatures, _MIN_RELATIVE_CURVATURE * hessian_norm))
    valley_widths = decrement * np.sqrt(inverse_diagonal)
    result = NewtonStep(
        step=step,
        predicted_decrease=float(decrement**2) / 2,
        value_after_step=float(value_after_step),
        hessian_change=float(hessian_change),
        contraction=0.0 if has_converged else _divide_norms(next_decrement, decrement),
        distance_to_minimum=float(distance_to_minimum),
        min_curvature=float(np.min(curvatures, initial=np.inf)),
        valley_widths=valley_widths,
        is_determined=is_determined,
    )
    return result, calls


def _lengthen_by_noise(
    step: np.ndarray, gradient_noise: float, eigenvalues: np.ndarray, eigenvectors: np.ndarray
) -> np.ndarray:
    """Return the longest Newton step that is consistent with an error of the size `gradient_noise` in the gradient.

    The error has its largest effect, noise / λ_min, along the lowest eigenvector. The `eigenvalues` are ascending.
    """
    least_eigenvalue = eigenvalues[0]
    lowest_eigenvector = eigenvectors[:, 0]
    step_error = gradient_noise / least_eigenvalue * lowest_eigenvector
    return step + step_error if step_error @ step >= 0 else step - step_error


def _bound_distance_to_minimum(
    step: np.ndarray, eigenvalues: np.ndarray, eigenvectors: np.ndarray, hessian_change: float
) -> float:
    """Bound the Euclidean distance to a minimum by Kantorovich's theorem, from Newton's `step`.

    The Hessian H has these positive, ascending `eigenvalues`. `hessian_change` is its relative change along the step.
    """
    # The theorem bounds the distance in the norm of H. Dividing by √λ_min gives a Euclidean bound.
    length_in_hessian_norm = np.linalg.norm(np.sqrt(eigenvalues) * (eigenvectors.T @ step))
    max_length = length_in_hessian_norm / np.sqrt(eigenvalues[0])
    return _kantorovich_factor(hessian_change) * max(max_length, float(np.linalg.norm(step)))


def _divide_norms(numerator: float | np.floating, denominator: float | np.floating) -> float:
    """Divide two norms, with infinity for a denominator of 0."""
    return float(numerator / denominator) if denominator > 0 else np.inf


def _kantorovich_factor(h: float) -> float:
    """Return the largest ratio of the distance to the minimum and the step's length, for the Hessian's change h."""
    if h == 0:
        return 1.0
    if 0 < h <= 0.5:
        return float((1 - np.sqrt(1 - 2 * h)) / h)
    return np.inf  # nothing is proved


def _measure_hessian_change(
    problem: Derivatives,
    x: PyTree,
    step: np.ndarray,
    eigenvalues: np.ndarray,
    eigenvectors: np.ndarray,
    random: np.random.Generator,
) -> tuple[float, Calls]:
    """Return the relative change ‖Wᵀ H(x + step) W − I‖ of the Hessian, and the calls that were made.

    W = V Λ^(−1/2) whitens the Hessian at `x`, whose `eigenvalues` are Λ and whose `eigenvectors` are the columns of V.
    The norm is exact for a small Hessian, and estimated by subspace iteration for a large Hessian.
    """
    n = len(eigenvectors)
    dtype = step.dtype
    whitening = eigenvectors / np.sqrt(eigenvalues)
    if n <= _NUM_PROBE_VECTORS:
        hessian = np.asarray(hessian_times_rows(problem, x, step, np.eye(n, dtype=dtype)), np.float64)
        change = whitening.T @ hessian @ whitening - np.eye(len(eigenvalues))
        norm = float(np.linalg.norm(change, 2)) if np.isfinite(change).all() else np.inf
        return norm, Calls(hvp=n)

    return _estimate_whitened_change(problem, x, step, whitening, random)


def _estimate_whitened_change(
    problem: Derivatives, x: PyTree, step: np.ndarray, whitening: np.ndarray, random: np.random.Generator
) -> tuple[float, Calls]:
    """Estimate the norm of E = Wᵀ H(x + step) W − I by subspace iteration, where W is the matrix `whitening`.

    Return the estimate, and the count of Hessian–vector products.
    """
    _, rank = whitening.shape
    norm = 0.0
    calls = Calls()
    probes = random.standard_normal((_NUM_PROBE_VECTORS, rank))
    for _ in range(_MAX_SUBSPACE_ITERATIONS):
        orthonormal_columns, _ = np.linalg.qr(probes.T)
        basis = orthonormal_columns.T

        # Apply E to the rows of the basis. The largest singular value of the result estimates the norm.
        images = _hessian_times_padded_rows(problem, x, step, basis @ whitening.T) @ whitening - basis
        calls += Calls(hvp=_NUM_PROBE_VECTORS)
        if not np.isfinite(images).all():
            return np.inf, calls
        largest_squared_singular_value = np.linalg.eigvalsh(images @ images.T)[-1].clip(0)
        norm = float(np.sqrt(largest_squared_singular_value))
        if norm < _SAFELY_SMALL_CHANGE:
            break
        probes = images
    return norm, calls


def _hessian_times_padded_rows(problem: Derivatives, x: PyTree, step: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """Return H(x + step) v in float64, for each row v of `rows`.

    The rows are padded with zeros to the fixed number `_NUM_PROBE_VECTORS`, so that JAX compiles only one program.
    """
    num_rows, n = rows.shape
    padded_rows = np.zeros((_NUM_PROBE_VECTORS, n), step.dtype)
    padded_rows[:num_rows] = rows
    padded_products = np.asarray(hessian_times_rows(problem, x, step, padded_rows), np.float64)
    return padded_products[:num_rows]


def _newton_by_products(
    problem: Derivatives,
    x: PyTree,
    gradient: np.ndarray,
    spectrum: Spectrum,
    deflated_rows: np.ndarray,
    gradient_noise: float,
    random: np.random.Generator,
) -> tuple[NewtonStep, Calls]:
    """Take Newton's step from `x` by conjugate gradients, and measure whether a minimum is near.

    **Arguments:**
    - `spectrum`: holds a lower bound on the Hessian's least eigenvalue λ_min, and ‖H‖.
    - `deflated_rows`: orthonormal directions, such as symmetries, in which the step does not move.
    - `gradient_noise`: the rounding error of the gradient.

    Return the step with its measurements, and the count of evaluations.
    """
    dtype = deflated_rows.dtype
    is_positive_definite = spectrum.eigenvalue_lower_bound > 0
    deflated_basis = np.asarray(deflated_rows)

    def project(v: np.ndarray | Array) -> np.ndarray:
        """Remove the components of `v` along the deflated directions."""
        return np.asarray(v) - deflated_basis.T @ (deflated_basis @ np.asarray(v))

    projected_gradient = project(gradient)
    step, num_products = map(np.asarray, _solve_newton_equation(problem, x, deflated_basis, -projected_gradient))
    value_after_step, next_gradient, _ = shifted_value_and_gradient(problem, x, step)
    calls = Calls(gradient=1, hvp=int(num_products))
    predicted_decrease = -0.5 * float(np.vdot(projected_gradient, step))

    # The contraction is ‖new gradient‖ / ‖old gradient‖. It is set to 0 if the new gradient is within the noise or the
    # accuracy of conjugate gradients.
    gradient_norm = float(np.linalg.norm(projected_gradient))
    next_gradient_norm = float(np.linalg.norm(project(next_gradient)))
    has_converged = next_gradient_norm <= max(gradient_noise, 2 * _CG_TOLERANCE * gradient_norm)
    contraction = 0.0 if has_converged else _divide_norms(next_gradient_norm, gradient_norm)

    # The bound on λ_min may be negative. A floor makes it safe to divide by.
    curvature_floor = float(np.sqrt(np.finfo(dtype).eps)) * spectrum.hessian_norm
    min_curvature = max(spectrum.eigenvalue_lower_bound, curvature_floor, float(np.finfo(dtype).tiny))

    # The error of the gradient may lengthen the step by noise / λ_min. A zero step is lengthened in a random direction.
    step_error = gradient_noise / min_curvature
    step_length = float(np.linalg.norm(step))
    (random_direction,) = draw_unit_vectors(random, 1, projected_gradient.size, dtype)
    direction = step / dtype.type(step_length) if step_length > 0 else random_direction
    worst_case_step = step + dtype.type(step_error) * direction

    # Kantorovich's theorem needs the relative change ‖H(x + step) − H(x)‖ / λ_min. An infinite change proves nothing.
    relative_hessian_change = np.inf
    if is_positive_definite:
        # The random direction also serves as the start for estimating this norm.
        change_norm, change_calls = _norm_of_hessian_change(
            problem, x, worst_case_step, deflated_basis, random_direction
        )
        calls += change_calls
        relative_hessian_change = change_norm / min_curvature if np.isfinite(change_norm) else np.inf

    result = NewtonStep(
        step=step,
        predicted_decrease=predicted_decrease,
        value_after_step=float(value_after_step),
        hessian_change=relative_hessian_change,
        contraction=contraction,
        distance_to_minimum=_kantorovich_factor(relative_hessian_change) * (step_length + step_error),
        min_curvature=min_curvature,
        valley_widths=_radius_of_sublevel_set(predicted_decrease, min_curvature, hessian_norm=spectrum.hessian_norm),
        is_determined=is_positive_definite,  # Without flat directions, the minimum determines every variable.
    )
    return result, calls


def _radius_of_sublevel_set(depth: float, min_curvature: float, hessian_norm: float) -> float:
    """Return how far from its minimum a quadratic can stay within `depth` of its least value.

    The radius r solves ½ · curvature · r² = depth. The curvature counts as at least a small fraction of ‖H‖.
    """
    curvature = max(min_curvature, _MIN_RELATIVE_CURVATURE * hessian_norm)
    return float(np.sqrt(2 * max(depth, 0) / curvature))


def _norm_of_hessian_change(
    problem: Derivatives, x: PyTree, step: np.ndarray, deflated_rows: np.ndarray, v: np.ndarray
) -> tuple[float, Calls]:
    """Estimate ‖H(x + step) − H(x)‖ by the power method from the vector `v`, orthogonal to `deflated_rows`.

    Return the estimate and the calls that were made.
    """
    no_step = np.zeros(v.size, deflated_rows.dtype)
    norm = 0.0
    calls = Calls()
    for _ in range(_POWER_METHOD_STEPS):
        product_after = np.asarray(projected_hessian_product(problem, x, step, deflated_rows, v))
        product_before = np.asarray(projected_hessian_product(problem, x, no_step, deflated_rows, v))
        calls += Calls(hvp=2)
        difference = product_after - product_before
        norm = float(np.linalg.norm(difference))
        if not 0 < norm < np.inf:
            break
        v = difference / deflated_rows.dtype.type(norm)
    return norm, calls


def _solve_newton_equation(
    problem: Derivatives, x: PyTree, deflated_rows: np.ndarray, b: np.ndarray
) -> tuple[np.ndarray, Array]:
    """The solution of H s = b orthogonal to the rows of `deflated_rows`, and the number of products."""
    zero = np.zeros_like(b)
    multiply = functools.partial(projected_hessian_product, problem, x, zero, deflated_rows)
    return conjugate_gradient(multiply, zero, b, _CG_TOLERANCE, _MAX_CG_STEPS, backend=backend_of(zero))


serve_old_names(__name__)
