"""Transport as losses and a layer of PyTorch, against closed forms, differences and the JAX forms."""

import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment

import fallline as fl
import fallline.compat.torch as ft

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


@pytest.mark.parametrize("has_autocast", [False, True])
def test_the_divergence_from_a_shifted_cloud_is_the_squared_shift(has_autocast):
    points = torch.randn(100, 3)
    shift = torch.tensor([1.0, -2.0, 0.5], requires_grad=True)
    with torch.autocast("cpu", enabled=has_autocast):
        loss = ft.transport_loss(points + shift, points, epsilon=0.1)
    loss.backward()
    torch.testing.assert_close(loss, torch.tensor(5.25), rtol=1e-3, atol=0)
    torch.testing.assert_close(shift.grad, 2 * shift.detach(), rtol=1e-3, atol=1e-3)


def test_the_gradient_on_a_line_pulls_each_point_to_its_partner_in_sorted_order():
    order = torch.randperm(20)
    x = torch.arange(20.0)[order, None].requires_grad_()
    y = 1.5 * torch.arange(20.0)[:, None]
    ft.transport_loss(x, y, epsilon=0.1).backward()
    torch.testing.assert_close(x.grad, 2 * (x.detach() - y[order]) / 20, rtol=0, atol=0.01)


@pytest.mark.parametrize("cost", [2, 1, "sphere", lambda x, y: (x - y).exp().sum()])
def test_the_gradients_for_points_and_weights_are_those_of_differences(cost):
    def loss(x, y, a, b):
        return ft.transport_loss(x, y, 0.1, a=a, b=b, cost=cost, tolerance=1e-10)

    arguments = [torch.rand(shape, dtype=torch.float64, requires_grad=True) for shape in [(2, 4, 2), (5, 2), (2, 4), 5]]
    assert torch.autograd.gradcheck(loss, arguments, fast_mode=True)


def test_a_padded_batch_has_the_costs_of_its_optimal_assignments():
    x, y = torch.randn(2, 2, 30, 2)
    sizes = 30, 12
    mask = torch.arange(30) < torch.tensor(sizes)[:, None]
    losses = ft.transport_loss(x, y, 1e-4, a=mask, b=mask)
    for loss, costs, size in zip(losses, torch.cdist(x, y).square().numpy(), sizes, strict=True):
        assert loss.item() == pytest.approx(costs[linear_sum_assignment(costs[:size, :size])].mean(), rel=1e-3)


def test_the_monge_gap_pushes_a_rotation_back():
    points = torch.randn(128, 2)
    angle = torch.tensor(1.0, requires_grad=True)
    moved = angle.cos() * points + angle.sin() * points.flip(1) * torch.tensor([-1.0, 1.0])
    gap = ft.monge_gap(points, moved)
    gap.backward()
    assert gap.item() == pytest.approx(float(fl.transport.gap(points.numpy(), moved.detach().numpy())), rel=0.01)
    assert angle.grad > 0


@pytest.mark.parametrize("scale", [1, 0])
def test_the_router_keeps_the_capacity_and_is_near_the_best_assignment(scale):
    scores = (scale * (torch.randn(64, 4) + torch.arange(4))).requires_grad_()
    weights = ft.expert_router(scores)
    assert (weights > 0).sum(0).max() <= 20 and (weights.sum(1) - 1).abs().mean() <= 0.01
    torch.testing.assert_close(weights.sum(0), torch.full((4,), 16.0))
    slots = np.repeat(scores.detach().numpy(), 16, axis=1)
    assert (weights * scores).sum() >= 0.98 * slots[linear_sum_assignment(-slots)].sum()

    token = weights[:, 0].argmax()
    weights[token, 0].backward()
    assert scores.grad[token, 0] > 0 and not scores.grad[weights == 0].any()


def test_masks_and_offsets_do_not_blur_the_routing():
    scores = torch.randn(64, 4)
    masked = scores.masked_fill(torch.rand(64, 4) < 0.1, -1e9)
    weights = ft.expert_router(masked + 100 * torch.randn(64, 1))
    slots = np.repeat(masked.numpy(), 16, axis=1)
    assert (weights * masked).sum() >= 0.97 * slots[linear_sum_assignment(-slots)].sum()


@pytest.mark.parametrize(("filler", "learns_weights"), [(1e9, False), (1e5, True)])
def test_the_filler_of_padding_changes_nothing(filler, learns_weights):
    x, y = torch.randn(2, 20, 3)
    weights = (torch.arange(25) < 20).float().requires_grad_(learns_weights)
    padded = torch.cat([y, torch.full((5, 3), filler)])
    differentiate = torch.func.grad_and_value(ft.transport_loss)
    torch.testing.assert_close(differentiate(x, padded, b=weights), differentiate(x, y), rtol=1e-3, atol=1e-3)
    assert ft.transport_loss(x, padded, b=weights).item() == pytest.approx(ft.transport_loss(x, y).item(), rel=1e-3)


def test_a_cost_gets_the_users_dtype_and_is_blamed_for_its_nan_gradient():
    x, y = torch.randn(2, 8, 3, dtype=torch.bfloat16, requires_grad=True)
    metric = torch.eye(3, dtype=torch.bfloat16)
    (gradient,) = torch.autograd.grad(ft.transport_loss(x, y, cost=lambda p, q: (metric @ (p - q)).norm()), x)
    assert gradient.isfinite().all()
    with pytest.warns(UserWarning, match="gradient through `cost` is NaN"):
        ft.transport_loss(x, y, cost=lambda p, q: (p - q).square().sum().sqrt()).backward()


def test_a_solver_that_stops_early_warns():
    x, y = torch.randn(2, 40, 4)
    with pytest.warns(UserWarning, match="transport_loss did not converge"):
        ft.transport_loss(x, y, 0.1, tolerance=1e-14, steps=1)
    with pytest.warns(UserWarning, match="expert_router did not converge"):
        ft.expert_router(x, steps=1)


@pytest.mark.parametrize(
    "bad", [{"x": [[np.nan, 0]]}, {"y": np.ones((2, 3))}, {"a": [1, -1]}, {"b": [1]}, {"epsilon": 0}, {"cost": max}]
)
def test_bad_input(bad):
    with pytest.raises(fl.InputError, match=f"^{next(iter(bad))}:"):
        ft.transport_loss(**{"x": torch.eye(2), "y": torch.eye(2)} | bad)


@pytest.mark.parametrize("name", ["gap", "costs", "monge_gap", "sinkhorn_newton_sparse", "expert_router"])
def test_the_jax_forms_name_the_differentiable_ones(name):
    x = torch.randn(8, 2, requires_grad=True)
    with pytest.raises(fl.InputError, match=r"compat\.torch\.transport_loss"):
        getattr(fl.transport, name)(x, None if name == "expert_router" else x)


@pytest.mark.filterwarnings("ignore:`torch.jit.script`:FutureWarning")  # Forward mode scripts PyTorch's own functions.
@pytest.mark.parametrize("loss_function", [ft.transport_loss, ft.monge_gap])
def test_first_derivatives_work_in_every_mode_and_second_ones_are_refused(loss_function):
    points, targets, direction = torch.randn(3, 16, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def loss(x):
        return loss_function(x, targets + 1, epsilon=0.5, tolerance=1e-9) + x.square().sum()

    (gradient,) = torch.autograd.grad(loss(points.requires_grad_()), points, create_graph=True)
    slope = (gradient * direction).sum()
    if loss_function is ft.transport_loss:  # The gradient of the gap holds its relative ε fixed.
        difference = (loss(points + 1e-4 * direction) - loss(points - 1e-4 * direction)) / 2e-4
        torch.testing.assert_close(slope, difference, rtol=1e-4, atol=0)
    torch.testing.assert_close(torch.func.grad(loss)(points.detach()), gradient)
    torch.testing.assert_close(torch.func.jvp(loss, (points.detach(),), (direction,))[1], slope)

    with pytest.raises(fl.InputError, match="second derivative"):
        torch.autograd.grad((gradient * direction).sum(), points)
    with pytest.raises(fl.InputError, match="second derivative"):
        torch.func.jvp(torch.func.grad(loss), (points.detach(),), (direction,))


def test_minimize_takes_differences_for_the_second_derivatives_of_a_transport_loss():
    points, targets = torch.randn(2, 6, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    offset = torch.tensor([1.0, -2.0], dtype=torch.float64)
    solution = fl.minimize(
        lambda shift: ft.transport_loss(points + shift, targets, epsilon=1.0, tolerance=1e-10), offset
    )
    torch.testing.assert_close(solution.x, targets.mean(0) - points.mean(0), atol=1e-4, rtol=0)
