"""All private names of PyTorch that the library uses. An upgrade may move any of them.

`tests/core/test_torch_private_interfaces.py` tries each one. The operations `torch._foreach_*` are not here, since
PyTorch documents them.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
import types
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from .._threads import restoring
from .tensors import Module, Tensor, import_torch

if TYPE_CHECKING:
    from torch.autograd.graph import Node  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.optim.lr_scheduler import LRScheduler  # pyright: ignore[reportMissingImports]
    from torch.overrides import TorchFunctionMode  # pyright: ignore[reportMissingImports]

# ---- modules

MODULE_CALL_NAME = "_call_impl"  # the method that runs a module's hooks and its `forward`
MODULE_TABLE_NAMES = ("_parameters", "_modules", "_buffers")


def get_parameter_table(module: Module) -> dict[str, Tensor]:
    """Return the dictionary of a module's own parameters. Unlike `register_parameter`, it takes plain tensors."""
    return module._parameters


def get_child_table(module: Module) -> dict[str, Module]:
    """Return the dictionary of a module's children, in their order and with their repetitions."""
    return module._modules


def get_buffer_table(module: Module) -> dict[str, Tensor]:
    """Return the dictionary of a module's own buffers, some of which may be None."""
    return module._buffers


def is_batch_norm(module: Module) -> bool:
    """Whether this is a batch normalization of any dimension."""
    return isinstance(module, import_torch().nn.modules.batchnorm._BatchNorm)


def is_dropout(module: Module) -> bool:
    """Whether this is a dropout layer of any kind."""
    return isinstance(module, import_torch().nn.modules.dropout._DropoutNd)


def is_user_hook(hook: object) -> bool:
    """Whether this is none of the hooks by which PyTorch itself normalizes or prunes a weight."""
    return not type(hook).__module__.startswith("torch.nn.utils.")


def list_forward_hook_tables(module: Module) -> list[dict[int, Callable[..., object]]]:
    """List the dictionaries of the hooks that run before and after the `forward` of a module and of its parts."""
    return [table for part in module.modules() for table in (part._forward_pre_hooks, part._forward_hooks)]


def has_backward_hooks(module: Module) -> bool:
    """Whether a module or one of its parts has a hook for the backward pass."""
    return any(part._backward_pre_hooks or part._backward_hooks for part in module.modules())


def has_user_hooks(module: Module) -> bool:
    """Whether a pass runs any hook of the user's."""
    hooks = [hook for table in list_forward_hook_tables(module) for hook in table.values()]
    hooks += [hook for parameter in module.parameters() for hook in list_gradient_hooks(parameter)]
    return has_backward_hooks(module) or any(map(is_user_hook, hooks))


def has_packed_weights(module: Module) -> bool:
    """Whether this is a quantized layer of PyTorch, whose weights are no parameters."""
    return hasattr(module, "_packed_params")


# ---- tensors and autograd


def is_view_of_parameter(value: object) -> bool:
    """Whether this is a tensor through which autograd reaches a parameter in the same memory."""
    base = getattr(value, "_base", None)
    return isinstance(base, import_torch().nn.Parameter) and getattr(value, "grad_fn", None) is not None


def get_view_base(tensor: Tensor) -> Tensor | None:
    """Return the tensor whose memory a view shares, or None if this is no view."""
    return tensor._base


def count_writes(tensor: Tensor) -> int:
    """Count the operations that have written to a tensor in place, except those that went through `.data`."""
    return tensor._version


def list_gradient_hooks(tensor: Tensor) -> list[Callable[[Tensor], Tensor | None]]:
    """List the functions that `register_hook` has given to a tensor."""
    return list((tensor._backward_hooks or {}).values())


def get_sparse_entries(tensor: Tensor) -> Tensor:
    """Return the stored entries of a sparse tensor. Unlike `values`, this does not need them coalesced."""
    return tensor._values()


def get_sequence_number(node: Node) -> int:
    """Return the number that autograd gives to its nodes in the order of the forward pass."""
    return node._sequence_nr()  # pyright: ignore[reportAttributeAccessIssue, reportPrivateUsage]


def list_gradient_dtypes(node: Node) -> list[object]:
    """List the dtypes of the gradients that a node of autograd receives."""
    try:
        return [metadata.dtype for metadata in node._input_metadata]  # pyright: ignore[reportPrivateUsage]
    except AttributeError, RuntimeError:  # Not every custom operation describes its results.
        return []


def read_saved_tensor(node: Node, name: str) -> Tensor | None:
    """Return the argument `name` that a node of autograd has saved for the backward pass, or None if it has not.

    A tensor with an unpack hook, as under gradient checkpointing, also gives None: reading it would compute it again.
    """
    saved = getattr(node, f"_raw_saved_{name}", None)
    has_hook = getattr(saved, "unpack_hook", True) is not None
    return None if has_hook else getattr(node, f"_saved_{name}")


def read_ignored_label(node: Node) -> int:
    """Return the `ignore_index` of a cross entropy, from its node of autograd."""
    return node._saved_ignore_index  # pyright: ignore[reportAttributeAccessIssue]


def is_in_backward_pass() -> bool:
    """Whether autograd has called the code that is running."""
    return import_torch()._C._current_graph_task_id() != -1


def call_after_backward_pass(callback: Callable[[], None]) -> None:
    """Have autograd call a function at the end of the backward pass that is running."""
    import_torch().autograd.Variable._execution_engine.queue_callback(callback)


# ---- modes and transformations


def get_dispatch_mode_class() -> type:
    """Return `TorchDispatchMode`, whose subclasses see each operator that PyTorch runs."""
    base = importlib.import_module("torch.utils._python_dispatch").TorchDispatchMode

    # To hide a mode from the compiler, PyTorch would import that, which takes seconds.
    return type("DispatchMode", (base,), {"_should_skip_dynamo": classmethod(lambda _: is_compiler_loaded())})


def list_function_modes() -> list[TorchFunctionMode]:
    """List the active function modes, the innermost one last."""
    return import_torch().overrides._get_current_function_mode_stack()


def set_function_modes(modes: Iterable[TorchFunctionMode]) -> None:
    """Replace the stack of active function modes."""
    overrides = import_torch().overrides
    for _ in list_function_modes():
        overrides._pop_mode()
    for mode in modes:
        overrides._push_mode(mode)


def is_traced_or_transformed() -> bool:
    """Whether this call is traced, as by TensorBoard's `add_graph`, or inside a transformation of `torch.func`."""
    bindings = import_torch()._C
    return bindings._is_tracing() or bindings._are_functorch_transforms_active()


# ---- the compiler


def is_compiler_loaded() -> bool:
    """Whether PyTorch's compiler has been imported, without which nothing is compiled."""
    return "torch._dynamo" in sys.modules


def is_compiled_function(value: object) -> bool:
    """Whether a value is a function that `torch.compile` returned, and not a wrapper that copied its attributes."""
    if not isinstance(value, types.FunctionType):
        return False
    return value.__globals__.get("__name__", "").startswith("torch._dynamo.") and "__wrapped__" in vars(value)


def is_compiled_module(module: Module) -> bool:
    """Whether a module is the result of `torch.compile`, or was compiled in place."""
    return type(module).__name__ == "OptimizedModule" or bool(getattr(module, "_compiled_call_impl", None))


def get_uncompiled_module(module: Module) -> Module | None:
    """Return the module inside a result of `torch.compile`, or None for any other module."""
    return getattr(module, "_orig_mod", None)


# ---- optimizers


def get_hook_tables(optimizer: Optimizer) -> dict[str, dict[int, Callable[..., object]]]:
    """Return the dictionaries of an optimizer's hooks, by the names of their attributes."""
    return {name: table for name, table in vars(optimizer).items() if name.endswith("_hooks")}


def list_chained_schedulers(scheduler: LRScheduler) -> Iterable[LRScheduler]:
    """List the parts of a chain or a sequence of schedulers. Any other scheduler has none."""
    return getattr(scheduler, "_schedulers", ())


def leave_unscaling_to_caller(optimizer: Optimizer) -> None:
    """Tell `GradScaler` that an optimizer's `step` does not unscale gradients."""
    vars(optimizer)["_step_supports_amp_scaling"] = False


# ---- several processes


def is_flattened_by_fsdp(parameter: Tensor) -> bool:
    """Whether a parameter belongs to a flat shard of `FullyShardedDataParallel`."""
    return getattr(parameter, "_fsdp_flattened", False)


def list_fully_sharded_modules() -> list[Module]:
    """List all modules of this process to which `fully_shard` has been applied."""
    registry = importlib.import_module("torch.distributed._composable_state")._module_state_mapping
    fsdp = importlib.import_module("torch.distributed.fsdp")
    return [module for module in registry if isinstance(module, fsdp.FSDPModule)]


def numbering_process_group(number: int) -> contextlib.AbstractContextManager[None]:
    """Return a context in which a new process group is named by this number, and is left out of PyTorch's count."""
    world = import_torch().distributed.distributed_c10d._world
    count = world.group_count
    world.group_count = number
    return restoring(lambda: setattr(world, "group_count", count))
