"""Least squares: problems whose objective is a sum of squares."""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..results.calls import DEFAULT_ORACLE_COSTS
from .problem import Problem

__all__ = ["LeastSquares"]


class LeastSquares(Problem):
    """An objective ½ Σ ρ(rᵢ²). A subclass defines `residuals`, and `weights` where ρ is not the identity."""

    oracles: ClassVar[frozenset[str]] = Problem.oracles | {"residuals"}

    def residuals(self, x: PyTree) -> Float[Array, " m"]:
        """The residuals r as one real vector."""
        raise NotImplementedError(f"{type(self).__name__} does not define 'residuals'")

    def weights(self, r: Float[Array, " m"]) -> tuple[Float[Array, " m"], Float[Array, " m"]]:
        """Factors a and b for which a·J and b·r are Jacobian and residuals of a linear least-squares problem."""
        return jnp.ones_like(r), jnp.ones_like(r)

    @property
    def prices(self) -> Mapping[str, float]:
        """The common cost weights, and that of `tangent`, the derivative of all residuals along one direction."""
        return {**DEFAULT_ORACLE_COSTS, "tangent": 1.0}
