import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import minimize
from fallline.policy import Environment, Policy, PolicyProblem, policy_gradient
from fallline.policy.rollout import roll_out


@pytest.mark.extended
@pytest.mark.slow
def test_nothing_counts_after_the_end_of_an_episode_even_if_it_is_nan(x32):
    def reset(key):
        return jnp.ones(1), jax.random.randint(key, (), 1, 5)

    def step(key, left, action):
        return jnp.log(left - 1.0)[None], left - 1.0, left / left, left == 1

    problem = PolicyProblem(Environment(reset, step, 2, 9), 0.5)
    model = eqx.nn.MLP(1, 2, 3, 1, key=jax.random.key(0))
    lengths = np.asarray(eqx.filter_jit(problem.evaluation)(model).alive).sum(axis=0)
    assert set(lengths) == {1, 2, 3, 4}
    solution = minimize(problem, model, policy_gradient(episodes=500), steps=2, every=2, key=0)
    assert solution.status.name == "step limit"
    assert solution.measures["total_reward"] == pytest.approx(lengths.mean())
    assert solution.measures["uncertainty"] == pytest.approx(lengths.std(ddof=1) / np.sqrt(32))
    assert solution.value == pytest.approx(-np.mean(2 * (1 - 0.5**lengths)))
    assert abs(solution.calls.environment_step - 2500) < 4 * np.sqrt(1250)


@pytest.mark.extended
@pytest.mark.slow
def test_gaussian_actions_have_the_law_of_their_log_probabilities(x32):
    still = Environment(lambda key: (0.0, ()), lambda key, state, action: (0.0, (), 0.0, False), (2,), 100)
    problem = PolicyProblem(still)
    policy = Policy(still)
    played = eqx.filter_jit(problem.evaluation)(policy)
    actions = np.asarray(played.actions)
    assert actions.std() == pytest.approx(0.5, abs=0.02)
    expected = np.sum(-2 * actions**2 - np.log(np.pi / 2) / 2, axis=-1)
    np.testing.assert_allclose(eqx.filter_jit(problem.log_probabilities)(policy, played), expected, rtol=1e-5)


def test_the_simulator_rests_once_the_episodes_of_all_runs_have_ended():
    calls = []

    def step(key, total, action):
        jax.debug.callback(lambda: calls.append(1))
        return total, total + action[0], 1.0, total + action[0] >= 6

    counter = Environment(lambda key: (0.0, 0.0), step, (1,), 50)

    def play(speed):
        actions = jnp.full((50, 1, 1), speed)
        return roll_out(counter, lambda observation, state, action: (action, None), actions, jax.random.key(0))

    episodes = jax.jit(jax.vmap(play))(np.array([2.0, 3.0]))
    np.testing.assert_array_equal(np.asarray(episodes.rewards).sum(axis=(1, 2)), [3, 2])
    assert len(calls) == 3


@pytest.mark.extended
@pytest.mark.slow
def test_a_goal_that_random_actions_do_not_reach_is_found(x32):
    def step(key, position, action):
        return jnp.ones(1), position + action, -1.0, position + action == 32

    corridor = Environment(lambda key: (jnp.ones(1), 0), step, 2, 40)
    run = policy_gradient(corridor, steps=100)
    assert run.success and run.measures["total_reward"] > -34
