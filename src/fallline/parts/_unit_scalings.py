"""Directions in which a network with ReLUs stays the same function: rescaled units, and units that are never active.

With w → αw, b → αb for what enters a unit and v → v/α for what leaves it, a network of ReLUs computes the same. Such a
family x_i → α^(a_i) x_i leaves the loss f as it is exactly if Σ a_i x_i ∂f/∂x_i = 0 everywhere. So the exponents a are
found from the gradients at random points, without knowing the layers.

Weight decay ends these families, and begins others: two units with the weights a·u and b·u do the same, whatever a and
b are, as long as a² + b² stays. The point then turns on a circle.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import Array, Float, PyTree
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from ..core.arrays import trees
from ..core.compilation.compiling import jit_with_problem
from ..core.objectives.problem import Problem

__all__ = ["find_rescaling_directions", "find_rotation_directions", "name_unused_slices"]

_LOG_DEVIATION = 0.3  # of the random factors by which the test points differ from the given one
_NUM_EXTRA_TEST_POINTS = 8  # beyond the number of unknown exponents, so that no exponents fit by chance
_MAX_SLICES = 1024  # the test takes a gradient for each row and column of the weights

# Tolerances for rounding errors in float64.
_NULL_TOLERANCE = 1e-9  # a combination of the gradients counts as 0 below this, relative to the largest
_MIN_EXPONENT = 1e-6
_MIN_COUPLING = 1e-6  # coordinates with a smaller entry in the projector on flat directions are not on the same circle

_TEST_ANGLES = np.array([-0.02, -0.01, 0.01, 0.02])  # small enough to cross no kink

_ZERO_ONE_THRESHOLD = 0.5  # separates 0 from 1 for numbers that are integers up to rounding


def find_rescaling_directions(problem: Problem, x: PyTree, rng: np.random.Generator) -> Float[np.ndarray, "r n"]:
    """Find the directions in which the units of a network can be rescaled without changing the loss f.

    A rescaling multiplies each parameter x_i by α^(a_i). It preserves f for all α > 0 if, at every point,

        Σ a_i x_i ∂f/∂x_i = 0.

    This equation is tested at random points, in float64.

    Rescaling a unit changes whole rows and columns of the weight arrays, which are called slices here. So the unknowns
    are one exponent for each slice. In a matrix, a_i is the exponent of the row of x_i plus that of its column.

    Return the directions as rows. The result is empty with more than 1,024 slices, or if a gradient is not finite.
    """
    flat_x = np.asarray(trees.flatten(x), np.float64)
    slice_indicators = _slice_indicators(x)
    if len(slice_indicators) > _MAX_SLICES:
        return np.zeros((0, flat_x.size))

    # Each test point is x times random factors. Its products x_i ∂f/∂x_i give one equation for the slices' exponents.
    point_count = len(slice_indicators) + _NUM_EXTRA_TEST_POINTS
    factors = np.exp(_LOG_DEVIATION * rng.standard_normal((point_count, flat_x.size)))
    point_times_gradient = _logarithmic_gradients(problem, x, factors.astype(trees.real_dtype(x)))
    with np.errstate(over="ignore", invalid="ignore"):
        equations = np.asarray(point_times_gradient, np.float64) @ slice_indicators.T
        has_finite_norm = np.isfinite(np.linalg.norm(equations))
    if not has_finite_norm:
        return np.zeros((0, flat_x.size))
    slice_exponents = _solve_homogeneous_system(equations)
    parameter_exponents = slice_exponents @ slice_indicators  # one vector a in each row

    # Different solutions can give the same a. For example, +1 on all rows and −1 on all columns gives a = 0. So reduce
    # the vectors a to an orthonormal basis.
    _, singular_values, right_vectors = np.linalg.svd(parameter_exponents, full_matrices=False)
    exponent_basis = right_vectors[singular_values > _MIN_EXPONENT]

    # The direction of a rescaling is its derivative at α = 1, which is a_i x_i.
    return exponent_basis * flat_x


def _solve_homogeneous_system(equations: np.ndarray) -> np.ndarray:
    """Return a basis of the solutions v of equations @ v = 0, as rows of length 1."""
    # Normalize the columns, so that their scales do not affect the numerical rank.
    column_norms = np.linalg.norm(equations, axis=0)
    column_scales = np.where(column_norms > 0, column_norms, 1)
    _, singular_values, right_vectors = np.linalg.svd(equations / column_scales, full_matrices=True)
    rank = int(np.sum(singular_values > _NULL_TOLERANCE * singular_values[0]))
    solutions = right_vectors[rank:] / column_scales
    return solutions / np.linalg.norm(solutions, axis=1, keepdims=True)


def _slice_indicators(x: PyTree) -> Float[np.ndarray, "slices n"]:
    """Build a matrix with one row for each slice of each array in `x`, with ones at the slice's flattened coordinates.

    A slice fixes the index along one axis, so the slices of a matrix are its rows and its columns.
    """
    size = trees.flat_size(x)
    indicators = []
    offset = 0
    for leaf in jax.tree.leaves(x):
        shape = np.shape(leaf) or (1,)  # a scalar is one slice
        coordinates = offset + np.arange(math.prod(shape)).reshape(shape)
        offset += coordinates.size
        for axis, length in enumerate(shape):
            for index in range(length):
                indicator = np.zeros(size)
                indicator[np.take(coordinates, index, axis)] = 1
                indicators.append(indicator)
    return np.stack(indicators)


@jit_with_problem
def _logarithmic_gradients(problem: Problem, x: PyTree, factors: Array) -> Array:
    """Compute y_i ∂f/∂y_i at each point y that is the elementwise product of `x` with a row of `factors`."""
    flat = trees.flatten(x)

    def logarithmic_gradient(factor: Array) -> Array:
        point = flat * factor
        return point * trees.flatten(problem.gradient(trees.unflatten(point, x)))

    return jax.lax.map(logarithmic_gradient, factors)


def name_unused_slices(x: PyTree, unused: np.ndarray) -> list[str]:
    """Name the slices of arrays on which the objective does not depend, such as `w1[:, 3]`, the largest first.

    **Arguments:** `unused` says for each flat coordinate whether the objective does not depend on it.
    """
    sizes_and_names = []
    offset = 0
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        shape = np.shape(leaf)
        is_unused = unused[offset : offset + math.prod(shape)].reshape(shape)
        offset += is_unused.size
        array_name = jax.tree_util.keystr(path) or "x"

        # A slice fixes the index along one axis.
        for axis, length in enumerate(shape):
            for index in range(length):
                if np.take(is_unused, index, axis).all():
                    subscripts = [":"] * len(shape)
                    subscripts[axis] = str(index)
                    slice_size = is_unused.size // length
                    sizes_and_names.append((slice_size, f"{array_name}[{', '.join(subscripts)}]"))

    sizes_and_names.sort(key=lambda entry: -entry[0])
    return [name for _, name in sizes_and_names]


def find_rotation_directions(
    flat: Float[np.ndarray, " n"], free: Float[np.ndarray, "r n"], rises: Callable[[np.ndarray], np.ndarray]
) -> Float[np.ndarray, "s n"]:
    """Find directions in which the point can move on a circle without changing the objective, as orthonormal rows.

    For example, two parallel units under weight decay can trade weight as long as their total squared norm is fixed.

    **Arguments:**
    - `flat`: the flattened point.
    - `free`: an orthonormal basis of the Hessian's null space, as rows.
    - `rises`: a function that takes steps as rows, and returns the increase of the objective after each step. An
      increase within the rounding error is returned as 0.
    """
    point, null_basis, compute_increases = flat, free, rises

    # Split the coordinates into independent groups, such as the weights of parallel units, since each group rotates by
    # itself. Two coordinates belong to the same group if the projector on the null space couples them.
    projector = null_basis.T @ null_basis
    group_count, groups = connected_components(csr_array(np.abs(projector) > _MIN_COUPLING))

    directions = [np.zeros((0, point.size))]
    for group in range(group_count):
        in_group = groups == group
        point_in_group = np.where(in_group, point, 0)

        # The trace of a projector is its rank, here the dimension of the null space within the group.
        null_dimension = np.trace(projector[np.ix_(in_group, in_group)])
        if null_dimension < _ZERO_ONE_THRESHOLD or not point_in_group.any():
            continue

        # The null directions within the group have the singular value 1, and all others 0.
        _, singular_values, tangents = np.linalg.svd(null_basis * in_group, full_matrices=False)
        for tangent in tangents[singular_values > _ZERO_ONE_THRESHOLD]:
            if _is_constant_on_circle(point_in_group, tangent, compute_increases):
                directions.append(tangent[None])
    return np.concatenate(directions)


def _is_constant_on_circle(weights: np.ndarray, tangent: np.ndarray, rises: Callable[[np.ndarray], np.ndarray]) -> bool:
    """Test that the objective does not rise when the `weights` are rotated by small angles toward the unit `tangent`.

    `rises` maps rows of steps to the increase of the objective after each step.
    """
    sideways = np.outer(np.sin(_TEST_ANGLES) * np.linalg.norm(weights), tangent)
    inward = np.outer(np.cos(_TEST_ANGLES) - 1, weights)
    return not rises(sideways + inward).any()
