"""Read a JAX loss from its jaxpr into a graph of operations (a `Trace`), or run it with one operation changed.

Nested calls are inlined. The primitives of one call of a known function, such as `jax.nn.softmax` or a loss of Optax,
become one node, which their tracebacks show. Loops and branches stay single nodes.
"""

from __future__ import annotations

import dataclasses
import itertools
import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.tracing._steps import InlinedProgram, Operation, Step
from . import graph
from .graph import Node, Trace
from .signs import OperationEdit

_LOSSES_AND_ACTIVATIONS = (graph.PREDICTION_KIND_BY_LOSS.keys() | graph.ACTIVATION_RANGES.keys()) - {"sub"}
_KNOWN_PACKAGES = tuple(f"{os.sep}{name}{os.sep}" for name in ("jax", "optax"))
_ZERO_DERIVATIVE_OPS = frozenset({"stop_gradient", "round", "floor", "ceil", "sign"})
_OP_ALIASES = {"logistic": "sigmoid"}
_NONFINITE_KINDS = ("", "inf", "NaN", "NaN")  # by the code 2 · (has NaN) + (has inf), since jit cannot return text


class _OperationOrigin(NamedTuple):
    """The known function around an operation, what identifies that `call_id`, and the user's line."""

    op: str = ""
    call_id: object = None
    source_line: str = ""


_Step = Step[_OperationOrigin]
_NodeFieldValues = dict[str, PyTree]  # what is copied to the host of one variable, by the name of a field of its `Node`


class LossJaxpr:
    """The jaxpr of the loss `function(x, batch)`, with `names` for the leaves of `x`.

    Its variables are numbered. Its primitives are in groups, each of which becomes one node of a trace: all those of a
    call of a known function, or else a single one.
    """

    def __init__(
        self, function: Callable[[PyTree, PyTree], Array], x: PyTree, batch: PyTree, parameter_names: Sequence[str]
    ):
        """Trace `function(x, batch)` to a jaxpr, inline its nested calls, and group its primitives.

        `parameter_names` has a name for each leaf of the parameters `x`.
        """
        # Only the arrays of the batch are arguments of the jaxpr. Its other leaves, such as strings, stay as they are.
        leaves, structure = jax.tree_util.tree_flatten_with_path(batch)
        array_paths = [jax.tree_util.keystr(path) for path, leaf in leaves if _is_array(leaf)]

        def loss_of_arrays(x: PyTree, arrays: list[Array]) -> Array:
            """Put `arrays` back into the batch, in place of its array leaves, and evaluate the loss."""
            remaining = iter(arrays)
            return function(
                x, structure.unflatten([next(remaining) if _is_array(leaf) else leaf for _, leaf in leaves])
            )

        # `InlinedProgram` flattens the jaxpr to a list of primitives on numbered variables, each with its origin from
        # `_find_operation_origin`.
        inlined = InlinedProgram(
            jax.make_jaxpr(loss_of_arrays)(x, _list_arrays(batch)), _find_operation_origin, _OperationOrigin()
        )
        self._constants = inlined.constants
        self._variable_types = inlined.types
        self._argument_variables = inlined.arguments
        (self._result,) = inlined.results

        # Consecutive primitives from the same call of a known function, such as a softmax, form one group.
        self._primitive_groups = [
            list(group) for _, group in itertools.groupby(inlined.steps, lambda step: step.origin.call_id)
        ]

        # A graph node for each argument of the jaxpr: first the parameters, then the arrays of the batch.
        self._leaf_nodes = [
            Node("parameter", name=name, depends_on_parameters=True, passes_gradient=True) for name in parameter_names
        ]
        self._leaf_nodes += [Node("data", name=path, batch_input_paths=frozenset({path})) for path in array_paths]

        # Find all variables that depend on the parameters.
        self._parameter_dependent_variables = set(self._argument_variables[: len(parameter_names)])
        for step in inlined.steps:
            if self._parameter_dependent_variables.intersection(step.inputs):
                self._parameter_dependent_variables.update(step.outputs)

        # The compiled passes of `trace`, by its options (checks, samples).
        self._compiled_passes: dict[tuple[bool, bool], Callable[..., PyTree]] = {}

    # ---- reading -----------------------------------------------------------------------------------

    def _list_operands(self, group: list[_Step]) -> list[int]:
        """Return the variables that a group of primitives reads from outside.

        For a known function the order of its arguments is lost, so those that depend on parameters come first, and
        scalars last. Its scalar constants are left out.
        """
        inner = {variable for step in group for variable in step.outputs}
        outer = [variable for step in group for variable in step.inputs if variable not in inner]
        if len(group) == 1:
            return outer
        operands = [v for v in dict.fromkeys(outer) if self._variable_types[v].shape or v not in self._constants]
        return sorted(
            operands, key=lambda v: (v not in self._parameter_dependent_variables, not self._variable_types[v].shape)
        )

    def _build_graph(self) -> tuple[Trace, dict[int, Node]]:
        """Build the graph of the loss, with one node for each group of primitives, but without values.

        Return it as a new `Trace`, with a dictionary from each variable's number to its node.
        """
        # The leaves are copied, since each trace stores its own readings in its nodes.
        arguments = zip(self._argument_variables, self._leaf_nodes, strict=True)
        nodes = {variable: dataclasses.replace(leaf) for variable, leaf in arguments}
        nodes |= {variable: Node("constant") for variable in self._constants}

        trace = Trace()
        for group in self._primitive_groups:
            inputs = tuple(nodes[variable] for variable in self._list_operands(group))
            node = self._make_node(group, inputs, index=len(trace.nodes))
            nodes |= {variable: node for step in group for variable in step.outputs}
            trace.nodes.append(node)

        # All outputs of a group share one node, which ends up with the shape and dtype of the last.
        for variable, node in nodes.items():
            node.shape = tuple(self._variable_types[variable].shape)
            node.dtype = str(self._variable_types[variable].dtype)
        trace.loss_node = nodes[self._result]
        return trace, nodes

    def _make_node(self, group: list[_Step], inputs: tuple[Node, ...], index: int) -> Node:
        """Return the graph node for a group of primitives, given the nodes of its operands. The shape is set later.

        `index` is its position in the pass. From its operands it inherits whether it depends on parameters
        (`depends_on_parameters`), and on which arrays of the batch (`batch_input_paths`).
        """
        origin = group[-1].origin
        node = Node(origin.op, inputs, source_line=origin.source_line, index=index)
        node.depends_on_parameters = any(parent.depends_on_parameters for parent in inputs)
        node.batch_input_paths = frozenset[str]().union(*(parent.batch_input_paths for parent in inputs))

        has_float_result = any(_is_floating(self._variable_types[variable]) for variable in group[-1].outputs)
        is_differentiable = has_float_result and origin.op not in _ZERO_DERIVATIVE_OPS
        node.passes_gradient = is_differentiable and any(parent.passes_gradient for parent in inputs)

        # A softmax subtracts the maximum over the classes, so its `reduce_max` reveals the class axis. The default is
        # −1.
        max_axes = [step.operation.parameters["axes"] for step in group if step.operation.name == "reduce_max"]
        node.class_axis = max_axes[0][0] if max_axes and len(max_axes[0]) == 1 else -1

        # Indexing a parameter by data is an embedding lookup.
        if node.op == "gather" and inputs[0].op == "parameter" and inputs[1].batch_input_paths:
            node.op = "embedding"
        return node

    # ---- running -----------------------------------------------------------------------------------

    def _evaluate(
        self, x: PyTree, batch: PyTree, edit: OperationEdit | None = None, shifts: dict[int, Array] | None = None
    ) -> dict[int, Array]:
        """Interpret the jaxpr on parameters `x` and a batch, and return the value of each variable, by its number.

        `edit` changes the operations of the kind `edit.op` that have the given ordinal numbers. The change "only" makes
        such a result the loss, and then nothing else is returned. `shifts` maps variables to arrays that are added to
        them, so that a caller can differentiate with respect to intermediate results.
        """
        arguments = [*jax.tree.leaves(x), *_list_arrays(batch)]
        values: dict[int, PyTree] = {**self._constants, **dict(zip(self._argument_variables, arguments, strict=True))}
        edited_groups: list[list[_Step]] = []
        if edit is not None:
            groups_of_op = [group for group in self._primitive_groups if group[-1].origin.op == edit.op]
            edited_groups = [groups_of_op[number] for number in (edit.occurrence_index, *edit.further)]

        for group in self._primitive_groups:
            for step in group:
                results = step.operation([values[variable] for variable in step.inputs])
                values.update(zip(step.outputs, results, strict=True))
            for variable in group[-1].outputs:
                if shifts and variable in shifts:
                    values[variable] = values[variable] + shifts[variable]

            if edit is not None and any(group is edited for edited in edited_groups):
                result = group[-1].outputs[0]
                if edit.change == "only":
                    return {self._result: values[result]}
                operand = values[self._list_operands(group)[0]]
                values[result] = _apply_edit(edit, operand, values[result])
        return values

    def evaluate_edited_loss(self, x: PyTree, batch: PyTree, edit: OperationEdit) -> Array:
        """Return the loss with one operation changed."""
        return self._evaluate(x, batch, edit)[self._result]

    def trace(self, x: PyTree, batch: PyTree, *, checks: bool = False, samples: bool = False) -> Trace:
        """Run the loss on parameters `x` and a batch, and return its graph with the values that the checks need.

        With `checks`, results and gradients that are not finite are marked. With `samples`, some entries of each result
        are kept.
        """
        trace, nodes = self._build_graph()
        arrays = _list_arrays(batch)

        def read_pass(x: PyTree, arrays: list[Array]) -> tuple[Array, dict[int, _NodeFieldValues]]:
            """Return the loss, and what the checks need of each argument and of each group's result."""
            values = self._evaluate(x, arrays)
            readings: dict[int, _NodeFieldValues] = {variable: {} for variable in self._argument_variables}
            for node, group in zip(trace.nodes, self._primitive_groups, strict=True):
                operands = [jnp.asarray(values[variable]) for variable in self._list_operands(group)]
                readings[group[-1].outputs[-1]] = _read_operands(node, operands)
            for variable, fields in readings.items():
                if _is_floating(self._variable_types[variable]):
                    fields.update(_read_result(jnp.asarray(values[variable]), checks=checks, samples=samples))
            return values[self._result], readings

        # Reuse the compiled pass for these options. Each reading is stored in the node's field of the same name; "flaw"
        # arrives as an integer code, since a compiled function cannot return text.
        compiled = self._compiled_passes.setdefault((checks, samples), jax.jit(read_pass))
        loss, readings = jax.device_get(compiled(x, arrays))
        for variable, fields in readings.items():
            for name, value in fields.items():
                setattr(nodes[variable], name, _NONFINITE_KINDS[value] if name == "flaw" else value)

        trace.loss_value = float(loss)
        if checks and np.isfinite(trace.loss_value):
            trace.nonfinite_gradient_node = self._find_nonfinite_gradient_node(x, arrays, trace, nodes)
        return trace

    def _find_nonfinite_gradient_node(
        self, x: PyTree, arrays: list[Array], trace: Trace, nodes: dict[int, Node]
    ) -> Node | None:
        """Return the operation at which the backward pass first becomes NaN or inf, or None if it stays finite.

        That is the last one whose result has a finite gradient while one of its operands does not. `arrays` are those
        of the batch, and `nodes` maps each variable's number to its node in `trace`.
        """
        results = [variable for group in self._primitive_groups for variable in group[-1].outputs]
        differentiable_types = {
            v: self._variable_types[v]
            for v in results
            if nodes[v].passes_gradient and _is_floating(self._variable_types[v])
        }

        def shifted_loss(x: PyTree, shifts: dict[int, Array]) -> Array:
            return self._evaluate(x, arrays, shifts=shifts)[self._result]

        @jax.jit
        def check_gradients(x: PyTree) -> PyTree:
            # To get the gradient with respect to an intermediate result, add a zero to it and differentiate by that
            # zero.
            shifts = {variable: jnp.zeros(aval.shape, aval.dtype) for variable, aval in differentiable_types.items()}
            gradients = jax.grad(shifted_loss, argnums=(0, 1))(x, shifts)
            return jax.tree.map(lambda gradient: jnp.isfinite(gradient).all(), gradients)

        finite_by_parameters, finite_by_results = jax.device_get(check_gradients(x))

        # The parameters are the first arguments of the jaxpr, so `zip` pairs them with their flags and drops the data.
        is_finite = (
            dict(zip(self._argument_variables, jax.tree.leaves(finite_by_parameters), strict=False)) | finite_by_results
        )
        nodes_with_bad_gradient = {nodes[variable] for variable in is_finite if not is_finite[variable]}
        for node in reversed(trace.nodes):
            if (
                node.passes_gradient
                and node not in nodes_with_bad_gradient
                and nodes_with_bad_gradient.intersection(node.inputs)
            ):
                return node
        return None


def _find_operation_origin(operation: Operation, outer: _OperationOrigin) -> _OperationOrigin:
    """Return the origin of an operation inside a call whose origin is `outer`. What is known of the call prevails."""
    op, call, line = _read_traceback(operation)
    if outer.op:
        op, call = outer.op, outer.call_id
    if operation.body is None:  # a primitive, which outside a known function is a group of its own
        name = _OP_ALIASES.get(operation.name, operation.name)
        return _OperationOrigin(op or name, call or object(), outer.source_line or line)

    # JAX caches the jaxprs of its own functions with the traceback of their first call, so they take this call's line.
    is_library_function = not graph.is_user_file(operation.body_file or "<frozen")
    return _OperationOrigin(op, call, outer.source_line or (line if is_library_function else ""))


def _read_traceback(operation: Operation) -> _OperationOrigin:
    """Read from an operation's traceback which known function it belongs to, and which line of the user's led to it.

    Known functions are the losses and activations of JAX and Optax; of nested ones the outermost counts. In the result,
    `op` is that function's name or empty, `call_id` is equal for all operations of one call, and `place` is the user's
    innermost line.
    """
    # The frames are ordered from the innermost outward.
    frames = [] if operation.traceback is None else operation.traceback.frames
    library_frames = list(itertools.takewhile(lambda frame: not graph.is_user_file(frame.file_name), frames))
    place = ""
    if len(library_frames) < len(frames):
        user_frame = frames[len(library_frames)]
        place = graph.format_source_line(user_frame.file_name, user_frame.line_num)

    for frame in reversed(library_frames):
        if frame.function_name in _LOSSES_AND_ACTIVATIONS and any(
            package in frame.file_name for package in _KNOWN_PACKAGES
        ):
            return _OperationOrigin(frame.function_name, call_id=(frame.function_name, place), source_line=place)

    # A function under `jit` or with a custom derivative has its name in the parameters of the operation.
    debug_info = getattr(operation.parameters.get("call_jaxpr"), "debug_info", None)
    name = operation.parameters.get("name") or getattr(debug_info, "func_name", "")
    return (
        _OperationOrigin(name, call_id=object(), source_line=place)
        if name in _LOSSES_AND_ACTIVATIONS
        else _OperationOrigin(source_line=place)
    )


def _is_array(leaf: object) -> bool:
    return isinstance(leaf, np.ndarray | jax.Array)


def _list_arrays(batch: PyTree) -> list[Array]:
    return list(filter(_is_array, jax.tree.leaves(batch)))


def _is_floating(array_or_type: object) -> bool:
    dtype = getattr(array_or_type, "dtype", None)
    return dtype is not None and jnp.issubdtype(dtype, jnp.floating)


def _widen_to_float32(array: Array | None) -> Array | None:
    """Convert floats of fewer than 32 bits, which NumPy handles badly, to float32."""
    is_narrow = array is not None and _is_floating(array) and array.dtype.itemsize < 4
    return array.astype(jnp.float32) if array is not None and is_narrow else array


def _read_operands(node: Node, operands: list[Array]) -> _NodeFieldValues:
    """Return the first rows of an embedding's tokens, or those of a loss function's operands and its outline."""
    if node.op == "embedding":
        tokens = operands[1][..., 0]  # `gather` has an extra axis of length 1
        return {"operands": (graph.take_first_rows(tokens),)}
    if not graph.needs_operand_values(node):
        return {}
    predictions = next(
        operand for operand, parent in zip(operands, node.inputs, strict=True) if parent.depends_on_parameters
    )
    rows = tuple(_widen_to_float32(graph.take_first_rows(operand)) for operand in operands[:2])
    return {"operands": rows, "outline": _widen_to_float32(graph.sample_class_columns(predictions, node.class_axis))}


def _read_result(result: Array, *, checks: bool, samples: bool) -> _NodeFieldValues:
    """Return a code for the NaN and inf in an array, and a sample of its entries, as far as these are asked for."""
    readings: _NodeFieldValues = {}
    if checks and result.size:
        readings["flaw"] = jnp.isnan(result).any() * 2 + jnp.isinf(result).any()
    if samples and result.size:
        readings["sample"] = result.ravel()[graph.choose_sample_indices(result.size)]
    return readings


def _apply_edit(edit: OperationEdit, operand: Array, result: Array) -> Array:
    """Return the result of an edited operation, given its first operand and its original result."""
    if edit.change == "skip":
        return operand
    if edit.change == "last axis":
        return getattr(jax.nn, edit.op)(operand)
    if edit.change == "align":
        # The result is a table of all pairs. Its diagonal has the matching ones, and is repeated in each column.
        size = int(round(result.size**0.5))
        diagonal = jnp.diagonal(result.reshape(size, size))
        return jnp.broadcast_to(diagonal[:, None], (size, size)).reshape(result.shape)
    raise ValueError(f"{edit.change} cannot be applied to a jaxpr")
