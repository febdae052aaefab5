"""A verdict on kinks covers every adjacent piece, and true minima there are certified."""

import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.nn import leaky_relu, relu
from scipy.optimize import LinearConstraint

import fallline as fl
from fallline._engine.certificate.kkt.cones import find_min_curvature_in_cone

GENERATOR = runpy.run_path(str(Path(__file__).with_name("generated_kinks.py")))


def test_the_least_curvature_on_a_cone():
    hessian = np.array([[1.0, 3], [3, 2]])
    assert find_min_curvature_in_cone(hessian, np.eye(2), np.eye(2), np.inf).curvature == pytest.approx(1)
    assert find_min_curvature_in_cone(hessian, np.diag([1.0, -1]), np.eye(2), np.inf).curvature == pytest.approx(
        1.5 - 9.25**0.5
    )


@pytest.mark.extended
@pytest.mark.slow
def test_generated_points():
    with jax.enable_x64(True):
        counts, wrong = GENERATOR["judge_family"](0, 40)
    assert not wrong
    assert counts["minimum", "right"] > counts["minimum", "undecided"]


# Each has a minimum at 0 with the first weight, and none with the second.
CASES = {
    "product of abs": (lambda x, w: x @ x - w * jnp.abs(x[0]) * jnp.abs(x[1]), 2, 1.999, 2.001),
    "relu of a product": (lambda x, w: x @ x - w * relu(x[0] * x[1]), 2, 1.999, 2.001),
    "a piece that falls outside of its cone": (lambda x, w: x @ x + w * relu(x[0] * x[1]), 2, 9, -9),
    "level sides": (lambda x, w: jnp.sum(relu(x)) + w * x[0] * x[1] ** 2, 2, 0, 1e-3),
    "variables without curvature": (lambda x, w: jnp.abs(x[0]) - w * jnp.prod(x[1:]), 4, 0, 1),
    "among many kinks": (
        lambda x, w: x @ x + jnp.sum(leaky_relu(x[2:], -0.5)) - w * relu(x[0] * x[1]),
        20,
        1.999,
        2.001,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_minimum_is_told_from_a_saddle(name):
    function, size, *weights = CASES[name]
    minimum, saddle = (fl.certify(function, np.zeros(size), args=(np.array(float(w)),)) for w in weights)
    assert minimum.is_minimum, minimum.reason
    assert not saddle.is_minimum, saddle.reason


@pytest.mark.slow
@pytest.mark.parametrize("slope", [0.75, 1.25])
def test_a_kink_on_a_bound(slope):
    certificate = fl.certify(lambda x, a: jnp.sum(a * x - relu(x)), np.zeros(2), args=(np.array(slope),), lower=0)
    assert certificate.is_minimum == (slope > 1), certificate.reason


@pytest.mark.slow
@pytest.mark.parametrize(("sign", "bound"), [(1.0, "lower"), (-1.0, "upper")])
def test_many_kinks_that_coincide_with_bounds(sign, bound):
    def function(x, slope):
        return jnp.sum(slope * sign * x + (jnp.maximum(x, 0) - jnp.minimum(x, 0) - 0.5) ** 2)

    minimum, falling = (fl.certify(function, np.zeros(14), args=(np.array(a),), **{bound: 0}) for a in (1.25, 0.75))
    assert minimum.is_minimum, minimum.reason
    assert not falling.is_minimum, falling.reason


@pytest.mark.slow
def test_a_kink_that_only_touches_a_bound_keeps_both_sides():
    def function(x):  # −y² along the last variable y
        return jnp.sum(2 * x[:-1] - relu(x[:-1])) + x[-1] ** 2 - 2 * relu(x[-1] ** 2 - x[0])

    assert not fl.certify(function, np.zeros(15), lower=np.append(np.zeros(14), -np.inf)).is_minimum


@pytest.mark.slow
def test_a_multiplier_that_is_a_rounding_error_hides_no_saddle():
    """The kink lies on a constraint, and the value falls along y₀ = y₁."""

    def objective(x):
        y = x / np.array([1 / 32, 1, 32])
        return y @ y - 2.002 * y[0] * y[1] + jnp.maximum(-y[1], 0)

    assert not fl.certify(objective, np.zeros(3), constraints=LinearConstraint(np.eye(3)[:2], 0)).is_minimum
