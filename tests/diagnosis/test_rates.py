"""The judgment of applied learning rates, on losses that decay exponentially in the sum of the rates."""

import numpy as np
import pytest

from fallline.diagnosis._watch.rates import find_early_decay, find_unfinished_warm_up

TIME = np.arange(300) / 300


@pytest.mark.parametrize(
    ("rates", "speed", "floor", "certainties"),
    [
        pytest.param(1 - TIME, 0.005, 0, [], id="linear"),
        pytest.param(np.cos(TIME * np.pi / 2) ** 2, 0.005, 0, [], id="cosine"),
        pytest.param(0.1 ** np.floor(3 * TIME), 0.06, 0.5, [], id="steps on a plateau"),
        pytest.param(np.where(TIME < 0.4, 1, 1e-4), 0.1, 0, [], id="stop after convergence"),
        pytest.param(np.where(TIME < 0.4, 1, 1e-4), 0.005, 0, [True], id="stop before convergence"),
        pytest.param(np.where(TIME < 0.2, 1, 0.1), 0.005, 0, [False], id="one early step"),
        pytest.param(1e-3**TIME, 0.01, 0, [True], id="fast exponential"),
        pytest.param(np.maximum(1 - 1.9 * TIME, 0), 0.1, 0.5, [True], id="planned for half of the steps"),
        pytest.param(1 - 1.2 * TIME, 0.005, 0, [True], id="past the end"),
    ],
)
def test_a_decay_is_early_only_if_the_loss_was_still_falling(rates, speed, floor, certainties):
    losses = floor + np.exp(-speed * np.cumsum(rates)) + np.random.default_rng(0).normal(0, 0.01, len(rates))
    assert [sign.is_certain for sign in find_early_decay(rates, losses)] == certainties


def test_a_warm_up_is_seen_in_stairs_and_without_a_scheduler():
    assert list(find_unfinished_warm_up(np.floor(3 * TIME) / 100, planned_peak=1))
    assert list(find_unfinished_warm_up(TIME, planned_peak=0))
    assert not list(find_unfinished_warm_up(np.minimum(10 * TIME, 1), planned_peak=0))
    assert not list(find_unfinished_warm_up(np.ones(300), planned_peak=0))
