"""The trace of a function as an `ExpressionGraph`.

An array that depends on the point is an array of node indices, so indexing, reshaping and their kin act on those
indices. What does not depend on the point is computed by JAX, with any primitive, and enters as a constant.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import TypeAlias, cast

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ._expression_graph import ExpressionGraph, Untranslatable
from ._kink_detection import Atom, array_type
from .layout import evaluate, scan_operands
from .primitives import CALLS, COMPARISONS, names

__all__ = ["expression_graph"]

_UNARY = names("""
    abs exp exp2 expm1 log log1p cbrt logistic erf erfc sin cos tan asin acos atan sinh cosh tanh asinh acosh atanh
    floor ceil round sign is_finite
""")
_POWERS = {"square": 2.0, "sqrt": 0.5, "rsqrt": -0.5}
_IDENTITIES = names("copy name stop_gradient optimization_barrier device_put reshard sharding_constraint")
_FOLDS = {"prod": "mul", "max": "max", "min": "min", "and": "and", "or": "or", "sum": "add"}

# For each operation that only moves entries, the number of its first operands that are data; the others are indices.
_MOVES = dict.fromkeys(names("gather dynamic_slice split unstack tile"), 1) | {"pad": 2, "dynamic_update_slice": 2}

# Integers that depend on the point come from truth values. These operations treat them as real numbers.
_OF_INTEGERS = names("add sub mul neg abs max min clamp sign reduce_sum reduce_max reduce_min cumsum") | COMPARISONS
_OF_FLAGS = names("and or not xor reduce_and reduce_or") | COMPARISONS
_TYPES = (np.float32, np.float64, np.int32, np.int64, np.bool_)  # narrower ones round or wrap around too soon
_MAX_EXPONENTS = 8  # distinct constant exponents in one operation; each has a rule of its own, and is evaluated alone


@dataclasses.dataclass(frozen=True)
class _Varying:
    """An array that depends on the point."""

    nodes: np.ndarray


_Value: TypeAlias = _Varying | np.ndarray | Array


def expression_graph(
    function: Callable[[Array], Sequence[Array]], point: jax.ShapeDtypeStruct
) -> tuple[ExpressionGraph, list[list[int]]]:
    """The graph of a function of a vector, and the nodes of each array that it returns.

    **Raises:** `Untranslatable`, with the name of the first operation that has no rule.
    """
    translator = _Translator()
    variables = [translator.graph.apply("variable", parameter=i) for i in range(point.size)]
    results = translator.run(jax.make_jaxpr(function)(point), [_Varying(np.array(variables))])
    return translator.graph, [translator.nodes(result).ravel().tolist() for result in results]


def _unsupported(what: str) -> Untranslatable:
    return Untranslatable(f"the function uses {what}, for which there is no interval rule")


def _each(operation: Callable[..., int], *operands: np.ndarray) -> np.ndarray:
    """The nodes of a scalar operation on every entry."""
    operands = tuple(np.broadcast_arrays(*operands))
    nodes = list(map(operation, *(operand.ravel().tolist() for operand in operands)))
    return np.array(nodes, int).reshape(operands[0].shape)


def _needed(jaxpr: jex.Jaxpr) -> list[jex.JaxprEqn]:
    """The equations on which the results depend."""
    needed = {atom for atom in jaxpr.outvars if isinstance(atom, jex.Var)}
    equations: list[jex.JaxprEqn] = []
    for eqn in reversed(jaxpr.eqns):
        if not needed.isdisjoint(eqn.outvars):
            equations.append(eqn)
            needed.update(atom for atom in eqn.invars if isinstance(atom, jex.Var))
    return equations[::-1]


class _Translator:
    def __init__(self) -> None:
        self.graph = graph = ExpressionGraph()
        self._integer_bounds: dict[int, float] = {}
        self._elementwise: dict[str, Callable[..., int]] = {
            **{name: functools.partial(graph.apply, name) for name in (*_UNARY, "lt", "le", "atan2")},
            **{name: functools.partial(graph.power, exponent=exponent) for name, exponent in _POWERS.items()},
            **{name: getattr(graph, name) for name in names("add sub mul div neg max min")},
            "add_any": graph.add,
            "one_minus_square": lambda a: graph.sub(graph.constant(1.0), graph.power(a, 2.0)),
            **dict.fromkeys(("fma", "fmuladd"), self._multiply_add),
            "polynomial": self._polynomial,
            "log2": lambda a: graph.div(graph.apply("log", a), graph.apply("log", graph.constant(2.0))),
            "clamp": lambda least, a, most: graph.min(graph.max(a, least), most),
            "rem": lambda a, b: graph.sub(a, graph.mul(b, graph.apply("trunc", graph.div(a, b)))),
            "gt": lambda a, b: graph.apply("lt", b, a),
            "ge": lambda a, b: graph.apply("le", b, a),
            "eq": graph.equal,
            "ne": lambda a, b: graph.logical_not(graph.equal(a, b)),
            "not": graph.logical_not,
            "and": lambda a, b: graph.select(a, graph.constant(0.0), b),
            "or": lambda a, b: graph.select(a, b, graph.constant(1.0)),
            "xor": lambda a, b: graph.select(a, b, graph.logical_not(b)),
            "select_n": self._select,
        }

    def nodes(self, value: _Value) -> np.ndarray:
        """The node of each entry of an array."""
        if isinstance(value, _Varying):
            return value.nodes
        if jnp.iscomplexobj(value):
            raise _unsupported("complex numbers")
        return _each(self.graph.constant, np.asarray(value).astype(np.float64))

    def run(self, program: jex.ClosedJaxpr | jex.Jaxpr, inputs: Sequence[_Value]) -> list[_Value]:
        """The results of a program."""
        # Newer versions of JAX have one class for both, so only this order of the test finds the constants.
        jaxpr, consts = (program.jaxpr, program.consts) if isinstance(program, jex.ClosedJaxpr) else (program, [])
        values: dict[jex.Var, _Value] = dict(zip((*jaxpr.constvars, *jaxpr.invars), (*consts, *inputs), strict=True))

        def read(atom: Atom) -> _Value:
            value = atom.val if isinstance(atom, jex.Literal) else values[atom]
            if isinstance(value, _Varying | jax.Array):
                return value
            return np.asarray(value).astype(array_type(atom).dtype)  # 0.1 in a float32 program is that of float32

        for eqn in _needed(jaxpr):
            operands = [read(atom) for atom in eqn.invars]
            varies = any(isinstance(operand, _Varying) for operand in operands)
            results = self._equation(jaxpr, eqn, operands) if varies else evaluate(jaxpr, eqn, operands)
            values.update(zip(eqn.outvars, results, strict=True))
        return [read(atom) for atom in jaxpr.outvars]

    def _equation(self, jaxpr: jex.Jaxpr, eqn: jex.JaxprEqn, operands: list[_Value]) -> list[_Value]:
        name = eqn.primitive.name
        if name in _IDENTITIES:
            return operands
        if name in CALLS:
            bodies = [value for value in eqn.params.values() if isinstance(value, jex.ClosedJaxpr | jex.Jaxpr)]
            if len(bodies) != 1:
                raise _unsupported(f"`{name}`")
            return self.run(bodies[0], operands)
        if name == "scan":
            return self._scan(eqn, operands)
        if name == "cond":
            return self._cond(eqn, operands[0], operands[1:])
        for atom in eqn.outvars:
            dtype = array_type(atom).dtype
            if dtype not in _TYPES:
                raise _unsupported(f"numbers of the type {dtype}")
        if name in _MOVES:
            return [_Varying(nodes) for nodes in self._moved(jaxpr, eqn, operands, range(_MOVES[name]))]
        if name in ("scatter", "scatter-add", "scatter-sub"):
            return [_Varying(self._without_overflow(eqn, self._scatter(eqn, operands)))]
        return [_Varying(self._without_overflow(eqn, np.asarray(self._one_result(eqn, operands))))]

    def _without_overflow(self, eqn: jex.JaxprEqn, nodes: np.ndarray) -> np.ndarray:
        is_integer = jnp.issubdtype(array_type(eqn.outvars[0]).dtype, jnp.integer)
        if is_integer and any(self._largest(node) >= 2**31 for node in nodes.ravel().tolist()):
            raise _unsupported("integers that may overflow")
        return nodes

    def _largest(self, index: int) -> float:
        """A bound of the absolute value of an integer that is computed from truth values and constants."""
        if index not in self._integer_bounds:
            operation, operands, parameter = self.graph.nodes[index]
            is_truth = operation in ("lt", "le", "eq", "is_defined", "is_finite")
            parts = [] if is_truth else [self._largest(operand) for operand in operands]
            by_operation = {
                "constant": abs(parameter),
                "sum": sum(parts),
                "scale": abs(parameter) * sum(parts),
                "mul": math.prod(parts),
                "power": sum(parts) ** 2,
            }
            self._integer_bounds[index] = float(by_operation.get(operation, max(parts, default=1)))
        return self._integer_bounds[index]

    def _one_result(self, eqn: jex.JaxprEqn, operands: list[_Value]) -> np.ndarray:
        name, params, shape = eqn.primitive.name, eqn.params, array_type(eqn.outvars[0]).shape
        nodes = [self.nodes(operand) for operand in operands]
        if (reshaped := _reshaped(name, params, nodes, shape)) is not None:
            return reshaped
        given = array_type(eqn.invars[-1]).dtype
        if name == "convert_element_type":
            return self._converted(nodes[0], given, array_type(eqn.outvars[0]).dtype)
        allowed = _OF_FLAGS if given == np.bool_ else _OF_INTEGERS
        is_real = jnp.issubdtype(given, jnp.floating) or name in ("select_n", "pow")
        if not is_real and name not in allowed:
            raise _unsupported(f"`{name}` of {given}")
        if name in self._elementwise:
            return np.broadcast_to(_each(self._elementwise[name], *nodes), shape)
        if name == "integer_pow":
            return _each(functools.partial(self.graph.power, exponent=params["y"]), nodes[0])
        if name == "pow":
            return np.broadcast_to(self._pow(*nodes), shape)
        if name == "dot_general":
            return self._dot(nodes[0], nodes[1], params["dimension_numbers"]).reshape(shape)
        if name.startswith("reduce_") and name[7:] in _FOLDS and nodes[0].size:
            return self._reduced(name[7:], nodes[0], params["axes"]).reshape(shape)
        if name.startswith("cum") and name[3:] in _FOLDS:
            return self._accumulated(name[3:], nodes[0], params["axis"], params["reverse"])
        if name == "reduce_sum":
            return self.nodes(np.zeros(shape))
        raise _unsupported(f"`{name}`")

    def _converted(self, nodes: np.ndarray, given: np.dtype, wanted: np.dtype) -> np.ndarray:
        if wanted == np.bool_:
            return _each(self._elementwise["ne"], nodes, self.nodes(np.zeros(())))
        if jnp.issubdtype(wanted, jnp.floating):
            return nodes
        if jnp.issubdtype(given, jnp.floating):
            raise _unsupported(f"a conversion from {given} to {wanted}")
        return nodes

    def _select(self, which: int, *cases: int) -> int:
        if len(cases) == 2:
            return self.graph.select(which, *cases)
        chosen = cases[0]
        for number, case in enumerate(cases[1:], 1):
            threshold = self.graph.constant(number - 0.5)  # at the integer itself, rounding would leave it undecided
            chosen = self.graph.select(self.graph.apply("le", threshold, which), chosen, case)
        return chosen

    def _multiply_add(self, a: int, b: int, c: int) -> int:
        return self.graph.add(self.graph.mul(a, b), c)

    def _polynomial(self, x: int, *coefficients: int) -> int:
        """Horner's rule, for coefficients from the constant term up."""
        return functools.reduce(lambda total, c: self._multiply_add(total, x, c), reversed(coefficients))

    def _pow(self, bases: np.ndarray, exponents: np.ndarray) -> np.ndarray:
        is_few = len(np.unique(exponents)) <= _MAX_EXPONENTS

        def power(base: int, exponent: int) -> int:
            number = self.graph.number(exponent)
            if number is not None and (is_few or number.is_integer()):
                return self.graph.power(base, number)
            return self.graph.pow(base, exponent)

        return _each(power, bases, exponents)

    def _dot(self, a: np.ndarray, b: np.ndarray, dimensions: Sequence[Sequence[Sequence[int]]]) -> np.ndarray:
        stacks = []
        for nodes, contracted, batch in zip((a, b), *dimensions, strict=True):
            free = [axis for axis in range(nodes.ndim) if axis not in (*contracted, *batch)]
            sizes = [math.prod(nodes.shape[axis] for axis in axes) for axes in (batch, free, contracted)]
            stacks.append(nodes.transpose(*batch, *free, *contracted).reshape(sizes))
        mul, total = self.graph.mul, self.graph.sum
        pairs = zip(stacks[0].tolist(), stacks[1].tolist(), strict=True)
        return np.array(
            [total(map(mul, row, column)) for rows, columns in pairs for row in rows for column in columns], int
        )

    def _reduced(self, kind: str, nodes: np.ndarray, axes: Sequence[int]) -> np.ndarray:
        length = math.prod(nodes.shape[axis] for axis in axes)
        rows = np.moveaxis(nodes, axes, range(-len(axes), 0)).reshape(-1, length).tolist()
        fold = functools.partial(functools.reduce, self._elementwise[_FOLDS[kind]])
        return np.array(list(map(self.graph.sum if kind == "sum" else fold, rows)), int)

    def _accumulated(self, kind: str, nodes: np.ndarray, axis: int, reverse: bool) -> np.ndarray:
        order = slice(None, None, -1 if reverse else 1)
        layers = np.moveaxis(nodes, axis, 0)[order].copy()
        for i in range(1, len(layers)):
            layers[i] = _each(self._elementwise[_FOLDS[kind]], layers[i - 1], layers[i])
        return np.moveaxis(layers[order], 0, axis)

    # ---- indexing ----------------------------------------------------------------------------------

    def _moved(
        self, jaxpr: jex.Jaxpr, eqn: jex.JaxprEqn, operands: list[_Value], data: Sequence[int]
    ) -> list[np.ndarray]:
        """JAX moves the node indices themselves, as floating-point numbers, which hold them exactly."""
        inputs = []
        for place, (atom, operand) in enumerate(zip(eqn.invars, operands, strict=True)):
            if place not in data and isinstance(operand, _Varying):
                raise _unsupported(f"`{eqn.primitive.name}` with an index that depends on the point")
            dtype = array_type(atom).dtype
            if place in data and dtype == np.bool_:
                raise _unsupported(f"`{eqn.primitive.name}` of bool")
            inputs.append(self.nodes(operand).astype(dtype) if place in data else operand)
        if eqn.primitive.name == "gather":
            fill = eqn.params["fill_value"]
            filler = self.graph.constant(math.nan if fill is None else float(np.asarray(fill, inputs[0].dtype)))
            eqn = eqn.replace(params={**eqn.params, "fill_value": filler})
        return [np.asarray(moved).astype(int) for moved in evaluate(jaxpr, eqn, inputs)]

    def _scatter(self, eqn: jex.JaxprEqn, operands: list[_Value]) -> np.ndarray:
        target, indices, updates = operands
        if isinstance(indices, _Varying):
            raise _unsupported("`scatter` with an index that depends on the point")
        nodes, entries = self.nodes(target).copy(), self.nodes(updates).ravel()

        # The transpose of an accumulating scatter is a gather, which shows where each update goes; 0 for nowhere.
        options = {name: eqn.params[name] for name in ("dimension_numbers", "mode")}
        zeros = np.zeros(nodes.shape, np.float32)
        like = np.zeros(array_type(eqn.invars[2]).shape, np.float32)
        pull_back = jax.vjp(lambda new: jax.lax.scatter_add(zeros, indices, new, **options), like)[1]
        numbered = np.arange(1, nodes.size + 1, dtype=np.float32).reshape(nodes.shape)
        places = np.asarray(pull_back(numbered)[0]).astype(int).ravel() - 1
        entries, places = entries[places >= 0], places[places >= 0]

        if eqn.primitive.name == "scatter":
            if len(np.unique(places)) < len(places):
                raise _unsupported("`scatter` with a repeated index")
            nodes.flat[places] = entries
            return nodes
        combine = self.graph.add if eqn.primitive.name == "scatter-add" else self.graph.sub
        for place, entry in zip(places.tolist(), entries.tolist(), strict=True):
            nodes.flat[place] = combine(int(nodes.flat[place]), entry)
        return nodes

    # ---- control flow ------------------------------------------------------------------------------

    def _scan(self, eqn: jex.JaxprEqn, operands: list[_Value]) -> list[_Value]:
        if (counts := scan_operands(eqn)) is None or not eqn.params["length"]:
            raise _unsupported("this form of `scan`")
        fixed, carried = counts
        carry = operands[fixed : fixed + carried]
        scanned = [
            a if isinstance(a, _Varying) or jnp.issubdtype(a.dtype, jax.dtypes.extended) else np.asarray(a)
            for a in operands[fixed + carried :]
        ]
        order = slice(None, None, -1 if eqn.params["reverse"] else 1)
        rows: list[list[_Value]] = []
        for i in range(eqn.params["length"])[order]:
            slices = [_Varying(np.asarray(a.nodes[i])) if isinstance(a, _Varying) else a[i] for a in scanned]
            results = self.run(eqn.params["jaxpr"], [*operands[:fixed], *carry, *slices])
            carry = results[:carried]
            rows.append(results[carried:])
        return [*carry, *(self._stacked(column) for column in zip(*rows[order], strict=True))]

    def _stacked(self, layers: Sequence[_Value]) -> _Value:
        if any(isinstance(layer, _Varying) for layer in layers):
            return _Varying(np.stack([self.nodes(layer) for layer in layers]))
        return jnp.stack(cast(Sequence[Array], layers))

    def _cond(self, eqn: jex.JaxprEqn, which: _Value, operands: list[_Value]) -> list[_Value]:
        branches = eqn.params["branches"]
        if not isinstance(which, _Varying):
            return self.run(branches[int(which)], operands)
        results = zip(*(self.run(branch, operands) for branch in branches), strict=True)
        return [_Varying(_each(self._select, which.nodes, *map(self.nodes, cases))) for cases in results]


def _reshaped(name: str, params: dict, nodes: list[np.ndarray], shape: tuple[int, ...]) -> np.ndarray | None:
    """The result of the most frequent moves, for each of which JAX would compile a program; None for other names."""
    first = nodes[0]
    match name:
        case "squeeze":
            return first.reshape(shape)
        case "reshape":
            return (first if params["dimensions"] is None else first.transpose(params["dimensions"])).reshape(shape)
        case "transpose":
            return first.transpose(params["permutation"])
        case "rev":
            return np.flip(first, params["dimensions"])
        case "concatenate":
            return np.concatenate(nodes, params["dimension"])
        case "stack":
            return np.stack(nodes, params["axis"])
        case "slice":
            strides = params["strides"] or (1,) * first.ndim
            return first[tuple(map(slice, params["start_indices"], params["limit_indices"], strides))]
        case "broadcast_in_dim":
            sizes = dict(zip(params["broadcast_dimensions"], first.shape, strict=True))
            ordered = first.transpose(np.argsort(params["broadcast_dimensions"]))
            return np.broadcast_to(ordered.reshape([sizes.get(axis, 1) for axis in range(len(shape))]), shape)
        case _:
            return None
