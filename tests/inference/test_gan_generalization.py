"""The birthday test and the distances of restricted critics, against closed forms."""

import jax
import numpy as np
import pandas as pd
import pytest
from scipy.stats import norm

from fallline import InputError, inference
from fallline.inference.restricted_critics import Inverses, Mixtures

X, Y = np.random.default_rng(0).normal(size=(2, 8000, 2)).astype(np.float32)
REAL = np.random.default_rng(1).normal(size=(300, 16))
EYES = np.stack([np.eye(2)] * 2)


def test_the_year_has_365_days():
    assert inference.birthday_support(507_297, 10**6, 23).count == pytest.approx(365, abs=0.01)
    never, always = (inference.birthday_support(k, 100, 2) for k in (0, 100))
    assert never.count is None and never.at_least == pytest.approx(1 / (1 - 0.025**0.01))
    assert always.count is None and always.at_most == pytest.approx(0.025**-0.01) and "at most" in str(always)


@pytest.mark.known_answer
@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_pairs_are_counted_in_any_units_and_duplicates_of_real_data_do_no_harm(unit):
    found = inference.diversity(unit * np.repeat(REAL[:20], 5, axis=0), unit * np.tile(REAL, (2, 1)))
    assert (found.collisions, found.trials, found.count) == (200, 4950, 4950 / 200)
    assert np.all(found.closest[:, 0] // 5 == found.closest[:, 1] // 5)


@pytest.mark.extended
@pytest.mark.slow
def test_intervals_hold_for_unequal_probabilities():
    rng = np.random.default_rng(0)
    p = 1 / np.arange(1, 201)
    p /= p.sum()
    found = [inference.diversity(REAL[rng.choice(200, 400, p=p)], REAL[200:], batch_size=200) for _ in range(100)]
    assert sum(each.at_least <= 1 / np.sum(p**2) <= each.at_most for each in found) >= 88  # 95 less 3 deviations


def test_no_more_duplicates_than_real_data_have_give_a_bound():
    none = inference.diversity(REAL[:100], REAL)
    assert none.count is None and none.at_least == pytest.approx(4950 / np.log(40)) and "at least" in str(none)
    some = inference.diversity(X[:2000], Y[:50])
    assert some.collisions > 0 and some.count is None
    with pytest.warns(UserWarning, match="Check the units"):
        inference.diversity(255 * REAL, REAL)


def test_one_relu_between_known_gaussians():
    for order in (1, -1):  # the class is not symmetric, so each order needs another sign
        covariances = np.stack([np.eye(2), np.diag([1.0, 9.0])])[::order]
        found = inference.gaussian_critic_distance(np.zeros((2, 2)), covariances, 1.0)
        assert found == pytest.approx(2 * norm.pdf(0), rel=1e-3)
    shifted = inference.gaussian_critic_distance([[0, 0], [0.6, 0.8]], EYES, 1.0)
    assert shifted == pytest.approx(2 * norm.cdf(2) + norm.pdf(2) - norm.cdf(1) - norm.pdf(1), rel=1e-2)


@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_one_relu_between_samples(unit):
    found = inference.critic_distance(unit * X * np.float32([1, 3]), unit * Y, starts=4)
    assert abs(found.value - unit * 2 * norm.pdf(0)) < 3 * found.error < 0.12 * unit
    same = inference.critic_distance(unit * X, unit * Y, starts=4)
    assert abs(same.value) < 3 * same.error


def test_an_exponential_family_and_its_smoothed_distance():
    found = inference.critic_distance(X + 1, Y, lambda rows: np.hstack([rows, rows**2]))
    assert abs(found.value - 2) < 3 * found.error < 0.2
    line = np.sqrt(2) * X * [1, 0]  # of spread 1, without a density
    smoothed = inference.smoothed_critic_distance(line + [0, 1], line, lambda rows: rows, noises=(0.1, 0.3))
    assert smoothed.noise == 0.1 and smoothed.value == pytest.approx(np.sqrt(1 + 0.1 * np.log(10)), rel=0.02)


def test_the_log_density_is_the_change_of_variables_and_critics_are_log_ratios(x64):
    rng = np.random.default_rng(0)
    weights = np.eye(2) + 0.3 * rng.normal(size=(2, 3, 2, 2))
    biases = rng.normal(size=(2, 3, 2))
    z = REAL[:4, :2]
    p, q = (inference.invertible_generator(*own, slope=0.3) for own in zip(weights, biases, strict=True))
    critic = Inverses(np.linalg.inv(weights)[None], biases[None], 100.0, 0.3)

    def at(z):
        return jax.jacfwd(p)(z), p.log_density(p(z)), q.log_density(p(z)), critic(p(z))[0]

    jacobian, log_p, log_q, said = map(np.asarray, jax.jit(jax.vmap(at))(z))
    np.testing.assert_allclose(log_p, norm.logpdf(z).sum(1) - np.linalg.slogdet(jacobian)[1])
    assert np.ptp(log_p - log_q - said) < 1e-8
    mixtures = Mixtures(biases[None], -np.sum(biases**2, -1)[None] / 2, 100.0)
    first, second = norm.pdf(z[0] - biases).prod(-1).sum(-1)
    np.testing.assert_allclose(jax.jit(lambda x: mixtures(x))(z[0]), np.log(first / second))


def test_wasserstein_on_a_line_and_the_samples_needed():
    x = X[:50, 0]
    y = Y[:50, 0]
    assert inference.empirical_wasserstein(x, y) == pytest.approx(np.mean(np.abs(np.sort(x) - np.sort(y))))
    assert inference.critic_samples_needed(0.5, 4) == 128**2
    assert inference.critic_samples_needed(0.5, 4, "exponential") == 16**2
    n = inference.critic_samples_needed(0.5, 2, "invertible")
    assert 16 * np.sqrt(np.log(n) / n) <= 0.5 < 16 * np.sqrt(np.log(n - 1) / (n - 1))


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("real", lambda: inference.diversity(X, np.ones((50, 2)))),
        ("real", lambda: inference.diversity(X, REAL)),
        ("batch_size", lambda: inference.birthday_support(1, 2, 1)),
        ("covariances", lambda: inference.gaussian_critic_distance(np.eye(2), np.ones((2, 2, 2)), 1)),
        ("radius", lambda: inference.gaussian_critic_distance(np.eye(2), EYES, 0.5)),
        ("weights", lambda: inference.invertible_generator(np.ones((2, 2, 3)), np.eye(2))),
        ("weights", lambda: inference.invertible_generator(np.ones((2, 2, 2)), np.eye(2))),
        ("slope", lambda: inference.invertible_generator(EYES, np.eye(2), slope=0)),
        ("noises", lambda: inference.smoothed_critic_distance(X, Y, noises=[1.0])),
        ("options", lambda: inference.critic_distance(X, Y, step=3)),
    ],
)
def test_bad_input(name, call):
    with pytest.raises(InputError, match=f"^{name}: "):
        call()


def test_neither_a_near_duplicate_in_real_data_nor_an_offset_spoils_the_count():
    copies = np.repeat(REAL[:20], 5, axis=0) + 0.01 * REAL[:100]
    real = np.vstack([REAL, REAL[0] + 1e-4])
    with jax.enable_x64(False):
        assert inference.diversity(1e9 + copies, 1e9 + real).collisions == 200


def test_tables_in_another_order_or_beyond_32_bits():
    table = pd.DataFrame(REAL)
    assert str(inference.diversity(table, table.iloc[:, ::-1])) == str(inference.diversity(table, table))
    with jax.enable_x64(False), pytest.warns(UserWarning, match="lose their precision in 32 bits"):
        inference.critic_distance(1e9 + table, 1e9 + table, np.abs)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
def test_a_collapsed_column_in_small_units_is_seen():
    found = inference.critic_distance(X * np.float32([1e4, 0]), Y * np.float32([1e4, 1]), "mixture")
    assert found.value > 5 * found.error
