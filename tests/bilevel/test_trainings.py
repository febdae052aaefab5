"""Lower levels that are trained on minibatches, and levels in PyTorch."""

import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline import bilevel
from fallline.bilevel.polyhedra import HalfSpace

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional
pytestmark = pytest.mark.slow

X = torch.randn(161, 4, generator=torch.Generator().manual_seed(0))
LABELS = (X[:, 0] > 0).long()
SOURCES = torch.arange(len(X)) % 2


def learn_weights(solver, steps, sensitivity=1.0, **options):
    """Source 1 has flipped labels. The last block of a pass over the lower data has one row."""

    def upper(logits, model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    def lower(logits, model, batch):
        weights = 2 * (sensitivity * logits).softmax(0)
        return (weights[batch[2]] * F.cross_entropy(model(batch[0]), batch[1], reduction="none")).mean()

    torch.manual_seed(0)
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 10), nn.Tanh(), nn.Dropout(0.1), nn.Linear(10, 2))
    spoiled = X[64:], (LABELS ^ SOURCES)[64:], SOURCES[64:]
    problem = bilevel.Bilevel(upper, lower, upper_data=(X[:64], LABELS[:64]), lower_data=spoiled, batch_size=32)
    return fl.minimize(problem, ([0.0, 0.0], model), solver, steps=steps, key=0, **options)


@pytest.mark.extended
@pytest.mark.parametrize(("solver", "steps"), [(bilevel.bo_rep(), 50), (bilevel.bilevel_penalty(), 8)])
def test_the_defaults_find_the_spoiled_source(solver, steps):
    solution = learn_weights(solver, steps)
    logits, model = solution.x
    assert solution.success and logits.softmax(0)[0] > 0.8
    assert (model.eval()(X).argmax(1) == LABELS).float().mean() > 0.85


@pytest.mark.extended
@pytest.mark.parametrize(("sensitivity", "cause"), [(0.0, "x has not moved"), (1e-4, "not measurably below")])
def test_a_loss_that_falls_without_the_help_of_x_is_no_success(sensitivity, cause):
    solution = learn_weights(bilevel.bilevel_penalty(), 3, sensitivity)
    assert solution.quality.beats_baseline and not solution.success
    assert cause in solution.warnings[0]


def test_a_flat_minibatch_does_not_lengthen_the_steps_of_bo_rep():
    def lower(x, y, curvatures):
        return curvatures.mean() * jnp.sum((y - x) ** 2)

    curvatures = np.float32([1, 1e-4] * 4)
    problem = bilevel.Bilevel(lambda x, y: jnp.mean((y - 1) ** 2), lower, lower_data=curvatures, batch_size=1)
    solution = fl.minimize(problem, (np.zeros(1), np.zeros(65)), bilevel.bo_rep(), steps=35, key=0, stop=None)
    np.testing.assert_allclose(solution.x[1], 1, atol=0.25)


@pytest.mark.extended
def test_a_run_with_fixed_steps_continues_with_them(tmp_path):
    def run(solver, steps, **options):
        lower = lambda x, y, rows: jnp.mean((y - x * rows[:, :1]) ** 2)  # noqa: E731
        problem = bilevel.Bilevel(lambda x, y: jnp.mean((y - 1) ** 2), lower, lower_data=X.numpy() + 1, batch_size=8)
        return fl.minimize(problem, (np.zeros(1), np.zeros(65)), solver, steps=steps, key=0, stop=None, **options).x[0]

    run(bilevel.bilevel_penalty(0.02), 2, checkpoint=tmp_path)
    assert run(bilevel.bilevel_penalty(), 4, checkpoint=tmp_path) == run(bilevel.bilevel_penalty(0.02), 4)
    assert run(bilevel.bilevel_penalty(), 1) == pytest.approx(0.5)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["plain", "blocks", "coupled"])
def test_tensors_take_the_steps_of_jax(kind):
    def solve(library):
        def upper(x, y):
            return library.square(y - 2).sum() + library.square(x).sum()

        def lower(x, y, rows=0.0):
            return library.cosh(y - x - rows).mean()

        y = library.zeros(1)
        if kind == "blocks":
            problem = bilevel.BilevelBlocks(upper, lower, lower_data=X[:3], batch_size=2)
            solver = bilevel.multi_block_bilevel()
            y = library.zeros((3, 1))
        elif kind == "coupled":
            problem = bilevel.CoupledBilevel(upper, lower, HalfSpace(np.ones(2), 1.0))
            solver = bilevel.lv_hba()
        else:
            problem = bilevel.Bilevel(upper, lower)
            solver = bilevel.bo_rep()
        return fl.minimize(problem, (library.zeros(1), y), solver, steps=8, key=0).x

    for tensor, array in zip(solve(torch), solve(jnp), strict=True):
        assert tensor.any()
        np.testing.assert_allclose(tensor.numpy(), array, atol=1e-4)


@pytest.mark.parametrize("batch_size", [32, pytest.param(None, marks=pytest.mark.extended)])
def test_the_penalty_method_returns_a_model_of_the_lower_rows(batch_size):
    """The lower rows have no label 2, so no weights can teach it."""
    torch.manual_seed(0)
    labels = torch.arange(300) % 3
    x = 3 * F.one_hot(labels) + 0.3 * torch.randn(300, 3)

    def upper(logits, model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    def lower(logits, model, batch):
        return (logits.sigmoid()[batch[1]] * F.cross_entropy(model(batch[0]), batch[1], reduction="none")).mean()

    lower_rows = x[labels < 2], labels[labels < 2]
    problem = bilevel.Bilevel(upper, lower, upper_data=(x, labels), lower_data=lower_rows, batch_size=batch_size)
    fit = fl.minimize(problem, (torch.zeros(2), nn.Linear(3, 3)), bilevel.bilevel_penalty(), steps=15, key=0, stop=None)
    assert fit.value > np.log(2) / 3
    assert fit.value == pytest.approx(upper(*fit.x, (x, labels)).item(), rel=1e-4)
