"""The inspection of a JAX loss: each fault is named with its line, and its cure gets no finding."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.diagnosis._inspection.assumptions import is_policy_gradient
from fallline.diagnosis._inspection.passes import PassRecorder
from fallline.diagnosis.training import Training

RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(12, 16, 4)).astype(np.float32)
CLASSES = X[..., :3].argmax(-1)
VALUES = 3 * X[..., 0]
W = {
    "first": RANDOM.normal(size=(4, 8)).astype(np.float32) / 2,
    "last": RANDOM.normal(size=(8, 3)).astype(np.float32) / 3,
}
cross_entropy = optax.softmax_cross_entropy_with_integer_labels
binary = optax.sigmoid_binary_cross_entropy


def network(w, x, between=jnp.tanh):
    return between(x @ w["first"]) @ w["last"]


def softmax_twice(w, batch):
    return cross_entropy(jax.nn.softmax(network(w, batch[0])), batch[1]).mean()


def column(w, batch):
    return jnp.mean((network(w, batch[0])[:, :1] - batch[2]) ** 2)


def by_hand(w, batch):
    scores = jnp.exp(network(w, batch[0]))
    return -jnp.mean(jax.nn.one_hot(batch[1], 3) * jax.nn.log_softmax(scores / scores.sum(1, keepdims=True)))


def sound(w, batch):
    hidden = lambda h: jax.nn.relu(h - h.mean(0))  # noqa: E731
    predicted = jax.jit(network, static_argnums=2)(w, batch[0], hidden)
    return cross_entropy(predicted, batch[1]).mean() + jnp.mean((predicted[:, 0] - batch[2]) ** 2)


BATCHES = list(zip(X, CLASSES, VALUES, strict=True))
LOSSES = [
    (softmax_twice, "activation before the loss"),
    (column, "shapes broadcast"),
    (sound, None),
    *(
        pytest.param(*case, marks=pytest.mark.slow)
        for case in [
            (by_hand, "activation before the loss"),
            (lambda w, b: cross_entropy(jnp.maximum(network(w, b[0]), 0), b[1]).mean(), "activation before the loss"),
            (
                lambda w, b: binary(jax.nn.sigmoid(network(w, b[0])[:, 0]).clip(1e-6, 1), b[2] > 0).mean(),
                "activation before the loss",
            ),
            (lambda w, b: binary(network(w, b[0])[:, :1], b[2] > 0).mean(), "shapes broadcast"),
            (
                lambda w, b: -jnp.mean(jax.nn.log_softmax(network(w, b[0]), 0) * jax.nn.one_hot(b[1], 3)),
                "softmax over the wrong axis",
            ),
            (lambda w, b: cross_entropy(network(w, b[0]), b[1] + 1).mean(), "targets out of range"),
            (lambda w, b: optax.l2_loss(jax.nn.sigmoid(network(w, b[0])[:, 0]), b[2]).mean(), "targets out of reach"),
            (lambda w, b: cross_entropy(network(w, b[0], jnp.sign), b[1]).mean(), "no gradient"),
            (
                lambda w, b: cross_entropy(network(w, b[0], lambda h: jax.nn.softmax(h, 0)), b[1]).mean(),
                "examples mixed",
            ),
            (lambda w, b: jnp.log(network(w, b[0])).mean(), "operation not finite"),
            (lambda w, b: jnp.where(b[2] > 9, jnp.sqrt(network(w, b[0])[:, 0]), 0).mean(), "gradient not finite"),
        ]
    ),
]


@pytest.mark.extended
@pytest.mark.parametrize(("loss", "name"), LOSSES)
def test_a_fault_is_named_with_its_line(loss, name):
    found = fl.diagnosis.inspect(loss, W, BATCHES)
    assert [finding.name for finding in found][:1] == ([name] if name else [])
    assert all("test_inspection.py:" in finding.place for finding in found)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [softmax_twice, column])
def test_a_trial_with_the_edited_program_confirms_the_fault(loss):
    told = []
    found = fl.diagnose(loss, W, BATCHES, optax.sgd(0.1), log=told.append)
    assert found.findings[0].trial.startswith("confirmed") and not found.trials
    assert found.findings[0].place.endswith(f"test_inspection.py:{loss.__code__.co_firstlineno + 1}")
    assert [finding.name for finding in told] == [found.verdict]


@pytest.mark.slow
def test_a_policy_gradient_is_told_from_a_weighted_likelihood():
    def loss(w, batch):
        return (cross_entropy(network(w, batch[0]), batch[1]) * batch[2]).mean()

    passes = PassRecorder(Training(loss, W, BATCHES, None, None, 0))
    advantages = VALUES[0] - VALUES[0].mean()
    assert is_policy_gradient(passes.record_trace((X[0], CLASSES[0], advantages)))
    assert not is_policy_gradient(passes.record_trace((X[0], CLASSES[0], abs(advantages))))


@pytest.mark.extended
@pytest.mark.slow
def test_stop_gradient_is_a_fault_only_where_a_trial_without_it_does_better():
    def frozen(w, batch):
        return cross_entropy(network(w, batch[0], jax.lax.stop_gradient), batch[1]).mean()

    assert fl.diagnose(frozen, {**W, "first": W["first"] / 50}, BATCHES, optax.sgd(0.5)).verdict == "no gradient"
    found = fl.diagnose(
        frozen,
        {"first": np.eye(4, 8, dtype=np.float32), "last": 30 * np.eye(8, 3, dtype=np.float32)},
        BATCHES,
        optax.sgd(0.01),
    )
    assert found.verdict == "nothing wrong" and "no gradient" in [note.name for note in found.notes], str(found)


def test_weights_that_are_not_finite_are_a_verdict():
    found = fl.diagnose(sound, {**W, "last": W["last"] * np.nan}, BATCHES)
    assert found.verdict == "weights not finite" and "last" in str(found)


@pytest.mark.slow
def test_missing_values_are_a_verdict_unless_the_loss_masks_them():
    holes = VALUES.copy()
    holes[5, 3] = np.nan
    batches = list(zip(X, CLASSES, holes, strict=True))
    assert "batches[5][2] has 1 NaN or inf of 16, the first at [3]" in str(fl.diagnose(sound, W, batches))
    assert not fl.diagnosis.inspect(lambda w, b: sound(w, (*b[:2], jnp.nan_to_num(b[2]))), W, batches)
