"""Under constraints, a problem with a costly Hessian descends by the method of multipliers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import NonlinearConstraint

import fallline as fl
from fallline._engine import plan
from fallline._engine.problem.compiled import Compiled

RANDOM = np.random.default_rng(0)
TABLE = RANDOM.standard_normal((300, 3)) @ RANDOM.standard_normal((3, 20)) + 0.3 * RANDOM.standard_normal((300, 20))
START = {"codes": RANDOM.standard_normal((300, 1)), "atom": RANDOM.standard_normal((1, 20)) / 3}
SINGULAR_VALUES = np.linalg.svd(TABLE, compute_uv=False)
# With an atom of norm 1, the ridge term keeps 1/(1 + 1) of the leading singular value's square.
LEAST_VALUE = np.sum(SINGULAR_VALUES**2) - SINGULAR_VALUES[0] ** 2 / 2


def loss(p):
    return jnp.sum((p["codes"] @ p["atom"] - TABLE) ** 2) + jnp.sum(p["codes"] ** 2)


def squared_norm(p, unit=1.0):
    return unit * jnp.sum(p["atom"] ** 2)


def unit_atom(unit=1.0, lower=1.0):
    unit = np.array(unit)
    return NonlinearConstraint(lambda p: squared_norm(p, unit), unit * lower, unit)


@pytest.mark.parametrize("lower", [1.0, -np.inf], ids=["equation", "inequality"])
def test_a_factorization_with_a_unit_atom_reaches_the_leading_singular_pair(lower):
    solution = fl.minimize(loss, START, constraints=unit_atom(lower=lower))
    assert solution.success and solution.certificate.is_minimum
    assert solution.algorithm == "augmented Lagrangian"
    assert solution.value == pytest.approx(LEAST_VALUE, rel=1e-8)
    assert np.sum(solution.x64["atom"] ** 2) == pytest.approx(1, abs=1e-8)


def test_the_units_of_a_constraint_change_no_step():
    small, large = (fl.minimize(loss, START, constraints=unit_atom(unit), steps=30) for unit in (2.0**-30, 2.0**30))
    np.testing.assert_allclose(small.history["value"], large.history["value"], rtol=1e-9)


def test_the_descent_forms_no_matrix(monkeypatch):
    monkeypatch.setattr(Compiled, "curvature", lambda *_: pytest.fail("A Hessian was formed."))
    monkeypatch.setattr(Compiled, "_detect_colorings", lambda *_: pytest.fail("Sparsity was detected."))
    solution = fl.minimize(loss, START, constraints=unit_atom(), stop=fl.call_budget(40))
    assert solution.status.name == "budget" and solution.calls.hvp == 0


def test_a_stopped_run_returns_a_feasible_point_and_says_so():
    solution = fl.minimize(loss, START, constraints=unit_atom(), steps=8)
    assert not solution.success and "the lowest feasible one" in str(solution.status)
    assert solution.history["infeasibility"][-1] > 1e-3
    assert np.sum(solution.x64["atom"] ** 2) == pytest.approx(1, abs=1e-6)
    assert solution.value == pytest.approx(
        np.sum((solution.x64["codes"] @ solution.x64["atom"] - TABLE) ** 2) + np.sum(solution.x64["codes"] ** 2)
    )


def test_a_stopped_run_without_a_feasible_point_returns_the_least_infeasible():
    solution = fl.minimize(
        loss, START, constraints=unit_atom(), upper={"atom": 0.1}, lower={"atom": -0.1}, stop=fl.call_budget(20)
    )
    assert "least infeasible" in str(solution.status)
    assert solution.measures["infeasibility"] <= solution.history["infeasibility"].min()


@pytest.mark.slow
def test_an_infeasible_problem_ends_as_such():
    solution = fl.minimize(loss, START, constraints=unit_atom(), upper={"atom": 0.1}, lower={"atom": -0.1})
    assert solution.status.name == "infeasible"
    np.testing.assert_allclose(np.abs(solution.x64["atom"]), 0.1, rtol=1e-4)


def test_keep_feasible_still_gets_the_barrier():
    ball = NonlinearConstraint(squared_norm, -np.inf, 100, keep_feasible=True)
    assert fl.minimize(loss, START, constraints=ball, steps=0).status.solver == "InteriorPoint"


def test_a_run_keeps_its_bits_when_it_is_resumed(tmp_path):
    unbroken = fl.minimize(loss, START, constraints=unit_atom(), steps=45)
    for steps in 4, 11, 23, 45:
        resumed = fl.minimize(loss, START, constraints=unit_atom(), steps=steps, checkpoint=tmp_path)
    jax.tree.map(np.testing.assert_array_equal, (resumed.x64, resumed.history), (unbroken.x64, unbroken.history))


@pytest.mark.slow
def test_a_stored_run_of_the_interior_point_method_continues(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(plan.CostJudge, "allows_descent", False)
        stored = fl.minimize(loss, START, constraints=unit_atom(), steps=3, checkpoint=tmp_path)
    resumed = fl.minimize(loss, START, constraints=unit_atom(), checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.history["value"][:3], stored.history["value"][:3])
    assert resumed.success and resumed.value == pytest.approx(LEAST_VALUE, rel=1e-8)


@pytest.mark.slow
def test_the_interior_point_method_takes_over_a_stiff_problem():
    rotation, _ = np.linalg.qr(np.random.default_rng(0).standard_normal((210, 210)))
    matrix = np.logspace(0, -5, 210)[:, None] * rotation
    answer = np.linalg.solve(matrix, np.ones(210))

    def stiff(p):
        return jnp.cosh(matrix @ (p[1] * p[0]) - 1).sum()

    on_plane = lambda p: jnp.append(p[1].ravel() - 1, matrix[0] @ p[0][:, 0] - 1)  # noqa: E731
    solution = fl.minimize(stiff, (np.zeros((210, 1)), np.ones((1, 1))), constraints=on_plane, lower=-1e7)
    assert solution.success and solution.status.algorithm_ids == ("augmented-lagrangian", "filter-line-search")
    np.testing.assert_allclose(matrix @ solution.x64[0][:, 0], matrix @ answer, atol=1e-4)
