"""Limits of training against SciPy's solvers, closed forms, and training itself."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.optimize import linprog, minimize

from fallline import InputError
from fallline.landscape import QuadraticNetwork, implicit_bias, largest_margin, quadratic_network, steepest_descent
from fallline.parts.mirror import Entropy, PositiveEntropy, Power

RNG = np.random.default_rng(0)
X = RNG.standard_normal((5, 12))
W = np.abs(RNG.standard_normal(12))
Y = X @ W


@pytest.mark.known_answer
def test_gradient_descent_ends_at_the_least_norm(x64):
    found = implicit_bias(X, Y)
    np.testing.assert_allclose(found.x, np.linalg.pinv(X) @ Y, rtol=1e-10)
    start = np.sin(np.arange(12.0))
    nearest = start + np.linalg.pinv(X) @ (Y - X @ start)
    np.testing.assert_allclose(implicit_bias(X, Y, x0=start).x, nearest, rtol=1e-10)
    twice = implicit_bias(np.vstack([X, X]), np.append(Y, Y)).x  # dependent rows
    np.testing.assert_allclose(twice, found.x, rtol=1e-10)


@pytest.mark.parametrize(
    ("mirror", "psi", "bounds"),
    [
        (PositiveEntropy(), lambda w: np.sum(w * np.log(w) - w), [(1e-9, None)] * 12),
        (Power(3.0), lambda w: np.sum(np.abs(w) ** 3) / 3, None),
    ],
    ids=["entropy", "cubes"],
)
def test_the_least_psi_of_all_solutions(x64, mirror, psi, bounds):
    found = implicit_bias(X, Y, mirror)
    assert found.exact and found.misfit < 1e-12
    equations = {"type": "eq", "fun": lambda w: X @ w - Y}
    there = minimize(psi, W, constraints=equations, bounds=bounds, method="SLSQP", tol=1e-12)
    assert psi(found.x) <= there.fun + 1e-9
    np.testing.assert_allclose(found.x, there.x, atol=1e-4)


def test_where_no_solution_is_in_the_domain():
    rows = np.abs(X)
    found = implicit_bias(rows, -rows @ W, PositiveEntropy())
    assert not found.exact and "no solution" in str(found) and np.all(np.isfinite(found.x))


def test_a_solution_whose_entries_cancel_is_one(x32):
    """With x₁ = 3 x₂ and log x = ν (1, −3), x₁⁴ = 3; the right-hand side is less than the rounding of x."""
    found = implicit_bias([[1.0, -3.0]], [1e-7], PositiveEntropy())
    np.testing.assert_allclose(found.x, [3 ** (1 / 4), 3 ** (-3 / 4)], rtol=1e-5)
    assert found.exact


def test_largest_margins():
    """In the plane: the l2 margin of two points is half their distance, the others are linear programs."""
    points = np.array([[3.0, 1.0], [-1.0, -2.0]])
    labels = [1, 0]
    signed = np.array([[3.0, 1.0], [1.0, 2.0]])
    # The nearest point to 0 of the segment from (3, 1) to (1, 2) is (1, 2) itself: (2, −1)·(1, 2) = 0.
    np.testing.assert_allclose(largest_margin(points, labels).margin, np.sqrt(5), rtol=1e-8)
    np.testing.assert_allclose(largest_margin(points, labels, "l1").x, [1 / 3, 2 / 3], rtol=1e-8)
    np.testing.assert_allclose(largest_margin(points, labels, "linf").margin, 3.0, rtol=1e-8)
    found = largest_margin(1e-6 * points, labels, "linf")
    np.testing.assert_allclose((found.margin, found.share([1.0, 0.0])), (3e-6, 1 / 3), rtol=1e-6)
    np.testing.assert_allclose(found.share([-2.0, 0.0]), np.min(signed @ [-1, 0]) / 3, rtol=1e-6)


def test_directions_of_steepest_descent():
    gradient = {"a": jnp.array([3.0, -4.0]), "b": jnp.array([[1.0]])}
    expected = {"l2": [-3, 4, -1], "l1": [0, 4, 0], "linf": [-8, 8, -8]}
    duals = {"l2": np.sqrt(26), "l1": 4, "linf": 8}
    for norm, v in expected.items():
        for normalized in (False, True):
            method = steepest_descent(0.5, norm, normalized)
            moved = method.update(gradient, method.init(gradient))[0]
            flat = np.concatenate([moved["a"], moved["b"][0]])
            np.testing.assert_allclose(flat, 0.5 * np.array(v) / (duals[norm] if normalized else 1), rtol=1e-6)


def test_steepest_descent_reaches_the_margin_of_its_norm():
    points = RNG.standard_normal((40, 3))
    points = points[np.abs(points @ [1.0, 2.0, -1.0]) > 1]
    sides = np.sign(points @ [1.0, 2.0, -1.0])
    signed = jnp.asarray(points * sides[:, None], jnp.float32)
    method = steepest_descent(lambda t: 1 / jnp.sqrt(t + 1.0), "linf", normalized=True)

    def step(carry, _):
        w, state = carry
        updates, state = method.update(jax.grad(lambda w: jax.nn.logsumexp(-signed @ w))(w), state)
        return (optax.apply_updates(w, updates), state), None

    w = jnp.zeros(3)
    w = jax.lax.scan(step, (w, method.init(w)), length=20_000)[0][0]
    assert largest_margin(points, sides, "linf").share(w) > 0.98


def test_quadratic_networks(x64):
    """The bound of the gap holds beside a lower value, and the slope is the derivative in M."""
    inputs = RNG.standard_normal((20, 6))
    targets = np.abs(RNG.standard_normal(20)) * 3
    fit = quadratic_network(inputs, targets, weight_decay=0.1)
    assert fit.gap < 1e-6 and "above the global optimum" in str(fit)
    problem = QuadraticNetwork(inputs, targets, 0.1)
    other = RNG.standard_normal((2, 6))
    assert problem.value(other) - fit.value <= problem.gap(other)
    np.testing.assert_allclose(2 * other @ problem.slope(other), jax.grad(problem.value)(other), rtol=1e-10)
    np.testing.assert_allclose(fit(inputs), np.sum((inputs @ fit.weights.T) ** 2, axis=1), rtol=1e-10)


def test_a_quadratic_network_does_not_depend_on_the_units_of_x(x32):
    inputs = RNG.standard_normal((20, 4))
    weights = RNG.standard_normal((2, 4))
    targets = np.sum((inputs @ weights.T) ** 2, axis=1)
    for unit in (1.0, 1e-6, 1e6):
        fit = quadratic_network(unit * inputs, targets)
        assert fit.status.converged and fit.gap < 1e-3 * fit.value and fit.rank == 2
        np.testing.assert_allclose(fit(unit * inputs), targets, atol=0.05 * np.max(targets))
    assert quadratic_network(inputs, -targets).rank == 0


def test_small_starts_tend_to_the_least_sum(x64):
    """The limit of entropy from α² → 0 is a linear program's."""
    least = linprog(np.ones(12), A_eq=X, b_eq=Y).fun
    sums = [float(np.sum(implicit_bias(X, Y, PositiveEntropy(), alpha**2).x)) for alpha in (1.0, 1e-2, 1e-6)]
    assert sums[0] > sums[1] > sums[2] >= least - 1e-9
    np.testing.assert_allclose(sums[2], least, rtol=0.02)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: implicit_bias(X.T, np.arange(12.0)), "y: got values that the best linear fit misses"),
        (lambda: implicit_bias(X, Y[:3]), r"y: .*\(5,\)"),
        (lambda: implicit_bias(X, Y, "entropy"), "mirror: got str"),
        (lambda: implicit_bias(X, Y, PositiveEntropy(), 0.0), "params: got entries down to 0"),
        (lambda: implicit_bias(X, Y, Entropy(), 0.5), "params: got entries that sum to 6"),
        (lambda: largest_margin([[1.0], [2.0]], [1, 0]), "labels: got classes that are not separable"),
        (lambda: largest_margin(X, np.ones(5)), "labels: got 1 different values"),
        (lambda: implicit_bias(X, Y, x0=np.ones(3)), r"x0: got .*\[3\]; expected a number or .*\(12,\)"),
        (lambda: largest_margin(X, [0, 0, 0, 0, np.nan]), "labels: got 2 different values with NaN"),
        (lambda: quadratic_network(X, Y, 0), "units: got 0"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()


@pytest.mark.parametrize("first", [2019.0, 1.7e6])
def test_the_largest_margin_of_years(first):
    found = largest_margin(np.column_stack([np.ones(4), first + np.arange(4)]), [-1, -1, 1, 1])
    np.testing.assert_allclose(found.margin, 0.5 / np.hypot(first + 1.5, 1), rtol=1e-6)
