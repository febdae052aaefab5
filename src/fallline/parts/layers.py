"""The dense layers of a network, read from the program that the network traces to.

Between its activations a feedforward network is affine. So its program is evaluated with the activations cut out, as a
function of the input and of what the activations return. The derivatives of that function are the weights of the
layers, whoever made the model and in whatever order its arrays have their axes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import inputs
from ..core.errors import InputError, is_traced
from ..core.tracing.marks import Operation, follow
from .dense import ACTIVATIONS, DenseNetwork

__all__ = ["Cut", "activations", "cut", "dense_layers", "has_biases", "with_layers"]

_ACTIVATION_BY_PRIMITIVE = {"tanh": "tanh", "logistic": "sigmoid"}  # a ReLU has no primitive, but is a maximum with 0
_LINEAR_PRIMITIVES = frozenset(
    {"reshape", "transpose", "squeeze", "broadcast_in_dim", "rev", "slice", "concatenate", "pad", "copy", "copy_p"}
    | {"add", "add_any", "sub", "neg", "reduce_sum", "cumsum", "reduce_window_sum", "convert_element_type"}
)
_BILINEAR_PRIMITIVES = frozenset({"mul", "dot_general", "conv_general_dilated"})
_LINEAR_IN_FIRST_OPERAND = frozenset({"div", "gather", "dynamic_slice"})

_EXPECTED_NETWORK = "affine layers with ReLU, tanh or sigmoid between them"
_MAX_WEIGHTS = 2**27  # of one layer; half a gigabyte in float32
_WRITE_TOLERANCE = 1e-4  # relative; weights that are written and read again differ by rounding, which is less


class Cut(NamedTuple):
    """A forward pass of a network, cut at its activations.

    `result` is the network's output, and `names` are those of the activations. `sources` says on what each value of
    `preactivations`, and last the result, depends: 0 stands for the network's input, and k for the output of the k-th
    activation.
    """

    preactivations: tuple[Array, ...]
    result: Array
    names: tuple[str, ...]
    sources: tuple[frozenset[int], ...]


def cut(network: Callable[[Array], Array], x: Array, after: Sequence[Array] | None = None) -> Cut:
    """Evaluate a network at `x`, and record its pre-activations: the arguments of its activation functions.

    `after` may give the values after the activations: one array for each, which replaces that activation's output. This
    cuts the network into its layers: all recorded values are then affine functions of `x` and `after`.

    **Returns:** a `Cut`, with the fields
    - `preactivations`: the input of each activation.
    - `result`: the network's output.
    - `names`: the names of the activations, such as "relu".
    - `sources`: a set of numbers for each pre-activation and for the result, which says what it is computed from. 0
      stands for `x`, and k for the output of the k-th activation. A plain chain of layers has {0}, {1}, {2}, ….

    **Raises:** `InputError` for a network that is more than affine maps with ReLUs, tanh and sigmoids between them.
    """
    preactivations: list[Array] = []
    names: list[str] = []
    sources: list[frozenset[int]] = []

    # `follow` below runs the network's traced program, and calls this function on each operation that depends on `x`.
    def intercept(
        operation: Operation, operands: list[Array], operand_sources: list[frozenset[int] | None]
    ) -> tuple[list[Array] | None, frozenset[int]]:
        """Return the outputs of an operation (None to have them computed as usual), and their sources."""
        # An operand without sources (None) is a constant, such as a weight.
        depends_on_input = [source_set is not None for source_set in operand_sources]
        all_operand_sources = frozenset[int]().union(
            *(source_set for source_set in operand_sources if source_set is not None)
        )
        activation = _identify_activation(operation.name, operands, depends_on_input)
        if activation is None:
            _check_affine(operation.name, depends_on_input)
            return None, all_operand_sources

        # An activation is recorded, and its output becomes a new source.
        preactivation = operands[depends_on_input.index(True)]
        activation_index = len(names)
        output = ACTIVATIONS[activation](preactivation) if after is None else after[activation_index]
        preactivations.append(preactivation)
        names.append(activation)
        sources.append(all_operand_sources)
        source_number = activation_index + 1  # Source 0 is `x`.
        return [output], frozenset({source_number})

    result, result_sources = follow(network, x, frozenset({0}), intercept)
    return Cut(
        preactivations=tuple(preactivations), result=result, names=tuple(names), sources=(*sources, result_sources)
    )


def activations(network: Callable[[Array], Array], x: Array) -> tuple[str, ...]:
    """Return the names of a network's activations, by tracing it without evaluating it.

    **Raises:** `InputError` as `cut`.
    """
    names: list[str] = []

    def record_names(x: Array) -> Array:
        forward_pass = cut(network, x)
        names.extend(forward_pass.names)
        return forward_pass.result

    jax.eval_shape(record_names, x)
    return tuple(names)


def _identify_activation(primitive: str, operands: Sequence[Array], depends_on_input: list[bool]) -> str | None:
    """Return the name of the activation that an operation computes, or None if it is no activation."""
    if primitive == "max" and sum(depends_on_input) == 1:
        constant = operands[depends_on_input.index(False)]
        is_zero = not is_traced(constant) and not np.any(constant)
        return "relu" if is_zero else None
    return _ACTIVATION_BY_PRIMITIVE.get(primitive)


def _check_affine(primitive: str, depends_on_input: list[bool]) -> None:
    """Raise `InputError` unless an operation is affine in those of its operands that depend on the network's input."""
    if primitive in _BILINEAR_PRIMITIVES:
        is_affine = sum(depends_on_input) == 1
    elif primitive in _LINEAR_IN_FIRST_OPERAND:
        is_affine = not any(depends_on_input[1:])
    else:
        is_affine = primitive in _LINEAR_PRIMITIVES
    if not is_affine:
        raise InputError("model", got=f"a network with the operation {primitive!r}", expected=_EXPECTED_NETWORK)


@eqx.filter_jit
def dense_layers(network: Callable[[Array], Array], x: Array | np.ndarray) -> DenseNetwork:
    """Extract the weights and biases of a network that takes one input such as `x`, flattened in C order.

    Between two activations, the network is an affine function. The weights are the Jacobian of this function, and the
    biases are its value at 0. An activation at the end is followed by an identity layer.

    **Raises:** `InputError` for
    - a network that is more than affine maps with ReLUs, tanh and sigmoids between them,
    - layers that are not one after the other,
    - weights with more than 2²⁷ entries, which convolutions of large images would have.
    """
    preactivations, output, activation_names, sources_by_layer = cut(network, cast(Array, x))

    # The sources of a layer are the values that it reads: 0 is the network's input, and k is the output of the k-th
    # activation. In a plain chain of layers, the sources are {0}, {1}, {2}, and so on.
    is_sequential = all(sources == frozenset({index}) for index, sources in enumerate(sources_by_layer))
    if not is_sequential:
        raise InputError("model", got="a network whose layers are not one after the other", expected=_EXPECTED_NETWORK)

    zero_inputs = [jnp.zeros_like(array) for array in (x, *preactivations)]
    layer_sizes = [*(array.size for array in zero_inputs), output.size]
    largest_matrix = max(m * n for m, n in itertools.pairwise(layer_sizes))
    if largest_matrix > _MAX_WEIGHTS:
        got = f"a layer that is a matrix with {largest_matrix:,} entries"
        raise InputError("model", got, expected=f"at most {_MAX_WEIGHTS:,}")

    weights, biases = _linearize_layers(network, zero_inputs)
    return DenseNetwork(weights=weights, biases=biases, activations=(*activation_names, "identity"))


def _linearize_layers(
    network: Callable[[Array], Array], zero_inputs: list[Array]
) -> tuple[tuple[Array, ...], tuple[Array, ...]]:
    """Return the weight matrices and the biases of a sequential network, given a zero input for each layer."""
    input_sizes = [array.size for array in zero_inputs]

    def apply_all_layers(layer_inputs: list[Array]) -> tuple[Array, ...]:
        """Return each layer's pre-activations, given the input of each layer."""
        # `cut` runs the network, but replaces the output of each activation by the array given in `after`. Each layer
        # then sees only its given input.
        network_input, *activation_outputs = layer_inputs

        preactivations, output, _names, _sources = cut(network, network_input, after=activation_outputs)
        return (*preactivations, output)

    with jax.default_matmul_precision("highest"):
        # Each layer is an affine map u ↦ W u + b. So its value at 0 is b, and its linearization is u ↦ W u.
        biases, apply_weights = jax.linearize(apply_all_layers, zero_inputs)

        def extract_column(index: Array) -> tuple[Array, ...]:
            # Each layer depends on its own input only, so one pass gives a column of all weight matrices.
            unit_vectors = [(jnp.arange(a.size) == index).astype(a.dtype).reshape(a.shape) for a in zero_inputs]
            return apply_weights(unit_vectors)

        columns_by_layer = jax.vmap(extract_column)(jnp.arange(max(input_sizes)))

    # `columns[j]` is column j of W, in the shape of the layer's output. A layer with n inputs has only n columns. Keep
    # these, flatten each, and transpose to the shape (outputs, inputs).
    weights = [columns[:n].reshape(n, -1).T for columns, n in zip(columns_by_layer, input_sizes, strict=True)]
    return tuple(weights), tuple(map(jnp.ravel, biases))


def has_biases(model: PyTree, x: Array | np.ndarray) -> tuple[bool, ...]:
    """Tell for each layer of `dense_layers(model, x)` whether the model has a parameter for its bias."""
    parameters, rebuild = inputs.split_parameters(model, name="model")

    def read_biases(parameters: PyTree) -> PyTree:
        return dense_layers(rebuild(parameters), x).biases

    _, bias_changes = jax.jvp(read_biases, (parameters,), (jax.tree.map(jnp.ones_like, parameters),))
    return tuple(bool(np.any(change)) for change in bias_changes)


def with_layers(model: PyTree, x: Array | np.ndarray, layers: DenseNetwork) -> PyTree:
    """Return a copy of the model with the weights of `layers`, which has the shapes of `dense_layers(model, x)`.

    **Raises:** `InputError` where the model cannot have these weights: it has no bias there, or uses an array twice.
    """
    parameters, rebuild = inputs.split_parameters(model, name="model")
    new_parameters, new_layers = _write_weights(parameters, rebuild, x, layers)
    for actual, target in zip(jax.tree.leaves(new_layers), jax.tree.leaves(layers), strict=True):
        largest = float(jnp.max(jnp.abs(target)))
        if not np.allclose(actual, target, rtol=_WRITE_TOLERANCE, atol=_WRITE_TOLERANCE * largest):
            expected = "one array for each layer's weights and one for its bias, without normalization or shifts"
            raise InputError("model", got="a model whose arrays are not its weights", expected=expected)
    return rebuild(new_parameters)


@eqx.filter_jit
def _write_weights(
    parameters: PyTree, rebuild: Callable[[PyTree], PyTree], x: Array | np.ndarray, layers: DenseNetwork
) -> tuple[PyTree, DenseNetwork]:
    """Find the parameters that give the model the weights of `layers`. Return them with the layers that result.

    Each weight w is one parameter times a constant c, such as 1/255 for pixels. The transpose of the linear map from
    parameters to weights sends w to c w and c to c², whose quotient is the parameter.
    """
    _, to_weights = jax.linearize(lambda parameters: dense_layers(rebuild(parameters), x), parameters)
    transpose = jax.linear_transpose(to_weights, parameters)
    (scaled_weights,) = transpose(layers)
    (squared_constants,) = transpose(to_weights(jax.tree.map(jnp.ones_like, parameters)))

    def solve(old: Array, scaled_weight: Array, squared_constant: Array) -> Array:
        is_weight = squared_constant > 0
        return jnp.where(is_weight, scaled_weight / jnp.where(is_weight, squared_constant, 1), old)

    new_parameters = jax.tree.map(solve, parameters, scaled_weights, squared_constants)
    return new_parameters, dense_layers(rebuild(new_parameters), x)
