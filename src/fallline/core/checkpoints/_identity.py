"""Whether a checkpoint belongs to a call. Compiled runs, the host loop and the default solver all decide it here.

Three kinds of evidence are used, the strongest that applies:

1. A hash of each argument whose content can be seen (`identify_arguments`).
2. Summaries of arrays, where other software may have rounded or arranged the same data differently
   (`summarize_arrays`).
3. For a function that is opaque, its values at the stored best points (`reproduces_values`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import importlib.metadata
import os
import sys
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..._stored.field_names import stored_paths, with_stored_names
from ..._stored.optax_code import read_optax_hashes
from ..arrays import trees
from ..arrays._columns import column_names
from ..arrays.inputs import as_numpy
from ..errors import InputError
from ..models.tensors import without_tensors
from ..running.hosts import is_multiprocess_array
from ..tracing.fingerprint import fingerprint
from ._code_hashes import hash_name_or_source, name_library_code

__all__ = [
    "SUMMARY_TOLERANCE",
    "as_array",
    "checkpoint_mismatch_error",
    "describe_software",
    "find_argument_mismatch",
    "first_differing_part",
    "has_arrays",
    "has_replaced_array",
    "identify_arguments",
    "pseudorandom_entries",
    "reproduces_values",
    "summarize_arrays",
]

ArraySummary = Sequence[str | float]
"""The shape of an array as text, its norm, and its product with a fixed vector."""

_PACKAGES = ("jaxlib", "numpy", "optax", "equinox", "flax", "numpyro")
_BLOCK_ENTRIES = 2**20  # entries that are summarized at once, which bounds the memory
SUMMARY_TOLERANCE = 1e-5  # relative; arrays that a program computes differ by rounding between versions
_NOISE_MARGIN = 10  # times the measured scatter of a value
# A value that does not agree at once is computed again with the point moved by so many units of rounding. Several
# calls are needed, since a few values of a noisy function may be close by chance.
_PERTURBATIONS_IN_ULPS = (0, -4, 4, 0, -2, 2)

_UPGRADE_REMARK = (
    ". If these are unchanged, an upgrade has changed the bytecode of a function among them: finish the run with the "
    "versions of Python and of the libraries that began it"
)


def checkpoint_mismatch_error(folder: str | os.PathLike[str], part: str, remark: str = "") -> InputError:
    """Return the error for a checkpoint that was written with another `part` of the call."""
    expected = (
        f"a folder of the same run, but the checkpoint there belongs to a run that does not match this one: its {part} "
        "is different. Use a new folder, or the arguments with which the checkpoint was written"
    )
    if part == "problem":
        expected += (
            ". A release that corrects an objective changes it too; read_checkpoint still gives the stored point"
        )
    return InputError("checkpoint", got=folder, expected=expected + remark)


def first_differing_part(
    stored: Mapping[str, object], current: Mapping[str, object], parts: Iterable[str]
) -> str | None:
    """Return the first of these parts in which two headers differ. A part that was not stored counts as equal."""
    return next((part for part in parts if stored.get(part, current[part]) != current[part]), None)


@functools.cache
def describe_software() -> dict[str, str]:
    """Return the versions that shape a traced program. That of fallline is a hash, which tells commits apart too."""
    source = hashlib.sha256()
    for file in sorted(Path(__file__).parents[2].rglob("*.py")):
        source.update(file.read_bytes())
    versions = {"fallline": source.hexdigest()[:32], "python": "{}.{}".format(*sys.version_info)}
    for name in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[name] = importlib.metadata.version(name)
    return versions


# ---- hashes ------------------------------------------------------------------------------------------


def identify_arguments(arguments: Mapping[str, object]) -> dict[str, dict[str, Any]]:
    """Return the sections of a header that identify a call's arguments. They are the same in every process.

    "arguments" has a hash of each one's content, which leaves out fallline's own code. It covers the bytecode of other
    functions, which an upgrade changes. So "functions" has further hashes for the arguments that hold any.
    """
    hashes, function_hashes = {}, {}
    for name, value in arguments.items():
        content = _hashed_content(value)
        codes = list[types.CodeType]()
        hashes[name] = fingerprint(content, hash_code=codes.append)
        if codes:
            function_hashes[name] = {
                "software": fingerprint(describe_software()),
                "source": fingerprint(content, hash_code=hash_name_or_source),
                "earlier": _hash_as_earlier_releases(content, codes),
            }
    return {"arguments": hashes, "functions": function_hashes}


def _hash_as_earlier_releases(content: object, codes: Sequence[types.CodeType]) -> list[str]:
    """Return the hashes that releases up to 0.10.0 gave an argument with these `codes`, under other Optax or Python."""

    def hash_with(table: Mapping[str, bytes]) -> str:
        return fingerprint(content, hash_code=lambda code: table.get(name_library_code(code) or ""))

    names = set(map(name_library_code, codes))
    return sorted({hash_with(table) for table in read_optax_hashes() if not names.isdisjoint(table)})


def find_argument_mismatch(stored: Mapping[str, Any], current: Mapping[str, Any], folder: Path) -> InputError | None:
    """Return the error for the first argument in which two headers differ. One that was not stored counts as equal."""
    for name, current_hash in current["arguments"].items():
        stored_hash = stored.get("arguments", {}).get(name, current_hash)
        if stored_hash == current_hash:
            continue
        functions = current["functions"].get(name)
        if functions is None:
            return checkpoint_mismatch_error(folder, name)

        stored_functions = stored.get("functions", {}).get(name)
        if stored_functions is None:
            may_be_upgraded = "functions" not in stored
            is_same = stored_hash in functions["earlier"]
        else:
            may_be_upgraded = stored_functions["software"] != functions["software"]
            is_same = may_be_upgraded and stored_functions["source"] == functions["source"]
        if not is_same:
            return checkpoint_mismatch_error(folder, name, _UPGRADE_REMARK if may_be_upgraded else "")
    return None


def _hashed_content(value: PyTree) -> object:
    """Reduce an argument of a call to the arrays, plain values and functions that its hash should cover."""
    is_leaf = jax.tree_util.all_leaves([value])
    if not is_leaf:
        children = [(key, _hashed_content(child)) for key, child in _list_children(value)]
        return (_static_content(value), *children)

    is_instance = not isinstance(value, type)
    if is_instance and hasattr(value, "state_dict"):  # such as a PyTorch module
        return _hashed_content(dict(value.state_dict()))
    if hasattr(value, "tocoo"):  # a sparse matrix
        entries = value.tocoo()
        return (entries.shape, entries.row, entries.col, entries.data)
    if is_instance and hasattr(value, "__array__"):  # an array, a tensor or a data frame
        return (as_array(value), *map(str, column_names(value)))

    is_from_fallline = str(getattr(value, "__module__", "")).startswith("fallline.")
    if not is_from_fallline:
        return value

    # The library's code changes between releases, so it is not hashed. A function or a class is identified by its
    # name, and an instance by its attributes.
    name = getattr(value, "__qualname__", None)
    if name:
        return name
    attributes = with_stored_names(type(value), vars(value)) if hasattr(value, "__dict__") else None
    return _hashed_content(attributes)


def _list_children(container: PyTree) -> list[tuple[str, PyTree]]:
    """List the direct children of a pytree, each with its key as text."""

    def is_child(node: PyTree) -> bool:
        return node is not container

    # Hashes up to 0.10.0 lack the field `uplink` of a federated rule.
    children = zip(stored_paths(container, is_child), jax.tree.leaves(container, is_child), strict=True)
    return [(key, child) for key, child in children if key != ".uplink" or container.uplink is not None]


def _static_content(node: PyTree) -> object:
    """Return what is hashed of a pytree's node beside its children."""
    if isinstance(node, functools.partial):
        return _hashed_content(node.func)
    if dataclasses.is_dataclass(node):
        names = [field.name for field in dataclasses.fields(node) if field.metadata.get("static")]

        # Hashes from before 0.7.0 lack these fields. The ids affect no run, and `paper=False` is what those runs did.
        unhashed = {"algorithm_ids"} if getattr(node, "paper", False) else {"algorithm_ids", "paper"}
        names = [name for name in names if name not in {*unhashed, "_probe"}]
        return type(node).__name__, *(_hashed_content(getattr(node, name)) for name in names)
    return None


def as_array(leaf: PyTree) -> np.ndarray | jax.Array:
    """Convert a tensor, a data frame or a number to NumPy. An array of JAX stays on its devices."""
    return leaf if isinstance(leaf, jax.Array) else as_numpy(without_tensors(leaf))


# ---- summaries ---------------------------------------------------------------------------------------


def summarize_arrays(arrays: Iterable[ArrayLike]) -> list[ArraySummary]:
    """Summarize each array as [shape as text, Euclidean norm, dot product with a fixed pseudorandom vector].

    Arrays that differ only by rounding have different hashes, but close summaries. Scalars, random keys and arrays that
    are spread over processes are skipped.
    """
    summaries = list[ArraySummary]()
    for array in arrays:
        if not np.ndim(array) or trees.is_random_key(array) or is_multiprocess_array(array):
            continue
        flat = np.ravel(np.asarray(array))
        if jnp.iscomplexobj(flat):  # A complex entry counts as a pair of real numbers.
            flat = flat.view(np.real(flat).dtype)
        norm, projection = _compute_norm_and_projection(flat)
        summaries.append([str(np.shape(array)), norm, projection])
    return summaries


def _compute_norm_and_projection(vector: np.ndarray) -> tuple[float, float]:
    """Return a real vector's norm and its dot product with a fixed pseudorandom vector, both in float64.

    Entries that are not finite count as 0. The sums are accumulated block by block to limit the memory.
    """
    sum_of_squares = 0.0
    projection = 0.0
    for start in range(0, vector.size, _BLOCK_ENTRIES):
        finite = np.nan_to_num(vector[start : start + _BLOCK_ENTRIES].astype(np.float64), posinf=0, neginf=0)
        block = np.clip(finite, -1e140, 1e140)  # The limit keeps the sum of squares from overflowing.
        weights = pseudorandom_entries(start, block.size)
        sum_of_squares += float(block @ block)
        projection += float(block @ weights)
    return sum_of_squares**0.5, projection


def pseudorandom_entries(start: int, count: int) -> np.ndarray:
    """Return `count` entries, from index `start` on, of a fixed pseudorandom sequence in [−1, 1).

    Each entry is a multiplicative hash of its squared position. NumPy's generators may change between versions.
    """
    positions = np.arange(start + 1, start + 1 + count, dtype=np.uint64)
    hashes = positions * positions * np.uint64(0x9E3779B97F4A7C15)
    top_24_bits = hashes >> np.uint64(40)
    return top_24_bits / 2.0**23 - 1


def has_replaced_array(stored: Sequence[ArraySummary], current: Sequence[ArraySummary]) -> bool:
    """Whether an array was replaced by another one of its shape. A version may add, drop or reorder arrays."""
    return bool(_shapes_without_match(stored, current) & _shapes_without_match(current, stored))


def has_arrays(stored: Sequence[ArraySummary], arrays: Sequence[ArrayLike]) -> bool:
    """Whether each of these arrays has a summary, and one that is close to a stored one."""
    summaries = summarize_arrays(arrays)
    return len(summaries) == len(arrays) and not _shapes_without_match(summaries, stored)


def _shapes_without_match(summaries: Sequence[ArraySummary], candidates: Sequence[ArraySummary]) -> set[str]:
    """Return the shapes of the array summaries that are not close to any candidate of the same shape.

    A summary consists of an array's shape, its norm, and its projection on a fixed vector.
    """
    candidates_by_shape: dict[str, list[np.ndarray]] = {}
    for shape, *norm_and_projection in candidates:
        candidates_by_shape.setdefault(str(shape), []).append(np.array(norm_and_projection, float))

    unmatched_shapes = set[str]()
    for shape, norm, projection in summaries:
        same_shape = candidates_by_shape.get(str(shape), ())
        distances = (np.abs(candidate - [norm, projection]).sum() for candidate in same_shape)
        has_match = any(distance <= SUMMARY_TOLERANCE * float(norm) for distance in distances)
        if not has_match:
            unmatched_shapes.add(str(shape))
    return unmatched_shapes


# ---- values ------------------------------------------------------------------------------------------


def reproduces_values(
    stored: ArrayLike, evaluate: Callable[[float], ArrayLike], rounding: float, error: ArrayLike = 0.0
) -> bool:
    """Tell whether a function still returns the `stored` values, up to rounding errors and noise.

    **Arguments:**
    - `evaluate(factor)`: returns the function's values at `factor` · x, where x is the stored point.
    - `rounding`: the machine epsilon ε of the function.
    - `error`: a further absolute error that is allowed.
    """
    stored = np.asarray(stored, np.float64)
    values = np.asarray(evaluate(1.0), np.float64)
    if stored.shape != values.shape:
        return False

    with np.errstate(invalid="ignore"):
        are_both_nonfinite = ~(np.isfinite(stored) | np.isfinite(values))
        differences = np.where((stored == values) | are_both_nonfinite, 0, np.abs(values - stored))

        # The tolerance is ε^(2/3) · |stored| + error.
        tolerance = rounding ** (2 / 3) * np.nan_to_num(np.abs(stored), posinf=0) + np.asarray(error)
        if np.all(differences <= tolerance):
            return True

        # Cancellation can cause larger rounding errors. Estimate them by moving x by a few units in the last place.
        perturbed_values = np.array([evaluate(1 + ulps * rounding) for ulps in _PERTURBATIONS_IN_ULPS], np.float64)
        noise = np.max(np.nan_to_num(np.abs(perturbed_values - values), posinf=0), axis=0)
        return bool(np.all(differences <= tolerance + _NOISE_MARGIN * noise))
