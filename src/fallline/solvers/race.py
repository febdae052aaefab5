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
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple, SupportsInt

import jax
import numpy as np
import optax
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.optimizer import optimizer
from ..core.algorithms.solver import Solver, State, label_solvers
from ..core.arrays import inputs
from ..core.arrays.inputs import refuse_torch_modules
from ..core.compilation.debugging import allows_nonfinite
from ..core.errors import InputError, check_positive, is_inside_jit, is_traced
from ..core.objectives.problem import Problem
from ..core.results._outcome import Outcome
from ..core.results.calls import Calls, complete_oracle_costs
from ..core.results.records import format_metrics, format_table
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.running.chunk import state_has_metrics
from ..core.running.progress import Progress, ProgressBar, check_progress_option, deferring_interrupts
from ..core.running.setup import RunSetup, as_random_key, prepare_run, state_shapes
from ..core.running.stopping import OwnBudget, StoppingRule
from ..core.running.sweep import check_metrics, evaluate_user_metrics, is_start_sampler, minibatch_fraction
from ._race_plot import plot_race
from .trust_region import trust_region

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["COLUMNS", "Curve", "Race", "Row", "race"]

_MIN_RECORDS = 20  # of a run over minibatches, if that is more than one for each pass over the data
_COST_TOLERANCE = 1e-9  # relative rounding error allowed in sums of prices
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

    `value`, `lowest` and `highest` are median, minimum and maximum over the keys of the lowest value within the full
    cost. `steps`, `calls` and `cost` are medians, and so is `seconds`, the time of a run without compiling;
    `compile_seconds` is the sum. `metrics` are medians of what else was measured at the end, by name.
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
    - `metrics`: for each solver and metric its value at the end of each run.
    """

    solutions: Mapping[str, tuple[Solution, ...]]
    keys: tuple[int | Array, ...]
    cost: float
    weights: Mapping[str, float]
    minibatch_share: float = 1.0
    interrupted: bool = False
    measure: str = "value"
    metrics: Mapping[str, Mapping[str, tuple[float, ...]]] = dataclasses.field(default_factory=dict)

    @property
    def columns(self) -> tuple[str, ...]:
        """The column headings of the table."""
        return (*COLUMNS, *next(iter(self.metrics.values()), {}))

    @functools.cached_property
    def curves(self) -> dict[str, tuple[Curve, ...]]:
        """For each solver and key, the value against the cost."""
        return {name: tuple(self._build_curve(run) for run in runs) for name, runs in self.solutions.items()}

    def at(self, cost: ArrayLike) -> dict[str, np.ndarray]:
        """The lowest value that each solver reached within a cost, for each key; NaN where there is none yet.

        **Arguments:** `cost`: a number up to the cost of the benchmark, or an array of them, whose axes come last.

        **Raises:** `InputError` for a cost beyond that of the race.
        """
        if not np.all(np.asarray(cost) <= self.cost * (1 + _COST_TOLERANCE)):
            raise InputError("cost", got=cost, expected=f"at most the cost of the benchmark, {self.cost:g}")
        return {name: np.stack([curve.best(cost) for curve in curves]) for name, curves in self.curves.items()}

    def table(self) -> list[Row]:
        """A row for each solver, the lowest median first."""
        values = self.at(self.cost)
        rows = [self._summarize_solver(name, values[name]) for name in self.solutions]
        return sorted(rows, key=lambda row: (np.isnan(row.value), row.value))

    def plot(self) -> Figure:
        """Draw each solver's lowest value so far against the cost, and return Matplotlib's figure."""
        return plot_race(self, lower_bound=None)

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
        return _oracle_prices(self.weights, self.minibatch_share)

    def _cost_of_run(self, run: Solution) -> float:
        """Return the cost of the calls that the solver itself made in this run."""
        return float(run.state.calls.cost(self._prices))

    def _build_curve(self, run: Solution) -> Curve:
        """Return a run's curve: at each record the step, the solver's calls so far, their cost, and the value.

        `run.state.calls` counts only the solver's own calls, and `self._prices` has the cost of one call of each
        oracle.
        """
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
        """Summarize the runs of the solver `name` as a row of the table, mostly by medians over the random keys.

        `values` has the lowest value that each key's run has reached within the budget. The time of a run excludes
        compiling, which is summed separately.
        """
        runs = self.solutions[name]
        finite_values = values[np.isfinite(values)]

        def quantile(level: float) -> float:
            return float(np.quantile(finite_values, level)) if len(finite_values) else np.nan

        median_calls = {
            oracle: _median_count(run.state.calls.counts[oracle] for run in runs)
            for oracle in runs[0].state.calls.counts
        }
        run_seconds = [(run.seconds or 0.0) - (run.compile_seconds or 0.0) for run in runs]
        distinct_runs = {id(run): run for run in runs}.values()  # several keys may share one run
        return Row(
            name=name,
            value=quantile(0.5),
            lowest=quantile(0.0),
            highest=quantile(1.0),
            status=_summarize_statuses(runs),
            steps=_median_count(run.steps for run in runs),
            calls=Calls(**median_calls),
            cost=float(np.median([self._cost_of_run(run) for run in runs])),
            seconds=float(np.median(run_seconds)),
            compile_seconds=sum(run.compile_seconds or 0.0 for run in distinct_runs),
            metrics={metric: float(np.median(by_key)) for metric, by_key in self.metrics.get(name, {}).items()},
        )

    def __str__(self) -> str:
        """Return the table of results, below a heading with the budget, the costs of calls, and the number of seeds."""
        # Each solver runs once for each random key. After an interruption, some solvers have fewer runs.
        num_random_keys = max(len(runs) for runs in self.solutions.values())
        random_keys_text = "1 key" if num_random_keys == 1 else f"{num_random_keys} keys"
        heading = f"lowest {self.measure} within cost {self.cost:g} ({self._describe_call_costs()}), {random_keys_text}"
        if self.interrupted:
            heading += "; the benchmark was interrupted before all runs had ended"

        rows = [self.columns, *(row.in_words() for row in self.table())]
        return "\n".join([heading, *format_table(rows, _LEFT_ALIGNED_COLUMNS)])

    def _describe_call_costs(self) -> str:
        """Describe the cost of one call of each oracle that was used, such as "gradient 1, hvp 2"."""
        cost_by_oracle = self.weights
        batch_fraction_of_data = self.minibatch_share
        descriptions = []
        for oracle, cost in cost_by_oracle.items():
            if oracle not in self.oracles:
                continue
            description = f"{oracle} {cost:g}"
            if oracle == "minibatch" and batch_fraction_of_data != 1:
                description += f" times its fraction of the data, {batch_fraction_of_data:.4g}"
            descriptions.append(description)
        return ", ".join(descriptions)

    def __repr__(self) -> str:
        return f"<Race: {', '.join(f'{row.name} {row.value:.6g}' for row in self.table())} at cost {self.cost:g}>"


def _oracle_prices(weights: Mapping[str, float], minibatch_fraction: float) -> dict[str, float]:
    """Return the cost of one call of each oracle. That of a minibatch is scaled by its fraction of the data."""
    return {**weights, "minibatch": weights["minibatch"] * minibatch_fraction}


def _median_count(counts: Iterable[SupportsInt]) -> int:
    return int(np.median([int(count) for count in counts]))


def _summarize_statuses(runs: Sequence[Solution]) -> str:
    """Return the status that all runs share, or else how many runs have each status."""
    counts = collections.Counter(run.status.name for run in runs)
    if len(counts) == 1:
        return runs[0].status.name
    return ", ".join(f"{count} × {status}" for status, count in counts.items())


@allows_nonfinite
def race(
    problem: Problem | Callable[..., PyTree],
    x0: PyTree | Callable[[Array], PyTree],
    solvers: Mapping[str, Solver | Sequence[Solver]] | None = None,
    *,
    cost: float = 1000,
    weights: Mapping[str, float] = MappingProxyType({}),
    keys: Sequence[int] | Array = (0,),
    args: tuple = (),
    has_aux: bool = False,
    stop: StoppingRule | None = None,
    steps: int = 1_000_000,
    seconds: float | None = None,
    metrics: Mapping[str, Callable[[PyTree], ArrayLike]] = MappingProxyType({}),
    progress: bool | str = "auto",
) -> Race:
    """Benchmark several solvers: run them until each has spent the same cost on oracle calls.

    **Arguments:**
    - `problem`, `args`, `has_aux`, `steps`: as for `minimize`.
    - `x0`: the initial point of all runs, or a function that makes one from each key.
    - `solvers`: a dictionary from names, as the results show them, to solvers. Of several solvers under one name, such
      as one for each learning rate, the one with the lowest median stays. By default the solver of `minimize` is
      compared with L-BFGS, and Adam with three learning rates.
    - `cost`: what each run may spend, in gradients; a run ends with the step that reaches it.
    - `weights`: the cost of one call by oracle name. By default a gradient costs 1, a value 0.5, a Hessian–vector
      product 2 and a minibatch 1 times its fraction of the data; the problem's `prices` hold those of other oracles.
      Only the calls of the method itself count, not those of the loop for the records.
    - `keys`: seeds or keys; every solver runs with each of them.
    - `stop`: a rule that may end a run earlier; with None only a method's own test does. A `time_limit` in it applies
      to each run separately.
    - `seconds`: a time limit for the whole race, compiling included, which ends it as Ctrl-C does.
    - `metrics`: further numbers to show, by name: functions of a point, such as the accuracy on held-out data. They are
      tried once on the first initial point, and computed at the end of each run.
    - `progress`: one bar for the whole race.

    Where a method does not compute the value itself, for example with minibatches, it is known at the records only:
    one for each pass over the data, or more in a short race. Where neither solver nor problem is random, keys with the
    same initial point share one run.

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
    checked_keys = _check_keys(keys)
    if seconds is not None:
        check_positive("seconds", seconds)
    deadline = np.inf if seconds is None else time.perf_counter() + float(seconds)
    entrants, groups = _expand_solvers(_default_solvers() if solvers is None else solvers)
    if stop is not None and not isinstance(stop, StoppingRule):
        raise InputError("stop", got=repr(stop), expected="a stopping rule, or None")

    refuse_torch_modules("x0", x0)

    # All solvers are prepared before the first one runs, so that bad arguments raise before anything is compiled.
    random_keys = [as_random_key(key, "the benchmark") for key in checked_keys]
    starts: list[PyTree] = [x0(key) for key in random_keys] if is_start_sampler(x0) else [x0] * len(random_keys)
    setups = {
        name: prepare_run(problem, starts[0], solver, args, has_aux, steps, stop, random_keys[0], None, None)
        for name, solver in entrants.items()
    }
    first_setup = next(iter(setups.values()))
    measures = first_setup.problem.measures
    batch_fraction = minibatch_fraction(first_setup.problem)
    weights = complete_oracle_costs(weights, first_setup.problem.prices)
    states = {name: state_shapes(setup) for name, setup in setups.items()}
    check_metrics(metrics, first_setup)
    prices = _oracle_prices(weights, batch_fraction)
    budget = OwnBudget(float(cost), prices)

    def run_once(name: str, key_index: int, callback: Callable[[Progress], bool]) -> Solution:
        """Run one solver with one key until it has spent the budget, recording its calls."""
        return loop.run(
            problem,
            starts[key_index],
            entrants[name],
            args=args,
            has_aux=has_aux,
            steps=steps,
            stop=budget if stop is None else stop | budget,
            key=random_keys[key_index],
            record=(*measures, *(f"calls.{oracle}" for oracle in states[name].calls.counts)),
            every=_choose_record_interval(setups[name], states[name], float(cost), prices["minibatch"]),
            callback=callback,
            progress=False,
        )

    with (
        deferring_interrupts() as interrupted,
        closing(ProgressBar("race", len(starts) * len(entrants), progress)) as bar,
    ):

        def must_end() -> bool:
            return interrupted() or time.perf_counter() >= deadline

        solutions, ended_early = _run_all(run_once, setups, starts, bar, must_end)
        result = Race(solutions, checked_keys, float(cost), weights, batch_fraction, ended_early, measures[0])
        return _add_metrics(_keep_best_of_groups(result, groups), metrics)


def _run_all(
    run_once: Callable[[str, int, Callable[[Progress], bool]], Solution],
    setups: Mapping[str, RunSetup],
    starts: Sequence[PyTree],
    progress_bar: ProgressBar,
    must_end: Callable[[], bool],
) -> tuple[dict[str, tuple[Solution, ...]], bool]:
    """Run each solver with each random key, until all runs are done or `must_end()` is true.

    All solvers run with one key before the next key is used, so that an interrupted race still compares them.

    **Arguments:**
    - `run_once`: `run_once(name, key_index, callback)` makes one run.
    - `setups`: the prepared solvers, by name.
    - `starts`: the initial point for each key.

    Return each solver's runs, and whether the race has ended early.
    """
    runs: dict[str, list[Solution]] = {}
    schedule = list(itertools.product(range(len(starts)), setups))
    ended_early = False

    def show_progress(finished_count: int, label: str, progress: Progress) -> bool:
        """Update the bar from within a run, and return whether that run must end."""
        progress_bar.update(finished_count, f"{label}: step {progress.step}, {format_metrics(progress.measures)}")
        return must_end()

    for finished_count, (key_index, name) in enumerate(schedule):
        solver_runs = runs.setdefault(name, [])

        # Without randomness, a run from the same initial point would repeat the first one, which is reused.
        is_deterministic = not setups[name].plan.needs_key
        if solver_runs and is_deterministic and _are_points_equal(starts[key_index], starts[0]):
            run = solver_runs[0]
        else:
            label = f"{name}, key {key_index + 1} of {len(starts)}"
            run = run_once(name, key_index, functools.partial(show_progress, finished_count, label))
        solver_runs.append(run)

        is_last = finished_count + 1 == len(schedule)
        ended_early = run.status.ending is Ending.INTERRUPTED or (not is_last and must_end())
        if ended_early:
            break
    return {name: tuple(solver_runs) for name, solver_runs in runs.items()}, ended_early


def _keep_best_of_groups(result: Race, groups: Sequence[Sequence[str]]) -> Race:
    """Keep, of each group of solvers that the user gave under one name, the one with the lowest median."""
    ranking = [row.name for row in result.table()]
    winners = set()
    for group in groups:
        started = [name for name in group if name in ranking]
        if started:
            winners.add(min(started, key=ranking.index))
    solutions = {name: runs for name, runs in result.solutions.items() if name in winners}
    return dataclasses.replace(result, solutions=solutions)


def _add_metrics(result: Race, metrics: Mapping[str, Callable[[PyTree], ArrayLike]]) -> Race:
    """Evaluate the user's metrics at the end of each run, and store them by solver and metric."""
    if not metrics:
        return result
    by_solver = {}
    for name, runs in result.solutions.items():
        by_run = [evaluate_user_metrics(metrics, run.x) for run in runs]
        by_solver[name] = {metric: tuple(values[metric] for values in by_run) for metric in metrics}
    return dataclasses.replace(result, metrics=by_solver)


def _default_solvers() -> dict[str, Solver]:
    """Return the default solver of `minimize`, and the common alternatives L-BFGS and Adam."""
    adam = {f"adam {rate:g}": optimizer(optax.adam, learning_rate=rate) for rate in (1e-1, 1e-2, 1e-3)}
    return {"trust region": trust_region(), "L-BFGS": optimizer(optax.lbfgs), **adam}


def _check_keys(keys: Sequence[int] | Array) -> tuple[int | Array, ...]:
    """Check that `keys` is a nonempty sequence of distinct seeds or keys, and return it as a tuple."""
    is_scalar_array = getattr(keys, "shape", None) == ()
    if isinstance(keys, str) or not hasattr(keys, "__len__") or is_scalar_array:
        raise InputError("keys", got=repr(keys), expected="a sequence of seeds or keys")
    if len(keys) == 0:
        raise InputError("keys", got="none", expected="at least one seed or key")

    earlier_keys: set[bytes] = set()
    for key in keys:
        key_bytes = np.asarray(jax.random.key_data(as_random_key(key, "the benchmark"))).tobytes()
        if key_bytes in earlier_keys:
            raise InputError("keys", got=f"{key} twice", expected="each key once")
        earlier_keys.add(key_bytes)
    return tuple(keys)


def _expand_solvers(solvers: Mapping[str, Solver | Sequence[Solver]]) -> tuple[dict[str, Solver], list[list[str]]]:
    """Expand each list of solvers into separately named solvers.

    A solver in a list is named after the settings in which it differs from the rest of the list. A single solver keeps
    its name. Any other entry raises an `InputError`.

    Return all solvers by name, and one list of names for each entry of `solvers`.
    """
    if not isinstance(solvers, Mapping):
        raise InputError("solvers", got=type(solvers).__name__, expected="a dictionary of solvers by name")

    expanded = {}
    groups = []
    for name, entry in solvers.items():
        if isinstance(entry, list | tuple) and entry and all(isinstance(solver, Solver) for solver in entry):
            group = {f"{name}, {label}": solver for label, solver in zip(label_solvers(entry), entry, strict=True)}
        else:
            group = {name: entry}
        expanded.update(group)
        groups.append(list(group))
    _check_solvers(expanded)
    return expanded, groups


def _check_solvers(solvers: Mapping[str, object]) -> None:
    """Raise an `InputError` unless there is at least one solver, each of this library and with text as its name."""
    if not solvers:
        raise InputError("solvers", got="none", expected="at least one solver")
    for name, solver in solvers.items():
        if not isinstance(name, str):
            raise InputError("solvers", got=f"the name {name!r}", expected="names as text")
        if not isinstance(solver, Solver):
            expected = "a fallline solver; wrap Optax ones in optimizer(...)"
            raise InputError(f"solvers[{name!r}]", got=type(solver).__name__, expected=expected)


def _choose_record_interval(setup: RunSetup, state: State, cost: float, minibatch_price: float) -> int:
    """Choose the number of steps between two records of a run with this budget `cost`.

    It is 1 if the solver computes the metrics itself. Otherwise it is that of `minimize`, or less if the budget would
    end before there are enough records for a curve.
    """
    if state_has_metrics(setup.problem, state):
        return 1
    default_interval = int(setup.settings.every)
    if default_interval == 1 or minibatch_price == 0:
        return default_interval
    max_interval = int(cost / (_MIN_RECORDS * minibatch_price))
    return max(1, min(default_interval, max_interval))


def _are_points_equal(first: PyTree, second: PyTree) -> bool:
    """Return whether two initial points have equal arrays."""
    if first is second:
        return True
    first_leaves = jax.tree.leaves(inputs.split_parameters(first)[0])
    second_leaves = jax.tree.leaves(inputs.split_parameters(second)[0])
    return all(np.array_equal(a, b) for a, b in zip(first_leaves, second_leaves, strict=True))
