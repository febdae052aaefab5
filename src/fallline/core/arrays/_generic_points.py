"""Generic points near a start, at which zeros and symmetries do not hide what a function does."""

from __future__ import annotations

import numpy as np

__all__ = ["perturb"]

_DISTANCE = 0.1  # relative; far above rounding errors, and near enough for most functions to be defined


def perturb(weights: np.ndarray, distance: float = _DISTANCE, seed: int | np.random.Generator = 0) -> np.ndarray:
    """Shrink each entry by up to this fraction, and make zeros positive. Signs and probabilities stay valid."""
    offsets = np.random.default_rng(seed).uniform(0, distance, weights.shape)
    return np.asarray(weights - offsets * np.where(weights, weights, -1), weights.dtype)
