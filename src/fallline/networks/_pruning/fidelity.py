"""Judge a pruned model as its users would: by its predictions, next tokens or embeddings, beside the dense model's."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from ...core.models import without_tensors
from ...core.models.tensors import import_torch
from ...core.results.result import Quality
from .network import ModelOutput, OutputRole, Tensor

_BASELINE_NAME = "constant outputs"
_MAX_RELATIVE_OUTPUT_CHANGE = math.sqrt(
    0.5
)  # beyond it, the pruned model explains less than half of the variance of the outputs
_MAX_RELATIVE_LOSS = 0.4  # of the loss of constant outputs; for two balanced classes, one prediction in five changes
_MAX_DIVERGENCE = math.log(3)  # nats a token, at which the perplexity has about tripled
_MIN_EXAMPLES = 8  # that differ from the constant answer; with fewer, chance decides a comparison with it


class FidelityVerdict(NamedTuple):
    """The `quality` of a pruned model in its users' terms, and the relative `relative_output_change` of its outputs.

    `failing_metric` is the figure by which the model looks ruined, or None. It is the change where `quality` cannot
    decide.
    """

    quality: Quality
    relative_output_change: float
    failing_metric: Quality | None


class ShapeMismatch(Exception):
    """The pruned model's output has another shape than the dense model's."""


def judge_fidelity(output_pairs: Iterable[tuple[ModelOutput, ModelOutput]]) -> FidelityVerdict:
    """Measure how well a pruned model reproduces the unpruned model, and decide whether the pruning ruined it.

    `output_pairs` has the outputs (unpruned, pruned) for each held-out batch. The model is judged by a task metric: the
    agreement of classes, the divergence of next tokens, or the cosine of embeddings. If no task metric can decide, the
    model is judged by the relative change of its outputs.

    Return the metric to report, the relative change, and `failing_metric`, which is None if the model passes.
    """
    # Accumulate both measures over the batches. An output's `role`, such as logits, selects the task metric.
    change_accumulator = _OutputChangeMetric()
    task_accumulator = None
    for unpruned, pruned in output_pairs:
        if unpruned.rows.shape != pruned.rows.shape:
            raise ShapeMismatch
        change_accumulator.add(unpruned, pruned)
        if unpruned.role in _METRIC_BY_OUTPUT_ROLE:
            task_accumulator = task_accumulator or _METRIC_BY_OUTPUT_ROLE[unpruned.role]()
            task_accumulator.add(unpruned, pruned)

    relative_change = change_accumulator.compute()
    change_metric = describe_output_change(relative_change)
    change_metric_if_failed = None if relative_change < _MAX_RELATIVE_OUTPUT_CHANGE else change_metric

    # Without a task metric, the relative change decides.
    if task_accumulator is None:
        return FidelityVerdict(change_metric, relative_change, failing_metric=change_metric_if_failed)

    # The relative change also decides if the task metric has too few examples, or if the change is NaN (a failure).
    task_metric, is_faithful = task_accumulator.conclude()
    has_too_few_examples = is_faithful is None
    if has_too_few_examples or math.isnan(relative_change):
        return FidelityVerdict(task_metric, relative_change, failing_metric=change_metric_if_failed)

    # Otherwise the task metric decides.
    return FidelityVerdict(task_metric, relative_change, failing_metric=None if is_faithful else task_metric)


def describe_output_change(change: float) -> Quality:
    """Return the relative change of the outputs beside that of constant outputs."""
    return Quality("change of the held-out outputs", change, 1.0, _BASELINE_NAME)


class _OutputChangeMetric:
    """The root mean square change of the outputs, relative to the standard deviation of the dense model's."""

    def __init__(self) -> None:
        self._squared_error = 0.0
        self._scatter_within_batches = 0.0
        self._means: dict[int, list[tuple[int, Tensor]]] = {}  # by the width, which may be a sequence's length

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        if len(dense.rows):
            mean = dense.rows.mean(0)
            self._means.setdefault(len(mean), []).append((len(dense.rows), mean))
            self._squared_error += float(((pruned.rows - dense.rows) ** 2).sum())
            self._scatter_within_batches += float(((dense.rows - mean) ** 2).sum())

    def compute(self) -> float:
        """Return the relative change over all batches."""
        scatter = self._scatter_within_batches
        for batches in self._means.values():
            rows = sum(count for count, _ in batches)
            center = sum(count * mean for count, mean in batches) / rows if rows > 1 else 0  # one row has no variance
            scatter += sum(count * float(((mean - center) ** 2).sum()) for count, mean in batches)
        if not scatter:
            return math.inf if self._squared_error else 0.0
        return math.sqrt(self._squared_error / scatter)


class _ClassAgreementMetric:
    """The fraction of the examples for which both models predict the same class."""

    def __init__(self) -> None:
        self._predictions: list[np.ndarray] = []
        self._num_disagreements = 0

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        predictions = dense.rows.argmax(1)
        self._predictions.append(without_tensors(predictions))
        self._num_disagreements += int((pruned.rows.argmax(1) != predictions).sum())

    def conclude(self) -> tuple[Quality, bool | None]:
        """Return the figure and whether it is good enough, or None where nearly all examples have one class."""
        class_sizes = np.bincount(np.concatenate(self._predictions))
        examples = int(class_sizes.sum())
        minority = examples - int(class_sizes.max())
        agreement = 1 - self._num_disagreements / examples
        name = "agreement of the held-out predictions"
        quality = Quality(name, agreement, 1 - minority / examples, _BASELINE_NAME, higher_is_better=True)
        if minority < _MIN_EXAMPLES:
            return quality, None
        return quality, self._num_disagreements <= _MAX_RELATIVE_LOSS * minority


class _TokenDivergenceMetric:
    """The mean Kullback–Leibler divergence of the pruned model's next token from the dense model's, in nats."""

    def __init__(self) -> None:
        self._num_tokens = 0
        self._divergence_sum = 0.0
        self._entropy_sum = 0.0
        self._probability_sums: Tensor = 0.0

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        log_probabilities = dense.rows.log_softmax(1)
        probabilities = log_probabilities.exp()
        self._num_tokens += len(probabilities)
        self._divergence_sum += float((probabilities * (log_probabilities - pruned.rows.log_softmax(1))).sum())
        self._entropy_sum -= float((probabilities * log_probabilities).sum())
        self._probability_sums = self._probability_sums + probabilities.sum(0)

    def conclude(self) -> tuple[Quality, bool | None]:
        """Return the figure and whether it is good enough, or None for too few tokens."""
        # The best constant prediction is the mean distribution. Its divergence is the excess of its entropy.
        marginal = self._probability_sums / self._num_tokens
        baseline = -float(marginal.xlogy(marginal).sum()) - self._entropy_sum / self._num_tokens
        divergence = self._divergence_sum / self._num_tokens
        quality = Quality("divergence of the held-out next tokens", divergence, baseline, _BASELINE_NAME)
        if self._num_tokens < _MIN_EXAMPLES:
            return quality, None
        return quality, divergence <= min(_MAX_DIVERGENCE, _MAX_RELATIVE_LOSS * baseline)


class _EmbeddingCosineMetric:
    """The mean cosine between the two models' embeddings of an example."""

    def __init__(self) -> None:
        self._num_examples = 0
        self._cosine_sum = 0.0
        self._direction_sum: Tensor = 0.0

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        normalize = import_torch().nn.functional.normalize
        directions = normalize(dense.embeddings)
        self._num_examples += len(directions)
        self._cosine_sum += float((directions * normalize(pruned.embeddings)).sum())
        self._direction_sum = self._direction_sum + directions.sum(0)

    def conclude(self) -> tuple[Quality, bool | None]:
        """Return the figure and whether it is good enough, or None for too few examples."""
        cosine = self._cosine_sum / self._num_examples
        baseline = float(self._direction_sum.norm()) / self._num_examples  # the mean cosine with the mean direction
        quality = Quality("cosine of the held-out embeddings", cosine, baseline, _BASELINE_NAME, higher_is_better=True)
        if self._num_examples < _MIN_EXAMPLES:
            return quality, None
        return quality, 1 - cosine <= _MAX_RELATIVE_LOSS * (1 - baseline)


_METRIC_BY_OUTPUT_ROLE = {
    OutputRole.CLASSES: _ClassAgreementMetric,
    OutputRole.TOKENS: _TokenDivergenceMetric,
    OutputRole.EMBEDDINGS: _EmbeddingCosineMetric,
}
