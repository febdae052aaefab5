"""Modules and optimizers of PyTorch in a race, against their own loops and their twins in Optax."""

import copy
from functools import partial

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from devices.models import F, X, Y, loss, network, nn, torch

pytestmark = pytest.mark.slow

TWINS = {"optax": fl.optimizer(optax.sgd, learning_rate=0.1), "torch": partial(torch.optim.SGD, lr=0.1)}


def losses(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1], reduction="none")


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def make_model(key):
    return nn.Sequential(nn.Linear(8, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 3))


@pytest.mark.extended
def test_optimizers_of_both_libraries_get_the_same_weights_batches_and_dropout():
    metrics = {"loss": lambda model: loss(model, (X, Y))}
    result = fl.race(fl.FiniteSum(losses, (X, Y), 3), make_model, TWINS, cost=1, keys=(0, 1), metrics=metrics)
    for ours, theirs in zip(*result.solutions.values(), strict=True):
        np.testing.assert_allclose(flatten(ours.x), flatten(theirs.x), atol=1e-5)
        assert ours.steps == theirs.steps == 64 and ours.x.training
    assert result.differences("loss")["torch"] == pytest.approx((0, 0, 2), abs=1e-5)

    first, second = result.solutions["torch"]
    assert not first.x[0].weight.equal(second.x[0].weight)
    again = fl.race(fl.FiniteSum(losses, (X, Y), 3), make_model, {"torch": TWINS["torch"]}, cost=1, keys=[1])
    np.testing.assert_array_equal(flatten(again.solutions["torch"][0].x), flatten(second.x))


def test_a_closure_a_scheduler_and_the_order_of_parameters_are_as_in_pytorch():
    def make(parameters):
        return torch.optim.lr_scheduler.StepLR(torch.optim.LBFGS(parameters[:1], max_iter=3, max_eval=9), 1, 0.5)

    model = network(3, nn.Tanh).double()
    batch = X.double(), Y
    expected = copy.deepcopy(model)
    result = fl.race(loss, model, {"lbfgs": make, **TWINS}, args=(batch,), cost=7)
    np.testing.assert_array_equal(flatten(model), flatten(expected))

    def closure():
        expected.zero_grad()
        value = loss(expected, batch)
        value.backward()
        return value.detach()

    scheduler = make(list(expected.parameters()))
    for _ in range(2):
        scheduler.optimizer.step(closure)
        scheduler.step()
    np.testing.assert_allclose(flatten(result.solutions["lbfgs"][0].x), flatten(expected), rtol=1e-10)
    assert result.curves["lbfgs"][0].cost.tolist() == [1, 4, 7]
    np.testing.assert_allclose(result.at([1, 3, 7])["torch"], result.at([1, 3, 7])["optax"], rtol=1e-12)


@pytest.mark.may_diverge
def test_a_grid_of_pytorch_optimizers_with_stopping_and_divergence():
    grid = [lambda parameters, rate=rate: torch.optim.SGD(parameters, rate) for rate in (0.01, 0.5, 1e20)]
    result = fl.race(lambda x: x.square().sum(), torch.ones(2), {"sgd": grid}, cost=5, stop=fl.gradient_norm(1e-3))
    statuses = dict(result.to_frame()[["solver", "status"]].values)
    assert statuses == {"sgd, lr 0.01": "budget", "sgd, lr 0.5": "converged", "sgd, lr 1e+20": "diverged"}
    assert result.solutions["sgd, lr 0.5"][0].x.equal(torch.zeros(2))


class Damped(fl.federated.FedAvg):
    factor: float

    def combine_replies(self, replies, server):
        return jax.tree.map(lambda change: self.factor * change, replies.mean), server


CLIENTS = list(zip(X.split(96), Y.split(96), strict=True))
RULES = {
    "avg": fl.federated.fed_avg(0.1, local_steps=2, server_step_size=0.5),
    "own": Damped.from_options(0.1, local_steps=2, factor=0.5),
}


def test_an_own_federated_rule_races_on_a_module():
    result = fl.race(fl.federated.Clients(losses, CLIENTS, 24), make_model, RULES, cost=2)
    (average,), (own,) = result.solutions.values()
    np.testing.assert_allclose(flatten(own.x), flatten(average.x), atol=1e-6)
    assert own.value < own.history["value"][0] and own.x[1].running_mean.any()


def test_clients_name_a_data_set_that_they_cannot_take():
    with pytest.raises(fl.InputError, match="got a TensorDataset"):
        fl.federated.Clients(losses, [torch.utils.data.TensorDataset(X, Y)])


def test_a_rule_that_attacks_the_inputs_of_a_module_is_refused():
    with pytest.raises(fl.InputError, match="gradients of its inputs"):
        fl.race(fl.federated.Clients(losses, CLIENTS), network(), {"robust": fl.federated.fed_adversarial(0.1)})


def test_an_own_federated_rule_may_train_on_tensors():
    average, own = (fl.federated.train(loss, network(), CLIENTS, rule, rounds=2) for rule in RULES.values())
    np.testing.assert_allclose(flatten(own.x), flatten(average.x), atol=1e-6)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda model: torch.optim.SGD(model.parameters()), "functools.partial"),
        (lambda model: fl.optimizer(torch.optim.SGD, lr=0.1), "functools.partial"),
        (lambda model: lambda _: torch.optim.SGD(model.parameters()), "does not use the parameters"),
        (lambda model: lambda p: torch.optim.lr_scheduler.ReduceLROnPlateau(torch.optim.SGD(p)), "needs a metric"),
        (lambda model: partial(torch.optim.SGD, lr=-1), "Invalid learning rate"),
    ],
)
def test_bad_optimizers(make, message):
    model = network()
    with pytest.raises(fl.InputError, match=message):
        fl.race(loss, model, {"bad": make(model)}, args=((X, Y),))
