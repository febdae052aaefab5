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

from ..._stored.byte_counts import has_summed_bytes, with_mean_bytes
from ..arrays import trees
from ..compilation._bounded_jit import BoundedCacheJit
from ..errors import warn_user
from ..objectives._host_rows import HostRows
from ..objectives.oracles import Oracles
from ..objectives.problem import Problem
from ..results.history import History
from ..running.chunk import Carry
from ..running.privacy import Sealed, unseal
from ..running.setup import RunSetup
from ..tracing.program import StaticPart
from ._identity import checkpoint_mismatch_error, reproduces_values
from .array_file import leaves_by_path
from .run_identity import (
    find_differing_part,
    find_stream_mismatch,
    has_matching_hashes,
    has_same_start,
    replaces_default_seed,
    runs_only_optax,
)
from .saved_run import FIRST_FULL_FORMAT, POINT_PATH, STATUS_CODE_PATH, SavedRun, path_parts, restore_leaves

__all__ = ["VerifiedCheckpoint"]

_REPLAYED_STEPS = 5  # steps that are taken again, or those up to the first record if they are more
_MAX_REPLAY_DRIFT = 0.01  # how far they may be off, relative to the change since the start
_TOLERANCE_EXPONENT = 2 / 3  # a recomputed value must agree in about two thirds of its digits

# Paths in the carry, the pytree that one step passes to the next.
_POINT_PATH = re.compile(re.escape(POINT_PATH) + r"\b")
_COUNT_PATH = re.compile(r".*calls\.counts\['\w+'\]$")
# These follow from the point or belong to the loop: nothing is lost where they are computed anew.
_DERIVED_PATH = re.compile(
    r"\.state\.(value|gradient|gradient_norm|gradient_trend|batch_value|done)\b|\.monitor\b|\.rows$"
)


class VerifiedCheckpoint:
    """A checkpoint that was found to belong to the run `setup`, whose header is `about`.

    `start(x)` returns the loop's state (the carry) and the first record at `x`. `advance(carry, until)` takes steps;
    it is None for a stream, which cannot be replayed.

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
        workers = getattr(setup.problem, "workers", None)
        if workers is not None and has_summed_bytes(saved.about, saved.arrays):
            arrays, history = (with_mean_bytes(part, workers.count) for part in (self._saved.arrays, saved.history))
            self._saved = dataclasses.replace(self._saved, arrays=arrays, history=history)
        self._arrays = self._saved.arrays
        self._verify(initial_carry, current_leaves)

    def _verify(self, initial_carry: Carry, current_leaves: Mapping[str, PyTree]) -> None:
        """Raise `InputError` unless the checkpoint belongs to this run. Convert a checkpoint of another version.

        `current_leaves` has its arrays by pytree path.
        """
        saved = self._saved
        has_same_paths = current_leaves.keys() == saved.arrays.keys()

        if self._is_stream:
            # A stream cannot be replayed. Its run compares the data and the loss itself.
            differing_part = find_stream_mismatch(saved, self._run_header)
            if differing_part:
                self._raise_mismatch(differing_part)
            if not has_same_paths:
                self._raise_mismatch("solver")
            return

        if has_matching_hashes(saved, self._run_header) and has_same_paths:
            if self._may_read_unhashed_data:
                self._check_objective_values(initial_carry, self._stored_point(initial_carry.state.x))
            return

        # The hashes or the paths differ, but another software version can cause that for the same run.
        arrays_in_current_form = _stack_scalar_lists(saved.arrays, current_leaves)
        self._saved = dataclasses.replace(saved, arrays=arrays_in_current_form)
        self._verify_and_migrate(initial_carry)

    @property
    def _is_stream(self) -> bool:
        """Whether the run reads a stream of batches. Only such a run has no function for repeating its steps."""
        return self._advance is None

    @property
    def _may_read_unhashed_data(self) -> bool:
        """Whether the problem consists of untraced Python functions, which may read a file that no hash covers."""
        return isinstance(self._setup.problem, Oracles)

    def restore_loop_state(self) -> tuple[Carry, History, float]:
        """Return the loop's state, the history and the run time in seconds, as they were at the checkpoint."""
        saved = self._saved
        plan = self._setup.plan

        # A fresh start supplies the structure, dtypes and devices into which the stored arrays are restored.
        initial_carry, first_record = self._init_carry(self._setup.x)

        # A metric that the earlier run did not record is NaN.
        history_table = np.full((len(saved.history["step"]), len(plan.record)), np.nan, first_record.dtype)
        for column, metric_name in enumerate(plan.record):
            history_table[:, column] = saved.history.get(metric_name, np.nan)

        record_numbers = saved.history["step"] // saved.about["every"]

        history = History.from_table(record_numbers, history_table, plan.best_metric_column(self._setup.problem))

        return restore_leaves(self._arrays, initial_carry), history, saved.seconds

    def _raise_mismatch(self, part: str) -> NoReturn:
        raise checkpoint_mismatch_error(self._saved.path.parent, part)

    def _verify_and_migrate(self, initial_carry: Carry) -> None:
        """Verify a checkpoint that another software version may have written, and adapt its arrays to this version.

        Hashes do not carry over between versions. So the settings, the objective values and the first steps are
        compared instead. A clear mismatch raises `InputError`, and a remaining doubt gives a warning.

        The adapted arrays are stored in `self._arrays`.
        """
        differing_part = find_differing_part(self._saved, self._run_header, self._setup)
        if differing_part is not None:
            self._raise_mismatch(differing_part)

        stored_point = self._stored_point(initial_carry.state.x)
        self._with_stored_metrics()._check_objective_values(initial_carry, stored_point)

        # A solver that is newly initialized at the stored point supplies the fields that the checkpoint lacks.
        fresh_carry, _ = self._init_carry(stored_point)
        self._arrays, missing_fields = self._merge_stored_arrays(fresh_carry)

        # A plain Optax optimizer takes the same steps in every version of fallline, so other steps mean another solver.
        has_same_steps = replaces_default_seed(self._saved, self._setup) or self._reproduces_first_steps(initial_carry)
        if not has_same_steps and runs_only_optax(self._setup.solver):
            self._raise_mismatch("solver")
        self._warn_about_doubts(missing_fields, has_same_steps=has_same_steps)

    def _with_stored_metrics(self) -> VerifiedCheckpoint:
        """Return a verifier that computes the exact loss, if a private run has stored it, as it did up to 0.10.0."""
        setup = self._setup
        if not isinstance(setup.problem, Sealed) or self._stored_value("value") is None:
            return self
        plan = dataclasses.replace(setup.plan, uses_subsample=bool(self._saved.about.get("estimates")))
        verifier = copy.copy(self)
        verifier._setup = dataclasses.replace(setup, problem=unseal(setup.problem), plan=plan)
        return verifier

    def _warn_about_doubts(self, missing_fields: list[str], *, has_same_steps: bool) -> None:
        """Warn if the checkpoint has an old format, came from other steps, or lacks fields of the solver's state."""
        saved = self._saved
        doubts = []
        if saved.format < FIRST_FULL_FORMAT:
            doubts.append(f"its format {saved.format} cannot prove that it is the same run")
        if not has_same_steps:
            doubts.append(
                f"{self._setup.solver.name} now takes other steps from the start: its code or settings changed"
            )
        if missing_fields:
            doubts.append(f"it lacks the solver's {', '.join(missing_fields)}, initialized anew at the stored point")
        if doubts:
            warn_user(f"checkpoint: continuing from {saved.path}, although {'; and '.join(doubts)}")

    def _stored_point(self, template: PyTree) -> PyTree:
        """Return the stored point. Its leaves are matched by order, since a model's library may rename them."""
        stored = [array for path, array in self._saved.arrays.items() if _POINT_PATH.match(path)]
        if [(a.shape, a.dtype) for a in stored] != [(a.shape, a.dtype) for a in jax.tree.leaves(template)]:
            self._raise_mismatch("start")
        return restore_leaves(dict(zip(leaves_by_path(template), stored, strict=True)), template)

    def _check_objective_values(self, initial_carry: Carry, x: PyTree) -> None:
        """Raise `InputError` unless the objective still has its stored values, at the last point `x` and at the start.

        The check at `x` is skipped if the hashes already prove that the problem is unchanged.
        """
        history = self._saved.history
        objective_name = self._objective_name
        initial_value = float(history[objective_name][0]) if objective_name in history else None
        last_value = self._stored_value(objective_name)

        stored_header = self._saved.about
        has_same_hash = stored_header["problem"] == self._run_header["problem"]
        is_same_problem = has_same_hash and not self._may_read_unhashed_data
        if last_value is not None and not is_same_problem:
            typical_magnitude = 0.0 if initial_value is None else abs(initial_value)
            if not self._reproduces_objective(last_value, x, typical_magnitude):
                self._raise_mismatch("problem")

        self._check_initial_value(initial_value, initial_carry.state.x, is_same_problem=is_same_problem)

    @property
    def _objective_name(self) -> str:
        """The name of the problem's main metric, usually "value". A problem lists this metric first."""
        return self._setup.problem.measures[0]

    def _check_initial_value(self, stored_value: float | None, first_point: PyTree, *, is_same_problem: bool) -> None:
        """Raise `InputError` unless the objective at step 0 has the value that the checkpoint has stored.

        **Arguments:**
        - `stored_value`: the objective at step 0 in the checkpoint, or None if it was not recorded.
        - `first_point`: the point at step 0. It is the user's x0 (`self._setup.x`), unless the solver has moved it.
        - `is_same_problem`: whether hashes prove that the problem is unchanged.
        """
        is_same_x0 = has_same_start(self._saved, self._setup)
        if stored_value is None:
            # Only x0 itself can be compared. Since `FIRST_FULL_FORMAT`, checkpoints store a summary of x0, which has
            # been compared already. Older formats store only a hash of x0, which must then match.
            is_old_format = self._saved.format < FIRST_FULL_FORMAT
            if is_old_format and not is_same_x0:
                self._raise_mismatch("start")
            return

        # With an unchanged x0, there are two cases in which the values are not compared.
        if is_same_x0:
            # First, the problem is unchanged too, so there is nothing left to check.
            if is_same_problem:
                return

            # Second, the solver has moved x0. Another release may have moved it elsewhere, and found another value.
            has_solver_moved_x0 = _are_unequal(first_point, self._setup.x)
            if has_solver_moved_x0:
                return

        # A typical magnitude of 0 allows no tolerance beyond rounding.
        if not self._reproduces_objective(stored_value, first_point, typical_magnitude=0.0):
            self._raise_mismatch("problem" if is_same_x0 else "start")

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

    def _reproduces_objective(self, stored: float, x: PyTree, typical_magnitude: float) -> bool:
        """Tell whether the objective at `x` equals the `stored` value, up to rounding errors.

        An additional absolute tolerance is proportional to the objective's `typical_magnitude`. A stored value that is
        not finite cannot be checked, and passes.
        """
        if not np.isfinite(stored):
            return True

        # Up to 0.8.0, a sum rounded NumPy's data to float32 even for a loss in PyTorch with weights in float64.
        rounding = self._machine_epsilon
        has_host_rows = isinstance(getattr(self._setup.problem, "data", None), HostRows)
        if has_host_rows and self._saved.about.get("software") != self._run_header["software"]:
            rounding = max(rounding, float(np.finfo(np.float32).eps))

        # Require agreement in about two thirds of the digits: the exponent is 2/3.
        absolute_tolerance = rounding**_TOLERANCE_EXPONENT * typical_magnitude

        def evaluate_near_x(problem: Problem, factor: float) -> float:
            nearby_x = x if factor == 1 else jax.tree.map(lambda leaf: leaf * factor, x)
            return self._evaluate_metric(problem, nearby_x)

        # Early releases evaluated all rows of the data at once instead of in blocks. That changes a loss which couples
        # the rows, so both forms of the problem are tried.
        for problem in (self._setup.problem, self._unblocked_problem()):
            if problem is None:
                continue
            evaluate = functools.partial(evaluate_near_x, problem)

            if reproduces_values(stored, evaluate, rounding=rounding, error=absolute_tolerance):
                return True
        return False

    def _unblocked_problem(self) -> Problem | None:
        """Return the problem that takes all rows at once, as releases up to 0.2 did for their records, if it differs.

        Its value is not that of a pass in blocks if the loss couples its rows, as batch normalization does.
        """
        problem = self._setup.problem
        if vars(problem).get("batch_size") is None or self._setup.plan.uses_subsample:
            return None
        unblocked = copy.copy(problem)
        object.__setattr__(unblocked, "batch_size", None)
        return unblocked

    def _evaluate_metric(self, problem: Problem, x: PyTree) -> float:
        leaves, static = StaticPart.split(problem)
        return float(_compute_first_metric(leaves, x, static=static, uses_subsample=self._setup.plan.uses_subsample))

    @functools.cached_property
    def _machine_epsilon(self) -> float:
        return max(float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(self._setup.x))

    def _reproduces_first_steps(self, initial_carry: Carry) -> bool:
        """Repeat the first few steps, and tell whether their objective values match the checkpoint's history.

        The answer is True if there is nothing to compare.
        """
        history = self._saved.history
        objective_name = self._objective_name
        steps = self._list_early_recorded_steps()

        both_runs_record_objective = (
            objective_name in history and objective_name in self._setup.plan.record and len(steps) > 0
        )

        # `_advance` runs the loop up to a given step. It is None for a stream of batches, which cannot be repeated.
        if self._advance is None or not both_runs_record_objective:
            return True

        carry = self._advance(initial_carry, int(steps[-1]))
        replayed_values = self._read_recorded_objective(carry, steps)

        # The first stored record belongs to step 0. The next records belong to `steps`, in the same order.
        stored_history = np.asarray(history[objective_name], np.float64)
        initial_value, values_after_step_0 = stored_history[0], stored_history[1:]
        stored_values = values_after_step_0[: len(steps)]

        tolerance = self._replay_tolerance(stored_values, initial_value=initial_value)
        is_close = np.abs(replayed_values - stored_values) <= tolerance
        if np.all(is_close | ~np.isfinite(stored_values)):
            return True

        # Early releases evaluated all rows of the data at once, not in blocks of rows. Try that for the last step.
        problem_on_all_rows = self._unblocked_problem()
        if problem_on_all_rows is None:
            return False
        return bool(abs(self._evaluate_metric(problem_on_all_rows, carry.state.x) - stored_values[-1]) <= tolerance[-1])

    def _list_early_recorded_steps(self) -> np.ndarray:
        """Return the numbers of the first few steps after step 0 that have a record in the checkpoint."""
        recorded_steps = self._saved.history["step"]
        record_interval = self._saved.about["every"]
        is_early = (recorded_steps > 0) & (recorded_steps <= max(_REPLAYED_STEPS, record_interval))
        return recorded_steps[is_early]

    def _read_recorded_objective(self, carry: Carry, steps: np.ndarray) -> np.ndarray:
        """Return the objective values that the loop has recorded at these steps."""
        record_table = np.asarray(carry.record_table, np.float64)
        record_interval = self._saved.about["every"]

        # The table has no row for step 0, so step k · record_interval is in row k − 1.
        rows = steps // record_interval - 1
        column = self._setup.plan.record.index(self._objective_name)
        return record_table[rows, column]

    def _replay_tolerance(self, stored: np.ndarray, initial_value: float) -> np.ndarray:
        """Return the allowed error of each `stored` value: a small fraction of the progress, plus rounding errors."""
        largest_change = np.max(np.abs(stored - initial_value))
        return _MAX_REPLAY_DRIFT * largest_change + self._machine_epsilon**_TOLERANCE_EXPONENT * np.abs(stored)

    def _merge_stored_arrays(self, fresh_carry: Carry) -> tuple[dict[str, PyTree], list[str]]:
        """Fill a newly initialized loop state, `fresh_carry`, with the checkpoint's arrays wherever they fit.

        Each array is identified by its pytree path. Some of the arrays belong to fields of the solver's state, such as
        a momentum.

        **Returns:** the merged arrays by path, and the names of the solver's fields that the checkpoint lacks. These
        fields keep their fresh values.
        """
        fresh_arrays = leaves_by_path(fresh_carry)
        restored_arrays, unused_stored_fields = self._restore_matching_arrays(fresh_arrays)

        merged_arrays = {}
        missing_fields = []
        for path, fresh_array in fresh_arrays.items():
            if path in restored_arrays:
                merged_arrays[path] = restored_arrays[path]
            elif _COUNT_PATH.match(path):  # A counter of oracle calls that the checkpoint lacks starts at 0.
                merged_arrays[path] = np.zeros(fresh_array.shape, fresh_array.dtype)
            else:
                merged_arrays[path] = fresh_array
                if _is_solver_field(path):
                    missing_fields.append(_field_name(path))

        # Old formats do not name the solver, so a change of solver must be detected from the fields. The solver has
        # changed if the fresh state and the stored state each have fields of their own, and no field in common.
        each_has_unmatched_fields = missing_fields and unused_stored_fields
        share_a_field = any(_is_solver_field(path) for path in restored_arrays)
        is_old_format = self._saved.format < FIRST_FULL_FORMAT
        if is_old_format and each_has_unmatched_fields and not share_a_field:
            self._raise_mismatch("solver")

        unique_missing_fields = list(dict.fromkeys(missing_fields))
        return merged_arrays, unique_missing_fields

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


@functools.partial(BoundedCacheJit, static=("static", "uses_subsample"))
def _compute_first_metric(leaves: list[PyTree], x: PyTree, *, static: StaticPart, uses_subsample: bool) -> Array:
    """Compute the problem's first metric at `x`; with `uses_subsample` on the rows that the records use."""
    problem = static.join(leaves)
    if uses_subsample:
        problem, _ = problem.subsample_for_records(x)
    return problem.measure(x)[problem.measures[0]]


def _stack_scalar_lists(stored: Mapping[str, PyTree], current: Mapping[str, PyTree]) -> dict[str, PyTree]:
    """Stack the scalars that an early release stored separately, such as `a[0]` and `a[1]`, into one array `a`.

    `stored` has the checkpoint's arrays, and `current` the arrays that the run expects. Both are keyed by pytree path.
    Return the stored arrays with these scalars stacked.
    """
    groups: dict[str, list[PyTree]] = {}
    for path, array in stored.items():
        is_unexpected_scalar = array.shape == () and path not in current
        target_path = _enclosing_array_path(path, current) if is_unexpected_scalar else path
        groups.setdefault(target_path, []).append(array)

    arrays = {}
    for target_path, group in groups.items():
        was_stored_whole = target_path in stored
        if was_stored_whole:
            arrays[target_path] = group[0]
            continue

        # Scalars that do not fill the expected array exactly are dropped.
        expected = current[target_path]
        if len(group) == expected.size:
            arrays[target_path] = np.reshape(group, expected.shape)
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
