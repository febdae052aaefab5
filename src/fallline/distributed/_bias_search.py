"""A search for the output bias of a private regression, from the direction of its noisy gradient.

If the targets are far from 0, gradient steps inflate all weights to produce their mean, and the large weights then
amplify the privacy noise. So the first rounds move only the bias: they bracket the targets' median, and bisect.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

_MIN_SLOPE = 0.1  # of the clipping radius; with residuals of both signs, the bias's gradient cancels to less
_NOISE_MARGIN = 3  # in standard deviations, since one wrong direction loses the bracket
_MIN_SLOPE_RATIO = 0.8  # between two rounds; beyond all targets, the clipped gradient has a constant length
_FIRST_STEP = 0.25  # about the outputs of a new network, so that a needless search stays near them
_MIN_STEP = 0.2  # The weights can supply a smaller offset without growing.
_GROWTH = 4.0  # A faster growth saves about as many rounds as the bisection then adds.


def find_output_bias(x: PyTree) -> slice | None:
    """Return the place in the flat model of its last smallest bias, or None if that is no real vector or number.

    If no array has "bias" in its name, any of them may be one.
    """
    paths, leaves = zip(*jax.tree.leaves_with_path(x), strict=True)
    sizes = [np.size(leaf) for leaf in leaves]
    named = [index for index, path in enumerate(paths) if "bias" in jax.tree_util.keystr(path)]
    index = min(reversed(named or range(len(leaves))), key=sizes.__getitem__)
    if np.ndim(leaves[index]) > 1 or any(map(jnp.iscomplexobj, leaves)):
        return None
    start = sum(sizes[:index])
    return slice(start, start + sizes[index])


class BiasSearch(NamedTuple):
    """The search after the model's `last_step`. That step holds all its state, so a checkpoint needs no more."""

    bias: slice
    last_step: Float[Array, " d"]

    @property
    def is_running(self) -> Bool[Array, ""]:
        """Whether the last step has moved nothing but the bias, which also holds before the first round."""
        return jnp.all(self.last_step.at[self.bias].set(0) == 0)

    def next_step(self, gradient: Array, old_gradient: Array, noise_std: Array, round_: Array) -> Float[Array, " d"]:
        """Return the next step of the model, which is 0 once the search has ended.

        The two latest gradients, and the noise of an entry, are in units of the clipping radius.
        """
        bias_gradient = gradient[self.bias]
        old_bias_gradient = old_gradient[self.bias]
        growing_length = _FIRST_STEP * _GROWTH ** round_.astype(gradient.dtype)
        last_length = jnp.linalg.norm(self.last_step)
        has_always_grown = (round_ == 0) | (last_length > growing_length / _GROWTH**2)
        has_turned = bias_gradient @ old_bias_gradient < 0
        length = jnp.where(has_always_grown & ~has_turned, growing_length, last_length / 2)

        slope = jnp.linalg.norm(bias_gradient)
        max_noise = noise_std * (bias_gradient.size**0.5 + _NOISE_MARGIN)
        has_clear_direction = slope > jnp.maximum(_MIN_SLOPE, max_noise)
        has_kept_slope = slope + 2 * noise_std > _MIN_SLOPE_RATIO * jnp.linalg.norm(old_bias_gradient)
        continues = self.is_running & has_clear_direction & has_kept_slope & (length > _MIN_STEP)
        bias_step = jnp.where(continues, -length * bias_gradient / slope, 0)
        return jnp.zeros_like(gradient).at[self.bias].set(bias_step)
