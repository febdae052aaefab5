"""The Monge gap: without it a network learns some map that fits, with it the cheapest one."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from jaxtyping import Float
from scipy.linalg import sqrtm
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from ...transport import monge_gap
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..effects import Effects, ratio
from ..seeds import shifted

__all__ = ["CLAIMS"]

STEPS = {Scale.SMOKE: 300, Scale.SMALL: 600, Scale.FULL: 5000}
POINTS = 20_000
FRESH = 2000
OFF = 5.0
TIMES = 20.0
COSTLIER = 0.1


def _build_gaussians(scale: Scale, seeds: int) -> Built:
    """Build a standard normal law, and one with mean 1 and a covariance Σ: the best map is Σ^½ x + 1."""
    d = 8 if scale is Scale.FULL else 2
    rng = np.random.default_rng(shifted(0))
    factor = rng.normal(size=(d, d)) / np.sqrt(d)
    covariance = factor @ factor.T + 0.3 * np.eye(d)
    min_eigenvalue = float(np.linalg.eigvalsh(covariance).min())
    steps = 5000 if scale is Scale.FULL else 300
    return {"root": np.real(sqrtm(covariance)), "seeds": seeds, "steps": steps}, [Check("Σ", min_eigenvalue, ">=", 0.1)]


@functools.cache
def _map_errors(root: bytes, d: int, steps: int, seed: int, strength: float) -> dict[str, Any]:
    matrix = np.frombuffer(root).reshape(d, d)
    rng = np.random.default_rng(seed)
    x, y, fresh = (rng.normal(size=(n, d)).astype(np.float32) for n in (POINTS, POINTS, FRESH))
    learned = monge_gap(
        x, (y @ matrix + 1).astype(np.float32), strength=strength, form="free", steps=steps, key=seed, paper=True
    )
    moved = np.asarray(learned(fresh))
    best = fresh @ matrix + 1
    cost, optimum = (float(np.mean(np.sum((a - fresh) ** 2, axis=1))) for a in (moved, best))
    error = 100 * np.mean(np.sum((moved - best) ** 2, axis=1)) / np.trace(matrix @ matrix)
    return {
        "error": float(error),
        "cost": cost / optimum,
        "misfit": float(learned.misfit),
        "some": moved[:200].tolist(),
    }


def _measure(track: Track, root: Any, seeds: int, steps: int, strength: float) -> Measured:
    arguments = root.tobytes(), len(root), steps
    results = [
        [_map_errors(*arguments, shifted(seed), s) for seed in track(range(seeds), "seeds")] for s in (strength, 0.0)
    ]
    names = ("error", "cost", "misfit")
    with_gap, without = ({name: max(run[name] for run in runs) for name in names} for runs in results)
    return {**with_gap, "times": min(b["error"] / a["error"] for a, b in zip(*results, strict=True)),
            "errors": [[run["error"] for run in runs] for runs in results],
            "misfit_without": without["misfit"], "points": [runs[0]["some"] for runs in results]}  # fmt: skip


def _judge(measured: Measured) -> Checks:
    yield Check("error of the map, in percent of the variance", measured["error"], "<=", OFF)
    yield Check("times by which it is below that without the gap", measured["times"], ">=", TIMES)
    yield Check("cost beyond the least", abs(measured["cost"] - 1), "<=", COSTLIER)
    yield Check("misfit over that without the gap", measured["misfit"] / measured["misfit_without"], "<=", 2)


def _draw(measured: Measured, axes: Any) -> None:
    for points, name in zip(measured["points"], ("with the gap", "without"), strict=True):
        axes.scatter(*np.array(points).T[:2], s=8, label=name)
    axes.set(title="the same 200 points, moved")
    axes.legend()


def _effects_of_gaussians(measured: Measured, seeds: int) -> Effects:
    with_gap, without = measured["errors"]
    yield ratio("error of the map over that without the gap", with_gap, without, "<")


GAUSSIANS = Claim(
    name="gaussian-pair",
    statement="With the Monge gap in the loss a network learns the best map between two normal distributions; without "
    "it, another one that fits as well.",
    refuted_by="an error above 5% of the variance, or less than 20 times below that without the gap.",
    kind="comparison",
    source="the experiments on synthetic data",
    tolerance="Regression baselines. Both training runs have the same settings, apart from λ.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 10},
    build=_build_gaussians,
    measure=_measure,
    method={"strength": 1.0},
    control={"strength": 0.0},
    differs="λ = 0, the loss without the gap",
    judge=_judge,
    draw=_draw,
    precision=32,
    effects=_effects_of_gaussians,
)


def _mixture(rng: np.random.Generator, centers: Any, n: int) -> Float[np.ndarray, "n 2"]:
    points = np.array(centers)[rng.integers(len(centers), size=n)] + 0.3 * rng.normal(size=(n, 2))
    return points.astype(np.float32)


def _build_distance(scale: Scale, seeds: int) -> Built:
    """Build two clouds of two groups each, and the least mean distance by an exact assignment of other points."""
    rng = np.random.default_rng(0)
    centers = [(-2.0, 0.0), (2.0, 0.0)], [(-2.0, 2.0), (2.0, -2.0)]
    x, y = (_mixture(rng, c, POINTS) for c in centers)
    sources, targets = (_mixture(rng, c, FRESH // 2) for c in centers)
    distances = cdist(sources, targets)
    min_cost = float(distances[linear_sum_assignment(distances)].mean())
    return {"x": x, "y": y, "min_cost": min_cost, "steps": STEPS[scale]}, [Check("least distance", min_cost, ">=", 1.0)]


def _measure_distance(track: Track, x: Any, y: Any, min_cost: float, steps: int, strength: float) -> Measured:
    learned = monge_gap(x, y, cost=1, strength=strength, form="free", steps=steps, paper=True)
    return {"cost": float(learned.cost) / min_cost, "misfit": float(learned.misfit)}


def _judge_distance(measured: Measured) -> Checks:
    yield Check("cost beyond the least", abs(measured["cost"] - 1), "<=", COSTLIER)
    yield Check("misfit", measured["misfit"], "<=", 0.05)


def _draw_distance(measured: Measured, axes: Any) -> None:
    axes.bar(["cost over the least", "misfit"], [measured["cost"], measured["misfit"]])


DISTANCE = Claim(
    name="the-distance-itself",
    statement="It also learns the best map for the distance, which is no strictly convex cost.",
    refuted_by="a mean distance that is 10% from the least, or moved points that are not spread like the targets.",
    kind="comparison",
    source="the experiments with other costs",
    tolerance="10%: the least distance is that of 1,000 points. A misfit of 0.05 is a "
    "twentieth of the largest there is.",
    build=_build_distance,
    measure=_measure_distance,
    method={"strength": 1.0},
    control={"strength": 0.0},
    differs="λ = 0, the loss without the gap",
    judge=_judge_distance,
    draw=_draw_distance,
    finding="From this random start and with λ = 1 each group goes to the farther one: the cost is "
    "{checks/0/value:.0%} above the least, and the misfit {checks/1/value:.2f}. With λ = 3 or 10, from another start, "
    "or with the form 'residual', the map comes within 7% of the least cost, with a misfit of at most 0.014.",
    precision=32,
)

CLAIMS = (GAUSSIANS, DISTANCE)
