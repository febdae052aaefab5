"""Batches of any size that are processed in micro-batches of fixed size, so that another size compiles nothing new."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Int, PyTree

from ..core.arrays import trees
from ..core.objectives._host_rows import seed_rows
from ..core.objectives.problem import EmpiricalRisk
from ..core.tracing._outer_products import FactoredGradient, OuterProductFactors
from .batch_size import Moments, merge, moments

__all__ = ["Batch"]

# So many entries of per-example gradients are computed at once: they fit the cache of a CPU, or the memory of a GPU.
_MAX_CPU_ENTRIES = 2**20
_MAX_GPU_ENTRIES = 2**27


class Batch(NamedTuple):
    """A batch of `size` examples in micro-batches of m rows. `size` may be traced; m is the problem's `batch_size`.

    The examples are drawn with `key`, or are the entries of the permutation `order` from `cursor` on. The last
    micro-batch is padded with copies of its first row, which have weight 0.
    """

    problem: EmpiricalRisk
    size: Int[Array, ""]
    key: Array | None  # Only a batch that draws its rows needs one.
    order: Array | None
    cursor: Array | None

    @property
    def _micro_batch_size(self) -> int:
        assert self.problem.batch_size is not None
        return self.problem.batch_size

    @property
    def num_micro_batches(self) -> Int[Array, ""]:
        """The number of micro-batches, ⌈size / m⌉."""
        return -(-self.size // self._micro_batch_size)

    def micro_batch(self, j: Array) -> tuple[PyTree, Array]:
        """Return the data rows of micro-batch j, and a mask that is False for the rows that are padding.

        All micro-batches have the same size, so positions beyond the end of the batch are padded.
        """
        micro_batch_size = self._micro_batch_size
        positions = j * micro_batch_size + jnp.arange(micro_batch_size, dtype=jnp.int32)
        is_example = positions < self.size

        # Draw with replacement, or read the permutation `order` from the position `cursor` on.
        if self.order is None or self.cursor is None:
            assert self.key is not None
            indices = jax.random.randint(jax.random.fold_in(self.key, j), (micro_batch_size,), 0, self.problem.size)
        else:
            indices = jnp.take(self.order, self.cursor + positions, mode="clip")

        # The padding repeats the first example.
        padded_indices = jnp.where(is_example, indices, indices[0])
        rows = jax.tree.map(lambda leaf: jnp.take(leaf, padded_indices, axis=0), self.problem.data)
        if self.key is not None:
            rows = seed_rows(rows, jax.random.fold_in(self.key, j))
        return rows, is_example

    def empty_moments(self, x: PyTree, by_coordinate: bool) -> Moments:
        """Return the moments of no examples, for gradients like x."""
        zero = jnp.zeros((), trees.real_dtype(x))
        mean = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, jnp.promote_types(leaf.dtype, zero.dtype)), x)
        squares = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, zero.dtype), x) if by_coordinate else zero
        return Moments(count=zero, mean=mean, squared_deviations=squares)

    def accumulate_mean(self, j: Array, x: PyTree, value: Array, gradient: PyTree) -> tuple[Array, PyTree]:
        """Add the terms of micro-batch j to the running sums for the batch's mean loss and mean gradient."""
        rows, is_example = self.micro_batch(j)

        def partial_mean(x: PyTree) -> Array:
            losses = self.problem.losses(x, rows).astype(value.dtype)
            return jnp.sum(is_example * losses) / self.size

        partial_value, partial_gradient = jax.value_and_grad(partial_mean)(x)

        # For complex parameters, JAX returns the conjugate of the direction of steepest ascent.
        gradient = jax.tree.map(lambda total, g: total + jnp.conj(g).astype(total.dtype), gradient, partial_gradient)
        return value + partial_value, gradient

    def accumulate_moments(
        self, j: Array, x: PyTree, value: Array, running_moments: Moments, *, by_coordinate: bool
    ) -> tuple[Array, Moments]:
        """Add micro-batch j to the batch's mean loss and to the moments of its gradients, and return both.

        `value` is the sum of the losses so far, divided by the size of the whole batch. `running_moments` holds the
        count, the mean and the squared deviations of the per-example gradients so far. The squared deviations are kept
        for each coordinate if `by_coordinate`, and are otherwise summed.
        """
        rows, is_example = self.micro_batch(j)  # the mask is False for padding

        # A dense layer's gradient is an outer product u vᵀ, and summed deviations can be computed from u and v alone.
        # If `factored_gradient` is None, full gradients are used instead.
        factored_gradient = None if by_coordinate else _factor_gradient(self.problem, x, rows)
        entries_per_example = trees.flat_size(x) if factored_gradient is None else factored_gradient.size

        # The examples are taken in chunks, so that their gradients stay in the processor's cache.
        chunk_size = _choose_chunk_size(self._micro_batch_size, entries_per_example)
        chunks = jax.tree.map(lambda leaf: leaf.reshape(-1, chunk_size, *leaf.shape[1:]), (rows, is_example))

        def add_chunk(sums: tuple[Array, Moments], chunk: tuple[PyTree, Array]) -> tuple[tuple[Array, Moments], None]:
            old_value, old_moments = sums
            chunk_rows, chunk_mask = chunk
            if factored_gradient is None:
                losses, gradients = _compute_losses_and_gradients(self.problem, x, chunk_rows)
                chunk_moments = moments(gradients, chunk_mask, by_coordinate=by_coordinate)
            else:
                losses, chunk_moments = _compute_factored_moments(factored_gradient, x, chunk_rows, chunk_mask)

            whole_batch_size = self.size
            new_value = old_value + jnp.sum(chunk_mask * losses.astype(old_value.dtype)) / whole_batch_size
            new_moments = trees.cast_like(merge(old_moments, chunk_moments), old_moments)
            return (new_value, new_moments), None

        sums, _ = jax.lax.scan(add_chunk, (value, running_moments), chunks)
        return sums

    def directional_moments(self, j: Array, x: PyTree, unit_direction: PyTree) -> Moments:
        """Return the moments of the examples' derivatives along `unit_direction`, by forward differentiation."""
        rows, is_example = self.micro_batch(j)
        _, derivatives = jax.jvp(lambda x: self.problem.losses(x, rows), (x,), (unit_direction,))
        return moments(derivatives, is_example)


def _choose_chunk_size(rows: int, entries_per_example: int) -> int:
    """Return the largest divisor of `rows` for which the gradients of so many examples stay within the limit."""
    max_entries = _MAX_CPU_ENTRIES if jax.default_backend() == "cpu" else _MAX_GPU_ENTRIES
    max_size = max(1, max_entries // entries_per_example)
    return max(size for size in range(1, rows + 1) if rows % size == 0 and size <= max_size)


def _has_custom_gradients(problem: EmpiricalRisk) -> bool:
    """Return whether a problem replaces automatic differentiation by a formula for the gradients of its examples."""
    return getattr(type(problem), "per_example_gradients", None) is not EmpiricalRisk.per_example_gradients


def _differentiate_example(problem: EmpiricalRisk) -> Callable[[PyTree, PyTree], tuple[Array, PyTree]]:
    """Return the function from x and one row of the data to its loss and gradient."""

    def example_loss(x: PyTree, row: PyTree) -> Array:
        return problem.losses(x, jax.tree.map(lambda leaf: leaf[None], row))[0]

    return jax.value_and_grad(example_loss)


def _factor_gradient(problem: EmpiricalRisk, x: PyTree, rows: PyTree) -> FactoredGradient | None:
    """Trace an example's gradient with its outer products left as factors. Return None if that saves nothing."""
    if _has_custom_gradients(problem):
        return None
    first_row = jax.tree.map(lambda leaf: leaf[0], rows)
    factored = FactoredGradient(_differentiate_example(problem), x, first_row)
    return factored if factored.size < trees.flat_size(x) else None


def _compute_factored_moments(
    factored_gradient: FactoredGradient, x: PyTree, rows: PyTree, is_example: Array
) -> tuple[Array, Moments]:
    """Compute the losses of the rows and the moments of their gradients, without forming the outer products.

    `factored_gradient(x, row)` returns one example's loss, followed by the leaves of its gradient. Each leaf is either
    an array, or the two `OuterProductFactors` of an outer product. `is_example` is False for rows that are padding.

    Return the losses, and the `Moments` of the real examples: their count, their mean gradient, and the sum of the
    squared deviations from that mean.
    """
    losses, *leaves = jax.vmap(factored_gradient, (None, 0))(x, rows)
    weights = is_example.astype(trees.real_dtype(x))
    count = jnp.sum(weights)

    means = []
    squared_deviations = jnp.zeros((), weights.dtype)
    for output_index, leaf in enumerate(leaves, start=1):  # output 0 is the loss
        if isinstance(leaf, OuterProductFactors):
            mean, leaf_squared_deviations = _compute_outer_product_moments(leaf, weights, count)
            mean_in_parameter_shape = factored_gradient.as_leaf(output_index, mean)
            means.append(mean_in_parameter_shape)
        else:
            # An array leaf may be complex, and JAX then returns the conjugate of the direction of steepest ascent.
            gradients = jnp.conj(leaf)
            _count, mean, leaf_squared_deviations = moments(gradients, weights)
            means.append(mean)
        squared_deviations += leaf_squared_deviations

    mean_gradient = jax.tree.unflatten(jax.tree.structure(x), means)
    return jnp.asarray(losses), Moments(count, mean_gradient, squared_deviations)


def _compute_outer_product_moments(factors: OuterProductFactors, weights: Array, count: Array) -> tuple[Array, Array]:
    """Return the mean of the outer products g_i of the examples' factors, and their sum of squared deviations."""
    left, right = (factor[:, 0].astype(weights.dtype) for factor in factors)
    mean = jnp.matmul(left.T * weights, right, precision="highest") / jnp.maximum(count, 1)

    # Σ|g_i|² − n|mean|² cancels only where the noise is far too small to enlarge a batch.
    sum_of_squares = jnp.sum(weights * jnp.sum(left**2, axis=1) * jnp.sum(right**2, axis=1))
    return mean, jnp.maximum(sum_of_squares - count * jnp.vdot(mean, mean), 0)


def _compute_losses_and_gradients(problem: EmpiricalRisk, x: PyTree, rows: PyTree) -> tuple[Array, PyTree]:
    """Compute the loss and the gradient of each row."""
    if _has_custom_gradients(problem):
        return problem.losses(x, rows), problem.per_example_gradients(x, rows)
    losses, gradients = jax.vmap(_differentiate_example(problem), in_axes=(None, 0))(x, rows)
    return losses, jax.tree.map(jnp.conj, gradients)
