"""Verdicts do not depend on the units or the origin of a variable."""

import itertools
from collections import Counter

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize

import fallline as fl
from certification.generated_points import KINDS, generate
from fallline import Verdict

NOISE = np.random.default_rng(0).normal(size=30)
STEPS = np.arange(30.0)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_no_verdict_on_generated_points_is_false(dtype, kind):
    rng = np.random.default_rng([len(kind), dtype.itemsize])
    (right, false) = KINDS[kind]
    found = Counter()
    for _ in range(15):
        fn, x, data = generate(rng, kind, dtype)
        certificate = fl.certify(fn, x, args=(data,))
        assert certificate.verdict not in false, (str(certificate), x, data)
        found[certificate.verdict] += 1
    assert found[right] >= 12, found


HARD_POINTS = {
    "a slope, units 2e11 apart": (np.float32, 2026, "beside a saddle", 26),
    "the same with a value near 0": (np.float32, 2026, "beside a saddle", 356),
    "a slope, all other variables far from their origins": (np.float32, 2026, "slope along a kink", 244),
    "negative curvature that fades like a slope": (np.float64, 2027, "saddle", 195),
    "a short step that bends, but to no flat minimum": (np.float64, 2028, "beside a minimum", 662),
    "the same on a kink": (np.float64, 2028, "slope along a kink", 82),
    "a short step with a deep fall beside a saddle": (np.float32, 2029, "beside a saddle", 97),
    "negative curvature, units 3e11 apart": (np.float32, 2028, "saddle", 359),
}


@pytest.mark.slow
@pytest.mark.parametrize(("precision", "seed", "kind", "index"), HARD_POINTS.values(), ids=HARD_POINTS)
def test_one_variable_is_not_hidden_by_the_others(precision, seed, kind, index):
    rng = np.random.default_rng([seed, list(KINDS).index(kind)])
    fn, x, data = [generate(rng, kind, precision) for _ in range(index + 1)][-1]
    with jax.enable_x64(precision is np.float64):
        assert fl.certify(fn, x, args=(data,)).verdict is KINDS[kind][0]


@pytest.mark.slow
def test_a_side_minimum_over_unix_time_is_not_called_global(x64):
    def model(p, t):
        return p[0] + p[1] * t + p[2] * jnp.sin(p[3] * (t - t[0]))

    y = 20 + 0.5 * STEPS + 0.5 * np.sin(0.9 * STEPS) + 0.02 * NOISE
    least = optimize.least_squares(lambda p: model(p, STEPS) - y, [20, 0.5, 0.5, 0.9]).cost
    fit = fl.minimize(fl.Residuals(model, 1.7e9 + STEPS, y), np.array([20 - 0.85e9, 0.5, 0.3, 1.6]))
    assert fit.status.converged, str(fit.status)
    assert fit.certificate.verdict is not Verdict.GLOBAL_MINIMUM or float(fit.value) == pytest.approx(least, rel=0.01)


@pytest.mark.parametrize("noise", [0.0, 0.1])
@pytest.mark.parametrize("origin", [2000.0, 2.46e6, 1.7e9])
def test_a_line_that_is_tilted_about_its_center_is_not_stationary(x64, origin, noise):
    """The gradient is tiny for the curvature, and the direction of the error is flat to working precision."""
    y = 20 + 0.5 * STEPS + noise * NOISE
    problem = fl.Residuals(lambda p, t: p[0] + p[1] * t, origin + STEPS, y)
    tilted = np.array([y.mean() - 0.4 * (origin + STEPS.mean()), 0.4])
    assert fl.certify(problem, tilted).verdict is Verdict.NOT_STATIONARY


def test_tiny_coefficients_that_are_a_fifth_off_are_not_stationary(x64):
    rows = 1e7 * np.random.default_rng(1).normal(size=(30, 2))
    y = rows @ [3e-7, -2e-7] + 0.1 * NOISE
    problem = fl.Residuals(lambda p, rows: rows @ p, rows, y)
    best = np.linalg.lstsq(rows, y)[0]
    assert fl.certify(problem, best).verdict is Verdict.LOCAL_MINIMUM
    assert fl.certify(problem, 1.2 * best).verdict is Verdict.NOT_STATIONARY


def test_on_a_kink_a_wrong_bias_is_seen(x64):
    """Every prediction is some 290,000 too high: the last bias alone removes over 99% of the loss."""
    years = np.arange(1990.0, 2021, 5)
    prices = 2e5 + 8e3 * np.maximum(years - 2002, 0)

    def loss(p):
        return jnp.mean((p[2] * jax.nn.relu(p[0] * years + p[1]) + p[3] - prices) ** 2)

    point = np.array([1, -2005, 8e3, 5e5])
    assert loss(point - [0, 0, 0, 2.9e5]) < 0.01 * loss(point)
    found = fl.certify(loss, point)
    assert found.verdict is Verdict.NOT_STATIONARY
    assert loss(fl.escape(found)) == pytest.approx(found.value - found.decrease)


@pytest.mark.slow
def test_a_smooth_peak_at_a_julian_date_has_no_kink(x64):
    def model(p, t):
        return p[0] * jnp.exp(-0.5 * ((t - p[1]) / p[2]) ** 2)

    t = 0.01 * STEPS
    day = 2_460_000
    y = np.asarray(model([5, 0.14, 0.03], t)) + 0.1 * NOISE
    values, covariance = optimize.curve_fit(lambda t, *p: np.asarray(model(p, t)), t, y, [4, 0.12, 0.04])
    errors = np.sqrt(np.diag(covariance))
    fit = fl.minimize(fl.Residuals(model, day + t, y), np.array([4, day + 0.12, 0.04]))
    assert fit.certificate.verdict is Verdict.LOCAL_MINIMUM and fit.success
    np.testing.assert_array_less(np.abs(fit.uncertainty.values - values - [0, day, 0]), 0.05 * errors)
    np.testing.assert_allclose(fit.uncertainty.standard_errors, errors, rtol=0.03)


@pytest.mark.slow
def test_the_default_solver_leaves_a_saddle_far_from_the_origin(x64):
    def loss(x):
        return (1e3 * (x[0] - 1.7e9)) ** 2 + (((x[1] - 2.46e6) / 0.01) ** 2 - 1) ** 2

    found = fl.minimize(loss, np.array([1.7e9, 2.46e6]))
    assert found.success and abs(found.x[1] - 2.46e6) == pytest.approx(0.01, rel=1e-4)


def test_a_point_off_its_constraint_is_infeasible_far_from_the_origin(x64):
    found = fl.certify(lambda x: (x[0] - 1e9) ** 2, [1e9, 1e9 + 50], constraints=lambda x: x[1] - x[0])
    assert found.verdict is Verdict.NOT_STATIONARY and "off by 50" in found.reason


@pytest.mark.slow
def test_matrix_products_of_a_certificate_keep_all_bits(x32):
    seen = []

    def loss(x):
        seen.append(jax.config.jax_default_matmul_precision)
        return x @ x

    fl.certify(loss, np.zeros(2, np.float32))
    fl.minimize(loss, np.ones(2, np.float32))
    assert seen == ["highest"] * 4  # Each call traces the function, one trace is checked, and one is widened.


def absolute_errors(w, rows, y):
    return jnp.abs(rows @ w - y).sum()


@pytest.mark.slow
@pytest.mark.parametrize("target_size", [1.0, 1e-8])
@pytest.mark.parametrize(("origin", "spread"), [(3e9, 1e6), (1.7e9, 1.0), (1.7e12, 1e9), (0.0, 1e12), (2000.0, 10.0)])
def test_only_the_best_vertex_of_a_fit_on_timestamps_is_stationary(x64, origin, spread, target_size):
    """A fit of least absolute errors is convex, and its minimum fits as many rows as it has weights."""
    rng = np.random.default_rng(0)
    rows = np.column_stack([origin + spread * rng.normal(size=8), 100 * rng.normal(size=8), np.ones(8)])
    y = target_size * rng.normal(size=8)
    vertices = (np.linalg.solve(rows[list(three)], y[list(three)]) for three in itertools.combinations(range(8), 3))
    best, *others = sorted(vertices, key=lambda w: np.abs(rows @ w - y).sum())

    verdict = fl.certify(absolute_errors, best, args=(rows, y)).verdict
    assert verdict in (Verdict.LOCAL_MINIMUM, Verdict.SECOND_ORDER_STATIONARY)
    for vertex in (others[0], others[11]):
        assert fl.certify(absolute_errors, vertex, args=(rows, y)).verdict is Verdict.NOT_STATIONARY


@pytest.mark.slow
@pytest.mark.parametrize("origin", [1e12, 1e13, 1e14, 1e15])
def test_a_column_that_is_constant_to_twelve_digits_or_more_makes_no_wrong_vertex_stationary(x64, origin):
    rng = np.random.default_rng(0)
    rows = np.column_stack([origin + rng.normal(size=8), 100 * rng.normal(size=8), np.ones(8)])
    y = rng.normal(size=8)
    triples = (list(three) for three in itertools.combinations(range(8), 3))
    vertices = (np.linalg.solve(rows[three], y[three]) for three in triples if np.linalg.det(rows[three]))
    _, *others = sorted(vertices, key=lambda w: np.abs(rows @ w - y).sum())
    for vertex in (others[0], others[11]):
        verdict = fl.certify(absolute_errors, vertex, args=(rows, y)).verdict
        assert verdict in (Verdict.NOT_STATIONARY, Verdict.INCONCLUSIVE)


@pytest.mark.slow
def test_the_minimum_of_a_lasso_on_timestamps_has_no_descent(x64):
    rng = np.random.default_rng(4)
    columns = np.column_stack([1.7e9 + 3e7 * rng.random(20), rng.normal(50, 9, 20), rng.normal(size=20)])
    y = (columns[:, 0] - 1.7e9) / 1e7 + 0.2 * columns[:, 1] + rng.normal(size=20)
    penalty = 12

    def loss(w):
        return jnp.sum((columns @ w[:3] + w[3] - y) ** 2) / 2 + penalty * jnp.abs(w[:3]).sum()

    # The first two weights are positive, and the third is 0.
    means, deviations = columns[:, :2].mean(0), columns[:, :2].std(0)
    standardized = (columns[:, :2] - means) / deviations
    weights = np.linalg.solve(standardized.T @ standardized, standardized.T @ y - penalty / deviations) / deviations
    minimum = np.array([*weights, 0, y.mean() - means @ weights])
    assert fl.landscape.relu_local_optimality(loss, minimum).descent is None
    assert fl.landscape.relu_local_optimality(loss, minimum * (1 + 1e-6)).descent is not None
