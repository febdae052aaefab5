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

_REFIT_ROWS_PER_INPUT = (
    4.0  # rows of data for each input of a layer; the distillation makes better use of any further ones
)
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
        """Yield the inputs of a layer of the shallow model on one batch, with their targets from the dense model.

        The shallow model lacks the deleted blocks and has the `changed_arrays` arrays. The target of a layer that adds
        to a residual stream is the dense model's stream; that of any other layer is the input of its dense counterpart.
        `first_changeable_node` is the number of the first node in the shallow graph that may still change, so results
        before it can be cached.
        """
        # `_dense_layer_by_layer` maps layers to their dense counterparts. Translate `first_changeable_node` to a node
        # of the dense graph too.
        dense_layer = self._dense_layer_by_layer[layer]
        first_unsettled_layer = self.shallow_network.graph.nodes[first_changeable_node].layer or layer
        dense_settled = self._dense_network.graph.nodes_by_layer[self._dense_layer_by_layer[first_unsettled_layer]][0]

        # A router may pick other tokens in the two models, so the rows of an expert have no counterparts.
        is_expert = (
            self.shallow_network.graph.nodes_by_layer[layer][0] in self.shallow_network.graph.row_selection_nodes
        )
        if (
            not is_expert
            and self.shallow_network.find_residual_path(layer)
            and self._dense_network.find_residual_path(dense_layer)
        ):
            inputs, stream = self.shallow_network.read_inputs_and_residual_stream(
                changed_arrays, batch, layer, first_changeable_node
            )
            _, dense_stream = self._dense_network.read_inputs_and_residual_stream(
                None, batch, dense_layer, dense_settled
            )
            yield CalibrationSample(dense_stream, inputs, stream)
            return

        # Without a counterpart of the same shape, the inputs are their own target.
        dense_inputs = (
            iter(()) if is_expert else self._dense_network.read_layer_inputs(None, batch, dense_layer, dense_settled)
        )
        for inputs in self.shallow_network.read_layer_inputs(changed_arrays, batch, layer, first_changeable_node):
            reference = next(dense_inputs, inputs)
            yield CalibrationSample(reference if reference.shape == inputs.shape else inputs, inputs)


def plan_refit(
    trials: ArchitectureTrials, architecture: Architecture, layers: list[Layer], held_out_batches: range
) -> ResidualStreamPruner:
    """Delete an architecture's blocks from a copy of the model, and return the pruner that will narrow and refit it.

    `trials` holds the dense network and its stacks of blocks. Only `layers` may change, and `held_out_batches` has the
    numbers of the batches that validate each refit.
    """
    dense = trials.network
    removed = architecture.removed

    # The block before a run of deleted blocks stands in for that run. `bridges` maps its last layer to the run's last
    # layer, and it inherits arrays such as the run's final normalization.
    bridges, inherited_arrays = _plan_deleted_block_stand_ins(trials, removed, layers)
    module = dense.copy_sharing_weights(inherited_arrays)
    apply_architecture(module, Architecture(removed=removed), trials.stacks)
    shallow = TorchNetwork(module, dense.runner.batches)

    # The blocks are numbered anew, so the layers have other names in the shallow model.
    def rename_layer(layer: Layer) -> Layer:
        bias = layer.bias and path_after_deletion(layer.bias, dense.module, removed)
        return dataclasses.replace(layer, weight=path_after_deletion(layer.weight, dense.module, removed), bias=bias)

    def rename_group(group: UnitGroup) -> UnitGroup:
        return dataclasses.replace(
            group,
            producers=tuple(map(rename_layer, group.producers)),
            consumers=tuple(map(rename_layer, group.consumers)),
            members=tuple(
                m._replace(array=str(path_after_deletion(m.array, dense.module, removed))) for m in group.members
            ),
        )

    # Each refitted layer imitates a teacher in the dense model: the target of its bridge, or else itself.
    tasks = _list_tasks(trials, architecture, layers, bridges)
    refitted_layers = [layer for task in tasks for layer in task.group.consumers]
    return ResidualStreamPruner(
        shallow,
        dense,
        teachers={rename_layer(layer): bridges.get(layer, layer) for layer in refitted_layers},
        calibration=trials.choose_batches(refitted_layers, _REFIT_ROWS_PER_INPUT),
        held_out_batches=held_out_batches[:_MAX_HELD_OUT_BATCHES],
        tasks=[task._replace(group=rename_group(task.group)) for task in tasks],
    )


def _plan_deleted_block_stand_ins(
    trials: ArchitectureTrials, removed_blocks: Sequence[str], layers: list[Layer]
) -> tuple[dict[Layer, Layer], dict[str, Tensor]]:
    """Let the block before each run of `removed_blocks` blocks stand in for that run.

    Return two dictionaries. The first maps the last layer of each such block to the last layer of the run: it will be
    refitted to reproduce the dense residual stream after that layer. The second has the arrays that the block inherits
    from the end of the run, such as a final normalization, by their names in the block. Only `layers` may be refitted.
    """
    dense = trials.network
    bridges = {}
    inherited_arrays = {}
    for stack in trials.stacks:
        for survivor, last_removed in map_to_last_replaced_block(stack.blocks, removed_blocks).items():
            if survivor == last_removed:  # no gap follows this block
                continue

            # A block's last layer is None here unless its output is added to the residual stream.
            survivor_layer = _find_last_residual_layer(dense, survivor)
            target_layer = _find_last_residual_layer(dense, last_removed)
            if survivor_layer in layers and target_layer is not None:
                bridges[survivor_layer] = target_layer
                inherited_arrays |= _borrow_final_arrays(dense, survivor, survivor_layer, last_removed)
    return bridges, inherited_arrays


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
            input_count = dense.arrays[layer.weight].shape[layer.inputs[0]]
            all_inputs = UnitAxis(layer.weight, layer.inputs[0], np.arange(input_count)[None])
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
