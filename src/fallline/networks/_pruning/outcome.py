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
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from ...core.running._host_loop import StateLoop, run_host_loop
from ...core.running._job import current_stop_reason
from ...parts._heap import trim_heap
from .cost import build_mask, count_nonzero, get_float_parameters, measure_size
from .distillation import distill_model
from .fidelity import FidelityVerdict, ShapeMismatch, judge_fidelity
from .jax_network import get_leaves_by_path
from .metrics import describe_output_change
from .network import Batch, Model, Network, OutputsByName
from .result import PrunedLayer, PrunedModel
from .steps import Pruner, State
from .torch_network import TorchNetwork

_MAX_RARE_CLASS_BATCHES = 64  # of the calibration, on which rare classes are judged; each costs a pass of both models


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
    - `dense`: the user's unpruned model.
    - `network`: the wrapper that runs the unpruned model on the batches.
    - `draft`: the pruned model, with the steps and warnings so far. The distillation changes that model in place.
    - `calibration_batches`, `held_out_batches`: the indices of the batches for training and for evaluation.
    - `distill`: False, True, or a number of training steps.
    - `where`: selects the layers to train by their path.
    """
    pruned_model = draft.model
    notes = list(draft.warnings)
    new_names = draft.pruned_name_by_dense_name.values()  # The arrays of deleted blocks have the new name None.
    mask = build_mask(pruned_model, {name for name in new_names if name})

    # `current_stop_reason()` is None unless the run was stopped early, for example by a time limit.
    steps = draft.steps
    if distill and isinstance(network, TorchNetwork) and not current_stop_reason():
        _ensure_comparable_outputs(network, pruned_model, held_out_batches)
        steps += distill_model(
            network, pruned_model, draft.removed_blocks, mask, calibration_batches, held_out_batches, distill, where
        )
        if current_stop_reason():
            notes.append("the distillation was stopped early: the model is pruned, but could recover more")

    stride = math.ceil(len(calibration_batches) / _MAX_RARE_CLASS_BATCHES)
    verdict = _judge_model(network, pruned_model, held_out_batches, calibration_batches[::stride])
    is_ruined = verdict.failing_metric is not None
    if is_ruined:
        notes.append(f"the pruned model may be ruined: {verdict.failing_metric}. Prune less, or give more data")
    ending = current_stop_reason() or (Ending.POOR_FIT if is_ruined else Ending.CONVERGED)
    status = Status(ending, steps, NO_STOPPING_RULE, solver="prune")  # The index says that no stopping rule applied.
    trim_heap()  # Return freed memory to the operating system.

    for note in notes:
        warn_user(note)
    return PrunedModel(
        model=pruned_model,
        mask=mask,
        layers=_count_weights(network, draft),
        before=measure_size(dense),
        after=measure_size(pruned_model),
        change=verdict.relative_output_change,
        status=status,
        warnings=tuple(notes),
        fidelity=verdict.quality,
        removed=draft.removed_blocks,
    )


def _ensure_comparable_outputs(network: TorchNetwork, pruned_model: Model, batches: Sequence[int]) -> None:
    """Make `network` report the output of an inner layer if the pruned model's output has another shape.

    A trial comparison on the first batch makes this switch where it is needed. Its verdict is discarded.
    """
    _judge_model(network, pruned_model, batches[:1])


def _judge_model(
    network: Network, model: Model, batches: Sequence[int], rare_class_batches: Sequence[int] = ()
) -> FidelityVerdict:
    """Compare the outputs of the pruned `model` and the unpruned `network`, and return the verdict.

    `batches` has the indices of the batches to use. `rare_class_batches` add examples of the classes that are rare in
    these. The outputs of two PyTorch models may differ in shape, as when two object detectors find different numbers of
    boxes. Then `network` is permanently switched to reporting the outputs of inner layers, whose shapes are fixed.
    """
    read_unpruned_output = network.make_output_function(changed_arrays={})

    def compare_with(read_pruned_output: Callable[[int], OutputsByName]) -> FidelityVerdict:
        def read_pair(batch: int) -> tuple[OutputsByName, OutputsByName]:
            return read_unpruned_output(batch), read_pruned_output(batch)

        return judge_fidelity(map(read_pair, batches), map(read_pair, rare_class_batches))

    if not isinstance(network, TorchNetwork):
        pruned_arrays = get_leaves_by_path(eqx.filter(model, eqx.is_inexact_array))
        return compare_with(network.make_output_function(pruned_arrays))

    read_pruned_output = functools.partial(network.runner.read_outputs, copy_for_evaluation(model))
    try:
        return compare_with(read_pruned_output)
    except ShapeMismatch:
        network.use_last_layers_as_outputs()
    try:
        return compare_with(read_pruned_output)
    except ShapeMismatch:
        # Even the inner layers cannot be compared, so the model fails with a change of NaN.
        nan_score = describe_output_change(math.nan)
        return FidelityVerdict(quality=nan_score, relative_output_change=math.nan, failing_metric=nan_score)


def copy_for_evaluation(module: Model) -> Model:
    """Return a copy of a PyTorch module in evaluation mode, which shares the module's parameters.

    Running the copy changes neither the mode nor the buffers of the original.
    """
    shared_parameters = {id(parameter): parameter for parameter in module.parameters()}
    return copy_module(module, replacements=shared_parameters).eval()


def _count_weights(network: Network, draft: UndistilledModel) -> tuple[PrunedLayer, ...]:
    """Count the weights of each pruned array before and after."""
    parameters = get_float_parameters(draft.model)
    layers = []
    for name, new_name in draft.pruned_name_by_dense_name.items():
        kept = 0 if new_name is None else count_nonzero(parameters[new_name])
        layers.append(PrunedLayer(name, kept, math.prod(network.arrays[name].shape)))
    return tuple(layers)
