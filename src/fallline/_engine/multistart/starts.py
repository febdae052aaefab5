"""Initial points as flat rows: those that the user has given, and wide random draws."""

from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

from ..._global.explorers import latin_hypercube
from ...core.arrays import inputs, trees
from ...core.errors import InputError
from ..problem.problem import HostProblem

__all__ = ["draw_starts", "flatten_starts", "make_point_comparison"]

_SAME_POINT_TOLERANCE = 1e-4  # how close, in every coordinate, two points are that count as one
_FAR_ORIGIN_RATIO = 100.0  # a coordinate that is so many times larger than the range of the starts has a far origin


def draw_starts(problem: HostProblem, count: int, seed: int) -> np.ndarray:
    """Return the problem's initial point and `count` random ones, as flat rows.

    A variable with two bounds is drawn between them, from a Latin hypercube. Any other is drawn around its initial
    value, and reflected at a bound that it crosses.
    """
    x0 = problem.flat_start
    random = np.random.default_rng(seed)
    lower = problem.lower
    upper = problem.upper

    # Each start has its own standard deviation, from 10^−0.5 ≈ 0.3 to 10^1 times the size of each variable.
    sizes = np.where(x0 == 0, 1, np.abs(x0))
    spread_factors = 10 ** random.uniform(-0.5, 1, (count, 1))
    normal_draws = x0 + spread_factors * sizes * random.standard_normal((count, len(x0)))
    fractions = latin_hypercube(random, count, len(x0))

    with np.errstate(invalid="ignore"):  # Bounds may be infinite.
        reflected_at_upper = np.where(normal_draws > upper, 2 * upper - normal_draws, normal_draws)
        reflected_draws = np.where(normal_draws < lower, 2 * lower - normal_draws, reflected_at_upper)
        box_draws = (1 - fractions) * lower + fractions * upper

    # An infinite bound makes the draw between the bounds infinite or NaN.
    has_two_bounds = np.isfinite(box_draws)
    return np.vstack([x0, np.where(has_two_bounds, box_draws, reflected_draws)])


def flatten_starts(point: PyTree, starts: PyTree) -> np.ndarray:
    """Return the initial `point` and the user's `starts`, a pytree with a leading axis, as flat rows."""
    try:
        batch, _ = inputs.split_parameters(inputs.integers_to_floats(starts))
    except InputError as error:
        raise InputError(
            "starts", got=trees.describe_array(starts), expected="floating arrays in a pytree like x0"
        ) from error
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(batch)]
    expected = [np.shape(leaf) for leaf in jax.tree.leaves(point)]

    first_shape = shapes[0] if shapes else ()
    count = first_shape[0] if first_shape else 0
    if not count or shapes != [(count, *shape) for shape in expected]:
        raise InputError(
            "starts", got=f"shapes {shapes}", expected=f"one more leading axis than x0, of shapes {expected}"
        )
    return np.vstack([trees.flatten(point), jax.vmap(trees.flatten)(batch)]).astype(np.float64)


def make_point_comparison(starts: np.ndarray) -> Callable[[np.ndarray, np.ndarray], bool]:
    """Return a function that tests whether two points are equal within a relative tolerance.

    The tolerance is relative to each variable's magnitude. If the rows of `starts` lie close together far from the
    origin, the tolerance is relative to a multiple of their range instead.
    """
    magnitudes = np.max(np.abs(starts), axis=0)
    ranges = np.ptp(starts, axis=0)
    has_far_origin = (ranges > 0) & (magnitudes > _FAR_ORIGIN_RATIO * ranges)

    def is_same_point(point: np.ndarray, other: np.ndarray) -> bool:
        usual_scales = np.maximum(np.abs(point), np.where(magnitudes > 0, magnitudes, 1))
        scales = np.where(has_far_origin, _FAR_ORIGIN_RATIO * ranges, usual_scales)
        return not np.any(np.abs(point - other) > _SAME_POINT_TOLERANCE * scales)

    return is_same_point
