"""Read the user's files of arrays: diffraction patterns, magnitudes, mixtures, scenes; also images and matrices."""

from __future__ import annotations

import math
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from jaxtyping import Complex, Float, Shaped

from ..core.errors import InputError
from . import limits
from .arrays import describe, read_arrays
from .images import IMAGES, read_colors, read_image
from .matrices import Observed, read_matrix

__all__ = [
    "IMAGES",
    "Magnitudes",
    "Mixtures",
    "Observed",
    "Patterns",
    "Survey",
    "read_colors",
    "read_image",
    "read_magnitudes",
    "read_matrix",
    "read_mixtures",
    "read_patterns",
    "read_survey",
]

_ARGUMENT = "--data"
_PATTERNS = "a .npz file with masks and magnitudes (or intensities), both of shape (L, *signal)"
_MAGNITUDES = "a .npz file with A, of shape (m, n), and magnitudes (or intensities), of shape (m,)"
_SURVEY = "a .mat or .npz file with one image (height, width, bands), and labels (height, width)"
_MIXTURES = "a .npz file with signals, of shape (…, n), and parts, of shape (k, n)"


class Patterns(NamedTuple):
    """Masks and intensities |fft(conj(mask) ⊙ x)|² of diffraction patterns, both of shape (L, *signal)."""

    masks: Complex[np.ndarray, "L ..."]
    intensities: Float[np.ndarray, "L ..."]


class Magnitudes(NamedTuple):
    """A matrix A, and the measured intensities |A x|²."""

    matrix: Shaped[np.ndarray, "m n"]
    intensities: Float[np.ndarray, " m"]


class Mixtures(NamedTuple):
    """Signals, the parts that they are mixed of, and the names of the parts."""

    signals: Float[np.ndarray, "... n"]
    parts: Float[np.ndarray, "k n"]
    names: tuple[str, ...]


class Survey(NamedTuple):
    """An image, the classes of some of its pixels (0 where it is not known), and the names of the classes, if known."""

    image: Float[np.ndarray, "height width bands"]
    labels: Shaped[np.ndarray, "height width"]
    names: list[str] | None


def read_patterns(path: Path | str) -> Patterns:
    """A `.npz` file with `masks` and `magnitudes` (or `intensities`), both of shape (L, *signal).

    **Raises:** `InputError` if an array is missing, or if the shapes do not match.
    """
    arrays = _arrays(path, _PATTERNS)
    masks = _member(path, arrays, "masks", _PATTERNS)
    if masks.dtype.kind not in "fciu" or masks.ndim < 2:
        raise InputError(_ARGUMENT, f"masks: {describe(masks)}", "numbers of shape (L, *signal)")
    return Patterns(masks.astype(np.complex128), _intensities(path, arrays, masks.shape, _PATTERNS))


def read_magnitudes(path: Path | str) -> Magnitudes:
    """A `.npz` file with `A`, of shape (m, n), and `magnitudes` (or `intensities`), of shape (m,).

    **Raises:** `InputError` if an array is missing, or if the shapes do not match.
    """
    arrays = _arrays(path, _MAGNITUDES)
    matrix = _member(path, arrays, "A", _MAGNITUDES)
    if matrix.dtype.kind not in "fciu" or matrix.ndim != 2 or not np.all(np.isfinite(matrix)):
        raise InputError(_ARGUMENT, f"A: {describe(matrix)}", "finite numbers of shape (m, n)")
    wide = np.result_type(matrix.dtype, np.float64)
    return Magnitudes(matrix.astype(wide), _intensities(path, arrays, matrix.shape[:1], _MAGNITUDES))


def _intensities(path: Path | str, arrays: dict[str, Any], shape: tuple[int, ...], expected: str) -> Any:
    """The intensities, from the array `intensities` or the squares of `magnitudes`."""
    kind = "intensities" if "intensities" in arrays else "magnitudes"
    sizes = _member(path, arrays, kind, expected)
    if sizes.dtype.kind not in "fiu" or sizes.shape != shape:
        raise InputError(_ARGUMENT, f"{kind}: {describe(sizes)}", f"real numbers of shape {shape}")
    sizes = sizes.astype(np.float64)
    if not np.all((sizes >= 0) & (sizes < np.inf)):  # NaN too
        where = np.argwhere(~((sizes >= 0) & (sizes < np.inf)))[0].tolist()
        raise InputError(_ARGUMENT, f"{kind}: {sizes[tuple(where)]:g} at {where}", "finite numbers of at least 0")
    return sizes if kind == "intensities" else sizes**2


def read_mixtures(path: Path | str) -> Mixtures:
    """A `.npz` file with `signals`, of shape (…, n), and `parts`, of shape (k, n), perhaps with their `names`.

    **Raises:** `InputError` if an array is missing or has numbers that are not finite, or if the shapes do not match.
    """
    arrays = _arrays(path, _MIXTURES)
    signals, parts = (_member(path, arrays, name, _MIXTURES) for name in ("signals", "parts"))
    if not (parts.ndim == 2 and signals.ndim and signals.shape[-1] == parts.shape[1] and signals.size and parts.size):
        got = f"signals: {describe(signals)}, parts: {describe(parts)}"
        raise InputError(_ARGUMENT, got, "shapes (…, n) and (k, n): a part is as long as a signal")
    for name, array in (("signals", signals), ("parts", parts)):
        if array.dtype.kind not in "fiu" or not np.all(np.isfinite(array)):
            raise InputError(_ARGUMENT, f"{name} that are not finite real numbers", "numbers without gaps")
    names = tuple(map(str, np.ravel(arrays.get("names", [f"part {j}" for j in range(1, len(parts) + 1)]))))
    if len(set(names)) != len(parts):
        raise InputError(_ARGUMENT, f"names: {', '.join(names)}", f"{len(parts)} different ones, one for each part")
    return Mixtures(signals.astype(np.float64), parts.astype(np.float64), names)


def read_survey(path: Path | str, labels: Path | str | None = None) -> Survey:
    """A `.mat` or `.npz` file with an image and labels of its pixels, which may be in a file of their own.

    The arrays are known by their shapes, whatever they are called; `names` are those of the classes.

    **Raises:** `InputError` where there is no such array, or more than one.
    """
    arrays = _variables(path)
    image = _only(path, {k: a for k, a in arrays.items() if a.ndim == 3 and a.dtype.kind in "fiu"}, "image")
    others = arrays if labels is None else _variables(labels)
    fitting = {k: a for k, a in others.items() if a.shape == image.shape[:2] and a.dtype.kind in "fiu"}
    found = _only(labels or path, fitting, f"array of labels of shape {image.shape[:2]}")
    names = others.get("names", arrays.get("names"))
    # MATLAB's cells come as arrays within an array, its rows of letters with blanks at their ends.
    words = None if names is None else [str(np.ravel(name)[0]).strip() for name in np.ravel(names)]
    return Survey(image, found, words)


def _variables(path: Path | str) -> dict[str, np.ndarray]:
    """The arrays of a .mat or .npz file by name."""
    if Path(path).suffix.lower() != ".mat":
        return _arrays(path, _SURVEY)
    import scipy.io

    try:
        entries = sum(math.prod(shape) for _, shape, kind in scipy.io.whosmat(path) if kind != "sparse")
        limits.check_size(_ARGUMENT, path, entries, limits.ARRAY_BYTES // 8, "numbers")
        found = scipy.io.loadmat(path)
    except InputError:
        raise
    except NotImplementedError:
        raise InputError(_ARGUMENT, f"{path} of version 7.3", "an older one: save it in MATLAB with '-v7'") from None
    except (OSError, ValueError, TypeError, IndexError, zlib.error, scipy.io.matlab.MatReadError) as error:
        reason = f" ({error.strerror})" if isinstance(error, OSError) and error.strerror else ""
        raise InputError(_ARGUMENT, path, f"{_SURVEY}{reason}") from None
    return {name: array for name, array in found.items() if isinstance(array, np.ndarray)}


def _only(path: Path | str, found: dict[str, Any], what: str) -> Any:
    if len(found) != 1:
        raise InputError(_ARGUMENT, f"{path} with {', '.join(found) or 'none'} for the {what}", _SURVEY)
    return next(iter(found.values()))


def _arrays(path: Path | str, expected: str) -> dict[str, Any]:
    return read_arrays(path, _ARGUMENT, expected, "matrix")


def _member(path: Path | str, arrays: dict[str, Any], name: str, expected: str) -> Any:
    if name not in arrays:
        raise InputError(_ARGUMENT, f"{path} with {', '.join(arrays) or 'nothing'}, no {name}", expected)
    return arrays[name]
