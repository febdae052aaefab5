"""The test of a worker's values against the caller's."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike

__all__ = ["values_agree"]

_MAX_ROUNDING_ERRORS = 8  # Other hardware may round differently. Many more would hide changes beside a large constant.
_NUM_REPEATS = 3  # further calls, whose range shows the noise of a simulator
_NOISE_MARGIN = 30  # times that range, which so few calls may underestimate


def values_agree(values: ArrayLike, evaluate: Callable[[], ArrayLike], epsilon: float) -> bool:
    """Return whether `evaluate()` gives a worker's `values`, up to noise and to rounding with this machine epsilon."""

    def is_close(expected: ArrayLike, noise: ArrayLike) -> bool:
        magnitude = np.max(np.nan_to_num(np.abs(expected), posinf=0))  # A value near 0 is mostly a difference.
        tolerance = _MAX_ROUNDING_ERRORS * epsilon * magnitude + np.asarray(noise)
        return bool(np.allclose(values, expected, rtol=0, atol=tolerance, equal_nan=True))

    expected = evaluate()
    if is_close(expected, 0):
        return True
    samples = np.array([expected, *(evaluate() for _ in range(_NUM_REPEATS))])
    noise = _NOISE_MARGIN * np.ptp(np.nan_to_num(samples, posinf=0, neginf=0), axis=0)
    return any(is_close(sample, noise) for sample in samples)
