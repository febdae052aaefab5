"""`prune` to a speed: search for an architecture, refit and distill it, and time the model that is returned."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable

from ...core.errors import InputError, warn_user
from ...core.models._torch_copy import copy_module
from ...core.models.tensors import arrays_by_path
from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from .batches import collect_batches
from .blocks import path_after_deletion
from .dimensions import find_prunable_widths, find_removable_stacks
from .network import Batch, Layer, Model
from .outcome import UndistilledModel, finish_pruning, run_pruner
from .refit import plan_refit
from .resizing import Architecture, apply_architecture
from .result import PrunedModel
from .search import find_architecture
from .selection import describe_unprunable_matrices, select_layers
from .torch_network import TorchNetwork
from .trials import ArchitectureTrials
from .unit_groups import remove_units

_FINAL_TIMING_ROUNDS = 3  # of the timing that the result states
_RETIMING_ROUNDS = 8  # of a second timing, which takes its place if the first has missed the target


def prune_to_speedup(
    model: Model, target_speedup: float, data: Iterable[Batch], where: Callable[[str], bool] | None, distill: bool | int
) -> PrunedModel:
    """Make a PyTorch module `target_speedup` times as fast on its batches, by removing hidden units, heads and blocks.

    Search for an architecture, build and refit it, distill it if `distill` is set, and time the result. `where` selects
    the layers that may change by their path, as in `prune`.
    """
    batches, calibration, held_out = collect_batches(data)
    network = TorchNetwork(model, batches)
    layers = select_layers(network, where)
    warnings = describe_unprunable_matrices(network, where)

    # `ArchitectureTrials` measures the error and the speed of candidate architectures.
    trials = ArchitectureTrials(
        network, find_prunable_widths(network, layers), find_removable_stacks(network, layers), calibration
    )
    if not (trials.widths or trials.stacks):
        got = "one without hidden units, attention heads or residual blocks that can be removed"
        expected = "layers wider than 8 units, whose sizes a Transformers configuration must hold; or a `sparsity`"
        raise InputError("model", got, expected)

    checkpoint_identity = {
        "data": [arrays_by_path(batch) for batch in batches],
        "where": [layer.weight for layer in layers],
    }
    architecture, search_steps = find_architecture(trials, target_speedup, checkpoint_identity)
    if architecture is None:
        warnings.append("stopped during the search for an architecture: the model is still dense")
        draft = UndistilledModel(
            network.build_model({}), {layer.weight: layer.weight for layer in layers}, search_steps, warnings
        )
    else:
        draft = _build_and_refit(trials, architecture, layers, held_out, warnings)
        draft = draft._replace(steps=search_steps + draft.steps)

    # Free the rough refits that the search used, since the distillation needs the memory.
    trials.release_survey()

    result = finish_pruning(model, network, draft, calibration, held_out, distill, where)
    return _add_measured_speedup(result, trials, target_speedup)


def _build_and_refit(
    trials: ArchitectureTrials,
    architecture: Architecture,
    layers: list[Layer],
    held_out_batches: range,
    notes: list[str],
) -> UndistilledModel:
    """Build the model with the given smaller architecture, and refit its `layers` on the calibration data.

    `held_out_batches` has the indices of the batches that validate each refit. Warnings are appended to `notes`.

    Return the refitted model, together with a map from the dense names of the weights to their new names.
    """
    # The plan deletes the blocks. The loop then refits the layers, and sets the outgoing weights of pruned units to 0.
    pruner = plan_refit(trials, architecture, layers, held_out_batches)
    with contextlib.closing(trials.network):
        loop = run_pruner(pruner, batches=[], checkpoint_identity={}, notes=notes)
    shallow_network = pruner.shallow_network
    refitted_arrays = loop.state.changed_arrays

    # After an early stop, the layers would have different widths, which no configuration can describe. The pruned
    # units then stay in the model as zeros.
    if loop.stop_reason:
        model = shallow_network.build_model(refitted_arrays)
    else:
        kept_units = dict(zip(pruner.groups, loop.state.kept, strict=True))
        narrowed = {group: units for group, units in kept_units.items() if units.shape[-1] < group.num_units}
        model = shallow_network.build_model(remove_units(shallow_network, refitted_arrays, narrowed))

        # The blocks are already gone, so this only writes the new widths into the configuration.
        apply_architecture(model, Architecture(counts=architecture.counts), trials.stacks)

    dense_module = trials.network.module
    new_names = {
        layer.weight: path_after_deletion(layer.weight, dense_module, architecture.removed) for layer in layers
    }
    return UndistilledModel(model, new_names, steps=loop.step, warnings=notes, removed_blocks=architecture.removed)


def _add_measured_speedup(result: PrunedModel, trials: ArchitectureTrials, target_speedup: float) -> PrunedModel:
    """Return the result with its measured speed-up. If that misses `target_speedup`, warn and mark it infeasible."""
    # A copy with the same parameters runs, so that the model keeps its mode and its buffers.
    evaluation_copy = copy_module(
        result.model, {id(parameter): parameter for parameter in result.model.parameters()}
    ).eval()
    speedup = trials.measure_model_speedup(evaluation_copy, _FINAL_TIMING_ROUNDS)

    # A run that was stopped early, as by a time limit, keeps that as its status.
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
