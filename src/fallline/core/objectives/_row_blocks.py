"""Passes over a large data set in blocks of rows, so that their memory does not grow with the number of rows.

Only problems with a batch size are divided: their users have declared that the loss takes any subset of the rows.
Like a minibatch, each block has rows from all over the data. Consecutive rows may all be of one class, on which batch
normalization gives losses that say nothing about the model.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..arrays import trees
from ..errors import InputError
from ..tracing._cpu_rewrites import optimized_for_cpu
from ._host_rows import HostRows

__all__ = [
    "MIN_LARGE_ROWS",
    "check_losses_or_mean",
    "choose_block_size",
    "choose_subsample_size",
    "evenly_spread_rows",
    "golden_ratio_stride",
    "gradient_in_blocks",
    "losses_in_blocks",
    "mean_of_blocks",
    "refuse_mean",
    "require_rows",
    "row_count",
]

# The activations of a convolutional network are up to a few hundred times its inputs: some 100 MB for such a block.
_BLOCK_ENTRIES = 2**18
# Rows times parameters of a block. A model with small inputs, such as tokens, has activations that grow with its size.
_BLOCK_WORK = 2**25
# A record on 1/32 of the rows after each pass adds 3% to a run.
_SUBSAMPLE_DIVISOR = 32
# With fewer rows the standard error of a mean loss is above 3% of the losses' standard deviation.
_MIN_SUBSAMPLE = 1024
# A subsample has at most this fraction of the rows, so that the records of a short run cost at most a tenth of it.
_MIN_SAVING = 16
MIN_LARGE_ROWS = _MIN_SAVING * _MIN_SUBSAMPLE
# The mean loss of fewer rows says little, and so few rows take no longer than the start of a pass.
_MIN_ROUGH_SUBSAMPLE = 64
# 2³² divided by the golden ratio: its multiples are spread evenly, and resonate with no period in the order of rows.
_GOLDEN_STEP = 2654435769


def row_count(data: PyTree) -> int:
    """Length of the leading axis of the arrays in `data`."""
    return np.shape(jax.tree.leaves(data)[0])[0]


def check_losses_or_mean(outputs: PyTree, rows: int) -> None:
    """Raise `InputError` unless the arrays or the types that a loss returns are one loss for each row, or one mean."""
    is_real_array = hasattr(outputs, "dtype") and jnp.issubdtype(outputs.dtype, jnp.floating)
    if not is_real_array or outputs.shape not in ((), (rows,)):
        got = ", ".join(map(trees.describe_array, jax.tree.leaves(outputs)))
        expected = f"one real loss for each row, float[{rows}], or their mean"
        raise InputError("loss", got=f"{got} from {rows} rows", expected=expected)


def refuse_mean(losses: Array | jax.ShapeDtypeStruct, rows: int) -> None:
    """Raise `InputError` if a loss has returned one number for several rows."""
    if losses.shape == () and rows > 1:
        expected = f'one real loss for each row, which this method needs: float[{rows}], as from reduction="none"'
        raise InputError("loss", got=f"one number from {rows} rows", expected=expected)


def require_rows(losses: Array, batch: PyTree) -> Float[Array, " rows"]:
    """Return the loss of each row of a batch. Refuse a mean, unless it is that of a single row."""
    refuse_mean(losses, row_count(batch))
    return losses if losses.ndim else losses[None]


def choose_block_size(data: PyTree, x: PyTree, batch_size: int, *, num_parallel_blocks: int = 1) -> int:
    """Choose the rows per block: a multiple of `batch_size` of which `num_parallel_blocks` blocks fit in memory."""
    if isinstance(data, HostRows):  # Neither their size nor that of a frozen network is known here.
        return batch_size
    row_entries = sum(math.prod(np.shape(a)[1:]) for a in jax.tree.leaves(data))
    rows = min(_BLOCK_ENTRIES // max(row_entries, 1), _BLOCK_WORK // max(trees.flat_size(x), 1))
    return batch_size * max(1, rows // (num_parallel_blocks * batch_size))


def choose_subsample_size(num_rows: int, block_rows: int, *, may_be_rough: bool = True) -> int | None:
    """Choose the number of rows from which records are estimated, or None for data so small that they need none.

    If it `may_be_rough`, small data get a subsample too, with a standard error above that of `_MIN_SUBSAMPLE` rows.
    """
    size = block_rows * math.ceil(max(num_rows / _SUBSAMPLE_DIVISOR, _MIN_SUBSAMPLE) / block_rows)
    if _MIN_SAVING * size <= num_rows:
        return size
    if not may_be_rough or num_rows <= _MIN_ROUGH_SUBSAMPLE:
        return None

    size = num_rows // _MIN_SAVING
    if size >= block_rows:
        return size - size % block_rows
    if size >= _MIN_ROUGH_SUBSAMPLE:
        return size
    return min(block_rows, _MIN_ROUGH_SUBSAMPLE) if block_rows < num_rows else None


def evenly_spread_rows(count: int, num_rows: int | Int[Array, "*lead 1"]) -> Int[Array, "*lead count"]:
    """`count` fixed indices below `num_rows`, spread evenly by the golden-ratio sequence."""
    fractions = (jnp.arange(1, count + 1, dtype=jnp.uint32) * np.uint32(_GOLDEN_STEP)).astype(jnp.float32) / 2.0**32
    return jnp.minimum((fractions * num_rows).astype(jnp.int32), num_rows - 1)


def golden_ratio_stride(num_rows: int) -> int:
    """Return a number near `num_rows` over the golden ratio whose multiples modulo `num_rows` meet every row once."""
    return next(n for n in itertools.count(num_rows * _GOLDEN_STEP // 2**32) if math.gcd(n, num_rows) == 1)


def _stride_multiples(stride: int, num_rows: int, block_rows: int) -> Int[Array, "blocks block"]:
    """Return 0, 1, 2, … times `stride` modulo `num_rows`, in whole blocks. The last is padded with the first ones."""
    # The products need 64 bits, so they are taken on the host.
    block_starts = np.int32(np.arange(0, num_rows, block_rows) * stride % num_rows)
    offsets = np.int32(np.arange(block_rows) * stride % num_rows)
    # Subtracting `num_rows` changes nothing modulo `num_rows`, and keeps the sum within 32 bits.
    return jnp.add(jnp.asarray(block_starts)[:, None] - num_rows, offsets) % num_rows


def _take_rows(data: PyTree, indices: Int[Array, " block"]) -> PyTree:
    return jax.tree.map(lambda array: jnp.take(array, indices, axis=0, mode="clip"), data)


def losses_in_blocks(compute_losses: Callable[[PyTree], Array], data: PyTree, block_rows: int) -> Array:
    """Compute `compute_losses(data)`, the loss of each row, in blocks of `block_rows` rows, to bound memory.

    The rows are shuffled first, since batch normalization needs each block to be a typical sample of the data. If
    the function returns the mean of its rows, so does this one.
    """
    num_rows = row_count(data)
    if num_rows <= block_rows:
        return compute_losses(data)

    # With `checkpoint`, reverse-mode differentiation recomputes each block instead of storing it.
    evaluate_block = jax.checkpoint(lambda indices: compute_losses(_take_rows(data, indices)), prevent_cse=False)

    # This is `jax.lax.map`, with a layout of convolutions that is faster on a CPU.
    map_over_blocks = optimized_for_cpu(jax.lax.map)
    block_indices = _shuffle_into_blocks(num_rows, block_rows)  # The shape is (blocks, block_rows).
    shuffled_losses = map_over_blocks(evaluate_block, block_indices)
    if shuffled_losses.ndim == 1:
        return mean_of_blocks(compute_losses, data, block_rows)

    positions = _find_shuffled_positions(num_rows, block_rows)
    return _take_rows(shuffled_losses.ravel(), positions)


def _shuffle_into_blocks(num_rows: int, block_rows: int) -> Int[Array, "blocks block"]:
    """Return a fixed permutation of the row indices, cut into blocks. Repeated indices pad the last block.

    Position j holds the index j · stride modulo `num_rows`, where the stride is coprime to `num_rows`.
    """
    return _stride_multiples(golden_ratio_stride(num_rows), num_rows, block_rows)


def _find_shuffled_positions(num_rows: int, block_rows: int) -> Int[Array, " rows"]:
    """Return the position of each row in the flattened result of `_shuffle_into_blocks`.

    Position j holds row j · stride, so row i is at position i · stride⁻¹, both modulo `num_rows`.
    """
    inverse_stride = pow(golden_ratio_stride(num_rows), -1, num_rows)
    padded_positions = _stride_multiples(inverse_stride, num_rows, block_rows).ravel()
    return padded_positions[:num_rows]


@optimized_for_cpu
def gradient_in_blocks(
    compute_losses: Callable[[PyTree, PyTree], Array], x: PyTree, data: PyTree, block_rows: int
) -> tuple[Float[Array, ""], PyTree]:
    """Compute the mean of `compute_losses(x, data)` over all rows and its gradient, in blocks of `block_rows` rows.

    For complex leaves the gradient is the conjugate of JAX's, which makes it the direction of steepest ascent.
    """
    num_rows = row_count(data)
    returns_mean = False  # The trace of a block finds it out.

    def add_block(gradient_sum: PyTree, indices_and_offset: tuple[Array, Array]) -> tuple[PyTree, Array]:
        """Add the gradient of one block's mean loss to the sum, and return the new sum and that mean."""
        indices, offset = indices_and_offset

        # `indices` are the block's rows in the data. `positions` are their places in the shuffled order of all rows, in
        # which this block starts at `offset`.
        positions = offset + jnp.arange(block_rows)

        # Positions past the number of rows only pad the last block, and count as a loss of 0.
        is_real_row = positions < num_rows

        def block_mean(x: PyTree) -> Array:
            nonlocal returns_mean
            losses = compute_losses(x, _take_rows(data, indices))
            returns_mean = jnp.ndim(losses) == 0
            losses = jnp.broadcast_to(losses, (block_rows,))
            # `jnp.where` is a call, inside which `merge_passes` cannot see that the cotangent is known in advance.
            return jnp.mean(jax.lax.select(is_real_row, losses, jnp.zeros_like(losses)))

        value, gradient = jax.value_and_grad(block_mean)(x)
        return jax.tree.map(jnp.add, gradient_sum, gradient), value

    zeros = jax.tree.map(lambda leaf: jnp.zeros(jnp.shape(leaf), jnp.promote_types(leaf.dtype, jnp.float32)), x)

    # Cut a fixed permutation of the rows into blocks. The result has the shape (blocks, block_rows).
    block_indices = _shuffle_into_blocks(num_rows, block_rows)
    block_offsets = jnp.arange(0, num_rows, block_rows)
    gradient_sum, block_means = jax.lax.scan(add_block, zeros, (block_indices, block_offsets))

    # A mean cannot leave out the padding, so the remaining rows need a block of their own.
    if returns_mean and num_rows % block_rows:
        value, gradient = jax.value_and_grad(
            lambda x: mean_of_blocks(functools.partial(compute_losses, x), data, block_rows)
        )(x)
        return value, jax.tree.map(jnp.conj, gradient)

    # The mean over all rows is Σ (block mean) · block_rows / num_rows.
    weight = block_rows / num_rows
    gradient = jax.tree.map(lambda total, leaf: jnp.conj(weight * total).astype(leaf.dtype), gradient_sum, x)
    return jnp.sum(weight * block_means), gradient


def mean_of_blocks(compute_mean: Callable[[PyTree], Array], data: PyTree, block_rows: int) -> Float[Array, ""]:
    """Compute `compute_mean(data)`, an average over rows, in blocks of `block_rows` rows, to bound memory."""
    num_rows = row_count(data)
    if num_rows <= block_rows:
        return compute_mean(data)

    def compute_block_mean(indices: Array) -> Array:
        return compute_mean(_take_rows(data, indices))

    # The shuffled row indices have the shape (blocks, block_rows). A last, partial block is padded.
    block_indices = _shuffle_into_blocks(num_rows, block_rows)
    num_full_blocks, num_remaining_rows = divmod(num_rows, block_rows)

    # With `checkpoint`, reverse-mode differentiation recomputes each block instead of storing it.
    full_block_means = jax.lax.map(
        jax.checkpoint(compute_block_mean, prevent_cse=False), block_indices[:num_full_blocks]
    )
    total = block_rows / num_rows * jnp.sum(full_block_means)

    if num_remaining_rows:
        unpadded_indices = block_indices[num_full_blocks, :num_remaining_rows]
        total += num_remaining_rows / num_rows * compute_block_mean(unpadded_indices)
    return total
