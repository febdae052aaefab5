"""`Search`: the chains and the descents from the starts, as one algorithm under the user's limits and checkpoints.

One of its steps is the work of one start, and its iterate is the best end so far. It can resume after each descent.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import operator
from collections.abc import Callable

import jax
import numpy as np

from ...core.objectives.trial_errors import evaluate_trial
from ...core.results.status import Ending
from ...core.running.stopping import StoppingRule
from ..loop import IterationMonitor, Run, run_on_host
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.problem import HostProblem
from ..solver import DefaultSolver
from .chains import Chains
from .descents import Descents, SearchStopped
from .ends import End
from .findings import Findings

__all__ = ["Search"]

_MIN_STARTS_FOR_SWEEP = 500  # from which one compiled sweep is quicker than a run for each


class Search:
    """A search that descends from the rows of `starts`, and adds what it finds to the `findings`."""

    def __init__(self, solver: DefaultSolver, findings: Findings, starts: np.ndarray):
        self._solver = solver
        self._findings = findings
        self._starts = starts
        self._num_starts_done = 0
        self._num_chain_steps = 0
        self._chains: Chains | None = None
        self._check_limits: Callable[[], None] = lambda: None
        self._descents = Descents(solver.problem, solver.steps, lambda: self._check_limits())

    def plan_chains(self, first: End, num_starts: int, seed: int) -> None:
        """Let chains with the work of `num_starts` descents come first, unless they would only be further restarts."""
        chains = Chains(self._descents, self._findings, first, num_starts, seed)
        if chains.has_components or not len(self._starts):
            self._chains = chains
            self._num_chain_steps = num_starts

    @property
    def has_components(self) -> bool:
        """Whether the search has found components to replace."""
        return self._chains is not None and self._chains.has_components

    @property
    def has_equal_start(self) -> bool:
        """Whether all components are equal at the initial point, so that the chains begin near the first minimum."""
        return self._chains is not None and self._chains.moves.has_equal_start

    def run(self, first_run: Run, first: End) -> Run:
        """Search, and return the continuation of the first run. Its status is "converged" unless it was stopped."""
        solver = self._solver
        if self._chains is None or not self._chains.continues_first:
            self._findings.count_chain(first)
        entry = solver.journal and solver.journal.open_next_entry(first.start, first_run, is_tentative=False)
        options = dataclasses.replace(solver.options, stop=_select_rules(solver.options.stop))
        steps = len(self._starts) + self._num_chain_steps
        run = run_on_host(
            "Multistart", self._take_steps, solver.problem, first.start, steps, options, None, entry, solver.start_time
        )
        if self._chains is not None:
            self._chains.abandon()
        return run.appended_to(first_run)

    def _take_steps(self, _problem: HostProblem, _x: np.ndarray, monitor: IterationMonitor) -> None:
        monitor.name_algorithm("component-swaps" if self.has_components else "multistart")
        monitor.stops_on_stall = False
        self._check_limits = functools.partial(_check_limits, monitor, monitor.loop.job.check_interruption)
        if monitor.restart_state is None:
            self._record_step(monitor)
        else:
            self._restore_state(monitor.restart_state)

        with contextlib.suppress(SearchStopped):
            while not monitor.has_ended:
                if self._advance(monitor):
                    monitor.mark_restart_point(self._export_state)
                else:
                    self._record_step(monitor)

    def _advance(self, monitor: IterationMonitor) -> bool:
        """Make the next descent of the current step. Return False if that step has none left."""
        step = monitor.step + 1
        if self._chains is not None and step <= self._num_chain_steps:
            if self._chains.starts_spent < step:
                self._chains.advance()
                return True
            return step == self._num_chain_steps and self._chains.end_chain()

        if self._num_starts_done >= step - self._num_chain_steps:
            return False
        for end in self._descend_from_next_starts(monitor):
            self._num_starts_done += 1
            self._findings.add(end)
            if self._chains is None:
                self._findings.count_chain(end)
        return True

    def _descend_from_next_starts(self, monitor: IterationMonitor) -> list[End]:
        start = self._starts[self._num_starts_done]
        if self._chains is not None:
            return [self._chains.descend_from_draw(start)]

        has_cheap_hessian = not monitor.problem.route.descends_first
        are_many = self._num_starts_done == 0 and len(self._starts) + 1 >= _MIN_STARTS_FOR_SWEEP
        if are_many and has_cheap_hessian and not monitor.stopping_rules:
            # An error at one trial point ends the whole sweep.
            run_sweep = functools.partial(self._descents.descend_in_one_sweep, self._starts)
            if ends := evaluate_trial(run_sweep, lambda: None, is_start=lambda: False):
                return ends

        return [self._descents.descend_by_solver(start)]

    def _record_step(self, monitor: IterationMonitor) -> None:
        best = self._findings.best
        is_last = monitor.step + 1 == monitor.max_steps
        if best is not None:
            monitor(best.x, *best.metrics, done=is_last)
            return

        # Without a valid end the search has no value yet, which is no divergence.
        monitor(monitor.start, *np.full(len(monitor.metric_names), np.nan))
        monitor.termination = Ending.CONVERGED if is_last else Ending.RUNNING
        if not is_last:
            monitor.end_if_user_limit_reached()

    def _export_state(self) -> NamedArrays:
        chains = {} if self._chains is None else self._chains.export_state()
        starts = {"done": self._num_starts_done}
        return join_sections({"starts": starts, "findings": self._findings.export_state(), "chains": chains})

    def _restore_state(self, state: NamedArrays) -> None:
        self._num_starts_done = int(state["starts/done"])
        self._findings.restore_state(extract_section(state, "findings"))
        if self._chains is not None:
            self._chains.restore_state(extract_section(state, "chains"))


def _check_limits(monitor: IterationMonitor, check_interruption: Callable[[], None]) -> None:
    """Abandon the current step of the search if the user, the clock or a stopping rule ends it."""
    check_interruption()
    if monitor.loop.job.stop_reason:
        monitor.termination = monitor.loop.job.stop_reason
    if monitor.has_ended or (monitor.stopping_rules and monitor.meets_stopping_rule()):
        raise SearchStopped


def _select_rules(stop: StoppingRule | str | None) -> StoppingRule | None:
    """Return the budgets and the target values among the user's rules. The others are met at any local minimum."""

    def ends_search(rule: StoppingRule) -> bool:
        is_target = rule.needs <= {"value", "lower_bound"} and not jax.tree.leaves(rule.init())
        return is_target or not rule.converges

    rules = list(filter(ends_search, stop.alternatives())) if isinstance(stop, StoppingRule) else []
    return functools.reduce(operator.or_, rules) if rules else None
