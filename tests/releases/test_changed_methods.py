"""Methods whose algorithm has changed start at the stored point, and only where the change concerns the call."""

from unittest import mock

import jax
import numpy as np
import pytest
from releases.stored_drivers import LOW_RANK, draw, squares

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]  # The runs are too short to succeed.


def train_team(batch_size, **options):
    solver = fl.policy.team_ppo(episodes=2, batch_size=batch_size)
    return fl.policy.bayesian_network_actor_critic(fl.policy.aloha(), "empty", solver, every=1, **options)


def learn_prior(batch_size, **options):
    tasks = [(rows, rows @ slopes) for rows, slopes in zip(draw(4, 6, 2), 1 + draw(4, 2), strict=True)]
    return fl.inference.niw_meta(squares, np.zeros(2, np.float32), tasks, batch_size=batch_size, paper=True, **options)


def train_gan(batch_size, **options):
    return fl.inference.gan(draw(100, 2), batch_size=batch_size, width=4, **options)


@pytest.mark.extended
@pytest.mark.parametrize("batch_size", [4, 5000])
@pytest.mark.parametrize("train", [train_team, learn_prior, train_gan])
def test_only_a_run_with_an_oversized_batch_restarts(train, batch_size, tmp_path):
    with mock.patch.dict(REVISIONS, {"oversized batches": 1}):
        train(batch_size, steps=2, checkpoint=tmp_path)
    stored = fl.read_checkpoint(tmp_path)

    train(batch_size, steps=2, checkpoint=tmp_path)

    # A restarted run takes two more steps, whereas a resumed one has finished.
    leaves = (jax.tree.leaves(run.x) for run in (stored, fl.read_checkpoint(tmp_path)))
    has_moved = not all(map(np.array_equal, *leaves))
    assert has_moved == (tmp_path / "before-oversized-batches-2").exists() == (batch_size == 5000)


@pytest.mark.parametrize("method", ["auto", "gradient"])
def test_the_point_of_a_run_on_standardized_columns_is_converted(method, tmp_path):
    entries = fl.recovery.observed(np.where(np.eye(6, 5), np.nan, LOW_RANK * np.float32([100, 1, 1, 1, 1])))
    options = {"standardize": True, "checkpoint": tmp_path}
    with mock.patch.dict(REVISIONS, clear=True):
        stored = fl.recovery.matrix_completion(*entries, 2, method="gradient", steps=4, **options).x
    with pytest.warns(UserWarning, match="has changed"):
        start = fl.recovery.matrix_completion(*entries, 2, method=method, steps=0, **options).x
    np.testing.assert_allclose(start.left @ start.right.T, stored.left @ stored.right.T, rtol=1e-3)


def test_a_run_with_another_shape_or_other_data_is_refused_and_stays(tmp_path):
    with mock.patch.dict(REVISIONS, clear=True):
        fl.recovery.robust_pca(LOW_RANK, 1, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="its start is different"):
        fl.recovery.robust_pca(LOW_RANK, 2, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="its y is different"):
        fl.recovery.robust_pca(2 * LOW_RANK, 1, checkpoint=tmp_path)
    assert fl.Checkpoint(tmp_path).files()


def test_the_weights_of_examples_restart_from_the_stored_probabilities(tmp_path):
    classes = np.arange(330) % 3
    rows = draw(330, 3) + 4 * np.eye(3)[classes]
    is_wrong = np.arange(300) % 10 == 0
    call = rows[:300], (classes[:300] + is_wrong) % 3, (rows[300:], classes[300:])
    with mock.patch.dict(REVISIONS, clear=True):
        fl.bilevel.example_weights(*call, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        weights = fl.bilevel.example_weights(*call, checkpoint=tmp_path).weights
    np.testing.assert_array_equal(weights < 0.5, is_wrong)


def test_a_graph_of_networks_restarts_from_the_stored_order(tmp_path):
    table = np.random.default_rng(0).normal(size=(200, 3)) @ np.triu(np.ones((3, 3)))
    with mock.patch.dict(REVISIONS, {"graph of networks": 1}):
        fl.structure.notears_topo(table, score="networks", checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        graph = fl.structure.notears_topo(table, score="networks", checkpoint=tmp_path)
    assert graph.fit.order.tolist() == [0, 1, 2]


@pytest.mark.extended
def test_a_monge_map_restarts_from_the_stored_network(tmp_path):
    sources, targets = np.float32(np.random.default_rng(0).normal(size=(2, 60, 8)))
    options = {"width": 8, "batch_size": 16, "checkpoint": tmp_path}
    with mock.patch.dict(REVISIONS, {"Monge map": 1}):
        stored = fl.transport.monge_gap(sources, 2 * targets + 3, paper=True, steps=30, **options)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = fl.transport.monge_gap(sources, 2 * targets + 3, steps=1, learning_rate=1e-9, **options)
    np.testing.assert_allclose(restarted(sources), stored(sources), atol=1e-3)
