"""Run a user's PyTorch module, and leave the module and the random generators as they were."""

from __future__ import annotations

import contextlib
import contextvars
import pickle
import random
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from ._torch_devices import list_accelerators
from ._torch_private import get_buffer_table, is_compiler_loaded
from ._torch_products import intercept_torch_calls
from ._torch_settings import restoring, shared_by_threads
from .tensors import Module, Tensor, arrays_by_path, import_torch, is_tensor, map_arrays

if TYPE_CHECKING:
    from torch import Generator as TorchGenerator  # pyright: ignore[reportMissingImports]
    from torch import device as Device  # pyright: ignore[reportMissingImports]

__all__ = ["is_in_library_call", "preserving_module", "preserving_random_state"]

_NUMPY_RANDOM: Any = np.random  # the global generator, which some models and many data sets draw from
_IN_LIBRARY_CALL = contextvars.ContextVar("is_measuring", default=False)


def is_in_library_call() -> bool:
    """Whether this call of PyTorch is one of ours, inside `preserving_random_state`, and no part of a training run."""
    return _IN_LIBRARY_CALL.get()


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
    nn = import_torch().nn
    uses_cudnn = any(p.is_cuda for part in module.modules() if isinstance(part, nn.RNNBase) for p in part.parameters())
    recurrent_kernels = without_cudnn() if uses_cudnn else contextlib.nullcontext()
    with recurrent_kernels, _without_fused_attention():
        yield


def read_random_state() -> bytes:
    """Return the states of the global generators of PyTorch's CPU, NumPy and Python."""
    return pickle.dumps((import_torch().get_rng_state().numpy(), _NUMPY_RANDOM.get_state(False), random.getstate()))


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


@contextlib.contextmanager
def preserving_module(module: Module, *, in_eval_mode: bool = False) -> Generator[None]:
    """Run a block in which a PyTorch module may be used freely, and restore the module afterward.

    Inside the block, the module has copies of its buffers and no gradients, and its parameters may be given other
    `data`. Autograd is on. Compiled modules run eagerly, since compiled code has no second derivative. `in_eval_mode`
    turns training mode off.

    Afterward, the module's parameters, gradients, buffers, modes and plain attributes are the same objects as before.
    """
    torch = import_torch()
    submodules = list(module.modules())
    restore = _snapshot_module(module)

    eager = _without_compiler() if is_compiler_loaded() else contextlib.nullcontext()

    # cuDNN has no backward pass for a recurrent layer in evaluation mode, so PyTorch's own kernels are used then.
    must_avoid_cudnn = in_eval_mode and any(isinstance(part, torch.nn.RNNBase) for part in submodules)
    kernels = without_cudnn() if must_avoid_cudnn else contextlib.nullcontext()
    with eager, kernels, torch.inference_mode(False), torch.enable_grad(), restoring(restore):
        _replace_buffers_by_copies(submodules)
        for parameter in module.parameters():
            parameter.grad = None
        if in_eval_mode:
            module.eval()
        torch.clear_autocast_cache()  # The cache may hold casts of the old weights.
        yield


def _snapshot_module(module: Module) -> Callable[[], None]:
    """Save a module's attributes, buffers, parameter values and gradients, and return a function that restores them."""
    # Each submodule has a dictionary of attributes and a dictionary of buffers. Both are saved as shallow copies.
    saved_tables = []
    for part in module.modules():
        for table in (vars(part), get_buffer_table(part)):
            saved_tables.append((table, dict(table)))
    saved_parameters = [(parameter, parameter.data, parameter.grad) for parameter in module.parameters()]

    def restore() -> None:
        for table, saved in saved_tables:
            for added_name in set(table.keys()) - saved.keys():
                del table[added_name]
            for name, value in saved.items():  # The tables of TorchScript have no `update`.
                table[name] = value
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


def list_generators(loader: object) -> list[object]:
    """List the random generators of a data loader and of its samplers."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    owners = (loader, getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None))
    candidates = (getattr(owner, "generator", None) for owner in owners)
    return [candidate for candidate in candidates if isinstance(candidate, import_torch().Generator)]


@contextlib.contextmanager
def preserving_random_state(
    seed: int | None = None, devices: Iterable[Any] = (), extra_generators: Iterable[Any] = ()
) -> Generator[None]:
    """Run a block, and afterward restore the global random generators of PyTorch, NumPy and Python.

    The block is also marked as a call by this library, so that it is not mistaken for a part of the user's training.

    **Arguments:**
    - `seed`: if given, it seeds the global generators at the start of the block.
    - `devices`: devices whose generators are included, besides those of the accelerator that the program has started.
    - `extra_generators`: further `torch.Generator` objects to restore.
    """
    torch = import_torch()
    accelerators = [device for device in {*devices, *list_accelerators()} if device.type != "cpu"]
    was_in_library_call = _IN_LIBRARY_CALL.get()

    # A block that begins during that of another thread saves a state of ours, so the last block restores the user's.
    with (
        _restoring_first_random_state(),
        _restoring_generators(accelerators, extra_generators),
        restoring(lambda: _IN_LIBRARY_CALL.set(was_in_library_call)),
    ):
        _IN_LIBRARY_CALL.set(True)
        if seed is not None:
            torch.default_generator.manual_seed(seed)
            for device in accelerators:
                seeded = torch.Generator(device).manual_seed(seed)
                torch.get_device_module(device).set_rng_state(seeded.get_state(), device)
            random.seed(seed)
            _NUMPY_RANDOM.seed(seed % 2**32)  # NumPy accepts only 32-bit seeds.
        yield


@shared_by_threads
def _restoring_first_random_state() -> contextlib.AbstractContextManager[None]:
    return _restoring_generators(list_accelerators(), ())


def _restoring_generators(
    accelerators: list[Device], extra_generators: Iterable[TorchGenerator]
) -> contextlib.AbstractContextManager[None]:
    """Return a context at whose end the global generators, and these further ones, have their present states."""
    torch = import_torch()
    generators = (torch.default_generator, *extra_generators)
    generator_states = [generator.get_state() for generator in generators]

    # Each accelerator's generator is reached through its own module, such as `torch.cuda`.
    accelerator_states = {device: torch.get_device_module(device).get_rng_state(device) for device in accelerators}
    python_state = random.getstate()
    numpy_state = _NUMPY_RANDOM.get_state(legacy=False)

    def restore() -> None:
        for generator, state in zip(generators, generator_states, strict=True):
            generator.set_state(state)
        for device, state in accelerator_states.items():
            torch.get_device_module(device).set_rng_state(state, device)
        random.setstate(python_state)
        _NUMPY_RANDOM.set_state(numpy_state)

    return restoring(restore)
