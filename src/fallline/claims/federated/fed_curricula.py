"""When curricula help in a federation."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from ...federated.fed_curricula import fed_curricula
from ...federated.local import fed_avg
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..convolutional import Convolutional
from ..drawing import curves
from ..effects import Effects, difference
from .handwriting import accuracies, divided, network, testing

__all__ = ["CLAIMS"]

CLIENTS = 20
ROUNDS = 60
DEEP_ROUNDS = 12
# The concentration of the split, the number of clients with wrong labels, and the share of these.
SETTINGS = {"unlike": (0.05, 0, 0), "alike": (0.5, 0, 0), "wrong labels": (0.05, 20, 0.2), "bad clients": (0.3, 8, 0.8)}


def _clients(setting: str, seed: int) -> list[Any]:
    (concentration, num_spoiled, fraction) = SETTINGS[setting]
    rng = np.random.default_rng(seed)
    return [
        (pixels, np.where(rng.random(len(y)) < fraction * (i < num_spoiled), rng.integers(0, 10, len(y), np.int32), y))
        for i, (pixels, y) in enumerate(divided(CLIENTS, concentration, seed))
    ]


def _downsample(pixels: Any, labels: Any) -> tuple[Any, Any]:
    """Return the digits at 14 × 14 pixels."""
    return pixels.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4)).reshape(-1, 196), labels


@functools.cache  # claims and controls share runs
def _accuracies(
    setting: str, seeds: int, order: str, client_order: str = "vanilla", *, deep: bool = False
) -> list[Any]:
    """Return each seed's accuracy after each round. `deep` takes a convolutional network and about ten local epochs."""
    rounds = DEEP_ROUNDS if deep else ROUNDS
    base = fed_avg(0.1, local_steps=125 if deep else 20, sampled=5)
    method = fed_curricula(
        base, order=order, client_order=client_order, rounds=None if client_order == "vanilla" else rounds, initial=0.2
    )

    def run(seed: int) -> list[float]:
        clients = _clients(setting, seed)
        if not deep:
            return accuracies(method, network(seed, 64), clients, 16, rounds, seed)
        start: Any = Convolutional(np.random.default_rng(seed), 14, (6, 12))
        return accuracies(
            method, start, [_downsample(*data) for data in clients], 16, rounds, seed, _downsample(*testing())
        )

    return [run(seed) for seed in range(seeds)]


def _late_gains(measured: Measured, first: str, second: str) -> Any:
    """Return each seed's mean gain in accuracy in the last quarter of the rounds."""
    gains = np.subtract(measured[first], measured[second])
    return gains[:, -(gains.shape[1] // 4) :].mean(axis=1)


def _mean_gain(measured: Measured, first: str, second: str) -> float:
    return float(np.mean(_late_gains(measured, first, second)))


def _effects_over(other: str, measured: Measured, seeds: int) -> Effects:
    yield difference(f"gain over {other}", _late_gains(measured, "ordered", other), 0.0, ">")


def _draw(measured: Measured, axis: Any) -> None:
    means = {name: np.mean(runs, axis=0) for name, runs in measured.items()}
    curves(axis, means, xlabel="round", ylabel="test accuracy")


def _build_seeds(scale: Scale, seeds: int) -> Built:
    fraction = np.median([np.bincount(labels).max() / len(labels) for _, labels in _clients("unlike", 0)])
    return {"seeds": seeds}, [
        Check("median fraction of an unlike client's most frequent class", float(fraction), ">=", 0.5)
    ]


_claim = functools.partial(
    Claim,
    kind="comparison",
    source="the experiments, as recalled; here a network 784–64–10, 20 clients, 5 in a round, linear pacing",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    precision=32,
    build=_build_seeds,
    method={"order": "curriculum"},
    control={"order": "anti"},
    differs="the hard ones come first",
    draw=_draw,
)

WRONG_LABELS = _claim(
    name="wrong-labels",
    statement="Where a fifth of the labels is random, easy examples first is more accurate than plain training.",
    refuted_by="a gain below 1.5 points in the last quarter of the rounds.",
    tolerance="Regression baselines.",
    measure=lambda track, seeds, order: {
        "ordered": _accuracies("wrong labels", seeds, order),
        "plain": _accuracies("wrong labels", seeds, "vanilla"),
    },
    judge=lambda measured: [Check("gain over plain training", _mean_gain(measured, "ordered", "plain"), ">=", 0.015)],
    effects=functools.partial(_effects_over, "plain"),
)


def _measure_unlike_clients(track: Track, seeds: int, order: str) -> Measured:
    orders = {"ordered": order, "plain": "vanilla"}
    measured = {
        f"{split}, {name}": _accuracies(split, seeds, orders[name]) for split in ("unlike", "alike") for name in orders
    }
    return {**measured, "unlike, hard first": _accuracies("unlike", seeds, "anti")}


def _judge_unlike_clients(measured: Measured) -> Checks:
    unlike, alike = (_mean_gain(measured, f"{split}, ordered", f"{split}, plain") for split in ("unlike", "alike"))
    yield Check("gain over hard first", _mean_gain(measured, "unlike, ordered", "unlike, hard first"), ">=", 0.03)
    yield Check("gain over plain training for unlike clients, less that for alike ones", unlike - alike, ">=", 0.01)


def _effects_of_unlike_clients(measured: Measured, seeds: int) -> Effects:
    unlike, alike = (_late_gains(measured, f"{split}, ordered", f"{split}, plain") for split in ("unlike", "alike"))
    yield difference("gain over hard first", _late_gains(measured, "unlike, ordered", "unlike, hard first"), 0.0, ">")
    yield difference("gain over plain training for unlike clients, less that for alike ones", unlike, alike, ">")


UNLIKE_CLIENTS = _claim(
    name="unlike-clients",
    statement="On clean data of unlike clients easy first beats hard first, and compares better with plain training "
    "than for clients who are alike. That it beats plain training is not claimed.",
    refuted_by="less than 3 points over hard first, or less than 1 point between the two splits.",
    tolerance="Regression baselines.",
    measure=_measure_unlike_clients,
    judge=_judge_unlike_clients,
    effects=_effects_of_unlike_clients,
    finding="On clean digits plain training is best. Easy examples first is about one point behind it, for unlike "
    "and for alike clients, and level with hard ones first. The same code gains about four points where labels are "
    "wrong, so the likely cause is that MNIST has few hard examples.",
)

ORDER_OF_CLIENTS = _claim(
    name="order-of-clients",
    statement="Where 8 of 20 clients have mostly random labels, easy clients first beats hard clients first.",
    refuted_by="a gain below 1 point in the last quarter of the rounds.",
    tolerance="Regression baselines.",
    measure=lambda track, seeds, order: {
        "ordered": _accuracies("bad clients", seeds, "vanilla", order),
        "hard first": _accuracies("bad clients", seeds, "vanilla", "anti"),
    },
    judge=lambda measured: [Check("gain over hard first", _mean_gain(measured, "ordered", "hard first"), ">=", 0.01)],
    effects=functools.partial(_effects_over, "hard first"),
)

CONVOLUTIONAL = _claim(
    name="convolutional",
    statement="With a convolutional network and ten local epochs, as in the paper, easy examples first is more "
    "accurate than plain training on clean data of unlike clients.",
    refuted_by="a gain below 1 point in the last quarter of the rounds.",
    source="the experiments; here two convolutions on digits of 14 × 14 pixels, 20 clients, 5 in a round, 12 rounds",
    tolerance="1 point is ten test images. This experiment was added after `unlike-clients` had failed.",
    measure=lambda track, seeds, order: {
        "ordered": _accuracies("unlike", seeds, order, deep=True),
        "plain": _accuracies("unlike", seeds, "vanilla", deep=True),
    },
    control={"order": "vanilla"},
    differs="no order",
    judge=lambda measured: [Check("gain over plain training", _mean_gain(measured, "ordered", "plain"), ">=", 0.01)],
    effects=functools.partial(_effects_over, "plain"),
    finding="The gain is {100 * effects/0/value:.1f} points, with an interval from "
    "{100 * effects/0/interval/0:.1f} to {100 * effects/0/interval/1:.1f}: after twelve rounds the accuracy varies too "
    "much between seeds to decide.",
)

CLAIMS = (WRONG_LABELS, UNLIKE_CLIENTS, ORDER_OF_CLIENTS, CONVOLUTIONAL)
