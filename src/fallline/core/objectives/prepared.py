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
    `declared`, the problem as the user stated it, with its symmetry and its name.
    """

    problem: Problem
    x: PyTree
    rebuild: Callable[[PyTree], PyTree]
    declared: Problem

    def with_point(self, x: PyTree) -> PreparedProblem:
        """The same problem with another point of the same shapes and dtypes."""
        return dataclasses.replace(self, x=x)

    def retrace_at(self, x: PyTree) -> PreparedProblem:
        """The same problem with a point of other dtypes."""
        return dataclasses.replace(self, x=x, problem=trace_problem(self.declared, x, self.rebuild))


def prepare_problem(
    problem: Problem | Callable[..., Any],
    x0: PyTree,
    *,
    args: tuple = (),
    has_aux: bool = False,
    constraints: object = None,
    required_oracles: frozenset[str] = frozenset(),
) -> PreparedProblem:
    """Convert and trace the arguments of `minimize` that state the problem.

    `required_oracles` names the oracles that the user's solver calls. It is empty if the user has given no solver.

    **Returns:** the traced problem, the arrays `x` that are optimized, the function `rebuild` that gives such arrays
    the form of `x0`, and the problem as the user declared it.

    **Raises:** `InputError` where an argument cannot be used.
    """
    check_flag("has_aux", has_aux)
    has_solver = bool(required_oracles)

    # A stream has no data yet, so it is traced later, when the run opens it.
    if isinstance(problem, Stream):
        if not has_solver or args or has_aux or constraints is not None:
            expected = "a solver with a stream, and no args, has_aux or constraints"
            raise InputError("problem", got=problem.label, expected=expected)
        x, rebuild = model_state.split_model_state(x0)
        return PreparedProblem(problem=problem, x=x, rebuild=rebuild, declared=problem)

    # A network may use dropout and running statistics only if the user has chosen a solver and given no constraints.
    # `NetworkSum` then handles the random keys and the statistics.
    allows_training_mode = has_solver and constraints is None and model_state.accepts_training_mode(problem)
    x, rebuild = model_state.split_model_state(x0, training=allows_training_mode)
    if allows_training_mode and isinstance(problem, FiniteSum):
        is_random = model_state.uses_randomness(problem.loss, rebuild)
        if is_random or model_state.has_running_statistics(rebuild):
            problem = NetworkSum(problem, rebuild)

    has_constraints = len(list_named_constraints(constraints)) > 0
    if has_constraints:
        declared = attach_constraints(problem, constraints, x, rebuild, args, has_aux)
        traced = trace_problem(declared, x, rebuild, required_oracles=required_oracles)
    elif isinstance(problem, Problem):
        # `args` and `has_aux` are passed on only to be checked against the problem's own data and output.
        declared = problem
        traced = trace_problem(declared, x, rebuild, args=args, has_aux=has_aux, required_oracles=required_oracles)
    else:
        declared = Objective(problem, args, has_aux=has_aux)
        traced = trace_problem(declared, x, rebuild, required_oracles=required_oracles)
    return PreparedProblem(problem=traced, x=x, rebuild=rebuild, declared=declared)
