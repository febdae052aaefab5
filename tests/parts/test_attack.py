"""The attack against closed forms, and the promises that hold on the way."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.tree_util import Partial

import fallline as fl
from fallline.parts.attack import worst_inputs

RNG = np.random.default_rng(0)
X = RNG.uniform(size=(6, 4))
SLOPES = RNG.normal(size=(6, 4))
FIRST = RNG.normal(size=(4, 8))
SECOND = RNG.normal(size=8)


def linear(slopes, z):
    return jnp.sum(slopes * z, axis=tuple(range(1, z.ndim)))


def network(weights, z):
    """Wavy enough that the way up is not straight."""
    return jnp.sin(3 * z @ weights[0]) @ weights[1]


LOSS = Partial(linear, SLOPES)
NET = Partial(network, (FIRST, SECOND))


def inside(p, radius, found, x):
    return (np.linalg.norm(np.asarray(found) - x, p, axis=1) <= radius * (1 + 1e-12)).all()


@pytest.mark.slow
@pytest.mark.parametrize(("p", "q"), [(2, 2), (math.inf, 1)])
def test_of_a_linear_loss_it_finds_the_worst_point(p, q, x64):
    radii = np.linspace(0, 0.5, 6)  # one for each row
    exact = np.sum(SLOPES * X, axis=1) + radii * np.linalg.norm(SLOPES, q, axis=1)
    found, losses = worst_inputs(LOSS, X, radii, p, steps=1)
    assert np.asarray(losses) == pytest.approx(exact, rel=1e-12)
    assert np.asarray(linear(SLOPES, found)) == pytest.approx(exact, rel=1e-12)
    np.testing.assert_array_equal(found[0], X[0])
    # Images have more axes; from random points it takes more steps.
    images = Partial(linear, SLOPES.reshape(6, 2, 2))
    _, losses = worst_inputs(images, X.reshape(6, 2, 2), radii, p, steps=200, key=0)
    assert np.asarray(losses) == pytest.approx(exact, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("p", [2, math.inf])
def test_with_a_box_it_comes_near_the_best_of_both(p, x64):
    """The worst point is clip(x + s d), with the s at which it leaves the ball, here to 0.1%."""
    radius = 0.6
    direction = SLOPES if p == 2 else np.sign(SLOPES)
    scales = np.geomspace(1e-3, 1e3, 20_000)[:, None, None]
    points = np.clip(X + scales * direction, 0, 1)
    fits = np.linalg.norm(points - X, p, axis=2) <= radius
    exact = np.max(np.where(fits, np.sum(SLOPES * points, axis=2), -np.inf), axis=0)
    found, losses = worst_inputs(LOSS, X, radius, p, steps=200, lower=0, upper=np.ones(4))
    found = np.asarray(found)
    assert inside(p, radius, found, X) and found.min() >= 0 and found.max() <= 1
    assert (np.asarray(losses) <= exact + 3e-3).all() and np.asarray(losses) == pytest.approx(exact, abs=0.01)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("p", [2, math.inf])
def test_more_steps_and_more_starts_are_never_less_bad(p, x64):
    run = functools.partial(worst_inputs, NET, X, 0.5, p)
    assert (run(steps=1)[1] >= NET(X)).all()
    for options in ({}, {"key": 3}, {"step_size": 0.2}):
        losses = np.stack([run(steps=steps, **options)[1] for steps in (1, 2, 3, 5, 10, 40)])
        assert (np.diff(losses, axis=0) >= 0).all() and (losses[-1] > losses[0]).any()
    losses = np.stack([run(steps=5, key=3, starts=starts)[1] for starts in (1, 2, 4, 30)])
    assert (np.diff(losses, axis=0) >= 0).all() and (losses[-1] > losses[0]).any()
    found, worst = run(steps=10, key=3, starts=3)
    assert inside(p, 0.5, found, X) and np.asarray(NET(found)) == pytest.approx(np.asarray(worst), abs=1e-12)


@pytest.mark.slow
def test_it_is_constant_in_a_loss_that_is_differentiated(x64):
    """Danskin: the gradient of the largest loss is that at the worst point."""

    def robust(weights):
        found, _ = worst_inputs(lambda z: network(weights, z), X, 0.1, steps=3)
        return jnp.sum(network(weights, found))

    found, _ = worst_inputs(NET, X, 0.1, steps=3)
    weights = (jnp.asarray(FIRST), jnp.asarray(SECOND))
    slope = jax.jit(jax.grad(robust))(weights)
    direct = jax.grad(lambda w: jnp.sum(network(w, found)))(weights)
    for a, b in zip(slope, direct, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-12)


@pytest.mark.slow
def test_units_do_not_matter_and_nothing_is_compiled_twice(dtype):
    calls = []

    def loss(slopes, z):
        calls.append(z)
        return linear(slopes, z)

    x = X.astype(dtype)
    slopes = SLOPES.astype(dtype)
    found, losses = worst_inputs(Partial(loss, slopes), x, 0.1, 2, steps=3)
    assert found.dtype == losses.dtype == dtype
    count = len(calls)
    for scale in (1e-30, 1e6):
        again, _ = worst_inputs(Partial(loss, slopes * dtype.type(scale)), x, 0.1, 2, steps=4)
        np.testing.assert_allclose(again, found, rtol=1e-6)
    assert len(calls) == count


@pytest.mark.slow
def test_nan_is_not_hidden_and_no_answer():
    def loss(z):  # the first row's start is beyond 1
        return jnp.sqrt(1 - z[:, 0])

    found, losses = worst_inputs(loss, np.float32([[0.9], [2.0], [1.0]]), 0.5, steps=3, key=0)
    assert np.isfinite(np.asarray(found)).all() and found[1, 0] == 2
    np.testing.assert_array_equal(np.isnan(losses), [False, True, False])


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"loss": 3}, "loss: got 3"),
        ({"loss": jnp.sum}, r"loss: got float32\[\]; expected one number for each of the 6 rows"),
        ({"radius": -1}, "radius: got -1"),
        ({"radius": np.ones(5, np.float32)}, r"radius: got float32\[5\]"),
        ({"p": 1}, "p: got 1"),
        ({"steps": 0}, "steps: got 0"),
        ({"starts": 2}, "key: got None"),
        ({"step_size": -0.1}, "step_size: got -0.1"),
        ({"lower": 0, "upper": 0.5}, "x: got values from .* expected values between `lower` and `upper`"),
        ({"lower": "a"}, "lower: got "),
        ({"upper": np.ones(3, np.float32)}, r"upper: got float32\[3\]"),
    ],
)
def test_bad_input(change, words, x32):
    given = {"loss": LOSS, "x": X.astype(np.float32), "radius": 0.1, **change}
    with pytest.raises(fl.InputError, match=words):
        worst_inputs(**given)
