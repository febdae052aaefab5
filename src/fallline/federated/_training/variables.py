"""A linear change of variables x = T(z), in which a method takes its steps. The problem stays the same."""

from __future__ import annotations

from collections.abc import Callable

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.tracing.layer_inputs import Layer

__all__ = ["Changed", "StandardLayer", "Variables", "Whitened"]


class StandardLayer(eqx.Module):
    """The variables z in which one layer has the weights for its standardized inputs, (inputs − center) / scale.

    Calling it maps z to the model. Without a bias, `center` is 0.
    """

    layer: Layer = eqx.field(static=True)
    center: Float[np.ndarray, " inputs"]
    scale: Float[np.ndarray, " inputs"]

    def __call__(self, z: PyTree) -> PyTree:
        matrix = self.layer.matrix(z)
        input_count = len(self.scale)
        weights = matrix[:input_count] / self.scale[:, None]
        bias = matrix[input_count:] - jnp.matmul(self.center, weights, precision="highest")
        return self.layer.replaced(z, jnp.vstack([weights, bias]))

    def inverse(self, x: PyTree) -> PyTree:
        """Map a model to the variables z."""
        matrix = np.asarray(self.layer.matrix(x), np.float64)
        weights = matrix[: len(self.scale)]
        bias = matrix[len(self.scale) :]
        standardized = np.vstack([weights * self.scale[:, None], bias + self.center @ weights])
        return self.layer.replaced(x, jnp.asarray(standardized))

    def inputs(self, rows: Float[Array, "n inputs"]) -> Float[Array, "n inputs"]:
        """Standardize the layer's inputs. A last column of ones, for the bias, stays as it is."""
        input_count = len(self.scale)
        return jnp.hstack([(rows[:, :input_count] - self.center) / self.scale, rows[:, input_count:]])


class Whitened(eqx.Module):
    """The affine map z ↦ origin + matrix · z, on all parameters as one vector."""

    origin: Float[np.ndarray, " d"]
    matrix: Float[np.ndarray, "d d"]

    def __call__(self, z: PyTree) -> PyTree:
        return trees.unflatten(self.origin + jnp.matmul(self.matrix, trees.flatten(z), precision="highest"), z)


class Variables(eqx.Module):
    """The change T: call it with a point of the method's steps to get the model's arrays. None changes nothing."""

    standardization: StandardLayer | None = None
    whitening: Whitened | None = None

    def __call__(self, z: PyTree) -> PyTree:
        z = z if self.whitening is None else self.whitening(z)
        return z if self.standardization is None else self.standardization(z)

    @property
    def changes_variables(self) -> bool:
        """Whether z differs from x."""
        return self.standardization is not None or self.whitening is not None


class Changed(eqx.Module):
    """The `rebuild` of a problem in the variables z."""

    rebuild: Callable[[PyTree], PyTree]
    variables: Variables

    @property
    def draws(self) -> bool:
        """Whether the model has dropout in training mode."""
        return getattr(self.rebuild, "draws", False)

    def __call__(self, z: PyTree) -> PyTree:
        return self.rebuild(self.variables(z))
