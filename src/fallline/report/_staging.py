"""Write a report folder whole or not at all, so that a process that is killed leaves no half of one."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Concatenate

__all__ = ["staged_folder", "writes_atomically"]

_STAGING_SUFFIX = ".fallline-part"
_REPORT_MARKER_FILE = "run.json"  # by which `resume` recognizes its own report


@contextlib.contextmanager
def staged_folder(folder: Path) -> Generator[Path]:
    """Yield a temporary folder (the stage) in which to write a report, and move the result into `folder` on success.

    The stage starts with copies of the files in `folder`. An empty `folder` is replaced by one atomic rename. Otherwise
    new and changed files are moved one by one, and files deleted from the stage are deleted from `folder` too. If no
    stage can be made, `folder` itself is yielded.
    """
    folder = folder.resolve()
    stage = _make_staging_folder(folder)
    if stage is None:
        yield folder
        return

    try:
        # The modification times tell afterwards which of the copies have been rewritten.
        copies = [Path(shutil.copy2(file, stage)) for file in folder.iterdir() if file.is_file()]
        modified_at = {copy.name: copy.stat().st_mtime_ns for copy in copies}
        yield stage
        if not _replace_empty_folder(stage, folder):
            _move_changes(stage, folder, modified_at)
    finally:
        shutil.rmtree(stage, ignore_errors=True)


def writes_atomically[**P](write: Callable[Concatenate[Path, P], None]) -> Callable[Concatenate[Path, P], None]:
    """Let a function whose first argument is a report folder write it through `staged_folder`."""

    @functools.wraps(write)
    def write_whole(folder: Path, *args: P.args, **kwargs: P.kwargs) -> None:
        with staged_folder(folder) as stage:
            write(stage, *args, **kwargs)

    return write_whole


def _make_staging_folder(folder: Path) -> Path | None:
    """Create an empty folder beside this one. Return None if that is impossible, or if it is a stage itself."""
    if folder.name.endswith(_STAGING_SUFFIX) or os.path.ismount(folder) or not folder.is_dir():
        return None
    stage = folder.with_name(f".{folder.name}{_STAGING_SUFFIX}")
    shutil.rmtree(stage, ignore_errors=True)  # left by a process that was killed
    try:
        stage.mkdir()
        shutil.copymode(folder, stage)
    except OSError:
        return None
    return stage


def _replace_empty_folder(staging_folder: Path, folder: Path) -> bool:
    """Rename the stage to the folder, and return whether that was possible: only an empty one is replaced."""
    if folder == Path.cwd():  # the user's shell would stay in the removed one
        return False
    try:
        staging_folder.rename(folder)
    except OSError:
        return False
    return True


def _move_changes(staging_folder: Path, folder: Path, modified_at: dict[str, int]) -> None:
    """Move the new and the changed files into the folder, and remove those whose copies were removed."""
    staged = {path.name: path for path in staging_folder.iterdir()}
    for name in modified_at.keys() - staged.keys():
        (folder / name).unlink(missing_ok=True)
    for name in sorted(staged, key=lambda name: name != _REPORT_MARKER_FILE):
        if staged[name].stat().st_mtime_ns != modified_at.get(name):
            staged[name].replace(folder / name)
