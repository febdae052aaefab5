"""Evaluate a user's function at many points at once: one by one, by workers, vectorized, or compiled."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Self

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays.inputs import as_numpy, refuse_torch_module_as_function
from ..core.errors import FalllineError, InputError, check_flag, summarize_error
from ..parts.workers import (
    Parcel,
    TaskDropped,
    UnfitWorkers,
    WorkerPool,
    Workers,
    check_workers,
    values_agree,
    wait_for,
)
from .unit_cube import Point, Points, Values

__all__ = ["BatchedFunction", "call_with_args", "compile_in_blocks"]

_EPSILON = float(np.finfo(np.float64).eps)
_NUM_WORKER_REPEATS = 8  # of a call with a doubted value; a random count often repeats itself a few times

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
    """Return `function(x, *args)`. Error messages look through a partial of this."""
    return function(x, *args)


def _name_function(function: Callable[..., object]) -> str:
    """Return the name of a user's function for error messages, looking through a partial of `call_with_args`."""
    if isinstance(function, functools.partial) and function.func is call_with_args:
        function = function.args[0]
    return getattr(function, "__name__", type(function).__name__)


def _call_in_worker(
    function: Callable[[PyTree], object], unflatten: Callable[[Point], PyTree], point: Point, _check: Callable[[], None]
) -> np.ndarray:
    """Return the function's result in NumPy, since unpickling an array of JAX may round it to 32 bits."""
    with np.errstate(all="ignore"):
        result = function(unflatten(point))
    values = as_numpy(result)
    return values.astype(np.float64) if isinstance(result, jax.Array) and values.dtype.kind == "V" else values


class BatchedFunction:
    """Evaluates a function at rows of flat points. `calls` counts the points, and `num_undefined` those with NaN.

    **Arguments:** `argument` — the name of the function's parameter in error messages; `point` — converts a flat point
    to what the function takes; `vectorized` — whether it takes arrays with a last axis of points, as in SciPy;
    `should_stop` — once true, a function that is called point by point is not called again, and its remaining values
    are infinite.

    `has_returned_jax_array` says whether the last result was an array of JAX. The caller may then set
    `compiled_evaluation`. Use it in a `with` block, whose end confirms the workers' lowest value and ends them.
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
        check_workers(workers)
        if vectorized and workers != 1:
            raise InputError(
                "workers", got=repr(workers), expected="1 with vectorized=True, where one call takes all points"
            )

        self._function = function
        self._function_name = _name_function(function)
        self._argument_name = argument_name
        self._unflatten = unflatten
        self._is_vectorized = vectorized
        parcel = Parcel(functools.partial(_call_in_worker, function, unflatten), is_thread_safe=True)
        self._pool = WorkerPool(workers, parcel)
        self._lowest_of_workers: tuple[float, Point] | None = None  # of those in other processes

        self.should_stop = stop
        self.has_returned_jax_array = False
        self.compiled_evaluation: Callable[[Points], np.ndarray] | None = None  # the caller may set a faster evaluation
        self.calls = 0  # points that were evaluated
        self.num_undefined = 0  # those with the value NaN

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        with self._pool:
            if error_type is None and self._lowest_of_workers and not self._is_confirmed(*self._lowest_of_workers):
                got = "a function that has other values in a worker at some points"
                raise InputError("workers", got, expected="1, or a function that is the same in every process")

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning if workers have failed."""
        return self._pool.warnings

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

        values = self._evaluate_by_workers(points) if len(points) > 1 else []
        values += [self._evaluate_here(point) for point in points[len(values) :] if not self.should_stop()]
        return np.array(values)

    def _evaluate_here(self, point: Point) -> float:
        return self._as_real_values(self._function(self._unflatten(point)), 1)[0]

    def _evaluate_by_workers(self, points: Points) -> list[float]:
        """Return the values of the first points. Those from other processes count once one of them is confirmed."""
        values, is_from_other_process = self._ask_workers(points, self.should_stop)
        if not is_from_other_process:
            return values

        row = int(np.argmin(np.nan_to_num(values, nan=np.inf)))
        if self._lowest_of_workers is None and not self._is_confirmed(values[row], points[row]):
            self._pool.note_failure(UnfitWorkers("the function has other values in a worker"))
            return []
        if self._lowest_of_workers is None or values[row] < np.nan_to_num(self._lowest_of_workers[0], nan=np.inf):
            self._lowest_of_workers = values[row], points[row].copy()
        return values

    def _ask_workers(self, points: Points, should_stop: Callable[[], bool]) -> tuple[list[float], bool]:
        """Return the values up to a stop or a failure, and whether any has come from another process."""

        def check_limits() -> None:
            if should_stop():
                raise TaskDropped

        values: list[float] = []
        is_from_other_process = False
        self._pool.start(len(points))
        if not self._pool.is_available or should_stop():
            return values, is_from_other_process

        submitted = self._pool.submit(points)
        with contextlib.closing(submitted), contextlib.suppress(TaskDropped):
            for _, future in submitted:
                reply = wait_for(future, check_limits)
                if reply.error is not None:
                    self._pool.note_failure(reply.error)
                    break
                values.append(self._as_real_values(reply.value, 1)[0])
                is_from_other_process |= reply.is_from_other_process
                check_limits()
        return values, is_from_other_process

    def _is_confirmed(self, value: float, point: Point) -> bool:
        """Return whether the function has a worker's value here too, or differs by noise. These calls do not count."""
        with np.errstate(all="ignore"):
            if values_agree(value, functools.partial(self._evaluate_here, point), _EPSILON):
                return True

            # A value that was chosen as the lowest may be a rare event. Then other calls of the workers differ from it.
            repeats, _ = self._ask_workers(np.tile(point, (_NUM_WORKER_REPEATS, 1)), should_stop=lambda: False)
            other_values = [repeat for repeat in repeats if not np.array_equal(repeat, value, equal_nan=True)]
            evaluate = functools.partial(self._evaluate_here, point)
            return bool(other_values) and values_agree(np.median(other_values), evaluate, _EPSILON)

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
