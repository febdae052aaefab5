"""An attack without gradients, for models whose gradients vanish or mislead.

Each query changes the perturbation δ in a random window, and the windows shrink to single entries. For p = ∞, δ stays
at a corner of the ball, and a change is kept unless the loss falls.

For p = 2 the entries compete for length, and a query would seldom find both the entry that needs more and one that can
spare it. So δ stays a little inside the ball, and a change is kept unless the Lagrangian loss − μ‖δ‖² falls. The
multiplier μ is steered so that δ reaches the surface at the end.

Source: M. Andriushchenko, F. Croce, N. Flammarion and M. Hein, *Square Attack*, ECCV 2020 (arXiv 1912.00049), for
p = ∞. Here a window is a box in inputs of any shape.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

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

# For p = 2 the steps' lengths are spread over a decade of fractions of the radius, since a model's jumps have any size.
_MAX_LENGTH = 0.6
_MIN_LENGTH = 0.06
_MIN_UNCLIPPED_FRACTION = 0.3  # A step of which the box leaves less is reversed.
_CONTRACTION_PROBABILITY = 0.4  # Nearly as many queries must free length as spend it.
_REMOVAL_PROBABILITY = 0.3  # of a contraction; small ones cannot undo a step over a jump
_FIRST_SLACK = 0.3  # of the squared radius, which leaves room for nearly all steps
_FULL_CORRECTION_SLACK = 0.1  # A smaller error of the slack corrects the multiplier less, or it would overshoot.
_MAX_LOG_MULTIPLIER_CHANGE = 15.0  # during a search; the first guess may be off by orders of magnitude


class _Query(NamedTuple):
    """The random choices of a query, which all rows share. All but the `step` serve p = 2.

    A `factor` below 1 contracts the offset instead: in the step's window, or at this `quantile` of its mass.
    """

    step: ArrayLike
    factor: ArrayLike = 1.0
    quantile: ArrayLike = 0.0
    wanted_slack: ArrayLike = 0.0


class _Search(NamedTuple):
    """For each row: its offset in the unit ball, the objective there, the largest objective so far, and μ."""

    offsets: Array
    values: Array
    best_values: Array
    multipliers: Array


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
    best_values = np.full(len(x), -np.inf, x.dtype)
    state = (offsets, best_values.copy(), best_values, np.zeros_like(best_values))
    radius_and_rate = np.array([radius, _MAX_LOG_MULTIPLIER_CHANGE / queries], x.dtype)

    round_count = math.ceil(queries / _QUERIES_PER_ROUND)
    for progress in np.linspace(0, 1, round_count * min(queries, _QUERIES_PER_ROUND)).reshape(round_count, -1):
        active = np.flatnonzero(best_values < np.inf)
        if not len(active):
            break
        drawn = [_draw_query(shape, fraction, p, random) for fraction in progress]
        stacked = _Query(*(np.array(field, x.dtype) for field in zip(*drawn, strict=True)))
        for start in range(0, len(active), _BATCH_SIZE):
            rows = np.resize(active[start : start + _BATCH_SIZE], _BATCH_SIZE)
            bounds = [bound[rows] for bound in box]
            search = _Search(*(jnp.asarray(field[rows]) for field in state))
            search = _try_queries(objective, x[rows], labels[rows], bounds, radius_and_rate, search, stacked, p)
            for field, new_rows in zip(state, search, strict=True):
                field[rows] = new_rows
    return best_values


def _draw_query(shape: tuple[int, ...], progress: float, p: float, random: np.random.Generator) -> _Query:
    """Draw the choices of one query. `progress` goes from 0 to 1 during the search."""
    size_exponent = max(1 - progress / _SHRINKING_FRACTION, 0)
    if p == math.inf:
        return _Query(_draw_window(shape, size_exponent, random))

    window = _draw_window(shape, size_exponent * random.random(), random)
    length = _MAX_LENGTH * (_MIN_LENGTH / _MAX_LENGTH) ** random.random()
    factor = 1.0
    if random.random() < _CONTRACTION_PROBABILITY:
        factor = 0.0 if random.random() < _REMOVAL_PROBABILITY else 1 - random.random() ** 2
    return _Query(length * window, factor, quantile=random.random(), wanted_slack=_FIRST_SLACK * (1 - progress))


def _draw_window(shape: tuple[int, ...], size_exponent: float, random: np.random.Generator) -> np.ndarray:
    """Draw a unit step that is constant on a window in each channel. The exponent 0 gives a single position."""
    is_image = len(shape) > 1 and max(shape) > _MAX_CHANNELS
    spatial_axes = [axis for axis, length in enumerate(shape) if length > _MAX_CHANNELS or not is_image]
    position_count = math.prod(shape[axis] for axis in spatial_axes)
    volume = (_FIRST_WINDOW_FRACTION * position_count) ** size_exponent

    window = [slice(None)] * len(shape)
    sign_shape = list(shape)
    for axis in spatial_axes:
        side = min(max(round(volume ** (1 / len(spatial_axes))), 1), shape[axis])
        start = random.integers(shape[axis] - side + 1)
        window[axis] = slice(start, start + side)
        sign_shape[axis] = 1

    step = np.zeros(shape)
    step[tuple(window)] = 2 * random.integers(2, size=sign_shape) - 1
    return step / np.linalg.norm(step)


@jit_adaptive_effort
def _try_queries(
    objective: Callable[[Array, Array], Array],
    x: ArrayLike,
    labels: ArrayLike,
    box: list[np.ndarray],
    radius_and_rate: ArrayLike,
    search: _Search,
    queries: _Query,
    p: float,
) -> _Search:
    """Try each query in turn on all rows. The rate limits the change of log μ in a query."""
    radius, rate = jnp.asarray(radius_and_rate)

    def clip_to_box(offsets: Array) -> Array:
        return (jnp.clip(x + radius * offsets, *box) - x) / radius

    def try_query(search: _Search, query: _Query) -> tuple[_Search, None]:
        offsets, values, best_values, multipliers = search
        step = jnp.asarray(query.step)
        if p == math.inf:
            proposal = _move_to_corner(offsets, step)
        else:
            moved = _move_in_ball(offsets, step, clip_to_box)
            proposal = jnp.where(query.factor == 1, moved, _contract(offsets, query))
        new_values = objective(jnp.asarray(labels), jnp.clip(x + radius * proposal, *box)).astype(values.dtype)

        gains = new_values - values
        costs = multipliers * _sum_rows(proposal**2 - offsets**2).ravel()
        is_accepted = gains >= costs  # μ is 0 until the first gain, so that ties let the search cross a plateau.
        offsets = jnp.where(jnp.expand_dims(is_accepted, range(1, offsets.ndim)), proposal, offsets)

        if p == 2:
            # This is the multiplier of a linear margin that just vanishes on the surface.
            first_guess = jnp.where(jnp.isfinite(gains) & (gains > 0), jnp.maximum(abs(values), gains) / 2, 0)
            missing_slack = query.wanted_slack - (1 - _sum_rows(offsets**2).ravel())
            correction = jnp.exp(rate * jnp.clip(missing_slack / _FULL_CORRECTION_SLACK, -1, 1))
            multipliers = jnp.where(multipliers > 0, correction * multipliers, first_guess)
        values = jnp.where(is_accepted, new_values, values)
        return _Search(offsets, values, jnp.fmax(best_values, new_values), multipliers), None

    return jax.lax.scan(try_query, search, queries)[0]


def _move_to_corner(offsets: Array, step: Array) -> Array:
    """Give a window the signs of the step. If it has them already it gets the opposite ones, to waste no query."""
    is_repeated = _sum_rows(offsets * step < 0) == 0
    return jnp.where(step == 0, offsets, jnp.sign(jnp.where(is_repeated, -step, step)))


def _move_in_ball(offsets: Array, step: Array, clip_to_box: Callable[[Array], Array]) -> Array:
    """Add a step, within the box and the unit ball."""
    forward = clip_to_box(offsets + step)
    is_blocked = _sum_rows((forward - offsets) ** 2) < _MIN_UNCLIPPED_FRACTION**2 * jnp.sum(step**2)
    moved = jnp.where(is_blocked, clip_to_box(offsets - step), forward)

    # Only the window is rescaled, since a change of all entries would undo what was gained at a model's jumps.
    inside = jnp.where(step == 0, 0, moved)
    outside = jnp.where(step == 0, offsets, 0)
    slack = jnp.maximum(1 - _sum_rows(outside**2), 0)
    squares = _sum_rows(inside**2)
    return outside + inside * jnp.where(squares > slack, jnp.sqrt(slack / squares), 1)


def _contract(offsets: Array, query: _Query) -> Array:
    """Scale down the offsets in the query's window. For a tiny one, which is often empty, pick an entry by its size."""
    masses = jnp.cumsum(abs(offsets).reshape(len(offsets), -1), axis=1)
    picked = jnp.argmax(masses >= query.quantile * masses[:, -1:], axis=1, keepdims=True)
    is_picked = (jnp.arange(masses.shape[1]) == picked).reshape(offsets.shape)
    is_in_window = jnp.asarray(query.step) != 0
    is_contracted = jnp.where(is_in_window.sum() > _MAX_CHANNELS, is_in_window, is_picked)
    return jnp.where(is_contracted, query.factor * offsets, offsets)


def _sum_rows(rows: Array) -> Array:
    return jnp.sum(rows, axis=tuple(range(1, rows.ndim)), keepdims=True)
