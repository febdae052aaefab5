"""Sets for conditional gradient methods, with `project` and `lmo`. `Ball`, `Box` and `Simplex` are in `parts.prox`.

A pytree of sets, in the structure of the points or above it, is their product: `{"rates": Box(0, 4), "b": L1Ball(6)}`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Bool, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import jit_with_problem
from ..core.errors import InputError, check_positive
from ..parts.prox import Box

__all__ = ["L1Ball", "Within", "make_product_set"]


class ConvexSet(Protocol):
    """A convex set, given by its projection and its linear minimization oracle."""

    def project(self, v: PyTree, /) -> PyTree: ...

    def lmo(self, g: PyTree, /) -> PyTree: ...


class L1Ball(eqx.Module):
    """The real points with Σ |x_i| ≤ r over all entries of all leaves.

    **Raises:** `InputError` for a radius that is not a positive number.
    """

    radius: float

    def __init__(self, radius: float):
        check_positive("radius", radius)
        self.radius = radius

    def project(self, v: PyTree) -> PyTree:
        """Find the nearest point of the set."""
        return optax.projections.projection_l1_ball(v, self.radius)

    def lmo(self, g: PyTree) -> PyTree:
        """Find a vertex s that minimizes ⟨g, s⟩. It has −r sign(g_i) at the first of the largest |g_i|."""
        flat = trees.flatten(g)
        index = jnp.argmax(jnp.abs(flat))
        vertex = jnp.zeros_like(flat).at[index].set(-self.radius * jnp.sign(flat[index]))
        return trees.unflatten(vertex, g)


class Within(eqx.Module):
    """A product of sets, with one factor for each part of a point's pytree."""

    sets: PyTree

    def _map_factors(self, function: Callable[[ConvexSet, PyTree], PyTree], x: PyTree) -> PyTree:
        return jax.tree.map(function, self.sets, x, is_leaf=_is_set)

    def project(self, v: PyTree) -> PyTree:
        """Find the nearest point of the set."""
        return trees.cast_like(self._map_factors(lambda factor, part: factor.project(part), v), v)

    def lmo(self, g: PyTree) -> PyTree:
        """Find a point s of the set that minimizes ⟨g, s⟩."""
        return trees.cast_like(self._map_factors(lambda factor, part: factor.lmo(part), g), g)

    def average_by_factor(self, v: PyTree) -> PyTree:
        """Replace each entry by the mean over its factor of the set. In a box, each entry is a factor of its own."""

        def average_factor(factor: ConvexSet, part: PyTree) -> PyTree:
            if isinstance(factor, Box):
                return part
            return jax.tree.map(lambda leaf: jnp.full_like(leaf, jnp.mean(trees.flatten(part))), part)

        return self._map_factors(average_factor, v)

    def contains(self, x: PyTree) -> Bool[Array, ""]:
        """Say whether a point is in the set, up to the square root of the rounding error."""
        distance = trees.norm(jax.tree.map(jnp.subtract, x, self.project(x)))
        eps = max(float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(x))
        return distance <= eps**0.5 * jnp.maximum(1, trees.norm(x))

    def check(self, name: str, x: PyTree, *, bounded: bool = True) -> None:
        """Raise an `InputError` unless the sets match the pytree structure of the point `x`, and contain that point.

        **Arguments:**
        - `name`: the name of the user's argument `x`, for error messages. The messages call the sets `within`, which is
          the argument by which the user gave them.
        - `bounded`: whether the sets must also be bounded. This is not needed if the model has a quadratic term, which
          the problem class `Hybrid` adds.
        """
        try:
            extreme_points, contains_x = _probe_set(self, x)
        except (ValueError, TypeError) as error:
            description = f"sets {jax.tree.structure(self.sets, is_leaf=_is_set)}"
            raise InputError(
                "within", got=description, expected=f"one set, or sets for {jax.tree.structure(x)}"
            ) from error

        # An unbounded set has an extreme point at infinity.
        is_bounded = all(np.isfinite(np.asarray(leaf)).all() for leaf in jax.tree.leaves(extreme_points))
        if bounded and not is_bounded:
            raise InputError(
                "within", got="a set without a bound", expected="a bounded one, or a quadratic added by `Hybrid`"
            )
        if not contains_x:
            raise InputError(
                name,
                got="a point outside of `within`",
                expected="a point of the set; its `project` gives the nearest",
            )


def make_product_set(sets: PyTree) -> Within:
    """Form the product of a pytree of sets.

    **Raises:** `InputError` that names a leaf which is not a set, or which cannot minimize a linear function.
    """
    if isinstance(sets, Within):
        return sets
    factors = jax.tree.leaves(sets, is_leaf=lambda node: _is_set(node) or node is None)
    for factor in factors or [sets]:  # an empty container is refused too
        for oracle in ("project", "lmo"):
            if not callable(getattr(factor, oracle, None)):
                expected = f"a set with `{oracle}`, such as Ball, Box, Simplex or L1Ball, or a pytree of them"
                raise InputError("within", got=f"{type(factor).__name__} without `{oracle}`", expected=expected)
    return Within(sets)


def _is_set(node: object) -> bool:
    return callable(getattr(node, "project", None)) or callable(getattr(node, "lmo", None))


@jit_with_problem
def _probe_set(sets: Within, x: PyTree) -> tuple[list[PyTree], Bool[Array, ""]]:
    """Return two opposite extreme points of the set, which are infinite if it is unbounded, and whether it has `x`."""
    ones = jax.tree.map(jnp.ones_like, x)
    minus_ones = jax.tree.map(jnp.negative, ones)
    return [sets.lmo(ones), sets.lmo(minus_ones)], sets.contains(x)
