"""Choose the batch size by the noise of the gradient: statistics of a batch, tests, and the next batch size.

For the gradients g_1 … g_b of a batch's examples with mean g, where Var has the factor 1/(b − 1) and sums are over all
leaves:

    V = Σ_j Var_i g_ij,    V_along = Var_i ⟨g_i, g/|g|⟩,    V_across = Σ_j Var_i (g_i − ⟨g_i, g⟩ g/|g|²)_j
    V = V_along + V_across

From these variances a test computes the batch size with which it would be satisfied:

    norm             V / (η² |g|²)
    inner product    V_along / (θ² |g|²) = Var_i ⟨g_i, g⟩ / (θ² |g|⁴);   with ν also V_across / (ν² |g|²)
    coordinates      max_j Var_i g_ij / (η² g_j²)

In a training loop: `test = NormTest(0.5)`, then in each step `batch_size = next_batch_size(test, statistics(gradients),
batch_size, maximum)`, inside or outside of `jit`. If a batch is processed in micro-batches, compute the `moments` of
each and combine them with `merge`, which is exact.

On average |g|² is larger than the squared norm of the true gradient by V/b. Near a stationary point that is most of it.
Then the norm test suggests about b/η², even if the true gradient is much smaller, and a larger batch would be needed.

Source: R. H. Byrd, G. M. Chin, J. Nocedal and Y. Wu (2012), *Sample size selection in optimization methods for machine
learning* (norm test); R. Bollapragada, R. Byrd and J. Nocedal (2018), *Adaptive Sampling Strategies for Stochastic
Optimization* (inner product and orthogonality); T. Lau, H. Liu and M. Kolar (2024, arXiv 2402.11215) (coordinates);
T. F. Chan, G. H. Golub and R. J. LeVeque (1983), *Algorithms for Computing the Sample Variance* (merging).
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.extra_arguments import check_extra_arguments
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_nonnegative, check_positive, is_traced
from ..parts._number_types import Count, Scalar
from ..parts._transformations import make_extra_args_transformation

__all__ = [
    "BatchSizeTest",
    "CoordinateTest",
    "InnerProductTest",
    "Moments",
    "NormTest",
    "Statistics",
    "adapt_batch_size",
    "by_samples",
    "merge",
    "moments",
    "next_batch_size",
    "statistics",
]


MIN_BATCH_SIZE = 2  # a variance needs two examples
_MAX_INT32 = 2**31 - 1


class Moments(NamedTuple):
    """The number of examples, the mean of their vectors, and the sum of squared deviations from it.

    `squared_deviations` is a scalar over all leaves, or like `mean` with one number for each coordinate; in at least
    float32.
    """

    count: Float[Array, ""]  # type: ignore[assignment]  # replaces the method `count` of tuples
    mean: PyTree
    squared_deviations: PyTree

    def variance(self) -> PyTree:
        """Return the sample variance, which is NaN for a single example."""
        return jax.tree.map(lambda squares: squares / (self.count - 1), self.squared_deviations)


def moments(stacked: PyTree, weights: Float[Array, " rows"] | None = None, *, by_coordinate: bool = False) -> Moments:
    """Compute the count, the mean and the sum of squared deviations of examples stacked on a leading axis.

    `weights` is 1 for an example and 0 for padding. With `by_coordinate` the squares are summed over the examples
    only; otherwise over all coordinates too.
    """
    _check_stacked("stacked", stacked, min_examples=1)
    dtype = trees.real_dtype(stacked)

    # Compute in at least float32. Padding has the weight 0, so it enters neither the mean nor the deviations.
    stacked = jax.tree.map(lambda leaf: leaf.astype(jnp.promote_types(leaf.dtype, dtype)), stacked)
    weights = jnp.ones(_count_rows(stacked), dtype) if weights is None else jnp.asarray(weights, dtype)

    count = jnp.sum(weights)
    mean = jax.tree.map(lambda leaf: _weighted_sum(weights, leaf) / jnp.maximum(count, 1), stacked)
    deviations = jax.tree.map(lambda leaf, leaf_mean: _scale_rows(weights, leaf - leaf_mean), stacked, mean)
    if by_coordinate:
        squares = jax.tree.map(lambda leaf: _weighted_sum(weights, _squared_magnitude(leaf)), deviations)
        return Moments(count, mean, squares)

    # On a CPU the dot product of a vector with itself is many times faster than a sum of squares.
    leaf_squares = [jnp.vdot(leaf, leaf).real.astype(dtype) for leaf in jax.tree.leaves(deviations)]
    return Moments(count, mean, sum(leaf_squares, start=jnp.zeros((), dtype)))


def merge(a: Moments, b: Moments) -> Moments:
    """Combine the counts, means and sums of squared deviations of two groups of examples (Chan's formula).

    The squared deviations are either one scalar over all coordinates, or have the shapes of the mean.
    """
    count = a.count + b.count
    b_fraction = b.count / jnp.maximum(count, 1)
    mean_difference = jax.tree.map(jnp.subtract, b.mean, a.mean)
    mean = jax.tree.map(lambda a_mean, difference: a_mean + b_fraction * difference, a.mean, mean_difference)

    # The squared deviations are those within each group, plus n_a n_b / n times the squared difference of the means.
    between_groups = jax.tree.map(
        lambda difference: a.count * b_fraction * _squared_magnitude(difference), mean_difference
    )
    is_by_coordinate = _shapes(a.squared_deviations) == _shapes(a.mean)
    if not is_by_coordinate:
        between_groups = _sum_entries(between_groups, trees.real_dtype(between_groups))
    squares = jax.tree.map(lambda x, y, z: x + y + z, a.squared_deviations, b.squared_deviations, between_groups)
    return Moments(count, mean, squares)


class Statistics(NamedTuple):
    """What the tests use: the gradient g of a batch, |g|², and variances of the gradients of its examples.

    `variances` has that of each coordinate, like the gradient; `total` is their sum V; and `along` is the variance
    V_along in the direction of g. Those that were not computed are None.
    """

    gradient: PyTree
    squared_norm: Float[Array, ""]
    total: Float[Array, ""] | None = None
    along: Float[Array, ""] | None = None
    variances: PyTree | None = None


def statistics(per_example_gradients: PyTree, *, rows: Scalar = 1) -> Statistics:
    """Compute the mean and all variances of a batch's gradients, which are stacked on a leading axis.

    **Arguments:**
    - `rows`: the number of examples behind each stacked gradient. Set it if the stacked gradients are the means of
      independent micro-batches of that size. The returned variances are always those of a single example's gradient.

    **Raises:** `InputError` if there is no leading axis, or if it has fewer than two entries.
    """
    _check_stacked("per_example_gradients", per_example_gradients, MIN_BATCH_SIZE)
    check_positive("rows", rows)

    batch_moments = moments(per_example_gradients, by_coordinate=True)
    gradient = batch_moments.mean
    dtype = trees.real_dtype(gradient)

    # A mean of k examples has 1/k of the variance of one example, so multiply the measured variances by k.
    examples_per_gradient = rows
    variances = jax.tree.map(lambda variance: examples_per_gradient * variance, batch_moments.variance())
    squared_norm = _sum_entries(jax.tree.map(_squared_magnitude, gradient), dtype)

    # Project the gradients on the direction of their mean, to get the variance in that direction.
    direction = unit_direction(gradient, jnp.sqrt(squared_norm))
    projections = _project_rows(per_example_gradients, direction).astype(dtype)
    variance_along_mean = examples_per_gradient * moments(projections).variance()
    total_variance = _sum_entries(variances, dtype)
    return Statistics(
        gradient=gradient,
        squared_norm=squared_norm,
        along=variance_along_mean,
        total=total_variance,
        variances=variances,
    )


def _project_rows(stacked: PyTree, direction: PyTree) -> Float[Array, " rows"]:
    """Compute the real inner product of each stacked example with a direction, over all leaves."""

    def project_leaf(rows: Array, vector: Array) -> Array:
        products = (jnp.conj(vector) * rows).real
        return jnp.sum(products.reshape(rows.shape[0], -1), axis=1)

    return jax.tree.reduce(jnp.add, jax.tree.map(project_leaf, stacked, direction))


def unit_direction(gradient: PyTree, norm: Float[Array, ""]) -> PyTree:
    """Divide a gradient by its norm. A zero gradient stays zero."""
    return jax.tree.map(lambda g: g / jnp.where(norm == 0, 1, norm), gradient)


class BatchSizeTest(eqx.Module):
    """A test of whether a batch is large enough. `needs` names the fields of `Statistics` that it uses beside |g|²."""

    needs: ClassVar[frozenset[str]] = frozenset()

    def candidate(self, seen: Statistics) -> Float[Array, ""]:
        """Return the batch size that would satisfy the test, given the statistics `seen` of the current batch.

        It is infinite if the mean gradient is zero and there is noise.
        """
        raise NotImplementedError


class NormTest(BatchSizeTest):
    """The norm test, E|g − ∇F|² ≤ η² |∇F|²: candidate V / (η² |g|²). `eta` between 0.1 and 1."""

    needs: ClassVar[frozenset[str]] = frozenset({"total"})

    eta: Scalar = 0.5

    def __check_init__(self) -> None:
        check_positive("eta", self.eta)

    def candidate(self, seen: Statistics) -> Float[Array, ""]:
        assert seen.total is not None
        return _divide_or_zero(seen.total, self.eta**2 * seen.squared_norm)


class InnerProductTest(BatchSizeTest):
    """The inner-product test, Var ⟨g, ∇F⟩ ≤ θ² |∇F|⁴, and with `nu` also the orthogonality test.

    The candidate is V_along / (θ² |g|²), or the larger of it and V_across / (ν² |g|²). `theta` between 0.1 and 0.5,
    `nu` about 1.
    """

    theta: Scalar = 0.5
    nu: Scalar | None = None

    def __check_init__(self) -> None:
        check_positive("theta", self.theta)
        if self.nu is not None:
            check_positive("nu", self.nu)

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return frozenset({"along"} if self.nu is None else {"along", "total"})

    def candidate(self, seen: Statistics) -> Float[Array, ""]:
        assert seen.along is not None
        inner_product_size = _divide_or_zero(seen.along, self.theta**2 * seen.squared_norm)
        if self.nu is None:
            return inner_product_size

        assert seen.total is not None
        variance_across = jnp.maximum(seen.total - seen.along, 0)
        orthogonality_size = _divide_or_zero(variance_across, self.nu**2 * seen.squared_norm)
        return jnp.maximum(inner_product_size, orthogonality_size)


class CoordinateTest(BatchSizeTest):
    """The norm test in each coordinate, E(g_j − ∂_jF)² ≤ η² (∂_jF)²: candidate max_j Var_i g_ij / (η² g_j²).

    Coordinates with g_j² ≤ `tolerance` are left out, because the candidate becomes very large if g_j is close to 0.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"variances"})

    eta: Scalar = 0.5
    tolerance: Scalar = 0.0

    def __check_init__(self) -> None:
        check_positive("eta", self.eta)
        check_nonnegative("tolerance", self.tolerance)

    def candidate(self, seen: Statistics) -> Float[Array, ""]:
        def leaf_candidate(variances: Array, gradient: Array) -> Array:
            squares = _squared_magnitude(gradient)
            is_negligible = squares <= self.tolerance  # False for NaN, which must not be left out
            sizes = _divide_or_zero(variances, self.eta**2 * squares)
            return jnp.max(jnp.where(is_negligible, 0, sizes), initial=0)

        return jax.tree.reduce(jnp.maximum, jax.tree.map(leaf_candidate, seen.variances, seen.gradient))


def next_batch_size(test: BatchSizeTest, seen: Statistics, batch_size: Count, maximum: Count) -> Int[Array, ""]:
    """Return the batch size that `test` asks for at the statistics `seen`, clipped to [`batch_size`, `maximum`]."""
    return grow_batch_size(test.candidate(seen), batch_size, maximum)


def grow_batch_size(candidate: Float[Array, ""], batch_size: Count, maximum: Count) -> Int[Array, ""]:
    """Return min(maximum, max(batch_size, ⌈candidate⌉)). A candidate of NaN changes nothing."""
    batch_size = jnp.asarray(batch_size, jnp.int32)
    maximum = jnp.asarray(maximum, jnp.int32)

    # Only a candidate below the maximum can be converted to int32 safely.
    rounded = jnp.ceil(jnp.where(candidate < maximum, candidate, 0)).astype(jnp.int32)
    requested = jnp.where(candidate >= maximum, maximum, rounded)
    return jnp.minimum(maximum, jnp.maximum(batch_size, requested))


def check_batch_size_settings(batch_size: Count, maximum: Count | None, test_interval: Count) -> None:
    """Refuse a batch too small to have a variance, a maximum below the first batch size, and an interval below 1."""
    check_count("batch_size", batch_size, MIN_BATCH_SIZE)
    check_count("test_interval", test_interval, 1)
    if maximum is not None:
        check_count("max_batch_size", maximum, MIN_BATCH_SIZE)
        if not is_traced((batch_size, maximum)) and maximum < batch_size:
            raise InputError("max_batch_size", got=maximum, expected=f"at least batch_size, {batch_size}")


def resolve_batch_size_test(test: BatchSizeTest | None) -> BatchSizeTest:
    """Check the user's test, and return it. The default is the norm test."""
    if test is None:
        return NormTest()
    if not isinstance(test, BatchSizeTest):
        raise InputError("test", got=repr(test), expected="NormTest(…), InnerProductTest(…) or CoordinateTest(…)")
    return test


class SampleState(NamedTuple):
    """The number of examples that all gradients so far have used."""

    samples: Int[Array, ""]


def by_samples(schedule: optax.Schedule) -> optax.GradientTransformationExtraArgs:
    """Like `optax.scale_by_learning_rate`, but the schedule depends on the number of examples, not of steps.

    `update` needs the number of examples of its gradient: `update(g, state, params, batch_size=b)`; `adadagrad`
    passes it.

    **Raises:** `InputError` where the schedule is not callable; in `update`, without `batch_size`.
    """
    if not callable(schedule):
        raise InputError("schedule", got=repr(schedule), expected="a schedule: samples -> learning rate")

    def init(params: PyTree) -> SampleState:
        del params
        return SampleState(jnp.int32(0))

    def update(
        updates: PyTree,
        state: SampleState,
        params: PyTree | None = None,
        *,
        batch_size: Count | None = None,
        **extra: object,
    ) -> tuple[PyTree, SampleState]:
        del params, extra
        if batch_size is None:
            raise InputError(
                "batch_size", got=None, expected="the examples of this gradient; pass it as update(..., batch_size=b)"
            )

        learning_rate = cast(Scalar, schedule(state.samples))
        steps = jax.tree.map(lambda g: (-learning_rate * g).astype(g.dtype), updates)
        return steps, SampleState(add_samples(state.samples, batch_size))

    return make_extra_args_transformation(init, update)


def add_samples(samples: Array, batch_size: Count) -> Array:
    """Add a batch to the count of examples, which saturates at the largest int32 instead of overflowing."""
    batch_size = jnp.asarray(batch_size, jnp.int32)
    return jnp.minimum(samples, _MAX_INT32 - batch_size) + batch_size


class BatchSizeState(NamedTuple):
    """The size of the next batch, the number of updates, and the size that the last test asked for (at first 0)."""

    batch_size: Int[Array, ""]
    steps: Int[Array, ""]
    candidate: Float[Array, ""]


def adapt_batch_size(
    test: BatchSizeTest | None = None, batch_size: int = 32, max_batch_size: int = _MAX_INT32, test_interval: int = 1
) -> optax.GradientTransformationExtraArgs:
    """Build a transformation that leaves the updates unchanged, and keeps the next `batch_size` in its state.

    Every `test_interval` steps it grows the batch to the size that `test` asks for, up to `max_batch_size`. Its
    `update` needs `per_example_gradients`, the gradients of the batch's examples on a leading axis.

    **Arguments:** as for `adadagrad`.

    **Raises:** `InputError` for values out of range; in `update`, where the per-example gradients are missing, have no
    leading axis or are fewer than two.
    """
    rule = resolve_batch_size_test(test)
    check_batch_size_settings(batch_size, max_batch_size, test_interval)

    def init(params: PyTree) -> BatchSizeState:
        no_candidate = jnp.zeros((), trees.real_dtype(params))
        return BatchSizeState(batch_size=jnp.int32(batch_size), steps=jnp.int32(0), candidate=no_candidate)

    def update(
        updates: PyTree,
        state: BatchSizeState,
        params: PyTree | None = None,
        *,
        per_example_gradients: PyTree | None = None,
        **extra: object,
    ) -> tuple[PyTree, BatchSizeState]:
        """Pass the updates on, and if a test is due, grow the batch size to the `candidate` that the test asks for."""
        del params, extra
        check_extra_arguments(updates, per_example_gradients=per_example_gradients)
        steps = jnp.asarray(optax.safe_increment(state.steps))
        if not jax.tree.leaves(updates):  # `optax.masked` has removed all parameters
            return updates, state._replace(steps=steps)

        is_test_due = (steps % test_interval == 0) & (state.batch_size < max_batch_size)
        candidate = rule.candidate(statistics(per_example_gradients)).astype(state.candidate.dtype)
        grown_size = grow_batch_size(candidate, state.batch_size, max_batch_size)
        return updates, BatchSizeState(
            batch_size=jnp.where(is_test_due, grown_size, state.batch_size),
            steps=steps,
            candidate=jnp.where(is_test_due, candidate, state.candidate),
        )

    return make_extra_args_transformation(init, update)


def _divide_or_zero(numerator: Array, denominator: Array) -> Array:
    """Divide, with 0 / 0 = 0: without noise, any batch size satisfies a test."""
    return jnp.where(numerator == 0, 0, numerator / denominator)


def _check_stacked(argument: str, stacked: PyTree, min_examples: int) -> None:
    """Require all leaves to share a leading axis with at least `min_examples` entries, which is 1 or 2."""
    leaves = jax.tree.leaves(stacked)
    leading_axes = {jnp.shape(leaf)[:1] for leaf in leaves}
    if len(leading_axes) != 1 or () in leading_axes:
        distinct_types = dict.fromkeys(trees.describe_array(leaf) for leaf in leaves)
        got = ", ".join(distinct_types) or "no arrays"
        raise InputError(argument, got, expected="arrays that share one leading axis, of the examples")

    count = _count_rows(stacked)
    if count < min_examples:
        expected = "at least one" if min_examples == 1 else "at least two, to compute a variance"
        raise InputError(argument, got=f"{count} examples", expected=expected)


def _shapes(tree: PyTree) -> tuple[object, list[tuple[int, ...]]]:
    """Return the structure of a pytree and the shapes of its leaves, for a comparison."""
    return jax.tree.structure(tree), [jnp.shape(leaf) for leaf in jax.tree.leaves(tree)]


def _squared_magnitude(array: Array) -> Array:
    if jnp.iscomplexobj(array):
        return jnp.square(array.real) + jnp.square(array.imag)
    return jnp.square(array)


def _scale_rows(weights: Array, rows: Array) -> Array:
    """Multiply each entry of the leading axis by its weight."""
    column_shape = (-1,) + (1,) * (rows.ndim - 1)
    return weights.astype(rows.dtype).reshape(column_shape) * rows


def _weighted_sum(weights: Array, rows: Array) -> Array:
    """Sum over the leading axis, with a weight for each of its entries."""
    return jnp.tensordot(weights.astype(rows.dtype), rows, axes=1)


def _sum_entries(tree: PyTree, dtype: DTypeLike) -> Float[Array, ""]:
    """Sum all entries of all leaves."""
    leaf_sums = jax.tree.map(lambda leaf: jnp.sum(leaf, dtype=dtype), tree)
    return jax.tree.reduce(jnp.add, leaf_sums, jnp.zeros((), dtype))


def _count_rows(stacked: PyTree) -> int:
    return jnp.shape(jax.tree.leaves(stacked)[0])[0]
