"""RaDual: the inner loop of RapDual, which solves one block's subproblem in each step; and its problem, `MultiBlock`.

    min Σ_i f_i(x_i) + f_m(x_m)   subject to   Σ_i A_i x_i + x_m = b,   i = 1 … K

with μ-weakly convex f_i whose proximal subproblem is cheap, and f_m L-smooth and μ-weakly convex. Around a center
x̄ it minimizes the same with ψ_i = f_i + μ‖· − x̄_i‖² and ψ_m = f_m + μ‖· − x̄_m‖², which are μ-strongly convex.
From x = x̄, x_m = x̄_m, y = y' = −∇ψ_m(x_m), for t = 1 … s with i uniform in 1 … K:

    ỹ = y + α (y − y')
    u = argmin_u ψ_i(u) + ⟨A_iᵀ ỹ, u⟩ + (τ/2) ‖u − x_i‖²
    r = Σ_j A_j x_j + K A_i (u − x_i),   x_i ← u
    x_m ← (η x_m + b − r) / (1 + η)
    y' ← y,   y ← −∇ψ_m(x_m)

    Ā = max_i ‖A_i‖₂,   c = (2μ + L) Ā²/μ,   1 − α = 2 / (K (√(1 + 8c) + 1)),
    τ = μ (√(1 + 8c) − 1)/2,   η = α / (1 − α)

With all blocks merged into one (K = 1, Ā = ‖A‖₂) it is the deterministic method.

| paper       | here                                       |
|-------------|--------------------------------------------|
| x_i, x_m    | `Blocks(blocks, last)`                     |
| μ, L        | `mu`, `smoothness`                         |
| s           | `inner_steps`                              |
| x̄           | `center`                                   |
| y           | `dual`, the multiplier of the constraint   |
| A_i, b, f_m | `MultiBlock(block, last, A, b)`            |

Source: G. Lan and Y. Yang, *Accelerated Stochastic Algorithms for Nonconvex Finite-sum and Multi-block
Optimization*, SIAM Journal on Optimization 2019 (arXiv 1805.05411), RaDual. The numbers were written from memory,
derived again, and verified by the convergence that they give. `rapgrad_rapdual` has the outer loop.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, is_traced, warn_user
from ..core.objectives.problem import Objective, Problem
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..parts._number_types import Count, Scalar
from ..parts.prox import Prox
from .rapgrad import (
    POWER_ITERATIONS,
    Center,
    Coefficients,
    Moduli,
    estimate_extreme_curvatures,
    estimate_moduli,
    require_moduli,
)

__all__ = ["Blocks", "MultiBlock", "RaDual"]

_MAX_INVERSION_ERROR = 1e-3  # a matrix counts as singular if rounding may change its inverse by a larger fraction
_ROUNDING_SLACK = 1e-6  # a μ that equals the blocks' weak convexity must pass, even if it was rounded to float32

_Matrices = Array | np.ndarray


class Blocks(NamedTuple):
    """A point of a `MultiBlock`: K blocks of p variables, and the last one."""

    blocks: Float[Array, "K p"]
    last: Float[Array, " n"]


class MultiBlock(Problem):
    """Σ_i f_i(x_i) + f_m(x_m) over the blocks of a point, coupled by Σ_i A_i x_i + x_m = b.

    **Arguments:**
    - `block`: a `Prox`: the function of each block. A subclass that overrides `block_value` and `block_prox` may
      have another one for each.
    - `last`: f_m, a callable `fn(x_m) -> scalar` or an `Objective`.
    - `A`: the matrices A_i, of shape (K, n, p); `b`: of shape (n,).
    - `A_last`: the matrix of x_m, if it is not the identity; the constraint is multiplied by its inverse.
    - `lower_bound`: as for `Objective`.

    Its value is that of the objective, whether or not the point meets the constraint.

    **Raises:** `InputError` for shapes that do not agree, numbers that are not finite, and a singular `A_last`.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"block_prox", "last_gradient", "coupling"}

    block: Prox
    last: Problem
    matrices: Float[Array, "K n p"]
    b: Float[Array, " n"]
    block_norm: Scalar  # max_i ‖A_i‖₂
    norm: Scalar  # ‖(A_1 … A_K)‖₂
    declared_bound: Scalar | None = None

    def __init__(
        self,
        block: Prox,
        last: Problem | Callable[[Array], Array],
        A: _Matrices,
        b: _Matrices,
        *,
        A_last: _Matrices | None = None,
        lower_bound: float | None = None,
    ):
        """Check the arguments, and bring the constraint to the form Σ_i A_i x_i + x_m = b.

        **Arguments:**
        - `block`: the function of each of the K blocks x_i, given by its proximal map.
        - `last`: the smooth function of the last block x_m.
        - `A`: the K matrices A_i, stacked to the shape (K, len(b), size of a block).
        - `A_last`: the matrix in front of x_m, or None for the identity.
        - `lower_bound`: a known lower bound on the objective.
        """
        if not isinstance(block, Prox):
            raise InputError("block", got=type(block).__name__, expected="a Prox, such as SCAD(0.1)")
        if not isinstance(last, Problem) and not callable(last):
            raise InputError("last", got=type(last).__name__, expected="a callable fn(x_m) -> scalar, or an Objective")
        _check_constraint(A, b)

        # With a matrix in front of the last block, multiply the whole constraint by its inverse.
        matrices = A
        if A_last is not None:
            matrices, b = _eliminate_last_matrix(A, b, A_last)

        self.block = block
        self.last = last if isinstance(last, Problem) else Objective(last)
        self.matrices = cast(Array, matrices)
        self.b = cast(Array, b)

        # The step sizes depend on the spectral norms of the single matrices, and of all of them side by side.
        xp = cast(ModuleType, jnp if isinstance(matrices, jax.Array) else np)
        single_norms = xp.linalg.norm(matrices, 2, axis=(1, 2))
        self.block_norm = xp.max(single_norms)
        side_by_side = xp.moveaxis(matrices, 1, 0).reshape(len(b), -1)  # [A_1 … A_K]
        self.norm = xp.linalg.norm(side_by_side, 2)

        self.declared_bound = _check_lower_bound(lower_bound)

    @property
    def prices(self) -> Mapping[str, float]:
        """The usual cost weights, and 0 for `block`, the prox of one block, which needs no gradient."""
        return {**DEFAULT_ORACLE_COSTS, "block": 0.0}

    @property
    def size(self) -> int:
        """Number of blocks K."""
        return np.shape(self.matrices)[0]

    def start(self, blocks: Float[Array, "K p"] | None = None) -> Blocks:
        """Return a point that meets the constraint: the given blocks, or zeros, and x_m = b − Σ A_i x_i."""
        K, _, p = np.shape(self.matrices)
        blocks = jnp.zeros((K, p), jnp.asarray(self.b).dtype) if blocks is None else blocks
        return Blocks(blocks, self.b - self.coupling(blocks))

    def block_value(self, i: Int[Array, ""] | int, u: Float[Array, " p"]) -> Float[Array, ""]:
        """Evaluate the function f_i of block i at u."""
        return self.block.value(u)

    def block_prox(self, i: Int[Array, ""] | int, v: Float[Array, " p"], step: Scalar) -> Float[Array, " p"]:
        """Minimize f_i(u) + ‖u − v‖² / (2 step) over u, for a step below 1/μ."""
        return self.block(v, step)

    def last_gradient(self, last: Float[Array, " n"]) -> tuple[Float[Array, ""], Float[Array, " n"]]:
        """Compute the value and the gradient of f_m, the function of the last block."""
        return self.last.value_and_gradient(last)

    def coupling(self, blocks: Float[Array, "K p"]) -> Float[Array, " n"]:
        """Compute Σ_i A_i x_i, the part of the constraint without the last block."""
        return jnp.einsum("knp,kp->n", self.matrices, blocks, precision="highest")

    def blocks_value(self, blocks: Float[Array, "K p"]) -> Float[Array, ""]:
        """Compute Σ_i f_i(x_i), the objective without the last block."""
        return jnp.sum(jax.vmap(self.block_value)(jnp.arange(self.size), blocks))

    def value(self, x: Blocks) -> Float[Array, ""]:
        shapes = tuple(np.shape(a) for a in jax.tree.leaves(x))
        K, n, p = np.shape(self.matrices)
        if not isinstance(x, Blocks) or shapes != ((K, p), (n,)):
            got = ", ".join(trees.describe_array(a) for a in jax.tree.leaves(x))
            raise InputError(
                "x0", got, expected=f"Blocks of shapes ({K}, {p}) and ({n},), as problem.start() gives them"
            )
        return self.blocks_value(x.blocks) + self.last.value(x.last)

    def infeasibility(self, x: Blocks) -> Float[Array, ""]:
        """Compute ‖Σ_i A_i x_i + x_m − b‖, the norm of the constraint's residual."""
        return trees.norm(self.coupling(x.blocks) + x.last - self.b)

    @property
    def lower_bound(self) -> Scalar | None:
        return self.declared_bound

    @property
    def label(self) -> str:
        return f"MultiBlock({type(self.block).__name__}, {self.last.label})"


def _zero(x: PyTree) -> Array:
    return jnp.zeros(())


def _check_finite(argument: str, array: _Matrices) -> None:
    if not is_traced(array) and not np.all(np.isfinite(np.asarray(array))):
        raise InputError(
            argument, got=f"{trees.describe_array(array)} with entries that are not finite", expected="finite numbers"
        )


def _check_lower_bound(lower_bound: float | None) -> Scalar | None:
    """Check and convert the user's lower bound in the same way as `Objective` does."""
    return Objective(_zero, lower_bound=lower_bound).declared_bound


def _check_constraint(A: _Matrices, b: _Matrices) -> None:
    """Require finite arrays of the shapes (K, n, p) and (n,), none of them empty."""
    shape = np.shape(A)
    if len(shape) != 3 or 0 in shape or np.shape(b) != (shape[1],):
        got = f"shapes {shape} and {np.shape(b)}"
        raise InputError("A and b", got, expected="K matrices of shape (n, p), stacked, and n numbers")
    _check_finite("A", A)
    _check_finite("b", b)


def _eliminate_last_matrix(A: _Matrices, b: _Matrices, A_last: _Matrices) -> tuple[np.ndarray, np.ndarray]:
    """Multiply the constraint Σ A_i x_i + A_last x_m = b by the inverse of A_last, and return the new A and b."""
    n = np.shape(b)[0]
    if np.shape(A_last) != (n, n):
        raise InputError(
            "A_last", got=f"shape {np.shape(A_last)}", expected=f"an invertible matrix of shape ({n}, {n})"
        )
    _check_finite("A_last", A_last)

    matrix = np.asarray(A_last)
    if np.linalg.cond(matrix) * np.finfo(matrix.dtype).eps > _MAX_INVERSION_ERROR:
        raise InputError("A_last", got="a singular matrix", expected="an invertible one")
    inverse = np.linalg.inv(matrix)
    return np.einsum("mn,knp->kmp", inverse, np.asarray(A)), inverse @ np.asarray(b)


def compute_coefficients(K: int, mu: Scalar, smoothness: Scalar, norm: Scalar) -> Coefficients:
    """Compute the paper's parameters for K blocks whose matrices have at most this norm.

    1 − α is computed directly, since α is close to 1.
    """
    root = (1 + 8 * (2 * mu + smoothness) * norm**2 / mu) ** 0.5
    one_minus_alpha = 2 / (K * (root + 1))
    return Coefficients(one_minus_alpha, tau=mu * (root - 1) / 2, eta=(1 - one_minus_alpha) / one_minus_alpha)


class _InnerState(NamedTuple):
    """The state of RaDual after t steps. `dual` is the multiplier of the constraint, and `coupling` is Σ A_i x_i."""

    t: Int[Array, ""]
    blocks: Float[Array, "K p"]
    last: Float[Array, " n"]
    dual: Float[Array, " n"]
    previous_dual: Float[Array, " n"]
    coupling: Float[Array, " n"]


class RaDual(eqx.Module):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"block_prox", "last_gradient", "coupling"})
    name: ClassVar[str] = "RapDual"

    mu: Scalar | None
    smoothness: Scalar | None
    inner_steps: Count | None
    updates_all_blocks: bool = eqx.field(static=True)

    def check(self, problem: MultiBlock, x: Blocks) -> None:
        """Check that the solver's settings suit the problem.

        Raise `InputError` if `mu` is below the weak convexity of the blocks, or if `inner_steps` is below the number of
        blocks. Warn if `inner_steps` is less than a quarter of the default number of inner steps.
        """
        weak_convexity = getattr(problem.block, "weak_convexity", 0.0)
        if self.mu is not None and float(weak_convexity) > float(self.mu) * (1 + _ROUNDING_SLACK):
            expected = f"at least {float(weak_convexity):g}, the weak convexity of the blocks"
            raise InputError("mu", got=float(self.mu), expected=expected)

        block_count = self.count_blocks(problem)
        if self.inner_steps is not None and self.inner_steps < block_count:
            expected = f"at least the {block_count} blocks: with fewer, some blocks are never updated"
            raise InputError("inner_steps", got=int(self.inner_steps), expected=expected)

        # The default number of inner steps depends on `mu` and `smoothness`, which may not be measured yet.
        if self.mu is None or self.smoothness is None:
            return
        steps = self.count_inner_steps(problem)
        default_steps = self.default_inner_steps(problem)

        # Each inner step multiplies the error by some factor α < 1. The default number of steps is 4/(1 − α), which
        # multiplies the error by about e⁻⁴. With far fewer steps, the inner loop may stall or diverge.
        if steps < default_steps // 4:
            warn_user(
                f"inner_steps: {int(steps)} may stall or diverge; {default_steps} = 4 / (1 − α) reduce the error to e⁻⁴"
            )

    def count_blocks(self, problem: MultiBlock) -> int:
        """Return the number K of blocks among which a step chooses, which is 1 if they are merged."""
        return 1 if self.updates_all_blocks else problem.size

    def coefficients(self, problem: MultiBlock) -> Coefficients:
        """Compute the paper's parameters for this problem."""
        mu, smoothness = require_moduli(self.mu, self.smoothness)
        norm = problem.norm if self.updates_all_blocks else problem.block_norm
        return compute_coefficients(self.count_blocks(problem), mu, smoothness, norm)

    def default_inner_steps(self, problem: MultiBlock) -> Count:
        """Return s = ⌈4 / (1 − α)⌉, which reduces the error by e⁻⁴. This is our choice."""
        steps = 4 / self.coefficients(problem).one_minus_alpha
        return jnp.ceil(steps) if is_traced(steps) else math.ceil(steps)

    def count_inner_steps(self, problem: MultiBlock) -> Count:
        """Return the number s of inner steps for this problem."""
        return self.default_inner_steps(problem) if self.inner_steps is None else self.inner_steps

    def estimate_curvature_moduli(self, problem: MultiBlock, x: Blocks, key: Array) -> tuple[Moduli, int]:
        """Estimate μ and L, unless given, from the blocks and the last block's Hessian. Also count its products."""

        def hessian_product(v: Array) -> Array:
            return jax.jvp(lambda last: problem.last_gradient(last)[1], (x.last,), (v,))[1]

        largest, smallest = estimate_extreme_curvatures(hessian_product, trees.normal_like(key, x.last))
        moduli = estimate_moduli(largest, smallest, problem.size + 1, self.mu, self.smoothness)
        if self.mu is None:
            mu = jnp.maximum(moduli.mu, getattr(problem.block, "weak_convexity", 0.0))
            moduli = Moduli(mu, jnp.maximum(moduli.smoothness, mu))
        return moduli, 2 * POWER_ITERATIONS

    def evaluate_first_center(self, problem: MultiBlock, x: Blocks) -> tuple[Center, Calls]:
        """Evaluate the first center, and count the calls for that."""
        return self.evaluate(problem, x), Calls(gradient=1, block=0)

    def evaluate(self, problem: MultiBlock, x: Blocks) -> Center:
        """Compute the objective value, the stationarity error and the Lagrange multiplier at a point.

        The multiplier is y = −∇f_m(x_m), where x_m is the last block. The stationarity error is the joint norm of
        - the residual of the constraint, and
        - the gradient mapping of the Lagrangian in the other blocks, with the step size 1/(2μ + L).
        """
        mu, smoothness = require_moduli(self.mu, self.smoothness)
        last_value, last_gradient = problem.last_gradient(x.last)
        dual = -last_gradient.astype(trees.real_dtype(x))

        step_size = 1 / (2 * mu + smoothness)
        gradient_step = x.blocks - step_size * _apply_transposed_matrices(problem, dual)
        gradient_mapping = (x.blocks - _prox_all_blocks(problem, gradient_step, step_size)) / step_size
        residual = problem.coupling(x.blocks) + x.last - problem.b

        value = (last_value + problem.blocks_value(x.blocks)).astype(dual.dtype)
        return Center(value, gradient_norm=trees.norm((gradient_mapping, residual)), inner_start=dual)

    def solve(self, problem: MultiBlock, center: Blocks, memory: Array, *, key: Array) -> tuple[Blocks, Center, Calls]:
        """Minimize the proximal model around `center`. Return the next center, its evaluation, and the oracle calls.

        The model adds μ ‖x − center‖² to the objective, and keeps the constraint Σ A_i x_i + x_m = b.
        `memory` is the Lagrange multiplier of that constraint at `center`.
        """
        steps = self.count_inner_steps(problem)
        final_state = self._run_primal_dual_loop(problem, center, memory, steps, key)
        new_center = trees.cast_like(Blocks(final_state.blocks, final_state.last), center)

        blocks_per_step = problem.size if self.updates_all_blocks else 1
        return new_center, self.evaluate(problem, new_center), Calls(gradient=steps + 1, block=steps * blocks_per_step)

    def _run_primal_dual_loop(
        self, problem: MultiBlock, center: Blocks, initial_dual: Array, steps: Count, key: Array
    ) -> _InnerState:
        """Take primal–dual steps on the proximal model around `center`, and return the final state.

        The model is Σ f_i(x_i) + f_m(x_m) + μ ‖x − center‖², subject to Σ A_i x_i + x_m = b. Here x_m is the last
        block, and its function f_m is smooth. In the state, `last` is x_m, `coupling` is Σ A_i x_i, and `dual` is the
        multiplier of the constraint.

        The coefficient α extrapolates the multiplier. τ and η are the proximal weights of the x_i and of x_m.
        """
        block_count = self.count_blocks(problem)
        mu, _ = require_moduli(self.mu, self.smoothness)

        # α is near 1, so `coefficients` returns 1 − α, which keeps more digits.
        alpha_complement, tau, eta = self.coefficients(problem)
        dtype = trees.real_dtype(center)
        center_blocks = center.blocks.astype(dtype)
        center_last = center.last.astype(dtype)

        def update_blocks(state: _InnerState) -> tuple[Array, Array]:
            """Update all blocks or a random one, and return the blocks and the change of Σ A_i x_i."""
            alpha = 1 - alpha_complement
            extrapolated_dual = state.dual + alpha * (state.dual - state.previous_dual)
            if self.updates_all_blocks:
                return self._update_all_blocks(problem, extrapolated_dual, state.blocks, center_blocks, tau)
            i = jax.random.randint(jax.random.fold_in(key, state.t), (), 0, block_count, jnp.int32)
            return self._update_block(problem, i, extrapolated_dual, state.blocks, center_blocks, tau)

        def step(state: _InnerState) -> _InnerState:
            blocks, change = update_blocks(state)

            # Only some blocks may have moved. Estimate Σ A_i x_i as if all had moved, and move x_m toward b minus that
            # sum.
            estimated_coupling = self._extrapolate(state.coupling, change, block_count)
            x_m = (eta * state.last + problem.b - estimated_coupling) / (1 + eta)

            # The new multiplier is the negative gradient of f_m + μ ‖x_m − center‖².
            _, f_m_gradient = problem.last_gradient(x_m.astype(center.last.dtype))
            dual = -(f_m_gradient + 2 * mu * (x_m - center_last))
            new_state = _InnerState(
                state.t + 1, blocks, x_m, dual, previous_dual=state.dual, coupling=state.coupling + change
            )
            return trees.cast_like(new_state, state)

        coupling = problem.coupling(center_blocks).astype(dtype)
        start = _InnerState(
            jnp.int32(0), center_blocks, center_last, dual=initial_dual, previous_dual=initial_dual, coupling=coupling
        )
        return jax.lax.while_loop(lambda state: state.t < steps, step, start)

    @staticmethod
    def _extrapolate(coupled: Float[Array, " n"], moved: Float[Array, " n"], K: int) -> Float[Array, " n"]:
        """Estimate Σ A_j x_j after an update of all K blocks, from its old value and the change by one of them."""
        return coupled + K * moved

    def _update_block(
        self, problem: MultiBlock, i: Array, dual: Array, blocks: Array, center: Array, tau: Scalar
    ) -> tuple[Float[Array, "K p"], Float[Array, " n"]]:
        """Replace block x_i by the minimizer u of its subproblem. Return all blocks, and the change of Σ A_j x_j.

        The subproblem f_i(u) + μ ‖u − center_i‖² + ⟨A_iᵀ dual, u⟩ + (τ/2) ‖u − x_i‖² is a proximal map of f_i.
        """
        mu, _ = require_moduli(self.mu, self.smoothness)
        curvature = 2 * mu + tau
        A = problem.matrices[i]
        x = blocks[i]
        linear_term = jnp.matmul(A.T, dual, precision="highest")
        u = problem.block_prox(i, (2 * mu * center[i] + tau * x - linear_term) / curvature, 1 / curvature)
        return blocks.at[i].set(u), jnp.matmul(A, u - x, precision="highest")

    def _update_all_blocks(
        self, problem: MultiBlock, dual: Array, blocks: Array, center: Array, tau: Scalar
    ) -> tuple[Float[Array, "K p"], Float[Array, " n"]]:
        """Like `_update_block`, for all blocks at once."""
        mu, _ = require_moduli(self.mu, self.smoothness)
        curvature = 2 * mu + tau
        linear_terms = _apply_transposed_matrices(problem, dual)
        new_blocks = _prox_all_blocks(
            problem, (2 * mu * center + tau * blocks - linear_terms) / curvature, 1 / curvature
        )
        return new_blocks, problem.coupling(new_blocks - blocks)


def _apply_transposed_matrices(problem: MultiBlock, dual: Float[Array, " n"]) -> Float[Array, "K p"]:
    """Compute A_iᵀ y for every block i, where y is `dual`."""
    return jnp.einsum("knp,n->kp", problem.matrices, dual, precision="highest")


def _prox_all_blocks(problem: MultiBlock, v: Float[Array, "K p"], step: Scalar) -> Float[Array, "K p"]:
    """Apply the proximal map of each block to its row of v."""
    return jax.vmap(problem.block_prox, in_axes=(0, 0, None))(jnp.arange(problem.size), v, step)
