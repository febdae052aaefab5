"""The density of a draw against NumPyro's, and the verdict on a guide against known posteriors."""

import jax
import numpy as np
import pytest
from scipy import stats

from fallline.inference._draws import draw_with_log_density
from fallline.inference._importance_check import check_guide, estimate_pareto_shape

dist = pytest.importorskip("numpyro").distributions
FACTOR = np.array([[1.0, 0.0], [0.5, 2.0]])
FAMILIES = {
    "expanded": lambda mean: dist.Laplace(mean, 2.0).expand([3, 2]).to_event(1),
    "multivariate": lambda mean: dist.MultivariateNormal(mean, scale_tril=np.stack([FACTOR, 2 * FACTOR])),
    "low rank": lambda mean: dist.LowRankMultivariateNormal(mean, FACTOR[:, :1], FACTOR[1]),
    "transformed": lambda mean: dist.TransformedDistribution(
        dist.Normal(mean, 2.0), dist.transforms.LowerCholeskyAffine(FACTOR[1], FACTOR)
    ),
}


@pytest.mark.parametrize("family", FAMILIES)
def test_a_draw_has_its_density_even_where_rounding_hides_its_noise(family, x64):
    @jax.jit
    def draw_both_ways(mean, key):
        distribution = FAMILIES[family](mean)
        value = distribution.sample(key, (2,))
        return draw_with_log_density(distribution, key, (2,)), value, distribution.log_prob(value)

    draw, value, log_density = draw_both_ways(np.ones(2), jax.random.key(0))
    far_draw, _, _ = draw_both_ways(np.full(2, 1e20), jax.random.key(0))
    np.testing.assert_allclose(draw.value, value)
    np.testing.assert_allclose([draw.log_density, far_draw.log_density], [log_density, log_density])


@pytest.mark.parametrize("shape", [-0.3, 0.4, 1.2])
def test_the_shape_of_a_pareto_distribution(shape):
    weights = stats.genpareto.ppf((np.arange(4000) + 0.5) / 4000, shape)
    assert estimate_pareto_shape(np.log(weights)) == pytest.approx(shape, abs=0.05)


@pytest.mark.parametrize(
    ("mean", "deviation", "words"),
    [(0, 1, ""), (0.1, 1.05, ""), (0.6, 1, "mean of 'z'"), (0, 1.6, "too narrow"), (0, 20, "too narrow")],
)
def test_a_standard_normal_guide_for_another_normal(mean, deviation, words):
    z = np.random.default_rng(0).normal(size=(4000, 1))
    warnings = check_guide(stats.norm.logpdf(z, mean, deviation) - stats.norm.logpdf(z), {"z": z}, 1).warnings
    assert bool(warnings) == bool(words) and words in "".join(warnings)


@pytest.mark.parametrize(("deviation", "words"), [(0.5, "too wide"), (2.0, "misses a tail")])
def test_heavy_weights_in_many_dimensions_are_blamed_on_the_right_side(deviation, words):
    z = np.random.default_rng(0).normal(size=(4000, 200))
    log_weights = np.sum(stats.norm.logpdf(z, 0, deviation) - stats.norm.logpdf(z), axis=1, keepdims=True)
    assert words in check_guide(log_weights, {"z": z[:, ::3]}, 200).warnings[0]


def test_means_hold_without_a_correlation_but_not_in_a_funnel():
    z = np.random.default_rng(0).normal(size=(4000, 10))
    correlated = check_guide(-0.49 * (z.sum(axis=1) ** 2 - (z**2).sum(axis=1))[:, None], {"z": z}, 10)
    log_funnel = stats.norm.logpdf(z[:, 1:], 0, np.exp(z[:, :1] / 3)) - stats.norm.logpdf(z[:, 1:])
    funnel = check_guide(log_funnel.sum(axis=1, keepdims=True) + 0.49 * z[:, :1] ** 2, {"z": z}, 10)
    assert correlated.warnings and correlated.has_reliable_means
    assert "too narrow" not in funnel.warnings[0] and not funnel.has_reliable_means


@pytest.mark.parametrize("correlation", [0.0, 0.95])
def test_a_correlated_pair_is_noticed_among_many_nearly_right_values(correlation):
    random = np.random.default_rng(0)
    coefficients, effects = random.normal(size=(4000, 2)), random.normal(size=(4000, 100))
    log_weights = correlation * coefficients.prod(axis=1) + 3 * random.normal(size=4000)
    found = check_guide(log_weights[:, None], {"effects": effects, "coefficients": coefficients}, dimension=300)
    assert found.pareto_k > 0.7 and found.has_reliable_means
    assert ["'coefficients'" in warning for warning in found.warnings] == [True] * bool(correlation)
