"""The regressor against statsmodels' least squares."""

import numpy as np
import pytest
from scipy import stats
from sklearn.utils.estimator_checks import check_estimator
from statsmodels.regression.linear_model import OLS

from fallline import InputError
from fallline.inference import ConfidenceRegressor

X = np.random.default_rng(0).normal(2, size=(14, 3))
Y = X @ [1, -2, 0.5] + np.random.default_rng(1).normal(size=14)
DESIGN = np.column_stack([np.ones(14), X])
PEER = OLS(Y[:9], DESIGN[:9]).fit()


@pytest.mark.parametrize("rows", [X, X * [1e-9, 1, 1e9], np.column_stack([X, X.sum(1), np.full(14, 0.1)])])
def test_intervals_in_any_units_and_with_columns_that_add_nothing(rows):
    fit = ConfidenceRegressor([0.5, 0.9]).fit(rows[:9], Y[:9])
    middle, ends = fit.predict_interval(rows[9:])
    np.testing.assert_allclose(ends[..., 1], PEER.get_prediction(DESIGN[9:]).conf_int(obs=True, alpha=0.1))
    np.testing.assert_allclose(middle, rows[9:] @ fit.coef_ + fit.intercept_)


def test_rows_of_a_total_share_their_coefficients():
    total = ConfidenceRegressor().fit(X[:9], Y[:9]).predict_distribution(X[9:]).total()
    row = DESIGN[9:].sum(0)
    law = stats.t(5, row @ PEER.params, np.sqrt(5 * PEER.scale + row @ PEER.cov_params() @ row))
    np.testing.assert_allclose(law.cdf(total.interval()), [0.05, 0.95], atol=0.005)


def test_too_few_rows():
    with pytest.raises(InputError, match="4 samples for 4 coefficients"):
        ConfidenceRegressor().fit(X[:4], Y[:4])


@pytest.mark.extended
@pytest.mark.slow
def test_scikit_learn_accepts_it():
    check_estimator(ConfidenceRegressor(), on_skip=None)


@pytest.mark.parametrize("column", [np.zeros(14), X.sum(1)])
def test_a_direction_that_the_fit_never_saw_is_warned_of(column):
    fit = ConfidenceRegressor().fit(rows := np.column_stack([X, column]), Y)
    rows[5, -1] += 1
    with pytest.warns(UserWarning, match="1 of the rows, such as row 5"):
        fit.predict_interval(rows)
