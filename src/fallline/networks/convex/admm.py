"""The alternating direction method of multipliers, for min f(u) + Σ_i g_i(z_i) with z_i = K_i u.

    u ← argmin f(u) + Σ_i ρ_i/2 ‖K_i u − z_i + λ_i‖²
    z ← argmin Σ_i g_i(z_i) + ρ_i/2 ‖K_i u − z_i + λ_i‖²
    λ_i ← λ_i + K_i u − z_i

Each ρ_i is doubled or halved after some steps, when its primal and its dual residual are far apart.

Source: S. Boyd, N. Parikh, E. Chu, B. Peleato and J. Eckstein, *Distributed Optimization and Statistical Learning via
the Alternating Direction Method of Multipliers*, 2011, Sections 3.1.1 and 3.4.1.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple, ParamSpec, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.compilation.compiling import QuickCompileJit
from ...core.errors import is_inside_jax_transform
from ...core.running._host_loop import run_host_loop
from ...parts._number_types import Count, Scalar

__all__ = ["Split", "admm", "run_admm_in_chunks", "size_aware_jit"]

_STEPS_PER_ROUND = 50  # steps with the same ρ, which share one factorization
_OVER_RELAXATION = 1.6  # factors between 1.5 and 1.8 usually speed ADMM up
_MAX_RHO_CHANGE = 2  # the factor by which ρ may grow or shrink after a round
_TOLERANCE = 1e-12  # for the relative residuals; smaller ones are rounding errors of float64
_TINY = 1e-200  # added to denominators that may be zero
_MAX_QUICK_COMPILE_SIZE = 1500  # numbers in the arguments, up to which compiling takes longer than running
_MULTIPLICATIONS_PER_CHUNK = 2**29  # between two looks at the progress and at Ctrl-C

Blocks = tuple[Array, ...]
"""An array for each term g_i."""

PenaltyWeights = tuple[Scalar, ...]
"""The weight ρ_i of each term in the augmented Lagrangian."""

LinearStep = Callable[[Blocks, PyTree], tuple[Blocks, PyTree]]
"""The update of u, as a function `(z − λ, memory) -> (K u, memory)`."""

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class Split(NamedTuple):
    """The state of ADMM.

    `copies` are the z_i, `duals` the scaled multipliers λ_i, and `penalty_parameters` the ρ_i. `memory` holds whatever
    else the steps of a program carry along.
    """

    copies: Blocks
    duals: Blocks
    penalty_parameters: PenaltyWeights
    memory: PyTree
    steps: Count = 0


def admm(
    make_linear_step: Callable[[Split], LinearStep],
    prox: Callable[[Blocks, PenaltyWeights], Blocks],
    start: Split,
    steps: Count,
    after_round: Callable[[Split], Split] = lambda split: split,
    *,
    resumed_state: Split | None = None,
) -> Split:
    """Run ADMM in rounds of 50 steps, until its residuals vanish or it has taken `steps` steps in all.

    The state of ADMM is a `Split`. It has the variables z, their scaled multipliers λ, the penalty parameters ρ, and
    the number of steps. The parameters ρ are fixed during a round.

    **Arguments:**
    - `make_linear_step(state)` factorizes what depends on ρ, and returns the update of u.
    - `prox(K u + λ, ρ)` is the update of z.
    - `after_round(state)` may change the state after each round.
    - `resumed_state` is the state of an earlier run. It replaces `start` if it has taken any steps.
    """

    def run_round(carry: tuple[Split, Array, Array]) -> tuple[Split, Array, Array]:
        """Take one round of steps with fixed penalty parameters ρ, and then adapt ρ.

        The carry has the state, the number of steps so far, and the largest relative residual.
        """
        state, steps_taken, _ = carry
        round_steps = jnp.minimum(_STEPS_PER_ROUND, steps - steps_taken)
        new_state, residuals = _take_steps(make_linear_step(state), prox, state, round_steps)
        balanced_state = _balance_penalty_weights(new_state, residuals)
        return after_round(balanced_state), steps_taken + round_steps, jnp.max(residuals)

    def should_continue(carry: tuple[Split, Array, Array]) -> Array:
        _, steps_taken, max_residual = carry
        return (steps_taken < steps) & (max_residual > _TOLERANCE)

    if resumed_state is not None:
        has_started = resumed_state.steps > 0
        start = jax.tree.map(lambda stored, fresh: jnp.where(has_started, stored, fresh), resumed_state, start)

    # `after_round` may build a new state, whose step count is 0. So the count travels separately during the loop.
    initial_steps = jnp.asarray(start.steps, jnp.int32)
    initial_residual = jnp.asarray(jnp.inf)
    carry = (start._replace(steps=0), initial_steps, initial_residual)
    final, steps_taken, _ = jax.lax.while_loop(should_continue, run_round, carry)
    return final._replace(steps=steps_taken)


def _take_steps(
    solve: LinearStep, prox: Callable[[Blocks, PenaltyWeights], Blocks], state: Split, steps: Array
) -> tuple[Split, Float[Array, "terms 2"]]:
    """Take `steps` steps of over-relaxed ADMM with fixed penalty weights ρ_i.

    The state holds the `copies` z_i of the images K_i u, and their scaled multipliers λ_i as `duals`. With the
    relaxation α > 1, one step is

        u = the minimizer of f(u) + Σ_i ρ_i/2 ‖K_i u − (z_i − λ_i)‖²
        p_i = α K_i u + (1 − α) z_i + λ_i
        z ← prox(p, ρ),  λ ← p − z

    `solve(z − λ, memory)` does the minimization. It returns the images K_i u, and the memory for its next call.

    Return the new state, and the relative primal and dual residual of each term in the last step.
    """

    def step(_: Array, carry: tuple[Blocks, Blocks, PyTree, Array]) -> tuple[Blocks, Blocks, PyTree, Array]:
        copies, duals, memory, _ = carry
        targets = tuple(z - dual for z, dual in zip(copies, duals, strict=True))
        images, new_memory = solve(targets, memory)

        relaxed_points = tuple(
            _OVER_RELAXATION * image + (1 - _OVER_RELAXATION) * z + dual
            for image, z, dual in zip(images, copies, duals, strict=True)
        )
        new_copies = prox(relaxed_points, state.penalty_parameters)
        new_duals = tuple(point - z for point, z in zip(relaxed_points, new_copies, strict=True))
        residuals = jnp.stack(list(map(_relative_residuals, images, copies, new_copies, new_duals)))
        return new_copies, new_duals, new_memory, residuals

    placeholder_residuals = jnp.ones((len(state.copies), 2))
    initial_carry = (state.copies, state.duals, state.memory, placeholder_residuals)
    copies, duals, memory, residuals = jax.lax.fori_loop(0, steps, step, initial_carry)
    return Split(copies, duals, state.penalty_parameters, memory), residuals


def _balance_penalty_weights(state: Split, residuals: Float[Array, "terms 2"]) -> Split:
    """Raise each ρ_i whose primal residual exceeds its dual one, lower the others, and rescale the λ_i to match."""
    primal_residuals, dual_residuals = (residuals + _TINY).T
    factors = tuple(jnp.clip(jnp.sqrt(primal_residuals / dual_residuals), 1 / _MAX_RHO_CHANGE, _MAX_RHO_CHANGE))
    weights = tuple(weight * factor for weight, factor in zip(state.penalty_parameters, factors, strict=True))
    duals = tuple(dual / factor for dual, factor in zip(state.duals, factors, strict=True))
    return state._replace(duals=duals, penalty_parameters=weights)


def _relative_residuals(image: Array, old_copy: Array, new_copy: Array, dual: Array) -> Array:
    """Return the primal residual K u − z relative to its terms, and the change of z relative to the multiplier."""

    def norm(array: Array) -> Array:
        return jnp.linalg.norm(array.ravel())

    primal_residual = norm(image - new_copy) / (jnp.maximum(norm(image), norm(new_copy)) + _TINY)
    dual_residual = norm(new_copy - old_copy) / (norm(dual) + _TINY)
    return jnp.stack([primal_residual, dual_residual])


def run_admm_in_chunks(
    label: str, fit: Callable[[Count, Split | None], PyTree], steps: int, multiplications_per_step: int
) -> PyTree:
    """Run up to `steps` steps of ADMM in compiled chunks, between which progress, checkpoints and Ctrl-C are handled.

    **Arguments:**
    - `label`: the name of the run in the progress display.
    - `fit`: `fit(step_limit, state)` continues ADMM from `state` up to step number `step_limit`, or starts afresh if
      `state` is None. Its result has the field `admm_state`.
    - `multiplications_per_step`: the approximate cost of a step, which sets the size of a chunk.

    Return the last result of `fit`.
    """
    # ADMM adapts its penalty parameters after each round of steps, so a chunk consists of whole rounds.
    rounds_per_chunk = max(_MULTIPLICATIONS_PER_CHUNK // (_STEPS_PER_ROUND * multiplications_per_step), 1)
    chunk_steps = _STEPS_PER_ROUND * rounds_per_chunk

    def make_zero_result() -> PyTree:
        """Return zeros in the structure of a result. Its state has taken no steps, so `admm` starts afresh."""
        shapes = jax.eval_shape(lambda: fit(steps, None))
        return jax.tree.map(lambda leaf: np.zeros(leaf.shape, leaf.dtype), shapes)

    def run_chunk(result: PyTree | None, step_limit: int) -> PyTree:
        """Continue from the previous chunk's result up to step number `step_limit`."""
        admm_state = None if result is None else jax.tree.map(np.asarray, result.admm_state)
        return fit(step_limit, admm_state)

    def count_steps_taken(result: PyTree | None) -> int:
        return 0 if result is None else int(result.admm_state.steps)

    def get_iterate(result: PyTree | None) -> Blocks | None:
        """Return ADMM's variables z, which a callback gets to see."""
        return None if result is None else result.admm_state.copies

    # None and a zero result both make ADMM start afresh, but `fit` compiles separately for None. With several chunks,
    # start from the zero result, so that one compiled program serves all chunks.
    start = None if steps <= chunk_steps else make_zero_result()
    loop = run_host_loop(
        label,
        start,
        run_chunk,
        steps,
        chunk=chunk_steps,
        count=count_steps_taken,
        get_point=get_iterate,
        template=make_zero_result,  # gives the structure in which to load a checkpoint
    )
    return loop.state


def size_aware_jit(*static: str) -> Callable[[Callable[_Arguments, _Result]], Callable[_Arguments, _Result]]:
    """Return a decorator like `jax.jit` with these `static` arguments, which compiles less thoroughly for small data.

    For small positional arguments, compiling would take longer than running, so they get a `QuickCompileJit`, which
    compiles sooner and runs slower. Inside a transformation of JAX the ordinary `jit` is used.
    """

    def decorate(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        quick_program = QuickCompileJit(function, static)
        optimized_program = jax.jit(function, static_argnames=static)

        @functools.wraps(function)
        def call(*args: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
            data_size = sum(np.size(leaf) for leaf in jax.tree.leaves(args))
            if data_size <= _MAX_QUICK_COMPILE_SIZE and not is_inside_jax_transform():
                return quick_program(*args, **options)
            return optimized_program(*args, **options)

        return call

    return decorate
