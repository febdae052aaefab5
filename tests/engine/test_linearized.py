"""Products with the Hessian from a stored linearization, and where they fall back."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline._engine.problem import compiled, linearized

X = np.array([0.3, -1.0, 2.0])
V = np.array([1.0, 2.0, -0.5])


def sum_exponentials(rates, x):
    return jnp.exp(rates * x).sum()[None]


def sum_cubes(rates, x):
    return (rates * x**3).sum()[None]


def sum_exponentials_in_a_loop(rates, x):
    """Without a reverse mode."""

    def add(state):
        return state[0] + 1, state[1] + jnp.exp(rates * x)[state[0]]

    return jax.lax.while_loop(lambda state: state[0] < len(x), add, (0, 0.0))[1][None]


def multiply(output, rates, x):
    bound = np.full(3, np.inf)
    function = compiled.Compiled(output, rates, x, 1, -bound, bound, is_scalar=True)
    product = function.products(x, np.array([2.0]))
    return product(V), function


@pytest.fixture(autouse=True)
def linearize_small_problems(monkeypatch):
    monkeypatch.setattr(compiled, "MIN_WORK_TO_LINEARIZE", 0)
    with jax.enable_x64(True):
        yield


def test_each_point_and_each_data_set_has_its_own_linearization():
    for rates, x in [(np.ones(3), X), (np.ones(3), -X), (np.arange(3.0), X)]:
        image, function = multiply(sum_exponentials, rates, x)
        assert image == pytest.approx(2 * rates**2 * np.exp(rates * x) * V, rel=1e-13)
        assert function.num_products == 1
        assert not function._derivatives


def test_a_function_without_reverse_mode_still_has_products():
    image, _ = multiply(sum_exponentials_in_a_loop, np.ones(3), X)
    assert image == pytest.approx(2 * np.exp(X) * V, rel=1e-13)


def test_large_intermediate_arrays_are_not_stored(monkeypatch):
    monkeypatch.setattr(linearized, "_MAX_STORED_BYTES", 8)
    image, function = multiply(sum_cubes, np.ones(3), X)
    assert image == pytest.approx(12 * X * V, rel=1e-13)
    assert function._derivatives
