"""The surrogates against a Gaussian process in NumPy, and FZooS on functions without gradients."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

from fallline.federated import fed_zo, fzoos, train
from fallline.federated._fzoos.fourier import fourier_features
from fallline.federated._fzoos.surrogate import Queries, fit_feature_weights, fit_gaussian_process

POINTS = np.random.default_rng(0).uniform(size=(12, 3))
VALUES = np.sin(POINTS @ [1.0, 2.0, 3.0])


@pytest.mark.known_answer
def test_gradient_and_uncertainty_are_those_of_kriging_with_a_free_constant(x64):
    x = np.full(3, 0.4)
    step = np.array([[0.1, -0.2, 0.0]])
    known = POINTS[:9]
    kernel = np.exp(-np.sum((known[:, None] - known) ** 2, axis=2) / 0.5) + 1e-3 * np.eye(9)
    inverse = np.linalg.inv(np.block([[kernel, np.ones((9, 1))], [np.ones(9), 0]]))[:9, :9]

    def slopes(at):
        return (known - at) / 0.25 * np.exp(-np.sum((known - at) ** 2, axis=1) / 0.5)[:, None]

    @jax.jit
    def found(queries):
        process = fit_gaussian_process(queries, x, 11, jnp.array([0.5, 1e3]), 1e-3)
        return process.gradient, process.gradient_uncertainty(step)

    gradient, uncertainty = found(Queries(POINTS, VALUES, 9))
    assert_allclose(gradient, slopes(x).T @ inverse @ VALUES[:9], rtol=1e-9)
    assert_allclose(uncertainty, 3 - 0.25 * np.trace(slopes(x + step).T @ inverse @ slopes(x + step)), rtol=1e-9)


def test_the_features_pass_through_the_queries(x64):
    features = fourier_features(3, 200, 0.5)
    fitted = np.asarray(features(POINTS) @ jax.jit(fit_feature_weights)(Queries(POINTS, VALUES, 9), features))
    assert np.ptp((fitted - VALUES)[:9]) < 1e-5 < np.ptp(fitted - VALUES)


def hidden(x, rows):
    inside = jnp.all((x >= 0) & (x <= 1))
    return jax.lax.stop_gradient(jnp.where(inside, jnp.sum((x - rows) ** 2, axis=1), jnp.nan))


@pytest.mark.extended
@pytest.mark.slow
def test_it_finds_the_optimum_in_a_box_from_values_in_32_bits():
    clients = [np.array([[0.2, 0.5, 1.5]]), np.array([[0.4, 0.7, 1.5]])]
    method = fzoos(lower=0, upper=1, features=100, nearest=30)
    fit = train(hidden, np.full(3, 0.9), clients, method, rounds=12)
    assert_allclose(fit.x, [0.3, 0.6, 1.0], atol=0.03)
    assert fit.calls.local_value == 2 * (10 + 12 * 106) == fit.state.clients.queries.total.sum()
    assert np.isfinite(fit.state.clients.queries.values).all()


@pytest.mark.extended
@pytest.mark.slow
def test_fed_zo_with_all_directions_is_fed_avg(regressions):
    fit = regressions.train(fed_zo(0.1, radius=1e-7, optimizer=optax.sgd), 3)
    assert_allclose(fit.x, regressions.averaged(lambda i, y, x, k: regressions.gradient(i, y), 3, 10), atol=1e-5)
    assert fit.calls.local_value == 3 * 3 * 10 * 4


@pytest.mark.extended
@pytest.mark.slow
def test_no_client_is_queried_to_fill_up_a_group(x32):
    asked = []

    def experiment(x, rows):
        if len(rows) == 1:  # the records take the rows of all clients at once
            asked.append(int(rows[0]))
        return (np.asarray(rows) - np.asarray(x)[0]) ** 2

    def loss(x, rows):
        return jax.pure_callback(experiment, jax.ShapeDtypeStruct(rows.shape, "f"), x, rows, vmap_method="sequential")

    method = fzoos(local_steps=2, active=1, nearest=5, features=10)
    fit = train(loss, np.zeros(1, "f"), list(np.arange(11, dtype="f")[:, None]), method, rounds=2, held_out=0)
    assert np.bincount(asked).tolist() == [int(fit.calls.local_value) // 11] * 11


@pytest.mark.extended
@pytest.mark.slow
def test_a_numpy_function_gives_the_result_of_the_same_in_jax(x64):
    def on_host(x, rows):
        return np.array([(float(row) - float(x[0])) ** 2 for row in rows])

    clients = [np.array([0.3, 0.5]), np.array([0.1])]
    method = fzoos(0.05, local_steps=3, active=1, nearest=5, features=10)
    found, expected = (
        train(f, np.zeros(1), clients, method, rounds=2, held_out=0)
        for f in (on_host, lambda x, rows: (rows - x[0]) ** 2)
    )
    np.testing.assert_allclose(found.x, expected.x, atol=1e-6)
    assert found.mean_loss < found.losses_before.mean() / 2
