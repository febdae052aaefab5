"""Run a user's PyTorch module, and leave the module and the random generators as they were."""

from __future__ import annotations

import contextlib
import contextvars
import pickle
import random
from collections.abc import Callable, Generator, Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from .._threads import borrowing, has_other_user_thread, restoring, shared_by_threads
from ._torch_devices import list_accelerators
from ._torch_private import get_buffer_table, get_child_table, get_parameter_table, is_compiler_loaded
from ._torch_products import intercept_torch_calls
from .tensors import Module, Tensor, arrays_by_path, import_torch, is_tensor, map_arrays

if TYPE_CHECKING:
    from torch import Generator as TorchGenerator  # pyright: ignore[reportMissingImports]
    from torch import device as Device  # pyright: ignore[reportMissingImports]

__all__ = ["is_in_library_call", "locking_module", "preserving_module", "preserving_random_state"]

_NUMPY_RANDOM: Any = np.random  # the global generator, which some models and many data sets draw from
_IN_LIBRARY_CALL = contextvars.ContextVar("is_measuring", default=False)

# Each open block has the functions that restore the global generators. They are in the order of the blocks' starts.
_pending_restores: dict[object, list[Callable[[], None]]] = {}
_GENERATOR_IDS = frozenset([id(_pending_restores)])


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
    layers = [part for part in list_parts(module)[0] if isinstance(part, import_torch().nn.RNNBase)]
    uses_cudnn = any(p.is_cuda for layer in layers for p in layer.parameters())
    recurrent_kernels = without_cudnn() if uses_cudnn else contextlib.nullcontext()
    with recurrent_kernels, _without_fused_attention():
        yield


def read_random_state() -> bytes:
    """Return the states of PyTorch's global generators, and without another user thread those of NumPy and Python."""
    others = () if has_other_user_thread() else (_NUMPY_RANDOM.get_state(False), random.getstate())
    return pickle.dumps((read_torch_random_state(), others))


def read_torch_random_state() -> bytes:
    """Return the states of PyTorch's global generators."""
    torch = import_torch()
    states = [torch.get_device_module(device).get_rng_state(device) for device in list_accelerators()]
    return b"".join(state.numpy().tobytes() for state in (torch.default_generator.get_state(), *states))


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
        for parameter in parameters:
            parameter.grad = None
        if in_eval_mode:
            module.eval()
        torch.clear_autocast_cache()  # The cache may hold casts of the old weights.
        yield


def _snapshot_module(parts: list[Module], parameters: list[Tensor]) -> Callable[[], None]:
    """Save a module's attributes, buffers, parameter values and gradients, and return a function that restores them."""
    # Each submodule has a dictionary of attributes and a dictionary of buffers. Both are saved as shallow copies.
    saved_attributes = [(table, table.copy()) for table in map(vars, parts)]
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


def list_generators(loader: object) -> list[object]:
    """List the random generators of a data loader and of its samplers."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    owners = (loader, getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None))
    candidates = (getattr(owner, "generator", None) for owner in owners)
    return [candidate for candidate in candidates if isinstance(candidate, import_torch().Generator)]


@contextlib.contextmanager
def preserving_random_state(
    seed: int | None = None,
    devices: Iterable[Device] = (),
    extra_generators: Iterable[TorchGenerator] = (),
    *,
    waits: bool = True,
    only_torch: bool = False,
) -> Generator[None]:
    """Run a block, and afterward restore the global random generators of PyTorch, NumPy and Python.

    Rewinding a generator would make another thread repeat its draws. So if the user runs one, only PyTorch's generators
    are changed, and only for a `seed`, since dropout can draw from no others.

    The block is also marked as a call by this library, so that it is not mistaken for a part of the user's training.

    **Arguments:**
    - `seed`: if given, it seeds the global generators at the start of the block.
    - `devices`: devices whose generators are included, besides those of the accelerator that the program has started.
    - `extra_generators`: further `torch.Generator` objects to restore.
    - `waits`: whether to wait for the end of another thread's block. If not, the global generators are left to that.
    - `only_torch`: whether to leave NumPy and Python alone, which saves as much time as a small pass takes.
    """
    was_in_library_call = _IN_LIBRARY_CALL.get()
    extra_states = [(generator, generator.get_state()) for generator in extra_generators]

    def restore() -> None:
        _IN_LIBRARY_CALL.set(was_in_library_call)
        for generator, state in extra_states:
            generator.set_state(state)

    with restoring(restore):
        _IN_LIBRARY_CALL.set(True)
        is_alone = not has_other_user_thread()
        if seed is None and not is_alone:
            yield
            return
        with (
            borrowing(_GENERATOR_IDS, waits=waits, preempts=waits) as is_granted,
            _seeding(seed, devices, includes_host=is_alone and not only_torch)
            if is_granted
            else contextlib.nullcontext(),
        ):
            yield


@contextlib.contextmanager
def _seeding(seed: int | None, devices: Iterable[Device], *, includes_host: bool) -> Generator[None]:
    """Seed PyTorch's global generators for a block, and if it `includes_host` also those of NumPy and Python."""
    torch = import_torch()
    accelerators = [device for device in {*devices, *list_accelerators()} if device.type != "cpu"]
    block = object()

    def restore() -> None:
        blocks = list(_pending_restores)
        if block not in blocks:
            return
        # A later block that is still open has saved a seeded state. It must restore this earlier one instead.
        if block is blocks[-1]:
            for restore_generator in _pending_restores[block]:
                restore_generator()
        else:
            _pending_restores[blocks[blocks.index(block) + 1]] += _pending_restores[block]
        del _pending_restores[block]

    with restoring(restore):
        _pending_restores[block] = [
            _save_torch_generators(accelerators),
            *([_save_host_generators()] if includes_host else []),
        ]
        if seed is not None:
            torch.default_generator.manual_seed(seed)
            for device in accelerators:
                seeded = torch.Generator(device).manual_seed(seed)
                torch.get_device_module(device).set_rng_state(seeded.get_state(), device)
        if seed is not None and includes_host:
            seed_host_generators(seed)
        yield


def seed_host_generators(seed: int) -> None:
    """Seed the global generators of NumPy and Python, unless the user runs another thread."""
    if not has_other_user_thread():
        random.seed(seed)
        _NUMPY_RANDOM.seed(seed % 2**32)  # NumPy accepts only 32-bit seeds.


def _save_torch_generators(accelerators: list[Device]) -> Callable[[], None]:
    """Return a function that gives PyTorch's global generators their present states."""
    torch = import_torch()
    cpu_state = torch.default_generator.get_state()

    # Each accelerator's generator is reached through its own module, such as `torch.cuda`.
    accelerator_states = {device: torch.get_device_module(device).get_rng_state(device) for device in accelerators}

    def restore() -> None:
        torch.default_generator.set_state(cpu_state)
        for device, state in accelerator_states.items():
            torch.get_device_module(device).set_rng_state(state, device)

    return restore


def _save_host_generators() -> Callable[[], None]:
    """Return a function that gives the generators of NumPy and Python their present states, if no thread began."""
    python_state = random.getstate()
    numpy_state = _NUMPY_RANDOM.get_state(legacy=False)
    if numpy_state["bit_generator"] == "MT19937":  # NumPy reads a list twenty times as fast as an array.
        numpy_state["state"]["key"] = numpy_state["state"]["key"].tolist()

    def restore() -> None:
        if not has_other_user_thread():
            random.setstate(python_state)
            _NUMPY_RANDOM.set_state(numpy_state)

    return restore
