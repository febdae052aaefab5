"""A PyTorch function of one tensor as a differentiable JAX function, so that JAX algorithms run on any module."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING

import jax
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array

from ...core.models._torch_bridge import Bridge
from ...core.models._torch_gradients import compute_gradients, needs_loss_scale
from ...core.models.tensors import import_torch
from ...core.models.torch_model import TorchModel
from ...core.models.torch_random import preserving_random_state
from ...core.objectives.host_calls import reraising_callback_errors

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

__all__ = ["as_jax_function"]

_handle_counter = itertools.count()


class _RowBridge(Bridge):
    """The bridge to all open functions. Compiled code gets a handle as data, so a new function compiles nothing."""

    def __init__(self) -> None:
        super().__init__(import_torch().nn.Module(), self._call_function, lambda *_: contextlib.nullcontext(), None)
        self.functions: dict[int, Callable[[Tensor], Tensor]] = {}
        self.may_vectorize = False  # The functions take all rows at once.

    def close(self, handle: int) -> None:
        """Forget a function, with its last pass and what was learned about its graph."""
        del self.functions[handle]
        self._variables.clear()
        self._open_pass = None

    def _call_function(self, inputs: tuple[Tensor, Tensor]) -> list[Tensor]:
        handle, x = inputs
        return [self.functions[int(handle)](x)]

    def _pull_back(self, model: TorchModel, scalar: Tensor) -> np.ndarray:
        """Give each row a loss scale of its own, since the gradient of a confident prediction is tiny."""
        if not needs_loss_scale(scalar):
            return model.unscaled_gradient_of(scalar)
        _, x = model.parameters.values()
        return model.join_into_vector([None, *compute_gradients(scalar, [x], by_row=True)])


_get_bridge = functools.cache(_RowBridge)


@contextlib.contextmanager
def as_jax_function(function: Callable[[Tensor], Tensor], template: Tensor, row: tuple[int, ...]) -> Generator[Partial]:
    """Wrap a PyTorch function as a JAX function with a reverse derivative, which is valid inside the context.

    **Arguments:** `function` — from a tensor with any number of rows to one with as many; `template` — a tensor with
    the dtype, device and row shape of its input; `row` — the shape of a row of its result.
    """
    torch = import_torch()
    seeds = itertools.count(int(torch.randint(2**31, (), device="cpu")))

    def call(x: Tensor) -> Tensor:
        # A randomized defense draws new numbers in each pass, and may take gradients itself.
        with preserving_random_state(next(seeds)), torch.enable_grad():
            return function(x.reshape(-1, *template.shape[1:]).to(template))

    handle = next(_handle_counter)
    _get_bridge().functions[handle] = call
    try:
        with reraising_callback_errors():
            yield Partial(_make_host_call(row), np.array(handle, np.int32))
    finally:
        jax.effects_barrier()
        _get_bridge().close(handle)


@functools.cache
def _make_host_call(row_shape: tuple[int, ...]) -> Callable[[Array, Array], Array]:
    """Build the JAX function of a handle and of rows, each of which gives a result of shape `row_shape`."""

    def call(handle: Array, x: Array) -> Array:
        return _get_bridge().apply([], (handle, x), [jax.ShapeDtypeStruct((len(x), *row_shape), x.dtype)])[0]

    return call
