"""Data sets that come with installed packages. Nothing is downloaded."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from jaxtyping import Float, Int

from ..core.errors import InputError, check_choice
from .images import LUMINANCE_WEIGHTS

__all__ = [
    "INDIAN_PINES_CLASSES",
    "PHOTOGRAPH_NAMES",
    "load_color_photograph",
    "load_health_insurance",
    "load_indian_pines_labels",
    "load_indian_pines_scene",
    "load_photograph",
    "nile",
]

PHOTOGRAPH_NAMES = ("china", "flower", "camera", "moon", "cell")
"""Names of photographs: the first two are scikit-learn's, the others scikit-image's."""

_COLORED = ("china", "flower")

INDIAN_PINES_CLASSES = (
    "alfalfa", "corn, no till", "corn, min till", "corn", "grass and pasture", "grass and trees", "mown pasture", "hay",
    "oats", "soybeans, no till", "soybeans, min till", "soybeans, clean till", "wheat", "woods",
    "buildings among trees", "stone and steel",
)  # fmt: skip
"""The names of the classes 1 to 16 of `load_indian_pines_labels`."""


@functools.cache
def load_photograph(name: str = "china") -> Float[np.ndarray, "height width"]:
    """Load the luminance of one of `PHOTOGRAPH_NAMES`, from 0 to 1.

    **Source:** scikit-learn's sample images (Creative Commons Attribution 2.0, from Flickr: china by danielbuechele,
    flower by vultilion); those of scikit-image's package, which says where each is from.

    **Raises:** `InputError` for another name, or if scikit-image is not installed.
    """
    check_choice("photograph", name, PHOTOGRAPH_NAMES)
    if name in _COLORED:
        return load_color_photograph(name) @ LUMINANCE_WEIGHTS
    try:
        from skimage import data
    except ImportError:
        raise InputError(
            "photograph", got=f"{name} without scikit-image", expected='pip install "fallline[data]"'
        ) from None
    return np.asarray(getattr(data, name)(), np.float64) / 255.0


def load_color_photograph(name: str = "china") -> Float[np.ndarray, "height width 3"]:
    """Load red, green and blue, from 0 to 1, of the photograph `"china"` or `"flower"` (see `load_photograph`)."""
    from sklearn.datasets import load_sample_image

    check_choice("photograph", name, _COLORED)
    image: Any = load_sample_image(f"{name}.jpg")
    return image / 255.0


@functools.cache
def load_health_insurance() -> tuple[Float[np.ndarray, "20190 9"], Float[np.ndarray, " 20190"]]:
    """Load nine features of the insurance and health of each person, and their visits to a doctor in a year.

    **Source:** the RAND Health Insurance Experiment (public domain), as statsmodels carries it.

    **Raises:** `InputError` if statsmodels is not installed.
    """
    try:
        from statsmodels.datasets import randhie
    except ImportError:
        raise InputError(
            "data", got="the RAND data without statsmodels", expected='pip install "fallline[data]"'
        ) from None
    data: Any = randhie.load_pandas()
    return np.asarray(data.exog, np.float64), np.asarray(data.endog, np.float64)


def nile() -> Float[np.ndarray, " 100"]:
    """Load the yearly flow of the Nile at Aswan from 1871 to 1970, in 10⁸ m³.

    **Source:** G. W. Cobb, *The Problem of the Nile*, Biometrika 65 (1978), as statsmodels carries it.

    **Raises:** `InputError` if statsmodels is not installed.
    """
    try:
        from statsmodels.datasets import nile
    except ImportError:
        raise InputError("data", got="the Nile without statsmodels", expected='pip install "fallline[data]"') from None
    data: Any = nile.load_pandas()
    return np.array(data.data["volume"], np.float64)


@functools.cache
def load_indian_pines_scene() -> Float[np.ndarray, "145 145 200"]:
    """Load the hyperspectral scene Indian Pines, 145 × 145 pixels in 200 bands, scaled to a maximum of 1.

    **Source:** M. F. Baumgardner, L. L. Biehl and D. A. Landgrebe, *220 Band AVIRIS Hyperspectral Image Data Set:
    June 12, 1992 Indian Pine Test Site 3*, Purdue University (2015), as TensorLy carries it.

    **Raises:** `InputError` if TensorLy is not installed.
    """
    cube = np.asarray(_load_pines().tensor, np.float64)
    return cube / cube.max()


def load_indian_pines_labels() -> Int[np.ndarray, "145 145"]:
    """Load the land cover of each pixel of `load_indian_pines_scene`: a class from 1 to 16, or 0 if not surveyed.

    **Raises:** `InputError` if TensorLy is not installed.
    """
    return np.asarray(_load_pines().ticks[0], int)


def _load_pines() -> Any:
    try:
        from tensorly.datasets import load_indian_pines
    except ImportError:
        raise InputError("data", got="Indian Pines without TensorLy", expected='pip install "fallline[data]"') from None
    return load_indian_pines()
