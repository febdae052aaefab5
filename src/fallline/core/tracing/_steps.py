"""A program as a list of primitive steps on numbered values, with its plain calls inlined."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.core
import jax.extend.core as jex
from jaxtyping import Array, ArrayLike

from ._traversal import (
    SPECIAL_FUNCTIONS,
    Atom,
    Interpreter,
    apply_equation,
    array_type,
    called_program,
    calls_jax_function,
)
from .primitives import PLAIN_CALLS

__all__ = ["InlinedProgram", "Operation", "Step"]


class Operation:
    """One equation of a program."""

    def __init__(self, equation: jex.JaxprEqn):
        self._equation = equation
        self.name = equation.primitive.name
        self.parameters = equation.params
        self.traceback = equation.source_info.traceback
        self.is_special_function = calls_jax_function(equation, SPECIAL_FUNCTIONS)

    @property
    def body(self) -> jex.Jaxpr | None:
        """The program that it calls, if that is inlined."""
        return called_program(self._equation) if self.name in PLAIN_CALLS and not self.is_special_function else None

    @property
    def body_file(self) -> str | None:
        """The file of the function that it calls, where that is known."""
        if self.body is None:
            return None
        return getattr(self.body.jaxpr.debug_info, "func_filename", None)

    def __call__(self, operands: Sequence[ArrayLike]) -> list[Array]:
        return apply_equation(self._equation, operands)


class Step[Origin](NamedTuple):
    """An operation with the numbers of its `inputs` and `outputs`."""

    operation: Operation
    inputs: list[int]
    outputs: list[int]
    origin: Origin


class InlinedProgram[Origin](Interpreter[int]):
    """A program as a flat list of `steps`, in which each value has a number.

    `arguments` and `results` are the numbers of its inputs and outputs; `types` and `constants` are indexed by number.
    Each step has an origin, such as a line of source code: `locate(operation, origin)` derives it from that of the
    enclosing call, and `top` is the origin of the whole program.
    """

    def __init__(self, closed: jex.Jaxpr, locate: Callable[[Operation, Origin], Origin], root_origin: Origin):
        self.steps: list[Step[Origin]] = []
        self.types: dict[int, jax.core.ShapedArray] = {}
        self.constants: dict[int, ArrayLike] = {}
        self._locate = locate
        self._origins = [root_origin]  # of the calls that are being inlined, the innermost last
        self.arguments = [self._add_value(variable) for variable in closed.jaxpr.invars]
        self.results = self.run(closed, self.arguments)

    def _add_value(self, atom: Atom) -> int:
        number = len(self.types)
        self.types[number] = array_type(atom)
        return number

    def constant(self, atom: Atom, value: ArrayLike) -> int:
        number = self._add_value(atom)
        self.constants[number] = value
        return number

    def equation(self, eqn: jex.JaxprEqn, operands: list[int]) -> list[int]:
        """Append an equation as one step, or inline the steps of a plain call. Return the numbers of its results."""
        operation = Operation(eqn)
        origin = self._locate(operation, self._origins[-1])
        if operation.body is None:
            outputs = [self._add_value(variable) for variable in eqn.outvars]
            self.steps.append(Step(operation, operands, outputs, origin))
            return outputs

        self._origins.append(origin)
        outputs = self.run(operation.body, operands)
        self._origins.pop()
        return outputs
