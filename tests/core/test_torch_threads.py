"""A run in PyTorch leaves the user's other threads alone: their random numbers, their warnings and their progress."""

import concurrent.futures
import contextlib
import functools
import itertools
import random
import threading
import warnings

import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import nn, torch
from fallline.core._threads import has_other_user_thread
from fallline.core._warning_filters import recorded_warnings
from fallline.core.models.torch_model import TorchModel

pytestmark = pytest.mark.slow
SGD = fl.optimizer(optax.sgd, learning_rate=0.01)
X = torch.randn(64, 3, generator=torch.Generator().manual_seed(0))
DRAWS = {
    "numpy": np.random.random,
    "python": random.random,
    "torch": lambda: torch.rand((), dtype=torch.float64).item(),
}


def network(dropout):
    return nn.Sequential(nn.Linear(3, 8), nn.Dropout(dropout), nn.Linear(8, 1))


def losses(net, rows):
    return (net(rows)[:, 0] - rows[:, 0].sin()) ** 2


@contextlib.contextmanager
def calling_in_another_thread(function):
    """Yield a function that lets a thread of the user's call `function` once, and the list of its results."""
    results = []
    is_finished = False
    barrier = threading.Barrier(2, timeout=60)

    def serve():
        while barrier.wait() is not None and not is_finished:
            results.append(function())
            barrier.wait()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield lambda: (barrier.wait(), barrier.wait()), results
    finally:
        is_finished = True
        barrier.wait()
        thread.join()


RUNS = {
    "default solver": lambda loss: fl.minimize(lambda net: loss(net, X).mean(), network(0.0), steps=10),
    "dropout": lambda loss: fl.minimize(fl.FiniteSum(loss, X, 8), network(0.5), SGD, steps=40, key=0),
}


@pytest.mark.parametrize(
    ("run", "library"), [*itertools.product(RUNS, ["numpy", "python"]), ("default solver", "torch")]
)
def test_another_thread_does_not_repeat_its_random_draws(run, library):
    with calling_in_another_thread(DRAWS[library]) as (draw, draws):
        RUNS[run](lambda net, rows: draw() and losses(net, rows))
    assert len(set(draws)) == len(draws) > 10


@pytest.mark.parametrize("seed", [0, 1])
def test_a_loss_without_dropout_is_not_seeded_while_another_thread_draws_from_pytorch(seed):
    with calling_in_another_thread(DRAWS["torch"]) as (draw, draws):
        model = TorchModel(network(0.0), lambda net, _: draw() and losses(net, X).mean())
        for _ in range(10):
            model.loss(model.x, None, seed)
    assert len(set(draws[1:])) == 9  # The first two passes show who draws.


def test_a_method_of_networks_is_not_seeded_while_another_thread_draws_from_pytorch():
    with calling_in_another_thread(DRAWS["torch"]) as (draw, draws):
        fl.descent.noise_variance(lambda net, rows: draw() and losses(net, rows), network(0.0), X, probes=1, steps=3)
    assert len(set(draws[2:])) == len(draws[2:]) > 2


def race(loss, module):
    optimizers = {str(rate): functools.partial(torch.optim.SGD, lr=rate) for rate in (0.01, 0.02)}
    return fl.race(fl.FiniteSum(loss, X, 8), module, optimizers, cost=2).solutions["0.02"][0].x


def test_a_race_does_not_repeat_the_draws_of_another_thread():
    with calling_in_another_thread(DRAWS["torch"]) as (draw, draws):
        race(lambda net, rows: draw() and losses(net, rows), network(0.0))
    assert len(set(draws[4:])) == len(draws[4:]) > 32  # The first passes show who draws.


@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_a_race_on_a_loader_keeps_its_batches_and_masks_while_another_thread_draws(dropout):
    module = network(dropout)

    def run(draw):
        def loss(net, rows):
            if not (dropout and net[1].training):  # A pass with dropout needs the global generator.
                draw()
            return losses(net, rows)

        def make_optimizer(parameters):
            optimizer = torch.optim.SGD(parameters, lr=0.02)
            optimizer.register_step_post_hook(lambda *_: draw() and None)
            return optimizer

        stream = fl.Stream(loss, torch.utils.data.DataLoader(X, 8, shuffle=True))
        solutions = fl.race(stream, module, {"a": make_optimizer, "b": make_optimizer}, cost=3).solutions
        return [runs[0].x.state_dict() for runs in solutions.values()]

    expected = run(int)
    with calling_in_another_thread(DRAWS["torch"]) as (draw, draws):
        actual = run(draw)
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert len(set(draws[4:])) == len(draws[4:]) > 48  # The first passes show who draws.


def test_a_race_has_the_same_dropout_beside_another_thread():
    module = network(0.5)
    expected = race(losses, module)
    with calling_in_another_thread(int) as (call, _):
        call()
        actual = race(losses, module)
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


@pytest.mark.parametrize("sign", [-1, 1])
def test_a_race_repeats_the_draws_of_some_batches_beside_another_thread(sign):
    def loss(net, rows):
        """With one of the signs, the first batch draws nothing."""
        return losses(net, rows + torch.randn_like(rows) if sign * rows.mean() > sign * X.mean() else rows)

    module = network(0.0)
    expected = race(loss, module)
    with calling_in_another_thread(int) as (call, _):
        call()
        actual = race(loss, module)
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


def train_federated(loss, module):
    method = fl.federated.fed_avg(0.01, local_steps=2)
    return fl.federated.train(loss, module, list(X.split(32)), method, rounds=2).x


def test_federated_training_does_not_repeat_the_draws_of_another_thread():
    with calling_in_another_thread(DRAWS["torch"]) as (draw, draws):
        train_federated(lambda net, rows: draw() and losses(net, rows), network(0.0))
    assert len(set(draws[2:])) == len(draws[2:]) > 10  # The first two passes show who draws.


def test_federated_training_has_the_same_dropout_beside_another_thread():
    module = network(0.5)
    expected = train_federated(losses, module)
    with calling_in_another_thread(int) as (call, _):
        call()
        actual = train_federated(losses, module)
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


def test_a_loss_that_begins_to_draw_late_is_seeded_beside_an_idle_thread():
    calls = itertools.count()
    model = TorchModel(nn.Linear(1, 1), lambda net, _: net.bias.sum() + (next(calls) >= 2 and DRAWS["torch"]()))
    with calling_in_another_thread(int) as (call, _):
        call()
        values = [model.loss(model.x, None, seed) for seed in (1, 2, 3, 3, 3, 4)]
    assert values[2] == values[3] == values[4] != values[5]


@pytest.mark.parametrize("library", DRAWS)
def test_passes_with_one_seed_agree_if_the_loss_begins_to_draw_late(library):
    calls = itertools.count()
    model = TorchModel(nn.Linear(1, 1), lambda net, _: net.bias.sum() + (next(calls) >= 5 and DRAWS[library]()))
    values = [model.loss(model.x, None, seed) for seed in (1, 2, 3, 4, 5, 6, 6, 7)]
    assert values[5] == values[6] != values[7]


def test_two_runs_with_dropout_in_two_threads_have_the_results_of_one_alone():
    def train(module):
        return fl.minimize(fl.FiniteSum(losses, X, 8), module, SGD, steps=200, key=0).x.state_dict()

    modules = [network(0.5), network(0.2)]
    expected = list(map(train, modules))
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        torch.testing.assert_close(list(pool.map(train, modules)), expected, rtol=0, atol=0)


@pytest.mark.parametrize("run", RUNS)
def test_a_loss_may_wait_for_a_run_in_another_thread(run):
    folds = []

    def outer(net, rows):
        if len(folds) < 2:
            folds.append(pool.submit(RUNS[run], losses).result(timeout=120))
        return losses(net, rows)

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        solution = RUNS[run](outer)
    assert len(folds) == 2 and np.isfinite(solution.value)


def test_a_module_serves_one_thread_at_a_time():
    module = nn.Linear(1, 1, bias=False)

    def count_wrong_losses(weight):
        model = TorchModel(module, lambda net, _: sum(net.weight.sum() for _ in range(20)), key=None)
        model.is_deterministic = True
        return sum(model.loss(np.float32([weight]), None, 0) != 20 * weight for _ in range(200))

    initial = module.weight.item()
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        assert list(pool.map(count_wrong_losses, [1, 2])) == [0, 0]
    assert module.weight.item() == initial


def test_only_the_warnings_of_the_recording_thread_are_held_back():
    with (
        pytest.warns(UserWarning, match="other") as shown,
        calling_in_another_thread(lambda: warnings.warn("other", stacklevel=1)) as (warn, _),
    ):
        filters = list(warnings.filters)
        with recorded_warnings() as recorded:
            warnings.warn("own", stacklevel=1)
            warn()
        assert warnings.filters == filters
    assert [str(warning.message) for warning in (*recorded, *shown)] == ["own", "other"]


def test_the_idle_thread_of_a_pool_is_not_the_users():
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        assert not has_other_user_thread()
        with calling_in_another_thread(int) as (call, _):
            call()
            assert has_other_user_thread()
