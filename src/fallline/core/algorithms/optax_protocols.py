"""Optax transformations that need more than `update(gradient, state, params)`, recognized by their states.

Lookahead keeps two points. Sophia and opaque SAM call the objective themselves. What cannot be served is rejected by
name.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, PyTree

from ..arrays import trees
from ..errors import InputError
from ..results.calls import Calls

__all__ = ["ObjectiveCallbacks", "check_supported", "find_states", "gradient_point", "initial_lookahead_params"]


def find_states(optax_state: PyTree, state_type: type | tuple[type, ...]) -> list[PyTree]:
    """Return the parts of the Optax state `optax_state` that are instances of `state_type`."""
    nodes = jax.tree.leaves(optax_state, is_leaf=lambda node: isinstance(node, state_type))
    return [node for node in nodes if isinstance(node, state_type)]


def check_supported(label: str, optax_state: PyTree) -> None:
    """Refuse Optax's `dpsgd`, recognized by its state `optax_state`: it would mistake the mean gradient for a batch."""
    if find_states(optax_state, optax.contrib.DifferentiallyPrivateAggregateState):
        got = f"{label} with dpsgd (differentially_private_aggregate), which needs the gradient of each example"
        raise InputError(
            "solver", got, expected="one that takes the mean gradient; distributed.diff2 trains with privacy"
        )


def initial_lookahead_params(optax_state: PyTree, x: PyTree) -> PyTree | None:
    """Return the pair of fast and slow weights at `x` if `optax_state` is that of `optax.lookahead`, else None."""
    if isinstance(optax_state, optax.LookaheadState):
        return optax.LookaheadParams(trees.copy_tree(x), trees.copy_tree(x))
    return None


def gradient_point(iterate: PyTree, optax_state: PyTree) -> PyTree:
    """Return the point at which the next gradient is taken: the iterate, or the fast weights of `optax.lookahead`."""
    return iterate.fast if isinstance(optax_state, optax.LookaheadState) else iterate


class ObjectiveCallbacks:
    """The keyword `arguments` through which one Optax update calls the objective, and a count of these calls.

    `inner` is Optax's state before the update. Only Sophia and SAM take such arguments.
    """

    def __init__(self, objective: Callable[[PyTree], Array], optax_state: PyTree):
        self._objective = objective
        self._state_before = optax_state
        self._num_gradients = 0

        self.arguments: dict[str, Callable[..., PyTree]] = {}
        if find_states(optax_state, optax.contrib.SophiaState):
            self.arguments["obj_fn"] = objective
        if find_states(optax_state, optax.contrib.SAMState):
            self.arguments["grad_fn"] = self._gradient

    def _gradient(self, x: PyTree, _: int) -> PyTree:
        self._num_gradients += 1
        return jax.tree.map(jnp.conj, jax.grad(self._objective)(x))

    def count_calls(self, new_state: PyTree) -> Calls:
        """Count the oracle calls of the update that has led to the Optax state `new_state`."""
        old_states = find_states(self._state_before, optax.contrib.SophiaState)
        new_states = find_states(new_state, optax.contrib.SophiaState)

        # Sophia does not count its Hessian-vector products, but each changes its estimate `nu` of the diagonal.
        num_products = 0
        for old, new in zip(old_states, new_states, strict=True):
            has_changed = jax.tree.leaves(jax.tree.map(lambda a, b: jnp.any(a != b), old.nu, new.nu))
            num_products = num_products + jnp.any(jnp.stack(has_changed)).astype(jnp.int32)
        return Calls(gradient=self._num_gradients, hvp=num_products)
