"""Plans and their derivatives: a closed form, dense matrices, finite differences."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.transport import Plan, costs, sinkhorn

RNG = np.random.default_rng(0)
X = RNG.normal(size=(9, 2))
Y = RNG.normal(size=(6, 2)) + 0.3
D = RNG.normal(size=(9, 2))
W = RNG.normal(size=(6, 2))


def solved(x, a=None):
    return sinkhorn(costs(x, Y), a, eta=3.0, tolerance=1e-13, steps=10_000)


def test_two_points(x64):
    """P = (½ − p, p; p, ½ − p) with p/(½ − p) = exp(−η)."""
    plan = sinkhorn(costs([[0.0, 1.0], [1.0, 0.0]]), eta=2.0, tolerance=1e-13)
    p = 0.5 / (1 + np.exp(2.0))
    dense = np.array([[0.5 - p, p], [p, 0.5 - p]])
    np.testing.assert_allclose(plan.dense(), dense, rtol=1e-12)
    np.testing.assert_allclose(plan.cost, 2 * p, rtol=1e-12)
    np.testing.assert_allclose(plan.value, 2 * p + np.sum(dense * np.log(dense)) / 2, rtol=1e-12)
    assert plan.marginal_error < 1e-12


def test_what_a_plan_does(x64):
    plan = solved(X)
    dense = np.asarray(plan.dense())
    np.testing.assert_allclose(plan.apply(W), dense @ W)
    np.testing.assert_allclose(plan.T.apply(X), dense.T @ X)
    np.testing.assert_allclose(plan.move(), dense @ Y / dense.sum(axis=1, keepdims=True))
    np.testing.assert_allclose(plan.move(X[:2], targets=W[:, 0]), (dense @ W[:, 0] / dense.sum(axis=1))[:2])
    largest = plan.largest(5).toarray()
    np.testing.assert_allclose(np.sort(largest[largest > 0]), np.sort(dense.ravel())[-5:])
    np.testing.assert_allclose(largest[largest > 0], dense[largest > 0])


FUNCTIONS = {
    "value": lambda x: solved(x).value,
    "cost": lambda x: solved(x).cost,
    "plan": lambda x: jnp.sum(solved(x).apply(W) ** 2),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("name", FUNCTIONS)
def test_derivatives_in_points(name, x64):
    f = jax.jit(jax.value_and_grad(FUNCTIONS[name]))
    step = 1e-5
    expected = (f(X + step * D)[0] - f(X - step * D)[0]) / (2 * step)
    np.testing.assert_allclose(jnp.vdot(f(X)[1], D), expected, rtol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
def test_second_derivative(x64):
    slope = jax.jit(jax.grad(FUNCTIONS["value"]))
    step = 1e-5
    expected = (slope(X + step * D) - slope(X - step * D)) / (2 * step)
    np.testing.assert_allclose(jax.jvp(slope, (X,), (D,))[1], expected, atol=1e-7)


@pytest.mark.extended
@pytest.mark.slow
def test_derivative_in_weights(x64):
    a = np.full(9, 1 / 9)
    change = 1e-6 * (D[:, 0] - D[:, 0].mean())
    f = jax.jit(jax.value_and_grad(lambda a: solved(X, a).cost))
    expected = (f(a + change)[0] - f(a - change)[0]) / 2
    np.testing.assert_allclose(jnp.vdot(f(a)[1], change), expected, rtol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_many_at_once_and_a_start():
    tasks = np.stack([X, X[::-1] * 2]).astype(np.float32)
    together = jax.jit(jax.vmap(lambda x: sinkhorn(costs(x, Y), eta=1.0, tolerance=1e-5).value))(tasks)
    for value, x in zip(together, tasks, strict=True):
        plan = sinkhorn(costs(x, Y), eta=1.0, tolerance=1e-5)
        np.testing.assert_allclose(value, plan.value, rtol=1e-5)
    again = sinkhorn(costs(tasks[1], Y), eta=1.0, x0=plan, steps=1)
    assert again.marginal_error < 1e-4


@pytest.mark.extended
@pytest.mark.slow
def test_a_plan_that_is_too_large():
    many = jnp.zeros(10_000_000)
    cost = costs(np.zeros((10_000_000, 1), np.float32), np.zeros((10_000_000, 1), np.float32))
    with pytest.raises(InputError, match="takes 400 TB.*use apply"):
        Plan(cost, many, many, many, many, jnp.ones(())).dense()


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"a": np.zeros(9)}, "a: got an entry 0"),
        ({"a": np.ones(8)}, "a: got float"),
        ({"a": np.ones(9), "b": np.ones(6)}, "b: got a total of 6; expected that of a, 9"),
        ({"eta": 0.0}, "eta: got 0"),
    ],
)
def test_bad_input(options, message):
    with pytest.raises(InputError, match=message):
        sinkhorn(costs(X, Y), **{"eta": 1.0, **options})


def test_a_start_at_the_solution_takes_no_step(x64):
    plan = solved(X)
    assert plan.steps > 0 and sinkhorn(costs(X, Y), eta=3.0, x0=plan, tolerance=1e-10).steps == 0
