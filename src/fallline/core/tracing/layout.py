"""The few operations on jaxprs whose layout differs between versions of JAX, each written for all of them."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.extend.core as jex
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike

from ..._deprecated import serve_old_names
from ._traversal import array_type

__all__ = ["constants_to_inputs", "count_scan_operands", "evaluate_jaxpr", "trace_custom_vjp"]


def constants_to_inputs(closed: jex.ClosedJaxpr) -> tuple[jex.Jaxpr, list[Array]]:
    """Turn the constants of a traced program into its first inputs. Return that program and the constants' values."""
    jaxpr = closed.jaxpr
    return jaxpr.replace(constvars=[], invars=[*jaxpr.constvars, *jaxpr.invars]), list(closed.consts)


def evaluate_jaxpr(jaxpr: jex.Jaxpr, inputs: Sequence[ArrayLike]) -> list[Array]:
    """Evaluate a program that has no constants."""
    return jex.jaxpr_as_fun(jex.ClosedJaxpr(jaxpr, ()))(*inputs)


def trace_custom_vjp(eqn: jex.JaxprEqn) -> jex.ClosedJaxpr:
    """Trace the value and the vector–Jacobian product of a `custom_vjp_call`, so that its custom rule can be read."""
    # Build a program that consists of this one equation. The called function's jaxpr only serves as a template.
    operands = [jex.Var(atom.aval) for atom in eqn.invars]
    template = eqn.params["call_jaxpr"].jaxpr
    call = template.replace(constvars=[], invars=operands, outvars=eqn.outvars, eqns=[eqn.replace(invars=[*operands])])

    # The first operands are captured constants, which the rule does not differentiate.
    dtypes = [getattr(operand.aval, "dtype", int) for operand in operands]  # a token has none
    argument_indices = range(eqn.params["num_consts"], len(operands))
    differentiable_indices = [index for index in argument_indices if jnp.issubdtype(dtypes[index], jnp.inexact)]

    def value_and_vjp(*inputs: Array) -> tuple[list[Array], tuple[Array, ...]]:
        def call_with(*differentiable_inputs: Array) -> list[Array]:
            replacements = dict(zip(differentiable_indices, differentiable_inputs, strict=True))
            outputs = evaluate_jaxpr(call, [replacements.get(index, value) for index, value in enumerate(inputs)])
            return [output for output in outputs if jnp.issubdtype(output.dtype, jnp.inexact)]

        outputs, pullback = jax.vjp(call_with, *(inputs[index] for index in differentiable_indices))

        # Only the traced program matters, so the outputs can stand in for cotangents, which have the same shapes.
        return outputs, pullback(outputs)

    return jax.make_jaxpr(value_and_vjp)(*(operand.aval for operand in operands))


def count_scan_operands(eqn: jex.JaxprEqn) -> tuple[int, int] | None:
    """Return how many operands of a `scan` are constants and how many are carried, or None for an unknown layout."""
    params = eqn.params
    try:
        if "num_consts" in params:
            constant_count = params["num_consts"]
            carry_count = params["num_carry"]
        else:  # newer versions of JAX keep the three groups of operands in a tree
            groups = params["ft_in"].update(eqn.invars).unpack()
            constant_count, carry_count, _ = (len(list(group)) for group in groups)

        # As a check, the remaining operands must be those of the body with one more axis.
        body_shapes = [aval.shape for aval in params["jaxpr"].in_avals]
        first_scanned = constant_count + carry_count
        scanned_shapes = [(params["length"], *shape) for shape in body_shapes[first_scanned:]]
    except (AttributeError, KeyError, TypeError, ValueError):
        return None

    if [array_type(atom).shape for atom in eqn.invars] != body_shapes[:first_scanned] + scanned_shapes:
        return None
    return constant_count, carry_count


serve_old_names(__name__)
