"""Images are read as a viewer shows them; files that claim more than they hold are refused."""

import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
import tifffile
from PIL import Image

from fallline.core.errors import InputError
from fallline.data.images import load_image
from fallline.data.matrices import load_matrix
from fallline.report.points import load_point

CASES = Path(__file__).with_name("cases")
RAMP = np.linspace(0, 1, 24).reshape(4, 6)


def read_luminance(path):
    return load_image(path, is_color=False)[0]


def read_rgb(path):
    return load_image(path, is_color=True)[0]


def read_matrix(path):
    return load_matrix(path).entries


def test_16_bits_look_like_8():
    np.testing.assert_allclose(read_rgb(CASES / "grey16.png"), read_rgb(CASES / "grey8.png"), atol=1 / 255)


def test_a_dark_16_bit_image_stays_dark(tmp_path):
    Image.fromarray(np.array([[0, 200]], np.uint16)).save(tmp_path / "a.png")
    np.testing.assert_allclose(read_luminance(tmp_path / "a.png"), [[0, 200 / 65535]], rtol=1e-6)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(("scale", "offset"), [(1, 0), (4000, 0), (2, -1)])
def test_floats_in_a_tiff(dtype, scale, offset, tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", (scale * RAMP + offset).astype(dtype))
    pixels, reading = load_image(tmp_path / "a.tif", is_color=False)
    np.testing.assert_allclose(pixels, RAMP, atol=1e-6)
    assert ("scaled" in str(reading)) == (scale != 1)


def test_colored_floats_in_a_tiff(tmp_path):
    colors = np.stack([RAMP, 1 - RAMP, RAMP**2], axis=-1).astype(np.float32)
    tifffile.imwrite(tmp_path / "a.tif", colors, photometric="rgb")
    np.testing.assert_array_equal(read_rgb(tmp_path / "a.tif"), colors)


def test_exif_turns_a_photograph_upright():
    assert read_luminance(CASES / "upright_by_exif.jpg").shape == (24, 16)


def test_a_transparent_background_is_white_unless_the_drawing_is(tmp_path):
    with Image.open(CASES / "black_on_transparent.png") as image:
        opaque = np.asarray(image.getchannel("A")) / 255
    np.testing.assert_allclose(read_luminance(CASES / "black_on_transparent.png"), 1 - opaque, atol=1e-12)
    Image.fromarray(np.uint8(255 * np.stack([np.ones_like(opaque), opaque], axis=-1))).save(tmp_path / "a.png")
    np.testing.assert_allclose(read_luminance(tmp_path / "a.png"), opaque, atol=1e-12)


def test_a_large_image_is_reduced_with_a_notice(tmp_path):
    Image.fromarray(np.kron(np.uint8(255 * RAMP), np.ones((10, 10), np.uint8))).save(tmp_path / "a.png")
    pixels, reading = load_image(tmp_path / "a.png", is_color=False, max_pixels=25)
    np.testing.assert_allclose(pixels, RAMP, atol=1 / 255)
    assert "reduced from 40 × 60 pixels" in str(reading)


@pytest.mark.parametrize("side", [13_000, 100_000])
def test_too_many_pixels(side, tmp_path):
    data = (CASES / "grey8.png").read_bytes()
    header = b"IHDR" + struct.pack(">II", side, side) + data[24:29]
    (tmp_path / "a.png").write_bytes(data[:12] + header + struct.pack(">I", zlib.crc32(header)) + data[33:])
    with pytest.raises(InputError, match="pixels; expected at most 150,000,000"):
        read_luminance(tmp_path / "a.png")


@pytest.mark.parametrize("read", [read_matrix, load_point])
def test_an_array_that_claims_a_huge_shape(read):
    with pytest.raises(InputError, match="a damaged file"):
        read(CASES / "claims_huge_shape.npz")


def test_matrices_that_claim_too_much(tmp_path):
    np.savez(tmp_path / "a.npz", rows=[0], columns=[0], values=[1.0], shape=[10**12, 3])
    with pytest.raises(InputError, match="rows or columns; expected at most 50,000,000"):
        read_matrix(tmp_path / "a.npz")
    (tmp_path / "a.mtx").write_text("%%MatrixMarket matrix array real general\n100000 100000\n1\n")
    with pytest.raises(InputError, match="too short for 10000000000 entries"):
        read_matrix(tmp_path / "a.mtx")


@pytest.mark.parametrize(
    ("stored", "options"),
    [
        (((1 - RAMP) * 65535).astype(np.uint16), {"photometric": "miniswhite"}),
        ((1 - RAMP).astype(np.float32), {"photometric": "miniswhite"}),
        (1 - RAMP, {"photometric": "miniswhite"}),
        (((1 - RAMP) * 255).astype(np.uint8), {"photometric": "miniswhite"}),
        (np.stack([(RAMP * 65535).astype(np.uint16)] * 3), {"photometric": "rgb", "planarconfig": "separate"}),
        (np.stack([(RAMP * 255).astype(np.uint8)] * 3), {"photometric": "rgb", "planarconfig": "separate"}),
        ((RAMP * (2**32 - 1)).astype(np.uint32), {}),
        ((RAMP * (2**32 - 1)).astype(np.uint32), {"compression": "zlib", "byteorder": ">"}),
        ((RAMP * (2**31 - 1)).astype(np.int32), {}),
    ],
)
def test_rare_kinds_of_tiff(stored, options, tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", stored, **options)
    np.testing.assert_allclose(read_luminance(tmp_path / "a.tif"), RAMP, atol=0.005)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(("orientation", "stored"), [(2, RAMP[:, ::-1]), (3, RAMP[::-1, ::-1]), (6, np.rot90(RAMP))])
def test_a_tiff_of_floats_is_turned_upright(orientation, stored, dtype, tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", stored.astype(dtype), extratags=[(274, "H", 1, orientation, True)])
    np.testing.assert_allclose(read_luminance(tmp_path / "a.tif"), RAMP, atol=1e-6)
