"""What a checkpoint file holds, checked and migrated to the current format."""

from __future__ import annotations

import ast
import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..errors import InputError
from ..results.calls import Calls
from ..results.status import Ending
from ..running.chunk import decode_status, encode_status
from ..running.hosts import place_like
from .array_file import CheckpointError, map_by_path, read_array_file, reporting_damaged_file, require_content
from .shard_files import load_sharded_arrays

__all__ = [
    "FIRST_FULL_FORMAT",
    "POINT_PATH",
    "STATUS_CODE_PATH",
    "SavedRun",
    "path_parts",
    "read_saved_run",
    "restore_leaves",
]

# The paths of the point and of the code that says how the run ended, in the carry (the loop's state).
POINT_PATH = ".state.x"
STATUS_CODE_PATH = ".monitor.code"
FIRST_FULL_FORMAT = 3  # since this format, the header has the software, the solver's settings and summaries of the data

_CARRY_PREFIX = "['carry']"
_SECONDS_PATH = "['seconds']"
_RECORD_NUMBERS_PATH = "['history'][0]"
_RECORD_TABLE_PATH = "['history'][1]"
_STEP_PATH = ".step"  # in the carry
_OVERFLOWS_PATH = ".laps"  # in the carry: how often each of the solver's counters of oracle calls has overflowed
_COUNT_PATH = re.compile(r"(?:\.state\.calls|\.loop_calls)\.counts\['(\w+)'\]")
_PATH_PART = re.compile(
    r"""
      \.(\w+)                                      # an attribute
    | \[('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")\]    # a key in quotes
    | \[(?:<flat[ ]index[ ])?(-?\d+)>?\]           # an index
    | \[([^]]*)\]                                  # any other key
    """,
    re.VERBOSE,
)


@dataclasses.dataclass(frozen=True, eq=False)
class SavedRun:
    """A run as its checkpoint holds it, with NumPy arrays. `read_checkpoint` returns it.

    **Fields:**
    - `x`: the point: an array, or arrays in dictionaries and lists. A tuple comes back as a list, and an object such as
      a model as a dictionary of its arrays.
    - `steps`, `seconds`, `calls`: the steps, the run time and the oracle calls so far.
    - `history`: as in `Solution`.
    - `arrays`: all that the run continues from, by path, such as `".state.inner[0].mu"`.
    - `path`, `format`, `about`: the file, the number of its format, and its header, which identifies the run.
    """

    x: PyTree
    steps: int
    seconds: float
    calls: Calls
    history: dict[str, np.ndarray]
    arrays: dict[str, Any]
    path: Path
    format: int
    about: dict[str, Any]

    def with_shards(self, like: Mapping[str, Any]) -> SavedRun:
        """The run with the arrays that were sharded over processes, placed as those of the same paths in `like`."""
        names = [name.removeprefix(_CARRY_PREFIX) for name in self.about.get("shards", ())]
        return dataclasses.replace(self, arrays=load_sharded_arrays(self.path, self.arrays, names, like))

    def __repr__(self) -> str:
        return f"<SavedRun: {self.path}, step {self.steps}, {len(self.history['step'])} records; calls: {self.calls}>"


def read_saved_run(path: Path, *, gathers_shards: bool = False, accepts_bare_state: bool = False) -> SavedRun:
    """Read the run in a checkpoint file of any format.

    Arrays that were sharded over processes are read only with `gathers_shards`. Otherwise they are represented by their
    shapes and dtypes. With `accepts_bare_state`, it may be a file of a Flower server or of `co2_overlapped`.

    **Raises:** `CheckpointError` where the file is damaged or holds no run.
    """
    version, arrays, header = read_array_file(path)
    if accepts_bare_state and header.get("kind") in ("federation", "co2_overlapped"):
        return _read_bare_state(path, version, arrays, header)
    if "kind" in header:  # The header of a run with records lacks this field.
        raise CheckpointError(f"{path}: not the checkpoint of a run; `load` reads a saved solution")

    with reporting_damaged_file(path):
        if version == 1:
            arrays, header = _from_format_1(arrays, header)
        _check_header(header, version)

        # Sharded arrays are in a folder beside the file. The header has their dtypes and shapes.
        shards = header.get("shards", {})
        for name, (dtype, shape) in shards.items():
            arrays[name] = jax.ShapeDtypeStruct(tuple(shape), jnp.dtype(dtype))
        all_arrays = load_sharded_arrays(path, arrays, names=shards if gathers_shards else (), templates=None)
        return _assemble_saved_run(path, version, all_arrays, header)


def _read_bare_state(path: Path, version: int, arrays: dict[str, PyTree], header: dict[str, PyTree]) -> SavedRun:
    """Build a `SavedRun` without records, calls or time from a file that has only the state after some rounds."""
    with reporting_damaged_file(path):
        point = {path_parts(name)[1:]: array for name, array in arrays.items() if path_parts(name)[0] == "x"}
        return SavedRun(
            x=_nest_by_path(point),
            steps=_read_integer(arrays[".rounds"]),
            seconds=0.0,
            calls=Calls(),
            history={"step": np.zeros(0, np.int64)},
            arrays=arrays,
            path=path,
            format=version,
            about=header,
        )


def _assemble_saved_run(path: Path, version: int, arrays: Mapping[str, PyTree], header: dict[str, PyTree]) -> SavedRun:
    """Check the arrays of a checkpoint file, which are keyed by their pytree paths, and build the `SavedRun`."""
    loop_arrays = {
        name.removeprefix(_CARRY_PREFIX): array for name, array in arrays.items() if name.startswith(_CARRY_PREFIX)
    }

    steps = _read_integer(loop_arrays[_STEP_PATH])
    require_content(0 <= steps < 2**31, "a step counter of 32 bits")

    seconds = arrays[_SECONDS_PATH]
    is_real_scalar = seconds.shape == () and seconds.dtype.kind == "f"
    require_content(is_real_scalar and 0 <= seconds < np.inf, "a run time")
    _check_status_code(_read_integer(loop_arrays[STATUS_CODE_PATH]), header)

    return SavedRun(
        history=_read_history(arrays[_RECORD_NUMBERS_PATH], arrays[_RECORD_TABLE_PATH], steps, header),
        calls=_read_calls(loop_arrays),
        x=_read_point(arrays, loop_arrays, header),
        steps=steps,
        seconds=float(seconds),
        arrays=loop_arrays,
        path=path,
        format=version,
        about=header,
    )


def _check_status_code(code: int, header: Mapping[str, PyTree]) -> None:
    """Check that a stored status code names a known ending, and no stopping rule beyond those in the header."""
    ending, rule_index = decode_status(code)
    num_rules = len(header["stop"]) - 1  # "stop" lists the stopping rules, followed by one hash.
    require_content(ending in list(Ending) and rule_index < num_rules, "the code of an ending")


def _read_calls(carry: Mapping[str, np.ndarray]) -> Calls:
    """Add up the oracle calls in a checkpoint: the calls of the solver, and the calls that evaluated the metrics.

    `carry` has the arrays of the loop's state by pytree path.
    """
    calls = Calls()
    solver_oracles = []
    for path, count in carry.items():
        # A counter has a path such as ".state.calls.counts['gradient']", from which the oracle's name is captured.
        match = _COUNT_PATH.fullmatch(path)
        if match is None:
            continue
        (oracle,) = match.groups()
        counts_by_oracle = {oracle: _read_integer(count)}
        calls += Calls(**counts_by_oracle)

        is_solver_count = path.startswith(".state")
        if is_solver_count:
            solver_oracles.append(oracle)

    if _OVERFLOWS_PATH in carry:
        calls += _count_overflowed_calls(carry[_OVERFLOWS_PATH], solver_oracles)
    return calls


def _count_overflowed_calls(overflows: np.ndarray, oracles: list[str]) -> Calls:
    """Return the calls that 32-bit counters have lost by overflowing, which are 2³² for each overflow.

    `overflows` has the number of overflows for each of the `oracles`, in the alphabetical order of their names.
    """
    has_integer_per_oracle = overflows.shape == (len(oracles),) and overflows.dtype.kind == "i"
    require_content(has_integer_per_oracle, "laps of the counts")
    lost_calls = {oracle: 2**32 * int(count) for oracle, count in zip(sorted(oracles), overflows, strict=True)}
    return Calls(**lost_calls)


def _read_point(arrays: Mapping[str, np.ndarray], carry: Mapping[str, np.ndarray], header: Mapping[str, Any]) -> PyTree:
    """Return the point of a checkpoint as nested dictionaries and lists of arrays.

    **Arguments:**
    - `arrays`: all arrays of the file, by path.
    - `carry`: the arrays of the loop's state, by their path in that state, such as ".state.x['w']".
    - `header`: the description of the run that the file holds.
    """
    # Collect the leaves of the solver's point. The path ".state.x['w']" has the parts ("state", "x", "w"), and gives
    # the key ("w",).
    solver_leaves = {}
    for path, array in carry.items():
        parts = path_parts(path)
        if parts[:2] == ("state", "x"):
            solver_leaves[parts[2:]] = array

    # An iteration that runs in Python stores the "arguments" of its call, and may have any point, such as integer
    # labels. A compiled run must have floating arrays, or else the file is damaged: "expected a point".
    is_host_iteration = "arguments" in header
    if not is_host_iteration:
        are_floating = all(jnp.issubdtype(array.dtype, jnp.inexact) for array in solver_leaves.values())
        require_content(solver_leaves and are_floating, "a point")

    # If the solver ran in transformed variables, the user's point is stored under "exported". Prefer that point, and
    # drop "exported" from its paths.
    user_leaves = {path_parts(path)[1:]: array for path, array in arrays.items() if path.startswith("['exported']")}
    return _nest_by_path(user_leaves or solver_leaves)


def _read_integer(array: np.ndarray) -> int:
    require_content(array.shape == () and array.dtype.kind in "iu" and abs(int(array)) < 2**31, "an integer of 32 bits")
    return int(array)


def _are_strings(values: object) -> bool:
    return isinstance(values, list) and all(isinstance(value, str) for value in values)


def _check_header(header: Mapping[str, Any], version: int) -> None:
    """Check the types of the fields in a checkpoint's header, so that a damaged file fails here and not later.

    `require_content(condition, what)` raises the error "expected <what>" if the condition is false.
    """
    # The problem, the solver, the starting point and the random key are each stored as a hash.
    require_content(_are_strings([header[name] for name in ("problem", "solver", "start", "key")]), "hashes")
    require_content(
        # "record" names the recorded metrics. "stop" describes the stopping rules, and must not be empty.
        _are_strings(header["record"]) and _are_strings(header["stop"]) and header["stop"],
        "lists of names",
    )

    # "every" must fit into an int32.
    require_content(type(header["every"]) is int and 1 <= header["every"] < 2**31, "the steps between records")

    if version < FIRST_FULL_FORMAT:
        return

    require_content(_are_strings([*header["software"].values(), *header["settings"].values()]), "versions and settings")
    require_content(_are_strings(header["defaults"]), "a list of names")

    # Each array is summarized by its shape, its norm, and its projection on a fixed pseudorandom vector.
    for name in ("data", "x0"):
        for shape, norm, projection in header["summaries"][name]:
            require_content(
                isinstance(shape, str) and type(norm) is float and type(projection) is float, "summaries of arrays"
            )


def _read_history(
    numbers: np.ndarray, rows: np.ndarray, steps: int, header: Mapping[str, Any]
) -> dict[str, np.ndarray]:
    """Check the stored records, and return a column for each recorded quantity and for the step.

    Row i of `rows` is the record of step `numbers[i]` · `header["every"]`. The run has taken `steps` steps.
    """
    starts_at_zero = numbers.ndim == 1 and numbers.dtype.kind == "i" and numbers[0] == 0
    require_content(starts_at_zero, "records that begin with number 0")
    is_increasing = np.all(numbers[1:] > numbers[:-1])
    require_content(is_increasing and numbers[-1] == steps // header["every"], "records up to the step")
    require_content(rows.shape == (len(numbers), len(header["record"])), "a row for each record")
    require_content(jnp.issubdtype(rows.dtype, jnp.floating), "records of real numbers")

    columns = {name: rows[:, i].copy() for i, name in enumerate(header["record"])}
    return {**columns, "step": numbers.astype(np.int64) * header["every"]}


def path_parts(path: str) -> tuple[str | int, ...]:
    """Split the path of a leaf into attribute names, keys and indices: `.a['b'][0]` gives `("a", "b", 0)`."""
    parts: list[str | int] = []
    for attribute, quoted_key, index, other_key in _PATH_PART.findall(path):
        if quoted_key:
            parts.append(ast.literal_eval(quoted_key))
        elif index:
            parts.append(int(index))
        else:
            parts.append(attribute or other_key)
    return tuple(parts)


def _nest_by_path(leaves: Mapping[tuple[str | int, ...], PyTree]) -> PyTree:
    """Build nested dictionaries and lists from a mapping of paths to leaves.

    A dictionary with the keys 0, 1, ... becomes a list. For example, {("w", 0): a, ("w", 1): b} gives {"w": [a, b]}.
    """
    is_single_leaf = () in leaves
    if is_single_leaf:
        leaf = leaves[()]
        return leaf if isinstance(leaf, jax.ShapeDtypeStruct) else np.array(leaf)

    subtrees: dict[str | int, dict[tuple[str | int, ...], PyTree]] = {}
    for path, leaf in leaves.items():
        first_key, remaining_path = path[0], path[1:]
        subtrees.setdefault(first_key, {})[remaining_path] = leaf
    children = {key: _nest_by_path(subtree) for key, subtree in subtrees.items()}

    is_list = list(children) == list(range(len(children)))
    return list(children.values()) if is_list else children


def restore_leaves(arrays: Mapping[str, Any], template: PyTree, prefix: str = "") -> PyTree:
    """Build a pytree like `template` from saved arrays, on the same devices as the template's leaves.

    The leaf at a pytree path such as ".state.x" is read from `arrays[prefix + ".state.x"]`.

    **Raises:** `InputError` if an array is missing, or has another shape or dtype than the template's leaf.
    """

    def restore_leaf(path: str, leaf: PyTree) -> jax.Array:
        name = prefix + path
        array = arrays.get(name)
        if array is None or array.shape != leaf.shape or array.dtype != leaf.dtype:
            got = "nothing" if array is None else f"{array.dtype}{list(array.shape)}"
            raise InputError(
                "checkpoint", got=f"{got} for {name}", expected=f"{leaf.dtype}{list(leaf.shape)}, as in this run"
            )

        if isinstance(array, jax.Array):
            return array.copy()  # The compiled loop overwrites its input buffers, so it must get a copy.
        return place_like(array, leaf)

    return map_by_path(restore_leaf, template)


# Paths of format 1 and what replaces them, in this order.
_RENAMED_PATHS = (
    (r"^(\['carry'\])\.watch\.value$", r"\1.monitor.measures['value']"),
    (r"^(\['carry'\])\.watch\.norm$", r"\1.monitor.measures['gradient_norm']"),
    (r"^(\['carry'\])\.watch\b", r"\1.monitor"),
    (r"^(\['carry'\])\.extra\.(\w+)$", r"\1.loop_calls.counts['\2']"),
    (r"\.calls\.(gradient|value|hvp|minibatch)$", r".calls.counts['\1']"),
    (r"\.target_gradients$", r".calls.counts['target_gradient']"),
)
_FORMAT_1_CODE_BASE = 8  # its code of a finished run was `ending + 8 * (index of the stopping rule + 1)`


def _from_format_1(arrays: Mapping[str, Any], header: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Convert the arrays and the header of a checkpoint from format 1 to format 2.

    Arrays are keyed by their paths in the saved pytree; `_CARRY_PREFIX` is the prefix of those in the loop's state.
    """
    renamed = {}
    for name, array in arrays.items():
        for pattern, replacement in _RENAMED_PATHS:
            name = re.sub(pattern, replacement, name)
        renamed[name] = array
    _convert_component_counts(renamed)

    # In format 2, the history is the pair (record numbers, table of records). Format 1 stored only the table. It
    # dropped no records, so their numbers are 0, 1, 2, …
    record_table = renamed.pop("['records']")
    steps = _read_integer(renamed[_CARRY_PREFIX + ".step"])
    require_content(record_table.ndim == 2 and len(record_table) == steps // header["every"] + 1, "records")
    renamed["['history'][0]"] = np.arange(len(record_table))
    renamed["['history'][1]"] = record_table

    code = _read_integer(renamed[_CARRY_PREFIX + STATUS_CODE_PATH])
    has_ended = code > 0
    if has_ended:
        # Format 1 numbers the rules from 1, with 0 for the solver's own test. `encode_status` numbers them from 0.
        rule_number_from_1, ending = divmod(code, _FORMAT_1_CODE_BASE)
        renamed[_CARRY_PREFIX + STATUS_CODE_PATH] = np.asarray(
            encode_status(Ending(ending), rule_number_from_1 - 1), np.int32
        )

    # In later formats, "stop" has a hash after the descriptions of the rules. An empty string stands in for it.
    return renamed, {**header, "stop": [*header["stop"], ""]}


def _convert_component_counts(arrays: dict[str, Any]) -> None:
    """Move the field `component_calls` of format 1 into the solver's counts of oracle calls, in place.

    Only the states of the solvers RapGrad and RapDual had this field. `arrays` is keyed by paths in the saved pytree.
    """
    for name in list(arrays):
        if not name.endswith(".component_calls"):
            continue
        state = name.removesuffix(".component_calls")
        count = arrays.pop(name)

        # RapDual is recognized by the field `last` of its point.
        is_rapdual = f"{state}.x.last" in arrays
        if is_rapdual:  # its oracle is now called "block"
            counts = {"block": count}
        else:  # RapGrad counted the same calls as gradients or minibatches too, so those counts are cleared
            counts = {"component": count, "gradient": np.zeros_like(count), "minibatch": np.zeros_like(count)}
        for oracle, n in counts.items():
            arrays[f"{state}.calls.counts['{oracle}']"] = n
