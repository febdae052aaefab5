"""Pruning all layers together: better than the same fraction of each, and a minimum where layers are narrow."""

from __future__ import annotations

import functools
import itertools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, PyTree

from ...networks.global_magnitude_pruning import masked, prune
from ...parts.dense import DenseNetwork, dense_network
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..convolutional import Convolutional
from ..effects import Effects, difference
from ..network import split
from ..seeds import shifted

__all__ = ["CLAIMS"]

WIDE = (64, 300, 100, 10)
NARROW = (64, *[64] * 8, 10)
CHANNELS = (16, 32, 32)


def _start(rng: np.random.Generator, sizes: tuple[int, ...]) -> Any:
    """Draw He's initialization of a dense network, or for `CHANNELS` of a convolutional one."""
    if sizes == CHANNELS:
        return Convolutional(rng, 8, sizes)
    layers = [(rng.standard_normal((b, a)) * np.sqrt(2 / a), np.zeros(b)) for a, b in itertools.pairwise(sizes)]
    return dense_network(jax.tree.map(np.float32, layers))


@functools.partial(jax.jit, static_argnames="steps")
def _train(network: Any, mask: PyTree, pixels: Array, labels: Array, key: Array, steps: int) -> Any:
    """Train by Adam on minibatches of 64 digits, with steps that fall to 0. Pruned weights stay 0."""
    transformation = optax.chain(optax.adam(optax.cosine_decay_schedule(2e-3, steps)), masked(mask))

    def loss(network: DenseNetwork, step: Array) -> Array:
        rows = jax.random.randint(jax.random.fold_in(key, step), (64,), 0, len(pixels))
        return jnp.mean(optax.softmax_cross_entropy_with_integer_labels(network(pixels[rows]), labels[rows]))

    return run_optimizer(transformation, loss, network, jnp.arange(steps)).params


@functools.cache
def _network_and_accuracy(seed: int, sizes: tuple[int, ...], steps: int) -> tuple[DenseNetwork, float]:
    """Return a trained network and its accuracy, which the claim and its control share."""
    start = _start(np.random.default_rng(shifted(seed)), sizes)
    (pixels, labels), _ = split(1200)
    full_mask = jax.tree.map(lambda a: jnp.ones(a.shape, bool), start)
    trained = _train(start, full_mask, pixels, labels, jax.random.key(shifted(seed)), steps)
    return trained, _accuracy(trained)


def _accuracy(network: DenseNetwork) -> float:
    test, truth = split(1200)[1]
    return float(jnp.mean(jnp.argmax(network(test), axis=1) == truth))


def _build_networks(scale: Scale, seeds: int, *, sizes: tuple[int, ...], sparsity: float) -> Built:
    steps = {Scale.SMOKE: 300, Scale.SMALL: 1000, Scale.FULL: 10_000}[scale]
    accuracy = min(_network_and_accuracy(seed, sizes, steps)[1] for seed in range(seeds))
    return {"sizes": sizes, "sparsity": sparsity, "steps": steps, "seeds": seeds}, [
        Check("least accuracy of the networks before", accuracy, ">=", 0.85)
    ]


def _measure_pruning(
    track: Track, sizes: tuple[int, ...], sparsity: float, steps: int, seeds: int, options: dict[str, Any]
) -> Measured:
    """Measure the accuracies after pruning and training on for half as many steps, beside the plain alternative."""
    measured: dict[str, Any] = {"accuracy": [], "alternative": [], "before": [], "count": []}
    alternative: Any = {"method": "global"} if "minimum" in options else {"method": "uniform"}
    (pixels, labels), _ = split(1200)
    for seed in track(range(seeds), "seeds"):
        network, accuracy = _network_and_accuracy(seed, sizes, steps)
        measured["before"].append(accuracy)
        for name, pruning in (("accuracy", options), ("alternative", alternative)):
            pruned = prune(network, sparsity, **pruning, paper=pruning.get("method", "global") == "global")
            after = _train(pruned.model, pruned.mask, pixels, labels, jax.random.key(shifted(seed)), steps // 2)
            measured[name].append(_accuracy(after))
        measured["count"].append(sum(int(jnp.sum(a != 0)) for a in after.weights))
    weights = sum(a.size for a in _network_and_accuracy(0, sizes, steps)[0].weights)
    return {**measured, "wanted": weights - round(sparsity * weights)}


def _judge_gain(measured: Measured, margin: float) -> Checks:
    gain = np.mean(measured["accuracy"]) - np.mean(measured["alternative"])
    yield Check("accuracy gained, mean over seeds", float(gain), ">=", margin)
    yield Check("weights too many after training on", float(max(measured["count"]) - measured["wanted"]), "<=", 0.0)


def _effects_of_pruning(measured: Measured, seeds: int) -> Effects:
    yield difference("accuracy gained", measured["accuracy"], measured["alternative"], ">")


POOLED = Claim(
    name="pooled",
    statement="With 5% of the weights left, the largest of all layers together do better than the largest of each.",
    refuted_by="A mean accuracy after fine-tuning that is less than 5 points above that of equal fractions.",
    kind="comparison",
    source="The comparison on image data; here handwritten digits and a dense network of 64-300-100-10",
    tolerance="Regression baselines. The experiment was changed after a first run: it left 1%, 502 weights, with "
    "which both networks guessed.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    build=functools.partial(_build_networks, sizes=WIDE, sparsity=0.95),
    measure=_measure_pruning,
    method={"options": {"method": "global"}},
    control={"options": {"method": "uniform"}},
    differs="the same fraction of each layer",
    judge=functools.partial(_judge_gain, margin=0.05),
    precision=32,
    finding="On these small digits it is the other way round, by {-100 * effects/0/value:.0f} to "
    "{-100 * confirmation/effects/0/value:.0f} points. The first layer has few inputs and therefore the largest "
    "weights, so that the second keeps almost none. In a convolutional network the small layers are the ones worth "
    "keeping.",
    effects=_effects_of_pruning,
)

MINIMUM = Claim(
    name="minimum",
    statement="In a deep and narrow network a minimum of 64 weights a layer saves what pruning all layers together "
    "destroys, with 5% of the weights left.",
    refuted_by="A mean accuracy after fine-tuning that is less than 4 points above that without a minimum.",
    kind="comparison",
    source="The minimum threshold; here handwritten digits and eight hidden layers of 64 units",
    tolerance="Regression baselines.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    build=functools.partial(_build_networks, sizes=NARROW, sparsity=0.95),
    measure=_measure_pruning,
    method={"options": {"minimum": 64}},
    control={"options": {"minimum": 0}},
    differs="no minimum",
    judge=functools.partial(_judge_gain, margin=0.04),
    precision=32,
    finding="The mean gain is {100 * effects/0/value:.0f} points, but its interval over five seeds includes 0.",
    effects=_effects_of_pruning,
)

CONVOLUTIONAL = Claim(
    name="convolutional",
    statement="In a convolutional network with 5% of the weights left, the largest of all layers together do better "
    "than the largest of each.",
    refuted_by="A mean accuracy after fine-tuning that is less than 1 point above that of equal fractions.",
    kind="comparison",
    source="The comparison on image data; here handwritten digits and three convolutions of 16, 32 and 32 channels",
    tolerance="1 point is six test images. This experiment was added after `pooled` had failed, because the paper's "
    "networks are convolutional.",
    seeds={Scale.SMOKE: 1, Scale.SMALL: 5, Scale.FULL: 20},
    build=functools.partial(_build_networks, sizes=CHANNELS, sparsity=0.95),
    measure=_measure_pruning,
    method={"options": {"method": "global"}},
    control={"options": {"method": "uniform"}},
    differs="the same fraction of each layer",
    judge=functools.partial(_judge_gain, margin=0.01),
    precision=32,
    effects=_effects_of_pruning,
)

CLAIMS = (POOLED, MINIMUM, CONVOLUTIONAL)
