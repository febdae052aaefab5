"""Every optimizer of Optax runs as its authors mean it, or is refused by name."""

import inspect
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl

X0 = jnp.zeros(2)


def bowl(x):
    return jnp.sum(jnp.array([1.0, 3.0]) * (x - 1) ** 2)


def by_hand(update, steps, params=X0, at=lambda params: params, **extra):
    state = update.init(params)
    for _ in range(steps):
        moves, state = update.update(jax.grad(bowl)(at(params)), state, params, **extra)
        params = optax.apply_updates(params, moves)
    return params, state


def run(update, steps):
    return fl.minimize(bowl, X0, fl.optimizer(update), steps=steps, key=0)


def test_lookahead_answers_with_its_slow_weights():
    update = optax.lookahead(optax.sgd(0.1), 3, 0.5)
    params, _ = by_hand(update, 7, optax.LookaheadParams.init_synced(X0), lambda params: params.fast)
    np.testing.assert_allclose(run(update, 7).x, params.slow, rtol=1e-5)


def test_opaque_sam_gets_the_gradient_function():
    update = optax.contrib.sam(optax.sgd(0.1), optax.sgd(0.01), opaque_mode=True)
    found = run(update, 3)
    np.testing.assert_allclose(found.x, by_hand(update, 3, grad_fn=lambda x, _: jax.grad(bowl)(x))[0], rtol=1e-5)
    assert found.calls.gradient == 1 + 3 * 2


@pytest.mark.slow
def test_sophia_gets_the_objective():
    update = optax.contrib.sophia(0.1)
    found = run(update, 12)
    np.testing.assert_allclose(found.x, by_hand(update, 12, obj_fn=bowl)[0], rtol=1e-4)
    assert found.calls.hvp == 2


@pytest.mark.slow
def test_inject_hyperparams_keeps_the_extra_arguments():
    injected = optax.inject_hyperparams(lambda rate: fl.descent.psgd_lie_groups(rate))(0.1)
    np.testing.assert_allclose(run(injected, 12).x, run(fl.descent.psgd_lie_groups(0.1), 12).x, rtol=1e-4)


def private():
    with warnings.catch_warnings(action="ignore"):  # `dpsgd` passes its seed on by a deprecated name
        return optax.contrib.dpsgd(0.1, 100.0, 0.0, 0)


def needs_a_temperature():
    return optax.GradientTransformationExtraArgs(lambda _: (), lambda g, state, params, *, temperature, **_: (g, state))


@pytest.mark.parametrize(
    ("update", "words"),
    [
        (private(), "dpsgd"),
        (optax.MultiSteps(private(), 2), "dpsgd"),
        (needs_a_temperature(), "temperature"),
        (optax.stateless(lambda g, _: g.sum()), "updates"),
        (optax.chain(optax.clip(1.0), optax.lookahead(optax.sgd(0.1), 3, 0.5)), "fast"),
    ],
)
def test_what_cannot_be_served_is_refused(update, words):
    with pytest.raises(fl.InputError, match=f"^solver.*{words}"):
        run(update, 3)


def needs_only_a_rate(factory):
    parameters = inspect.signature(factory).parameters
    required = {name for name, parameter in parameters.items() if parameter.default is parameter.empty}
    return "learning_rate" in parameters and required <= {"learning_rate"}


FACTORIES = {
    name: factory
    for module in (optax, optax.contrib)
    for name, factory in vars(module).items()
    if inspect.isfunction(factory) and not name.startswith(("scale_by", "_")) and needs_only_a_rate(factory)
}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Specifying a key")
@pytest.mark.parametrize("name", FACTORIES)
def test_every_optimizer_descends(name):
    measures_its_rate = name in ("dadapt_adamw", "dog", "prodigy")  # there it is a factor on a tiny first estimate
    solver = fl.optimizer(FACTORIES[name], learning_rate=1.0 if measures_its_rate else 0.01)
    found = fl.minimize(bowl, jnp.full((2, 2), 0.3), solver, steps=30, key=0)
    assert found.value < found.history["value"][0]
