"""Optax transformations that need more than `update(gradient, state, params)`, recognized by their states.

Some keep an iterate that is not their answer (lookahead, schedule-free methods, SAM between two outer steps). Some call
the objective themselves (Sophia, opaque SAM). What cannot be served is refused by name.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jaxtyping import PyTree

from . import trees
from .calls import Calls
from .errors import InputError

__all__ = ["Callbacks", "answer", "check_supported", "first_iterate", "query", "states"]


def states(inner: Any, kind: Any) -> list[Any]:
    """The states of this type in a transformation's state."""
    return [s for s in jax.tree.leaves(inner, is_leaf=lambda s: isinstance(s, kind)) if isinstance(s, kind)]


def check_supported(label: str, inner: Any) -> None:
    """Refuse a transformation that would take the mean gradient for something else."""
    if states(inner, optax.contrib.DifferentiallyPrivateAggregateState):
        got = f"{label} with dpsgd (differentially_private_aggregate), which needs the gradient of each example"
        raise InputError("solver", got, "one that takes the mean gradient; distributed.diff2 trains with privacy")


def _with_own_iterate(inner: Any) -> list[Any]:
    """The states of schedule-free methods, and of SAM unless it is opaque and hides its inner steps."""
    transparent = [state for state in states(inner, optax.contrib.SAMState) if state.cache is not None]
    return [*states(inner, optax.contrib.ScheduleFreeState), *transparent]


def first_iterate(label: str, inner: Any, x: PyTree) -> PyTree | None:
    """The `params` of a transformation whose iterate is not its answer, at the start `x`; None for all others."""
    if isinstance(inner, optax.LookaheadState):
        return optax.LookaheadParams(trees.copy_tree(x), trees.copy_tree(x))
    found = _with_own_iterate(inner)
    if not found:
        return None
    kept = found[0].cache if isinstance(found[0], optax.contrib.SAMState) else found[0].z
    if len(found) > 1 or jax.tree.structure(kept) != jax.tree.structure(x):
        got = f"{label} with schedule_free or sam for a part of the parameters"
        raise InputError("solver", got, "schedule_free or sam around the whole optimizer")
    return trees.copy_tree(x)


def query(iterate: PyTree, inner: Any) -> PyTree:
    """Where the next gradient is taken."""
    return iterate.fast if isinstance(inner, optax.LookaheadState) else iterate


def answer(iterate: PyTree, inner: Any) -> PyTree:
    """The parameters that the method's authors evaluate."""
    if isinstance(inner, optax.LookaheadState):
        return iterate.slow
    (state,) = _with_own_iterate(inner)
    if isinstance(state, optax.contrib.ScheduleFreeState):
        return optax.contrib.schedule_free_eval_params(state, iterate)
    return jax.tree.map(lambda now, kept: jnp.where(state.steps_since_sync == 0, now, kept), iterate, state.cache)


class Callbacks:
    """The functions of the objective that one `update` from the state `inner` takes, as `arguments`."""

    def __init__(self, objective: Callable[[PyTree], Any], inner: Any):
        self._objective, self._inner, self._gradients = objective, inner, 0
        self.arguments: dict[str, Any] = {}
        if states(inner, optax.contrib.SophiaState):
            self.arguments["obj_fn"] = objective
        if states(inner, optax.contrib.SAMState):
            self.arguments["grad_fn"] = self._gradient

    def _gradient(self, x: PyTree, _: int) -> PyTree:
        self._gradients += 1
        return jax.tree.map(jnp.conj, jax.grad(self._objective)(x))

    def calls(self, after: Any) -> Calls:
        """The oracle calls of that update, whose new state is `after`. Sophia's `nu` changes with each product."""
        pairs = zip(*(states(inner, optax.contrib.SophiaState) for inner in (self._inner, after)), strict=True)
        changes = (jax.tree.leaves(jax.tree.map(lambda a, b: jnp.any(a != b), old.nu, new.nu)) for old, new in pairs)
        return Calls(gradient=self._gradients, hvp=sum(jnp.any(jnp.stack(c)).astype(jnp.int32) for c in changes))
