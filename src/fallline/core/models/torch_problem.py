"""`TorchProblem`: the loss of a PyTorch module as a problem for `minimize` and `certify`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import equinox as eqx
import numpy as np
from jaxtyping import PyTree

from ..errors import InputError
from ..objectives.oracles import Oracles
from ..objectives.problem import DerivativeErrors
from ..results.calls import Calls
from .tensors import Module, Tensor
from .torch_model import TorchModel

__all__ = ["TorchProblem"]

_ERROR_SAFETY_FACTOR = 3  # the error of differences counts as so many times the one that was measured
_REPEATABILITY_TOLERANCE = 1e-4  # relative difference of two evaluations that the order of parallel sums can explain
_MAX_NAMES_SHOWN = 3  # in a message

_Point: TypeAlias = Mapping[str, np.ndarray]


class TorchProblem(Oracles):
    """`loss(module)` as a function of the parameters that require a gradient, which are arrays by name.

    **Raises:** `InputError` for a module without such parameters, for a loss that fails or is no scalar, and for a
    random loss, as dropout makes it.
    """

    model: TorchModel = eqx.field(static=True)

    def __init__(self, module: Module, loss: Callable[[Module], Tensor], **declared: Any):
        """Define the value, gradient and Hessian product of `loss(module)` as functions of the parameters by name.

        `declared` are further keywords of `Oracles`, such as a lower bound. A random loss is refused.
        """
        if not callable(loss):
            raise InputError("loss", got=repr(loss), expected="a function of the module that returns a scalar tensor")

        # The adapter's methods take a flat vector, a batch and a seed. There is no batch here, so it is always None.
        model = TorchModel(module, lambda module, _: loss(module), key=0, argument="module")
        self.model = model

        # A loss that differs between two seeds is random.
        first, second = (model.loss(model.x, None, seed) for seed in (0, 1))
        if not np.allclose(first, second, rtol=_REPEATABILITY_TOLERANCE, atol=0, equal_nan=True):
            expected = "the same value at each call; `module.eval()` turns dropout off"
            raise InputError("loss", got=f"{first:.6g}, then {second:.6g} at the same point", expected=expected)

        # The loop asks for the value right after the gradient at the same point, which has computed it already. So
        # `gradient` leaves the pair (point, value) here, for each thread, and `value` takes it once.
        last_gradient = threading.local()

        def value(x: _Point) -> np.ndarray:
            """Return the loss at a point."""
            flat = _flatten(model, x)
            cached_point, cached_value = vars(last_gradient).pop("pair", (None, None))
            is_cached = cached_point is not None and np.array_equal(flat, cached_point)
            return np.asarray(cached_value if is_cached else model.loss(flat, None, 0), model.dtype)

        def gradient(x: _Point) -> dict[str, np.ndarray]:
            """Return the gradient of the loss at a point, as arrays by name."""
            flat = _flatten(model, x)
            loss_value, flat_gradient = model.gradient(flat, None, 0)
            last_gradient.pair = flat, loss_value
            return model.split_by_name(flat_gradient)

        def hvp(x: _Point, v: _Point) -> dict[str, np.ndarray]:
            """Return the product of the Hessian at `x` with `v`, as arrays by name."""
            return model.split_by_name(model.product(_flatten(model, x), _flatten(model, v), None, 0))

        # Messages then name the user's loss.
        value.__name__ = getattr(loss, "__name__", "loss")
        super().__init__(value, gradient, hvp, **declared)

    @property
    def start(self) -> dict[str, np.ndarray]:
        """The module's parameters as they were when the problem was made."""
        return self.model.split_by_name(self.model.x)

    def flatten_point(self, x: PyTree) -> np.ndarray:
        """Return a point as a vector of `model`.

        **Raises:** `InputError` where names or shapes are not those of the module.
        """
        shapes = {layer.name: layer.shape for layer in self.model.layers}
        if not isinstance(x, Mapping) or {name: np.shape(a) for name, a in x.items()} != shapes:
            names = ", ".join(list(shapes)[:_MAX_NAMES_SHOWN])
            if len(shapes) > _MAX_NAMES_SHOWN:
                names += ", …"
            raise InputError(
                "x", got=type(x).__name__, expected=f"arrays by name, in the shapes of the parameters: {names}"
            )

        # The arrays of the initial point are views of one vector already, which saves a copy.
        views = self.start.items()
        is_start = all(getattr(x[name], "__array_interface__", None) == a.__array_interface__ for name, a in views)
        return self.model.x if is_start else _flatten(self.model, x)

    def check(self, x: PyTree) -> None:
        """Check a point's shapes. Autograd is not compared with differences, which in low precision show rounding."""
        self.flatten_point(x)

    def errors(self, x: PyTree) -> DerivativeErrors:
        """Estimate the error of Hessian–vector products at `x`, and return it with the oracle calls that this took.

        Products from autograd count as exact. Those from finite differences are judged by their defect of linearity,
        ‖Hu + Hv − H(u + v)‖ for random u and v of about norm 1, times a safety factor. The gradient has no error.
        """
        model = self.model
        flat = self.flatten_point(x)
        generator = np.random.default_rng(0)
        u = generator.standard_normal(model.size, np.float32) / model.size**0.5
        defect = model.product(flat, u, None, 0)  # the first product also sets `model.has_exact_hvp`
        if model.has_exact_hvp:
            return DerivativeErrors(calls=Calls(hvp=1))

        # The vectors are updated in place, since each is as large as the model.
        v = generator.standard_normal(model.size, np.float32) / model.size**0.5
        u += v
        defect += model.product(flat, v, None, 0)
        del v
        defect -= model.product(flat, u, None, 0)
        return DerivativeErrors(0.0, _ERROR_SAFETY_FACTOR * float(np.linalg.norm(defect)), Calls(hvp=3))


def _flatten(model: TorchModel, x: _Point) -> np.ndarray:
    return np.concatenate([np.ravel(x[layer.name]) for layer in model.layers], dtype=model.dtype)
