"""Interrupted runs of the host loop. Release 52d5664 and all later code can run this.

    PYTHONPATH=<a checkout>/src python tests/releases/stored_host_loop.py tests/releases/files/<commit>_host_loop

It kills each run after it has written two checkpoints, and stores beside these the answer of an unbroken run.
"""

import contextlib
import sys
from pathlib import Path
from unittest import mock

import numpy as np
from packaging.version import Version

import fallline as fl

try:
    from fallline.core.running._host_loop import HostLoop
except ModuleNotFoundError:  # in release 52d5664
    from fallline.core._host_loop import HostLoop

WRITES_BEFORE_KILL = 2


def draw(*shape):
    """Numbers between -1 and 1 that do not depend on the version of a random generator."""
    return np.sin(np.arange(np.prod(shape)) ** 1.5 + shape[0]).reshape(shape)


def draw_exact(*shape):
    """The same with 10 bits. A checkpoint hashes its data, whose last bits in float64 would depend on the processor."""
    return np.round(1024 * draw(*shape)) / 1024


LOW_RANK = draw_exact(30, 2) @ draw_exact(2, 20)
SPIKED = LOW_RANK + 10 * (np.arange(600).reshape(30, 20) % 17 == 0)
CLASSES = np.arange(60) % 3
POINTS = draw_exact(60, 4) + 3 * np.eye(4)[CLASSES]
ROWS = draw(96, 6).astype(np.float32)


def robust_pca(**options):
    left, right = fl.recovery.robust_pca(SPIKED, 2, **options).x
    return left @ right.T


def large_robust_pca(**options):
    clean = draw_exact(1400, 1) @ draw_exact(1, 1500)
    left, right = fl.recovery.robust_pca(
        np.float32(clean + 10 * (np.arange(clean.size).reshape(clean.shape) % 17 == 0)), 1, **options
    ).x
    return left[:10] @ right[:10].T


def matrix_completion(**options):
    rows, columns = np.nonzero(np.arange(600).reshape(30, 20) % 3)
    values = (LOW_RANK + 0.05 * draw_exact(30, 20))[rows, columns]
    left, right = fl.recovery.matrix_completion(rows, columns, values, (30, 20), 2, **options).x
    return left @ right.T


def search(**options):
    def simulator(x):
        return float(np.sum((x - [1.0, 2.5]) ** 2) + np.sin(5 * x[0]))

    return fl.blackbox.search(simulator, [0, 0], 5, calls=1000, **options).x


def transport(**options):
    return fl.transport.sinkhorn_newton_sparse(draw_exact(25, 2), draw_exact(20, 2) + 0.5, **options).cost


def few_shot(**options):
    labels = np.where(np.arange(60) < 9, CLASSES, -1)
    return fl.clustering.transductive_few_shot(POINTS, labels, **options).labels


def causal_graph(**options):
    table = draw_exact(80, 4) @ np.triu(np.ones((4, 4)))
    return fl.structure.notears_topo(table[:, ::-1], **options).x


def network(*middle):
    import torch

    layers = [torch.nn.Linear(6, 8), *middle, torch.nn.ReLU(), torch.nn.Linear(8, 8), torch.nn.ReLU()]
    module = torch.nn.Sequential(*layers, torch.nn.Linear(8, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))
    count = sum(parameter.numel() for parameter in module.parameters())
    torch.nn.utils.vector_to_parameters(torch.tensor(0.6 * draw(count), dtype=torch.float32), module.parameters())
    return module


def flatten(module):
    return np.concatenate([tensor.detach().numpy().ravel() for tensor in module.state_dict().values()])


def prune(pattern, **options):
    import torch

    return flatten(
        fl.networks.prune(network(), 0.5, data=torch.tensor(ROWS).split(16), pattern=pattern, **options).model
    )


def module_squares(module, batch):
    return (module(batch[0])[:, 0] - batch[1]) ** 2


def federated_module(*middle, **options):
    clients = [(ROWS[i::3], ROWS[i::3, 0]) for i in range(3)]
    method = fl.federated.fed_avg(0.02, local_steps=2)
    return flatten(fl.federated.train(module_squares, network(*middle), clients, method, rounds=6, **options).x)


def federated_batch_norm(**options):
    import torch

    return federated_module(torch.nn.BatchNorm1d(8), **options)


RUNS = {
    "robust_pca": robust_pca,
    "matrix_completion": matrix_completion,
    "search": search,
    "transport": transport,
    "few_shot": few_shot,
    "causal_graph": causal_graph,
}
TORCH_RUNS = {
    "prune_weights": lambda **options: prune("weights", **options),
    "prune_units": lambda **options: prune("units", **options),
    "federated_module": federated_module,
    "federated_batch_norm": federated_batch_norm,
}
SINCE_FA6809C = {
    "large_robust_pca": large_robust_pca,
    "distill_weights": lambda **options: prune("weights", distill=12, **options),
    "distill_units": lambda **options: prune("units", distill=12, **options),
}


class Killed(BaseException):
    pass


def run_until_killed(run, folder, stage=""):
    """Only the checkpoints of loops whose label begins with `stage` count."""
    write_checkpoint = HostLoop.write
    writes = []

    def write_and_die(loop, *arguments):
        write_checkpoint(loop, *arguments)
        if not stage or loop.label.startswith(stage):
            writes.append(None)
        if len(writes) == WRITES_BEFORE_KILL:
            raise Killed

    with mock.patch.object(HostLoop, "write", write_and_die), contextlib.suppress(Killed):
        run(checkpoint=fl.Checkpoint(folder, seconds=0))


def write(folder):
    newer_runs = SINCE_FA6809C if Version(fl.__version__) >= Version("0.5.0") else {}
    for name, run in (RUNS | TORCH_RUNS | newer_runs).items():
        run_until_killed(run, folder / name, "distill" if name.startswith("distill") else "")
        np.save(folder / f"{name}.npy", np.asarray(run()))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
