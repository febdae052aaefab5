"""The level floor of a valley: the direction in which a point has run away, while other combinations have converged.

If one class of a softmax is separated and the others overlap, each weight takes part in both. The ray from the point
then stays level only if it is free of every curved direction, including those that a certificate counts as flat.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ...problem.active_set import ActiveSetModel, variable_sizes_of
from ...problem.differences import Numerical
from ...problem.matrices import dense, unit_diagonal_block
from ...problem.problem import HostProblem
from ...rounding import MAX_NULL_CURVATURE
from ..measurements import FreeHessian, Measurements

__all__ = ["find_dense_hessian", "list_valley_floors"]

_MAX_VARIABLES = 1000  # whose eigenvectors take a fraction of a second
_MAX_SPLITS = 5  # each costs those eigenvectors again, without the variables that a bound has stopped
_FREE_INWARD_FRACTION = 0.5  # of the direction; the loss must leave its limit before a bound bends the ray

# Eigenvalues of the Hessian with a unit diagonal, relative to the largest.
_NULL_CURVATURE = 1e-8  # smaller ones are errors, whose ratios mean nothing
_MIN_METRIC_SCALE = 1e-13  # smaller eigenvalues of an exact Hessian are rounding errors
_ORIGIN_FRACTION = 1e-6  # of the point; it brings the margins of all rows to about 1 or less

_MAX_RISE_RATIO = 1e-2  # outward over inward; on a symmetry, curved or not, both rises are about equal
_MIN_INWARD_RISE = 1e-6  # relative to the value; a straight symmetry rises by rounding errors alone
_FAR_DISTANCE = 7.0  # in lengths of the direction; the test of a ray goes at least this far
_CORRECTIONS = 3  # each gains the digits to which the least nonzero eigenvalue is known, at least one or two

# Runs end at margins of 40 to some thousands. With a thousandth of these, separated classes have much of their loss.
_REMAINING_FRACTION = 1e-3
_MIN_EARLY_RISE = 0.1  # of the whole rise


class _Split(NamedTuple):
    """The part of a point in the Hessian's null space, and the Hessian's inverse on the curved directions."""

    null_part: np.ndarray
    pseudo_inverse: np.ndarray


def list_valley_floors(
    problem: HostProblem, x: np.ndarray, value: float, measurements: Measurements, model: ActiveSetModel | None
) -> Iterator[np.ndarray]:
    """Yield parts of `x` in the Hessian's null space, along which the `value` rises mainly inward.

    Variables that a bound would stop outward do not move. Those that it stops soon inward move only in the first part.
    Other constraints rule the search out.
    """
    hessian = find_dense_hessian(problem, measurements, model)
    if hessian is None or measurements.was_stopped:
        return

    for metric, added_nullity in _list_metrics(problem, x, value, hessian):
        may_move = (problem.lower < x) & (x < problem.upper)
        for _ in range(_MAX_SPLITS):
            if (split := _split_point(x, metric, hessian, may_move, added_nullity)) is None:
                break
            is_stopped = may_move & np.isfinite(np.where(split.null_part > 0, problem.upper, problem.lower))
            if not is_stopped.any():
                if (floor := _correct_direction(problem, x, value, split)) is not None:
                    yield floor
                inner_point = x - _FREE_INWARD_FRACTION * split.null_part
                is_stopped = may_move & ((inner_point < problem.lower) | (inner_point > problem.upper))
            if not is_stopped.any():
                break
            may_move &= ~is_stopped


def _list_metrics(
    problem: HostProblem, x: np.ndarray, value: float, hessian: np.ndarray
) -> Iterator[tuple[np.ndarray, int]]:
    """Yield the matrices beside which a curvature may count as 0, each with a number of further null directions."""
    diagonal = np.abs(hessian.diagonal())
    diagonal = np.maximum(diagonal, _NULL_CURVATURE**2 * diagonal.max())
    yield np.diag(diagonal), 0

    # A variable without effect has rounding errors for its curvature, which a unit diagonal may magnify too much.
    yield np.diag(np.maximum(diagonal, abs(value) / variable_sizes_of(x) ** 2)), 0

    # Near the origin, separated rows still have curvature. That metric is invariant under linear changes of variables.
    function = problem.objective.function
    if isinstance(function, Numerical) or problem.route.descends_first or not function.has_matrices(x):
        yield np.diag(diagonal), 1  # Rows beside a thin margin may keep some curvature in one more direction.
        return
    near_origin = problem.clip_to_bounds(_ORIGIN_FRACTION * x)
    hessian_near_origin = dense(problem.objective.hessian(near_origin))
    if np.isfinite(hessian_near_origin).all():
        yield hessian_near_origin, 0


def find_dense_hessian(
    problem: HostProblem, measurements: Measurements, model: ActiveSetModel | None
) -> np.ndarray | None:
    """Return the Hessian in the user's variables, if it was formed as a dense matrix. Held variables get zeros."""
    if problem.constraints is not None or len(problem.lower) > _MAX_VARIABLES:
        return None
    free = measurements.free_hessian
    if model is not None and model.whitening_basis is None and model.num_free and model.is_finite:
        matrix = model.unscaled_hessian
        free = FreeHessian(model.is_free, matrix) if isinstance(matrix, np.ndarray) else None
    if free is None or not np.isfinite(free.matrix).all() or not free.matrix.diagonal().any():
        return None
    hessian = np.zeros((len(free.is_free), len(free.is_free)))
    hessian[np.ix_(free.is_free, free.is_free)] = free.matrix
    return hessian


def _split_point(
    x: np.ndarray, metric: np.ndarray, hessian: np.ndarray, may_move: np.ndarray, added_nullity: int
) -> _Split | None:
    """Split the movable variables into a curved part and a null one, widened by `added_nullity`, if there is one.

    The null space of the `metric` is taken for a symmetry, and belongs to neither part.
    """
    may_move = may_move & (metric.diagonal() > 0)
    if np.count_nonzero(may_move) < 2:
        return None

    # The columns of the basis are orthonormal in the metric.
    units, block = unit_diagonal_block(metric, may_move)
    scales, axes = np.linalg.eigh(block)
    is_kept = np.abs(scales) > _MIN_METRIC_SCALE
    lengths = np.sqrt(np.abs(scales[is_kept]))
    axes = axes[:, is_kept]
    basis = np.zeros((len(x), len(lengths)))
    basis[may_move] = units[:, None] * axes / lengths

    eigenvalues, eigenvectors = np.linalg.eigh(basis.T @ hessian @ basis)
    nullity = _count_null_eigenvalues(eigenvalues)
    if not nullity:
        return None
    nullity += added_nullity

    coordinates = x[may_move] / units @ axes * lengths
    curved_basis = basis @ eigenvectors[:, nullity:]
    null_part = basis @ coordinates - curved_basis @ (coordinates @ eigenvectors[:, nullity:])
    return _Split(null_part, curved_basis / eigenvalues[nullity:] @ curved_basis.T)


def _correct_direction(problem: HostProblem, x: np.ndarray, value: float, split: _Split) -> np.ndarray | None:
    """Return the null part without the Hessian's errors, or None if the values along it are those of a symmetry."""

    def rise_at(step: np.ndarray) -> float:
        return problem.objective.value(problem.clip_to_bounds(x + step)) - value

    direction = split.null_part
    inward_rise = rise_at(-direction)
    if not (inward_rise > _MIN_INWARD_RISE * abs(value) and rise_at(direction) <= _MAX_RISE_RATIO * inward_rise):
        return None

    # Errors of the Hessian tilt the direction. Newton's steps in the curved directions lead back to the floor.
    for _ in range(_CORRECTIONS):
        gradient = problem.objective.gradient(problem.clip_to_bounds(x + _FAR_DISTANCE * direction))
        corrected = direction - split.pseudo_inverse @ gradient / _FAR_DISTANCE
        if not (np.isfinite(corrected).all() and rise_at(_FAR_DISTANCE * corrected) <= _MAX_RISE_RATIO * inward_rise):
            break
        direction = corrected

    # A ray that just misses the origin leaves a symmetry of scale gradually too, but only close to the origin.
    early_rise = rise_at((_REMAINING_FRACTION - 1) * direction)
    return direction if early_rise > _MIN_EARLY_RISE * rise_at(-direction) > 0 else None


def _count_null_eigenvalues(eigenvalues: np.ndarray) -> int:
    """Return how many of the ascending `eigenvalues` lie below the widest gap that begins at a negligible one."""
    if not eigenvalues[-1] > 0:
        return 0
    error = max(_NULL_CURVATURE, -eigenvalues[0] / eigenvalues[-1])
    curvatures = np.maximum(eigenvalues / eigenvalues[-1], error)
    gaps = np.where(curvatures[:-1] <= MAX_NULL_CURVATURE, curvatures[1:] / curvatures[:-1], 0)
    return int(np.argmax(gaps)) + 1 if gaps.any() else 0
