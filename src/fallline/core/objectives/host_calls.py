"""Python functions of NumPy vectors, called back from compiled code, and their errors.

Numbers cross over as their bits: a callback may run in a thread that does not know that the run has 64 bits, where JAX
would round them.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.buffer_callback import buffer_callback
from jaxtyping import Array, Float, PyTree

from ..tracing._private_jax import CALLBACK_LOGGER

__all__ = ["call_on_host", "pure_host_callback", "recording_callback_error", "reraising_callback_errors"]


def call_on_host(
    function: Callable[..., Any], output_length: int, *vectors: Float[Array, " n"], user_functions: tuple[Any, ...]
) -> Float[Array, " length"]:
    """Call a Python function from compiled code. It gets float64 NumPy vectors and returns `output_length` numbers.

    The result has the vectors' dtype. `user_functions` are the user's functions inside `function`, which a checkpoint's
    fingerprint of the run must cover.
    """
    dtype = vectors[0].dtype
    bits = [jax.lax.bitcast_convert_type(vector, jnp.uint32) for vector in vectors]
    result_shape = jax.ShapeDtypeStruct(
        (output_length, *bits[0].shape[1:]), jnp.uint32
    )  # float64 adds an axis of 2 words

    callback = _BitwiseCallback(function, np.dtype(dtype), user_functions)
    result_bits = pure_host_callback(callback, result_shape, *bits, vmap_method="expand_dims")
    return jax.lax.bitcast_convert_type(result_bits, dtype)


def pure_host_callback(function: Callable[..., PyTree], shapes: PyTree, *arguments: PyTree, vmap_method: str) -> PyTree:
    """Call a pure function of arrays from compiled code, with the arguments of `jax.pure_callback`.

    `pure_callback` leaves the copying of large arguments to XLA's thread pool, so it deadlocks if it occupies the only
    thread, as on one core. A buffer callback needs no second thread, but would run once for each device of a mesh.
    """
    if _is_on_one_cpu():
        return buffer_callback(_BufferCallback(function, _copy_buffer), shapes, vmap_method=vmap_method)(*arguments)
    return jax.pure_callback(function, shapes, *arguments, vmap_method=vmap_method)


def _copy_buffer(buffer: object) -> np.ndarray:
    """Copy an argument, since XLA reuses its buffers and the user's function may keep it."""
    return np.asarray(buffer).copy()


def _is_on_one_cpu() -> bool:
    return jax.default_backend() == "cpu" and jax.device_count() == 1


def call_with_all_bits(function: Callable[..., PyTree], types: PyTree, *arguments: PyTree) -> PyTree:
    """Call a pure function of pytrees of NumPy arrays from compiled code, for results with these shapes and dtypes.

    The arrays may be views of XLA's memory, so the function must neither change nor keep them.
    """
    arguments = jax.tree.map(jnp.asarray, arguments)
    if _is_on_one_cpu():
        return buffer_callback(_BufferCallback(function, np.asarray), types, vmap_method="sequential")(*arguments)
    callback = _WordCallback(function, jax.tree.map(jax.typeof, arguments), types)
    word_types = jax.eval_shape(lambda results: jax.tree.map(_to_words, results), types)
    words = pure_host_callback(callback, word_types, *jax.tree.map(_to_words, arguments), vmap_method="sequential")
    return jax.tree.map(_from_words, words, types)


def _to_words[AnyArray: (Array, np.ndarray)](array: AnyArray) -> AnyArray:
    return array.ravel().view(np.uint32) if array.dtype.itemsize == 8 else array


def _from_words[AnyArray: (Array, np.ndarray)](words: AnyArray, kind: jax.ShapeDtypeStruct) -> AnyArray:
    return words.view(kind.dtype).reshape(kind.shape) if kind.dtype.itemsize == 8 else words


class _WordCallback:
    """A function whose arrays of 64 bits cross as pairs of words. A checkpoint's fingerprint covers `__wrapped__`."""

    def __init__(self, function: Callable[..., PyTree], argument_types: PyTree, result_types: PyTree):
        self.__wrapped__ = function
        self._argument_types = argument_types
        self._result_types = result_types

    def __call__(self, *words: PyTree) -> PyTree:
        with recording_callback_error():
            results = self.__wrapped__(*jax.tree.map(_from_words, words, self._argument_types))
        return jax.tree.map(lambda result, kind: _to_words(np.asarray(result, kind.dtype)), results, self._result_types)


class _BufferCallback:
    """A function of arrays, which `convert` makes of buffers. A checkpoint's fingerprint covers `__wrapped__`."""

    def __init__(self, function: Callable[..., PyTree], convert: Callable[[object], np.ndarray]):
        self.__wrapped__ = function
        self._convert = convert

    def __call__(self, context: object, outputs: PyTree, *buffers: PyTree) -> None:
        leaves, structure = jax.tree.flatten(buffers)
        with recording_callback_error():
            answers = self.__wrapped__(*structure.unflatten(map(self._convert, leaves)))
        for output, answer in zip(jax.tree.leaves(outputs), jax.tree.leaves(answers), strict=True):
            target = np.asarray(output)
            target[...] = np.asarray(answer).reshape(target.shape)


class _BitwiseCallback:
    """What JAX calls: takes and returns the bits of vectors. Under `vmap` they have further axes in front."""

    def __init__(self, function: Callable[..., Any], dtype: np.dtype, user_functions: tuple[Any, ...]):
        self.function = function
        self.dtype = dtype
        self.__wrapped__ = user_functions

    def __call__(self, *bits: np.ndarray) -> np.ndarray:
        """Decode vectors from their raw bits, apply the user's function, and return the raw bits of the results.

        JAX would round float64 in a thread that is not set to 64 bits, so floats cross the callback as uint32. Under
        `vmap` the arguments have leading batch axes, and the function is called once for each member of the batch.
        """
        arguments = [self._decode(argument_bits) for argument_bits in bits]  # Each has the shape (*batch, n).
        batch_shape = np.broadcast_shapes(*(argument.shape[:-1] for argument in arguments))

        def flatten_batch(argument: np.ndarray) -> np.ndarray:
            n = argument.shape[-1]
            return np.broadcast_to(argument, (*batch_shape, n)).reshape(-1, n)

        arguments_per_call = zip(*map(flatten_batch, arguments), strict=True)

        # An error of the function is remembered, so that it can be raised again in the place of JAX's report.
        with recording_callback_error():
            results = np.stack([np.atleast_1d(self.function(*vectors)) for vectors in arguments_per_call])
        return self._encode(results, batch_shape)

    def _decode(self, bits: np.ndarray) -> np.ndarray:
        """Reinterpret an array of uint32 as floats of `self.dtype`, and return them in float64."""
        floats = np.asarray(bits).view(self.dtype).astype(np.float64)

        # A float64 arrives as a last axis of two uint32. The view has shrunk that axis to length 1.
        is_float64 = self.dtype.itemsize == 8
        return floats[..., 0] if is_float64 else floats

    def _encode(self, results: np.ndarray, batch_shape: tuple[int, ...]) -> np.ndarray:
        """Cast the rows of `results` to `self.dtype`, and return their bits as uint32 with leading batch axes."""
        with np.errstate(over="ignore"):  # A number that is too large for the dtype becomes infinite.
            floats = results.astype(self.dtype)
        bits = floats.view(np.uint32)

        is_float64 = self.dtype.itemsize == 8
        if is_float64:  # Each float64 becomes a last axis of two uint32.
            return bits.reshape(*batch_shape, -1, 2)
        return bits.reshape(*batch_shape, -1)


# The latest errors that functions on the host have raised. JAX passes on only their text.
_host_errors: deque[BaseException] = deque(maxlen=16)


@contextmanager
def recording_callback_error() -> Generator[None]:
    """Remember an error that a callback raises in this block, so that `reraising_callback_errors` can reraise it."""
    try:
        yield
    except BaseException as error:
        _host_errors.append(error)
        raise


@contextmanager
def reraising_callback_errors() -> Generator[None]:
    """Replace JAX's long report of a failed callback in this block by the error that the callback itself raised.

    JAX passes on only the text of such an error. So each callback stores its error in `_host_errors`. The stored error
    is recognized by its type name and its message in JAX's report.
    """
    try:
        yield
    except Exception as report:  # JAX's report has no single type.
        text = str(report)
        stored_errors = tuple(_host_errors)  # This is a copy, since other threads may append.
        matches = [error for error in stored_errors if type(error).__name__ in text and str(error) in text]
        if not matches:
            raise
        for error in matches:
            with suppress(ValueError):  # Another thread may have removed the error already.
                _host_errors.remove(error)
        original_error = matches[0]
        raise original_error.with_traceback(None) from original_error.__cause__


def _is_unreported(record: logging.LogRecord) -> bool:
    """Whether a record of JAX's log is about anything but an error that `reraising_callback_errors` will raise."""
    return record.exc_info is None or not any(record.exc_info[1] is error for error in tuple(_host_errors))


logging.getLogger(CALLBACK_LOGGER).addFilter(_is_unreported)  # JAX also logs each error with its traceback
