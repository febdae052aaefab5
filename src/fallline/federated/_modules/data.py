"""The data of one client: rows in arrays, or batches from a loader that is read only when they are needed."""

from __future__ import annotations

import functools
import itertools
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TypedDict

import numpy as np
from jaxtyping import PyTree

from ...core.arrays._columns import reorder_frame_columns
from ...core.arrays.inputs import as_unrounded_arrays
from ...core.errors import InputError
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor, map_arrays
from ...core.models.torch_random import list_generators, preserving_random_state
from ...core.objectives.batch_reader import BatchReader
from .._training.streams import count_items
from ..clients import count_examples, take_rows
from .loss import count_rows

MAX_SAMPLE_BATCHES = 32  # at most, which stand in for a client's data in measurements
_SAMPLE_BYTES = 2**23  # from which a loader's sample gets no further batch, since every client keeps one


class LoaderExhausted(InputError):
    """An iterator has no further batch."""


class LoaderPosition(TypedDict):
    """Where a loader is: its seed, the number of batches taken, and its own state if it tells that."""

    seed: int
    taken: int
    state: object


class ArrayData:
    """A client's arrays, and the `name` by which errors refer to them."""

    def __init__(self, rows: PyTree, batch_size: int | None, name: str):
        self.name = name
        self.rows = rows
        self.size = count_examples(rows)
        self.batch_size = batch_size or max(self.size, 1)
        self.batches_per_pass = self.size / self.batch_size

    def batch_indices(self) -> list[np.ndarray]:
        """Divide the indices of all rows into batches: mixed and none short, as batch normalization needs."""
        if self.size == 0:
            return []
        order = np.random.default_rng(0).permutation(self.size)
        return np.array_split(order, max(1, self.size // self.batch_size))

    def sample(self, count: int) -> list[PyTree]:
        """Return up to so many batches, the same at each call."""
        return [take_rows(self.rows, indices) for indices in self.batch_indices()[:count]]

    def read_all(self) -> Iterator[PyTree]:
        """Yield all rows, in batches."""
        return (take_rows(self.rows, indices) for indices in self.batch_indices())


class LoaderData:
    """A client's loader, which starts again at its end unless it is an iterator.

    The global random generators are seeded for each batch. So the loader shuffles in the same way whoever else is read,
    and a new process can go to a `position`. `tables` is shared by all clients, and holds the first batch of frames.
    """

    def __init__(self, loader: Iterable[PyTree], name: str, seed: int, *, tracks: bool, tables: list[PyTree]):
        self.loader = loader
        self.name = name
        self.batches_per_pass = count_items(loader)
        self.position = LoaderPosition(seed=seed, taken=0, state=None)
        self._tracks_position = tracks
        self._tables = tables
        self._reader: BatchReader | None = None
        self._next_batch_index = 0  # number of the batch that the reader gives next
        self._first_batches: list[PyTree] = []
        self._first_bytes = 0

    @functools.cached_property
    def stated_size(self) -> int:
        """The number of rows in one pass of a PyTorch `DataLoader`, found without reading any data.

        The result is 0 if the loader has no batch sampler or no length. A `DataLoader` has no batch sampler if its data
        set yields whole batches.
        """
        batch_sampler = getattr(self.loader, "batch_sampler", None)
        if batch_sampler is None or not self.batches_per_pass:
            return 0
        torch = import_torch()
        if type(batch_sampler) is torch.utils.data.BatchSampler:
            # For a sampler without a length, take the length of the data set.
            return count_items(batch_sampler.sampler) or count_items(getattr(self.loader, "dataset", None))

        # A custom batch sampler may use only some rows, so count the indices that it yields in one pass.
        # The counting runs with a 32-bit seed and restores the random generators afterward.
        generators = list_generators(batch_sampler)
        with preserving_random_state(self.position["seed"] % 2**32, extra_generators=generators):
            return sum(len(indices) for indices in itertools.islice(batch_sampler, self.batches_per_pass))

    @property
    def size(self) -> int:
        """The number of rows of a pass, or of the sample if the loader has no length. It may read the first batch."""
        if not self.batches_per_pass:
            return sum(map(count_rows, self.sample(MAX_SAMPLE_BATCHES)))
        return self.stated_size or self.batches_per_pass * count_rows(self.sample(1)[0])

    def take_batch(self) -> PyTree:
        """Return the loader's next batch, and advance `self.position`.

        The position records the number of batches taken, and the loader's own state if the loader reports one.

        **Raises:** `LoaderExhausted` if the loader is an iterator that has ended.
        """
        # Batches are numbered from 0, so the count of batches taken is the number of the next batch.
        batch_number = self.position["taken"]

        # `sample(n)` returns the loader's first n batches from a cache. The cache is small, so it may return fewer.
        cached_batches = self.sample(batch_number + 1)
        if batch_number < len(cached_batches):
            batch, loader_state = cached_batches[batch_number], None
        else:
            batch, loader_state = self._read_uncached_batch(batch_number)

        if batch is None:
            raise LoaderExhausted(self.name, f"an iterator of {batch_number} batches", "enough for its rounds")
        self.position = LoaderPosition(seed=self.position["seed"], taken=batch_number + 1, state=loader_state)
        return batch

    def _read_uncached_batch(self, batch_number: int) -> tuple[PyTree, object]:
        """Read the batch with this number from the loader.

        Return the batch, which is None at the end of an iterator, and the loader's own state after the batch.
        """
        assert self._reader is not None
        is_reader_behind = self._next_batch_index < batch_number  # This happens when a run resumes.
        if is_reader_behind:
            self._skip_to(batch_number)
        batch = self._read_next()
        return batch, self._reader.position

    def sample(self, count: int) -> list[PyTree]:
        """Return up to `count` of the loader's first batches, without consuming them.

        The batches are cached, so that `take_batch` still returns them later. The cache is limited in its number of
        batches and in its bytes.
        """
        max_count = min(count, MAX_SAMPLE_BATCHES, self.batches_per_pass or math.inf)
        while len(self._first_batches) < max_count and self._first_bytes < _SAMPLE_BYTES:
            batch = self._read_next()
            if batch is None:
                break
            self._first_batches.append(batch)
            for array in arrays_by_path(batch).values():
                if not getattr(array, "is_sparse", False):
                    self._first_bytes += array.nbytes
        return self._first_batches[:count]

    def read_all(self) -> Iterator[PyTree]:
        """Read a separate pass of the loader, or return the sample if it has no length or can be read only once."""
        if not self.batches_per_pass or isinstance(self.loader, Iterator):
            return iter(self.sample(MAX_SAMPLE_BATCHES))
        return map(self._convert, self.loader)

    def _read_next(self) -> PyTree:
        """Read a batch, with the global generators seeded by its number. Return None at an iterator's end."""
        seed = zlib.crc32(repr((self.position["seed"], self._next_batch_index)).encode())
        with preserving_random_state(seed):
            if self._reader is None:
                self._reader = BatchReader(
                    self.loader, self._convert, 0, tracks_position=self._tracks_position, argument=self.name
                )
            self._next_batch_index += 1
            return self._reader.next_batch()

    def _skip_to(self, number: int) -> None:
        """Advance the reader until its next batch is the batch with this `number`.

        A run needs this when it resumes from a checkpoint. If the loader's state was stored, the state is restored.
        Otherwise the earlier batches are read and discarded.
        """
        assert self._reader is not None
        was_restored = self._reader.seek(self.position["state"])
        if was_restored:
            self._next_batch_index = number
            return

        # Round down to the first batch of the current pass over the data. A loader without a length starts at 0.
        start_of_pass = number - number % self.batches_per_pass if self.batches_per_pass else 0

        # A `DataLoader` whose `generator` is None shuffles with the global generator, which is seeded anew for each
        # batch. Its order is then independent of earlier passes, so these need not be read. The default True excludes
        # loaders that have no attribute `generator`.
        uses_global_generator = getattr(self.loader, "generator", True) is None
        if uses_global_generator and start_of_pass > self._next_batch_index:
            self._reader = None  # The next read opens a new reader.
            self._next_batch_index = start_of_pass
        while self._next_batch_index < number:
            self._read_next()

    def _convert(self, batch: PyTree) -> PyTree:
        """Copy a batch, since a loader may fill the same buffer again. Tables and lists of numbers become arrays."""
        if not any(map(is_tensor, arrays_by_path(batch).values())):
            if not self._tables:  # the first such batch of any client sets the order of the columns
                self._tables.append(batch)
            batch = as_unrounded_arrays(reorder_frame_columns(f"a batch of {self.name}", batch, self._tables[0]))
        return map_arrays(lambda _, a: a.detach().clone() if is_tensor(a) else np.array(a), batch)


def as_pytree(data: PyTree) -> PyTree:
    """Convert mappings in a client's arrays, such as a tokenizer's `BatchEncoding`, to dictionaries."""
    if isinstance(data, import_torch().utils.data.Dataset):
        raise InputError("clients", got=f"a {type(data).__name__}", expected="arrays, or a DataLoader of that data set")
    if isinstance(data, Mapping):
        return dict(data)
    return type(data)(map(as_pytree, data)) if type(data) in (tuple, list) else data
