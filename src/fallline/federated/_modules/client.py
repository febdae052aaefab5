"""What the rules of the methods see of a module's clients: the operations of `Clients` and of `Client`."""

from __future__ import annotations

import functools
import itertools
import math
import zlib
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays._keys import draw_random_bits, numpy_seed_from_key
from ...core.errors import InputError
from ...core.models.tensors import Tensor, as_array, import_torch
from ...core.tracing.layer_inputs import Layer
from ...distributed.workers import Workers
from .._local_optimizer import OptimizerFactory
from ..clients import take_rows
from .buffers import BufferChanges
from .data import MAX_SAMPLE_BATCHES, ArrayData, LoaderData
from .local_steps import LocalDescent
from .loss import ModuleLoss, Weights, count_rows, is_unlabeled


class ModuleBatch(NamedTuple):
    """A batch on the device, and the seed of its dropout."""

    rows: PyTree
    seed: int


class ModuleClients:
    """What all parties know of the clients. `layers` is empty unless the method needs them.

    `largest` is the largest number of rows among the clients whose data are on this machine.
    """

    def __init__(
        self, loss: ModuleLoss, largest: int, weights: np.ndarray, batch_size: int | None, layers: list[Layer]
    ):
        self.loss = loss
        self.workers = Workers(len(weights))
        self.largest = largest
        self.weights = weights
        self.batch_size = batch_size
        self.layers = layers

    def local_losses(self, x: Weights, rows: PyTree) -> Tensor:
        """Compute the losses without dropout. They can be differentiated with respect to the rows."""
        return self.loss.losses(x, rows, "records")


class ModuleClient:
    """One client during one task; see `distributed.client.Client`."""

    def __init__(self, problem: ModuleClients, data: ArrayData | LoaderData, number: int, round_: int):
        self.problem = problem
        self.loss = problem.loss
        self.data = data
        self.number = number
        self.round = round_
        self._recent_batches: dict[int, PyTree] = {}  # a loader's batches for the first step and the present one
        self._is_unlabeled = False  # the batch of the last gradient
        self.changed_buffers: BufferChanges = {}  # after its task

    @property
    def size(self) -> int:
        return self.data.size

    def count_steps(self, epochs: float, max_steps: int) -> int:
        """Count the batches of so many epochs. A number that is whole but for rounding is not rounded up."""
        if not self.data.batches_per_pass:
            raise InputError("epochs", got=epochs, expected="a method with local_steps, since a loader has no length")
        return max(1, math.ceil(epochs * self.data.batches_per_pass - 1e-3))

    def batches(
        self, steps: int, key: Array, order: PyTree = None, first: PyTree = None
    ) -> Callable[[int], ModuleBatch]:
        """Return a function from the number of a local step to its batch.

        A loader gives its next batches. Rows of arrays are drawn as for a model of JAX: with `order` and `first`, step
        k draws from the first `first[k]` examples in that order.
        """
        seed = numpy_seed_from_key(key)
        if isinstance(self.data, LoaderData):
            read_rows = functools.partial(self._take_batch, self.data)
        else:
            read_rows = self._make_sampler(self.data, steps, key, order, first)

        def batch_at(k: int) -> ModuleBatch:
            dropout_seed = zlib.crc32(f"{seed} {k}".encode())
            return ModuleBatch(self.loss.to_device(read_rows(k)), dropout_seed)

        return batch_at

    def _make_sampler(
        self, data: ArrayData, steps: int, key: Array, order: PyTree, first: PyTree
    ) -> Callable[[int], PyTree]:
        """Return the function that draws the rows of step k from arrays, with replacement."""
        available = np.broadcast_to(data.size if first is None else np.asarray(first), steps)
        batch_size = self.problem.batch_size
        random_bits = None if batch_size is None else np.asarray(draw_random_bits(key, (steps, batch_size)))

        def draw_rows(k: int) -> PyTree:
            indices = np.arange(available[k]) if random_bits is None else random_bits[k] % available[k]
            if order is not None:
                indices = np.asarray(order)[indices]
            return take_rows(data.rows, indices)

        return draw_rows

    def _take_batch(self, data: LoaderData, k: int) -> PyTree:
        """Return a loader's batch for step k. That of step 0 is kept too, since a method may ask again."""
        if k not in self._recent_batches:
            batch = data.take_batch()
            self._recent_batches = {0: self._recent_batches.get(0, batch), k: batch}
        return self._recent_batches[k]

    def descend(
        self,
        direction: Callable[[PyTree, int, None], tuple[Tensor, PyTree]],
        start: PyTree,
        optimizer: OptimizerFactory,
        step_size: float,
        steps: int,
        key: Array,
    ) -> tuple[PyTree, float]:
        """Take local steps from `start`, and return the last point and the mean value of the batches that have labels.

        The steps get no keys: the generators of PyTorch, NumPy and Python are seeded instead.
        """
        unused_gradients = {id(zeros) for zeros in self.loss.unused_gradients.values()}
        descent = LocalDescent(start, optimizer, step_size, unused_gradients)
        self.loss.seed_all(numpy_seed_from_key(key) % 2**32)
        values = []
        for k in range(steps):
            value = descent.step(lambda k=k: direction(descent.y, k, None))
            if not self._is_unlabeled:
                values.append(value)
        mean_value = float(sum(values)) / len(values) if values else math.nan
        return descent.y, mean_value

    def gradient(self, x: Weights, batch: ModuleBatch) -> tuple[Tensor, Weights]:
        value, gradient = self.loss.gradient(x, batch.rows, "training", batch.seed)
        self._is_unlabeled = is_unlabeled(value, gradient)
        return value, gradient

    def batch_value(self, x: Weights, batch: ModuleBatch) -> float:
        return self.loss.labeled_value(x, batch.rows, "training", batch.seed) or 0.0

    def value(self, x: Weights) -> float:
        """Compute the mean loss of the client's rows, or of its loader's sample."""
        batches = self.data.read_all() if isinstance(self.data, ArrayData) else self.data.sample(MAX_SAMPLE_BATCHES)
        return self.loss.mean_value(x, batches, "records")

    def losses(self, x: Weights) -> np.ndarray:
        """Compute the loss of each of the client's rows at the weights x, padded with zeros to the largest client's
        size.

        The mode "records" has no dropout, and normalizes by the statistics of each batch. The mode "testing" normalizes
        by given running statistics.
        """
        assert isinstance(self.data, ArrayData)
        rows = self.data.rows
        all_losses = np.zeros(self.problem.largest, arrays.real_dtype(x))
        for indices in self.data.batch_indices():
            batch = take_rows(rows, indices)
            with import_torch().no_grad():
                losses = as_array(self.loss.losses(x, self.loss.to_device(batch), "records", 0))

            # If the user's loss returns only the batch's mean, call it for each row alone, with the batch's statistics.
            if len(losses) != len(indices):
                statistics = self.loss.estimate_statistics(x, [batch]) if self.loss.statistics else None
                losses = [self.loss.mean_value(x, [take_rows(rows, [i])], "testing", statistics) for i in indices]
            all_losses[indices] = losses
        return all_losses

    def layer_gradient(self, x: Weights, layer: Layer, batch: ModuleBatch | None = None) -> Tensor:
        """Compute the gradient of the mean loss in one layer, as a matrix with the bias as its last row.

        It is that of the given batch in training mode, or else that of all the client's data without dropout.
        """
        # The layer refers to its weights and its bias by their positions among the module's parameters.
        parameter_names = [name for i, name in enumerate(self.loss.parameters) if i in (layer.weights, layer.bias)]
        if batch is not None:
            _, gradient = self.loss.gradient(x, batch.rows, "training", batch.seed, only=parameter_names)
            return layer.matrix(gradient)

        weighted_sum = 0
        row_count = 0
        for rows in map(self.loss.to_device, self.data.read_all()):
            _, gradient = self.loss.gradient(x, rows, "records", 0, only=parameter_names)
            weighted_sum = weighted_sum + count_rows(rows) * layer.matrix(gradient)
            row_count += count_rows(rows)
        return weighted_sum / row_count

    def sum_layer_inputs(self, x: Weights, add: Callable[..., PyTree], sums: list[PyTree]) -> tuple[PyTree, int]:
        """Accumulate sums over the inputs of each layer on all the client's data. Return them and the number of rows.

        `add(sums, layer, inputs, inputs_per_row, draw)` adds some inputs to the sums of one layer, and `draw` is a new
        number in each call. If the model uses a layer several times, all uses count.
        """
        from .layers import collect_inputs  # it loads the package `networks`

        sums = list(sums)
        draws = itertools.count()
        row_count = 0
        for batch in self.data.read_all():
            # Each use of a layer is a pair: its inputs as an iterator of matrices, and their total number of rows.
            uses_by_layer = collect_inputs(self.loss, x, batch)
            row_count += count_rows(batch)
            for index, layer in enumerate(self.problem.layers):
                uses = uses_by_layer.pop(layer, [])  # removed, so that their memory is freed
                inputs_per_row = sum(input_count for _, input_count in uses) / count_rows(batch)
                for pieces, _ in uses:
                    for inputs in pieces:
                        sums[index] = add(sums[index], index, inputs, inputs_per_row, next(draws))
        return sums, row_count


class IdleClient(ModuleClient):
    """A client without data, which takes no steps. Its reply to a task has the form of any other one."""

    def __init__(self, problem: ModuleClients):
        super().__init__(
            problem, ArrayData(np.zeros(1), batch_size=None, name=""), int(np.argmax(problem.weights)), round_=0
        )

    def descend(self, direction: PyTree, start: PyTree, *_: PyTree, **__: PyTree) -> tuple[PyTree, float]:
        return start, 0.0

    def batch_value(self, x: Weights, batch: ModuleBatch) -> float:
        return 0.0

    def value(self, x: Weights) -> float:
        return 0.0

    def losses(self, x: Weights) -> np.ndarray:
        return np.zeros(self.problem.largest, arrays.real_dtype(x))

    def sum_layer_inputs(self, x: Weights, add: Callable[..., PyTree], sums: list[PyTree]) -> tuple[PyTree, int]:
        return sums, 1
