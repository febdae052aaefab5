"""Networks in training mode: batch normalization, dropout and static leaves."""

import equinox as eqx
import jax
import numpy as np
import optax
import pytest
from flax import nnx
from numpy.testing import assert_allclose

import fallline as fl
from fallline import distributed as fd
from fallline import federated as ff

pytestmark = [pytest.mark.slow, pytest.mark.extended]

cross_entropy = optax.softmax_cross_entropy_with_integer_labels
DRAW = np.random.default_rng(0)
TOKENS = DRAW.integers(0, 8, (32, 6))
LABELS = np.arange(64) // 2 % 2
IMAGES = (DRAW.normal(3, 1, (64, 4, 4, 2)) + LABELS[:, None, None, None]).astype(np.float32)
SITES = [DRAW.normal(center, 2, (200, 3)).astype(np.float32) for center in (10, 20)]


class ResNet(nnx.Module):
    def __init__(self):
        rngs = nnx.Rngs(0)
        self.stem = nnx.Conv(2, 6, (1, 1), rngs=rngs)
        self.block = nnx.Conv(6, 6, (3, 3), rngs=rngs)
        self.first, self.second = (nnx.BatchNorm(6, momentum=0.9, rngs=rngs) for _ in range(2))
        self.head = nnx.Linear(6, 2, rngs=rngs)

    def __call__(self, images):
        x = nnx.relu(self.first(self.stem(images)))
        return self.head(nnx.relu(x + self.second(self.block(x))).mean((1, 2)))


class Transformer(eqx.Module):
    embedding: eqx.nn.Embedding
    attention: eqx.nn.MultiheadAttention
    head: eqx.nn.Linear

    def __init__(self):
        keys = jax.random.split(jax.random.key(0), 3)
        self.embedding = eqx.nn.Embedding(8, 8, key=keys[0])
        self.head = eqx.nn.Linear(8, 2, key=keys[1])
        self.attention = eqx.nn.MultiheadAttention(2, 8, dropout_p=0.1, key=keys[2])

    def __call__(self, tokens, key):
        x = jax.vmap(self.embedding)(tokens)
        return self.head((x + self.attention(x, x, x, key=key))[0])


def of_images(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def of_tokens(model, tokens, key):
    return cross_entropy(jax.vmap(model)(tokens, jax.random.split(key, len(tokens))), tokens[:, 0] % 2)


LOCAL = {"local_steps": 3}
METHODS = {
    "sign_sgd": lambda: fd.sign_sgd_majority_vote(0.02),
    "ferret": lambda: ff.ferret(0.2, 64, **LOCAL),
    "double_squeeze": lambda: fd.double_squeeze(0.2),
    "topk": lambda: fd.topk_sparsified(0.2, density=0.2),
    "co2": lambda: fd.co2(0.2, **LOCAL),
    "unreliable_network": lambda: fd.unreliable_network(0.2),
    "decentralized_noise": lambda: fd.decentralized_noise(0.2, **LOCAL),
    "diff2": lambda: fd.diff2(0.3, 1000.0, restart=1),
    "fed_avg": lambda: ff.fed_avg(**LOCAL),
    "fed_prox": lambda: ff.fed_prox(0.2, **LOCAL),
    "scaffold": lambda: ff.scaffold(0.2, **LOCAL),
    "fed_nova": lambda: ff.fed_nova(0.2),
    "fed_speed": lambda: ff.fed_speed(0.2, **LOCAL),
    "fed_curricula": lambda: ff.fed_curricula(ff.fed_avg(0.2, **LOCAL)),
    "fed_adversarial": lambda: ff.fed_adversarial(0.2, attack_steps=1, **LOCAL),
    "fed_loge": lambda: ff.fed_loge(0.2, **LOCAL),
    "fot": lambda: ff.fot(0.2, **LOCAL),
}


def cases(without):
    return [name for name in METHODS if name != without]


@pytest.mark.parametrize("name", cases(without="diff2"))
def test_a_resnet_with_batch_normalization_trains(name):
    clients = [(IMAGES[i::2], LABELS[i::2]) for i in range(2)]
    fit = ff.train(of_images, ResNet(), clients, METHODS[name](), rounds=40, batch_size=16, held_out=0)
    (model := fit.model(0)).eval()
    assert of_images(model, clients[0]).mean() == pytest.approx(fit.losses[0], rel=1e-3)
    assert np.mean(model(IMAGES).argmax(1) == LABELS) > 0.85


@pytest.mark.parametrize("name", cases(without="fed_adversarial"))  # tokens cannot be perturbed
def test_a_transformer_with_dropout_trains(name):
    how = {"rounds": 40, "batch_size": 8, "held_out": 0, "key": 0, "evaluate": True}
    fit = ff.train(of_tokens, Transformer(), [TOKENS[:16], TOKENS[16:]], METHODS[name](), **how)
    assert fit.mean_loss < fit.losses_before.mean() / 2


def normalized(model, rows):
    return (model(rows) ** 2).sum(1)


def test_running_statistics_are_averaged_or_stay_local():
    start = nnx.BatchNorm(3, rngs=nnx.Rngs(0))
    fit = ff.train(normalized, start, SITES, ff.fed_avg(0.01, local_steps=1), rounds=1, held_out=0, statistics="local")
    for model, rows in (fit.model(0), SITES[0]), (fit.model(1), SITES[1]), (fit.x, np.vstack(SITES)):
        assert_allclose(model.mean[...], rows.mean(0), atol=0.1)  # 4 standard errors of 200 batches of 32
    assert_allclose(fit.x.var[...], np.var(SITES, axis=1).mean(0) * 31 / 32, rtol=0.05)
    assert not start.mean[...].any()
    with pytest.raises(fl.InputError, match="batch statistics would reveal examples"):
        ff.train(normalized, start, SITES, fd.diff2())


def test_a_client_whose_rows_are_sorted_is_normalized_over_all_of_them():
    rows = np.linspace(0, 1, 1000, dtype=np.float32)[:, None]

    def error(model, rows):
        return (model(rows) - (rows - 0.5) * 12**0.5)[:, 0] ** 2

    start = nnx.BatchNorm(1, rngs=nnx.Rngs(0))
    fit = ff.train(error, start, [rows], ff.fed_avg(0.01, local_steps=1), rounds=1, held_out=0)
    assert fit.history["value"][0] < 0.01  # on consecutive rows it is 1.5


def test_the_state_of_an_equinox_model_is_no_parameter_and_comes_back():
    def loss(point, rows):
        out, state = jax.vmap(point[0], (0, None), (0, None), axis_name="batch")(rows, point[1])
        return (out**2).sum(1), state

    start = eqx.nn.make_with_state(eqx.nn.BatchNorm)(3, "batch", mode="batch")
    model, state = fl.minimize(
        fl.FiniteSum(loss, SITES[0], 32), start, fl.optimizer(optax.sgd, learning_rate=0.1), steps=1, key=0
    ).x
    assert_allclose(model.weight, 0.8, rtol=1e-4)
    assert_allclose(eqx.nn.inference_mode(model)(SITES[0].mean(0), state)[0], 0, atol=0.05)


class Dropped(nnx.Module):
    def __init__(self):
        self.weights = nnx.Param(jax.numpy.zeros(2000))
        self.dropout = nnx.Dropout(0.5, rngs=nnx.Rngs(0))


def dropped(model, rows):
    return model.dropout(model.weights[...]).sum() + rows


@pytest.mark.parametrize("kind", ["steps", "workers", "local steps"])
def test_every_gradient_has_its_own_dropout_mask(kind):
    """The sum of four masks is binomial. Records have dropout off."""
    problem, solver, steps = {
        "steps": (fl.FiniteSum(dropped, np.zeros(1)), fl.optimizer(optax.sgd, learning_rate=0.5), 4),
        "workers": (fd.Sharded(dropped, np.zeros((2, 1))), fd.double_squeeze(1.0, fd.Plain()), 2),
        "local steps": (ff.Clients(dropped, [np.zeros(1)] * 2), ff.fed_avg(1.0, local_steps=2), 1),
    }[kind]
    run = fl.minimize(problem, Dropped(), solver, steps=steps, key=0)
    counts = np.bincount(np.rint(-run.x.weights[...]).astype(int))
    assert_allclose(counts / 2000, np.array([1, 4, 6, 4, 1]) / 16, atol=0.04)
    assert run.value == run.x.weights[...].sum()
