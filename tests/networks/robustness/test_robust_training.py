"""The loss at the worst inputs against its closed form, in each form that a loss can have."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import adversarial

RNG = np.random.default_rng(0)
X = RNG.uniform(size=(5, 3))
Y = np.array([1.0, -1, 1, 1, -1])
W = RNG.normal(size=3)


def losses(w, batch):
    x, y = batch
    return jnp.logaddexp(0.0, -y * (x @ w))


def mean(w, x, y):
    return jnp.mean(losses(w, (x, y)))


def with_more(w, x, y, key, *, scale):
    return scale * mean(w, x, y), {"rows": len(x), "key": key}


@pytest.mark.known_answer
@pytest.mark.parametrize(
    ("p", "q", "form"),
    [
        (2, 2, lambda w: jnp.mean(adversarial(losses, 0.3, 2)(w, (X, Y)))),
        (np.inf, 1, lambda w: adversarial(mean, 0.3, steps=1)(w, X, Y)),
        (np.inf, 1, lambda w: adversarial(with_more, 0.3, key=0)(w, X, Y, jax.random.key(0), scale=2.0)[0] / 2),
    ],
    ids=["one number for each row", "their mean", "more results, from more arguments"],
)
def test_of_a_linear_classifier_it_is_the_loss_of_smaller_margins(p, q, form, x64):
    norm = np.linalg.norm(W, q)
    slope = W / np.linalg.norm(W) if p == 2 else np.sign(W)
    shares = 1 / (1 + np.exp(Y * (X @ W) - 0.3 * norm))
    value, gradient = jax.jit(jax.value_and_grad(form))(W)
    assert float(value) == pytest.approx(np.mean(-np.log1p(-shares)), rel=1e-9)
    np.testing.assert_allclose(gradient, (shares @ (0.3 * slope - Y[:, None] * X)) / 5, rtol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
def test_models_train_in_the_loops_of_their_libraries():
    x = jnp.asarray(X, jnp.float32)
    y = jnp.asarray(Y > 0, int)

    def loss(model, x, y):
        scores = jax.vmap(model)(x)
        return jnp.mean(optax.softmax_cross_entropy_with_integer_labels(scores, y))

    robust = adversarial(loss, 0.05, steps=2, lower=0, upper=1)
    first = eqx.nn.Linear(3, 2, key=jax.random.key(0))
    second = nnx.Linear(3, 2, rngs=nnx.Rngs(0))
    value, slope = eqx.filter_jit(eqx.filter_value_and_grad(robust))(first, x, y)
    assert value > loss(first, x, y) and jnp.any(slope.weight != 0)
    value, slope = nnx.jit(nnx.value_and_grad(robust))(second, x, y)
    assert value > loss(second, x, y) and jnp.any(slope["kernel"][...] != 0)


@pytest.mark.extended
@pytest.mark.slow
def test_inputs_outside_of_the_box_are_refused_and_have_no_loss_in_compiled_code(x64):
    robust = adversarial(losses, 0.1, lower=0, upper=1)
    outside = X.copy()
    outside[1] *= 255
    with pytest.raises(fl.InputError, match="x: got values from .* expected values between `lower` and `upper`"):
        robust(W, (outside, Y))
    np.testing.assert_array_equal(np.isnan(jax.jit(robust)(W, (outside, Y))), np.arange(5) == 1)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"loss": 3}, "loss: got 3"),
        ({"radius": -1}, "radius: got -1"),
        ({"p": 1}, "p: got 1"),
        ({"steps": 0}, "steps: got 0"),
    ],
)
def test_bad_arguments_are_refused_when_the_loss_is_made(change, words):
    with pytest.raises(fl.InputError, match=words):
        adversarial(**{"loss": mean, "radius": 0.1, **change})


def test_labels_before_the_inputs_are_refused():
    with pytest.raises(fl.InputError, match=r"x: got int.*expected floating inputs"):
        adversarial(mean, 0.1)(W, np.arange(5), X)


def test_a_flax_model_in_training_mode_is_attacked_without_changing_its_state():
    rngs = nnx.Rngs(0)
    model = nnx.Sequential(nnx.BatchNorm(2, momentum=0.5, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
    nnx.jit(nnx.grad(adversarial(lambda model, x: jnp.mean(model(x)), 0.5)))(model, jnp.ones((3, 2)))
    np.testing.assert_allclose(model.layers[0].mean[...], 0.75)  # one update, by the worst inputs


def test_equal_bounds_leave_the_inputs_as_they_are():
    ones = np.ones_like(X)
    assert adversarial(mean, 0.1, lower=1, upper=1)(W, ones, Y) == pytest.approx(mean(W, ones, Y))
