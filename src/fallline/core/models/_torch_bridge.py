"""The losses F(x) of a PyTorch module as a JAX function of its parameters x, with the derivatives of `TorchModel`.

One primitive computes the derivative DᵏF(x)[v₁, …, vₖ] along k ≥ 0 directions, or with a cotangent u the gradient of
⟨u, DᵏF(x)[v₁, …, vₖ]⟩. Differentiating it adds a direction, and transposing it exchanges a vector with the result. So
all modes of differentiation compose, and each gradient or Hessian–vector product is one call of PyTorch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from jaxtyping import Array, ArrayLike, PyTree

from ..objectives.host_calls import pure_host_callback, recording_callback_error
from ._torch_function import TORCH_CALL_LOCK
from ._torch_gradients import compute_gradients
from .tensors import Module, Tensor, as_array, import_torch, promote_to_float32
from .torch_model import TorchModel


class Bridge:
    """Makes `compute(inputs)`, a tensor that depends on the trainable parameters of `module`, a JAX function of these.

    Each pass runs inside the context `set_mode(inputs)`, and leaves the module as it was. A checkpoint's fingerprint of
    the run covers `identity`.
    """

    def __init__(
        self,
        module: Module,
        compute: Callable[[PyTree], Tensor],
        set_mode: Callable[[PyTree], AbstractContextManager[object]],
        identity: object,
    ):
        self.model = TorchModel(module, lambda _, batch: _weigh(compute(batch[0]), batch[1]), argument="x0")
        self._compute = compute
        self._set_mode = set_mode
        self.__wrapped__ = identity

        # JAX asks for a value and for its gradient in separate calls, which share one forward pass.
        self._last_arguments: list[PyTree] = []
        self._last_losses: Tensor = None

    def __call__(self, parameters: Sequence[ArrayLike], inputs: PyTree, seed: ArrayLike, size: int) -> Array:
        """Return the `size` losses for parameters in the module's order. `inputs` has arrays of at most 32 bits."""
        x = jnp.concatenate([jnp.ravel(array) for array in parameters])
        constants, structure = jax.tree.flatten((inputs, seed))
        return _derivative.bind(*constants, x, request=_Request(self, structure, size))

    def evaluate(
        self,
        x: np.ndarray,
        inputs: PyTree,
        seed: int,
        cotangent: np.ndarray | None = None,
        directions: Sequence[np.ndarray] = (),
        *,
        keeps_graph: bool = False,
    ) -> np.ndarray:
        """Compute the primitive of the module's docstring on the host. `keeps_graph` prepares for a gradient."""
        if cotangent is not None and not all(map(np.any, directions)):
            return np.zeros_like(x)

        arguments = [str(jax.tree.structure(inputs)), seed, *jax.tree.leaves(inputs), x]
        is_same_pass = not directions and all(map(np.array_equal, arguments, self._last_arguments))
        losses = self._last_losses if is_same_pass else None
        self._last_losses = None

        with self._set_mode(inputs):
            if cotangent is not None and len(directions) == 1:
                return self.model.product(x, directions[0], (inputs, cotangent), seed)
            with self.model.using_parameters(x, seed):
                if directions:
                    return self._differentiate_along(directions, inputs, cotangent)
                if losses is None or (cotangent is not None and not losses.requires_grad):
                    with import_torch().set_grad_enabled(keeps_graph or cotangent is not None):
                        losses = self._compute(inputs)
                self._last_arguments = arguments
                self._last_losses = losses if keeps_graph and cotangent is None else losses.detach()
                return as_array(losses) if cotangent is None else self.model.flat_gradient_of(_weigh(losses, cotangent))

    def _differentiate_along(
        self, directions: Sequence[np.ndarray], inputs: PyTree, cotangent: np.ndarray | None
    ) -> np.ndarray:
        """Differentiate ⟨u, F⟩ along each direction, and then by x, or without a cotangent u by u."""
        torch = import_torch()
        parameters = list(self.model.parameters.values())
        with self.model.without_fused_kernels():
            losses = promote_to_float32(self._compute(inputs)).reshape(-1)
        u = torch.ones_like(losses) if cotangent is None else losses.new_tensor(cotangent)
        scalar = losses @ u.requires_grad_()
        for direction in map(self.model.split_into_tensors, directions):
            gradients = torch.autograd.grad(scalar, parameters, create_graph=True, materialize_grads=True)
            scalar = sum((g * v).sum().to(u.device) for g, v in zip(gradients, direction, strict=True))
        return as_array(*compute_gradients(scalar, [u])) if cotangent is None else self.model.flat_gradient_of(scalar)

    def call_back(self, function: Callable[..., PyTree], shapes: PyTree, *arguments: PyTree) -> PyTree:
        """Call a function that uses the module from compiled code, for results with these shapes and dtypes."""
        return pure_host_callback(_Callback(function, self), shapes, *arguments, vmap_method="sequential")


class _Callback:
    """What JAX calls. A checkpoint's fingerprint of the run covers `__wrapped__`."""

    def __init__(self, function: Callable[..., PyTree], bridge: Bridge):
        self._function = function
        self.__wrapped__ = bridge

    def __call__(self, *arguments: PyTree) -> PyTree:
        with TORCH_CALL_LOCK, recording_callback_error():
            # A read-only array is JAX's own memory, which a stored pass would outlive.
            return self._function(*jax.tree.map(lambda array: np.require(array, requirements="W"), arguments))


def _weigh(losses: Tensor, weights: np.ndarray) -> Tensor:
    losses = promote_to_float32(losses).reshape(-1)
    return (losses * losses.new_tensor(weights)).sum()


class _Request(NamedTuple):
    """What the primitive computes. Its operands are the leaves of `structure`, x, u if `has_cotangent`, and the vᵢ."""

    bridge: Bridge
    structure: PyTree  # of the pair (inputs, seed)
    size: int
    has_cotangent: bool = False
    keeps_graph: bool = False

    @property
    def x_index(self) -> int:
        return self.structure.num_leaves


def _describe_result(*operands: Array, request: _Request) -> jax.core.ShapedArray:
    x = operands[request.x_index]
    return jax.core.ShapedArray(x.shape if request.has_cotangent else (request.size,), x.dtype)


def _call_pytorch(*operands: Array, request: _Request) -> Array:
    """Evaluate the primitive. Vectors cross as their bits, since the callback's thread may not know of 64-bit mode."""
    result = _describe_result(*operands, request=request)

    def evaluate(constants: list[np.ndarray], bits: list[np.ndarray]) -> np.ndarray:
        inputs, seed = request.structure.unflatten(constants)
        x, *vectors = (array.view(result.dtype) for array in bits)
        cotangent = vectors.pop(0) if request.has_cotangent else None
        answer = request.bridge.evaluate(x, inputs, int(seed), cotangent, vectors, keeps_graph=request.keeps_graph)
        return np.ravel(answer).astype(result.dtype, copy=False).view(np.uint32)

    bits = [vector.view(np.uint32) for vector in operands[request.x_index :]]
    shape = jax.ShapeDtypeStruct((result.size * result.dtype.itemsize // 4,), np.uint32)
    return request.bridge.call_back(evaluate, shape, operands[: request.x_index], bits).view(result.dtype)


def _differentiate(operands: Sequence[Array], tangents: Sequence[Array], *, request: _Request) -> tuple[Array, Array]:
    """Apply the product rule: the tangent of x is a further direction, and the result is linear in each vector."""
    value = _derivative.bind(*operands, request=request._replace(keeps_graph=True))
    terms = []
    if not isinstance(tangents[request.x_index], ad.Zero):
        terms.append(_derivative.bind(*operands, tangents[request.x_index], request=request))
    for i in range(request.x_index + 1, len(operands)):
        if not isinstance(tangents[i], ad.Zero):
            terms.append(_derivative.bind(*operands[:i], tangents[i], *operands[i + 1 :], request=request))
    return value, functools.reduce(jnp.add, terms) if terms else jnp.zeros_like(value)


def _transpose(cotangent: Array, *operands: Array, request: _Request) -> list[Array | None]:
    """Exchange the unknown vector with the result. The order of the directions does not matter."""
    unknown = next(i for i, operand in enumerate(operands) if ad.is_undefined_primal(operand))
    known = [*operands[:unknown], *operands[unknown + 1 :]]
    u_index = request.x_index + 1
    known.insert(len(known) if request.has_cotangent else u_index, ad.instantiate_zeros(cotangent))
    is_u_unknown = request.has_cotangent and unknown == u_index
    result = _derivative.bind(*known, request=request._replace(has_cotangent=not is_u_unknown))
    return [result if i == unknown else None for i in range(len(operands))]


def _map_sequentially(operands: Sequence[Array], axes: Sequence[int | None], *, request: _Request) -> tuple[Array, int]:
    def evaluate(slices: dict[int, Array]) -> Array:
        return _derivative.bind(*(slices.get(i, operand) for i, operand in enumerate(operands)), request=request)

    mapped = {i: jnp.moveaxis(operands[i], axis, 0) for i, axis in enumerate(axes) if axis is not None}
    return jax.lax.map(evaluate, mapped), 0


_derivative = Primitive("torch_callback")
_derivative.def_impl(_call_pytorch)
_derivative.def_abstract_eval(_describe_result)
mlir.register_lowering(_derivative, mlir.lower_fun(_call_pytorch, multiple_results=False))
ad.primitive_jvps[_derivative] = _differentiate
ad.primitive_transposes[_derivative] = _transpose
batching.primitive_batchers[_derivative] = _map_sequentially
