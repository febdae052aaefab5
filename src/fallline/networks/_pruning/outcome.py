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

    Return the finished loop. Warnings of an early stop and of too little data are appended to `notes`. A checkpoint is
    resumed only if the batches, the entries of `checkpoint_identity` and the arguments of the call are the same.
    """
    steps = len(pruner.tasks)
    checkpoint_identity = {"data": [arrays_by_path(batch) for batch in batches], **checkpoint_identity}
    with contextlib.closing(pruner.network):
        loop = run_host_loop(
            "prune",
            pruner.init(),
            pruner.step,
            steps,
            get_point=lambda state: state.changed_arrays,
            identity=checkpoint_identity,
        )

        # This maps each layer with fewer rows of data than inputs to the pair (rows, inputs).
        shortages = pruner.find_underdetermined_layers(loop.step)

    # Return the memory of the freed activations to the operating system.
    trim_heap()

    if loop.stop_reason:
        notes.append(f"stopped after {loop.step} of {steps} steps: the later layers are still dense")
    if shortages:
        names = sorted(shortages, key=lambda name: shortages[name][0] / shortages[name][1])
        rows, inputs = shortages[names[0]]
        notes.append(
            f"too little data for {join_first_names(names, 2)}: the first has {inputs:,} inputs, but saw only {rows:,} "
            "tokens, patches or examples. Give more batches that reach this part of the model"
        )
    return loop


def finish_pruning(
    dense: Model,
    network: Network,
    draft: UndistilledModel,
    calibration_batches: Sequence[int],
    held_out_batches: Sequence[int],
    distill: bool | int,
    where: Callable[[str], bool] | None,
) -> PrunedModel:
    """Finish a pruning run: distill the `draft` if asked to, judge it on held-out data, warn, and return the result.

    `network` wraps the `dense` model and its batches, whose numbers are in `calibration_batches` and
    `held_out_batches`. `distill` is False, True or a number of training steps, and `where` selects the layers, as in
    `prune`. The distillation changes `draft.model` in place.
    """
    notes = list(draft.warnings)
    pruned_names = {name for name in draft.pruned_name_by_dense_name.values() if name}
    mask = build_mask(draft.model, pruned_names)

    steps = draft.steps

    # `current_stop_reason()` is the reason for which the run was stopped early, such as a time limit, or None.
    if distill and isinstance(network, TorchNetwork) and not current_stop_reason():
        # Called for its side effect: if the outputs cannot be compared, the network reads an inner layer instead.
        _judge_model(network, draft.model, held_out_batches[:1])
        steps += distill_model(
            network, draft.model, draft.removed_blocks, mask, calibration_batches, held_out_batches, distill, where
        )
        if current_stop_reason():
            notes.append("the distillation was stopped early: the model is pruned, but could recover more")

    # The verdict has an `failing_metric`, a figure of quality, if the pruned model looks ruined.
    verdict = _judge_model(network, draft.model, held_out_batches)
    ending = current_stop_reason() or Ending.CONVERGED
    if verdict.failing_metric is not None:
        notes.append(f"the pruned model may be ruined: {verdict.failing_metric}. Prune less, or give more data")
        ending = current_stop_reason() or Ending.POOR_FIT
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
