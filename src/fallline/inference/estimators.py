"""Methods of this subpackage as estimators of scikit-learn."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import numpy as np
from jaxtyping import Float, PRNGKeyArray
from numpy.typing import ArrayLike
from scipy import special, stats
from sklearn.base import BaseEstimator, RegressorMixin
from sklearn.utils.validation import check_is_fitted, validate_data

from ..core.arrays.inputs import as_float64, masked_to_nan
from ..core.errors import InputError, warn_user
from ..core.results._references import CitableEstimator
from ..parts.generators import generator
from .predictive import Predictive, check_num_draws, compute_interval_tails
from .regression import fit_linear_regression

__all__ = ["ConfidenceRegressor"]


class ConfidenceRegressor(CitableEstimator, RegressorMixin, BaseEstimator):
    """Linear regression whose intervals have exact coverage under normal errors, however few rows there are.

    `confidence_level` is the probability of an interval, or a list of them, as in MAPIE. After `fit` there are
    `coef_`, `intercept_`, and `sigma_`, the size of the errors. See `confidence_distributions` for the source.
    """

    def __init__(self, confidence_level: float | Sequence[float] = 0.9):
        self.confidence_level = confidence_level

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("confidence-distributions",)

    def fit(self, X: ArrayLike, y: ArrayLike) -> ConfidenceRegressor:
        """Fit `y`, of shape (n,), by the columns of `X`, of shape (n, p).

        **Raises:** `InputError` unless n is above p + 1.
        """
        self._check_confidence_level()

        # Scikit-learn's check of the arrays is slow, so it is skipped for finite float64 arrays of the right shapes.
        needs_no_check = _is_clean_array(X, ndim=2) and _is_clean_array(y, ndim=1) and np.shape(X)[0] == np.shape(y)[0]
        checked = validate_data(
            self,
            masked_to_nan(X),
            masked_to_nan(y, "y"),
            dtype=np.float64,
            y_numeric=True,
            skip_check_array=needs_no_check,
        )
        rows, targets = cast("tuple[np.ndarray, np.ndarray]", checked)

        # The regression has the form y = β₀ + (x − center)·slopes.
        regression = fit_linear_regression(rows, targets.astype(np.float64))
        centered_intercept, slopes = regression.beta[0], regression.beta[1:]
        self._fit = regression
        self.coef_ = slopes
        self.intercept_ = centered_intercept - regression.center @ slopes
        self.sigma_ = regression.sigma

        # With dependent columns, predictions are determined only in the span of the training rows. Keep these rows, so
        # that new rows can be tested.
        design_rank = len(regression.inverse_gram_factor)
        has_dependent_columns = design_rank < len(regression.beta)
        self._training_rows = np.array(rows) if has_dependent_columns else None
        return self

    def _check_confidence_level(self) -> None:
        """Raise an `InputError` if `confidence_level` is invalid."""
        self._upper_tails()  # Converting the levels to tail probabilities validates them.

    def predict(self, X: ArrayLike) -> Float[np.ndarray, " n"]:
        """Return the center of the prediction at each row."""
        rows = self._check_rows(X)
        return self._fit.build_design_matrix(rows) @ self._fit.beta

    def predict_interval(self, X: ArrayLike) -> tuple[Float[np.ndarray, " n"], Float[np.ndarray, "n 2 levels"]]:
        """Return the predictions, and for each level the lower and upper ends of their intervals."""
        rows = self._check_rows(X)
        freedom, center, scale = self._fit.compute_predictive_t_parameters(rows)
        quantiles = np.outer([-1, 1], special.stdtrit(freedom, self._upper_tails()))
        return center, center[:, None, None] + scale[:, None, None] * quantiles

    def predict_distribution(self, X: ArrayLike, *, draws: int = 10_000, key: PRNGKeyArray | int = 0) -> Predictive:
        """Return the whole predictive distribution, of shape (n,).

        The methods `total` (the sum over the rows) and `rvs` of the result need the joint distribution of all rows.
        They use `draws` random coefficient vectors. Each vector is applied to all rows, which makes the rows dependent.
        """
        rows = self._check_rows(X)
        fit = self._fit
        check_num_draws("draws", draws, len(rows))

        # Without noise there is no distribution, and `predict` already gives the exact values.
        if fit.sigma == 0:
            raise InputError("y", got="targets that are fitted exactly", expected="some noise: else `predict` says all")

        design = fit.build_design_matrix(rows)
        betas, sigmas = fit.draw_parameters(int(draws), generator(key, "predict_distribution"))

        # The joint distribution is approximated by a mixture of normal distributions, one for each draw.
        mixture_components = stats.norm(betas @ design.T, sigmas)

        # For each row alone, the exact distribution is known: it is Student's t.
        student_t = stats.t(*fit.compute_predictive_t_parameters(rows))

        # The plug-in prediction treats the estimates as exact. The list makes it a mixture with one component.
        single_component_means = [design @ fit.beta]
        plug_in = Predictive(stats.norm(single_component_means, fit.sigma))
        return Predictive(mixture_components, exact=student_t, plug_in=plug_in)

    def _check_rows(self, X: ArrayLike) -> np.ndarray:
        """Validate the new inputs `X` and return them as an array. Warn if the fit cannot predict some of the rows."""
        check_is_fitted(self, "coef_")

        # Scikit-learn's check of the array is slow, so it is skipped for a finite float64 matrix.
        needs_no_check = _is_clean_array(X, ndim=2)
        rows = np.asarray(
            validate_data(self, masked_to_nan(X), reset=False, dtype=np.float64, skip_check_array=needs_no_check)
        )

        # If the training data had linearly dependent columns, a prediction is determined only for a new row in the span
        # of the training rows. `fit` stores the training rows only in that case.
        if self._training_rows is not None:
            undetermined = self._fit.find_rows_outside_span(self._training_rows, rows)
            if len(undetermined):
                warn_user(
                    f"X: the fit says nothing about {len(undetermined)} of the rows, such as row {undetermined[0]}, "
                    "and their intervals do not hold. They vary a column that was constant, or that followed from "
                    "others, in `fit`"
                )
        return rows

    def _upper_tails(self) -> list[float]:
        """Return the probability at the upper end of the interval, for each confidence level."""
        levels = as_float64("confidence_level", self.confidence_level, "a probability, or a list of them")
        return [compute_interval_tails(level, "confidence_level")[1] for level in levels.ravel()]


def _is_clean_array(value: object, ndim: int) -> bool:
    """Return whether this is a finite, non-empty array of float64 with `ndim` axes, which needs no further check.

    Scikit-learn takes as long to find that out as a small fit takes.
    """
    if type(value) is not np.ndarray or value.dtype != np.float64 or value.ndim != ndim:
        return False
    return bool(value.size and np.isfinite(value).all())
