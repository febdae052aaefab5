"""Attacks and proofs against the closed form for linear classifiers, and between each other for networks."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import fallline as fl
from fallline.networks import robust_accuracy

RNG = np.random.default_rng(0)
X = RNG.uniform(size=(60, 4)).astype(np.float32)
NET = [(RNG.normal(size=(b, a)).astype(np.float32), RNG.normal(size=b).astype(np.float32)) for a, b in ((4, 9), (9, 3))]
RADII = [0.1, 0.02]


def scores(x, net=NET):
    (a, b), (c, d) = net
    return np.maximum(x @ a.T + b, 0) @ c.T + d


Y = np.argmax(scores(X), axis=1)
Y[::10] = (Y[::10] + 1) % 3  # a tenth is wrong


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("p", "q"), [(np.inf, 1), (2, 2)])
def test_of_a_linear_classifier_both_numbers_are_exact(p, q):
    weights = RNG.normal(size=(2, 4)).astype(np.float32)
    bias = np.float32([0.1, -0.1])
    y = np.argmax(X @ weights.T + bias, axis=1)
    y[:6] = 1 - y[:6]
    margins = np.where(y == 1, 1, -1) * (X @ (weights[1] - weights[0]) + bias[1] - bias[0])
    reach = np.linalg.norm(weights[1] - weights[0], q)
    found = robust_accuracy([(weights, bias)], X, y, [0.05, 0.1, 0.2], p)
    exact = [np.mean(margins > radius * reach) for radius in (0.05, 0.1, 0.2)]
    assert found.clean == 0.9 and 0.1 < exact[2] < exact[0] < 0.9
    np.testing.assert_allclose([found.attacked, found.proved], [exact, exact])


def test_more_effort_never_leaves_more_and_what_is_proved_holds():
    few, more, most = (robust_accuracy(NET, X, Y, RADII, steps=a, restarts=b) for a, b in ((1, 1), (5, 1), (5, 4)))
    assert (few.attacked >= more.attacked).all() and (more.attacked >= most.attacked).all()
    assert robust_accuracy(NET, X, Y, RADII, steps=1, restarts=0).attacked[0] > most.attacked[0]
    assert (most.proved <= most.attacked).all() and 0 < most.proved[0] < most.proved[1] < most.clean == 0.9
    changes = 0.1 * RNG.choice([-1, 1], size=(300, 1, 4))
    assert most.proved[0] <= np.mean((np.argmax(scores(X + changes), axis=2) == Y).all(axis=0))
    assert not most.has_masked_gradients
    assert "under attack" in str(most) and f"{most.proved[0]:.1%}" in str(most)


def test_a_box_leaves_fewer_changes():
    free = robust_accuracy(NET, X, Y, 0.2)
    boxed = robust_accuracy(NET, X, Y, 0.2, lower=0, upper=1)
    assert free.attacked <= boxed.attacked and free.proved < boxed.proved
    narrow = robust_accuracy(NET, X / 100, Y, 5.0, lower=0, upper=0.01)
    assert robust_accuracy(NET, X / 100, Y, 5.0).attacked < narrow.attacked == narrow.clean
    with pytest.raises(fl.InputError, match="x: got values from .* expected values between `lower` and `upper`"):
        robust_accuracy(NET, 255 * X, Y, 0.2, lower=0, upper=1)


@pytest.mark.extended
@pytest.mark.slow
def test_attacks_from_another_network_break_less():
    other = [(a + RNG.normal(size=a.shape).astype(np.float32), b) for a, b in NET]
    own, same, transferred = (
        robust_accuracy(NET, X, Y, 0.1, source=source, loss="cross-entropy", prove=False).attacked
        for source in (None, NET, other)
    )
    assert own <= same < transferred  # A source gets no targeted attacks.


@pytest.mark.extended
@pytest.mark.slow
def test_models_of_each_kind_and_probabilities_in_place_of_scores():
    wanted = robust_accuracy(NET, X, Y, RADII)
    (a, b), (c, d) = jax.tree.map(jnp.asarray, NET)
    mlp = eqx.nn.MLP(4, 3, 9, 1, key=jax.random.key(0))
    mlp = eqx.tree_at(lambda m: [w for layer in m.layers for w in (layer.weight, layer.bias)], mlp, [a, b, c, d])
    first = nnx.Linear(4, 9, rngs=nnx.Rngs(0))
    last = nnx.Linear(9, 3, rngs=nnx.Rngs(0))
    first.kernel[...] = a.T
    first.bias[...] = b
    last.kernel[...] = c.T
    last.bias[...] = d
    for model in (mlp, nnx.Sequential(first, jax.nn.relu, last)):
        found = robust_accuracy(model, X, Y, RADII)
        np.testing.assert_allclose([found.attacked, found.proved], [wanted.attacked, wanted.proved])
    sure = robust_accuracy(lambda x: jax.nn.softmax(30 * mlp(x)), X, Y, RADII)  # for rows of x it would fail
    np.testing.assert_allclose(sure.attacked, wanted.attacked, atol=0.02)
    assert not sure.proved.any() and "nothing is certified: model: got" in str(sure)


def test_an_attack_that_sees_nothing_says_so():
    found = robust_accuracy(lambda x: jnp.round(mean_and_rest(x)), X, (X.mean(axis=1) > 0.5).astype(int), 1e-3)
    assert found.unseen[0] == found.attacked[0] > 0.9
    assert "nothing is known of" in str(found)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("p", "q", "radius", "leak"), [(np.inf, 1, 0.05, -1e-3), (2, 2, 0.3, 0)])
@pytest.mark.optimized
def test_a_masked_gradient_is_no_robustness(p, q, radius, leak):
    random = np.random.default_rng(0)
    images = random.uniform(-0.5, 0.5, (100, 2, 6, 6)).astype(np.float32)
    weights = random.normal(size=72).astype(np.float32)
    margins = images.reshape(100, -1) @ weights

    def rounding(x):
        return jnp.array([0, weights @ (jnp.round(255 * x) / 255 + leak * x).ravel()])

    found = robust_accuracy(rounding, images, 1 * (margins > 0), radius, p, prove=False)
    exact = np.mean(np.abs(margins) > radius * np.linalg.norm(weights, q))
    assert 0.1 < exact < 0.5 and found.attacked[0] == pytest.approx(exact, abs=0.021)
    assert found.has_masked_gradients and "may be too high" in str(found)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("p", "radii"), [(np.inf, [0.4, 1]), (2, [3.9, 6])])
@pytest.mark.optimized
def test_a_class_far_behind_is_reached_through_rounding(p, radii):
    """Class 1 leads but never wins. Class 2 wins only if all 64 entries are rounded to its signs."""
    signs = np.random.default_rng(0).choice([-1, 1], 64)

    def rounding(x):
        agreement = jnp.round(x) @ signs
        return jnp.stack([0, -1 - agreement / 100, agreement - 63.5])

    result = robust_accuracy(rounding, np.zeros((4, 64)), np.zeros(4), radii, p, prove=False)
    assert result.attacked.tolist() == [1, 0]


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_a_class_far_behind_is_reached_along_the_bounds():
    """Class 1 leads but never wins. Class 2 gains 2 within the radius, if no length goes to the entries that stay 0."""
    weights = np.zeros((3, 200), np.float32)
    weights[2] = np.tile([0.2, -1], 100)
    model = [(weights, np.float32([0, -0.01, -1.98]))]
    result = robust_accuracy(model, np.zeros((1, 200)), [0], [0.98, 1], 2, lower=0, prove=False)
    assert result.attacked.tolist() == [1, 0]


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_the_length_goes_to_the_entries_that_are_nearest_to_a_threshold():
    """Twelve of 64 entries must pass 0.5. Sixteen are 0.1 below it, so that this takes a length of 0.346."""
    rows = np.random.default_rng(0).permuted(np.tile([0.4, 0.2, 0.2, 0.2], (8, 16)), axis=1)

    def counting(x):
        return jnp.stack([11.5, jnp.sum(x > 0.5)])

    result = robust_accuracy(counting, rows, np.zeros(8), [0.34, 0.38], 2, prove=False)
    assert result.attacked.tolist() == [1, 0]


class Logistic(nnx.Module):
    def __init__(self, weights):
        self.weights = nnx.Param(jnp.asarray(weights))

    def __call__(self, x):
        return nnx.sigmoid((x - 0.5) @ self.weights[...])


WEIGHTS = np.array([1, -2, 0.5, 1], np.float32)
SINGLE_OUTPUTS = {
    "logit": lambda: [(WEIGHTS[None], -WEIGHTS.sum(keepdims=True) / 2)],
    "saturated sigmoid": lambda: lambda x: jax.nn.sigmoid(300 * (x[None] - 0.5) @ WEIGHTS)[0],
    "other probability": lambda: lambda x: (1 + jnp.tanh((x - 0.5) @ WEIGHTS)) / 2,
    "Flax": lambda: Logistic(WEIGHTS),
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("kind", SINGLE_OUTPUTS)
def test_a_single_output_is_a_logit_or_a_probability(kind):
    logits = (X - 0.5) @ WEIGHTS
    labels = np.sign(logits)[:, None] if kind == "logit" else logits > 0
    result = robust_accuracy(SINGLE_OUTPUTS[kind](), X, labels, 0.1, steps=5, restarts=0)
    expected = np.mean(np.abs(logits) > 0.1 * np.abs(WEIGHTS).sum())
    assert result.clean == 1 and result.attacked[0] == expected
    assert result.proved[0] == (0 if kind == "other probability" else expected)  # tanh has no linear bounds


def test_small_positive_logits_are_no_probabilities():
    model = [(WEIGHTS[None] / 100, np.array([0.1], np.float32))]
    assert robust_accuracy(model, X, np.ones(len(X)), 0.1, steps=5, restarts=0, prove=False).clean == 1


def test_batches_stand_for_inputs_and_labels():
    pairs = [(X[:50], Y[:50]), (X[50:], Y[50:])]
    dictionaries = ({"labels": y, "pixel_values": x} for x, y in pairs)
    expected = str(robust_accuracy(NET, X, Y, RADII))
    assert str(robust_accuracy(NET, pairs, RADII)) == str(robust_accuracy(NET, dictionaries, radii=RADII)) == expected
    with pytest.raises(fl.InputError, match="X: got a batch that is no pair"):
        robust_accuracy(NET, [X], RADII)


def mean_and_rest(x):
    return jnp.stack([1 - jnp.mean(x), jnp.mean(x)])


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"model": 3}, "model: got int"),
        ({"model": lambda x: jnp.outer(x, x)}, "model: got .* which returns"),
        ({"model": NET[1:]}, "model: got DenseNetwork, which fails with"),
        ({"X": X[0]}, "model: got"),
        ({"y": Y + 1}, "y: got the label 3; expected a label from 0 to 2 for each of the 60 inputs"),
        ({"y": Y[:5]}, r"y: got .*\[5\]"),
        ({"radii": [0.1, -0.1]}, "radii: got -0.1"),
        ({"steps": 0}, "steps: got 0"),
        ({"p": 1}, "p: got 1"),
        ({"loss": "hinge"}, "loss: got 'hinge'"),
        ({"source": 3}, "source: got int"),
        ({"source": [(np.eye(2, 4), None)]}, "source: got a model of 2 classes; expected one of 3"),
    ],
)
def test_bad_input(change, words, x32):
    with pytest.raises(fl.InputError, match=words):
        robust_accuracy(**{"model": NET, "X": X, "y": Y, "radii": 0.1, **change})
