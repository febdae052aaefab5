"""Read the user's files of arrays: diffraction patterns, magnitudes, mixtures, scenes."""

from __future__ import annotations

import math
import zlib
from pathlib import Path
from typing import NamedTuple

import numpy as np
from jaxtyping import Complex, Float, Shaped

from ..core.errors import InputError
from . import limits
from .arrays import describe_array, read_arrays
from .images import IMAGE_SUFFIXES
from .matrices import KnownEntries
from .reading import explain_os_error

__all__ = [
    "IMAGE_SUFFIXES",
    "DiffractionPatterns",
    "KnownEntries",
    "LabeledImage",
    "Magnitudes",
    "Mixtures",
    "read_diffraction_patterns",
    "read_labeled_image",
    "read_magnitudes",
    "read_mixtures",
]

_ARGUMENT = "--data"

# What each reader expects, as its error messages say it.
_EXPECTED_PATTERNS = "a .npz file with masks and magnitudes (or intensities), both of shape (L, *signal)"
_EXPECTED_MAGNITUDES = "a .npz file with A, of shape (m, n), and magnitudes (or intensities), of shape (m,)"
_EXPECTED_LABELED_IMAGE = "a .mat or .npz file with one image (height, width, bands), and labels (height, width)"
_EXPECTED_MIXTURES = "a .npz file with signals, of shape (…, n), and parts, of shape (k, n)"


class DiffractionPatterns(NamedTuple):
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


class LabeledImage(NamedTuple):
    """An image, the classes of some of its pixels (0 where it is not known), and the names of the classes, if known."""

    image: Float[np.ndarray, "height width bands"]
    labels: Shaped[np.ndarray, "height width"]
    names: list[str] | None


def read_diffraction_patterns(path: Path | str) -> DiffractionPatterns:
    """Read a `.npz` file with `masks` and `magnitudes` (or `intensities`), both of shape (L, *signal).

    **Raises:** `InputError` if an array is missing, or if the shapes do not match.
    """
    arrays = _read_npz(path, _EXPECTED_PATTERNS)
    masks = _require_array(path, arrays, "masks", _EXPECTED_PATTERNS)
    if masks.dtype.kind not in "fciu" or masks.ndim < 2:
        raise InputError(_ARGUMENT, got=f"masks: {describe_array(masks)}", expected="numbers of shape (L, *signal)")
    return DiffractionPatterns(
        masks.astype(np.complex128), _extract_intensities(path, arrays, masks.shape, _EXPECTED_PATTERNS)
    )


def read_magnitudes(path: Path | str) -> Magnitudes:
    """Read a `.npz` file with `A`, of shape (m, n), and `magnitudes` (or `intensities`), of shape (m,).

    **Raises:** `InputError` if an array is missing, or if the shapes do not match.
    """
    arrays = _read_npz(path, _EXPECTED_MAGNITUDES)
    matrix = _require_array(path, arrays, "A", _EXPECTED_MAGNITUDES)
    if matrix.dtype.kind not in "fciu" or matrix.ndim != 2 or not np.all(np.isfinite(matrix)):
        raise InputError(_ARGUMENT, got=f"A: {describe_array(matrix)}", expected="finite numbers of shape (m, n)")
    double_precision = np.result_type(matrix.dtype, np.float64)
    intensities = _extract_intensities(path, arrays, matrix.shape[:1], _EXPECTED_MAGNITUDES)
    return Magnitudes(matrix.astype(double_precision), intensities)


def _extract_intensities(
    path: Path | str, arrays: dict[str, np.ndarray], shape: tuple[int, ...], expected: str
) -> np.ndarray:
    """Return a file's array `intensities`, or else the squares of its `magnitudes`, after checking shape and sign.

    `arrays` are those of the file at `path`, by name. `expected` describes the file if neither array is there.
    """
    name = "intensities" if "intensities" in arrays else "magnitudes"
    measurements = _require_array(path, arrays, name, expected)
    if not _is_real(measurements) or measurements.shape != shape:
        raise InputError(
            _ARGUMENT, got=f"{name}: {describe_array(measurements)}", expected=f"real numbers of shape {shape}"
        )

    measurements = measurements.astype(np.float64)
    is_valid = np.isfinite(measurements) & (measurements >= 0)
    if not is_valid.all():
        index = np.argwhere(~is_valid)[0].tolist()
        got = f"{name}: {measurements[tuple(index)]:g} at {index}"
        raise InputError(_ARGUMENT, got, expected="finite numbers of at least 0")
    return measurements if name == "intensities" else measurements**2


def read_mixtures(path: Path | str) -> Mixtures:
    """Read a `.npz` file with `signals`, of shape (…, n), and `parts`, of shape (k, n), perhaps with their `names`.

    **Raises:** `InputError` if an array is missing or has numbers that are not finite, or if the shapes do not match.
    """
    arrays = _read_npz(path, _EXPECTED_MIXTURES)
    signals = _require_array(path, arrays, "signals", _EXPECTED_MIXTURES)
    parts = _require_array(path, arrays, "parts", _EXPECTED_MIXTURES)

    shapes_match = parts.ndim == 2 and signals.shape[-1:] == parts.shape[1:]
    if not shapes_match or signals.size == 0 or parts.size == 0:
        got = f"signals: {describe_array(signals)}, parts: {describe_array(parts)}"
        raise InputError(_ARGUMENT, got, expected="shapes (…, n) and (k, n): a part is as long as a signal")
    for name, array in (("signals", signals), ("parts", parts)):
        if not _is_real(array) or not np.all(np.isfinite(array)):
            raise InputError(_ARGUMENT, got=f"{name} that are not finite real numbers", expected="numbers without gaps")

    default_names = [f"part {number}" for number in range(1, len(parts) + 1)]
    names = tuple(map(str, np.ravel(arrays.get("names", default_names))))
    if len(set(names)) != len(parts):
        raise InputError(
            _ARGUMENT, got=f"names: {', '.join(names)}", expected=f"{len(parts)} different ones, one for each part"
        )
    return Mixtures(signals.astype(np.float64), parts.astype(np.float64), names)


def read_labeled_image(path: Path | str, labels: Path | str | None = None) -> LabeledImage:
    """Read a `.mat` or `.npz` file with an image and labels of its pixels.

    If the labels are in a second file, `labels` is its path. The arrays are recognized by their shapes, whatever they
    are called. An array `names` names the classes.

    **Raises:** `InputError` where there is no such array, or more than one.
    """
    arrays = _read_mat_or_npz(path)
    images = {name: array for name, array in arrays.items() if array.ndim == 3 and _is_real(array)}
    image = _require_only_one(path, images, "image")

    label_path = labels or path
    label_arrays = arrays if labels is None else _read_mat_or_npz(labels)
    shape = image.shape[:2]
    label_maps = {name: array for name, array in label_arrays.items() if array.shape == shape and _is_real(array)}
    label_map = _require_only_one(label_path, label_maps, f"array of labels of shape {shape}")

    stored_names = label_arrays.get("names", arrays.get("names"))
    class_names = None if stored_names is None else _unpack_strings(stored_names)
    return LabeledImage(image, label_map, names=class_names)


def _unpack_strings(array: np.ndarray) -> list[str]:
    """Convert an array of strings from a NumPy or MATLAB file to a flat list."""
    strings = []
    for entry in np.ravel(array):
        text = np.ravel(entry)[0]  # A MATLAB cell array wraps each string in an array of its own.
        strings.append(str(text).strip())  # A MATLAB character matrix pads its strings with blanks.
    return strings


def _read_mat_or_npz(path: Path | str) -> dict[str, np.ndarray]:
    """Read the arrays of a MATLAB or NumPy file by name, after checking their total size."""
    if Path(path).suffix.lower() != ".mat":
        return _read_npz(path, _EXPECTED_LABELED_IMAGE)
    import scipy.io

    try:
        # Read only the shapes of the variables first, so that a huge file is refused before it is loaded.
        entry_count = sum(math.prod(shape) for _, shape, kind in scipy.io.whosmat(path) if kind != "sparse")
        max_entries = limits.MAX_ARRAY_BYTES // np.dtype(np.float64).itemsize
        limits.check_size(_ARGUMENT, path, entry_count, max_entries, "numbers")
        variables = scipy.io.loadmat(path)
    except InputError:
        raise
    except NotImplementedError:
        raise InputError(
            _ARGUMENT, got=f"{path} of version 7.3", expected="an older one: save it in MATLAB with '-v7'"
        ) from None
    except (OSError, ValueError, TypeError, IndexError, zlib.error, scipy.io.matlab.MatReadError) as error:
        raise InputError(_ARGUMENT, got=path, expected=f"{_EXPECTED_LABELED_IMAGE}{explain_os_error(error)}") from None

    # `loadmat` also returns entries about the file itself, which are no arrays.
    return {name: array for name, array in variables.items() if isinstance(array, np.ndarray)}


def _read_npz(path: Path | str, expected: str) -> dict[str, np.ndarray]:
    return read_arrays(path, _ARGUMENT, expected, single_array_name="matrix")


def _is_real(array: np.ndarray) -> bool:
    return array.dtype.kind in "fiu"


def _require_only_one(path: Path | str, candidates: dict[str, np.ndarray], role: str) -> np.ndarray:
    """Return the only array that can play a role in a survey, or raise an `InputError` that lists the candidates."""
    if len(candidates) != 1:
        raise InputError(
            _ARGUMENT,
            got=f"{path} with {', '.join(candidates) or 'none'} for the {role}",
            expected=_EXPECTED_LABELED_IMAGE,
        )
    return next(iter(candidates.values()))


def _require_array(path: Path | str, arrays: dict[str, np.ndarray], name: str, expected: str) -> np.ndarray:
    """Return the array with this name, or raise an `InputError` that lists those which the file has."""
    if name not in arrays:
        raise InputError(_ARGUMENT, got=f"{path} with {', '.join(arrays) or 'nothing'}, no {name}", expected=expected)
    return arrays[name]
