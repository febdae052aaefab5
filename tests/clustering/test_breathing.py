"""The default of `PowerKMeans` moves the centers that k-means++ has misplaced."""

import numpy as np
import pytest

from fallline.clustering import PowerKMeans, _large_k_means
from fallline.clustering._breathing import _merge_clusters, relocate_centers
from fallline.clustering._relaxed_lloyd import Clustering

GRID = 6.0 * np.indices((7, 7)).reshape(2, 49, 1).transpose(1, 2, 0)
CLUSTERS = GRID + np.random.default_rng(0).normal(size=(49, 20, 2))


@pytest.mark.parametrize("min_large_work", [np.inf, 0], ids=["small", "large"])
@pytest.mark.parametrize("gap", [0, 1e6], ids=["together", "too far apart for float32"])
def test_each_cluster_of_a_grid_gets_one_center(min_large_work, gap, monkeypatch):
    monkeypatch.setattr(_large_k_means, "_MIN_LARGE_WORK", min_large_work)
    clusters = CLUSTERS.copy()
    clusters[:7] -= gap
    true_inertia = 20 * clusters.var(axis=1).sum()
    assert PowerKMeans(49).fit(clusters.reshape(-1, 2)).inertia_ < 1.001 * true_inertia


def test_a_few_distant_points_without_a_center_get_one_from_the_sample():
    points = np.vstack([np.random.default_rng(0).normal(size=(20_000, 1)), [[300.0], [302.0]]])
    centers = relocate_centers(points, np.ones(len(points)), np.array([[-1.0], [1.0]]), np.random.RandomState(0))
    assert np.sort(centers.ravel()) == pytest.approx([0, 301], abs=0.1)


def test_empty_and_light_clusters_merge_before_nearer_heavy_ones():
    clustering = Clustering(np.array([[0.0], [1.0], [10.0], [14.0], [99.0]]), np.arange(4), 0.0, 0)
    centers = _merge_clusters(clustering, np.array([100.0, 100, 3, 1]), 2)
    assert np.sort(centers.ravel()) == pytest.approx([0, 1, 11])


@pytest.mark.parametrize(("options", "steps"), [({"s0": -1.0}, 70), ({"eta": 1.02}, 117)])
def test_either_option_of_power_k_means_selects_it(options, steps):
    """The exponent takes so many steps to reach −30."""
    assert steps < PowerKMeans(49, **options).fit(CLUSTERS.reshape(-1, 2)).n_iter_ < steps + 10


def test_the_center_of_an_outlier_does_not_blur_predictions():
    points = np.vstack([*CLUSTERS[:7], [9_999_999_999, 0]])
    model = PowerKMeans(8).fit(points)
    np.testing.assert_array_equal(model.predict(points), model.transform(points).argmin(axis=1))
