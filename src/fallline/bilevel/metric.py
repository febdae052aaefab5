"""A preconditioner P Pᵀ (the "metric") from the Hessian H of a small lower level, so that steps of y ignore its units.

A step along P Pᵀ g is the paper's step in variables in which the Hessian is the identity. P is found in stages, each
from the Hessian in the variables of the one before: at once, 32 bits would lose it to a feature such as a year. It is
used only where the Hessian is positive definite and badly conditioned, and is then refreshed as x moves.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, PyTree

from ..core.arrays import trees

__all__ = [
    "MAX_PRECONDITIONED_SIZE",
    "NUM_INITIAL_HESSIANS",
    "NUM_NEWTON_STEPS",
    "REFRESH_INTERVAL",
    "Metric",
    "apply_preconditioner",
    "compute_preconditioner",
    "improve_preconditioner_factor",
    "minimize_by_newton",
    "preconditioned_curvature",
    "refresh_preconditioner",
]

NUM_INITIAL_HESSIANS = 4  # Hessians at the start, each of as many products as y has entries
REFRESH_INTERVAL = 10  # steps between two further ones
NUM_NEWTON_STEPS = 6  # steps toward the solution of the lower level
MAX_PRECONDITIONED_SIZE = 64  # entries of a y that gets a preconditioner
_MIN_CONDITION = 300.0  # below this condition number, plain steps are good enough

Gradient = Callable[[PyTree], PyTree]

_MAX_EIGENVALUE_ERROR = 0.1  # the eigenvalues of a regular Hessian are this close to 1 after preconditioning


class Metric(NamedTuple):
    """The factor P of a preconditioner P Pᵀ. It is the identity unless it `is_used`."""

    root: Float[Array, "d d"]
    is_used: Bool[Array, ""]


def _matmul(a: Array, b: Array) -> Array:
    return jnp.matmul(a, b, precision="highest")


def improve_preconditioner_factor(
    gradient: Gradient, y: PyTree, root: Array, batch_size: int | None = None
) -> tuple[Array, Array]:
    """Improve the factor P = `root` of a preconditioner, so that Pᵀ H P is nearer to the identity.

    H is the Hessian at y of the function with the given `gradient`. `batch_size` columns of H P are computed at once.

    Let the diagonal matrix S make the diagonal entries of S Pᵀ H P S equal to ±1. With the eigendecomposition V Λ Vᵀ of
    that matrix, the new factor is

        P S V Λ^(−1/2).

    Return the new factor, and the eigenvalues Λ.
    """

    def multiply_hessian(v: Array) -> Array:
        _, product = jax.jvp(gradient, (y,), (trees.unflatten(v, y),))
        return trees.flatten(product)

    hessian_times_root = jax.lax.map(multiply_hessian, root.T, batch_size=batch_size).T
    preconditioned = _matmul(root.T, hessian_times_root)
    diagonal_scales = jnp.abs(jnp.diag(preconditioned)) ** -0.5
    eigenvalues, eigenvectors = jnp.linalg.eigh(diagonal_scales[:, None] * preconditioned * diagonal_scales)

    # A tiny eigenvalue is mostly rounding error, so raise it to a floor, which is about 0.002 in float32. The next call
    # measures it better.
    min_eigenvalue = jnp.finfo(root.dtype).eps ** 0.4
    new_root = _matmul(root * diagonal_scales, eigenvectors / jnp.maximum(eigenvalues, min_eigenvalue) ** 0.5)
    return new_root, eigenvalues


def compute_preconditioner(gradient: Gradient, y: PyTree, is_wanted: bool | Array = True) -> Metric | None:
    """Compute a preconditioner P Pᵀ ≈ H⁻¹, where H is the Hessian at y of the function with the given `gradient`.

    The preconditioner is marked as used only if `is_wanted` is true and H is positive definite and badly conditioned.
    The result is a `Metric`, which holds the factor P and this mark. An unused preconditioner has P = I.

    Return None if y has one entry, or more than `MAX_PRECONDITIONED_SIZE` entries.
    """
    size = trees.flat_size(y)
    if not 1 < size <= MAX_PRECONDITIONED_SIZE:
        return None

    # Refine P several times, starting from I. Each refinement scales its input Pᵀ H P to a unit diagonal, and returns
    # the eigenvalues of that matrix in ascending order. For the first refinement, that matrix is the scaled H.
    identity = jnp.eye(size, dtype=trees.real_dtype(y))
    P, eigenvalues_by_refinement = jax.lax.scan(
        lambda P, _: improve_preconditioner_factor(gradient, y, P), identity, length=NUM_INITIAL_HESSIANS
    )
    scaled_hessian_eigenvalues = eigenvalues_by_refinement[0]
    preconditioned_eigenvalues = eigenvalues_by_refinement[-1]
    smallest_eigenvalue = scaled_hessian_eigenvalues[0]
    largest_eigenvalue = scaled_hessian_eigenvalues[-1]

    # Pᵀ H P approaches the identity only if H is nonsingular. Rounding may make a tiny eigenvalue slightly negative.
    is_near_identity = jnp.all(jnp.abs(preconditioned_eigenvalues - 1) < _MAX_EIGENVALUE_ERROR)
    is_nonsingular = jnp.isfinite(P).all() & is_near_identity
    rounding_allowance = jnp.finfo(P.dtype).eps ** 0.5
    is_definite = is_nonsingular & (smallest_eigenvalue > -rounding_allowance)

    # Estimate the condition number of H. The squared row norms of P are the diagonal of H⁻¹, so their spread measures
    # the scales of the variables. The eigenvalues, from which the scales were removed, measure their correlation.
    row_norms = jnp.linalg.norm(P, axis=1)
    scale_spread = (row_norms.max() / row_norms.min()) ** 2
    condition = scale_spread * largest_eigenvalue / jnp.abs(smallest_eigenvalue)
    is_used = is_wanted & is_definite & (condition > _MIN_CONDITION)
    return Metric(jnp.where(is_used, P, identity), is_used)


def minimize_by_newton(gradient: Gradient, y: PyTree) -> tuple[PyTree, Float[Array, ""]]:
    """Minimize the function with the given `gradient` by a fixed number of Newton steps from y.

    The inverse Hessian is represented as H⁻¹ ≈ P Pᵀ, and each iteration improves the factor P.

    Return the final point, and the predicted decrease of the last step. That decrease is infinite unless H is positive
    definite.
    """

    def iterate(state: tuple[Array, Array], should_move: Array) -> tuple[tuple[Array, Array], Array]:
        flat_y, old_P = state
        point = trees.unflatten(flat_y, y)
        P, eigenvalues = improve_preconditioner_factor(gradient, point, old_P)
        scaled_gradient = _matmul(P.T, trees.flatten(gradient(point)))

        # The eigenvalues of Pᵀ H P can be near 1 only if H is positive definite.
        is_definite = jnp.all(jnp.abs(eigenvalues - 1) < 0.5)
        decrease = jnp.where(is_definite, scaled_gradient @ scaled_gradient / 2, jnp.inf)
        new_y = jnp.where(should_move, flat_y - _matmul(P, scaled_gradient), flat_y)
        return (new_y, P), decrease

    # The first iterations only build P. The remaining iterations also move y.
    start = (trees.flatten(y), jnp.eye(trees.flat_size(y), dtype=trees.real_dtype(y)))
    should_move = jnp.arange(NUM_INITIAL_HESSIANS + NUM_NEWTON_STEPS) >= NUM_INITIAL_HESSIANS
    (flat_y, _), decreases = jax.lax.scan(iterate, start, should_move)
    return trees.unflatten(flat_y, y), decreases[-1]


def refresh_preconditioner(
    metric: Metric | None, gradient: Gradient, y: PyTree, is_due: bool | Array
) -> tuple[Metric | None, int | Array]:
    """Update a preconditioner at a new point, if it is used and due. Also return the number of Hessian products."""
    if metric is None:
        return None, 0

    def update_root() -> Array:
        root, eigenvalues = improve_preconditioner_factor(gradient, y, metric.root)
        return jnp.where(jnp.isfinite(root).all() & (eigenvalues[0] > 0), root, metric.root)

    updates = is_due & metric.is_used
    return metric._replace(root=jax.lax.cond(updates, update_root, lambda: metric.root)), updates * len(metric.root)


def apply_preconditioner(metric: Metric | None, gradient: PyTree) -> PyTree:
    """Multiply a gradient, `gradient`, by P Pᵀ."""
    if metric is None:
        return gradient
    return trees.unflatten(_matmul(metric.root, _matmul(trees.flatten(gradient), metric.root)), gradient)


def preconditioned_curvature(metric: Metric | None, batch_size: int | None, fallback: Array) -> Array:
    """Return the largest curvature of a batch after preconditioning, or `fallback` if no preconditioner is used.

    It is 1 for all data, and about 1 + d/b for a batch of b rows and a y of d entries.
    """
    if metric is None:
        return fallback
    return jnp.where(metric.is_used, 1 + (len(metric.root) / batch_size if batch_size else 0), fallback)
