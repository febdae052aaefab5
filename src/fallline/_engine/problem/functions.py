"""`Function`: a map from one NumPy vector to another, with its first and second derivatives.

An objective, the residuals of a fit and a block of constraints are all such functions.
"""

import functools
from collections.abc import Callable, Sequence

import jax.extend.core as jex
import numpy as np

from ...core.tracing._derivative_work import DerivativeWork
from ..named_arrays import NamedArrays, extract_section, join_sections
from .matrices import Matrix, dense, stacked, summed

__all__ = ["MAX_DENSE_VARIABLES", "Function", "Linear", "Stacked"]

MAX_DENSE_VARIABLES = 200  # variables up to which dense matrices cost less than detecting a pattern


class Function:
    """A function F: ℝⁿ → ℝᵐ. A subclass defines `values`, `jacobian` and `curvature`.

    **Attributes:**
    - `has_differenced_jacobian`: whether its first derivatives come from finite differences.
    - `uses_differences`: whether its second derivatives come from finite differences.
    - `is_smooth`: False if it is known to have kinks.
    - `is_linear`: whether it is given as a matrix.
    """

    has_differenced_jacobian: bool = False
    uses_differences: bool = False
    is_smooth: bool = True
    has_hessian_jumps: bool = False
    is_linear: bool = False
    last_noise: float = 0.0  # of its latest measurement, for a caller that has no calls left for another
    detection_budget: float = np.inf  # the most work for which its sparsity is detected; otherwise it counts as dense
    num_products: int = 0  # of the curvature with a vector so far, where it is computed from such products
    serves_descent: bool = False  # whether mostly its gradient is asked for, which decides how it is compiled

    @property
    def jaxpr(self) -> jex.Jaxpr | None:
        """The trace of the user's loss or model, if one is at hand without tracing again."""
        return None

    @property
    def gains_from_blocks(self) -> bool:
        """Whether `block_products` is so much faster than single `products` that it repays its compilation."""
        return False

    @property
    def suits_forward_products(self) -> bool:
        """Whether this is a smooth objective without bounds, whose gradient is exact to double precision."""
        return False

    @property
    def has_exact_products(self) -> bool:
        """Whether `products` are known to have only rounding errors."""
        return self.is_linear

    @property
    def derivatives(self) -> tuple[str, ...]:
        """In words, how the derivatives so far were computed."""
        return ()

    @property
    def work(self) -> DerivativeWork:
        """The work of its program, as far as that is known."""
        return DerivativeWork(evaluation=0, tangent=0)

    @property
    def has_large_fill_in(self) -> bool:
        """Whether the factor of its sparse curvature would cost more than conjugate gradients."""
        return False

    @property
    def detection_work(self) -> float:
        """An estimate of the work of detecting its sparsity; infinite if that cannot be done."""
        return np.inf

    @property
    def num_blocks(self) -> int:
        """The number of shuffled blocks of rows over which an objective is a sum."""
        return 1

    def on_blocks(self, indices: range) -> Function:
        """Return the estimate of the objective from some of its blocks, without the last, which may be short."""
        raise NotImplementedError

    def values(self, x: np.ndarray) -> np.ndarray:
        """F(x), of shape `(m,)`; NaN where it is not defined."""
        raise NotImplementedError

    def probe(self, x: np.ndarray) -> np.ndarray:
        """F at a point where no derivatives will be asked, so that nothing is kept of it."""
        return self.values(x)

    def plain_values(self, x: np.ndarray) -> np.ndarray:
        """F for a caller that needs it only a few times, so that no derivatives are compiled with it."""
        return self.probe(x)

    def jacobian(self, x: np.ndarray) -> Matrix:
        """The Jacobian, of shape `(m, n)`."""
        raise NotImplementedError

    def pull_back(self, x: np.ndarray, weights: np.ndarray) -> np.ndarray:
        """The gradient of weights · F, without the Jacobian where possible."""
        return weights @ self.jacobian(x)

    def rough_jacobian(self, x: np.ndarray, step: np.ndarray | float) -> Matrix:
        """The Jacobian at the least cost: by forward differences with these relative steps, unless it is exact."""
        return self.jacobian(x)

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        """Σ weightsᵢ ∇²Fᵢ, or None where that is always 0. With a `basis` B of columns, Bᵀ times that times B."""
        raise NotImplementedError

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        """The product of `curvature` with a vector, without that matrix where possible."""
        matrix = self.curvature(x, weights)
        return np.zeros_like if matrix is None else lambda v: matrix @ v

    def block_products(self, x: np.ndarray, weights: np.ndarray, rows: np.ndarray) -> np.ndarray:
        """The products of `curvature` with each of the `rows`, as rows."""
        return np.array(list(map(self.products(x, weights), rows)))

    def has_matrices(self, x: np.ndarray) -> bool:
        """Whether Jacobian and curvature are small or sparse enough to compute at each step."""
        return True

    def has_sparse_curvature(self, x: np.ndarray) -> bool:
        """Whether a sparsity pattern of the curvature is detected within the `detection_budget`."""
        return False

    def has_short_columns(self, x: np.ndarray) -> bool:
        """Whether a cheap probe suggests that an objective's Hessian has few entries in each column."""
        return False

    def parts_at(self, x: np.ndarray) -> list[tuple[Function, np.ndarray]]:
        """The functions that this one consists of, each with its own variables."""
        return [(self, x)]

    def export_state(self) -> NamedArrays:
        """Return copies of all that earlier calls have measured and later ones depend on, for a checkpoint."""
        return {}

    def restore_state(self, memory: NamedArrays) -> None:
        """Restore the measurements that `memory` has returned."""

    def forget_measurements(self) -> None:
        """Drop what was measured at earlier points, such as the steps of differences."""

    def noise(self, x: np.ndarray) -> float:
        """The norm of the error of F beyond that of rounding, where it was measured."""
        return 0.0

    def short_step_jacobian(self, x: np.ndarray) -> Matrix:
        """The Jacobian from shorter differences, unless it is exact. It shows errors that `jacobian_error` misses."""
        return self.jacobian(x)

    def jacobian_error(self, x: np.ndarray) -> np.ndarray | float:
        """For each variable, about the norm of the error of its column in the Jacobian."""
        return 0.0

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        """A matrix of about the size of the error of `curvature`; None for an exact one."""
        return None


class Linear(Function):
    """F(x) = A x."""

    is_linear = True

    def __init__(self, matrix: Matrix):
        self.matrix = matrix

    def values(self, x: np.ndarray) -> np.ndarray:
        return self.matrix @ x

    def jacobian(self, x: np.ndarray) -> Matrix:
        return self.matrix

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> None:
        return None


class Stacked(Function):
    """The outputs of several functions as one vector, with these `sizes`.

    With `variable_indices`, each function takes only the variables that have these indices.
    """

    def __init__(
        self, parts: Sequence[Function], sizes: Sequence[int], variable_indices: Sequence[np.ndarray] | None = None
    ):
        self.parts = parts
        self.variable_indices = variable_indices
        self.part_ends = np.cumsum(sizes)[:-1]
        self.is_smooth = all(part.is_smooth for part in parts)
        self.is_linear = all(part.is_linear for part in parts)

    @property
    def uses_differences(self) -> bool:  # type: ignore[override]
        return any(part.uses_differences for part in self.parts)

    @property
    def derivatives(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(method for part in self.parts for method in part.derivatives))

    @property
    def work(self) -> DerivativeWork:
        return functools.reduce(DerivativeWork.plus, (part.work for part in self.parts))

    def _split_point(self, x: np.ndarray) -> list[tuple[Function, np.ndarray]]:
        """Pair each function with the entries of `x` that it takes."""
        return [
            (part, x if self.variable_indices is None else x[self.variable_indices[i]])
            for i, part in enumerate(self.parts)
        ]

    def parts_at(self, x: np.ndarray) -> list[tuple[Function, np.ndarray]]:
        return [pair for part, part_x in self._split_point(x) for pair in part.parts_at(part_x)]

    def values(self, x: np.ndarray) -> np.ndarray:
        return np.concatenate([part.values(part_x) for part, part_x in self._split_point(x)])

    def probe(self, x: np.ndarray) -> np.ndarray:
        return np.concatenate([part.probe(part_x) for part, part_x in self._split_point(x)])

    def jacobian(self, x: np.ndarray) -> Matrix:
        return self._join_jacobians(x, [part.jacobian(part_x) for part, part_x in self._split_point(x)])

    def pull_back(self, x: np.ndarray, weights: np.ndarray) -> np.ndarray:
        if self.variable_indices is not None:
            return super().pull_back(x, weights)
        pairs = zip(self.parts, np.split(weights, self.part_ends), strict=True)
        return sum((part.pull_back(x, part_weights) for part, part_weights in pairs), np.zeros(len(x)))

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        if self.variable_indices is not None:
            return super().products(x, weights)
        pairs = zip(self.parts, np.split(weights, self.part_ends), strict=True)
        terms = [part.products(x, part_weights) for part, part_weights in pairs]
        return lambda v: sum((term(v) for term in terms), np.zeros(len(x)))

    def rough_jacobian(self, x: np.ndarray, step: np.ndarray | float) -> Matrix:
        parts = zip(self._split_point(x), self._split_point(np.full(len(x), step)), strict=True)
        return self._join_jacobians(x, [part.rough_jacobian(part_x, steps) for (part, part_x), (_, steps) in parts])

    def _join_jacobians(self, x: np.ndarray, blocks: list[Matrix]) -> Matrix:
        """Stack the parts' Jacobians. The result is dense for few variables."""
        if self.variable_indices is None:
            matrix = stacked(blocks)
            return dense(matrix) if len(x) <= MAX_DENSE_VARIABLES else matrix
        count = sum(block.shape[0] for block in blocks)
        return _assemble_blocks(
            blocks, np.split(np.arange(count), self.part_ends), self.variable_indices, (count, len(x))
        )

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return self._sum_curvatures("curvature", x, weights, basis)

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix | None:
        return self._sum_curvatures("curvature_error", x, weights, basis)

    def _sum_curvatures(
        self, method_name: str, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None
    ) -> Matrix | None:
        """Add up the Hessians of the parts, or the errors of these Hessians.

        The Hessian is that of Σ weightsᵢ · outputᵢ, so each part gets the slice of `weights` for its own outputs.
        `method_name` names the method that is called on each part: "curvature" for the Hessian, or "curvature_error".

        Return the sum H, or BᵀHB for a `basis` B of columns. None stands for a zero matrix.
        """
        # Only if every part takes all of `x` can the parts apply the basis themselves.
        part_basis = basis if self.variable_indices is None else None
        parts = zip(self._split_point(x), np.split(weights, self.part_ends), strict=True)
        blocks = [getattr(part, method_name)(part_x, own_weights, part_basis) for (part, part_x), own_weights in parts]

        nonzero_parts = [i for i, block in enumerate(blocks) if block is not None]
        if not nonzero_parts:
            return None
        if self.variable_indices is None:
            return summed(blocks, len(x))  # All blocks have the same shape.

        nonzero_blocks = [blocks[i] for i in nonzero_parts]
        indices = [self.variable_indices[i] for i in nonzero_parts]
        matrix = _assemble_blocks(nonzero_blocks, rows=indices, columns=indices, shape=(len(x), len(x)))
        return matrix if basis is None else basis.T @ (matrix @ basis)

    def has_matrices(self, x: np.ndarray) -> bool:
        return all(part.has_matrices(part_x) for part, part_x in self._split_point(x))

    def export_state(self) -> NamedArrays:
        return join_sections({str(i): part.export_state() for i, part in enumerate(self.parts)})

    def restore_state(self, memory: NamedArrays) -> None:
        for i, part in enumerate(self.parts):
            part.restore_state(extract_section(memory, str(i)))

    def noise(self, x: np.ndarray) -> float:
        return float(np.linalg.norm([part.noise(part_x) for part, part_x in self._split_point(x)]))

    def short_step_jacobian(self, x: np.ndarray) -> Matrix:
        return self._join_jacobians(x, [part.short_step_jacobian(part_x) for part, part_x in self._split_point(x)])

    def jacobian_error(self, x: np.ndarray) -> np.ndarray:
        total = np.zeros(len(x))
        for i, (part, part_x) in enumerate(self._split_point(x)):
            total[slice(None) if self.variable_indices is None else self.variable_indices[i]] += np.square(
                part.jacobian_error(part_x)
            )
        return np.sqrt(total)


def _assemble_blocks(
    blocks: Sequence[Matrix], rows: Sequence[np.ndarray], columns: Sequence[np.ndarray], shape: tuple[int, int]
) -> Matrix:
    """The sum of blocks, each in its rows and columns."""
    data = np.concatenate([dense(block).ravel() for block in blocks])
    row = np.concatenate([np.repeat(r, len(c)) for r, c in zip(rows, columns, strict=True)])
    column = np.concatenate([np.tile(c, len(r)) for r, c in zip(rows, columns, strict=True)])
    if shape[1] <= MAX_DENSE_VARIABLES:
        return np.bincount(row * shape[1] + column, data, shape[0] * shape[1]).reshape(shape)
    from scipy import sparse

    return sparse.csr_array((data, (row, column)), shape=shape)
