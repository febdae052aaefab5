"""Convex training of networks with one hidden layer: the global optimum, few steps, and the worst inputs."""

from __future__ import annotations

import functools
import itertools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array
from sklearn.datasets import load_breast_cancer

from ...networks.convex.activation_patterns import count_patterns
from ...networks.convex.convex_relu_training import convex_relu
from ...networks.convex.global_gap import global_gap
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..effects import Effects, difference
from ..seeds import shifted

__all__ = ["CLAIMS"]

_PENALTY = 0.1
_FIRST_SPLIT = 200  # the lower seeds were used while the claim was written


def _without_biases(width: int) -> list[Any]:
    return [(np.zeros((1, width)), None), (np.zeros((1, 1)), None)]


@functools.partial(jax.jit, static_argnames="steps")
def _run_adam(weights: tuple[Array, Array], x: Array, y: Array, steps: int) -> Array:
    """Return the value after `steps` steps of Adam."""
    transformation = optax.adam(optax.cosine_decay_schedule(1e-2, steps))

    def value(weights: tuple[Array, Array]) -> Array:
        residual = jax.nn.relu(x @ weights[0]) @ weights[1] - y
        return (jnp.sum(residual**2) + _PENALTY * sum(jnp.sum(a**2) for a in weights)) / 2

    return value(run_optimizer(transformation, lambda weights, _: value(weights), weights, jnp.arange(steps)).params)


@functools.cache
def _best_of_adam(width: int, starts: int) -> float:
    x, y = _curve_examples()
    rng = np.random.default_rng(shifted(1))
    weights = rng.standard_normal((starts, 2, width)), rng.standard_normal((starts, width)) / np.sqrt(width)
    values = jax.vmap(lambda a, b: _run_adam((a, b), jnp.asarray(x), jnp.asarray(y), 20_000))(
        *map(jnp.asarray, weights)
    )
    return float(jnp.min(values))


def _curve_examples() -> tuple[np.ndarray, np.ndarray]:
    x = np.random.default_rng(shifted(0)).standard_normal((12, 2))
    return x, np.sin(2 * x[:, 0]) + x[:, 1] ** 2


def _build_optimum(scale: Scale, seeds: int) -> Built:
    """Build twelve Gaussian points in the plane, and a smooth function of them."""
    x, y = _curve_examples()
    return {"x": x, "y": y, "starts": 6}, [Check("activation patterns", count_patterns(x), "<=", 24)]


def _measure_optimum(track: Track, x: Any, y: Any, starts: int, options: Any) -> Measured:
    """Measure the value's gap to the proved bound after more and more steps, and the value that Adam reaches."""
    steps = [50, 100, 200, 500, 1000, 5000]
    fits = [convex_relu(x, y, _without_biases(2), steps=n, key=shifted(0), **options) for n in track(steps, "runs")]
    gaps = [global_gap(fit.model, x, y, key=shifted(0)).gap for fit in fits]
    adam = {f"Adam, {width} units": _best_of_adam(width, starts) for width in (4, 50)}
    return {"steps": steps, "gap": gaps, "value": fits[-1].value, **adam}


def _judge_optimum(measured: Measured) -> Checks:
    yield Check("value above the dual bound", measured["gap"][-1], "<=", 1e-8)
    yield Check("Adam with 50 units above it", measured["Adam, 50 units"] - measured["value"], "<=", 1e-5)
    yield Check("Adam with 4 units above it", measured["Adam, 4 units"] - measured["value"], ">=", 1e-2)


def _draw_gaps(measured: Measured, axis: Any) -> None:
    gaps = np.maximum(measured["gap"], 1e-12)
    curves(axis, {"ADMM": gaps}, x=measured["steps"], style="o-", xscale="log", yscale="log", xlabel="steps")
    axis.set(ylabel="value above the proved bound")


OPTIMUM = Claim(
    name="optimum",
    statement="With all activation patterns the convex program finds the best network of any width, and proves it.",
    refuted_by="A value above the dual bound, or a lower one that Adam finds.",
    kind="exact recovery",
    source="The convex program and its dual",
    tolerance="1e-8 for rounding after 5,000 steps, 1e-5 for Adam with 50 units. ADMM continues to residuals "
    "of 1e-12, since a first run to 1e-10 ended 1.7e-8 above the bound.",
    build=_build_optimum,
    measure=_measure_optimum,
    method={"options": {"patterns": "all"}},
    control={"options": {"units": 100}},
    differs="100 hidden units are drawn, and not found",
    judge=_judge_optimum,
    draw=_draw_gaps,
)


def _build_few_steps(scale: Scale, seeds: int) -> Built:
    """Build splits of the Wisconsin data into 398 examples to train on and 171 to test, with standardized columns."""
    table, target = load_breast_cancer(return_X_y=True)
    splits = []
    for seed in range(seeds):
        order = np.random.default_rng(shifted(_FIRST_SPLIT + seed)).permutation(len(target))
        x = np.asarray(table)[order]
        splits.append(((x - x[:398].mean(0)) / x[:398].std(0), 2.0 * target[order] - 1))
    return {"splits": splits}, [Check("training examples", 398, "<=", len(target) - 100)]


def _measure_few_steps(track: Track, splits: Any, shuffled: bool) -> Measured:
    """Measure the test accuracy after a few steps, and that of logistic regression with the right targets."""
    from sklearn.linear_model import LogisticRegression

    steps = [1, 2, 3, 6, 12]
    accuracies = []
    linear = []
    for seed, (x, y) in enumerate(track(splits, "splits"), start=_FIRST_SPLIT):
        targets = np.random.default_rng(shifted(seed)).permutation(y[:398]) if shuffled else y[:398]
        models = [convex_relu(x[:398], targets, patterns=48, steps=n, key=shifted(seed)).model for n in steps]
        accuracies.append([float(np.mean(np.sign(np.asarray(model(x[398:]))[:, 0]) == y[398:])) for model in models])
        linear.append(LogisticRegression().fit(x[:398], y[:398]).score(x[398:], y[398:]))
    return {"steps": steps, "accuracy": accuracies, "logistic regression": linear}


def _effects_of_few_steps(measured: Measured, seeds: int) -> Effects:
    ours = [row[3] for row in measured["accuracy"]]
    baseline = measured["logistic regression"]
    yield difference("accuracy after six steps, less that of logistic regression", ours, baseline, ">", -0.02)


def _judge_few_steps(measured: Measured) -> Checks:
    yield Check("mean accuracy after six steps", float(np.mean(measured["accuracy"], axis=0)[3]), ">=", 0.95)


def _draw_accuracies(measured: Measured, axis: Any) -> None:
    lines = {"48 patterns": measured["accuracy"]}
    curves(
        axis, lines, x=measured["steps"], style="o-", xscale="log", xlabel="steps", ylabel="accuracy on new examples"
    )


FEW_STEPS = Claim(
    name="few-steps",
    statement="The first few steps of ADMM already give a network with high accuracy.",
    refuted_by="After six steps on the breast cancer data, an accuracy on new examples more than 2 points below that "
    "of logistic regression, or below 0.95.",
    kind="comparison",
    source="Abstract and experiments",
    tolerance="High accuracy means within 2 points of logistic regression run to convergence, a strong model for these "
    "data; both have their default penalty. 0.95 is a regression baseline. The way in which patterns are drawn was "
    "chosen on the same data. The data and the margin are ours. Eight splits did not decide, so 60 new ones do; their "
    "interval is over the splits of these 569 examples.",
    build=_build_few_steps,
    measure=_measure_few_steps,
    method={"shuffled": False},
    control={"shuffled": True},
    differs="the training targets are shuffled",
    judge=_judge_few_steps,
    draw=_draw_accuracies,
    seeds={Scale.SMOKE: 1, Scale.SMALL: 60, Scale.FULL: 200},
    effects=_effects_of_few_steps,
)


_RADIUS = 0.1


def _build_worst_inputs(scale: Scale, seeds: int) -> Built:
    """Build points of the plane, labeled by the sign of the product of their coordinates, which are at least 0.15."""
    rng = np.random.default_rng(shifted(0))
    x = rng.uniform(0.15, 1, (40, 2)) * rng.choice([-1.0, 1.0], (40, 2))
    y = np.sign(x[:, 0] * x[:, 1])
    distances = np.max(np.abs(x[y > 0][:, None] - x[y < 0]), axis=2)
    return {"x": x, "y": y}, [Check("distance between the classes", float(distances.min()), ">=", 2 * _RADIUS)]


def _measure_worst_inputs(track: Track, x: Any, y: Any, radius: float) -> Measured:
    """Measure the hinge loss at the worst corner around each example, and what the program promises."""
    (fit,) = track([convex_relu(x, y, loss="hinge", radius=radius, patterns=50)], "runs")
    squares = sum(float(jnp.sum(leaf**2)) for leaf in jax.tree.leaves(fit.model))
    radii = [0.0, 0.025, 0.05, 0.075, 0.1, 0.125, 0.15]
    worst = []
    for attack_radius in radii:
        corners = [x + attack_radius * np.array(signs) for signs in itertools.product((-1, 1), repeat=2)]
        margins = np.min([y * np.asarray(fit.model(corner))[:, 0] for corner in corners], axis=0)
        worst.append(float(np.sum(np.maximum(1 - margins, 0))))
    return {"radii": radii, "worst": worst, "promised": fit.value - _PENALTY / 2 * squares}


def _judge_worst_inputs(measured: Measured) -> Checks:
    yield Check("worst loss − promised loss", measured["worst"][4] - measured["promised"], "<=", 1e-6)


def _draw_worst(measured: Measured, axis: Any) -> None:
    curves(axis, {"worst corners": measured["worst"]}, x=measured["radii"], style="o-", xlabel="radius", ylabel="loss")
    axis.axhline(measured["promised"], color="gray", lw=1)


WORST_INPUTS = Claim(
    name="worst-inputs",
    statement="The loss of the robust program bounds that of the trained network for all inputs within the radius.",
    refuted_by="An example with a corner of the box around it where the loss is higher.",
    kind="bound",
    source="The convex program for adversarial training",
    tolerance="A bound; 1e-6 for rounding.",
    build=_build_worst_inputs,
    measure=_measure_worst_inputs,
    method={"radius": _RADIUS},
    control={"radius": 0.0},
    differs="trained without a radius",
    judge=_judge_worst_inputs,
    draw=_draw_worst,
)

CLAIMS = (OPTIMUM, FEW_STEPS, WORST_INPUTS)
