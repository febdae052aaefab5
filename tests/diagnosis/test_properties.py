"""The properties of a sound training, as `diagnose` measures them in JAX."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.diagnosis._inspection.modes import compute_train_and_eval_losses
from fallline.diagnosis._inspection.passes import PassRecorder
from fallline.diagnosis._inspection.properties import find_mode_gap
from fallline.diagnosis.training import Training

RANDOM = np.random.default_rng(0)
CENTERS = RANDOM.normal(size=(6, 8)).astype(np.float32)
LABELS = RANDOM.integers(6, size=(16, 32))
BATCHES = [(CENTERS[y] + 0.3 * RANDOM.normal(size=(32, 8)).astype(np.float32), y) for y in LABELS]
START = {"a": jnp.eye(8), "b": jnp.asarray(0.3 * RANDOM.normal(size=(8, 6)), jnp.float32)}


def cross_entropy(logits, labels):
    return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


def diagnose_trained(loss, optimizer, epochs):
    @jax.jit
    def step(p, state, batch):
        change, state = optimizer.update(jax.grad(loss)(p, batch), state, p)
        return optax.apply_updates(p, change), state

    p = START
    state = optimizer.init(p)
    for batch in BATCHES * epochs:
        p, state = step(p, state, batch)
    return fl.diagnose(loss, p, BATCHES, optimizer, state)


@pytest.mark.extended
def test_raw_gradients_of_a_masked_optimizer_go_uphill():
    def loss(p, batch):
        return cross_entropy(jnp.tanh(batch[0] @ p["a"]) @ p["b"], batch[1])

    found = diagnose_trained(loss, optax.masked(optax.adam(0.01), {"a": False, "b": True}), 1)
    assert (found.verdict, found.findings[0].place) == ("update goes uphill", "a")
    sound = diagnose_trained(loss, optax.adam(0.01), 8)
    assert sound.verdict == "nothing wrong" and sound.not_measured == ("the loss in evaluation mode",)
    assert "watch" not in str(sound)


def test_cosine_logits_cannot_fit_one_batch():
    def loss(p, batch):
        features = batch[0] @ p["a"]
        features /= jnp.linalg.norm(features, axis=1, keepdims=True)
        return cross_entropy(features @ (p["b"] / jnp.linalg.norm(p["b"], axis=0)), batch[1])

    assert diagnose_trained(loss, optax.adam(0.01), 8).verdict == "bounded logits"


def test_a_summed_penalty_drowns_the_mean_of_the_data():
    def loss(p, batch):
        features = batch[0] @ p["a"]
        return cross_entropy(features @ p["b"], batch[1]) + 10 * jnp.sum(features**2)

    assert diagnose_trained(loss, optax.adam(0.02), 12).verdict == "loss term drowned"


class Shifted(eqx.Module):
    weights: jax.Array
    shift: float
    inference: bool = False

    def __call__(self, x):
        return (x + self.shift * self.inference) @ self.weights


@pytest.mark.parametrize(("shift", "is_worse"), [(0.0, False), (5.0, True)])
def test_inference_mode_of_equinox_is_compared_with_training(shift, is_worse):
    def loss(model, batch):
        return cross_entropy(model(batch[0]), batch[1])

    training = Training(loss, Shifted(jnp.asarray(CENTERS.T), shift), BATCHES, None, None, 0)
    losses = compute_train_and_eval_losses(PassRecorder(training))
    assert [sign.is_certain for sign in find_mode_gap(*losses, np.log(6), 100)] == [True] * is_worse


@pytest.mark.extended
@pytest.mark.slow
def test_statistics_of_flax_that_lag_are_found_and_stay_as_they_are():
    nnx = pytest.importorskip("flax.nnx")

    def loss(model, batch, key):
        return cross_entropy(model(batch[0] + 5), batch[1])

    @nnx.jit
    def step(model, optimizer, batch):
        optimizer.update(model, nnx.grad(loss)(model, batch, None))

    model = nnx.Sequential(nnx.BatchNorm(8, momentum=0.9999, rngs=nnx.Rngs(0)), nnx.Linear(8, 6, rngs=nnx.Rngs(0)))
    optimizer = nnx.Optimizer(model, optax.adam(0.03), wrt=nnx.Param)
    for batch in BATCHES * 8:
        step(model, optimizer, batch)
    mean = np.array(model.layers[0].mean[...])
    assert fl.diagnose(loss, model, BATCHES, optimizer).verdict == "evaluation differs from training"
    assert not model.layers[0].use_running_average and (model.layers[0].mean[...] == mean).all()
