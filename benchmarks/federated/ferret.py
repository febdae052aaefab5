"""Ferret beside FedAvg, tuning all parameters of pretrained MiniLM on four clients. Each runs in a new process.

pip install torch transformers;  python -m benchmarks.federated.ferret
"""

import concurrent.futures
import multiprocessing
import resource
import time

import jax
import jax.numpy as jnp
import optax
import torch
import transformers

from benchmarks.timing import interleaved, report
from examples.fine_tune_minilm import NAME, new_model, sentences
from fallline import federated as ff
from fallline.federated.directions import decode, encode

ROUNDS, LOCAL = 3, {"local_steps": 4, "optimizer": optax.adam}
METHODS = {
    "FedAvg": lambda: ff.fed_avg(2e-4, **LOCAL),
    "Ferret, 4,096 directions": lambda: ff.ferret(2e-4, 4096, blockwise=True, **LOCAL),
}


def loss(model, batch):
    return torch.nn.functional.cross_entropy(model(**batch[0]).logits, batch[1], reduction="none")


def tune(name):
    torch.set_num_threads(1)
    transformers.logging.set_verbosity_error()
    (texts, labels), model = sentences(), new_model().requires_grad_().train()
    options = {"padding": True, "truncation": True, "max_length": 16, "return_tensors": "np"}
    tokens = transformers.AutoTokenizer.from_pretrained(NAME)(texts[:240].tolist(), **options)
    clients = [({name: a[i::4] for name, a in tokens.items()}, labels[i:240:4]) for i in range(4)]
    began = time.process_time()
    fit = ff.train(loss, model, clients, METHODS[name](), rounds=ROUNDS, batch_size=8)
    return {
        "held-out loss before": float(fit.losses_before.mean()),
        "after": fit.mean_loss,
        "kB up a round": round(float(fit.state.bytes_up) / ROUNDS / 1e3),
        "kB down a round": round(float(fit.state.bytes_down) / ROUNDS / 1e3),
        "CPU s": round(time.process_time() - began),
        "peak GB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6,
    }


def directions(size=10**6, count=100):
    block, budget, key = jnp.ones(size), jnp.array([count]), jax.random.key(0)
    back = jax.jit(lambda coefficients: decode(coefficients, [size], budget, key))
    runs = {
        "encode": lambda: jax.block_until_ready(encode([block], count, budget, key)),
        "decode": lambda: jax.block_until_ready(back(jnp.ones(count))),
    }
    return {name: 1e9 * s / (size * count) for name, s in interleaved(runs, 2, 1, min, time.process_time).items()}


if __name__ == "__main__":
    report("directions, CPU ns a number", directions())
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        report(f"MiniLM, {ROUNDS} rounds", dict(zip(METHODS, pool.map(tune, METHODS), strict=True)))
