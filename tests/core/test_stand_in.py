"""A PyTorch module and its functions inside JAX, against PyTorch's own derivatives."""

import pickle

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

import fallline as fl
from fallline.core.models.entry import from_jax, to_jax
from fallline.core.models.stand_in import Bridged
from fallline.core.models.torch_problem import TorchProblem
from fallline.solvers._module_problems import bridge_for_solvers

torch = pytest.importorskip("torch")
nn = torch.nn
pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(6, 4, 4)).astype(np.float32)


class LastOutput(nn.Module):
    def __init__(self, cell):
        super().__init__()
        self.cell = cell

    def forward(self, x):
        return self.cell(x)[0][:, -1]


MODULES = {
    "convolutions": lambda: nn.Sequential(nn.ConvTranspose1d(4, 4, 2), nn.GroupNorm(2, 4), nn.Tanh()),
    "attention": lambda: nn.TransformerEncoderLayer(4, 2, 4, dropout=0, activation="gelu", batch_first=True),
    "recurrence": lambda: LastOutput(nn.GRU(4, 3, batch_first=True)),
}


def losses(module, x):
    return (module(x) - 1).flatten(1).square().mean(1)


def flatten(module, arrays):
    return np.concatenate([np.ravel(arrays[name]) for name, _ in module.named_parameters()])


@pytest.mark.parametrize("name", MODULES)
def test_each_example_gets_the_gradient_and_the_hessian_product_of_autograd(name):
    torch.manual_seed(0)
    module = MODULES[name]()
    model = to_jax(module)

    def example_loss(model, x):
        return jnp.mean((model(x) - 1) ** 2)

    def derivatives(x):
        return jax.jvp(lambda model: jax.grad(example_loss)(model, x), (model,), (model,))

    gradients, products = jax.jit(jax.vmap(derivatives))(X)
    parameters = list(module.parameters())
    with nn.attention.sdpa_kernel(nn.attention.SDPBackend.MATH):
        gradient = torch.autograd.grad(losses(module, torch.tensor(X[-1:])).sum(), parameters, create_graph=True)
    product = torch.autograd.grad(gradient, parameters, [p.detach() for p in parameters])
    for stacked, expected in ((gradients, gradient), (products, product)):
        last = flatten(module, {name: array[-1] for name, array in stacked.parameters.items()})
        assert_allclose(last, torch.cat([t.ravel() for t in expected]).detach(), atol=1e-4)


def test_all_modes_of_differentiation_compose_in_64_bits():
    in_torch = Bridged(lambda x, labels: (x.sin() * x.roll(1) ** 2)[labels].sum(), "loss")
    labels = np.array([0, 2, 2])

    def in_jax(x, labels):
        return (jnp.sin(x) * jnp.roll(x, 1) ** 2)[labels].sum()

    def transposed_batch(function):
        def transformed(x, labels):
            _, push_forward = jax.linearize(lambda x: function(x, labels), x)
            return jax.linear_transpose(jax.vmap(push_forward), jnp.eye(3))(jnp.arange(3.0))[0]

        return transformed

    with jax.enable_x64(True):
        x = jnp.array([0.3, -1.0, 2.0])
        for transform in (jax.hessian, lambda f: jax.jacrev(jax.jacfwd(jax.grad(f))), transposed_batch):
            assert_allclose(transform(in_torch)(x, labels), transform(in_jax)(x, labels), atol=1e-13)


def test_the_users_module_and_its_frozen_weights_stay_as_they_are():
    module = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    model = pickle.loads(pickle.dumps(to_jax(module)))
    doubled = from_jax(jax.tree.map(lambda array: 2 * array, model))

    assert_allclose(model(X[0, 0]), module(torch.tensor(X[0, 0])).detach(), rtol=1e-6)
    torch.testing.assert_close(module.state_dict(), before)
    assert torch.equal(doubled[0].weight, before["0.weight"]) and torch.equal(doubled[1].weight, 2 * before["1.weight"])


@pytest.mark.parametrize(
    "layer", [nn.Dropout(), nn.BatchNorm1d(4), nn.utils.spectral_norm(nn.Linear(4, 4))], ids=lambda m: type(m).__name__
)
def test_a_module_in_training_mode_runs_and_returns_in_evaluation_mode(layer):
    module = nn.Sequential(nn.Linear(4, 4), layer)
    with pytest.warns(UserWarning, match=f"evaluation mode, which changes its {type(layer).__name__}"):
        model = to_jax(module)
    assert layer.training
    row = torch.tensor(X[0, :1])
    expected = module.eval()(row)[0].detach()
    for output in (model(X[0, 0]), from_jax(model)(row)[0].detach(), to_jax(module)(X[0, 0])):
        assert_allclose(output, expected, rtol=1e-5)


def test_a_function_that_is_random_in_evaluation_mode_is_refused():
    with pytest.raises(fl.InputError, match="draws random numbers"):
        Bridged(nn.functional.dropout, "loss")(X)


def test_a_constrained_module_reaches_the_minimum_on_a_circle():
    module = nn.Linear(2, 1, bias=False)
    module.weight.data = torch.tensor([[-2.0, -0.5]])
    problem = fl.constrained.Constrained(lambda net: net.weight.sum(), lambda net: net.weight.square().sum() - 2)
    solution = fl.minimize(problem, module, fl.constrained.exact_augmented_lagrangian())
    assert_allclose(solution.x.weight.detach(), -1, atol=1e-3)

    by_default = fl.minimize(problem, module)
    assert by_default.certificate.is_minimum
    assert_allclose(by_default.x.weight.detach(), -1, atol=1e-3)


def test_polish_moves_a_module_onto_the_kink_of_its_minimum():
    module = nn.Linear(1, 1, bias=False).double()
    nn.init.constant_(module.weight, 0.7)
    one = torch.ones(1).double()

    def loss(net):  # 3 max(w, 0) + (w − 1)² has the derivatives −2 and 1 at 0.
        return 3 * net(one).relu().sum() + nn.functional.mse_loss(net(one), one)

    polished = fl.minimize(loss, module, fl.landscape.polish()).x
    conditions = fl.landscape.relu_local_optimality(loss, polished)
    assert abs(polished.weight.item()) < 1e-12 and conditions.descent is None
    assert_allclose([conditions.multipliers, conditions.limits], [[2], [3]])


def test_a_translated_loss_has_the_value_and_the_gradient_of_autograd():
    labels = torch.tensor([0, 2, 1, 1])

    def loss(net):
        z = net(torch.tensor(X[0]))
        entropy = nn.functional.cross_entropy(z, labels, reduction="sum")
        logistic = nn.functional.binary_cross_entropy_with_logits(z[:, 0], labels / 2)
        return entropy + logistic + (1 - z[0]).clamp(min=0) @ z[1].maximum(z[2]) + z.exp().sum().log()

    torch.manual_seed(0)
    module = nn.Linear(4, 3)
    problem = TorchProblem(module, loss)
    value, gradient = jax.jit(jax.value_and_grad(problem.translated().value))(problem.start)
    assert_allclose(value, loss(module).item(), rtol=1e-5)
    assert_allclose(gradient["weight"], torch.autograd.grad(loss(module), module.weight)[0], atol=1e-5)


def test_a_run_with_a_module_resumes_with_its_bits_and_shows_modules_to_its_callback(tmp_path):
    module = nn.Linear(4, 1)
    problem = fl.descent.TargetLoss(lambda net, x: net(x)[:, 0], lambda z, y: (z - y).square(), (X[:, 0], X[:, 1, 0]))
    seen = []

    def run(steps, **options):
        return fl.minimize(problem, module, fl.descent.target_surrogate(0.1, inner_steps=2), steps=steps, **options).x

    run(2, checkpoint=tmp_path, callback=lambda progress: seen.append(progress.point()))
    assert torch.equal(run(4, checkpoint=tmp_path).weight, run(4).weight)
    assert type(seen[-1]) is nn.Linear


@pytest.mark.extended
@pytest.mark.parametrize("is_dataset", [False, True])
def test_adadagrad_does_not_pass_a_module_once_for_each_example(is_dataset):
    passes = []

    def counted(module, batch):
        passes.append(len(batch[0]))
        return losses(module, batch[0])

    data = torch.utils.data.TensorDataset(torch.randn(100, 4, 4))
    problem = fl.FiniteSum(counted, torch.utils.data.Subset(data, range(100)) if is_dataset else data, batch_size=32)
    module = nn.Sequential(nn.Conv1d(4, 128, 2), nn.GroupNorm(2, 128))  # A tiny one would be measured first.
    fl.minimize(problem, module, fl.descent.adadagrad(max_batch_size=64), steps=10, key=0)
    assert len(passes) < 100


def test_a_stream_trains_a_module_with_dropout_and_batch_normalization():
    torch.manual_seed(0)
    x = 3 + torch.randn(64, 2)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(x, x.sum(1) - 6), batch_size=16)
    module = nn.Sequential(nn.BatchNorm1d(2), nn.Dropout(0.02), nn.Linear(2, 1))
    stream = fl.Stream(lambda net, batch: (net(batch[0])[:, 0] - batch[1]).square().mean(), loader)
    trained = fl.minimize(stream, module, fl.optimizer(optax.sgd, learning_rate=0.1), steps=60, key=0).x.eval()
    assert (trained(x)[:, 0] - (x.sum(1) - 6)).square().mean() < 0.1
    assert_allclose(trained[0].running_mean, x.mean(0), atol=0.1)


def test_an_equinox_model_is_not_converted():
    model = eqx.nn.Linear(2, 2, key=jax.random.key(0))
    assert to_jax(model) is model and from_jax(model) is model


def test_simulated_workers_share_a_pass_through_a_module():
    """A pass for each worker would take many times as long."""
    passes = []

    def losses(model, batch):
        passes.append(None)
        return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")

    workers, steps = 16, 20
    shards = fl.distributed.shard((torch.randn(320, 5), torch.randint(3, (320,))), workers=workers)
    problem = fl.distributed.Sharded(losses, shards, batch_size=8)
    fl.minimize(problem, nn.Linear(5, 3), fl.distributed.sign_sgd_majority_vote(1e-3), steps=steps, key=0)
    assert len(passes) < workers * steps / 2


@pytest.mark.parametrize("has_hook", [False, True], ids=["vmap", "plain passes"])
def test_a_gradient_penalty_of_two_sets_of_weights_has_the_derivatives_of_jax(has_hook):
    module = nn.Linear(4, 1, bias=False).half()
    if has_hook:
        module.register_forward_hook(lambda layer, inputs, output: output)
    model = to_jax(module)

    def in_jax(first, second, x):
        return (jnp.tanh(first.parameters["weight"] @ x) * (second.parameters["weight"] @ x))[0], x.argmax()

    def penalty(function, model, rows):
        slope = jax.grad(function, 2, has_aux=True)
        slopes, indices = jax.vmap(slope, (None, None, 0))(model, jax.tree.map(jnp.cos, model), rows)
        return jnp.sum(indices @ slopes**2)

    def differentiate(function):
        return jax.jit(jax.vmap(lambda rows: jax.grad(penalty, (1, 2))(function, model, rows)))(X[:3])

    in_torch = Bridged(lambda first, second, x: ((first(x).tanh() * second(x))[0], x.argmax()), "loss")
    jax.tree.map(lambda *pair: assert_allclose(*pair, atol=1e-4), differentiate(in_torch), differentiate(in_jax))
    (call,) = in_torch._calls.values()
    assert set(call.bridge._is_vmap_right.values()) == {not has_hook}


def test_each_worker_draws_its_own_dropout_masks():
    module = nn.Sequential(nn.Dropout(), nn.Linear(16, 1))
    bridged = bridge_for_solvers(fl.distributed.Sharded(losses, X.reshape(1, 6, 16)), module)
    assert bridged.problem.draws

    def evaluate(key):
        return bridged.problem.loss(bridged.x0, X.reshape(6, 16), key)[0].sum()

    keys = jax.random.split(jax.random.key(0), 3)
    together, in_turn = jax.device_get(jax.jit(lambda: (jax.vmap(evaluate)(keys), jax.lax.map(evaluate, keys)))())
    assert_allclose(together, in_turn, rtol=1e-6)
    assert len(set(together)) == 3
