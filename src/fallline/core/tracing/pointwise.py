"""Two facts about a traced program: whether it treats each point of the data alone, and whether it keeps 64 bits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import jax.extend.core as jex
import numpy as np

from ._traversal import Atom, array_type
from .primitives import CALL_PRIMITIVES, name_set

__all__ = ["has_same_arithmetic", "needs_32_bits", "treats_rows_independently"]

# With the points on the first axis of their operands and results, these do not mix them.
_ROWWISE = CALL_PRIMITIVES | name_set("""
    add add_any sub mul div neg pow integer_pow square sqrt rsqrt cbrt exp exp2 expm1 log log1p logistic erf erfc
    erf_inv sin cos tan asin acos atan atan2 sinh cosh tanh asinh acosh atanh lgamma digamma igamma igammac bessel_i0e
    bessel_i1e abs max min sign floor ceil round rem clamp eq ne lt le gt ge and or not is_finite select_n complex conj
    real imag convert_element_type copy stop_gradient broadcast_in_dim squeeze slice reduce_sum reduce_prod reduce_max
    reduce_min dot_general gather
""")


def _walk_equations(jaxpr: jex.Jaxpr) -> Iterator[jex.JaxprEqn]:
    """Yield all equations of a program, and those of its inner programs."""
    for eqn in jaxpr.eqns:
        yield eqn
        for parameter in eqn.params.values():
            candidates = parameter if isinstance(parameter, tuple) else (parameter,)
            for candidate in candidates:
                if isinstance(candidate, jex.Jaxpr):
                    yield from _walk_equations(candidate)


def _list_shapes(atoms: Sequence[Atom]) -> list[tuple[int, ...]]:
    return [getattr(atom.aval, "shape", ()) for atom in atoms]


def treats_rows_independently(jaxpr: jex.Jaxpr, num_rows: int, num_data_arrays: int) -> bool:
    """Tell whether row i of the result depends on no other rows of the data than i.

    The data have `num_rows` rows, and are the last inputs of the program, `num_data_arrays` of them. Any axis of that
    length is taken for the axis of the rows.
    """
    other_inputs = jaxpr.invars[: len(jaxpr.invars) - num_data_arrays]
    if any(num_rows in shape for shape in _list_shapes(other_inputs)):
        return False
    return all(_keeps_rows_apart(eqn, num_rows) for eqn in _walk_equations(jaxpr))


def _keeps_rows_apart(eqn: jex.JaxprEqn, row_count: int) -> bool:
    """Tell whether an equation treats each row of the data alone, and all rows alike.

    Any axis of length `row_count` is taken to run over the rows. An equation without such an axis passes.
    """
    operand_shapes = _list_shapes(eqn.invars)
    result_shapes = _list_shapes(eqn.outvars)
    shapes = operand_shapes + result_shapes
    if not any(row_count in shape for shape in shapes):
        return True

    # Only some primitives are known not to mix the rows, and only while the rows are on the first axis.
    name = eqn.primitive.name
    has_rows_on_later_axis = any(row_count in shape[1:] for shape in shapes)
    if name not in _ROWWISE or has_rows_on_later_axis:
        return False

    # A constant with an entry for each row would treat the rows differently.
    literals = [atom.val for atom in eqn.invars if isinstance(atom, jex.Literal)]
    captured = [array for parameter in eqn.params.values() for array in getattr(parameter, "consts", ())]
    if any(row_count in np.shape(constant) for constant in (*literals, *captured)):
        return False
    if name in CALL_PRIMITIVES:  # the equations of its body are checked in their turn
        return True

    # A reduction over the rows loses their axis, and a gather from them may pick any row.
    result_has_rows = result_shapes[0][:1] == (row_count,)
    gathers_from_rows = name == "gather" and row_count in operand_shapes[0]
    return result_has_rows and not gathers_from_rows


def has_same_arithmetic(one: jex.Jaxpr, other: jex.Jaxpr) -> bool:
    """Tell whether two programs have the same operations and literals.

    Traces of a function for two numbers of rows do, unless it computes with that number.
    """
    return list(map(_summarize, _walk_equations(one))) == list(map(_summarize, _walk_equations(other)))


def _summarize(eqn: jex.JaxprEqn) -> tuple[str, int | None, list[bytes]]:
    """Return an equation's primitive, its integer exponent if it has one, and its literals."""
    literals = [np.asarray(atom.val).tobytes() for atom in eqn.invars if isinstance(atom, jex.Literal)]
    return eqn.primitive.name, eqn.params.get("y"), literals


def needs_32_bits(jaxpr: jex.Jaxpr) -> bool:
    """Tell whether a program, traced in float64, rounds to fewer bits or draws random numbers, which differ in 64."""
    return any(eqn.primitive.name == "random_bits" or _narrows_precision(eqn) for eqn in _walk_equations(jaxpr))


def _narrows_precision(eqn: jex.JaxprEqn) -> bool:
    """Tell whether an equation converts a computed 64-bit number to fewer bits."""
    if eqn.primitive.name != "convert_element_type" or isinstance(eqn.invars[0], jex.Literal):
        return False
    source = array_type(eqn.invars[0])
    is_from_64_bits = source.dtype in (np.float64, np.complex128) and not source.weak_type
    return is_from_64_bits and str(array_type(eqn.outvars[0]).dtype) in ("float32", "float16", "bfloat16", "complex64")
