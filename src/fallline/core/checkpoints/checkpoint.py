"""Checkpoints: a folder with the two latest files from which a run can continue."""

from __future__ import annotations

import dataclasses
import errno
import os
import re
import shutil
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
from jaxtyping import PyTree

from ..._stored.revisions import describe_revisions
from .._atomic_write import try_remove_file
from ..errors import InputError, check_nonnegative, warn_user
from ..running.hosts import gather_full_array, is_multiprocess_array
from ..running.progress import compile_clock
from . import shard_files
from ._revisions import REVISIONS
from .array_file import CheckpointError, is_array_file, leaves_by_path, read_arrays, remove_partial_files, write_arrays
from .saved_run import SavedRun, read_saved_run, restore_leaves

__all__ = [
    "Checkpoint",
    "CheckpointError",
    "CheckpointManager",
    "read_arrays",
    "read_checkpoint",
    "restore_leaves",
    "write_arrays",
]

_SUFFIX = ".checkpoint"
_FILE_NAME = re.compile(rf"\d{{12}}{re.escape(_SUFFIX)}")
_STAGE_PREFIX = "fallline-stage-"
_NUM_KEPT_FILES = 2  # the older one serves if the newer one is damaged
_FIRST_CHECKPOINT_SECONDS = 1.0  # from the start of a run to its first checkpoint


@dataclasses.dataclass(frozen=True)
class Checkpoint:
    """Where and how often `minimize` saves a run, so that it can continue after a crash.

    **Fields:** `folder`, for this run alone, created if it does not exist; `seconds`, the time between two checkpoints
    (the first one is written after a second, the last one at the end of the run).
    """

    folder: str | Path
    seconds: float = 10.0

    @staticmethod
    def of(given: Checkpoint | str | Path) -> Checkpoint:
        """Convert the argument `checkpoint` of a run to a `Checkpoint`, and create its folder.

        **Raises:** `InputError` for another type, and where the folder cannot be created or used.
        """
        checkpoint = given if isinstance(given, Checkpoint) else Checkpoint(given)
        folder = checkpoint.folder
        if not isinstance(folder, str | os.PathLike) or not str(folder):
            got = repr(folder) if isinstance(folder, str) else type(folder).__name__
            raise InputError("checkpoint", got, expected="a folder, or Checkpoint(folder, seconds=…)")
        check_nonnegative("checkpoint.seconds", checkpoint.seconds)

        checkpoint._prepare_folder()
        return checkpoint

    def _prepare_folder(self) -> None:
        """Create the folder, and raise `InputError` if a run can neither write checkpoints there nor read any."""
        folder = self.folder
        try:
            Path(folder).mkdir(parents=True, exist_ok=True)
            has_checkpoints = bool(self.files())
        except (OSError, ValueError) as error:  # An illegal character in the name gives a ValueError.
            reason = error.strerror if isinstance(error, OSError) else error
            raise InputError("checkpoint", got=folder, expected=f"a folder that can be created ({reason})") from None

        try:
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            # Existing checkpoints can still be read, and a full disk may get space again.
            is_disk_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            if has_checkpoints or is_disk_full:
                return
            raise InputError("checkpoint", got=folder, expected=f"a folder to write in ({error.strerror})") from None

    def files(self) -> list[Path]:
        """List the checkpoint files in the folder, the newest last."""
        try:
            paths = list(Path(self.folder).iterdir())
        except FileNotFoundError:
            return []
        return sorted(path for path in paths if _FILE_NAME.fullmatch(path.name))

    def path(self, step: int) -> Path:
        """The file of a step."""
        return Path(self.folder) / f"{step:012d}{_SUFFIX}"

    def save(self, step: int, tree: PyTree, about: Mapping[str, Any]) -> None:
        """Write the arrays `tree` with the header `about` as a checkpoint, and keep only the two newest checkpoints.

        **Raises:** `OSError` where the file cannot be written. The older checkpoints then stay as they are.
        """
        # Each later stage of a run has a subfolder, which is created on first use.
        folder = Path(self.folder)
        if folder.name.startswith(_STAGE_PREFIX):
            folder.mkdir(exist_ok=True)

        remove_partial_files(folder, _FILE_NAME.pattern)
        write_arrays(self.path(step), tree, {**about, **describe_revisions(REVISIONS)})
        _remove_checkpoints(self, num_kept=_NUM_KEPT_FILES)

    def load(self, *, accepts_bare_state: bool = False) -> SavedRun | None:
        """The newest checkpoint; None where there is none yet. `accepts_bare_state` admits one without records.

        **Raises:** `CheckpointError` where it is damaged.
        """
        files = self.files()
        if not files:
            return None
        try:
            return read_saved_run(files[-1], accepts_bare_state=accepts_bare_state)
        except CheckpointError as error:
            advice = f"; remove it to continue from {files[-2].name}" if len(files) > 1 else ""
            raise CheckpointError(f"{error}{advice}") from None


def _remove_checkpoints(checkpoint: Checkpoint, *, num_kept: int) -> None:
    """Remove all but the newest checkpoints. A file of another format is the user's, whatever its name."""
    newest_first = [file for file in reversed(checkpoint.files()) if is_array_file(file)]
    for file in newest_first[num_kept:]:
        try_remove_file(file)
        shutil.rmtree(file.with_suffix(shard_files.SHARD_FOLDER_SUFFIX), ignore_errors=True)


def checkpoint_for_stage(checkpoint: Checkpoint, stage_number: int) -> Checkpoint:
    """The folder for one of the loops of a call. The first loop uses the call's own, and later ones a subfolder."""
    if stage_number == 0:
        return checkpoint
    return Checkpoint(Path(checkpoint.folder) / f"{_STAGE_PREFIX}{stage_number}", checkpoint.seconds)


def _stages_after(checkpoint: Checkpoint, stage_number: int) -> list[Checkpoint]:
    """List the existing subfolders of the loops after the one with this number, in their order."""
    names = (path.name.removeprefix(_STAGE_PREFIX) for path in Path(checkpoint.folder).glob(f"{_STAGE_PREFIX}*/"))
    numbers = sorted(int(name) for name in names if name.isdecimal())
    return [checkpoint_for_stage(checkpoint, later) for later in numbers if later > stage_number]


def remove_stages_after(checkpoint: Checkpoint, stage_number: int) -> None:
    """Remove the checkpoints of later stages. Other files stay."""
    for stage in _stages_after(checkpoint, stage_number):
        _remove_checkpoints(stage, num_kept=0)


def move_run(checkpoint: Checkpoint, destination: Path) -> None:
    """Move the checkpoints of all stages to another folder. The newest one of the first stage goes last.

    **Raises:** `OSError` where a file cannot be moved, or would replace another one.
    """
    stages = [Path(stage.folder) for stage in _stages_after(checkpoint, 0)]
    files = [file for file in checkpoint.files() if is_array_file(file)]
    shards = [folder for file in files if (folder := file.with_suffix(shard_files.SHARD_FOLDER_SUFFIX)).exists()]
    paths = [*stages, *shards, *files]
    if any((destination / path.name).exists() for path in paths):
        raise FileExistsError(destination)

    destination.mkdir(exist_ok=True)
    for path in paths:
        path.rename(destination / path.name)


def read_checkpoint(path: Checkpoint | str | Path) -> SavedRun:
    """Read the point and the history of a checkpoint without its problem. Files of all releases can be read.

    **Arguments:** `path` — a checkpoint file, or the folder of a run, whose newest checkpoint is read. If the run has
    several stages, such as a second attempt, the steps and the history are those of the latest stage.

    **Returns:** a `SavedRun`.

    **Raises:** `CheckpointError` where there is no checkpoint, or where it is damaged; `InputError` for anything but a
    path.

    **Example:**

    ```pycon
    >>> import optax
    >>> import tempfile
    >>> import fallline as fl
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     solver = fl.optimizer(optax.sgd, learning_rate=0.25)
    ...     solution = fl.minimize(lambda x: x**2, 8.0, solver, steps=3, checkpoint=folder)
    ...     saved = fl.read_checkpoint(folder)
    >>> print(saved.steps, saved.x)
    3 1.0
    ```
    """
    location = path.folder if isinstance(path, Checkpoint) else path
    if not isinstance(location, str | os.PathLike) or not str(location):
        raise InputError("path", got=repr(location), expected="a checkpoint file or its folder")
    if not os.path.isdir(location):
        return read_saved_run(Path(location), gathers_shards=True, accepts_bare_state=True)

    # Stage 0 of a run saves into the main folder, and each later stage into a numbered subfolder.
    main_folder = Checkpoint(location)
    try:
        stage_folders = [folder for folder in _stages_after(main_folder, 0) if folder.files()]
        latest_folder = stage_folders[-1] if stage_folders else main_folder
        saved = latest_folder.load(accepts_bare_state=True)
    except OSError as error:
        raise CheckpointError(f"{location}: cannot be read ({error.strerror})") from None

    if saved is None:
        raise CheckpointError(f"{location}: no checkpoint in this folder")

    # `load` has skipped the arrays that were sharded over several processes. If the header lists such arrays, read the
    # file again and gather them.
    if "shards" in saved.about:
        return read_saved_run(saved.path, gathers_shards=True)
    return saved


class CheckpointManager:
    """Writes and reads the checkpoints of one run, which `run_header` identifies (see `run_identity`)."""

    def __init__(self, checkpoint: Checkpoint, run_header: Mapping[str, Any]):
        self._checkpoint = checkpoint
        self.run_header = run_header
        self._has_warned = False
        self._next_due = _run_clock() + min(_FIRST_CHECKPOINT_SECONDS, checkpoint.seconds)

    def load(self) -> SavedRun | None:
        """See `Checkpoint.load`."""
        return self._checkpoint.load()

    def is_due(self) -> bool:
        """Whether it is time for the next checkpoint."""
        return _run_clock() >= self._next_due

    def save(
        self, step: int, tree: PyTree, *, is_writer: bool = True, header: Mapping[str, Any] = {}, point: PyTree = None
    ) -> None:
        """Write a checkpoint of the arrays in `tree`, and schedule the next checkpoint. If writing fails, only warn.

        All processes of a run must call this method.

        **Arguments:**
        - `is_writer`: whether this process writes the main file. Only one process may do so.
        - `header`: fields to add to the run's header.
        - `point`: the solver's point. If it is sharded over processes, each process writes its shards separately.
        """
        full_header = {**self.run_header, **header}
        is_point_sharded = any(map(_is_split_over_processes, jax.tree.leaves(point)))
        if is_point_sharded:
            # The main file keeps only the shapes and dtypes of the sharded arrays, in its header.
            sharded = {name: leaf for name, leaf in leaves_by_path(tree).items() if _is_split_over_processes(leaf)}
            full_header["shards"] = shard_files.write_shards(self._checkpoint.path(step), sharded)
            main_tree = jax.tree.map(lambda leaf: None if _is_split_over_processes(leaf) else leaf, tree)
        else:
            main_tree = tree
        gathered_tree = jax.tree.map(gather_full_array, main_tree)

        if is_writer:
            try:
                self._checkpoint.save(step, gathered_tree, full_header)
                self._has_warned = False
            except OSError as error:
                self._warn(self._checkpoint.path(step), error)
        self._next_due = _run_clock() + self._checkpoint.seconds

    def _warn(self, path: Path, error: OSError) -> None:
        """Warn once, not at every attempt; again if a later checkpoint was written and then one fails."""
        if not self._has_warned:
            self._has_warned = True
            reason = f"{path} cannot be written ({error.strerror or error})"
            warn_user(f"checkpoint: {reason}; the run continues without being saved")


def _is_split_over_processes(leaf: PyTree) -> bool:
    return is_multiprocess_array(leaf) and not leaf.is_fully_replicated


def _run_clock() -> float:
    """A clock that does not count the time of compiling, so that the first checkpoint has more than the first step."""
    return time.perf_counter() - compile_clock.seconds
