"""Find the columns of a data table whose units, origin or outliers may spoil a training run, and describe them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import PyTree

from .scaling import ColumnScales, column_names, column_scales

__all__ = ["Causes", "causes_in"]

_UNEVEN_RATIO = 30.0  # of two scales; its square, about 1,000, enters the condition number
_OUTLIER_DEVIATIONS = 1e3  # a value so many standard deviations from the center dominates a squared loss
_MAX_STANDARDIZED_RATIO = 3.0  # of the deviations that a sample of standardized columns may show by chance
_MIN_RESOLUTION = 100  # rounding errors in a standard deviation; with fewer, under two digits of a column are left
_SAMPLE_ENTRIES = 2**20  # scales are estimated from so many entries, which takes milliseconds
_MAX_NAMED_COLUMNS = 4  # keeps a message on one line
_MIN_MEAN_EIGENVALUE = 1 / 3  # as for many columns whose correlations are all 0.7; chance alone leaves over 0.7
_NULL_EIGENVALUE = 1e-10  # of a correlation matrix; rounding to float32 explains about 1e-14


class Causes(NamedTuple):
    """Sentences that say why the columns of the data may spoil a training run."""

    not_cured_by_rescaling: tuple[str, ...] = ()
    cured_by_rescaling: tuple[str, ...] = ()


def causes_in(parts: Sequence[PyTree], convert: Callable[[PyTree], Sequence[PyTree]], dtype: DTypeLike) -> Causes:
    """Return warnings about the columns of the data's first numeric table that may spoil training in this `dtype`.

    **Arguments:**
    - `parts`: pieces of the data with one structure, such as batches or clients.
    - `convert`: turns the parts, as the user gave them, into pytrees of arrays.

    **Returns:** two groups of sentences, each of which names a possible cause of a poor training run:
    - `cured_by_rescaling`: defects that standardizing the columns would remove.
    - `not_cured_by_rescaling`: defects that would remain after standardizing.
    """
    # A sample may miss outliers. So `extreme_rows` has further rows, which hold the columns' minima and maxima.
    sample, extreme_rows = _sample_first_table(parts, convert)
    if len(sample) < 2:
        return Causes()

    robust_stats = column_scales(sample)
    column_maxima = extreme_rows.max(axis=0)
    column_minima = extreme_rows.min(axis=0)
    max_distance = np.maximum(column_maxima - robust_stats.center, robust_stats.center - column_minima)
    names = _find_column_names(parts[0], sample.shape[1])
    return Causes(
        not_cured_by_rescaling=_find_lasting_causes(robust_stats, max_distance, names, dtype),
        cured_by_rescaling=_find_causes_in_units(robust_stats, max_distance, names, sample),
    )


def has_correlated_columns(parts: Sequence[PyTree], convert: Callable[[PyTree], Sequence[PyTree]]) -> bool:
    """Return whether the columns of the data's first numeric table are so correlated that gradient steps are slow.

    The measure is the geometric mean of the correlation matrix's eigenvalues, which is 1 for independent columns.
    The arguments are those of `causes_in`.
    """
    sample, _ = _sample_first_table(parts, convert)
    if len(sample) < 2:
        return False
    columns = sample[:, np.any(sample != sample[0], axis=0)].astype(np.float64)

    # In a shorter table, independent columns look correlated too.
    if not 1 < columns.shape[1] <= len(columns) / 2:
        return False

    # An exact dependence, as among the indicators of a category, is harmless: no gradient has a part along it.
    eigenvalues = np.linalg.eigvalsh(np.corrcoef(columns, rowvar=False))
    eigenvalues = eigenvalues[eigenvalues > _NULL_EIGENVALUE]
    geometric_mean = np.exp(np.mean(np.log(eigenvalues / eigenvalues.mean())))
    return bool(geometric_mean < _MIN_MEAN_EIGENVALUE)


def _sample_first_table(
    parts: Sequence[PyTree], convert: Callable[[PyTree], Sequence[PyTree]]
) -> tuple[np.ndarray, np.ndarray]:
    """Apply `_sample_rows` to the first numeric table of the data. Without one, both results have no rows."""
    with jax.enable_x64(True):  # so that the data are not rounded yet
        leaves_by_part = [jax.tree.leaves(part) for part in convert(parts)]
    is_table_by_leaf = [leaf.ndim == 2 and leaf.dtype.kind in "iuf" for leaf in leaves_by_part[0]]
    if not any(is_table_by_leaf):
        return np.empty((0, 0)), np.empty((0, 0))

    table_index = is_table_by_leaf.index(True)
    return _sample_rows([leaves[table_index] for leaves in leaves_by_part])


def _sample_rows(tables: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return an evenly spaced sample of the tables' rows, and the extreme values of their columns.

    The tables are read in blocks, and rows with an entry that is not finite are ignored. Large data are thinned out to
    roughly `_SAMPLE_ENTRIES` entries. The second array has two rows for each block: the minima and the maxima.
    """
    stride = max(1, sum(table.size for table in tables) // _SAMPLE_ENTRIES)

    # Both lists begin with an empty table, so that they can be concatenated even if no row is finite.
    empty_table = tables[0][:0]
    samples = [empty_table]
    extremes = [empty_table]
    rows_before = 0
    for block in _split_into_blocks(tables):
        finite_rows = block[np.isfinite(block).all(axis=1)]
        if len(finite_rows) == 0:
            continue

        # Counted across all blocks, the rows 0, stride, 2 · stride, … are sampled.
        rows_to_next_multiple = -rows_before % stride
        samples.append(finite_rows[rows_to_next_multiple::stride].copy())
        extremes.append(np.stack([finite_rows.min(axis=0), finite_rows.max(axis=0)]))
        rows_before += len(finite_rows)
    return np.concatenate(samples), np.concatenate(extremes)


def _split_into_blocks(tables: Sequence[np.ndarray]) -> Iterator[np.ndarray]:
    """Yield the rows of the tables in blocks, so that no temporary array is as large as a table."""
    block_rows = max(1, _SAMPLE_ENTRIES // max(1, tables[0].shape[1]))
    for table in tables:
        for start in range(0, len(table), block_rows):
            yield table[start : start + block_rows]


def _find_column_names(data: PyTree, count: int) -> np.ndarray:
    """Take the names from the first data frame with `count` columns in the data. Without one, number the columns."""
    frames = (leaf for leaf in jax.tree.leaves(data) if len(getattr(leaf, "columns", ())) == count)
    return np.array(column_names(next(frames, None), count))


def _find_lasting_causes(
    scales: ColumnScales, max_distance: np.ndarray, names: np.ndarray, dtype: DTypeLike
) -> tuple[str, ...]:
    """Name the columns spoiled by rounding or by an outlier. `max_distance` is that of their values from the center."""
    varies = ~scales.constant
    is_rounded_away = scales.scale < _MIN_RESOLUTION * np.finfo(dtype).eps * np.abs(scales.center)
    has_outlier = max_distance > _OUTLIER_DEVIATIONS * scales.scale
    return (
        *_describe(
            "the precision of the run hides how {} varies: subtract a typical value", names[is_rounded_away & varies]
        ),
        *_describe("an outlier in {} hides the other values: clip or transform it", names[has_outlier & varies]),
    )


def _find_causes_in_units(
    scales: ColumnScales, max_distance: np.ndarray, names: np.ndarray, sample: np.ndarray
) -> tuple[str, ...]:
    """Return sentences that name the columns which need standardizing, and say why.

    **Arguments:**
    - `scales`: each column's robust center and standard deviation.
    - `max_distance`: the largest distance of each column's values from its center.
    - `sample`: some rows of the table.
    """
    varies = ~scales.constant
    robust_deviations = scales.scale
    far_apart_ratio = _UNEVEN_RATIO
    is_far_from_origin = np.abs(scales.center) > far_apart_ratio * robust_deviations
    sentences = _describe("the origin is far from the values of {}", names[is_far_from_origin & varies])

    # A column has small units if both its extent (`max_distance`) and its standard deviation are far below those of the
    # widest column. The extent alone would mislead: a standardized column has a huge extent if it is nonzero in only a
    # few rows.
    plain_deviations = sample.std(axis=0)

    max_ratio_by_chance = _MAX_STANDARDIZED_RATIO
    has_small_extent = far_apart_ratio * max_distance < max_distance.max()
    has_small_deviation = max_ratio_by_chance * plain_deviations < plain_deviations.max()
    is_small = has_small_extent & has_small_deviation
    sentences += _describe("the units of {} are far smaller than those of others", names[is_small & varies])
    if sentences:
        return sentences

    # No single column stands out, but all columns together may be too large or too small.
    largest_deviation = robust_deviations.max(initial=0, where=varies)
    if 1 / far_apart_ratio < largest_deviation < far_apart_ratio:
        return ()
    return _describe("the scale of {} is far from 1", names[varies])


def _describe(template: str, names: np.ndarray) -> tuple[str, ...]:
    """Return one sentence with the first column names filled in, or no sentence if there are no names."""
    if len(names) == 0:
        return ()
    listed = ", ".join(names[:_MAX_NAMED_COLUMNS])
    if len(names) > _MAX_NAMED_COLUMNS:
        listed += ", …"
    return (template.format(listed),)
