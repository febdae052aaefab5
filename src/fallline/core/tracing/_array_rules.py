"""The rules that turn one equation on arrays into nodes of an `ExpressionGraph`."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Sequence

import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np

from . import _log_sums
from ._choices import ArgmaxCases
from ._expression_graph import TRUTH_OPERATIONS, ExpressionGraph
from ._moves import DATA_OPERAND_COUNTS, find_scatter_positions, move_by_indices, rearrange
from ._nodes import NodeArray, Value, as_node_ids, map_entries, unsupported_operation_error
from ._rule_parameters import UNARY_PRIMITIVES
from ._traversal import array_type
from .primitives import COMPARISONS, name_set

__all__ = ["ArrayRules"]

_POWERS = {"square": 2.0, "sqrt": 0.5, "rsqrt": -0.5}

# The binary operation that each reduction and each cumulative operation repeats.
_BINARY_OPERATIONS = {"prod": "mul", "max": "max", "min": "min", "and": "and", "or": "or", "sum": "add"}
_REDUCTIONS = {f"reduce_{kind}": binary for kind, binary in _BINARY_OPERATIONS.items()}
_CUMULATIVE = {f"cum{kind}": binary for kind, binary in _BINARY_OPERATIONS.items()}

# Integers that depend on the point come from truth values. These operations treat them as real numbers.
_INTEGER_PRIMITIVES = (
    name_set("add sub mul neg abs max min clamp sign reduce_sum reduce_max reduce_min cumsum") | COMPARISONS
)
_BOOLEAN_PRIMITIVES = name_set("and or not xor reduce_and reduce_or") | COMPARISONS
_ANY_TYPE_PRIMITIVES = name_set("select_n pow dot_general")

_DTYPES = (np.float32, np.float64, np.int32, np.int64, np.bool_)  # narrower ones round or wrap around too soon
_MAX_INTEGER = 2**31  # from here on, int32 wraps around
_MAX_EXPONENTS = 8  # distinct constant exponents in one operation; each has a rule of its own, and is evaluated alone


class ArrayRules:
    """Adds to a graph the scalar nodes of equations on arrays, for primitives without inner programs."""

    def __init__(self, graph: ExpressionGraph):
        self.graph = graph
        self._choices = ArgmaxCases(graph)
        self._integer_bounds: dict[int, float] = {}
        self._scalar_rules = self._build_scalar_rules()

    def _build_scalar_rules(self) -> dict[str, Callable[..., int]]:
        """Map the name of each elementwise primitive to a function from the nodes of its operands to its own node.

        Nodes are integer indices into the graph.
        """
        graph = self.graph
        rules: dict[str, Callable[..., int]] = {}
        for name in (*UNARY_PRIMITIVES, "atan2"):
            rules[name] = functools.partial(graph.apply, name)
        for name, exponent in _POWERS.items():
            rules[name] = functools.partial(graph.constant_power, exponent=exponent)

        arithmetic_rules: dict[str, Callable[..., int]] = {
            # The graph has these operations itself.
            "add_any": graph.add,
            "sub": graph.sub,
            "mul": graph.mul,
            "div": graph.div,
            "neg": graph.neg,
            "max": graph.max,
            "min": graph.min,
            # These two rules also recognize log-sum-exp.
            "add": functools.partial(_log_sums.add, graph),
            "log": functools.partial(_log_sums.log, graph),
            # These operations are composed of others.
            "one_minus_square": lambda a: graph.sub(graph.constant(1.0), graph.constant_power(a, 2.0)),
            "fma": self._multiply_add,
            "fmuladd": self._multiply_add,
            "polynomial": self._evaluate_polynomial,
            "log2": lambda a: graph.div(graph.apply("log", a), graph.apply("log", graph.constant(2.0))),
            "clamp": lambda lower, a, upper: graph.min(graph.max(a, lower), upper),
            "rem": lambda a, b: graph.sub(a, graph.mul(b, graph.apply("trunc", graph.div(a, b)))),
            "select_n": self.select,
        }
        return rules | arithmetic_rules | self._build_logical_rules()

    def _build_logical_rules(self) -> dict[str, Callable[..., int]]:
        """Map each comparison and logical primitive to its rule. A truth value is a node with the value 0 or 1."""
        graph = self.graph
        return {
            "lt": functools.partial(graph.compare, "lt"),
            "le": functools.partial(graph.compare, "le"),
            "eq": functools.partial(graph.compare, "eq"),
            "gt": lambda a, b: graph.compare("lt", b, a),
            "ge": lambda a, b: graph.compare("le", b, a),
            "ne": lambda a, b: graph.logical_not(graph.compare("eq", a, b)),
            "not": graph.logical_not,
            "and": lambda a, b: graph.select(a, if_true=b, if_false=graph.constant(0.0)),
            "or": lambda a, b: graph.select(a, if_true=graph.constant(1.0), if_false=b),
            "xor": lambda a, b: graph.select(a, if_true=graph.logical_not(b), if_false=b),
        }

    def apply(self, eqn: jex.JaxprEqn, operands: list[Value]) -> list[NodeArray]:
        """Translate an equation on arrays into scalar nodes of the graph, and return an array of nodes for each result.

        Each operand is either a constant array or `NodeArray`, an array that depends on the point. The caller has
        checked that the rules understand the equation's parameters. An equation without a rule raises `Untranslatable`.
        """
        for variable in eqn.outvars:
            dtype = array_type(variable).dtype
            if dtype not in _DTYPES:
                raise unsupported_operation_error(f"numbers of the type {dtype}")

        name = eqn.primitive.name
        if name in DATA_OPERAND_COUNTS:  # `gather`, `pad` and the dynamic slices
            results = [move_by_indices(self._choices, eqn, operands)]
        elif name.startswith("scatter"):
            results = [self._scatter(eqn, operands)]
        else:
            nodes = [as_node_ids(self.graph, operand) for operand in operands]

            # `rearrange` handles reshapes, transposes and the like, and returns None for an arithmetic equation.
            results = rearrange(eqn, nodes) or [self._compute(eqn, nodes)]

        # The graph computes with real numbers, so it matches JAX only where no integer wraps around.
        results = [np.asarray(result, object) for result in results]
        if jnp.issubdtype(array_type(eqn.outvars[0]).dtype, jnp.integer):
            self._check_no_overflow(results)
        return [NodeArray(result) for result in results]

    def _map_entries(self, operation: Callable[..., int], *operands: np.ndarray) -> np.ndarray:
        """Apply a scalar operation to every entry, and case by case to values that an `argmin` or `argmax` selects."""
        return map_entries(self._choices.apply_per_case(operation), *operands)

    def _check_no_overflow(self, results: list[np.ndarray]) -> None:
        """Raise `Untranslatable` if an integer result may wrap around, which the graph's real numbers would not."""
        for result in results:
            if any(self._bound_integer(node) >= _MAX_INTEGER for node in result.ravel().tolist()):
                raise unsupported_operation_error("integers that may overflow")

    def _bound_integer(self, index: int) -> float:
        """Return an upper bound on the absolute value of the integer node `index`, to rule out an overflow.

        An integer that depends on the point is computed from constants and truth values, which are 0 or 1. The bounds
        of the operands are found recursively, and cached in `_integer_bounds`.
        """
        if index in self._integer_bounds:
            return self._integer_bounds[index]

        # `parameter` is the value of a "constant" and the factor of a "scale". A truth value is at most 1 whatever its
        # operands are, so these need no bounds.
        operation, operands, parameter = self.graph.nodes[index]
        operand_bounds = [] if operation in TRUTH_OPERATIONS else [self._bound_integer(node) for node in operands]
        match operation:
            case "constant":
                bound = abs(parameter)
            case "sum":
                bound = sum(operand_bounds)
            case "scale":
                bound = abs(parameter) * operand_bounds[0]
            case "mul":
                bound = math.prod(operand_bounds)
            case "power":  # integers have only squares
                bound = operand_bounds[0] ** 2
            case _:  # a truth value, or a choice among the operands
                bound = max(operand_bounds, default=1)

        self._integer_bounds[index] = float(bound)
        return float(bound)

    def _compute(self, eqn: jex.JaxprEqn, nodes: list[np.ndarray]) -> np.ndarray:
        """Translate an arithmetic equation into an array of graph nodes.

        `nodes` has an array of nodes for each operand. A primitive without a rule raises `Untranslatable`.
        """
        name = eqn.primitive.name
        params = eqn.params
        result_type = array_type(eqn.outvars[0])
        operand_dtype = array_type(eqn.invars[-1]).dtype
        if name == "convert_element_type":
            return self._convert(nodes[0], operand_dtype, result_type.dtype)
        _check_operand_type(name, operand_dtype)

        if name in self._scalar_rules:
            return np.broadcast_to(self._map_entries(self._scalar_rules[name], *nodes), result_type.shape)
        if name == "round":
            # The rule for ties is stored in the node, so that roundings by different rules do not share a node.
            round_node = functools.partial(self.graph.apply, "round", parameter=int(params["rounding_method"]))
            return self._map_entries(round_node, *nodes)
        if name == "integer_pow":
            power_node = functools.partial(self.graph.constant_power, exponent=params["y"])
            return self._map_entries(power_node, nodes[0])
        if name == "pow":
            return np.broadcast_to(self._pow(*nodes), result_type.shape)
        return self._compute_along_axes(eqn, nodes)

    def _compute_along_axes(self, eqn: jex.JaxprEqn, nodes: list[np.ndarray]) -> np.ndarray:
        """Translate a reduction, a matrix product or a cumulative operation into an array of graph nodes.

        `nodes` has an array of nodes for each operand. Any other primitive raises `Untranslatable`.
        """
        name = eqn.primitive.name
        params = eqn.params
        result_type = array_type(eqn.outvars[0])

        if name in ("argmin", "argmax"):
            # Each row holds the entries along the reduced axis, and gives one index of the result.
            rows = _list_rows(nodes[0], params["axes"][:1])
            index_nodes = [self._choices.add_label(name, row) for row in rows]
            return np.array(index_nodes, object).reshape(result_type.shape)
        if name == "dot_general" and jnp.issubdtype(result_type.dtype, jnp.floating):
            return self._dot(nodes[0], nodes[1], params["dimension_numbers"]).reshape(result_type.shape)
        if name in _REDUCTIONS and nodes[0].size > 0:
            return self._reduce(_REDUCTIONS[name], nodes[0], params["axes"]).reshape(result_type.shape)
        if name == "reduce_sum":  # The operand is empty, so its sum is 0.
            return as_node_ids(self.graph, np.zeros(result_type.shape))
        if name in _CUMULATIVE:
            return self._accumulate(_CUMULATIVE[name], nodes[0], params["axis"], params["reverse"])
        raise unsupported_operation_error(f"`{name}`")

    def _convert(self, nodes: np.ndarray, source: np.dtype, target: np.dtype) -> np.ndarray:
        """Convert between dtypes. The graph has only real numbers, so most conversions change nothing."""
        if target == np.bool_:
            return self._map_entries(self._scalar_rules["ne"], nodes, as_node_ids(self.graph, np.zeros(())))
        if jnp.issubdtype(source, jnp.floating) and not jnp.issubdtype(target, jnp.floating):
            raise unsupported_operation_error(f"a conversion from {source} to {target}")
        return nodes

    def select(self, index: int, *cases: int) -> int:
        """Return the node that selects among the cases by the value of the node `index`."""
        if len(cases) == 2:
            return self.graph.select(index, *cases)
        selected = cases[0]
        for number, case in enumerate(cases[1:], start=1):
            threshold = self.graph.constant(number - 0.5)  # at the integer itself, rounding would leave it undecided
            selected = self.graph.select(self.graph.compare("le", threshold, index), selected, case)
        return selected

    def _multiply_add(self, a: int, b: int, c: int) -> int:
        return self.graph.add(self.graph.mul(a, b), c)

    def _evaluate_polynomial(self, x: int, *coefficients: int) -> int:
        """Apply Horner's rule, for coefficients from the constant term up."""
        return functools.reduce(lambda total, c: self._multiply_add(total, x, c), reversed(coefficients))

    def _pow(self, bases: np.ndarray, exponents: np.ndarray) -> np.ndarray:
        """Return the nodes of powers. Constant exponents get the tighter rule, unless many are fractional."""
        has_few_exponents = len(np.unique(exponents)) <= _MAX_EXPONENTS

        def power(base: int, exponent: int) -> int:
            number = self.graph.constant_value(exponent)
            if number is not None and (has_few_exponents or number.is_integer()):
                return self.graph.constant_power(base, number)
            return self.graph.pow(base, exponent)

        return self._map_entries(power, bases, exponents)

    def _dot(self, a: np.ndarray, b: np.ndarray, dimension_numbers: Sequence[Sequence[Sequence[int]]]) -> np.ndarray:
        """Return the nodes of `dot_general` as a flat array, ordered by batch, then row of `a`, then column of `b`."""
        (a_contracted, b_contracted), (a_batch, b_batch) = dimension_numbers
        a_matrices = _as_matrices(a, a_batch, a_contracted).tolist()
        b_matrices = _as_matrices(b, b_batch, b_contracted).tolist()

        multiply = self._choices.apply_per_case(self.graph.mul)
        entries = []
        for rows, columns in zip(a_matrices, b_matrices, strict=True):
            for row, column in itertools.product(rows, columns):
                entries.append(self._choices.sum(map(multiply, row, column)))
        return np.array(entries, object)

    def _reduce(self, operation: str, nodes: np.ndarray, axes: Sequence[int]) -> np.ndarray:
        """Reduce some axes by a binary operation, and return the results as a flat array."""
        rows = _list_rows(nodes, axes)
        if operation == "add":  # one node for the whole sum
            return np.array([self._choices.sum(row) for row in rows], object)
        combine = self._choices.apply_per_case(self._scalar_rules[operation])
        return np.array([functools.reduce(combine, row) for row in rows], object)

    def _accumulate(self, operation: str, nodes: np.ndarray, axis: int, reverse: bool) -> np.ndarray:
        """Return the running results of a binary operation along an axis."""
        order = slice(None, None, -1 if reverse else 1)
        slices = np.moveaxis(nodes, axis, 0)[order].copy()
        for index in range(1, len(slices)):
            slices[index, ...] = self._map_entries(
                self._scalar_rules[operation], slices[index - 1, ...], slices[index, ...]
            )
        return np.moveaxis(slices[order], 0, axis)

    def _scatter(self, eqn: jex.JaxprEqn, operands: list[Value]) -> np.ndarray:
        """Translate a scatter, which writes, adds or subtracts updates at constant indices, into graph nodes."""
        target, indices, updates = operands
        name = eqn.primitive.name
        if isinstance(indices, NodeArray):
            raise unsupported_operation_error("`scatter` with an index that depends on the point")

        # Each update has a position in the flattened target. The position −1 marks an update that JAX drops.
        result = as_node_ids(self.graph, target).copy()
        all_positions = find_scatter_positions(eqn, indices)
        is_in_bounds = all_positions >= 0
        update_nodes = as_node_ids(self.graph, updates).ravel()[is_in_bounds]
        positions = all_positions[is_in_bounds]

        # JAX leaves the result of a repeated index unspecified for an overwrite, and for indices declared unique.
        overwrites = name == "scatter"
        needs_unique_indices = overwrites or eqn.params["unique_indices"]
        if needs_unique_indices and len(np.unique(positions)) < len(positions):
            raise unsupported_operation_error("`scatter` with a repeated index")
        if overwrites:
            result.flat[positions] = update_nodes
            return result

        if array_type(eqn.outvars[0]).dtype == np.bool_:
            raise unsupported_operation_error(f"`{name}` of bool")

        # "scatter-add" and "scatter-sub" accumulate one update at a time, so an index may repeat.
        combine = self._scalar_rules[name.removeprefix("scatter-")]
        for position, update in zip(positions.tolist(), update_nodes.tolist(), strict=True):
            result.flat[position] = combine(result.flat[position], update)
        return result


def _check_operand_type(primitive: str, dtype: np.dtype) -> None:
    """Raise `Untranslatable` if a primitive acts on integers or booleans otherwise than on real numbers."""
    if jnp.issubdtype(dtype, jnp.floating) or primitive in _ANY_TYPE_PRIMITIVES:
        return
    allowed = _BOOLEAN_PRIMITIVES if dtype == np.bool_ else _INTEGER_PRIMITIVES
    if primitive not in allowed:
        raise unsupported_operation_error(f"`{primitive}` of {dtype}")


def _list_rows(nodes: np.ndarray, axes: Sequence[int]) -> list[list[int]]:
    """List the nodes along some axes, with one list for each index of the other axes."""
    length = math.prod(nodes.shape[axis] for axis in axes)
    return np.moveaxis(nodes, axes, range(-len(axes), 0)).reshape(-1, length).tolist()


def _as_matrices(nodes: np.ndarray, batch_axes: Sequence[int], contracted_axes: Sequence[int]) -> np.ndarray:
    """Reshape an operand of `dot_general` to three axes: the batch, the free axes, and the contracted ones."""
    free_axes = [axis for axis in range(nodes.ndim) if axis not in (*contracted_axes, *batch_axes)]
    shape = [math.prod(nodes.shape[axis] for axis in axes) for axes in (batch_axes, free_axes, contracted_axes)]
    return nodes.transpose(*batch_axes, *free_axes, *contracted_axes).reshape(shape)
