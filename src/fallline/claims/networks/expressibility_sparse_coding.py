"""Depth multiplies pieces, exact training beats restarts, and the atoms are nearly critical for an autoencoder."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array

from ...networks.approximation.expressibility_sparse_coding import dictionary_criticality, least_units, zigzag_network
from ...networks.approximation.linear_pieces import linear_pieces
from ...networks.convex.exact_training import exact_train
from .._training import run_optimizer
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track
from ..drawing import curves

__all__ = ["CLAIMS"]


def _build_depth(scale: Scale, seeds: int) -> Built:
    """Choose the widths and depths of zigzag networks, which turn at random points."""
    return {"sizes": [(2, 3), (2, 6), (3, 4), (4, 3)]}, [
        Check("pieces of the largest, as 64 bits can tell", 81, "<=", 1e6)
    ]


def _measure_depth(track: Track, sizes: Any, deep: bool) -> Measured:
    """Count the linear pieces of networks with w k units: k layers of w, or one layer of w k."""
    measured: dict[str, list[float]] = {"units": [], "pieces": [], "expected": [], "needed in one layer": []}
    for width, depth in track(sizes, "networks"):
        turns = np.sort(np.random.default_rng(width).uniform(0.1, 0.9, width * (1 if deep else depth) - 1))
        network = zigzag_network(width, depth, turns) if deep else zigzag_network(width * depth, 1, turns)
        measured["units"].append(width * depth)
        measured["pieces"].append(len(linear_pieces(network, [0.0], [1.0])))
        measured["expected"].append(width**depth)
        measured["needed in one layer"].append(least_units(width, depth, 1))
    return measured


def _judge_depth(measured: Measured) -> Checks:
    errors = np.abs(np.subtract(measured["pieces"], measured["expected"]))
    yield Check("largest difference of the number of pieces from w^k", float(errors.max()), "<=", 0.0)


DEPTH = Claim(
    name="depth",
    statement="k layers of w units have w^k linear pieces, where one layer of as many units has w k.",
    refuted_by="A network with another number of pieces.",
    kind="invariance",
    source="The family of hard functions, with any turning points",
    tolerance="An exact count.",
    build=_build_depth,
    measure=_measure_depth,
    method={"deep": True},
    control={"deep": False},
    differs="all units in one layer",
    judge=_judge_depth,
)


def _build_exact(scale: Scale, seeds: int) -> Built:
    """Build eight points on a line with random targets."""
    rng = np.random.default_rng(3)
    x = np.sort(rng.uniform(-1, 1, 8))
    y = rng.standard_normal(8)
    steps = {Scale.SMOKE: 2000, Scale.SMALL: 8000, Scale.FULL: 50_000}[scale]
    return {"x": x, "y": y, "steps": steps}, [Check("largest |x|", float(np.abs(x).max()), "<=", 1.0)]


def _measure_exact(track: Track, x: Any, y: Any, steps: int, exact: bool) -> Measured:
    """Measure the least sum of squares of two units: exact, on a grid of kinks, and of 15 training runs with Adam."""

    def loss(w: Array) -> Array:
        return jnp.sum((jax.nn.relu(jnp.outer(x, w[0]) + w[1]) @ w[2] - y) ** 2)

    def train(key: Array) -> Array:
        start = jax.random.normal(key, (3, 2))
        return loss(run_optimizer(optax.adam(1e-2), lambda w, _: loss(w), start, jnp.arange(steps)).params)

    restarts = jax.jit(jax.vmap(train))(jax.random.split(jax.random.key(0), 15))
    best = float(jnp.min(restarts))
    tested = exact_train(x, y, 2).loss if exact else best
    return {"restarts": np.asarray(restarts).tolist(), "best": best, "tested": tested, "grid": _best_loss_on_grid(x, y)}


def _best_loss_on_grid(x: np.ndarray, y: np.ndarray) -> float:
    """Return the least sum of squares with both kinks among 200 places."""
    columns = [np.maximum(side * (x - kink), 0) for kink in np.linspace(-1.2, 1.2, 200) for side in (1, -1)]
    columns = np.array([c for c in columns if c.any()])
    gram = columns @ columns.T
    image = columns @ y
    i, j = np.triu_indices(len(columns), 1)
    det = gram[i, i] * gram[j, j] - gram[i, j] ** 2
    is_regular = det > 1e-9 * gram[i, i] * gram[j, j]
    i = i[is_regular]
    j = j[is_regular]
    det = det[is_regular]
    gain = (gram[j, j] * image[i] ** 2 - 2 * gram[i, j] * image[i] * image[j] + gram[i, i] * image[j] ** 2) / det
    return float(y @ y - gain.max())


def _judge_exact(measured: Measured) -> Checks:
    yield Check("loss, relative to the best of 15 training runs", measured["tested"] / measured["best"], "<=", 1.0)
    yield Check(
        "loss, relative to the best on a fine grid of kinks", measured["tested"] / measured["grid"], "<=", 1.001
    )


EXACT = Claim(
    name="exact",
    statement="Trying all ways in which two units can be on finds the global minimum, which 15 training runs miss.",
    refuted_by="A training run, or two kinks on a fine grid, with a smaller loss.",
    kind="exact recovery",
    source="The algorithm for exact empirical risk minimization; the data are ours",
    tolerance="0.1% for the distance of the grid's kinks.",
    build=_build_exact,
    measure=_measure_exact,
    method={"exact": True},
    control={"exact": False},
    differs="the best of 15 training runs with Adam",
    judge=_judge_exact,
)


def _build_critical(scale: Scale, seeds: int) -> Built:
    """Build random atoms in 64 and 256 dimensions, twice as many, and signals of two atoms each."""
    sizes = {Scale.SMOKE: (64, 256), Scale.SMALL: (64, 256), Scale.FULL: (64, 256, 1024)}[scale]
    return {"sizes": sizes}, [Check("atoms in a signal", 2.0, ">=", 1.0)]


def _measure_critical(track: Track, sizes: Any, shift: float) -> Measured:
    """Measure the scaled gradient at the atoms plus noise of length `shift`, relative to that at a distance of 0.6."""
    measured: dict[str, list[float]] = {"dimension": [], "ratio": []}
    for n in track(sizes, "dimensions"):
        rng = np.random.default_rng(n)
        atoms, noise = rng.standard_normal((2, 2 * n, n)) / np.sqrt(n)
        atoms /= np.linalg.norm(atoms, axis=1, keepdims=True)
        codes = np.zeros((4000, 2 * n))
        for row in codes:
            row[rng.choice(2 * n, 2, replace=False)] = rng.uniform(1, 2, 2)
        threshold = 4.5 * np.sqrt(2 / n)

        def gradient(
            distance: float, atoms: Any = atoms, noise: Any = noise, codes: Any = codes, threshold: float = threshold
        ) -> float:
            moved = atoms + distance * noise
            moved /= np.linalg.norm(moved, axis=1, keepdims=True)
            return dictionary_criticality(moved, codes @ atoms, threshold, codes).gradient

        measured["dimension"].append(n)
        measured["ratio"].append(gradient(shift) / gradient(0.6))
    return measured


def _judge_critical(measured: Measured) -> Checks:
    ratios = measured["ratio"]
    yield Check("gradient at 256 dimensions, relative to that at a distance of 0.6", ratios[1], "<=", 0.8)
    yield Check("largest ratio to the dimension before", float(np.max(np.divide(ratios[1:], ratios[:-1]))), "<=", 0.99)


def _draw_gradients(measured: Measured, axis: Any) -> None:
    curves(axis, {"at the atoms": measured["ratio"]}, x=measured["dimension"], style="o-", xlabel="dimension")


CRITICAL = Claim(
    name="critical",
    statement="At the atoms from which sparse signals are made the gradient of an autoencoder is smaller than nearby, "
    "the more so in more dimensions.",
    refuted_by="A gradient of more than 0.8 times that at a distance of 0.6, or no fall with the dimension.",
    kind="comparison",
    source="The asymptotic criticality of the dictionary; sizes are ours",
    tolerance="Regression baselines.",
    build=_build_critical,
    measure=_measure_critical,
    method={"shift": 0.0},
    control={"shift": 0.6},
    differs="a dictionary at a distance of 0.6 from the atoms",
    judge=_judge_critical,
    draw=_draw_gradients,
)

CLAIMS = (DEPTH, EXACT, CRITICAL)
