"""A run on a PyTorch module makes the passes of a plain loop, with PyTorch's numbers, and few others."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import nn, torch
from fallline.core.models import torch_model
from fallline.core.models._torch_bridge import Bridge
from fallline.core.models.entry import bridge_for, to_jax
from fallline.core.tracing._cpu_rewrites import optimized_for_cpu

pytestmark = pytest.mark.slow
F = nn.functional
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)

X = np.float32([[0, 1, -1], [0, 0, 0], [0.5, -2, 0.5], [30, -30, 3]])
LABELS = np.int32([2, 0, 1, 2])


def identity(size=3):
    layer = nn.Linear(size, size)
    nn.init.eye_(layer.weight)
    nn.init.zeros_(layer.bias)
    return layer


ROWS = np.ones((8, 1), np.float32)


def zero_weight():
    layer = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer


RUNS = {
    "sum": lambda loss, **options: fl.minimize(fl.FiniteSum(loss, ROWS, 2), zero_weight(), SGD, **options),
    "stream": lambda loss, **options: fl.minimize(fl.Stream(loss, [ROWS]), zero_weight(), SGD, **options),
    "workers": lambda loss, **options: fl.minimize(
        fl.distributed.Sharded(loss, ROWS.reshape(2, 4, 1)), zero_weight(), SGD, **options
    ),
}


def count_passes(loss):
    passes = []
    return lambda *arguments: passes.append(None) or loss(*arguments), passes


# ---- the count of passes


@pytest.fixture
def callbacks(monkeypatch):
    requests = []
    answer = Bridge.__call__
    monkeypatch.setattr(Bridge, "__call__", lambda bridge, *call: requests.append(call[0]) or answer(bridge, *call))
    return requests


MANY_ROWS = np.ones((2048, 1), np.float32)
JOBS = {
    "sum": lambda loss: (fl.FiniteSum(loss, MANY_ROWS, 16), SGD),
    "stream": lambda loss: (fl.Stream(loss, [MANY_ROWS[:16]]), SGD),
    "workers": lambda loss: (
        fl.distributed.Sharded(loss, MANY_ROWS.reshape(2, -1, 1), 8),
        fl.distributed.sign_sgd_majority_vote(0.01),
    ),
}


@pytest.mark.parametrize("kind", JOBS)
def test_a_step_is_one_callback_and_the_records_add_at_most_a_tenth(kind, callbacks):
    rows = []

    def loss(layer, batch):
        rows.append(int(batch.sum()))  # A probe has zeros.
        return (layer(batch)[:, 0] - 1e6).abs()

    problem, solver = JOBS[kind](loss)
    steps = 640
    fl.minimize(problem, zero_weight(), solver, steps=steps, stop=None, key=0)
    final_rows = 0 if kind == "stream" else len(MANY_ROWS)
    assert 16 * steps <= sum(rows) - final_rows <= 1.1 * 16 * steps
    assert len(callbacks) <= 1.1 * steps + final_rows / 16


def test_a_stream_gets_its_running_statistics_from_the_pass_of_its_gradient():
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    batches = list(torch.randn(30, 8, 3))
    loss, passes = count_passes(lambda net, rows: (net(rows) - rows).square().mean())
    trained = fl.minimize(fl.Stream(loss, batches), module, SGD, steps=30, key=0).x
    assert len(passes) < 40

    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for batch in batches:
        optimizer.zero_grad()
        loss(module, batch).backward()
        optimizer.step()
    torch.testing.assert_close(trained[1].weight, module[1].weight)
    torch.testing.assert_close(trained[1].running_var, module[1].running_var)


def test_a_cotangent_that_depends_on_the_values_still_shares_their_forward_pass():
    function, passes = count_passes(lambda layer, rows: layer(rows))
    model = to_jax(identity())
    bridged = bridge_for(model, function, "loss")
    evaluate = jax.jit(optimized_for_cpu(jax.value_and_grad(lambda model: jnp.sum(bridged(model, X) ** 2))))
    evaluate(model)
    passes.clear()
    value, gradient = jax.device_get(evaluate(model))
    assert len(passes) == 1 and value == pytest.approx(np.sum(X**2))
    np.testing.assert_allclose(gradient.parameters["weight"], 2 * X.T @ X, rtol=1e-6)


def test_a_merged_pass_can_be_differentiated_again():
    model = to_jax(identity())
    bridged = bridge_for(model, lambda layer, rows: layer(rows).square().sum(1), "loss")
    evaluate = optimized_for_cpu(jax.value_and_grad(lambda model: jnp.sum(bridged(model, X))))
    _, (slope, product) = jax.jit(lambda model: jax.jvp(evaluate, (model,), (model,)))(model)
    assert slope == pytest.approx(2 * np.sum(X**2))
    np.testing.assert_allclose(product.parameters["weight"], 2 * X.T @ X, rtol=1e-6)


def test_a_round_of_a_stream_takes_one_pass():
    loss, passes = count_passes(lambda layer, rows: (layer(rows)[:, 0] - 1) ** 2)
    played = fl.online.play_stream(loss, zero_weight(), np.ones((200, 1), np.float32), 8.0)
    assert played.best.weight.item() == pytest.approx(1, abs=1e-3) and len(passes) < 300


def test_adadagrad_batches_the_examples_of_an_augmented_data_set():
    inputs = torch.randn(256, 20, generator=torch.Generator().manual_seed(0))
    signs = []

    class Flipped(torch.utils.data.Dataset):
        def __len__(self):
            return len(inputs)

        def __getitem__(self, index):
            signs.append(1 if torch.rand(()) < 0.5 else -1)
            return signs[-1] * inputs[index]

    loss, passes = count_passes(lambda layer, rows: (layer(rows) - 1).square().sum(1))
    problem = fl.FiniteSum(loss, Flipped(), batch_size=64)
    result = fl.minimize(problem, identity(20), fl.descent.adadagrad(max_batch_size=64), steps=8, key=0)
    assert len(passes) < int(result.state.samples) / 2
    assert abs(np.mean(signs)) < 0.2


# ---- PyTorch's arithmetic


def test_a_small_constant_keeps_a_logarithm_finite():
    """PyTorch computes `1 - p + 1e-8` from left to right, so that it is positive for p = 1."""
    inputs = np.random.default_rng(0).normal(size=(400, 1)).astype(np.float32)
    labels = (inputs[:, 0] > 0).astype(np.float32)

    def cross_entropy(layer, batch):
        p = layer(batch[0])[:, 0].sigmoid()
        return -batch[1] * torch.log(p + 1e-8) - (1 - batch[1]) * torch.log(1 - p + 1e-8)

    solver = fl.optimizer(optax.adam, learning_rate=0.1)
    problem = fl.FiniteSum(cross_entropy, (inputs, labels), 32)
    assert fl.minimize(problem, identity(1), solver, steps=300, stop=None, key=0).steps == 300


def normalize_exponentials(h, offsets):
    exponentials = (h + offsets).exp()
    return exponentials / exponentials.sum(1, keepdim=True)


DELICATE_ARITHMETIC = {
    "percentage at a threshold": (lambda h, percent: h + 1 - 3 * (percent / 100 >= 0.05).float(), np.int64(5)),
    "subnormal number": (lambda h, zeros: h + 1 + zeros * torch.log(zeros + 1e-40), np.float32(0)),
    "large denominator": (normalize_exponentials, np.float32(50)),
    "small denominator": (normalize_exponentials, np.float32(-50)),
    "root of a maximum": (lambda h, offsets: (h + 5 + offsets).maximum(torch.zeros(())).sqrt() + h, np.float32(-9)),
    "root of a minimum": (lambda h, offsets: (-(offsets - 5 - h).minimum(torch.zeros(()))).sqrt() + h, np.float32(9)),
    "power of integers": (lambda h, pixels: h * pixels**2.0 / 255**2, np.uint8(200)),
    "unsigned integers": (lambda h, counts: h + counts.long() / 4e9, np.uint32(3e9)),
}


@pytest.mark.parametrize("kind", DELICATE_ARITHMETIC)
def test_a_step_is_that_of_pytorch(kind):
    function, entry = DELICATE_ARITHMETIC[kind]
    batch = X[:3], np.full((3, 1), entry)

    def loss(layer, batch):
        return function(layer(batch[0]), batch[1])[:, 0] ** 2

    trained = fl.minimize(fl.Stream(loss, [batch]), identity(), SGD, steps=1, key=0).x
    layer = identity()
    loss(layer, list(map(torch.tensor, batch))).mean().backward()
    torch.testing.assert_close(trained.weight, layer.weight - 0.1 * layer.weight.grad)


@pytest.mark.parametrize("max_small_size", [0, 100])
def test_a_module_has_its_gradient_after_its_tensors_were_swapped(max_small_size, monkeypatch):
    monkeypatch.setattr(torch_model, "_MAX_SMALL_SIZE", max_small_size)
    layer = identity()
    model = torch_model.TorchModel(layer, lambda layer, _: layer.weight.square().sum())
    _, expected = model.gradient(model.x, None, 0)
    torch.utils.swap_tensors(layer.weight, nn.Parameter(torch.eye(3)))
    np.testing.assert_array_equal(model.gradient(2 * model.x, None, 0)[1], 2 * expected)


# ---- losses that change


@pytest.mark.parametrize("prefetch", [0, 2])
def test_a_loader_may_schedule_a_penalty_and_shuffle(prefetch):
    inputs = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
    settings = {"penalty": 0.0}

    def read_batches():
        torch.manual_seed(1)
        for step in range(60):
            settings["penalty"] = 2.0 * (20 <= step < 55)
            yield inputs[torch.randperm(60)[:10]]

    def loss(layer, rows):
        return (layer(rows) - 2 * rows).square().mean() + settings["penalty"] * layer.weight.square().sum()

    trained = fl.minimize(fl.Stream(loss, read_batches(), prefetch=prefetch), identity(), SGD, steps=60, key=0).x
    layer = identity()
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    for batch in read_batches():
        optimizer.zero_grad()
        loss(layer, batch).backward()
        optimizer.step()
    torch.testing.assert_close(trained.weight, layer.weight)


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_module_that_the_loss_reads_itself_comes_back_unchanged_after_an_error(error):
    module = nn.Sequential(identity(), nn.BatchNorm1d(3))
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    calls = itertools.count()

    def loss(_, rows):
        if next(calls) == 30:
            raise error
        return module(rows).square().sum(1)

    try:
        fl.minimize(fl.FiniteSum(loss, torch.tensor(X), 4), module, SGD, steps=100, key=0)
    except fl.InputError, KeyboardInterrupt:
        assert next(calls) == 31
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
    assert next(calls) > 30 and all(parameter.grad is None for parameter in module.parameters())


@pytest.mark.parametrize("kind", RUNS)
def test_a_loss_may_change_after_a_number_of_calls(kind):
    calls = itertools.count()

    def loss(layer, rows):
        return (layer(rows)[:, 0] - (1 if next(calls) < 100 else 2)) ** 2

    assert RUNS[kind](loss, steps=300, stop=None, key=0).x.weight.item() == pytest.approx(2, abs=0.01)


@pytest.mark.parametrize("convert", [list, iter])
def test_a_label_out_of_range_is_an_error(convert):
    def loss(layer, batch):
        return F.cross_entropy(layer(batch[0]), batch[1])

    with pytest.raises(fl.InputError, match="out of bounds"):
        fl.minimize(fl.Stream(loss, convert([(X, LABELS), (X, LABELS + 1)])), identity(), SGD, steps=2, key=0)
