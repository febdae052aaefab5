"""The gradient of a single example with its large outer products left as factors.

For one example, the gradient of a dense layer's weights is the outer product of the layer's input and the gradient of
its output. Norms and weighted sums of such gradients follow from the factors, without a matrix for each example
(I. Goodfellow, *Efficient Per-Example Gradient Computations*, 2015).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.extend.core as jex
import jax.numpy as jnp
from jax import lax
from jaxtyping import Array, Float, PyTree

from ._traversal import Atom, array_type

__all__ = ["FactoredGradient", "OuterProductFactors"]

_MIN_ENTRIES = 2**12  # a smaller matrix stays in the fastest cache, where forming it costs little


class OuterProductFactors(NamedTuple):
    """The matrix `left.T @ right`, a sum of `rank` outer products."""

    left: Float[Array, "rank p"]
    right: Float[Array, "rank q"]


class _OuterProduct(NamedTuple):
    """An outer product in a jaxpr: its operands and shape, and the transposes that follow it, in order."""

    operands: tuple[jex.Var, ...]
    shape: tuple[int, ...]
    permutations: tuple[tuple[int, ...], ...]


class FactoredGradient:
    """`gradient(x, row)`, traced at these arguments. A call returns its leaves: arrays or `OuterProductFactors`."""

    def __init__(self, gradient: Callable[[PyTree, PyTree], PyTree], x: PyTree, row: PyTree):
        closed = jax.make_jaxpr(gradient)(x, row)
        producers = {variable: eqn for eqn in closed.jaxpr.eqns for variable in eqn.outvars}
        self._products = [_match_outer_product(leaf, producers) for leaf in closed.jaxpr.outvars]

        # Let the program return the two factors in the place of each outer product.
        outputs: list[Atom] = []
        for leaf, product in zip(closed.jaxpr.outvars, self._products, strict=True):
            outputs += [leaf] if product is None else product.operands
        self._program = closed.replace(outvars=outputs).with_consts(closed.consts)

    @property
    def size(self) -> int:
        """The number of entries that a call returns."""
        return sum(math.prod(array_type(output).shape) for output in self._program.outvars)

    def __call__(self, x: PyTree, row: PyTree) -> list[Array | OuterProductFactors]:
        """Return the leaves of the gradient at `x` for the example `row`, with large outer products as factors."""
        # The program has two consecutive outputs for a leaf that is an outer product, and one for any other leaf.
        outputs = iter(jex.jaxpr_as_fun(self._program)(*jax.tree.leaves((x, row))))
        leaves: list[Array | OuterProductFactors] = []
        for product in self._products:
            if product is None:
                leaves.append(next(outputs))
            else:
                left = next(outputs).reshape(1, -1)
                right = next(outputs).reshape(1, -1)
                leaves.append(OuterProductFactors(left=left, right=right))
        return leaves

    def as_leaf(self, index: int, matrix: Float[Array, "p q"]) -> Array:
        """Rearrange a matrix that was made of the factors of leaf number `index` into the shape of that leaf."""
        product = self._products[index]
        assert product is not None
        leaf = matrix.reshape(product.shape)
        for permutation in product.permutations:
            leaf = leaf.transpose(permutation)
        return leaf


def _match_outer_product(atom: Atom, producers: dict[jex.Var, jex.JaxprEqn]) -> _OuterProduct | None:
    """Recognize a value as a large outer product of two real arrays, perhaps transposed. Return None otherwise.

    `producers` maps each variable to the equation that computes it. The result has the two factors, the shape of their
    product, and the permutations that are applied to it afterward.
    """
    if isinstance(atom, jex.Literal) or atom not in producers:
        return None
    eqn = producers[atom]
    if eqn.primitive is lax.transpose_p:
        product = _match_outer_product(eqn.invars[0], producers)
        if product is None:
            return None
        return product._replace(permutations=(*product.permutations, tuple(eqn.params["permutation"])))

    operands = tuple(operand for operand in eqn.invars if isinstance(operand, jex.Var))
    if eqn.primitive is not lax.dot_general_p or len(operands) != 2:
        return None
    left, right, result = map(array_type, (*operands, atom))
    _, (batch_axes, _) = eqn.params["dimension_numbers"]

    # The sizes multiply only if no axis longer than 1 is contracted.
    is_outer = not batch_axes and left.size * right.size == result.size
    is_real = all(jnp.issubdtype(array.dtype, jnp.floating) for array in (left, right, result))
    if is_outer and is_real and result.size >= _MIN_ENTRIES:
        return _OuterProduct(operands, result.shape, permutations=())
    return None
