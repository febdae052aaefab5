"""The figures that compare one output of a pruned model with the dense model's, and their thresholds."""

from __future__ import annotations

import collections
import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
import scipy.special

from ...core.models import without_tensors
from ...core.models.tensors import import_torch
from ...core.results.result import Quality
from .network import MIN_ROWS_PER_COLUMN, ModelOutput, OutputRole, Tensor

_BASELINE_NAME = "constant outputs"
_MAX_RELATIVE_OUTPUT_CHANGE = math.sqrt(0.5)  # beyond it, the pruned model explains less than half of the variance
_MAX_COLUMN_CHANGE = math.sqrt(0.2)  # a predicted quantity is used as it is, and its R² would fall by more than a fifth
_MAX_RELATIVE_LOSS = 0.4  # of the loss of constant outputs; for two balanced classes, one prediction in five changes
_MAX_DIVERGENCE = math.log(3)  # nats a token, at which the perplexity has about tripled
_MIN_EXAMPLES = 8  # that differ from the constant answer; with fewer, chance decides a comparison with it
_MAX_SCORE_LOSS = 0.1  # of the dense model's score in one class; users would notice more
_AMPLE_EXAMPLES = 64  # of a class, at which the standard error of its score is well below that loss
_MAX_BASELINE_COSINE = 1 - 1e-5  # embeddings that are more alike have cosines which rounding decides
_MIN_RELATIVE_DEVIATION = 1e-5  # of a column's mean; a column that varies less is constant up to rounding


class Figure(NamedTuple):
    """A `quality` with its `severity`: the loss as a multiple of the tolerated loss, so that it fails above 1."""

    quality: Quality
    severity: float
    has_enough_examples: bool = True


def describe_output_change(change: float, part: str = "") -> Quality:
    """Return the relative change of the outputs, or of a `part` of them, beside that of constant outputs."""
    return Quality(f"change of the held-out outputs{part}", change, 1.0, _BASELINE_NAME)


def _divide_loss(loss: float, scale: float) -> float:
    """Return a loss relative to a scale that may be 0."""
    if scale <= 0:
        return 0.0 if loss <= 0 else math.inf
    return loss / scale


class OutputChangeMetric:
    """The root mean square change of an output, relative to the standard deviation of the dense model's."""

    def __init__(self) -> None:
        # These are kept by the width, which may be a sequence's length.
        self._row_counts: dict[int, list[int]] = collections.defaultdict(list)
        self._column_statistics: dict[int, list[np.ndarray]] = collections.defaultdict(list)
        self._has_separate_columns = False

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        mean = dense.rows.mean(0)
        scatter = ((dense.rows - mean) ** 2).sum(0)
        squared_error = ((pruned.rows - dense.rows) ** 2).sum(0)
        self._row_counts[len(mean)].append(len(dense.rows))
        self._column_statistics[len(mean)].append(np.array(without_tensors([mean, scatter, squared_error]), float))
        self._has_separate_columns = dense.has_separate_columns

    def conclude(self) -> Figure:
        """Return the relative change over all batches and columns."""
        squared_error = total_scatter = 0.0
        for width in self._row_counts:
            _, scatters, errors = self._pool_batches(width)
            squared_error += float(errors.sum())
            total_scatter += float(scatters.sum())
        return self._describe(squared_error, total_scatter, _MAX_RELATIVE_OUTPUT_CHANGE)

    def list_columns(self) -> list[Figure]:
        """Return the change of each column that varies, if the columns are separate quantities with enough rows."""
        if not self._has_separate_columns or len(self._row_counts) != 1:
            return []
        ((width, counts),) = self._row_counts.items()
        if sum(counts) < MIN_ROWS_PER_COLUMN:
            return []
        means, scatters, errors = self._pool_batches(width)
        varying = np.flatnonzero(scatters / sum(counts) > (_MIN_RELATIVE_DEVIATION * means) ** 2)

        # As with classes, the worst of k columns is up to √(2 ln k) standard errors too large by chance.
        max_change = _MAX_COLUMN_CHANGE * (1 + math.sqrt(2 * math.log(width) / sum(counts)))
        return [
            self._describe(errors[column], scatters[column], max_change, f" (column {column})" if width > 1 else "")
            for column in varying
        ]

    def _pool_batches(self, width: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the mean, the scatter and the squared error of each column, over the batches of this width."""
        counts = np.array(self._row_counts[width])
        means, scatters, errors = np.stack(self._column_statistics[width], 1)
        center = counts @ means / counts.sum() if counts.sum() > 1 else np.zeros(width)  # one row has no variance
        return center, scatters.sum(0) + counts @ (means - center) ** 2, errors.sum(0)

    @staticmethod
    def _describe(squared_error: float, scatter: float, max_change: float, part: str = "") -> Figure:
        change = math.sqrt(_divide_loss(squared_error, scatter))
        return Figure(describe_output_change(change, part), (change / max_change) ** 2)


class ClassScoreMetric:
    """The pruned model's F1 score in each class, as a fraction of the dense model's.

    The dense model's probabilities stand in for the labels, so a changed prediction costs little where that model was
    unsure. The presence and the absence of a label are two classes. Positions count as one class, whose F1 score is
    their accuracy.
    """

    def __init__(self) -> None:
        self._tallies = np.zeros((6, 0))  # a column for each class; `add` lists the rows
        self._role = OutputRole.CLASSES
        self._class_names: Mapping[int, str] = {}

    @property
    def needs_examples(self) -> bool:
        """Whether the dense model has predicted some class too rarely for a precise score."""
        return bool((self._tallies[0] < _AMPLE_EXAMPLES).any())

    def add(self, dense: ModelOutput, pruned: ModelOutput, *, only_rare: bool = False) -> None:
        """Count one batch, with `only_rare` just for the classes that need examples."""
        self._role = dense.role
        self._class_names = dense.class_names
        dense_logits = _read_logits(dense)
        probabilities = scipy.special.softmax(dense_logits, 2)
        classes = np.arange(dense_logits.shape[2])
        by_dense = dense_logits.argmax(2, keepdims=True) == classes
        by_pruned = _read_logits(pruned).argmax(2, keepdims=True) == classes

        dense_hits = probabilities * by_dense
        pruned_hits = probabilities * by_pruned
        terms = (by_dense, by_pruned, dense_hits, pruned_hits, probabilities, np.ones_like(by_dense))
        tallies = np.array([term.sum(0, dtype=float).ravel() for term in terms])
        if dense.role is OutputRole.POSITIONS:
            tallies = tallies.sum(1, keepdims=True)

        # The number of classes may change with the batch, as that of the choices in a question does.
        width = tallies.shape[1]
        self._tallies = np.pad(self._tallies, [(0, 0), (0, max(width - self._tallies.shape[1], 0))])
        if only_rare:
            tallies *= self._tallies[0, :width] < _AMPLE_EXAMPLES
        self._tallies[:, :width] += tallies

    def list_classes(self) -> list[Figure]:
        """Return the figure of each class with enough examples that the dense model finds better than a constant."""
        judged = np.flatnonzero(self._tallies[0] >= _MIN_EXAMPLES).tolist()
        figures = []
        for index in judged:
            dense_count, pruned_count, dense_hits, pruned_hits, true_count, rows = self._tallies[:, index].tolist()
            dense_score = 2 * dense_hits / (true_count + dense_count)
            relative_score = 2 * pruned_hits / (true_count + pruned_count) / dense_score
            baseline = 2 * true_count / (true_count + rows) / dense_score
            if baseline >= 1:
                continue
            quality = Quality(self._name_figure(index), relative_score, baseline, _BASELINE_NAME, higher_is_better=True)

            # By chance alone, the worst of k scores lies up to √(2 ln k) standard errors below its expectation.
            standard_error = math.sqrt(_MAX_SCORE_LOSS * (1 - _MAX_SCORE_LOSS) / dense_count)
            tolerated_loss = _MAX_SCORE_LOSS + math.sqrt(2 * math.log(len(judged))) * standard_error
            figures.append(Figure(quality, (1 - relative_score) / tolerated_loss))
        return figures

    def _name_figure(self, index: int) -> str:
        if self._role is OutputRole.POSITIONS:
            return "relative accuracy of the positions"
        if self._role is OutputRole.CLASSES:
            return f"relative F1 score (class {self._class_names.get(index, index)})"
        if self._role is OutputRole.VALUES_OR_CLASSES:
            return f"relative F1 score (class {index}, if the outputs are logits)"
        label, is_present = divmod(index, 2)
        return f"relative F1 score ({'' if is_present else 'absence of '}label {self._class_names.get(label, label)})"


def _read_logits(output: ModelOutput) -> np.ndarray:
    """Return an output's logits in NumPy, with the shape (rows, decisions, classes)."""
    return np.asarray(without_tensors(output.stack_logits()))


class _AgreementMetric:
    """The fraction of the examples for which both models predict the same class, position or set of labels."""

    def __init__(self) -> None:
        self._predictions: collections.Counter[bytes] = collections.Counter()
        self._num_disagreements = 0

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        predictions = _read_logits(dense).argmax(2)
        self._num_disagreements += int((_read_logits(pruned).argmax(2) != predictions).any(1).sum())

        # Single numbers sort much faster than rows, which matters for the pixels of a segmentation.
        answers, counts = np.unique(predictions, axis=0 if predictions.shape[1] > 1 else None, return_counts=True)
        for answer, count in zip(answers, counts, strict=True):
            self._predictions[answer.tobytes()] += int(count)

    def conclude(self) -> Figure:
        """Return the figure, which cannot decide where nearly all examples have one answer."""
        examples = self._predictions.total()
        minority = examples - max(self._predictions.values())
        agreement = 1 - self._num_disagreements / examples
        name = "agreement of the held-out predictions"
        quality = Quality(name, agreement, 1 - minority / examples, _BASELINE_NAME, higher_is_better=True)
        severity = _divide_loss(self._num_disagreements, _MAX_RELATIVE_LOSS * minority)
        return Figure(quality, severity, minority >= _MIN_EXAMPLES)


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

    def conclude(self) -> Figure:
        """Return the figure, which cannot decide for too few tokens."""
        # The best constant prediction is the mean distribution. Its divergence is the excess of its entropy.
        marginal = self._probability_sums / self._num_tokens
        baseline = -float(marginal.xlogy(marginal).sum()) - self._entropy_sum / self._num_tokens
        divergence = self._divergence_sum / self._num_tokens
        quality = Quality("divergence of the held-out next tokens", divergence, baseline, _BASELINE_NAME)
        severity = _divide_loss(divergence, min(_MAX_DIVERGENCE, _MAX_RELATIVE_LOSS * baseline))
        return Figure(quality, severity, self._num_tokens >= _MIN_EXAMPLES)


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

    def conclude(self) -> Figure:
        """Return the figure, which cannot decide for too few examples."""
        cosine = self._cosine_sum / self._num_examples
        baseline = float(self._direction_sum.norm()) / self._num_examples  # the mean cosine with the mean direction
        quality = Quality("cosine of the held-out embeddings", cosine, baseline, _BASELINE_NAME, higher_is_better=True)
        severity = _divide_loss(1 - cosine, _MAX_RELATIVE_LOSS * (1 - baseline))
        return Figure(quality, severity, self._num_examples >= _MIN_EXAMPLES and baseline < _MAX_BASELINE_COSINE)


METRIC_BY_OUTPUT_ROLE = {
    OutputRole.CLASSES: _AgreementMetric,
    OutputRole.LABELS: _AgreementMetric,
    OutputRole.POSITIONS: _AgreementMetric,
    OutputRole.TOKENS: _TokenDivergenceMetric,
    OutputRole.EMBEDDINGS: _EmbeddingCosineMetric,
}
