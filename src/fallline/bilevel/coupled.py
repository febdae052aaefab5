"""Bilevel problems with constraints that couple x and y: budgets, proportions, bounds that are learned.

min over (x, y) ∈ C of f(x, y),   y ∈ argmin over y' of { g(x, y') : (x, y') ∈ C }
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, call_or_raise_input_error
from ..core.results.calls import Calls
from ..parts.prox import Prox
from .metric import MAX_PRECONDITIONED_SIZE, NUM_INITIAL_HESSIANS, NUM_NEWTON_STEPS, improve_preconditioner_factor
from .polyhedra import Linear, find_multipliers
from .problem import Bilevel, LevelFunction, check_set, is_negligible_gain, split_pair, subtract

__all__ = ["CoupledBilevel"]

_ROUNDING_EPSILONS = 8  # a violation below so many machine epsilons times the largest one counts as rounding
_MAX_EIGENVALUE_ERROR = 0.5  # a preconditioned Hessian with eigenvalues this close to 1 counts as the identity


class CoupledBilevel(Bilevel):
    """Minimize `upper` over x, where y minimizes `lower` among the y with (x, y) in a convex set C.

    **Arguments:**
    - `upper`, `lower`: functions `(x, y) -> scalar`; `lower` is convex in y.
    - `both`: C, a set of pairs with a projection: `HalfSpace`, `Affine` or `Polyhedron` of `bilevel.polyhedra`,
      or another `Prox` with `project`. The columns of a matrix belong to the entries of x, then to those of y.
    - `constraint`: for other sets than those three: h, a function `(x, y) -> array` with h ≤ 0 in C, convex in y. Scale
      it so that its gradients are of order 1.
    - `y_set`: a simple set Y that holds C in its y: bounds that need no multipliers.

    The metrics are `value`, which is f(x, y), and `infeasibility`, the distance of the pair from C.

    **Raises:** `InputError` for sets without a projection, and a set whose constraints are not known.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "upper_gradient", "lagrangian_gradient"})
    measures: ClassVar[tuple[str, ...]] = ("value", "infeasibility")
    measuring: ClassVar[Calls] = Calls(value=1)

    coupling_set: Prox
    constraint: LevelFunction | None

    def __init__(
        self,
        upper: LevelFunction,
        lower: LevelFunction,
        both: Prox,
        *,
        constraint: LevelFunction | None = None,
        y_set: Prox | None = None,
    ):
        """Store the objectives of the two levels, and the convex set C of feasible pairs (x, y).

        **Arguments:**
        - `upper`, `lower`: the objective functions of the upper and the lower level.
        - `both`: the set C, given by its projection. It is named so because it constrains both variables.
        - `constraint`: a function h(x, y) such that C is the set where h ≤ 0. A linear set does not need it.
        - `y_set`: simple bounds on y alone.
        """
        super().__init__(upper, lower, y_set=y_set)
        coupling_set = both
        check_set("both", coupling_set, optional=False)

        # A linear set A v ≤ b has its own constraint function: the method `excess`, which returns A v − b.
        has_own_constraint = hasattr(coupling_set, "excess")
        if constraint is None and not has_own_constraint:
            got = f"{type(coupling_set).__name__} without a constraint"
            raise InputError(
                "both", got, expected="a HalfSpace, Affine or Polyhedron, or also `constraint`, a function (x, y)"
            )
        if constraint is not None and not callable(constraint):
            raise InputError(
                "constraint", got=repr(constraint), expected="a function (x, y) -> array, at most 0 in the set"
            )
        self.coupling_set = coupling_set
        self.constraint = constraint

    def excess(self, x: PyTree, y: PyTree) -> Float[Array, " l"]:
        """Compute h(x, y), which is at most 0 in C, and 0 for an equality constraint."""
        if self.constraint is None:
            return self.coupling_set.excess((x, y))  # type: ignore[attr-defined]
        return jnp.ravel(self._call_level(self.constraint, x, y, None))

    @property
    def equal(self) -> Bool[np.ndarray, " l"] | bool:
        """Which constraints are equalities."""
        return self.coupling_set.equal if self.constraint is None else False  # type: ignore[attr-defined]

    def lagrangian_gradient(
        self, x: PyTree, y: PyTree, multipliers: Float[Array, " l"]
    ) -> tuple[tuple[PyTree, PyTree], Float[Array, " l"]]:
        """Compute the gradients of g + λᵀh in x and y, and the value of h."""

        def lagrangian(x: PyTree, y: PyTree) -> tuple[Array, Array]:
            excess = self.excess(x, y)
            return self.lower_value(x, y, None) + multipliers @ excess, excess

        return jax.grad(lagrangian, (0, 1), has_aux=True)(x, y)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        distance = trees.norm(subtract(x, self.coupling_set(x, 1.0)))
        return {"value": self.value(x), "infeasibility": distance}

    def reduced(self, x: PyTree) -> tuple[Callable[[PyTree], Array] | None, PyTree]:
        """As for `Bilevel`. The function is None unless y is small, and all constraints are linear and involve it."""
        outer, y = split_pair(x)
        if not isinstance(self.coupling_set, Linear) or self.constraint is not None or self.y_set is not None:
            return None, outer
        y_columns = np.asarray(self.coupling_set.matrix)[:, trees.flat_size(outer) :]
        if trees.flat_size(y) > MAX_PRECONDITIONED_SIZE or not y_columns.any(axis=1).all():
            return None, outer
        return jax.tree_util.Partial(_reduced_value, self, (outer, y)), outer

    def check(self, x: PyTree) -> None:
        """Check that the set's projection and its constraint function can be traced, and that the constraint is real.

        `x` is the pair of the upper and the lower variable. Errors name the constructor's arguments: "both" for the
        set, and "constraint" for the function.
        """
        super().check(x)
        upper_variable, lower_variable = split_pair(x)
        constraint = self.excess  # the function of the two variables that is at most 0 in this set

        def project(pair: PyTree) -> PyTree:
            return self.coupling_set(pair, 1.0)  # The proximal map of a set is its projection, for any step.

        call_or_raise_input_error("both", type(self.coupling_set).__name__, lambda: jax.eval_shape(project, x))
        constraint_values = call_or_raise_input_error(
            "constraint", "a function", lambda: jax.eval_shape(constraint, upper_variable, lower_variable)
        )
        if not jnp.issubdtype(constraint_values.dtype, jnp.floating):
            raise InputError(
                "constraint",
                got=f"a function returning {trees.describe_array(constraint_values)}",
                expected="an array of real numbers",
            )


def _solve_lower_level(
    problem: CoupledBilevel, x: PyTree, y_start: PyTree
) -> tuple[PyTree, Bool[Array, " l"], Bool[Array, ""]]:
    """Minimize the lower objective g(x, ·) under linear constraints, by projected Newton steps from `y_start`.

    The Hessian H is represented by a factor P, which each iteration improves toward Pᵀ H P = I.

    Return y, a mask of the active constraints, and whether y is a strict minimum.
    """
    # The constraints are A (x, y) ≤ b, and some may be equations. A has the columns of x first, then those of y.
    linear_constraints = cast(Linear, problem.coupling_set)
    y_columns = linear_constraints.matrix[:, trees.flat_size(x) :]
    is_equation = problem.equal
    lower_objective = problem.total_lower
    dtype = trees.real_dtype(y_start)

    def gradient(y: PyTree) -> PyTree:
        return jax.grad(lower_objective, argnums=1)(x, y)

    def project_step(step: Array, y: PyTree, P: Array) -> tuple[Array, Array]:
        """Project a step s so that y + P s is feasible, and return the projected step and the multipliers."""
        rows = y_columns @ P
        norms = jnp.linalg.norm(rows, axis=1)
        constraint_values = problem.excess(x, y)  # A (x, y) − b
        violation = (constraint_values + rows @ step) / norms
        unit_rows = rows / norms[:, None]
        rounding = _ROUNDING_EPSILONS * jnp.finfo(dtype).eps * jnp.abs(violation).max()
        multipliers = find_multipliers(unit_rows @ unit_rows.T, violation, jnp.asarray(is_equation), rounding)
        return step - multipliers @ unit_rows, multipliers

    def iterate(state: tuple[Array, Array], should_move: Array) -> tuple[tuple[Array, Array], tuple[Array, Array]]:
        """Improve P, and take a step if `should_move`. Also return the multipliers and the step's predicted gain."""
        flat_y, old_P = state
        y = trees.unflatten(flat_y, y_start)
        P, eigenvalues = improve_preconditioner_factor(gradient, y, old_P)

        # In the variables s of y + P s, the Hessian is the identity, so Newton's step is a projected gradient step.
        unconstrained_step = -trees.flatten(gradient(y)) @ P  # −Pᵀ ∇g
        step, multipliers = project_step(unconstrained_step, y, P)

        # The gain is the decrease of g that Newton's step predicts. If Pᵀ H P is not near the identity, H may not be
        # positive definite, and the gain is set to infinity.
        is_definite = jnp.all(jnp.abs(eigenvalues - 1) < _MAX_EIGENVALUE_ERROR)
        gain = jnp.where(is_definite, step @ step / 2, jnp.inf)
        new_y = jnp.where(should_move, flat_y + P @ step, flat_y)
        return (new_y, P), (multipliers, gain)

    # The first iterations only build P. The remaining iterations also move y.
    start = (trees.flatten(y_start), jnp.eye(trees.flat_size(y_start), dtype=dtype))
    warm_up_iterations = NUM_INITIAL_HESSIANS
    should_move_by_iteration = jnp.arange(warm_up_iterations + NUM_NEWTON_STEPS) >= warm_up_iterations
    with jax.default_matmul_precision("highest"):
        (flat_y, _), (multipliers, gains) = jax.lax.scan(iterate, start, should_move_by_iteration)

    y = trees.unflatten(flat_y, y_start)
    is_active = (multipliers[-1] > 0) | is_equation

    # A negligible last gain thus shows both convergence and a positive definite H, that is, a strict minimum.
    return y, is_active, is_negligible_gain(gains[-1], lower_objective(x, y))


def _reduced_value(problem: CoupledBilevel, reference: tuple[PyTree, PyTree], x: PyTree) -> Float[Array, ""]:
    """Compute f(x, y*(x)) near a `reference` pair.

    It is −∞ if y* is not found, or has other active constraints than there: a search by values cannot follow a kink.
    """
    reference_x, reference_y = reference
    both_x = jax.tree.map(lambda *leaves: jnp.stack(leaves), reference_x, x)
    both_y, is_active, is_solved = jax.vmap(lambda x: _solve_lower_level(problem, x, reference_y))(both_x)
    value = problem.value((x, jax.tree.map(lambda leaf: leaf[1], both_y)))
    return jnp.where(is_solved.all() & jnp.all(is_active[0] == is_active[1]), value, -jnp.inf)
