"""The shortcut of a `Bridge`: a batch of passes as one pass, by `torch.vmap`."""

from __future__ import annotations

import contextlib
import functools
import math
import operator
from collections.abc import Callable, Generator, Iterable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ._torch_function import Operands, Request
from ._torch_private import get_parameter_table
from .tensors import Module, Tensor, import_torch
from .torch_state import list_parts

_MIN_PART = 0.01  # of the largest result; a smaller one may be mostly rounding errors


@contextlib.contextmanager
def replacing_parameters(module: Module, tensors_by_id: dict[int, Tensor]) -> Generator[None]:
    """Put tensors in the place of parameters. Unlike `functional_call`, this restores a layer that occurs twice."""
    with contextlib.ExitStack() as undo:
        for table in map(get_parameter_table, list_parts(module)[0] if tensors_by_id else ()):
            for name, parameter in list(table.items()):
                undo.callback(table.__setitem__, name, parameter)
                table[name] = tensors_by_id.get(id(parameter), parameter)
        yield


def agree(actual: Sequence[np.ndarray], expected: Sequence[np.ndarray], epsilon: float) -> bool:
    """Tell whether arrays are finite, and equal in half of their digits."""
    norms = np.array([np.linalg.norm(array) for array in expected])
    errors = [np.linalg.norm(1.0 * first - second) for first, second in zip(actual, expected, strict=True)]
    return bool(np.all(errors <= epsilon**0.5 * np.maximum(norms, _MIN_PART * norms.max())))


def inner_product(tensors: Iterable[Tensor], weights: Iterable[Tensor]) -> Tensor:
    """Return ⟨tensors, weights⟩ on the CPU. Tensors of integers have no weights."""
    pairs = zip((tensor for tensor in tensors if tensor.is_floating_point()), weights, strict=True)
    terms = [(tensor.flatten() * weight.flatten().to(tensor.device)).sum().cpu() for tensor, weight in pairs]
    return functools.reduce(operator.add, terms)


def evaluate_by_vmap(
    function: Callable[[PyTree], list[Tensor]], request: Request, operands: Operands, batch_shape: tuple[int, ...]
) -> list[Tensor]:
    """Compute a request for tensors, where F is a `function` of their arguments. A result may need broadcasting.

    Each derivative is taken with respect to zeros that are added to the arguments. These have the batch axes of that
    derivative, so that autograd gives each member its own, and sums over the other axes without storing the members'.

    **Raises:** `RuntimeError` if a value is NaN.
    """
    torch = import_torch()
    arguments = dict(operands.arguments)

    def add_zeros(shapes: dict[int, tuple[int, ...]]) -> list[Tensor]:
        zeros = {i: arguments[i].new_zeros(shape, requires_grad=True) for i, shape in shapes.items()}
        arguments.update({i: arguments[i] + zero for i, zero in zeros.items()})
        return list(zeros.values())

    gradient_types = request.types[request.num_values :]
    unknowns = add_zeros({i: kind.shape for i, kind in zip(request.targets, gradient_types, strict=False)})
    offsets = [add_zeros({i: array.shape for i, array in v.items()}) for v in operands.directions]
    with torch.set_grad_enabled(bool(unknowns or offsets)):
        values = _map_axes(function, len(batch_shape), arguments)
    if any(math.isnan(value.detach().sum()) for value in values):
        raise RuntimeError("a value is not a number")
    if not (unknowns or offsets):
        return values

    # Without a cotangent, the results are the gradient of ⟨u, DᵏF(x)[v₁, …, vₖ]⟩ with respect to u.
    unknowns = unknowns or [
        torch.from_numpy(np.zeros(kind.shape, kind.dtype)).requires_grad_() for kind in request.types
    ]
    floats = [value for value in values if value.is_floating_point()]
    scalar = _contract(floats, operands.cotangent or unknowns, batch_shape)
    for zeros, v in zip(offsets, operands.directions, strict=True):
        scalar = inner_product(_differentiate(scalar, zeros, create_graph=True), v.values())
    return [*values[: request.num_values], *_differentiate(scalar, unknowns, create_graph=False)]


def _contract(values: list[Tensor], cotangents: list[Tensor], batch_shape: tuple[int, ...]) -> Tensor:
    """Return the sum of ⟨u, F⟩ over all members, also over those that share both."""
    pairs = zip(values, cotangents, strict=True)
    terms = [
        (value * u.to(value.device)).expand(*batch_shape, *u.shape[len(batch_shape) :]).sum().cpu()
        for value, u in pairs
    ]
    return functools.reduce(operator.add, terms)


def _differentiate(scalar: Tensor, variables: list[Tensor], *, create_graph: bool) -> Sequence[Tensor]:
    if not scalar.requires_grad:
        return [import_torch().zeros_like(variable) for variable in variables]
    return import_torch().autograd.grad(scalar, variables, create_graph=create_graph, materialize_grads=True)


def _map_axes(function: Callable[[PyTree], list[Tensor]], num_axes: int, arguments: PyTree) -> list[Tensor]:
    """Map a function over the leading axes of all tensors. An axis of length 1 is shared."""
    if not num_axes:
        return function(arguments)
    stacks, structure = jax.tree.flatten(arguments)
    tensors = [stack.squeeze(0) for stack in stacks]
    mapped = [position for position, stack in enumerate(stacks) if len(stack) > 1]

    def call(*slices: Tensor) -> list[Tensor]:
        slices_by_position = dict(zip(mapped, slices, strict=True))
        members = (slices_by_position.get(position, tensor) for position, tensor in enumerate(tensors))
        return _map_axes(function, num_axes - 1, structure.unflatten(members))

    if not mapped:
        return [result[None] for result in call()]
    return import_torch().vmap(call)(*(tensors[position] for position in mapped))
