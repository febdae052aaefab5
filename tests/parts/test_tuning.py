"""Defaults that `minimize` measures: against known Hessians and minima, and what must stay as in the papers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.optimize import minimize

import fallline as fl
from fallline.blackbox import consensus_based_optimization, simulator
from fallline.core.running import loop
from fallline.descent import diffgrad
from fallline.parts.tuning.bowl import measured_bowl

DRAW = np.random.default_rng(0)
PLAIN = np.column_stack([DRAW.normal(size=(100, 4)), np.ones(100)])
ROWS = PLAIN * [3, 1e3, 1e-2, 1, 1] + [2020, 0, 0, 5, 0]
SCORES = PLAIN @ [1.0, -1.0, 0.5, 0.0, 0.3]
Y = SCORES + DRAW.normal(size=100)
LABELS = np.sign(SCORES + DRAW.logistic(size=100))
EPS = float(np.finfo(np.float32).eps)
X0 = np.zeros(5, "f")


def squares(rows, has_gradient=True):
    def oracle(w):
        residuals = np.float32(rows) @ np.float32(w) - np.float32(Y)
        return float(np.mean(residuals**2) / 2), rows.T @ residuals / len(Y) if has_gradient else None

    return oracle


@pytest.mark.parametrize("has_gradient", [True, False])
def test_the_bowl_of_a_regression_on_years_in_32_bits(has_gradient):
    bowl = measured_bowl(squares(ROWS, has_gradient), np.zeros(5), EPS, is_global=True)
    np.testing.assert_allclose(np.linalg.svd(ROWS @ bowl.matrix / 10, compute_uv=False), 1, atol=0.02)
    assert bowl.distance == pytest.approx(np.linalg.norm(PLAIN @ np.linalg.lstsq(PLAIN, Y)[0]) / 10, rel=0.02)


def test_directions_without_curvature_are_not_stretched():
    rows = np.column_stack([PLAIN, PLAIN[:, 0] + PLAIN[:, 1], np.zeros(100)])
    bowl = measured_bowl(squares(rows), np.zeros(7), EPS)
    np.testing.assert_allclose(np.linalg.svd(rows @ bowl.matrix / 10, compute_uv=False)[:5], 1, atol=0.02)
    assert np.linalg.cond(bowl.matrix) < 20


@pytest.mark.parametrize(
    "function",
    [
        lambda x: 1.0,
        lambda x: x.sum(),
        lambda x: np.nan,
        lambda x: x[0] ** 2 - x[1] ** 2,
        lambda x: np.sum((x - 2.1) ** 2 + 10 * (1 - np.cos(2 * np.pi * (x - 2.1)))),
    ],
    ids=["constant", "linear", "undefined", "saddle", "many minima"],
)
def test_what_is_no_bowl(function):
    assert measured_bowl(lambda x: (function(x), None), np.zeros(2), EPS, is_global=True) is None


def logistic(w, rows):
    return jnp.mean(jnp.logaddexp(0, -LABELS * (rows @ w)))


def cauchy(w, rows):
    return jnp.mean(jnp.log1p((rows @ w - Y) ** 2 / 4))


def run(loss=logistic, solver=None, **options):
    return fl.minimize(loss, X0, solver or fl.optimizer(diffgrad), args=(np.float32(ROWS),), **options)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("loss", [logistic, cauchy])
def test_other_losses_end_at_their_minimum_in_the_users_units(loss):
    both = jax.jit(jax.value_and_grad(loss))
    least = minimize(lambda w: [np.float64(a) for a in both(w, PLAIN)], np.zeros(5), jac=True).fun
    found = run(loss)
    assert found.success and not found.warnings
    assert float(found.value) == pytest.approx(least, rel=1e-3) == float(loss(found.x, ROWS))
    value, gradient = both(X0, ROWS)
    assert found.history["value"][0] == pytest.approx(float(value), rel=1e-6)
    assert found.history["gradient_norm"][0] == pytest.approx(np.linalg.norm(gradient), rel=1e-3)


@pytest.mark.slow
def test_a_small_gradient_in_the_users_units_is_no_convergence():
    found = fl.minimize(lambda x: jnp.sum((1e-8 * x - 1) ** 2), np.zeros(2, "f"), fl.optimizer(diffgrad))
    np.testing.assert_allclose(found.x, 1e8, rtol=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("update", [diffgrad(1e-3), optax.chain(diffgrad())], ids=["given", "chained"])
def test_a_given_learning_rate_and_a_chain_take_the_papers_steps(update):
    found = run(solver=fl.optimizer(update), steps=1)
    first = jax.grad(logistic)(X0, ROWS)
    np.testing.assert_allclose(found.x, -1e-3 * np.sign(first) * jax.nn.sigmoid(jnp.abs(first)), rtol=1e-3)
    assert found.calls.as_dict() == {"gradient": 2}


@pytest.mark.slow
def test_checkpoints_continue_as_they_began(tmp_path):
    run(steps=5, checkpoint=tmp_path / "tuned")
    resumed = run(steps=9, checkpoint=tmp_path / "tuned")
    unbroken = run(steps=9)
    np.testing.assert_array_equal(resumed.x, unbroken.x)
    np.testing.assert_array_equal(fl.read_checkpoint(tmp_path / "tuned").x, unbroken.x)
    assert resumed.calls.as_dict() == unbroken.calls.as_dict()

    untuned = logistic, X0, fl.optimizer(diffgrad)
    loop.run(*untuned, args=(np.float32(ROWS),), steps=5, checkpoint=tmp_path / "old")
    expected = loop.run(*untuned, args=(np.float32(ROWS),), steps=9)
    np.testing.assert_array_equal(run(steps=9, checkpoint=tmp_path / "old").x, expected.x)

    fl.save(tmp_path / "solution", unbroken)
    np.testing.assert_array_equal(fl.load(tmp_path / "solution").x, unbroken.x)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("function", [lambda x: jnp.sum((x - 300) ** 2), lambda x: jnp.sum(jnp.cos(x))])
def test_the_measurement_is_counted_and_particles_are_in_the_users_units(function):
    seen = []

    def counted(x):
        jax.debug.callback(seen.append, x)
        return function(x)

    found = fl.minimize(simulator(counted), np.ones(2, "f"), consensus_based_optimization(), steps=100, key=0)
    jax.effects_barrier()
    assert found.calls.value == len(seen) > 1 + 100 * 51
    np.testing.assert_allclose(np.median(found.state.particles, axis=0), found.x, rtol=1e-2)
