"""Any function of tensors as one primitive of JAX, with derivatives of all orders and with batches.

Each transformation of the primitive is the same primitive around another function of tensors:

| JAX       | function of tensors                                              |
|-----------|------------------------------------------------------------------|
| tangent   | two nested vector–Jacobian products, which every operation has   |
| transpose | one vector–Jacobian product                                      |
| batch     | `torch.vmap`, or a loop where that fails, as on a recurrent cell |

So a batch of gradients, or of Hessian–vector products, is one call of PyTorch.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from jaxtyping import Array, ArrayLike

from .._warning_filters import recorded_warnings
from ..errors import InputError
from ..objectives.host_calls import pure_host_callback, recording_callback_error
from .tensors import Tensor, as_array, import_torch

__all__ = ["TORCH_CALL_LOCK", "TensorFunction", "call_from_jax"]

# A call changes the module and PyTorch's generator, and XLA or the nodes of one process may make several at once.
TORCH_CALL_LOCK = threading.RLock()

_Array = TypeVar("_Array", Array, np.ndarray)
_Type = jax.ShapeDtypeStruct
_PullBack = Callable[[Sequence[Tensor]], Sequence[Tensor]]


class TensorFunction(Protocol):
    """A pure function from tensors on the CPU to a list of tensors. With `in_vmap` it runs inside `torch.vmap`."""

    def __call__(self, *tensors: Tensor, in_vmap: bool) -> list[Tensor]: ...


def call_from_jax(function: TensorFunction, result_types: Sequence[_Type], *arrays: ArrayLike) -> list[Array]:
    """Call a function of tensors on JAX's arrays or tracers. Its results have these shapes and dtypes."""
    return _primitive.bind(*arrays, function=function, types=tuple(result_types))


# ---- transformed functions of tensors ----------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class _Restricted:
    """A `function` of those of its `num_inputs` arguments that are `varied`, with only its floating results."""

    function: TensorFunction
    num_inputs: int
    varied: tuple[int, ...]

    def linearize(self, inputs: Sequence[Tensor], in_vmap: bool) -> tuple[list[Tensor], _PullBack]:
        """Return the results, and the map from their cotangents to those of the varied arguments."""

        def evaluate(*varied_inputs: Tensor) -> list[Tensor]:
            replacements = dict(zip(self.varied, varied_inputs, strict=True))
            results = self.function(*(replacements.get(i, tensor) for i, tensor in enumerate(inputs)), in_vmap=in_vmap)
            return [result for result in results if result.is_floating_point()]

        return _vjp(evaluate, [inputs[i] for i in self.varied], in_vmap)


@dataclasses.dataclass(frozen=True)
class _Tangent:
    """The map (inputs, tangents v) ↦ J v. It is the transpose of u ↦ Jᵀu, which is linear, at any u."""

    of: _Restricted

    def __call__(self, *tensors: Tensor, in_vmap: bool) -> list[Tensor]:
        inputs, tangents = tensors[: self.of.num_inputs], tensors[self.of.num_inputs :]
        results, pull_back = self.of.linearize(inputs, in_vmap)
        zeros = list(map(import_torch().zeros_like, results))
        _, push_forward = _vjp(lambda *cotangents: list(pull_back(list(cotangents))), zeros, in_vmap)
        return list(push_forward(list(tangents)))


@dataclasses.dataclass(frozen=True)
class _Cotangent:
    """The map (inputs, cotangents u) ↦ Jᵀu."""

    of: _Restricted

    def __call__(self, *tensors: Tensor, in_vmap: bool) -> list[Tensor]:
        _, pull_back = self.of.linearize(tensors[: self.of.num_inputs], in_vmap)
        return list(pull_back(list(tensors[self.of.num_inputs :])))


def _vjp(
    function: Callable[..., list[Tensor]], inputs: Sequence[Tensor], in_vmap: bool
) -> tuple[list[Tensor], _PullBack]:
    """Do what `torch.func.vjp` does. Outside of `vmap` use plain autograd, which is faster and takes all functions."""
    torch = import_torch()
    if in_vmap:
        return torch.func.vjp(function, *inputs)

    with torch.enable_grad():
        # Each argument needs a node of its own in the graph, and stays connected to an enclosing derivative.
        nodes = [tensor.clone() if tensor.requires_grad else tensor.detach().requires_grad_() for tensor in inputs]
        results = function(*nodes)

    def pull_back(cotangents: Sequence[Tensor]) -> Sequence[Tensor]:
        pairs = [(result, u) for result, u in zip(results, cotangents, strict=True) if result.requires_grad]
        if not pairs:
            return list(map(torch.zeros_like, nodes))
        outputs, weights = zip(*pairs, strict=True)
        return torch.autograd.grad(
            outputs, nodes, weights, create_graph=torch.is_grad_enabled(), materialize_grads=True
        )

    return results, pull_back


class _Batched:
    """A `function` of each of the slices along the `axes` of its arguments. None marks a shared argument."""

    def __init__(self, function: TensorFunction, axes: tuple[int | None, ...]):
        self.__wrapped__ = function, axes  # A checkpoint's fingerprint of the run covers this.
        self._can_vectorize = True

    def __call__(self, *tensors: Tensor, in_vmap: bool) -> list[Tensor]:
        torch = import_torch()
        function, axes = self.__wrapped__
        if self._can_vectorize:
            try:
                return torch.vmap(lambda *slices: function(*slices, in_vmap=True), axes)(*tensors)
            except (InputError, RuntimeError):  # as for a branch on the data; the loop raises a true error again
                self._can_vectorize = False

        size = next(tensor.shape[axis] for tensor, axis in zip(tensors, axes, strict=True) if axis is not None)
        results = []
        for i in range(size):
            slices = (t if axis is None else t.select(axis, i) for t, axis in zip(tensors, axes, strict=True))
            results.append(function(*slices, in_vmap=in_vmap))
        return [torch.stack(parts) for parts in zip(*results, strict=True)]


# ---- the primitive -----------------------------------------------------------------------------------


class _Callback:
    """What JAX calls. Arrays of 64 bits cross as pairs of words, since its thread may not know of 64-bit mode."""

    def __init__(self, function: TensorFunction, input_types: Sequence[_Type], result_types: Sequence[_Type]):
        self.__wrapped__ = function
        self._input_types = input_types
        self._result_types = result_types

    def __call__(self, *words: np.ndarray) -> list[np.ndarray]:
        torch = import_torch()
        with (
            TORCH_CALL_LOCK,
            recording_callback_error(),
            recorded_warnings("There is a performance drop"),  # of an operation that `vmap` runs as a loop
            torch.inference_mode(False),
            torch.no_grad(),
        ):
            arrays = [_from_words(np.array(w), kind) for w, kind in zip(words, self._input_types, strict=True)]
            results = self.__wrapped__(*map(torch.from_numpy, arrays), in_vmap=False)
            typed = (as_array(r).astype(kind.dtype) for r, kind in zip(results, self._result_types, strict=True))
            return list(map(_to_words, typed))


def _to_words(array: _Array) -> _Array:
    return array.ravel().view(np.uint32) if array.dtype.itemsize == 8 else array


def _from_words(words: _Array, kind: _Type) -> _Array:
    return words.view(kind.dtype).reshape(kind.shape) if kind.dtype.itemsize == 8 else words


def _type_of(array: Array) -> _Type:
    aval = array.aval if ad.is_undefined_primal(array) else jax.typeof(array)
    return _Type(aval.shape, aval.dtype)


def _is_floating(kind: _Type) -> bool:
    return jnp.issubdtype(kind.dtype, jnp.floating)


def _call_pytorch(*arrays: Array, function: TensorFunction, types: tuple[_Type, ...]) -> list[Array]:
    word_types = [jax.eval_shape(_to_words, kind) for kind in types]
    callback = _Callback(function, list(map(_type_of, arrays)), types)
    words = pure_host_callback(
        callback, word_types, *map(_to_words, map(jnp.asarray, arrays)), vmap_method="sequential"
    )
    return list(map(_from_words, words, types))


def _differentiate(
    arrays: Sequence[Array], tangents: Sequence[Array], *, function: TensorFunction, types: tuple[_Type, ...]
) -> tuple[list[Array], list[Array | ad.Zero]]:
    results = call_from_jax(function, types, *arrays)
    varied = tuple(i for i, v in enumerate(tangents) if not isinstance(v, ad.Zero) and _is_floating(_type_of(v)))
    zeros = [ad.Zero(jax.typeof(result).to_tangent_aval()) for result in results]
    if not varied:
        return results, list(zeros)

    tangent = _Tangent(_Restricted(function, len(arrays), varied))
    changes = iter(call_from_jax(tangent, [*filter(_is_floating, types)], *arrays, *(tangents[i] for i in varied)))
    return results, [next(changes) if _is_floating(kind) else zero for kind, zero in zip(types, zeros, strict=True)]


def _transpose(
    cotangents: Sequence[Array], *arrays: Array, function: TensorFunction, types: tuple[_Type, ...]
) -> list[Array | None]:
    """Transpose a function that is linear in its unknown arguments, whose Jacobian is then the same at 0."""
    unknown = tuple(i for i, array in enumerate(arrays) if ad.is_undefined_primal(array))
    unknown_types = [_type_of(arrays[i]) for i in unknown]
    if isinstance(function, _Tangent) and unknown == tuple(range(function.of.num_inputs, len(arrays))):
        restricted, inputs = function.of, arrays[: function.of.num_inputs]  # This saves two backward passes.
    else:
        restricted = _Restricted(function, len(arrays), unknown)
        inputs = [jnp.zeros_like(_type_of(array)) if i in unknown else array for i, array in enumerate(arrays)]

    weights = [ad.instantiate_zeros(u) for u, kind in zip(cotangents, types, strict=True) if _is_floating(kind)]
    results = dict(zip(unknown, call_from_jax(_Cotangent(restricted), unknown_types, *inputs, *weights), strict=True))
    return [results.get(i) for i in range(len(arrays))]


def _batch(
    arrays: Sequence[Array], axes: Sequence[int | None], *, function: TensorFunction, types: tuple[_Type, ...]
) -> tuple[list[Array], list[int]]:
    size = next(array.shape[axis] for array, axis in zip(arrays, axes, strict=True) if axis is not None)
    batched_types = [_Type((size, *kind.shape), kind.dtype) for kind in types]
    if not size:
        return [jnp.zeros_like(kind) for kind in batched_types], [0] * len(types)
    return call_from_jax(_Batched(function, tuple(axes)), batched_types, *arrays), [0] * len(types)


def _describe_results(*_: object, function: TensorFunction, types: tuple[_Type, ...]) -> list[jax.core.ShapedArray]:
    return [jax.core.ShapedArray(kind.shape, kind.dtype) for kind in types]


_primitive = Primitive("torch_function_callback")
_primitive.multiple_results = True
_primitive.def_impl(_call_pytorch)
_primitive.def_abstract_eval(_describe_results)
mlir.register_lowering(_primitive, mlir.lower_fun(_call_pytorch, multiple_results=True))
ad.primitive_jvps[_primitive] = _differentiate
ad.primitive_transposes[_primitive] = _transpose
batching.primitive_batchers[_primitive] = _batch
