"""Structures of signals: how a point represents a signal, and which points represent the same one.

| structure    | point `x`                    | signal   | the same signal                 |
|--------------|------------------------------|----------|---------------------------------|
| `Vector`     | x, of the operator's shape   | x        | e^{iφ} x, where the loss is phaseless |
| `PSD`        | X (n × r)                    | X Xᵀ     | X Q, Q orthogonal               |
| `TwoFactors` | L (n1 × r), R (n2 × r)       | L Rᵀ     | L G, R G⁻ᵀ                      |
"""

from __future__ import annotations

from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, check_count, check_nonnegative
from ..parts._number_types import Scalar
from ..parts.linalg import leading_svd
from .operators import Operator

__all__ = [
    "PSD",
    "Factors",
    "Structure",
    "TwoFactors",
    "Vector",
    "as_structure",
    "degrees_of_freedom",
    "product_distance",
]


class Factors(NamedTuple):
    """A matrix L Rᵀ by its factors, of shapes (n1, r) and (n2, r)."""

    left: Float[Array, "n1 r"]
    right: Float[Array, "n2 r"]


class Structure(eqx.Module):
    """How a point represents a signal."""

    def check(self, op: Operator) -> None:
        """Raise `InputError` for an operator on signals of another kind."""

    def lift(self, x: PyTree) -> Array:
        """Return the signal that the point `x` represents."""
        raise NotImplementedError

    def measure(self, op: Operator, x: PyTree) -> Array:
        """Return the measurements by `op` of the signal that `x` represents."""
        return op.mv(self.lift(x))

    def pull(self, op: Operator, x: PyTree, v: Array) -> PyTree:
        """Return the gradient of Re⟨v, measure(op, x)⟩ with respect to `x`."""
        raise NotImplementedError

    def penalty(self, x: PyTree) -> tuple[Scalar, PyTree | None]:
        """Return a term of the objective that chooses among the points with the same signal, and its gradient."""
        return 0.0, None

    def unit(self, op: Operator, y: Array) -> Scalar:
        """Return the scale of the squared loss's curvature. Dividing by it makes step sizes independent of units."""
        return 1.0

    def tangents(self, x: PyTree, phaseless: bool) -> PyTree | None:
        """Return the directions at `x` in which the signal does not change, stacked on a leading axis."""
        return None

    def distance(self, x: PyTree, truth: PyTree, phaseless: bool) -> Float[Array, ""]:
        """Return ‖signal(x) − signal(truth)‖ / ‖signal(truth)‖. With `phaseless`, take the best global phase."""
        raise NotImplementedError


class Vector(Structure):
    """Any signal of the operator's shape: the point is the signal itself.

    A real point under a complex operator stays real: its gradient is the real part.
    """

    def lift(self, x: Array) -> Array:
        return x

    def pull(self, op: Operator, x: Array, v: Array) -> Array:
        gradient = op.adjoint(v)
        return (gradient if jnp.iscomplexobj(x) else jnp.real(gradient)).astype(x.dtype)

    def tangents(self, x: Array, phaseless: bool) -> Array | None:
        return (1j * x)[None] if phaseless and jnp.iscomplexobj(x) else None

    def distance(self, x: Array, truth: Array, phaseless: bool) -> Float[Array, ""]:
        if phaseless:
            inner_product = jnp.vdot(x, truth)
            size = jnp.abs(inner_product)
            x = x * jnp.where(size > 0, inner_product / jnp.where(size > 0, size, 1), 1)
        return jnp.linalg.norm((x - truth).reshape(-1)) / jnp.linalg.norm(jnp.reshape(truth, -1))


class _LowRank(Structure):
    """Base class of the two low-rank structures."""

    rank: int = eqx.field(static=True)

    def check(self, op: Operator) -> None:
        if len(op.shape) != 2:
            raise InputError("op", got=f"an operator on signals of shape {op.shape}", expected="one on matrices")
        if jnp.issubdtype(op.dtype, jnp.complexfloating):
            raise InputError(
                "op", got=f"a complex operator, {type(op).__name__}", expected="a real one: low-rank matrices are real"
            )
        if self.rank > min(op.shape):
            raise InputError("rank", got=self.rank, expected=f"at most the smaller dimension, {min(op.shape)}")


@jit_run_once
def _largest_singular_value(op: Operator, y: Array) -> Float[Array, ""]:
    """Estimate the largest singular value of the matrix with the measurements `y`, as that of A*(y) / gain."""
    multiply, multiply_transposed = op.backproject(y / op.gain)
    _, values, _ = leading_svd(multiply, multiply_transposed, op.shape, 1, jax.random.key(0), trees.real_dtype(y))
    return values[0]


class PSD(_LowRank):
    """A positive semidefinite matrix X Xᵀ of at most this rank; the point is X, of shape (n, rank)."""

    def __init__(self, rank: int):
        check_count("rank", rank, 1)
        self.rank = int(rank)

    def check(self, op: Operator) -> None:
        super().check(op)
        if op.shape[0] != op.shape[1]:
            raise InputError("op", got=f"an operator on matrices of shape {op.shape}", expected="square ones")

    def lift(self, x: Float[Array, "n r"]) -> Float[Array, "n n"]:
        return x @ x.T

    def measure(self, op: Operator, x: Float[Array, "n r"]) -> Array:
        return op.mv_product(x, x)

    def pull(self, op: Operator, x: Float[Array, "n r"], v: Array) -> Float[Array, "n r"]:
        multiply, multiply_transposed = op.backproject(v)
        return multiply(x) + multiply_transposed(x)

    def unit(self, op: Operator, y: Array) -> Scalar:
        return 2 * _largest_singular_value(op, y)

    def tangents(self, x: Float[Array, "n r"], phaseless: bool) -> Array | None:
        skew = _skew_symmetric_basis(x.shape[1], x.dtype)
        return None if skew is None else jnp.einsum("nr,krs->kns", x, skew)

    def distance(self, x: Float[Array, "n r"], truth: Float[Array, "n r"], phaseless: bool) -> Float[Array, ""]:
        return product_distance(Factors(x, x), Factors(truth, truth))


class TwoFactors(_LowRank):
    """A matrix L Rᵀ of at most this rank; the point is `Factors(L, R)`.

    **Arguments:** `balance` — λ ≥ 0 of the penalty (λ/8) ‖LᵀL − RᵀR‖², which keeps the factors at the same size. With 0
    their sizes depend on the initial point.
    """

    balance: Scalar

    def __init__(self, rank: int, balance: float = 0.5):
        check_count("rank", rank, 1)
        check_nonnegative("balance", balance)
        self.rank = int(rank)
        self.balance = balance

    def lift(self, x: Factors) -> Float[Array, "n1 n2"]:
        return x.left @ x.right.T

    def measure(self, op: Operator, x: Factors) -> Array:
        return op.mv_product(x.left, x.right)

    def pull(self, op: Operator, x: Factors, v: Array) -> Factors:
        multiply, multiply_transposed = op.backproject(v)
        return Factors(multiply(x.right), multiply_transposed(x.left))

    def penalty(self, x: Factors) -> tuple[Scalar, Factors]:
        """Return (balance/8) ‖LᵀL − RᵀR‖² for the factors L and R, and its gradient."""
        imbalance = x.left.T @ x.left - x.right.T @ x.right
        gradient = Factors(self.balance / 2 * x.left @ imbalance, -self.balance / 2 * x.right @ imbalance)
        return self.balance / 8 * jnp.sum(imbalance**2), gradient

    def unit(self, op: Operator, y: Array) -> Scalar:
        return _largest_singular_value(op, y)

    def tangents(self, x: Factors, phaseless: bool) -> Factors | None:
        """Return the directions that rotate both factors alike. The further symmetries for `balance` 0 are left out."""
        skew = _skew_symmetric_basis(x.left.shape[1], x.left.dtype)
        if skew is None:
            return None
        return Factors(jnp.einsum("nr,krs->kns", x.left, skew), jnp.einsum("nr,krs->kns", x.right, skew))

    def distance(self, x: Factors, truth: Factors, phaseless: bool) -> Float[Array, ""]:
        return product_distance(x, truth)


def as_structure(structure: object) -> Structure:
    """Return a `Structure` unchanged, or `Vector()` for None.

    **Raises:** `InputError` for anything else.
    """
    if structure is None:
        return Vector()
    if not isinstance(structure, Structure):
        got = repr(structure) if isinstance(structure, str) else trees.describe_array(structure)
        raise InputError("structure", got, expected="None for a vector, PSD(rank) or TwoFactors(rank)")
    return structure


def product_distance(x: Factors, truth: Factors) -> Float[Array, ""]:
    """Return ‖L Rᵀ − L* R*ᵀ‖ / ‖L* R*ᵀ‖ in the Frobenius norm, for `x` = (L, R) and `truth` = (L*, R*).

    The products are never formed, and the result is exact to rounding. The difference is [L, −L*] [R, R*]ᵀ, or
    [L − L*, L*] [R, R − R*]ᵀ for close factors. The norm of a product stays the same if each factor is replaced by the
    triangle of its QR decomposition.
    """
    left = jnp.concatenate([x.left, -truth.left], axis=1)
    right = jnp.concatenate([x.right, truth.right], axis=1)
    if x.left.shape == truth.left.shape:
        # Close factors are subtracted without an error, so their product has no cancellation.
        are_close = 2 * jnp.linalg.norm(x.left - truth.left) < jnp.linalg.norm(truth.left)
        left = jnp.where(are_close, jnp.concatenate([x.left - truth.left, truth.left], axis=1), left)
        right = jnp.where(are_close, jnp.concatenate([x.right, x.right - truth.right], axis=1), right)
    reduced_difference = jnp.linalg.qr(left, mode="r") @ jnp.linalg.qr(right, mode="r").T
    reduced_truth = jnp.linalg.qr(truth.left, mode="r") @ jnp.linalg.qr(truth.right, mode="r").T
    return jnp.linalg.norm(reduced_difference) / jnp.linalg.norm(reduced_truth)


def degrees_of_freedom(shape: tuple[int, ...], rank: int, psd: bool) -> tuple[int, int]:
    """Return the degrees of freedom of the matrices of this rank, and of all; with `psd`, of symmetric ones only."""
    n1, n2 = shape
    if psd:
        return n1 * rank - rank * (rank - 1) // 2, n1 * (n1 + 1) // 2
    return rank * (n1 + n2 - rank), n1 * n2


def _skew_symmetric_basis(rank: int, dtype: DTypeLike) -> Float[np.ndarray, "k r r"] | None:
    """Return a basis of the skew-symmetric matrices with `rank` rows and columns, or None if there are none."""
    pairs = [(i, j) for i in range(rank) for j in range(i)]
    if not pairs:
        return None
    basis = np.zeros((len(pairs), rank, rank), dtype)
    for k, (i, j) in enumerate(pairs):
        basis[k, i, j] = 1
        basis[k, j, i] = -1
    return basis
