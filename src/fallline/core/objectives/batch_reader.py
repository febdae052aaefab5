"""Read batches from any loader in a background thread, and know the position after each."""

from __future__ import annotations

import base64
import collections
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import numpy as np
from jaxtyping import PyTree

from ..errors import InputError
from ..models.tensors import as_tensor, is_tensor

__all__ = ["BatchReader", "from_json", "to_json"]

_END_OF_BATCHES = object()  # stands for the batch after the last one

LoaderPosition = dict[str, Any]
"""A loader's position as JSON, under one key that says how it is restored: "index", "loader" or "iterator"."""


class BatchReader:
    """Reads and converts batches, `ahead` of them in advance. An iterable starts again at its end, an iterator not.

    With `tracks`, `position` is the loader's position after the last batch that was taken, or None if the loader
    cannot tell. A sequence can, and so can a loader with `state_dict` and `load_state_dict` (torchdata), and one whose
    iterator has `get_state` and `set_state` (Grain).

    **Raises:** `InputError` for a loader without batches.
    """

    loaders: Sequence[Iterable[PyTree]] = ()
    """The user's loaders from which the batches come, by which a checkpoint recognizes its data."""

    def __init__(
        self,
        batches: Iterable[Any],
        convert: Callable[[Any], Any],
        num_prefetched: int,
        *,
        tracks_position: bool,
        argument: str = "batches",
    ):
        """Open the loader `batches`, and peek at its first batch.

        `first_batch` is read at once, and is still the first batch that the reader yields.

        **Arguments:**
        - `convert`: a function that is applied to every batch.
        - `num_prefetched`: the number of batches that a background thread reads in advance.
        - `tracks_position`: whether to note the loader's position after each batch.
        - `argument`: the loader's name in an error message.
        """
        self._batches = batches
        self._convert = convert
        self.num_prefetched = num_prefetched
        self._tracks_position = tracks_position
        self._iterator = iter(batches)
        self._count = 0  # of the batches read in the current pass

        # The background thread, and the queue of its pending reads. Each read gives (batch, position after the batch).
        self._thread = ThreadPoolExecutor(1)
        self._queue = collections.deque[Future[Any]]()

        # Reads that were made in the calling thread. They are served before those in the queue.
        self._ready = collections.deque([self._read()])

        # The position after the last batch that was served. None has been served yet.
        self.position: Any = None
        self.first_batch, self._first_position = self._ready[0]
        if self.first_batch is _END_OF_BATCHES:
            raise InputError(argument, got="none", expected="an iterable with at least one batch")

    def peek(self, count: int) -> list[Any]:
        """Return the first `count` batches, or all of a shorter iterator, without consuming them. Call it first."""
        while len(self._ready) < count and self._ready[-1][0] is not _END_OF_BATCHES:
            self._ready.append(self._read())
        return [batch for batch, _ in self._ready if batch is not _END_OF_BATCHES][:count]

    def seek(self, position: Any) -> bool:
        """Move the loader to a stored position, and return whether that was possible. Call it before `next_batch`.

        A position is a dictionary with one key, which says how it is restored: "index" into a sequence, the state of
        the "loader", or the state of its "iterator". It is None for a loader that cannot tell its position.
        """
        if position is None or self._first_position is None:
            return False
        is_same_kind_of_loader = position.keys() == self._first_position.keys()
        if not is_same_kind_of_loader:
            return False

        loader: Any = self._batches
        if "index" in position:
            self._count = position["index"]
            self._iterator = map(loader.__getitem__, range(self._count, len(loader)))
        elif "loader" in position:
            loader.load_state_dict(from_json(position["loader"]))
            self._iterator = iter(loader)
        else:
            self._iterator.set_state(from_json(position["iterator"]))  # type: ignore[attr-defined]

        # Drop the batches that were read from the old position.
        self._ready.clear()
        self.position = position
        return True

    def next_batch(self) -> PyTree:
        """Return the next batch, or None after the last one, and let the background thread read further ahead.

        `_ready` has batches that were read before the thread started, and `_queue` has the futures of its reads.
        `position` is set to the loader's position after the returned batch.
        """
        if self.num_prefetched:
            # Keep `num_prefetched` reads queued after this call. If no batch is ready, this call takes one from the
            # queue, so one more is requested.
            queue_length = self.num_prefetched if self._ready else self.num_prefetched + 1
            while len(self._queue) < queue_length:
                self._queue.append(self._thread.submit(self._read))

        if self._ready:
            batch, position = self._ready.popleft()
        elif self.num_prefetched:
            batch, position = self._queue.popleft().result()
        else:
            batch, position = self._read()

        if batch is _END_OF_BATCHES:
            return None
        self.position = position
        return batch

    def close(self) -> None:
        """End the thread."""
        self._thread.shutdown(cancel_futures=True)

    def _read(self) -> tuple[PyTree, LoaderPosition | None]:
        """Read and convert one batch, and return it with the position after it. An exhausted iterable starts again."""
        batch = next(self._iterator, _END_OF_BATCHES)
        if batch is _END_OF_BATCHES and not isinstance(self._batches, Iterator):
            self._iterator = iter(self._batches)
            self._count = 0
            batch = next(self._iterator, _END_OF_BATCHES)
        if batch is _END_OF_BATCHES:
            return _END_OF_BATCHES, None
        self._count += 1
        return self._convert(batch), self._position() if self._tracks_position else None

    def _position(self) -> LoaderPosition | None:
        """Ask the loader for its position. Return None if it cannot tell, or not in a form that JSON can hold."""
        loader: Any = self._batches
        try:
            if hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict"):
                return {"loader": to_json(loader.state_dict())}
            if hasattr(self._iterator, "get_state") and hasattr(self._iterator, "set_state"):
                state = self._iterator.get_state()  # type: ignore[attr-defined]
                return None if state is None else {"iterator": to_json(state)}
        except _NotSerializableError:
            return None
        return {"index": self._count} if isinstance(loader, Sequence) else None


class _NotSerializableError(Exception):
    """A loader's state has an object that only pickle could store."""


def to_json(value: PyTree) -> PyTree:
    """Encode a loader's state for JSON. Scalars and strings stay as they are; all else becomes `{type: content}`.

    A mapping becomes a flat list in which keys and values alternate, since JSON allows only strings as keys. A numeric
    array or tensor becomes [dtype, shape, bytes]. Any other object raises `_NotSerializableError`.
    """
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, bytes):
        return {"bytes": base64.b64encode(value).decode()}
    if isinstance(value, Mapping):
        return {"dict": [to_json(part) for part in itertools.chain(*value.items())]}
    if type(value) in (list, tuple):
        return {type(value).__name__: [to_json(part) for part in value]}

    if is_tensor(value) or isinstance(value, np.ndarray | np.generic):
        array = np.asarray(value)
        if array.dtype.kind in "biuf":
            kind = "tensor" if is_tensor(value) else "array"
            return {kind: [array.dtype.str, to_json(array.shape), to_json(array.tobytes())]}
    raise _NotSerializableError


def from_json(value: PyTree) -> PyTree:
    """Decode a loader's state that `to_json` has encoded as nested `{type: content}`."""
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "bytes":
        return base64.b64decode(content)

    parts = [from_json(part) for part in content]
    if kind in ("array", "tensor"):
        dtype, shape, data = parts
        array = np.frombuffer(data, dtype).reshape(shape).copy()
        return as_tensor(array) if kind == "tensor" else array[()]  # an array without axes becomes a scalar
    if kind == "dict":  # keys and values alternate
        return dict(zip(parts[::2], parts[1::2], strict=True))
    return parts if kind == "list" else tuple(parts)
