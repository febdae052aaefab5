"""BO-REP against its algorithm in NumPy, with each of its three parts switched on and off."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, bo_rep, reference_hypergradient
from fallline.parts.prox import Box

H = np.array([1.0, 1.5, 2.0])
C = np.random.default_rng(0).standard_normal((2, 3))
X0 = np.array([1.0, -2.0])
Y0 = np.zeros(3)


def upper(x, y):
    return jnp.sum(0.25 * (y - 1) ** 4) + 0.5 * jnp.sum(x**2)


def lower(x, y):
    return 0.5 * jnp.sum(H * y**2) - x @ C @ y


PROBLEM = Bilevel(upper, lower)


def within(y, center, radius):
    distance = np.linalg.norm(y - center)
    return y if distance <= radius else center + (y - center) * radius / distance


def run_by_hand(steps, eta, beta, period, inner, gamma, nu, radius, refinement, normalized):
    x = X0
    y = Y0
    z = np.zeros(3)
    m = np.zeros(2)
    for epoch in range(3):
        center = y
        for _ in range(refinement * (2**epoch - 1) // 7, refinement * (2 ** (epoch + 1) - 1) // 7):
            y = within(y - gamma / 2**epoch * (H * y - C.T @ x), center, radius / 2 ** (epoch / 2))
    path = [y]
    for k in range(steps):
        if k % period == 0:
            center = y
            for _ in range(inner):
                y = within(y - gamma * (H * y - C.T @ x), center, radius)
        z = z - nu * (H * z - (y - 1) ** 3)
        m = beta * m + (1 - beta) * (x + C @ z)
        x = x - eta * (m / np.linalg.norm(m) if normalized else m)
        path.append(y)
    return x, path


@pytest.mark.known_answer
@pytest.mark.parametrize(
    ("period", "inner", "radius", "refinement", "normalized"),
    [(2, 3, np.inf, 20, True), (1, 1, np.inf, 0, False), (3, 2, 0.05, 10, True)],
)
def test_iterates_are_the_papers(x64, period, inner, radius, refinement, normalized):
    options = {"period": period, "lower_steps": inner, "radius": radius, "refinement": refinement}
    solver = bo_rep(0.02, momentum=0.8, lower_step_size=0.2, system_step_size=0.3, normalized=normalized, **options)
    found = fl.minimize(PROBLEM, (X0, Y0), solver, steps=25)
    x, path = run_by_hand(25, 0.02, 0.8, period, inner, 0.2, 0.3, radius, refinement, normalized)
    np.testing.assert_allclose(found.x[0], x, rtol=1e-9)
    np.testing.assert_allclose(found.x[1], path[-1], rtol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
def test_y_rests_between_two_periods(x64):
    """Bit for bit, and x moves all the same."""
    solver = bo_rep(0.02, period=4, refinement=5)
    ends = {steps: fl.minimize(PROBLEM, (X0, Y0), solver, steps=steps) for steps in (4, 5, 6, 8, 9)}
    for steps in (6, 8):
        np.testing.assert_array_equal(ends[steps].x[1], ends[5].x[1])
        assert not np.array_equal(ends[steps].x[0], ends[5].x[0])
    assert not np.array_equal(ends[4].x[1], ends[5].x[1]) and not np.array_equal(ends[9].x[1], ends[8].x[1])


def test_ends_where_the_hypergradient_is_zero(x64):
    """With the measured step sizes; twice, the second time with short steps."""
    far = fl.minimize(PROBLEM, (X0, Y0), bo_rep(), steps=400)
    near = fl.minimize(PROBLEM, far.x, bo_rep(3e-4, refinement=0), steps=400)
    x = np.asarray(near.x[0])
    slope = reference_hypergradient(PROBLEM, (x, C.T @ x / H))
    assert np.linalg.norm(slope) < 5e-3 < 0.5 < np.linalg.norm(reference_hypergradient(PROBLEM, (X0, C.T @ X0 / H)))
    assert not near.status.converged  # steps of a fixed length do not settle


def test_x_stays_in_its_set_and_y_may_have_none(x64):
    inside = fl.minimize(Bilevel(upper, lower, x_set=Box(0.5, 1.0)), (X0, Y0), bo_rep(), steps=40)
    assert np.all((inside.x[0] >= 0.5) & (inside.x[0] <= 1.0))
    with pytest.raises(fl.InputError, match="with y_set; expected one without: bilevel_penalty takes sets for y"):
        fl.minimize(Bilevel(upper, lower, y_set=Box(0.0)), (X0, Y0), bo_rep())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"momentum": 1.0}, "momentum: got 1.0; expected a number of at least 0 and below 1"),
        ({"period": 0}, "period: got 0; expected a whole number of at least 1"),
        ({"lower_steps": 0}, "lower_steps: got 0"),
        ({"lower_step_size": 0.0}, "lower_step_size: got 0.0"),
        ({"radius": -1.0}, "radius: got -1.0"),
        ({"normalized": 1}, "normalized: got 1; expected True or False"),
    ],
)
def test_bad_numbers_are_refused(options, message):
    with pytest.raises(fl.InputError) as refusal:
        bo_rep(**options)
    assert str(refusal.value).startswith(message)
