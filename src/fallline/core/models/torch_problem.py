"""`TorchProblem`: the loss of a PyTorch module as a problem for `minimize` and `certify`."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from ..compilation.compiling import jit_run_once
from ..errors import InputError
from ..objectives._tensor_meaning import needs_tensors
from ..objectives.oracles import Oracles
from ..objectives.problem import DerivativeErrors, Objective
from ..objectives.trial_errors import evaluate_trial
from ..results.calls import Calls
from ..tracing._derivative_work import DerivativeWork
from ._torch_ties import find_ties
from .tensors import Module, Tensor, import_torch
from .torch_model import TorchModel, Wrapper
from .torch_translation import check_translation, translate_loss

__all__ = ["TorchProblem"]

_ERROR_SAFETY_FACTOR = 3  # the error of differences counts as so many times the one that was measured
REPEATABILITY_TOLERANCE = 1e-4  # relative difference of two evaluations that the order of parallel sums can explain
_ENTRIES_PER_SAVED_TENSOR = 5000  # PyTorch takes as long to start an operation and its backward pass
_ENTRIES_PER_CALL = 100_000  # as long as it takes to put a point into the module, and to restore that
_NUM_COMPARED_POINTS = 4  # of a loss and its translation
_MAX_NAMES_SHOWN = 3  # in a message

type _Point = Mapping[str, np.ndarray]


class _ThreadCache(threading.local):
    """The attributes of each thread. A copy for another process is empty."""

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return _ThreadCache, ()


class TorchProblem(Oracles):
    """`loss(module)` as a function of the parameters that require a gradient, which are arrays by name.

    **Raises:** `InputError` for a module without such parameters, for a loss that fails or is no scalar, and for a
    random loss, as dropout makes it.
    """

    model: TorchModel = eqx.field(static=True)
    _structure: PyTree = eqx.field(static=True, default=None)

    def __init__(
        self,
        module: Module,
        loss: Callable[[Module], Tensor],
        structure: PyTree = None,
        *,
        adapter: TorchModel | None = None,
        **declared: Any,
    ):
        """Define the value, gradient and Hessian product of `loss(module)` as functions of the parameters by name.

        `declared` holds known properties of the loss, such as a lower bound, and is passed to the base class. With the
        `structure` of a pytree, a point is such a tree, whose leaves are the parameters in their order. A subclass may
        bring the `adapter` that computes the loss, and then checks that itself.
        """
        if not callable(loss):
            raise InputError("loss", got=repr(loss), expected="a function of the module that returns a scalar tensor")

        # `TorchModel` passes a batch to its loss, and this loss needs none.
        model = adapter or TorchModel(module, lambda module, _: loss(module), key=0, argument="module")
        model.uses_full_precision = True  # as the bounds on the rounding errors of a certificate assume
        model.ties = find_ties(list(model.parameters.values()))
        self.model = model
        self._structure = structure
        if adapter is None:
            refuse_random_loss(model)

        # Computing a gradient also gives the loss, which a solver usually asks for next. Each thread caches that loss.
        last_gradient = _ThreadCache()

        def flatten(x: PyTree) -> np.ndarray:
            return _flatten(model, _name_leaves(model, structure, x))

        def value(x: _Point) -> np.ndarray:
            flat = flatten(x)
            cached_loss = _pop_cached_loss(last_gradient, flat)
            loss_value = model.loss(flat, batch=None, seed=0) if cached_loss is None else cached_loss
            return np.asarray(loss_value, model.dtype)

        def gradient(x: _Point) -> dict[str, np.ndarray]:
            flat = flatten(x)
            loss_value, flat_gradient = model.gradient(flat, batch=None, seed=0)
            last_gradient.point_and_loss = flat, loss_value
            return _unflatten(model, structure, flat_gradient)

        def hvp(x: _Point, v: _Point) -> dict[str, np.ndarray]:
            product = model.product(flatten(x), flatten(v), batch=None, seed=0)
            return _unflatten(model, structure, product)

        # Error messages show this name, so use the name of the user's loss.
        value.__name__ = getattr(loss, "__name__", "loss")

        def undefined_vector() -> PyTree:
            return _unflatten(model, structure, np.full(model.size, np.nan, model.dtype))

        def is_start(x: _Point) -> bool:
            return np.array_equal(flatten(x), model.x)

        super().__init__(
            _extend_domain(value, lambda: np.asarray(np.nan, model.dtype), is_start),
            _extend_domain(gradient, undefined_vector, is_start),
            _extend_domain(hvp, undefined_vector, is_start),
            **declared,
        )

    @property
    def start(self) -> dict[str, np.ndarray]:
        """The module's parameters as they were when the problem was made."""
        return self.unflatten_point(self.model.x)

    def in_float64(self, widen: Wrapper) -> TorchProblem:
        """Return the problem of the model's `in_float64`."""
        wide = self.model.in_float64(widen)
        return TorchProblem(
            wide.module, wide.loss_function, self._structure, adapter=wide, lower_bound=self.lower_bound
        )

    def unflatten_point(self, vector: np.ndarray) -> PyTree:
        """Split a vector in the order of the module's parameters into a point."""
        return _unflatten(self.model, self._structure, vector)

    def to_user_point(self, module: Module) -> PyTree:
        """Return what the user's functions get while the model evaluates them: its module, or the tensors in that."""
        return module if self._structure is None else self._structure.unflatten(module)

    def is_in_pytorch(self, constraint: Callable[[PyTree], PyTree]) -> bool:
        """Tell whether a constraint must get the module or the tensors, and not the arrays of a point."""
        model = self.model.narrow or self.model
        with model.using_parameters(model.x):
            return needs_tensors(constraint, self.to_user_point(model.module))

    def translated(self) -> Objective:
        """Return the loss in the operations of JAX, for a method that must see its kinks."""
        if self.model.ties is not None:
            raise InputError("x0", got="parameters that share memory", expected="one Parameter for each tied weight")

        def loss(x: PyTree) -> jax.Array:
            model = self.model
            parameters = _name_leaves(model, self._structure, x)
            with model.using_parameters(model.x):
                return translate_loss(lambda module: model.loss_function(module, None), model.module, parameters)

        # The comparison includes points beside the start, where a value that was taken for a constant has changed.
        start = self.model.x
        noise = np.random.default_rng(0).standard_normal((_NUM_COMPARED_POINTS - 1, start.size))
        points = np.vstack([start, start + 0.1 * (np.abs(start).mean() or 1.0) * noise]).astype(start.dtype)
        with jax.ensure_compile_time_eval():
            translation = jit_run_once(loss)
            translated = [translation(self.unflatten_point(point)) for point in points]
        expected = [self.model.loss(point, None, seed=0) for point in points]
        check_translation("loss", np.array([translated]), np.array([expected]), float(np.finfo(start.dtype).eps))
        return Objective(loss)

    def estimate_work(self) -> DerivativeWork:
        """Estimate the work of the loss from the tensors that autograd saves. It counts as a network."""
        work = self.estimate_batch_work(None)
        return DerivativeWork(work, work, multiplies_matrices=True)

    def estimate_batch_work(self, batch: PyTree) -> int:
        """Estimate the work of the loss of one batch, in array entries."""
        sizes = [self.model.size]

        def count(tensor: Tensor) -> Tensor:
            sizes.append(tensor.numel())
            return tensor.detach()

        # A loss with the transformations of `torch.func` refuses the hooks. Only its parameters are counted then.
        with (
            contextlib.suppress(InputError),
            import_torch().autograd.graph.saved_tensors_hooks(count, lambda saved: saved),
        ):
            self.model.loss(self.model.x, batch, seed=0)
        return _ENTRIES_PER_CALL + sum(sizes) + _ENTRIES_PER_SAVED_TENSOR * len(sizes)

    def flatten_point(self, x: PyTree) -> np.ndarray:
        """Concatenate a dictionary of parameter arrays into one flat vector, in the order of the module's parameters.

        **Raises:** `InputError` if the names or the shapes differ from those of the module's parameters.
        """
        x = _name_leaves(self.model, self._structure, x)
        expected_shapes = {parameter.name: parameter.shape for parameter in self.model.layers}
        if not isinstance(x, Mapping) or {name: np.shape(array) for name, array in x.items()} != expected_shapes:
            names = ", ".join(list(expected_shapes)[:_MAX_NAMES_SHOWN])
            if len(expected_shapes) > _MAX_NAMES_SHOWN:
                names += ", …"
            raise InputError(
                "x", got=type(x).__name__, expected=f"arrays by name, in the shapes of the parameters: {names}"
            )

        # The arrays of the starting point are views of one flat vector already, so they need no copy.
        is_start = all(
            _is_same_view(x[name], start_array) for name, start_array in self.model.split_by_name(self.model.x).items()
        )
        if is_start:
            flat_start = self.model.x
            return flat_start
        return _flatten(self.model, x)

    def check(self, x: PyTree) -> None:
        """Check a point's shapes. Autograd is not compared with differences, which in low precision show rounding."""
        self.flatten_point(x)

    def errors(self, x: PyTree) -> DerivativeErrors:
        """Estimate the error of Hessian–vector products at `x`, and return it with the oracle calls that this took.

        Products from autograd count as exact. Products from finite differences are judged by their defect of linearity,
        ‖Hu + Hv − H(u + v)‖ for random u and v of about norm 1, times a safety factor. The gradient has no error.
        """
        model = self.model
        flat_x = self.flatten_point(x)
        generator = np.random.default_rng(0)

        def draw_direction() -> np.ndarray:
            return generator.standard_normal(model.size, np.float32) / model.size**0.5

        def multiply(direction: np.ndarray) -> np.ndarray:
            return model.product(flat_x, direction, batch=None, seed=0)

        # Whether autograd can differentiate twice is known only after the model has tried one product.
        u = draw_direction()
        hessian_u = multiply(u)
        if model.has_exact_hvp:
            return DerivativeErrors(calls=Calls(hvp=1))

        # Each vector is as large as the model, so the sums reuse the memory of their first terms.
        v = draw_direction()
        u_plus_v = np.add(u, v, out=u)
        sum_of_products = np.add(hessian_u, multiply(v), out=hessian_u)
        del v
        defect = np.subtract(sum_of_products, multiply(u_plus_v), out=sum_of_products)

        product_error = _ERROR_SAFETY_FACTOR * float(np.linalg.norm(defect))
        return DerivativeErrors(gradient=0.0, hvp=product_error, calls=Calls(hvp=3))


def _flatten(model: TorchModel, x: _Point) -> np.ndarray:
    return np.concatenate([np.ravel(x[layer.name]) for layer in model.layers], dtype=model.dtype)


def _extend_domain(
    function: Callable[..., PyTree], undefined: Callable[[], PyTree], is_start: Callable[[PyTree], bool]
) -> Callable[..., PyTree]:
    """Return `undefined()` for a trial point at which the loss raises a numerical error, so that solvers step back."""

    @functools.wraps(function)
    def extended(x: PyTree, *directions: PyTree) -> PyTree:
        return evaluate_trial(lambda: function(x, *directions), undefined, lambda: is_start(x))

    return extended


def _name_leaves(model: TorchModel, structure: PyTree, x: PyTree) -> _Point:
    return x if structure is None else dict(zip(model.parameters, jax.tree.leaves(x), strict=True))


def _unflatten(model: TorchModel, structure: PyTree, vector: np.ndarray) -> PyTree:
    arrays = model.split_by_name(vector)
    return arrays if structure is None else structure.unflatten(arrays.values())


def refuse_random_loss(model: TorchModel) -> None:
    """Raise `InputError` if the loss at the model's current parameters differs between two random seeds.

    If it is exactly the same, the model is marked as deterministic.
    """
    first = model.loss(model.x, batch=None, seed=0)
    second = model.loss(model.x, batch=None, seed=1)
    if not np.allclose(first, second, rtol=REPEATABILITY_TOLERANCE, atol=0, equal_nan=True):
        expected = "the same value at each call; `module.eval()` turns dropout off"
        raise InputError("loss", got=f"{first:.6g}, then {second:.6g} at the same point", expected=expected)
    model.is_deterministic = first == second


def _pop_cached_loss(cache: threading.local, point: np.ndarray) -> float | None:
    """Empty this thread's cache, and return the cached loss if it belongs to `point`. Otherwise return None."""
    entry = vars(cache).pop("point_and_loss", None)
    if entry is None:
        return None
    cached_point, cached_loss = entry
    return cached_loss if np.array_equal(point, cached_point) else None


def _is_same_view(candidate: object, array: np.ndarray) -> bool:
    """Tell whether `candidate` is an array with the same memory address, shape, strides and dtype as `array`."""
    return getattr(candidate, "__array_interface__", None) == array.__array_interface__
