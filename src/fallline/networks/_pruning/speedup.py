"""`prune` to a speed: search for an architecture, refit and distill it, and time the model that is returned."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable

from ...core.errors import InputError, warn_user
from ...core.models.tensors import arrays_by_path
from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from .batches import collect_batches
from .block_references import update_generation_config
from .blocks import path_after_deletion
from .dimensions import find_prunable_widths, find_removable_stacks
from .network import Batch, Layer, Model
from .outcome import UndistilledModel, copy_for_evaluation, finish_pruning, run_pruner
from .refit import plan_refit
from .resizing import Architecture, apply_architecture
from .result import PrunedModel
from .search import find_architecture
from .selection import describe_unprunable_matrices, select_layers
from .torch_network import TorchNetwork
from .trials import ArchitectureTrials
from .unit_groups import check_stored_units, remove_units

_FINAL_TIMING_ROUNDS = 3  # of the timing that the result states
_RETIMING_ROUNDS = 8  # of a second timing, which takes its place if the first has missed the target


def prune_to_speedup(
    model: Model, target_speedup: float, data: Iterable[Batch], where: Callable[[str], bool] | None, distill: bool | int
) -> PrunedModel:
    """Make a PyTorch module `target_speedup` times as fast on its batches, by removing hidden units, heads and blocks.

    Search for an architecture, build and refit it, distill it if `distill` is set, and time the result. `where` selects
    the layers that may change by their path, as in `prune`.
    """
    batches, calibration_indices, held_out_indices = collect_batches(data)
    network = TorchNetwork(model, batches)
    layers = select_layers(network, where)
    warnings = describe_unprunable_matrices(network, where)

    # `trials` measures the error and the speed of candidate architectures. A candidate reduces some `widths` (numbers
    # of hidden units or heads), and deletes blocks from some `stacks` (sequences of repeated blocks).
    trials = ArchitectureTrials(
        network, find_prunable_widths(network, layers), find_removable_stacks(network, layers), calibration_indices
    )
    # Refuse a model in which nothing can shrink. The message lists what a width needs in order to shrink, and suggests
    # pruning to a `sparsity` instead.
    if not (trials.widths or trials.stacks):
        got = "one without hidden units, attention heads or residual blocks that can be removed"
        expected = "layers wider than 8 units, whose sizes a Transformers configuration must hold; or a `sparsity`"
        raise InputError("model", got, expected)
    check_stored_units(network, [group for width in trials.widths for group in width.groups])

    weight_names = [layer.weight_name for layer in layers]

    # A checkpoint of the search is resumed only for the same data and the same layers.
    checkpoint_identity = {"data": [arrays_by_path(batch) for batch in batches], "where": weight_names}
    architecture, search_steps = find_architecture(trials, target_speedup, checkpoint_identity)
    if architecture is None:
        warnings.append("stopped during the search for an architecture: the model is still dense")
        undistilled = UndistilledModel(
            model=network.build_model(changed_arrays={}),
            pruned_name_by_dense_name={name: name for name in weight_names},  # Each array keeps its name.
            steps=search_steps,
            warnings=warnings,
        )
    else:
        undistilled = _build_and_refit(trials, architecture, layers, held_out_indices, warnings)
        undistilled = undistilled._replace(steps=search_steps + undistilled.steps)

    # Free the trial weights that the search has stored, since the distillation needs the memory.
    trials.release_survey()

    result = finish_pruning(model, network, undistilled, calibration_indices, held_out_indices, distill, where)
    return _add_measured_speedup(result, trials, target_speedup)


def _build_and_refit(
    trials: ArchitectureTrials,
    architecture: Architecture,
    layers: list[Layer],
    held_out_batches: range,
    notes: list[str],
) -> UndistilledModel:
    """Build the model with the given smaller architecture, and refit its `layers` on the calibration data.

    **Arguments:**
    - `trials`: holds the unpruned network and its sequences of repeated blocks.
    - `held_out_batches`: the indices of the batches that validate each refit.
    - `notes`: the list to which warnings are appended.

    Return an `UndistilledModel`, which holds the new model and the new names of its weights.
    """
    # `plan_refit` deletes the blocks. `run_pruner` refits the layers, and zeroes the outgoing weights of pruned units.
    pruner = plan_refit(trials, architecture, layers, held_out_batches)
    with contextlib.closing(trials.network):  # Closing frees the network's cached activations.
        # The pruner already holds its data. `batches` and `checkpoint_identity` only label checkpoints, and stay empty.
        finished_run = run_pruner(pruner, batches=[], checkpoint_identity={}, notes=notes)
    network_after_deletion = pruner.shallow_network
    refitted_arrays = finished_run.state.changed_arrays

    # After an early stop, the layers would have different widths, which no configuration can describe. The pruned
    # units then stay in the model as zeros.
    if finished_run.stop_reason:
        model = network_after_deletion.build_model(refitted_arrays)
    else:
        # A group is one layer's hidden units. Cut out the pruned units of each group that keeps fewer than it had.
        kept_indices_by_group = dict(zip(pruner.groups, finished_run.state.kept_units, strict=True))
        narrowed_groups = {
            group: kept_indices
            for group, kept_indices in kept_indices_by_group.items()
            if kept_indices.shape[-1] < group.num_units
        }
        model = network_after_deletion.build_model(
            remove_units(network_after_deletion, refitted_arrays, narrowed_groups)
        )

        # The blocks are already gone, so only write the new widths into the configuration.
        apply_architecture(model, Architecture(unit_counts=architecture.unit_counts), trials.stacks)

    for stack in trials.stacks:
        if stack.depth_entry:
            owner = model.get_submodule(stack.submodule_prefix.rstrip("."))
            notes += update_generation_config(
                owner, stack.depth_entry, stack.find_positions(architecture.removed_blocks)
            )

    unpruned_module = trials.network.module
    new_names = {
        layer.weight_name: path_after_deletion(layer.weight_name, unpruned_module, architecture.removed_blocks)
        for layer in layers
    }
    return UndistilledModel(
        model, new_names, steps=finished_run.step, warnings=notes, removed_blocks=architecture.removed_blocks
    )


def _add_measured_speedup(result: PrunedModel, trials: ArchitectureTrials, target_speedup: float) -> PrunedModel:
    """Return the result with its measured speed-up. If that misses `target_speedup`, warn and mark it infeasible.

    `trials` times the pruned model against the unpruned model on the user's batches.
    """
    evaluation_copy = copy_for_evaluation(result.model)
    speedup = trials.measure_model_speedup(evaluation_copy, _FINAL_TIMING_ROUNDS)

    # If the run was stopped early, for example by a time limit, its status already says so and must not change.
    if current_stop_reason():
        return dataclasses.replace(result, speedup=speedup)

    # Timings are noisy, so a miss is checked by a longer timing.
    if speedup < target_speedup:
        speedup = trials.measure_model_speedup(evaluation_copy, _RETIMING_ROUNDS)
    if speedup >= target_speedup:
        return dataclasses.replace(result, speedup=speedup)

    note = (
        f"the target of {target_speedup:g} times the speed was not reached: the fastest model found has {speedup:.2f}"
    )
    warn_user(note)
    status = dataclasses.replace(result.status, code=Ending.INFEASIBLE)
    return dataclasses.replace(result, speedup=speedup, status=status, warnings=(*result.warnings, note))
