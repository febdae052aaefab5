"""Make a pruned network smaller: remove the hidden units that do nothing, so that its arrays shrink."""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core.arrays import inputs
from ..core.errors import InputError
from ..core.models import is_torch_module
from ..parts.dense import ACTIVATIONS, DenseNetwork, as_network
from ..parts.layers import dense_layers, with_layers
from ._pruning.idle_units import compact_module
from ._pruning.network import Batch
from .units import take_units, unit_axes

__all__ = ["compact"]


def compact(model: PyTree, x: Batch) -> PyTree:
    """Return a model that computes the same function with smaller arrays, by removing its idle hidden units.

    A unit is idle if all its outgoing weights are 0, or if all its incoming weights are 0. In the second case its
    output is a constant, which is added to the biases of the next layer. If that layer has no biases, the unit stays
    unless its constant is 0. Each layer keeps at least one unit.

    **Arguments:**
    - `model`: one of the following.
        - A `torch.nn.Module`. Its units are those of `prune(pattern="units")`.
        - An Equinox or Flax NNX model of dense layers. Attributes such as `in_features` are not updated.
        - A list of `(weights, bias)`.
    - `x`: an input; for a module a batch, or a mapping of keyword arguments.

    **Raises:** `InputError` for other models.
    """
    if is_torch_module(model):
        return compact_module(model, x)
    x = jnp.asarray(inputs.as_floats("x", x, "one input of the model"))

    if isinstance(model, list | tuple):
        return _compact_layer_list(model, x)

    dense_network = dense_layers(as_network(model), x)
    parameters, rebuild = inputs.split_parameters(model, name="model")

    axes_by_layer = [unit_axes(model, x, layer_index) for layer_index in range(len(dense_network.weights) - 1)]

    # The first attempt moves constant outputs into biases. If the model lacks such a bias, the second attempt does not.
    for move_constants in (True, False):
        compact_network, kept_units = _remove_idle_units(dense_network, move_constants=move_constants)

        cut_parameters = parameters
        for units, layer_axes in zip(kept_units, axes_by_layer, strict=True):
            cut_parameters = take_units(cut_parameters, layer_axes, jnp.asarray(units))
        try:
            # `with_layers` raises an error if the model has no place for a new bias.
            return with_layers(rebuild(cut_parameters), x, compact_network)
        except InputError:
            continue
    raise InputError(
        "model", got="a model that cannot have fewer units", expected="dense layers without normalization or shifts"
    )


def _compact_layer_list(layers: PyTree, x: Batch) -> PyTree:
    """Compact a network that is a list of `(weights, bias)`. Any further entries of a layer are kept as they are."""
    network = compact(as_network(layers), x)
    compact_layers = []
    for weights, bias, old_layer in zip(network.weights, network.biases, layers, strict=True):
        further_entries = old_layer[2:]
        compact_layers.append((weights, bias, *further_entries))
    return compact_layers


def _remove_idle_units(layers: DenseNetwork, *, move_constants: bool) -> tuple[DenseNetwork, list[np.ndarray]]:
    """Remove the hidden units that contribute nothing to the output of a dense network.

    A unit is idle if its outgoing weights are all 0, or if its output is always 0. With `move_constants`, units with a
    constant output are first folded into the biases of the next layer, which makes them idle too.

    Return the smaller network, and the indices of the remaining units of each hidden layer. Missing biases become 0.
    """
    # Each weight matrix has the shape (outputs, inputs).
    weights = [np.array(matrix) for matrix in layers.weights]
    biases = [np.zeros(len(w)) if b is None else np.array(b) for w, b in zip(weights, layers.biases, strict=True)]
    kept_units = [np.arange(len(matrix)) for matrix in weights[:-1]]

    # Removing a unit can make units of the neighboring layers idle, so the sweeps repeat.
    has_changed = True
    while has_changed:
        has_changed = False
        for i, activation in enumerate(layers.activations[:-1]):
            # A unit without incoming weights returns the activation of its bias. The other units get the entry 0.
            has_inputs = weights[i].any(axis=1)
            activated_biases = np.asarray(ACTIVATIONS[activation](jnp.asarray(biases[i])))
            constant_outputs = np.where(has_inputs, 0, activated_biases)
            is_nonzero_constant = constant_outputs != 0
            if move_constants:
                biases[i + 1] += weights[i + 1] @ constant_outputs
                weights[i + 1][:, is_nonzero_constant] = 0

            is_read = weights[i + 1].any(axis=0)
            is_needed = is_read & (has_inputs | is_nonzero_constant)
            if not is_needed.any():  # Each layer keeps at least one unit.
                is_needed[0] = True
            if not is_needed.all():
                has_changed = True
                kept_units[i] = kept_units[i][is_needed]
                weights[i] = weights[i][is_needed]
                biases[i] = biases[i][is_needed]
                weights[i + 1] = weights[i + 1][:, is_needed]

    dtype = layers.weights[0].dtype
    new_weights = tuple(jnp.asarray(matrix, dtype) for matrix in weights)
    new_biases = tuple(jnp.asarray(bias, dtype) for bias in biases)
    return DenseNetwork(new_weights, new_biases, layers.activations), kept_units
