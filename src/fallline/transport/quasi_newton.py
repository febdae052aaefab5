"""L-BFGS for convex functions that may have kinks, in one compiled loop.

The step along a direction is found by halving and doubling until it meets the weak conditions of Wolfe: the value has
fallen enough, and the slope has risen enough. Optax's search bounds the slope from both sides, which no step may meet
where the slope jumps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int

from ..parts._lbfgs import Memory
from ..parts._wolfe import Scalar, Search, init_wolfe_search, try_step_length

__all__ = ["Memory", "Run", "continue_lbfgs", "init_lbfgs", "minimize_by_lbfgs"]

_MAX_TRIALS = 30  # per line search: after so many halvings a step is lost in float32

# A run has stalled on a kink if its value hardly falls over a window of steps while its gradient stays large.
_STALL_WINDOW = 20
_MIN_DECREASE = 1e-6
_MIN_KINK_GRADIENT = 1e-3


class Run(NamedTuple):
    """The state of L-BFGS: the last point, and the direction from there.

    `is_stuck` says that the value has hardly fallen in a window, or that a line search has failed.
    """

    x: Float[Array, " n"]
    value: Float[Array, ""]
    gradient: Float[Array, " n"]
    memory: Memory
    direction: Float[Array, " n"]
    steps: Int[Array, ""]
    value_at_window_start: Float[Array, ""]
    is_stuck: Bool[Array, ""]


def minimize_by_lbfgs(
    fn: Callable[[Array], tuple[Array, Array]], x: Float[Array, " n"], tolerance: float | Array, steps: int | Array
) -> tuple[Float[Array, " n"], Float[Array, ""], Int[Array, ""]]:
    """Minimize `fn`, which returns a value and a gradient. Return the last point, its value, and the number of steps.

    It ends when the magnitudes of the gradient's entries add up to at most `tolerance`, or where the value hardly falls
    because of a kink. Values are taken to be of the order of 1: a rise by a few units of rounding does not count.
    """
    run = continue_lbfgs(fn, init_lbfgs(x), tolerance, steps)
    return run.x, run.value, run.steps - 1


def init_lbfgs(x: Float[Array, " n"]) -> Run:
    """Make the initial state of L-BFGS at x, without evaluating the function.

    The direction is 0 and the value infinite, so the first step stays at x, is accepted, and fills in the value and the
    gradient there.
    """
    zeros = jnp.zeros_like(x)
    infinity = jnp.full((), jnp.inf, x.dtype)
    return Run(
        x=x,
        value=infinity,
        gradient=zeros,
        memory=Memory.empty(x),
        direction=zeros,
        steps=jnp.int32(0),
        value_at_window_start=infinity,
        is_stuck=jnp.bool_(False),
    )


def continue_lbfgs(
    fn: Callable[[Array], tuple[Array, Array]], start: Run, tolerance: float | Array, steps: int | Array
) -> Run:
    """Continue L-BFGS from the state `start`, for a function `fn` that returns a value and a gradient.

    The run ends when the gradient's 1-norm is at most `tolerance`, after `steps` steps in all, or when it is stuck. It
    is stuck if a line search has failed, or if `_accept_step` finds that the value has stalled.
    """

    # Each iteration of the single loop below is one trial of a line search. With a nested loop for the search, all runs
    # of a `vmap` would wait for the longest search in each step.
    def try_one_length(state: tuple[Run, Search]) -> tuple[Run, Search]:
        """Try one step length. If it is accepted, move there and begin the next line search; else go on searching."""
        run, search = state

        search = _try_next_length(fn, run, search)
        x, value, gradient = search.point
        moved_run = _accept_step(run, x, value, gradient)
        if_accepted = (moved_run, _begin_line_search(moved_run))
        if_rejected = (run._replace(is_stuck=search.trials >= _MAX_TRIALS), search)
        return jax.tree.map(lambda a, b: jnp.where(search.is_found, a, b), if_accepted, if_rejected)

    def is_unfinished(state: tuple[Run, Search]) -> Array:
        run, _ = state

        # `run.steps` also counts the evaluation of the start. So the gradient is valid only once it is above 0, and the
        # limit allows `steps` + 1.
        has_converged = (run.steps > 0) & (jnp.sum(jnp.abs(run.gradient)) <= tolerance)
        return ~has_converged & (run.steps <= steps) & ~run.is_stuck

    run, _ = jax.lax.while_loop(is_unfinished, try_one_length, (start, _begin_line_search(start)))
    return run


def _try_next_length(fn: Callable[[Array], tuple[Array, Array]], run: Run, search: Search) -> Search:
    """Evaluate `fn` at the next step length of the Wolfe line search along `run.direction`, and update the search.

    `try_step_length` chooses the length and applies Wolfe's tests, with the two callbacks below. A point is a triple
    (x, value, gradient). A slope is the inner product of a gradient with the step.
    """

    def evaluate(length: Scalar) -> tuple[tuple[Array, ...], Array, Array]:
        """Return the record (x, value, gradient, end slope), and the value and the start slope for Armijo's test."""
        step = run.direction * length
        x = run.x + step
        value, gradient = fn(x)
        trial_record = (x, value, gradient, jnp.vdot(gradient, step))
        return trial_record, value, jnp.vdot(run.gradient, step)

    def read_trial(trial_record: tuple[Array, ...]) -> tuple[tuple[Array, ...], Array]:
        """Split a record into the point and the end slope, which the curvature test needs."""
        x, value, gradient, end_slope = trial_record
        return (x, value, gradient), end_slope

    value_rounding_error = 4 * float(jnp.finfo(run.x.dtype).eps)  # a rise of the value that is still tolerated
    return try_step_length(
        search, run.value, evaluate, read_trial, max_trials=_MAX_TRIALS, value_rounding_error=value_rounding_error
    )


def _begin_line_search(run: Run) -> Search:
    return init_wolfe_search((run.x, run.value, run.gradient), run.value)


def _accept_step(run: Run, x: Array, value: Array, gradient: Array) -> Run:
    """Move to the point that the line search accepted, update the L-BFGS memory, and compute the next direction.

    Progress is checked after each window of `_STALL_WINDOW` steps. The run is stuck at a kink if the value has hardly
    fallen during the window, although the gradient is still large.
    """
    memory = run.memory.add_pair(x - run.x, gradient - run.gradient)

    ends_window = run.steps % _STALL_WINDOW == 0
    has_hardly_fallen = run.value_at_window_start - value < _MIN_DECREASE
    is_steep = jnp.sum(jnp.abs(gradient)) > _MIN_KINK_GRADIENT

    return Run(
        x=x,
        value=value,
        gradient=gradient,
        memory=memory,
        direction=-memory.apply_inverse_hessian(gradient),
        steps=run.steps + 1,
        value_at_window_start=jnp.where(ends_window, value, run.value_at_window_start),
        is_stuck=ends_window & has_hardly_fallen & is_steep,
    )
