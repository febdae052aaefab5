"""Normal guides on fixed draws, against optima in closed form."""

import dataclasses

import jax
import numpy as np
import pytest

from fallline import InputError
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.inference import fit
from fallline.inference._fixed_draws import FixedDraws

numpyro = pytest.importorskip("numpyro")
dist = numpyro.distributions
guides = numpyro.infer.autoguide


def run_rounds(potential, factor, dtype=float):
    method = FixedDraws(potential, np.dtype(dtype), seed=0)
    state = method.start(np.ones(len(factor)), factor)
    while not (state.has_converged or state.has_failed):
        state = method.take_round(state, 0)
    return state


@pytest.mark.parametrize("is_full", [False, True])
def test_a_correlated_normal_in_uneven_units(is_full):
    units = np.array([1e-4, 1.0, 1e4])
    covariance = np.outer(units, units) * (0.999 + 0.001 * np.eye(3))
    precision = np.linalg.inv(covariance)

    def potential(z):
        gradients = (z - 30 * units) @ precision
        return np.vecdot(gradients, z - 30 * units) / 2, gradients

    state = run_rounds(potential, np.eye(3) if is_full else np.ones(3))
    assert state.has_converged and state.mean / units == pytest.approx(30, abs=0.01)
    expected = np.linalg.cholesky(covariance) if is_full else np.diag(precision) ** -0.5
    np.testing.assert_allclose(state.factor, expected, rtol=0.01)


def test_independent_widths_do_not_hide_the_ridge_of_a_parabola_in_calendar_years():
    years = np.arange(1960, 2020, dtype=np.float32)
    X = np.float32(np.vander(years, 3))

    def potential(z):
        residuals = np.float32(z) @ X.T - 0.002 * (years - 1990) ** 2
        return np.vecdot(residuals, residuals) / 2, residuals @ X

    state = run_rounds(potential, np.ones(3), np.float32)
    assert state.has_converged and state.mean[0] == pytest.approx(0.002, abs=1e-4)  # a fifth of a deviation


def test_fresh_draws_correct_the_fit_to_a_skewed_density():
    """For U = exp(z) − z, the best normal distribution is N(−1/2, 1)."""
    state = run_rounds(lambda z: (np.sum(np.exp(z) - z, axis=1), np.exp(z) - 1), np.ones(200))
    assert state.has_converged
    assert state.mean == pytest.approx(-0.5, abs=0.05) and state.factor == pytest.approx(1, abs=0.15)


def test_an_improper_density_does_not_converge():
    assert run_rounds(lambda z: (z[:, 0] ** 2 / 2, z * [1, 0]), np.ones(2)).has_failed


def model(y):
    """The posterior of log(size) is N(y / 2, 1/2), and the evidence is N(y; 0, 2)."""
    with numpyro.plate("rows", 2):
        numpyro.sample("y", dist.Normal(jax.numpy.log(numpyro.sample("size", dist.LogNormal()))), obs=y)


Y = np.array([2.0, -4.0])


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("family", ["AutoNormal", "AutoDiagonalNormal", "AutoMultivariateNormal"])
def test_an_automatic_guide_reaches_the_evidence(family):
    guide = getattr(guides, family)(model)
    found = fit(model, guide, Y)
    assert found.success and "deterministic ADVI" in found.algorithm and "Giordano" in found.bibtex()
    assert found.quality.value == pytest.approx(-5 - np.log(4 * np.pi), abs=1e-3)
    assert np.log(guide.median(found.params)["size"]) == pytest.approx(Y / 2, abs=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_a_stopped_fit_resumes_with_its_own_data_only(tmp_path):
    def run(y=Y, **options):
        return fit(model, guides.AutoNormal(model), y, **options)

    assert not run(checkpoint=tmp_path, seconds=1e-9).success
    jax.tree.map(np.testing.assert_array_equal, run(checkpoint=tmp_path).params, run().params)
    with pytest.raises(InputError, match="its data is different"):
        run(Y + 1, checkpoint=tmp_path)


@pytest.mark.extended
@pytest.mark.slow
def test_the_papers_form_takes_stochastic_steps_and_an_older_run_restarts_on_fixed_draws(tmp_path, monkeypatch):
    guide = guides.AutoNormal(model)
    with monkeypatch.context() as patch:
        patch.setitem(REVISIONS, "variational fit", 1)
        published = fit(model, guide, Y, steps=2, paper=True, checkpoint=tmp_path)
    assert published.algorithm == "Programmable variational inference"
    with pytest.warns(UserWarning, match="has changed"):
        restarted = fit(model, guide, Y, checkpoint=tmp_path)
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=0.02), restarted.params, fit(model, guide, Y).params
    )


@pytest.mark.extended
@pytest.mark.slow
def test_a_copy_with_other_parameters_draws_from_them():
    found = fit(model, guides.AutoNormal(model), Y)
    moved = dataclasses.replace(found, params=found.params | {"size_auto_loc": np.full(2, 5.0)})
    assert np.log(moved.sample(1000)["size"]).mean(axis=0) == pytest.approx(5, abs=0.1)


@pytest.mark.extended
@pytest.mark.slow
def test_a_models_own_noise_is_averaged_although_it_has_no_effect_at_the_start():
    def model(y):
        gain = jax.numpy.where(jax.random.bernoulli(numpyro.prng_key()), 3.0, 1.0)
        numpyro.sample("y", dist.Normal(gain * numpyro.sample("mean", dist.Normal(0, 10))), obs=y)

    guide = guides.AutoNormal(model, init_loc_fn=numpyro.infer.init_to_mean)
    found = fit(model, guide, np.full(40, 2.0, np.float32), steps=600)
    assert found.params["mean_auto_loc"] == pytest.approx(2.0 * 2 / 5, abs=0.06)  # y E[gain] / E[gain²]


@pytest.mark.extended
@pytest.mark.slow
def test_a_scan_that_only_passes_its_key_on_keeps_the_fixed_draws():
    from numpyro.contrib.control_flow import scan

    def model(y):
        drift = numpyro.sample("drift", dist.Normal(0, 10))
        scan(lambda last, value: (numpyro.sample("y", dist.Normal(last + drift), obs=value), None), 0.0, y)

    found = fit(model, guides.AutoNormal(model), 2 * jax.numpy.arange(1.0, 21.0))
    assert found.status.algorithm_ids == ("deterministic-advi",)
    assert found.params["drift_auto_loc"] == pytest.approx(2, abs=0.02)
