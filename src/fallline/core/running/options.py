"""The options of `minimize` that high-level functions pass on, as types for their `**options`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypedDict

from ..._deprecated import serve_old_names
from ..checkpoints.checkpoint import Checkpoint
from ..errors import check_choice
from .progress import Progress
from .stopping import StoppingRule

__all__ = ["LoopOptions", "RecordOptions", "StopOptions", "WatchOptions", "check_options"]


class WatchOptions(TypedDict, total=False):
    """How a run is shown, saved and limited in time. None of these changes its steps."""

    callback: Callable[[Progress], Any] | None
    checkpoint: Checkpoint | str | Path | None
    progress: bool | str
    seconds: float | None


class RecordOptions(WatchOptions, total=False):
    """How a run is shown, saved and recorded, and whether one that does not converge raises an error."""

    record: Sequence[str] | None
    every: int | None
    throw: bool


class StopOptions(WatchOptions, total=False):
    """How a run is shown, saved, recorded and stopped, for a function that sets the interval `every` itself."""

    record: Sequence[str] | None
    stop: StoppingRule | None | str


class LoopOptions(StopOptions, total=False):
    """How a run is shown, saved, recorded and stopped."""

    every: int | None


def check_options(options: Mapping[str, Any], options_type: Any = LoopOptions, argument: str = "option") -> None:
    """Refuse an option that the `TypedDict` `options_type` does not have, naming the nearest one."""
    for name in options:
        check_choice(argument, name, options_type.__optional_keys__)


serve_old_names(__name__)
