"""FedSpeed, federated orthogonal training and the curricula beside their authors' code."""

from types import SimpleNamespace

import jax.numpy as jnp
import numpy as np
import optax
import torch

import fallline as fl
from fallline.federated.fot import _extend_basis

from .checkouts import Repository
from .comparison import FEATURES, STEPS, TARGETS, Comparison, run_each_length, tensor

FED_SPEED = Repository("woodenchild95/FL-Simulator", "502bec65570165d1ff1a6ce76375297145c734e3")
FOT = Repository("duygunuryldz/Federated_Orthogonal_Training", "f343e366f393812ccfbce79a505ddcdaa5305bf7")
CURRICULA = Repository("sreevatsank1999/Curriculum-FL", "8cd79cd7aab737b304c998681c8ec1d3f028832f")

INPUTS = FEATURES.reshape(4, 10, 4)
LABELS = (TARGETS > 0).astype(int).reshape(4, 10)
WEIGHTS = np.random.default_rng(1).normal(size=8)


def cross_entropies(x, batch):
    inputs, labels = batch
    return optax.softmax_cross_entropy_with_integer_labels(inputs @ x.reshape(2, 4).T, labels)


def run_fed_speed(**options):
    problem = fl.federated.Clients(cross_entropies, list(zip(INPUTS, LABELS, strict=True)), batch_size=None)
    solver = fl.federated.fed_speed(0.3, proximal_step=2.0, radius=0.2, local_steps=3, sampled=3, **options)
    return run_each_length(problem, WEIGHTS, solver)


def our_fed_speed(relaxation):
    return [run.x for run in run_fed_speed(relaxation=relaxation)]


def load_fed_speed(repository):
    def make_dataset(inputs, labels, **_):
        return torch.utils.data.TensorDataset(tensor(inputs), tensor(labels))

    scope = {"data": torch.utils.data, "Dataset": make_dataset}
    for file, names in [
        ("utils.py", "get_mdl_params param_to_vector set_client_from_params"),
        ("optimizer/ESAM.py", "ESAM"),
        ("client/client.py", "Client"),
        ("client/fedspeed.py", "fedspeed"),
        ("server/server.py", "Server"),
        ("server/FedSpeed.py", "FedSpeed"),
    ]:
        scope = vars(repository.load(file, names, **scope))
    return scope["FedSpeed"]


def their_fed_speed(repository, relaxation):
    # We sampled the clients whose corrections changed.
    corrections = [run.state.clients[0] for run in run_fed_speed()]
    is_sampled = np.diff(corrections, axis=0, prepend=0).any(axis=2)

    def make_model():
        return torch.nn.Linear(4, 2, bias=False)

    run = {"method": "FedSpeed", "dataset": None, "total_client": 4, "comm_rounds": STEPS, "batchsize": 10}
    steps = {"local_learning_rate": 0.3, "lr_decay": 1, "weight_decay": 0, "local_epochs": 3}
    settings = SimpleNamespace(**run, **steps, lamb=1 / 2.0, rho=0.2, use_RI=relaxation > 0, beta=relaxation)
    data = SimpleNamespace(client_x=INPUTS, client_y=LABELS)
    server = load_fed_speed(repository)("cpu", make_model, make_model(), tensor(WEIGHTS), data, None, settings)

    iterates = []
    server._activate_clients_ = lambda t: np.flatnonzero(is_sampled[t])
    server._test_ = lambda t, clients: iterates.append(server.server_model_params_list.tolist())
    server._save_results_ = lambda: None
    server.train()
    return iterates


# The inputs of one layer in three tasks, each with a few strong directions
_rng = np.random.default_rng(2)
TASKS = _rng.normal(size=(3, 12, 12)) * 0.6 ** np.arange(12)
PROBE = _rng.normal(size=12)


def our_protected_subspace():
    basis, rank = jnp.zeros((12, 12)), 0
    for inputs in TASKS:
        residuals = inputs - basis @ basis.T @ inputs
        moments = (jnp.sum(residuals**2), jnp.sum(inputs**2), jnp.zeros(12))
        basis, rank = _extend_basis(basis, rank, residuals, moments, 0.9)
        yield basis @ basis.T @ PROBE


def their_protected_subspace(repository):
    """Their server gets the ratio of energies that our clients send. Their own clients send a ratio of norms."""
    file = "FedML/fedml_api/distributed/fedavg_seq_cont/FedAVGAggregator.py"
    code = repository.load(file, "FedAVGAggregator.expand_orth_set")
    server = SimpleNamespace(epsilon=0.9, args=SimpleNamespace(eps_inc=0), orth_set={"layer": None})
    basis = np.zeros((12, 0))
    for inputs in TASKS:
        residuals = inputs - basis @ basis.T @ inputs
        server.activation_dict = {0: {"layer": (tensor(residuals), np.sum(residuals**2) / np.sum(inputs**2), 12)}}
        code.expand_orth_set(server)
        basis = server.orth_set["layer"].numpy()
        yield basis @ basis.T @ PROBE


PACINGS = {
    "linear": "linear",
    "quadratic": "quad",
    "root": "sqrt",
    "step": "step",
    "exponential": "exp",
    "logarithmic": "log",
}


def our_pacings():
    for pacing in PACINGS:
        method = fl.federated.fed_curricula(pacing=pacing, until=0.75, initial=0.3)
        yield method.count_admitted(np.arange(STEPS) / STEPS, 997, 1)


def their_pacings(repository):
    code = repository.load("src/pacing_fn/get_pacing_function.py", "get_pacing_function")
    for pacing in PACINGS.values():
        count_admitted = code.get_pacing_function(pacing, 0.75, 0.3, STEPS, 997)
        yield [count_admitted(t) for t in range(STEPS)]


_fed_speed = (FED_SPEED, our_fed_speed, their_fed_speed)
COMPARISONS = [
    # They add 1e-7 to the gradient's norm.
    Comparison("fed-speed", "iterates", *_fed_speed, {"relaxation": 0.0}, tolerance=1e-6),
    Comparison("fed-speed", "iterates with relaxation", *_fed_speed, {"relaxation": 0.2}, tolerance=1e-6),
    Comparison("fot", "the server's subspaces", FOT, our_protected_subspace, their_protected_subspace),
    Comparison("fed-curricula", "six pacings", CURRICULA, our_pacings, their_pacings, departure="rounded up"),
]
