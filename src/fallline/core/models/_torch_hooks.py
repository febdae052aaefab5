"""Hooks during a batch of passes by `torch.vmap`. They see each member as a plain tensor, and must change nothing.

One that does raises a `RuntimeError`, and the caller then makes a plain pass for each member.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator

import jax
import numpy as np
from jaxtyping import PyTree

from ._torch_private import is_user_hook, list_forward_hook_tables, list_gradient_hooks
from .tensors import Module, Tensor, import_torch, is_tensor

__all__ = ["observing_members", "show_gradients"]


@contextlib.contextmanager
def observing_members(module: Module) -> Generator[None]:
    """Run a block in which the forward hooks of a module are called once for each member of a batch."""
    with contextlib.ExitStack() as undo:
        for table in list_forward_hook_tables(module):
            for key, hook in list(table.items()):
                if is_user_hook(hook):
                    undo.callback(_replace_if_present, table, key, hook)
                    table[key] = functools.partial(_call_for_each_member, hook)
        yield


def show_gradients(parameter: Tensor, gradients: Tensor) -> None:
    """Call the hooks of a parameter on each of its `gradients`, which are stacked along leading axes."""
    for hook in list_gradient_hooks(parameter):
        for gradient in gradients.reshape(-1, *parameter.shape):
            _call_observer(hook, [gradient])


def _replace_if_present(table: dict[int, Callable[..., object]], key: int, hook: Callable[..., object]) -> None:
    if key in table:  # A hook may remove itself.
        table[key] = hook


def _call_observer(hook: Callable[..., object], tensors: list[Tensor]) -> None:
    copies = [tensor.clone() for tensor in tensors]
    if hook(*copies) is not None or not all(map(import_torch().equal, copies, tensors)):
        raise RuntimeError("a hook changes the pass")


def _call_for_each_member(hook: Callable[..., object], layer: Module, *arguments: PyTree) -> None:
    leaves, structure = jax.tree.flatten(arguments)
    positions = [position for position, leaf in enumerate(leaves) if is_tensor(leaf)]
    if not positions or any(hasattr(leaf, "__dict__") and not is_tensor(leaf) for leaf in leaves):
        raise RuntimeError("the arguments of a hook may hide their tensors")

    def call(*tensors: Tensor) -> object:
        member_leaves = list(leaves)
        for position, tensor in zip(positions, tensors, strict=True):
            member_leaves[position] = tensor.requires_grad_(tensor.is_floating_point())  # as in a plain pass
        member_arguments = structure.unflatten(member_leaves)
        result = hook(layer, *member_arguments)
        has_same_items = list(map(id, jax.tree.leaves(member_arguments))) == list(map(id, member_leaves))
        if not has_same_items or any(map(list_gradient_hooks, tensors)):
            raise RuntimeError("a hook changes its arguments, or their gradients")
        return result

    _define_unbatching().apply(call, 0, *(leaves[position].detach() for position in positions))


@functools.cache
def _define_unbatching() -> PyTree:
    """Define the operation that calls a function on each member. Each `vmap` adds a leading axis to its tensors."""
    torch = import_torch()

    def forward(function: Callable[..., object], num_axes: int, *tensors: Tensor) -> Tensor:
        for index in np.ndindex(tensors[0].shape[:num_axes]):
            _call_observer(function, [tensor[index] for tensor in tensors])
        return torch.zeros(())

    def vmap(
        info: PyTree, axes: tuple[int | None, ...], function: Callable[..., object], num_axes: int, *tensors: Tensor
    ) -> tuple[Tensor, None]:
        pairs = zip(tensors, axes[2:], strict=True)
        stacks = [t.expand(info.batch_size, *t.shape) if axis is None else t.movedim(axis, 0) for t, axis in pairs]
        return operation.apply(function, num_axes + 1, *stacks), None

    methods = {"forward": forward, "vmap": vmap, "setup_context": lambda *_: None}
    operation = type("Unbatching", (torch.autograd.Function,), {name: staticmethod(f) for name, f in methods.items()})
    return operation
