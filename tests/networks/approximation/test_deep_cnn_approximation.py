"""Deep convolutional twins against the shallow networks, in NumPy's own convolutions."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import ridge_network, shallow_to_cnn

RNG = np.random.default_rng(0)


def shallow(d, m, outputs=2):
    hidden = RNG.standard_normal((m, d)), RNG.standard_normal(m)
    return [hidden, (RNG.standard_normal((outputs, m)), RNG.standard_normal(outputs))]


@pytest.mark.known_answer
@pytest.mark.parametrize(("d", "m", "length"), [(1, 1, 3), (3, 5, 3), (6, 4, 5)])
def test_the_twin_computes_the_same_layer_by_layer(x64, d, m, length):
    (a, b), (c, e) = layers = shallow(d, m)
    found = shallow_to_cnn(layers, length, radius=2.0)
    net = jax.tree.map(np.asarray, found.model)
    for x in RNG.uniform(-2, 2, (20, d)):
        h = x
        for w, bias in zip(net.filters, net.biases, strict=True):
            h = np.convolve(h, w)[: len(bias)]
            h = np.maximum(h - bias[: len(h)], 0)
        expected = c @ np.maximum(a @ x + b, 0) + e
        np.testing.assert_allclose(net.out[:, : len(h)] @ h + net.offset, expected, atol=1e-10)
    assert found.difference < 1e-10
    assert net.filters.shape[1] == length


def test_units_without_weights_are_constants():
    layers = shallow(3, 4, 1)
    layers[0][0][2:] = 0
    assert shallow_to_cnn(layers).difference < 1e-4


def test_a_smooth_function_by_way_of_an_equinox_model(x32):
    errors = []
    for units in (5, 80):
        network = ridge_network(lambda x: jnp.cos(2 * jnp.sum(x)), 2, units)
        points = jnp.asarray(RNG.uniform(-1, 1, (200, 2)), jnp.float32)
        errors.append(float(jnp.sqrt(jnp.mean((network(points)[:, 0] - jnp.cos(2 * points.sum(1))) ** 2))))
    assert errors[1] < 0.2 * errors[0]
    model = eqx.nn.MLP(3, 1, 6, 1, key=jax.random.key(0))
    assert shallow_to_cnn(model).difference < 1e-4


@pytest.mark.extended
@pytest.mark.slow
def test_bad_input():
    with pytest.raises(fl.InputError, match="model: got layers with the activations relu, relu, identity"):
        shallow_to_cnn([*shallow(3, 4, 4), (np.ones((1, 4)), None)])
    with pytest.raises(fl.InputError, match="filter_length"):
        shallow_to_cnn(shallow(3, 4), 2)
    with pytest.raises(fl.InputError, match="fn"):
        ridge_network(lambda x: x, 2)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("size", [1.0, 0.0])
def test_a_flax_model_in_the_default_precision(size):
    rngs = nnx.Rngs(0)
    x = jnp.array([0.5, 0.25])
    first = nnx.Linear(2, 3, kernel_init=nnx.initializers.normal(size), bias_init=nnx.initializers.ones, rngs=rngs)
    model = nnx.Sequential(first, nnx.relu, nnx.Linear(3, 1, rngs=rngs))
    np.testing.assert_allclose(shallow_to_cnn(model).model(x), model(x), atol=1e-4)
