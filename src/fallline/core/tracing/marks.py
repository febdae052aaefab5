"""Run a traced function, and carry a label (a "mark") of the caller's along the values that depend on its input."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import jax
import jax.core
import jax.extend.core as jex
from jaxtyping import Array, ArrayLike

from ..arrays import trees
from ..errors import InputError, summarize_error
from ._traversal import Atom, Interpreter, apply_equation, array_type
from .primitives import CALL_PRIMITIVES, PLAIN_CALLS
from .smoothness import list_inner_programs

__all__ = ["Operation", "follow", "follow_marks"]


class Operation(NamedTuple):
    """One step of a program, as a rule sees it.

    `name` and `params` are those of its function in `jax.lax`. `result` has the shape and dtype of its first result,
    and is None if it has no results. `apply(operands)` computes its results.
    """

    name: str
    params: Mapping[str, Any]
    result: jax.core.ShapedArray
    apply: Callable[[Sequence[ArrayLike]], list[Array]]


type Rule[_Mark] = Callable[[Operation, list[Array], list[_Mark | None]], tuple[list[Array] | None, _Mark | None]]
"""From an operation, its operands and their marks to its results (None to have them computed) and their mark."""


def follow[Mark](network: Callable[[Array], Array], x: Array, mark: Mark, rule: Rule[Mark]) -> tuple[Array, Any]:
    """Evaluate a network at the input `x`, carry `mark` along the values that depend on `x`, and return (result, mark).

    `rule(operation, operands, marks)` is called for each operation with a marked operand. It returns the operation's
    results, or None to have them computed as usual, and the mark of these results. Operands that do not depend on `x`
    have the mark None.

    **Raises:** `InputError` for a network that fails, or has several results. If the rule raises an `InputError`, the
    path of the most recently used weights is added to its message, so that the user can find the layer.
    """
    traced_network = _trace_network(network, x)
    path_by_id = {id(leaf): path for path, leaf in jax.tree_util.tree_leaves_with_path(network)}
    last_weights_path: jax.tree_util.KeyPath = ()

    def apply_rule(
        operation: Operation, operands: list[Array], marks: list[Mark | None]
    ) -> tuple[list[Array] | None, Mark | None]:
        """Call `rule`, and keep track of the last weights, the network's arrays with at least two axes."""
        nonlocal last_weights_path
        weights = [operand for operand in operands if id(operand) in path_by_id and getattr(operand, "ndim", 0) > 1]
        if weights:
            last_weights_path = path_by_id[id(weights[0])]
        try:
            return rule(operation, operands, marks)
        except InputError as error:
            _add_location(error, last_weights_path)
            raise

    # With `CALL_PRIMITIVES`, the rule also sees the operations inside functions that have custom derivatives.
    (result,), (result_mark,) = follow_marks(traced_network, [x], [mark], apply_rule, CALL_PRIMITIVES)
    return result, result_mark


def _trace_network(network: Callable[[Array], Array], x: Array) -> jex.Jaxpr:
    """Trace a network at one input. Raise `InputError` if it fails, or does not return exactly one array."""
    try:
        closed = jax.make_jaxpr(lambda x: network(x))(x)  # JAX would reuse the program of a model that has changed
    except InputError:  # a PyTorch module has named its layer
        raise
    except Exception as error:
        got = f"{type(network).__name__}, which fails for {trees.describe_array(x)} with {summarize_error(error)}"
        raise InputError("model", got, expected="a network that takes one such input") from error
    if len(closed.out_avals) != 1:
        raise InputError("model", got=f"a function with {len(closed.out_avals)} results", expected="one array")
    return closed


def _add_location(error: InputError, path: jax.tree_util.KeyPath) -> None:
    """Insert into an error's message the path of the weights at or after which it arose."""
    name = jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value")
    if name:
        error.args = (str(error).replace("; expected", f", at or after {name}; expected", 1),)


def follow_marks[Mark](
    closed: Any,
    args: Sequence[Array],
    marks: Sequence[Mark | None],
    rule: Rule[Mark],
    calls: frozenset[str] = PLAIN_CALLS,
) -> tuple[list[Array], list[Mark | None]]:
    """Run a traced program with a mark or None for each argument, and a rule as in `follow`. Return results and marks.

    It enters the primitives in `calls`. By default a function with a custom derivative stays one equation, and so keeps
    that derivative.
    """
    results = _MarkInterpreter(rule, calls).run(closed, zip(args, marks, strict=True))
    return [value for value, _ in results], [mark for _, mark in results]


type _Marked[_Mark] = tuple[Array, _Mark | None]


class _MarkInterpreter[Mark](Interpreter[_Marked[Mark]]):
    """Runs a program on pairs of a value and its mark."""

    def __init__(self, rule: Rule[Mark], calls: frozenset[str]):
        self._rule = rule
        self._calls = calls

    def constant(self, atom: Atom, value: ArrayLike) -> _Marked[Mark]:
        return cast(Array, value), None

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[_Marked[Mark]]) -> list[_Marked[Mark]]:
        """Enter a call with a marked operand, unless its function is known to be smooth as a whole."""
        is_marked = [mark is not None for _, mark in operands]
        if any(is_marked) and eqn.primitive.name in self._calls and list_inner_programs(eqn, is_marked):
            return self.run(body, operands)
        return self.equation(eqn, operands)

    def equation(self, eqn: jex.JaxprEqn, operands: list[_Marked[Mark]]) -> list[_Marked[Mark]]:
        """Compute an equation, and ask the rule first if an operand has a mark."""
        values = [value for value, _ in operands]
        marks = [mark for _, mark in operands]
        if all(mark is None for mark in marks):
            return [(result, None) for result in apply_equation(eqn, values)]

        result_type = cast(jax.core.ShapedArray, array_type(eqn.outvars[0]) if eqn.outvars else None)
        operation = Operation(eqn.primitive.name, eqn.params, result_type, functools.partial(apply_equation, eqn))
        results, result_mark = self._rule(operation, values, marks)
        if results is None:
            results = operation.apply(values)
        return [(result, result_mark) for result in results]
