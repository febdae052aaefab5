"""The problem of many workers, each with its own data.

f(x) = 1/n Σ_i f_i(x),   f_i(x) = 1/N Σ_j loss(x, data_ij)
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple, SupportsIndex

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ...core.arrays import trees
from ...core.arrays._exact_integers import recall_unrounded, reduce_with_integers, remember_unrounded
from ...core.arrays.inputs import (
    as_floats,
    as_unrounded_arrays,
    round_to_run_precision,
    warn_if_cast_to_32_bits,
)
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError, check_count, check_finite_number, check_flag
from ...core.models.entry import bridge_fields
from ...core.models.stand_in import Bridged
from ...core.objectives import model_state
from ...core.objectives._row_blocks import (
    check_losses_or_mean,
    choose_block_size,
    choose_subsample_size,
    evenly_spread_rows,
    gradient_in_blocks,
    losses_in_blocks,
    require_rows,
    row_count,
)
from ...core.objectives._wide_integers import joining_words, recall_words
from ...core.objectives.problem import FiniteSum, Problem
from ...core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ...core.running.placement import take_rows_aligned
from ...parts._number_types import Count, Scalar
from .workers import Workers

__all__ = ["Batch", "Sharded", "shard"]

_DROPOUT_TAG = 0x64726F70  # "drop"; folded into the key of a batch, it gives an independent key for dropout
_STATISTICS_ROWS = 256  # of a batch for running statistics, where the problem has no batch size


class Batch(NamedTuple):
    """Rows of one worker's data, and their weights. These sum to 1; rows that only fill up the batch have 0.

    `key` is for dropout, which is off without one.
    """

    rows: PyTree
    weights: Float[Array, " rows"]
    key: Array | None = None


class Sharded(Problem):
    """The mean over all workers of each worker's mean loss.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`, or their mean unless the method needs single
      rows. It may take a `key` too, and the model may be in training mode; the result then has the workers' mean
      running statistics.
    - `data`: a pytree of arrays of shape (workers, examples, …): see `shard`.
    - `batch_size`: the number of examples that a worker draws for a gradient, uniformly with replacement; with None it
      uses all of its examples.
    - `mesh`: devices of one or several processes for the workers (`fallline.distributed.join`); None simulates them on
      one device.
    - `exact`: make results equal bit for bit, simulated or real; see `fallline.distributed.cluster.workers`.
    - `lower_bound`: a number that the objective never goes below.

    **Raises:** `InputError` for data without these two axes, and if the number of workers is not a multiple of the
    number of devices.
    """

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"minibatch", "workers"}
    pools: ClassVar[bool] = True
    _field_of_examples: ClassVar[str] = "data"

    loss: Callable[..., Array] = eqx.field(static=True)
    data: PyTree
    batch_size: int | None = eqx.field(static=True)
    workers: Workers
    declared_bound: Scalar | None
    rebuild: Any
    # The key for dropout and the statistics for testing; see `in_mode`.
    mode: tuple[Array | None, model_state.Statistics | None] | None = eqx.field(default=None, kw_only=True)

    def __init__(
        self,
        loss: Callable[..., Array],
        data: PyTree,
        batch_size: int | None = None,
        *,
        mesh: Mesh | None = None,
        exact: bool = False,
        lower_bound: float | None = None,
    ):
        """Check the arguments, and put each worker's data on its device.

        `exact` makes the results equal bit for bit on any number of devices. `lower_bound` is a known lower bound of
        the loss.
        """
        check_flag("exact", exact)
        if lower_bound is not None:
            check_finite_number("lower_bound", lower_bound)
        if not callable(loss):
            raise InputError(
                "loss", got=type(loss).__name__, expected="a callable loss(x, batch) -> per-example losses"
            )

        # All arrays must have the same two leading axes, (workers, examples). So all workers have equally many
        # examples.
        exact_data = as_unrounded_arrays(data)
        data = round_to_run_precision(exact_data)
        leading_shape = _common_leading_shape(data, axes=2)
        if leading_shape is None or 0 in leading_shape:
            expected = "arrays (workers, examples, …) that share both axes, of equal shards"
            raise InputError("data", got=_describe_leaves(data), expected=expected)
        worker_count, example_count = leading_shape
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
            if batch_size > example_count:
                raise InputError(
                    "batch_size", got=batch_size, expected=f"at most the examples of a worker, {example_count}"
                )
            batch_size = int(batch_size)
        self.loss = loss
        self.batch_size = batch_size
        self.declared_bound = lower_bound
        self.workers = Workers(worker_count, mesh, exact=exact)
        self.data = self.workers.put_on_devices(data)
        remember_unrounded(self.data, exact_data)

        # If the model is split into arrays and other parts, a copy of the problem stores here how to reassemble it.
        self.rebuild = None

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return reduce_with_integers(self) or super().__reduce_ex__(protocol)

    @property
    def random(self) -> bool:
        return self.batch_size is not None or self.draws

    @property
    def draws(self) -> bool:
        """Whether the loss itself is random in training, as with dropout."""
        return model_state.uses_randomness(self.loss, self.rebuild)

    @property
    def size(self) -> int:
        """The number of examples of one worker."""
        return np.shape(jax.tree.leaves(self.data)[0])[1]

    @property
    def sizes(self) -> Int[np.ndarray, " workers"]:
        """The number of examples of each worker."""
        return np.full(self.workers.count, self.size, np.int32)

    @property
    def largest(self) -> int:
        """The largest of `sizes`."""
        return self.size

    @property
    def weights(self) -> Float[np.ndarray, " workers"]:
        """The weight of each worker in the objective; they sum to 1."""
        return np.full(self.workers.count, 1 / self.workers.count, jax.dtypes.canonicalize_dtype(float))

    @property
    def prices(self) -> Mapping[str, float]:
        """The common prices, and those of a single worker's gradient on a batch and of its value on all its rows."""
        batch_fraction = (self.batch_size or self.size) / self.size
        return {
            **DEFAULT_ORACLE_COSTS,
            "local_gradient": batch_fraction / self.workers.count,
            "local_value": DEFAULT_ORACLE_COSTS["value"] / self.workers.count,
        }

    @property
    def lower_bound(self) -> Scalar | None:
        return self.declared_bound

    @property
    def label(self) -> str:
        return f"Sharded({getattr(self.loss, '__name__', type(self.loss).__name__)})"

    def _bridge_functions(self) -> Sharded:
        return bridge_fields(self._with_exact_numbers(includes_floats=False), "loss")

    def _with_exact_numbers(self, *, includes_floats: bool) -> Sharded:
        """Return the problem for a loss in PyTorch, which gets numbers beyond 32 bits as they were given."""
        rounded = getattr(self, self._field_of_examples)
        exact = recall_words(rounded, self.workers.put_on_devices, includes_floats=includes_floats)
        if jax.tree.structure(exact) == jax.tree.structure(rounded):
            return self
        problem = copy.copy(self)
        object.__setattr__(problem, self._field_of_examples, exact)
        object.__setattr__(problem, "loss", joining_words(self.loss))
        return problem

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Sharded:
        is_in_pytorch = isinstance(self.loss, Bridged) or getattr(self.loss, "is_in_pytorch", False)
        if not is_in_pytorch:
            warn_if_cast_to_32_bits(recall_unrounded(getattr(self, self._field_of_examples)))
        return eqx.tree_at(lambda p: p.rebuild, self, rebuild, is_leaf=lambda leaf: leaf is None)

    def in_mode(self, key: Array | None = None, statistics: model_state.Statistics | None = None) -> Sharded:
        """Return the problem in training mode with this dropout key, or in testing mode with these statistics."""
        uses_key = key is not None and self.draws
        if statistics is None and not uses_key:
            return self
        problem = copy.copy(self)
        object.__setattr__(problem, "mode", (key, statistics))  # the module is frozen
        return problem

    def size_of(self, own: PyTree) -> Count:
        """Return the number of examples of the worker whose entry of `data` is `own`."""
        return self.size

    def rows_of(self, own: PyTree, places: Int[Array, " rows"]) -> PyTree:
        """Return the examples with the indices `places` of the worker whose entry of `data` is `own`."""
        return jax.tree.map(lambda a: jnp.take(a, places, axis=0, mode="clip"), own)

    def all_of(self, own: PyTree) -> Batch:
        """Return all examples of a worker as one batch. The last is repeated with the weight 0 up to `largest` rows."""
        indices = jnp.arange(self.largest)
        size = self.size_of(own)
        rows = self.rows_of(own, jnp.minimum(indices, size - 1))
        return Batch(rows, weights=(indices < size) / jnp.asarray(size, float))

    def read_batches(self, own: PyTree, steps: int, key: Array) -> Batch | None:
        """Return a loader's stacked batches for so many local steps, or None if the workers draw rows."""
        return None

    def losses(self, x: PyTree, batch: PyTree) -> Float[Array, " rows"]:
        """Compute the loss of each row. Far more rows than a minibatch has are evaluated in blocks."""
        return require_rows(self._evaluate_in_blocks(x, batch), batch)

    def _losses_or_mean(self, x: PyTree, batch: PyTree) -> Array:
        """Compute `losses` for a caller that only averages them, so that a user's loss may return the mean itself."""
        has_own_losses = type(self).losses is not Sharded.losses
        return self.losses(x, batch) if has_own_losses else self._evaluate_in_blocks(x, batch)

    def _evaluate_in_blocks(self, x: PyTree, batch: PyTree) -> Array:
        return losses_in_blocks(lambda rows: self._block_losses(x, rows), batch, self.rows_per_block(x, batch))

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        return self._block_losses(x, jax.tree.map(lambda array: array.reshape(-1, *array.shape[2:]), self.data))

    def _pool_rows(self) -> FiniteSum | None:
        """Return the mean over the rows of all workers, or None if they are remote or may differ in weight."""
        if type(self) is not Sharded or self.workers.mesh is not None:
            return None
        rows = jax.tree.map(lambda array: np.reshape(array, (-1, *array.shape[2:])), self.data)
        return FiniteSum(lambda x, batch: self._block_losses(x, batch), rows, self.batch_size)

    def without_blocks(self) -> Sharded:
        """Return the problem whose `losses` take all rows at once, for code that reads layers off their trace."""
        problem = copy.copy(self)
        object.__setattr__(problem, "batch_size", None)  # the module is frozen
        return problem

    def rows_per_block(self, x: PyTree, rows: PyTree) -> int:
        """Return how many rows of a worker are evaluated at once. A batch with dropout is never divided."""
        dropout_key, _ = self.mode or (None, None)
        if self.batch_size is None or dropout_key is not None:
            return row_count(rows)
        return choose_block_size(rows, x, self.batch_size, num_parallel_blocks=self._max_concurrent_workers)

    @property
    def _max_concurrent_workers(self) -> int:
        """The largest number of workers whose losses are evaluated at the same time."""
        return self.workers.count

    def _block_losses(self, x: PyTree, batch: PyTree) -> Array:
        """Call the user's loss on rows that fit in memory, and check that it returns their losses or their mean."""
        key, statistics = self.mode or (None, None)
        is_testing = statistics is not None
        losses, _ = model_state.call_loss(self.loss, self.rebuild, x, batch, key, statistics, is_testing=is_testing)
        check_losses_or_mean(losses, row_count(batch))
        return losses

    def mean_loss(self, x: PyTree, batch: PyTree) -> Float[Array, ""]:
        """Compute the mean loss over the rows of a batch."""
        return jnp.mean(self._losses_or_mean(x, batch))

    def local_losses(self, x: PyTree, rows: PyTree) -> Float[Array, " rows"]:
        """Compute `losses` for a method that asks for values alone. This is the oracle `local_value`."""
        return self.losses(x, rows)

    def local_gradient(self, x: PyTree, batch: Batch) -> tuple[Float[Array, ""], PyTree]:
        """Compute the value and the gradient on a batch of one worker."""
        problem = self.in_mode(batch.key)
        value, gradient = jax.value_and_grad(lambda x: jnp.sum(batch.weights * problem.losses(x, batch.rows)))(x)
        return value.astype(trees.real_dtype(x)), jax.tree.map(jnp.conj, gradient)

    def ask(self, x: PyTree, own: PyTree, key: Array | None) -> tuple[Float[Array, ""], PyTree]:
        """Compute one worker's value and gradient on a sample of its data `own`, or on all if `key` is None.

        For complex leaves the gradient is the direction of steepest ascent, as in `Problem.value_and_gradient`.
        """
        if key is None:
            block = self.rows_per_block(x, own)
            if block < row_count(own):
                return gradient_in_blocks(self._losses_or_mean, x, own, block)
        value, gradient = jax.value_and_grad(self._sample_value)(x, own, key)
        return value, jax.tree.map(lambda g: jnp.conj(g) if jnp.iscomplexobj(g) else g, gradient)

    def _sample_value(self, x: PyTree, local_data: PyTree, key: Array | None) -> Float[Array, ""]:
        """Compute the mean loss on a random sample of a worker's data, or on all of them if `key` is None."""
        is_key_only_for_dropout = self.batch_size is None and self.draws
        if key is not None and not is_key_only_for_dropout:
            indices = jax.random.randint(key, (self.batch_size or self.size,), 0, self.size_of(local_data))
            local_data = self.rows_of(local_data, indices)
        return self.in_mode(self.dropout_key(key)).mean_loss(x, local_data)

    def can_pool(self, x: PyTree) -> bool:
        """Whether `ask_pooled` may stand for `ask` of each worker. A subclass may have its own, so it must opt in."""
        has_opted_in = vars(type(self)).get("pools", False)
        is_vectorized = self.workers.mesh is None and self.workers.can_vectorize(x)
        has_full_precision = all(jnp.finfo(a.dtype).bits >= 32 for a in jax.tree.leaves(x))  # as a sum of messages has
        return has_opted_in and self.batch_size is not None and is_vectorized and has_full_precision

    def ask_pooled(self, x: PyTree, keys: Array) -> tuple[Float[Array, ""], PyTree]:
        """Compute the mean of `ask` over workers with these keys by one backward pass, without their gradients."""

        def mean_value(x: PyTree) -> Array:
            return jnp.mean(jax.vmap(self._sample_value, (None, 0, 0))(x, self.data, keys))

        value, gradient = jax.value_and_grad(mean_value)(x)
        return value, jax.tree.map(jnp.conj, gradient)

    def dropout_key(self, key: Array | None) -> Array | None:
        """Derive the key for the loss from the one that draws a batch. Return None if the loss needs none."""
        return jax.random.fold_in(key, _DROPOUT_TAG) if key is not None and self.draws else None

    def local_statistics(self, x: PyTree, own: PyTree) -> model_state.Statistics:
        """Estimate the running statistics of a network with the parameters `x` on one worker's data."""

        def advance(statistics: model_state.Statistics, key: Array) -> PyTree:
            indices = jax.random.randint(key, (self.batch_size or _STATISTICS_ROWS,), 0, self.size_of(own))
            _, updated = model_state.call_loss(self.loss, self.rebuild, x, self.rows_of(own, indices), None, statistics)
            return updated

        initial = model_state.get_running_statistics(self.rebuild(x))
        return model_state.estimate_statistics(advance, initial, jax.random.key(0))

    @jit_run_once
    def statistics(self, x: PyTree) -> model_state.Statistics:
        def on_device(data: PyTree, x: PyTree) -> tuple[None, PyTree]:
            return None, self.workers.gather(jax.lax.map(lambda own: self.local_statistics(x, own), data))

        _, by_worker = self.workers.run_on_devices(on_device)(self.data, x)
        return model_state.mean_statistics(by_worker, self.weights)

    def value(self, x: PyTree) -> Float[Array, ""]:
        def on_device(data: PyTree, x: PyTree) -> tuple[None, Array]:
            values = self.workers.map_workers(lambda own, x: self.mean_loss(x, own), data, x)
            return None, self.workers.mean(values)

        _, value = self.workers.run_on_devices(on_device)(self.data, x)
        return value

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        if type(self) is Sharded and self.batch_size is not None and not self.workers.exact:
            rows = self._worker_data_shapes()
            if self.rows_per_block(x, rows) < self.size:
                return self._gradient_worker_by_worker(x, min(self.size, choose_block_size(rows, x, self.batch_size)))
        return self._average_worker_gradients(x, None)

    def _worker_data_shapes(self) -> PyTree:
        """Return the shapes and dtypes of one worker's data."""
        return jax.eval_shape(lambda data: jax.tree.map(lambda a: a[0], data), self.data)

    def _gradient_worker_by_worker(self, x: PyTree, block: int) -> tuple[Float[Array, ""], PyTree]:
        """Compute the value and the gradient on all data, for one worker after another.

        Each worker's rows are processed in blocks of `block` rows. For the same memory, one long block of one worker is
        faster than a short block of every worker.
        """

        def evaluate_worker(data: PyTree, x: PyTree, worker: Array) -> tuple[Array, PyTree]:
            """Compute the value and the gradient of one of the workers whose `data` are on this device."""

            def losses(x: PyTree, indices: Array) -> Array:
                rows = jax.tree.map(lambda array: jnp.asarray(array)[worker, indices], data)
                return self._block_losses(x, rows)

            return gradient_in_blocks(losses, x, jnp.arange(self.size), block)

        def on_device(data: PyTree, x: PyTree) -> tuple[None, PyTree]:
            local_workers = jnp.arange(self.workers.workers_per_device)
            results = jax.lax.map(lambda worker: evaluate_worker(data, x, worker), local_workers)
            return None, self.workers.mean(results)

        _, value_and_gradient = self.workers.run_on_devices(on_device)(self.data, x)
        return value_and_gradient

    def subsample_for_records(self, x: PyTree) -> tuple[Problem, Calls] | None:
        """Return the problem on a fixed subsample of each worker's rows, and the oracle calls of one pass over it.

        A run estimates the losses for its history from this subsample, to save passes over large data. The result is
        None for subclasses, for problems without a batch size, and where a subsample would save too little.
        """
        if type(self) is not Sharded or self.batch_size is None:
            return None

        # A worker evaluates its rows in blocks, whose size depends on the model and on the shapes of the data.
        worker_block_rows = self.rows_per_block(x, self._worker_data_shapes())
        subsample_rows = choose_subsample_size(
            num_rows=self.workers.count * self.size, block_rows=self.workers.count * worker_block_rows
        )
        if subsample_rows is None:
            return None
        rows_per_worker = -(-subsample_rows // self.workers.count)

        subsample = self._take_spread_rows(rows_per_worker)
        return eqx.tree_at(lambda p: p.data, self, subsample), Calls(minibatch=-(-rows_per_worker // self.batch_size))

    def _take_spread_rows(self, count: int) -> PyTree:
        """Return `count` evenly spread rows of each worker's data. Each device takes its own rows, so no data move."""

        # A function for the devices takes and returns a pair: arrays divided by worker, and arrays shared by all.
        def on_device(local_data: PyTree, _shared: PyTree) -> tuple[PyTree, None]:
            indices = evenly_spread_rows(count, self.size)  # the same for every worker
            return jax.tree.map(lambda a: jnp.take(a, indices, axis=1), local_data), None

        nothing_shared = ()
        rows, _ = self.workers.run_on_devices(on_device)(self.data, nothing_shared)
        return rows

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        """Compute the mean of `ask` over the workers, each of whom draws its own sample."""
        return self._average_worker_gradients(x, key)

    def _average_worker_gradients(self, x: PyTree, key: Array | None) -> tuple[Float[Array, ""], PyTree]:
        """Average the workers' losses and gradients at x.

        With a key, each worker draws a minibatch. Without a key, each worker uses all its data.
        """

        def ask_worker(id_and_examples: PyTree, x_and_key: PyTree) -> PyTree:
            worker_id, examples = id_and_examples
            x, key = x_and_key
            worker_key = None if key is None else jax.random.fold_in(key, worker_id)

            # `ask` computes one worker's loss and gradient.
            return self.ask(x, examples, worker_key)

        # `run_on_devices` divides the data among the devices, and gives (x, key) to all. It expects a pair (results of
        # this device, results equal on all devices). The mean over all workers is of the second kind.
        def on_device(data: PyTree, x_and_key: PyTree) -> tuple[None, PyTree]:
            losses_and_gradients = self.workers.map_workers(
                ask_worker, (self.workers.local_worker_ids(), data), x_and_key
            )
            return None, self.workers.mean(losses_and_gradients)

        _, value_and_gradient = self.workers.run_on_devices(on_device)(self.data, (x, key))
        return value_and_gradient


def _common_leading_shape(data: PyTree, axes: int) -> tuple[int, ...] | None:
    """Return the lengths of the first so many axes, if all arrays have these axes and agree on them; else None."""
    shapes = {np.shape(a)[:axes] for a in jax.tree.leaves(data)}
    if len(shapes) != 1:
        return None
    shape = shapes.pop()
    return shape if len(shape) == axes else None


def _describe_leaves(data: PyTree) -> str:
    """List the different shapes and dtypes of the arrays, for an error message."""
    descriptions = dict.fromkeys(trees.describe_array(a) for a in jax.tree.leaves(data))
    return ", ".join(descriptions) or "a pytree without leaves"


def shard(data: PyTree, workers: int, *, by: ArrayLike | None = None) -> PyTree:
    """Distribute examples over workers: from arrays (examples, …) to arrays (workers, examples // workers, …).

    Example j goes to worker j mod `workers`. With `by`, one number for each example, the examples are sorted by it, and
    each worker gets a contiguous part. If these are labels, the workers have very different data. Examples that remain
    after equal shares are dropped.

    **Raises:** `InputError` for fewer examples than workers, and arrays that do not have the same number of examples.
    """
    check_count("workers", workers, 1)
    data = as_unrounded_arrays(data)
    shape = _common_leading_shape(data, axes=1)
    if shape is None:
        raise InputError("data", got=_describe_leaves(data), expected="arrays that share one leading axis, of examples")
    example_count = shape[0]

    sort_keys = None
    if by is not None:
        expected = f"one number for each of {example_count} examples"
        sort_keys = np.asarray(as_floats("by", by, expected, ndim=1))
        if len(sort_keys) != example_count:
            raise InputError("by", got=f"shape {sort_keys.shape}", expected=expected)

    shard_size = example_count // workers
    if shard_size == 0:
        raise InputError("workers", got=workers, expected=f"at most the number of examples, {example_count}")

    # Row i of `indices` lists the examples of worker i.
    if sort_keys is None:
        indices = np.arange(shard_size * workers).reshape(shard_size, workers).T
    else:
        indices = np.argsort(sort_keys, kind="stable")[: shard_size * workers].reshape(workers, shard_size)
    return jax.tree.map(lambda a: take_rows_aligned(np.asarray(a), indices), data)
