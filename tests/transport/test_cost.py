"""Sums, products and the largest entries of exp(u_i + v_j − C_ij), in blocks, against the whole matrix in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.transport import blocks, costs

RNG = np.random.default_rng(0)
X = RNG.normal(size=(23, 2))
Y = RNG.normal(size=(17, 2)) + 5
C = np.sum((X[:, None] - Y) ** 2, axis=-1)
U = RNG.normal(size=23) + 40
V = RNG.normal(size=17)
W = RNG.normal(size=(17, 2))
P = np.exp(U[:, None] + V - C)


def squares(x, y):
    return jnp.sum((x - y) ** 2)


@pytest.fixture
def small_blocks(monkeypatch):
    """Blocks of 5 rows, of which the last has 3 new ones."""
    monkeypatch.setattr("fallline.transport.cost.MAX_SINGLE_BLOCK_ENTRIES", 1)
    monkeypatch.setitem(blocks._BLOCK_SIZE_BY_BACKEND, "cpu", 5 * 17)
    jax.clear_caches()
    yield
    jax.clear_caches()


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("given", [(X, Y), (X, Y, squares), (C,)], ids=["points", "function", "matrix"])
def test_blocks(given, x64, small_blocks):
    cost = costs(*given)
    np.testing.assert_allclose(cost.log_sums(V), np.log(P.sum(axis=1)) - U)
    np.testing.assert_allclose(cost.T.log_sums(U), np.log(P.sum(axis=0)) - V)
    for found, expected in zip(cost.sums(U, V), (P.sum(axis=1), P.sum(axis=0)), strict=True):
        np.testing.assert_allclose(found, expected)
    if len(given) == 2:
        np.testing.assert_allclose(cost.product(U, V, W), P @ W)
        np.testing.assert_allclose(cost.total(U, V), [np.sum(P * C), np.sum(P)])
        np.testing.assert_allclose(cost.spread(), np.ptp(C))
        values, places = cost.largest(V, 4)
        np.testing.assert_array_equal(places, np.argsort(C - V, axis=1)[:, :4])
        np.testing.assert_allclose(values, np.take_along_axis(V - C, np.asarray(places), axis=1))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("off", [0.3, 2000.0, -2000.0])
def test_balanced_from_any_guess(off, x64):
    a = np.linspace(1, 2, 23)
    u, columns = costs(X, Y).balanced(V, a, U + off)
    plan = P * (a / P.sum(axis=1))[:, None]
    np.testing.assert_allclose(u, np.log(a / P.sum(axis=1)) + U)
    np.testing.assert_allclose(columns, plan.sum(axis=0))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ((X, Y[:, :1]), "y: got float.*expected points of 2 coordinates"),
        ((X, Y, lambda x, y: x), "cost: got float.*a real number for two points"),
        ((X, Y, 3), "cost: got 3"),
        ((X[0],), "cost: got .*matrix of shape"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(InputError, match=message):
        costs(*given)
