"""The rule for a stored run whose algorithm has changed: keep its files, warn, and start anew at its point.

The files move to a subfolder. Later calls read the same point there, and so recognize the new run as theirs.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..._stored.revisions import (
    has_unnumbered_change,
    is_of_compiled_default_solver,
    stored_revision,
    stored_search_hash,
)
from ..errors import InputError, warn_user
from ..running._job import current_job, current_team
from ..running.hosts import ProcessTeam
from ..running.setup import RunSetup
from ..tracing.program import StaticPart
from ._identity import (
    checkpoint_mismatch_error,
    find_argument_mismatch,
    has_replaced_array,
    identify_arguments,
    summarize_arrays,
)
from ._revisions import REVISIONS
from .array_file import CheckpointError, reporting_damaged_file, require_content
from .checkpoint import Checkpoint, move_run, read_checkpoint
from .saved_run import POINT_PATH, SavedRun, path_parts

__all__ = [
    "SPENT_BUDGET",
    "check_stored_value",
    "is_of_compiled_default_solver",
    "has_changed",
    "refuse_if_changed",
    "restart_if_changed",
    "restart_solver_if_changed",
    "stored_point_like",
    "stored_search_hash",
]


SPENT_BUDGET = "a new run would spend the privacy budget again"  # The reason to refuse any private run.

# An earlier algorithm may have rounded the data, so its objective may differ by this share of its size or its decrease.
_VALUE_TOLERANCE = 1e-3


def has_changed(algorithm: str, saved: SavedRun) -> bool:
    """Tell whether a stored run began with another revision of an algorithm than the current one.

    **Raises:** `CheckpointError` for a revision of a later release.
    """
    with reporting_damaged_file(saved.path):
        stored = stored_revision(algorithm, saved.about, saved.path.parent, saved.arrays.keys())
        require_content(type(stored) is int and stored >= 0, "the number of a revision")
    assert isinstance(stored, int)
    current = REVISIONS.get(algorithm, 1)
    if stored > current:
        raise CheckpointError(f"{saved.path}: revision {stored} of the {algorithm} needs a later fallline")
    return stored < current


def restart_if_changed[T](
    algorithm: str,
    checkpoint: Checkpoint | str | Path | None,
    read_start: Callable[[SavedRun], T],
    *,
    team: ProcessTeam | None = None,
    is_outdated: Callable[[SavedRun], bool] = lambda saved: False,
    data_arguments: Collection[str] = (),
) -> T | None:
    """Return the start that replaces the caller's own if the folder's run began with an earlier algorithm, else None.

    Call this before anything else reads the folder. Every later call of the new run gets the same start.

    **Arguments:**
    - `read_start(saved)`: converts the latest stage of the earlier run to a start. If it raises, no file has moved.
    - `team`: the processes that share the folder, if they are not those of the current call.
    - `is_outdated(saved)`: whether a run of the current revision must start anew too.
    - `data_arguments`: the arguments of the call that must equal those of a stored run on the host.
    """
    if checkpoint is None:
        return None
    checkpoint = Checkpoint.of(checkpoint)
    folder = Path(checkpoint.folder)
    kept_folder = folder / f"before-{algorithm.replace(' ', '-')}-{REVISIONS.get(algorithm, 1)}"

    saved = checkpoint.load(accepts_bare_state=True)
    is_changed = saved is not None and (has_changed(algorithm, saved) or is_outdated(saved))
    if saved is not None and is_changed:
        _check_arguments(saved, data_arguments)
        read_start(read_checkpoint(folder))
        _keep_files(checkpoint, kept_folder, team or current_team())
    if not Checkpoint(kept_folder).files():
        return None

    start = read_start(read_checkpoint(kept_folder))
    if is_changed or saved is None:
        warn_user(
            f"checkpoint: the algorithm ({algorithm}) has changed since the run in {folder} began. A new run starts "
            f"at the stored point, and the earlier files are kept in its subfolder {kept_folder.name}"
        )
    return start


def restart_solver_if_changed(setup: RunSetup, *, algorithm: str | None = None, is_stream: bool = False) -> RunSetup:
    """Apply the rule to the first compiled run of the current call. By default, the solver names the `algorithm`.

    **Raises:** `InputError` if a private solver has changed.
    """
    solver_name = setup.solver.name
    algorithm = algorithm or solver_name
    with current_job() as job:
        is_first_loop = job.num_finished_stages == 0 and not job.is_in_loop
        checkpoint = job.checkpoint if is_first_loop else None
    if checkpoint is None or not (algorithm in REVISIONS or has_unnumbered_change(algorithm)):
        return setup
    if setup.solver.is_private:
        refuse_if_changed(algorithm, checkpoint, SPENT_BUDGET)
        return setup

    def read_start(saved: SavedRun) -> PyTree:
        """Return the point in the loop's variables, which a tool may have scaled."""
        if not saved.about.get("settings", {}).get(".name", solver_name).startswith(solver_name):
            raise checkpoint_mismatch_error(saved.path.parent, "solver")
        prefix = path_parts(POINT_PATH)
        leaves = [array for path, array in saved.arrays.items() if path_parts(path)[: len(prefix)] == prefix]
        point = stored_point_like(dataclasses.replace(saved, x=leaves or saved.x), setup.x)
        _check_summaries(saved, "x0", jax.tree.leaves(setup.x), part="start")
        if not is_stream:  # Its data and its records are of single batches.
            data, _ = StaticPart.split(setup.problem)
            _check_summaries(saved, "data", data, part="problem")
            metric = setup.problem.measures[0]
            check_stored_value(saved, metric, lambda: float(setup.problem.measure(point)[metric]))
        return point

    start = restart_if_changed(algorithm, checkpoint, read_start, team=ProcessTeam((setup.problem, setup.x)))
    return setup if start is None else dataclasses.replace(setup, x=start)


def _check_summaries(saved: SavedRun, section: str, arrays: Iterable[ArrayLike], *, part: str) -> None:
    """Raise `InputError` for this `part` of the call if the header's `section` summarizes other arrays."""
    stored_summaries = saved.about.get("summaries", {}).get(section, [])
    if has_replaced_array(stored_summaries, summarize_arrays(arrays)):
        raise checkpoint_mismatch_error(saved.path.parent, part)


def _check_arguments(saved: SavedRun, names: Collection[str]) -> None:
    """Raise `InputError` if one of these arguments of the current call differs from its stored hash."""
    with current_job() as job:
        arguments = {name: value for name, value in job.read_arguments().items() if name in names}
    if mismatch := find_argument_mismatch(saved.about, identify_arguments(arguments), saved.path.parent):
        raise mismatch


def _keep_files(checkpoint: Checkpoint, kept_folder: Path, team: ProcessTeam) -> None:
    """Move a run's files, once all processes have read them, unless another run is using the folder."""
    with current_job() as job:
        job.check_folder_available(team)

    has_failed = False
    if team.is_primary:
        try:
            move_run(checkpoint, kept_folder)
        except OSError:
            has_failed = True
    (has_failed,) = team.max_over_processes(has_failed)
    if has_failed:
        got = f"a run of an earlier algorithm, whose files cannot be moved to {kept_folder}"
        raise InputError("checkpoint", got, expected="a folder to write in, with no other run in that subfolder")


def refuse_if_changed(algorithm: str, checkpoint: Checkpoint | str | Path | None, reason: str) -> None:
    """Raise `InputError` if the folder's run began with an earlier algorithm. `reason` says why none can follow it."""
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load(accepts_bare_state=True)
    if saved is not None and has_changed(algorithm, saved):
        raise InputError(
            "checkpoint",
            got=f"{saved.path.parent}, whose algorithm ({algorithm}) has changed since the run began, and {reason}",
            expected="a new folder; `read_checkpoint` still opens this one",
        )


def check_stored_value(saved: SavedRun, metric: str, compute: Callable[[], float], *, step: int | None = None) -> None:
    """Raise `InputError` if `compute()` is far from a metric's exact record at a step, by default the stored one."""
    values = saved.history.get(metric)
    records = np.flatnonzero(saved.history["step"] == (saved.steps if step is None else step))
    if values is None or not records.size or saved.about.get("estimates"):
        return
    first, stored = float(values[0]), float(values[records[0]])
    if abs(compute() - stored) > _VALUE_TOLERANCE * max(abs(stored), abs(first - stored)):
        raise checkpoint_mismatch_error(saved.path.parent, "problem")


def stored_point_like(saved: SavedRun, template: PyTree) -> PyTree:
    """Return `saved.x` in the structure and the dtypes of a pytree of arrays. The leaves are matched by their order.

    **Raises:** `InputError` if the shapes differ, since the checkpoint then belongs to another run.
    """
    stored = _leaves_in_stored_order(saved.x)
    leaves, structure = jax.tree.flatten(template)
    if [np.shape(array) for array in stored] != [np.shape(leaf) for leaf in leaves]:
        raise checkpoint_mismatch_error(saved.path.parent, "start")
    return structure.unflatten(map(_convert_like, stored, leaves))


def _leaves_in_stored_order(point: PyTree) -> list[np.ndarray]:
    """List the arrays of a stored point. JAX would sort the keys, which stand for a model's fields in their order."""
    if not isinstance(point, dict | list):
        return [point]
    children = point.values() if isinstance(point, dict) else point
    return [leaf for child in children for leaf in _leaves_in_stored_order(child)]


def _convert_like(array: np.ndarray, leaf: PyTree) -> np.ndarray | jax.Array:
    if not isinstance(leaf, jax.Array):
        return array.astype(np.result_type(leaf))
    if len(leaf.sharding.device_set) == 1:
        return jnp.asarray(array, leaf.dtype)
    return jax.make_array_from_callback(leaf.shape, leaf.sharding, array.astype(leaf.dtype).__getitem__)
