"""Whether a private run has raised the mean loss, from a noisy histogram of the changes c = ℓ(x) − ℓ(x₀) of examples.

No bound on c is known, and clipping would hide a few large rises behind many small gains. So each power of two has a
bin: an example with 2ᵏ⁻¹ ≤ |c| < 2ᵏ adds c / 2ᵏ to the bin k. That is a vector of norm at most 1, whatever the units of
the loss. With the bins' means h_k, the mean change is Σ 2ᵏ h_k.
"""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float

# The bins reach from the rounding error of a loss of 1 in float32 to 10¹². The outermost ones take all that is beyond.
_MIN_EXPONENT = -23
NUM_BINS = 64
_BIN_SCALES = 2.0 ** np.arange(_MIN_EXPONENT, _MIN_EXPONENT + NUM_BINS)

_NOISE_MARGIN = 4.5  # in standard deviations: noise alone feigns a rise in about 1 of 3,000 runs


def bin_loss_changes(
    losses: Float[Array, " n"], initial_losses: Float[Array, " n"], weights: Float[Array, " n"]
) -> Float[Array, " bins"]:
    """Return the weighted sum of the examples' vectors.

    A NaN would reveal an example. So a loss that has become NaN is the largest rise, and one that was not finite at the
    start counts as 0.
    """
    scales = jnp.asarray(_BIN_SCALES, jnp.promote_types(weights.dtype, jnp.float32))
    changes = losses.astype(scales.dtype) - initial_losses.astype(scales.dtype)
    changes = jnp.where(jnp.isnan(changes), jnp.inf, changes)
    changes = jnp.where(jnp.isfinite(initial_losses), changes, 0)

    bins = jnp.sum(jnp.abs(changes)[:, None] >= scales[:-1], axis=1)
    entries = jnp.clip(changes / scales[bins], -1, 1)
    return jnp.zeros_like(scales).at[bins].add(weights * entries)


def shows_rise(histogram: Float[Array, " bins"], noise_std: Float[Array, ""]) -> Bool[Array, ""]:
    """Whether the mean change is positive, for this deviation of the noise in each bin.

    The noise of the empty upper bins would swamp the sum. So it ends at the last bin that stands out from its noise,
    alone or in the sum with all lower ones.
    """
    partial_sums = jnp.cumsum(_BIN_SCALES * histogram)
    noise_of_sums = noise_std * np.sqrt(np.cumsum(_BIN_SCALES**2))
    is_bin_clear = jnp.abs(histogram) > _NOISE_MARGIN * noise_std
    is_sum_clear = jnp.abs(partial_sums) > _NOISE_MARGIN * noise_of_sums
    last = jnp.max(jnp.where(is_bin_clear | is_sum_clear, jnp.arange(NUM_BINS), -1))

    # A sum within one deviation of 0 is a tie, as for a run that began at a minimum.
    return (last >= 0) & (partial_sums[last] > noise_of_sums[last])
