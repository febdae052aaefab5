"""What was measured between pairs of items: a Hermitian matrix of blocks, of which some may be missing."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import scipy
from jaxtyping import Array, Float, Inexact, Int, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError, is_traced
from ...parts.linalg import leading_eigenvector
from ..operators.entries import Entries

if TYPE_CHECKING:
    from scipy.sparse import csr_array

__all__ = ["PairMatrix", "Pairs", "Rows", "check_connected", "compute_leading_eigenpair", "read_pair_matrix"]

_LANCZOS_STEPS = 30  # after about 20 the starts do not change any more
_EXPECTED_PAIRS = "a Hermitian matrix of shape (n, n), or blocks of shape (n, n, d, d), for at least 2 items"


class Rows(eqx.Module):
    """A dense matrix as an operator on arrays of shape (n, k).

    A complex one is stored as real numbers, real and imaginary parts in turn. Its product is then a single real one, of
    which a processor reads the matrix once.
    """

    rows: Float[Array, "m n"]
    is_complex: bool = eqx.field(static=True)

    def __init__(self, matrix: np.ndarray):
        self.is_complex = bool(np.iscomplexobj(matrix))
        if self.is_complex:
            matrix = np.ascontiguousarray(matrix).view(np.finfo(matrix.dtype).dtype)
        self.rows = jnp.asarray(matrix)

    def __call__(self, x: Inexact[Array, "n k"]) -> Inexact[Array, "m k"]:
        """Multiply the matrix by x. A complex result comes from one real product, with its two parts side by side."""
        if not jnp.iscomplexobj(x) and not self.is_complex:
            return jnp.matmul(self.rows, x, precision="highest")

        factor = jnp.concatenate([jnp.real(x), jnp.imag(x)], axis=1)
        if self.is_complex:
            # The stored columns alternate between real parts, which multiply x, and imaginary ones, which multiply i x.
            times_i = jnp.concatenate([-jnp.imag(x), jnp.real(x)], axis=1)
            factor = jnp.stack([factor, times_i], axis=1).reshape(-1, 2 * x.shape[1])
        real, imaginary = jnp.split(jnp.matmul(self.rows, factor, precision="highest"), 2, axis=1)
        return jax.lax.complex(real, imaginary)


class PairMatrix(eqx.Module):
    """The matrix as an operator on arrays of shape (n, d, k): dense, or the known entries and their values."""

    op: Rows | Entries
    values: Inexact[Array, " m"] | None = None

    def __call__(self, x: Inexact[Array, "n d k"]) -> Inexact[Array, "n d k"]:
        flat = x.reshape(-1, x.shape[2])
        if isinstance(self.op, Rows):
            return self.op(flat).reshape(x.shape)
        assert self.values is not None
        multiply, _ = self.op.backproject(self.values)
        return multiply(flat).reshape(x.shape)


@dataclasses.dataclass(frozen=True)
class Pairs:
    """A checked matrix, without its diagonal, scaled so that its largest block has norm 1.

    `vector_template`: shape and dtype of a vector; `scale`: what it was divided by; `num_pairs`: the number of pairs;
    `max_value`: the largest value that Σ tr(Xᵢᵀ Cᵢⱼ Xⱼ) can have for orthogonal X, which is reached if all pairs agree;
    `sparse`: the matrix on the host in 64 bits, if most pairs are missing.
    """

    matrix: PairMatrix
    vector_template: jax.ShapeDtypeStruct
    scale: float
    num_pairs: int
    max_value: float
    sparse: csr_array | None = None


def read_pair_matrix(name: str, value: PyTree) -> Pairs:
    """Check a matrix C of relative phases, signs or rotations, remove its diagonal, and scale it.

    Synchronization maximizes tr(XᴴCX), where X stacks one unknown d × d block for each of n items.

    **Raises:** `InputError` for another shape, NaN, a matrix that is not Hermitian, and unconnected items.
    """
    if hasattr(value, "tocoo"):
        return _read_sparse_pairs(name, value)

    # `blocks` has the shape (n, n, d, d), or (n, n) for d = 1.
    blocks, n, d = _read_blocks(name, value)

    # The matrix is divided by the norm of its largest block off the diagonal.
    block_norms = np.abs(blocks) if d == 1 else np.sqrt(np.einsum("ijab,ijab->ij", blocks, blocks, dtype=np.float64))
    np.fill_diagonal(block_norms, 0)
    scale = float(np.max(block_norms)) or 1.0
    matrix = blocks if d == 1 else blocks.transpose(0, 2, 1, 3).reshape(n * d, n * d)
    matrix = matrix / scale

    # Make the matrix exactly Hermitian, with zero blocks on its diagonal.
    asymmetry = matrix - matrix.conj().T
    _check_hermitian(name, float(np.linalg.norm(asymmetry)), matrix)
    matrix -= asymmetry / 2
    block_view = matrix.reshape(n, d, n, d)  # shares its memory with `matrix`
    items = np.arange(n)
    block_view[items, :, items, :] = 0

    # A block of zeros is a pair that was not measured.
    known_block_count = int(np.count_nonzero(block_norms))
    possible_block_count = n * (n - 1)
    if known_block_count < possible_block_count:
        i, j = np.nonzero(block_norms)
        check_connected(name, i, j, n)

    is_mostly_missing = 2 * known_block_count < possible_block_count

    # The objective tr(XᴴCX) sums ⟨Cᵢⱼ, Xᵢ Xⱼᴴ⟩ over the blocks. Each term is at most √d ‖Cᵢⱼ‖, by Cauchy–Schwarz.
    max_objective = math.sqrt(d) * float(np.sum(block_norms, dtype=np.float64)) / scale
    column_of_x = jax.ShapeDtypeStruct((n, d, 1), matrix.dtype)  # the shape and dtype of one column of X
    return Pairs(
        matrix=PairMatrix(Rows(matrix)),
        vector_template=column_of_x,
        scale=scale,
        num_pairs=known_block_count // 2,
        max_value=max_objective,
        sparse=_to_hermitian_float64(scipy.sparse.csr_array(matrix)) if is_mostly_missing else None,
    )


def _read_blocks(name: str, value: npt.ArrayLike) -> tuple[np.ndarray, int, int]:
    """Convert an array of shape (n, n), or of real blocks (n, n, d, d), to NumPy.

    Return it with the number n of items and the side d of a block, which is 1 for numbers. `name` is the argument's
    name in error messages.
    """
    if is_traced(value):
        raise InputError(name, got="a traced array", expected="numbers; inside jit use projected_power")

    blocks = np.asarray(as_floats(name, value, _EXPECTED_PAIRS, allows_complex=True))
    n = len(np.atleast_1d(blocks))
    d = blocks.shape[-1] if blocks.ndim == 4 else 1

    expected_shape = (n, n) if d == 1 else (n, n, d, d)
    if n < 2 or blocks.shape != expected_shape:
        raise InputError(name, got=trees.describe_array(blocks), expected=_EXPECTED_PAIRS)
    if d > 1 and np.iscomplexobj(blocks):
        raise InputError(name, got=trees.describe_array(blocks), expected="real blocks")
    return blocks, n, d


def _read_sparse_pairs(name: str, matrix: PyTree) -> Pairs:
    """Check a sparse matrix C of relative phases or signs, remove its diagonal, and scale its largest entry to 1.

    Synchronization maximizes xᴴCx over a vector x with one unknown phase or sign for each item.
    """
    is_square = len(matrix.shape) == 2 and matrix.shape[0] == matrix.shape[1]
    if not is_square or matrix.shape[0] < 2:
        raise InputError(name, got=f"a sparse matrix of shape {matrix.shape}", expected=_EXPECTED_PAIRS)
    n = int(matrix.shape[0])

    entries = matrix.tocsr().tocoo()  # the conversion adds up repeated entries
    is_pair = (entries.row != entries.col) & (entries.data != 0)
    i = entries.row[is_pair]
    j = entries.col[is_pair]
    check_connected(name, i, j, n)

    pair_values = np.asarray(as_floats(name, entries.data[is_pair], _EXPECTED_PAIRS, allows_complex=True))
    scale = float(np.max(np.abs(pair_values)))
    asymmetry = abs(matrix - matrix.conj().T)
    relative_asymmetry = float(asymmetry.max()) / scale
    _check_hermitian(name, relative_asymmetry, pair_values)

    # If most pairs are missing, keep a sparse float64 copy on the host too.
    sparse = None
    is_mostly_missing = 2 * len(i) < n * (n - 1)
    if is_mostly_missing:
        sparse = _to_hermitian_float64(scipy.sparse.csr_array((pair_values / scale, (i, j)), (n, n)))

    # The objective is at most Σ |Cᵢⱼ|, which it reaches if all pairs agree with x.
    max_objective = float(np.sum(np.abs(pair_values), dtype=np.float64)) / scale
    shape_and_dtype_of_x = jax.ShapeDtypeStruct((n, 1, 1), pair_values.dtype)  # n blocks of 1 × 1
    return Pairs(
        matrix=PairMatrix(Entries(i, j, (n, n)), jnp.asarray(pair_values / scale)),  # the positions and the values
        vector_template=shape_and_dtype_of_x,
        scale=scale,
        num_pairs=len(i) // 2,
        max_value=max_objective,
        sparse=sparse,
    )


def _to_hermitian_float64(matrix: csr_array) -> csr_array:
    """Return the Hermitian part of a matrix, in 64 bits."""
    matrix = cast("csr_array", matrix.astype(np.result_type(matrix.dtype, np.float64)))
    return (matrix + matrix.conj().T) / 2


def _check_hermitian(name: str, asymmetry: float, values: np.ndarray) -> None:
    """Refuse a matrix with these values whose difference from its conjugate transpose is more than rounding."""
    relative = asymmetry / (float(np.linalg.norm(values)) or 1.0)
    if relative > math.sqrt(np.finfo(values.dtype).eps):
        raise InputError(
            name, got=f"a matrix that differs from its conjugate transpose by {relative:.1g}", expected=_EXPECTED_PAIRS
        )


def check_connected(name: str, i: Int[np.ndarray, " m"], j: Int[np.ndarray, " m"], n: int) -> None:
    """Reject pairs of n items that leave some without a connection to others: nothing can be said between them."""
    from scipy.sparse import coo_array  # here, because the import takes a quarter of a second
    from scipy.sparse.csgraph import connected_components

    graph = coo_array((np.ones(len(i), np.int8), (i, j)), (n, n))
    component_count, components = connected_components(graph, directed=False)
    if component_count > 1:
        unreachable = int(np.argmax(components != components[0]))
        got = f"{component_count} groups of items without a pair between them (items 0 and {unreachable} are in two)"
        raise InputError(name, got, expected="pairs that connect all items")


def compute_leading_eigenpair(product: Callable[[Array], Array], start_vector: Array) -> tuple[Float[Array, ""], Array]:
    """Compute the largest eigenvalue of a Hermitian operator and its eigenvector, by Lanczos' method.

    `start_vector` is a random start vector. The method runs on its real and imaginary parts, and can be used inside
    `jit`.
    """
    start = trees.flatten(start_vector)
    value, vector = leading_eigenvector(
        lambda flat: trees.flatten(product(trees.unflatten(flat, start_vector))),
        start / trees.norm(start),
        _LANCZOS_STEPS,
    )
    return value, trees.unflatten(vector, start_vector)
