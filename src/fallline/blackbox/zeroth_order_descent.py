"""Gradient, sparse and Newton steps from function values.

Minimizes f(x) = E F(x, ξ) over all x, with the estimates ḡ and H̄ of `estimators` (G is that of a single direction):

    zeroth_order_sgd            x ← x − γ G(x)
    truncated_zeroth_order_sgd  x ← P_ŝ(x − γ ḡ(x)),   P_ŝ keeps the ŝ largest entries
    zeroth_order_cubic_newton   x ← x + argmin_s ⟨ḡ, s⟩ + ½ sᵀH̄s + (M/6) ‖s‖³

| paper | here                 |
|-------|----------------------|
| γ     | `step_size`          |
| ŝ     | `sparsity`           |
| α     | `hessian_lipschitz`  |

Source: K. Balasubramanian and S. Ghadimi, *Zeroth-order (Non)-Convex Stochastic Optimization via Conditional Gradient
and Gradient Updates*, NeurIPS 2018, and its journal version (arXiv 1809.06474), Algorithms 5 to 7.

Guarantee: where only s coordinates of the gradient are not zero, steps γ ~ 1/(L s log d) need O((s log d)²/ε⁴) values:
the dimension itself hardly matters, and nothing has to know which coordinates count. The Newton steps end at
second-order stationary points.

Departures: `x` is the last iterate, not one drawn at random or the average (`parts.averaging.Averaged` makes that of
any solver). With one direction a truncated step never finds the right coordinates from 0, so that it takes 4 ŝ log d
by default. The Newton step computes all of H̄: for up to some thousand coordinates.
"""

from __future__ import annotations

import math
from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_positive, is_traced
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule
from ..parts.selection import threshold_of_largest
from ..parts.tuning.tuned import Default, are_defaults
from ..parts.tuning.variables import Suits, in_suitable_variables
from .estimators import Differences, central_differences, check_estimator, forward_differences, propagate_nan
from .problem import project_to_feasible_set

__all__ = ["truncated_zeroth_order_sgd", "zeroth_order_cubic_newton", "zeroth_order_sgd"]

_BISECTIONS = 60  # of the shift in the cubic step; more than float64 has bits
_DEFAULT_LIPSCHITZ = Default(1.0)
_ONE_DIRECTION = forward_differences(1)
_MANY_DIRECTIONS = central_differences(1000)


class _Descent(Solver):
    """The base of the three methods. Their state has nothing but the point."""

    needs: ClassVar[frozenset[str]] = frozenset({"value"})
    random: ClassVar[bool] = True

    def stopping(self) -> StoppingRule | None:
        return None  # there is no exact gradient to test

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> State:
        return State(x, Calls())


class ZerothOrderSGD(_Descent):
    """Gradient steps with estimated gradients; see `zeroth_order_sgd`."""

    step_size: float
    estimator: Differences

    def step(self, problem: Problem, state: State, *, key: Array | None) -> State:
        """Step against the estimated gradient, and project on the problem's set if it has one."""
        assert key is not None
        gradient = self.estimator.gradient(problem, state.x, key)
        x = jax.tree.map(lambda leaf, g: (leaf - self.step_size * g).astype(leaf.dtype), state.x, gradient)
        calls = state.calls + self.estimator.gradient_calls(problem)
        return State(project_to_feasible_set(problem, x), calls)


class _Unconstrained(_Descent):
    """The base of the methods that refuse a problem with a set."""

    def check(self, problem: Problem, x: PyTree) -> None:
        if "project" in problem.oracles or "lmo" in problem.oracles:
            raise InputError(
                "problem", got=f"{problem.label} within a set", expected=f"one without a set, for {self.name}"
            )


class TruncatedZerothOrderSGD(_Unconstrained):
    """Gradient steps that keep only the largest entries; see `truncated_zeroth_order_sgd`."""

    step_size: float
    sparsity: int = eqx.field(static=True)
    estimator: Differences | None

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        size = trees.flat_size(x)
        if self.sparsity > size:
            raise InputError("sparsity", got=self.sparsity, expected=f"at most the number of variables, {size}")

    def step(self, problem: Problem, state: State, *, key: Array | None) -> State:
        """Take a step against the estimated gradient, and set all but the `sparsity` largest entries to zero.

        Entries are compared by magnitude. A NaN in the gradient makes the new point NaN, since the truncation would
        otherwise hide it.
        """
        assert key is not None
        flat_x = trees.flatten(state.x)
        estimator = self.estimator
        if estimator is None:
            # As in compressed sensing, O(s log d) directions identify s of d coordinates.
            estimator = forward_differences(math.ceil(4 * self.sparsity * math.log(max(flat_x.size, 3))))
        gradient = estimator.gradient(problem, state.x, key)

        dense_x = flat_x - self.step_size * trees.flatten(gradient)
        is_kept = jnp.abs(dense_x) >= threshold_of_largest(dense_x, self.sparsity, axis=0)
        sparse_x = trees.unflatten(jnp.where(is_kept, dense_x, 0), state.x)
        return State(propagate_nan(sparse_x, gradient), state.calls + estimator.gradient_calls(problem))


class ZerothOrderCubicNewton(_Unconstrained):
    """Cubic-regularized Newton steps with estimated derivatives; see `zeroth_order_cubic_newton`."""

    hessian_lipschitz: float
    estimator: Differences
    curvature: Differences

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Run in measured variables, unless the user has set a number that has units."""
        has_default_radii = self.estimator.radius is None and self.curvature.radius is None
        if are_defaults(self.hessian_lipschitz) and has_default_radii:
            return in_suitable_variables(Suits(distance=1.0, curvature=0.1), self, problem, x)
        return self

    def step(self, problem: Problem, state: State, *, key: Array | None) -> State:
        """Estimate gradient and Hessian, and move to the minimum of the cubic model."""
        assert key is not None
        gradient_key, hessian_key = jax.random.split(key)
        gradient = self.estimator.gradient(problem, state.x, gradient_key)
        flat_x = trees.flatten(state.x)
        hessian_product = self.curvature.hessian(problem, state.x, hessian_key)
        hessian = jax.vmap(hessian_product)(jnp.eye(flat_x.size, dtype=flat_x.dtype))

        step = cubic_step(trees.flatten(gradient), hessian, self.hessian_lipschitz)
        calls = self.estimator.gradient_calls(problem) + self.curvature.hessian_calls(problem)
        return State(trees.unflatten(flat_x + step, state.x), state.calls + calls)


def cubic_step(g: Float[Array, " n"], hessian: Float[Array, "n n"], lipschitz: Array | float) -> Float[Array, " n"]:
    """Return the step s that minimizes the cubic model ⟨g, s⟩ + ½ sᵀHs + (M/6) ‖s‖³, with M = `lipschitz`.

    The minimizer is s = −(H + μI)⁻¹ g, for the shift μ = M ‖s‖/2 at which H + μI is positive semidefinite. In the
    eigenbasis of H the inverse is a division. Since ‖s‖ falls as μ grows, bisection finds μ.
    """
    # Replace entries that are not finite, on which `eigh` fails on some devices. A NaN in g still reaches the result.
    eigenvalues, eigenvectors = jnp.linalg.eigh(jnp.where(jnp.isfinite(hessian), hessian, 0))
    rotated_gradient = jnp.matmul(eigenvectors.T, g, precision="highest")

    # The bracket for μ starts just above the shift that cancels the most negative eigenvalue, which is the first.
    bracket_width = jnp.max(jnp.abs(eigenvalues)) + jnp.sqrt(lipschitz * jnp.linalg.norm(g))
    shift_resolution = jnp.finfo(g.dtype).eps * bracket_width + jnp.finfo(g.dtype).tiny
    min_shift = jnp.maximum(-eigenvalues[0], 0) + shift_resolution

    def solve_shifted(shift: Array) -> Array:
        return -rotated_gradient / (eigenvalues + shift)

    def bisect(_: int, bracket: tuple[Array, Array]) -> tuple[Array, Array]:
        low, high = bracket
        middle = (low + high) / 2
        is_too_large = lipschitz * jnp.linalg.norm(solve_shifted(middle)) / 2 <= middle
        return jnp.where(is_too_large, low, middle), jnp.where(is_too_large, middle, high)

    _, shift = jax.lax.fori_loop(0, _BISECTIONS, bisect, (min_shift, min_shift + bracket_width))
    rotated_step = solve_shifted(shift)

    # In the "hard case" of trust-region methods, g has no part along the most negative curvature. Then μ stays at its
    # lower limit and the step is shorter than 2μ/M, so it is extended along that eigenvector.
    missing_length = jnp.sqrt(jnp.maximum((2 * shift / lipschitz) ** 2 - jnp.sum(rotated_step**2), 0))
    is_hard_case = (eigenvalues[0] < 0) & (shift <= min_shift + 4 * shift_resolution)
    extension = jnp.where(is_hard_case, jnp.where(rotated_step[0] < 0, -missing_length, missing_length), 0)
    return jnp.matmul(eigenvectors, rotated_step.at[0].add(extension), precision="highest")


def zeroth_order_sgd(step_size: float, *, estimator: Differences = _ONE_DIRECTION) -> ZerothOrderSGD:
    """Zeroth-order SGD (Balasubramanian and Ghadimi 2018, Algorithm 5); needs a PRNG `key`.

    **Arguments:** `step_size` — γ, about 1/(4 L s log d) where s of d variables matter, 1/(4 L (d + 4)) where all do;
    `estimator` — by default one direction a step, for two values.

    Points stay in the problem's set, if it has one.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("step_size", step_size)
    check_estimator(estimator)
    return ZerothOrderSGD(step_size, estimator)


def truncated_zeroth_order_sgd(
    step_size: float, sparsity: int, *, estimator: Differences | None = None
) -> TruncatedZerothOrderSGD:
    """Steps that keep the largest entries (Balasubramanian and Ghadimi 2018, Algorithm 6); needs a PRNG `key`.

    **Arguments:** `step_size` — γ, about 1/(2L); `sparsity` — ŝ, about twice the number of entries that are not 0 at
    the minimum; `estimator` — by default `forward_differences` along 4 ŝ log d directions.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("step_size", step_size)
    if is_traced(sparsity):
        raise InputError(
            "sparsity", got="a traced value", expected="a number: it determines how many directions are needed"
        )
    check_count("sparsity", sparsity, 1)
    if estimator is not None:
        check_estimator(estimator)
    return TruncatedZerothOrderSGD(step_size, int(sparsity), estimator)


def zeroth_order_cubic_newton(
    hessian_lipschitz: float = _DEFAULT_LIPSCHITZ,
    *,
    estimator: Differences = _MANY_DIRECTIONS,
    curvature: Differences = _MANY_DIRECTIONS,
) -> ZerothOrderCubicNewton:
    """Newton's method with cubic regularization from function values (Balasubramanian and Ghadimi 2018, Algorithm 7).

    It leaves strict saddles, and needs a PRNG `key`.

    **Arguments:** `hessian_lipschitz` — M, the Lipschitz constant of the Hessian; `estimator`, `curvature` — those of
    the gradient and of the Hessian, which needs many more directions than there are variables. Without M and radii,
    `minimize` runs a small problem in measured variables.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("hessian_lipschitz", hessian_lipschitz)
    check_estimator(estimator)
    check_estimator(curvature)
    return ZerothOrderCubicNewton(hessian_lipschitz, estimator, curvature)
