"""The processes of one launch: start them, follow their messages and output, and stop all that is left."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, NamedTuple

from ..distributed.cluster.processes import LaunchSettings
from . import launched
from .activity import IdleTimes

__all__ = ["Processes", "ScriptExit"]

_GRACE_SECONDS = 3.0  # seconds between SIGTERM and SIGKILL
_POLL_SECONDS = 0.5  # between two checks whether the run is over, while a pipe is silent
_BUFFER_BYTES = 1 << 16
_KEPT_ERROR_LINES = 20  # enough to find the cause at the end of a traceback
_MAX_KEPT_LINE_LENGTH = 500

# JAX's error messages where another process is gone.
_LOST_PEER_PATTERN = re.compile(r"\bgloo\b|coordination ?service|distributed service", re.IGNORECASE)
# Only JAX's log names a port that is in use, and a long traceback may follow.
_PORT_IN_USE = re.compile(r"No address added out of total \d+ resolved for '\S*:(\d+)'")
# Runs until the launcher has ended, in whatever way, and then kills all processes of the run that are left.
_CLEAN_UP_SCRIPT = 'while read -r group; do set -- "$@" "-$group"; done; kill -s KILL -- "$@"; rm -rf "$0"'


class ScriptExit(NamedTuple):
    """How the script of a process ended: its exit code, or minus the number of a signal, and its error message."""

    exit_code: int
    error_message: str
    has_lost_peer: bool
    """Whether it ended because another one was gone."""


class Processes:
    """`count` processes that run one script with the same arguments, numbered by rank.

    All events arrive as messages at one socket, so that their order is clear: a process reports that its script has
    ended, or answers `request_locations`; a thread of the launcher reports that a process has exited.
    """

    def __init__(self, count: int, command: list[str], folder: Path, environment: Mapping[str, str]):
        """Start `count` processes that run `command`, a script with its arguments, and listen for their messages.

        `folder` is a temporary folder that they share with the launcher.
        """
        self.folder = folder
        self._environment = environment
        self.script_exits: dict[int, ScriptExit] = {}  # how each rank's script ended, in the order of ending
        self.exited_ranks: set[int] = set()  # the ranks whose process has exited
        self.answering_ranks: set[int] = set()  # the ranks that replied to the last `request_locations`
        self.last_error_lines = [deque[str](maxlen=_KEPT_ERROR_LINES) for _ in range(count)]  # of stderr
        self.taken_ports: dict[int, str] = {}  # by the rank that could not listen there
        self.is_output_closed = False  # whether the program that read our output has ended
        self._is_over = False

        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(folder / "launcher"))

        # This shell reads the ids of process groups from its stdin. If the launcher dies, the pipe closes, and the
        # shell kills those groups and removes the folder.
        self._watchdog_shell = subprocess.Popen(
            ["/bin/sh", "-c", _CLEAN_UP_SCRIPT, str(folder)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

        self._children: list[subprocess.Popen[bytes]] = []
        self._output_readers: list[threading.Thread] = []
        self._error_readers: list[threading.Thread] = []
        for rank in range(count):
            self._start_process(LaunchSettings(str(folder), count, rank), command)
        self.idle_times = IdleTimes([child.pid for child in self._children])

    def _start_process(self, settings: LaunchSettings, command: list[str]) -> None:
        """Start one process in a process group of its own, with threads that follow its exit and its output.

        The process gets its `settings`, such as its rank, as environment variables.
        The wrapper `launched.py` runs the script in `command`, and reports how it ends.
        """
        child = subprocess.Popen(
            [sys.executable, "-u", launched.__file__, *command],
            env={**self._environment, **settings.to_environment()},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            process_group=0,
        )
        self._children.append(child)

        # The watchdog is a shell that reads process group ids from its input, and kills these groups if the launcher
        # dies.
        assert self._watchdog_shell.stdin is not None
        self._watchdog_shell.stdin.write(b"%d\n" % child.pid)
        self._watchdog_shell.stdin.flush()

        _start_thread(self._report_when_exited, settings.rank)
        self._output_readers.append(_start_thread(self._pass_on_output, settings.rank))
        self._error_readers.append(_start_thread(self._pass_on_errors, settings.rank))

    # Messages

    def handle_next_message(self, seconds: float) -> None:
        """Handle the next message about a launched process, if one arrives within `seconds`."""
        # A timeout of 0 would make the socket non-blocking, and a negative one is an error.
        self._socket.settimeout(max(seconds, 1e-3))
        try:
            message = json.loads(self._socket.recv(_BUFFER_BYTES))
        except TimeoutError:
            return

        # There are three kinds of messages. With the key "answers", a process replies to the launcher's question which
        # line of code it is at. With "gone", the process has exited. Otherwise its script has ended.
        rank = message["rank"]
        is_reply_to_location_request = "answers" in message
        has_process_exited = "gone" in message
        if is_reply_to_location_request:
            # The reply shows that the process is not blocked.
            self.answering_ranks.add(rank)
        elif has_process_exited:
            process_exit_code = message["gone"]
            self._record_process_exit(rank, process_exit_code)
        else:
            # The user's script has ended, although its process may still be running.
            error_message = message["words"]
            has_lost_peer = bool(_LOST_PEER_PATTERN.search(error_message))  # JAX reports that another process is gone
            script_exit = ScriptExit(
                exit_code=message["code"], error_message=error_message, has_lost_peer=has_lost_peer
            )
            self._record_script_exit(rank, script_exit)

    def handle_messages_until(self, is_done: Callable[[], bool], seconds: float) -> None:
        """Handle messages until `is_done()` is true, for at most `seconds`."""
        deadline = time.monotonic() + seconds
        while not is_done() and time.monotonic() < deadline:
            self.handle_next_message(deadline - time.monotonic())

    def request_locations(self) -> None:
        """Ask all processes where they are. Those that wait inside of JAX do not answer, but still write their line."""
        self.answering_ranks.clear()
        living = self.living_ranks()
        for rank in living:
            (self.folder / f"{rank}.stack").write_text("")
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._children[rank].pid, signal.SIGURG)
        self.handle_messages_until(lambda: self.answering_ranks >= living, 1.0)

    def script_location(self, rank: int, script: Path) -> str:
        """The line of the script where a process was at the last `request_locations`."""
        stack = (self.folder / f"{rank}.stack").read_text(errors="replace")
        match = re.search(rf'File "{re.escape(str(script))}", line (\d+)', stack)
        return f", at {script.name}:{match[1]}" if match else ""

    def living_ranks(self) -> set[int]:
        """The ranks of the processes that have not exited."""
        return set(range(len(self._children))) - self.exited_ranks

    def _record_script_exit(self, rank: int, script_exit: ScriptExit) -> None:
        """Store how a script ended. A later report replaces an earlier one, and moves to the end of `script_exits`."""
        self.script_exits.pop(rank, None)
        self.script_exits[rank] = script_exit
        self.idle_times.reset()  # the others may have waited for this

    def _report_when_exited(self, rank: int) -> None:
        """Send a message when a process has exited."""
        code = self._children[rank].wait()
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as out:
            out.sendto(json.dumps({"rank": rank, "gone": code}).encode(), str(self.folder / "launcher"))

    def _record_process_exit(self, rank: int, code: int) -> None:
        """Note that a process has exited. Its code replaces what its script has reported only if it adds a failure."""
        if code:
            self.send_signal(signal.SIGTERM, [rank])  # to the processes that it started
            self._error_readers[rank].join(1.0)  # to have all of its error output
        self.exited_ranks.add(rank)

        reported_end = self.script_exits.get(rank)
        if reported_end is None or (code and not reported_end.exit_code):
            lost_another = bool(code and _LOST_PEER_PATTERN.search("\n".join(self.last_error_lines[rank])))
            self._record_script_exit(rank, ScriptExit(code, error_message="", has_lost_peer=lost_another))

    # Output

    def _pass_on_output(self, rank: int) -> None:
        """Print the output of a process with its rank, except for a line that JAX's library Gloo always prints."""
        for line in self._read_lines(self._children[rank].stdout):
            if not line.startswith("[Gloo] Rank ") and not self.is_output_closed:
                self.is_output_closed = not _try_print(f"[{rank}] {line}", sys.stdout)

    def _pass_on_errors(self, rank: int) -> None:
        """Print the error output of a process with its rank, and keep the last lines."""
        for line in self._read_lines(self._children[rank].stderr):
            if line.strip():
                self.last_error_lines[rank].append(line.strip()[:_MAX_KEPT_LINE_LENGTH])
            if port_in_use := _PORT_IN_USE.search(line):
                self.taken_ports[rank] = port_in_use[1]
            _try_print(f"[{rank}] {line}", sys.stderr)

    def _read_lines(self, pipe: IO[bytes] | None) -> Iterator[str]:
        """Yield the lines from a pipe until it is closed. A very long line is yielded in pieces.

        Once the run is over, a silent pipe also ends the loop, since a leftover child process may keep it open forever.
        """
        assert pipe is not None
        partial_line = b""
        with pipe:
            while True:
                readable, _, _ = select.select([pipe], [], [], _POLL_SECONDS)
                if not readable:
                    if self._is_over:
                        break
                    continue
                chunk = os.read(pipe.fileno(), _BUFFER_BYTES)
                if not chunk:
                    break

                # The bytes after the last newline wait for the next chunk, unless they exceed the buffer.
                *lines, partial_line = (partial_line + chunk).split(b"\n")
                if len(partial_line) > _BUFFER_BYTES:
                    lines.append(partial_line)
                    partial_line = b""
                for line in lines:
                    yield line.decode(errors="replace")
        if partial_line:
            yield partial_line.decode(errors="replace")

    # Stopping

    def send_signal(self, signal_number: int, ranks: Iterable[int] | None = None) -> None:
        """Send a signal to processes, by default all that have not exited, and to those that they have started."""
        for rank in self.living_ranks() if ranks is None else ranks:
            with contextlib.suppress(ProcessLookupError, PermissionError):  # PermissionError: macOS, if it has exited
                os.killpg(self._children[rank].pid, signal_number)

    def wait_for_exit(self) -> None:
        """Wait a while for the processes to end by themselves."""
        self.handle_messages_until(lambda: not self.living_ranks(), _GRACE_SECONDS)

    def stop(self) -> None:
        """Stop the remaining processes by SIGTERM, then by SIGKILL, print the rest of their output, and clean up."""

        def have_failed_processes_exited() -> bool:
            failed_ranks = {rank for rank, script_exit in self.script_exits.items() if script_exit.exit_code}
            return failed_ranks <= self.exited_ranks

        # A process whose script has failed gets some time to exit by itself.
        self.handle_messages_until(have_failed_processes_exited, seconds=1.0)

        # After each signal, the processes get a grace period to exit.
        self.send_signal(signal.SIGTERM)
        self.wait_for_exit()
        self.send_signal(signal.SIGKILL)
        self.wait_for_exit()

        # This flag lets the threads that read the output finish.
        self._is_over = True
        for reader in (*self._output_readers, *self._error_readers):
            reader.join()

        # The clean-up shell, a safeguard against a crash of the launcher, is no longer needed.
        self._watchdog_shell.kill()
        self._watchdog_shell.communicate()
        self._socket.close()


def _start_thread(work: Callable[[int], None], rank: int) -> threading.Thread:
    thread = threading.Thread(target=work, args=(rank,), daemon=True)
    thread.start()
    return thread


def _try_print(line: str, out: IO[str] | None) -> bool:
    """Print a line; returns False if the output is closed."""
    try:
        if out is not None:  # a stream that was closed from the beginning is None
            out.write(line + "\n")
            out.flush()
    except OSError:
        return False
    return True
