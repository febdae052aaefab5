"""A loss in PyTorch gets finite differences where autograd misses a term, and only there."""

import numpy as np
import pytest
import scipy

import fallline as fl

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

MINIMIZER = 2.61985  # of (x − 3)² + log Γ(x)


def of_any_array(x):
    x = torch.as_tensor(x)
    return torch.sum((x - 3) ** 2) + float(scipy.special.gammaln(x.detach().numpy()).sum())


def of_tensors(x):
    return (x - 3).pow(2).sum() + sum(scipy.special.gammaln(entry.item()) for entry in x)


@pytest.mark.parametrize(("loss", "dtype"), [(of_any_array, torch.float64), (of_tensors, torch.float32)])
def test_a_term_in_scipy_is_minimized_too(loss, dtype):
    solution = fl.minimize(loss, torch.tensor([1.0, 2.0], dtype=dtype), lower=0.1)
    np.testing.assert_allclose(solution.x, MINIMIZER, atol=2e-3)
    assert solution.success and "autograd" not in solution.derivatives


def test_a_penalty_that_is_flat_at_the_start_of_a_module_is_seen():
    def loss(layer):
        return (layer.weight - 1).pow(2).sum() + np.sum(layer.weight.detach().numpy() ** 2)

    layer = torch.nn.Linear(2, 1, bias=False).double()
    torch.nn.init.zeros_(layer.weight)
    trained = fl.minimize(loss, layer).x
    np.testing.assert_allclose(trained.weight.detach(), 0.5, atol=1e-5)
    assert fl.certify(loss, trained).is_minimum


def test_a_loss_that_logs_its_value_keeps_autograd():
    torch.manual_seed(0)
    inputs = torch.randn(200, 2)
    history = []

    def loss(network):
        value = (network(inputs)[:, 0] - inputs.prod(1)).pow(2).mean()
        history.append(value.item())
        return value

    network = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))
    assert "autograd" in fl.minimize(loss, network, steps=2).derivatives


def test_a_term_in_scipy_keeps_to_bounds_and_constraints():
    points = []

    def loss(x):
        points.append(x.detach().clone())
        return of_tensors(x)

    start = torch.tensor([1.0, 4.0], dtype=torch.float64)
    solution = fl.minimize(loss, start, lower=1.0, upper=4.0, constraints=lambda x: torch.sum(x) - 4)
    np.testing.assert_allclose(solution.x, 2, atol=1e-4)
    assert torch.stack(points).min() >= 1 and torch.stack(points).max() <= 4


def test_a_term_that_begins_far_from_the_start_is_minimized_too():
    def loss(x):
        x = torch.as_tensor(x)
        return torch.sum((x - 3) ** 2) + float(np.sum(np.maximum(x.detach().numpy() - 2, 0) ** 2))

    solution = fl.minimize(loss, torch.zeros(2, dtype=torch.float64))
    np.testing.assert_allclose(solution.x, 2.5, atol=1e-5)
    assert solution.success
