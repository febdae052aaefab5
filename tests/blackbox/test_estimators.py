"""Estimates of derivatives from values: closed forms in the mean, samples, calls, and values that are missing."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.blackbox import central_differences, forward_differences, simulator

SLOPE = np.array([1.0, -2.0, 0.5])
X = np.array([0.3, 0.1, -0.4])
BEND = np.array([[2.0, 1.0, 0.0], [1.0, -1.0, 0.5], [0.0, 0.5, 3.0]])


def quadratic(x):
    return SLOPE @ x + 0.5 * x @ (BEND @ x)


def noisy(x, key):
    return quadratic(x) + 100 * jax.random.normal(key)


def ask(estimator, fn=None, key=0):
    """The gradient at `X`, in one program."""
    problem = fl.Objective(quadratic) if fn is None else fn
    return jax.jit(lambda x: estimator.gradient(problem, x, jax.random.key(key)))(X)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("estimator", [forward_differences(200_000), central_differences(200_000)])
def test_the_mean_of_many_directions_is_the_gradient(estimator, x64):
    gradient = ask(estimator)
    # The entries of the mean have a standard deviation of at most √((‖∇f‖² + (∂f)²) / 200,000) = 0.009.
    np.testing.assert_allclose(gradient, SLOPE + BEND @ X, atol=0.04)


@pytest.mark.slow
def test_the_formulas_in_numpy(x64):
    key = jax.random.key(1)
    u = np.asarray(jax.random.normal(jax.random.split(key)[0], (7, 3)))
    ahead, behind = (np.array([quadratic(X + s * 0.01 * v) for v in u]) for s in (1, -1))
    forward = ask(forward_differences(7, 0.01), key=1)
    np.testing.assert_allclose(forward, (ahead - quadratic(X)) / 0.01 @ u / 7)
    central = central_differences(7, 0.01)
    np.testing.assert_allclose(ask(central, key=1), (ahead - behind) / 0.02 @ u / 7)
    weights = (ahead + behind - 2 * quadratic(X)) / (2 * 0.01**2)
    hessian = np.mean([w * (np.outer(v, v) - np.eye(3)) for w, v in zip(weights, u, strict=True)], axis=0)
    product = jax.jit(lambda x, v: central.hessian(fl.Objective(quadratic), x, key)(v))(X, SLOPE)
    np.testing.assert_allclose(product, hessian @ SLOPE)


def test_steins_estimate_is_the_hessian(x64):
    estimator = central_differences(200_000)
    key = jax.random.key(0)
    found = jax.jit(lambda x: jax.vmap(estimator.hessian(fl.Objective(quadratic), x, key))(jnp.eye(3)))(X)
    np.testing.assert_allclose(found, BEND, atol=0.06)


@pytest.mark.extended
@pytest.mark.slow
def test_the_points_of_a_direction_share_the_noise(x64):
    problem = simulator(noisy, noisy=True)
    for estimator in (forward_differences(20_000), central_differences(20_000)):
        gradient = ask(estimator, problem)
        np.testing.assert_allclose(gradient, SLOPE + BEND @ X, atol=0.12)
        assert estimator.gradient_calls(problem).as_dict() == {"value": 40_000}
        assert estimator.hessian_calls(problem).as_dict() == {"value": 60_000}
    assert forward_differences(5).gradient_calls(fl.Objective(quadratic)).as_dict() == {"value": 6}
    assert central_differences(5).gradient_calls(fl.Objective(quadratic)).as_dict() == {"value": 10}
    assert central_differences(5).hessian_calls(fl.Objective(quadratic)).as_dict() == {"value": 11}


@pytest.mark.slow
def test_directions_without_a_value_are_left_out(x64):
    def partly(x):
        return jnp.where(x[0] > X[0] + 0.01, jnp.nan, SLOPE @ x)

    estimator = forward_differences(100_000, 0.01)
    gradient = ask(estimator, fl.Objective(partly))
    np.testing.assert_allclose(gradient[1:], SLOPE[1:], atol=0.05)
    lost = ask(estimator, fl.Objective(lambda x: jnp.nan * x[0]))
    assert np.isnan(lost).all()


@pytest.mark.slow
def test_the_default_radius_suits_large_points(x32):
    problem = fl.Objective(lambda x: jnp.sum(x) / 1e4)
    x = np.full(3, 1e4, np.float32)
    gradient = jax.jit(lambda x: forward_differences(50_000).gradient(problem, x, jax.random.key(0)))(x)
    np.testing.assert_allclose(1e4 * gradient, 1, atol=0.05)
