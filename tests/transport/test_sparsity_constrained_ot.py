"""Plans with few entries against brute force, an exact assignment, a quadratic program, and the dual in NumPy."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment, nnls

from fallline import InputError
from fallline.transport import expert_router, sparsity_constrained_ot

RNG = np.random.default_rng(0)
X = RNG.normal(size=(12, 2))
Y = RNG.normal(size=(12, 2)) + 0.5
C = np.sum((X[:, None] - Y) ** 2, axis=-1)
A = np.full(12, 1 / 12)


def quadratic_program(cost, gamma, kept):
    """The least ⟨P, C⟩ + γ/2 ‖P‖² with equal sums and entries at `kept` alone, by least squares; inf without a plan."""
    (n, m) = cost.shape
    heavy = 1e4
    rows, columns = np.nonzero(kept)
    size = len(rows)
    sums = np.zeros((n + m, size))
    sums[rows, np.arange(size)] = sums[n + columns, np.arange(size)] = 1
    right = np.concatenate([np.full(n, 1 / n), np.full(m, 1 / m)])
    c = cost[rows, columns] / np.sqrt(gamma)
    entries = nnls(np.vstack([np.sqrt(gamma) * np.eye(size), heavy * sums]), np.concatenate([-c, heavy * right]))[0]
    if np.abs(sums @ entries - right).sum() > 1e-4:
        return np.inf
    return cost[rows, columns] @ entries + gamma / 2 * entries @ entries


@pytest.mark.known_answer
def test_brute_force(x64):
    """The best of all 1,000 choices of three entries in each of three columns."""
    cost = C[:5, :3]
    threes = [np.isin(np.arange(5), three) for three in itertools.combinations(range(5), 3)]
    best = min(quadratic_program(cost, 9.0, np.stack(kept, axis=1)) for kept in itertools.product(threes, repeat=3))
    plan = sparsity_constrained_ot(cost=cost, k=3, gamma=9 / np.ptp(cost))
    assert plan.marginal_error < 1e-6 and np.all(np.sum(np.asarray(plan.dense()) > 0, axis=0) <= 3)
    assert plan.bound <= best + 1e-6
    assert best - 1e-5 <= plan.value <= 1.05 * best


@pytest.mark.extended
@pytest.mark.slow
def test_one_entry_is_an_assignment_and_all_are_quadratic_transport(x64):
    plan = sparsity_constrained_ot(X, Y, 1)
    np.testing.assert_allclose(plan.cost, C[linear_sum_assignment(C)].mean(), rtol=1e-9)
    np.testing.assert_allclose(plan.bound, plan.value, rtol=1e-8)
    plan = sparsity_constrained_ot(X, Y, 12)
    np.testing.assert_allclose(plan.value, quadratic_program(C, float(plan.gamma), np.ones_like(C)), rtol=1e-6)


@pytest.fixture(scope="module")
def sparse():
    with jax.enable_x64(True):
        yield sparsity_constrained_ot(X, Y[:9], 3, sparse="rows")


@pytest.mark.extended
@pytest.mark.slow
def test_the_dual_in_numpy(sparse, x64):
    """a·α − Σ_j max_t, by sorted scores and the threshold that gives the mass; here the lines are rows."""
    alpha = np.asarray(sparse.potentials)
    gamma = float(sparse.gamma)
    conjugate = 0.0
    for costs in C[:, :9]:
        scores = np.sort(alpha - costs)[::-1][:3]
        tau = next(
            tau
            for r in (3, 2, 1)
            if (tau := (scores[:r].sum() - gamma / 12) / r) < scores[r - 1]
        )  # fmt: skip
        t = np.maximum(scores - tau, 0) / gamma
        conjugate += scores @ t - gamma / 2 * t @ t
    np.testing.assert_allclose(sparse.bound, alpha.mean() - conjugate, rtol=1e-9)


@pytest.mark.extended
def test_what_a_plan_does(sparse, x64):
    dense = np.asarray(sparse.dense())
    assert np.all(np.sum(dense > 0, axis=1) <= 3)
    np.testing.assert_allclose(dense.sum(axis=0), 1 / 9, atol=1e-7)
    np.testing.assert_allclose(sparse.sparse().toarray(), dense)
    np.testing.assert_allclose(sparse.cost, np.sum(dense * C[:, :9]))
    np.testing.assert_allclose(sparse.apply(Y[:9]), dense @ Y[:9])
    np.testing.assert_allclose(sparse.T.apply(X), dense.T @ X)
    np.testing.assert_allclose(sparse.move(), 12 * dense @ Y[:9], rtol=1e-6)
    moved = sparse.move(X[:2] + 1e-9, targets=Y[:9, 0])  # by the potentials of the dual
    assert np.all((moved >= Y[:9, 0].min()) & (moved <= Y[:9, 0].max()))


@pytest.mark.parametrize("scale", [1e-5, 1e5])
def test_units(scale, sparse, x64):
    other = sparsity_constrained_ot(
        scale * X, scale * Y[:9], 3, a=np.full(12, 7.0), b=np.full(9, 84 / 9), sparse="rows"
    )
    np.testing.assert_allclose(other.value / scale**2 / 84, sparse.value, rtol=1e-3)
    np.testing.assert_allclose(other.bound / scale**2 / 84, sparse.bound, rtol=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_many_at_once_and_the_derivative_is_the_plan():
    tasks = jnp.asarray(np.stack([C, C.T]), np.float32)

    def value(cost):
        plan = sparsity_constrained_ot(cost=cost, k=12)
        return plan.value, plan.dense()

    slopes, plans = jax.jit(jax.vmap(jax.grad(value, has_aux=True)))(tasks)
    np.testing.assert_allclose(slopes, plans, atol=1e-6)
    np.testing.assert_allclose(plans[0], plans[1].T, atol=1e-4)


@pytest.mark.extended
def test_unbalanced_and_sampled(x64):
    """With a high price for other sums, and with few columns at a time, the value is that of the whole problem."""
    whole = sparsity_constrained_ot(X, Y, 12)
    priced = sparsity_constrained_ot(X, Y, 12, unbalanced=1e4, dual=True, steps=1000)
    np.testing.assert_allclose(priced.value, whole.value, rtol=1e-3)
    sampled = sparsity_constrained_ot(X, Y, 12, batch_size=6, steps=1000)
    assert 0.97 * whole.value < sampled.bound <= whole.value + 1e-9
    np.testing.assert_allclose(sampled.value, whole.value, rtol=1e-3)


def test_the_router_sends_each_token_to_its_best_expert_where_there_is_room():
    best = np.arange(40) % 4
    scores = 5 * np.eye(4)[best] + 0.1 * np.sin(np.arange(160.0)).reshape(40, 4)
    np.testing.assert_array_equal(np.argmax(expert_router(scores).dense(), axis=1), best)


def test_router():
    scores = RNG.normal(size=(40, 4)) + np.arange(4)

    def affinity(s):
        weights = expert_router(s).dense()
        return jnp.vdot(weights, scores), weights

    slopes, weights = jax.jit(jax.grad(affinity, has_aux=True))(jnp.asarray(scores, np.float32))
    np.testing.assert_allclose(weights.sum(axis=1), 1, atol=1e-3)
    assert np.all((weights > 0).sum(axis=0) <= 13)
    assert np.all(np.isfinite(slopes)) and np.any(slopes != 0)
    np.testing.assert_allclose(slopes.sum(axis=0), 0, atol=1e-3)  # an expert's weights have a fixed sum


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"x": X}, "x: got only x"),
        ({"cost": C, "k": 0}, "k: got 0"),
        ({"cost": C, "gamma": 0.0}, "gamma: got 0"),
        ({"cost": C, "sparse": "lines"}, "sparse: got 'lines'"),
        ({"cost": C, "a": A, "b": np.ones(12)}, "b: got a total of 12"),
        ({"cost": C, "a": -A, "unbalanced": 1.0}, "a: got an entry -0.08"),
        ({"cost": C, "dual": True, "batch_size": 2}, "batch_size: got 2"),
    ],
)
def test_bad_input(given, message):
    with pytest.raises(InputError, match=message):
        sparsity_constrained_ot(**given)


@pytest.mark.extended
def test_too_few_entries_for_any_plan():
    with pytest.warns(UserWarning, match="k: 3 lines with at most 3 entries cannot reach all 12 others; .* k = 4"):
        plan = sparsity_constrained_ot(X.astype(np.float32), Y[:3].astype(np.float32), 3)
    assert plan.marginal_error > 0.1 and "is not where it should be" in str(plan)
    assert np.all(np.isfinite(plan.move()))


@pytest.mark.extended
@pytest.mark.slow
def test_empty_bins_get_nothing():
    cost = np.random.default_rng(0).random((8, 8))
    a = np.r_[0, 0, np.full(6, 1 / 6)]
    plan = sparsity_constrained_ot(cost=cost, a=a, b=a[::-1])
    assert plan.success and np.max(plan.x[:2]) < 1e-3 and np.max(plan.x[:, 6:]) < 1e-3
