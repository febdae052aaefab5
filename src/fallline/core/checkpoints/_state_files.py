"""The checkpoint of an iteration on the host: its state, and the arguments of the call that it belongs to.

The file also has the fields of a compiled run's checkpoint, so that `read_checkpoint` reads both.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..arrays import trees
from ..models.tensors import is_tensor
from ..results.calls import Calls
from ..tracing.fingerprint import fingerprint
from ._identity import (
    as_array,
    checkpoint_mismatch_error,
    find_argument_mismatch,
    first_differing_part,
    identify_arguments,
)
from .array_file import leaves_by_path, map_by_path, reporting_damaged_file, require_content
from .saved_run import SavedRun, path_parts

__all__ = [
    "build_call_header",
    "build_checkpoint_tree",
    "build_run_header",
    "copy_arrays",
    "pack_state",
    "stored_arrays",
    "unpack_state",
]

# Arguments that a resumed call may change: step limits, and the keywords that only say what is reported.
_CHANGEABLE_ARGUMENTS = ("steps", "passes", "options", "metrics")


# These three mirror the paths under which a compiled run stores its carry.
class _State(NamedTuple):
    x: PyTree
    calls: Calls


class _Monitor(NamedTuple):
    code: np.int32


class _Carry(NamedTuple):
    step: np.int32
    state: _State
    monitor: _Monitor
    journal: Mapping[str, PyTree]


def build_checkpoint_tree(
    step: int,
    point: PyTree,
    status_code: int,
    arrays: Mapping[str, PyTree],
    history: Mapping[str, np.ndarray],
    seconds: float,
    calls: Calls | None = None,
) -> PyTree:
    """Arrange the state of a Python loop in the layout that the checkpoints of compiled runs have.

    **Arguments:**
    - `status_code`: says whether and how the run has ended.
    - `arrays`: the loop's internal state, by name.
    - `history`: a column for each recorded quantity, and the column "step", which numbers the records.
    """
    record_numbers = history["step"]
    columns = [column for name, column in history.items() if name != "step"]
    rows = np.array(columns).reshape(len(columns), len(record_numbers)).T

    x = jax.tree.map(lambda leaf: as_array(leaf) if hasattr(leaf, "shape") else None, point)
    counts = jax.tree.map(np.int64, Calls() if calls is None else calls)
    carry = _Carry(
        step=np.int32(step), state=_State(x=x, calls=counts), monitor=_Monitor(np.int32(status_code)), journal=arrays
    )
    return {"carry": carry, "history": (record_numbers, rows), "seconds": np.float64(seconds)}


def stored_arrays(saved: SavedRun) -> dict[str, np.ndarray]:
    """Return the `arrays` that `build_checkpoint_tree` was given when this checkpoint was written."""
    return {str(path_parts(name)[1]): array for name, array in saved.arrays.items() if name.startswith(".journal")}


def build_run_header(solver: str, record: Sequence[str], **fields: object) -> dict[str, object]:
    """Return a checkpoint's header with the given fields, and with empty values for the other required ones."""
    hashes = dict.fromkeys(("problem", "start", "key"), fingerprint(None))
    empty = {"software": {}, "settings": {}, "defaults": [], "summaries": {"data": [], "x0": []}}
    return {"solver": solver, "record": list(record), "stop": [""], "every": 1, **hashes, **empty, **fields}


def build_call_header(label: str, arguments: Mapping[str, object], record: Sequence[str]) -> dict[str, object]:
    """Return the header of a host iteration's checkpoint, with a hash of each argument of the user's call."""
    fixed_arguments = {name: value for name, value in arguments.items() if name not in _CHANGEABLE_ARGUMENTS}
    identity = identify_arguments(fixed_arguments)
    identity["arguments"]["precision"] = str(jax.dtypes.canonicalize_dtype(float))
    return build_run_header(label, record, **identity)


def copy_arrays(tree: PyTree) -> PyTree:
    """Copy the mutable leaves of a pytree, so that a callback cannot change the iteration through them."""

    def copy_leaf(leaf: PyTree) -> PyTree:
        if isinstance(leaf, np.ndarray | np.random.Generator):
            return copy.deepcopy(leaf)
        return leaf.clone() if is_tensor(leaf) else leaf

    return jax.tree.map(copy_leaf, tree)


def pack_state(state: PyTree) -> tuple[dict[str, PyTree], dict[str, object]]:
    """Split a state into its arrays by path, and header fields for its random generators and column-major arrays."""
    leaves = leaves_by_path(state)
    generators = {name: a.bit_generator.state for name, a in leaves.items() if isinstance(a, np.random.Generator)}
    arrays = {name: as_array(leaf) for name, leaf in leaves.items() if name not in generators}

    # The order of an array in memory decides the order of sums, and so their last bits.
    matrices = {name: a for name, a in arrays.items() if isinstance(a, np.ndarray) and a.ndim > 1}
    by_columns = [name for name, a in matrices.items() if a.strides[0] < a.strides[-1]]
    return arrays, {"generators": generators, "by_columns": by_columns}


def unpack_state(saved: SavedRun, run_header: Mapping[str, object], template: PyTree) -> PyTree:
    """Restore the state of a Python loop from its checkpoint.

    **Arguments:**
    - `run_header`: the header that the current call would write.
    - `template`: gives the structure of the state and the type of each leaf. Its NumPy random generators are reused,
      and are set to their stored states in place.

    **Raises:** `InputError` where the checkpoint belongs to another call.
    """
    _check_same_call(saved, run_header)
    arrays = stored_arrays(saved)
    with reporting_damaged_file(saved.path):
        require_content(saved.about["record"] == run_header["record"], "the measures of this method")
        return map_by_path(lambda path, leaf: _restore_like(leaf, path, arrays, saved), template)


def _check_same_call(saved: SavedRun, run_header: Mapping[str, object]) -> None:
    """Raise `InputError` unless a checkpoint has the method and the arguments of the call with this header."""
    if differing_part := first_differing_part(saved.about, run_header, ["solver"]):
        raise checkpoint_mismatch_error(saved.path.parent, differing_part)
    with reporting_damaged_file(saved.path):
        mismatch = find_argument_mismatch(saved.about, run_header, saved.path.parent)
    if mismatch is not None:
        raise mismatch


def _restore_like(leaf: PyTree, name: str, arrays: Mapping[str, PyTree], saved: SavedRun) -> PyTree:
    """Restore the checkpoint's entry `name` in the type of `leaf`: a random generator, array, tensor or number.

    `arrays` has the stored arrays by name, and `saved.about` is the checkpoint's header.
    """
    if isinstance(leaf, np.random.Generator):
        leaf.bit_generator.state = saved.about["generators"][name]
        return leaf

    # A checkpoint of an earlier release may lack this entry. An empty array has nothing to restore, so it is kept.
    if name not in arrays and np.size(leaf) == 0:
        return leaf

    if isinstance(leaf, jax.Array | jax.ShapeDtypeStruct):
        return arrays[name] if trees.is_random_key(leaf) else jnp.array(arrays[name])

    # Restore the memory layout too, since it affects the order of summation and hence the rounding. The header lists
    # the arrays that were in column-major order under "by_columns".
    array = np.array(arrays[name], order="F" if name in saved.about["by_columns"] else "C")
    if is_tensor(leaf):
        # PyTorch cannot read a NumPy array of bfloat16, so pass such an array as float32.
        return leaf.new_tensor(array.astype(np.float32) if array.dtype == jnp.bfloat16 else array)
    if isinstance(leaf, np.ndarray):
        return array
    return type(leaf)(array.item())
