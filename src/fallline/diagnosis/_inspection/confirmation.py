"""Test the remedy of a suspected fault (a `FaultSign`) by continuing the training with it and without it."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from .. import layers, measurements, trials
from ..evidence import MIN_CLEAR_GAIN, MIN_RELEVANT_GAIN
from ..result import Trial
from ..training import Training
from .label_checks import compute_unexplained_variance
from .passes import PassRecorder
from .signs import FaultSign, Remedy

CONFIRMED = "confirmed"


class RemedyTestResult(NamedTuple):
    """The `sign` with the outcome in its finding, and the trials without and with its remedy, by name."""

    sign: FaultSign
    does_remedy_help: bool
    trials: dict[str, Trial]


def run_remedy_trials(
    passes: PassRecorder, sign: FaultSign, steps: int, training_batches: range, held_out_batches: range
) -> RemedyTestResult | None:
    """Test the remedy of a suspected fault by training with and without it, and comparing the held-out losses.

    Both trials make `steps` steps from the current weights. If the remedy shows no gain, both trials are repeated from
    new weights, since the fault may have done lasting damage. The two ranges hold batch indices.

    Return the comparison in which the remedy helps, or else the first comparison. Return None if no remedy applies.
    """
    remedy = sign.remedy
    repaired_training = None if remedy is None else passes.make_repaired_training(remedy)
    if remedy is None or repaired_training is None:
        return None

    if remedy.changes_loss_unit:  # the remedy rescales the data, so the current weights no longer fit
        new_weight_choices = [True]
    elif sign.frozen:  # new weights would overwrite frozen weights, which may be pretrained
        new_weight_choices = [False]
    else:
        new_weight_choices = [False, True]

    # Sorted data have labels that occur only in the last batches. So a trial of shuffling trains on all batches.
    is_shuffling = remedy.transform_batches is not None and not remedy.changes_loss_unit

    first_outcome = None
    for uses_new_weights in new_weight_choices:
        losses: list[np.ndarray] = []
        for training in (passes.training, repaired_training):
            start = training.begun(layers.reinitialize_parameters(training)) if uses_new_weights else training.run
            batch_indices = range(len(training.batches)) if is_shuffling else training_batches
            x = trials.run_trial(training, start, steps, batch_indices)
            losses.append(_compute_held_out_losses(passes, training, repaired_training, remedy, x, held_out_batches))
        usual_losses, repaired_losses = losses

        outcome = _judge_remedy(sign, remedy, usual_losses, repaired_losses, steps, from_new_weights=uses_new_weights)
        if outcome.does_remedy_help:
            return outcome
        first_outcome = first_outcome or outcome
    return first_outcome


def _compute_held_out_losses(
    passes: PassRecorder, training: Training, repaired_training: Training, remedy: Remedy, x: PyTree, held_out: range
) -> np.ndarray:
    """Score the end point x of a trial on each held-out batch, so that trials with and without a remedy compare.

    Where the remedy changes the loss, the repaired loss scores both. Where it changes the unit of the targets, the
    score is the unexplained fraction of their variance.
    """
    if remedy.changes_loss_unit:
        return np.array(
            [
                compute_unexplained_variance(passes.record_trace(training.batches[i], x).loss_function_calls[0])
                for i in held_out
            ]
        )
    keeps_loss = remedy.is_internal or (remedy.edit is None and remedy.transform_batches is None)
    return measurements.compute_batch_losses(training if keeps_loss else repaired_training, x, held_out)


def _judge_remedy(
    sign: FaultSign,
    remedy: Remedy,
    usual_losses: np.ndarray,
    repaired_losses: np.ndarray,
    steps: int,
    *,
    from_new_weights: bool,
) -> RemedyTestResult:
    """Decide whether a remedy helps, from the held-out losses after training without it and with it.

    The remedy helps if its gain exceeds both two standard errors and a minimal fraction of the loss.

    Return the verdict, both trials, and `sign` with a sentence on the outcome added to its finding.
    """
    zero_gain = measurements.estimate_loss_gain(usual_losses, baseline_losses=usual_losses)
    gain = measurements.estimate_loss_gain(repaired_losses, baseline_losses=usual_losses)
    usual = Trial(steps, loss=measurements.estimate_mean(usual_losses), gain=zero_gain)
    repaired = Trial(steps, loss=measurements.estimate_mean(repaired_losses), gain=gain)

    # An uncertain sign also occurs in healthy trainings, so it needs a larger gain, unless it concerns frozen layers.
    min_fraction = MIN_RELEVANT_GAIN if sign.is_certain or sign.frozen else 3 * MIN_CLEAR_GAIN
    is_large = gain.value >= min_fraction * abs(usual.loss.value) or np.isinf(gain.value)
    helps = gain.value > 2 * gain.error and is_large

    verdict = CONFIRMED if helps else "a trial does not show a gain yet"
    start = " from new weights" if from_new_weights else ""
    measure = "the unexplained fraction of the variance" if remedy.changes_loss_unit else "the loss"
    sentence = (
        f"{verdict}: after {steps} steps{start} {measure} is {repaired.loss} {remedy.name}, and otherwise {usual.loss}"
    )
    finding = dataclasses.replace(sign.finding, trial=sentence)
    named_trials = {f"{sign.finding.name}, as it is": usual, remedy.name: repaired}
    return RemedyTestResult(sign._replace(finding=finding), does_remedy_help=helps, trials=named_trials)
