"""`minimize` with constraints, against closed forms, known answers and SciPy."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy.optimize import LinearConstraint, NonlinearConstraint, minimize, rosen

import fallline as fl
from fallline._engine.implicit_function import solution_of


def squares(x, a):
    return jnp.sum((x - a) ** 2)


@pytest.mark.known_answer
@pytest.mark.slow
def test_bounds_equations_and_inequalities_together(x64):
    found = fl.minimize(  # problem 71 of Hock and Schittkowski
        lambda x: x[0] * x[3] * (x[0] + x[1] + x[2]) + x[2],
        [1.0, 5.0, 5.0, 1.0],
        lower=1,
        upper=5,
        constraints=[NonlinearConstraint(jnp.prod, 25, np.inf), lambda x: jnp.sum(x**2) - 40],
    )
    assert found.status.converged and found.certificate.is_minimum
    np.testing.assert_allclose(found.x, [1, 4.74299964, 3.82114998, 1.37940829], atol=1e-7)
    assert set(found.certificate.multipliers) == {"x[0]", "constraint 0", "constraint 1"}
    assert "active: x[0] (multiplier 1.1)" in str(found)


@pytest.mark.extended
@pytest.mark.slow
def test_projections_on_the_simplex(x64):
    """One call for many points, as SciPy's SLSQP finds them one at a time."""
    points = np.random.default_rng(0).standard_normal((5, 4))
    found = jax.vmap(lambda a: _on_the_simplex(a).x)(jnp.asarray(points))
    for a, x in zip(points, found, strict=True):
        start = np.full(4, 0.25)
        bounds = [(0, None)] * 4
        sums = LinearConstraint(np.ones(4), 1, 1)
        other = minimize(lambda x, a=a: np.sum((x - a) ** 2), start, bounds=bounds, constraints=sums, tol=1e-12)
        np.testing.assert_allclose(x, other.x, atol=1e-6)


def _on_the_simplex(a):
    sums_to_one = LinearConstraint(np.ones(4), 1, 1)
    return fl.minimize(squares, jnp.full(4, 0.25), args=(a,), lower=0, constraints=sums_to_one)


@pytest.mark.slow
def test_derivatives_follow_the_solution(x64):
    """x = a + (a₀a₁ − a₀ − a₁)/2, so that x₀ = (a₀ − a₁ + a₀a₁)/2."""

    def first(a):
        found = fl.minimize(squares, np.zeros(2), args=(a,), constraints=lambda x, a: x[0] + x[1] - a[0] * a[1])
        return found.x[0]

    np.testing.assert_allclose(jax.grad(first)(jnp.array([1.0, 3.0])), [2, 0], atol=1e-9)


@pytest.mark.slow
def test_derivatives_follow_without_constraints_too(x64):
    """The minimum of (x − a²)² is a², and where the bound holds, it does not move."""
    slope = jax.grad(lambda a, low: fl.minimize(squares, np.ones(1), args=(a**2,), lower=low).x[0])
    np.testing.assert_allclose([slope(3.0, 0.0), slope(0.5, 1.0)], [6, 0], atol=1e-9)


def test_second_derivatives_follow_too():
    """The root of z² = a has the second derivative −1/32 at 4."""
    bend = jax.hessian(lambda a: solution_of(lambda z, a: z**2 - a, jnp.array([2.0]), a, jnp.bool_(False))[0])
    np.testing.assert_allclose(jax.jit(bend)(4.0), -1 / 32, rtol=1e-6)


def test_a_derivative_at_a_bound_that_is_only_just_met_warns(x64, monkeypatch):
    """The second share of (1, 2 + t, 3, 0) is max(t, 0) / 2. A point of the simplex presses on none of its bounds."""
    said = []
    monkeypatch.setattr("fallline._engine.implicit_function.warn_user", said.append)
    slope = jax.jit(jax.grad(lambda a: _on_the_simplex(a).x[1]))
    np.testing.assert_allclose([slope(np.array([1, 2 + t, 3, 0]))[1] for t in (-1e-3, 1e-3)], [0, 0.5], atol=1e-9)
    for count, a in enumerate(([1.0, 2, 3, 0], [0.5, 0, 0.25, 0.25]), 1):
        jax.block_until_ready(slope(np.array(a)))
        jax.effects_barrier()
        assert len(said) == count and "only just active" in said[-1]


def test_a_feasible_end_is_better_than_lower_ones_that_are_not(x64, monkeypatch):
    """x³ − 3x = 3 has one root, at 2.1038. Runs from the left end at the hump at −1."""
    monkeypatch.setattr(sys.modules["fallline._engine.multistart.solve"], "MAX_MINIMA", 2)
    starts = np.array([[-1.5, 1], [-1.1, 0], [3, 1]])
    found = fl.minimize(
        lambda x: x[0] + x[1] ** 2, [-1.8, 2], constraints=lambda x: x[0] ** 3 - 3 * x[0] - 3, lower=-2, starts=starts
    )
    assert found.status.converged
    np.testing.assert_allclose(found.x, [2.1038034, 0], atol=1e-6)


def test_a_batch_keeps_nothing_as_long_as_the_step_limit(x64):
    found = jax.eval_shape(jax.vmap(_on_the_simplex), np.zeros((3, 4)))
    assert sum(leaf.size for leaf in jax.tree.leaves(found)) < 1000


@pytest.mark.slow
def test_a_saddle_along_the_constraint_is_left(x64):
    """On the unit circle x₀² + 2x₁² has its maxima at (0, ±1)."""
    found = fl.minimize(lambda x: x[0] ** 2 + 2 * x[1] ** 2, [0.0, 1.0], constraints=lambda x: x @ x - 1)
    assert found.certificate.is_minimum
    np.testing.assert_allclose(np.abs(found.x), [1, 0], atol=1e-7)
    saddle = fl.certify(lambda x: x[0] ** 2 + 2 * x[1] ** 2, [0.0, 1.0], constraints=lambda x: x @ x - 1)
    assert saddle.verdict is fl.Verdict.STRICT_SADDLE
    np.testing.assert_allclose(saddle.rayleigh, -2, atol=1e-6)  # 2 − 4, by the Lagrangian


def _on_the_circle(start, unit=1.0, **options):
    """On the unit circle x₀² + 2x₁² has its minima at (±1, 0), and its maxima at (0, ±1)."""
    objective, circle = lambda x, unit: unit * (x[0] ** 2 + 2 * x[1] ** 2), lambda x, _: x @ x - 1
    return fl.minimize(objective, start, args=(np.float64(unit),), constraints=circle, **options)


def test_the_units_of_the_objective_do_not_matter(x64):
    for unit in (1e-6, 1, 1e6):
        found = _on_the_circle([2.0, 0.5], unit)
        assert found.certificate.is_minimum
        np.testing.assert_allclose(found.x, [1, 0], atol=1e-7)


@pytest.mark.extended
@pytest.mark.slow
def test_members_of_a_batch_that_newtons_method_fails_on_reach_a_minimum_too(x64):
    """The second start is a maximum, the third leads to one, and at the last the equation has no slope."""
    found = jax.vmap(_on_the_circle)(np.array([[2.0, 0.5], [0, 1], [0, 3], [1e-9, 0]]))
    assert found.status.converged.all()
    np.testing.assert_allclose(np.abs(found.x), np.tile([1, 0], (4, 1)), atol=1e-7)


def test_few_steps_are_not_spent_on_beginning_again(x64):
    assert _on_the_circle([0.0, 3e3], steps=30).certificate.is_minimum


def test_a_budget_ends_the_first_step_beyond_it_also_after_a_checkpoint(x64, tmp_path):
    budget = fl.call_budget(90)
    whole = _on_the_circle([0.0, 3], stop=budget)
    assert whole.status.ending is fl.Ending.BUDGET
    assert _on_the_circle([0.0, 3], stop=budget, steps=whole.steps - 1).status.ending is fl.Ending.STEP_LIMIT
    for steps in (3, 100):
        resumed = _on_the_circle([0.0, 3], stop=budget, steps=steps, checkpoint=tmp_path / "resumed")
    np.testing.assert_array_equal(resumed.x, whole.x)


@pytest.mark.extended
@pytest.mark.slow
def test_without_a_certificate_only_minima_have_converged_in_32_bits():
    """All minima are at (±1, ±1, ±1), or, for a constant, on the sphere through these."""
    far = [1e3, 2e3, 3e3]
    objectives, equations, starts = zip(
        # Two long Newton steps land on the saddle (1, 1, 0).
        (lambda x: x[2] ** 2 * (0.5 - x[1]) + x[2] ** 4 / 4, lambda x: [x[0] - 1, x[1] - x[0] ** 2], [0, 0, 0]),
        (lambda x: jnp.sum((x - 1) ** 4 + (x - 1) ** 2), lambda x: [x[0] - x[1], x[1] - x[2]], far),
        (jnp.sum, lambda x: [x @ x - 3, x[1] - x[2]], far),
        (lambda x: 0 * x[0], lambda x: [x @ x - 3, x[1] - x[2]], [9, 12, 10]),
        (lambda x: x @ x, lambda x: [jnp.sum(x) - 1, jnp.sum(x) - 2], [1, 2, 3]),
        strict=True,
    )
    f, c = (lambda x, i, cases=cases: jax.lax.switch(i, cases, x) for cases in (objectives, equations))
    solve = jax.jit(lambda i, start: fl.minimize(f, start, args=(i,), constraints=c))
    found = [solve(i, np.array(start, np.float32)) for i, start in enumerate(starts)]
    assert [run.status.name for run in found] == ["converged"] * 4 + ["infeasible"]
    np.testing.assert_allclose(np.abs([run.x for run in found[:3]]), 1, atol=3e-3)
    np.testing.assert_allclose(found[3].x @ found[3].x, 3, atol=3e-3)


@pytest.mark.slow
def test_constraints_that_contradict_or_repeat(x64):
    def rows(last):
        return lambda x: [x[0] + x[1] - 1, 2 * x[0] + 2 * x[1] - last]

    no = fl.minimize(lambda x: x @ x, np.ones(2), constraints=rows(3))
    assert no.status.ending is fl.Ending.INFEASIBLE
    assert "the constraints 0 and 1 contradict each other" in str(no.status)
    yes = fl.minimize(lambda x: x @ x, np.ones(2), constraints=rows(2))
    assert yes.status.converged and "the constraints 0 and 1 repeat each other" in str(yes)
    np.testing.assert_allclose(yes.x, [0.5, 0.5], atol=1e-9)


def test_the_first_call_in_32_bits():
    found = fl.minimize(lambda x: jnp.sum((x - 2) ** 2), np.zeros(3), lower=0, constraints=lambda x: jnp.sum(x) - 1)
    assert found.status.converged
    np.testing.assert_allclose(found.x, np.full(3, 1 / 3), atol=1e-5)


def test_a_bound_that_is_only_just_met_in_32_bits():
    """The projection of (1, 2, 3) on the simplex is (0, 0, 1), where the second bound has no force."""
    a = np.array([1.0, 2.0, 3.0], np.float32)
    found = fl.minimize(squares, np.full(3, 1 / 3), args=(a,), lower=0, constraints=lambda x, a: jnp.sum(x) - 1)
    assert found.status.converged
    assert set(found.certificate.multipliers) == {"x[0]", "constraint 0"}
    np.testing.assert_allclose(found.x, [0, 0, 1], atol=2e-3)  # values in 32 bits do not tell more


@pytest.mark.slow
def test_units_of_points_and_inequalities_do_not_matter_in_32_bits():
    """On a circle of radius r, x₀ + 2x₁ is lowest at −r (1, 2) / √5; so it is within it, from its middle."""
    lowest = -np.array([1, 2]) / 5**0.5
    unit = 1e6
    for start, limits, size in (
        ([unit, 0], (lambda x: x @ x, unit**2, unit**2), unit),
        ([0, 0], (lambda x: unit * x @ x, -np.inf, unit), 1),
    ):
        start = np.array(start, np.float32)
        found = fl.minimize(lambda x: x[0] + 2 * x[1], start, constraints=NonlinearConstraint(*limits))
        assert found.status.converged
        np.testing.assert_allclose(found.x / size, lowest, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("nothing", [(), []])
def test_an_empty_sequence_means_no_constraints(nothing):
    found = fl.minimize(lambda x: jnp.sum((x - 1) ** 2), np.zeros(2), constraints=nothing)
    assert found.status.converged and found.certificate.infeasibility is None


def test_what_the_objective_returns_beside_its_value():
    found = fl.minimize(lambda x: (x @ x, 2 * x), np.ones(2), has_aux=True, constraints=lambda x: x[0] - 0.5)
    np.testing.assert_allclose(found.aux, [1, 0], atol=1e-5)


@pytest.mark.parametrize(
    ("constraints", "message"),
    [
        (3.0, "constraints: got float"),
        (lambda x: x[0] > 1, "returning true or false; .* NonlinearConstraint"),
        (NonlinearConstraint(lambda x: x, 2, 1), "constraints: got the limits 2 and 1"),
        (LinearConstraint(np.ones((1, 3)), 0, 0), "2 columns"),
        ({"type": "equal", "fun": abs}, "'eq' or 'ineq'"),
        (lambda x: x @ np.ones(3), "which fails at x0"),
        ([lambda x: x[0], NonlinearConstraint(lambda x: x, [0, 0, 0], 1)], r"constraints\[1\]: got limits"),
    ],
)
def test_unusable_constraints_are_named(constraints, message):
    with pytest.raises(fl.InputError, match=message):
        fl.minimize(lambda x: x @ x, np.ones(2), constraints=constraints)


def test_a_solver_that_would_ignore_constraints_is_refused():
    with pytest.raises(fl.InputError, match="solver: got adam; expected None with constraints"):
        fl.minimize(lambda x: x @ x, np.ones(2), fl.optimizer(optax.adam, learning_rate=0.1), constraints=lambda x: x)


def test_a_start_at_the_minimum_without_constraints():
    matrix = np.arange(6.0).reshape(3, 2)
    found = fl.minimize(lambda x: rosen(np.asarray(x)), np.ones(2), constraints=lambda x: matrix @ np.asarray(x) - 1)
    assert found.success
    np.testing.assert_allclose(found.x64, [-1, 1], atol=1e-8)
