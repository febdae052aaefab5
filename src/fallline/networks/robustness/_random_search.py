"""An attack without gradients, for models whose gradients vanish or mislead.

Each query changes the perturbation in a random window, and keeps the change unless the loss falls. The windows shrink
to single entries. For p = ∞ the perturbation stays at a corner of the ball, and for p = 2 on its surface.

Source: M. Andriushchenko, F. Croce, N. Flammarion and M. Hein, *Square Attack*, ECCV 2020 (arXiv 1912.00049). Here a
window is a box in inputs of any shape, and the step for p = 2 is a constant on the window, for which this window and
the previous one give up length.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float

from ...core.compilation.compiling import jit_adaptive_effort

__all__ = ["search_without_gradients"]

_BATCH_SIZE = 32  # small, since the rows that are left are padded to whole batches
_QUERIES_PER_ROUND = 80  # after which the rows that are misclassified leave the search
_MAX_CHANNELS = 4  # A shorter axis of an image holds colors. A window covers them all, each with its own sign.
_FIRST_WINDOW_FRACTION = 0.3  # of the entries
_SHRINKING_FRACTION = 0.7  # of the queries; the rest change single entries

# For p = 2 the steps' lengths fall between these fractions of the radius.
_FIRST_LENGTH = 1.0
_LAST_LENGTH = 0.1


def search_without_gradients(
    objective: Callable[[Array, Array], Array],
    x: np.ndarray,
    labels: np.ndarray,
    box: list[np.ndarray],
    radius: float,
    p: float,
    queries: int,
    random: np.random.Generator,
) -> Float[np.ndarray, " rows"]:
    """Return the largest `objective(labels, inputs)` that was found around each row of `x`. Infinity ends its search.

    `box` has the lower and the upper bounds on the inputs, in the shape of `x`.
    """
    shape = x.shape[1:]
    offsets = random.choice([-1, 1], x.shape).astype(x.dtype) if p == math.inf else np.zeros_like(x)
    values = np.full(len(x), -np.inf, x.dtype)
    round_count = math.ceil(queries / _QUERIES_PER_ROUND)
    for progress in np.linspace(0, 1, round_count * min(queries, _QUERIES_PER_ROUND)).reshape(round_count, -1):
        active = np.flatnonzero(values < np.inf)
        if not len(active):
            break
        steps = np.array([_draw_step(shape, fraction, random) for fraction in progress], x.dtype)
        for start in range(0, len(active), _BATCH_SIZE):
            rows = np.resize(active[start : start + _BATCH_SIZE], _BATCH_SIZE)
            bounds = [bound[rows] for bound in box]
            state = (offsets[rows], values[rows])
            offsets[rows], values[rows] = _try_steps(
                objective, x[rows], labels[rows], bounds, np.full(1, radius, x.dtype), state, steps, p
            )
    return values


def _draw_step(shape: tuple[int, ...], progress: float, random: np.random.Generator) -> np.ndarray:
    """Draw a step that is constant on a window in each channel. `progress` goes from 0 to 1 during the search."""
    is_image = len(shape) > 1 and max(shape) > _MAX_CHANNELS
    spatial_axes = [axis for axis, length in enumerate(shape) if length > _MAX_CHANNELS or not is_image]
    position_count = math.prod(shape[axis] for axis in spatial_axes)
    volume = (_FIRST_WINDOW_FRACTION * position_count) ** max(1 - progress / _SHRINKING_FRACTION, 0)

    window = [slice(None)] * len(shape)
    sign_shape = list(shape)
    for axis in spatial_axes:
        side = min(max(round(volume ** (1 / len(spatial_axes))), 1), shape[axis])
        start = random.integers(shape[axis] - side + 1)
        window[axis] = slice(start, start + side)
        sign_shape[axis] = 1

    step = np.zeros(shape)
    step[tuple(window)] = 2 * random.integers(2, size=sign_shape) - 1
    length = _FIRST_LENGTH * (_LAST_LENGTH / _FIRST_LENGTH) ** progress
    return length * step / np.linalg.norm(step)


@jit_adaptive_effort
def _try_steps(
    objective: Callable[[Array, Array], Array],
    x: ArrayLike,
    labels: ArrayLike,
    box: list[np.ndarray],
    radius: ArrayLike,
    state: tuple[ArrayLike, ArrayLike],
    steps: ArrayLike,
    p: float,
) -> tuple[Array, Array]:
    """Try each step in turn on all rows. `state` has their offsets in the unit ball, and the objective there."""
    row_axes = tuple(range(1, jnp.ndim(x)))

    def squared_norms(rows: Array) -> Array:
        return jnp.sum(rows**2, axis=row_axes, keepdims=True)

    def clip_to_box(offsets: Array) -> Array:
        return (jnp.clip(x + radius * offsets, *box) - x) / radius

    def propose(offsets: Array, step: Array, previous_step: Array) -> Array:
        if p == math.inf:
            # A window that already has the step's signs gets the opposite ones, so that no query is wasted.
            is_repeated = jnp.all(offsets * step >= 0, axis=row_axes, keepdims=True)
            return jnp.where(step == 0, offsets, jnp.sign(jnp.where(is_repeated, -step, step)))

        # Only two windows are rescaled, since a change of all entries would undo what was gained at a model's jumps.
        is_free = (step != 0) | (previous_step != 0)
        fixed = jnp.where(is_free, 0, offsets)
        free = jnp.where(is_free, clip_to_box(offsets + step), 0)
        slack = jnp.maximum(1 - squared_norms(fixed), 0)
        free_squares = squared_norms(free)
        return fixed + clip_to_box(free * jnp.sqrt(slack / jnp.where(free_squares > 0, free_squares, 1)))

    def query(state: tuple[Array, Array], step_pair: tuple[Array, Array]) -> tuple[tuple[Array, Array], None]:
        offsets, values = state
        proposal = propose(offsets, *step_pair)
        new_values = objective(jnp.asarray(labels), jnp.clip(x + radius * proposal, *box)).astype(values.dtype)
        is_accepted = new_values >= values  # Ties let the search cross plateaus.
        offsets = jnp.where(jnp.expand_dims(is_accepted, row_axes), proposal, offsets)
        return (offsets, jnp.fmax(values, new_values)), None

    return jax.lax.scan(query, jax.tree.map(jnp.asarray, state), (jnp.asarray(steps), jnp.roll(steps, 1, axis=0)))[0]
