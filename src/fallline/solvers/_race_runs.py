"""One run of a race: a solver with a key, in the plain loop of PyTorch or else in the compiled loop."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.algorithms.optimizer import Optimizer
from ..core.algorithms.solver import Solver, State, get_algorithm_ids
from ..core.arrays import inputs
from ..core.errors import InputError, check_count, summarize_error
from ..core.models.tensors import is_torch_module
from ..core.objectives.host_calls import reraising_callback_errors
from ..core.objectives.problem import FiniteSum, Problem
from ..core.objectives.stream import Stream
from ..core.results.calls import Calls, complete_oracle_costs
from ..core.results.result import suppress_divergence_warnings
from ..core.results.solution import Solution
from ..core.running.setup import RunSetup, parse_stopping_rules, prepare_run, state_shapes
from ..core.running.stopping import OwnBudget, StoppingRule
from ..core.running.sweep import minibatch_fraction
from ..parts.workers import values_agree
from ._race_batches import Batches
from ._race_compiled import CompiledRun, choose_record_interval, rebuild_point
from ._race_grids import Entry, expand_solvers
from ._race_models import ModelInJax, ModelInTorch, Parameters
from ._race_optimizer import AnyTorchSolver, TorchRun, TorchSolver, wrap_optax
from ._race_records import METRIC_PREFIX, FinishedRun, Metric, Recorder, Reporter, Terms, evaluate_metrics
from ._race_start import Start, convert_start, find_torch_problem

_BUDGET_ROUNDING = 3e-7  # Without it, the fractions of an epoch could add up to just below 1 in float32.
_EPSILON = float(np.finfo(np.float32).eps)  # Even a run in 64 bits may compute its loss or a metric in 32.


class Task(NamedTuple):
    """The run of the solver `name` with the key and the initial point of this index."""

    name: str
    key_index: int


class RaceArguments(NamedTuple):
    """The arguments of `race` that decide its runs, with an initial point for each key."""

    problem: Problem | Callable[..., PyTree]
    points: Sequence[PyTree]
    keys: Sequence[Array]
    solvers: Mapping[str, Entry | Sequence[Entry]]
    args: tuple
    has_aux: bool
    cost: float
    weights: Mapping[str, float]
    steps: int
    stop: StoppingRule | None
    metrics: Mapping[str, Metric]


class RaceRunner:
    """Takes the runs of a race. `grids` has the solvers of each entry by name, and `solvers` has all of them."""

    def __init__(self, arguments: RaceArguments):
        """Prepare all solvers before the first one runs, so that no run is lost to a bad argument."""
        self.arguments = arguments
        self._starts: dict[int, Start] = {}  # These two go by the identity of the initial point.
        self._initial_metrics: dict[int, dict[str, float]] = {}
        self._setups: dict[str, RunSetup] = {}
        self._torch_solvers: dict[str, tuple[TorchSolver, bool]] = {}  # with whether their gradients keep a graph
        self._states: dict[str, State] = {}  # of the compiled solvers, with shapes in the place of arrays
        self._get_template = functools.lru_cache(1)(self._open_model)  # A model that is never trained.
        check_count("steps", arguments.steps, 0)

        x0 = arguments.points[0]
        torch_problem = find_torch_problem(arguments.problem, x0, arguments.args, arguments.has_aux)
        self.batches = None if torch_problem is None else Batches(torch_problem, x0, arguments.steps)
        with self._keep_precision():
            self.grids = expand_solvers(arguments.solvers, lambda: self._parameters)
            self.solvers = {name: solver for grid in self.grids.values() for name, solver in grid.items()}
            if self.batches is None:
                problem = self._prepare(next(iter(self.solvers.values())), 0).problem
                self.is_random = problem.random
                self.batch_fraction = minibatch_fraction(problem)
            else:
                problem = self.batches.problem
                self.is_random = self.batches.is_random
                self.batch_fraction = 1 / self.batches.per_epoch
                inputs.check_finite("data", problem.data if isinstance(problem, FiniteSum) else None)
            self.measure = problem.measures[0]
            self.weights = complete_oracle_costs(arguments.weights, problem.prices)
            self._terms = self._make_terms(problem)

            for name in self.solvers:
                self._choose_loop(name)
            self._make_recorder(Task(next(iter(self.solvers)), 0))  # It tries the metrics.

    def _make_terms(self, problem: Problem) -> Terms:
        arguments = self.arguments
        prices = oracle_prices(self.weights, self.batch_fraction)
        budget = OwnBudget(arguments.cost * (1 - _BUDGET_ROUNDING * (self.batch_fraction != 1)), prices)
        self._stop = budget if arguments.stop is None else arguments.stop | budget
        rules = parse_stopping_rules(self._stop, None, problem.measures, problem.lower_bound, problem.label)
        return Terms(
            arguments.cost, arguments.steps, prices, rules, problem.lower_bound, self.batch_fraction, arguments.metrics
        )

    def _keep_precision(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which a module of 64 bits keeps them in JAX, whatever JAX is set to."""
        leaves = jax.tree.leaves(self.arguments.points[0])
        tensors = [tensor for leaf in leaves for tensor in (leaf.parameters() if is_torch_module(leaf) else [leaf])]
        has_float64 = any(str(getattr(tensor, "dtype", "")) == "torch.float64" for tensor in tensors)
        is_in_torch = self.batches is not None or any(map(is_torch_module, leaves))
        return jax.enable_x64(True) if has_float64 and is_in_torch else contextlib.nullcontext()

    def _get_start(self, key_index: int) -> Start:
        arguments = self.arguments
        point = arguments.points[key_index]
        if id(point) not in self._starts:
            self._starts[id(point)] = convert_start(arguments.problem, point, arguments.args, arguments.has_aux)
        return self._starts[id(point)]

    def _prepare(self, solver: Solver, key_index: int, stop: StoppingRule | None = None, **options: PyTree) -> RunSetup:
        problem, x0, args, has_aux, *_ = self._get_start(key_index)
        record = getattr(problem, "measures", None) if solver.is_private else None  # A race compares exact values.
        options = {"steps": self.arguments.steps, "record": record, "every": None} | options
        return prepare_run(problem, x0, solver, args, has_aux, stop=stop, key=self.arguments.keys[key_index], **options)

    def _open_model(self, key_index: int) -> ModelInTorch | ModelInJax:
        """Return a new copy of an initial point, for an optimizer of PyTorch."""
        point = self.arguments.points[key_index]
        if self.batches is None:
            return ModelInJax(self._prepare(AnyTorchSolver(), key_index), point, self._get_start(key_index).export)
        return ModelInTorch(self.batches, point, self.arguments.keys[key_index])

    @functools.cached_property
    def _parameters(self) -> Parameters:
        """Those on which the factories of optimizers are tried."""
        model = self._get_template(0)
        if isinstance(model, ModelInTorch):
            model.check_loss()
        return model.parameters

    def _choose_loop(self, name: str) -> None:
        """Let a solver join the loop in PyTorch if it can take a step there, and else prepare its compiled run."""
        solver = self.solvers[name]
        is_module = is_torch_module(self.arguments.points[0])
        if isinstance(solver, TorchSolver):
            self._torch_solvers[name] = solver, self._needs_graph(solver)
            return

        reason = "it is no optimizer(...), or the point is not one module"
        if self.batches is not None and is_module and type(solver) is Optimizer:
            parameters = self._parameters
            try:
                wrapped = TorchSolver(functools.partial(wrap_optax, solver), parameters)
                self._torch_solvers[name] = wrapped, self._needs_graph(wrapped)
                return
            except Exception as error:  # Such as a line search, which needs the loss as a function in JAX.
                reason = f"its step fails with {summarize_error(error)}"
        if isinstance(self.arguments.problem, Stream):
            expected = f"an optimizer of PyTorch or Optax for a Stream, but {reason}; a FiniteSum takes all solvers"
            raise InputError(f"solvers[{name!r}]", got=solver.name, expected=expected)
        if is_module and (getattr(solver, "needs_layers", False) or getattr(solver, "needs_input_gradients", False)):
            got = "a method that needs the layers of a PyTorch module, or the gradients of its inputs"
            raise InputError(f"solvers[{name!r}]", got, expected="another method; `federated.train` runs this one")
        self._setups[name] = self._prepare(solver, 0, self._stop)
        self._states[name] = state_shapes(self._setups[name])

    def _needs_graph(self, solver: TorchSolver) -> bool:
        """Try a step, and tell whether it works only with gradients that can be differentiated, as for Newton's."""

        def rehearse(keeps_graph: bool) -> bool:
            recorder = Recorder(self._terms, {}, takes_one_batch=True)
            TorchRun(solver, self._open_model(0), recorder, keeps_graph=keeps_graph).rehearse()
            return keeps_graph

        try:
            return rehearse(False)
        except (InputError, RuntimeError) as error:
            with contextlib.suppress(InputError, RuntimeError):
                return rehearse(True)
            raise error

    def _make_recorder(self, task: Task, steps: int | None = None) -> Recorder:
        point = self.arguments.points[task.key_index]
        if id(point) not in self._initial_metrics and self.arguments.metrics:
            start = point
            if self.batches is None:
                setup = self._prepare(self.solvers[task.name], task.key_index)
                start = self._get_start(task.key_index).export(setup.rebuild(setup.x))
            self._initial_metrics[id(point)] = evaluate_metrics(self.arguments.metrics, start)
        terms = self._terms if steps is None else self._terms._replace(steps=steps)
        takes_one_batch = self.is_random and isinstance(self.solvers[task.name], TorchSolver | Optimizer)
        return Recorder(terms, self._initial_metrics.get(id(point), {}), takes_one_batch=takes_one_batch)

    def run(self, task: Task, report: Reporter, steps: int | None = None) -> FinishedRun:
        """Run one solver with one key until it has spent the budget, or taken these `steps`."""
        with self._keep_precision(), reraising_callback_errors(), suppress_divergence_warnings():
            recorder = self._make_recorder(task, steps)
            solver = self.solvers[task.name]
            if task.name not in self._torch_solvers:
                start = self._get_start(task.key_index)
                setup = self._prepare_compiled(task, recorder.terms.steps)
                solution, trace = CompiledRun(setup, recorder, start.export).run(report)
                warnings = solution.warnings + start.collect_warnings()
                return FinishedRun(dataclasses.replace(solution, warnings=warnings), trace)

            torch_solver, keeps_graph = self._torch_solvers[task.name]
            model = self._open_model(task.key_index)
            solution, trace = TorchRun(torch_solver, model, recorder, keeps_graph=keeps_graph).run(report)
            status = solution.status
            if torch_solver is not solver:  # One of Optax keeps its name.
                status = dataclasses.replace(status, solver=solver.name, algorithm_ids=get_algorithm_ids(solver))
            return FinishedRun(dataclasses.replace(solution, status=status), trace)

    def _prepare_compiled(self, task: Task, steps: int) -> RunSetup:
        first_setup = self._setups[task.name]
        state = self._states[task.name]
        num_batches = self.arguments.cost / (self._terms.prices["minibatch"] or math.nan)
        is_in_jax = not self._get_start(task.key_index).is_bridged
        every = choose_record_interval(first_setup, state, num_batches, is_in_jax=is_in_jax)
        record = (*first_setup.problem.measures, *(f"calls.{oracle}" for oracle in state.calls.counts))
        setup = self._prepare(
            self.solvers[task.name], task.key_index, self._stop, steps=steps, record=record, every=every
        )
        return dataclasses.replace(setup, plan=dataclasses.replace(setup.plan, visits_epochs=self.is_random))

    def make_state_template(self, task: Task) -> State:
        """Return a state with the structure that the one of this run has."""
        if task.name in self._states:
            return self._states[task.name]
        with self._keep_precision():
            return State(self._get_template(task.key_index).read(), Calls())

    def find_other_start(self, task: Task, run: FinishedRun, *, with_metrics: bool) -> str | None:
        """Name a column in which the first record of a run from elsewhere differs from what it would be here."""

        def measure(column: str) -> float:
            self._initial_metrics.clear()  # A repetition must show the noise of a metric.
            return self.run(task, lambda *_: False, steps=0).trace[column][0]

        start = self.run(task, lambda *_: False, steps=0).trace
        metrics = [METRIC_PREFIX + name for name in self.arguments.metrics if with_metrics]
        for column in (self.measure, *metrics):
            value = run.trace[column][0]
            if value != start[column][0] and not values_agree(value, functools.partial(measure, column), _EPSILON):
                return column
        return None

    def export(self, task: Task, solution: Solution) -> Solution:
        """Give a solution its point in the user's form."""
        with self._keep_precision(), reraising_callback_errors():
            model = self._get_template(task.key_index) if task.name in self._torch_solvers else None
            if isinstance(model, ModelInTorch):
                return dataclasses.replace(solution, x=model.export(solution.state.x))
            x = solution.x
            if x is None:
                setup = self._prepare(self.solvers[task.name], task.key_index)
                x = rebuild_point(setup, jax.tree.map(jnp.asarray, solution.state.x))
            return dataclasses.replace(solution, x=self._get_start(task.key_index).export(x))

    def find_equal_task(self, task: Task, first_key_index: int) -> Task:
        """Return the solver's first task if this one would repeat it, for lack of randomness. Else return this one."""
        if task.name not in self._setups or self._setups[task.name].plan.needs_key:
            return task
        first, second = self._get_start(first_key_index), self._get_start(task.key_index)
        leaves = [jax.tree.leaves(inputs.split_parameters(start.x0)[0]) for start in (first, second)]
        is_equal = first.problem is second.problem and all(map(np.array_equal, *leaves))
        return Task(task.name, first_key_index) if is_equal else task


def oracle_prices(weights: Mapping[str, float], minibatch_fraction: float) -> dict[str, float]:
    """Return the cost of one call of each oracle. That of a minibatch is scaled by its fraction of the data."""
    return {**weights, "minibatch": weights["minibatch"] * minibatch_fraction}
