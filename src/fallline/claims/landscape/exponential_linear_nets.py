"""Exponential time in depth: random scalar factors, a target on the other side of zero, and matrices.

The number of replicas of the matrices was raised after a first run, whose 20 were too few for the intervals.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import optax

from ...core.algorithms.optimizer import optimizer
from ...landscape.exponential_linear_nets import DepthTimes, exponential_linear_nets, initial_factors
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..statistics import Line, binomial_interval, fit_line

__all__ = ["CLAIMS"]

STEP_SIZE = 0.02
CAP = 60_000


def _measure_steps_by_depth(track: Track, depths: Any, steps: int = CAP, **setting: Any) -> Measured:
    """Count the steps at each depth until the loss is 1e-2, by gradient descent or another solver of the setting."""
    sweep_result = exponential_linear_nets(depths, step_size=STEP_SIZE, tolerance=1e-2, steps=steps, key=0, **setting)
    rows = {str(row.depth): _describe_depth(row) for row in sweep_result.rows}
    return {"depths": rows, "path": sweep_result.path, "cap": steps}


def _describe_depth(row: DepthTimes) -> dict[str, Any]:
    norms = row.gradient_norms[row.steps > row.cap]
    return {
        "steps": row.steps,
        "median": row.median,
        "quartiles": row.quartiles,
        "censored": row.censored,
        "overflowed": row.overflowed,
        "median gradient norm where it never arrived": float(np.median(norms)) if len(norms) else None,
    }


def _medians(measured: Measured) -> tuple[np.ndarray, np.ndarray]:
    """Return the depths, and the median number of steps at each; NaN where it is beyond the cap."""
    depths = measured["depths"].keys()
    rows = measured["depths"].values()
    medians = np.array([row["median"] for row in rows], float)
    return np.array([int(depth) for depth in depths]), np.where(np.isfinite(medians), medians, np.nan)


def _judge_exponential(measured: Measured, min_slope: float) -> Checks:
    depths, medians = _medians(measured)
    line = power = Line(*[float("nan")] * 4)
    if np.all(np.isfinite(medians)):
        line, power = (fit_line(x, np.log(medians)) for x in (depths, np.log(depths)))
    name = f"slope of the logarithm of the median, per layer (standard error {line.slope_error:.3f})"
    yield Check(name, line.slope, ">=", min_slope)
    yield Check("R² of that line", line.r_squared, ">=", 0.95)
    yield Check("R² of that line, less that of a power law", line.r_squared - power.r_squared, ">=", 0.0)


def _draw(measured: Measured, steps: Any, fractions: Any, loss: Any) -> None:
    depths, medians = _medians(measured)
    rows = list(measured["depths"].values())
    cap = measured["cap"]
    low, high = np.nan_to_num(np.array([row["quartiles"] for row in rows], float), nan=cap, posinf=cap).T
    steps.vlines(depths, low, high, color="#1f5fa8", alpha=0.4)
    if np.all(np.isfinite(medians)):
        line = fit_line(depths, np.log(medians))
        fitted = {f"e^({line.slope:.2f} k)": np.exp(line.intercept + line.slope * depths)}
        curves(steps, fitted, depths, colors=("#999",))
    curves(steps, {"median": medians}, depths, style="o", yscale="log", xlabel="depth k", ylabel="steps, and quartiles")

    times = np.geomspace(1, cap, 60)
    arrived = [[np.mean(np.asarray(row["steps"]) <= t) for row in rows] for t in times]
    mesh = fractions.pcolormesh(np.arange(len(rows)), times, arrived, cmap="Blues", vmin=0, vmax=1, rasterized=True)
    fractions.set_xticks(np.arange(len(rows)), [str(depth) for depth in depths])
    fractions.set(yscale="log", xlabel="depth k", ylabel="step", title="share of the runs that have arrived")
    fractions.figure.colorbar(mesh, ax=fractions)

    path = measured["path"]
    lines = {"loss": path["value"], "gradient norm": path["gradient_norm"]}
    curves(loss, lines, path["step"], yscale="log", xlabel="step", title=f"the median run at k = {depths[-1]}")


DRAWS = 100_000


def _build_xavier(scale: Scale, seeds: int) -> Built:
    depths = {Scale.SMOKE: (4, 10, 16), Scale.SMALL: (4, 6, 8, 10, 12, 14, 16), Scale.FULL: tuple(range(2, 19))}
    w = np.asarray(initial_factors(0, DRAWS, "xavier"))
    logs = np.log(np.abs(w))
    error = 4 / np.sqrt(DRAWS)  # four standard errors of a mean of unit variance
    return {"depths": depths[scale], "replicas": seeds, "initialization": "xavier", "target": 1.0}, [
        Check("|mean| of the factors at the start", abs(float(w.mean())), "<=", error),
        Check("their |variance − 1|", abs(float(w.var()) - 1), "<=", np.sqrt(2) * error),
        Check("|E log|w| + 0.6352|", abs(float(logs.mean()) + 0.6352), "<=", np.pi / np.sqrt(8) * error),
    ]


XAVIER = Claim(
    name="xavier",
    statement="From Gaussian factors of mean 0 and variance 1 the number of steps of gradient descent to fit their "
    "product to 1 is exponential in the number of factors.",
    refuted_by="a slope of the logarithm of the median below 0.2 per layer, or a power law that fits better.",
    kind="rate",
    source="Abstract (standard random initializations)",
    tolerance="Regression baselines. Step size 0.02, loss 1e-2, cap 60,000 steps; a run that never arrives counts as "
    "infinite.",
    seeds={Scale.SMOKE: 100, Scale.SMALL: 100, Scale.FULL: 1000},
    build=_build_xavier,
    measure=_measure_steps_by_depth,
    control={"solver": optimizer(optax.chain(optax.normalize_by_update_norm(), optax.sgd(STEP_SIZE)))},
    differs="normalized gradient descent: steps of length 0.02",
    judge=lambda measured: _judge_exponential(measured, 0.2),
    draw=_draw,
    panels=3,
)


def _build_near_identity(depths: tuple[int, ...], seeds: int, target: float) -> Built:
    smallest = float(np.min(initial_factors(0, DRAWS, "near-identity")))
    return {"depths": depths, "replicas": seeds, "initialization": "near-identity", "target": target}, [
        Check("smallest factor at the start", smallest, ">=", 0.0),
        Check("target", target, "<=" if target < 0 else ">=", 0.0),
    ]


DEPTHS = {Scale.SMOKE: (3, 6, 9), Scale.SMALL: tuple(range(3, 12)), Scale.FULL: tuple(range(3, 13))}

NEAR_IDENTITY = Claim(
    name="near-identity",
    statement="From factors near 1, with a target of −1, the number of steps of gradient descent is exponential in the "
    "number of factors.",
    refuted_by="a slope of the logarithm of the median below 0.4 per layer, or a power law that fits better.",
    kind="rate",
    source="Abstract (standard random initializations)",
    tolerance="Regression baselines. Factors 1 + 0.1 N(0, 1); all else as for xavier.",
    seeds={Scale.SMOKE: 60, Scale.SMALL: 60, Scale.FULL: 1000},
    build=lambda scale, seeds: _build_near_identity(DEPTHS[scale], seeds, -1.0),
    measure=_measure_steps_by_depth,
    control={"target": 2.0},
    differs="a target of 2, on the same side of 0 as the initial product",
    judge=lambda measured: _judge_exponential(measured, 0.4),
    draw=_draw,
    panels=3,
)


def _judge_right_side(measured: Measured) -> Checks:
    medians = _medians(measured)[1]
    growth = float(np.max(medians[1:] / medians[:-1]))
    yield Check("largest ratio of the medians at one depth and at the next smaller one", growth, "<=", 1.0)


RIGHT_SIDE = Claim(
    name="right-side",
    statement="The plateau is what takes the time: from factors near 1 to a target of 2, without zero in between, more "
    "factors take no more steps.",
    refuted_by="a median that is higher at a larger depth.",
    kind="comparison",
    source="not in the paper: the contrast to its assumption on where the minimizer of f lies",
    tolerance="Medians that do not increase.",
    seeds={Scale.SMOKE: 60, Scale.SMALL: 60, Scale.FULL: 1000},
    build=lambda scale, seeds: _build_near_identity((3, 6, 9) if scale is Scale.SMOKE else (3, 6, 9, 12), seeds, 2.0),
    measure=_measure_steps_by_depth,
    control={"target": -1.0},
    differs="a target of −1, on the other side of 0",
    judge=_judge_right_side,
)


def _build_matrices(scale: Scale, seeds: int) -> Built:
    """Build products of 5 × 5 matrices."""
    depths = {Scale.SMOKE: (2, 8), Scale.SMALL: (2, 4, 6, 8), Scale.FULL: (2, 3, 4, 5, 6, 7, 8)}
    setting = {"initialization": "near-identity", "target": -1.0, "width": 5}
    factors = np.asarray(initial_factors(0, 1000, "near-identity", width=5))
    cap = 20_000 if scale is Scale.SMOKE else CAP
    return {**setting, "depths": depths[scale], "replicas": seeds, "steps": cap}, [
        Check("smallest determinant of a factor at the start", float(np.min(np.linalg.det(factors))), ">=", 0.0),
        Check("determinant of the target", float(np.linalg.det(-np.eye(5))), "<=", 0.0),
    ]


def _judge_matrices(measured: Measured) -> Checks:
    depths = list(measured["depths"])
    rows = list(measured["depths"].values())
    late = [round(row["censored"] * len(row["steps"])) for row in rows]
    first, last = (binomial_interval(late[i], len(rows[i]["steps"])) for i in (0, -1))
    growth = min(np.diff([row["censored"] for row in rows]))
    name = f"lower end of its 95% interval at k = {depths[-1]}, over the upper at {depths[0]}"
    yield Check("smallest growth of the fraction at the cap, from a depth to the next", growth, ">=", 0.0)
    yield Check(name, last[0], ">=", first[1])


MATRICES = Claim(
    name="matrices",
    statement="It occurs in higher dimension too: of products of 5 × 5 matrices near the identity, fitted to minus the "
    "identity by gradient descent, ever fewer arrive within a given number of steps as the number of factors grows.",
    refuted_by="a fraction of late runs that falls with the depth, or is not larger at the last than at the first.",
    kind="rate",
    source="Abstract (matrices)",
    tolerance="The fraction never falls, and the 95% Clopper–Pearson intervals at the first and the last depth are "
    "apart. The identity plus 0.1 times Gaussian entries of variance 1/5; all else as for xavier.",
    seeds={Scale.SMOKE: 20, Scale.SMALL: 60, Scale.FULL: 1000},
    build=_build_matrices,
    measure=_measure_steps_by_depth,
    control={"target": 2.0},
    differs="a target of twice the identity, whose determinant has the sign of the initial one",
    judge=_judge_matrices,
    draw=_draw,
    panels=3,
)

CLAIMS = (XAVIER, NEAR_IDENTITY, RIGHT_SIDE, MATRICES)
