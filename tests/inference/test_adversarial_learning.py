"""Divergences against their definitions, a known ratio, and the losses of the games in NumPy."""

import equinox as eqx
import jax
import numpy as np
import pytest
from scipy.spatial.distance import jensenshannon
from scipy.stats import entropy, norm

from fallline import InputError, inference
from fallline.inference.joint_matching import Gaussian, Implicit, JointMatching

X, Y = np.random.default_rng(0).normal(size=(2, 20_000)).astype(np.float32)
Q = np.array([0.1, 0.3, 0.6])
P = np.array([0.5, 0.3, 0.2])
EXACT = {
    "kl": entropy(Q, P),
    "reverse-kl": entropy(P, Q),
    "js": jensenshannon(Q, P) ** 2,
    "pearson": np.sum((Q - P) ** 2 / P),
    "symmetric-kl": entropy(Q, P) + entropy(P, Q),
    "gan": Q @ np.log1p(Q / P) + P @ np.log1p(P / Q),
}


@pytest.mark.known_answer
@pytest.mark.parametrize("name", EXACT)
def test_at_the_true_ratio_each_loss_is_its_divergence(name):
    q = np.repeat(np.log(Q / P), [1, 3, 6])
    p = np.repeat(np.log(Q / P), [5, 3, 2])
    assert inference.adversarial_loss(q, p, name) == pytest.approx(EXACT[name], rel=1e-5)
    assert np.isfinite(inference.adversarial_loss(1e4 * q, 1e4 * p, name))
    if name not in ("gan", "symmetric-kl"):
        assert all(inference.adversarial_loss(c * q, c * p, name) < EXACT[name] for c in (0.9, 1.1))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_a_known_ratio_from_samples_of_unequal_size(unit):
    ratio = inference.log_ratio(unit * (X + 1), unit * Y[:8000], "quadratic")
    np.testing.assert_allclose(ratio(unit * np.arange(3.0)), np.arange(3) - 0.5, atol=0.15)
    assert ratio.divergence().value == pytest.approx(1, abs=0.15)
    assert ratio.accuracy == pytest.approx(norm.cdf(0.5), abs=0.02)


@pytest.mark.extended
@pytest.mark.slow
def test_disjoint_samples_are_warned_of():
    with pytest.warns(UserWarning, match="hardly overlap"):
        inference.log_ratio(X + 20, Y[:8000], "quadratic")


def test_a_critic_that_could_learn_its_rows_by_heart_does_not():
    ratio = inference.log_ratio(X.reshape(400, 50), Y.reshape(400, 50), "quadratic", steps=200)
    assert np.std(ratio.held_out[0]) < 1


def both_losses(laws, critics, weights, loss, drawn):
    game = JointMatching((), weights, None, 1, 7, loss, 5)
    players = dict.fromkeys(critics, lambda row: row[0] - 2 * row[1]), laws
    return jax.jit(lambda: [game.loss(i, players, drawn) for i in (0, 1)])()


@pytest.mark.parametrize("is_implicit", [False, True])
def test_the_losses_of_alice(is_implicit):
    x, a, b, z, *e = X[:50].reshape(10, 5, 1)
    laws = Implicit(lambda v: 2 * v[:1] + v[1:], 1), Implicit(lambda v: v[:1] - v[1:], 1)
    weights = {"cycle_x": 2, "cycle_z": 3, "paired_x": 5, "paired_z": 7}

    def judged(q, p):
        logistic, swapped = (np.mean(np.logaddexp(0, s * q) + np.logaddexp(0, -s * p)) for s in (-1, 1))
        return np.array([logistic / 2 - np.log(2), swapped])

    made = 2 * z + e[0]
    code = x - e[1]
    expected = judged(x - 2 * code, made - 2 * z)
    terms = (x, x, 2 * code + e[2]), (z, z, made - e[3]), (b, a, 2 * b + e[4]), (a, b, a - e[5])
    for weight, (given, right, answer) in zip(weights.values(), terms, strict=True):
        squared = np.array([0, np.mean((right - answer) ** 2)])
        expected += weight * (judged(given - 2 * right, given - 2 * answer) if is_implicit else squared)
    drawn = (x, np.hstack([a, b])), np.hstack([z, *e]), None
    critics = ["joint", *weights] if is_implicit else ["joint"]
    np.testing.assert_allclose(both_losses(laws, critics, weights, "gan", drawn), expected, rtol=1e-5)


def test_the_loss_of_the_symmetric_vae():
    x, z, e, f = X[:20].reshape(4, 5, 1)
    laws = Gaussian(lambda z: 2 * z, np.log([3.0])), Gaussian(lambda x: -x, np.log([0.5]))
    made = 2 * z + 3 * e
    code = f / 2 - x
    expected = x - 2 * code - made + 2 * z - 0.3 * (norm.logpdf(x, 2 * code, 3) + norm.logpdf(z, -made, 0.5))
    found = both_losses(laws, ["joint"], {"likelihood": 0.3}, "symmetric-kl", ((x,), np.hstack([z, e, f]), None))
    assert found[1] == pytest.approx(expected.mean(), rel=1e-5)


@pytest.mark.extended
def test_pairs_choose_the_sign_of_the_code():
    """The linear maps from N(1000, 100²) to N(0, 1) that can be undone are ± (x − 1000)/100."""
    own = eqx.nn.Linear(2, 1, key=jax.random.key(0))
    given = {"hidden": 0, "decoder": own, "critic": "quadratic", "learning_rate": 0.01, "steps": 200, "noise": 0.1}
    for sign in (1, -1):
        model = inference.alice(1000 + 100 * X, 1, pairs=([800, 1200], [-2 * sign, 2 * sign]), **given)
        np.testing.assert_allclose(model.encode([900, 1100]), [[-sign], [sign]], atol=0.1)
        assert model.reconstruction_error < 0.01 and model.told_apart < 0.56 and model.sample(1000).shape == (1000,)


@pytest.mark.parametrize(
    "given",
    [
        {"x": np.ones(9)},
        {"weight_x": -1},
        {"generator_steps": 0},
        {"loss": "hellinger"},
        {"pairs": (X[:3], np.ones((4, 2)))},
        {"decoder": eqx.nn.LayerNorm(4)},
        {"noise": -1},
    ],
)
def test_bad_input(given):
    with pytest.raises(InputError, match=f"^{next(iter(given))}: "):
        inference.alice(**{"x": X, **given})


def test_a_steep_ratio_is_reached_or_said_to_be_too_flat():
    assert inference.log_ratio(X + 3, Y[:8000], "quadratic").divergence().value == pytest.approx(9, rel=0.1)
    with pytest.warns(UserWarning, match="too flat"):
        inference.log_ratio(X + 3, Y[:8000], "quadratic", learning_rate=0.005)


@pytest.mark.extended
@pytest.mark.slow
def test_an_outlier_is_warned_of():
    with pytest.warns(UserWarning, match="outliers in column 0"):
        inference.log_ratio(np.append(X[1:], np.float32(99_999)), Y[:8000], "quadratic")


def test_columns_are_generated_in_their_own_units():
    model = inference.gan(np.column_stack([1e4 * X, Y]), hidden=0, critic="quadratic")
    np.testing.assert_allclose(model.sample(1000).std(0), [1e4, 1], rtol=0.3)


def test_divergences_precede_the_final_steps_on_the_held_out_rows(monkeypatch):
    final = inference.log_ratio(X + 1, Y[:8000], "quadratic")
    monkeypatch.setattr("fallline.inference.density_ratio.FINAL_FRACTION", 0)
    tested = inference.log_ratio(X + 1, Y[:8000], "quadratic")
    assert final.divergence().value == tested.divergence().value
    assert not np.array_equal(final.critic.vector, tested.critic.vector)
