"""Derivatives of NumPy functions by finite differences."""

import numpy as np
import pytest

from fallline._engine.problem.differences import Numerical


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
