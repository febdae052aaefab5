"""A NumPy loss of many variables takes a few times the calls of L-BFGS-B, and still reaches all its digits."""

import numpy as np
import pytest
import scipy.optimize

import fallline as fl

pytestmark = pytest.mark.slow

SIGNAL = np.sin(np.linspace(0, 9, 300)) + 0.3 * np.random.default_rng(0).normal(size=300)


class Counted:
    def __init__(self, loss):
        self.loss = loss
        self.calls = 0

    def __call__(self, x):
        self.calls += 1
        return float(self.loss(np.asarray(x)))


def smoothing(x):
    return np.log1p((x - SIGNAL[: len(x)]) ** 2).sum() + 2 * (np.diff(x) ** 2).sum()


def exact_fit(x):
    errors = x - SIGNAL[: len(x)]
    return np.log1p(errors**2).sum() + (np.diff(errors) ** 2).sum()


@pytest.mark.parametrize(
    ("loss", "n", "certify"), [(smoothing, 100, False), (smoothing, 300, False), (smoothing, 300, True)]
)
def test_a_numpy_loss_of_some_hundred_variables_takes_a_few_times_the_calls_of_scipy(loss, n, certify):
    theirs, ours = Counted(loss), Counted(loss)

    reference = scipy.optimize.minimize(theirs, np.zeros(n), method="L-BFGS-B")
    solution = fl.minimize(ours, np.zeros(n), certify=certify)

    assert solution.value <= reference.fun
    assert ours.calls < 5 * theirs.calls
    assert not (certify and solution.certificate.is_minimum)  # No Hessian has been measured.


def test_a_minimum_of_value_zero_keeps_its_digits():
    solution = fl.minimize(Counted(exact_fit), np.zeros(250), certify=False)

    np.testing.assert_allclose(solution.x, SIGNAL[:250], atol=1e-10)


@pytest.mark.extended
def test_a_descent_that_has_stalled_in_a_variable_with_a_tiny_unit_is_not_taken_for_converged():
    units = np.r_[1e-5, 1e-7, np.ones(98)]

    scaled = fl.minimize(Counted(lambda x: smoothing(units * x)), np.zeros(100), certify=False)
    plain = fl.minimize(Counted(smoothing), np.zeros(100), certify=False)

    assert scaled.value == pytest.approx(plain.value, rel=1e-10)
