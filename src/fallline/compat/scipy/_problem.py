"""The arguments of `scipy.optimize.minimize` as a problem for the default solver."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from ..._engine.problem.constraints import as_matrix, host_constraints
from ..._engine.problem.conversion import check_given
from ..._engine.problem.differences import Numerical
from ..._engine.problem.objectives import Scalar
from ..._engine.problem.problem import HostProblem
from ...core.errors import InputError
from ...core.objectives.constraint_forms import list_named_constraints
from ...core.objectives.host_functions import Flattener, HostFunctions, HostObjective
from ...core.objectives.oracles import Oracles
from ...core.objectives.prepared import PreparedProblem
from .arguments import Counted, Products, split_bounds

__all__ = ["FINITE_DIFFERENCE_SCHEMES", "UserFunctions", "functions_of", "problem_of"]

FINITE_DIFFERENCE_SCHEMES = ("2-point", "3-point", "cs")


class UserFunctions(NamedTuple):
    """The user's functions, with counts of their calls. The `function` of one that was not given is None."""

    objective: Counted
    gradient: Counted
    hessian_product: Counted


class _ValueAndGradient(Counted):
    """An objective that returns its gradient too. The two share the last call, and all calls count."""

    _last_x: np.ndarray | None = None
    _last_answer: tuple[ArrayLike, ArrayLike] = (np.nan, np.nan)

    def _evaluate(self, x: np.ndarray) -> tuple[ArrayLike, ArrayLike]:
        if self._last_x is None or not np.array_equal(x, self._last_x):
            x_copy = x.copy()  # taken first, since the function may overwrite its argument
            self._last_answer = super().__call__(x)
            self._last_x = x_copy
        return self._last_answer

    def __call__(self, *points: np.ndarray) -> ArrayLike:
        return self._evaluate(points[0])[0]

    def gradient(self, x: np.ndarray, *_: object) -> ArrayLike:
        return self._evaluate(x)[1]


def functions_of(fun: object, args: object, jac: object, hess: object, hessp: object) -> UserFunctions:
    """Check the functions among the arguments of SciPy's `minimize`, and wrap them so that their calls are counted.

    Each wrapper appends the extra `args` to its calls. Return wrappers for the objective, the gradient and the
    Hessian–vector product. If the user has not given a derivative, its wrapper holds None instead of a function.
    """
    args = args if isinstance(args, tuple) else (args,)
    if not callable(fun):
        raise InputError("fun", got=repr(fun), expected="a function of a NumPy vector")

    # In SciPy, `jac=True` means that `fun` returns the value and the gradient.
    # A string such as "2-point" asks for finite differences, so there is no gradient function.
    objective = Counted(fun, args)
    if jac is True:
        objective = _ValueAndGradient(fun, args)
        jac = objective.gradient
    elif jac is False or (isinstance(jac, str) and jac in FINITE_DIFFERENCE_SCHEMES):
        jac = None

    for name, function in (("jac", jac), ("hessp", hessp)):
        if function is not None and not callable(function):
            raise InputError(name, got=repr(function), expected="a function of a NumPy vector")

    # The Hessian matrix `hess` takes precedence over `hessp`. A `hess` that is not a function, such as "2-point", is
    # ignored here, since only SciPy's methods use it.
    # `Products` turns the matrix function into Hessian–vector products, and `shaped` flattens each returned array.
    hessian_product = Products(hess, args) if callable(hess) else Counted(hessp, args, shaped=np.ravel)
    gradient = Counted(jac, args, shaped=np.ravel)
    return UserFunctions(objective, gradient, hessian_product)


def problem_of(
    counted: tuple[Counted, Counted, Counted],
    x: np.ndarray,
    bounds: object,
    constraints: object,
    *,
    checks: bool = True,
) -> HostProblem:
    """Build the default solver's problem from the user's functions and from SciPy's bounds and constraints.

    Finite differences replace the derivatives that the user has not given.

    **Arguments:**
    - `counted`: the objective, the gradient and the Hessian–vector product, in wrappers that count their calls.
    - `x`: the initial point, which is clipped to the bounds.
    - `checks`: whether to test the given derivatives against finite differences.
    """
    lower, upper = split_bounds(bounds, len(x))
    start = np.clip(x, lower, upper)

    # Wrap the functions in two steps: first check their outputs, and then add the missing derivatives.
    user_functions = UserFunctions(*counted)
    objective = _wrap_user_functions(user_functions, start)
    if checks:
        check_given(objective, start, lower, upper)  # raises an `InputError` for a wrong derivative

    objective_with_derivatives = _complete_derivatives(user_functions, objective, lower, upper)
    problem = HostProblem(objective_with_derivatives, lower, upper, start)

    has_constraints = bool(list_named_constraints(constraints))
    if has_constraints:
        # The constraints are NumPy functions, so JAX must not try to trace them.
        stacked_constraints = host_constraints(problem, constraints, args=(), traces=False)
        return dataclasses.replace(problem, constraints=stacked_constraints)

    # Always attach a form of the problem that JAX can call. It is used only if the Hessian is too large to be formed:
    # the test for a minimum then needs Lanczos' method, which is written in JAX.
    jax_problem = _prepare_for_jax(objective, start)
    return dataclasses.replace(problem, traced=lambda: jax_problem)


def _wrap_user_functions(functions: UserFunctions, start: np.ndarray) -> HostObjective:
    """Bundle the user's objective and derivatives as functions of a vector with the shape of `start`."""
    # The wrapper of a derivative that the user has not given holds no function.
    value, gradient, hessian_product = (wrapper if wrapper.function else None for wrapper in functions)
    given_functions = HostFunctions(value, gradient, hessian_product)  # type: ignore[arg-type]
    return HostObjective(given_functions, Flattener(start))


def _complete_derivatives(
    functions: UserFunctions, objective: HostObjective, lower: np.ndarray, upper: np.ndarray
) -> Scalar:
    """Return the objective with a gradient and a Hessian, by finite differences where the user has given none.

    `functions` are the user's callables. `objective` wraps them, and checks what they return. The finite differences
    stay within the bounds `lower` and `upper`.
    """

    def evaluate(x: np.ndarray) -> np.ndarray:
        """Call the user's objective, and return its value as a vector of one entry."""
        # "value" selects the user's objective, as opposed to its derivatives.
        returned = objective.functions.call_by_name("value", x)
        if isinstance(returned, float):
            return np.array([returned])
        checked_value = objective.as_value(returned)  # raises an error unless this is one real number
        return checked_value.reshape(1)

    given_derivatives = _given_derivatives(functions, objective)

    # `Numerical` represents a vector-valued function, and supplies missing derivatives by finite differences.
    vector_function = Numerical(evaluate, lower, upper, is_scalar=True, **given_derivatives)  # pyright: ignore[reportArgumentType]

    # `Scalar` turns a function with one output into an objective.
    return Scalar(vector_function)


def _prepare_for_jax(objective: HostObjective, start: np.ndarray) -> PreparedProblem:
    """Wrap the user's NumPy functions as a problem that JAX can call. The point is a flat vector already."""
    oracles = Oracles(objective.functions.value, objective.functions.gradient, objective.functions.hvp)
    return PreparedProblem(problem=oracles, x=start, rebuild=lambda x: x, user_problem=oracles)


def _given_derivatives(functions: UserFunctions, objective: HostObjective) -> dict[str, Callable[..., np.ndarray]]:
    """Return the derivatives that the user has given, as keyword arguments for the finite-difference class `Numerical`.

    That class describes a vector-valued function F, and the objective is the special case with one output F₀. The keys
    are:
    - "jacobian": the Jacobian of F, which is the gradient as a single row.
    - "curvature": the weighted sum Σ wᵢ ∇²Fᵢ, which is w₀ times the Hessian.
    - "product": the product of that sum with a vector v.
    """
    derivatives: dict[str, Callable[..., np.ndarray]] = {}

    def compute_jacobian(x: np.ndarray) -> np.ndarray:
        return objective.gradient(x).astype(np.float64)[None]

    # Each wrapper holds the user's callable as `function`, which is None if the user has given none.
    if functions.gradient.function:
        derivatives["jacobian"] = compute_jacobian

    # The user may give SciPy's `hess`, which returns a matrix, or `hessp`, which returns a product with a vector.
    hessian_wrapper = functions.hessian_product
    if isinstance(hessian_wrapper, Products):  # This class computes products from the matrix of `hess`.
        derivatives["curvature"] = lambda x, weights: weights[0] * as_matrix(hessian_wrapper.matrix(x), len(x))
    elif hessian_wrapper.function:  # The user has given `hessp`.
        derivatives["product"] = lambda x, weights, v: weights[0] * objective.product(x, v)
    return derivatives
