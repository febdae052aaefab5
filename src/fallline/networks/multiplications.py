"""How often a network multiplies each of its weights, for the count of `prune`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import Array, PyTree

from ..core.arrays import inputs
from ..core.errors import InputError, summarize_error
from ..core.models.tensors import as_tensor, import_torch, is_tensor, map_arrays
from ..core.models.torch_random import preserving_random_state
from ..core.models.torch_state import preserving_module
from ..core.models.torch_translation import track_running_layer
from ..core.tracing.marks import Operation, follow
from ..parts.dense import as_network

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.nn import Module  # pyright: ignore[reportMissingImports]

__all__ = ["count_jax_multiplications", "count_torch_multiplications"]

# For each PyTorch function that multiplies by weights, the axis of the weights that indexes its outputs.
_OUTPUT_AXIS_BY_OP = {"linear": 0, "conv1d": 0, "conv2d": 0, "conv3d": 0, "addmm": -1, "matmul": -1, "mm": -1}
# These functions use weights without multiplying by them.
_NON_MULTIPLYING_OPS = ("embedding", "embedding_bag", "add", "cat", "expand", "__getitem__")


def _as_input(x: npt.ArrayLike) -> Array:
    """Convert an example to a JAX array of floats, unless it is an array of integers such as tokens."""
    if getattr(x, "size", 0) and np.issubdtype(getattr(x, "dtype", float), np.integer):
        return jnp.asarray(x)
    return jnp.asarray(inputs.as_floats("x", x, "one input"))


def count_jax_multiplications(rebuild: Callable[[PyTree], PyTree], point: PyTree, x: npt.ArrayLike) -> PyTree:
    """Count how often a model multiplies each of its weights, for one input `x`.

    `point` holds the parameters, and `rebuild(point)` is the model. The counts have the structure of `point`.

    On an input of ones, a layer's outputs add up to Σ (uses of w) · w over its weights w. So the gradient of this sum
    gives the counts.
    """
    example = _as_input(x)

    def sum_products(point: PyTree) -> Array:
        """Return the sum of the outputs of all layers, each applied to an input of ones."""
        layer_sums: list[Array] = []

        # `follow` below runs the network, and calls `record` for each operation that depends on x. An operand's mark is
        # True if the operand depends on x, and None otherwise.
        def record(operation: Operation, operands: list[Array], marks: list[bool | None]) -> tuple[None, bool]:
            """Append the sum of an operation's products with weights, if it has any, to `layer_sums`."""
            depends_on_x = [mark is not None for mark in marks]
            layer_sum = _sum_products_with_ones(operation, operands, depends_on_x)
            if layer_sum is not None:
                layer_sums.append(layer_sum)
            return None, True  # None keeps the operation's usual result, and True is the mark of that result.

        follow(as_network(rebuild(point)), example, mark=True, rule=record)
        return sum(layer_sums, start=jnp.zeros(()))

    return jax.jit(jax.grad(sum_products))(point)


def _sum_products_with_ones(operation: Operation, operands: list[Array], is_data: list[bool]) -> Array | None:
    """If an operation multiplies data by weights, replace the data by ones and return the sum of its result.

    `is_data` tells for each operand whether it depends on the network's input. Return None for any other operation.
    """
    name = operation.name
    if name in ("scan", "while", "cond"):
        raise InputError(
            "model", got=f"a network with the operation {name!r}", expected="no loops or branches, or no `x`"
        )

    is_product = name in ("dot_general", "conv_general_dilated", "mul")
    has_weights = not all(is_data)
    if not (is_product and has_weights):
        return None
    ones_and_weights = [
        jnp.ones_like(operand) if is_replaced else operand
        for operand, is_replaced in zip(operands, is_data, strict=True)
    ]
    return jnp.sum(operation.apply(ones_and_weights)[0], dtype=float)


def count_torch_multiplications(module: Module, x: PyTree, names: Collection[str]) -> dict[str, float]:
    """For each named array, count how often `module(x)`, or `module(**x)` for a mapping, multiplies one of its entries.

    In a convolution, multiplications by the zero padding are counted too.

    **Raises:** `InputError` where the module fails, or uses a named array outside a linear or convolutional layer.
    """
    x = _match_device_and_dtype(x, like=next(module.parameters()))
    name_by_id = {id(parameter): name for name, parameter in module.named_parameters() if name in names}
    uses = dict.fromkeys(names, 0.0)

    # `layer_stack` is bound by the `with` below. It names the layers that are running, the innermost last.
    def count_call(function_name: str, args: tuple, kwargs: dict, result: PyTree) -> None:
        """Add the multiplications of one finished call of a PyTorch function to `uses`."""
        returns_tensor = any(map(is_tensor, jax.tree.leaves(result)))
        if function_name in _NON_MULTIPLYING_OPS or not returns_tensor:
            return
        weights = [argument for argument in jax.tree.leaves((args, kwargs)) if id(argument) in name_by_id]
        for weight in weights:
            # Only the products in `_OUTPUT_AXIS_BY_OP` can be counted, and only if the weights are not their first
            # operand.
            if function_name not in _OUTPUT_AXIS_BY_OP or weight is args[0]:
                got = f"the layer {layer_stack[-1]}, whose multiplications cannot be counted"

                # Without an example input `x`, `prune` skips the counting, so the message suggests omitting it.
                raise InputError("model", got, expected="linear and convolutional layers, or no `x`")
            # A weight is used once for each entry of its own output channel.
            uses[name_by_id[id(weight)]] += result.numel() / weight.shape[_OUTPUT_AXIS_BY_OP[function_name]]

    with (
        preserving_module(module, in_eval_mode=True),
        preserving_random_state(),
        track_running_layer(module) as layer_stack,
    ):
        _run_observed(module, x, count_call)
    return uses


def _match_device_and_dtype(x: PyTree, like: Tensor) -> PyTree:
    """Convert all arrays of an input to tensors on the device of `like`, the floating ones also in its dtype."""

    def convert(_path: str, array: PyTree) -> Tensor:
        tensor = array if is_tensor(array) else as_tensor(np.array(array))
        return tensor.to(like.device, like.dtype if tensor.is_floating_point() else None)

    return map_arrays(convert, x)


def _run_observed(module: Module, x: PyTree, observe: Callable[[str, tuple, dict, PyTree], None]) -> None:
    """Run a module on x, and call `observe(name, args, kwargs, result)` after each PyTorch function that it calls.

    A mapping `x` is passed as keyword arguments. A failure of the module is raised as an `InputError` about `x`.
    """
    torch = import_torch()

    class Observer(torch.overrides.TorchFunctionMode):  # pyright: ignore[reportUntypedBaseClass]
        def __torch_function__(self, function: Callable, types: object, args: tuple = (), kwargs: dict | None = None):
            kwargs = kwargs or {}
            result = function(*args, **kwargs)
            observe(getattr(function, "__name__", ""), args, kwargs, result)
            return result

    try:
        with torch.no_grad(), Observer():
            if isinstance(x, Mapping):
                module(**x)
            else:
                module(x)
    except InputError:
        raise
    except Exception as error:
        got = f"one for which the module fails with {summarize_error(error)}"
        raise InputError("x", got, expected="an input as the module takes it, with its batch axis") from error
