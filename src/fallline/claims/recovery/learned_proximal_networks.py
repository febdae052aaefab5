"""Learned proximal networks: the prior of Laplace numbers, and of digits, which then helps to deblur them."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from jaxtyping import Float

from ...recovery.learned.learned_proximal_networks import LearnedProximal, learned_proximal_networks
from ...recovery.learned.plug_and_play import plug_and_play
from ...recovery.operators import Dense
from ..claim import Built, Check, Claim, Measured, Scale, Track
from ..drawing import curves
from . import photographs

__all__ = ["CLAIMS"]

GRID = np.linspace(-3, 3, 61)
SOFT = np.sign(GRID) * np.maximum(np.abs(GRID) - 1, 0)


def _build_laplace(scale: Scale, seeds: int) -> Built:
    samples = np.random.default_rng(0).laplace(size=200_000).astype(np.float32)
    steps = {Scale.SMOKE: 6000, Scale.SMALL: 10_000, Scale.FULL: 40_000}[scale]
    return {"samples": samples, "steps": steps}, [Check("mean of |x|", float(np.mean(np.abs(samples))), "<=", 1.01)]


def _measure_laplace(track: Track, samples: Any, steps: int, gammas: Any) -> Measured:
    f = learned_proximal_networks(samples, 1.0, hidden=32, batch_size=500, steps=steps, gammas=gammas, paper=True)
    denoised = np.asarray(f(GRID.astype(np.float32)), float)
    points = np.linspace(-2, 2, 41)
    prior = np.asarray(f.prior(points.astype(np.float32)), float)
    return {
        "found": denoised.tolist(),
        "off": float(np.sqrt(np.mean((denoised - SOFT) ** 2))),
        "rise": float(np.min(np.diff(denoised))),
        "prior": (prior - prior.min()).tolist(),
        "slope": float(np.polyfit(np.abs(points), prior, 1)[0]),
        "correlation": float(np.corrcoef(np.abs(points), prior)[0, 1]),
    }


def _draw_laplace(measured: Measured, left: Any, right: Any) -> None:
    curves(left, {"learned": measured["found"], "soft threshold": SOFT}, GRID, xlabel="y", ylabel="f(y)")
    points = np.linspace(-2, 2, 41)
    curves(right, {"learned": measured["prior"], "|x|": np.abs(points)}, points, xlabel="x", ylabel="prior")


LAPLACE = Claim(
    name="soft-threshold",
    statement="From samples of a Laplace distribution alone, proximal matching finds the soft threshold, which is the "
    "proximal map of |x|, and |x| itself.",
    refuted_by="a root mean square distance from the soft threshold above 0.1 on [−3, 3], a denoiser that falls "
    "somewhere, or a prior whose slope over |x| is outside of [0.85, 1.1].",
    kind="exact recovery",
    source="Figure 2",
    tolerance="Regression baselines. Medians are 0.21 from the soft threshold.",
    build=_build_laplace,
    measure=_measure_laplace,
    method={"gammas": None},
    control={"gammas": ()},
    differs="the first stage alone, the distance |f(y) − x|, which finds medians",
    judge=lambda measured: [
        Check("distance from the soft threshold", measured["off"], "<=", 0.1),
        Check("least rise of the denoiser", measured["rise"], ">=", -1e-5),
        Check("slope of the prior over |x|", measured["slope"], ">=", 0.85),
        Check("slope of the prior over |x|, from above", measured["slope"], "<=", 1.1),
        Check("correlation of the prior with |x|", measured["correlation"], ">=", 0.995),
    ],
    draw=_draw_laplace,
    panels=2,
    precision=32,
)


NOISE = 0.2
HELD = 30
LEVELS = (0.05, 0.1, 0.2, 0.3)


@functools.cache
def _train_on_digits(steps: int) -> tuple[LearnedProximal, Float[np.ndarray, "n 8 8"], Float[np.ndarray, "m 8 8"]]:
    """Train a network on 1,500 digits. Return it, these digits, and the held-out ones."""
    from sklearn.datasets import load_digits

    digits: Any = load_digits()
    images = (digits.images / 16).astype(np.float32)
    images = np.random.default_rng(0).permutation(images)
    denoiser = learned_proximal_networks(images[:1500], NOISE, hidden=128, steps=steps, paper=True)
    return denoiser, images[:1500], images[1500:]


def _build_scored(scale: Scale, seeds: int) -> Built:
    f, train, test = _train_on_digits({Scale.SMOKE: 3000, Scale.SMALL: 6000, Scale.FULL: 40_000}[scale])
    return {"f": f, "train": train, "test": test[:HELD]}, [
        Check("noise that the network leaves, of 1", f.error / NOISE, "<=", 0.75)
    ]


def _measure_scored(track: Track, f: LearnedProximal, train: Any, test: Any, averaged: bool) -> Measured:
    """Measure the rise of the prior's value for each digit, by the level of noise."""
    rng = np.random.default_rng(1)
    clean = np.asarray(f.prior(test), float)
    rises = {}
    for level in LEVELS:
        noisy = test + level * rng.standard_normal(test.shape).astype(np.float32)
        spoiled = (test + np.roll(test, 1, axis=0)) / 2 if averaged else noisy
        rises[str(level)] = (np.asarray(f.prior(spoiled), float) - clean).tolist()
    return {"rises": rises}


SCORED = Claim(
    name="noisy-digits-score-worse",
    statement="The learned prior calls each digit more probable than the same one with noise.",
    refuted_by="one of 30 digits that were not trained on whose prior value does not rise with noise of 0.1 or more.",
    kind="comparison",
    source="Figure 3, there on MNIST",
    tolerance="Regression baselines.",
    build=_build_scored,
    measure=_measure_scored,
    method={"averaged": False},
    control={"averaged": True},
    differs="averages of two digits instead of noisy ones, which the paper's network scores worse too",
    judge=lambda measured: [
        Check(f"fraction of digits that noise of {level} makes worse", float(np.mean(np.array(rises) > 0)), ">=", 1.0)
        for level, rises in measured["rises"].items()
        if float(level) >= 0.1
    ],
    draw=lambda measured, axis: curves(
        axis,
        {"each digit": np.transpose(list(measured["rises"].values())).tolist()},
        LEVELS,
        xlabel="noise",
        ylabel="rise of −log p",
    ),
    precision=32,
)


def _blur_matrix() -> Float[np.ndarray, "64 64"]:
    """Return a Gaussian blur of five taps along both axes, with zeros around the image."""
    taps = np.exp(-(np.arange(-2, 3) ** 2) / 2)
    line = sum(np.eye(8, k=k) * tap for k, tap in zip(range(-2, 3), taps / taps.sum(), strict=True))
    return np.kron(line, line).astype(np.float32)


def _psnr(restored: Any, truth: Any) -> float:
    return float(-10 * np.log10(np.mean((np.reshape(restored, truth.shape) - truth) ** 2)))


def _build_deblurred(scale: Scale, seeds: int) -> Built:
    instance, checks = _build_scored(scale, seeds)
    return {**instance, "strengths": (0.01,) if scale is Scale.SMOKE else (0.01, 0.03)}, checks


def _measure_deblurred(
    track: Track, f: LearnedProximal, train: Any, test: Any, strengths: Any, denoise: bool
) -> Measured:
    truth = test[:20].reshape(20, 64)
    blur = _blur_matrix()
    sigma = 0.02
    observed = truth @ blur.T + sigma * np.random.default_rng(2).standard_normal(truth.shape).astype(np.float32)
    rows = train.reshape(len(train), 64)
    mean = rows.mean(0)
    covariance = np.cov(rows.T)
    gains = covariance @ blur.T @ np.linalg.inv(blur @ covariance @ blur.T + sigma**2 * np.eye(64))
    op = Dense(blur, (8, 8))
    psnr = {}
    changes = {}
    for rho in track(strengths, "strengths"):
        options: Any = {"denoiser": f if denoise else _unchanged, "strength": rho / float(op.gain), "tolerance": 1e-9}
        before, after = (
            np.reshape([plug_and_play(op, y, **options, steps=steps).x for y in observed], truth.shape)
            for steps in (99, 100)
        )
        psnr[str(rho)] = _psnr(after, truth)
        changes[str(rho)] = float(np.max(np.linalg.norm(after - before, axis=1) / np.linalg.norm(after, axis=1)))
    return {"wiener": _psnr(mean + (observed - mean @ blur.T) @ gains.T, truth), "found": psnr, "changes": changes}


def _unchanged(v: Any) -> Any:
    return v


def _draw_bars(measured: Measured, axis: Any) -> None:
    bars = {f"ADMM, ρ = {rho}": decibels for rho, decibels in measured["found"].items()}
    axis.bar(["Wiener", *bars], [measured["wiener"], *bars.values()])
    axis.set(ylabel="PSNR [dB]")


DEBLURRED = Claim(
    name="deblurring",
    statement="Plug-and-play ADMM with the learned denoiser removes blur better than the best linear filter.",
    refuted_by="less than 1 dB more than the Wiener filter with the covariance of the training data, or a "
    "hundredth step of more than 1e-4 of the signal.",
    kind="comparison",
    source="Table 1, there on CelebA",
    tolerance="Regression baselines.",
    build=_build_deblurred,
    measure=_measure_deblurred,
    method={"denoise": True},
    control={"denoise": False},
    differs="no denoiser, which leaves least squares",
    judge=lambda measured: [
        *(
            Check(f"decibels above Wiener at ρ = {rho}", images - measured["wiener"], ">=", 1.0)
            for rho, images in measured["found"].items()
        ),
        *(Check(f"last of 100 steps at ρ = {rho}", change, "<=", 1e-4) for rho, change in measured["changes"].items()),
    ],
    draw=_draw_bars,
    precision=32,
)


def _build_photograph(scale: Scale, seeds: int) -> Built:
    side, steps = {Scale.SMOKE: (64, 100), Scale.SMALL: (128, 2000), Scale.FULL: (128, 20_000)}[scale]
    task = photographs.deblurring(side)
    sigma = 3 * photographs.NOISE
    denoiser = learned_proximal_networks(task.training[1], sigma, steps=steps)
    return {"task": task, "denoiser": denoiser, "strength": (photographs.NOISE / sigma) ** 2 / float(task.op.gain)}, []


def _identity(image: Any) -> Any:
    return image


def _measure_photograph(track: Track, task: photographs.Deblurring, denoiser: Any, strength: float) -> Measured:
    images = [plug_and_play(task.op, y, denoiser, strength=strength, steps=50).x for y in track(task.test[0], "images")]
    return photographs.beside_wiener(task, np.stack(images))


PHOTOGRAPH = Claim(
    name="photograph",
    statement="Plug-and-play with the learned denoiser restores blurred, noisy photographs of 128 × 128 pixels better "
    "than the Wiener filter.",
    refuted_by="a lower mean PSNR on twelve pieces that training did not see.",
    kind="comparison",
    source="the experiments on deblurring; here a network of one layer, on pieces of scikit-learn's two photographs",
    tolerance="None: the means are compared. The strength is the ratio of the noise variances, and is not tuned. The "
    "interval is over the test images, for one training run.",
    build=_build_photograph,
    measure=_measure_photograph,
    control={"denoiser": _identity},
    differs="the denoiser returns its input",
    judge=photographs.above_wiener,
    draw=photographs.draw,
    precision=32,
    finding="The gain is in smooth regions, where the Wiener filter leaves noise: up to 10 dB. On the three pieces of "
    "foliage the Wiener filter is 0.1 to 0.2 dB ahead.",
    effects=photographs.gain,
)

CLAIMS = (LAPLACE, SCORED, DEBLURRED, PHOTOGRAPH)
