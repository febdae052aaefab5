"""Extra arguments of an Optax update, such as a Hessian–vector product.

A transformation that needs more than gradient and parameters declares it as keyword-only parameters of `update`, by the
names in `EXTRA_ARGUMENTS`. `optimizer` supplies them. In your own training loop you pass them by name:
`update(gradient, state, params, vector=v, hvp=Hv)`.
"""

from __future__ import annotations

import functools
import inspect
import types
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from .._closures import closure_variables
from ..arrays import trees
from ..errors import InputError

__all__ = ["EXTRA_ARGUMENTS", "check_extra_arguments", "find_extra_arguments"]

EXTRA_ARGUMENTS: Mapping[str, str] = {
    "value": "the loss at the parameters, a real scalar",
    "vector": "a random vector v like the gradient, with independent entries of mean 0 and variance 1",
    "hvp": "H v like the gradient: the Hessian at the parameters times `vector`, on the batch of the gradient",
    "per_example_gradients": "the gradient of each example of the batch, like the gradient with a leading axis",
    "key": "a key of jax.random, a new one for each step",
}
"""The extra arguments that an update may declare, and what each one is."""


def check_extra_arguments(updates: PyTree, **arguments: PyTree) -> None:
    """Check that every extra argument is given and has the shape that the gradient `updates` implies.

    **Raises:** `InputError` naming the first argument that is missing or has another shape.
    """
    for name, value in arguments.items():
        expected = EXTRA_ARGUMENTS[name]
        if value is None:
            raise InputError(
                name, got=None, expected=f"{expected}; pass it as update(gradient, state, params, {name}=...)"
            )

        if name == "value":
            if jnp.shape(value) != () or jnp.iscomplexobj(value):
                raise InputError(name, got=trees.describe_array(value), expected=expected)
        elif name == "key":
            is_raw_key = jnp.shape(value) == (2,)
            if not (trees.is_random_key(value) or is_raw_key):
                raise InputError(name, got=trees.describe_array(value), expected=expected)
        else:
            _check_like_gradient(name, value, updates, has_example_axis=name == "per_example_gradients")


def _check_like_gradient(name: str, value: PyTree, gradient: PyTree, *, has_example_axis: bool) -> None:
    """Check that the extra argument `name` has the gradient's structure and shapes, or raise `InputError`.

    With `has_example_axis`, each leaf must have one more leading axis, of the same positive length in all leaves.
    """
    expected = EXTRA_ARGUMENTS[name]
    if jax.tree.structure(value) != jax.tree.structure(gradient):
        expected = f"{expected} (under optax.masked and multi_transform: mask_compatible_extra_args=True)"
        raise InputError(name, got=f"a pytree of another structure, {jax.tree.structure(value)}", expected=expected)

    leaves = jax.tree.leaves(value)
    for leaf, gradient_leaf in zip(leaves, jax.tree.leaves(gradient), strict=True):
        shape = jnp.shape(leaf)
        lacks_example_axis = has_example_axis and shape == ()
        shape_per_example = shape[1:] if has_example_axis else shape
        if lacks_example_axis or shape_per_example != jnp.shape(gradient_leaf):
            got = f"{trees.describe_array(leaf)} where the gradient is {trees.describe_array(gradient_leaf)}"
            raise InputError(name, got, expected)

    if has_example_axis:
        batch_sizes = {jnp.shape(leaf)[0] for leaf in leaves}
        if len(batch_sizes) > 1 or 0 in batch_sizes:
            expected = f"{expected}, the same number of at least 1 for all leaves"
            raise InputError(name, got=f"{sorted(batch_sizes)} examples", expected=expected)


def find_extra_arguments(transformation: object) -> frozenset[str]:
    """Return the names in `EXTRA_ARGUMENTS` that a transformation, or any transformation inside of it, declares.

    `optax.chain` and similar functions accept any keyword and pass it on, so their own signature does not tell.
    All functions that can be reached from the transformation are therefore searched.
    """
    names: set[str] = set()
    visited: dict[int, object] = {}  # holds the objects too, so that no id is used again
    pending = [transformation]
    while pending:
        item = pending.pop()
        if id(item) in visited:
            continue
        visited[id(item)] = item

        if isinstance(item, types.FunctionType):
            names |= _declared_by_function(item)
        pending += _referenced_objects(item)
    return frozenset(names)


def _declared_by_function(function: types.FunctionType) -> set[str]:
    """Return the extra arguments among the keyword-only parameters of a function `update(updates, state, ...)`."""
    parameters = inspect.signature(function).parameters
    is_update = list(parameters)[1:2] == ["state"]
    if not is_update:
        return set()
    keywords = {name for name, parameter in parameters.items() if parameter.kind is parameter.KEYWORD_ONLY}
    return keywords & EXTRA_ARGUMENTS.keys()


def _referenced_objects(item: Any) -> list[object]:
    """Return the objects that `item` refers to and that may be, or contain, an Optax transformation."""
    if isinstance(item, types.FunctionType):
        captured = closure_variables(item)

        # `optax.inject_hyperparams` builds its inner transformation only inside `update`, so it is built here too.
        return [*captured.values(), *_injected_transformations(captured)]
    if isinstance(item, types.MethodType):
        if not hasattr(item.__self__, "__dict__"):
            return []
        return [item.__func__, *vars(item.__self__).values()]
    if isinstance(item, functools.partial):
        return [item.func, *item.args, *item.keywords.values()]

    if isinstance(item, Mapping):
        return list(item.values())
    if isinstance(item, tuple | list):
        return list(item)

    if callable(getattr(item, "update", None)) and callable(getattr(item, "init", None)):
        return [item.update, item.init]
    if hasattr(item, "__wrapped__"):
        return [item.__wrapped__]
    return []


def _injected_transformations(captured: Mapping[str, Any]) -> list[object]:
    """Build the inner transformation of `optax.inject_hyperparams` from the variables that its update has captured.

    The list is empty if the variables are those of another function.
    """
    if not {"inner_factory", "other_hps", "numeric_hps", "sched_hps"} <= captured.keys():
        return []
    scheduled = {name: schedule(schedule.init()) for name, schedule in captured["sched_hps"].items()}
    return [captured["inner_factory"](**captured["other_hps"], **captured["numeric_hps"], **scheduled)]
