"""Searches for lower values around a point.

Derivatives may be wrong: at a jump, with `stop_gradient`, by a custom rule. Values are not. So the objective is
computed along rays from the point, at growing distances. If the first value that differs is lower, the point is not a
minimum.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...._deprecated import serve_old_names
from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.objectives.problem import Problem
from ....core.results.calls import Calls
from ...rounding import SUM_ERROR_IN_EPSILONS
from .host_derivatives import HostDerivatives
from .newton_step import shifted_value_and_gradient
from .spectrum import Derivatives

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
_TRIAL_WEIGHT_SIZE = 1e-4  # relative size of the weights; terms of degree 2 then keep half of their digits
_SPHERE_STEP_DECAY = 0.9  # each gradient step on the sphere is this fraction of the step before

# The noise of the value is a multiple of a typical change over the shortest distances.
_NUM_NOISE_DISTANCES = 2
_NOISE_QUANTILE = 0.4
_NOISE_MARGIN = 30


def evaluate_along_rays(problem: Derivatives, x: PyTree, directions: np.ndarray, steps: np.ndarray) -> np.ndarray:
    """Return f(x + t v), with a row for each row v of `directions` and a column for each step t."""
    if isinstance(problem, HostDerivatives):
        return np.array([[problem.value(t * v) for t in steps] for v in directions])
    return _evaluate_in_batches(problem, x, directions, steps)


@jit_with_problem
def _evaluate_in_batches(problem: Problem, x: PyTree, directions: Array, steps: Array) -> Float[Array, "rows steps"]:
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
    problem: Derivatives,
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

    Return the step to the lowest point on such rays or None, and the count of evaluations.
    """
    distances = point_scale * _choose_relative_distances(directions.dtype)
    signed_distances = np.concatenate([distances, -distances])
    values = np.asarray(
        evaluate_along_rays(problem, x, directions, signed_distances.astype(directions.dtype)), np.float64
    )
    calls = Calls(value=values.size)

    # These arrays have the axes (direction, forward or backward, distance).
    ray_signs = (1, -1)
    changes = np.where(np.isfinite(values), values, np.inf).reshape(len(directions), len(ray_signs), -1) - value
    slopes = np.stack([directional_derivatives, -directional_derivatives], axis=1)[..., None]

    # Where large terms cancel, rounding errors are larger than the value suggests. The changes over the shortest
    # distances consist of these errors.
    changes_near_x = np.abs(changes[..., :_NUM_NOISE_DISTANCES])
    measured_noise = _NOISE_MARGIN * float(np.quantile(changes_near_x, _NOISE_QUANTILE))
    noise = max(min_decrease, measured_noise)

    # The caller has already accepted the gradient as small. So ignore changes up to twice the decrease that the slope
    # explains.
    decreases_from_slope = np.maximum(0, -slopes * distances)
    is_significant = np.abs(changes) > noise + 2 * decreases_from_slope

    # On each ray, find the nearest significant change: `argmax` gives the first True. The ray counts as falling if that
    # change is negative.
    first_significant_index = np.argmax(is_significant, axis=-1, keepdims=True)
    first_changes = np.take_along_axis(changes, first_significant_index, axis=-1)
    is_falling_ray = is_significant.any(axis=-1, keepdims=True) & (first_changes < 0)
    if not is_falling_ray.any():
        return None, calls

    lowest_index = np.unravel_index(np.argmin(np.where(is_falling_ray, changes, np.inf)), changes.shape)
    direction_index, sign_index, distance_index = lowest_index
    step = ray_signs[int(sign_index)] * float(distances[distance_index])
    return DescentStep(directions[direction_index], step=step, decrease=-float(changes[lowest_index])), calls


def _choose_relative_distances(dtype: np.dtype) -> np.ndarray:
    """Return ascending powers of 8, from somewhat above the machine epsilon of `dtype` up to 8."""
    usable_bits = np.log2(0.25 / float(np.finfo(dtype).eps))  # all but the last two bits of the mantissa
    bits_per_distance = 3  # since 8 = 2³
    num_distances = int(usable_bits / bits_per_distance)
    largest_exponent = 1
    smallest_exponent = largest_exponent - num_distances + 1
    return 8.0 ** np.arange(smallest_exponent, largest_exponent + 1)


class _GrowingArrays(NamedTuple):
    """Some arrays of a point, and the ray on which they are all multiplied by a growing factor."""

    indices: list[int]  # of the arrays, among the leaves of the point
    norm: float  # of these arrays together
    direction: np.ndarray  # a flat unit vector
    slope: float  # of the objective along the direction


def find_endless_descent(
    problem: Derivatives, x: PyTree, value: float, flat_point: np.ndarray, gradient: np.ndarray
) -> tuple[str, Calls]:
    """Find arrays of the pytree `x` whose growth lowers the value toward 0 without end, as in a cross-entropy loss.

    `flat_point` is `x` as one vector, and `value` and `gradient` belong to that point. A few promising groups of arrays
    are tried in turn. Each group is multiplied by the `_GROWTH_FACTORS`, which go up to 10,000.

    Return the names of the first group that qualifies or an empty string, and the count of evaluations.
    """
    calls = Calls()
    leaves = jax.tree_util.tree_leaves_with_path(x)
    paths = [path for path, _ in leaves]
    array_sizes = [np.size(leaf) for _, leaf in leaves]
    if sum(array_sizes) != flat_point.size:  # Complex numbers take two entries each, and are not handled.
        return "", calls

    candidates = _list_downhill_groups(array_sizes, flat_point, gradient)
    for group in sorted(candidates, key=lambda candidate: candidate.slope)[:_MAX_ARRAY_GROUPS]:
        # Multiplying the group by a factor moves the point by (factor − 1) · norm.
        steps = (group.norm * (_GROWTH_FACTORS - 1)).astype(gradient.dtype)
        rays = group.direction[None].astype(gradient.dtype)
        (values,) = np.asarray(evaluate_along_rays(problem, x, rays, steps), np.float64)
        calls += Calls(value=len(steps))

        # The values must become tiny while still positive. A hinge loss fails this test, since it drops to exactly 0.
        is_monotone = (np.diff(values) <= 0).all()
        has_tiny_value = ((values > 0) & (values < _TINY_FRACTION * value)).any()
        if is_monotone and has_tiny_value:
            names = ", ".join(jax.tree_util.keystr(paths[i]) or "x" for i in group.indices)
            return names, calls
    return "", calls


def _list_downhill_groups(array_sizes: list[int], flat_point: np.ndarray, gradient: np.ndarray) -> list[_GrowingArrays]:
    """List the groups of a point's arrays that lower the value to first order when they are scaled up.

    `flat_point` is the concatenation of arrays with these `array_sizes`. The groups that are tested are all arrays
    together, each pair of neighbors (such as weights and biases), and each single array.
    """
    indices = range(len(array_sizes))
    array_of_entry = np.repeat(np.arange(len(array_sizes)), array_sizes)
    pairs = [[i, i + 1] for i in indices[:-1]]
    singles = [[i] for i in indices]

    downhill_groups = []
    for group in [list(indices), *pairs, *singles]:
        masked_point = np.where(np.isin(array_of_entry, group), flat_point, 0)
        norm = float(np.linalg.norm(masked_point))
        slope = float(masked_point @ gradient) / norm if norm > 0 else 0.0
        if slope < 0:
            downhill_groups.append(_GrowingArrays(indices=group, norm=norm, direction=masked_point / norm, slope=slope))
    return downhill_groups


def search_zero_weights_for_descent(
    problem: Derivatives, x: PyTree, value: float, indices: np.ndarray, point_scale: float, random: np.random.Generator
) -> tuple[DescentStep | None, Calls]:
    """Try to lower the objective's `value` by giving small nonzero weights to units whose weights are all 0.

    `indices` lists the weights that are 0 in `x`, and `point_scale` is the norm of `x`.

    A ReLU unit computes b · relu(a·z). If a step t·v sets both a and b, the output is proportional to t². So the length
    t does not matter, and only the direction v is optimized: by gradient steps on the unit sphere, from a few random
    starts.

    Return the step to a lower point or None, and the count of evaluations.
    """
    distance = _TRIAL_WEIGHT_SIZE * point_scale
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
            v -= tangent / tangent_norm * _SPHERE_STEP_DECAY**iteration

    calls = Calls(gradient=_NUM_RANDOM_STARTS * _SPHERE_STEPS)
    decrease = value - best_value
    rounding_error = SUM_ERROR_IN_EPSILONS * float(np.finfo(dtype).eps) * abs(value)
    if decrease > rounding_error:
        return DescentStep(best_direction.astype(dtype), distance, decrease), calls
    return None, calls


serve_old_names(__name__)
