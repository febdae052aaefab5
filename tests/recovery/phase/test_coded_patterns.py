"""Phase retrieval from coded diffraction patterns, which runs on the host."""

from unittest import mock

import jax
import numpy as np
import pytest

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.parts import _threads
from fallline.recovery import Amplitude, CodedDiffraction, Recovery
from fallline.recovery.phase import _coded_patterns


def patterns(shape=(24, 20), real=False, photons=None):
    """Return a signal, masks of uneven magnitudes, and the intensities."""
    random = np.random.default_rng(0)
    signal = random.normal(size=shape) + (0 if real else 1j * random.normal(size=shape))
    masks = random.choice([1, 1j, -1, -1j], (8, *shape)) * random.uniform(2, 5, (8, *shape))
    y = np.abs(np.fft.fftn(masks.conj() * signal, axes=range(1, masks.ndim))) ** 2
    if photons:
        y = random.poisson(photons * y / y.mean()) * y.mean() / photons
    return signal, np.complex64(masks), np.float32(y)


def error_of(x, signal):
    x = np.asarray(x)
    return np.linalg.norm(x * np.exp(1j * np.angle(np.vdot(x, signal))) - signal) / np.linalg.norm(signal)


@pytest.mark.parametrize("shape", [(500,), (24, 20)])
@pytest.mark.parametrize("real", [False, True])
@pytest.mark.parametrize("unit", [1, 1e-12, 1e12])
def test_exact_patterns_give_the_signal(shape, real, unit):
    signal, masks, y = patterns(shape, real)
    result = fl.recovery.phase_retrieval(CodedDiffraction(masks), y * unit**2, real=real)
    assert result.success and result.status.solver == "phase_retrieval"
    assert result.x.dtype == (np.float32 if real else np.complex64)
    assert error_of(result.x, unit * signal) < 1e-5


@pytest.mark.extended
@pytest.mark.slow
def test_noisy_patterns_give_the_minimum_of_the_problem():
    signal, masks, y = patterns(photons=100)
    op = CodedDiffraction(masks)
    result = fl.recovery.phase_retrieval(op, y)
    converged = fl.recovery.phase_retrieval(op, y, "amplitude")
    assert result.success and result.steps < converged.steps / 2
    assert error_of(result.x, signal) == pytest.approx(error_of(converged.x, signal), rel=0.01)

    problem = Recovery(op, y, None, Amplitude())
    value, gradient = problem.value_and_gradient(result.x)
    assert result.value == pytest.approx(float(value), rel=1e-3)
    assert result.gradient_norm == pytest.approx(np.linalg.norm(gradient), rel=0.01)
    assert result.misfit == pytest.approx(float(problem.misfit(result.x)), rel=1e-3)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*poor fit")
def test_hot_pixels_are_left_to_the_method_that_truncates():
    signal, masks, y = patterns((40, 40))
    y[[0, 2, 4], [10, 9, 20], [7, 5, 31]] = 60 * y.mean()
    assert error_of(fl.recovery.phase_retrieval(CodedDiffraction(masks), y).x, signal) < 1e-3


def test_a_pixel_behind_closed_masks_is_reported():
    signal, masks, _ = patterns()
    masks[:, 3, 4] = 0
    y = np.float32(np.abs(np.fft.fft2(masks.conj() * signal)) ** 2)
    with pytest.warns(UserWarning, match="no measurement sees them"):
        result = fl.recovery.phase_retrieval(CodedDiffraction(masks), y)
    assert result.undetermined["coordinates"].tolist() == [[3, 4]]
    signal[3, 4] = 0
    assert error_of(result.x, signal) < 1e-5


def test_neither_threads_nor_a_checkpoint_change_the_answer(tmp_path, monkeypatch):
    _, masks, y = patterns()
    op = CodedDiffraction(masks)
    unbroken = fl.recovery.phase_retrieval(op, y)
    monkeypatch.setattr(_threads, "count_threads", lambda: 3)
    assert not fl.recovery.phase_retrieval(op, y, steps=3, checkpoint=tmp_path).success
    np.testing.assert_array_equal(fl.recovery.phase_retrieval(op, y, checkpoint=tmp_path).x, unbroken.x)


@pytest.mark.extended
@pytest.mark.slow
def test_a_checkpoint_from_before_the_run_on_the_host_gives_its_start(tmp_path):
    signal, masks, y = patterns()
    op = CodedDiffraction(masks)
    with mock.patch.object(_coded_patterns, "_MIN_MASKS", 10**9), mock.patch.dict(REVISIONS, clear=True):
        stored = fl.recovery.phase_retrieval(op, y, steps=3, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        start = fl.recovery.phase_retrieval(op, y, steps=0, checkpoint=tmp_path)
    assert error_of(start.x, stored.x) < 1e-5
    with pytest.warns(UserWarning, match="has changed"):
        assert error_of(fl.recovery.phase_retrieval(op, y, checkpoint=tmp_path).x, signal) < 1e-4


@pytest.mark.extended
@pytest.mark.slow
def test_the_compiled_method_follows_a_failure_and_runs_inside_jit(monkeypatch):
    signal, masks, y = patterns()
    op = CodedDiffraction(masks)
    assert error_of(jax.jit(lambda y: fl.recovery.phase_retrieval(op, y).x)(y), signal) < 1e-4
    monkeypatch.setattr(_coded_patterns, "_MAX_STEPS", 2)
    result = fl.recovery.phase_retrieval(op, y)
    assert result.success and error_of(result.x, signal) < 1e-4


def test_short_signals_end_in_no_spurious_minimum():
    random = np.random.default_rng(0)
    for _ in range(20):
        signal = random.normal(size=8) + 1j * random.normal(size=8)
        masks = np.complex64(np.exp(2j * np.pi * random.random((4, 8))))
        y = np.float32(np.abs(np.fft.fft(masks.conj() * signal)) ** 2)
        assert error_of(fl.recovery.phase_retrieval(CodedDiffraction(masks), y).x, signal) < 1e-3


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*may be too few")
def test_three_masks_give_the_signal_or_no_success():
    random = np.random.default_rng(0)
    errors = []
    for _ in range(20):
        signal = random.normal(size=8) + 1j * random.normal(size=8)
        masks = np.complex64(np.exp(2j * np.pi * random.random((3, 8))))
        y = np.float32(np.abs(np.fft.fft(masks.conj() * signal)) ** 2)
        result = fl.recovery.phase_retrieval(CodedDiffraction(masks), y)
        if result.success:
            errors.append(error_of(result.x, signal))
    assert len(errors) >= 18 and max(errors) < 1e-3


def test_masks_that_leave_the_phase_between_two_halves_open_give_no_success():
    signal, masks, _ = patterns((16,))
    masks[:4, :8] = masks[4:, 8:] = 0
    y = np.float32(np.random.default_rng(0).poisson(np.abs(np.fft.fft(masks.conj() * 10 * signal)) ** 2))
    with pytest.raises(fl.RunError, match="another signal fits"):
        fl.recovery.phase_retrieval(CodedDiffraction(masks), y, throw=True)
