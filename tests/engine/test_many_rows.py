"""A sum over many rows is evaluated in blocks, and its descent begins on samples. The answer is that of all rows."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy import sparse
from scipy.sparse.linalg import spsolve

import fallline as fl
from fallline._engine import settling
from fallline._engine.problem import sparsity
from fallline._engine.problem.compiled import Compiled
from fallline._engine.problem.row_sums import RowSum
from fallline._engine.problem.specification import ProblemSpec, open_host_problem

NUM_ROWS, NUM_GROUPS = 30_000, 120
RANDOM = np.random.default_rng(0)
GROUPS = np.sort(RANDOM.integers(NUM_GROUPS, size=NUM_ROWS))  # sorted, so that the first rows are no sample
TARGETS = np.round(64 * (np.sin(GROUPS) + RANDOM.standard_normal(NUM_ROWS))) / 64  # exact in float32
MEANS = np.bincount(GROUPS, TARGETS) / np.bincount(GROUPS)
START = np.zeros(NUM_GROUPS)


def squares(effects, rows):
    groups, targets = rows
    return (effects[groups] - targets) ** 2


def function_of(problem):
    with open_host_problem(ProblemSpec(problem, START)) as host:
        return host.objective.function


PROBLEMS = {
    "finite sum": lambda: fl.FiniteSum(squares, (GROUPS, TARGETS)),
    "batches": lambda: fl.FiniteSum(squares, (GROUPS, TARGETS), batch_size=700),
    "sharded": lambda: fl.distributed.Sharded(squares, fl.distributed.shard((GROUPS, TARGETS), 4)),
    "residuals": lambda: fl.Residuals(lambda effects, groups: effects[groups], GROUPS, TARGETS),
}


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=() if kind == "finite sum" else pytest.mark.slow) for kind in PROBLEMS]
)
def test_the_effects_of_groups_are_their_means(kind):
    solution = fl.minimize(PROBLEMS[kind](), START)
    assert solution.success and solution.certificate.is_minimum and "growing samples" in solution.algorithm
    np.testing.assert_allclose(solution.x64, MEANS, atol=1e-3)

    scale = NUM_ROWS / 2 if kind == "residuals" else 1
    assert solution.value == pytest.approx(scale * np.mean((solution.x64[GROUPS] - TARGETS) ** 2), rel=1e-12)
    assert np.all(np.diff(solution.history["value"]) <= 1e-12 * scale)


def test_a_run_that_is_stopped_on_a_sample_reports_the_value_of_all_rows():
    solution = fl.minimize(PROBLEMS["finite sum"](), START, steps=1)
    assert solution.value == pytest.approx(np.mean((solution.x64[GROUPS] - TARGETS) ** 2), rel=1e-12)
    assert solution.value < solution.history["value"][0]


def test_a_run_keeps_its_bits_when_it_is_resumed_on_a_sample(tmp_path):
    problem = PROBLEMS["finite sum"]()
    unbroken = fl.minimize(problem, START, steps=6)
    for steps in 2, 3, 6:
        resumed = fl.minimize(problem, START, steps=steps, checkpoint=tmp_path)
    np.testing.assert_array_equal(resumed.x64, unbroken.x64)


@pytest.mark.parametrize(
    "losses",
    [
        lambda effects, rows: squares(effects, rows) + jnp.sum(effects**2) / len(rows[0]),
        lambda effects, rows: squares(effects, rows) / jnp.ones_like(rows[1]).sum(),
        lambda effects, rows: squares(effects, (rows[0], rows[1] - jnp.max(rows[1]))),
        lambda effects, rows: squares(effects, (rows[0], jnp.roll(rows[1], 1))),
        lambda effects, rows: squares(effects, (rows[0], TARGETS)),
    ],
    ids=["length", "count", "maximum", "neighbors", "captured"],
)
def test_a_loss_that_needs_all_rows_gets_them_at_once(losses):
    assert not isinstance(function_of(fl.FiniteSum(losses, (GROUPS, TARGETS))), RowSum)


def test_effects_of_many_users_need_no_sparsity(monkeypatch):
    monkeypatch.setattr(Compiled, "_detect_colorings", lambda *_: pytest.fail("Sparsity was detected."))
    users = np.arange(NUM_ROWS) % 1000
    solution = fl.minimize(lambda effects: jnp.mean(jnp.cosh(effects[users] - TARGETS / 4)), np.zeros(1000))
    expected = np.log(np.bincount(users, np.exp(TARGETS / 4)) / np.bincount(users, np.exp(-TARGETS / 4))) / 2
    assert solution.success
    np.testing.assert_allclose(solution.x64, expected, atol=1e-3)


@pytest.mark.slow
def test_a_stiff_sparse_problem_soon_reaches_newtons_method():
    n = 3000
    targets = np.sin(np.linspace(0, 6, n))
    solution = fl.minimize(lambda x: jnp.sum((x - targets) ** 2) + 1e7 * jnp.sum(jnp.diff(x, 2) ** 2), np.zeros(n))
    differences = sparse.diags_array([1.0, -2.0, 1.0], offsets=[0, 1, 2], shape=(n - 2, n))
    expected = spsolve((sparse.eye_array(n) + 1e7 * differences.T @ differences).tocsc(), targets)
    assert solution.certificate.is_minimum and solution.status.algorithm_ids == ("l-bfgs", "trust-region")
    assert solution.steps < 250
    np.testing.assert_allclose(solution.x64, expected, atol=1e-6)


@pytest.mark.slow
def test_the_detection_of_sparsity_has_a_bound_and_can_be_interrupted(monkeypatch):
    x = np.zeros(300, np.float32)
    assert sparsity.detected(jnp.diff, x).nnz == 2 * 299
    with monkeypatch.context() as patch:
        patch.setattr(sparsity, "MAX_DETECTION_WORK", 1e5)
        assert sparsity.detected(jnp.diff, x) is None

    def interrupt():
        raise KeyboardInterrupt

    monkeypatch.setattr(sparsity, "check_interruption", interrupt)
    with pytest.raises(KeyboardInterrupt):
        sparsity.detected(jnp.diff, x)


@pytest.mark.parametrize("activation", [jnp.tanh, jax.nn.relu])
def test_an_added_constant_changes_no_stop(activation, monkeypatch):
    """The values fall like those of a descent that slows down, and the steps are long."""
    monkeypatch.setattr(settling, "_MAX_WORK_FOR_ALL_DIGITS", 0)
    rows = RANDOM.standard_normal((400, 6))
    start = np.ones((6, 20)), np.ones(20)
    with open_host_problem(ProblemSpec(lambda w: jnp.mean(activation(rows @ w[0]) @ w[1]), start)) as problem:
        values = 1e-3 + np.exp(-np.sqrt(np.arange(3000)) / 3)
        x = np.ones(140)

        def last_step(constant):
            return next(
                (k for k in range(2, 3000) if settling.has_settled(problem, constant + values[:k], 0.9 * x, x)), None
            )

        assert last_step(0) == last_step(100) == last_step(10_000)
        assert (last_step(0) is None) == (activation is jnp.tanh)
