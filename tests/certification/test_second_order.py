"""A minimum needs multipliers and curvature above their errors, and a refutation needs a witness."""

import runpy
from collections import Counter
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint

import fallline as fl
from fallline.compat.scipy import minimize

GENERATOR = runpy.run_path(str(Path(__file__).with_name("constructed_points.py")))
OUTSIDE_UNIT_CIRCLE = {"type": "ineq", "fun": lambda v: np.asarray(v) @ v - 1}


def ellipse(v):
    """On the unit circle this is 1 − 0.2·y²: highest at (1, 0), and lowest at (0, 1)."""
    x, y = np.asarray(v)
    return x**2 + 0.8 * y**2


def test_the_highest_point_of_an_arc_is_no_minimum():
    assert not fl.certify(ellipse, [1.0, 0.0], lower=0, constraints=OUTSIDE_UNIT_CIRCLE).is_minimum


def test_a_run_of_slsqp_is_continued_from_the_highest_point_of_an_arc():
    result = minimize(ellipse, [2, 0], method="SLSQP", bounds=[(0, None)] * 2, constraints=OUTSIDE_UNIT_CIRCLE)
    assert result.fun == pytest.approx(0.8)


def test_the_lowest_point_of_an_arc_has_success():
    result = fl.minimize(ellipse, np.array([0.7, 0.9]), lower=0, constraints=OUTSIDE_UNIT_CIRCLE)
    assert result.value == pytest.approx(0.8)
    assert result.success, result.certificate.reason


def test_a_cubic_fall_from_a_corner_is_no_minimum():
    """x − y³ falls along the whole edge x = 0, from 0 to −1."""
    result = fl.minimize(lambda v: np.asarray(v)[0] - v[1] ** 3, np.zeros(2), lower=0, upper=1)
    assert float(result.value) == pytest.approx(-1)


def test_a_multiplier_of_rounding_size_proves_nothing_in_jax():
    """The same corner, turned. The second multiplier is 0, and comes out as 7e-21."""
    normals = np.array([[0.6, 0.8], [0.8, -0.6]])

    def objective(v):
        return 1.3 * (normals[0] @ v) - (normals[1] @ v) ** 3

    with jax.enable_x64(True):
        assert not fl.certify(objective, jnp.zeros(2), constraints=LinearConstraint(normals, 0, 1)).is_minimum


def test_the_witness_of_a_saddle_follows_a_curved_constraint():
    certificate = fl.certify(ellipse, np.array([1.0, 0]), lower=0, constraints=OUTSIDE_UNIT_CIRCLE)
    assert certificate.verdict is fl.Verdict.STRICT_SADDLE
    witness = np.asarray(fl.escape(certificate))
    assert witness @ witness > 1 - 1e-6
    assert ellipse(witness) < 0.999


@pytest.mark.parametrize("angle", [0, 0.3, 1, 2])
def test_curvatures_that_cancel_on_a_circle_prove_nothing(angle):
    x = np.array([np.cos(angle), np.sin(angle)])

    def objective(v):
        return 0.7 * np.asarray(v) @ v - (v[0] * x[1] - v[1] * x[0]) ** 4

    assert not fl.certify(objective, x, constraints=OUTSIDE_UNIT_CIRCLE | {"type": "eq"}).is_minimum


def test_negative_curvature_outside_of_the_cone_is_harmless():
    assert fl.certify(lambda v: np.asarray(v) @ v + 5 * v[0] * v[1], np.zeros(2), lower=0).is_minimum


@pytest.mark.slow
@pytest.mark.parametrize("n", [250, 600])
def test_a_multiplier_of_rounding_size_among_many_bounds(n):
    def certify(slope, curvature):
        coefficients = np.array([slope, curvature, -1])

        def objective(x):
            return 1 + x[1:].sum() + coefficients @ jnp.stack([x[0], x[0] ** 2, x[0] ** 3])

        return fl.certify(objective, np.zeros(n), lower=0, upper=1)

    assert not certify(1e-18, 0).is_minimum
    assert not certify(1e-18, -1).is_minimum
    assert certify(1e-18, 1).is_minimum
    assert certify(0.1, -1).is_minimum


@pytest.mark.slow
def test_a_minimum_at_a_cusp_keeps_its_success():
    """Problem 13 of Hock and Schittkowski has no multipliers at its minimum (1, 0)."""
    cusp = {"type": "ineq", "fun": lambda x: (1 - x[0]) ** 3 - x[1]}
    solution = fl.minimize(lambda x: (x[0] - 2) ** 2 + x[1] ** 2, np.full(2, -2.0), lower=0, constraints=cusp)
    assert solution.success
    assert solution.value == pytest.approx(1, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "precision", "num_points"),
    [("NumPy", np.float64, 32), ("NumPy", np.float32, 16), ("JAX", np.float64, 8), ("JAX", np.float32, 4)],
)
def test_no_verdict_on_a_constructed_point_is_false(library, precision, num_points):
    counts = Counter()
    for seed in range(num_points):
        of_point, false_statements = GENERATOR["judge_point"](seed, library, precision, n=4)
        assert not false_statements
        counts += of_point
    if precision is np.float64:
        assert counts["clear minimum, certified"] == counts["clear minimum"] > 0


@pytest.mark.slow
def test_a_redundant_constraint_in_float32_leads_to_no_distant_witness():
    counts, _ = GENERATOR["judge_point"](100_959, "JAX", np.float32, n=4)
    assert counts["clear minimum, certified"] == 1


@pytest.mark.parametrize("seed", [200_088, 200_344, 300_124, 300_340])
def test_errors_of_differences_in_float32_decide_nothing(seed):
    """At the first two points rounding errors dominate, and at the others truncation errors."""
    _, false_statements = GENERATOR["judge_point"](seed, "NumPy", np.float32, n=2)
    assert not false_statements


@pytest.mark.slow
@pytest.mark.parametrize("seed", [400_246, 400_256], ids=["rounded eigenvalue", "infeasible witness"])
def test_a_row_of_zeros_in_the_hessian_decides_nothing(seed):
    _, false_statements = GENERATOR["judge_point"](seed, "JAX", np.float32, n=4)
    assert not false_statements


@pytest.mark.slow
def test_a_lower_point_behind_a_rise_is_no_witness():
    _, false_statements = GENERATOR["judge_point"](400_347, "JAX", np.float64, n=4)
    assert not false_statements


@pytest.mark.slow
def test_a_violation_below_rounding_is_no_witness_where_the_multiplier_is_zero():
    _, false_statements = GENERATOR["judge_point"](5518, "JAX", np.float32, n=4)
    assert not false_statements


def test_short_differences_certify_a_corner_in_float32():
    counts, _ = GENERATOR["judge_point"](600_093, "NumPy", np.float32, n=3)
    assert counts["clear minimum, certified"] == 1


# Objectives, and constraints that must be nonnegative. The origin is a strict minimum, but no linearization shows it.
DEGENERATE_MINIMA = {
    "complementarity": (lambda x, y: x**2 + y**2 - 5 * x * y, lambda x, y: [x, y, -x * y]),
    "cusp": (lambda x, y: -x, lambda x, y: [y, -(x**3) - y]),
    "touching discs": (lambda x, y: y, lambda x, y: [1 - (x - 1) ** 2 - y**2, 1 - (x + 1) ** 2 - y**2]),
    "squared equation": (lambda x, y: x + y**2, lambda x, y: [-(x**2)]),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("xp", [np, jnp], ids=["NumPy", "JAX"])
@pytest.mark.parametrize("name", DEGENERATE_MINIMA)
def test_a_point_that_is_feasible_only_within_rounding_is_no_witness(name, xp, dtype):
    objective, constraint = DEGENERATE_MINIMA[name]

    def certify(rotation, origin):
        def coordinates(v):
            return rotation @ (xp.asarray(v, dtype) - origin)

        rows = NonlinearConstraint(lambda v: xp.stack(constraint(*coordinates(v))), 0, np.inf)
        return fl.certify(lambda v: objective(*coordinates(v)), xp.asarray(origin), constraints=rows)

    for rotation in np.array([np.eye(2), [[0.6, 0.8], [-0.8, 0.6]]], dtype):
        for origin in np.array([[0, 0], [1, -2]], dtype):
            certificate = certify(rotation, origin)
            assert certificate.verdict not in GENERATOR["REFUTATIONS"], (rotation, origin, certificate)


def test_a_cusp_on_a_bound_is_not_refuted():
    cusp = NonlinearConstraint(lambda v: (np.asarray(v)[0] - 1) ** 3 - (v[1] - 1), 0, np.inf)

    def objective(v):
        x, _, z = np.asarray(v) - 1
        return 1e-7 * (x + z**2)

    certificate = fl.certify(objective, np.ones(3), lower=np.array([-np.inf, 1, -np.inf]), constraints=cusp)
    assert certificate.verdict not in GENERATOR["REFUTATIONS"]


@pytest.mark.slow
def test_a_saddle_of_many_variables_needs_a_witness_too():
    parabolas = NonlinearConstraint(lambda x: jnp.stack([x[1] + 3 * x[0] ** 2, x[1] - x[0] ** 2]), 0, np.inf)
    certificate = fl.certify(lambda x: x[1] + x[2:] @ x[2:], np.zeros(510), constraints=parabolas)
    assert certificate.verdict not in GENERATOR["REFUTATIONS"]


@pytest.mark.slow
def test_the_lowest_eigenvector_is_a_minimum_on_the_sphere_in_float32():
    random = np.random.default_rng(1)
    matrix = np.cov(random.normal(size=(30, 60)) + random.normal(size=60)).astype(np.float32)
    x = jnp.asarray(np.linalg.eigh(matrix).eigenvectors[:, 0])
    assert fl.certify(lambda x: x @ matrix @ x, x, constraints=lambda x: x @ x - 1).is_minimum


@pytest.mark.slow
def test_a_tiny_slope_beside_a_bound_is_judged_by_values():
    lower = np.array([-1.0, 0])
    beside_inflection = fl.certify(lambda x: 1 + x[0] ** 3 + x[1], np.array([1e-4, 0]), lower=lower)
    assert beside_inflection.decrease == pytest.approx(1)
    assert fl.minimize(lambda x: 1 + x[0] ** 4 + x[1], np.ones(2), lower=lower).success


def test_a_distant_constraint_in_tiny_units_makes_no_vertex_of_a_saddle():
    programs = runpy.run_path(str(Path(__file__).with_name("generated_programs.py")))
    counts, false_statements = programs["judge_program"](100_043, "NumPy")
    assert counts["saddle"] > 0
    assert not false_statements


@pytest.mark.slow
def test_a_concave_kink_in_a_corner_leaves_the_minimum():
    def objective(v):
        return 3 * v[0] + 3 * v[1] - 2 * jnp.abs(v[0] - v[1]) + v[2] ** 2

    assert fl.certify(objective, np.array([0.0, 0, 0]), lower=np.array([0, 0, -np.inf])).is_minimum
