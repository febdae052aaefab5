"""Blind deconvolution against the paper's loop in the frequency domain, and what it says of answers that are none."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.signal import convolve

from conformance.checks import compilations
from fallline.core.errors import InputError
from fallline.recovery import Convolutions, Pair, blind_deconvolution, pair_distance
from fallline.recovery.deconvolution.pair_descent import PairFit

M = 80
K = 6
N = 8


def packet(seed=0, outliers=0):
    """Code matrix, data and truth; `outliers` samples are off by ten times their size."""
    rng = np.random.default_rng(seed)
    codes, h, x = (rng.standard_normal((*s, 2)) @ [1, 1j] for s in ((M, N), (K,), (N,)))
    data = np.fft.ifft(np.fft.fft(h, M) * np.fft.fft(codes @ x))
    data[:outliers] += 10 * np.std(data)
    return codes, data, Pair(h[None], x[None])


def photographs(exposures=8):
    rng = np.random.default_rng(1)
    image = rng.random((16, 12))
    blur = rng.random((3, 2))
    masks = rng.choice([-1.0, 1.0], (exposures, 16, 12))
    data = np.fft.ifft2(np.fft.fft2(blur / blur.sum(), (16, 12)) * np.fft.fft2(masks * image)).real
    return masks, data, image, blur / blur.sum()


@pytest.mark.known_answer
def test_iterates_are_the_papers(x64):
    """yⱼ = bⱼᴴ h xᴴ aⱼ with the unitary transform; the paper's x is the conjugate of ours."""
    codes, data, truth = packet()
    size = np.sqrt(np.sum(np.abs(codes) ** 2) / N)  # entries of a get variance 1
    b = np.fft.fft(np.eye(M, K), axis=0) / np.sqrt(M)
    a = np.fft.fft(codes, axis=0).conj() / size
    y = np.fft.fft(data) / np.sqrt(M) / size
    start = Pair(truth.filter + 0.3, truth.signal - 0.2j)
    h = start.filter[0]
    x = start.signal[0].conj()
    eta = 0.3
    for _ in range(6):
        r = (b @ h) * (a @ x).conj() - y
        to_h = b.conj().T @ (r * (a @ x))
        to_x = a.conj().T @ (r.conj() * (b @ h))
        h, x = h - eta / np.linalg.norm(x) ** 2 * to_h, x - eta / np.linalg.norm(h) ** 2 * to_x
    found = blind_deconvolution(codes, data, K, x0=start, step_size=eta, steps=6)
    np.testing.assert_allclose(np.outer(found.filter, found.signal), np.outer(h, x.conj()), rtol=1e-9)


@pytest.mark.extended
def test_a_packet_is_found_and_outliers_are_borne(x64):
    codes, data, truth = packet()
    found = blind_deconvolution(codes, data, K)
    assert found.run.status.converged and pair_distance(found.run.x, truth) < 1e-9 and found.misfit < 1e-9
    codes, data, truth = packet(outliers=8)
    assert pair_distance(blind_deconvolution(codes, data, K).run.x, truth) > 0.1
    found = blind_deconvolution(codes, data, K, loss="absolute")
    assert found.run.status.converged and pair_distance(found.run.x, truth) < 1e-9 and found.misfit < 1e-9


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("unit", [1.0, 1e-6, 1e6])
def test_photographs_come_in_their_own_units(x32, unit):
    masks, data, image, blur = photographs()
    found = blind_deconvolution(masks, unit * data, blur=(3, 2))
    assert found.run.status.converged and found.misfit < 1e-5
    np.testing.assert_allclose(found.signal, unit * image, atol=1e-4 * unit)
    np.testing.assert_allclose(found.filter, blur, atol=1e-4)
    assert found.signal.dtype == np.float32


@pytest.mark.extended
@pytest.mark.slow
def test_a_dark_scene_is_found_among_outliers_and_lost_data_are_not_called_explained(x32):
    """Most data of such a scene are 0, which any dark answer explains."""
    masks, _, image, blur = photographs()
    scene = image * (np.arange(16) < 6)[:, None] * (np.arange(12) < 5)
    data = np.fft.ifft2(np.fft.fft2(blur, (16, 12)) * np.fft.fft2(masks * scene)).real
    rng = np.random.default_rng(3)
    found = blind_deconvolution(masks, data + 5 * (rng.random(data.shape) < 0.1), blur=(3, 2), loss="absolute")
    assert found.run.status.converged and found.misfit < 1e-3
    np.testing.assert_allclose(found.signal, scene, atol=1e-3)
    noisy = data + 1e-3 * rng.standard_normal(data.shape)
    for lost in (rng.random(data.shape) < 0.5, rng.random((16, 12)) < 0.6):
        found = blind_deconvolution(masks, np.where(lost, 0, noisy), blur=(3, 2), loss="absolute")
        assert np.linalg.norm(found.signal - scene) > 0.3 * np.linalg.norm(scene) and not found.run.status.converged


def test_a_second_call_compiles_nothing(x32):
    masks, data, _, _ = photographs()
    blind_deconvolution(masks, data, blur=(3, 2), step_size=0.5)
    with compilations() as found:
        blind_deconvolution(masks[::-1], 3 * data, blur=(3, 2), step_size=0.2, key=5)
    assert not found


def test_what_is_no_answer_is_not_called_one(x32):
    masks, data, _, _ = photographs()
    noise = np.random.default_rng(2).standard_normal(data.shape)
    found = blind_deconvolution(masks, noise, blur=(3, 2))
    assert not found.run.status.converged and found.misfit > 0.5 and "poor fit" in str(found)
    with pytest.warns(UserWarning, match="data: 192 numbers for 197 unknowns"):
        found = blind_deconvolution(np.ones((16, 12)), data[0], blur=(3, 2), steps=3)
    assert "192 data for 197 unknowns: many other answers explain them as well" in str(found)


def test_the_regularizer_is_the_papers_and_rests_at_balanced_pairs(x64):
    codes, data, truth = packet()
    op = Convolutions(codes[None], K, masked=False, is_real=False)
    mu = 2.0
    unit = np.linalg.norm(data)
    fit = PairFit(op, op.spectrum(jnp.asarray(data[None] / unit)), mu)
    d = 1 / np.sqrt(np.sum(np.abs(codes) ** 2) / N)

    def by_hand(x):
        z = [jnp.sum(jnp.abs(a) ** 2) / (2 * d) for a in x] + [jnp.abs(jnp.fft.fft(x.filter[0], M)) ** 2 / (8 * d * mu)]
        return sum(jnp.sum(jnp.maximum(a - 1, 0) ** 2) for a in z) / 2

    @jax.jit
    def both(x):
        return fit.value_and_gradient(x), jax.value_and_grad(by_hand)(x)

    balance = np.sqrt(d) / np.linalg.norm(truth.filter)
    for factor, is_active in ((1, False), (5, True), (0.2, True)):
        # The data's part and its gradient are 0 at the truth, however its size is divided.
        x = Pair(factor * balance * truth.filter, truth.signal / (factor * balance * unit))
        (value, gradient), (wanted, slope) = both(x)
        assert (wanted > 0) == is_active
        np.testing.assert_allclose(value, wanted, rtol=1e-9, atol=1e-25)
        for got, want in zip(gradient, slope, strict=True):
            np.testing.assert_allclose(got, np.conj(want), rtol=1e-9, atol=1e-12)


MASKS, PHOTOS, _, _ = photographs(2)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"data": PHOTOS[:, :5]}, "data: got float32[2,5,12]; expected shape (2, 16, 12) for masks"),
        ({"data": 0 * PHOTOS}, "data: got all zeros; expected data of a signal other than 0"),
        ({"data": np.where(PHOTOS > 0, np.nan, 1)}, "data: got float64[2,16,12] with"),
        ({"blur": (3, 20)}, "blur: got (3, 20); expected the filter's shape"),
        ({"blur": (3, 2, 1)}, "blur: got (3, 2, 1); expected the filter's shape"),
        ({"loss": "huber"}, "loss: got 'huber'; expected one of absolute, squared"),
        ({"x0": "signs"}, "x0: got 'signs'; expected one of random, spectral"),
        ({"x0": Pair(np.ones(3), np.ones(2))}, "x0: got "),
        ({"step_size": 0}, "step_size: got 0; expected a finite number above 0"),
        ({"incoherence": -1}, "incoherence: got -1; expected a finite number above 0"),
    ],
)
def test_bad_arguments_are_refused(x32, change, message):
    with warnings.catch_warnings(), pytest.raises(InputError) as refusal:
        warnings.simplefilter("ignore")
        blind_deconvolution(**{"codes": MASKS, "data": PHOTOS, "blur": (3, 2), **change})
    assert str(refusal.value).startswith(message)


@pytest.mark.extended
@pytest.mark.parametrize("loss", ["squared", pytest.param("absolute", marks=pytest.mark.slow)])
def test_a_centered_blur_of_scipy_is_found(x32, loss):
    rng = np.random.default_rng(0)
    image = rng.random((16, 15))
    blur = rng.random((3, 4)) ** 4
    masks = rng.choice([-1.0, 1.0], (12, *image.shape))
    blur = blur / blur.sum()
    data = np.stack([convolve(mask * image, blur, mode="same") for mask in masks])
    found = blind_deconvolution(np.float32(masks), np.float32(data), blur.shape, mode="same", loss=loss)
    assert found.success
    np.testing.assert_allclose(found.filter, blur, atol=1e-3)
    np.testing.assert_allclose(found.signal, image, atol=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_masks_that_block_light_need_no_centering():
    rng = np.random.default_rng(0)
    signal = rng.random(64)
    masks = rng.choice([0.0, 1.0], (8, 64))
    data = sum(tap * np.roll(masks * signal, k, axis=1) for k, tap in enumerate([0.5, 0.25, 0.25]))
    found = blind_deconvolution(masks, data, 3)
    assert found.success
    np.testing.assert_allclose(found.signal, signal, atol=0.01)
