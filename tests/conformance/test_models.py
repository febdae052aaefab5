"""Each public argument that takes a model takes one of PyTorch, Equinox and Flax NNX, and returns the user's type.

The three are the same network with one hidden layer, so each call must give the same numbers for all of them.
"""

import importlib
import inspect
import re
import tempfile

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import fallline as fl
from fallline.claims.registry import catalog
from fallline.parts.prox import L1

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]  # The runs are far too short.

X = np.random.default_rng(0).normal(size=(40, 2)).astype(np.float32)
Y = np.abs(X[:, 0])
WIDTH = 5
SGD = fl.optimizer(optax.sgd, learning_rate=0.1)


class EquinoxNetwork(eqx.Module):
    first: eqx.nn.Linear
    last: eqx.nn.Linear
    activation: object

    def __call__(self, x):
        return self.last(self.activation(self.first(x)))


class FlaxNetwork(nnx.Module):
    def __init__(self, inputs, outputs):
        self.first = nnx.Linear(inputs, WIDTH, rngs=nnx.Rngs(0))
        self.last = nnx.Linear(WIDTH, outputs, rngs=nnx.Rngs(0))

    def __call__(self, x):
        return self.last(jax.nn.relu(self.first(x)))


class Library:
    """The network and the user's functions of it in one library."""

    def __init__(self, name):
        self.name = name

    def network(self, inputs=2, outputs=1, seed=0):
        draw = np.random.default_rng(seed)
        shapes = (WIDTH, inputs), (WIDTH,), (outputs, WIDTH), (outputs,)
        arrays = [0.5 * draw.normal(size=shape).astype(np.float32) for shape in shapes]
        if self.name == "pytorch":
            model = torch.nn.Sequential(
                torch.nn.Linear(inputs, WIDTH), torch.nn.ReLU(), torch.nn.Linear(WIDTH, outputs)
            )
            model.load_state_dict(dict(zip(model.state_dict(), map(torch.tensor, arrays), strict=True)))
            return model
        if self.name == "equinox":
            layers = (eqx.nn.Linear(*sizes, key=jax.random.key(0)) for sizes in [(inputs, WIDTH), (WIDTH, outputs)])
            model = EquinoxNetwork(*layers, jax.nn.relu)
            return eqx.tree_at(lambda m: [m.first.weight, m.first.bias, m.last.weight, m.last.bias], model, arrays)
        model = FlaxNetwork(inputs, outputs)
        variables = model.first.kernel, model.first.bias, model.last.kernel, model.last.bias
        for variable, array in zip(variables, arrays, strict=True):
            variable[...] = jnp.asarray(array.T)
        return model

    def outputs(self, model, x):
        return model(x) if self.name == "pytorch" else jax.vmap(model)(x)

    def predict(self, model, x):
        return self.outputs(model, x)[:, 0]

    def losses(self, model, batch):
        return (self.predict(model, batch[0]) - batch[1]) ** 2

    def mean_loss(self, model, batch):
        return self.losses(model, batch).mean()

    def data(self):
        return tuple(map(torch.tensor, (X, Y))) if self.name == "pytorch" else (X, Y)

    def read(self, model, inputs=2):
        """Return the outputs of a model that a tool has returned, which must be of this library."""
        assert type(model) is type(self.network())
        x = np.tile(X, 2)[:, :inputs]
        return self.outputs(model, torch.tensor(x)).detach() if self.name == "pytorch" else self.outputs(model, x)


def train(lib, problem, solver=SGD):
    return lib.read(fl.minimize(problem, lib.network(), solver, steps=3, key=0).x)


def check_loading(lib, result, model, use):
    """A saved result asks for its model, and works with it."""
    if lib.name != "pytorch":
        return
    with tempfile.TemporaryDirectory() as folder:
        file = f"{folder}/result"
        fl.save(file, result)
        with pytest.raises(fl.InputError, match="loaded without its .*model="):
            use(fl.load(file))
        use(fl.load(file, model=model))


def restore(lib):
    result = fl.recovery.neumann_networks(np.eye(2)[:1], X[:, :1], X, lib.network(2, 2), blocks=1, steps=3)
    check_loading(lib, result, lib.network(2, 2), lambda loaded: loaded(X[:3, :1]))
    return np.append(lib.read(result.training.x.network), result(X[:3, :1]))


def generate(lib, tool, decoder_inputs, encoder_inputs=None):
    networks = {"decoder": lib.network(decoder_inputs, 2)}
    if encoder_inputs:
        networks["encoder"] = lib.network(encoder_inputs, 1)
    else:
        networks["critic"] = lib.network()
    result = tool(X, 1, steps=2, width=4, **networks)
    assert result.sample(3).shape == (3, 2)
    check_loading(lib, result, tuple(networks.values()), lambda loaded: loaded.sample(3))
    return lib.read(result.decoder.network, decoder_inputs)


def learn_prior(lib):
    tasks = [(X[:4], Y[:4]), (X[4:8], Y[4:8])]
    prior = fl.inference.niw_meta(lib.losses, lib.network(), tasks, curvature="sgld", steps=2, batch_size=2)
    assert prior.predict(lambda model: lib.predict(model, lib.data()[0]), samples=4)[0].shape == (40,)
    assert np.isfinite(np.asarray(lib.read(prior.x))).all()
    return 0  # The noise follows the order of the parameters, which the libraries choose.


def estimate_ratio(lib):
    ratio = fl.inference.log_ratio(X, X + 1, lib.network(), steps=2)
    check_loading(lib, ratio, lib.network(), lambda loaded: loaded(X))
    return np.append(lib.read(ratio.critic), ratio(X))


def learn_policy(lib):
    def step(key, state, action):
        return state, state, 1.0 * action, False

    environment = fl.policy.Environment(lambda key: (jnp.ones(2), jnp.ones(2)), step, actions=2, horizon=2)
    return lib.read(fl.policy.normalized_policy_gradient(environment, lib.network(2, 2), steps=2).x)


def solve_system(lib):
    return fl.networks.deep_conjugate_direction(lambda x: jnp.array([1, 2]) * x, jnp.ones(2), lib.network(2, 2)).x


def measure_robustness(lib):
    model = lib.network(2, 2)
    on_rows = jax.vmap(model) if lib.name == "equinox" else model
    return fl.landscape.robustness_report(on_rows, (X, (Y > 1).astype(int)), 0.1).robust


def measure_signal(lib):
    family = fl.landscape.hard_family(dimension=2)
    return fl.landscape.gradient_signal(lib.predict, lib.network(), family, targets=2, examples=20).noise


def sharded(lib):
    return fl.distributed.Sharded(lib.losses, fl.distributed.shard((X, Y), 2))


def follow_lasso_path(lib):
    (result,) = fl.distributed.network_lasso_path(sharded(lib), lib.network(), [0.1], steps=2, local_steps=2)
    if lib.name == "pytorch":
        assert [lib.read(model).shape for model in result.x] == [(40, 1)] * 2
    return result.value


def play_online(lib):
    result = fl.online.play_stream(lib.losses, lib.network(), (X[:4], Y[:4]), fl.online.optimistic_omd(0.1))
    if lib.name == "pytorch":
        assert lib.read(result.x).shape == lib.read(result.best).shape
    return result.losses


def fit_robustly(lib):
    x, y = lib.data()
    problem = fl.constrained.Composite(lambda model: lib.predict(model, x) - y, L1(1.0), fl.constrained.L1Ball(20.0))
    result = fl.minimize(problem, lib.network(), fl.constrained.model_function_cg(), steps=1)
    np.testing.assert_allclose(np.abs(np.asarray(lib.read(result.x))[:, 0] - Y).sum(), result.value, rtol=1e-4)
    return result.history["value"][0]  # The convex model has many minima, among which rounding chooses.


def squares(targets, labels):
    return (targets - labels) ** 2


# The key is the tool, with the problem's class where that matters. Each call returns numbers.
CALLS = {
    "minimize, Stream": lambda lib: train(lib, fl.Stream(lib.mean_loss, [lib.data()])),
    "minimize, Sharded": lambda lib: train(
        lib,
        sharded(lib),
        fl.distributed.double_squeeze(0.1, fl.distributed.Plain()),
    ),
    "minimize, FiniteSum": lambda lib: train(lib, fl.FiniteSum(lib.losses, (X, Y), 8), fl.descent.adadagrad(0.1)),
    "descent.TargetLoss": lambda lib: train(
        lib, fl.descent.TargetLoss(lib.predict, squares, (X, Y)), fl.descent.target_surrogate(0.5, inner_steps=2)
    ),
    "descent.noise_variance": lambda lib: fl.descent.noise_variance(lib.losses, lib.network(), (X, Y)).largest,
    "diagnosis.top_eigenvalues": lambda lib: fl.diagnosis.top_eigenvalues(
        lib.mean_loss, lib.network(), [lib.data()]
    ).largest[0],
    "diagnosis.spectrum": lambda lib: fl.diagnosis.spectrum(lib.losses, lib.network(), [lib.data()], count=21).largest,
    "diagnosis.loss_surface": lambda lib: (
        fl.diagnosis.loss_surface(lib.losses, lib.network(), [lib.data()], to=lib.network(seed=1)).losses
    ),
    "minimize, Composite": fit_robustly,
    "distributed.co2_overlapped": lambda lib: lib.read(
        fl.distributed.co2_overlapped(sharded(lib), lib.network(), fl.distributed.co2(0.05), rounds=2, key=0)
    ),
    "distributed.network_lasso_path": follow_lasso_path,
    "online.play_stream": play_online,
    "inference.alice": lambda lib: generate(lib, fl.inference.alice, 2, 3),
    "inference.gan": lambda lib: generate(lib, fl.inference.gan, 1),
    "inference.symmetric_vae": lambda lib: generate(lib, fl.inference.symmetric_vae, 1, 2),
    "inference.log_ratio": estimate_ratio,
    "inference.niw_meta": learn_prior,
    "landscape.diversity": lambda lib: fl.landscape.diversity(lib.predict, lib.network(), X[:4], Y[:4]).largest,
    "landscape.dynamical_stability": lambda lib: (
        fl.landscape.dynamical_stability(lib.predict, lib.network(), X, Y, step_size=0.1).largest_step
    ),
    "landscape.shortest_path": lambda lib: (
        fl.landscape.shortest_path(lib.predict, lib.network(), lib.network(seed=1), X[:4]).misfits
    ),
    "landscape.gradient_signal": measure_signal,
    "landscape.path_variation": lambda lib: fl.landscape.path_variation(lib.network(), np.ones(2)),
    "landscape.risk_bound": lambda lib: fl.landscape.risk_bound(lib.network(), np.ones(2), 100),
    "landscape.robustness_report": measure_robustness,
    "landscape.sample_sparse": lambda lib: lib.read(fl.landscape.sample_sparse(lib.network(), 9, X, repeats=1).model),
    "networks.conjugate_directions": lambda lib: fl.networks.conjugate_directions(lib.network(2, 2)).network(X[0]),
    "networks.deep_conjugate_direction": solve_system,
    "networks.compact": lambda lib: lib.read(fl.networks.compact(lib.network(), lib.data()[0][0])),
    "networks.lipschitz_bound": lambda lib: float(fl.networks.lipschitz_bound(lib.network(), (2,))),
    "networks.prune": lambda lib: lib.read(fl.networks.prune(lib.network(), 0.4).model),
    "networks.convex_relu": lambda lib: lib.read(fl.networks.convex_relu(X[:6], Y[:6], lib.network(), steps=50).model),
    "networks.global_gap": lambda lib: fl.networks.global_gap(lib.network(), X[:6], Y[:6]).value,
    "networks.linear_pieces": lambda lib: fl.networks.linear_pieces(lib.network(), -3 * X[3], 3 * X[3]).breakpoints,
    "networks.shallow_to_cnn": lambda lib: fl.networks.shallow_to_cnn(lib.network()).model(X[0] / 2),
    "networks.sparse_relu": lambda lib: lib.read(
        fl.networks.sparse_relu(X, Y, x0=lib.network(), nonzeros=12, starts=1, steps=4).model
    ),
    "networks.unit_potential": lambda lib: fl.networks.unit_potential(lib.network(), X, Y).error,
    "policy.normalized_policy_gradient": learn_policy,
    "recovery.neumann_networks": restore,
}


OWN_NETWORK = "Its bounds need the library's own network, which `monotone_network` builds from arrays."
EXCEPTIONS = {
    "descent.m_fac_prune": "It takes arrays with their gradients; `prune` takes a model.",
    "descent.refresh": "It is a step of an Optax transformation, on arrays.",
    "diagnosis.inspect": "It names each library's own layers, and tests/diagnosis has a file for each library.",
    "federated.fed_curricula": "The expert has the form of the trained model; tests/federated covers both libraries.",
    "federated.train": "It trains a module in PyTorch itself; tests/federated compares that with JAX.",
    "inference.adversarial_risk": OWN_NETWORK,
    "inference.critic_distance": "The critic is a fixed function of rows, in any library.",
    "inference.critic_samples_needed": "The critic is the name of a class of functions.",
    "inference.fit": "The model is a probabilistic program.",
    "inference.from_mlp": "It converts the class `MLP` of Equinox.",
    "inference.interval": OWN_NETWORK,
    "inference.projected_gradient_attack": OWN_NETWORK,
    "inference.smoothed_critic_distance": "The critic is the name of a class of functions.",
    "inference.supremum_transform": OWN_NETWORK,
    "inference.tree_transform": OWN_NETWORK,
    "networks.robust_accuracy": "It attacks a module in PyTorch itself; tests/networks compares that with JAX.",
    "networks.unit_axes": "Its result configures `birth_death`, an Optax transformation of JAX's arrays.",
}
MODEL_ARGUMENT = re.compile(r"model|network|params|policy|critic|decoder|encoder|expert")
START_IS_MODEL = re.compile(r"^(co2|network_lasso|train$|niw|play|convex_relu|sparse_relu)")


def test_each_tool_with_a_model_is_called_or_has_a_reason():
    tools = set()
    for package in {row.room for row in catalog().values()} | {"diagnosis"}:
        module = importlib.import_module(f"fallline.{package}")
        for name in module.__all__:
            if inspect.isfunction(tool := getattr(module, name)):
                arguments = inspect.signature(tool).parameters
                if any(map(MODEL_ARGUMENT.fullmatch, arguments)) or ("x0" in arguments and START_IS_MODEL.match(name)):
                    tools.add(f"{package}.{name}")
    assert tools - set(CALLS) == set(EXCEPTIONS)


@pytest.mark.extended
@pytest.mark.parametrize("tool", CALLS)
def test_a_tool_gives_the_same_numbers_for_the_models_of_all_libraries(tool):
    expected = np.asarray(CALLS[tool](Library("equinox")))
    for library in ("pytorch", "flax"):
        np.testing.assert_allclose(CALLS[tool](Library(library)), expected, rtol=2e-3, atol=2e-3, err_msg=library)
