"""`minimize` and `certify` on functions of tensors, and on a loss with its module."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.optimize import LinearConstraint

import fallline as fl

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow


def valley(x):
    return torch.sum(10 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


def make_regression(dtype=torch.float64):
    torch.manual_seed(0)
    return torch.nn.Linear(5, 1).to(dtype), torch.randn(40, 5, dtype=dtype), torch.randn(40, 1, dtype=dtype)


def squares(module, rows, targets):
    return torch.nn.functional.mse_loss(module(rows), targets)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("n", [2, 12])
def test_a_function_of_a_tensor_ends_at_a_certified_tensor(n, dtype):
    start = torch.zeros(n, dtype=dtype, requires_grad=True)
    with torch.no_grad():
        solution = fl.minimize(valley, start)
    assert solution.success and solution.certificate.is_minimum
    torch.testing.assert_close(solution.x, torch.ones(n, dtype=dtype))
    assert not start.any() and start.grad is None


def test_a_tree_of_tensors_keeps_its_form_with_bounds_arguments_and_aux():
    def loss(p, target):
        errors = torch.cat([p["w"], p["b"][0][None]]) - target
        return errors.cosh().sum(), errors

    seen = []
    start = {"w": torch.zeros(4), "b": [torch.tensor(0)]}
    options = {"upper": {"w": torch.full((4,), 2.5)}, "callback": lambda progress: seen.append(progress.point())}
    solution = fl.minimize(loss, start, args=(torch.arange(5.0),), has_aux=True, **options)

    assert solution.success
    expected = {"w": torch.tensor([0, 1, 2, 2.5]), "b": [torch.tensor(4.0)]}
    for point in solution.x, seen[-1]:
        torch.testing.assert_close(point, expected, atol=1e-3, rtol=0)
    torch.testing.assert_close(solution.aux, torch.tensor([0, 0, 0, -0.5, 0]), atol=1e-3, rtol=0)


def test_a_module_is_copied_and_trained_to_its_least_squares():
    module, rows, targets = make_regression()
    module.bias.requires_grad_(False)
    weights_before = module.weight.clone()
    solution = fl.minimize(squares, module, args=(rows, targets))

    assert solution.success and solution.certificate.is_minimum
    torch.testing.assert_close(solution.x.weight.T, torch.linalg.lstsq(rows, targets - module.bias).solution)
    assert torch.equal(module.weight, weights_before) and torch.equal(solution.x.bias, module.bias)
    assert fl.certify(squares, solution.x, args=(rows, targets)).is_minimum


def test_batch_normalization_gets_the_statistics_of_its_training():
    linear, rows, targets = make_regression()
    module = torch.nn.Sequential(torch.nn.BatchNorm1d(5).double(), linear)
    solution = fl.minimize(squares, module, args=(rows + 50, targets))
    assert squares(solution.x.eval(), rows + 50, targets).item() == pytest.approx(solution.value, rel=1e-3)
    assert not module[0].running_mean.any()


def test_another_solver_takes_a_module_too():
    module, rows, targets = make_regression(torch.float32)
    solver = fl.optimizer(optax.sgd, learning_rate=0.1)
    solution = fl.minimize(squares, module, solver, args=(rows, targets), steps=1)
    squares(module, rows, targets).backward()
    torch.testing.assert_close(solution.x.weight, module.weight - 0.1 * module.weight.grad)


def test_tensors_meet_a_linear_constraint():
    start = torch.arange(4, dtype=torch.float64)
    solution = fl.minimize(lambda x: x.exp().sum(), start, constraints=LinearConstraint(np.ones((1, 4)), 4, 4))
    torch.testing.assert_close(solution.x, torch.ones_like(start))


@pytest.mark.parametrize("n", [1, 8])
def test_a_saddle_of_tensors_is_found_and_left(n):
    def wells(x):
        return torch.sum((x**2 - 1) ** 2)

    saddle = fl.certify(wells, torch.zeros(n))
    assert saddle.verdict is fl.Verdict.STRICT_SADDLE
    assert wells(fl.escape(saddle)) < n
    torch.testing.assert_close(fl.minimize(wells, torch.zeros(n)).x.abs(), torch.ones(n))


@pytest.mark.parametrize("cosh", [jnp.cosh, np.cosh, lambda x: x**2])
def test_a_function_of_arrays_that_starts_from_a_tensor_returns_arrays(cosh):
    solution = fl.minimize(lambda x: cosh(x - 1).sum(), torch.zeros(2))
    assert isinstance(solution.x, jax.Array)
    np.testing.assert_allclose(solution.x, 1, atol=1e-3)


def test_a_resumed_run_of_tensors_keeps_its_bits(tmp_path):
    fl.minimize(valley, torch.zeros(12), steps=9, checkpoint=tmp_path)
    assert torch.equal(
        fl.minimize(valley, torch.zeros(12), steps=20, checkpoint=tmp_path).x,
        fl.minimize(valley, torch.zeros(12), steps=20).x,
    )


def test_a_loss_may_read_the_original_module_as_its_anchor():
    anchor, _, _ = make_regression()
    solution = fl.minimize(lambda module: (module.weight**2 + (module.weight - anchor.weight) ** 2).sum(), anchor)
    torch.testing.assert_close(solution.x.weight, anchor.weight / 2)
    assert "where they were constants" in solution.warnings[0]
    with pytest.raises(fl.InputError, match="does not depend on the module that it is given"):
        fl.minimize(lambda _: anchor.weight.detach().square().sum(), anchor)


@pytest.mark.parametrize("to_deviation", [lambda p: p, lambda p: torch.linalg.cholesky(p.diag()).diag() ** 2])
def test_a_trial_point_outside_the_domain_shortens_the_step(to_deviation):
    rows = 3 + make_regression()[1] / 100
    start = torch.ones(2, 5, dtype=torch.float64)
    solution = fl.minimize(lambda p: -torch.distributions.Normal(p[0], to_deviation(p[1])).log_prob(rows).sum(), start)
    assert solution.success
    torch.testing.assert_close(solution.x, torch.stack([rows.mean(0), rows.std(0, correction=0)]))


def test_errors_name_their_cause():
    module, rows, targets = make_regression()
    with pytest.raises(fl.InputError, match=r"module.eval\(\)"):
        fl.minimize(squares, torch.nn.Sequential(torch.nn.Dropout(), module), args=(rows, targets))
    with pytest.raises(fl.InputError, match="16 bits"):
        fl.minimize(valley, torch.zeros(3, dtype=torch.bfloat16))
    with pytest.raises(fl.InputError, match="size of tensor"):
        fl.minimize(lambda x: torch.sum(x.exp() + torch.ones(5)), torch.zeros(3))


def test_the_gradient_that_autograd_picks_at_a_kink_refutes_no_minimum():
    certificate = fl.certify(lambda w: ((w - 1) ** 2 + 5 * w.abs()).sum(), torch.zeros(3))
    assert certificate.verdict is fl.Verdict.INCONCLUSIVE
