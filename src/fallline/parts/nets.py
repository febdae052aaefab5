"""Small networks: convolutional ones for grids of any size, and a dense one for arrays of one shape."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

__all__ = ["ConvNet", "Perceptron", "UNet", "convolve", "halved", "mlp"]

_RESIDUAL_SCALE = 0.3  # of each block's output, so that a deep stack of blocks starts near the identity
_LAYOUTS = {1: ("NWC", "WIO", "NWC"), 2: ("NHWC", "HWIO", "NHWC")}  # of XLA's convolution, by the axes of the grid


def convolve(
    x: Float[Array, "... a"], weights: Float[Array | np.ndarray, "... a b"], mode: str = "constant"
) -> Float[Array, "... b"]:
    """Convolve a grid with a kernel of odd size, channels last. The grid keeps its size.

    `mode` is that of `jnp.pad`, by default zeros. A compiled loop that takes derivatives of this function belongs under
    `optimized_for_cpu`, as the library's loops are.
    """
    *kernel_shape, in_channels, _ = weights.shape
    padding = [(width // 2, width // 2) for width in kernel_shape]

    # On a CPU, XLA's convolution takes twice as long as a product of matrices in float64, and on three axes. With a
    # kernel wider than 3 on a gray image, its derivative takes 1.5 times as long.
    dtype = jnp.result_type(x, weights)
    layout = _LAYOUTS.get(len(kernel_shape))
    is_wide_on_gray = len(kernel_shape) == 2 and in_channels == 1 and min(kernel_shape) > 3
    if layout is None or dtype != jnp.float32 or is_wide_on_gray:
        return _multiply_patches(jnp.pad(x, [*padding, (0, 0)], mode), weights, x.shape[:-1])

    if mode != "constant":
        x = jnp.pad(x, [*padding, (0, 0)], mode)
        padding = "VALID"
    images = jnp.asarray(x, dtype)[None]
    strides = (1,) * len(kernel_shape)
    return jax.lax.conv_general_dilated(images, jnp.asarray(weights, dtype), strides, padding, None, None, layout)[0]


def _multiply_patches(padded: Array, weights: Array | np.ndarray, grid_shape: Sequence[int]) -> Array:
    """Convolve a padded grid as one product of matrices, whose rows are the patches around its points."""
    *kernel_shape, in_channels, out_channels = weights.shape
    if not kernel_shape:
        return padded @ weights

    # One slice for each entry of the kernel would double the time to compile, so all shifted grids are one gather.
    planes = jnp.moveaxis(padded, -1, 0)
    offsets = np.array(list(np.ndindex(1, *kernel_shape)), np.int32)
    axes = tuple(range(planes.ndim))
    layout = jax.lax.GatherDimensionNumbers(tuple(axis + 1 for axis in axes), (), axes)
    patches = jax.lax.gather(planes, offsets, layout, (in_channels, *grid_shape), mode="promise_in_bounds")
    return jnp.tensordot(patches, weights.reshape(-1, in_channels, out_channels), ((0, 1), (0, 1)))


def mlp(
    layers: Sequence[tuple[Array, Array]], x: Float[Array, "... a"], activation: Callable[[Array], Array] = jax.nn.relu
) -> Float[Array, "... b"]:
    """Apply dense layers `(weights, bias)` along the last axis, with the activation between them.

    The weights have the shape (in, out), as checkpoints store them.
    """
    for index, (weights, bias) in enumerate(layers):
        if index > 0:
            x = activation(x)
        x = x @ weights + bias
    return x


class Perceptron(eqx.Module):
    """A dense ReLU network from arrays of `size` entries to arrays of the same shape. Its output is 0 at first.

    **Arguments:** `key` — draws the initial weights; `size`; `width` — the units of each of the `hidden` layers.
    """

    layers: list[tuple[Array, Array]]

    def __init__(self, key: Array, size: int, width: int, hidden: int = 2):
        layers = []
        fan_in = size
        for layer_key in jax.random.split(key, hidden):
            weights = jax.random.normal(layer_key, (fan_in, width)) * math.sqrt(2 / fan_in)  # He's initialization
            layers.append((weights, jnp.zeros(width)))
            fan_in = width
        self.layers = [*layers, (jnp.zeros((width, size)), jnp.zeros(size))]

    def __call__(self, x: Float[Array, ...]) -> Float[Array, ...]:
        return mlp(self.layers, x.ravel()).reshape(x.shape)


class ConvNet(eqx.Module):
    """Convolutions of width 3 with ReLUs, from a grid of any size to one of the same size. Its output is 0 at first.

    It has no biases, so f(c r) = c f(r) for c > 0.

    **Arguments:** `key` — draws the initial weights; `dimensions` — the axes of the grid; `channels` — those of each
    of the `hidden` layers; `colors` — the length of a last axis beyond those of the grid, if there is one.
    """

    kernels: list[Array]

    def __init__(self, key: Array, dimensions: int = 2, channels: int = 16, hidden: int = 2, colors: int = 1):
        window = (3,) * dimensions
        kernels = []
        in_channels = colors
        for layer_key in jax.random.split(key, hidden):
            deviation = math.sqrt(2 / in_channels / 3**dimensions)  # He's initialization
            kernels.append(jax.random.normal(layer_key, (*window, in_channels, channels)) * deviation)
            in_channels = channels
        self.kernels = [*kernels, jnp.zeros((*window, channels, colors))]

    def __call__(self, grid: Float[Array, ...]) -> Float[Array, ...]:
        has_colors = grid.ndim == self.kernels[0].ndim - 1
        x = convolve(grid if has_colors else grid[..., None], self.kernels[0])
        for kernel in self.kernels[1:]:
            x = convolve(jax.nn.relu(x), kernel)
        return x if has_colors else x[..., 0]


class UNet(eqx.Module):
    """The map f(r) = r + net(r) for a grid r of any dimension, where net is a U-Net whose output is 0 at first.

    Residual blocks of two convolutions work at `levels` resolutions, each half of the one before. There are no biases,
    so f(c r) = c f(r) for c > 0.

    **Arguments:** `key` — draws the initial weights; `dimensions` — the axes of the grid; `channels`; `levels`;
    `kernel` — the odd width of the convolutions.
    """

    lift: Array  # the convolution from the grid to the channels
    blocks: list[tuple[Array, Array]]  # those on the way down, the coarsest, and those on the way up
    head: Array  # the weights from the channels back to the grid

    def __init__(self, key: Array, dimensions: int = 2, channels: int = 12, levels: int = 4, kernel: int = 3):
        """Draw the kernels of all blocks. The head starts at zero, so that the network starts as the identity."""

        def draw_kernel(key: Array, in_channels: int) -> Array:
            shape = (*[kernel] * dimensions, in_channels, channels)
            fan_in = math.prod(shape[:-1])
            return jax.random.normal(key, shape) * math.sqrt(2 / fan_in)  # He's initialization

        block_count = 2 * levels - 1
        lift_key, *block_keys = jax.random.split(key, 1 + 2 * block_count)
        self.lift = draw_kernel(lift_key, 1)
        kernels = [draw_kernel(block_key, channels) for block_key in block_keys]
        self.blocks = list(zip(kernels[::2], kernels[1::2], strict=True))
        self.head = jnp.zeros(channels)

    def __call__(self, grid: Float[Array, ...]) -> Float[Array, ...]:
        coarsest_cell = 2 ** (len(self.blocks) // 2)
        padded = jnp.pad(grid, [(0, -size % coarsest_cell) for size in grid.shape])
        correction = self._apply_from_level(convolve(padded[..., None], self.lift), 0) @ self.head
        return grid + correction[tuple(slice(size) for size in grid.shape)]

    def _apply_from_level(self, x: Float[Array, "... channels"], level: int) -> Float[Array, "... channels"]:
        """Apply the blocks from one resolution down to the coarsest, and back up."""
        x = _apply_block(self.blocks[level], x)
        if level == len(self.blocks) // 2:
            return x
        coarse = self._apply_from_level(halved(x), level + 1)
        return _apply_block(self.blocks[-1 - level], x + _upsample(coarse))


def _apply_block(kernels: tuple[Array, Array], x: Array) -> Array:
    """Apply a residual block: two convolutions with a ReLU between them."""
    hidden = jax.nn.relu(convolve(x, kernels[0]))
    return x + _RESIDUAL_SCALE * convolve(hidden, kernels[1])


def halved(x: Float[Array, "... channels"]) -> Array:
    """Halve the resolution by averaging pairs along each axis of the grid. An odd length gets a zero at its end."""
    padding = [(0, size % 2) for size in x.shape[:-1]]
    x = jnp.pad(x, [*padding, (0, 0)])
    paired_shape = [length for size in x.shape[:-1] for length in (size // 2, 2)]
    pair_axes = tuple(range(1, len(paired_shape), 2))
    return jnp.mean(x.reshape(*paired_shape, x.shape[-1]), axis=pair_axes)


def _upsample(x: Float[Array, "... channels"]) -> Array:
    """Double the resolution by repeating each entry along each axis of the grid."""
    for axis in range(x.ndim - 1):
        x = jnp.repeat(x, 2, axis=axis)
    return x
