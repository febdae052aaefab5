"""The time of a round of CO2 on 4 processes with a slow link between them, in one thread and in two.

    python -m benchmarks.distributed.co2

The processes get a network of their own (Linux: `unshare`, `ip`, `tc`) whose loopback interface is throttled, so the
exchange is real and slow. The computing is a pause in each local step, as if an accelerator did it: four processes
that really compute would need more than four cores.
"""

import functools
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.timing import interleaved, report
from fallline import minimize
from fallline.distributed import Sharded, co2, co2_overlapped, join

SIZE, PAUSE, ROUNDS = 100_000, 0.05, 4
SLOW = 'ip link set lo up && tc qdisc add dev lo root tbf rate 64mbit burst 100k latency 2s && exec "$@"'


def paused(rows, _):
    time.sleep(PAUSE)
    return rows


def loss(x, rows):
    rows = jax.pure_callback(paused, rows, rows, jax.lax.stop_gradient(x[0]), vmap_method="sequential")
    return jnp.mean((x - rows) ** 2, axis=1)


def run(problem, steps, how):
    solver, x0 = co2(local_steps=steps), np.zeros(SIZE, np.float32)
    if how is minimize:
        return lambda rounds: minimize(problem, x0, solver, steps=rounds, every=100)
    return lambda rounds: co2_overlapped(problem, x0, solver, rounds=rounds)


def measure(mesh):
    problem = Sharded(loss, np.ones((4, 1, 1), np.float32), mesh=mesh)
    exchange = jax.jit(problem.workers.spread(lambda sent, _: (None, problem.workers.mean(sent))))
    sent = problem.workers.put(np.ones((4, SIZE), np.float32))
    runs = {"sending alone": lambda rounds: [jax.block_until_ready(exchange(sent, ())) for _ in range(rounds)]}
    for steps in 3, 6, 12:
        for how in minimize, co2_overlapped:
            runs[f"computing for {steps * PAUSE:.2f} s, {how.__name__}"] = run(problem, steps, how)
    lengths = {(name, n): functools.partial(runs[name], n) for name in runs for n in (1, 1 + ROUNDS)}
    seconds = interleaved(lengths, rounds=3, warm=0, pick=min)
    if jax.process_index() == 0:
        each = {name: (seconds[name, 1 + ROUNDS] - seconds[name, 1]) / ROUNDS for name in runs}
        report("seconds of one more round", each, "the longer one, not the sum")


if __name__ == "__main__":
    if (mesh := join()) is None:
        launch = [sys.executable, "-m", "fallline", "launch", "4", __file__]
        sys.exit(subprocess.call(["unshare", "-rn", "sh", "-c", SLOW, "sh", *launch]))
    measure(mesh)
