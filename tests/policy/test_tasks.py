import jax
import numpy as np
import pytest

from fallline.policy import aloha, point_mass


@pytest.mark.extended
@pytest.mark.slow
def test_aloha_pays_for_lone_packets_and_fines_each_colliding_pair(x32):
    packets = np.array([[5, 5, 5, 0, 1], [5, 5, 1, 5, 5]])
    action = np.array([1, 1, 0, 1, 1, 1, 0, 1, 0, 0])  # the fourth station has nothing to send
    keys = jax.random.split(jax.random.key(0), 2000)
    _, after, rewards, _ = jax.jit(jax.vmap(aloha().step, (0, None, None)))(keys, packets, action)
    np.testing.assert_allclose(rewards, 2 * 0.1 - 2 * 10)
    np.testing.assert_allclose(np.mean(after, axis=0), np.where(packets == 5, 5, 0.6), atol=0.05)


def test_one_push_of_the_point_mass():
    _, state, reward, _ = jax.jit(point_mass().step)(None, np.ones(2), -50.0)
    assert [*state.tolist(), float(reward)] == pytest.approx([1.18, 0.6, np.exp(-2 * 1.18**2) - 0.05], abs=1e-6)
