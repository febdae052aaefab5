"""k-means and the graph of neighbors above the sizes from which they work on samples and in cells."""

import numpy as np
import pytest
from scipy.spatial.distance import cdist
from sklearn.metrics import adjusted_rand_score

from fallline.clustering import (
    PowerKMeans,
    TransductiveFewShot,
    _cell_neighbors,
    _large_k_means,
    _propagation,
    _relaxed_lloyd,
)


@pytest.fixture(autouse=True)
def small_thresholds(monkeypatch):
    monkeypatch.setattr(_large_k_means, "_MIN_LARGE_WORK", 0)
    monkeypatch.setattr(_large_k_means, "_MIN_SAMPLE_ROWS", 300)
    monkeypatch.setattr(_cell_neighbors, "_MIN_POINTS", 2000)
    monkeypatch.setattr(_cell_neighbors, "_POINTS_PER_CELL", 50)
    monkeypatch.setattr(_propagation, "_MIN_FLOAT32_POINTS", 2000)
    monkeypatch.setattr(_propagation, "_MIN_TREE_POINTS", 2000)


def blobs(sizes, columns, distance):
    random = np.random.default_rng(0)
    labels = np.repeat(np.arange(len(sizes)), sizes)
    centers = distance * random.normal(size=(len(sizes), columns))
    return centers[labels] + random.normal(size=(len(labels), columns)), labels


@pytest.mark.parametrize(("columns", "distance"), [(5, 30), (150, 3), (5, 1e6)])
@pytest.mark.parametrize("s0", [None, -1.0])
def test_separated_clusters_are_found_with_their_inertia(columns, distance, s0):
    points, labels = blobs([500] * 5, columns, distance)
    model = PowerKMeans(5, s0=s0).fit(points + 1e4)
    assert adjusted_rand_score(labels, model.labels_) == 1
    inertia = sum(len(points[labels == i]) * points[labels == i].var(axis=0).sum() for i in range(5))
    assert model.inertia_ == pytest.approx(inertia, rel=1e-4)
    np.testing.assert_array_equal(model.predict(points + 1e4), model.labels_)


def test_a_small_distant_cluster_is_not_lost_by_sampling():
    points, labels = blobs([3000, 3000, 3], 4, 10)
    points[labels == 2] += 500
    given = np.float32(points)
    assert adjusted_rand_score(labels, PowerKMeans(3).fit(given).labels_) == 1
    np.testing.assert_array_equal(given, np.float32(points))


def test_weights_count_as_copies():
    points, labels = blobs([800] * 3, 4, 30)
    weights = np.random.default_rng(1).integers(0, 4, len(points))
    centers = PowerKMeans(3).fit(points, sample_weight=weights).cluster_centers_
    means = [np.average(points[labels == i], axis=0, weights=weights[labels == i]) for i in range(3)]
    assert cdist(means, centers).min(axis=1).max() < 1e-3


def test_cells_hold_nearly_all_nearest_neighbors():
    random = np.random.default_rng(0)
    points = np.float32(random.normal(size=(2500, 4)) @ random.normal(size=(4, 20)))
    distances, neighbors = _cell_neighbors.find_neighbors_in_cells(points, 10)
    all_distances = cdist(points, points)
    np.fill_diagonal(all_distances, np.inf)
    np.testing.assert_allclose(distances, np.take_along_axis(all_distances, neighbors, axis=1), rtol=1e-3)
    assert np.mean(np.isclose(distances, np.sort(all_distances, axis=1)[:, :10], rtol=1e-3)) > 0.99


def test_the_tree_finds_nearly_all_nearest_neighbors_and_never_the_point_itself():
    points = np.random.default_rng(0).normal(size=(1500, 5))
    points[:30] = points[0]  # more copies than neighbors
    distances, neighbors = _propagation._find_neighbors_in_tree(points, 10)
    all_distances = cdist(points, points)
    np.fill_diagonal(all_distances, np.inf)
    np.testing.assert_allclose(distances, np.take_along_axis(all_distances, neighbors, axis=1))
    assert np.mean(distances <= np.sort(all_distances, axis=1)[:, 9:10] + 1e-12) > 0.98


def test_seeds_that_are_drawn_in_rounds_find_all_separated_clusters(monkeypatch):
    monkeypatch.setattr(_large_k_means, "_MANY_CLUSTERS", 100)
    points, labels = blobs([6] * 300, 8, 50)
    assert adjusted_rand_score(labels, PowerKMeans(300).fit(points).labels_) == 1


def test_rounds_end_although_there_are_fewer_distinct_points_than_seeds():
    points = np.repeat(np.eye(3, dtype=np.float32), 20, axis=0)
    seeds = _relaxed_lloyd.draw_seeds_in_rounds(points, np.ones(60), 40, np.random.RandomState(0))
    assert len(seeds) == 40
    assert len(np.unique(seeds, axis=0)) == 3


@pytest.mark.parametrize(("columns", "distance"), [(20, 2), (5, 10)], ids=["cells", "tree"])
def test_labels_spread_over_the_approximate_graph(columns, distance):
    points, labels = blobs([700] * 3, columns, distance)
    given = np.where(np.arange(len(labels)) % 700 < 5, labels, -1)
    model = TransductiveFewShot(propagate=True).fit(points, given)
    np.testing.assert_array_equal(model.transduction_, labels)


def test_an_empty_cluster_moves_to_the_points_that_lack_a_center():
    points = np.float32([[-1.0], [-0.9], [0.4], [0.5], [1.0]])
    clustering = _relaxed_lloyd.run_lloyd(points, np.ones(5), np.array([[-1.0], [0.5], [9.0]]), max_steps=20)
    np.testing.assert_allclose(clustering.centers.ravel(), [-0.95, 0.45, 1.0], rtol=1e-6)
    assert clustering.inertia == pytest.approx(0.01, rel=1e-3)


def test_fewer_distinct_points_than_clusters_are_matched_exactly():
    points = np.repeat(np.eye(3), 400, axis=0)
    with pytest.warns(UserWarning, match="distinct clusters"):
        assert PowerKMeans(5).fit(points).inertia_ == pytest.approx(0, abs=1e-12)
