"""Joint alignment: exact labels from differences that are mostly wrong, near the limit of what any method can do.

After a first run the method got several starts: from a single one, the images of the digit 5 were 0.7 % farther from
their mean than before.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from jaxtyping import Float, Int
from scipy.sparse.linalg import eigsh

from ...problems.digits import IMAGE_SIDE, digits
from ...recovery.synchronization.joint_alignment import joint_alignment
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, difference
from ..seeds import shifted

__all__ = ["CLAIMS"]


def _information_limit(n: int, m: int, fraction: float) -> float:
    """Return the least probability π₀ of a right difference with which the labels can be found: 2 √(log n / (mnp))."""
    return float(2 * np.sqrt(np.log(n) / (m * n * fraction)))


def _draw_pairs(n: int, m: int, fraction: float, right: float, seed: int) -> tuple[Any, Any, Any, Any]:
    """Draw labels, and differences for some pairs, which are right with probability `right` and else uniform."""
    rng = np.random.default_rng(shifted((n, m, round(1000 * fraction), round(1e6 * right), seed)))
    x = rng.integers(m, size=n)
    i, j = np.triu_indices(n, 1)
    known = rng.random(len(i)) < fraction
    i = i[known]
    j = j[known]
    wrong = rng.random(len(i)) >= right
    return x, i, j, np.where(wrong, rng.integers(m, size=len(i)), x[i] - x[j]) % m


def _error_rate(x: Int[np.ndarray, " n"], truth: Int[np.ndarray, " n"], m: int) -> float:
    """Return the fraction of wrong labels, up to a common shift."""
    return 1 - float(np.max(np.bincount((x - truth) % m, minlength=m))) / len(x)


# ---- exact recovery -------------------------------------------------------------------------------

ITEMS = 200
LABELS = 10
# times the limit
LOW = 0.6
MIDDLE = 1.2
HIGH = 1.5


def _build_near_the_limit(seeds: int, times: Sequence[float]) -> Built:
    limit = _information_limit(ITEMS, LABELS, 1)
    drawn = {t: [_draw_pairs(ITEMS, LABELS, 1, t * limit, seed) for seed in range(seeds)] for t in times}
    return {"drawn": drawn}, [Check("largest probability of a right difference", max(times) * limit, "<=", 1.0)]


def _spectral_labels(i: Any, j: Any, y: Any, seed: int) -> Int[np.ndarray, " n"]:
    """Return the labels from one column of the leading part of L, by dense eigenvectors for each frequency."""
    column = np.zeros((ITEMS, LABELS))
    item = np.random.default_rng(shifted(seed)).integers(ITEMS)
    for k in range(1, LABELS // 2 + 1):
        block = np.zeros((ITEMS, ITEMS), complex)
        block[i, j] = np.exp(-2j * np.pi * k * y / LABELS)
        (value,), vectors = eigsh(block + block.conj().T, 1, which="LA", v0=np.ones(ITEMS))
        wave = np.exp(2j * np.pi * k * np.arange(LABELS) / LABELS)
        multiplicity = 1 if 2 * k == LABELS else 2  # frequency m − k is the conjugate
        column += multiplicity * np.real(value * np.outer(vectors[:, 0] * vectors[item, 0].conj(), wave))
    return np.argmax(column, axis=1)


def _measure_recovery(track: Track, drawn: Mapping[float, Any], refined: bool) -> Measured:
    measured: dict[str, Any] = {}
    for times, runs in track(drawn.items(), "levels"):
        row = measured[f"{times}"] = {"start": [], "end": [], "steps": []}
        for seed, (x, i, j, y) in enumerate(runs):
            start = _spectral_labels(i, j, y, seed) if times == MIDDLE or not refined else None
            result = joint_alignment(i, j, y, LABELS, key=shifted(seed)) if refined else None
            row["start"].append(None if start is None else _error_rate(start, x, LABELS))
            row["end"].append(_error_rate(result.x, x, LABELS) if result else row["start"][-1])
            row["steps"].append(int(result.status.step) if result else 0)
    return measured


def _judge_exact(measured: Measured) -> Checks:
    rate = {times: float(np.mean(np.equal(row["end"], 0))) for times, row in measured.items()}
    yield Check("fraction of exact answers at 1.5 times the limit", rate[f"{HIGH}"], ">=", 0.9)
    yield Check("the same at 0.6 times the limit", rate[f"{LOW}"], "<=", 0)


def _judge_refined(measured: Measured) -> Checks:
    middle = measured[f"{MIDDLE}"]
    gain = np.mean(middle["start"]) / max(np.mean(middle["end"]), 1 / (ITEMS * len(middle["end"])))
    yield Check("wrong labels of the spectral start over those of the end, at 1.2 times", float(gain), ">=", 10)


def _draw_exact(measured: Measured, axis: Any) -> None:
    wrong = [np.mean(row["end"]) for row in measured.values()]
    exact = [np.mean(np.equal(row["end"], 0)) for row in measured.values()]
    lines = {"wrong labels": wrong, "exact answers": exact}
    curves(axis, lines, map(float, measured), style="o-", xlabel="right differences over the limit", ylabel="share")


EXACT = Claim(
    name="exact-recovery",
    statement="200 items with 10 labels are aligned exactly if 15 % of the differences are correct and the others are "
    "random: 1.5 times the limit below which no method can.",
    refuted_by="fewer than 9 of 10 exact answers at 1.5 times the limit.",
    kind="exact recovery",
    source="Chen and Candès (2018), Theorem 1 and its experiments",
    tolerance="Regression baselines. The theorem has exact recovery at 1.005 times the limit, for large n.",
    seeds={Scale.SMOKE: 10, Scale.SMALL: 20, Scale.FULL: 200},
    build=lambda scale, seeds: _build_near_the_limit(
        seeds, (LOW, HIGH) if scale is Scale.SMOKE else (LOW, 0.8, 1.0, MIDDLE, HIGH, 2.0)
    ),
    measure=_measure_recovery,
    method={"refined": True},
    control={"refined": False},
    differs="the spectral start alone",
    judge=_judge_exact,
    precision=32,
    draw=_draw_exact,
)


def _effects_of_refined(measured: Measured, seeds: int) -> Effects:
    row = measured[f"{MIDDLE}"]
    yield difference("fraction of wrong labels minus that of the spectral start", row["end"], row["start"], "<")


REFINED = Claim(
    name="refinement",
    statement="At 1.2 times the limit, the power method leaves at most a tenth of the spectral start's wrong labels.",
    refuted_by="more than a tenth of the wrong labels.",
    kind="comparison",
    source="Chen and Candès (2018), the experiments",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 10, Scale.SMALL: 20, Scale.FULL: 200},
    build=lambda scale, seeds: _build_near_the_limit(seeds, (MIDDLE,)),
    measure=_measure_recovery,
    method={"refined": True},
    control={"refined": False},
    differs="the spectral start alone",
    judge=_judge_refined,
    precision=32,
    finding="An eighth is left: the wrong labels fall from 5.1 % to 0.6 %. The search is not to blame for these: in "
    "all 20 runs the answer agrees with at least as many pairs as the true labels do.",
    effects=_effects_of_refined,
)


# ---- the phase diagram ----------------------------------------------------------------------------

TIMES = {Scale.SMOKE: (0.6, 2.0), Scale.SMALL: (0.6, 1.0, 1.25, 1.5, 2.0), Scale.FULL: (0.6, 0.8, 1.0, 1.2, 1.5, 2.0)}


def _build_phases(scale: Scale, seeds: int) -> Built:
    """Choose pairs of a number of labels and a fraction of known pairs."""
    cells = [(10, 0.25)] if scale is Scale.SMOKE else [(4, 1.0), (32, 1.0), (10, 0.25)]
    largest = max(TIMES[scale]) * max(_information_limit(ITEMS, m, fraction) for m, fraction in cells)
    return {"cells": cells, "times": TIMES[scale], "seeds": seeds}, [
        Check("largest probability of a right difference", largest, "<=", 1.0)
    ]


def _measure_phases(
    track: Track, cells: Sequence[tuple[int, float]], times: Sequence[float], seeds: int, counts_missing: bool
) -> Measured:
    """Measure the fraction of exact answers in each cell, at multiples of its limit."""
    rates: dict[str, list[float]] = {}
    for m, fraction in track(cells, "cells"):
        limit = _information_limit(ITEMS, m, fraction if counts_missing else 1)
        name = f"{m} labels, {fraction:.0%} of the pairs"
        for t in times:
            runs = [_draw_pairs(ITEMS, m, fraction, t * limit, seed) for seed in range(seeds)]
            error_rates = [
                _error_rate(joint_alignment(i, j, y, m, starts=1, key=shifted(s)).x, x, m)
                for s, (x, i, j, y) in enumerate(runs)
            ]
            rates.setdefault(name, []).append(float(np.mean(np.equal(error_rates, 0))))
    return {"times": list(times), "rates": rates}


def _judge_phases(measured: Measured) -> Checks:
    for name, rates in measured["rates"].items():
        yield Check(f"{name}: exact answers at 0.6 times the limit", rates[0], "<=", 0)
        yield Check(f"{name}: exact answers at twice the limit", rates[-1], ">=", 0.9)


PHASES = Claim(
    name="information-limit",
    statement="How many correct differences are needed follows the limit 2 √(log n / (mnp)), whatever the number m of "
    "labels and the fraction p of known pairs: the method fails at 0.6 times the limit and succeeds at twice the "
    "limit.",
    refuted_by="an exact answer at 0.6 times the limit, or fewer than 9 of 10 at twice the limit, for any m and p.",
    kind="exact recovery",
    source="Chen and Candès (2018), Theorems 1 and 2, and the figure of success rates",
    tolerance="Regression baselines. One initialization, as in the paper.",
    seeds={Scale.SMOKE: 10, Scale.SMALL: 10, Scale.FULL: 100},
    build=_build_phases,
    measure=_measure_phases,
    method={"counts_missing": True},
    control={"counts_missing": False},
    differs="the limit of p = 1 for all",
    judge=_judge_phases,
    precision=32,
    draw=lambda measured, axis: curves(
        axis,
        measured["rates"],
        measured["times"],
        style="o-",
        xlabel="right differences over the limit",
        ylabel="share of exact answers",
    ),
)


# ---- shifted digits -------------------------------------------------------------------------------


def _build_digits(scale: Scale, seeds: int) -> Built:
    """Take 100 images of each digit, and roll their columns by random shifts."""
    pixels, labels = digits()
    images = {}
    for digit in (3, 4) if scale is Scale.SMOKE else range(10):  # for some others the control does as well
        straight = pixels[labels == digit][:100].reshape(-1, IMAGE_SIDE, IMAGE_SIDE)
        shifts = np.random.default_rng(shifted(digit)).integers(IMAGE_SIDE, size=100)
        images[f"{digit}"] = straight, _roll_columns(straight, shifts), shifts
    return {"images": images}, [Check("images of each digit", min(len(s) for s, _, _ in images.values()), ">=", 100)]


def _roll_columns(images: Float[np.ndarray, "n 8 8"], shifts: Int[np.ndarray, " n"]) -> Float[np.ndarray, "n 8 8"]:
    return np.stack([np.roll(image, shift, axis=1) for image, shift in zip(images, shifts, strict=True)])


def _align_to_mean(images: Any, x: Int[np.ndarray, " n"], mean: Any) -> Float[np.ndarray, "n 8 8"]:
    """Roll the images back by x, and by the undetermined common shift that brings them nearest to `mean`."""
    choices = [_roll_columns(images, shift - x) for shift in range(IMAGE_SIDE)]
    return min(choices, key=lambda turned: float(np.sum((turned.mean(axis=0) - mean) ** 2)))


def _variance(images: Float[np.ndarray, "n 8 8"]) -> float:
    """Return the mean squared distance from the mean image."""
    return float(np.mean(np.sum((images - images.mean(axis=0)) ** 2, axis=(1, 2))))


def _measure_digits(track: Track, images: Mapping[str, Any], all_pairs: bool) -> Measured:
    measured: dict[str, Any] = {}
    for digit, (straight, turned, shifts) in track(images.items(), "digits"):
        i, j = np.triu_indices(len(turned), 1)
        if not all_pairs:
            i, j = i[i == 0], j[i == 0]
        waves = np.fft.fft(turned, axis=2)
        scores = np.fft.ifft(np.sum(waves[i] * waves[j].conj(), axis=1), axis=1).real  # cross-correlations  # pyright: ignore[reportAttributeAccessIssue]
        result = joint_alignment(i, j, scores, key=shifted(0))
        aligned = _align_to_mean(turned, result.x, straight.mean(axis=0))
        measured[digit] = {
            "spread over that before": _variance(aligned) / _variance(straight),
            "shifted": _variance(turned) / _variance(straight),
            "other shifts than the planted": _error_rate(result.x, shifts, IMAGE_SIDE),
            "means": [image.mean(axis=0).tolist() for image in (straight, turned, aligned)],
        }
    return measured


def _draw_digits(measured: Measured, *axes: Any) -> None:
    titles = ("before", "shifted", "aligned")
    for index, (axis, title) in enumerate(zip(axes, titles, strict=True)):
        means = [np.pad(np.asarray(row["means"][index]), 1) for row in measured.values()]
        half = -(-len(means) // 2)
        rows = [np.hstack(means[:half]), np.hstack(means[-half:])]
        axis.imshow(np.vstack(rows), cmap="gray_r")
        axis.set(title=title, xticks=[], yticks=[])


DIGITS = Claim(
    name="shifted-digits",
    statement="Images of a digit by 100 people, each turned around by an unknown number of columns, line up at least "
    "as well as they did before, from the cross-correlations of all pairs.",
    refuted_by="a digit whose aligned images are farther from their mean than the images before they were shifted.",
    kind="comparison",
    source="Chen and Candès (2018), the experiments on shapes; the data set is ours",
    tolerance="1: the shifts before are one of the possible answers, so that the best one is no worse.",
    build=_build_digits,
    measure=_measure_digits,
    method={"all_pairs": True},
    control={"all_pairs": False},
    differs="only the pairs with the first image",
    judge=lambda measured: [
        Check(
            "squared distance from the mean, over that before, largest",
            max(row["spread over that before"] for row in measured.values()),
            "<=",
            1.0,
        )
    ],
    draw=_draw_digits,
    panels=3,
)

CLAIMS = (EXACT, REFINED, PHASES, DIGITS)
