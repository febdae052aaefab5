"""What an operator is: a linear map, its adjoint, and the mean eigenvalue by which everything else is scaled."""

from __future__ import annotations

import math
from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError, is_traced
from ...parts._number_types import Count

__all__ = ["Operator", "Times", "check_adjoint", "compute_squared_row_norms"]

_MAX_EXACT_ENTRIES = 4_000_000  # up to this size of the matrix, row norms are summed over all of its columns
_NUM_PROBES = 64  # otherwise they are estimated from so many random vectors, to within about 18%

Times = Callable[[Array], Array]


class Operator(eqx.Module):
    """A linear map. A subclass defines `shape`, `out_shape`, `dtype` and `mv`, and `adjoint` if it has a faster one."""

    @property
    def shape(self) -> tuple[int, ...]:
        """Shape of a signal."""
        raise NotImplementedError

    @property
    def out_shape(self) -> tuple[int, ...]:
        """Shape of the measurements."""
        raise NotImplementedError

    @property
    def dtype(self) -> DTypeLike:
        """Dtype of the map: complex if it maps real signals to complex measurements."""
        raise NotImplementedError

    def mv(self, x: Array) -> Array:
        """Return A x, of shape `out_shape`."""
        raise NotImplementedError

    def adjoint(self, v: Array) -> Array:
        """Return A* v, of shape `shape`, where A* is the conjugate transpose."""
        signal = jax.ShapeDtypeStruct(self.shape, jnp.result_type(self.dtype, v.dtype))
        return jnp.conj(jax.linear_transpose(self.mv, signal)(jnp.conj(v))[0])

    def squared_row_norms(self) -> Float[Array, ...]:
        """Return ‖aᵢ‖² for each row, in a shape that broadcasts to `out_shape`. By default it is estimated."""
        return compute_squared_row_norms(self)

    def squared_column_norms(self) -> Float[Array, ...] | None:
        """Return the diagonal of A*A in the shape of a signal, or None if it is unknown or nearly constant."""
        return None

    @property
    def column_numbers(self) -> Int[Array, ...] | None:
        """If each measurement is one entry of a matrix, the column of each, broadcastable to `out_shape`; else None."""
        return None

    @property
    def size(self) -> int:
        """Number of entries of a signal, n."""
        return math.prod(self.shape)

    @property
    def count(self) -> Count:
        """Number of measurements, m, without rows of zeros."""
        return jnp.sum(jnp.broadcast_to(self.squared_row_norms(), self.out_shape) > 0)

    @property
    def gain(self) -> Float[Array, ""]:
        """Mean eigenvalue of A*A: Σᵢ ‖aᵢ‖² / n."""
        return jnp.sum(jnp.broadcast_to(self.squared_row_norms(), self.out_shape)) / self.size

    @property
    def parts(self) -> tuple[Operator, Callable[[Array], Array]] | None:
        """The operator as a stack of smaller ones, and a function that stacks its measurements in the same way.

        Losses whose terms are independent can then handle one part after the other, which stays in the processor's
        cache. None if that does not help.
        """
        return None

    def mv_product(self, left: Float[Array, "n1 r"], right: Float[Array, "n2 r"]) -> Array:
        """Return A(L Rᵀ), for signals that are matrices."""
        return self.mv(left @ right.T)

    def backproject(self, v: Array) -> tuple[Times, Times]:
        """Return the products R ↦ E R and L ↦ Eᵀ L with E = A* v, for signals that are matrices."""
        E = self.adjoint(v)
        return lambda right: E @ right, lambda left: E.T @ left


def check_adjoint(op: Operator, name: str = "op", most: float | None = None) -> None:
    """Reject an operator for which ⟨A x, v⟩ and ⟨x, A* v⟩ differ by more than rounding errors, at random x and v.

    `most` is the largest allowed mismatch, by default the square root of the machine epsilon.

    **Raises:** `InputError` with the measured mismatch, relative to ‖A x‖ ‖v‖.
    """
    # Combining with a default zero promotes the dtype to at least JAX's default float.
    dtype = jnp.result_type(op.dtype, jnp.zeros(()))
    x_key, v_key = jax.random.split(jax.random.key(0))
    x = jax.random.normal(x_key, op.shape, dtype)
    v = jax.random.normal(v_key, op.out_shape, dtype)
    forward_image = op.mv(x)
    adjoint_image = op.adjoint(v)

    class_name = type(op).__name__
    if forward_image.shape != op.out_shape:
        raise InputError(
            name, got=f"{class_name} with measurements of shape {forward_image.shape}", expected=f"shape {op.out_shape}"
        )
    if adjoint_image.shape != op.shape:
        raise InputError(
            name, got=f"{class_name} with an adjoint of shape {adjoint_image.shape}", expected=f"shape {op.shape}"
        )

    mismatch = jnp.abs(jnp.vdot(forward_image, v) - jnp.vdot(x, adjoint_image)) / (
        jnp.linalg.norm(forward_image) * jnp.linalg.norm(v)
    )
    if is_traced(mismatch):
        return
    tolerance = math.sqrt(float(jnp.finfo(dtype).eps)) if most is None else most

    # The negation also rejects a mismatch of NaN.
    if not float(mismatch) <= tolerance:
        got = f"{class_name} with ⟨Ax, v⟩ and ⟨x, A*v⟩ different by {float(mismatch):.2g} of ‖Ax‖‖v‖"
        expected = f"an adjoint (conjugate transpose), for which they differ by at most {tolerance:.1g}"
        raise InputError(name, got, expected)


@jit_run_once
def compute_squared_row_norms(op: Operator) -> Float[Array, ...]:
    """Compute the squared norm of each row of the operator A, exactly if it is small, and else by an estimate.

    The exact norms are the sum of |A e|² over all unit vectors e. The estimate is the mean of |A s|² over vectors s of
    random signs, which has the same expectation.
    """
    dtype = jnp.result_type(op.dtype, jnp.zeros(()))
    is_exact = op.size * math.prod(op.out_shape) <= _MAX_EXACT_ENTRIES

    def add_probe(i: Array, total: Array) -> Array:
        if is_exact:
            probe = jax.nn.one_hot(i, op.size, dtype=total.dtype)
        else:
            probe = jax.random.rademacher(jax.random.fold_in(jax.random.key(0), i), (op.size,), total.dtype)
        image = op.mv(probe.reshape(op.shape).astype(dtype))
        return total + (jnp.real(image) ** 2 + jnp.imag(image) ** 2)

    zeros = jnp.zeros(op.out_shape, jnp.finfo(dtype).dtype)
    if is_exact:
        return jax.lax.fori_loop(0, op.size, add_probe, zeros)
    return jax.lax.fori_loop(0, _NUM_PROBES, add_probe, zeros) / _NUM_PROBES
