"""`fallline watch`: run an unchanged PyTorch script under `watch`."""

from __future__ import annotations

import builtins
import contextlib
import importlib.abc
import importlib.util
import os
import sys
from collections.abc import Callable, Generator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Annotated

from cyclopts import Parameter

from ..core.errors import InputError
from ..data.reading import escape_control_characters
from ..diagnosis._watch import watch as watching
from ..report.diagnosis import write_diagnosis
from ..report.folder import check_report_folder
from .app import INTERRUPTED, NOT_CONVERGED, Flag, app


@app.command
def watch(
    script: str,
    /,
    *arguments: Annotated[str, Parameter(allow_leading_hyphen=True)],
    module: Annotated[Flag, Parameter(name=["--module", "-m"])] = False,
    report: Path | None = None,
    strict: Flag = False,
) -> int:
    """Run a PyTorch training script as it is, and report the faults of its loop.

    Findings go to stderr as they appear, and a summary at the end. The exit code is that of the script.
    Options of this command come before the script: `fallline watch --report page train.py --epochs 1`.

    Parameters
    ----------
    script
        A Python file, or with -m the name of a module.
    arguments
        The script's own arguments.
    module
        Run a module, as `python -m` does.
    report
        A new or empty folder for an HTML page.
    strict
        Exit with 5 if the script succeeds but a fault was found.
    """
    if not module and not os.path.isfile(script):
        raise InputError("script", got=script, expected="a Python file")
    is_first_rank = os.environ.get("RANK", "0") == "0"  # under torchrun, only one process reports
    if report is not None and is_first_rank:
        report = report.absolute()  # the script may change the working directory
        check_report_folder(report, "--report")

    # The script may also fork, and replace or close the streams.
    original_pid = os.getpid()
    original_stderr = sys.stderr

    def say(text: str) -> None:
        """Print to the original stderr, after the script's pending output. Closed or missing streams are ignored."""
        with contextlib.suppress(AttributeError, OSError, ValueError):
            sys.stdout.flush()
        with contextlib.suppress(OSError, ValueError):
            print(escape_control_characters(text), file=original_stderr, flush=True)

    watcher = watching.watch(log=lambda finding: say(f"watch: {finding}"))

    # Start watching only when the script imports torch, since it may configure threads or devices before that.
    with _call_after_import("torch", watcher.start):
        try:
            exit_code = _run_script(script, arguments, is_module=module)
        finally:
            watcher.stop()

    # A process that the script has forked also returns here. Only the original one reports.
    if os.getpid() != original_pid:
        return exit_code

    if is_first_rank:
        say(f"\nfallline watch: {watcher}")
        if report is not None:
            say(_write_report(report, watcher))
    if exit_code == 0 and strict and watcher.findings:
        return NOT_CONVERGED
    return exit_code


def _write_report(folder: Path, watcher: watching.Watch) -> str:
    """Write the page, into a subfolder if the script has put files of its own there. Returns what to tell the user."""
    try:
        if folder.is_dir() and any(folder.iterdir()):
            folder /= "watch"
        write_diagnosis(folder, watcher)
    except (InputError, OSError) as error:  # the exit code stays that of the script
        return f"\nThe report could not be written: {error}"
    return f"\nThe report is in {folder / 'index.html'}"


def _run_script(script: str, arguments: Sequence[str], *, is_module: bool) -> int:
    """Run a file as `python script` does, or a module as `python -m script` does, and return its exit code.

    This replaces `sys.argv`, `sys.path[0]` and the module `__main__`, and does not restore them, unlike `runpy`: the
    script's threads and exit handlers may still pickle classes that it defined.
    """
    sys.argv = [script, *arguments]
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(script))
    module = ModuleType("__main__")
    file = os.path.abspath(script)
    if is_module:
        spec = _find_main_module(script)
        file = str(spec.origin)
        sys.argv[0] = file
        vars(module).update(__spec__=spec, __package__=spec.parent)

    loader = SourceFileLoader("__main__", file)
    vars(module).update(__file__=file, __cached__=None, __loader__=loader, __builtins__=builtins)
    sys.modules["__main__"] = module

    try:
        exec(compile(loader.get_data(file), file, "exec", dont_inherit=True), vars(module))
    except SystemExit as request:
        # As in Python itself, `sys.exit(message)` prints the message and exits with 1.
        if request.code is None or isinstance(request.code, int):
            return request.code or 0
        print(request.code, file=sys.stderr)
        return 1
    except BaseException as error:
        # Print the traceback without the frame of this function.
        frames = error.__traceback__ and error.__traceback__.tb_next
        sys.excepthook(type(error), error.with_traceback(frames), frames)
        return INTERRUPTED if isinstance(error, KeyboardInterrupt) else 1
    return 0


def _find_main_module(name: str) -> ModuleSpec:
    """The module that `python -m` runs: of a package, its `__main__`."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError) as error:
        raise InputError("-m", got=name, expected=f"a module that can be imported ({error})") from None
    if spec is not None and spec.submodule_search_locations is not None:
        return _find_main_module(f"{name}.__main__")
    if spec is None or not isinstance(spec.loader, SourceFileLoader):
        raise InputError("-m", got=name, expected="a module with a Python file")
    return spec


class _ImportHook(importlib.abc.MetaPathFinder):
    """A finder that lets the usual ones find the module `name`, and calls `action` after that module has run."""

    def __init__(self, name: str, action: Callable[[], object]):
        self._name = name
        self._action = action
        self._is_searching = False

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Find the awaited module through the other finders, and patch its loader to call `_action` after the import.

        For any other module return None, which tells Python to ask the next finder.
        """
        if fullname != self._name or self._is_searching:
            return None

        # The search asks all finders again, including this one, which must then pass.
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(self._name)
        finally:
            self._is_searching = False
        if spec is None or spec.loader is None:
            return spec

        execute = spec.loader.exec_module

        def execute_then_act(module: ModuleType) -> None:
            execute(module)
            self._action()

        spec.loader.exec_module = execute_then_act
        return spec


@contextlib.contextmanager
def _call_after_import(name: str, action: Callable[[], object]) -> Generator[None]:
    """Call `action` once a module is imported. A script may set the number of threads or the devices before that."""
    if name in sys.modules:
        action()
    hook = _ImportHook(name, action)
    sys.meta_path.insert(0, hook)
    try:
        yield
    finally:
        sys.meta_path.remove(hook)
