"""Classes that differ only in the column with the smallest unit."""

import numpy as np
import pytest
from scipy.spatial.distance import cdist

from fallline import minimize
from fallline.clustering import (
    KMeans,
    few_shot_accuracy,
    lloyd,
    power_k_means,
    simple_binary_classification,
    transductive_few_shot,
)
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

CLASSES = np.arange(200) % 2
TABLE = np.random.default_rng(0).normal(size=(200, 3)) * [1, 1, 0.3] + np.outer(2 * CLASSES - 1, [0, 0, 1.5])
FEW = np.where(np.arange(200) < 10, CLASSES, -1)


def test_simple_binary_classification(variant):
    pytest.importorskip("sklearn")
    rows = variant.given(TABLE)
    check(
        variant,
        lambda: simple_binary_classification(rows[:120], CLASSES[:120]),
        lambda found: found.score(rows[120:], CLASSES[120:]) > 0.9,
    )


def test_transductive_few_shot(variant):
    rows = variant.given(TABLE)
    check(variant, lambda: transductive_few_shot(rows, FEW), lambda found: np.mean(found.x == CLASSES) > 0.9)


def test_few_shot_accuracy(variant):
    check(variant, lambda: few_shot_accuracy(variant.given(TABLE), FEW), lambda found: found >= 0.8)


@pytest.mark.parametrize("solver", [lloyd, power_k_means], ids=lambda solver: solver.__name__)
def test_k_means_ends_at_the_means_of_its_clusters(variant, solver):
    rows = variant.values(TABLE)

    def is_right(found):
        centers = np.asarray(found.x, float)
        nearest = cdist(rows, centers).argmin(axis=1)
        means = np.array([rows[nearest == k].mean(axis=0) for k in range(2)])
        return np.abs(means - centers).max() < 0.05 * (rows - means[nearest]).std(axis=0).max()

    check(variant, lambda: minimize(KMeans(variant.given(TABLE)), rows[:2], solver()), is_right)
