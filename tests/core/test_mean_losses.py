"""One loss serves all calls: it returns the loss of each row, or their mean wherever no single row is needed."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.objectives import _row_blocks

SGD = fl.optimizer(optax.sgd, learning_rate=0.05)
INPUTS = np.random.default_rng(0).normal(size=(102, 2)).astype(np.float32)
DATA = INPUTS, INPUTS @ np.float32([1, -2]) + np.sin(np.arange(102, dtype=np.float32))
LIBRARIES = ["jax", pytest.param("torch", marks=pytest.mark.slow)]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """A pass then ends with a partial block, whose padding a mean could not leave out."""
    monkeypatch.setattr(_row_blocks, "_BLOCK_ENTRIES", 1)


def make_model(library):
    """Return a start, the losses of rows, and a function that reads the weights."""
    if library == "jax":
        return jnp.zeros(2), lambda w, batch: (batch[0] @ w - batch[1]) ** 2, np.asarray
    nn = pytest.importorskip("torch.nn")
    layer = nn.Linear(2, 1, bias=False)
    nn.init.zeros_(layer.weight)
    return layer, lambda net, batch: (net(batch[0])[:, 0] - batch[1]) ** 2, lambda net: net.weight.detach().numpy()[0]


PROBLEMS = {
    "sum": lambda loss: fl.FiniteSum(loss, DATA, 8),
    "workers": lambda loss: fl.distributed.Sharded(loss, fl.distributed.shard(DATA, 2), 8),
}


@pytest.mark.extended
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("kind", PROBLEMS)
def test_a_mean_takes_the_steps_of_its_rows_and_has_their_exact_value(kind, library):
    start, losses, read = make_model(library)
    of_rows = fl.minimize(PROBLEMS[kind](losses), start, SGD, steps=20, key=0)
    of_mean = fl.minimize(PROBLEMS[kind](lambda *arguments: losses(*arguments).mean()), start, SGD, steps=20, key=0)
    np.testing.assert_allclose(read(of_mean.x), read(of_rows.x), rtol=1e-5)

    residuals = DATA[0] @ read(of_mean.x) - DATA[1]
    assert of_mean.value == pytest.approx(np.mean(residuals**2), rel=1e-5)
    assert of_mean.gradient_norm == pytest.approx(np.linalg.norm(2 * residuals @ DATA[0] / 102), rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("batch_size", [None, 8])
def test_the_default_solver_takes_a_mean(batch_size, library):
    start, losses, read = make_model(library)
    solution = fl.minimize(fl.FiniteSum(lambda *arguments: losses(*arguments).mean(), DATA, batch_size), start)
    assert solution.success
    np.testing.assert_allclose(read(solution.x), np.linalg.lstsq(*DATA, rcond=None)[0], rtol=1e-4)


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_method_that_needs_single_rows_refuses_a_mean(library):
    start, losses, _ = make_model(library)
    problem = fl.FiniteSum(lambda *arguments: losses(*arguments).mean(), DATA, 8)
    with pytest.raises(fl.InputError, match='each row.*reduction="none"'):
        fl.minimize(problem, start, fl.descent.adadagrad(0.1), steps=2, key=0)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("library", LIBRARIES)
def test_the_levels_of_a_bilevel_problem_may_return_rows(library):
    start, losses, read = make_model(library)

    def solve(reduce):
        def level(x, y, batch):
            return reduce((1 + x**2) * losses(y, batch))

        problem = fl.bilevel.Bilevel(level, level, upper_data=DATA, lower_data=DATA, batch_size=8)
        solver = fl.bilevel.bilevel_penalty(0.01, lower_steps=2, lower_step_size=0.02)
        return fl.minimize(problem, (np.float32(1), start), solver, steps=3, stop=None, key=0)

    of_rows, of_mean = solve(lambda rows: rows), solve(lambda rows: rows.mean())
    assert np.abs(read(of_rows.x[1])).min() > 0.1
    np.testing.assert_allclose(read(of_rows.x[1]), read(of_mean.x[1]), rtol=1e-5)
