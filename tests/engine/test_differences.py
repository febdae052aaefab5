"""Derivatives of NumPy functions by finite differences."""

import hashlib

import numpy as np
import pytest

from fallline._engine.problem.differences import Numerical
from fallline.core.objectives._differences import estimate_noise


@pytest.mark.parametrize("lower", [0.0, -np.inf])
@pytest.mark.parametrize("unit", [1e-6, 1.0, 1e4])
def test_a_constraint_keeps_its_curvature_where_its_derivative_vanishes(unit, lower):
    def constraint(v):
        return np.array([2 * np.cosh(v[0] / unit) + v[1] ** 2 - 3])

    rng = np.random.default_rng(0)
    for _ in range(100):
        function = Numerical(constraint, np.full(2, lower), np.full(2, np.inf))

        # Each point inherits the steps of the one before, as on a solver's way to the minimum.
        function.jacobian(rng.uniform(0.5, 1, 2) * [unit, 1])
        function.jacobian(np.array([unit * 10 ** rng.uniform(-10, -4), 1]))
        x = np.array([unit * rng.choice([0, 1e-12, 1e-9]), 1 + 1e-9 * rng.random()])

        hessian = function.curvature(x, np.ones(1))
        assert hessian[0, 0] * unit**2 == pytest.approx(2, rel=1e-3)


def test_rounding_errors_of_two_levels_are_seen_at_nearly_every_point_of_a_plateau():
    def plateau(v):
        """Large terms cancel, as in Student's density of many degrees of freedom, and one in four rounds up."""
        is_rounded_up = hashlib.sha256(v.tobytes()).digest()[0] < 64
        return 300 + 1e-2 * v + 4e-7 * is_rounded_up

    function = Numerical(plateau, np.full(1, -np.inf), np.full(1, np.inf), is_scalar=True)
    missed = sum(function.noise(np.array([point])) < 1e-8 for point in np.linspace(1, 2, 500))
    assert missed <= 25  # The first seven samples alone miss it at 13% of the points.


def test_fourth_differences_that_vanish_by_chance_do_not_hide_the_noise():
    levels = iter([2, 2, 1, 0, 0, 2, 1, 2, 0, 2, 0, 1])  # With the first value, 0, seven of them lie on a cubic.
    x = np.ones(1)
    noise = estimate_noise(lambda v: np.array([1e-7 * next(levels)]), x, np.zeros(1), -np.inf * x, np.inf * x)
    assert 5e-8 < noise < 1e-6


def test_a_fast_oscillation_is_no_noise():
    function = Numerical(lambda v: np.sin(3e6 * v), np.full(1, -np.inf), np.full(1, np.inf), is_scalar=True)
    assert max(function.noise(np.array([point])) for point in np.linspace(1, 2, 50)) < 1e-7
