"""Threads change no answer of the methods that use them."""

import numpy as np
import pytest

import fallline as fl
from fallline.clustering import _cell_neighbors, _large_k_means, _relaxed_lloyd
from fallline.parts import _threads
from fallline.recovery.low_rank import _gross_errors

RANDOM = np.random.default_rng(0)
TABLE = np.float32(RANDOM.normal(size=(1500, 2)) @ RANDOM.normal(size=(2, 40)) + 0.1 * RANDOM.normal(size=(1500, 40)))
HOLED = np.where(RANDOM.random((1500, 14)) < 0.2, np.nan, TABLE[:, :14])

CALLS = {
    "k-means": lambda: fl.clustering.PowerKMeans(5).fit(TABLE).cluster_centers_,
    "neighbors": lambda: _cell_neighbors.find_neighbors_in_cells(TABLE, 5)[1],
    "robust PCA": lambda: fl.recovery.robust_pca(TABLE, 2).x.left,
    "imputation": lambda: fl.recovery.LowRankImputer().fit_transform(HOLED),
}


@pytest.mark.parametrize("name", CALLS)
def test_three_threads_give_the_answer_of_one(name, monkeypatch):
    monkeypatch.setattr(_large_k_means, "_MIN_LARGE_WORK", 0)
    monkeypatch.setattr(_relaxed_lloyd, "_BLOCK_SIZE", 1)
    monkeypatch.setattr(_gross_errors, "_BLOCK_SIZE", 2**13)
    answers = []
    for count in (1, 3):
        monkeypatch.setattr(_threads, "count_threads", lambda count=count: count)
        answers.append(CALLS[name]())
    np.testing.assert_allclose(*answers, rtol=1e-5, atol=1e-5)


def test_the_environment_limits_the_threads(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    assert _threads.count_threads() == 1
