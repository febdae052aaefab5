"""Evaluate a user's function at many points at once: one by one, by workers, vectorized, or compiled."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from typing import TypeAlias

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays.inputs import as_numpy, refuse_torch_module_as_function
from ..core.errors import FalllineError, InputError, check_count, check_flag, summarize_error
from .unit_cube import Point, Points, Values

__all__ = ["BatchedFunction", "Workers", "call_with_args", "check_workers", "compile_in_blocks", "make_parallel_map"]

Workers: TypeAlias = int | Callable[..., Iterable[object]]
"""A number of processes, −1 for one on each core, or a function like `map`."""

# points in a call of compiled code; most batches of a search are smaller, and one size compiles once
_POINTS_PER_BLOCK = 16


def compile_in_blocks(function: Callable[[Array], Array]) -> Callable[[Points], np.ndarray]:
    """Turn a JAX function of one point into a NumPy function of any number of points, given as rows.

    The points are evaluated in blocks of one fixed size, so that the function is compiled only once.
    """

    @jax.jit
    def evaluate_block(points: Array) -> Array:
        batched = jax.jit(jax.vmap(function))
        try:
            return batched(points)
        except Exception:  # mutable arrays, callbacks and new primitives may have no batching rule
            return jax.lax.map(function, points)

    def evaluate_rows(points: Points) -> np.ndarray:
        # Fill the last block with copies of the last point.
        padded_length = math.ceil(len(points) / _POINTS_PER_BLOCK) * _POINTS_PER_BLOCK
        padded = points[np.minimum(np.arange(padded_length), len(points) - 1)]
        blocks = [
            evaluate_block(padded[start : start + _POINTS_PER_BLOCK])
            for start in range(0, padded_length, _POINTS_PER_BLOCK)
        ]
        return np.concatenate(blocks, dtype=np.float64)[: len(points)]

    return evaluate_rows


def call_with_args(function: Callable[..., object], args: tuple, x: PyTree) -> object:
    """Return `function(x, *args)`. Unlike a closure, a partial of this can be sent to any process pool."""
    return function(x, *args)


def _name_function(function: Callable[..., object]) -> str:
    """Return the name of a user's function for error messages, looking through a partial of `call_with_args`."""
    if isinstance(function, functools.partial) and function.func is call_with_args:
        function = function.args[0]
    return getattr(function, "__name__", type(function).__name__)


class BatchedFunction:
    """Evaluates a function at rows of flat points. `calls` counts the points, and `num_undefined` those with NaN.

    **Arguments:** `argument` — the name of the function's parameter in error messages; `point` — converts a flat point
    to what the function takes; `vectorized` — whether it takes arrays with a last axis of points, as in SciPy;
    `should_stop` — once true, a function that is called point by point is not called again, and its remaining values
    are infinite.

    `has_returned_jax_array` says whether the last result was an array of JAX. The caller may then set
    `compiled_evaluation`.
    """

    def __init__(
        self,
        function: Callable[[PyTree], object],
        argument_name: str,
        unflatten: Callable[[Point], PyTree] = np.array,
        *,
        workers: Workers = 1,
        vectorized: bool = False,
        stop: Callable[[], bool] = lambda: False,
    ):
        """Store how to evaluate `function` at many points, and check that the options fit together.

        **Arguments:**
        - `argument_name`: the function's name among the caller's parameters, for error messages.
        - `unflatten`: converts a flat point to the argument of the function.
        - `workers`: evaluate the points in parallel.
        - `vectorized`: whether the function takes all points in one call.
        - `stop`: once this returns True, an evaluation of one point at a time skips the remaining points.
        """
        check_flag("vectorized", vectorized)
        self._map = make_parallel_map(workers)
        if vectorized and self._map is not None:
            raise InputError(
                "workers", got=repr(workers), expected="1 with vectorized=True, where one call takes all points"
            )

        self._function = function
        self._function_name = _name_function(function)
        self._argument_name = argument_name
        self._unflatten = unflatten
        self._is_vectorized = vectorized

        self.should_stop = stop
        self.has_returned_jax_array = False
        self.compiled_evaluation: Callable[[Points], np.ndarray] | None = None  # the caller may set a faster evaluation
        self.calls = 0  # points that were evaluated
        self.num_undefined = 0  # those with the value NaN

    def __call__(self, points: Points) -> Values:
        """Return the function's value at each row of `points`, and count the calls and the NaN values.

        Once `self.should_stop()` is true, the remaining points may be skipped, and get infinity. An exception of the
        user's function is raised as an `InputError`.
        """
        try:
            values = self._evaluate(points)
        except FalllineError:
            raise
        except Exception as error:
            refuse_torch_module_as_function(self._argument_name, self._function)
            got = f"{self._function_name}, which fails with {summarize_error(error)}"
            raise InputError(
                self._argument_name, got, expected="a function that returns NaN where it is not defined"
            ) from error

        self.calls += len(values)
        self.num_undefined += int(np.isnan(values).sum())
        skipped = np.full(len(points) - len(values), np.inf)
        return np.concatenate([values, skipped])

    def _evaluate(self, points: Points) -> Values:
        """Call the function in the fastest way it allows. After `should_stop`, there are fewer values than points."""
        if self.compiled_evaluation is not None:
            return self.compiled_evaluation(points)
        if self._is_vectorized:
            stacked = jax.tree.map(lambda *leaves: np.stack(leaves, axis=-1), *map(self._unflatten, points))
            return self._as_real_values(self._function(stacked), len(points))

        if self._map is not None and len(points) > 1:
            results = self._map(self._function, [self._unflatten(point) for point in points])
        else:
            results = (self._function(self._unflatten(point)) for point in points if not self.should_stop())
        return np.array([self._as_real_values(result, 1)[0] for result in results])

    def _as_real_values(self, result: object, count: int) -> Values:
        """Convert a result of the function to `count` numbers in float64, or raise `InputError`."""
        self.has_returned_jax_array = isinstance(result, jax.Array)
        values = as_numpy(result)
        is_jax_float = self.has_returned_jax_array and values.dtype.kind == "V"  # NumPy does not know bfloat16
        is_real = values.dtype.kind in "biuf" or is_jax_float
        if not is_real or values.size != count:
            got = f"{self._function_name} returning {values.dtype}{list(values.shape)}"
            expected = f"a real number for each of the {count} columns" if self._is_vectorized else "one real number"
            raise InputError(self._argument_name, got, expected)
        return values.astype(np.float64).ravel()


def check_workers(workers: Workers) -> None:
    """Raise an `InputError` unless this is a valid argument `workers`."""
    is_integer = isinstance(workers, int | np.integer) and not isinstance(workers, bool)
    if not callable(workers) and not (is_integer and (workers >= 1 or workers == -1)):
        raise InputError(
            "workers", got=repr(workers), expected="a number of processes, -1 for all cores, or a function like map"
        )
    if is_integer:
        check_count("workers", workers, -1)  # It refuses a number beyond 64 bits.


def make_parallel_map(workers: Workers) -> Callable[..., Iterable[object]] | None:
    """Return a function like `map` that runs on these workers, or None if this process works alone."""
    check_workers(workers)
    if callable(workers):
        return workers
    if workers == 1:
        return None
    return functools.partial(_map_in_processes, int(workers))


def _map_in_processes(count: int, function: Callable[[PyTree], object], points: list[PyTree]) -> Iterable[object]:
    """Map in joblib's processes, which take closures and are not forked: JAX's threads would not survive a fork."""
    from joblib import Parallel, delayed

    return Parallel(count, backend="loky")(delayed(function)(point) for point in points)
