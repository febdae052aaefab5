"""A constraint in PyTorch is written like the loss."""

import time

import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import fallline as fl

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

TARGET = np.arange(1.0, 7.0)
NEAREST_ON_SPHERE = TARGET / np.linalg.norm(TARGET)


def linear_module():
    torch.manual_seed(0)
    return torch.nn.Linear(6, 1, bias=False).double()


def distance(weights):
    return (weights.ravel() - torch.tensor(TARGET)).square().sum()


def weights_of(solution):
    return solution.x.weight.detach().numpy().ravel()


def test_a_constraint_gets_the_module_and_autograd():
    module = linear_module()
    before = module.weight.detach().clone()
    ball = NonlinearConstraint(lambda module: module(torch.eye(6).double()).norm(), -np.inf, 1)
    solution = fl.minimize(lambda module: distance(module.weight), module, constraints=ball)
    assert solution.success and solution.certificate.is_minimum and solution.derivatives == "autograd"
    np.testing.assert_allclose(weights_of(solution), NEAREST_ON_SPHERE, atol=1e-5)
    assert torch.equal(module.weight, before)


def test_a_constraint_of_a_dictionary_of_arrays_still_gets_that():
    def sphere(arrays):
        return np.linalg.norm(arrays["weight"]) - 1

    solution = fl.minimize(lambda module: distance(module.weight), linear_module(), constraints=sphere)
    np.testing.assert_allclose(weights_of(solution), NEAREST_ON_SPHERE, atol=1e-5)


def test_a_constraint_gets_tensors_and_the_arguments():
    def sphere(w, radius):
        return torch.linalg.vector_norm(w) - radius

    solution = fl.minimize(lambda w, _: distance(w), torch.ones(6).double(), constraints=sphere, args=(2.0,))
    assert solution.success
    np.testing.assert_allclose(solution.x, 2 * NEAREST_ON_SPHERE, atol=1e-5)


def test_a_loss_of_plain_arithmetic_takes_a_constraint_that_needs_tensors():
    solution = fl.minimize(lambda w: -w.sum(), torch.ones(4).double(), constraints=lambda w: w.pow(2).sum() - 1)
    np.testing.assert_allclose(solution.x, 0.5, atol=1e-6)


def test_a_term_that_autograd_misses_gets_differences():
    def sphere(module):
        w = module.weight.ravel()
        return w[:3].square().sum() + np.sum(w[3:].detach().numpy() ** 2) - 1

    solution = fl.minimize(lambda module: distance(module.weight), linear_module(), constraints=sphere)
    assert "finite differences" in solution.derivatives
    np.testing.assert_allclose(weights_of(solution), NEAREST_ON_SPHERE, atol=1e-5)


def test_a_constraint_of_another_module_is_refused():
    other = linear_module()
    with pytest.raises(fl.InputError, match="does not depend on the parameters that it is given"):
        fl.minimize(lambda module: distance(module.weight), linear_module(), constraints=lambda _: other.weight.sum())


def test_the_error_of_a_constraint_of_a_module_names_its_cause():
    with pytest.raises(fl.InputError, match=r"fails in PyTorch with .*no attribute 'wieght'"):
        fl.minimize(lambda module: distance(module.weight), linear_module(), constraints=lambda module: module.wieght)


@pytest.mark.parametrize("takes_tensors", [True, False])
def test_a_time_limit_holds_under_a_constraint(takes_tensors, monkeypatch):
    """Each call of the constraint seems to take a second. A Hessian by differences would take 40,000 calls."""
    rows = torch.tensor(np.random.default_rng(0).normal(size=(100, 200)))
    calls = []
    clock = time.perf_counter
    monkeypatch.setattr(time, "perf_counter", lambda: clock() + len(calls))

    def constraint(w):
        calls.append(None)
        return torch.tanh(rows @ torch.as_tensor(w if takes_tensors else np.asarray(w))).mean() - 0.1

    start = torch.full((200,), 0.01, dtype=torch.float64)
    seconds = 60 if takes_tensors else 3000
    solution = fl.minimize(
        lambda w: torch.nn.functional.softplus(rows @ w).mean(), start, constraints=constraint, seconds=seconds
    )
    assert solution.status.name == "budget" and len(calls) < seconds + 10


def test_a_constraint_with_starred_arguments_gets_them():
    """The documented form is `c(x, *args)`."""

    def total(x, *args):
        return torch.sum(x) - args[0]

    solution = fl.minimize(lambda x, *args: torch.sum(x**2), torch.ones(2).double(), args=(5.0,), constraints=total)
    assert solution.x.tolist() == pytest.approx([2.5, 2.5])


NAMED = fl.constrained.exact_augmented_lagrangian()
SOLVERS = pytest.mark.parametrize(
    "solver", [None, pytest.param(NAMED, marks=pytest.mark.extended)], ids=["default", "named"]
)


@SOLVERS
@pytest.mark.parametrize("is_problem", [False, True])
def test_a_constraint_of_tensors_has_the_meaning_of_pytorch(is_problem, solver):
    """`transpose(0, 1)` swaps the axes of a tensor, but leaves those of an array."""

    def loss(W):
        return (W**2).sum() - 4 * W[0, 1]

    def asymmetry(W):
        return (W - W.transpose(0, 1))[0, 1]

    problem, constraints = (fl.constrained.Constrained(loss, asymmetry), None) if is_problem else (loss, asymmetry)
    solution = fl.minimize(problem, torch.eye(2).double(), solver, constraints=constraints)
    np.testing.assert_allclose(solution.x, [[0, 1], [1, 0]], atol=1e-4)


@pytest.mark.parametrize("is_anchor", [False, True])
def test_a_constraint_reads_the_original_module_as_a_loss_does(is_anchor):
    original = linear_module()
    total = original.weight.sum().item() if is_anchor else 1

    def constraint(module):
        return original.weight.sum() - (module.weight.sum() if is_anchor else 1)

    solution = fl.minimize(lambda module: distance(module.weight), original, constraints=constraint)
    assert weights_of(solution).sum() == pytest.approx(total) and "weight from x0 itself" in solution.warnings[0]


@pytest.mark.parametrize("has_rows", [False, pytest.param(True, marks=pytest.mark.extended)])
def test_a_named_solver_takes_constraints_on_a_module(has_rows):
    def loss(module, factors=1):
        return factors * distance(module.weight)

    problem = fl.FiniteSum(loss, torch.ones(2)) if has_rows else loss
    solution = fl.minimize(problem, linear_module(), NAMED, constraints=lambda module: module.weight.mean())
    np.testing.assert_allclose(weights_of(solution), TARGET - TARGET.mean(), atol=1e-4)


def test_a_decorated_constraint_may_take_the_point_alone():
    def decorate(function):
        return lambda x, *args: function(x, *args)

    total = decorate(lambda x: torch.sum(x) - 1)
    solution = fl.minimize(lambda x, a: torch.sum((x - a) ** 2), torch.ones(2).double(), args=(5.0,), constraints=total)
    assert solution.x.tolist() == pytest.approx([0.5, 0.5])
