"""Small networks: convolutional ones for grids of any size, and a dense one for arrays of one shape."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

__all__ = ["ConvNet", "Perceptron", "UNet", "convolve", "halved", "mlp"]

_RESIDUAL = 0.3  # the share of each block's output at the start


def convolve(
    x: Float[Array, "... a"], weights: Float[Array, "... a b"], mode: str = "constant"
) -> Float[Array, "... b"]:
    """A convolution with an odd kernel and zeros around the grid, channels last, as one product of matrices.

    `mode` is that of `jnp.pad`. XLA's own convolution is five times slower inside compiled loops on a CPU.
    """
    *kernel, a, b = weights.shape
    padded = jnp.pad(x, [*((k // 2, k // 2) for k in kernel), (0, 0)], mode)
    corners = itertools.product(*map(range, kernel))
    pieces = [padded[tuple(slice(i, i + n) for i, n in zip(at, x.shape[:-1], strict=True))] for at in corners]
    return jnp.concatenate(pieces, -1) @ weights.reshape(math.prod(kernel) * a, b)


def mlp(
    layers: Sequence[tuple[Array, Array]], x: Float[Array, "... a"], activation: Callable[[Array], Array] = jax.nn.relu
) -> Float[Array, "... b"]:
    """Dense layers `(weights, bias)` along the last axis, with weights of shape (in, out) as checkpoints store them."""
    for i, (weights, bias) in enumerate(layers):
        x = (activation(x) if i else x) @ weights + bias
    return x


class Perceptron(eqx.Module):
    """A dense network from arrays of `size` entries to arrays of the same shape, with ReLUs; it is 0 at first.

    **Arguments:** `key`; `size`; `width` and number of the `hidden` layers.
    """

    layers: list[tuple[Array, Array]]

    def __init__(self, key: Array, size: int, width: int, hidden: int = 2):
        sizes = [size, *[width] * hidden]
        drawn = zip(jax.random.split(key, hidden), itertools.pairwise(sizes), strict=True)
        inner = [(jax.random.normal(k, ab) * math.sqrt(2 / ab[0]), jnp.zeros(ab[1])) for k, ab in drawn]
        self.layers = [*inner, (jnp.zeros((width, size)), jnp.zeros(size))]

    def __call__(self, x: Float[Array, ...]) -> Float[Array, ...]:
        return mlp(self.layers, x.ravel()).reshape(x.shape)


class ConvNet(eqx.Module):
    """Convolutions of width 3 with ReLUs, from a grid of any size to one of the same; it is 0 at first.

    Without biases f(c r) = c f(r) for c > 0.

    **Arguments:** `key`; `dimensions` of the grid; `channels`; `hidden` layers.
    """

    kernels: list[Array]

    def __init__(self, key: Array, dimensions: int = 2, channels: int = 16, hidden: int = 2):
        window = (3,) * dimensions
        drawn = zip(jax.random.split(key, hidden), [1, *[channels] * (hidden - 1)], strict=True)
        inner = [jax.random.normal(k, (*window, a, channels)) * math.sqrt(2 / a / 3**dimensions) for k, a in drawn]
        self.kernels = [*inner, jnp.zeros((*window, channels, 1))]

    def __call__(self, grid: Float[Array, ...]) -> Float[Array, ...]:
        x = grid[..., None]
        for i, kernel in enumerate(self.kernels):
            x = convolve(jax.nn.relu(x) if i else x, kernel)
        return x[..., 0]


class UNet(eqx.Module):
    """f(r) = r + net(r) for a grid r of any dimension; net is 0 at first.

    Residual blocks of two convolutions work at `levels` resolutions, each half of the one before. Without biases
    f(c r) = c f(r) for c > 0.

    **Arguments:** `key`; `dimensions` of the grid; `channels`, `levels`, and `kernel`, the odd width of convolutions.
    """

    lift: Array
    blocks: list[tuple[Array, Array]]
    head: Array

    def __init__(self, key: Array, dimensions: int = 2, channels: int = 12, levels: int = 4, kernel: int = 3):
        def weights(key: Array, a: int, b: int) -> Array:
            shape = (*[kernel] * dimensions, a, b)
            return jax.random.normal(key, shape) * math.sqrt(2 / math.prod(shape[:-1]))

        first, *keys = jax.random.split(key, 1 + 2 * (2 * levels - 1))
        self.lift = weights(first, 1, channels)
        drawn = [weights(key, channels, channels) for key in keys]
        self.blocks = list(zip(drawn[::2], drawn[1::2], strict=True))
        self.head = jnp.zeros(channels)

    def __call__(self, grid: Float[Array, ...]) -> Float[Array, ...]:
        coarsest = 2 ** (len(self.blocks) // 2)
        padded = jnp.pad(grid, [(0, -n % coarsest) for n in grid.shape])
        out = self._level(convolve(padded[..., None], self.lift), 0) @ self.head
        return grid + out[tuple(slice(n) for n in grid.shape)]

    def _level(self, x: Float[Array, "... channels"], level: int) -> Float[Array, "... channels"]:
        """From one resolution down to the coarsest, and back."""
        x = _residual(self.blocks[level], x)
        if level == len(self.blocks) // 2:
            return x
        return _residual(self.blocks[-1 - level], x + _doubled(self._level(halved(x), level + 1)))


def _residual(block: tuple[Array, Array], x: Array) -> Array:
    return x + _RESIDUAL * convolve(jax.nn.relu(convolve(x, block[0])), block[1])


def halved(x: Float[Array, "... channels"]) -> Array:
    """The mean over blocks of two along each axis of the grid; grids of odd length get zeros at their end."""
    x = jnp.pad(x, [*((0, n % 2) for n in x.shape[:-1]), (0, 0)])
    sizes = [part for n in x.shape[:-1] for part in (n // 2, 2)]
    return jnp.mean(x.reshape(*sizes, x.shape[-1]), axis=tuple(range(1, len(sizes), 2)))


def _doubled(x: Any) -> Any:
    for axis in range(x.ndim - 1):
        x = jnp.repeat(x, 2, axis=axis)
    return x
