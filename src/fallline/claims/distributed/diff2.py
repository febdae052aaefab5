"""DIFF2 beside private gradient descent on the RAND health insurance data, at equal ε and with equal tuning."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import jax.numpy as jnp
import numpy as np

from ...core.running import loop
from ...data.packaged import load_health_insurance
from ...distributed.cluster.sharded import Sharded, shard
from ...distributed.diff2 import diff2
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track, on_average
from ..drawing import curves
from ..effects import Effects, difference, ratio
from ..seeds import shifted

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["CLAIMS"]

TUNING = 3  # seeds
# For ε = 1: twelve settings each, around the best ones of a pilot run, which come first.
GRIDS: dict[str, list[dict[str, Any]]] = {
    "DIFF2": [
        {"rounds": rounds, "step_size": size, "clip": clip, "difference_clip": second}
        for rounds, size in ((60, 0.3), (120, 0.2), (60, 0.1))
        for clip in (8, 4)
        for second in (5, 8)
    ],
    "DP-GD": [
        {"rounds": rounds, "step_size": size, "clip": clip, "restart": 1}
        for rounds, size in ((240, 0.05), (240, 0.1), (120, 0.05), (120, 0.1), (60, 0.1), (60, 0.2))
        for clip in (8, 4)
    ],
}

# For ε = 3: thirty settings each. Once the steps are stable, the noise depends on step size × rounds alone, so the
# step sizes stand for longer runs too.
_ROUNDS = 480
_STEP_SIZES = (0.1, 0.025, 0.05, 0.2, 0.4)
_VARIANTS = {
    "DIFF2": [
        {"clip": clip, "restart": restart, "difference_clip": 8, "restart_share": 0.8}
        for clip in (8, 4, 16)
        for restart in (16, 96)
    ],
    "DP-GD": [{"clip": clip, "restart": 1} for clip in (8, 2, 3, 4, 6, 16)],
}
_WIDE_GRIDS = {
    name: [{"rounds": _ROUNDS, "step_size": size, **variant} for size in _STEP_SIZES for variant in variants]
    for name, variants in _VARIANTS.items()
}
_TRAINING_ROWS = 16_150  # four fifths of all


def _losses(x: Any, batch: Any) -> Any:
    return (jnp.tanh(batch[0] @ x["w"] + x["b"]) @ x["v"] + x["c"] - batch[1]) ** 2 / 2


def _start(seed: int) -> dict[str, Any]:
    rng = np.random.default_rng(seed)
    x = {"w": rng.normal(size=(9, 8)) / 3, "b": np.zeros(8), "v": rng.normal(size=8) / 8**0.5, "c": np.zeros(())}
    return {name: a.astype(np.float32) for name, a in x.items()}


def _build_insurance(
    rows: int,
    epsilon: float,
    grids: dict[str, list[dict[str, Any]]],
    pilots: dict[Scale, int],
    scale: Scale,
    seeds: int,
) -> Built:
    """Train on `rows` random rows and test on the others. Each method is tuned on `pilots[scale]` seeds."""
    features, visits = load_health_insurance()
    order = np.random.default_rng(shifted(0)).permutation(len(visits))
    features, targets = (((a - a.mean(0)) / a.std(0))[order].astype(np.float32) for a in (features, np.log1p(visits)))
    features = features.clip(-3, 3)
    problem = Sharded(_losses, shard((features[:rows], targets[:rows]), 5))
    test = features[rows:], targets[rows:]

    def solver(setting: dict[str, Any]) -> Any:
        return diff2(
            epsilon=epsilon, paper=setting.get("restart") != 1, **{"restart": setting["rounds"] // 4, **setting}
        )

    @functools.cache  # both criteria may choose the same setting
    def run(name: str, index: int, seed: int) -> Measured:
        """Return the means of ‖∇f‖² and of the loss over the last tenth of the rounds, and the final test loss."""
        setting = grids[name][index]
        rounds = setting["rounds"]
        seed = shifted(seed)
        result = loop.run(
            problem, _start(seed), solver(setting), steps=rounds, key=seed, record=problem.measures, every=rounds // 60
        )
        squares = np.asarray(result.history["gradient_norm"]) ** 2
        return {
            "squares": float(squares[-6:].mean()),
            "losses": float(result.history["value"][-6:].mean()),
            "test losses": float(_losses(result.x, test).mean()),
            "curves": squares.tolist(),
        }

    def tuned_for(name: str, criterion: str) -> Measured:
        indices = range(len(grids[name]) if pilots[scale] else 0)
        trials = [float(np.mean([run(name, i, seed)[criterion] for seed in range(pilots[scale])])) for i in indices]
        best = int(np.nanargmin(trials or [0]))
        runs = [run(name, best, TUNING + seed) for seed in range(seeds)]
        return {"trials": trials, "setting": grids[name][best], **{key: [row[key] for row in runs] for key in runs[0]}}

    def tuned(name: str) -> Measured:
        by_loss = {key: values for key, values in tuned_for(name, "losses").items() if key != "curves"}
        return {**tuned_for(name, "squares"), "by loss": by_loss}

    spent = [solver(setting).spent(setting["rounds"]) for grid in grids.values() for setting in grid]
    error = max(abs(value - epsilon) for value in spent)
    return {"tuned": tuned}, [Check(f"largest distance of an ε from {epsilon:g}", error, "<=", 1e-4)]


def _measure_both_methods(track: Track, tuned: Callable[[str], Any], grid: str) -> Measured:
    return {name: tuned(used) for name, used in track([("DIFF2", grid), ("DP-GD", "DP-GD")], "methods")}


def _judge_against_dp_gd(measured: Measured) -> Checks:
    ours, baseline = ({key: float(np.mean(measured[name][key])) for key in ("squares", "losses")} for name in GRIDS)
    yield Check("squared gradient norm over that of DP-GD", ours["squares"] / baseline["squares"], "<=", 0.75)
    yield Check("training loss minus that of DP-GD", ours["losses"] - baseline["losses"], "<=", 0.003)


def _effects_against_dp_gd(measured: Measured, seeds: int) -> Effects:
    ours, baseline = (measured[name]["squares"] for name in GRIDS)
    yield ratio("squared gradient norm over that of DP-GD", ours, baseline, "<")


def _effects_of_all_criteria(measured: Measured, seeds: int) -> Effects:
    yield from _effects_against_dp_gd(measured, seeds)
    for key, loss in (("losses", "training loss"), ("test losses", "test loss")):
        ours, baseline = (measured[name]["by loss"][key] for name in GRIDS)
        yield difference(f"{loss} minus that of DP-GD", ours, baseline, "<")


def _draw(measured: Measured, axis: Axes) -> None:
    lines = {name: np.mean(row["curves"], axis=0) for name, row in measured.items()}
    curves(axis, lines, np.linspace(0, 1, 61), xlabel="fraction of the rounds", ylabel="mean of ‖∇f‖²", yscale="log")


_against_dp_gd = functools.partial(
    Claim,
    refuted_by="a squared gradient norm above 0.75 of DP-GD's, or a loss that is higher by more than 0.003.",
    kind="comparison",
    source="the experiments, here with a network 9–8–1 that predicts visits to a doctor, on 5 clients",
    tolerance="Regression baselines. Each method has twelve settings on three seeds, and its best one is judged on "
    "other seeds. Neither the tuning nor the standardizing of the data is private. The grid was revised after a first "
    "run, in which one tuning seed chose C₂ = 3. That is below the curvature of single examples, against the theorem's "
    "hypothesis: the clipped differences then drift from the gradient between restarts, also with almost no noise.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 12, Scale.FULL: 40},
    precision=32,
    measure=_measure_both_methods,
    method={"grid": "DIFF2"},
    control={"grid": "DP-GD"},
    differs="every round is a restart",
    judge=_judge_against_dp_gd,
    effects=_effects_against_dp_gd,
    draw=_draw,
)

ALL_ROWS = _against_dp_gd(
    name="beats-dp-gd",
    statement="At ε = 3, DIFF2 ends with a smaller gradient, a lower training loss and a lower test loss than private "
    "gradient descent.",
    refuted_by="any of the three that is not below DP-GD's.",
    source="the experiments, from a summary of which we have ε and the three criteria. The data (16,150 rows of visits "
    "to a doctor), the network 9–8–1, the 5 clients, the 480 rounds and the grids are ours",
    tolerance="None: the 95% intervals over paired seeds decide. Each method has thirty settings on two seeds that are "
    "not judged. The best one for the gradient is judged on the gradient, and the best one for the training loss on "
    "both losses. Below the scale `full` nothing is tuned. Neither the tuning nor the standardizing is private.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 40},
    build=functools.partial(
        _build_insurance, _TRAINING_ROWS, 3.0, _WIDE_GRIDS, {Scale.SMOKE: 0, Scale.SMALL: 0, Scale.FULL: 2}
    ),
    judge=on_average(_effects_of_all_criteria),
    effects=_effects_of_all_criteria,
    finding="The squared gradient norm is {effects/0/value:.2f} times DP-GD's, as claimed. But the losses are no "
    "lower: that of the training is higher by {effects/1/value:.4f}, and those of the test do not differ clearly.",
)

FEW_ROWS = _against_dp_gd(
    name="few-rows",
    statement="On 4,000 rows at ε = 1, DIFF2 comes nearer to a stationary point than private gradient descent.",
    build=functools.partial(
        _build_insurance, 4000, 1.0, GRIDS, {Scale.SMOKE: 0, Scale.SMALL: TUNING, Scale.FULL: TUNING}
    ),
    finding="With 4,000 rows there is no gain: the squared gradient norms do not differ clearly, and DIFF2's training "
    "loss is higher by {checks/1/value:.3f}.",
)

CLAIMS = (ALL_ROWS, FEW_ROWS)
