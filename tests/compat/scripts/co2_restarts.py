"""Checks of CO2 with lost, replaced and fewer workers, for `co2_processes.py`."""

import functools
import os

import pytest
import torch
from torch import distributed, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing import assert_close

import fallline as fl
from fallline.compat import ddp

SCHEMES = {"averaging": {}, "codec": {"codec": fl.distributed.TopK(density=0.1)}, "outer step": {"penalty": "norm"}}


class Run:
    """A linear model that learns the constant 3."""

    def __init__(self, scheme, rate=0.02, sharding=None, mesh=None):
        self.module = self.model = nn.Linear(50, 2)
        make_optimizer = functools.partial(torch.optim.SGD, momentum=0.5)
        if sharding == "fsdp":
            fully_shard(self.module, mesh=mesh)
        if sharding == "zero":
            self.model = nn.parallel.DistributedDataParallel(self.module, process_group=mesh.get_group())
            make_optimizer = functools.partial(
                ZeroRedundancyOptimizer, optimizer_class=torch.optim.SGD, process_group=mesh.get_group(), momentum=0.5
            )
        self.optimizer = ddp.CO2(make_optimizer(self.module.parameters(), lr=rate), local_steps=2, **SCHEMES[scheme])

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            (self.model(torch.randn(64, 50)) - 3).square().mean().backward()
            self.optimizer.step()
        return self

    def local_tensors(self):
        return [p.to_local() if hasattr(p, "to_local") else p for p in self.module.state_dict().values()]

    def save(self, file):
        torch.save([self.local_tensors(), self.optimizer.state_dict()], file)

    def load(self, file, weights=True, state=True):
        saved_weights, saved_state = torch.load(file)
        if weights:
            for tensor, saved in zip(self.local_tensors(), saved_weights, strict=True):
                tensor.copy_(saved)
        if state:
            self.optimizer.load_state_dict(saved_state)
        return self

    def finish(self):
        """Return the bias, after checking that all workers have the same weights."""
        self.optimizer.finish()
        weight, bias = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in self.module.state_dict().values())
        if distributed.is_initialized():
            copies = [None] * distributed.get_world_size()
            distributed.all_gather_object(copies, (weight.tolist(), bias.tolist()))
            assert copies == [copies[0]] * len(copies)
        return bias

    def assert_continues(self):
        """After three steps, a run that had begun anew would have a bias below 0.5."""
        bias = self.train(3).finish()
        assert 0.8 < bias.min() <= bias.max() < 3, bias


def check_a_survivor_can_save(rank, folder):
    """Two of three workers leave."""
    runs = {scheme: Run(scheme).train(21) for scheme in SCHEMES}
    for scheme, run in runs.items():
        run.save(folder / f"{scheme}.{rank}.pt")
        run.train(1).save(folder / f"{scheme}.later.{rank}.pt")
    distributed.barrier()
    if rank > 0:
        return
    for scheme, run in runs.items():
        with pytest.raises(fl.RunError, match="CO2 has lost a worker.*can still save"):
            run.train(4)
        with pytest.raises(fl.RunError, match="CO2 has lost a worker"):
            run.optimizer.finish()
        run.save(folder / f"{scheme}.survivor.pt")


def check_any_checkpoint_suffices(rank, folder):
    is_last = rank == int(os.environ["WORLD_SIZE"]) - 1
    for scheme in SCHEMES:
        for file in (folder / f"{scheme}.survivor.pt", folder / f"{scheme}.2.pt"):
            Run(scheme).load(file).assert_continues()
            Run(scheme).load(file, weights=is_last, state=is_last).assert_continues()
            Run(scheme).load(file, state=is_last).assert_continues()


def check_a_pending_mean_keeps_its_divisor(rank, folder):
    for scheme in ("averaging", "codec"):
        resumed = Run(scheme).load(folder / f"{scheme}.0.pt").train(1)
        _, unbroken = torch.load(folder / f"{scheme}.later.0.pt")
        assert_close(resumed.optimizer.state_dict()["outer"]["x"], unbroken["outer"]["x"])


def check_the_latest_of_different_checkpoints_counts(rank, folder):
    for scheme in SCHEMES:
        (_, latest_bias), _ = torch.load(folder / f"{scheme}.later.1.pt")
        if rank == 0:
            with pytest.warns(UserWarning, match="different checkpoints.*worker 1, which has taken 22 steps"):
                bias = Run(scheme).load(folder / f"{scheme}.0.pt").finish()
        else:
            bias = Run(scheme).load(folder / f"{scheme}.later.1.pt").finish()
        assert_close(bias, latest_bias)


def check_loaded_weights_are_no_progress(rank, folder):
    for scheme in SCHEMES:
        run = Run(scheme, rate=0.0)
        for file in (folder / "codec.0.pt", folder / "averaging.1.pt"):  # the second follows a `finish`
            run.load(file, state=False).train(6).finish()
            assert_close(run.local_tensors(), torch.load(file)[0])


def check_the_state_of_an_unwrapped_optimizer_loads(rank, folder):
    _, state = torch.load(folder / "codec.0.pt")
    run = Run("codec").load(folder / "codec.0.pt", state=False)
    run.optimizer.load_state_dict(state["inner"])
    assert_close(run.optimizer.state[run.module.bias], state["inner"]["state"][1])
    run.assert_continues()


def check_a_second_finish_sends_nothing(rank, folder):
    run = Run("codec").train(3)
    run.finish()
    bytes_sent = run.optimizer.bytes_sent
    run.finish()
    assert run.optimizer.bytes_sent == bytes_sent


def check_different_models_are_refused(rank, folder):
    with pytest.raises(fl.InputError, match="for 3 parameters and .* for 4 parameters"):
        ddp.CO2(torch.optim.SGD(nn.Linear(2 + rank, 1).parameters()))


def shard_mesh():
    return init_device_mesh("cpu", (2, 2), mesh_dim_names=("workers", "shards"))["shards"]


def check_a_sharded_survivor_can_save(rank, folder):
    """The second worker leaves."""
    mesh = shard_mesh()
    runs = {sharding: Run("codec", sharding=sharding, mesh=mesh).train(21) for sharding in ("zero", "fsdp")}
    distributed.barrier()
    if rank >= 2:
        return
    for sharding, run in runs.items():
        with pytest.raises(fl.RunError, match="CO2 has lost a worker"):
            run.train(4)
        run.save(folder / f"{sharding}.{rank}.pt")


def check_the_shards_of_one_worker_suffice(rank, folder):
    mesh = shard_mesh()
    for sharding in ("zero", "fsdp"):
        for loads in (True, rank >= 2):
            run = Run("codec", sharding=sharding, mesh=mesh)
            run.load(folder / f"{sharding}.{rank % 2}.pt", weights=loads, state=loads).assert_continues()


RESUMING = [check_any_checkpoint_suffices, check_a_pending_mean_keeps_its_divisor]
ON_TWO_PROCESSES = [
    check_the_latest_of_different_checkpoints_counts,
    check_loaded_weights_are_no_progress,
    check_the_state_of_an_unwrapped_optimizer_loads,
    check_a_second_finish_sends_nothing,
    check_different_models_are_refused,
]

# Each job with its number of processes. The later ones read the files of the earlier ones.
JOBS = {
    "lost workers": (3, [check_a_survivor_can_save]),
    "lost shards": (4, [check_a_sharded_survivor_can_save]),
    "one worker": (1, RESUMING),
    "fewer workers": (2, RESUMING + ON_TWO_PROCESSES),
    "more workers": (4, [check_a_pending_mean_keeps_its_divisor, check_the_shards_of_one_worker_suffice]),
}
