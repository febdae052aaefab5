"""The estimator that replaces the rows of a table by their low-rank parts."""

from __future__ import annotations

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike
from sklearn.utils.validation import check_is_fitted

from ...core.errors import InputError, check_count, check_flag, check_positive, warn_user
from ...core.results._references import CitableEstimator
from ..result import explain_poor_fit
from ._gross_errors import ScaledMatrix
from ._model_choice import (
    Seed,
    check_settings_and_seed,
    warn_if_unsettled,
)
from ._robust_factors import (
    choose_misfit_limit,
    compute_column_spreads,
    compute_robust_residuals,
    fit_robust_factors,
    fit_rows_robustly,
    median_deviations,
    median_magnitudes_by_column,
)
from ._table_transformer import Table, TableTransformer
from .column_units import find_large_columns

__all__ = ["RobustLowRank"]


class RobustLowRank(CitableEstimator, TableTransformer):
    """Replace each row of a table by its low-rank part, without its gross errors, as `robust_pca` does. NaN is missing.

    **Arguments:**
    - `rank`: of the table, which is not centered: a mean counts as 1.
    - `standardize`: whether each column is divided by its median absolute deviation, for columns in different units.
      By default they are if some vary ten times as much as most.
    - `noise`: the largest relative misfit of the entries without errors, as for `robust_pca`. Above it `fit` warns.
    - `max_iter`, `random_state`: as for `LowRankImputer`.

    After `fit`: `components_`, orthonormal rows of shape (rank, d) that span the low-rank part; `n_iter_`.

    **Example:**

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> rows = np.outer(np.arange(1.0, 31), np.arange(1.0, 7))
    >>> model = fl.recovery.RobustLowRank(1).fit(rows)
    >>> print(model.transform([[2, 4, 6, 99, 10, 12]]).round(2))
    [[ 2.  4.  6.  8. 10. 12.]]
    ```
    """

    def __init__(
        self,
        rank: int = 1,
        *,
        standardize: bool | None = None,
        noise: float | None = None,
        max_iter: int = 200,
        random_state: Seed = 0,
    ):
        self.rank = rank
        self.standardize = standardize
        self.noise = noise
        self.max_iter = max_iter
        self.random_state = random_state

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("robust-least-squares",)

    def fit(self, X: ArrayLike, y: object = None) -> RobustLowRank:
        """Find the subspace of the rows of `X`, of shape (n, d)."""
        table = self._convert_table(X, reset=True)
        check_count("rank", self.rank, 1)
        if self.noise is not None:
            check_positive("noise", self.noise)
        if self.standardize is not None:
            check_flag("standardize", self.standardize)

        # The check also returns the seeded generator.
        rng = check_settings_and_seed(self.rank, self.max_iter, self.random_state, table.shape)
        self._warn_of_empty_columns(X, table)

        is_observed = ~np.isnan(table)
        table = np.nan_to_num(table)
        if not table.any():
            raise InputError("X", got="all zeros", expected="data of a signal other than 0")

        # Bring the columns to comparable scales, if needed.
        self._scales = self._choose_scales(table, is_observed)
        table = table / self._scales

        data = ScaledMatrix(table, None if is_observed.all() else is_observed)
        fit = fit_robust_factors(
            data,
            int(self.rank),
            fraction=None,  # no fixed fraction of gross errors: the size of the residuals decides
            steps=self.max_iter,
            rng=rng,
        )
        warn_if_unsettled(fit.has_settled, self.max_iter)

        # Warn if the entries without gross errors are fitted poorly, or hardly better than by the columns' means.
        misfit, comparison_with_column_means = compute_robust_residuals(data, fit)
        ratio_to_misfit_of_means = float(comparison_with_column_means.misfit_ratio)
        limit = self.noise or choose_misfit_limit(data, fit, misfit, ratio_to_misfit_of_means)
        cause = explain_poor_fit(misfit, ratio_to_misfit_of_means, limit)
        if cause:
            warn_user(f"X: a matrix of rank {self.rank} does not explain the table ({cause}); raise `rank`, or `noise`")

        # `transform` needs the right factor, and each column's typical residual and range of ordinary entries.
        self._right = fit.right
        self.n_iter_ = fit.steps
        self._spreads = compute_column_spreads(table, is_observed, fit.left @ fit.right.T)
        self.components_ = np.linalg.qr(fit.right * self._scales[:, None])[0].T
        return self

    def _choose_scales(self, table: np.ndarray, is_observed: np.ndarray) -> np.ndarray:
        """Return the number by which to divide each column. Without standardization, it is the same for all."""
        magnitudes = median_magnitudes_by_column(table, is_observed)
        deviations = median_deviations(table, is_observed)
        shared_scales = np.full(len(magnitudes), np.median(magnitudes[magnitudes > 0]))
        varies = deviations > 1e-9 * magnitudes  # by more than rounding errors

        # By default, standardize if some columns vary far more than the others.
        should_standardize = self.standardize
        if should_standardize is None:
            large_columns = find_large_columns(varies * deviations)
            should_standardize = len(large_columns) > 0
        if not should_standardize:
            return shared_scales

        # A column that varies takes its median deviation. A constant column takes its magnitude, unless that is 0.
        return np.select([varies, magnitudes > 0], [deviations, magnitudes], shared_scales)

    def transform(self, X: ArrayLike) -> Table | pd.DataFrame:
        """Return the low-rank part of each row of `X`. The rest of `X` is gross errors and noise."""
        check_is_fitted(self)
        table = self._convert_table(X, reset=False) / self._scales
        left = fit_rows_robustly(np.nan_to_num(table), ~np.isnan(table), self._right, self._spreads)
        return self._label_like(X, left @ self._right.T * self._scales)
