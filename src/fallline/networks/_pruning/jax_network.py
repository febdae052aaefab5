"""An Equinox or Flax NNX model as a `Network`. Its layers are read from the traced program, and solved in NumPy."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import NamedTuple, TypeAlias

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import inputs
from ...core.errors import InputError, summarize_error
from ...core.models import without_tensors
from ...core.tracing.marks import Operation, follow_marks
from ...parts.dense import as_network
from .batches import batch_to_call_arguments
from .network import (
    ArraysByName,
    Batch,
    Graph,
    JoinedPart,
    Layer,
    Model,
    ModelOutput,
    OutputRole,
    OutputsByName,
    Tensor,
    promote_to_float32,
)
from .outputs import convert_probabilities, infer_role_from_name, infer_roles_from_data

_CAST_OPS = ("convert_element_type", "copy", "copy_p")
_RESHAPE_OPS = (*_CAST_OPS, "transpose", "reshape", "squeeze", "broadcast_in_dim")


class _WeightMark(NamedTuple):
    """The mark of a value that is made of the model's arrays alone.

    `is_single_array`: it is one array in another shape or type; `axes`: the origin of its axes, if it was at most
    transposed.
    """

    array_names: tuple[str, ...]
    is_single_array: bool = False
    axes: tuple[int, ...] | None = None


_Mark: TypeAlias = int | _WeightMark | None  # data are marked with the numbers of their nodes
_LayerObserver: TypeAlias = Callable[[Layer, Callable[[], Array]], None]  # gets a layer, and a function for its inputs


class _LayerReached(Exception):
    """Ends a forward pass at the layer that is wanted."""


def get_leaves_by_path(tree: PyTree) -> dict[str, Tensor]:
    """Return the leaves of a pytree by their paths."""
    return {
        jax.tree_util.keystr(path, simple=True, separator=".").removesuffix(".value"): leaf
        for path, leaf in jax.tree_util.tree_leaves_with_path(tree)
    }


class JaxNetwork:
    """See `Network`. An NNX model gets whole batches; any other is mapped over the examples, unless that fails."""

    def __init__(self, model: Model, batches: Sequence[Batch]):
        """Separate the model's floating arrays from the rest, and record its graph on the first batch.

        The `batches` are the calibration data, which the user has passed as `data`.
        """
        if not callable(model) and not isinstance(model, list | tuple):
            raise InputError(
                "model", got=type(model).__name__, expected="a model that can be called, since `data` is given"
            )
        self.xp: ModuleType = np

        trainable_arrays, _ = inputs.split_parameters(model, name="model")
        self.parameter_names = list(get_leaves_by_path(trainable_arrays))

        # All floating arrays, trainable or not, are kept twice: in JAX for the model, and in NumPy for the solver.
        float_arrays, self._static_part = eqx.partition(model, eqx.is_inexact_array)
        self._treedef = jax.tree.structure(float_arrays)
        self._leaves = get_leaves_by_path(float_arrays)
        self.arrays: dict[str, Tensor] = {name: np.asarray(leaf) for name, leaf in self._leaves.items()}
        self.machine_epsilon = max(float(jnp.finfo(jnp.result_type(a)).eps) for a in self.arrays.values())

        numpy_batches = [without_tensors(batch) for batch in batches]  # A loader may yield PyTorch tensors.
        self._batches = [batch_to_call_arguments(as_network(model), batch) for batch in numpy_batches]
        self._jaxpr_cache = {}  # jaxprs, by the shapes and types of their arguments

        # Equinox's layers take one example and need `vmap`, while Flax's layers take a batch. A model may break this
        # convention, so the other way is tried if the usual way fails.
        self._is_vmapped = not inputs.is_nnx_module(model)
        try:
            self.graph, outputs = self._run_and_record_graph(changed_arrays={}, batch=0)
        except InputError as first_error:
            self._is_vmapped = not self._is_vmapped
            try:
                self.graph, outputs = self._run_and_record_graph(changed_arrays={}, batch=0)
            except InputError:
                raise first_error from None

        # The rules for feature maps assume PyTorch's order of the axes, so maps count as plain values here.
        tables = {name: output for name, output in outputs.items() if output.ndim <= 3}
        roles = {name: infer_role_from_name(name, output.shape) for name, output in tables.items()}
        self._roles = {name: role for name, role in roles.items() if role in (OutputRole.CLASSES, OutputRole.LABELS)}
        self._roles |= infer_roles_from_data(tables, numpy_batches[0], self._batches[0])

    def read_layer_inputs(
        self, changed_arrays: ArraysByName | None, batch: int, layer: Layer, first_changeable_node: int
    ) -> Iterator[Tensor]:
        """Run the model on one batch, and return the inputs of `layer` at each of its uses.

        Each array has the shape (groups, rows, features). A row is one example, token or image patch. Only a grouped
        convolution has more than one group.

        **Arguments:**
        - `changed_arrays`: the arrays that replace the model's arrays, or None for the unpruned model.
        - `batch`: the index of the batch.
        - `first_changeable_node`: ignored. The `Network` protocol has it for implementations that cache activations.
        """
        layer_inputs = []

        def observe(current_layer: Layer, read_current_inputs: Callable[[], Array]) -> None:
            """Keep the inputs of the requested layer. If the model uses that layer only once, end the forward pass."""
            if current_layer == layer:
                layer_inputs.append(np.asarray(read_current_inputs()))
                use_count = len(self.graph.nodes_by_layer[layer])
                if use_count == 1:
                    raise _LayerReached

        # `_run_and_record_graph` calls `observe` before each layer of the forward pass.
        with contextlib.suppress(_LayerReached):
            self._run_and_record_graph(changed_arrays or {}, batch, observe)
        return iter(layer_inputs)

    def make_output_function(self, changed_arrays: ArraysByName) -> Callable[[int], OutputsByName]:
        """Return a function from the number of a batch to the outputs of the model with the `changed_arrays`."""

        def read_outputs(batch: int) -> OutputsByName:
            _, results = self._run_and_record_graph(changed_arrays, batch)
            outputs = {}
            for name, result in results.items():
                rows = promote_to_float32(np, np.array(result)).reshape(-1, result.shape[-1] if result.ndim > 1 else 1)
                outputs[name] = ModelOutput(*convert_probabilities(rows, self._roles.get(name, OutputRole.VALUES)))
            return outputs

        return read_outputs

    def build_model(self, changed_arrays: ArraysByName) -> Model:
        leaves = [jnp.asarray(changed_arrays.get(name, leaf)) for name, leaf in self._leaves.items()]
        return eqx.combine(jax.tree.unflatten(self._treedef, leaves), self._static_part)

    def close(self) -> None:
        self._jaxpr_cache.clear()

    def _trace_to_jaxpr(self, leaves: list[Tensor], batch: Batch) -> tuple[object, PyTree]:
        """Return the jaxpr of the model in inference mode, as a function of its floating arrays and those of a batch.

        `leaves` are the model's floating arrays, in the order of `_leaves`. `batch` is a pair of positional and keyword
        arguments. The jaxpr is cached in `_jaxpr_cache` by the shapes, types and static arguments. It comes with the
        shapes of the model's result.
        """
        data, static_arguments = eqx.partition(batch, eqx.is_array)

        def forward(leaves: list[Array], data: Batch) -> PyTree:
            """Call the model with these floating arrays on the arrays of a batch."""
            model = as_network(self.build_model(dict(zip(self._leaves, leaves, strict=True))))
            if not inputs.is_nnx_module(model):
                model = eqx.nn.inference_mode(model)
            args, kwargs = eqx.combine(data, static_arguments)
            return model(*args, **kwargs)

        cache_key = (repr(static_arguments), *((a.shape, a.dtype) for a in jax.tree.leaves((leaves, data))))
        if cache_key not in self._jaxpr_cache:
            # A model that takes a single example is mapped over the batch.
            function = jax.vmap(forward, (None, 0)) if self._is_vmapped else forward
            try:
                self._jaxpr_cache[cache_key] = jax.make_jaxpr(function, return_shape=True)(leaves, data)
            except Exception as error:
                got = f"a batch for which the model fails with {summarize_error(error)}"
                raise InputError("data", got, expected="the model's inputs, with a leading axis of examples") from error
        return self._jaxpr_cache[cache_key]

    def _run_and_record_graph(
        self, changed_arrays: ArraysByName, batch: int, observe: _LayerObserver | None = None
    ) -> tuple[Graph, dict[str, Array]]:
        """Run the model with `changed_arrays` on the batch with this number. Return its graph and its outputs."""
        recorder = _GraphRecorder(self.arrays, observe)
        leaves = [jnp.asarray(changed_arrays.get(name, leaf)) for name, leaf in self._leaves.items()]
        data = [jnp.asarray(a) for a in jax.tree.leaves(self._batches[batch]) if eqx.is_array(a)]

        # Each operand carries a mark through the program: a model's array its name, and data their node in the graph.
        marks: list[_Mark] = [_WeightMark((name,), True, tuple(range(a.ndim))) for name, a in self.arrays.items()]
        marks += [recorder.graph.add_node("input") for _ in data]
        program, result_shapes = self._trace_to_jaxpr(leaves, self._batches[batch])
        results, result_marks = follow_marks(program, leaves + data, marks, recorder.mark_result)

        arrays = get_leaves_by_path(jax.tree.unflatten(jax.tree.structure(result_shapes), map(jnp.asarray, results)))
        names = [name for name, array in arrays.items() if eqx.is_inexact_array(array) and array.ndim]
        return recorder.finish(result_marks), {name: arrays[name] for name in names or list(arrays)[:1]}


class _GraphRecorder:
    """Builds the graph of a jaxpr while that runs. `arrays` are the model's, and `observe` is shown each layer."""

    def __init__(self, arrays: ArraysByName, observe: _LayerObserver | None):
        self.graph = Graph()
        self._arrays = arrays
        self._observe = observe
        self._layer_outputs: dict[int, Layer] = {}  # the nodes that hold a layer's output, possibly in another shape
        self._biases: dict[Layer, str] = {}

    def mark_result(self, operation: Operation, operands: list[Array], marks: list[_Mark]) -> tuple[None, _Mark]:
        """Record one operation of a jaxpr in the graph, as the callback of the interpreter `follow_marks`.

        The interpreter attaches a label, called a mark, to each value. `marks` has the marks of the operands:
        - A value that depends on the data is marked with the index of its graph node.
        - A value that depends only on the model's arrays is marked with a `_WeightMark`, which names these arrays.

        Return None, which lets the interpreter compute the result as usual, and the mark of that result.
        """
        return None, self._record_operation(operation, operands, marks)

    def _record_operation(self, operation: Operation, operands: list[Array], marks: list[_Mark]) -> _Mark:
        """Record one traced operation, and return a mark that says where its result comes from.

        There are two kinds of mark. A value that depends on the data is marked by the index of its graph node. A value
        that depends only on the model's arrays is marked by a `_WeightMark`. `marks` has the marks of the operands.
        """
        input_nodes = [mark for mark in marks if isinstance(mark, int)]
        weight_marks = [mark for mark in marks if isinstance(mark, _WeightMark)]
        array_names = tuple(name for mark in weight_marks for name in mark.array_names)

        # An operation without data gets no node. A table lookup is the exception: its node identifies an embedding.
        is_table_lookup = operation.name == "gather"
        if not input_nodes and not is_table_lookup:
            if operation.name in _RESHAPE_OPS:
                reshaped_operand = weight_marks[0]
                return _reshape_mark(operation, reshaped_operand)
            return _WeightMark(array_names)

        # A product of data with weights is a layer.
        recognized = _recognize_layer(operation, operands, marks)
        if recognized is not None:
            layer, read_layer_inputs = recognized

            # `_observe` is an optional callback. It gets the layer and a function that returns the layer's inputs.
            if self._observe is not None:
                self._observe(layer, read_layer_inputs)
            node = self.graph.add_node(operation.name, input_nodes, layer=layer)
            self._layer_outputs[node] = layer
            return node

        # Any other operation gets a plain node. The operation may be the addition of a layer's bias.
        node = self.graph.add_node(operation.name, input_nodes, array_names)
        if operation.name == "concatenate":
            self.graph.concatenations[node] = [
                JoinedPart(mark if isinstance(mark, int) else None, operand.shape[operation.params["dimension"]])
                for operand, mark in zip(operands, marks, strict=True)
            ]
        if input_nodes:
            self._track_bias(operation.name, input_nodes[0], node, weight_marks)
        return node

    def _track_bias(
        self, operation_name: str, input_node: int, result_node: int, weight_marks: list[_WeightMark]
    ) -> None:
        """Follow the output of a layer through reshapes, and record an array that is added to it as the layer's bias.

        The operation maps `input_node` to `result_node`. `weight_marks` describe the operands that come from the
        model's arrays.
        """
        layer = self._layer_outputs.get(input_node)
        if layer is None:
            return
        if operation_name in _RESHAPE_OPS:
            self._layer_outputs[result_node] = layer
        elif operation_name == "add" and weight_marks and weight_marks[0].is_single_array:
            # A bias has one entry for each unit of the layer.
            added_name = weight_marks[0].array_names[0]
            unit_count = math.prod(self._arrays[layer.weight_name].shape[axis] for axis in layer.output_axes)
            if self._arrays[added_name].size == unit_count:
                self._biases[layer] = added_name

    def finish(self, result_marks: Sequence[_Mark]) -> Graph:
        """Return the graph with its outputs, and with the bias of each layer, which was found only after the layer."""
        graph = Graph()
        for node in self.graph.nodes:
            layer = node.layer and dataclasses.replace(node.layer, bias_name=self._biases.get(node.layer))
            graph.add_node(node.operation, node.inputs, node.array_names, layer)
        graph.concatenations = self.graph.concatenations
        graph.output_nodes = [mark for mark in result_marks if isinstance(mark, int)]
        return graph


def _reshape_mark(operation: Operation, constant: _WeightMark) -> _WeightMark:
    """Return the mark of a constant after a cast, a transposition or another change of its shape."""
    if operation.name == "transpose" and constant.axes is not None:
        return constant._replace(axes=tuple(constant.axes[axis] for axis in operation.params["permutation"]))
    return constant if operation.name in _CAST_OPS else constant._replace(axes=None)


def _recognize_layer(
    operation: Operation, operands: Sequence[Array], marks: Sequence[_Mark]
) -> tuple[Layer, Callable[[], Array]] | None:
    """If an operation multiplies or convolves data with one of the model's arrays, describe it as a layer.

    Return the layer and a function that gives its inputs in the shape (groups, rows, inputs), or None for any other
    operation. `marks[i]` is a `_WeightMark` if operand i depends only on the model's arrays, and not on the data.
    """
    if operation.name not in ("dot_general", "conv_general_dilated"):
        return None

    is_weight_on_right = isinstance(marks[1], _WeightMark)
    data_position, weight_position = (0, 1) if is_weight_on_right else (1, 0)

    # The weight operand must be one of the model's stored arrays, at most cast or transposed, with two axes or more.
    # `weight_mark.axes` is the permutation, such as (1, 0) for W.T. It is None after any other operation.
    weight_mark = marks[weight_position]
    if not isinstance(weight_mark, _WeightMark) or weight_mark.axes is None or len(weight_mark.axes) < 2:
        return None

    weight_shape = operands[weight_position].shape
    data = operands[data_position]
    dimensions = operation.params["dimension_numbers"]
    if operation.name == "dot_general":
        contracted_axes_by_operand, batch_axes_by_operand = dimensions

        # A product with batch axes multiplies a stack of matrices, and is not treated as a layer.
        if batch_axes_by_operand[0]:
            return None
        operand_input_axes = tuple(contracted_axes_by_operand[weight_position])
        read_inputs = functools.partial(_reshape_to_input_rows, data, contracted_axes_by_operand[data_position])
    else:
        if not is_weight_on_right:  # the data are the kernel
            return None

        # `rhs_spec` lists the kernel's axes as (output channels, input channels, *window).
        operand_input_axes = (*dimensions.rhs_spec[2:], dimensions.rhs_spec[1])
        read_inputs = functools.partial(
            _extract_patches, operation, data, [weight_shape[axis] for axis in operand_input_axes]
        )

    # The input axes of a convolution are (*window, channels). Its patches are disjoint if the stride equals the window.
    # A matrix product has no `window_strides`, so the test is False for it.
    window = tuple(weight_shape[axis] for axis in operand_input_axes[:-1])
    has_disjoint_patches = math.prod(window) > 1 and window == operation.params.get("window_strides")

    # A `Layer` refers to the axes of the stored array, so any transposition is undone.
    stored_input_axes = tuple(weight_mark.axes[axis] for axis in operand_input_axes)
    layer = Layer(
        weight_name=weight_mark.array_names[0],
        output_axes=tuple(axis for axis in weight_mark.axes if axis not in stored_input_axes),
        input_axes=stored_input_axes,
        groups=operation.params.get("feature_group_count", 1),
        has_disjoint_patches=has_disjoint_patches,
    )
    return layer, read_inputs


def _reshape_to_input_rows(data: Array, contracted_axes: Sequence[int]) -> Array:
    """Return the operand of a dense layer in the shape (1, rows, inputs). Its inputs are the `contracted_axes` axes."""
    width = math.prod(data.shape[axis] for axis in contracted_axes)
    return jnp.moveaxis(data, contracted_axes, range(-len(contracted_axes), 0)).reshape(1, -1, width)


def _extract_patches(convolution: Operation, data: Array, input_shape: Sequence[int]) -> Array:
    """Return the patches of a convolution in the shape (groups, rows, inputs).

    `input_shape` has the size of the kernel's window, and then the input channels of one group.
    """
    *window, channels = input_shape
    groups = convolution.params["feature_group_count"]
    names = ("window_strides", "padding", "lhs_dilation", "rhs_dilation", "dimension_numbers")
    patches = jax.lax.conv_general_dilated_patches(data, window, **{name: convolution.params[name] for name in names})

    # JAX puts the channels before the positions in the window, and a layer's matrix has them after.
    feature_axis = convolution.params["dimension_numbers"].out_spec[1]
    patches = jnp.moveaxis(patches, feature_axis, -1).reshape(-1, groups, channels, math.prod(window))
    return patches.transpose(1, 0, 3, 2).reshape(groups, -1, math.prod(input_shape))
