"""Minima on kinks: where Adam stops, and what the exact test says there."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree
from jaxtyping import Array

from ...certification.certify import certify
from ...landscape.polish import polish
from ...landscape.relu_local_optimality import relu_local_optimality
from ...solvers.minimize import minimize
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves

__all__ = ["CLAIMS"]


def loss(x: Any, data: Any) -> Array:
    """Return half the sum of squares of a network with one hidden layer."""
    inputs, targets = data
    predicted = jax.nn.relu(inputs @ x["w"] + x["b"]) @ x["v"] + x["c"]
    return jnp.sum((predicted - targets) ** 2) / 2


def _start(rng: np.random.Generator, inputs: int, units: int) -> Any:
    return {
        "w": rng.standard_normal((inputs, units)) / np.sqrt(inputs),
        "b": np.zeros(units),
        "v": rng.standard_normal(units),
        "c": np.zeros(()),
    }


@functools.partial(jax.jit, static_argnames=("steps", "rate"))
def _run_adam(x: Any, data: Any, *, steps: int, rate: float) -> Any:
    """Return the point where Adam ends. Its rate falls to a fifth nine times."""
    solver = optax.adam(optax.exponential_decay(rate, steps // 10, 0.2, staircase=True))
    return run_optimizer(solver, lambda x, _: loss(x, data), x, jnp.arange(steps)).params


def _build_kinks(scale: Scale, seeds: int) -> Built:
    """Build Gaussian inputs and unrelated targets, one set for each seed."""
    rows, steps = (1000, 60_000) if scale is not Scale.SMOKE else (200, 10_000)
    runs = []
    for seed in range(seeds):
        rng = np.random.default_rng(seed)
        data = rng.standard_normal((rows, 10)), rng.standard_normal(rows)
        adam_point = _run_adam(_start(rng, 10, 1), data, steps=steps, rate=1e-3)
        polished = minimize(loss, adam_point, polish(), args=(data,), steps=500, progress=False).x
        runs.append((data, adam_point, relu_local_optimality(loss, polished, args=(data,))))
    return {"runs": runs}, [
        Check("coordinates beyond the rows, so that these are in general position", 11.0 - rows, "<=", 0.0)
    ]


def _measure_kinks(track: Track, runs: Any, tolerance: float) -> Measured:
    """Measure how many pre-activations are 0 where Adam ends and `polish` arrives, and what the test finds there."""
    measured: dict[str, list[float]] = {"near": [], "kinks": [], "flat": [], "least": [], "most": [], "gradient": []}
    for (inputs, _), adam_point, test in track(runs, "training runs"):
        near = np.abs(inputs @ np.asarray(adam_point["w"]) + np.asarray(adam_point["b"])) < tolerance
        ratios = test.multipliers / test.limits
        measured["near"].append(int(near.sum()))
        measured["kinks"].append(len(ratios))
        measured["flat"].append(len(test.flat))
        measured["least"].append(float(np.min(ratios, initial=1)))
        measured["most"].append(float(np.max(ratios, initial=0)))
        measured["gradient"].append(float(np.linalg.norm(test.rest)))
    return measured


def _judge_kinks(measured: Measured) -> Checks:
    yield Check("mean number of pre-activations that Adam leaves at 0", float(np.mean(measured["near"])), ">=", 3.0)
    yield Check("the same, at most", float(np.mean(measured["near"])), "<=", 11.0)
    without = float(np.mean([count == 0 for count in measured["flat"]]))
    yield Check("fraction of the runs without a flat side", without, ">=", 0.75)
    yield Check("largest gradient along the kinks", max(measured["gradient"]), "<=", 1e-6)
    yield Check("least λ/μ", min(measured["least"]), ">=", 0.0)
    yield Check("largest λ/μ", max(measured["most"]), "<=", 1.0)


def _draw_shares(measured: Measured, axis: Any) -> None:
    seeds = np.arange(len(measured["kinks"]))
    counts = {"left by Adam": measured["near"], "after polish": measured["kinks"], "with a flat side": measured["flat"]}
    curves(axis, counts, seeds, style="o", xlabel="seed", ylabel="pre-activations at 0")


KINKS = Claim(
    name="kinks",
    statement="Adam ends at points where several pre-activations are 0, and directions in which the loss is flat to "
    "first order are rare there, so that the exact test costs little.",
    refuted_by="Runs that end away from kinks, or with flat sides in more than one of four.",
    kind="comparison",
    source="Table 1, row (10, 1, 1000): 7.25 on average, none flat",
    tolerance="Regression baselines. λ/μ in [0, 1] and the vanishing gradient are the conditions themselves; 1e-6 "
    "compared with a loss of some hundred.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 4, Scale.FULL: 40},
    build=_build_kinks,
    measure=_measure_kinks,
    method={"tolerance": 1e-5},
    control={"tolerance": 1e-12},
    differs="pre-activations count as 0 up to 1e-12 instead of 1e-5: Adam stops near the kinks, not on them",
    judge=_judge_kinks,
    draw=_draw_shares,
)


def _build_minimum(scale: Scale, seeds: int) -> Built:
    """Build three units on 300 examples, trained by Adam."""
    rows = 300
    steps = 60_000 if scale is not Scale.SMOKE else 20_000
    rng = np.random.default_rng(0)
    data = rng.standard_normal((rows, 10)), rng.standard_normal(rows)
    adam_point = _run_adam(_start(rng, 10, 3), data, steps=steps, rate=1e-3)
    return {"data": data, "x": adam_point}, [Check("rows beyond the inputs", float(rows - 10), ">=", 1.0)]


def _measure_minimum(track: Track, data: Any, x: Any, polishes: bool) -> Measured:
    """Certify the point, and measure the loss along 2,000 random directions, a third of the way to the next kink."""
    if polishes:
        x = minimize(loss, x, polish(), args=(data,), steps=500, progress=False).x
    verdict = certify(loss, x, args=(data,), progress=False)
    length = min(verdict.smooth_radius or 1.0, 1e-2) / 3
    rises = [float(_loss_rise(x, data, length, seed)) for seed in track(range(2000), "directions")]
    shown = [float(rise) for rise in np.quantile(rises, np.linspace(0, 1, 101))]
    return {"is minimum": float(verdict.is_minimum), "rises": shown, "length": length, "curvature": verdict.lower}


@jax.jit
def _loss_rise(x: Any, data: Any, length: Array, seed: Array) -> Array:
    """Return how much the loss rises over a length in a random direction."""
    flat, rebuild = ravel_pytree(x)
    v = jax.random.normal(jax.random.key(seed), flat.shape)
    return loss(rebuild(flat + length * v / jnp.linalg.norm(v)), data) - loss(x, data)


def _judge_minimum(measured: Measured) -> Checks:
    yield Check("1 where the verdict is a minimum", measured["is minimum"], ">=", 1.0)
    yield Check("least rise along the random directions", min(measured["rises"]), ">=", 0.0)


def _draw_rises(measured: Measured, axis: Any) -> None:
    rises = np.asarray(measured["rises"])
    axis.plot(rises, np.linspace(0, 1, len(rises)))
    axis.set(xlabel=f"rise of the loss at a distance of {measured['length']:.1e}", ylabel="share of the directions")


MINIMUM = Claim(
    name="minimum",
    statement="At a nondifferentiable point (a kink) the test proves a local minimum, where the Hessian alone proves "
    "nothing.",
    refuted_by="No verdict, or a random direction along which the loss falls before the next kink.",
    kind="exact recovery",
    source="Theorem 1 and Section 3",
    tolerance="The loss must not fall along any of 2,000 directions.",
    build=_build_minimum,
    measure=_measure_minimum,
    method={"polishes": True},
    control={"polishes": False},
    differs="the test is made where Adam stops, near the kinks",
    judge=_judge_minimum,
    draw=_draw_rises,
)

CLAIMS = (KINKS, MINIMUM)
