"""Searches for lower values around a point.

Derivatives may be wrong: at a jump, with `stop_gradient`, by a custom rule. Values are not. So the objective is
computed along rays from the point, at growing distances. If the first value that differs is lower, the point is not a
minimum.
"""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_with_problem
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from .newton_step import shifted_value_and_gradient

__all__ = [
    "DescentStep",
    "evaluate_along_rays",
    "find_endless_descent",
    "search_rays_for_descent",
    "search_zero_weights_for_descent",
]

_POINTS_PER_BLOCK = 64  # points that are evaluated at once
_BATCH_COORDINATES = 100_000  # total coordinates of the points that are evaluated in one batch
_MAX_ARRAY_GROUPS = 4  # of arrays, which are tried
_GROWTH_FACTORS = 10.0 ** (np.arange(1, 33) / 8)  # by which factors arrays grow
_TINY_FRACTION = 1e-5  # a value that falls below this part of the first one, but not to 0, falls forever

# The search for small weights that revive a unit whose weights are all 0.
_NUM_RANDOM_STARTS = 8  # random starts
_SPHERE_STEPS = 30  # gradient steps from each, after which the steps have shrunk to a twentieth
_REVIVAL_DISTANCE = 1e-4  # relative size of the weights; terms of degree 2 then keep half of their digits


@jit_with_problem
def evaluate_along_rays(problem: Problem, x: PyTree, directions: Array, steps: Array) -> Float[Array, "rows steps"]:
    """Return f(x + t v) for each row v and each step t, evaluated in batches that bound the memory."""
    flat = trees.flatten(x)

    def evaluate(index: Array) -> Array:
        v = directions[index // len(steps)]
        t = steps[index % len(steps)]
        return jnp.asarray(problem.value(trees.unflatten(flat + t * v, x)), flat.dtype)

    # The batch size divides the number of points, since a smaller last batch would be compiled separately.
    num_points = len(directions) * len(steps)
    max_batch_size = max(1, min(_POINTS_PER_BLOCK, _BATCH_COORDINATES // flat.size))
    batch_size = next(size for size in range(max_batch_size, 0, -1) if num_points % size == 0)

    # A batch of one is left out: its gathers are twice as slow as the slices of a plain loop.
    values = jax.lax.map(evaluate, jnp.arange(num_points), batch_size=batch_size if batch_size > 1 else None)
    return values.reshape(len(directions), len(steps))


@dataclasses.dataclass(frozen=True)
class DescentStep:
    """A point below another one: `step` along the unit vector `direction`, lower by `decrease`."""

    direction: np.ndarray
    step: float
    decrease: float


def search_rays_for_descent(
    problem: Problem,
    x: PyTree,
    value: float,
    directions: np.ndarray,
    point_scale: float,
    directional_derivatives: np.ndarray,
    min_decrease: float,
) -> tuple[DescentStep | None, Calls]:
    """Search rays from `x` for one on which the first significant change of the value is a decrease.

    **Arguments:**
    - `value`, `point_scale`: the objective at `x`, and the norm of `x`.
    - `directions`: unit vectors, as rows. Each gives a forward and a backward ray.
    - `directional_derivatives`: the slope along each of the `directions`.
    - `min_decrease`: changes up to this size count as rounding errors.

    Return the step to the lowest point on such rays or None, and the calls that were made.
    """
    # The distances grow by factors of 8, from near the rounding error of the point to beyond its norm.
    num_distances = int(np.log2(0.25 / float(np.finfo(directions.dtype).eps)) / 3)
    distances = point_scale * 8.0 ** np.arange(2 - num_distances, 2)
    steps = np.concatenate([distances, -distances])
    values = np.asarray(evaluate_along_rays(problem, x, directions, steps.astype(directions.dtype)), np.float64)
    calls = Calls(value=values.size)

    # Each row gives two rays, forward and then backward. `changes` has the shape (rays, distances).
    changes = np.where(np.isfinite(values), values, np.inf).reshape(2 * len(directions), num_distances) - value
    ray_slopes = np.stack([directional_derivatives, -directional_derivatives], 1).reshape(-1, 1)

    # Where large terms cancel, rounding errors are larger than the value suggests. The changes over the shortest
    # distances show how large they are.
    min_decrease = max(min_decrease, 30 * float(np.quantile(np.abs(changes[:, :2]), 0.4)))

    # A change is significant if it exceeds the rounding errors plus twice the decrease that the slope explains.
    is_significant = np.abs(changes) > min_decrease + 2 * np.maximum(0, -ray_slopes * distances)
    first_changes = changes[np.arange(len(changes)), np.argmax(is_significant, axis=1)]
    falls_first = is_significant.any(axis=1) & (first_changes < 0)
    if not falls_first.any():
        return None, calls

    # Take the lowest point on the rays that fall first. Even rays run forward, and odd ones backward.
    ray, distance_index = np.unravel_index(np.argmin(np.where(falls_first[:, None], changes, np.inf)), changes.shape)
    sign = 1 if ray % 2 == 0 else -1
    step = sign * float(distances[distance_index])
    return DescentStep(directions[ray // 2], step=step, decrease=-float(changes[ray, distance_index])), calls


def find_endless_descent(
    problem: Problem, x: PyTree, value: float, flat_point: np.ndarray, gradient: np.ndarray
) -> tuple[str, Calls]:
    """Find arrays of the pytree `x` whose growth lowers the value toward 0 without end, as in a cross-entropy loss.

    `flat_point` is `x` as one vector, and `value` and `gradient` belong to that point. A group of arrays is multiplied
    by up to 10,000: all of them, one, or two neighbors such as weights and biases. Return the names of the first group
    that qualifies, or an empty string, and the calls that were made.
    """
    calls = Calls()
    leaves = jax.tree_util.tree_leaves_with_path(x)
    leaf_of_entry = np.repeat(np.arange(len(leaves)), [np.size(leaf) for _, leaf in leaves])
    if len(leaf_of_entry) != flat_point.size:  # complex numbers take two entries each, and are not handled
        return "", calls

    # Keep the groups whose growth lowers the value to first order, as (slope, norm, group, unit direction).
    indices = range(len(leaves))
    groups = [list(indices), *([i, i + 1] for i in indices[:-1]), *([i] for i in indices)]
    candidates = []
    for group in groups:
        growth = np.where(np.isin(leaf_of_entry, group), flat_point, 0)
        norm = float(np.linalg.norm(growth))
        slope = float(growth @ gradient) / norm if norm > 0 else 0.0
        if slope < 0:
            candidates.append((slope, norm, group, growth / norm))

    steepest = sorted(candidates, key=lambda candidate: candidate[0])[:_MAX_ARRAY_GROUPS]
    for _, norm, group, direction in steepest:
        steps = (norm * (_GROWTH_FACTORS - 1)).astype(gradient.dtype)
        rays = direction[None].astype(gradient.dtype)
        (values,) = np.asarray(evaluate_along_rays(problem, x, rays, steps), np.float64)
        calls += Calls(value=len(steps))

        # A loss that is 0 from some point on, such as a hinge, passes no tiny positive values.
        is_monotone = (np.diff(values) <= 0).all()
        has_tiny_value = ((values > 0) & (values < _TINY_FRACTION * value)).any()
        if is_monotone and has_tiny_value:
            names = ", ".join(jax.tree_util.keystr(leaves[i][0]) or "x" for i in group)
            return names, calls
    return "", calls


def search_zero_weights_for_descent(
    problem: Problem, x: PyTree, value: float, indices: np.ndarray, point_scale: float, random: np.random.Generator
) -> tuple[DescentStep | None, Calls]:
    """Search for small values of the coordinates `indices` of `x`, which are all 0, that lower the objective's `value`.

    Near 0 the objective changes like a homogeneous function of degree 2, so only the direction v matters. It is
    optimized by gradient steps on the unit sphere, from a few random starts. `point_scale` is the norm of the point.
    Return the lower point or None, and the calls that were made.
    """
    distance = _REVIVAL_DISTANCE * point_scale
    dtype = np.dtype(trees.real_dtype(x))
    n = trees.flat_size(x)
    is_searched = np.isin(np.arange(n), indices)

    best_direction = np.zeros(n)
    best_value = np.inf
    for _ in range(_NUM_RANDOM_STARTS):
        v = np.zeros(n)
        v[indices] = random.standard_normal(len(indices))
        for iteration in range(_SPHERE_STEPS):
            v /= np.linalg.norm(v)
            trial_value, gradient, _ = shifted_value_and_gradient(problem, x, (distance * v).astype(dtype))
            if float(trial_value) < best_value:
                best_direction = v.copy()
                best_value = float(trial_value)

            # Step against the part of the gradient that is tangent to the sphere, with a shrinking length.
            tangent = np.where(is_searched, np.asarray(gradient, np.float64), 0)
            tangent -= (tangent @ v) * v
            tangent_norm = float(np.linalg.norm(tangent))
            if not tangent_norm > 0:
                break
            v -= tangent / tangent_norm * 0.9**iteration

    calls = Calls(gradient=_NUM_RANDOM_STARTS * _SPHERE_STEPS)
    decrease = value - best_value
    if decrease > 100 * float(np.finfo(dtype).eps) * abs(value):
        return DescentStep(best_direction.astype(dtype), distance, decrease), calls
    return None, calls
