"""`PreparedProblem`: the user's problem and point, traced once for solver, certificate and standard errors."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from jaxtyping import PyTree

from ..errors import InputError, check_flag
from . import model_state
from .binding import trace_problem
from .constraint_forms import attach_constraints, list_named_constraints
from .network_sum import NetworkSum
from .problem import FiniteSum, Objective, Problem
from .stream import Stream

__all__ = ["PreparedProblem", "prepare_problem"]


@dataclasses.dataclass(frozen=True)
class PreparedProblem:
    """A problem of plain arrays.

    **Fields:** `problem`, traced at the shapes of the point `x`; `rebuild`, which gives such a point the user's form;
    `user_problem`, the problem as the user stated it, with its symmetry and its name.
    """

    problem: Problem
    x: PyTree
    rebuild: Callable[[PyTree], PyTree]
    user_problem: Problem

    def with_point(self, x: PyTree) -> PreparedProblem:
        """The same problem with another point of the same shapes and dtypes."""
        return dataclasses.replace(self, x=x)

    def retrace_at(self, x: PyTree) -> PreparedProblem:
        """The same problem with a point of other dtypes."""
        return dataclasses.replace(self, x=x, problem=trace_problem(self.user_problem, x, self.rebuild))


def prepare_problem(
    problem: Problem | Callable[..., Any],
    x0: PyTree,
    *,
    args: tuple = (),
    has_aux: bool = False,
    constraints: object = None,
    required_oracles: frozenset[str] = frozenset(),
    is_private: bool = False,
) -> PreparedProblem:
    """Convert and trace the arguments of `minimize` that state the problem.

    `required_oracles` names the oracles that the user's solver calls. It is empty if the user has given no solver.
    `is_private` says that the solver is differentially private.

    **Returns:** the traced problem, the arrays `x` that are optimized, the function `rebuild` that gives such arrays
    the form of `x0`, and the untraced problem in the field `user_problem`.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_flag("has_aux", has_aux)
    has_solver = len(required_oracles) > 0  # Every solver calls at least one oracle.

    # A stream has no data yet, so it is traced later, when the run opens it.
    if isinstance(problem, Stream):
        if not has_solver or args or has_aux or constraints is not None:
            expected = "a stream without args or has_aux, outside of jit, and without constraints if a solver is given"
            raise InputError("problem", got=problem.label, expected=expected)
        x, rebuild = model_state.split_model_state(x0)
        return PreparedProblem(problem=problem, x=x, rebuild=rebuild, user_problem=problem)

    # A network may use dropout and running statistics only if the user has chosen a solver and given no constraints.
    allows_training_mode = has_solver and constraints is None and model_state.accepts_training_mode(problem)
    x, rebuild = model_state.split_model_state(x0, training=allows_training_mode)
    objective = _with_training_support(problem, rebuild) if allows_training_mode else problem

    has_constraints = len(list_named_constraints(constraints)) > 0
    if has_constraints:
        untraced = attach_constraints(objective, constraints, x, rebuild, args, has_aux)
        traced = trace_problem(untraced, x, rebuild, required_oracles=required_oracles)
    elif isinstance(objective, Problem):
        # A `Problem` holds its own data, so `trace_problem` refuses `args` and `has_aux` that conflict with it.
        untraced = objective
        traced = trace_problem(
            untraced, x, rebuild, args=args, has_aux=has_aux, required_oracles=required_oracles, is_private=is_private
        )
    else:
        untraced = Objective(objective, args, has_aux=has_aux)
        traced = trace_problem(untraced, x, rebuild, required_oracles=required_oracles)
    return PreparedProblem(problem=traced, x=x, rebuild=rebuild, user_problem=untraced)


def _with_training_support(
    problem: Problem | Callable[..., PyTree], rebuild: Callable[[PyTree], PyTree]
) -> Problem | Callable[..., PyTree]:
    """Wrap a `FiniteSum` in a `NetworkSum` if its network needs random keys or running statistics.

    `rebuild` is the object that builds the network from its parameters. It has a flag for each of these two needs.
    """
    if not isinstance(problem, FiniteSum):
        return problem
    if model_state.uses_randomness(problem.loss, rebuild) or model_state.has_running_statistics(rebuild):
        return NetworkSum(problem, rebuild)
    return problem
