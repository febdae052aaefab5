"""`Settings`: the options of JAX, NumPy and PyTorch that change what a function computes."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Generator, Mapping
from typing import NamedTuple

import numpy as np

from ...core.models.tensors import import_torch
from ...core.tracing._private_jax import read_jax_options, using_jax_options

__all__ = ["Settings"]


class Settings(NamedTuple):
    """The settings of one thread. Another thread or process begins with the defaults of most of them."""

    jax_options: Mapping[str, object]
    numpy_errors: Mapping[str, object]
    torch_settings: _TorchSettings | None

    @classmethod
    def read(cls) -> Settings:
        """Return the settings of this thread."""
        return cls(read_jax_options(), np.geterr(), _TorchSettings.read() if "torch" in sys.modules else None)

    @contextlib.contextmanager
    def applied(self) -> Generator[None]:
        """Run a block under these settings. Those of PyTorch apply only if it is loaded, which takes seconds."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(using_jax_options(self.jax_options))
            stack.enter_context(np.errstate(**self.numpy_errors))  # pyright: ignore[reportArgumentType]
            if self.torch_settings is not None and "torch" in sys.modules:
                self.torch_settings.apply(stack)
            yield


class _TorchSettings(NamedTuple):
    """Dtypes and devices are given by name, so that unpickling does not import PyTorch."""

    dtype: str
    device: str
    num_threads: int
    matmul_precision: str | None
    is_deterministic: bool
    only_warns_if_nondeterministic: bool
    has_gradients: bool
    autocast_dtypes: Mapping[str, str]  # for each type of device on which autocast is enabled

    @classmethod
    def read(cls) -> _TorchSettings:
        torch = import_torch()
        try:
            matmul_precision = torch.get_float32_matmul_precision()
        except RuntimeError:  # The backends have precisions of their own.
            matmul_precision = None
        return cls(
            dtype=_name_dtype(torch.get_default_dtype()),
            device=str(torch.get_default_device()),
            num_threads=torch.get_num_threads(),
            matmul_precision=matmul_precision,
            is_deterministic=torch.are_deterministic_algorithms_enabled(),
            only_warns_if_nondeterministic=torch.is_deterministic_algorithms_warn_only_enabled(),
            has_gradients=torch.is_grad_enabled(),
            autocast_dtypes={
                device: _name_dtype(torch.get_autocast_dtype(device))
                for device in ("cpu", "cuda")
                if torch.is_autocast_enabled(device)
            },
        )

    def apply(self, stack: contextlib.ExitStack) -> None:
        """Set the options of the process for good, since other threads share them, and enter those of the thread."""
        torch = import_torch()
        current = self.read()
        if current.dtype != self.dtype:
            torch.set_default_dtype(getattr(torch, self.dtype))
        if current.num_threads != self.num_threads:
            torch.set_num_threads(self.num_threads)
        if self.matmul_precision not in (None, current.matmul_precision):
            torch.set_float32_matmul_precision(self.matmul_precision)
        if current.is_deterministic != self.is_deterministic:
            torch.use_deterministic_algorithms(self.is_deterministic, warn_only=self.only_warns_if_nondeterministic)

        stack.enter_context(torch.set_grad_enabled(self.has_gradients))
        if current.device != self.device:
            stack.enter_context(torch.device(self.device))
        for device, dtype in self.autocast_dtypes.items():
            stack.enter_context(torch.autocast(device, getattr(torch, dtype)))


def _name_dtype(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")
