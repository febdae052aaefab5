"""Signals that are photographs, gray or in color: too large for dense networks, and alike in all places."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float

__all__ = ["cut_into_tiles", "find_color_axis", "is_image", "list_pixel_axes"]

_TILE_SIDE = 32
_MAX_COLORS = 4  # red, green, blue and opacity


def find_color_axis(shape: tuple[int, ...]) -> int | None:
    """Return the last or else the first of three axes, if it is short enough to hold the colors of an image."""
    if len(shape) != 3:
        return None
    return next((axis for axis in (2, 0) if shape[axis] <= _MAX_COLORS), None)


def list_pixel_axes(shape: tuple[int, ...]) -> list[int]:
    """Return all axes of a signal but that of its colors."""
    return [axis for axis in range(len(shape)) if axis != find_color_axis(shape)]


def is_image(shape: tuple[int, ...], min_side: int = _TILE_SIDE) -> bool:
    """Return whether a shape has two axes of at least `min_side` entries, and at most an axis of colors more."""
    sides = [shape[axis] for axis in list_pixel_axes(shape)]
    return len(sides) == 2 and min(sides) >= min_side


def cut_into_tiles(images: Float[np.ndarray, "n ..."]) -> Float[np.ndarray, "tiles ..."]:
    """Cut the images into squares that do not overlap, and drop what is left at the edges."""
    tile_shape = np.minimum(images.shape[1:], _TILE_SIDE).tolist()
    windows = np.lib.stride_tricks.sliding_window_view(images, (1, *tile_shape))
    without_overlap = [slice(None, None, side) for side in tile_shape]
    return windows[:, *without_overlap].reshape(-1, *tile_shape)
