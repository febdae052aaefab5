"""The options of `minimize` that high-level functions pass on, as types for their `**options`."""

from __future__ import annotations

import difflib
import inspect
import traceback
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypedDict

from ..checkpoints.checkpoint import Checkpoint
from ..errors import InputError
from .progress import Progress
from .stopping import StoppingRule

__all__ = [
    "LoopOptions",
    "RecordOptions",
    "StopOptions",
    "WatchOptions",
    "check_option_names",
    "check_options",
    "suggesting_keywords",
]

# Names of the same thing, here and in other libraries.
_SYNONYMS = (
    ("key", "seed", "random_state", "random_seed", "rng", "rng_key"),
    ("steps", "rounds", "epochs", "calls", "max_iter", "maxiter", "max_steps", "num_steps", "n_iter", "iterations"),
    ("step_size", "learning_rate", "lr"),
    ("tolerance", "stop", "tol", "rtol", "atol"),
    ("seconds", "timeout", "time_limit", "max_time"),
    ("progress", "verbose", "disp"),
    ("x0", "p0", "init", "start"),
)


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
    check_option_names(options, options_type.__optional_keys__, argument)


def check_option_names(names: Iterable[str], known: Collection[str], argument: str = "option") -> None:
    """Refuse an option that is not among the `known` ones, naming the nearest one."""
    for name in names:
        if name not in known:
            raise InputError(argument, repr(name), f"one of {', '.join(sorted(known))}{_suggest_option(name, known)}")


@contextmanager
def suggesting_keywords(function: Callable[..., object], keywords: Iterable[str]) -> Generator[None]:
    """Add a suggestion to Python's error for an unknown keyword, which `function` may have passed on to another."""
    try:
        yield
    except TypeError as error:
        parameters = inspect.signature(function).parameters
        for name in keywords:
            if name not in parameters and f"unexpected keyword argument '{name}'" in str(error):
                passed_on = LoopOptions.__optional_keys__ if "options" in parameters else ()
                suggestion = _suggest_option(name, {*parameters, *passed_on})
                error.args = (f"{function.__name__}() got an unexpected keyword argument '{name}'{suggestion}",)
        raise


def _suggest_option(name: str, options: Collection[str]) -> str:
    """Return " (did you mean 'key'?)" or "", from `options` and the parameters of the function that the user called."""
    candidates = {*options, *_find_own_parameters()} - {name}
    suggestions = [synonym for group in _SYNONYMS if name in group for synonym in group if synonym in candidates]
    suggestions += difflib.get_close_matches(name, candidates, n=1)
    suggestions += sorted(candidate for candidate in candidates if candidate.startswith(name))
    return f" (did you mean '{suggestions[0]}'?)" if suggestions else ""


def _find_own_parameters() -> list[str]:
    """List the parameters of the outermost of the library's functions through which `**options` have come here."""
    parameters: list[str] = []
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        arguments = inspect.getargs(frame.f_code)
        is_ours = frame.f_globals.get("__name__", "").startswith("fallline.")
        if is_ours and (arguments.varkw or "").endswith("options"):
            parameters = arguments.args
    return parameters
