"""Signals that are photographs: too large for dense networks, and alike in all places."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float

__all__ = ["is_image", "tiles"]

_SIDE = 32


def is_image(shape: tuple[int, ...]) -> bool:
    """Whether a signal has two axes of at least 32 entries."""
    return len(shape) == 2 and min(shape) >= _SIDE


def tiles(images: Float[np.ndarray, "n height width"]) -> Float[np.ndarray, "tiles 32 32"]:
    """The images cut into squares that do not overlap; what is left at the edges is dropped."""
    windows = np.lib.stride_tricks.sliding_window_view(images, (_SIDE, _SIDE), axis=(1, 2))
    return windows[:, ::_SIDE, ::_SIDE].reshape(-1, _SIDE, _SIDE)
