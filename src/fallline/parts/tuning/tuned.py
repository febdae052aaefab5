"""`Tuned`: a solver that runs another one with settings or variables that were measured for the problem."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import TypeVar

import equinox as eqx
import jax.numpy as jnp
from jaxtyping import Array, PyTree

from ...core.algorithms.solver import Solver, State, init_solver_state
from ...core.arrays import trees
from ...core.checkpoints.array_file import map_by_path
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls, counts_as_int32
from ...core.running.stopping import StoppingRule

__all__ = ["Default", "Tuned", "Tuning", "are_defaults", "plain"]

_Number = TypeVar("_Number")

_TUNING_PATH = ".state.tuning"  # where a checkpoint has the arrays of the tuning


class Default(float):
    """A default value that has units. Unlike the same number from the user, it lets `minimize` tune the method."""


def are_defaults(*numbers: object) -> bool:
    """Tell whether all these arguments still have their default values, so that the user has given none."""
    return all(isinstance(number, Default) for number in numbers)


def plain(number: _Number) -> _Number | float:
    """Convert a `Default` to an ordinary float. Anything else is returned as it is."""
    return float(number) if isinstance(number, Default) else number


class Tuning(eqx.Module):
    """The result of measuring a problem before a run, and the oracle `calls` that this took.

    The method works in variables z, and the user sees x. This base class changes nothing, so that z = x.
    """

    calls: Calls

    def problem(self, problem: Problem) -> Problem:
        """Return the problem in the method's variables z."""
        return problem

    def solver(self, solver: Solver) -> Solver:
        """Return the method with its measured settings."""
        return solver

    def start(self, x: PyTree) -> PyTree:
        """Convert the user's initial point to the method's variables."""
        return x

    def point(self, z: PyTree) -> PyTree:
        """Convert a point in the method's variables to the user's."""
        return z

    def fields(self, state: State) -> dict[str, PyTree]:
        """Return the optional fields of the method's state in the user's units. The loop measures what is left out."""
        return {name: getattr(state, name) for name in ("value", "gradient", "gradient_norm", "batch_value", "done")}

    def stopping(self, rule: StoppingRule | None) -> StoppingRule | None:
        """Return the default stopping rule of the tuned method, given that of the method itself."""
        return rule

    def attribute(self, state: State, name: str) -> PyTree:
        """Return a field of the method's state, as the user should see it."""
        return getattr(state, name)


class TunedState(State):
    """The fields of `State` are in the user's units. Those of `method_state` are attributes too."""

    method_state: PyTree
    tuning: Tuning

    def __getattr__(self, name: str) -> PyTree:
        is_under_construction = "tuning" not in vars(self)
        if name.startswith("_") or is_under_construction:
            raise AttributeError(name)
        return self.tuning.attribute(self.method_state, name)


class Tuned(Solver):
    """Runs `solver` with a `tuning`. The state holds a copy of the tuning, so that a checkpoint has it.

    Whoever measures the tuning calls the `check` of the solver first.
    """

    solver: Solver
    tuning: Tuning

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return self.solver.needs

    @property
    def random(self) -> bool:  # type: ignore[override]
        return self.solver.random

    @property
    def name(self) -> str:
        return self.solver.name

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.solver._algorithm_ids()

    def stopping(self) -> StoppingRule | None:
        return self.tuning.stopping(self.solver.stopping())

    def may_pause(self, state: TunedState) -> bool:
        return self.solver.may_pause(state.method_state)

    def is_paused(self, problem: Problem, state: TunedState, *, key: Array | None) -> Array | bool:
        solver = self.tuning.solver(self.solver)
        return solver.is_paused(self.tuning.problem(problem), state.method_state, key=key)

    def cause(self, problem: Problem, state: TunedState, *, key: Array | None) -> str:
        solver = state.tuning.solver(self.solver)
        return solver.cause(state.tuning.problem(problem), state.method_state, key=key)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TunedState:
        """Start the method, with its measured settings, on the problem in its own variables."""
        tuning = trees.copy_tree(self.tuning)
        inner_state = init_solver_state(tuning.solver(self.solver), tuning.problem(problem), tuning.start(x), key)
        return _wrap_state(inner_state, tuning)

    def step(self, problem: Problem, state: TunedState, *, key: Array | None) -> TunedState:
        """Take one step of the method, with the tuning that the state holds."""
        tuning = state.tuning
        inner_state = tuning.solver(self.solver).step(tuning.problem(problem), state.method_state, key=key)
        return _wrap_state(inner_state, tuning)

    def continuing(self, arrays: Mapping[str, PyTree]) -> Solver:
        """Return the solver that wrote a checkpoint with these arrays, so that its run resumes bit for bit.

        That is the untuned solver if the checkpoint has no tuning, as after a start on several devices. Otherwise the
        stored tuning replaces the one just measured, which another machine may have rounded differently.
        """
        if not any(path.startswith(_TUNING_PATH) for path in arrays):
            return self.solver

        def restore_leaf(path: str, leaf: Array) -> Array:
            stored = arrays.get(_TUNING_PATH + path, leaf)
            return stored if jnp.shape(stored) == jnp.shape(leaf) else leaf

        return dataclasses.replace(self, tuning=map_by_path(restore_leaf, self.tuning))


def _wrap_state(inner_state: State, tuning: Tuning) -> TunedState:
    """Express the method's state in the user's units, and add the oracle calls of the tuning."""
    x = tuning.point(inner_state.x)
    calls = counts_as_int32(inner_state.calls + tuning.calls)
    return TunedState(x, calls, inner_state, tuning, **tuning.fields(inner_state))
