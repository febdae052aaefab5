"""The few operations on jaxprs whose layout differs between versions of JAX, each written for all of them."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.extend.core as jex
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike

from ._traversal import array_type

__all__ = ["constants_to_inputs", "count_scan_operands", "evaluate_jaxpr", "isolate_equation", "trace_custom_vjp"]


def constants_to_inputs(closed: jex.Jaxpr) -> tuple[jex.Jaxpr, list[Array]]:
    """Turn the constants of a traced program into its first inputs. Return that program and the constants' values."""
    jaxpr = closed.jaxpr
    return jaxpr.replace(constvars=[], invars=[*jaxpr.constvars, *jaxpr.invars]), list(closed.consts)


def evaluate_jaxpr(jaxpr: jex.Jaxpr, inputs: Sequence[ArrayLike]) -> list[Array]:
    """Evaluate a program that has no constants."""
    return jex.jaxpr_as_fun(jaxpr.with_consts(()))(*inputs)


def trace_custom_vjp(eqn: jex.JaxprEqn) -> jex.Jaxpr:
    """Trace the value and the vector–Jacobian product of a `custom_vjp_call`, so that its custom rule can be read."""
    program = isolate_equation(eqn)

    # The first operands are captured constants, which the rule does not differentiate.
    nonconstant_indices = range(eqn.params["num_consts"], len(program.invars))
    differentiable_indices = [index for index in nonconstant_indices if _is_inexact(program.invars[index])]

    def value_and_vjp(*operands: Array) -> tuple[list[Array], tuple[Array, ...]]:
        def evaluate(*differentiable_operands: Array) -> list[Array]:
            all_operands = list(operands)
            for index, operand in zip(differentiable_indices, differentiable_operands, strict=True):
                all_operands[index] = operand
            outputs = evaluate_jaxpr(program, all_operands)
            return [output for output in outputs if jnp.issubdtype(output.dtype, jnp.inexact)]

        outputs, pullback = jax.vjp(evaluate, *(operands[index] for index in differentiable_indices))

        # Only the traced program matters, so any arrays of the right shapes can serve as cotangents.
        cotangents = outputs
        return outputs, pullback(cotangents)

    return jax.make_jaxpr(value_and_vjp)(*(variable.aval for variable in program.invars))


def isolate_equation(eqn: jex.JaxprEqn) -> jex.Jaxpr:
    """Build a program that consists only of `eqn`, with one input for each operand."""
    inputs = [jex.Var(operand.aval) for operand in eqn.invars]
    call = eqn.replace(invars=[*inputs])

    # The layout of a jaxpr differs between versions of JAX, so an existing jaxpr is copied and its contents replaced.
    template = (eqn.params.get("call_jaxpr") or jax.make_jaxpr(lambda: ())()).jaxpr
    return template.replace(constvars=[], invars=inputs, outvars=eqn.outvars, eqns=[call])


def _is_inexact(variable: jex.Var) -> bool:
    """Tell whether a variable holds real or complex numbers. A token, which only orders effects, has no dtype."""
    dtype = getattr(variable.aval, "dtype", None)
    return dtype is not None and jnp.issubdtype(dtype, jnp.inexact)


def count_scan_operands(eqn: jex.JaxprEqn) -> tuple[int, int] | None:
    """Return how many operands of a `scan` are constants and how many are carried, or None for an unknown layout."""
    params = eqn.params
    try:
        groups = params["ft_in"].update(eqn.invars).unpack()
        constant_count, carry_count, _ = (len(list(group)) for group in groups)

        # As a check, the remaining operands must be those of the body with one more axis.
        body_shapes = [aval.shape for aval in params["jaxpr"].in_avals]
        first_scanned = constant_count + carry_count
        scanned_shapes = [(params["length"], *shape) for shape in body_shapes[first_scanned:]]
    except AttributeError, KeyError, TypeError, ValueError:
        return None

    if [array_type(atom).shape for atom in eqn.invars] != body_shapes[:first_scanned] + scanned_shapes:
        return None
    return constant_count, carry_count
