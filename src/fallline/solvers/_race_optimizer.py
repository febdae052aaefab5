"""The optimizers of PyTorch in a race, and those of Optax that join them in one plain training loop."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import inspect
import math
import sys
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple, TypeGuard

import equinox as eqx
import jax
import numpy as np
import optax

from ..core.algorithms import optimizer as optax_solvers
from ..core.algorithms.solver import Solver, State
from ..core.errors import InputError, join_first_names, summarize_error
from ..core.models.tensors import Tensor, import_torch
from ..core.models.torch_random import preserving_random_state
from ..core.results.calls import Calls
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running.progress import compile_clock
from ._race_models import ModelInJax, ModelInTorch, Parameters
from ._race_records import FinishedRun, Recorder, Reporter, to_columns, using_copies

if TYPE_CHECKING:
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.optim.lr_scheduler import LRScheduler  # pyright: ignore[reportMissingImports]

TorchFactory = Callable[[Parameters], "Optimizer | LRScheduler | Sequence[Optimizer | LRScheduler]"]

# A scheduler overwrites a group's rate, and keeps the user's in the first of these that it has.
_SCHEDULED_RATE_NAMES = ("max_lr", "initial_lr")

_REPORT_SECONDS = 0.05  # between two checks for Ctrl-C
_MAX_NAMES_SHOWN = 3  # in a warning
_HVP_MINIBATCHES = 2  # the cost of a Hessian-vector product on a minibatch, as for Optax's optimizers


def is_torch_factory(entry: object) -> TypeGuard[TorchFactory]:
    """Tell whether an entry of a race may be a function that makes an optimizer of PyTorch."""
    return callable(entry) and "torch" in sys.modules


class AnyTorchSolver(Solver):
    """Stands for an optimizer of PyTorch while a race is prepared. `TorchRun` takes the steps."""

    random: ClassVar[bool] = True  # An optimizer may draw from PyTorch's generator.

    @property
    def name(self) -> str:
        return "an optimizer of PyTorch"


class TorchSolver(AnyTorchSolver):
    """A `factory` of optimizers, with the `settings` of their groups."""

    factory: TorchFactory = eqx.field(static=True)
    settings: dict[str, object] = eqx.field(static=True)

    def __init__(self, factory: TorchFactory, parameters: Parameters):
        """Try the factory on `parameters` like those of the runs, and read its settings, which label a grid."""
        self.factory = factory
        with preserving_random_state(0):
            optimizers, _ = self.make(parameters)
        groups = [group for optimizer in optimizers for group in optimizer.param_groups if group["params"]]
        self.settings = {f"group {index}": _read_settings(group) for index, group in enumerate(groups)}

    def make(self, parameters: Parameters) -> tuple[list[Optimizer], list[LRScheduler]]:
        """Make the optimizers of these parameters, and their schedulers."""
        optim = import_torch().optim
        expected = "a fallline solver, or a function from parameters to optimizers of PyTorch or to their schedulers"
        try:
            result = self.factory(Parameters(parameters.named_parameters()))  # It may change the list that it gets.
        except Exception as error:
            raise InputError("solvers", f"a function that fails with {summarize_error(error)}", expected) from error

        parts = jax.tree.leaves(result, is_leaf=lambda part: part is None)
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


def _read_settings(group: Mapping[str, object]) -> dict[str, object]:
    """Return the settings of a group of parameters as the user has chosen them."""
    scheduled_rates = [group[name] for name in _SCHEDULED_RATE_NAMES if name in group]
    settings = {
        name: value for name, value in group.items() if name not in ("params", "min_lr", *_SCHEDULED_RATE_NAMES)
    }
    return settings | {"lr": scheduled_rates[0]} if scheduled_rates else settings


@dataclasses.dataclass(frozen=True)
class _OptaxFactory:
    """Makes a solver's transformation from its floats. The solvers of a grid have equal ones, and so compile once."""

    factory: Callable[..., optax.GradientTransformation]
    options: Mapping[str, object]
    float_names: tuple[str, ...]

    def __call__(self, _: float, floats: Sequence[float]) -> optax.GradientTransformation:
        return self.factory(**dict(zip(self.float_names, floats, strict=True)), **self.options)


def wrap_optax(solver: optax_solvers.Optimizer, parameters: Parameters) -> Optimizer:
    """Return an optimizer of PyTorch that takes the steps of a solver of Optax."""
    from ..parts.torch_optimizers.optax_optimizer import OptaxOptimizer  # It imports PyTorch.

    shapes = {name: jax.ShapeDtypeStruct(p.shape, np.float32) for name, p in parameters.named_parameters()}
    jax.eval_shape(solver.init_optax_state, shapes)  # It refuses what would silently take other steps.
    numbers = {name: np.asarray(number).item() for name, number in solver.numbers.items()}
    floats = {name: number for name, number in numbers.items() if isinstance(number, float)}
    integers = {name: number for name, number in numbers.items() if name not in floats}
    factory = _OptaxFactory(solver.factory, type(solver.options)(solver.options | integers), tuple(floats))
    return OptaxOptimizer(parameters.named_parameters(), factory, floats=tuple(floats.values()))


class _Evaluation(NamedTuple):
    """The `gradients` of the parameters where they had the `values`."""

    values: list[Tensor]
    gradients: list[Tensor | None]


class TorchRun:
    """One run of a `solver` on a `model`. With `keeps_graph`, the optimizers can differentiate the gradients."""

    def __init__(self, solver: TorchSolver, model: ModelInTorch | ModelInJax, recorder: Recorder, *, keeps_graph: bool):
        self._solver = solver
        self._model = model
        self._recorder = recorder
        self._keeps_graph = keeps_graph
        self._step = 0
        self._num_gradients = 0
        self._num_products = 0  # with the Hessian
        self._last_evaluation: _Evaluation | None = None
        self._has_called_closure = False  # in the current step
        self._unreached = dict(model.parameters.named_parameters())
        self._history: dict[int, dict[str, float]] = {}  # by step
        recorder.is_only_record = model.is_random

    @contextlib.contextmanager
    def _training(self) -> Generator[None]:
        with self._model.training():
            self._optimizers, self._schedulers = self._solver.make(self._model.parameters)
            self._takes_closure = [self._may_get_closure(optimizer) for optimizer in self._optimizers]

            # A point may be asked for twice: by a closure, or on all data by a record and by the next step.
            may_ask_again = any(map(_may_evaluate_again, self._optimizers)) and any(self._takes_closure)
            self._remembers = may_ask_again or not self._model.is_random
            self._set_mode("train")
            yield

    def _may_get_closure(self, optimizer: Optimizer) -> bool:
        """Whether `step` gets a closure. Several optimizers share one gradient, unless one cannot do without it."""
        _, *arguments = inspect.signature(type(optimizer).step).parameters.values()
        if not arguments or (type(optimizer).__module__.startswith("torch.") and not _may_evaluate_again(optimizer)):
            return False
        is_required = arguments[0].name == "closure" and arguments[0].default is inspect.Parameter.empty
        return is_required or len(self._optimizers) == 1

    def _set_mode(self, mode: str) -> None:
        """Call "train" or "eval" of the optimizers that train at one point and evaluate at another."""
        for optimizer in self._optimizers:
            if hasattr(optimizer, "train") and hasattr(optimizer, "eval"):
                getattr(optimizer, mode)()

    @property
    def _counts(self) -> dict[str, int]:
        """The calls of each oracle. `Calls` are too slow to build in each step."""
        if self._model.is_random:
            return {"minibatch": self._num_gradients + _HVP_MINIBATCHES * self._num_products}
        return {"gradient": self._num_gradients, "hvp": self._num_products}

    @property
    def _calls(self) -> Calls:
        return Calls(**self._counts)

    def _is_at_last_evaluation(self) -> bool:
        if self._last_evaluation is None:
            return False
        with self._recorder.timing(-1):
            return all(map(import_torch().equal, self._model.parameters, self._last_evaluation.values))

    def _set_gradients(self) -> None:
        """Evaluate the current point. Asking again for the same point and batch costs nothing."""
        parameters = self._model.parameters
        if self._last_evaluation is not None and self._is_at_last_evaluation():
            for parameter, gradient in zip(parameters, _clone(self._last_evaluation.gradients), strict=True):
                parameter.grad = gradient
            return

        self._loss = self._model.compute_gradients(keeps_graph=self._keeps_graph)
        self._num_gradients += 1
        self._unreached = {name: parameter for name, parameter in self._unreached.items() if parameter.grad is None}
        if self._remembers:
            with self._recorder.timing(-1), import_torch().enable_grad():
                values = [parameter.detach().clone() for parameter in parameters]
                self._last_evaluation = _Evaluation(values, _clone([parameter.grad for parameter in parameters]))

    def _closure(self) -> Tensor:
        """Set the gradients and return the loss.

        Most optimizers call a closure once, for the gradients that a plain loop computes before `step()`. That call
        must keep what has been done since, such as a clipping before the step of a base class.
        """
        caller = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
        is_first_request = not self._has_called_closure
        self._has_called_closure = True
        if is_first_request and _calls_closure_once(caller):
            return self._loss
        with self._recorder.timing(-1):
            has_gradients = any(p.grad is not None and p.grad.any() for p in self._model.parameters)
        if not (is_first_request and has_gradients and self._is_at_last_evaluation()):
            self._set_gradients()
        return self._loss

    def _take_step(self) -> bool:
        """Take one step, and return True. Return False if its loss and gradient are not finite."""
        self._step += 1
        self._model.begin_step(self._step)
        if self._model.is_random:
            self._last_evaluation = None
        self._set_gradients()
        first_evaluation = self._last_evaluation
        gradients = [parameter.grad for parameter in self._model.parameters if parameter.grad is not None]

        # A batch whose labels are all ignored has the loss NaN, but does no harm.
        if not math.isfinite(self._loss.item()) and not all(g.to_dense().isfinite().all() for g in gradients):
            return False

        # A product with the Hessian is a backward pass through the gradients.
        passes = collections.Counter[int]()
        for index, gradient in enumerate(gradients if self._keeps_graph else ()):
            if gradient.requires_grad:
                gradient.register_hook(lambda _, index=index: passes.update([index]))

        self._has_called_closure = False
        for optimizer, takes_closure in zip(self._optimizers, self._takes_closure, strict=True):
            optimizer.step(*([self._closure] if takes_closure else []))
        for scheduler in self._schedulers:
            scheduler.step()
        self._num_products += max(passes.values(), default=0)

        # A plain loop also pays for a step that does not move. If it were free, the budget would never end the run.
        if self._last_evaluation is first_evaluation and self._is_at_last_evaluation():
            self._last_evaluation = None
        if not self._model.is_random:
            self._set_gradients()  # The other solvers also pay for the gradient at a point before it counts.
        return True

    def rehearse(self) -> None:
        """Take a step, which raises the errors of a run, and pays for what PyTorch and JAX do only once."""
        with self._training():
            self._take_step()

    def _record(self, *, is_due: bool, is_last: bool) -> bool:
        """Measure the point that the optimizers offer for evaluation, and return whether it is finite.

        The way back from that point has rounding errors, so it is visited with copies of the weights.
        """
        needs = {name for rule in self._recorder.terms.rules for name in rule.needs}
        is_exact = is_last or not needs.isdisjoint({"value", "gradient_norm"})
        with using_copies(self._model.holder):
            self._set_mode("eval")
            x = self._model.read()
            with using_copies(self._model.holder):  # Batch normalization would learn from these passes.
                measures = self._model.measure(is_exact=is_exact, with_gradient="gradient_norm" in needs)
            is_finite = all(map(math.isfinite, measures.values()))
            if is_finite or not self._history:
                self._x = x
                self._measures = {name: value for name, value in measures.items() if name != "sample_value"}
                counts = {f"calls.{oracle}": int(count) for oracle, count in self._calls.counts.items()}
                self._history[self._step] = {"step": self._step, **measures, **counts}
                if is_due:
                    self._recorder.add(self._step, self._calls, self._measures, self._model.get_point)
            self._set_mode("train")
        return is_finite

    def _train(self, report: Reporter) -> tuple[Ending, int]:
        """Take steps until the run ends. Return how it has ended, and the index of the rule that was met."""
        recorder = self._recorder
        terms = recorder.terms
        is_random = self._model.is_random
        diverged = Ending.DIVERGED, NO_STOPPING_RULE
        if not is_random:
            with recorder.timing():
                self._set_gradients()
        if not self._record(is_due=True, is_last=False):
            return diverged
        ending, rule_index = recorder.find_ending(self._calls, self._measures)
        *user_rules, budget = terms.rules
        counts_calls = any(rule.counts_calls for rule in user_rules)
        next_report = time.perf_counter()

        while ending is Ending.RUNNING and self._step < terms.steps:
            with recorder.timing():
                if not self._take_step():
                    return diverged

            is_interrupted = False
            if time.perf_counter() >= next_report:
                is_interrupted = report(self._step, self._measures)
                next_report = time.perf_counter() + _REPORT_SECONDS
            spent = sum(terms.prices[oracle] * count for oracle, count in self._counts.items())
            is_last = self._step == terms.steps or spent >= budget.cost  # pyright: ignore[reportAttributeAccessIssue]
            is_last = is_last or (counts_calls and recorder.find_ending(self._calls, None)[0] is not Ending.RUNNING)
            is_due = recorder.is_due(self._step, spent) or is_last or is_interrupted
            if is_random and not is_due:
                continue

            if not self._record(is_due=is_due, is_last=is_last):
                return diverged
            ending, rule_index = recorder.find_ending(self._calls, self._measures)
            if ending is Ending.RUNNING and is_interrupted and not is_last:
                return Ending.INTERRUPTED, NO_STOPPING_RULE
            if ending is not Ending.RUNNING and not is_last and not self._record(is_due=True, is_last=True):
                return diverged
        return (Ending.STEP_LIMIT if ending is Ending.RUNNING else ending), rule_index

    def run(self, report: Reporter) -> FinishedRun:
        """Return the run. Its state has the arrays of the last record's point."""
        compile_seconds_before = compile_clock.seconds
        with self._training():
            ending, rule_index = self._train(report)
        compile_seconds = compile_clock.seconds - compile_seconds_before

        warnings = self._model.warnings
        if self._unreached and self._num_gradients:
            names = join_first_names(list(self._unreached), _MAX_NAMES_SHOWN)
            warnings += (f"autograd gives no gradient for {names}; freeze them if they are not meant to be trained",)
        steps = np.int32(self._step)
        descriptions = tuple(rule.describe() for rule in self._recorder.terms.rules)
        name = " and ".join(type(optimizer).__name__ for optimizer in self._optimizers)
        solution = Solution(
            x=None,
            measures={name: np.asarray(value) for name, value in self._measures.items()},
            status=Status(np.int32(ending), steps, np.int32(rule_index), descriptions, name),
            steps=steps,
            history=to_columns(list(self._history.values())),
            calls=self._calls,
            seconds=self._recorder.seconds + compile_seconds,
            compile_seconds=compile_seconds,
            state=State(self._x, self._calls),
            warnings=warnings,
        )
        return FinishedRun(solution, to_columns(self._recorder.rows))


def _clone(gradients: list[Tensor | None]) -> list[Tensor | None]:
    return [None if gradient is None else gradient.clone() for gradient in gradients]


def _calls_closure_once(module_name: str) -> bool:
    """Whether the optimizers of a Python module are known to ask only for the gradients at the start of a step."""
    return module_name.startswith(("torch.optim.", "fallline.")) and module_name != "torch.optim.lbfgs"


def _may_evaluate_again(optimizer: Optimizer) -> bool:
    return not _calls_closure_once(inspect.unwrap(type(optimizer).step).__module__ or "")
