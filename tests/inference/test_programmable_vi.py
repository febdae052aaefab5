"""Programmable variational inference against sums over all outcomes and conjugate posteriors."""

import itertools
import sys

import jax
import jax.numpy as jnp
import numpy as np
import numpyro
import numpyro.distributions as dist
import optax
import pandas as pd
import pytest
from numpyro import param, plate, sample
from numpyro.contrib.control_flow import scan
from numpyro.infer.autoguide import AutoNormal
from scipy.special import expit
from scipy.stats import norm

from conformance.checks import compilations
from fallline import optimizer
from fallline.core.errors import InputError
from fallline.inference import elbo, expectation, fit, iwelbo, marginal, p_wake, q_wake, strategy
from fallline.inference.choices import ProgramRun
from fallline.inference.objectives import add_cost, importance, log_density, resample, simulate

pytestmark = pytest.mark.usefixtures("x64")
Y = np.array([-0.5, 0.4, 2.0])
AT = np.array([0.4, 0.8])


def draws(program, strategies=None, count=10_000):
    """Value and gradient at `AT`, a row for each key."""
    one = jax.value_and_grad(lambda t, key: expectation(lambda: program(t), key, strategies))
    return np.column_stack(
        jax.jit(lambda t: jax.vmap(one, (None, 0))(t, jax.random.split(jax.random.key(0), count)))(AT)
    )


def assert_unbiased(found, exact):
    expected = [exact(AT), *((exact(AT + h) - exact(AT - h)) / 2e-5 for h in 1e-5 * np.eye(2))]
    np.testing.assert_array_less(np.abs(found.mean(0) - expected), 4 * found.std(0) / np.sqrt(len(found)) + 1e-7)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    "strategies",
    [
        {"b": "mvd", "x": "mvd", "c": "enum_sequential"},
        {"b": "enum", "x": strategy("reinforce", baseline=lambda seen: seen["b"], average=2), "c": "mvd"},
    ],
)
def test_mixed_strategies_differentiate_through_a_jump(strategies):
    def program(t):
        x = sample("x", dist.Normal(t[1] * sample("b", dist.Bernoulli(t[0])), t[0]))
        return sample("c", dist.Bernoulli(jnp.where(x > 0, t[1], 0.1)))

    assert_unbiased(
        draws(program, strategies), lambda t: 0.1 + (t[1] - 0.1) * (t[0] * norm.cdf(t[1] / t[0]) + (1 - t[0]) / 2)
    )


@pytest.mark.known_answer
def test_implicit_gradients():
    assert_unbiased(draws(lambda t: sample("g", dist.Gamma(*t)), {"g": "implicit"}, 2000), lambda t: t[0] / t[1])


def test_baselines_costs_and_averages_give_the_variance_that_they_should():
    def program(t):
        add_cost(100 * t[1])
        return 50.0 + sample("b", dist.Bernoulli(t[0]))

    found = draws(
        program, {"b": strategy("reinforce", baseline=50.6, average=4)}
    )  # the best baseline: no noise is left
    assert_unbiased(found, lambda t: 100 * t[1] + 50 + t[0])
    np.testing.assert_allclose(found.var(0), [0.24 / 4, 0, 0], rtol=0.06, atol=1e-12)


def coins(t, y=Y, rows=None):
    with plate("rows", len(y), rows) as i:
        sample("y", dist.Normal(t[1] * sample("z", dist.Bernoulli(0.3))), obs=jnp.asarray(y)[i])


def coins_guide(t, y=Y, rows=None):
    with plate("rows", len(y), rows) as i:
        sample("z", dist.Bernoulli(logits=t[0] * jnp.asarray(y)[i]))


def outcomes(t, particles):
    """z, p(y, z) and q(z) for all values of the particles: shape (outcomes, particles, rows)."""
    z = np.array(list(itertools.product([0, 1], repeat=particles)))[..., None]
    return z, np.where(z, 0.3, 0.7) * norm.pdf(Y, t[1] * z), expit((2 * z - 1) * t[0] * Y)


def bound(t, particles=1):
    _, p, q = outcomes(t, particles)
    return np.sum(q.prod(1) * np.log(np.mean(p / q, 1)))


@pytest.mark.extended
@pytest.mark.slow
def test_the_rows_of_a_plate_are_enumerated_at_once_and_exactly():
    found = draws(lambda t: elbo()(coins, coins_guide, t, np.tile(Y, 100)), {"z": "enum"}, 1)
    assert_unbiased(found, lambda t: 100 * bound(t))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("how", ["enum", "mvd", "reinforce"])
def test_the_importance_weighted_bound_on_minibatches(how):
    assert_unbiased(draws(lambda t: iwelbo(2)(coins, coins_guide, t, Y, 2), {"z": how}), lambda t: bound(t, 2))


def test_rows_that_act_together_outside_their_plate_are_enumerated_together():
    def model(t):
        with plate("rows", 3):
            z = sample("z", dist.Bernoulli(0.5))
        numpyro.factor("all", t[1] * z.prod())

    def exact(t):
        q = outcomes(t, 1)[2]
        return t[1] * q[1].prod() + np.sum(q * np.log(0.5 / q))

    assert_unbiased(draws(lambda t: elbo()(model, coins_guide, t), {"z": "enum"}, 1), exact)


@pytest.mark.extended
@pytest.mark.slow
def test_a_choice_for_all_rows_beside_several_for_each():
    def program(t, is_model):
        g = sample("g", dist.Bernoulli(t[0]))
        with plate("rows", 3):
            z = sample("z", dist.Bernoulli(t[1] * np.array([[1, 0.2], [0.5, 0.9], [0.3, 0.7]])).to_event(1))
            numpyro.factor("gain", is_model * g * Y * z[:, 0] * (1 + z[:, 1]))

    found = draws(lambda t: elbo()(lambda: program(t, 1), lambda: program(t, 0)), {"g": "mvd", "z": "mvd"})
    assert_unbiased(
        found, lambda t: t[0] * Y @ (t[1] * np.array([1, 0.5, 0.3]) + t[1] ** 2 * np.array([0.2, 0.45, 0.21]))
    )


@pytest.mark.extended
@pytest.mark.slow
def test_objectives_of_ones_own():
    def program(t):
        values, log_q = simulate(coins_guide, t)
        weights = importance(coins, coins_guide, t, particles=1)[1]
        return log_density(coins, values, t) - log_q + weights[0] + 2 * elbo()(coins, coins_guide, t)

    assert_unbiased(draws(program, {"z": "enum"}, 1), lambda t: 4 * bound(t))


def resampled(t):
    """The probability of each outcome of two particles and of the one that is chosen."""
    _, p, q = outcomes(t, 2)
    return q.prod(1, keepdims=True) * p / q / np.sum(p / q, 1, keepdims=True)


@pytest.mark.extended
@pytest.mark.slow
def test_resampling():
    def program(t):
        return resample(coins, coins_guide, t, particles=2)[0]["z"] @ Y

    found = draws(program, {"z": "enum", "resampled": "enum"}, 1)
    assert_unbiased(found, lambda t: np.sum(resampled(t) * outcomes(t, 2)[0] * Y))


def test_the_wake_phases_hold_their_draws_constant():
    found = draws(lambda t: p_wake(2)(coins, coins_guide, t) + 2 * q_wake(2)(coins, coins_guide, t))
    assert_unbiased(found, lambda t: np.sum(resampled(AT) * np.log(outcomes(t, 2)[1] * outcomes(t, 2)[2] ** 2)))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("proposal", [None, lambda seen, t: sample("u", dist.Bernoulli(0.2 + t[0] * seen["z"]))])
def test_a_marginal_estimates_its_density_and_the_reciprocal_without_bias(proposal):
    def guide(t):
        sample("z", dist.Bernoulli(0.1 + t[1] * sample("u", dist.Bernoulli(t[0]))))

    def program(t):  # E 1/q(z) is the number of values of z
        hidden = marginal(guide, ["u"], 2, proposal)
        return jnp.exp(-simulate(hidden, t)[1]) + jnp.exp(log_density(hidden, {"z": jnp.array(1)}, t))

    assert_unbiased(draws(program, {"u": "enum", "z": "enum"}, 1), lambda t: 2.1 + t[0] * t[1])


def test_a_value_of_probability_zero_adds_nothing():
    def guide(t):
        sample("z", dist.Categorical(logits=jnp.append(t, -jnp.inf), validate_args=False))

    found = draws(lambda t: elbo()(lambda t: sample("z", dist.Categorical(np.ones(3) / 3)), guide, t), {"z": "enum"}, 1)
    assert_unbiased(found, lambda t: -expit(t - t[::-1]) @ np.log(3 * expit(t - t[::-1])))


def level(y):
    mean = sample("mean", dist.Normal())
    scan(lambda _, y: (None, sample("y", dist.Normal(mean), obs=y)), None, y)


def level_guide(y):
    sample("mean", dist.Normal(param("loc", 0), param("scale", 1.0, constraint=dist.constraints.positive)))


@pytest.mark.extended
def test_fit_finds_the_conjugate_posterior_resumes_and_compiles_once(tmp_path):
    found = fit(level, level_guide, Y)
    assert found.params == pytest.approx({"loc": Y.sum() / 4, "scale": 0.5}, abs=0.1)
    assert found.estimate()[0] == pytest.approx(norm.logpdf(Y).sum() + Y.sum() ** 2 / 8 - np.log(2), abs=0.05)
    assert str(found).startswith("step limit")
    with compilations() as compiled:
        fit(level, level_guide, pd.Series(Y + 1), key=1)
    assert not compiled
    early = fit(level, level_guide, Y, steps=1, checkpoint=tmp_path)
    assert fit(level, level_guide, Y, checkpoint=tmp_path).params == found.params
    drawn = np.asarray(early.sample(particles=50)["mean"])  # resampling mends a guide that has learnt nothing
    assert (drawn.mean(), drawn.std()) == pytest.approx((Y.sum() / 4, 0.5), abs=0.07)
    with pytest.warns(UserWarning, match="diverged"):
        lost = fit(level, level_guide, Y, solver=optimizer(optax.adam, learning_rate=1e6))
    assert np.isfinite(list(lost.params.values())).all()


@pytest.mark.extended
@pytest.mark.slow
def test_the_printed_fit_says_when_large_units_keep_a_given_solver_from_arriving():
    adam = optimizer(optax.adam, learning_rate=0.01)
    assert "still moving" not in str(fit(level, level_guide, Y, solver=adam))
    short = fit(level, level_guide, 1e6 * Y, solver=adam)
    assert "still moving: that quarter made 25%" in str(short) and "success: False" in str(short)


@pytest.mark.extended
@pytest.mark.slow
def test_rows_that_depend_on_each_other_are_refused_where_they_would_be_treated_apart():
    def guide(law):
        with plate("rows", 3):
            return sample("z", law(0.5))

    def model(law):
        neighbors = jnp.roll(guide(law), 1)
        with plate("rows", 3):
            sample("y", dist.Normal(param("weight", 0.0) * neighbors), obs=Y)

    found = fit(model, guide, dist.Normal, steps=0)
    for call in (lambda: fit(model, guide, dist.Bernoulli), lambda: found.sample(particles=2)):
        with pytest.raises(InputError, match="'y', which depends on other rows"):
            call()


@pytest.mark.extended
@pytest.mark.slow
def test_an_automatic_guide_with_parameters_for_each_row_of_a_minibatch():
    def model(y):
        with plate("rows", 3, 2) as i:
            sample("y", dist.Normal(sample("z", dist.Normal())), obs=y[i])

    np.testing.assert_allclose(np.mean(fit(model, AutoNormal(model), Y).sample(particles=2)["z"], 0), Y / 2, atol=0.2)


def with_site(name, law):
    return lambda y: (level_guide(y), sample(name, law))


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"strategies": {"mean": "enum"}}, "no finite list"),
        ({"strategies": {"maen": "mvd"}}, "did you mean 'mean'"),
        ({"strategies": {"mean": "zebra"}}, "one of enum"),
        ({"guide": with_site("b", dist.Bernoulli(0.5)), "strategies": {"b": "reparam"}}, "silently be 0"),
        ({"guide": with_site("u", dist.Normal())}, "'u', which the model lacks"),
        ({"guide": with_site("mean", dist.Normal())}, "two sites named 'mean'"),
        ({"guide": lambda y: None}, "no site 'mean'"),
        ({"guide": lambda y: sample("mean", dist.Normal())}, "without parameters"),
        ({"guide": marginal(level_guide, ["u"])}, "hidden: got 'u'"),
        ({"objective": lambda model, guide, y: y}, "one real scalar"),
        ({"data": Y * np.nan}, "data"),
    ],
)
def test_bad_input(given, words):
    with pytest.raises(InputError, match=words):
        fit(**{"model": level, "guide": level_guide, "data": Y, **given})


def shared_and_minibatches(t):
    sample("shared", dist.Normal())
    coins_guide(t, Y, 2)


@pytest.mark.parametrize(
    ("program", "how", "words"),
    [
        (lambda t: sample("z", dist.Uniform(0, t[0])), "reinforce", "support may move"),
        (lambda t: sample("z", dist.Poisson(t[0])), "mvd", "Bernoulli and normal"),
        (lambda t: sample("z", dist.Bernoulli(t[0]).expand([30])).sum(), "enum", "30 entries"),
        (lambda t: scan(lambda c, _: (c, sample("z", dist.Bernoulli(t[0]))), 0, Y)[1].sum(), "enum", "inside scan"),
        (lambda t: iwelbo()(shared_and_minibatches, shared_and_minibatches, t), "mvd", "no bound"),
    ],
)
def test_what_would_be_biased_or_endless_is_refused(program, how, words):
    with pytest.raises(InputError, match=words):
        draws(program, {"z": how})


def regression(x, offset=0.0, y=None, *, noise=1.0):
    sample("y", dist.Normal(offset + x * sample("slope", dist.Normal()), noise), obs=y)


@pytest.mark.slow
def test_data_may_be_passed_as_in_numpyro():
    x, y = np.array([1.0, 2.0]), np.array([2.0, 5.0])
    for arguments, keywords in [((x, 0.0, y), {}), ((x,), {"y": y}), ((), {"y": y, "x": x})]:
        result = fit(regression, AutoNormal(regression), *arguments, **keywords, key=1)
        assert result.params["slope_auto_loc"] == pytest.approx(x @ y / (1 + x @ x), abs=0.05)


@pytest.mark.slow
def test_a_later_argument_of_the_model_may_be_called_data():
    def model(x, data=None):
        regression(x, y=data)

    x, y = np.array([1.0, 2.0]), np.array([2.0, 5.0])
    for arguments, keywords in [((x,), {"data": y}), ((), {"x": x, "data": y}), ((), {"data": (x, y)})]:
        result = fit(model, AutoNormal(model), *arguments, **keywords, key=1)
        assert result.params["slope_auto_loc"] == pytest.approx(x @ y / (1 + x @ x), abs=0.05)


@pytest.mark.parametrize(
    ("keywords", "words"),
    [({"x": 1.0}, "multiple values"), ({"noise": 2.0}, "keyword-only"), ({"y": 1.0}, "their order"), ({"z": 1}, "'z'")],
)
def test_named_data_must_fit_both_programs(keywords, words):
    with pytest.raises(InputError, match=words):
        fit(regression, lambda x, y: None, 1.0, **keywords)


def test_without_numpyro_the_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "numpyro", None)
    with pytest.raises(InputError, match=r"fallline\[numpyro\]"):
        fit(level, level_guide, Y)


def test_a_column_is_not_broadcast_against_a_row():
    with pytest.raises(InputError, match=r"the shape \(3, 1\) at 'z'"):
        draws(lambda t: log_density(coins, {"z": np.ones((3, 1))}, t))


def test_a_minibatch_of_a_large_plate_is_uniform_and_never_lists_all_rows():
    def program():
        with plate("rows", 20_000, subsample_size=400) as rows:
            return rows

    def draw(key):
        return ProgramRun(key, {})(program)

    assert "[20000]" not in str(jax.make_jaxpr(draw)(jax.random.key(0)))
    rows = np.asarray(jax.jit(jax.vmap(draw))(jax.random.split(jax.random.key(0), 100)))
    assert np.diff(np.sort(rows), axis=1).min() > 0
    np.testing.assert_allclose(np.bincount(rows.ravel() // 2000), 4000, rtol=0.06)
