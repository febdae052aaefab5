"""The problem of two levels: its oracles against closed forms, its samples, models as points, and bad input."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, bilevel_penalty
from fallline.bilevel.problem import estimate_max_curvature
from fallline.parts.prox import L1, Box

DRAW = np.random.default_rng(0)
ROWS = DRAW.standard_normal((12, 3))
TARGETS = DRAW.standard_normal(12)
X, Y, V = DRAW.standard_normal((3, 3))


def upper(x, y):
    return jnp.sum((y - 1) ** 2) + x @ y


def ridge(x, y, batch):
    """Least squares with a penalty exp(x_i) for each weight."""
    rows, targets = batch
    return 0.5 * jnp.mean((rows @ y - targets) ** 2) + 0.5 * jnp.sum(jnp.exp(x) * y**2)


@eqx.filter_jit
def asked(problem, x, y, v):
    """All oracles at once, which compile together."""
    data = problem.lower_data
    largest = estimate_max_curvature(lambda y: problem.lower_gradient(x, y, data)[1], y)[0]
    return problem.lower_gradient(x, y, data), problem.lower_product(x, y, v, data), problem.measure((x, y)), largest


@pytest.mark.slow
def test_oracles_are_the_derivatives(x64):
    problem = Bilevel(upper, ridge, lower_data=(ROWS, TARGETS))
    gradient, product, measures, largest = asked(problem, X, Y, V)
    gram = ROWS.T @ ROWS / 12 + np.diag(np.exp(X))
    slope = gram @ Y - ROWS.T @ TARGETS / 12
    np.testing.assert_allclose(gradient, (np.exp(X) * Y**2 / 2, slope))
    np.testing.assert_allclose(product, (np.exp(X) * Y * V, gram @ V))
    np.testing.assert_allclose(measures["value"], np.sum((Y - 1) ** 2) + X @ Y)
    np.testing.assert_allclose(measures["lower_gradient_norm"], np.linalg.norm(slope))
    np.testing.assert_allclose(largest, np.linalg.norm(gram, 2), rtol=0.05)


@pytest.mark.slow
def test_a_bound_that_holds_y_counts_as_solved(x64):
    problem = Bilevel(upper, lambda x, y: jnp.sum(y), y_set=Box(0.0, 1.0))
    assert float(problem.lower_gradient_norm((X, np.zeros(3)))) == 0
    np.testing.assert_allclose(problem.lower_gradient_norm((X, np.array([0.5, 0.0, 0.0]))), 0.5)


@pytest.mark.slow
def test_a_key_names_a_sample(x64):
    problem = Bilevel(upper, ridge, lower_data=(ROWS, TARGETS), batch_size=5)
    first, second = jax.random.split(jax.random.key(0))
    rows, targets = problem.lower_sample(first)
    assert rows.shape == (5, 3) and all(row in ROWS for row in np.asarray(rows))
    np.testing.assert_array_equal(rows, problem.lower_sample(first)[0])
    assert not np.array_equal(rows, problem.lower_sample(second)[0])
    assert problem.upper_sample(first) is None
    whole = Bilevel(upper, ridge, lower_data=(ROWS, TARGETS), batch_size=12)
    np.testing.assert_array_equal(whole.lower_sample(first)[0], ROWS)


@pytest.mark.extended
@pytest.mark.slow
def test_y_may_be_a_model(x32):
    model = eqx.nn.Linear(3, "scalar", key=jax.random.key(0))
    rows = ROWS.astype(np.float32)
    targets = TARGETS.astype(np.float32)

    def loss(x, model, batch):
        return jnp.mean((jax.vmap(model)(batch[0]) - batch[1]) ** 2) + jnp.exp(x) * jnp.sum(model.weight**2)

    def held_out(x, model, batch):
        return jnp.mean((jax.vmap(model)(batch[0]) - batch[1]) ** 2)

    problem = Bilevel(held_out, loss, upper_data=(rows[6:], targets[6:]), lower_data=(rows[:6], targets[:6]))
    solver = bilevel_penalty(0.1, lower_step_size=0.1)
    found = fl.minimize(problem, (np.zeros((), np.float32), model), solver, steps=20)
    assert isinstance(found.x[1], eqx.nn.Linear)
    assert float(found.value) < float(found.history["value"][0])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"upper": 3}, "upper: got 3; expected a function upper(x, y) -> scalar"),
        ({"lower_data": np.zeros((0, 2))}, "lower_data: got float64[0,2]; expected arrays that share one leading axis"),
        (
            {"upper_data": (np.ones(3), np.ones(4))},
            "upper_data: got float64[3], float64[4]; expected arrays that share",
        ),
        ({"batch_size": 3}, "batch_size: got 3; expected None where neither level has data"),
        ({"y_set": L1(1.0)}, "y_set: got L1; expected a set with a projection"),
        ({"x_set": Box}, "x_set: got the class Box; expected a set with a projection"),
    ],
)
def test_bad_problems_are_refused(x64, options, message):
    with pytest.raises(fl.InputError) as refusal:
        Bilevel(**{"upper": upper, "lower": upper, **options})
    assert str(refusal.value).startswith(message)


@pytest.mark.parametrize(
    ("start", "lower", "message"),
    [
        ((0.0, 0.0), upper, "x0: got float64[2]; expected a pair (x, y)"),
        (np.zeros(3), upper, "x0: got float64[3]; expected a pair (x, y)"),
        ((X, Y), lambda x, y: x * y, "lower: got a function returning float64[3]; expected a real scalar"),
        ((X, Y), lambda x: 0.0, "lower: got Bilevel(upper), which fails at x0 with TypeError"),
    ],
)
def test_bad_runs_are_refused_before_anything_compiles(x64, start, lower, message):
    with pytest.raises(fl.InputError) as refusal:
        fl.minimize(Bilevel(upper, lower), start, bilevel_penalty())
    assert str(refusal.value).startswith(message)
