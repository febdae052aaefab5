"""`GivenStarts`: the descents from the initial points that the user has given."""

import functools
from collections.abc import Iterator

import numpy as np

from ...core.objectives.trial_errors import evaluate_trial
from ..problem.problem import HostProblem
from .descents import Outcome, Trial, descend_in_one_sweep
from .ends import End
from .findings import Findings

__all__ = ["GivenStarts"]

_MIN_STARTS_FOR_SWEEP = 500  # from which one compiled sweep is quicker than a run for each


class GivenStarts:
    """Short runs of the default solver from the rows of `starts`. `progress` counts those that have ended."""

    def __init__(self, findings: Findings, starts: np.ndarray, steps: int):
        self._findings = findings
        self._starts = starts
        self._steps = steps
        self.progress = 0

    def propose(self) -> Iterator[Trial]:
        """Yield the remaining trials."""
        return (Trial(start, self._steps) for start in self._starts[self.progress :])

    def accept(self, _trial: Trial, outcome: Outcome) -> bool:
        """Take in the outcome of the next trial, on which no later one depends."""
        self._add(outcome.end)
        return True

    def sweep_if_quicker(self, problem: HostProblem) -> None:
        """Make all descents in one compiled program, if they are many and take Newton's steps."""
        if self.progress or len(self._starts) + 1 < _MIN_STARTS_FOR_SWEEP or problem.route.descends_first:
            return

        # An error at one trial point ends the whole sweep.
        run_sweep = functools.partial(descend_in_one_sweep, problem, self._starts, self._steps)
        for end in evaluate_trial(run_sweep, lambda: None, is_start=lambda: False) or ():
            self._findings.num_descents += 1
            self._add(end)

    def _add(self, end: End) -> None:
        self.progress += 1
        self._findings.add(end)
        self._findings.count_chain(end)
