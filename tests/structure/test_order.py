"""The loss of an order against regressions one by one."""

import numpy as np
import pytest

from fallline import InputError
from fallline.structure import OrderLoss
from fallline.structure.order import Move

RNG = np.random.default_rng(0)
TABLE = RNG.standard_normal((50, 6)) @ RNG.standard_normal((6, 6))
TABLE -= TABLE.mean(axis=0)
SCORE = OrderLoss(TABLE.T @ TABLE / 50)
ORDER = np.array([3, 0, 5, 1, 4, 2])


def regressed(order):
    """Q(W) and W by least squares, column by column."""
    weights = np.zeros((6, 6))
    for place, j in enumerate(order):
        before = order[:place]
        weights[before, j] = np.linalg.lstsq(TABLE[:, before], TABLE[:, j], rcond=None)[0]
    return np.sum((TABLE - TABLE @ weights) ** 2) / 100, weights


def test_loss_and_weights_are_those_of_regressions():
    loss, weights = regressed(ORDER)
    assert SCORE.loss(ORDER) == pytest.approx(loss, rel=1e-12)
    np.testing.assert_allclose(SCORE.weights(ORDER), weights, atol=1e-10)
    residuals = TABLE - TABLE @ weights
    np.testing.assert_allclose(SCORE.errors(ORDER), np.sum(residuals**2, axis=0) / 100)
    np.testing.assert_allclose(SCORE.slopes(ORDER), np.abs(TABLE.T @ residuals) / 50, atol=1e-10)


@pytest.mark.extended
@pytest.mark.slow
def test_weights_by_chance():
    """The share of tables without any relation whose weights reach the threshold."""
    tables = RNG.standard_normal((500, 20, 4))
    order = np.arange(4)
    found = 0
    expected = 0.0
    for table in tables - tables.mean(axis=1, keepdims=True):
        score = OrderLoss(table.T @ table / 20)
        found += np.sum(np.abs(score.weights(order)) >= 0.3)
        expected += score.by_chance(order, 20, 0.3)
    assert found == pytest.approx(expected, rel=0.1)


def test_every_place_of_a_variable():
    others = ORDER[ORDER != 5]
    expected = [regressed(np.insert(others, place, 5))[0] for place in range(6)]
    np.testing.assert_allclose(SCORE.places(ORDER, 5), expected, rtol=1e-12)


def test_moves_change_their_interval_only():
    moves = [Move(1, np.array([3, 2, 1])), Move(0, np.array([1, 2, 3, 4, 5, 0])), Move(4, np.array([5, 4]))]
    expected = []
    for first, places in moves:
        moved = ORDER.copy()
        moved[first : first + len(places)] = ORDER[places]
        expected.append(regressed(moved)[0] - regressed(ORDER)[0])
    np.testing.assert_allclose(SCORE.changes(ORDER, moves), expected, rtol=1e-9)


@pytest.mark.parametrize("order", [[0, 1, 2], [0, 0, 1, 2, 3, 4], "zebra", np.arange(6.0)])
def test_no_order(order):
    with pytest.raises(InputError, match="order: got .* from 0 to 5, each once"):
        SCORE.loss(order)


@pytest.mark.parametrize("covariance", [[[1, 2], [0, 1]], [[1, 1], [1, 1]], [[1, 0]], [[0]], "zebra"])
def test_no_covariance(covariance):
    with pytest.raises(InputError, match="covariance: got .* expected a covariance matrix"):
        OrderLoss(covariance)
