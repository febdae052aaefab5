"""Conditional gradients with convex models against NumPy, SciPy and closed forms."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linprog, lsq_linear

import fallline as fl
from fallline.constrained import (
    L1,
    Additive,
    Ball,
    BlockFactorization,
    Box,
    Composite,
    Factorization,
    Found,
    Hybrid,
    L1Ball,
    ModelFunction,
    Smooth,
    model_function_cg,
)
from fallline.constrained.sets import make_product_set
from fallline.parts.line_search import armijo

DRAW = np.random.default_rng(0)
ROWS = DRAW.normal(size=(20, 6))
TARGETS = 3 * DRAW.normal(size=20)


def squares(x, rows, targets):
    return jnp.sum((rows @ x - targets) ** 2) / 2


def residuals(x, rows, targets):
    return rows @ x - targets


@pytest.mark.known_answer
def test_a_linear_model_gives_the_iterates_of_frank_and_wolfe(x64):
    problem = Smooth(squares, L1Ball(2.0), (ROWS, TARGETS))
    found = fl.minimize(problem, np.zeros(6), model_function_cg(), steps=30, stop=None)

    def f(x):
        return np.sum((ROWS @ x - TARGETS) ** 2) / 2

    x = np.zeros(6)
    values = []
    gaps = []
    for _ in range(31):
        gradient = ROWS.T @ (ROWS @ x - TARGETS)
        place = np.argmax(np.abs(gradient))
        y = np.zeros(6)
        y[place] = -2 * np.sign(gradient[place])
        values.append(f(x))
        gaps.append(gradient @ (x - y))
        step = 1.0
        while f(x + step * (y - x)) > f(x) - 0.1 * step * gaps[-1]:
            step /= 2
        x = x + step * (y - x)
    np.testing.assert_allclose(found.history["value"], values, rtol=1e-10)
    np.testing.assert_allclose(found.history["gap"], gaps, rtol=1e-8)


def test_steps_without_a_search_never_raise_the_value(x64):
    steepness = np.linalg.norm(ROWS, 2) ** 2
    solver = model_function_cg(smoothness=steepness)
    found = fl.minimize(Smooth(squares, Ball(0.5), (ROWS, TARGETS)), np.zeros(6), solver, steps=200)
    assert int(found.calls.value) == 0
    assert np.all(np.diff(found.history["value"]) <= 1e-12)
    gradient = ROWS.T @ (ROWS @ found.x - TARGETS)  # at the boundary it points inwards
    np.testing.assert_allclose(gradient / np.linalg.norm(gradient), -found.x / 0.5, atol=1e-3)


def test_a_quadratic_makes_it_newton_over_a_box(x64):
    problem = Hybrid(Smooth(squares, Box(-0.2, 0.2), (ROWS, TARGETS)), "hessian")
    found = fl.minimize(problem, np.zeros(6), model_function_cg())
    assert found.status.converged
    assert int(found.steps) <= 2
    np.testing.assert_allclose(found.x, lsq_linear(ROWS, TARGETS, (-0.2, 0.2)).x, atol=1e-6)


def test_the_whole_space_gives_the_proximal_gradient_method(x64):
    problem = Hybrid(Additive(squares, L1(5.0), Box(), (ROWS, TARGETS)), 40.0)
    x = np.full(6, 0.1)
    found = jax.jit(lambda problem, x: problem.model(x))(problem, jnp.asarray(x))
    ahead = x - ROWS.T @ (ROWS @ x - TARGETS) / 40
    expected = np.sign(ahead) * np.maximum(np.abs(ahead) - 5 / 40, 0)
    np.testing.assert_allclose(found.target, expected, atol=0.2)
    change = expected - x
    exact = 5 * np.sum(np.abs(x) - np.abs(expected)) - (ROWS.T @ (ROWS @ x - TARGETS)) @ change - 20 * change @ change
    assert 0.5 * exact <= found.decrease <= exact * (1 + 1e-9) <= found.gap * (1 + 1e-6)


def test_the_gap_bounds_the_exact_minimum_of_a_composite_model(x64):
    problem = Composite(residuals, L1(1.0), Box(-0.5, 0.5), (ROWS, TARGETS))
    found = fl.minimize(problem, np.zeros(6), model_function_cg(), steps=60)
    m = 20
    eye = np.eye(20)
    exact = linprog(  # min Σ t, −t ≤ Ax − b ≤ t
        np.r_[np.zeros(6), np.ones(m)],
        np.block([[ROWS, -eye], [-ROWS, -eye]]),
        np.r_[TARGETS, -TARGETS],
        bounds=[(-0.5, 0.5)] * 6 + [(0, None)] * m,
    ).fun
    assert exact - 1e-9 <= float(found.value) <= exact * 1.001
    assert float(found.value) - exact <= float(found.measures["gap"]) + 1e-9


@pytest.mark.slow
def test_a_factorization_of_a_matrix_in_the_balls(x64):
    left = DRAW.normal(size=(8, 2))
    right = DRAW.normal(size=(2, 7))
    sets = {"left": Ball(3 * np.linalg.norm(left)), "right": Ball(3 * np.linalg.norm(right))}
    start = {"left": DRAW.normal(size=(8, 2)), "right": DRAW.normal(size=(2, 7))}
    found = fl.minimize(Factorization(left @ right, sets), start, model_function_cg(), steps=400)
    assert float(found.value) < 1e-2 * float(found.history["value"][0])
    assert all(np.linalg.norm(found.x[name]) <= sets[name].radius * (1 + 1e-12) for name in sets)


@pytest.mark.extended
def test_a_model_that_is_exact_in_one_factor(x64):
    """Where its set is wide the exact factor is a least squares solution; transposed, all is the same."""
    draw = np.random.default_rng(3)
    matrix = draw.normal(size=(8, 7))
    left = draw.normal(size=(8, 2))
    right = draw.normal(size=(2, 7))
    sets = {"left": Ball(100.0), "right": Ball(5.0)}
    problem = BlockFactorization(matrix, sets)
    found = jax.jit(lambda problem, x: problem.model(x))(problem, {"left": left, "right": right})
    residual = left @ right - matrix
    slope = left.T @ residual
    best = np.linalg.lstsq(right.T, matrix.T)[0].T
    gain = (np.sum(residual**2) - np.sum((best @ right - matrix) ** 2)) / 2
    linear = np.sum(slope * right) + 5 * np.linalg.norm(slope)
    np.testing.assert_allclose(found.target["right"], -5 * slope / np.linalg.norm(slope))
    assert linear + 0.9 * gain <= found.decrease <= linear + gain <= found.gap * (1 + 1e-12)

    run = fl.minimize(problem, {"left": left, "right": right}, model_function_cg(), steps=30, stop=None)
    turned = BlockFactorization(matrix.T, {"left": sets["right"], "right": sets["left"]}, exact="right")
    other = fl.minimize(turned, {"left": right.T, "right": left.T}, model_function_cg(), steps=30, stop=None)
    np.testing.assert_allclose(other.history["value"], run.history["value"], rtol=1e-6)
    assert np.all(np.diff(run.history["value"]) <= 1e-12)
    least = np.sum(np.linalg.svd(matrix, compute_uv=False)[2:] ** 2) / 2
    assert least <= run.value <= 1.05 * least


@pytest.mark.slow
def test_the_l1_ball():
    ball = L1Ball(1.0)
    np.testing.assert_allclose(ball.project(jnp.array([2.0, 1.5, 0.1])), [0.75, 0.25, 0], atol=1e-6)
    np.testing.assert_array_equal(ball.lmo(jnp.array([1.0, -3.0, 3.0])), [0, 1, 0])


@pytest.mark.slow
def test_armijo_skips_what_is_not_finite_and_may_fail():
    found = armijo(lambda t: jnp.where(t > 0.3, jnp.nan, 1 - t), jnp.float32(1), 1.0)
    assert (float(found.step), float(found.value), int(found.num_evaluations)) == (0.25, 0.75, 3)
    failed = armijo(lambda t: 1 + t, jnp.float32(1), 1.0, most=7)
    assert (float(failed.step), float(failed.value), int(failed.num_evaluations)) == (0, 1, 7)


class Outside(ModelFunction):
    """A model oracle whose point and decrease are what it is told."""

    within: Any
    target: Any
    decrease: Any

    def value(self, x):
        return jnp.sum(x**2)

    def model(self, x, memory=None):
        return Found(self.value(x), x + self.target, jnp.asarray(self.decrease), jnp.asarray(1.0))


@pytest.mark.slow
def test_what_it_cannot_take_is_refused():
    start = np.zeros(3, np.float32)
    refused = [
        (lambda: Smooth(jnp.sum, object()), "within: got object without `project`"),
        (lambda: Composite(jnp.sin, Box(0, 1), Ball(1.0)), "convex"),
        (lambda: Hybrid(Smooth(jnp.sum, Ball(1.0)), -1.0), "quadratic"),
        (lambda: Hybrid(BlockFactorization(np.ones((3, 2)), Ball(1.0))), "base: got BlockFactorization"),
        (lambda: BlockFactorization(np.ones((3, 2)), Ball(1.0), exact="both"), "exact: got 'both'"),
        (lambda: fl.minimize(Smooth(jnp.sum, Box(0.0)), start, model_function_cg()), "without a bound"),
        (lambda: fl.minimize(Smooth(jnp.sum, Box(1.0, 2.0)), start, model_function_cg()), "x0: got a point outside"),
        (
            lambda: fl.minimize(Outside(make_product_set(Ball(1.0)), 2.0, 1.0), start, model_function_cg()),
            "left the set",
        ),
        (
            lambda: fl.minimize(Outside(make_product_set(Ball(1.0)), 0.1, -1.0), start, model_function_cg()),
            "worse than x",
        ),
        (lambda: fl.minimize(jnp.sum, start, model_function_cg()), "without the oracle 'model'"),
    ]
    for call, words in refused:
        with pytest.raises(fl.InputError, match=words):
            call()


@pytest.mark.may_diverge
def test_a_start_without_a_value_and_factors_of_another_form_are_named():
    lost = fl.minimize(Smooth(lambda x: jnp.sum(jnp.log(x)), Box(-1, 1)), -np.ones(2) / 2, model_function_cg())
    assert str(lost.status) == "diverged at step 0: the value is not finite there"
    with pytest.raises(fl.InputError, match='x0: got tuple; expected the factors as {"left": L'):
        fl.minimize(Factorization(np.ones((3, 2)), Box(0, 1)), (np.ones((3, 1)), np.ones((1, 2))), model_function_cg())


@pytest.mark.slow
def test_a_poor_start_does_not_loosen_the_tolerance(dtype):
    """|exp(x) − 2| is 0 at log 2. At x = 6 the gap is a millionth of that at the start."""
    problem = Composite(lambda x: jnp.exp(x) - 2, L1(1.0), Box(0, 20))
    run = fl.minimize(problem, np.array([20.0], dtype), model_function_cg())
    assert run.status.converged
    np.testing.assert_allclose(run.x, np.log(2), atol=1e-5)
