"""Proximal maps of simple convex functions h, and projections onto simple sets (where h is the indicator function).

    h.value(x)        h(x), a scalar
    h(v, step)        argmin_u h(u) + ‖u − v‖² / (2 step)

| class                    | h(x)                               | argmin                                     |
|--------------------------|------------------------------------|--------------------------------------------|
| `Zero()`                 | 0                                  | v                                          |
| `L1(weight)`             | w Σ |x_i|                          | v_i max(0, 1 − step w / |v_i|)             |
| `GroupL2(weight, group)` | w Σ_G ‖x_G‖                        | v_G max(0, 1 − step w / ‖v_G‖)             |
| `Box(low, high)`         | 0 where low ≤ x ≤ high, else ∞     | clip(v, low, high)                         |
| `Ball(radius, center)`   | 0 where ‖x − c‖ ≤ r, else ∞        | c + (v − c) min(1, r / ‖v − c‖)            |
| `Simplex()`              | 0 where x ≥ 0 and Σ x_i = 1, else ∞ | max(0, v − τ), τ such that it sums to 1    |
| `RowSimplex()`           | the same for each row x_G          | the same for each row                      |

Points are pytrees; `Ball` and `Simplex` treat all leaves as one vector. Sums are computed with at least 32 bits, and
the result has the dtypes of v. A projection does not depend on `step`. NaN in v gives NaN in the result. Sets also have

    h.lmo(g)          argmin_{s in the set} ⟨g, s⟩, the oracle of Frank–Wolfe methods

Sources: N. Parikh and S. Boyd, *Proximal Algorithms* (2014), Chapter 6; J. Duchi, S. Shalev-Shwartz, Y. Singer and
T. Chandra, *Efficient Projections onto the ℓ1-Ball for Learning in High Dimensions* (2008), Figure 1 (the simplex, as
Optax computes it); C. Michelot, *A Finite Algorithm for Finding the Projection of a Point onto the Canonical Simplex of
Rⁿ* (1986), for its rows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Literal

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, ArrayLike, Float, PyTree

from ..core.arrays import inputs, trees
from ..core.arrays.trees import promote_to_float32
from ..core.errors import InputError, check_choice, check_nonnegative, check_positive, is_traced

__all__ = ["L1", "Ball", "Box", "GroupL2", "Prox", "RowSimplex", "Simplex", "Zero"]


class Prox(eqx.Module):
    """A convex function h with its proximal map. `homogeneous` says whether h(s x) = s h(x) for all s ≥ 0."""

    homogeneous: ClassVar[bool] = False

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Return h(x)."""
        raise NotImplementedError

    def __call__(self, v: PyTree, step: ArrayLike) -> PyTree:
        """Return argmin_u h(u) + ‖u − v‖² / (2 step), in the dtypes of v."""
        raise NotImplementedError


class Zero(Prox):
    """The function h = 0."""

    homogeneous: ClassVar[bool] = True

    def value(self, x: PyTree) -> Float[Array, ""]:
        return jnp.zeros((), trees.real_dtype(x))

    def __call__(self, v: PyTree, step: ArrayLike) -> PyTree:
        return v


class L1(Prox):
    """w Σ |x_i| over all entries of all leaves; complex entries count with their modulus.

    **Raises:** `InputError` for a weight that is not a number of at least 0.
    """

    homogeneous: ClassVar[bool] = True
    weight: float

    def __init__(self, weight: float):
        check_nonnegative("weight", weight)
        self.weight = weight

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.weight * _sum_over_leaves(lambda leaf: jnp.sum(jnp.abs(leaf)), x)

    def __call__(self, v: PyTree, step: ArrayLike) -> PyTree:
        def soft_threshold(leaf: Array) -> Array:
            return jnp.sign(leaf) * jnp.maximum(jnp.abs(leaf) - step * self.weight, 0)

        return _map_in_32_bits(soft_threshold, v)


class GroupL2(Prox):
    """w Σ_G ‖x_G‖ over groups of entries.

    **Arguments:**
    - `weight`: w, at least 0.
    - `group`: `"row"`: each a[i] along the first axis of a leaf is a group (for a vector, each entry); or `"leaf"`:
      each whole leaf is a group.

    **Raises:** `InputError` for a weight that is not a number of at least 0, and for another kind of group.
    """

    homogeneous: ClassVar[bool] = True
    weight: float
    group: Literal["row", "leaf"] = eqx.field(static=True)

    def __init__(self, weight: float, group: Literal["row", "leaf"] = "row"):
        check_nonnegative("weight", weight)
        check_choice("group", group, ("row", "leaf"))
        self.weight = weight
        self.group = group

    def _group_norms(self, leaf: Array) -> Array:
        """Return the norm of each group of a leaf, in a shape that broadcasts with the leaf."""
        first_axis = 1 if self.group == "row" else 0
        axes = tuple(range(first_axis, leaf.ndim))
        return jnp.sqrt(jnp.sum(jnp.square(jnp.abs(leaf)), axis=axes, keepdims=True))

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.weight * _sum_over_leaves(lambda leaf: jnp.sum(self._group_norms(leaf)), x)

    def __call__(self, v: PyTree, step: ArrayLike) -> PyTree:
        def shrink_groups(leaf: Array) -> Array:
            norms = self._group_norms(leaf)
            return leaf * jnp.maximum(1 - step * self.weight / jnp.where(norms == 0, 1, norms), 0)

        return _map_in_32_bits(shrink_groups, v)


class _Projection(Prox):
    """The indicator function of a set. A point counts as inside if it is within √ε max(1, ‖x‖) of its projection."""

    def project(self, v: PyTree) -> PyTree:
        """Return the point of the set that is nearest to v."""
        raise NotImplementedError

    def lmo(self, g: PyTree) -> PyTree:
        """Return a point s of the set that minimizes ⟨g, s⟩, in the dtypes of g: the linear minimization oracle."""
        raise NotImplementedError

    def value(self, x: PyTree) -> Float[Array, ""]:
        point = promote_to_float32(x)
        distance = trees.norm(jax.tree.map(jnp.subtract, point, self.project(point)))
        epsilon = max((float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(x)), default=0.0)
        tolerance = epsilon**0.5 * jnp.maximum(1, trees.norm(point))
        # NaN times infinity is NaN, so that h is NaN for a point with NaN.
        return jnp.where(distance <= tolerance, 0, distance * jnp.inf)

    def __call__(self, v: PyTree, step: ArrayLike) -> PyTree:
        projection = self.project(promote_to_float32(v))
        return jax.tree.map(lambda new, old: new.astype(old.dtype), projection, v)


class Box(_Projection):
    """The real points with lower ≤ x ≤ upper in each entry.

    **Arguments:** `lower`, `upper` — numbers or arrays that broadcast against every leaf, or pytrees of them with the
    structure of the points. An infinite number means that there is no bound.

    **Raises:** `InputError` if a bound is no real number or `lower` is above `upper`; and when it is used, for
    points that are complex or have another structure.
    """

    lower: PyTree
    upper: PyTree

    def __init__(self, lower: PyTree = -np.inf, upper: PyTree = np.inf):
        _check_real_bound("lower", lower)
        _check_real_bound("upper", upper)
        if not is_traced((lower, upper)):
            _check_ordered(lower, upper)
        self.lower = lower
        self.upper = upper

    def project(self, v: PyTree) -> PyTree:
        if _has_complex_leaf(v):
            raise InputError("v", got="complex entries", expected="real ones, which have an order")
        lower = _broadcast_to_leaves("lower", self.lower, v)
        upper = _broadcast_to_leaves("upper", self.upper, v)
        return jax.tree.map(lambda leaf, low, high: jnp.clip(leaf, low, high).astype(leaf.dtype), v, lower, upper)

    def lmo(self, g: PyTree) -> PyTree:
        """Return the corner opposite to g. It is infinite where the box has no bound on that side."""
        lower = _broadcast_to_leaves("lower", self.lower, g)
        upper = _broadcast_to_leaves("upper", self.upper, g)
        return jax.tree.map(lambda leaf, low, high: jnp.where(leaf > 0, low, high).astype(leaf.dtype), g, lower, upper)


def _check_real_bound(name: str, bound: PyTree) -> None:
    """Raise `InputError` unless all leaves of a bound are real numbers other than NaN."""
    dtypes = [np.asarray(leaf).dtype for leaf in jax.tree.leaves(bound) if not is_traced(leaf)]
    if not all(jnp.issubdtype(dtype, jnp.floating) or jnp.issubdtype(dtype, jnp.integer) for dtype in dtypes):
        raise InputError(name, got=repr(bound), expected="real numbers")
    inputs.check_numeric_leaves(name, bound)


def _check_ordered(lower: PyTree, upper: PyTree) -> None:
    """Raise `InputError` if a lower bound is above its upper bound. Either may be one array for all leaves."""
    like = upper if _is_leaf(lower) else lower
    lower_leaves = jax.tree.leaves(_broadcast_to_leaves("lower", lower, like))
    upper_leaves = jax.tree.leaves(_broadcast_to_leaves("upper", upper, like))
    for low, high in zip(lower_leaves, upper_leaves, strict=True):
        if np.any(np.asarray(low) > np.asarray(high)):
            raise InputError("lower", got=lower, expected=f"at most upper, {upper}, in each entry")


class Ball(_Projection):
    """The points with ‖x − c‖ ≤ r in the Euclidean norm over all leaves.

    **Arguments:** `radius` — r, above 0; `center` — c, with the structure of the points, or None for the origin.

    **Raises:** `InputError` for a radius that is not a positive number, and for NaN in the center; with the point,
    where it has another structure.
    """

    radius: float
    center: PyTree = None

    def __init__(self, radius: float, center: PyTree = None):
        check_positive("radius", radius)
        inputs.check_numeric_leaves("center", center)
        self.radius = radius
        self.center = center

    def project(self, v: PyTree) -> PyTree:
        """Return the point of the ball that is nearest to v. A point inside is returned without rounding."""
        center = None if self.center is None else _broadcast_to_leaves("center", self.center, v)
        offset = v if center is None else jax.tree.map(jnp.subtract, v, center)
        distance = trees.norm(offset)
        # For a point with NaN the scale is 1, so that its entries stay as they are.
        scale = jnp.where(distance > self.radius, self.radius / distance, 1)
        if center is None:
            return jax.tree.map(lambda leaf: (leaf * scale).astype(leaf.dtype), v)

        def project_leaf(leaf: Array, offset_leaf: Array, center_leaf: Array) -> Array:
            return jnp.where(distance > self.radius, offset_leaf * scale + center_leaf, leaf).astype(leaf.dtype)

        return jax.tree.map(project_leaf, v, offset, center)

    def lmo(self, g: PyTree) -> PyTree:
        """Return center − radius · g / ‖g‖."""
        norm = trees.norm(g)
        scale = self.radius / jnp.where(norm > 0, norm, 1)
        if self.center is None:
            center = jax.tree.map(jnp.zeros_like, g)
        else:
            center = _broadcast_to_leaves("center", self.center, g)
        return jax.tree.map(lambda leaf, center_leaf: (center_leaf - scale * leaf).astype(leaf.dtype), g, center)


class Simplex(_Projection):
    """The real points with x ≥ 0 and Σ x_i = 1 over all entries of all leaves."""

    def project(self, v: PyTree) -> PyTree:
        if _has_complex_leaf(v):
            raise InputError("v", got="complex entries", expected="real ones")
        if not jax.tree.leaves(v):
            return v
        return optax.projections.projection_simplex(v)

    def lmo(self, g: PyTree) -> PyTree:
        """Return the vertex with 1 at the first of the smallest entries of g."""
        flat = trees.flatten(g)
        return trees.unflatten(jnp.zeros_like(flat).at[jnp.argmin(flat)].set(1), g)


class RowSimplex(_Projection):
    """The real points of which each row a[i], along the first axis of each leaf, is in the simplex.

    The projection needs no sorting (Michelot 1986), which makes it 10 to 60 times as fast on a CPU.
    """

    def project(self, v: PyTree) -> PyTree:
        if _has_complex_leaf(v):
            raise InputError("v", got="complex entries", expected="real ones")
        return jax.tree.map(_project_rows, v)

    def lmo(self, g: PyTree) -> PyTree:
        """Return the vertex with 1 at the first of the smallest entries of each row of g."""
        return jax.tree.map(jax.vmap(Simplex().lmo), g)


def _project_rows(leaf: Float[Array, "n ..."]) -> Float[Array, "n ..."]:
    """Project each row `leaf[i]`, flattened, onto the probability simplex (Michelot 1986).

    The projection is max(row − τ, 0), for the threshold τ at which it sums to 1. Each iteration solves for τ with the
    entries that are above the last one, so τ rises from below until it stops changing.
    """
    rows = leaf.reshape(len(leaf), -1)
    rows = rows - jnp.max(rows, axis=1, keepdims=True)  # a shift keeps the projection, and now τ ≥ −1

    def raise_threshold(carry: tuple[Array, Array]) -> tuple[Array, Array]:
        tau, _ = carry
        is_above = rows > tau
        sum_above = jnp.sum(jnp.where(is_above, rows, 0), axis=1, keepdims=True)
        new_tau = (sum_above - 1) / jnp.sum(is_above, axis=1, keepdims=True)
        has_risen = jnp.any(new_tau > tau)
        return new_tau, has_risen

    # The loop's state is each row's τ, and whether any of them has risen.
    start = jnp.full_like(rows[:, :1], -1), jnp.bool_(True)
    tau, _ = jax.lax.while_loop(lambda carry: carry[1], raise_threshold, start)
    return jnp.maximum(rows - tau, 0).reshape(leaf.shape)


def _map_in_32_bits(function: Callable[[Array], Array], tree: PyTree) -> PyTree:
    """Apply a function to each leaf in at least 32 bits, and round the result to the leaf's dtype."""
    return jax.tree.map(lambda leaf: function(promote_to_float32(leaf)).astype(jnp.result_type(leaf)), tree)


def _sum_over_leaves(function: Callable[[Array], Array], tree: PyTree) -> Float[Array, ""]:
    """Sum a scalar function over the leaves, in the widest of their real dtypes and at least 32 bits."""
    terms = (function(promote_to_float32(leaf)) for leaf in jax.tree.leaves(tree))
    return sum(terms, start=jnp.zeros((), trees.real_dtype(tree)))


def _has_complex_leaf(tree: PyTree) -> bool:
    return any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(tree))


def _is_leaf(tree: PyTree) -> bool:
    return jax.tree_util.all_leaves([tree])


def _broadcast_to_leaves(name: str, value: PyTree, like: PyTree) -> PyTree:
    """Return the argument `name` with one value for each leaf of `like`. A single value is used for all of them."""
    if _is_leaf(value):
        return jax.tree.map(lambda _: value, like)
    if jax.tree.structure(value) != jax.tree.structure(like):
        got = f"the structure {jax.tree.structure(value)}"
        raise InputError(name, got, expected=f"one array, or {jax.tree.structure(like)} as the point")
    return value
