"""How often a PyTorch module multiplies each of its weights, for the count of multiplications of `prune`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import jax
import numpy as np

from ..core.errors import InputError, in_one_line
from ..core.models.tensors import as_tensor, is_tensor, map_arrays, pytorch
from ..core.models.torch_state import module_kept, random_state_kept
from ..core.models.torch_translation import running_layers

__all__ = ["uses_in_module"]

_OUTPUT_AXIS = {"linear": 0, "conv1d": 0, "conv2d": 0, "conv3d": 0, "addmm": -1, "matmul": -1, "mm": -1}
_NO_PRODUCT = ("embedding", "embedding_bag", "add", "cat", "expand", "__getitem__")


def uses_in_module(module: Any, x: Any, names: Collection[str]) -> dict[str, float]:
    """For each named array, how often `module(x)`, or `module(**x)` for a mapping, multiplies one of its entries.

    The zeros around the input of a convolution count.

    **Raises:** `InputError` where the module fails, and for a layer that uses such an array in another way.
    """
    torch = pytorch()
    paths = {id(p): name for name, p in module.named_parameters() if name in names}
    uses = dict.fromkeys(names, 0.0)

    def count(_: Any, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = function(*args, **(kwargs or {})), getattr(function, "__name__", "")
        if name in _NO_PRODUCT or not any(map(is_tensor, jax.tree.leaves(result))):
            return result
        for weight in (a for a in jax.tree.leaves((args, kwargs)) if id(a) in paths):
            if name not in _OUTPUT_AXIS or weight is args[0]:
                got = f"the layer {running[-1]}, whose multiplications cannot be counted"
                raise InputError("model", got, "linear and convolutional layers, or no `x`")
            uses[paths[id(weight)]] += result.numel() / weight.shape[_OUTPUT_AXIS[name]]
        return result

    like = next(module.parameters())

    def converted(_: str, a: Any) -> Any:
        tensor = a if is_tensor(a) else as_tensor(np.array(a))
        return tensor.to(like.device, like.dtype if tensor.is_floating_point() else None)

    x = map_arrays(converted, x)
    mode = type("Counting", (torch.overrides.TorchFunctionMode,), {"__torch_function__": count})()
    with module_kept(module, evaluation=True), random_state_kept(), running_layers(module) as running, torch.no_grad():
        try:
            with mode:
                module(**x) if isinstance(x, Mapping) else module(x)
        except InputError:
            raise
        except Exception as error:
            got = f"one for which the module fails with {in_one_line(error)}"
            raise InputError("x", got, "an input as the module takes it, with its batch axis") from error
    return uses
