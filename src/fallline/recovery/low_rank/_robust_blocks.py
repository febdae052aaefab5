"""Robust PCA of a large matrix: the sweeps of `_robust_factors` in blocks of rows, from the fit of a sample.

A sample of the rows determines the right factor nearly, so that a few sweeps over all rows suffice. A sweep reads the
data once, in their own precision, and keeps nothing of their size. A wide matrix is treated as its transpose.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Bool, Float, PyTree

from ...core.errors import check_count
from ...core.running._job import map_points
from ...parts._threads import map_in_threads, one_blas_thread
from .._sweeps import Sweeps, UnrecordedSweeps, resumes_state_without
from ..result import Recovered, with_verdict
from ..structures import Factors
from ..trivial import BesideMean, beside_mean
from ._factor_model import balanced
from ._regressions import form_normal_equations, solve_rows
from ._robust_factors import (
    CUTOFF,
    ERROR_WEIGHT,
    SETTLED_CHANGE,
    column_spreads,
    find_errors,
    find_ridges,
    has_uneven_rows,
    line_quantiles,
    product_distance,
    robust_factors,
)

__all__ = ["recover_in_blocks"]

Matrix = Float[np.ndarray, "n1 n2"]
Mask = Bool[np.ndarray, "n1 n2"]

_MIN_ENTRIES = 2_000_000  # with fewer, the sweeps on the whole matrix take under a second
_MIN_WIDTH = 32  # in shorter rows an error does not stand out, and `_clean_rows` is needed
_SAMPLE_ENTRIES = 400_000
_MIN_SAMPLE_ROWS = 200  # a component that lives on 2% of the rows is then hardly ever missed
_SAMPLE_ROWS_PER_RANK = 30
_SAMPLE_SWEEPS = 100  # a sample that has not settled by then is no good start
_MEDIAN_ROWS = 512  # that tell the median of a column, to about 5%
_BLOCK_SIZE = 2**17  # entries, whose temporary arrays stay in the processor's cache


class _Data(NamedTuple):
    """A matrix with at least as many rows as columns, 0 where it is not `seen`, and the size of its typical entry."""

    y: Matrix
    seen: Mask | None
    unit: float

    def read(self, rows: slice | np.ndarray) -> tuple[Matrix, Mask | None]:
        """Return a copy of some rows, divided by the unit, and which of their entries are seen."""
        block = np.divide(self.y[rows], self.unit, order="C", dtype=self.y.dtype)
        return block, None if self.seen is None else self.seen[rows]

    def list_blocks(self) -> list[slice]:
        length = max(_BLOCK_SIZE // self.y.shape[1], 16)
        return [slice(start, start + length) for start in range(0, len(self.y), length)]


class _Sweep(NamedTuple):
    """Two factors with their measures, and the factors that one more sweep makes of them."""

    left: Matrix
    right: Matrix
    measures: dict[str, float]
    misfit: float
    next_left: Matrix
    next_right: Matrix
    has_settled: bool


class _BlockSums(NamedTuple):
    """What a block of rows adds to the right factor's normal equations, and to the measures of a sweep."""

    grams: Matrix
    targets: Matrix
    right_gradient: Matrix
    squared_left_gradient: float
    squared_residuals: float
    squared_data: float


@one_blas_thread()
def recover_in_blocks(
    y: Matrix,
    seen: Mask | None,
    rank: int,
    *,
    noise: float,
    steps: int,
    random: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
) -> Recovered | None:
    """Split a large matrix `y` into a low-rank part and gross errors, by sweeps over blocks of its rows.

    `y` is in float32 or float64, and `seen` marks its observed entries (None for all). The other arguments are those of
    `robust_pca`. The fit starts from that of a sample of the rows. Return None if the matrix is small or narrow, if the
    run resumes a checkpoint of sweeps over the whole matrix, or if the sample gives no good start.
    """
    # Release 0.4.0 used `robust_factors` at every size.
    if y.size < _MIN_ENTRIES or min(y.shape) < _MIN_WIDTH or resumes_state_without("next_left"):
        return None
    check_count("steps", steps, 0)

    # A wide matrix is treated as its transpose. The data's unit, here 1, is set from the sample below.
    is_wide = y.shape[1] > len(y)
    data = _Data(y.T, None if seen is None else seen.T, 1.0) if is_wide else _Data(y, seen, 1.0)

    sample_length = max(_SAMPLE_ENTRIES // data.y.shape[1], _MIN_SAMPLE_ROWS, _SAMPLE_ROWS_PER_RANK * rank)
    sample_rows = np.sort(random.permutation(len(data.y))[:sample_length])
    sample = data.y[sample_rows]
    if not sample.any():
        return None

    # The sweeps divide the data by this unit, so that the typical entry is 1.
    data = data._replace(unit=float(np.median(np.abs(sample[sample != 0]))))
    floor = 4 * float(jnp.finfo(dtype).eps)  # smaller residuals are the rounding errors of the data

    sweeps = Sweeps("robust_pca", options)
    start = _start_from_sample(data, sample_rows, rank, floor, random)
    if start is None:
        return None

    def restore_units(x: PyTree) -> Factors:
        """Return the factors of `y` itself, by undoing the transposition and the scaling."""
        left, right = (x.right, x.left) if is_wide else (x.left, x.right)
        return Factors(left * math.sqrt(data.unit), right * math.sqrt(data.unit))

    # A sweep's state holds the factors that it has measured, and the improved ones that the next sweep measures.
    with map_points(restore_units):
        last_sweep = sweeps.run(
            _sweep(data, *start, floor),
            lambda state, _: _sweep(data, state.next_left, state.next_right, floor),
            int(steps),
            is_done=lambda state: state.has_settled,
            measure=lambda state: state.measures,
            point=lambda state: (state.left, state.right),
        )
    x = restore_units(last_sweep)
    solution = sweeps.solution(x, last_sweep.has_settled, dtype)
    return with_verdict(solution, last_sweep.misfit, _compare_with_means(y, seen, x, floor * data.unit), noise)


def _start_from_sample(
    data: _Data, rows: np.ndarray, rank: int, floor: float, random: np.random.Generator
) -> tuple[Matrix, Matrix] | None:
    """Return initial factors: the right one is fitted to some `rows` of the data, and the left one to all rows.

    Residuals below `floor` count as rounding errors. The result is None if the sampled rows or their columns differ
    much in size, if a column has too few observed entries among them, or if their fit does not settle at the full rank.
    """
    sample, seen = data.read(rows)
    sample = sample.astype(np.float64)
    is_uneven = has_uneven_rows(sample, seen) or has_uneven_rows(sample.T, None if seen is None else seen.T)
    if is_uneven or (seen is not None and seen.sum(axis=0).min() < 2 * rank):
        return None
    fit = robust_factors(sample, seen, rank, None, _SAMPLE_SWEEPS, random, UnrecordedSweeps(), floor)

    # A last column of zeros means that the fit has a lower rank.
    if not fit.has_settled or not fit.right[:, -1].any():
        return None

    # Project each row on the sample's subspace. Clipping it to each column's range of ordinary entries first limits the
    # effect of gross errors.
    right_basis = np.linalg.qr(fit.right)[0]
    rounded_basis = right_basis.astype(data.y.dtype)
    ordinary_range = column_spreads(
        sample, np.ones(sample.shape, bool) if seen is None else seen, fit.left @ fit.right.T
    )
    low = ordinary_range.low.astype(data.y.dtype)
    high = ordinary_range.high.astype(data.y.dtype)
    left = np.empty((len(data.y), rank))
    for block in data.list_blocks():
        values, seen = data.read(block)
        clipped = np.clip(values, low, high, out=values)
        if seen is None:
            left[block] = clipped @ rounded_basis
        else:
            weights = seen.astype(values.dtype)
            left[block] = solve_rows(*form_normal_equations(weights, weights * clipped, rounded_basis))
    return balanced(left, right_basis)


def _sweep(data: _Data, left: Matrix, right: Matrix, floor: float) -> _Sweep:
    """Mark the errors of two factors, and correct the left and then the right one by ridge regressions without these.

    The corrections are fitted to the residuals, so that the factors gain the precision of float64 from data in float32.
    """
    dtype = data.y.dtype
    basis, triangle = np.linalg.qr(right)
    coefficients = left @ triangle.T  # of the fit in the orthonormal basis
    rounded_basis = basis.astype(dtype)

    def compute_residuals(rows: slice | np.ndarray) -> tuple[Matrix, Matrix, Mask | None]:
        values, seen = data.read(rows)
        residuals = values - coefficients[rows].astype(dtype) @ rounded_basis.T
        if seen is not None:
            residuals *= seen
        return values, residuals, seen

    median_rows = np.sort(np.random.default_rng(0).permutation(len(left))[:_MEDIAN_ROWS])
    _, residuals, seen = compute_residuals(median_rows)
    column_limits = np.maximum(CUTOFF * line_quantiles(np.abs(residuals), seen, 0), floor).astype(dtype)

    # The same rows tell the norm of the residuals without errors, on which the ridges depend.
    seen_fraction = 1.0 if data.seen is None else float(data.seen.mean())
    sample_norm = float(np.linalg.norm(residuals[np.abs(residuals) <= column_limits]))
    ridges = find_ridges(left, right, sample_norm * math.sqrt(len(left) / len(median_rows)), seen_fraction)

    # The right factor's normal equations are summed in variables that make the left factor's columns equally long.
    column_norms = np.maximum(np.linalg.norm(coefficients, axis=0), np.finfo(dtype).tiny)
    next_coefficients = np.empty_like(coefficients)

    def sweep_block(block: slice) -> _BlockSums:
        """Set these rows of `next_coefficients`."""
        values, residuals, seen = compute_residuals(block)
        sizes = np.abs(residuals)
        is_trusted = (sizes <= column_limits) | (sizes <= CUTOFF * line_quantiles(sizes, seen, 1))
        trust = is_trusted.astype(dtype)
        residuals *= trust
        values *= trust
        weights = ERROR_WEIGHT + (1 - ERROR_WEIGHT) * trust
        if seen is not None:
            weights *= seen

        row_grams, row_targets = form_normal_equations(weights, residuals, rounded_basis)
        correction = solve_rows(row_grams, row_targets - ridges * coefficients[block], ridges)
        next_coefficients[block] = coefficients[block] + correction
        squared_residuals = float(np.vdot(residuals, residuals))
        squared_left_gradient = float(np.sum((row_targets @ triangle) ** 2))
        right_gradient = residuals.T @ left[block].astype(dtype)

        residuals -= weights * (correction.astype(dtype) @ rounded_basis.T)
        normalized_left = (next_coefficients[block] / column_norms).astype(dtype)
        grams, targets = form_normal_equations(weights.T, residuals.T, normalized_left)
        squared_data = float(np.vdot(values, values))
        return _BlockSums(grams, targets, right_gradient, squared_left_gradient, squared_residuals, squared_data)

    sums = functools.reduce(_add_sums, map_in_threads(sweep_block, data.list_blocks()))

    right_correction = solve_rows(sums.grams, sums.targets - ridges * basis * column_norms, ridges)
    next_left, next_right = balanced(next_coefficients, basis + right_correction / column_norms)
    residual_norm = math.sqrt(sums.squared_residuals)
    rounding = 4 * np.finfo(dtype).eps * np.linalg.norm(coefficients)
    change = product_distance((left, right), (next_left, next_right))

    gradient_norm = math.sqrt(sums.squared_left_gradient + np.sum(sums.right_gradient**2))
    return _Sweep(
        left=left,
        right=right,
        measures={"value": residual_norm**2 / 2 / seen_fraction, "gradient_norm": gradient_norm / seen_fraction},
        misfit=residual_norm / math.sqrt(sums.squared_data) if sums.squared_data else 1.0,
        next_left=next_left,
        next_right=next_right,
        has_settled=bool(change <= max(SETTLED_CHANGE * residual_norm, rounding)),
    )


def _add_sums(first: _BlockSums, second: _BlockSums) -> _BlockSums:
    return _BlockSums._make(np.add(a, b, dtype=np.float64) for a, b in zip(first, second, strict=True))


def _compare_with_means(y: Matrix, seen: Mask | None, x: Factors, floor: float) -> BesideMean:
    """Compare the fit `x` with the columns' means, on a random submatrix and without its gross errors."""
    random = np.random.default_rng(0)
    rows, columns = (np.sort(random.permutation(length)[:_MEDIAN_ROWS]) for length in y.shape)
    values = y[np.ix_(rows, columns)].astype(np.float64)
    is_seen = np.ones(values.shape, bool) if seen is None else seen[np.ix_(rows, columns)]
    residuals = is_seen * (values - np.asarray(x.left)[rows] @ np.asarray(x.right)[columns].T)
    is_trusted = is_seen & ~find_errors(residuals, is_seen, None, floor)
    return beside_mean(residuals, values, is_trusted, np.arange(len(columns)), len(columns))
