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

    The extra `args` are bound to each. Return the objective, the gradient and the Hessian–vector product; the wrapper
    of one that was not given has the `function` None.
    """
    args = args if isinstance(args, tuple) else (args,)
    if not callable(fun):
        raise InputError("fun", got=repr(fun), expected="a function of a NumPy vector")

    # In SciPy, `jac=True` means that `fun` returns the value and the gradient. A name of differences means none.
    objective = Counted(fun, args)
    if jac is True:
        objective = _ValueAndGradient(fun, args)
        jac = objective.gradient
    elif jac is False or (isinstance(jac, str) and jac in FINITE_DIFFERENCE_SCHEMES):
        jac = None

    for name, function in (("jac", jac), ("hessp", hessp)):
        if function is not None and not callable(function):
            raise InputError(name, got=repr(function), expected="a function of a NumPy vector")

    # A function `hess` takes precedence over `hessp`, and `Products` multiplies by its matrix. `hess` may also name
    # differences or be a quasi-Newton update, which only SciPy's methods use.
    hessian_product = Products(hess, args) if callable(hess) else Counted(hessp, args, np.ravel)
    return UserFunctions(objective, Counted(jac, args, np.ravel), hessian_product)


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

    # The wrapper of a derivative that the user has not given holds no function.
    given_functions = [wrapper if wrapper.function else None for wrapper in counted]
    objective = HostObjective(HostFunctions(*given_functions), Flattener(start))  # type: ignore[arg-type]
    if checks:
        check_given(objective, start, lower, upper)

    def evaluate(x: np.ndarray) -> np.ndarray:
        """Return the objective's value as a vector of one entry, since `Numerical` expects a vector."""
        value = objective.functions.call_by_name("value", x)
        return np.array([value]) if isinstance(value, float) else objective.as_value(value).reshape(1)

    derivatives = _given_derivatives(UserFunctions(*counted), objective)
    function = Numerical(evaluate, lower, upper, is_scalar=True, **derivatives)  # pyright: ignore[reportArgumentType]
    problem = HostProblem(Scalar(function), lower, upper, start)
    if list_named_constraints(constraints):
        return dataclasses.replace(problem, constraints=host_constraints(problem, constraints, (), traces=False))

    # If the Hessian is too large to be formed, the certificate uses Lanczos' method, which runs in JAX.
    jax_problem = _prepare_for_jax(objective, start)
    return dataclasses.replace(problem, traced=lambda: jax_problem)


def _prepare_for_jax(objective: HostObjective, start: np.ndarray) -> PreparedProblem:
    """Wrap the user's NumPy functions as a problem that JAX can call. The point is a flat vector already."""
    oracles = Oracles(objective.functions.value, objective.functions.gradient, objective.functions.hvp)
    return PreparedProblem(problem=oracles, x=start, rebuild=lambda x: x, declared=oracles)


def _given_derivatives(functions: UserFunctions, objective: HostObjective) -> dict[str, Callable[..., np.ndarray]]:
    """Return the derivatives that the user has given, as keyword arguments for `Numerical`.

    `Numerical` describes a function with several outputs. So the gradient becomes a Jacobian with one row, and the
    Hessian is multiplied by the weight of the single output.
    """
    derivatives: dict[str, Callable[..., np.ndarray]] = {}

    def compute_jacobian(x: np.ndarray) -> np.ndarray:
        return objective.gradient(x).astype(np.float64)[None]

    if functions.gradient.function:
        derivatives["jacobian"] = compute_jacobian

    # The wrapper is a `Products` if the user has given the Hessian as a matrix, and not only its products with vectors.
    hessian = functions.hessian_product
    if isinstance(hessian, Products):
        derivatives["curvature"] = lambda x, weights: weights[0] * as_matrix(hessian.matrix(x), len(x))
    elif hessian.function:
        derivatives["product"] = lambda x, weights, v: weights[0] * objective.product(x, v)
    return derivatives
