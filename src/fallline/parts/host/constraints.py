"""Constraints in the forms in which people write them, as functions of a NumPy vector. Sparse matrices stay sparse."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ...core import trees
from ...core.constrained import traced_constraints
from ...core.constraint_forms import check_rows, constraint_row, listed
from ...core.errors import InputError, in_one_line
from .compiled import Compiled
from .conversion import real_vector
from .differences import Numerical
from .functions import MOST_DENSE, Function, Linear, Stacked
from .matrices import Matrix, dense
from .problem import Constraints, HostProblem

__all__ = ["as_matrix", "host_constraints"]


def host_constraints(problem: HostProblem, constraints: Any, args: tuple, *, traces: bool = True) -> Constraints:
    """The argument `constraints` of `minimize` for a problem. Unless it `traces`, all functions count as NumPy's.

    **Raises:** `InputError` for anything but constraints, and for a function that fails at the problem's point.
    """
    start = problem.form.flatten(problem.like).astype(np.float64)
    functions, limits = [], []
    for place, item in listed(constraints):
        written, low, high = constraint_row(place, item, len(start))
        if hasattr(item, "A"):
            function: Function = Linear(as_matrix(item.A, len(start)))
            shapes = [jax.ShapeDtypeStruct((item.A.shape[0] if np.ndim(item.A) == 2 else 1,), np.float64)]
        else:
            function, shapes = _function(place, problem, item, written, args if written is item else (), traces)
        low, high = check_rows(place, written, shapes, low, high)
        kept = np.broadcast_to(getattr(item, "keep_feasible", False), len(low)) & (low < high)
        functions.append(function)
        limits.append((low, high, kept))
    whole = functions[0] if len(functions) == 1 else Stacked(functions, [len(low) for low, _, _ in limits])
    found = Constraints(whole, *map(np.concatenate, zip(*limits, strict=True)))
    if not np.isfinite(whole.values(start)).all():
        raise InputError("constraints", "values that are not finite at x0", "finite numbers")
    if (broken := np.flatnonzero(found.kept & (found.excess(start) != 0))).size:
        raise InputError("x0", f"a point that violates constraint {broken[0]}", "a feasible one, for keep_feasible")
    return found


def as_matrix(matrix: Any, n: int) -> Matrix:
    """What a user's function returns as a matrix of n columns: sparse only if it is so and large."""
    if hasattr(matrix, "tocsr"):
        from scipy import sparse

        matrix = sparse.csr_array(matrix, dtype=np.float64)
        return matrix if n > MOST_DENSE else dense(matrix)
    if hasattr(matrix, "matvec"):  # SciPy's LinearOperator
        return matrix @ np.eye(n)
    return np.asarray(matrix, np.float64).reshape(-1, n)


def _rows(traced: Callable[[PyTree], Any], x: PyTree) -> Array:
    return trees.flatten(traced(x))


def _function(
    place: str, problem: HostProblem, item: Any, written: Callable[..., Any], args: tuple, traces: bool
) -> tuple[Function, list[Any]]:
    """One nonlinear constraint, and the shapes and dtypes of its arrays."""
    like, bounds, n = problem.like, (problem.lower, problem.upper), len(problem.lower)
    if traces:
        try:
            traced = traced_constraints(written, like, problem.rebuild, args, is_checked=False)
            shapes = traced.program.results
            compiled = Compiled(_rows, traced, like, sum(a.size for a in shapes), *bounds)
            compiled.is_smooth = not traced.program.kinks()
            return compiled, shapes
        except InputError:
            pass

    def point(x: np.ndarray) -> PyTree:
        return problem.rebuild(problem.form.unflatten(x))

    try:
        shapes = [np.asarray(a) for a in jax.tree.leaves(written(point(problem.form.flatten(like)), *args))]
    except Exception as error:
        got = f"{getattr(written, '__name__', type(written).__name__)}, which fails at x0 with {in_one_line(error)}"
        raise InputError(place, got, "a function that accepts x0") from error
    is_mapping = isinstance(item, Mapping)
    jacobian, more = (item.get("jac"), tuple(item.get("args", ()))) if is_mapping else (getattr(item, "jac", None), ())
    hessian = getattr(item, "hess", None)
    has_hessian = callable(jacobian) and callable(hessian) and not hasattr(hessian, "update")
    function = Numerical(
        lambda x: real_vector(written(point(x), *args)),
        *bounds,
        jacobian=(lambda x: as_matrix(jacobian(point(x), *more), n)) if callable(jacobian) else None,
        curvature=(lambda x, weights: as_matrix(hessian(point(x), weights), n)) if has_hessian else None,  # type: ignore[misc]
    )
    return function, shapes
