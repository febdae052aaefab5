"""Signals that are photographs: too large for dense networks, and alike in all places."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float

from ..._deprecated import serve_old_names

__all__ = ["cut_into_tiles", "is_image"]

_TILE_SIDE = 32


def is_image(shape: tuple[int, ...]) -> bool:
    """Return whether a signal of this shape has two axes of at least 32 entries."""
    return len(shape) == 2 and min(shape) >= _TILE_SIDE


def cut_into_tiles(images: Float[np.ndarray, "n height width"]) -> Float[np.ndarray, "tiles 32 32"]:
    """Cut the images into squares that do not overlap, and drop what is left at the edges."""
    windows = np.lib.stride_tricks.sliding_window_view(images, (_TILE_SIDE, _TILE_SIDE), axis=(1, 2))
    return windows[:, ::_TILE_SIDE, ::_TILE_SIDE].reshape(-1, _TILE_SIDE, _TILE_SIDE)


serve_old_names(__name__)
