"""Recognize Euclidean norms in a flat program, also those that are guarded to have a finite gradient at 0.

A guarded norm, such as `optax.safe_norm(x, 0)` or `where(s > 0, sqrt(where(s > 0, s, 1)), 0)` for a sum of squares s,
has the values of the plain norm. Its branches are no smooth pieces, so it must be treated as one kink.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

import jax.extend.core as jex
import numpy as np

from ._traversal import Atom, array_type
from .primitives import name_set
from .smoothness import is_square_root

__all__ = ["RESHAPES", "Norm", "NormFinder", "is_complex"]

RESHAPES = name_set("reshape squeeze broadcast_in_dim convert_element_type copy")

# For a comparison of a nonnegative number with 0, in this order: its result where the number is 0.
# Any other comparison has the same result for all nonnegative numbers.
_RESULT_AT_ZERO = {"eq": True, "le": True, "ne": False, "gt": False}
_MIRRORED = {"eq": "eq", "ne": "ne", "lt": "gt", "ge": "le"}


class Norm(NamedTuple):
    """The square root of the sum of the squares of these arrays, each summed over its `axes` too."""

    arrays: tuple[Atom, ...]
    axes: tuple[tuple[int, ...], ...]


class _ZeroTest(NamedTuple):
    """A boolean array that is `result_at_zero` exactly where a norm is 0."""

    norm: Norm
    result_at_zero: bool


class NormFinder:
    """Matches patterns backward from a variable. `producers` has the equation that defines each variable."""

    def __init__(self, producers: Mapping[Atom, jex.JaxprEqn]):
        self._producers = producers

    def match(self, eqn: jex.JaxprEqn) -> Norm | None:
        """Return the Euclidean norm that an equation computes, or None if it computes none.

        Besides a plain square root of a sum of squares s, two guarded forms are recognized, which mask the root where s
        = 0. A zero test is a predicate such as s > 0: it has the `norm` that it tests, and its truth value
        `result_at_zero` where that norm is 0.
        """
        if is_square_root(eqn):
            return self._match_squares(eqn.invars[0])

        # The form `where(s > 0, root, 0)`. The branches of `select_n` are those for False and for True, so a truth
        # value can index them: the branch taken at zero must be 0, and the other one must be the tested norm.
        if eqn.primitive.name == "select_n" and len(eqn.invars) == 3:
            predicate, *branches = eqn.invars
            zero_test = self._match_zero_test(predicate)
            if zero_test is not None and self._is_zero(branches[zero_test.result_at_zero]):
                nonzero_branch = branches[not zero_test.result_at_zero]
                return self._match_guarded(nonzero_branch, zero_test.norm)

        # `root * (s > 0)`, with the factors in either order.
        if eqn.primitive.name == "mul":
            for mask, root in (eqn.invars, eqn.invars[::-1]):
                zero_test = self._match_zero_test(mask)
                if zero_test is not None and not zero_test.result_at_zero:
                    return self._match_guarded(root, zero_test.norm)
        return None

    def _producer(self, atom: Atom) -> jex.JaxprEqn | None:
        return None if isinstance(atom, jex.Literal) else self._producers.get(atom)

    def _skip_reshapes(self, atom: Atom) -> Atom:
        """Return the array of which this one is a reshaped, broadcast or converted copy."""
        eqn = self._producer(atom)
        if eqn is None or eqn.primitive.name not in RESHAPES:
            return atom
        return self._skip_reshapes(eqn.invars[0])

    def _is_zero(self, atom: Atom) -> bool:
        source = self._skip_reshapes(atom)
        return isinstance(source, jex.Literal) and not np.any(source.val)

    def _match_squares(self, atom: Atom, nonzero: Norm | None = None) -> Norm | None:
        """Recognize the array `atom` as a sum of squares, and return the `Norm` that is its square root, or None.

        A `Norm` lists the arrays that are squared, and for each the axes that are summed over; empty axes mean that the
        squares are not summed yet. `nonzero` is a norm that is known not to be 0 here, if there is one. A `where` that
        tests this norm for 0 is replaced by the branch that it then takes.
        """
        atom = self._skip_guard(atom, nonzero)
        eqn = self._producer(atom)
        if eqn is None or not eqn.invars or is_complex(eqn.invars[0]):
            return None

        name = eqn.primitive.name
        operand = eqn.invars[0]
        shape = array_type(atom).shape
        is_self_product = len(eqn.invars) == 2 and operand is eqn.invars[1]
        is_second_power = name == "integer_pow" and eqn.params["y"] == 2

        # The base cases: entrywise squares, and the inner product of a vector with itself.
        if name == "square" or is_second_power or (name == "mul" and is_self_product):
            return Norm(arrays=(self._skip_guard(operand, nonzero),), axes=((),))
        if name == "dot_general" and is_self_product and array_type(operand).ndim == 1 and not shape:
            return Norm(arrays=(self._skip_guard(operand, nonzero),), axes=((0,),))

        # The other cases extend the sum of squares of an operand.
        if name in RESHAPES and math.prod(array_type(operand).shape) == math.prod(shape):
            operand_norm = self._match_squares(operand, nonzero)

            # Accept a reshape only after the summation, since it changes the axes that a later sum refers to.
            return operand_norm if operand_norm and all(operand_norm.axes) else None
        if name == "reduce_sum":
            operand_norm = self._match_squares(operand, nonzero)
            if operand_norm and not any(operand_norm.axes):  # the squares have not been summed before
                return Norm(operand_norm.arrays, (tuple(eqn.params["axes"]),) * len(operand_norm.arrays))
        if name == "add" and all(array_type(term).shape == shape for term in eqn.invars):
            left, right = (self._match_squares(term, nonzero) for term in eqn.invars)

            # Both terms must be sums of squares; otherwise the result is None.
            return left and right and Norm(left.arrays + right.arrays, left.axes + right.axes)
        return None

    def _match_zero_test(self, predicate: Atom) -> _ZeroTest | None:
        """Recognize a boolean array that tests whether a norm is 0, and return None for any other array.

        The forms are a comparison of a norm or a sum of squares with 0, `all(x == 0)`, `any(x != 0)`, and their
        negations. The result has the tested norm, and the truth value of the predicate where that norm is 0.
        """
        eqn = self._producer(self._skip_reshapes(predicate))
        if eqn is None:
            return None

        name = eqn.primitive.name
        if name == "not":
            negated_test = self._match_zero_test(eqn.invars[0])
            return negated_test and _ZeroTest(negated_test.norm, not negated_test.result_at_zero)
        if name in ("reduce_and", "reduce_or"):
            return self._match_entrywise_test(eqn)
        if len(eqn.invars) != 2:
            return None

        # Bring the comparison into the form `compared <relation> 0`, by mirroring it if the 0 is on the left.
        compared, other = eqn.invars
        if self._is_zero(compared):
            compared = other
            name = _MIRRORED.get(name)
        elif not self._is_zero(other):
            return None
        if name not in _RESULT_AT_ZERO:  # only ==, !=, <= and > tell 0 from a positive number
            return None

        # A square root is 0 exactly where its radicand is, so look through it for the sum of squares.
        compared_eqn = self._producer(self._skip_reshapes(compared))
        if compared_eqn is not None and is_square_root(compared_eqn):
            compared = compared_eqn.invars[0]
        norm = self._match_squares(compared)
        return norm and _ZeroTest(norm, _RESULT_AT_ZERO[name])

    def _match_entrywise_test(self, reduction: jex.JaxprEqn) -> _ZeroTest | None:
        """Match `all(x == 0)` or `any(x != 0)`, which test whether the norm of x along the reduced axes is 0."""
        is_all = reduction.primitive.name == "reduce_and"
        comparison = self._producer(reduction.invars[0])
        if comparison is None or comparison.primitive.name != ("eq" if is_all else "ne"):
            return None
        array, other = comparison.invars
        if not self._is_zero(other):
            return None
        return _ZeroTest(Norm((array,), (tuple(reduction.params["axes"]),)), is_all)

    def _skip_guard(self, atom: Atom, nonzero: Norm | None) -> Atom:
        """Return the branch that a `where` takes if it tests the norm `nonzero`; any other array as it is."""
        eqn = self._producer(atom)
        if nonzero is None or eqn is None or eqn.primitive.name != "select_n" or len(eqn.invars) != 3:
            return atom
        predicate, *branches = eqn.invars
        test = self._match_zero_test(predicate)
        if test is None or not self._is_same_norm(test.norm, nonzero):
            return atom
        return branches[not test.result_at_zero]

    def _match_guarded(self, root: Atom, tested: Norm) -> Norm | None:
        """Return the tested norm if the array `root` equals it wherever it is not 0."""
        eqn = self._producer(root)
        if eqn is None or not is_square_root(eqn):
            return None
        norm = self._match_squares(eqn.invars[0], tested)
        return norm if norm and self._is_same_norm(norm, tested) else None

    def _is_same_norm(self, first: Norm, second: Norm) -> bool:
        return first.axes == second.axes and all(map(self._is_same_array, first.arrays, second.arrays))

    def _is_same_array(self, first: Atom, second: Atom) -> bool:
        """Whether two arrays are one, or result from the same operations, as when `x[:2]` is written twice."""
        if first is second:
            return True
        if isinstance(first, jex.Literal) and isinstance(second, jex.Literal):
            return np.array_equal(first.val, second.val)
        one = self._producer(first)
        other = self._producer(second)
        if one is None or other is None or one.primitive.multiple_results:
            return False
        is_same_operation = one.primitive is other.primitive and one.params == other.params
        has_same_arity = len(one.invars) == len(other.invars)
        return is_same_operation and has_same_arity and all(map(self._is_same_array, one.invars, other.invars))


def is_complex(atom: Atom) -> bool:
    """Whether a variable or literal has complex entries."""
    return bool(np.issubdtype(getattr(array_type(atom), "dtype", int), np.complexfloating))
