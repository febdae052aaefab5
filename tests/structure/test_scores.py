"""Fits of single variables against scikit-learn's; the sums that they make are those of any score."""

import numpy as np
import pytest
from sklearn.linear_model import Lasso as LassoRegression
from sklearn.linear_model import LogisticRegression

from fallline.structure.order import Move
from fallline.structure.scores import LassoScore, LogisticScore, NetworkScore

RNG = np.random.default_rng(0)
TABLE = RNG.standard_normal((200, 5)) @ (np.eye(5) + np.triu(RNG.standard_normal((5, 5)), 1))
TABLE -= TABLE.mean(axis=0)
BITS = RNG.random((200, 5)) < 1 / (1 + np.exp(-TABLE))
OTHERS = np.arange(5) != 4


def test_lasso():
    score = LassoScore(TABLE.T @ TABLE / 200, 0.3)
    expected = LassoRegression(0.3, fit_intercept=False, tol=1e-10).fit(TABLE[:, OTHERS], TABLE[:, 4]).coef_
    found = score.fit(4, OTHERS)
    np.testing.assert_allclose(found.weights[OTHERS], expected, atol=1e-6)
    residual = TABLE[:, 4] - TABLE[:, OTHERS] @ expected
    assert found.loss == pytest.approx(residual @ residual / 400 + 0.3 * np.sum(np.abs(expected)))


@pytest.mark.extended
@pytest.mark.slow
def test_logistic():
    found = LogisticScore(BITS).fit(4, OTHERS)
    model = LogisticRegression(alpha=200 * 1e-3, tol=1e-8).fit(BITS[:, OTHERS], BITS[:, 4])
    np.testing.assert_allclose(found.weights[OTHERS], model.coef_[0], atol=1e-4)
    chances = model.predict_proba(BITS[:, OTHERS])[np.arange(200), BITS[:, 4].astype(int)]
    assert found.error == pytest.approx(-np.mean(np.log(chances)), rel=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_networks_see_what_lines_do_not():
    x = np.linspace(-2, 2, 100)
    table = np.stack([x, x**2 - np.mean(x**2)], axis=1)
    alone, pair = (NetworkScore(table).fit(1, np.array([linked, False])) for linked in (False, True))
    assert alone.error == pytest.approx(np.var(table[:, 1]) / 2, rel=0.01)
    assert pair.error < 0.15 * alone.error and pair.weights[0] > 1 and pair.weights[1] == 0


@pytest.mark.extended
@pytest.mark.slow
def test_the_sum_over_an_order():
    score = LassoScore(TABLE.T @ TABLE / 200, 0.3)
    order = np.array([2, 0, 4, 1, 3])
    others = order[order != 4]
    expected = [score.loss(np.insert(others, place, 4)) for place in range(5)]
    np.testing.assert_allclose(score.places(order, 4), expected)
    moved = np.array([2, 1, 4, 0, 3])
    changes = score.changes(order, [Move(1, np.array([3, 2, 1])), Move(0, np.array([0, 1]))])
    np.testing.assert_allclose(changes, [score.loss(moved) - score.loss(order), 0], atol=1e-12)
