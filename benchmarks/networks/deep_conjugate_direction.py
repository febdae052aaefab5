"""Learned directions beside conjugate gradients and algebraic multigrid (pyamg): steps and time, on Poisson's equation.

The 5-point Laplacian with zeros around the grid. The network is trained once, on the empty grid of 32 × 32, and then
solves larger ones, to a residual of 1e-4 of the right side. pyamg is its Ruge–Stüben solver with conjugate gradients
around it; its hierarchy, which each new grid needs, is timed apart. Float32 for the network's runs, 64 bits for pyamg.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.timing import interleaved, report
from fallline.networks import deep_conjugate_direction, learn_directions

TOLERANCE = 1e-4


def laplacian(x: jax.Array) -> jax.Array:
    p = jnp.pad(x, 1)
    return 4 * x - p[:-2, 1:-1] - p[2:, 1:-1] - p[1:-1, :-2] - p[1:-1, 2:]


def multigrid(b: np.ndarray) -> tuple[Callable[[], Any], int, float]:
    """A solve with pyamg, its steps, and the seconds for its hierarchy."""
    import pyamg

    matrix = pyamg.gallery.poisson(b.shape, format="csr")
    began = time.perf_counter()
    hierarchy = pyamg.ruge_stuben_solver(matrix)
    setup = time.perf_counter() - began
    right = b.ravel().astype(np.float64)
    residuals: list[float] = []
    solve = partial(hierarchy.solve, right, tol=TOLERANCE, accel="cg")
    x = solve(residuals=residuals)
    assert np.linalg.norm(right - matrix @ x) <= 1.1 * TOLERANCE * np.linalg.norm(right)
    return solve, len(residuals) - 1, setup


def main() -> None:
    began = time.perf_counter()
    network = jax.block_until_ready(learn_directions(laplacian, (32, 32)))
    print(f"training took {time.perf_counter() - began:.0f} s")
    for side in (32, 64, 128):
        b = np.random.default_rng(0).standard_normal((side, side)).astype(np.float32)
        runs: dict[str, Callable[[], Any]] = {
            "learned directions": partial(deep_conjugate_direction, laplacian, b, network, tolerance=TOLERANCE),
            "conjugate gradients": partial(deep_conjugate_direction, laplacian, b, tolerance=TOLERANCE),
        }
        steps: dict[str, int] = {}
        for name, run in runs.items():
            solution = run()
            assert solution.status.converged, f"{name}: {solution.status}"
            steps[name] = int(solution.steps)
        rows: dict[str, Any] = {}
        try:
            runs["pyamg"], steps["pyamg"], setup = multigrid(b)
            rows["pyamg, hierarchy, ms"] = 1e3 * setup
        except ImportError:
            print("pyamg is not installed")
        seconds = interleaved(runs, rounds=7, warm=1, pick=min)
        rows = {f"{name}, steps": count for name, count in steps.items()} | {
            f"{name}, ms": 1e3 * spent for name, spent in seconds.items()
        } | rows  # fmt: skip
        report(f"Poisson's equation, {side} × {side}", rows, "fewer steps than conjugate gradients")


if __name__ == "__main__":
    main()
