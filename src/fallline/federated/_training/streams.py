"""Clients whose data come from loaders. Before each round the host reads the batches that the round will use."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from pathlib import Path
from typing import ClassVar, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.checkpoints.array_file import leaves_by_path, read_arrays, write_arrays
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import InputError
from ...core.objectives.batch_reader import BatchReader
from ...core.objectives.problem import Problem
from ...core.objectives.stream import Stream
from ...core.results.calls import Calls
from ...core.running._job import current_job
from ...distributed.cluster.sharded import Batch, Sharded
from ...distributed.co2 import CO2
from ...distributed.decentralized_noise import DecentralizedNoise
from ...distributed.round import Round
from ...distributed.rules import LocalSteps
from ...distributed.unreliable_network import UnreliableNetwork
from ..clients import Clients, convert_client_data, count_examples, take_rows, weighted_finite_mean
from ..local import FedAvg

__all__ = ["Loaders", "has_loaders"]

# A client's sample has the batches of a round, and more until it has so many rows or so many bytes.
_SAMPLE_ROWS = 1024
_SAMPLE_BYTES = 2**23
_SAMPLE_FILE = "first_batches"


def has_loaders(clients: object) -> bool:
    """Whether a list of clients has an iterable that is neither an array nor a container of arrays."""
    return isinstance(clients, list | tuple) and any(map(is_loader, clients))


def is_loader(client_data: object) -> bool:
    """Whether a client's data are an iterable of batches, and neither an array nor a container of arrays."""
    is_data = (
        isinstance(client_data, Sequence | Mapping)
        or hasattr(client_data, "__array__")
        or hasattr(client_data, "shape")
    )
    return isinstance(client_data, Iterable) and not is_data and not jax.tree_util.is_tree_node(type(client_data))


def _count_batches_per_round(method: Solver) -> int:
    """Count the batches that a method takes from a client in a round.

    **Raises:** `InputError` for a method that needs all rows of a client, which a data loader cannot give.
    """
    if isinstance(method, FedAvg) and method.epochs is not None:
        raise InputError(
            "method", got=f"{method.name} with epochs", expected="one with local_steps, for clients with loaders"
        )

    # These methods take one batch in each local step. But those that inspect the model's layers also read all rows.
    if isinstance(method, FedAvg | CO2 | DecentralizedNoise) and not method.needs_layers:
        return int(method.local_steps)

    # A `Round` takes a single gradient, unless its workers take local steps.
    if isinstance(method, Round):
        return method.worker.steps if isinstance(method.worker, LocalSteps) else 1

    # A solver that does not know of workers, such as SGD, takes one gradient in a round. So does `UnreliableNetwork`.
    is_ordinary_solver = "workers" not in method.needs
    if is_ordinary_solver or isinstance(method, UnreliableNetwork):
        return 1
    expected = "one that needs only batches, such as fed_avg, for clients with loaders; or clients with arrays"
    if method.is_private:
        expected += " or PyTorch DataLoaders"
    raise InputError("method", got=f"{method.name}, which reads all rows of a client", expected=expected)


class Loaders(Iterator[PyTree]):
    """The batches of all clients, a round at a time, as the `data` of a `_Round`.

    `sample` has the rows of each client's first batches, which stand in for its data before and after the rounds.

    **Raises:** `InputError` for a method that needs all rows, and for a batch in another form than the first one.
    """

    def __init__(self, clients: Sequence[Iterable[PyTree]], method: Solver, checkpoint: Checkpoint | str | Path | None):
        """Open all loaders, and peek at their first batches as a `sample` of each client's data.

        The batches are not consumed, so the rounds will still use them.
        """
        self.loaders = clients
        self._batches_per_round = _count_batches_per_round(method)
        self._batch_template = None  # the very first batch, whose form all others must have
        self._is_x64 = jax.config.read("jax_enable_x64")
        self._readers = list[BatchReader]()

        batch_lists_by_client = []
        for i, loader in enumerate(clients):
            name = f"clients[{i}]"
            if not is_loader(loader):
                raise InputError(name, got=trees.describe_array(loader), expected="a loader, as other clients have")
            convert = functools.partial(self._convert_batch, name)
            reader = BatchReader(
                loader, convert, num_prefetched=0, tracks_position=checkpoint is not None, argument=name
            )
            self._readers.append(reader)
            batch_lists_by_client.append(self._peek_sample(name, reader))

        largest_batch_size = max(count_examples(batch) for batches in batch_lists_by_client for batch in batches)
        self.max_batch_size = largest_batch_size
        self.sample = [_concatenate(batches) for batches in batch_lists_by_client]
        batch_sizes = [count_examples(batches[0]) for batches in batch_lists_by_client]
        self.sizes = list(map(_count_rows, clients, batch_sizes))

        # If `train` chooses settings from the sample, a resumed run needs the same one, although loaders shuffle anew.
        has_tunable_settings = bool(getattr(method, "tunable", ""))
        if checkpoint is not None and has_tunable_settings:
            self.sample = _store_or_restore_sample(self.sample, Checkpoint.of(checkpoint))

    def _convert_batch(self, name: str, batch: PyTree) -> PyTree:
        """Convert a loader's batch to NumPy arrays, and check that it has the form of the first one."""
        if isinstance(batch, Mapping):
            batch = dict(batch)
        with jax.enable_x64(self._is_x64):  # each thread has its own setting
            (converted,) = convert_client_data([batch], f"a batch of {name}", self._batch_template, is_numbered=False)
        if self._batch_template is None:
            self._batch_template = batch
        return converted

    def _peek_sample(self, name: str, reader: BatchReader) -> list[PyTree]:
        """Read ahead the batches of a round, and more up to the size of a sample."""
        batch_bytes = sum(a.nbytes for a in jax.tree.leaves(reader.first_batch))
        sample_batches = min(_SAMPLE_ROWS // count_examples(reader.first_batch), _SAMPLE_BYTES // max(batch_bytes, 1))
        batches = reader.peek(max(self._batches_per_round, sample_batches))
        if len(batches) < self._batches_per_round:
            expected = f"at least the {self._batches_per_round} of a round"
            raise InputError(name, got=f"an iterator of {len(batches)} batches", expected=expected)
        return batches

    def resolve_weights(self, weights: str | ArrayLike, *, is_default: bool) -> tuple[str | ArrayLike, tuple[str, ...]]:
        """Replace the weights `"size"` by the loaders' numbers of rows. Without these, the default is equal weights.

        Also return a remark for the user in that case.
        """
        if not (isinstance(weights, str) and weights == "size"):
            return weights, ()
        if all(self.sizes):
            return self.sizes, ()
        if not is_default:
            raise InputError("weights", got='"size"', expected="a number for each client, since a loader has no length")
        return "equal", ("all clients have the same weight, since a loader has no length",)

    def read_held_out(self, held_out: float | Sequence[PyTree] | None) -> list[PyTree]:
        """Convert the argument `held_out` of `train` to a list with each client's test arrays.

        `held_out` may list arrays or a loader for each client. A loader is read to its end. For None or 0, the test
        arrays have no rows. Any other fraction is refused, since rows cannot be split off a loader.
        """
        if held_out is None or (np.isscalar(held_out) and held_out == 0):
            # Empty slices of the clients' sampled rows have the right columns and dtypes.
            return [take_rows(rows, slice(0)) for rows in self.sample]
        if not isinstance(held_out, list | tuple) or len(held_out) != len(self.sample):
            got = held_out if np.isscalar(held_out) else trees.describe_array(held_out)
            expected = (
                f"a list with arrays or a loader for each of {len(self.sample)} clients, since these have loaders"
            )
            raise InputError("held_out", got, expected)

        test_arrays_by_client = []
        for i, data in enumerate(held_out):
            name = f"held_out[{i}]"

            if is_loader(data) and count_items(data) == 0:
                raise InputError(name, got="a loader without a length", expected="arrays, or a loader with a length")
            batches = data if is_loader(data) else [data]
            test_arrays_by_client.append(_concatenate([self._convert_batch(name, batch) for batch in batches]))
        return test_arrays_by_client

    def make_stream_problem(self, problem: Clients) -> Stream:
        """Return the problem for the loop, with the loss, the weights and the variables of `problem`."""
        return _Rounds(problem, self)

    def __next__(self) -> PyTree:
        """Read the batches of the next round. Return their rows and weights, with the axes (clients, batches, rows).

        All batches are padded to the size of the largest one so far. The weights of a batch sum to 1.
        The iteration ends as soon as any client's loader does.
        """
        batches = [reader.next_batch() for reader in self._readers for _ in range(self._batches_per_round)]
        if any(batch is None for batch in batches):
            raise StopIteration
        sizes = np.array([count_examples(batch) for batch in batches])
        self.max_batch_size = max(self.max_batch_size, int(sizes.max()))
        leading_shape = len(self._readers), self._batches_per_round

        # A short batch is padded with its own rows, which get the weight 0.
        indices = np.arange(self.max_batch_size)

        def stack(*arrays: np.ndarray) -> np.ndarray:
            padded = np.stack([a if len(a) == self.max_batch_size else a[indices % len(a)] for a in arrays])
            return padded.reshape(*leading_shape, *padded.shape[1:])

        weights = (indices < sizes[:, None]) / sizes[:, None]
        return jax.tree.map(stack, *batches), weights.reshape(*leading_shape, -1)

    def get_state(self) -> list[object] | None:
        """Return the positions of all loaders, or None unless all can tell theirs."""
        positions = [reader.position for reader in self._readers]
        return None if None in positions else positions

    def set_state(self, positions: list[object]) -> None:
        """Continue from `get_state`."""
        for reader, position in zip(self._readers, positions, strict=True):
            reader.seek(position)


def count_items(loader: object) -> int:
    """Return a loader's length, or 0 if that is unknown or endless, which Grain states as `sys.maxsize`."""
    try:
        return len(cast(Sized, loader)) % sys.maxsize
    except TypeError:
        return 0


def _count_rows(loader: object, batch_size: int) -> int:
    """Count the rows in a pass of a loader, or return 0 if it has no length."""
    rows_if_full = count_items(loader) * batch_size

    # The sampler of a PyTorch loader knows of a short last batch. It counts only if it agrees with the batches.
    sampled_rows = count_items(getattr(loader, "sampler", None))
    is_consistent = 0 < sampled_rows <= rows_if_full < sampled_rows + batch_size
    return sampled_rows if is_consistent else rows_if_full


def _concatenate(batches: list[PyTree]) -> PyTree:
    return jax.tree.map(lambda *arrays: np.concatenate(arrays), *batches)


def _store_or_restore_sample(sample: list[PyTree], checkpoint: Checkpoint) -> list[PyTree]:
    """Return the sample with which the run began, and store this one if the run is new.

    A resumed run must measure the same variables, although its loaders shuffle anew.
    """
    file = Path(checkpoint.folder) / _SAMPLE_FILE
    with current_job() as job:  # A run that ended before its first checkpoint may have left the sample of other data.
        is_new_run = job.is_folder_available and not checkpoint.files()
    if is_new_run or not file.exists():
        write_arrays(file, sample, {"kind": "first batches"})
    stored, _ = read_arrays(file)
    current = leaves_by_path(sample)
    if {name: a.shape[1:] for name, a in stored.items()} != {name: a.shape[1:] for name, a in current.items()}:
        raise InputError("checkpoint", got=file.parent, expected="a folder of the same run; its clients are different")
    return jax.tree.unflatten(jax.tree.structure(sample), [stored[name] for name in current])


class _Rounds(Stream):
    """A stream whose items are the batches of a round."""

    follows_steps: ClassVar[bool] = False

    clients: Clients

    def __init__(self, clients: Clients, loaders: Loaders):
        super().__init__(clients.loss, loaders, prefetch=1)
        self.clients = clients

    def list_loaders(self) -> Sequence[Iterable[PyTree]]:
        return cast(Loaders, self.source()).loaders

    def check_solver(self, solver: Solver) -> None:
        """`Loaders` has done it."""

    def problem_of(self, data: PyTree) -> Problem:
        return _Round(self.clients, data)

    def _call_on_batch(self, x: PyTree, rebuild: Callable[[PyTree], PyTree], batch: PyTree) -> PyTree:
        return self.problem_of(batch)._call_on_all_data(x)  # pyright: ignore[reportPrivateUsage]


class _Round(Sharded):
    """The clients during one round. `data` has rows of shape (clients, batches, rows, …), and their weights."""

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    shares: Float[np.ndarray, " clients"]

    def __init__(self, clients: Clients, data: PyTree):
        for field in dataclasses.fields(Sharded):
            setattr(self, field.name, getattr(clients, field.name))
        self.data = data
        self.shares = clients.normalized_weights

    @property
    def size(self) -> int:
        _, weights = self.data
        _, batches, rows = weights.shape
        return batches * rows

    @property
    def weights(self) -> Float[np.ndarray, " clients"]:
        return self.shares

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Sharded:
        return self

    def _call_on_all_data(self, x: PyTree) -> PyTree:
        rows, _ = self.data
        return self._block_losses(x, jax.tree.map(lambda a: a.reshape(-1, *a.shape[3:]), rows))

    def read_batches(self, own: PyTree, steps: int, key: Array) -> Batch:
        rows, weights = own
        if steps != len(weights):  # a method that asks for single batches gets random ones of the round
            rows, weights = take_rows(own, jax.random.randint(key, (steps,), 0, len(weights)))
        return Batch(rows, weights)

    def ask(self, x: PyTree, own: PyTree, key: Array | None) -> tuple[Float[Array, ""], PyTree]:
        assert key is not None
        batch = take_rows(self.read_batches(own, 1, key), 0)
        return self.local_gradient(x, batch._replace(key=self.dropout_key(key)))

    def value(self, x: PyTree) -> Float[Array, ""]:
        def batch_loss(batch: PyTree) -> Array:
            rows, weights = batch
            return jnp.sum(weights * self.losses(x, rows))

        client_losses = jax.lax.map(lambda batches: jnp.mean(jax.lax.map(batch_loss, batches)), self.data)
        return weighted_finite_mean(client_losses.astype(trees.real_dtype(x)), self.weights)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return Problem.value_and_gradient(self, x)

    def minibatch(self, x: PyTree, key: Array) -> tuple[Float[Array, ""], PyTree]:
        """Compute the value and the gradient on the batches of all clients together."""
        rows, weights = self.data
        weights = self.weights[:, None, None] * weights / weights.shape[1]
        rows = jax.tree.map(lambda a: a.reshape(-1, *a.shape[3:]), rows)
        return self.local_gradient(x, Batch(rows, weights.ravel(), self.dropout_key(key)))
