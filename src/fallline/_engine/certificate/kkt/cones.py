"""Second-order sufficient conditions for minimizing a smooth function f subject to z ≥ 0, at a point where z = 0.

They need no constraint qualification: if ∇f = Σ λᵢ∇zᵢ with λ ≥ 0, and the Hessian of f − λ·z is positive on the cone of
feasible directions without slope, the point is a strict minimum. Where λ is not unique, any one will do.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = [
    "CurvatureRay",
    "find_best_multipliers",
    "find_implicit_equations",
    "find_min_curvature_in_cone",
    "normalize_rows",
    "null_space",
]

_RANK_TOLERANCE = 1e-8  # singular value of unit rows that counts as 0; also by how much a direction may leave a cone
_MAX_FACES = 4096  # all those of a cone with 12 sides
_MAX_ENTRIES = 1e7  # of the matrices of all faces that are searched, which then take a few seconds
_MAX_CUTS = 30  # of the cutting-plane method; each about halves the range of one multiplier
_MAX_MULTIPLIER_STEP = 1e3  # times the value at which its curvature is that of the function; more would magnify errors
_MIN_RELATIVE_CHANGE = 1e-8  # a smaller change of a curvature, relative to the Hessian's norm, counts as 0


class CurvatureRay(NamedTuple):
    """A unit vector and the curvature along it. Without a vector: ∞ for the cone {0}, and −∞ for too many faces."""

    curvature: float
    direction: np.ndarray | None = None


def normalize_rows(rows: np.ndarray) -> np.ndarray:
    """Return the nonzero rows, scaled to unit length."""
    lengths = np.linalg.norm(rows, axis=1)
    return rows[lengths > 0] / lengths[lengths > 0, None]


def null_space(rows: np.ndarray) -> np.ndarray:
    """An orthonormal basis, as columns, of the vectors orthogonal to these rows."""
    _, singular, right = np.linalg.svd(normalize_rows(rows))
    return right[np.count_nonzero(singular > _RANK_TOLERANCE) :].T


def find_implicit_equations(normals: np.ndarray) -> np.ndarray:
    """Return the mask of the inequalities `normals @ d ≥ 0` that every solution d meets as equations.

    A linear program maximizes Σ tᵢ subject to normals @ d ≥ t and 0 ≤ t ≤ 1. Each tᵢ is then 0 or 1.
    """
    from scipy import sparse
    from scipy.optimize import linprog

    m, n = normals.shape
    if np.all(normals.sum(axis=1) > _RANK_TOLERANCE):  # The vector of ones is inside of the cone.
        return np.zeros(m, bool)
    matrix = sparse.hstack([sparse.csr_array(-normalize_rows(normals)), sparse.eye_array(m)])
    costs = np.repeat([0, -1], [n, m])  # of the unknowns (d, t)
    result = linprog(costs, A_ub=matrix, b_ub=np.zeros(m), bounds=[(None, None)] * n + [(0, 1)] * m)
    return result.x[n:] < 0.5 if result.success else np.zeros(m, bool)


def find_min_curvature_in_cone(
    hessian: np.ndarray, cone_normals: np.ndarray, basis: np.ndarray, target_curvature: float
) -> CurvatureRay:
    """Minimize the curvature dᵀHd over the unit vectors d of a polyhedral cone.

    The cone consists of the d in the span of the columns of `basis` with `cone_normals @ d ≥ 0`. On a face of the
    cone, some of these inequalities are equations. The search starts with no equations, and computes the lowest
    eigenvector of H on the face's subspace. If that vector is outside the cone, the search goes on in the subfaces.

    The caller only asks whether the minimum exceeds `target_curvature`. So a curvature above that target may be just a
    lower bound, and its direction may be outside the cone.
    """
    # Work in the coordinates of the basis, and drop the inequalities whose normals vanish there.
    all_normals = normalize_rows(cone_normals) @ basis
    normals = all_normals[np.linalg.norm(all_normals, axis=1) > _RANK_TOLERANCE]
    reduced_hessian = basis.T @ hessian @ basis

    best = CurvatureRay(curvature=np.inf)
    faces: list[list[int]] = [[]]  # Each face on this stack is an ascending list of its equations.
    for _ in range(int(np.clip(_MAX_ENTRIES / max(reduced_hessian.size, 1), 1, _MAX_FACES))):
        face = faces.pop()
        span = null_space(normals[face])
        eigenvalues, vectors = np.linalg.eigh(span.T @ reduced_hessian @ span)

        # The least eigenvalue is a lower bound on the curvature in the face and in all its subfaces.
        lower_bound = eigenvalues[0] if len(eigenvalues) else np.inf
        if lower_bound < best.curvature:
            direction = span @ vectors[:, 0]
            if np.sum(normals @ direction) < 0:  # The sign of an eigenvector is arbitrary.
                direction = -direction

            is_bound_attained = np.all(normals @ direction >= -_RANK_TOLERANCE)
            if is_bound_attained or lower_bound > target_curvature:
                best = CurvatureRay(float(lower_bound), basis @ direction)
            else:
                # Only rows with a higher index are added, so that each face is visited once.
                independent_rows = np.flatnonzero(np.linalg.norm(normals @ span, axis=1) > _RANK_TOLERANCE)
                faces += [[*face, int(row)] for row in independent_rows if row > max(face, default=-1)]
        if not faces:
            return best
    return CurvatureRay(curvature=-np.inf)


def find_best_multipliers(
    hessian: np.ndarray,
    constraint_hessians: np.ndarray,
    normals: np.ndarray,
    initial_multipliers: np.ndarray,
    find_lowest_ray: Callable[[np.ndarray], CurvatureRay],
    target_curvature: float,
) -> CurvatureRay:
    """Choose the multipliers λ that maximize the least curvature of the Lagrangian, by Kelley's cutting planes.

    The Lagrangian's Hessian is hessian − Σ λᵢ constraint_hessiansᵢ, and its least curvature is concave in λ.

    **Arguments:**
    - `normals`: the gradients of the constraints, as rows.
    - `initial_multipliers`: the first λ. Every other λ ≥ 0 must give the same sum Σ λᵢ normalsᵢ.
    - `find_lowest_ray`: returns the least curvature of a matrix on the critical cone, with its direction.
    - `target_curvature`: the search stops once the least curvature exceeds this number.

    Return the direction of least curvature for the best λ.
    """
    from scipy.optimize import linprog

    # Write λ = initial_multipliers + basis · u. The basis is scaled so that a unit of u changes the Hessian by ‖H‖.
    hessian_norm = np.linalg.norm(hessian) or 1.0
    null_basis = null_space(normals.T)
    hessian_per_basis_vector = np.tensordot(null_basis.T, constraint_hessians, 1)
    sensitivities = np.linalg.norm(hessian_per_basis_vector, axis=(1, 2)) / hessian_norm
    basis = null_basis / np.where(sensitivities > _MIN_RELATIVE_CHANGE, sensitivities, 1)

    initial_hessian = hessian - np.tensordot(initial_multipliers, constraint_hessians, 1)
    ray = find_lowest_ray(initial_hessian)
    best = ray
    if not sensitivities.any():
        return best

    # A linear program maximizes t = curvature / ‖H‖ over (u, t). Its first inequalities say that λ ≥ 0.
    rows = list(np.column_stack([-basis, np.zeros(len(initial_multipliers))]))
    right_sides = list(initial_multipliers)
    costs = -np.append(np.zeros(basis.shape[1]), 1)
    bounds = [(-_MAX_MULTIPLIER_STEP, _MAX_MULTIPLIER_STEP)] * basis.shape[1] + [(None, 1)]
    for _ in range(_MAX_CUTS):
        if best.curvature > target_curvature or ray.direction is None:
            break

        # The new cut says that t is at most the curvature along the last direction d.
        d = ray.direction
        constraint_curvatures = constraint_hessians @ d @ d
        rows.append(np.append(constraint_curvatures @ basis / hessian_norm, 1))
        right_sides.append(d @ initial_hessian @ d / hessian_norm)
        result = linprog(costs, np.array(rows), np.array(right_sides), bounds=bounds)
        if not result.success:
            break

        # The optimal t is an upper bound for every λ. Stop if the best λ so far reaches this bound.
        u, t = result.x[:-1], result.x[-1]
        if t * hessian_norm <= best.curvature + _MIN_RELATIVE_CHANGE * hessian_norm:
            break

        multipliers = np.maximum(initial_multipliers + basis @ u, 0)
        ray = find_lowest_ray(hessian - np.tensordot(multipliers, constraint_hessians, 1))
        best = max(best, ray, key=lambda candidate: candidate.curvature)
    return best
