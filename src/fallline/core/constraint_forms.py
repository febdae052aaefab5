"""Constraints in the forms in which people write them, as one `Constrained` problem."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from . import trees
from .constrained import Constrained
from .errors import InputError, guard
from .problem import Objective, Problem

__all__ = ["check_rows", "constraint_row", "listed", "with_constraints"]

_FORMS = "a function c(x, *args) that should be 0, SciPy's LinearConstraint or NonlinearConstraint, or a list of these"
_ARRAYS = "a function that returns real arrays; inequalities are SciPy's NonlinearConstraint(function, lower, upper)"


def with_constraints(
    problem: Problem | Callable[..., Any],
    constraints: Any,
    x: PyTree,
    rebuild: Callable[[PyTree], PyTree],
    args: tuple,
    has_aux: bool,
) -> Constrained:
    """The problem with its constraints.

    **Arguments:** `constraints` — a function of the point and `args`, whose results should be 0; SciPy's
    `LinearConstraint`, `NonlinearConstraint` or a dictionary for its older solvers, whose functions take the point
    alone; or a list of these.

    **Raises:** `InputError` for anything else, and for a function that fails at `x`.
    """
    if isinstance(problem, Constrained):
        raise InputError("constraints", "given twice", f"None with {problem.label}, which has its own")
    if not isinstance(problem, Problem):
        problem = Objective(problem, args, has_aux=has_aux)
    rows, least, most = [], [], []
    for place, item in listed(constraints):
        function, low, high = constraint_row(place, item, trees.flat_size(x))
        given = args if function is item else ()
        shapes = guard(place, _name(function), lambda f=function, a=given: jax.eval_shape(f, rebuild(x), *a))
        low, high = check_rows(place, function, jax.tree.leaves(shapes), low, high)
        least.append(low)
        most.append(high)
        rows.append((function, function is item))

    def all_rows(x: Any, *args: Any) -> list[Any]:
        found = [jax.tree.leaves(function(x, *args) if takes else function(x)) for function, takes in rows]
        return [jnp.asarray(leaf) * 1.0 for leaves in found for leaf in leaves]

    return Constrained(problem, all_rows, args, least=np.concatenate(least), most=np.concatenate(most))


def listed(constraints: Any) -> list[tuple[str, Any]]:
    """Each constraint with its name for messages; none for None and for an empty list."""
    items = list(constraints) if isinstance(constraints, list | tuple) else [] if constraints is None else [constraints]
    return [("constraints" if len(items) == 1 else f"constraints[{i}]", item) for i, item in enumerate(items)]


def check_rows(place: str, function: Any, leaves: list[Any], low: Any, high: Any) -> tuple[np.ndarray, np.ndarray]:
    """The limits for each value of a constraint that returns these arrays.

    **Raises:** `InputError` where it returns no numbers, or the limits do not match.
    """
    if not (count := sum(int(np.prod(leaf.shape)) for leaf in leaves)):
        raise InputError(place, f"{_name(function)} without a result", _ARRAYS)
    if any(leaf.dtype == bool for leaf in leaves):
        raise InputError(place, f"{_name(function)} returning true or false", _ARRAYS)
    try:
        least, most = (np.broadcast_to(np.asarray(limit, float), (count,)) for limit in (low, high))
    except ValueError:
        got = f"limits of shapes {np.shape(low)} and {np.shape(high)} for {count} values"
        raise InputError(place, got, "a number, or one limit for each value") from None
    if not (least <= most).all():
        raise InputError(place, f"the limits {low} and {high}", "numbers, the first at most as large as the second")
    return least, most


def _name(function: Any) -> str:
    return getattr(function, "__name__", type(function).__name__)


def constraint_row(place: str, item: Any, n: int) -> tuple[Callable[..., Any], Any, Any]:
    """The function of one constraint, and the limits of its values."""
    if isinstance(item, Mapping):
        kind, function = str(item.get("type")).lower(), item.get("fun")
        if kind not in ("eq", "ineq") or not callable(function):
            raise InputError(place, repr(dict(item)), "a dictionary with type 'eq' or 'ineq' and a function fun")
        more = tuple(item.get("args", ()))
        return (lambda x: function(x, *more)), 0.0, 0.0 if kind == "eq" else np.inf
    if hasattr(item, "lb") and hasattr(item, "ub"):
        if hasattr(item, "A"):
            matrix: Any = item.A if hasattr(item.A, "toarray") else np.atleast_2d(np.asarray(item.A, float))
            if matrix.shape[1] != n:
                raise InputError(place, f"a matrix of shape {matrix.shape}", f"{n} columns, one for each variable")

            def product(x: PyTree) -> Any:
                whole = matrix.toarray() if hasattr(matrix, "toarray") else matrix
                return jnp.asarray(whole, trees.real_dtype(x)) @ trees.flatten(x)

            return product, item.lb, item.ub
        if callable(getattr(item, "fun", None)):
            return (lambda x: item.fun(x)), item.lb, item.ub
        raise InputError(place, type(item).__name__, f"{_FORMS}; bounds are the arguments lower and upper")
    if not callable(item):
        raise InputError(place, type(item).__name__, _FORMS)
    return item, 0.0, 0.0
