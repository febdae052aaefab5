"""A loss that falls without bound ends soon and names the variables that run away. A dead component is revived."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from sklearn import datasets

import fallline as fl
from fallline._engine import plan

pytestmark = pytest.mark.usefixtures("x64")

WITH_OUTLIER = np.r_[np.random.default_rng(0).normal(size=60), 6.3][:, None]
START = {"mean": np.array([[0.0], [5.0]]), "spread": np.zeros((2, 1)), "weight": np.zeros(2)}


@pytest.fixture
def costly_hessians(monkeypatch):
    monkeypatch.setattr(plan.CostJudge, "_is_cheap", staticmethod(lambda _: False))


def mixture(p, rows=WITH_OUTLIER):
    scale = jnp.exp(p["spread"])
    densities = -(((rows[:, None] - p["mean"]) / scale) ** 2 / 2 + jnp.log(scale)).sum(2)
    return -jax.nn.logsumexp(densities + jax.nn.log_softmax(p["weight"]), 1).mean()


@pytest.mark.may_diverge
def test_a_component_on_an_outlier_is_named():
    found = fl.minimize(mixture, START)
    assert not found.success and "no finite minimum" in found.status.cause and "with spread[1,0] " in found.status.cause


@pytest.mark.may_diverge
def test_a_scale_that_shrinks_is_named_too():
    found = fl.minimize(lambda p: mixture(p | {"spread": jnp.log(p["spread"])}), START | {"spread": np.ones((2, 1))})
    assert not found.success and "with spread[1,0] " in found.status.cause


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_a_descent_onto_repeated_values_ends_soon_also_without_a_certificate(dtype):
    rows = (20 * datasets.load_diabetes().data).astype(dtype)  # Columns 1 and 7 repeat a few values.
    start = {"mean": rows[:3], "spread": -np.ones((3, 10), dtype), "weight": np.zeros(3, dtype)}
    with pytest.warns(UserWarning, match=r"no finite minimum.*spread\[\d,[17]\]"):
        found = fl.minimize(mixture, start, args=(rows,), certify=False)
    assert not found.success and found.steps < 400


def test_a_restart_does_not_trade_a_flat_minimum_for_a_collapse():
    """The softmax makes the minimum flat, and its restarts shrink a component onto a rounded value."""
    random = np.random.default_rng(2)
    rows = np.round(np.r_[random.normal(0, 1, 30), random.normal(4, 1, 20)], 1)[:, None]
    start = {"mean": np.array([[-1.0], [2], [5]]), "spread": np.zeros((3, 1)), "weight": np.zeros(3)}
    found = fl.minimize(mixture, start, args=(rows,))
    assert found.success and found.x["spread"].min() > -5


def test_a_narrow_minimum_is_no_collapse(costly_hessians):
    noise = 1e-6 * WITH_OUTLIER[:, 0]
    found = fl.minimize(lambda p: jnp.mean((3 + noise - p[0]) ** 2) * jnp.exp(-2 * p[1]) / 2 + p[1], np.zeros(2))
    assert found.success and np.exp(found.x[1]) == pytest.approx(noise.std(), rel=1e-3)


def test_a_ray_without_a_limit_is_named():
    found = fl.minimize(lambda x: (x[0] - 1) ** 2 - jnp.log1p(x[1] ** 2), np.ones(2))
    assert not found.success and "x[1] growing without bound" in found.certificate.reason


@pytest.mark.slow
def test_an_asymptote_is_named_under_a_constraint():
    found = fl.minimize(lambda x: x[:2] @ x[:2] + jnp.exp(-x[2]), np.zeros(3), constraints=lambda x: x[0] + x[1] - 1)
    assert found.success and "x[2] → +inf" in found.certificate.reason


def test_a_dead_variable_gets_a_second_start(costly_hessians):
    """While x₀ < 1, the bump at x₁ = 0 is a hill that pushes x₁ far away. At x₀ = 3 it is a well."""

    def loss(x):
        return 1e-3 * (x[0] - 3) ** 2 + 2 - jnp.tanh(20 * (x[0] - 1)) * jnp.exp(-((20 * x[1]) ** 2))

    start = np.array([0.0, 0.02])
    assert fl.minimize(loss, start, certify=False).value == pytest.approx(2)
    assert fl.minimize(loss, start).value == pytest.approx(1)
