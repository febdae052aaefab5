import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.policy import Environment, TeamPolicy, TeamProblem, aloha, point_mass, team_ppo
from fallline.policy import bayesian_network_actor_critic as train
from fallline.policy.baseline import compute_gae_advantages


def deal(key):
    """Only the last of three agents sees the card."""
    card = jax.random.bernoulli(key)
    return jnp.array([[0.0], [0.0], [2.0 * card - 1]]), card


def guess(key, card, action):
    return jnp.zeros((3, 1)), card, jnp.mean(action == card), True


def first_two(card):
    return jnp.tile(jnp.arange(3) < 2, (3, 1))


CARDS = Environment(deal, guess, 3, 1, agents=3, allowed=first_two)


@pytest.mark.extended
def test_graphs_have_no_cycle_and_the_update_sees_the_graph_and_probabilities_that_were_acted_on(x32):
    draw = np.random.default_rng(0)
    like = jax.eval_shape(lambda: TeamPolicy(CARDS, width=4))
    policy, later = (jax.tree.map(lambda a: draw.normal(size=a.shape).astype(a.dtype), like) for _ in range(2))

    @jax.jit
    def play(policy, later):
        played = jax.tree.map(lambda a: a[0], TeamProblem(CARDS).episodes(policy, jax.random.key(0), 500, True))
        laws, _ = jax.vmap(policy.replay)(played.observations, played.actions, played.notes)
        replayed, _ = jax.vmap(later.graph.replay)(played.observations, played.notes.graph)
        return played, laws, played.notes.graph.adjacency, replayed

    played, laws, graphs, replayed = jax.device_get(play(policy, later))
    assert not np.linalg.matrix_power(graphs, 3).any() and len(np.unique(played.notes.graph.order, axis=0)) == 6
    np.testing.assert_array_equal(replayed, graphs)
    logs = np.take_along_axis(laws, played.actions[..., None], -1)[..., 0]
    np.testing.assert_allclose(logs, played.notes.log_probabilities, atol=1e-5)
    assert played.actions.max() == 1


@pytest.mark.known_answer
@pytest.mark.slow
def test_the_graph_learns_to_tell_the_card_and_annealing_takes_that_away(x32):
    """Independent agents earn 2/3. Over 32 episodes, 0.85 is three standard errors above that."""
    free, annealed = (
        train(CARDS, solver=team_ppo(episodes=64, updates=4, batch_size=32, anneal=40, sparsity=weight), steps=80)
        for weight in (0, 10)
    )
    assert free.measures["total_reward"] > 0.95 and free.calls.environment_step == 80 * 64
    assert annealed.measures["density"] == 0 and annealed.measures["total_reward"] < 0.85
    act = jax.jit(lambda seen: free.x.independent()(seen, jax.random.key(0)))
    seen = np.array([[0], [0], [1.0]])
    np.testing.assert_array_equal(act(seen) != act(-seen), [False, False, True])


@pytest.mark.extended
@pytest.mark.slow
def test_advantages_are_the_discounted_sums_of_their_errors(x64):
    rewards, values = np.random.default_rng(0).normal(size=(2, 6, 3))
    errors = rewards + 0.9 * np.vstack([values[1:], np.zeros(3)]) - values
    expected = [0.45 ** np.arange(6 - h) @ errors[h:] for h in range(6)]
    np.testing.assert_allclose(jax.jit(compute_gae_advantages)(rewards, values, 0.9, 0.5), expected)


@pytest.mark.extended
@pytest.mark.slow
def test_bad_input(x32):
    with pytest.raises(InputError, match="graph: got the cycle"):
        train(CARDS, 1 - np.eye(3))
    with pytest.raises(InputError, match="discount: got 1"):
        train(aloha(), discount=1)
    with pytest.raises(InputError, match="environment: got one agent"):
        train(point_mass())
    with pytest.raises(InputError, match="anneal: got 5; expected None with a fixed graph"):
        train(CARDS, "line", team_ppo(anneal=5))
