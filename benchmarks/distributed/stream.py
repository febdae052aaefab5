"""A step on a `Stream` beside a hand-written jitted loop, in CPU seconds.

python -m benchmarks.distributed.stream
"""

import functools
import itertools
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import fallline as fl
from benchmarks.timing import interleaved, report

ADAM = optax.adam(1e-3)


def loss(x, batch):
    scores = jnp.tanh(batch[0] @ x[0]) @ x[1]
    return optax.softmax_cross_entropy_with_integer_labels(scores, batch[1]).mean()


@functools.partial(jax.jit, donate_argnums=(0, 1))
def step(x, state, batch):
    value, gradient = jax.value_and_grad(loss)(x, batch)
    updates, state = ADAM.update(gradient, state)
    return optax.apply_updates(x, updates), state, value


def compare(rows, width, steps):
    draw, solver = np.random.default_rng(0), fl.optimizer(ADAM)
    x0 = [draw.normal(0, 0.03, shape).astype(np.float32) for shape in ((784, width), (width, 10))]
    batches = [(draw.random((rows, 784), np.float32), draw.integers(10, size=rows, dtype=np.int32)) for _ in range(8)]

    def by_hand():
        x, state = jax.tree.map(jnp.array, (x0, ADAM.init(x0)))
        for batch in itertools.islice(itertools.cycle(batches), steps):
            x, state, _ = step(x, state, batch)
        jax.block_until_ready(x)

    runs = {"by hand": by_hand, "Stream": lambda: fl.minimize(fl.Stream(loss, batches), x0, solver, steps=steps, key=0)}
    ours, theirs = map(interleaved(runs, 2, 1, min, time.process_time).get, ("Stream", "by hand"))
    return {"Stream, ms": 1e3 * ours / steps, "by hand, ms": 1e3 * theirs / steps, "ratio": ours / theirs}


if __name__ == "__main__":
    sizes = (32, 64, 500), (256, 1024, 100)
    report("a step of Adam", {f"784–{width}–10, batch {rows}": compare(rows, width, n) for rows, width, n in sizes})
