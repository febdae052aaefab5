"""Choose the layers to prune, and find the matrices that stay dense. Both go by operations, never by names."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from ...core.errors import InputError, join_first_names
from .network import ADDITION_OPS, Layer, Network

# An array that meets the data in one of these is a table of positions, tokens or biases, and not a layer's weights.
_ELEMENTWISE_OPS = (
    *ADDITION_OPS,
    "mul",
    "imul",
    "rmul",
    "div",
    "where",
    "masked_fill",
    "cat",
    "concat",
    "concatenate",
    "stack",
)
_TABLE_OPS = (
    *_ELEMENTWISE_OPS,
    "layer_norm",
    "rms_norm",
    "expand_as",
    "type_as",
    "to",
    "scaled_dot_product_attention",
)
_INDEXING_OPS = ("getitem", "index_select")


def select_layers(network: Network, where: Callable[[str], bool] | None) -> list[Layer]:
    """Return the fully connected and convolutional layers to prune, or raise `InputError` if there are none.

    `where` selects the layers by the path of their weights. If it is None, the hidden layers are selected.
    """
    graph = network.graph
    layers = [layer for layer in graph.nodes_by_layer if layer.weight_name in network.parameter_names]
    layers = _drop_tied_transposes(layers)
    if where is None:
        selected = _select_default_layers(network, layers)
    else:
        # Do not prune weights that also have another use, as when the output layer is tied to the embeddings.
        # `node.array_names` lists such uses.
        arrays_with_other_uses = {name for node in graph.nodes for name in node.array_names}

        # The weights of a mixture of experts stay prunable: their other use is only the indexing that picks an expert.
        prunable = [layer for layer in layers if layer.num_experts or layer.weight_name not in arrays_with_other_uses]
        selected = [layer for layer in prunable if where(layer.weight_name)]

    if not selected:
        # The message points to the alternative: `prune` without `data` needs no layers, and accepts any weight array.
        expected = "hidden dense or convolutional layers; without `data`, any array is pruned by magnitude"
        raise InputError("where" if where else "model", got="no layer to prune", expected=expected)
    return selected


def _drop_tied_transposes(layers: list[Layer]) -> list[Layer]:
    """Leave out convolutions that use the transpose of an earlier one's kernel, as in a tied autoencoder.

    A second fit would overwrite the first, and with it the inputs to which it was fitted.
    """
    first_output_axes = {layer.weight_name: layer.output_axes for layer in reversed(layers)}

    def is_tied_transpose(layer: Layer) -> bool:
        is_convolution = len(layer.input_axes) > 1
        return is_convolution and layer.output_axes != first_output_axes[layer.weight_name]

    return [layer for layer in layers if not is_tied_transpose(layer)]


def _select_default_layers(network: Network, layers: list[Layer]) -> list[Layer]:
    """Return the `layers` without the embeddings, the routers of mixtures of experts, and the output layers.

    The output layers are returned only if the model has no other weight matrices, as a single linear layer does.
    """
    graph = network.graph
    spared_weights = graph.find_embeddings() | graph.router_weight_names
    hidden_and_output_layers = [layer for layer in layers if layer.weight_name not in spared_weights]
    output_weights = graph.find_output_layer_weights()
    hidden_layers = [layer for layer in hidden_and_output_layers if layer.weight_name not in output_weights]

    has_other_matrices = bool(hidden_layers or find_unprunable_matrices(network))
    return hidden_layers if has_other_matrices else hidden_and_output_layers


def find_unprunable_matrices(network: Network) -> list[str]:
    """Return the names of the matrices that belong to no dense or convolutional layer, and are no tables either."""
    graph = network.graph
    known = (
        {layer.weight_name for layer in graph.nodes_by_layer} | graph.find_embeddings() | _find_lookup_tables(network)
    )

    def is_matrix(shape: Sequence[int]) -> bool:
        return sum(length > 1 for length in shape) > 1 and shape[0] > 1

    return [name for name in network.parameter_names if name not in known and is_matrix(network.arrays[name].shape)]


def describe_unprunable_matrices(network: Network, where: Callable[[str], bool] | None) -> list[str]:
    """Return a warning that names the matrices which cannot be pruned, if `where` selects any."""
    names = list(filter(where, find_unprunable_matrices(network)))
    if not names:
        return []
    return [f"left dense, as no dense or convolutional layer uses them: {describe_arrays(network, names)}"]


def describe_arrays(network: Network, names: Sequence[str]) -> str:
    """Name some arrays for a message, with their fraction of the model's parameters."""
    fraction = count_entries(network, names) / count_entries(network, network.parameter_names)
    return f"{join_first_names(names, 3)} ({fraction:.0%} of the parameters)"


def count_entries(network: Network, names: Sequence[str]) -> int:
    """Count the entries of the dense model's arrays with these names."""
    return sum(math.prod(network.arrays[name].shape) for name in set(names))


def _find_lookup_tables(network: Network) -> set[str]:
    """Return the names of the parameters that are lookup tables, such as position embeddings, rather than weights.

    A parameter is a table if it is used in one of three ways: as the input x of a layer Wx, in an elementwise operation
    with the data, or as a matrix that the data index.
    """
    graph = network.graph

    # The keys are the nodes that do not depend on the data. Each value names the parameters that the node depends on.
    parameters_by_constant_node: dict[int, set[str]] = {}
    table_names = set()
    for node_index, node in enumerate(graph.nodes):
        if node.layer:
            # Parameters that reach a layer as its input, and not as its weights, are tables.
            layer_input = node.inputs[0]
            table_names.update(parameters_by_constant_node.get(layer_input, ()))
            continue

        # Collect the arrays that the node uses directly or through constant operands.
        parameter_names = set(node.array_names)
        for operand in node.inputs:
            parameter_names.update(parameters_by_constant_node.get(operand, ()))

        is_constant = node.operation != "input" and all(
            operand in parameters_by_constant_node for operand in node.inputs
        )
        if is_constant:
            parameters_by_constant_node[node_index] = parameter_names
        elif node.operation in _TABLE_OPS:
            # This is an elementwise operation with the data, as in tokens + position_embeddings.
            table_names.update(parameter_names)
        elif node.operation in _INDEXING_OPS:
            # An indexed matrix is a table. An indexed array with three axes holds the weights of a mixture of experts.
            table_names.update(name for name in parameter_names if network.arrays[name].ndim == 2)
    return table_names
