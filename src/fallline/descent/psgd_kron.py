"""PSGD for training networks: the momentum of each matrix is whitened by a Kronecker-factored preconditioner.

Minimizes E f(x) from gradients. For each m × n matrix of parameters, with the gradient G:

    M ← β M + (1 − β) G,      X = β M + (1 − β) G  (Nesterov; else M),  divided by its root mean square
    U = P_l X P_r,            x ← x − η bound(U)

P = Q² for a symmetric Q on each side. At a falling rate, a step also fits Q so that the rows and the columns of U have
the covariance I. For the left side:

    C = U Uᵀ/n + δ p_r P_l,      E = μ (C − I) / (‖C‖ + 1),      Q_l ← (I − E/2) Q_l (I − E/2)

with p_r the mean eigenvalue of P_r. The shorter side of a matrix is dense and the longer one diagonal; a square matrix
has two dense sides, and a vector a diagonal one. `bound` clips the entries at ±10, and then scales the matrix down to a
root mean square of `max_rms`.

| symbol  | here                          |
|---------|-------------------------------|
| η, β    | `learning_rate`, `momentum`   |
| μ, δ    | `fit_step`, `fit_damping`     |

Source: X.-L. Li's code, lixilinx/psgd_torch (2025): `KronWhiten` with the update "QUAD". `psgd_lie_groups` has the
method of the 2019 paper.

Guarantee: Q stays positive definite for μ < 1. None on the minimization.

Departures: X is normalized, so that Q starts as I and nothing depends on the units of the loss. The author damps by
adding noise to X; the term δ p_r P_l likewise keeps P below about 1/δ, without random numbers. Fits follow a fixed
schedule instead of a coin, and take effect in the next step, so that U serves both purposes. The momentum is
Nesterov's by default.

Steps do not shrink with the gradient, so let the learning rate decay to 0. Learning rates are about those of Adam.
"""

from __future__ import annotations

import math
from typing import Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Int, PyTree

from ..core.algorithms._marks import with_algorithm
from ..core.arrays import trees
from ..core.errors import (
    check_choice,
    check_count,
    check_flag,
    check_fraction,
    check_positive,
    check_rate_or_schedule,
)
from ..parts._transformations import make_transformation
from ._leaves import check_real_arrays
from ._whitening import Factors, choose_dense_sides, clip_update, is_fit_due, update_factors, whiten_matrices

__all__ = ["psgd_kron"]


class KronState(NamedTuple):
    """Number of steps, and for each leaf its momentum as a matrix and its factors, in at least float32."""

    count: Int[Array, ""]  # type: ignore[assignment]  # the name that Optax's tools look for
    averages: tuple[Array, ...]
    factors: tuple[Factors, ...]


def psgd_kron(
    learning_rate: optax.ScalarOrSchedule = 3e-3,
    momentum: float = 0.9,
    *,
    nesterov: bool = True,
    whiten: Literal["momentum", "gradient"] = "momentum",
    max_rms: float = 0.5,
    fit_step: float = 0.5,
    fit_interval: int = 10,
    fit_damping: float = 1e-2,
    max_dense: int = 4096,
    eps: float = 1e-12,
) -> optax.GradientTransformation:
    """PSGD as its author later developed it, with momentum, whitening, few fits and bounded updates.

    A leaf with more than two axes is a matrix that keeps its last axis. For weight decay, chain
    `optax.add_decayed_weights` with the negative of the decay per step after this transformation.

    **Arguments:**
    - `learning_rate`: η, a number or a schedule.
    - `momentum`: β in [0, 1); `nesterov`: whether X looks one step ahead.
    - `whiten`: whether the factors are fitted to the "momentum" or to the "gradient".
    - `max_rms`: the bound of the root mean square of each leaf's update, in units of η. Whitening aims at 1.
    - `fit_step`: μ in (0, 1); `fit_damping`: δ > 0.
    - `fit_interval`: the final number of steps from one fit to the next. It starts at 1 and grows by 1 every 20 steps.
    - `max_dense`: the greatest length of a dense side.
    - `eps`: added to the root mean square that normalizes X.

    **Returns:** an Optax transformation.

    **Raises:** `InputError` for values out of range; in `init`, for parameters that are not real.

    **Example:** A linear map of two correlated inputs, with a learning rate that decays to 0.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> loss = lambda w: jnp.sum(((w - 1) @ jnp.array([[3.0, 0.0], [3.0, 1.0]])) ** 2)
    >>> update = fl.descent.psgd_kron(optax.linear_schedule(0.1, 0.0, 300))
    >>> print(fl.minimize(loss, jnp.array([[0.0, 3.0], [2.0, -1.0]]), fl.optimizer(update), steps=300).x.round(1))
    [[1. 1.]
     [1. 1.]]
    ```
    """
    check_rate_or_schedule("learning_rate", learning_rate)
    check_fraction("momentum", momentum)
    check_flag("nesterov", nesterov)
    check_choice("whiten", whiten, ("momentum", "gradient"))
    check_fraction("fit_step", fit_step)
    check_positive("max_rms", max_rms)
    check_positive("fit_step", fit_step)
    check_positive("fit_damping", fit_damping)
    check_positive("eps", eps)
    check_count("fit_interval", fit_interval, 1)
    check_count("max_dense", max_dense, 1)

    def init(params: PyTree) -> KronState:
        check_real_arrays("params", params)
        averages = tuple(jnp.zeros_like(_as_matrix(leaf)) for leaf in jax.tree.leaves(params))
        factors = tuple(_identity_factors(average, max_dense) for average in averages)
        return KronState(jnp.zeros((), jnp.int32), averages, factors)

    def direction(gradient: Array, average: Array, factors: Factors, count: Array) -> tuple[Array, Array, Factors]:
        """Whiten the momentum `average` of one matrix. Return its update, its new momentum and its new factors."""
        if not gradient.size:
            return gradient, average, factors

        # At first the momentum is the plain mean of the gradients so far.
        weight = jnp.maximum(1 - momentum, 1 / (count.astype(average.dtype) + 1)).astype(average.dtype)
        new_average = average + weight * (gradient - average)
        lookahead = new_average + weight * (gradient - new_average) if nesterov else new_average
        whitened = whiten_matrices(jnp, factors, lookahead, eps)

        def fit_factors() -> Factors:
            sample = whitened if whiten == "momentum" else whiten_matrices(jnp, factors, gradient, eps)
            return trees.cast_like(update_factors(jnp, factors, sample, fit_step, fit_damping), factors)

        new_factors = jax.lax.cond(is_fit_due(count, fit_interval), fit_factors, lambda: factors)
        return clip_update(jnp, whitened, max_rms), new_average, new_factors

    def update(updates: PyTree, state: KronState, params: PyTree | None = None) -> tuple[PyTree, KronState]:
        """Precondition each leaf of the gradient as a matrix of its own."""
        del params
        leaves, structure = jax.tree.flatten(updates)
        directions = []
        new_averages = []
        new_factors = []
        for leaf, average, factors in zip(leaves, state.averages, state.factors, strict=True):
            matrix, new_average, leaf_factors = direction(_as_matrix(leaf), average, factors, state.count)
            directions.append(matrix.reshape(leaf.shape).astype(leaf.dtype))
            new_averages.append(new_average)
            new_factors.append(leaf_factors)

        count = jnp.asarray(optax.safe_increment(state.count))
        return jax.tree.unflatten(structure, directions), KronState(count, tuple(new_averages), tuple(new_factors))

    return with_algorithm(
        optax.chain(make_transformation(init, update), optax.scale_by_learning_rate(learning_rate)), "psgd-kron"
    )


def _as_matrix(leaf: Array) -> Array:
    """Reshape a leaf to a matrix that keeps its last axis, in at least float32."""
    leaf = jnp.atleast_1d(jnp.asarray(leaf))
    return leaf.reshape(math.prod(leaf.shape[:-1]), leaf.shape[-1]).astype(trees.real_dtype(leaf))


def _identity_factors(matrix: Array, max_dense: int) -> Factors:
    """Return identity matrices as the factors Q, and their squares P, that precondition a matrix's rows and columns.

    A side that is not dense gets a diagonal factor, stored as a column. Each factor is a separate array, so that JAX
    can donate the buffers of the state.
    """
    rows, columns = matrix.shape
    is_left_dense, is_right_dense = choose_dense_sides(rows, columns, max_dense)

    def identity(size: int, is_dense: bool) -> Array:
        return jnp.eye(size, dtype=matrix.dtype) if is_dense else jnp.ones((size, 1), matrix.dtype)

    return Factors(
        q_left=identity(rows, is_left_dense),
        q_right=identity(columns, is_right_dense),
        p_left=identity(rows, is_left_dense),
        p_right=identity(columns, is_right_dense),
    )
