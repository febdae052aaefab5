"""Gradients, differences and repeated passes under autocast, and with weights of 16 bits."""

import io
import warnings

import jax.numpy as jnp
import numpy as np
import pytest
from frozen_heap import frozen_heap  # noqa: F401

import fallline as fl
from devices.models import F, X, Y, batches, checkpointed_loss, loss, mixed, network, nn, torch, train, trained_network
from fallline.core.models._torch_gradients import compute_gradients
from fallline.federated._modules.clipping import GradientClipper
from fallline.parts.attack import worst_inputs

pytestmark = pytest.mark.slow


def test_adversarial_training_attacks_as_hard_under_float16_autocast():
    """The gradients of confident rows underflow, and the user's GradScaler cannot reach the attack."""
    model = trained_network()
    full = fl.networks.adversarial(loss, 1.0)(model, (X, Y)).item()
    half = fl.networks.adversarial(mixed(loss, torch.float16), 1.0)(model, (X, Y)).item()
    assert half == pytest.approx(full, rel=0.01)


def test_federated_training_under_float16_autocast_learns():
    """Without a loss scale, all gradients underflow."""

    def squares(model, batch):
        return F.mse_loss(model(batch[0]).float(), batch[1])

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4096))
    batch = X, model(X).detach() + 0.005
    clients = [torch.utils.data.DataLoader(torch.utils.data.TensorDataset(*batch), len(X))]
    method = fl.federated.fed_avg(1e-4, local_steps=2, optimizer=torch.optim.Adam)
    with warnings.catch_warnings(action="ignore"):
        fit = fl.federated.train(mixed(squares, torch.float16), model, clients, method, rounds=2)
    ratio = (squares(fit.x, batch) / squares(model, batch)).item()  # 0.6 in float32
    assert ratio < 0.9


def test_finite_differences_respect_the_precision_of_autocast():
    model = network(128, nn.Tanh, depth=2)
    exact = fl.diagnosis.top_eigenvalues(loss, model, batches()[:1]).largest
    found = fl.diagnosis.top_eigenvalues(mixed(checkpointed_loss, torch.bfloat16), model, batches()[:1]).largest
    assert found == pytest.approx(exact, rel=0.05)


def watch_training(name, rate, dtype=torch.bfloat16, warm_up=0, **options):
    model = network(16).to(dtype)
    optimizer = getattr(torch.optim if name == "SGD" else fl.compat.torch, name)(model.parameters(), rate, **options)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1e-4 if step < warm_up else 1)
    with fl.watch(log=None) as seen:
        for batch in batches(dtype=dtype) * 4:
            train(model, optimizer, [batch])
            scheduler.step()
    return seen.verdict


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "options", "working_rate"),
    [
        ("PSGD", {}, 3e-3),
        ("PSGD", {"paper": True}, 0.03),
        ("DiffGrad", {}, 3e-3),
        ("MFAC", {"lam": 1.0}, 0.1),
        ("AdaGradNorm", {}, 1.0),
        ("SGD", {}, 0.03),
    ],
)
def test_watch_sees_that_steps_are_rounded_away(name, options, working_rate):
    assert watch_training(name, 2e-5, **options) == "precision too low"
    assert watch_training(name, working_rate, **options) != "precision too low"


def test_watch_does_not_blame_the_precision_for_a_warm_up_or_in_32_bits():
    assert watch_training("SGD", 0.1, warm_up=20) != "precision too low"
    assert watch_training("SGD", 1e-12, torch.float32) != "precision too low"


def test_each_row_gets_the_loss_scale_that_it_needs():
    slopes = torch.tensor([1e4, 1.0, 1e-9, 1e-25, 0.0])
    x = torch.ones(5, requires_grad=True)
    (gradient,) = compute_gradients(slopes * x.half().float(), [x], by_row=True)
    np.testing.assert_allclose(gradient, slopes, rtol=1e-3)


@pytest.mark.parametrize("can_vectorize", [True, False])
def test_the_clipped_gradients_of_examples_do_not_underflow(can_vectorize):
    def linear(parameters, slopes):
        return (slopes if can_vectorize else torch.tensor(slopes.tolist())) @ parameters["w"].half().float()

    clipper = GradientClipper(linear, [{"w": torch.ones(2)}], radius=1.0, each_radius=np.inf)
    total = clipper.weighted_sum(torch.tensor([[1e3, 0], [0, 1e-12]]), torch.ones(2))
    np.testing.assert_allclose(total["w"], [1, 1e-12], rtol=1e-3)


@pytest.mark.parametrize("function", [loss, checkpointed_loss])
def test_the_curvature_of_a_small_loss_does_not_underflow(function):
    model = network(16, nn.Tanh)
    exact = fl.diagnosis.top_eigenvalues(loss, model, batches()[:1]).largest
    small = mixed(lambda model, batch: 1e-8 * function(model, batch), torch.float16)
    assert 1e8 * fl.diagnosis.top_eigenvalues(small, model, batches()[:1]).largest == pytest.approx(exact, rel=0.02)


def test_distillation_under_float16_autocast_lowers_the_error():
    model = trained_network()
    with torch.autocast("cpu", torch.float16), warnings.catch_warnings(action="ignore"):
        changes = [fl.networks.prune(model, 0.7, data=list(X.split(32)), distill=steps).change for steps in (0, 30)]
    assert changes[1] < changes[0]


@pytest.mark.parametrize("p", [2, np.inf])
def test_rounding_keeps_an_attack_in_its_ball(p):
    x = X.bfloat16()
    attack = fl.networks.adversarial(lambda _, z: (z.float().sum(1), z), 3 / 256, p, key=0)
    _, in_torch = attack(nn.Identity(), x)
    center = x.float().numpy()
    in_jax, _ = worst_inputs(lambda z: z.astype("float32").sum(1), jnp.asarray(center, "bfloat16"), 3 / 256, p)
    for worst in in_torch.float().numpy(), np.asarray(in_jax, np.float32):
        assert 2 / 256 < np.linalg.norm(worst - center, p, axis=1).max() <= 3 / 256 + 1e-7


def test_watch_repeats_passes_in_the_autocast_of_the_loop():
    model = network()
    log = io.StringIO()  # `watch` would restore a list after its own passes
    model[0].register_forward_hook(lambda _, inputs, output: print(output.dtype, file=log))
    with fl.watch(log=None):
        train(model, torch.optim.Adam(model.parameters()), batches() * 2, mixed(loss, torch.bfloat16))
    dtypes = log.getvalue().split()
    assert len(dtypes) > 12 and set(dtypes) == {"torch.bfloat16"}


def test_a_certificate_ignores_an_enclosing_autocast():
    model = network(2, nn.Tanh)
    found = mixed(fl.certify, torch.bfloat16)(loss, model, args=((X, Y),))
    assert found.value == pytest.approx(loss(model, (X, Y)).item(), rel=1e-6)


def test_minimize_refuses_a_loss_with_autocast():
    with pytest.raises(fl.InputError, match="no autocast"):
        fl.minimize(mixed(loss, torch.bfloat16), network(), args=((X, Y),))
