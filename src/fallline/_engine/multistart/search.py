"""`Search`: the descents from the starts and the chains, as one algorithm under the user's limits and checkpoints.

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
        """Let chains with the work of `num_starts` descents follow, unless they would only be further restarts."""
        chains = Chains(self._descents, self._findings, first, num_starts, seed)
        if chains.has_components or not len(self._starts):
            self._chains = chains
            self._num_chain_steps = num_starts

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
        has_moves = self._chains is not None and self._chains.has_components
        monitor.name_algorithm("component-swaps" if has_moves else "multistart")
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
        if self._num_starts_done < min(step, len(self._starts)):
            for end in self._descend_from_next_starts(monitor):
                self._findings.add(end)
                self._findings.count_chain(end)
                self._num_starts_done += 1
            return True
        if self._chains is None:
            return False
        if self._chains.starts_spent < step - len(self._starts):
            self._chains.advance()
            return True
        return step == monitor.max_steps and self._chains.end_chain()

    def _descend_from_next_starts(self, monitor: IterationMonitor) -> list[End]:
        has_cheap_hessian = monitor.problem.objective.function.hessian_cost is None
        are_many = self._num_starts_done == 0 and len(self._starts) + 1 >= _MIN_STARTS_FOR_SWEEP
        if are_many and has_cheap_hessian and not monitor.stopping_rules:
            # An error at one trial point ends the whole sweep.
            run_sweep = functools.partial(self._descents.descend_in_one_sweep, self._starts)
            if ends := evaluate_trial(run_sweep, lambda: None, is_start=lambda: False):
                return ends

        # A wide draw puts most components far from the data, from where a descent creeps for hundreds of steps.
        target = np.inf if self._chains is None else self._findings.tying_value
        return [self._descents.descend_by_solver(self._starts[self._num_starts_done], target)]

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
