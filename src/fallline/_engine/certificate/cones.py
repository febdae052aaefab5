"""Second-order sufficient conditions for minimizing a smooth function f subject to z ≥ 0, at a point where z = 0.

They need no constraint qualification: if ∇f = Σ λᵢ∇zᵢ with λ ≥ 0, and the Hessian of f − λ·z is positive on the cone of
feasible directions without slope, the point is a strict minimum. Where λ is not unique, any one will do.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = ["CurvatureRay", "find_best_multipliers", "find_min_curvature_in_cone", "null_space"]

_RANK_TOLERANCE = 1e-8  # singular value of unit rows that counts as 0; also by how much a direction may leave a cone
_MAX_FACES = 4096  # all those of a cone with 12 sides
_MAX_CUTS = 30  # of the cutting-plane method; each about halves the range of one multiplier
_MAX_MULTIPLIER = 1e3  # times the value at which its curvature is that of the function; more would magnify errors


class CurvatureRay(NamedTuple):
    """A unit vector and the curvature along it. Without a vector: ∞ for the cone {0}, and −∞ for too many faces."""

    curvature: float
    direction: np.ndarray | None = None


def _normalize_rows(rows: np.ndarray) -> np.ndarray:
    lengths = np.linalg.norm(rows, axis=1)
    return rows[lengths > 0] / lengths[lengths > 0, None]


def null_space(rows: np.ndarray) -> np.ndarray:
    """An orthonormal basis, as columns, of the vectors orthogonal to these rows."""
    _, singular, right = np.linalg.svd(_normalize_rows(rows))
    return right[np.count_nonzero(singular > _RANK_TOLERANCE) :].T


def find_min_curvature_in_cone(
    hessian: np.ndarray, cone_normals: np.ndarray, basis: np.ndarray, target_curvature: float
) -> CurvatureRay:
    """Find the unit direction d of least curvature dᵀHd in a polyhedral cone, and return it with that curvature.

    The cone consists of the d in the span of the columns of `basis` with `cone_normals @ d ≥ 0`. The minimum is the
    lowest eigenvector of some face, on which a subset of these inequalities are equations. The faces are searched depth
    first.
    A face's lowest eigenvalue bounds those of the faces within it, so an eigenvalue above `target_curvature` is
    accepted as a lower bound even if its vector is outside the cone.

    Without a direction, the curvature is ∞ if the cone is {0}, and −∞ if it has too many faces.
    """
    # Work in the coordinates of the basis, and drop the inequalities that all of its span meets with equality.
    cone_normals = _normalize_rows(cone_normals) @ basis
    cone_normals = cone_normals[np.linalg.norm(cone_normals, axis=1) > _RANK_TOLERANCE]
    hessian = basis.T @ hessian @ basis

    best = CurvatureRay(np.inf)
    faces: list[list[int]] = [[]]  # a stack; each face is an ascending list of its equations
    for _ in range(_MAX_FACES):
        face = faces.pop()
        span = null_space(cone_normals[face])
        eigenvalues, vectors = np.linalg.eigh(span.T @ hessian @ span)
        if len(eigenvalues) and eigenvalues[0] < best.curvature:
            direction = span @ vectors[:, 0]
            if np.sum(cone_normals @ direction) < 0:  # the sign of an eigenvector is arbitrary
                direction = -direction

            is_in_cone = np.all(cone_normals @ direction >= -_RANK_TOLERANCE)
            if is_in_cone or eigenvalues[0] > target_curvature:
                best = CurvatureRay(float(eigenvalues[0]), basis @ direction)
            else:
                # Search the faces with one more equation. Adding only higher indices visits each face once.
                independent_sides = np.flatnonzero(np.linalg.norm(cone_normals @ span, axis=1) > _RANK_TOLERANCE)
                faces += [[*face, int(side)] for side in independent_sides if side > max(face, default=-1)]
        if not faces:
            return best
    return CurvatureRay(-np.inf)


def find_best_multipliers(
    hessian: np.ndarray,
    constraint_hessians: np.ndarray,
    normals: np.ndarray,
    initial_multipliers: np.ndarray,
    find_lowest_ray: Callable[[np.ndarray], CurvatureRay],
    target_curvature: float,
) -> CurvatureRay:
    """Choose the multipliers λ that maximize the least curvature of hessian − Σ λᵢ constraint_hessiansᵢ on a cone.

    λ ≥ 0 must give the same Σ λᵢ normalsᵢ as the multipliers `initial_multipliers`. `find_lowest_ray(matrix)` returns
    the least curvature on the cone with its direction. That is concave in λ, so Kelley's cutting planes find its
    maximum. They stop once it exceeds `target_curvature`. Return the lowest ray for the best λ.
    """
    from scipy.optimize import linprog

    # λ = start + basis · u, scaled so that a unit of u changes the Hessian by its own norm.
    hessian_norm = np.linalg.norm(hessian) or 1.0
    basis = null_space(normals.T)
    effects = np.linalg.norm(np.tensordot(basis.T, constraint_hessians, 1), axis=(1, 2)) / hessian_norm
    basis = basis / np.where(effects > _RANK_TOLERANCE, effects, 1)

    # The linear program maximizes the relative curvature t over (u, t). Its first inequalities say λ ≥ 0, and each cut
    # adds one.
    bounds = [(-_MAX_MULTIPLIER, _MAX_MULTIPLIER)] * len(effects) + [(None, 1)]
    costs = -np.eye(len(bounds))[-1]
    cut_rows = list(np.column_stack([-basis, np.zeros(len(initial_multipliers))]))
    right_sides = list(initial_multipliers)

    first_hessian = hessian - np.tensordot(initial_multipliers, constraint_hessians, 1)
    ray = find_lowest_ray(first_hessian)
    best = ray
    for _ in range(_MAX_CUTS if effects.any() else 0):
        if best.curvature > target_curvature or ray.direction is None:
            break

        # The cut says that t is at most the curvature along the last ray.
        cut_rows.append(np.append(constraint_hessians @ ray.direction @ ray.direction @ basis / hessian_norm, 1))
        right_sides.append(ray.direction @ first_hessian @ ray.direction / hessian_norm)
        program = linprog(costs, np.array(cut_rows), np.array(right_sides), bounds=bounds)

        # The program's t bounds what any λ can reach. Stop if that is no better than the best so far.
        if program.status != 0 or program.x[-1] * hessian_norm <= best.curvature + _RANK_TOLERANCE * hessian_norm:
            break

        multipliers = np.maximum(initial_multipliers + basis @ program.x[:-1], 0)
        ray = find_lowest_ray(hessian - np.tensordot(multipliers, constraint_hessians, 1))
        best = max(best, ray, key=lambda ray: ray.curvature)
    return best
