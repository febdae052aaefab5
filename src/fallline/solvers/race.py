"""`race`: benchmark solvers on one problem, from the same initial points and keys, at equal cost.

The cost counts the oracle calls that a method makes itself. The calls that the loop makes for records and stopping
rules are free, so that a method pays nothing for being measured.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Literal, NamedTuple, SupportsInt

import jax
import numpy as np
import optax
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import (
    InputError,
    check_choice,
    check_finite_number,
    check_flag,
    check_positive,
    is_inside_jit,
    is_traced,
    warn_user,
)
from ..core.objectives.host_calls import reraising_callback_errors
from ..core.objectives.problem import Problem
from ..core.results._outcome import Outcome, escape_unprintable
from ..core.results.calls import Calls, complete_oracle_costs
from ..core.results.records import format_table
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running.progress import ProgressBar, check_progress_option, deferring_interrupts
from ..core.running.setup import as_random_key
from ..core.running.stopping import StoppingRule
from ..parts.workers import Workers, check_workers
from ._race_curves import AXES, RunCurves, compute_standard_error, tabulate_means
from ._race_folder import open_folder
from ._race_grids import Entry, describe_edges
from ._race_plot import plot_metric, plot_race
from ._race_records import METRIC_PREFIX, FinishedRun, Metric, Trace
from ._race_runs import RaceArguments, RaceRunner, oracle_prices
from ._race_schedule import Schedule
from ._race_start import draw_points
from .trust_region import trust_region

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

__all__ = ["COLUMNS", "Curve", "Race", "Row", "race"]

_COST_TOLERANCE = 1e-9  # relative rounding error allowed in sums of prices
_MAX_OVERSHOOT = 1.1  # of the budget; a run of ten equal steps or more stays below it
_BLOW_UP_RISE = 2  # times the lowest value. The noise of minibatches hardly triples a loss.
_BUDGET_FREE_TERMINATIONS = (Ending.CONVERGED, Ending.DIVERGED, Ending.STALLED)


@dataclasses.dataclass(frozen=True)
class Curve:
    """One run: at each record the step, the calls that the solver made so far, their cost, and the value.

    `value` is the problem's first measure.
    """

    step: Int[np.ndarray, " n"]
    calls: Mapping[str, Int[np.ndarray, " n"]]
    cost: Float[np.ndarray, " n"]
    value: Float[np.ndarray, " n"]

    def best(self, cost: ArrayLike) -> np.ndarray:
        """Return the lowest value reached within a cost, or within each of several; NaN where there is none yet."""
        running_minimum = np.minimum.accumulate(np.where(np.isfinite(self.value), self.value, np.inf))
        last_record = np.searchsorted(self.cost, np.asarray(cost) * (1 + _COST_TOLERANCE), side="right") - 1
        lowest = np.where(last_record >= 0, running_minimum[last_record], np.inf)
        return np.where(np.isfinite(lowest), lowest, np.nan)


class Row(NamedTuple):
    """One solver in the table of a race.

    `value`, `lowest` and `highest` are median, minimum and maximum over the keys of `Race.at` at the full cost.
    `steps`, `calls` and `cost` are medians, and so is `seconds`, the time of training without metrics or compiling;
    `compile_seconds` is its grid's sum. `metrics` are medians of what else was measured at the end, by name.
    """

    name: str
    value: float
    lowest: float
    highest: float
    status: str
    steps: int
    calls: Calls
    cost: float
    seconds: float
    compile_seconds: float
    metrics: dict[str, float]

    def in_words(self) -> tuple[str, ...]:
        """The row as text, one entry for each of the race's `columns`."""
        values = ("–" if np.isnan(v) else f"{v:.6g}" for v in (self.value, self.lowest, self.highest))
        seconds = (f"{s:.3g}" for s in (self.seconds, self.compile_seconds))
        metrics = (f"{metric:.4g}" for metric in self.metrics.values())
        return (self.name, *values, self.status, str(self.steps), f"{self.cost:g}", *seconds, str(self.calls), *metrics)


class Difference(NamedTuple):
    """The `mean` of so many `pairs` of runs' differences, and its `standard_error`, which is NaN for a single pair."""

    mean: float
    standard_error: float
    pairs: int

    def __str__(self) -> str:
        return f"{self.mean:+.3g} ± {self.standard_error:.2g}"


COLUMNS = ("solver", "median", "lowest", "highest", "status", "steps", "cost", "seconds", "compiling", "calls")
_LEFT_ALIGNED_COLUMNS = (0, 4, 9)  # those of text


@dataclasses.dataclass(frozen=True)
class Race(Outcome):
    """The outcome of a race.

    **Fields:**
    - `solutions`: for each solver the `Solution` of each key, in the order of `keys`. If `interrupted`, only those of
      the runs that had started.
    - `keys`: as passed to `race`.
    - `cost`: what each run could spend, in gradients.
    - `weights`, `minibatch_fraction`: the cost of one call of each oracle; a minibatch costs its weight times its
      fraction of the data.
    - `measure`: the name of what is compared, the problem's first measure.
    - `interrupted`: whether Ctrl-C or the limit on `seconds` ended the race early.
    - `metrics`: for each solver and metric its value at the end of each run; NaN if it has diverged.
    - `grids`: for each name given to `race` the names of its solvers.
    - `tuning`: the race from which the best of each grid was chosen; None without a grid.
    - `warnings`: reasons why the comparison may be unfair.
    - `traces`: for each solver and key the records of the metrics, which `to_frame("curves")` shows.
    - `judges_end`: whether a run counts by its last value, as on minibatches, and not by its lowest.
    """

    solutions: Mapping[str, tuple[Solution, ...]]
    keys: tuple[int | Array, ...]
    cost: float
    weights: Mapping[str, float]
    minibatch_share: float = 1.0
    interrupted: bool = False
    measure: str = "value"
    metrics: Mapping[str, Mapping[str, tuple[float, ...]]] = dataclasses.field(default_factory=dict)
    grids: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    tuning: Race | None = None
    warnings: tuple[str, ...] = ()
    traces: Mapping[str, tuple[Trace, ...]] | None = None
    judges_end: bool = False

    @property
    def columns(self) -> tuple[str, ...]:
        """The column headings of the table."""
        return (*COLUMNS, *self._metric_names)

    @property
    def _metric_names(self) -> tuple[str, ...]:
        return tuple(next(iter(self.metrics.values()), {}))

    @functools.cached_property
    def curves(self) -> dict[str, tuple[Curve, ...]]:
        """For each solver and key, the value against the cost."""
        return {name: tuple(self._build_curve(run) for run in runs) for name, runs in self.solutions.items()}

    def at(self, cost: ArrayLike) -> dict[str, np.ndarray]:
        """The lowest value that each solver reached within a cost, for each key; NaN where there is none yet.

        If the race `judges_end`, it is the latest value, which is infinite after a divergence.

        **Arguments:** `cost`: a number up to the cost of the benchmark, or an array of them, whose axes come last.

        **Raises:** `InputError` for a cost beyond that of the race.
        """
        if not np.all(np.asarray(cost) <= self.cost * (1 + _COST_TOLERANCE)):
            raise InputError("cost", got=cost, expected=f"at most the cost of the benchmark, {self.cost:g}")

        def read(run: Solution, curve: Curve) -> np.ndarray:
            if not self.judges_end:
                return curve.best(cost)
            return _read_latest(curve, cost, self.cost, has_diverged=run.status.ending is Ending.DIVERGED)

        return {name: np.stack([*map(read, self.solutions[name], curves)]) for name, curves in self.curves.items()}

    def table(self) -> list[Row]:
        """A row for each solver, the lowest median first."""
        values = self.at(self.cost)
        rows = [self._summarize_solver(name, values[name]) for name in self.solutions]
        return sorted(rows, key=lambda row: (np.isnan(row.value), row.value))

    def differences(self, metric: str | None = None, *, baseline: str | None = None) -> dict[str, Difference]:
        """Each solver's result minus that of `baseline` with the same key, by the names given to `race`.

        **Arguments:** `metric`: one of the metrics, by default the value. `baseline`: by default the first one.
        """
        if metric is None:
            results = self.at(self.cost)
        else:
            check_choice("metric", metric, self._metric_names)
            results = {name: np.array(values[metric]) for name, values in self.metrics.items()}
        by_method = {self._find_method(name): values for name, values in results.items()}
        if len(by_method) == len(results):  # A tuning has several solvers of each method.
            results = by_method
            baseline = baseline and self._find_method(baseline)
        baseline = baseline or next(iter(results))
        check_choice("baseline", baseline, results)
        return {name: _subtract(values, results[baseline]) for name, values in results.items() if name != baseline}

    def to_frame(
        self, kind: Literal["runs", "curves", "means"] = "runs", *, target: tuple[str, float] | None = None
    ) -> pd.DataFrame:
        """Return the results as a data frame.

        **Arguments:**
        - `kind`: "runs" gives a row for each run, whose `stage` is "final", or "tuning" if the table omits it. "curves"
          gives a row for each record of the final runs. "means" gives a row for each solver, with the `mean` over the
          keys and its standard error `sem` for each column of the last record.
        - `target`: a metric's name and a level, such as `("accuracy", 0.9)`, for "means". The columns are then the
          fraction of the runs that `reached` it, from the side of their mean start, and the cost of the first record
          that did. That is NaN unless all runs did.
        """
        import pandas as pd

        check_choice("kind", kind, ("runs", "curves", "means"))
        if target is not None:
            if kind != "means" or not isinstance(target, tuple | list) or len(target) != 2:
                raise InputError("target", repr(target), expected='a name and a level, with the kind "means"')
            check_finite_number("target", target[1])
            target = self._find_column("target", target[0]), target[1]
        if kind == "means":
            return tabulate_means(self._list_curves(), target)
        if kind == "curves":
            runs = self._list_curves()
            frames = [pd.DataFrame({"method": r.method, "solver": r.solver, "key": r.key, **r.columns}) for r in runs]
            return pd.concat(frames, ignore_index=True)

        rows = list(self._describe_runs("final"))
        if self.tuning is not None:
            listed = {(row["solver"], row["key"]) for row in rows}
            rows += [row for row in self.tuning._describe_runs("tuning") if (row["solver"], row["key"]) not in listed]
        return pd.DataFrame(rows)

    def _describe_runs(self, stage: str) -> Iterator[Mapping[str, object]]:
        for name, lowest_values in self.at(self.cost).items():
            for index, run in enumerate(self.solutions[name]):
                row = {
                    "stage": stage,
                    "method": self._find_method(name),
                    "solver": name,
                    "key": _key_as_integer(self.keys[index]),
                    "status": self._describe_status(name)[index],
                    "steps": int(run.steps),
                    "cost": self._cost_of_run(run),
                    "seconds": _training_seconds(run),
                    self.measure: lowest_values[index],
                }
                for metric, values in self.metrics.get(name, {}).items():
                    row[f"metric {metric}" if metric in row else metric] = values[index]
                yield row

    def _find_method(self, solver: str) -> str:
        """Return the name under which a solver, or its grid, was given to `race`."""
        return next((method for method, grid in self.grids.items() if solver in grid), solver)

    def _describe_status(self, name: str) -> list[str]:
        """Name the ending of each run of a solver."""
        statuses = []
        for run, curve in zip(self.solutions[name], self.curves[name], strict=True):
            # The last value on all data may lie far above the estimates before it, although nothing has changed.
            values = run.history.get("sample_value", curve.value)
            has_blown_up = self.judges_end and run.status.ending is not Ending.DIVERGED and _has_blown_up(values)
            statuses.append("blown up" if has_blown_up else run.status.name)
        return statuses

    def _list_curves(self) -> list[RunCurves]:
        """List the records of all runs, in the user's terms."""
        if self.traces is None:
            raise InputError("race", got="one of a release before 0.11.0", expected="one that has recorded its metrics")
        curves = []
        for name, traces in self.traces.items():
            for key, run, trace in zip(self.keys, self.solutions[name], traces, strict=False):
                is_federated = "bytes_up" in trace
                columns = {
                    "rounds" if is_federated else "steps": trace["step"],
                    "epochs": trace["epochs"],
                    "cost": np.sum([self._prices[o] * trace[f"calls.{o}"] for o in run.state.calls.counts], axis=0),
                    "seconds": trace["seconds"],
                    **({"bytes": trace["bytes_up"]} if is_federated else {}),
                    self.measure: trace[self.measure],
                }
                columns |= {self._find_column("metric", m): trace[METRIC_PREFIX + m] for m in self._metric_names}
                has_diverged = run.status.ending is Ending.DIVERGED
                curves.append(RunCurves(self._find_method(name), name, _key_as_integer(key), columns, has_diverged))
        return curves

    def _find_column(self, argument: str, metric: str) -> str:
        """Return the column of a metric, or of the race's `measure`, in the frame of the curves."""
        check_choice(argument, metric, (*self._metric_names, self.measure))
        is_taken = metric in self._metric_names and metric in (*AXES, "method", "solver", "key", self.measure)
        return METRIC_PREFIX + metric if is_taken else metric

    def plot(self, metric: str | None = None, *, against: str | None = None) -> Figure:
        """Draw each solver's value against the cost, or else the curves of a metric, and return Matplotlib's figure.

        **Arguments:**
        - `metric`: the name of a metric, or "value" for the loss. A line shows its mean over the keys, and a band the
          standard error. A cross marks where a run has diverged.
        - `against`: "epochs", "seconds", "cost" or "steps". Federated rules have "rounds", and the "bytes" that an
          average client has sent. By default rounds, or else epochs on minibatches, or else the cost.
        """
        if metric is None and against is None:
            return plot_race(self, lower_bound=None)
        metric = self.measure if metric is None else metric
        column = self._find_column("metric", metric)
        runs = self._list_curves()
        axes = [axis for axis in AXES if all(axis in run.columns for run in runs)]
        if against is None:
            against = "rounds" if "rounds" in axes else "epochs" if self.judges_end else "cost"
        check_choice("against", against, axes)

        is_loss = column == self.measure
        label = "training loss" if is_loss and self.judges_end else metric
        return plot_metric(runs, column, against, label, is_loss=is_loss or "loss" in metric.lower())

    def with_weights(self, weights: Mapping[str, float]) -> Race:
        """The same runs compared under other cost weights, up to the largest cost that all of them reached.

        **Arguments:** `weights`: new costs of one call, by oracle name; the others stay as they are.

        **Raises:** `InputError` for an unknown oracle or a negative weight, and where all calls are free.
        """
        reweighted = dataclasses.replace(self, weights=complete_oracle_costs(weights, self.weights))
        runs = [run for solver_runs in self.solutions.values() for run in solver_runs]

        # A run that ended by itself would not change with a larger budget. Any other run is known only up to its end.
        cut_off_runs = [run for run in runs if run.status.ending not in _BUDGET_FREE_TERMINATIONS]
        if cut_off_runs:
            cost = min(reweighted._cost_of_run(run) for run in cut_off_runs)
        else:
            cost = max(reweighted._cost_of_run(run) for run in runs)
        check_positive("cost of the benchmark under these weights", cost)
        return dataclasses.replace(reweighted, cost=cost)

    @property
    def oracles(self) -> tuple[str, ...]:
        """Names of the oracles that the runs count."""
        return tuple(dict.fromkeys(name for runs in self.solutions.values() for name in runs[0].state.calls.oracles))

    @property
    def _prices(self) -> dict[str, float]:
        return oracle_prices(self.weights, self.minibatch_share)

    def _cost_of_run(self, run: Solution) -> float:
        """Return the cost of the calls that the solver itself made in this run."""
        return float(jax.device_get(run.state.calls).cost(self._prices))

    def _build_curve(self, run: Solution) -> Curve:
        steps = np.asarray(run.history["step"])
        values = np.asarray(run.history[self.measure], np.float64)
        final_counts = run.state.calls.counts
        calls = {oracle: np.asarray(run.history[f"calls.{oracle}"], np.int64) for oracle in final_counts}

        # A run may end between two records. Its last point counts too, unless it has diverged.
        if int(run.steps) > steps[-1] and run.status.ending is not Ending.DIVERGED:
            steps = np.append(steps, int(run.steps))
            values = np.append(values, float(run.measures[self.measure]))
            calls = {oracle: np.append(counts, int(final_counts[oracle])) for oracle, counts in calls.items()}

        costs = sum((self._prices[oracle] * counts for oracle, counts in calls.items()), start=np.zeros(len(steps)))
        return Curve(steps, calls, costs, values)

    def _summarize_solver(self, name: str, values: Float[np.ndarray, " keys"]) -> Row:
        """Summarize the runs of a solver, which have ended with these `values`, as a row of the table."""
        runs = self.solutions[name]
        known_values = values[~np.isnan(values)] if not np.isnan(values).all() else values
        median_calls = {
            oracle: _median_count(run.state.calls.counts[oracle] for run in runs)
            for oracle in runs[0].state.calls.counts
        }

        # The first solver of a grid compiles for all, and several keys may share one run.
        trials = {} if self.tuning is None else self.tuning.solutions
        grid_runs = [trials.get(other, ()) for other in self.grids.get(self._find_method(name), ())]
        # Their times tell them apart, since a loaded race has copies of a shared run.
        distinct_runs = {(run.seconds, run.compile_seconds): run for run in itertools.chain(runs, *grid_runs)}.values()
        return Row(
            name=name,
            value=float(np.median(known_values)),
            lowest=float(known_values.min()),
            highest=float(known_values.max()),
            status=_summarize_statuses(self._describe_status(name)),
            steps=_median_count(run.steps for run in runs),
            calls=Calls(**median_calls),
            cost=float(np.median([self._cost_of_run(run) for run in runs])),
            seconds=float(np.median([_training_seconds(run) for run in runs])),
            compile_seconds=sum(run.compile_seconds or 0.0 for run in distinct_runs),
            metrics={metric: float(np.median(by_key)) for metric, by_key in self.metrics.get(name, {}).items()},
        )

    def __str__(self) -> str:
        """Return the table of results, below a heading with the budget, the costs of calls, and the number of seeds."""
        num_keys = max(len(runs) for runs in self.solutions.values())  # After an interruption, some have fewer runs.
        keys_text = "1 key" if num_keys == 1 else f"{num_keys} keys"
        subject = f"{'last' if self.judges_end else 'lowest'} {self.measure}"
        heading = f"{subject} within cost {self.cost:g} ({self._describe_call_costs()}), {keys_text}"
        if self.interrupted:
            heading += "; the benchmark was interrupted before all runs had ended"

        rows = [self.columns, *(row.in_words() for row in self.table())]
        warnings = [f"warning: {escape_unprintable(warning)}" for warning in self.warnings]
        return "\n".join([heading, *format_table(rows, _LEFT_ALIGNED_COLUMNS), *self._format_differences(), *warnings])

    def _format_differences(self) -> list[str]:
        """Return a table of the paired differences, unless the keys have had no effect."""
        columns = [self.differences(metric) for metric in (None, *self._metric_names)]
        if not any(difference.standard_error > 0 for column in columns for difference in column.values()):
            return []
        baseline = escape_unprintable(next(iter(self.solutions)))
        rows = [(name, *(str(column[name]) for column in columns)) for name in columns[0]]
        table = format_table([("solver", self.measure, *self._metric_names), *rows], text_columns=(0,))
        return ["", f"paired differences from {baseline} (mean ± standard error)", *table]

    def _describe_call_costs(self) -> str:
        """Describe the cost of one call of each oracle that was used, such as "gradient 1, hvp 2"."""
        descriptions = {oracle: f"{oracle} {cost:g}" for oracle, cost in self.weights.items() if oracle in self.oracles}
        if "minibatch" in descriptions and self.minibatch_share != 1:
            descriptions["minibatch"] += f" times its fraction of the data, {self.minibatch_share:.4g}"
        return ", ".join(descriptions.values())

    def __repr__(self) -> str:
        return f"<Race: {', '.join(f'{row.name} {row.value:.6g}' for row in self.table())} at cost {self.cost:g}>"


Race.grids = {}  # A default of the class, since plain `pickle` must load the races of 0.6.0, which have none.


def _read_latest(curve: Curve, cost: ArrayLike, budget: float, *, has_diverged: bool) -> np.ndarray:
    """Return the value of the last record within each cost. The step that reaches the `budget` counts for it."""
    last_record = np.searchsorted(curve.cost, np.asarray(cost) * (1 + _COST_TOLERANCE), side="right") - 1
    final_record = min(np.searchsorted(curve.cost, budget * (1 - _COST_TOLERANCE)), len(curve.cost) - 1)
    last_record = np.where(np.asarray(cost) >= budget, final_record, last_record)
    values = np.where(last_record >= 0, curve.value[last_record], np.nan)
    return np.where(has_diverged & (np.asarray(cost) > curve.cost[-1]), np.inf, values)


def _has_blown_up(values: np.ndarray) -> bool:
    """Whether the last value lies far above the lowest one, and has lost most of what the run had gained."""
    lowest = values.min()
    rise = values[-1] - lowest
    return bool(rise > max(_BLOW_UP_RISE * abs(lowest), (values[0] - lowest) / 2))


def _subtract(values: np.ndarray, baseline: np.ndarray) -> Difference:
    pairs = min(len(values), len(baseline))  # An interruption leaves some solvers without the last key.
    with np.errstate(invalid="ignore", over="ignore"):
        differences = values[:pairs] - baseline[:pairs]
        return Difference(float(differences.mean()), float(compute_standard_error(differences)), pairs)


def _key_as_integer(key: int | Array) -> int:
    """Return a seed as it is, and a key's bits as one number, which is the seed of `jax.random.key(seed)`."""
    if isinstance(key, int | np.integer):
        return int(key)
    return int.from_bytes(np.asarray(jax.random.key_data(as_random_key(key, "the benchmark"))).astype(">u4").tobytes())


def _training_seconds(run: Solution) -> float:
    return (run.seconds or 0.0) - (run.compile_seconds or 0.0)


def _median_count(counts: Iterable[SupportsInt]) -> int:
    return int(np.median([int(count) for count in counts]))


def _summarize_statuses(statuses: Sequence[str]) -> str:
    """Return the status that all runs share, or else how many runs have each status."""
    counts = collections.Counter(statuses)
    if len(counts) == 1:
        return statuses[0]
    return ", ".join(f"{count} × {status}" for status, count in counts.items())


@allows_nonfinite
def race(
    problem: Problem | Callable[..., PyTree],
    x0: PyTree | Callable[[Array], PyTree],
    solvers: Mapping[str, Entry | Sequence[Entry]] | None = None,
    *,
    cost: float = 1000,
    weights: Mapping[str, float] = MappingProxyType({}),
    keys: Sequence[int] | Array | None = None,
    args: tuple = (),
    has_aux: bool = False,
    stop: StoppingRule | None = None,
    steps: int = 1_000_000,
    seconds: float | None = None,
    metrics: Mapping[str, Metric] = MappingProxyType({}),
    select: str | None = None,
    maximize: bool = False,
    tuning_keys: Sequence[int] | Array | None = None,
    progress: bool | str = "auto",
    workers: Workers = 1,
    checkpoint: Checkpoint | str | Path | None = None,
) -> Race:
    """Benchmark several solvers: run them until each has spent the same cost on oracle calls.

    **Arguments:**
    - `problem`, `args`, `has_aux`, `steps`: as for `minimize`. For a point in PyTorch, the problem may be a `Stream`
      of a loader, and the loss of a batch may be its mean. Of a loader without a length, at most `steps` batches count
      as an epoch.
    - `x0`: the initial point of all runs, or a function that makes one from each key. It may be a PyTorch module, also
      for a `FiniteSum` or `Clients`. The key seeds PyTorch's generator for a function that makes a module.
    - `solvers`: a dictionary from names, as the results show them, to solvers. A list under one name is a grid, such as
      one solver for each learning rate, of which the best stays. By default the solver of `minimize` is compared with
      L-BFGS, and Adam with three learning rates. An optimizer of PyTorch is a function of a list of parameters, such
      as `functools.partial(torch.optim.Adam, lr=0.01)`. It may return a scheduler, which advances with each step, or
      a list of optimizers and schedulers, which share each gradient. The list of parameters also has a module's
      method `named_parameters`.
    - `cost`: what each run may spend, in gradients; a run ends with the step that reaches it. An epoch costs 1.
    - `weights`: the cost of one call by oracle name. By default a gradient costs 1, a value 0.5, a Hessian–vector
      product 2 and a minibatch 1 times its fraction of the data; the problem's `prices` hold those of other oracles.
      Only the calls of the method itself count, not those of the loop for the records.
    - `keys`: seeds or keys, by default 0; every solver runs with each of them. A private solver runs only if you give
      them, since a race shows its keys and exact losses.
    - `stop`: a rule that may end a run earlier; with None only a method's own test does. A `time_limit` in it applies
      to each run's seconds of training, without metrics or compiling.
    - `seconds`: a time limit for the whole race, compiling included, which ends it as Ctrl-C does.
    - `metrics`: further numbers to show, by name: functions of a point, such as the accuracy on held-out data. They are
      recorded after each epoch, more often in a short race, and at the end. A module is in evaluation mode.
    - `select`, `maximize`: the name of the metric whose median chooses from each grid, and whether higher is better.
      A diverged run counts as the worst. By default the value chooses. A winner at a grid's edge gets a warning.
    - `tuning_keys`: other seeds, on which the grids run. Only their winners then run with `keys`, so that no solver
      profits from having been chosen for its luck.
    - `progress`: one bar for the whole race.
    - `workers`: the number of processes that take the runs, −1 for one on each core, or a function like `map`, as for
      `minimize`. Only the seconds depend on it.
    - `checkpoint`: a folder that keeps each finished run. The same call then takes only the missing runs, also those
      of further solvers and keys.

    A run on minibatches is judged by its last value, and any other run by its lowest. A module and optimizers of
    PyTorch or Optax train in a plain PyTorch loop, which estimates the loss on a few batches until the last record.
    Where neither solver nor problem is random, keys with the same initial point share one run.

    **Returns:** a `Race`. After the first Ctrl-C it has the runs that had started.

    **Raises:** `InputError` before anything is compiled where an argument cannot be used.

    **Example:** Within a budget of 100 gradients, L-BFGS gets further than gradient descent on Rosenbrock's function.

    ```pycon
    >>> import fallline as fl
    >>> import optax
    >>> def loss(x):
    ...     return 100 * (x[1] - x[0] ** 2) ** 2 + (1 - x[0]) ** 2
    >>> solvers = {"descent": fl.optimizer(optax.sgd, learning_rate=1e-3), "lbfgs": fl.optimizer(optax.lbfgs)}
    >>> result = fl.race(loss, [-1.2, 1.0], solvers, cost=100)
    >>> [row.name for row in result.table()]  # the best first
    ['lbfgs', 'descent']

    ```
    """
    if is_traced((x0, args)) or is_inside_jit():
        raise InputError("race", got="a traced value", expected="a call outside jit and vmap")
    check_positive("cost", cost)
    check_progress_option(progress)
    check_workers(workers)
    checked_keys = _check_keys((0,) if keys is None else keys)
    if seconds is not None:
        check_positive("seconds", seconds)
    deadline = np.inf if seconds is None else time.perf_counter() + float(seconds)
    if stop is not None and not isinstance(stop, StoppingRule):
        raise InputError("stop", got=repr(stop), expected="a stopping rule, or None")
    _check_selection(select, maximize, metrics)
    separate_keys = () if tuning_keys is None else _check_keys(tuning_keys, "tuning_keys")
    all_keys = _check_keys((*checked_keys, *separate_keys), "keys and tuning_keys")

    random_keys = [as_random_key(key, "the benchmark") for key in all_keys]
    solvers = _default_solvers() if solvers is None else solvers
    points = draw_points(x0, random_keys)
    weights = dict(weights) if isinstance(weights, Mapping) else weights  # A read-only view cannot be pickled.
    arguments = RaceArguments(
        problem, points, random_keys, solvers, args, has_aux, float(cost), weights, steps, stop, dict(metrics)
    )
    with reraising_callback_errors():
        runner = RaceRunner(arguments)
    grids = runner.grids
    entrants = runner.solvers
    if keys is None and any(solver.is_private for solver in entrants.values()):
        expected = "seeds, to benchmark a private solver on public data: a race shows its keys and exact losses"
        raise InputError("keys", got=None, expected=expected)
    tuned_names = [name for grid in grids.values() if len(grid) > 1 for name in grid]
    is_tuned_separately = bool(separate_keys and tuned_names)
    num_final_solvers = len(grids if is_tuned_separately else entrants)
    run_count = num_final_solvers * len(checked_keys) + len(tuned_names) * len(separate_keys)

    def must_end() -> bool:
        return interrupted() or time.perf_counter() >= deadline

    def run_stage(names: Iterable[str], key_indices: range) -> Race:
        runs, ended_early = schedule.run_all(names, key_indices)
        return _collect_runs(runner, runs, tuple(all_keys[index] for index in key_indices), ended_early)

    with (
        deferring_interrupts() as interrupted,
        closing(ProgressBar("race", run_count, progress)) as bar,
        open_folder(checkpoint, runner) as folder,
        (schedule := Schedule(runner, workers, folder, bar, must_end)).pool,
    ):
        if is_tuned_separately:
            trials = run_stage(tuned_names, range(len(checked_keys), len(all_keys)))
        else:
            trials = run_stage(entrants, range(len(checked_keys)))
        winners = _choose_winners(trials, select, maximize)

        if is_tuned_separately and not trials.interrupted:
            result = run_stage(winners.values(), range(len(checked_keys)))
        else:
            result = _keep_solvers(trials, winners.values())

    if trials.interrupted and tuned_names:
        warnings = ("the tuning was interrupted, so these are the best of its runs so far",)
    else:
        warnings = tuple(text for name, grid in grids.items() for text in describe_edges(name, grid, winners[name]))
        if warnings and select is not None and not maximize:
            warnings = tuple(f"{text}, or pass maximize=True if a higher {select} is better" for text in warnings)
    if metrics and (overspent := [row.name for row in result.table() if row.cost > _MAX_OVERSHOOT * cost]):
        warnings += (f"the last step of {'; '.join(overspent)} went far beyond the cost, which favors its metrics",)
    warnings += (*_describe_blow_ups(result), *schedule.pool.warnings)
    for warning in warnings:
        warn_user(warning)
    return dataclasses.replace(result, tuning=trials if tuned_names else None, warnings=warnings)


def _collect_runs(
    runner: RaceRunner, runs: Mapping[str, Sequence[FinishedRun]], keys: tuple[int | Array, ...], is_interrupted: bool
) -> Race:
    """Build a race from each solver's runs with these keys."""

    def read_last(run: FinishedRun, metric: str) -> float:
        has_diverged = run.solution.status.ending is Ending.DIVERGED
        return np.nan if has_diverged else float(run.trace[METRIC_PREFIX + metric][-1])

    metrics = runner.arguments.metrics
    last_metrics = {name: {m: tuple(read_last(run, m) for run in runs[name]) for m in metrics} for name in runs}
    return Race(
        solutions={name: tuple(run.solution for run in runs[name]) for name in runs},
        keys=keys,
        cost=runner.arguments.cost,
        weights=runner.weights,
        minibatch_share=runner.batch_fraction,
        interrupted=is_interrupted,
        measure=runner.measure,
        metrics=last_metrics if metrics else {},
        grids={method: tuple(grid) for method, grid in runner.grids.items()},
        traces={name: tuple(run.trace for run in runs[name]) for name in runs},
        judges_end=runner.is_random or any("bytes_up" in runs[name][0].trace for name in runs),
    )


def _keep_solvers(result: Race, names: Collection[str]) -> Race:
    fields = {field: getattr(result, field) for field in ("solutions", "metrics", "traces")}
    kept = {field: {name: runs[name] for name in runs if name in names} for field, runs in fields.items()}
    return dataclasses.replace(result, **kept)


def _describe_blow_ups(result: Race) -> Iterator[str]:
    for name, curves in result.curves.items():
        statuses = result._describe_status(name)  # pyright: ignore[reportPrivateUsage]
        if "blown up" in statuses:
            values = curves[statuses.index("blown up")].value
            rise = f"its {result.measure} rose from {values.min():.3g} to {values[-1]:.3g}"
            yield f"{name} has blown up in {statuses.count('blown up')} of {len(statuses)} runs: {rise}"


def _check_selection(select: str | None, maximize: bool, metrics: Mapping[str, Metric]) -> None:
    if not isinstance(metrics, Mapping) or not all(isinstance(n, str) and callable(f) for n, f in metrics.items()):
        raise InputError("metrics", got=repr(metrics), expected="a dictionary of functions of a point, by name")
    check_flag("maximize", maximize)
    if (select is not None or maximize) and select not in list(metrics):
        raise InputError("select", got=repr(select), expected=f"the name of one of the metrics, {list(metrics)}")


def _choose_winners(trials: Race, select: str | None, maximize: bool) -> dict[str, str]:
    """Choose the solver with the best median of each grid. The value decides without `select`, and in a tie."""
    ranking = [row.name for row in trials.table()]
    if select is not None:

        def median_loss(name: str) -> float:
            losses = (-1 if maximize else 1) * np.array(trials.metrics[name][select])
            return float(np.median(np.where(np.isnan(losses), np.inf, losses)))

        ranking.sort(key=median_loss)
    return {method: next((name for name in ranking if name in grid), grid[0]) for method, grid in trials.grids.items()}


def _default_solvers() -> dict[str, Solver]:
    """Return the default solver of `minimize`, and the common alternatives L-BFGS and Adam."""
    adam = {f"adam {rate:g}": optimizer(optax.adam, learning_rate=rate) for rate in (1e-1, 1e-2, 1e-3)}
    return {"trust region": trust_region(), "L-BFGS": optimizer(optax.lbfgs), **adam}


def _check_keys(keys: Sequence[int | Array] | Array, argument: str = "keys") -> tuple[int | Array, ...]:
    """Check that `keys` is a nonempty sequence of distinct seeds or keys, and return it as a tuple."""
    is_scalar_array = getattr(keys, "shape", None) == ()
    if isinstance(keys, str) or not hasattr(keys, "__len__") or is_scalar_array:
        raise InputError(argument, got=repr(keys), expected="a sequence of seeds or keys")
    if len(keys) == 0:
        raise InputError(argument, got="none", expected="at least one seed or key")

    earlier_keys: set[bytes] = set()
    for key in keys:
        key_bytes = np.asarray(jax.random.key_data(as_random_key(key, "the benchmark"))).tobytes()
        if key_bytes in earlier_keys:
            raise InputError(argument, got=f"{key} twice", expected="each key once")
        earlier_keys.add(key_bytes)
    return tuple(keys)
