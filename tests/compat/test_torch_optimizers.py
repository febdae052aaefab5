"""Our transformations as `torch.optim.Optimizer`s, against PyTorch's own and against plain Optax loops."""

import copy
import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
import fallline.compat.torch as ft

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow
nn = torch.nn

X = torch.tensor(np.random.default_rng(0).normal(size=(32, 1, 3, 3)), dtype=torch.float32)


def network(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(1, 2, 2), nn.Tanh(), nn.Flatten(), nn.Linear(8, 1)).to(dtype)


def error(model, x=X):
    x = x.to(model[0].weight)
    return ((model(x)[:, 0] - x[:, 0, 0].sum(1)) ** 2).mean()


def train(model, optimizer, steps, scheduler=None, **backward):
    for _ in range(steps):
        optimizer.zero_grad()
        for p, slope in zip(
            model.parameters(), torch.autograd.grad(error(model), model.parameters(), **backward), strict=True
        ):
            p.grad = slope
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float32, 2e-6), (torch.float64, 1e-13)])
def test_adamw_of_optax_is_that_of_pytorch_with_groups_and_a_scheduler(dtype, tolerance):
    ends = []
    for make in (torch.optim.AdamW, lambda groups, lr: ft.OptaxOptimizer(groups, optax.adamw, lr, weight_decay=0.01)):
        model = network(dtype)
        optimizer = make([{"params": model[0].parameters(), "weight_decay": 0.5, "lr": 0.03}], 0.01)
        optimizer.add_param_group({"params": model[3].parameters()})
        ends.append(train(model, optimizer, 10, torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)))
    torch.testing.assert_close(*ends, atol=tolerance, rtol=0)


def test_diffgrad_is_the_papers_while_a_scheduler_changes_rate_and_betas():
    x = nn.Parameter(torch.tensor([1.0, -2.0]))
    optimizer = ft.DiffGrad([x], 0.1)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=8)
    expected, m, v, before = np.array([1.0, -2.0]), 0, 0, 0
    for t in range(1, 8):
        rate, (b1, b2), g = optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["betas"], expected**3
        m, v = b1 * m + (1 - b1) * g, b2 * v + (1 - b2) * g**2
        expected = expected - rate / (1 + np.exp(-abs(g - before))) * m / (1 - b1**t) / np.sqrt(v / (1 - b2**t))
        before, x.grad = g, x.detach() ** 3
        optimizer.step()
        scheduler.step()
    np.testing.assert_allclose(x.detach(), expected, rtol=1e-5)


@pytest.mark.parametrize(
    ("name", "lr", "dtype"),
    [
        ("DiffGrad", 0.05, torch.bfloat16),
        ("PSGD", 0.03, torch.float32),
        ("MFAC", 0.1, torch.float32),
        ("AdaGradNorm", 1.0, torch.float32),
    ],
)
def test_each_learns_and_resumes_exactly_from_a_file_or_a_copy(name, lr, dtype):
    model, file = network(dtype), io.BytesIO()
    optimizer, first = getattr(ft, name)(model.parameters(), lr), error(model).item()
    train(model, optimizer, 5)
    torch.save(optimizer.state_dict(), file)
    loaded, copied = copy.deepcopy(model), copy.deepcopy((model, optimizer))
    end = train(model, optimizer, 40)
    assert error(model).item() < first / 2
    resumed = getattr(ft, name)(loaded.parameters(), 123.0)
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert torch.equal(train(loaded, resumed, 40), end) and torch.equal(train(*copied, 40), end)


def test_newton_type_psgd_takes_its_products_from_the_gradients_graph():
    model = network()[3]
    optimizer, x = ft.PSGD(model.parameters(), 0.2, "newton"), torch.randn(64, 8) * torch.logspace(-1, 0, 8)
    for _ in range(400):
        value = ((model(x)[:, 0] - x.sum(1)) ** 2).mean()
        model.weight.grad, model.bias.grad = torch.autograd.grad(value, model.parameters(), create_graph=True)
        optimizer.step()
    np.testing.assert_allclose(model.weight.detach(), 1, atol=1e-2)
    model.weight.grad, model.bias.grad = torch.ones(1, 8), torch.ones(1)
    with pytest.raises(fl.InputError, match="create_graph=True"):
        optimizer.step()


def test_decay_is_decoupled_where_the_transformation_has_none_and_no_gradient_is_no_step():
    used, unused = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(2))
    used.grad = torch.ones(2)
    ft.OptaxOptimizer([used, unused], optax.sgd, 0.1, weight_decay=0.5).step()
    assert used.tolist() == pytest.approx([0.85, 0.85]) and unused.tolist() == [1, 1]


def test_diagnose_follows_them_and_leaves_their_state():
    model = network()
    optimizer, batches = ft.DiffGrad(model.parameters(), 0.05), X.split(8)
    train(model, optimizer, 3)
    found = fl.diagnose(error, model, batches, optimizer, steps=2)
    for x in batches[:2]:
        optimizer.zero_grad()
        error(model, x).backward()
        optimizer.step()
    assert found.trials["as it is"].loss.value == pytest.approx(error(model, X[16:]).item(), rel=1e-5)


def test_what_cannot_be_used_is_refused():
    parameters = list(network().parameters())
    with pytest.raises(fl.InputError, match="b1: got 1.5"):
        ft.DiffGrad([{"params": parameters, "betas": (1.5, 0.9)}])
    with pytest.raises(fl.InputError, match="options: got TypeError.*window"):
        ft.MFAC(parameters, window=3)
    with pytest.raises(fl.InputError, match="factory: got"):
        ft.OptaxOptimizer(parameters, optax.adam(1e-3))
    model = network()
    train(model, adam := torch.optim.Adam(model.parameters()), 1)
    with pytest.raises(fl.InputError, match="state_dict: got the state of another optimizer"):
        ft.DiffGrad(parameters).load_state_dict(adam.state_dict())


def test_a_state_that_keeps_the_gradient_does_not_share_its_memory():
    def delayed(lr):
        return optax.GradientTransformation(
            lambda x: jax.tree.map(jnp.zeros_like, x), lambda g, last, x: (jax.tree.map(lambda a: -lr * a, last), g)
        )

    weight = torch.nn.Parameter(torch.zeros(64))
    optimizer, weight.grad = ft.OptaxOptimizer([weight], delayed, 1.0), torch.zeros(64)
    for value in (1, 10, 100):
        weight.grad.fill_(value)
        optimizer.step()
    assert weight.tolist() == [-11] * 64
