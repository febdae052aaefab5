"""A costly branch that stays cheap under `vmap`, where `jax.lax.cond` computes it for every member of the batch."""

import functools
import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax.custom_batching import custom_vmap
from jaxtyping import Array, Bool, PyTree

from ...core.arrays import trees
from ...core.tracing.layout import constants_to_inputs, evaluate_jaxpr
from ...core.tracing.program import StaticPart

__all__ = ["rarely", "step_where"]


_MAX_GROUPS = 32  # into which a batch is divided; the members of one group take the costly branch together


def rarely[Result](
    is_needed: Bool[Array, ""], costly: Callable[..., Result], usual: Result, *arguments: PyTree
) -> Result:
    """Return `costly(*arguments)` if `is_needed`, and otherwise `usual`, a pytree of arrays with the same shapes.

    Under `vmap`, `jax.lax.cond` would compute `costly` for the whole batch. A custom batching rule computes `costly`
    only for the members of the batch that need it.

    `costly` must get all traced arrays as arguments. The result has no derivative in reverse mode.
    """
    # Trace `costly` once. The constants that it captures become the first inputs of the program.
    program, constants = constants_to_inputs(jax.make_jaxpr(costly)(*arguments))
    structure = jax.tree.structure(usual)

    @jax.jit
    def run_costly(*arguments: PyTree) -> PyTree:
        """Run the one trace of `costly`, however often the branch is batched."""
        return jax.tree.unflatten(structure, evaluate_jaxpr(program, [*constants, *jax.tree.leaves(arguments)]))

    @custom_vmap
    def branch(is_needed: Array, usual: PyTree, arguments: PyTree) -> PyTree:
        return jax.lax.cond(is_needed, lambda: run_costly(*arguments), lambda: usual)

    branch.def_vmap(functools.partial(_branch_in_batch, run_costly))
    return branch(is_needed, usual, arguments)


def _branch_in_batch(
    costly_branch: Callable[..., PyTree],
    batch_size: int,
    in_batched: Sequence[PyTree],
    is_needed: Array,
    usual_result: PyTree,
    arguments: PyTree,
) -> tuple[PyTree, PyTree]:
    """Overwrite `usual_result` with `costly_branch(*arguments)` for the members of a batch where `is_needed`.

    This is a batching rule for `custom_vmap`, whose flags `in_batched` say which inputs have a batch axis. The members
    are computed in groups of a fixed size, until no member is waiting.

    Return the results, and flags which say that all results have a batch axis.
    """
    condition_is_batched, usual_is_batched, arguments_are_batched = in_batched

    def add_batch_axis(array: Array, is_batched: bool) -> Array:
        return jnp.asarray(array) if is_batched else jnp.broadcast_to(array, (batch_size, *jnp.shape(array)))

    def compute_member(index: Array) -> PyTree:
        def select(array: Array, is_batched: bool) -> Array:
            return jnp.asarray(array)[index] if is_batched else array

        return costly_branch(*jax.tree.map(select, arguments, arguments_are_batched))

    def has_waiting_member(state: tuple[Array, PyTree]) -> Array:
        is_waiting, _ = state
        return jnp.any(is_waiting)

    def compute_group(state: tuple[Array, PyTree]) -> tuple[Array, PyTree]:
        """Compute the next group of waiting members, and store their results."""
        is_waiting, results = state
        # The last group is filled up with repetitions of a waiting member.
        group_size = math.ceil(batch_size / _MAX_GROUPS)
        group = jnp.flatnonzero(is_waiting, size=group_size, fill_value=jnp.argmax(is_waiting))
        group_results = jax.vmap(compute_member)(group)
        is_still_waiting = is_waiting.at[group].set(False)
        return is_still_waiting, jax.tree.map(lambda old, new: old.at[group].set(new), results, group_results)

    is_waiting = add_batch_axis(is_needed, condition_is_batched)
    results = jax.tree.map(add_batch_axis, usual_result, usual_is_batched)
    if batch_size > 0:
        _, results = jax.lax.while_loop(has_waiting_member, compute_group, (is_waiting, results))
    return results, jax.tree.map(lambda _: True, results)


def step_where[Result](
    is_needed: Bool[Array, ""], step: Callable[..., Result], state: Result, *parts: PyTree
) -> Result:
    """`step(*parts, state)` where it is needed, and the state elsewhere. `parts` may be problems and solvers.

    A loop under `vmap` continues with all members until the last is done. With this, a member pays for its own steps.
    """
    data, static = StaticPart.split(parts)

    def take_step(data: list[Array], state: Result) -> Result:
        return trees.cast_like(step(*static.join(data), state), state)

    return rarely(is_needed, take_step, state, data, state)
