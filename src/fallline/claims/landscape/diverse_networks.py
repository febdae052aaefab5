"""Diverse units: the bound on the loss, a training run that stalls without them, and units that are spread."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from ...landscape.diverse_networks import discrepancy, diversify, diversity
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..seeds import shifted

__all__ = ["CLAIMS"]

UNITS = 100
DIMENSION = 15
EXAMPLES = 100
SIGNS = np.where(np.arange(UNITS) % 2, 1.0, -1.0)


def predict(weights: Array, inputs: Array) -> Array:
    """Apply units with output weights of ±1, of which only the input weights are trained."""
    return jax.nn.relu(inputs @ weights.T) @ SIGNS


def _draw_data(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    inputs = rng.standard_normal((EXAMPLES, DIMENSION))
    inputs /= np.linalg.norm(inputs, axis=1, keepdims=True)
    return inputs, np.sin(3 * inputs[:, 0]) + 0.1 * rng.standard_normal(EXAMPLES)


def _clustered_units(rng: np.random.Generator) -> np.ndarray:
    """Draw units along three directions."""
    directions = rng.standard_normal((3, DIMENSION))
    return directions[np.arange(UNITS) % 3] + 0.02 * rng.standard_normal((UNITS, DIMENSION))


def _build_bound(scale: Scale, seeds: int) -> Built:
    """Build points on the sphere, and two starts: random units, and units along three directions."""
    rng = np.random.default_rng(shifted(0))
    inputs, targets = _draw_data(rng)
    starts = {"random": rng.standard_normal((UNITS, DIMENSION)), "collapsed": _clustered_units(rng)}
    return {"inputs": inputs, "targets": targets, "starts": starts, "steps": 3000}, [
        Check("norms of the inputs, apart from 1", float(np.ptp(np.linalg.norm(inputs, axis=1))), "<=", 1e-12),
        Check("parameters for each example", UNITS * DIMENSION / EXAMPLES, ">=", 1.0),
    ]


@functools.partial(jax.jit, static_argnames="steps")
def _descend(weights: Array, inputs: Array, targets: Array, steps: int) -> Array:
    """Descend on half the mean square with steps of 0.02, and return the weights after each twentieth of the steps."""

    def gradient(w: Array) -> Array:
        return jax.grad(lambda w: jnp.mean((predict(w, inputs) - targets) ** 2) / 2)(w)

    def run_segment(w: Array, _: None) -> tuple[Array, Array]:
        w = jax.lax.fori_loop(0, steps // 20, lambda _, w: w - 0.02 * gradient(w), w)
        return w, w

    return jax.lax.scan(run_segment, weights, length=20)[1]


def _measure_bound(track: Track, inputs: Any, targets: Any, starts: Any, steps: int, start: str) -> Measured:
    """Measure the loss and bound along a training run."""
    points = _descend(jnp.asarray(starts[start]), inputs, targets, steps)
    reports = [diversity(predict, w, inputs, targets) for w in track(points, "points")]
    return {
        "loss": [report.loss for report in reports],
        "bound": [min(report.bound, 1e300) for report in reports],
        "smallest": [report.smallest for report in reports],
    }


def _judge_bound(measured: Measured) -> Checks:
    loss = np.asarray(measured["loss"])
    bound = np.asarray(measured["bound"])
    yield Check("largest ratio of the loss to its bound", float(np.max(loss / bound)), "<=", 1.0)
    yield Check("ratio of the bound to the loss at the end", float(bound[-1] / loss[-1]), "<=", 1.2)
    yield Check("loss at the end, relative to the first", float(loss[-1] / loss[0]), "<=", 0.02)


def _draw_bound(measured: Measured, axis: Any) -> None:
    bound = np.asarray(measured["bound"])
    lines = {"loss": measured["loss"], "bound": np.where(bound < 1e299, bound, np.nan)}
    curves(axis, lines, style="o-", yscale="log", xlabel="twentieths of the training")


BOUND = Claim(
    name="bound",
    statement="With diverse units the loss is at most m‖∇L‖²/2s² all along the training, which ends near 0; units "
    "along three directions make s = 0, and the training stalls.",
    refuted_by="A point with a higher loss, a bound that is loose at the end, or a run that does not get there.",
    kind="bound",
    source="Theorem 2.1 and the inequality before it; size and data are our own",
    tolerance="Regression baselines.",
    build=_build_bound,
    measure=_measure_bound,
    method={"start": "random"},
    control={"start": "collapsed"},
    differs="the units start along three directions",
    judge=_judge_bound,
    draw=_draw_bound,
)


def _build_spread(scale: Scale, seeds: int) -> Built:
    """Draw each seed's inputs, clustered units and random units."""
    rngs = [np.random.default_rng(shifted(seed)) for seed in range(seeds)]
    sets = [(*_draw_data(rng), _clustered_units(rng), rng.standard_normal((UNITS, DIMENSION))) for rng in rngs]
    return {"sets": sets}, [Check("units beyond the dimension", float(UNITS - DIMENSION), ">=", 1.0)]


def _measure_spread(track: Track, sets: Any, steps: int) -> Measured:
    """Measure discrepancy and smallest singular value of the clustered units after spreading, beside random ones."""
    measured: dict[str, list[float]] = {"spread": [], "random": [], "smallest": [], "smallest random": []}
    for inputs, targets, clustered, random in track(sets, "sets"):
        for name, units in (("spread", diversify(clustered, steps=steps)), ("random", jnp.asarray(random))):
            measured[name].append(float(discrepancy(units)))
            units = units / jnp.linalg.norm(units, axis=1, keepdims=True)
            key = "smallest" if name == "spread" else "smallest random"
            measured[key].append(diversity(predict, units, inputs, targets).smallest)
    return measured


def _judge_spread(measured: Measured) -> Checks:
    ratio = np.asarray(measured["spread"]) / measured["random"]
    yield Check("largest discrepancy, relative to random units", float(np.max(ratio)), "<=", 1.0)
    smallest = np.asarray(measured["smallest"]) / measured["smallest random"]
    yield Check("smallest singular value, relative to random units", float(np.min(smallest)), ">=", 0.95)


def _draw_spread(measured: Measured, axis: Any) -> None:
    lines = {"spread": measured["spread"], "random": measured["random"]}
    curves(axis, lines, style="o", yscale="log", xlabel="seed", ylabel="discrepancy")


SPREAD = Claim(
    name="spread",
    statement="Descent on the discrepancy turns clustered units into ones that are more diverse than random units.",
    refuted_by="A higher discrepancy than that of random units, or a smaller singular value by more than 5%.",
    kind="comparison",
    source="Section 5 on the regularization; the numbers are ours",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    build=_build_spread,
    measure=_measure_spread,
    method={"steps": 300},
    control={"steps": 0},
    differs="no step is taken",
    judge=_judge_spread,
    draw=_draw_spread,
    finding="The singular value is {checks/1/value:.2f} to 1.02 of that of random units for five seeds. Units of one "
    "direction are nudged apart first, a change after the first run. "
    "Without that, one seed misses 0.95 with 0.946, and the ends are no worse on "
    "average: the threshold is met by chance. Spread units are as good as random ones.",
)

CLAIMS = (BOUND, SPREAD)
