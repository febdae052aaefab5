"""Find the k entries of largest magnitude without sorting, by a search for their threshold."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Bool, Float

__all__ = ["largest_of_all", "threshold_of_largest"]

_Carry = TypeVar("_Carry")

_INTEGER_BY_ITEMSIZE = {2: jnp.int16, 4: jnp.int32, 8: jnp.int64}
_BLOCK_ENTRIES = 2**16  # entries that are processed together; what is computed from them stays in the cache


def threshold_of_largest(a: Array, k: Array | int, axis: int) -> Array:
    """Find for each line along `axis` a number t such that the entries of magnitude ≥ t are the k largest, and ties.

    It searches among the bit patterns of the magnitudes, which have the same order as integers. That takes some ten
    counts; sorting is a hundred times slower. `k` is at least 1 and may be traced. NaN counts as the largest number.
    """
    bits = _magnitude_bits(a)

    def count_at_least(threshold: Array) -> Array:
        return jnp.sum(bits >= threshold, axis=axis, keepdims=True, dtype=jnp.int32)

    above_all = jnp.max(bits, axis=axis, keepdims=True) + 1
    sizes = jnp.full(above_all.shape, a.shape[axis], jnp.int32)
    return _search_threshold(count_at_least, above_all, sizes, k, a.dtype)


def largest_of_all(arrays: Sequence[Float[Array, ...]], k: Array | int) -> list[Bool[Array, ...]]:
    """Mark the k entries of largest magnitude among all arrays, and return a mask for each array.

    The arrays have one dtype. Among equal entries the first ones are taken, so that exactly k are marked. `k` may be
    traced, and may be 0. The masks are the only large arrays that are allocated.

    Magnitudes are compared by their bits, read as integers. These integers have the same order as the magnitudes.
    """
    dtype = arrays[0].dtype
    count_dtype = jnp.int64 if jax.config.read("jax_enable_x64") else jnp.int32

    def count_at_least(threshold_bits: Array) -> Array:
        return _count_patterns_at_least(arrays, threshold_bits, count_dtype)

    def update_maximum(maximum: Array, bits: Array, _: Array | int) -> Array:
        return jnp.maximum(maximum, jnp.max(bits))

    # Adding 1 to the largest magnitude's integer gives a threshold that no entry reaches.
    zero_bits = _magnitude_bits(jnp.zeros((), dtype))
    total_size = jnp.asarray(sum(array.size for array in arrays), count_dtype)
    unreached_bits = _fold_blocks(update_maximum, carry=zero_bits, arrays=arrays) + 1

    # The search needs k ≥ 1.
    float_threshold = _search_threshold(
        count_at_least, unreached_bits=unreached_bits, size=total_size, k=jnp.maximum(k, 1), dtype=dtype
    )
    threshold_bits = jnp.where(jnp.asarray(k) > 0, _magnitude_bits(float_threshold), unreached_bits)

    # Take all entries above the threshold, which are those at or above the next integer. Entries equal to the threshold
    # fill the remaining places.
    ties_to_take = k - count_at_least(threshold_bits + 1)
    return _mark_entries(arrays, threshold_bits, ties_to_take, count_dtype)


def _count_patterns_at_least(arrays: Sequence[Array], threshold: Array, count_dtype: DTypeLike) -> Array:
    """Count the entries of all arrays whose magnitude has a bit pattern of at least `threshold`."""

    def add_block(count: Array, bits: Array, _: Array | int) -> Array:
        # Floats are added twice as fast as integers, and are exact within a block.
        return count + jnp.sum(bits >= threshold, dtype=jnp.float32).astype(count_dtype)

    return _fold_blocks(add_block, jnp.zeros((), count_dtype), arrays)


def _mark_entries(
    arrays: Sequence[Array], threshold: Array, ties_to_take: Array, count_dtype: DTypeLike
) -> list[Bool[Array, ...]]:
    """Return a mask for each array, of the entries above a threshold and of the first `ties_to_take` equal to it.

    The entries are compared by the bit patterns of their magnitudes (`bits`), and `threshold` is such a pattern. Ties
    are counted across all arrays in order, in integers of `count_dtype`.
    """

    def mark_block(carry: tuple[Array, Array], bits: Array, start: Array | int) -> tuple[Array, Array]:
        """Write the marks of the block at `start` into the flat mask, and update the number of ties still to take."""
        mask, ties_left = carry

        def mark_with_ties() -> tuple[Array, Array]:
            tie_numbers = jnp.cumsum(bits == threshold, dtype=count_dtype)
            is_taken_tie = (bits == threshold) & (tie_numbers <= ties_left)
            return (bits > threshold) | is_taken_tie, ties_left - tie_numbers[-1]

        def mark_without_ties() -> tuple[Array, Array]:
            return bits > threshold, ties_left

        # Most blocks have no ties, and skip the cumulative sum.
        takes_ties = (ties_left > 0) & jnp.any(bits == threshold)
        block_mask, ties_left_after = jax.lax.cond(takes_ties, mark_with_ties, mark_without_ties)
        return jax.lax.dynamic_update_slice(mask, block_mask, (start,)), ties_left_after

    masks = []
    for array in arrays:
        mask, ties_to_take = _fold_blocks(mark_block, (jnp.zeros(array.size, bool), ties_to_take), [array])
        masks.append(mask.reshape(array.shape))
    return masks


def _fold_blocks(
    step: Callable[[_Carry, Array, Array | int], _Carry], carry: _Carry, arrays: Sequence[Array]
) -> _Carry:
    """Apply `carry = step(carry, bits, start)` to each block of each flattened array, and return the last carry.

    `bits` are the bit patterns of the block's magnitudes, as integers, and `start` is the index of its first entry in
    its array. Blocks are needed since XLA stores all terms of a sum before it adds them, so that a count over a whole
    array would take a copy of it.
    """
    for array in arrays:
        full_blocks, remainder = divmod(array.size, _BLOCK_ENTRIES)

        # The default binds this iteration's array.
        def visit_block(index: Array | int, carry: _Carry, array: Array = array, size: int = _BLOCK_ENTRIES) -> _Carry:
            block = jax.lax.dynamic_slice(array.ravel(), (index * _BLOCK_ENTRIES,), (size,))
            return step(carry, _magnitude_bits(block), index * _BLOCK_ENTRIES)

        # The full blocks share one loop. The last, shorter one has another shape.
        if full_blocks:
            carry = jax.lax.fori_loop(0, full_blocks, visit_block, carry)
        if remainder:
            carry = visit_block(full_blocks, carry, size=remainder)
    return carry


def _magnitude_bits(array: Array) -> Array:
    """Reinterpret the magnitudes of floats as integers, which have the same order."""
    return jax.lax.bitcast_convert_type(jnp.abs(array), _INTEGER_BY_ITEMSIZE[array.dtype.itemsize])


class _Bracket(NamedTuple):
    """Bit patterns around the threshold. At least k entries are at or above `low`, and fewer at or above `high`."""

    iteration: Array
    low: Array
    high: Array
    count_at_low: Array
    count_at_high: Array
    is_done: Array


def _search_threshold(
    count_at_least: Callable[[Array], Array], unreached_bits: Array, size: Array, k: Array | int, dtype: DTypeLike
) -> Array:
    """Find a threshold of `dtype` that separates the k largest of `size` magnitudes from the smaller ones.

    The k largest magnitudes are at or above the threshold. Any other magnitude is below it, unless it ties with them.

    The search works on the bits of floats, read as integers, which have the same order as the magnitudes. It narrows a
    bracket [low, high] such that count_at_least(low) ≥ k > count_at_least(high).

    **Arguments:**
    - `count_at_least(bits)`: counts the magnitudes at or above a threshold.
    - `unreached_bits`: a threshold above all magnitudes. With an array of them, several searches run in parallel.
    """

    def narrow(bracket: _Bracket) -> _Bracket:
        guess = _guess_threshold(bracket, k)
        count = count_at_least(guess)
        raises_low = ~bracket.is_done & (count >= k)
        lowers_high = ~bracket.is_done & ~raises_low

        low = jnp.where(raises_low, guess, bracket.low)
        high = jnp.where(lowers_high, guess, bracket.high)
        return _Bracket(
            iteration=bracket.iteration + 1,
            low=low,
            high=high,
            count_at_low=jnp.where(raises_low, count, bracket.count_at_low),
            count_at_high=jnp.where(lowers_high, count, bracket.count_at_high),
            is_done=bracket.is_done | (count == k) | (high - low <= 1),  # exact, or no integer is left between
        )

    start = _Bracket(
        iteration=jnp.zeros((), jnp.int32),
        low=jnp.zeros_like(unreached_bits),
        high=unreached_bits,
        count_at_low=size,
        count_at_high=jnp.zeros_like(size),
        is_done=unreached_bits <= 1,  # all entries are 0
    )
    final = jax.lax.while_loop(lambda bracket: ~jnp.all(bracket.is_done), narrow, start)
    return jax.lax.bitcast_convert_type(final.low, dtype)


def _guess_threshold(bracket: _Bracket, k: Array | int) -> Array:
    """Choose the next threshold to try in the search for the k largest magnitudes.

    Thresholds are the bits of floats, read as integers. The bracket has a `low` and a `high` threshold, with the number
    of entries at or above each. The iterations cycle through three kinds of guesses:
    - Interpolate: find where the count would be k if it were linear between the ends.
    - Overshoot: go twice as far from the nearer end, so that the guess passes the answer and replaces the far end.
    - Bisect, which bounds the number of iterations.
    """
    low = bracket.low
    high = bracket.high
    phase = bracket.iteration % 3
    should_overshoot = phase == 1
    should_bisect = phase == 2

    entries_inside = jnp.maximum(bracket.count_at_low - bracket.count_at_high, 1)
    width_per_entry = (high - low).astype(jnp.float32) / entries_inside.astype(jnp.float32)
    distance_from_low = jnp.abs(bracket.count_at_low - k).astype(jnp.float32) * width_per_entry
    distance_from_high = jnp.abs(bracket.count_at_high - k).astype(jnp.float32) * width_per_entry

    stretch = jnp.where(should_overshoot, 2.0, 1.0)
    extra_step = should_overshoot.astype(low.dtype)  # 1 or 0, to overshoot even a distance of 0
    guess_from_low = low + (stretch * distance_from_low).astype(low.dtype) + extra_step
    guess_from_high = high - (stretch * distance_from_high).astype(low.dtype) - extra_step
    interpolated = jnp.where(distance_from_low < distance_from_high, guess_from_low, guess_from_high)

    midpoint = low + (high - low) // 2
    return jnp.where(should_bisect, midpoint, jnp.clip(interpolated, low + 1, high - 1))
