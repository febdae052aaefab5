"""What the callbacks that run `watch` have in common."""

from __future__ import annotations

import itertools
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ..core.errors import InputError
from ..diagnosis._inspection.examples import find_tokenizer
from ..diagnosis._torch_optimizer import unwrap_optimizer
from ..diagnosis._watch.watch import Watch, print_finding, watch
from ..diagnosis.result import Finding
from ..report.diagnosis import write_diagnosis
from ..report.folder import check_report_folder


class WatchCallbackBase:
    """`seen` is the `Watch` of the last training. The report of a later training run goes into a numbered subfolder."""

    def __init__(self, report: str | Path | None = None, *, log: Callable[[Finding], object] | None = print_finding):
        if report is not None and not isinstance(report, str | Path):
            raise InputError(
                "report", got=type(report).__name__, expected="a folder or None; the callback needs no trainer"
            )
        self._report = None if report is None else Path(report).absolute()
        self._log = log
        if self._report is not None:
            check_report_folder(self._report, "report")
        self.seen: Watch = watch(log=log)
        self._is_running = False

    def __getstate__(self) -> dict[str, Any]:
        """A copy for another process or a checkpoint has seen nothing."""
        return {**vars(self), "seen": watch(log=None), "_is_running": False}

    def _start_watching(self, model: Any, optimizers: list[Any], processor: object = None) -> None:
        """Watch a new training run. Without `optimizers` all are followed; `processor` may be or hold a tokenizer."""
        self.seen.stop()
        models = [] if model is None else [model]
        optimizers = [unwrap_optimizer(optimizer) for optimizer in optimizers]
        self.seen = Watch(models, optimizers, self._log, tokenizer=find_tokenizer(processor), is_whole_run=True)
        self.seen.start()
        self._is_running = True

    def _stop_watching(self, writes_report: bool) -> None:
        """Stop watching, and write the report once, if a folder was given and this process `writes_report`."""
        was_running = self._is_running
        self._is_running = False
        self.seen.stop()
        if self._report is None or not writes_report or not was_running:
            return
        try:
            write_diagnosis(_find_free_folder(self._report), self.seen)
        except (OSError, InputError) as error:  # the trained model is worth more than the page
            warnings.warn(f"the report of `watch` was not written: {error}", stacklevel=2)


def _find_free_folder(report: Path) -> Path:
    """Return the folder itself if it has no report yet, or else the first of its subfolders 2, 3, … that has none."""
    subfolders = (report / str(number) for number in itertools.count(2))
    return next(folder for folder in itertools.chain([report], subfolders) if not (folder / "index.html").exists())
