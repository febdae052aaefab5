"""Calls as the libraries that are built on SciPy make them. The right values come from SciPy or from a closed form."""

import pickle

import numpy as np
import pytest
import scipy.optimize as so
from scipy.optimize import rosen, rosen_der, rosen_hess

import fallline as fl
import fallline.compat.scipy as fs

START = [-1.2, 1.0]
DERIVATIVES = {
    **{name: {} for name in ("Nelder-Mead", "Powell", "COBYLA", "COBYQA")},
    **{name: {"jac": True} for name in ("CG", "BFGS", "L-BFGS-B", "TNC", "SLSQP")},
    **{
        name: {"jac": True, "hess": lambda x: np.diag(np.exp(x))}
        for name in ("Newton-CG", "dogleg", "trust-ncg", "trust-krylov", "trust-exact", "trust-constr")
    },
}


def bowl(x):
    return np.sum(np.exp(x) - 2 * x), np.exp(x) - 2


@pytest.mark.parametrize("name", DERIVATIVES)
def test_each_method_has_its_fields_and_ends_at_full_precision(name):
    fun = bowl if DERIVATIVES[name] else lambda x: bowl(x)[0]
    theirs = so.minimize(fun, START, method=name, **DERIVATIVES[name])
    ours = fs.minimize(fun, START, method=name, **DERIVATIVES[name])
    assert ours.success and ours.status == theirs.status and ours.certificate.is_minimum
    assert ours.x == pytest.approx(np.log(2), abs=1e-7)
    for field, value in theirs.items():
        assert np.isscalar(ours[field]) if np.isscalar(value) else isinstance(ours[field], type(value)), field
        assert getattr(ours[field], "shape", ()) == getattr(value, "shape", ()), field


@pytest.mark.parametrize("name", ["Nelder-Mead", "Powell"])
def test_value_and_gradient_with_a_method_that_needs_no_gradient(name):
    result = fs.minimize(lambda x: (rosen(x), rosen_der(x)), START, jac=True, method=name)
    assert result.x == pytest.approx([1, 1], abs=1e-4)


@pytest.mark.parametrize("options", [{"method": "L-BFGS-B"}, {"bounds": [(-2, 2)] * 2}])
def test_the_inverse_hessian_of_lbfgsb_is_an_operator_that_serves_as_a_matrix(options):
    inverse = fs.minimize(lambda x: x[0] ** 2 + 2 * x[1] ** 2, [1.0, 1.0], **options).hess_inv
    assert inverse.todense() == pytest.approx(np.diag([0.5, 0.25]), abs=1e-4)
    for diagonal in (inverse(np.ones(2)), np.ones(2) @ inverse, np.diag(2 * inverse / 2), inverse[[0, 1], [0, 1]]):
        assert diagonal == pytest.approx([0.5, 0.25], abs=1e-4)


def test_each_state_of_trust_constr_has_scipys_fields():
    ours = []
    theirs = []
    for module, states in ((fs, ours), (so, theirs)):
        module.minimize(
            rosen,
            START,
            method="trust-constr",
            callback=lambda x, s, states=states: states.append(so.OptimizeResult(s)),
        )
    assert all(set(theirs[0]) <= set(state) for state in ours)
    assert ours[-1].optimality < 1e-4 and ours[-1].grad == pytest.approx(rosen_der(ours[-1].x), abs=1e-4)


def test_a_loose_tolerance_ends_the_run_and_the_certificate_comes_when_it_is_read():
    shift = np.zeros(1)
    given = {"fun": lambda x: rosen(x) + shift[0], "x0": START, "jac": rosen_der, "method": "BFGS", "tol": 1e-5}
    result, pickled, late = (fs.minimize(**given) for _ in range(3))
    theirs = so.minimize(**given)
    assert result.success and result.nit == theirs.nit and result.njev <= theirs.njev + 3
    assert result.certificate.rayleigh == pytest.approx(np.linalg.eigvalsh(rosen_hess(result.x))[0], rel=1e-4)
    assert pickle.loads(pickle.dumps(pickled)).certificate.is_minimum
    shift += 1
    assert "has changed" in late.certificate.reason


@pytest.mark.parametrize("tol", [None, 1e-4])
@pytest.mark.parametrize("n", [2, 150])
def test_a_success_at_a_saddle_does_not_stand(n, tol):
    def saddle(x):
        return (x[0] ** 2 - 1) ** 2 + x[1:] @ x[1:], np.r_[4 * x[0] * (x[0] ** 2 - 1), 2 * x[1:]]

    given = {"x0": np.r_[0, np.ones(n - 1)], "jac": True, "method": "L-BFGS-B", "tol": tol}
    assert so.minimize(saddle, **given).fun == pytest.approx(1)
    result = fs.minimize(saddle, **given)
    assert result.success and result.fun < 1e-4


@pytest.mark.parametrize("options", [{}, {"method": "SLSQP"}, {"tol": 1e-4}])
def test_an_objective_that_ignores_its_weights_is_a_plateau(options):
    budget = {"type": "eq", "fun": lambda w: w.sum() - 1}
    result = fs.minimize(lambda w: 3.7, [0.5, 0.3, 0.2], bounds=[(0, 1)] * 3, constraints=budget, **options)
    assert not result.success and "plateau" in result.message


def test_a_portfolio_of_small_variances_is_finished():
    variances = np.array([1.0, 2, 4]) * 1e-5
    given = {"method": "SLSQP", "bounds": [(0, 1)] * 3, "constraints": {"type": "eq", "fun": lambda w: w.sum() - 1}}
    assert fs.minimize(lambda w: variances @ w**2, np.full(3, 1 / 3), **given).x == pytest.approx([4 / 7, 2 / 7, 1 / 7])


def test_a_wrong_gradient_is_refused_only_if_the_method_fails():
    with pytest.warns(so.OptimizeWarning, match="Differences take its place"):
        result = fs.minimize(lambda x: bowl(x)[0], START, jac=lambda x: bowl(x)[1] / 2, method="BFGS")
    assert result.success and result.x == pytest.approx(np.log(2))
    with pytest.raises(fl.InputError, match="gradient: got"):
        fs.minimize(rosen, START, jac=lambda x: -rosen_der(x), method="BFGS")


def test_logistic_regression_in_float32(monkeypatch):
    from sklearn import datasets, linear_model, preprocessing

    results = []

    def minimize(fun, x0, **options):
        results.extend([fs.minimize(fun, x0, **options), fs.minimize(fun, x0, options["args"], jac=True)])
        return results[0]

    monkeypatch.setattr(so, "minimize", minimize)
    inputs, labels = datasets.load_breast_cancer(return_X_y=True)
    linear_model.LogisticRegression().fit(preprocessing.scale(inputs).astype(np.float32), labels)
    assert all(result.success and result.fun == pytest.approx(0.06636, abs=1e-5) for result in results)
    assert results[0].nfev < 40 and results[1].certificate.is_minimum


def test_no_sine_is_fitted_worse_than_by_scipy():
    def sine(x, a, w):
        return a * np.sin(w * x)

    x = np.linspace(0, 6, 40)
    rng = np.random.default_rng(5)
    rows = np.sin(rng.uniform(1, 3, (50, 1)) * x) + 0.1 * rng.normal(size=(50, 40))
    expected = so.curve_fit(sine, x, rows[29], [1, 1.5])[0]
    assert fs.curve_fit(sine, x, rows[29], [1, 1.5])[0] == pytest.approx(expected, rel=1e-4)
    assert fl.minimize(fl.Residuals(lambda p, x: sine(x, *p), x, rows[29]), [1, 1.5]).x == pytest.approx(
        expected, rel=1e-4
    )
    for y in rows[:15]:
        given = {"fun": lambda p, y: sine(x, *p) - y, "x0": [1, 1.5], "args": (y,)}
        assert fs.least_squares(**given).cost <= 1.002 * so.least_squares(**given).cost


def test_least_squares_stops_at_a_loose_tolerance():
    def residuals(p):
        return np.exp(p * np.arange(4)) - [1, 5, 1, 9]

    exact = fs.least_squares(residuals, [0.0])
    loose = fs.least_squares(residuals, [0.0], ftol=1e-2)
    assert loose.success and loose.nfev < exact.nfev and loose.cost == pytest.approx(exact.cost, rel=1e-2)


@pytest.mark.parametrize("bad", [0, np.nan])
def test_a_bad_sigma_is_named(bad):
    with pytest.raises(fl.InputError, match=f"sigma: got {bad} at point 1"):
        fs.curve_fit(lambda x, a: a * x, [1, 2, 3], [2, 4, 7], sigma=[1, bad, 1])


def test_a_better_point_on_a_kink_keeps_the_success_and_a_value_without_bound_does_not():
    center = np.array([0.2, -0.4, 0.1, 0.3, 2, -3])

    def lasso(x):
        return np.sum((x - center) ** 2) + np.abs(x).sum()

    assert so.minimize(lasso, np.ones(6), method="Nelder-Mead").fun > 4.81
    result = fs.minimize(lasso, np.ones(6), method="Nelder-Mead")
    assert result.success and result.x == pytest.approx([0, 0, 0, 0, 1.5, -2.5], abs=1e-4)
    assert not fs.minimize(lambda x: -np.log1p(x @ x), [1.0], method="BFGS", options={"maxiter": 60}).success


@pytest.mark.parametrize(("n", "options"), [(3, {"method": "L-BFGS-B", "tol": 1e-4}), (25, {"method": "SLSQP"})])
def test_a_float32_function_that_scipys_differences_do_not_change_is_minimized(n, options):
    def distance(x):
        return np.sum((x.astype(np.float32) - 3) ** 2).item() + 1

    assert so.minimize(distance, np.ones(n), **options).fun == 4 * n + 1
    result = fs.minimize(distance, np.ones(n), **options)
    assert result.success and result.fun == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize("fun", [lambda x: round(np.sum((x - 1) ** 2), 2), lambda x: np.sum(np.ceil(x * x)) + 1e4])
def test_a_success_on_a_step_of_a_staircase_does_not_stand(fun):
    result = fs.minimize(fun, [-2.3, 3.4, -1.2], method="L-BFGS-B", bounds=[(-5, 5)] * 3)
    assert not result.success and ("plateau" in result.message or "jumps by" in result.message)


@pytest.mark.parametrize("start", [[4, 4.1, 4.3], [10, 10.1, 10.3]])
def test_the_tail_of_a_bell_is_a_plateau_and_not_the_callers_step_limit(start):
    def bell(x):
        return np.exp(-x @ x) - 30, -2 * x * np.exp(-x @ x)

    result = fs.minimize(bell, start, jac=True, method="L-BFGS-B", options={"maxiter": 50})
    assert result.status == 2 and "plateau" in result.message and "step limit" not in result.message


def test_a_success_is_not_exchanged_for_a_higher_minimum():
    def wells(x):
        return 1e-9 * np.sum((x - 1) ** 2 - 3 * np.exp(-(((x - 2e-4) / 1e-4) ** 2)))

    given = {"method": "SLSQP", "constraints": {"type": "ineq", "fun": lambda x: 2 - x}, "bounds": [(0, 2)] * 2}
    start = [1.2e-4, 1.2e-4]
    assert fs.minimize(wells, start, **given).fun <= so.minimize(wells, start, **given).fun < 0


def test_each_state_of_cobyla_has_the_violation():
    seen = []
    given = {"method": "COBYLA", "callback": lambda intermediate_result: seen.append(intermediate_result.maxcv)}
    fs.minimize(lambda x: bowl(x)[0], START, **given)
    assert set(seen) == {0}


def test_jacobians_are_sparse_where_scipys_are():
    result = fs.minimize(bowl, START, method="trust-constr", bounds=[(-2, 2)] * 2, **DERIVATIVES["trust-constr"])
    assert result.jac[0].toarray() == pytest.approx(np.eye(2))
    assert fs.least_squares(lambda x: x - 1, START, jac_sparsity=np.eye(2)).jac.toarray() == pytest.approx(np.eye(2))


def test_a_point_with_a_masked_sigma_is_left_out():
    sigma = np.ma.masked_equal([1, 0, 1, 1], 0)
    assert fs.curve_fit(lambda x, a: a * x, [1, 2, 3, 4], [2, 9, 6, 8], sigma=sigma)[0] == pytest.approx([2])


def test_a_certificate_takes_three_hessians():
    given = {"fun": lambda x: bowl(x)[0], "x0": np.zeros(30), "jac": lambda x: bowl(x)[1], "method": "BFGS"}
    result = fs.minimize(**given)
    assert result.certificate.is_minimum and result.njev < so.minimize(**given).njev + 3 * 30 + 10


def make_squared_hinge(seed, scale=1.0, unit=1.0):
    """A function that is 0 on a polytope, at whose edge differences see a slope; and a start outside."""
    rng = np.random.default_rng(seed)
    rows = rng.normal(size=(20, 8))
    return lambda x: scale * np.sum(np.maximum(rows @ (x / unit) - 3, 0) ** 2), unit * rng.uniform(0.5, 2, 8)


@pytest.mark.extended
@pytest.mark.parametrize("method", [None, "BFGS", "SLSQP"])
@pytest.mark.parametrize("seed", [0, 2, 3, 8])  # with 1 the start is inside
def test_a_hinge_loss_that_has_fallen_to_zero_is_a_success(seed, method):
    result = fs.minimize(*make_squared_hinge(seed), method=method)
    assert result.success
    assert result.fun == pytest.approx(0, abs=1e-9)


def test_a_slope_of_differences_over_no_curvature_promises_no_decrease():
    limit = {"type": "ineq", "fun": lambda x: 8 - x.sum() / 1e-3}
    result = fs.minimize(*make_squared_hinge(0, 1e6, 1e-3), constraints=limit)
    assert result.fun == pytest.approx(0, abs=1e-9)
    assert "can still fall" not in result.message


@pytest.mark.parametrize("seed", range(4))
def test_a_success_of_scipy_does_not_confirm_a_point_in_a_falling_valley_of_cusps(seed):
    """The minima lie where the circles of cusps cross the negative diagonal."""

    def rings(x):
        return np.sqrt(abs(np.sin(np.hypot(*x)))) + 0.01 * (x[0] + x[1])

    result = fs.minimize(rings, np.random.default_rng(seed).uniform(2, 9, 2), bounds=[(-10, 10)] * 2)
    assert not result.success or result.x[0] == pytest.approx(result.x[1], abs=0.1)
