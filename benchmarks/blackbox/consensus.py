"""Consensus-based optimization against the package `cbx` (1.0.4), and against drawing the random numbers alone.

20 runs of 1,000 steps with 100 particles on Rastrigin's function in 4 dimensions, on both sides with the same numbers,
as arrays of shape (runs, particles, dimensions). Both keep the lowest value of each run. `cbx` computes in 64 bits, the
only precision of NumPy's generator that it offers; ours in 32, the default of JAX, and in 64. Without the package its
lines are left out.

Run it in one thread, as with `taskset -c 0`: the arrays are too small to share.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import fallline as fl
from benchmarks.timing import interleaved, profile, report

RUNS, STEPS, PARTICLES, DIMENSIONS = 20, 1000, 100, 4
STEP_SIZE, NOISE, ALPHA = 0.02, math.sqrt(6.4), 100.0


def rastrigin(x: Any, cos: Any = jnp.cos) -> Any:
    return (x**2 + 2.5 * (1 - cos(2 * np.pi * x))).sum(axis=-1)


def ours(dtype: Any) -> fl.Solution:
    solver = fl.blackbox.consensus_based_optimization(
        STEP_SIZE, particles=PARTICLES, spread=4.0, noise=NOISE, alpha=ALPHA
    )
    start, problem = np.full(DIMENSIONS, 2.0, dtype), fl.blackbox.simulator(rastrigin)
    found = fl.sweep(problem, start, solver, range(RUNS), steps=STEPS, stop=None, record=())
    return jax.block_until_ready(found.value)


@jax.jit
def floor(keys: Any) -> Any:
    """The normal numbers of all steps, added up. They are drawn as long vectors, which is fastest."""
    size = PARTICLES * DIMENSIONS

    def step(k: Any, total: Any) -> Any:
        return total + jax.vmap(lambda key: jax.random.normal(jax.random.fold_in(key, k), (size,)))(keys)

    return jax.lax.fori_loop(0, STEPS, step, jnp.zeros((RUNS, size)))


def theirs() -> Callable[[], Any] | None:
    try:
        from cbx.dynamics import CBO
    except ImportError:
        return None

    def run() -> Any:
        start = 2 + 4 * np.random.default_rng(0).standard_normal((RUNS, PARTICLES, DIMENSIONS))
        settings: dict[str, Any] = {"dt": STEP_SIZE, "sigma": NOISE, "alpha": ALPHA, "noise": "anisotropic"}
        dynamic = CBO(
            lambda x: rastrigin(x, np.cos),
            f_dim="3D",
            x=start,
            max_it=STEPS,
            verbosity=0,
            track_args={"names": []},
            **settings,
        )
        return dynamic.optimize()

    return run


def main() -> None:
    keys = jax.vmap(jax.random.key)(jnp.arange(RUNS))
    runs: dict[str, Callable[[], Any]] = {
        "ours": lambda: ours(np.float32),
        "numbers": lambda: jax.block_until_ready(floor(keys)),
    }
    if (peer := theirs()) is not None:
        runs["cbx"] = peer
    times = interleaved(runs, rounds=5, warm=1, pick=min, clock=time.process_time)
    with jax.enable_x64(True):
        wide = interleaved({"ours": lambda: ours(np.float64)}, rounds=3, warm=1, pick=min, clock=time.process_time)[
            "ours"
        ]
    rows: dict[str, Any] = {
        "fallline, s": times["ours"],
        "fallline in 64 bits, s": wide,
        "its normal numbers alone, s": times["numbers"],
        "ratio to them": times["ours"] / times["numbers"],
    }
    if "cbx" in times:
        rows |= {"cbx, s": times["cbx"], "times faster": times["cbx"] / times["ours"]}
    title = f"{RUNS} runs of {STEPS} steps, {PARTICLES} particles in {DIMENSIONS} dimensions"
    report(title, rows, "4 times faster than cbx, 1.4 times its normal numbers")
    profile("the runs", runs["ours"])


if __name__ == "__main__":
    main()
