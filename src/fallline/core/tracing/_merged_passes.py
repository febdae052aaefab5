"""Merge the two callbacks of a gradient in PyTorch, the forward pass and the backward pass, into one.

JAX asks for a function's values before it knows their cotangent. But for a mean or a weighted sum of losses, the
cotangent does not depend on the values, so that the backward callback can return them too.
"""

from __future__ import annotations

import jax.extend.core as jex
import numpy as np

from ._traversal import Atom, array_type, find_used_variables, inner_programs

__all__ = ["calls_pytorch", "merge_passes"]

_PASS = "torch_callback"  # the name of the primitive


def calls_pytorch(program: jex.Jaxpr) -> bool:
    """Tell whether a program runs a pass in PyTorch."""
    return any(
        eqn.primitive.name == _PASS or any(map(calls_pytorch, inner_programs(eqn))) for eqn in program.jaxpr.eqns
    )


def merge_passes(jaxpr: jex.Jaxpr) -> list[jex.JaxprEqn]:
    """Return the equations of a program, in which a backward pass also gives the values of its forward pass."""
    eqns = list(jaxpr.eqns)
    calls = [eqn for eqn in eqns if eqn.primitive.name == _PASS]
    if len(calls) < 2:
        return eqns

    # A pass whose results are unused would be dropped by the compiler, and must not become part of another.
    needed, _ = find_used_variables(jaxpr)
    sources = {result: eqn for eqn in eqns for result in eqn.outvars}
    unmerged: list[jex.JaxprEqn] = []
    for call in (call for call in calls if not needed.isdisjoint(call.outvars)):
        forward = next((earlier for earlier in unmerged if _is_forward_pass_of(earlier, call, sources)), None)
        merged = forward and _merge(eqns, forward, call)
        unmerged = [earlier for earlier in unmerged if earlier is not forward] if merged else [call, *unmerged]
        eqns = merged or eqns
    return eqns


def _is_forward_pass_of(forward: jex.JaxprEqn, backward: jex.JaxprEqn, sources: dict[jex.Var, jex.JaxprEqn]) -> bool:
    if not backward.params["request"].is_gradient_of(forward.params["request"]):
        return False
    operands = backward.params["structure"].unflatten(backward.invars)
    rank = backward.params["request"].batch_rank
    batch_shape = np.broadcast_shapes(
        *(array_type(atom).shape[:rank] for atom in (*backward.invars, *backward.outvars))
    )
    if operands.directions or any(array_type(result).shape[:rank] != batch_shape for result in forward.outvars):
        return False
    arguments = list(operands.arguments.values())
    return len(arguments) == len(forward.invars) and all(
        _have_same_value(*pair, sources) for pair in zip(forward.invars, arguments, strict=True)
    )


def _have_same_value(first: Atom, second: Atom, sources: dict[jex.Var, jex.JaxprEqn]) -> bool:
    """Compare two operands. Under `vmap`, each pass has equations of its own that give them a batch axis."""
    if first is second:
        return True
    if isinstance(first, jex.Literal) or isinstance(second, jex.Literal):
        return (
            isinstance(first, jex.Literal) and isinstance(second, jex.Literal) and np.array_equal(first.val, second.val)
        )
    a, b = sources.get(first), sources.get(second)
    if a is None or b is None or a.primitive is not b.primitive:
        return False
    is_same_reshaping = a.primitive.name in ("broadcast_in_dim", "transpose") and a.params == b.params
    return is_same_reshaping and _have_same_value(a.invars[0], b.invars[0], sources)


def _merge(eqns: list[jex.JaxprEqn], forward: jex.JaxprEqn, backward: jex.JaxprEqn) -> list[jex.JaxprEqn] | None:
    """Move the equations that read the values behind the backward pass. Return None if that needs one of them."""
    positions = {id(eqn): position for position, eqn in enumerate(eqns)}
    start, stop = positions[id(forward)], positions[id(backward)]
    if stop < start:
        return None

    later_results = set(forward.outvars)

    def reads_later_result(eqn: jex.JaxprEqn) -> bool:
        return any(atom in later_results for atom in eqn.invars if isinstance(atom, jex.Var))

    before, behind = [], []
    for eqn in eqns[start + 1 : stop]:
        if reads_later_result(eqn):
            later_results.update(eqn.outvars)
            behind.append(eqn)
        else:
            before.append(eqn)
    if reads_later_result(backward) or any(eqn.effects for eqn in behind):
        return None

    request = backward.params["request"].with_values_of(forward.params["request"])
    merged = backward.replace(
        outvars=[*forward.outvars, *backward.outvars], params={**backward.params, "request": request}
    )
    return [*eqns[:start], *before, merged, *behind, *eqns[stop + 1 :]]
