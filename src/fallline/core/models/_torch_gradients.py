"""Backward passes of PyTorch that do not underflow in float16, where the user's `GradScaler` cannot reach them.

The loss scale is searched anew for each gradient. So no step is skipped, and a checkpoint has no scale to store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Literal

from ._torch_private import list_gradient_dtypes
from .tensors import Tensor, import_torch, promote_to_float32

# Float16 ends at 2¹⁶, so a gradient whose largest entry is below `_MIN_PEAK` has room for the next scale.
_LOSS_SCALES = tuple(2.0**exponent for exponent in range(12, 97, 12))
_MIN_PEAK = 4.0


def walk_autograd_graph(*tensors: Tensor | None) -> Iterator[Any]:
    """Yield the nodes of autograd's graph behind tensors, breadth first. Their attributes depend on their kind."""
    queue = [tensor.grad_fn for tensor in tensors if tensor is not None and tensor.grad_fn is not None]
    visited = set(queue)
    for function in queue:
        yield function
        for successor, _ in function.next_functions:
            if successor is not None and successor not in visited:
                visited.add(successor)
                queue.append(successor)


def find_leaves(*tensors: Tensor | None) -> dict[int, Tensor]:
    """Return the tensors that a backward pass from these would give a gradient, by their ids."""
    nodes = walk_autograd_graph(*tensors)
    leaves = [node.variable for node in nodes if hasattr(node, "variable")]
    leaves += [tensor for tensor in tensors if tensor is not None and tensor.is_leaf and tensor.requires_grad]
    return {id(leaf): leaf for leaf in leaves}


def has_node(tensors: Iterable[Tensor], kind: Literal["custom", "no derivative", "reentrant checkpoint"]) -> bool:
    """Whether the graph behind some tensors has such a node. A custom one may leave autograd without saying so."""
    nodes = walk_autograd_graph(*tensors)
    if kind == "custom":
        custom = import_torch().autograd.function.BackwardCFunction
        return any(isinstance(node, custom) or "CppNode" in node.name() for node in nodes)
    if kind == "no derivative":
        return any(node.name() in ("torch::autograd::Error", "torch::autograd::NotImplemented") for node in nodes)
    return any(node.name() == "CheckpointFunctionBackward" for node in nodes)


def find_backward_dtypes(output: Tensor) -> set[object]:
    """Return the dtypes in which the backward pass from a tensor computes, including those that autocast chose."""
    return {dtype for node in walk_autograd_graph(output) for dtype in list_gradient_dtypes(node)}


def needs_loss_scale(output: Tensor) -> bool:
    """Whether the backward pass from a tensor goes through float16. Bfloat16 has the range of float32."""
    return import_torch().float16 in find_backward_dtypes(output)


def compute_gradients(
    output: Tensor, inputs: Sequence[Tensor], cotangent: Tensor = None, *, by_row: bool = False, retain: bool = False
) -> Sequence[Tensor]:
    """Differentiate the sum of `cotangent * output`, with a loss scale if it needs one. `retain` keeps the graph."""
    torch = import_torch()
    if cotangent is None:
        cotangent = torch.ones_like(output)

    def backward(scale: float) -> Sequence[Tensor]:
        scaled = scale * promote_to_float32(cotangent)
        return torch.autograd.grad(output, inputs, scaled, retain_graph=True, materialize_grads=True)

    if needs_loss_scale(output):
        return search_loss_scale(backward, by_row=by_row)
    return torch.autograd.grad(output, inputs, cotangent, retain_graph=retain, materialize_grads=True)


def search_loss_scale(backward: Callable[[float], Sequence[Tensor]], *, by_row: bool = False) -> list[Tensor]:
    """Return `backward(scale) / scale` in at least 32 bits, at a scale that neither underflows nor overflows.

    With `by_row`, the first axis counts independent examples, and the scale of each depends on that example alone.
    """

    def differentiate(scale: float) -> tuple[list[Tensor], Tensor]:
        scaled = [promote_to_float32(gradient.to_dense()) for gradient in backward(scale)]
        row_count = len(scaled[0]) if by_row else 1
        peaks = [gradient.reshape(row_count, -1).abs().amax(1).to(scaled[0].device) for gradient in scaled]
        return [gradient / scale for gradient in scaled], import_torch().stack(peaks).amax(0)

    gradients, peaks = differentiate(_LOSS_SCALES[0])
    if not peaks.isfinite().all():
        unscaled, _ = differentiate(1.0)
        gradients = _select_rows(peaks.isfinite(), gradients, unscaled)

    is_small = peaks < _MIN_PEAK
    for scale in _LOSS_SCALES[1:]:
        if not is_small.any():
            break
        trial, peaks = differentiate(scale)
        gradients = _select_rows(is_small & peaks.isfinite(), trial, gradients)
        is_small &= peaks < _MIN_PEAK
    return gradients


def _select_rows(mask: Tensor, if_true: list[Tensor], if_false: list[Tensor]) -> list[Tensor]:
    selected = []
    for first, second in zip(if_true, if_false, strict=True):
        row_mask = mask.to(first.device).reshape(-1, *[1] * (first.ndim - 1))
        selected.append(first.where(row_mask, second).reshape(first.shape))
    return selected
