"""Chains of moves. Each keeps its lowest minimum, the *leader*, until many moves in a row have failed to beat it."""

from __future__ import annotations

import dataclasses
import math
from collections import Counter

import numpy as np

from ..growing_samples import MIN_BLOCKS
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..plan import choose_route
from ..problem.conversion import compile_scalar_objective
from ..problem.objectives import Scalar, Squares
from ..problem.problem import HostProblem
from ..problem.route import HessianCost
from .components import find_components
from .descents import Descents
from .ends import End, EndKind, export_ends, free_gradient, restore_ends
from .findings import Findings
from .moves import Moves

__all__ = ["Chains"]

_MIN_PATIENCE = 20  # failures in a row, after which a chain ends
_PATIENCE_PER_COMPONENT = 3  # A move must hit the one component that can be spared.
_MAX_EVALUATIONS_FROM_DRAW = 120  # A wide draw puts components far from the data, from where they only creep back.
_MIN_DESCENT_LIMIT = 400  # evaluations, in which a collapse shows; a longer creep would use up the work of many moves
_VARIABLES_PER_BLOCK = 200  # of a sample, which then has about ten rows for each variable
_WORK_PER_START = 1.5  # complete descents of the search, which stop earlier than ordinary ones
_USUAL_GRADIENTS_PER_START = 150  # Models take from about 100 to 2,000.
_MIN_GRADIENTS_TO_COMPILE = 2500  # Python's work for so many takes as long as compiling the descent.
_USABLE_SPEEDUP = 0.75  # of that of a compiled descent, since the moves still run in Python
_MAX_BONUS = 3  # times as many gradients in compiled descents; then the moves take as long as they do
_SAMPLE_SHARE = 0.1  # of the work of descents on all rows; a small sample misleads more chains, so it gets more of them
_NUM_CALIBRATING_DESCENTS = 3  # One of them may hardly end, and another may end at once.


class Chains:
    """The chains of a search with the work of `num_starts` descents. The first continues from the end `first`.

    `spent` is the work so far, in gradients. On many rows it counts those of the sample on which the moves are made.
    """

    def __init__(self, descents: Descents, findings: Findings, first: End, num_starts: int, seed: int):
        problem = _without_jacobian(descents.problem)
        self._findings = findings
        self._num_starts = num_starts
        self._seed = seed
        self._on_all_rows = dataclasses.replace(descents, problem=problem)

        sample, self._sample_fraction = _take_sample(problem, 0)
        self._descents = dataclasses.replace(descents, problem=sample)
        self.moves = Moves(sample, find_components(sample), first.x if first.is_valid else problem.flat_start)
        self._compiled_speedup = self._descents.estimate_compiled_speedup()
        num_components = sum(group.size for group in self.moves.components)
        num_distinct_moves = 2 * num_components * (num_components - 1)
        self._patience = min(max(_MIN_PATIENCE, _PATIENCE_PER_COMPONENT * num_components), num_distinct_moves)

        self.spent = 0.0
        self._num_descents = 0
        self._num_chains = 0  # that have ended
        self._failures = 0
        self._lengths: list[float] = []  # of the calibrating descents, in gradients
        self.continues_first = first.is_valid and self.has_components and sample is problem
        self._leaders = [first] if self.continues_first else []  # The first leads; the others wait.
        self._count_sample_calls()

    @property
    def has_components(self) -> bool:
        """Whether there are components to replace. Otherwise each chain is a single descent."""
        return bool(self.moves.components)

    @property
    def starts_spent(self) -> float:
        """The work so far, in the unit in which the user has asked for it."""
        if not self._is_calibrated:
            return 0.0
        budget = self._num_starts * self._gradients_per_start
        if self._repays_compiling:
            bonus = min(_USABLE_SPEEDUP * self._compiled_speedup, _MAX_BONUS)
            budget = max(budget, bonus * budget - _MIN_GRADIENTS_TO_COMPILE)
        budget *= np.clip(_SAMPLE_SHARE / self._sample_fraction, 1, _MAX_BONUS)
        return self._num_starts * self.spent / budget

    @property
    def _is_calibrated(self) -> bool:
        return len(self._lengths) >= min(_NUM_CALIBRATING_DESCENTS, self._num_starts)

    @property
    def _gradients_per_start(self) -> float:
        if not self._lengths:
            return _USUAL_GRADIENTS_PER_START

        # Perturbed starts are mostly worse than the user's, so the shortest descent counts, unless it was on a plateau.
        gradients = _WORK_PER_START * max(min(self._lengths), float(np.median(self._lengths)) / 2)
        has_cheap_gradient = self._compiled_speedup > 2  # Python would take longer than the gradient.
        return max(gradients, _USUAL_GRADIENTS_PER_START) if has_cheap_gradient else gradients

    @property
    def _repays_compiling(self) -> bool:
        gradients = self._num_starts * max(self._gradients_per_start, _USUAL_GRADIENTS_PER_START)
        return self._compiled_speedup > 1 and gradients >= _MIN_GRADIENTS_TO_COMPILE

    def advance(self) -> None:
        """Make one descent: from the start of a new chain, or after a move of the current one."""
        random = np.random.default_rng([self._seed, self._num_descents])
        self._descents.is_compiled = self._repays_compiling
        if self._is_calibrated:
            self._descents.steps = min(self._on_all_rows.steps, max(_MIN_DESCENT_LIMIT, int(self._gradients_per_start)))
        work_before = self._count_work()
        if self._leaders and self._is_calibrated and self.has_components:
            self._try_move(random)
        else:
            self._begin_chain(random)

        work = max(1.0, self._count_work() - work_before)
        if not self._is_calibrated:
            self._lengths.append(work)
        self.spent += work
        self._num_descents += 1
        self._count_sample_calls()
        has_ended = self._failures >= self._patience and self.end_chain()
        if has_ended and self._sample_fraction < 1:
            self._renew_sample()
            self._leaders = []  # Their values belong to the last sample.

    def end_chain(self) -> bool:
        """Report the end of the current chain, and return whether there was one. All rows decide on its value."""
        if not self._leaders:
            return False
        end = self._leaders[0]
        if self._sample_fraction < 1:
            end = self._on_all_rows.descend(end.x, self.moves.scales, self._findings.tying_value)
            self._findings.add(end, may_be_permuted=True)
        self._findings.count_chain(end)
        del self._leaders[0]
        self._failures = 0
        self._num_chains += 1
        return True

    def _renew_sample(self) -> None:
        """Give the current chain rows of its own. On one sample, all chains would agree on that sample's errors."""
        sample, _ = _take_sample(self._on_all_rows.problem, self._num_chains)
        self._descents.problem = self.moves.problem = sample

    def descend_from_draw(self, start: np.ndarray) -> End:
        """Make a short descent on all rows. If they are many, it gives up unless it may win."""
        has_sample = self._sample_fraction < 1
        steps = min(self._on_all_rows.steps, _MAX_EVALUATIONS_FROM_DRAW)
        descents = dataclasses.replace(self._on_all_rows, steps=steps, is_compiled=self._repays_compiling)
        target = self._findings.tying_value if has_sample else np.inf
        return descents.descend(descents.problem.clip_to_bounds(start), self.moves.scales, target)

    def abandon(self) -> None:
        """Report the chains that a stop has cut short. On a sample, only the current one gets a pass over all rows."""
        if self._leaders and self._sample_fraction < 1:
            problem = self._on_all_rows.problem
            leader = self._leaders[0]
            value, gradient = problem.objective.first_order(leader.x)
            metrics = np.array([value, np.linalg.norm(free_gradient(problem, leader.x, gradient))])
            self._leaders = [leader._replace(metrics=metrics, kind=EndKind.UNFINISHED)] if np.isfinite(value) else []
        for leader in self._leaders:
            self._findings.add(leader, may_be_permuted=True)
            self._findings.count_chain(leader)

    def _begin_chain(self, random: np.random.Generator) -> None:
        may_give_up = self._is_calibrated and not self.has_components and self._sample_fraction == 1
        target = self._findings.tying_value if may_give_up else np.inf
        end = self._descend(self.moves.draw_start(random), target)
        first_minimum = self._findings.first.value
        self.moves.adapt_widening(
            has_repeated=abs(end.value - first_minimum) <= self._findings.tolerance_at(first_minimum)
        )
        if not end.is_valid:
            return
        self._leaders = sorted([*self._leaders, end], key=lambda leader: leader.value)
        if not self._is_calibrated and self._descents.inverse_curvatures is not None:
            self.moves.learn_scales(self._descents.inverse_curvatures)

    def _try_move(self, random: np.random.Generator) -> None:
        leader = self._leaders[0]
        target = leader.value - self._findings.tolerance_at(leader.value)
        end = self._descend(self.moves.replace_component(leader.x, random), target)
        self._failures += 1
        if end.is_valid and end.value < target:
            self._leaders[0] = end
            self._failures = 0

    def _descend(self, start: np.ndarray, target: float) -> End:
        end = self._descents.descend(start, self.moves.scales, target)
        if end.kind is EndKind.DIVERGED or (end.value < target and self._sample_fraction == 1):
            self._findings.add(end, may_be_permuted=True)
        return end

    def _count_work(self) -> float:
        calls = self._descents.problem.count_calls()
        return calls["gradient"] + calls["value"] / 2

    def _count_sample_calls(self) -> None:
        """Move the calls on the sample to the count of the whole problem, as passes over all rows."""
        if self._sample_fraction < 1:
            sample = self._descents.problem
            self._on_all_rows.problem.earlier_calls["gradient"] += math.ceil(self._sample_fraction * self._count_work())
            sample.objective.calls.clear()
            sample.earlier_calls.clear()

    def export_state(self) -> NamedArrays:
        """Return the state between two descents, for a checkpoint."""
        counts = {
            "spent": self.spent,
            "descents": self._num_descents,
            "failures": self._failures,
            "chains": self._num_chains,
        }
        calibration = {
            "lengths": np.array(self._lengths),
            "scales": self.moves.scales,
            "widening": self.moves.widening,
        }
        return join_sections({"counts": counts, "calibration": calibration, "leaders": export_ends(self._leaders)})

    def restore_state(self, state: NamedArrays) -> None:
        """Return to an exported state."""
        self.spent = float(state["counts/spent"])
        self._num_descents = int(state["counts/descents"])
        self._num_chains = int(state["counts/chains"])
        self._renew_sample()
        self._failures = int(state["counts/failures"])
        self._lengths = state["calibration/lengths"].tolist()
        self.moves.widening = float(state["calibration/widening"])
        self.moves.scales = state["calibration/scales"]
        self._leaders = restore_ends(extract_section(state, "leaders"))


def _without_jacobian(problem: HostProblem) -> HostProblem:
    """Return a least-squares problem in JAX as a plain objective, whose gradient takes one pass. Others stay."""
    prepared = problem.traced() if isinstance(problem.objective, Squares) and problem.constraints is None else None
    if prepared is None:
        return problem
    function = compile_scalar_objective(prepared.problem, problem.template, problem.lower, problem.upper)
    function.serves_descent = True
    objective = Scalar(function)
    objective.calls = problem.objective.calls
    route = choose_route(HessianCost(function.work, function.n), problem.template)
    return dataclasses.replace(problem, objective=objective, route=route)


def _take_sample(problem: HostProblem, index: int) -> tuple[HostProblem, float]:
    """Return the problem on a sample of its rows, with their fraction; the whole problem unless it has many."""
    function = problem.objective.function
    num_blocks = math.ceil(len(problem.lower) / _VARIABLES_PER_BLOCK)
    if MIN_BLOCKS * num_blocks > function.num_blocks or problem.constraints is not None:
        return problem, 1.0
    first = num_blocks * (index % ((function.num_blocks - 1) // num_blocks))  # The last block may be short.
    objective = Scalar(function.on_blocks(range(first, first + num_blocks)))
    return dataclasses.replace(problem, objective=objective, earlier_calls=Counter()), num_blocks / function.num_blocks
