"""Bounds of coordinates: as vectors for the whole point, and the problem of those that are not held at one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core import inputs, trees
from ..core.errors import InputError, is_traced
from ..core.host_functions import Form
from ..core.problem import Errors, Problem
from .newton_step import first_order

__all__ = ["Box", "check_inside", "flat_bounds", "held_at_start", "moved_inside"]


def flat_bounds(lower: PyTree, upper: PyTree, x: PyTree) -> tuple[Any, Any]:
    """Both bounds as flat vectors, infinite where there is none; `(None, None)` if there are none at all.

    **Arguments:** `lower`, `upper` — a number for all coordinates, or a pytree like `x`, in which leaves may be missing
    or None; a leaf's bound is a number or an array that broadcasts to its shape.

    **Raises:** `InputError` for bounds that cross, or that have another form.
    """
    if lower is None and upper is None:
        return None, None
    low, high = _flat("lower", lower, x, -np.inf), _flat("upper", upper, x, np.inf)
    if not is_traced((low, high)) and np.any(low > high):
        i = int(np.argmax(low > high))
        raise InputError("lower", f"{low[i]:g} at variable {i}", f"at most the upper bound, {high[i]:g}")
    return low, high


def check_inside(x: PyTree, lower: Any, upper: Any) -> None:
    """Refuse a point beyond flat bounds."""
    if lower is not None and not is_traced((lower, upper, x)):
        point = np.asarray(trees.flatten(x))
        if np.any(beyond := (point < lower) | (point > upper)):
            i = int(np.argmax(beyond))
            got = f"{point[i]:g} at variable {i}, with bounds {lower[i]:g}, {upper[i]:g}"
            raise InputError("x", got, "a point within the bounds")


def moved_inside(x: PyTree, lower: Any, upper: Any) -> PyTree:
    """The nearest point within flat bounds."""
    if lower is None:
        return x
    if is_traced((lower, upper, x)):
        return trees.unflatten(jnp.clip(trees.flatten(x), lower, upper), x)
    form = Form(x)
    return form.unflatten(np.clip(form.flatten(x), lower, upper), keeps_dtypes=True)


def held_at_start(fixed: PyTree, x: PyTree, lower: Any, upper: Any) -> tuple[Any, Any]:
    """Flat bounds between which the coordinates that `fixed` marks cannot leave the start.

    **Arguments:** `fixed` — flags in a pytree like `x`, in which leaves may be missing; `lower`, `upper` — flat bounds,
    or both None.
    """
    if fixed is None:
        return lower, upper
    held, flat = _flat("fixed", fixed, x, 0, kinds="b") != 0, trees.flatten(x)
    if not is_traced((held, flat)):
        flat = np.asarray(flat)
    where = jnp.where if is_traced((held, flat, lower, upper)) else np.where
    low, high = (-np.inf, np.inf) if lower is None else (lower, upper)
    return where(held, flat, low).astype(flat.dtype), where(held, flat, high).astype(flat.dtype)


def _flat(name: str, given: PyTree, x: PyTree, without: float, kinds: str = "fiu") -> Any:
    dtype = trees.real_dtype(x)
    if any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(x)):
        raise InputError(name, "a bound of complex numbers", "None: only real numbers have bounds")
    leaves = dict(jax.tree_util.tree_leaves_with_path(x))
    if isinstance(given, int | float | np.number):  # a flag is an int too
        found: dict[Any, Any] = dict.fromkeys(leaves, given)
    else:
        found = dict(jax.tree_util.tree_leaves_with_path(inputs.as_arrays(given)))
    if unknown := found.keys() - leaves.keys():
        place = jax.tree_util.keystr(next(iter(unknown))) or "an array"
        raise InputError(name, place, "a number, or a pytree like x0")
    parts = []
    for path, leaf in leaves.items():
        bound = found.get(path, np.asarray(without, bool if kinds == "b" else float))
        try:
            part = np.broadcast_to(bound, leaf.shape) if not is_traced(bound) else jnp.broadcast_to(bound, leaf.shape)
        except (ValueError, TypeError):
            raise InputError(name, trees.describe(bound), f"a number or an array of shape {leaf.shape}") from None
        if not is_traced(part) and (part.dtype.kind not in kinds or np.isnan(part).any()):
            expected = "flags, such as True" if kinds == "b" else "numbers, not NaN"
            raise InputError(name, trees.describe(bound), expected)
        parts.append(part.ravel())
    return (jnp if is_traced(parts) else np).concatenate(parts).astype(dtype)


class Box:
    """A point within bounds, and the problem of its free coordinates.

    A coordinate is held where the objective pushes against its bound, or where the bounds are equal.
    """

    def __init__(self, problem: Problem, x: PyTree, lower: np.ndarray, upper: np.ndarray):
        self.whole, self.lower, self.upper = x, lower, upper
        value, gradient, flat = first_order(problem, x, np.zeros_like(lower))
        self.value, self.flat, gradient = float(value), np.asarray(flat), np.asarray(gradient)
        pushed = ((self.flat <= lower) & (gradient > 0)) | ((self.flat >= upper) & (gradient < 0))
        held = pushed | (lower == upper)
        self.places = np.flatnonzero(~held)
        self.start = self.flat[~held]
        self.room = np.minimum(self.flat - lower, upper - self.flat)[~held]
        names = trees.coordinate_names(x)
        self.multipliers = {names[i]: float(gradient[i]) for i in np.flatnonzero(pushed & (lower < upper))}
        self.problem = Restricted(problem, x, self.places, lower[~held], upper[~held])

    def complete(self, facts: dict[str, Any]) -> dict[str, Any]:
        """The facts of a certificate, with the descent direction in all variables."""
        facts = {"value": self.value, "gradient_norm": 0.0, **facts, "multipliers": self.multipliers}
        if facts.get("step") is not None:
            change = np.zeros_like(self.flat)
            change[self.places] = facts["step"] * np.asarray(facts["direction"])
            change = np.clip(self.flat + change, self.lower, self.upper) - self.flat
            length = float(np.linalg.norm(change))
            facts |= {"step": length, "direction": trees.unflatten(change / length, self.whole)}
        return facts


class Restricted(Problem):
    """A problem of the coordinates that are not held at a bound: a real vector of them.

    Values beyond the bounds are those at the bound, so that a search for lower values stays within them.
    """

    inner: Problem
    whole: PyTree
    places: Any  # of the free coordinates in the flat point
    lower: Any
    upper: Any

    def embed(self, x: Array) -> PyTree:
        """The whole point."""
        inside = jnp.clip(x, self.lower, self.upper)
        return trees.unflatten(trees.flatten(self.whole).at[self.places].set(inside), self.whole)

    def value(self, x: PyTree) -> Array:
        return self.inner.value(self.embed(x))

    def value_and_gradient(self, x: PyTree) -> tuple[Array, PyTree]:
        value, gradient = self.inner.value_and_gradient(self.embed(x))
        return value, trees.flatten(gradient)[self.places]

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        nothing = jnp.zeros_like(trees.flatten(self.whole))
        product = self.inner.hessian(self.embed(x))

        def of_free(v: PyTree) -> Array:
            image = product(trees.unflatten(nothing.at[self.places].set(v), self.whole))
            return trees.flatten(image)[self.places]

        return of_free

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return self.hessian(x)(v)

    def errors(self, x: PyTree) -> Errors:
        return self.inner.errors(self.embed(x))

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(self.whole)

    @property
    def lower_bound(self) -> Any:
        return self.inner.lower_bound

    @property
    def label(self) -> str:
        return self.inner.label
