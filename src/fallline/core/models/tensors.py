"""PyTorch tensors as arrays and back, and containers of them. PyTorch is imported only for objects of its own."""

from __future__ import annotations

import copy
import dataclasses
import importlib
import sys
from collections.abc import Callable, Mapping, MutableMapping
from typing import TYPE_CHECKING, Any, NamedTuple

import jax
import numpy as np
import numpy.typing as npt
from jaxtyping import PyTree

if TYPE_CHECKING:
    from torch import device as Device  # pyright: ignore[reportMissingImports]
    from torch import dtype as DType  # pyright: ignore[reportMissingImports]

__all__ = [
    "arrays_by_path",
    "as_array",
    "as_tensor",
    "first_tensor",
    "import_torch",
    "is_array",
    "is_tensor",
    "is_torch_module",
    "map_arrays",
    "without_tensors",
]

# PyTorch is optional, so its types cannot be named.
type Tensor = Any  # a `torch.Tensor`; in code that is written for both, also a NumPy array
type Module = Any  # a `torch.nn.Module`


def import_torch() -> Any:
    """Return the module `torch`, which is imported at first use."""
    try:
        return sys.modules.get("torch") or importlib.import_module("torch")
    except ImportError as error:
        raise ImportError('this part of fallline needs PyTorch: pip install "fallline[torch]"') from error


def is_torch_module(thing: object) -> bool:
    """Whether this is a `torch.nn.Module`."""
    return sys.modules.get("torch") is not None and isinstance(thing, import_torch().nn.Module)


def is_tensor(thing: object) -> bool:
    """Whether this is a `torch.Tensor`."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(thing, torch.Tensor)


def is_array(value: object) -> bool:
    """Whether this is an array of NumPy, JAX or PyTorch."""
    return isinstance(value, np.ndarray) or is_tensor(value) or isinstance(value, jax.Array)


def promote_to_float32(tensor: Tensor) -> Tensor:
    """Convert floats of fewer than 32 bits to float32."""
    return tensor.float() if tensor.is_floating_point() and tensor.element_size() < 4 else tensor


def as_array(tensor: Tensor) -> np.ndarray:
    """Convert a tensor to a NumPy array with floats of at least 32 bits, which shares its memory where it can."""
    torch = import_torch()
    tensor = tensor.detach()
    if tensor.layout is not torch.strided:
        tensor = tensor.to_dense()
    return promote_to_float32(tensor).numpy(force=True)


def as_tensor(array: npt.ArrayLike) -> Tensor:
    """Convert a NumPy or JAX array to a tensor on the CPU, which shares its memory where it can."""
    if (
        not isinstance(array, np.ndarray)
        and isinstance(array, jax.Array)
        and all(device.platform == "cpu" for device in array.devices())
    ):
        return import_torch().from_dlpack(array.block_until_ready())
    array = np.asarray(array)
    can_share = array.flags.writeable and array.flags.c_contiguous
    return import_torch().from_numpy(array if can_share else array.copy())


def map_arrays(function: Callable[[str, Tensor], object], batch: PyTree, path: str = "") -> PyTree:
    """Return a batch with `function(path, array)` in the place of each array, in new containers of the same types.

    It looks into mappings, lists, tuples and dataclasses, in their own order. All else stays as it is.

    The path locates the array in the batch, as in `['labels'][0]`; the argument `path` is that of `batch` itself.
    """
    if type(batch) in (list, tuple):
        return type(batch)([map_arrays(function, value, f"{path}[{i}]") for i, value in enumerate(batch)])
    if is_array(batch):
        return function(path, batch)
    if isinstance(batch, Mapping):
        # A shallow copy keeps the type of the mapping. One that cannot be changed becomes a dictionary.
        mapping = copy.copy(batch) if isinstance(batch, MutableMapping) else {}
        for key, value in batch.items():
            mapping[key] = map_arrays(function, value, f"{path}[{key!r}]")
        return mapping

    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*map_arrays(function, list(batch), path))

    if dataclasses.is_dataclass(batch) and not isinstance(batch, type):
        # `object.__setattr__` also works on a frozen dataclass.
        instance = copy.copy(batch)
        for name in (field.name for field in dataclasses.fields(batch)):
            object.__setattr__(instance, name, map_arrays(function, getattr(batch, name), f"{path}.{name}"))
        return instance
    return batch


def arrays_by_path(batch: PyTree) -> dict[str, Tensor]:
    """Return the arrays of a batch by their paths, such as `['labels']` or `[0]`."""
    arrays: dict[str, Tensor] = {}
    map_arrays(arrays.setdefault, batch)
    return arrays


def without_tensors(thing: PyTree) -> PyTree:
    """Replace the tensors in a container, or a tensor itself, by NumPy arrays."""
    if sys.modules.get("torch") is None or not any(map(is_tensor, arrays_by_path(thing).values())):
        return thing
    return map_arrays(lambda _, a: as_array(a) if is_tensor(a) else a, thing)


class Placement(NamedTuple):
    """The `device` of batches, and the `dtype` of their floats, which with None keep their own."""

    device: Device
    dtype: DType | None


def move_batch(batch: PyTree, like: Tensor | Placement) -> PyTree:
    """Convert a batch to tensors on the device of `like`: floats to its dtype, and int32 to PyTorch's int64."""
    torch = import_torch()

    def convert(_: str, array: PyTree) -> Tensor:
        if not is_tensor(array) and array.dtype.kind not in "biufc":  # no numbers, such as strings
            return array
        tensor = array if is_tensor(array) else as_tensor(array)
        if tensor.is_floating_point():
            return tensor.to(like.device, like.dtype)
        return tensor.to(like.device, torch.int64 if tensor.dtype == torch.int32 else tensor.dtype)

    if hasattr(batch, "to") and not arrays_by_path(batch):  # an object that hides its tensors, but can move them
        return batch.to(like.device)
    return map_arrays(convert, batch)


def first_tensor(output: PyTree) -> Tensor:
    """Reduce a module's result to one tensor: the logits of a Hugging Face model, or else the first."""
    output = getattr(output, "logits", output)
    return next(iter(arrays_by_path(output).values()), output)
