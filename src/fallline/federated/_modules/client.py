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
from ...core.arrays.memory import is_oversized_batch
from ...core.errors import InputError
from ...core.models.tensors import Tensor, as_array, import_torch
from ...core.tracing.layer_inputs import Layer
from ...distributed.cluster.workers import Workers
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
        self.batch_size = None if is_oversized_batch(batch_size, largest) else batch_size
        self.layers = layers

    def local_losses(self, x: Weights, rows: PyTree) -> Tensor:
        """Compute the losses without dropout. They can be differentiated with respect to the rows."""
        return self.loss.losses(x, rows, "records")


class ModuleClient:
    """One client during one task; see `distributed.protocol.client.Client`."""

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
        """Return a function that gives the batch of local step k, for k = 0, …, `steps` − 1.

        A client with a data loader takes the loader's next batch. A client with arrays draws rows at random.

        **Arguments:**
        - `order`: an optional permutation of the client's rows.
        - `first`: an optional count for each step. Step k then draws only from the first `first[k]` rows of `order`.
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
        """Return a function that draws the batch of local step k from the client's arrays.

        Step k draws with replacement from the first `first[k]` rows of the permutation `order`. If `first` is None,
        all rows are available. If `order` is None, the rows keep their stored order. Without a batch size, a step
        takes all available rows.
        """
        available = np.broadcast_to(data.size if first is None else np.asarray(first), steps)
        batch_size = self.problem.batch_size
        random_bits = None if batch_size is None else np.asarray(draw_random_bits(key, (steps, batch_size)))

        def draw_rows(k: int) -> PyTree:
            positions = np.arange(available[k]) if random_bits is None else random_bits[k] % available[k]
            indices = positions if order is None else np.asarray(order)[positions]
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
        """Take local steps of an optimizer from the weights `start`.

        `direction(weights, k, None)` gives the loss and the gradient for step k. Its last argument would be a random
        key in JAX. Here `key` seeds the global generators of PyTorch, NumPy and Python instead.

        Return the final weights and the mean loss of the batches that have labels. Without such a batch, that is NaN.
        """
        # Parameters that the loss does not use get fixed zero tensors as gradients, which their ids identify.
        unused_gradient_ids = {id(zeros) for zeros in self.loss.unused_gradients.values()}
        descent = LocalDescent(start, optimizer, step_size, unused_gradient_ids)
        self.loss.seed_all(numpy_seed_from_key(key) % 2**32)

        def evaluate_at_current_weights(k: int) -> tuple[Tensor, PyTree]:
            return direction(descent.weights, k, None)

        losses = []
        for k in range(steps):
            batch_loss = descent.step(functools.partial(evaluate_at_current_weights, k))
            if self._is_unlabeled:  # The call of `direction` has set this flag if the batch has no labels.
                continue
            losses.append(batch_loss)
        mean_loss = float(sum(losses)) / len(losses) if losses else math.nan
        return descent.weights, mean_loss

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
        """Compute the loss of each of the client's rows at the weights x.

        The result is padded with zeros to the size of the largest client.
        """
        assert isinstance(self.data, ArrayData)
        rows = self.data.rows
        row_losses = np.zeros(self.problem.largest, arrays.real_dtype(x))
        for indices in self.data.batch_indices():
            batch = take_rows(rows, indices)

            # In the mode "records", dropout is off, and batch normalization uses the statistics of the batch.
            with import_torch().no_grad():
                batch_losses = as_array(self.loss.losses(x, self.loss.to_device(batch), mode="records", seed=0))

            # Usually the user's loss returns one value for each row.
            if len(batch_losses) == len(indices):
                row_losses[indices] = batch_losses
                continue

            # The user's loss has returned only the mean. So evaluate each row alone. If the module has batch
            # normalization, it still gets the statistics of the whole batch.
            batch_statistics = self.loss.estimate_statistics(x, [batch]) if self.loss.statistics else None
            for index in indices:
                single_row = take_rows(rows, [index])
                row_losses[index] = self.loss.mean_value(x, [single_row], mode="testing", statistics=batch_statistics)
        return row_losses

    def layer_gradient(self, x: Weights, layer: Layer, batch: ModuleBatch | None = None) -> Tensor:
        """Compute the gradient of the mean loss with respect to one layer's weights and bias.

        With a `batch`, the loss is that of the batch in training mode. Without one, the loss is that of all the
        client's data, with dropout switched off.

        Return the gradient as a matrix whose last row belongs to the bias.
        """
        parameter_indices = (layer.weights_index, layer.bias_index)
        parameter_names = [name for index, name in enumerate(self.loss.parameters) if index in parameter_indices]
        if batch is not None:
            _, gradient = self.loss.gradient(x, batch.rows, mode="training", seed=batch.seed, only=parameter_names)
            return layer.matrix(gradient)

        # Average over all batches. In the mode "records", dropout is off, and batch normalization uses each batch's
        # statistics.
        weighted_sum = 0
        row_count = 0
        for rows in map(self.loss.to_device, self.data.read_all()):
            _, gradient = self.loss.gradient(x, rows, mode="records", seed=0, only=parameter_names)
            weighted_sum = weighted_sum + count_rows(rows) * layer.matrix(gradient)
            row_count += count_rows(rows)
        return weighted_sum / row_count

    def sum_layer_inputs(self, x: Weights, add: Callable[..., PyTree], sums: list[PyTree]) -> tuple[PyTree, int]:
        """Run the model x on all the client's data, and accumulate sums over the inputs of each layer.

        **Arguments:**
        - `sums`: the initial sums, with one entry for each layer.
        - `add`: `add(layer_sums, layer_index, inputs, inputs_per_row, call_number)` returns the layer's sums with a
          matrix of inputs added. One row of data gives several inputs to a convolution or to a reused layer.
          `call_number` counts the calls of `add` over all layers, and can seed random numbers.

        Return the final sums and the number of rows of the data.
        """
        from .layers import collect_inputs  # it loads the package `networks`

        running_sums = list(sums)
        call_numbers = itertools.count()
        row_count = 0
        for batch in self.data.read_all():
            # The forward pass may call a layer several times. Each call gives a pair (input matrices, number of
            # inputs).
            calls_by_layer = collect_inputs(self.loss, x, batch)
            row_count += count_rows(batch)
            for layer_index, layer in enumerate(self.problem.layers):
                layer_calls = calls_by_layer.pop(layer, [])  # Removing the entry frees its memory.
                inputs_per_row = sum(input_count for _, input_count in layer_calls) / count_rows(batch)
                for input_matrix in itertools.chain.from_iterable(matrices for matrices, _ in layer_calls):
                    running_sums[layer_index] = add(
                        running_sums[layer_index], layer_index, input_matrix, inputs_per_row, next(call_numbers)
                    )
        return running_sums, row_count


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
