"""The ways in which a PyTorch model can shrink: widths that groups of units share, and stacks of blocks.

Inside a model of Transformers, only what its configuration can describe counts, so that `from_pretrained` loads it.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterator, Sequence

from ...core.errors import InputError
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
_MIN_MULTIPLICATION_FRACTION = (
    0.01  # fraction of the model's multiplications below which a width is not worth its measurements
)


@dataclasses.dataclass(frozen=True, eq=False)
class PrunableWidth:
    """Groups that shrink in proportion. `counts` are the units that the first may have, from all of them down.

    `config_change` describes `units_in_config_change` units in the configuration, if there is one. The units may be
    attention heads.
    """

    groups: tuple[UnitGroup, ...]
    counts: tuple[int, ...]
    config_change: ConfigChange | None = None
    units_in_config_change: int = 1
    is_attention: bool = False

    def compute_units_per_group(self, num_units: int) -> dict[UnitGroup, int]:
        """Return the units of each group if the first has `num_units`."""
        return {group: group.num_units * num_units // self.groups[0].num_units for group in self.groups}

    def make_config_changes(self, num_units: int) -> list[ConfigChange]:
        """Return the settings that give the first group `num_units` units."""
        if self.config_change is None or num_units == self.groups[0].num_units:
            return []
        entries = {}
        for path, value in self.config_change.entries.items():
            scaled = value * num_units / self.units_in_config_change
            entries[path] = type(value)(scaled) if scaled.is_integer() else scaled
        return [self.config_change._replace(entries=entries)]


@dataclasses.dataclass(frozen=True, eq=False)
class BlockStack:
    """The `blocks` in one container, which has `length` children, and the paths of those that are `removable`.

    In the configuration of the submodule with the prefix `owner`, `depth_entry` has that length. `block_lists` are the
    lists with an item for each block, and `derived_entries` must be unset for another depth.
    """

    blocks: tuple[SubmoduleCall, ...]
    removable: tuple[str, ...]
    length: int
    owner: str = ""
    depth_entry: ConfigPath = ()
    block_lists: dict[ConfigPath, Sequence[object]] = dataclasses.field(default_factory=dict)
    derived_entries: tuple[ConfigPath, ...] = ()

    def make_config_changes(self, removed_blocks: Collection[str]) -> list[ConfigChange]:
        """Return the changes of the configuration that describe this stack without the `removed_blocks`."""
        positions = [position for position, block in enumerate(self.blocks) if block.name in removed_blocks]
        if not (self.depth_entry and positions):
            return []
        entries: dict[ConfigPath, object] = {}
        entries.update(dict.fromkeys(self.derived_entries))
        entries[self.depth_entry] = self.length - len(positions)
        for path, items in self.block_lists.items():
            entries[path] = [item for position, item in enumerate(items) if position not in positions]
        return [ConfigChange(self.owner, entries)]


def count_multiplications(network: TorchNetwork, layers: Collection[Layer]) -> int:
    """Count the multiplications of these layers on the first batch."""
    total = 0
    for layer in layers:
        inputs = math.prod(network.arrays[layer.weight].shape[axis] for axis in layer.input_axes)
        total += inputs * sum(
            math.prod(network.graph.shapes.get(use, (0,))) for use in network.graph.nodes_by_layer[layer]
        )
    return total


def find_prunable_widths(network: TorchNetwork, layers: Collection[Layer]) -> list[PrunableWidth]:
    """Find the independent ways to narrow these layers: their numbers of hidden units, and of attention heads.

    A `PrunableWidth` has groups of units that must shrink together, and the numbers of units that its first group may
    have. Widths that account for little work, or that cannot shrink at all, are left out.
    """
    module = network.module

    # Candidates are the groups that only these layers compute, with a nonlinearity and enough units to lose some.
    groups = [group for group in find_unit_groups(network) if set(group.producers) <= set(layers)]
    groups = [group for group in groups if group.has_activation and group.num_units > WIDTH_MULTIPLE]

    def sort_groups(members: Collection[UnitGroup]) -> tuple[UnitGroup, ...]:
        """Put the narrowest group first, and equally wide ones into the order of the forward pass."""
        return tuple(
            sorted(members, key=lambda group: (group.num_units, network.graph.nodes_by_layer[group.consumers[0]]))
        )

    # In a Transformers model, groups shrink together if one entry of the configuration halves them all.
    widths = []
    settings = find_config_changes(module, {group: group.num_units // 2 for group in groups})
    for setting in settings:
        members = sort_groups(setting.groups)
        widths.append(
            PrunableWidth(
                members, _list_allowed_unit_counts(members), setting, units_in_config_change=members[0].num_units // 2
            )
        )

    # Outside such a model, equally wide groups shrink together.
    groups_in_transformers = set(find_groups_missing_from_config(module, groups, settings)).union(
        *(setting.groups for setting in settings)
    )
    other_groups = [group for group in groups if group not in groups_in_transformers]
    for count in sorted({group.num_units for group in other_groups}):
        members = sort_groups([group for group in other_groups if group.num_units == count])
        widths.append(PrunableWidth(members, _list_allowed_unit_counts(members)))

    # Attentions may keep any number of heads, from all of them down to one.
    for setting in find_head_config_changes(network, layers):
        members = sort_groups(setting.groups)
        widths.append(PrunableWidth(members, tuple(range(members[0].num_units, 0, -1)), setting, is_attention=True))

    # The keys of `graph.nodes_by_layer` are all layers of the model.
    min_multiplications = _MIN_MULTIPLICATION_FRACTION * count_multiplications(network, network.graph.nodes_by_layer)
    widths = [
        width for width in widths if count_multiplications(network, list_width_layers(width)) >= min_multiplications
    ]
    widths = [_drop_counts_config_rejects(module, width) for width in widths]
    return [width for width in widths if len(width.counts) > 1]


def list_width_layers(width: PrunableWidth) -> list[Layer]:
    """Return the layers that shrink with a width."""
    return list(dict.fromkeys(layer for group in width.groups for layer in group.producers + group.consumers))


def _list_allowed_unit_counts(groups: Sequence[UnitGroup]) -> tuple[int, ...]:
    """List the units that the first group may have, such that all groups have a multiple of 8 if they shrink alike."""
    full = groups[0].num_units
    step = WIDTH_MULTIPLE * math.ceil(full / WIDTH_MULTIPLE / _MAX_CANDIDATE_COUNTS)
    counts = [count for count in range(step, full, step) if count >= _MIN_KEPT_UNIT_FRACTION * full]
    aligned = [count for count in counts if all(g.num_units * count % (full * WIDTH_MULTIPLE) == 0 for g in groups)]
    return (full, *reversed(aligned))


def _drop_counts_config_rejects(module: Model, width: PrunableWidth) -> PrunableWidth:
    """Return a copy of `width` with only those numbers of units or heads that the model's configuration accepts.

    For instance, a ratio of two widths may have to be an integer, or the number of heads must divide the hidden size.
    `width.config_change` is the change of the configuration that gives `width.units_in_config_change` units, or None
    outside a Transformers model.
    """
    if width.config_change is None:
        return width

    # An entry that is the number of hidden units itself can state any count.
    is_plain_count = list(width.config_change.entries.values()) == [width.units_in_config_change]
    if is_plain_count and not width.is_attention:
        return width

    dense_count, *smaller_counts = width.counts

    # Otherwise the entry of hidden units is a ratio. Multiples of an eighth are exact in binary, so the model cannot
    # round them to another width.
    if not width.is_attention:
        smaller_counts = [count for count in smaller_counts if 8 * count % dense_count == 0]

    # Try each count by building the Transformers model without weights; None means that it was refused.
    model = module.get_submodule(width.config_change.submodule_prefix.rstrip("."))
    accepted_counts = [dense_count]
    for count in smaller_counts:
        (setting,) = width.make_config_changes(count)
        if build_meta_model(model, setting.entries) is not None:
            accepted_counts.append(count)
    return dataclasses.replace(width, counts=tuple(accepted_counts))


def find_removable_stacks(network: TorchNetwork, layers: Collection[Layer]) -> list[BlockStack]:
    """Find the innermost stacks of residual blocks from which blocks can be deleted.

    A block is a candidate if each of its layers is among `layers` or is the router of a mixture of experts. In a
    Transformers model, the configuration must be able to state the new depth. Any other model must run without at least
    one of the candidates.
    """
    graph = network.graph

    # With a probe, one layer's output is compared in the place of the model's. That layer could be deleted or renamed.
    if network.runner.output_layer_override is not None:
        return []

    def has_only_selected_layers(block: SubmoduleCall) -> bool:
        block_layers = filter(None, (graph.nodes[number].layer for number in block.nodes))
        return all(layer in layers or layer.weight in graph.router_weight_names for layer in block_layers)

    transformers_by_prefix = dict(find_transformers_models(network.module))
    stacks = []
    for path, blocks in find_residual_stacks(network).items():
        removable = tuple(block.name for block in blocks if has_only_selected_layers(block))
        stack = BlockStack(tuple(blocks), removable, len(network.module.get_submodule(path)))
        prefix = next((prefix for prefix in transformers_by_prefix if f"{path}.".startswith(prefix)), None)
        if prefix is not None:  # the configuration of a Transformers model must be able to give the new depth
            described_stack = _find_depth_entry(
                transformers_by_prefix[prefix], dataclasses.replace(stack, owner=prefix)
            )
            if described_stack is not None:
                stacks.append(described_stack)
        elif any(_can_run_without_block(network, name) for name in removable):
            stacks.append(stack)

    def has_inner_stack(stack: BlockStack) -> bool:
        return any(
            is_inside_submodules(other.blocks[0].name, [block.name for block in stack.blocks]) for other in stacks
        )

    return [stack for stack in stacks if not has_inner_stack(stack)]


def _can_run_without_block(network: TorchNetwork, block: str) -> bool:
    """Whether the model accepts the first batch without the block that has this path."""
    module = make_traceable(network.copy_sharing_weights({}))
    delete_blocks(module, [block])
    try:
        network.runner.read_output(module, 0)
    except InputError:
        return False
    return True


def _find_depth_entry(model: Model, stack: BlockStack) -> BlockStack | None:
    """Find the entry of a Transformers configuration that holds the number of a stack's blocks, by trying each.

    Return a copy of the stack with that entry, or None if there is none. A block stays removable only if deleting it
    leaves exactly the parameters, by name and shape, of the model that is configured with one block less.
    """
    # A skeleton is the model built from a configuration without weights, or None if that is refused. A depth can
    # describe only a container whose children are all blocks.
    dense_skeleton = build_meta_model(model, {})
    if dense_skeleton is None or not stack.removable or len(stack.blocks) != stack.length:
        return None
    dense_shapes = list_parameter_shapes(dense_skeleton)

    def predict_shapes(block: str) -> dict[str | None, tuple[int, ...]]:
        """Return the names and shapes of the parameters that are left without this block."""
        removed = [block.removeprefix(stack.owner)]
        shapes = {path_after_deletion(name, model, removed): shape for name, shape in dense_shapes.items()}

        # `path_after_deletion` gives None for the parameters of the deleted block.
        shapes.pop(None, None)
        return shapes

    for candidate in _list_depth_candidates(model.config, stack):
        # Lower the candidate entry as if the last removable block were deleted, and see whether parameters vanish.
        (one_block_less,) = candidate.make_config_changes(stack.removable[-1:])
        skeleton = build_meta_model(model, one_block_less.entries)
        shapes = None if skeleton is None else list_parameter_shapes(skeleton)
        if shapes is not None and len(shapes) < len(dense_shapes):
            removable = tuple(block for block in stack.removable if predict_shapes(block) == shapes)
            if removable:
                return dataclasses.replace(candidate, removable=removable)
    return None


def _list_depth_candidates(config: object, stack: BlockStack) -> Iterator[BlockStack]:
    """Yield a copy of the stack for each configuration entry that equals its length, and so may be its depth.

    An entry is named by its path, a tuple of attribute names that may end in a position in a list. Each copy has that
    path as `depth_entry`, the lists that must shrink with the stack as `block_lists`, and the entries that must be
    unset for another depth as `derived_entries`.
    """
    entries = list_config_entries(config)
    list_entries_by_path = {path: value for path, value in entries.items() if isinstance(value, list | tuple)}
    depth_paths = [path for path, value in entries.items() if type(value) is int and value == stack.length]

    for depth_path in depth_paths:
        # A sibling list with an item for each block must shrink too. A list of special tokens may have that length by
        # chance.
        parent_path = depth_path[:-1]
        block_lists = {}
        for path, items in list_entries_by_path.items():
            if path[:-1] == parent_path and len(items) == stack.length and "token" not in str(path[-1]):
                block_lists[path] = items

        # A backbone of Transformers stores which of its stages it returns. Unset, these default to the last stage.
        is_backbone = (*parent_path, "stage_names") in list_entries_by_path
        derived_paths = ((*parent_path, "_out_features"), (*parent_path, "_out_indices")) if is_backbone else ()
        yield dataclasses.replace(stack, depth_entry=depth_path, block_lists=block_lists, derived_entries=derived_paths)

    # A model with several stages has a list of their depths.
    for path, items in list_entries_by_path.items():
        for position, item in enumerate(items):
            if type(item) is int and item == stack.length:
                yield dataclasses.replace(stack, depth_entry=(*path, position))


def list_parameter_shapes(module: Model) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a module's parameters by name. A tied one appears under each of its names."""
    return {name: tuple(parameter.shape) for name, parameter in module.named_parameters(remove_duplicate=False)}
