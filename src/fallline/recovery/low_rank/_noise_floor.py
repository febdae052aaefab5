"""Whether what a robust fit leaves of a table is noise, which no matrix of low rank would explain."""

from __future__ import annotations

import math

import numpy as np

from ._gross_errors import Mask, Matrix

__all__ = ["is_near_noise_floor"]

_MAX_EXCESS = 1.25  # of the residuals over the noise, as for the default of `matrix_completion`
_MAX_RATIO_TO_MEANS = 0.8  # A fit of pure noise comes to about 0.9, since it picks the largest components.
_MIN_FREE_DIRECTIONS = 4  # Fewer singular values have no typical one.
_MAX_SHORT_SIDE = 300  # A sample of so many lines shows the spectrum, and keeps its decomposition cheap.
_MIN_KEPT_FRACTION = 0.8  # More gaps spread a missed component over all singular values, as if it were noise.


def is_near_noise_floor(residuals: Matrix, is_kept: Mask, rank: int, ratio_to_means: float) -> bool:
    """Test whether a fit is clearly better than the columns' means, and a higher rank would gain little.

    `residuals` are 0 where `is_kept` is False, at gross errors and gaps. `ratio_to_means` is their norm over that of
    the means' residuals.

    Random signs turn the residuals into noise of the same norm. If a few components held much of that norm, the signs
    raise the median singular value, and lower the largest.
    """
    free_fraction = 1 - rank * (sum(residuals.shape) - rank) / max(is_kept.sum(), 1)
    if free_fraction <= 0 or not ratio_to_means <= _MAX_RATIO_TO_MEANS * math.sqrt(free_fraction):
        return False

    tall = residuals if len(residuals) >= residuals.shape[1] else residuals.T
    sample = tall[:, :: math.ceil(tall.shape[1] / _MAX_SHORT_SIDE)]
    free_directions = sample.shape[1] - rank
    if free_directions < _MIN_FREE_DIRECTIONS:
        return False

    signs = np.random.default_rng(0).choice([-1.0, 1.0], sample.shape)
    values, noise_values = np.linalg.svd([sample, signs * sample], compute_uv=False)[:, :free_directions]
    if is_kept.mean() < _MIN_KEPT_FRACTION and values[0] > _MAX_EXCESS * noise_values[0]:
        return False
    return bool(np.median(noise_values) <= _MAX_EXCESS * np.median(values))
