"""What SciPy's functions take, ours take too. The right values come from SciPy."""

import contextlib
import math

import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.optimize as so
from scipy import sparse

import fallline as fl
import fallline.compat.scipy as fs

X = np.linspace(0, 5, 30)
Y = 3 * np.exp(-0.8 * X) + 0.5 + 0.03 * np.random.default_rng(0).normal(size=30)
EXACT = {"ftol": 1e-15, "xtol": 1e-15, "gtol": 1e-15}


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def bowl(x):
    return ((x - 1) ** 2).sum()


def test_a_function_need_not_be_defined_beyond_its_bounds():
    def loss(x):
        return x[0] - 0.1 * math.log(x[0]) + (x[1] - 1) ** 2

    found = so.minimize(loss, [0.5, 0.5], bounds=so.Bounds(1e-8, 2, keep_feasible=True), method=fs.method)
    np.testing.assert_allclose(found.x, [0.1, 1], atol=1e-5)


def test_a_minimum_on_the_edge_of_the_domain_is_reached():
    def loss(x):
        return x[0] ** 1.5 + x[0] + (x[1] - 1) ** 2

    with np.errstate(invalid="ignore"):
        found = so.minimize(loss, [0.5, 0.5], bounds=[(0, 2)] * 2, method=fs.method)
    np.testing.assert_allclose(found.x, [0, 1], atol=1e-4)


FORMS = {
    "start_outside_the_bounds": {"x0": [5.0, 5.0], "bounds": [(0, 2)] * 2},
    "one_pair_for_all_coordinates": {"bounds": [(0, 2)]},
    "constraints_none": {"constraints": None},
    "a_constraint": {"constraints": {"type": "eq", "fun": lambda x: np.array([x[0] - x[1]])}},
    "gtol": {"options": {"gtol": 1e-8}},
    "maxiter_none": {"options": {"maxiter": None}},
    "scalar_gradient": {"x0": 0.0, "jac": lambda x: 2 * (x[0] - 1)},
}


@pytest.mark.parametrize("form", FORMS)
def test_what_its_default_method_takes(form):
    given = {"x0": [0.5, 0.5], **FORMS[form]}
    for method in (None, fs.method):
        np.testing.assert_allclose(so.minimize(bowl, method=method, **given).x, 1, atol=1e-4)


def test_basinhopping_with_bounds():
    local = {"method": fs.method, "bounds": [(0, 1.1)] * 2}
    np.testing.assert_allclose(so.basinhopping(bowl, [0.5, 0.5], 3, minimizer_kwargs=local, rng=0).x, 1, atol=1e-5)


def test_the_callback_sees_the_way_out_of_a_saddle():
    seen = []
    found = so.minimize(lambda x: x[0] ** 2 + (x[1] ** 2 - 1) ** 2, [1.0, 0.0], method=fs.method, callback=seen.append)
    np.testing.assert_allclose(seen[-1], found.x, atol=1e-4)


def test_certify_takes_jac_as_it_was_passed():
    assert fs.certify(so.minimize(bowl, [0.5, 0.5], jac="2-point"), bowl, "2-point").is_minimum


def test_keep_feasible_is_kept():
    disc = so.NonlinearConstraint(lambda x: x @ x, -np.inf, 1, keep_feasible=True)
    ends = [fl.minimize(lambda x: -x.sum(), [0.9, -0.4], constraints=disc, steps=n) for n in (1, 2, 3, 4, 5, 6, 99)]
    assert max(float(end.x64 @ end.x64) for end in ends) <= 1
    assert ends[-1].certificate.is_minimum
    np.testing.assert_allclose(ends[-1].x64, 0.5**0.5, atol=1e-6)


def test_an_empty_tuple_means_no_constraints():
    assert fl.minimize(bowl, jnp.zeros(2), constraints=()).status.converged


EMPTY_CONSTRAINTS = {
    "array": {"type": "ineq", "fun": lambda x: x[:0]},
    "list": {"type": "eq", "fun": lambda x: []},
    "matrix": so.LinearConstraint(np.zeros((0, 2)), [], []),
}


@pytest.mark.parametrize("minimize", [fs.minimize, fl.minimize])
@pytest.mark.parametrize("form", EMPTY_CONSTRAINTS)
def test_a_constraint_without_rows_restricts_nothing(minimize, form):
    alone = minimize(bowl, np.zeros(2), constraints=EMPTY_CONSTRAINTS[form])
    np.testing.assert_allclose(alone.x, 1, atol=1e-4)
    assert alone.certificate.is_minimum

    disc = {"type": "ineq", "fun": lambda x: 1 - x @ x}
    beside_another = minimize(bowl, np.zeros(2), constraints=[EMPTY_CONSTRAINTS[form], disc])
    np.testing.assert_allclose(beside_another.x, 0.5**0.5, atol=1e-4)
    assert beside_another.certificate.is_minimum


@pytest.mark.extended
@pytest.mark.parametrize("form", EMPTY_CONSTRAINTS)
def test_a_constraint_without_rows_is_accepted_with_a_chosen_solver(form):
    empty = EMPTY_CONSTRAINTS[form]
    alone = fl.minimize(bowl, np.zeros(2), fl.optimizer(optax.sgd(0.2)), constraints=empty, steps=100)
    np.testing.assert_allclose(alone.x, 1, atol=1e-4)

    solver = fl.constrained.exact_augmented_lagrangian()
    beside_another = fl.minimize(bowl, np.zeros(2), solver, constraints=[empty, lambda x: x.sum() - 1], steps=20)
    np.testing.assert_allclose(beside_another.x, 0.5, atol=1e-4)


@pytest.mark.parametrize("solver", [None, fl.optimizer(optax.sgd(0.2))], ids=["default", "chosen"])
def test_a_constraint_that_returns_nothing_is_refused(solver):
    with pytest.raises(fl.InputError, match="without a result"):
        fl.minimize(bowl, np.zeros(2), solver, constraints={"type": "ineq", "fun": lambda x: None})


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"p0": [2, 1, 0], "sigma": np.linspace(0.02, 0.05, 30), "absolute_sigma": True},
        {"sigma": 1e-3 * 0.6 ** np.abs(np.arange(30)[:, None] - np.arange(30))},
        {"bounds": ([0, 0, 0.6], np.inf), "jac": "3-point"},
        {"jac": lambda x, a, k, c: np.column_stack([np.exp(-k * x), -a * x * np.exp(-k * x), 0 * x + 1])},
        {"method": "trf", "loss": "soft_l1", "f_scale": 0.03},
        {"nan_policy": "omit"},
    ],
    ids=lambda options: "+".join(options),
)
def test_curve_fit_gives_what_scipys_does(options):
    y = np.where(X == 0, np.nan, Y) if "nan_policy" in options else Y
    is_poor = "bounds" in options  # which keep c from its true value
    with pytest.warns(so.OptimizeWarning, match="Poor fit") if is_poor else contextlib.nullcontext():
        ours = fs.curve_fit(decay, X, y, **options)
        theirs = so.curve_fit(decay, X, y, **options, **EXACT)
    np.testing.assert_allclose(ours[0], theirs[0], rtol=1e-6)
    np.testing.assert_allclose(ours[1], theirs[1], rtol=1e-4)


def test_curve_fit_warns_of_what_is_no_minimum_or_not_determined():
    with pytest.warns(so.OptimizeWarning, match="not those of a minimum"):
        fs.curve_fit(lambda x, a: 0 * x + 2 + abs(a - 1) ** 0.5, X, 0 * X, 1.5, absolute_sigma=True)
    with pytest.warns(so.OptimizeWarning, match="Covariance"), pytest.warns(so.OptimizeWarning, match="Poor fit"):
        values, covariance = fs.curve_fit(lambda x, a, b, c: (a + b) * x + c, X, Y)
    np.testing.assert_allclose([values[0] + values[1], values[2]], np.polyfit(X, Y, 1), rtol=1e-8)
    assert np.isinf(np.diag(covariance)).tolist() == [True, True, False]
    with pytest.raises(RuntimeError, match="Optimal parameters not found"):
        fs.curve_fit(decay, X, Y, maxfev=2)


def test_least_squares_has_scipys_fields():
    given = lambda p, y, scale: scale * (decay(X, *p) - y), [1, 1, 1]
    options = {"bounds": (0, [2.5, 9, 9]), "args": (Y,), "kwargs": {"scale": 2}}
    ours = fs.least_squares(*given, **options)
    theirs = so.least_squares(*given, **options, **EXACT)
    assert ours.success and ours.certificate.is_minimum and set(theirs) <= set(ours)
    for name in ("x", "cost", "fun", "jac", "grad", "active_mask"):
        np.testing.assert_allclose(ours[name], theirs[name], rtol=1e-5, atol=1e-6, err_msg=name)


@pytest.mark.slow
def test_least_squares_uses_a_pattern():
    def broyden(x):
        return (3 - x) * x + 1 - np.r_[0, x[:-1]] - 2 * np.r_[x[1:], 0]

    pattern = sparse.diags_array([1.0] * 3, offsets=(-1, 0, 1), shape=(3000, 3000))
    found = fs.least_squares(broyden, -np.ones(3000), jac_sparsity=pattern)
    assert found.success and found.cost < 1e-20 and sparse.issparse(found.jac)


@pytest.mark.parametrize("name", ["SLSQP", "trust-constr"])
def test_minimize_under_constraints_has_the_fields_and_the_callback_of_the_method(name):
    """Problem 71 of Hock and Schittkowski."""
    seen = []
    found = fs.minimize(
        lambda x: x[0] * x[3] * x[:3].sum() + x[2],
        [1, 5, 5, 1],
        method=name,
        bounds=so.Bounds(1, 5),
        constraints=[
            {"type": "eq", "fun": lambda x, r: x @ x - r, "args": (40,)},
            so.NonlinearConstraint(np.prod, 25, np.inf),
        ],
        callback=(lambda x: seen.append(x)) if name == "SLSQP" else lambda x, state: seen.append(state.x),
    )
    assert found.success and found.status == (name == "trust-constr") and found.certificate.is_minimum
    np.testing.assert_allclose([found.x, seen[-1]], [[1, 4.74299964, 3.82114998, 1.37940829]] * 2, atol=1e-7)
    np.testing.assert_allclose(found.multipliers, [-0.16146857, 0.55229366], rtol=1e-6)


def test_minimize_has_the_inverse_hessian_and_passes_errors_on():
    found = fs.minimize(so.rosen, np.zeros(3))
    np.testing.assert_allclose(found.hess_inv, np.linalg.inv(so.rosen_hess(np.ones(3))), rtol=1e-3)
    with pytest.raises(KeyError):
        fs.minimize(lambda x: {}["tank"], [0.0])
    with pytest.warns(so.OptimizeWarning, match="Unknown solver options: max_iter"):
        fs.minimize(bowl, [0.0], options={"max_iter": 3})


def test_a_bound_with_a_vanishing_multiplier_does_not_hide_a_saddle():
    def hyperbola(x, low, high, center, offset, c):  # c enters by its square
        return offset + (high - low) / 2 * (x - center) + (high + low) / 2 * np.sqrt((x - center) ** 2 + c**2 / 4)

    x = np.array([-32, -16, -8, 4, 4, 8, 16, 32])
    truth = [-2, 0.4, -1, -5, 9.5]
    bounds = [-3, 0, -2, -10, 0], [0, 3, 3, 0, 10]
    found, _ = fs.curve_fit(hyperbola, x, hyperbola(x, *truth), [-2.5 / 3, 4 / 3, 1, -4, 0.5], bounds=bounds)
    np.testing.assert_allclose(found, truth, rtol=1e-6)


@pytest.mark.parametrize(
    ("fun", "rows", "start", "expected"),
    [
        (lambda x: -x[0] - 2 * x[1], lambda x: [4 - x[0] - x[1], 6 - x[0] - 3 * x[1]], [0, 0], [3, 1]),
        (lambda x: x[0] ** 2 + 2 * x[1] ** 2, lambda x: x @ x - 1, [2, 1], [1, 0]),
    ],
)
def test_no_curvature_is_not_taken_for_a_kink(fun, rows, start, expected):
    found = fs.minimize(fun, start, constraints={"type": "ineq", "fun": rows})
    assert found.success and found.x == pytest.approx(expected, abs=1e-7)


def test_a_function_may_fill_the_same_array_at_each_call():
    out = np.empty(5)
    x = np.arange(5.0)
    found = fs.least_squares(lambda p: np.subtract(p[0] * np.exp(-p[1] * x), 3 * np.exp(-0.8 * x), out=out), [1, 1])
    assert found.x == pytest.approx([3, 0.8])


def test_a_run_along_a_jump_ends_soon_without_success():
    found = fs.minimize(lambda x: 1e10 if x[0] < 1 else x @ x, [3, 3])
    assert not found.success and found.nit < 1000


def test_curve_fit_never_repeats_the_last_call_of_the_model():
    x = np.linspace(0, 3, 101)
    points = []
    y = 2 * x + 1 + np.random.default_rng(0).normal(0, 0.5, 101)

    def line(x, *p):
        assert not points or not np.all(points[-1] == p)
        points.append(p)
        return x * p[0] + p[1]

    found, _ = fs.curve_fit(line, x, y, [1.0, 5.0], jac=lambda x, *p: np.array([x, np.ones_like(x)]).T)
    np.testing.assert_allclose(found, np.polyfit(x, y, 1))
