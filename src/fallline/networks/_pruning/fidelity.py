"""Judge a pruned model as its users would: by the worst of its outputs, and by the worst class or column of each."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable
from typing import NamedTuple

from ...core.results.result import Quality
from .metrics import METRIC_BY_OUTPUT_ROLE, ClassScoreMetric, Figure, OutputChangeMetric
from .network import ModelOutput, OutputRole, OutputsByName, have_same_shapes


class FidelityVerdict(NamedTuple):
    """The `quality` of a pruned model's worst output, and the largest `relative_output_change` of any output.

    `failing_metric` is the figure by which the model looks ruined, or None. It is the change where `quality` cannot
    decide.
    """

    quality: Quality
    relative_output_change: float
    failing_metric: Quality | None


class ShapeMismatch(Exception):
    """The pruned model's outputs have other shapes than the dense model's."""


def judge_fidelity(
    held_out_pairs: Iterable[tuple[OutputsByName, OutputsByName]],
    calibration_pairs: Iterable[tuple[OutputsByName, OutputsByName]] = (),
) -> FidelityVerdict:
    """Measure how well a pruned model reproduces the dense model, and decide whether the pruning ruined it.

    A pair has the outputs (dense, pruned) for one batch. The `calibration_pairs` are read only for the classes that
    have too few held-out examples. They flatter the pruned model, so a class that fails on them is really lost.
    """
    judges: dict[str, _OutputJudge] = {}
    for dense, pruned in held_out_pairs:
        if not have_same_shapes(dense, pruned):
            raise ShapeMismatch
        for name, output in dense.items():
            judges.setdefault(name, _OutputJudge(output.role)).add(output, pruned[name])

    further_pairs = iter(calibration_pairs)
    while names := [name for name, judge in judges.items() if judge.classes.needs_examples]:
        dense, pruned = next(further_pairs, ({}, {}))
        if not dense or not have_same_shapes(dense, pruned):
            break
        for name in dense.keys() & names:
            judges[name].classes.add(dense[name], pruned[name], only_rare=True)

    conclusions = {name: judge.conclude() for name, judge in judges.items()}
    worst_name = max(conclusions, key=lambda name: _rank(conclusions[name][1].severity))
    quality, deciding = conclusions[worst_name]

    def name_output(quality: Quality) -> Quality:
        return dataclasses.replace(quality, name=f"{quality.name} in {worst_name!r}") if len(judges) > 1 else quality

    change = max((judge.change.conclude().quality.value for judge in judges.values()), key=_rank)
    failing_metric = None if deciding.severity <= 1 else name_output(deciding.quality)
    return FidelityVerdict(name_output(quality), change, failing_metric)


class _OutputJudge:
    """Accumulates the metrics of one output over the batches."""

    def __init__(self, role: OutputRole):
        self.change = OutputChangeMetric()
        self.classes = ClassScoreMetric()
        self._task = METRIC_BY_OUTPUT_ROLE[role]() if role in METRIC_BY_OUTPUT_ROLE else None
        self._has_rows = False

    def add(self, dense: ModelOutput, pruned: ModelOutput) -> None:
        """Count one batch."""
        if not len(dense.rows):
            return
        self._has_rows = True
        self.change.add(dense, pruned)
        if self._task is not None:
            self._task.add(dense, pruned)
        if dense.has_classes or dense.role in (OutputRole.POSITIONS, OutputRole.VALUES_OR_CLASSES):
            self.classes.add(dense, pruned)

    def conclude(self) -> tuple[Quality, Figure]:
        """Return the quality to report, and the figure that decides. A class or column is reported if it fails."""
        change = self.change.conclude()
        overall = self._task.conclude() if self._task is not None and self._has_rows else change
        if math.isnan(change.severity):
            return overall.quality, change

        failing_parts = [part for part in self.change.list_columns() + self.classes.list_classes() if part.severity > 1]
        if failing_parts:
            worst = max(failing_parts, key=lambda part: part.severity)
            return worst.quality, worst
        return overall.quality, overall if overall.has_enough_examples else change


def _rank(error: float) -> tuple[bool, float]:
    """Return a key for sorting by which NaN is the largest error."""
    return math.isnan(error), error
