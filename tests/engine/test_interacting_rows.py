"""Shuffled blocks of rows may speed up a descent, but the rows in their own order decide its answer."""

import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import statsmodels.api as sm

import fallline as fl

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def seeded():
    torch.manual_seed(0)


def single(*arrays):
    return tuple(np.asarray(array, np.float32) for array in arrays)


def test_a_choice_model_in_pytorch_keeps_its_choice_sets():
    """Four successive rows are one person's alternatives. Shuffled blocks give a "local minimum" of another loss."""
    random = np.random.default_rng(0)
    x, weights = random.normal(size=(16000, 3)), np.array([1.0, -2.0, 0.5])
    chosen = np.eye(4)[(x @ weights + random.gumbel(size=16000)).reshape(-1, 4).argmax(1)].ravel()
    rows = torch.tensor(x), torch.tensor(chosen)

    def losses(w, rows):
        return -rows[1] * torch.log_softmax((rows[0] @ w).reshape(-1, 4), 1).ravel()

    found = fl.minimize(fl.FiniteSum(losses, rows), torch.zeros(3, dtype=torch.float64))
    assert found.x.numpy() == pytest.approx(weights, abs=0.1)
    assert float(found.value) == pytest.approx(float(losses(found.x, rows).mean()), rel=1e-5)


def test_neighboring_rows_that_form_a_choice_stay_together_in_pytorch():
    """Without a batch size, a loss whose rows interact is promised all rows at once. Here four rows are one choice."""
    offers = torch.randn(10_000, 3)
    utilities = (offers @ torch.tensor([2.0, -1.0, 0.5]) - torch.empty(10_000).exponential_().log()).view(-1, 4)
    is_chosen = nn.functional.one_hot(utilities.argmax(1)).flatten().float()

    def losses(model, batch):
        return -batch[1] * model(batch[0]).view(-1, 4).log_softmax(1).flatten()

    solution = fl.minimize(fl.FiniteSum(losses, (offers, is_chosen)), nn.Linear(3, 1, bias=False))

    assert solution.success
    assert solution.x.weight[0].tolist() == pytest.approx([2.0, -1.0, 0.5], abs=0.15)
    assert solution.value == pytest.approx(losses(solution.x, (offers, is_chosen)).mean().item(), rel=1e-4)


def test_a_lagged_effect_is_found_in_many_rows():
    """The previous row carries over with the factor 0.7. Near a start of zeros, float32 hides that rows interact."""
    random = np.random.default_rng(0)
    x = random.normal(size=(20000, 120))
    effect = x @ random.normal(0, 0.3, 120)
    y = effect + 0.7 * np.roll(effect, 1) + random.normal(size=20000)

    def losses(w, rows):
        effect = rows[0] @ w[1:]
        return (effect + w[0] * jnp.roll(effect, 1) - rows[1]) ** 2

    found = fl.minimize(fl.FiniteSum(losses, single(x, y)), jnp.zeros(121))
    assert float(found.x[0]) == pytest.approx(0.7, abs=0.02)


def test_the_reported_value_belongs_to_all_rows_with_group_means():
    """Pupils are affected by the mean of their class, which a column identifies. The noise has the variance 1."""
    random = np.random.default_rng(0)
    x, classes = random.normal(size=(20000, 120)), np.arange(20000) // 10
    own = x @ random.normal(0, 0.3, 120)
    y = own + 2 * own.reshape(-1, 10).mean(1)[classes] + random.normal(size=20000)
    rows = (*single(x, y), classes)

    def losses(w, rows):
        x, y, classes = rows
        own = x @ w[1:]
        return (own + w[0] * jax.ops.segment_sum(own, classes, 2000)[classes] / 10 - y) ** 2

    found = fl.minimize(fl.FiniteSum(losses, rows), jnp.zeros(121))
    assert float(found.value) == pytest.approx(float(losses(found.x, rows).mean()), rel=1e-4)


def lagged_rows(size):
    x, noise = np.random.default_rng(0).normal(size=(2, size))
    return x, 2 * x + 1.4 * np.roll(x, 1) + 0.1 * noise


def late_lag_losses(xp):
    """The previous row matters only once the weight has passed 1, so no test near the start shows it."""
    return lambda w, rows: (w[0] * rows[0] + (w[0] - 1).clip(min=0) ** 3 * w[1] * xp.roll(rows[0], 1) - rows[1]) ** 2


@pytest.mark.parametrize("starts", [None, pytest.param(2, marks=pytest.mark.extended)])
def test_rows_that_interact_only_at_the_end_are_joined_and_resume(starts, tmp_path):
    problem = fl.FiniteSum(late_lag_losses(torch), tuple(map(torch.tensor, single(*lagged_rows(300)))), batch_size=100)
    first, resumed = (fl.minimize(problem, torch.zeros(2), starts=starts, checkpoint=tmp_path) for _ in range(2))
    assert first.success and first.x.tolist() == pytest.approx([2, 1.4], abs=0.1)
    assert any("all rows at once" in warning for warning in first.warnings)
    assert torch.equal(first.x, resumed.x)


@pytest.mark.extended
def test_a_batch_size_in_jax_does_not_change_the_answer():
    problem = fl.FiniteSum(late_lag_losses(jnp), lagged_rows(300_000), batch_size=64)
    solution = fl.minimize(problem, np.zeros(2))
    assert np.asarray(solution.x) == pytest.approx([2, 1.4], abs=0.01)
    assert any("all rows at once" in warning for warning in solution.warnings)


SHARDED_FIT = """
import jax, jax.numpy as jnp, numpy as np, fallline as fl
x, noise = np.random.default_rng(0).normal(size=(2, 300_000))
sharding = jax.NamedSharding(jax.sharding.Mesh(jax.devices(), "rows"), jax.P("rows"))
rows = jax.device_put((x, 2 * x + 1.4 * np.roll(x, 1) + noise), sharding)
start = jax.device_put(jnp.zeros(2), sharding.update(spec=jax.P()))
for second_column in lambda x: jnp.roll(x, 1), jnp.square:
    losses = lambda w, rows: (w[0] * rows[0] + w[1] * second_column(rows[0]) - rows[1]) ** 2
    solution = fl.minimize(fl.FiniteSum(losses, rows, batch_size=64), start)
    print(*solution.x, int(solution.success), len(solution.warnings))
"""


@pytest.mark.extended
def test_sharded_rows_are_joined_only_if_they_interact(child_environment):
    environment = child_environment | {"JAX_NUM_CPU_DEVICES": "2"}
    done = subprocess.run([sys.executable, "-c", SHARDED_FIT], env=environment, capture_output=True, text=True)
    assert done.returncode == 0 and "truncated" not in done.stderr, done.stderr
    np.testing.assert_allclose(np.loadtxt(done.stdout.splitlines()), [[2, 1.4, 1, 1], [2, 0, 1, 0]], atol=0.01)


def normalized_regression():
    x = torch.randn(90, 2)
    rows = x, x[:, 0] + torch.randn(90)

    def losses(module, rows):
        return (module(rows[0])[:, 0] - rows[1]) ** 2

    module = nn.Sequential(nn.BatchNorm1d(2, affine=False), nn.Linear(2, 1))
    return fl.FiniteSum(losses, torch.utils.data.TensorDataset(*rows), batch_size=30), module, rows


def test_batch_normalization_gets_all_rows_of_a_dataset():
    problem, module, rows = normalized_regression()
    solution = fl.minimize(problem, module)
    least = sm.OLS(rows[1].numpy(), sm.add_constant(rows[0].numpy())).fit().ssr / 90
    assert solution.success and solution.value == pytest.approx(least, rel=1e-5)
    assert any("batch normalization" in warning for warning in solution.warnings)
    assert fl.certify(problem, solution.x).value == pytest.approx(least, rel=1e-5)


def test_interacting_rows_that_do_not_fit_have_no_success(monkeypatch):
    monkeypatch.setattr("fallline._engine.problem.interacting_rows.device_memory_bytes", lambda: 1000)
    problem, module, _ = normalized_regression()
    solution = fl.minimize(problem, module)
    assert not solution.success and not solution.certificate.is_minimum
    assert "do not fit into memory" in solution.status.cause


def test_independent_rows_of_an_exact_fit_stay_in_their_batches():
    sizes = []

    def losses(w, rows):
        sizes.append(len(rows[0]))
        return (rows[0] @ w - rows[1]).square()

    x = torch.randn(100, 7)
    solution = fl.minimize(fl.FiniteSum(losses, (x, x.sum(1)), batch_size=33), torch.zeros(7))
    assert solution.success and not solution.warnings and max(sizes) <= 33
