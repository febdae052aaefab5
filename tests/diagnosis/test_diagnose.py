"""`diagnose`: its numbers against closed forms, its verdicts on faults that are there by construction."""

import json

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from sklearn.datasets import load_digits

import fallline as fl
from fallline.diagnosis import measurements as measuring
from fallline.diagnosis.training import Training
from fallline.report.diagnosis import write_diagnosis

DIGITS, LABELS = load_digits(return_X_y=True)
DIGITS = ((DIGITS - DIGITS.mean()) / DIGITS.std()).astype(np.float32)
ADAM = optax.adamw(3e-3, weight_decay=1e-4)


def batches(X=DIGITS, size=64, count=20):
    rows = np.random.default_rng(0).permutation(len(X))[: size * count].reshape(count, size)
    return [(X[row], LABELS[row]) for row in rows]


def loss(model, batch):
    x, y = batch
    return optax.softmax_cross_entropy_with_integer_labels(jax.vmap(model)(x), y).mean()


def network(width=16):
    return eqx.nn.MLP(64, 10, width, 2, key=jax.random.key(0))


@eqx.filter_jit
def _step(model, state, batch):
    value, slope = eqx.filter_value_and_grad(loss)(model, batch)
    change, state = ADAM.update(slope, state, eqx.filter(model, eqx.is_inexact_array))
    return eqx.apply_updates(model, change), state


def trained(model, data, epochs=10):
    state = ADAM.init(eqx.filter(model, eqx.is_inexact_array))
    for _ in range(epochs):
        for batch in data:
            model, state = _step(model, state, batch)
    return model, state


# ---- numbers -----------------------------------------------------------------------------------------


def wells(x, batch):
    """½ Σ dᵢ (xᵢ − mean over the batch)²: the gradient of a batch is known, and so is the Hessian."""
    return 0.5 * jnp.sum(jnp.array([1.0, 4.0, 25.0]) * (x - batch.mean(axis=0)) ** 2)


def test_signal_and_noise_are_those_of_all_pairs_of_batches(x64):
    data = list(np.random.default_rng(1).normal(size=(12, 8, 3)))
    training = Training(wells, np.ones(3), data, None, None, 0)
    found = measuring.compute_gradient_statistics(training)
    slopes = np.array([[1, 4, 25] * (1 - batch.mean(axis=0)) for batch in data])
    products = slopes @ slopes.T
    pairs = (products.sum() - np.trace(products)) / (12 * 11)
    assert found.signal.value == pytest.approx(pairs)
    assert found.noise.value == pytest.approx(np.trace(np.cov(slopes.T)))
    np.testing.assert_allclose(found.mean_gradient, slopes.mean(axis=0))


def test_the_errors_of_signal_and_noise_hold_where_gradients_are_sketched(x64):
    data = list(0.05 + np.random.default_rng(1).normal(size=(12, 1, 30_000)))
    found = measuring.compute_gradient_statistics(
        Training(lambda x, batch: x @ batch[0], np.ones(30_000), data, None, None, 0)
    )
    products = np.concatenate(data) @ np.concatenate(data).T
    shared = (products.sum(axis=1) - np.diagonal(products)) / 11
    assert found.signal.value == pytest.approx(shared.mean())
    assert 0.7 < found.signal.error / (2 * shared.std(ddof=1) / 12**0.5) < 3


def test_each_layer_has_the_ends_of_its_block_and_the_edge_has_the_error_of_its_batches(x64):
    """The Hessian of a batch is its mean times one matrix, whose blocks are coupled."""
    matrix = np.diag([1.0, -2, 5, 3]) + np.fliplr(np.eye(4))
    means = np.arange(1.0, 17)

    def quadratic(x, batch):
        flat = jnp.concatenate(x, axis=1)[0]
        return batch.mean() * flat @ matrix @ flat / 2

    start = [np.ones((1, 2))] * 2
    data = list(means[:, None])
    found = fl.diagnose(quadratic, start, data, optax.sgd(0.01), steps=0, layer_curvature=True)
    ends = [(layer.smallest.value, layer.largest.value) for layer in found.layers]
    np.testing.assert_allclose(ends, means[12:].mean() * np.array([[-2, 1], [3, 5]]))
    expected = 0.01 * np.linalg.eigvalsh(matrix)[-1] * np.array([means[:4].mean(), means[12:].std(ddof=1) / 2])
    np.testing.assert_allclose([found.preconditioned, found.edge], [expected, expected / 2], rtol=0.05)


@pytest.mark.known_answer
@pytest.mark.slow
@pytest.mark.parametrize(("momentum", "limit"), [(None, 2 / 25), (0.9, 3.8 / 25)])
def test_the_rate_is_compared_with_the_largest_stable_one(momentum, limit, x64):
    data = list(np.random.default_rng(1).normal(size=(12, 8, 3)))
    found = fl.diagnose(wells, np.ones(3), data, optax.sgd(0.01, momentum=momentum), steps=0)
    assert found.edge.value == pytest.approx(0.01 / limit, rel=1e-3)
    assert found.largest.value == pytest.approx(25) and found.smallest.value == pytest.approx(1)
    assert found.trace.value == pytest.approx(30)


@pytest.mark.slow
def test_trials_are_steps_of_the_optimizer(x64):
    data = list(np.random.default_rng(1).normal(size=(8, 4, 3)))
    rate = 0.02
    found = fl.diagnose(wells, np.ones(3), data, optax.sgd(rate), steps=3)
    x = np.ones(3)
    curvature = np.array([1, 4, 25])
    for batch in data[:3]:
        x = x - 0.1 * rate * curvature * (x - batch.mean(axis=0))
    expected = np.mean([0.5 * np.sum(curvature * (x - batch.mean(axis=0)) ** 2) for batch in data[6:]])
    assert found.trials["a tenth of the rate"].loss.value == pytest.approx(expected)


@pytest.mark.slow
def test_units_on_their_kink_are_counted():
    """One row in eight has x · w = 0 exactly, and a ReLU there."""

    class Unit(eqx.Module):
        w: np.ndarray
        is_rectified: bool = True  # a leaf that must stay a Python value

        def __call__(self, x):
            return jax.nn.relu(x @ self.w) if self.is_rectified else x @ self.w

    rows = np.random.default_rng(0).normal(size=(8, 8, 2)).astype(np.float32)
    rows[:, 0] = [1, -1]
    found = fl.diagnose(lambda model, x: jnp.mean(model(x)), Unit(np.ones(2, np.float32)), rows)
    assert found.kinks == 4  # in the four batches that the curvature is measured on
    assert "4, each counted once for each example" in str(found)


# ---- verdicts ----------------------------------------------------------------------------------------


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("rate", "shift"), [(0.1, 0.0), (0.1, -1e3), (1e20, 0.0)])
def test_a_rate_that_diverges_is_too_high_whatever_the_batch(rate, shift, tmp_path):
    """The largest stable rate is 2/25. The loss may be negative; it may end as NaN."""
    data = list(np.random.default_rng(1).normal(size=(12, 8, 3)).astype(np.float32))
    start = np.mean(data, axis=(0, 1))  # no slope is left, only noise
    found = fl.diagnose(lambda x, batch: wells(x, batch) + shift, start, data, optax.sgd(rate))
    assert [finding.name for finding in found.findings] == ["learning rate too high"]
    write_diagnosis(tmp_path, found)


@pytest.mark.slow
def test_what_the_loss_does_not_use_is_not_dead_and_a_new_network_is_no_saddle():
    """Also: inputs that are always 0, one-hot labels of many classes, and outputs that are equal at first."""
    random = np.random.default_rng(0)
    X = random.normal(size=(12, 16, 20)) * (np.arange(20) < 5)
    classes = random.integers(0, 1500, (12, 16))
    model = {"first": random.normal(size=(20, 4)), "last": np.zeros((4, 1500)), "unused": np.ones((7, 3))}
    model = jax.tree.map(np.float32, model)

    def network(model, batch, scale=1.0):
        x, y = batch
        logits = scale * jnp.tanh(x @ model["first"]) @ model["last"]
        return -jnp.mean(jnp.sum(y * jax.nn.log_softmax(logits), axis=1))

    data = [(x.astype(np.float32), np.eye(1500, dtype=np.float32)[y]) for x, y in zip(X, classes, strict=True)]
    found = fl.diagnose(network, model, data)
    assert found.verdict == "inconclusive" and {layer.name: layer.dead for layer in found.layers}["unused"] == 0


@pytest.mark.extended
@pytest.mark.slow
def test_nothing_is_wrong_with_a_sound_training_that_scales_its_large_inputs(tmp_path):
    def dividing(model, batch):
        return loss(model, (batch[0] / 1000, batch[1]))

    model, state = trained(network(), batches())
    found = fl.diagnose(dividing, model, batches(1000 * DIGITS), ADAM, state)
    assert found.verdict == "nothing wrong" and str(found).startswith("nothing wrong")
    write_diagnosis(tmp_path / "report", found)
    assert json.loads((tmp_path / "report" / "diagnosis.json").read_text("utf-8"))["verdict"] == "nothing wrong"
    assert "ten times the rate" in (tmp_path / "report" / "index.html").read_text("utf-8")


@pytest.mark.extended
@pytest.mark.slow
def test_units_that_are_copies_are_a_saddle_and_one_input_in_other_units_is_named():
    model = network(8)
    first, second, last = model.layers
    doubled = eqx.tree_at(
        lambda m: [a for layer in m.layers for a in (layer.weight, layer.bias)],
        model,
        [
            *(jnp.repeat(first.weight, 2, 0), jnp.repeat(first.bias, 2)),
            *(jnp.repeat(jnp.repeat(second.weight, 2, 0), 2, 1) / 2, jnp.repeat(second.bias, 2)),
            *(jnp.repeat(last.weight, 2, 1) / 2, last.bias),
        ],
    )
    data = batches(DIGITS * np.where(np.arange(64) == 20, 1000, 1).astype(np.float32))
    found = fl.diagnose(loss, doubled, data, steps=0)
    assert found.verdict == "inconclusive" and found.layers[0].copies == 8 and "unconfirmed, saddle" in str(found)
    assert "unconfirmed, badly scaled inputs: batch[0][:, 20]" in str(found)
    constant = jax.tree.map(lambda a: jnp.full_like(a, 0.05) if eqx.is_array(a) else a, network())
    model, state = trained(constant, batches(), epochs=3)
    assert "saddle" in [finding.name for finding in fl.diagnose(loss, model, batches(), ADAM, state).findings]


@pytest.mark.extended
@pytest.mark.slow
def test_tokens_that_no_batch_has_are_no_dead_units_and_a_head_of_zeros_has_no_copies():
    class Words(eqx.Module):
        words: eqx.nn.Embedding
        head: eqx.nn.Linear

        def __call__(self, tokens):
            return self.head(jax.vmap(self.words)(tokens).mean(axis=0))

    first, second = jax.random.split(jax.random.key(0))
    model = Words(eqx.nn.Embedding(1000, 8, key=first), eqx.nn.Linear(8, 4, key=second))
    model = eqx.tree_at(lambda m: m.head.weight, model, jnp.zeros((4, 8)))
    random = np.random.default_rng(0)
    tokens = random.integers(0, 50, (20, 32, 6))
    data = [(rows, rows[:, 0] % 4) for rows in tokens]
    found = fl.diagnose(loss, model, data, optax.adam(1e-2), steps=10)
    assert all(layer.copies == layer.dead == 0 for layer in found.layers)
    assert "saddle" not in found.verdict and "dead" not in found.verdict


@pytest.mark.extended
@pytest.mark.slow
def test_a_layer_without_effect_is_named():
    model = eqx.tree_at(lambda m: m.layers[1].bias, network(), jnp.full(16, -50.0))
    model, state = trained(model, batches(), epochs=3)
    found = fl.diagnose(loss, model, batches(), ADAM, state, steps=10)
    assert found.verdict == "dead layer" and "16 of 16 units of layers.1.weight" in str(found)
    assert "neither rate nor batch kills it" in str(found)
    found = fl.diagnose(loss, model, batches(), optax.sgd(3.0))
    assert [finding.name for finding in found.findings] == ["learning rate too high", "dead layer"]
    assert "from new weights, after 50 steps" in str(found)


@pytest.mark.extended
@pytest.mark.slow
def test_large_inputs_are_blamed_where_standardizing_them_helps():
    data = batches(1000 * DIGITS)
    model, state = trained(network(), data)
    assert fl.diagnose(loss, model, data, ADAM, state).verdict == "badly scaled inputs"


@pytest.mark.extended
@pytest.mark.slow
def test_labels_of_other_rows_are_named():
    random = np.random.default_rng(0)
    data = [(DIGITS[random.integers(0, 1797, 64)], random.integers(0, 10, 64)) for _ in range(220)]
    model, state = trained(network(), data[:200], epochs=1)
    found = fl.diagnose(loss, model, data[200:], ADAM, state)
    assert found.verdict == "labels unrelated to inputs" and abs(found.dependence.value) < 0.02


@pytest.mark.extended
@pytest.mark.slow
def test_large_first_weights_are_named():
    model, state = trained(jax.tree.map(lambda a: 30 * a if eqx.is_array(a) else a, network()), batches())
    assert fl.diagnose(loss, model, batches(), ADAM, state).verdict == "bad initialization"


@pytest.mark.extended
@pytest.mark.slow
def test_layers_without_a_gradient_and_without_an_update_are_named():
    def stopped(model, batch):
        return loss(eqx.tree_at(lambda m: m.layers[0], model, replace_fn=jax.lax.stop_gradient), batch)

    found = fl.diagnose(stopped, network(), batches(), steps=0)
    assert found.verdict == "no gradient" and [a.name for a in found.layers if a.blocked][0] == "layers.0.weight"
    last_only = optax.stateless(lambda slopes, _: jax.tree.map(lambda a: -0.1 * a * (len(a) == 10), slopes))
    found = fl.diagnose(loss, network(), batches(), last_only)
    assert found.verdict == "no update" and [a.idle for a in found.layers] == [True] * 4 + [False] * 2


@pytest.mark.slow
def test_batches_may_have_other_lengths_text_and_numbers(x64):
    rows = np.random.default_rng(1).normal(size=(6, 8, 3))
    data = [{"rows": a[: 8 - i % 2], "epoch": 3, "name": "wells"} for i, a in enumerate(rows)]
    found = fl.diagnose(lambda x, batch: wells(x, batch["rows"]), np.ones(3), data)
    assert found.loss.value == pytest.approx(np.mean([wells(np.ones(3), batch["rows"]) for batch in data]))


@pytest.mark.extended
@pytest.mark.slow
def test_a_rate_far_too_low_is_named():
    slow = optax.sgd(1e-5)
    found = fl.diagnose(loss, network(), batches(), slow)
    assert found.verdict == "learning rate too low"
    assert found.findings[0].value == pytest.approx(10, rel=0.1)  # the loss is linear in the step


@pytest.mark.extended
@pytest.mark.slow
def test_a_flax_model_in_training_mode_with_its_own_optimizer():
    from flax import nnx

    class Network(nnx.Module):
        def __init__(self, rngs):
            self.first = nnx.Linear(64, 16, rngs=rngs)
            self.last = nnx.Linear(16, 10, rngs=rngs)
            self.normal = nnx.BatchNorm(16, rngs=rngs)
            self.dropout = nnx.Dropout(0.5, rngs=rngs)

        def __call__(self, x):
            return self.last(self.dropout(nnx.relu(self.normal(self.first(x)))))

    def flax_loss(model, batch, key):
        return optax.softmax_cross_entropy_with_integer_labels(model(batch[0]), batch[1]).mean()

    model = Network(nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, optax.adam(1e-3), wrt=nnx.Param)
    means = np.array(model.normal.mean[...])
    found = fl.diagnose(flax_loss, model, batches(), optimizer, steps=5)
    assert found.complete and 0 < found.edge.value < 1
    assert {layer.name for layer in found.layers} >= {"first.kernel", "last.bias"}
    np.testing.assert_array_equal(model.normal.mean[...], means)  # nothing that was passed has changed
    with pytest.raises(fl.InputError, match=r"model: got a Network whose \w+ is in training mode.*model.eval"):
        fl.diagnose(lambda model, batch: flax_loss(model, batch, None), model, batches())


# ---- bad input, and an early end ---------------------------------------------------------------------


def _with(data, i, x):
    return [(x, y) if k == i else (a, y) for k, (a, y) in enumerate(data)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"batches": _with(batches(), 3, DIGITS[:64, :63])}, r"batches\[3\]: got float32\[64,63\]"),
        ({"batches": batches()[:2]}, "batches: got only 2; expected at least 3"),
        ({"batches": []}, "batches: got no batch"),
        ({"batches": DIGITS[0, 0]}, "batches: got"),
        ({"loss": lambda model, batch: jax.vmap(model)(batch[0])}, r"loss: got float32\[64,10\] from <lambda>"),
        ({"loss": lambda model, batch: model.missing}, "loss: got <lambda>, which fails with AttributeError"),
        ({"optimizer_state": ADAM.init(jnp.ones(3))}, "optimizer_state: got a state with"),
        ({"optimizer": None}, "optimizer: got None; expected the optimizer of the state"),
        ({"optimizer": "adam"}, "optimizer: got 'adam'; expected an Optax transformation"),
        ({"optimizer": optax.lbfgs(), "optimizer_state": None}, "optimizer: got one that fails with .*line search"),
        ({"max_grad_norm": 0}, "max_grad_norm: got 0"),
        ({"steps": -1}, "steps: got -1"),
    ],
)
def test_what_cannot_be_used_is_refused(changed, words):
    model = network()
    given = {"loss": loss, "model": model, "batches": batches(), "optimizer": ADAM}
    given["optimizer_state"] = ADAM.init(eqx.filter(model, eqx.is_inexact_array))
    with pytest.raises(fl.InputError, match=words):
        fl.diagnose(**{**given, **changed})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("of", "words"),
    [
        (lambda x, batch: jnp.sum(x) + jnp.log(batch[0, 0]), "log makes NaN from finite operands, on batches[2]"),
        (
            lambda x, batch: jnp.sum(x * batch[0]) + jnp.linalg.norm(x),
            "the derivative of sqrt is not, on batches[0]",
        ),
        (lambda x, batch: jnp.mean(batch @ x > 0.5), "no gradient reaches them: gt passes none"),
    ],
)
def test_a_loss_that_cannot_be_followed_is_a_verdict(of, words):
    data = np.ones((4, 8, 3), np.float32)
    data[2, 0, 0] = -1
    assert words in fl.diagnose(of, np.zeros(3, np.float32), data).findings[0].sentence


@pytest.mark.slow
def test_a_time_limit_keeps_what_is_known():
    found = fl.diagnose(loss, network(), batches(), ADAM, seconds=1e-3)
    assert not found.complete and found.verdict == "interrupted" and found.trace is None


@pytest.mark.extended
@pytest.mark.slow
def test_a_dead_layer_is_named_with_layers_behind_it_and_one_huge_weight():
    model = eqx.nn.MLP(64, 10, 16, 3, key=jax.random.key(0))
    model = eqx.tree_at(lambda m: m.layers[1].bias, model, jnp.full(16, -50.0).at[0].set(-1e8))
    model = eqx.tree_at(lambda m: m.layers[3].bias, model, jnp.arange(10) / 10)  # so that a slope is left
    assert [sign.name for sign in fl.diagnose(loss, model, batches()).suspicions] == ["dead layer"]
