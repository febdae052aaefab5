"""Refuse a function whose data have 64-bit integers, if its arithmetic wraps around in the 32 bits of JAX."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays._generic_points import perturb
from ..errors import InputError, is_traced
from ..tracing._integer_overflow import overflows_32_bits
from ..tracing.program import Program, trace_to_program
from ._plain_calls import real_vector

__all__ = [
    "BatchIntegerCheck",
    "IntegerOverflowError",
    "check_integers",
    "check_integers_of_loss",
    "has_64_bit_integers",
]

_Loss = Callable[[PyTree, PyTree], PyTree]
_ROUNDING = 1e-5  # of the largest result; NumPy and JAX add numbers in float32 in different orders


class IntegerOverflowError(InputError):
    """The error after which a caller may let PyTorch compute the function."""


def has_64_bit_integers(leaf: object) -> bool:
    """Tell whether this is Python's integer, or an array or a tensor of 64-bit integers."""
    return type(leaf) is int or str(getattr(leaf, "dtype", None)).removeprefix("torch.") in ("int64", "uint64")


def _flag_narrowed_leaves(data: PyTree, *, is_table: bool) -> list[bool]:
    is_narrowing = not jax.config.read("jax_enable_x64")
    return [is_narrowing and (is_table or has_64_bit_integers(leaf)) for leaf in jax.tree.leaves(data)]


def check_integers(
    argument: str,
    label: str,
    loss: _Loss,
    traced: tuple[Program, Sequence[PyTree]],
    x: PyTree,
    data: PyTree,
    *,
    is_table: bool = False,
) -> None:
    """Raise `IntegerOverflowError` if the program of `loss(x, data)` wraps integers around and a plain call does not.

    `traced` has the program and the arrays that it captures. With `is_table`, the data include the matrix of a frame,
    which may hold 64-bit integers as floats.
    """
    is_narrowed = _flag_narrowed_leaves(data, is_table=is_table)
    if not any(is_narrowed):
        return
    program, captured = traced
    point = [None] * (program.in_tree.num_leaves - len(is_narrowed))
    inputs = [*captured, *point, *jax.tree.leaves(data)]
    if not overflows_32_bits(program.jaxpr, inputs, [False] * (len(captured) + len(point)) + is_narrowed):
        return
    if not _agrees_with_plain_call(loss, traced, x, data):
        got = f"{label}, whose arithmetic on 64-bit integers wraps around in the 32 bits of JAX"
        expected = "these integers as floats, or jax.config.update('jax_enable_x64', True) first"
        raise IntegerOverflowError(argument, got, expected)


def _agrees_with_plain_call(loss: _Loss, traced: tuple[Program, Sequence[PyTree]], x: PyTree, data: PyTree) -> bool:
    """Tell whether the loss wraps around by itself, as a hash does that converts its integers to JAX's arrays."""
    program, captured = traced

    def choose_values(leaf: PyTree) -> np.ndarray:
        return perturb(np.ones(leaf.shape, leaf.dtype) if is_traced(leaf) else np.asarray(leaf))

    # NumPy comes first, since a product with an array of JAX narrows the other factor.
    for convert in (np.asarray, jax.device_put):
        with contextlib.suppress(Exception), jax.ensure_compile_time_eval(), np.errstate(all="ignore"):
            point = jax.tree.map(choose_values, x)
            plain = real_vector(loss(jax.tree.map(convert, point), data))
            narrow = real_vector(program(captured, *jax.device_put((point, data))))
            return bool(np.abs(plain - narrow).max() <= _ROUNDING * np.abs(plain).max())
    return False  # Without a plain call, the overflow is the only evidence.


def check_integers_of_loss(label: str, loss: _Loss, x: PyTree, data: PyTree, *, is_table: bool = False) -> None:
    """Apply `check_integers` to a `loss(x, data)` that has no program yet."""
    if not any(_flag_narrowed_leaves(data, is_table=is_table)):
        return
    try:
        traced = trace_to_program(lambda point, rows: loss(point, rows), x, data)  # JAX caches by function.
    except Exception:  # A subclass need not define this loss, nor accept all rows at once.
        return
    check_integers("problem", label, loss, traced, x, data, is_table=is_table)


class BatchIntegerCheck:
    """Applies `check_integers` to each batch of a stream in which some array needs more bits than in any before.

    A check traces the loss, so one for every batch would take longer than the training.
    """

    def __init__(self, label: str, loss: _Loss, x: PyTree):
        self._label = label
        self._loss = loss
        self._x = x
        self._checked_bits: dict[int, int] = {}  # by the position of the array in a batch

    def __call__(self, batch: PyTree) -> None:
        leaves = zip(jax.tree.leaves(batch), _flag_narrowed_leaves(batch, is_table=False), strict=True)
        bits = {i: int(np.abs(leaf).max(initial=0)).bit_length() for i, (leaf, is_wide) in enumerate(leaves) if is_wide}
        larger = {i: count for i, count in bits.items() if count > self._checked_bits.get(i, -1)}
        if larger:
            self._checked_bits |= larger
            check_integers_of_loss(self._label, self._loss, self._x, batch)
