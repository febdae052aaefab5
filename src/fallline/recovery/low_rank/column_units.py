"""The units of the columns of a low-rank matrix. They do not change its rank, but which entries a fit cares about."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Float

from ...core.errors import is_traced, join_first_names, warn_user
from ...core.results.result import suppress_divergence_warnings, warn_if_diverged
from ...core.running._job import (
    current_stop_reason,
    mark_if_stopped,
    using_point_transform,
)
from ..result import Recovered
from ..structures import Factors

__all__ = ["find_large_columns", "restore_column_units", "solve_or_retry_standardized", "warn_of_lost_columns"]

_LARGE_COLUMN_RATIO = 10.0  # a column is large at this multiple of a typical column's size
# The fit misses the variation of a column if, relative to the column's size, it is below both of these limits.
_MIN_RELATIVE_VARIATION = 0.1
_MIN_VARIATION_OVER_MISFIT = 5.0
_MAX_NAMED_COLUMNS = 4

Sizes = Float[np.ndarray, " n2"]
Names = Sequence[object] | None


def find_large_columns(sizes: Sizes) -> np.ndarray:
    """Return the indices of the columns whose typical entries, `sizes`, hide those of most other columns."""
    if not sizes.any():
        return np.zeros(0, int)
    typical_size = np.quantile(sizes[sizes > 0], 0.4)
    return np.flatnonzero(sizes > _LARGE_COLUMN_RATIO * typical_size)


def restore_column_units(
    argument: str, result: Recovered, units: Sizes, deviations: Sizes, names: Names = None
) -> Recovered:
    """Convert the result for a matrix whose columns were divided by `units` into factors of the original matrix.

    `deviations` are the standard deviations of the original columns. A column with a large offset can vary so little,
    relative to its unit, that the fit misses the variation. A successful result then gets a warning that advises the
    user to subtract the offset. In the warning, `argument` is the name of the matrix, and `names` are the names of its
    columns.
    """
    left, right = result.x
    result = dataclasses.replace(result, x=Factors(left, right * units[:, None].astype(right.dtype)))

    # The fit misses a column's variation if deviation / unit is below a few times the misfit. This threshold is capped
    # at `_MIN_RELATIVE_VARIATION`, so that a column with a larger variation is never reported.
    misfit = max(float(result.misfit), float(np.finfo(right.dtype).eps))
    smallest_resolved_variation = min(_MIN_RELATIVE_VARIATION, _MIN_VARIATION_OVER_MISFIT * misfit)
    unresolved_columns = np.flatnonzero((deviations > 0) & (deviations < smallest_resolved_variation * units))
    if not len(unresolved_columns) or not result.success:
        return result
    return _add_warning(
        result,
        f"{argument}: the fit misses the variation of {_name_columns(unresolved_columns, names)}; subtract an origin",
    )


def warn_of_lost_columns(
    argument: str, result: Recovered, columns: np.ndarray, values: np.ndarray, names: Names = None
) -> Recovered:
    """Warn of columns whose variation is so small beside their mean that the precision of the factors loses it.

    `columns` and `values` are those of the known entries. The warning calls the matrix `argument`, and the columns by
    their `names`. It is also stored in the result.
    """
    width = len(result.x.right)
    counts = np.maximum(np.bincount(columns, minlength=width), 1)
    means = np.bincount(columns, values, width) / counts
    deviations = np.bincount(columns, np.abs(values - means[columns]), width) / counts
    resolution = 100 * jnp.finfo(result.x.right.dtype).eps  # then rounding errors are a few percent of the variation
    lost = np.flatnonzero((deviations > 1e-14 * np.abs(means)) & (deviations < resolution * np.abs(means)))
    if not len(lost):
        return result
    return _add_warning(
        result, f"{argument}: the fit misses the variation of {_name_columns(lost, names)}; subtract an origin"
    )


def solve_or_retry_standardized(
    argument: str,
    solve: Callable[[bool, Mapping[str, Any]], Recovered],
    standardize: bool | None,
    sizes: Sizes,
    options: Mapping[str, Any],
    names: Names = None,
) -> Recovered:
    """Call `solve(standardize, options)`, and by default retry a failed fit with standardized columns.

    - `standardize=True`: solve once, with standardized columns.
    - `standardize=False`: solve once, with the columns as they are.
    - `standardize=None`: as for False, but retry if the fit fails and some columns are so large that they hide the
      others.

    `sizes` has the typical magnitude of each column, and `options` are those of `minimize`. A failed fit gets a warning
    about the large columns, which calls the matrix `argument` and its columns `names`.
    """

    def solve_standardized(options: Mapping[str, object]) -> Recovered:
        """Solve with standardized columns, while callbacks see the factors in the original units."""
        units = np.where(sizes > 0, sizes, 1)[:, None]
        with using_point_transform(lambda x: Factors(x.left, x.right * units.astype(x.right.dtype))):
            return solve(True, options)

    large_column_indices = find_large_columns(sizes)
    if standardize:
        return solve_standardized(options)
    if not len(large_column_indices):
        return solve(False, options)

    def explain_failure(advice: str) -> str:
        cause = f"in these units the other columns are outweighed by {_name_columns(large_column_indices, names)}"
        return f"{argument}: {cause}; {advice}"

    if standardize is not None:  # The user has ruled out a second attempt.
        result = solve(False, options)
        return _add_warning(result, explain_failure("pass standardize=True")) if _has_failed(result) else result

    # A failure of one attempt must neither raise nor warn, since the other attempt may succeed.
    trial_options = {**options, "throw": False}
    with suppress_divergence_warnings():
        plain_result = solve(False, trial_options)
        if not _has_failed(plain_result):
            return plain_result
        standardized_result = solve_standardized(trial_options)
    chosen_result = standardized_result if standardized_result.success else plain_result
    result = mark_if_stopped(dataclasses.replace(chosen_result, calls=plain_result.calls + standardized_result.calls))

    # Now raise or warn as the attempts would have done.
    if options.get("throw"):
        result.raise_for_status()
    warn_if_diverged(result.status)
    if standardized_result.success or current_stop_reason():
        return result

    # Both attempts have failed. Store the explanation in the result, without issuing a Python warning.
    message = explain_failure("standardizing them does not help, so raise `rank` or `noise`")
    return dataclasses.replace(result, warnings=(*result.warnings, message))


def _has_failed(result: Recovered) -> bool:
    """Return whether a fit is known to have failed. A traced fit has not, nor has one that was stopped from outside."""
    return not (is_traced(result.status) or result.success or current_stop_reason())


def _name_columns(columns: np.ndarray, names: Names) -> str:
    """List the first few columns for a message, by their names if they have any."""
    return join_first_names(
        [f"column {k}" if names is None else repr(str(names[k])) for k in columns], _MAX_NAMED_COLUMNS
    )


def _add_warning(result: Recovered, message: str) -> Recovered:
    """Issue a warning, and store it in the result."""
    warn_user(message)
    return dataclasses.replace(result, warnings=(*result.warnings, message))
