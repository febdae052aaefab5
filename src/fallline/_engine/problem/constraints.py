"""Constraints as functions of a NumPy vector. Sparse matrices stay sparse."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, summarize_error, warn_user
from ...core.models.torch_problem import TorchProblem
from ...core.objectives._plain_calls import real_vector
from ...core.objectives.constrained import trace_constraints
from ...core.objectives.constraint_forms import ConstraintSpec, check_constraint_output, parse_constraints
from ...core.objectives.host_functions import Flattener
from .compiled import Compiled
from .differences import Numerical
from .faithfulness import trace_matches_plain_calls
from .functions import MAX_DENSE_VARIABLES, Function, Linear
from .matrices import Matrix, dense
from .problem import Constraints, HostProblem, Variables
from .torch_constraints import TorchConstraint

__all__ = ["as_matrix", "host_constraints"]

_ACCEPTS_START = "a function that accepts x0"
_Shapes = list[jax.ShapeDtypeStruct]


def host_constraints(
    problem: HostProblem | Variables, constraints: object, args: tuple, *, traces: bool = True
) -> Constraints | None:
    """Convert the argument `constraints` of `minimize` to one vector function with lower and upper limits.

    **Arguments:**
    - `problem`: supplies the initial point and the bounds.
    - `args`: the extra arguments of the user's functions.
    - `traces`: if True, compile each function that JAX can trace. All other functions get finite differences.

    **Returns:** None if all constraints are empty, as those are that a program generates from an empty list.

    **Raises:** `InputError` for anything but constraints, for a function that fails at the initial point, and if that
    point violates a constraint with `keep_feasible`.
    """
    variables = problem
    if isinstance(variables, HostProblem):
        variables = Variables(variables.template, variables.rebuild, variables.lower, variables.upper)
    specs = parse_constraints(constraints, len(variables.lower))
    converted = [_convert_constraint(spec, variables, args, traces=traces) for spec in specs]
    if not any(len(constraint.lower_limits) for constraint in converted):
        return None
    combined = Constraints.join(converted)
    _check_initial_point(combined, variables.flat_start)
    return combined


def _convert_constraint(constraint: ConstraintSpec, variables: Variables, args: tuple, *, traces: bool) -> Constraints:
    """Convert one of the user's constraints to a function of flat vectors, with its limits.

    `args` are the extra arguments of the user's function, and `traces` says whether JAX may compile that function.
    """
    n = len(variables.lower)
    if constraint.matrix is not None:
        matrix = as_matrix(constraint.matrix, n)
        function, shapes = Linear(matrix), [jax.ShapeDtypeStruct(matrix.shape[:1], np.float64)]
    elif variables.in_torch is not None and variables.in_torch.is_in_pytorch(lambda x: constraint.evaluate(x, *args)):
        function, shapes = _torch_constraint(constraint, variables, variables.in_torch, args)
    elif traces and (compiled := _compile_constraint(constraint, variables, args)) is not None:
        function, shapes = compiled
    elif variables.in_torch is not None and constraint.jacobian is None:
        function, shapes = _torch_constraint(constraint, variables, variables.in_torch, args)
    else:
        function, shapes = _numerical_constraint(constraint, variables, args)

    lower, upper = check_constraint_output(
        constraint.name, constraint.function, shapes, constraint.lower, constraint.upper
    )
    if not lower.size:  # As a matrix without rows it has no effect on the choice of the algorithm.
        return Constraints(Linear(np.zeros((0, n))), lower, upper, np.zeros(0, bool))

    # Only an inequality can be kept feasible during the run.
    keeps_feasible = np.broadcast_to(constraint.keep_feasible, len(lower)) & (lower < upper)
    return Constraints(function, lower, upper, keeps_feasible)


def _check_initial_point(constraints: Constraints, start: np.ndarray) -> None:
    """Raise an `InputError` unless all constraints are finite at `start` and the `keep_feasible` constraints hold."""
    if not np.isfinite(constraints.function.values(start)).all():
        raise InputError("constraints", got="values that are not finite at x0", expected="finite numbers")
    violated = np.flatnonzero(constraints.keep_feasible & (constraints.excess(start) != 0))
    if violated.size:
        raise InputError(
            "x0", got=f"a point that violates constraint {violated[0]}", expected="a feasible one, for keep_feasible"
        )


def as_matrix(matrix: Any, n: int) -> Matrix:
    """What a user's function returns as a matrix of n columns: sparse only if it is so and large."""
    if hasattr(matrix, "tocsr"):
        from scipy import sparse

        matrix = sparse.csr_array(matrix, dtype=np.float64)
        return matrix if n > MAX_DENSE_VARIABLES else dense(matrix)
    if hasattr(matrix, "matvec"):  # SciPy's LinearOperator
        return matrix @ np.eye(n)
    return np.asarray(matrix, np.float64).reshape(-1, n)


def _flat_values(traced: Callable[[PyTree], PyTree], x: PyTree) -> Array:
    return trees.flatten(jax.tree.map(jnp.asarray, traced(x)))  # a constant result is a Python number


def _compile_constraint(
    constraint: ConstraintSpec, variables: Variables, args: tuple
) -> tuple[Function, _Shapes] | None:
    """Return a constraint as a compiled function of flat points, with the shapes and dtypes of its results.

    `args` are passed on if the constraint takes them. Return None if JAX cannot trace the function, or if the trace
    gives other values than a plain call.
    """
    initial_point = variables.template
    extra_args = args if constraint.takes_args else ()

    # The results are validated by the caller.
    make_trace = functools.partial(
        trace_constraints, constraint.function, initial_point, variables.rebuild, extra_args, is_checked=False
    )
    try:
        traced_constraint = make_trace()
    except InputError:
        return None

    result_shapes = traced_constraint.program.output_types
    if not result_shapes:  # Only a plain call tells None from an empty list.
        return None
    num_values = sum(shape.size for shape in result_shapes)
    compiled = Compiled(
        _flat_values, traced_constraint, initial_point, size=num_values, lower=variables.lower, upper=variables.upper
    )
    compiled.is_smooth = not traced_constraint.program.nonsmooth_operations()

    # An empty or Boolean result cannot be compared below. The caller deals with it.
    if not compiled.padded_size or any(shape.dtype == bool for shape in result_shapes):
        return compiled, result_shapes

    def call_plainly(x: PyTree) -> np.ndarray:
        return real_vector(constraint.evaluate(variables.rebuild(x), *args))

    is_trace_faithful = trace_matches_plain_calls(
        compiled,
        evaluate_traced=compiled.probe,
        evaluate_plain=call_plainly,
        variables=variables,
        user_function=constraint.function,
        traced=traced_constraint,
        retrace=make_trace,
    )
    return (compiled, result_shapes) if is_trace_faithful else None


def _torch_constraint(
    constraint: ConstraintSpec, variables: Variables, problem: TorchProblem, args: tuple
) -> tuple[Function, _Shapes | None]:
    """Convert a constraint of a PyTorch problem to a function of a flat vector. Also return its results' shapes.

    The constraint is first called like the loss, with the module or the tensors. If that fails, it is called with NumPy
    arrays. Its derivatives come from autograd if those are right, and otherwise from finite differences.
    """
    bounds = variables.lower, variables.upper
    try:
        function = TorchConstraint(
            lambda x: constraint.evaluate(x, *args), problem, Flattener(variables.template), *bounds
        )
    except Exception as torch_error:  # A function that was written for arrays may refuse tensors with any error.
        try:
            return _numerical_constraint(constraint, variables, args)
        except InputError as array_error:
            got = f"{constraint.label}, which fails in PyTorch with {summarize_error(torch_error)}"
            cause = array_error.__cause__
            array_failure = summarize_error(cause if isinstance(cause, Exception) else array_error)
            raise InputError(
                constraint.name, f"{got}, and on arrays with {array_failure}", _ACCEPTS_START
            ) from torch_error

    if function.is_random():
        warn_user(f"{constraint.name}: {constraint.label} is random, and holds for one draw; eval() turns dropout off")
    if function.has_right_derivatives():
        return function, function.shapes
    if function.reads_other_parameters:
        got = f"{constraint.label}, which does not depend on the parameters that it is given"
        raise InputError(constraint.name, got, expected="a function that uses its first argument, as the loss does")
    return Numerical(function.function, *bounds), function.shapes


def _numerical_constraint(
    constraint: ConstraintSpec, variables: Variables, args: tuple
) -> tuple[Function, _Shapes | None]:
    """Wrap a constraint that JAX does not trace as a function of flat NumPy vectors.

    Finite differences supply the derivatives that the constraint does not have.

    Return the function and the shapes of its results, or None for the result None. Raise an `InputError` if it fails
    at the initial point.
    """
    n = len(variables.lower)
    jacobian = constraint.jacobian
    hessian = constraint.hessian
    to_user_point = variables.make_point_converter()

    try:
        # Send the initial point through the same conversion as all later points.
        initial_point = to_user_point(variables.flat_start)
        first_result = constraint.evaluate(initial_point, *args)
    except Exception as error:
        got = f"{constraint.label}, which fails at x0 with {summarize_error(error)}"
        raise InputError(constraint.name, got, _ACCEPTS_START) from error

    def flat_values(x: np.ndarray) -> np.ndarray:
        return real_vector(constraint.evaluate(to_user_point(x), *args))

    flat_jacobian = jacobian and (lambda x: as_matrix(jacobian(to_user_point(x)), n))
    flat_hessian = hessian and (lambda x, weights: as_matrix(hessian(to_user_point(x), weights), n))

    function = Numerical(flat_values, variables.lower, variables.upper, jacobian=flat_jacobian, curvature=flat_hessian)
    if first_result is None:
        return function, None
    shapes = [
        jax.ShapeDtypeStruct(array.shape, array.dtype) for array in map(np.asarray, jax.tree.leaves(first_result))
    ]
    return function, shapes
