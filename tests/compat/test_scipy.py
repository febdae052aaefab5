"""SciPy's front door, with SciPy's own test function and a saddle at which its methods stop."""

import os
import signal

import numpy as np
import pytest
from scipy.optimize import Bounds, minimize, rosen, rosen_der, rosen_hess, rosen_hess_prod

import fallline as fl
from conformance.checks import compilations
from fallline import Verdict
from fallline.compat import scipy as fs

pytestmark = pytest.mark.usefixtures("x32")  # the front door has 64 bits all the same


def saddle(x):
    return x[0] ** 2 - x[1] ** 2 + x[1] ** 4


def saddle_gradient(x):
    return np.array([2 * x[0], -2 * x[1] + 4 * x[1] ** 3])


@pytest.mark.slow
@pytest.mark.parametrize(
    "derivatives",
    [{}, {"jac": rosen_der}, {"jac": rosen_der, "hess": rosen_hess}, {"jac": rosen_der, "hessp": rosen_hess_prod}],
    ids=lambda derivatives: "+".join(derivatives) or "fun",
)
def test_the_valley_ends_at_its_minimum(derivatives):
    result = minimize(rosen, np.zeros(4), method=fs.method, **derivatives)
    assert result.success and result.status == 0 and result.x.dtype == np.float64
    np.testing.assert_allclose(result.x, 1, atol=1e-7)
    assert result.fun == pytest.approx(rosen(result.x), abs=1e-14)
    np.testing.assert_allclose(result.jac, rosen_der(result.x), atol=1e-6)
    assert result.certificate.verdict is Verdict.LOCAL_MINIMUM
    second = [name for name in ("hess", "hessp") if name in derivatives]
    assert (result.certificate.product_error == 0) == bool(second)
    assert result.nfev > 0 and (result.njev > 0) == ("jac" in derivatives) and (result.nhev > 0) == bool(second)


@pytest.mark.slow
def test_the_calls_are_those_that_the_functions_receive():
    count = {"fun": 0, "jac": 0}

    def counted(name, function):
        def call(x):
            count[name] += 1
            return function(x)

        return call

    result = minimize(counted("fun", rosen), np.zeros(2), jac=counted("jac", rosen_der), method=fs.method)
    assert (result.nfev, result.njev) == (count["fun"], count["jac"])


@pytest.mark.known_answer
def test_where_bfgs_stops_at_a_saddle_this_method_goes_on():
    x0 = np.array([1.0, 0.0])  # the gradient has no part along the way out
    stopped = minimize(saddle, x0, jac=saddle_gradient, method="BFGS")
    certificate = fs.certify(stopped, saddle, saddle_gradient)
    assert stopped.success and certificate.verdict is Verdict.STRICT_SADDLE
    out = certificate.x + certificate.step * certificate.direction
    assert out.dtype == np.float64
    assert saddle(out) == pytest.approx(certificate.value - certificate.decrease, abs=1e-15)
    better = minimize(saddle, x0, jac=saddle_gradient, method=fs.method)
    assert better.success and better.fun == pytest.approx(-0.25, abs=1e-14)
    np.testing.assert_allclose(np.abs(better.x), [0, np.sqrt(0.5)], atol=1e-7)


def test_value_and_gradient_in_one_function_with_further_arguments():
    def both(x, scale):
        return scale * saddle(x), scale * saddle_gradient(x)

    result = minimize(both, [1.0, 0.0], args=(3.0,), jac=True, method=fs.method)
    assert result.success and result.fun == pytest.approx(-0.75)
    assert fs.certify([0.0, 0.0], both, True, args=3.0).rayleigh == pytest.approx(-6, abs=1e-6)


@pytest.mark.slow
def test_other_functions_compile_nothing():
    def shifted(c):
        return minimize(lambda x: rosen(x - c), np.zeros(3), jac=lambda x: rosen_der(x - c), method=fs.method)

    shifted(0.5)
    with compilations() as found:
        np.testing.assert_allclose(shifted(0.25).x, 1.25, atol=1e-6)
    assert not found


@pytest.mark.slow
@pytest.mark.parametrize("x0", [[0.0, 0.0], [1.0, 0.0]], ids=["at the saddle", "on the way to it"])
@pytest.mark.parametrize("derivatives", [{}, {"jac": saddle_gradient}], ids=["fun", "jac"])
def test_no_run_ends_at_a_saddle(x0, derivatives):
    result = minimize(saddle, x0, method=fs.method, **derivatives)
    assert result.success and result.fun == pytest.approx(-0.25, abs=1e-12)
    held = minimize(saddle, x0, method=fs.method, options={"maxiter": 0}, **derivatives)
    assert not held.success and held.nit == 0


BOX = [(None, 0.5), (0, None)]  # the minimum within it is x = (1/2, 1/4), by hand


@pytest.mark.slow
@pytest.mark.parametrize("bounds", [BOX, Bounds([-np.inf, 0], [0.5, np.inf]), Bounds(-1, 0.5)])
def test_bounds_hold(bounds):
    result = minimize(rosen, np.zeros(2), jac=rosen_der, bounds=bounds, method=fs.method)
    assert result.success and result.certificate.multipliers == {"x[0]": pytest.approx(-1)}
    np.testing.assert_allclose(result.x, [0.5, 0.25], atol=1e-9)
    assert not minimize(rosen, np.zeros(2), bounds=bounds, method=fs.method, options={"maxiter": 0}).success
    assert fs.certify(result, rosen, rosen_der, bounds=bounds).is_minimum
    assert fs.certify(result, rosen, rosen_der).verdict is Verdict.NOT_STATIONARY


@pytest.mark.parametrize("constant", [0, 1])
def test_functions_of_32_bits_end_at_their_minimum_within_their_errors(constant):
    def single(x):
        return np.float32(constant) + rosen(x.astype(np.float32))

    result = minimize(single, np.zeros(2, np.float32), method=fs.method)
    assert result.success and result.nit < 100
    np.testing.assert_allclose(result.x, 1, atol=1e-2)


def test_the_step_limit_and_the_printed_result(capsys):
    few = minimize(rosen, np.zeros(2), method=fs.method, options={"maxiter": 3, "disp": True})
    assert not few.success and few.nit == 3 and few.status == fl.Ending.STEP_LIMIT
    assert few.message == capsys.readouterr().out.strip() and "step limit at step 3; not stationary" in few.message


def test_a_start_where_the_objective_is_not_defined_is_no_success():
    result = minimize(lambda x: np.nan, np.zeros(2), method=fs.method)
    assert not result.success and result.status == fl.Ending.DIVERGED and result.certificate is None


@pytest.mark.parametrize("takes_result", [True, False])
def test_a_callback_sees_points_and_can_end_the_run(takes_result):
    seen = []

    def of_result(intermediate_result):
        assert intermediate_result.fun == pytest.approx(rosen(intermediate_result.x))
        of_point(intermediate_result.x)

    def of_point(xk):
        seen.append(xk)
        if len(seen) == 3:
            raise StopIteration

    result = minimize(rosen, np.zeros(2), method=fs.method, callback=of_result if takes_result else of_point)
    assert len(seen) == result.nit == 3 and result.status == fl.Ending.INTERRUPTED and not result.success
    np.testing.assert_array_equal(seen[-1], result.x)


def test_ctrl_c_reaches_the_caller_of_scipy():
    pressed = []

    def presses(x):
        if not pressed and rosen(x) < 0.5:
            pressed.append(True)
            os.kill(os.getpid(), signal.SIGINT)
        return rosen(x)

    with pytest.raises(KeyboardInterrupt):
        minimize(presses, np.zeros(2), jac=rosen_der, method=fs.method)


def fails(x):
    raise KeyError("no tank")


@pytest.mark.parametrize(
    "changed, message",
    [
        ({"bounds": [(0, 1)] * 3}, r"bounds: got \[\(0, 1\), .*; expected Bounds, or 2 pairs"),
        ({"bounds": [(2, 1)] * 2}, "bounds: got 2, 1 at variable 0; expected a lower bound that is at most"),
        ({"constraints": {"type": "equal", "fun": rosen}}, "constraints: got .*; expected a dictionary with type"),
        ({"jac": lambda x: -rosen_der(x)}, r"gradient: got .* for x\[\d\] near x0, from <lambda>; expected"),
        ({"jac": rosen_der, "hess": lambda x: np.eye(3)}, "hvp: got <lambda>, which fails with ValueError"),
        ({"fun": fails}, "value: got fails, which fails with KeyError: 'no tank'"),
        ({"fun": lambda x: (fails(x), x), "jac": True}, "got <lambda>, which fails with KeyError: 'no tank'"),
        ({"x0": [np.nan, 1.0]}, r"x0: got nan at \[0\]"),
        ({"options": {"maxiter": -1}}, "maxiter: got -1"),
        ({"tol": -1.0}, "tol: got -1.0"),
    ],
)
def test_what_cannot_be_used_is_refused(changed, message):
    with pytest.raises(fl.InputError, match=message):
        minimize(**{"fun": rosen, "x0": np.zeros(2), "method": fs.method, **changed})


def test_a_certificate_needs_a_point_and_a_function():
    with pytest.raises(fl.InputError, match="result: got .*; expected a vector of real numbers"):
        fs.certify("text", rosen)
    with pytest.raises(fl.InputError, match="fun: got None"):
        fs.certify([1.0], None)
