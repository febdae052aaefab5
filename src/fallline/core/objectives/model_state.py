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
    static_part: tuple[tuple[Any, ...], Any] = eqx.field(static=True)
    draws: bool = eqx.field(static=True)
    has_statistics: bool = eqx.field(static=True)

    def __call__(self, x: PyTree) -> PyTree:
        static_leaves, structure = self.static_part
        rebuild = eqx.combine(self.arrays, jax.tree.unflatten(structure, static_leaves))
        return rebuild(x)


def split_model_state(x0: PyTree, *, training: bool = True) -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Separate a model's parameters from the rest of the model.

    With `training`, the model may use dropout and running statistics. The statistics are then not among the parameters.

    **Returns:** the parameters, and a callable that rebuilds the model from such parameters. For a Flax or Equinox
    model, the callable is a `Rebuild` object, which also has flags for dropout and for running statistics.
    """
    if inputs.is_nnx_module(x0):
        return _split_flax_model(x0, training=training)

    # An Equinox model keeps its running statistics in separate `State` objects. Its dropout gets keys from the loss.
    states, without_states = eqx.partition(x0, _is_state, is_leaf=_is_state)
    if training and jax.tree.leaves(states):
        updates_statistics = not _is_frozen(x0)
        x, rebuild = inputs.split_parameters(without_states)
        rebuild_with_states = jax.tree_util.Partial(_with_states, states, rebuild)
        return x, _wrap_rebuild(rebuild_with_states, uses_dropout=False, updates_statistics=updates_statistics)

    x, rebuild = inputs.split_parameters(x0)
    if isinstance(rebuild, jax.tree_util.Partial):
        return x, _wrap_rebuild(rebuild, uses_dropout=False, updates_statistics=False)
    return x, rebuild


def _split_flax_model(model: PyTree, *, training: bool) -> tuple[PyTree, Rebuild]:
    """Return a Flax model's parameters, and a callable that rebuilds the model. `training` allows training mode."""
    x, rebuild = inputs.split_parameters(model, training=training)

    # Each layer has its own flags, which are False in training mode.
    layers = [layer for _, layer in _nnx().iter_modules(model)]
    uses_dropout = any(getattr(layer, "deterministic", None) is False for layer in layers)
    updates_statistics = any(getattr(layer, "use_running_average", None) is False for layer in layers)
    return x, _wrap_rebuild(rebuild, uses_dropout=uses_dropout, updates_statistics=updates_statistics)


def _wrap_rebuild(rebuild: Callable[[PyTree], PyTree], *, uses_dropout: bool, updates_statistics: bool) -> Rebuild:
    """Wrap the function that rebuilds a model from its parameters, so that compiled code can take it as an argument.

    `rebuild` is itself a pytree, which holds the model's other leaves. Its Python numbers and flags are made static,
    since layers branch on them.
    """
    arrays, static = eqx.partition(rebuild, eqx.is_array)
    static_leaves, structure = jax.tree.flatten(static)
    return Rebuild(arrays, (tuple(static_leaves), structure), draws=uses_dropout, has_statistics=updates_statistics)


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
    """Call `loss` on the model `rebuild(x)` and a batch.

    The call has one of three modes:
    - With `is_testing`, dropout is off, and batch normalization uses the running statistics.
    - Otherwise, with a random `key`, the model is in training mode.
    - With neither, dropout is off, and batch normalization uses the statistics of the batch.

    **Arguments:**
    - `rebuild`: an object that makes the model from the parameters `x`, and knows whether the model has dropout and
      running statistics. It may be None if `x` is the model itself.
    - `statistics`: running statistics that replace those of the model before the call.

    **Returns:** the output of the loss, and the new running statistics, or None if the model has none.
    """
    model = with_statistics(x if rebuild is None else rebuild(x), statistics)
    has_statistics = has_running_statistics(rebuild)
    if uses_randomness(loss, rebuild) or has_statistics:
        model = _set_model_mode(model, key, is_testing)

    key_arguments = _choose_key_arguments(loss, key)  # This is (key,) if the loss takes a key, and else empty.
    output = loss(model, batch, *key_arguments)
    return _extract_new_statistics(output, model, has_statistics=has_statistics)


def _extract_new_statistics(output: PyTree, model: PyTree, *, has_statistics: bool) -> tuple[PyTree, Statistics | None]:
    """Return the losses and the model's updated running statistics, given the `output` of a call of the loss."""
    # An Equinox loss returns the pair (losses, state), where the state holds the statistics.
    returns_state = isinstance(output, tuple) and len(output) == 2 and _is_state(output[1])
    if returns_state:
        losses, state = output
        return losses, jax.tree.leaves(state)
    if not has_statistics:
        return output, None

    # A Flax model has updated its statistics in place.
    if inputs.is_nnx_module(model):
        return output, get_running_statistics(model)

    expected = "(losses, state), since x0 has an equinox.nn.State"
    raise InputError("loss", got="one that returns no state", expected=expected)


def _choose_key_arguments(loss: Callable[..., object], key: Array | None) -> tuple[Array, ...]:
    """Return the arguments that follow the model and the batch in a call of `loss`: either a random key, or nothing.

    If `key` is None but the loss requires a key, the loss gets a fixed key.
    """
    key_parameter = _key_parameter(loss)
    if key_parameter is None:
        return ()
    if key is not None:
        return (key,)
    requires_key = key_parameter.default is key_parameter.empty
    return (jax.random.key(0),) if requires_key else ()


def estimate_statistics(advance: Callable[[Statistics, Array], Any], start: Statistics, key: Array) -> Statistics:
    """Estimate a network's running statistics, such as those of batch normalization, by repeated forward passes.

    `advance(statistics, key)` makes one pass on a random batch. Each pass updates a running average s:

        s ← m · s + (1 − m) · (statistic of the batch).

    The momentum m is measured. After k passes the initial statistics `start` have the weight mᵏ, and the passes end
    when that weight has fallen to `_INITIAL_WEIGHT`. This takes 88 passes for m = 0.9, and 917 for m = 0.99.
    """

    @jax.jit  # The pass is traced only once.
    def step(k: Array, statistics: Statistics) -> Statistics:
        return trees.cast_like(advance(statistics, jax.random.fold_in(key, k)), statistics)

    # To measure m, the second pass is made twice on the same batch, once from statistics that are shifted by 1.
    after_first = step(jnp.int32(0), trees.drop_weak_types(start))
    shifted = [array + 1 if trees.is_floating(array) else array for array in after_first]
    shifted_after_second = step(jnp.int32(1), shifted)
    after_second = step(jnp.int32(1), after_first)
    momentum = _estimate_momentum(shifted_after_second, after_second)

    # The loop starts at 2, since passes 0 and 1 are done already.
    num_passes = jnp.ceil(math.log(_INITIAL_WEIGHT) / jnp.log(momentum)).astype(jnp.int32)
    return jax.lax.fori_loop(jnp.int32(2), num_passes, step, after_second)


def _estimate_momentum(shifted: Statistics, unshifted: Statistics) -> Array | float:
    """Estimate the momentum m of running averages from two updates whose inputs differed by 1 in every entry.

    The results `shifted` and `unshifted` differ by m. The median over all entries stands for the whole network.
    """
    differences = []
    for a, b in zip(shifted, unshifted, strict=True):
        if trees.is_floating(a):
            differences.append(jnp.abs(a - b).ravel().astype(jnp.float32))
    if not differences:
        return _MIN_MOMENTUM
    median = jnp.nan_to_num(jnp.median(jnp.concatenate(differences)))
    return jnp.clip(median, _MIN_MOMENTUM, _MAX_MOMENTUM)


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
    except TypeError, ValueError:  # some built-in functions have no signature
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
