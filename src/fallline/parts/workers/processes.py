"""`Processes`: new interpreters on this machine that run the tasks of one parcel.

They are not forked, which JAX's threads would not survive. Nor do they come from `multiprocessing` or joblib: the one
runs the user's script again, and both leave a helper process behind, and cannot drop a task that has begun.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path

from .parcel import Parcel, Reply, UnfitWorkers

__all__ = ["Processes", "may_start_processes"]


_POLL_SECONDS = 0.01  # until a worker hears that its task was dropped

# Each process has as many threads as the caller, for the same rounding. So idle ones must sleep rather than spin.
_SLEEPING_THREADS = {"OMP_WAIT_POLICY": "PASSIVE", "OPENBLAS_THREAD_TIMEOUT": "4"}


def may_start_processes() -> bool:
    """Return False in a worker of a pool, which is a daemon, and in an application without an interpreter to start."""
    has_interpreter = bool(sys.executable) and not getattr(sys, "frozen", False)
    return has_interpreter and not multiprocessing.current_process().daemon


class Processes[Item, Result]:
    """At most `count` processes, each of which gets the `parcel` once. One starts only if a task finds all others busy.

    Each process is served by a thread of its own.
    """

    def __init__(self, count: int, parcel: Parcel[Item, Result]):
        import threadpoolctl

        self._parcel = parcel
        thread_limits = {pool["prefix"]: pool["num_threads"] for pool in threadpoolctl.threadpool_info()}
        self._context = list(sys.path), list(sys.argv), thread_limits
        self._threads = ThreadPoolExecutor(count, "fallline-worker")
        self._children: dict[int, _Child] = {}  # by the identifier of their thread
        self._lock = threading.Lock()
        self._is_closed = False

    def start_one(self) -> Future[object]:
        """Start a process ahead of its tasks. The future is done when it has loaded the parcel, or failed to."""
        return self._threads.submit(self._get_child)

    def submit(self, item: Item, is_dropped: threading.Event) -> Future[Reply[Result]]:
        """Begin a task, which may end early once it `is_dropped`."""
        return self._threads.submit(self._run, item, is_dropped)

    def close(self) -> None:
        """End the processes at once, with all that they have started."""
        with self._lock:
            self._is_closed = True
            for child in self._children.values():
                child.kill()
        self._threads.shutdown(cancel_futures=True)
        for child in self._children.values():
            child.release()

    def _run(self, item: Item, is_dropped: threading.Event) -> Reply[Result]:
        child = self._get_child()
        child.send(pickle.dumps(item))
        return child.receive(is_dropped)

    def _get_child(self) -> _Child:
        """Return the process of this thread, which is started at the first call."""
        thread_id = threading.get_ident()
        with self._lock:
            if self._is_closed:
                raise ChildProcessError("the processes have been closed")
            is_new = thread_id not in self._children
            if is_new:
                self._children[thread_id] = _Child()
            child = self._children[thread_id]

        if is_new:
            child.send(pickle.dumps(self._context))
            child.send(pickle.dumps(self._parcel))
            child.load_error = child.receive(threading.Event()).error
        if child.load_error is not None:
            raise child.load_error
        return child


class _Child:
    """One process, which leads a process group. So a terminal's Ctrl-C reaches only the caller."""

    def __init__(self):
        self.load_error: BaseException | None = None

        # With -P, the folder of the program is not searched for modules. With -u, a kill loses no printed output.
        command = [sys.executable, "-P", "-u", *["-O"] * sys.flags.optimize, str(Path(__file__).with_name("_child.py"))]
        try:
            near_end, far_end = socket.socketpair()
            with near_end, far_end:
                near_end.setblocking(True)
                far_end.setblocking(True)
                is_posix = os.name == "posix"
                far_end.set_inheritable(not is_posix)
                self._process = subprocess.Popen(
                    [*command, str(far_end.fileno()), str(os.getpid())],
                    stdin=subprocess.PIPE,
                    env=_SLEEPING_THREADS | dict(os.environ),
                    close_fds=is_posix,
                    pass_fds=[far_end.fileno()] if is_posix else [],
                    start_new_session=True,
                )
                self._connection = Connection(near_end.detach())
        except OSError as error:
            raise UnfitWorkers(f"no process could be started ({error})") from error

    def send(self, message: bytes) -> None:
        with contextlib.suppress(ConnectionError):  # `receive` reports the death.
            self._connection.send_bytes(message)

    def receive(self, is_dropped: threading.Event) -> Reply:
        """Wait for the next reply, and meanwhile tell the process if it is no longer wanted."""
        has_told = False
        with contextlib.suppress(EOFError, OSError):
            while self._process.poll() is None and not self._connection.poll(_POLL_SECONDS):
                if is_dropped.is_set() and not has_told:
                    self.send(b"")
                    has_told = True
            if self._connection.poll():
                return self._connection.recv()
        self._process.kill()
        raise ChildProcessError(f"its process ended with the code {self._process.wait()}")

    def kill(self) -> None:
        if os.name == "posix":
            with contextlib.suppress(ProcessLookupError, PermissionError):  # The group has ended already.
                os.killpg(self._process.pid, signal.SIGKILL)
        self._process.kill()

    def release(self) -> None:
        """Wait for the end of the killed process, and close its pipes."""
        self._process.communicate()
        self._connection.close()
