"""Critics made for the generator need few samples and still follow W₂ or KL; repeated samples count a generator."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from scipy.stats import spearmanr

from ...inference.birthday import birthday_support, diversity
from ...inference.gan_generalization import (
    critic_distance,
    empirical_wasserstein,
    gaussian_critic_distance,
)
from ...inference.restricted_critics import invertible_generator
from ...problems.digits import digits
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves

__all__ = ["CLAIMS"]

ROWS = 400
RADIUS = 3.0
KNOWN = (50, 200, 800)
UNIFORM = (365, 2000, 10_000)


def _build_equal(scale: Scale, seeds: int) -> Built:
    """Draw pairs of samples with twice the rows, since the critic is trained on half of them."""
    rng = np.random.default_rng(0)
    dimensions = (50,) if scale is Scale.SMOKE else (2, 10, 50)
    return {"samples": [rng.normal(size=(2, 2 * ROWS, d)) for d in dimensions]}, []


def _measure_equal(track: Track, samples: Any, is_restricted: bool) -> Measured:
    w1 = [empirical_wasserstein(*pair[:, :ROWS]) for pair in samples]
    distances = [critic_distance(*pair).training for pair in track(samples, "dimensions")] if is_restricted else w1
    return {"dimensions": [pair.shape[-1] for pair in samples], "w1": w1, "critic": distances}


def _judge_equal(measured: Measured) -> Checks:
    yield Check("W₁ over the critic's distance, in 50 dimensions", measured["w1"][-1] / measured["critic"][-1], ">=", 8)
    yield Check("the critic's distance", measured["critic"][-1], "<=", 0.8)


def _draw_equal(measured: Measured, axes: Any) -> None:
    lines = {"W₁": measured["w1"], "one ReLU": measured["critic"]}
    curves(axes, lines, measured["dimensions"], style="o-", xlabel="dimension", ylabel="distance of equal laws")


EQUAL = Claim(
    name="wasserstein-misleads",
    statement="Two samples of 400 from one normal distribution in 50 dimensions are far apart in W₁, and near for one "
    "ReLU.",
    refuted_by="a critic's distance, on the rows that it was trained on, above 0.8 or above an eighth of W₁.",
    kind="comparison",
    source="the introduction, and the theorem on Gaussians",
    tolerance="Regression baselines.",
    build=_build_equal,
    measure=_measure_equal,
    method={"is_restricted": True},
    control={"is_restricted": False},
    differs="all 1-Lipschitz functions as critics",
    judge=_judge_equal,
    draw=_draw_equal,
)


def _build_gaussians(scale: Scale, seeds: int) -> Built:
    """Draw 25 pairs of Gaussians in 3 dimensions, whose means range from equal to far apart."""
    rng = np.random.default_rng(0)
    means = rng.uniform(-1.5, 1.5, (25, 2, 3)) * np.linspace(0, 1, 25)[:, None, None]
    factors = rng.normal(size=(25, 2, 3, 3)) / np.sqrt(3)
    covariances = factors @ factors.mT + 0.3 * np.eye(3)
    longest = float(np.linalg.norm(means, axis=-1).max())
    return {"means": means, "covariances": covariances}, [Check("length of the means", longest, "<=", RADIUS)]


def _measure_gaussians(track: Track, means: Any, covariances: Any, is_linear: bool) -> Measured:
    critic = shift = np.linalg.norm(means[:, 0] - means[:, 1], axis=1)
    shared = np.sqrt(np.linalg.eigvals(covariances[:, 0] @ covariances[:, 1]).real).sum(axis=1)  # pyright: ignore[reportAttributeAccessIssue]
    w2 = np.sqrt(shift**2 + np.einsum("pkii->p", covariances) - 2 * shared)
    if not is_linear:
        critic = np.array(
            [gaussian_critic_distance(means[i], covariances[i], RADIUS) for i in track(range(25), "laws")]
        )
    return {"w2": w2.tolist(), "critic": critic.tolist()}


def _judge_gaussians(measured: Measured) -> Checks:
    ratios = np.divide(measured["critic"], measured["w2"])
    yield Check("correlation with W₂", float(np.corrcoef(measured["critic"], measured["w2"])[0, 1]), ">=", 0.85)
    yield Check("least W_F / W₂", float(ratios.min()), ">=", 0.2)
    yield Check("largest W_F / W₂", float(ratios.max()), "<=", 1.0)


def _draw_gaussians(measured: Measured, axes: Any) -> None:
    axes.scatter(measured["w2"], measured["critic"])
    axes.axline((0, 0), slope=1, color="gray")
    axes.set(xlabel="W₂", ylabel="distance for one ReLU")


GAUSSIANS = Claim(
    name="one-relu-for-gaussians",
    statement="Between normal distributions the distance for one ReLU is within a constant factor of Wasserstein's.",
    refuted_by="a correlation with W₂ below 0.85 over 25 pairs, or a ratio outside 0.2 to 1.",
    kind="bound",
    source="the theorem on Gaussians",
    tolerance="Regression baselines. W_F ≤ W₁ ≤ W₂ is exact.",
    build=_build_gaussians,
    measure=_measure_gaussians,
    method={"is_linear": False},
    control={"is_linear": True},
    differs="the critic without its ReLU",
    judge=_judge_gaussians,
    draw=_draw_gaussians,
)


def _build_networks(scale: Scale, seeds: int) -> Built:
    """Build in each dimension a network of two orthogonal layers, and ten copies with ever more perturbed weights."""
    rng = np.random.default_rng(0)
    families = []
    norms = []
    for d in {Scale.SMOKE: (2,), Scale.SMALL: (2, 4), Scale.FULL: (2, 3, 4)}[scale]:
        weights = np.linalg.qr(rng.normal(size=(2, d, d)))[0]
        biases = 0.3 * rng.normal(size=(2, d))
        copies = [weights + size * rng.normal(size=weights.shape) / np.sqrt(d) for size in np.linspace(0.03, 0.3, 10)]
        generators = [invertible_generator(w.astype(np.float32), biases.astype(np.float32)) for w in (weights, *copies)]
        families.append([(net, np.asarray(net(rng.normal(size=(20_000, d)).astype(np.float32)))) for net in generators])
        norms.append(np.linalg.norm(np.linalg.inv(copies), 2, axis=(-2, -1)).max())
    return {"families": families}, [Check("norm of the inverse weights", float(max(norms)), "<=", 3.0)]


def _measure_networks(track: Track, families: Any, is_mixed: bool) -> Measured:
    divergences = []
    distances = []
    rng = np.random.default_rng(1)
    for (p, x), *copies in families:
        for q, y in track(copies, "copies"):
            on_x, on_y = (np.mean(p.log_density(a) - q.log_density(a)) for a in (x, y))
            divergences.append(float(on_x - on_y))
            first, second = np.split(rng.permutation(np.concatenate([y, x])), 2) if is_mixed else (y, x)
            distances.append(critic_distance(first, second, "invertible", starts=2, steps=200).value)
    return {"kl": np.reshape(divergences, (-1, 10)).tolist(), "critic": np.reshape(distances, (-1, 10)).tolist()}


def _judge_networks(measured: Measured) -> Checks:
    ranks: Any = [spearmanr(*pair)[0] for pair in zip(measured["kl"], measured["critic"], strict=True)]
    yield Check("least rank correlation with the symmetric KL", float(min(ranks)), ">=", 0.7)


def _draw_networks(measured: Measured, axes: Any) -> None:
    for pair in zip(measured["kl"], measured["critic"], strict=True):
        axes.scatter(*pair)
    axes.set(xscale="log", xlabel="symmetric KL", ylabel="held-out distance", title="a color for each dimension")


NETWORKS = Claim(
    name="invertible-networks",
    statement="A fresh critic made of two log-densities ranks perturbed invertible networks as the symmetric KL does.",
    refuted_by="a rank correlation below 0.7 over ten copies, in any dimension.",
    kind="invariance",
    source="the experiment with perturbed generators",
    tolerance="Ten ranks reach 0.7 by chance with a probability of 1.5%.",
    build=_build_networks,
    measure=_measure_networks,
    method={"is_mixed": False},
    control={"is_mixed": True},
    differs="the rows of both samples are shuffled at random",
    judge=_judge_networks,
    draw=_draw_networks,
    precision=32,
)


def _build_counts(scale: Scale, seeds: int) -> Built:
    pixels = np.random.default_rng(0).permutation(digits()[0])
    different = len(np.unique(pixels[:800], axis=0))
    return {"known": pixels[:800], "real": pixels[800:], "seeds": seeds}, [Check("digits", different, ">=", 800)]


@functools.cache
def _count_uniform(n: int) -> float:
    """Run the paper's test on 400 batches of numbers below n, of the size at which half have a duplicate."""
    size = round(np.sqrt(2 * np.log(2) * n) + 0.5)
    batches = np.random.default_rng(0).integers(n, size=(400, size))
    return birthday_support(sum(len(set(row)) < size for row in batches), 400, size).count or 0.0


def _measure_counts(track: Track, known: Any, real: Any, seeds: int, noise: float) -> Measured:
    counts = []
    for seed in track(range(seeds), "seeds"):
        rng = np.random.default_rng(seed)
        estimates = [diversity(rng.normal(known[rng.integers(n, size=1000)], noise), real) for n in KNOWN]
        counts.append([estimate.count or estimate.at_least for estimate in estimates])
    return {"digits": counts, "uniform": [_count_uniform(n) for n in UNIFORM]}


def _judge_counts(measured: Measured) -> Checks:
    for name, truth in {"digits": KNOWN, "uniform": UNIFORM}.items():
        yield Check(
            f"largest relative error, {name}", float(np.max(abs(np.divide(measured[name], truth) - 1))), "<=", 0.2
        )


def _draw_counts(measured: Measured, axes: Any) -> None:
    lines = {"truth": KNOWN, "counted": measured["digits"]}
    curves(axes, lines, KNOWN, style="o-", xscale="log", yscale="log", xlabel="digits that the generator knows")


COUNTS = Claim(
    name="birthday-test",
    statement="Near-duplicates count generators that know 50, 200 and 800 digits and add noise of 0.02, and uniform "
    "distributions on 365 to 10,000 values.",
    refuted_by="a count that is off by more than 20%.",
    kind="bound",
    source="Arora, Risteski and Zhang 2018, the birthday test",
    tolerance="400 batches give a standard error of 7%, so 20% is nearly three.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 10, Scale.FULL: 100},
    build=_build_counts,
    measure=_measure_counts,
    method={"noise": 0.02},
    control={"noise": 0.1},
    differs="noise of 0.1, with which copies are farther apart than the closest real digits",
    judge=_judge_counts,
    draw=_draw_counts,
)

CLAIMS = (EQUAL, GAUSSIANS, NETWORKS, COUNTS)
