"""Signals from one oversampled diffraction pattern: they are found, or there is no success."""

from unittest import mock

import numpy as np
import pytest
from sklearn.datasets import load_sample_image

from fallline.core.checkpoints._revisions import REVISIONS
from fallline.recovery import OversampledFourier, phase_retrieval

NOISE = np.random.default_rng(0).random((2, 8, 7))


def retrieve(signal, photons=None, record_by=np.asarray, factor=2, **options):
    """Return the result, and its relative error up to a phase, a shift and a reflection."""
    op = OversampledFourier(signal.shape, factor)
    axes = range(signal.ndim)
    true = np.fft.fftn(signal, op.out_shape, axes)
    y = np.abs(true) ** 2
    if photons:
        y = np.random.default_rng(0).poisson(photons * y / y.mean()) * y.mean() / photons
    found = phase_retrieval(op, record_by(np.float32(y)), **options)
    ours = np.fft.fftn(np.asarray(found.x, complex), op.out_shape, axes)
    overlap = max(np.abs(np.fft.ifftn(spectrum * true.conj())).max() for spectrum in (ours, ours.conj()))
    energy = np.mean(np.abs(true) ** 2)
    return found, np.sqrt(abs(np.mean(np.abs(ours) ** 2) + energy - 2 * overlap) / energy)


def load_photograph():
    return load_sample_image("china.jpg")[50:370, 100:420].reshape(32, 10, 32, 10, 3).mean(axis=(1, 3, 4)) / 255


@pytest.mark.parametrize(("photons", "max_error"), [(None, 1e-3), (1e4, 0.02)])
def test_a_photograph(photons, max_error):
    found, error = retrieve(load_photograph(), photons)
    assert found.success and error < max_error


@pytest.mark.parametrize("signal", [1e-6 * (NOISE[0] - 0.1), (1 + NOISE[0]) * np.exp(0.3j * NOISE[1])])
def test_assumptions_that_the_data_refute_are_dropped(signal):
    found, error = retrieve(signal)
    assert found.success and error < 1e-3


def test_a_fit_at_the_level_of_the_noise_ends_the_search():
    found, error = retrieve(load_photograph(), photons=100)
    assert error < 0.2 and not found.success
    assert found.steps < 15


@pytest.mark.parametrize("signal", [NOISE[0] - 0.1, (1 + NOISE[0]) * np.exp(0.5j * NOISE[1])])
def test_noise_does_not_protect_a_wrong_assumption(signal):
    _, error = retrieve(signal, photons=1e5)
    assert error < 0.05


def hide(y, width=1, fill=0.0):
    """Center a pattern, and put a square beamstop on it."""
    centered = np.fft.fftshift(y)
    centered[tuple(slice(length // 2 - width // 2, length // 2 + width // 2 + 1) for length in y.shape)] = fill
    return centered


@pytest.mark.parametrize(
    ("record_by", "factor"),
    [
        (np.fft.fftshift, 2),
        (np.fft.fftshift, 3),
        (lambda y: np.roll(y, (9, 6), (0, 1)), 2),
        (hide, 2),
        (lambda y: np.ma.masked_less(hide(y, fill=-1), 0), 2),
        (lambda y: np.fft.ifftshift(hide(y, fill=np.nan)), 2),
    ],
)
def test_a_pattern_as_a_detector_records_it(record_by, factor):
    found, error = retrieve(NOISE[0], record_by=record_by, factor=factor, real=True)
    assert found.success and error < 1e-3


def test_an_unproven_center_and_a_wide_beamstop_are_no_success():
    found, _ = retrieve(NOISE[0] - 0.4, record_by=np.fft.fftshift, real=True)
    assert found.misfit < 1e-4 and not found.success and "ifftshift" in str(found)
    found, _ = retrieve(NOISE[0], record_by=lambda y: np.fft.ifftshift(hide(y, width=7)), real=True)
    assert not found.success and "49 missing pixels" in str(found)


def test_ambiguous_data_are_no_success():
    found, _ = retrieve(NOISE[0, 0], real=True)
    assert not found.success and "one dimension" in str(found)
    found, _ = retrieve(NOISE[0], photons=50, real=True)
    assert found.misfit < 0.1 and not found.success


def test_a_product_of_a_row_and_a_column_succeeds_only_if_they_are_unique():
    grid = np.linspace(-1, 1, 16)
    found, error = retrieve(np.outer(np.exp(-8 * grid**2), np.exp(-5 * grid**2)))
    assert error > 0.05 and not found.success

    found, error = retrieve(np.outer(abs(grid) < 0.5, abs(grid) < 0.8) * 1.0)
    assert error < 1e-2 and found.success


@pytest.mark.extended
@pytest.mark.slow
def test_a_wrong_picture_from_descent_is_no_success():
    found, error = retrieve(NOISE[0], method="amplitude", x0="random")
    assert error > 0.1 and found.misfit < 0.1 and not found.success


def test_a_resumed_search_ends_at_the_same_signal(tmp_path):
    signal = NOISE[0] - 0.1
    assert not retrieve(signal, steps=1, checkpoint=tmp_path)[0].success
    assert np.array_equal(retrieve(signal, checkpoint=tmp_path)[0].x, retrieve(signal)[0].x)


@pytest.mark.slow
def test_a_search_restarts_from_the_descent_of_an_earlier_algorithm(tmp_path):
    with mock.patch.dict(REVISIONS, clear=True):
        retrieve(NOISE[0], method="truncated-amplitude", steps=3, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        found, error = retrieve(NOISE[0], checkpoint=tmp_path)
    assert found.success and error < 1e-3
