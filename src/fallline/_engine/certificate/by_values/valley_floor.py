"""The level floor of a valley: the direction in which a point has run away, while other combinations have converged.

If one class of a softmax is separated and the others overlap, each weight takes part in both. The ray from the point
then stays level only if it is free of every curved direction, including those that a certificate counts as flat.
"""

from __future__ import annotations

import numpy as np

from ...problem.problem import HostProblem

__all__ = ["find_valley_floor"]

_MAX_VARIABLES = 1000  # whose eigenvectors take a fraction of a second

# Eigenvalues of the Hessian with a unit diagonal, relative to the largest.
_NULL_CURVATURE = 1e-8  # smaller ones are errors, whose ratios mean nothing
_MAX_NULL_CURVATURE = 1e-5  # second differences err by no more

_MAX_RISE_RATIO = 1e-2  # outward over inward; on a symmetry, curved or not, both rises are about equal
_MIN_INWARD_RISE = 1e-6  # relative to the value; a straight symmetry rises by rounding errors alone
_FAR_DISTANCE = 7.0  # in lengths of the direction; the test of a ray goes at least this far
_CORRECTIONS = 3  # each gains the digits to which the least nonzero eigenvalue is known, at least one or two

# A run ends at margins of about 40. With a hundredth of them, separated classes have much of their first loss.
_REMAINING_FRACTION = 0.01
_MIN_EARLY_RISE = 0.1  # of the whole rise


def find_valley_floor(problem: HostProblem, x: np.ndarray, value: float, hessian: np.ndarray) -> np.ndarray | None:
    """Return the part of `x` in the null space of the `hessian`, if the `value` rises mainly inward along it."""
    diagonal = np.abs(hessian.diagonal())
    if not 1 < len(x) <= _MAX_VARIABLES or not np.isfinite(hessian).all() or not diagonal.any():
        return None

    units = np.maximum(diagonal, _NULL_CURVATURE**2 * diagonal.max()) ** -0.5
    eigenvalues, eigenvectors = np.linalg.eigh(units[:, None] * hessian * units)
    nullity = _count_null_eigenvalues(eigenvalues)
    if not nullity:
        return None

    curved_basis = eigenvectors[:, nullity:]
    direction = x - units * (curved_basis @ (x / units @ curved_basis))
    inward_rise = problem.objective.value(x - direction) - value
    if not inward_rise > _MIN_INWARD_RISE * abs(value):
        return None
    outward_rise = problem.objective.value(x + direction) - value
    if not outward_rise <= _MAX_RISE_RATIO * inward_rise:
        return None

    # Errors of the Hessian tilt the direction. Newton's steps in the curved directions lead back to the floor.
    for _ in range(_CORRECTIONS):
        gradient = problem.objective.gradient(x + _FAR_DISTANCE * direction)
        correction = units * (curved_basis @ (units * gradient @ curved_basis / eigenvalues[nullity:]))
        direction = direction - correction / _FAR_DISTANCE
        if not np.isfinite(direction).all():
            return None

    # A ray that just misses the origin leaves a symmetry of scale gradually too, but only close to the origin.
    whole_rise = problem.objective.value(x - direction) - value
    early_rise = problem.objective.value(x - (1 - _REMAINING_FRACTION) * direction) - value
    return direction if early_rise > _MIN_EARLY_RISE * whole_rise > 0 else None


def _count_null_eigenvalues(eigenvalues: np.ndarray) -> int:
    """Return how many of the ascending `eigenvalues` lie below the widest gap that begins at a negligible one."""
    if not eigenvalues[-1] > 0:
        return 0
    error = max(_NULL_CURVATURE, -eigenvalues[0] / eigenvalues[-1])
    curvatures = np.maximum(eigenvalues / eigenvalues[-1], error)
    gaps = np.where(curvatures[:-1] <= _MAX_NULL_CURVATURE, curvatures[1:] / curvatures[:-1], 0)
    return int(np.argmax(gaps)) + 1 if gaps.any() else 0
