"""`PassFunction`: an objective whose rows are read again for each value, from a `Stream` or in PyTorch.

No program of all rows exists, so neither sparsity nor kinks can be read from one. The solver and the certificate see
only values, gradients and products with the Hessian. One pass gives the products with many vectors.
"""

import dataclasses
import functools
from collections.abc import Callable, Hashable, Iterator

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.arrays._generic_points import perturb
from ...core.models._torch_blocks import RowBlocks
from ...core.models._torch_row_mean import RowMeanProblem
from ...core.objectives._passes import StreamPasses
from ...core.objectives.binding import check_against_plain_call, trace_problem
from ...core.objectives.host_functions import Flattener
from ...core.objectives.problem import Objective, Problem
from ...core.objectives.stream import Stream, make_batch_converter
from ...core.tracing._derivative_work import DerivativeWork
from ...core.tracing._widening import call_as_user, is_widening
from .compiled import Compiled
from .differences import Numerical
from .problem import Variables
from .route import HessianCost

__all__ = ["PassFunction", "read_in_passes"]

_UNIT_WEIGHT = np.ones(1)


class PassFunction(Numerical):
    """The mean loss of `rows`, which is computed in the precision `dtype`. Each call of `rows` is one pass."""

    def __init__(self, rows: _TorchRows | _StreamRows, lower: np.ndarray, upper: np.ndarray, dtype: np.dtype):
        self._rows = rows
        self._dtype = dtype
        self._last_value = b"", np.nan  # the point of the last gradient, and the value that came with it
        super().__init__(
            self._compute_value,
            lower,
            upper,
            jacobian=self._compute_gradient,
            product=lambda x, weights, v: self.block_products(x, weights, v[None])[0],
            is_scalar=True,
        )

    @staticmethod
    def of_torch(problem: RowMeanProblem, x: PyTree, lower: np.ndarray, upper: np.ndarray) -> PassFunction:
        """Return the objective of a problem in PyTorch, for flat points like `x`."""
        return PassFunction(_TorchRows(problem, Flattener(x)), lower, upper, problem.model.dtype)

    @property
    def in_torch(self) -> RowMeanProblem | None:
        """The problem, if PyTorch computes it."""
        return self._rows.problem if isinstance(self._rows, _TorchRows) else None

    def _compute_value(self, x: np.ndarray) -> np.ndarray:
        point_bytes, value = self._last_value
        return np.array([value if point_bytes == x.tobytes() else self._rows.value(x)], self._dtype)

    def _compute_gradient(self, x: np.ndarray) -> np.ndarray:
        value, gradient = self._rows.value_and_gradient(x)
        self._last_value = x.tobytes(), value
        return np.asarray(gradient, np.float64)[None]

    @property
    def derivatives(self) -> tuple[str, ...]:
        return ("autograd" if isinstance(self._rows, _TorchRows) else "automatic differentiation",)

    @property
    def gains_from_blocks(self) -> bool:
        return True

    def block_products(self, x: np.ndarray, weights: np.ndarray, rows: np.ndarray) -> np.ndarray:
        self.num_products += len(rows)
        return weights[0] * np.asarray(self._rows.products(x, rows), np.float64)

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> np.ndarray:
        columns = np.eye(len(x)) if basis is None else basis
        products = self.block_products(x, weights, columns.T) if columns.size else columns.T
        matrix = products if basis is None else products @ basis
        return (matrix + matrix.T) / 2

    def measure_nondeterminism(self, x: np.ndarray) -> float:
        return 0.0  # A random loss was refused, and another order of the rows changes only the rounding.

    @property
    def num_blocks(self) -> int:
        if self.in_torch is None:
            return 1
        model = self.in_torch.model
        return model.blocks.num_blocks if isinstance(model.blocks, RowBlocks) and model.ranks is None else 1

    def on_blocks(self, indices: range) -> PassFunction:
        assert isinstance(self._rows, _TorchRows)
        return PassFunction(self._rows.on_blocks(indices), self.lower, self.upper, self._dtype)


def read_in_passes(problem: Stream | RowMeanProblem, variables: Variables) -> tuple[PassFunction, HessianCost]:
    """Return an objective that makes one pass over the problem's data for each value, and the cost of its Hessian."""
    x, lower, upper = variables.template, variables.lower, variables.upper
    n = len(lower)
    dtype = np.dtype(trees.real_dtype(x))
    if isinstance(problem, RowMeanProblem):
        problem.check(x)
        function = PassFunction.of_torch(problem, x, lower, upper)
        return function, HessianCost(problem.estimate_work(), n, is_batched=False)

    rows = _StreamRows(problem, x, variables.rebuild, lower, upper)
    function = PassFunction(rows, lower, upper, dtype)

    # A first pass traces, checks and counts the batches.
    for _ in rows.iterate_batches():
        pass

    # A second pass detects a stream that changes, even if no step follows. The solver needs its gradient anyway.
    function.jacobian(variables.flat_start)
    function.is_smooth = rows.is_smooth
    return function, HessianCost(rows.work, n)


class _TorchRows:
    """The rows of a problem in PyTorch. `flattener` converts between its points and flat vectors."""

    def __init__(self, problem: RowMeanProblem, flattener: Flattener):
        self.problem = problem
        self._flattener = flattener

    def on_blocks(self, indices: range) -> _TorchRows:
        blocks = self.problem.model.blocks
        assert isinstance(blocks, RowBlocks)
        return _TorchRows(self.problem.with_blocks(dataclasses.replace(blocks, selected=indices)), self._flattener)

    def value(self, x: np.ndarray) -> float:
        return float(self.problem.functions.value(self._flattener.unflatten(x)))

    def value_and_gradient(self, x: np.ndarray) -> tuple[float, np.ndarray]:
        gradient = self.problem.functions.call_by_name("gradient", self._flattener.unflatten(x))
        return self.value(x), self._flattener.flatten(gradient)  # The problem remembers the value of a gradient.

    def products(self, x: np.ndarray, vectors: np.ndarray) -> np.ndarray:
        products = self.problem.multiply_all(self._flattener.unflatten(x), map(self._flattener.unflatten, vectors))
        return np.array([self._flattener.flatten(product) for product in products])


class _StreamRows:
    """The batches of a stream with a loss in JAX, which is compiled once for each shape of a batch."""

    def __init__(
        self, stream: Stream, x: PyTree, rebuild: Callable[[PyTree], PyTree], lower: np.ndarray, upper: np.ndarray
    ):
        def probe(batch: PyTree) -> Array:
            point = jax.tree.map(perturb, x)
            return call_as_user(lambda x: stream.loss(rebuild(jax.device_put(x)), jax.device_put(batch)), point)

        self.passes = StreamPasses(stream, make_batch_converter(stream, x, rebuild), probe)
        self.is_smooth = True
        self._loss = stream.loss
        self._mean_loss = _average_losses(stream.loss)
        self._template = x
        self._rebuild = rebuild
        self._bounds = lower, upper
        self._functions: dict[Hashable, Compiled] = {}
        self._loss_shapes: dict[Hashable, tuple[int, ...]] = {}
        self._batches_per_shape: dict[Hashable, int] = {}  # in the last pass

    @property
    def work(self) -> DerivativeWork:
        """The work of the last pass."""
        works = [(self._functions[shape].work, count) for shape, count in self._batches_per_shape.items()]
        first_work, _ = works[0]
        return first_work._replace(
            evaluation=sum(count * work.evaluation for work, count in works),
            tangent=sum(count * work.tangent for work, count in works),
        )

    def value(self, x: np.ndarray) -> float:
        return self.value_and_gradient(x)[0]  # A second program would round differently, and save little.

    def value_and_gradient(self, x: np.ndarray) -> tuple[float, np.ndarray]:
        mean = self._average(lambda function: np.append(function.jacobian(x)[0], function.values(x)))
        return float(mean[-1]), mean[:-1]

    def products(self, x: np.ndarray, vectors: np.ndarray) -> np.ndarray:
        return self._average(lambda function: function.block_products(x, _UNIT_WEIGHT, vectors))

    def _average(self, compute_mean: Callable[[Compiled], np.ndarray]) -> np.ndarray:
        """Return the mean of an array over all rows, given its mean for the function of one batch."""
        total = np.zeros(())
        num_rows = 0
        for function, batch_rows in self.iterate_batches():
            total = total + batch_rows * compute_mean(function)
            num_rows += batch_rows
        return total / num_rows

    def iterate_batches(self) -> Iterator[tuple[Compiled, int]]:
        """Yield the mean loss of each batch as a function, with the number of its rows."""
        self._batches_per_shape = {}
        for batch in self.passes:
            arrays, structure = jax.tree.flatten(batch)
            shape = structure, trees.shapes_and_dtypes(arrays)
            if shape not in self._functions:
                self._functions[shape] = self._compile(batch)
                self._loss_shapes[shape] = self._find_loss_shape(batch)
            self._batches_per_shape[shape] = self._batches_per_shape.get(shape, 0) + 1
            function = self._functions[shape]
            num_rows = self.passes.count_current_rows(self._loss_shapes[shape])
            yield function.with_data((function.problem[0], arrays)), num_rows

    def _find_loss_shape(self, batch: PyTree) -> tuple[int, ...]:
        def compute_losses(x: PyTree, rows: PyTree) -> Array:
            return self._loss(self._rebuild(x), rows)

        return call_as_user(lambda x: eqx.filter_eval_shape(compute_losses, x, batch), self._template).shape

    def _compile(self, batch: PyTree) -> Compiled:
        declared = Objective(self._mean_loss, (batch,))
        traced = trace_problem(declared, self._template, self._rebuild)
        self.is_smooth &= not traced.kinks(self._template)
        if not self._functions and not is_widening():
            check_against_plain_call(declared, traced, self._template, self._rebuild)
        data = _with_batch(traced, []), jax.tree.leaves(batch)
        return Compiled(_mean_loss_of_batch, data, self._template, 1, *self._bounds, is_scalar=True)


def _average_losses(loss: Callable[[PyTree, PyTree], Array]) -> Callable[[PyTree, PyTree], Array]:
    @functools.wraps(loss)  # Messages name the user's function, and the checks of its code find it.
    def mean_loss(x: PyTree, batch: PyTree) -> Array:
        return jnp.mean(loss(x, batch))

    return mean_loss


def _with_batch(traced: Problem, arrays: list[Array]) -> Problem:
    return eqx.tree_at(lambda problem: problem.args, traced, arrays)


def _mean_loss_of_batch(problem_and_batch: tuple[Problem, list[Array]], x: PyTree) -> Float[Array, " 1"]:
    return _with_batch(*problem_and_batch).value(x)[None]
