"""The recovery problem: a loss between the measurements of a structured signal and the data.

    f(x) = ( loss(A(signal(x)), y) / gain + penalty(x) ) / unit

The division by `gain`, the mean eigenvalue of A*A, and by `unit`, the size of the data, makes the curvature at the
solution of order 1. So step sizes do not depend on the units of the data, also for Optax transformations. (The papers
scale theirs by λ₀² = mean(y) or σ₁.)
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, is_traced, warn_user
from ..core.objectives.problem import Problem
from .losses import Absolute, Loss, Squared, as_loss, modulus, scale_by_real
from .operators import Operator, as_operator
from .structures import PSD, Structure, TwoFactors, Vector, as_structure
from .trivial import BesideMean, compare_with_data_mean

__all__ = ["Recovery", "check_problem"]

_SYMMETRY_TOLERANCE = 1e-5  # a relative response to an antisymmetric matrix that float32's rounding explains
_SYMMETRIC_WARNING = (
    "op: all its measurement matrices are symmetric, so L Rᵀ is found up to its antisymmetric part; "
    "the structure PSD(rank), psd=True of matrix_sensing, recovers a positive semidefinite matrix"
)


class Recovery(Problem):
    """Find a signal from its measurements. The structure determines the form of the point.

    **Arguments:**
    - `op`: an `Operator`, a matrix of shape (m, n), or a Lineax operator.
    - `y`: real data of the operator's `out_shape`: intensities for phaseless losses.
    - `structure`: what is known about the signal: `PSD(rank)`, `TwoFactors(rank)`; any vector by default.
    - `loss`: a loss or its name, one of `LOSSES`; `Squared()` by default.

    It has the oracle `measurements`: methods that need it use the fields `op`, `y`, `structure` and `loss`.

    **Raises:** `InputError` for data of another shape, data that are not finite or all zero, and negative intensities.
    Warns where all measurement matrices are symmetric and the structure is `TwoFactors`.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"measurements", "signal_gradient"}

    op: Operator
    y: Array
    structure: Structure
    loss: Loss
    gain: Array  # the mean eigenvalue of A*A
    curvature_scale: Array
    inverse_row_norms: Array  # √n / ‖aᵢ‖ for each row aᵢ of A

    def __init__(
        self,
        op: Operator | PyTree,
        y: npt.ArrayLike,
        structure: Structure | None = None,
        loss: Loss | str | None = None,
    ):
        """Check the arguments, and compute the scales that make step sizes independent of the units of the data."""
        self.op = as_operator(op)
        self.structure = as_structure(structure)
        self.loss = as_loss(loss)
        self.structure.check(self.op)
        self.y = convert_data(y, self.op, self.loss)

        dtype = trees.real_dtype(self.y)
        self.gain = self.op.gain.astype(dtype)
        if not is_traced(self.gain) and not self.gain > 0:
            raise InputError(
                "op", got=f"a {type(self.op).__name__} of zeros", expected="an operator that measures something"
            )

        # The curvature of the squared loss depends on the structure, for example on the size of a matrix's factors.
        loss_curvature = self.loss.unit(jnp.asarray(self.y), self.op.count)
        curvature = self.structure.unit(self.op, self.y) if isinstance(self.loss, Squared) else loss_curvature
        self.curvature_scale = jnp.asarray(curvature, dtype)

        # Row aᵢ of A gets the factor ρᵢ = √n / ‖aᵢ‖, where n = `op.size` is the number of coordinates of a signal.
        self.inverse_row_norms = _inverse_row_norms(self.op.squared_row_norms(), float(self.op.size), dtype)

        # Warn if the measurements cannot tell a matrix from its transpose, although the model is not symmetric.
        if isinstance(self.structure, TwoFactors) and _sees_symmetric_part_only(self.op):
            warn_user(_SYMMETRIC_WARNING)

    def _relative_sizes(self, x: PyTree, u: Array, rho: Array) -> Array:
        """Return √n |uᵢ| / (‖aᵢ‖ ‖x‖) for each measurement uᵢ of `x` by a row aᵢ, where `rho` holds √n / ‖aᵢ‖."""
        size = trees.norm(x)
        return modulus(u) * (rho / jnp.where(size > 0, size, 1))

    def _loss_and_gradient(self, x: PyTree, op: Operator, y: Array, rho: Array) -> tuple[Float[Array, ""], PyTree]:
        """Return the unscaled loss between the measurements of `x` by `op` and the data `y`, and its gradient."""
        u = self.structure.measure(op, x)
        relative = self._relative_sizes(x, u, rho)
        value, dual = self.loss.value_and_dual(u, y, relative)
        return value, self.structure.pull(op, x, dual)

    def value(self, x: PyTree) -> Float[Array, ""]:
        u = self.structure.measure(self.op, x)
        loss = self.loss.value(u, self.y, self._relative_sizes(x, u, self.inverse_row_norms)) / self.gain
        return ((loss + self.structure.penalty(x)[0]) / self.curvature_scale).astype(trees.real_dtype(x))

    def _sum_over_parts(
        self, x: PyTree, operators: Operator, split: Callable[[Array], Array]
    ) -> tuple[Float[Array, ""], PyTree]:
        """Sum the unscaled loss and its gradient over parts of the measurements, which fit the processor's cache.

        `operators` holds the stacked operators of the parts, and `split` stacks an array of measurements in the same
        way.
        """
        parts = (operators, split(jnp.asarray(self.y)), split(jnp.asarray(self.inverse_row_norms)))

        def add_part(sums: PyTree, part: tuple[Operator, Array, Array]) -> tuple[PyTree, None]:
            return jax.tree.map(jnp.add, sums, self._loss_and_gradient(x, *part)), None

        first_part = jax.tree.map(lambda leaf: leaf[0], parts)
        shapes = jax.eval_shape(self._loss_and_gradient, x, *first_part)
        zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), shapes)
        sums, _ = jax.lax.scan(add_part, zeros, parts)
        return sums

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        """Return the objective (loss / gain + penalty) / curvature_scale, and its gradient.

        This takes one product with the operator and one with its adjoint. `gain` is a constant that removes the units
        of the operator, and `curvature_scale` removes those of the data. If the loss has weights that depend on `x`,
        the gradient treats them as constants.
        """
        dtype = trees.real_dtype(x)
        loss_scale = (self.gain * self.curvature_scale).astype(dtype)

        # On a CPU, a loss with independent terms is summed over blocks of measurements that fit the cache.
        blocks = self.op.parts if self.loss.separable and jax.default_backend() == "cpu" else None
        if blocks is None:
            loss, loss_gradient = self._loss_and_gradient(x, self.op, self.y, self.inverse_row_norms)
        else:
            # These are the operators of all blocks, and a function that splits measurements into the same blocks.
            stacked_operators, split_into_blocks = blocks
            loss, loss_gradient = self._sum_over_parts(x, stacked_operators, split_into_blocks)
        penalty, penalty_gradient = self.structure.penalty(x)
        value = (loss / self.gain + penalty) / self.curvature_scale

        # The gradient is loss_gradient / (gain · unit) + penalty_gradient / unit, in the dtypes of `x`.
        gradient = jax.tree.map(lambda leaf: scale_by_real(1 / loss_scale, leaf), loss_gradient)
        if penalty_gradient is not None:
            gradient = jax.tree.map(
                lambda leaf, penalty_leaf: leaf + penalty_leaf / self.curvature_scale, gradient, penalty_gradient
            )
        gradient = jax.tree.map(lambda leaf, point_leaf: leaf.astype(point_leaf.dtype), gradient, x)
        return value.astype(dtype), gradient

    def signal_gradient(self, x: PyTree) -> tuple[Float[Array, ""], Array]:
        """Return the loss divided by gain and unit, and its gradient with respect to the signal, as a dense array."""
        u = self.structure.measure(self.op, x)
        value, dual = self.loss.value_and_dual(u, self.y, self._relative_sizes(x, u, self.inverse_row_norms))
        scale = self.gain * self.curvature_scale
        return (value / scale).astype(trees.real_dtype(x)), scale_by_real(1 / scale, self.op.adjoint(dual))

    @property
    def lower_bound(self) -> float | None:
        return 0.0 if self.loss.bounded else None

    def symmetry(self, x: PyTree) -> PyTree | None:
        return self.structure.tangents(x, self.loss.phaseless)

    def distance(self, x: PyTree, truth: PyTree) -> Float[Array, ""]:
        """Return the relative distance between the signals of `x` and `truth`, up to sign, phase or rotation."""
        return self.structure.distance(x, truth, self.loss.phaseless)

    def misfit(self, x: PyTree) -> Float[Array, ""]:
        """Return the relative error of the fit, ‖A(signal) − y‖ / ‖y‖.

        For intensities it compares magnitudes. A loss for outliers leaves these out of both norms.
        """
        residuals, data, is_trusted = self._compare_with_data(x)
        largest = jnp.max(jnp.abs(data))  # dividing by it prevents overflow in float32 for data in extreme units
        residual_norm = jnp.linalg.norm(jnp.where(is_trusted, residuals / largest, 0).reshape(-1))
        data_norm = jnp.linalg.norm(jnp.where(is_trusted, data / largest, 0).reshape(-1))
        # The misfit is 1 if only zeros are left to compare.
        misfit = jnp.where(data_norm > 0, residual_norm / jnp.where(data_norm > 0, data_norm, 1), 1)
        return jnp.where(jnp.isfinite(misfit), misfit, jnp.inf)

    def beside_mean(self, x: PyTree) -> BesideMean:
        """Compare the misfit with that of the data's mean, or for the entries of a matrix, of its columns' means."""
        residuals, data, is_trusted = self._compare_with_data(x)
        columns = self.op.column_numbers
        is_counted = is_trusted & (self.inverse_row_norms > 0)  # rows of zeros are no measurements
        if columns is None:
            return compare_with_data_mean(residuals, data, is_counted)
        return compare_with_data_mean(residuals, data, is_counted, columns, self.op.shape[1])

    def _compare_with_data(self, x: PyTree) -> tuple[Array, Array, bool | Array]:
        """Return the residuals, the data, and which of them are no outliers. Intensities are compared as magnitudes."""
        u = self.structure.measure(self.op, x)
        y = jnp.asarray(self.y)
        if self.loss.phaseless:
            u = modulus(u)
            y = jnp.sqrt(y)
        return u - y, y, self.loss.trusted(u - y)

    @property
    def scale(self) -> Float[Array, ""]:
        """The estimated size of the solution: a vector's norm, or the root of a matrix's largest singular value."""
        if isinstance(self.structure, Vector):
            return self.radius
        if isinstance(self.loss, Absolute):
            return jnp.sqrt(self.radius)
        return jnp.sqrt(self.curvature_scale / 2 if isinstance(self.structure, PSD) else self.curvature_scale)

    @property
    def radius(self) -> Float[Array, ""]:
        """The norm of the signal, estimated from the data."""
        return self.loss.radius(jnp.asarray(self.y), self.gain, self.op.count)


@jit_run_once
def _inverse_row_norms(squares: Array, size: float, dtype: np.dtype) -> Array:
    """Return √size / ‖aᵢ‖ from the squared norms of the rows aᵢ, and 0 for rows of zeros."""
    norms = jnp.sqrt(squares).astype(dtype)
    return jnp.where(norms > 0, jnp.sqrt(size) / jnp.where(norms > 0, norms, 1), 0)


def check_problem(problem: object) -> None:
    """Reject anything but a recovery problem."""
    if not isinstance(problem, Recovery):
        raise InputError("problem", got=type(problem).__name__, expected="a Recovery problem")


def _sees_symmetric_part_only(op: Operator) -> bool:
    """Return whether an operator on matrices maps a bᵀ − b aᵀ to zero for random vectors a and b."""
    rows, columns = op.shape
    if rows != columns or rows == 1 or is_traced(op):
        return False
    a, b = np.random.default_rng(0).standard_normal((2, rows, 1)).astype(trees.real_dtype(op.gain))

    def measure_norm(sign: int) -> float:
        """Return the norm of the measurements of a bᵀ + sign · b aᵀ."""
        left, right = jax.device_put((np.hstack([a, sign * b]), np.hstack([b, a])))
        return float(np.linalg.norm(op.mv_product(left, right)))

    return measure_norm(-1) <= _SYMMETRY_TOLERANCE * measure_norm(1)


def convert_data(y: Any, op: Operator, loss: Loss) -> Array:
    """Return the data `y` as a floating array, and raise `InputError` if no nonzero signal can produce them.

    They must have the shape of the operator's measurements. Unless they are traced, they must also be finite, not all
    zero, and nonnegative if the loss takes them as intensities (`phaseless`).
    """
    y = as_floats("y", y, "a real floating array", requires_finite=False)
    if tuple(np.shape(y)) != tuple(op.out_shape):
        raise InputError(
            "y", got=trees.describe_array(y), expected=f"the shape of the operator's measurements, {op.out_shape}"
        )
    if is_traced(y):
        return y

    data = np.asarray(y)
    if not np.all(np.isfinite(data)):
        position = tuple(int(i) for i in np.argwhere(~np.isfinite(data))[0])
        raise InputError(
            "y", got=f"{data[position]} at {list(position)}", expected="finite numbers; leave out missing measurements"
        )
    if loss.phaseless and np.any(data < 0):
        position = tuple(int(i) for i in np.argwhere(data < 0)[0])
        raise InputError(
            "y", got=f"{data[position]:g} at {list(position)}", expected="intensities, which are never negative"
        )
    if not np.any(data):
        raise InputError("y", got="all zeros", expected="data of a signal other than 0")
    return y
