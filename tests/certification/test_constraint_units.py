"""Verdicts along a constraint where the variables have very different sizes."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("x64")]

TIED = np.array([[1.0, 0], [0, 1000], [0, 1]])
WAVE = np.sin(np.arange(24.0) ** 1.5)


def mse(p, A, y):
    return jnp.mean((A @ p - y) ** 2)


def tie(p, A, y):
    return p[1] - 1000 * p[2]


def regression(times, size):
    """The data, and the least-squares solution on the constraint."""
    A = np.column_stack([np.ones(24), times, 1e-4 * WAVE**2])
    y = size * (5 + np.linspace(-1.7, 1.7, 24) + WAVE)
    norms = np.linalg.norm(A @ TIED, axis=0)
    return (A, y), TIED @ (np.linalg.lstsq(A @ TIED / norms, y, rcond=1e-15)[0] / norms)


def test_a_large_variable_may_be_off_in_its_tenth_digit():
    args, best = regression(np.arange(2000.0, 2024), 1e9)
    assert fl.certify(mse, best * [1 + 1e-10, 1, 1], args=args, constraints=tie).verdict is fl.Verdict.LOCAL_MINIMUM


def test_a_slope_over_unix_time_does_not_hide_the_intercept():
    args, best = regression(1.7e9 + 3600 * np.arange(24), 1.0)
    off = best * 1.001
    assert mse(off, *args) > (1 + 1e-5) * mse(best, *args)
    assert fl.certify(mse, best, args=args, constraints=tie).verdict is fl.Verdict.LOCAL_MINIMUM
    verdict = fl.certify(mse, off, args=args, constraints=tie).verdict
    assert verdict in (fl.Verdict.NOT_STATIONARY, fl.Verdict.INCONCLUSIVE)
