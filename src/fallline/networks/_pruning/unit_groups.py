"""Find the hidden units of a network: all entries of its arrays that go when a unit goes.

The operations between layers fall into connected components. One is a group of units if it acts on each channel by
itself, and is neither a residual stream nor an output. A concatenation passes the units on, at an offset among others.
The graph proposes the groups, and a forward pass confirms them.

A grouped convolution splits the units on either side into partitions, which must stay equally large.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from types import ModuleType
from typing import NamedTuple

import numpy as np

from ...core.checkpoints.changed_runs import refuse_if_changed
from ...core.errors import InputError
from ...core.running._job import current_job
from .components import Component, Placement, expand_positions, place_units, split_into_components
from .network import ADDITION_OPS, ArraysByName, Graph, Layer, Network, OutputsByName, Tensor, have_same_shapes

WIDTH_MULTIPLE = 8  # fast matrix products need such widths, and the kernels for stacked experts accept no others

# Operations that mix channels. The forward pass would reject them too, but at the cost of a pass for each group.
_CHANNEL_MIXING_PATTERN = re.compile("attention|softmax|mm$|matmul|einsum|dot_general|(layer|group|rms)_norm")
_AFFINE_OPS = ("batch_norm", "dropout", "pad")


class UnitAxis(NamedTuple):
    """An axis of an array. Row j of `positions` has those along it that belong to unit j.

    After a concatenation, the axis has `num_other_entries` that belong to none of these units. The input axis of a
    `grouped_reader`, which is a grouped convolution, counts the channels of all its groups in turn.
    """

    array_name: str
    axis: int
    positions: np.ndarray
    num_other_entries: int = 0
    grouped_reader: Layer | None = None

    @property
    def num_groups(self) -> int:
        """The number of a convolution's groups over which the positions run."""
        return self.grouped_reader.groups if self.grouped_reader else 1

    def join_groups(self, xp: ModuleType, array: Tensor) -> Tensor:
        """Return the array with all positions along the axis: the kernels of a convolution's groups side by side."""
        if self.grouped_reader is None:
            return array
        return _move_blocks(xp, array, self.num_groups, self.grouped_reader.output_axes[0], self.axis)

    def split_groups(self, xp: ModuleType, array: Tensor) -> Tensor:
        """Undo `join_groups`."""
        if self.grouped_reader is None:
            return array
        return _move_blocks(xp, array, self.num_groups, self.axis, self.grouped_reader.output_axes[0])


@dataclasses.dataclass(frozen=True, eq=False)
class UnitGroup:
    """`num_units` units, which the `producers` write and the `consumers` read. The consumers' `unit_axes` come last.

    Each of the `num_partitions` runs of consecutive units must keep as many as the others.
    """

    num_units: int
    producers: tuple[Layer, ...]
    consumers: tuple[Layer, ...]
    unit_axes: tuple[UnitAxis, ...]
    has_activation: bool
    num_partitions: int = 1

    @property
    def num_experts(self) -> int:
        """The number of stacked experts, each of which has `num_units` units of its own; 0 for an ordinary group."""
        return self.consumers[0].num_experts

    @property
    def consumer_axes(self) -> tuple[UnitAxis, ...]:
        """The axes along which the consumers read the units."""
        return self.unit_axes[-len(self.consumers) :]

    @property
    def ranking_consumers(self) -> list[Layer]:
        """The layers whose needs rank the units: the last consumer, and for a skip connection also the first."""
        is_concatenated = any(unit_axis.num_other_entries for unit_axis in self.consumer_axes)
        return list(dict.fromkeys((self.consumers[0 if is_concatenated else -1], self.consumers[-1])))

    def split_experts(self) -> list[UnitGroup]:
        """Return a group for each stacked expert, or an equal group if there are none."""
        by_expert = zip(*(layer.split_experts() for layer in self.consumers), strict=True)
        return [dataclasses.replace(self, consumers=consumers) for consumers in by_expert]

    def find_unit_columns(self, consumer: Layer, width: int) -> np.ndarray:
        """Return a matrix whose row j has the columns that unit j feeds in the weight matrix of the layer `consumer`.

        That matrix has `width` columns. For a convolution they are all input channels for each position of the kernel
        in turn, so a unit has its channels once for each position. The columns of a grouped convolution are numbered
        through the matrices of all its groups.
        """
        input_axis = (consumer.weight_name, consumer.input_axes[-1])
        unit_axis = next(axis for axis in self.unit_axes if axis[:2] == input_axis)
        channels_per_group = (unit_axis.positions.size + unit_axis.num_other_entries) // consumer.groups
        groups, channels = np.divmod(unit_axis.positions, channels_per_group)
        kernel_offsets = np.arange(0, width, channels_per_group)
        return ((groups * width + channels)[:, :, None] + kernel_offsets).reshape(self.num_units, -1)

    def choose_units(self, priorities: np.ndarray, count: int) -> np.ndarray:
        """Return the sorted indices of `count` units: those of the highest priority in each partition."""
        by_partition = priorities.reshape(self.num_partitions, -1)
        ranks = np.argsort(-by_partition, kind="stable").argsort()
        return np.flatnonzero(ranks < count // self.num_partitions)

    def count_kept_units(self, sparsity: float) -> int:
        """Return the number of units that are left at a sparsity: at least one in each partition."""
        partition_size = self.num_units // self.num_partitions
        count = self.num_partitions * max(1, partition_size - round(sparsity * partition_size))
        if self.num_experts and self.num_units % WIDTH_MULTIPLE == 0:
            return max(1, round(count / WIDTH_MULTIPLE)) * WIDTH_MULTIPLE
        return count


def find_unit_groups(network: Network) -> list[UnitGroup]:
    """Find the groups of hidden units that can be removed, in the order of the layers that read them.

    In the chain linear → ReLU → linear, the outputs of the first layer form a group, and the second layer reads it. In
    general, the edges into each layer and each concatenation are deleted from the graph. Each connected component that
    remains is a candidate. Finally, a trial run checks that the model still works if some units of each are removed.
    """
    graph = network.graph
    depthwise = {layer for layer in graph.nodes_by_layer if _is_depthwise(network, layer)}
    components = split_into_components(graph, depthwise, cuts_concatenations=True)
    groups = _find_removable_groups(network, components)

    # A concatenation along another axis, such as that of the tokens, is an ordinary operation on each channel.
    if graph.concatenations:
        covered_layers = {layer for group in groups for layer in group.producers}
        joined_components = [
            component
            for component in split_into_components(graph, depthwise, cuts_concatenations=False)
            if not graph.concatenations.keys().isdisjoint(component.nodes)
            and covered_layers.isdisjoint(component.layers)
        ]
        groups += _find_removable_groups(network, joined_components)
    return sorted(groups, key=lambda group: graph.nodes_by_layer[group.consumers[0]])


def check_stored_units(network: Network, groups: Sequence[UnitGroup]) -> None:
    """Refuse a stored run that began before the grouped convolutions among these units could be narrowed."""

    def has_wide_groups(layer: Layer) -> bool:
        return 1 < layer.groups < network.arrays[layer.weight_name].shape[layer.output_axes[0]]

    if any(group.num_partitions > 1 or any(map(has_wide_groups, group.producers)) for group in groups):
        with current_job() as job:
            refuse_if_changed("pruning of grouped convolutions", job.checkpoint, "its steps were planned without them")


def _is_depthwise(network: Network, layer: Layer) -> bool:
    """Whether a layer is a grouped convolution with one input channel in each group."""
    return layer.groups > 1 and network.arrays[layer.weight_name].shape[layer.input_axes[-1]] == 1


def _find_removable_groups(network: Network, components: Sequence[Component]) -> list[UnitGroup]:
    proposals = (_propose_unit_group(network, component) for component in components)
    return _filter_removable_groups(network, [group for group in proposals if group is not None])


def remove_units(
    network: Network, changed_arrays: ArraysByName, kept_units: Mapping[UnitGroup, np.ndarray]
) -> dict[str, Tensor]:
    """Cut the removed hidden units out of a network's arrays, and return all changed arrays by name.

    **Arguments:**
    - `changed_arrays`: the arrays that already differ from the network's, at their full size. The result includes them.
    - `kept_units`: for each group, the indices of the units that stay. A mixture of experts has a row of indices for
      each expert. Groups that share entries of an array must keep the same units.
    """
    # Mark the entries that stay along each axis that runs over units, with a row for each expert.
    is_kept_by_axis: dict[tuple[str, int], tuple[UnitAxis, np.ndarray]] = {}
    for group, units in kept_units.items():
        units_by_expert = np.atleast_2d(units)
        for unit_axis in group.unit_axes:
            name, axis, positions, others, _ = unit_axis
            everything = np.ones((len(units_by_expert), positions.size + others), bool)
            _, is_kept = is_kept_by_axis.setdefault((name, axis), (unit_axis, everything))
            for row, expert_units in zip(is_kept, units_by_expert, strict=True):
                row[np.delete(positions, expert_units, axis=0)] = False

    arrays = dict(changed_arrays)
    for (name, axis), (unit_axis, is_kept) in is_kept_by_axis.items():
        array = unit_axis.join_groups(network.xp, arrays.get(name, network.arrays[name]))
        if len(is_kept) == 1:
            array = _take(array, axis, np.flatnonzero(is_kept))
        else:
            # Axis 0 runs over the experts. In `array[expert]` it is gone, so `axis` becomes `axis - 1`.
            array = network.xp.stack(
                [_take(array[expert], axis - 1, np.flatnonzero(row)) for expert, row in enumerate(is_kept)]
            )
        array = unit_axis.split_groups(network.xp, array)

        # Flattening and reshaping back makes the array contiguous, as safetensors requires.
        arrays[name] = array.reshape(-1).reshape(array.shape)
    return arrays


def zero_units(
    network: Network, changed_arrays: ArraysByName, unit_axes: Iterable[UnitAxis], kept_units: np.ndarray
) -> dict[str, Tensor]:
    """Return the `changed_arrays`, and copies with zeros along the `unit_axes` for all but the `kept_units`."""
    arrays = dict(changed_arrays)
    xp = network.xp
    for unit_axis in unit_axes:
        name = unit_axis.array_name
        array = unit_axis.join_groups(xp, xp.asarray(arrays.get(name, network.arrays[name]), copy=True))
        xp.moveaxis(array, unit_axis.axis, 0)[np.delete(unit_axis.positions, kept_units, axis=0).ravel()] = 0
        arrays[name] = unit_axis.split_groups(xp, array)
    return arrays


def find_kept_columns(consumer: Layer, width: int, kept_units: Mapping[UnitGroup, np.ndarray]) -> np.ndarray:
    """Return those of the `width` columns of each of a layer's weight matrices that no removed unit feeds."""
    is_kept = np.ones(consumer.groups * width, bool)
    for group, units in kept_units.items():
        if consumer in group.consumers:
            is_kept[np.delete(group.find_unit_columns(consumer, width), units, axis=0)] = False
    return np.flatnonzero(is_kept)


def are_outputs_close(network: Network, actual: OutputsByName, expected: OutputsByName) -> bool:
    """Whether all outputs agree to half of the model's digits."""

    def is_close(name: str) -> bool:
        squared_error = float(((actual[name].rows - expected[name].rows) ** 2).sum())
        return squared_error <= network.machine_epsilon * float((expected[name].rows ** 2).sum())

    return have_same_shapes(actual, expected) and all(map(is_close, expected))


def _take(array: Tensor, axis: int, positions: np.ndarray) -> Tensor:
    return array[(slice(None),) * axis + (positions,)]


def _move_blocks(xp: ModuleType, array: Tensor, count: int, source_axis: int, target_axis: int) -> Tensor:
    """Split an array into `count` equal blocks along one axis, and join them along another."""
    blocks = np.arange(array.shape[source_axis]).reshape(count, -1)
    return xp.concatenate([_take(array, source_axis, block) for block in blocks], target_axis)


def _propose_unit_group(network: Network, component: Component) -> UnitGroup | None:
    """Describe the hidden units in a connected component of the graph, or return None if they cannot be removed.

    The producers are the layers inside the component, and the consumers are the layers that read it, directly or after
    concatenations. The returned group lists every axis of an array that runs over the units.
    """
    graph = network.graph

    # Reject channels that more layers read than write. A depthwise convolution only passes channels on.
    writers = component.writers
    if not writers or len(component.readers) > len(writers) or component.concatenation_count:
        return None

    # The shortest axis has one entry per unit. Every other length must be a multiple of that.
    lengths = [*_count_channels(network, component).values(), *(link.length for link in component.links)]
    unit_count = min(lengths)

    # PyTorch and Equinox store a kernel with its channels first, and their feature maps have channels first too.
    is_convolution = len(writers[0].input_axes) > 1
    has_channels_first = is_convolution and writers[0].output_axes[0] < 2
    placements = place_units(component, np.arange(unit_count)[:, None], unit_count, has_channels_first)
    if unit_count < 2 or placements is None:
        return None

    nodes = sorted({index for placement in placements for index in placement.component.nodes})
    producers = list(dict.fromkeys(layer for placement in placements for layer in placement.component.layers))
    readers = {layer for placement in placements for layer in placement.component.readers}
    consumers = sorted(readers, key=lambda layer: graph.nodes_by_layer[layer])
    if not consumers or not _is_channelwise(graph, nodes, producers + consumers):
        return None

    unit_axes = _locate_units(network, placements, has_channels_first)
    if unit_axes is None:
        return None
    consumer_axes = _list_input_axes(consumers)
    unit_axes.sort(key=lambda unit_axis: unit_axis[:2] in consumer_axes)
    has_activation = any(graph.nodes[i].operation not in _AFFINE_OPS for i in nodes if not graph.nodes[i].layer)

    # The groups of a convolution stay equally large only if the units are all its channels on that side.
    grouped_writers = [layer for layer in writers if layer.groups > 1]
    grouped_readers = [layer for layer in consumers if layer.groups > 1]
    grouped_axes = _list_output_axes(grouped_writers) + _list_input_axes(grouped_readers)
    if any(unit_axis.num_other_entries for unit_axis in unit_axes if unit_axis[:2] in grouped_axes):
        return None
    partition_count = math.lcm(*(layer.groups for layer in grouped_writers + grouped_readers))
    if unit_count % partition_count or unit_count == partition_count:
        return None
    return UnitGroup(unit_count, tuple(producers), tuple(consumers), tuple(unit_axes), has_activation, partition_count)


def _count_channels(network: Network, component: Component) -> dict[tuple[str, int], int]:
    """Count the channels that each layer writes to a component or reads from it, by the axis of its weights."""
    counts = {(name, axis): network.arrays[name].shape[axis] for name, axis in _list_output_axes(component.layers)}
    for layer in component.readers:
        name, axis = layer.weight_name, layer.input_axes[-1]
        counts[name, axis] = layer.groups * network.arrays[name].shape[axis]
    return counts


def _locate_units(network: Network, placements: Sequence[Placement], has_channels_first: bool) -> list[UnitAxis] | None:
    """List the axes of arrays that run over the units in these components, or return None if a length does not fit."""
    positions_by_axis: dict[tuple[str, int], list[np.ndarray]] = {}
    lengths: dict[tuple[str, int], int] = {}
    for component, positions, channel_count in placements:
        depthwise = [layer for layer in component.layers if layer not in component.writers]
        if any(layer.groups != channel_count for layer in depthwise):
            return None
        consumer_axes = _list_input_axes(component.readers)
        layer_lengths = _count_channels(network, component)
        if any(length % channel_count for length in layer_lengths.values()):
            return None

        # A depthwise convolution with several outputs for each channel puts these side by side.
        has_multiplier = any(layer_lengths[axis] > channel_count for axis in _list_output_axes(depthwise))

        # Biases, normalizations and activation slopes also have an entry for each unit.
        other_names = network.graph.find_non_layer_arrays(component.nodes)
        other_names += [layer.bias_name for layer in component.layers if layer.bias_name]
        vector_axes = _find_vector_axes(network, other_names, [channel_count, *layer_lengths.values()])
        lengths |= {(name, axis): network.arrays[name].shape[axis] for name, axis in vector_axes} | layer_lengths

        for name, axis in dict.fromkeys([*layer_lengths, *vector_axes]):
            is_flattened = has_multiplier or (has_channels_first and (name, axis) in consumer_axes)
            entries = expand_positions(positions, channel_count, lengths[name, axis], is_flattened)
            positions_by_axis.setdefault((name, axis), []).append(entries)

    grouped = [layer for placement in placements for layer in placement.component.readers if layer.groups > 1]
    grouped_by_axis = dict(zip(_list_input_axes(grouped), grouped, strict=True))
    unit_axes = []
    for (name, axis), parts in positions_by_axis.items():
        positions = np.unique(np.hstack(parts), axis=1)  # A concatenation may hold the same units several times.
        other_count = lengths[name, axis] - positions.size
        unit_axes.append(UnitAxis(name, axis, positions, other_count, grouped_by_axis.get((name, axis))))
    return unit_axes


def _list_output_axes(layers: Iterable[Layer]) -> list[tuple[str, int]]:
    return [(layer.weight_name, layer.output_axes[0]) for layer in layers]


def _list_input_axes(layers: Iterable[Layer]) -> list[tuple[str, int]]:
    """List the axis of each layer's input channels, which comes after any window axes of a convolution."""
    return [(layer.weight_name, layer.input_axes[-1]) for layer in layers]


def _find_vector_axes(network: Network, names: Sequence[str], lengths: Sequence[int]) -> list[tuple[str, int]]:
    """Return (name, axis) for each named array that is a vector of one of these `lengths`, ignoring axes of size 1."""
    vector_axes = []
    for name in names:
        shape = tuple(network.arrays[name].shape)
        size = math.prod(shape)
        if size in lengths and size in shape:
            vector_axes.append((name, shape.index(size)))
    return vector_axes


def _is_channelwise(graph: Graph, component: Sequence[int], layers: Sequence[Layer]) -> bool:
    """Whether some nodes seem to treat each channel separately. The `layers` compute or read these channels."""
    # The model's outputs must keep their size.
    is_output = any(node_index in graph.output_nodes for node_index in component)

    # The channels cannot be located in some weights.
    has_slice_of_fused_matrix = any(layer.part is not None for layer in layers)
    has_several_output_axes = any(len(layer.output_axes) != 1 for layer in layers)
    has_unequal_expert_counts = len({layer.num_experts for layer in layers}) > 1
    if is_output or has_slice_of_fused_matrix or has_several_output_axes or has_unequal_expert_counts:
        return False

    # No operation between the layers may add a residual stream or mix channels.
    for node_index in component:
        node = graph.nodes[node_index]
        if node.layer:
            continue
        if _is_residual_sum(graph, node_index) or _CHANNEL_MIXING_PATTERN.search(node.operation):
            return False
    return True


def _is_residual_sum(graph: Graph, node_index: int) -> bool:
    """Whether a node adds values that come from different layers. Adding a bias does not count."""
    node = graph.nodes[node_index]
    sources_of_terms = set()
    for operand_index in node.inputs:
        operand = graph.nodes[operand_index]
        is_bias = operand.array_names and not operand.inputs
        if not is_bias:
            sources_of_terms.add(operand.upstream_layer_nodes)
    return node.operation in ADDITION_OPS and len(sources_of_terms) > 1


def _filter_removable_groups(network: Network, groups: list[UnitGroup]) -> list[UnitGroup]:
    """Return the groups that pass `_is_removable`. One pass tests them all, and bisection finds those that fail."""
    if not groups or _is_removable(network, groups):
        return groups
    if len(groups) == 1:
        return []
    half = len(groups) // 2
    return _filter_removable_groups(network, groups[:half]) + _filter_removable_groups(network, groups[half:])


def _is_removable(network: Network, groups: Sequence[UnitGroup]) -> bool:
    """Whether removing a random quarter of the units does the same as setting their outgoing weights to 0."""
    generator = np.random.default_rng(0)
    kept = {group: group.choose_units(generator.random(group.num_units), group.num_units * 3 // 4) for group in groups}
    try:
        output = network.make_output_function(remove_units(network, {}, kept))(0)
    except InputError, IndexError:  # the model's code relies on the number of units
        return False
    zeroed_arrays = {}
    for group, units in kept.items():
        zeroed_arrays = zero_units(network, zeroed_arrays, group.consumer_axes, units)
    return are_outputs_close(network, output, network.make_output_function(zeroed_arrays)(0))
