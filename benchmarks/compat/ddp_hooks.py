"""The DDP hooks and CO2 on pretrained MiniLM, beside all-reduce and PyTorch's fp16 and PowerSGD hooks. Needs Linux.

Two Gloo processes on the loopback interface, one thread each, train on batches of 8 × 16 tokens. Bytes are those that
Linux counts on the sockets of one process; seconds are its CPU time, the median over groups of five steps.

The break-even bandwidth is calculated: a step is taken to last its CPU time plus its bytes over the bandwidth, without
overlap, so that a method pays below (bytes that it saves) / (CPU time that it adds).
"""

from __future__ import annotations

import contextlib
import gc
import os
import socket
import statistics
import struct
import tempfile
import time
from pathlib import Path

import numpy as np
import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook

from benchmarks import texts
from benchmarks.timing import report
from fallline.compat import ddp

STEPS, WARM, ROWS, RATE = 25, 5, 8, 2e-4


def power_sgd(model):
    state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


HOOKS = {
    "all-reduce": lambda model: None,
    "PyTorch's fp16": lambda model: model.register_comm_hook(None, default_hooks.fp16_compress_hook),
    "PyTorch's PowerSGD, rank 4": power_sgd,
    "majority_vote": ddp.majority_vote,
    "double_squeeze": ddp.double_squeeze,
    "top_k, 1%": ddp.top_k,
    "CO2, 5 local steps": None,
}


def sent() -> int:
    """The bytes that the TCP sockets of this process have delivered."""
    total = 0
    for path in filter(Path.is_socket, Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(OSError), socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as copy:
            total += struct.unpack_from("Q", copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136), 120)[0]
    return total


def training(name):
    module = texts.Classifier()
    kind = torch.optim.SGD if name == "majority_vote" else torch.optim.AdamW
    optimizer = kind(module.parameters(), RATE, fused=True)
    if HOOKS[name] is None:
        return module, module, ddp.CO2(optimizer, local_steps=5)
    model = torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=200)  # PowerSGD on Gloo needs one bucket
    HOOKS[name](model)
    return module, model, optimizer


def measured(name, rank, rows):
    """The trained module, and the CPU seconds and the bytes of a step."""
    (module, model, optimizer), draw, costs = training(name), np.random.default_rng(rank), []
    torch.manual_seed(rank)
    for _ in range(STEPS):
        places = 2 * draw.choice(len(rows[0]) // 2, ROWS, replace=False) + rank
        before, began = sent(), time.process_time()
        optimizer.zero_grad()
        texts.losses(model, [torch.as_tensor(a[places]) for a in rows]).mean().backward()
        optimizer.step()
        torch.distributed.barrier()  # it follows an exchange that is still under way
        costs.append((time.process_time() - began, sent() - before))
    if isinstance(optimizer, ddp.CO2):
        optimizer.finish()
    costs = np.reshape(costs[WARM:], (-1, 5, 2)).mean(1)  # CO2 has one dear step in five
    return module, statistics.median(costs[:, 0]), costs[:, 1].mean()


def process(rank, folder, rows, held_out):
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=2)
    plain = None
    for name in HOOKS:
        module, seconds, size = measured(name, rank, rows)
        found = {"MB sent in a step": round(size / 1e6, 2), "CPU seconds of a step": round(seconds, 3)}
        if plain is not None:
            added, saved = seconds - plain[0], plain[1] - size
            found["pays below Gbit/s"] = round(8e-9 * saved / added, 1) if added > 0 else "any"
        plain = plain or (seconds, size)
        if rank == 0:
            report(name, found | texts.quality(module, held_out))
        del module
        gc.collect()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(process, (folder, *texts.task()), nprocs=2)
