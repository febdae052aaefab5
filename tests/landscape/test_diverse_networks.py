"""The diversity of units against formulas by hand, and the discrepancy against averages over random directions."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.landscape import discrepancy, diversify, diversity, kernel_limit

SIGNS = np.where(np.arange(12) % 2, 1.0, -1.0)


def network(w, inputs):
    return jax.nn.relu(inputs @ w.T) @ SIGNS[: len(w)].astype(inputs.dtype)


RNG = np.random.default_rng(0)
INPUTS = RNG.standard_normal((8, 4))
TARGETS = RNG.standard_normal(8)
UNITS = RNG.standard_normal((12, 4))


@pytest.mark.known_answer
def test_the_bound_is_that_of_the_extended_features():
    found = diversity(network, UNITS, INPUTS, TARGETS)
    active = INPUTS @ UNITS.T > 0
    features = (SIGNS * active)[:, :, None] * INPUTS[:, None]  # D of the paper, an example a row
    singular = np.linalg.svd(features.reshape(8, -1), compute_uv=False)
    residuals = np.maximum(INPUTS @ UNITS.T, 0) @ SIGNS - TARGETS
    slope = residuals @ features.reshape(8, -1) / 8
    assert (found.smallest, found.largest) == pytest.approx((singular[-1], singular[0]), rel=1e-6)
    assert found.loss == pytest.approx(np.mean(residuals**2) / 2)
    assert found.gradient_norm == pytest.approx(np.linalg.norm(slope))
    assert found.loss <= found.bound == pytest.approx(8 * slope @ slope / (2 * singular[-1] ** 2), rel=1e-6)


def test_collapsed_units_bound_nothing():
    found = diversity(network, np.tile(UNITS[:1], (12, 1)), INPUTS, TARGETS)
    assert found.bound == np.inf and found.rank < 8 and "stall" in str(found)


def test_the_kernel_is_the_limit_of_many_units():
    many = RNG.standard_normal((40_000, 4))
    active = (INPUTS @ many.T > 0).astype(float)
    gram = (INPUTS @ INPUTS.T) * (active @ active.T) / len(many)
    assert kernel_limit(INPUTS) == pytest.approx(np.linalg.eigvalsh(gram)[0], rel=0.05)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("d", [1, 2, 3, 10])
def test_the_discrepancy_is_the_distance_from_uniform_directions(x64, d):
    # E over random directions by sampling; on a circle a regular polygon is as uniform as n directions can be.
    u, v = np.random.default_rng(d).standard_normal((2, 200_000, d))
    cosine = np.sum(u * v, 1) / np.linalg.norm(u, axis=1) / np.linalg.norm(v, axis=1)
    expected = np.mean(((np.pi - np.arccos(np.clip(cosine, -1, 1))) / (2 * np.pi)) ** 2)
    assert float(discrepancy(jnp.eye(1, d))) == pytest.approx(0.25 - expected, abs=1e-3)
    if d == 2:
        angles = 2 * np.pi * np.arange(64) / 64
        assert 0 <= float(discrepancy(jnp.stack([jnp.cos(angles), jnp.sin(angles)], 1))) < 1e-4


def test_spread_units_keep_their_norms_and_beat_random_ones():
    clustered = np.repeat(UNITS[:3], 4, axis=0) + 0.02 * RNG.standard_normal((12, 4))
    spread = np.asarray(diversify(clustered))
    assert np.linalg.norm(spread, axis=1) == pytest.approx(np.linalg.norm(clustered, axis=1), rel=1e-5)
    assert (
        float(discrepancy(spread)) < float(discrepancy(jnp.asarray(UNITS))) < float(discrepancy(jnp.asarray(clustered)))
    )


@pytest.mark.extended
@pytest.mark.slow
def test_the_transformation_adds_the_gradient_of_the_penalty(x64):
    params = {"w": jnp.asarray(UNITS), "other": jnp.ones(2)}
    update = optax.chain(diversify(strength=0.3, where=lambda x: x["w"]), optax.sgd(1.0))
    zero = jax.tree.map(jnp.zeros_like, params)
    step, _ = update.update(zero, update.init(params), params)
    h = 1e-5
    v = RNG.standard_normal(UNITS.shape)
    slope = (discrepancy(params["w"] + h * v) - discrepancy(params["w"] - h * v)) / (2 * h)
    assert float(jnp.sum(step["w"] * v)) == pytest.approx(-0.3 * float(slope), rel=1e-6)
    assert not step["other"].any()


def test_bad_input():
    with pytest.raises(fl.InputError, match="inputs: got 8 predictions of a model with 4 parameters"):
        diversity(network, UNITS[:1], INPUTS, TARGETS)
    with pytest.raises(fl.InputError, match="targets"):
        diversity(network, UNITS, INPUTS, TARGETS[:3])
    with pytest.raises(fl.InputError, match="weights: got a unit whose weights are all 0"):
        diversify(np.zeros((3, 2)))
    with pytest.raises(fl.InputError, match="where"):
        diversify(strength=0.1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "shape", "message"),
    [
        (lambda w, x: (x - x.mean(0)) @ w, (3, 2), "depend on the other examples"),
        (lambda w, x: jnp.log(-x @ w), (3, 2), "not finite"),
        (lambda w, x: (x @ w, 1), (3, 2), "returns a tuple"),
        (lambda w, x: x @ w, (2, 3), "^targets"),
    ],
)
def test_what_would_give_a_wrong_bound_is_refused(function, shape, message):
    with pytest.raises(fl.InputError, match=message):
        diversity(function, jnp.ones((3, 2)), jnp.tri(3), jnp.ones(shape))


def test_collapsed_units_part():
    spread = np.asarray(diversify(jnp.ones((3, 2))))
    assert (spread @ spread.T / 2)[np.triu_indices(3, 1)] == pytest.approx(-0.5, abs=0.01)  # 120° apart


def test_one_large_column_does_not_hide_the_others():
    # XXᵀ = aaᵀ + I for the first column a: the least singular value is exactly 1.
    rows = np.array([[2e7, 1.0, 0.0], [3e7, 0.0, 1.0]])
    targets = np.array([3.0, -2.0])
    found = diversity(lambda w, x: x @ w, np.zeros(3), rows, targets)
    np.testing.assert_allclose([found.rank, found.smallest], [2, 1], rtol=1e-6)
