"""Bounds on how much a network amplifies: the norms of its layers, and the Jacobians at many inputs."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import lipschitz_bound

KEYS = jax.random.split(jax.random.key(0), 4)


class Residual(eqx.Module):
    first: eqx.nn.Conv2d
    branch: eqx.nn.Conv2d
    last: eqx.nn.Linear

    def __call__(self, x):
        x = jax.nn.relu(self.first(x))
        x = eqx.nn.MaxPool2d(2, 2)(x + jnp.tanh(self.branch(x)))
        return self.last(x.ravel() / 2)


def test_dense_layers_have_the_product_of_their_norms():
    layers = [(np.eye(3) * [1, 2, 3], np.ones(3)), (np.array([[0.0, 4.0, 0.0]]), None)]
    assert float(lipschitz_bound(layers, (3,))) == pytest.approx(12)


def test_no_jacobian_of_a_residual_network_is_larger():
    a, b, c, d = KEYS
    model = Residual(
        eqx.nn.Conv2d(1, 3, 3, 2, 1, key=a), eqx.nn.Conv2d(3, 3, 3, 1, 1, key=b), eqx.nn.Linear(12, 4, key=c)
    )
    found = float(lipschitz_bound(model, (8, 8)))
    jacobians = jax.jit(jax.vmap(jax.jacobian(model)))(jax.random.normal(d, (100, 1, 8, 8))).reshape(100, 4, 64)
    assert found / 20 < np.linalg.norm(jacobians, 2, axis=(1, 2)).max() <= found


@pytest.mark.extended
@pytest.mark.slow
def test_a_flax_convolution_has_its_own_layout():
    conv = nnx.Conv(2, 3, (3, 3), rngs=nnx.Rngs(0))
    expected = fl.networks.conv_singular_values(conv.kernel[...], (7, 8))[0]
    assert float(lipschitz_bound(conv, (5, 6))) == pytest.approx(float(expected), rel=1e-5)


def test_an_operation_without_a_bound_is_named():
    with pytest.raises(fl.InputError, match="model: got a network with the operation 'exp'"):
        lipschitz_bound(jnp.exp, (3,))


@pytest.mark.extended
@pytest.mark.slow
def test_the_layer_of_such_an_operation_is_named():
    conv = eqx.nn.Sequential([eqx.nn.Conv2d(2, 4, 3, key=KEYS[0]), eqx.nn.Lambda(jnp.exp)])
    with pytest.raises(fl.InputError, match=r"'exp', at or after layers\.0\."):
        lipschitz_bound(conv, (4, 4))
    with pytest.raises(fl.InputError, match=r"'exp', at or after layers\.0\.kernel"):
        lipschitz_bound(nnx.Sequential(nnx.Linear(2, 2, rngs=nnx.Rngs(0)), jnp.exp), (2,))


def test_repeated_values_count_and_jumps_are_refused():
    assert float(lipschitz_bound(lambda x: x + jnp.zeros(100), (1,))) == pytest.approx(10)
    with pytest.raises(fl.InputError, match="convert_element_type"):
        lipschitz_bound(lambda x: 1.0 * x.astype(int), (1,))


def test_height_and_width_are_enough_for_a_model_of_batches():
    def network(head, stem, x):
        return jax.lax.conv(jax.lax.conv(x, stem, (1, 1), "SAME"), head, (1, 1), "SAME")

    model = jax.tree_util.Partial(network, jnp.ones((1, 2, 1, 1)), jnp.ones((2, 9, 1, 1)))
    assert float(lipschitz_bound(model, (3, 3))) == pytest.approx(6)


@pytest.mark.extended
@pytest.mark.slow
def test_weights_that_are_not_finite_are_refused():
    model = jax.tree.map(lambda a: a * np.nan, eqx.nn.Linear(2, 2, key=KEYS[0]))
    with pytest.raises(fl.InputError, match="model.weight: .*NaN"):
        lipschitz_bound(model, (2,))


@pytest.mark.parametrize(
    "activation",
    [
        jax.nn.gelu,
        lambda z: jax.nn.gelu(2 * z, approximate=False),
        jax.nn.silu,
        jax.nn.softplus,
        jax.nn.leaky_relu,
        lambda z: jax.nn.leaky_relu(z, 1.5),
        jax.nn.elu,
    ],
)
def test_an_activation_counts_with_its_steepest_slope(activation):
    relu, other = (eqx.nn.MLP(4, 4, 8, 1, f, key=jax.random.key(0)) for f in (jax.nn.relu, activation))
    z = np.linspace(-20, 20, 4001, dtype=np.float32)
    steepest = np.max(np.abs(jax.jit(jax.vmap(jax.grad(activation)))(z)))
    ratio = fl.networks.lipschitz_bound(other, (4,)) / fl.networks.lipschitz_bound(relu, (4,))
    assert steepest * (1 - 1e-6) <= ratio <= steepest * (1 + 1e-4)


@pytest.mark.parametrize("activation", [jnp.square, jnp.exp, lambda z: jnp.where(z > 1, z, 0)])
def test_elementwise_functions_without_a_bound_are_refused(activation):
    with pytest.raises(fl.InputError, match="a network with the operation"):
        fl.networks.lipschitz_bound(eqx.nn.MLP(4, 4, 8, 1, activation, key=jax.random.key(0)), (4,))
