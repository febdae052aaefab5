"""Find the entries of a program's arrays that `where`, an index or a weight of 0 discards, and hold them constant.

In `where(mask, 0, sqrt(s))`, the masked entries of s do not affect the result. Yet JAX multiplies their infinite
derivatives by 0, which gives NaN, and a kink among them looks like a kink of the function. A backward pass computes a
mask of the kept entries for each operand. The program then runs again with all other entries replaced by constants.
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ._steps import InlinedProgram, Step
from .primitives import COMPARISONS, NONSMOOTH_PRIMITIVES, name_set
from .smoothness import call_name

__all__ = ["MASKED_CALL", "DiscardedEntries", "OperandMasks"]

MASKED_CALL = "call_with_masked_derivatives"  # the name in a jaxpr of a program that has such derivatives

# The last operand of these can make the derivative infinite or NaN, and so can the base of `pow`.
_SINGULAR = name_set("sqrt rsqrt cbrt log log1p div asin acos acosh atanh atan2")
_ELEMENTWISE = (_SINGULAR | COMPARISONS) | name_set("""
    add sub mul neg pow integer_pow square exp exp2 expm1 logistic erf erfc sin cos tan atan sinh cosh tanh asinh
    abs sign max min clamp floor ceil round rem select_n convert_element_type copy and or not
""")
_REDUCTIONS = name_set("reduce_sum reduce_prod reduce_max reduce_min")
_INDEXING = name_set("gather scatter")
_MOVES = _INDEXING | name_set("broadcast_in_dim reshape squeeze transpose rev slice concatenate pad")

OperandMasks = dict[tuple[int, int], Array]
"""The kept entries of operands, by the index of the step and the position of the operand."""


class _FlatSteps(InlinedProgram[None]):
    """A program with its plain calls and its masked calls inlined."""

    def __init__(self, program: jex.Jaxpr):
        super().__init__(program, locate=lambda *_: None, root_origin=None)

    def call(self, eqn: jex.JaxprEqn, body: jex.Jaxpr, operands: list[int]) -> list[int]:
        return self.run(body, operands) if call_name(eqn) == MASKED_CALL else self.equation(eqn, operands)


class DiscardedEntries:
    """The steps of a program that may compute discarded entries, as a function of the inputs that vary.

    With `for_derivatives`, an entry that is only compared counts as discarded, since no derivative passes through it.
    """

    def __init__(self, program: jex.Jaxpr, input_varies: Sequence[bool], *, for_derivatives: bool):
        self._program = _FlatSteps(program)
        self._steps = self._program.steps
        self._varying = {number for number, varies in zip(self._program.arguments, input_varies, strict=True) if varies}
        self._has_roots = False
        for step in self._steps:
            if not self._varying.isdisjoint(step.inputs):
                self._varying.update(step.outputs)
                self._has_roots |= step.operation.name == "sqrt" and self._shape(step.inputs[0]) != ()

        self._fully_kept = set(self._program.results)
        self._masked_positions: dict[int, list[int]] = {}  # for the index of a step, the last step first
        used = set(self._program.results)
        for index, step in reversed(list(enumerate(self._steps))):
            if used.isdisjoint(step.outputs) or (for_derivatives and not any(map(self._is_inexact, step.outputs))):
                continue
            used.update(step.inputs)
            positions = self._find_masked_positions(step)
            self._fully_kept.update(number for i, number in enumerate(step.inputs) if i not in positions)
            if positions:
                self._masked_positions[index] = positions

    def _shape(self, number: int) -> tuple[int, ...]:
        return self._program.types[number].shape

    def _is_inexact(self, number: int) -> bool:
        return jnp.issubdtype(getattr(self._program.types[number], "dtype", bool), jnp.inexact)

    def _is_elementwise(self, step: Step[None]) -> bool:
        if step.operation.is_special_function:
            return True
        if step.operation.name != "custom_jvp_call":
            return step.operation.name in _ELEMENTWISE

        # This recognizes functions such as `relu`.
        body = _FlatSteps(step.operation.parameters["call_jaxpr"])
        keeps_shape = len(step.outputs) == 1 and len(set(map(self._shape, step.inputs + step.outputs))) == 1
        return keeps_shape and all(inner.operation.name in _ELEMENTWISE for inner in body.steps)

    def _is_weighting(self, step: Step[None]) -> bool:
        """Whether a step multiplies by constant weights. These can mask only a root, whose singular value is finite."""
        if step.operation.name != "mul" or not self._has_roots:
            return False
        left, right = step.inputs
        return self._shape(left) == self._shape(right) != () and not self._varying.issuperset(step.inputs)

    def _find_masked_positions(self, step: Step[None]) -> list[int]:
        """List the varying operands of which a step may need only some entries."""
        name = step.operation.name
        positions = [i for i, number in enumerate(step.inputs) if number in self._varying]
        has_masked_result = self._fully_kept.isdisjoint(step.outputs)
        if has_masked_result and self._is_elementwise(step):
            return positions

        discards = name == "select_n" or name in _INDEXING or self._is_weighting(step)
        if discards or (has_masked_result and name in _MOVES | _REDUCTIONS):
            return [i for i in positions if self._is_inexact(step.inputs[i])]
        return []

    @property
    def may_hide_singularity(self) -> bool:
        """Whether a discarded entry may have no finite derivative, and its operand has no `where` as a guard."""
        guarded = {step.outputs[0] for step in self._steps if step.operation.name == "select_n"}
        operands = {_singular_operand(self._steps[index]) for index in self._masked_positions}
        return not operands.isdisjoint(self._varying - guarded)

    @property
    def may_hide_kink(self) -> bool:
        """Whether a discarded entry may be on a kink."""
        names = {self._steps[index].operation.name for index in self._masked_positions}
        return not names.isdisjoint(NONSMOOTH_PRIMITIVES | COMPARISONS | {"custom_jvp_call"})

    def _bind_inputs(self, inputs: Sequence[Array]) -> dict[int, Array]:
        return {**self._program.constants, **dict(zip(self._program.arguments, inputs, strict=True))}  # pyright: ignore[reportReturnType]

    def compute_values(self, inputs: Sequence[Array]) -> dict[int, Array]:
        """Run the program, and return all of its arrays by their numbers."""
        values = self._bind_inputs(inputs)
        for step in self._steps:
            values.update(zip(step.outputs, step.operation([values[number] for number in step.inputs]), strict=True))
        return values

    def compute_masks_around(self, values: dict[int, Array]) -> OperandMasks:
        """Find the entries that are kept at the point with these `values`, or on either side of it."""
        masks = self._compute_masks(values)
        has_varying_conditions = not all(map(self._is_inexact, self._varying))
        if has_varying_conditions:
            for side in (-1, 1):
                values_beside = self.compute_values(self._move_inputs(values, side))
                masks = jax.tree.map(jnp.logical_or, masks, self._compute_masks(values_beside))
        return masks

    def _move_inputs(self, values: dict[int, Array], side: int) -> list[Array]:
        """Return the inputs after a relative step of about √ε along a fixed random direction, or against it."""
        random = np.random.default_rng(0)
        inputs = []
        for number in self._program.arguments:
            x = values[number]
            if number in self._varying and self._is_inexact(number):
                dtype = self._program.types[number].dtype
                step = side * float(jnp.finfo(dtype).eps) ** 0.5 * random.uniform(1, 2, self._shape(number))
                x = x + np.asarray(step, dtype) * jnp.where(x == 0, 1, x)
            inputs.append(x)
        return inputs

    def _compute_masks(self, values: dict[int, Array]) -> OperandMasks:
        """Find the entries that reach the program's results, if its arrays have these values."""
        masks: OperandMasks = {}
        kept: dict[int, Array] = {}
        for index, positions in self._masked_positions.items():
            step = self._steps[index]
            (result,) = step.outputs
            result_mask = jnp.ones(self._shape(result), bool) if result in self._fully_kept else kept[result]
            operands = [values[number] for number in step.inputs]
            for position in positions:
                number = step.inputs[position]
                masks[index, position] = self._mask_operand(step, position, operands, result_mask)
                kept[number] = _undo_broadcast(masks[index, position], self._shape(number)) | kept.get(number, False)
        return masks

    def _mask_operand(self, step: Step[None], position: int, operands: list[Array], result_mask: Array) -> Array:
        """Mark the entries of an operand that the kept results need. An elementwise step broadcasts its operand."""
        name = step.operation.name
        if name == "select_n" and position > 0:
            return result_mask & (operands[0] == position - 1)
        if self._is_weighting(step):
            return result_mask & (operands[1 - position] != 0)
        if name in _REDUCTIONS:
            expanded = jnp.expand_dims(result_mask, step.operation.parameters["axes"])
            return jnp.broadcast_to(expanded, self._shape(step.inputs[position]))
        if name not in _MOVES:
            return result_mask

        def move(operand: Array) -> Array:
            return step.operation([*operands[:position], operand, *operands[position + 1 :]])[0]

        # The transpose of a move counts how often each entry is used.
        result, transpose = jax.vjp(move, operands[position])
        return transpose(result_mask.astype(result.dtype))[0] != 0

    def evaluate(self, inputs: Sequence[Array], masks: OperandMasks, fixed_values: dict[int, Array]) -> list[Array]:
        """Run the program with the discarded entries taken from `fixed_values`, and return its results."""
        values = self._bind_inputs(inputs)
        for index, step in enumerate(self._steps):
            operands = [values[number] for number in step.inputs]
            for position in self._masked_positions.get(index, ()):
                fixed = fixed_values[step.inputs[position]]
                operands[position] = jnp.where(masks[index, position], operands[position], fixed)
            values.update(zip(step.outputs, step.operation(operands), strict=True))
        return [values[number] for number in self._program.results]


def _singular_operand(step: Step[None]) -> int | None:
    """Return the number of the operand that can make a step's derivative infinite or NaN, if there is one."""
    name = step.operation.name
    if name == "pow" or (name == "integer_pow" and step.operation.parameters["y"] < 0):
        return step.inputs[0]
    return step.inputs[-1] if name in _SINGULAR else None


def _undo_broadcast(mask: Array, shape: tuple[int, ...]) -> Array:
    """Mark the entries of an array of this `shape` of which `mask` marks any broadcast copy."""
    if mask.shape == shape:
        return mask
    if not shape:
        return mask.any()
    return mask.any(axis=tuple(axis for axis, length in enumerate(shape) if length == 1), keepdims=True)
