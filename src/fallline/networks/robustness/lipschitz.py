"""How much can a network amplify a change of its input? A bound from the norms of its layers.

The program of the network is followed from the input to the outputs, with a Lipschitz constant for each value on the
way: a layer multiplies it by its norm, an activation by its steepest slope, a sum of two branches adds theirs.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import InputError, check_counts, is_traced
from ...core.models import is_torch_module
from ...core.tracing.called import function_name
from ...core.tracing.marks import Operation, follow
from ...parts._number_types import Scalar
from ...parts.dense import as_network
from .activation_slopes import ACTIVATION_TEST_POINTS, find_activation_lipschitz
from .conv_singular_values import conv_singular_values

__all__ = ["lipschitz_bound"]

_Network = Callable[[Array], Array]

# These operations move or drop entries, but do not enlarge them.
_REARRANGING_OPS = (
    "reshape",
    "transpose",
    "squeeze",
    "rev",
    "slice",
    "pad",
    "neg",
    "copy",
    "copy_p",
    "convert_element_type",
)
_LIPSCHITZ_CONSTANT_BY_OP: dict[str, float] = {
    **dict.fromkeys((*_REARRANGING_OPS, "reduce_max", "reduce_min", "abs", "tanh", "sin", "cos"), 1.0),
    "logistic": 0.25,
    "erf": 2 / math.sqrt(math.pi),
}
_ELEMENTWISE_OPS = {
    *("add", "sub", "mul", "div", "neg", "abs", "max", "min", "integer_pow", "square", "convert_element_type", "copy"),
    *("exp", "expm1", "log1p", "tanh", "logistic", "erf", "erfc", "ge", "gt", "le", "lt", "ne", "select_n", "copy_p"),
}
_BROADCASTING_OPS = ("add", "sub", "mul", "div", "max", "min", "logaddexp")  # they repeat an operand's axes of length 1
_EXPECTED_MODEL = (
    "dense and convolutional layers, pooling, sums of branches, and the activations ReLU, leaky ReLU, ELU, GELU, SiLU, "
    "softplus, tanh and sigmoid"
)


def lipschitz_bound(model: PyTree, input_shape: tuple[int, ...]) -> Float[Array, ""]:
    """Compute a number L with ‖f(x) − f(y)‖₂ ≤ L ‖x − y‖₂ for all inputs.

    **Arguments:** `model` — an Equinox or Flax NNX model that takes one input, a `torch.nn.Module`, which is taken in
    evaluation mode, or a list of `(weights, bias)` with ReLUs between; `input_shape` — of one input. For a
    convolutional network height and width are enough.

    The bound of a convolution holds for zeros around the map, and for any stride. In JAX it has derivatives, so that it
    can be a penalty. Products of norms are often far above the true constant.

    **Raises:** `InputError` for a network with an operation that has no bound here; it is named, with its layer.
    Also for a module whose values leave PyTorch's operations, or that differs from its translation at random inputs.

    **Example:** The product of the layers' spectral norms, 3 and 2.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> model = [(np.diag([3.0, 1.0]), np.zeros(2)), (np.array([[2.0, 0.0]]), np.zeros(1))]
    >>> print(f"{fl.networks.lipschitz_bound(model, (2,)):.1f}")
    6.0
    ```
    """
    check_counts("input_shape", input_shape, 1)
    network = as_network(model)
    return _bound_network(network, jnp.zeros(_complete_input_shape(model, network, tuple(input_shape))))


def _complete_input_shape(model: PyTree, network: _Network, input_shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the full shape of one input of the model, of which the user may have given only height and width.

    For a convolutional network, the axes for the channels and the batch are guessed, and the first shape that the model
    accepts is returned. `network` is `model` as a JAX function.
    """
    arrays = model.parameters() if is_torch_module(model) else jax.tree.leaves(network)
    kernel_shapes = [tuple(array.shape) for array in arrays if getattr(array, "ndim", 0) == 4]
    if len(input_shape) != 2 or not kernel_shapes:
        return input_shape

    # Any kernel may be the first, in the layout OIHW or HWIO, and the network may expect a batch axis.
    with_channels = []
    for kernel_shape in kernel_shapes:
        with_channels += [(kernel_shape[1], *input_shape), (*input_shape, kernel_shape[2])]
    with_batch_axis = [(1, *shape) for shape in with_channels]

    for shape in dict.fromkeys([input_shape, *with_channels, *with_batch_axis]):
        try:
            jax.eval_shape(lambda shape=shape: network(jnp.zeros(shape)))
            return shape
        except Exception as error:
            # An `InputError` without a cause refuses a layer, which no other shape would cure. Any other error is taken
            # to mean that this shape is wrong.
            is_unsupported_layer = isinstance(error, InputError) and error.__cause__ is None
            if is_unsupported_layer:
                raise
    expected = "height and width that the model takes, or the whole shape of an input"
    raise InputError("input_shape", got=input_shape, expected=expected)


class _UnsupportedOperation(NamedTuple):
    """The position in the program of an operation that has no bound, and the error to raise for it."""

    position: int
    error: InputError


@dataclasses.dataclass(eq=False)
class _LipschitzInfo:
    """What is known of an array that depends on the input: its `lipschitz_constant`, or else the `failure` before it.

    `elementwise_sources` has the earlier values of which this one is an elementwise function. For each, a callable
    gives that function's results at `ACTIVATION_TEST_POINTS`, by which an activation of several operations is
    recognized.
    """

    lipschitz_constant: Scalar | None = None
    failure: _UnsupportedOperation | None = None
    elementwise_sources: dict[_LipschitzInfo, Callable[[], np.ndarray]] = dataclasses.field(default_factory=dict)


def _make_lipschitz_info(constant: Scalar) -> _LipschitzInfo:
    """Make a value with a known constant. It is the identity function of itself, so an activation may begin here."""
    value = _LipschitzInfo(constant)
    value.elementwise_sources[value] = lambda: ACTIVATION_TEST_POINTS
    return value


@jit_adaptive_effort
def _bound_network(network: _Network, x: Array) -> Array:
    """Return a Lipschitz constant of the network, by bounding one operation after the other.

    Only the shape and dtype of the input `x` matter. Each array that depends on the input gets a `_LipschitzInfo`,
    which holds either its Lipschitz constant or the reason why it has none.
    """
    # Number the operations, so that a failure can record at which operation it arose.
    operation_numbers = itertools.count()

    def bound_result(
        operation: Operation, operands: list[Array], operand_infos: list[_LipschitzInfo | None]
    ) -> tuple[None, _LipschitzInfo]:
        result_info = _propagate_lipschitz_bound(next(operation_numbers), operation, operands, operand_infos)

        # The first item could replace the operation's result. None keeps that result.
        return None, result_info

    # Compute constants at once, even inside `jit`. Recognizing an activation such as GELU needs their numeric values.
    with jax.ensure_compile_time_eval():
        # `follow` runs the network one operation at a time. It attaches `input_info` to the input, and the info from
        # `bound_result` to each result that depends on the input.
        input_info = _make_lipschitz_info(jnp.ones(()))
        _, output_info = follow(network, x, mark=input_info, rule=bound_result)
    if output_info is None:  # the output does not depend on the input
        return jnp.zeros(())
    if output_info.failure is not None:
        # Run the network again up to the failing operation, so that the error can name its layer.
        _raise_at_operation(network, x, output_info.failure)
    return jnp.asarray(output_info.lipschitz_constant)


def _raise_at_operation(network: _Network, x: Array, failure: _UnsupportedOperation) -> None:
    """Go through the program again and raise the error at its operation, where `follow` adds the layer's name."""
    positions = itertools.count()

    def raise_if_reached(*_: object) -> tuple[None, bool]:
        if next(positions) == failure.position:
            raise failure.error
        return None, True

    follow(network, x, True, raise_if_reached)


def _propagate_lipschitz_bound(
    position: int, operation: Operation, operands: list[Array], operand_infos: list[_LipschitzInfo | None]
) -> _LipschitzInfo:
    """Bound the Lipschitz constant of one operation's result, as a function of the network's input.

    If there is no bound, the returned `_LipschitzInfo` holds the failure. The failure is not raised yet, since the
    operation may be one step of an activation such as GELU, which is recognized as a whole at its last step.

    **Arguments:**
    - `position`: the index of the operation in the program.
    - `operand_infos`: what is known of each operand, or None for an operand that does not depend on the input.
    """
    # Find the earlier arrays s for which the result is g(s), with a scalar function g applied to each entry.
    sources = _find_elementwise_sources(operation, operands, operand_infos)

    # If the operation's own rule fails, g may still be a known activation.
    bound, failure = _try_operation_rule(position, operation, operands, operand_infos)
    if bound is None:
        bound = _bound_known_activation(sources)
    if bound is None:
        return _LipschitzInfo(failure=failure, elementwise_sources=sources)

    # The sources are passed on, since a later operation may complete an activation that began at one of them.
    result_info = _make_lipschitz_info(bound)
    result_info.elementwise_sources.update(sources)
    return result_info


def _try_operation_rule(
    position: int, operation: Operation, operands: list[Array], operand_infos: list[_LipschitzInfo | None]
) -> tuple[Scalar | None, _UnsupportedOperation | None]:
    """Bound the Lipschitz constant of an operation's result from the constants of its operands.

    Return (bound, None) on success. Return (None, failure) if an operand has no bound, or if the operation at this
    `position` of the program is not supported.
    """
    for info in operand_infos:
        if info is not None and info.failure is not None:
            return None, info.failure

    operand_bounds = [None if info is None else info.lipschitz_constant for info in operand_infos]
    try:
        return _bound_operation(operation, operands, operand_bounds), None
    except InputError as error:
        return None, _UnsupportedOperation(position, error)


def _bound_known_activation(sources: dict[_LipschitzInfo, Callable[[], np.ndarray]]) -> Scalar | None:
    """Return the constant of a value that is a known activation of one of its sources, or else None."""
    for source, evaluate_at_probes in sources.items():
        slope = find_activation_lipschitz(evaluate_at_probes())
        if slope is not None and source.lipschitz_constant is not None:
            return source.lipschitz_constant * slope
    return None


def _find_elementwise_sources(
    operation: Operation, operands: list[Array], operand_infos: list[_LipschitzInfo | None]
) -> dict[_LipschitzInfo, Callable[[], np.ndarray]]:
    """Find the earlier arrays s such that an operation's result is g(s), for a scalar function g applied to each entry.

    Such an array s is called a source. For example, the product s · sigmoid(s) has the source s. Tracking sources lets
    the caller recognize activations that consist of several operations.

    An array that depends on the network's input is identified by its `_LipschitzInfo`. `operand_infos` has this object
    for each operand, or None for a fixed operand.

    Return {source: function}, where `function()` computes g at `ACTIVATION_TEST_POINTS` and caches the values.
    """
    if operation.name not in _ELEMENTWISE_OPS:
        return {}

    # All entries get the same g only if each fixed operand has equal entries, and each varying operand has the shape of
    # the result.
    for operand, info in zip(operands, operand_infos, strict=True):
        if info is None and not _is_uniform_constant(operand):
            return {}
        if info is not None and np.shape(operand) != operation.result.shape:
            return {}

    def evaluate_at_test_points(source: _LipschitzInfo) -> np.ndarray:
        """Apply the operation to the values that its operands have when `source` equals `ACTIVATION_TEST_POINTS`."""
        arguments = []
        for operand, info in zip(operands, operand_infos, strict=True):
            if info is None:
                entries = np.full(ACTIVATION_TEST_POINTS.shape, np.ravel(operand)[0])
            else:
                # `elementwise_sources` is the map that this function returned earlier, when the operand was computed.
                compute_operand_values = info.elementwise_sources[source]
                entries = compute_operand_values()
            arguments.append(np.asarray(entries, jnp.result_type(operand)))
        return np.asarray(operation.apply(arguments)[0])

    # A source of the result must be a source of every operand that depends on the input.
    sources_of_first_operand, *sources_of_other_operands = [
        info.elementwise_sources for info in operand_infos if info is not None
    ]
    common_sources = [
        source
        for source in sources_of_first_operand
        if all(source in operand_sources for operand_sources in sources_of_other_operands)
    ]
    return {source: functools.cache(functools.partial(evaluate_at_test_points, source)) for source in common_sources}


def _is_uniform_constant(array: Array) -> bool:
    """Return whether the entries of an array are known while tracing, and all equal."""
    return not is_traced(array) and not np.any(np.asarray(array) != np.ravel(array)[0])


def _bound_operation(operation: Operation, operands: list[Array], operand_bounds: list[Scalar | None]) -> Scalar:
    """Bound the Lipschitz constant of an operation's result as a function of the network's input, in the 2-norm.

    `operand_bounds` has such a bound for each operand that varies with the input. It has None for each fixed operand,
    such as a weight matrix. An operation without a known bound raises `InputError`.
    """
    name = function_name(operation)
    result = operation.result

    # A result of integers or booleans is discontinuous.
    if not jnp.issubdtype(result.dtype, jnp.floating):
        raise _make_unsupported_error(name)

    # Broadcasting repeats each entry of an operand k times, which multiplies its norm by √k.
    if name in _BROADCASTING_OPS:
        operand_bounds = [
            None if bound is None else bound * math.sqrt(result.size / operand.size)
            for operand, bound in zip(operands, operand_bounds, strict=True)
        ]
    known_bounds = [bound for bound in operand_bounds if bound is not None]

    # A maximum, a minimum, or a `where` with a fixed condition takes each entry from one of its operands. With one
    # varying operand, that operand's bound holds. With two, their squared changes add up at worst, which gives √2.
    has_fixed_condition = name == "select_n" and operand_bounds[0] is None
    if name in ("max", "min") or has_fixed_condition:
        factor = 1.0 if len(known_bounds) == 1 else math.sqrt(2)
        return jnp.max(jnp.stack(known_bounds)) * factor
    if name == "concatenate":
        return jnp.sqrt(sum(bound**2 for bound in known_bounds))

    # Otherwise the changes of the operands add up, and the operation amplifies their sum.
    is_fixed = [bound is None for bound in operand_bounds]
    return sum(known_bounds) * _operator_norm(name, operation, operands, is_fixed)


def _operator_norm(name: str, operation: Operation, operands: list[Array], is_fixed: list[bool]) -> Scalar:
    """Return a bound on the factor by which the JAX operation `name` amplifies a change of its operands.

    `is_fixed` tells for each operand whether it is independent of the network's input, as weights are. An operation
    without a known bound raises `InputError`.
    """
    params = operation.params
    if name in ("add", "sub", "add_any", "logaddexp"):
        return 1.0

    # A product is linear if one of its two factors is fixed.
    if name == "mul" and any(is_fixed):
        return jnp.max(jnp.abs(operands[is_fixed.index(True)]))
    if name == "div" and is_fixed[1]:
        return 1 / jnp.min(jnp.abs(operands[1]))
    if name == "dot_general" and any(is_fixed):
        weights_side = is_fixed.index(True)
        return _dense_norm(params["dimension_numbers"], operands[weights_side], weights_side)
    if name == "conv_general_dilated" and is_fixed[1]:
        return _conv_norm(params, input_shape=operands[0].shape, kernel=operands[1])

    # Summing or repeating k entries multiplies a norm by at most √k.
    if name in ("reduce_sum", "broadcast_in_dim"):
        sizes = operands[0].size, operation.result.size
        return math.sqrt(max(sizes) / min(sizes))

    # In pooling, each entry lies in several overlapping windows, and a sum also adds up the entries of a window.
    if name in ("reduce_window_max", "reduce_window_sum"):
        window = params["window_dimensions"]
        strides = params["window_strides"]
        windows_per_entry = math.prod(math.ceil(size / stride) for size, stride in zip(window, strides, strict=True))
        terms_per_window = math.prod(window) if name == "reduce_window_sum" else 1
        return math.sqrt(windows_per_entry * terms_per_window)

    if name in _LIPSCHITZ_CONSTANT_BY_OP:
        return _LIPSCHITZ_CONSTANT_BY_OP[name]
    raise _make_unsupported_error(name)


def _make_unsupported_error(name: str) -> InputError:
    return InputError("model", got=f"a network with the operation {name!r}", expected=_EXPECTED_MODEL)


def _dense_norm(dimension_numbers: jax.lax.DotDimensionNumbers, weights: Array, weights_side: int) -> Array:
    """Compute the spectral norm of a `dot_general` whose left (0) or right (1) factor are these weights."""
    contracted_axes, batch_axes = (axes[weights_side] for axes in dimension_numbers)
    if batch_axes:
        raise InputError("model", got="a network with a product for each of several parts", expected=_EXPECTED_MODEL)
    matrix = jnp.moveaxis(weights, contracted_axes, range(len(contracted_axes)))
    input_size = math.prod(matrix.shape[: len(contracted_axes)])
    return jnp.linalg.norm(matrix.reshape(input_size, -1), 2)


def _conv_norm(params: Mapping[str, PyTree], input_shape: tuple[int, ...], kernel: Array) -> Array:
    """Bound the spectral norm of a convolution with zero padding by that of a circular one on slightly larger maps.

    The maps grow by the kernel's size less 1. The stride is ignored, since it only drops outputs. `params` are those of
    JAX's `conv_general_dilated`, whose "lhs" is the input and whose "rhs" is the kernel.
    """
    is_transposed = any(factor != 1 for factor in params["lhs_dilation"])
    if kernel.ndim > 4 or is_transposed or params["batch_group_count"] != 1:
        raise InputError(
            "model",
            got=f"a convolution of {kernel.ndim - 2} axes, or one that widens its map",
            expected=_EXPECTED_MODEL,
        )

    # Bring the kernel to the layout (outputs, inputs, height, width), with the zeros of its dilation written out. The
    # third entry of each padding is the number of zeros between neighbors.
    layout = params["dimension_numbers"]
    kernel = jnp.transpose(kernel, layout.rhs_spec)
    dilation_padding = [(0, 0, factor - 1) for factor in params["rhs_dilation"]]
    kernel = jax.lax.pad(kernel, jnp.zeros((), kernel.dtype), [(0, 0, 0), (0, 0, 0), *dilation_padding])
    map_shape = [input_shape[axis] for axis in layout.lhs_spec[2:]]
    if kernel.ndim == 3:  # a convolution of one axis acts on maps of height 1
        kernel = kernel[:, :, None]
        map_shape = [1, *map_shape]

    padded_shape = (map_shape[0] + kernel.shape[2] - 1, map_shape[1] + kernel.shape[3] - 1)

    # Groups of channels are independent, so the norm is the largest of their first singular values.
    group_kernels = jnp.split(kernel, params["feature_group_count"])
    group_norms = [conv_singular_values(group_kernel, padded_shape, layout="OIHW")[0] for group_kernel in group_kernels]
    return jnp.max(jnp.stack(group_norms))
