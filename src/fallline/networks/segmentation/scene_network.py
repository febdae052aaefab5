"""FreeNet's network: an image goes in whole, and scores of the classes come out for every pixel.

An encoder halves the image three times; a decoder adds what it found at each size back up:

    F₁ = stage(stem(image)),   F_{s+1} = stage(down(F_s)),    stage(x) = relu(norm(conv(attention(x) · x)))
    O₄ = conv(lateral(F₄)),    O_s = conv(lateral(F_s) + twice(O_{s+1})),    scores = head(O₁)

Source: Z. Zheng, Y. Zhong, A. Ma and L. Zhang, *FPGA: Fast Patch-Free Global Learning Framework for Fully End-to-End
Hyperspectral Image Classification*, IEEE Transactions on Geoscience and Remote Sensing 2020 (arXiv 2011.05670).

Departures: images are padded to multiples of 8, which three halvings need, not of 16.
"""

from __future__ import annotations

import functools
import itertools
import math
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

__all__ = ["FreeNet"]

# The paper's channels at each level of the encoder and in the decoder, and its groups of channels for normalization.
_ENCODER_WIDTHS = (96, 128, 192, 256)
_DECODER_WIDTH = 128
_NUM_NORM_GROUPS = 16

_SIDE_MULTIPLE = 8  # the sides of an image are halved three times
_VARIANCE_EPS = 1e-5  # PyTorch's, added to the variance of a group

FeatureMaps = Float[Array, "channels height width"]


class Layer(eqx.Module):
    """Weights of a 3 × 3 convolution, or of a matrix between channels; `scale` and `shift` of a normalization."""

    weights: Float[Array, "out in *kernel"]
    bias: Float[Array, " out"]
    scale: Float[Array, " out"] | None = None
    shift: Float[Array, " out"] | None = None


class FreeNet(eqx.Module):
    """The network, from an image of shape (bands, height, width) to scores of shape (height, width, classes).

    **Arguments:** `draw`, a generator of NumPy's; the numbers of `bands` and `classes`; `width`: the channels at full
    size, of which the paper has 96.
    """

    stem: Layer
    attention: list[tuple[Layer, Layer]]
    stages: list[Layer]
    down: list[Layer]
    lateral: list[Layer]
    smooth: list[Layer]
    head: Layer
    groups: int = eqx.field(static=True)

    def __init__(self, rng: np.random.Generator, bands: int, classes: int, width: int = 96):
        """Draw the layers of the paper's network, with all numbers of channels scaled in proportion to `width`.

        `rng` is the random generator, `bands` the number of input channels, and `width` the number of channels at full
        resolution.
        """
        # Channels are normalized in groups, whose number is scaled too.
        paper_width = _ENCODER_WIDTHS[0]
        groups = max(1, width * _NUM_NORM_GROUPS // paper_width)

        def scale_channels(channels: int) -> int:
            return groups * max(1, round(channels * width / paper_width / groups))  # a multiple of the groups

        encoder_widths = [scale_channels(channels) for channels in _ENCODER_WIDTHS]
        decoder_width = scale_channels(_DECODER_WIDTH)

        dense = functools.partial(_draw_layer, rng)
        convolution = functools.partial(_draw_layer, rng, kernel_shape=(3, 3))

        # Each level of the encoder has a squeeze-and-excitation attention and a convolution, and `down` leads to the
        # next level.
        self.groups = groups
        self.stem = _add_normalization(convolution(bands, encoder_widths[0]))
        self.attention = [
            (dense(channels, channels // groups), dense(channels // groups, channels)) for channels in encoder_widths
        ]
        self.stages = [_add_normalization(convolution(channels, channels)) for channels in encoder_widths]
        self.down = [convolution(inputs, outputs) for inputs, outputs in itertools.pairwise(encoder_widths)]

        # The decoder projects each level's features to one width, and smooths each sum by a convolution.
        self.lateral = [dense(channels, decoder_width) for channels in encoder_widths]
        self.smooth = [convolution(decoder_width, decoder_width) for _ in encoder_widths]
        self.head = dense(decoder_width, classes)

    def __call__(self, image: FeatureMaps) -> Float[Array, "height width classes"]:
        """Compute the scores of the classes for every pixel of an image of shape (bands, height, width).

        `apply_pointwise_layer` is a dense layer on the channels of each pixel, and `_apply_block` a convolution with
        normalization and ReLU.
        """
        _, height, width = image.shape

        # Pad the sides to multiples of 8, so that they can be halved three times.
        padded = jnp.pad(image, ((0, 0), (0, -height % _SIDE_MULTIPLE), (0, -width % _SIDE_MULTIPLE)))

        # The encoder halves the resolution from each of its four levels to the next, and reweighs the channels.
        x = self._apply_block(self.stem, padded)
        features = []
        for level, (attention, stage) in enumerate(zip(self.attention, self.stages, strict=True)):
            if level > 0:
                x = jax.nn.relu(convolve(self.down[level - 1], x, stride=2))
            x = self._apply_block(stage, x * _compute_channel_attention(attention, x))
            features.append(x)

        # The decoder starts at the coarsest level, doubles the resolution, and adds the encoder's features there.
        decoded = convolve(self.smooth[3], apply_pointwise_layer(self.lateral[3], features[3]))
        for level in (2, 1, 0):
            decoded = convolve(
                self.smooth[level], apply_pointwise_layer(self.lateral[level], features[level]) + _upsample(decoded)
            )

        scores = apply_pointwise_layer(self.head, decoded)
        return jnp.moveaxis(scores[:, :height, :width], 0, -1)

    def _apply_block(self, layer: Layer, x: FeatureMaps) -> FeatureMaps:
        """Apply a convolution, a normalization over groups of channels, and ReLU."""
        assert layer.scale is not None and layer.shift is not None
        x = convolve(layer, x)
        groups = x.reshape(self.groups, -1)
        groups = groups - jnp.mean(groups, axis=1, keepdims=True)
        groups = groups * jax.lax.rsqrt(jnp.mean(groups**2, axis=1, keepdims=True) + _VARIANCE_EPS)
        return jax.nn.relu(
            groups.reshape(x.shape) * _reshape_to_channel_axis(layer.scale, x)
            + _reshape_to_channel_axis(layer.shift, x)
        )


def _draw_layer(rng: np.random.Generator, inputs: int, outputs: int, kernel_shape: tuple[int, ...] = ()) -> Layer:
    """Draw weights and biases uniformly, as PyTorch does, and so the paper's authors."""
    limit = 1 / math.sqrt(inputs * math.prod(kernel_shape))
    weights = rng.uniform(-limit, limit, (outputs, inputs, *kernel_shape)).astype(np.float32)
    bias = rng.uniform(-limit, limit, outputs).astype(np.float32)
    return Layer(cast(Array, weights), cast(Array, bias))


def _add_normalization(layer: Layer) -> Layer:
    """Give a layer the scale 1 and the shift 0 for each channel."""
    ones = cast(Array, np.ones_like(layer.bias))
    zeros = cast(Array, np.zeros_like(layer.bias))
    return Layer(layer.weights, layer.bias, scale=ones, shift=zeros)


def convolve(layer: Layer, x: FeatureMaps, stride: int = 1) -> FeatureMaps:
    """Apply a 3 × 3 convolution with the stride `stride`, as one product of matrices.

    Inside compiled loops on a CPU, XLA's own convolutions take ten times as long.
    """
    outputs, inputs = layer.weights.shape[:2]
    height, width = x.shape[1:]
    padded = jnp.pad(x, ((0, 0), (1, 1), (1, 1)))
    shifted_maps = [padded[:, i : i + height : stride, j : j + width : stride] for i in range(3) for j in range(3)]
    patches = jnp.stack(shifted_maps, 1)

    products = layer.weights.reshape(outputs, -1) @ patches.reshape(9 * inputs, -1)
    maps = products.reshape(outputs, *patches.shape[2:])
    return maps + _reshape_to_channel_axis(layer.bias, maps)


def apply_pointwise_layer(layer: Layer, x: Float[Array, "in *rest"]) -> Float[Array, "out ..."]:
    """Apply a dense layer to the channels, at each pixel."""
    x = jnp.tensordot(layer.weights, x, 1)
    return x + _reshape_to_channel_axis(layer.bias, x)


def _compute_channel_attention(layers: tuple[Layer, Layer], x: FeatureMaps) -> Float[Array, "channels 1 1"]:
    """Compute an attention weight in (0, 1) for each channel, from the means of all channels."""
    squeeze, excite = layers
    hidden = jax.nn.relu(apply_pointwise_layer(squeeze, jnp.mean(x, axis=(1, 2))))
    return _reshape_to_channel_axis(jax.nn.sigmoid(apply_pointwise_layer(excite, hidden)), x)


def _reshape_to_channel_axis(values: Float[Array, " channels"], template: Array) -> Array:
    """Reshape one number for each channel, to broadcast against `template`, whose first axis is the channels."""
    return values.reshape(-1, *[1] * (template.ndim - 1))


def _upsample(x: FeatureMaps) -> FeatureMaps:
    """Double height and width by repeating each pixel."""
    return jnp.repeat(jnp.repeat(x, 2, axis=1), 2, axis=2)
