"""Codecs: compress a vector for sending, and restore it approximately.

    payload = codec.encode(v, key=key)      packed arrays, whose bytes are sent
    codec.decode(payload, n)                a vector of n numbers
    codec.total(payloads, n)                the sum of the vectors of many payloads

| codec      | payload                          | decoded                                              |
|------------|----------------------------------|------------------------------------------------------|
| `Plain`    | v                                | v                                                    |
| `TopK`     | k indices, k values              | the k entries of largest magnitude; ties: lower index |
| `RandomK`  | k indices, k values              | k entries, uniformly without replacement; k < 1: a chance |
| `Signs`    | n bits, and a scale              | scale · sign(v), sign(0) = 1                         |
| `QSGD`     | ⌈log₂(2s + 1)⌉ bits each, a norm | ‖v‖ sign(v) ξ/s, ξ the stochastic rounding of s|v|/‖v‖ |
| `Split`    | a payload of another codec for each piece | piece by piece                              |

Numbers of b bits are stored in words of 32 bits: bits j b to (j + 1) b of word w belong to entry w 32/b + j.

Sources: S. Stich, J.-B. Cordonnier and M. Jaggi, *Sparsified SGD with Memory* (2018), Definition 2.1 (top-k, random-k);
H. Tang et al., *DoubleSqueeze* (2019), Section 5 (1-bit with the ℓ2 scale); S. P. Karimireddy et al., *Error Feedback
Fixes SignSGD* (2019), Section 4 (the ℓ1 scale, which is always a contraction); D. Alistarh et al., *QSGD* (2017),
Section 3.1.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree, UInt32

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_counts, check_fraction
from ..core.running.setup import as_random_key

__all__ = ["QSGD", "Codec", "Plain", "RandomK", "Signs", "Split", "TopK", "largest", "pack", "unpack"]

_WORD_BITS = 32
_MAX_LEVELS = 127  # a signed level of QSGD then fits in a byte
_MAX_UNROLLED_PAYLOADS = 64  # up to so many are summed in one fused pass
_BLOCK_SIZE = 32  # entries of a block; `largest` first compares the maxima of blocks
_MIN_BLOCKS_PER_RESULT = 4  # with fewer blocks for each entry that it selects, that saves no time
_MIN_K_FOR_COUNTING = 512  # a CPU then counts so much faster than it keeps a heap that 500 rounds repay the compiling
_MAX_EXACT_COUNT = 2**24  # float32 counts exactly up to here
_INTEGER_DTYPES = {2: jnp.int16, 4: jnp.int32, 8: jnp.int64}


class Codec(eqx.Module):
    """The base class of codecs, which define `encode` and `decode`. `random` says whether `encode` needs a key."""

    random: ClassVar[bool] = False
    sent_fraction: ClassVar[float] = 1  # the fraction of payloads that are sent at all, because they are not empty

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        """Compress a vector into a payload."""
        raise NotImplementedError

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        """Return the vector of n numbers that a payload represents."""
        raise NotImplementedError

    def encode_with_residual(
        self, v: Float[Array, " n"], *, key: Array | None = None
    ) -> tuple[PyTree, Float[Array, " n"]]:
        """Compress a vector, and return the payload with its error, v − decode(payload)."""
        payload = self.encode(v, key=key)
        return payload, v - self.decode(payload, v.shape[0])

    def total(self, payloads: PyTree, n: int) -> Float[Array, " n"]:
        """Sum the vectors that stacked payloads represent, in their order."""
        count = jax.tree.leaves(payloads)[0].shape[0]

        def decode_one(i: Array | int) -> Array:
            return self.decode(jax.tree.map(lambda a: a[i], payloads), n)

        if count > _MAX_UNROLLED_PAYLOADS:
            return jax.lax.fori_loop(1, count, lambda i, total: total + decode_one(i), decode_one(0))
        return sum((decode_one(i) for i in range(1, count)), start=decode_one(0))

    def nbytes(self, n: int, dtype: DTypeLike = jnp.float32) -> int:
        """Count the bytes that are sent for a vector of n numbers."""
        key = jax.eval_shape(lambda: jax.random.key(0)) if self.random else None
        payload = jax.eval_shape(lambda v, key: self.encode(v, key=key), jax.ShapeDtypeStruct((n,), dtype), key)
        return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(payload))


def _check_vector(v: Array) -> None:
    is_real = trees.is_floating(v) and not jnp.iscomplexobj(v)
    if not is_real or jnp.ndim(v) != 1 or jnp.size(v) == 0:
        raise InputError("v", got=trees.describe_array(v), expected="a real floating vector")


class Plain(Codec):
    """No compression."""

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        return v

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        return payload


class _Sparse(Codec):
    """Sends `k` of the entries, or the fraction `density` of all (at least one)."""

    k: int | None = eqx.field(static=True, default=None)
    density: float | None = eqx.field(static=True, default=None)

    def __init__(self, k: int | None = None, *, density: float | None = None):
        if (k is None) == (density is None):
            raise InputError("k and density", got=f"{k} and {density}", expected="one of the two")
        if k is not None:
            check_count("k", k, 1)
        if density is not None and not (isinstance(density, int | float) and 0 < density <= 1):
            raise InputError("density", got=density, expected="a number above 0, at most 1")
        self.k = k
        self.density = density

    def share(self, n: int) -> float:
        """The fraction k/n that is sent. The squared error is at most (1 − k/n) ‖v‖², on average if it is random."""
        return self.sent_fraction * self.count(n) / n

    def count(self, n: int) -> int:
        """How many of n entries are sent."""
        k = self.k
        if k is None:
            k = max(1, round((self.density or 0) * n))
        if k > n:
            raise InputError("k", got=k, expected=f"at most the length of the vector, {n}")
        return k

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        indices, values = payload
        return jnp.zeros(n, values.dtype).at[indices].set(values, unique_indices=True)

    def encode_with_residual(
        self, v: Float[Array, " n"], *, key: Array | None = None
    ) -> tuple[PyTree, Float[Array, " n"]]:
        indices, values = self.encode(v, key=key)
        errors = values - values  # zero, except that an entry which is not finite leaves NaN
        return (indices, values), v.at[indices].set(errors, unique_indices=True)

    def total(self, payloads: PyTree, n: int) -> Float[Array, " n"]:
        indices, values = payloads
        return jnp.zeros(n, values.dtype).at[indices.ravel()].add(values.ravel())


class TopK(_Sparse):
    """The k entries of largest magnitude: ‖v − Q(v)‖² ≤ (1 − k/n) ‖v‖². Ties go to the lower index.

    With `max_k`, k is lowered to that number. With `min_density`, it is then raised to that fraction of n.
    """

    min_density: float = eqx.field(static=True, default=0.0)
    max_k: int | None = eqx.field(static=True, default=None)

    def __init__(
        self, k: int | None = None, *, density: float | None = None, min_density: float = 0.0, max_k: int | None = None
    ):
        super().__init__(k, density=density)
        check_fraction("min_density", min_density)
        if max_k is not None:
            check_count("max_k", max_k, 1)
        self.min_density = float(min_density)
        self.max_k = max_k

    def count(self, n: int) -> int:
        capped = min(super().count(n), self.max_k or n)
        return max(capped, round(self.min_density * n))

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        indices = largest(v, self.count(len(v)))
        return indices, v[indices]


class RandomK(_Sparse):
    """k random entries without replacement and without rescaling, so that the result is biased.

    With a `k` below 1, a single entry is sent with probability k. Otherwise nothing is sent, and a round counts no
    bytes, although real devices still exchange arrays of fixed size.
    """

    random: ClassVar[bool] = True
    sent_fraction: float = eqx.field(static=True, default=1)  # type: ignore[misc]

    def __init__(self, k: float | None = None, *, density: float | None = None):
        if isinstance(k, float) and 0 < k < 1:  # the probability of sending a single entry
            super().__init__(1, density=density)
            self.sent_fraction = float(k)
        else:
            super().__init__(k, density=density)  # type: ignore[arg-type]
            self.sent_fraction = 1  # type: ignore[misc]

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        valid_key = as_random_key(key, "RandomK")
        indices = jax.random.permutation(valid_key, len(v))[: self.count(len(v))].astype(jnp.int32)
        if self.sent_fraction == 1:
            return indices, v[indices]
        is_sent = jax.random.uniform(jax.random.fold_in(valid_key, 1)) < self.sent_fraction
        return indices, jnp.where(is_sent, v[indices], 0)

    def encode_with_residual(
        self, v: Float[Array, " n"], *, key: Array | None = None
    ) -> tuple[PyTree, Float[Array, " n"]]:
        if self.sent_fraction == 1:
            return super().encode_with_residual(v, key=key)
        return Codec.encode_with_residual(self, v, key=key)


class Signs(Codec):
    """One bit for each entry, and a common scale.

    **Arguments:** `scale` — `"l1"`: ‖v‖₁/n, which has the smallest error and is always a contraction; `"l2"`: ‖v‖₂/√n,
    which keeps the norm, but is not a contraction for sparse v; `"none"`: 1, for votes.
    """

    scale: str = eqx.field(static=True, default="l1")

    def __init__(self, scale: str = "l1"):
        check_choice("scale", scale, ("l1", "l2", "none"))
        self.scale = scale

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        bits = pack((v >= 0).astype(jnp.uint32), 1)
        if self.scale == "none":
            return (bits,)
        magnitude = jnp.mean(jnp.abs(v)) if self.scale == "l1" else jnp.sqrt(jnp.mean(v**2))
        return bits, magnitude

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        bits, *scale = payload
        magnitude = scale[0] if scale else jnp.float32(1)
        return jnp.where(unpack(bits, 1, n) > 0, magnitude, -magnitude)


class QSGD(Codec):
    """Stochastic rounding to s levels of the norm, unbiased.

    **Arguments:** `levels` — s, 1 to 127; `norm` — `"l2"`, the paper's, or `"max"`, whose error is smaller.
    """

    random: ClassVar[bool] = True

    levels: int = eqx.field(static=True)
    norm: str = eqx.field(static=True)

    def __init__(self, levels: int = 1, *, norm: str = "l2"):
        check_count("levels", levels, 1)
        if levels > _MAX_LEVELS:
            raise InputError("levels", got=levels, expected=f"at most {_MAX_LEVELS}")
        check_choice("norm", norm, ("l2", "max"))
        self.levels = int(levels)
        self.norm = norm

    @property
    def _bits(self) -> int:
        """Bits for a signed level, a power of two, so that each number fits in one word."""
        min_bits = math.ceil(math.log2(2 * self.levels + 1))
        return 1 << math.ceil(math.log2(min_bits))

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        valid_key = as_random_key(key, "QSGD")
        norm = jnp.max(jnp.abs(v)) if self.norm == "max" else jnp.linalg.norm(v)
        scaled = jnp.abs(v) * (self.levels / jnp.where(norm > 0, norm, 1))
        level = jnp.floor(scaled + jax.random.uniform(valid_key, v.shape, v.dtype))
        # Because of rounding errors in the sum above, the level could exceed the largest one.
        level = jnp.minimum(level, self.levels).astype(jnp.int32)
        signed = jnp.where(v < 0, -level, level) + self.levels
        return pack(signed.astype(jnp.uint32), self._bits), norm

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        words, norm = payload
        level = unpack(words, self._bits, n).astype(jnp.int32) - self.levels
        return level.astype(norm.dtype) * (norm / self.levels)


class Split(Codec):
    """Encodes pieces of the vector separately, with their own scale and k, for example the layers of a network.

    **Arguments:** `codec`; `sizes` — the lengths of the pieces, whose sum is the length of the vector.
    """

    codec: Codec
    sizes: tuple[int, ...] = eqx.field(static=True)

    def __init__(self, codec: Codec, sizes: Sequence[int]):
        if not isinstance(codec, Codec):
            raise InputError("codec", got=type(codec).__name__, expected="a codec")
        check_counts("sizes", sizes, 1)
        self.codec = codec
        self.sizes = tuple(int(size) for size in sizes)

    @property
    def random(self) -> bool:  # type: ignore[override]
        return self.codec.random

    @property
    def sent_fraction(self) -> float:  # type: ignore[override]
        return self.codec.sent_fraction

    def encode(self, v: Float[Array, " n"], *, key: Array | None = None) -> PyTree:
        _check_vector(v)
        if sum(self.sizes) != len(v):
            raise InputError("sizes", got=self.sizes, expected=f"lengths whose sum is that of the vector, {len(v)}")
        pieces = jnp.split(v, list(itertools.accumulate(self.sizes))[:-1])
        keys = [None] * len(pieces) if key is None else jax.random.split(as_random_key(key, "Split"), len(pieces))
        return [self.codec.encode(piece, key=key) for piece, key in zip(pieces, keys, strict=True)]

    def decode(self, payload: PyTree, n: int) -> Float[Array, " n"]:
        return jnp.concatenate([self.codec.decode(p, size) for p, size in zip(payload, self.sizes, strict=True)])


def pack(numbers: UInt32[Array, " n"], bits: int) -> UInt32[Array, " words"]:
    """Store numbers below 2^bits in words of 32 bits, the first one in the lowest bits.

    `bits` must divide 32. The last word is padded with zeros.
    """
    numbers_per_word = _WORD_BITS // bits
    remainder = len(numbers) % numbers_per_word
    in_full_words = len(numbers) - remainder
    words = _pack_full_words(numbers[:in_full_words], bits)
    if not remainder:
        return words
    last_numbers = jnp.pad(numbers[in_full_words:], (0, numbers_per_word - remainder))
    return jnp.append(words, _pack_full_words(last_numbers, bits))


def _pack_full_words(numbers: UInt32[Array, " n"], bits: int) -> UInt32[Array, " words"]:
    """Pack numbers that fill whole words. The sum has two stages, since XLA is faster on a few terms at a time."""
    shifts = jnp.arange(0, _WORD_BITS, bits, dtype=jnp.uint32).reshape(-1, min(4, _WORD_BITS // bits))
    shifted = numbers.reshape(-1, *shifts.shape) << shifts
    return jnp.sum(jnp.sum(shifted, axis=2, dtype=jnp.uint32), axis=1, dtype=jnp.uint32)


def unpack(words: UInt32[Array, " words"], bits: int, n: int) -> UInt32[Array, " n"]:
    """Return the n numbers that `pack` put into the words."""
    shifts = jnp.arange(0, _WORD_BITS, bits, dtype=jnp.uint32)
    mask = jnp.uint32((1 << bits) - 1)
    return ((words[:, None] >> shifts) & mask).reshape(-1)[:n]


def largest(v: Float[Array, " n"], k: int) -> Int[Array, " k"]:
    """Return the indices of the k entries of largest magnitude, sorted from the lowest index to the highest.

    Ties go to the lower index, and NaN counts as the largest number. For a small k, the vector is first cut into
    blocks. The k blocks with the largest maxima contain all wanted entries, so only these blocks are searched.
    """
    n = v.shape[0]

    # With blocks of b entries, the search reads n/b maxima and k·b candidates. Halving b adds n/b maxima, and saves
    # k·b/2 candidates. So it pays only if k·b² ≥ 2n.
    halving_pays = k * _BLOCK_SIZE**2 >= 2 * n
    block_size = _BLOCK_SIZE // 2 if halving_pays else _BLOCK_SIZE
    block_count = -(-n // block_size)  # This division rounds up.

    # The blocks save time only if there are several times more of them than the k results.
    has_too_few_blocks = k * _MIN_BLOCKS_PER_RESULT >= block_count
    if has_too_few_blocks:
        return _select_top_k(jnp.abs(v), k)

    # The blocks come in ascending order, so that among equal candidates the lower index is chosen.
    best_blocks = _select_top_k(_block_maxima(v, block_size), k)
    indices = (best_blocks[:, None] * block_size + jnp.arange(block_size, dtype=jnp.int32)).reshape(-1)
    candidates = jnp.abs(v.at[indices].get(mode="fill", fill_value=0))
    return indices[_select_top_k(candidates, k)]


def _block_maxima(v: Float[Array, " n"], block_size: int) -> Float[Array, " blocks"]:
    """Return the largest magnitude in each block of consecutive entries. The last block may be shorter."""
    # The bits of the magnitudes have the same order as integers. XLA computes maxima of integers 20 times faster.
    bits = jax.lax.bitcast_convert_type(jnp.abs(v), _INTEGER_DTYPES[v.dtype.itemsize])
    full_blocks = len(v) // block_size
    in_full_blocks = full_blocks * block_size
    maxima_of_four = jnp.max(bits[:in_full_blocks].reshape(full_blocks, -1, 4), axis=2)
    maxima = jnp.max(maxima_of_four, axis=1)
    if in_full_blocks < len(v):
        maxima = jnp.append(maxima, jnp.max(bits[in_full_blocks:]))
    return jax.lax.bitcast_convert_type(maxima, v.dtype)


def _select_top_k(magnitudes: Float[Array, " n"], k: int) -> Int[Array, " k"]:
    """Return the indices of the k largest magnitudes, in ascending order. Ties go to the lower index."""
    is_counting_suitable = (
        k >= _MIN_K_FOR_COUNTING and len(magnitudes) < _MAX_EXACT_COUNT and jax.default_backend() == "cpu"
    )
    if is_counting_suitable:
        return _select_top_k_by_counting(magnitudes, k)
    _, indices = jax.lax.top_k(magnitudes, k)
    return jnp.sort(indices).astype(jnp.int32)


def _select_top_k_by_counting(magnitudes: Float[Array, " n"], k: int) -> Int[Array, " k"]:
    """Return the indices of the k largest magnitudes in ascending order, without sorting.

    The k-th largest value serves as a threshold. The result has all entries above the threshold, and as many of the
    first entries at the threshold as are needed. For a large k on a CPU, this is faster than `jax.lax.top_k`.
    """
    # The bit patterns of nonnegative floats, read as integers, have the same order as the floats.
    bits = jax.lax.bitcast_convert_type(magnitudes, _INTEGER_DTYPES[magnitudes.dtype.itemsize])
    threshold = _kth_largest(bits, k)

    above_so_far, ties_so_far = jax.vmap(_cumulative_count)(jnp.stack([bits > threshold, bits == threshold]))
    ties_needed = k - above_so_far[-1]
    is_chosen = (bits > threshold) | ((bits == threshold) & (ties_so_far <= ties_needed))

    # Write the index of each chosen entry to its position in the result. The position k is out of range and dropped.
    chosen_so_far = above_so_far + jnp.minimum(ties_so_far, ties_needed)
    positions = jnp.where(is_chosen, chosen_so_far - 1, k)
    return jnp.zeros(k, jnp.int32).at[positions].set(jnp.arange(len(bits), dtype=jnp.int32), mode="drop")


def _kth_largest(numbers: Int[Array, " n"], k: int) -> Int[Array, ""]:
    """Find the k-th largest of nonnegative integers by bisection, one bit at a time from the highest."""

    def try_bit(threshold: Array, bit: Array) -> tuple[Array, None]:
        count = jnp.sum(numbers >= threshold | bit, dtype=jnp.float32)  # XLA sums floats faster than integers
        return jnp.where(count >= k, threshold | bit, threshold), None

    powers_of_two = 1 << jnp.arange(8 * numbers.dtype.itemsize - 1, dtype=numbers.dtype)[::-1]
    threshold, _ = jax.lax.scan(try_bit, jnp.zeros((), numbers.dtype), powers_of_two)
    return threshold


def _cumulative_count(flags: Array) -> Int[Array, " n"]:
    """Compute `cumsum` of booleans, for the most part as a matrix product, which is several times faster on a CPU."""
    rows = jnp.pad(flags, (0, -len(flags) % _WORD_BITS)).reshape(-1, _WORD_BITS).astype(jnp.float32)
    within_row = (rows @ np.triu(np.ones((_WORD_BITS, _WORD_BITS), np.float32))).astype(jnp.int32)
    row_totals = within_row[:, -1]
    before_row = jnp.cumsum(row_totals, dtype=jnp.int32) - row_totals
    return (within_row + before_row[:, None]).ravel()[: len(flags)]
