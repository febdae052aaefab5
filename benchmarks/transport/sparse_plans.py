"""64 plans between 50 and 50 points, with at most k entries in a column: one `vmap` beside a loop over POT's solver.

Both solve the semi-dual problem for γ = 1. POT returns the plan of the dual, which can miss its sums; fallline goes on
to a plan that has them. Times are of the processor, the least of several, without compiling.
"""

from __future__ import annotations

import contextlib
import importlib.util
import time

import jax
import numpy as np

from benchmarks.timing import interleaved, profile, report
from fallline.transport import sparsity_constrained_ot

PLANS, POINTS = 64, 50


def compare(k: int, dtype: str) -> None:
    x, y = np.random.default_rng(0).standard_normal((2, PLANS, POINTS, 2))
    costs, a = np.sum((x[:, :, None] - y[:, None] - 1) ** 2, axis=-1), np.full(POINTS, 1 / POINTS)
    costs /= np.ptp(costs, axis=(1, 2), keepdims=True)
    solve = jax.jit(jax.vmap(lambda cost: sparsity_constrained_ot(cost=cost, k=k).dense()))
    runs = {"fallline": lambda: np.asarray(solve(costs.astype(dtype)))}
    if importlib.util.find_spec("ot"):
        from ot.smooth import smooth_ot_semi_dual

        runs["POT"] = lambda: [smooth_ot_semi_dual(a, a, cost, 1.0, "sparsity_constrained", k) for cost in costs]
    with contextlib.redirect_stdout(None):  # POT prints a shape at each step
        errors = {name: np.sum(np.abs(np.sum(run(), axis=2) - a), axis=1) for name, run in runs.items()}
        seconds = interleaved(runs, rounds=2, warm=0, pick=min, clock=time.process_time)
    rows = {f"{name}, s": spent for name, spent in seconds.items()}
    rows |= {f"{name}, median marginal error": float(np.median(error)) for name, error in errors.items()}
    report(f"{PLANS} plans, k = {k}, fallline in {dtype}", rows, "10 times faster than POT")
    profile("these plans", runs["fallline"], 5)


if __name__ == "__main__":
    compare(5, "float32")
    jax.config.update("jax_enable_x64", True)
    compare(5, "float64")
