"""Blind demixing: one residual for all sources, both starts, and codes that cannot be told apart."""

import numpy as np
import pytest

from fallline.core.errors import InputError
from fallline.core.results.status import Ending
from fallline.recovery import Pair, nonconvex_demixing, pair_distance

S = 3
M = 150
K = 4
N = 5


def mixed(strengths=(1, 1, 1), seed=0):
    rng = np.random.default_rng(seed)
    codes, h, x = (rng.standard_normal((*s, 2)) @ [1, 1j] for s in ((S, M, N), (S, K), (S, N)))
    x = x * np.array(strengths)[:, None]
    data = np.fft.ifft(sum(np.fft.fft(h[i], M) * np.fft.fft(codes[i] @ x[i]) for i in range(S)))
    return codes, data, Pair(h, x)


@pytest.mark.known_answer
def test_all_sources_move_by_one_residual(x64):
    """The loop in the time domain, with explicit matrices of the convolutions."""
    codes, data, truth = mixed()
    start = Pair(truth.filter + 0.3, truth.signal - 0.2j)
    h = start.filter.copy()
    x = start.signal.copy()
    eta = 0.2
    gain = np.sum(np.abs(codes) ** 2, axis=(1, 2)) / N
    shifted = np.stack([np.roll(codes, k, axis=1) for k in range(K)], axis=1)  # (S, K, M, N)
    for _ in range(5):
        r = np.einsum("skmn,sk,sn->m", shifted, h, x) - data
        back = np.einsum("skmn,m->skn", shifted.conj(), r)
        to_h = np.einsum("skn,sn->sk", back, x.conj())
        to_x = np.einsum("skn,sk->sn", back, h.conj())
        sizes = [gain[:, None] * np.sum(np.abs(a) ** 2, axis=1, keepdims=True) for a in (h, x)]
        h = h - eta / sizes[1] * to_h
        x = x - eta / sizes[0] * to_x
    found = nonconvex_demixing(codes, data, K, x0=start, step_size=eta, steps=5)
    for i in range(S):
        np.testing.assert_allclose(np.outer(found.filter[i], found.signal[i]), np.outer(h[i], x[i]), rtol=1e-8)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("init", ["spectral", "random"])
def test_sources_of_different_strength_are_found_from_both_starts(x64, init):
    codes, data, truth = mixed((1, 4, 0.5))
    found = nonconvex_demixing(codes, data, K, x0=init)
    assert found.run.status.converged and pair_distance(found.run.x, truth) < 1e-9
    assert found.signal.shape == (S, N) and found.filter.shape == (S, K) and found.incoherence.shape == (S,)


@pytest.mark.extended
@pytest.mark.slow
def test_two_scenes_behind_their_masks(x32):
    rng = np.random.default_rng(0)
    masks = rng.choice([-1.0, 1.0], (2, 12, 10, 8))
    scenes = rng.random((2, 10, 8))
    blurs = rng.random((2, 2, 2))
    blurs /= blurs.sum(axis=(1, 2), keepdims=True)
    spectra = np.fft.fft2(blurs, (10, 8))[:, None] * np.fft.fft2(masks * scenes[:, None])
    found = nonconvex_demixing(masks, np.fft.ifft2(spectra.sum(axis=0)).real, (2, 2))
    assert found.run.status.converged
    np.testing.assert_allclose(found.signal, scenes, atol=1e-4)
    np.testing.assert_allclose(found.filter, blurs, atol=1e-4)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("samples", [12, 24])
def test_what_too_few_data_do_not_determine_is_not_called_converged(x64, samples):
    """24 unknowns: the data are explained, by another answer."""
    codes, _, truth = mixed()
    codes = codes[:, :samples]
    parts = [np.fft.fft(truth.filter[i], samples) * np.fft.fft(codes[i] @ truth.signal[i]) for i in range(S)]
    with pytest.warns(UserWarning, match=f"data: {samples} numbers for 24 unknowns"):
        found = nonconvex_demixing(codes, np.fft.ifft(sum(parts)), K)
    assert found.run.status.ending in (Ending.UNCERTIFIED, Ending.STEP_LIMIT)
    assert "many other answers explain them as well" in str(found)


CODES, DATA, _ = mixed()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"codes": CODES[[0, 1, 0]]}, "codes: got equal ones for the sources 0 and 2"),
        ({"codes": CODES[0]}, "codes: got complex"),
        ({"data": DATA[:9]}, "data: got complex"),
        ({"taps": M + 1}, "taps: got 151; expected the filter's shape"),
        ({"taps": 2.5}, "taps: got 2.5; expected a whole number"),
        ({"key": "zebra"}, "key: got"),
    ],
)
def test_bad_arguments_are_refused(x64, change, message):
    with pytest.raises(InputError) as refusal:
        nonconvex_demixing(**{"codes": CODES, "data": DATA, "taps": K, **change})
    assert str(refusal.value).startswith(message)
