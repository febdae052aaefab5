"""Runs over several processes.

Where the problem's arrays are sharded over processes, each process calls `minimize` with the same arguments. The
compiled loops communicate by collective operations, so all processes must run the same chunks: between two chunks they
agree on what to do next.

The default solver takes the same steps in each process, since all get the same values and derivatives. Only the clock,
Ctrl-C, a callback and an error differ between processes, so each decision that depends on these is made jointly.
"""

from __future__ import annotations

import contextlib
from collections.abc import Generator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jaxtyping import PyTree

from ..errors import InputError, RunError

__all__ = ["ProcessTeam", "gather_full_array", "is_multiprocess_array", "is_sharded"]

_MAX_NUMBERS = 5  # in a message; all messages have one length, so that the notice of an error can answer any of them
_END_OF_CALL = -1  # the subject of the last message


def is_multiprocess_array(leaf: object) -> bool:
    """Whether an array is on devices of several processes."""
    return isinstance(leaf, jax.Array) and not leaf.is_fully_addressable


def is_sharded(leaf: object) -> bool:
    """Whether an array is on several devices."""
    return isinstance(leaf, jax.Array) and len(leaf.sharding.device_set) > 1


def gather_full_array(leaf: Any) -> Any:
    """Return the whole array, readable on this host. If other processes hold shards of it, all of them must call."""
    if not is_multiprocess_array(leaf) or leaf.is_fully_replicated:
        return leaf
    return multihost_utils.process_allgather(leaf, tiled=True)


def replicate_over_processes(leaf: PyTree) -> PyTree:
    """Give each process a whole copy of an array of which others hold shards. All of them must call."""
    if not is_multiprocess_array(leaf) or leaf.is_fully_replicated:
        return leaf
    return jax.device_put(leaf, jax.NamedSharding(leaf.sharding.mesh, jax.P()))


class ProcessTeam:
    """The processes of a run: all of them if an array of `parts` is spread over processes, else this one alone."""

    _failure: str | None = None  # why the processes can no longer communicate
    _own_error: Exception | None = None

    def __init__(self, parts: PyTree):
        self.is_multiprocess = any(is_multiprocess_array(leaf) for leaf in jax.tree.leaves(parts))

    @property
    def index(self) -> int:
        """The number of this process in the team."""
        return jax.process_index() if self.is_multiprocess else 0

    @property
    def is_primary(self) -> bool:
        """Whether this process is the one that writes files and shows progress."""
        return self.index == 0

    def max_over_processes(self, *numbers: Any) -> tuple[Any, ...]:
        """Return the maximum of each number over all processes, so that they all decide alike."""
        return self._exchange(len(numbers), numbers) if self.is_multiprocess else numbers

    def check_same(self, argument: str, number: int, expected: str) -> None:
        """Raise an `InputError` in all processes unless they have the same `number`, which describes an argument."""
        largest, negated_smallest = self.max_over_processes(number, -number)
        if largest != -negated_smallest:
            raise InputError(argument, got="one that differs between the processes", expected=expected)

    @contextlib.contextmanager
    def failing_together(self) -> Generator[None]:
        """Run a block that all processes leave together. After an error in one, the others raise a `RunError`."""
        try:
            yield
        except Exception as error:
            self.announce_failure(error)
            raise
        self._exchange(_END_OF_CALL)

    def announce_failure(self, error: Exception) -> None:
        """Tell the other processes of an error in this one, unless they know of a failure already."""
        if self._failure is None:
            self._own_error = error
            with contextlib.suppress(RunError):
                self._exchange(_END_OF_CALL, has_failed=True)

    def _exchange(self, subject: int, numbers: Sequence[float] = (), *, has_failed: bool = False) -> tuple[float, ...]:
        """Return the maxima of the numbers. Raise a `RunError` if a process has failed, or sent another `subject`."""
        if self._failure is not None:
            raise RunError(self._failure) from self._own_error
        padding = [0] * (_MAX_NUMBERS - len(numbers))
        message = np.array([self.index if has_failed else -1, subject, -subject, *numbers, *padding], np.float64)
        with self._noting_lost_connection():
            failed_index, max_subject, negated_min_subject, *maxima = self._elementwise_max(message).tolist()

        if failed_index >= 0:
            self._failure = f"process {failed_index:.0f} has raised an error, which ends the call in all processes"
        elif max_subject != -negated_min_subject:
            self._failure = "the processes have taken different steps; give all of them the same arguments"
        if self._failure is not None:
            raise RunError(self._failure)
        return tuple(maxima[: len(numbers)])

    @contextlib.contextmanager
    def _noting_lost_connection(self) -> Generator[None]:
        """Turn the error of a collective operation into a `RunError`, after which no other one is tried."""
        try:
            yield
        except RuntimeError as error:
            self._failure = "the connection to another process is lost"
            raise RunError(self._failure) from error

    def _elementwise_max(self, message: np.ndarray) -> np.ndarray:
        return np.max(multihost_utils.process_allgather(message.astype(np.float32)), axis=0)


def place_like(array: np.ndarray, template: jax.Array) -> jax.Array:
    """Place a host's array on the devices of `template`, with its sharding. Every process must have the whole array."""
    if is_sharded(template):
        host = np.asarray(array)
        return jax.make_array_from_callback(template.shape, template.sharding, lambda index: host[index])
    return jnp.array(array)
