"""A matrix of costs that is computed in blocks of rows whenever it is needed, and never stored as a whole.

The methods are about the matrix P_ij = exp(u_i + v_j − C_ij), the form of every entropic plan: sums, products, its
largest entries. Memory grows with n + m. All functions can be used inside `jit`, `vmap` and derivatives.
"""

from __future__ import annotations

import abc
import dataclasses
import functools
import math
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays._columns import ColumnNames, column_names, reorder_columns
from ..core.arrays.inputs import as_floats
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, call_or_raise_input_error, is_inside_jax_transform
from ..core.results._outcome import StandIn
from ..core.results._unchanged import check_unchanged
from ..parts._ignored import warn_of_ignored_options
from ._tensors import refuses_torch_gradients
from .blocks import MAX_SINGLE_BLOCK_ENTRIES, dot, map_score_blocks, row_sums, top_k_by_row

__all__ = ["Cost", "Distances", "Matrix", "PointCosts", "SquaredDistances", "costs"]

Pair = Callable[[Array, Array], Array]
"""A function that returns the cost between two points."""

CostArgument = Pair | ArrayLike | None
"""What a user may pass as `cost`: such a function, a matrix, or None for the squared distance."""

_CENTER_POINTS = 15  # whose median is taken as the center of a cloud
_MAX_DIRECT_DIMENSION = 8  # up to so many coordinates, differences are as fast as a product of matrices


class Cost(eqx.Module):
    """The costs C_ij between n sources and m targets, multiplied by `scale`. `shape` is (n, m), and `T` is transposed.

    The methods speak of the plan P_ij = exp(u_i + v_j − C_ij) with the potentials u and v.
    """

    scale: Float[Array, ""]

    @property
    @abc.abstractmethod
    def shape(self) -> tuple[int, int]: ...

    @property
    @abc.abstractmethod
    def T(self) -> Cost: ...

    @abc.abstractmethod
    def scores(self, v: Float[Array, " m"], start: int | Array, size: int) -> Float[Array, "size m"]:
        """Compute the scores v_j − C_ij for `size` rows from the row `start` on."""

    @abc.abstractmethod
    def at(self, rows: Int[Array, " p"]) -> Cost:
        """Return the costs of the rows with these indices."""

    @property
    def fits(self) -> bool:
        """Whether a matrix of this shape is small enough to be stored."""
        return self.shape[0] * self.shape[1] <= MAX_SINGLE_BLOCK_ENTRIES

    def times(self, factor: float | Array) -> Cost:
        """Return the costs multiplied by a number."""
        return eqx.tree_at(lambda cost: cost.scale, self, self.scale * factor)

    def stored(self) -> Cost:
        """Return the same costs as a stored matrix if it is small enough, and otherwise as they are."""
        n, m = self.shape
        if isinstance(self, Matrix) or not self.fits:
            return self
        entries = -self.scores(jnp.zeros(m, self.scale.dtype), 0, n)
        return Matrix(jnp.ones_like(self.scale), entries)

    @jit_run_once
    def spread(self) -> Float[Array, ""]:
        """Compute the largest cost minus the smallest."""

        def find_row_extremes(scores: Array, _: Array) -> tuple[tuple[Array, Array], None]:
            return (jnp.min(scores, 1), jnp.max(scores, 1)), None

        zeros = jnp.zeros(self.shape[1], self.scale.dtype)
        (row_minima, row_maxima), _ = map_score_blocks(self, zeros, find_row_extremes)
        return jnp.max(row_maxima) - jnp.min(row_minima)

    @jax.jit
    def log_sums(self, v: Float[Array, " m"]) -> Float[Array, " n"]:
        """Compute log Σ_j exp(v_j − C_ij) for each row."""
        return map_score_blocks(self, v, lambda scores, _: (jax.nn.logsumexp(scores, axis=1), None))[0]

    @jax.jit
    def balanced(
        self, v: Float[Array, " m"], a: Float[Array, " n"], near: Float[Array, " n"]
    ) -> tuple[Float[Array, " n"], Float[Array, " m"]]:
        """Find the u for which the rows of P_ij = exp(u_i + v_j − C_ij) sum to `a`. Return u and P's column sums.

        This is the row update of Sinkhorn's algorithm. `near` is a guess of u: with it, one pass of exponentials
        suffices. A block whose row sums overflow or underflow at the guess is computed again by log-sum-exp.
        """

        def balance_block(scores: Array, is_new: Array, a: Array, guess: Array) -> tuple[Array, Array]:
            """Return u for a block of rows with the scores v_j − C_ij, and the block's part of the column sums.

            Blocks may overlap. `is_new` is 0 for the rows that the previous block has covered, and otherwise 1.
            """
            plan = jnp.exp(scores + guess[:, None])
            sums = row_sums(plan)

            def rescale_guess() -> tuple[Array, Array]:
                # Multiplying each row by a / (its sum) corrects it. The product sums the corrected new rows.
                return guess + jnp.log(a / sums), dot(is_new * a / sums, plan)

            def recompute_stably() -> tuple[Array, Array]:
                u = jnp.log(a) - jax.nn.logsumexp(scores, axis=1)
                return u, dot(is_new, jnp.exp(scores + u[:, None]))

            limits = jnp.finfo(sums.dtype)
            are_in_range = jnp.all((sums > limits.tiny / limits.eps) & (sums < limits.max))
            return jax.lax.cond(are_in_range, rescale_guess, recompute_stably)

        return map_score_blocks(self, v, balance_block, a, near)

    @jit_run_once
    def sums(self, u: Float[Array, " n"], v: Float[Array, " m"]) -> tuple[Float[Array, " n"], Float[Array, " m"]]:
        """Compute the sums of the rows and of the columns of P, in one pass."""

        def sum_block(scores: Array, is_new: Array, u: Array) -> tuple[Array, Array]:
            plan = jnp.exp(scores + u[:, None])
            return row_sums(plan), dot(is_new, plan)

        return map_score_blocks(self, v, sum_block, u)

    @jax.jit
    def product(self, u: Float[Array, " n"], v: Float[Array, " m"], w: Float[Array, "m ..."]) -> Float[Array, "n ..."]:
        """Compute P w. For Pᵀ w, call `cost.T.product(v, u, w)`."""

        def multiply_block(scores: Array, _: Array, u: Array) -> tuple[Array, None]:
            return dot(jnp.exp(scores + u[:, None]), w), None

        return map_score_blocks(self, v, multiply_block, u)[0]

    @jit_run_once
    def total(self, u: Float[Array, " n"], v: Float[Array, " m"]) -> tuple[Float[Array, ""], Float[Array, ""]]:
        """Compute the cost Σ P_ij C_ij and the mass Σ P_ij."""

        def sum_block(scores: Array, is_new: Array, u: Array) -> tuple[None, tuple[Array, Array]]:
            plan = is_new[:, None] * jnp.exp(scores + u[:, None])
            return None, (jnp.sum(plan * (v - scores)), jnp.sum(plan))

        return map_score_blocks(self, v, sum_block, u)[1]

    @functools.partial(jax.jit, static_argnames="k")
    def largest(self, v: Float[Array, " m"], k: int) -> tuple[Float[Array, "n k"], Int[Array, "n k"]]:
        """Find each row's k largest v_j − C_ij, in descending order, and their columns: the largest entries of P."""
        return map_score_blocks(self, v, lambda scores, _: (top_k_by_row(scores, k), None))[0]


class Distances(Cost):
    """Costs between points, whose coordinates have `names` if they came from a data frame."""

    x: Float[Array, "n d"]
    y: Float[Array, "m d"]
    names: ColumnNames = eqx.field(static=True, default=(), kw_only=True)

    @property
    def shape(self) -> tuple[int, int]:
        return len(self.x), len(self.y)

    def at(self, rows: Int[Array, " p"]) -> Cost:
        return eqx.tree_at(lambda cost: cost.x, self, self.x[rows])

    def with_sources(self, x: ArrayLike) -> Distances:
        """Return the costs from other points `x` to the same targets."""
        expected = f"points of shape (n, {self.x.shape[1]})"
        points = as_floats("x", reorder_columns("x", x, self.names), expected, ndim=2)
        if points.shape[1] != self.x.shape[1]:
            raise InputError("x", got=trees.describe_array(points), expected=expected)
        return eqx.tree_at(lambda cost: cost.x, self, jnp.asarray(points, self.x.dtype))


class SquaredDistances(Distances):
    """‖x_i − y_j‖², with each coordinate divided by its entry of `units` if these are given."""

    units: Float[Array, " d"] | None = None

    @property
    def T(self) -> Cost:
        return SquaredDistances(self.scale, self.y, self.x, self.units, names=self.names)

    def scores(self, v: Float[Array, " m"], start: int | Array, size: int) -> Float[Array, "size m"]:
        """Compute the scores v_j − scale · ‖x_i − y_j‖² for `size` rows from the row `start` on.

        If `self.units` is given, each coordinate is first divided by its unit.
        """
        # Centering keeps the coordinates small, and so their rounding errors. The center is the median of a few of the
        # points y, so that one far point does not move it.
        stride = math.ceil(len(self.y) / _CENTER_POINTS)
        center = jnp.median(jax.lax.stop_gradient(self.y[::stride]), axis=0)
        x = jax.lax.dynamic_slice_in_dim(self.x, start, size) - center
        y = self.y - center
        if self.units is not None:
            x = x / self.units
            y = y / self.units

        # If the whole matrix is small (`fits`) and has few dimensions, subtract coordinates directly. That is accurate
        # also for close points far from the center.
        dimension = x.shape[1]
        if self.fits and dimension <= _MAX_DIRECT_DIMENSION:
            return v - self.scale * sum((x[:, k, None] - y[:, k]) ** 2 for k in range(dimension))

        # Otherwise expand the square as ‖x‖² − 2 x·y + ‖y‖². With a coordinate 1 appended to x, one matrix product
        # gives both the cross term and the terms v_j − scale · ‖y_j‖².
        augmented_x = jnp.concatenate([2 * self.scale * x, jnp.ones_like(x[:, :1])], axis=1)
        augmented_y = jnp.concatenate([y, (v - self.scale * jnp.sum(y**2, axis=1))[:, None]], axis=1)
        return dot(augmented_x, augmented_y.T) - self.scale * jnp.sum(x**2, axis=1, keepdims=True)


class PointCosts(Distances):
    """The costs `function(x_i, y_j)`, or their transpose."""

    function: Pair = eqx.field(static=True)
    is_transposed: bool = eqx.field(static=True, default=False)
    # Values of the function. Compiled code is shared only while they are the same, and new code checks them.
    _probe: tuple[float, ...] = eqx.field(static=True, default=(), kw_only=True, repr=False)

    @property
    def T(self) -> Cost:
        return dataclasses.replace(self, x=self.y, y=self.x, is_transposed=not self.is_transposed)

    def _to_file(self) -> dict[str, object]:
        """Store a small matrix too, so that its plan can be loaded without the function."""
        return {**vars(self), "matrix": self.stored() if self.fits and self.x.ndim == 2 else None}

    def _from_file(self) -> Cost:
        matrix = vars(self).pop("matrix")
        return matrix if matrix is not None and isinstance(self.function, StandIn) else self

    def scores(self, v: Float[Array, " m"], start: int | Array, size: int) -> Float[Array, "size m"]:
        def cost(x: Array, y: Array) -> Array:
            return self.function(y, x) if self.is_transposed else self.function(x, y)

        if self._probe:
            original = np.array(self._probe, self.x.dtype)
            check_unchanged("cost", lambda: _probe_cost(self.function, self.x), original)
        x = jax.lax.dynamic_slice_in_dim(self.x, start, size)
        return v - self.scale * jax.vmap(lambda x: jax.vmap(lambda y: cost(x, y))(self.y))(x)


class Matrix(Cost):
    """A stored matrix of costs, or its transpose."""

    entries: Float[Array, "n m"]
    is_transposed: bool = eqx.field(static=True, default=False)

    @property
    def shape(self) -> tuple[int, int]:
        n, m = self.entries.shape
        return (m, n) if self.is_transposed else (n, m)

    @property
    def T(self) -> Cost:
        return Matrix(self.scale, self.entries, not self.is_transposed)

    def at(self, rows: Int[Array, " p"]) -> Cost:
        return Matrix(self.scale, jnp.take(self.entries, rows, axis=int(self.is_transposed)), self.is_transposed)

    def scores(self, v: Float[Array, " m"], start: int | Array, size: int) -> Float[Array, "size m"]:
        rows = jax.lax.dynamic_slice_in_dim(self.entries, start, size, axis=int(self.is_transposed))
        return v - self.scale * (rows.T if self.is_transposed else rows)


@refuses_torch_gradients
def costs(x: ArrayLike, y: ArrayLike | None = None, function: Pair | None = None) -> Cost:
    """Make the costs between two clouds of points, or wrap a matrix of costs.

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d); or `x` alone: the matrix of costs, of shape (n, m).
    - `function`: the cost of two points of shape (d,), a number; by default their squared distance.

    **Raises:** `InputError` for other shapes, for numbers that are not finite, and for a function that does not return
    a real number.
    """
    if y is None:
        warn_of_ignored_options("on a matrix of costs", function=function is not None)
        entries = jnp.asarray(as_floats("cost", x, "a real matrix of shape (n, m)", ndim=2))
        return Matrix(jnp.ones((), entries.dtype), entries)

    # If the points are data frames, the columns of `y` are matched to those of `x` by name.
    names = column_names(x) or column_names(y)
    y = reorder_columns("y", y, names)
    sources = as_floats("x", x, "points of shape (n, d)", ndim=2)
    targets = as_floats("y", y, "points of shape (n, d)", ndim=2)
    if sources.shape[1] != targets.shape[1]:
        raise InputError(
            "y", got=trees.describe_array(targets), expected=f"points of {sources.shape[1]} coordinates, as x has"
        )

    dtype = jnp.result_type(sources, targets, jnp.float32)
    sources = jnp.array(sources, dtype)  # `asarray` may share the user's memory
    targets = jnp.array(targets, dtype)

    # A `Cost` multiplies its entries by `scale`, which starts at 1.
    scale = jnp.ones((), dtype)
    if function is None:
        return SquaredDistances(scale, sources, targets, names=names)
    _check_cost_function(function, sources[0], targets[0])
    probe = () if is_inside_jax_transform() else tuple(_probe_cost(function, sources).tolist())
    return PointCosts(scale, sources, targets, function, names=names, _probe=probe)


def _probe_cost(function: Pair, points: Array) -> np.ndarray:
    """Evaluate a cost at fixed pairs of points of several sizes. Other data then need no new compiled code."""
    pairs = np.random.default_rng(0).random((2, 4, points.shape[1])) * np.array([[0.1], [1], [1], [10]])
    with jax.debug_nans(False), jax.debug_infs(False):
        values = jax.vmap(function)(*jnp.asarray(pairs.astype(points.dtype)))
    return np.nan_to_num(np.asarray(values), posinf=0, neginf=0)


def _check_cost_function(function: object, source: Array, target: Array) -> None:
    """Refuse anything but a function that returns one real number for these two points."""
    if not callable(function):
        raise InputError("cost", got=repr(function), expected="a function of two points, or a matrix")
    output = call_or_raise_input_error("cost", "a function", lambda: jax.eval_shape(function, source, target))
    if getattr(output, "shape", None) != () or not jnp.issubdtype(output.dtype, jnp.floating):
        raise InputError(
            "cost", got=trees.describe_array(output), expected="a function that returns a real number for two points"
        )
