"""The loss of the best constant prediction. A run that does not get below it has learned nothing of its inputs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from .._inspection.graph import DATA_MOVEMENT_OPS, LossFunctionCall, Trace, read_log_probability_weights

_EntryLoss = Callable[[np.ndarray, np.ndarray], np.ndarray]  # from predictions and targets to the loss of each entry

_MIN_BATCH_SIZE_TO_DETECT_SUM = 3  # for smaller batches, the factor 1 of a mean is already half of the batch size


def _huber(error: np.ndarray) -> np.ndarray:
    return np.where(abs(error) < 1, error * error / 2, abs(error) - 0.5)


_PROPORTIONAL_OPS = DATA_MOVEMENT_OPS | {"mean", "sum", "mul", "div"}
_REGRESSION_LOSS_BY_OP: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    **dict.fromkeys(("mse_loss", "pow", "square"), np.square),
    **dict.fromkeys(("l1_loss", "abs"), np.abs),
    **dict.fromkeys(("huber_loss", "smooth_l1_loss"), _huber),
}
_MIN_ROWS = 16  # from which the mean of each column is near the best constant
_MIN_LABELS_PER_CLASS = 20  # from which their frequencies give their entropy
_MIN_PROBABILITY = 1e-7  # the smallest one in float32 that differs from 1 when it is subtracted


class ConstantPredictionLoss(NamedTuple):
    """An `estimate` of the loss of the best constant prediction, with bounds. By default it is unknown."""

    estimate: float = math.nan
    lower_bound: float = -math.inf
    upper_bound: float = math.inf


class RecognizedLoss(NamedTuple):
    """A loss function with its operands in one pass, where the loss had the `loss_value`. `op` names its formula."""

    loss_call: LossFunctionCall
    op: str
    loss_value: float

    @classmethod
    def from_trace(cls, trace: Trace) -> RecognizedLoss | None:
        """Recognize a training objective that is proportional to one standard loss function. Otherwise return None.

        The objective must be positive, and the loss function must have no class or example weights. In the result, `op`
        names the formula, such as "cross_entropy", or "square" for a hand-written squared error.
        """
        is_objective_positive = trace.loss_value > 0
        if len(trace.loss_function_calls) != 1 or not is_objective_positive:
            return None
        (loss_call,) = trace.loss_function_calls
        has_only_predictions_and_targets = len(loss_call.node.inputs) == 2
        later_ops = _list_nonlinear_ops_after(loss_call, trace)
        if later_ops is None or not has_only_predictions_and_targets:
            return None

        # A hand-written regression loss is a difference, followed by one operation such as a square.
        if loss_call.node.op == "sub":
            return cls(loss_call, op=later_ops[0], loss_value=trace.loss_value) if len(later_ops) == 1 else None

        # Any other loss function is complete by itself, so no nonlinear operation may follow.
        return None if later_ops else cls(loss_call, op=loss_call.node.op, loss_value=trace.loss_value)

    def estimate_best_constant_loss(self, labels: Sequence[np.ndarray]) -> ConstantPredictionLoss:
        """Estimate the loss of the best constant prediction, in the unit of the user's loss.

        `labels` has one array of targets for each batch so far. If it is empty, the recorded batch is used.
        """
        model_loss_per_entry, constant_loss_per_entry = self._compute_mean_losses(labels)
        are_losses_usable = 0 < model_loss_per_entry < math.inf and 0 < constant_loss_per_entry.upper_bound < math.inf
        if not are_losses_usable:
            return ConstantPredictionLoss()  # unknown

        # The user's loss is a multiple of the mean per entry, since it may be a sum or have a weight.
        factor = self.loss_value / model_loss_per_entry

        # A sum grows with the number of entries. So convert from the recorded first batch to an average batch.
        if labels and _indicates_sum(factor, batch_size=len(labels[0])):
            entry_counts = [batch.size for batch in labels]
            factor *= float(np.mean(entry_counts)) / entry_counts[0]
        return ConstantPredictionLoss(
            estimate=factor * constant_loss_per_entry.estimate,
            lower_bound=factor * constant_loss_per_entry.lower_bound,
            upper_bound=factor * constant_loss_per_entry.upper_bound,
        )

    def _compute_mean_losses(self, target_batches: Sequence[np.ndarray]) -> tuple[float, ConstantPredictionLoss]:
        """Return the mean loss per entry of the recorded predictions, and that of the best constant prediction.

        The constant is fitted to `target_batches`, or to the recorded batch if there are none. Both results are NaN if
        the loss function is not supported, or if its operands were not recorded.
        """
        nan_results = math.nan, ConstantPredictionLoss()
        loss_call = self.loss_call
        if loss_call.predicted_values is None or loss_call.target_values is None or not loss_call.predicted_values.ndim:
            return nan_results

        # The recording keeps only the first rows of each operand, and not always equally many.
        all_recorded_targets = np.atleast_1d(loss_call.target_values)
        row_count = min(len(loss_call.predicted_values), len(all_recorded_targets))
        predictions = loss_call.predicted_values[:row_count].astype(float)
        recorded_rows = all_recorded_targets[:row_count]

        # With integer class labels, the best constant loss is their entropy.
        has_integer_labels = loss_call.has_class_axis and recorded_rows.shape == predictions.shape[:-1]
        if has_integer_labels:
            return _compute_entropies(
                predictions, recorded_rows, target_batches or [recorded_rows], loss_call.node.ignore_index
            )

        # Otherwise there is a target for each prediction, and the loss is a mean over entries.
        entry_loss = self._choose_entry_loss(recorded_rows) if recorded_rows.shape == predictions.shape else None
        if entry_loss is None:
            return nan_results

        # The predictions are first converted to the scale of the targets, for example from logits to probabilities.
        mean_loss = float(entry_loss(_convert_to_target_scale(loss_call, predictions), recorded_rows).mean())

        # Fit the constant to all batches whose rows have the same shape as the recorded rows. A softmax loss is an
        # exception: it needs the classes on the last axis, and only the recorded batch has been arranged so.
        matching_batches = (
            []
            if loss_call.has_class_axis
            else [batch for batch in target_batches if batch.shape[1:] == recorded_rows.shape[1:]]
        )
        pooled_targets = np.concatenate(matching_batches or [recorded_rows]).astype(float)
        return mean_loss, _estimate_constant_loss(
            entry_loss, pooled_targets, are_distributions=loss_call.has_class_axis
        )

    def _choose_entry_loss(self, targets: np.ndarray) -> _EntryLoss | None:
        """Return the loss of each entry as a function of predictions p and targets y; None for an unknown formula."""
        if self.loss_call.prediction_kind == "values":
            if self.op not in _REGRESSION_LOSS_BY_OP:
                return None
            return lambda p, y: _REGRESSION_LOSS_BY_OP[self.op](p - y)
        if targets.min() < 0:  # the targets are logarithms
            return None
        if not self.loss_call.has_class_axis:  # the binary cross entropy
            return lambda p, y: -y * _safe_log(p) - (1 - y) * _safe_log(1 - p)
        if self.op == "kl_div":
            return lambda p, y: y * (_safe_log(y) - _safe_log(p))
        return lambda p, y: y * -_safe_log(p)


def _safe_log(probabilities: np.ndarray) -> np.ndarray:
    return np.log(np.maximum(probabilities, _MIN_PROBABILITY))


def _log_softmax(scores: np.ndarray) -> np.ndarray:
    return scores - np.logaddexp.reduce(scores, axis=-1, keepdims=True)


def _convert_to_target_scale(loss_call: LossFunctionCall, predictions: np.ndarray) -> np.ndarray:
    """Turn logits into probabilities, by a softmax or a sigmoid. Other predictions stay as they are."""
    if loss_call.has_class_axis:
        return np.exp(_log_softmax(predictions))
    if loss_call.prediction_kind == "binary logits":
        return (1 + np.tanh(predictions / 2)) / 2
    return predictions


def _compute_entropies(
    logits: np.ndarray, labels: np.ndarray, label_batches: Sequence[np.ndarray], ignored_label: int | None
) -> tuple[float, ConstantPredictionLoss]:
    """Return the cross entropy of `logits` for their `labels`, and the loss of the best constant prediction.

    The latter is the entropy of the class frequencies in `label_batches`, as a `ConstantPredictionLoss` with lower and
    upper bounds. Labels equal to `ignored_label` do not count.
    """
    all_labels = np.concatenate([batch.ravel() for batch in label_batches])
    _, class_counts = np.unique(all_labels[all_labels != ignored_label], return_counts=True)
    is_counted = labels != ignored_label
    if not is_counted.any() or not class_counts.size:
        return math.nan, ConstantPredictionLoss()

    log_probabilities = _log_softmax(logits[is_counted])
    cross_entropy = -np.take_along_axis(log_probabilities, labels[is_counted][:, None].astype(int), -1).mean()

    # Few labels underestimate the entropy. Then log(classes), that of equally likely classes, is the upper bound.
    label_count = class_counts.sum()
    entropy = float(-class_counts @ np.log(class_counts / label_count) / label_count)
    has_enough_labels = label_count >= _MIN_LABELS_PER_CLASS * len(class_counts)
    high = entropy if has_enough_labels else math.log(logits.shape[-1])
    return float(cross_entropy), ConstantPredictionLoss(estimate=high, lower_bound=entropy, upper_bound=high)


def _estimate_constant_loss(
    entry_loss: _EntryLoss, targets: np.ndarray, *, are_distributions: bool
) -> ConstantPredictionLoss:
    """Estimate the loss of the best constant prediction of `targets`, with bounds of two standard errors.

    The constant is each column's mean or median, whichever has the lower `entry_loss(prediction, target)`. If the rows
    are probability distributions, only the mean is tried.
    """

    def compute_row_losses(constant: np.ndarray) -> np.ndarray:
        return entry_loss(constant, targets).reshape(len(targets), -1).mean(axis=1)

    row_losses = compute_row_losses(targets.mean(axis=0))
    if not are_distributions:
        median_row_losses = compute_row_losses(np.median(targets, axis=0))
        if median_row_losses.sum() < row_losses.sum():
            row_losses = median_row_losses

    fitted_loss = float(row_losses.mean())
    margin = 2 * float(row_losses.std()) / len(row_losses) ** 0.5
    lower_bound = fitted_loss - margin
    if len(row_losses) >= _MIN_ROWS:
        return ConstantPredictionLoss(estimate=fitted_loss, lower_bound=lower_bound, upper_bound=fitted_loss + margin)

    # With few rows, `fitted_loss` is too optimistic and serves only for the lower bound. One shared constant for all
    # columns hardly overfits, so its loss gives the upper bound, which is also taken as a cautious estimate.
    shared_constant = np.array(1 / targets.shape[-1] if are_distributions else targets.mean())
    upper_bound = float(entry_loss(shared_constant, targets).mean()) + margin
    return ConstantPredictionLoss(estimate=upper_bound, lower_bound=lower_bound, upper_bound=upper_bound)


def _list_nonlinear_ops_after(loss_call: LossFunctionCall, trace: Trace) -> list[str] | None:
    """Return the names of the nonlinear operations between a loss function and the final training objective.

    Reshapes, means and constant factors are left out. Return None if the path between the two is not a simple chain.
    """
    nonlinear_ops: list[str] = []
    node = trace.loss_node
    while node is not loss_call.node:
        if node is None or len(node.parameter_dependent_inputs) != 1:
            return None
        weights = read_log_probability_weights(node)
        has_unequal_weights = weights is not None and len(np.unique(weights[weights != 0])) > 1  # unlike a mask
        if node.op not in _PROPORTIONAL_OPS or has_unequal_weights:
            nonlinear_ops.append(node.op)
        (node,) = node.parameter_dependent_inputs
    return nonlinear_ops


def _indicates_sum(factor: float, batch_size: int) -> bool:
    """Return whether a loss that is `factor` times the mean per entry is probably a sum over the batch."""
    return batch_size >= _MIN_BATCH_SIZE_TO_DETECT_SUM and factor > batch_size / 2
