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

        `run_header` is the header that this run would write. `start(x)` returns the loop's state (the carry) and the
        first record. `advance(carry, until)` takes steps, and is None for a stream. A mismatch raises `InputError`.
        """
        self._run_header = run_header
        self._setup = setup
        self._init_carry = start
        self._advance = advance

        # A fresh carry tells which arrays the run needs, by path, and how the sharded ones are to be placed.
        initial_carry, _ = start(setup.x)
        current_leaves = leaves_by_path(initial_carry)
        saved = saved.with_shards(current_leaves)
        self._saved = saved
        self._arrays = saved.arrays
        has_same_leaves = current_leaves.keys() == saved.arrays.keys()

        if advance is None:
            # The data of a stream cannot be compared or replayed, so only the settings and the layout are checked.
            differing_part = find_stream_mismatch(saved, run_header)
            if differing_part or not has_same_leaves:
                self._raise_mismatch(differing_part or "solver")
        elif not (has_matching_hashes(saved, run_header) and has_same_leaves):
            # The hashes or the layout differ, as they do under other software versions. `_verify_and_migrate` then
            # verifies the run by recomputing stored numbers, and matches the arrays one by one.
            self._saved = dataclasses.replace(saved, arrays=_with_lists_stacked(saved.arrays, current_leaves))
            self._verify_and_migrate(initial_carry)
        elif isinstance(setup.problem, Oracles):
            # The hashes agree, but a function on the host may read what no hash covers, such as a file.
            self._check_values(initial_carry, self._stored_point(initial_carry.state.x))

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
        """Raise `InputError` unless the problem has the stored values, at the stored point `x` and at the start.

        The value is the problem's first metric. A value is recomputed only where the hashes in the header do not
        already show that the problem and the start are the same.
        """
        saved = self._saved
        setup = self._setup
        metric = setup.problem.measures[0]
        initial_value = float(saved.history[metric][0]) if metric in saved.history else None
        last_value = self._stored_value(metric)

        # Check the last value. Equal hashes prove nothing for `Oracles`, functions on the host that may read a file.
        is_same_problem = saved.about["problem"] == self._run_header["problem"] and not isinstance(
            setup.problem, Oracles
        )
        if last_value is not None and not is_same_problem:
            scale = abs(initial_value or 0.0)
            if not self._reproduces_value(last_value, x, scale):
                self._raise_mismatch("problem")

        # Check the initial value. If none was recorded, an old format has only the hash of the start to go by.
        is_same_start = has_same_start(saved, setup)
        if initial_value is None:
            if saved.format < FIRST_FULL_FORMAT and not is_same_start:
                self._raise_mismatch("start")
            return

        # A solver may move the start before the first record, and do that differently in each version. If it has moved
        # an unchanged start, the first record is therefore not compared.
        first_point = initial_carry.state.x
        if is_same_start and (is_same_problem or _are_unequal(first_point, setup.x)):
            return
        if not self._reproduces_value(initial_value, first_point, 0.0):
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

        `scale` is the magnitude of the numbers involved, such as the initial value, and adds an absolute tolerance. A
        stored value that is not finite cannot be checked, and passes.
        """
        if not np.isfinite(stored):
            return True

        def evaluate(problem: Problem, factor: float) -> float:
            """Evaluate the metric at `x` times a factor near 1, by which `reproduces_values` measures the noise."""
            scaled_x = x if factor == 1 else jax.tree.map(lambda leaf: leaf * factor, x)
            return self._evaluate_metric(problem, scaled_x)

        # Early releases evaluated all rows of the data at once, which changes a loss that couples the rows. So that
        # form of the problem may match instead, where it exists.
        allowed_error = self._machine_epsilon ** (2 / 3) * scale
        return any(
            reproduces_values(stored, functools.partial(evaluate, problem), self._machine_epsilon, allowed_error)
            for problem in (self._setup.problem, self._unblocked_problem())
            if problem is not None
        )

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

        The answer is True if there is nothing to compare: no such records, or a stream that cannot be replayed.
        """
        saved = self._saved
        recorded_names = self._setup.plan.record
        metric = self._setup.problem.measures[0]
        every = saved.about["every"]
        replayed_steps = saved.history["step"]
        replayed_steps = replayed_steps[(replayed_steps > 0) & (replayed_steps <= max(_REPLAYED_STEPS, every))]

        has_records = metric in saved.history and metric in recorded_names and len(replayed_steps) > 0
        if self._advance is None or not has_records:
            return True

        # The loop's table starts with record number 1, that of step `every`; the stored history starts with step 0.
        carry = self._advance(initial_carry, int(replayed_steps[-1]))
        replayed = np.asarray(carry.rows, np.float64)[replayed_steps // every - 1, recorded_names.index(metric)]
        stored_values = np.asarray(saved.history[metric], np.float64)
        stored = stored_values[1 : len(replayed_steps) + 1]

        # Allow a small fraction of the change since the start, plus rounding errors.
        largest_change = np.max(np.abs(stored - stored_values[0]))
        tolerance = _MAX_REPLAY_DRIFT * largest_change + self._machine_epsilon ** (2 / 3) * np.abs(stored)
        if np.all((np.abs(replayed - stored) <= tolerance) | ~np.isfinite(stored)):
            return True

        # Early releases computed their records on all rows of the data at once. Try that for the last replayed step.
        unblocked = self._unblocked_problem()
        if unblocked is None:
            return False
        return bool(abs(self._evaluate_metric(unblocked, carry.state.x) - stored[-1]) <= tolerance[-1])

    def _match_arrays(self, fresh_carry: Carry) -> tuple[dict[str, PyTree], list[str]]:
        """Find a stored array for each leaf of `fresh_carry`, the loop's state as initialized at the stored point.

        Return the arrays by path, and the solver's fields that the checkpoint lacks. These keep their fresh values.

        A solver's field is a part of its internal state that cannot be computed anew, such as a momentum. Arrays are
        matched by their paths in the state.
        """
        fresh_leaves = leaves_by_path(fresh_carry)
        stored = self._reusable_arrays()

        # Stored fields whose paths no longer exist may have moved. `_claim_moved_array` removes those that it matches.
        unclaimed = {
            path: array for path, array in stored.items() if path not in fresh_leaves and _is_solver_field(path)
        }

        arrays = {}
        missing_fields = []
        has_restored_field = False
        for path, leaf in fresh_leaves.items():
            array = stored.get(path)
            if array is None and _is_solver_field(path):
                array = _claim_moved_array(path, leaf, unclaimed)

            if array is not None and _can_replace(array, leaf):
                arrays[path] = array if trees.is_random_key(leaf) else array.astype(leaf.dtype)
                has_restored_field |= _is_solver_field(path)
            elif _COUNT_PATH.match(path):  # the count of an oracle that the checkpoint does not know starts at 0
                arrays[path] = np.zeros(leaf.shape, leaf.dtype)
            else:
                arrays[path] = leaf
                if _is_solver_field(path):
                    missing_fields.append(_field_name(path))

        # Old formats do not name the solver. If its fields are all different, it was another one.
        are_all_fields_different = missing_fields and unclaimed and not has_restored_field
        if self._saved.format < FIRST_FULL_FORMAT and are_all_fields_different:
            self._raise_mismatch("solver")
        return arrays, list(dict.fromkeys(missing_fields))

    def _reusable_arrays(self) -> dict[str, PyTree]:
        """Return the stored arrays without the point, the last chunk's records, and the state of other rules."""
        saved = self._saved
        arrays = {path: a for path, a in saved.arrays.items() if not _POINT_PATH.match(path) and path != ".rows"}

        has_default_rule_changed = saved.about["stop"][:-1] != self._run_header["stop"][:-1]  # the last item is a hash
        if has_default_rule_changed:
            return {
                path: a
                for path, a in arrays.items()
                if path != STATUS_CODE_PATH and not path.startswith(".monitor.memory")
            }
        return arrays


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
    """Find the stored array of a leaf that is now nested differently, and remove it from `unclaimed`.

    It must be the only array that fits the leaf and whose path ends in the same attribute and indices.
    """

    def last_attribute(path: str) -> tuple[str | int, ...]:
        # A dot inside brackets is part of a key, so the brackets are blanked before the last dot is sought.
        blanked = re.sub(r"\[[^]]*\]", lambda match: " " * len(match[0]), path)
        return path_parts(path[blanked.rfind(".") :])

    candidates = [
        old_path
        for old_path, array in unclaimed.items()
        if _can_replace(array, leaf) and last_attribute(old_path) == last_attribute(path)
    ]
    return unclaimed.pop(candidates[0]) if len(candidates) == 1 else None
