"""What all commands use: the application, common flags, exit codes, and printing of results."""

from __future__ import annotations

import json
import re
import shlex
import sys
import textwrap
from collections.abc import Iterable, Mapping
from typing import Annotated

import jax
from cyclopts import App, Parameter

from .. import __version__
from ..core.errors import InputError
from ..core.results.records import to_json_values
from ..core.results.status import Ending
from ..data.options import TableOptions
from ..data.reading import ReadSummary, escape_control_characters

__all__ = [
    "DIVERGED",
    "EXIT_CODES",
    "INTERRUPTED",
    "NOT_CONVERGED",
    "NOT_REPRODUCED",
    "WORKER_LOST",
    "Flag",
    "OptionFlags",
    "SetFlags",
    "TableReaderFlags",
    "app",
    "check_seed",
    "format_command_line",
    "print_file_readings",
    "print_json",
    "print_metrics",
    "use_precision",
    "wrap_text",
]

app = App(
    name="fallline",
    help="Minimize non-convex losses, and find out what kind of point the optimizer stopped at.",
    version=__version__,
    help_epilogue="Exit codes: 0 converged or done, 1 internal error, 2 bad input, 3 diverged, 4 worker lost, "
    "5 not converged, 6 claim not reproduced, 130 interrupted. `--debug` adds the traceback to an error.",
    suppress_keyboard_interrupt=False,
)

DIVERGED = 3
WORKER_LOST = 4
NOT_CONVERGED = 5
NOT_REPRODUCED = 6
INTERRUPTED = 130
EXIT_CODES = {Ending.CONVERGED: 0, Ending.DIVERGED: DIVERGED, Ending.INTERRUPTED: INTERRUPTED}

SetFlags = Annotated[tuple[str, ...], Parameter(name="--set", consume_multiple=False, negative=())]
OptionFlags = Annotated[tuple[str, ...], Parameter(name="--option", consume_multiple=False, negative=())]
Flag = Annotated[bool, Parameter(negative=())]
TableReaderFlags = Annotated[TableOptions | None, Parameter(name="*", group="Reading tables")]


def use_precision(bits: str) -> None:
    """Switch JAX to 32 or 64 bits."""
    jax.config.update("jax_enable_x64", bits == "64")


def check_seed(seed: int) -> None:
    """Refuse anything but a seed that JAX accepts."""
    if not 0 <= seed < 2**32:
        raise InputError("--seed", got=seed, expected="a whole number from 0 to 2³² − 1")


def format_command_line(name: str, *positional: str, **flags: object) -> str:
    """Write the shell command that repeats a run, from its positional `positional` and the flags in `flags`.

    A flag whose value is a tuple is repeated for each item, and one whose value is None is left out.
    """
    tokens = ["fallline", name, *positional]
    for flag, value in flags.items():
        items = value if isinstance(value, tuple) else (value,)
        for item in items:
            if item is not None:
                tokens += [f"--{flag}", str(item)]
    return " ".join(map(_quote_for_windows, tokens)) if sys.platform == "win32" else shlex.join(tokens)


def _quote_for_windows(token: str) -> str:
    """Quote a word for cmd.exe, which takes only double quotes, and outside them drops the ^ of a formula."""
    if shlex.quote(token) == token:
        return token
    # Backslashes are special only before a quote. Unlike an escaped quote, a doubled one does not end the quoting.
    escaped = re.sub(r'(\\+)(?="|$)', r"\1\1", token).replace('"', '""')
    return f'"{escaped}"'


def print_json(content: object) -> int:
    """Print a result as JSON, in ASCII if the terminal's encoding needs that. Return the exit code 0."""
    text = json.dumps(to_json_values(content), indent=2, ensure_ascii=False)
    try:
        text.encode(getattr(sys.stdout, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        text = json.dumps(to_json_values(content), indent=2)

    # JSON escapes the control characters below 0x20, but a terminal also obeys these.
    print(re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text))
    return 0


def print_metrics(metrics: Mapping[str, float | str]) -> None:
    """Print what a problem reports about a point, such as an error or an accuracy, one value on each line."""
    for name, value in metrics.items():
        print(escape_control_characters(f"{name}: {value}" if isinstance(value, str) else f"{name}: {value:.6g}"))


def print_file_readings(readings: Iterable[ReadSummary]) -> None:
    """Print what was read from each file."""
    for reading in readings:
        print(reading, flush=True)


def wrap_text(text: str, first_indent: str, later_indent: str) -> str:
    """Text in lines of at most 100 characters. `first_indent` indents the first line, `later_indent` the others."""
    return textwrap.fill(
        text,
        100,
        initial_indent=first_indent,
        subsequent_indent=later_indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
