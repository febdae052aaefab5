"""`RowSum`: an objective that adds up the losses of many rows, block by block, with one compiled program.

A block stays in the processor's cache, so a pass is faster than one program for all rows, and its memory does not grow
with their number. The rows are shuffled once, so that the first blocks are a random sample.
"""

import copy
import math
from collections.abc import Callable
from typing import NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.compilation.compiling import QuickCompileJit
from ...core.errors import InputError
from ...core.objectives._row_blocks import row_count
from ...core.objectives.binding import TracedFiniteSum, trace_problem
from ...core.objectives.host_functions import Flattener
from ...core.objectives.losses import LOSSES
from ...core.objectives.problem import EmpiricalRisk, Problem
from ...core.objectives.residuals import Residuals
from ...core.running.hosts import gather_full_array, is_sharded
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...core.tracing.pointwise import has_same_arithmetic
from ...core.tracing.program import StaticPart
from ..rounding import SUM_ERROR_IN_EPSILONS
from .compiled import Compiled
from .programs import DifferentiationMode, shared_derivative, value_mode

__all__ = ["MIN_ROWS", "ROWS_PER_BLOCK", "RowSum", "split_into_blocks", "sum_consecutive_batches"]

ROWS_PER_BLOCK = 2048  # Their intermediate arrays stay in the second-level cache.
MIN_ROWS = 4 * ROWS_PER_BLOCK  # With fewer, a sample saves less than the test of the rows' independence costs.
_BLOCKS_IN_FLIGHT = 8  # More save no time, and their results take memory.
_ORACLES = ("value", "value_and_gradient", "gradient", "hvp", "hessian")

_Rebuild = Callable[[PyTree], PyTree]


class _Block(NamedTuple):
    """Some `rows` of the data with their `weights`, and a `problem` that was traced for so many rows."""

    problem: Problem
    rows: PyTree
    weights: Float[Array, " rows"] | np.ndarray


class RowSum(Compiled):
    """The objective `whole`, evaluated as a sum over blocks. Each derivative is the sum of those of the blocks.

    `block` is the function of the first block, and `blocks` has the arrays of each. Sparsity and kinks are still read
    from the program of all rows.
    """

    def __init__(self, whole: Compiled, block: Compiled, blocks: list[list[Array]], rows: _Rows):
        vars(self).update(vars(whole))
        block.serves_descent = whole.serves_descent
        self.whole = whole
        self._block = block
        self._blocks = blocks
        self._rows = rows
        self._scale = 1.0
        self.forget_measurements()

    @property
    def num_blocks(self) -> int:
        return len(self._blocks)

    def on_blocks(self, indices: range) -> RowSum:
        sample = copy.copy(self)
        sample._blocks = [self._blocks[i] for i in indices]
        sample._scale = row_count(self._rows.data) / (len(indices) * len(self._block.problem.weights))
        sample.forget_measurements()
        return sample

    def sum_block(self, index: int, x: np.ndarray) -> float:
        """Return what one block adds to the value at `x`."""
        sample = self.on_blocks(range(index, index + 1))
        return float(sample.values(x)[0]) / sample._scale

    def sum_consecutive_blocks(self, x: np.ndarray) -> float:
        """Return the value at `x` from blocks that keep the order of the rows."""
        return _sum_in_order(self._block, self._rows, x)

    def _run_mode(
        self, mode: DifferentiationMode, x: np.ndarray, *arrays: np.ndarray
    ) -> tuple[Array | None, Array | None] | None:
        """Evaluate a `mode` of differentiation on each block, and return the sums of the values and of the products.

        The products are those of the derivatives at `x` with `arrays`. A sum is None if the mode does not compute it,
        and the whole result is None if the function does not support the mode.
        """
        values = products = None

        # JAX runs asynchronously, so starting a group of blocks before reading any result saves waiting.
        for first in range(0, len(self._blocks), _BLOCKS_IN_FLIGHT):
            group = self._blocks[first : first + _BLOCKS_IN_FLIGHT]
            results = [self._block.run_on_data(data, mode, x, *arrays) for data in group]
            for result in results:
                if result is None:
                    self._missing_modes.add(mode)
                    return None
                block_values, block_products = result
                values = self._add(values, block_values)
                products = self._add(products, block_products)

        # The sums are NumPy arrays in float64, which the callers read like JAX arrays.
        return cast("Array | None", values), cast("Array | None", products)

    def _add(self, total: np.ndarray | None, term: Array | None) -> np.ndarray | None:
        if term is None:
            return None
        scaled_term = self._scale * np.asarray(term, np.float64)
        return scaled_term if total is None else total + scaled_term

    @property
    def _max_block_size(self) -> int:
        return self._block._max_block_size

    @property
    def _repays_linearization(self) -> bool:
        return False  # It would store the intermediate arrays of all rows.


def split_into_blocks(whole: Compiled, declared: Problem, x: PyTree, rebuild: _Rebuild) -> Compiled:
    """Return the objective `whole` as a `RowSum` if it has many rows that are independent, and otherwise as it is.

    The rows are shuffled and cut into blocks. They count as independent, until the final point is tested, if two
    blocks add up to their union. `declared` is the problem as the user gave it, `x` is the initial point, and `rebuild`
    converts a point to the form that the user's loss takes.
    """
    try:
        rows = _find_rows(declared, whole.problem, x, rebuild)
        if rows is None:
            return whole
        block_size = _choose_block_size(rows, x, whole.n)
        if not block_size:
            return whole
        order = np.random.default_rng(0).permutation(row_count(rows.data))
        block_problem = rows.trace(_take(rows.data, order[:block_size]))
        union_problem = rows.trace(_take(rows.data, order[: 2 * block_size]))
    except InputError:  # The loss needs all rows, for example because it captures an array of that length.
        return whole
    if not _has_same_arithmetic(block_problem, rows.problem):
        return whole
    row_sum = _build_row_sum(whole, block_problem, rows, order, block_size, x)

    # The union has its rows in their original order, so that a loss which couples neighboring rows fails the test.
    union_indices = np.sort(order[: 2 * block_size])
    union_block = _make_block(union_problem, rows, union_indices, 2 * block_size, whole.dtype)
    union = _compile_block(whole, union_block, x)
    test_point = whole.draw_nearby_point(Flattener(x).flatten(x).astype(np.float64))
    return row_sum if _adds_up(row_sum, union, test_point) else whole


def sum_consecutive_batches(function: Compiled, template: PyTree, x: np.ndarray) -> float:
    """Return the value at `x` of an objective with a batch size, from batches that keep the order of the rows."""
    if isinstance(function, RowSum):
        return function.sum_consecutive_blocks(x)
    risk = function.problem
    rows = _Rows(risk, risk.data, weight=1 / risk.size, trace=lambda data: _with_rows(risk, data))
    indices = np.arange(risk.batch_size * (risk.rows_per_block(template) // risk.batch_size))
    block = _make_block(rows.trace(_take(risk.data, indices)), rows, indices, len(indices), function.dtype)
    return _sum_in_order(_compile_block(function, block, template), rows, x)


def _sum_in_order(block_function: Compiled, rows: _Rows, x: np.ndarray) -> float:
    """Add up the function of one block over consecutive `rows`, of which one block is copied at a time."""
    problem, _, weights = block_function.problem_on_device
    size = len(weights)
    num_rows = row_count(rows.data)
    total = 0.0
    for first in range(0, num_rows, size):
        block = _make_block(problem, rows, np.arange(first, min(first + size, num_rows)), size, block_function.dtype)
        total += block_function.with_data(block).values_without_derivatives(x)[0]
    return total


def _build_row_sum(
    whole: Compiled, block_problem: Problem, rows: _Rows, order: np.ndarray, block_size: int, x: PyTree
) -> RowSum:
    """Cut the `rows`, in this `order`, into blocks that all run the compiled program of the first one.

    `whole` is the objective on all rows, and `block_problem` is the problem traced at `x` for `block_size` rows.
    """
    first_block = _make_block(block_problem, rows, order[:block_size], block_size, whole.dtype)
    block_function = _compile_block(whole, first_block, x)

    # The program takes the problem's own arrays, which all blocks share, and then a block's rows and weights.
    problem_arrays, _ = StaticPart.split(block_problem)
    shared_arrays = block_function.data[: len(problem_arrays)]
    arrays_by_block = []
    for first in range(0, len(order), block_size):
        block = _make_block(block_problem, rows, order[first : first + block_size], block_size, whole.dtype)
        block_arrays = jax.device_put(jax.tree.leaves((block.rows, block.weights)))
        arrays_by_block.append(shared_arrays + block_arrays)
    return RowSum(whole, block_function, arrays_by_block, rows)


def _make_block(problem: Problem, rows: _Rows, indices: np.ndarray, size: int, dtype: np.dtype) -> _Block:
    """Return the block of the rows at `indices`. If these are fewer than `size`, repeats with the weight 0 fill it."""
    weights = np.where(np.arange(size) < len(indices), rows.weight, 0).astype(dtype)
    return _Block(problem, _take(rows.data, np.resize(indices, size)), weights)


def _compile_block(whole: Compiled, block: _Block, x: PyTree) -> Compiled:
    """Return the weighted loss of a `block`, as a function of the same variables as `whole`."""
    function = whole.derive_function(_weighted_loss, block, size=1, template=x)
    function.is_scalar = True
    return function


class _Rows(NamedTuple):
    """The rows of a traced `problem`: their `data`, the `weight` of each, and a function that traces some of them."""

    problem: Problem
    data: PyTree
    weight: float
    trace: Callable[[PyTree], Problem]


def _find_rows(declared: Problem, traced: Problem, x: PyTree, rebuild: _Rebuild) -> _Rows | None:
    """Return the rows of data over which the objective is a plain sum, or None if it is no such sum.

    `declared` is the problem as the user gave it, and `traced` is the same problem after tracing at the point `x`.
    `rebuild` converts a point to the form that the user's loss takes.
    """
    if isinstance(declared, Residuals) and isinstance(traced, Residuals):
        return _find_rows_of_fit(declared, traced, x, rebuild)

    # A `Sharded` problem can pool the rows of its workers. It is recognized by that method, to avoid importing it.
    pool_rows = getattr(traced, "_pool_rows", None)
    pooled_problem = None if pool_rows is None else pool_rows()
    if pooled_problem is not None:
        declared, rebuild = pooled_problem, lambda x: x  # Its loss converts the point itself.
        traced = trace_problem(declared, x, rebuild)

    if not (isinstance(declared, EmpiricalRisk) and isinstance(traced, EmpiricalRisk)):
        return None

    # A subclass with its own value or derivatives may be more than the mean of its rows' losses.
    overrides_oracle = any(getattr(type(traced), name) is not getattr(EmpiricalRisk, name) for name in _ORACLES)
    if overrides_oracle or (isinstance(traced, TracedFiniteSum) and traced.returns_mean):
        return None

    def trace(rows: PyTree) -> Problem:
        return trace_problem(_with_rows(declared, rows), x, rebuild)

    return _Rows(traced, traced.data, weight=1 / traced.size, trace=trace)


def _find_rows_of_fit(declared: Residuals, traced: Residuals, x: PyTree, rebuild: _Rebuild) -> _Rows | None:
    """Return the data points of a least-squares fit as rows, or None if the fit cannot be split by points.

    `declared` is the fit as the user gave it, and `traced` is the same fit after tracing at the point `x`.
    """
    is_subclass = type(declared) is not Residuals
    has_correlated_errors = traced.whitener is not None
    has_missing_targets = traced.observed_indices is not None
    has_input_errors = traced.sigma_x is not None
    if is_subclass or has_correlated_errors or has_missing_targets or has_input_errors:
        return None
    if traced.targets is None or np.ndim(traced.targets) == 0:
        return None
    num_residuals = jax.eval_shape(traced.residuals, x).size
    if num_residuals != np.size(traced.targets):  # For example, a complex target has two real residuals.
        return None

    data: dict[str, PyTree] = {"inputs": traced.inputs, "targets": traced.targets}
    if traced.sigma is not None and np.ndim(traced.sigma) > 0:
        data["sigma"] = traced.sigma
    num_points = np.shape(traced.targets)[0]
    has_row_per_point = all(np.shape(leaf)[:1] == (num_points,) for leaf in jax.tree.leaves(data))
    if not has_row_per_point:
        return None

    def trace(rows: PyTree) -> Problem:
        return declared.replaced(**rows, is_integer_input=()).of_arrays(x, rebuild)

    return _Rows(traced, data, weight=1.0, trace=trace)


def _choose_block_size(rows: _Rows, x: PyTree, n: int) -> int | None:
    """Return the number of rows in a block, or None if the data are too few to divide, or lie on several devices."""
    num_rows = row_count(rows.data)
    if num_rows < MIN_ROWS or any(map(is_sharded, jax.tree.leaves(rows.data))):
        return None

    # Each block has a gradient of its own, which must not cost more than the rows do.
    size = ROWS_PER_BLOCK * math.ceil(n / ROWS_PER_BLOCK)
    if isinstance(rows.problem, EmpiricalRisk) and (batch_size := rows.problem.batch_size):
        size = min(batch_size * math.ceil(size / batch_size), rows.problem.rows_per_block(x))
    return size if 2 * size <= num_rows else None


def _take(data: PyTree, indices: np.ndarray) -> PyTree:
    """Copy some rows to the host. Of a sharded array, no other rows leave their devices."""

    def take(array: Array) -> np.ndarray:
        return np.asarray(gather_full_array(array[indices])) if is_sharded(array) else np.asarray(array)[indices]

    return jax.tree.map(take, data)


def _with_rows(problem: EmpiricalRisk, rows: PyTree) -> EmpiricalRisk:
    return eqx.tree_at(lambda risk: risk.data, problem, rows)


def _weighted_loss(block: _Block, x: PyTree) -> Float[Array, " 1"]:
    return jnp.vdot(block.weights, _compute_losses(block.problem, block.rows, x))[None]


def _compute_losses(problem: Problem, rows: PyTree, x: PyTree) -> Float[Array, " rows"]:
    """Return the loss of each row of data.

    In a fit with residuals r, that is ½ Σ r², or ½ Σ s² ρ(r² / s²) for a robust loss ρ with the scale s. Otherwise it
    is the user's loss, which gets one batch at a time if it has a batch size.
    """
    if isinstance(problem, Residuals):
        squares = problem.replaced(**rows).residuals(x).reshape(row_count(rows), -1) ** 2
        if problem.is_robust:
            squares = problem.loss_scale**2 * LOSSES[problem.loss](squares / problem.loss_scale**2)
        return squares.sum(axis=1) / 2

    assert isinstance(problem, EmpiricalRisk)
    batch_size = problem.batch_size
    if batch_size in (None, row_count(rows)):
        return problem.losses(x, rows)
    batches = jax.tree.map(lambda array: array.reshape(-1, batch_size, *array.shape[1:]), rows)
    return optimized_for_cpu(jax.lax.map)(lambda batch: problem.losses(x, batch), batches).ravel()


def _has_same_arithmetic(part: Problem, whole: Problem) -> bool:
    """Return False if the traces of a loss show that it computes with the number of its rows."""
    if isinstance(part, TracedFiniteSum) and isinstance(whole, TracedFiniteSum):
        return has_same_arithmetic(part.programs[part.size].jaxpr, whole.programs[whole.size].jaxpr)
    if isinstance(part, Residuals) and isinstance(whole, Residuals):
        return has_same_arithmetic(part.model.jaxpr, whole.model.jaxpr)  # pyright: ignore[reportFunctionMemberAccess]
    return True


def _adds_up(row_sum: RowSum, union: Compiled, x: np.ndarray) -> bool:
    """Return whether the losses of the first two blocks add up to that of their `union` at the point `x`."""
    with np.errstate(all="ignore"):
        sums = np.array([row_sum.sum_block(index, x) for index in range(2)])
    program = shared_derivative(union.signature, value_mode, 0, QuickCompileJit)
    result = program(union.data, x.astype(union.dtype))
    assert result is not None
    error = abs(float(np.asarray(result[0])[0]) - sums.sum())
    return bool(error <= SUM_ERROR_IN_EPSILONS * np.finfo(union.dtype).eps * np.abs(sums).sum())
