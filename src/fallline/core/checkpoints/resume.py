"""Continue a run from its checkpoint, which other versions of fallline, of the solver and of JAX may have written.

Where hashes cannot show that it is the same run, stored numbers are computed again: the objective at the start and at
the stored point, and the first records. The state is matched leaf by leaf; a leaf that the file lacks comes from the
solver's `init` at the stored point.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import re
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays import trees
from ..compilation._bounded_jit import BoundedCacheJit
from ..errors import warn_user
from ..objectives.oracles import Oracles
from ..objectives.problem import Problem
from ..results.history import History
from ..running.chunk import Carry
from ..running.setup import RunSetup
from ..tracing.program import StaticPart
from ._identity import checkpoint_mismatch_error, reproduces_values
from .array_file import leaves_by_path
from .run_identity import (
    find_differing_part,
    find_stream_mismatch,
    has_matching_hashes,
    has_same_start,
    runs_only_optax,
)
from .saved_run import FIRST_FULL_FORMAT, POINT_PATH, STATUS_CODE_PATH, SavedRun, path_parts, restore_leaves

__all__ = ["VerifiedCheckpoint"]

_REPLAYED_STEPS = 5  # steps that are taken again, or those up to the first record if they are more
_MAX_REPLAY_DRIFT = 0.01  # how far they may be off, relative to the change since the start

# Paths in the carry, the pytree that one step passes to the next.
_POINT_PATH = re.compile(re.escape(POINT_PATH) + r"\b")
_COUNT_PATH = re.compile(r".*calls\.counts\['\w+'\]$")
# These follow from the point or belong to the loop: nothing is lost where they are computed anew.
_DERIVED_PATH = re.compile(r"\.state\.(value|gradient|gradient_norm|batch_value|done)\b|\.monitor\b|\.rows$")


class VerifiedCheckpoint:
    """A checkpoint that was found to belong to the run `setup`, whose header is `about`.

    `start(x)` returns the loop's state (the carry) and the first record at `x`. `advance(carry, until)` takes steps;
    it is None for a stream, whose data cannot be compared or replayed.

    **Raises:** `InputError` where it belongs to another run.
    """

    def __init__(
        self,
        saved: SavedRun,
        run_header: Mapping[str, Any],
        setup: RunSetup,
        start: Callable[[PyTree], tuple[Carry, Array]],
        advance: Callable[[Carry, int], Carry] | None,
    ):
        """Verify that the checkpoint `saved` belongs to this run, and choose the arrays to continue from.

        **Arguments:**
        - `run_header`: the header that this run would write.
        - `start(x)`: returns the loop's initial state (the carry) and the first record.
        - `advance(carry, last_step)`: takes steps. It is None for a stream of batches, which cannot be replayed.

        **Raises:** `InputError` where the checkpoint belongs to another run.
        """
        self._run_header = run_header
        self._setup = setup
        self._init_carry = start
        self._advance = advance

        # A fresh carry tells which arrays the run needs, and how they are sharded.
        initial_carry, _ = start(setup.x)
        current_leaves = leaves_by_path(initial_carry)
        self._saved = saved.with_shards(current_leaves)
        self._arrays = self._saved.arrays
        self._verify(initial_carry, current_leaves)

    def _verify(self, initial_carry: Carry, current_leaves: Mapping[str, PyTree]) -> None:
        """Raise `InputError` unless the checkpoint belongs to this run, whose initial state has `current_leaves`."""
        saved = self._saved
        has_same_layout = current_leaves.keys() == saved.arrays.keys()

        is_stream = self._advance is None
        if is_stream:
            # The data of a stream cannot be compared or replayed, so only the settings and the layout are checked.
            differing_part = find_stream_mismatch(saved, self._run_header)
            if differing_part or not has_same_layout:
                self._raise_mismatch(differing_part or "solver")
            return

        if has_matching_hashes(saved, self._run_header) and has_same_layout:
            # `Oracles` are Python functions. They may read data that no hash covers, such as a file.
            if isinstance(self._setup.problem, Oracles):
                self._check_values(initial_carry, self._stored_point(initial_carry.state.x))
            return

        # The same run can have other hashes or another layout under other software versions.
        self._saved = dataclasses.replace(saved, arrays=_with_lists_stacked(saved.arrays, current_leaves))
        self._verify_and_migrate(initial_carry)

    def restore_loop_state(self) -> tuple[Carry, History, float]:
        """Return the loop's state, the history and the run time in seconds, as they were at the checkpoint."""
        saved = self._saved
        plan = self._setup.plan

        # A fresh start supplies the structure, dtypes and devices into which the stored arrays are restored.
        initial_carry, first_record = self._init_carry(self._setup.x)

        # Build the table of records with a column for each quantity that this run records. A quantity that the earlier
        # run did not record is NaN.
        rows = np.full((len(saved.history["step"]), len(plan.record)), np.nan, first_record.dtype)
        for i, name in enumerate(plan.record):
            rows[:, i] = saved.history.get(name, np.nan)

        # Record number k belongs to step k · every. The record with the lowest first metric is always kept.
        record_numbers = saved.history["step"] // saved.about["every"]
        history = History.from_table(record_numbers, rows, plan.best_metric_column(self._setup.problem))
        return restore_leaves(self._arrays, initial_carry), history, saved.seconds

    def _raise_mismatch(self, part: str) -> NoReturn:
        raise checkpoint_mismatch_error(self._saved.path.parent, part)

    def _verify_and_migrate(self, initial_carry: Carry) -> None:
        """Verify a checkpoint whose hashes or layout differ from this run's, and match its arrays to the current state.

        Other software versions can cause such differences for the same run. So the settings are compared, and stored
        values and the first steps are computed again. Evidence of another run raises `InputError`; what merely cannot
        be verified gives a warning. The matched arrays are left in `self._arrays`.
        """
        saved = self._saved
        solver = self._setup.solver
        differing_part = find_differing_part(saved, self._run_header, self._setup)
        if differing_part is not None:
            self._raise_mismatch(differing_part)

        x = self._stored_point(initial_carry.state.x)
        self._check_values(initial_carry, x)

        # A field that the checkpoint lacks is taken from the solver as initialized at the stored point.
        carry_at_x, _ = self._init_carry(x)
        self._arrays, missing_fields = self._match_arrays(carry_at_x)

        # A new version may have changed the steps of the library's own solvers, but not those of a plain Optax
        # optimizer.
        has_same_steps = self._reproduces_first_steps(initial_carry)
        if not has_same_steps and runs_only_optax(solver):
            self._raise_mismatch("solver")

        caveats = []
        if saved.format < FIRST_FULL_FORMAT:
            caveats.append(f"its format {saved.format} cannot prove that it is the same run")
        if not has_same_steps:
            caveats.append(f"{solver.name} now takes other steps from the start: its code or settings changed")
        if missing_fields:
            caveats.append(f"it lacks the solver's {', '.join(missing_fields)}, initialized anew at the stored point")
        if caveats:
            warn_user(f"checkpoint: continuing from {saved.path}, although {'; and '.join(caveats)}")

    def _stored_point(self, template: PyTree) -> PyTree:
        """Return the stored point. Its leaves are matched by order, since a model's library may rename them."""
        stored = [array for path, array in self._saved.arrays.items() if _POINT_PATH.match(path)]
        if [(a.shape, a.dtype) for a in stored] != [(a.shape, a.dtype) for a in jax.tree.leaves(template)]:
            self._raise_mismatch("start")
        return restore_leaves(dict(zip(leaves_by_path(template), stored, strict=True)), template)

    def _check_values(self, initial_carry: Carry, x: PyTree) -> None:
        """Raise `InputError` unless the problem still has the stored values at the stored point `x` and at the start.

        The value that is compared is the problem's first metric.
        """
        saved = self._saved
        problem = self._setup.problem
        metric = problem.measures[0]
        initial_value = float(saved.history[metric][0]) if metric in saved.history else None
        last_value = self._stored_value(metric)

        # Equal hashes prove nothing for `Oracles`, since these Python functions may read a file.
        has_same_hash = saved.about["problem"] == self._run_header["problem"]
        is_same_problem = has_same_hash and not isinstance(problem, Oracles)
        if last_value is not None and not is_same_problem:
            scale = abs(initial_value or 0.0)
            if not self._reproduces_value(last_value, x, scale):
                self._raise_mismatch("problem")

        self._check_initial_value(initial_value, initial_carry.state.x, is_same_problem=is_same_problem)

    def _check_initial_value(self, stored_value: float | None, first_point: PyTree, *, is_same_problem: bool) -> None:
        """Raise `InputError` unless the problem has the checkpoint's initial value at `first_point`.

        `first_point` is the start as the solver has initialized it. `stored_value` is None if it was not recorded.
        """
        is_same_start = has_same_start(self._saved, self._setup)
        if stored_value is None:
            # In an old format, the hash of the start is then the only evidence.
            if self._saved.format < FIRST_FULL_FORMAT and not is_same_start:
                self._raise_mismatch("start")
            return

        if is_same_start and is_same_problem:
            return

        # A solver that moves the start before the first record may move it differently in each version.
        if is_same_start and _are_unequal(first_point, self._setup.x):
            return
        if not self._reproduces_value(stored_value, first_point, scale=0.0):
            self._raise_mismatch("problem" if is_same_start else "start")

    def _stored_value(self, metric: str) -> float | None:
        """Return the value of a metric at the stored point, if the checkpoint has it."""
        saved = self._saved
        value = saved.arrays.get(f".state.{metric}")
        is_recorded_step = saved.steps % saved.about["every"] == 0
        if value is None and is_recorded_step:
            value = saved.arrays.get(f".monitor.measures['{metric}']")

        if value is None or not _can_replace(value, np.float32(0)):
            return None
        return float(value)

    def _reproduces_value(self, stored: float, x: PyTree, scale: float) -> bool:
        """Tell whether the problem's first metric at `x` equals the `stored` value, up to rounding errors.

        `scale` is a typical magnitude of the metric, and sets the absolute tolerance. A stored value that is not finite
        cannot be checked, and passes.
        """
        if not np.isfinite(stored):
            return True
        tolerance = self._machine_epsilon ** (2 / 3) * scale

        def evaluate_at_multiple(problem: Problem, factor: float) -> float:
            scaled_x = x if factor == 1 else jax.tree.map(lambda leaf: leaf * factor, x)
            return self._evaluate_metric(problem, scaled_x)

        # Early releases evaluated all rows of the data at once instead of in blocks. That changes a loss which couples
        # the rows, so both forms of the problem are tried.
        for problem in (self._setup.problem, self._unblocked_problem()):
            if problem is None:
                continue
            evaluate = functools.partial(evaluate_at_multiple, problem)
            if reproduces_values(stored, evaluate, self._machine_epsilon, tolerance):
                return True
        return False

    def _unblocked_problem(self) -> Problem | None:
        """Return the problem that takes all rows at once, as releases up to 0.2 did for their records, if it differs.

        Its value is not that of a pass in blocks if the loss couples its rows, as batch normalization does.
        """
        problem = self._setup.problem
        if vars(problem).get("batch_size") is None or self._setup.plan.estimates:
            return None
        unblocked = copy.copy(problem)
        object.__setattr__(unblocked, "batch_size", None)
        return unblocked

    def _evaluate_metric(self, problem: Problem, x: PyTree) -> float:
        leaves, static = StaticPart.split(problem)
        return float(_compute_first_metric(leaves, x, static=static, estimates=self._setup.plan.estimates))

    @functools.cached_property
    def _machine_epsilon(self) -> float:
        return max(float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(self._setup.x))

    def _reproduces_first_steps(self, initial_carry: Carry) -> bool:
        """Take the first few steps again, and tell whether the problem's first metric matches the stored records.

        The answer is True if there are no such records, or if the data are a stream, which cannot be replayed.
        """
        history = self._saved.history
        recorded_names = self._setup.plan.record
        metric = self._setup.problem.measures[0]
        every = self._saved.about["every"]
        is_early_step = (history["step"] > 0) & (history["step"] <= max(_REPLAYED_STEPS, every))
        steps = history["step"][is_early_step]

        has_records = metric in history and metric in recorded_names and len(steps) > 0
        if self._advance is None or not has_records:
            return True

        # The loop records step k · every in row k − 1. The stored history begins with step 0.
        carry = self._advance(initial_carry, int(steps[-1]))
        replayed = np.asarray(carry.rows, np.float64)[steps // every - 1, recorded_names.index(metric)]
        stored_column = np.asarray(history[metric], np.float64)
        stored = stored_column[1 : len(steps) + 1]

        tolerance = self._replay_tolerance(stored, initial_value=stored_column[0])
        is_close = np.abs(replayed - stored) <= tolerance
        if np.all(is_close | ~np.isfinite(stored)):
            return True

        # Early releases computed their records on all rows of the data at once. Try that for the last replayed step.
        unblocked = self._unblocked_problem()
        if unblocked is None:
            return False
        return bool(abs(self._evaluate_metric(unblocked, carry.state.x) - stored[-1]) <= tolerance[-1])

    def _replay_tolerance(self, stored: np.ndarray, initial_value: float) -> np.ndarray:
        """Return the allowed error of each `stored` value: a small fraction of the progress, plus rounding errors."""
        largest_change = np.max(np.abs(stored - initial_value))
        return _MAX_REPLAY_DRIFT * largest_change + self._machine_epsilon ** (2 / 3) * np.abs(stored)

    def _match_arrays(self, fresh_carry: Carry) -> tuple[dict[str, PyTree], list[str]]:
        """Find a stored array for each leaf of `fresh_carry`, the loop's state as initialized at the stored point.

        **Returns:** the arrays by path, and the names of the solver's fields, such as a momentum, that the checkpoint
        lacks. These fields keep their fresh values.
        """
        fresh_leaves = leaves_by_path(fresh_carry)
        restored, unmatched = self._restore_matching_arrays(fresh_leaves)

        arrays = {}
        missing_fields = []
        for path, leaf in fresh_leaves.items():
            if path in restored:
                arrays[path] = restored[path]
            elif _COUNT_PATH.match(path):  # The count of a new oracle starts at 0.
                arrays[path] = np.zeros(leaf.shape, leaf.dtype)
            else:
                arrays[path] = leaf
                if _is_solver_field(path):
                    missing_fields.append(_field_name(path))

        # Old formats do not name the solver. If all fields differ, another solver has written the checkpoint.
        has_restored_field = any(_is_solver_field(path) for path in restored)
        are_all_fields_different = missing_fields and unmatched and not has_restored_field
        if self._saved.format < FIRST_FULL_FORMAT and are_all_fields_different:
            self._raise_mismatch("solver")
        return arrays, list(dict.fromkeys(missing_fields))

    def _restore_matching_arrays(self, leaves: Mapping[str, PyTree]) -> tuple[dict[str, PyTree], dict[str, PyTree]]:
        """Match the stored arrays to the current `leaves`, allowing for fields of the solver that have moved.

        **Returns:** the matched arrays by their current paths, and the solver's stored fields that found no new path.
        """
        stored = self._reusable_arrays()
        unclaimed = {path: array for path, array in stored.items() if path not in leaves and _is_solver_field(path)}

        restored = {}
        for path, leaf in leaves.items():
            array = stored.get(path)
            if array is None and _is_solver_field(path):
                array = _claim_moved_array(path, leaf, unclaimed)
            if array is not None and _can_replace(array, leaf):
                restored[path] = array if trees.is_random_key(leaf) else array.astype(leaf.dtype)
        return restored, unclaimed

    def _reusable_arrays(self) -> dict[str, PyTree]:
        """Return the stored arrays that can be copied into the current loop's state, by path.

        The point and the last chunk's records are left out. If the stopping rules have changed, the status code and the
        states of the rules are left out too.
        """
        # The header's "stop" lists the stopping rules and then a hash, which is not compared.
        have_rules_changed = self._saved.about["stop"][:-1] != self._run_header["stop"][:-1]

        reusable = {}
        for path, array in self._saved.arrays.items():
            if _POINT_PATH.match(path) or path == ".rows":
                continue
            depends_on_rules = path == STATUS_CODE_PATH or path.startswith(".monitor.memory")
            if have_rules_changed and depends_on_rules:
                continue
            reusable[path] = array
        return reusable


@functools.partial(BoundedCacheJit, static=("static", "estimates"))
def _compute_first_metric(leaves: list[PyTree], x: PyTree, *, static: StaticPart, estimates: bool) -> Array:
    """Compute the problem's first metric at `x`; with `estimates` on the subsample that the records use."""
    problem = static.join(leaves)
    if estimates:
        problem, _ = problem.subsample_for_records(x)
    return problem.measure(x)[problem.measures[0]]


def _with_lists_stacked(stored: Mapping[str, PyTree], leaves: Mapping[str, PyTree]) -> dict[str, PyTree]:
    """Return the `stored` arrays by path, with separate scalars stacked where the current state has one array for them.

    Earlier releases kept a list of numbers as leaves such as `a[0]` and `a[1]`, where the current `leaves` have an
    array `a`.
    """
    # Group each such scalar under the path of its array. Any other array forms a group of its own.
    groups: dict[str, list[PyTree]] = {}
    for path, array in stored.items():
        group_path = _enclosing_array_path(path, leaves) if array.shape == () and path not in leaves else path
        groups.setdefault(group_path, []).append(array)

    # A group of scalars is dropped if it does not fill the current array exactly.
    arrays = {}
    for path, group in groups.items():
        if path in stored:
            arrays[path] = group[0]
        elif len(group) == leaves[path].size:
            arrays[path] = np.reshape(group, leaves[path].shape)
    return arrays


def _enclosing_array_path(path: str, leaves: Mapping[str, PyTree]) -> str:
    """Return the path of the leaf that `path` indexes, such as `a` for `a[0][1]`, or `path` itself if there is none."""
    without_indices = re.sub(r"(\[\d+\])+$", "", path)
    for length in range(len(without_indices), len(path)):
        if path[:length] in leaves:
            return path[:length]
    return path


def _are_unequal(x: PyTree, y: PyTree) -> bool:
    return any(bool(jnp.any(a != b)) for a, b in zip(jax.tree.leaves(x), jax.tree.leaves(y), strict=False))


def _is_solver_field(path: str) -> bool:
    """Whether a path leads to the solver's internal state, such as a momentum, which cannot be computed anew."""
    is_general = _POINT_PATH.match(path) or _DERIVED_PATH.match(path) or _COUNT_PATH.match(path)
    return path.startswith(".state.") and not is_general


def _field_name(path: str) -> str:
    """Shorten a path for a message: `.state.inner[0].mu` becomes `inner.mu`."""
    without_brackets = re.sub(r"\[[^]]*\]", "", path)
    attributes = re.findall(r"\.(\w+)", without_brackets)
    return ".".join(attributes[1:])


def _can_replace(array: PyTree, leaf: PyTree) -> bool:
    """Whether a stored array has the shape of a leaf, and its dtype up to precision."""
    kinds = (jnp.floating, jnp.complexfloating, jnp.integer)
    is_same_kind = any(jnp.issubdtype(array.dtype, kind) and jnp.issubdtype(leaf.dtype, kind) for kind in kinds)
    return array.shape == leaf.shape and (is_same_kind or array.dtype == leaf.dtype)


def _claim_moved_array(path: str, leaf: PyTree, unclaimed: dict[str, PyTree]) -> PyTree | None:
    """Find the stored array of a leaf whose path has changed between versions, and remove it from `unclaimed`.

    A stored array matches if it can replace `leaf`, and if its old path ends in the same attribute and indices as
    `path`. Return None unless exactly one array matches.
    """
    matching_paths = []
    for old_path, array in unclaimed.items():
        if _can_replace(array, leaf) and _last_attribute(old_path) == _last_attribute(path):
            matching_paths.append(old_path)
    return unclaimed.pop(matching_paths[0]) if len(matching_paths) == 1 else None


def _last_attribute(path: str) -> tuple[str | int, ...]:
    """Return the last attribute of a pytree path with the indices after it, such as ("mu", 0) for ".inner.mu[0]"."""
    # A dot inside brackets is part of a key, so the brackets are blanked before the last dot is sought.
    blanked = re.sub(r"\[[^]]*\]", lambda match: " " * len(match[0]), path)
    return path_parts(path[blanked.rfind(".") :])
