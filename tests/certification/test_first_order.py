"""The check of the first-order conditions, and that no verdict of a minimum gets around it."""

import ast
import dataclasses
import runpy
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import LinearConstraint

import fallline as fl
from fallline._engine.certificate import examine
from fallline._engine.certificate.kkt.compiled_check import meets_first_order_conditions
from fallline._engine.certificate.kkt.first_order import FirstOrderCheck
from fallline._engine.certificate.measurements import Finding, Shape
from fallline._engine.constrained.interior_point_state import Point
from fallline._engine.problem.linearization import linearize
from fallline._engine.problem.specification import ProblemSpec
from fallline.compat import scipy as fs

GENERATOR = runpy.run_path(str(Path(__file__).with_name("generated_programs.py")))
SOURCE = Path(fl.__file__).parent
ORDERED = {"type": "ineq", "fun": lambda x: x[1] - x[0]}


def lower_point(certificate):
    return np.asarray(certificate.x) + certificate.step * np.asarray(certificate.direction)


def test_the_origin_is_no_minimum_of_a_quadratic_with_ordered_variables():
    def loss(x):
        return (x[0] + 1) ** 2 + (x[1] - 0.1) ** 2

    certificate = fl.certify(loss, np.zeros(2), lower=0, constraints=[ORDERED])
    assert certificate.verdict is fl.Verdict.NOT_STATIONARY
    x = lower_point(certificate)
    assert 0 <= x[0] <= x[1]
    assert loss(x) == pytest.approx(1.01 - certificate.decrease)
    assert certificate.decrease > 1e-3
    assert fl.certify(loss, np.array([0, 0.1]), lower=0, constraints=[ORDERED]).is_minimum


def test_a_budget_that_is_not_used_up_changes_no_verdict(x64):
    def loss(x):
        return (x[0] + 1) ** 2 + (x[1] - 0.01) ** 2

    budget = {"type": "ineq", "fun": lambda x: 1 - x[0] - x[1]}
    assert not fl.certify(loss, np.zeros(2), lower=0).is_minimum
    assert not fl.certify(loss, np.zeros(2), lower=0, constraints=[budget]).is_minimum


def test_only_the_best_asset_is_an_optimum_of_a_linear_program():
    def loss(shares, returns):
        return -jnp.dot(returns, shares)

    invested = [{"type": "eq", "fun": lambda shares: shares.sum() - 1}]
    for returns in np.random.default_rng(0).uniform(0.01, 0.1, (10, 6)):
        second_best, best = np.eye(6)[np.argsort(returns)[-2:]]
        assert not fl.certify(loss, second_best, args=(returns,), lower=0, constraints=invested).is_minimum
        assert fl.certify(loss, best, args=(returns,), lower=0, constraints=invested).is_minimum


@pytest.mark.parametrize(("library", "seeds"), [("NumPy", range(18)), ("JAX", range(9, 15))])
def test_generated_programs_agree_with_highs_and_enumeration(library, seeds):
    counts = Counter()
    for seed in seeds:
        of_program, false_statements = GENERATOR["judge_program"](seed, library, sizes=[3])
        assert not false_statements
        counts += of_program
    assert counts["strict minimum, certified"] >= 0.9 * counts["strict minimum"] > 0
    assert counts["slope, left"] >= 0.9 * counts["slope"] > 0


@pytest.mark.parametrize("unit", [1e-7, 1.0, 1e7])
@pytest.mark.parametrize(
    ("x", "multiplier", "is_minimum"),
    [
        pytest.param([0, 1], 2, True, id="optimum"),
        pytest.param([0, 1], -7, True, id="optimum with a wrong multiplier"),
        pytest.param([1, 0], 1, False, id="wrong sign at a bound"),
        pytest.param([0, 0.9], 2, False, id="no complementarity"),
        pytest.param([0.5, 0.5], 1.5, False, id="not stationary"),
        pytest.param([0, 1.1], 2, False, id="infeasible"),
    ],
)
def test_the_verdict_trusts_neither_the_face_nor_the_multipliers(x, multiplier, is_minimum, unit, monkeypatch):
    """Maximize x + 2y with x + y ≤ 1, while the tests of curvature and of nearby values accept everything."""
    measure = examine._measure

    def accept(*arguments):
        claim = {"on_face": Finding(Shape.RISES, "claimed"), "multipliers": {"constraint 0": -multiplier}}
        measurements, _ = measure(*arguments)
        return dataclasses.replace(measurements, **claim), None

    monkeypatch.setattr(examine, "_measure", accept)
    monkeypatch.setattr(examine, "check_by_values", lambda budget, measurements, finding, *_, **__: finding)
    budget = LinearConstraint(np.ones(2) / unit, ub=1)
    certificate = fl.certify(lambda x: -np.asarray(x) @ [1, 2] / unit, unit * np.array(x), lower=0, constraints=budget)
    assert certificate.is_minimum == is_minimum


@pytest.mark.parametrize("size", [1e4, 1e7, 1e18])
def test_huge_multipliers_that_cancel_hide_no_slope(size):
    twice = LinearConstraint([[1, -1], [-1, 1]], lb=0)
    x = np.zeros(2)
    problem = ProblemSpec(lambda x: 1 + np.asarray(x) @ [1, -1.001], x, constraints=twice).to_host_problem()
    with np.errstate(all="ignore"):
        point = linearize(problem, x, problem.objective.gradient(x), None)
        check = FirstOrderCheck(problem, point, tolerance=1e-6, accepted_decrease=0)
        assert check.measure_residuals(-np.array([size + 1, size])).failure


def test_a_large_constant_makes_no_minimum_of_a_vertex():
    def loss(shares):
        return 1e4 - shares @ np.array([0.05, 0.099, 0.1])

    invested = LinearConstraint(np.ones(3), 1, 1)
    verdicts = [fl.certify(loss, vertex, lower=0, constraints=invested).is_minimum for vertex in np.eye(3)]
    assert verdicts == [False, False, True]


def test_rounding_along_an_optimal_edge_of_value_0_is_no_descent():
    counts, _ = GENERATOR["judge_program"](1094, "NumPy")
    assert (counts["minimum"], counts["minimum, left"]) == (2, 0)


def test_the_rounding_of_large_float32_variables_is_no_violation():
    targets = np.array([1.23456e7, 2.34567e7, 3.45678e7], np.float32)
    total = {"type": "eq", "fun": lambda x: x.sum() - 6e7}
    optimum = np.nextafter(targets - (targets.sum() - 6e7) / 3, np.inf)
    assert fl.certify(lambda x: jnp.sum((x - targets) ** 2), jnp.asarray(optimum), constraints=total).is_minimum


def test_a_far_origin_hides_no_violation_in_float32():
    pressures = np.float32([101_340, 101_325])
    rising = LinearConstraint([-1, 1], lb=0)
    assert not fl.certify(lambda x: jnp.sum((x - pressures) ** 2), pressures, constraints=rising).is_minimum


def test_a_slope_beside_a_constraint_without_a_gradient_is_not_stationary():
    wedge = {"type": "ineq", "fun": lambda x: np.asarray(x) ** 2 @ [-1, 1]}
    lower = np.array([-np.inf, 0])
    certificate = fl.certify(lambda x: np.asarray(x) @ [1, 0.5], np.zeros(2), lower=lower, constraints=wedge)
    assert certificate.verdict is fl.Verdict.NOT_STATIONARY


def test_a_point_in_small_units_is_not_taken_for_the_origin():
    def loss(x):
        return float(np.sum((np.asarray(x) / 1e-5) ** 2)) + 0.3

    assert fl.certify(loss, np.array([1e-5])).verdict is fl.Verdict.NOT_STATIONARY
    assert fl.certify(loss, np.array([0.0])).is_minimum


def test_negative_curvature_between_limits_without_multipliers_is_a_saddle():
    """The direction of least curvature, (0, 1, −1), is infeasible. The value falls along (1, 1, 0)."""

    def loss(point):
        x, y, z = np.asarray(point)
        return 1 + x**2 + y**2 + z**2 - 2.1 * x * y + 20 * y * z

    certificate = fl.certify(loss, np.zeros(3), constraints=LinearConstraint(np.eye(3), lb=0))
    assert certificate.verdict is fl.Verdict.STRICT_SADDLE
    assert lower_point(certificate).min() > -1e-12
    assert loss(lower_point(certificate)) < 1


@pytest.mark.extended
def test_compiled_code_reports_no_success_beyond_a_constraint_in_small_units():
    def solve(unit, target):
        total = {"type": "eq", "fun": lambda x: x.sum() / unit - target}
        solution = fl.minimize(lambda x: x[0] / unit, jnp.full(2, unit / 2), lower=0, upper=unit, constraints=total)
        return solution.success

    units, targets = jnp.meshgrid(jnp.array([1.0, 1e-3, 1e-5, 1e-6]), jnp.array([2.01, 3]))
    assert not jax.vmap(solve)(units.ravel(), targets.ravel()).any()


@pytest.mark.extended
def test_compiled_code_takes_no_violation_in_small_units_for_an_error_at_zero():
    """One sum cannot be 0 and at least 0.1. The run's own test misses that in a few draws, which vary by processor."""

    def solve(units, costs, gap):
        row = jnp.array([1.0, -1, 1]) / units
        constraints = [{"type": "eq", "fun": lambda x: row @ x}, {"type": "ineq", "fun": lambda x: row @ x - gap}]
        return fl.minimize(lambda x: costs @ (x / units), units, lower=0, constraints=constraints, steps=100).success

    random = np.random.default_rng(1)
    units = jnp.asarray(10 ** random.uniform(-6, 0, (1000, 3)), jnp.float32)
    costs = jnp.asarray(random.uniform(0, 3, (1000, 3)), jnp.float32)
    solve_all = jax.jit(jax.vmap(solve, (0, 0, None)))
    assert not solve_all(units, costs, 0.1).any()
    assert not solve_all(units, costs, 0.003).any()
    assert solve_all(units, costs, -0.1).any()


@jax.jit
def passes_compiled_check(x, costs, multipliers):
    """Check a point of the problem to minimize costs·x on the simplex."""
    point = Point(x, costs @ x, costs, violation=x.sum(keepdims=True) - 1, jacobian=jnp.ones((1, 3)))
    state = SimpleNamespace(x=x, point=point, multipliers=multipliers, first_value=point.value, first_barrier=0.0)
    return meets_first_order_conditions(state, x, lower=jnp.zeros(3), upper=jnp.full(3, jnp.inf))


@pytest.mark.parametrize("fault", ["violation", "slope", "gap", "sign"])
@pytest.mark.parametrize(("size", "expected"), [(1e-8, (True, True)), (1e-4, (False, True)), (3e-2, (False, False))])
def test_the_compiled_check_differs_only_between_the_tolerance_and_its_root(fault, size, expected, x64):
    x, costs = np.array(
        {
            "violation": [[0.5, 0.5 + size, 0], [1, 1, 2]],
            "slope": [[0.5, 0.5, 0], [1, 1 + size, 2]],
            "gap": [[0.5, 0.5 - size, size], [1, 1, 2]],
            "sign": [[0.5, 0.5, 0], [1, 1, 1 - size]],
        }[fault]
    )
    multipliers = -np.ones(1)
    total = LinearConstraint(np.ones(3), 1, 1)
    problem = ProblemSpec(lambda x: np.asarray(x) @ costs, x, constraints=total, lower=0).to_host_problem()
    with np.errstate(all="ignore"):
        check = FirstOrderCheck(problem, linearize(problem, x, costs, None), tolerance=1e-6, accepted_decrease=0)
        passes_on_host = not (check.describe_violation() or check.measure_residuals(multipliers).failure)
    assert (passes_on_host, passes_compiled_check(x, costs, multipliers)) == expected


def test_compiled_code_overlooks_no_variable_beside_those_in_other_units():
    hessian = jnp.array([[10.0, -10, -7], [-10, 13, 7], [-7, 7, 10]])

    def solve(units):
        def loss(x):
            errors = x / units - jnp.array([-2, 0, -2])
            return errors @ hessian @ errors / 2 - 14

        solution = fl.minimize(loss, -units)
        return solution.value, solution.success

    values, is_success = jax.vmap(solve)(jnp.array([[1, 1, 1], [1e-5, 1e3, 1e4], [1e4, 1e-2, 1e-6]]))
    np.testing.assert_array_equal(is_success, values < -13.99)
    assert is_success[0]


@pytest.mark.parametrize(
    ("x", "target", "limit", "weight"), [([2, 1], [2, 1], 0, 1e12), ([2, 1], [2, 1], 0, 1), ([0, 0], [0, 0], 1, 1e12)]
)
def test_small_units_hide_no_violation_in_float32(x, target, limit, weight):
    def loss(x, target, weight):
        return weight * (jnp.sum((x - target) ** 2) + 1e-12)

    x, target = 1e-6 * jnp.float32(x), 1e-6 * jnp.float32(target)
    rising = LinearConstraint([-1, 1], lb=1e-6 * limit)
    assert not fl.certify(loss, x, args=(target, jnp.float32(weight)), constraints=rising).is_minimum


def test_the_cancellation_in_a_value_of_0_is_no_descent():
    matrix = np.float32([[10197, -12454, -1013], [-12454, 20909, -1733], [-1013, -1733, 1755]]) + 300 * np.eye(3)
    optimum = np.float32([1, 2, -1])
    slopes = matrix @ optimum

    def loss(x):
        return x @ matrix @ x - 2 * slopes @ x + slopes @ optimum

    assert fl.certify(loss, jnp.asarray(optimum), constraints=LinearConstraint(np.ones(3), ub=5)).is_minimum


# ---- no other code gives the verdict of a minimum


def bowl(x):
    return jnp.sum((x - 1) ** 2) + 1


CERTIFICATES = {
    "factorization": lambda: fl.certify(bowl, np.ones(2)),
    "spectrum": lambda: fl.certify(bowl, jnp.ones(2)),
    "vertex": lambda: fl.certify(bowl, jnp.zeros(2), upper=0),
    "kinks": lambda: fl.certify(lambda x: bowl(x) + 3 * jnp.abs(x).sum(), np.zeros(2)),
    "lower bound": lambda: fl.certify(fl.Objective(bowl, lower_bound=1), np.ones(2)),
    "minimize": lambda: fl.minimize(bowl, np.zeros(2)).certificate,
    "SciPy": lambda: fs.minimize(lambda x: np.sum((x - 1) ** 2) + 1, np.zeros(2)).certificate,
}


@pytest.mark.parametrize("path", CERTIFICATES)
def test_each_path_to_a_minimum_leads_through_the_check(path, monkeypatch):
    assert CERTIFICATES[path]().is_minimum
    monkeypatch.setattr(FirstOrderCheck, "describe_violation", lambda self: "refused")
    assert not CERTIFICATES[path]().is_minimum


def find_users(*names):
    """Return the files that use one of these names or texts, other than to compare with it."""
    users = set()
    for file in SOURCE.rglob("*.py"):
        text = file.read_text("utf-8")
        if not any(name in text for name in names):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        compared = {part for node in nodes if isinstance(node, ast.Compare) for part in ast.walk(node)}
        for node in set(nodes) - compared:
            is_text = isinstance(node, ast.Constant) and " " in str(node.value)
            if (node.value if is_text else getattr(node, "attr", getattr(node, "id", None))) in names:
                users.add(file.name)
    return users


def test_one_function_names_the_verdict():
    certificate_files = {file.name for file in (SOURCE / "_engine" / "certificate").rglob("*.py")}
    assert find_users(*(verdict.name for verdict in fl.Verdict)) & certificate_files == {"verdict.py"}

    minima = (fl.Verdict.LOCAL_MINIMUM, fl.Verdict.MINIMUM_MODULO_SYMMETRY, fl.Verdict.GLOBAL_MINIMUM)
    spellings = [text for minimum in minima for text in (minimum.name, minimum.value)]
    assert find_users(*spellings) == {"verdict.py", "certificate.py"}
    assert find_users("NONDEGENERATE_MINIMUM", "PROVED_LOWEST") == {"verdict.py", "_batch_fits.py", "outcome.py"}


def test_the_measurements_of_a_source_lead_through_the_conditions():
    callers = {"examine.py", "on_kinks.py"}
    assert find_users("measure_by_factorization", "measure_by_products") == callers | {"second_order.py"}
    assert find_users("check_kkt_conditions") == callers
    without_minima = {"module_curvature.py", "large_models.py"}
    assert find_users("issue_certificate") == {"examine.py"} | without_minima
