"""Rates and written-down networks against their formulas, and a fit that finds few weights enough."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import architecture, composition_rate, hat_network, product_network, sparse_relu

RNG = np.random.default_rng(0)
X = RNG.uniform(-1, 1, (200, 4))


def test_a_sum_has_the_rate_of_its_parts():
    # d functions of one variable with β = 2, added up: n^(−4/5), whatever d is.
    assert composition_rate(1000, [1, 50], [2, 1e9]) == pytest.approx(1000 ** (-4 / 5))
    # An outer function with β = ½ halves the smoothness of the inner one: n^(−2/(2 + 3)) is the slower rate.
    assert composition_rate(100, [3, 1], [2, 0.5]) == pytest.approx(100 ** (-2 / 5))
    found = architecture(1000, [1], [1])
    assert (found.layers, found.width, found.nonzeros) == (20, 10, 70)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("accuracy", [3, 6])
def test_products_are_within_the_papers_bound(x64, accuracy):
    pairs = RNG.uniform(size=(500, 2))
    made = np.asarray(product_network(2, accuracy)(pairs))[:, 0]
    assert np.abs(made - pairs.prod(1)).max() <= 2.0**-accuracy
    triples = RNG.uniform(size=(500, 3))
    assert np.abs(product_network(3, accuracy)(triples)[:, 0] - triples.prod(1)).max() <= 2 * 2.0**-accuracy
    assert np.abs(product_network(2, accuracy)(pairs * [1, 0])).max() < 1e-12


def test_hats_interpolate_between_the_points_of_the_grid(x64):
    network = hat_network(lambda p: p[0] * p[1] + 2 * p[0], 2, 3, accuracy=12)
    points = RNG.uniform(size=(200, 2))
    np.testing.assert_allclose(network(points)[:, 0], points.prod(1) + 2 * points[:, 0], atol=1e-5)


def outputs(network, x):
    for weights, bias in zip(network.weights[:-1], network.biases[:-1], strict=True):
        x = np.maximum(x @ weights.T + bias, 0)
    return (x @ network.weights[-1].T + network.biases[-1])[:, 0]


@pytest.mark.known_answer
def test_polynomials_of_a_degree_below_the_smoothness_are_reproduced():
    def cubic(p):
        return 1 - 3 * p[0] + p[0] * p[1] - 5 * p[0] ** 2 * p[1] + 2 * p[1] ** 3

    points = (X[:, :2] + 1) / 2
    np.testing.assert_allclose(
        outputs(hat_network(cubic, 2, 2, 20, smoothness=3.5), points), cubic(points.T), atol=1e-9
    )
    assert not outputs(hat_network(lambda p: 0, 2, 1, smoothness=2), points).any()


def test_the_error_for_a_cube_is_the_mean_of_the_two_remainders():
    x = np.linspace(0, 1, 101)
    t = 4 * x % 1
    made = outputs(hat_network(lambda p: p[0] ** 3, 1, 4, 20, smoothness=3), x[:, None])
    np.testing.assert_allclose(x**3 - made, ((1 - t) * t**3 + t * (t - 1) ** 3) / 4**3, atol=1e-10)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("smoothness", "fn"), [(2.5, lambda p: p[0] ** 2.5), (3, lambda p: np.e ** p[0]), (4, lambda p: np.e ** p[0])]
)
def test_the_error_falls_with_the_power_of_the_smoothness(smoothness, fn):
    x = np.linspace(0, 1, 1001)[:, None]
    coarse, fine = (
        np.abs(outputs(hat_network(fn, 1, m, 20, smoothness=smoothness), x) - fn(x.T)).max() for m in (8, 16)
    )
    assert np.log2(coarse / fine) == pytest.approx(smoothness, abs=0.1)  # values alone give 2


def test_what_has_no_taylor_polynomials_is_refused():
    for changed, words in [
        ({"fn": lambda p: p[0] ** 0.5}, "^fn: .* finite derivatives"),
        ({"fn": lambda p: np.sin(p[0])}, "^fn: .* JAX has to differentiate"),
        ({"smoothness": 7}, "^smoothness: got 7"),
        ({"dimension": 12, "intervals": 1}, "^intervals: .* of memory"),
    ]:
        with pytest.raises(fl.InputError, match=words):
            hat_network(**{"fn": np.sum, "dimension": 1, "smoothness": 2, **changed})


@pytest.mark.parametrize("start", [[], [1.0], [(np.ones((2, 4)), None), (np.ones((1, 3)), None)]])
def test_a_malformed_list_is_named_as_the_start(start):
    with pytest.raises(fl.InputError, match="^x0") as caught:
        sparse_relu(X, X[:, 0], x0=start)
    assert caught.value.argument.startswith("x0")


@pytest.mark.extended
@pytest.mark.slow
def test_a_fit_in_any_units_comes_back_as_the_model_that_it_began_with():
    y = np.abs(X[:, 0]) + X[:, 1]
    start = eqx.nn.MLP(4, 1, 12, 1, key=jax.random.key(0))
    found = sparse_relu(1e3 * X, 1e-3 * y, x0=start, nonzeros=60, starts=2, steps=800)
    assert found.nonzeros <= 60 < found.weights == 73
    assert found.error < 0.1
    made = jax.vmap(found.model)(1e3 * X.astype(np.float32))[:, 0]
    np.testing.assert_allclose(np.clip(made, -found.bound, found.bound), found.predict(1e3 * X), atol=1e-7)
    assert np.mean((1e3 * found.predict(1e3 * X) - y) ** 2) < 0.1 * y.var()


def test_bad_input():
    with pytest.raises(fl.InputError, match="nonzeros: got 10000; expected at most 1881"):
        sparse_relu(X, X[:, 0], nonzeros=10_000)
    with pytest.raises(fl.InputError, match="y"):
        sparse_relu(X, X[:3, 0])
    with pytest.raises(fl.InputError, match="x0: got a network for 3 inputs"):
        sparse_relu(X, X[:, 0], x0=[(np.ones((2, 3)), None), (np.ones((1, 2)), None)])
    with pytest.raises(fl.InputError, match="smoothness"):
        composition_rate(10, [1, 2], [1])


@pytest.mark.extended
@pytest.mark.slow
def test_a_start_without_biases_is_refused():
    start = eqx.nn.MLP(2, 1, 3, 1, use_bias=False, key=jax.random.key(0))
    with pytest.raises(fl.InputError, match="^x0: got a layer without a bias"):
        sparse_relu(jnp.ones((9, 2)), jnp.ones(9), x0=start)


@pytest.mark.extended
@pytest.mark.slow
def test_the_rate_says_how_many_weights_are_tried():
    fit = sparse_relu(X, np.abs(X[:, 0]), x0=architecture(200, [1], [1]), starts=1, steps=1000)
    assert [count for count, _ in fit.tried] == [31, 62, 124, 248]  # 200^(1/3) ln 200 = 30.98
    assert fit.nonzeros <= 248 and fit.error < 0.02


def small_fit(x, y):
    return sparse_relu(x, y, x0=eqx.nn.MLP(4, 1, 12, 1, key=jax.random.key(0)), nonzeros=60, steps=800)


@pytest.mark.extended
def test_an_exact_start_stays_exact_although_it_needs_weights_above_one():
    first = nnx.Linear(4, 12, rngs=nnx.Rngs(0))
    last = nnx.Linear(12, 1, rngs=nnx.Rngs(0))
    first.kernel[...] = jnp.zeros((4, 12)).at[0, :2].set(jnp.array([1.0, -1.0]))
    last.kernel[...] = jnp.zeros((12, 1)).at[:2].set(1.0)
    fit = sparse_relu(X, np.abs(X[:, 0]), x0=nnx.Sequential(first, nnx.relu, last), nonzeros=7, steps=800)
    assert isinstance(fit.model, nnx.Sequential) and fit.error < 1e-4
    np.testing.assert_allclose(fit.model(np.float32(X))[:, 0], np.abs(X[:, 0]), atol=1e-2)


def test_a_constant_column_gets_no_weights():
    fit = small_fit(X * [1, 1, 1, 0] + [0, 0, 0, 1e9], X[:, 1])
    assert fit.error < 0.01 and not np.any(fit.model.layers[0].weight[:, 3])


def test_targets_that_are_equal_or_nearly_all_equal():
    np.testing.assert_allclose(small_fit(X, np.full(200, 1e-9)).predict(X), 1e-9, rtol=1e-6)
    assert "no better than the mean" in str(small_fit(X, np.eye(200)[0]))


@pytest.mark.extended
@pytest.mark.slow
def test_what_the_precision_or_the_memory_cannot_hold_is_refused():
    half = eqx.nn.MLP(4, 1, 12, 1, dtype=jnp.float16, key=jax.random.key(0))
    for changed, words in [
        ({"y": X[:, 0] + 1e8}, "^y: .* subtract their mean"),
        ({"y": X[:, 0] * 1e40}, "^y: "),
        ({"X": X + [0, 1e9, 0, 0]}, "^X: .* in column 1"),
        ({"x0": half}, "^x0: .* fewer than 32 bits"),
        ({"x0": architecture(10**8, [20], [1])}, "^x0: .* of memory"),
    ]:
        with pytest.raises(fl.InputError, match=words):
            sparse_relu(**{"X": X, "y": X[:, 0], **changed})
    with pytest.raises(fl.InputError, match="^inputs: got 0.1"):
        architecture(100, [0.1], [0.1])


def test_final_steps_fit_all_rows_and_keep_the_verdict(monkeypatch):
    y = np.sin(9 * X[:, 0])
    final = small_fit(X, y)
    monkeypatch.setattr(f"{sparse_relu.__module__}._REPEATED_FRACTION", 0)
    tested = small_fit(X, y)
    assert final.error == tested.error and final.nonzeros <= 60
    assert np.linalg.norm(final.predict(X) - y) < np.linalg.norm(tested.predict(X) - y)
