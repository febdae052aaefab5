"""Exceptions, Ctrl-C, limits and fields, each beside what SciPy itself does."""

import math
import pickle
import signal

import numpy as np
import pytest
import scipy.optimize
from scipy.optimize import LinearConstraint, rosen

import fallline as fl
from fallline.compat import scipy as fs

X = np.arange(6.0)
Y = 3 * np.exp(-0.7 * X) + 0.01 * np.cos(3 * X)


def acting_at(call, act, function=rosen):
    """The function, which calls `act` once at its call of this number."""
    calls = []

    def wrapped(*arguments):
        calls.append(None)
        if len(calls) == call:
            act()
        return function(*arguments)

    return wrapped


def decay(x, a, k):
    return a * np.exp(-k * x)


CALLS = {
    "BFGS": lambda act: fs.minimize(acting_at(5, act), [-1.2, 1.0], method="BFGS"),
    "after BFGS": lambda act: fs.minimize(acting_at(130, act), [-1.2, 1.0], method="BFGS"),
    "Nelder-Mead": lambda act: fs.minimize(acting_at(5, act), [-1.2, 1.0], method="Nelder-Mead"),
    "no method": lambda act: fs.minimize(acting_at(60, act), [-1.2, 1.0]),
    "gradient": lambda act: fs.minimize(rosen, [0.0, 0], jac=acting_at(4, act, scipy.optimize.rosen_der), method="CG"),
    "constraint": lambda act: fs.minimize(
        rosen, [0.0, 0], method="SLSQP", constraints={"type": "ineq", "fun": acting_at(9, act, lambda x: 1 - x @ x)}
    ),
    "least_squares": lambda act: fs.least_squares(acting_at(5, act, lambda p: decay(X, *p) - Y), [1.0, 1.0]),
    "curve_fit": lambda act: fs.curve_fit(acting_at(5, act, decay), X, Y, [1.0, 1.0]),
}


@pytest.mark.parametrize("kind", [ValueError, ZeroDivisionError, np.linalg.LinAlgError, KeyError])
@pytest.mark.parametrize("name", CALLS)
def test_an_exception_of_the_users_code_reaches_the_caller(name, kind):
    def fail():
        raise kind("the simulation has failed")

    with pytest.raises(kind, match="simulation") as caught:
        CALLS[name](fail)
    assert caught.type is kind


@pytest.mark.usefixtures("long_call")
@pytest.mark.parametrize("name", CALLS)
def test_ctrl_c_reaches_the_caller(name):
    with pytest.raises(KeyboardInterrupt):
        CALLS[name](lambda: signal.raise_signal(signal.SIGINT))


def test_a_bad_option_is_refused_as_by_scipy():
    with pytest.raises(ValueError, match="c1"):
        fs.minimize(rosen, [0.0, 0.0], method="BFGS", options={"c1": 2})


def test_the_default_solver_steps_back_into_the_domain():
    assert fs.minimize(lambda x: x[0] - math.log(x[0]), [50.0]).x == pytest.approx([1.0])


def test_a_domain_that_blocks_the_way_raises_its_exception():
    with pytest.raises(ValueError, match="domain|nonnegative") as caught:
        fs.minimize(lambda x: x[0] + 0 * math.sqrt(x[0]), [1.0])
    assert caught.type is ValueError


@pytest.mark.parametrize(
    ("method", "option"), [("L-BFGS-B", "maxfun"), ("Nelder-Mead", "maxfev"), ("Powell", "maxfev")]
)
def test_the_limit_of_calls_returns_scipys_point(method, option):
    arguments = {"fun": rosen, "x0": [-1.2, 1, 0.3], "method": method, "options": {option: 15}}
    expected = scipy.optimize.minimize(**arguments)
    result = fs.minimize(**arguments)
    np.testing.assert_array_equal(result.x, expected.x)
    assert (result.fun, result.nfev, result.status, result.success) == (expected.fun, expected.nfev, 1, False)


def test_the_nearest_point_of_the_l1_ball_from_zero():
    ball = {"type": "ineq", "fun": lambda x: 1 - np.sum(np.abs(x))}
    far = np.array([2, 1.5, 0.2, -0.1])
    result = fs.minimize(lambda x: np.sum((x - far) ** 2), np.zeros(4), constraints=ball, options={"maxiter": 200})
    assert result.x == pytest.approx([0.75, 0.25, 0, 0], abs=1e-3)
    assert result.success


def test_workers_get_a_function_that_can_be_pickled_and_their_calls_count():
    def workers(function, points):
        return list(map(pickle.loads(pickle.dumps(function)), points))  # as `multiprocessing.Pool.map`

    plain = fs.minimize(rosen, [0.0, 0.0], method="L-BFGS-B")
    result = fs.minimize(rosen, [0.0, 0.0], method="L-BFGS-B", options={"workers": workers})
    assert result.success
    assert result.nfev == plain.nfev


def test_the_multipliers_of_slsqp_have_one_entry_for_each_finite_side():
    """First the equations, then in each constraint the lower sides before the upper ones."""
    sides = LinearConstraint(np.eye(3)[:2], [-np.inf, 2], [1, 9])
    constraints = [sides, {"type": "eq", "fun": lambda x: x[2] - 1}]
    result = fs.minimize(lambda x: np.sum((x - [4, 1, 3]) ** 2), [0.0, 3, 0], method="SLSQP", constraints=constraints)
    np.testing.assert_allclose(result.multipliers, [-4, 2, 6, 0], atol=1e-4)


@pytest.mark.parametrize("method", ["BFGS", "Nelder-Mead", "TNC"])
def test_an_exhausted_iterator_in_the_objective_is_no_stop_by_a_callback(method):
    with pytest.raises(StopIteration):
        fs.minimize(acting_at(1, lambda: next(iter(()))), [0.5, 0.5], method=method)


@pytest.fixture
def replaced_minimize(monkeypatch):
    monkeypatch.setattr(scipy.optimize, "minimize", lambda *_, **__: pytest.fail("The replacement was called."))


def test_the_global_search_does_not_call_what_stands_in_the_place_of_scipys_minimize(replaced_minimize):
    found = fl.global_minimize(lambda x: math.cos(x[0]) + float(x[1]) ** 2, np.array([0.0, -1]), np.array([6.0, 2]))
    np.testing.assert_allclose(found.x, [math.pi, 0], atol=1e-3)


def test_the_certificate_does_not_call_what_stands_in_the_place_of_scipys_minimize(replaced_minimize):
    certificate = fl.certify(lambda x: float(np.sqrt(x).sum()), [0.0, 0.0], lower=0)
    assert certificate.verdict == "local minimum"


def test_a_probe_that_fails_is_repeated_once():
    refused = []

    def loss(p):
        if np.abs(p).max() > 1.6:
            refused.append(p.tobytes())
            raise RuntimeError("The simulation has failed.")
        return (p[0] * p[1] - 2) ** 2 + 1

    assert fs.minimize(loss, np.full(2, 1.41)).success
    assert refused.count(refused[0]) == 2
