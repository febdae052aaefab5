"""Handle gradients that are not finite in a training loop: skip the step, stop, or raise an error."""

from __future__ import annotations

from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Bool, Int, PyTree

from ..core.arrays import trees
from ..core.errors import InputError, check_choice
from ..parts._transformations import is_transformation, make_extra_args_transformation

__all__ = ["NonfiniteState", "on_nonfinite"]

_ACTIONS = ("skip", "stop", "raise")


class NonfiniteState(NamedTuple):
    """The steps so far, how many of them were skipped, whether it has stopped, and the wrapped state."""

    steps: Int[Array, ""]
    skipped: Int[Array, ""]
    stopped: Bool[Array, ""]
    inner: optax.OptState


def on_nonfinite(inner: optax.GradientTransformation, action: str) -> optax.GradientTransformationExtraArgs:
    """Protect a transformation and its state from gradients that are not finite.

    A step is affected if the gradient, an extra argument or the resulting update has a NaN or infinite entry.

    **Arguments:**
    - `inner`: any Optax transformation.
    - `action`: `"skip"`: the step changes nothing (zero updates, the old state) and is counted in `state.skipped`;
      `"stop"`: from this step on nothing changes, `state.stopped` is True, and `state.steps` is the number of steps
      before; `"raise"`: raise an error, also inside of compiled code.

    The first two take an additional pass over the state in each step, to choose between the old and the new one.

    **Raises:** `InputError` for another action, or if `inner` is not a transformation. With `"raise"`, a step raises
    the error of `equinox.error_if`.
    """
    check_choice("action", action, _ACTIONS)
    if not is_transformation(inner):
        raise InputError("inner", got=type(inner).__name__, expected="an Optax transformation")
    wrapped = optax.with_extra_args_support(inner)

    def init(params: PyTree) -> NonfiniteState:
        return NonfiniteState(
            steps=jnp.int32(0), skipped=jnp.int32(0), stopped=jnp.bool_(False), inner=wrapped.init(params)
        )

    def update(
        updates: PyTree, state: NonfiniteState, params: PyTree | None = None, **extra: PyTree
    ) -> tuple[PyTree, NonfiniteState]:
        new_updates, inner_state = wrapped.update(updates, state.inner, params, **extra)
        is_finite = trees.all_finite((updates, extra, new_updates))
        if action == "raise":
            message = "a gradient, an extra argument or an update is not finite"
            new_updates = eqx.error_if(new_updates, ~is_finite, message)
            return new_updates, state._replace(steps=state.steps + 1, inner=inner_state)

        # A rejected step has zero updates and keeps the old inner state. With "stop", all later steps are rejected too.
        is_accepted = is_finite & ~state.stopped
        new_updates = jax.tree.map(lambda leaf: jnp.where(is_accepted, leaf, jnp.zeros_like(leaf)), new_updates)
        inner_state = jax.tree.map(lambda new, old: jnp.where(is_accepted, new, old), inner_state, state.inner)

        # With "skip" every step is counted. With "stop" the count freezes at the last accepted step.
        if action == "skip":
            state = state._replace(steps=state.steps + 1, skipped=state.skipped + ~is_accepted)
        else:
            state = state._replace(steps=state.steps + is_accepted, stopped=state.stopped | ~is_finite)
        return new_updates, state._replace(inner=inner_state)

    return make_extra_args_transformation(init, update)
