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
