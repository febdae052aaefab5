"""Compress vectors into messages of 32-bit words, and aggregate these, with PyTorch on the device of the gradient.

These are the codecs and aggregators of `fallline.distributed`, and a message has as many words as there. One that has
no form here, such as a user's own, runs in JAX on the host.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ..core.models.tensors import as_tensor, import_torch
from ._numerics.change_encoding import GroupLayout, GroupMaxima
from ._numerics.wire import from_words, to_words
from .aggregators import Aggregator, Majority, Mean, Total
from .codecs import QSGD, Codec, Plain, RandomK, Signs, TopK

if TYPE_CHECKING:
    from torch import Generator, Tensor  # pyright: ignore[reportMissingImports]

# Multiplying eight bytes of 0 or 1 by this number collects them as the bits of the product's highest byte.
_BYTES_TO_BITS = 0x0102040810204080
_HIGHEST_BYTE_SHIFT = 56
_WORD_BITS = 32

_MIN_SELECTION_ROWS = 3  # with fewer, two selections take as long as one among all entries


class DeviceCodec:
    """A codec for float32 vectors of one length, `size`. This base class sends them as they are."""

    def __init__(self, size: int):
        self.size = size
        self.torch = import_torch()
        self._decoded: Tensor | None = None  # reused, since new memory costs a CPU more than decoding does

    def encode(self, v: Tensor, seed: int) -> Tensor:
        """Return the words for a vector; `seed` is for random codecs."""
        return v.view(self.torch.int32).clone()

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        """Write the vector that the words represent into `out`, and return that."""
        return out.copy_(words.view(self.torch.float32))

    def add_decoded(self, words: Tensor, out: Tensor, weight: float) -> None:
        """Add a multiple of the vector that the words represent to `out`."""
        out.add_(self.decode_to_work_space(words, template=out), alpha=weight)

    def decode_to_work_space(self, words: Tensor, template: Tensor) -> Tensor:
        """Return the vector that the words represent, in memory that the next call reuses."""
        work_space = self.torch.empty_like(template) if self._decoded is None else self._decoded
        self._decoded = self.decode(words, work_space)
        return self._decoded

    def _generator(self, v: Tensor, seed: int) -> Generator:
        """Make a generator of random numbers on the vector's device, so that the global one is left alone."""
        return self.torch.Generator(v.device).manual_seed(seed)


class _SparseCodec(DeviceCodec):
    """Sends the indices of `count` entries, the largest or random ones, and then their values."""

    def __init__(self, size: int, count: int, is_random: bool):
        super().__init__(size)
        self.count = count
        self.is_random = is_random

    def encode(self, v: Tensor, seed: int) -> Tensor:
        """Return the indices of the chosen entries, followed by the bits of their values."""
        torch = self.torch
        if self.is_random:
            permutation = torch.randperm(self.size, generator=self._generator(v, seed), device=v.device)
            indices = permutation[: self.count]
        else:
            indices = _find_largest(v, self.count)
        return torch.cat([indices.int(), v[indices].view(torch.int32)])

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        self.add_decoded(words, out.zero_(), 1.0)
        return out

    def add_decoded(self, words: Tensor, out: Tensor, weight: float) -> None:
        indices = words[: self.count]
        values = words[self.count :].view(self.torch.float32)
        out.index_add_(0, indices, weight * values)


def _find_largest(v: Tensor, k: int) -> Tensor:
    """Return the indices of the k entries of largest magnitude in a vector of n entries, in any order.

    This is faster than `topk` on all entries. Lay the vector out as a matrix with √(n/k) rows. The k largest entries
    then lie in the k columns with the largest maxima, or in the remainder that does not fill a row. So two selections
    among about √(nk) numbers suffice: one of the columns, and one among their entries.
    """
    torch = import_torch()
    row_count = math.isqrt(len(v) // k)
    if row_count < _MIN_SELECTION_ROWS:
        return v.abs().topk(k, sorted=False).indices

    column_count = len(v) // row_count
    matrix = v[: row_count * column_count].view(row_count, column_count)
    column_maxima = torch.maximum(matrix.amax(0), -matrix.amin(0))
    best_columns = column_maxima.topk(k, sorted=False).indices

    # List the positions in `v` of all entries of these columns, and of the remainder.
    row_starts = torch.arange(0, row_count * column_count, column_count, device=v.device)
    remainder_indices = torch.arange(row_count * column_count, len(v), device=v.device)
    candidates = torch.cat([(row_starts[:, None] + best_columns).ravel(), remainder_indices])
    magnitudes = v.index_select(0, candidates).abs_()
    return candidates[magnitudes.topk(k, sorted=False).indices]


class _GroupMaximaCodec(DeviceCodec):
    """Sends the row and the sign of the largest entry in each column of a matrix, and then a magnitude for each row."""

    def __init__(self, size: int, layout: GroupLayout):
        super().__init__(size)
        self.layout = layout
        self._magnitudes: Tensor | None = None  # of the padded vector; reused, as `_decoded` is

    def encode(self, v: Tensor, seed: int) -> Tensor:
        """Lay the vector out as a matrix, and encode only the entry of largest magnitude in each column.

        Return a vector of 32-bit words in two parts:
        1. A code for each column: twice the row of the chosen entry, plus 1 if that entry is negative.
        2. A float32 for each row: the mean magnitude of the entries that were chosen in that row.

        `seed` is not used.
        """
        torch = self.torch
        layout = self.layout
        maxima, chosen_rows = self._magnitude_matrix(v).max(0)

        # With repeated indices, only `index_add_` is deterministic on a CPU, and only `index_put_` on CUDA.
        row_totals = v.new_zeros(layout.rows)
        if v.is_cpu:
            row_totals.index_add_(0, chosen_rows, maxima)
        else:
            row_totals.index_put_((chosen_rows,), maxima, accumulate=True)
        row_counts = torch.bincount(chosen_rows, minlength=layout.rows)
        row_magnitudes = row_totals / row_counts.clamp_(min=1)

        # `_indices` converts the chosen row of each column to a position in `v`.
        is_negative = v.index_select(0, self._indices(chosen_rows)) < 0
        codes = (2 * chosen_rows + is_negative).int()

        return torch.cat([self._pack_codes(codes), row_magnitudes.view(torch.int32)])

    def _pack_codes(self, codes: Tensor) -> Tensor:
        """Pack integer codes into 32-bit words: first bit 0 of every code, then bit 1 of every code, and so on."""
        torch = self.torch

        # Broadcasting a column of shifts against the codes gives bits[b, j] = bit b of code j.
        shift_column = self._bit_positions(template=codes)
        bits = (codes >> shift_column).bitwise_and_(1)

        # Pad the bits with zeros to whole words.
        padded_bits = torch.zeros(_WORD_BITS * self.layout.code_words, dtype=torch.bool, device=codes.device)
        padded_bits[: bits.numel()] = bits.ravel()
        return _pack_flags(padded_bits)

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        self.add_decoded(words, out.zero_(), 1.0)
        return out

    def add_decoded(self, words: Tensor, out: Tensor, weight: float) -> None:
        """Add `weight` times the entries that were sent, one for each column of the matrix, to the vector `out`."""
        torch = self.torch
        code_words = self.layout.code_words
        codes = self._unpack_codes(words[:code_words])
        row_magnitudes = weight * words[code_words:].view(torch.float32)

        # A code is twice the row of an entry, plus 1 if the entry is negative.
        rows = codes >> 1
        value_of_code = torch.stack([row_magnitudes, -row_magnitudes], dim=1).ravel()
        out.index_add_(0, self._indices(rows), value_of_code.index_select(0, codes))

    def _magnitude_matrix(self, v: Tensor) -> Tensor:
        """Return the magnitudes of a vector's entries as a matrix, padded with zeros, in memory that is reused."""
        layout = self.layout
        magnitudes = v.new_zeros(layout.rows * layout.columns) if self._magnitudes is None else self._magnitudes
        self._magnitudes = magnitudes
        self.torch.abs(v, out=magnitudes[: self.size])
        return magnitudes.view(layout)

    def _unpack_codes(self, words: Tensor) -> Tensor:
        """Return each column's code, from words that hold the lowest bit of all codes, then the next, and so on."""
        layout = self.layout
        message_bytes = words.view(self.torch.uint8).int()
        padded_bits = _bits_of_bytes(words).index_select(0, message_bytes).ravel()
        bits = padded_bits[: layout.code_bits * layout.columns].view(layout.code_bits, -1)
        return bits.bitwise_left_shift_(self._bit_positions(words)).sum(0, dtype=self.torch.int32)

    def _indices(self, rows: Tensor) -> Tensor:
        """Return the positions in the vector of one entry in each column, given their rows."""
        columns = self.torch.arange(self.layout.columns, device=rows.device)
        return columns.add_(rows, alpha=self.layout.columns)

    def _bit_positions(self, template: Tensor) -> Tensor:
        """Return the positions of the bits within a code, as a column on the device of `template`."""
        return self.torch.arange(self.layout.code_bits, dtype=self.torch.int32, device=template.device)[:, None]


def _pack_flags(flags: Tensor) -> Tensor:
    """Pack booleans into words, 32 to each, with the first in the lowest bit. This overwrites `flags`."""
    torch = import_torch()
    packed = flags.view(torch.int64).mul_(_BYTES_TO_BITS).bitwise_right_shift_(_HIGHEST_BYTE_SHIFT)
    return packed.to(torch.uint8).view(torch.int32)


def _bits_of_bytes(template: Tensor) -> Tensor:
    """Return the table of the eight bits of each value of a byte, the lowest first, on the device of `template`."""
    torch = import_torch()
    values = torch.arange(256, dtype=torch.int32, device=template.device)
    return (values[:, None] >> values[:8]) & 1


class _SignCodec(DeviceCodec):
    """Sends a bit for each entry, and then the scale if there is one."""

    def __init__(self, size: int, scale: str):
        super().__init__(size)
        self.scale = scale
        self.sign_words = -(-size // _WORD_BITS)

    def encode(self, v: Tensor, seed: int) -> Tensor:
        """Return the packed signs, 1 for an entry that is not negative, followed by the scale."""
        torch = self.torch
        flags = torch.zeros(_WORD_BITS * self.sign_words, dtype=torch.bool, device=v.device)
        torch.ge(v, 0, out=flags[: self.size])
        words = _pack_flags(flags)
        if self.scale == "none":
            return words

        # The scale is the mean magnitude of the entries, or their root mean square.
        scale = v.abs().mean() if self.scale == "l1" else (torch.dot(v, v) / self.size).sqrt()
        return torch.cat([words, scale[None].view(torch.int32)])

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        """Decode a message of packed signs into the vector `out`, as plus or minus the scale, and return `out`.

        The first `self.sign_words` words have a bit for each entry, 1 for plus. One more word holds the scale as a
        float32. If the scaling mode `self.scale` is "none", that word is absent and the scale is 1.
        """
        torch = self.torch
        magnitude = 1.0 if self.scale == "none" else words[-1:].view(torch.float32)

        # Row b of this table has the eight entries that the byte b stands for, so decoding is one lookup per byte.
        # `out` only tells `_bits_of_bytes` the device for its table of bits.
        entries_of_byte = (2 * _bits_of_bytes(out) - 1).float() * magnitude

        message_bytes = words[: self.sign_words].view(torch.uint8).int()
        full_byte_count, leftover_count = divmod(self.size, 8)
        groups_of_eight = out[: 8 * full_byte_count].view(full_byte_count, 8)
        torch.index_select(entries_of_byte, 0, message_bytes[:full_byte_count], out=groups_of_eight)

        # The last byte may stand for fewer than eight entries.
        last_byte = message_bytes[full_byte_count : full_byte_count + 1]
        out[8 * full_byte_count :] = entries_of_byte.index_select(0, last_byte).ravel()[:leftover_count]
        return out


class _QuantizedCodec(DeviceCodec):
    """QSGD: sends a signed level for each entry, and then the norm."""

    def __init__(self, size: int, levels: int, norm: str):
        super().__init__(size)
        self.levels = levels
        self.norm = norm
        self.bits = next(bits for bits in (2, 4, 8) if 2 * levels < 2**bits)  # per entry; they divide a byte

    def _shifts(self, template: Tensor) -> Tensor:
        """Return the position of each code's lowest bit in its byte, on the device of `template`."""
        return self.torch.arange(0, 8, self.bits, dtype=self.torch.uint8, device=template.device)

    def encode(self, v: Tensor, seed: int) -> Tensor:
        """Quantize a vector as in QSGD, and return 32-bit words: the packed entries, and last the norm as a float32.

        With s levels, each s |v_i| / norm is rounded to an integer between 0 and s. The rounding goes up or down at
        random, so that it is unbiased. `seed` determines the random numbers.
        """
        torch = self.torch
        level_count = self.levels
        norm = v.abs().amax() if self.norm == "max" else torch.dot(v, v).sqrt()
        magnitudes = v.abs() * (level_count / torch.where(norm > 0, norm, 1))
        noise = torch.rand(self.size, generator=self._generator(v, seed), dtype=v.dtype, device=v.device)
        rounded_magnitudes = (magnitudes + noise).floor_().clamp_(max=level_count)

        # Restore the signs, and shift the integers from the range −s … s to the range 0 … 2s.
        codes = (rounded_magnitudes.copysign_(v) + level_count).to(torch.uint8)
        return torch.cat([self._pack_codes(codes), norm[None].view(torch.int32)])

    def _pack_codes(self, codes: Tensor) -> Tensor:
        """Pack `self.size` codes of `self.bits` bits each into 32-bit words."""
        torch = self.torch
        codes_per_word = _WORD_BITS // self.bits
        padding_count = -self.size % codes_per_word  # the codes that are missing from the last word
        padded_codes = torch.nn.functional.pad(codes, (0, padding_count))

        # Shift each code to its place in a byte. The shifted codes do not overlap, so their sum is their bitwise or.
        codes_per_byte = 8 // self.bits
        bit_offsets = self._shifts(template=codes)  # for example 0, 2, 4, 6 for codes of 2 bits
        packed_bytes = (padded_codes.view(-1, codes_per_byte) << bit_offsets).sum(1, dtype=torch.uint8)

        # Four consecutive bytes form a word.
        return packed_bytes.view(torch.int32)

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        """Unpack the signed level of each entry, and write that fraction of the norm into `out`."""
        torch = self.torch
        norm = words[-1:].view(torch.float32)
        message_bytes = words[:-1].view(torch.uint8)
        codes = (message_bytes[:, None] >> self._shifts(out)) & (2**self.bits - 1)
        out.copy_(codes.ravel()[: self.size]).sub_(self.levels)
        return out.mul_(norm / self.levels)


class _HostCodec(DeviceCodec):
    """Runs any codec in JAX."""

    def __init__(self, size: int, codec: Codec):
        super().__init__(size)
        self.codec = codec
        codec.nbytes(size)  # raises an error if the codec does not fit the size

    def encode(self, v: Tensor, seed: int) -> Tensor:
        words = _encode_in_jax(self.codec, v.numpy(force=True), jax.random.key(np.uint32(seed)))
        return self.torch.tensor(np.asarray(words).view(np.int32), device=v.device)

    def decode(self, words: Tensor, out: Tensor) -> Tensor:
        vector = _decode_in_jax(self.codec, words.numpy(force=True).view(np.uint32), self.size)
        return out.copy_(as_tensor(vector))


@eqx.filter_jit
def _encode_in_jax(codec: Codec, v: Array | np.ndarray, key: Array) -> Array:
    """Encode a vector, and flatten the arrays of its payload into words."""
    return to_words(codec.encode(jnp.asarray(v), key=key))


@eqx.filter_jit
def _decode_in_jax(codec: Codec, words: Array | np.ndarray, size: int) -> Array:
    """Cut words into the arrays of the codec's payload, and decode these to a vector of `size` entries."""
    payload_shapes = jax.eval_shape(lambda: codec.encode(jnp.zeros(size, jnp.float32), key=jax.random.key(0)))
    return codec.decode(from_words(jnp.asarray(words), payload_shapes), size)


def _has_device_form(codec: Codec) -> bool:
    """Whether a class above implements the codec. A subclass may differ, and a `RandomK` may send only now and then."""
    return type(codec) in (Plain, TopK, RandomK, Signs, QSGD) and codec.sent_fraction == 1


def fits_any_length(codec: Codec) -> bool:
    """Whether the codec means the same for a part of the gradient. A number of entries or `Split` is for the whole."""
    return _has_device_form(codec) and getattr(codec, "k", None) is None


def make_device_codec(codec: Codec, size: int) -> DeviceCodec:
    """Return the form of a codec for tensors of `size` entries.

    **Raises:** `InputError` if the codec does not fit that size.
    """
    if isinstance(codec, GroupMaxima):
        return _GroupMaximaCodec(size, codec.layout)
    if not _has_device_form(codec):
        return _HostCodec(size, codec)
    if isinstance(codec, TopK | RandomK):
        return _SparseCodec(size, codec.count(size), codec.random)
    if isinstance(codec, Signs):
        return _SignCodec(size, codec.scale)
    if isinstance(codec, QSGD):
        return _QuantizedCodec(size, codec.levels, codec.norm)
    return DeviceCodec(size)


def aggregate_messages(
    aggregator: Aggregator, codec: DeviceCodec, messages: Tensor, is_counted: Tensor, out: Tensor
) -> None:
    """Decode the rows of `messages`, one from each process, and write their aggregate into `out`.

    Sums, means and majority votes on unscaled signs are accumulated on the device, one message at a time. Any other
    aggregator runs in JAX, and gets all decoded vectors on the host. Only sums and means ignore `is_counted`.
    """
    torch = import_torch()
    is_vote = isinstance(aggregator, Majority) and isinstance(codec, _SignCodec) and codec.scale == "none"
    is_sum_of_messages = type(aggregator) in (Mean, Total) or is_vote
    if not is_sum_of_messages:
        vectors = torch.stack([codec.decode(message, torch.empty_like(out)) for message in messages[is_counted]])
        result = aggregator(jnp.asarray(vectors.numpy(force=True)))
        out.copy_(as_tensor(result))
        return

    out.zero_()
    if not is_vote:
        weight = 1 / len(messages) if type(aggregator) is Mean else 1.0
        for message in messages:
            codec.add_decoded(message, out, weight)
        return

    # The flags are factors, since a choice by them would wait for the device.
    for message, factor in zip(messages, is_counted.float(), strict=True):
        out.addcmul_(codec.decode_to_work_space(message, out), factor)

    # The sum of the votes is an integer, so adding ½ changes its sign only at a tie, which then gives +1 and not 0.
    tie_breaker = 0.5 if cast(Majority, aggregator).tie == "plus" else 0.0
    out.add_(tie_breaker).sign_()
