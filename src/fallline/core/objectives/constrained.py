"""An objective with constraints: `min f(x)` subject to `c(x) = 0`, or to limits of c(x)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..arrays import inputs, trees
from ..arrays.inputs import detached
from ..errors import InputError, is_traced
from ..results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..tracing.program import Program
from .binding import call_with_converted_args, trace_problem, trace_user_function
from .problem import Objective, Problem

__all__ = ["Constrained", "describe_dependent_constraints", "trace_constraints"]

# With rows of norm 1, a Jacobian whose smallest singular value is not above this has dependent rows.
_MAX_DEPENDENT_SINGULAR_VALUE = 1e-6


class MatrixProducts:
    """A constraint function that only multiplies by finite matrices. No code need be compiled to check its values."""

    def __init__(self, function: Callable[..., PyTree]):
        self._function = function

    def __call__(self, x: PyTree, *args: PyTree) -> PyTree:
        return self._function(x, *args)


class Constrained(Problem):
    """An objective with constraints: `c(x)` must be 0, or between two limits.

    **Arguments:**
    - `objective`: a callable `fn(x, *args) -> scalar`, or a `Problem`.
    - `constraints`: a callable `c(x, *args)` that returns real arrays.
    - `args`: further arguments of both.
    - `least`, `most`: the lower and upper limits of c, as numbers or vectors; by default both are 0.

    A point is judged by the `value` of f; by the `stationarity` ‖∇f + Gᵀλ‖ with the best multipliers λ, where G is the
    Jacobian of c; and by the `infeasibility`, the distance of c(x) from its limits. The oracle `constraint` gives c and
    G, at the cost of a gradient.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"constraint"}
    measures: ClassVar[tuple[str, ...]] = ("value", "stationarity", "infeasibility")
    measuring: ClassVar[Calls] = Calls(gradient=1, constraint=1)

    objective: Any
    constraints: Any
    args: tuple
    lower_limits: Any
    upper_limits: Any
    inequalities: tuple[int, ...] = eqx.field(static=True)  # the indices of the constraints with two different limits

    def __init__(
        self,
        objective: Problem | Callable[..., Any],
        constraints: Callable[..., Any],
        args: tuple = (),
        *,
        least: ArrayLike = 0.0,
        most: ArrayLike = 0.0,
    ):
        """Define the problem of minimizing the objective subject to `least` ≤ `constraints(x, *args)` ≤ `most`."""
        if not callable(constraints):
            raise InputError("constraints", got=type(constraints).__name__, expected="a callable c(x, *args)")
        if not isinstance(objective, Problem):
            objective = Objective(objective, args)

        lower, upper = _broadcast_limits(least, most)
        if (lower > upper).any():
            raise InputError("least", got=lower, expected=f"at most `most`, {upper}, in each entry")

        inequality_indices = tuple(map(int, np.flatnonzero(lower < upper)))

        self.objective = objective
        self.constraints = constraints
        self.args = args
        self.lower_limits = lower
        self.upper_limits = upper
        self.inequalities = inequality_indices

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        """Trace the objective and the constraints at the shapes of `x`, and give each constraint its two limits."""
        needs_check = not isinstance(self.constraints, MatrixProducts)
        constraints = trace_constraints(self.constraints, x, rebuild, self.args, is_checked=needs_check)
        count = sum(result.size for result in constraints.program.output_types)
        try:
            limits = [np.broadcast_to(limit, (count,)) for limit in (self.lower_limits, self.upper_limits)]
        except ValueError:
            got = f"{np.shape(self.lower_limits)[0]} limits for {count} constraints"
            raise InputError("least and most", got, expected=f"a number, or {count} of them") from None
        return Constrained(trace_problem(self.objective, x, rebuild), constraints, least=limits[0], most=limits[1])

    @property
    def prices(self) -> Mapping[str, float]:
        """The common cost weights, and that of `constraint`: all constraints with their Jacobian."""
        return {**DEFAULT_ORACLE_COSTS, "constraint": 1.0}

    @property
    def has_aux(self) -> bool:
        """Whether the objective's function returns `(value, aux)`."""
        return getattr(self.objective, "has_aux", False)

    # ---- oracles ------------------------------------------------------------------------------------

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.objective.value(x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return self.objective.value_and_gradient(x)

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        return self.objective.hessian(x)

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return self.objective.hvp(x, v)

    def aux(self, x: PyTree) -> Any:
        return self.objective.aux(x)

    def constraint(self, x: PyTree) -> Float[Array, " m"]:
        """Return c(x), with all of its arrays in one vector."""
        return trees.flatten(self.constraints(x, *self.args))

    def jacobian(self, x: PyTree) -> Float[Array, "m n"]:
        """Return the Jacobian G of the constraints with respect to the flattened point."""
        return jax.jacrev(lambda flat: self.constraint(trees.unflatten(flat, x)))(trees.flatten(x))

    def lagrangian_gradient(self, x: PyTree, multipliers: Float[Array, " m"]) -> tuple[Array, Array, Array]:
        """Return f(x), the constraint violation, and the flat gradient ∇f + Gᵀλ, where G is the Jacobian of c."""
        value, gradient = self.value_and_gradient(x)
        c, transposed_jacobian = jax.vjp(lambda flat: self.constraint(trees.unflatten(flat, x)), trees.flatten(x))
        violation = c - jnp.asarray(self.lower_limits, c.dtype)
        return value, violation, trees.flatten(gradient) + transposed_jacobian(multipliers)[0]

    def lagrangian_hessian(self, x: PyTree, multipliers: Float[Array, " m"]) -> Float[Array, "n n"]:
        """Return ∇²f + Σ λᵢ ∇²cᵢ for the flattened point, from one Hessian–vector product for each variable."""

        def weighted_constraints(flat: Array) -> Array:
            return jnp.vdot(self.constraint(trees.unflatten(flat, x)), multipliers)

        objective_hvp = self.hessian(x)
        flat_x = trees.flatten(x)
        _, constraints_hvp = jax.linearize(jax.grad(weighted_constraints), flat_x)

        def lagrangian_hvp(v: Array) -> Array:
            return trees.flatten(objective_hvp(trees.unflatten(v, x))) + constraints_hvp(v)

        return jax.vmap(lagrangian_hvp)(jnp.eye(flat_x.size, dtype=flat_x.dtype))

    # With a slack s = c(x) for each inequality, the flat point and its slacks v = (x, s) have equations h(v) = 0 and
    # bounds alone.

    def violation(self, v: Float[Array, " n+s"], like: PyTree) -> Float[Array, " m"]:
        """Return h(v) for the flat point and slacks v: each constraint minus its slack, or minus its only limit."""
        n = trees.flat_size(like)
        inequalities = jnp.asarray(self.inequalities, jnp.int32)
        targets = jnp.asarray(self.lower_limits, v.dtype).at[inequalities].set(v[n:])
        return self.constraint(trees.unflatten(v[:n], like)).astype(v.dtype) - targets

    def slack_jacobian(self, v: Float[Array, " n+s"], like: PyTree) -> Float[Array, "m n+s"]:
        """Return the Jacobian of `violation` with respect to the flat point and slacks v."""
        n = trees.flat_size(like)
        inequalities = jnp.asarray(self.inequalities, jnp.int32)
        jacobian = self.jacobian(trees.unflatten(v[:n], like)).astype(v.dtype)

        slack_columns = jnp.zeros((len(jacobian), len(inequalities)), v.dtype)
        slack_columns = slack_columns.at[inequalities, jnp.arange(len(inequalities))].set(-1)
        return jnp.concatenate([jacobian, slack_columns], axis=1)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        """Return the metrics of a point: the value f, the stationarity ‖∇f + Gᵀλ‖, and the infeasibility.

        G is the Jacobian of the constraints c, and the multipliers λ minimize that norm. The infeasibility is the
        distance of c(x) from its limits, `least` and `most`.
        """
        value, gradient = self.value_and_gradient(x)
        gradient = trees.flatten(gradient)
        c = self.constraint(x)
        lower = jnp.asarray(self.lower_limits, c.dtype)
        upper = jnp.asarray(self.upper_limits, c.dtype)

        # Only the constraints at or beyond a limit get a multiplier.
        is_active = (c <= lower) | (c >= upper)
        jacobian = jnp.where(is_active[:, None], self.jacobian(x), 0)
        multipliers = jnp.linalg.lstsq(jacobian.T, -gradient)[0]
        violation = c - jnp.clip(c, lower, upper)
        return {
            "value": value,
            "stationarity": jnp.linalg.norm(gradient + multipliers @ jacobian),
            "infeasibility": jnp.linalg.norm(violation),
        }

    # ---- what is known of the objective -------------------------------------------------------------

    def check(self, x: PyTree) -> None:
        count = self.lower_limits.size - len(self.inequalities)
        n = trees.flat_size(x)
        if count > n:
            raise InputError(
                "constraints", got=f"{count} equations for {n} coordinates", expected="at most as many as variables"
            )

    @property
    def lower_bound(self) -> Any:
        return self.objective.lower_bound

    def kinks(self, x: PyTree) -> list[str]:
        return self.objective.kinks(x)

    @property
    def label(self) -> str:
        return f"Constrained({self.objective.label})"


def _broadcast_limits(lower_limit: ArrayLike, upper_limit: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Check the lower and upper limits of the constraints, and return them as two numbers or two equal-size vectors."""
    lower = _as_limit("least", lower_limit)
    upper = _as_limit("most", upper_limit)
    if lower.ndim == upper.ndim == 1 and lower.size != upper.size:
        raise InputError("most", got=trees.describe_array(upper), expected=f"as many numbers as `least`, {lower.size}")
    lower, upper = np.broadcast_arrays(lower, upper)
    return lower, upper


def _as_limit(name: str, limit: ArrayLike) -> np.ndarray:
    """Convert the argument `name` to a number or a vector without NaN."""
    expected = "a number, or one for each constraint"
    try:
        array = np.asarray(detached(limit), float)
    except TypeError, ValueError:
        raise InputError(name, got=trees.describe_array(limit), expected=expected) from None
    if array.ndim > 1:
        raise InputError(name, got=trees.describe_array(array), expected=expected)
    inputs.check_no_nan(name, array)
    return array


class _Traced(eqx.Module):
    """The constraints as a program and its data, so that equal ones share compiled code."""

    program: Program = eqx.field(static=True)
    consts: list[Any]
    args: list[Any]

    def __call__(self, x: PyTree) -> PyTree:
        return self.program(self.consts, x, self.args)


def trace_constraints(
    constraints: Callable[..., Any], x: PyTree, rebuild: Callable[..., Any], args: tuple, *, is_checked: bool = True
) -> _Traced:
    """Trace the user's `constraints(rebuild(x), *args)` at the shapes of `x`, and return it as a function of the point.

    The result holds the traced program and its arrays separately, so that equal constraints share compiled code.

    **Arguments:**
    - `rebuild`: converts `x` to the type that the user's code expects, such as a model.
    - `is_checked`: whether to check that the constraint values at `x` are real and finite.

    **Raises:** `InputError` if the constraint function raises an error or fails the check.
    """
    if isinstance(constraints, _Traced):  # An earlier call has traced the constraints already.
        return constraints
    name = getattr(constraints, "__name__", type(constraints).__name__)

    def trace_with(converted_args: tuple) -> _Traced:
        program, captured, data = trace_user_function("constraints", name, constraints, x, rebuild, converted_args)
        return _Traced(program=program, consts=captured, args=data)

    function = call_with_converted_args(args, trace_with)
    if is_checked:
        _check_constraint_values(function, name, x)
    return function


def _check_constraint_values(function: _Traced, name: str, x: PyTree) -> None:
    """Raise `InputError` unless the constraint function called `name` returns real, finite numbers at `x`."""
    outputs = function.program.output_types
    are_real = all(jnp.issubdtype(output.dtype, jnp.floating) for output in outputs)
    if not are_real or sum(output.size for output in outputs) == 0:
        got = ", ".join(map(trees.describe_array, outputs)) or "nothing"
        raise InputError("constraints", got=f"{name} returning {got}", expected="real floating arrays")

    # Inside `jit` or `vmap`, there are no concrete numbers to check.
    is_inside_transformation = is_traced((x, function.consts, function.args))
    if not is_inside_transformation:
        inputs.check_finite("constraints", function(x))


def describe_dependent_constraints(jacobian: ArrayLike, violation: ArrayLike, places: ArrayLike | None = None) -> str:
    """Say in words which constraints repeat or contradict each other at a point; empty if they are independent.

    **Arguments:**
    - `jacobian`: the Jacobian of the constraints, of shape `(m, n)`.
    - `violation`: the values of the constraints, of shape `(m,)`.
    - `places`: the numbers by which the text names the constraints, by default 0, 1, ….
    """
    jacobian = np.asarray(jacobian, np.float64)
    violation = np.asarray(violation, np.float64)
    labels = np.arange(len(violation)) if places is None else np.asarray(places)
    if len(labels) == 0 or not np.isfinite(jacobian).all() or not np.isfinite(violation).all():
        return ""

    row_norms = np.linalg.norm(jacobian, axis=1)
    if (row_norms == 0).any():
        return f"constraint {labels[np.argmin(row_norms)]} does not change with any variable"

    # With the gradients scaled to unit length, the test of the rank does not depend on the constraints' units.
    left_vectors, singular_values, _ = np.linalg.svd(jacobian / row_norms[:, None], full_matrices=True)
    has_full_row_rank = len(singular_values) == len(row_norms) and singular_values[-1] > _MAX_DEPENDENT_SINGULAR_VALUE
    if has_full_row_rank:
        return ""

    # The last left singular vector has the weights of a combination of the gradients that vanishes. The constraints
    # only repeat each other if the same combination of their scaled violations vanishes too.
    weights = left_vectors[:, -1]
    scaled_violations = violation / row_norms
    is_inconsistent = abs(weights @ scaled_violations) > 1e-6 * (1 + np.abs(weights) @ np.abs(scaled_violations))
    verb = "contradict" if is_inconsistent else "repeat"

    involved = labels[np.abs(weights) > 0.1 * np.abs(weights).max()]  # smaller weights are not worth naming
    return f"the constraints {', '.join(map(str, involved[:-1]))} and {involved[-1]} {verb} each other"
