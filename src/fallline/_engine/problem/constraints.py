"""Constraints as functions of a NumPy vector. Sparse matrices stay sparse."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, summarize_error
from ...core.objectives._plain_calls import real_vector
from ...core.objectives.constrained import trace_constraints
from ...core.objectives.constraint_forms import ConstraintSpec, check_constraint_output, parse_constraints
from .compiled import Compiled
from .differences import Numerical
from .faithfulness import trace_matches_plain_calls
from .functions import MAX_DENSE_VARIABLES, Function, Linear, Stacked
from .matrices import Matrix, dense
from .problem import Constraints, HostProblem

__all__ = ["as_matrix", "host_constraints"]

_Shapes = list[jax.ShapeDtypeStruct]


def host_constraints(problem: HostProblem, constraints: object, args: tuple, *, traces: bool = True) -> Constraints:
    """Convert the argument `constraints` of `minimize` to one vector function with lower and upper limits.

    `problem` supplies the initial point and the bounds, and `args` are the extra arguments of the user's functions. The
    functions that JAX can trace are compiled, unless `traces` is false. The others get finite differences.

    **Raises:** `InputError` for anything but constraints, for a function that fails at the initial point, and if that
    point violates a constraint with `keep_feasible`.
    """
    start = problem.form.flatten(problem.like).astype(np.float64)
    functions = []
    limits = []
    for constraint in parse_constraints(constraints, len(start)):
        if constraint.matrix is not None:
            function, shapes = _linear_constraint(constraint.matrix, len(start))
        else:
            compiled = _compile_constraint(constraint, problem, args) if traces else None
            function, shapes = compiled or _numerical_constraint(constraint, problem, args)

        # Check the shapes of the results, and broadcast the limits to them. An equation cannot be kept feasible.
        lower, upper = check_constraint_output(
            constraint.name, constraint.function, shapes, constraint.lower, constraint.upper
        )
        keeps_feasible = np.broadcast_to(constraint.keep_feasible, len(lower)) & (lower < upper)
        functions.append(function)
        limits.append((lower, upper, keeps_feasible))

    lowers, uppers, keep_feasible_masks = zip(*limits, strict=True)
    function = functions[0] if len(functions) == 1 else Stacked(functions, [len(lower) for lower in lowers])
    result = Constraints(function, np.concatenate(lowers), np.concatenate(uppers), np.concatenate(keep_feasible_masks))

    # Check the initial point. `kept` marks the constraints with `keep_feasible`.
    if not np.isfinite(function.values(start)).all():
        raise InputError("constraints", got="values that are not finite at x0", expected="finite numbers")
    violated = np.flatnonzero(result.kept & (result.excess(start) != 0))
    if violated.size:
        raise InputError(
            "x0", got=f"a point that violates constraint {violated[0]}", expected="a feasible one, for keep_feasible"
        )
    return result


def as_matrix(matrix: Any, n: int) -> Matrix:
    """What a user's function returns as a matrix of n columns: sparse only if it is so and large."""
    if hasattr(matrix, "tocsr"):
        from scipy import sparse

        matrix = sparse.csr_array(matrix, dtype=np.float64)
        return matrix if n > MAX_DENSE_VARIABLES else dense(matrix)
    if hasattr(matrix, "matvec"):  # SciPy's LinearOperator
        return matrix @ np.eye(n)
    return np.asarray(matrix, np.float64).reshape(-1, n)


def _linear_constraint(matrix: Matrix, n: int) -> tuple[Function, _Shapes]:
    matrix = as_matrix(matrix, n)
    return Linear(matrix), [jax.ShapeDtypeStruct(matrix.shape[:1], np.float64)]


def _flat_values(traced: Callable[[PyTree], PyTree], x: PyTree) -> Array:
    return trees.flatten(jax.tree.map(jnp.asarray, traced(x)))  # a constant result is a Python number


def _compile_constraint(
    constraint: ConstraintSpec, problem: HostProblem, args: tuple
) -> tuple[Function, _Shapes] | None:
    """Return a constraint as a compiled function of flat points, with the shapes of its results.

    `problem` supplies the initial point (`like`) and the bounds. `args` are passed on if the constraint takes them.
    Return None if JAX cannot trace the function, or if its trace gives other values than a plain call.
    """
    bounds = (problem.lower, problem.upper)
    traced_args = args if constraint.takes_args else ()
    trace = functools.partial(
        trace_constraints, constraint.function, problem.like, problem.rebuild, traced_args, is_checked=False
    )
    try:
        traced = trace()
    except InputError:
        return None

    shapes = traced.program.output_types
    compiled = Compiled(_flat_values, traced, problem.like, sum(shape.size for shape in shapes), *bounds)
    compiled.is_smooth = not traced.program.nonsmooth_operations()

    # An empty or Boolean result cannot be compared below. The caller's `check_constraint_output` will raise the error
    # for it.
    if not compiled.size or any(shape.dtype == bool for shape in shapes):
        return compiled, shapes

    def call_plainly(x: PyTree) -> np.ndarray:
        return real_vector(constraint.evaluate(problem.rebuild(x), *args))

    agrees = trace_matches_plain_calls(
        compiled, compiled.probe, call_plainly, problem.like, bounds, constraint.function, trace
    )
    return (compiled, shapes) if agrees else None


def _numerical_constraint(constraint: ConstraintSpec, problem: HostProblem, args: tuple) -> tuple[Function, _Shapes]:
    """Wrap a constraint that JAX does not trace as a function of flat NumPy vectors.

    Return it with its results' shapes. The constraint's own Jacobian and Hessian are used if it has them, and finite
    differences otherwise. Raise an `InputError` if it fails at the problem's initial point, `problem.like`.
    """
    n = len(problem.lower)
    jacobian = constraint.jacobian
    hessian = constraint.hessian

    def to_point(x: np.ndarray) -> PyTree:
        """Give a flat vector the form of the user's point."""
        return problem.rebuild(problem.form.unflatten(x))

    try:
        first_values = jax.tree.leaves(constraint.evaluate(to_point(problem.form.flatten(problem.like)), *args))
    except Exception as error:
        got = f"{constraint.label}, which fails at x0 with {summarize_error(error)}"
        raise InputError(constraint.name, got, expected="a function that accepts x0") from error

    # `jacobian and ...` passes None on if that derivative is not given.
    function = Numerical(
        lambda x: real_vector(constraint.evaluate(to_point(x), *args)),
        problem.lower,
        problem.upper,
        jacobian=jacobian and (lambda x: as_matrix(jacobian(to_point(x)), n)),
        curvature=hessian and (lambda x, weights: as_matrix(hessian(to_point(x), weights), n)),
    )
    return function, [jax.ShapeDtypeStruct(array.shape, array.dtype) for array in map(np.asarray, first_values)]
