"""The default variational fit on data in their own units."""

import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.inference.programmable_vi import fit

numpyro = pytest.importorskip("numpyro")
laws = numpyro.distributions
pytestmark = [pytest.mark.slow, pytest.mark.extended]
NOISE = np.random.default_rng(0).normal(size=60)


@pytest.mark.parametrize("scale", [1e-4, 1.0, 1e4])
def test_a_mean_and_its_deviation_in_any_units(scale):
    def model(y):
        mean = numpyro.sample("mean", laws.Normal(0, 1e3 * scale))
        numpyro.sample("y", laws.Normal(mean, scale).expand([60]).to_event(1), obs=y)

    def guide(y):
        deviation = numpyro.param("deviation", 1.0, constraint=laws.constraints.positive)
        numpyro.sample("mean", laws.Normal(numpyro.param("center", 0.0), deviation))

    y = scale * (50 + NOISE)
    error = scale / np.sqrt(60)
    found = fit(model, guide, y)
    assert found.success and not found.warnings and found.quality.beats_baseline and "success: True" in str(found)
    assert found.x["center"] == pytest.approx(y.mean(), abs=0.1 * error)
    assert found.x["deviation"] == pytest.approx(error, rel=0.2)


@pytest.mark.parametrize("is_automatic", [True, False])
def test_a_poisson_regression_on_a_column_in_the_thousands(is_automatic, x32):
    """Half of the rows have x = 0 and half x = 4000, so the posterior is known from the two groups' totals."""
    x = np.tile(np.float32([0, 4000]), 10)
    counts = np.tile([20, 180], 10)

    def model(x, counts):
        a, b = numpyro.sample("ab", laws.Normal(0, jnp.array([100.0, 1.0])).to_event(1))
        numpyro.sample("counts", laws.Poisson(jnp.exp(a + b * x)), obs=counts)

    def by_hand(x, counts):
        deviation = jnp.exp(numpyro.param("log_deviation", jnp.zeros(2)))
        numpyro.sample("ab", laws.Normal(numpyro.param("center", jnp.zeros(2)), deviation).to_event(1))

    guide = numpyro.infer.autoguide.AutoMultivariateNormal(model) if is_automatic else by_hand
    found = fit(model, guide, (x, counts))
    errors = np.mean(found.sample()["ab"], axis=0) - np.array([np.log(20), np.log(9) / 4000])
    assert found.success and np.all(np.abs(errors) < 0.25 / np.sqrt(200) / np.array([1, 4000]))


@pytest.mark.parametrize("samples", [None, 8], ids=["fixed draws", "stochastic"])
def test_a_narrow_second_start_does_not_collapse_the_scale_of_a_hierarchical_prior(samples, x32):
    x = np.linspace(0, 5e4, 60, dtype=np.float32)
    counts = np.random.default_rng(0).poisson(np.exp(3 + 4e-5 * x + 0.4 * NOISE))

    def model(x, counts):
        a, b = numpyro.sample("ab", laws.Normal(0, jnp.array([100.0, 1.0])).to_event(1))
        scale = numpyro.sample("scale", laws.HalfNormal(1))
        effects = numpyro.sample("effects", laws.Normal(jnp.zeros(60), scale).to_event(1))
        numpyro.sample("counts", laws.Poisson(jnp.exp(a + b * x + effects)), obs=counts)

    draws = fit(model, numpyro.infer.autoguide.AutoNormal(model), (x, counts), samples=samples).sample()
    assert draws["scale"].mean() == pytest.approx(0.4 * NOISE.std(), rel=0.25)


def test_prices_over_calendar_years_with_an_automatic_guide():
    from numpyro.infer.autoguide import AutoNormal

    years = np.arange(1960.0, 2020.0)
    prices = 2e5 + 3e3 * (years - 1990) + 1e4 * NOISE

    def model(years, prices):
        level, slope = (numpyro.sample(name, laws.Normal(0, 1e9)) for name in ("level", "slope"))
        noise = numpyro.sample("noise", laws.LogNormal(0, 10))
        numpyro.sample("prices", laws.Normal(level + slope * years, noise).to_event(1), obs=prices)

    found = fit(model, AutoNormal(model), (years, prices))
    line = np.polyfit(years, prices, 1)
    # Level and slope are so correlated that the best independent guide has a hundredth of their deviations.
    assert found.success and "the guide is too narrow" in str(found)
    assert found.x["slope_auto_loc"] == pytest.approx(line[0], abs=40)  # half a standard error
    assert np.exp(found.x["noise_auto_loc"]) == pytest.approx(np.std(prices - np.polyval(line, years)), rel=0.1)


@pytest.mark.parametrize("samples", [None, 8], ids=["fixed draws", "stochastic"])
def test_house_prices_with_a_correlated_guide(samples, x32):
    """Under priors this wide, least squares gives the posterior's means and deviations."""
    from numpyro.infer.autoguide import AutoMultivariateNormal

    def model(X, y):
        b = numpyro.sample("b", laws.Normal(np.zeros(4), 1e4).to_event(1))
        numpyro.sample("y", laws.Normal(X @ b, numpyro.sample("s", laws.HalfNormal(1e3))), obs=y)

    random = np.random.default_rng(0)
    X = np.column_stack([np.ones(60), random.normal([120, 40, 4], [30, 15, 1], (60, 3))])
    y = X @ [100, 3, -2, 20] + random.normal(0, 50, 60)
    means, squares = np.linalg.lstsq(X, y)[:2]
    deviations = np.sqrt(np.diag(np.linalg.inv(X.T @ X)) * squares / 53)

    found = fit(model, AutoMultivariateNormal(model), (np.float32(X), np.float32(y)), samples=samples)

    assert found.success and found.run.value > 0 and found.pareto_k < 0.7
    assert np.max(np.abs(found.x["auto_loc"][:4] - means) / deviations) < 0.25
    assert np.linalg.norm(found.x["auto_scale_tril"][:4], axis=1) == pytest.approx(deviations, rel=0.3)


def test_a_guide_without_second_derivatives():
    def model(counts):
        rate = numpyro.sample("rate", laws.Gamma(1.0, 1e-3))
        numpyro.sample("counts", laws.Poisson(rate).expand([3]).to_event(1), obs=counts)

    def guide(counts):
        shape, rate = (numpyro.param(name, 1.0, constraint=laws.constraints.positive) for name in ("a", "b"))
        numpyro.sample("rate", laws.Gamma(shape, rate))

    found = fit(model, guide, np.array([480, 520, 500]))
    assert found.x["a"] / found.x["b"] == pytest.approx(500, abs=13)


def test_missing_values_are_taken_where_the_model_masks_them():
    def masked(y):
        law = laws.Normal(numpyro.param("mean", 0.0), 1)
        numpyro.sample("y", law.mask(~jnp.isnan(y)), obs=jnp.nan_to_num(y))

    def unmasked(y):
        numpyro.sample("y", laws.Normal(numpyro.param("mean", 0.0), 1, validate_args=False), obs=y)

    y = jnp.array([1.0, 2.0, jnp.nan])
    assert fit(masked, lambda y: None, y).params["mean"] == pytest.approx(1.5, abs=0.05)
    with pytest.raises(InputError, match="^data"):
        fit(unmasked, lambda y: None, y)
