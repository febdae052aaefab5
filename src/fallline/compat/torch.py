"""PyTorch. `fallline.diagnose`, `Monitor`, `certify` and the tools of `fallline.networks` take a module as it is.

This module has what is particular to PyTorch:

```python
import fallline as fl
import fallline.compat.torch as ft

optimizer = ft.DiffGrad(module.parameters(), lr=1e-3)  # also PSGD, MFAC, AdaGradNorm, and any Optax transformation
trainer.add_callback(ft.MonitorCallback(trainer))  # `Monitor` in the Hugging Face Trainer
trainer.add_callback(ft.WatchCallback())  # `watch` there; `ft.LightningWatchCallback` in Lightning
ft.transport_loss(module(inputs), targets, epsilon=0.1).backward()  # also `monge_gap` and `expert_router`

problem, x0 = ft.problem(module, lambda module: loss(module(inputs), targets))  # for `minimize` and `sweep`
ft.assign(module, fl.minimize(problem, x0).x)
```

PyTorch is imported at first use: `pip install "fallline[torch]"`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
from jaxtyping import PyTree

from ..core.errors import InputError, join_first_names, warn_user
from ..core.models import torch_model
from ..core.models.tensors import as_tensor, is_torch_module
from ..core.models.torch_problem import TorchProblem
from ..core.objectives.oracles import Oracles
from ..diagnosis.diagnose import Diagnosis
from ..diagnosis.diagnose import diagnose as diagnose_any
from ._lazy_classes import list_loadable_classes
from ._transport.losses import monge_gap, transport_loss
from ._transport.router import expert_router

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.nn import Module  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.utils.hooks import RemovableHandle  # pyright: ignore[reportMissingImports]

    from ..descent.m_fac_static import Pruned
    from ..networks._pruning.result import PrunedModel
    from ._lightning import LightningWatchCallback as LightningWatchCallback
    from .torch_optimizers import MFAC as MFAC
    from .torch_optimizers import PSGD as PSGD
    from .torch_optimizers import AdaGradNorm as AdaGradNorm
    from .torch_optimizers import DiffGrad as DiffGrad
    from .torch_optimizers import OptaxOptimizer as OptaxOptimizer
    from .torch_trainer import MonitorCallback as MonitorCallback
    from .torch_trainer import WatchCallback as WatchCallback

__all__ = ["assign", "diagnose", "expert_router", "keep_pruned", "monge_gap", "problem", "transport_loss"]

# Subclasses of the classes of PyTorch, Hugging Face and Lightning, which can be defined only after importing those.
_MODULE_OF_CLASS = {
    "AdaGradNorm": "torch_optimizers",
    "DiffGrad": "torch_optimizers",
    "MFAC": "torch_optimizers",
    "OptaxOptimizer": "torch_optimizers",
    "PSGD": "torch_optimizers",
    "MonitorCallback": "torch_trainer",
    "WatchCallback": "torch_trainer",
    "LightningWatchCallback": "_lightning",
}

_MAX_NAMES_SHOWN = 3  # in a warning, which should fit a few lines


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> type:
        """Import an optimizer or a callback at its first use."""
        if name not in _MODULE_OF_CLASS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = importlib.import_module(f".{_MODULE_OF_CLASS[name]}", __package__)
        return getattr(module, name)


def __dir__() -> list[str]:
    """List the classes for completion too, but only those that load: `help` reads every name that is listed."""
    return sorted({*globals(), *list_loadable_classes(_MODULE_OF_CLASS)})


def problem(
    module: Module, loss: Callable[[Module], Tensor], **declared: object
) -> tuple[Oracles, dict[str, np.ndarray]]:
    """Make the problem of minimizing a loss over the module's parameters, with derivatives by `torch.autograd`.

    Where PyTorch has no second derivative of an operation, products come from differences of the gradient.

    **Arguments:**
    - `module`: a `torch.nn.Module`. It is not changed.
    - `loss`: `loss(module)` returns a scalar tensor. It finds the parameters of the point in the module.
    - `declared`: `lower_bound` and `symmetry`, as for `Oracles`.

    **Returns:** the problem, and as its start the parameters that require a gradient, arrays by name.

    **Raises:** `InputError` for a module without such parameters, and for a random loss, as dropout makes it.
    """
    torch_problem = TorchProblem(module, loss, adapter=None, **declared)
    return torch_problem, torch_problem.start


def diagnose(
    loss: Callable[..., Tensor] | None,
    module: Module,
    batches: Iterable[PyTree],
    optimizer: Optimizer | None = None,
    *,
    steps: int | None = None,
    eigenvalues: int = 1,
    seconds: float | None = None,
    progress: bool | str = "auto",
    **options: Any,
) -> Diagnosis:
    """Call `fallline.diagnose`, which describes the arguments, but accept only a PyTorch module as the model."""
    torch_model.trainable_parameters(module, "module")  # raises an error for any other model
    return diagnose_any(
        loss,
        module,
        batches,
        optimizer,
        steps=steps,
        eigenvalues=eigenvalues,
        seconds=seconds,
        progress=progress,
        **options,
    )


def assign(module: Module, x: Mapping[str, npt.ArrayLike]) -> None:
    """Write a point, such as `solution.x`, into the module's parameters.

    **Raises:** `InputError` where names or shapes are not those of the module.
    """
    parameters = torch_model.trainable_parameters(module, "module")
    shapes = {name: tuple(parameter.shape) for name, parameter in parameters.items()}
    has_same_shapes = isinstance(x, Mapping) and {name: np.shape(array) for name, array in x.items()} == shapes
    if not has_same_shapes:
        raise InputError(
            "x", got=type(x).__name__, expected=f"arrays by name, as `problem` returns them: {', '.join(shapes)}"
        )
    torch_model.assign_parameters(module, x)


def keep_pruned(optimizer: Optimizer, pruned: PrunedModel | Pruned) -> RemovableHandle:
    """Set the pruned weights back to 0 after each step of an optimizer, so that a pruned module can train on.

    A warning is issued if a pruned layer has an adapter such as LoRA. Merging that adapter into the layer would make
    the pruned weights nonzero again.

    **Arguments:**
    - `optimizer`: any `torch.optim.Optimizer` of the pruned module.
    - `pruned`: the result of `networks.prune` or `descent.m_fac_prune` for a module. Its type is `PrunedModel` or
      `Pruned`, respectively.

    **Returns:** the handle of a hook on the optimizer. Call `handle.remove()` to let the weights change again.

    **Raises:** `InputError` for arguments of other types, or if the optimizer holds the parameters of the original
    module instead of the pruned module.
    """
    module = _pruned_module(pruned)
    parameters = _optimized_parameters(optimizer, module)

    # A mask is True for the weights that are kept. PEFT's adapters insert "base_layer" into the names, so drop it.
    masks = {_without_base_layer(name): np.asarray(mask) for name, mask in pruned.mask.items()}
    masks_with_zeros = {name: mask for name, mask in masks.items() if not mask.all()}
    _warn_of_dense_adapters(module, masks_with_zeros.keys())

    pruned_entries: list[tuple[Tensor, Tensor]] = []
    for name, parameter in parameters.items():
        mask = masks_with_zeros.get(_without_base_layer(name))
        if mask is not None:
            is_pruned = as_tensor(~mask).to(parameter.device)
            pruned_entries.append((parameter, is_pruned))

    def restore_zeros(*_: object) -> None:
        """Set the pruned weights to 0 in place. The mask follows a parameter that has moved to another device."""
        for parameter, is_pruned in pruned_entries:
            parameter.detach().masked_fill_(is_pruned.to(parameter.device), 0)

    return optimizer.register_step_post_hook(restore_zeros)


def _pruned_module(pruned: PrunedModel | Pruned) -> Module:
    """Return the PyTorch module in the result of a pruning, or raise `InputError` if there is none."""
    for attribute in ("model", "params"):  # as `prune` and `m_fac_prune` call it
        if is_torch_module(getattr(pruned, attribute, None)):
            return getattr(pruned, attribute)
    raise InputError(
        "pruned", got=type(pruned).__name__, expected="the result of `prune` or `m_fac_prune` for a module"
    )


def _optimized_parameters(optimizer: Optimizer, module: Module) -> dict[str, Tensor]:
    """Return those parameters of a pruned module that the optimizer updates, or raise `InputError` if none."""
    groups = getattr(optimizer, "param_groups", ())
    optimized_ids = {id(parameter) for group in groups for parameter in group["params"]}
    parameters = {name: parameter for name, parameter in module.named_parameters() if id(parameter) in optimized_ids}
    if not parameters:
        expected = "an optimizer of the pruned module, which is a copy of the original"
        raise InputError("optimizer", got=f"{type(optimizer).__name__} of other parameters", expected=expected)
    return dict(parameters)


def _without_base_layer(name: str) -> str:
    """Return the name that a parameter has without adapters. PEFT moves a layer that gets them into `base_layer`."""
    return name.replace(".base_layer.", ".")


def _warn_of_dense_adapters(module: Module, sparse_names: Collection[str]) -> None:
    """Warn if a layer has adapters, such as LoRA, although its weight is among the sparse parameters."""
    adapted_layers = [name for name, layer in module.named_modules() if hasattr(layer, "base_layer")]
    sparse_layers = [name for name in adapted_layers if f"{name}.weight" in sparse_names]
    if sparse_layers:
        warn_user(
            f"the adapters of {join_first_names(sparse_layers, _MAX_NAMES_SHOWN)} are dense, so merging them will "
            "fill the zeros. Tune first and prune afterward, train the weights themselves, "
            "or prune with pattern='units'"
        )
