"""`FiniteSum` with a loss in PyTorch, against the same problem in JAX."""

import random

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.solvers._module_problems import bridge_for_solvers

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow

X = torch.randn(21, 3, generator=torch.Generator().manual_seed(0))
Y = X.sum(1).tanh()
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)


class Pairs(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Y[index], "a text"


def network(*first_layers):
    torch.manual_seed(0)
    return nn.Sequential(*first_layers, nn.Linear(3, 1), nn.Tanh())


def losses(module, batch):
    return (module(batch[0])[:, 0] - batch[1]) ** 2


def jax_losses(x, batch):
    return (jnp.tanh(batch[0] @ x["0.weight"][0] + x["0.bias"]) - batch[1]) ** 2


def train(module, solver=SGD, loss=losses, data=(X, Y), steps=6, **options):
    return fl.minimize(fl.FiniteSum(loss, data, 4), module, solver, steps=steps, key=0, **options)


@pytest.mark.parametrize("outer", [jax.jacfwd, jax.jacrev])
@pytest.mark.parametrize("inner", [jax.jacfwd, jax.jacrev])
def test_all_modes_of_differentiation_compose(outer, inner):
    bridged = bridge_for_solvers(fl.FiniteSum(losses, (X[:2], Y[:2])), network())

    def differentiate(loss, data):
        return jax.jit(outer(inner(lambda w: jnp.sin(loss(bridged.x0 | {"0.weight": w}, data)))))(X[:1].numpy() / 4)

    expected = differentiate(jax_losses, (X[:2].numpy(), Y[:2].numpy()))
    np.testing.assert_allclose(differentiate(bridged.problem.loss, bridged.problem.data), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("solver", "data"),
    [
        (SGD, Pairs()),
        (fl.descent.adadagrad(0.1, batch_size=4), torch.utils.data.TensorDataset(X, Y)),
        (
            fl.descent.adadagrad(0.1, batch_size=4, test=fl.descent.InnerProductTest(0.5, 5.0)),
            list(zip(X, Y, strict=True)),
        ),
    ],
)
def test_a_module_takes_the_steps_of_jax(solver, data):
    module = network()
    solution = train(module, solver, data=data)
    expected = train(dict(module.state_dict()), solver, jax_losses)
    assert isinstance(expected.x["0.weight"], jax.Array)
    np.testing.assert_allclose(solution.x[0].weight.detach(), expected.x["0.weight"], atol=1e-5)
    np.testing.assert_allclose(solution.history["value"], expected.history["value"], rtol=1e-4)


def test_tensors_keep_64_bits_with_any_solver():
    rows = X.double() / 3
    problem = fl.FiniteSum(lambda x, rows: torch.square(x - rows).sum(1), rows)
    for solver in None, fl.optimizer(optax.sgd, learning_rate=0.5):
        solution = fl.minimize(problem, torch.zeros(3).double(), solver)
        assert solution.success
        torch.testing.assert_close(solution.x, rows.mean(0), atol=1e-12, rtol=0)


def test_dropout_follows_the_sample_in_one_pass_and_is_off_in_records():
    passes = []
    module = network(nn.Dropout())
    module.register_forward_hook(lambda *_: passes.append(1))
    state = torch.get_rng_state()
    bridged = bridge_for_solvers(fl.FiniteSum(losses, (X[[0] * 8], Y[[0] * 8]), 8), module)
    minibatch = jax.jit(lambda seed: bridged.problem.minibatch(bridged.x0, jax.random.key(seed)))
    passes.clear()
    first, second, again = (jax.block_until_ready(minibatch(seed))[0] for seed in (0, 1, 0))
    assert first == again != second and len(passes) == 3
    assert bridged.problem.value(bridged.x0) == pytest.approx(losses(module.eval(), (X, Y))[0].item(), rel=1e-5)
    assert torch.equal(state, torch.get_rng_state())


def test_the_copy_has_running_statistics_and_its_own_frozen_parameters():
    module = network(nn.BatchNorm1d(3).requires_grad_(False))
    solution = train(module, data=(X[:20] + 50, Y[:20]))
    torch.testing.assert_close(solution.x[0].running_mean, X[:20].mean(0) + 50)
    assert set(solution.state.x) == {"1.weight", "1.bias"} and solution.x.training
    solution.x[0].weight.zero_()
    assert module[0].weight.all() and not module[0].running_mean.any()


def test_a_run_resumes_with_its_bits_and_only_with_its_data(tmp_path):
    def run(factor=1.0, **options):
        captured = torch.tensor(factor)
        return train(network(nn.Dropout()), loss=lambda module, batch: captured * losses(module, batch), **options)

    run(steps=3, checkpoint=tmp_path)
    assert torch.equal(run(checkpoint=tmp_path).x[1].weight, run().x[1].weight)
    for change in {"data": (X, -Y)}, {"factor": 2.0}:
        with pytest.raises(fl.InputError, match="its problem is different"):
            run(checkpoint=tmp_path, **change)


def test_small_gradients_survive_float16():
    def scaled(module, batch):
        return 1e-9 * losses(module, batch)

    solver = fl.optimizer(optax.sgd, learning_rate=1e8)
    mixed = train(network(), solver, torch.autocast("cpu", torch.float16)(scaled), stop=None)
    torch.testing.assert_close(mixed.x[0].weight, train(network()).x[0].weight, atol=5e-3, rtol=0)


def single_row_gradients(loss, data, module):
    bridged = bridge_for_solvers(fl.FiniteSum(loss, data), module)
    problem = bridged.problem
    return jax.jit(lambda: problem.per_example_gradients(bridged.x0, problem.sample(jax.random.key(0))))()["0.bias"]


def test_the_key_decides_the_augmentation_of_each_row():
    class Noisy(Pairs):
        def __getitem__(self, index):
            return X[0] + random.gauss(0, 0.3), Y[0]

    first, second = (np.asarray(single_row_gradients(losses, Noisy(), network())) for _ in range(2))
    assert np.array_equal(first, second) and len(np.unique(first)) == len(X)


def test_sequences_of_different_lengths_train_one_at_a_time():
    sequences = [(x.repeat(1 + i % 3, 1), y) for i, (x, y) in enumerate(zip(X, Y, strict=True))]
    problem = fl.FiniteSum(lambda module, batch: losses(module, (batch[0].mean(1), batch[1])), sequences, batch_size=1)
    assert fl.minimize(problem, network(), SGD, steps=100, key=0).value < 0.02


REFUSALS = {
    'reduction="none"': lambda: train(network(), fl.descent.adadagrad(), lambda *a: losses(*a).mean()),
    "does not depend": lambda: train(network(), loss=lambda _, batch: losses(network(), batch)),
    "cannot be multiplied": lambda: train(network(), data=(X[:, :2], Y)),
    "complex": lambda: train(torch.ones(3) * 1j, loss=lambda x, batch: torch.abs(x * batch[0]).sum(1)),
    "NaN": lambda: train(network(), data=(X.log(), Y)),
    "buffer 0.weight_u changes": lambda: train(network(nn.utils.spectral_norm(nn.Linear(3, 3)))),
    "batch normalization": lambda: train(network(nn.BatchNorm1d(3)), fl.descent.adadagrad()),
    "loader.dataset": lambda: train(network(), data=torch.utils.data.DataLoader(Pairs())),
    "a point in PyTorch": lambda: train(np.zeros(3), data=Pairs()),
}


@pytest.mark.parametrize("cause", REFUSALS)
def test_errors_name_their_cause(cause):
    with pytest.raises(fl.InputError, match=cause):
        REFUSALS[cause]()
