"""The verdict on the end of a run with a given solver."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.solvers.nearby import NearbySearch

ROWS = np.random.default_rng(0).normal(size=(40, 2))
Y = 30 * (ROWS @ [1.0, -2.0] + np.sin(np.arange(40.0)))
YEARS = np.column_stack([2020 + 3 * ROWS[:, 0], 1e-4 * ROWS[:, 1], np.ones(40)])
BEST = np.linalg.lstsq(YEARS, Y, rcond=0)[0]


def in_years(w):
    return np.mean((YEARS @ w - Y) ** 2)


def is_least(function, x):
    x = np.array(x, float)
    return NearbySearch(function, x, function(x), 0.03 * abs(function(x))).finds_no_lower_point()


def test_the_search_follows_a_valley_in_which_no_coordinate_gains():
    stuck = np.array([0, *np.linalg.lstsq(YEARS[:, 1:], Y, rcond=0)[0]])
    assert in_years(stuck) > 2 * in_years(BEST)
    assert is_least(in_years, BEST)
    assert not is_least(in_years, stuck)


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: 1 + x @ x, True),
        (lambda x: 1 + x[0] ** 2, True),
        (lambda x: 1 + max(x[0], 0) + x[1] ** 2, True),
        (lambda x: 1 + x @ x + 3 * x[0] * x[1], False),
        (lambda x: 1 + x[0] ** 2 + 1e-9 * x[1], False),
    ],
    ids=["bowl", "flat", "bound", "saddle", "slight slope"],
)
def test_the_search_at_the_origin(function, expected):
    assert is_least(function, [0, 0]) is expected


def squares(w, rows):
    return ((rows @ w - Y) ** 2).mean() / 2


def descend(rows, rate=0.3, **options):
    return fl.minimize(squares, np.zeros(2), fl.optimizer(optax.sgd, learning_rate=rate), args=(rows,), **options)


@pytest.mark.slow
def test_a_run_that_stalls_at_the_minimum_has_converged_unless_the_user_gave_the_rule():
    assert descend(ROWS, stop=fl.gradient_norm(1e-6)).status.name == "stalled"
    found = descend(ROWS, throw=True)
    assert found.status.converged and not found.warnings
    np.testing.assert_allclose(found.x, np.linalg.lstsq(ROWS, Y)[0], rtol=1e-5)


@pytest.mark.slow
def test_the_step_limit_is_a_success_only_near_the_minimum():
    near = descend(ROWS, 0.005)
    far = descend(ROWS * [1, 1e-2])
    assert near.status.name == far.status.name == "step limit"
    assert near.success and not far.success
    assert "column 1" in far.warnings[0]


def test_a_large_constant_and_a_poor_start_do_not_excuse_a_run_that_is_still_falling():
    def valley(x):
        return 1e4 * x[0] ** 2 + (x[1] - 5) ** 2 + 1000

    found = fl.minimize(valley, np.float32([1, 0]), fl.optimizer(optax.sgd, learning_rate=2e-5))
    assert found.x[1] < 1 and not found.success


@pytest.mark.parametrize("size", [2, 6])
@pytest.mark.parametrize("steepness", [100, 1e4])
def test_the_floor_of_a_bent_valley_is_not_least(size, steepness):
    """Rosenbrock's function plus 1: a straight step gains less than 3%, and the way along the valley more than 10%."""

    def valley(x):
        return 1 + np.sum(steepness * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)

    for first, expected in (-0.5, False), (0.0, False), (0.5, False), (1.0, True):
        x = first ** (2.0 ** np.arange(size))
        assert NearbySearch(valley, x, valley(x), 0.03 * valley(x)).finds_no_lower_point() is expected


@pytest.mark.slow
def test_a_plateau_is_no_success():
    """From this initial point the sigmoid is 1 in all years, so that the fit is the mean."""
    years = np.arange(1990.0, 2025.0)
    y = 80 / (1 + np.exp(-0.3 * (years - 2008)))
    found = fl.minimize(
        lambda p: jnp.mean((p[0] * jax.nn.sigmoid(p[1] * (years - p[2])) - y) ** 2),
        np.ones(3, np.float32),
        fl.optimizer(fl.descent.diffgrad),
    )
    assert found.value == pytest.approx(y.var(), rel=1e-3)
    assert not found.success and "plateau" in found.warnings[0]
