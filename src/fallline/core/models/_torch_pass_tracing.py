"""One pass in PyTorch, repeated operation by operation on JAX's tracers, if that can mean the same for all values."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays.inputs import needs_64_bits
from ._torch_gradients import has_node
from ._torch_pass_rules import INTEGER_RULES, PASS_RULES
from ._torch_private import is_traced_or_transformed
from ._torch_products import intercept_torch_calls
from .tensors import Tensor, as_array, import_torch, is_tensor
from .torch_state import read_random_state

__all__ = ["PassTracer"]

_MAX_OPERATIONS = 400  # XLA takes seconds to compile the derivatives of more.
_MAX_ENTRIES = 2**22  # of all operands; such a pass takes milliseconds, beside which a callback costs little

# Python may call these on a traced tensor, since they do not depend on its entries.
_READS_LAYOUT = {
    *("__get__", "__len__", "__hash__", "size", "dim", "ndimension", "numel", "nelement", "stride", "type"),
    *("is_floating_point", "is_complex", "is_contiguous", "element_size", "get_device"),
}
_MAKES_CONSTANT = {"zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"}

# These read entries or change derivatives without an operation of ATen.
_BYPASSES_ATEN = {"tensor", "new_tensor", "new", "grad", "requires_grad_", "detach_", "apply_", "map_"}


class PassTracer:
    """Keeps a value in JAX for each tensor that depends on the `variables`, which are pairs of the two."""

    def __init__(self, variables: Sequence[tuple[Tensor, Array]]):
        # The tensors are held too, so that no `id` is used again. None marks one whose value cannot be followed.
        self._values: dict[int, tuple[Tensor, Array | None]] = {id(pair[0]): pair for pair in variables}
        self._traced_memory = {_find_memory(tensor) for tensor, _ in variables}
        self._new_memory = set[int]()  # Only this may be written to, since any other outlives the pass.
        self._results: list[weakref.ref[Tensor]] = []
        self._num_entries = 0
        self._errors: list[str] = []  # The user's code may catch them.

    def translate(self, compute: Callable[[], list[Tensor]]) -> list[Array]:
        """Run the pass, and return its results in JAX.

        **Raises:** `NotImplementedError` if the pass is large or random, writes to a tensor that outlives it, has a
        custom derivative or an operation without a rule, or lets Python read an entry.
        """
        random_state = read_random_state()
        try:
            with intercept_torch_calls(self._run_operation, at_dispatch=True), intercept_torch_calls(self._run_call):
                results = compute()
            if self._errors or has_node(results, "custom") or read_random_state() != random_state:
                raise NotImplementedError(self._errors or "a custom derivative, or random numbers")
            return [jnp.asarray(self._look_up(result)) for result in results]
        finally:
            self._values.clear()

    def has_kept_results(self) -> bool:
        """Tell, after the pass, whether the user's code has kept a traced tensor, as for a warm start or a log."""
        return any(result() is not None for result in self._results)

    def _refuse(self, cause: str) -> NotImplementedError:
        self._errors.append(cause)
        return NotImplementedError(cause)

    def _is_traced(self, tensor: Tensor) -> bool:
        return id(tensor) in self._values or _find_memory(tensor) in self._traced_memory

    def _run_call(self, function: Callable[..., PyTree], args: tuple, options: dict[str, PyTree]) -> PyTree:
        """Run a function of PyTorch's interface. Refuse one through which Python could learn a traced entry."""
        name = getattr(function, "__name__", "")
        tensors = _list_tensors((args, options))
        if is_traced_or_transformed() or not all(map(_is_plain, tensors)):
            raise self._refuse(f"{name}, with a special tensor")
        if name in _READS_LAYOUT or not any(map(self._is_traced, tensors)):
            return function(*args, **options)

        converts_list = name in ("as_tensor", "asarray") and not (args and is_tensor(args[0]))
        result = None if name in _BYPASSES_ATEN or converts_list else function(*args, **options)
        if not _list_tensors(result):
            raise self._refuse(name)
        return result

    def _run_operation(self, function: PyTree, args: tuple, options: dict[str, PyTree]) -> PyTree:
        """Run an operation of ATen, and repeat it in JAX if an operand is traced."""
        name = function.overloadpacket.__name__
        tensors = _list_tensors((args, options))
        is_in_place = name.endswith("_")
        written = _list_tensors(args[:1]) if is_in_place else _list_tensors(options.get("out"))
        if import_torch().Tag.nondeterministic_seeded in function.tags:
            raise self._refuse("random numbers")
        if not self._new_memory.issuperset(map(_find_memory, written)):
            raise self._refuse("a change of a buffer or of an argument")

        # An operation in place changes its operands, so they are read first.
        is_traced = name not in _MAKES_CONSTANT and any(map(self._is_traced, tensors))
        operands = jax.tree.map(self._look_up, (args, options)) if is_traced else None
        result = function(*args, **options)
        results = _list_tensors(result)
        old_memory = set() if name == "lift_fresh" else set(map(_find_memory, tensors))
        self._new_memory |= set(map(_find_memory, results)) - old_memory
        if operands is None:
            return result

        self._num_entries += sum(tensor.numel() for tensor in tensors)
        try:
            values = self._apply_rule(function, operands, tensors, results)
        except Exception as error:  # A rule need not know all forms of its operation.
            raise self._refuse(f"{name}: {error}") from None

        # The operation has changed all views of the same memory too.
        if is_in_place:
            views = [tensor for tensor, _ in self._values.values() if _find_memory(tensor) == _find_memory(args[0])]
            self._values.update({id(view): (view, None) for view in views})
        for index, tensor in enumerate(results):
            self._values[id(tensor)] = tensor, values[index] if index < len(values) else None
            self._traced_memory.add(_find_memory(tensor))
            self._results.append(weakref.ref(tensor))
        return result

    def _apply_rule(
        self, function: PyTree, operands: PyTree, tensors: list[Tensor], results: list[Tensor]
    ) -> list[Array]:
        """Return the values of an operation's first results. Further ones, such as indices, have none."""
        torch = import_torch()
        name = function.overloadpacket.__name__
        if len(self._results) > _MAX_OPERATIONS or self._num_entries > _MAX_ENTRIES:
            raise NotImplementedError("a large pass")
        if name.endswith("_") and not torch.is_grad_enabled():
            raise NotImplementedError("a change that autograd does not see")

        first = results[0]
        dtype = np.dtype(str(first.dtype).removeprefix("torch."))
        if dtype.kind == "f" and (dtype.itemsize < 4 or jax.dtypes.canonicalize_dtype(dtype) != dtype):
            raise NotImplementedError("another precision")
        if name == "_to_copy" and dtype.kind in "iu":
            fits_in_jax = np.can_cast(operands[0][0].dtype, jax.dtypes.canonicalize_dtype(dtype))
            if not fits_in_jax:
                raise NotImplementedError("a conversion that may overflow")

        # PyTorch converts integers first, where JAX might compute with them and overflow, as in `pixels ** 2.0`.
        if dtype.kind == "f" and torch.Tag.pointwise in function.tags:
            operands = jax.tree.map(lambda leaf: leaf.astype(dtype) if _is_integer_array(leaf) else leaf, operands)

        rule = (PASS_RULES if dtype.kind == "f" else INTEGER_RULES)[name.removesuffix("_")]
        args, options = operands
        values = jax.tree.leaves(rule(tuple(first.shape), *args, **options))
        values = [jnp.asarray(value).astype(jax.dtypes.canonicalize_dtype(dtype)) for value in values]
        if any(value.shape != result.shape for value, result in zip(values, results, strict=False)):
            raise NotImplementedError("another shape")
        return values if torch.is_grad_enabled() else jax.lax.stop_gradient(values)

    def _look_up(self, operand: PyTree) -> PyTree:
        """Return the value of a traced tensor, a copy of any other, or an operand that is no tensor."""
        if not is_tensor(operand):
            return operand
        if not self._is_traced(operand):
            constant = np.array(as_array(operand))
            if constant.dtype.kind in "iu" and needs_64_bits(constant):
                raise self._refuse("integers beyond 32 bits")
            return constant
        _, value = self._values.get(id(operand), (None, None))
        if value is None:
            raise self._refuse("a tensor that was changed through a view, or a further result of an operation")
        return value


def _list_tensors(tree: PyTree) -> list[Tensor]:
    if isinstance(tree, tuple | list | dict):  # PyTorch's named results are no pytrees.
        return [
            tensor for item in (tree.values() if isinstance(tree, dict) else tree) for tensor in _list_tensors(item)
        ]
    return [tree] if is_tensor(tree) else []


def _is_integer_array(operand: object) -> bool:
    return isinstance(operand, jax.Array | np.ndarray) and operand.dtype.kind in "iu"


def _is_plain(tensor: Tensor) -> bool:
    torch = import_torch()
    is_dense = tensor.layout is torch.strided and not tensor.is_nested
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.is_cpu and is_dense


def _find_memory(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
