"""Refuse a function whose data have 64-bit integers, if its arithmetic wraps around in the 32 bits of JAX."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import jax
from jaxtyping import PyTree

from ..errors import InputError
from ..tracing._integer_overflow import overflows_32_bits
from ..tracing.program import Program, trace_to_program

__all__ = ["IntegerOverflowError", "check_integers", "check_integers_of_loss", "has_64_bit_integers"]


class IntegerOverflowError(InputError):
    """The error after which a caller may let PyTorch compute the function."""


def has_64_bit_integers(leaf: object) -> bool:
    """Tell whether this is Python's integer, or an array or a tensor of 64-bit integers."""
    return type(leaf) is int or str(getattr(leaf, "dtype", None)).removeprefix("torch.") in ("int64", "uint64")


def _flag_narrowed_leaves(data: PyTree, *, is_table: bool) -> list[bool]:
    is_narrowing = not jax.config.read("jax_enable_x64")
    return [is_narrowing and (is_table or has_64_bit_integers(leaf)) for leaf in jax.tree.leaves(data)]


def check_integers(
    argument: str, label: str, program: Program, captured: Sequence[PyTree], data: PyTree, *, is_table: bool = False
) -> None:
    """Raise `IntegerOverflowError` if the program of a function of a point and the `data` needs 64-bit integers.

    With `is_table`, the data include the matrix of a frame, which may hold such integers as floats.
    """
    is_narrowed = _flag_narrowed_leaves(data, is_table=is_table)
    if not any(is_narrowed):
        return
    point = [None] * (program.in_tree.num_leaves - len(is_narrowed))
    inputs = [*captured, *point, *jax.tree.leaves(data)]
    if overflows_32_bits(program.jaxpr, inputs, [False] * (len(captured) + len(point)) + is_narrowed):
        got = f"{label}, whose arithmetic on 64-bit integers wraps around in the 32 bits of JAX"
        expected = "these integers as floats, or jax.config.update('jax_enable_x64', True) first"
        raise IntegerOverflowError(argument, got, expected)


def check_integers_of_loss(
    label: str, loss: Callable[[PyTree, PyTree], PyTree], x: PyTree, data: PyTree, *, is_table: bool = False
) -> None:
    """Apply `check_integers` to a `loss(x, data)` that has no program yet."""
    if not any(_flag_narrowed_leaves(data, is_table=is_table)):
        return
    try:
        program, captured = trace_to_program(lambda point, rows: loss(point, rows), x, data)  # JAX caches by function.
    except Exception:  # A subclass need not define this loss, nor accept all rows at once.
        return
    check_integers("problem", label, program, captured, data, is_table=is_table)
