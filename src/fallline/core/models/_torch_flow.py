"""Which tensors depend on the input of a translated module, also by way of shared memory or of Python's objects."""

from __future__ import annotations

import collections
from collections.abc import Callable

import jax
from jaxtyping import Array

from .tensors import Tensor, import_torch, is_tensor

# The methods and attributes whose results say nothing of a tensor's entries.
_METADATA_NAMES = frozenset(
    (
        *("shape", "size", "dim", "ndim", "ndimension", "numel", "nelement", "__len__", "stride", "storage_offset"),
        *("dtype", "type", "element_size", "itemsize", "nbytes", "result_type", "device", "get_device", "layout"),
        *("names", "requires_grad", "grad", "grad_fn", "retain_grad", "register_hook", "__hash__"),
        *("is_floating_point", "is_complex", "is_contiguous", "is_leaf", "is_inference", "is_same_size"),
        *("is_cpu", "is_cuda", "is_mps", "is_xpu", "is_meta", "is_nested", "is_sparse", "is_quantized"),
    )
)
# These may return a constant in the shape or the type of another operand.
_CONFORMING_NAMES = ("to", "type_as", "view_as", "reshape_as", "expand_as", "broadcast_tensors")
_PYTHON_LOOP_NAMES = ("apply_", "map_", "map2_")  # They overwrite a tensor without any ATen operation.


class FollowedTensors:
    """The tensors that depend on the input, each with its JAX value, or with None if that is unknown.

    A tensor counts as one of them also if it only shares memory with one. Its value is then unknown.
    """

    def __init__(self) -> None:
        self._values: dict[int, Array | None] = {}

        # The tensors are held, so that neither their `id` nor their memory is used again.
        self._tensors_by_storage: dict[int, list[Tensor]] = collections.defaultdict(list)

    def __contains__(self, value: object) -> bool:
        return is_tensor(value) and (id(value) in self._values or bool(self._find_aliases(value)))

    def get_value(self, tensor: Tensor) -> Array | None:
        """Return the JAX value of a tensor, or None if it is unknown."""
        return self._values.get(id(tensor))

    def store(self, tensor: Tensor, value: Array | None) -> None:
        """Follow a tensor from now on, with this value."""
        self._values[id(tensor)] = value
        self._tensors_by_storage[_locate_storage(tensor)].append(tensor)

    def forget_aliases(self, written: Tensor) -> None:
        """Make the values unknown of all tensors that a write to this one may have changed."""
        self._values.update({id(alias): None for alias in self._find_aliases(written)})

    def _find_aliases(self, tensor: Tensor) -> list[Tensor]:
        """List the followed tensors whose memory overlaps with this one's. Parameters may lie side by side in one."""
        storage = _locate_storage(tensor)
        if not storage:
            return []
        start, stop = _locate_entries(tensor)
        spans = ((other, *_locate_entries(other)) for other in self._tensors_by_storage.get(storage, ()))
        return [other for other, other_start, other_stop in spans if start < other_stop and other_start < stop]


def _locate_storage(tensor: Tensor) -> int:
    """Return the address of a tensor's storage, or 0 for an empty or sparse tensor."""
    is_dense = tensor.layout is import_torch().strided
    return tensor.untyped_storage().data_ptr() if is_dense and tensor.numel() else 0


def _locate_entries(tensor: Tensor) -> tuple[int, int]:
    """Return the address of a tensor's first entry, and the address after its last."""
    last_offset = sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last_offset + 1) * tensor.element_size()


def find_escape(
    followed: FollowedTensors, function: Callable[..., object], args: tuple, options: dict, result: object
) -> str | None:
    """Return the name of a finished call of PyTorch if it may have passed on followed values unseen, and else None.

    A call that gets a followed tensor must return followed tensors, unless it is known not to read the entries.
    """
    name = getattr(function, "__name__", "")
    if name in ("__get__", "__set__"):  # the access to an attribute, such as `shape` or `data`
        name = getattr(getattr(function, "__self__", None), "__name__", name)

    # Of its first operand, `new_tensor` takes only the type.
    operands = jax.tree.leaves((args[1:] if name == "new_tensor" else args, options))
    if name in _METADATA_NAMES or name in _CONFORMING_NAMES or not any(operand in followed for operand in operands):
        return None
    results = result if isinstance(result, tuple) else (result,)
    is_followed = all(part in followed for part in results) and name not in _PYTHON_LOOP_NAMES
    return None if is_followed else name
