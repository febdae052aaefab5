"""The one entry for models: a tool that computes in JAX gets a stand-in for each PyTorch module, and returns modules.

Models of Equinox and Flax NNX pass as they are.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Protocol, runtime_checkable

import equinox as eqx
import jax
from jaxtyping import Array, PyTree

from ..arrays import inputs
from ..objectives._wide_integers import keeping_wide_integers
from ..objectives.host_calls import reraising_callback_errors
from ..objectives.problem import FiniteSum, Objective, Problem
from .stand_in import Bridged, Form, StandIn
from .tensors import is_torch_module

__all__ = [
    "bridge_fields",
    "bridge_for",
    "from_jax",
    "from_jax_stacked",
    "on_parameters",
    "takes_modules",
    "to_jax",
]


@runtime_checkable
class HasFunctions(Protocol):
    """A problem that takes modules. Its method returns the result of `bridge_fields`."""

    def _bridge_functions(self) -> Problem: ...


def to_jax(tree: PyTree, argument: str = "model", form: Form = "example") -> PyTree:
    """Replace each PyTorch module in a pytree by its stand-in. A tree without one is returned as it is."""
    if not _has_node(tree, is_torch_module):
        return tree
    return jax.tree.map(lambda leaf: StandIn.of(leaf, argument, form) if is_torch_module(leaf) else leaf, tree)


def from_jax(tree: PyTree) -> PyTree:
    """Replace each stand-in in a pytree by a new module. A tree without one is returned as it is."""
    if not _has_node(tree, _is_stand_in):
        return tree
    return jax.tree.map(lambda node: node.to_module() if _is_stand_in(node) else node, tree, is_leaf=_is_stand_in)


def from_jax_stacked(models: PyTree) -> PyTree:
    """Return stand-ins that are stacked along a leading axis as a list of modules. Other models stay stacked."""
    if not _has_node(models, _is_stand_in):
        return models
    leaves, structure = jax.tree.flatten(jax.device_get(models))
    return [from_jax(structure.unflatten(rows)) for rows in zip(*leaves, strict=True)]


def bridge_for(model: PyTree, function: Callable[..., PyTree], argument: str) -> Callable[..., PyTree]:
    """Return the user's function of a model for JAX. It is written in PyTorch if the model has a stand-in."""
    return _bridge(function, argument) if _has_node(model, _is_stand_in) else function


def bridge_fields[T](problem: T, *names: str) -> T:
    """Return a problem for stand-ins. The named fields hold its functions in PyTorch, or problems that have such."""
    return _replace_fields(problem, {name: _bridge(getattr(problem, name), name) for name in names})


def _bridge(function: PyTree, argument: str) -> PyTree:
    """Convert a function in PyTorch, or those of a problem. Anything else is left to the checks of the tool."""
    if isinstance(function, HasFunctions):
        return function._bridge_functions()  # pyright: ignore[reportPrivateUsage]
    if isinstance(function, Objective):
        return bridge_fields(function, "fn")
    if isinstance(function, FiniteSum):
        return bridge_fields(function, "loss")
    return Bridged(function, argument) if callable(function) and not isinstance(function, Bridged) else function


def takes_modules[**P, T](
    *models: str, functions: Sequence[str] = (), results: Sequence[str] = (), form: Form = "example"
) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Decorate a tool that computes in JAX, so that it takes PyTorch modules.

    **Arguments:**
    - `models`: the arguments that hold models. The tool calls them in this `form`.
    - `functions`: the arguments that are the user's functions of a model, or problems that hold them.
    - `results`: the fields of the tool's result that hold models.
    """

    def decorate(tool: Callable[P, T]) -> Callable[P, T]:
        signature = inspect.signature(tool)

        @functools.wraps(tool)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            arguments: dict[str, PyTree] = dict(zip(signature.parameters, args, strict=False)) | kwargs
            if not _has_node([arguments.get(name) for name in models], is_torch_module):
                return tool(*args, **kwargs)
            converted = {name: to_jax(arguments[name], name, form) for name in models if name in arguments}
            stand_ins = list(converted.values())
            converted |= {name: bridge_for(stand_ins, arguments[name], name) for name in functions if name in arguments}
            new_args = [converted.get(name, value) for name, value in zip(signature.parameters, args, strict=False)]
            new_kwargs = {name: converted.get(name, value) for name, value in kwargs.items()}
            with keeping_wide_integers(arguments if functions else None), reraising_callback_errors():
                result = tool(*new_args, *args[len(new_args) :], **new_kwargs)  # pyright: ignore[reportCallIssue]
            exported = {name: from_jax(getattr(result, name)) for name in results}
            return _replace_fields(result, exported) if exported else result

        return call

    return decorate


def _replace_fields[T](instance: T, fields: dict[str, PyTree]) -> T:
    """Return a copy of an instance, which may be frozen, with other values in some fields."""
    duplicate = copy.copy(instance)
    for name, value in fields.items():
        object.__setattr__(duplicate, name, value)
    return duplicate


def on_parameters(function: Callable[..., Array], model: PyTree, name: str) -> tuple[Callable[..., Array], PyTree]:
    """Return `function(model, *rest)` as a function of the model's parameters, and these. Plain arrays stay.

    The parameters of a PyTorch module are a dictionary by name.
    """
    if _is_stand_in(model):
        rebuild = eqx.Partial(StandIn, module=model.module, form=model.form, forward=model.forward)
        return eqx.Partial(_call_rebuilt, function, rebuild), model.parameters
    if not (inputs.is_nnx_module(model) or _has_node(model, lambda node: isinstance(node, eqx.Module))):
        return function, model
    parameters, rebuild = inputs.split_parameters(model, name=name)
    return eqx.Partial(_call_rebuilt, function, rebuild), parameters


def _call_rebuilt(
    function: Callable[..., Array], rebuild: Callable[[PyTree], PyTree], parameters: PyTree, *rest: PyTree
) -> Array:
    return function(rebuild(parameters), *rest)


def _is_stand_in(node: object) -> bool:
    return isinstance(node, StandIn)


def _has_node(tree: PyTree, is_wanted: Callable[[object], bool]) -> bool:
    return any(map(is_wanted, jax.tree.leaves(tree, is_leaf=is_wanted)))
