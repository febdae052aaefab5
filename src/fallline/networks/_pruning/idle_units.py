"""`compact` for PyTorch modules: remove the units that nothing leaves, and those that nothing enters."""

from __future__ import annotations

import contextlib

import numpy as np

from ...core.errors import InputError, warn_user
from ...core.models import without_tensors
from .configuration import (
    NOT_LOADABLE_WARNING,
    apply_config_changes,
    find_config_changes,
    find_groups_missing_from_config,
)
from .network import Batch, Layer, Model, Network, Tensor
from .torch_network import TorchNetwork
from .unit_groups import UnitGroup, are_outputs_close, find_unit_groups, remove_units, zero_units
from .wrappers import strip_module_wrappers


def compact_module(module: Model, x: Batch) -> Model:
    """Return a copy of a module without the hidden units that have no outgoing weights or have a constant output.

    The module runs on the batch `x`, to find its layers and to check that the copy computes the same function.
    """
    module = strip_module_wrappers(module)
    network = TorchNetwork(module, [x], argument_name="x")
    groups = [group for group in find_unit_groups(network) if not group.num_experts]

    # Folding a constant unit into the next layer's bias leaves the unit without outgoing weights.
    folded_arrays: dict[str, Tensor] = {}
    with contextlib.closing(network):
        for group in groups:
            _fold_constant_units_into_bias(network, group, folded_arrays)
    smaller_arrays, kept_counts = _remove_unread_units(network, groups, folded_arrays)
    _check_same_outputs(network, smaller_arrays)

    # A Transformers model can be loaded again only if its configuration states the new widths.
    config_changes = find_config_changes(module, kept_counts)
    if find_groups_missing_from_config(module, list(kept_counts), config_changes):
        warn_user(NOT_LOADABLE_WARNING)
    smaller = network.build_model(smaller_arrays)
    apply_config_changes(smaller, config_changes)
    return smaller


def _remove_unread_units(
    network: TorchNetwork, groups: list[UnitGroup], changed_arrays: dict[str, Tensor]
) -> tuple[dict[str, Tensor], dict[UnitGroup, int]]:
    """Remove the hidden units whose outgoing weights are all 0, as far as all partitions stay equal and not empty.

    `changed_arrays` holds, by name, the arrays that already differ from the network's arrays.

    Return all changed arrays, and the new number of units of each group that has shrunk.
    """
    # Going backward also finds the units that only removed units read.
    kept_units: dict[UnitGroup, np.ndarray] = {}
    for group in reversed(groups):
        is_kept = _mark_connected_units(network, group, changed_arrays, outgoing=True)
        partition_size = max(1, int(is_kept.reshape(group.num_partitions, -1).sum(1).max()))
        count = group.num_partitions * partition_size
        if count < group.num_units:
            kept_units[group] = group.choose_units(is_kept.astype(int), count)
            changed_arrays = zero_units(network, changed_arrays, group.unit_axes, kept_units[group])
    kept_counts = {group: len(units) for group, units in kept_units.items()}
    return remove_units(network, changed_arrays, kept_units), kept_counts


def _check_same_outputs(network: TorchNetwork, changed_arrays: dict[str, Tensor]) -> None:
    """Raise `InputError` if replacing the network's arrays by `changed_arrays` changes its output on batch 0."""
    new_output = network.make_output_function(changed_arrays)(0)
    old_output = network.make_output_function({})(0)
    if not are_outputs_close(network, new_output, old_output):
        raise InputError(
            "model", got="one whose outputs change without its idle units", expected="finite, repeatable outputs"
        )


def _mark_connected_units(
    network: Network, group: UnitGroup, changed_arrays: dict[str, Tensor], *, outgoing: bool
) -> np.ndarray:
    """Return for each hidden unit of a group whether it has any nonzero weight on one side.

    With `outgoing`, the weights of the layers that read the units are tested. Otherwise the weights of the layers that
    compute the units are tested. Arrays in `changed_arrays` replace the network's arrays of the same name.
    """
    # List the weights to test as pairs (array name, channel axis). A kernel's channels are the last of its input axes.
    if outgoing:
        names_and_axes = [(layer.weight_name, layer.input_axes[-1]) for layer in group.consumers]
    else:
        names_and_axes = [(layer.weight_name, layer.output_axes[0]) for layer in group.producers]

    is_connected = np.zeros(group.num_units, bool)
    for unit_axis in group.unit_axes:
        name, axis, channels_by_unit, *_ = unit_axis
        if (name, axis) in names_and_axes:
            weights = unit_axis.join_groups(network.xp, changed_arrays.get(name, network.arrays[name]))
            weights_by_channel = weights.movedim(axis, 0).flatten(1)
            is_channel_nonzero = without_tensors(weights_by_channel.any(1))  # as a NumPy array

            # Row j of `channels_by_unit` lists the channels of unit j.
            is_connected |= is_channel_nonzero[channels_by_unit].any(1)
    return is_connected


def _fold_constant_units_into_bias(
    network: Network, hidden_units: UnitGroup, changed_arrays: dict[str, Tensor]
) -> None:
    """Fold the hidden units with constant outputs into the bias of the layer that reads them.

    A unit without incoming weights has a constant output c. If its outgoing weights are w, the fold is

        bias ← bias + c w,  w ← 0.

    The new arrays are stored in `changed_arrays` under their names. Nothing is folded if several layers read
    `hidden_units`.
    """
    has_no_inputs = ~_mark_connected_units(network, hidden_units, changed_arrays, outgoing=False)
    if not has_no_inputs.any() or len(hidden_units.consumers) != 1:
        return
    xp = network.xp
    (layer,) = hidden_units.consumers

    # Run the unchanged model on the first batch, and read the layer's inputs: a row for each example or image patch.
    layer_node = network.graph.nodes_by_layer[layer][0]
    chunks = list(
        network.read_layer_inputs(changed_arrays=None, batch=0, layer=layer, first_changeable_node=layer_node)
    )

    # The groups of a convolution are put side by side.
    layer_inputs = xp.cat(chunks, dim=1).transpose(0, 1).flatten(1)

    # Find the input columns that come from constant units. A layer without a bias can fold only those with c = 0.
    constant_columns = _find_foldable_columns(hidden_units, layer, layer_inputs, has_no_inputs)

    changed_arrays[layer.weight_name] = changed_arrays.get(layer.weight_name, network.arrays[layer.weight_name]).clone()
    matrices = layer.weight_matrices(xp, changed_arrays[layer.weight_name])  # of shape (groups, outputs, inputs)
    is_folded = xp.zeros_like(layer_inputs[0], dtype=xp.bool)
    is_folded[constant_columns] = True
    if layer.bias_name:
        bias = changed_arrays.get(layer.bias_name, network.arrays[layer.bias_name])
        constants = xp.where(is_folded, layer_inputs[0], 0).to(matrices)  # All rows are equal in these columns.
        shift = matrices @ constants.reshape(layer.groups, -1, 1)
        changed_arrays[layer.bias_name] = (bias + shift.ravel()).to(bias)

    # Write the matrices back in the layout of the stored weights.
    weights_view = layer.view_outputs_first(xp, changed_arrays[layer.weight_name])
    weights_view[...] = matrices.masked_fill(is_folded.reshape(layer.groups, 1, -1), 0).reshape(weights_view.shape)


def _find_foldable_columns(
    group: UnitGroup, layer: Layer, layer_inputs: Tensor, is_candidate: np.ndarray
) -> np.ndarray:
    """Return the columns of `layer_inputs` that belong to candidate units whose outputs the layer's bias can absorb.

    All outputs of such a unit must be equal. Zero padding can prevent that even for a constant channel. If the layer
    has no bias, the outputs must be 0.
    """
    columns_by_unit = group.find_unit_columns(layer, layer_inputs.shape[1] // layer.groups)
    unit_outputs = layer_inputs[:, columns_by_unit]  # The axes are (rows, units, columns of a unit).
    required_output = unit_outputs[:1, :, :1] if layer.bias_name else 0
    is_foldable = (unit_outputs == required_output).all(0).all(1)
    return columns_by_unit[is_candidate & without_tensors(is_foldable)].ravel()
