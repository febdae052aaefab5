"""The shortcut of a `Bridge`: a batch of passes as one pass, by the transformations of `torch.func`."""

from __future__ import annotations

import contextlib
import functools
import operator
from collections.abc import Callable, Generator, Iterable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ._torch_function import Operands, Request
from ._torch_private import get_parameter_table
from .tensors import Module, Tensor, import_torch

_MIN_PART = 0.01  # of the largest result; a smaller one may be mostly rounding errors


@contextlib.contextmanager
def replacing_parameters(module: Module, tensors_by_id: dict[int, Tensor]) -> Generator[None]:
    """Put tensors in the place of parameters. Unlike `functional_call`, this restores a layer that occurs twice."""
    with contextlib.ExitStack() as undo:
        for table in map(get_parameter_table, module.modules()):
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
    """Compute a request for tensors, where F is a `function` of their arguments. A result may need broadcasting."""
    torch = import_torch()
    if not (request.targets or operands.directions):
        return _map_axes(function, len(batch_shape), operands.arguments)

    def contract(x: PyTree, directions: list[PyTree], u: list[Tensor]) -> Tensor:
        """Return ⟨u, DᵏF(x)[v₁, …, vₖ]⟩."""
        if not directions:
            scalar = inner_product(function(x), u)
            return scalar * (1 + 0 * scalar.detach())  # A term that is NaN must spoil the derivatives too.
        *others, v = directions
        gradient = torch.func.grad(lambda varied: contract(x | varied, others, u))({i: x[i] for i in v})
        return inner_product(gradient.values(), v.values())

    # Axes over which a result is summed lie inside the derivative, so that no gradient is stored for each member.
    is_summed = [any(kind.shape[axis] < size for kind in request.types) for axis, size in enumerate(batch_shape)]
    num_outer = [*is_summed, True].index(True)

    def total(unknown: list[Tensor], x: PyTree, directions: list[PyTree], u: list[Tensor]) -> Tensor:
        """Sum over the inner axes. The `unknown` is a change of the targets, or else u."""
        x = x | {i: x[i] + change.to(x[i]) for i, change in zip(request.targets, unknown, strict=False)}
        return _map_axes(contract, len(batch_shape) - num_outer, x, directions, u or unknown).sum()

    zeros = [torch.from_numpy(np.zeros(kind.shape[num_outer:], kind.dtype)) for kind in request.types]
    return _map_axes(functools.partial(torch.func.grad(total), zeros), num_outer, *operands)


def _map_axes(function: Callable[..., PyTree], num_axes: int, *arguments: PyTree) -> PyTree:
    """Map a function over the leading axes of all tensors. An axis of length 1 is shared."""
    if not num_axes:
        return function(*arguments)
    tensors, structure = jax.tree.flatten(arguments)

    def call(*slices: Tensor) -> PyTree:
        return _map_axes(function, num_axes - 1, *structure.unflatten(slices))

    axes = tuple(None if len(tensor) == 1 else 0 for tensor in tensors)
    tensors = [tensor.squeeze(0) for tensor in tensors]
    return import_torch().vmap(call, axes)(*tensors) if 0 in axes else jax.tree.map(lambda t: t[None], call(*tensors))
