"""The trust-region subproblem with linearized equations: Newton's step, or else Byrd and Omojokun's."""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float

from ...parts.trust_region import boundary_step
from .batched_cond import rarely

__all__ = ["BarrierModel", "CompositeStep", "composite_step"]

_NORMAL_FRACTION = 0.8  # ζ of Byrd et al.: the part of the radius for the step toward the constraints


class BarrierModel(NamedTuple):
    """The quadratic model of φ and the linear one of h, for steps multiplied by `scale`.

    `default_radius` replaces an infinite radius. It is about the size of the point in these coordinates.
    """

    hessian: Float[Array, "n n"]
    jacobian: Float[Array, "m n"]
    gradient: Float[Array, " n"]
    violation: Float[Array, " m"]
    scale: Float[Array, " n"]
    default_radius: Float[Array, ""]


class CompositeStep(NamedTuple):
    """A step in scaled coordinates. `pseudoinverse` maps a violation to the shortest step that causes it."""

    change: Float[Array, " n"]
    multipliers: Float[Array, " m"]
    pseudoinverse: Float[Array, "n m"]
    radius: Float[Array, ""]
    on_boundary: Bool[Array, ""]


def composite_step(model: BarrierModel, radius: Array) -> CompositeStep:
    """Return the step that minimizes the quadratic model subject to the linearized constraints, within the `radius`.

    Usually this is Newton's step, cut off at the radius. With the Hessian H, the Jacobian J, the gradient g and the
    violation h, Newton's step s and the multipliers λ solve

        M s + Jᵀ(λ + h) = −g,    J s = −h,    where M = H + JᵀJ.

    M can be positive definite even if H is not. If a Cholesky factorization fails, Byrd and Omojokun's step is taken.
    """
    hessian, jacobian, gradient, violation = model.hessian, model.jacobian, model.gradient, model.violation

    m_factor = jax.scipy.linalg.cho_factor(hessian + jacobian.T @ jacobian, lower=True)
    solutions = jax.scipy.linalg.cho_solve(m_factor, jnp.concatenate([jacobian.T, gradient[:, None]], axis=1))
    m_inverse_jt, m_inverse_g = solutions[:, :-1], solutions[:, -1]  # M⁻¹Jᵀ and M⁻¹g

    # Eliminating s leaves a system for λ + h, with the Schur complement S = J M⁻¹ Jᵀ.
    schur_factor = jax.scipy.linalg.cho_factor(jacobian @ m_inverse_jt, lower=True)
    multipliers_plus_violation = jax.scipy.linalg.cho_solve(schur_factor, violation - jacobian @ m_inverse_g)
    full_step = -m_inverse_g - m_inverse_jt @ multipliers_plus_violation

    # M⁻¹JᵀS⁻¹ is a right inverse of J. The caller needs it for second-order corrections.
    right_inverse = jax.scipy.linalg.cho_solve(schur_factor, m_inverse_jt.T).T

    length = jnp.linalg.norm(full_step)
    newton_step = CompositeStep(
        change=full_step * jnp.minimum(1, radius / jnp.where(length > 0, length, 1)),
        multipliers=multipliers_plus_violation - violation,
        pseudoinverse=right_inverse,
        radius=radius,
        on_boundary=length > radius,
    )

    # A failed factorization gives NaN. Reject H = 0 too: M is then only JᵀJ, whose factorization may succeed merely
    # through rounding errors.
    is_newton_step_valid = jnp.isfinite(length) & jnp.all(jnp.isfinite(right_inverse)) & jnp.any(hessian != 0)

    return rarely(~is_newton_step_valid, _byrd_omojokun_step, newton_step, model, radius)


def _byrd_omojokun_step(model: BarrierModel, radius: Array) -> CompositeStep:
    """Return Byrd and Omojokun's trust-region step, which allows for a nonconvex model and dependent constraints.

    The step has two parts. A normal step moves toward the linearized constraints, within a fraction of the `radius`. A
    tangential step then minimizes the quadratic model along the constraints, within the rest of the radius.
    """
    finite_radius = jnp.where(jnp.isfinite(radius), radius, model.default_radius)
    pseudoinverse, normal_basis = _invert_by_truncated_svd(model.jacobian, jnp.finfo(model.gradient.dtype).eps)

    full_normal_step = -pseudoinverse @ model.violation
    full_length = jnp.linalg.norm(full_normal_step)
    fraction = jnp.minimum(1, _NORMAL_FRACTION * finite_radius / jnp.where(full_length > 0, full_length, 1))
    normal_step = full_normal_step * fraction

    tangential_step, shift = _solve_tangential_subproblem(model, normal_basis, normal_step, finite_radius)
    change = normal_step + tangential_step

    # The multipliers are the least-squares estimate at the end of the step.
    multipliers = -pseudoinverse.T @ (model.gradient + model.hessian @ change)
    on_boundary = (shift > 0) | (full_length > _NORMAL_FRACTION * finite_radius)
    return CompositeStep(change, multipliers, pseudoinverse, finite_radius, on_boundary)


def _invert_by_truncated_svd(matrix: Array, eps: float | np.floating) -> tuple[Array, Array]:
    """Return the pseudoinverse of a matrix, and an orthonormal basis of its row space.

    Singular values at the level of rounding errors count as 0. The basis has a row of zeros for each of them.
    """
    _, num_columns = matrix.shape
    left_vectors, singular_values, right_vectors = jnp.linalg.svd(matrix, full_matrices=False)
    cutoff = num_columns * eps * singular_values[0] if singular_values.size else 0
    is_nonzero = singular_values > cutoff
    row_basis = jnp.where(is_nonzero[:, None], right_vectors, 0)
    inverse_values = jnp.where(is_nonzero, 1 / jnp.where(is_nonzero, singular_values, 1), 0)
    return (row_basis.T * inverse_values) @ left_vectors.T, row_basis


def _solve_tangential_subproblem(
    model: BarrierModel, normal_basis: Array, normal_step: Array, radius: Array
) -> tuple[Array, Array]:
    """Minimize the quadratic model along the constraints, from the end of the normal step and within the radius.

    The orthonormal rows of `normal_basis` span the normals of the constraints.

    Return the tangential step, and the shift of the Hessian, which is positive if the radius limits the step.
    """
    hessian, gradient = model.hessian, model.gradient
    n = gradient.size
    onto_normals = normal_basis.T @ normal_basis
    onto_tangents = jnp.eye(n, dtype=gradient.dtype) - onto_normals

    # The normal space gets a large curvature and no gradient, so that the step has no normal component.
    reduced_hessian = onto_tangents @ hessian @ onto_tangents + jnp.max(jnp.abs(hessian)) * onto_normals
    eigenvalues, eigenvectors = jnp.linalg.eigh(reduced_hessian)
    eigenvalue_error = n * jnp.finfo(gradient.dtype).eps * jnp.max(jnp.abs(eigenvalues))

    reduced_gradient = eigenvectors.T @ (onto_tangents @ (gradient + hessian @ normal_step))
    remaining_radius = jnp.sqrt(radius**2 - jnp.sum(normal_step**2))
    coordinates, shift = boundary_step(eigenvalues, reduced_gradient, remaining_radius, eigenvalue_error)

    # A constant model needs no tangential step.
    is_constant = (eigenvalue_error == 0) & jnp.all(reduced_gradient == 0)
    coordinates = jnp.where(is_constant, 0, coordinates)
    shift = jnp.where(is_constant, 0, shift)
    return onto_tangents @ (eigenvectors @ coordinates), shift
