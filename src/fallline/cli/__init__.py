"""The command `fallline`."""

from __future__ import annotations

import contextlib
import io
import os
import sys
import traceback
import warnings
from collections.abc import Generator, Sequence

import jax

from ..core.checkpoints.checkpoint import CheckpointError
from ..core.errors import InputError
from ..data.reading import escape_control_characters

__all__ = ["main"]

INTERNAL_ERROR = 1
BAD_INPUT = 2
INTERRUPTED = 130


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line (by default that of the process) and return its exit code.

    0 converged or done, 1 internal error, 2 bad input, 3 diverged, 4 worker lost, 5 not converged, 6 claim not
    reproduced, 130 interrupted.
    Results go to stdout; progress and errors, one line each, to stderr.
    """
    # `fallline watch` replaces sys.argv, sys.path and the main module by those of the script that it runs. A caller
    # from Python, who passes `arguments`, gets all three restored.
    caller_state = None if arguments is None else (sys.argv, list(sys.path), sys.modules["__main__"])

    # Only `watch` has script arguments: the user's script, and everything after it.
    own_arguments, script_arguments = _split_off_script(list(sys.argv[1:] if arguments is None else arguments))

    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.errors != "backslashreplace":
            stream.reconfigure(errors="backslashreplace")  # for an encoding that lacks χ or a column's letters

    # While a user's script runs, leave the format of warnings and the flushing of stdout as Python has them.
    if script_arguments:
        try:
            return _run_command(own_arguments, script_arguments)
        finally:
            if caller_state is not None:
                sys.argv, sys.path[:], sys.modules["__main__"] = caller_state

    with _one_line_warnings(), _restoring_precision():
        code = _run_command(own_arguments, script_arguments)
    _flush_stdout()
    return code


def _run_command(command_arguments: list[str], script_arguments: list[str]) -> int:
    """Parse and run a command, and return its exit code.

    `script_arguments` are those that `fallline watch` passes on to the user's script. An error is printed as one line
    on stderr and mapped to the exit code for its kind; `--debug` adds the traceback.
    """
    from cyclopts import CycloptsError

    from .commands import app

    debug = "--debug" in command_arguments

    tokens = [argument for argument in command_arguments if argument != "--debug"] + script_arguments
    try:
        return app(tokens, exit_on_error=False, print_error=False, result_action="return_value") or 0
    except (InputError, CheckpointError, CycloptsError) as error:
        # The library's messages give advice for Python callers. Replace it by the equivalent command-line flag.
        message = str(error).replace("jax.config.update('jax_enable_x64', True)", "--precision 64")
        return _report_failure(BAD_INPUT, message, error, debug)
    except KeyboardInterrupt as error:
        return _report_failure(INTERRUPTED, "interrupted", error, debug)
    except BrokenPipeError:  # the reader of our output, such as `head`, has had enough
        return 0
    except Exception as error:
        hint = "" if debug else " (--debug shows where)"
        return _report_failure(INTERNAL_ERROR, f"internal error, {type(error).__name__}: {error}{hint}", error, debug)


@contextlib.contextmanager
def _one_line_warnings() -> Generator[None]:
    """Show warnings as messages of the command, without a file name and a line of code."""
    original_format = warnings.formatwarning
    warnings.formatwarning = lambda message, *_, **__: escape_control_characters(f"fallline: {message}\n")
    try:
        yield
    finally:
        warnings.formatwarning = original_format


@contextlib.contextmanager
def _restoring_precision() -> Generator[None]:
    """Give a caller from Python its own precision back, which commands switch for the whole process."""
    was_enabled = jax.config.read("jax_enable_x64")
    try:
        yield
    finally:
        jax.config.update("jax_enable_x64", was_enabled)


def _flush_stdout() -> None:
    """Flush the output. If nobody reads it any more, discard it, so that Python reports no error at exit."""
    if sys.stdout is None:  # there is no console
        return
    try:
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _split_off_script(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Split a command line into our own arguments and, for `watch`, the script with all that follows it.

    The second list begins with `--`, so that the parser passes on even `--help`. For other commands it is empty.
    """
    command = next((argument for argument in arguments if argument != "--debug"), None)
    if command != "watch":
        return arguments, []

    for i in range(arguments.index("watch") + 1, len(arguments)):
        is_script = not arguments[i].startswith("-") and arguments[i - 1] != "--report"
        if is_script:
            own_arguments = [argument for argument in arguments[:i] if argument != "--"]
            return own_arguments, ["--", *arguments[i:]]
    return arguments, []


def _report_failure(exit_code: int, message: str, error: BaseException, debug: bool) -> int:
    """Print an error in one line, with `debug` the traceback too; returns the code."""
    if debug:
        traceback.print_exception(error)
    print(escape_control_characters(f"fallline: {' '.join(message.split())}"), file=sys.stderr)
    return exit_code
