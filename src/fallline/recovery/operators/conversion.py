"""Operators from what users have: arrays and operators of Lineax."""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.arrays.inputs import as_floats
from ...core.errors import InputError
from .dense import Dense
from .operator import Operator, check_adjoint, compute_squared_row_norms

__all__ = ["Lineax", "as_operator"]


class Lineax(Operator):
    """Any `lineax.AbstractLinearOperator` between arrays; its adjoint is `lineax.conj(operator).T`.

    Its row norms are exact for matrices of up to 4 million entries, and estimated by random signs for larger ones.
    """

    operator: PyTree
    norms: Float[Array, ...]

    def __init__(self, operator: PyTree):
        for name in ("in_structure", "out_structure"):
            structure = getattr(operator, name)()
            if not isinstance(structure, jax.ShapeDtypeStruct):
                got = f"a Lineax operator whose {name} is {structure}"
                raise InputError("op", got, expected="one from an array to an array")
        self.operator = operator
        self.norms = jnp.zeros(())  # a field must be set before `compute_squared_row_norms` can call `mv`
        self.norms = compute_squared_row_norms(self)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.operator.in_structure().shape

    @property
    def out_shape(self) -> tuple[int, ...]:
        return self.operator.out_structure().shape

    @property
    def dtype(self) -> DTypeLike:
        return self.operator.out_structure().dtype

    def mv(self, x: Array) -> Array:
        return self.operator.mv(x.astype(self.operator.in_structure().dtype))

    def adjoint(self, v: Array) -> Array:
        import lineax  # here, because the import is slow

        return lineax.conj(self.operator).T.mv(v.astype(self.dtype))

    def squared_row_norms(self) -> Float[Array, ...]:
        return self.norms


def as_operator(op: Operator | PyTree, name: str = "op") -> Operator:
    """Convert an `Operator`, a Lineax operator, or an array of shape (m, *signal) to an operator.

    **Raises:** `InputError` for anything else, and for an operator whose `adjoint` is wrong.
    """
    if isinstance(op, Operator):
        # The operators of this package are trusted. Those of users have their adjoint tested.
        is_built_in = type(op).__module__.rpartition(".")[0] == __package__
        if not is_built_in:
            check_adjoint(op, name)
        return op

    is_lineax_operator = hasattr(op, "in_structure") and hasattr(op, "mv")
    if is_lineax_operator:
        wrapped = Lineax(op)
        check_adjoint(wrapped, name)
        return wrapped

    expected = "an operator, a matrix of shape (m, n), an array of shape (m, *signal), or a Lineax operator"
    rows = as_floats(name, op, expected, allows_complex=True)
    if rows.ndim < 2:
        raise InputError(name, got=trees.describe_array(op), expected=expected)
    if rows.ndim == 2:
        return Dense(rows)
    return Dense(rows.reshape(len(rows), -1), signal=rows.shape[1:])
