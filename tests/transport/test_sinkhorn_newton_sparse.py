"""The method against Newton steps for both potentials in NumPy, an exact assignment, and Sinkhorn's algorithm."""

from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from fallline import InputError
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.transport import blocks, costs, sinkhorn_newton_sparse
from fallline.transport.newton import Iterate, search_ascent_step

RNG = np.random.default_rng(0)
X = RNG.normal(size=(40, 2))
Y = RNG.normal(size=(40, 2)) + 0.5
C = np.sum((X[:, None] - Y) ** 2, axis=-1)
A = RNG.uniform(1, 3, 40)
A = A / A.sum()


def test_first_steps_in_numpy(x64):
    """The whole system of the paper, for x and y, with the largest fifth of the entries and exact diagonals."""
    cost = (C - C.min()) / np.ptp(C)
    n = 40
    eta = 50.0
    found = sinkhorn_newton_sparse(cost=cost, a=A, eta=eta, warm_up=5, density=0.2)
    b = np.full(n, 1 / n)
    u = np.zeros(n)
    errors = []
    for _ in range(5):
        v = np.log(b) - np.log(np.exp(u[:, None] - eta * cost).sum(axis=0))
        u = np.log(A) - np.log(np.exp(v - eta * cost).sum(axis=1))
    for _ in range(4):
        u = np.log(A) - np.log(np.exp(v - eta * cost).sum(axis=1))
        plan = np.exp(u[:, None] + v - eta * cost)
        errors.append(np.abs(plan.sum(axis=0) - b).sum())
        kept = np.where(plan >= np.sort(plan.ravel())[-n * n // 5], plan, 0)
        system = np.block([[np.diag(plan.sum(axis=1)), kept], [kept.T, np.diag(plan.sum(axis=0))]])
        v = v + np.linalg.lstsq(system, np.concatenate([np.zeros(n), b - plan.sum(axis=0)]))[0][n:]
    np.testing.assert_allclose(found.errors[:4], errors, rtol=0.02)


@pytest.mark.known_answer
@pytest.mark.slow
def test_nearly_an_assignment(dtype):
    """At η = 1200 the cost is that of the best assignment, and the dual value never falls."""
    plan = sinkhorn_newton_sparse(X.astype(dtype), Y.astype(dtype))
    best = C[linear_sum_assignment(C)].mean()
    exact = dtype == np.float64
    assert plan.marginal_error < (1e-8 if exact else 1e-3)
    np.testing.assert_allclose(plan.cost, best, rtol=0.02)
    assert np.all(np.diff(plan.values) >= -(1e-10 if exact else 1e-2))
    assert str(plan).startswith("plan of 40 x 40: cost 0.")


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("scale", [1e-5, 1e5])
def test_units_and_sides(scale, x64):
    """Other units, another origin, and the two clouds exchanged."""
    plan = sinkhorn_newton_sparse(X, Y[:30], eta=100)
    other = sinkhorn_newton_sparse(scale * (Y[:30] + 3), scale * (X + 3), eta=100)
    np.testing.assert_allclose(other.cost / scale**2, plan.cost, rtol=1e-6)
    np.testing.assert_allclose(other.dense(), plan.dense().T, atol=1e-9)


@pytest.mark.extended
@pytest.mark.parametrize("options", [{"threshold": 1e-3, "growing": True}, {}], ids=["largest", "groups"])
def test_without_a_stored_plan(options, x64, monkeypatch):
    """With the largest entries of each row, and with ten groups of four rows and four columns."""
    monkeypatch.setattr("fallline.transport.groups._MAX_GROUPS", 10)
    monkeypatch.setattr("fallline.transport.cost.MAX_SINGLE_BLOCK_ENTRIES", 1)
    monkeypatch.setitem(blocks._BLOCK_SIZE_BY_BACKEND, "cpu", 15 * 40)
    jax.clear_caches()
    plan = sinkhorn_newton_sparse(X, Y, a=A, eta=100, **options)
    u = plan.u
    v = plan.v
    kernel = 100 * C / np.ptp(C)
    jax.clear_caches()
    dense = np.exp(np.asarray(u)[:, None] + np.asarray(v) - kernel)
    np.testing.assert_allclose(dense.sum(axis=1), A, atol=1e-8)
    np.testing.assert_allclose(dense.sum(axis=0), 1 / 40, atol=1e-8)


@pytest.mark.extended
@pytest.mark.slow
def test_a_step_that_is_too_long_is_cut_where_rounding_hides_the_loss():
    """One row and two equal columns: the best v has equal entries, and from (t, −t) the step leads to (−3t, 3t)."""
    kernel = costs(np.full((1, 2), 1000, np.float32))
    a = jnp.ones(1)
    b = jnp.full(2, 0.5)
    v = jnp.array([0.01, -0.01])
    u, columns = kernel.balanced(v, a, 1000 * a)
    there = search_ascent_step(kernel, a, b, Iterate(u, v, columns, a[0], jnp.int32(0)), -4 * v)
    np.testing.assert_allclose(there.v, 0, atol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
def test_counts_as_weights():
    """The other side has the same total, and whole numbers given as floats are steps too."""
    plan = sinkhorn_newton_sparse(cost=C.astype(np.float32), a=np.arange(1, 41), eta=100, steps=20.0)
    np.testing.assert_allclose(plan.b, 820 / 40, rtol=1e-6)
    assert plan.marginal_error < 1e-4


def test_derivative_at_fixed_eta(x64):
    plan = sinkhorn_newton_sparse(X, Y, eta=20)
    slope = jax.grad(lambda x: sinkhorn_newton_sparse(x, Y, eta=20).value)(jnp.asarray(X))
    expected = 2 * (X / 40 - plan.apply(Y))
    np.testing.assert_allclose(slope, expected, atol=1e-8)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"x": X}, "x: got only x; expected two arrays of points"),
        ({"x": X, "y": Y, "cost": C}, "cost: got float.*expected a function of two points"),
        ({"cost": C.astype(np.float32), "eta": 1e6}, "eta: got 1000000.0; expected at most .* in 32 bits"),
        ({}, "x: got None"),
        ({"cost": C, "density": 2.0}, "density: got 2.0; expected at most 1"),
        ({"cost": C, "density": 0.5, "threshold": 0.5}, "threshold: got 0.5"),
        ({"cost": C, "b": -A}, "b: got an entry"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(InputError, match=message):
        sinkhorn_newton_sparse(**given)


@pytest.mark.extended
@pytest.mark.slow
def test_one_far_point_does_not_blur_the_default_plan(dtype):
    x = np.array([[0.0], [1], [2], [3], [1000]], dtype)
    plan = sinkhorn_newton_sparse(x, x)
    assert plan.success
    np.testing.assert_allclose(plan.move(), x, atol=0.1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("share", [0.02, 0.6])
def test_forbidden_pairs_do_not_blur_the_default_plan(share, dtype):
    cost = np.where((np.random.default_rng(1).random(C.shape) < share) & ~np.eye(40, dtype=bool), 1e6, C)
    plan = sinkhorn_newton_sparse(cost=cost.astype(dtype))
    assert plan.success and plan.quality.beats_baseline
    np.testing.assert_allclose(plan.cost, cost[linear_sum_assignment(cost)].mean(), rtol=0.02)


@pytest.mark.extended
@pytest.mark.slow
def test_mass_that_must_go_far_is_sharp_in_64_bits_and_named_in_32(dtype):
    x, y = (np.concatenate([a[:k], a[k:] + 1e3]).astype(dtype) for a, k in ((X, 20), (Y, 25)))
    if dtype == np.float32:
        with pytest.warns(UserWarning, match="eta: a few extreme costs"):
            assert not sinkhorn_newton_sparse(x, y).success
    else:
        plan = sinkhorn_newton_sparse(x, y)
        assert plan.success and np.median(np.max(plan.x, axis=1)) > 0.5 / 40


@pytest.mark.extended
@pytest.mark.slow
def test_empty_bins_get_nothing(dtype):
    a = np.where(np.arange(40) < 10, 0, 1 / 30)
    b = np.where(np.arange(40) >= 30, 0, 1 / 30)
    plan = sinkhorn_newton_sparse(cost=C.astype(dtype), a=a, b=b)
    assert plan.success and np.max(plan.x[:10]) < 1e-12
    np.testing.assert_allclose(plan.cost, C[10:, :30][linear_sum_assignment(C[10:, :30])].mean(), rtol=0.02)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("floor", [0, 1e-12])
def test_short_texts_in_a_large_vocabulary(x32, floor, tmp_path):
    random = np.random.default_rng(0)
    words = random.normal(size=(1100, 20))
    cost = cdist(words, words, "sqeuclidean").astype(np.float32)
    sources, targets = (random.choice(1100, 10, replace=False) for _ in range(2))
    a, b = (np.bincount(bins, minlength=1100) / 10 + floor for bins in (sources, targets))
    between = cost[np.ix_(sources, targets)]

    plan, resumed = (sinkhorn_newton_sparse(cost=cost, a=a, b=b, checkpoint=tmp_path) for _ in range(2))

    assert plan.status.converged and np.array_equal(plan.u, resumed.u)
    np.testing.assert_allclose(plan.cost, between[linear_sum_assignment(between)].mean(), rtol=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_empty_and_nearly_empty_bins_inside_jit(x32, monkeypatch):
    """In 20 dimensions no points are alike, so that the groups fail."""
    monkeypatch.setattr("fallline.transport.groups._MAX_GROUPS", 10)
    monkeypatch.setattr("fallline.transport.cost.MAX_SINGLE_BLOCK_ENTRIES", 100)
    random = np.random.default_rng(0)
    cost = cdist(*random.normal(size=(2, 101, 20)), "sqeuclidean").astype(np.float32)
    solve = jax.jit(lambda weights: sinkhorn_newton_sparse(cost=cost, a=weights, b=weights))
    exact = cost[linear_sum_assignment(cost[:30, :30])].mean()
    for floor in (0, 1e-5):
        plan = solve(np.where(np.arange(101) < 30, 1 / 30, floor).astype(np.float32))
        assert plan.success
        np.testing.assert_allclose(plan.cost, exact, rtol=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_a_checkpoint_with_all_bins_gives_the_start(x64, tmp_path, monkeypatch):
    x, y = np.random.default_rng(0).random((2, 1100, 2))
    options = {"a": np.arange(1100.0) % 2, "eta": 10, "checkpoint": tmp_path}
    with monkeypatch.context() as patch, mock.patch.dict(REVISIONS, clear=True):
        patch.setattr("fallline.transport._empty_bins._MAX_KEPT_FRACTION", 0)
        stored = sinkhorn_newton_sparse(x, y, **options)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = sinkhorn_newton_sparse(x, y, **options)
    assert restarted.success and restarted.newton_steps == 0
    np.testing.assert_allclose(restarted.cost, stored.cost, rtol=1e-6)


def test_a_large_smooth_plan_needs_no_newton_step(x64):
    x, y = np.random.default_rng(0).random((2, 1100, 2)) * [[[1.0]], [[0.5]]]
    plan = sinkhorn_newton_sparse(x, y, eta=50)
    costs = np.sum((x[:, None] - y) ** 2, axis=2)
    entries = np.exp(np.asarray(plan.u)[:, None] + np.asarray(plan.v) - 50 * costs / np.ptp(costs))
    assert plan.status.converged and plan.newton_steps == 0
    np.testing.assert_allclose([entries.sum(axis=0), entries.sum(axis=1)], 1 / 1100, rtol=1e-6)


@pytest.mark.parametrize("total", [1.0, 100.0, 26440.0])
def test_transport_of_counts_does_not_depend_on_their_total(total, x32):
    random = np.random.default_rng(0)
    x, y = random.normal(size=(60, 3)), random.normal(size=(45, 3)) + 0.5
    a, b = random.integers(1, 900, 60), random.random(45)
    x, y, a, b = (array.astype(np.float32) for array in (x, y, a * total / a.sum(), b * total / b.sum()))
    plan = sinkhorn_newton_sparse(x, y, a=a, b=b)
    assert plan.success and float(plan.cost) / total == pytest.approx(36662.6 / 26440, rel=0.01)  # the exact cost
