"""`fallline launch`: start several processes on this machine for one run, and stop them all if one fails or hangs."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated, NamedTuple

from cyclopts import Parameter

from ..core.errors import InputError, check_count, check_positive
from .app import INTERRUPTED, WORKER_LOST, app
from .processes import Processes

__all__ = ["launch"]

_CHECK_SECONDS = 0.5  # between two checks of what the processes do
_MAX_SECONDS_PER_CHECK = 2 * _CHECK_SECONDS  # a longer gap may mean that the launcher itself was suspended
_IDLE_SECONDS = 2.0  # without work after which a process may be waiting for another one
_MAX_TEMPORARY_PATH = 70  # characters; the whole path of a socket can have only about 100
_SERVER_FAILURE = "Failed to start RPC server"  # JAX's exception for a port in use, unless it crashes instead


@app.command
def launch(
    processes: int,
    script: Path,
    *arguments: Annotated[str, Parameter(allow_leading_hyphen=True)],
    heartbeat: float = 5.0,
    patience: float | None = None,
) -> int:
    """Start several processes that run a Python script together, and stop them all if one of them fails.

    The script calls `fallline.distributed.join()` first. Each line of output begins with the number of its process.
    If a process fails or freezes, the others are stopped; run the same command again to continue from the checkpoint.

    Parameters
    ----------
    processes
        The number of processes.
    script
        A Python file.
    arguments
        The arguments of the script, in `sys.argv`.
    heartbeat
        Seconds without activity after which a process counts as frozen: while it is stopped by a signal, or idle
        although the others wait for it.
    patience
        Seconds that processes wait for one that is busy; no limit by default.
    """
    check_count("processes", processes, 1)
    check_positive("--heartbeat", heartbeat)
    if heartbeat < 4 * _CHECK_SECONDS:
        raise InputError("--heartbeat", got=heartbeat, expected=f"at least {4 * _CHECK_SECONDS:g} seconds")
    if patience is not None and not patience >= heartbeat:
        raise InputError("--patience", got=patience, expected=f"at least the {heartbeat:g} seconds of --heartbeat")
    if not script.is_file():
        raise InputError("script", got=script, expected="a Python file")
    if not hasattr(socket, "AF_UNIX"):
        raise InputError("launch", got="a system without Unix sockets, such as Windows", expected="Linux, macOS or WSL")

    # The folder holds a Unix socket, whose path has a length limit. Use /tmp if the default location is too long.
    temporary_root = None if len(tempfile.gettempdir()) < _MAX_TEMPORARY_PATH else "/tmp"
    with tempfile.TemporaryDirectory(prefix="fallline-", dir=temporary_root, ignore_cleanup_errors=True) as folder:
        # GPUs communicate over the loopback interface; join() sets the same for CPUs.
        environment = {"JAX_PLATFORMS": "cpu", "NCCL_SOCKET_IFNAME": "lo", **os.environ}
        group = Processes(processes, [str(script), *arguments], Path(folder), environment)
        on_cpu = environment["JAX_PLATFORMS"] == "cpu"
        return _LaunchSupervisor(group, processes, script, on_cpu, heartbeat, patience).run()


class _Failure(NamedTuple):
    """Why a run cannot continue: the message, the exit code, and the process whose last output belongs to it."""

    message: str
    exit_code: int
    rank: int | None = None


@dataclasses.dataclass(frozen=True)
class _LaunchSupervisor:
    """Waits for the processes, and finds out why a run cannot continue."""

    processes: Processes
    num_processes: int
    script: Path
    on_cpu: bool
    heartbeat_seconds: float
    patience_seconds: float | None

    def run(self) -> int:
        """Wait until all processes have ended or one has failed, stop those that are left, and return the exit code."""
        # Turn SIGTERM into SystemExit, so that the `finally` clause below still stops the processes.
        previous_handler = signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
        try:
            failure = self._wait_for_end_or_failure()
        except KeyboardInterrupt:
            print("fallline: interrupted; press Ctrl-C again to stop at once", file=sys.stderr)
            failure = _Failure("", INTERRUPTED)

            # Forward Ctrl-C, and wait for the processes to finish by themselves. A second Ctrl-C ends the wait.
            with contextlib.suppress(KeyboardInterrupt):
                self.processes.send_signal(signal.SIGINT)  # a running `minimize` then returns its current point
                self._wait_for_end_or_failure()
                self.processes.wait_for_exit()
        finally:
            self.processes.stop()
            signal.signal(signal.SIGTERM, previous_handler)

        if failure is None:
            return 0

        # The message is printed only now, so that it follows all output of the processes.
        if failure.message:
            print(f"fallline: {self._explain_failure(failure)}", file=sys.stderr)
        return failure.exit_code

    def _wait_for_end_or_failure(self) -> _Failure | None:
        """Wait until all processes have ended or the run cannot continue. Return the failure, if there is one."""
        last_check_time = time.monotonic()
        while self.processes.living_ranks():
            # Handle the next message from a process, waiting for one at most until the next check.
            self.processes.handle_next_message(_CHECK_SECONDS)
            if self.processes.is_output_closed:
                raise BrokenPipeError

            # Look for a failed process after each message, and for a hung process at regular intervals.
            failure = self._first_failure()
            is_check_due = time.monotonic() - last_check_time >= _CHECK_SECONDS
            if failure is None and is_check_due and self.processes.living_ranks():
                failure = self._find_blocking_process()
                last_check_time = time.monotonic()
            if failure is not None:
                return failure
        return self._first_failure()

    def _first_failure(self) -> _Failure | None:
        """Return the failure of the process that most likely broke the run, or None if no process has failed."""
        exits = self.processes.script_exits
        failed_ranks = [rank for rank, script_exit in exits.items() if script_exit.exit_code]
        if not failed_ranks:
            return None

        # The culprit need not be among the failed processes: it may have exited with code 0, but too early for the
        # others.
        rank = self._choose_rank_to_blame(failed_ranks)
        code = exits[rank].exit_code
        if code < 0:  # a negative code is the number of a signal
            return self._make_failure(rank, f"was killed by {signal.Signals(-code).name}")
        if code == 0:
            return self._make_failure(rank, "ended with exit code 0 while others still needed it")
        return self._make_failure(rank, f"ended with exit code {code}", code)

    def _choose_rank_to_blame(self, failed_ranks: list[int]) -> int:
        """Choose the process that most likely caused the `failed_ranks` to fail.

        The first choice is a process with an error of its own. The second is a process that exited normally but too
        early. The last is a process that only lost its connection. Among equals, the earliest to end is chosen.
        """
        exits = self.processes.script_exits  # this dictionary grows while messages are handled

        def find_ranks_with_own_error() -> list[int]:
            return [rank for rank, end in exits.items() if end.exit_code and not end.has_lost_peer]

        # The message of the process that caused the failure may arrive a little later.
        self.processes.handle_messages_until(lambda: bool(find_ranks_with_own_error()), seconds=1.0)

        early_ranks = [rank for rank, end in exits.items() if not end.exit_code]
        suspects = find_ranks_with_own_error() or early_ranks or failed_ranks
        return suspects[0]

    def _find_blocking_process(self) -> _Failure | None:
        """Return a failure if a process holds up the run, and None otherwise.

        A process can hold up the run in three ways:
        - A signal, such as SIGSTOP, has suspended it for the time limit `heartbeat_seconds`.
        - It has exited without ever connecting to the others.
        - It keeps the others waiting. A waiting process is idle: it is not suspended, but does no work.
        """
        idle_times = self.processes.idle_times

        # Add the time since the last check, up to a cap, to each process's counters of suspended and idle time.
        idle_times.update(max_seconds=_MAX_SECONDS_PER_CHECK)
        living_ranks = self.processes.living_ranks()
        for rank in living_ranks:
            if idle_times.stopped_seconds[rank] >= self.heartbeat_seconds:
                return self._make_failure(rank, f"{self._no_heartbeat_message}, stopped by a signal")

        # While a process is suspended, the others may be idle only because of it. So skip the remaining tests for now.
        if any(idle_times.stopped_seconds[rank] for rank in living_ranks):
            return None

        # A process creates its `.joined` file when it connects to the others.
        joined_ranks = {
            rank for rank in range(self.num_processes) if (self.processes.folder / f"{rank}.joined").exists()
        }
        for rank, script_exit in self.processes.script_exits.items():
            # A script that ends normally without connecting is a fault only if some other process has connected.
            if script_exit.exit_code == 0 and joined_ranks and rank not in joined_ranks:
                return self._make_failure(rank, "ended with exit code 0 before it joined the others")

        if self.num_processes == 1 or not self.on_cpu:  # with GPUs, a process that computes looks idle
            return None
        return self._check_waiting({rank: idle_times.idle_seconds[rank] for rank in living_ranks}, joined_ranks)

    def _check_waiting(self, idle_seconds: dict[int, float], joined_ranks: set[int]) -> _Failure | None:
        """Return a failure if processes have waited too long for another process, and None otherwise.

        A process counts as idle after `_IDLE_SECONDS` without work. Two time limits apply. `self.patience_seconds`
        limits the wait for a busy process. `self.heartbeat_seconds` limits the time for which all processes may be
        idle.

        **Arguments:**
        - `idle_seconds`: how long each living process has been idle, by rank.
        - `joined_ranks`: the processes that have connected to the others.
        """
        idle_ranks = {blamed_rank for blamed_rank, seconds in idle_seconds.items() if seconds >= _IDLE_SECONDS}
        busy_ranks = idle_seconds.keys() - idle_ranks
        longest_idle = max(idle_seconds.values())
        is_out_of_patience = self.patience_seconds is not None and longest_idle >= self.patience_seconds
        are_all_idle_too_long = not busy_ranks and longest_idle >= self.heartbeat_seconds
        if not (is_out_of_patience or are_all_idle_too_long):
            return None

        # Ask each process which line of code it is at, and read messages for up to a second. The processes that reply
        # are recorded in `answering_ranks`, and scripts that end meanwhile in `script_exits`.
        ended_count_before = len(self.processes.script_exits)
        self.processes.request_locations()
        has_script_just_ended = len(self.processes.script_exits) > ended_count_before

        # A process that waits for another is blocked inside JAX, and cannot answer.
        waiting_ranks = (idle_ranks & joined_ranks) - self.processes.answering_ranks
        if has_script_just_ended or not waiting_ranks:
            # The run has made progress, or nobody really waits. So restart the timers.
            self.processes.idle_times.reset()
            return None

        if not busy_ranks:
            return self._explain_deadlock(idle_seconds)

        # The idle processes wait for the busy ones. The message names only one of these, the lowest rank.
        blamed_rank = min(busy_ranks)
        accusation = f"lets others wait for more than {self.patience_seconds:g} s{self._describe_location(blamed_rank)}"
        return self._make_failure(blamed_rank, accusation)

    def _explain_deadlock(self, idle_seconds: dict[int, float]) -> _Failure | None:
        """Decide how the run ends when all living processes are idle. Return None if it is too early to tell.

        `idle_seconds` maps the rank of each living process to how long the process has been idle.
        `self.heartbeat_seconds` is the limit on that time.

        The result holds the launcher's message and exit code. Despite its type, the exit code 0 means success.
        """
        # The launcher has just asked each process for its location. A process that waits for another is blocked inside
        # JAX, and cannot answer. So an idle process that did answer is stuck in the user's code, and is to blame.
        for rank in self.processes.answering_ranks:
            if idle_seconds[rank] >= self.heartbeat_seconds:
                return self._make_failure(rank, f"{self._no_heartbeat_message}{self._describe_location(rank)}")
        if min(idle_seconds.values()) < self.heartbeat_seconds:
            return None

        # If all scripts have finished, the run has succeeded. The remaining processes hang only in JAX's shutdown,
        # where they wait for a process that is already gone.
        finished_ranks = list(self.processes.script_exits)
        if len(finished_ranks) == self.num_processes:
            return _Failure(message="", exit_code=0)
        if finished_ranks:
            return self._make_failure(finished_ranks[0], "ended with exit code 0 while others still needed it")

        locations = ", ".join(f"process {rank}{self._describe_location(rank)}" for rank in sorted(idle_seconds))
        return _Failure(f"all processes wait for one another and are stopped: {locations}", exit_code=WORKER_LOST)

    @property
    def _no_heartbeat_message(self) -> str:
        return f"is frozen: no sign of life for {self.heartbeat_seconds:g} s"

    def _describe_location(self, rank: int) -> str:
        return self.processes.script_location(rank, self.script)

    def _make_failure(self, rank: int, event: str, code: int = WORKER_LOST) -> _Failure:
        """Build the failure that says what has happened to this process."""
        consequence = f"; the other {self.num_processes - 1} are stopped" if self.num_processes > 1 else ""
        return _Failure(f"process {rank} of {self.num_processes} {event}{consequence}", code, rank)

    def _explain_failure(self, failure: _Failure) -> str:
        """Return a failure's message, extended by the process's exception, or else by its last line on stderr.

        If the error output shows that JAX's port was in use, return advice on that instead.
        """
        if failure.rank is None:
            return failure.message
        end = self.processes.script_exits.get(failure.rank)
        exception = end.error_message if end else ""
        port = self.processes.taken_ports.get(failure.rank)
        if port and (not exception or _SERVER_FAILURE in exception):
            advice = "choose another one in the script's call of jax.distributed.initialize"
            return f"port {port} is taken; {advice}"

        if exception:
            return f"{failure.message}; its last message: {exception}"
        error_lines = self.processes.last_error_lines[failure.rank]
        if error_lines:
            return f"{failure.message}; its last message: {error_lines[-1]}"
        return failure.message
