"""The dense and convolutional layers inside a loss: which arrays of the model are theirs, and what goes into them.

They are read from the program that the loss traces to, whoever made the model. A layer is a product or convolution of
one array of the model with values that depend on the data. Its bias is an array that is added right after it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..arrays import _arrays as arrays
from ..errors import InputError
from .marks import Operation, follow_marks

__all__ = ["Layer", "layer_inputs", "layers_of"]

_COPIES = frozenset({"convert_element_type", "copy", "copy_p"})
_REARRANGEMENTS = _COPIES | {"transpose", "reshape", "squeeze", "broadcast_in_dim"}
_PATCH_PARAMETERS = ("window_strides", "padding", "lhs_dilation", "rhs_dilation", "dimension_numbers")


class Layer(NamedTuple):
    """The places of a layer's arrays among a model's leaves, and the weights' `axes` that meet the inputs."""

    weights_index: int
    axes: tuple[int, ...]
    bias_index: int | None = None

    def matrix(self, x: PyTree) -> Float[Array, "inputs outputs"]:
        """Extract the layer from the model `x` as a matrix, with the bias as its last row."""
        leaves = jax.tree.leaves(x)
        xp = arrays.array_namespace(leaves)
        weights = xp.moveaxis(leaves[self.weights_index], self.axes, tuple(range(len(self.axes))))
        weights = weights.reshape(math.prod(weights.shape[: len(self.axes)]), -1)
        if self.bias_index is None:
            return weights
        return xp.vstack([weights, leaves[self.bias_index].ravel()])

    def replaced(self, x: PyTree, matrix: Float[Array, "inputs outputs"]) -> PyTree:
        """Return a copy of the model `x` in which this layer's weights, and its bias if it has one, come from `matrix`.

        The bias is the last row of `matrix`.
        """
        leaves, structure = jax.tree.flatten(x)
        xp = arrays.array_namespace(leaves)
        weights_index, input_axes, bias_index = self

        weight_matrix = matrix
        if bias_index is not None:
            old_bias = leaves[bias_index]
            leaves[bias_index] = arrays.convert_like(matrix[-1].reshape(old_bias.shape), old_bias)
            weight_matrix = matrix[:-1]

        # The matrix has the input axes first, whereas the model may store them anywhere. For example, a kernel of shape
        # (outputs, channels, width) is first built as (channels, width, outputs).
        front_axes = tuple(range(len(input_axes)))
        old_inputs_first = xp.moveaxis(leaves[weights_index], input_axes, front_axes)
        new_inputs_first = weight_matrix.reshape(old_inputs_first.shape)
        new_weights = xp.moveaxis(new_inputs_first, front_axes, input_axes)
        leaves[weights_index] = arrays.convert_like(new_weights, old_inputs_first)
        return jax.tree.unflatten(structure, leaves)


class _Parameter(NamedTuple):
    """Marks an array of the model: the index of its leaf, and the order of the leaf's axes (None if reshaped)."""

    leaf: int
    axes: tuple[int, ...] | None


class _Activation(NamedTuple):
    """Marks a value that depends on the data. If it is the direct output of a layer, `layer` is that layer's index."""

    layer: int | None = None


_Mark = _Parameter | _Activation


def layer_inputs(
    loss: Callable[[PyTree, PyTree], Array], x: PyTree, rows: PyTree
) -> tuple[list[Layer], list[Float[Array, "vectors inputs"]]]:
    """Find the dense and convolutional layers of `loss(x, rows)` for the model `x`, and the inputs of each layer.

    **Returns:** the layers in the order of their use, and for each layer the matrix of inputs that is multiplied with
    its weights. That matrix has a row for each input vector, or for each patch of a convolution. If the layer has a
    bias, each row ends with a 1.

    **Raises:** `InputError` if the loss has no layer, or two layers with the same weights. The message names `x0`,
    since the user has passed the model as that argument.
    """
    leaves = jax.tree.leaves(x)
    finder = _LayerFinder(leaves)

    # Mark each array of the model as a parameter, with its index and the order of its axes, and each array of the data
    # as an activation. The finder then records a layer wherever the two kinds meet in a product.
    marks: list[_Mark] = [_Parameter(index, tuple(range(np.ndim(leaf)))) for index, leaf in enumerate(leaves)]
    marks += [_Activation() for _ in jax.tree.leaves(rows)]
    program = jax.make_jaxpr(loss)(x, rows)
    follow_marks(program, jax.tree.leaves((x, rows)), marks, finder.visit)

    expected = "dense or convolutional layers, each with its own array of weights"
    if not finder.layers:
        raise InputError("x0", got="a model without such a layer", expected=expected)
    has_shared_weights = len({layer.weights_index for layer in finder.layers}) < len(finder.layers)
    if has_shared_weights:
        raise InputError("x0", got="a model that uses an array in two layers", expected=expected)
    return finder.layers, finder.inputs


def layers_of(loss: Callable[[PyTree, PyTree], Array], x: PyTree, rows: PyTree) -> list[Layer]:
    """Find the layers alone, without computing anything; `rows` may be shapes."""
    layers: list[Layer] = []
    jax.eval_shape(lambda x, rows: layers.extend(layer_inputs(loss, x, rows)[0]), x, rows)
    return layers


class _LayerFinder:
    """Watches the operations of a forward pass, and collects the `layers` with their `inputs`."""

    def __init__(self, leaves: list[Array]):
        self._leaves = leaves
        self.layers: list[Layer] = []
        self.inputs: list[Array] = []

    def visit(
        self, operation: Operation, operands: list[Array], marks: list[_Mark | None]
    ) -> tuple[None, _Mark | None]:
        """Observe one operation of the forward pass, and record it if it belongs to a layer.

        Each array has a tag, called its mark: `_Parameter` for an array of the model, `_Activation` for an array that
        depends on the data, and None for any other array.

        Return a replacement for the operation's result, which is always None, and the mark of the result.
        """
        result_mark: _Mark | None
        match marks:
            case [_Parameter() as parameter, *_] if operation.name in _REARRANGEMENTS:
                result_mark = _track_axes(operation, parameter)
            case [mark, *_] if operation.name in _REARRANGEMENTS:
                result_mark = mark
            case [_Parameter() as parameter, _Activation() as activation]:
                result_mark = self._record_layer_or_bias(operation, operands, parameter, activation, parameter_side=0)
            case [_Activation() as activation, _Parameter() as parameter]:
                result_mark = self._record_layer_or_bias(operation, operands, parameter, activation, parameter_side=1)
            case _:
                depends_on_data = any(isinstance(mark, _Activation) for mark in marks)
                result_mark = _Activation() if depends_on_data else None
        return None, result_mark

    def _record_layer_or_bias(
        self,
        operation: Operation,
        operands: list[Array],
        parameter: _Parameter,
        activation: _Activation,
        parameter_side: int,
    ) -> _Activation:
        """Record an operation on a model parameter and an activation, if the operation belongs to a layer.

        A matrix product or a convolution is recorded as a new layer. An addition to the output of a layer is recorded
        as that layer's bias. `parameter_side` is the position of the parameter among the two `operands`.

        Return an `_Activation` that describes the result. If the result is a new layer's output, it names that layer.
        """
        # A layer refers to its arrays by their indices among the leaves of the model.
        leaf_index, axis_order = parameter

        # The order of the axes is unknown (None) after a reshape. Such an array is not accepted as weights.
        if axis_order is not None:
            product = _match_product(operation, operands, parameter_side)
            if product is not None:
                # The weights may have been transposed, so map the contracted axes back to those of the stored array.
                contracted_axes, input_rows = product
                stored_axes = tuple(axis_order[axis] for axis in contracted_axes)
                self.layers.append(Layer(weights_index=leaf_index, axes=stored_axes))
                self.inputs.append(input_rows)
                return _Activation(layer=len(self.layers) - 1)

        if operation.name == "add" and activation.layer is not None:
            self._add_bias(activation.layer, leaf_index)
        return _Activation()

    def _add_bias(self, index: int, leaf: int) -> None:
        """Make a leaf the bias of a layer, if that has none yet and the leaf has one entry for each of its outputs."""
        layer = self.layers[index]
        input_width = self.inputs[index].shape[1]
        fits = self._leaves[leaf].size * input_width == self._leaves[layer.weights_index].size
        if layer.bias_index is None and fits:
            self.layers[index] = layer._replace(bias_index=leaf)
            self.inputs[index] = jnp.pad(self.inputs[index], ((0, 0), (0, 1)), constant_values=1)


def _track_axes(operation: Operation, parameter: _Parameter) -> _Parameter:
    """Update a parameter's mark after a copy or a transpose. After any other rearrangement its axes are unknown."""
    if operation.name in _COPIES:
        return parameter
    if operation.name == "transpose" and parameter.axes is not None:
        return parameter._replace(axes=tuple(parameter.axes[axis] for axis in operation.params["permutation"]))
    return parameter._replace(axes=None)


def _match_product(
    operation: Operation, operands: list[Array], weights_side: int
) -> tuple[Sequence[int], Array] | None:
    """Recognize an unbatched matrix product or an ungrouped convolution, with the weights as operand `weights_side`.

    Return the axes of the weights that are contracted, and the other operand as rows (for a convolution, its patches).
    Return None for any other operation.
    """
    weights = operands[weights_side]
    data = operands[1 - weights_side]
    params = operation.params
    if operation.name == "dot_general":
        contracted_axes, (batch_axes, _) = params["dimension_numbers"]
        if batch_axes:
            return None
        weight_axes = contracted_axes[weights_side]
        data_axes = contracted_axes[1 - weights_side]
    elif operation.name == "conv_general_dilated" and weights_side == 1 and params["feature_group_count"] == 1:
        # Extracting the patches turns the convolution into a matrix product. `rhs_spec` lists the kernel's axes as
        # (output channels, input channels, *window), and `out_spec` the output's as (batch, channels, *space).
        weight_axes = params["dimension_numbers"].rhs_spec[1:]
        data_axes = params["dimension_numbers"].out_spec[1:2]  # a patch lies along the axis of the channels
        window = [weights.shape[axis] for axis in weight_axes[1:]]
        data = jax.lax.conv_general_dilated_patches(data, window, **{name: params[name] for name in _PATCH_PARAMETERS})
    else:
        return None

    width = math.prod(weights.shape[axis] for axis in weight_axes)
    return weight_axes, jnp.moveaxis(data, data_axes, range(-len(data_axes), 0)).reshape(-1, width)
