"""An optimizer of `torch.optim` in a race.

It may keep its state anywhere, so its steps run in Python. Its gradients come from the oracles that the other solvers
call, with the same keys, so that all see the same batches and dropout.
"""

from __future__ import annotations

import functools
import inspect
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypeGuard, cast

import equinox as eqx
import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.algorithms.solver import ONE_GRADIENT_CALL, ONE_MINIBATCH_CALL, Solver, State
from ..core.compilation._bounded_jit import BoundedCacheJit
from ..core.errors import InputError, summarize_error
from ..core.models.tensors import Tensor, import_torch
from ..core.objectives.model_state import has_running_statistics
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.results.result import warn_if_diverged
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running.progress import compile_clock
from ..core.running.setup import RunSetup
from ..core.running.stopping import RunObservation
from ..core.tracing.program import StaticPart
from ._race_parameters import HostParameters
from ._race_start import Start, seeding_torch

if TYPE_CHECKING:
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.optim.lr_scheduler import LRScheduler  # pyright: ignore[reportMissingImports]

TorchFactory = Callable[[list[Tensor]], "Optimizer | LRScheduler | Sequence[Optimizer | LRScheduler]"]
Reporter = Callable[[int, Mapping[str, PyTree]], bool]  # shows a step and its measures; true ends the run

# A scheduler overwrites a group's rate, and keeps the user's in the first of these that it has.
_SCHEDULED_RATE_NAMES = ("max_lr", "initial_lr")


def is_torch_factory(entry: object) -> TypeGuard[TorchFactory]:
    """Tell whether an entry of a race may be a function that makes an optimizer of PyTorch."""
    return callable(entry) and "torch" in sys.modules


class TorchSolver(Solver):
    """Stands for a `factory` of optimizers while a race is prepared. `TorchRun` takes the steps."""

    random: ClassVar[bool] = True  # An optimizer may draw from PyTorch's generator.

    factory: TorchFactory = eqx.field(static=True)
    settings: dict[str, object] = eqx.field(static=True)

    def __init__(self, factory: TorchFactory, parameters: list[Tensor]):
        """Try the factory on `parameters` like those of the runs, and read its settings, which label a grid."""
        self.factory = factory
        self.settings = {}
        with seeding_torch(jax.random.key(0)):
            optimizers, _ = self.make(parameters)
        groups = [group for optimizer in optimizers for group in optimizer.param_groups if group["params"]]
        self.settings = {f"group {index}": _read_settings(group) for index, group in enumerate(groups)}

    def make(self, parameters: list[Tensor]) -> tuple[list[Optimizer], list[LRScheduler]]:
        """Make the optimizers of these parameters, and their schedulers."""
        optim = import_torch().optim
        expected = "a fallline solver, or a function from parameters to optimizers of PyTorch or to their schedulers"
        try:
            parts = jax.tree.leaves(self.factory(list(parameters)), is_leaf=lambda part: part is None)
        except Exception as error:
            raise InputError("solvers", f"a function that fails with {summarize_error(error)}", expected) from error

        for part in parts:
            if isinstance(part, optim.lr_scheduler.ReduceLROnPlateau):
                raise InputError("solvers", "ReduceLROnPlateau, which needs a metric", "a scheduler that counts steps")
            if not isinstance(part, optim.Optimizer | optim.lr_scheduler.LRScheduler):
                raise InputError("solvers", f"a function that returns {type(part).__name__}", expected)
        schedulers = [part for part in parts if not isinstance(part, optim.Optimizer)]
        optimizers = list(dict.fromkeys(part.optimizer if part in schedulers else part for part in parts))

        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        if {id(p) for group in groups for p in group["params"]}.isdisjoint(map(id, parameters)):
            raise InputError("solvers", "a function that does not use the parameters that it is given", expected)
        return optimizers, schedulers

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> State:
        return State(x, Calls())


def _read_settings(group: Mapping[str, object]) -> dict[str, object]:
    """Return the settings of a group of parameters as the user has chosen them."""
    scheduled_rates = [group[name] for name in _SCHEDULED_RATE_NAMES if name in group]
    settings = {
        name: value for name, value in group.items() if name not in ("params", "min_lr", *_SCHEDULED_RATE_NAMES)
    }
    return settings | {"lr": scheduled_rates[0]} if scheduled_rates else settings


class _Evaluation(NamedTuple):
    """The `loss` at the point `x`, and the `gradients` of the parameters in their order."""

    x: PyTree
    loss: Array
    gradients: list[Tensor | None]


class TorchRun:
    """One run of a `TorchSolver` from a `start`, on copies of the parameters on the host."""

    def __init__(self, solver: TorchSolver, setup: RunSetup, start: Start):
        if has_running_statistics(setup.rebuild):
            expected = "solvers of fallline, since this problem has running statistics"
            raise InputError("solvers", got="an optimizer of PyTorch", expected=expected)
        self._setup = setup
        self._key = cast(Array, setup.settings.key)
        self._problem_leaves, self._static = StaticPart.split(setup.problem)
        self._parameters = HostParameters(setup.x, start.original, start.model)
        self._step = 0
        self._calls = Calls()
        self._rule_states = [rule.init() for rule in setup.settings.rules]
        self._last_evaluation: _Evaluation | None = None
        self._has_called_closure = False  # in the current step
        with seeding_torch(jax.random.fold_in(self._key, 0)):
            self._optimizers, self._schedulers = solver.make(self._parameters.in_order)
        self._set_mode("train")

    def _set_mode(self, mode: str) -> None:
        """Call "train" or "eval" of the optimizers that train at one point and evaluate at another."""
        for optimizer in self._optimizers:
            if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
                getattr(optimizer, mode)()

    def _read_point(self) -> PyTree:
        """Return the point that the optimizers offer for evaluation."""
        training_point = self._parameters.read()
        self._set_mode("eval")
        point = self._parameters.read()
        self._set_mode("train")
        self._parameters.write(training_point)  # The way back has rounding errors, so records would change the run.
        return point

    def _is_at_last_evaluation(self) -> bool:
        last = self._last_evaluation
        return last is not None and jax.tree.all(jax.tree.map(np.array_equal, self._parameters.read(), last.x))

    def _evaluate(self) -> _Evaluation:
        """Evaluate the current point. Asking again for the same point and batch costs nothing."""
        if self._last_evaluation is None or not self._is_at_last_evaluation():
            x = self._parameters.read()
            self._parameters.forget_backward_passes()
            loss, gradient = _evaluate(self._problem_leaves, x, self._key, self._step, static=self._static)
            gradients = self._parameters.as_autograd_gives(jax.block_until_ready(gradient))
            self._last_evaluation = _Evaluation(x, loss, gradients)
            self._calls += ONE_MINIBATCH_CALL if self._setup.problem.random else ONE_GRADIENT_CALL
        return self._last_evaluation

    def _set_gradients(self) -> None:
        for parameter, gradient in zip(self._parameters.in_order, self._evaluate().gradients, strict=True):
            parameter.grad = None if gradient is None else gradient.clone()

    def _closure(self) -> Tensor:
        """Set the gradients and return the loss.

        Most optimizers call a closure once, for the gradients that a plain loop computes before `step()`. That call
        must keep what has been done since, such as a clipping before the step of a base class.
        """
        caller = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
        needs_no_closure = caller.startswith("torch.optim.") and caller != "torch.optim.lbfgs"
        has_gradients = any(p.grad is not None and p.grad.any() for p in self._parameters.in_order)
        is_first_request = has_gradients and not self._has_called_closure
        self._has_called_closure = True
        if not (is_first_request and (needs_no_closure or self._is_at_last_evaluation())):
            self._set_gradients()
        return import_torch().tensor(np.asarray(cast(_Evaluation, self._last_evaluation).loss))

    def _takes_closure(self, optimizer: Optimizer) -> bool:
        """Whether `step` gets a closure. Several optimizers share one gradient, unless one cannot do without it."""
        _, *arguments = inspect.signature(type(optimizer).step).parameters.values()
        if not arguments:
            return False
        is_required = arguments[0].name == "closure" and arguments[0].default is inspect.Parameter.empty
        return is_required or len(self._optimizers) == 1

    def _take_step(self) -> None:
        self._step += 1
        if self._setup.problem.random:
            self._last_evaluation = None
        self._set_gradients()
        first_evaluation = self._last_evaluation

        self._has_called_closure = False
        for optimizer in self._optimizers:
            optimizer.step(*([self._closure] if self._takes_closure(optimizer) else []))
        for scheduler in self._schedulers:
            scheduler.step()

        # A plain loop also pays for a step that does not move. If it were free, the budget would never end the run.
        if self._last_evaluation is first_evaluation and self._is_at_last_evaluation():
            self._last_evaluation = None

    def _measure(self, x: PyTree) -> dict[str, np.ndarray]:
        if not self._setup.problem.random:
            self._evaluate()  # The other solvers also pay for the gradient at a point before it counts.
        return jax.tree.map(np.asarray, _measure(self._problem_leaves, x, static=self._static))

    def _observe(self, measures: dict[str, np.ndarray], seconds: PyTree) -> RunObservation:
        problem = self._setup.problem
        return RunObservation(measures, problem.lower_bound, self._calls, self._calls, problem.prices, seconds)

    def _is_over_budget(self) -> bool:
        return any(rule(self._observe({}, 0.0), ())[0] for rule in self._setup.settings.rules if rule.counts_calls)

    def _find_met_rule(self, measures: dict[str, np.ndarray], seconds: float) -> int:
        for index, rule in enumerate(self._setup.settings.rules):
            is_met, self._rule_states[index] = rule(self._observe(measures, seconds), self._rule_states[index])
            if is_met:
                return index
        return NO_STOPPING_RULE

    def run(self, report: Reporter) -> Solution:
        """Take steps until the run ends. A divergence returns the last record's point."""
        setup = self._setup
        start_time = time.perf_counter()
        compile_seconds_before = compile_clock.seconds
        x = self._read_point()
        measures = self._measure(x)
        records = [self._make_record(measures)]
        rule_index = self._find_met_rule(measures, 0.0)
        ending = Ending.STEP_LIMIT

        with seeding_torch(jax.random.fold_in(self._key, 1)):
            while rule_index == NO_STOPPING_RULE and self._step < setup.steps:
                self._take_step()
                is_interrupted = report(self._step, measures)
                is_last = is_interrupted or self._step == setup.steps or self._is_over_budget()
                if self._step % setup.settings.every and not is_last:
                    continue
                trial = self._read_point()
                trial_measures = self._measure(trial)
                if not np.isfinite(list(trial_measures.values())).all():
                    ending = Ending.DIVERGED
                    break
                x, measures = trial, trial_measures
                records.append(self._make_record(measures))
                if is_interrupted:
                    ending = Ending.INTERRUPTED
                    break
                rule_index = self._find_met_rule(measures, time.perf_counter() - start_time)

        if rule_index != NO_STOPPING_RULE:
            ending = Ending.CONVERGED if setup.settings.rules[rule_index].converges else Ending.BUDGET
        steps = np.int32(self._step)
        name = " and ".join(type(optimizer).__name__ for optimizer in self._optimizers)
        status = Status(np.int32(ending), steps, np.int32(rule_index), setup.rule_descriptions, name)
        warn_if_diverged(status)
        return Solution(
            x=setup.rebuild(x),
            measures=measures,
            status=status,
            steps=steps,
            history={name: np.array([record[name] for record in records]) for name in records[0]},
            calls=self._calls,
            seconds=time.perf_counter() - start_time,
            compile_seconds=compile_clock.seconds - compile_seconds_before,
            state=State(x, self._calls),
        )

    def _make_record(self, measures: dict[str, np.ndarray]) -> dict[str, object]:
        return {"step": self._step, **measures, **{f"calls.{name}": n for name, n in self._calls.counts.items()}}


@functools.partial(BoundedCacheJit, static=("static",))
def _evaluate(leaves: list[PyTree], x: PyTree, key: Array, step: int, *, static: StaticPart) -> tuple[Array, PyTree]:
    problem = static.join(leaves)
    return problem.minibatch(x, jax.random.fold_in(key, step)) if problem.random else problem.value_and_gradient(x)


@functools.partial(BoundedCacheJit, static=("static",))
def _measure(leaves: list[PyTree], x: PyTree, *, static: StaticPart) -> dict[str, Array]:
    return static.join(leaves).measure(x)
