"""The share of a training's time that `Monitor` takes, by a clock outside of it, beside the share asked for."""

from __future__ import annotations

import itertools
import time

import equinox as eqx
import jax
import numpy as np
import optax

import fallline as fl
from benchmarks.timing import report

SECONDS = 30
ADAM = optax.adam(1e-4)


def loss(model, batch):
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(model)(batch[0]), batch[1]).mean()


@eqx.filter_jit
def step(model, state, batch):
    change, state = ADAM.update(eqx.filter_grad(loss)(model, batch), state)
    return eqx.apply_updates(model, change), state


def main() -> None:
    random = np.random.default_rng(0)
    batches = [(random.standard_normal((64, 64), np.float32), random.integers(10, size=64)) for _ in range(20)]
    model = eqx.nn.MLP(64, 10, 128, 2, key=jax.random.key(0))
    state = ADAM.init(eqx.filter(model, eqx.is_array))
    for share in (0.01, 0.05):
        monitor, began, spent = fl.Monitor(loss, ADAM, share=share), time.perf_counter(), []
        for batch in itertools.cycle(batches):
            model, state = jax.block_until_ready(step(model, state, batch))
            before = time.perf_counter()
            monitor(model, state, batch)
            spent.append(time.perf_counter() - before)
            if before - began - monitor.compiling > SECONDS:
                break
        rows = {"share of the time": (sum(spent) - monitor.compiling) / SECONDS, "measurements": len(monitor.rows)}
        rows |= {"of it for measurements": monitor.overhead, "a call without one, us": 1e6 * float(np.median(spent))}
        rows |= {"a step, us": 1e6 * SECONDS / len(spent)}
        report(f"{SECONDS} s of training", rows | {"compiling apart, s": monitor.compiling}, f"{share}")


if __name__ == "__main__":
    main()
