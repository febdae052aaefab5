"""LV-HBA against its algorithm in NumPy, a problem with a known answer, and constraints that cannot be used."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.bilevel import Bilevel, CoupledBilevel, bilevel_penalty, lv_hba
from fallline.bilevel.polyhedra import Affine, HalfSpace
from fallline.parts.prox import Box

NORMAL = np.array([1.0, -0.5, 1.0, 2.0])
UNIT = NORMAL / np.linalg.norm(NORMAL)
SIDE = 0.4 / np.linalg.norm(NORMAL)
X0 = np.array([1.0, 2.0])
Y0 = np.array([1.0, -1.0])
TARGET = np.array([2.0, 1.0])


def upper(x, y):
    return 0.5 * jnp.sum((y - TARGET) ** 2) + 0.5 * jnp.sum(x**2)


def lower(x, y):
    """Flat along (1, −1), so that many y are solutions."""
    return 0.5 * (jnp.sum(y) - x[0] * x[1]) ** 2


def run_by_hand(steps, equation, alpha, eta, beta, g1, g2, c0, p, r, low_y):
    def onto(point):
        off = UNIT @ point - SIDE
        return point - UNIT * (off if equation else max(off, 0))

    def slopes(x, y):
        off = y.sum() - x[0] * x[1]
        return np.array([-off * x[1], -off * x[0]]), np.array([off, off])

    least = -r if equation else 0
    point = onto(np.concatenate([X0, Y0]))
    theta = point[2:]
    lam = 0.0
    z = 0.0
    for k in range(steps):
        x, y = point[:2], point[2:]
        d_theta = slopes(x, theta)[1] + lam * UNIT[2:] + (theta - y) / g1
        d_lam = -(UNIT @ np.concatenate([x, theta]) - SIDE) + (lam - z) / g2
        theta = np.maximum(theta - eta * d_theta, low_y)
        lam = np.clip(lam - eta * d_lam, least, r)
        c = c0 * (k + 1) ** p
        here = slopes(x, y)
        there = slopes(x, theta)
        d_x = x / c + here[0] - there[0] - lam * UNIT[:2]
        d_y = (y - TARGET) / c + here[1] - (y - theta) / g1
        point = onto(point - alpha * np.concatenate([d_x, d_y]))
        z = np.clip(z + beta * (lam - z) / g2, least, r)
    return point, lam


@pytest.mark.known_answer
@pytest.mark.parametrize(("equation", "limit", "low"), [(False, np.inf, -np.inf), (True, 0.05, 0.2)])
@pytest.mark.filterwarnings("ignore:lv_hba")
def test_iterates_are_the_papers(x64, equation, limit, low):
    both = Affine(NORMAL[None], [0.4]) if equation else HalfSpace(NORMAL, 0.4)
    problem = CoupledBilevel(upper, lower, both, y_set=Box(low))
    numbers = {"inner_step_size": 0.2, "multiplier_step_size": 0.3, "proximity": 2.0, "multiplier_proximity": 1.5}
    solver = lv_hba(0.1, **numbers, penalty=2.0, growth=0.2, limit=limit)
    found = fl.minimize(problem, (X0, Y0), solver, steps=40)
    point, multiplier = run_by_hand(40, equation, 0.1, 0.2, 0.3, 2.0, 1.5, 2.0, 0.2, limit, low)
    np.testing.assert_allclose(np.concatenate(found.x), point, rtol=1e-9)
    np.testing.assert_allclose(np.abs(found.state.multipliers), [abs(multiplier)], rtol=1e-9)
    assert float(found.measures["infeasibility"]) < 1e-15


def planar():
    """min (x − 1)² + (y − 2)² where y minimizes (y − 2x)² under y ≤ x: the answer is (1.5, 1.5)."""
    half = HalfSpace((np.array(-1.0), np.array(1.0)), 0.0)
    return CoupledBilevel(lambda x, y: (x - 1) ** 2 + (y - 2) ** 2, lambda x, y: (y - 2 * x) ** 2, half)


@pytest.mark.extended
@pytest.mark.slow
def test_finds_the_known_answer_and_warns_at_the_limit(x64):
    options = {"inner_step_size": 0.2, "proximity": 1.0, "penalty": 1.0, "growth": 0.1}
    start = np.array(-2.0), np.array(-4.0)
    found = fl.minimize(planar(), start, lv_hba(0.1, **options), steps=10_000, every=500)
    np.testing.assert_allclose(found.x, (1.5, 1.5), atol=1e-7)
    assert found.status.converged and float(found.state.multipliers[0]) == pytest.approx(3 * 2**0.5, abs=1e-6)
    with pytest.warns(UserWarning, match="a multiplier has reached `limit`"):
        held = fl.minimize(planar(), start, lv_hba(0.1, **options, limit=1.0), steps=2000, every=500)
        np.asarray(held.x[0])
    assert abs(float(held.x[0]) - 1.5) > 0.1 and int(held.state.at_limit) == 1


def test_a_constraint_may_be_a_function(x64):
    half = HalfSpace(NORMAL, 0.4)
    given = CoupledBilevel(upper, lower, half, constraint=lambda x, y: UNIT @ jnp.concatenate([x, y]) - SIDE)
    runs = [fl.minimize(p, (X0, Y0), lv_hba(0.05), steps=30) for p in (given, CoupledBilevel(upper, lower, half))]
    np.testing.assert_allclose(runs[0].x, runs[1].x, rtol=1e-10)


@pytest.mark.parametrize(
    ("run", "message"),
    [
        (lambda: CoupledBilevel(upper, lower, Box(0.0)), "both: got Box without a constraint; expected a HalfSpace"),
        (lambda: CoupledBilevel(upper, lower, None), "both: got NoneType; expected a set with a projection"),
        (lambda: CoupledBilevel(upper, lower, Box(0.0), constraint=3), "constraint: got 3; expected a function"),
        (lambda: fl.minimize(planar(), (X0, Y0), lv_hba()), "problem: got"),
        (
            lambda: fl.minimize(Bilevel(upper, lower), (X0, Y0), lv_hba()),
            "problem: got Bilevel(upper) without the oracle",
        ),
        (
            lambda: fl.minimize(planar(), (np.ones(()), np.ones(())), bilevel_penalty()),
            "problem: got CoupledBilevel(<lambda>) without",
        ),
        (lambda: lv_hba(growth=0.5), "growth: got 0.5; expected a number above 0 and below 1/2"),
        (lambda: lv_hba(limit=0.0), "limit: got 0.0"),
        (lambda: lv_hba(penalty=-1.0), "penalty: got -1.0"),
    ],
)
def test_bad_input_is_refused(x64, run, message):
    with pytest.raises(fl.InputError) as refusal:
        run()
    assert str(refusal.value).startswith(message)


@pytest.mark.extended
@pytest.mark.slow
def test_the_defaults_succeed_in_other_units_and_only_at_the_answer():
    def plain(a):
        return (a - 2020) / 30

    problem = CoupledBilevel(
        lambda x, y: (plain(x) - 1) ** 2 + (plain(y) - 2) ** 2,
        lambda x, y: (plain(y) - 2 * plain(x)) ** 2,
        HalfSpace([-1.0, 1.0], 0.0),
    )
    start = np.array(2110.0, "f"), np.array(2020.0, "f")
    found, slow = (fl.minimize(problem, start, solver, steps=20_000) for solver in (lv_hba(), lv_hba(0.05)))
    np.testing.assert_allclose(plain(np.array(found.x)), 1.5, atol=0.01)
    assert found.success
    assert abs(plain(slow.x[0]) - 1.5) > 0.2 and not slow.success


@pytest.mark.extended
@pytest.mark.slow
def test_the_default_weights_let_x_arrive_where_the_upper_level_is_flat():
    """The lower level puts y at its bound x, and the upper one is least at 1."""
    problem = CoupledBilevel(lambda x, y: 0.1 * (y - 1) ** 2, lambda x, y: (y - 3) ** 2 / 2, HalfSpace([-1.0, 1.0], 0))
    start = np.zeros(()), np.zeros(())
    default = fl.minimize(problem, start, lv_hba(), steps=4000).x[0]
    papers = fl.minimize(problem, start, lv_hba(penalty=5.0), steps=4000).x[0]
    assert default == pytest.approx(1, abs=0.05)
    assert abs(papers - 1) > 0.3


@pytest.mark.slow
@pytest.mark.parametrize("min_y", [None, pytest.param(0.25, marks=pytest.mark.extended)])
def test_the_result_solves_the_lower_level_and_keeps_the_choice_among_its_solutions(min_y):
    """The lower level hardly resists the upper one in y[1], and leaves y[2] to it."""
    problem = CoupledBilevel(
        lambda x, y: x**2 + jnp.sum((y - 1) ** 2),
        lambda x, y: (y[0] - 1) ** 2 + 1e-3 * y[1] ** 2,
        HalfSpace([-1.0, 1.0, 1.0, 1.0], 10.0),
        y_set=None if min_y is None else Box(min_y),
    )
    fit = fl.minimize(problem, (np.zeros(()), np.full(3, 0.5)), lv_hba(), steps=400)
    assert fit.state.x[1][1] > 0.9
    np.testing.assert_allclose(fit.x[1], [1, min_y or 0, 1], atol=0.01)
    assert fit.value == pytest.approx(float(problem.value(fit.x)), rel=1e-5)


@pytest.mark.slow
@pytest.mark.extended
def test_a_lower_solution_outside_the_set_is_not_returned():
    problem = CoupledBilevel(lambda x, y: x**2, lambda x, y: (y + 1) ** 2, Box(0.0), constraint=lambda x, y: y - x - 9)
    fit = fl.minimize(problem, (np.ones(()), np.ones(())), lv_hba(), steps=100)
    assert fit.x[1] == 0 and "could not be solved" in fit.warnings[0]
