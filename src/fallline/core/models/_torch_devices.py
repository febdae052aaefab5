"""PyTorch's accelerators: which are in use, in which precision they compute, and how JAX shares their memory."""

from __future__ import annotations

import contextlib
import importlib.util
import math
import os
from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING

from .._threads import restoring, shared_by_threads
from .tensors import import_torch

if TYPE_CHECKING:
    from torch import device, dtype  # pyright: ignore[reportMissingImports]

type AutocastState = Mapping[str, dtype]  # by the type of each device on which autocast is enabled


def leave_gpu_memory_to_pytorch() -> None:
    """Where PyTorch is installed, let JAX allocate on demand instead of reserving 75% of a GPU.

    JAX reads the variable at its first operation, which may come before any module is seen, or PyTorch is imported.
    """
    with contextlib.suppress(ImportError, ValueError):  # The program has blocked PyTorch, or replaced it.
        if importlib.util.find_spec("torch"):
            os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")


def list_accelerators() -> list[device]:
    """List the devices of PyTorch's accelerator if the program has started it. This does not start CUDA."""
    torch = import_torch()
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return []
    backend = torch.get_device_module(accelerator)
    is_started = getattr(backend, "is_initialized", backend.is_available)()
    return [torch.device(accelerator.type, index) for index in range(backend.device_count())] if is_started else []


def read_autocast() -> AutocastState:
    """Return the state of autocast in this thread."""
    torch = import_torch()
    kinds = {"cpu", *(accelerator.type for accelerator in list_accelerators())}
    return {kind: torch.get_autocast_dtype(kind) for kind in kinds if torch.is_autocast_enabled(kind)}


@contextlib.contextmanager
def using_autocast(state: AutocastState) -> Generator[None]:
    """Run a block in this state of autocast. An empty one turns it off."""
    with contextlib.ExitStack() as contexts:
        for kind in {*state, *read_autocast()}:
            contexts.enter_context(import_torch().autocast(kind, state.get(kind), enabled=kind in state))
        yield


def flushes_subnormals() -> bool:
    """Tell whether this thread treats subnormal numbers as 0, as XLA makes it do during a callback."""
    return math.ulp(0.0) / 1.0 == 0


def using_subnormal_mode(flushes: bool) -> contextlib.AbstractContextManager[None]:
    """Return a context in which this thread treats subnormal numbers as 0 if it `flushes`, and otherwise keeps them."""
    if flushes == flushes_subnormals():
        return contextlib.nullcontext()
    import_torch().set_flush_denormal(flushes)
    return restoring(lambda: import_torch().set_flush_denormal(not flushes))


@shared_by_threads
@contextlib.contextmanager
def without_tf32() -> Generator[None]:
    """Run a block in which products and convolutions of float32 do not round their factors to TF32 or bfloat16."""
    torch = import_torch()
    cudnn = torch.backends.cudnn
    has_accelerator = bool(list_accelerators())
    libraries = [torch.backends.mkldnn, torch.backends.cuda, *([cudnn] if has_accelerator else [])]
    candidates = [getattr(library, name, None) for library in libraries for name in ("matmul", "conv", "rnn")]
    operations = [flags for flags in candidates if flags is not None and hasattr(flags, "fp32_precision")]

    with contextlib.ExitStack() as undo:
        for flags in operations:
            undo.callback(setattr, flags, "fp32_precision", flags.fp32_precision)

        # PyTorch also has two older flags, and refuses to read one that contradicts the flags of the operations.
        with contextlib.suppress(RuntimeError):
            undo.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
            torch.set_float32_matmul_precision("highest")
        with contextlib.suppress(RuntimeError):
            if has_accelerator and cudnn.allow_tf32:
                undo.callback(setattr, cudnn, "allow_tf32", True)
                cudnn.allow_tf32 = False

        for flags in operations:
            flags.fp32_precision = "ieee"
        yield
