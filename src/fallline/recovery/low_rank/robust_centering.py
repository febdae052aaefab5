"""Center measurements that have a large mean and outliers.

With Ā the mean of the Aᵢ, the equations ⟨Aᵢ, X⟩ = yᵢ read ⟨Aᵢ − Ā, X⟩ + c = yᵢ and ⟨Ā, X⟩ = c. The mean of y is no
estimate of c, since it has the outliers. So c is a further unknown: for each X the median of the residuals, which
minimizes their absolute values. The last equation is tested at the end.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.results.status import Ending
from .._unmeasured import flag_unmeasured_unknowns
from ..losses import Absolute
from ..operators import Dense
from ..problem import Recovery
from ..result import Recovered
from ..structures import Structure
from ..whitening import scale_mean

__all__ = ["solve_with_free_offset"]


class _AroundMedian(Absolute):
    """The absolute loss with the best constant offset c, min_c Σ |u + c − y|. That offset is the median of y − u."""

    def value(self, u: Array, y: Array, relative: Array) -> Float[Array, ""]:
        return super().value(u - jnp.median(u - y), y, relative)

    def dual(self, u: Array, y: Array, relative: Array) -> Array:
        return jnp.sign(u - y - jnp.median(u - y))


class _Centered(Recovery):
    """A recovery from measurements with outliers and an unknown offset. Its misfit is that with the best offset."""

    def __init__(self, op: Dense, y: np.ndarray, structure: Structure):
        super().__init__(op, y, structure, _AroundMedian())

    def _compare_with_data(self, x: PyTree) -> tuple[Array, Array, bool | Array]:
        residuals, data, _ = super()._compare_with_data(x)
        residuals = residuals - jnp.median(residuals)
        return residuals, data, self.loss.trusted(residuals)


def solve_with_free_offset(problem: Recovery, solve: Callable[[Recovery], Recovered], noise: float) -> Recovered:
    """Call `solve` with centered measurement matrices, and then test that the answer also explains their mean.

    The problem has a `Dense` operator, a `PSD` structure and the loss `Absolute`. Centering shifts all measurements by
    an unknown constant, so the centered problem fits a free offset too. Its answer may therefore predict the wrong
    mean.

    `noise` is a tolerance. If the answer needs a larger relative change to predict the right mean, its status becomes
    "poor fit".
    """
    assert isinstance(problem.op, Dense)
    rows = np.asarray(problem.op.rows)
    y = np.asarray(problem.y)
    centered_y = y - np.median(y)

    # Constant data leave nothing to fit after centering.
    if not centered_y.any():
        return solve(problem)

    centered_rows = scale_mean(rows, axis=0, factor=0.0)  # the rows minus their mean
    problem_with_offset = _Centered(Dense(centered_rows, problem.op.signal_shape), centered_y, problem.structure)
    result = solve(problem_with_offset)
    result = flag_unmeasured_unknowns(result, problem.op, problem.structure)

    factor = np.asarray(result.x, np.float64)
    matrix = (factor @ factor.T).ravel()
    mean_row = rows.mean(axis=0, dtype=np.float64)

    # The median residual is the offset that the answer leaves unexplained. Dividing by the mean row's norm gives the
    # norm of the smallest change of the matrix that would explain it.
    needed_change = abs(np.median(rows @ matrix - y)) / np.linalg.norm(mean_row)
    if needed_change <= noise * np.linalg.norm(matrix) or not result.success:
        return result

    cause = f"the answer explains how the measurements vary, but not their mean, to noise={noise:g}"
    status = dataclasses.replace(result.status, code=np.int32(Ending.POOR_FIT), cause=cause)

    # A result with `is_final=True` counts as a success whatever its status, so clear that flag.
    return dataclasses.replace(result, status=status, is_final=False)
