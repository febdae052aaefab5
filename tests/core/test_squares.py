"""Which programs are sums of squares, and that their residuals give the value and the gradient."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline.core.arrays import inputs
from fallline.core.objectives.binding import trace_problem
from fallline.core.objectives.squares import LeastSquares

A = np.arange(6.0).reshape(3, 2)
Y = np.ones(3)
X = np.array([0.3, -0.7])


def bound(fn):
    x, rebuild = inputs.split_parameters(X)
    return trace_problem(fn, x, rebuild)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fn",
    [
        lambda x: jnp.sum((A @ x - Y) ** 2),
        lambda x: 0.5 * jnp.mean(jnp.square(A @ x - Y)) + 3.0,
        lambda x: (lambda r: r @ r / 4)(A @ x - Y),
        lambda x: 100 * (x[1] - x[0] ** 2) ** 2 + (1 - x[0]) ** 2,
        lambda x: jnp.sum((A @ x - Y) ** 4),
        lambda x: jnp.sum(x**2),
    ],
)
def test_sums_of_squares(fn, x64):
    problem = bound(fn)
    assert isinstance(problem, LeastSquares)
    x = jnp.asarray(X)
    r, pull = jax.vjp(problem.residuals, x)
    np.testing.assert_allclose(pull(r)[0], jax.grad(fn)(x), rtol=1e-12)
    constant = fn(x) - r @ r / 2
    np.testing.assert_allclose(fn(2 * x) - jnp.sum(problem.residuals(2 * x) ** 2) / 2, constant, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fn",
    [
        lambda x: jnp.sum((A @ x - Y) ** 2) - x[0] ** 2,
        lambda x: -jnp.sum((A @ x - Y) ** 2),
        lambda x: jnp.sum((A @ x - Y) ** 3),
        lambda x: jnp.sum((A @ x - Y) ** 2) + x[0],
        lambda x: jnp.sum(x**2) / x[0] ** 2,
        lambda x: 1 / jnp.sum(x**2),
        lambda x: jnp.sum(jnp.exp(x)),
    ],
)
def test_other_objectives(fn, x64):
    assert not isinstance(bound(fn), LeastSquares)
