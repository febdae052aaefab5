"""`prune` to a sparsity with `data`: choose the layers, and prune them in the order of the forward pass."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence

from ...core import models
from ...core.errors import InputError, join_first_names
from .batches import collect_batches
from .configuration import (
    NOT_LOADABLE_WARNING,
    ConfigChange,
    apply_config_changes,
    find_config_changes,
    find_groups_missing_from_config,
)
from .jax_network import JaxNetwork
from .network import Batch, Layer, Model, Network
from .outcome import UndistilledModel, finish_pruning, run_pruner
from .result import PrunedModel
from .selection import count_entries, describe_arrays, describe_unprunable_matrices, select_layers
from .steps import Pruner, UnitTask, WeightTask
from .torch_network import TorchNetwork
from .unit_groups import UnitGroup, find_unit_groups, remove_units

_MIN_FRACTION_FOR_WARNING = (
    0.1  # of the parameters; the small hidden layer of a classifier's head is not worth a warning
)
_TWO_OF_FOUR_BLOCK_SIZE = 4  # consecutive inputs, two of which the pattern "2:4" keeps


def prune_with_data(
    model: Model,
    sparsity: float,
    data: Iterable[Batch],
    pattern: str,
    where: Callable[[str], bool] | None,
    distill: bool | int,
) -> PrunedModel:
    """Prune each layer to a sparsity, refit it on the calibration data, and compare the result with the dense model.

    `pattern` is "units" to remove whole hidden units, "2:4" to keep two of every four consecutive weights, or "weights"
    to remove any. `where` selects weights by their path, and `distill` asks for a final training toward the dense
    model, as in `prune`.
    """
    batches, calibration, held_out = collect_batches(data)
    network = TorchNetwork(model, batches) if models.is_torch_module(model) else JaxNetwork(model, batches)
    layers = select_layers(network, where)
    warnings = describe_unprunable_matrices(network, where)

    # A task prunes one group of hidden units, or the weights of the layers that read one input.
    groups: list[UnitGroup] = []
    config_changes: list[ConfigChange] = []
    if pattern == "units":
        groups, config_changes = _select_unit_groups(model, network, layers, sparsity, warnings)
        layers = [layer for group in groups for layer in group.producers + group.consumers]
        tasks = [UnitTask(group, group.count_kept_units(sparsity)) for group in groups]
    else:
        if pattern == "2:4":
            layers = _select_two_of_four_layers(network, layers, warnings)
        tasks = [
            WeightTask(same_input, sparsity, pattern == "2:4") for same_input in _group_by_shared_input(network, layers)
        ]

    weight_names = list(dict.fromkeys(layer.weight for layer in layers))
    checkpoint_identity = {"where": [layer.weight for layer in layers]}
    loop = run_pruner(Pruner(network, calibration, held_out, tasks), batches, checkpoint_identity, warnings)

    # The loop has only set the removed units' outgoing weights to 0, for the first `loop.step` groups. The arrays
    # shrink now, and a Transformers configuration gets their new widths.
    kept_units = dict(zip(groups[: loop.step], loop.state.kept, strict=False))

    # After an early stop the layers would have different widths, which no configuration could describe. The removed
    # units then stay in the model as zeros.
    if loop.stop_reason and config_changes:
        kept_units = {}
        config_changes = []
    pruned = network.build_model(remove_units(network, loop.state.changed_arrays, kept_units))
    apply_config_changes(pruned, config_changes)

    # No block was deleted, so each array has the same name in the pruned model.
    draft = UndistilledModel(pruned, {name: name for name in weight_names}, loop.step, warnings)
    return finish_pruning(model, network, draft, calibration, held_out, distill, where)


def _select_two_of_four_layers(network: Network, layers: list[Layer], notes: list[str]) -> list[Layer]:
    """Return the layers whose input channels are a multiple of 4. Those that stay dense are added to the notes."""
    channels = {layer: network.arrays[layer.weight].shape[layer.input_axes[-1]] for layer in layers}
    divisible = [layer for layer in layers if channels[layer] % _TWO_OF_FOUR_BLOCK_SIZE == 0]
    if not divisible:
        raise InputError("pattern", got="'2:4'", expected="'weights', since no layer has a multiple of 4 inputs")

    # No one expects the pattern of depthwise kernels, or of those for three colors.
    skipped = [layer.weight for layer in layers if layer not in divisible and channels[layer] > _TWO_OF_FOUR_BLOCK_SIZE]
    if skipped:
        notes.append(f"left dense, as their inputs are no multiple of 4: {join_first_names(skipped, 3)}")
    return divisible


def _select_unit_groups(
    model: Model, network: Network, layers: Sequence[Layer], sparsity: float, notes: list[str]
) -> tuple[list[UnitGroup], list[ConfigChange]]:
    """Choose the groups of hidden units to narrow, among those that `layers` compute.

    Return the groups, and the changes of a Transformers configuration that state their new widths. A group whose width
    the configuration cannot state stays dense. But if it states the width of no dense layer at all, every group is
    narrowed and the configuration stays as it is. Warnings are appended to `notes`.
    """
    groups = [group for group in find_unit_groups(network) if set(group.producers) <= set(layers)]

    # Prefer groups with a nonlinearity, which spares the linear bottlenecks of a MobileNet.
    if any(group.has_activation for group in groups):
        groups = [group for group in groups if group.has_activation]
    if not groups:
        expected = "two layers with only channel-wise operations between them, or pattern='weights'"
        raise InputError("model", got="one without hidden units that can be removed", expected=expected)

    kept_counts = {
        group: group.count_kept_units(sparsity)
        for group in groups
        if group.count_kept_units(sparsity) < group.num_units
    }
    settings = find_config_changes(model, kept_counts)
    groups_without_setting = find_groups_missing_from_config(model, list(kept_counts), settings)

    # The configuration of a convolutional network sets a stray group at most, such as the stem. A dense layer is
    # recognized by its weights having a single input axis.
    describes_dense_layers = any(
        len(group.consumers[0].input_axes) == 1 for setting in settings for group in setting.groups
    )
    if groups_without_setting and not describes_dense_layers:
        notes.append(NOT_LOADABLE_WARNING)
        return groups, []

    skipped_names = [layer.weight for group in groups_without_setting for layer in group.producers + group.consumers]
    if count_entries(network, skipped_names) > _MIN_FRACTION_FOR_WARNING * count_entries(
        network, network.parameter_names
    ):
        notes.append(
            f"left dense, as the configuration has no entry for their width: {describe_arrays(network, skipped_names)}"
        )
    return [group for group in groups if group not in groups_without_setting], settings


def _group_by_shared_input(network: Network, layers: Sequence[Layer]) -> list[list[Layer]]:
    """Group consecutive dense layers with one input, such as queries, keys and values, which share a Gram matrix."""
    graph = network.graph

    def identify_input(layer: Layer) -> object:
        """Return a key that is equal for dense layers with the same input, and unique for a convolution."""
        if len(layer.input_axes) != 1:
            return layer
        operands = [graph.nodes[use].inputs[0] for use in graph.nodes_by_layer[layer]]
        width = network.arrays[layer.weight].shape[layer.input_axes[0]]
        return operands, width, layer.bias is None, layer.experts

    return [list(same_input) for _, same_input in itertools.groupby(layers, identify_input)]
