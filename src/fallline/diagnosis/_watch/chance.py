"""The loss of the best constant prediction. A training that does not get below it has learned nothing of its inputs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from .._inspection.graph import DATA_MOVEMENT_OPS, LossFunctionCall, Trace

_EntryLoss = Callable[[np.ndarray, np.ndarray], np.ndarray]  # from predictions and targets to the loss of each entry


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
        """Identify the loss function of a recorded pass, or return None if the loss is not a plain multiple of one.

        The loss must be positive, and must come from a single loss function without weights. In the result, `op` names
        the one nonlinear operation of the loss, such as "cross_entropy" or "square".
        """
        if len(trace.loss_function_calls) != 1 or not trace.loss_value > 0:
            return None
        (loss_call,) = trace.loss_function_calls

        # Walk back from the loss to the loss function. Reshapes, means and constant factors keep the loss proportional.
        nonlinear_ops: list[str] = []
        node = trace.loss_node
        while node is not loss_call.node:
            if node is None or len(node.parameter_dependent_inputs) != 1:
                return None
            if node.op not in _PROPORTIONAL_OPS:
                nonlinear_ops.append(node.op)
            node = node.parameter_dependent_inputs[0]
        if loss_call.node.op != "sub":  # a difference becomes a loss only by a later square or absolute value
            nonlinear_ops.append(loss_call.node.op)

        # Weights would be a third operand, after predictions and targets.
        is_unweighted = len(loss_call.node.inputs) == 2
        if len(nonlinear_ops) == 1 and is_unweighted:
            return cls(loss_call, op=nonlinear_ops[0], loss_value=trace.loss_value)
        return None

    def estimate_best_constant_loss(self, labels: Sequence[np.ndarray]) -> ConstantPredictionLoss:
        """Estimate the loss of the best constant prediction, in the unit of the user's loss.

        `labels` has the targets of many batches. If it is empty, the targets of the recorded batch are used.
        """
        mean_loss, constant_loss = self._compute_mean_losses(labels)
        are_losses_usable = 0 < mean_loss < math.inf and 0 < constant_loss.upper_bound < math.inf
        if not are_losses_usable:
            return ConstantPredictionLoss()  # unknown

        # Convert from a mean per entry to the user's loss, which may be a sum or have a weight.
        factor = self.loss_value / mean_loss

        # A factor above half the batch size indicates a sum. A sum depends on the batch size, so use the mean size.
        is_sum = bool(labels) and 2 * factor > len(labels[0]) > 2
        if is_sum:
            factor *= float(np.mean([batch.size for batch in labels])) / labels[0].size
        return ConstantPredictionLoss(
            estimate=factor * constant_loss.estimate,
            lower_bound=factor * constant_loss.lower_bound,
            upper_bound=factor * constant_loss.upper_bound,
        )

    def _compute_mean_losses(self, labels: Sequence[np.ndarray]) -> tuple[float, ConstantPredictionLoss]:
        """Return the mean loss per entry of the recorded predictions, and that of the best constant prediction.

        `labels` has the targets of many batches, from which the constant is estimated; if it is empty, the recorded
        batch is used. Where the formula or the operands are unknown, the result is NaN and an empty
        `ConstantPredictionLoss`.
        """
        loss_call = self.loss_call
        predictions = loss_call.predicted_values
        if predictions is None or loss_call.target_values is None or not predictions.ndim:
            return math.nan, ConstantPredictionLoss()

        # The recording keeps only the first rows of each operand, and not always equally many.
        targets = np.atleast_1d(loss_call.target_values)
        row_count = min(len(predictions), len(targets))
        predictions = predictions[:row_count].astype(float)
        targets = targets[:row_count]

        # With integer class labels, the best constant loss is their entropy.
        has_class_numbers = loss_call.has_class_axis and targets.shape == predictions.shape[:-1]
        if has_class_numbers:
            return _compute_entropies(predictions, targets, labels or [targets], loss_call.node.ignore_index)

        # Otherwise there is a target for each prediction, and the loss is a mean over entries.
        entry_loss = self._choose_entry_loss(targets) if targets.shape == predictions.shape else None
        if entry_loss is None:
            return math.nan, ConstantPredictionLoss()
        mean_loss = float(entry_loss(_logits_to_probabilities(loss_call, predictions), targets).mean())
        matching_batches = [
            batch for batch in labels if batch.shape[1:] == targets.shape[1:] and not loss_call.has_class_axis
        ]
        all_targets = np.concatenate(matching_batches or [targets]).astype(float)
        return mean_loss, _estimate_constant_loss(entry_loss, all_targets, loss_call.has_class_axis)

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


def _logits_to_probabilities(loss_call: LossFunctionCall, predictions: np.ndarray) -> np.ndarray:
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


def _estimate_constant_loss(entry_loss: _EntryLoss, targets: np.ndarray, has_classes: bool) -> ConstantPredictionLoss:
    """Estimate the loss of the best constant prediction of `targets`, with bounds of two standard errors.

    The constant is each column's mean or median, whichever has the lower `entry_loss(prediction, target)`. With
    `has_classes` the rows are probability distributions, and only the mean is tried.
    """
    constants = [targets.mean(axis=0)]
    if not has_classes:
        constants.append(np.median(targets, axis=0))
    candidates = (entry_loss(constant, targets).reshape(len(targets), -1).mean(axis=1) for constant in constants)
    row_losses = min(candidates, key=np.sum)

    estimate = float(row_losses.mean())
    margin = 2 * float(row_losses.std()) / len(row_losses) ** 0.5
    if len(row_losses) >= _MIN_ROWS:
        return ConstantPredictionLoss(estimate, lower_bound=estimate - margin, upper_bound=estimate + margin)

    # The column means of a few rows overfit them. So take the upper bound from one constant for all columns.
    pooled_constant = np.array(1 / targets.shape[-1] if has_classes else targets.mean())
    high = float(entry_loss(pooled_constant, targets).mean()) + margin
    return ConstantPredictionLoss(estimate=high, lower_bound=estimate - margin, upper_bound=high)
