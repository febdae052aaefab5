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
        """Return the Euclidean norm that an equation computes, or None if the equation computes no norm.

        Let s be a sum of squares. Three forms are recognized: `sqrt(s)`, `where(s > 0, sqrt(s), 0)` and
        `sqrt(s) * (s > 0)`. Another test of whether s is 0 may take the place of `s > 0`.
        """
        if is_square_root(eqn):
            return self._match_squares(eqn.invars[0])

        # In the form with `where`, the branch that is taken at s = 0 must be 0, and the other branch must be the norm.
        if eqn.primitive.name == "select_n" and len(eqn.invars) == 3:
            predicate, if_false, if_true = eqn.invars
            zero_test = self._match_zero_test(predicate)
            if zero_test is not None:
                zero_branch, nonzero_branch = (if_true, if_false) if zero_test.result_at_zero else (if_false, if_true)
                if self._is_zero(zero_branch):
                    return self._match_guarded(nonzero_branch, zero_test.norm)

        # In the product, the mask must be False at s = 0. The factors may come in either order.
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

    def _match_squares(self, atom: Atom, positive_norm: Norm | None = None) -> Norm | None:
        """Recognize the array `atom` as a sum of squares s, and describe the norm √s. Return None for any other array.

        The `Norm` lists the arrays that are squared, and for each array the axes that are summed. For example,
        `sum(u**2, axis=1)` gives the arrays (u,) and the axes ((1,),).

        `positive_norm` is a norm that may be assumed to be positive. A guard against a zero of that norm, such as
        `where(s > 0, s, 1)`, is then read as plain s.
        """
        unguarded = self._skip_guard(atom, positive_norm)
        eqn = self._producer(unguarded)
        if eqn is None or not eqn.invars or is_complex(eqn.invars[0]):
            return None

        name = eqn.primitive.name
        operand = eqn.invars[0]
        result_shape = array_type(unguarded).shape
        has_equal_operands = len(eqn.invars) == 2 and operand is eqn.invars[1]
        is_second_power = name == "integer_pow" and eqn.params["y"] == 2

        is_entrywise_square = name == "square" or is_second_power or (name == "mul" and has_equal_operands)
        is_vector_dot_itself = (
            name == "dot_general" and has_equal_operands and array_type(operand).ndim == 1 and result_shape == ()
        )
        if not (is_entrywise_square or is_vector_dot_itself):
            return self._match_combined_squares(eqn, result_shape, positive_norm)

        # The guard may also stand inside the square, as in `where(s > 0, u, 1) ** 2`.
        squared_array = self._skip_guard(operand, positive_norm)
        summed_axes = (0,) if is_vector_dot_itself else ()
        return Norm(arrays=(squared_array,), axes=(summed_axes,))

    def _match_combined_squares(
        self, eqn: jex.JaxprEqn, shape: tuple[int, ...], positive_norm: Norm | None
    ) -> Norm | None:
        """Recognize a sum of squares s that comes from a reshape, a reduction or an addition, and describe the norm √s.

        **Arguments:**
        - `shape`: the shape of s, which is the equation's result.
        - `positive_norm`: a norm that may be assumed to be positive, so that guards against its zero are skipped.

        **Returns:** a `Norm`, which lists the squared arrays and the summed axes of each, or None if there is no match.
        """
        name = eqn.primitive.name
        operand = eqn.invars[0]

        # Accept reshape(sum(u²)), but not reshape(u²). A later sum over the reshaped squares would refer to other axes
        # than those of u.
        if name in RESHAPES and math.prod(array_type(operand).shape) == math.prod(shape):
            operand_norm = self._match_squares(operand, positive_norm)
            if operand_norm is None:
                return None
            are_all_summed = all(len(summed_axes) > 0 for summed_axes in operand_norm.axes)
            return operand_norm if are_all_summed else None

        # A reduction is accepted only for squares that have not been summed before.
        if name == "reduce_sum":
            operand_norm = self._match_squares(operand, positive_norm)
            if operand_norm is None:
                return None
            is_any_summed = any(len(summed_axes) > 0 for summed_axes in operand_norm.axes)
            if is_any_summed:
                return None
            reduced_axes = tuple(eqn.params["axes"])
            return Norm(arrays=operand_norm.arrays, axes=(reduced_axes,) * len(operand_norm.arrays))

        if name == "add" and all(array_type(term).shape == shape for term in eqn.invars):
            left, right = (self._match_squares(term, positive_norm) for term in eqn.invars)
            if left is not None and right is not None:
                return Norm(arrays=left.arrays + right.arrays, axes=left.axes + right.axes)
        return None

    def _match_zero_test(self, predicate: Atom) -> _ZeroTest | None:
        """Recognize a boolean array that tests whether a norm is 0.

        The recognized forms are a comparison of a norm or a sum of squares with 0, `all(x == 0)`, `any(x != 0)`, and
        their negations.

        Return the tested norm with the value that the predicate has where the norm is 0. Return None for other arrays.
        """
        eqn = self._producer(self._skip_reshapes(predicate))
        if eqn is None:
            return None

        name = eqn.primitive.name
        if name == "not":
            inner_test = self._match_zero_test(eqn.invars[0])
            if inner_test is None:
                return None
            return _ZeroTest(inner_test.norm, result_at_zero=not inner_test.result_at_zero)
        if name in ("reduce_and", "reduce_or"):
            return self._match_entrywise_test(eqn)
        if len(eqn.invars) != 2:
            return None
        return self._match_comparison_with_zero(eqn)

    def _match_comparison_with_zero(self, eqn: jex.JaxprEqn) -> _ZeroTest | None:
        """Recognize a binary equation that compares a norm or a sum of squares with 0. Return None for other equations.

        The result holds the norm, and the truth value that the comparison has for a norm of 0. For example, that truth
        value is False for ‖x‖ > 0.
        """
        # Bring the comparison into the form `compared <relation> 0`. For example, 0 < s becomes s > 0.
        left, right = eqn.invars
        if self._is_zero(left):
            compared = right
            relation = _MIRRORED.get(eqn.primitive.name)
        elif self._is_zero(right):
            compared = left
            relation = eqn.primitive.name
        else:
            return None
        if relation not in _RESULT_AT_ZERO:  # Only ==, !=, <= and > tell 0 from a positive number.
            return None

        # Comparing √s with 0 is the same as comparing s with 0.
        producer = self._producer(self._skip_reshapes(compared))
        sum_of_squares = compared
        if producer is not None and is_square_root(producer):
            sum_of_squares = producer.invars[0]

        norm = self._match_squares(sum_of_squares)
        if norm is None:
            return None
        return _ZeroTest(norm, result_at_zero=_RESULT_AT_ZERO[relation])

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

    def _skip_guard(self, atom: Atom, positive_norm: Norm | None) -> Atom:
        """Return the branch that a `where` takes if it tests `positive_norm` for 0; any other array as it is."""
        eqn = self._producer(atom)
        if positive_norm is None or eqn is None or eqn.primitive.name != "select_n" or len(eqn.invars) != 3:
            return atom
        predicate, *branches = eqn.invars
        test = self._match_zero_test(predicate)
        if test is None or not self._is_same_norm(test.norm, positive_norm):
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
