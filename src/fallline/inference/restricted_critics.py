"""Classes of critics that are made for a class of generators, and the invertible generator that one of them is for.

Each critic shrinks its weights to their bounds when it is called, so every value of them is in the class, and the
training needs no projection.
"""

from __future__ import annotations

import functools
import math
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_positive

__all__ = ["Inverses", "InvertibleGenerator", "Mixtures", "Neurons", "check_min_slope", "invertible_generator"]


class Neurons(eqx.Module):
    """Critics ± relu(vᵀx + b) with ‖v‖ ≤ 1 and |b| ≤ `bound`, which are made for Gaussians.

    There is one critic for each start of the training, and their signs alternate.
    """

    v: Float[Array, "starts d"]
    b: Float[Array, " starts"]
    bound: Float[Array, ""]

    def _scale_to_class_boundary(self) -> tuple[Array, Array, Array]:
        """Return v and b, scaled to the boundary of the class, and the signs.

        The best critic is on the boundary, since the ReLU is homogeneous.
        """
        scale = jnp.maximum(jnp.linalg.norm(self.v, axis=1), jnp.abs(self.b) / jax.lax.stop_gradient(self.bound))
        signs = 1 - 2 * (jnp.arange(len(self.b)) % 2)
        return self.v / scale[:, None], self.b / scale, signs

    def __call__(self, x: Float[Array, " d"]) -> Float[Array, " starts"]:
        v, b, signs = self._scale_to_class_boundary()
        return signs * jax.nn.relu(v @ x + b)

    def expectation_under_normal(
        self, mean: Array | np.ndarray, covariance: Array | np.ndarray
    ) -> Float[Array, " starts"]:
        """Return the expectation of each critic under a normal distribution with this mean and covariance.

        If vᵀx + b has the mean m and the standard deviation s, the expectation of its ReLU is m Φ(m/s) + s φ(m/s).
        """
        v, b, signs = self._scale_to_class_boundary()
        m = v @ mean + b
        s = jnp.sqrt(jnp.sum(v @ covariance * v, axis=1))
        return signs * (m * jax.scipy.stats.norm.cdf(m / s) + s * jax.scipy.stats.norm.pdf(m / s))


class Mixtures(eqx.Module):
    """Critics that are the difference of two log Σ_j exp(μ_jᵀx + b_j), with ‖μ_j‖ ≤ `bound` and |b_j| ≤ `bound`².

    This is the log ratio of two mixtures of Gaussians with one covariance, whose quadratic term cancels.
    """

    means: Float[Array, "starts 2 components d"]
    offsets: Float[Array, "starts 2 components"]
    bound: Float[Array, ""]

    def __call__(self, x: Float[Array, " d"]) -> Float[Array, " starts"]:
        bound = jax.lax.stop_gradient(self.bound)
        logits = _project_to_ball(self.means, bound) @ x + jnp.clip(self.offsets, -(bound**2), bound**2)
        log_densities = jax.nn.logsumexp(logits, axis=-1)
        return log_densities[:, 0] - log_densities[:, 1]


class Inverses(eqx.Module):
    """Critics that are the difference of the log densities of two invertible networks.

    Each layer is given by the inverse W⁻¹ of its matrix and by its bias b, with ‖W⁻¹‖₂ and ‖b‖ at most `bound`. `slope`
    is the least slope of the activation.
    """

    inverses: Float[Array, "starts 2 layers d d"]
    biases: Float[Array, "starts 2 layers d"]
    bound: Float[Array, ""]
    slope: Float[Array, ""]

    def __call__(self, x: Float[Array, " d"]) -> Float[Array, " starts"]:
        bound, slope = jax.lax.stop_gradient((self.bound, self.slope))
        spectral_norms = jnp.linalg.norm(self.inverses, 2, axis=(-2, -1), keepdims=True)
        inverses = self.inverses / jnp.maximum(1, spectral_norms / bound)
        biases = _project_to_ball(self.biases, bound)
        log_density = functools.partial(_log_density, min_slope=slope, x=x)
        log_densities = jax.vmap(jax.vmap(log_density))(inverses, biases)
        return log_densities[:, 0] - log_densities[:, 1]


def _project_to_ball(vectors: Array, radius: Array) -> Array:
    """Shorten those vectors along the last axis that are longer than `radius`."""
    return vectors * jax.lax.rsqrt(jnp.maximum(1, jnp.sum(vectors**2, axis=-1, keepdims=True) / radius**2))


def _smooth_leaky_relu(t: Array, min_slope: float | Array) -> Array:
    """Evaluate σ, a smooth leaky ReLU: the hyperbola through 0 whose slope rises from `min_slope` to 1."""
    return (1 + min_slope) / 2 * t + (1 - min_slope) / 2 * (jnp.sqrt(t**2 + 1) - 1)


def _invert_smooth_leaky_relu(y: Array, min_slope: float | Array) -> tuple[Array, Array]:
    """Return σ⁻¹(y) and its derivative, for the activation σ(t) = a t + b (√(t² + 1) − 1)."""
    a = (1 + min_slope) / 2
    b = (1 - min_slope) / 2
    root = jnp.sqrt((y + b) ** 2 + min_slope)
    inverse = (a * (y + b) - b * root) / min_slope
    derivative = (a - b * (y + b) / root) / min_slope
    return inverse, derivative


def _log_density(inverses: Array, biases: Array, min_slope: float | Array, x: Array) -> Array:
    """Return the log density at x of an invertible network with standard normal input, up to a constant.

    The layers are undone from the last to the first, which gives the input. The log density is that of the input plus
    the log determinants of the inverse activations; those of the matrices are the constant that is left out.
    """
    hidden = (x - biases[-1]) @ inverses[-1].T
    log_determinant = 0.0
    for layer in reversed(range(len(biases) - 1)):
        hidden, derivative = _invert_smooth_leaky_relu(hidden, min_slope)
        hidden = (hidden - biases[layer]) @ inverses[layer].T
        log_determinant = log_determinant + jnp.sum(jnp.log(derivative), axis=-1)
    return log_determinant - jnp.sum(hidden**2, axis=-1) / 2


class InvertibleGenerator(eqx.Module):
    """The generator x = W_ℓ σ(… σ(W₁ z + b₁) …) + b_ℓ, with square matrices and a smooth leaky ReLU σ.

    Call it with standard normal z of shape (..., d) for samples of that shape.
    """

    weights: Float[Array, "layers d d"]
    biases: Float[Array, "layers d"]
    slope: float

    def __call__(self, z: Array | np.ndarray) -> Float[Array, "... d"]:
        x = cast(Array, z) @ self.weights[0].T + self.biases[0]
        for weights, bias in zip(self.weights[1:], self.biases[1:], strict=True):
            x = _smooth_leaky_relu(x, self.slope) @ weights.T + bias
        return x

    def log_density(self, x: Array | np.ndarray) -> Float[Array, ...]:
        """Return the exact log density at points of shape (..., d)."""
        _, log_determinants = jnp.linalg.slogdet(self.weights)
        dimension = self.biases.shape[1]
        log_normalizer = jnp.sum(log_determinants) + dimension * math.log(2 * math.pi) / 2
        return _log_density(jnp.linalg.inv(self.weights), self.biases, self.slope, cast(Array, x)) - log_normalizer


def invertible_generator(weights: ArrayLike, biases: ArrayLike, *, slope: float = 0.5) -> InvertibleGenerator:
    """Build an invertible generator network from its weights (Bai, Ma and Risteski 2019).

    The generator maps a standard normal vector z to

        x = W_ℓ σ(… σ(W₁ z + b₁) …) + b_ℓ.

    The log density of x can be computed exactly, by a network with ℓ + 1 layers. To give z the standard deviations γ
    instead of 1, replace W₁ by W₁ diag(γ).

    **Arguments:**
    - `weights`: the matrices W₁, …, W_ℓ, of shape (layers, d, d).
    - `biases`: the vectors b₁, …, b_ℓ, of shape (layers, d).
    - `slope`: the least slope of the activation σ, which is a smooth leaky ReLU.

    **Raises:** `InputError` for matrices that are not square or are singular, and for an activation without inverse.
    """
    expected = "square, invertible matrices, of shape (layers, d, d)"
    matrices = as_floats("weights", weights, expected, ndim=3)
    layer_count, dimension, column_count = matrices.shape
    if column_count != dimension:
        raise InputError("weights", got=trees.describe_array(matrices), expected=expected)
    lowest_rank = np.min(np.linalg.matrix_rank(matrices))
    if lowest_rank < dimension:
        raise InputError(
            "weights", got=f"{trees.describe_array(matrices)} with a matrix of rank {lowest_rank}", expected=expected
        )

    expected = f"an array of shape {(layer_count, dimension)}"
    vectors = as_floats("biases", biases, expected)
    if vectors.shape != (layer_count, dimension):
        raise InputError("biases", got=trees.describe_array(vectors), expected=expected)
    check_min_slope(slope)
    return InvertibleGenerator(jnp.asarray(matrices), jnp.asarray(vectors), float(slope))


def check_min_slope(slope: float) -> None:
    """Reject a least slope of 0, with which the activation has no inverse, and one above its largest slope, 1."""
    check_positive("slope", slope)
    if slope > 1:
        raise InputError("slope", got=slope, expected="a number above 0 and at most 1")
