"""Operators that are explicit matrices."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.typing import DTypeLike
from jaxtyping import Array, Float

from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, check_count, check_flag
from ...core.running.setup import as_random_key
from .arguments import check_bytes, signal_shape
from .operator import Operator

__all__ = ["Dense", "gaussian_measurements"]

_PART_BYTES = 2**19  # a part of a matrix of this size stays in the processor's cache
_MIN_PARTS = 16  # a smaller matrix stays in the cache as a whole
_MAX_PART_SHRINKAGE = 4  # parts that must be more than this factor shorter than the cache allows are not worth a loop


class Dense(Operator):
    """An explicit matrix: row i is the measurement aᵢᴴ. Its shape is (m, n).

    **Arguments:** `signal` — the shape of a signal that is not a vector. Then n is its size, and rows are flattened in
    C order.

    Rows of zeros do not count as measurements: with them, problems of different size can share compiled code. A complex
    matrix is stored as real numbers, `rows` of shape (m, 2 n) with alternating real and imaginary parts, because
    products of real matrices are faster.
    """

    rows: Array
    signal_shape: tuple[int, ...] | None = eqx.field(static=True)
    is_complex: bool = eqx.field(static=True)

    def __init__(self, matrix: npt.ArrayLike, signal: tuple[int, ...] | None = None):
        entries = as_floats(
            "matrix", matrix, "a floating or complex array of shape (m, n)", ndim=2, allows_complex=True
        )
        if signal is not None:
            signal = signal_shape("signal", signal)
            if math.prod(signal) != entries.shape[1]:
                raise InputError("signal", got=signal, expected=f"a shape of {entries.shape[1]} coordinates")
        self.is_complex = bool(jnp.iscomplexobj(entries))
        self.rows = _interleave(entries, axis=1) if self.is_complex else entries
        self.signal_shape = signal

    @property
    def matrix(self) -> Array:
        return jax.lax.complex(self.rows[:, ::2], self.rows[:, 1::2]) if self.is_complex else self.rows

    @property
    def shape(self) -> tuple[int, ...]:
        if self.signal_shape is not None:
            return self.signal_shape
        stored_columns = self.rows.shape[1]
        return (stored_columns // 2 if self.is_complex else stored_columns,)

    @property
    def out_shape(self) -> tuple[int, ...]:
        return (self.rows.shape[0],)

    @property
    def dtype(self) -> DTypeLike:
        return jnp.result_type(self.rows.dtype, jnp.complex64) if self.is_complex else self.rows.dtype

    def _parts_for(self, vector: Array) -> tuple[Operator, Callable[[Array], Array]] | None:
        """Return `parts` if the product with this vector is complex.

        Its two real products would read the matrix twice.
        """
        is_complex_product = self.is_complex or jnp.iscomplexobj(vector)
        return self.parts if is_complex_product and jax.default_backend() == "cpu" else None

    def mv(self, x: Array) -> Array:
        """Compute A x for the stored matrix A, using only real matrix products.

        `self.rows` is the matrix. For a complex A, its columns alternate between real and imaginary parts.
        """
        x = x.reshape(-1)

        # A complex product reads the matrix twice. A large matrix is therefore split into blocks of rows that fit the
        # cache.
        row_blocks = self._parts_for(x)
        if row_blocks is not None:
            stacked_operators, _ = row_blocks
            return jax.lax.map(lambda block_operator: block_operator.mv(x), stacked_operators).reshape(-1)

        if self.is_complex:
            # `_interleave` lays out a vector in the same way. For a = b + ic and x = p + iq, conj(x) becomes (p, −q)
            # and i conj(x) becomes (q, p). The dot products with (b, c) are bp − cq = Re(ax) and bq + cp = Im(ax).
            return jax.lax.complex(
                _matmul(self.rows, _interleave(jnp.conj(x))), _matmul(self.rows, _interleave(1j * jnp.conj(x)))
            )
        if jnp.iscomplexobj(x):
            return jax.lax.complex(_matmul(self.rows, jnp.real(x)), _matmul(self.rows, jnp.imag(x)))
        return _matmul(self.rows, x)

    def adjoint(self, v: Array) -> Array:
        """Compute A* v, where A* is the conjugate transpose of the stored matrix A, using only real matrix products.

        `self.rows` is the matrix. For a complex A = B + iC, its even columns hold B and its odd columns hold C. The
        result has the signal's shape, `self.shape`.
        """
        if not (self.is_complex or jnp.iscomplexobj(v)):
            return _matmul(v, self.rows).reshape(self.shape)

        # A complex product reads the matrix twice. A large matrix is therefore split into blocks of rows that fit the
        # cache.
        row_blocks = self._parts_for(v)
        if row_blocks is not None:
            stacked_operators, split_into_blocks = row_blocks

            def add_block(total: Array, block: tuple[Operator, Array]) -> tuple[Array, None]:
                operator, measurements = block
                return total + operator.adjoint(measurements), None

            zeros = jnp.zeros(self.shape, jnp.result_type(self.dtype, v.dtype))
            total, _ = jax.lax.scan(add_block, zeros, (stacked_operators, split_into_blocks(v)))
            return total

        # Write v = p + iq. For a real matrix, A* v = Aᵀp + i Aᵀq.
        from_p = _matmul(jnp.real(v), self.rows)
        from_q = _matmul(jnp.imag(v), self.rows)
        if not self.is_complex:
            return jax.lax.complex(from_p, from_q).reshape(self.shape)

        real_part = from_p[::2] + from_q[1::2]  # Bᵀp + Cᵀq
        imaginary_part = from_q[::2] - from_p[1::2]  # Bᵀq − Cᵀp
        return jax.lax.complex(real_part, imaginary_part).reshape(self.shape)

    def squared_row_norms(self) -> Float[Array, " m"]:
        return jnp.sum(jnp.square(self.rows), axis=1)

    @property
    def parts(self) -> tuple[Operator, Callable[[Array], Array]] | None:
        """The matrix split into parts, which are equally long runs of rows that each fit the processor's cache.

        The first element is a copy of this operator whose `rows` have the shape (parts, rows of a part, width). The
        second is a function that splits a vector of measurements into the same parts.

        The property is None if the matrix is too small to gain from a split, or if its number of rows has no suitable
        divisor.
        """
        row_count, width = self.rows.shape
        row_bytes = width * self.rows.dtype.itemsize
        max_rows = max(_PART_BYTES // row_bytes, 1)

        # The parts must be equally long, so their length is the largest divisor of the row count that fits.
        part_rows = max(divisor for divisor in range(1, min(max_rows, row_count) + 1) if row_count % divisor == 0)

        has_too_few_parts = row_count * row_bytes < _MIN_PARTS * _PART_BYTES
        has_only_tiny_parts = part_rows < max_rows / _MAX_PART_SHRINKAGE
        if has_too_few_parts or has_only_tiny_parts:
            return None

        part_count = row_count // part_rows
        stacked_rows = jnp.asarray(self.rows).reshape(part_count, part_rows, width)
        split_operator = eqx.tree_at(lambda op: op.rows, self, stacked_rows)
        return split_operator, lambda measurements: measurements.reshape(part_count, part_rows)


def gaussian_measurements(
    key: Array | int,
    count: int,
    shape: int | tuple[int, ...],
    dtype: DTypeLike | None = None,
    *,
    normalized: bool = False,
) -> Dense:
    """Draw `count` measurements of a signal of this `shape`, as rows of independent standard normal entries.

    Complex entries have E|a|² = 1. With `normalized` all are divided by √count.

    **Raises:** `InputError` for counts below 1, and where the matrix would take more than 4 GB.
    """
    signal = signal_shape("shape", shape)
    check_count("count", count, 1)
    check_flag("normalized", normalized)
    try:
        dtype = jnp.dtype(jax.dtypes.canonicalize_dtype(float) if dtype is None else dtype)
    except TypeError:
        raise InputError("dtype", got=repr(dtype), expected="a floating or complex dtype") from None
    if not jnp.issubdtype(dtype, jnp.inexact):
        raise InputError("dtype", got=dtype, expected="a floating or complex dtype")
    check_bytes("count", (count, *signal), dtype, instead="structured_sensing, which stores no matrix")

    matrix = jax.random.normal(as_random_key(key, "the operator"), (count, math.prod(signal)), dtype)
    if normalized:
        matrix = matrix / math.sqrt(count)
    return Dense(matrix, signal=None if len(signal) == 1 else signal)


def _matmul(a: Array, b: Array) -> Array:
    """Multiply in full precision. A GPU would round to TF32, which limits a recovery to three digits."""
    return jnp.matmul(a, b, precision="highest")


def _interleave(z: Array | np.ndarray, axis: int = 0) -> Array:
    """Alternate the real and imaginary parts along an axis. For a NumPy array this is a view, without a copy."""
    if isinstance(z, np.ndarray) and z.flags.c_contiguous and axis == z.ndim - 1:
        return cast(Array, z.view(np.finfo(z.dtype).dtype))
    stacked = jnp.stack([jnp.real(z), jnp.imag(z)], axis=axis + 1)
    return stacked.reshape(*z.shape[:axis], 2 * z.shape[axis], *z.shape[axis + 1 :])
