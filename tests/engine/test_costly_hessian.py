"""Where a Hessian costs many gradients, the default solver descends without it, and certifies from few products."""

import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import nnls
from sklearn.datasets import load_breast_cancer

import fallline as fl
from fallline._engine import costly_hessian, plan
from fallline._engine.certificate.by_products.lanczos import bound_least_eigenvalue
from fallline._engine.problem.compiled import Compiled
from fallline._engine.problem.specification import ProblemSpec, open_host_problem
from fallline.core.running import _host_loop, pacing
from fallline.parts.lanczos_in_place import follow_in_place, start_in_place
from fallline.parts.linalg import tridiagonal_eigh

RANDOM = np.random.default_rng(0)
TABLE = RANDOM.random((900, 3)) @ RANDOM.random((3, 30)) + 0.1 * RANDOM.random((900, 30))
ROWS = RANDOM.standard_normal((400, 6))
TARGETS = np.sin(ROWS[:, 0] * ROWS[:, 1])


def low_rank(factors, table):
    return jnp.sum((factors[0] @ factors[1] - table) ** 2) + sum(jnp.sum(factor**2) for factor in factors)


def factorization(rows, dtype=np.float64):
    random = np.random.default_rng(1)
    start = random.random((rows, 2), dtype), random.random((2, 30), dtype)
    return {"problem": low_rank, "x0": start, "args": (TABLE[:rows].astype(dtype),)}


def least_value(rows):
    """The penalty lowers each of the two leading singular values by 1."""
    singular_values = np.linalg.svd(TABLE[:rows], compute_uv=False)
    return np.sum(2 * singular_values[:2] - 1) + np.sum(singular_values[2:] ** 2)


def network(activation):
    random = np.random.default_rng(2)
    start = random.standard_normal((6, 20)) / 3, random.standard_normal(20) / 5
    return {"problem": lambda w: jnp.mean((activation(ROWS @ w[0]) @ w[1] - TARGETS) ** 2), "x0": start}


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(("rows", "algorithm"), [(100, "self-scaling BFGS"), (900, "L-BFGS")])
def test_a_factorization_reaches_the_truncated_svd_with_few_products(rows, algorithm, dtype, monkeypatch):
    monkeypatch.setattr(Compiled, "_detect_colorings", lambda *_: pytest.fail("Sparsity was detected."))
    solution = fl.minimize(**factorization(rows, dtype))
    assert solution.success and solution.certificate.verdict is fl.Verdict.SECOND_ORDER_STATIONARY
    assert solution.value == pytest.approx(least_value(rows), rel=1e-4 if dtype is np.float32 else 1e-10)
    assert solution.algorithm == algorithm and solution.calls.hvp < 600


@pytest.mark.parametrize("rows", [100, 900])
def test_the_saddle_at_zero_is_left(rows):
    call = factorization(rows)
    solution = fl.minimize(**call | {"x0": jax.tree.map(np.zeros_like, call["x0"])})
    assert solution.success and solution.value == pytest.approx(least_value(rows), rel=1e-10)


@pytest.mark.slow
def test_a_saddle_whose_curvature_is_within_the_tolerance_is_left():
    """The factors of raw data lack their tenth component. Relative to ‖H‖, its curvature is about −1e-5."""
    table = load_breast_cancer().data.astype(np.float32)
    left, singular_values, right = np.linalg.svd(table, full_matrices=False)
    roots = np.append(singular_values[:9] ** 0.5, np.float32(0))
    start = left[:, :10] * roots * 4, roots[:, None] * right[:10] / 4
    solution = fl.minimize(lambda p: jnp.mean((p[0] @ p[1] - table) ** 2), start)
    assert solution.value == pytest.approx(np.sum(singular_values[10:] ** 2) / table.size, rel=0.05)


def test_nonnegative_factors_solve_their_own_nonnegative_least_squares():
    table = np.maximum(TABLE - 0.8, 0)
    solution = fl.minimize(**factorization(900) | {"args": (table,)}, lower=0)
    left, right = solution.x64
    assert solution.success and np.count_nonzero(left == 0) > 50
    np.testing.assert_allclose(
        left, [nnls(np.vstack([right.T, np.eye(2)]), [*row, 0, 0])[0] for row in table], atol=1e-5
    )


def test_a_costly_fit_has_the_standard_errors_of_its_jacobian():
    table = TABLE[:120]

    def residuals(p):
        return (jnp.outer(p[:120], jnp.append(1.0, p[120:])) - table).ravel()

    solution = fl.minimize(fl.Residuals(residuals), np.ones(149))
    left, right = solution.x64[:120], np.append(1, solution.x64[120:])
    jacobian = np.hstack([np.kron(np.eye(120), right[:, None]), np.kron(left[:, None], np.eye(30))[:, 1:]])
    variance = np.sum(np.linalg.svd(table, compute_uv=False)[1:] ** 2) / (table.size - 149)
    assert solution.certificate.is_minimum and "BFGS" in solution.algorithm
    expected = np.sqrt(variance * np.diag(np.linalg.inv(jacobian.T @ jacobian)))
    np.testing.assert_allclose(solution.uncertainty.standard_errors, expected, rtol=1e-6)


@pytest.mark.parametrize(
    ("function", "n", "is_costly"),
    [
        (lambda x: jnp.logaddexp(0, TABLE @ x).sum(), 30, False),
        (lambda x: jnp.sum((TABLE.T @ x - 1) ** 2) + jnp.sum(jnp.diff(x) ** 4), 900, True),
        (lambda x: jnp.sum((TABLE.T @ x - 1) ** 2) + jnp.abs(x).sum(), 900, False),
        (lambda x: jnp.cosh(jnp.diff(x)).sum(), 900, True),
        (lambda x: jnp.abs(jnp.diff(x)).sum(), 900, False),
        (lambda x: jnp.linalg.slogdet(jnp.eye(400) + (ROWS * x) @ ROWS.T)[1], 6, True),
    ],
    ids=["regression", "wide", "lasso", "chain", "total variation", "kernel"],
)
def test_the_plan_follows_the_work_of_the_program(function, n, is_costly):
    with open_host_problem(ProblemSpec(function, np.ones(n))) as problem:
        assert problem.route.descends_first == is_costly


def test_newton_takes_over_an_ill_conditioned_problem(monkeypatch):
    monkeypatch.setattr(plan, "_MAX_DENSE_INVERSE_SIZE", 0)
    monkeypatch.setattr(plan, "_MAX_CHEAP_HESSIAN_COST", 1)
    rotation, _ = np.linalg.qr(np.random.default_rng(0).standard_normal((400, 400)))
    matrix = np.logspace(0, -5, 400)[:, None] * rotation
    solution = fl.minimize(lambda x: jnp.cosh(matrix @ x - 1).sum(), np.zeros(400))
    assert solution.success and solution.status.algorithm_ids == ("l-bfgs", "trust-region")
    np.testing.assert_allclose(matrix @ solution.x64, 1, rtol=1e-6)


@pytest.mark.parametrize("is_dense", [True, False])
def test_a_run_keeps_its_bits_when_it_is_resumed_in_each_phase(is_dense, tmp_path, monkeypatch):
    monkeypatch.setattr(costly_hessian, "keeps_dense_inverse", lambda _: is_dense)
    monkeypatch.setattr(costly_hessian, "is_progress_poor", lambda monitor: monitor.step == 12)
    call = network(jnp.tanh) | {"record": ("value", "calls.hvp")}
    unbroken = fl.minimize(**call, steps=40)
    newton_steps = 1 + np.flatnonzero(np.diff(unbroken.history["calls.hvp"]))
    assert newton_steps.min() == 13 and newton_steps.max() <= 28

    for steps in 5, 12, 13, 17, 20, 21, 33, 40:
        resumed = fl.minimize(**call, steps=steps, checkpoint=tmp_path)
    jax.tree.map(np.testing.assert_array_equal, (resumed.x64, resumed.history), (unbroken.x64, unbroken.history))
    assert resumed.algorithm == unbroken.algorithm


def test_a_costly_gradient_defers_the_dense_matrix_also_when_resumed(tmp_path, monkeypatch):
    monkeypatch.setattr(costly_hessian, "_MIN_DEFERRED_WORK", 0)
    monkeypatch.setattr(costly_hessian, "_DEFERRED_PAIRS", 8)
    call = factorization(100) | {"certify": False}
    unbroken = fl.minimize(**call)
    assert unbroken.value == pytest.approx(least_value(100), rel=1e-10)

    assert fl.minimize(**call, steps=5, checkpoint=tmp_path).algorithm == "L-BFGS"
    for steps in 8, 9, 12, 10_000:
        resumed = fl.minimize(**call, steps=steps, checkpoint=tmp_path)
    jax.tree.map(np.testing.assert_array_equal, resumed.x64, unbroken.x64)
    assert resumed.algorithm == unbroken.algorithm == "L-BFGS, then self-scaling BFGS"


def test_an_estimate_that_never_has_all_its_pairs_is_not_called_bfgs(monkeypatch):
    monkeypatch.setattr(costly_hessian, "_MIN_DEFERRED_WORK", 0)
    monkeypatch.setattr(costly_hessian, "_DEFERRED_PAIRS", 8)
    monkeypatch.setattr(costly_hessian.DeferredDenseInverse, "update", lambda *pair, **options: None)
    solution = fl.minimize(**factorization(100), certify=False, steps=12)
    assert (solution.steps, solution.algorithm) == (12, "L-BFGS")


@pytest.mark.slow
def test_a_relu_network_ends_by_itself_at_its_lowest_point(monkeypatch):
    monkeypatch.setattr(costly_hessian, "_MIN_FINISHING_WORK", 0)
    solution = fl.minimize(**network(jax.nn.relu))
    assert solution.steps < 10_000 and solution.calls.hvp < 10_000
    assert solution.value == pytest.approx(solution.history["value"].min(), rel=1e-6)
    assert solution.value < 0.5 * TARGETS.var()


@pytest.mark.parametrize("by", ["callback", "seconds"])
@pytest.mark.parametrize("place", ["certificate", "hessian"])
def test_a_request_to_stop_is_obeyed_between_two_products(place, by, monkeypatch):
    monkeypatch.setattr(_host_loop, "_LONG_STEP_SECONDS", -np.inf)
    monkeypatch.setattr(pacing, "CHUNK_SECONDS", 0)
    if place == "hessian":
        monkeypatch.setattr(costly_hessian, "is_progress_poor", lambda monitor: True)

    # Each product seems to take an hour.
    products = []
    multiply, clock = Compiled._curvature_products, time.perf_counter
    monkeypatch.setattr(Compiled, "_curvature_products", lambda *args: products.append(1) or multiply(*args))
    monkeypatch.setattr(Compiled, "suits_forward_products", False)
    monkeypatch.setattr(time, "perf_counter", lambda: clock() + 3600 * len(products))
    options = {"seconds": 9000} if by == "seconds" else {"callback": lambda _: len(products) >= 3}

    solution = fl.minimize(**factorization(900), **options)
    assert len(products) == 3 and solution.certificate is None
    assert solution.status.name == ("budget" if by == "seconds" else "interrupted")
    assert solution.value == pytest.approx(float(low_rank(solution.x64, TABLE)), rel=1e-5)


def test_the_bound_of_lanczos_fails_no_more_often_than_it_says_over_all_steps():
    eigenvalues = np.concatenate([[-0.02], np.linspace(0, 1, 196), [30, 100, 1000]])
    random = np.random.default_rng(0)
    highest_bounds = []
    for _ in range(200):
        run = start_in_place(random.standard_normal(200), 40)
        bounds = []
        while run.steps < 40:
            run = follow_in_place(run, eigenvalues * run.current)
            if run.steps % 10 == 0:
                bounds.append(bound_least_eigenvalue(run, tridiagonal_eigh(run)[0], 200, 0.2))
        highest_bounds.append(max(bounds))
    assert 0.02 < np.mean(np.array(highest_bounds) > -0.02) <= 0.2
    assert np.median(highest_bounds) > -0.03
