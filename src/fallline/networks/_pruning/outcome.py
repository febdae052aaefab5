"""The stages that all pruning from data shares: the loop over the layers, the distillation, and the verdict."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import equinox as eqx

from ...core.errors import join_first_names, warn_user
from ...core.models._torch_copy import copy_module
from ...core.models.tensors import arrays_by_path
from ...core.results.status import SOLVER_TEST_INDEX, Ending, Status
from ...core.running._host_loop import StateLoop, run_host_loop
from ...core.running._job import current_stop_reason
from ...parts._heap import trim_heap
from .cost import build_mask, count_nonzero, get_float_parameters, measure_size
from .distillation import distill_model
from .fidelity import FidelityVerdict, ShapeMismatch, describe_output_change, judge_fidelity
from .jax_network import get_leaves_by_path
from .network import Batch, Model, Network
from .result import PrunedLayer, PrunedModel
from .steps import Pruner, State
from .torch_network import TorchNetwork


class UndistilledModel(NamedTuple):
    """A pruned `model` before its distillation, after so many `steps`, with the warnings so far in `warnings`.

    `pruned_name_by_dense_name` leads from each pruned array of the dense model to its name in this one, or to None if
    its block is gone. `removed_blocks` has the paths of such blocks in the dense model.
    """

    model: Model
    pruned_name_by_dense_name: Mapping[str, str | None]
    steps: int
    warnings: list[str]
    removed_blocks: tuple[str, ...] = ()


def run_pruner(
    pruner: Pruner, batches: Sequence[Batch], checkpoint_identity: Mapping[str, object], notes: list[str]
) -> StateLoop[State]:
    """Run the pruner's tasks in a loop that shows progress, keeps a time limit and writes checkpoints.

    A checkpoint is resumed only if it was written for the same `batches` and the same `checkpoint_identity`. Warnings
    about an early stop or too little data are appended to `notes`.

    Return the finished loop.
    """
    steps = len(pruner.tasks)
    identity = {"data": [arrays_by_path(batch) for batch in batches], **checkpoint_identity}
    with contextlib.closing(pruner.network):
        loop = run_host_loop(
            "prune", pruner.init(), pruner.step, steps, get_point=lambda state: state.changed_arrays, identity=identity
        )
        underdetermined_layers = pruner.find_underdetermined_layers(loop.step)

    # Return the memory of the freed activations to the operating system.
    trim_heap()

    if loop.stop_reason:
        notes.append(f"stopped after {loop.step} of {steps} steps: the later layers are still dense")
    if underdetermined_layers:
        notes.append(_describe_data_shortage(underdetermined_layers))
    return loop


def _describe_data_shortage(shape_by_layer: Mapping[str, tuple[int, int]]) -> str:
    """Write the warning about layers whose least-squares fit has fewer rows of data than inputs.

    `shape_by_layer` maps the name of each such layer to the pair (rows, inputs). The worst layer is named first.
    """
    rows_per_input = {name: rows / inputs for name, (rows, inputs) in shape_by_layer.items()}
    names = sorted(rows_per_input, key=lambda name: rows_per_input[name])
    rows, inputs = shape_by_layer[names[0]]
    return (
        f"too little data for {join_first_names(names, 2)}: the first has {inputs:,} inputs, but saw only {rows:,} "
        "tokens, patches or examples. Give more batches that reach this part of the model"
    )


def finish_pruning(
    dense: Model,
    network: Network,
    draft: UndistilledModel,
    calibration_batches: Sequence[int],
    held_out_batches: Sequence[int],
    distill: bool | int,
    where: Callable[[str], bool] | None,
) -> PrunedModel:
    """Distill a pruned model if requested, evaluate it on held-out data, and return the result with its warnings.

    **Arguments:**
    - `network`: the wrapper that runs the `dense` model on its batches.
    - `draft`: the pruned model with its record of the run. The distillation changes `draft.model` in place.
    - `calibration_batches`, `held_out_batches`: the indices of the batches for training and for evaluation.
    - `distill`: False, True, or a number of training steps.
    - `where`: selects the layers to train by their path.
    """
    notes = list(draft.warnings)
    pruned_names = {name for name in draft.pruned_name_by_dense_name.values() if name}
    mask = build_mask(draft.model, pruned_names)

    # `current_stop_reason()` is None unless the run was stopped early, for example by a time limit.
    steps = draft.steps
    if distill and isinstance(network, TorchNetwork) and not current_stop_reason():
        # If the outputs of the two models cannot be compared, this call makes `network` read an inner layer instead.
        _judge_model(network, draft.model, held_out_batches[:1])
        steps += distill_model(
            network, draft.model, draft.removed_blocks, mask, calibration_batches, held_out_batches, distill, where
        )
        if current_stop_reason():
            notes.append("the distillation was stopped early: the model is pruned, but could recover more")

    verdict = _judge_model(network, draft.model, held_out_batches)
    is_ruined = verdict.failing_metric is not None
    if is_ruined:
        notes.append(f"the pruned model may be ruined: {verdict.failing_metric}. Prune less, or give more data")
    ending = current_stop_reason() or (Ending.POOR_FIT if is_ruined else Ending.CONVERGED)
    trim_heap()

    for note in notes:
        warn_user(note)
    return PrunedModel(
        model=draft.model,
        mask=mask,
        layers=_count_weights(network, draft),
        before=measure_size(dense),
        after=measure_size(draft.model),
        change=verdict.relative_output_change,
        status=Status(ending, steps, SOLVER_TEST_INDEX, solver="prune"),
        warnings=tuple(notes),
        fidelity=verdict.quality,
        removed=draft.removed_blocks,
    )


def _judge_model(network: Network, model: Model, batches: Sequence[int]) -> FidelityVerdict:
    """Compare the pruned `model` with the dense `network` on the batches with these numbers, and return the verdict.

    If the outputs of two PyTorch models differ in shape, `network` is switched for good to reading the output of the
    last layer with a fixed number of rows.
    """
    # A reader maps the number of a batch to the output of the model with the given arrays replaced.
    read_dense = network.make_output_function({})
    if not isinstance(network, TorchNetwork):
        read_pruned = network.make_output_function(get_leaves_by_path(eqx.filter(model, eqx.is_inexact_array)))
        return judge_fidelity((read_dense(batch), read_pruned(batch)) for batch in batches)

    # A copy with the same parameters runs, so that the model keeps its mode and its buffers.
    evaluation_copy = copy_module(model, {id(parameter): parameter for parameter in model.parameters()}).eval()
    read_pruned = functools.partial(network.runner.read_output, evaluation_copy)
    try:
        return judge_fidelity((read_dense(batch), read_pruned(batch)) for batch in batches)
    except ShapeMismatch:  # as for a detector that finds other boxes: compare the last layer before that choice
        network.use_last_layer_as_output()
    try:
        return judge_fidelity((read_dense(batch), read_pruned(batch)) for batch in batches)
    except ShapeMismatch:  # nothing can be compared, so nothing speaks for the model
        unknown = describe_output_change(math.nan)
        return FidelityVerdict(unknown, math.nan, failing_metric=unknown)


def _count_weights(network: Network, draft: UndistilledModel) -> tuple[PrunedLayer, ...]:
    """Count the weights of each pruned array before and after."""
    parameters = get_float_parameters(draft.model)
    layers = []
    for name, new_name in draft.pruned_name_by_dense_name.items():
        kept = 0 if new_name is None else count_nonzero(parameters[new_name])
        layers.append(PrunedLayer(name, kept, math.prod(network.arrays[name].shape)))
    return tuple(layers)
