"""The one traversal of jaxprs. Each interpreter defines its values, its equations, and the calls that it enters."""

from __future__ import annotations

import abc
from collections.abc import Container, Iterable, Sequence
from typing import cast

import jax
import jax.core
import jax.extend.core as jex
import numpy as np
from jaxtyping import Array, ArrayLike

from .primitives import CALL_PRIMITIVES

__all__ = [
    "SPECIAL_FUNCTIONS",
    "Atom",
    "Interpreter",
    "adds_large_constant",
    "apply_equation",
    "array_type",
    "called_program",
    "calls_jax_function",
    "find_used_variables",
    "has_callbacks",
    "has_scan_with_barrier",
    "inner_programs",
    "uses_mutable_array",
]  # fmt: skip

Atom = jex.Var | jex.Literal

# These elementwise functions of JAX are smooth. Their branches only choose the most accurate formula.
SPECIAL_FUNCTIONS = frozenset({"_betaln", "ndtr", "log_ndtr", "_ndtri"})


def array_type(atom: Atom) -> jax.core.ShapedArray:
    """Shape and dtype of a variable or a literal."""
    return cast(jax.core.ShapedArray, atom.aval)


def inner_programs(eqn: jex.JaxprEqn) -> list[jex.Jaxpr]:
    """The programs among the parameters of an equation."""
    values = eqn.params.get("branches", ()) if eqn.primitive.name == "cond" else eqn.params.values()
    return [value for value in values if isinstance(value, jex.Jaxpr)]


def has_scan_with_barrier(program: jex.Jaxpr, is_scan_body: bool = False) -> bool:
    """Tell whether the body of some `scan` in a program has an optimization barrier among its own operations."""
    for equation in program.jaxpr.eqns:
        name = equation.primitive.name
        if is_scan_body and name == "optimization_barrier":
            return True
        if any(has_scan_with_barrier(inner, name == "scan") for inner in inner_programs(equation)):
            return True
    return False


def has_callbacks(program: jex.Jaxpr) -> bool:
    """Whether a program calls Python while it runs, or has other effects."""
    equations = program.jaxpr.eqns
    if program.effects or any("callback" in eqn.primitive.name for eqn in equations):
        return True
    return any(has_callbacks(inner) for eqn in equations for inner in inner_programs(eqn))


def adds_large_constant(program: jex.Jaxpr, threshold: float) -> bool:
    """Whether a program adds or subtracts a literal whose magnitude exceeds the threshold."""
    sums = [eqn for eqn in program.eqns if eqn.primitive.name in ("add", "sub")]
    literals = [atom.val for eqn in sums for atom in eqn.invars if isinstance(atom, jex.Literal)]
    if any(np.any(np.abs(literal) > threshold) for literal in literals):
        return True
    return any(adds_large_constant(inner, threshold) for eqn in program.eqns for inner in inner_programs(eqn))


def called_program(eqn: jex.JaxprEqn) -> jex.Jaxpr | None:
    """The program to which a call passes its operands as they are; None for any other equation."""
    programs = inner_programs(eqn) if eqn.primitive.name in CALL_PRIMITIVES else []
    return programs[0] if len(programs) == 1 and len(programs[0].jaxpr.invars) == len(eqn.invars) else None


def calls_jax_function(eqn: jex.JaxprEqn, names: Container[str]) -> bool:
    """Whether an equation calls one of these functions of JAX, and not a user's function of the same name."""
    body = called_program(eqn)
    if body is None:
        return False
    source = body.jaxpr.debug_info
    return source.func_name in names and (source.func_filename or "").startswith(jax.__path__[0])


def uses_mutable_array(eqn: jex.JaxprEqn) -> bool:
    """Whether an equation makes, reads or writes a mutable array, through which values bypass its results."""
    return any(hasattr(atom.aval, "inner_aval") for atom in (*eqn.invars, *eqn.outvars))


def apply_equation(eqn: jex.JaxprEqn, operands: Sequence[ArrayLike]) -> list[Array]:
    """Compute the results of an equation with JAX. The operands replace its literals too."""
    parameters = eqn.primitive.get_bind_params(eqn.params)
    with eqn.ctx.manager:
        results = eqn.primitive.bind(*operands, **parameters)
    return list(results) if eqn.primitive.multiple_results else [results]


def find_used_variables(jaxpr: jex.Jaxpr) -> tuple[set[jex.Var], set[jex.Var]]:
    """Find the variables on which the outputs of a program depend, by one backward pass.

    Return two sets. The first set has all such variables. The second set has the variables that reach an output
    without passing through `stop_gradient`.
    """
    needed = {atom for atom in jaxpr.outvars if not isinstance(atom, jex.Literal)}
    differentiated = set(needed)
    for eqn in reversed(jaxpr.eqns):
        operands = [atom for atom in eqn.invars if not isinstance(atom, jex.Literal)]

        # An equation that writes to a mutable array can affect the outputs even if its results are unused.
        may_write = uses_mutable_array(eqn)
        has_needed_result = any(result in needed for result in eqn.outvars)
        has_differentiated_result = any(result in differentiated for result in eqn.outvars)
        passes_gradient = eqn.primitive.name != "stop_gradient" and has_differentiated_result
        if may_write or has_needed_result:
            needed.update(operands)
        if may_write or passes_gradient:
            differentiated.update(operands)
    return needed, differentiated


class Interpreter[Value](abc.ABC):
    """Runs programs on values of its own kind. With `skips_unused`, only equations that the outputs need are run."""

    skips_unused = False

    def constant(self, atom: Atom, value: ArrayLike) -> Value:
        """The value of a literal or of a captured array."""
        return cast(Value, value)

    @abc.abstractmethod
    def equation(self, eqn: jex.JaxprEqn, operands: list[Value]) -> Sequence[Value]:
        """The results of an equation."""

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[Value]) -> Sequence[Value]:
        """The results of a call. By default it is an equation like any other; `run` on its body inlines it."""
        return self.equation(eqn, operands)

    def read(self, values: dict[jex.Var, Value], atom: Atom) -> Value:
        """The value of a variable or a literal."""
        return self.constant(atom, atom.val) if isinstance(atom, jex.Literal) else values[atom]

    def run(
        self,
        program: jex.Jaxpr,
        inputs: Iterable[Value],
        values: dict[jex.Var, Value] | None = None,
    ) -> list[Value]:
        """Interpret a program on these inputs, equation by equation, and return the values of its outputs.

        A subclass defines what the values are, through `constant`, `equation` and `call`. If the dictionary `values` is
        given, it is filled in place with the value of every variable.
        """
        values = {} if values is None else values
        values.update(zip(program.invars, inputs, strict=True))
        for variable, constant in zip(program.constvars, program.consts, strict=True):
            values[variable] = self.constant(variable, cast(ArrayLike, constant))

        # An equation on a mutable array is never skipped, since it acts through more than its results.
        needed = find_used_variables(program)[0] if self.skips_unused else None
        for eqn in program.eqns:
            if needed is not None and needed.isdisjoint(eqn.outvars) and not uses_mutable_array(eqn):
                continue
            operands = [self.read(values, atom) for atom in eqn.invars]
            body = called_program(eqn)
            results = self.equation(eqn, operands) if body is None else self.call(eqn, body, operands)
            values.update(zip(eqn.outvars, results, strict=True))

        return [self.read(values, atom) for atom in program.outvars]
