"""Run a user's PyTorch module, and leave it as it was."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator

from .._threads import borrowing, restoring, shared_by_threads
from ._torch_private import get_buffer_table, get_child_table, get_parameter_table, is_compiler_loaded
from ._torch_products import intercept_torch_calls
from .tensors import Module, Tensor, arrays_by_path, import_torch, is_tensor, map_arrays

__all__ = ["locking_module", "preserving_module"]


@shared_by_threads
def without_cudnn() -> contextlib.AbstractContextManager[None]:
    """Return a context in which cuDNN is off."""
    cudnn = import_torch().backends.cudnn
    was_enabled = cudnn.enabled
    cudnn.enabled = False
    return restoring(lambda: setattr(cudnn, "enabled", was_enabled))


@shared_by_threads
def _without_fused_attention() -> contextlib.AbstractContextManager[object]:
    attention = import_torch().nn.attention
    return attention.sdpa_kernel(attention.SDPBackend.MATH)


@shared_by_threads
def _without_compiler() -> contextlib.AbstractContextManager[object]:
    return import_torch().compiler.set_stance("force_eager")


@contextlib.contextmanager
def without_fused_kernels(module: Module) -> Generator[None]:
    """Turn off the fused kernels of attention and of cuDNN's recurrent layers, which have no second derivative."""
    layers = [part for part in list_parts(module)[0] if isinstance(part, import_torch().nn.RNNBase)]
    uses_cudnn = any(p.is_cuda for layer in layers for p in layer.parameters())
    recurrent_kernels = without_cudnn() if uses_cudnn else contextlib.nullcontext()
    with recurrent_kernels, _without_fused_attention():
        yield


def copying_inference_tensors() -> contextlib.AbstractContextManager[object]:
    """Return a context in which autograd gets copies of data from inference mode, which it refuses to save."""

    def call(function: Callable, args: tuple, kwargs: dict) -> object:
        tensors = list(filter(is_tensor, arrays_by_path((args, kwargs)).values()))
        if any(tensor.requires_grad for tensor in tensors) and any(tensor.is_inference() for tensor in tensors):
            args, kwargs = map_arrays(
                lambda _, a: a.clone() if is_tensor(a) and a.is_inference() else a, (args, kwargs)
            )
        return function(*args, **kwargs)

    return intercept_torch_calls(call)


def locking_module(module: Module) -> contextlib.AbstractContextManager[object]:
    """Return a context in which no other thread of this library uses a part of the module."""
    return _locking(*list_parts(module))


def _locking(parts: list[Module], parameters: list[Tensor]) -> contextlib.AbstractContextManager[object]:
    return borrowing({*map(id, parts), *(id(parameter) for parameter in parameters if parameter.requires_grad)})


def list_parts(module: Module) -> tuple[list[Module], list[Tensor]]:
    """List a module with its submodules, and their parameters. PyTorch's iterators take as long as a small pass."""
    parts = [module]
    seen = {id(module), id(None)}
    for part in parts:  # The list grows meanwhile.
        for child in get_child_table(part).values():
            if id(child) not in seen:
                seen.add(id(child))
                parts.append(child)
    return parts, [p for part in parts for p in get_parameter_table(part).values() if p is not None]


@contextlib.contextmanager
def preserving_module(module: Module, *, in_eval_mode: bool = False) -> Generator[None]:
    """Run a block in which a PyTorch module is locked and may be used freely, and restore the module afterward.

    Inside the block, the module has copies of its buffers and no gradients, and its parameters may be given other
    `data`. Autograd is on. Compiled modules run eagerly, since compiled code has no second derivative. `in_eval_mode`
    turns training mode off.

    Afterward, the module's parameters, gradients, buffers, modes and plain attributes are the same objects as before.
    """
    torch = import_torch()
    parts, parameters = list_parts(module)
    with contextlib.ExitStack() as contexts:
        contexts.enter_context(_locking(parts, parameters))
        if is_compiler_loaded():
            contexts.enter_context(_without_compiler())

        # cuDNN has no backward pass for a recurrent layer in evaluation mode, so PyTorch's own kernels are used then.
        if in_eval_mode and any(isinstance(part, torch.nn.RNNBase) for part in parts):
            contexts.enter_context(without_cudnn())
        if torch.is_inference_mode_enabled():
            contexts.enter_context(torch.inference_mode(False))
        if not torch.is_grad_enabled():
            contexts.enter_context(torch.enable_grad())
        contexts.enter_context(restoring(_snapshot_module(parts, parameters)))

        _replace_buffers_by_copies(parts)
        for part in parts:
            is_renormalized = vars(part).get("max_norm") is not None and hasattr(part, "num_embeddings")
            if is_renormalized and not part.weight.requires_grad:  # Its callers replace only the trained weights.
                part.weight.data = part.weight.data.clone()
        for parameter in parameters:
            parameter.grad = None
        if in_eval_mode:
            module.eval()
        torch.clear_autocast_cache()  # The cache may hold casts of the old weights.
        yield


def _snapshot_module(parts: list[Module], parameters: list[Tensor]) -> Callable[[], None]:
    """Save a module's attributes, buffers, parameter values and gradients, and return a function that restores them."""
    # Each submodule has a dictionary of attributes and a dictionary of buffers. Both are saved as shallow copies.
    saved_attributes = [(part.__dict__, part.__dict__.copy()) for part in parts]
    saved_buffers = [(table, dict(table.items())) for table in map(get_buffer_table, parts)]
    saved_parameters = [(parameter, parameter.data, parameter.grad) for parameter in parameters]

    def restore() -> None:
        for table, saved in saved_attributes:
            table.update(saved)
        for table, saved in saved_buffers:
            for name, buffer in saved.items():  # The tables of TorchScript have no `update`.
                table[name] = buffer
        for table, saved in (*saved_attributes, *saved_buffers):
            if len(table) > len(saved):
                for added_name in table.keys() - saved.keys():
                    del table[added_name]
        for parameter, data, gradient in saved_parameters:
            parameter.data = data
            parameter.grad = gradient
        import_torch().clear_autocast_cache()

    return restore


def _replace_buffers_by_copies(submodules: list[Module]) -> None:
    """Replace each buffer of the submodules by a copy. Submodules that share a buffer also share its copy."""
    copies: dict[int, Tensor] = {}
    for part in submodules:
        buffers = get_buffer_table(part)
        for name, buffer in buffers.items():
            if buffer is not None:
                buffers[name] = copies.setdefault(id(buffer), buffer.clone())
