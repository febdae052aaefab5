"""Recovery from measurements, matrices and examples in other units."""

import numpy as np
import pytest

from fallline import recovery as fr
from units.harness import CAUSES, VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

RNG = np.random.default_rng(0)
ROWS = RNG.standard_normal((80, 4))
SIGNAL = np.array([1.0, -0.7, 1.2, 0.8])
LOW_RANK = RNG.standard_normal((40, 2)) @ RNG.standard_normal((2, 24)) / np.sqrt(2)
KNOWN = RNG.random(LOW_RANK.shape) < 0.85
SENSING = RNG.standard_normal((160, 4, 4))
FACTOR = np.array([[1.0], [-0.7], [1.2], [0.8]])
CODES = RNG.standard_normal((2, 96, 4))
SAMPLES = RNG.standard_normal((200, 1)) * SIGNAL + 0.05 * RNG.standard_normal((200, 4))


def off(found, truth):
    return np.linalg.norm(found - truth) / np.linalg.norm(truth)


def off_up_to_a_factor(found, truth):
    return off(found * np.vdot(found, truth) / np.vdot(found, found), truth)


def test_recover(variant):
    y = variant.values(ROWS) @ (SIGNAL / variant.scale(4))
    check(variant, lambda: fr.recover(variant.given(ROWS), y), lambda run: off(run.x * variant.scale(4), SIGNAL) < 0.02)


def test_phase_retrieval(variant):
    y = (variant.values(ROWS) @ (SIGNAL / variant.scale(4))) ** 2
    check(
        variant,
        lambda: fr.phase_retrieval(variant.given(ROWS), y),
        lambda run: min(off(sign * run.x * variant.scale(4), SIGNAL) for sign in (1, -1)) < 0.02,
    )


def nonnegative(signal):
    return (signal + abs(signal)) / 2


def test_plug_and_play(variant):
    y = variant.values(ROWS) @ (np.abs(SIGNAL) / variant.scale(4))
    check(
        variant,
        lambda: fr.plug_and_play(variant.given(ROWS), y, nonnegative),
        lambda run: off(run.x * variant.scale(4), np.abs(SIGNAL)) < 0.05,
        only_flagged=True,
    )


def is_the_matrix(variant):
    """A shift adds 1 to the rank. Every column counts alike."""
    truth = variant.restore(variant.values(LOW_RANK))
    truth = LOW_RANK if variant.outlier else truth
    return lambda run: off(variant.restore(np.asarray(run.x.left, float) @ np.asarray(run.x.right).T), truth) < 0.05


@pytest.mark.parametrize("standardize", [None, True])
def test_matrix_completion(variant, standardize):
    rows, columns = np.nonzero(KNOWN)
    values = np.asarray(variant.given(LOW_RANK))[KNOWN]
    values = values.tolist() if variant.container == "list" else values
    rank = 2 + variant.shift(24).any()
    check(
        variant,
        lambda: fr.matrix_completion(rows, columns, values, KNOWN.shape, rank, standardize=standardize),
        is_the_matrix(variant),
    )


@pytest.mark.parametrize("standardize", [None, True])
def test_robust_pca(variant, standardize):
    rank = 2 + variant.shift(24).any()
    check(
        variant,
        lambda: fr.robust_pca(variant.given(LOW_RANK), rank, 0.04, standardize=standardize),
        is_the_matrix(variant),
    )


@pytest.mark.parametrize("method", [fr.matrix_sensing, fr.subgm_robust_recovery], ids=lambda method: method.__name__)
def test_sensing(variant, method):
    truth = FACTOR @ FACTOR.T
    y = np.einsum("kij,ij->k", variant.values(SENSING), truth)

    def is_right(run):
        return off(run.x.left @ run.x.right.T if isinstance(run.x, fr.Factors) else run.x @ run.x.T, truth) < 0.05

    check(variant, lambda: method(variant.given(SENSING), y, 1), is_right)


def test_convotron(variant):
    rows = variant.values(ROWS)
    truth = np.array([1.0, -0.5])
    y = np.mean(np.maximum(rows[:, fr.patch_indices([4], [2])] @ truth, 0), axis=1)
    check(
        variant,
        lambda: fr.convotron(variant.given(ROWS), y, 2),
        lambda run: off(run.x, truth) < 0.05,
        causes=f"{CAUSES}|subtract the mean",
    )


def test_blind_deconvolution(variant):
    spread = variant.values(CODES[0]) @ (SIGNAL / variant.scale(4))
    data = sum(tap * np.roll(spread, k) for k, tap in enumerate([0.6, -0.2, 0.3]))
    check(
        variant,
        lambda: fr.blind_deconvolution(variant.given(CODES[0]), data, 3),
        lambda found: off_up_to_a_factor(found.signal * variant.scale(4), SIGNAL) < 0.05,
    )


def test_joint_alignment(variant):
    """Scores are log-likelihoods up to a constant and a factor."""
    labels = np.arange(12) ** 2 % 5
    (i, j) = np.triu_indices(12, 1)
    scores = 3 * np.eye(5)[(labels[i] - labels[j]) % 5] + 0.3 * np.random.default_rng(1).standard_normal((66, 5))
    given = np.asarray(variant.given(scores.ravel())).reshape(scores.shape)
    check(variant, lambda: fr.joint_alignment(i, j, given), lambda found: np.array_equal(found.x, labels))


@pytest.mark.optimized
def test_neumann_networks(variant):
    """The unmeasured part of a signal is no linear function of the rest, so a network can beat the Wiener filter."""
    unmeasured_direction = np.linalg.svd(ROWS[:3])[2][-1]
    samples = SAMPLES + np.abs(SAMPLES @ SIGNAL)[:, None] / np.linalg.norm(SIGNAL) * unmeasured_direction
    op = ROWS[:3] / variant.scale(4)
    signals = variant.values(samples)
    y = signals @ op.T
    usual = np.arange(200) != (variant.outlier_row(samples) if variant.outlier else -1)
    check(
        variant,
        lambda: fr.neumann_networks(op, y, variant.given(samples), steps=100),
        lambda restore: off(variant.restore(restore(y[usual])), samples[usual]) < 0.3,
    )


def test_learned_proximal_networks(variant):
    """It is right if it denoises each entry, at the noise that it has chosen."""

    def is_right(denoise):
        clean = variant.values(SAMPLES)[:50]
        noisy = clean + denoise.noise * np.random.default_rng(1).standard_normal(clean.shape)
        return off(variant.restore(denoise(noisy)), SAMPLES[:50]) < 0.5

    def call():
        return fr.learned_proximal_networks(variant.given(SAMPLES), hidden=16, gammas=(), steps=600, batch_size=32)

    check(variant, call, is_right)


def test_nonconvex_demixing(variant):
    codes = variant.values(CODES)
    taps = [[0.6, -0.2, 0.3], [0.2, 0.7, -0.4]]
    spread = codes @ (SIGNAL / variant.scale(4))
    data = sum(taps[i][k] * np.roll(spread[i], k) for i in range(2) for k in range(3))
    check(
        variant,
        lambda: fr.nonconvex_demixing(variant.given(CODES), data, 3),
        lambda found: all(off_up_to_a_factor(signal * variant.scale(4), SIGNAL) < 0.05 for signal in found.signal),
    )


def test_phase_synchronization(variant):
    """Each item's measurements are weighted by its own factor."""
    signs = np.sign(ROWS[:12, 0])
    weights = np.sqrt(variant.scale(12))
    noise = np.triu(LOW_RANK[:12, :12], 1) / 4
    pairs = (np.outer(signs, signs) + noise + noise.T) * np.outer(weights, weights)
    check(variant, lambda: fr.phase_synchronization(pairs), lambda found: np.array_equal(found.x, signs * signs[0]))


BY_NAME = {"scaled_gradient": "scaled", "singular_value_projection": "projection"}
BY_NAME["alternating_least_squares"] = "alternating"


@pytest.mark.parametrize("name", BY_NAME)
def test_other_solvers_of_sensing(variant, name):
    truth = FACTOR @ FACTOR.T / variant.scale(4)
    y = np.einsum("kij,ij->k", variant.values(SENSING), truth)
    check(
        variant,
        lambda: fr.matrix_sensing(variant.given(SENSING), y, 1, method=BY_NAME[name]),
        lambda run: off(run.x.left @ run.x.right.T * variant.scale(4), FACTOR @ FACTOR.T) < 0.05,
    )


def test_overparam_matrix_sensing(variant):
    truth = FACTOR @ FACTOR.T / variant.scale(4)
    start = fr.random(0.1, ratio=1 / 3)
    y = np.einsum("kij,ij->k", variant.values(SENSING), truth)
    solver = fr.overparam_matrix_sensing()
    check(
        variant,
        lambda: fr.recover(variant.given(SENSING), y, fr.TwoFactors(2, balance=0), x0=start, solver=solver),
        lambda run: off(run.x.left @ run.x.right.T * variant.scale(4), FACTOR @ FACTOR.T) < 0.05,
    )


def test_wirtinger(variant):
    y = (variant.values(ROWS) @ (SIGNAL / variant.scale(4))) ** 2
    check(
        variant,
        lambda: fr.phase_retrieval(variant.given(ROWS), y, "wirtinger"),
        lambda run: min(off(sign * run.x * variant.scale(4), SIGNAL) for sign in (1, -1)) < 0.02,
    )


def test_random_init_phase_retrieval(variant):
    y = (variant.values(ROWS) @ (SIGNAL / variant.scale(4))) ** 2
    solver = fr.random_init_phase_retrieval()
    check(
        variant,
        lambda: fr.recover(variant.given(ROWS), y, loss="intensity", x0="random", solver=solver),
        lambda run: min(off(sign * run.x * variant.scale(4), SIGNAL) for sign in (1, -1)) < 0.02,
    )


def test_filter_from_moments(variant):
    """Each input comes with its negative, so that the moments are exact."""
    rows = np.concatenate([variant.values(ROWS), -variant.values(ROWS)])
    truth = np.array([1.0, -0.5])
    y = np.mean(np.maximum(rows[:, fr.patch_indices([4], [2])] @ truth, 0), axis=1)
    check(variant, lambda: fr.filter_from_moments(fr.OneFilter(rows, y, 2)), lambda found: off(found, truth) < 0.05)
