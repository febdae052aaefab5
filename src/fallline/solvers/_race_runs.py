"""The runs of a race: each solver with each key, until it has spent the budget."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence

import jax
import numpy as np
from jaxtyping import Array, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import Solver, State
from ..core.arrays import inputs
from ..core.errors import InputError
from ..core.models.tensors import is_torch_module, without_tensors
from ..core.models.torch_state import preserving_module
from ..core.results.calls import complete_oracle_costs
from ..core.results.records import format_metrics
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running import loop
from ..core.running.chunk import state_has_metrics
from ..core.running.progress import ProgressBar
from ..core.running.setup import RunSetup, prepare_run, state_shapes
from ..core.running.stopping import OwnBudget, StoppingRule
from ..core.running.sweep import evaluate_user_metrics, minibatch_fraction
from ._race_optimizer import Reporter, TorchRun, TorchSolver
from ._race_start import Start

Metric = Callable[[PyTree], ArrayLike]

_MIN_RECORDS = 20  # of a run over minibatches, if that is more than one for each pass over the data
_MAX_RECORDS_PER_PASS = 2  # Each record is a pass over the data too.
_MAX_CHEAP_ENTRIES = 10_000  # of data in JAX, over which a pass takes microseconds


class RaceRunner:
    """Runs solvers from `starts` with the `keys` of the same indices. The other arguments are those of `race`."""

    def __init__(
        self,
        solvers: Mapping[str, Solver],
        starts: Sequence[Start],
        keys: Sequence[Array],
        cost: float,
        weights: Mapping[str, float],
        steps: int,
        stop: StoppingRule | None,
        bar: ProgressBar,
    ):
        """Prepare all solvers before the first one runs, so that bad arguments raise before anything is compiled."""
        for name, solver in solvers.items():
            looks_inside = getattr(solver, "needs_layers", False) or getattr(solver, "needs_input_gradients", False)
            if looks_inside and is_torch_module(starts[0].original):
                got = "a method that needs the layers of a PyTorch module, or the gradients of its inputs"
                raise InputError(f"solvers[{name!r}]", got, expected="another method; `federated.train` runs this one")

        self._solvers = solvers
        self._starts = starts
        self._keys = keys
        self._steps = steps
        self._bar = bar
        self._finished_count = 0
        self._setups = {name: self._prepare(solver, 0, stop, None) for name, solver in solvers.items()}
        self._states = {name: state_shapes(setup) for name, setup in self._setups.items()}
        for name, solver in solvers.items():
            if isinstance(solver, TorchSolver):
                TorchRun(solver, self._setups[name], starts[0])

        first_setup = next(iter(self._setups.values()))
        self.initial_point = starts[0].export(first_setup.rebuild(first_setup.x))
        self.measures = first_setup.problem.measures
        self.batch_fraction = minibatch_fraction(first_setup.problem)
        self.weights = complete_oracle_costs(weights, first_setup.problem.prices)
        self._budget = OwnBudget(cost, oracle_prices(self.weights, self.batch_fraction))
        self._stop = self._budget if stop is None else stop | self._budget

    def _prepare(self, solver: Solver, key_index: int, stop: StoppingRule | None, every: int | None) -> RunSetup:
        _, problem, x0, args, has_aux, *_ = self._starts[key_index]
        record = getattr(problem, "measures", None) if solver.is_private else None  # A race compares exact values.
        return prepare_run(problem, x0, solver, args, has_aux, self._steps, stop, self._keys[key_index], record, every)

    def run_all(
        self, names: Iterable[str], key_indices: range, must_end: Callable[[], bool]
    ) -> tuple[dict[str, tuple[Solution, ...]], bool]:
        """Run these solvers with these keys. Return each solver's runs, and whether `must_end()` has cut them short.

        All solvers run with one key before the next key is used, so that an interrupted race still compares them.
        """
        runs: dict[str, list[Solution]] = {}
        schedule = list(itertools.product(key_indices, names))
        ended_early = False

        def report(label: str, step: int, measures: Mapping[str, PyTree]) -> bool:
            self._bar.update(self._finished_count, f"{label}: step {step}, {format_metrics(measures)}")
            return must_end()

        for key_index, name in schedule:
            solver_runs = runs.setdefault(name, [])

            # Without randomness, a run from the same start would repeat the first one, which is reused.
            is_deterministic = not self._setups[name].plan.needs_key
            if solver_runs and is_deterministic and _are_equal(self._starts[key_index], self._starts[key_indices[0]]):
                run = solver_runs[0]
            else:
                label = f"{name}, key {len(solver_runs) + 1} of {len(key_indices)}"
                run = self._run(name, key_index, functools.partial(report, label))
                start = self._starts[key_index]
                run = dataclasses.replace(run, x=start.export(run.x), warnings=run.warnings + start.collect_warnings())
            solver_runs.append(run)
            self._finished_count += 1

            is_last = (key_index, name) == schedule[-1]
            ended_early = run.status.ending is Ending.INTERRUPTED or (not is_last and must_end())
            if ended_early:
                break
        return {name: tuple(solver_runs) for name, solver_runs in runs.items()}, ended_early

    def _run(self, name: str, key_index: int, report: Reporter) -> Solution:
        """Run one solver with one key until it has spent the budget, recording its calls."""
        solver = self._solvers[name]
        start = self._starts[key_index]
        state = self._states[name]
        minibatch_price = self._budget.weights["minibatch"]
        every = _choose_record_interval(self._setups[name], start, state, self._budget.cost, minibatch_price)
        if isinstance(solver, TorchSolver):
            return TorchRun(solver, self._prepare(solver, key_index, self._stop, every), start).run(report)
        return loop.run(
            start.problem,
            start.x0,
            solver,
            args=start.args,
            has_aux=start.has_aux,
            steps=self._steps,
            stop=self._stop,
            key=self._keys[key_index],
            record=(*self.measures, *(f"calls.{oracle}" for oracle in state.calls.counts)),
            every=every,
            callback=lambda progress: report(progress.step, progress.measures),
            progress=False,
        )


def evaluate_metrics(metrics: Mapping[str, Metric], point: PyTree) -> dict[str, float]:
    """Evaluate the user's metrics at a point, whose PyTorch modules are in evaluation mode meanwhile."""
    with contextlib.ExitStack() as undo:
        for module in filter(is_torch_module, jax.tree.leaves(point)):
            undo.enter_context(preserving_module(module, in_eval_mode=True))
        detached = {name: lambda x, metric=metric: without_tensors(metric(x)) for name, metric in metrics.items()}
        return evaluate_user_metrics(detached, point)


def oracle_prices(weights: Mapping[str, float], minibatch_fraction: float) -> dict[str, float]:
    """Return the cost of one call of each oracle. That of a minibatch is scaled by its fraction of the data."""
    return {**weights, "minibatch": weights["minibatch"] * minibatch_fraction}


def _choose_record_interval(setup: RunSetup, start: Start, state: State, cost: float, minibatch_price: float) -> int:
    """Choose the number of steps between two records of a run with this budget `cost`.

    It is 1 if the solver computes the metrics itself. Otherwise it is that of `minimize`, or less if the budget would
    end before there are enough records for a curve, as far as these cost at most twice the training.
    """
    if state_has_metrics(setup.problem, state):
        return 1
    default_interval = int(setup.settings.every)
    if default_interval == 1 or minibatch_price == 0:
        return default_interval
    batches_per_step = getattr(setup.solver, "local_steps", None) or 1  # A step may be a federated round.
    num_steps = cost / (batches_per_step * minibatch_price)
    is_in_jax = start.x0 is start.original
    if is_in_jax and sum(map(np.size, jax.tree.leaves(setup.problem))) <= _MAX_CHEAP_ENTRIES:
        return max(1, min(default_interval, int(num_steps / _MIN_RECORDS)))

    # The first and the last point are recorded in any case.
    num_passes = cost / minibatch_price * minibatch_fraction(setup.problem)
    affordable_intervals = max(1, round(_MAX_RECORDS_PER_PASS * num_passes) - 2)
    affordable_interval = math.ceil(num_steps / affordable_intervals)
    return max(affordable_interval, min(default_interval, int(num_steps / _MIN_RECORDS)))


def _are_equal(first: Start, second: Start) -> bool:
    """Return whether two starts have the same problem, and initial points with equal arrays."""
    if first.problem is not second.problem or first is second:
        return first is second
    first_leaves = jax.tree.leaves(inputs.split_parameters(first.x0)[0])
    second_leaves = jax.tree.leaves(inputs.split_parameters(second.x0)[0])
    return all(np.array_equal(a, b) for a, b in zip(first_leaves, second_leaves, strict=True))
