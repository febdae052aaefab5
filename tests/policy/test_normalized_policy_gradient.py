import itertools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from fallline import Ending, InputError
from fallline.policy import Environment, Episodes, Policy, PolicyProblem, policy_gradient, tracked_gradient
from fallline.policy import normalized_policy_gradient as train
from fallline.policy.baseline import build_normal_equations
from fallline.policy.normalized_policy_gradient import make_gradient_estimator


class Logistic(eqx.Module):
    theta: jax.Array

    def __call__(self, observation):
        return jnp.array([0.0, self.theta[0] + self.theta[1] * observation])


def walk(reward):
    """Three steps, each of which goes up by the action, 0 or 1."""
    return Environment(lambda key: (0.0, 0.0), lambda key, s, a: (s + a, s + a, reward(s + a), False), 2, 3)


ACTIONS = np.array(list(itertools.product((0, 1), repeat=3)))  # all eight episodes
PLACES = np.cumsum(ACTIONS, axis=1) - 1.0 * ACTIONS
REWARDS = 5 + np.cos(PLACES + ACTIONS)
THETA = np.array([0.3, -0.7])
U = np.array([0.6, 0.8])


def chances(theta):
    return np.prod(1 / (1 + np.exp((1 - 2 * ACTIONS) * (theta[0] + theta[1] * PLACES))), axis=1)


def slope(theta):
    """Of minus the exact return, by a complex step."""
    return -np.array([chances(theta + 1e-20j * e) @ REWARDS @ 0.9 ** np.arange(3) for e in np.eye(2)]).imag / 1e-20


def test_gradient_and_hessian_product_are_unbiased_and_the_baseline_lowers_their_noise(x64):
    problem = PolicyProblem(walk(jnp.cos), 0.9)
    every = Episodes(PLACES.T, ACTIONS.T, REWARDS.T, np.ones((3, 8), bool), None)

    def estimates(episode, moments):
        estimate = make_gradient_estimator(problem, jax.tree.map(lambda a: a[:, None], episode), moments)
        return jnp.concatenate(jax.tree.leaves(jax.jvp(estimate, (Logistic(THETA),), (Logistic(U),))))

    exact = np.concatenate([slope(THETA), (slope(THETA + 1e-5 * U) - slope(THETA - 1e-5 * U)) / 2e-5])
    variances = []
    for moments in (None, eqx.filter_jit(build_normal_equations)(problem, every)):
        found = np.asarray(jax.jit(jax.vmap(estimates, (1, None)))(every, moments))
        np.testing.assert_allclose(chances(THETA) @ found, exact, atol=1e-8)
        variances.append(chances(THETA) @ (found - exact) ** 2)
    assert np.all(variances[1] < variances[0] / 10)


@pytest.mark.extended
@pytest.mark.slow
def test_the_hessian_term_of_the_solver_keeps_its_direction_at_the_gradient(x64):
    """The gradient changes by more than 0.03 in the first step; a third of that would be left without the term."""
    solver = policy_gradient(0.3, "n-harpg", "paper", episodes=200_000, baseline=False)
    solution = train(walk(jnp.cos), Logistic(THETA), solver, discount=0.9, steps=2)
    before = np.asarray(solution.x.theta - solution.state.optimizer_state.last_step.theta)
    assert np.linalg.norm(slope(before) - slope(THETA)) > 0.03
    assert np.linalg.norm(solution.state.optimizer_state.direction.theta - slope(before)) < 0.007
    assert solution.calls.environment_step == 2 * 2 * 200_000 * 3


@pytest.mark.known_answer
@pytest.mark.parametrize(
    ("method", "schedule", "p", "q"),
    [
        ("n-pg-igt", "paper", 1, 0.8),
        ("n-pg-igt", "slow", 0.25, 0.8),
        ("n-harpg", "paper", 1, 1),
        ("harpg", "paper", 0.5, 1),
        ("momentum", "paper", 1, 2 / 3),
        ("plain", "paper", 2 / 3, 0),
    ],
)
def test_the_iterates_are_those_of_a_loop_in_numpy(method, schedule, p, q, x64):
    update = tracked_gradient(0.05, method, schedule)
    chained = optax.chain(optax.identity(), update)

    @jax.jit
    def step(x, state, t):
        query = update.query(state[1], x, jax.random.key(t))
        product = None if query.hessian_point is None else 3 * query.hessian_point**2 * query.last_step
        move, state = chained.update(query.point**3, state, query=query, product=product)
        return x + move, state, jax.random.uniform(jax.random.key(t))

    ours = x = before = np.array([2.0, -1.0, 3.0])
    state = chained.init(x)
    d = 0
    for t in range(60):
        ours, state, share = step(ours, state, t)
        eta = max((2 / (t + 2)) ** q, 0.1 * (schedule == "slow"))
        u = x - before
        v = 3 * (x - float(share) * u) ** 2 * u if "harpg" in method else 0
        d = (1 - eta) * (d + v) + eta * (x + (1 - eta) / eta * u * (method == "n-pg-igt")) ** 3
        before = x
        x = x - 0.05 * (2 / (t + 2)) ** p * d / (1 if method in ("harpg", "plain") else np.linalg.norm(d))
    np.testing.assert_allclose(ours, x, rtol=1e-10)


def test_a_zero_gradient_is_no_step_and_a_loop_that_does_not_ask_is_refused():
    x = np.zeros(2, np.float32)
    state = tracked_gradient(0.1).init(x)
    assert not np.any(tracked_gradient(0.1, "momentum").update(x, state)[0])
    for method, missing in (("n-pg-igt", "query"), ("n-harpg", "product")):
        with pytest.raises(InputError, match=f"^{missing}: got None"):
            tracked_gradient(0.1, method).update(x, state)


def climb(rewards, key, height, action):
    return jnp.zeros(1), height + action, rewards[height + action], False


def ground(key):
    return jnp.zeros(1), 0


def ladder(rewards):
    return Environment(ground, jax.tree_util.Partial(climb, jnp.asarray(rewards, np.float32)), 2, 20)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("unit", [1e-6, 1, 1e6])
def test_the_first_call_learns_in_any_unit_and_does_not_call_its_best_return_a_stall(unit, x32):
    solution = train(ladder(unit * np.arange(21)), steps=600, every=2)
    assert solution.measures["total_reward"] > 0.98 * 210 * unit
    assert solution.status.ending is Ending.STEP_LIMIT and not solution.status.cause


@pytest.mark.extended
def test_a_run_that_learns_nothing_says_so(x32):
    assert "no clear gain, the total reward went from 20 to 20" in str(train(ladder(np.ones(21)), steps=600, every=2))


@pytest.mark.extended
def test_the_default_step_is_seldom_sure_of_a_poor_arm(x32):
    """Eleven arms pay 0, 0.1, …, 1. At a step size of 0.2, half of these runs end on another than the best."""
    bandit = Environment(lambda key: (1.0, ()), lambda key, state, arm: (1.0, (), arm / 10, True), 11, 1)
    assert sum(train(bandit, key=key).measures["total_reward"] > 0.95 for key in range(10)) >= 8


@pytest.mark.may_diverge
def test_rewards_that_are_nan(x32):
    with pytest.raises(InputError, match="environment: got rewards that sum to nan"):
        train(ladder([np.inf, -np.inf] * 10 + [0]))
    late = train(ladder([*range(20), np.inf]))
    assert late.status.ending is Ending.DIVERGED and "a reward" in str(late.status)
    assert all(np.isfinite(a).all() for a in jax.tree.leaves((late.x, late.value)))


def test_bad_input():
    with pytest.raises(InputError, match="discount: got 1; expected a number of at least 0 and below 1"):
        train(walk(jnp.cos), discount=1)
    with pytest.raises(InputError, match=r"policy: got .*\[2\]; expected a model observation -> 3 logits"):
        train(Environment(ground, ladder([0]).step, 3, 20), Policy(ladder([0])))


def frozen_lake(unit):
    """Gymnasium's slippery lake, on which random actions win 1.4% of the episodes, and the best policy 74%."""
    tiles = np.array(list("SFFFFHFHFFFHHFFG"))
    moves = jnp.array([[0, -1], [1, 0], [0, 1], [-1, 0]])

    def step(key, position, action):
        position = jnp.clip(position + moves[(action + jax.random.randint(key, (), -1, 2)) % 4], 0, 3)
        observation = jax.nn.one_hot(4 * position[0] + position[1], 16)
        return observation, position, unit * observation[15], observation @ np.isin(tiles, ["H", "G"]) > 0

    return Environment(lambda key: (jax.nn.one_hot(0, 16), jnp.zeros(2, int)), step, 4, 100)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.optimized
@pytest.mark.parametrize(("hidden", "unit"), [(None, 1.0), pytest.param((32,), 1e-3, marks=pytest.mark.extended)])
def test_a_rare_reward_is_learned(hidden, unit, x32):
    lake = frozen_lake(unit)
    solution = train(lake, hidden and Policy(lake, hidden), steps=1200)
    assert PolicyProblem(lake, evaluations=400).measure(solution.x)["total_reward"] > 0.55 * unit
