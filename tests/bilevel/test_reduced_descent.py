"""The default of both solvers where the lower level can be solved."""

import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, bilevel_penalty, bo_rep
from fallline.bilevel._reduced_descent import try_reduced_descent
from fallline.parts.prox import Box

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_ridge_penalties_of_collinear_columns_are_as_good_as_a_grid():
    random = np.random.default_rng(0)
    X = 3 * random.normal(size=(200, 1)) + 0.1 * random.normal(size=(200, 70))
    y = X[:, :35] @ random.normal(size=35) + 0.3 * random.normal(size=200)
    kinds = np.arange(70) // 35

    def upper(logs, w):
        return jnp.mean((X[100:] @ w - y[100:]) ** 2)

    def lower(logs, w):
        return jnp.mean((X[:100] @ w - y[:100]) ** 2) + jnp.exp(logs)[kinds] @ w**2

    def error(logs):
        w = np.linalg.solve(X[:100].T @ X[:100] + 100 * np.diag(np.exp(logs)[kinds]), X[:100].T @ y[:100])
        return np.mean((X[100:] @ w - y[100:]) ** 2)

    found = fl.minimize(Bilevel(upper, lower), (np.zeros(2), np.zeros(70)), bilevel_penalty())
    assert found.status.converged
    assert error(found.x[0]) <= 1.001 * min(map(error, itertools.product(range(-12, 5), repeat=2)))


@pytest.mark.extended
def test_a_bound_a_large_lower_level_and_a_checkpoint(tmp_path):
    """The lower level gives y = log x."""
    problem = Bilevel(
        lambda x, y: jnp.mean((y - jnp.array([0.5, 3.0])) ** 2),
        lambda x, y: jnp.sum(jnp.exp(y) - x * y),
        x_set=Box(0.1, 5.0),
    )
    start = np.ones(2), np.full((600, 2), -3.0)
    fl.minimize(problem, start, bo_rep(), steps=3, checkpoint=tmp_path)
    found = fl.minimize(problem, start, bo_rep(), checkpoint=tmp_path)
    assert found.status.converged
    np.testing.assert_allclose(found.x[0], [np.exp(0.5), 5], rtol=3e-3)
    np.testing.assert_array_equal(found.x[0], fl.minimize(problem, start, bo_rep()).x[0])


@pytest.mark.parametrize(
    "lower", [lambda x, y: (y.sum() - x) ** 2, lambda x, y: jnp.sum(y**2 + x * abs(y))], ids=["flat", "kinked"]
)
def test_other_lower_levels_keep_the_papers_steps(lower):
    problem = Bilevel(lambda x, y: y @ y, lower)
    assert try_reduced_descent(bilevel_penalty(), problem, (jnp.ones(()), jnp.array([0.3, 2.0]))) is None
