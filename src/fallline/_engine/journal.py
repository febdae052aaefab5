"""Checkpoints of the default solver: a journal with the last restart point of each of its runs.

The solver takes several runs: from the start, from below a saddle, with a second method. All that happens between them
is deterministic. So a resumed call goes through the same sequence, and each run skips to its restart point. The result
is bit for bit that of a call without a checkpoint.
"""

import dataclasses
import itertools
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import jax
import numpy as np

from ..core.arrays import trees
from ..core.checkpoints import checkpoint as files
from ..core.checkpoints._identity import (
    as_array,
    checkpoint_mismatch_error,
    describe_software,
    first_differing_part,
    has_replaced_array,
    reproduces_values,
    summarize_arrays,
)
from ..core.checkpoints._state_files import build_checkpoint_tree, build_run_header, stored_arrays
from ..core.checkpoints.array_file import reporting_damaged_file
from ..core.checkpoints.changed_runs import (
    check_stored_value,
    is_of_compiled_default_solver,
    restart_if_changed,
    stored_point_like,
    stored_search_hash,
)
from ..core.checkpoints.saved_run import SavedRun
from ..core.models._missed_terms import find_torch_problem
from ..core.results.status import Ending
from ..core.running._job import current_job, current_team
from ..core.running.chunk import encode_status
from ..core.running.hosts import is_multiprocess_array
from ..core.running.setup import parse_stopping_rules
from ..core.tracing.fingerprint import fingerprint
from .kinks.relaxation import draw_nearby_points
from .loop import Restart, RestartStore, Run, RunOptions, metric_names_of
from .named_arrays import NamedArrays, extract_section, join_sections
from .problem.active_set import variable_sizes_of
from .problem.compiled import Compiled
from .problem.functions import Linear
from .problem.matrices import entries
from .problem.passes import PassFunction
from .problem.problem import HostProblem

__all__ = ["ALGORITHM", "Journal", "has_descended_first"]

ALGORITHM = "default solver"  # Its name among the revisions.
_SOLVER_NAME = "default solver on the host"
_LAYOUT_VERSION = "1"  # of the restart points, so that a later version can tell which arrays they have
_QUASI_NEWTON_LAYOUT_VERSION = "2"  # of a run that begins without Hessians

_Search = tuple[np.ndarray, int, int]  # The starts as rows, their number if they are drawn or else 0, and the seed.


def has_descended_first(saved: SavedRun) -> bool:
    """Whether a stored run has begun without Hessians. That decides the form in which its objective is recognized."""
    software = saved.about.get("software")
    return isinstance(software, dict) and software.get("journal") == _QUASI_NEWTON_LAYOUT_VERSION


@dataclasses.dataclass
class _JournalEntry(RestartStore):
    """The record of one run: its initial point and its last restart point."""

    start: np.ndarray


def _is_of_search(entry: _JournalEntry) -> bool:
    return entry.restart is not None and "method/starts/done" in entry.restart.arrays


class Journal:
    """The checkpoints of one call of the default solver.

    `steps` is the number of iterations in the checkpoint. The first run begins at `origin`, which is the start, or the
    stored point of an earlier algorithm.

    **Raises:** `InputError` if the folder belongs to another run.
    """

    def __init__(
        self,
        checkpoint: files.Checkpoint,
        problem: HostProblem,
        start: np.ndarray,
        options: RunOptions,
        search: _Search | None,
    ):
        """Open the journal of checkpoints for a call of the default solver from `start`.

        **Arguments:**
        - `checkpoint`: says where and how often to write.
        - `search`: the plan of a search from several starts, if the call is one.
        """
        self._problem = problem
        self._has_64_bits = jax.config.read("jax_enable_x64")  # A widened run saves under another setting.
        self._team = current_team()
        with current_job() as job:
            job.check_folder_available(self._team)
        self._folder = Path(checkpoint.folder)
        self._record_interval = options.every or 1
        self._start_time = time.perf_counter()
        self._search = search

        # The values of the functions at these points identify the problem when a call is resumed.
        self._identifying_points = _choose_identifying_points(problem, start)
        self._identifying_values = _summarize_values(problem, self._identifying_points)

        header = _checkpoint_header(problem, start, options)
        if search is not None:
            header["starts"] = _describe_starts(*search)
        self._writer = files.CheckpointManager(checkpoint, header)
        self._entries: list[_JournalEntry] = []
        self._next_index = 0  # the index of the entry that the next run will use
        self._file_number = 0  # the number in the name of the newest checkpoint file
        self.steps = 0  # the number of iterations that were made before resuming

        origin = restart_if_changed(ALGORITHM, checkpoint, self._read_origin, is_outdated=self._is_outdated)
        self.origin = start if origin is None else origin
        if saved := checkpoint.load():
            self._load_checkpoint(saved)

    def _read_origin(self, saved: SavedRun) -> np.ndarray:
        """Return the point of a run that cannot continue. Raise `InputError` if it belongs to another problem."""
        if saved.about["solver"] != _SOLVER_NAME and not is_of_compiled_default_solver(saved.about, saved.arrays):
            raise checkpoint_mismatch_error(saved.path.parent, "solver")
        problem = self._problem
        point = problem.flattener.flatten(stored_point_like(saved, problem.template)).astype(np.float64)
        if not _may_be_corrected(problem):
            with np.errstate(all="ignore"):
                check_stored_value(saved, "value", lambda: problem.objective.uncounted_value(point))
        return problem.clip_to_bounds(point)

    def _is_outdated(self, saved: SavedRun) -> bool:
        """Tell whether this call has stored restart points of other draws, or of differences that it needs no more."""
        with reporting_damaged_file(saved.path):
            if self._find_difference(saved) is not None:
                return False
            if self._has_same_starts(saved):
                arrays = stored_arrays(saved)
                compiled = [i for i, function in enumerate(self._problem.functions) if isinstance(function, Compiled)]
                return any(f"0/restart/problem/{i}/errors" in arrays for i in compiled)
        _, num_drawn, _ = self._search or (None, 0, 0)
        return num_drawn > 0 and stored_search_hash(saved.about) is not None

    def _has_same_starts(self, saved: SavedRun) -> bool:
        if stored_hash := stored_search_hash(saved.about):
            return self._search is not None and stored_hash == fingerprint(*map(np.asarray, self._search))
        return saved.about.get("starts") == self._writer.run_header.get("starts")

    def _load_checkpoint(self, saved: SavedRun) -> None:
        """Load a checkpoint: the restart point of each solver run, the number of steps, and the elapsed time.

        Raise an `InputError` if the checkpoint belongs to a call with other arguments.
        """
        with reporting_damaged_file(saved.path):
            arrays = stored_arrays(saved)
            identity = extract_section(arrays, "identity")
            differing_argument = self._find_difference(saved) if self._has_same_starts(saved) else "x0, starts or key"
            if differing_argument is None and not self._has_same_values(saved, identity):
                differing_argument = "problem"
            self.origin = identity.get("origin", self.origin)

            # The solver runs are stored in the sections "0", "1", and so on.
            while run_arrays := extract_section(arrays, str(len(self._entries))):
                # A run has history rows only if it has reached a restart point. "start" is its initial point.
                history_rows = run_arrays.get("rows")
                restart_point = None
                if history_rows is not None:
                    restart_point = Restart(
                        extract_section(run_arrays, "restart"), list(history_rows), num_rows=len(history_rows)
                    )
                self._entries.append(_JournalEntry(run_arrays["start"], restart=restart_point))
            self._file_number = int(saved.path.stem)

        if differing_argument is not None:
            raise checkpoint_mismatch_error(self._folder, differing_argument)
        self.steps = saved.steps
        self._start_time -= saved.seconds  # The elapsed time includes the earlier call.

    def _find_difference(self, saved: SavedRun) -> str | None:
        """Name an argument other than `starts` in which this call differs from the stored one, or return None."""
        header = self._writer.run_header
        if argument := first_differing_part(
            saved.about, header, ("solver", "start", "stop", "record", "every", "problem")
        ):
            return argument

        # Other software may trace other arrays, so their fingerprints are comparable only with the same software.
        is_same_software = saved.about["software"] == header["software"]
        if is_same_software and saved.about["data"] != header["data"]:
            return "problem"
        stored_data, current_data = saved.about["summaries"]["data"], header["summaries"]["data"]
        return "problem" if has_replaced_array(stored_data, current_data) else None

    def _has_same_values(self, saved: SavedRun, identity: NamedArrays) -> bool:
        """Return whether the problem's functions still give the values that a checkpoint has stored to identify them.

        `identity` holds test points, and a table with a row for each function and point. For outputs y, its columns are
        Σ |yᵢ| and Σ i · |yᵢ| under "values", and Σ yᵢ under "signed".
        """
        problem = self._problem
        header = self._writer.run_header

        # Other software may have stored other digits of the data, even in a run of float64.
        rounding = problem.machine_epsilon
        is_same_software = saved.about["software"] == header["software"]
        if not is_same_software and saved.about["summaries"]["data"] != header["summaries"]["data"]:
            rounding = max(rounding, float(np.finfo(np.float32).eps))

        # The terms of Σ yᵢ may cancel, so its tolerance is relative to Σ |yᵢ|, as in `reproduces_values`.
        stored_sums = np.column_stack([identity["values"].reshape(-1, 2), identity["signed"]])
        tolerances = np.zeros_like(stored_sums)
        tolerances[:, 2] = problem.machine_epsilon ** (2 / 3) * np.nan_to_num(stored_sums[:, 0], posinf=0)

        def recompute_table(factor: float) -> np.ndarray:
            """Recompute the table at the test points, multiplied by `factor` and clipped to the bounds."""
            return _summarize_values(problem, [problem.clip_to_bounds(factor * point) for point in identity["points"]])

        return reproduces_values(stored_sums, recompute_table, rounding=rounding, error=tolerances)

    def open_next_entry(
        self, start: np.ndarray, previous_run: Run | None, *, is_tentative: bool, is_search: bool = False
    ) -> _JournalEntry:
        """Return the journal's entry for the solver's next run, and attach a callback that writes checkpoints.

        An entry stores a run's initial point and its latest snapshot (restart point). If a loaded checkpoint has the
        same run, its entry is reused, and the run resumes from the snapshot.

        **Arguments:**
        - `start`: the initial point of the next run.
        - `previous_run`: the run that the next run continues, or None.
        - `is_tentative`: whether the next run is only a trial, whose result may be discarded.
        - `is_search`: whether it is a search. Other runs that are stored before it are then skipped.
        """
        index = self._next_index
        self._next_index += 1
        if is_search:
            self._entries[index:] = itertools.dropwhile(lambda entry: not _is_of_search(entry), self._entries[index:])

        is_stored = index < len(self._entries) and np.array_equal(self._entries[index].start, start)
        is_stored = is_stored and is_search == _is_of_search(self._entries[index])
        if not is_stored:
            # The run is new. The loaded entries from here on belong to runs that will no longer take place, except for
            # that of a search, which does not depend on how its first run has ended.
            self._entries[index:] = [_JournalEntry(start), *filter(_is_of_search, self._entries[index:])]

        def save_if_due(build_current_run: Callable[[], Run]) -> None:
            (is_due,) = self._team.max_over_processes(self._writer.is_due())
            if not is_due:
                return
            if is_tentative and previous_run:
                # Report the point and the history of the previous run, since the trial may be discarded.
                self.save(previous_run)
            else:
                self.save(build_current_run().appended_to(previous_run))

        self._entries[index].write_checkpoint_if_due = save_if_due
        return self._entries[index]

    @np.errstate(over="ignore")
    def save(self, run: Run) -> None:
        """Write a checkpoint with the point and the history of `run`, and the restart points of all runs so far.

        Nothing is written for a run that has diverged. A failure to write only gives a warning.
        """
        if run.status.ending is Ending.DIVERGED:
            return

        calls = self._problem.calls()
        with jax.enable_x64(self._has_64_bits):
            identity = self._build_identity(run.x)
        sections = {str(index): _entry_arrays(entry) for index, entry in enumerate(self._entries)}
        journal_arrays = join_sections({**sections, "identity": identity})

        interval = self._record_interval
        recorded_names = self._writer.run_header["record"]
        history = {name: run.history[name][::interval].astype(self._problem.dtype) for name in recorded_names}

        # A checkpoint counts steps in units of the interval: with the interval 10, steps 0, 10, 20 become 0, 1, 2.
        history["step"] = run.history["step"][::interval] // interval

        contents = build_checkpoint_tree(
            step=run.steps,
            point=self._problem.tree(run.x),
            status_code=encode_status(run.status.ending, int(run.status.test)),
            arrays=journal_arrays,
            history=history,
            seconds=time.perf_counter() - self._start_time,
            calls=calls,
        )

        # Files are named by their step count, and the highest number is resumed. So never use a lower number than
        # before, even if `run` has fewer steps than the run that was saved last.
        self._file_number = max(self._file_number, run.steps)
        self._writer.save(self._file_number, contents, is_writer=self._team.is_primary)

    def _build_identity(self, x: np.ndarray) -> dict[str, np.ndarray]:
        """Return the arrays by which a resumed call recognizes the problem.

        They hold some fixed points and the current point `x`, with sums of the functions' outputs at each point.
        """
        points = np.array([*self._identifying_points, x])
        sums = np.vstack([self._identifying_values, _summarize_values(self._problem, [x])])
        sums_of_magnitudes, signed_sums = sums[:, :2], sums[:, 2]
        return {"points": points, "values": sums_of_magnitudes.ravel(), "signed": signed_sums, "origin": self.origin}


def _entry_arrays(entry: _JournalEntry) -> dict[str, np.ndarray]:
    """Return the arrays that a checkpoint stores for one run."""
    if entry.restart is None:
        return {"start": entry.start}
    rows = np.array(entry.restart.rows[: entry.restart.num_rows], np.float64)
    return {"start": entry.start, "rows": rows, **join_sections({"restart": entry.restart.arrays})}


def _choose_identifying_points(problem: HostProblem, start: np.ndarray) -> list[np.ndarray]:
    """Return the start and a generic point beside it. At a start such as 0, many data have no effect on the value."""
    start = problem.clip_to_bounds(start)
    if problem.must_stay_feasible:  # The objective is not defined beyond such constraints.
        return [start]
    return [start, next(draw_nearby_points(problem, start, 0.1 * variable_sizes_of(start)))]


def _describe_starts(rows: np.ndarray, num_drawn: int, seed: int) -> str:
    """Identify given starts by their hash, and drawn ones by count and seed, since processors round the draws."""
    return f"{num_drawn} drawn with the seed {seed}" if num_drawn else fingerprint(rows)


def _may_be_corrected(problem: HostProblem) -> bool:
    """Tell whether an earlier algorithm may have computed wrong values for a problem, as in PyTorch and in streams."""
    prepared = problem.traced()
    declared = None if prepared is None else prepared.user_problem
    return find_torch_problem(declared) is not None or isinstance(problem.objective.function, PassFunction)


def _summarize_values(problem: HostProblem, points: Sequence[np.ndarray]) -> np.ndarray:
    """Return a row for each point and function: two sums of the values' magnitudes, and the sum of the values.

    Only the last one shows that an inequality was reversed. No cache of the solver changes.
    """
    with np.errstate(all="ignore"):
        rows = [function.probe(x) for x in points for function in problem.functions]
        return np.array([(np.abs(row).sum(), np.abs(row) @ np.arange(len(row)), row.sum()) for row in rows])


def _collect_data_arrays(problem: HostProblem) -> list[np.ndarray]:
    """Return the arrays that the traced functions hold, and those that NumPy functions were given as arguments.

    Arrays that are spread over processes are left out. The values of the functions identify them.
    """
    traced = [part.data for part in problem.unstacked_functions if isinstance(part, Compiled)]
    matrices = [entries(part.matrix) for part in problem.unstacked_functions if isinstance(part, Linear)]
    leaves = [leaf for leaf in jax.tree.leaves([traced, matrices, problem.data]) if not is_multiprocess_array(leaf)]
    arrays = [as_array(leaf) for leaf in leaves if hasattr(leaf, "__array__") and not trees.is_random_key(leaf)]
    return [np.asarray(array) for array in arrays if array.dtype.kind in "biufc"]


def _checkpoint_header(problem: HostProblem, start: np.ndarray, options: RunOptions) -> dict[str, object]:
    """Return the header of a checkpoint: the options, and the fingerprints by which a resumed call is recognized."""
    metric_names = metric_names_of(problem)
    rules = parse_stopping_rules(
        options.stop, default=None, metric_names=metric_names, lower_bound=problem.lower_bound, label="the problem"
    )
    data = _collect_data_arrays(problem)

    constraints = problem.constraints
    constraint_limits = () if constraints is None else (constraints.lower_limits, constraints.upper_limits)

    # A robust loss ρ is a function, which has no fingerprint. The number ρ(1) represents it.
    loss = getattr(problem.objective, "loss", None)
    loss_at_one = None
    if loss is not None:
        rho, *_derivatives = loss(np.ones(1))
        loss_at_one = rho.astype(np.float32)

    # The header lists the user's stopping rules, and then the solver's own test, which is stored as an empty string.
    solver_test_description = ""
    layout = _QUASI_NEWTON_LAYOUT_VERSION if problem.route.descends_first else _LAYOUT_VERSION
    return build_run_header(
        solver=_SOLVER_NAME,
        record=metric_names if options.record is None else options.record,
        problem=fingerprint(problem.lower, problem.upper, *constraint_limits, loss_at_one),
        start=fingerprint(start.astype(problem.dtype)),
        stop=[*(rule.describe() for rule in rules), solver_test_description],
        every=options.every or 1,
        software={"journal": layout, **describe_software()},
        data=fingerprint(*data),
        summaries={"data": summarize_arrays(data), "x0": []},  # The format requires "x0", which stays empty here.
    )
