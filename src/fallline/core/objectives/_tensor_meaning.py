"""Whether a function needs tensors. Arrays have some of their methods, but `transpose` or `var` mean other things."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

from .._warning_filters import recorded_warnings
from ..arrays._generic_points import perturb
from ..models.tensors import Tensor, as_array, is_tensor, is_torch_module, without_tensors

__all__ = ["differs_on_arrays", "list_tensor_results", "needs_tensors"]

_MAX_OFFSET = 0.5  # relative; at a start such as a symmetric matrix, two meanings may have the same value
_TOLERANCE_IN_EPSILONS = 1000  # Two libraries sum in different orders.


def list_tensor_results(function: Callable[[PyTree], PyTree], point: PyTree) -> list[Tensor]:
    """List the tensors that a function returns for a point in PyTorch, or none if it refuses the point."""
    with contextlib.suppress(Exception), recorded_warnings():  # Each library refuses tensors in its own way.
        return list(filter(is_tensor, jax.tree.leaves(function(point))))
    return []


def needs_tensors(function: Callable[[PyTree], PyTree], point: PyTree) -> bool:
    """Tell whether a function takes a module, or takes tensors and fails or computes something else on their arrays."""
    if is_torch_module(point):
        return bool(list_tensor_results(function, point))

    def accepts(argument: PyTree) -> bool:
        with contextlib.suppress(Exception), recorded_warnings():
            function(argument)
            return True
        return False

    tensors = jax.tree.map(lambda tensor: 1.0 * tensor.detach(), point)
    return accepts(tensors) and (not accepts(without_tensors(tensors)) or differs_on_arrays(function, tensors))


def differs_on_arrays(function: Callable[..., PyTree], point: PyTree, *args: PyTree) -> bool:
    """Tell whether `function(point, *args)` has other values for tensors than for their arrays, near the point."""
    generator = np.random.default_rng(0)

    def perturb_tensor(tensor: Tensor) -> Tensor:
        floats = 1.0 * tensor.detach()
        return floats.new_tensor(perturb(as_array(floats), _MAX_OFFSET, generator))

    def differs(expected: np.ndarray, actual: np.ndarray) -> bool:
        tolerance = _TOLERANCE_IN_EPSILONS * np.finfo(expected.dtype).eps * np.abs(expected).max(initial=0)
        return expected.shape != np.shape(actual) or bool(np.any(np.abs(expected - actual) > tolerance))

    with contextlib.suppress(Exception), recorded_warnings():
        tensors = jax.tree.map(perturb_tensor, point)
        expected = list(map(as_array, jax.tree.leaves(function(tensors, *args))))
        actual = jax.tree.leaves(without_tensors(function(*without_tensors((tensors, *args)))))
        return any(map(differs, expected, actual))
    return False
