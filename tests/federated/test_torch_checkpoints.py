"""Runs on loaders of PyTorch resume when these shuffle or augment, and refuse new data or a new loss."""

import functools
import json

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.federated._deployment.agreement import Agreement
from fallline.federated._deployment.node import handle_message
from fallline.federated._deployment.server import Server

torch = pytest.importorskip("torch")
data = torch.utils.data
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*cannot tell its position")]

INPUTS = torch.tensor(np.random.default_rng(0).normal(size=(200, 2)), dtype=torch.float32)


class Augmented(data.Dataset):
    """Rows with noise that no global generator controls, in an order of their own."""

    def __init__(self, inputs, targets, random):
        self.inputs, self.targets, self.random = inputs, targets, random
        self.order = random.permutation(len(inputs))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        row = self.order[index]
        return self.inputs[row] + float(self.random.normal(0, 0.05)), self.targets[row]


class FromFile(data.IterableDataset):
    def __init__(self, path, noise):
        self.path, self.noise = path, noise

    def __iter__(self):
        inputs, targets = torch.load(self.path)
        return zip(inputs + np.random.default_rng().normal(0, self.noise), targets, strict=True)


class Opaque:
    def __init__(self, loader):
        self.read = loader.__iter__

    def __iter__(self):
        return self.read()


def make_loader(kind, weights, seed):
    rows = INPUTS, INPUTS @ torch.tensor(weights, dtype=torch.float32)
    random = np.random.default_rng(seed)
    if kind == "tensors":
        subset = data.Subset(data.ConcatDataset([data.TensorDataset(*rows)]), random.permutation(200))
        return data.DataLoader(subset, 20, shuffle=True, generator=torch.Generator().manual_seed(seed))
    loader = data.DataLoader(Augmented(*rows, random), 20, shuffle=True)
    return loader if kind == "augmented" else Opaque(loader)


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.Dropout(0.05), torch.nn.Linear(16, 1))


def squares(module, batch):
    return (module(batch[0])[:, 0] - batch[1]) ** 2


def deviations(module, batch):
    return (module(batch[0])[:, 0] - batch[1]).abs()


def federate(loss, loader, folder):
    return fl.federated.train(loss, network(), [loader], fl.federated.fed_avg(0.02), rounds=20, checkpoint=folder)


def stream(loss, loader, folder):
    adam = fl.optimizer(optax.adam, learning_rate=0.03)
    return fl.minimize(fl.Stream(loss, loader), network(), adam, steps=100, key=0, checkpoint=folder)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["tensors", "augmented", "opaque"])
@pytest.mark.parametrize("train", [federate, stream])
def test_shuffled_and_augmented_loaders_resume_and_new_data_or_a_new_loss_do_not(train, kind, tmp_path):
    first = train(squares, make_loader(kind, [1, 2], 0), tmp_path)
    for seed in (0, 1):
        with pytest.raises(fl.InputError, match="checkpoint.*its (data set|loss)"):
            train(squares, make_loader(kind, [2, 1], seed), tmp_path)
        with pytest.raises(fl.InputError, match="checkpoint.*its loss is different"):
            train(deviations, make_loader(kind, [1, 2], seed), tmp_path)
    for seed in range(4):
        resumed = train(squares, make_loader(kind, [1, 2], seed), tmp_path)
        torch.testing.assert_close(resumed.x.state_dict(), first.x.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("kind", ["arrays", "tensors", "augmented", "files", "arrays of JAX"])
def test_nodes_refuse_to_resume_with_new_data_or_a_new_loss(kind, tmp_path):
    storage = {}
    seeds = iter(range(10_000))
    is_jax = kind == "arrays of JAX"

    def load(weights, noise):
        if kind in ("tensors", "augmented"):
            return make_loader(kind, weights, 0)
        if kind == "files":
            torch.save((INPUTS, INPUTS @ torch.tensor(weights).float()), tmp_path / "rows.pt")
            return data.DataLoader(FromFile(tmp_path / "rows.pt", noise), 20)
        inputs = INPUTS.numpy()
        return inputs + np.random.default_rng(next(seeds)).normal(0, noise), inputs @ np.float32(weights)

    def train(weights, factor=1, noise=0):
        def loss(model, batch):
            return factor * ((batch[0] @ model - batch[1]) ** 2 if is_jax else squares(model, batch))

        start = np.zeros(2, np.float32) if is_jax else network()
        agreement = Agreement(fl.federated.fed_avg(0.02), loss, start, 2, 8, 0.2, None, 0)

        def deliver(messages):
            answers = {i: handle_message(agreement, load(weights, noise), m, storage, id) for i, m in messages.items()}
            return {i: answer._replace(header=json.loads(json.dumps(answer.header))) for i, answer in answers.items()}

        return Server(agreement, [0], deliver, print, checkpoint=tmp_path).train(None)

    train([1, 2])
    with pytest.raises(fl.InputError, match="its data set on client 0 is different"):
        train([2, 1])
    with pytest.raises(fl.InputError, match="its loss on client 0 is different"):
        train([1, 2], factor=2)
    assert train([1, 2]).state.rounds == train([1, 2], noise=0.1).state.rounds == 2


def test_a_method_of_ones_own_trains_on_loaders_of_images():
    """The batches of a round have over 1 MiB."""

    class ServerMomentum(fl.federated.FedAvg):
        momentum: float

        def init_server_memory(self, problem, x, key):
            return jax.tree.map(lambda weights: 0 * weights, x)

        def combine_replies(self, replies, velocity):
            velocity = jax.tree.map(lambda change, old: change + self.momentum * old, replies.mean, velocity)
            return velocity, velocity

    def losses(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")

    torch.manual_seed(0)
    y = torch.arange(640) % 10
    x = torch.randn(10, 1, 28, 28)[y] + torch.randn(640, 1, 28, 28)
    sets = map(data.TensorDataset, x.split(160), y.split(160))
    loaders = [data.DataLoader(rows, 32, shuffle=True) for rows in sets]
    linear = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(784, 10))
    method = ServerMomentum.from_options(0.01, local_steps=5, momentum=0.5)
    fit = fl.federated.train(losses, linear, loaders, method, rounds=3)
    assert (fit.x(x).argmax(1) == y).float().mean() > 0.9


@pytest.mark.extended
@pytest.mark.parametrize("is_module", [False, True])
def test_a_batch_size_far_beyond_the_clients_means_all_their_rows(is_module):
    rows = INPUTS.numpy(), INPUTS.numpy() @ np.float32([1, 2])
    loss, start = (squares, network()) if is_module else (lambda w, batch: (batch[0] @ w - batch[1]) ** 2, np.zeros(2))
    train = functools.partial(fl.federated.train, loss, start, [rows, rows], rounds=2, key=0)
    np.testing.assert_allclose(train(batch_size=10**9).losses, train(batch_size=None).losses, rtol=1e-5)
