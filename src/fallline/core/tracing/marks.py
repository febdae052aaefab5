"""Follow the values that depend on the input through the program of a function."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.extend.core as jex
from jaxtyping import Array

from .. import trees
from ..errors import InputError, in_one_line
from .layout import evaluate
from .smoothness import bodies

__all__ = ["Operation", "follow", "follow_marks"]

_CALLS = frozenset({"jit", "checkpoint", "remat2"})
_OWN_DERIVATIVES = frozenset({"custom_jvp_call", "custom_vjp_call", "custom_vjp_call_jaxpr"})


class Operation(NamedTuple):
    """One step of a program, as a rule sees it.

    `name` and `params` are those of its function in `jax.lax`; `result` has the shape and dtype of its first result;
    `apply(operands)` computes its results.
    """

    name: str
    params: Mapping[str, Any]
    result: Any
    apply: Callable[[Sequence[Any]], list[Any]]


Rule = Callable[[Operation, list[Any], list[Any]], tuple[list[Any] | None, Any]]


def follow(network: Callable[[Array], Array], x: Array, mark: Any, rule: Rule) -> tuple[Array, Any]:
    """Evaluate a network at the input `x`, which has a mark, and find the mark of the result.

    `rule(operation, operands, marks)` says what an operation with a marked operand does: it returns the results, or
    None where they are to be computed, and their mark. Operands that do not depend on `x` have the mark None.

    **Raises:** `InputError` for a network that fails, or has several results. One that the rule raises gets the path
    of the last array of the network that was used, so that the layer can be found.
    """
    try:
        closed = jax.make_jaxpr(lambda x: network(x))(x)  # JAX would reuse the program of a model that has changed
    except Exception as error:
        if isinstance(error, InputError):  # a PyTorch module has named its layer
            raise
        got = f"{type(network).__name__}, which fails for {trees.describe(x)} with {in_one_line(error)}"
        raise InputError("model", got, "a network that takes one such input") from error
    if len(closed.out_avals) != 1:
        raise InputError("model", f"a function with {len(closed.out_avals)} results", "one array")
    paths = {id(leaf): path for path, leaf in jax.tree_util.tree_leaves_with_path(network)}
    last: Any = ()

    def located(operation: Operation, operands: list[Any], marks: list[Any]) -> tuple[list[Any] | None, Any]:
        nonlocal last
        last = next((paths[id(a)] for a in operands if id(a) in paths and getattr(a, "ndim", 0) > 1), last)
        try:
            return rule(operation, operands, marks)
        except InputError as error:
            if name := jax.tree_util.keystr(last, simple=True, separator=".").removesuffix(".value"):
                error.args = (str(error).replace("; expected", f", at or after {name}; expected", 1),)
            raise

    (result,), (found,) = follow_marks(closed, [x], [mark], located, _CALLS | _OWN_DERIVATIVES)
    return result, found


def follow_marks(
    closed: Any, args: list[Any], marks: list[Any], rule: Rule, calls: frozenset[str] = _CALLS
) -> tuple[list[Any], list[Any]]:
    """The results of a traced program and their marks, with a mark or None for each argument and a rule as in `follow`.

    It goes into the `calls`. By default a function with a derivative of its own stays one equation, and so keeps it.
    """
    jaxpr = closed.jaxpr
    values = dict(zip((*jaxpr.constvars, *jaxpr.invars), (*closed.consts, *args), strict=True))
    found = dict(zip(jaxpr.invars, marks, strict=True))

    def read(v: Any) -> tuple[Any, Any]:
        return (v.val, None) if isinstance(v, jex.Literal) else (values[v], found.get(v))

    for eqn in jaxpr.eqns:
        pairs = [read(v) for v in eqn.invars]
        operands, marks = [value for value, _ in pairs], [mark for _, mark in pairs]
        varies = [mark is not None for mark in marks]
        outs, mark = None, None
        if any(varies):
            inner = bodies(eqn, varies)
            if eqn.primitive.name in calls and len(inner) == 1:
                outs, marks = follow_marks(inner[0][0], operands, marks, rule, calls)
                values.update(zip(eqn.outvars, outs, strict=True))
                found.update(zip(eqn.outvars, marks, strict=True))
                continue
            outs, mark = rule(_operation(eqn), operands, marks)
        values.update(zip(eqn.outvars, evaluate(jaxpr, eqn, operands) if outs is None else outs, strict=True))
        found.update(dict.fromkeys(eqn.outvars, mark))
    pairs = [read(v) for v in jaxpr.outvars]
    return [value for value, _ in pairs], [mark for _, mark in pairs]


def _operation(eqn: Any) -> Operation:
    def apply(operands: Sequence[Any]) -> list[Any]:
        results = eqn.primitive.bind(*operands, **eqn.params)
        return results if eqn.primitive.multiple_results else [results]

    return Operation(eqn.primitive.name, eqn.params, eqn.outvars[0].aval if eqn.outvars else None, apply)
