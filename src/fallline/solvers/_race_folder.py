"""The finished runs of a race as plain arrays, in which they come from a worker or from a folder of checkpoints."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.algorithms.solver import State
from ..core.arrays import trees
from ..core.checkpoints._identity import checkpoint_mismatch_error, first_differing_part
from ..core.checkpoints.array_file import (
    leaves_by_path,
    map_by_path,
    read_arrays,
    remove_partial_files,
    reporting_damaged_file,
    write_arrays,
)
from ..core.errors import warn_user
from ..core.results.calls import Calls
from ..core.results.solution import Solution
from ..core.results.status import Status
from ..core.tracing.fingerprint import fingerprint
from ._race_records import FinishedRun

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


class RunFile:
    """The file of one solver and key in a `folder`. `hashes` are those of the arguments on which the run depends."""

    def __init__(self, folder: str | Path, name: str, key: jax.Array, hashes: Mapping[str, str]):
        self._path = Path(folder) / f"{fingerprint(name, key)}.race-run"
        self._hashes = hashes

    def load(self) -> PackedRun | None:
        """Return the stored run, if any. Raise `InputError` if it belongs to another race."""
        if not self._path.exists():
            return None
        arrays, header = read_arrays(self._path)
        with reporting_damaged_file(self._path):
            differing_part = first_differing_part(header["arguments"], self._hashes, self._hashes)
        if differing_part is not None:
            raise checkpoint_mismatch_error(self._path.parent, differing_part)
        return PackedRun(dict(zip(header["paths"], arrays.values(), strict=True)), header)

    def save(self, run: PackedRun) -> None:
        """Write a run. If that fails, only warn."""
        header = {**run.header, "arguments": self._hashes, "paths": list(run.arrays)}
        try:
            remove_partial_files(self._path.parent, _FILE_NAME)
            write_arrays(self._path, list(run.arrays.values()), header)
        except OSError as error:
            reason = f"{self._path} cannot be written ({error.strerror or error})"
            warn_user(f"checkpoint: {reason}; the race continues without this run being saved")
