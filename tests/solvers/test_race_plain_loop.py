"""An optimizer of PyTorch takes the same steps in a race as in a plain loop."""

import copy
from functools import partial

import numpy as np
import pytest

import fallline as fl
from devices.models import F, nn, torch

pytestmark = pytest.mark.slow

optim = torch.optim
TOKENS = torch.arange(24) % 6
TARGETS = torch.linspace(-2, 2, 24, dtype=torch.float64)


class Network(nn.Module):
    """Its `unused` layer gets no gradient, and its `hidden` layer one of zeros in the first step."""

    def __init__(self, is_sparse=False):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(8, 3, sparse=is_sparse)
        self.unused = nn.Linear(2, 2)
        self.hidden = nn.Linear(3, 4)
        self.head = nn.Linear(4, 1)
        nn.init.zeros_(self.head.weight)
        self.double()

    def forward(self, tokens):
        return self.head(self.hidden(self.table(tokens)).tanh())[:, 0]


def losses(model, batch):
    return (model(batch[0]) - batch[1]) ** 2


def loss(model):
    return losses(model, (TOKENS, TARGETS)).mean()


class Clipped(optim.SGD):
    def step(self, closure=None):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.01)
        return super().step(closure)


class Shrunk(optim.Adam):
    @torch.no_grad()
    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter *= 0.9
        return super().step(closure)


class Extragradient(optim.SGD):
    """Needs a closure for its second gradient."""

    def step(self, closure=None):
        parameters = self.param_groups[0]["params"]
        before = nn.utils.parameters_to_vector(parameters).detach()
        super().step()
        closure()
        nn.utils.vector_to_parameters(before, parameters)
        super().step()


class Reflected(optim.SGD):
    """Like a schedule-free optimizer, it trains at one point and evaluates at another: the opposite one."""

    is_training = False

    @torch.no_grad()
    def train(self, mode=True):
        if mode != self.is_training and self.state:
            for parameter in self.param_groups[0]["params"]:
                parameter.neg_()
        self.is_training = mode

    def eval(self):
        self.train(False)

    def step(self, closure=None):
        assert self.is_training
        return super().step(closure)


def clipped_by_hook(parameters):
    def clip(*_):
        nn.utils.clip_grad_value_(parameters, 0.01)

    optimizer = optim.RMSprop(parameters)
    optimizer.register_step_pre_hook(clip)
    return optimizer


def muon_and_adam(parameters):
    matrices = optim.Muon([p for p in parameters if p.ndim == 2], lr=0.05)
    vectors = optim.AdamW([p for p in parameters if p.ndim < 2], lr=0.01)
    return [matrices, vectors, optim.lr_scheduler.StepLR(vectors, 2)]


FACTORIES = {
    "SGD": partial(optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.1),
    "AdamW": partial(optim.AdamW, lr=0.1, weight_decay=0.5),
    "Adagrad": partial(optim.Adagrad, lr=0.1, weight_decay=0.1),
    "NAdam": lambda parameters: optim.NAdam([{"params": parameters[:3], "lr": 0.1}, {"params": parameters[3:]}]),
    "Rprop": optim.Rprop,
    "LBFGS": partial(optim.LBFGS, max_iter=2, line_search_fn="strong_wolfe"),
    "warm-up": lambda parameters: optim.lr_scheduler.LambdaLR(optim.Adam(parameters), lambda step: step),
    "hook": clipped_by_hook,
    "clipped": partial(Clipped, lr=0.1),
    "shrunk": partial(Shrunk, lr=0.1),
    "extragradient": partial(Extragradient, lr=0.1),
    "reflected": partial(Reflected, lr=0.1, momentum=0.5),
    "Muon": muon_and_adam,
}


def train_plainly(model, factory, steps):
    """Return the losses after each step, and the trained parameters."""
    model = copy.deepcopy(model)
    parts = factory(list(model.parameters()))
    parts = parts if isinstance(parts, list) else [parts]
    optimizers = list(dict.fromkeys(getattr(part, "optimizer", part) for part in parts))

    def closure():
        model.zero_grad()
        with torch.enable_grad():
            value = loss(model)
            value.backward()
        return value.detach()

    values = []
    for _ in range(steps):
        getattr(optimizers[0], "train", dict)()
        closure()
        for optimizer in optimizers:
            optimizer.step(*([closure] if isinstance(optimizer, optim.LBFGS | Extragradient) else []))
        for scheduler in set(parts) - set(optimizers):
            scheduler.step()
        getattr(optimizers[0], "eval", dict)()
        values.append(loss(model).item())
    return values, model.state_dict()


@pytest.fixture(scope="module")
def race():
    return fl.race(loss, Network(), FACTORIES, steps=5)


@pytest.mark.parametrize("name", FACTORIES)
def test_each_step_is_that_of_a_plain_loop(race, name):
    values, parameters = train_plainly(Network(), FACTORIES[name], steps=5)
    (run,) = race.solutions[name]
    np.testing.assert_allclose(run.history["value"][1:], values, rtol=1e-10)
    torch.testing.assert_close(run.x.state_dict(), parameters, rtol=1e-10, atol=1e-12)


def test_a_finite_sum_gives_sparse_and_missing_gradients():
    def make(parameters):
        return optim.SparseAdam(parameters[:1], lr=0.1), optim.AdamW(parameters[1:], lr=0.1)

    model = Network(is_sparse=True)
    (run,) = fl.race(fl.FiniteSum(losses, (TOKENS, TARGETS)), model, {"both": make}, steps=4).solutions["both"]
    _, expected = train_plainly(model, lambda parameters: list(make(parameters)), steps=4)
    torch.testing.assert_close(run.x.state_dict(), expected)


def test_a_run_that_no_longer_moves_spends_its_budget():
    solvers = {"lbfgs": optim.LBFGS, "still": partial(optim.SGD, lr=0.0)}
    result = fl.race(lambda x: torch.sum((x - 10) ** 2), torch.zeros(2), solvers, cost=20, steps=400)
    assert all(run.steps <= 20 and run.status.name == "budget" for (run,) in result.solutions.values())


def test_a_factory_gets_the_parameters_of_several_modules_in_their_order():
    parts = {"z": nn.Linear(3, 2), "a": (nn.Linear(2, 1), torch.zeros(5))}
    shapes = []

    def factory(parameters):
        shapes[:] = [tuple(parameter.shape) for parameter in parameters]
        return optim.AdamW(parameters, lr=0.1)

    problem = fl.FiniteSum(lambda p, rows: p["a"][0](p["z"](rows))[:, 0] ** 2, torch.ones(4, 3), batch_size=2)
    fl.race(problem, parts, {"adam": factory}, cost=1)
    assert shapes == [(2, 3), (2,), (1, 2), (1,), (5,)]


@pytest.mark.parametrize("passes", [2, 3.5])
def test_records_cost_at_most_twice_the_training(passes):
    rows = []

    def counted(model, batch):
        rows.append(len(batch))
        return F.softplus(model(batch))[:, 0]

    fl.race(fl.FiniteSum(counted, torch.ones(200, 2), 5), nn.Linear(2, 1), {"adam": optim.Adam}, cost=passes)
    assert sum(rows) <= 3 * passes * 200


def test_the_edge_of_a_grid_is_found_in_parameter_groups_and_under_a_schedule():
    def grouped(rate, parameters):
        return optim.SGD([{"params": parameters[-1:], "lr": rate}, {"params": parameters[:-1], "lr": rate / 10}])

    def scheduled(rate, parameters):
        return optim.lr_scheduler.LambdaLR(grouped(rate, parameters), lambda step: step)

    solvers = {make.__name__: [partial(make, rate) for rate in (1e-4, 1e-3)] for make in (grouped, scheduled)}
    with pytest.warns(UserWarning, match="edge of its grid"):
        result = fl.race(loss, Network(), solvers, cost=4)
    assert list(result.solutions) == ["grouped, lr 0.001", "scheduled, lr 0.001"] and len(result.warnings) == 2
