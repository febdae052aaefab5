"""Runs of CO2 on Gloo processes: `co2_processes.py FOLDER [JOB ...]`.

The processes are forked, so that PyTorch is imported only once. Each writes its results to `JOB.RANK.json`, or its
exception to `JOB.RANK.error`.
"""

import copy
import datetime
import functools
import gc
import json
import multiprocessing
import os
import sys
import traceback
from pathlib import Path

import co2_frameworks
import co2_restarts
import numpy as np
import pytest
import torch
import torch._dynamo  # the optimizers import it
from co2_restarts import SCHEMES
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils._python_dispatch import TorchDispatchMode

import fallline.compat.torch as ft
from fallline import InputError
from fallline import distributed as fd
from fallline.compat import ddp

FOLDER = Path(sys.argv[1])
TIMEOUT = datetime.timedelta(seconds=300)
CODECS = {"default": None, "compact": fd.TopK(density=0.1), "exact": fd.TopK(density=0.5), "signs": fd.Signs()}


def weights(model):
    return torch.cat([p.detach().ravel() for p in model.parameters()]).tolist()


def train(optimizer, loss, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        loss().backward()
        optimizer.step()


def least_squares(rank, codec, dtype=torch.float32):
    """Twelve steps in rounds of two, with a new model and optimizer after seven. Returns the weights and the bytes."""
    rows = torch.tensor(np.load(FOLDER / "rows.npy")[rank], dtype=dtype)

    def start():
        model = nn.Linear(rows.shape[1] - 1, 1, bias=False, dtype=dtype)
        nn.init.constant_(model.weight, rank)  # the first process's parameters count
        optimizer = ddp.CO2(torch.optim.SGD(model.parameters(), 0.01, momentum=0.5), codec=codec, local_steps=2)
        return model, optimizer, lambda: (model(rows[:, :-1])[:, 0] - rows[:, -1]).square().mean()

    model, optimizer, loss = start()
    train(optimizer, loss, 7)
    state = copy.deepcopy(optimizer.state_dict())
    resumed_model, resumed, loss = start()
    resumed_model.load_state_dict(model.state_dict())
    resumed.load_state_dict(state)
    train(resumed, loss, 5)
    resumed.finish()
    return {"weights": weights(resumed_model), "bytes": optimizer.bytes_sent + resumed.bytes_sent}


def with_a_skipped_step(rank, options, how, steps, decay=0.0):
    """The second worker skips its first step, and its schedule then lags by one."""
    torch.manual_seed(rank)
    model = nn.Linear(99, 1)
    inner = torch.optim.SGD(model.parameters(), 0.01, fused=how == "fused scaler")
    optimizer = ddp.CO2(inner, local_steps=5, **options)
    scaler = torch.amp.GradScaler("cpu", enabled="scaler" in how)
    for step in range(steps):
        inner.param_groups[0]["lr"] = 0.01 * (1 - decay * (step - rank) / steps)
        is_skipped = (rank, step) == (1, 0)
        loss = (model(torch.randn(16, 99)) - 3).square().mean()
        optimizer.zero_grad()
        if is_skipped and how == "no call":
            continue
        if not (is_skipped and how == "no gradient"):
            scaler.scale(loss * (torch.inf if is_skipped else 1)).backward()
        if how == "scaler after unscale_":
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    optimizer.finish()
    return weights(model)


def states_of_other_codecs_are_refused(rank):
    model = nn.Linear(99, 1)
    optimizers = [ddp.CO2(torch.optim.SGD(model.parameters()), **options) for options in SCHEMES.values()]
    averaging, compressed, published = optimizers
    with pytest.raises(InputError, match="state: .*Plain of 400 bytes .* GroupMaxima"):
        compressed.load_state_dict(averaging.state_dict())
    with pytest.raises(InputError, match="state: .*without a codec"):
        compressed.load_state_dict(published.state_dict())
    return True


def with_a_frozen_layer(rank):
    """The weights after training with a frozen layer, and again after it was unfrozen as the error advises."""
    torch.manual_seed(rank)
    model = nn.Sequential(nn.Linear(4, 3).requires_grad_(False), nn.Linear(3, 1))
    inner = torch.optim.SGD(model.parameters(), 0.1)

    def loss():
        return model(torch.randn(8, 4)).square().mean()

    optimizer = ddp.CO2(inner, local_steps=2)
    train(optimizer, loss, 3)
    model.requires_grad_(True)
    with pytest.raises(InputError, match="optimizer: .*unfrozen or added.*new CO2"):
        train(optimizer, loss, 1)
    optimizer.finish()
    frozen = weights(model[0])

    optimizer = ddp.CO2(inner, local_steps=2)
    train(optimizer, loss, 3)
    optimizer.finish()
    return {"frozen": frozen, "unfrozen": weights(model[0])}


class WithoutFloat64(TorchDispatchMode):
    """Computing in 64 bits fails, as on Apple's GPUs."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if getattr(result, "dtype", None) == torch.float64 and function is not torch.ops.aten.lift_fresh.default:
            raise TypeError(f"{function}: this device has no float64")
        return result


def without_float64(rank):
    """Steps of each hook, each form of CO2 and each optimizer. Returns whether all weights stay finite."""
    codecs = [fd.TopK(density=0.1), fd.RandomK(density=0.5), fd.Signs(), fd.QSGD(7), fd.Split(fd.Signs(), [50, 50])]
    hooks = [ddp.majority_vote, ddp.top_k, *(functools.partial(ddp.double_squeeze, codec=c) for c in codecs[:4])]
    forms = [{}, {"penalty": "norm"}, {"penalty": "coordinates"}, *({"codec": codec} for codec in codecs)]
    results = []

    def run(model, optimizer):
        train(optimizer, lambda: model(torch.randn(4, 99)).square().mean(), 3)
        optimizer.load_state_dict(optimizer.state_dict())
        results.extend(weights(model))

    with WithoutFloat64():
        for register in hooks:
            model = nn.parallel.DistributedDataParallel(nn.Linear(99, 1))
            hook = register(model)
            run(model, torch.optim.SGD(model.parameters()))
            hook.load_state_dict(hook.state_dict())
        for options in forms:
            model = nn.Linear(99, 1)
            optimizer = ddp.CO2(torch.optim.SGD(model.parameters()), local_steps=1, **options)
            run(model, optimizer)
            optimizer.finish()
        for make in (ft.DiffGrad, ft.PSGD, ft.MFAC, ft.AdaGradNorm):
            model = nn.Linear(99, 1)
            run(model, make(model.parameters(), 0.01))
    return bool(np.isfinite(results).all())


def evaluated_before_the_end(rank, mesh, options):
    """The output of a sharded model after `finish`, although it has kept gathered parameters from an evaluation."""
    torch.manual_seed(rank)
    model = fully_shard(nn.Linear(99, 2), mesh=mesh["shards"])
    inner = torch.optim.SGD(model.parameters(), 0.01)

    @torch.no_grad()
    def evaluate():
        return model(torch.ones(1, 99))[0].tolist()

    evaluate()
    optimizer = ddp.CO2(inner, local_steps=5, **options)
    first_output = evaluate()
    train(optimizer, lambda: (model(torch.randn(16, 99)) - 3 * (rank // 2)).square().mean(), 8)
    evaluate()
    optimizer.finish()
    return first_output + evaluate()


def beside_another_group(rank, mesh):
    """Sharded CO2 makes its groups, although the first worker's processes are in one more than the second's."""
    torch.manual_seed(rank)
    distributed.new_group([0, 1])
    model = nn.Linear(4, 1)
    ddp.CO2(ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, mesh["shards"].get_group(), lr=0.1)).finish()
    return weights(model)


def on_a_part_of_the_world(rank):
    """The same for two workers that are only four of five processes. All five can still make a group afterward."""
    training = distributed.new_group([0, 1, 2, 3])
    workers = [distributed.new_group(ranks) for ranks in ([0, 1], [2, 3])]
    distributed.new_group([0, 1])

    def start():
        if rank == 4:
            return None
        torch.manual_seed(rank)
        model = nn.Linear(4, 1)
        inner = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, workers[rank // 2], lr=0.1)
        ddp.CO2(inner, group=training).finish()
        return weights(model)

    first_weights = start()
    assert start() == first_weights
    distributed.barrier(distributed.new_group())
    distributed.new_group([0, 1], use_local_synchronization=True)  # Only these two count it.
    return start()


def on_two_processes(rank):
    results = {name: least_squares(rank, codec) for name, codec in CODECS.items()}
    results["compact, float64"] = least_squares(rank, CODECS["compact"], torch.float64)
    for name, options in SCHEMES.items():
        for how in ("scaler", "fused scaler", "scaler after unscale_", "no gradient", "no call"):
            results[f"{name}, {how}"] = with_a_skipped_step(rank, options, how, steps=11)
            results[f"{name}, {how}, schedule"] = with_a_skipped_step(rank, options, how, steps=15, decay=1.0)
    results["frozen layer"] = with_a_frozen_layer(rank)
    results["refuses states"] = states_of_other_codecs_are_refused(rank)
    results["without float64"] = without_float64(rank)
    return results


def on_four_processes(rank):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("workers", "shards"))
    results = {f"evaluated, {name}": evaluated_before_the_end(rank, mesh, SCHEMES[name]) for name in SCHEMES}
    results["beside another group"] = beside_another_group(rank, mesh)
    results["compact"] = least_squares(rank, CODECS["compact"])
    return results


def run_checks(checks, rank):
    torch.manual_seed(rank)
    for check in checks:
        check(rank, FOLDER)
    return "passed"


CHECKS = {"frameworks": (2, co2_frameworks.CHECKS), **co2_restarts.JOBS}
JOBS = {
    "two": (2, on_two_processes),
    "four": (4, on_four_processes),
    "five": (5, on_a_part_of_the_world),
    **{job: (count, functools.partial(run_checks, checks)) for job, (count, checks) in CHECKS.items()},
}


def work(job, rank):
    count, run = JOBS[job]
    torch.set_num_threads(1)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(count), LOCAL_WORLD_SIZE=str(count))
    distributed.distributed_c10d.default_pg_timeout = TIMEOUT  # for the groups that are made later
    if count > 1:  # the frameworks make no group for one process
        store = FOLDER / job.replace(" ", "_")
        distributed.init_process_group("gloo", f"file://{store}", rank=rank, world_size=count, timeout=TIMEOUT)
    try:
        (FOLDER / f"{job}.{rank}.json").write_text(json.dumps(run(rank)))
    except Exception, pytest.fail.Exception:
        (FOLDER / f"{job}.{rank}.error").write_text(traceback.format_exc())
        return
    if count > 1 and not job.startswith("lost"):
        distributed.barrier()


if __name__ == "__main__":
    gc.freeze()  # or each process would copy the memory of all imports as it collects garbage
    fork = multiprocessing.get_context("fork")
    for job in sys.argv[2:] or JOBS:
        count, _ = JOBS[job]
        processes = [fork.Process(target=work, args=(job, rank)) for rank in range(count)]
        for process in processes:
            process.start()
        for process in processes:
            process.join()
