"""The part of a checkpoint that is sharded over processes. Orbax writes and reads it, each process its own shards."""

from __future__ import annotations

import importlib
from collections.abc import Collection, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import jax
import numpy as np

from ..errors import InputError, summarize_error
from .array_file import CheckpointError

__all__ = ["SHARD_FOLDER_SUFFIX", "import_orbax", "load_sharded_arrays", "write_shards"]

SHARD_FOLDER_SUFFIX = ".shards"


def import_orbax() -> ModuleType:
    """Import the module `import_orbax.checkpoint`, or raise `InputError` if it is not installed."""
    try:
        return importlib.import_module("orbax.checkpoint")
    except ImportError:
        got = "one of parameters that are sharded over processes, without Orbax"
        raise InputError("checkpoint", got, expected="pip install orbax-checkpoint") from None


def write_shards(file: Path, arrays: Mapping[str, jax.Array]) -> dict[str, Any]:
    """Write arrays beside a checkpoint file, and return their dtypes and shapes. All processes must call this."""
    with import_orbax().StandardCheckpointer() as checkpointer:
        checkpointer.save(file.with_suffix(SHARD_FOLDER_SUFFIX).absolute(), list(arrays.values()), force=True)
    return {name: [str(a.dtype), list(a.shape)] for name, a in arrays.items()}


def load_sharded_arrays(
    file: Path, arrays: Mapping[str, Any], names: Collection[str], templates: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Read the sharded arrays of a checkpoint, and return them together with its other arrays.

    **Arguments:**
    - `file`: the checkpoint file. The shards are in a folder beside it.
    - `arrays`: all arrays of the file by name. A sharded array is represented only by its shape and dtype.
    - `names`: the names of the sharded arrays.
    - `templates`: arrays whose shardings are copied, by name. An array without a template is restored as a NumPy array.

    **Raises:** `CheckpointError` if the shards cannot be read.
    """
    if not names:
        return dict(arrays)
    folder = file.with_suffix(SHARD_FOLDER_SUFFIX).absolute()
    orbax_checkpoint = import_orbax()

    def describe_target(name: str) -> np.ndarray | jax.ShapeDtypeStruct:
        """Return a placeholder from which Orbax learns the type, shape and dtype of the array to restore."""
        shape = arrays[name].shape
        dtype = arrays[name].dtype
        if templates is None or name not in templates:
            return np.broadcast_to(np.zeros((), dtype), shape)  # A broadcast scalar takes no memory.
        return jax.ShapeDtypeStruct(shape, dtype, sharding=templates[name].sharding)

    try:
        with orbax_checkpoint.StandardCheckpointer() as checkpointer:
            restored = checkpointer.restore(folder, [describe_target(name) for name in names])
    except (OSError, ValueError, LookupError, RuntimeError) as error:
        raise CheckpointError(f"{folder}: cannot be read ({summarize_error(error)})") from error
    restored_by_name = dict(zip(names, restored, strict=True))
    return {**arrays, **restored_by_name}
