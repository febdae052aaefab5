"""`Method`: what `fallline.federated.train` needs of a solver for many workers, with a server or without."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar, NamedTuple

import equinox as eqx
from jaxtyping import Array, PyTree

from ...core.algorithms.solver import Solver
from ...core.objectives.problem import Problem
from ...core.running.stopping import StoppingRule
from ..cluster.sharded import Sharded

__all__ = ["DEFAULT_STEP_SIZE", "Answer", "Method", "choose_tunable_settings"]

DEFAULT_STEP_SIZE = 0.1  # the default for a curvature of about 1


class Answer(NamedTuple):
    """The outcome of a training run: the `common` model, the `personal` ones (stacked, or None), and the last state.

    `remarks` are sentences for the user, such as the privacy that was spent, and `warnings` are reasons to doubt the
    run. `failure`, unless it is empty, says why the models are no solution although the run converged.
    """

    common: PyTree
    personal: PyTree
    state: Any
    remarks: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    failure: str = ""


class _Note(str):
    """A static field that no step reads. Any two are equal, so that their methods share a program and a sweep."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Note) or str(self) == other

    def __hash__(self) -> int:
        return 0


def choose_tunable_settings(step_size: object, *with_units: object, is_plain: bool = True) -> str:
    """Return what `train` may choose from the data, as `Method.tunable`. None stands for an argument's default.

    `with_units` are the arguments in the units of the model or the loss. Giving one rules out a change of variables,
    in which it would mean something else. `is_plain` says that the optimizer is SGD; another one has its own notion of
    a step size.
    """
    if step_size is not None or not is_plain:
        return ""
    if all(argument is None for argument in with_units):
        return "variables"
    return "step"


class Method(Solver):
    """A solver for many workers, with hooks that `fallline.federated.train` calls before and after the rounds.

    The class attributes describe the method:
    - `weighs`: it follows the workers' `weights`.
    - `differentiates`: it asks for gradients.
    - `minimizes`: it aims at a minimum of the workers' mean loss.
    - `needs_layers`: it finds layers in the model.
    - `needs_input_gradients`: it differentiates the loss with respect to the data.
    - `least_layers`: the first layer may be standardized only in a model with at least so many layers.

    `tunable` is what `train` may choose from the data: `"step"`, the step size; `"variables"`, a change of variables
    too; or `""`, nothing. See `choose_tunable_settings`.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"workers"})
    weighs: ClassVar[bool] = False
    differentiates: ClassVar[bool] = True
    minimizes: ClassVar[bool] = True
    needs_layers: ClassVar[bool] = False
    needs_input_gradients: ClassVar[bool] = False
    least_layers: ClassVar[int] = 1

    tunable: str = eqx.field(static=True, default="", converter=_Note, kw_only=True)

    @property
    def default_step_size(self) -> float | None:
        """The default step size, which `train` may reduce. It is None if the user has given one."""
        return getattr(self, "step_size", None) if self.tunable else None

    def with_step_size(self, step_size: float) -> Method:
        """Return the same method with another step size."""
        return dataclasses.replace(self, step_size=step_size)

    def inherited_variables(self) -> Any:
        """Return the change of variables of an earlier training run that this one continues, or None."""
        return None

    def for_model(self, x: PyTree) -> Method:
        """Return the method with the defaults that suit this initial model. It sees no data."""
        return self

    def prepare_run(self, problem: Sharded, x: PyTree, rounds: int) -> tuple[Problem, PyTree, Method]:
        """Return the problem, the initial point and the solver with which `minimize` takes so many rounds."""
        return problem, x, self

    def public_step_size(self, problem: Sharded, x: PyTree) -> float | None:
        """Choose a step size from the model and the clients' sizes alone. None keeps the present one."""
        return None

    def answer(self, problem: Any, state: Any, key: Array) -> Answer:
        """Turn the state after the last round into what the user gets."""
        return Answer(state.x, None, state)

    def stopping(self) -> StoppingRule | None:
        return None  # nobody knows the whole gradient
