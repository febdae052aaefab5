"""`watch` as a callback of Lightning's `Trainer`. Import it from `fallline.compat.torch`."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from typing import Any

from ._watching import WatchCallbackBase

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def _define_base_class() -> type:
    """Derive a class from the `Callback` of each Lightning package in use, since a trainer accepts only its own.

    Those in use are the imported ones, or else all that are installed.
    """
    packages = [name for name in _PACKAGES if name in sys.modules]
    if not packages:
        packages = [name for name in _PACKAGES if importlib.util.find_spec(name.partition(".")[0])]
    if not packages:
        raise ImportError("LightningWatchCallback needs Lightning: pip install lightning")
    return type("Callback", tuple(importlib.import_module(name).Callback for name in packages), {})


Callback: Any = _define_base_class()


class LightningWatchCallback(WatchCallbackBase, Callback):
    """`watch` in Lightning: `Trainer(callbacks=[LightningWatchCallback()])`. Afterwards, `print(callback.seen)`.

    **Arguments:** `report` — a new or empty folder for the HTML page; `log` — as for `watch`.
    """

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Begin to watch."""
        self._start_watching(pl_module, list(trainer.optimizers))

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        """Stop, and write the report."""
        self._stop_watching(trainer.is_global_zero)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        """Stop, and write the report of a training run that has failed."""
        self._stop_watching(trainer.is_global_zero)
