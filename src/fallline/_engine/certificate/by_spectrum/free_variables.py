"""The problem of the variables that are not held at a bound."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...._deprecated import serve_old_names
from ....core.arrays import trees
from ....core.objectives.problem import DerivativeErrors, Problem
from .host_derivatives import HostDerivatives
from .newton_step import shifted_value_and_gradient

__all__ = ["FreeVariables"]


class FreeVariables:
    """A point within bounds, and the problem of its free coordinates.

    A coordinate is held where the objective pushes against its bound, or where the bounds are equal.
    """

    def __init__(
        self, problem: Problem, x: PyTree, lower: np.ndarray, upper: np.ndarray, host: HostDerivatives | None = None
    ):
        """Restrict the problem to the variables that no bound blocks at `x`.

        `lower` and `upper` are vectors of bounds for the flattened `x`. Afterward, `self.problem` is a function of the
        vector of free variables, whose values at `x` are `self.start`.
        """
        self.full_point = x
        self.lower = lower
        self.upper = upper

        value, gradient, flat_x = shifted_value_and_gradient(host or problem, x, np.zeros_like(lower))
        self.value = float(value)
        self.flat_point = np.asarray(flat_x)
        gradient = np.asarray(gradient)

        # A bound blocks a variable if a descent step would cross the bound. Its multiplier is the gradient's entry.
        is_blocked = ((self.flat_point <= lower) & (gradient > 0)) | ((self.flat_point >= upper) & (gradient < 0))
        names = trees.coordinate_names(x)
        self.multipliers = {names[i]: float(gradient[i]) for i in np.flatnonzero(is_blocked & (lower < upper))}

        is_free = ~(is_blocked | (lower == upper))
        self.free_indices = np.flatnonzero(is_free)
        self.start = self.flat_point[is_free]
        self.distances_to_bounds = np.minimum(self.flat_point - lower, upper - self.flat_point)[is_free]
        self.problem = Restricted(problem, x, self.free_indices, lower[is_free], upper[is_free])
        self.host = host and dataclasses.replace(host, free_indices=self.free_indices)

    def to_user_variables(self, certificate_fields: dict[str, Any]) -> dict[str, Any]:
        """Convert the fields of a certificate from the free variables to all variables."""
        defaults = {"value": self.value, "gradient_norm": 0.0}
        fields: dict[str, Any] = {**defaults, **certificate_fields, "multipliers": self.multipliers}
        if fields.get("step") is None:
            return fields

        # Extend the step to a lower point by zeros for the other variables, and clip it to the bounds.
        full_step = np.zeros_like(self.flat_point)
        full_step[self.free_indices] = fields["step"] * np.asarray(fields["direction"])
        clipped_step = np.clip(self.flat_point + full_step, self.lower, self.upper) - self.flat_point
        length = float(np.linalg.norm(clipped_step))
        return fields | {"step": length, "direction": trees.unflatten(clipped_step / length, self.full_point)}


class Restricted(Problem):
    """A problem of the coordinates that are not held at a bound: a real vector of them.

    Values beyond the bounds are those at the bound, so that a search for lower values stays within them.
    """

    inner: Problem
    full_point: PyTree
    free_indices: np.ndarray  # in the flat point
    lower: np.ndarray
    upper: np.ndarray

    def embed(self, x: Array) -> PyTree:
        """Return the full point that has these values in its free variables."""
        inside = jnp.clip(x, self.lower, self.upper)
        return trees.unflatten(trees.flatten(self.full_point).at[self.free_indices].set(inside), self.full_point)

    def value(self, x: PyTree) -> Array:
        return self.inner.value(self.embed(x))

    def value_and_gradient(self, x: PyTree) -> tuple[Array, PyTree]:
        value, gradient = self.inner.value_and_gradient(self.embed(x))
        return value, trees.flatten(gradient)[self.free_indices]

    def hessian(self, x: PyTree) -> Callable[[PyTree], PyTree]:
        """Return the product with the Hessian's block for the free variables."""
        zeros = jnp.zeros_like(trees.flatten(self.full_point))
        product = self.inner.hessian(self.embed(x))

        def of_free(v: PyTree) -> Array:
            image = product(trees.unflatten(zeros.at[self.free_indices].set(v), self.full_point))
            return trees.flatten(image)[self.free_indices]

        return of_free

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return self.hessian(x)(v)

    def errors(self, x: PyTree) -> DerivativeErrors:
        return self.inner.errors(self.embed(x))

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(self.full_point)

    @property
    def lower_bound(self) -> Array | float | None:
        return self.inner.lower_bound

    @property
    def label(self) -> str:
        return self.inner.label


serve_old_names(__name__)
