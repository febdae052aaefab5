"""The learner that `play_stream` chooses for raw columns: against least squares, and on a real table."""

import jax.numpy as jnp
import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer

from fallline.online import optimistic_omd, play_stream
from fallline.parts.prox import Ball

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.filterwarnings("ignore:64-bit numbers")]

DRAW = np.random.default_rng(0)
ROWS = np.column_stack([DRAW.integers(1990, 2020, 200), 1e3 * DRAW.normal(size=200), np.ones(200)])
Y = ROWS @ [0.5, 2e-3, -1000] + DRAW.normal(size=200)


def squares(w, rows):
    return (rows[0] @ w - rows[1]) ** 2


def test_each_point_is_the_least_squares_fit_of_the_rounds_before_it(x64):
    played = play_stream(squares, np.zeros(3), (ROWS, Y), 1e4)
    for t in (120, 199):
        np.testing.assert_allclose(played.points[t], np.linalg.lstsq(ROWS[:t], Y[:t])[0], rtol=1e-6)
    np.testing.assert_allclose(optimistic_omd(1e4).play(played.state), np.linalg.lstsq(ROWS, Y)[0], rtol=1e-6)


def test_it_stays_in_a_small_ball_and_skips_what_is_not_finite(x64):
    center = np.array([0.0, 1.0, 5.0])
    spoiled = np.where(np.arange(200) == 7, 1e200, Y)
    played = play_stream(squares, np.zeros(3), (ROWS, spoiled), Ball(100.0, center))
    distances = np.linalg.norm(played.points - center, axis=1)
    assert played.skipped == 1 and distances.max() <= 100 + 1e-9 and distances[-1] == pytest.approx(100)
    slope = np.delete(ROWS * (ROWS @ played.x - Y)[:, None], [7, 199], axis=0).sum(axis=0)
    outward = played.x - center
    np.testing.assert_allclose(slope / np.linalg.norm(slope), -outward / 100, atol=1e-4)


def test_logistic_regression_on_raw_measurements():
    X, y = load_breast_cancer(return_X_y=True)
    data = np.column_stack([X, np.ones(len(X))]), 2.0 * y - 1
    played = play_stream(lambda w, row: jnp.logaddexp(0, -row[1] * (row[0] @ w)), np.zeros(31), data, 100.0)
    assert played.success and played.losses.mean() < 0.2
