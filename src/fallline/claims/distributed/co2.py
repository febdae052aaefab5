"""CO2 on small images: what the delay costs, and when the penalty helps. A benchmark has the clock.

All claims but `raw-pixels` center the pixels: without its penalty CO2 is unstable on pixels from 0 to 1. All run
the paper's method, without our `lookahead`.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from ...core.running import loop
from ...distributed.cluster.sharded import Sharded, shard
from ...distributed.co2 import CO2, co2
from .._mnist import LabeledRows, load_mnist_rows
from ..claim import Built, Check, Claim, Measured, Scale, Track, on_average
from ..drawing import curves
from ..effects import Effects, difference, ratio
from ..federated import handwriting
from ..seeds import shifted
from ..tuning import tuned
from .accuracy import centered_split
from .digits import digits, network

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["CLAIMS"]


def _build_digits(scale: Scale, seeds: int, is_centered: bool = True) -> Built:
    raw = digits(8, 8)
    pixels, labels = raw.data
    return {"problem": Sharded(raw.loss, (pixels - is_centered * pixels.mean((0, 1)), labels), 8), "seeds": seeds}, []


def _make_solver(overlap: bool = True, **options: Any) -> CO2:
    """Make the paper's CO2, or without `overlap` one of its baselines."""
    return co2(**options, paper=True) if overlap else co2(**options, overlap=False, lookahead=False)


def _measure_losses(track: Track, problem: Sharded, seeds: int, variants: dict[str, Any], **options: Any) -> Measured:
    """Measure each seed's losses along 600 local steps, for CO2 and for its `variants`."""
    measured: dict[str, Any] = {}
    for name, changes in track({"CO2": {}, **variants}.items(), "methods"):
        solver = _make_solver(**{**options, **changes})
        settings = dict[str, Any](steps=600 // solver.local_steps, every=20 // solver.local_steps)
        measured[name] = [
            loop.run(problem, network(seed), solver, key=seed, **settings).history["value"].tolist()
            for seed in map(shifted, range(seeds))
        ]
    return measured


def _check_loss_ratio(measured: Measured, other: str, limit: float) -> Check:
    ratio = max(ours[-1] / baseline[-1] for ours, baseline in zip(measured["CO2"], measured[other], strict=True))
    return Check(f"largest final loss over that of {other}", ratio, "<=", limit)


def _draw(measured: Measured, axis: Axes) -> None:
    curves(axis, measured, every=20, xlabel="local steps", ylabel="training loss", yscale="log")
    axis.legend(frameon=False, fontsize="x-small", loc="lower left")


_claim_on_digits = functools.partial(
    Claim,
    kind="comparison",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 20},
    precision=32,
    build=_build_digits,
    measure=_measure_losses,
    draw=_draw,
)

DELAY = _claim_on_digits(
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
        "variants": {
            "SlowMo": {"overlap": False, "momentum": 0.3},
            "local SGD": {"overlap": False, "momentum": 0},
            "SGD": {"overlap": False, "momentum": 0, "local_steps": 1},
        },
    },
    control={"momentum": 0},
    differs="CO2 has no outer momentum",
    judge=lambda measured: [_check_loss_ratio(measured, "SlowMo", 1.1), _check_loss_ratio(measured, "SGD", 1.1)],
)

STEADIES = _claim_on_digits(
    name="penalty-steadies",
    statement="At a step size at which the delay makes training unstable, the penalty makes it stable.",
    refuted_by="a final loss above 0.02 with the penalty, or none above 0.1 without.",
    source="the ablation of the staleness gap penalty, here with γ = 1.6 and β = 0.5",
    tolerance="Regression baselines.",
    method={
        "step_size": 1.6,
        "momentum": 0.5,
        "variants": {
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

HELPS = _claim_on_digits(
    name="penalty-helps",
    statement="The penalty also lowers the final loss of a run that is stable without it.",
    refuted_by="a higher loss with the penalty.",
    source="the ablation of the staleness gap penalty, here with γ = 0.2 and β = 0.3",
    tolerance="1: any gain counts.",
    method={"step_size": 0.2, "variants": {"no penalty": {"penalty": None}}},
    control={"penalty": 4.0},
    differs="a constant penalty of 4",
    judge=lambda measured: [_check_loss_ratio(measured, "no penalty", 1)],
    finding="The final loss is up to {checks/0/value:.2f} times as high. In a steady run the gap equals its running "
    "mean, so the penalty is about 2 and halves the outer step.",
)

RAW = dataclasses.replace(
    DELAY,
    name="raw-pixels",
    statement="The delay costs as little where the pixels are not centered.",
    tolerance="1.1, as before.",
    build=functools.partial(_build_digits, is_centered=False),
    finding="Without a penalty CO2 ends at up to {checks/0/value:.0f} times the loss of SlowMo. Pixels that are not "
    "centered make some directions so steep that ten local steps go nearly all the way, and then a late mean with "
    "momentum overshoots. In the first run the penalty more than halved the loss on these pixels, and at γ = 1.6 it "
    "left a loss of 0.46.",
)


# the time for training, and that of one exchange, in local steps
STEPS = 2400
EXCHANGE = 10
STEP_SIZES = (0.1, 0.025, 0.05, 0.2, 0.4, 0.8, 1.6)
_MOMENTUM = 0.5  # the authors'


def _load_centered_images(scale: Scale) -> tuple[LabeledRows, LabeledRows]:
    """Return the shuffled training images and the test images, less the mean of the former, with their labels."""
    if scale is not Scale.FULL:
        return centered_split(1440)
    (pixels, labels), (test_pixels, test_labels) = load_mnist_rows("fashion-mnist")
    order = np.random.default_rng(shifted(0)).permutation(len(labels))
    mean = pixels.mean(0)
    return (pixels[order] - mean, labels[order]), (test_pixels - mean, test_labels)


def _build_slow_network(scale: Scale, seeds: int) -> Built:
    train, test = _load_centered_images(scale)
    problem = Sharded(handwriting.losses, shard(train, 8), 32)

    @functools.cache
    def runs(rounds: int, by_accuracy: bool = False, **options: Any) -> dict[str, Any]:
        def run(step_size: float, seed: int) -> dict[str, float]:
            solver = _make_solver(step_size=step_size, **options)
            start = handwriting.network(seed, 64, inputs=test[0].shape[1])
            result = loop.run(problem, start, solver, steps=rounds, stop=None, key=seed, every=rounds)
            return {"loss": float(result.value), "accuracy": float(handwriting.accuracy(result.x, test))}

        step_sizes = STEP_SIZES[:1] if scale is Scale.SMOKE else STEP_SIZES
        return tuned(run, step_sizes, seeds, lambda result: -result["accuracy"] if by_accuracy else result["loss"])

    return {"runs": runs, "steps": STEPS if scale is Scale.FULL else STEPS // 8}, []


def _measure_slow_network(track: Track, runs: Callable[..., Measured], steps: int, overlap: bool) -> Measured:
    """Run CO2 and SlowMo for the same simulated time, and SGD for as many steps, whatever its exchanges take."""
    rounds = steps // max(10, EXCHANGE)
    waiting = runs(steps // (10 + EXCHANGE), overlap=False, penalty=None, momentum=_MOMENTUM)
    return {
        "CO2": runs(rounds, penalty=None, momentum=_MOMENTUM) if overlap else waiting,
        "CO2, adaptive penalty": runs(rounds, penalty="norm", momentum=_MOMENTUM),
        "SlowMo": waiting,
        "SGD": runs(steps, by_accuracy=True, overlap=False, penalty=None, momentum=0, local_steps=1),
    }


def _final_values(measured: Measured, quantity: str, *names: str) -> list[list[float]]:
    return [[run[quantity] for run in measured[name]["runs"]] for name in names]


def _effects_of_slow_network(measured: Measured, seeds: int) -> Effects:
    ours, baseline = _final_values(measured, "loss", "CO2", "SlowMo")
    yield ratio("training loss over SlowMo's in the same time", ours, baseline, "<")
    ours, baseline = _final_values(measured, "accuracy", "CO2", "SGD")
    yield difference("test accuracy less SGD's", ours, baseline, ">", -0.01)


def _draw_ends(measured: Measured, axis: Axes) -> None:
    lines = dict(zip(measured, _final_values(measured, "loss", *measured), strict=True))
    curves(axis, lines, style="o", yscale="log", xlabel="seed", ylabel="final training loss")


SLOW_NETWORK = Claim(
    name="slow-network",
    statement="Where an exchange takes as long as ten local steps, CO2 reaches a lower training loss in the same time "
    "than SlowMo, which waits for it, and is as accurate as SGD that exchanges at each of as many steps.",
    refuted_by="a loss that is not below SlowMo's, or a test accuracy more than 1 point below SGD's.",
    kind="comparison",
    source="the abstract, and the authors' code for the constant penalty of 1 and the momentum. Fashion-MNIST, the "
    "network 784–64–10, 8 workers and 2,400 steps on batches of 32 are ours",
    tolerance="As accurate means within 1 point, which is our margin. Each method has the best of seven step sizes on "
    "a seed that is not judged, by training loss; SGD by accuracy, on which it is compared. Our reconstructed "
    "adaptive penalty is measured too, and not judged. Below the scale `full`, the data are small digits. The clock "
    "is simulated and assumes full overlap; `benchmarks/compat/ddp_hooks.py` times a real one.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 5, Scale.FULL: 8},
    precision=32,
    build=_build_slow_network,
    measure=_measure_slow_network,
    method={"overlap": True},
    control={"overlap": False},
    differs="the workers wait for each exchange, which is SlowMo",
    judge=on_average(_effects_of_slow_network),
    draw=_draw_ends,
    effects=_effects_of_slow_network,
    finding="The opposite is seen. With the authors' constant penalty the delay forces a step size of "
    "{measured/CO2/setting:.1f}, where SlowMo takes {measured/SlowMo/setting:.1f}. So CO2's loss is "
    "{effects/0/value:.2f} times SlowMo's, and its accuracy {-100 * effects/1/value:.1f} points below SGD's. The "
    "adaptive penalty allows the longer step. Our default, with its lookahead, is not what this claim tests.",
)


CLAIMS = (DELAY, RAW, STEADIES, HELPS, SLOW_NETWORK)
