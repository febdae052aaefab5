"""The problem of clients with data of any lengths, and ways to divide data among clients.

f(x) = Σ_i w_i f_i(x),   f_i(x) = 1/n_i Σ_j loss(x, data_ij)
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Sequence
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays._columns import reorder_frame_columns
from ..core.arrays._exact_integers import remember_unrounded
from ..core.arrays.inputs import as_arrays, as_floats, round_to_run_precision
from ..core.arrays.memory import is_oversized_batch
from ..core.errors import InputError, check_choice, check_count, check_fraction, check_positive
from ..core.models.tensors import without_tensors
from ..core.objectives._row_blocks import choose_subsample_size, evenly_spread_rows
from ..core.objectives.model_state import Statistics, has_running_statistics, mean_statistics
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.placement import aligned_empty
from ..core.running.privacy import Sealed
from ..core.tracing.layer_inputs import Layer, layer_inputs, layers_of
from ..distributed.cluster.sharded import Batch, Sharded
from ..distributed.cluster.workers import Workers
from ..parts._number_types import Count
from ..parts.generators import generator
from ._training.variables import Changed, Variables

__all__ = [
    "Clients",
    "SealedClients",
    "compute_layer_inputs",
    "convert_client_data",
    "count_examples",
    "dirichlet_split",
    "find_model_layers",
    "held_out_indices",
    "list_column_names",
    "normalize_client_weights",
    "select_pooled_rows",
    "split_held_out_rows",
    "take_rows",
    "weighted_finite_mean",
]

_MAX_BLOCK_ROWS = 4096  # the losses of so many rows are computed at once
_MAX_NETWORK_BLOCK_ROWS = 256  # fewer for a network in training mode, whose activations may be large
_MAX_AVERAGED_CLIENTS = 32  # the running statistics of more clients would hardly change their mean


def _shuffle_within_clients(owners: Int[Array, "blocks rows"], row_count: int) -> Int[Array, "blocks rows"]:
    """Permute the row indices so that each row moves only among the places of its own client.

    `owners` has the client of each place, in ascending order. Only the first `row_count` places are not padding.
    """
    # Sort by client first, and then by fixed quasi-random numbers, which shuffle without a random key.
    quasi_random_numbers = evenly_spread_rows(owners.size, row_count)
    return jnp.lexsort((quasi_random_numbers, owners.ravel())).reshape(owners.shape)


class Clients(Sharded):
    """The weighted mean of the clients' mean losses, for `fallline.minimize`, `sweep` and `race`; `train` makes one.

    The rows of all clients are kept one after another, so that unequal sizes cost no memory. Clients whose loss is not
    finite do not count in the value, as long as they have no more than half of the weight.

    **Arguments:**
    - `loss`: `loss(x, batch) -> losses` of shape `(rows of the batch,)`.
    - `clients`: a list with one pytree of arrays for each client, such as `(X, y)`; the first axis is for its examples.
    - `batch_size`: the examples that a client draws for a gradient, uniformly with replacement; None for all of them.
      A size above 4096 and above that of every client means all of them too.
    - `weights`: `"size"` for w_i in proportion to n_i, `"equal"`, or a number of at least 0 for each client.

    **Raises:** `InputError` naming a client without examples, with other shapes or columns than the first one's, or
    with masked entries. Whole numbers that do not fit in the run's integers, such as timestamps, become floating ones,
    except for a loss in PyTorch.
    """

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)
    pools: ClassVar[bool] = True
    _field_of_examples: ClassVar[str] = "rows"

    rows: PyTree  # of all clients; `data` has for each client the index of its first row here, and its number of rows
    normalized_weights: Float[np.ndarray, " clients"]
    max_client_size: int = eqx.field(static=True)

    def __init__(
        self,
        loss: Callable[..., Array],
        clients: Sequence[PyTree],
        batch_size: int | None = None,
        weights: str | ArrayLike = "size",
    ):
        """Check the clients' data, and concatenate their rows on the device."""
        if not callable(loss):
            expected = "a callable loss(x, batch) -> per-example losses"
            raise InputError("loss", got=type(loss).__name__, expected=expected)
        if batch_size is not None:
            check_count("batch_size", batch_size, 1)
        for client in clients if isinstance(clients, list | tuple) else ():
            if any(base.__module__.startswith("torch.utils.data") for base in type(client).__mro__):
                expected = "arrays or tensors, such as `dataset[:]` of a TensorDataset; `train` also takes loaders"
                raise InputError("clients", got=f"a {type(client).__name__}", expected=expected)
        with jax.enable_x64(True):
            client_arrays = convert_client_data(clients)
        sizes = np.array([count_examples(client) for client in client_arrays], np.int32)
        first_rows = np.cumsum(sizes, dtype=np.int32) - sizes
        self.loss = loss
        self.batch_size = None if batch_size is None or is_oversized_batch(batch_size, sizes.max()) else int(batch_size)  # pyright: ignore[reportArgumentType]
        self.workers = Workers(len(client_arrays))
        self.declared_bound = None
        self.rebuild = None  # The function that builds a model from its parameter arrays is set when a run begins.

        self.data = (first_rows, sizes)
        self.max_client_size = int(sizes.max())
        exact_rows = jax.tree.map(_concatenate, *client_arrays)
        self.rows = jax.device_put(round_to_run_precision(exact_rows))
        remember_unrounded(self.rows, exact_rows)
        self.normalized_weights = normalize_client_weights(weights, sizes)

    @property
    def size(self) -> int:
        """The number of examples of an average client, rounded up."""
        return math.ceil(self._row_count / self.workers.count)

    @property
    def sizes(self) -> Int[np.ndarray, " clients"]:
        return self.data[1]

    @property
    def largest(self) -> int:
        return self.max_client_size

    @property
    def weights(self) -> Float[np.ndarray, " clients"]:
        return self.normalized_weights

    @property
    def label(self) -> str:
        return f"Clients({getattr(self.loss, '__name__', type(self.loss).__name__)})"

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Sharded:
        return super().of_arrays(x, rebuild) if self.rebuild is None else self  # `train` has done it already

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        return self._block_losses(x, self.rows)

    @property
    def _row_count(self) -> int:
        """The number of rows of all clients. An array of a single row stands for that row at every index."""
        return max(len(a) for a in jax.tree.leaves(self.rows))

    @property
    def _max_concurrent_workers(self) -> int:
        return 1  # only clients with small models are simulated side by side

    def subsample_for_records(self, x: PyTree) -> tuple[Clients, Calls] | None:
        """Subsample the clients' rows, so that a run can estimate the losses for its history cheaply.

        Return the problem on equally many rows of each client, and the oracle calls of one pass over these rows.
        Return None if all rows are to be used: for a subclass, without minibatches, or if the data are small.
        """
        if type(self) is not Clients or self.batch_size is None:
            return None
        total_rows = choose_subsample_size(self._row_count, self.rows_per_block(x, self.rows), may_be_rough=False)
        if total_rows is None or total_rows < self.workers.count:
            return None

        # The rows of all clients are stored one after another. Spread the chosen rows over each client's range.
        rows_per_client = total_rows // self.workers.count
        first_rows, sizes = self.data
        indices = first_rows[:, None] + evenly_spread_rows(rows_per_client, sizes[:, None])
        subsample = self._with_equal_clients(self._take_rows(indices.ravel()), rows_per_client)
        return subsample, Calls(minibatch=math.ceil(rows_per_client / self.batch_size))

    def _with_equal_clients(self, rows: PyTree, rows_per_client: int) -> Clients:
        """Return a copy of the problem with other `rows`, of which each client owns `rows_per_client` in turn."""
        first_rows = rows_per_client * jnp.arange(self.workers.count, dtype=jnp.int32)
        sizes = jnp.full(self.workers.count, rows_per_client, jnp.int32)

        problem = copy.copy(self)  # This is a frozen dataclass, so its fields are set by `object.__setattr__`.
        object.__setattr__(problem, "rows", rows)
        object.__setattr__(problem, "data", (first_rows, sizes))  # where each client's examples lie within `rows`
        object.__setattr__(problem, "max_client_size", rows_per_client)
        return problem

    def size_of(self, own: PyTree) -> Count:
        _, size = own
        return size

    def rows_of(self, own: PyTree, places: Int[Array, " rows"]) -> PyTree:
        first_row = own[0]
        return super().rows_of(self.rows, first_row + places)

    def _take_rows(self, indices: Int[Array, " rows"]) -> PyTree:
        """Return rows by their index among those of all clients."""
        return self.rows_of((0,), indices)

    def ask(self, x: PyTree, own: PyTree, key: Array | None) -> tuple[Float[Array, ""], PyTree]:
        if key is None or self.batch_size is None:
            return self.local_gradient(x, self.all_of(own)._replace(key=self.dropout_key(key)))
        indices = jax.random.randint(key, (self.batch_size,), 0, self.size_of(own))
        weights = jnp.full(self.batch_size, 1 / self.batch_size)
        return self.local_gradient(x, Batch(self.rows_of(own, indices), weights, self.dropout_key(key)))

    def values(self, x: PyTree) -> Float[Array, " clients"]:
        """Compute the mean loss of each client, in one pass over the rows of all clients.

        The rows are processed in blocks that fit in memory. A block may contain rows of several clients.
        """
        client_count = self.workers.count
        indices_by_block, owners_by_block = self._divide_into_blocks(x)

        # Each block adds its part to the means. One long sum in float32 would have an error of several percent.
        def add_block(means: Array, block: tuple[Array, Array]) -> tuple[Array, None]:
            indices, owners = block
            padded_losses = self.losses(x, self._take_rows(indices)).astype(means.dtype)
            losses = jnp.where(indices < self._row_count, padded_losses, 0)  # The last block is padded.
            sums = jax.ops.segment_sum(losses, owners, client_count, indices_are_sorted=True)
            return means + sums / self.sizes, None

        # With several blocks, the backward pass recomputes each block instead of storing its activations.
        if len(indices_by_block) > 1:
            add_block = jax.checkpoint(add_block, prevent_cse=False)
        zeros = jnp.zeros(client_count, trees.real_dtype(x))
        means, _ = jax.lax.scan(add_block, zeros, (indices_by_block, owners_by_block))
        return means

    def _divide_into_blocks(self, x: PyTree) -> tuple[Int[Array, "blocks rows"], Int[Array, "blocks rows"]]:
        """Divide the rows of all clients into equal blocks that fit in memory.

        Return the indices of the rows, and the client who owns each row. The last block is padded with indices beyond
        the last row.
        """
        row_count = self._row_count

        has_dropout = self.draws
        has_batch_normalization = has_running_statistics(self.rebuild)
        max_rows = _MAX_NETWORK_BLOCK_ROWS if has_dropout or has_batch_normalization else _MAX_BLOCK_ROWS
        if self.batch_size is not None:
            max_rows = min(max_rows, self.rows_per_block(x, self.rows))
        block_count = math.ceil(row_count / max_rows)
        padded_count = block_count * math.ceil(row_count / block_count)
        indices = jnp.arange(padded_count).reshape(block_count, -1)

        # The owner of a row is the number of clients who begin at or before that row, minus 1.
        first_rows, _sizes = self.data
        is_first_row = jnp.zeros(padded_count, jnp.int32).at[first_rows].set(1)
        owners = is_first_row.cumsum().reshape(block_count, -1) - 1

        # Batch normalization needs mixed rows in each block, but a client's rows may be sorted by class.
        needs_shuffle = block_count > 1 and self.batch_size is not None and has_batch_normalization
        if needs_shuffle:
            return _shuffle_within_clients(owners, row_count), owners
        return indices, owners

    def personal_values(self, models: PyTree, statistics: Statistics | None = None) -> Float[Array, " clients"]:
        """Compute each client's mean loss at its own model, with its own running statistics if given."""
        return jax.lax.map(lambda item: self.local_value(*item), (models, self.data, statistics))

    def local_value(self, x: PyTree, own: PyTree, statistics: Statistics | None = None) -> Float[Array, ""]:
        """Compute the mean loss of one client. With running statistics, the model is in testing mode."""
        batch = self.all_of(own)
        return jnp.sum(batch.weights * self.in_mode(statistics=statistics).losses(x, batch.rows))

    @eqx.filter_jit
    def statistics(self, x: PyTree) -> Statistics:
        """Average the clients' running statistics for the model x. Of many clients, a weighted sample is used."""
        data = self.data
        weights = self.weights
        if self.workers.count > _MAX_AVERAGED_CLIENTS:
            sampled = jax.random.choice(jax.random.key(0), self.workers.count, (_MAX_AVERAGED_CLIENTS,), p=weights)
            data = take_rows(data, sampled)
            weights = jnp.ones(_MAX_AVERAGED_CLIENTS)
        return mean_statistics(jax.lax.map(lambda own: self.local_statistics(x, own), data), weights)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return weighted_finite_mean(self.values(x), self.weights)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return Problem.value_and_gradient(self, x)

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        """Compute the value and the gradient on a batch from every client."""
        first_rows, sizes = self.data
        batch_size = self.batch_size or self.size
        indices = first_rows[:, None] + jax.random.randint(key, (len(sizes), batch_size), 0, sizes[:, None])
        rows = self._take_rows(indices.ravel())
        weights = jnp.repeat(self.weights / batch_size, batch_size)
        return self.local_gradient(x, Batch(rows, weights, self.dropout_key(key)))


class SealedClients(Sealed, Clients):
    """The problem of a training run that computes no losses."""

    pools: ClassVar[bool] = True


def select_pooled_rows(clients: Sequence[PyTree], row_indices: Sequence[np.ndarray]) -> list[PyTree]:
    """Select the rows `row_indices[i]` from the data of each client i.

    The selected rows of all clients are copied into common arrays, and each client gets a view of its part. `Clients`
    can then concatenate these views without another copy.
    """
    ends = np.cumsum([len(indices) for indices in row_indices])
    slices = [slice(end - len(indices), end) for indices, end in zip(row_indices, ends, strict=True)]

    def pool(*arrays: np.ndarray) -> np.ndarray:
        """Copy the selected rows of one array of each client into a common array."""
        shape = (ends[-1], *arrays[0].shape[1:])
        dtype = np.result_type(*{array.dtype for array in arrays})
        pooled = aligned_empty(shape, dtype)
        for array, indices, client_slice in zip(arrays, row_indices, slices, strict=True):
            pooled[client_slice] = array[indices]
        return pooled

    pooled_data = jax.tree.map(pool, *clients)
    return [take_rows(pooled_data, client_slice) for client_slice in slices]


def _concatenate(*parts: np.ndarray) -> np.ndarray:
    """Concatenate arrays in aligned memory, or without a copy if they are consecutive views of one array."""
    first = parts[0]
    dtype = np.result_type(*{part.dtype for part in parts})
    shape = (sum(map(len, parts)), *first.shape[1:])

    base = first.base
    if isinstance(base, np.ndarray) and base.flags.c_contiguous:
        are_views = all(a.base is base and a.flags.c_contiguous and a.dtype == dtype for a in parts)
        are_adjacent = all(a.ctypes.data + a.nbytes == b.ctypes.data for a, b in itertools.pairwise(parts))
        if are_views and are_adjacent:
            return np.ndarray(shape, dtype, buffer=base, offset=first.ctypes.data - base.ctypes.data)
    return np.concatenate(parts, out=aligned_empty(shape, dtype))


def weighted_finite_mean(
    values: Float[Array, " clients"], weights: Float[Array | np.ndarray, " clients"]
) -> Float[Array, ""]:
    """Compute the weighted mean of the finite values, or NaN if these have less than half of the weight."""
    weights = jnp.where(jnp.isfinite(values), weights, 0).astype(values.dtype)
    total = jnp.sum(weights * jnp.where(weights > 0, values, 0))
    return jnp.where(2 * jnp.sum(weights) >= 1, total / jnp.sum(weights), jnp.nan)


def find_model_layers(problem: Sharded, x: PyTree) -> list[Layer]:
    """Find the dense and convolutional layers of the model in a problem's loss."""
    if not isinstance(problem, Sharded):  # the clients of a PyTorch module
        return problem.layers
    row = jax.eval_shape(lambda data: problem.rows_of(take_rows(data, 0), jnp.arange(1)), problem.data)
    original, _ = _undo_variables(problem)
    return layers_of(lambda x, rows: original.losses(x, rows), x, row)


def compute_layer_inputs(problem: Sharded, z: PyTree, rows: PyTree) -> list[Float[Array, "places inputs"]]:
    """Compute for each layer the inputs that its weights multiply, in the problem's variables z."""
    original, variables = _undo_variables(problem)
    _, inputs = layer_inputs(lambda x, rows: original.without_blocks().losses(x, rows), variables(z), rows)
    if variables.standardization is None:
        return inputs
    return [variables.standardization.inputs(inputs[0]), *inputs[1:]]


def _undo_variables(problem: Sharded) -> tuple[Sharded, Variables]:
    """Return the problem in the model's own variables, and the change of variables that it had."""
    changed = problem.rebuild
    if not isinstance(changed, Changed):
        return problem, Variables()
    return eqx.tree_at(lambda p: p.rebuild, problem, changed.rebuild), changed.variables


def count_examples(client_data: PyTree) -> int:
    """Count the examples in a pytree of arrays."""
    return len(jax.tree.leaves(client_data)[0])


def take_rows(client_data: PyTree, indices: ArrayLike | slice) -> PyTree:
    """Index the leading axis of every array of a pytree."""
    return jax.tree.map(lambda a: a[indices], client_data)


def normalize_client_weights(weights: str | ArrayLike, sizes: np.ndarray) -> np.ndarray:
    """Convert the argument `weights` of `Clients` to numbers that sum to 1."""
    if isinstance(weights, str):
        check_choice("weights", weights, ("size", "equal"))
        weights = sizes if weights == "size" else np.ones_like(sizes)
    expected = f'"size", "equal", or {len(sizes)} numbers of at least 0, not all of them 0'
    weights = np.asarray(as_floats("weights", weights, expected, ndim=1))
    if len(weights) != len(sizes) or weights.min() < 0 or not weights.any():
        raise InputError("weights", got=np.array2string(weights, threshold=8), expected=expected)
    return weights / weights.sum()


def convert_client_data(
    clients: Sequence[PyTree], argument: str = "clients", template: PyTree = None, *, is_numbered: bool = True
) -> list[PyTree]:
    """Convert each client's data to NumPy arrays, and check that all clients' data have the same form.

    The form consists of the containers, the shape of a row, and the names of any columns. The arrays get the precision
    of the run.

    **Arguments:**
    - `argument`: the name of the data in error messages.
    - `template`: data that have the required form. By default these are the first client's data.
    - `is_numbered`: whether error messages add the client's index to the name.

    **Raises:** `InputError` as `Clients`.
    """
    if not isinstance(clients, list | tuple) or not clients:
        got = "none" if isinstance(clients, list | tuple) else trees.describe_array(clients)
        raise InputError(argument, got, expected="a list with the arrays of each client, such as [(X1, y1), (X2, y2)]")

    # Tables, such as those of pandas, get their columns in the order of the reference.
    names = [f"{argument}[{i}]" if is_numbered else argument for i in range(len(clients))]
    reference = clients[0] if template is None else template
    reordered = [reorder_frame_columns(name, data, reference) for name, data in zip(names, clients, strict=True)]
    converted = [_as_examples(name, data) for name, data in zip(names, reordered, strict=True)]

    reference_columns = list_column_names(reference)
    reference_arrays = converted[0] if template is None else _as_examples("clients[0]", template)
    for name, data, client_arrays in zip(names, reordered, converted, strict=True):
        _check_row_shapes(name, client_arrays, reference_arrays)
        columns = list_column_names(data)
        if reference_columns and columns and columns != reference_columns:
            raise InputError(name, got=f"the columns {columns}", expected=f"those of clients[0]: {reference_columns}")
    return converted


def _check_row_shapes(argument: str, data: PyTree, reference: PyTree) -> None:
    """Raise `InputError` if a row of a client's `data` has other shapes than a row of the `reference`."""
    if _row_shapes(data) != _row_shapes(reference):
        expected = f"the form of clients[0], {_describe_arrays(reference)}, with any number of rows"
        raise InputError(argument, got=_describe_arrays(data), expected=expected)


def list_column_names(client_data: PyTree) -> list[str]:
    """List the names of the columns of the tables, such as those of pandas, in a client's data."""
    return [str(name) for table in jax.tree.leaves(client_data) for name in getattr(table, "columns", ())]


def _as_examples(argument: str, data: PyTree) -> PyTree:
    """Convert one client's data to NumPy arrays of numbers, which must share a first axis of at least one example."""
    for leaf in jax.tree.leaves(data):
        if np.ma.isMaskedArray(leaf) and np.ma.is_masked(leaf):
            raise InputError(
                argument,
                got=f"{trees.describe_array(leaf)} with masked entries",
                expected="none: fill them or drop the rows",
            )

    data = jax.tree.map(np.asarray, as_arrays(without_tensors(data)))
    leaves = jax.tree.leaves(data)
    have_rows = all(a.ndim > 0 and len(a) > 0 for a in leaves)
    have_one_length = len({a.shape[:1] for a in leaves}) == 1
    are_numbers = not any(a.dtype.kind in "OSUMm" for a in leaves)  # objects, strings and times
    if not (have_rows and have_one_length and are_numbers):
        expected = "arrays of numbers that share a first axis of at least one example"
        raise InputError(argument, got=_describe_arrays(data), expected=expected)
    return data


def _row_shapes(client_data: PyTree) -> tuple[object, list[tuple[int, ...]]]:
    """Return the structure of a client's data and the shape of a row of each array, which all clients share."""
    return jax.tree.structure(client_data), [a.shape[1:] for a in jax.tree.leaves(client_data)]


def _describe_arrays(client_data: PyTree) -> str:
    return str(jax.tree.map(trees.describe_array, client_data)).replace("'", "")


def split_held_out_rows(client_data: PyTree, fraction: float, number: int) -> tuple[PyTree, PyTree]:
    """Split the rows of the client `number`: at least one for training, and the random fraction `fraction` for testing.

    They do not depend on the key of a run, so that all runs are tested on the same rows.
    """
    training, testing = held_out_indices(count_examples(client_data), fraction, number)
    return take_rows(client_data, training), take_rows(client_data, testing)


def split_train_test(
    clients: Sequence[PyTree], held_out: float | Sequence[PyTree]
) -> tuple[list[PyTree], list[PyTree]]:
    """Return two lists, of each client's rows for training and for testing.

    `held_out` is the fraction of each client's rows that is split off at random, or a list with its test rows.
    """
    converted = convert_client_data(clients)
    if isinstance(held_out, list | tuple):
        testing = convert_client_data(held_out, "held_out", template=clients[0])
        if len(testing) != len(converted):
            expected = f"a fraction, or rows of all {len(converted)}"
            raise InputError("held_out", got=f"rows of {len(testing)} clients", expected=expected)
        return converted, testing

    check_fraction("held_out", held_out)
    splits = [held_out_indices(count_examples(client), cast(float, held_out), i) for i, client in enumerate(converted)]
    training_indices, testing_indices = zip(*splits, strict=True)
    return select_pooled_rows(converted, training_indices), select_pooled_rows(converted, testing_indices)


def held_out_indices(size: int, fraction: float, number: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices for training and for testing that `split_held_out_rows` uses for a client with `size` rows."""
    order = np.random.default_rng(number).permutation(size)
    min_tested = 1 if fraction > 0 else 0
    tested = min(max(round(fraction * size), min_tested), size - 1)
    return np.sort(order[tested:]), np.sort(order[:tested])


def dirichlet_split(
    data: PyTree, labels: ArrayLike, clients: int, concentration: float = 0.5, *, least: int = 2, key: Array | int = 0
) -> list[PyTree]:
    """Divide examples among clients who differ: each class is dealt out in shares from a Dirichlet distribution.

    **Arguments:**
    - `data`: a pytree of arrays with one row for each example; `labels`: their classes, shape `(examples,)`.
    - `concentration`: at 0.05 most of a class goes to one client, at 100 all clients are alike.
    - `least`: a client with fewer examples gets random ones from the largest client.

    **Returns:** a list with the data of each client; every example is in exactly one.

    **Raises:** `InputError` for too few examples, and for labels of another length.

    **Source:** M. Yurochkin and others, *Bayesian Nonparametric Federated Learning of Neural Networks*, ICML 2019.
    """
    check_count("clients", clients, 1)
    check_count("least", least, 1)
    check_positive("concentration", concentration)
    data = _as_examples("data", data)
    total = count_examples(data)
    expected = f"a number for each of the {total} examples"
    labels = np.asarray(as_floats("labels", labels, expected, ndim=1))
    if len(labels) != total:
        raise InputError("labels", got=trees.describe_array(labels), expected=expected)
    if clients * least > total:
        raise InputError(
            "clients", got=clients, expected=f"at most {total // least}, so that each has {least} of {total} examples"
        )

    # For each class, draw the clients' shares of it, and assign each of its examples to a client by these.
    rng = generator(key, "dirichlet_split")
    clients = int(clients)
    owners = np.empty(total, int)
    for label in np.unique(labels):
        probabilities = rng.dirichlet(np.full(clients, concentration))
        owners[labels == label] = rng.choice(clients, np.count_nonzero(labels == label), p=probabilities)

    # Move random examples from the largest client to the smallest, until each has enough.
    sizes = np.bincount(owners, minlength=clients)
    while sizes.min() < least:
        example = rng.choice(np.flatnonzero(owners == sizes.argmax()))
        owners[example] = sizes.argmin()
        sizes = np.bincount(owners, minlength=clients)
    return [take_rows(data, owners == i) for i in range(clients)]
