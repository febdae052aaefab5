"""`sequence`: what each stage does, when it ends, and what it costs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl

A = np.diag([1.0, 4.0])
START = np.array([3.0, -2.0])


def bowl(x):
    return x @ A @ x / 2


def sgd(rate):
    return fl.optimizer(optax.sgd, learning_rate=rate)


def descend(x, rate, steps):
    for _ in range(steps):
        x = x - rate * A @ x
    return x


def test_each_stage_takes_its_steps_and_hands_on_its_point(x64):
    stages = fl.sequence((sgd(0.1), 3), (sgd(0.3), 2), sgd(0.01))
    run = fl.minimize(bowl, START, stages, steps=9, stop=None)
    np.testing.assert_allclose(run.x, descend(descend(descend(START, 0.1, 3), 0.3, 2), 0.01, 4), rtol=1e-14)
    assert run.calls.as_dict() == {"gradient": 1 + 9 + 2}  # each stage asks the gradient where it begins
    assert int(run.state.stage) == 2


@pytest.mark.slow
def test_a_stage_ends_where_its_rule_is_met(x64):
    polish = fl.optimizer(optax.lbfgs)
    run = fl.minimize(bowl, START, fl.sequence((sgd(0.1), fl.below("value", 1.0)), polish), record=("value", "stage"))
    assert run.status.converged
    first = run.history["value"][run.history["stage"] == 0]
    assert (first > 1.0).all()
    norm = next(k for k in range(99) if (x := descend(START, 0.1, k)) @ A @ x / 2 <= 1.0)
    assert len(first) == norm
    assert run.gradient_norm <= 1e-6


def test_a_method_ends_its_stage_by_its_own_test():
    seeds = np.array([[0.0], [1.0]], np.float32)
    data = np.array([[0.0], [0.5], [9.0], [10.0]], np.float32)
    problem = fl.clustering.KMeans(data)
    run = fl.minimize(problem, seeds, fl.sequence(fl.clustering.lloyd(), (fl.clustering.lloyd(), 1)))
    alone = fl.minimize(problem, seeds, fl.clustering.lloyd())
    np.testing.assert_array_equal(run.x, alone.x)
    assert str(run.status) == f"converged at step {int(run.steps)}" and run.status.solver == "Lloyd, then Lloyd"


@pytest.mark.slow
def test_minibatches_then_the_whole():
    rows = np.arange(6, dtype=np.float32)
    problem = fl.FiniteSum(lambda x, rows: (x[0] - rows) ** 2 / 2, rows, 2)
    run = fl.minimize(problem, np.zeros(1, np.float32), fl.sequence((sgd(0.5), 4), sgd(0.1)), steps=7, key=3, stop=None)
    assert run.state.calls.as_dict() == {"minibatch": 7}
    x = np.zeros(1, np.float32)
    for step in range(1, 8):
        x -= (0.5 if step <= 4 else 0.1) * problem.minibatch(x, jax.random.fold_in(jax.random.key(3), step))[1]
    np.testing.assert_allclose(run.x, x, rtol=1e-5)


@pytest.mark.slow
def test_in_a_sweep_and_inside_jit():
    rates = [0.1, 0.2]
    solvers = [fl.sequence((sgd(rate), 2), sgd(0.05)) for rate in rates]
    swept = fl.sweep(bowl, START.astype(np.float32), solvers, steps=5, stop=None)
    expected = [descend(descend(START, rate, 2), 0.05, 3) for rate in rates]
    np.testing.assert_allclose(swept.x, expected, rtol=1e-5)

    @jax.jit
    def run(rate):
        return fl.minimize(bowl, jnp.float32(START), fl.sequence((sgd(rate), 2), sgd(0.05)), steps=5, stop=None).x

    np.testing.assert_allclose(run(0.1), expected[0], rtol=1e-5)


@pytest.mark.parametrize(
    ("stages", "words"),
    [
        ((sgd(0.1),), "at least two"),
        ((sgd(0.1), sgd(0.1)), "sgd without an end"),
        ((optax.sgd(0.1), sgd(0.1)), "wrap Optax"),
        (((sgd(0.1), 0), sgd(0.1)), "until"),
        (((sgd(0.1), fl.time_limit(1)), sgd(0.1)), "without a clock"),
    ],
)
def test_bad_stages_are_refused(stages, words):
    with pytest.raises(fl.InputError, match=words):
        fl.sequence(*stages)


def test_a_rule_between_stages_remembers_in_the_precision_of_the_run(x64):
    """The value falls by 1e-9 a step, less than the tolerance: 32 bits would round the best value to 1."""
    stages = fl.sequence((sgd(1e-9), fl.decrease(1.5e-9, window=1)), sgd(1e-9))
    run = fl.minimize(lambda x: x, np.float64(1.0), stages, steps=4, stop=None, record=("stage",))
    assert run.history["stage"].tolist() == [0, 0, 1, 1, 1]
