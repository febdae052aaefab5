"""Whether a traced function gives other results because JAX computes with its 64-bit integers in 32 bits.

Bounds on the magnitudes clear most programs without compiling anything. In the others, the operations on the data alone
are evaluated in both widths. An overflow that leaves no mark, as in a hash modulo a power of two, does not count.
The arrays that a loop carries are not examined, since they have 32 bits in a plain call too.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.core
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import ArrayLike

from ._traversal import Atom, Interpreter, apply_equation, array_type, inner_programs
from .layout import count_scan_operands

__all__ = ["OverflowFinder"]


_MAX_INT32 = float(np.iinfo(np.int32).max)
_UNBOUNDED = 2.0**64  # It is finite, so that its product with 0 is 0.
_LOOKUPS = ("gather", "dynamic_slice")
_FAST_GROWING = ("reduce_prod", "cumprod", "shift_left", "pow")
_KEEPS_WIDTH = ("bitcast_convert_type", "pure_callback", "ffi_call", "torch_callback")


class OverflowFinder:
    """Finds where a program computes something else if the integers from some of its inputs keep 64 bits.

    `has_64_bits` says for each of the last inputs whether JAX has narrowed its integers.
    """

    def __init__(self, jaxpr: jex.Jaxpr, has_64_bits: Sequence[bool]):
        has_64_bits = [False] * (len(jaxpr.invars) - len(has_64_bits)) + list(has_64_bits)
        self._jaxpr = jaxpr
        self._has_64_bits = has_64_bits
        inputs = zip(jaxpr.invars, has_64_bits, strict=True)
        self._integer_inputs = [i for i, (atom, is_wide) in enumerate(inputs) if is_wide or _is_integer(atom)]
        self._safe_magnitudes = np.full(len(has_64_bits), -1.0)  # Up to these, the bounds exclude an overflow.
        self._found = set[int]()

    def finds_new_overflow(self, inputs: Sequence[ArrayLike | None]) -> bool:
        """Tell whether these inputs change an array that no earlier ones have. None stands for an input that varies."""
        magnitudes = np.zeros(len(inputs))
        for i in self._integer_inputs:
            magnitudes[i] = _find_magnitude(inputs[i] if _is_known(inputs[i]) else None)
        if np.all(magnitudes <= self._safe_magnitudes):
            return False

        largest_magnitudes = np.maximum(magnitudes, self._safe_magnitudes)
        bounds = _MagnitudeBounds()
        bounds.run(self._jaxpr, largest_magnitudes.tolist())
        if not bounds.may_overflow:
            self._safe_magnitudes = largest_magnitudes
            return False

        has_unsigned = any(getattr(array, "dtype", None) == np.uint64 for array in inputs)
        comparison = _WidthComparison(has_unsigned=has_unsigned)
        pairs = list(map(_make_pair, self._jaxpr.invars, inputs, self._has_64_bits))
        with jax.ensure_compile_time_eval(), jax.enable_x64(True):
            comparison.compare(comparison.run(self._jaxpr, pairs))
        new_overflows = set(np.flatnonzero(comparison.differences).tolist()) - self._found
        self._found |= new_overflows
        return bool(new_overflows)


def _is_integer(atom: Atom) -> bool:
    return getattr(atom.aval, "dtype", None) in (np.int32, np.uint32)


def _is_known(array: ArrayLike | None) -> bool:
    if isinstance(array, jax.Array):
        is_key = jnp.issubdtype(array.dtype, jax.dtypes.extended)
        return not (is_key or isinstance(array, jax.core.Tracer)) and array.is_fully_addressable
    return array is not None


def _list_conditional_programs[Value](
    eqn: jex.JaxprEqn, operands: list[Value], *, carried: Value
) -> list[tuple[jex.Jaxpr, list[Value]]]:
    """Return the branches of a `cond`, or the test and the body of a `while` loop, each with its inputs."""
    if eqn.primitive.name == "cond":
        return [(branch, operands[1:]) for branch in inner_programs(eqn)]
    if eqn.primitive.name != "while":
        return []
    first_of_body = eqn.params["cond_nconsts"]
    first_carried = first_of_body + eqn.params["body_nconsts"]
    carry = [carried] * (len(operands) - first_carried)
    test = eqn.params["cond_jaxpr"], operands[:first_of_body] + carry
    return [test, (eqn.params["body_jaxpr"], operands[first_of_body:first_carried] + carry)]


def _find_magnitude(array: ArrayLike | None) -> float:
    values = np.asarray(array)
    if values.dtype.kind not in "biuf":
        return 0.0
    return min(_UNBOUNDED, max(-float(values.min(initial=0)), float(values.max(initial=0))))


def _count_terms(eqn: jex.JaxprEqn) -> int:
    """Return the number of terms in an entry of a sum or of a matrix product, and 1 for other operations."""
    match eqn.primitive.name:
        case "reduce_sum":
            axes = eqn.params["axes"]
        case "cumsum":
            axes = (eqn.params["axis"],)
        case "dot_general":
            (axes, _), _ = eqn.params["dimension_numbers"]
        case _:
            return 1
    return math.prod(array_type(eqn.invars[0]).shape[axis] for axis in axes)


class _MagnitudeBounds(Interpreter[float]):
    """Bounds the magnitudes of the integers that come from the data. Inputs of floats count as 0."""

    skips_unused = True
    may_overflow = False

    def constant(self, atom: Atom, value: ArrayLike) -> float:
        return _find_magnitude(value if _is_known(value) else None)

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[float]) -> Sequence[float]:
        return self.run(body, operands)

    def equation(self, eqn: jex.JaxprEqn, operands: list[float]) -> Sequence[float]:
        name = eqn.primitive.name
        if name == "scan":
            self.run(eqn.params["jaxpr"], operands)
        for body, inputs in _list_conditional_programs(eqn, operands, carried=0.0):
            self.run(body, inputs)
        bound = max(operands, default=0.0)
        if name in ("add", "sub"):
            bound = sum(operands)
        elif name in ("mul", "dot_general"):
            bound = math.prod(operands)
        elif name in ("square", "integer_pow"):
            exponent = abs(eqn.params.get("y", 2))
            bound = _UNBOUNDED if bound > _UNBOUNDED ** (1 / max(exponent, 1)) else bound**exponent
        elif name in _FAST_GROWING and bound:
            bound = _UNBOUNDED
        elif name == "iota":
            bound = eqn.params["shape"][eqn.params["dimension"]]
        elif name in _LOOKUPS:  # The other operands are indices.
            bound = operands[0]
        bound *= _count_terms(eqn)

        self.may_overflow |= bound > _MAX_INT32 and any(map(_is_integer, eqn.outvars))
        are_flags = [getattr(result.aval, "dtype", None) == np.bool_ for result in eqn.outvars]
        return [1.0 if is_flag else min(bound, _UNBOUNDED) for is_flag in are_flags]


class _Pair(NamedTuple):
    """An array as the program computes it, and as it would with `wide` integers, if it comes from such."""

    narrow: ArrayLike
    wide: ArrayLike | None = None


def _make_pair(atom: Atom, array: ArrayLike | None, has_64_bits: bool = False) -> _Pair | None:
    if not _is_known(array):
        return None
    narrow = np.asarray(array, array_type(atom).dtype)
    return _Pair(narrow, narrow if has_64_bits else None)


class _WidthComparison(Interpreter[_Pair | None]):
    """Evaluates the operations on the data alone in both widths, and compares the arrays that the others read."""

    skips_unused = True

    def __init__(self, *, has_unsigned: bool):
        self.differences: list[bool] = []  # whether each compared array depends on the width, in the program's order
        self._wide_dtypes: dict[np.dtype, np.dtype] = {np.dtype(np.int32): np.dtype(np.int64)}
        if has_unsigned:  # Otherwise the program has chosen uint32 itself, as for random bits.
            self._wide_dtypes[np.dtype(np.uint32)] = np.dtype(np.uint64)

    def compare(self, pairs: Sequence[_Pair | None]) -> None:
        """Note whether each of these arrays depends on the width."""
        for pair in pairs:
            if pair is not None and pair.wide is not None and _is_known(pair.wide):
                self.differences.append(not np.array_equal(pair.narrow, pair.wide, equal_nan=True))

    def constant(self, atom: Atom, value: ArrayLike) -> _Pair | None:
        return _make_pair(atom, value)

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[_Pair | None]) -> Sequence[_Pair | None]:
        return self.run(body, operands)

    def equation(self, eqn: jex.JaxprEqn, operands: list[_Pair | None]) -> Sequence[_Pair | None]:
        if eqn.primitive.name == "scan" and (counts := count_scan_operands(eqn)):
            self._compare_steps(eqn, operands, *counts)
        for body, inputs in _list_conditional_programs(eqn, operands, carried=None):
            self.compare(self.run(body, inputs))
        known = [pair for pair in operands if pair is not None]
        keeps_width = eqn.primitive.name in _KEEPS_WIDTH or eqn.effects or inner_programs(eqn)
        if len(known) == len(operands) and not keeps_width:
            with contextlib.suppress(TypeError, ValueError):  # An operation may accept only 32 bits.
                return self._evaluate(eqn, known)
        self.compare(operands)
        return [None] * len(eqn.outvars)

    def _compare_steps(
        self, scan: jex.JaxprEqn, operands: list[_Pair | None], num_constants: int, num_carried: int
    ) -> None:
        """Run all steps of a `scan` at once, without the arrays that it carries."""
        first_scanned = num_constants + num_carried
        axes = [None] * first_scanned + [0] * (len(operands) - first_scanned)
        steps = jax.vmap(jex.jaxpr_as_fun(scan.params["jaxpr"]), axes, axis_size=scan.params["length"])
        inputs = [*operands[:num_constants], *[None] * num_carried, *operands[first_scanned:]]
        with contextlib.suppress(NotImplementedError, TypeError, ValueError):  # Not every operation can be batched.
            with jax.enable_x64(False):
                program = jax.make_jaxpr(steps)(*map(array_type, scan.invars))
            self.compare(self.run(program, inputs))

    def _evaluate(self, eqn: jex.JaxprEqn, operands: list[_Pair]) -> list[_Pair]:
        results = apply_equation(eqn, [pair.narrow for pair in operands])
        if all(pair.wide is None for pair in operands):
            return list(map(_Pair, results))
        arrays = [jnp.asarray(pair.narrow if pair.wide is None else pair.wide) for pair in operands]
        wide_operands = [array.astype(self._wide_dtypes.get(array.dtype, array.dtype)) for array in arrays]
        dtypes = {key: value for key, value in eqn.params.items() if isinstance(value, np.dtype)}
        params = eqn.params | {key: self._wide_dtypes.get(dtype, dtype) for key, dtype in dtypes.items()}
        return list(map(_Pair, results, apply_equation(eqn.replace(params=params), wide_operands)))
