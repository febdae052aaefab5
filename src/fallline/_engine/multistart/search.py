"""`Search`: the chains or the descents from given starts, as one algorithm under the user's limits and checkpoints.

One of its steps is the work of one start, and its iterate is the best end so far. It can resume after each descent.
"""

import contextlib
import dataclasses
import functools
import operator
from collections.abc import Callable

import jax
import numpy as np

from ...core.results.status import Ending
from ...core.running.stopping import StoppingRule
from ..loop import IterationMonitor, Run, run_on_host
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.problem import HostProblem
from ..solver import DefaultSolver
from .chains import Chains
from .descents import SearchStopped
from .findings import Findings
from .given_starts import GivenStarts
from .rounds import Rounds

__all__ = ["Search"]


class Search:
    """A search with the work of `num_starts` descents, whose `source` proposes them and adds to the `findings`."""

    def __init__(
        self, solver: DefaultSolver, findings: Findings, source: Chains | GivenStarts, rounds: Rounds, num_starts: int
    ):
        self._solver = solver
        self._findings = findings
        self._source = source
        self._rounds = rounds
        self._num_starts = num_starts
        self._chains = source if isinstance(source, Chains) else None

    def run(self, first_run: Run) -> Run:
        """Search, and return the continuation of the first run. Its status is "converged" unless it was stopped."""
        solver = self._solver
        start = self._findings.first.start
        if self._chains is None or not self._chains.continues_first:
            self._findings.count_chain(self._findings.first)
        entry = solver.journal and solver.journal.open_next_entry(start, first_run, is_tentative=False, is_search=True)
        if entry and entry.restart:
            # In release 0.9.0, wide draws were further steps, which today's search does not have.
            entry.restart = entry.restart._replace(num_rows=min(entry.restart.num_rows, self._num_starts))
        options = dataclasses.replace(solver.options, stop=_select_rules(solver.options.stop))
        run = run_on_host(
            "Multistart",
            self._take_steps,
            solver.problem,
            start,
            self._num_starts,
            options,
            None,
            entry,
            solver.start_time,
        )
        if self._chains is not None:
            self._chains.abandon()
        return run.appended_to(first_run)

    def _take_steps(self, problem: HostProblem, _x: np.ndarray, monitor: IterationMonitor) -> None:
        monitor.name_algorithm("multistart")
        if self._chains is not None:
            monitor.name_algorithm("component-swaps" if self._chains.has_components else "basin-hopping")
        monitor.stops_on_stall = False
        check_limits = functools.partial(_check_limits, monitor, monitor.loop.job.check_interruption)
        if monitor.restart_state is None:
            self._record_step(monitor)
        else:
            self._restore_state(monitor.restart_state)

        source = self._source
        if isinstance(source, GivenStarts) and not (monitor.has_ended or monitor.stopping_rules):
            source.sweep_if_quicker(problem)
        with contextlib.suppress(SearchStopped):
            while self._record_finished_steps(monitor):
                share_done = source.progress / self._num_starts
                with contextlib.closing(self._rounds.run(source.propose(), check_limits, share_done)) as outcomes:
                    for trial, outcome in outcomes:
                        check_limits()
                        self._findings.num_descents += 1
                        are_later_trials_valid = source.accept(trial, outcome)
                        monitor.mark_restart_point(self._export_state)
                        if not (self._record_finished_steps(monitor) and are_later_trials_valid):
                            break

    def _record_finished_steps(self, monitor: IterationMonitor) -> bool:
        """Report the steps whose work is done, and return whether the search goes on."""
        while not monitor.has_ended and self._source.progress >= monitor.step + 1:
            self._record_step(monitor)
        return not monitor.has_ended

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
        starts = {"done": self._source.progress if self._chains is None else self._chains.num_draws}
        return join_sections({"starts": starts, "findings": self._findings.export_state(), "chains": chains})

    def _restore_state(self, state: NamedArrays) -> None:
        self._findings.restore_state(extract_section(state, "findings"))
        if isinstance(self._source, GivenStarts):
            self._source.progress = int(state["starts/done"])
        else:
            self._source.restore_state(extract_section(state, "chains"), num_draws=int(state["starts/done"]))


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
