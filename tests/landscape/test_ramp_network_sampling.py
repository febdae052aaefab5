"""Sampled paths against sums over all paths, the variance in closed form, and models of two libraries."""

import itertools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import fallline as fl
from fallline.landscape import path_variation, risk_bound, sample_sparse

RNG = np.random.default_rng(0)
DATA = RNG.uniform(-1, 1, (50, 3)).astype(np.float32)
DATA[0] = 1


def layers(*sizes):
    return [
        (RNG.standard_normal((b, a)).astype(np.float32), RNG.standard_normal(b).astype(np.float32))
        for a, b in itertools.pairwise(sizes)
    ]


@pytest.mark.known_answer
def test_the_variation_is_the_sum_over_all_paths():
    (a, b), (c, d), (e, f) = net = layers(3, 4, 5, 2)
    every = itertools.product(range(2), range(5), range(4), range(3))
    paths = (abs(e[o, k] * c[k, j] * a[j, i]) for o, k, j, i in every)
    biases = np.abs(e) @ (np.abs(c) @ np.abs(b) + np.abs(d)) + np.abs(f)
    assert float(path_variation(net, np.ones(3))) == pytest.approx(sum(paths) + biases.sum(), rel=1e-5)


@pytest.mark.extended
@pytest.mark.slow
def test_the_variance_for_fixed_units_is_that_of_the_paper():
    # Each hidden unit sees one input, so that only the last layer is random.
    units = RNG.choice([-1.0, 1.0], 6)
    out = RNG.standard_normal((1, 6))
    m = 50
    net = [(np.eye(6) * units, None), (out, None)]
    x = np.vstack([np.ones(6), RNG.uniform(-1, 1, (3, 6))])
    models = [sample_sparse(net, m, x, repeats=1, systematic=False, key=k).model for k in range(100)]
    drawn = np.array([np.maximum(x @ a.weights[0].T, 0) @ a.weights[1].T for a in models])
    active = np.maximum(x * units, 0)
    value = active @ out[0]
    total = np.abs(out).sum()
    variance = (total * active**2 @ np.abs(out[0]) - value**2) / m
    assert np.abs(drawn[..., 0].mean(0) - value) == pytest.approx(0, abs=4 * np.sqrt(variance.max() / 100))
    assert drawn[..., 0].var(0) == pytest.approx(variance, rel=0.45, abs=1e-6)


@pytest.mark.parametrize("systematic", [True, False])
def test_with_many_paths_the_network_is_the_same(systematic):
    found = sample_sparse(layers(3, 5, 5, 2), 10**7, DATA, systematic=systematic, repeats=2)
    assert found.error < 0.01
    assert found.nonzeros <= found.weights == 5 * 4 + 5 * 6 + 2 * 6


def test_units_of_the_data_do_not_matter():
    (a, b), last = layers(3, 8, 1)
    scale = np.array([1e-3, 1.0, 1e4], np.float32)
    plain, scaled = (
        sample_sparse([(a / s, b), last], 60, DATA * s, repeats=3) for s in (np.ones(3, np.float32), scale)
    )
    assert (plain.nonzeros, plain.error) == pytest.approx((scaled.nonzeros, scaled.error), rel=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_models_of_equinox_and_flax_come_back_as_such():
    first = eqx.nn.MLP(3, 2, 8, 2, key=jax.random.key(1))
    second = nnx.Sequential(nnx.Linear(3, 8, rngs=nnx.Rngs(0)), jax.nn.relu, nnx.Linear(8, 1, rngs=nnx.Rngs(1)))
    for model, batched in ((first, jax.vmap(first)), (second, second)):
        found = sample_sparse(model, 2000, DATA)
        sparse = jax.vmap(found.model) if model is first else found.model
        wanted = np.asarray(batched(jnp.asarray(DATA)))
        error = np.linalg.norm(sparse(jnp.asarray(DATA)) - wanted) / np.linalg.norm(wanted - wanted.mean(axis=0))
        assert type(found.model) is type(model)
        assert found.error == pytest.approx(error, rel=1e-3)
        assert found.error < 0.1


def test_the_bound_on_the_risk():
    net = layers(3, 7, 1)
    expected = float(path_variation(net, np.ones(3))) * 0.5 * np.sqrt(2**3 * np.log(7) / 100)
    assert risk_bound(net, np.ones(3), 100, noise=0.5) == pytest.approx(expected)


def test_bad_input():
    with pytest.raises(fl.InputError, match="model: got a network with tanh; expected ReLUs"):
        sample_sparse([(np.ones((2, 3)), None, "tanh"), (np.ones((1, 2)), None)], 5, DATA)
    with pytest.raises(fl.InputError, match="model: got a network that is 0 for all data"):
        sample_sparse([(np.zeros((2, 3)), None), (np.ones((1, 2)), None)], 5, DATA)
    with pytest.raises(fl.InputError, match="paths"):
        sample_sparse(layers(3, 1), 0, DATA)
    with pytest.raises(fl.InputError, match="data"):
        sample_sparse(layers(3, 1), 5, DATA[0])


@pytest.mark.extended
@pytest.mark.slow
def test_models_that_shift_or_scale_their_inputs():
    def network(shift, first, last, x):
        return last @ jax.nn.relu(first @ (x - shift) / 4)

    shifted, scaled = (jax.tree_util.Partial(network, s, jnp.full((1, 1), 2.0), -jnp.ones((1, 1))) for s in (3.0, 0.0))
    assert float(path_variation(shifted, jnp.ones(1))) == pytest.approx((1 + 3) * 2 / 4)
    found = sample_sparse(eqx.nn.Lambda(scaled), 10, jnp.ones((2, 1)))
    assert float(found.model(jnp.ones(1))[0]) == pytest.approx(-0.5)


def test_a_large_output_does_not_hide_the_error():
    rng = np.random.default_rng(0)
    layers = [(rng.standard_normal((20, 3)), np.zeros(20)), (rng.standard_normal((1, 20)), np.array([1e4]))]
    found = sample_sparse(layers, 1, rng.standard_normal((50, 3)))
    assert found.error > 0.5 and not found.success
