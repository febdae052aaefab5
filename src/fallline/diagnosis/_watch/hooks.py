"""The events of a PyTorch training loop, from global hooks and a few wrapped functions.

Nothing is attached to a model, so that it can be copied and saved as before.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import math
import os
import sys
import threading
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from types import FrameType, ModuleType
from typing import TYPE_CHECKING, SupportsFloat, cast

from ...core.models.tensors import import_torch
from ...core.models.torch_random import is_in_library_call
from .._inspection.graph import is_user_file
from .._inspection.torch_trace import is_inside_torch_transform, iterate_tensors
from .loop import LoopWatcher

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]
    from torch.amp.grad_scaler import GradScaler  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

_CLIP_FUNCTIONS = ("clip_grad_norm_", "clip_grad_value_", "clip_grads_with_norm_")
_AUTOGRAD_GRAD_ARGUMENTS = ("outputs", "inputs", "grad_outputs", "retain_graph", "create_graph")  # of `autograd.grad`


def _remove_warning_filter(entry: object, original_filters: object) -> None:
    """Remove a filter from the present list, and from the original one that `catch_warnings` may bring back."""
    for filters in (warnings.filters, original_filters):
        with contextlib.suppress(ValueError):  # the user has reset the filters
            cast(list[object], filters).remove(entry)


def _find_imported_aliases(functions: Collection[object]) -> Iterator[tuple[ModuleType, str]]:
    """Yield each of the user's modules that has imported one of these functions, with the name that it has there."""
    function_ids = set(map(id, functions))
    for module in list(sys.modules.values()):
        if type(module) is ModuleType and is_user_file(str(vars(module).get("__file__"))):
            yield from ((module, name) for name, value in list(vars(module).items()) if id(value) in function_ids)


class TorchLoopHooks:
    """Notifies a listener of the events of this thread until `remove`. Its exceptions go to `on_check_error`."""

    def __init__(self, listener: LoopWatcher):
        self._torch = import_torch()
        self._listener = listener
        self._process_and_thread = (os.getpid(), threading.get_ident())
        self._is_installed = True
        self._cleanup_stack = contextlib.ExitStack()
        self._is_in_backward = False
        self._step_frame: FrameType | None = None  # of the outermost step that is under way

        self._register_global_hooks()
        self._wrap_functions()

    def _register_global_hooks(self) -> None:
        """Hook into the forward pass of every module and the step of every optimizer. `_cleanup_stack` undoes it."""
        # Silence PyTorch's warning about these global hooks. The new filter is the first in the list.
        warnings.filterwarnings("ignore", r"Using `torch.compile\(module\)` when there are global hooks")
        self._cleanup_stack.callback(_remove_warning_filter, warnings.filters[0], warnings.filters)

        modules = self._torch.nn.modules.module
        optimizers = importlib.import_module("torch.optim.optimizer")
        for handle in (
            modules.register_module_forward_pre_hook(self._on_module_enter),
            modules.register_module_forward_hook(self._on_module_exit, always_call=True),
            optimizers.register_optimizer_step_pre_hook(self._before_step),
            optimizers.register_optimizer_step_post_hook(self._after_step),
        ):
            self._cleanup_stack.callback(handle.remove)

    def _wrap_functions(self) -> None:
        """Wrap the PyTorch functions that have no hooks, so that their calls are reported to the listener."""
        torch = self._torch
        self._patch_function(torch.autograd, "backward", self._around_backward)
        for owner, name in ((torch.autograd, "grad"), *_find_imported_aliases([torch.autograd.grad])):
            self._patch_function(owner, name, self._around_grad)

        clip_locations = [
            (owner, name) for owner in (torch.nn.utils, torch.nn.utils.clip_grad) for name in _CLIP_FUNCTIONS
        ]
        clip_functions = [getattr(owner, name) for owner, name in clip_locations if hasattr(owner, name)]
        for owner, name in (*clip_locations, *_find_imported_aliases(clip_functions)):
            self._notify_before(owner, name, self._on_clip)

        for method in ("scale", "unscale_", "step"):
            self._notify_before(torch.amp.GradScaler, method, functools.partial(self._on_scaler, method))
        self._notify_before(torch.utils.data.DataLoader, "__iter__", self._listener.on_epoch_start)
        self._notify_before(torch.nn.Module, "load_state_dict", self._on_load)

    def remove(self) -> None:
        """Restore PyTorch."""
        self._is_installed = False
        self._cleanup_stack.close()

    def _is_listening(self) -> bool:
        """Return whether a call belongs to the watched loop: not to a compiler, a measurement or another thread."""
        if self._torch.compiler.is_compiling() or is_inside_torch_transform():
            return False
        return (
            self._is_installed
            and not is_in_library_call()
            and (os.getpid(), threading.get_ident()) == self._process_and_thread
        )

    def _notify(self, handler: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Call the handler of an event, and keep its exceptions away from the user's loop."""
        try:
            handler(*args, **kwargs)
        except Exception as error:
            self._listener.on_check_error(error)

    def _patch_function(self, owner: object, name: str, around: Callable[..., object]) -> None:
        """Until `remove`, replace `owner.name` by a wrapper that calls `around(original, *args, **kwargs)`.

        Calls that do not belong to the watched loop go straight to the original.
        """
        original = getattr(owner, name, None)
        if original is None:  # this version of PyTorch lacks it
            return

        @functools.wraps(original)
        def wrapper(*args: object, **kwargs: object) -> object:
            return around(original, *args, **kwargs) if self._is_listening() else original(*args, **kwargs)

        def restore() -> None:
            # If other code has wrapped the function since, leave our wrapper in place; it now only passes calls on.
            if getattr(owner, name) is wrapper:
                setattr(owner, name, original)

        setattr(owner, name, wrapper)
        self._cleanup_stack.callback(restore)

    def _notify_before(self, owner: object, name: str, handler: Callable[..., None]) -> None:
        """Until `remove`, call a handler before each call of a function, with the same arguments."""

        def around(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            self._notify(handler, *args, **kwargs)
            return original(*args, **kwargs)

        self._patch_function(owner, name, around)

    def _on_clip(self, *args: SupportsFloat, **kwargs: SupportsFloat) -> None:
        """Pass on a clip, unless its limit is infinite: that only serves to log a norm."""
        limit = args[1] if len(args) > 1 else kwargs.get("max_norm", kwargs.get("clip_value", 0))
        if float(limit) < math.inf:
            self._listener.on_gradient_clip()

    def _on_load(
        self, module: nn.Module, state_dict: Mapping[str, object], strict: bool = True, *_: object, **__: object
    ) -> None:
        """Pass on the loading of a state, unless it is `strict`: PyTorch then refuses keys that do not match."""
        if not strict:
            self._listener.on_load_state_dict(module, state_dict)

    def _on_scaler(self, method: str, scaler: GradScaler, *args: object, **kwargs: object) -> None:
        """Pass on the call of an enabled scaler's method, with its first argument."""
        if scaler.is_enabled():
            first_argument = next(iter((*args, *kwargs.values())), None)
            self._listener.on_scaler_call(method, first_argument)

    def _on_module_enter(self, module: nn.Module, args: tuple[object, ...]) -> None:
        if self._is_listening() and not self._is_in_backward:
            self._notify(self._listener.on_module_enter, module, args, sys._getframe(1))  # pyright: ignore[reportPrivateUsage]

    def _on_module_exit(self, module: nn.Module, _: object, output: object) -> None:
        if self._is_listening() and not self._is_in_backward:
            self._notify(self._listener.on_module_exit, module, output)

    def _around_backward(
        self, original: Callable[..., object], tensors: Tensor | Sequence[Tensor], *args: object, **kwargs: object
    ) -> object:
        """Run `autograd.backward`, and notify the listener before and after it."""
        if self._is_in_backward:  # a nested call, as in reentrant gradient checkpointing, is no new pass
            return original(tensors, *args, **kwargs)

        loss = tensors[0] if isinstance(tensors, list | tuple) else tensors
        self._notify(self._listener.before_backward, loss)
        self._is_in_backward = True
        try:
            result = original(tensors, *args, **kwargs)
        finally:
            self._is_in_backward = False
        self._notify(self._listener.after_backward)
        return result

    def _around_grad(self, original: Callable[..., Sequence[Tensor | None]], *args: object, **kwargs: object) -> object:
        """Run the `original` `autograd.grad`, and notify the listener before and after it if it is a training pass.

        A training pass differentiates one scalar with respect to parameters, and builds no graph for higher
        derivatives. The listener receives the gradients by the `id` of their parameters.
        """
        # The inputs may be an iterator, such as `model.parameters()`, which can be read only once.
        if len(args) > 1 and isinstance(args[1], Iterator):
            args = (args[0], tuple(args[1]), *args[2:])
        named_inputs = kwargs.get("inputs")
        if isinstance(named_inputs, Iterator):
            kwargs["inputs"] = tuple(named_inputs)

        arguments = dict(zip(_AUTOGRAD_GRAD_ARGUMENTS, args, strict=False)) | kwargs
        losses = list(iterate_tensors([arguments.get("outputs")]))
        inputs = list(iterate_tensors([arguments.get("inputs")]))
        has_one_loss = len(losses) == 1 and losses[0].numel() == 1 and arguments.get("grad_outputs") is None
        is_training = has_one_loss and all(isinstance(p, self._torch.nn.Parameter) for p in inputs)
        if self._is_in_backward or not is_training or arguments.get("create_graph"):
            return original(*args, **kwargs)

        self._notify(self._listener.before_gradient, losses[0])
        self._is_in_backward = True
        try:
            result = original(*args, **kwargs)
        finally:
            self._is_in_backward = False
        gradients = result.values() if isinstance(result, Mapping) else result
        self._notify(self._listener.after_gradient, dict(zip(map(id, inputs), gradients, strict=False)))
        return result

    def _before_step(self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Pass on the start of a step, unless it runs inside another: that of a subclass or of a wrapper."""
        if not self._is_listening():
            return
        frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
        if self._step_frame is None or not _is_frame_inside(frame, self._step_frame):
            self._step_frame = frame
            self._notify(self._listener.before_step, optimizer, _has_closure(args, kwargs))

    def _after_step(self, optimizer: Optimizer, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Pass on the end of the outermost step."""
        if self._is_listening() and sys._getframe(1) is self._step_frame:  # pyright: ignore[reportPrivateUsage]
            self._step_frame = None
            self._notify(self._listener.after_step, optimizer, _has_closure(args, kwargs))


def _is_frame_inside(frame: FrameType | None, outer: FrameType) -> bool:
    """Return whether `outer` is this stack frame or one of its callers."""
    while frame is not None and frame is not outer:
        frame = frame.f_back
    return frame is not None


def _has_closure(args: tuple[object, ...], kwargs: dict[str, object]) -> bool:
    """Return whether the arguments of a step, of which the first is the optimizer, include a closure."""
    return any(map(callable, (*args[1:], kwargs.get("closure"))))
