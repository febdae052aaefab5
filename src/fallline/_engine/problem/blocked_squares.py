"""`BlockedSquares`: a fit of many points whose sums are computed block by block, without its Jacobian.

The Jacobian of a million points does not fit into the processor's cache, and allocating it takes longer than computing
it. The normal equations need only sums. Where they would lose too many digits, the whole Jacobian is used after all.
"""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.objectives.residuals import Residuals
from .compiled import Compiled
from .matrices import Matrix
from .objectives import Squares, is_gram_well_conditioned, triangular_factor_from_gram

__all__ = ["MAX_VARIABLES", "MIN_POINTS", "POINTS_PER_BLOCK", "BlockedSquares", "Blocks"]

POINTS_PER_BLOCK = 2048  # points; their residuals and derivatives stay in the second-level cache
MIN_POINTS = 100_000  # from which the saving outweighs compiling a loop
MAX_VARIABLES = 16  # up to which the products of all pairs of columns are few


class Blocks(NamedTuple):
    """The `problem` of one block, and all the `data` that replace its fields."""

    problem: Residuals
    data: dict[str, PyTree]


def _sum_over_blocks(
    blocks: Blocks, x: PyTree, compute_sums: Callable[[Callable[[Array], Array], Array], Array]
) -> Array:
    """Split the data points of a fit into blocks, and add up a quantity over all blocks.

    **Arguments:**
    - `blocks`: `blocks.data` has all data by field name, and `blocks.problem` is the fit for data of a block's length.
    - `x`: the parameters of the fit.
    - `compute_sums`: computes the quantity for one block, from the block's residual function and the flattened `x`.

    Return the total as a flat vector.
    """
    num_points = len(blocks.data["targets"])
    flat_x = trees.flatten(x)

    def evaluate_block(index: Array) -> Array:
        # All blocks have one length, so the last block starts early and repeats some points.
        first_new_point = index * POINTS_PER_BLOCK
        first_point = jnp.minimum(first_new_point, num_points - POINTS_PER_BLOCK)
        is_new_point = first_point + jnp.arange(POINTS_PER_BLOCK) >= first_new_point

        def slice_points(array: Array) -> Array:
            has_point_axis = np.shape(array)[:1] == (num_points,)
            return jax.lax.dynamic_slice_in_dim(array, first_point, POINTS_PER_BLOCK) if has_point_axis else array

        problem = blocks.problem.replaced(**jax.tree.map(slice_points, blocks.data))

        def residuals(parameters: Array) -> Array:
            """Return the residuals of the block, with 0 for the repeated points."""
            return jnp.where(is_new_point, problem.residuals(trees.unflatten(parameters, x)), 0)

        return compute_sums(residuals, flat_x)

    num_blocks = math.ceil(num_points / POINTS_PER_BLOCK)
    return jnp.sum(jax.lax.map(evaluate_block, jnp.arange(num_blocks)), axis=0).ravel()


def _blocked_value(blocks: Blocks, x: PyTree) -> Array:
    """Return ½ Σ rᵢ²."""
    return _sum_over_blocks(blocks, x, lambda residuals, flat: jnp.sum(residuals(flat) ** 2) / 2)


def _blocked_normal_equations(blocks: Blocks, x: PyTree) -> Array:
    """Return [J r]ᵀ[J r], which contains JᵀJ, Jᵀr and rᵀr."""

    def sums(residuals: Callable[[Array], Array], flat: Array) -> Array:
        values, derivative = jax.linearize(residuals, flat)
        columns = jnp.concatenate([jax.vmap(derivative)(jnp.eye(flat.size, dtype=flat.dtype)), values[None]])
        return columns @ columns.T

    return _sum_over_blocks(blocks, x, sums)


def _blocked_residual_curvature(blocks: Blocks, x: PyTree) -> Array:
    """Return Σ rᵢ ∇²rᵢ, the part of the Hessian that Gauss–Newton leaves out."""

    def sums(residuals: Callable[[Array], Array], flat: Array) -> Array:
        weights = residuals(flat)
        return jax.hessian(lambda point: jnp.vdot(weights, residuals(point)))(flat)

    return _sum_over_blocks(blocks, x, sums)


class BlockedSquares(Squares):
    """½ Σ rᵢ² of the residuals `function`, which are those of the `blocks`."""

    def __init__(self, function: Compiled, blocks: Blocks, template: PyTree):
        """Set up three sums over blocks of data: the value, the normal equations, and the residuals' curvature.

        **Arguments:**
        - `function`: the residuals of the whole fit.
        - `blocks`: the data, split into blocks, and the fit that computes the residuals of one block.
        - `template`: a point with the pytree structure of the parameters.
        """
        super().__init__(function, magnitude=function.magnitude)
        self._num_residuals = function.num_outputs
        compile_sum = functools.partial(function.derive_function, problem=blocks, template=template)

        # The normal equations are the Gram matrix of [J, r], which has one column more than the n parameters.
        n = function.n
        self._value_sum = compile_sum(_blocked_value, size=1)
        self._gram_sum = compile_sum(_blocked_normal_equations, size=(n + 1) ** 2)
        self._curvature_sum = compile_sum(_blocked_residual_curvature, size=n**2)

        # The cache holds the bytes of the last point, and the sums at that point.
        self._cached_sums: tuple[bytes, np.ndarray | None] = b"", None

    def _augmented_gram(self, x: np.ndarray) -> np.ndarray | None:
        """[J r]ᵀ[J r]; None where it is not finite or JᵀJ is ill-conditioned."""
        if self._cached_sums[0] != x.tobytes():
            sums = self._gram_sum.values_without_derivatives(x).reshape(len(x) + 1, -1)
            self._cached_sums = (
                x.tobytes(),
                sums if np.isfinite(sums).all() and is_gram_well_conditioned(sums[:-1, :-1]) else None,
            )
        return self._cached_sums[1]

    def uncounted_value(self, x: np.ndarray) -> float:
        if self._cached_sums[0] == x.tobytes() and self._cached_sums[1] is not None:
            return float(self._cached_sums[1][-1, -1]) / 2
        return float(self._value_sum.values_without_derivatives(x)[0])

    def gradient(self, x: np.ndarray) -> np.ndarray:
        if (sums := self._augmented_gram(x)) is None:
            return super().gradient(x)
        self.calls["gradient"] += 1
        return sums[-1, :-1]

    def _compute_triangle(self, x: np.ndarray) -> np.ndarray:
        sums = self._augmented_gram(x)
        return (
            super()._compute_triangle(x) if sums is None else triangular_factor_from_gram(sums[:-1, :-1], sums[-1, :-1])
        )

    def gauss_newton(self, x: np.ndarray) -> Matrix:
        return self.augmented_r_factor(x)[:, :-1].T @ self.augmented_r_factor(x)[:, :-1]

    def _residual_curvature(self, x: np.ndarray, basis: np.ndarray | None) -> Matrix | None:
        matrix = self._curvature_sum.values_without_derivatives(x).reshape(len(x), len(x))
        if not np.isfinite(matrix).all():
            return super()._residual_curvature(x, basis)
        self.calls["hvp"] += len(x)
        return matrix if basis is None else basis.T @ matrix @ basis

    def hessian_error(self, x: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return super().hessian_error(x, basis) if self.function.uses_differences else None

    def geodesic_term(self, x: np.ndarray, change: np.ndarray) -> np.ndarray:
        return super().geodesic_term(x, change) if self._augmented_gram(x) is None else np.zeros(len(x))

    def _root_mean_square(self, x: np.ndarray) -> float:
        return float(np.sqrt(2 * self.uncounted_value(x) / self._num_residuals))
