"""How time and memory grow with the size: transport, DAG learning, labels from few examples or from bits.

What is measured, `growth.py` says. Names of families may be given as arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial

import jax

jax.config.update("jax_enable_x64", True)

import numpy as np  # noqa: E402

from benchmarks.growth import Error, Run, grow  # noqa: E402
from fallline import clustering, structure, transport  # noqa: E402

Made = tuple[Run, Error | None]


def _clouds(n: int) -> tuple[np.ndarray, np.ndarray]:
    draw = np.random.default_rng(0)
    return draw.random((n, 2)), draw.random((n, 2)) ** 2


def entropic(n: int) -> Made:
    """n points to n points in the plane, η = 1200, to a marginal error of 1e-8."""
    return partial(transport.sinkhorn_newton_sparse, *_clouds(n)), lambda plan: 100 * float(plan.marginal_error)


def sparse(n: int) -> Made:
    """n points to n points, with 10 partners for each: 20 steps, and the plan refitted."""
    return partial(transport.sparsity_constrained_ot, *_clouds(n), 10, steps=20), None


def mapped(n: int) -> Made:
    """20 steps on batches of n points, and the report on the map."""
    return partial(transport.monge_gap, *_clouds(n), batch_size=n, steps=20), None


def graph(d: int) -> Made:
    """n variables with about 2n edges, from 1,000 rows and a random order."""
    draw = np.random.default_rng(0)
    weights = np.triu(draw.random((d, d)) < 4 / d, 1) * draw.uniform(0.5, 2, (d, d)) * draw.choice([-1, 1], (d, d))
    return partial(structure.notears_topo, draw.standard_normal((1000, d)) @ np.linalg.inv(np.eye(d) - weights)), None


def _classes(n: int) -> tuple[np.ndarray, np.ndarray]:
    draw, labels = np.random.default_rng(0), np.arange(n) % 5
    return draw.standard_normal((5, 64))[labels] + 2 * draw.standard_normal((n, 64)), labels


def few_labels(n: int) -> Made:
    """n points of 64 features in 5 classes, 25 of them with a label."""
    points, labels = _classes(n)
    return partial(clustering.transductive_few_shot, points, np.where(np.arange(n) < 25, labels, -1)), None


def bits(n: int, levels: int = 8) -> Made:
    """Labeled points as 200 bits: n points and 8 levels, or 500 points and n levels."""
    return partial(clustering.simple_binary_classification, *_classes(n), levels=levels), None


FAMILIES: dict[str, tuple[Callable[[int], Made], list[int]]] = {
    "sinkhorn_newton_sparse": (entropic, [250, 500, 1000]),
    "sinkhorn_newton_sparse, plan not stored": (entropic, [2000, 4000, 8000]),
    "sparsity_constrained_ot": (sparse, [250, 500, 1000]),
    "monge_gap": (mapped, [128, 256, 512]),
    "notears_topo": (graph, [50, 100, 200]),
    "transductive_few_shot": (few_labels, [2048, 4096, 8192]),
    "simple_binary_classification": (bits, [500, 2000, 8000]),
    "simple_binary_classification, levels": (partial(bits, 500), [8, 16, 32]),
}

if __name__ == "__main__":
    grow({name: family for name, family in FAMILIES.items() if name in (sys.argv[1:] or FAMILIES)})
