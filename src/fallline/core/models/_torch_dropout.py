"""Turn off a module's dropout, and leave all else that depends on its training mode as the user has chosen it."""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Callable, Generator

import jax
from jaxtyping import PyTree

from ._torch_private import is_dropout, list_function_modes
from ._torch_products import intercept_torch_calls
from .tensors import Module, import_torch, is_torch_module

_DROPOUT_LAYER_NAME = re.compile("Drop|StochasticDepth")  # of other libraries, such as `DropPath`
_PROBABILITY_NAMES = ("p", "dropout_p")
_ATTENTION_PROBABILITY_POSITION = 4  # in `scaled_dot_product_attention`, which has no signature in Python


@contextlib.contextmanager
def without_dropout(point: PyTree) -> Generator[None]:
    """Run a block in which the dropout layers and functions of a point's modules drop nothing."""
    nn = import_torch().nn
    parts = {part for module in filter(is_torch_module, jax.tree.leaves(point)) for part in module.modules()}
    with contextlib.ExitStack() as undo:

        def override(part: Module, name: str, value: object) -> None:
            undo.callback(setattr, part, name, getattr(part, name))
            setattr(part, name, value)

        custom_parts = []
        for part in (part for part in parts if part.training):
            is_leaf = next(part.children(), None) is None
            if is_dropout(part) or (is_leaf and _DROPOUT_LAYER_NAME.search(type(part).__name__)):
                override(part, "training", False)
            elif isinstance(part, nn.RNNBase | nn.MultiheadAttention):
                override(part, "dropout", 0.0)
            elif not type(part).__module__.startswith("torch.nn."):
                custom_parts.append(part)
        if custom_parts:
            undo.enter_context(_without_dropout_functions(custom_parts))
        yield


@contextlib.contextmanager
def _without_dropout_functions(modules: list[Module]) -> Generator[None]:
    """Run a block in which PyTorch's functions of dropout get the probability 0."""
    mode = intercept_torch_calls(_call_without_dropout)
    entered_by: list[Module] = []

    # Activation checkpointing repeats calls of modules in the backward pass, during which PyTorch suspends the mode.
    def resume(module: Module, _: object) -> None:
        if mode not in list_function_modes():
            mode.__enter__()
            entered_by.append(module)

    def suspend(module: Module, *_: object) -> None:
        if entered_by and entered_by[-1] is module:
            entered_by.pop()
            mode.__exit__(None, None, None)

    with contextlib.ExitStack() as hooks, mode:
        for module in modules:
            if not isinstance(module, import_torch().jit.ScriptModule):  # It takes no hooks.
                hooks.enter_context(module.register_forward_pre_hook(resume))
                hooks.enter_context(module.register_forward_hook(suspend, always_call=True))
        yield


def _call_without_dropout(function: Callable, args: tuple, kwargs: dict) -> object:
    name = getattr(function, "__name__", "")
    if name == "scaled_dot_product_attention":
        position = _ATTENTION_PROBABILITY_POSITION
        if len(args) > position:
            return function(*args[:position], 0.0, *args[position + 1 :], **kwargs)
        return function(*args, **kwargs | {"dropout_p": 0.0})
    if name == "multi_head_attention_forward" or ("dropout" in name and inspect.isfunction(function)):
        call = inspect.signature(function).bind(*args, **kwargs)
        call.arguments.update({key: 0.0 for key in _PROBABILITY_NAMES if key in call.signature.parameters})
        return function(*call.args, **call.kwargs)
    if "dropout" in name and args:  # `torch.dropout` and its like
        return args[0]
    return function(*args, **kwargs)
