"""A second attempt for measurements of very different gain, with each row of the matrix scaled to the norm 1.

The step sizes and initial points of the papers are those for rows of about equal norm. Scaling a row and its datum
keeps the exact solutions. It changes the weight of their noise, so the data are first taken as they were given.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import equinox as eqx
import numpy as np
from jaxtyping import ArrayLike

from ..core.arrays.inputs import as_numpy
from ..core.errors import is_inside_jax_transform, is_traced
from ..core.results.result import suppress_divergence_warnings, warn_if_diverged
from ..core.results.status import Ending
from ..core.running._job import current_stop_reason, mark_if_stopped
from .operators import Dense, Operator
from .result import Recovered

__all__ = ["find_uneven_row_norms", "solve_with_row_scaling"]

# the largest norm of a row over the median one; Gaussian rows of ten entries or more stay below it
_MAX_GAIN_RATIO = 2.0
_EXACT_RESIDUAL = 1e-4  # a misfit that leaves no room for a wrong answer, even where the strong rows hide the weak ones
_MIN_IMPROVEMENT = 3.0  # ratio of two misfits that another weighting of the same noise does not explain


def find_uneven_row_norms(rows: np.ndarray) -> np.ndarray | None:
    """Return the norms of the rows of a real matrix, with 1 for rows of zeros, or None if they are about equal."""
    norms = np.sqrt(np.einsum("mn,mn->m", rows, rows, dtype=np.float64))
    if not norms.any() or not norms.max() > _MAX_GAIN_RATIO * np.median(norms[norms > 0]):
        return None
    return np.where(norms > 0, norms, 1)


def solve_with_row_scaling(
    op: Operator,
    y: ArrayLike,
    solve: Callable[[Operator, ArrayLike, Mapping[str, Any]], Recovered],
    options: Mapping[str, Any],
    *,
    is_phaseless: bool,
) -> Recovered:
    """Call `solve(op, y, options)`, and retry with normalized rows if the fit is not exact.

    The retry helps if the rows of the matrix `op` differ much in norm, since large rows then hide small ones. Each
    measurement in `y` is divided by the norm of its row, or by the squared norm if `is_phaseless`. `options` are those
    of `minimize`.

    Return the better of the two attempts, with the oracle calls of both.
    """
    # Only a stored matrix with concrete values can be rescaled.
    if not isinstance(op, Dense) or is_inside_jax_transform() or is_traced((op, y)):
        return solve(op, y, options)

    rows = np.asarray(op.rows)
    row_norms = find_uneven_row_norms(rows)
    if row_norms is None:  # all rows have about the same norm
        return solve(op, y, options)

    # A failure of one attempt must neither raise nor warn, since the other attempt may succeed.
    trial_options = {**options, "throw": False}
    with suppress_divergence_warnings():
        result = solve(op, y, trial_options)

        is_stopped_or_exact = current_stop_reason() or (result.success and result.misfit <= _EXACT_RESIDUAL)
        if not is_stopped_or_exact:
            normalized_op = eqx.tree_at(lambda op: op.rows, op, (rows / row_norms[:, None]).astype(rows.dtype))
            data = as_numpy(y)
            normalized_data = data / (row_norms**2 if is_phaseless else row_norms)
            second_result = solve(
                normalized_op, normalized_data.astype(np.result_type(data.dtype, rows.dtype)), trial_options
            )
            better = second_result if _is_better(second_result, result) else result
            result = mark_if_stopped(dataclasses.replace(better, calls=result.calls + second_result.calls))

    if options.get("throw"):
        result.raise_for_status()
    warn_if_diverged(result.status)
    return result


def _is_better(second: Recovered, first: Recovered) -> bool:
    """Return whether to prefer the second attempt. The first may have succeeded by fitting its large rows alone."""
    if first.success:
        return bool(second.success and _MIN_IMPROVEMENT * second.misfit < first.misfit)
    return bool(second.success) or first.status.ending is Ending.DIVERGED
