"""Whether a private run has lowered the mean loss, from the noisy changes c = ℓ(x) − ℓ(x₀) of the examples' losses.

No bound on c is known, so the run first releases a histogram. An example with 2ᵏ⁻¹ ≤ |c| < 2ᵏ adds c / 2ᵏ to the bin k.
That is a vector of norm at most 1, in any unit of the loss. With the bins' means h_k, the mean change is Σ 2ᵏ h_k.

A few large rises can vanish in the noise of their bins. So the histogram only sets a cap, as far above the gain as the
noise allows, and the final model is judged by a single noisy number: the mean of its capped changes.
"""

from __future__ import annotations

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float

from ..parts._number_types import Scalar

# The bins reach from the rounding error of a loss of 1 in float32 to 10¹². The outermost ones take all that is beyond.
_MIN_EXPONENT = -23
NUM_BINS = 64
_BIN_SCALES = 2.0 ** np.arange(_MIN_EXPONENT, _MIN_EXPONENT + NUM_BINS)

# In standard deviations of the noise.
_BIN_MARGIN = 4.5  # Noise alone makes some bin stand out in about 1 of 3,000 runs.
_MEAN_MARGIN = 3  # A model that is just as good as the start passes in 1 of 700 runs.
_PLANNED_GAIN = 7  # It exceeds the last margin so far that a good run passes, even if its gain was overestimated.

# A cap of k times the gain reveals large rises in more than 1/k of the rows. The upper limit is for tiny noise.
_CAP_LIMITS = (12.0, 1e4)
_MIN_CAP_IN_BINS = 2  # times the highest clear bin, since a cap among the usual changes would hide their rises


class NoisyMean(NamedTuple):
    """The `total` of some noisy releases, with the `variance` of the noise in each of its entries."""

    total: Float[Array, ...]
    variance: Float[Array, ""]
    num_releases: Float[Array, ""]

    @staticmethod
    def begin(shape: tuple[int, ...], dtype: np.dtype) -> NoisyMean:
        """Return the mean of no releases."""
        return NoisyMean(jnp.zeros(shape, dtype), jnp.zeros((), dtype), jnp.zeros((), dtype))

    def add(self, release: Float[Array, ...], noise_std: Scalar) -> NoisyMean:
        """Include a release, with this deviation of the noise in each entry."""
        return NoisyMean(self.total + release, self.variance + noise_std**2, self.num_releases + 1)

    @property
    def mean(self) -> Float[Array, ...]:
        return self.total / jnp.maximum(self.num_releases, 1)

    @property
    def noise_std(self) -> Float[Array, ""]:
        """The deviation of the noise in an entry of the `mean`."""
        return jnp.sqrt(self.variance) / jnp.maximum(self.num_releases, 1)


def subtract_losses(losses: Float[Array, " n"], initial_losses: Float[Array, " n"]) -> Float[Array, " n"]:
    """Return the changes of the examples' losses, in at least single precision.

    A NaN would reveal an example. So a loss that has become NaN is the largest rise, and one that was not finite at the
    start counts as 0.
    """
    dtype = jnp.promote_types(losses.dtype, jnp.float32)
    changes = losses.astype(dtype) - initial_losses.astype(dtype)
    changes = jnp.where(jnp.isnan(changes), jnp.inf, changes)
    return jnp.where(jnp.isfinite(initial_losses), changes, 0)


def bin_changes(changes: Float[Array, " n"], weights: Float[Array, " n"]) -> Float[Array, " bins"]:
    """Return the weighted sum of the examples' vectors."""
    scales = jnp.asarray(_BIN_SCALES.astype(changes.dtype))
    bins = jnp.sum(jnp.abs(changes)[:, None] >= scales[:-1], axis=1)
    entries = jnp.clip(changes / scales[bins], -1, 1)
    return jnp.zeros_like(scales).at[bins].add((weights * entries).astype(scales.dtype))


def cap_changes(changes: Float[Array, " n"], cap: Scalar, floor_fraction: float) -> Float[Array, " n"]:
    """Clip the changes to [−`floor_fraction` · `cap`, `cap`], and scale that interval to the length 2."""
    ratios = jnp.nan_to_num(changes / cap)  # The bound must hold for whatever cap a server sends.
    return 2 * jnp.clip(ratios, -floor_fraction, 1) / (1 + floor_fraction)


def choose_cap(histogram: NoisyMean, noise_std: Scalar, floor_fraction: float) -> Float[Array, ""]:
    """Return the cap at which the histogram's gain is clear, if the mean of `cap_changes` gets this much noise."""
    change, _, top_scale = _sum_clear_bins(histogram)
    affordable = 2 / (_PLANNED_GAIN * noise_std * (1 + floor_fraction))
    return jnp.maximum(-change * jnp.clip(affordable, *_CAP_LIMITS), _MIN_CAP_IN_BINS * top_scale)


def shows_rise(histogram: NoisyMean, capped_change: NoisyMean) -> Bool[Array, ""]:
    """Whether either release shows that the mean loss has risen."""
    change, noise_std, _ = _sum_clear_bins(histogram)

    # A sum within one deviation of 0 is a tie, as for a run that began at a minimum.
    return (change > noise_std) | (capped_change.mean > _MEAN_MARGIN * capped_change.noise_std)


def shows_fall(capped_change: NoisyMean) -> Bool[Array, ""]:
    """Whether the final model has a lower mean loss than the start, if no example's rise counts above the cap."""
    return capped_change.mean < -_MEAN_MARGIN * capped_change.noise_std


def _sum_clear_bins(histogram: NoisyMean) -> tuple[Float[Array, ""], Float[Array, ""], Float[Array, ""]]:
    """Return the mean change, the deviation of its noise, and the scale of the highest bin that stands out.

    The noise of the empty upper bins would swamp the sum. So it ends at the last bin that stands out from its noise,
    alone or in the sum with all lower ones. If none does, the change is 0, and the scale is the highest of all.
    """
    scales = jnp.asarray(_BIN_SCALES.astype(jnp.promote_types(histogram.total.dtype, jnp.float32)))
    partial_sums = jnp.cumsum(scales * histogram.mean)
    noise_of_sums = histogram.noise_std * jnp.sqrt(jnp.cumsum(scales**2))
    is_bin_clear = jnp.abs(histogram.mean) > _BIN_MARGIN * histogram.noise_std
    is_sum_clear = jnp.abs(partial_sums) > _BIN_MARGIN * noise_of_sums
    last = jnp.max(jnp.where(is_bin_clear | is_sum_clear, jnp.arange(NUM_BINS), -1))
    top_scale = jnp.where(last >= 0, jnp.max(is_bin_clear * scales), scales[-1])
    return jnp.where(last >= 0, partial_sums[last], 0), noise_of_sums[last], top_scale
