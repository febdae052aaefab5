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
from .network import Batch, Model, Network, Tensor
from .torch_network import TorchNetwork
from .unit_groups import UnitGroup, are_outputs_close, find_unit_groups, remove_units
from .wrappers import strip_module_wrappers


def compact_module(module: Model, x: Batch) -> Model:
    """Return a copy of a module without its idle units: those with no outgoing weights, or with a constant output.

    The module runs on the batch `x`, to find its layers and to check that the copy computes the same function.
    """
    module = strip_module_wrappers(module)
    network = TorchNetwork(module, [x], "x")
    groups = [group for group in find_unit_groups(network) if not group.num_experts]

    changed: dict[str, Tensor] = {}  # the new arrays by name

    # First fold the constant units into the next layer's bias. That leaves them without outgoing weights.
    with contextlib.closing(network):
        for group in groups:
            _fold_constant_units_into_bias(network, group, changed)

    # Then remove the units without outgoing weights. Going backward also finds those that only removed units read.
    kept_units: dict[UnitGroup, np.ndarray] = {}
    for group in reversed(groups):
        is_read = _mark_connected_units(network, group, changed, outgoing=True)
        if not is_read.any():  # a layer keeps one unit
            is_read[0] = True
        if not is_read.all():
            kept_units[group] = np.flatnonzero(is_read)
            changed = remove_units(network, changed, {group: kept_units[group]})

    # `make_output_function(arrays)(0)` runs the module with these arrays replaced on batch 0, which is `x`.
    new_output = network.make_output_function(changed)(0)
    old_output = network.make_output_function({})(0)
    if not are_outputs_close(network, new_output.rows, old_output.rows):
        raise InputError(
            "model", got="one whose outputs change without its idle units", expected="finite, repeatable outputs"
        )

    # A Transformers model can be loaded again only if its configuration states the new widths.
    settings = find_config_changes(module, {group: len(units) for group, units in kept_units.items()})
    if find_groups_missing_from_config(module, list(kept_units), settings):
        warn_user(NOT_LOADABLE_WARNING)
    smaller = network.build_model(changed)
    apply_config_changes(smaller, settings)
    return smaller


def _mark_connected_units(
    network: Network, group: UnitGroup, changed_arrays: dict[str, Tensor], *, outgoing: bool
) -> np.ndarray:
    """Return for each unit of a group whether it has a nonzero weight: an `outgoing` one, or else an incoming one.

    Outgoing weights belong to the layers that read the units (`consumers`), and incoming ones to those that compute
    them (`producers`). Arrays in `changed_arrays` take the place of the network's own.
    """
    if outgoing:
        unit_axes = [(layer.weight, layer.input_axes[-1]) for layer in group.consumers]
    else:
        unit_axes = [(layer.weight, layer.output_axes[0]) for layer in group.producers]

    # Row j of `positions` has the indices of unit j along the axis of the named array.
    is_connected = np.zeros(group.num_units, bool)
    for name, axis, positions in group.members:
        if (name, axis) in unit_axes:
            weights = changed_arrays.get(name, network.arrays[name])
            is_slice_nonzero = weights.movedim(axis, 0).flatten(1).any(1)
            is_connected |= without_tensors(is_slice_nonzero)[positions].any(1)
    return is_connected


def _fold_constant_units_into_bias(network: Network, group: UnitGroup, changed_arrays: dict[str, Tensor]) -> None:
    """Fold the units without incoming weights, whose outputs are constant, into the bias of the layer that reads them.

    Their outgoing weights become 0. If that layer has no bias, only units whose output is 0 are folded. Its new weights
    and bias are put into `changed_arrays`. A group that several layers read is left alone.
    """
    is_constant = ~_mark_connected_units(network, group, changed_arrays, outgoing=False)
    if not is_constant.any() or len(group.consumers) != 1:
        return
    xp = network.xp
    (layer,) = group.consumers

    # Read the layer's inputs in the dense model on the only batch, as a matrix with a row for each example or patch.
    # Row j of `unit_columns` has the columns that unit j feeds.
    layer_inputs = xp.cat(list(network.read_layer_inputs(None, 0, layer, network.graph.nodes_by_layer[layer][0])), 1)[0]
    unit_columns = group.find_unit_columns(layer, layer_inputs.shape[1])

    # Zero padding makes a constant channel vary from patch to patch, and then it must stay. So all of a unit's outputs
    # must equal its first one, or 0 without a bias. Their axes are (rows, units, columns of a unit).
    unit_outputs = layer_inputs[:, unit_columns]
    constants = unit_outputs[:1, :, :1] if layer.bias else 0
    is_movable = (unit_outputs == constants).all(0).all(1)
    constant_columns = unit_columns[is_constant & without_tensors(is_movable)].ravel()

    # The bias takes over what the constant columns added to the output.
    changed_arrays[layer.weight] = network.arrays[layer.weight].clone()
    matrix = layer.weight_matrices(xp, changed_arrays[layer.weight])[0]
    if layer.bias:
        bias = network.arrays[layer.bias]
        changed_arrays[layer.bias] = (
            bias + matrix[:, constant_columns] @ layer_inputs[0, constant_columns].to(matrix)
        ).to(bias)
    matrix[:, constant_columns] = 0

    # The matrix may be a copy, so write it back through a view of the stored weights.
    weights_view = layer.view_outputs_first(xp, changed_arrays[layer.weight])
    weights_view[...] = matrix.reshape(weights_view.shape).clone()
