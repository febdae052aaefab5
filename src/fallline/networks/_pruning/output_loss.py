"""The distance between the outputs of a dense and a pruned PyTorch model, which search and distillation minimize.

Each output counts in its own scale, and the examples of rare classes count more than the others.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable

from ...core.models.tensors import import_torch
from .network import MIN_ROWS_PER_COLUMN, ModelOutput, OutputRole, OutputsByName, Tensor

_TEMPERATURE = 2.0  # softens a classifier's nearly certain predictions, which would give no gradient

# A class is weighted by its inverse frequency, up to this ratio. Beyond it, single examples would dominate the loss.
_MAX_WEIGHT_RATIO = 100.0
_PRIOR_COUNT = 4  # added to each class, so that one which the sample lacks by chance gets no huge weight
_MIN_VARIANCE = 1e-12


class OutputLoss:
    """A differentiable loss, whose scales and class weights come from `samples`, the dense outputs of a few batches."""

    def __init__(self, samples: Iterable[OutputsByName]):
        # An output is known by its name and its width, since the width may change with the batch.
        self._class_counts: dict[tuple[str, int], Tensor] = {}
        value_rows = collections.defaultdict(list)
        for outputs in samples:
            for name, output in outputs.items():
                key = (name, output.rows.shape[1])
                if output.has_classes:
                    counts = output.stack_logits().softmax(2).sum(0)
                    self._class_counts[key] = self._class_counts.get(key, _PRIOR_COUNT) + counts
                elif output.has_separate_columns:
                    value_rows[key].append(output.rows)

        self._column_variances: dict[tuple[str, int], Tensor] = {}
        for key, pieces in value_rows.items():
            rows = import_torch().cat(pieces)
            if len(rows) >= MIN_ROWS_PER_COLUMN:
                variances = rows.var(0)

                # A constant column has no scale of its own.
                self._column_variances[key] = variances.where(variances > _MIN_VARIANCE, variances.mean())

    def compute(self, dense: OutputsByName, pruned: OutputsByName, *, squares_logits: bool = False) -> Tensor:
        """Return the sum of the distances of all outputs on one batch.

        - Embeddings: the relative squared error of each example's pooled vector, plus that of the rows.
        - Plain values: the mean squared error divided by the variance.
        - Logits: the Kullback–Leibler divergence. With `squares_logits`, all but those of tokens count as plain values.
        """
        # Outputs that cannot be compared, such as different numbers of detections, add nothing.
        total = import_torch().zeros(())
        for name, target in dense.items():
            if name in pruned and target.rows.shape == pruned[name].rows.shape and target.rows.numel():
                total = total + self._compute_distance(name, target, pruned[name], squares_logits)
        return total

    def weigh_rows(self, dense: OutputsByName, row_count: int) -> Tensor:
        """Return weights for so many examples or tokens, from the outputs that give each a class, or else 1."""
        weights = [
            self._weigh_decisions(name, output).mean(1)
            for name, output in dense.items()
            if output.has_classes and len(output.rows) == row_count
        ]
        return sum(weights) / len(weights) if weights else 1.0

    def _compute_distance(self, name: str, dense: ModelOutput, pruned: ModelOutput, squares_logits: bool) -> Tensor:
        if dense.role is OutputRole.EMBEDDINGS:
            pooled_error = compute_relative_row_errors(dense.embeddings, pruned.embeddings).mean()
            return pooled_error + compute_relative_row_errors(dense.rows, pruned.rows).mean()
        if dense.role is OutputRole.TOKENS:
            return _compute_divergences(dense.rows, pruned.rows).mean()

        weights = self._weigh_decisions(name, dense) if dense.has_classes else 1.0
        if dense.has_values or squares_logits:
            variances = self._estimate_variances(name, dense.rows).clamp(min=_MIN_VARIANCE)
            return (weights * (pruned.rows - dense.rows).square() / variances).mean()

        # The factor T² keeps the size of the gradient independent of the temperature T.
        divergences = _compute_divergences(dense.stack_logits() / _TEMPERATURE, pruned.stack_logits() / _TEMPERATURE)
        return _TEMPERATURE**2 * (weights * divergences).mean()

    def _estimate_variances(self, name: str, rows: Tensor) -> Tensor:
        """Return the variance of each column if the columns are separate quantities, and otherwise one for all."""
        if (name, rows.shape[1]) in self._column_variances:
            return self._column_variances[name, rows.shape[1]]

        # A single row has no variance, so its mean square serves as the scale.
        deviations = rows - rows.mean(0) if len(rows) > 1 else rows
        return deviations.square().mean()

    def _weigh_decisions(self, name: str, dense: ModelOutput) -> Tensor:
        """Return the expected weight of the class in each row and decision. The mean over the samples is about 1."""
        probabilities = dense.stack_logits().softmax(2)
        counts = self._class_counts.get((name, dense.rows.shape[1]), probabilities.new_ones(probabilities.shape[1:]))
        frequencies = counts / counts.sum(1, keepdim=True)
        weights = (counts.amax(1, keepdim=True) / counts).clamp(max=_MAX_WEIGHT_RATIO)
        return (probabilities * weights).sum(2) / (frequencies * weights).sum(1)


def compute_relative_row_errors(dense: Tensor, pruned: Tensor) -> Tensor:
    """Return the relative squared error of each row, so that a huge row counts no more than another."""
    squares = dense.square().sum(1)
    scales = squares.maximum(squares.median()).clamp(min=1e-12)  # nor must a row near 0 count more
    return (pruned - dense).square().sum(1) / scales


def _compute_divergences(dense_logits: Tensor, pruned_logits: Tensor) -> Tensor:
    """Return the Kullback–Leibler divergences of the pruned model's distributions, which run along the last axis."""
    target = dense_logits.log_softmax(-1)
    prediction = pruned_logits.log_softmax(-1)
    return import_torch().nn.functional.kl_div(prediction, target, reduction="none", log_target=True).sum(-1)
