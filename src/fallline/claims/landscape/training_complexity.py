"""Learning by degree: curves as predicted, a degree out of reach, waves that are not found, a signal lost in noise."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array

from ...landscape.harmonics import count_harmonics_by_degree, evaluate_legendre_polynomials, harmonic_spectrum
from ...landscape.training_complexity import gradient_signal, hard_family, training_complexity
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves
from ..seeds import shifted

__all__ = ["CLAIMS"]


# ---- learning curves ------------------------------------------------------------------------------------


def _build_curves(scale: Scale, seeds: int) -> Built:
    """Choose the numbers of units and examples."""
    units, examples = {Scale.SMOKE: (2000, 1000), Scale.SMALL: (4000, 3000), Scale.FULL: (20_000, 15_000)}[scale]
    return {"units": units, "examples": examples}, [
        Check("examples for each harmonic", examples / count_harmonics_by_degree(5, 4).sum(), ">=", 5.0),
    ]


def _biased_relu(t: Array) -> Array:
    return jax.nn.relu(t + 0.25)


def _measure_curves(track: Track, units: int, examples: int, activation: Any) -> Measured:
    """Measure what is left of the degrees 1 to 4 in five dimensions."""
    result = training_complexity(5, 4, activation, steps=[10, 100, 500, 2000], units=units, examples=examples)
    return {
        "steps": result.steps.tolist(),
        "measured": result.measured.tolist(),
        "predicted": result.predicted.tolist(),
    }


def _judge_curves(measured: Measured) -> Checks:
    observed = np.asarray(measured["measured"])
    predicted = np.asarray(measured["predicted"])
    yield Check(
        "largest distance of degrees 1, 2 and 4 from theory",
        np.abs(observed - predicted)[:, [0, 1, 3]].max(),
        "<=",
        0.2,
    )
    yield Check("least fraction of degree 3 that is left", float(observed[:, 2].min()), ">=", 0.9)


def _draw_curves(measured: Measured, axis: Any) -> None:
    for name, style in (("measured", "o"), ("predicted", "-")):
        hidden = "_" if name == "predicted" else ""  # from the legend
        lines = {f"{hidden}degree {k + 1}": line for k, line in enumerate(np.transpose(measured[name]))}
        curves(
            axis,
            lines,
            measured["steps"],
            style=style,
            xscale="log",
            xlabel="step",
            ylabel="share left, predicted (lines)",
        )


CURVES = Claim(
    name="curves",
    statement="Gradient descent on the output weights of a ReLU network learns the harmonics of a target in the order "
    "of their degrees, at the predicted speeds, and never that of degree 3.",
    refuted_by="A projection more than 0.2 away from (1 − ηa_k²)ᵗ, or degree 3 learned by more than a tenth.",
    kind="rate",
    source="The operator of gradient descent and the theorem of Funk and Hecke; sizes are our own",
    tolerance="Regression baselines. They allow for the error of finite samples.",
    build=_build_curves,
    measure=_measure_curves,
    method={"activation": jax.nn.relu},
    control={"activation": _biased_relu},
    differs="all units have a bias of 0.25",
    judge=_judge_curves,
    draw=_draw_curves,
    precision=32,
)


# ---- a trained network ----------------------------------------------------------------------------------


def _build_reach(scale: Scale, seeds: int) -> Built:
    """Build a sum of harmonics of the degrees 1 to 4, of energy 1 each, at random points of five dimensions.

    At the scale `smoke` degree 4 is left out: it is not learnt in so few steps.
    """
    degrees, steps = {Scale.SMOKE: (3, 1000), Scale.SMALL: (4, 3000), Scale.FULL: (4, 30_000)}[scale]
    inputs = np.random.default_rng(shifted(0)).standard_normal((6000, 5)).astype(np.float32)
    inputs /= np.linalg.norm(inputs, axis=1, keepdims=True)
    parts = np.stack(evaluate_legendre_polynomials(inputs[:, 0], 5, degrees)[1:]) * np.sqrt(
        count_harmonics_by_degree(5, degrees)[1:, None]
    )
    return {"inputs": inputs, "target": parts.sum(0, dtype=np.float32), "steps": steps}, [
        Check("energy of the target for each degree, apart from 1", abs(float(np.mean(parts**2)) - 1), "<=", 0.2),
    ]


@functools.partial(jax.jit, static_argnames="steps")
def _held_out_residual(inputs: Array, target: Array, biases: Array, steps: int) -> Array:
    """Train both layers of 100 ReLUs by Adam on two thirds of the examples, and return the residual on the rest.

    With `biases` = 0 these stay at 0.
    """
    train = 2 * len(inputs) // 3
    first, second = jax.random.split(jax.random.key(shifted(0)))
    start = jax.random.normal(first, (inputs.shape[1], 100)), jnp.zeros(100), jax.random.normal(second, (100,)) / 100

    def residual(x: Any, part: slice) -> Array:
        return target[part] - jax.nn.relu(inputs[part] @ x[0] + biases * x[1]) @ x[2]

    def loss(x: Any, _: Array) -> Array:
        return jnp.mean(residual(x, slice(train)) ** 2)

    adam = optax.adam(optax.cosine_decay_schedule(1e-2, steps))
    return residual(run_optimizer(adam, loss, start, jnp.arange(steps)).params, slice(train, None))


def _measure_reach(track: Track, inputs: Any, target: Any, steps: int, biases: float) -> Measured:
    """Measure the energy of each degree in the residual of the trained network."""
    spectrum = harmonic_spectrum(
        _held_out_residual(inputs, target, biases, steps), inputs[-len(inputs) // 3 :], degrees=4
    )
    return {"energy": (spectrum.energy * spectrum.mean_square).tolist(), "reachable": spectrum.reachable.tolist()}


def _judge_reach(measured: Measured) -> Checks:
    energy = np.asarray(measured["energy"])
    yield Check("energy of degree 3 in the residual", float(energy[3]), ">=", 0.8)
    yield Check("largest energy of the other degrees", float(np.delete(energy, 3).max()), "<=", 0.1)


def _draw_left(measured: Measured, axis: Any) -> None:
    axis.bar(range(5), measured["energy"])
    axis.set(xlabel="degree", ylabel="energy in the residual")


REACH = Claim(
    name="reach",
    statement="The spectrum of the residual on new examples shows what a fully trained ReLU network without biases "
    "cannot learn: degree 3.",
    refuted_by="Less than 0.8 of the energy of degree 3 left in the residual, or more than 0.1 of another degree.",
    kind="invariance",
    source="Odd harmonics from degree 3 on have the coefficient 0; the experiment is our own",
    tolerance="0.8 and 0.1 for errors of finite samples. The first run looked at the examples of the training, where "
    "the network had memorized half of degree 3; the thresholds are those fixed before.",
    build=_build_reach,
    measure=_measure_reach,
    method={"biases": 0.0},
    control={"biases": 1.0},
    differs="the units have biases, which are trained too",
    judge=_judge_reach,
    draw=_draw_left,
    precision=32,
    finding="Degree 3 stays unlearned on both sets of seeds. The largest energy left of another degree is "
    "{checks/1/value:.2f} on the first set, and {confirmation/checks/1/value:.2f} on the fresh one.",
)


# ---- waves ----------------------------------------------------------------------------------------------


def _build_waves(scale: Scale, seeds: int) -> Built:
    """Choose the frequencies, and how long a network is trained on 20,000 Gaussian inputs of 30 dimensions."""
    epochs = {Scale.SMOKE: 10, Scale.SMALL: 40, Scale.FULL: 400}[scale]
    return {"epochs": epochs, "frequencies": (1, 5) if scale is Scale.SMOKE else (1, 2, 3, 4, 5, 6)}, []


@functools.partial(jax.jit, static_argnames="epochs")
def _train_and_score(inputs: Array, values: Array, epochs: int) -> Array:
    """Return R² on the last third of the examples, after Adam has trained 100 ReLUs on the others."""
    train = 2 * len(inputs) // 3
    first, second = jax.random.split(jax.random.key(shifted(0)))
    size = inputs.shape[1]
    start = jax.random.normal(first, (size, 100)) / np.sqrt(size), jnp.zeros(100), jnp.zeros(100), jnp.zeros(())

    def errors(x: Any, rows: Array, targets: Array) -> Array:
        return (jax.nn.relu(rows @ x[0] + x[1]) @ x[2] + x[3] - targets) ** 2

    def loss(x: Any, batch: Array) -> Array:
        return jnp.mean(errors(x, inputs[batch], values[batch]))

    orders = jax.lax.map(lambda key: jax.random.permutation(key, train), jax.random.split(second, epochs))
    batches = orders[:, : train // 200 * 200].reshape(-1, 200)
    adam = optax.adam(optax.cosine_decay_schedule(1e-2, len(batches)))
    x = run_optimizer(adam, loss, start, batches).params
    return 1 - jnp.mean(errors(x, inputs[train:], values[train:])) / jnp.var(values[train:])


def _measure_waves(track: Track, epochs: int, frequencies: Any, known: bool) -> Measured:
    """Measure R² for waves of rising frequency. If the direction is `known`, the network sees that coordinate only."""
    measured: dict[str, float] = {}
    for frequency in track(frequencies, "frequencies"):
        family = hard_family("waves", 30, frequency)
        inputs, values = family.draw(30_000)
        if known:
            inputs = inputs[:, :1]
            values = family.profile(inputs)
        measured[str(frequency)] = float(_train_and_score(inputs, values[:, 0], epochs))
    return {"R²": measured}


def _judge_waves(measured: Measured) -> Checks:
    yield Check("R² for frequency 1", measured["R²"]["1"], ">=", 0.95)
    high = [value for frequency, value in measured["R²"].items() if int(frequency) >= 5]
    yield Check("largest R² for frequencies 5 and 6", max(high), "<=", 0.05)


def _draw_fits(measured: Measured, axis: Any) -> None:
    curves(axis, {"R²": list(measured["R²"].values())}, measured["R²"], style="o-", xlabel="frequency", ylabel="R²")


WAVES = Claim(
    name="waves",
    statement="A network learns cos(ω w·x) for ω = 1, and nothing of it for ω = 5 and 6, although it is a function of "
    "one coordinate.",
    refuted_by="R² on new examples below 0.95 for ω = 1, or above 0.05 for ω = 5 or 6.",
    kind="comparison",
    source="The phase transition in the experiments of Song et al. 2017; sizes are our own",
    tolerance="Regression baselines.",
    build=_build_waves,
    measure=_measure_waves,
    method={"known": False},
    control={"known": True},
    differs="the direction w is known: the network sees w·x alone",
    judge=_judge_waves,
    draw=_draw_fits,
    precision=32,
)


# ---- the signal in the gradient -------------------------------------------------------------------------

FREQUENCIES = {"waves": (0.5, 1, 2, 3, 4), "networks": (0.5, 1, 2, 3, 4), "harmonics": (1, 2, 3, 4, 6)}


def _build_signal(scale: Scale, seeds: int) -> Built:
    """Choose the frequencies of each family."""
    return {"families": {"waves": (0.5, 4)} if scale is Scale.SMOKE else FREQUENCIES}, []


def _predict(x: Any, inputs: Array) -> Array:
    return jax.nn.relu(inputs @ x[0] + x[1]) @ x[2]


def _measure_signal(track: Track, families: Any, dimension: int) -> Measured:
    """Measure the signal over noise in the gradients of a random network, from 20,000 examples, by frequency."""
    rng = np.random.default_rng(shifted(0))
    measured: dict[str, list[float]] = {}
    shapes = (dimension, 100), (100,), (100,)
    model = [(rng.standard_normal(s) / np.sqrt(s[0])).astype(np.float32) for s in shapes]
    for kind in track(families, "families"):
        signals = [gradient_signal(_predict, model, hard_family(kind, dimension, f)) for f in families[kind]]
        measured[kind] = [report.signal / report.noise for report in signals]
    return {"frequencies": dict(families), "ratio": measured}


def _judge_signal(measured: Measured) -> Checks:
    ratios = np.asarray(list(measured["ratio"].values()))
    yield Check("least ratio of signal to noise at the lowest frequency", float(ratios[:, 0].min()), ">=", 5.0)
    yield Check("largest ratio at the highest frequency", float(ratios[:, -1].max()), "<=", 0.5)


def _draw_signals(measured: Measured, axis: Any) -> None:
    for kind, ratios in measured["ratio"].items():
        axis.plot(measured["frequencies"][kind], np.maximum(ratios, 1e-3), "o-", label=kind)
    axis.set(xlabel="frequency, or degree", ylabel="signal over noise", yscale="log")
    axis.legend(frameon=False, fontsize="small")


SIGNAL = Claim(
    name="signal",
    statement="With the frequency of the targets the part of the gradient that tells them apart sinks into the noise "
    "of 20,000 examples, for each of the three families.",
    refuted_by="A ratio of signal to noise below 5 at the lowest frequency, or above 0.5 at the highest.",
    kind="comparison",
    source="The small correlations of which lower bounds for statistical queries are made; sizes are our own",
    tolerance="Regression baselines.",
    build=_build_signal,
    measure=_measure_signal,
    method={"dimension": 20},
    control={"dimension": 2},
    differs="the inputs have two dimensions, where few directions are far from each other",
    judge=_judge_signal,
    draw=_draw_signals,
    precision=32,
)

CLAIMS = (CURVES, REACH, WAVES, SIGNAL)
