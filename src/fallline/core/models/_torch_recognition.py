"""Whether a problem computes in PyTorch. A tensor as its point does not say so, since any function may start there."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable

import jax
from jaxtyping import PyTree

from .._warning_filters import recorded_warnings
from ..arrays._sparse import is_sparse_tensor
from ..errors import InputError
from ..objectives._host_rows import HostRows
from ..objectives._narrowed_integers import IntegerOverflowError, has_64_bit_integers
from ..objectives._table_loss import has_frames, read_exact_data
from ..objectives._tensor_meaning import differs_on_arrays, list_tensor_results
from ..objectives.prepared import prepare_problem
from ..objectives.problem import FiniteSum, Objective, find_group
from ._torch_gradients import find_leaves
from .tensors import Tensor, import_torch, is_tensor, is_torch_module, move_batch, without_tensors

__all__ = ["computes_in_pytorch"]


def computes_in_pytorch(problem: PyTree, x0: PyTree) -> bool:
    """Tell whether an `Objective`, a `FiniteSum` or a bilevel problem needs a point in PyTorch.

    A function that JAX can trace does not, unless tensors give it another meaning, or its integers need PyTorch's
    64 bits. Nor does one that takes NumPy's arrays and returns no tensor.
    """
    leaves = jax.tree.leaves(x0)
    has_dataset = any(isinstance(field, HostRows) and field.dataset is not None for field in vars(problem).values())
    if not any(is_tensor(leaf) or is_torch_module(leaf) for leaf in leaves):
        if has_dataset:
            raise InputError("x0", got="no module or tensor", expected="a point in PyTorch, to go with the Dataset")
        return False

    whole_problem = problem
    has_module = any(map(is_torch_module, leaves))
    if isinstance(problem, Objective):
        if has_module or any(map(is_sparse_tensor, jax.tree.leaves(problem.args))):  # As an array, it would be dense.
            return True
        function, args = problem.fn, problem.args
        arrays = without_tensors(jax.tree.map(_copy_as_floats, x0))
    elif isinstance(problem, FiniteSum):
        if has_module or has_dataset or find_group(problem) is not None:
            return True
        problem = _select_first_batch(problem)
        function, args = problem.loss, (problem.data,)
        arrays = without_tensors(x0)
    else:
        return not _is_traceable(problem, x0)

    if _is_traceable(problem, arrays if isinstance(problem, Objective) else x0):
        if not all(map(is_tensor, leaves)):
            return False
        tensor_args = move_batch(args, 1.0 * leaves[0]) if isinstance(problem, FiniteSum) else args
        if differs_on_arrays(function, x0, *tensor_args):
            return True
        if not _overflows_in_jax(whole_problem, without_tensors(jax.tree.map(_copy_as_floats, x0))):
            return False
        variables = jax.tree.map(lambda leaf: _copy_as_floats(leaf).requires_grad_(), x0)
        return bool(list_tensor_results(lambda point: function(point, *tensor_args), variables))

    try:
        with recorded_warnings():
            value = problem.value(arrays) if isinstance(problem, Objective) else function(arrays, *args)
    except Exception:  # Each library refuses the arrays of another in its own way.
        return True
    return is_tensor(value) and (isinstance(problem, FiniteSum) or _reaches_point(problem.value, value, x0))


def _select_first_batch(problem: FiniteSum) -> FiniteSum:
    """Return the sum of the first rows. With a batch size, the loss must never get more rows than that."""
    first_rows = jax.tree.map(lambda array: array[: problem.batch_size], read_exact_data(problem, for_jax=False))
    selected = copy.copy(problem)
    object.__setattr__(selected, "data", first_rows)
    return selected


def _is_traceable(problem: PyTree, x0: PyTree) -> bool:
    """Tell whether JAX can trace a problem. An objective's arguments are no tracers, so NumPy may compute with them."""
    if isinstance(problem, Objective):
        with contextlib.suppress(Exception):
            jax.eval_shape(lambda point: problem.fn(point, *without_tensors(problem.args)), x0)
            return True
        return False
    return isinstance(_find_tracing_error(problem, x0), IntegerOverflowError | None)


def _overflows_in_jax(problem: Objective | FiniteSum, x0: PyTree) -> bool:
    """Tell whether JAX would wrap the integers of a problem's data around."""
    data = problem.args if isinstance(problem, Objective) else problem.data
    has_integers = has_frames(problem) or any(map(has_64_bit_integers, jax.tree.leaves(data)))
    return has_integers and isinstance(_find_tracing_error(problem, x0), IntegerOverflowError)


def _find_tracing_error(problem: PyTree, x0: PyTree) -> InputError | None:
    try:
        with recorded_warnings():
            prepare_problem(problem, x0, required_oracles=frozenset({"value"}))
    except InputError as error:
        return error
    return None


def _reaches_point(function: Callable[[PyTree], Tensor], value: Tensor, x0: PyTree) -> bool:
    """Tell whether autograd differentiates a function that takes arrays and has returned the tensor `value`."""
    addresses = {leaf.data_ptr() for leaf in jax.tree.leaves(x0)}
    if any(leaf.data_ptr() in addresses for leaf in find_leaves(value).values()):
        return True  # It reads the tensors of the start themselves.

    tensors = jax.tree.map(lambda leaf: _copy_as_floats(leaf).requires_grad_(), x0)
    with contextlib.suppress(Exception), import_torch().enable_grad():
        import_torch().autograd.grad(function(tensors), jax.tree.leaves(tensors))
        return True
    return False


def _copy_as_floats(tensor: Tensor) -> Tensor:
    return 1.0 * tensor.detach()
