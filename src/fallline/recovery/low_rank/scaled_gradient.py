"""Scaled gradient descent: gradient descent on factors whose rate does not depend on the condition number.

Solves min ½ ‖A(L Rᵀ) − y‖², or ¼ ‖A(X Xᵀ) − y‖², with each factor's gradient divided by the Gram matrix of the
other. With E = A*(A(L Rᵀ) − y) / gain and its symmetric part S, both factors at once:

    L ← L − η E R (RᵀR)⁻¹,   R ← R − η Eᵀ L (LᵀL)⁻¹;       X ← X − η S X (XᵀX)⁻¹

| paper          | here                                                   |
|----------------|--------------------------------------------------------|
| L, R           | `Factors`, the point of `TwoFactors`; X is that of `PSD` |
| η              | `step_size`, 0.5 by default                            |
| (RᵀR)⁻¹, (LᵀL)⁻¹ | `scale_by_factor_grams`                              |

Source: T. Tong, C. Ma and Y. Chi, *Accelerating Ill-Conditioned Low-Rank Matrix Estimation via Scaled Gradient
Descent*, JMLR 22 (2021), Algorithm 1.

Guarantee: from a spectral initialization, with enough Gaussian measurements and η ≤ 2/3, dist(F_t, F*) falls by the
factor 1 − 0.6 η in each step, whatever the condition number; gradient descent needs O(κ) steps. (The constants are
recalled, not checked against the paper's text.)

Departures: none. The paper has no balancing penalty; where the structure has one (`TwoFactors` does by default), its
gradient is scaled in the same way.

The iterates L Rᵀ depend only on the product at the start, not on how it is split into factors. Use this method where
the singular values differ much. If the rank is higher than that of the data, the Gram matrices become singular and the
run diverges.
"""

from __future__ import annotations

from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, PyTree

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ...core.arrays import trees
from ...core.errors import InputError, check_positive
from ...core.objectives.problem import Problem
from ...parts._number_types import Scalar
from ..problem import Recovery
from ..structures import PSD, Factors, TwoFactors

__all__ = ["scale_by_factor_grams", "scaled_gradient"]


def scale_by_factor_grams() -> optax.GradientTransformation:
    """Multiply the gradient of each factor by the inverse Gram matrix of the other one: G_L (RᵀR)⁻¹, G_R (LᵀL)⁻¹.

    The parameters are `Factors`, or one matrix X, where it gives G (XᵀX)⁻¹. Use it in `optax.chain` for your own
    losses; `scaled_gradient` is the method for a `Recovery`.

    **Raises:** `InputError` in `init`, for parameters of another form.
    """

    def init(params: PyTree) -> optax.EmptyState:
        if not isinstance(params, Factors) and not (hasattr(params, "ndim") and params.ndim == 2):
            raise InputError(
                "params", got=trees.describe_array(params), expected="Factors(L, R), or one matrix of shape (n, r)"
            )
        return optax.EmptyState()

    def update(updates: PyTree, state: optax.OptState, params: PyTree | None = None) -> tuple[PyTree, optax.OptState]:
        if params is None:
            raise InputError("params", got=None, expected="the parameters: update(updates, state, params)")
        if isinstance(params, Factors):
            return Factors(
                _divide_by_gram(updates.left, params.right), _divide_by_gram(updates.right, params.left)
            ), state
        return _divide_by_gram(updates, params), state

    return optax.GradientTransformation(init, update)


def _divide_by_gram(gradient: Float[Array, "n r"], factor: Float[Array, "k r"]) -> Float[Array, "n r"]:
    """Return gradient (FᵀF)⁻¹ for the factor F, by a Cholesky decomposition. It is NaN if F lacks full rank."""
    wide = factor.astype(trees.real_dtype(factor))
    gram = jax.scipy.linalg.cho_factor(wide.T @ wide)
    # Solving for the n rows of G directly is slower: the library would use several threads for these small systems.
    inverse = jax.scipy.linalg.cho_solve(gram, jnp.eye(wide.shape[1], dtype=wide.dtype))
    return (gradient.astype(wide.dtype) @ inverse).astype(gradient.dtype)


class ScaledGradient(Solver):
    """Gradient descent in which each factor's gradient is multiplied by the inverse Gram matrix of the other."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "measurements"})

    step_size: Scalar

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> State:
        _check_low_rank_problem(problem)
        return State(**evaluate(problem, x), calls=ONE_GRADIENT_CALL)

    def step(self, problem: Any, state: State, *, key: Array | None) -> State:
        """Take a gradient step, preconditioned by the Gram matrices of the factors."""
        scaled, _ = scale_by_factor_grams().update(state.gradient, optax.EmptyState(), state.x)
        # The problem's gradient is the paper's divided by `unit`, and for one symmetric factor twice that.
        rate = self.step_size * problem.curvature_scale / (2 if isinstance(problem.structure, PSD) else 1)
        x = jax.tree.map(lambda a, d: (a - rate * d).astype(a.dtype), state.x, scaled)
        return State(**evaluate(problem, x), calls=state.calls + ONE_GRADIENT_CALL)


def _check_low_rank_problem(problem: Problem) -> None:
    """Raise `InputError` unless the problem is the recovery of a low-rank matrix."""
    if not (isinstance(problem, Recovery) and isinstance(problem.structure, PSD | TwoFactors)):
        kind = type(problem.structure).__name__ if isinstance(problem, Recovery) else problem.label
        raise InputError("problem", got=kind, expected="a Recovery whose structure is PSD or TwoFactors")


def scaled_gradient(step_size: float = 0.5) -> ScaledGradient:
    """Scaled gradient descent (Tong, Ma and Chi 2021) for a `Recovery` with the structure `TwoFactors` or `PSD`.

    **Arguments:** `step_size` — η, which does not depend on the units of the data. A step is one gradient.

    **Raises:** `InputError` for a step size that is not positive.
    """
    check_positive("step_size", step_size)
    return ScaledGradient(step_size)
