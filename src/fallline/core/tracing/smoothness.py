"""Find the operations of a program that may have a kink or a jump, such as `abs`.

At a kink the Hessian does not describe the function, so a second-order verdict would be wrong there. The test reads
the jaxpr, follows the values that depend on the point, and reports the primitives among them that are not smooth.
`parts.kinks` measures how far a point is from such a kink.
"""

from __future__ import annotations

from typing import Any

import jax.extend.core as jex
import jax.numpy as jnp

__all__ = ["COMPARISONS", "bodies", "judge", "kinks", "uses"]

_KINKED = frozenset(
    {"abs", "max", "min", "reduce_max", "reduce_min", "cummax", "cummin", "reduce_window_max", "reduce_window_min"}
    | {"select_and_scatter_add", "select_and_gather_add", "sort", "top_k", "argmax", "argmin"}
    | {"sign", "floor", "ceil", "round", "rem", "clamp", "nextafter", "reduce_precision", "bitcast_convert_type"}
    | {"svd", "eigh", "eig"}  # where singular values vanish, or eigenvalues meet
    | {"pure_callback", "io_callback", "ffi_call"}  # their code cannot be read
)
COMPARISONS = frozenset({"eq", "ne", "lt", "le", "gt", "ge"})
# Smooth functions whose implementation subtracts a maximum to prevent overflow.
_SMOOTH_CALLS = frozenset({"logaddexp", "logaddexp2", "_softmax"})


def kinks(jaxpr: Any, active: list[bool]) -> list[str]:
    """Names of the primitives that may make the program non-smooth as a function of its active inputs.

    **Arguments:** `jaxpr`; `active[i]` says whether input `i` varies.

    **Returns:** sorted names; empty if every operation is smooth where it is defined.
    """
    found: set[str] = set()
    _walk(jaxpr, active, found)
    return sorted(found)


def _is_smooth_abs(out: Any, jaxpr: Any) -> bool:
    """Whether a result |z| is only squared, or only used in log|z|: both are smooth where they are defined."""
    if any(v is out for v in jaxpr.outvars):
        return False
    for use in jaxpr.eqns:
        places = [i for i, v in enumerate(use.invars) if v is out]
        if not places:
            continue
        name = use.primitive.name
        if name == "jit":  # functions such as jnp.square are jitted
            inner = use.params["jaxpr"].jaxpr
            if not all(_is_smooth_abs(inner.invars[i], inner) for i in places):
                return False
        elif not (
            name in ("square", "log")
            or (name == "integer_pow" and use.params["y"] % 2 == 0)
            or (name == "mul" and len(places) == 2)
        ):
            return False
    return True


def _walk(jaxpr: Any, active: list[bool], found: set[str]) -> list[bool]:
    live = {v for v, a in zip(jaxpr.invars, active, strict=True) if a}

    def is_live(v: Any) -> bool:
        return not isinstance(v, jex.Literal) and v in live

    needed, differentiated = uses(jaxpr)
    for eqn in jaxpr.eqns:
        ins = [is_live(v) for v in eqn.invars]
        if not any(ins) or needed.isdisjoint(eqn.outvars):
            continue
        kink, passes = judge(eqn, ins, differentiated, jaxpr)
        outs = [passes] * len(eqn.outvars)
        if kink:
            found.add(kink)
        if passes and (subs := bodies(eqn, ins)):
            outs = [False] * len(eqn.outvars)
            for body, inner in subs:
                result = _walk(body.jaxpr, inner, found)
                if len(result) == len(outs):
                    outs = [a or b for a, b in zip(outs, result, strict=True)]
                else:
                    outs = [True] * len(outs)
        live.update(v for v, a in zip(eqn.outvars, outs, strict=True) if a)
    return [is_live(v) for v in jaxpr.outvars]


def judge(eqn: Any, ins: list[bool], differentiated: set[Any], jaxpr: Any) -> tuple[str, bool]:
    """The name of the kink that an equation itself may have, or "", and whether its results vary with the point.

    **Arguments:** `ins` says which of its operands vary; `differentiated` is the second result of `uses`.
    """
    name = eqn.primitive.name
    if name in ("stop_gradient", "is_finite"):
        return "", False
    if name == "reduce_max" and differentiated.isdisjoint(eqn.outvars):
        return "", False  # the maximum that log-sum-exp and softmax subtract, and which cancels
    if name in COMPARISONS:  # has a jump only if its result selects between values; those operations are reported
        return "", eqn.invars[0] is not eqn.invars[1]  # x != x is a test for NaN
    if name in _KINKED:
        return "" if name == "abs" and _is_smooth_abs(eqn.outvars[0], jaxpr) else name, True
    if name in ("cond", "select_n") and ins[0]:
        return {"cond": "cond", "select_n": "where"}[name], True
    if name == "convert_element_type":
        if jnp.issubdtype(eqn.invars[0].aval.dtype, jnp.bool_):
            return "comparison", True
        if not jnp.issubdtype(eqn.params["new_dtype"], jnp.inexact):
            return "cast to integer", True
    return "", True


def uses(jaxpr: Any) -> tuple[set[Any], set[Any]]:
    """The variables on which the outputs depend, and those of them on which they depend without `stop_gradient`."""
    needed = {v for v in jaxpr.outvars if not isinstance(v, jex.Literal)}
    differentiated = set(needed)
    for eqn in reversed(jaxpr.eqns):
        operands = [v for v in eqn.invars if not isinstance(v, jex.Literal)]
        if not needed.isdisjoint(eqn.outvars):
            needed.update(operands)
        if eqn.primitive.name != "stop_gradient" and not differentiated.isdisjoint(eqn.outvars):
            differentiated.update(operands)
    return needed, differentiated


def _call_name(eqn: Any) -> str:
    call = eqn.params.get("call_jaxpr")
    debug = getattr(getattr(call, "jaxpr", None), "debug_info", None)
    return getattr(debug, "func_name", "") or eqn.params.get("name", "")


def bodies(eqn: Any, ins: list[bool]) -> list[tuple[Any, list[bool]]]:
    """The programs inside of an equation, each with a list that says which of its inputs vary (in loops: all).

    Empty for a function that is known to be smooth although its program has operations with kinks.
    """
    name = eqn.primitive.name
    if name == "custom_jvp_call" and _call_name(eqn) in _SMOOTH_CALLS:
        return []
    if name == "cond":
        return [(branch, ins[1:]) for branch in eqn.params["branches"]]
    found = [
        value if isinstance(value, jex.ClosedJaxpr) else jex.ClosedJaxpr(value, ())
        for value in eqn.params.values()
        if isinstance(value, jex.ClosedJaxpr | jex.Jaxpr)
    ]
    exact = len(found) == 1 and len(found[0].jaxpr.invars) == len(ins) and name not in ("scan", "while")
    return [(body, ins if exact else [True] * len(body.jaxpr.invars)) for body in found]
