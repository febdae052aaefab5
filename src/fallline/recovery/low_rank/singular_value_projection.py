"""Singular value projection: gradient steps on the matrix itself, each truncated to the rank.

Solves min ½ ‖A(X) − y‖² over matrices of rank at most r; H_r keeps the r largest singular values:

    X ← H_r(X − μ A*(A(X) − y) / gain)

| paper     | here                                                              |
|-----------|-------------------------------------------------------------------|
| X         | L Rᵀ of the point `Factors(L, R)`, with L = U √Σ and R = V √Σ      |
| μ         | `step_size`                                                       |
| H_r       | `subspace_svd`, from the singular vectors of the step before      |

Source: P. Jain, R. Meka and I. Dhillon, *Guaranteed Rank Minimization via Singular Value Projection*, NIPS 2010,
Algorithm 1.

Guarantee: where A has restricted isometry constants δ_{2r} < 1/3, with μ = 1/(1 + δ_{2r}), the loss falls by a
constant factor in each step: O(log 1/ε) steps, whatever the condition number.

Departures: the matrix is stored as two factors. Its singular vectors come from a few sweeps of subspace iteration with
10 more vectors than the rank, starting with those of the step before, so that A* y is not computed as a dense matrix if
the operator has products with it (`backproject`). The paper starts at X = 0, whose first step gives the spectral
initialization times μ; here the initial point must not be 0, where the gradient of the factors is zero.

With too few measurements the iterates grow without bound. A run whose residual exceeds 10 times that of X = 0 ends as
diverged: then use gradient descent, which needs fewer measurements, or a smaller step size.
"""

from __future__ import annotations

from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State
from ...core.arrays import trees
from ...core.errors import InputError, check_count, check_positive
from ...core.results.calls import Calls
from ...parts._number_types import Scalar
from ...parts.linalg import subspace_svd
from ..losses import Squared
from ..problem import Recovery
from ..structures import Factors, TwoFactors

__all__ = ["singular_value_projection"]

_EXTRA_VECTORS = 10  # singular vectors beyond the rank
_DIVERGENCE_FACTOR = 10.0  # a residual of so many times that of X = 0 counts as diverged


class SingularValueProjectionState(State):
    """`next_x` is computed together with the value at `x`.

    `right_vectors`: the right singular vectors of the last step and a few more, of shape (n2, p).
    """

    next_x: Factors
    right_vectors: Float[Array, "n2 p"]


class SingularValueProjection(Solver):
    """Gradient steps on the matrix itself, each truncated to the rank by subspace iteration."""

    needs: ClassVar[frozenset[str]] = frozenset({"measurements"})

    step_size: Scalar
    subspace_iterations: int = eqx.field(static=True)

    def init(self, problem: Any, x: Factors, *, key: Array | None) -> SingularValueProjectionState:
        """Start the subspace iteration from the right factor of `x` and some further random vectors."""
        if not (isinstance(problem.structure, TwoFactors) and isinstance(problem.loss, Squared)):
            kinds = f"{type(problem.structure).__name__} and {type(problem.loss).__name__}"
            raise InputError(
                "problem", got=kinds, expected="a Recovery whose structure is TwoFactors and whose loss is Squared"
            )
        n1, n2 = problem.op.shape
        width = min(n1, n2, problem.structure.rank + _EXTRA_VECTORS)
        block = jax.random.normal(jax.random.key(0), (n2, width), trees.real_dtype(x))
        block = block.at[:, : problem.structure.rank].set(x.right)
        return self._state_at(problem, x, block, ONE_GRADIENT_CALL)

    def step(
        self, problem: Any, state: SingularValueProjectionState, *, key: Array | None
    ) -> SingularValueProjectionState:
        return self._state_at(problem, state.next_x, state.right_vectors, state.calls + ONE_GRADIENT_CALL)

    def _state_at(self, problem: Recovery, x: Factors, previous_v: Array, calls: Calls) -> SingularValueProjectionState:
        """Evaluate the problem at `x`, and compute the next point: the truncated SVD of a gradient step on the matrix.

        A is the measurement operator, and x = (L, R). The gradient with respect to the matrix L Rᵀ is

            E = A*(A(L Rᵀ) − y) / gain,    where gain is the mean eigenvalue of A*A.

        The step leads to L Rᵀ − step_size · E. Its SVD comes from subspace iteration, which starts at the previous
        right singular vectors, `previous_v`. All this takes one product with A and one with its adjoint.
        """
        op = problem.op
        structure = problem.structure
        rank = x.left.shape[1]
        residual = structure.measure(op, x) - problem.y

        # These functions multiply by E and by Eᵀ.
        multiply_gradient, multiply_gradient_transposed = op.backproject(residual / problem.gain)

        # The value and the gradient with respect to the factors are only reported, and do not affect the step. They
        # include the problem's penalty on the factors, and are divided by its scale `problem.curvature_scale`.
        penalty, penalty_gradient = structure.penalty(x)
        assert penalty_gradient is not None
        factor_gradient = Factors(
            multiply_gradient(x.right) + penalty_gradient.left,
            multiply_gradient_transposed(x.left) + penalty_gradient.right,
        )
        squared_residual = jnp.sum(residual**2)
        value = (squared_residual / (2 * problem.gain) + penalty) / problem.curvature_scale

        # A residual far above that of the zero matrix is reported as an infinite value, which ends the run.
        has_diverged = squared_residual > _DIVERGENCE_FACTOR**2 * jnp.sum(problem.y**2)

        def multiply_stepped(vectors: Array) -> Array:
            return x.left @ (x.right.T @ vectors) - self.step_size * multiply_gradient(vectors)

        def multiply_stepped_transposed(vectors: Array) -> Array:
            return x.right @ (x.left.T @ vectors) - self.step_size * multiply_gradient_transposed(vectors)

        u, singular_values, v = subspace_svd(
            multiply_stepped, multiply_stepped_transposed, previous_v, self.subspace_iterations
        )

        # Split the leading singular values evenly between the two factors.
        singular_value_roots = jnp.sqrt(singular_values[:rank])
        next_point = Factors(u[:, :rank] * singular_value_roots, v[:, :rank] * singular_value_roots)
        return SingularValueProjectionState(
            x,
            calls,
            next_x=trees.cast_like(next_point, x),
            right_vectors=v,
            value=jnp.where(has_diverged, jnp.inf, value),
            gradient_norm=trees.norm(factor_gradient) / problem.curvature_scale,
        )


def singular_value_projection(step_size: float = 0.75, *, sweeps: int = 4) -> SingularValueProjection:
    """Singular value projection (Jain, Meka and Dhillon 2010) for a `Recovery` with the structure `TwoFactors`.

    **Arguments:**
    - `step_size`: μ, a number that does not depend on the units of the data.
    - `sweeps`: the number of sweeps of subspace iteration in each truncation.

    A step has one product with A and one with A*, counted as one gradient. Use the spectral initialization.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("step_size", step_size)
    check_count("sweeps", sweeps, 1)
    return SingularValueProjection(step_size, int(sweeps))
