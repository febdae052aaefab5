"""A PyTorch module in training, as `diagnose` sees it. `fallline.compat.torch.diagnose` is the way in."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..core import trees
from ..core.errors import InputError, in_one_line
from ..diagnosis.optimizer_response import Response
from ..diagnosis.training import Layer, Run, Training, read_batches

__all__ = ["TorchTraining", "as_array", "functional_loss"]

_EXPECTED = "a function of the module and a batch that returns a scalar tensor"

Point = Mapping[str, Any]


class TorchTraining(Training):
    """The same as `Training`, computed by PyTorch: points are dictionaries of arrays by the parameters' names.

    Each batch has random numbers of its own, so that dropout draws the same at each call.
    """

    def __init__(self, torch: Any, loss: Callable[..., Any], module: Any, batches: Any, optimizer: Any):
        self._torch, self._optimizer = torch, optimizer
        self._module = copy.deepcopy(module)  # the user's own stays as it is
        self._places = {name: p for name, p in sorted(self._module.named_parameters()) if p.requires_grad}
        self.x = {name: self._array(p).copy() for name, p in self._places.items()}
        self.batches = read_batches(batches)
        self.size, self.dtype = trees.flat_size(self.x), trees.real_dtype(self.x)
        self.layers, at = [], 0
        for name, array in self.x.items():
            self.layers.append(Layer(name, slice(at, at + array.size), array.shape, 0))
            at += array.size
        call = functional_loss(torch, self._module, loss)

        def objective(parameters: Mapping[str, Any], i: int) -> Any:
            with torch.random.fork_rng():
                torch.manual_seed(i)
                return call(parameters, jax.tree.map(torch.as_tensor, self.batches[i]))

        self._objective = objective
        try:
            found = objective(self._tensors(self.x), 0)
        except Exception as error:
            raise InputError("loss", f"a function that fails with {in_one_line(error)}", _EXPECTED) from error
        if not torch.is_tensor(found) or found.shape:
            got = f"a tensor of shape {tuple(found.shape)}" if torch.is_tensor(found) else type(found).__name__
            raise InputError("loss", got, "a scalar tensor, the mean over the batch")
        self.run = Run(self.x, None if optimizer is None else self._own_state(module, optimizer))

    def _array(self, tensor: Any) -> np.ndarray:
        return as_array(self._torch, tensor)

    def _tensors(self, x: Point) -> dict[str, Any]:
        # A copy, since PyTorch cannot use the read-only memory of JAX.
        return {
            name: self._torch.as_tensor(np.array(x[name]), dtype=p.dtype, device=p.device)
            for name, p in self._places.items()
        }

    def _flat(self, tensors: Mapping[str, Any]) -> Float[Array, " n"]:
        return trees.flatten({name: self._array(tensor) for name, tensor in tensors.items()})

    def loss(self, x: Point, i: int) -> Array:
        with self._torch.no_grad():
            return jnp.asarray(self._array(self._objective(self._tensors(x), i)))

    def gradient(self, x: Point, i: int) -> tuple[Array, Float[Array, " n"]]:
        slopes, value = self._torch.func.grad_and_value(lambda p: self._objective(p, i))(self._tensors(x))
        return jnp.asarray(self._array(value)), self._flat(slopes)

    def product(self, x: Point, v: Float[Array, " n"], i: int) -> Float[Array, " n"]:
        slope = self._torch.func.grad(lambda p: self._objective(p, i))
        with self._torch.nn.attention.sdpa_kernel(self._torch.nn.attention.SDPBackend.MATH):
            along = self._tensors(trees.unflatten(v, self.x))
            # Backward twice, since recurrent layers have no forward derivative.
            return self._flat(self._torch.func.vjp(slope, self._tensors(x))[1](along)[0])

    # ---- the optimizer -----------------------------------------------------------------------------

    def _own_state(self, module: Any, optimizer: Any) -> Any:
        """The optimizer's state for the parameters by name: each group's options, and what is kept for each of them."""
        closure = inspect.signature(optimizer.step).parameters.get("closure")
        if closure is not None and closure.default is closure.empty:
            raise InputError("optimizer", type(optimizer).__name__, "one whose steps need only gradients, no closure")
        names = {id(p): name for name, p in module.named_parameters()}
        groups = [
            {
                **{k: v for k, v in group.items() if k != "params"},
                "names": [names.get(id(p)) for p in group["params"] if p.requires_grad],
            }
            for group in optimizer.param_groups
        ]
        if {name for group in groups for name in group["names"]} != set(self._places):
            raise InputError("optimizer", "one of other parameters", "the optimizer of this module's parameters")
        kept = {names[id(p)]: copy.deepcopy(state) for p, state in optimizer.state.items() if p.requires_grad}
        return groups, kept

    def follow(self, run: Run, gradient: Float[Array, " n"], scale: float = 1, decays: bool = True) -> Run:
        groups, kept = run.state
        slopes, places = self._tensors(trees.unflatten(gradient, self.x)), self._tensors(run.x)
        parameters = {name: self._torch.nn.Parameter(tensor) for name, tensor in places.items()}
        for name, parameter in parameters.items():
            parameter.grad = slopes[name]
        options = []
        for group in groups:
            changed = {k: v for k, v in group.items() if k != "names"}
            changed["lr"] = changed["lr"] * float(scale)
            if not decays and "weight_decay" in changed:
                changed["weight_decay"] = 0.0
            options.append({**changed, "params": [parameters[name] for name in group["names"]]})
        optimizer = type(self._optimizer)(options)
        for name, state in copy.deepcopy(kept).items():
            optimizer.state[parameters[name]] = state
        optimizer.step()
        after = {name: optimizer.state[parameter] for name, parameter in parameters.items()}
        return Run({name: self._array(p) for name, p in parameters.items()}, (groups, after))

    def begun(self, x: Point) -> Run:
        return Run(x, (self.run.state[0], {}))

    def kinks(self, i: int) -> int | None:
        return None  # PyTorch's operations cannot be read

    @property
    def is_fresh(self) -> bool:
        return self._optimizer is not None and not self.run.state[1]

    def response(self) -> Response | None:
        """From the formulas of SGD, Adam and RMSProp, with their present averages; other optimizers have none."""
        if self._optimizer is None:
            return None
        kind, (groups, kept) = type(self._optimizer).__name__, self.run.state
        rates, memory, nesterov = {}, 0.0, False
        for group in groups:
            for name in group["names"]:
                rates[name], memory = self._rate(kind, group, kept.get(name, {}), self.x[name])
            nesterov = group.get("nesterov", False)
        flat = trees.flatten(rates)
        following = memory**2 / (1 + memory) if nesterov else memory
        flat = flat * (1 + memory) if nesterov else flat
        alternating, total = 1 - following / (1 + memory), 1 + following / (1 - memory)
        return Response(flat, jnp.asarray(alternating), jnp.asarray(total), jnp.asarray(bool(jnp.any(flat > 0))))

    def _rate(self, kind: str, group: Any, state: Any, like: np.ndarray) -> tuple[np.ndarray, float]:
        """R for each entry of a parameter, and the memory of its momentum."""
        lr, nothing = float(group["lr"]), np.zeros_like(like)
        if kind == "SGD":
            return np.full_like(like, lr * (1 - group["dampening"] * bool(group["momentum"]))), float(group["momentum"])
        if kind in ("Adam", "AdamW") and "exp_avg_sq" in state:
            (b1, b2), step = map(float, group["betas"]), float(state["step"])
            roots = np.sqrt(self._array(state["exp_avg_sq"]) / (1 - b2**step)) + group["eps"]
            return lr * (1 - b1) / (1 - b1**step) / roots, b1
        if kind == "RMSprop" and "square_avg" in state and not group["centered"]:
            return lr / (np.sqrt(self._array(state["square_avg"])) + group["eps"]), float(group["momentum"])
        return nothing, 0.0


def as_array(torch: Any, tensor: Any) -> np.ndarray:
    """A tensor as a NumPy array of at least 32 bits."""
    return tensor.detach().to("cpu", torch.promote_types(tensor.dtype, torch.float32)).numpy()


def functional_loss(torch: Any, module: Any, loss: Callable[..., Any]) -> Callable[..., Any]:
    """`loss(module, *arguments)` as a function of the module's parameters by name, and of the arguments."""

    class Loss(torch.nn.Module):
        """The loss as a module, whose parameters `functional_call` can replace for the time of a call."""

        def __init__(self) -> None:
            super().__init__()
            self.module = module

        def forward(self, *arguments: Any) -> Any:
            return loss(self.module, *arguments)

    whole = Loss()

    def call(parameters: Mapping[str, Any], *arguments: Any) -> Any:
        buffers = {name: buffer.clone() for name, buffer in module.named_buffers()}  # batch normalization changes them
        inside = {f"module.{name}": tensor for name, tensor in {**buffers, **parameters}.items()}
        return torch.func.functional_call(whole, inside, arguments)

    return call
