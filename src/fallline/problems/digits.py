"""The 1,797 handwritten digits of scikit-learn, 8 × 8 pixels each."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from jaxtyping import Float, Int

__all__ = ["IMAGE_SIDE", "as_image", "digits", "leading_pattern"]

IMAGE_SIDE = 8


@functools.cache
def digits() -> tuple[Float[np.ndarray, "1797 64"], Int[np.ndarray, " 1797"]]:
    """Return the pixels, scaled to [0, 1] with one digit in each row, and the labels 0 to 9.

    **Source:** E. Alpaydin and C. Kaynak, *Optical Recognition of Handwritten Digits*, UCI Machine
    Learning Repository (1998), the test part, as scikit-learn carries it.
    """
    from sklearn.datasets import load_digits

    data: Any = load_digits()
    return data.data / 16.0, data.target


def as_image(pixels: Float[np.ndarray, " 64"]) -> Float[np.ndarray, "8 8"]:
    """Reshape a vector of pixels into an image, with the sign that makes its largest entry positive."""
    pixels = np.asarray(pixels, np.float64)
    largest = pixels[np.argmax(np.abs(pixels))]
    return (pixels * np.sign(largest)).reshape(IMAGE_SIDE, IMAGE_SIDE)


def leading_pattern(weights: Float[np.ndarray, "64 units"]) -> Float[np.ndarray, " 64"]:
    """Return the unit vector of pixels to which a layer responds most: the first left singular vector of `weights`."""
    left_vectors, _, _ = np.linalg.svd(np.asarray(weights, np.float64), full_matrices=False)
    return left_vectors[:, 0]
