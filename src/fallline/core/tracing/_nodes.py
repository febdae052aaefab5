"""The two types of values in a translation: constants, which are arrays of numbers, and `NodeArray`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ._expression_graph import ExpressionGraph, NodeId, Untranslatable

__all__ = ["Constant", "NodeArray", "Value", "as_node_ids", "map_entries", "unsupported_operation_error"]


@dataclasses.dataclass(frozen=True)
class NodeArray:
    """An array that depends on the point. `ids` holds `NodeId` objects, which JAX does not accept as numbers."""

    ids: np.ndarray

    def __post_init__(self) -> None:
        if not all(type(entry) is NodeId for entry in self.ids.flat):
            raise Untranslatable("an interval rule has returned a number in the place of a node")


type Constant = np.ndarray | Array
type Value = NodeArray | Constant


def unsupported_operation_error(what: str) -> Untranslatable:
    """Make the error for an operation or a type that has no interval rule."""
    return Untranslatable(f"the function uses {what}, for which there is no interval rule")


def map_entries(operation: Callable[..., int], *operands: np.ndarray) -> np.ndarray:
    """Apply a scalar operation on nodes to every entry of the broadcast operands."""
    operands = tuple(np.broadcast_arrays(*operands))
    nodes = list(map(operation, *(operand.ravel().tolist() for operand in operands)))
    return np.array(nodes, object).reshape(operands[0].shape)


def as_node_ids(graph: ExpressionGraph, value: Value) -> np.ndarray:
    """Return the node of each entry of an array. Constants are added to the graph."""
    if isinstance(value, NodeArray):
        return value.ids
    if not any(jnp.issubdtype(value.dtype, kind) for kind in (jnp.floating, jnp.integer, jnp.bool_)):
        raise unsupported_operation_error(f"numbers of the type {value.dtype}")
    return map_entries(graph.constant, np.asarray(value).astype(np.float64))
