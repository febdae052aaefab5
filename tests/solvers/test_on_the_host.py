"""The default solver on the host: precision, derivatives of any kind, bounds, and large problems."""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import optimize, sparse, special
from scipy.sparse.linalg import spsolve

import fallline as fl
from fallline.core.tracing.sparsity_library import import_asdex

pytestmark = pytest.mark.usefixtures("x32")


@pytest.mark.known_answer
def test_float64_needs_no_flag():
    found = fl.minimize(lambda x: jnp.sum(jnp.cosh(x - 1e9 - 0.25)), [1e9])
    assert found.certificate.is_minimum and found.x[0] == found.x64[0] == 1e9 + 0.25

    found = fl.minimize(lambda x: jnp.sum(jnp.cosh(x - 1 - 1e-9)), [2.0])
    assert isinstance(found.x, jax.Array) and found.x.dtype == np.float32 and not jax.config.jax_enable_x64
    assert found.x64[0] == pytest.approx(1 + 1e-9, abs=1e-10)


def test_a_function_with_random_numbers_stays_the_same_function():
    target = jax.random.normal(jax.random.key(0), (2,))
    found = fl.minimize(lambda x: jnp.sum((x - jax.random.normal(jax.random.key(0), (2,))) ** 2), np.zeros(2))
    np.testing.assert_allclose(found.x, target, rtol=1e-6)


@jax.custom_vjp
def exp_backward(x):
    return jnp.exp(x)


exp_backward.defvjp(lambda x: (exp_backward(x),) * 2, lambda y, g: (y * g,))


def exp_forward(x):
    def term(state):
        return state[0] + 1, state[1] * x / state[0], state[2] + state[1] * x / state[0]

    return jax.lax.while_loop(lambda s: s[0] < 40, term, (1, x**0, x**0))[2]


@pytest.mark.parametrize(
    ("exp", "words"),
    [
        (jnp.exp, "automatic differentiation"),
        (exp_backward, "second derivatives by differences"),
        (exp_forward, "forward mode only"),
        (np.exp, "finite differences"),
    ],
)
def test_derivatives_of_any_kind(exp, words):
    found = fl.minimize(lambda x: (exp(x) - x * np.array([2, 3])).sum(), np.ones(2))
    assert found.certificate.is_minimum and words in found.derivatives
    np.testing.assert_allclose(found.x64, np.log([2, 3]), rtol=1e-8)


@pytest.mark.parametrize("constraints", [None, lambda x: x[1] - x[2]])
def test_nothing_is_evaluated_outside_the_bounds(constraints):
    seen = []

    def loss(x):
        seen.append(np.array(x))
        return np.sum((seen[-1] - [-1, 0.5, 3]) ** 2) + seen[-1][0] ** 1.5

    found = fl.minimize(loss, [0.0, 1.0, 1.0], lower=0, upper=2, constraints=constraints)
    assert found.success and np.min(seen) >= 0 and np.max(seen) <= 2
    np.testing.assert_allclose(found.x64, [0, 1.75, 1.75] if constraints else [0, 0.5, 2], atol=1e-7)


@pytest.mark.parametrize(
    "loss",
    [
        lambda x: np.abs(x).sum() + x @ x,
        lambda x: 1 + np.exp(-x).sum(),
        lambda x: np.sum(x) + 0 * np.exp(x[0]),
        lambda x: np.sum(np.asarray(x) ** 3),
        lambda x: jnp.sum((x - 1) ** 2 + 3 * jax.lax.stop_gradient(x)),
    ],
    ids=["kink", "asymptote", "slope", "inflection", "wrong gradient"],
)
@pytest.mark.may_diverge
def test_what_is_no_smooth_minimum_is_not_called_one(loss):
    found = fl.minimize(loss, np.zeros(2), steps=200)
    assert found.certificate is None or not found.certificate.is_minimum


@pytest.mark.parametrize("n", [2, 300])
def test_a_saddle_along_constraints_in_numpy_is_left(n):
    """On the unit sphere, Σ i xᵢ² has a saddle or maximum on each axis but the first."""
    weights = np.arange(1.0, n + 1)
    sphere = optimize.NonlinearConstraint(
        lambda x: np.dot(x, x), 1, 1, lambda x: 2 * x, lambda x, w: 2 * w[0] * np.eye(n)
    )
    problem = fl.Oracles(lambda x: weights @ x**2, lambda x: 2 * weights * x)
    found = fl.minimize(problem, np.eye(n)[1], constraints=sphere)
    assert found.certificate.is_minimum
    np.testing.assert_allclose(np.abs(found.x64), np.eye(n)[0], atol=1e-7)


@pytest.mark.slow
def test_many_columns_in_their_own_units():
    random = np.random.default_rng(0)
    scales = np.logspace(-2, 3, 210)
    a = (random.normal(size=(1500, 210)) + 1) * scales
    y = 1.0 * (random.random(1500) < 0.5)
    found = fl.minimize(lambda w: jnp.sum(jnp.logaddexp(0, a @ w) - y * (a @ w)), np.zeros(210))
    assert found.certificate.is_minimum and found.steps < 20
    np.testing.assert_allclose((special.expit(a @ found.x64) - y) @ a / scales, 0, atol=1e-7)


@pytest.mark.slow
def test_too_many_columns_for_a_matrix(monkeypatch):
    monkeypatch.setattr("fallline._engine.problem.compiled._MAX_FACTORIZED_VARIABLES", 100)
    random = np.random.default_rng(0)
    scales = np.logspace(-2, 3, 300)
    a = random.normal(size=(1500, 300)) * scales
    y = random.normal(size=1500)
    found = fl.minimize(lambda w: jnp.sum(jnp.cosh((a @ w - y) / 2)), np.zeros(300))
    assert found.success and found.steps < 40
    np.testing.assert_allclose(np.sinh((a @ found.x64 - y) / 2) @ a / scales, 0, atol=1e-5)


@pytest.mark.slow
def test_stiff_smoothing_is_the_solution_of_its_sparse_system():
    y = np.sin(np.linspace(0, 6, 6000)) + 0.1 * np.random.default_rng(0).normal(size=6000)
    found = fl.minimize(lambda x: jnp.sum((x - y) ** 2) + 1e7 * jnp.sum(jnp.diff(x, 2) ** 2), np.zeros(6000))
    bends = sparse.diags_array([1.0, -2, 1], offsets=(0, 1, 2), shape=(5998, 6000))
    assert found.certificate.is_minimum and "sparse" in found.derivatives
    np.testing.assert_allclose(
        found.x64, spsolve((sparse.eye_array(6000) + 1e7 * bends.T @ bends).tocsc(), y), atol=1e-6
    )


@pytest.mark.slow
def test_isotonic_regression_with_a_sparse_matrix_of_constraints():
    y = np.linspace(0, 3, 6000) + np.random.default_rng(0).normal(size=6000)
    rises = optimize.LinearConstraint(sparse.diags_array([-1.0, 1], offsets=(0, 1), shape=(5999, 6000)), 0, np.inf)
    found = fl.minimize(lambda x: jnp.sum((x - y) ** 2), np.zeros(6000), constraints=rises)
    assert found.certificate.is_minimum
    np.testing.assert_allclose(found.x64, optimize.isotonic_regression(y).x, atol=1e-6)


def test_a_problem_too_large_for_memory_is_refused_with_the_figure():
    with pytest.raises(fl.InputError, match=r"x0: got 300000 variables with dense derivatives .* takes [\d.]+ TB"):
        fl.minimize(lambda x: jnp.cosh(x.mean()), np.ones(300_000), constraints=lambda x: x[0] - 1)


def test_a_start_beyond_its_bounds_is_moved_to_them():
    def solve(start):
        return fl.minimize(lambda x: jnp.sum(x - 2 * jnp.log(x)), start, lower=0.5, upper=4).x

    for found in (solve([-1.0, 9.0]), jax.jit(solve)(jnp.array([-1.0, 9.0]))):
        np.testing.assert_allclose(found, 2, rtol=1e-4)


def test_a_long_chain_of_nearly_dependent_constraints():
    """The convex curve nearest to a concave one is its line of least squares."""
    t = np.linspace(0, 1, 1500)
    bends = optimize.LinearConstraint(
        sparse.diags_array([1.0, -2, 1], offsets=[0, 1, 2], shape=(1498, 1500)), 0, np.inf
    )
    found = fl.minimize(lambda x, y: jnp.sum((x - y) ** 2), np.zeros(1500), args=(np.sqrt(t),), constraints=bends)
    assert found.certificate.is_minimum and found.steps < 100
    np.testing.assert_allclose(found.x64, np.polyval(np.polyfit(t, np.sqrt(t), 1), t), atol=1e-5)


def test_without_the_library_for_sparsity_matrices_are_dense(monkeypatch, request):
    request.addfinalizer(import_asdex.cache_clear)
    import_asdex.cache_clear()
    monkeypatch.setitem(sys.modules, "asdex", None)
    with pytest.warns(UserWarning, match="sparsity is not used"):
        found = fl.minimize(lambda x: jnp.sum(jnp.cosh(x - 0.25)), np.zeros(213))
    assert found.certificate.is_minimum and found.x64 == pytest.approx(0.25)
