"""Alternating ridge regressions on the host, with the ridge, the offsets and the noise estimated from the data.

The model is yᵢⱼ = Lᵢ·Rⱼ + noise of variance σⱼ², with rows Lᵢ ~ N(m, C) and Rⱼ ~ N(m′, C′). With one factor fixed, each
row of the other has a normal posterior, whose mean is a ridge regression toward m:

    Sᵢ = (C⁻¹ + Σⱼ E[Rⱼ Rⱼᵀ] / σⱼ²)⁻¹,   Lᵢ = Sᵢ (C⁻¹ m + Σⱼ yᵢⱼ Rⱼ / σⱼ²)

Then m and C become the mean and the covariance of the rows, and σ² the expected squared residual (variational EM). A
direction of small variance in C is a constant column of L, so the matching column of R holds the offsets of the
columns: offsets are part of the rank. For exact data σ² falls to 0, which leaves plain alternating least squares.

Everything is computed in float64, in time and memory proportional to the number of known entries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import Float
from scipy import sparse

from .._sweeps import Sweeps, UnrecordedSweeps
from ._factorizations import balance_factors, truncated_svd
from ._known_entries import KnownEntries, column_means, residual_structure_ratio
from ._regressions import Matrix, unpack_triangles

__all__ = [
    "FLOAT32_LEVEL",
    "FLOAT64_LEVEL",
    "replace_vanished_components",
    "FactorModel",
    "Side",
    "compute_row_posteriors",
    "fit_factors",
    "grow_initial_model",
    "make_model_at",
]

# a change of the fit in a sweep, relative to the residual, that is far below the statistical error
_SETTLED_CHANGE = 2e-3
_DRIFTING_CHANGE = 3e-2  # such a change is as good where the residual stays the same: weak components only trade places
FLOAT64_LEVEL = 1e-12  # relative residual at which only rounding errors of float64 are left
FLOAT32_LEVEL = 1e-7  # and that of data which were rounded to float32
# of the columns' variance; from more, weak components would be taken for noise and stay so
_INITIAL_NOISE_FRACTION = 0.1
_PSEUDO_COUNT = 10.0  # entries' worth of the pooled estimate in the mean or the noise of a single row or column
_BLOCK_SIZE = 2**18  # numbers in a temporary array
_REVIVAL_PROGRESS = 0.9  # the residual must fall to this fraction between two attempts to revive components
_SWEEPS_PER_RANK = 30  # of a growing model; most ranks settle in ten

# Scaled by their known entries, the columns of a block of gaps are larger or smaller multiples of the typical column.
# The prior must allow any such multiple. Widened in all directions, it would keep spare components alive.
_PRIOR_WIDENING = 1.0
_WEAK_PRECISION = 1e-3  # of a prior, relative to the size of the data, that leaves a regression to the data


class Side(NamedTuple):
    """One factor: the posterior means and covariances of its rows, and their prior. Covariances are lower triangles."""

    means: Float[np.ndarray, "n r"]
    covariances: Float[np.ndarray, "n r*(r+1)/2"]
    prior_mean: Float[np.ndarray, " r"]
    prior_precision: Float[np.ndarray, "r r"]

    @property
    def second_moments(self) -> Float[np.ndarray, "n r*(r+1)/2"]:
        i, j = np.tril_indices(self.means.shape[1])
        return self.covariances + self.means[:, i] * self.means[:, j]


class FactorModel(NamedTuple):
    """A fitted model. `noise` has the variance of each column."""

    left: Side
    right: Side
    noise: Float[np.ndarray, " n2"]
    has_settled: bool
    steps: int = 0


class _Fitting(NamedTuple):
    """The state of a fit after a sweep.

    `fitted` holds the model's values at the known entries, and `errors` the root mean square residual after each sweep
    so far. `error_at_revival` is that residual at the last attempt to revive components that had vanished.
    """

    model: FactorModel
    fitted: Float[np.ndarray, " m"]
    errors: Float[np.ndarray, " sweeps"]
    error_at_revival: float
    random: np.random.Generator


def fit_factors(
    known: KnownEntries,
    start: int | FactorModel,
    steps: int,
    rng: np.random.Generator,
    *,
    noise_by_column: bool = False,
    is_grown: bool = False,
    sweeps: Sweeps | None = None,
    measure: Callable[[np.ndarray, np.ndarray], dict[str, float]] = lambda left, right: {},
) -> FactorModel:
    """Fit the known entries by L Rᵀ plus noise, with normal priors on the rows of L and R, by variational EM.

    `start` is a rank, or a model of the same matrix to continue from. Each of at most `steps` iterations, called a
    sweep, updates L, R and the noise variance. With `noise_by_column` each column has its own noise variance. `sweeps`
    runs the iterations, and records `measure(L, R)` after each. `is_grown` says that the start comes from
    `grow_initial_model`; then no vanished component is restarted, and the prior of R is kept wide.

    Each factor of a model holds the posterior `means` and `covariances` of its rows, and their prior. Symmetric r × r
    matrices, such as covariances and second moments, are stored as flattened lower triangles.
    """
    if isinstance(start, int):
        start = _initial_model(known, start, rng)

    # `pattern` has ones at the known entries, and `data` has their values.
    pattern = known.to_sparse_matrix(np.ones(len(known.values)))
    data = known.to_sparse_matrix(known.values)
    if known.is_dense:
        pattern = pattern.toarray()
        data = data.toarray()
    row_counts, column_counts = known.count_entries()
    data_rms = np.sqrt(np.mean(known.values**2))

    def sweep(state: _Fitting, step: int) -> _Fitting:
        """Update the left factor, the right factor and the noise in turn, and test whether the fit has settled."""
        noise = state.model.noise
        left = compute_row_posteriors(pattern, data, state.model.right, noise, prior=state.model.left)
        left = _refit_prior(left, has_entries=row_counts > 0)

        # For each column, sum E[Lᵢ Lᵢᵀ] over its known rows i. These are the matrices of the right factor's
        # regressions.
        grams = pattern.T @ left.second_moments
        right = _solve_posteriors(grams / noise[:, None], data.T @ left.means / noise[:, None], state.model.right)
        right = _refit_prior(right, has_entries=column_counts > 0, widening=_PRIOR_WIDENING if is_grown else 0.0)

        fitted = known.product_at_entries(left.means, right.means)
        column_squares = np.bincount(known.columns, (fitted - known.values) ** 2, len(column_counts))
        errors = np.append(state.errors, np.sqrt(column_squares.sum() / len(fitted)))

        # The noise variance is the expected squared residual, which includes the uncertainty of both factors.
        expected_squares = column_squares + _sum_product_variances(left, right, grams, pattern)
        noise = _estimate_noise_variances(expected_squares, column_counts, data_rms, noise_by_column)

        fit_change = np.sqrt(np.mean((fitted - state.fitted) ** 2))
        has_settled = _has_settled(float(fit_change), errors, float(data_rms))

        # A fit that settles without being exact may have lost weak components. Try to restart these from the residuals,
        # but only if the residual has fallen since the last attempt.
        error_at_revival = state.error_at_revival
        is_inexact = errors[-1] > FLOAT32_LEVEL * data_rms
        has_improved = errors[-1] < _REVIVAL_PROGRESS * error_at_revival
        if has_settled and is_inexact and has_improved and step < steps and not is_grown:
            error_at_revival = errors[-1]
            revived = _revive_components(known, left.means, right.means, known.values - fitted, state.random)
            if revived:
                left, right, noise = revived.left, revived.right, revived.noise
                has_settled = False
        model = FactorModel(left, right, noise, has_settled, steps=step)
        return state._replace(model=model, fitted=fitted, errors=errors, error_at_revival=error_at_revival)

    def get_factors(state: _Fitting) -> tuple[np.ndarray, np.ndarray]:
        return state.model.left.means, state.model.right.means

    fitted = known.product_at_entries(start.left.means, start.right.means)
    errors = np.sqrt(np.mean((fitted - known.values) ** 2, keepdims=True))
    first = _Fitting(start._replace(has_settled=False, steps=0), fitted, errors, error_at_revival=np.inf, random=rng)
    last = (sweeps or Sweeps()).run(
        first,
        sweep,
        steps,
        is_done=lambda state: state.model.has_settled,
        measure=lambda state: measure(*get_factors(state)),
        point=get_factors,
    )
    return last.model


def _sum_product_variances(
    left: Side, right: Side, grams: np.ndarray, pattern: np.ndarray | sparse.csr_array
) -> np.ndarray:
    """Sum the posterior variances of the products Lᵢ · Rⱼ over the known entries of each column j.

    For independent rows, with the Frobenius inner product ⟨·, ·⟩,

        Var(Lᵢ · Rⱼ) = ⟨E[Lᵢ Lᵢᵀ], Cov(Rⱼ)⟩ + ⟨Cov(Lᵢ), E[Rⱼ] E[Rⱼ]ᵀ⟩.

    `pattern` has ones at the known entries, and `grams` has each column's sum of E[Lᵢ Lᵢᵀ]. Symmetric matrices are
    stored as flattened lower triangles.
    """
    outer_products_of_means = right.second_moments - right.covariances
    terms = grams * right.covariances + (pattern.T @ left.covariances) * outer_products_of_means

    # An entry below the diagonal occurs twice in its symmetric matrix.
    rank = left.means.shape[1]
    i, j = np.tril_indices(rank)
    return terms @ np.where(i == j, 1.0, 2.0)


def _estimate_noise_variances(
    expected_squares: np.ndarray, entry_counts: np.ndarray, data_rms: float, by_column: bool
) -> np.ndarray:
    """Estimate each column's noise variance from its expected sum of squared residuals and its number of entries.

    All columns get the pooled variance, unless `by_column` is set. The pooled variance is at least that of rounding
    errors in data with the root mean square `data_rms`.
    """
    pooled_variance = max(expected_squares.sum() / int(entry_counts.sum()), (FLOAT64_LEVEL * data_rms) ** 2)
    if not by_column:
        return np.full(len(entry_counts), pooled_variance)

    # Shrink each column's variance toward the pooled one.
    return (np.maximum(expected_squares, 0) + _PSEUDO_COUNT * pooled_variance) / (entry_counts + _PSEUDO_COUNT)


def _has_settled(change: float, errors: np.ndarray, size: float) -> bool:
    """Return whether a fit may stop, from its last change, its residual after each sweep, and the size of the data."""
    error = errors[-1]
    is_level = len(errors) > 3 and np.ptp(errors[-4:]) <= _SETTLED_CHANGE * error
    is_change_small = change <= (_DRIFTING_CHANGE if is_level else _SETTLED_CHANGE) * error
    is_exact = error <= FLOAT64_LEVEL * size
    # Rows with fewer entries than the rank leave a rounding error of about the square root of the machine epsilon.
    is_at_floor = len(errors) > 5 and error <= FLOAT32_LEVEL * size and error >= 0.99 * errors[-6]
    return bool(is_change_small or is_exact or is_at_floor)


def compute_row_posteriors(
    pattern: Matrix,
    data: Matrix,
    right: Side,
    noise: Float[np.ndarray, " n2"],
    prior: Side,
) -> Side:
    """Return the posterior of the left factor's rows, given the right factor and the noise variance of each column.

    `data` is known where `pattern` is 1. Of the factor `prior` only the prior is used.
    """
    return _solve_posteriors(
        pattern @ (right.second_moments / noise[:, None]), data @ (right.means / noise[:, None]), prior
    )


def _solve_posteriors(grams: np.ndarray, targets: np.ndarray, factor: Side) -> Side:
    """Return a copy of `factor`, one factor of the model, with a new normal posterior for each of its rows.

    `grams` and `targets` are the matrices and right-hand sides of each row's normal equations, divided by the noise
    variance. All rows share the factor's prior, with the mean m and the precision P. A row's posterior has

        covariance = (gram + P)⁻¹,    mean = covariance · (target + P m).

    The Gram matrices and covariances are stored as flattened lower triangles.
    """
    rank = targets.shape[1]
    lower_rows, lower_columns = np.tril_indices(rank)

    # Add the prior's term P m.
    targets = targets + factor.prior_precision @ factor.prior_mean
    means = np.empty_like(targets)
    covariances = np.empty_like(grams)

    # The rows are solved in blocks, which limits the memory of the unpacked matrices.
    block_length = max(_BLOCK_SIZE // rank**2, 1)
    for block_start in range(0, len(grams), block_length):
        block = slice(block_start, block_start + block_length)
        precisions = unpack_triangles(grams[block], rank) + factor.prior_precision

        # Raise the diagonal slightly. With exact data and fewer observations than the rank, a precision matrix would be
        # numerically singular.
        precisions[:, range(rank), range(rank)] *= 1 + 1e-14
        inverses = np.linalg.inv(precisions)
        means[block] = np.einsum("nrs,ns->nr", inverses, targets[block])

        # One step of iterative refinement: an explicit inverse loses digits with the condition number.
        residuals = targets[block] - np.einsum("nrs,ns->nr", precisions, means[block])
        means[block] += np.einsum("nrs,ns->nr", inverses, residuals)
        covariances[block] = inverses[:, lower_rows, lower_columns]
    return factor._replace(means=means, covariances=covariances)


def _refit_prior(side: Side, has_entries: np.ndarray, widening: float = 0.0) -> Side:
    """Set a factor's normal prior to the mean and the covariance of those of its rows that have entries.

    The variance along the mean is raised by `widening` times its squared norm.
    """
    means = side.means[has_entries]
    mean = means.mean(axis=0)
    rank = means.shape[1]
    covariance = (means - mean).T @ (means - mean) / len(means)
    covariance += unpack_triangles(side.covariances[has_entries].mean(axis=0), rank)
    covariance += widening * np.outer(mean, mean)
    # With no more rows than the rank the covariance is singular; keep it invertible in any units.
    covariance += np.diag(FLOAT64_LEVEL * np.diag(covariance) + (FLOAT64_LEVEL * mean) ** 2 + 1e-200)
    return side._replace(prior_mean=mean, prior_precision=np.linalg.inv(covariance))


def _revive_components(
    known: KnownEntries, left: np.ndarray, right: np.ndarray, residuals: np.ndarray, rng: np.random.Generator
) -> FactorModel | None:
    """Return a new start in which the vanished components fit the residuals, or None if the residuals are noise.

    A weak component vanishes while the errors of the strong ones hide it, and cannot grow back from 0.
    """
    left, right, vanished = replace_vanished_components(known, left, right, residuals, rng)
    is_nearly_exact = np.std(residuals) < 0.1 * np.std(known.values - column_means(known)[known.columns])
    if not vanished or not (is_nearly_exact or residual_structure_ratio(known, residuals, rng) > 1.1):
        return None
    return _make_model_from_factors(known, left, right, float(np.mean(residuals**2)))


def replace_vanished_components(
    known: KnownEntries, left: np.ndarray, right: np.ndarray, residuals: np.ndarray, rng: np.random.Generator
) -> tuple[np.ndarray, np.ndarray, int]:
    """Replace the components that are ten times weaker than the residuals' strongest by those of the residuals.

    **Returns:** the two factors, and the number of components that were replaced.
    """
    left, right = balance_factors(left, right)
    inverse_fraction = known.shape[0] * known.shape[1] / len(residuals)  # each known entry stands for so many
    matrix = known.to_sparse_matrix(residuals * inverse_fraction)
    u, values, v = truncated_svd(matrix.dot, matrix.T.dot, known.shape, left.shape[1], rng)
    strengths = np.sum(left**2, axis=0)  # the singular values of the fit
    count = int(np.sum(strengths < 0.1 * values[0]))
    if count:
        left[:, -count:] = (u * np.sqrt(values))[:, :count]
        right[:, -count:] = (v * np.sqrt(values))[:, :count]
    return left, right, count


def _initial_model(known: KnownEntries, rank: int, rng: np.random.Generator) -> FactorModel:
    """Return an initial model from the truncated SVD of a rough completion of the matrix.

    That completion is the sum of column offsets, row offsets, and the weighted residuals at the known entries. It is
    never formed, only multiplied with blocks of vectors.
    """
    n1, n2 = known.shape
    row_counts, column_counts = known.count_entries()
    column_offsets = column_means(known)
    residuals = known.values - column_offsets[known.columns]

    # If the offsets explain all entries, the size of the data stands in for their variance.
    variance = np.mean(residuals**2) or np.mean(known.values**2)

    # The pseudo-count shrinks the offsets of rows with few entries toward 0.
    row_offsets = np.bincount(known.rows, residuals, n1) / (row_counts + _PSEUDO_COUNT)
    residuals = residuals - row_offsets[known.rows]

    # Scale the residuals up, since each known entry stands for many unknown ones. Rows and columns with many entries
    # get less weight, so that they do not dominate.
    weights = np.sqrt(n2 / (row_counts + row_counts.mean()))[known.rows]
    weights *= np.sqrt(n1 / (column_counts + column_counts.mean()))[known.columns]
    sparse_part = known.to_sparse_matrix(residuals * weights)

    # The offsets form the matrix offsets_left @ offsets_right.T of rank 2.
    offsets_left = np.column_stack([np.ones(n1), row_offsets])
    offsets_right = np.column_stack([column_offsets, np.ones(n2)])

    def multiply(block: np.ndarray) -> np.ndarray:
        return sparse_part @ block + offsets_left @ (offsets_right.T @ block)

    def multiply_transposed(block: np.ndarray) -> np.ndarray:
        return sparse_part.T @ block + offsets_right @ (offsets_left.T @ block)

    u, singular_values, v = truncated_svd(multiply, multiply_transposed, known.shape, rank, rng)
    return _make_model_from_factors(known, u * np.sqrt(singular_values), v * np.sqrt(singular_values), float(variance))


def make_model_at(known: KnownEntries, left: np.ndarray, right: np.ndarray) -> FactorModel:
    """Return an initial model at the factors of another fit."""
    left, right = np.asarray(left, float), np.asarray(right, float)
    variance = np.mean((known.values - column_means(known)[known.columns]) ** 2) or np.mean(known.values**2)
    return _make_model_from_factors(known, left, right, float(variance))


def grow_initial_model(
    known: KnownEntries, rank: int, rng: np.random.Generator, *, noise_by_column: bool
) -> FactorModel:
    """Return an initial model for a table with patterned gaps, by adding components to a fit of a lower rank.

    In the SVD of a rough completion, a block of gaps appears as a component of its own. It fits the block's columns
    where they are known, but nothing determines it inside the block. A component that is added to a settled fit
    takes only what the others cannot explain.
    """
    n1, n2 = known.shape
    left = np.empty((n1, 0))
    right = np.empty((n2, 0))
    data_rms = float(np.sqrt(np.mean(known.values**2)))
    while True:
        residuals = known.values - known.product_at_entries(left, right)
        variance = max(float(np.mean(residuals**2)), (FLOAT64_LEVEL * data_rms) ** 2)

        # High ranks grow by a quarter, which bounds the work. An exact fit gets all its spare components at once.
        missing_count = rank - left.shape[1]
        is_exact = variance <= (FLOAT32_LEVEL * data_rms) ** 2
        count = missing_count if is_exact else min(max(left.shape[1] // 4, 1), missing_count)
        matrix = known.to_sparse_matrix(residuals * n1 * n2 / len(residuals))
        u, singular_values, v = truncated_svd(matrix.dot, matrix.T.dot, known.shape, count, rng)
        left = np.hstack([left, u * np.sqrt(singular_values)])
        right = np.hstack([right, v * np.sqrt(singular_values)])

        # The new components may change the old ones much, which a prior that is fitted to these would forbid.
        model = _make_model_from_factors(known, left, right, variance)
        weak_precision = _WEAK_PRECISION / data_rms * np.eye(right.shape[1])
        model = model._replace(right=model.right._replace(prior_precision=weak_precision))
        if count == missing_count:
            return model
        model = fit_factors(
            known,
            model,
            _SWEEPS_PER_RANK,
            rng,
            noise_by_column=noise_by_column,
            is_grown=True,
            sweeps=UnrecordedSweeps(),
        )
        left, right = model.left.means, model.right.means


def _make_model_from_factors(known: KnownEntries, left: np.ndarray, right: np.ndarray, variance: float) -> FactorModel:
    """Return a model that starts at the factors `left` and `right`.

    `variance` is the typical squared size of the data. The initial noise variance is a fixed fraction of it.
    """
    rank = left.shape[1]

    # The data are products of two factors, so the squared entries of one factor have the scale √variance.
    factor_variance = np.sqrt(variance)

    # Each row gets the same tiny covariance, stored as a lower triangle. Without it, the covariance of the prior would
    # be singular if the data have a lower rank than the factors.
    covariance = 1e-6 * factor_variance * np.eye(rank)[np.tril_indices(rank)]

    def add_distributions(factor: np.ndarray, factor_row_of_entry: np.ndarray) -> Side:
        """Bundle a factor with the covariances of its rows, and with a prior fitted to the rows that have data."""
        has_entries = np.bincount(factor_row_of_entry, minlength=len(factor)) > 0
        covariances = np.tile(covariance, (len(factor), 1))

        # `_refit_prior` replaces the placeholder prior.
        with_placeholder_prior = Side(factor, covariances, prior_mean=factor[0], prior_precision=np.eye(rank))
        return _refit_prior(with_placeholder_prior, has_entries)

    # Each matrix column has its own noise variance, and its own row in `right`.
    noise = np.full(len(right), _INITIAL_NOISE_FRACTION * variance)
    return FactorModel(
        add_distributions(left, known.rows), add_distributions(right, known.columns), noise, has_settled=False
    )
