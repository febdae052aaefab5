"""PyTorch optimizers, DDP hooks and CO2, interrupted. Run with a release's code, this writes `files/<commit>_torch`.

    stored_torch.py optimizers FOLDER              store each optimizer, and a run of `minimize`
    stored_torch.py store FOLDER SCRATCH RANK      store each hook and CO2, as one of two Gloo processes
    stored_torch.py resume FOLDER SCRATCH RANK     load those of all releases in FOLDER, and compare the later weights

A file has the module and the `state_dict` after `BEFORE` steps, and the weights after `AFTER` more.
"""

import copy
import functools
import sys
from pathlib import Path

import numpy as np
import optax
import scipy.sparse
import torch
from packaging.version import Version
from torch import nn

import fallline as fl
import fallline.compat.torch as ft
from fallline.compat import ddp
from fallline.distributed import Majority, RandomK, Signs, TopK

# CO2 is then within a round, and has an exchange pending
BEFORE = 7
AFTER = 4
INPUTS = torch.sin(torch.arange(2 * 16 * 9, dtype=torch.float64) ** 1.5).float().reshape(2, 16, 1, 3, 3)


def two_groups(module):
    return [{"params": module[0].parameters(), "lr": 0.003}, {"params": module[3].parameters()}]


OPTIMIZERS = {
    "diffgrad": lambda m: ft.DiffGrad(two_groups(m), 0.02, weight_decay=0.1),
    "diffgrad_named": lambda m: ft.DiffGrad(reversed(list(m.named_parameters())), 0.02),
    "psgd": lambda m: ft.PSGD(m.parameters(), 0.02),
    "psgd_newton": lambda m: ft.PSGD(two_groups(m), 0.05, "newton", clip=1.0, scale=None, weight_decay=0.1),
    "mfac": lambda m: ft.MFAC(m.parameters(), 0.05),
    "mfac_named": lambda m: ft.MFAC(reversed(list(m.named_parameters())), 0.02, 0.5, m=4, lam=0.1, weight_decay=0.1),
    "adagrad_norm": lambda m: ft.AdaGradNorm(two_groups(m), 0.2, weight_decay=0.1),
    "optax": lambda m: ft.OptaxOptimizer(m.parameters(), optax.adam, 0.02),
}
HOOKS = {
    "majority_vote": ddp.majority_vote,
    "top_k": lambda model: ddp.top_k(model, 0.2),
    "double_squeeze": ddp.double_squeeze,
    "double_squeeze_top_k": lambda model: ddp.double_squeeze(model, TopK(3)),
}
TIES_COUNTED_AS_PLUS = (
    "7c39463",
    "7a1f4e5",
    "52d5664",
    "fa6809c",
    "0a47f28",
    "55a992f",
    "8809dd3",
    "03efb92",
    "398cef3",
)
LOCAL_STEPS = {
    "co2": {"clip": 2.0},
    "co2_coordinates": {"penalty": "coordinates"},
    "local_steps": {"momentum": 0.0, "penalty": None},
}
SINCE_FA6809C = {"co2_default": {}, "co2_top_k": {"codec": TopK(5)}, "co2_random_k": {"codec": RandomK(5)}}


def network():
    module = nn.Sequential(nn.Conv2d(1, 2, 2), nn.Tanh(), nn.Flatten(), nn.Linear(8, 1))
    start = 0.4 * torch.cos(torch.arange(19.0) ** 2)
    for p, values in zip(module.parameters(), start.split([8, 2, 8, 1]), strict=True):
        p.detach().copy_(values.view(p.shape))
    return module


def loss(model, rank=0):
    x = INPUTS[rank]
    return ((model(x)[:, 0] - x[:, 0, 0].sum(1)) ** 2).mean()


def weights(module):
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def train(module, optimizer, steps):
    """Steps in one process, with the graph that Newton-type PSGD needs."""
    for _ in range(steps):
        gradients = torch.autograd.grad(loss(module), list(module.parameters()), create_graph=True)
        for p, gradient in zip(module.parameters(), gradients, strict=True):
            p.grad = gradient
        optimizer.step()
    return weights(module)


def store_optimizers(folder):
    for name, make in OPTIMIZERS.items():
        optimizer = make(module := network())
        train(module, optimizer, BEFORE)
        stored = copy.deepcopy({"module": module.state_dict(), "state": optimizer.state_dict()})
        torch.save({**stored, "later": train(module, optimizer, AFTER)}, folder / f"{name}.pt")
    if Version(fl.__version__) >= Version("0.7.0"):
        fit_embedding(folder / "embedding", steps=2)
        fit_tied_weights(folder / "tied", steps=2)
    if fl.__version__ == "0.8.0":
        for name, fit in WRONG_IN_0_8_0.items():
            fit(folder / name, steps=2)
        for name, fit in OTHER_DATA_IN_0_8_0.items():
            fit(checkpoint=folder / name, steps=2)


def fit_tied_weights(folder, steps):
    """Begin or continue a run of `minimize` on two parameters that share their memory."""
    weights = torch.zeros(2).double()
    pair = nn.ParameterList([nn.Parameter(weights), nn.Parameter(weights)])
    return fl.minimize(lambda p: (p[0] + 2 * p[1] - 3).cosh().sum() + p[1] @ p[1], pair, steps=steps, checkpoint=folder)


def fit_embedding(folder, steps):
    """Begin or continue a run of `minimize` on an embedding, whose loss depends on its padding vector."""
    table = nn.Embedding.from_pretrained(torch.zeros(3, 1).double(), freeze=False, padding_idx=0)
    tokens = torch.arange(3)
    return fl.minimize(lambda t: (t(tokens)[:, 0] - tokens - 1).cosh().sum(), table, steps=steps, checkpoint=folder)


def fit_normalized_rows(folder, steps):
    """Begin or continue a run of `minimize` on rows that interact by batch normalization, with a batch size."""
    rows = torch.arange(120.0).double().square().sin().reshape(40, 3)
    module = nn.Sequential(nn.BatchNorm1d(3, affine=False), nn.Linear(3, 1, bias=False), nn.Tanh()).double()
    nn.init.constant_(module[1].weight, 0.1)
    problem = fl.FiniteSum(lambda module, rows: (module(rows)[:, 0] - rows.sum(1).tanh()) ** 2, rows, batch_size=8)
    return fl.minimize(problem, module, steps=steps, checkpoint=folder)


def fit_student(folder, steps, solver=None):
    """Begin or continue a run in which a layer imitates the whole initial module, which release 0.8.0 moved too."""
    rows = INPUTS.reshape(-1, 3)
    teacher = nn.Sequential(nn.Linear(3, 1, bias=False), nn.Linear(1, 1, bias=False))
    nn.utils.vector_to_parameters(torch.tensor([0.1, 0.2, 0.3, 3.0]), teacher.parameters())
    stream = fl.Stream(lambda student, rows: (student[0](rows) - teacher(rows))[:, 0].cosh(), [rows] * 4)
    problem = stream if solver else lambda student: stream.loss(student, rows).mean()
    return fl.minimize(problem, teacher, solver, steps=steps, key=0, checkpoint=folder)


def fit_time_first(folder, steps):
    """Begin or continue a run on batches of two sequences, which release 0.8.0 weighted by their length."""
    module = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(module.weight)
    stream = fl.Stream(lambda module, x: (module.weight[0] - x.sum(0)).cosh(), [torch.ones(1, 2), torch.ones(5, 2)])
    return fl.minimize(stream, module, steps=steps, checkpoint=folder)


WRONG_IN_0_8_0 = {
    "student": fit_student,
    "student_by_sgd": lambda folder, steps: fit_student(folder, steps, fl.optimizer(optax.sgd, learning_rate=0.5)),
    "time_first": fit_time_first,
}


def fit_float64_rows(**options):
    """Run a solver on float64 data of NumPy, which release 0.8.0 rounded to float32."""
    problem = fl.FiniteSum(lambda x, rows: (x - rows).cosh(), np.array([0.1, 0.7]))
    return fl.minimize(problem, torch.zeros(1).double(), fl.optimizer(optax.sgd, learning_rate=0.5), **options)


def fit_sparse_arguments(**options):
    """Run the default solver with a sparse matrix in `args`, for which release 0.8.0 took differences."""
    args = scipy.sparse.csr_array(np.ones((2, 1))), np.array([0.1, 0.7])
    return fl.minimize(lambda x, matrix, y: ((matrix @ x - y) ** 4).sum(), np.full(1, 3.0), args=args, **options)


OTHER_DATA_IN_0_8_0 = {"float64_rows": fit_float64_rows, "sparse_arguments": fit_sparse_arguments}


class Process:
    """One process's part of a distributed run. `stateful` is the hook or the CO2."""

    def __init__(self, name, rank, hooks=HOOKS):
        self.module = network()
        self.rank = rank
        if name in HOOKS:
            self.model = nn.parallel.DistributedDataParallel(self.module)
            self.optimizer, self.stateful = torch.optim.SGD(self.module.parameters(), 0.02), hooks[name](self.model)
        else:
            inner = torch.optim.SGD(self.module.parameters(), 0.02, momentum=0.5)
            self.model = self.module
            self.optimizer = self.stateful = ddp.CO2(inner, local_steps=3, **(LOCAL_STEPS | SINCE_FA6809C)[name])

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            loss(self.model, self.rank).backward()
            self.optimizer.step()

    def end(self):
        self.train(AFTER)
        if isinstance(self.optimizer, ddp.CO2):
            self.optimizer.finish()
        return weights(self.module)


def store(process, file):
    process.train(BEFORE)
    stored = copy.deepcopy({"module": process.module.state_dict(), "state": process.stateful.state_dict()})
    torch.save({**stored, "later": process.end()}, file)


def resume(process, stored):
    process.module.load_state_dict(stored["module"])
    process.stateful.load_state_dict(stored["state"])
    return process.end()


def resume_votes(tie, rank, stored):
    def hook(model):
        return ddp.CompressionHook(model, Signs("none"), Majority(tie), Signs("none"), beta=0.9)

    return resume(Process("majority_vote", rank, {"majority_vote": hook}), stored)


def check_resumption(name, rank, file):
    stored = torch.load(file, weights_only=True)
    expected = stored["later"]
    assert_close = functools.partial(torch.testing.assert_close, rtol=0, atol=1e-5, msg=lambda m: f"{file}: {m}")
    if name == "majority_vote" and file.parent.name.startswith(TIES_COUNTED_AS_PLUS):
        assert_close(resume_votes("plus", rank, stored), expected)
        expected = resume_votes("zero", rank, stored)
    assert_close(resume(Process(name, rank), stored), expected)


def store_all(folder, rank):
    has_codecs = Version(fl.__version__) >= Version("0.5.0")
    for name in HOOKS | LOCAL_STEPS | (SINCE_FA6809C if has_codecs else {}):
        store(Process(name, rank), folder / f"{name}.{rank}.pt")


def resume_all(folder, rank):
    for name in HOOKS | LOCAL_STEPS | SINCE_FA6809C:
        files = sorted(folder.glob(f"*_torch/{name}.{rank}.pt"))
        assert files, name
        for file in files:
            check_resumption(name, rank, file)


def distributed(action, folder, scratch, rank):
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo", f"file://{scratch}/store", rank=rank, world_size=2)
    action(folder, rank)
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    if sys.argv[1] == "optimizers":
        store_optimizers(Path(sys.argv[2]))
    else:
        action = {"store": store_all, "resume": resume_all}[sys.argv[1]]
        distributed(action, Path(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
