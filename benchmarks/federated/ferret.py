"""Ferret beside FedAvg, on all parameters of pretrained MiniLM with four clients; and the speed of its directions.

Each method runs in a process of its own, for its peak memory. Times are CPU times of all four clients and the server,
compiling included. The clients' shares of the four classes come from a Dirichlet distribution.
"""

from __future__ import annotations

import multiprocessing
import resource
import time

import jax
import jax.numpy as jnp
import torch

from benchmarks import texts
from benchmarks.timing import interleaved, report
from fallline import federated as ff
from fallline.federated.directions import decode, encode

ROUNDS, STEP_SIZE, LOCAL_STEPS, ROWS = 5, 0.05, 4, 8
METHODS = {
    "fed_avg": lambda: ff.fed_avg(STEP_SIZE, local_steps=LOCAL_STEPS),
    "ferret, 4,096 directions": lambda: ff.ferret(STEP_SIZE, 4096, blockwise=True, local_steps=LOCAL_STEPS),
}


def trained(name, rows, held_out):
    torch.set_num_threads(1)
    model = texts.Classifier()
    clients, began = ff.dirichlet_split(rows, rows[1], 4, 1.0), time.process_time()
    how = {"rounds": ROUNDS, "batch_size": ROWS, "held_out": 0, "evaluate": False, "progress": False}
    fit = ff.train(texts.losses, model, clients, METHODS[name](), **how)
    return {
        "CPU seconds of a round": round((time.process_time() - began) / ROUNDS, 1),
        "peak resident GB": round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024e-9, 2),
        "bytes that a client sends in a round": round(float(fit.state.bytes_up) / ROUNDS),
        "bytes that it receives": round(float(fit.state.bytes_down) / ROUNDS),
        **texts.quality(fit.x, held_out),
    }


def directions(size=1_000_000, count=64):
    vector, budget, key = jnp.ones(size), jnp.array([count]), jax.random.key(0)
    decoded = jax.jit(lambda coefficients: decode(coefficients, [size], budget, key))
    runs = {
        "encode": lambda: encode([vector], count, budget, key).block_until_ready(),
        "decode": lambda: decoded(vector[:count])[0].block_until_ready(),
    }
    seconds = interleaved(runs, rounds=5, warm=1, clock=time.process_time)
    report("ns for a number of a direction", {k: round(1e9 * t / size / count, 2) for k, t in seconds.items()}, "5")


if __name__ == "__main__":
    torch.set_num_threads(1)
    task = texts.task()
    directions()
    report("the start", texts.quality(texts.Classifier(), task[1]))
    for name in METHODS:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            report(name, pool.apply(trained, (name, *task)))
