"""PyTorch's front door: a linear autoencoder, whose saddles are known. `make test-slow` installs PyTorch for it."""

import numpy as np
import pytest

import fallline as fl
from fallline import Verdict
from fallline.compat import torch as ft

torch = pytest.importorskip("torch")
optax = pytest.importorskip("optax")
pytestmark = pytest.mark.slow

ADAM = fl.optimizer(optax.adam, learning_rate=1e-2)
DATA = torch.tensor(np.random.default_rng(0).normal(size=(50, 5)) * np.arange(1, 6), dtype=torch.float32)


def reconstruction(module):
    return ((module(DATA) - DATA) ** 2).mean()


@pytest.fixture
def autoencoder():
    """Trained with one hidden unit, then widened by another that starts at zero."""
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(5, 2, bias=False), torch.nn.Linear(2, 5, bias=False))
    _, axes = np.linalg.eigh((DATA.T @ DATA).numpy())
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.zero_()
        module[0].weight[0] = module[1].weight[:, 0] = torch.tensor(axes[:, -1])
    return module


def test_the_way_out_of_the_saddle_leads_to_the_second_principal_component(autoencoder):
    before = {name: tensor.clone() for name, tensor in autoencoder.state_dict().items()}
    problem, x0 = ft.problem(autoencoder, reconstruction)
    certificate = fl.certify(problem, x0)
    assert certificate.verdict is Verdict.STRICT_SADDLE and certificate.product_error == 0
    assert all(torch.equal(before[name], tensor) for name, tensor in autoencoder.state_dict().items())

    run = fl.minimize(problem, fl.escape(certificate), ADAM, steps=3000, stop=fl.gradient_norm(1e-3))
    ft.assign(autoencoder, run.x)
    rest = np.linalg.svd(DATA.numpy(), compute_uv=False)[2:]  # Eckart and Young
    assert reconstruction(autoencoder).item() == pytest.approx(np.sum(rest**2) / DATA.numel(), rel=1e-5)
    assert float(run.value) == pytest.approx(reconstruction(autoencoder).item(), rel=1e-6)


def test_derivatives_are_those_of_autograd(autoencoder):
    problem, x0 = ft.problem(autoencoder, reconstruction)
    reconstruction(autoencoder).backward()
    gradient = problem.gradient(x0)
    for name, parameter in autoencoder.named_parameters():
        np.testing.assert_allclose(gradient[name], parameter.grad, atol=1e-5)


def test_batch_normalization_keeps_its_statistics_and_frozen_parameters_stay_out():
    module = torch.nn.Sequential(torch.nn.Linear(5, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 5))
    module[0].bias.requires_grad_(False)
    problem, x0 = ft.problem(module, reconstruction)
    assert "0.bias" not in x0 and "1.weight" in x0
    fl.minimize(problem, x0, ADAM, steps=3)
    assert int(module[1].num_batches_tracked) == 0 and not module[1].running_mean.any()


def test_products_come_from_differences_where_torch_has_no_second_derivative():
    torch.manual_seed(0)
    module = torch.nn.EmbeddingBag(4, 2)
    tokens = torch.tensor([[0, 1], [2, 3]])
    targets = module(tokens).detach()  # The curvature is examined only at a stationary point.

    def loss(module):  # Differences of a quadratic would be exact.
        residuals = 30 * (module(tokens) - targets)
        return (residuals.exp() - residuals - 1).mean()

    certificate = fl.certify(loss, module)
    assert certificate.product_error > 0 and certificate.verdict is not Verdict.STRICT_SADDLE


def test_certify_and_escape_take_the_module(autoencoder):
    certificate = fl.certify(reconstruction, autoencoder)
    assert certificate.verdict is Verdict.STRICT_SADDLE and certificate.x is autoencoder
    lower = reconstruction(fl.escape(certificate)).item()
    assert lower == pytest.approx(reconstruction(autoencoder).item() - certificate.decrease, rel=1e-5)


def test_the_first_test_of_a_large_module_does_not_hide_its_minimum():
    module = torch.nn.Linear(60, 50, bias=False).double()

    def bowl(module, floor):
        return ((module.weight - 2) ** 2).mean() + floor

    found = fl.certify(bowl, module, args=(1.0,))
    assert found.verdict is Verdict.NOT_STATIONARY and found.calls.hvp == 0
    torch.nn.init.constant_(module.weight, 2 + 1e-9)
    assert all(fl.certify(bowl, module, args=(floor,), key=0).is_minimum for floor in (0.0, 1.0))
    assert "module.float()" in fl.certify(bowl, module.bfloat16(), args=(1.0,)).reason


def test_what_cannot_be_used_is_refused(autoencoder):
    random = torch.nn.Sequential(torch.nn.Dropout(), autoencoder)
    with pytest.raises(fl.InputError, match=r"loss: got .* at the same point; expected .*module.eval\(\)"):
        ft.problem(random, reconstruction)
    with pytest.raises(fl.InputError, match=r"loss: got a tensor of shape \(50, 5\); expected a scalar"):
        ft.problem(autoencoder, lambda module: module(DATA))
    with pytest.raises(fl.InputError, match="module: got str; expected a torch.nn.Module"):
        ft.problem("text", reconstruction)
    with pytest.raises(fl.InputError, match="module: got ReLU; expected a module with parameters"):
        ft.problem(torch.nn.ReLU(), reconstruction)
    with pytest.raises(fl.InputError, match="loss: got None"):
        ft.problem(autoencoder, None)
    with pytest.raises(fl.InputError, match="x: got dict; expected arrays by name"):
        ft.assign(autoencoder, {"0.weight": np.zeros(3)})


def test_a_training_is_diagnosed_as_the_same_one_in_jax():
    """The numbers of a quadratic, and those of the optimizer's own steps."""
    rows = np.random.default_rng(1).normal(size=(12, 8, 3)).astype(np.float32)
    scale = torch.tensor([1.0, 4.0, 25.0])
    module = torch.nn.Linear(1, 3, bias=False)
    torch.nn.init.ones_(module.weight)
    before = module.weight.detach().clone()

    def wells(module, batch):
        return 0.5 * (scale * (module.weight[:, 0] - batch.mean(0)) ** 2).sum()

    def same(x, batch):
        return 0.5 * (np.array([1, 4, 25], np.float32) * (x["weight"][:, 0] - batch.mean(axis=0)) ** 2).sum()

    optimizer = torch.optim.SGD(module.parameters(), lr=0.01, momentum=0.9, weight_decay=0.1)
    ours = optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.01, momentum=0.9))
    found = ft.diagnose(wells, module, torch.as_tensor(rows), optimizer, steps=5)
    expected = fl.diagnose(same, {"weight": np.ones((3, 1), np.float32)}, list(rows), ours, steps=5)
    assert found.edge.value == pytest.approx(0.01 * 25 / 3.8, rel=1e-3)
    assert found.penalty == pytest.approx(expected.penalty, rel=1e-2)
    for name, trial in expected.trials.items():
        assert found.trials[name].loss.value == pytest.approx(trial.loss.value, rel=1e-4)
    assert torch.equal(module.weight, before) and not optimizer.state


def test_adam_and_dropout_are_diagnosed():
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(5, 8), torch.nn.Dropout(0.2), torch.nn.ReLU(), torch.nn.Linear(8, 5))
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-3)
    for _ in range(50):
        optimizer.zero_grad()
        reconstruction(module).backward()
        optimizer.step()
    found = ft.diagnose(
        lambda module, x: ((module(x) - x) ** 2).mean(), module, DATA.reshape(10, 5, 5), optimizer, steps=5
    )
    assert found.complete and 0 < found.edge.value < 1
    with pytest.raises(fl.InputError, match="optimizer: got one of other parameters"):
        ft.diagnose(lambda module, x: module(x).mean(), torch.nn.Linear(5, 1), DATA.reshape(10, 5, 5), optimizer)


def test_a_recurrent_module_with_a_frozen_part_is_diagnosed(monkeypatch):
    torch.manual_seed(0)
    module = torch.nn.LSTM(5, 2, batch_first=True)
    data = DATA.reshape(5, 5, 2, 5)
    module.weight_ih_l0.requires_grad_(False)

    def loss(module, x):
        return (module(x)[0] ** 2).mean()

    found = ft.diagnose(loss, module, data, torch.optim.SGD(module.parameters(), lr=0.1), steps=1)
    assert found.complete and len(found.layers) == 3
    with pytest.raises(fl.InputError, match="optimizer: got LBFGS"):
        ft.diagnose(loss, module, data, torch.optim.LBFGS(module.parameters()))
    monkeypatch.setattr(torch.backends.mkldnn, "enabled", False)  # the same layer from plain operations
    assert found.trace.value == pytest.approx(ft.diagnose(loss, module, data).trace.value, rel=1e-3)
