"""The finished runs of a race as plain arrays, in which they come from a worker or from a folder of checkpoints."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.algorithms.solver import State
from ..core.arrays import trees
from ..core.checkpoints._folder_lock import folder_in_use_error, lock_folder
from ..core.checkpoints._identity import checkpoint_mismatch_error, find_argument_mismatch, identify_arguments
from ..core.checkpoints.array_file import (
    leaves_by_path,
    map_by_path,
    read_arrays,
    remove_partial_files,
    reporting_damaged_file,
    require_content,
    write_arrays,
)
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.errors import warn_user
from ..core.models.tensors import is_torch_module
from ..core.objectives.stream import Stream
from ..core.results.calls import Calls
from ..core.results.solution import Solution
from ..core.results.status import Status
from ..core.tracing.fingerprint import fingerprint
from ._race_records import FinishedRun
from ._race_runs import RaceRunner, Task

_FILE_NAME = r"[0-9a-f]{32}\.race-run"


class PackedRun(NamedTuple):
    """The `arrays` of a run by their paths, and its other values as a `header` for JSON."""

    arrays: Mapping[str, PyTree]
    header: Mapping[str, PyTree]


def pack_run(run: FinishedRun) -> PackedRun:
    """Reduce a run to NumPy's arrays, whose precision does not depend on the settings of the thread that loads them."""
    solution = run.solution
    tables = {"history": solution.history, "trace": run.trace, "measures": solution.measures}
    leaves = leaves_by_path(tables | {"state": solution.state})
    status = {field.name: getattr(solution.status, field.name) for field in dataclasses.fields(Status)}
    header = {
        "columns": {name: list(table) for name, table in tables.items()},
        "status": status | {name: int(status[name]) for name in ("code", "step", "test")},
        "calls": {oracle: int(count) for oracle, count in solution.calls.counts.items()},
        "fields": {name: getattr(solution, name) for name in ("seconds", "compile_seconds", "warnings", "is_final")},
    }
    arrays = {
        path: a if isinstance(a, jax.Array) and trees.is_random_key(a) else np.asarray(a) for path, a in leaves.items()
    }
    return PackedRun(arrays, header)


def unpack_run(packed: PackedRun, state: State) -> FinishedRun:
    """Rebuild a run whose state has the structure of this one. It has no point `x` yet."""
    columns = packed.header["columns"]
    template = {name: dict.fromkeys(names, 0) for name, names in columns.items()} | {"state": state}
    content = map_by_path(lambda path, _: packed.arrays[path], template)
    tables = {name: {column: content[name][column] for column in names} for name, names in columns.items()}

    def restore(values: Mapping[str, PyTree]) -> dict[str, PyTree]:
        return {name: tuple(value) if isinstance(value, list) else value for name, value in values.items()}

    status = Status(**restore(packed.header["status"]))
    solution = Solution(
        x=None,
        measures=tables["measures"],
        status=status,
        steps=status.step,
        history=tables["history"],
        calls=Calls(**packed.header["calls"]),
        state=content["state"],
        **restore(packed.header["fields"]),
    )
    return FinishedRun(solution, tables["trace"])


class RaceFolder:
    """The finished runs of a `runner`, with a file for each solver and key. So a race may later gain more of both."""

    def __init__(self, path: Path, runner: RaceRunner):
        """Hash the arguments now, before a step can change the user's objects."""
        self._path = path
        self._runner = runner
        arguments = runner.arguments
        names = ("problem", "args", "has_aux", "cost", "weights", "steps", "stop", "metrics")
        shared = {name: getattr(arguments, name) for name in names}
        if isinstance(arguments.problem, Stream):
            shared["loader"] = arguments.problem.source()
        if runner.batches is not None:  # A data set may read files, which its own hash does not cover.
            shared["data set"] = runner.batches.compute_checksums(arguments.cost, arguments.steps)
        self._shared_hashes = identify_arguments(shared)
        self._shared_hashes["arguments"]["precision"] = str(jax.dtypes.canonicalize_dtype(float))
        self._point_hashes = [identify_arguments({"x0": (x0, _describe_layers(x0))}) for x0 in arguments.points]
        self._solver_hashes = {name: identify_arguments({f"solver {name!r}": s}) for name, s in runner.solvers.items()}

    def _identify(self, task: Task) -> tuple[Path, dict[str, dict[str, object]]]:
        """Return the file of a run, and the hashes of the arguments on which the run depends."""
        file = self._path / f"{fingerprint(task.name, self._runner.arguments.keys[task.key_index])}.race-run"
        shared, point, solver = self._shared_hashes, self._point_hashes[task.key_index], self._solver_hashes[task.name]
        return file, {section: shared[section] | point[section] | solver[section] for section in shared}

    def load(self, task: Task) -> FinishedRun | None:
        """Return the stored run, if any. Raise `InputError` if it belongs to another race."""
        file, hashes = self._identify(task)
        if not file.exists():
            return None
        arrays, header = read_arrays(file)
        with reporting_damaged_file(file):
            require_content("arguments" in header, "the hashes of the arguments")
            mismatch = find_argument_mismatch(header, hashes, self._path)
        if mismatch is not None:
            raise mismatch

        packed = PackedRun(dict(zip(header["paths"], arrays.values(), strict=True)), header)
        run = unpack_run(packed, self._runner.make_state_template(task))
        if differing_column := self._runner.find_other_start(task, run, with_metrics=True):
            raise checkpoint_mismatch_error(self._path, f"initial {differing_column}")
        return run

    def save(self, task: Task, run: FinishedRun) -> None:
        """Write a run. If that fails, only warn."""
        file, hashes = self._identify(task)
        arrays, header = pack_run(run)
        try:
            remove_partial_files(self._path, _FILE_NAME)
            write_arrays(file, list(arrays.values()), {**header, **hashes, "paths": list(arrays)})
        except OSError as error:
            reason = f"{file} cannot be written ({error.strerror or error})"
            warn_user(f"checkpoint: {reason}; the race continues without this run being saved")


@contextlib.contextmanager
def open_folder(checkpoint: Checkpoint | str | Path | None, runner: RaceRunner) -> Generator[RaceFolder | None]:
    """Reserve the folder of a race for a block."""
    if checkpoint is None:
        yield None
        return
    path = Path(Checkpoint.of(checkpoint).folder)
    with lock_folder(path) as is_available:
        if not is_available:
            raise folder_in_use_error(path)
        yield RaceFolder(path, runner)


def _describe_layers(point: PyTree) -> list[PyTree]:
    """Describe what the weights of a point's modules leave open: their code, settings, modes and frozen parameters."""
    layers = [layer for module in filter(is_torch_module, jax.tree.leaves(point)) for layer in module.modules()]
    descriptions = []
    for layer in layers:
        settings = {name: value for name, value in vars(layer).items() if isinstance(value, int | float | str)}
        are_trainable = [parameter.requires_grad for parameter in layer.parameters(recurse=False)]
        descriptions.append((fingerprint(type(layer)), layer.extra_repr(), settings, are_trainable))
    return descriptions
