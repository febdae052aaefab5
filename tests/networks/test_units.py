"""Units are found in models of any layout, and taken from all arrays at once."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from fallline.core.errors import InputError
from fallline.networks.units import Outgoing, count_units, take_units, unit_axes, unit_potentials


@pytest.mark.extended
@pytest.mark.slow
def test_the_axes_of_equinox_and_flax():
    model = eqx.nn.MLP(4, 2, 5, 2, key=jax.random.key(0))
    assert jax.tree.leaves(unit_axes(model, jnp.ones(4), 1)) == [-1, -1, 0, 0, 1, -1]
    other = nnx.Sequential(nnx.Linear(4, 5, rngs=nnx.Rngs(0)), jax.nn.relu, nnx.Linear(5, 2, rngs=nnx.Rngs(0)))
    assert sorted(jax.tree.leaves(unit_axes(other, jnp.ones(4)))) == [-1, 0, 0, 1]
    with pytest.raises(InputError, match="layer: got 2"):
        unit_axes(model, jnp.ones(4), 2)


@pytest.mark.extended
@pytest.mark.slow
def test_units_in_another_order_are_the_same_network():
    model = eqx.nn.MLP(4, 2, 5, 1, key=jax.random.key(0))
    x = jnp.asarray([0.3, -1.0, 2.0, 0.1])
    params, static = eqx.partition(model, eqx.is_inexact_array)
    axes = unit_axes(model, x)
    assert count_units(params, axes) == 5
    moved = take_units(params, axes, jnp.asarray([4, 2, 0, 1, 3]))
    np.testing.assert_allclose(eqx.combine(moved, static)(x), model(x), rtol=1e-6)


def test_other_axes_are_refused():
    tree = {"in": jnp.ones((3, 2)), "out": jnp.ones(4)}
    with pytest.raises(InputError, match="units: got axes of"):
        count_units(tree, {"in": 0, "out": 0})
    with pytest.raises(InputError, match="units"):
        count_units(tree, 0)


@pytest.mark.extended
@pytest.mark.slow
def test_the_potential_is_that_of_mean_field_theory():
    model = eqx.nn.MLP(3, 2, 5, 1, key=jax.random.key(0))
    x, y = np.random.default_rng(0).standard_normal((2, 20, 3)).astype(np.float32)
    params, static = eqx.partition(model, eqx.is_inexact_array)

    def loss(params):
        return jnp.mean(jnp.sum((jax.vmap(eqx.combine(params, static))(x) - y[:, :2]) ** 2, 1)) / 2

    found = unit_potentials(params, jax.grad(loss)(params), unit_axes(model, x[0]))
    first, last = model.layers
    hidden = np.maximum(x @ first.weight.T + first.bias, 0)
    residual = hidden @ last.weight.T + last.bias - y[:, :2]
    np.testing.assert_allclose(found, 5 * np.sum((residual.T @ hidden / 20) * last.weight, 0), rtol=1e-4, atol=1e-6)


def test_a_list_of_layers_and_the_axis_by_which_units_are_read():
    layers = [(np.ones((4, 3)), np.ones(4)), (np.ones((2, 4)), None)]
    axes = unit_axes(layers, [1.0, 2.0, 3.0])
    assert axes == [(0, 0), (1, None)]
    assert repr(axes[1][0]) == "Outgoing(1)" and not isinstance(axes[0][0], Outgoing)


def test_the_axes_of_a_single_unit():
    rngs = nnx.Rngs(0)
    x = jnp.ones(1)
    flax = nnx.Sequential(nnx.Linear(1, 1, rngs=rngs), nnx.relu, nnx.Linear(1, 1, rngs=rngs))
    assert str(jax.tree.leaves(unit_axes(flax, x))) == "[0, 1, -1, Outgoing(0)]"
    equinox = eqx.nn.MLP(1, 1, 1, 1, key=jax.random.key(0))
    assert str(jax.tree.leaves(unit_axes(equinox, x))) == "[0, 0, Outgoing(1), -1]"
