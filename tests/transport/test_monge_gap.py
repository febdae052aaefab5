"""The gap against Sinkhorn's algorithm in NumPy and exact assignments; learned maps against known ones."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment
from scipy.special import logsumexp

from fallline import InputError
from fallline.transport import gap, monge_gap
from fallline.transport.map_fitting import _compute_discrepancy
from fallline.transport.monge_gap import _measure_misfit

RNG = np.random.default_rng(0)
X = RNG.normal(size=(30, 2))
TURNED = X @ np.array([[0.0, -1.0], [1.0, 0.0]]) + 5
SPHERE = RNG.normal(size=(400, 3))
SPHERE /= np.linalg.norm(SPHERE, axis=1, keepdims=True)


def squares(x, y):
    return jnp.sum((x - y) ** 2)


@pytest.mark.known_answer
@pytest.mark.parametrize("cost", [2, 1, squares])
def test_the_gap_in_numpy(cost, x64):
    centered = [a - a.mean(axis=0) for a in (X, TURNED)] if cost == 2 else [X, TURNED]
    among = np.linalg.norm(centered[0][:, None] - centered[1], axis=-1) ** (1 if cost == 1 else 2)
    epsilon = 0.05 * among.mean()
    u = np.zeros(30)
    for _ in range(500):
        v = -np.log(30) - logsumexp(u[:, None] - among / epsilon, axis=0)
        u = -np.log(30) - logsumexp(v - among / epsilon, axis=1)
    plan = np.exp(u[:, None] + v - among / epsilon)
    least = np.sum(plan * among) + epsilon * np.sum(plan * np.log(plan))
    np.testing.assert_allclose(gap(X, TURNED, cost=cost, epsilon=0.05), np.diag(among).mean() - least, rtol=1e-4)
    exact = np.diag(among).mean() - among[linear_sum_assignment(among)].mean()
    np.testing.assert_allclose(gap(X, TURNED, cost=cost, exact=True), exact)


@pytest.mark.extended
@pytest.mark.slow
def test_the_gap_in_tiny_units():
    x = X.astype(np.float32)
    moved = TURNED.astype(np.float32)
    np.testing.assert_allclose(gap(1e-12 * x, 1e-12 * moved) * 1e24, gap(x, moved), rtol=1e-3)


def test_a_map_that_throws_some_points_far_away_does_not_fit():
    thrown = np.where(np.arange(30)[:, None] < 2, 1e6, 1) * X
    assert _measure_misfit(thrown, X) > 0.99 and _measure_misfit(X, X) == 0


def test_the_gap_on_the_sphere(x64):
    """Half a turn about an axis moves a point by up to π; that costs more than to bring each to a near one."""
    few = SPHERE[:50]
    turned = few * [-1, -1, 1]
    among = np.arccos(np.clip(few @ turned.T, -1, 1))
    exact = np.diag(among).mean() - among[linear_sum_assignment(among)].mean()
    np.testing.assert_allclose(gap(few, turned, cost="sphere", exact=True), exact)
    assert gap(few, few, cost="sphere", exact=True) == 0


@pytest.mark.extended
@pytest.mark.slow
def test_derivative(x64):
    """The envelope theorem, against differences; and points that stay where they are."""
    f = jax.jit(jax.value_and_grad(lambda moved: gap(X, moved, cost=1, epsilon=0.3)))
    direction = RNG.normal(size=X.shape)
    step = 1e-4
    expected = (f(TURNED + step * direction)[0] - f(TURNED - step * direction)[0]) / (2 * step)
    # ε is held fixed, as a share of a mean that changes.
    drift = jax.jvp(lambda moved: jnp.mean(jnp.linalg.norm(X[:, None] - moved, axis=2)), (TURNED,), (direction,))[1]
    mean = np.mean(np.linalg.norm(X[:, None] - TURNED, axis=2))
    by_epsilon = (gap(X, TURNED, cost=1, epsilon=0.301) - gap(X, TURNED, cost=1, epsilon=0.299)) / (0.002 * mean)
    np.testing.assert_allclose(jnp.vdot(f(TURNED)[1], direction) + 0.3 * drift * by_epsilon, expected, rtol=0.02)
    assert np.all(np.isfinite(f(X)[1]))


@pytest.mark.parametrize("fit", ["energy", "mmd"])
def test_distances_in_numpy(fit, x64):
    def near(x, y):
        squares = np.sum((x[:, None] - y) ** 2, axis=-1)
        return np.mean(-np.sqrt(squares) if fit == "energy" else sum(np.exp(-squares / w) for w in (0.2, 2, 20)))

    np.testing.assert_allclose(_compute_discrepancy(X, TURNED, fit), near(X, X) - 2 * near(X, TURNED), atol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("scale", [1.0, 1e5])
def test_a_known_map(scale):
    """The best map from x to a cloud like 2x + 1 is that one, for new points too, in any units."""
    rng = np.random.default_rng(1)
    x, y, new = (scale * rng.normal(size=(n, 2)) for n in (1500, 1400, 100))
    learned = monge_gap(x, 2 * y + scale, width=32, hidden=2, batch_size=40, steps=200, learning_rate=3e-3)
    off = np.asarray(learned(new)) - (2 * new + scale)
    assert np.mean(np.sum(off**2, axis=1)) < 0.05 * 8 * scale**2
    assert learned.misfit < 0.02 and learned.excess < 0.05
    np.testing.assert_allclose(learned.cost, 4 * scale**2, rtol=0.2)
    assert "map of points with 2 coordinates: misfit 0.0" in str(learned)


@pytest.mark.extended
def test_a_map_on_the_sphere():
    north, south = (SPHERE * [1, 1, 0.2] + [0, 0, z] for z in (1, -1))
    north, south = (a / np.linalg.norm(a, axis=1, keepdims=True) for a in (north, south))
    learned = monge_gap(
        north, south, cost="sphere", fit="energy", width=32, hidden=2, batch_size=40, steps=200, learning_rate=3e-3
    )
    moved = np.asarray(learned(north[:50]))
    np.testing.assert_allclose(np.linalg.norm(moved, axis=1), 1, rtol=1e-5)
    assert np.all(moved[:, 2] < 0) and learned.misfit < 0.1


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"x": X[0]}, "x: got float"),
        ({"y": X[:, :1]}, "y: got float.*expected points of shape .n, 2."),
        ({"x": X[:1]}, "x: got .*at least 2 points"),
        ({"x": np.ones((5, 2))}, "x: got 5 times nearly the same point"),
        ({"cost": 0.5}, "cost: got 0.5"),
        ({"cost": "sphere"}, "x: got lengths from"),
        ({"cost": lambda x, y: x}, "cost: got float.*a function that returns a real number"),
        ({"cost": 1, "form": "structured"}, "form: got 'structured'"),
        ({"strength": -1.0}, "strength: got -1"),
        ({"epsilon": 1e-9}, "epsilon: got 1e-09; expected at least"),
        ({"cost": lambda x, y: -jnp.sum((x - y) ** 2)}, "cost: got a function whose mean is -"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(InputError, match=message):
        monge_gap(**{"x": X, "y": TURNED, **given})


def test_dense_points_on_a_line_get_the_increasing_map_in_few_steps():
    x = np.linspace(-1, 1, 200)[:, None]
    points = np.array([[-0.8], [-0.4], [0.0], [0.4], [0.8]])
    transport = monge_gap(x, np.exp(2 * x)[::-1], width=16, hidden=2, steps=500)
    np.testing.assert_allclose(transport(points), np.exp(2 * points), atol=0.1)
