"""Operators made of Fourier and cosine transforms, which store no matrix."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError, check_count, check_flag
from ...core.running.setup import as_random_key
from .arguments import check_shape, signal_shape
from .operator import Operator

__all__ = ["CodedDiffraction", "OversampledFourier", "StructuredSensing", "coded_diffraction", "structured_sensing"]


class CodedDiffraction(Operator):
    """Fourier transforms of a signal with masks: (A x)ₗ = fft(conj(Dₗ) ⊙ x) over all axes, not normalized.

    **Arguments:** `masks` — complex or real array of shape (L, *signal).
    """

    masks: Array

    def __init__(self, masks: Array | np.ndarray):
        expected = "a floating or complex array of shape (L, *signal)"
        self.masks = as_floats("masks", masks, expected, allows_complex=True)
        if self.masks.ndim < 2:
            raise InputError("masks", got=trees.describe_array(self.masks), expected=expected)

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.masks.shape[1:])

    @property
    def out_shape(self) -> tuple[int, ...]:
        return tuple(self.masks.shape)

    @property
    def dtype(self) -> DTypeLike:
        return jnp.result_type(self.masks.dtype, jnp.complex64)

    @property
    def parts(self) -> tuple[Operator, Callable[[Array], Array]]:
        """One operator for each mask, and a function to stack measurements alike."""
        stacked_operators = eqx.tree_at(lambda op: op.masks, self, jnp.asarray(self.masks)[:, None])
        return stacked_operators, lambda measurements: measurements[:, None]

    @property
    def _axes(self) -> tuple[int, ...]:
        return tuple(range(1, self.masks.ndim))

    def mv(self, x: Array) -> Array:
        return jnp.fft.fftn(jnp.conj(self.masks) * x, axes=self._axes)

    def adjoint(self, v: Array) -> Array:
        # The inverse transform divides by n, the adjoint does not.
        return self.size * jnp.sum(self.masks * jnp.fft.ifftn(v, axes=self._axes), axis=0)

    @jit_run_once
    def squared_row_norms(self) -> Float[Array, "L ..."]:
        return jnp.sum(self._squares, axis=self._axes, keepdims=True)

    def squared_column_norms(self) -> Float[Array, ...]:
        return self.size * jnp.sum(self._squares, axis=0)

    @property
    def _squares(self) -> Float[Array, "L ..."]:
        return jnp.real(self.masks) ** 2 + jnp.imag(self.masks) ** 2


class OversampledFourier(Operator):
    """The Fourier transform of a signal padded with zeros to `factor` times its length on each axis.

    Its magnitudes determine a signal only up to shifts and conjugate reflection. `phase_retrieval` finds it in two or
    more dimensions, most reliably if it is nonnegative.
    """

    signal: tuple[int, ...] = eqx.field(static=True)
    factor: int = eqx.field(static=True, default=2)

    def __init__(self, signal: Sequence[int], factor: int = 2):
        check_count("factor", factor, 1)
        self.signal = signal_shape("signal", signal)
        self.factor = int(factor)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.signal

    @property
    def out_shape(self) -> tuple[int, ...]:
        return tuple(self.factor * n for n in self.signal)

    @property
    def dtype(self) -> DTypeLike:
        return jnp.complex64

    def mv(self, x: Array) -> Array:
        return jnp.fft.fftn(x, self.out_shape)

    def adjoint(self, v: Array) -> Array:
        padded = math.prod(self.out_shape) * jnp.fft.ifftn(v)
        return padded[tuple(slice(n) for n in self.signal)]

    def squared_row_norms(self) -> Float[Array, ""]:
        return jnp.full((), float(self.size))


class StructuredSensing(Operator):
    """Random signs, then `m` random coefficients of a cosine transform: fast measurements without a stored matrix.

        A X = √(N/m) · (C (S ⊙ X))[chosen],   N = n1 n2

    `C` is the orthonormal two-dimensional DCT. A*A is the identity in expectation. A product costs O(n² log n).
    """

    signs: Float[Array, "n1 n2"]
    chosen: Int[Array, " m"]

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.signs.shape)

    @property
    def out_shape(self) -> tuple[int, ...]:
        return (len(self.chosen),)

    @property
    def dtype(self) -> DTypeLike:
        return self.signs.dtype

    @property
    def _factor(self) -> float:
        return math.sqrt(self.size / len(self.chosen))

    def mv(self, x: Array) -> Array:
        return self._factor * jax.scipy.fft.dctn(self.signs * x, norm="ortho").reshape(-1)[self.chosen]

    def adjoint(self, v: Array) -> Array:
        coefficients = jnp.zeros(self.size, v.dtype).at[self.chosen].set(v).reshape(self.shape)
        return self._factor * self.signs * jax.scipy.fft.idctn(coefficients, norm="ortho")

    def squared_row_norms(self) -> Float[Array, ""]:
        return jnp.full((), self.size / len(self.chosen), self.dtype)


def coded_diffraction(
    key: Array | int, shape: Sequence[int], patterns: int = 12, *, octanary: bool = False
) -> CodedDiffraction:
    """Draw random masks with values in {±1, ±i}; `octanary` multiplies them by √½ (with probability 0.8) or √3.

    **Source:** Candès, Li and Soltanolkotabi (2015), Section 4.
    """
    check_count("patterns", patterns, 1)
    check_flag("octanary", octanary)
    shape = signal_shape("shape", shape)
    phase_key, magnitude_key = jax.random.split(as_random_key(key, "the operator"))
    masks_shape = (patterns, *shape)
    real_dtype = jax.dtypes.canonicalize_dtype(float)

    phases = jnp.asarray([1, 1j, -1, -1j])[jax.random.randint(phase_key, masks_shape, 0, 4)]
    masks = phases.astype(jnp.result_type(real_dtype, jnp.complex64))
    if octanary:
        is_large = jax.random.bernoulli(magnitude_key, 0.2, masks_shape)
        masks = masks * jnp.where(is_large, math.sqrt(3.0), math.sqrt(0.5)).astype(real_dtype)
    return CodedDiffraction(masks)


def structured_sensing(key: Array | int, count: int, shape: tuple[int, int]) -> StructuredSensing:
    """Draw `count` structured random measurements of matrices of this shape.

    **Raises:** `InputError` where `count` is below 1 or above n1 n2.
    """
    check_count("count", count, 1)
    shape = check_shape("shape", shape)
    if count > math.prod(shape):
        raise InputError("count", got=count, expected=f"at most the entries of a matrix, {math.prod(shape)}")

    sign_key, index_key = jax.random.split(as_random_key(key, "the operator"))
    signs = jax.random.rademacher(sign_key, shape, jax.dtypes.canonicalize_dtype(float))
    indices = jax.random.permutation(index_key, math.prod(shape))[:count].astype(jnp.int32)
    return StructuredSensing(signs, chosen=indices)
