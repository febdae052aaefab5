"""CO2 on handwritten digits: what the delay costs, and when the penalty helps. A benchmark has the clock.

The first run had
pixels from 0 to 1, and CO2 was unstable there. After that look the pixels were centered; `raw-pixels` keeps the first
experiment.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

from ...core import loop
from ...distributed.co2 import co2
from ...distributed.sharded import Sharded
from ..claim import Built, Check, Claim, Measured, Scale, Track
from ..drawing import curves
from .digits import digits, network

__all__ = ["CLAIMS"]


def _digits(scale: Scale, seeds: int, is_centered: bool = True) -> Built:
    raw = digits(8, 8)
    pixels, labels = raw.data
    return {"problem": Sharded(raw.loss, (pixels - is_centered * pixels.mean((0, 1)), labels), 8), "seeds": seeds}, []


def _losses(track: Track, problem: Sharded, seeds: int, beside: dict[str, Any], **options: Any) -> Measured:
    """The losses along 600 local steps, for each seed: of CO2, and of the methods that differ from it as said."""
    found: dict[str, Any] = {}
    for name, changes in track({"CO2": {}, **beside}.items(), "methods"):
        solver = co2(**{**options, **changes})
        how = dict[str, Any](steps=600 // solver.local_steps, every=20 // solver.local_steps)
        found[name] = [
            loop.run(problem, network(seed), solver, key=seed, **how).history["value"].tolist() for seed in range(seeds)
        ]
    return found


def _over(measured: Measured, other: str, most: float) -> Check:
    ratio = max(ours[-1] / theirs[-1] for ours, theirs in zip(measured["CO2"], measured[other], strict=True))
    return Check(f"largest final loss over that of {other}", ratio, "<=", most)


def _draw(measured: Measured, axis: Any) -> None:
    curves(axis, measured, every=20, xlabel="local steps", ylabel="training loss", yscale="log")
    axis.legend(frameon=False, fontsize="x-small", loc="lower left")


_on_digits = functools.partial(
    Claim,
    kind="comparison",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 20},
    precision=32,
    build=_digits,
    measure=_losses,
    draw=_draw,
)

DELAY = _on_digits(
    name="delay",
    statement="Although its mean comes a round late, CO2 without a penalty ends at the loss of SlowMo, which waits for "
    "the mean, and no higher than SGD that exchanges at every step.",
    refuted_by="a final loss more than 10 % above either.",
    source="the tables of results, here on scikit-learn's digits: a network 64–32–10, 8 workers, 10 local steps",
    tolerance="Regression baselines. SGD has the same step size and no momentum. The pixels were centered after a "
    "first run, here and for the penalty: see `raw-pixels`.",
    method={
        "step_size": 0.2,
        "penalty": None,
        "beside": {
            "SlowMo": {"overlap": False, "momentum": 0.3},
            "local SGD": {"overlap": False, "momentum": 0},
            "SGD": {"overlap": False, "momentum": 0, "local_steps": 1},
        },
    },
    control={"momentum": 0},
    differs="CO2 has no outer momentum",
    judge=lambda measured: [_over(measured, "SlowMo", 1.1), _over(measured, "SGD", 1.1)],
)

STEADIES = _on_digits(
    name="penalty-steadies",
    statement="At a step size at which the delay makes training unstable, the penalty makes it stable.",
    refuted_by="a final loss above 0.02 with the penalty, or none above 0.1 without.",
    source="the ablation of the staleness gap penalty, here with γ = 1.6 and β = 0.5",
    tolerance="Regression baselines.",
    method={
        "step_size": 1.6,
        "momentum": 0.5,
        "beside": {
            "no penalty": {"penalty": None},
            "penalty by coordinates": {"penalty": "coordinates"},
            "constant penalty 2": {"penalty": 2.0},
            "clip 0.3 alone": {"penalty": None, "clip": 0.3},
        },
    },
    control={"penalty": None},
    differs="no penalty",
    judge=lambda measured: [
        Check("largest final loss", max(curve[-1] for curve in measured["CO2"]), "<=", 0.02),
        Check("the same without the penalty", max(curve[-1] for curve in measured["no penalty"]), ">=", 0.1),
    ],
)

HELPS = _on_digits(
    name="penalty-helps",
    statement="The penalty also lowers the final loss of a run that is stable without it.",
    refuted_by="a higher loss with the penalty.",
    source="the ablation of the staleness gap penalty, here with γ = 0.2 and β = 0.3",
    tolerance="1: any gain counts.",
    method={"step_size": 0.2, "beside": {"no penalty": {"penalty": None}}},
    control={"penalty": 4.0},
    differs="a constant penalty of 4",
    judge=lambda measured: [_over(measured, "no penalty", 1)],
    finding="The final loss is up to 1.42 times as high. In a steady run the gap equals its running mean, so the "
    "penalty is about 2 and halves the outer step.",
)

RAW = dataclasses.replace(
    DELAY,
    name="raw-pixels",
    statement="The delay costs as little where the pixels are not centered.",
    tolerance="1.1, as before.",
    build=functools.partial(_digits, is_centered=False),
    finding="Without a penalty CO2 ends at up to 10 times the loss of SlowMo. Pixels that are not centered make some "
    "directions so steep that ten local steps go nearly all the way, and then a late mean with momentum overshoots. In "
    "the first run the penalty more than halved the loss on these pixels, and at γ = 1.6 it left a loss of 0.46.",
)

CLAIMS = (DELAY, RAW, STEADIES, HELPS)
