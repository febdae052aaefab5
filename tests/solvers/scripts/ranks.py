"""The default solver on rows that two ranks of PyTorch hold: `ranks.py FOLDER RANK kill|resume`."""

import json
import os
import sys
import warnings
from pathlib import Path

import numpy as np
import torch

import fallline as fl

folder = Path(sys.argv[1])
rank = int(sys.argv[2])
phase = sys.argv[3]
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo", f"file://{folder}/{phase}.store", rank=rank, world_size=2)
rows = torch.tensor(np.load(folder / "rows.npy"))


def build_model():
    torch.manual_seed(rank)
    return torch.nn.Linear(1, 3, bias=False).double()


def losses(model, rows):
    return (rows - model(torch.ones_like(rows[:, :1]))).square().log1p().sum(1)


def mixture_losses(model, rows):
    return -(-(rows[:, :1] - model.weight.T).square()).logsumexp(1)


def problem(loss=losses, first_rank_rows=300):
    own_rows = rows.tensor_split([first_rank_rows])[rank]
    return fl.FiniteSum(loss, own_rows, batch_size=400, group=torch.distributed.group.WORLD)


def disturbed(action, call_number):
    """Return a loss that calls `action` in the second rank at one of its calls."""
    calls = iter(range(10**9))

    def loss(model, rows):
        if rank == 1 and next(calls) == call_number:
            action()
        return losses(model, rows)

    return loss


def raise_key_error(*_):
    if rank == 1:
        raise KeyError("in the second rank")


def leave_domain():
    torch.linalg.cholesky(-torch.eye(1))


def fit(problem, **options):
    solution = fl.minimize(problem, build_model(), **options)
    x = solution.x.weight[:, 0].tolist()
    return {"x": x, "ending": solution.status.ending.name, "steps": int(solution.steps)}


def fit_alone():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fl.minimize(fl.FiniteSum(losses, rows), torch.nn.parallel.DistributedDataParallel(build_model()), steps=0)
    return {"warnings": [str(warning.message) for warning in caught]}


def share_graph():
    model = build_model()
    model.register_buffer("graph", torch.tensor([1.0, rank, 2]).to_sparse())
    return {"graph": fl.minimize(problem(), model, steps=1, certify=False).x.graph.to_dense().tolist()}


def certify_start(seed, **options):
    torch.manual_seed(seed)
    return {"verdict": str(fl.certify(problem(), torch.nn.Linear(1, 3, bias=False).double(), **options).verdict)}


killed_run = fl.Checkpoint(folder / "killed", seconds=0)
CALLS = {
    "kill": {
        "unequal": lambda: fit(problem()),
        "empty": lambda: fit(problem(first_rank_rows=0)),
        "domain": lambda: fit(problem(disturbed(leave_domain, 12))),
        "loss": lambda: fit(problem(disturbed(raise_key_error, 14))),
        "set-up": lambda: fit(problem(disturbed(raise_key_error, 0))),
        "callback": lambda: fit(problem(), callback=raise_key_error),
        "seconds": lambda: fit(problem(), seconds=1e-6 if rank == 1 else None),
        "folders": lambda: fit(problem(), checkpoint=folder / "first only" if rank == 0 else None),
        "starts": lambda: fit(problem(mixture_losses), starts=2),
        "keys": lambda: fit(problem(), starts=2, key=rank),
        "sparse": share_graph,
        "alone": fit_alone,
        "certify": lambda: certify_start(seed=0),
        "certify in time": lambda: certify_start(seed=0, seconds=1e-6 if rank == 1 else None),
        "certify two points": lambda: certify_start(seed=rank),
        "killed": lambda: fit(problem(disturbed(lambda: os._exit(9), 24)), checkpoint=killed_run),
    },
    "resume": {"resumed": lambda: fit(problem(), checkpoint=killed_run)},
}

results = {}
for name, call in CALLS[phase].items():
    try:
        results[name] = call()
    except (fl.FalllineError, KeyError) as error:
        results[name] = {"error": repr(error)}
    (folder / f"{phase}{rank}.json").write_text(json.dumps(results))
