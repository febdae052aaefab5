"""`solve --data`: a user's own files, and problems that bring their method."""

import json
import re

import numpy as np
import pytest
from PIL import Image
from scipy.optimize import nnls

from fallline.problems import instance


@pytest.fixture
def photo(folder):
    """A small picture with an edge and a slope; its luminance as NumPy reads it."""
    rows, columns = np.mgrid[:24, :32]
    pixels = (60 + 4 * rows + 60 * (columns > 14)).astype(np.uint8)
    Image.fromarray(pixels).save(folder / "photo.png")
    return pixels / 255


def found(folder):
    with np.load(folder / "point.npz") as file:
        return file["x"]


@pytest.mark.extended
@pytest.mark.slow
def test_a_photograph_is_recovered_from_its_patterns(run, photo, folder):
    result = run("solve", "coded-diffraction", "--data", "photo.png", "--out", "report", "--json")
    assert result.code == 0
    x = found(folder / "report")
    error = min(np.linalg.norm(x - photo), np.linalg.norm(x + photo)) / np.linalg.norm(photo)
    assert error < 1e-8
    assert result.json["measure"]["relative error of the image"] == pytest.approx(error, abs=1e-12)
    page = (folder / "report" / "index.html").read_text()
    for title in ("one of the patterns", "where it starts", "recovered", "the photograph"):
        assert title in page
    again = json.loads((folder / "report" / "run.json").read_text())["command"]
    assert f"data={folder / 'photo.png'}" in again


def test_measured_patterns_need_no_photograph(run, photo, folder):
    """The user's own masks and magnitudes: complex, and known up to a phase."""
    draw = np.random.default_rng(0)
    masks = np.exp(2j * np.pi * draw.random((8, 24, 32)))
    signal = photo * np.exp(1j * photo)
    np.savez("measured.npz", masks=masks, magnitudes=np.abs(np.fft.fft2(masks.conj() * signal)))
    result = run("solve", "coded-diffraction", "--data", "measured.npz", "--out", "report", "--json")
    assert result.code == 0
    x = found(folder / "report")
    turn = np.vdot(x, signal)
    assert np.linalg.norm(x * turn / abs(turn) - signal) < 1e-7 * np.linalg.norm(signal)
    assert set(result.json["measure"]) == {"misfit of the magnitudes"}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("is_complex", [False, True])
def test_a_signal_from_magnitudes_by_a_matrix(is_complex, run, folder):
    """Squares given as magnitudes end as no success, and say so."""
    draw = np.random.default_rng(0)
    parts = draw.standard_normal((2, 160, 20))
    signals = draw.standard_normal((2, 20))
    matrix, signal = (a[0] + 1j * a[1] if is_complex else a[0] for a in (parts, signals))
    sizes = np.abs(matrix @ signal)
    np.savez("right.npz", A=matrix, magnitudes=sizes)
    np.savez("wrong.npz", A=matrix, magnitudes=sizes**2)
    result = run("solve", "phase-retrieval", "--data", "right.npz", "--out", "report", "--json")
    assert result.code == 0 and result.json["measure"]["misfit of the magnitudes"] < 1e-7
    x = found(folder / "report")
    turn = np.vdot(x, signal)
    assert np.linalg.norm(x * turn / abs(turn) - signal) < 1e-6 * np.linalg.norm(signal)
    wrong = run("solve", "phase-retrieval", "--data", "wrong.npz")
    assert wrong.code == 5 and "poor fit" in wrong.out and "relative misfit 0." in wrong.out


@pytest.mark.extended
def test_the_shares_of_known_parts(run, folder):
    """As by SciPy, whose least squares hold the sum by an equation of large weight."""
    draw = np.random.default_rng(0)
    parts = draw.random((3, 7))
    names = ["clay", "sand", "water"]
    signals = draw.dirichlet(np.ones(3), (4, 5)) @ parts + 0.02 * draw.standard_normal((4, 5, 7))
    rows = np.vstack([parts.T, np.full(3, 1e5)])
    expected = [nnls(rows, np.append(signal, 1e5))[0] for signal in signals.reshape(-1, 7)]
    np.savez("mine.npz", signals=1e6 * signals, parts=1e6 * parts, names=names)
    result = run("solve", "shares", "--data", "mine.npz", "--out", "report", "--json")
    assert result.code == 0 and result.json["gap"] < 1e-9
    x = found(folder / "report")
    np.testing.assert_allclose(x, np.reshape(expected, (4, 5, 3)), atol=1e-7)
    assert result.json["measure"]["mean share of sand"] == pytest.approx(x[..., 1].mean())
    assert "share of sand" in (folder / "report" / "index.html").read_text()
    np.savez("units.npz", signals=signals, parts=1e3 * parts)
    units = run("solve", "shares", "--data", "units.npz")
    assert units.code == 5 and "poor fit" in units.out
    certified = run("certify", "report")
    assert certified.code == 2 and "a problem without constraints" in certified.err


@pytest.mark.extended
def test_another_method_and_another_loss(run, photo):
    result = run(
        "solve", "coded-diffraction", "--data", "photo.png", "--option", "loss=truncated-poisson",
        "--with", "sgd", "--set", "learning_rate=0.2", "--json",
    )  # fmt: skip
    assert result.code == 0 and result.json["measure"]["relative error of the image"] < 1e-8


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("coded-diffraction", "--data", "no.txt"), "--data: got .*no.txt; expected an image"),
        (("coded-diffraction", "--data", "absent.png"), "No such file"),
        (("coded-diffraction", "--option", "loss=square"), "loss: got"),
        (("coded-diffraction", "--option", "patterns=0"), "patterns: got 0"),
        (("coded-diffraction", "--set", "learning_rate=1"), "--set: got learning_rate; expected none without --with"),
        (("rosenbrock",), "--with: got nothing; expected a method or an optimizer: rosenbrock has no default"),
        (("rosenbrock", "--with", "adam", "--data", "photo.png"), "data"),
    ],
)
def test_bad_input(words, message, run, photo):
    result = run("solve", *words)
    assert result.code == 2
    assert re.search(message, result.err), result.err


@pytest.mark.slow
def test_the_photograph_of_scikit_learn_is_the_default():
    made = instance("coded-diffraction", patterns=1)
    assert made.problem.op.shape == (427, 640) and "china" in made.description
