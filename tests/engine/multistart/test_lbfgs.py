"""The compact L-BFGS of the search, on the host and compiled."""

import jax
import numpy as np
import pytest
from scipy import optimize

from fallline._engine.multistart import lbfgs

UNITS = np.logspace(-1, 1, 40)


def descend(evaluate, start, *, upper=None, target=np.inf, compile=lambda function: function):
    lower = None if upper is None else np.full(len(start), -np.inf)
    limits = lbfgs.Limits(lower, upper, np.float64(1e-18), np.float64(target), np.int32(1000))
    descent = lbfgs.begin_descent(start, *evaluate(start), np.ones(len(start)), limits)
    return compile(lambda descent: lbfgs.advance(evaluate, descent, limits))(descent)


def rosenbrock(x):
    return optimize.rosen(x) + 1, optimize.rosen_der(x)


def test_the_compact_form_is_the_bfgs_update_of_the_latest_pairs():
    descent = descend(rosenbrock, np.zeros(12))
    np.testing.assert_allclose(descent.iterate.x, 1, atol=1e-6)

    inverse = descent.iterate.inverse
    expected = np.diag(inverse.diagonal)
    for s, y in np.roll(np.stack([inverse.S, inverse.Y], 1), -inverse.next_row, 0):
        projection = np.eye(12) - np.outer(s, y) / (s @ y)
        expected = projection @ expected @ projection.T + np.outer(s, s) / (s @ y)
    np.testing.assert_allclose(inverse.multiply(np.arange(12.0)), expected @ np.arange(12), rtol=1e-8)


@pytest.mark.parametrize("compile", [lambda function: function, jax.jit], ids=["host", "compiled"])
def test_bounds_hold_in_unequal_units(compile, x64):
    def evaluate(x):
        residuals = x / UNITS - 1
        return residuals @ residuals, 2 * residuals / UNITS

    descent = descend(evaluate, np.zeros(40), upper=np.full(40, 2.0), compile=compile)
    np.testing.assert_allclose(descent.iterate.x, np.minimum(UNITS, 2), rtol=1e-5)


def test_a_descent_gives_up_on_a_target_below_its_minimum():
    complete = descend(rosenbrock, np.full(12, 0.99))
    assert descend(rosenbrock, np.full(12, 0.99), target=0.1).evaluations < complete.evaluations / 2
