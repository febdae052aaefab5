"""Sinkhorn–Newton–Sparse: a few sparse Newton steps after a few of Sinkhorn's, against Sinkhorn's alone."""

from __future__ import annotations

from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ...problems.digits import digits
from ...transport import costs, sinkhorn, sinkhorn_newton_sparse
from ..claim import Built, Check, Checks, Claim, Measured, Scale, Track

__all__ = ["CLAIMS"]

TOLERANCE = 1e-8
NEWTON = 15  # the most Newton steps that the claims allow


def _instance(cost: Array, a: Any, b: Any, eta: float, updates: int, kept: float, times: int) -> Built:
    """A problem, and the error of Sinkhorn's algorithm after `times` as many steps as the method may take."""
    most = times * (updates + NEWTON)
    alone = float(sinkhorn(costs(cost), a, b, eta=eta, tolerance=TOLERANCE, steps=most).marginal_error)
    given = {"cost": cost, "a": a, "b": b, "eta": eta, "warm_up": updates, "density": kept / len(cost)}
    return {**given, "alone": alone, "most": most}, [Check("least weight", float(min(a.min(), b.min())), ">=", 1e-9)]


def _random(scale: Scale, seeds: int) -> Built:
    """Random assignment: costs uniform between 0 and 1."""
    n = {Scale.SMOKE: 200, Scale.SMALL: 500, Scale.FULL: 1000}[scale]
    cost = jnp.asarray(np.random.default_rng(0).random((n, n)))
    same = np.full(n, 1 / n)
    return _instance(cost, same, same, 1200.0, 20, 15, 100)


def _image(pixels: Float[np.ndarray, "8 8"], repeats: int) -> Float[np.ndarray, " n"]:
    """Brightness as a distribution, with 1% of the largest added everywhere."""
    large = np.kron(pixels, np.ones((repeats, repeats))).ravel()
    return (large + 0.01 * large.max()) / np.sum(large + 0.01 * large.max())


def _images(scale: Scale, seeds: int) -> Built:
    """Two digits, and the sum of the distances along both axes between their pixels."""
    images, _ = digits()
    repeats = {Scale.SMOKE: 2, Scale.SMALL: 3, Scale.FULL: 4}[scale]
    one, other = (_image(np.asarray(images[i], np.float64).reshape(8, 8), repeats) for i in (0, 1))
    places = np.stack(np.meshgrid(np.arange(8 * repeats), np.arange(8 * repeats)), axis=-1).reshape(-1, 2)
    cost = np.abs(places[:, None] - places).sum(axis=-1)
    return _instance(jnp.asarray(cost / cost.max()), one, other, 200.0, 200, 40, 5)


def _measure(track: Track, alone: float, most: int, **method: Any) -> Measured:
    plan = sinkhorn_newton_sparse(tolerance=TOLERANCE, **method)
    return {
        "newton": int(plan.newton_steps),
        "products": int(plan.products),
        "errors": [float(error) for error in plan.errors],
        "sinkhorn_steps": most,
        "sinkhorn_error": alone,
    }


def _judge(measured: Measured) -> Checks:
    yield Check("marginal error", measured["errors"][-1], "<=", TOLERANCE)
    yield Check("Newton steps", measured["newton"], "<=", NEWTON)
    yield Check("error of Sinkhorn's steps alone", measured["sinkhorn_error"], ">=", 10 * TOLERANCE)


def _draw(measured: Measured, axes: Any) -> None:
    axes.semilogy(measured["errors"], marker="o", label="Newton steps")
    axes.axhline(
        measured["sinkhorn_error"], color="gray", ls="--", label=f"Sinkhorn, {measured['sinkhorn_steps']:,} steps"
    )
    axes.set(xlabel="Newton step", ylabel="marginal error")
    axes.legend()


def _claim(name: str, build: Any, what: str, factor: str, tolerance: str) -> Claim:
    return Claim(
        name=name,
        statement=f"{what}: a few sparse Newton steps after Sinkhorn's reach full precision in {factor} fewer steps.",
        refuted_by=f"more than {NEWTON} Newton steps to a marginal error of 1e-8, or Sinkhorn's algorithm there too "
        f"after {factor} as many steps.",
        kind="comparison",
        source="the abstract, and the experiments on random assignment and on images",
        tolerance=tolerance,
        build=build,
        measure=_measure,
        control={"density": 1e-9},
        differs="the system without the entries of the plan: its diagonal alone",
        judge=_judge,
        draw=_draw,
    )


RANDOM = _claim(
    "random-assignment",
    _random,
    "On random costs",
    "100 times",
    "Regression baselines. The error of Sinkhorn's algorithm must be 10 times the tolerance, so that it is not just "
    "about to end.",
)
IMAGES = _claim(
    "images",
    _images,
    "Between the pixels of two images",
    "5 times",
    "Regression baselines.",
)

CLAIMS = (RANDOM, IMAGES)
