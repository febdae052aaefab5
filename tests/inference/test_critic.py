"""The turns of the players, against Adam in NumPy; and how a game ends."""

import numpy as np
import pytest

from conformance.checks import chunks_of
from fallline import RunError
from fallline.inference.critic import Game, train_players


class Pursuit(Game):
    def loss(self, player, players, drawn):
        a, b = players
        return (a - b) ** 2 / 2 if player == 0 else (a + b - 1) ** 2 / 2


def run(rate=0.1, steps=10, **options):
    start = np.array(2, np.float32), np.array(3, np.float32)
    return train_players(Pursuit(), start, rate, steps, np.random.default_rng(0), options, (2, 3))


@pytest.mark.extended
@pytest.mark.slow
def test_players_take_steps_of_adam_in_turn():
    x = np.array([2.0, 3.0])
    (m, v, t) = np.zeros((3, 2))
    for step in range(10):
        for i in (0, 0, 1, 1, 1):
            g = x[0] - x[1] if i == 0 else x.sum() - 1
            m[i], v[i], t[i] = (m[i] + g) / 2, 0.999 * v[i] + 0.001 * g**2, t[i] + 1
            x[i] -= 0.1 * min(1, 2 - step / 5) * m[i] / (1 - 0.5 ** t[i]) / np.sqrt(v[i] / (1 - 0.999 ** t[i]))
    found = run()
    np.testing.assert_allclose(found.x, x, atol=1e-4)
    assert found.calls.minibatch == 50 and not found.status.converged


@pytest.mark.extended
@pytest.mark.slow
def test_an_interrupted_game_resumes(tmp_path):
    with pytest.warns(UserWarning, match="interrupted"), chunks_of(0.0):
        broken = run(1e-5, 5000, checkpoint=tmp_path, callback=lambda progress: True)
    assert broken.steps < 5000
    np.testing.assert_array_equal(run(1e-5, 5000, checkpoint=tmp_path).x, run(1e-5, 5000).x)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.may_diverge
def test_a_diverged_game_has_no_answer():
    with pytest.raises(RunError, match="diverged"):
        run(1e30)
