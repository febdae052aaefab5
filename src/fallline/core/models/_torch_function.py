"""The one primitive by which JAX calls a function F in PyTorch, with derivatives of all orders and with batches.

It computes the derivative DᵏF(x)[v₁, …, vₖ] along k ≥ 0 directions, or with a cotangent u the gradient of
⟨u, DᵏF(x)[v₁, …, vₖ]⟩. Differentiating it adds a direction, and transposing it exchanges a vector with the result.
Batching gives all arrays a leading axis. An operand of length 1 there is shared, and a result of length 1 is the sum.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir
from jaxtyping import Array, PyTree

from ..objectives.host_calls import call_with_all_bits


class Operands(NamedTuple):
    """The arrays of x and of each vᵢ, by the position of the argument, and those of u for the floating results."""

    arguments: dict[int, PyTree]
    directions: list[dict[int, PyTree]]
    cotangent: list[PyTree]


class Request(NamedTuple):
    """What the primitive computes: results of these `types`, whose first `batch_rank` axes are those of batches."""

    evaluate: Callable[[Request, Operands], list[np.ndarray]]
    signature: PyTree  # the structure of the arguments
    types: tuple[jax.ShapeDtypeStruct, ...]
    targets: tuple[int, ...] = ()  # the arguments whose gradient is the result
    prepared: tuple[int, ...] = ()  # the arguments whose gradient will probably be asked for next
    batch_rank: int = 0
    num_values: int = 0  # So many of the results are the values of F, which precede a gradient.

    def is_gradient_of(self, forward: Request) -> bool:
        """Tell whether this asks for a gradient of the function whose values `forward` asks for."""
        is_same_function = self.evaluate is forward.evaluate and self.signature == forward.signature
        is_plain_pair = bool(self.targets) and not (self.num_values or forward.targets)
        return is_same_function and is_plain_pair and self.batch_rank == forward.batch_rank

    def with_values_of(self, forward: Request) -> Request:
        """Return the request for the results of `forward`, followed by this gradient."""
        return self._replace(types=(*forward.types, *self.types), num_values=len(forward.types))


def _split_request(request: Request, operands: Operands) -> list[tuple[Request, Operands]]:
    """Split a request for values with their gradient into one for each."""
    values = request._replace(types=request.types[: request.num_values], targets=(), num_values=0)
    gradient = request._replace(types=request.types[request.num_values :], num_values=0)
    return [(values, Operands(operands.arguments, [], [])), (gradient, operands)]


def call_from_jax(request: Request, operands: Operands) -> list[Array]:
    """Apply the primitive to JAX's arrays or tracers."""
    arrays, structure = jax.tree.flatten(operands)
    return _primitive.bind(*arrays, request=request, structure=structure)


def _types_of(arrays: Iterable[Array]) -> tuple[jax.ShapeDtypeStruct, ...]:
    avals = (array.aval if ad.is_undefined_primal(array) else jax.typeof(array) for array in arrays)
    return tuple(jax.ShapeDtypeStruct(aval.shape, aval.dtype) for aval in avals)


def _is_floating(array: Array) -> bool:
    return jnp.issubdtype(array.dtype, jnp.floating)


def _call_pytorch(*arrays: Array, request: Request, structure: PyTree) -> list[Array]:
    return call_with_all_bits(lambda *x: request.evaluate(request, structure.unflatten(x)), [*request.types], *arrays)


def _differentiate(
    arrays: Sequence[Array], tangents: Sequence[Array], *, request: Request, structure: PyTree
) -> tuple[list[Array], list[Array | ad.Zero]]:
    """Apply the product rule: the tangent of x is a further direction, and the result is linear in each vector."""
    x, directions, u = operands = structure.unflatten(arrays)
    if request.num_values:
        all_results, all_changes = [], []
        for part, part_operands in _split_request(request, operands):
            part_arrays, part_structure = jax.tree.flatten(part_operands)
            part_tangents = tangents[: len(part_arrays)]
            results, changes = _differentiate(part_arrays, part_tangents, request=part, structure=part_structure)
            all_results += results
            all_changes += changes
        return all_results, all_changes

    dx, direction_tangents, du = structure.unflatten(tangents)
    dx = {i: v for i, v in dx.items() if not isinstance(v, ad.Zero) and _is_floating(v) and v.size}
    terms = [Operands(x, [*directions, dx], u)] if dx else []
    for k, dv in enumerate(direction_tangents):
        if dv := {i: v for i, v in dv.items() if not isinstance(v, ad.Zero)}:
            terms.append(Operands(x, [*directions[:k], dv, *directions[k + 1 :]], u))
    if not all(isinstance(part, ad.Zero) for part in du):
        terms.append(Operands(x, directions, list(map(ad.instantiate_zeros, du))))

    results = call_from_jax(request._replace(prepared=tuple(dx)), operands)
    linear = request._replace(types=_types_of(filter(_is_floating, results)), prepared=())
    changes = [call_from_jax(linear, term) for term in terms]
    sums = (functools.reduce(jnp.add, parts) for parts in zip(*changes, strict=True))
    zeros = [ad.Zero(jax.typeof(result).to_tangent_aval()) for result in results]
    return results, [next(sums, zero) if _is_floating(r) else zero for r, zero in zip(results, zeros, strict=True)]


def _transpose(cotangents: Sequence[Array], *arrays: Array, request: Request, structure: PyTree) -> list[Array | None]:
    """Exchange the unknown vector with the result. The order of the directions does not matter."""
    x, directions, u = structure.unflatten(arrays)
    _, direction_positions, positions = structure.unflatten(range(len(arrays)))
    k = next((k for k, v in enumerate(directions) if any(map(ad.is_undefined_primal, v.values()))), None)
    targets = () if k is None else tuple(directions.pop(k))
    if k is not None:
        positions = list(direction_positions[k].values())

    known = list(map(ad.instantiate_zeros, cotangents))
    if request.targets:
        directions.append(dict(zip(request.targets, known, strict=True)))
    else:
        u = known
    transposed = request._replace(types=_types_of(arrays[i] for i in positions), targets=targets, prepared=())
    results = call_from_jax(transposed, Operands(x, directions, u if targets else []))
    return [results[positions.index(i)] if ad.is_undefined_primal(array) else None for i, array in enumerate(arrays)]


def _batch(
    arrays: Sequence[Array], axes: Sequence[int | None], *, request: Request, structure: PyTree
) -> tuple[list[Array], list[int]]:
    pairs = list(zip(arrays, axes, strict=True))
    size = next(array.shape[axis] for array, axis in pairs if axis is not None)
    stacks = [jnp.expand_dims(array, 0) if axis is None else jnp.moveaxis(array, axis, 0) for array, axis in pairs]
    types = tuple(jax.ShapeDtypeStruct((size, *kind.shape), kind.dtype) for kind in request.types)
    batched = request._replace(types=types, batch_rank=request.batch_rank + 1)
    return call_from_jax(batched, structure.unflatten(stacks)), [0] * len(types)


def _describe_results(*_: object, request: Request, structure: PyTree) -> list[jax.core.ShapedArray]:
    return [jax.core.ShapedArray(kind.shape, kind.dtype) for kind in request.types]


_primitive = Primitive("torch_callback")
_primitive.multiple_results = True
_primitive.def_impl(_call_pytorch)
_primitive.def_abstract_eval(_describe_results)
mlir.register_lowering(_primitive, mlir.lower_fun(_call_pytorch, multiple_results=True))
ad.primitive_jvps[_primitive] = _differentiate
ad.primitive_transposes[_primitive] = _transpose
batching.primitive_batchers[_primitive] = _batch
