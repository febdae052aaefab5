"""Births and deaths where it is known who must go, who must double, and what moves with them."""

import functools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from fallline import InputError
from fallline.networks import Outgoing, birth_death, unit_axes

AXES = {"c": Outgoing(1), "free": -1, "y": 0}
RNG = np.random.default_rng(0)
N = 8
PARAMS = {"c": np.ones((2, N)), "free": np.ones(3), "y": np.arange(1.0, 2 * N + 1).reshape(N, 2)}
PARAMS = jax.tree.map(jnp.float32, PARAMS)
ALWAYS = 1e9


@functools.cache
def compiled(variant):
    @jax.jit
    def step(gradient, rate, quench, seed):
        update = birth_death(optax.adam(1e-3), AXES, variant=variant, rate=rate, quench=quench, key=seed)
        steps, state = update.update(gradient, update.init(PARAMS), PARAMS)
        return optax.apply_updates(PARAMS, steps), state

    return step


def one_step(potentials, variant="clone", rate=ALWAYS, quench=1, seed=0):
    """A step where the units have these potentials, and the gradient of `y` tells them apart."""
    y = jnp.arange(1.0, 2 * N + 1).reshape(N, 2)
    gradient = {"c": jnp.tile(jnp.float32(potentials), (2, 1)), "free": jnp.ones(3), "y": y}
    return gradient, *compiled(variant)(gradient, jnp.float32(rate), quench, seed)


@functools.cache
def adam():
    return jax.jit(lambda g: optax.apply_updates(PARAMS, optax.adam(1e-3).update(g, optax.adam(1e-3).init(PARAMS))[0]))


@pytest.mark.known_answer
def test_units_that_help_double_in_the_place_of_those_that_hurt():
    potentials = np.array([1.0, -1, 2, -2, 3, -3, 4, -4])
    gradient, params, state = one_step(potentials)
    plain = adam()(gradient)
    first = np.asarray(params["y"])[:, 0]
    helpful = np.asarray(plain["y"])[1::2, 0]
    np.testing.assert_allclose(np.sort(first), np.repeat(helpful, 2), rtol=1e-6)
    np.testing.assert_array_equal(first[1::2], helpful)  # they stay where they are
    source = np.abs(first[:, None] - np.asarray(plain["y"])[:, 0]).argmin(1)
    moments = state.inner[0].mu
    np.testing.assert_allclose(moments["y"], 0.1 * np.asarray(gradient["y"])[source], rtol=1e-5)
    np.testing.assert_allclose(moments["c"], 0.1 * np.asarray(gradient["c"])[:, source], rtol=1e-5)
    np.testing.assert_array_equal(params["free"], plain["free"])
    assert (int(state.births), int(state.deaths)) == (4, 4)


@pytest.mark.extended
@pytest.mark.slow
def test_new_units_change_no_output_and_have_no_moments():
    gradient, params, state = one_step([1, 1, 1, -1, 1, 1, 1, 1], "prior")
    new = np.asarray(params["c"])[0] == 0
    assert new.sum() == 6 and not new[3]
    moments = state.inner[0]
    for tree, axis in ((moments.mu["y"], 0), (moments.nu["c"], 1)):
        assert not np.any(np.compress(new, tree, axis)) and np.all(np.compress(~new, tree, axis))
    drawn = np.concatenate([np.asarray(one_step([1] * 7 + [-1], "prior", seed=k)[1]["y"])[:6] for k in range(20)])
    sizes = np.sqrt(np.mean(np.asarray(PARAMS["y"]) ** 2, 0))
    np.testing.assert_allclose(drawn.std(0) / sizes, 1, atol=0.25)


def test_of_too_many_units_any_go():
    found = [np.asarray(one_step([-1] * N, seed=k)[1]["y"])[:, 0] for k in range(30)]
    plain = np.asarray(adam()(one_step([-1] * N)[0])["y"])[:, 0]
    counts = np.array([np.sum(np.abs(first[:, None] - plain) < 0.5, 0) for first in found])
    assert np.all(counts.sum(1) == N) and counts.max() == 2
    np.testing.assert_allclose(counts.mean(0), 1, atol=0.45)


def test_with_the_mean_subtracted_the_better_half_doubles():
    _, params, state = one_step(np.arange(1.0, N + 1), "mean")
    assert (int(state.births), int(state.deaths)) == (4, 4)
    assert np.all(np.asarray(params["y"])[:, 0] < N)


@pytest.mark.extended
@pytest.mark.slow
def test_the_probability_is_that_of_the_formula_in_any_units_of_the_loss():
    potentials = np.array([-4.0, 1, 1, 1, 1, 1, 1, 2])
    for scale in (1.0, 2.0**40):
        deaths = [int(one_step(scale * potentials, rate=0.5, seed=k)[2].deaths) for k in range(200)]
        size = np.abs(potentials).mean()
        expected = np.sum(1 - np.exp(-0.5 * potentials[1:] / size))
        assert np.mean(deaths) == pytest.approx(expected, abs=4 * np.sqrt(expected / 200))


@pytest.mark.parametrize("settings", [{"rate": 0.0}, {"quench": 0}])
def test_without_births_and_deaths_it_is_the_optimizer(settings):
    gradient, params, _ = one_step([1, -1] * 4, **settings)
    jax.tree.map(np.testing.assert_array_equal, params, adam()(gradient))


def test_arrays_of_numpy_in_64_bits(x32):
    params = jax.tree.map(np.float64, PARAMS)
    update = birth_death(optax.adam(1e-3), AXES)
    steps, _ = jax.eval_shape(update.update, params, update.init(params), params)
    assert {step.dtype.name for step in jax.tree.leaves(steps)} == {"float32"}


@pytest.mark.extended
@pytest.mark.slow
def test_in_the_loops_of_equinox_and_flax():
    x = RNG.standard_normal((64, 3)).astype(np.float32)
    y = np.abs(x[:, :1])
    first = eqx.nn.MLP(3, 1, 16, 1, key=jax.random.key(0))
    update = birth_death(optax.adam(1e-2), unit_axes(first, x[0]), rate=0.05, quench=250)

    @eqx.filter_jit
    def train(model):
        params, static = eqx.partition(model, eqx.is_inexact_array)

        def step(carry, _):
            params, state = carry
            value, gradient = jax.value_and_grad(
                lambda p: jnp.mean((jax.vmap(eqx.combine(p, static))(x) - y) ** 2))(params)  # fmt: skip
            steps, state = update.update(gradient, state, params)
            return (optax.apply_updates(params, steps), state), value

        return jax.lax.scan(step, (params, update.init(params)), length=400)

    (_, state), values = train(first)
    assert values[-1] < 0.02 * values[0] and int(state.deaths) > 0

    second = nnx.Sequential(nnx.Linear(3, 16, rngs=nnx.Rngs(0)), jax.nn.relu, nnx.Linear(16, 1, rngs=nnx.Rngs(1)))
    trained = nnx.Optimizer(second, birth_death(optax.adam(1e-2), unit_axes(second, x[0]), rate=ALWAYS), wrt=nnx.Param)
    trained.update(second, nnx.grad(lambda model: jnp.mean((model(x) - y) ** 2))(second))
    assert np.isfinite(second(x)).all() and int(trained.opt_state.deaths[...]) > 0


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: birth_death(optax.sgd, AXES), "optimizer: got function"),
        (lambda: birth_death(optax.sgd(0.1), {"c": 0, "y": 0}), "units: .* an Outgoing axis"),
        (lambda: birth_death(optax.sgd(0.1), AXES, rate=-1), "rate: "),
        (lambda: birth_death(optax.sgd(0.1), AXES, variant="clones"), "did you mean 'clone'"),
        (lambda: birth_death(optax.sgd(0.1), AXES, variant="mean", prior=lambda key: PARAMS), "prior: "),
        (lambda: birth_death(optax.sgd(0.1), AXES, prior=lambda key: key).init(PARAMS), "prior: "),
        (lambda: birth_death(optax.sgd(0.1), AXES).init({**PARAMS, "y": np.ones((3, 2))}), "units: got axes of"),
        (lambda: birth_death(optax.sgd(0.1), AXES).init({"c": np.ones((2, 3))}), "units: "),
        (lambda: birth_death(optax.sgd(0.1), {"c": Outgoing(0)}).init({"c": np.ones(1)}), "at least 2"),
    ],
)
def test_bad_input(call, words):
    with pytest.raises(InputError, match=words):
        call()
