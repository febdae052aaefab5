"""Refit a model whose blocks were deleted, while its units and heads are removed.

Each layer that writes to a residual stream is fitted to bring that stream back to the dense model's. So it makes up
for deleted blocks too: the last layer before a gap aims at the stream after the gap.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from .blocks import is_inside_submodules, map_to_last_replaced_block, path_after_deletion
from .layer_solver import CalibrationSample
from .network import ArraysByName, Layer, Tensor
from .resizing import Architecture, apply_architecture
from .steps import Pruner, UnitTask
from .torch_graph import SubmoduleCall
from .torch_network import TorchNetwork
from .trials import ArchitectureTrials
from .unit_groups import UnitAxis, UnitGroup

# A refit uses this many rows of data for each input of a layer. The distillation makes better use of any further rows.
_REFIT_ROWS_PER_INPUT = 4.0
_MAX_HELD_OUT_BATCHES = 4  # batches, which suffice to tell a refit that helps from one that harms


class ResidualStreamPruner(Pruner):
    """Prunes `shallow_network`, a network without some blocks. `teachers` maps its layers to the `dense` ones."""

    def __init__(
        self,
        shallow: TorchNetwork,
        dense: TorchNetwork,
        teachers: Mapping[Layer, Layer],
        calibration: Sequence[int],
        held_out_batches: Sequence[int],
        tasks: Sequence[UnitTask],
    ):
        super().__init__(shallow, calibration, held_out_batches, tasks)
        self.groups = [task.group for task in tasks]
        self.shallow_network = shallow
        self._dense_network = dense
        self._dense_layer_by_layer = teachers

    def read_samples(
        self, layer: Layer, changed_arrays: ArraysByName, batch: int, first_changeable_node: int
    ) -> Iterator[CalibrationSample]:
        """Yield the inputs of a layer of the shallow model on one batch, each with a reference from the dense model.

        The shallow model is the dense model without the deleted blocks. If the layer adds to a residual stream, the
        reference is the dense model's stream. Otherwise the reference is the input of the corresponding dense layer.

        **Arguments:**
        - `changed_arrays`: the arrays of the shallow model that have already been refitted.
        - `batch`: the index of the batch.
        - `first_changeable_node`: the first node of the shallow graph that may still change. Earlier results are
          cached.
        """
        shallow = self.shallow_network
        dense = self._dense_network

        # Translate the layer and the first changeable node to the dense model.
        dense_layer = self._dense_layer_by_layer[layer]
        first_changeable_layer = shallow.graph.nodes[first_changeable_node].layer or layer
        first_dense_node = dense.graph.nodes_by_layer[self._dense_layer_by_layer[first_changeable_layer]][0]

        # The two models may route different tokens to an expert, so the rows of an expert have no dense reference.
        is_expert = shallow.graph.nodes_by_layer[layer][0] in shallow.graph.row_selection_nodes
        if not is_expert and shallow.find_residual_path(layer) and dense.find_residual_path(dense_layer):
            inputs, stream = shallow.read_inputs_and_residual_stream(
                changed_arrays, batch, layer, first_changeable_node
            )
            _, dense_stream = dense.read_inputs_and_residual_stream(None, batch, dense_layer, first_dense_node)
            yield CalibrationSample(dense_reference=dense_stream, inputs=inputs, residual_stream=stream)
            return

        # If there are no dense inputs of the same shape, the inputs serve as their own reference.
        all_dense_inputs = (
            iter(()) if is_expert else dense.read_layer_inputs(None, batch, dense_layer, first_dense_node)
        )
        for inputs in shallow.read_layer_inputs(changed_arrays, batch, layer, first_changeable_node):
            dense_inputs = next(all_dense_inputs, inputs)
            reference = dense_inputs if dense_inputs.shape == inputs.shape else inputs
            yield CalibrationSample(dense_reference=reference, inputs=inputs)


def plan_refit(
    trials: ArchitectureTrials, architecture: Architecture, layers: list[Layer], held_out_batches: range
) -> ResidualStreamPruner:
    """Delete an architecture's blocks from a copy of the model, and return the pruner that will narrow and refit it.

    Each refitted layer imitates a teacher layer of the dense model. The teacher is usually the same layer. But the last
    layer before a run of deleted blocks imitates the last layer of that run, to make up for the deletion.

    **Arguments:**
    - `trials`: holds the dense network and its stacks of blocks.
    - `layers`: the layers that may change.
    - `held_out_batches`: the indices of the batches that validate each refit.
    """
    dense = trials.network
    removed = architecture.removed
    special_teachers, inherited_arrays = _plan_deleted_block_stand_ins(trials, removed, layers)
    module = dense.copy_sharing_weights(inherited_arrays)
    apply_architecture(module, Architecture(removed=removed), trials.stacks)
    shallow = TorchNetwork(module, dense.runner.batches)

    tasks = _list_tasks(trials, architecture, layers, special_teachers)
    refitted_layers = [layer for task in tasks for layer in task.group.consumers]

    # The deletion renumbers the blocks, so the layers have new names in the shallow model.
    teachers = {_rename_layer(layer, dense, removed): special_teachers.get(layer, layer) for layer in refitted_layers}
    return ResidualStreamPruner(
        shallow,
        dense,
        teachers=teachers,
        calibration=trials.choose_batches(refitted_layers, _REFIT_ROWS_PER_INPUT),
        held_out_batches=held_out_batches[:_MAX_HELD_OUT_BATCHES],
        tasks=[task._replace(group=_rename_group(task.group, dense, removed)) for task in tasks],
    )


def _rename_layer(layer: Layer, dense: TorchNetwork, removed_blocks: Sequence[str]) -> Layer:
    """Return a layer of the dense network with the array names that it has after `removed_blocks` are deleted."""
    bias = layer.bias and path_after_deletion(layer.bias, dense.module, removed_blocks)
    return dataclasses.replace(layer, weight=path_after_deletion(layer.weight, dense.module, removed_blocks), bias=bias)


def _rename_group(group: UnitGroup, dense: TorchNetwork, removed_blocks: Sequence[str]) -> UnitGroup:
    """Return a group of the dense network with the array names that it has after `removed_blocks` are deleted."""
    producers = tuple(_rename_layer(layer, dense, removed_blocks) for layer in group.producers)
    consumers = tuple(_rename_layer(layer, dense, removed_blocks) for layer in group.consumers)
    members = []
    for member in group.members:
        new_name = path_after_deletion(member.array, dense.module, removed_blocks)
        members.append(member._replace(array=str(new_name)))
    return dataclasses.replace(group, producers=producers, consumers=consumers, members=tuple(members))


def _plan_deleted_block_stand_ins(
    trials: ArchitectureTrials, removed_blocks: Sequence[str], layers: list[Layer]
) -> tuple[dict[Layer, Layer], dict[str, Tensor]]:
    """Plan how the surviving block before each run of deleted blocks makes up for that run.

    For example, suppose that blocks 3 and 4 are deleted. The last layer of block 2 is then refitted to reproduce the
    dense model's residual stream after block 4. Only `layers` may be refitted.

    Return two dictionaries:
    - The teachers map the last layer of each such survivor to the last layer of the deleted run.
    - The inherited arrays are copied from the end of the run, such as a final normalization. They are keyed by their
      names in the survivor.
    """
    dense = trials.network
    teachers = {}
    inherited_arrays = {}
    for stack in trials.stacks:
        for survivor, last_removed in map_to_last_replaced_block(stack.blocks, removed_blocks).items():
            if survivor == last_removed:  # No deleted block follows this survivor.
                continue

            # These layers are None if the block's last layer does not add to the residual stream.
            survivor_layer = _find_last_residual_layer(dense, survivor)
            teacher_layer = _find_last_residual_layer(dense, last_removed)
            if survivor_layer in layers and teacher_layer is not None:
                teachers[survivor_layer] = teacher_layer
                inherited_arrays |= _borrow_final_arrays(dense, survivor, survivor_layer, last_removed)
    return teachers, inherited_arrays


def _list_tasks(
    trials: ArchitectureTrials, architecture: Architecture, layers: list[Layer], bridges: Mapping[Layer, Layer]
) -> list[UnitTask]:
    """List the tasks that narrow groups of units and refit other layers, in the dense model's names and order.

    A task refits the `consumers` of a group, which are the layers that read its units. Only `layers` may be refitted.
    The keys of `bridges` are the layers that must make up for deleted blocks.
    """
    dense = trials.network
    graph = dense.graph

    # Narrow each group of each width. Attentions keep their best-ranked heads; other units are chosen in the refit.
    tasks = []
    for width, count in architecture.counts.items():
        for group, kept_count in width.compute_units_per_group(count).items():
            kept_heads = np.sort(trials.survey.head_rankings[group][:kept_count]) if width.is_attention else None
            tasks.append(UnitTask(group, kept_count, kept_heads))

    # Find the first node of the graph that changes: a layer before it has no error to correct.
    removed_blocks = [block for stack in trials.stacks for block in stack.blocks if block.name in architecture.removed]
    changed_nodes = [graph.nodes_by_layer[task.group.consumers[0]][0] for task in tasks]
    changed_nodes += [block.nodes.start for block in removed_blocks]
    first_change = min(changed_nodes, default=len(graph.nodes))

    # Any later layer that adds to a residual stream is refitted too. Its task is a dummy group in which all its inputs
    # form one unit, which is kept.
    narrowed_layers = {layer for task in tasks for layer in task.group.consumers}
    for layer in layers:
        has_error = layer in bridges or graph.nodes_by_layer[layer][0] > first_change
        if has_error and layer not in narrowed_layers and dense.find_residual_path(layer):
            input_count = dense.arrays[layer.weight].shape[layer.input_axes[0]]
            all_inputs = UnitAxis(layer.weight, layer.input_axes[0], np.arange(input_count)[None])
            group = UnitGroup(
                num_units=1, producers=(), consumers=(layer,), members=(all_inputs,), has_activation=False
            )
            tasks.append(UnitTask(group, kept=1))

    # Layers in deleted blocks need no task.
    tasks = [task for task in tasks if not is_inside_submodules(task.group.consumers[0].weight, architecture.removed)]
    return sorted(tasks, key=lambda task: graph.nodes_by_layer[task.group.consumers[0]])


def _find_last_residual_layer(network: TorchNetwork, block: SubmoduleCall) -> Layer | None:
    """Return the last layer of a block, if it writes to the residual stream."""
    *_, layer = filter(None, (network.graph.nodes[number].layer for number in block.nodes))
    return layer if network.find_residual_path(layer) else None


def _borrow_final_arrays(
    network: TorchNetwork, surviving_block: SubmoduleCall, last_layer: Layer, last_removed_block: SubmoduleCall
) -> dict[str, Tensor]:
    """Give the block before a gap the arrays that the `last_removed_block` block of the gap applies after its last sum.

    These are the final normalization in a block like BERT's. `last_layer` is the last layer of the `surviving_block`.
    """
    after_sum = range(network.find_residual_path(last_layer)[-1] + 1, surviving_block.nodes.stop)
    arrays = {}
    for name in (name for number in after_sum for name in network.graph.nodes[number].array_names):
        counterpart = last_removed_block.name + name.removeprefix(surviving_block.name)
        if counterpart in network.arrays and network.arrays[counterpart].shape == network.arrays[name].shape:
            arrays[name] = network.arrays[counterpart]
    return arrays
