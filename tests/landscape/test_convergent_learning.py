"""Matchings of units against permutations, SciPy and scikit-learn."""

import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import linear_sum_assignment
from scipy.optimize import minimize as scipy_minimize

from fallline import InputError
from fallline.landscape import convergent_learning, match_units

RNG = np.random.default_rng(0)
HIDDEN = RNG.standard_normal((600, 8))
FIRST = np.maximum(HIDDEN @ RNG.standard_normal((8, 10)) + 0.2, 0)
ORDER = RNG.permutation(10)
OTHER = np.maximum(HIDDEN @ RNG.standard_normal((8, 12)) + 0.2, 0)


@pytest.mark.known_answer
def test_a_permuted_copy_in_other_units_is_found():
    """Also with means far above the deviations, in 32 bits, where products would cancel."""
    copy = (1e-6 * FIRST[:, ORDER] + 1e-4).astype(np.float32)
    for first, second in ((FIRST, copy), (1e6 * FIRST, FIRST[:, ORDER])):
        match = match_units(first, second)
        for matching in (match.greedy, match.one_to_one):
            np.testing.assert_array_equal(matching.partners, np.argsort(ORDER))
            np.testing.assert_allclose(matching.values, 1, atol=1e-5)
    np.testing.assert_array_equal(FIRST[:, ORDER][:, match.one_to_one.partners], FIRST)


def test_against_numpy_and_scipy():
    match = match_units(FIRST, jnp.asarray(OTHER, jnp.float32))
    expected = np.corrcoef(FIRST.T, OTHER.T)
    np.testing.assert_allclose(match.correlation, expected[:10, 10:], atol=1e-6)
    rows, columns = linear_sum_assignment(-expected[:10, 10:])
    np.testing.assert_array_equal(match.one_to_one.partners, columns)
    np.testing.assert_allclose(match.one_to_one.mean, expected[rows, 10 + columns].mean(), atol=1e-6)
    assert match.greedy.mean >= match.one_to_one.mean > match.shuffled.greedy.mean + 0.1
    back = match.reversed.one_to_one
    assert np.sum(back.partners < 0) == 2  # 12 units, 10 partners
    own = expected[:10, :10] - 2 * np.eye(10)
    np.testing.assert_array_equal(match.within[0].partners, np.argmax(own, axis=1))


def test_positions_are_samples_and_images_stay_whole():
    images = FIRST.reshape(60, 2, 5, 10)
    match = match_units(images, OTHER.reshape(60, 2, 5, 12))
    np.testing.assert_allclose(match.correlation, match_units(FIRST, OTHER).correlation, atol=1e-12)
    shuffled = match.shuffled.layers[1].rows.reshape(60, 10, 12)
    np.testing.assert_array_equal(np.sort(shuffled[:, 0, 0]), np.sort(OTHER.reshape(60, 10, 12)[:, 0, 0]))
    assert any(np.array_equal(shuffled[0], image) for image in OTHER.reshape(60, 10, 12))


def test_constant_units_count_as_nothing():
    first = FIRST.copy()
    second = OTHER.astype(np.float32)
    first[:, 3] = 0.1
    second[:, 0] = 0.0
    second[:, 5] = 7.3
    match = match_units(first, second)
    assert [part.tolist() for part in match.dead] == [[3], [0, 5]]
    assert match.one_to_one.partners[3] == match.greedy.partners[3] == -1
    assert not {0, 5} & set(match.one_to_one.partners.tolist())
    assert np.isfinite(match.correlation).all() and np.isfinite(match.predict().errors).all()
    assert match.predict((0.0,)).errors[0, 5] == 1 and "count as 0: 0, 5" in str(match)


def test_units_of_opposite_sign():
    waves = np.tanh(HIDDEN)
    flipped = waves[:, ::-1] * np.array([1, -1] * 4)
    assert match_units(waves, flipped).one_to_one.mean < 0.6
    match = match_units(waves, flipped, signed=False)
    np.testing.assert_allclose(match.one_to_one.values, [-1, 1] * 4, atol=1e-12)
    np.testing.assert_allclose([match.greedy.mean, match.one_to_one.mean], 1)


def test_dense_prediction_is_least_squares_on_the_other_half():
    """It sees through an invertible linear map, which one-to-one matching does not."""
    mixed = FIRST @ RNG.standard_normal((10, 10))
    match = match_units(mixed, FIRST)
    found = match.predict((0.0, 0.1, 0.5))
    np.testing.assert_allclose(found.errors[0], 0, atol=1e-9)
    assert found.one_to_one > 0.3 and found.used[0] > 3 * found.used[2]
    assert np.all(np.diff(found.error) > 0) and "penalty" in str(found)
    noise = match_units(RNG.standard_normal((40, 5)), RNG.standard_normal((40, 3))).predict((0.0, 2.0))
    assert noise.error[0] > noise.error[1] and not noise.weights[1].any()


def test_sparse_weights_minimize_the_penalized_error():
    found = match_units(FIRST, OTHER).predict((0.05,)).weights[0][:, 0]
    fitted = np.random.default_rng(0).permutation(600)[:300]
    x = (FIRST - FIRST.mean(0)) / FIRST.std(0)
    y = (OTHER[:, 0] - OTHER[:, 0].mean()) / OTHER[:, 0].std()

    def objective(parts):  # w = u − v with u, v ≥ 0
        w = parts[:10] - parts[10:]
        return np.mean((y[fitted] - x[fitted] @ w) ** 2) / 2 + 0.05 * np.sum(parts)

    expected = scipy_minimize(objective, np.zeros(20), bounds=[(0, None)] * 20, tol=1e-12).x
    np.testing.assert_allclose(found, expected[:10] - expected[10:], atol=2e-3)


def test_clusters_of_separate_groups():
    """Three groups of units that follow one signal each, in both networks; a constant unit is in none."""
    signals = RNG.standard_normal((500, 3))
    groups = np.array([0, 0, 0, 1, 1, 2, 2, 2])
    layers = [signals[:, groups] + 0.3 * RNG.standard_normal((500, 8)) for _ in range(2)]
    match = match_units(np.column_stack([layers[0], np.ones(500)]), layers[1])
    clusters = match.clusters()
    assert clusters.first[-1] == -1
    for labels in (clusters.first[:-1], clusters.second):
        assert len({*zip(labels.tolist(), groups.tolist(), strict=True)}) == 3
    assert clusters.mixed == 1 and sorted(clusters.counts.tolist()) == [[2, 2], [3, 3], [3, 3]]
    assert match.hierarchy().shape == (16, 4)


def test_mutual_information():
    """Of a unit with itself it is the entropy of its bins, and of independent units nothing."""
    x = np.maximum(RNG.standard_normal((4000, 2)), 0)
    x[:, 1] = np.maximum(x[:, 0] + RNG.standard_normal(4000), 0)
    found = match_units(x, np.column_stack([x[:, 1], RNG.standard_normal(4000)])).mutual_information(4)
    codes = [np.where(v > 0, 1 + np.searchsorted(np.quantile(v[v > 0], [0.25, 0.5, 0.75]), v), 0) for v in x.T]
    joint = np.histogram2d(*codes, bins=5)[0] / 4000
    expected = np.sum(joint * np.log(joint / np.outer(joint.sum(1), joint.sum(0))))
    np.testing.assert_allclose(found[0, 0], expected - 16 / 8000, atol=1e-6)
    zero = np.mean(codes[1] == 0)
    entropy = -zero * np.log(zero) - (1 - zero) * np.log((1 - zero) / 4)
    np.testing.assert_allclose(found[1, 0], entropy, atol=2e-3)
    assert np.all(found[:, 1] < 3e-3)


def test_what_several_networks_have():
    found = convergent_learning([FIRST, FIRST[:, ORDER[:5]], FIRST[:, ORDER[1:]]])
    common = np.isin(np.arange(10), ORDER[1:5])
    assert np.all((found.found > 0.999) == common) and "2 other networks" in str(found)


def test_the_untrained_networks_stand_beside():
    match = match_units(FIRST, OTHER, untrained=(FIRST[:, :3], OTHER[:, :2]))
    np.testing.assert_allclose(match.untrained.correlation, match.correlation[:3, :2])
    assert "before training" in str(match) and match.reversed.untrained.correlation.shape == (2, 3)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: match_units(FIRST, OTHER[:-1]), r"second: got shape \(599, 12\)"),
        (lambda: match_units(FIRST[:1], OTHER[:1]), "first: got float64.1,10.; expected .* at least two examples"),
        (lambda: match_units(FIRST, np.where(OTHER > 3, np.nan, OTHER)), "second: got .* NaN"),
        (lambda: match_units(FIRST, (1e30 * OTHER).astype(np.float32)), "second: got numbers whose squares overflow"),
        (lambda: match_units(FIRST, OTHER).predict((-1.0,)), "penalties: got -1"),
        (lambda: match_units(FIRST, OTHER).clusters(23), "k: got 23; expected .* 22"),
        (lambda: convergent_learning([FIRST]), "networks: got list; expected at least two"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()
