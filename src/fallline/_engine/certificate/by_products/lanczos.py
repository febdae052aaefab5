"""A lower bound on the least eigenvalue by Lanczos' method, which holds with a stated probability.

A Ritz value with a small residual proves that *some* eigenvalue is near it, not that none is lower. But let a run have
the Ritz values θⱼ and the off-diagonal entries βⱼ. Its next unit vector is p(H) v, for the start v and

    p(t) = Πⱼ (t − θⱼ) / βⱼ.

So |γ| · |p(λ_min)| ≤ 1, where γ is the component of v along the lowest eigenvector. For a random v in n dimensions,
|γ| < δ has a probability below δ √(2n / π). Otherwise λ_min lies above the least t with |p(t)| = 1 / δ.

The one event |γ| ≥ δ serves all steps, so a run may stop whenever it likes. The bound is far sharper than one for the
worst spectrum if the largest eigenvalues are few and far apart, as in most models of data.

Source: van Dorsselaer, Hochstenbach and van der Vorst, *Computing probabilistic bounds for extreme eigenvalues of
symmetric matrices with the Lanczos method*, SIAM J. Matrix Anal. Appl. 22 (2001).
"""

import dataclasses
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ....parts.lanczos_in_place import combination, follow_in_place, start_in_place
from ....parts.linalg import Lanczos, tridiagonal_eigh
from ...rounding import LANCZOS_STEP_ERROR_IN_EPSILONS
from .face import Product, deflate
from .spectrum import Spectrum

__all__ = [
    "MAX_LANCZOS_STEPS",
    "LanczosGoal",
    "Preconditioner",
    "bound_least_eigenvalue",
    "build_preconditioner",
    "estimate_norm",
    "lanczos_spectrum",
    "run_lanczos",
]

MAX_LANCZOS_STEPS = 1024  # They resolve a curvature of 1e-4 · ‖H‖ in any spectrum.
_BISECTIONS = 60  # They narrow the first bracket to the rounding of the Ritz values.
_STEPS_PER_CHECK = 16  # at most; a short run computes the bound more often, so that it wastes few products
_MAX_RELATIVE_RESIDUAL = 1e-2  # of a negative Ritz value that counts as converged
_MIN_STEPS_AT_SADDLE = 16  # The first negative direction is seldom the steepest.
_MIN_BOUND_FRACTION = 0.25  # of a positive Ritz value; a weaker bound would fail the test of Kantorovich
_DAMPING_IN_SHIFTS = 4  # A sample's least eigenvalues are mostly error, and M's least one scales the bound.
_MAX_STORED_ENTRIES = 10**7  # of all Lanczos vectors: 80 MB


class Preconditioner(NamedTuple):
    """A matrix M = (CCᵀ)⁻¹ near H + τI, by its `factor` C, its extreme eigenvalues, and the `shift` τ."""

    factor: np.ndarray
    min_eigenvalue: float
    max_eigenvalue: float
    shift: float


def build_preconditioner(
    approximation: np.ndarray, deflated_rows: np.ndarray, norm: float, shift: float
) -> Preconditioner:
    """Return the preconditioner from an `approximation` of H, whose eigenvalues are replaced by their magnitudes."""
    projected = deflate(deflate(approximation, deflated_rows).T, deflated_rows)
    eigenvalues, vectors = np.linalg.eigh(projected + norm * deflated_rows.T @ deflated_rows)
    magnitudes = np.abs(eigenvalues) + _DAMPING_IN_SHIFTS * shift
    return Preconditioner(vectors / np.sqrt(magnitudes), float(magnitudes.min()), float(magnitudes.max()), shift)


class LanczosGoal(NamedTuple):
    """The operator of a Lanczos run, and the accuracy at which the run may stop."""

    dimension: int
    hessian_norm: float  # an earlier estimate of ‖H‖
    tolerance: float  # A curvature within this fraction of ‖H‖ counts as 0.
    failure_probability: float  # of the lower bound on the least eigenvalue
    product_epsilon: float  # the relative rounding error of a product
    preconditioner: Preconditioner | None = None
    harmless_curvature: float = 0.0  # A negative curvature up to this size lowers the value by nothing that counts.


def estimate_norm(multiply: Product, start: np.ndarray, steps: int) -> float:
    """Return the largest |Ritz value| after a few Lanczos steps, or NaN if the matrix is not finite."""
    run: PyTree = start_in_place(start, steps)
    while run.steps < steps and run.alive:
        run = follow_in_place(run, multiply(run.current))
    if not np.isfinite(run.diagonal).all():
        return np.nan
    ritz_values, _, _ = tridiagonal_eigh(run)
    return float(np.max(np.abs(ritz_values)))


def lanczos_spectrum(
    multiply: Product, deflated_rows: np.ndarray, goal: LanczosGoal, max_products: int, random: np.random.Generator
) -> Spectrum:
    """Bound the least eigenvalue of the Hessian H on the complement of some orthonormal rows.

    The run stops as soon as that eigenvalue's sign is clear. If the Lanczos vectors are too many to store, half of the
    `max_products` are reserved for a second pass, which builds the lowest Ritz vector if its curvature is negative.
    """
    n = deflated_rows.shape[1]
    hessian_times = _deflate_operator(multiply, deflated_rows, goal.hessian_norm)
    operator = hessian_times if goal.preconditioner is None else _precondition(hessian_times, goal.preconditioner)

    max_steps = max(1, min(max_products - 1, MAX_LANCZOS_STEPS))  # One more product measures the direction.
    can_store_basis = max_steps * n <= _MAX_STORED_ENTRIES
    if not can_store_basis:
        max_steps = max(1, min((max_products - 1) // 2, MAX_LANCZOS_STEPS))
    basis = np.empty((max_steps, n)) if can_store_basis else None
    seed = random.integers(2**62)  # A second pass must draw the same start again.

    def draw_start() -> np.ndarray:
        return np.random.default_rng(seed).standard_normal(n)

    spectrum, ritz_coordinates = run_lanczos(operator, start_in_place(draw_start(), max_steps), goal, basis)
    negligible_curvature = min(goal.harmless_curvature, goal.tolerance * goal.hessian_norm)
    is_clearly_negative = spectrum.least_curvature < -max(spectrum.rounding_error, negligible_curvature)
    if not spectrum.is_finite or not (can_store_basis or is_clearly_negative):
        return spectrum

    # Build the lowest Ritz vector, undo the preconditioning, and measure its Rayleigh quotient with H itself.
    if basis is None:
        direction = combination(operator, draw_start(), ritz_coordinates)
    else:
        direction = ritz_coordinates @ basis[: spectrum.steps]
    if goal.preconditioner is not None:
        direction = goal.preconditioner.factor @ direction
    direction /= np.linalg.norm(direction)

    product = hessian_times(direction)
    curvature = float(direction @ product)
    residual = float(np.linalg.norm(product - curvature * direction))
    return dataclasses.replace(spectrum, direction=direction, least_curvature=curvature, residual=residual)


def _deflate_operator(multiply: Product, rows: np.ndarray, norm: float) -> Product:
    """Return the product with PHP + norm · (I − P), where P projects out the `rows`, which thus do not seem flat."""

    def deflated_product(v: np.ndarray) -> np.ndarray:
        kept_part = deflate(v, rows)
        return deflate(multiply(kept_part), rows) + norm * (v - kept_part)

    return deflated_product if len(rows) else multiply


def _precondition(multiply: Product, preconditioner: Preconditioner) -> Product:
    """Return the product with Cᵀ(H + τI)C."""

    def preconditioned_product(y: np.ndarray) -> np.ndarray:
        v = preconditioner.factor @ y
        return (multiply(v) + preconditioner.shift * v) @ preconditioner.factor

    return preconditioned_product


def run_lanczos(
    multiply: Product, run: PyTree, goal: LanczosGoal, basis: np.ndarray | None = None
) -> tuple[Spectrum, np.ndarray]:
    """Continue a Lanczos run until the sign of the least eigenvalue is clear, or until it has no room for more steps.

    The rows of `basis` receive the Lanczos vectors. They are then kept orthogonal, which saves many steps.

    Return the `Spectrum`, and the coordinates of the lowest Ritz vector in the basis of the Lanczos vectors.
    """
    max_steps = len(run.diagonal)
    while True:
        image = multiply(run.current)
        if basis is not None:
            basis[run.steps] = run.current
            image = _reorthogonalize(image, run, basis[: run.steps + 1])
        run = follow_in_place(run, image)
        if not np.isfinite(run.diagonal).all():
            return Spectrum(method="lanczos", steps=run.steps), np.zeros(0)

        is_last_step = run.steps == max_steps or not run.alive
        check_interval = min(1 + run.steps // _STEPS_PER_CHECK, _STEPS_PER_CHECK)
        if is_last_step or run.steps % check_interval == 0:
            spectrum, coordinates = _ritz_spectrum(run, goal)
            if is_last_step or _is_sign_clear(spectrum, goal.tolerance):
                return spectrum, coordinates


def _reorthogonalize(image: np.ndarray, run: PyTree, basis: np.ndarray) -> np.ndarray:
    """Return a product whose only parts along the `basis` are those that the recurrence will subtract."""
    new_part = deflate(deflate(image, basis), basis)  # One projection leaves too much of a nearly exhausted space.
    previous_part = run.offdiagonal[run.steps - 1] * run.previous if run.steps else 0.0
    return new_part + (run.current @ image) * run.current + previous_part


def _is_sign_clear(spectrum: Spectrum, tolerance: float) -> bool:
    """Return whether a Lanczos run has shown λ_min to be negative, positive, or within `tolerance` · ‖H‖ of 0."""
    zero_threshold = tolerance * spectrum.hessian_norm + spectrum.rounding_error
    curvature = spectrum.least_curvature
    bound = spectrum.eigenvalue_lower_bound
    if curvature < -zero_threshold:
        return spectrum.steps >= _MIN_STEPS_AT_SADDLE and spectrum.residual <= _MAX_RELATIVE_RESIDUAL * abs(curvature)
    if curvature > zero_threshold:
        return bound >= _MIN_BOUND_FRACTION * curvature
    return bound >= -zero_threshold


def _ritz_spectrum(run: Lanczos, goal: LanczosGoal) -> tuple[Spectrum, np.ndarray]:
    """Return the `Spectrum` of H that a Lanczos run has shown, and its lowest Ritz vector in the Lanczos basis.

    The run was on Cᵀ(H + τI)C, for the preconditioner M = (CCᵀ)⁻¹ with the `factor` C and the `shift` τ. A lower bound
    μ (`ritz_bound`) on that matrix gives H ⪰ μM − τI, where M lies between `min_eigenvalue` and `max_eigenvalue`.
    """
    ritz_values, vectors, last_off_diagonal = tridiagonal_eigh(run)
    steps = int(run.steps)
    least_ritz_value = float(ritz_values[0])
    ritz_bound = bound_least_eigenvalue(run, ritz_values, goal.dimension, goal.failure_probability)

    if goal.preconditioner is None:
        factor, min_eigenvalue, max_eigenvalue, shift = 1.0, 1.0, 1.0, 0.0  # M = I
        hessian_norm = max(float(np.abs(ritz_values).max()), goal.hessian_norm)
        spread = float(np.ptp(ritz_values))
    else:
        factor, min_eigenvalue, max_eigenvalue, shift = goal.preconditioner
        hessian_norm = spread = goal.hessian_norm

    # The errors of the products are the columns of a matrix, whose norm grows with the root of their number.
    relative_error = np.sqrt(steps) * goal.product_epsilon + steps * float(np.finfo(run.diagonal.dtype).eps)
    rounding_error = float(LANCZOS_STEP_ERROR_IN_EPSILONS * relative_error * hessian_norm)
    worst_eigenvalue = min_eigenvalue if ritz_bound > 0 else max_eigenvalue
    bound = ritz_bound * worst_eigenvalue - shift - rounding_error

    # If H ⪰ bound · I ≻ 0, then CᵀHC ⪰ μ · bound / (bound + τ). Dividing C by the root of that gives W with WᵀHW ⪰ I.
    whitened_bound = bound * ritz_bound / (bound + shift + rounding_error) if bound > 0 else np.nan
    spectrum = Spectrum(
        least_curvature=least_ritz_value * min_eigenvalue - shift,
        residual=float(last_off_diagonal * abs(vectors[-1, 0])) * min_eigenvalue,
        eigenvalue_lower_bound=bound,
        hessian_norm=hessian_norm,
        spread=spread,
        method="lanczos",
        steps=steps,
        rounding_error=rounding_error,
        whitening=factor / whitened_bound**0.5 if bound > 0 else np.nan,
    )
    return spectrum, vectors[:, 0]


def bound_least_eigenvalue(run: Lanczos, ritz_values: np.ndarray, n: int, failure_probability: float) -> float:
    """Return the bound for a run in `n` dimensions with these ascending Ritz values, apart from rounding errors."""
    least_ritz_value = float(ritz_values[0])
    if not run.alive:  # After a breakdown, the Ritz values are exact.
        return least_ritz_value

    # The distance d below the least Ritz value solves Σⱼ log(θⱼ − θ₁ + d) = Σⱼ log βⱼ − log δ.
    delta = failure_probability * np.sqrt(np.pi / (2 * n))
    betas = np.asarray(run.offdiagonal, np.float64)[: len(ritz_values)]
    target = np.log(betas).sum() - np.log(delta)
    gaps = ritz_values - least_ritz_value

    too_short = 0.0
    long_enough = float(np.exp(target / len(gaps)))
    for _ in range(_BISECTIONS):
        distance = (too_short + long_enough) / 2
        if np.log(gaps + distance).sum() < target:
            too_short = distance
        else:
            long_enough = distance
    return least_ritz_value - long_enough
