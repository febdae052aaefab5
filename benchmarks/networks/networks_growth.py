"""How time and memory grow with the size: questions to a trained network, and what changes it.

What is measured, `growth.py` says. Names of methods may be given as arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial, wraps

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.growth import Run, grow
from fallline import certify, landscape, networks
from fallline.networks.activation_patterns import list_patterns
from fallline.parts.attack import worst_inputs
from fallline.parts.linear_bounds import linear_bounds

DRAW = np.random.default_rng(0)


def normal(*shape: int) -> np.ndarray:
    return DRAW.standard_normal(shape).astype(np.float32)


def networks_of(sizes: tuple[int, ...]) -> list[tuple[np.ndarray, np.ndarray]]:
    return [(normal(b, a) * np.float32(np.sqrt(2 / a)), normal(b)) for a, b in zip(sizes, sizes[1:], strict=False)]


def scores(weights: jax.Array, inputs: jax.Array) -> jax.Array:
    return jax.nn.relu(inputs @ weights.T) @ jnp.where(jnp.arange(len(weights)) % 2, 1.0, -1.0)


def matched(n: int) -> Run:
    """128 units each, on n samples."""
    return partial(landscape.match_units, normal(n, 128), normal(n, 128))


def diverse(n: int) -> Run:
    """200 units with 20 inputs, for n examples."""
    return partial(landscape.diversity, scores, normal(200, 20), normal(n, 20), normal(n))


def selected(n: int) -> Run:
    """n sequences of 16 tokens in 24 dimensions."""
    tokens, queries, w = normal(n, 16, 24), normal(n, 24), normal(24, 24)
    return partial(landscape.attention_margin, tokens, queries, w)


def sampled(n: int) -> Run:
    """Three layers of n units, 3,000 paths."""
    return partial(landscape.sample_sparse, networks_of((20, n, n, n, 1)), 3000, normal(200, 20))


def spectrum(n: int) -> Run:
    """A 3 × 3 convolution of n channels on maps of 32 × 32."""
    values = jax.jit(lambda kernel: networks.conv_singular_values(kernel, (32, 32)))
    return partial(values, normal(3, 3, n, n))


def pruned(n: int) -> Run:
    """n weights in two layers."""
    model = [jnp.asarray(normal(100, n // 200)) for _ in range(2)]
    return lambda: networks.prune(model, 0.9).model


def attacked(n: int) -> Run:
    """40 steps for n rows, by a network of 64-200-200-10."""
    network, rows = networks_of((64, 200, 200, 10)), normal(n, 64)

    def loss(x: jax.Array) -> jax.Array:
        for weights, bias in network[:-1]:
            x = jax.nn.relu(x @ weights.T + bias)
        return jax.nn.logsumexp(x @ network[-1][0].T, axis=1)

    return partial(worst_inputs, loss, rows, 0.1)


def bounded(n: int) -> Run:
    """Two hidden layers of n units, one input."""
    model = eqx.nn.MLP(64, 10, n, 2, key=jax.random.key(0))
    return partial(jax.jit(lambda x: linear_bounds(model, x, 0.05)), normal(64))


def patterns(n: int) -> Run:
    """n examples in three dimensions."""
    return partial(list_patterns, normal(n, 3).astype(float), 10**6)


def convex(rows: int, count: int) -> Run:
    """100 steps on 30 features: n rows and 50 patterns, or 400 rows and n patterns."""
    return partial(networks.convex_relu, normal(rows, 30), normal(rows), patterns=count, steps=100)


def kinked_loss(x: jax.Array, normals: jax.Array, center: jax.Array) -> jax.Array:
    return jnp.sum(jnp.abs(normals @ (x - center))) + jnp.sum((x - center) ** 2)


def certified(parameters: int, kinks: int) -> Run:
    """A minimum on kinks: n parameters and 25 kinks, or 800 parameters and n kinks."""
    center, normals = normal(parameters), normal(kinks, parameters)

    def run() -> None:
        assert certify(kinked_loss, center, args=(normals, center), progress=False).is_minimum

    return run


FAMILIES = {
    "certify, parameters": (partial(certified, kinks=25), [100, 400, 1600]),
    "certify, kinks": (partial(certified, 800), [25, 100, 400]),
    "convex_relu, rows": (partial(convex, count=50), [100, 400, 1600]),
    "convex_relu, patterns": (partial(convex, 400), [25, 100, 400]),
    "match_units": (matched, [5000, 20_000, 80_000]),
    "diversity": (diverse, [100, 400, 1600]),
    "attention_margin": (selected, [25, 100, 400]),
    "sample_sparse": (sampled, [100, 400, 1600]),
    "conv_singular_values": (spectrum, [16, 32, 64, 128]),
    "prune": (pruned, [10**5, 10**6, 10**7]),
    "worst_inputs": (attacked, [100, 400, 1600]),
    "linear_bounds": (bounded, [50, 200, 800]),
    "list_patterns": (patterns, [25, 50, 100]),
}


def without_error(make: Callable[[int], Run]) -> Callable[[int], tuple[Run, None]]:
    return wraps(getattr(make, "func", make))(lambda n: (make(n), None))


def main() -> None:
    grow({name: (without_error(FAMILIES[name][0]), FAMILIES[name][1]) for name in sys.argv[1:] or FAMILIES})


if __name__ == "__main__":
    main()
