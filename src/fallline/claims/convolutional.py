"""A small convolutional classifier of square gray images, for claims whose papers use convolutional networks."""

from __future__ import annotations

import itertools
import math

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ..parts.nets import convolve, halved

__all__ = ["Convolutional"]

_POOLED = 2  # so many convolutions are followed by average pooling


class Convolutional(eqx.Module):
    """Convolutions of 3 × 3 with so many `channels`, at least two, and a dense layer; He's initialization."""

    weights: list[Array]
    biases: list[Array]

    def __init__(self, draw: np.random.Generator, side: int, channels: tuple[int, ...]):
        last = (math.ceil(side / 2**_POOLED) ** 2 * channels[-1], 10)
        shapes = [*((3, 3, a, b) for a, b in itertools.pairwise((1, *channels))), last]
        self.weights = [jnp.asarray(draw.standard_normal(s) * np.sqrt(2 / np.prod(s[:-1])), "float32") for s in shapes]
        self.biases = [jnp.zeros(s[-1], "float32") for s in shapes]

    def __call__(self, pixels: Float[Array, "n pixels"]) -> Float[Array, "n 10"]:
        def logits(x: Array) -> Array:
            for i, (kernel, bias) in enumerate(zip(self.weights[:-1], self.biases, strict=False)):
                x = jax.nn.relu(convolve(x, kernel) + bias)
                x = halved(x) if i < _POOLED else x
            return x.ravel() @ self.weights[-1] + self.biases[-1]

        side = math.isqrt(pixels.shape[-1])
        return jax.vmap(logits)(pixels.reshape(-1, side, side, 1))
