"""`Residuals`: its objective is SciPy's, and what it refuses."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import fallline as fl
from fallline.core.objectives.losses import deviance_residuals
from fallline.core.objectives.residuals import LOSSES

X = np.linspace(0, 3, 12)
Y = np.exp(-X) + 0.1 * np.cos(7 * X)


def line(p, x):
    return p[0] + p[1] * x


@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES)
def test_value_and_weights_are_those_of_scipy(loss, x64):
    problem = fl.Residuals(line, X, Y, 0.2, loss=loss, loss_scale=0.7)
    p = np.array([0.4, 0.1])
    expected = scipy.optimize.least_squares(
        lambda p: (line(p, X) - Y) / 0.2, p, loss=loss, f_scale=0.7, max_nfev=1, method="trf"
    )
    np.testing.assert_allclose(problem.value(p), expected.cost, rtol=1e-12)
    r, pull = jax.vjp(problem.residuals, jnp.asarray(p))
    a, b = problem.weights(r)
    np.testing.assert_allclose(pull(a * b * r)[0], jax.grad(problem.value)(jnp.asarray(p)), rtol=1e-10)


def test_complex_data_count_with_both_parts(x64):
    problem = fl.Residuals(lambda p, x: p * jnp.exp(1j * x), X, (2 - 1j) * np.exp(1j * X))
    assert problem.value(jnp.asarray(2 - 1j)) == pytest.approx(0, abs=1e-28)
    assert problem.value(jnp.asarray(2 + 0j)) == pytest.approx(len(X) / 2)


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ((3, X, Y), "model"),
        ((line, X), "targets"),
        ((line, None, Y), "inputs"),
        ((line, X, np.where(Y > 0.5, np.nan, Y)), "targets"),
        ((line, X, "zebra"), "targets"),
        ((line, X, Y, -1.0), "sigma"),
        ((line, X, Y, np.ones(3)), "sigma"),
    ],
)
def test_bad_data_are_refused(arguments, name, x64):
    with pytest.raises(fl.InputError, match=f"^{name}"):
        fl.Residuals(*arguments)


@pytest.mark.parametrize(
    ("problem", "start", "words"),
    [
        (fl.Residuals(line, X[:1], Y[:1]), [0.0, 0.0], "at least as many as the model has parameters, 2"),
        (fl.Residuals(lambda p, x: p[0], X, Y), [0.0, 0.0], "the shape of targets"),
        (fl.Residuals(lambda p, x: p.zebra, X, Y), [0.0, 0.0], "model: "),
    ],
)
def test_models_that_do_not_fit_the_data(problem, start, words, x64):
    with pytest.raises(fl.InputError, match=words):
        fl.minimize(problem, start)


def test_the_deviance_of_a_huge_mean_does_not_vanish():
    residuals = deviance_residuals(np.array([1e200]), np.array([3.0]), np)
    np.testing.assert_allclose(residuals**2, 2e200)
