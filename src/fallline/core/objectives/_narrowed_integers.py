"""The check of data that enter JAX: arithmetic on their 64-bit integers must not wrap around in JAX's 32 bits."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Hashable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..arrays import trees
from ..arrays._exact_integers import recall_narrowed
from ..arrays._generic_points import perturb
from ..arrays.inputs import needs_64_bits
from ..errors import InputError, is_traced
from ..tracing._integer_overflow import OverflowFinder
from ..tracing.program import Program, StaticPart, trace_to_program
from ._plain_calls import real_vector
from ._table_loss import has_frames
from .problem import Problem

__all__ = ["IntegerCheck", "IntegerOverflowError", "check_integers", "has_64_bit_integers"]

_Traced = tuple[Program, Sequence[PyTree]]  # a program, and the arrays that it captures

_ROUNDING = 1e-5  # of the largest result; NumPy and JAX add numbers in float32 in different orders
_MAX_ORDINARY = 2**20  # Labels and tokens are smaller, but only one in 2,000 integers that have wrapped around is.

# The smallest integer whose square wraps around. Sums and small multiples of it, as of labels and indices, do not.
_PUBLIC_INTEGER = math.isqrt(2**31) + 1


class IntegerOverflowError(InputError):
    """The error after which a caller may let PyTorch compute the function."""


def has_64_bit_integers(leaf: object) -> bool:
    """Tell whether this is Python's integer, or an array or a tensor of 64-bit integers."""
    return type(leaf) is int or str(getattr(leaf, "dtype", None)).removeprefix("torch.") in ("int64", "uint64")


def check_integers(problem: Problem, x: PyTree, *, is_private: bool = False, argument: str = "problem") -> None:
    """Apply an `IntegerCheck` to all arrays of a problem."""
    check = IntegerCheck(
        argument,
        problem.label,
        lambda point, problem: problem._call_on_all_data(point),  # pyright: ignore[reportPrivateUsage]
        x,
        is_table=has_frames(problem),
        is_private=is_private,
    )
    check(problem)


class IntegerCheck:
    """Refuses data on which `function(x, data)` wraps integers around in JAX, although a plain call does not.

    It may see every batch of a stream. The function is traced once for each shape, and only if there are such integers.

    **Arguments:**
    - `argument`, `label`: the names of the argument and of the function in the message.
    - `is_table`: whether the data include the matrix of a frame, which may hold 64-bit integers as floats.
    - `is_private`: whether to judge made-up data of the same shapes first, so that the refusal of a product tells
        nothing of the rows. A sum or a multiple, as in `2 * y - 1`, is refused only if it does wrap around.
    """

    def __init__(
        self,
        argument: str,
        label: str,
        function: Callable[[PyTree, PyTree], PyTree],
        x: PyTree,
        *,
        is_table: bool = False,
        is_private: bool = False,
    ):
        self._argument = argument
        self._label = label
        self._function = function
        self._x = x
        self._is_table = is_table
        self._is_private = is_private
        self._is_narrowing = not jax.config.read("jax_enable_x64")  # A loader may be read in another precision.
        self._finders: dict[Hashable, tuple[_Traced, OverflowFinder] | None] = {}

    def __call__(self, data: PyTree, traced: _Traced | None = None) -> None:
        """Raise `IntegerOverflowError` for such data. `traced` is the program for them, if the caller has it."""
        if not self._is_narrowing:
            return
        arrays, static = StaticPart.split(data)
        arrays = recall_narrowed(arrays)
        if self._is_private:
            self._check_arrays(list(map(_make_up_entries, arrays)), static, traced)
        self._check_arrays(arrays, static, traced)

    def _check_arrays(self, arrays: list[PyTree], static: StaticPart, traced: _Traced | None) -> None:
        is_narrowed = [self._is_table or has_64_bit_integers(array) for array in arrays]
        if not any(is_narrowed) and not (traced and _has_large_integers(traced[1])):
            return

        def call(x: PyTree, arrays: list[PyTree]) -> PyTree:
            return self._function(x, static.join(arrays))

        signature = static.treedef, trees.shapes_and_dtypes(arrays)
        is_new_shape = signature not in self._finders
        if is_new_shape:
            self._finders[signature] = self._make_finder(traced or self._trace(call, arrays), is_narrowed)
        if (entry := self._finders[signature]) is None:
            return

        traced, finder = entry
        program, captured = traced
        unknown_point = [None] * (program.in_tree.num_leaves - len(arrays))
        inputs = [*captured, *unknown_point, *arrays]
        overflows = finder.finds_new_overflow(inputs)
        if is_new_shape and not self._is_private and _has_large_integers(captured):
            overflows |= self._captures_wide_integers(call, arrays)
        if overflows and not self._agrees_with_plain_call(call, traced, arrays):
            del self._finders[signature]  # It would not report this overflow again.
            raise self._make_error()

    def _trace(self, call: Callable[[PyTree, list[PyTree]], PyTree], arrays: list[PyTree]) -> _Traced | None:
        shapes = [jax.ShapeDtypeStruct(np.shape(a), a.dtype) if isinstance(a, jax.Array) else a for a in arrays]
        try:
            return trace_to_program(call, self._x, shapes)
        except Exception:  # The run reports a function that fails. One that is written in NumPy keeps its 64 bits.
            return None

    def _captures_wide_integers(self, call: Callable[[PyTree, list[PyTree]], PyTree], arrays: list[PyTree]) -> bool:
        """Tell whether the function hands JAX integers beyond 32 bits, such as a product that NumPy has computed."""
        with jax.enable_x64(True):
            _, captured = self._trace(call, arrays) or (None, ())
        return any(has_64_bit_integers(array) and needs_64_bits(array) for array in captured)

    def _make_finder(self, traced: _Traced | None, is_narrowed: list[bool]) -> tuple[_Traced, OverflowFinder] | None:
        if traced is None:
            return None
        program, _ = traced
        return traced, OverflowFinder(program.jaxpr, is_narrowed)

    def _agrees_with_plain_call(
        self, call: Callable[[PyTree, list[PyTree]], PyTree], traced: _Traced, arrays: list[PyTree]
    ) -> bool:
        """Tell whether the function wraps around by itself, as a hash does that converts its integers to JAX's."""
        program, captured = traced

        def choose_values(leaf: PyTree) -> np.ndarray:
            is_known = not is_traced(leaf) and not isinstance(leaf, jax.ShapeDtypeStruct)
            return perturb(np.asarray(leaf) if is_known else np.ones(leaf.shape, leaf.dtype))

        # NumPy comes first, since a product with an array of JAX narrows the other factor.
        for convert in (np.asarray, jax.device_put):
            with contextlib.suppress(Exception), jax.ensure_compile_time_eval(), np.errstate(all="ignore"):
                point = jax.tree.map(choose_values, self._x)
                plain = real_vector(call(jax.tree.map(convert, point), arrays))
                arguments = program.in_tree.unflatten(jax.device_put([*jax.tree.leaves(point), *arrays]))
                narrow = real_vector(program(captured, *arguments))
                return bool(np.abs(plain - narrow).max() <= _ROUNDING * np.abs(plain).max())
        return False  # Without a plain call, the overflow is the only evidence.

    def _make_error(self) -> IntegerOverflowError:
        got = f"{self._label}, whose arithmetic on 64-bit integers wraps around in the 32 bits of JAX"
        expected = "these integers as floats, or jax.config.update('jax_enable_x64', True) first"
        if self._is_private:
            got += f", or would if they were {_PUBLIC_INTEGER}"
            expected += ", or as int32 if no result exceeds 2³¹"
        return IntegerOverflowError(self._argument, got, expected)


def _has_large_integers(arrays: Sequence[PyTree]) -> bool:
    """Tell whether some NumPy array has integers that may be the remainders of larger ones."""
    integers = [array for array in arrays if isinstance(array, np.ndarray) and array.dtype.kind in "iu"]
    return any(array.max(initial=0) > _MAX_ORDINARY or array.min(initial=0) < -_MAX_ORDINARY for array in integers)


def _make_up_entries(array: PyTree) -> PyTree:
    """Return an array of the same shape and type whose entries do not depend on the given ones."""
    if np.ndim(array) == 0 or trees.is_random_key(array):  # These are no rows of data.
        return array
    entry = _PUBLIC_INTEGER if has_64_bit_integers(array) else 1
    return np.broadcast_to(np.asarray(entry, array.dtype), jnp.shape(array))
