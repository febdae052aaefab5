"""PyTorch: a module and its loss as a problem.

```python
import fallline as fl
import fallline.compat.torch as ft

problem, x0 = ft.problem(module, lambda module: loss(module(inputs), targets))
certificate = fl.certify(problem, x0)  # what kind of point did training stop at?
ft.assign(module, fl.escape(certificate))  # write another point into the module
print(ft.diagnose(loss, module, loader, optimizer))  # or: what holds back the training?
```

PyTorch is needed at the first call only: `pip install torch`.
"""

from __future__ import annotations

import importlib
import threading
import warnings
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from ..core.errors import InputError
from ..core.oracles import Oracles
from ..diagnosis.diagnose import Diagnosis, examine
from .torch_training import TorchTraining, as_array, functional_loss

__all__ = ["assign", "diagnose", "problem"]


def problem(module: Any, loss: Callable[[Any], Any], **declared: Any) -> tuple[Oracles, dict[str, np.ndarray]]:
    """The loss as a function of the module's parameters, with derivatives by `torch.func`.

    Where PyTorch has no second derivative of an operation, products come from differences of the gradient.

    **Arguments:**
    - `module`: a `torch.nn.Module` on any device. It is neither copied nor changed.
    - `loss`: `loss(module)` returns a scalar tensor. It finds the parameters of the point in the module.
    - `declared`: `lower_bound` and `symmetry`, as for `Oracles`.

    **Returns:** the problem, and as its start the parameters that require a gradient, arrays by name.

    **Raises:** `InputError` for a module without such parameters, and for a random loss, as dropout makes it.
    """
    torch = _torch()
    places = _parameters(torch, module)
    if not callable(loss):
        raise InputError("loss", repr(loss), "a function of the module that returns a scalar tensor")

    objective, last = functional_loss(torch, module, loss), threading.local()

    def tensors(x: Mapping[str, np.ndarray]) -> dict[str, Any]:
        return {name: torch.as_tensor(x[name], dtype=p.dtype, device=p.device) for name, p in places.items()}

    def value(x: dict[str, np.ndarray]) -> np.ndarray:
        known = getattr(last, "x", None)
        if known is not None and all(np.array_equal(x[name], known[name]) for name in known):
            return last.value
        with torch.no_grad():
            return as_array(torch, objective(tensors(x)))

    def gradient(x: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        slopes, found = torch.func.grad_and_value(objective)(tensors(x))
        last.x, last.value = x, as_array(torch, found)  # the loop asks for the value at the same point next
        return {name: as_array(torch, slope) for name, slope in slopes.items()}

    def hvp(x: dict[str, np.ndarray], v: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
        with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):  # the others have no such derivative
            products = torch.func.jvp(torch.func.grad(objective), (tensors(x),), (tensors(v),))[1]
        return {name: as_array(torch, product) for name, product in products.items()}

    x0 = {name: as_array(torch, parameter).copy() for name, parameter in places.items()}
    once, again = value(x0), value(x0)
    if once.shape:
        raise InputError("loss", f"a tensor of shape {once.shape}", "a scalar tensor, such as its mean")
    if not np.allclose(once, again, rtol=1e-4, equal_nan=True):
        expected = "the same value at each call; `module.eval()` turns dropout off"
        raise InputError("loss", f"{once:.6g}, then {again:.6g} at the same point", expected)
    value.__name__ = getattr(loss, "__name__", "loss")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch's own code is deprecated; the loss itself was called above
            hvp(x0, x0)
    except NotImplementedError:  # in recurrent layers, for example
        return Oracles(value, gradient, **declared), x0
    return Oracles(value, gradient, hvp, **declared), x0


def diagnose(
    loss: Callable[..., Any],
    module: Any,
    batches: Any,
    optimizer: Any = None,
    *,
    steps: int = 50,
    eigenvalues: int = 1,
    seconds: float | None = None,
    progress: bool | str = "auto",
) -> Diagnosis:
    """`fallline.diagnose` for a PyTorch module: what holds back its training. Nothing that is passed is changed.

    **Arguments:** `loss` — `loss(module, batch)` returns a scalar tensor, the mean over the batch; `batches` — a
    `DataLoader`, or a sequence of batches; `optimizer` — that of the training, with its present state. For SGD, Adam,
    AdamW and RMSprop its learning rate is compared with the largest stable one. The others are as for
    `fallline.diagnose`.

    **Raises:** `InputError` as `fallline.diagnose` does.
    """
    torch = _torch()
    _parameters(torch, module)
    if not callable(loss):
        raise InputError("loss", repr(loss), "a function of the module and a batch that returns a scalar tensor")
    if optimizer is not None and not isinstance(optimizer, torch.optim.Optimizer):
        raise InputError("optimizer", type(optimizer).__name__, "a torch.optim.Optimizer, or None")
    return examine(TorchTraining(torch, loss, module, batches, optimizer), steps, eigenvalues, seconds, progress)


def assign(module: Any, x: Mapping[str, Any]) -> None:
    """Write a point, such as `solution.x`, into the module's parameters.

    **Raises:** `InputError` where names or shapes are not those of the module.
    """
    torch = _torch()
    places = _parameters(torch, module)
    shapes = {name: tuple(p.shape) for name, p in places.items()}
    if not isinstance(x, Mapping) or {name: np.shape(a) for name, a in x.items()} != shapes:
        raise InputError("x", type(x).__name__, f"arrays by name, as `problem` returns them: {', '.join(shapes)}")
    with torch.no_grad():
        for name, parameter in places.items():
            parameter.copy_(torch.as_tensor(np.array(x[name])))


def _torch() -> Any:
    try:
        return importlib.import_module("torch")
    except ImportError as error:
        raise ImportError("fallline.compat.torch needs PyTorch: pip install torch") from error


def _parameters(torch: Any, module: Any) -> dict[str, Any]:
    """The parameters that require a gradient, by name."""
    if not isinstance(module, torch.nn.Module):
        raise InputError("module", type(module).__name__, "a torch.nn.Module")
    found = {name: p for name, p in module.named_parameters() if p.requires_grad}
    if not found:
        raise InputError("module", type(module).__name__, "a module with parameters that require a gradient")
    return found
