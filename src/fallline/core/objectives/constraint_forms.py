"""Constraints in the forms in which people write them, parsed once for the host and for compiled code."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..arrays import trees
from ..errors import InputError, call_or_raise_input_error
from .constrained import Constrained, MatrixProducts
from .problem import Objective, Problem

__all__ = [
    "ConstraintSpec",
    "attach_constraints",
    "check_constraint_output",
    "list_named_constraints",
    "parse_constraint",
    "parse_constraints",
]

_EXPECTED_FORMS = (
    "a function c(x, *args) that should be 0, SciPy's LinearConstraint or NonlinearConstraint, or a list of these"
)
_EXPECTED_RESULT = (
    "a function that returns real arrays; inequalities are SciPy's NonlinearConstraint(function, lower, upper)"
)


@dataclasses.dataclass(frozen=True)
class ConstraintSpec:
    """lower ≤ function(x) ≤ upper, in the one form that the library reads."""

    function: Callable[..., PyTree]
    lower: ArrayLike = 0.0
    upper: ArrayLike = 0.0
    takes_args: bool = False  # whether the function also takes the `args` of `minimize`
    matrix: Any = None  # of a linear constraint: NumPy's, or a sparse one of SciPy's
    jacobian: Callable[[PyTree], object] | None = None
    hessian: Callable[[PyTree, np.ndarray], object] | None = None  # of the sum of the rows with these weights
    keep_feasible: ArrayLike = False
    name: str = "constraints"

    @property
    def label(self) -> str:
        """Name of the function, for messages."""
        return _function_name(self.function)

    def evaluate(self, x: PyTree, *args: PyTree) -> PyTree:
        """The function at `x`, with the `args` of `minimize` if it takes them."""
        return self.function(x, *args) if self.takes_args else self.function(x)


def attach_constraints(
    problem: Problem | Callable[..., Any],
    constraints: object,
    x: PyTree,
    rebuild: Callable[[PyTree], PyTree],
    args: tuple,
    has_aux: bool,
) -> Problem:
    """Combine a problem with its constraints, which are stacked into the form lower ≤ c(x) ≤ upper.

    `constraints` is one of the following, or a list of them:
    - a function `c(x, *args)` whose results should be 0;
    - SciPy's `LinearConstraint` or `NonlinearConstraint`;
    - a dictionary as for SciPy's older solvers.

    Only the first form receives `args`. If all constraints are empty, the problem is returned without them.

    **Raises:** `InputError` for any other form, and for a function that fails at `x`.
    """
    if isinstance(problem, Constrained):
        raise InputError("constraints", got="given twice", expected=f"None with {problem.label}, which has its own")
    if not isinstance(problem, Problem):
        problem = Objective(problem, args, has_aux=has_aux)

    specs = parse_constraints(constraints, trees.flat_size(x))
    limit_pairs = [_broadcast_limits(spec, rebuild(x), args) for spec in specs]
    lower, upper = map(np.concatenate, zip(*limit_pairs, strict=True))
    if not lower.size:
        return problem

    def all_rows(x: PyTree, *args: PyTree) -> list[jax.Array]:
        """Compute the stacked constraint values c(x), as a list of floating-point arrays."""
        values = [spec.evaluate(x, *args) for spec in specs]
        return [jnp.asarray(leaf) * 1.0 for leaf in jax.tree.leaves(values)]  # Integers become floats.

    is_linear = all(spec.matrix is not None for spec in specs)
    return Constrained(problem, MatrixProducts(all_rows) if is_linear else all_rows, args, least=lower, most=upper)


def _broadcast_limits(spec: ConstraintSpec, point: PyTree, args: tuple) -> tuple[np.ndarray, np.ndarray]:
    """Trace a constraint at `point` to count its values, and return a lower and an upper limit for each value."""
    spec_args = args if spec.takes_args else ()
    compute_shapes = functools.partial(jax.eval_shape, spec.evaluate, point, *spec_args)
    output = call_or_raise_input_error(spec.name, spec.label, compute_shapes)
    leaves = None if output is None else jax.tree.leaves(output)
    return check_constraint_output(spec.name, spec.function, leaves, spec.lower, spec.upper)


def parse_constraints(constraints: object, n: int) -> list[ConstraintSpec]:
    """Parse the argument `constraints` of `minimize`, for a point of n variables.

    **Raises:** `InputError` for anything but constraints.
    """
    return [parse_constraint(name, item, n) for name, item in list_named_constraints(constraints)]


def list_constraint_functions(constraints: object) -> list[Callable[..., PyTree]]:
    """List the user's functions in the argument `constraints`. A `LinearConstraint` has none."""
    nonlinear = [(name, item) for name, item in list_named_constraints(constraints) if not hasattr(item, "A")]
    return [parse_constraint(name, item, n=0).function for name, item in nonlinear]


def list_named_constraints(constraints: object) -> list[tuple[str, Any]]:
    """Return the argument `constraints` as a list of pairs: a name for messages, and one constraint."""
    if constraints is None:
        return []
    items = list(constraints) if isinstance(constraints, list | tuple) else [constraints]
    if len(items) == 1:
        return [("constraints", items[0])]
    return [(f"constraints[{i}]", item) for i, item in enumerate(items)]


def check_constraint_output(
    constraint_name: str, function: object, leaves: list[PyTree] | None, low: ArrayLike, high: ArrayLike
) -> tuple[np.ndarray, np.ndarray]:
    """Check the result of a constraint `function`, and return its lower and upper limits with one entry for each value.

    `leaves` are the arrays that the function returns, or None if it returns None. `low` and `high` are the limits as
    the user gave them. An empty result, which a program may generate from an empty list, gets empty limits.

    **Raises:** `InputError`, for the argument named `constraint_name`, where it returns anything but numbers or the
    limits do not match.
    """
    name = _function_name(function)
    if leaves is None:  # The function lacks its `return`.
        raise InputError(constraint_name, got=f"{name} without a result", expected=_EXPECTED_RESULT)
    count = sum(int(np.prod(leaf.shape)) for leaf in leaves)
    if count == 0:
        return np.zeros(0), np.zeros(0)
    if any(leaf.dtype == bool for leaf in leaves):
        raise InputError(constraint_name, got=f"{name} returning true or false", expected=_EXPECTED_RESULT)
    if any(leaf.dtype.kind in "OSU" for leaf in leaves):
        raise InputError(constraint_name, got=f"{name} returning text or other objects", expected=_EXPECTED_RESULT)

    try:
        lower = np.broadcast_to(np.asarray(low, float), (count,))
        upper = np.broadcast_to(np.asarray(high, float), (count,))
    except TypeError, ValueError:
        got = f"limits of shapes {np.shape(low)} and {np.shape(high)} for {count} values"
        raise InputError(constraint_name, got, expected="a number, or one limit for each value") from None
    if not (lower <= upper).all():
        raise InputError(
            constraint_name,
            got=f"the limits {low} and {high}",
            expected="numbers, the first at most as large as the second",
        )
    return lower, upper


def _function_name(function: object) -> str:
    return getattr(function, "__name__", type(function).__name__)


def parse_constraint(constraint_name: str, item: Any, n: int) -> ConstraintSpec:
    """Parse one constraint on n variables from any of its forms."""
    if isinstance(item, ConstraintSpec):
        return dataclasses.replace(item, name=constraint_name)
    if isinstance(item, Mapping):
        return _parse_dictionary(constraint_name, item)
    if hasattr(item, "lb") and hasattr(item, "ub"):
        return _parse_scipy_object(constraint_name, item, n)
    if not callable(item):
        raise InputError(constraint_name, got=type(item).__name__, expected=_EXPECTED_FORMS)
    return ConstraintSpec(item, takes_args=True, name=constraint_name)


def _parse_dictionary(name: str, item: Mapping[str, Any]) -> ConstraintSpec:
    """Parse a constraint in the form that SciPy's SLSQP and COBYLA take: fun(x, *args) = 0, or ≥ 0 for "ineq"."""
    kind = str(item.get("type")).lower()
    function = item.get("fun")
    jacobian = item.get("jac")
    if kind not in ("eq", "ineq") or not callable(function):
        raise InputError(
            name, got=repr(dict(item)), expected="a dictionary with type 'eq' or 'ineq' and a function fun"
        )
    args = tuple(item.get("args", ()))

    # The lower limit is 0 by default. `wraps` keeps the name of the user's function for messages.
    return ConstraintSpec(
        functools.wraps(function, updated=())(lambda x: function(x, *args)),
        upper=0.0 if kind == "eq" else np.inf,
        jacobian=(lambda x: jacobian(x, *args)) if callable(jacobian) else None,
        name=name,
    )


def _parse_scipy_object(name: str, item: Any, n: int) -> ConstraintSpec:
    """Parse SciPy's `LinearConstraint` or `NonlinearConstraint` on n variables.

    The classes are recognized by their attributes, `A` and `fun`. `name` stands for the constraint in messages.
    """
    keep_feasible = getattr(item, "keep_feasible", False)
    make_spec = functools.partial(ConstraintSpec, lower=item.lb, upper=item.ub, keep_feasible=keep_feasible, name=name)
    if hasattr(item, "A"):
        # A sparse matrix, which has the method `toarray`, stays sparse in the result.
        matrix: Any = item.A if hasattr(item.A, "toarray") else np.atleast_2d(np.asarray(item.A, float))
        if matrix.shape[1] != n:
            raise InputError(
                name, got=f"a matrix of shape {matrix.shape}", expected=f"{n} columns, one for each variable"
            )
        if not np.isfinite(abs(matrix).sum()):
            raise InputError(name, got="a matrix with entries that are not finite", expected="finite numbers")

        def product(x: PyTree) -> jax.Array:
            dense = matrix.toarray() if hasattr(matrix, "toarray") else matrix
            return jnp.asarray(dense, trees.real_dtype(x)) @ trees.flatten(x)

        return make_spec(product, matrix=matrix)

    if not callable(getattr(item, "fun", None)):
        raise InputError(
            name, got=type(item).__name__, expected=f"{_EXPECTED_FORMS}; bounds are the arguments lower and upper"
        )

    # In the place of derivatives, SciPy also takes names of difference schemes, and quasi-Newton objects with a method
    # `update`. Only functions are kept.
    jacobian = getattr(item, "jac", None)
    if not callable(jacobian):
        return make_spec(item.fun)
    hessian = getattr(item, "hess", None)
    is_exact_hessian = callable(hessian) and not hasattr(hessian, "update")
    return make_spec(item.fun, jacobian=jacobian, hessian=hessian if is_exact_hessian else None)
