"""Networks in training mode: dropout keys, running statistics and static leaves.

A loss is called in one of three modes:

| mode     | used for                        | dropout        | batch normalization |
|----------|---------------------------------|----------------|---------------------|
| training | gradients                       | a new mask     | batch statistics    |
| records  | the history, stopping rules     | off            | batch statistics    |
| testing  | held-out losses of a result     | off            | running statistics  |

In training mode the output of a network does not depend on its running statistics. So methods step in the parameters
alone, and `estimate_statistics` computes the statistics for the final parameters, as is usual after weight averaging.

Flax NNX models hold their keys and statistics. With Equinox the point is `(model, state)` if there is a state, and the
loss is `loss(point, batch, key) -> (losses, state)`; key and state are both optional.
"""

from __future__ import annotations

import inspect
import math
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, PyTree

from ..arrays import inputs, trees
from ..errors import InputError
from .problem import FiniteSum

__all__ = [
    "Buffers",
    "Statistics",
    "accepts_training_mode",
    "call_loss",
    "estimate_statistics",
    "get_running_statistics",
    "has_running_statistics",
    "mean_statistics",
    "split_model_state",
    "uses_randomness",
    "with_statistics",
]

Statistics = list[Array]

_INITIAL_WEIGHT = 1e-4  # the weight that the initial statistics keep in an estimate
# A measured momentum is clipped to this range, which allows between 14 and about 9,200 passes.
_MIN_MOMENTUM = 0.5
_MAX_MOMENTUM = 0.999


class Buffers(eqx.Module):
    """Running statistics by name, in the role of `equinox.nn.State`."""

    arrays: dict[str, Any]


class Rebuild(eqx.Module):
    """Makes a model of its parameters. Its Python numbers and flags stay static, since layers branch on them."""

    arrays: PyTree
    rest: tuple[tuple[Any, ...], Any] = eqx.field(static=True)
    draws: bool = eqx.field(static=True)
    has_statistics: bool = eqx.field(static=True)

    def __call__(self, x: PyTree) -> PyTree:
        static_leaves, structure = self.rest
        rebuild = eqx.combine(self.arrays, jax.tree.unflatten(structure, static_leaves))
        return rebuild(x)


def split_model_state(x0: PyTree, *, training: bool = True) -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Separate a model's parameters from the rest. Return them, and `rebuild`, which makes a model of parameters.

    With `training`, the model may use dropout and running statistics, which are then not among the parameters. For a
    model, `rebuild` also records whether it draws random numbers (`uses_randomness`) and updates such statistics.
    """
    if inputs.is_nnx_module(x0):
        # In a Flax model, each layer's own flags tell whether it is in training mode.
        x, rebuild = inputs.split_parameters(x0, training=training)
        modules = [module for _, module in _nnx().iter_modules(x0)]
        uses_dropout = any(getattr(module, "deterministic", None) is False for module in modules)
        updates_statistics = any(getattr(module, "use_running_average", None) is False for module in modules)
    else:
        # An Equinox model keeps its running statistics in `State` objects beside it.
        states, without_states = eqx.partition(x0, _is_state, is_leaf=_is_state)
        has_states = training and bool(jax.tree.leaves(states))
        uses_dropout = False  # an Equinox model gets its key from the loss
        updates_statistics = has_states and not _is_frozen(x0)

        x, rebuild = inputs.split_parameters(without_states if has_states else x0)
        if has_states:
            rebuild = jax.tree_util.Partial(_with_states, states, rebuild)
        elif not isinstance(rebuild, jax.tree_util.Partial):  # plain arrays, not a model
            return x, rebuild

    # `rebuild` is itself a pytree, which holds the model's other leaves. Its Python numbers and flags must stay static
    # in compiled code, since layers branch on them.
    arrays, static = eqx.partition(rebuild, eqx.is_array)
    static_leaves, structure = jax.tree.flatten(static)
    return x, Rebuild(arrays, (tuple(static_leaves), structure), draws=uses_dropout, has_statistics=updates_statistics)


def accepts_training_mode(problem: object) -> bool:
    """Whether a problem takes a model in training mode."""
    return type(problem) is FiniteSum or "workers" in getattr(problem, "oracles", ())


def uses_randomness(loss: Callable[..., Any], rebuild: object) -> bool:
    """Whether the loss of this model uses random numbers in training."""
    return getattr(rebuild, "draws", False) or _key_parameter(loss) is not None


def has_running_statistics(rebuild: object) -> bool:
    """Whether training changes running statistics of this model."""
    return getattr(rebuild, "has_statistics", False)


def get_running_statistics(model: PyTree) -> Statistics:
    """The running statistics of a model."""
    if inputs.is_nnx_module(model):
        return jax.tree.leaves(_nnx().state(model, _nnx().BatchStat))
    return jax.tree.leaves(eqx.filter(model, _is_state, is_leaf=_is_state))


def with_statistics(model: PyTree, statistics: Statistics | None) -> PyTree:
    """Return a copy of a model with other running statistics, or the model itself if they are None."""
    if statistics is None:
        return model
    if inputs.is_nnx_module(model):
        graph, old_statistics, rest = _nnx().split(model, _nnx().BatchStat, ...)
        return _nnx().merge(graph, jax.tree.unflatten(jax.tree.structure(old_statistics), statistics), rest)
    old_statistics, rest = eqx.partition(model, _is_state, is_leaf=_is_state)
    return eqx.combine(jax.tree.unflatten(jax.tree.structure(old_statistics), statistics), rest, is_leaf=_is_state)


def call_loss(
    loss: Callable[..., Any],
    rebuild: Callable[[PyTree], PyTree] | None,
    x: PyTree,
    batch: PyTree,
    key: Array | None = None,
    statistics: Statistics | None = None,
    *,
    is_testing: bool = False,
) -> tuple[Any, Statistics | None]:
    """Call `loss` on the model `rebuild(x)` and a batch. Return its output, and the new running statistics or None.

    `statistics`, if given, replace the model's running statistics first. With a `key`, the model is in training mode
    and the key drives its dropout. Without one, dropout is off; `is_testing` also makes batch normalization use the
    running statistics. `rebuild` may be None if `x` is the model itself.
    """
    model = with_statistics(x if rebuild is None else rebuild(x), statistics)
    if uses_randomness(loss, rebuild) or has_running_statistics(rebuild):
        model = _set_model_mode(model, key, is_testing)

    # The loss may take a key as its third argument. If it requires one and there is none, it gets a fixed key.
    key_parameter = _key_parameter(loss)
    requires_key = key_parameter is not None and key_parameter.default is key_parameter.empty
    if key_parameter is not None and key is not None:
        output = loss(model, batch, key)
    elif requires_key:
        output = loss(model, batch, jax.random.key(0))
    else:
        output = loss(model, batch)

    # An Equinox loss returns the new statistics, whereas a Flax model updates its own in place.
    returns_state = isinstance(output, tuple) and len(output) == 2 and _is_state(output[1])
    if returns_state:
        losses, state = output
        return losses, jax.tree.leaves(state)
    if not has_running_statistics(rebuild):
        return output, None
    if not inputs.is_nnx_module(model):
        raise InputError(
            "loss", got="one that returns no state", expected="(losses, state), since x0 has an equinox.nn.State"
        )
    return output, get_running_statistics(model)


def estimate_statistics(advance: Callable[[Statistics, Array], Any], start: Statistics, key: Array) -> Statistics:
    """Estimate running statistics by repeating `advance(statistics, key)`, a forward pass on a random batch.

    Each pass updates a running average, s ← m · s + (1 − m) · (statistic of the batch). The momentum m is measured, and
    the passes go on until the weight mᵏ of `start` has fallen to `_INITIAL_WEIGHT`. That takes 88 passes for m = 0.9,
    and 917 for 0.99.
    """

    @jax.jit  # traced once
    def step(k: Array, statistics: Statistics) -> Statistics:
        return trees.cast_like(advance(statistics, jax.random.fold_in(key, k)), statistics)

    # Measure m: take the second pass twice on the same batch, once from statistics that are shifted by 1. The two
    # results differ by m.
    after_first = step(jnp.int32(0), trees.drop_weak_types(start))
    shifted = [array + 1 if trees.is_floating(array) else array for array in after_first]
    second_shifted = step(jnp.int32(1), shifted)
    after_second = step(jnp.int32(1), after_first)
    pairs = zip(second_shifted, after_second, strict=True)
    surviving_shifts = [jnp.abs(a - b).ravel().astype(jnp.float32) for a, b in pairs if trees.is_floating(a)]

    # The median over all entries stands for the whole network.
    momentum = _MIN_MOMENTUM
    if surviving_shifts:
        momentum = jnp.clip(jnp.nan_to_num(jnp.median(jnp.concatenate(surviving_shifts))), _MIN_MOMENTUM, _MAX_MOMENTUM)
    num_passes = jnp.ceil(math.log(_INITIAL_WEIGHT) / jnp.log(momentum)).astype(jnp.int32)

    # Passes 0 and 1 are done already.
    return jax.lax.fori_loop(jnp.int32(2), num_passes, step, after_second)


def mean_statistics(stacked: Statistics, weights: Any) -> Statistics:
    """Average running statistics over their leading axis with these weights. A weight of 0 hides NaN.

    Counters and flags are not averaged, but taken from the entry with the largest weight.
    """
    weights = jnp.asarray(weights) / jnp.sum(jnp.asarray(weights))

    def mean(array: Array) -> Array:
        if not trees.is_floating(array):
            return array[jnp.argmax(weights)]
        column = weights.reshape(-1, *[1] * (array.ndim - 1))
        return jnp.sum(jnp.where(column > 0, column * array, 0), axis=0).astype(array.dtype)

    return [mean(jnp.asarray(array)) for array in stacked]


def _set_model_mode(model: PyTree, key: Array | None, is_testing: bool) -> PyTree:
    """Return a Flax or Equinox model in the mode that a call of the loss needs.

    With `is_testing`, dropout is off and batch normalization uses its running statistics. Otherwise a `key` means
    training mode, and without a key only dropout is turned off.
    """
    if inputs.is_nnx_module(model):
        _set_flax_mode(model, key, is_testing)  # in place, since the model is a fresh copy
        return model

    if is_testing:
        return eqx.nn.inference_mode(model)
    if key is not None:  # an Equinox model gets the key from the loss, so it needs no change
        return model

    def without_dropout(node: PyTree) -> PyTree:
        return eqx.nn.inference_mode(node) if _is_dropout(node) else node

    return jax.tree.map(without_dropout, model, is_leaf=_is_dropout)


def _set_flax_mode(model: PyTree, key: Array | None, is_testing: bool) -> None:
    """Put a Flax model in testing mode, seed its random streams from `key`, or without a key turn dropout off."""
    nnx = _nnx()
    if is_testing:
        model.eval()
    elif key is None:
        model.set_attributes(deterministic=True, raise_if_not_found=False)
    else:
        old_keys, structure = jax.tree.flatten(nnx.state(model, nnx.RngKey))
        new_keys = [jax.random.split(jax.random.fold_in(key, i), old.shape) for i, old in enumerate(old_keys)]
        nnx.update(model, jax.tree.unflatten(structure, new_keys))


def _key_parameter(loss: Callable[..., Any]) -> inspect.Parameter | None:
    """Return the parameter through which a loss takes a random key: its third, if that is required or is `key=None`."""
    try:
        parameters = list(inspect.signature(loss).parameters.values())
    except (TypeError, ValueError):  # some built-in functions have no signature
        return None
    if len(parameters) < 3:
        return None

    third = parameters[2]
    is_positional = third.kind in (third.POSITIONAL_ONLY, third.POSITIONAL_OR_KEYWORD)
    is_required = third.default is third.empty
    is_optional_key = third.name == "key" and third.default is None
    return third if is_positional and (is_required or is_optional_key) else None


def _with_states(states: PyTree, rebuild: Callable[[PyTree], PyTree], x: PyTree) -> PyTree:
    return eqx.combine(states, rebuild(x), is_leaf=_is_state)


def _is_state(node: object) -> bool:
    return isinstance(node, eqx.nn.State | Buffers)


def _is_frozen(model: PyTree) -> bool:
    """Whether a model has batch normalization of Equinox, all of it in inference mode."""
    nodes = jax.tree.leaves(model, is_leaf=lambda node: isinstance(node, eqx.nn.BatchNorm))
    return {node.inference for node in nodes if isinstance(node, eqx.nn.BatchNorm)} == {True}


def _is_dropout(node: object) -> bool:
    return isinstance(node, eqx.nn.Dropout)


def _nnx() -> ModuleType:
    return sys.modules["flax.nnx"]  # the user has imported it, to make the model
