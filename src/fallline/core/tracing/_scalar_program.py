"""Translate a JAX function into an `ExpressionGraph` of scalar operations.

An array that depends on the point is an array of nodes. What does not depend on the point is computed by JAX, with any
primitive, and enters as a constant.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike

from ..errors import summarize_error
from ._array_rules import ArrayRules
from ._expression_graph import ExpressionGraph, Untranslatable
from ._nodes import Constant, NodeArray, Value, as_node_ids, map_entries, unsupported_operation_error
from ._rule_parameters import check_parameters
from ._traversal import Atom, Interpreter, apply_equation, array_type, called_program, uses_mutable_array
from .layout import count_scan_operands
from .primitives import name_set

__all__ = ["TranslatedEquation", "Translation", "expression_graph", "translate_to_graph"]

_IDENTITIES = name_set("copy name stop_gradient optimization_barrier device_put reshard sharding_constraint")
_CONTROL_FLOW = ("scan", "cond")
_RECORDED_PASSES = 8  # of a loop, for the comparison with JAX; after these, only passes 16, 32, 64 and so on


class TranslatedEquation(NamedTuple):
    """An equation with its operands, and the results that its rule has given."""

    eqn: jex.JaxprEqn
    operands: Sequence[Value]
    results: Sequence[Value]

    @property
    def name(self) -> str:
        """The name of the primitive."""
        return self.eqn.primitive.name

    @property
    def has_body(self) -> bool:
        """Whether it is a loop or a branch, whose inner program fixes the precision."""
        return self.name in _CONTROL_FLOW

    @property
    def dtypes(self) -> list[np.dtype]:
        """The dtypes of the operands."""
        return [array_type(atom).dtype for atom in self.eqn.invars]

    def evaluate(self, operands: Sequence[Constant]) -> list[Array]:
        """Let JAX compute the equation's results for these operands, as a reference for checking its translation.

        float32 is widened to float64, except in a loop or a branch, whose inner program fixes the precision.
        """
        if self.has_body:
            return apply_equation(self.eqn, _convert(operands, self.dtypes))

        # Widen the operands, and the parameters that name the dtype of a result.
        operands = _convert(operands, [_widen(dtype) for dtype in self.dtypes])
        params = dict(self.eqn.params)
        for name in ("new_dtype", "preferred_element_type"):
            if params.get(name) == np.float32:
                params[name] = np.dtype(np.float64)
        if params.get("fill_value") is not None:  # round the fill value to the original precision
            params["fill_value"] = np.asarray(params["fill_value"], self.dtypes[0]).item()

        with jax.enable_x64(True):
            if self.name in ("scatter-add", "scatter-sub"):
                # The equation holds an update function that was traced in the original precision, so call
                # `lax.scatter_add` or `lax.scatter_sub` to trace a new one.
                scatter = getattr(jax.lax, self.name.replace("-", "_"))
                return [scatter(*operands, params["dimension_numbers"], mode=params["mode"])]
            return apply_equation(self.eqn.replace(params=params), operands)


def _widen(dtype: np.dtype) -> np.dtype:
    return np.dtype(np.float64) if dtype == np.float32 else dtype


def _convert(arrays: Sequence[Constant], dtypes: Sequence[np.dtype]) -> list[Constant]:
    """Convert each array to its dtype. One that has it already is left alone, since keys cannot be converted."""
    return [array if array.dtype == dtype else array.astype(dtype) for array, dtype in zip(arrays, dtypes, strict=True)]


class Translation(NamedTuple):
    """The `graph` of a function, the nodes of each array among its `results`, and the `equations` that built it."""

    graph: ExpressionGraph
    results: list[list[int]]
    equations: list[TranslatedEquation]


def translate_to_graph(function: Callable[[Array], Sequence[Array]], point: jax.ShapeDtypeStruct) -> Translation:
    """Translate a function of a vector.

    **Raises:** `Untranslatable`, with the name of the first operation that has no rule.
    """
    graph = ExpressionGraph()
    translator = _Translator(graph)
    variables = [graph.apply("variable", parameter=i) for i in range(point.size)]
    results = translator.run(jax.make_jaxpr(function)(point), [NodeArray(np.array(variables, object))])
    return Translation(graph, [as_node_ids(graph, result).ravel().tolist() for result in results], translator.equations)


def expression_graph(
    function: Callable[[Array], Sequence[Array]], point: jax.ShapeDtypeStruct
) -> tuple[ExpressionGraph, list[list[int]]]:
    """Translate a function of a vector, and return only the graph and the nodes of the results."""
    return translate_to_graph(function, point)[:2]


class _Translator(Interpreter[Value]):
    """Runs a jaxpr on arrays of nodes, and records in `equations` those that it has translated."""

    skips_unused = True

    def __init__(self, graph: ExpressionGraph):
        self._graph = graph
        self._rules = ArrayRules(graph)
        self._pass_counts = Counter[jex.JaxprEqn]()
        self._loop_depth = 0
        self.equations: list[TranslatedEquation] = []

    def constant(self, atom: Atom, value: ArrayLike) -> Value:
        if isinstance(value, jax.Array | jax.Ref):
            return value
        return np.asarray(value).astype(array_type(atom).dtype)  # 0.1 in a float32 program is that of float32

    def equation(self, eqn: jex.JaxprEqn, operands: list[Value]) -> Sequence[Value]:
        """Translate an equation, and turn any failure into `Untranslatable`."""
        if uses_mutable_array(eqn):
            raise unsupported_operation_error("a mutable array")
        if any("IOEffect" in type(effect).__name__ for effect in eqn.effects):  # not constant, whatever its operands
            raise unsupported_operation_error("`io_callback`")
        try:
            return self._translate(eqn, operands)
        except Untranslatable:
            raise
        except Exception as error:  # a form that the rule does not foresee costs the proof, but not the search
            raise unsupported_operation_error(f"a form of `{eqn.primitive.name}` ({summarize_error(error)})") from error

    def _translate(self, eqn: jex.JaxprEqn, operands: list[Value]) -> Sequence[Value]:
        """Return the results of an equation, each a constant array or an array of nodes of the graph.

        If no operand depends on the point, JAX computes the results. Otherwise their nodes are added to the graph, and
        the equation is recorded, so that its translation can later be compared with JAX.
        """
        constants = [operand for operand in operands if not isinstance(operand, NodeArray)]
        if len(constants) == len(operands):
            return list(map(self.constant, eqn.outvars, apply_equation(eqn, constants)))

        check_parameters(eqn)

        body = called_program(eqn)
        if body is not None:
            return self.run(body, operands)

        name = eqn.primitive.name
        if name in _IDENTITIES:
            results = operands
        elif name == "scan":
            results = self._unroll_scan(eqn, operands)
        elif name == "cond":
            results = self._translate_cond(eqn, operands[0], operands[1:])
        else:
            results = self._rules.apply(eqn, operands)
        self._record(TranslatedEquation(eqn, operands, results))
        return results

    def _record(self, translated: TranslatedEquation) -> None:
        """Keep an equation for the comparison with JAX. In a loop, keep only the first passes and the powers of 2."""
        self._pass_counts[translated.eqn] += 1
        count = self._pass_counts[translated.eqn]
        is_power_of_two = count.bit_count() == 1
        if self._loop_depth == 0 or count <= _RECORDED_PASSES or is_power_of_two:
            self.equations.append(translated)

    def _unroll_scan(self, eqn: jex.JaxprEqn, operands: list[Value]) -> list[Value]:
        """Translate the body of a `scan` once for each iteration. Return the last carry and the stacked outputs."""
        operand_counts = count_scan_operands(eqn)
        if operand_counts is None or eqn.params["length"] == 0:
            raise unsupported_operation_error("this form of `scan`")
        length = eqn.params["length"]

        # The operands are the constants, then the initial carry, and then the arrays that are scanned.
        constant_count, carry_count = operand_counts
        constants = operands[:constant_count]
        carry = operands[constant_count : constant_count + carry_count]
        scanned = [_move_to_host(operand) for operand in operands[constant_count + carry_count :]]

        indices = reversed(range(length)) if eqn.params["reverse"] else range(length)
        outputs_by_index: dict[int, list[Value]] = {}
        self._loop_depth += 1  # Inside loops, the translator records fewer equations for its later self-check.
        for index in indices:
            slices = [_take_leading(array, index) for array in scanned]
            results = self.run(eqn.params["jaxpr"], [*constants, *carry, *slices])
            carry = results[:carry_count]
            outputs_by_index[index] = results[carry_count:]
        self._loop_depth -= 1

        outputs_in_order = [outputs_by_index[index] for index in range(length)]
        stacked_outputs = [self._stack(values) for values in zip(*outputs_in_order, strict=True)]
        return [*carry, *stacked_outputs]

    def _stack(self, rows: Sequence[Value]) -> Value:
        if any(isinstance(row, NodeArray) for row in rows):
            return NodeArray(np.stack([as_node_ids(self._graph, row) for row in rows]))
        return jnp.stack(cast(Sequence[Array], rows))

    def _translate_cond(self, eqn: jex.JaxprEqn, index: Value, operands: list[Value]) -> list[Value]:
        """Translate the branch with a constant index, or else all branches, with a selection between their results."""
        branches = eqn.params["branches"]
        if not isinstance(index, NodeArray):
            return self.run(branches[int(index)], operands)

        results_by_branch = []
        for branch in branches:
            results_by_branch.append([as_node_ids(self._graph, result) for result in self.run(branch, operands)])
        cases_by_result = zip(*results_by_branch, strict=True)
        return [NodeArray(map_entries(self._rules.select, index.ids, *cases)) for cases in cases_by_result]


def _move_to_host(value: Value) -> Value:
    """Convert a constant to NumPy, where indexing is cheap. Keys have no dtype in NumPy, and stay as they are."""
    if isinstance(value, NodeArray) or jnp.issubdtype(value.dtype, jax.dtypes.extended):
        return value
    return np.asarray(value)


def _take_leading(array: Value, index: int) -> Value:
    """Return the slice at `index` along the leading axis of a constant array or of an array of nodes."""
    return NodeArray(array.ids[index, ...]) if isinstance(array, NodeArray) else array[index]
