"""When curricula help in a federation."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from ...federated.fed_curricula import fed_curricula
from ...federated.local import fed_avg
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from .handwriting import accuracies, divided, network

__all__ = ["CLAIMS"]

CLIENTS, ROUNDS = 20, 60
# The concentration of the split, the number of clients with wrong labels, and the share of these.
SETTINGS = {"unlike": (0.05, 0, 0), "alike": (0.5, 0, 0), "wrong labels": (0.05, 20, 0.2), "bad clients": (0.3, 8, 0.8)}


def _clients(setting: str, seed: int) -> list[Any]:
    (concentration, spoiled, share), draw = SETTINGS[setting], np.random.default_rng(seed)
    return [
        (pixels, np.where(draw.random(len(y)) < share * (i < spoiled), draw.integers(0, 10, len(y), np.int32), y))
        for i, (pixels, y) in enumerate(divided(CLIENTS, concentration, seed))
    ]


@functools.cache  # claims and controls share runs
def _curve(setting: str, seeds: int, order: str, client_order: str = "vanilla") -> list[float]:
    """The accuracy after each round, as a mean over the seeds."""
    base = fed_avg(0.1, local_steps=20, sampled=5)
    method = fed_curricula(base, order=order, client_order=client_order, rounds=ROUNDS)
    runs = [accuracies(method, network(seed, 64), _clients(setting, seed), 16, ROUNDS, seed) for seed in range(seeds)]
    return np.mean(runs, axis=0).round(4).tolist()


def _gain(measured: Measured, first: str, second: str) -> float:
    """In the last quarter of the rounds."""
    return float(np.mean(np.subtract(measured[first], measured[second])[-ROUNDS // 4 :]))


def _seeds(scale: Scale, seeds: int) -> Built:
    share = np.median([np.bincount(labels).max() / len(labels) for _, labels in _clients("unlike", 0)])
    return {"seeds": seeds}, [
        Check("median fraction of an unlike client's most frequent class", float(share), ">=", 0.5)
    ]


_claim = functools.partial(
    Claim,
    kind="comparison",
    source="the experiments, as recalled; here a network 784–64–10, 20 clients, 5 in a round, linear pacing",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    precision=32,
    build=_seeds,
    method={"order": "curriculum"},
    control={"order": "anti"},
    differs="the hard ones come first",
    draw=lambda measured, axis: curves(axis, measured, xlabel="round", ylabel="test accuracy"),
)

WRONG_LABELS = _claim(
    name="wrong-labels",
    statement="Where a fifth of the labels is random, easy examples first is more accurate than plain training.",
    refuted_by="a gain below 1.5 points in the last quarter of the rounds.",
    tolerance="Regression baselines.",
    measure=lambda track, seeds, order: {
        "ordered": _curve("wrong labels", seeds, order),
        "plain": _curve("wrong labels", seeds, "vanilla"),
    },
    judge=lambda measured: [Check("gain over plain training", _gain(measured, "ordered", "plain"), ">=", 0.015)],
)


def _on_clean_data(track: Track, seeds: int, order: str) -> Measured:
    orders = {"ordered": order, "plain": "vanilla"}
    found = {f"{split}, {name}": _curve(split, seeds, orders[name]) for split in ("unlike", "alike") for name in orders}
    return {**found, "unlike, hard first": _curve("unlike", seeds, "anti")}


def _matters_more(measured: Measured) -> Checks:
    unlike, alike = (_gain(measured, f"{split}, ordered", f"{split}, plain") for split in ("unlike", "alike"))
    yield Check("gain over hard first", _gain(measured, "unlike, ordered", "unlike, hard first"), ">=", 0.03)
    yield Check("gain over plain training for unlike clients, less that for alike ones", unlike - alike, ">=", 0.01)


UNLIKE_CLIENTS = _claim(
    name="unlike-clients",
    statement="On clean data of unlike clients easy first beats hard first, and compares better with plain training "
    "than for clients who are alike. That it beats plain training is not claimed.",
    refuted_by="less than 3 points over hard first, or less than 1 point between the two splits.",
    tolerance="Regression baselines.",
    measure=_on_clean_data,
    judge=_matters_more,
    finding="On clean digits the order hardly matters, and plain training is best. Unlike clients reach 80.6% with "
    "easy examples first, 80.5% with hard ones first and 81.6% without an order; alike ones 88.1% with easy examples "
    "first and 89.5% without an order.",
)

ORDER_OF_CLIENTS = _claim(
    name="order-of-clients",
    statement="Where 8 of 20 clients have mostly random labels, easy clients first beats hard clients first.",
    refuted_by="a gain below 1 point in the last quarter of the rounds.",
    tolerance="Regression baselines.",
    measure=lambda track, seeds, order: {
        "ordered": _curve("bad clients", seeds, "vanilla", order),
        "hard first": _curve("bad clients", seeds, "vanilla", "anti"),
    },
    judge=lambda measured: [Check("gain over hard first", _gain(measured, "ordered", "hard first"), ">=", 0.01)],
)

CLAIMS = (WRONG_LABELS, UNLIKE_CLIENTS, ORDER_OF_CLIENTS)
