"""The ways in which a PyTorch model can shrink: widths that groups of units share, and stacks of blocks.

Inside a model of Transformers, only what its configuration can describe counts, so that `from_pretrained` loads it.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Sequence

from ...core.errors import InputError
from .block_references import BlockReferences, find_block_references
from .blocks import delete_blocks, find_residual_stacks, is_inside_submodules, path_after_deletion
from .configuration import (
    ConfigChange,
    ConfigPath,
    build_meta_model,
    find_config_changes,
    find_groups_missing_from_config,
    find_transformers_models,
    list_config_entries,
)
from .heads import find_head_config_changes
from .network import Layer, Model
from .torch_graph import SubmoduleCall
from .torch_network import TorchNetwork, make_traceable
from .unit_groups import WIDTH_MULTIPLE, UnitGroup, find_unit_groups

_MIN_KEPT_UNIT_FRACTION = 1 / 16  # of a layer's units; a narrower one saves hardly more time
_MAX_CANDIDATE_COUNTS = 192  # that are considered for one width; finer steps are lost in the noise of a timing
# fraction of the model's multiplications below which a width is not worth its measurements
_MIN_MULTIPLICATION_FRACTION = 0.01


@dataclasses.dataclass(frozen=True, eq=False)
class PrunableWidth:
    """Groups that shrink in proportion. `allowed_counts` are the units that the first may have, in falling order.

    If there is a configuration, `example_change` gives it `units_in_example` units. The units may be attention heads.
    """

    groups: tuple[UnitGroup, ...]
    allowed_counts: tuple[int, ...]
    example_change: ConfigChange | None = None
    units_in_example: int = 1
    is_attention: bool = False

    def compute_units_per_group(self, num_units: int) -> dict[UnitGroup, int]:
        """Return the units of each group if the first has `num_units`."""
        return {group: group.num_units * num_units // self.groups[0].num_units for group in self.groups}

    def make_config_changes(self, num_units: int) -> list[ConfigChange]:
        """Return the settings that give the first group `num_units` units."""
        if self.example_change is None or num_units == self.groups[0].num_units:
            return []
        entries = {}
        for path, value in self.example_change.entries.items():
            scaled = value * num_units / self.units_in_example
            entries[path] = type(value)(scaled) if scaled.is_integer() else scaled
        return [self.example_change._replace(entries=entries)]


@dataclasses.dataclass(frozen=True, eq=False)
class BlockStack:
    """The `blocks` in one container, which may hold other modules too, and the paths of those that are `removable`.

    In the configuration of the submodule, `depth_entry` has the container's length. `block_lists` are the lists with an
    item for each block, and `references` the entries that hold numbers of blocks.
    """

    blocks: tuple[SubmoduleCall, ...]
    removable: tuple[str, ...]
    container_length: int
    submodule_prefix: str = ""
    depth_entry: ConfigPath = ()
    block_lists: dict[ConfigPath, Sequence[object]] = dataclasses.field(default_factory=dict)
    references: BlockReferences = dataclasses.field(default_factory=BlockReferences)

    @property
    def pinned(self) -> set[str]:
        """The paths of the blocks without which the `references` would lose their meaning."""
        return {self.blocks[position].name for position in self.references.find_pinned_positions()}

    def find_positions(self, paths: Collection[str]) -> list[int]:
        """Return the positions of this stack's blocks that are among `paths`."""
        return [position for position, block in enumerate(self.blocks) if block.name in paths]

    def make_config_changes(self, removed_blocks: Collection[str]) -> list[ConfigChange]:
        """Return the changes of the configuration that describe this stack without the `removed_blocks`."""
        positions = self.find_positions(removed_blocks)
        if not (self.depth_entry and positions):
            return []
        entries = dict(self.references.renumber(positions))
        entries[self.depth_entry] = self.container_length - len(positions)
        for path, items in self.block_lists.items():
            entries[path] = [item for position, item in enumerate(items) if position not in positions]
        return [ConfigChange(self.submodule_prefix, entries)]


def count_multiplications(network: TorchNetwork, layers: Collection[Layer]) -> int:
    """Count the multiplications of these layers on the first batch."""
    total = 0
    for layer in layers:
        inputs = math.prod(network.arrays[layer.weight_name].shape[axis] for axis in layer.input_axes)
        total += inputs * sum(
            math.prod(network.graph.shapes.get(use, (0,))) for use in network.graph.nodes_by_layer[layer]
        )
    return total


def find_prunable_widths(network: TorchNetwork, layers: Collection[Layer]) -> list[PrunableWidth]:
    """Find the independent ways to narrow these layers, by removing hidden units or attention heads.

    Each returned `PrunableWidth` holds groups of units that must shrink together, and the sizes to which they may
    shrink. Widths that account for few multiplications, or that cannot shrink at all, are left out.
    """
    candidates = _find_hidden_widths(network, layers) + _find_attention_widths(network, layers)

    min_cost = _MIN_MULTIPLICATION_FRACTION * count_multiplications(network, network.graph.nodes_by_layer)
    costly = [width for width in candidates if count_multiplications(network, list_width_layers(width)) >= min_cost]
    widths = [_keep_accepted_counts(network.module, width) for width in costly]
    return [width for width in widths if len(width.allowed_counts) > 1]


def _find_hidden_widths(network: TorchNetwork, layers: Collection[Layer]) -> list[PrunableWidth]:
    """Find the hidden widths of a network that pruning can reduce.

    A `UnitGroup` is one hidden layer's neurons or channels. Several groups may have to keep equal sizes, as the MLPs of
    all blocks of a transformer do. Each returned `PrunableWidth` holds such groups and their allowed numbers of units.
    Only nonlinear units that `layers` compute are considered.
    """
    groups_in_layers = [group for group in find_unit_groups(network) if set(group.producers) <= set(layers)]

    # A group shrinks to a multiple of `WIDTH_MULTIPLE` units, so it must have more units than that.
    shrinkable_groups = [
        group for group in groups_in_layers if group.has_activation and group.num_units > WIDTH_MULTIPLE
    ]

    # In a Transformers model, one configuration entry sets the size of several groups. To find these entries, ask which
    # changes of the configuration would halve the groups. Each change found gives one width.
    widths = []
    halved_counts = {group: group.num_units // 2 for group in shrinkable_groups}
    config_changes = find_config_changes(network.module, halved_counts)
    for change in config_changes:
        groups_of_width = _sort_groups(network, change.groups)
        counts = _list_allowed_unit_counts(groups_of_width)

        # Store the size that this change sets, so that the change can be rescaled to other sizes.
        halved_count = halved_counts[groups_of_width[0]]
        widths.append(PrunableWidth(groups_of_width, counts, change, units_in_example=halved_count))

    # A group in a Transformers model cannot shrink if the configuration does not state its size.
    groups_in_config = {group for change in config_changes for group in change.groups}
    groups_missing_from_config = set(find_groups_missing_from_config(network.module, shrinkable_groups, config_changes))

    # The remaining groups lie outside any Transformers model. There, groups of equal size shrink together.
    non_transformers_groups = [
        group
        for group in shrinkable_groups
        if group not in groups_in_config and group not in groups_missing_from_config
    ]
    for size in sorted({group.num_units for group in non_transformers_groups}):
        groups_of_width = _sort_groups(network, [group for group in non_transformers_groups if group.num_units == size])
        widths.append(PrunableWidth(groups_of_width, _list_allowed_unit_counts(groups_of_width)))
    return widths


def _find_attention_widths(network: TorchNetwork, layers: Collection[Layer]) -> list[PrunableWidth]:
    """Return a width for each set of attentions whose number of heads the configuration sets together."""
    widths = []
    for change in find_head_config_changes(network, layers):
        groups_of_width = _sort_groups(network, change.groups)

        # An attention may keep any number of heads, from all heads down to one.
        head_counts = tuple(range(groups_of_width[0].num_units, 0, -1))
        widths.append(PrunableWidth(groups_of_width, head_counts, change, is_attention=True))
    return widths


def _sort_groups(network: TorchNetwork, groups: Collection[UnitGroup]) -> tuple[UnitGroup, ...]:
    """Sort groups of units by their size, and groups of equal size in the order of the forward pass."""
    return tuple(sorted(groups, key=lambda group: (group.num_units, network.graph.nodes_by_layer[group.consumers[0]])))


def list_width_layers(width: PrunableWidth) -> list[Layer]:
    """Return the layers that shrink with a width."""
    return list(dict.fromkeys(layer for group in width.groups for layer in group.producers + group.consumers))


def _list_allowed_unit_counts(groups: Sequence[UnitGroup]) -> tuple[int, ...]:
    """List the units that the first group may have, if all shrink alike to multiples of 8 in equal partitions."""
    full = groups[0].num_units
    step = WIDTH_MULTIPLE * math.ceil(full / WIDTH_MULTIPLE / _MAX_CANDIDATE_COUNTS)
    counts = [count for count in range(step, full, step) if count >= _MIN_KEPT_UNIT_FRACTION * full]
    multiples = {group: math.lcm(WIDTH_MULTIPLE, group.num_partitions) for group in groups}
    aligned = [count for count in counts if all(g.num_units * count % (full * multiples[g]) == 0 for g in groups)]
    return (full, *reversed(aligned))


def _keep_accepted_counts(module: Model, width: PrunableWidth) -> PrunableWidth:
    """Return a copy of a width with only the counts that the model's Transformers configuration accepts.

    For example, the number of heads may have to divide the hidden size.
    """
    if width.example_change is None:  # The model has no configuration.
        return width

    # If the example writes exactly that number, then the configuration states the count itself, not a ratio.
    example_values = list(width.example_change.entries.values())
    config_states_count_directly = example_values == [width.units_in_example]

    # Any number of hidden units can be stated directly. A number of attention heads must still be checked.
    if config_states_count_directly and not width.is_attention:
        return width

    # The first count is the unpruned size.
    full_count, *smaller_counts = width.allowed_counts
    if not width.is_attention:
        # These are hidden units, given by a ratio. Keep the multiples of 1/8 of the full count, since these fractions
        # are exact in binary.
        smaller_counts = [count for count in smaller_counts if 8 * count % full_count == 0]

    # Transformers may refuse a configuration, so try to build the model for each count.
    submodel = module.get_submodule(width.example_change.submodule_prefix.rstrip("."))
    accepted_counts = [full_count]
    for count in smaller_counts:
        (change,) = width.make_config_changes(count)
        if build_meta_model(submodel, change.entries) is not None:
            accepted_counts.append(count)
    return dataclasses.replace(width, allowed_counts=tuple(accepted_counts))


def find_removable_stacks(network: TorchNetwork, layers: Collection[Layer]) -> list[BlockStack]:
    """Find the innermost stacks of residual blocks from which blocks can be deleted.

    In a Transformers model, the configuration must have an entry for the depth of the stack. Any other model must still
    run when one of the blocks is deleted. Only blocks that consist of the selected `layers` are considered.
    """
    # If models are compared by the output of an inner layer, a deletion could remove or rename that layer.
    if network.runner.substitute_layers:
        return []

    transformers_by_prefix = dict(find_transformers_models(network.module))
    stacks = []
    for path, blocks in find_residual_stacks(network).items():
        removable = tuple(block.name for block in blocks if _has_only_selected_layers(network, block, layers))
        stack = BlockStack(
            blocks=tuple(blocks), removable=removable, container_length=len(network.module.get_submodule(path))
        )

        prefix = next((prefix for prefix in transformers_by_prefix if f"{path}.".startswith(prefix)), None)
        if prefix is not None:
            stack = dataclasses.replace(stack, submodule_prefix=prefix)
            stack_with_entry = _find_depth_entry(transformers_by_prefix[prefix], stack)
            if stack_with_entry is not None:
                stacks.append(stack_with_entry)
        elif any(_can_run_without_block(network, name) for name in removable):
            stacks.append(stack)
    return [stack for stack in stacks if not _contains_any_stack(stack, stacks)]


def _has_only_selected_layers(network: TorchNetwork, block: SubmoduleCall, layers: Collection[Layer]) -> bool:
    """Whether each layer of a block is among `layers`, or is the router of a mixture of experts."""
    graph = network.graph
    block_layers = filter(None, (graph.nodes[number].layer for number in block.nodes))
    return all(layer in layers or layer.weight_name in graph.router_weight_names for layer in block_layers)


def _contains_any_stack(outer: BlockStack, stacks: Sequence[BlockStack]) -> bool:
    """Whether one of `stacks` is nested inside a block of `outer`."""
    block_names = [block.name for block in outer.blocks]
    return any(is_inside_submodules(stack.blocks[0].name, block_names) for stack in stacks)


def _can_run_without_block(network: TorchNetwork, block: str) -> bool:
    """Whether the model accepts the first batch without the block that has this path."""
    module = make_traceable(network.copy_sharing_weights({}))
    delete_blocks(module, [block])
    try:
        network.runner.read_outputs(module, 0)
    except InputError:
        return False
    return True


def _find_depth_entry(model: Model, stack: BlockStack) -> BlockStack | None:
    """Return a copy of `stack` that records which configuration entry holds its number of blocks, or None.

    `stack` is a sequence of repeated blocks, such as a transformer's layers. Each candidate entry, such as
    `num_layers`, is lowered by one, and the model is built without weights. A block stays removable only if deleting it
    leaves exactly the parameter names and shapes of that shorter model. None means that no entry fits.
    """
    # `build_meta_model` builds a model without weights, with the given changes to its configuration.
    unpruned_model = build_meta_model(model, {})
    if unpruned_model is None or not stack.removable or len(stack.blocks) != stack.container_length:
        return None
    unpruned_shapes = list_parameter_shapes(unpruned_model)

    def predict_shapes_without(block: str) -> dict[str | None, tuple[int, ...]]:
        """Return the shapes of the parameters by name, as they are after deleting the block with this path."""
        removed = [block.removeprefix(stack.submodule_prefix)]
        shapes = {path_after_deletion(name, model, removed): shape for name, shape in unpruned_shapes.items()}
        shapes.pop(None, None)  # The parameters of the deleted block have the new name None.
        return shapes

    # Each candidate is a copy of `stack` with one guess for the entry.
    for stack_with_entry in _list_depth_candidates(model.config, stack):
        unpinned = [block for block in stack.removable if block not in stack_with_entry.pinned]
        if not unpinned:
            continue

        # Deleting one block takes exactly one change of the configuration.
        (depth_change,) = stack_with_entry.make_config_changes(removed_blocks=unpinned[-1:])
        shorter_model = build_meta_model(model, depth_change.entries)
        if shorter_model is None:  # Transformers refuses this configuration.
            continue
        shapes = list_parameter_shapes(shorter_model)
        if len(shapes) < len(unpruned_shapes):
            removable = tuple(block for block in stack.removable if predict_shapes_without(block) == shapes)
            if removable:
                return dataclasses.replace(stack_with_entry, removable=removable)
    return None


def _list_depth_candidates(config: object, stack: BlockStack) -> Iterator[BlockStack]:
    """Yield a copy of the stack for each configuration entry that may hold its number of blocks.

    An entry is a candidate if its value equals the length of the stack. Each copy has the path of one candidate in
    `depth_entry`, such as ("num_layers",), or ("depths", 2) for an item of a list.
    """
    # A path is a tuple of keys into nested configurations, such as ("text_config", "num_layers").
    entries = list_config_entries(config)
    lists_by_path = {path: value for path, value in entries.items() if isinstance(value, list | tuple)}
    depth_paths = [path for path, value in entries.items() if type(value) is int and value == stack.container_length]

    for depth_path in depth_paths:
        references = find_block_references(config, depth_path, stack.container_length)

        # The same configuration may have lists with one item per block, which must shrink with the stack. A list with
        # "token" in its name holds token IDs, so its length matches only by chance.
        config_path = depth_path[:-1]
        per_block_lists = {}
        for path, items in lists_by_path.items():
            is_in_same_config = path[:-1] == config_path
            has_other_meaning = path in references.entries or "token" in str(path[-1])
            if is_in_same_config and len(items) == stack.container_length and not has_other_meaning:
                per_block_lists[path] = items
        yield dataclasses.replace(stack, depth_entry=depth_path, block_lists=per_block_lists, references=references)

    # A model with several stacks may list their lengths in one entry, such as depths = [2, 2, 6, 2].
    for path, items in lists_by_path.items():
        for index, item in enumerate(items):
            if type(item) is int and item == stack.container_length:
                yield dataclasses.replace(stack, depth_entry=(*path, index))


def list_parameter_shapes(module: Model) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a module's parameters by name. A tied one appears under each of its names."""
    return {name: tuple(parameter.shape) for name, parameter in module.named_parameters(remove_duplicate=False)}
