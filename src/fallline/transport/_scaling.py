"""Sinkhorn's updates of a stored kernel with Anderson's extrapolation, for NumPy's arrays and PyTorch's tensors.

Leading axes are a batch of problems. Vectors are in float64, whatever the precision of the kernel.
"""

from __future__ import annotations

import math
from types import ModuleType
from typing import NamedTuple

import numpy as np

from ..core.models.tensors import Tensor, import_torch, is_tensor

_ANDERSON_MEMORY = 8
_RESTART_RATIO = 3  # an error of so many times the best shows that the extrapolation has overshot
_RIDGE = 1e-12  # of the normal equations, relative to their trace: the square of what float32 resolves


class Scaling(NamedTuple):
    """The plan exp(u_i) K_ij exp(v_j) of a kernel K, its marginal error, and the number of updates that were taken."""

    u: Tensor
    v: Tensor
    error: Tensor
    updates: int


@np.errstate(all="ignore")
def scale_kernel(kernel: Tensor, a: Tensor, b: Tensor, tolerance: float, max_updates: int) -> Scaling:
    """Scale a kernel to the row sums `a` and the column sums `b`, and return the best iterate of each problem.

    Each update chooses the `row_factors` exp(u) that make the row sums exact, and then corrects v by the error of the
    column sums. A problem ends at the `tolerance`, or when its factors leave the range of the floats.
    """
    xp: ModuleType = import_torch() if is_tensor(kernel) else np

    def multiply(vector: Tensor, matrix: Tensor) -> Tensor:
        return (xp.asarray(vector, dtype=matrix.dtype)[..., None, :] @ matrix)[..., 0, :]

    v = xp.zeros_like(b)
    total = b.sum(-1)[..., None]
    anderson = _Anderson(xp, weights=xp.sqrt(b))
    best_factors = xp.ones_like(a)
    best_v = v
    best_error = xp.full_like(total, math.inf)
    is_running = total > 0
    updates = 0
    while updates < max_updates:
        updates += 1

        # A shift of v changes no plan. It keeps the first product in range, as the largest factor does the second.
        v = v - (xp.amax(v, -1) + xp.amin(v, -1))[..., None] / 2
        column_factors = xp.exp(v)
        row_factors = a / multiply(column_factors, kernel.mT)
        largest_factor = xp.amax(row_factors, -1)[..., None]
        column_sums = column_factors * largest_factor * multiply(row_factors / largest_factor, kernel)

        error = abs(column_sums - b).sum(-1)[..., None] / total
        update = xp.log(b / column_sums)
        is_running = is_running & (abs(update).sum(-1)[..., None] < math.inf)
        is_best = is_running & (error < best_error)
        best_factors = xp.where(is_best, row_factors, best_factors)
        best_v = xp.where(is_best, v, best_v)
        best_error = xp.where(is_best, error, best_error)

        is_running = is_running & (error > tolerance)
        if not is_running.any():
            break
        v = anderson.extrapolate(v, xp.where(is_running, update, 0), error)
    return Scaling(xp.log(best_factors), best_v, best_error[..., 0], updates)


class _Anderson:
    """Anderson's acceleration of a fixed-point iteration, in a weighted norm, with restarts."""

    def __init__(self, xp: ModuleType, weights: Tensor):
        self._xp = xp
        self._weights = weights
        self._identity = xp.eye(_ANDERSON_MEMORY, dtype=weights.dtype, device=weights.device)
        self._best_error = xp.full_like(weights[..., :1], math.inf)
        self._previous: tuple[Tensor, Tensor] | None = None

        # These are ring buffers with a row for each step. A row of zeros gets the coefficient 0.
        self._image_changes = xp.stack([xp.zeros_like(weights)] * _ANDERSON_MEMORY, -2)
        self._residual_changes = xp.zeros_like(self._image_changes)
        self._next_row = 0

    def extrapolate(self, point: Tensor, update: Tensor, error: Tensor) -> Tensor:
        """Return the next iterate of point ← point + update. `error` measures the quality of `point`.

        The result combines the last few images, point + update, with the coefficients for which the combined update is
        smallest in the weighted norm.
        """
        xp = self._xp
        image = point + update
        residual = update * self._weights
        if self._previous is not None:
            previous_image, previous_residual = self._previous
            self._image_changes[..., self._next_row, :] = image - previous_image
            self._residual_changes[..., self._next_row, :] = residual - previous_residual
            self._next_row = (self._next_row + 1) % _ANDERSON_MEMORY
        self._previous = image, residual

        has_overshot = error > _RESTART_RATIO * self._best_error
        self._residual_changes *= ~has_overshot[..., None]
        self._best_error = xp.where(has_overshot, error, xp.minimum(self._best_error, error))

        gram = self._residual_changes @ self._residual_changes.mT
        trace = gram.diagonal(0, -2, -1).sum(-1)[..., None, None]
        ridge = xp.where(trace > 0, _RIDGE * trace, 1) * self._identity
        coefficients = xp.linalg.solve(gram + ridge, self._residual_changes @ residual[..., None])
        return image - (coefficients.mT @ self._image_changes)[..., 0, :]
