"""Convergent learning: units of convolutional networks that learnt the digits from different seeds.

The thresholds were fixed before the first run. The paper's networks are far larger and see ImageNet.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Float

from ...landscape.convergent_learning import convergent_learning, match_units
from ...problems.digits import digits
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves

__all__ = ["CLAIMS"]

LAYERS = ("first layer", "second layer")
TRAIN = 1200


def start(key: Array) -> list[Array]:
    """Kernels of 3 × 3 to 16 and 24 channels, and 10 scores, with variance 2 over the inputs of a unit."""
    shapes = (3, 3, 1, 16), (3, 3, 16, 24), (4 * 4 * 24, 10)
    keys = jax.random.split(key, 3)
    return [
        jax.random.normal(k, s) * np.sqrt(2 / np.prod(s[:-1])) for k, s in zip(keys, shapes, strict=True)
    ] + [jnp.zeros(16), jnp.zeros(24)]  # fmt: skip


def around(images: Float[Array, "n h w c"], stride: int) -> Float[Array, "n h2 w2 9c"]:
    """The 3 × 3 pixels around each position, or every other one: a product of matrices is faster than a convolution."""
    _, h, w, _ = images.shape
    wide = jnp.pad(images, ((0, 0), (1, 1), (1, 1), (0, 0)))
    return jnp.concatenate([wide[:, i : i + h : stride, j : j + w : stride] for i in range(3) for j in range(3)], -1)


def layers(weights: list[Array], images: Float[Array, "n 8 8 1"]) -> tuple[Array, Array, Array]:
    """Activations of both convolutional layers, the second at every other position, and the scores."""
    first = jax.nn.relu(around(images, 1) @ weights[0].reshape(-1, 16) + weights[3])
    second = jax.nn.relu(around(first, 2) @ weights[1].reshape(-1, 24) + weights[4])
    return first, second, second.reshape(len(images), -1) @ weights[2]


def loss(weights: list[Array], images: Array, labels: Array) -> Float[Array, ""]:
    return jnp.mean(optax.softmax_cross_entropy_with_integer_labels(layers(weights, images)[2], labels))


@jax.jit
def train(weights: list[Array], images: Array, labels: Array, batches: Array) -> list[Array]:
    """Adam with steps of 2e-3, one for each row of `batches`, the numbers of its examples."""
    method = optax.adam(2e-3)

    def step(carry: Any, batch: Array) -> Any:
        weights, state = carry
        updates, state = method.update(jax.grad(loss)(weights, images[batch], labels[batch]), state)
        return (optax.apply_updates(weights, updates), state), None

    return jax.lax.scan(step, (weights, method.init(weights)), batches)[0][0]


def _networks(scale: Scale, seeds: int) -> Built:
    """The activations of each network before and after training, on digits that it has not seen."""
    pixels, labels = digits()
    order = np.random.default_rng(0).permutation(len(labels))
    images = jnp.asarray(pixels[order].reshape(-1, 8, 8, 1), jnp.float32)
    labels = jnp.asarray(labels[order])
    run, accuracy, found, epochs = jax.jit(layers), [], [], 5 if scale is Scale.SMOKE else 15
    for seed in range(seeds):
        batches = np.concatenate([np.random.default_rng([seed, epoch]).permutation(TRAIN) for epoch in range(epochs)])
        before = start(jax.random.key(seed))
        after = train(before, images[:TRAIN], labels[:TRAIN], jnp.asarray(batches.reshape(-1, 60)))
        *trained, scores = run(after, images[TRAIN:])
        accuracy.append(float(jnp.mean(jnp.argmax(scores, axis=1) == labels[TRAIN:])))
        found.append([[np.asarray(a) for a in part] for part in (run(before, images[TRAIN:])[:2], trained)])
    return {"networks": found}, [Check("least test accuracy of a network", min(accuracy), ">=", 0.9)]


def _common(track: Track, networks: Any, shuffled: bool) -> Measured:
    """Each network with the next one, by layer."""
    measured: dict[str, Any] = {}
    order = np.random.default_rng(1).permutation(len(networks[0][1][0]))
    for k, name in enumerate(track(LAYERS, "layers")):
        rows = []
        for first, second in zip(networks[::2], networks[1::2], strict=True):
            other = second[1][k][order] if shuffled else second[1][k]
            match = match_units(first[1][k], other, untrained=(first[0][k], second[0][k]))
            found = match.predict((0.0, 0.01, 0.03, 0.1))
            sparse = found.error[found.used <= match.layers[0].units / 2]
            rows.append(
                {
                    "best partner": match.greedy.mean,
                    "one to one": match.one_to_one.mean,
                    "shuffled": match.shuffled.one_to_one.mean,
                    "untrained": match.untrained.one_to_one.mean if match.untrained else 0.0,
                    "error of the partner": found.one_to_one,
                    "error of all units": float(found.error[0]),
                    "error of half the units": float(min(sparse, default=1.0)),
                    "mixed clusters": match.clusters(6).mixed,
                }
            )
        matched = match_units(networks[0][1][k], networks[1][1][k][order] if shuffled else networks[1][1][k])
        measured[name] = {
            "means": {key: float(np.mean([row[key] for row in rows])) for key in rows[0]},
            "units": {
                "best partner": np.sort(matched.greedy.values)[::-1].tolist(),
                "one to one": np.sort(matched.one_to_one.values)[::-1].tolist(),
                "examples shuffled": np.sort(matched.shuffled.greedy.values)[::-1].tolist(),
                "in all networks": np.sort(
                    convergent_learning([network[1][k] for network in networks]).found
                )[::-1].tolist(),
            },
        }  # fmt: skip
    return measured


def _shared(measured: Measured) -> Checks:
    for name, layer in measured.items():
        means = layer["means"]
        above = means["one to one"] - means["shuffled"]
        yield Check(f"{name}: one-to-one correlation above that of shuffled examples", above, ">=", 0.2)
        partner = means["error of the partner"]
        yield Check(f"{name}: error of all units over the partner's", means["error of all units"] / partner, "<=", 0.75)
        sparse = means["error of half the units"] / partner
        yield Check(f"{name}: error of at most half of them over the partner's", sparse, "<=", 0.85)
        yield Check(f"{name}: fraction of clusters with units of both", means["mixed clusters"], ">=", 0.8)


def _draw(measured: Measured, *axes: Any) -> None:
    for axis, (name, layer) in zip(axes, measured.items(), strict=True):
        curves(axis, layer["units"], style=".-", xlabel="units, sorted", ylabel="correlation", title=name)


DIGITS = Claim(
    name="digits",
    statement="Networks trained from different seeds share some units one to one; others only as subspaces, in which a "
    "few units of one network predict a unit of the other far better than its best single partner.",
    refuted_by="a one-to-one correlation less than 0.2 above that of shuffled examples; errors of prediction above "
    "0.75 of the partner's with all units or 0.85 with half of them; or less than 80% of clusters with units of both.",
    kind="comparison",
    source="Sections 3 to 5 of the paper, with two convolutional layers on 8 × 8 digits",
    tolerance="Regression baselines. 0.2 is four standard errors of a correlation over 597 images and more. With 8 or "
    "9 clusters, as by default, 0.81 of those in the second layer have units of both.",
    seeds={Scale.SMOKE: 2, Scale.SMALL: 8, Scale.FULL: 40},
    build=_networks,
    measure=_common,
    method={"shuffled": False},
    control={"shuffled": True},
    differs="the second network sees the digits in another order",
    judge=_shared,
    draw=_draw,
    panels=2,
    precision=32,
)

CLAIMS = (DIGITS,)
