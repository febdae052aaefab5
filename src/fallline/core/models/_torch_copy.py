"""Copy a PyTorch module, so that the copy computes with its own weights. The whole library copies modules here.

`copy.deepcopy` does not copy functions. After `model.forward = torch.compile(model.forward)`, or with a hook that
captures the model, its copy would go on calling the original. So such functions are rebuilt around the copy.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import itertools
import operator
import types
from collections.abc import Callable, Iterator, Mapping
from typing import cast

from .._closures import closure_variables
from ..errors import InputError, summarize_error
from ._torch_private import is_compiled_function
from ._torch_products import intercept_torch_calls
from .tensors import Module, Tensor, arrays_by_path, import_torch

_MAX_DEPTH = 8  # of references followed from a module's attribute; stacked decorators need two each


def copy_module(module: Module, replacements: Mapping[int, object] = {}, argument: str = "model") -> Module:
    """Return a deep copy of a PyTorch module. A compiled `forward` runs eagerly in the copy.

    `replacements` maps the `id` of a tensor to the object that takes the tensor's place in the copy.

    **Raises:** `InputError`, which names `argument`, if the module cannot be copied or its copy shares a parameter.
    """
    attributes = [value for part in module.modules() for value in vars(part).values()]

    # `memo` maps the id of an object to the substitute that `deepcopy` uses for it.
    memo = dict(replacements)

    # `deepcopy` does not copy functions, so a hook that captures the module would keep using the original module. Find
    # such functions, strip `torch.compile` from them, and copy them in two stages.
    references = ModuleReferenceFinder(module)
    original_functions_by_id = {
        id(function): _uncompile(function) for function in references.find_functions(attributes)
    }

    # Stage 1: make blank copies of the functions, which have the code but no captured variables yet.
    function_copies_by_id = {key: _make_blank_function(function) for key, function in original_functions_by_id.items()}

    def copy_if_linked_to_module(value: object) -> object:
        if not references.leads_to_module(value):
            return value
        return _substitute(copy.deepcopy(value, memo), function_copies_by_id)

    try:
        with intercept_torch_calls(_detach_before_copying):
            module_copy = copy.deepcopy(module, memo)

            # Stage 2: fill in the captured variables of the blank functions. They can now refer to the module's copy.
            for key, function_copy in function_copies_by_id.items():
                _fill_blank_function(function_copy, original_functions_by_id[key], copy_if_linked_to_module)
    except (TypeError, RuntimeError, copy.Error) as error:
        got = f"a module whose copy fails with {summarize_error(error)}"
        raise InputError(argument, got, expected="one that `copy.deepcopy` can copy") from error

    # `deepcopy` does not look functions up in its memo, so the objects that it has made still hold the original ones.
    if function_copies_by_id:
        for key, copied in memo.items():
            if key not in replacements and key not in (id(memo), id(copied)):  # Those entries are the originals.
                _substitute_inside(copied, function_copies_by_id)

    for parameter in module_copy.parameters():
        if not parameter.is_leaf:  # TorchScript leaves its copies in the original's graph.
            parameter.detach_().requires_grad_()

    _unwrap_compiled_forwards(module, module_copy, function_copies_by_id)  # This lets the new module be pickled.
    _check_independent(module, module_copy, replacements, argument)
    return module_copy


def share_frozen_parameters(module: Module) -> dict[int, Tensor]:
    """Return the `replacements` with which a copy of a module shares the memory of the frozen parameters."""
    plain = import_torch().nn.Parameter
    frozen = [p for p in module.parameters() if not p.requires_grad]

    # A subclass, such as that of quantized weights, may hold more than its data.
    return {id(p): plain(p.detach(), requires_grad=False) if type(p) is plain else p for p in frozen}


def _detach_before_copying(function: Callable, args: tuple, kwargs: dict) -> object:
    """Make a call of PyTorch, but copy a tensor with an autograd history without it, where `deepcopy` would fail.

    Weight normalization stores such tensors in a module, and GPyTorch has them deep inside its caches.
    """
    if getattr(function, "__name__", "") == "__deepcopy__" and not args[0].is_leaf:
        return args[0].detach().clone()
    return function(*args, **kwargs)


def _substitute(value: object, substitutes_by_id: Mapping[int, object]) -> object:
    """Return the substitute of a value, or the value if it has none. A tuple is rebuilt if an entry has one."""
    if not isinstance(value, tuple):
        return substitutes_by_id.get(id(value), value)
    entries = [_substitute(entry, substitutes_by_id) for entry in value]
    is_unchanged = all(map(operator.is_, entries, value))
    return value if is_unchanged else tuple.__new__(type(value), entries)


def _substitute_inside(holder: object, substitutes_by_id: Mapping[int, object]) -> None:
    """Substitute, in place, the attributes of an object and the entries of a list, dictionary or `partial`."""
    if isinstance(holder, list):
        holder[:] = [_substitute(entry, substitutes_by_id) for entry in holder]
    elif isinstance(holder, functools.partial):
        function_and_args = cast(tuple, _substitute((holder.func, holder.args), substitutes_by_id))
        holder.__setstate__((*function_and_args, holder.keywords, vars(holder)))  # pyright: ignore[reportAttributeAccessIssue]

    for table in (holder, getattr(holder, "__dict__", None)):
        if isinstance(table, dict):
            for name, value in list(table.items()):
                substitute = _substitute(value, substitutes_by_id)
                if substitute is not value:
                    table[name] = substitute


def _unwrap_compiled_forwards(module: Module, duplicate: Module, function_copies: Mapping[int, object]) -> None:
    """Give a module's copy the plain `forward` methods that the original has compiled, so that it can be pickled.

    `function_copies` maps the id of a function of `module` to the wrapper that replaces the function in `duplicate`.
    """
    for part, copied_part in zip(module.modules(), duplicate.modules(), strict=False):
        forward = vars(part).get("forward")
        if is_compiled_function(forward) and copied_part.forward is function_copies.get(id(forward)):
            copied_part.forward = copied_part.forward.__wrapped__


def _check_independent(module: Module, duplicate: Module, replacements: Mapping[int, object], argument: str) -> None:
    """Raise `InputError` if a module and its copy share a parameter that is not among the values of `replacements`."""
    original_ids = {id(parameter) for parameter in module.parameters()}
    forbidden_ids = original_ids - {id(replacement) for replacement in replacements.values()}
    for name, parameter in duplicate.named_parameters():
        if id(parameter) in forbidden_ids:
            got = f"a module whose copy shares {name} with it"
            raise InputError(argument, got=got, expected="one whose copy is independent")


def forbid_original_weights(module: Module, argument: str = "model") -> contextlib.AbstractContextManager:
    """Return a context in which to run a copy of a module: it raises `InputError` if the original's weights are used.

    This catches what `copy_module` cannot see, such as a class that looks the model up in a registry.
    """
    names = {id(parameter): name for name, parameter in module.named_parameters()}

    def check_call(function: Callable, args: tuple, kwargs: dict) -> object:
        """Make a call of PyTorch, unless one of its arguments is a parameter of the original."""
        for tensor in arrays_by_path((args, kwargs)).values():
            if id(tensor) in names:
                got = f"a module whose copy still computes with the original's {names[id(tensor)]}"
                raise InputError(argument, got, expected="one that reaches its layers through `self`")
        return function(*args, **kwargs)

    return intercept_torch_calls(check_call)


class ModuleReferenceFinder:
    """Tells which Python objects refer to a module, to one of its submodules, or to one of its tensors."""

    def __init__(self, module: Module):
        self._parts = {id(part) for part in itertools.chain(module.modules(), module.parameters(), module.buffers())}

    def leads_to_module(self, value: object) -> bool:
        """Whether a short chain of references leads from a value to a part of the module."""
        level = {id(value): value}
        visited = set()
        for _ in range(_MAX_DEPTH):
            if not self._parts.isdisjoint(level):
                return True
            visited.update(level)
            referents = (referent for item in level.values() for referent in _list_referents(item))
            level = {id(referent): referent for referent in referents if id(referent) not in visited}
        return False

    def find_functions(self, values: list[object]) -> list[types.FunctionType]:
        """Find the functions through which these values refer to the module."""
        reached: dict[int, object] = {}
        pending = list(values)
        while pending:
            value = pending.pop()
            if id(value) not in reached and id(value) not in self._parts and self.leads_to_module(value):
                reached[id(value)] = value
                pending.extend(_list_referents(value))
        return [value for value in reached.values() if isinstance(value, types.FunctionType)]


def _list_referents(value: object) -> Iterator[object]:
    """Yield what a function, method, partial application or container refers to directly."""
    if isinstance(value, types.MethodType):
        yield value.__self__
    elif isinstance(value, functools.partial):
        yield from (value.func, value.args, value.keywords)
    elif isinstance(value, dict):
        yield from value.values()
    elif isinstance(value, list | tuple):
        yield from value
    elif callable(value) and is_compiled_function(value):  # it leads to the function that was compiled
        yield _find_eager(value)
    elif isinstance(value, types.FunctionType):  # its defaults, the globals that it names, and its closure
        yield from (value.__defaults__, value.__kwdefaults__)
        yield from _read_globals(value).values()
        yield from closure_variables(value).values()


def _find_eager(compiled: Callable) -> Callable:
    """Return what `torch.compile` was given."""
    return inspect.unwrap(compiled, stop=lambda function: not is_compiled_function(function))


def _uncompile(function: types.FunctionType) -> types.FunctionType:
    """Return a plain function that calls what `torch.compile` was given; any other function is returned as it is."""
    if not is_compiled_function(function):
        return function
    eager = _find_eager(function)

    def call_eagerly(*args: object, **kwargs: object) -> object:
        return eager(*args, **kwargs)

    vars(call_eagerly)["__wrapped__"] = eager  # `inspect.signature` reads it
    return cast(types.FunctionType, call_eagerly)


def _read_globals(function: types.FunctionType) -> dict[str, object]:
    """Return the global variables that a function names."""
    return {name: function.__globals__[name] for name in function.__code__.co_names if name in function.__globals__}


def _make_blank_function(function: types.FunctionType) -> types.FunctionType:
    """Return a function with the same code and empty variables, which can be filled once the module is copied."""
    cells = tuple(types.CellType() for _ in function.__closure__ or ())
    return types.FunctionType(function.__code__, dict(function.__globals__), function.__name__, closure=cells)


def _fill_blank_function(
    blank: types.FunctionType, function: types.FunctionType, rebind: Callable[[Tensor], Tensor]
) -> None:
    """Give a blank the variables, defaults and attributes of a function, each passed through `rebind`."""
    cells = dict(zip(blank.__code__.co_freevars, blank.__closure__ or (), strict=True))
    for name, value in closure_variables(function).items():
        cells[name].cell_contents = rebind(value)
    blank.__globals__.update({name: rebind(value) for name, value in _read_globals(function).items()})
    blank.__defaults__ = rebind(function.__defaults__)
    blank.__kwdefaults__ = rebind(function.__kwdefaults__)
    vars(blank).update({name: rebind(value) for name, value in vars(function).items()})
