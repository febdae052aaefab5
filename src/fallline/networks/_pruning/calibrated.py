"""`prune` to a sparsity with `data`: choose the layers, and prune them in the order of the forward pass."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence

from ...core import models
from ...core.errors import InputError, join_first_names
from ...core.running._host_loop import StateLoop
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
from .steps import Pruner, State, UnitTask, WeightTask
from .torch_network import TorchNetwork
from .unit_groups import UnitGroup, check_stored_units, find_unit_groups, remove_units

# of the parameters; the small hidden layer of a classifier's head is not worth a warning
_MIN_FRACTION_FOR_WARNING = 0.1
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

    **Arguments:**
    - `pattern`: "units" removes whole hidden units, "2:4" keeps two of every four consecutive weights, and "weights"
      removes arbitrary weights.
    - `where`: selects the weight arrays by their path.
    - `distill`: whether the pruned model is then trained to imitate the dense model, or the number of such steps.
    """
    # Most batches are used for the fit. The other batches are held out to test the fit.
    batches, calibration_indices, held_out_indices = collect_batches(data)
    network = TorchNetwork(model, batches) if models.is_torch_module(model) else JaxNetwork(model, batches)
    layers = select_layers(network, where)

    # The later steps append their own warnings to this list.
    warnings = describe_unprunable_matrices(network, where)

    # A task prunes one group of hidden units, or the weights of the layers that read one input.
    groups: list[UnitGroup] = []
    config_changes: list[ConfigChange] = []
    if pattern == "units":
        groups, config_changes = _select_unit_groups(model, network, layers, sparsity, warnings)
        check_stored_units(network, groups)
        layers = [layer for group in groups for layer in group.producers + group.consumers]
        tasks = [UnitTask(group, num_kept=group.count_kept_units(sparsity)) for group in groups]
    else:
        is_two_of_four = pattern == "2:4"
        if is_two_of_four:
            layers = _select_two_of_four_layers(network, layers, warnings)
        layer_sets = _group_by_shared_input(network, layers)
        tasks = [WeightTask(layer_set, sparsity, two_of_four=is_two_of_four) for layer_set in layer_sets]

    # Run the tasks. A checkpoint is resumed only if it was written for the same weights.
    weight_names = [layer.weight_name for layer in layers]
    pruner = Pruner(network, calibration_indices, held_out_indices, tasks)
    finished_run = run_pruner(pruner, batches, checkpoint_identity={"where": weight_names}, notes=warnings)

    undistilled = UndistilledModel(
        model=_build_pruned_model(network, finished_run, groups, config_changes),
        pruned_name_by_dense_name={name: name for name in weight_names},  # Each array keeps its name.
        steps=finished_run.step,
        warnings=warnings,
    )
    return finish_pruning(model, network, undistilled, calibration_indices, held_out_indices, distill, where)


def _build_pruned_model(
    network: Network, loop: StateLoop[State], groups: list[UnitGroup], config_changes: list[ConfigChange]
) -> Model:
    """Build a model from the arrays of a finished pruning loop, and cut the pruned hidden units out of them.

    Step i of the loop has set the outgoing weights of the pruned units of `groups[i]` to 0, but has not resized any
    array. `config_changes` write the new widths into the configuration of a Transformers model.
    """
    finished_groups = groups[: loop.step]
    kept_units = dict(zip(finished_groups, loop.state.kept_units, strict=False))

    # After an early stop, the layers would have different widths, which no configuration can describe. The pruned
    # units then stay in the model as zeros.
    if loop.stop_reason and config_changes:
        kept_units = {}
        config_changes = []
    pruned = network.build_model(remove_units(network, loop.state.changed_arrays, kept_units))
    apply_config_changes(pruned, config_changes)
    return pruned


def _select_two_of_four_layers(network: Network, layers: list[Layer], notes: list[str]) -> list[Layer]:
    """Return the layers that allow 2:4 sparsity, because their number of input channels is a multiple of 4.

    A warning about the other layers, which stay dense, is appended to `notes`.
    """
    channels = {layer: network.arrays[layer.weight_name].shape[layer.input_axes[-1]] for layer in layers}
    divisible = [layer for layer in layers if channels[layer] % _TWO_OF_FOUR_BLOCK_SIZE == 0]
    if not divisible:
        raise InputError("pattern", got="'2:4'", expected="'weights', since no layer has a multiple of 4 inputs")

    # Layers with fewer than 4 channels, such as depthwise convolutions or those on RGB images, need no warning.
    skipped = [
        layer.weight_name for layer in layers if layer not in divisible and channels[layer] > _TWO_OF_FOUR_BLOCK_SIZE
    ]
    if skipped:
        notes.append(f"left dense, as their inputs are no multiple of 4: {join_first_names(skipped, 3)}")
    return divisible


def _select_unit_groups(
    model: Model, network: Network, layers: Sequence[Layer], sparsity: float, notes: list[str]
) -> tuple[list[UnitGroup], list[ConfigChange]]:
    """Choose the groups of hidden units to narrow, among the groups that `layers` compute.

    A Transformers model can be reloaded only if its configuration states the new widths. So a group that has no entry
    in the configuration is normally skipped. Warnings are appended to `notes`.

    Return the groups, and the changes of the configuration that state their new widths.
    """
    groups = _find_candidate_groups(network, layers)
    kept_counts = {
        group: group.count_kept_units(sparsity)
        for group in groups
        if group.count_kept_units(sparsity) < group.num_units
    }
    config_changes = find_config_changes(model, kept_counts)
    groups_missing_from_config = find_groups_missing_from_config(model, list(kept_counts), config_changes)

    # If no change of the configuration resizes a fully connected layer, the model is taken for a convolutional network.
    # Most widths of such a network are missing from its configuration, so almost all groups would be skipped. Instead,
    # narrow all groups, leave the configuration unchanged, and warn that the model cannot be reloaded.
    if groups_missing_from_config and not _resizes_fully_connected_layer(config_changes):
        notes.append(NOT_LOADABLE_WARNING)
        return groups, []

    _note_skipped_groups(network, groups_missing_from_config, notes)
    return [group for group in groups if group not in groups_missing_from_config], config_changes


def _resizes_fully_connected_layer(config_changes: Sequence[ConfigChange]) -> bool:
    """Whether any of the changes narrows hidden units that a fully connected layer reads."""
    reading_layers = [group.consumers[0] for change in config_changes for group in change.groups]

    # A weight matrix has one input axis, whereas the kernel of a convolution has several.
    return any(len(layer.input_axes) == 1 for layer in reading_layers)


def _note_skipped_groups(network: Network, skipped_groups: Sequence[UnitGroup], notes: list[str]) -> None:
    """Append a warning to `notes` if the groups of units that stay unpruned hold a large share of the parameters."""
    skipped_names = [layer.weight_name for group in skipped_groups for layer in group.producers + group.consumers]
    skipped_size = count_entries(network, skipped_names)
    total_size = count_entries(network, network.parameter_names)
    if skipped_size > _MIN_FRACTION_FOR_WARNING * total_size:
        description = describe_arrays(network, skipped_names)
        notes.append(f"left dense, as the configuration has no entry for their width: {description}")


def _find_candidate_groups(network: Network, layers: Sequence[Layer]) -> list[UnitGroup]:
    """Return the removable groups of hidden units that only `layers` compute, or raise `InputError` if none exist."""
    groups = [group for group in find_unit_groups(network) if set(group.producers) <= set(layers)]
    if not groups:
        expected = "two layers with only channel-wise operations between them, or pattern='weights'"
        raise InputError("model", got="one without hidden units that can be removed", expected=expected)

    # Prefer groups with a nonlinearity, which spares the linear bottlenecks of a MobileNet.
    nonlinear_groups = [group for group in groups if group.has_activation]
    return nonlinear_groups or groups


def _group_by_shared_input(network: Network, layers: Sequence[Layer]) -> list[list[Layer]]:
    """Group consecutive dense layers with one input, such as queries, keys and values, which share a Gram matrix."""
    graph = network.graph

    def identify_input(layer: Layer) -> object:
        """Return a key that is equal for dense layers with the same input, and unique for a convolution."""
        if len(layer.input_axes) != 1:
            return layer
        operands = [graph.nodes[use].inputs[0] for use in graph.nodes_by_layer[layer]]
        width = network.arrays[layer.weight_name].shape[layer.input_axes[0]]
        return operands, width, layer.bias_name is None, layer.num_experts

    return [list(same_input) for _, same_input in itertools.groupby(layers, identify_input)]
