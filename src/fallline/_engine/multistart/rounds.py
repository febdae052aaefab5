"""`Rounds`: the descents of a search, made one after the other, in threads, or in other processes.

A *round* has the trials that follow each other for as long as none of them changes the state of the search. Workers
descend from them ahead of time, and the search reads the outcomes in order. Once one changes its state, as a lower
minimum does, the rest of the round is dropped. So the search takes the same path with any number of workers.
"""

from __future__ import annotations

import collections
import concurrent.futures
import functools
import itertools
import queue
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor

import jax

from ..._global.batches import Workers
from ...core.errors import InputError, summarize_error
from ...core.objectives.trial_errors import current_trial_errors
from ...core.running._job import current_team
from ..problem.compiled import Compiled
from ..problem.problem import HostProblem
from ..problem.specification import ProblemSpec
from .costs import is_gradient_slower_than_python
from .descents import Method, Outcome, SearchStopped, Trial, descend
from .forms import ProblemForms, count_separately
from .processes import Processes
from .workers import Report, SentDescent, Shipment, calls_python, descend_aside, read_jax_settings

__all__ = ["Rounds"]

_POLL_SECONDS = 0.05  # between two checks of the user's limits while the search waits for a worker
_MAP_SIZE_RANGE = (4, 256)  # of the trials in one call of a user's `map`, whose number of workers is unknown
# Until so much of the search is done, it descends here while the processes start. Later it waits for them, so that
# even a short search shows whether they can run the function.
_MAX_SHARE_BEFORE_PROCESSES = 0.4
_MAX_FAILURES = 3  # of workers, after which the next ones would probably fail too

_Submitted = Generator[tuple[Trial, Future[Report]]]


class Rounds:
    """Makes the descents of a `problem` with the user's `workers`. Use it in a `with` block.

    `spec` states the problem for other processes. It was converted with JAX's 64 bits on or off, as `has_64_bits` says.
    """

    def __init__(self, problem: HostProblem, workers: Workers | None, spec: ProblemSpec, *, has_64_bits: bool):
        self.forms = ProblemForms(problem)
        self._workers = 1 if current_team().is_multiprocess else workers
        self._pack = functools.cache(lambda: Shipment.pack(spec, problem, has_64_bits=has_64_bits))
        self._threads: Executor | None = None
        self._processes: Processes | None = None
        self._compiled_methods = set[Method]()
        self._map_size = _MAP_SIZE_RANGE[0]
        self._failures: list[BaseException] = []

    def __enter__(self) -> Rounds:
        # Processes import their libraries during the first descent.
        if callable(self._workers):
            self._pack()
        elif self._may_use_processes and not isinstance(self.forms.problem.objective.function, Compiled):
            self._open_processes()
        return self

    def __exit__(self, *_: object) -> None:
        if self._threads is not None:
            self._threads.shutdown()
        self._close_processes()

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning if workers have failed."""
        if not self._failures:
            return ()
        return (
            f"a worker failed, so its descent was repeated here; the error was {summarize_error(self._failures[0])}",
        )

    @functools.cached_property
    def _num_workers(self) -> int:
        if self._workers not in (None, -1):
            return 1 if callable(self._workers) else int(self._workers)
        from joblib import cpu_count  # It knows the limits of containers.

        return cpu_count()

    @property
    def _may_use_processes(self) -> bool:
        return self._workers is not None and self._num_workers > 1

    @functools.cached_property
    def _may_use_threads(self) -> bool:
        is_on_cpu = jax.default_backend() == "cpu" and jax.default_device.value is None
        return self._num_workers > 1 and is_on_cpu and not calls_python(self.forms.on_all_rows)

    def run(
        self, trials: Iterator[Trial], check_limits: Callable[[], None], share_done: float
    ) -> Generator[tuple[Trial, Outcome]]:
        """Yield the trials of a round with their outcomes, and count their calls. Closing this drops the others.

        `share_done` is that of the whole search.
        """
        first = next(trials)
        is_dropped = threading.Event()
        submitted = self._submit(first, itertools.chain([first], trials), is_dropped, share_done)
        if submitted is None:
            yield first, self._descend_here(first, check_limits)
            return
        try:
            for trial, future in submitted:
                while not concurrent.futures.wait([future], _POLL_SECONDS).done:
                    check_limits()
                if (error := future.exception()) is not None:
                    submitted.close()
                    yield trial, self._recover(trial, error, check_limits)
                    return
                yield trial, self._take_report(trial, future.result())
        finally:
            is_dropped.set()
            submitted.close()
            if self._processes is not None:
                self._processes.drop_round()

    def _descend_here(self, trial: Trial, check_limits: Callable[[], None]) -> Outcome:
        self.forms.count_calls(trial.calls, trial.sample)
        outcome = descend(self.forms.for_trial(trial), trial, check_limits)
        if trial.sample is not None:
            self.forms.count_calls(outcome.calls, trial.sample)
        self._compiled_methods.add(trial.method)
        return outcome

    def _take_report(self, trial: Trial, report: Report) -> Outcome:
        if isinstance(report.outcome, str):
            raise InputError("workers", got=report.outcome, expected="1, or a function that other processes can run")
        self.forms.count_calls(trial.calls, trial.sample)
        self.forms.count_calls(report.outcome.calls, trial.sample)
        errors = current_trial_errors()
        errors.first = errors.first or report.first_error
        errors.count += report.num_errors
        return report.outcome

    def _recover(self, trial: Trial, error: BaseException, check_limits: Callable[[], None]) -> Outcome:
        """Repeat a failed descent here. An error of the user's function then comes with its own traceback."""
        self._close_processes()
        outcome = self._descend_here(trial, check_limits)
        self._failures.append(error)
        return outcome

    def _submit(
        self, first: Trial, trials: Iterator[Trial], is_dropped: threading.Event, share_done: float
    ) -> _Submitted | None:
        """Hand a round to the workers that suit its `first` trial. Return None if it is to run here."""
        if len(self._failures) >= _MAX_FAILURES:
            return None
        if callable(self._workers):
            return self._submit_to_map(self._workers, trials)
        if self._suits_threads(first):
            if first.method.is_compiled and first.method not in self._compiled_methods:
                return None  # Each thread would compile it for itself.
            return self._keep_busy(functools.partial(self._submit_to_thread, is_dropped), trials)
        if not self._may_use_processes:
            return None
        processes = self._open_processes()
        if share_done < _MAX_SHARE_BEFORE_PROCESSES and not processes.first_pid.done():
            return None
        return self._keep_busy(functools.partial(processes.submit, self._pack()), trials)

    def _suits_threads(self, trial: Trial) -> bool:
        """Return whether a trial is for threads. A loop in Python may gain little, but less in new processes."""
        function = self.forms.for_trial(trial).objective.function
        if trial.method is Method.SOLVER or type(function) is not Compiled:
            return False
        may_gain = trial.method.is_compiled or is_gradient_slower_than_python(function)
        return (may_gain or self._workers is not None) and self._may_use_threads

    def _keep_busy(self, submit: Callable[[Trial], Future[Report]], trials: Iterator[Trial]) -> _Submitted:
        """Submit trials ahead of the one that is awaited: enough to bridge a long descent, but few to be dropped."""
        pending = collections.deque[tuple[Trial, Future[Report]]]()
        try:
            for trial in trials:
                pending.append((trial, submit(trial)))
                if len(pending) >= 2 * self._num_workers:
                    yield pending.popleft()
            while pending:
                yield pending.popleft()
        finally:
            for _, future in pending:
                future.cancel()

    def _submit_to_thread(self, is_dropped: threading.Event, trial: Trial) -> Future[Report]:
        def check_limits() -> None:
            if is_dropped.is_set():
                raise SearchStopped

        self._threads = self._threads or ThreadPoolExecutor(self._num_workers, "fallline-search")
        problem = count_separately(self.forms.for_trial(trial))
        return self._threads.submit(descend_aside, problem, trial, read_jax_settings(), check_limits)

    def _submit_to_map(self, user_map: Callable[..., Iterable[object]], trials: Iterator[Trial]) -> _Submitted:
        """Read the user's `map` in a thread, so that the search can meanwhile watch its limits.

        Each result is read only on demand, since a lazy `map` would otherwise call the function beside the search.
        """
        batch = list(itertools.islice(trials, self._map_size))
        descent = SentDescent(self._pack())
        requests = queue.SimpleQueue[Future[Report] | None]()

        def read_reports() -> Iterator[Report]:
            for result in user_map(descent, batch):
                yield result if isinstance(result, Report) else result.result()  # pyright: ignore[reportAttributeAccessIssue]

        def serve_requests() -> None:
            reports = read_reports()
            while future := requests.get():
                try:
                    future.set_result(next(reports))
                except BaseException as error:  # A lost worker raises what its library likes, also a cancellation.
                    future.set_exception(error)

        threading.Thread(target=serve_requests, daemon=True).start()
        try:
            for num_read, trial in enumerate(batch, 1):
                self._map_size = min(max(2 * num_read, _MAP_SIZE_RANGE[0]), _MAP_SIZE_RANGE[1])
                future = Future[Report]()
                requests.put(future)
                yield trial, future
        finally:
            requests.put(None)
            descent.drop()

    def _open_processes(self) -> Processes:
        self._pack()
        self._processes = self._processes or Processes(self._num_workers)
        return self._processes

    def _close_processes(self) -> None:
        if self._processes is not None:
            self._processes.close()
            self._processes = None
