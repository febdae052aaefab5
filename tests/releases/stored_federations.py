"""Runs of Ferret and of a federated PyTorch module. Release 0a47f28 and all later code can run this.

    PYTHONPATH=<a checkout>/src python tests/releases/stored_federations.py tests/releases/files/<commit>_federations

It writes a checkpoint after `STORED_ROUNDS` rounds, and beside it the weights of that release after `ROUNDS`.
"""

import sys
from pathlib import Path

import jax
import numpy as np

import fallline as fl
from fallline.federated._deployment.agreement import Agreement
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

STORED_ROUNDS = 3
ROUNDS = 6
ROWS = np.sin(np.arange(240.0) ** 1.5).reshape(60, 4).astype(np.float32)
TARGETS = ROWS @ np.float32([1, -2, 0.5, 0]) + 1
CLIENTS = [(ROWS[i::3], TARGETS[i::3]) for i in range(3)]


def squares(x, batch):
    return 0.5 * (batch[0] @ x["slopes"] + x["offset"] - batch[1]) ** 2


def module_squares(module, batch):
    return 0.5 * (module(batch[0])[:, 0] - batch[1]) ** 2


def train_arrays(method, **options):
    start = {"slopes": np.zeros(4, np.float32), "offset": np.zeros(1, np.float32)}
    return np.concatenate(jax.tree.leaves(fl.federated.train(squares, start, CLIENTS, method, **options).x))


def train_on_nodes(loss, start, clients, method, *, batch_size, rounds, checkpoint=None):
    agreed = Agreement(method, loss, start, rounds, batch_size, 0.2, None, 0)
    kept = [{} for _ in clients]

    def post(letters):
        return {i: handle_message(agreed, clients[i], letter, kept[i], id) for i, letter in letters.items()}

    return Server(agreed, range(len(clients)), post, print, checkpoint=checkpoint).train(lambda *_: None)


def minimize_ferret(rounds, **options):
    start = {"slopes": np.zeros(4, np.float32), "offset": np.zeros(1, np.float32)}
    problem = fl.federated.Clients(squares, CLIENTS, 4)
    return fl.minimize(problem, start, fl.federated.ferret(0.1, 3), steps=rounds, key=0, **options).x["slopes"]


def train_module(method, train=fl.federated.train, **options):
    import torch

    module = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
    torch.nn.utils.vector_to_parameters(0.4 * torch.cos(torch.arange(19.0) ** 2), module.parameters())
    trained = train(module_squares, module, CLIENTS, method, batch_size=4, **options).x
    return torch.nn.utils.parameters_to_vector(trained.parameters()).detach().numpy()


RUNS = {
    "ferret": lambda **options: train_arrays(fl.federated.ferret(0.1), **options),
    "ferret_blocks": lambda **options: train_arrays(
        fl.federated.ferret(0.1, 6, blockwise=True, momentum=0.3, server_step_size=0.5), **options
    ),
    "module": lambda **options: train_module(fl.federated.fed_avg(0.1, local_steps=2), **options),
    "ferret_module": lambda **options: train_module(fl.federated.ferret(0.1, 10, local_steps=2), **options),
    "ferret_minimize": minimize_ferret,
    "ferret_nodes": lambda **options: train_module(
        fl.federated.ferret(0.1, 10, local_steps=2), train_on_nodes, **options
    ),
}


def write(folder):
    for name, run in RUNS.items():
        run(rounds=STORED_ROUNDS, checkpoint=fl.Checkpoint(folder / name, seconds=1e6))
        np.save(folder / f"{name}.npy", run(rounds=ROUNDS))


if __name__ == "__main__":
    write(Path(sys.argv[1]).resolve())
