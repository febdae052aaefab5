"""Read images as a viewer shows them: upright, on a background, and in their full range of values."""

from __future__ import annotations

import math
import struct
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from ..core._warning_filters import recorded_warnings
from ..core.errors import InputError
from . import limits
from .reading import ReadSummary, explain_os_error

if TYPE_CHECKING:
    from PIL.Image import Image as PillowImage

__all__ = [
    "IMAGE_SUFFIXES",
    "load_image",
]

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".tif", ".tiff", ".bmp", ".webp", ".gif")
"""The suffixes of image files."""

LUMINANCE_WEIGHTS = np.array([0.299, 0.587, 0.114])  # of red, green and blue, by ITU-R BT.601
_NEARLY_WHITE = 250  # of 255; a drawing without a darker pixel cannot be seen on white
_ARGUMENT = "--data"
_TURNED_NOTE = "turned upright by its EXIF orientation"

# Values of tags in TIFF 6.0.
_MIN_IS_WHITE = 0  # of PhotometricInterpretation
_GRAY_OR_RGB = (_MIN_IS_WHITE, 1, 2)
_SEPARATE_PLANES = 2  # of PlanarConfiguration
_UNSIGNED = 1  # of SampleFormat


def load_image(
    path: Path | str, *, is_color: bool, max_pixels: float = math.inf, argument: str = _ARGUMENT
) -> tuple[np.ndarray, ReadSummary]:
    """Read the pixels of an image file, from 0 to 1, in color or as luminance. Return them with a summary.

    An image with more than `max_pixels` pixels is scaled down.

    **Raises:** `InputError` if the file cannot be read as an image, or has more than `limits.MAX_PIXELS`.
    """
    from PIL import Image

    notes: list[str] = []
    try:
        with recorded_warnings():  # about damaged metadata, and about a size that is checked here
            channels, file_format = _read_channels(Path(path), argument, notes)
    except InputError:
        raise
    except Image.DecompressionBombError:
        raise InputError(
            argument, got=f"{path} with too many pixels", expected=f"at most {limits.MAX_PIXELS:,}"
        ) from None
    except (OSError, ValueError, SyntaxError, EOFError, KeyError, IndexError, TypeError, struct.error) as error:
        raise InputError(argument, got=path, expected=f"an image file{explain_os_error(error)}") from None

    width, height = channels[0].size

    # Average over boxes of pixels, which keeps the aspect ratio.
    if width * height > max_pixels:
        scale = math.sqrt(max_pixels / (width * height))
        new_size = (max(1, int(width * scale)), max(1, int(height * scale)))
        channels = [channel.resize(new_size, Image.Resampling.BOX) for channel in channels]
        notes.append(f"reduced from {height} × {width} pixels (--option megapixels=N allows more)")

    pixels = _stack_channels(channels, is_color)
    content = f"{pixels.shape[0]} rows and {pixels.shape[1]} columns of pixels"
    return pixels, ReadSummary(Path(path).name, file_format, content, notes=tuple(notes))


def _stack_channels(channels: list[PillowImage], is_color: bool) -> np.ndarray:
    """Turn one gray or three color channels into an array from 0 to 1: of red, green and blue, or of luminance."""
    pixels = np.stack([np.asarray(channel) for channel in channels], axis=-1)
    pixels = pixels / 255 if pixels.dtype == np.uint8 else pixels.astype(np.float64)
    if len(channels) == 3:
        return pixels if is_color else np.minimum(pixels @ LUMINANCE_WEIGHTS, 1)
    return np.repeat(pixels, 3, axis=-1) if is_color else pixels[..., 0]


def _read_channels(path: Path, argument: str, notes: list[str]) -> tuple[list[PillowImage], str]:
    """Read an image as one gray or three color channels, of bytes or of floats from 0 to 1. Also return its format.

    Whatever is changed on the way is added to `notes`.
    """
    from PIL import Image, ImageOps, UnidentifiedImageError
    from PIL.ExifTags import Base as Tag

    try:
        opened_image = Image.open(path)
    except UnidentifiedImageError:
        # Pillow cannot open some TIFF files, such as those of 64-bit floats.
        return _read_tiff(path, argument, notes), "TIFF"

    with opened_image as image:
        limits.check_size(argument, path, image.width * image.height, limits.MAX_PIXELS, "pixels")
        file_format = str(image.format)
        tiff_tags = dict(image.getexif()) if file_format == "TIFF" else {}
        has_deep_samples = np.max(tiff_tags.get(Tag.BitsPerSample, 1)) > 8
        if has_deep_samples and tiff_tags.get(Tag.PlanarConfiguration) == _SEPARATE_PLANES and image.mode[:3] == "RGB":
            return _read_tiff(path, argument, notes), file_format  # Pillow would take each sample for two.

        # The further frames of a camera's MPO file are previews.
        if getattr(image, "n_frames", 1) > 1 and file_format != "MPO":
            notes.append("the first of several frames")
        if image.getexif().get(Tag.Orientation, 1) != 1:
            notes.append(_TURNED_NOTE)
        image = ImageOps.exif_transpose(image)

    # Pillow's modes "I…" and "F" are those of wide integers and floats.
    has_more_than_8_bits = image.mode.startswith(("I", "F"))
    if has_more_than_8_bits:
        pixels = np.asarray(image)
        if tiff_tags and pixels.dtype == np.int32 and tiff_tags.get(Tag.SampleFormat, _UNSIGNED) == _UNSIGNED:
            pixels = pixels.view(np.uint32)  # Pillow has only signed integers of 32 bits.
        is_zero_white = tiff_tags.get(Tag.PhotometricInterpretation) == _MIN_IS_WHITE
        return _normalize_deep_channels(pixels, argument, path, notes, is_zero_white), file_format
    if image.has_transparency_data:
        image = _put_on_background(image.convert("RGBA"), notes)

    # The modes "1" and "L" are black-and-white and gray.
    is_gray = image.mode in ("1", "L")
    return list(image.convert("L" if is_gray else "RGB").split()), file_format


def _put_on_background(image: PillowImage, notes: list[str]) -> PillowImage:
    """Put an RGBA image on a white background, or on a black one if it would be invisible on white.

    The choice is added to `notes`. An image without transparent parts is returned unchanged.
    """
    from PIL import Image

    is_opaque = np.asarray(image.getchannel("A")).min() == 255
    if is_opaque:
        return image

    color = "white"
    composite = Image.alpha_composite(Image.new("RGBA", image.size, color), image)
    if np.asarray(composite.convert("L")).min() >= _NEARLY_WHITE:
        color = "black"
        composite = Image.alpha_composite(Image.new("RGBA", image.size, color), image)
    notes.append(f"transparent parts are {color}")
    return composite


def _read_tiff(path: Path, argument: str, notes: list[str]) -> list[PillowImage]:
    """Read the channels of a TIFF file that Pillow cannot, such as one with 64-bit floats or with floats in color.

    Any other file raises a `ValueError`.
    """
    import tifffile
    from PIL import ImageOps
    from PIL.ExifTags import Base as Tag

    with path.open("rb") as file:
        if file.read(2) not in (b"II", b"MM"):  # the byte order, with which every TIFF file begins
            raise ValueError(path)

    with tifffile.TiffFile(path) as tiff:
        page: Any = tiff.pages[0]
        limits.check_size(argument, path, page.imagewidth * page.imagelength, limits.MAX_PIXELS, "pixels")
        is_plain_image = page.axes in ("YX", "YXS", "SYX") and page.samplesperpixel <= 4  # S is the axis of channels
        if not is_plain_image or page.dtype.kind not in "fiu" or page.photometric not in _GRAY_OR_RGB:
            raise ValueError(path)
        if page.compression not in tifffile.TIFF.DECOMPRESSORS:
            got = f"{path}, a TIFF file of {page.dtype} with the compression {page.compression.name}"
            raise InputError(argument, got, expected="such a file without compression, or with Deflate")
        pixels = page.asarray()
        orientation = page.tags.valueof("Orientation", 1)

    if page.axes == "SYX":
        pixels = np.moveaxis(pixels, 0, -1)
    channels = _normalize_deep_channels(pixels, argument, path, notes, page.photometric == _MIN_IS_WHITE)
    if orientation == 1:
        return channels

    notes.append(_TURNED_NOTE)
    for channel in channels:
        channel.getexif()[Tag.Orientation] = orientation
    return list(map(ImageOps.exif_transpose, channels))


def _normalize_deep_channels(
    pixels: np.ndarray, argument: str, path: Path, notes: list[str], is_zero_white: bool
) -> list[PillowImage]:
    """Scale an image with more than 8 bits to the range from 0 to 1, and split it into one or three channels.

    Values that are not finite become black. A note on that or on an unusual range is added to `notes`.
    """
    from PIL import Image

    all_channels = np.atleast_3d(pixels)
    channel_count = 3 if all_channels.shape[-1] >= 3 else 1  # This leaves out an alpha channel.
    channels = all_channels[..., :channel_count]
    is_finite = np.isfinite(channels)
    if not is_finite.any():
        raise InputError(argument, got=f"{path} without a finite pixel", expected="an image")

    black_level, white_level = _choose_levels(channels, is_finite, notes)
    if is_zero_white:
        black_level, white_level = white_level, black_level
    if not is_finite.all():
        notes.append(f"{int(np.sum(~is_finite))} values that are not finite are black")

    floats = channels.astype(np.result_type(channels, np.float32))
    scaled = np.where(is_finite, (floats - black_level) / (white_level - black_level), 0)
    return [Image.fromarray(np.ascontiguousarray(channel, np.float32)) for channel in np.moveaxis(scaled, -1, 0)]


def _choose_levels(pixels: np.ndarray, is_finite: np.ndarray, notes: list[str]) -> tuple[float, float]:
    """Return the values that stand for black and white: usually 0, and 1.0 for floats or 65535 for integers.

    If a finite pixel lies outside that range, the levels are the extremes of the pixels and 0, and `notes` gets a note.
    """
    lowest = min(float(pixels.min(where=is_finite, initial=0)), 0.0)
    highest = float(pixels.max(where=is_finite, initial=0))
    nominal_white = 1.0 if pixels.dtype.kind == "f" else 65535.0
    if lowest < 0 or highest > nominal_white:
        notes.append(f"the values from {lowest:.6g} to {highest:.6g} are scaled to the range from 0 to 1")
        return lowest, highest
    return lowest, nominal_white
