"""Check properties that every healthy training run has, and yield a `FaultSign` of a fault for each one that fails."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from jaxtyping import PyTree

from .. import measurements, trials
from ..evidence import MIN_CLEAR_GAIN
from ..training import Training
from .graph import LossFunctionCall, find_producer
from .passes import PassRecorder
from .signs import FaultSign, make_fault_sign

INPUT_DEPENDENCE_CHECK = "whether the output depends on the input"
EVALUATION_MODE_CHECK = "the loss in evaluation mode"
TERM_BALANCE_CHECK = "the balance of the loss's terms"
UPDATE_CHECK = "the direction and size of the updates"
SINGLE_BATCH_FIT_CHECK = "the fit of one batch"
LOOP_CHECKS = (INPUT_DEPENDENCE_CHECK, EVALUATION_MODE_CHECK, TERM_BALANCE_CHECK, UPDATE_CHECK)
ALL_CHECKS = (*LOOP_CHECKS, SINGLE_BATCH_FIT_CHECK)
MODE_GAP_ADVICE = "check the momentum of batch normalization, that batches are alike, and code that depends on the mode"

_MIN_CORRELATION = 0.1  # of predictions and targets: a smaller one explains less than a hundredth of their variance
_NUM_BATCHES = 6  # enough for a standard error

# The fit of one batch.
_FITTED_LOSS_FRACTION = 0.25  # of the loss of a network of zeros: label smoothing and dropout leave less on one batch
_RATE_FACTORS = (1.0, 10.0, 100.0)  # so that a cautious learning rate does not pass for a limit of the model
_MIN_LOGIT_SCALING_GAIN = 0.25  # of the loss of guessing: as much as a fit may leave
_LOGIT_FACTOR = 4.0  # it takes logits that are cosines to where a probability can be near 1

# A rise of the loss in evaluation mode does harm if it is large, or if it is moderate and multiplies the loss.
_LARGE_LOSS_RISE = 0.25  # of the loss of a network of zeros; statistics that lag by a few steps cost a few percent
_MODERATE_LOSS_RISE = 0.1  # of the same
_RISE_FACTOR = 3.0  # times the loss in training mode; statistics that lag behind large steps can double a small loss
# after which a running average with the usual momentum of 0.1 has long forgotten its start
_STEPS_TO_SETTLE_STATISTICS = 100


def find_collapsed_predictions(passes: PassRecorder, steps: int) -> Iterator[FaultSign]:
    """Report a fault if the predictions do not correlate with their targets, neither now nor after `steps` more steps.

    Unlike a test with shuffled labels, this test also covers autoencoders, whose inputs are their targets.
    """
    training = passes.training
    training_batches, held_out_batches = trials.split_train_and_held_out(len(training.batches))

    def find_uncorrelated_loss_call(x: PyTree) -> LossFunctionCall | None:
        """Return None if the predictions at `x` follow their targets. Otherwise return a loss call for the message."""
        traces = [passes.record_trace(training.batches[i], x, seed=i) for i in held_out_batches[:_NUM_BATCHES]]
        loss_calls = [loss_call for trace in traces for loss_call in trace.loss_function_calls]
        return loss_calls[0] if are_predictions_uncorrelated(loss_calls) else None

    if find_uncorrelated_loss_call(training.x) is None:
        return

    x_after_trial = trials.run_trial(training, training.current_run, steps, training_batches)
    loss_call = find_uncorrelated_loss_call(x_after_trial)
    if loss_call is not None:
        sentence = (
            f"the predictions in {loss_call.node} correlate with their targets by less than {_MIN_CORRELATION}, "
            f"also after {steps} more steps: the mean target would do as well"
        )
        advice = "look for another term of the loss that drowns this one, as a sum does beside a mean"
        yield make_fault_sign("predictions ignore the inputs", sentence, advice, loss_call.node.location)


def are_predictions_uncorrelated(loss_calls: Sequence[LossFunctionCall]) -> bool:
    """Return whether the mean correlation with the targets is negligible, by a margin of one standard deviation."""
    correlations = [_correlate_with_targets(loss_call) for loss_call in loss_calls]
    return bool(correlations) and bool(np.mean(correlations) + np.std(correlations) < _MIN_CORRELATION)


def _correlate_with_targets(loss_call: LossFunctionCall) -> float:
    """Return the Pearson correlation of a loss function's predictions and targets, across the examples of a batch.

    Each column is centered separately, and then all columns are pooled. The result is NaN if the targets are constant,
    do not come from the batch, or differ in shape from the predictions.
    """
    predictions = loss_call.predicted_values
    targets = loss_call.target_values
    if predictions is None or targets is None or predictions.shape != targets.shape or not targets.ndim:
        return np.nan
    target_node = loss_call.target_node
    if target_node is None or target_node.depends_on_parameters or not target_node.batch_input_paths:
        return np.nan

    centered_predictions = predictions.astype(float) - predictions.astype(float).mean(axis=0)
    centered_targets = targets.astype(float) - targets.astype(float).mean(axis=0)
    if not centered_targets.any():
        return np.nan
    norm_product = np.linalg.norm(centered_predictions) * np.linalg.norm(centered_targets)
    return float(np.sum(centered_predictions * centered_targets) / (norm_product or 1))


def is_harmful_mode_gap(rise: float, training_loss: float, loss_magnitude: float) -> bool:
    """Return whether a `rise` of the loss in evaluation mode does harm. `loss_magnitude` is the loss of guessing."""
    is_large = rise > _LARGE_LOSS_RISE * max(loss_magnitude, training_loss) > 0
    multiplies_loss = training_loss > 0 and rise > max(
        _RISE_FACTOR * training_loss, _MODERATE_LOSS_RISE * loss_magnitude
    )
    return is_large or multiplies_loss


def find_mode_gap(
    training_losses: np.ndarray, evaluation_losses: np.ndarray, loss_magnitude: float, steps_made: int
) -> Iterator[FaultSign]:
    """Yield a sign if the losses of the same batches are clearly higher in evaluation mode than in training mode.

    `loss_magnitude` is the loss of guessing. After only a few steps the running statistics may still lag, so the sign
    is a note.
    """
    rise = measurements.estimate_mean(evaluation_losses - training_losses)
    if is_harmful_mode_gap(rise.value - 2 * rise.error, float(training_losses.mean()), loss_magnitude):
        sentence = (
            f"on the same batches the loss is {training_losses.mean():.3g}, "
            f"but {evaluation_losses.mean():.3g} in evaluation mode"
        )
        is_settled = steps_made >= _STEPS_TO_SETTLE_STATISTICS
        yield make_fault_sign("evaluation differs from training", sentence, MODE_GAP_ADVICE, is_certain=is_settled)


def find_bounded_logits(passes: PassRecorder, steps: int, loss_magnitude: float) -> Iterator[FaultSign]:
    """Report a model that cannot fit even a single batch because its logits are bounded.

    The model is trained on the first batch at several learning rates, for `steps` steps each. The fit succeeds if the
    loss falls to a small fraction of `loss_magnitude`, which is the loss of random guessing.
    """
    training = passes.training
    target_loss = _FITTED_LOSS_FRACTION * loss_magnitude
    fitted_x, fitted_loss = _fit_first_batch(training, steps, target_loss)
    if fitted_loss < target_loss:
        return

    # Noisy data and regularizers also prevent a fit. So blame the logits only if scaling them up would lower the loss.
    loss_calls = passes.record_trace(training.batches[0], fitted_x).loss_function_calls
    if not loss_calls:
        return
    loss_call = loss_calls[0]
    does_scaling_help = _measure_logit_scaling_gain(loss_call) > _MIN_LOGIT_SCALING_GAIN
    if not does_scaling_help:
        return

    # The fault is certain if larger logits also help the current model on held-out batches.
    _, held_out_indices = trials.split_train_and_held_out(len(training.batches))
    traces = (passes.record_trace(training.batches[i], seed=i) for i in held_out_indices[:_NUM_BATCHES])
    relative_gain = np.mean([_measure_logit_scaling_gain(trace.loss_function_calls[0]) for trace in traces])
    is_certain = bool(relative_gain > MIN_CLEAR_GAIN)

    largest_rate_factor = max(_RATE_FACTORS)
    sentence = (
        f"trained on one batch alone, at up to {largest_rate_factor:.0f} times the rate, "
        f"the loss stays at {fitted_loss:.3g}; on other batches, logits {_LOGIT_FACTOR:.0f} times as large "
        f"would lower it by {relative_gain:.0%} of that of guessing"
    )
    advice = "look for what bounds the logits, such as a normalization; divide cosines by a temperature, such as 0.05"
    location = find_producer(loss_call.prediction_node).location or loss_call.node.location
    yield make_fault_sign("bounded logits", sentence, advice, location, is_certain=is_certain)


def _fit_first_batch(training: Training, steps: int, target_loss: float) -> tuple[PyTree, float]:
    """Train on the first batch at ever larger rates until `target_loss` is reached. Return the best point and loss."""
    best_x = training.x
    best_loss = training.loss(best_x, 0)
    for factor in _RATE_FACTORS:
        if best_loss < target_loss:
            break
        x = trials.run_trial(
            training, training.start_run(best_x), steps, [0], rate_factor=factor, use_weight_decay=False
        )
        loss = training.loss(x, 0)
        if loss < best_loss:
            best_x, best_loss = x, loss
    return best_x, best_loss


def _measure_logit_scaling_gain(loss_call: LossFunctionCall) -> float:
    """Return how much the cross entropy falls if the logits are multiplied by `_LOGIT_FACTOR`.

    The decrease is relative to log(classes), the loss of guessing. It is NaN unless the loss function `loss_call` has
    integer class labels.
    """
    logits = loss_call.predicted_values
    labels = loss_call.target_values
    if not loss_call.has_class_axis or logits is None or labels is None or labels.shape != logits.shape[:-1]:
        return np.nan
    class_count = logits.shape[-1]
    is_counted = (labels >= 0) & (labels < class_count) & (labels != loss_call.node.ignore_index)
    if not is_counted.any() or class_count < 2:
        return np.nan

    # The cross entropy is the log-sum-exp of the margins: each logit minus that of the right class.
    logits = logits[is_counted].astype(float)
    margins = logits - np.take_along_axis(logits, labels[is_counted][:, None].astype(int), -1)
    cross_entropy = np.logaddexp.reduce(margins, axis=-1).mean()
    with_larger_logits = np.logaddexp.reduce(_LOGIT_FACTOR * margins, axis=-1).mean()
    return float((cross_entropy - with_larger_logits) / np.log(class_count))
