"""Entropic transport against `regot` and `ott-jax`: η = 1200 to a marginal error of 1e-8, and one pass over the costs.

    python -m benchmarks.transport.sinkhorn_newton --regot ENV/bin/python --ott ENV/bin/python

The peers run in environments of their own (`ott-jax` 0.6.0 fails on JAX 0.9 and later), in processes that wait for
their turns, so that all are timed in the same minutes.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks import timing

ETA, TOLERANCE = 1200.0, 1e-8
POINTS = 8192


def problem(name: str) -> np.ndarray:
    """Costs between 0 and 1: of 500 or 1,000 points in the plane, or at random."""
    kind, n = name.split()
    draw = np.random.default_rng(0)
    if kind == "random":
        return draw.random((int(n), int(n)))
    x, y = draw.normal(size=(int(n), 2)), draw.normal(size=(int(n), 2)) * [1.5, 0.5] + [1, 0]
    cost = np.sum((x[:, None] - y) ** 2, axis=-1)
    return cost / cost.max()


def clouds() -> tuple[np.ndarray, np.ndarray]:
    draw = np.random.default_rng(0)
    return draw.random((POINTS, 3), dtype=np.float32), draw.random((POINTS, 3), dtype=np.float32)


def regot(name: str) -> Callable[[], Any]:
    import regot as library

    cost = problem(name)
    a = np.full(len(cost), 1 / len(cost))
    return lambda: library.sinkhorn_ssns(cost, a, a, 1 / ETA, tol=TOLERANCE, max_iter=1000).plan


def ott(name: str) -> Callable[[], Any]:
    import jax
    from ott.geometry import geometry, pointcloud
    from ott.problems.linear import linear_problem
    from ott.solvers.linear import sinkhorn

    if name == "pass":
        x, y = clouds()
        cost = pointcloud.PointCloud(x, y, epsilon=1 / 30, batch_size=1024)
        zeros = np.zeros(POINTS, np.float32)
        lse = jax.jit(lambda f, g: cost.apply_lse_kernel(f, g, 1 / 30, axis=1)[0])
        return lambda: jax.block_until_ready(lse(zeros, zeros))
    jax.config.update("jax_enable_x64", True)
    entropic = linear_problem.LinearProblem(geometry.Geometry(problem(name), epsilon=1 / ETA))
    solve = jax.jit(sinkhorn.Sinkhorn(threshold=TOLERANCE, max_iterations=20_000))
    return lambda: jax.block_until_ready(solve(entropic).f)


def compare(title: str, name: str, ours: dict[str, Callable[[], Any]], peers: dict[str, str], rounds: int) -> None:
    servers = {peer: timing.Peer(python, __file__, peer, name) for peer, python in peers.items() if python}
    timing.compare(title, ours, servers, rounds)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--regot")
    parser.add_argument("--ott")
    parser.add_argument("--serve", nargs=2)
    options = parser.parse_args()
    if options.serve:
        peer, name = options.serve
        return timing.serve({"regot": regot, "ott": ott}[peer](name))

    import jax
    import jax.numpy as jnp

    from fallline.transport import costs, sinkhorn_newton_sparse

    x, y = clouds()
    kernel, zeros = costs(x, y).times(30.0), jnp.zeros(POINTS)
    weights, entries = zeros + 1 / POINTS, jnp.asarray(np.random.default_rng(0).random((8, POINTS), np.float32))
    near = kernel.balanced(zeros, weights, zeros)[0]
    exponentials = jax.jit(lambda a: jax.lax.fori_loop(0, POINTS // 8, lambda _, a: jnp.exp(-a), a))  # in the cache
    passes = {
        "ours": lambda: jax.block_until_ready(kernel.balanced(zeros, weights, near)),
        "bare exponentials": lambda: jax.block_until_ready(exponentials(entries)),
    }
    compare(f"one pass, {POINTS} x {POINTS}, float32", "pass", passes, {"ott": options.ott}, 7)
    jax.config.update("jax_enable_x64", True)
    for name in ("clouds 500", "random 500", "clouds 1000"):
        cost = problem(name)
        ours = {"ours": lambda cost=cost: jax.block_until_ready(sinkhorn_newton_sparse(cost=cost).u)}
        compare(f"{name}, to {TOLERANCE:g}", name, ours, {"regot": options.regot}, 5)
        if name.endswith(" 500"):  # thousands of steps
            compare(f"{name}, to {TOLERANCE:g}", name, ours, {"ott": options.ott}, 1)
    for n in (250, 500, 1000, 2000):
        plan = sinkhorn_newton_sparse(cost=problem(f"clouds {n}"))
        work = {"Newton steps at the last η": int(plan.newton_steps), "products with the plan": int(plan.products)}
        timing.report(f"passes, {n} points", work | {"marginal error": float(plan.marginal_error)}, "no growth")


if __name__ == "__main__":
    main()
