"""`Rounds`: the descents of a search, made one after the other, in threads, or in other processes.

A *round* has the trials that follow each other for as long as none of them changes the state of the search. Workers
descend from them ahead of time, and the search reads the outcomes in order. Once one changes its state, as a lower
minimum does, the rest of the round is dropped. So the search takes the same path with any number of workers.
"""

import contextlib
import functools
import itertools
import threading
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor

import jax

from ...core.objectives.trial_errors import current_trial_errors
from ...core.running._job import current_team
from ...parts.workers import (
    Parcel,
    Reply,
    Settings,
    UnfitWorkers,
    WorkerPool,
    Workers,
    count_workers,
    submit_ahead,
    values_agree,
    wait_for,
)
from ..problem.compiled import Compiled
from ..problem.interacting_rows import find_blocked_rows
from ..problem.problem import HostProblem
from ..problem.specification import ProblemSpec
from .costs import is_gradient_slower_than_python
from .descents import Method, Outcome, SearchStopped, Trial, descend
from .forms import ProblemForms, count_separately
from .workers import Report, SentProblem, calls_python, descend_in_thread, evaluate_endpoints

__all__ = ["Rounds"]

_MAP_SIZE_RANGE = (4, 256)  # of the trials in one call of a user's `map`, whose number of workers is unknown
# Until so much of the search is done, it descends here while the processes start. Later it waits for them, so that
# even a short search shows whether they can run the function.
_MAX_SHARE_BEFORE_PROCESSES = 0.4

_Submitted = Generator[tuple[Trial, Future[Reply[Report]]]]


class Rounds:
    """Makes the descents of a `problem` with the user's `workers`. Use it in a `with` block.

    `spec` states the problem for other processes. It was converted with JAX's 64 bits on or off, as `has_64_bits` says.
    There are at most as many processes as the search has starts.
    """

    def __init__(
        self, problem: HostProblem, workers: Workers | None, spec: ProblemSpec, num_starts: int, *, has_64_bits: bool
    ):
        self.forms = ProblemForms(problem)
        self._workers = 1 if current_team().is_multiprocess else workers
        self._num_starts = num_starts
        self._threads: Executor | None = None
        self._compiled_methods = set[Method]()
        self._map_size = _MAP_SIZE_RANGE[0]

        sent = SentProblem(spec, has_64_bits, problem.dtype, has_blocks=find_blocked_rows(problem) is not None)
        pool_workers = self._workers if callable(self._workers) else min(count_workers(self._workers or 1), num_starts)
        self._pool = WorkerPool(pool_workers, Parcel(sent, is_thread_safe=False))

    def __enter__(self) -> Rounds:
        # Processes import their libraries during the first descent.
        if callable(self._workers) or not isinstance(self.forms.problem.objective.function, Compiled):
            self._pool.start(self._num_starts)
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.close()
        if self._threads is not None:
            self._threads.shutdown()

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning if workers have failed."""
        return self._pool.warnings

    @functools.cached_property
    def _num_threads(self) -> int:
        return 1 if callable(self._workers) else count_workers(self._workers or -1)

    @functools.cached_property
    def _may_use_threads(self) -> bool:
        is_on_cpu = jax.default_backend() == "cpu" and jax.default_device.value is None
        return self._num_threads > 1 and is_on_cpu and not calls_python(self.forms.on_all_rows)

    def run(
        self, trials: Iterator[Trial], check_limits: Callable[[], None], share_done: float
    ) -> Generator[tuple[Trial, Outcome]]:
        """Yield the trials of a round with their outcomes, and count their calls. Closing this drops the others.

        `share_done` is that of the whole search.
        """
        first = next(trials)
        submitted = self._submit(first, itertools.chain([first], trials), share_done)
        if submitted is None:
            yield first, self._descend_here(first, check_limits)
            return

        with contextlib.closing(submitted):
            for num_read, (trial, future) in enumerate(submitted, 1):
                self._map_size = min(max(2 * num_read, _MAP_SIZE_RANGE[0]), _MAP_SIZE_RANGE[1])
                reply = wait_for(future, check_limits)
                error = reply.error or self._find_disagreement(trial, reply.value)
                if error is None:
                    yield trial, self._take_report(trial, reply.value)
                    continue

                submitted.close()
                self._pool.note_failure(error)
                yield trial, self._descend_here(trial, check_limits)
                return

    def _descend_here(self, trial: Trial, check_limits: Callable[[], None]) -> Outcome:
        self.forms.count_calls(trial.calls, trial.sample)
        outcome = descend(self.forms.for_trial(trial), trial, check_limits)
        if trial.sample is not None:
            self.forms.count_calls(outcome.calls, trial.sample)
        self._compiled_methods.add(trial.method)
        return outcome

    def _find_disagreement(self, trial: Trial, report: Report) -> UnfitWorkers | None:
        """Return an error if a worker's values at the endpoints of its descent are not those of the function here."""
        problem = self.forms.for_trial(trial)
        evaluate = functools.partial(evaluate_endpoints, problem, trial, report.outcome)
        if report.endpoint_values is None or values_agree(report.endpoint_values, evaluate, problem.machine_epsilon):
            return None
        return UnfitWorkers("the function has other values in a worker")

    def _take_report(self, trial: Trial, report: Report) -> Outcome:
        self.forms.count_calls(trial.calls, trial.sample)
        self.forms.count_calls(report.outcome.calls, trial.sample)
        errors = current_trial_errors()
        errors.first = errors.first or report.first_error
        errors.count += report.num_errors
        return report.outcome

    def _submit(self, first: Trial, trials: Iterator[Trial], share_done: float) -> _Submitted | None:
        """Hand a round to the workers that suit its `first` trial. Return None if it is to run here."""
        if self._pool.has_given_up:
            return None
        if self._suits_threads(first):
            if first.method.is_compiled and first.method not in self._compiled_methods:
                return None  # Each thread would compile it for itself.
            return self._submit_to_threads(trials)

        self._pool.start(self._num_starts)
        if not self._pool.is_available or (self._pool.is_starting and share_done < _MAX_SHARE_BEFORE_PROCESSES):
            return None
        return self._pool.submit(itertools.islice(trials, self._map_size) if callable(self._workers) else trials)

    def _suits_threads(self, trial: Trial) -> bool:
        """Return whether a trial is for threads. A loop in Python may gain little, but less in new processes."""
        function = self.forms.for_trial(trial).objective.function
        if trial.method is Method.SOLVER or type(function) is not Compiled:
            return False
        may_gain = trial.method.is_compiled or is_gradient_slower_than_python(function)
        return (may_gain or self._workers is not None) and self._may_use_threads

    def _submit_to_threads(self, trials: Iterator[Trial]) -> _Submitted:
        threads = self._threads = self._threads or ThreadPoolExecutor(self._num_threads, "fallline-search")
        settings = Settings.read()
        is_dropped = threading.Event()

        def check_wanted() -> None:
            if is_dropped.is_set():
                raise SearchStopped

        def submit(trial: Trial) -> Future[Reply[Report]]:
            problem = count_separately(self.forms.for_trial(trial))
            return threads.submit(descend_in_thread, problem, trial, settings, check_wanted)

        try:
            yield from submit_ahead(submit, trials, self._num_threads)
        finally:
            is_dropped.set()
