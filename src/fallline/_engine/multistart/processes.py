"""`Processes`: the processes of this machine that descend for a search."""

from __future__ import annotations

import functools
import importlib
import os
import signal
import tempfile
import threading
import time
from concurrent.futures import BrokenExecutor, Future
from pathlib import Path

from .descents import SearchStopped, Trial
from .workers import Report, Shipment

__all__ = ["Processes"]


class Processes:
    """So many of joblib's processes, which are not forked: JAX's threads would not survive a fork.

    The executor cannot take back a task from its queue. So each round has a file, and its tasks end when that is gone.
    """

    def __init__(self, count: int):
        from joblib.externals.loky import ProcessPoolExecutor

        caller = os.getpid()

        def prepare() -> None:  # A local function is pickled with its code, so it runs before the slow imports.
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # A terminal sends Ctrl-C to the workers too.
            threading.Thread(target=exit_with_caller, daemon=True).start()
            importlib.import_module(__name__)

        def exit_with_caller() -> None:
            while os.getppid() == caller or os.name == "nt":  # On Windows, a launcher may be the parent.
                time.sleep(1)
            os._exit(1)

        self._folder = tempfile.TemporaryDirectory(prefix="fallline-search-", ignore_cleanup_errors=True)
        self._round_number = 0
        self._round_file.touch()
        self._executor = ProcessPoolExecutor(count, initializer=prepare)
        self.first_pid: Future[int] = self._executor.submit(os.getpid)  # It is done once a process has started.

    @property
    def _round_file(self) -> Path:
        return Path(self._folder.name, str(self._round_number))

    def submit(self, shipment: Shipment, trial: Trial) -> Future[Report]:
        """Begin a descent of the current round."""
        try:
            return self._executor.submit(shipment.descend, trial, functools.partial(_check_round, self._round_file))
        except BrokenExecutor as error:  # A process has died since the last outcome.
            failed = Future[Report]()
            failed.set_exception(error)
            return failed

    def drop_round(self) -> None:
        """Let the descents so far end early."""
        self._round_file.unlink(missing_ok=True)
        self._round_number += 1
        self._round_file.touch()

    def close(self) -> None:
        """End the processes at once."""
        self._executor.shutdown(kill_workers=True)
        self._folder.cleanup()


def _check_round(round_file: Path) -> None:
    if not round_file.exists():
        raise SearchStopped
