"""Penalty methods for two levels against both loops in NumPy, and the hypergradient against finite differences."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, bilevel_penalty, bilevel_penalty_single_loop, reference_hypergradient
from fallline.parts.prox import Box

DRAW = np.random.default_rng(3)
A = DRAW.standard_normal((2, 4))
B = DRAW.standard_normal((2, 3))
C = DRAW.standard_normal(4)
X0 = np.ones(3)
Y0 = np.zeros(4)


def upper(x, y):
    return 0.5 * jnp.sum((y - C) ** 2) + 0.05 * jnp.sum(x**2)


def lower(x, y):
    """Two equations for four numbers: many solutions."""
    return 0.5 * jnp.sum((A @ y - B @ x) ** 2)


WIDE = Bilevel(upper, lower)


def run_by_hand(steps, alpha, gamma, sigma, decay, inner, rho=np.inf, beta=1.0, low=-np.inf, x_moves_last=True):
    x = X0
    y = Y0
    z = Y0
    for k in range(steps):
        s = sigma * (k + 1) ** -decay
        w = y
        u = z
        for _ in range(inner):
            w = np.maximum(w - gamma * (s * (w - C) + A.T @ (A @ w - B @ x) + (w - y) / rho), low)
            u = np.maximum(u - gamma * (A.T @ (A @ u - B @ x) + (u - z) / rho), low)
        at_w, at_u = (w, u) if x_moves_last else (y, z)
        x = x - alpha * (0.1 * x + (-B.T @ (A @ at_w - B @ x) + B.T @ (A @ at_u - B @ x)) / s)
        y = y + beta * (w - y)
        z = z + beta * (u - z)
    return x, y


@pytest.mark.known_answer
@pytest.mark.parametrize(("rho", "beta", "low"), [(np.inf, 1.0, -np.inf), (2.0, 0.5, -0.1)])
def test_the_double_loop_is_the_papers(x64, rho, beta, low):
    problem = Bilevel(upper, lower, y_set=Box(low))
    solver = bilevel_penalty(0.03, lower_steps=4, lower_step_size=0.1, proximity=rho, averaging=beta)
    found = fl.minimize(problem, (X0, Y0), solver, steps=30, every=30)
    x, y = run_by_hand(30, 0.03, 0.1, 0.5, 1 / 3, 4, rho, beta, low)
    np.testing.assert_allclose(found.x[0], x, rtol=1e-10)
    np.testing.assert_allclose(found.x[1], y, rtol=1e-10, atol=1e-12)


def test_the_single_loop_without_noise_is_plain_descent_at_any_weight(x64):
    for weight in (1.0, 0.1):
        solver = bilevel_penalty_single_loop(0.01, sigma=0.2, decay=0, lower_step_size=0.1, weight=weight)
        found = fl.minimize(WIDE, (X0, Y0), solver, steps=40, every=40)
        x, y = run_by_hand(40, 0.01, 0.1, 0.2, 0, 1, x_moves_last=False)
        np.testing.assert_allclose(found.x[0], x, rtol=1e-9)
        np.testing.assert_allclose(found.x[1], y, rtol=1e-9)


def noisy_lower(x, y, noise):
    return 0.5 * jnp.sum((A @ y - B @ x) ** 2) + jnp.mean(noise @ y)


def test_momentum_averages_the_noise_away(x64):
    """Around the same point the estimates of weight 0.05 spread less than those of weight 1."""
    noise = np.random.default_rng(0).standard_normal((2000, 4))
    problem = Bilevel(upper, noisy_lower, lower_data=noise - noise.mean(0), batch_size=1)
    spreads = []
    for weight in (1.0, 0.05):
        solver = bilevel_penalty_single_loop(1e-9, decay=0, lower_step_size=0.02, weight=weight)
        found = fl.minimize(problem, (X0, Y0), solver, steps=2000, every=1, key=0, record=("value",))
        spreads.append(np.std(found.history["value"][1000:]))
    assert spreads[1] < 0.8 * spreads[0]


def solution(x):
    """The y nearest to C among the solutions of the lower level, by least norm."""
    return C + np.linalg.pinv(A) @ (B @ x - A @ C)


def differences(value, x, h=1e-5):
    return np.array([(value(x + h * e) - value(x - h * e)) / (2 * h) for e in np.eye(len(x))])


def test_reference_hypergradient_is_that_of_finite_differences(x64):
    slope = reference_hypergradient(WIDE, (X0, solution(X0)))
    np.testing.assert_allclose(
        slope, differences(lambda x: 0.5 * np.sum((solution(x) - C) ** 2) + 0.05 * np.sum(x**2), X0), atol=1e-8
    )


def test_reference_hypergradient_with_active_constraints(x64):
    """y has curvatures 1, 2, 3, follows x, and must sum to 1."""
    weights = np.array([1.0, 2.0, 3.0])

    def constrained(x):
        free = (1 - x.sum()) / np.sum(1 / weights)
        return x + free / weights

    problem = Bilevel(lambda x, y: jnp.sum(jnp.sin(y)), lambda x, y: 0.5 * jnp.sum(weights * (y - x) ** 2))
    slope = reference_hypergradient(problem, (X0, constrained(X0)), active=lambda y: jnp.sum(y) - 1)
    np.testing.assert_allclose(slope, differences(lambda x: np.sin(constrained(x)).sum(), X0), atol=1e-8)


def test_says_converged_only_where_the_penalized_gradient_is_zero(x32):
    a, b, c = (np.asarray(part, np.float32) for part in (A, B, C))
    problem = Bilevel(
        lambda x, y: 0.5 * jnp.sum((y - c) ** 2) + 0.05 * jnp.sum(x**2),
        lambda x, y: 0.5 * jnp.sum((a @ y - b @ x) ** 2),
    )
    solver = bilevel_penalty(0.05, sigma=0.1, decay=0, lower_steps=30)
    found = fl.minimize(problem, (X0, Y0), solver, steps=3000, every=50)
    assert found.status.converged, str(found)
    x = np.asarray(found.x[0], np.float64)
    assert np.linalg.norm(0.1 * x + (np.linalg.pinv(A) @ B).T @ (solution(x) - C)) < 0.05
    assert not fl.minimize(problem, (X0, Y0), solver, steps=100, every=50).status.converged


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"step_size": 0.0}, "step_size: got 0.0; expected a finite number above 0"),
        ({"sigma": -1.0}, "sigma: got -1.0"),
        ({"decay": -0.1}, "decay: got -0.1; expected a number of at least 0 and below 1/2: σ must not grow"),
        ({"averaging": 1.5}, "averaging: got 1.5; expected a number above 0, at most 1"),
        ({"proximity": 0.0}, "proximity: got 0.0"),
        ({"lower_steps": 0}, "lower_steps: got 0"),
    ],
)
def test_bad_numbers_are_refused(options, message):
    with pytest.raises(fl.InputError) as refusal:
        bilevel_penalty(**options)
    assert str(refusal.value).startswith(message)
