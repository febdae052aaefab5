"""Check and convert the arguments that the transport methods share: costs in one of two forms, weights, and numbers."""

from __future__ import annotations

import dataclasses

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, Float, Int
from numpy import typing as npt

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, check_flag, is_traced
from ..parts.scaling import column_scales, warn_if_unscaled
from .cost import Cost, CostArgument, SquaredDistances, costs

__all__ = ["check_marginals", "make_costs", "standardize_costs", "to_real_like", "to_step_count"]

_EMPTY_BIN_WEIGHT = 1e-20  # as a fraction of the mean weight; its square root is still a normal float32
_TOTALS_TOLERANCE = 1e-5  # relative; sums in float32 may differ by so much


def make_costs(x: npt.ArrayLike | None, y: npt.ArrayLike | None, cost: CostArgument) -> Cost:
    """Make the costs between the points `x` and `y`, by the function `cost` if given, or from a matrix `cost` alone.

    **Raises:** `InputError` for anything else.
    """
    if x is None and y is None and cost is not None and not callable(cost):
        return costs(cost)
    if x is None or y is None:
        names = ", ".join(name for name, value in {"x": x, "y": y, "cost": cost}.items() if value is not None)
        raise InputError(
            "x", got=f"only {names}" if names else None, expected="two arrays of points, or a matrix as `cost` alone"
        )
    if cost is not None and not callable(cost):
        got = repr(cost) if isinstance(cost, str | int | float) else trees.describe_array(cost)
        raise InputError("cost", got, expected="a function of two points, or a matrix without `x` and `y`")
    return costs(x, y, cost)


def standardize_costs(cost: Cost, x: npt.ArrayLike | None, standardize: bool) -> tuple[Cost, tuple[str, ...]]:
    """Return the costs, with standardized coordinates if `standardize` is set, and a tuple of warnings.

    Only squared distances between concrete points can be standardized: each coordinate is divided by its spread in both
    clouds. `x` is the user's original table of source points, or None. Without `standardize`, there is a warning if its
    columns have very different scales.

    **Raises:** `InputError` if `standardize` is set for other costs, or inside `jit`.
    """
    check_flag("standardize", standardize)
    if not isinstance(cost, SquaredDistances) or is_traced((cost.x, cost.y)):
        # These are costs that the user supplied, or traced points. Neither can be standardized.
        if standardize:
            raise InputError("standardize", got=True, expected="False with a `cost`, and inside jit")
        return cost, ()

    if not standardize:
        issued_warnings = () if x is None else warn_if_unscaled("x", x)
        return cost, issued_warnings

    # Each cloud is centered on its own, so that the distance between the clouds does not count as spread.
    clouds = (np.asarray(cost.x), np.asarray(cost.y))
    centered = np.concatenate([points - np.median(points, axis=0) for points in clouds])
    spreads = column_scales(centered).scale
    dtype = cost.scale.dtype
    return dataclasses.replace(cost, units=jnp.asarray(spreads, dtype)), ()


def check_marginals(
    cost: Cost, a: npt.ArrayLike | None, b: npt.ArrayLike | None, *, balanced: bool = True
) -> tuple[Float[Array, " n"], Float[Array, " m"]]:
    """Check the marginals `a` and `b` of rows and columns. A missing one is uniform, with the other's total or 1.

    **Raises:** `InputError` for other shapes, weights below 0 or all 0, and, if `balanced`, totals that differ.
    """
    dtype = cost.scale.dtype
    row_weights = _check_weights("a", a, cost.shape[0], dtype)
    column_weights = _check_weights("b", b, cost.shape[1], dtype)
    row_weights, column_weights, totals = _complete_weights(row_weights, column_weights, cost.shape, dtype, balanced)

    if balanced and a is not None and b is not None and not is_traced(totals):
        total_a, total_b = map(float, totals)
        if not abs(total_a - total_b) <= _TOTALS_TOLERANCE * total_a:
            raise InputError("b", got=f"a total of {total_b:g}", expected=f"that of a, {total_a:g}")
    return row_weights, column_weights


@jit_run_once
def _complete_weights(
    a: Array | None, b: Array | None, shape: tuple[int, int], dtype: np.dtype, balanced: bool
) -> tuple[Array, Array, list[Array | float]]:
    """Replace a missing marginal by a uniform one. Return both, and their totals as they were given."""
    total_a = 1.0 if a is None else jnp.sum(a)
    total_b = 1.0 if b is None else jnp.sum(b)
    if a is None:
        a = jnp.full(shape[0], total_b / shape[0], dtype)
    if b is None:
        b = jnp.full(shape[1], total_a / shape[1], dtype)
    if balanced:  # this removes a difference of the totals by rounding
        b = b * (jnp.sum(a) / jnp.sum(b))
    return a, b, [total_a, total_b]


def _check_weights(argument: str, value: npt.ArrayLike | None, size: int, dtype: np.dtype) -> Array | None:
    """Check that the marginal `value` has `size` nonnegative weights, and return it with its zeros slightly raised.

    None, for a marginal that was not given, is returned as it is. An error names the `argument`.
    """
    if value is None:
        return None

    expected = f"numbers of at least 0, not all 0, of shape ({size},)"
    array = as_floats(argument, value, expected, ndim=1)
    if array.shape != (size,):
        raise InputError(argument, got=trees.describe_array(array), expected=expected)
    if not is_traced(array) and (np.min(array) < 0 or not np.any(array)):
        raise InputError(argument, got=f"an entry {np.min(array):g}", expected=expected)

    # An empty bin gets a weight far below the rounding error of the others, so that its potential is finite.
    array = jnp.array(array, dtype)  # a copy, since the plan keeps it
    tiny_fraction = max(float(jnp.finfo(dtype).eps) ** 2, _EMPTY_BIN_WEIGHT)
    return array + jnp.where(array == 0, tiny_fraction * jnp.mean(array), 0)


def to_real_like(value: ArrayLike, template: Array) -> Float[Array, ""]:
    """Convert a number to the precision of `template`, so that 1, 1.0 and `np.float64(1)` run the same program."""
    return jnp.asarray(value, template.dtype)


def to_step_count(value: int | Array) -> Int[Array, ""]:
    """Convert a number of steps to int32. A larger one is as good as unlimited, and is capped."""
    return jnp.asarray(value if is_traced(value) else min(int(value), 2**31 - 1), jnp.int32)
