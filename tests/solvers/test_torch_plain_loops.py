"""A module trained on a `Stream` or a `FiniteSum` gets the numbers of a plain loop in PyTorch."""

import copy
import types
from collections import UserDict

import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import nn, torch

pytestmark = pytest.mark.slow
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)
X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def squares(net, rows):
    return (net(rows)[:, 0] - rows[:, 0].sin()) ** 2


def train_plainly(module, loss, batches):
    module = copy.deepcopy(module)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    for batch in batches:
        optimizer.zero_grad()
        loss(module, batch).mean().backward()
        optimizer.step()
    return module


def assert_same_state(actual, expected):
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


class Centering(nn.Module):
    """It updates its buffer through `data`, as the codebooks of vector quantization do."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, rows):
        if self.training:
            self.center.data.lerp_(rows.detach().mean(0), 0.5)
        return rows - self.center


LAYERS_WITH_BUFFERS = {
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4)),
    "cumulative statistics": lambda: nn.BatchNorm1d(4, momentum=None),
    "moving average": Centering,
}


@pytest.mark.parametrize("layer", LAYERS_WITH_BUFFERS)
def test_a_stream_carries_buffers_through_its_steps_and_a_checkpoint(layer, tmp_path):
    module = nn.Sequential(nn.Linear(3, 4), LAYERS_WITH_BUFFERS[layer](), nn.Linear(4, 1))
    initial = copy.deepcopy(module)
    batches = list(X.split(8))
    for steps in (2, 6):
        trained = fl.minimize(fl.Stream(squares, batches), module, SGD, steps=steps, key=0, checkpoint=tmp_path).x
        assert_same_state(trained, train_plainly(module, squares, (2 * batches)[:steps]))
    assert_same_state(module, initial)


def test_batches_of_any_shape_reach_the_loss_with_their_type_and_their_text():
    class Encoding(UserDict):
        rows = property(lambda self: self["rows"])

    def loss(net, batch):
        assert type(batch["weight"]) is float
        return batch["weight"] * len(batch["names"]) * squares(net, batch.rows)

    module = nn.Linear(3, 1)
    batches = [Encoding(rows=X[:size], names=size * ["a"], weight=0.1) for size in range(1, 9)]
    trained = fl.minimize(fl.Stream(loss, iter(batches)), module, SGD, steps=8, key=0).x
    assert_same_state(trained, train_plainly(module, loss, batches))


def test_a_finished_stream_without_arrays_is_not_taken_for_one_of_other_batches(tmp_path):
    module = nn.Linear(3, 1)

    def train(rows):
        stream = fl.Stream(lambda net, batch: squares(net, batch.rows), [types.SimpleNamespace(rows=rows)])
        return fl.minimize(stream, module, SGD, steps=2, key=0, checkpoint=tmp_path)

    train(X[:8])
    with pytest.raises(fl.InputError, match="checkpoint"):
        train(X[8:16])


def make_times():
    """Seconds since 1970, which float32 would round to multiples of 128."""
    return nn.Linear(3, 1), lambda net, times: squares(net, (times - 1.7e9).float()), 1.7e9 + X.double()


def make_wide_first_parameter():
    module = nn.Sequential(nn.Linear(3, 1))
    module.scale = nn.Parameter(torch.ones((), dtype=torch.float64))
    return module, lambda net, rows: net.scale * squares(net, rows), X


@pytest.mark.parametrize("make", [make_times, make_wide_first_parameter])
def test_floats_keep_their_precision_if_the_loss_takes_them(make):
    module, loss, data = make()
    expected = train_plainly(module, loss, 2 * [data])
    assert_same_state(fl.minimize(fl.FiniteSum(loss, data), module, SGD, steps=2, key=0).x, expected)
    assert_same_state(fl.minimize(fl.Stream(loss, [data]), module, SGD, steps=2, key=0).x, expected)
    for problem in (fl.FiniteSum(loss, data), fl.Stream(loss, [data])):
        solution = fl.minimize(problem, module, steps=2)
        assert solution.value == pytest.approx(loss(solution.x, data).mean().item(), rel=1e-5)


def test_adadagrad_batches_the_examples_of_a_data_set_with_its_own_generator():
    generator = np.random.default_rng(0)
    passes = []

    class Noisy(torch.utils.data.Dataset):
        def __len__(self):
            return len(X)

        def __getitem__(self, index):
            return X[index] + generator.normal()

    problem = fl.FiniteSum(lambda net, rows: passes.append(1) or squares(net, rows), Noisy(), batch_size=24)
    solution = fl.minimize(
        problem, nn.Linear(3, 1), fl.descent.adadagrad(0.1, batch_size=16, test_interval=1), steps=8, key=0
    )
    assert len(passes) < int(solution.state.samples)


def make_clamped():
    def loss(net, rows):
        net[0].weight.data.clamp_(-0.1, 0.1)
        return squares(net, rows)

    return nn.Sequential(nn.Linear(3, 1)), loss, X


def make_renormalized():
    module = nn.Sequential(nn.Embedding(6, 3, max_norm=0.5), nn.Linear(3, 1))
    return module, lambda net, tokens: (net(tokens)[:, 0] - tokens) ** 2, torch.arange(24) % 6


PROBLEMS = {
    "sum": fl.FiniteSum,
    "stream": lambda loss, data: fl.Stream(loss, [data]),
    "workers": lambda loss, data: fl.distributed.Sharded(loss, data.unflatten(0, (2, -1))),
}


@pytest.mark.parametrize("kind", PROBLEMS)
@pytest.mark.parametrize("make", [make_clamped, make_renormalized])
def test_a_solver_refuses_a_pass_that_overwrites_trained_weights(make, kind):
    module, loss, data = make()
    initial = copy.deepcopy(module)
    with pytest.raises(fl.InputError, match=r"parameter 0\.weight is overwritten"):
        fl.minimize(PROBLEMS[kind](loss, data), module, SGD, steps=2, key=0)
    assert_same_state(module, initial)


def make_nonnegative():
    """One weight is negative from the start, so that the clamp zeroes the same entry as a mask would."""

    def loss(net, rows):
        net[0].weight.data = net[0].weight.data.clamp(min=0)
        return (net(rows)[:, 0] - rows @ torch.tensor([-1.0, 1.0, 1.0])) ** 2

    module = nn.Sequential(nn.Linear(3, 1))
    module[0].weight.data = torch.tensor([[-1.0, 1.0, 1.0]])
    return module, loss, X


RUNS = {
    "named solver": lambda module, loss, data: fl.minimize(fl.FiniteSum(loss, data), module, SGD, steps=2, key=0),
    "default solver": lambda module, loss, data: fl.minimize(lambda net: loss(net, data).mean(), module),
    "default solver on rows": lambda module, loss, data: fl.minimize(fl.FiniteSum(loss, data, 8), module),
    "private": lambda module, loss, data: fl.minimize(
        PROBLEMS["workers"](loss, data), module, fl.distributed.diff2(0.1, rounds=2), steps=2, key=0
    ),
}


@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("make", [make_nonnegative, make_renormalized])
def test_no_kind_of_run_drops_a_write_silently(make, run):
    with pytest.raises(fl.InputError, match=r"parameter 0\.weight is overwritten"):
        RUNS[run](*make())


@pytest.mark.parametrize("run", RUNS)
def test_each_kind_of_run_takes_a_mask(run):
    def loss(net, rows):
        with torch.no_grad():
            net[0].weight *= torch.tensor([1.0, 0.0, 1.0])
        return squares(net, rows)

    assert RUNS[run](nn.Sequential(nn.Linear(3, 1)), loss, X).x[0].weight.isfinite().all()


@pytest.mark.parametrize("kind", PROBLEMS)
def test_a_pass_may_mask_its_weights_in_place(kind):
    def loss(net, rows):
        net[0].weight.data *= torch.tensor([1.0, 0.0, 1.0])
        return squares(net, rows)

    module = nn.Sequential(nn.Linear(3, 1))
    initial = copy.deepcopy(module)
    trained = fl.minimize(PROBLEMS[kind](loss, X), module, SGD, steps=3, key=0).x
    assert_same_state(module, initial)
    torch.testing.assert_close(loss(trained, X), loss(train_plainly(module, loss, 3 * [X]), X))


@pytest.mark.parametrize("kind", PROBLEMS)
def test_a_frozen_embedding_with_max_norm_is_left_alone(kind):
    module, loss, data = make_renormalized()
    module[0].requires_grad_(False)
    initial = copy.deepcopy(module)
    trained = fl.minimize(PROBLEMS[kind](loss, data), module, SGD, steps=2, key=0).x
    assert_same_state(trained[1], train_plainly(module, loss, 2 * [data])[1])
    assert_same_state(module, initial)


def train_one_client(module, loss, data):
    method = fl.federated.fed_avg(0.1, local_steps=2)
    return fl.federated.train(loss, module, [data], method, rounds=1, batch_size=None, held_out=0).x


@pytest.mark.parametrize("make", [make_clamped, make_renormalized])
def test_local_steps_carry_the_writes_of_a_pass_and_leave_the_module_alone(make):
    module, loss, data = make()
    initial = copy.deepcopy(module)
    trained = train_one_client(module, loss, data)
    assert_same_state(module, initial)
    torch.testing.assert_close(loss(trained, data), loss(train_plainly(module, loss, 2 * [data]), data))


@pytest.mark.parametrize("make", [make_times, make_wide_first_parameter])
def test_floats_keep_their_precision_in_a_race_and_on_clients(make):
    module, loss, data = make()
    expected = train_plainly(module, loss, 2 * [data])
    assert_same_state(train_one_client(module, loss, data), expected)
    for problem in (fl.FiniteSum(loss, data), fl.Stream(loss, [data])):
        race = fl.race(problem, module, {"sgd": lambda weights: torch.optim.SGD(weights, 0.1)}, steps=2)
        assert_same_state(race.solutions["sgd"][0].x, expected)


SCHEDULES = {
    "attribute": lambda net, step: setattr(net, "beta", step / 10),
    "entry": lambda net, step: net.config.weights.update(beta=step / 10),
    "buffer": lambda net, step: net.scale.data.fill_(step / 10),
    "new buffer": lambda net, step: setattr(net, "scale", torch.tensor(step / 10)),
    "submodule": lambda net, step: setattr(net[1], "negative_slope", step / 10),
    "mode": lambda net, step: net.train(step < 2),
}


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_the_loss_sees_what_the_loader_sets_in_the_module(schedule):
    def loss(net, rows):
        return (net.beta + net.config.weights["beta"] + net.scale + net.training) * squares(net, rows)

    def load(net):
        for step, rows in enumerate(X.split(6)):
            SCHEDULES[schedule](net, step)
            yield rows

    module = nn.Sequential(nn.Linear(3, 4), nn.LeakyReLU(), nn.Linear(4, 1))
    module.beta = 0.1
    module.config = types.SimpleNamespace(weights={"beta": 0.1})
    module.register_buffer("scale", torch.tensor(0.1))
    expected = copy.deepcopy(module)
    optimizer = torch.optim.SGD(expected.parameters(), 0.1)
    for rows in load(expected):
        optimizer.zero_grad()
        loss(expected, rows).mean().backward()
        optimizer.step()
    assert_same_state(fl.minimize(fl.Stream(loss, load(module)), module, SGD, steps=4, key=0).x, expected)


def test_a_loader_that_freezes_a_parameter_is_refused():
    module = nn.Linear(3, 1)

    def load():
        yield X
        module.bias.requires_grad_(False)
        yield X

    with pytest.raises(fl.InputError, match="changes the module's bias"):
        fl.minimize(fl.Stream(squares, load()), module, SGD, steps=2, key=0)
