"""A module's race on a loader or on rows: the batches, the running statistics, and what its entries may do."""

import copy
import itertools
import os
import signal
import time
from functools import partial

import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import F, X, Y, loss, network, nn, torch

pytestmark = pytest.mark.slow

data = torch.utils.data
SGD = partial(torch.optim.SGD, lr=0.1)
ROWS = [{"x": x, "y": y, "row": row, "text": "a"} for row, (x, y) in enumerate(zip(X, Y, strict=True))]


def flatten(model):
    return torch.cat([tensor.ravel() for tensor in model.state_dict().values()])


def normalized(_key=None):
    return nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Linear(6, 3))


class Noisy(torch.optim.SGD):
    """Draws random numbers, but takes the steps of SGD."""

    def step(self):
        torch.rand(3)
        super().step()


@pytest.mark.parametrize("generator", [None, torch.Generator()])
def test_all_entries_get_the_same_epochs_and_dropout_of_a_loader(generator):
    seen = []

    def mean_loss(model, batch):
        if torch.is_grad_enabled():
            seen.append(batch["row"].tolist())
        return F.cross_entropy(model(batch["x"]), batch["y"])

    loader = data.DataLoader(ROWS, 50, shuffle=True, generator=generator)
    solvers = {"sgd": SGD, "noisy": partial(Noisy, lr=0.1), "optax": fl.optimizer(optax.sgd, learning_rate=0.1)}
    result = fl.race(fl.Stream(mean_loss, loader), normalized(), solvers, cost=2, keys=(0, 1))

    first, noisy, in_optax = (runs[0] for runs in result.solutions.values())
    assert flatten(first.x).equal(flatten(noisy.x)) and first.x[1].num_batches_tracked == first.steps == 8
    torch.testing.assert_close(flatten(in_optax.x), flatten(first.x))
    assert not flatten(first.x).equal(flatten(result.solutions["sgd"][1].x))
    epochs = [sum(seen[-8:-4], []), sum(seen[-4:], [])]
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(192)) and epochs[0] != epochs[1]


def test_a_run_is_the_plain_loop_whatever_its_metrics_do():
    def vandal(model):
        assert not model.training
        model.train()(X)
        model[0].weight.data.zero_()
        return torch.rand(())

    model = nn.Sequential(nn.Linear(8, 3), nn.BatchNorm1d(3))
    expected = copy.deepcopy(model)
    batches = list(zip(X.split(10), Y.split(10), strict=True))
    result = fl.race(fl.Stream(loss, batches), model, {"sgd": SGD}, cost=2, metrics={"vandal": vandal})
    assert flatten(model).equal(flatten(expected))

    optimizer = SGD(expected.parameters())
    for batch in 2 * batches:
        optimizer.zero_grad()
        loss(expected, batch).backward()
        optimizer.step()
    (run,) = result.solutions["sgd"]
    assert flatten(run.x).equal(flatten(expected))
    assert run.value == pytest.approx(sum(len(b[1]) * loss(expected, b).item() for b in batches) / 192)


def test_a_solver_behind_the_bridge_gets_the_same_batches():
    class Descent(fl.Solver):
        def init(self, problem, x, *, key):
            return fl.State(x, fl.Calls())

        def step(self, problem, state, *, key):
            _, gradient = problem.minibatch(state.x, key)
            x = {name: weights - 0.1 * gradient[name] for name, weights in state.x.items()}
            return fl.State(x, state.calls + fl.Calls(minibatch=1))

    problem = fl.FiniteSum(lambda m, b: F.cross_entropy(m(b[0]), b[1], reduction="none"), (X, Y), 20)
    result = fl.race(problem, network(4), {"bridge": Descent(), "loop": SGD}, cost=2, keys=[3])
    (bridged,), (plain,) = result.solutions.values()
    torch.testing.assert_close(flatten(bridged.x), flatten(plain.x))
    assert bridged.steps == plain.steps == 20 and bridged.value == pytest.approx(plain.value, rel=1e-5)


def test_an_entry_groups_parameters_by_name():
    def biases(model):
        return SGD([parameter for name, parameter in model.named_parameters() if name.endswith("bias")])

    mask = {name: name.endswith("weight") for name, _ in network(4).named_parameters()}
    masked = fl.optimizer(optax.chain(optax.masked(optax.set_to_zero(), mask), optax.sgd(0.1)))
    result = fl.race(fl.FiniteSum(loss, (X, Y), 32), network(4), {"torch": biases, "optax": masked}, cost=1)
    (first,), (second,) = result.solutions.values()
    assert first.x[0].weight.equal(network(4)[0].weight) and not first.x[0].bias.equal(network(4)[0].bias)
    torch.testing.assert_close(flatten(first.x), flatten(second.x))


def test_newtons_curvature_gets_a_graph_and_pays_for_its_products():
    newton = partial(fl.compat.torch.PSGD, lr=0.1, curvature="newton")
    batches = list(zip(X.split(64), Y.split(64), strict=True))
    result = fl.race(fl.Stream(loss, batches), network(4, nn.Tanh), {"newton": newton}, cost=3)
    (run,) = result.solutions["newton"]
    assert run.steps == 3 and run.calls.minibatch == 9 and result.to_frame("curves")["epochs"].iloc[-1] == 1

    expected = network(4, nn.Tanh)
    parameters = list(expected.parameters())
    optimizer = newton(parameters)
    for batch in batches:
        gradients = torch.autograd.grad(loss(expected, batch), parameters, create_graph=True)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient
        optimizer.step()
    assert flatten(run.x).equal(flatten(expected))


def test_a_loss_that_holds_derivatives_or_reads_the_users_own_module():
    model = network(4, nn.Tanh)

    def penalty(_, batch):
        x = batch[0].clone().requires_grad_()
        return torch.autograd.grad(model(x).sum(), x, create_graph=True)[0].square().mean()

    (run,) = fl.race(fl.FiniteSum(penalty, (X, Y), 32), model, {"sgd": SGD}, cost=1).solutions["sgd"]
    assert run.value < run.history["value"][0] and not flatten(run.x).equal(flatten(model))
    assert flatten(model).equal(flatten(network(4, nn.Tanh)))


def test_equal_time_counts_only_the_training(monkeypatch):
    """The clock advances by a second for each step, by three for a slow one, and by an hour for a metric."""
    now = [0.0]

    def wait(seconds):
        now[0] += seconds
        return 0.0

    def timed(seconds, parameters):
        optimizer = SGD(parameters)
        optimizer.register_step_post_hook(lambda *_: wait(seconds))
        return optimizer

    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    solvers = {"quick": partial(timed, 1), "slow": partial(timed, 3)}
    metrics = {"slow": lambda model: wait(3600)}
    result = fl.race(fl.FiniteSum(loss, (X, Y), 2), network(4), solvers, stop=fl.time_limit(30), metrics=metrics)
    assert {row.name: (row.steps, row.seconds) for row in result.table()} == {
        "quick": (30, pytest.approx(30)),
        "slow": (10, pytest.approx(30)),
    }


def test_a_run_that_has_blown_up_does_not_rank_first():
    def too_late(parameters):
        return torch.optim.lr_scheduler.LambdaLR(torch.optim.SGD(parameters, 0.05), lambda step: 1 if step < 45 else 25)

    problem = fl.FiniteSum(lambda model, b: (model(b[0])[:, 0] - b[1]) ** 2, (X, X.sum(1)), batch_size=10)
    solvers = {"late": too_late, "calm": partial(torch.optim.SGD, lr=0.005)}
    with pytest.warns(UserWarning, match="late has blown up"):
        result = fl.race(problem, lambda key: nn.Linear(8, 1), solvers, cost=3)
    assert [(row.name, row.status) for row in result.table()] == [("calm", "budget"), ("late", "blown up")]


def test_a_run_has_not_blown_up_if_only_its_sample_was_easy():
    targets = torch.cat([torch.zeros(160), torch.full((32,), 30.0)])
    batches = list(zip(X.split(8), targets.split(8), strict=True))
    problem = fl.Stream(lambda model, b: (model(b[0])[:, 0] - b[1]) ** 2, batches)
    result = fl.race(problem, lambda key: nn.Linear(8, 1), {"still": partial(torch.optim.SGD, lr=0.0)}, cost=1)
    (curve,) = result.curves["still"]
    assert curve.value[-1] > 100 * curve.value[0] and result.table()[0].status == "budget"


@pytest.mark.usefixtures("long_call")
def test_ctrl_c_returns_the_runs_so_far():
    calls = itertools.count()

    def interrupting(model, batch):
        if next(calls) == 100:
            os.kill(os.getpid(), signal.SIGINT)
        return loss(model, batch)

    result = fl.race(fl.FiniteSum(interrupting, (X, Y), 8), network(4), {"first": SGD, "second": SGD}, cost=1e4)
    assert result.interrupted and [(row.name, row.status) for row in result.table()] == [("first", "interrupted")]


def test_a_loader_with_a_generator_of_its_own_gets_a_warning():
    class Shuffled:
        generator = np.random.default_rng(0)

        def __iter__(self):
            return ((X[rows], Y[rows]) for rows in self.generator.permutation(192).reshape(4, -1))

    with pytest.warns(UserWarning, match="get different batches"):
        result = fl.race(fl.Stream(loss, Shuffled()), network(4), {"sgd": SGD}, cost=2)
    assert result.table()[0].steps == 8


def test_an_endless_loader_is_read_for_so_many_steps():
    class Endless:
        def __iter__(self):
            return itertools.repeat((X, Y))

    result = fl.race(fl.Stream(loss, Endless()), network(4), {"sgd": SGD}, steps=12)
    (run,) = result.solutions["sgd"]
    assert run.steps == 12 and run.value == pytest.approx(loss(run.x, (X, Y)).item())


@pytest.mark.parametrize(
    ("problem", "x0", "solver", "message"),
    [
        (fl.Stream(loss, iter([(X, Y)])), network(4), SGD, "read only once"),
        (fl.Stream(loss, [(X, Y)]), network(4), fl.optimizer(optax.lbfgs), "a FiniteSum takes all solvers"),
        (fl.Stream(loss, [(X, Y)]), np.zeros(3), SGD, "a Stream for a point in JAX"),
        (fl.Stream(loss, [(X[:, :2], Y)]), network(4), SGD, "fails with RuntimeError"),
        (fl.Stream(lambda m, b: loss(m, b).detach(), [(X, Y)]), network(4), SGD, "does not depend on the point"),
        (fl.Stream(lambda m, b: loss(m, b).item(), [(X, Y)]), network(4), SGD, "returns float"),
    ],
)
def test_bad_input(problem, x0, solver, message):
    with pytest.raises(fl.InputError, match=message):
        fl.race(problem, x0, {"solver": solver}, cost=1)
