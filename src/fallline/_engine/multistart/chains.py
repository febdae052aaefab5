"""Chains of moves. Each keeps its lowest minimum, the *leader*, until many moves in a row have failed to beat it."""

import enum
import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ..account import count_work
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.problem import HostProblem
from .budget import SearchBudget
from .components import find_components
from .descents import Outcome, Trial, measure_value_error
from .ends import End, EndKind, export_ends, free_gradient, restore_ends
from .findings import Findings
from .forms import ProblemForms, count_separately
from .moves import Moves

__all__ = ["Chains"]

_MIN_PATIENCE = 20  # failures in a row, after which a chain ends
_PATIENCE_PER_COMPONENT = 3  # A move must hit the one component that can be spared.
_MAX_EVALUATIONS_FROM_DRAW = 120  # A wide draw may lie far from the data, from where it only creeps back.
_FEW_VARIABLES = 5  # Beyond so many, the chance of a wide draw to land in a good basin falls quickly.


class _Stage(enum.Enum):
    """What the next descent is for."""

    NEW_CHAIN = enum.auto()
    DRAW = enum.auto()
    MOVE = enum.auto()
    ALL_ROWS = enum.auto()  # They decide on the value of a chain that has run on a sample.


class _Premises(NamedTuple):
    """What the trials of one round share. A new leader shows in the target, or in the number of chains."""

    stage: _Stage | None
    target: float
    num_chains: int


class Chains:
    """The descents of a search with the work of `num_starts` descents, each of at most `steps` iterations.

    The first chain continues from the end of the first descent, whose work was `first_work`. The rows of `draws` are
    tried before its moves.
    """

    def __init__(
        self,
        forms: ProblemForms,
        findings: Findings,
        first_work: float,
        draws: np.ndarray,
        num_starts: int,
        steps: int,
        seed: int,
    ):
        self._forms = forms
        self._findings = findings
        self._draws = draws
        self._steps = steps
        self._seed = seed
        self._has_samples = forms.sample_fraction < 1
        self._num_chains = 0  # that have ended

        first = findings.first
        problem = count_separately(forms.on_sample(self._sample))
        components = find_components(problem)
        self.moves = Moves(problem, components, first.x if first.is_valid else problem.flat_start)
        self._value_error = measure_value_error(problem, first)
        self.budget = SearchBudget(problem, num_starts, forms.sample_fraction, first_work)
        self.budget.spent = count_work(problem)
        forms.count_calls(problem.count_calls(), self._sample)

        num_components = sum(group.size for group in components)
        self._patience = max(_MIN_PATIENCE, _PATIENCE_PER_COMPONENT * num_components)
        self.num_draws = 0
        self._work_of_draws = 0.0
        self._share_of_draws = _choose_share_of_draws(forms.problem, has_components=bool(components))
        self._num_descents = 0
        self._failures = 0
        self.continues_first = first.is_valid and not self._has_samples
        self._leaders = [first] if self.continues_first else []  # The first leads; the others wait.

    @property
    def has_components(self) -> bool:
        """Whether there are components to replace."""
        return bool(self.moves.components)

    @property
    def progress(self) -> float:
        """The work so far in starts. It reaches their number only when no descent is left."""
        num_starts = self.budget.num_starts
        if self._stage is None:
            return num_starts
        return min(num_starts * self.budget.spent / self.budget.total, num_starts - 1)

    @property
    def _sample(self) -> int | None:
        """Each chain has rows of its own. On one sample, all chains would agree on that sample's errors."""
        return self._num_chains if self._has_samples else None

    @property
    def _stage(self) -> _Stage | None:
        share_spent = self.budget.spent / self.budget.total
        if not self.budget.is_calibrated:
            return _Stage.NEW_CHAIN
        may_draw = self.num_draws < len(self._draws) and self._work_of_draws < self._share_of_draws * self.budget.total
        if may_draw and share_spent < 1:
            return _Stage.DRAW
        if self._has_samples and self._leaders and (share_spent >= 1 or self._failures >= self._patience):
            return _Stage.ALL_ROWS
        if share_spent >= 1:
            return None
        return _Stage.MOVE if self._leaders else _Stage.NEW_CHAIN

    @property
    def _premises(self) -> _Premises:
        stage = self._stage
        target = np.inf
        if stage is _Stage.MOVE:
            target = self._leaders[0].value - self._findings.tolerance_at(self._leaders[0].value)
        elif stage in (_Stage.DRAW, _Stage.ALL_ROWS):
            target = self._findings.tying_value
        return _Premises(stage, target, self._num_chains)

    def propose(self) -> Iterator[Trial]:
        """Yield the next trials, as they follow each other for as long as `accept` returns True."""
        stage, target, _ = self._premises
        budget = self.budget
        trial = Trial(np.zeros(0), self._steps, budget.method, target, self.moves.scales, self._value_error)
        if stage is _Stage.DRAW:
            steps = min(self._steps, _MAX_EVALUATIONS_FROM_DRAW)
            draws = map(self._forms.problem.clip_to_bounds, self._draws[self.num_draws :])
            yield from (trial._replace(start=draw, steps=steps) for draw in draws)
            return
        if stage is _Stage.ALL_ROWS:
            yield trial._replace(start=self._leaders[0].x)
            return

        trial = trial._replace(steps=min(self._steps, budget.max_evaluations), sample=self._sample)
        max_failures = self._patience if stage is _Stage.MOVE else self._failures + 1
        leader = self._leaders[0] if stage is _Stage.MOVE else None
        for index, failures in zip(itertools.count(self._num_descents), range(self._failures, max_failures)):
            random = np.random.default_rng([self._seed, index])
            self.moves.problem = problem = count_separately(self._forms.on_sample(trial.sample))
            start = self.moves.draw_start(random) if leader is None else self.moves.move(leader.x, failures, random)
            yield trial._replace(start=start, calls=problem.count_calls())

    def accept(self, trial: Trial, outcome: Outcome) -> bool:
        """Take in the outcome of the next trial. Return whether the trials that were proposed after it still apply."""
        premises = self._premises
        end = outcome.end
        work = max(1.0, count_work(self._forms.problem, trial.calls + outcome.calls))
        is_on_all_rows = trial.sample is None
        if premises.stage is _Stage.DRAW or end.kind is EndKind.DIVERGED:
            self._findings.add(end)
        elif is_on_all_rows and (end.value < trial.target or premises.stage is _Stage.ALL_ROWS):
            self._findings.add(end, may_be_permuted=self.has_components)

        if premises.stage is _Stage.NEW_CHAIN:
            self._begin_chain(outcome)
        elif premises.stage is _Stage.DRAW:
            self._take_draw(end)
            self._work_of_draws += work
        elif premises.stage is _Stage.MOVE:
            self._take_move(end, trial.target)
        else:
            self._end_chain(end)
        self.budget.spend(work)
        self._num_descents += 1
        return self._premises == premises

    def _begin_chain(self, outcome: Outcome) -> None:
        end = outcome.end
        first_minimum = self._findings.first.value
        has_repeated = abs(end.value - first_minimum) <= self._findings.tolerance_at(first_minimum)
        self.moves.adapt_widening(has_repeated=has_repeated)
        if not end.is_valid:
            return
        self._leaders = sorted([*self._leaders, end], key=lambda leader: leader.value)
        if not self.budget.is_calibrated and outcome.inverse_curvatures is not None:
            self.moves.learn_scales(outcome.inverse_curvatures)

    def _take_draw(self, end: End) -> None:
        """Let the end of a wide draw lead if it is the lowest so far. Otherwise it is a chain without moves."""
        self.num_draws += 1
        lowest = self._leaders[0].value if self._leaders else np.inf
        if end.is_valid and not self._has_samples and end.value + self._findings.tolerance_at(end.value) < lowest:
            self._leaders.insert(0, end)
        elif end.kind is EndKind.SETTLED:
            self._findings.count_chain(end)

    def _take_move(self, end: End, target: float) -> None:
        self._failures += 1
        if end.is_valid and end.value < target:
            self._leaders[0] = end
            self._failures = 0
        if self._failures >= self._patience and not self._has_samples:
            self._end_chain(self._leaders[0])

    def _end_chain(self, end: End) -> None:
        """Report the `end` of the current chain on all rows."""
        self._findings.count_chain(end)
        self._failures = 0
        self._num_chains += 1
        self._leaders = [] if self._has_samples else self._leaders[1:]  # Their values belong to the last sample.

    def abandon(self) -> None:
        """Report the chains that are cut short. On a sample, only the current one gets a pass over all rows."""
        if self._leaders and self._has_samples:
            problem = self._forms.on_all_rows
            leader = self._leaders[0]
            value, gradient = problem.objective.first_order(leader.x)
            metrics = np.array([value, np.linalg.norm(free_gradient(problem, leader.x, gradient))])
            self._leaders = [leader._replace(metrics=metrics, kind=EndKind.UNFINISHED)] if np.isfinite(value) else []
        for leader in self._leaders:
            self._findings.add(leader, may_be_permuted=self.has_components)
            self._findings.count_chain(leader)

    def export_state(self) -> NamedArrays:
        """Return the state between two descents, for a checkpoint."""
        counts = {
            "spent": self.budget.spent,
            "descents": self._num_descents,
            "failures": self._failures,
            "chains": self._num_chains,
            "work_of_draws": self._work_of_draws,
        }
        calibration = {
            "lengths": np.array(self.budget.lengths),
            "scales": self.moves.scales,
            "widening": self.moves.widening,
        }
        return join_sections({"counts": counts, "calibration": calibration, "leaders": export_ends(self._leaders)})

    def restore_state(self, state: NamedArrays, num_draws: int) -> None:
        """Return to an exported state. A small search of release 0.9.0 may have had none, but only draws."""
        self.num_draws = num_draws
        if not state:
            self._leaders = [] if self._has_samples or self._findings.best is None else [self._findings.best]
            return
        self.budget.spent = float(state["counts/spent"])
        self.budget.calibrate(state["calibration/lengths"].tolist())
        self._num_descents = int(state["counts/descents"])
        self._num_chains = int(state["counts/chains"])
        self._failures = int(state["counts/failures"])
        self._work_of_draws = float(state.get("counts/work_of_draws", 0))
        self.moves.widening = float(state["calibration/widening"])
        self.moves.scales = state["calibration/scales"]
        self._leaders = restore_ends(extract_section(state, "leaders"))


def _choose_share_of_draws(problem: HostProblem, *, has_components: bool) -> float:
    """Return the share of the budget that wide draws may take. Bounds tell them where to look; components beat them."""
    num_unbounded = np.count_nonzero(np.isinf(problem.upper - problem.lower))
    share = min(1.0, (_FEW_VARIABLES / max(num_unbounded, 1)) ** 2)
    return share / 2 if has_components else share
