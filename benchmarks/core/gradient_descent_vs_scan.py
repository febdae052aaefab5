"""`minimize` with plain gradient descent against a hand-written `lax.scan` of the same steps.

Real phase retrieval, 2000 × 200, 1,000 steps in float32. Ours includes the check of its input, the
stopping test at every step, the history of value and gradient norm, and the host's look between
chunks; the scan keeps the values only.
"""

from __future__ import annotations

import dataclasses
import functools
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl
from benchmarks.timing import interleaved, profile, report
from fallline.core.running.execution import RunExecutor
from fallline.core.running.setup import prepare_run


def main() -> None:
    rng = np.random.default_rng(0)
    a = jnp.asarray(rng.standard_normal((2000, 200)), jnp.float32)
    signal = jnp.asarray(rng.standard_normal(200) / np.sqrt(200), jnp.float32)
    y = (a @ signal) ** 2
    x0 = signal + jnp.asarray(0.02 * rng.standard_normal(200), jnp.float32)
    step_size = 0.02
    steps = 1000

    def loss(x, a, y):
        return jnp.mean(((a @ x) ** 2 - y) ** 2) / 4

    @jax.jit
    def scan(x, a, y):
        def body(x, _):
            value, gradient = jax.value_and_grad(loss)(x, a, y)
            return x - step_size * gradient, value

        return jax.lax.scan(body, x, None, length=steps)

    solver = fl.optimizer(optax.sgd, learning_rate=step_size)

    def ours(steps: int = steps) -> fl.Solution:
        return fl.minimize(loss, x0, solver, args=(a, y), steps=steps, stop=fl.gradient_norm(0.0))

    assert np.allclose(ours().x, scan(x0, a, y)[0], atol=1e-5) and ours().steps == steps
    runs = {"lax.scan": lambda: jax.block_until_ready(scan(x0, a, y)), "minimize": ours}
    runs["a call of one step"] = lambda: ours(1)
    times = interleaved(runs, rounds=25, pick=min, clock=time.process_time)
    rows = {f"{name}, ms": 1e3 * seconds for name, seconds in times.items()}
    rows["ratio"] = times["minimize"] / times["lax.scan"]
    in_steps = times["minimize"] - times["a call of one step"]
    rows["ratio without the fixed cost of a call"] = in_steps / times["lax.scan"]
    report("gradient descent, phase retrieval 2000 x 200, 1000 steps", rows, "ratio at most 1.05")
    profile("minimize", ours)


def last_finite_point() -> None:
    """What a step would cost if every run carried its last finite point, instead of computing it again when needed."""
    x0 = jnp.linspace(0.1, 2, 5_000_000)
    rows = {}

    def run(solver: fl.Solver, keeps: bool) -> None:
        setup = prepare_run(lambda x: jnp.sum((x * x - 1) ** 2), x0, solver, (), False, 40, None, None, None, None)
        setup = dataclasses.replace(setup, plan=dataclasses.replace(setup.plan, keep_last_finite=keeps))
        RunExecutor(setup, setup.problem.value).run_in_chunks(time.perf_counter(), None, None, False)

    for factory in (optax.sgd, optax.adam):
        solver = fl.optimizer(factory, learning_rate=1e-3)
        runs = {"with": functools.partial(run, solver, True), "without": functools.partial(run, solver, False)}
        times = interleaved(runs, rounds=4, warm=1, pick=min, clock=time.process_time)
        rows[solver.name] = times["with"] / times["without"]
    report("5 million parameters: time with the last finite point over that without", rows)


if __name__ == "__main__":
    main()
    last_finite_point()
