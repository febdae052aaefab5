"""The rules of operations that only move entries. Where JAX does the moving, it moves positions, never nodes."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import jax
import jax.extend.core as jex
import jax.numpy as jnp
import numpy as np

from ._choices import ArgmaxCases, CaseTable
from ._nodes import Constant, NodeArray, Value, as_node_ids, map_entries, unsupported_operation_error
from ._traversal import apply_equation, array_type

__all__ = ["DATA_OPERAND_COUNTS", "find_scatter_positions", "move_by_indices", "rearrange"]

# For each primitive that takes indices, the number of its first operands that are data; the others are indices.
DATA_OPERAND_COUNTS = {"gather": 1, "dynamic_slice": 1, "dynamic_update_slice": 2, "pad": 2}


def rearrange(eqn: jex.JaxprEqn, nodes: list[np.ndarray]) -> list[np.ndarray] | None:
    """Apply a reshape, transpose or similar primitive to arrays of nodes, with NumPy. Return None for any other."""
    array = nodes[0]
    params = eqn.params
    shape = array_type(eqn.outvars[0]).shape
    match eqn.primitive.name:
        case "squeeze":
            return [array.reshape(shape)]
        case "reshape":
            if params["dimensions"] is not None:
                array = array.transpose(params["dimensions"])
            return [array.reshape(shape)]
        case "transpose":
            return [array.transpose(params["permutation"])]
        case "rev":
            return [np.flip(array, params["dimensions"])]
        case "concatenate":
            return [np.concatenate(nodes, params["dimension"])]
        case "stack":
            return [np.stack(nodes, params["axis"])]
        case "unstack":
            return list(np.moveaxis(array, params["axis"], 0))
        case "split":
            return np.split(array, np.cumsum(params["sizes"])[:-1], params["axis"])
        case "tile":
            return [np.tile(array, params["reps"])]
        case "slice":
            strides = params["strides"] or (1,) * array.ndim
            return [array[tuple(map(slice, params["start_indices"], params["limit_indices"], strides))]]
        case "broadcast_in_dim":
            return [_broadcast_in_dim(array, shape, params["broadcast_dimensions"])]
        case _:
            return None


def _broadcast_in_dim(array: np.ndarray, shape: tuple[int, ...], target_axes: Sequence[int]) -> np.ndarray:
    """Broadcast an array to a shape, in which its own axes become the `target_axes`."""
    length_of_axis = dict(zip(target_axes, array.shape, strict=True))
    in_order = array.transpose(np.argsort(target_axes))
    return np.broadcast_to(in_order.reshape([length_of_axis.get(axis, 1) for axis in range(len(shape))]), shape)


def move_by_indices(choices: ArgmaxCases, eqn: jex.JaxprEqn, operands: list[Value]) -> np.ndarray:
    """Apply a primitive that takes indices, such as `gather`, to arrays of nodes.

    Each index must be constant, or follow from one `argmin` or `argmax`.
    """
    data_count = DATA_OPERAND_COUNTS[eqn.primitive.name]
    data = [as_node_ids(choices.graph, operand) for operand in operands[:data_count]]
    indices = operands[data_count:]
    constant_indices = [index for index in indices if not isinstance(index, NodeArray)]
    if len(constant_indices) == len(indices):
        return _move_by_constants(choices, eqn, data, constant_indices)
    return _move_by_cases(choices, eqn, data, [as_node_ids(choices.graph, index) for index in indices])


def _move_by_cases(
    choices: ArgmaxCases, eqn: jex.JaxprEqn, data: list[np.ndarray], indices: list[np.ndarray]
) -> np.ndarray:
    """Translate a `gather` or a dynamic slice whose indices depend on the result of an `argmin` or `argmax`.

    For example, `centers[argmin(distances)]` with three distances has three cases: the `argmin` is 0, 1 or 2. This
    function computes `centers[0]`, `centers[1]` and `centers[2]`, and adds nodes that select among them.

    **Arguments:**
    - `choices`: the record of all `argmin` and `argmax` nodes in the expression graph.
    - `data`: the operands that are indexed, as arrays of graph nodes.
    - `indices`: the index operands, as arrays of graph nodes.

    **Returns:** the result, as an array of graph nodes.
    """
    name = eqn.primitive.name
    is_gather = name == "gather"

    # An index vector has one index for each indexed axis. A gather has an array of such vectors, along its last axis. A
    # slice has separate scalar indices, which form one vector.
    index_vectors = indices[0] if is_gather else np.stack(indices)

    # Make a table for each index vector. Row k is the vector's value if its `argmin` is k.
    value_tables = _tabulate_index_vectors(choices, name, index_vectors)

    # Apply the operation once for each case k, in which the indices are constants.
    result_by_case = []
    for indices_in_case in _list_possible_vectors(value_tables, index_vectors.shape):
        constant_indices = [indices_in_case] if is_gather else list(indices_in_case)
        result_by_case.append(_move_by_constants(choices, eqn, data, constant_indices))

    # Look up the `argmin` node of each index vector (`table.label`), which is None for a constant vector.
    argmin_nodes = np.array([table.label for table in value_tables], object).reshape(index_vectors.shape[:-1])

    # The result of a gather has a whole slice for each index vector, along the axes `offset_dims`. Insert these axes,
    # so that all entries of a slice get the same `argmin` node.
    if is_gather:
        argmin_nodes = np.expand_dims(argmin_nodes, eqn.params["dimension_numbers"].offset_dims)

    def select_entry(argmin_node: int | None, *entry_by_case: int) -> int:
        if argmin_node is None:  # The index is constant, so all possible entries are equal.
            return entry_by_case[0]
        return choices.select_case(argmin_node, entry_by_case)

    return map_entries(select_entry, argmin_nodes, *result_by_case)


def _list_possible_vectors(tables: list[CaseTable], shape: tuple[int, ...]) -> list[np.ndarray]:
    """Return for each k the array of this `shape` that the index vectors form if every `argmin` has the result k.

    Each index vector has one table, whose row k is the vector's value for the result k.
    """
    arrays = []
    for k in range(max(len(table.rows) for table in tables)):
        # A shorter table is padded by repeating its rows. Its `argmin` never selects the padding.
        vectors = [table.rows[k % len(table.rows)] for table in tables]
        arrays.append(np.array(vectors, np.int32).reshape(shape))
    return arrays


def _tabulate_index_vectors(choices: ArgmaxCases, primitive_name: str, index_vectors: np.ndarray) -> list[CaseTable]:
    """Return for each index vector a table of its values, with a row for each possible result of its `argmax`.

    The vectors are graph nodes along the last axis of `index_vectors`. Raise `Untranslatable` if a vector depends on
    the point other than through an `argmin` or `argmax`, or if there is no vector.
    """
    vectors = index_vectors.reshape(-1, index_vectors.shape[-1]).tolist()
    lookups = [choices.tabulate_cases(vector) for vector in vectors]
    tables = [table for table in lookups if table is not None]
    if not tables or len(tables) < len(lookups):
        raise unsupported_operation_error(f"`{primitive_name}` with an index that depends on the point")
    return tables


def _move_by_constants(
    choices: ArgmaxCases, eqn: jex.JaxprEqn, data: list[np.ndarray], indices: Sequence[Constant]
) -> np.ndarray:
    """Apply an indexing operation, such as a `gather` with constant `indices`, to arrays of graph nodes.

    JAX cannot index arrays of nodes. So the nodes in `data` are numbered, JAX applies the operation to the numbers, and
    the resulting numbers are replaced by their nodes. `choices` only supplies the expression graph.
    """
    # A node's number is its position in `all_nodes`.
    all_nodes: list[int] = []
    numbered_data = []
    for array in data:
        numbers = np.arange(len(all_nodes), len(all_nodes) + array.size, dtype=np.int32)
        numbered_data.append(numbers.reshape(array.shape))
        all_nodes.extend(array.flat)

    if eqn.primitive.name == "gather":
        # An index out of bounds must yield the fill value. Put its node last in `all_nodes`, and let JAX fill with the
        # number −1, which refers to that last node.
        fill_value = eqn.params["fill_value"]
        dtype = array_type(eqn.outvars[0]).dtype
        fill_value = math.nan if fill_value is None else float(np.asarray(fill_value, dtype))
        all_nodes.append(choices.graph.constant(fill_value))
        eqn = eqn.replace(params={**eqn.params, "fill_value": -1})

    (result_numbers,) = apply_equation(eqn, [*numbered_data, *indices])

    # The outer `asarray` keeps a scalar result an array.
    return np.asarray(np.array(all_nodes, object)[np.asarray(result_numbers)], object)


def find_scatter_positions(eqn: jex.JaxprEqn, indices: Constant) -> np.ndarray:
    """Return for each update of a scatter its position in the flat target, or −1 where it is dropped."""
    target_shape, _, updates_shape = (array_type(atom).shape for atom in eqn.invars)
    # Out of bounds, a gather clips in spite of a promise, while a scatter drops.
    mode = "clip" if eqn.params["mode"].name == "CLIP" else "drop"
    with jax.enable_x64(True):
        numbers = _number_updates(indices, target_shape, updates_shape, eqn.params["dimension_numbers"], mode)
    return np.asarray(numbers).astype(int).ravel() - 1


@functools.partial(jax.jit, static_argnums=(1, 2, 3, 4))
def _number_updates(
    indices: Constant,
    target_shape: tuple[int, ...],
    updates_shape: tuple[int, ...],
    dimension_numbers: jax.lax.ScatterDimensionNumbers,
    mode: str,
) -> jax.Array:
    """Give each update of a scatter the number, from 1, of the target's entry that it goes to; 0 if it is dropped."""

    def scatter(updates: jax.Array) -> jax.Array:
        return jax.lax.scatter_add(jnp.zeros(target_shape), indices, updates, dimension_numbers, mode=mode)

    # The transpose of an accumulating scatter is the matching gather.
    _, gather = jax.vjp(scatter, jnp.zeros(updates_shape))
    (numbers,) = gather(jnp.arange(1.0, math.prod(target_shape) + 1).reshape(target_shape))
    return numbers
