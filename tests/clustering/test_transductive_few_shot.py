"""Few-shot learning against scikit-learn's k-means, its energy in NumPy, and groups that are plain to see."""

import jax
import numpy as np
import pytest
from sklearn.cluster import KMeans
from sklearn.datasets import load_iris
from sklearn.neighbors import KNeighborsClassifier
from sklearn.preprocessing import scale

from fallline import InputError
from fallline.clustering import few_shot_accuracy, transductive_few_shot

RNG = np.random.default_rng(0)
TRUTH = np.repeat([0, 1, 2], 20)
POINTS = np.array([[4.0, 0, 0], [0, 4, 0], [0, 0, 4]])[TRUTH] + RNG.standard_normal((60, 3))
FEW = np.where(np.arange(60) % 20 == 0, TRUTH, -1)


@pytest.mark.known_answer
@pytest.mark.parametrize("prototypes", ["means", "shifts", "modes"])
def test_three_groups(prototypes):
    with pytest.warns(UserWarning, match="lies near 3"):
        far = transductive_few_shot(1e-5 * POINTS + 3, FEW, prototypes=prototypes)
    for found in (transductive_few_shot(POINTS, FEW, prototypes=prototypes), far):
        assert np.mean(found.labels == TRUTH) > 0.95
        np.testing.assert_allclose(np.sum(found.scores, axis=1), 1, rtol=1e-5)
        np.testing.assert_array_equal(found.labels[FEW >= 0], FEW[FEW >= 0])


@pytest.mark.slow
def test_without_links_it_is_k_means(x64):
    labels = np.full(60, -1)
    found = transductive_few_shot(POINTS, labels, 3, smoothness=0, directions=False, steps=300)
    centered = POINTS - POINTS.mean(axis=0)
    scaled = centered / np.sqrt(np.mean(np.sum(centered**2, axis=1)))
    expected = KMeans(3, init=np.asarray(found.prototypes), n_init=1).fit(scaled)
    np.testing.assert_allclose(found.prototypes, expected.cluster_centers_, atol=1e-9)


@pytest.mark.slow
def test_the_energy_in_numpy(x64):
    found = transductive_few_shot(POINTS, FEW, neighbors=2, smoothness=0.5)
    x = POINTS - POINTS.mean(axis=0)
    x = x / np.linalg.norm(x, axis=1, keepdims=True)
    squares = ((x[:, None] - x) ** 2).sum(axis=2)
    links = np.zeros((60, 60))
    links[np.arange(60)[:, None], np.argsort(squares, axis=1)[:, 1:3]] = 1
    w = (links + links.T) / 2 + np.eye(60)
    s = np.asarray(found.scores)
    a = ((x[:, None] - np.asarray(found.prototypes)) ** 2).sum(axis=2)
    logs = np.log(np.where(s > 0, s, 1))
    np.testing.assert_allclose(found.energy, np.sum(s * a - 0.25 * s * (w @ s) + s * logs), rtol=1e-9)
    # A fixed point of the update.
    pull = np.exp(-a + 0.5 * w @ s)
    free = FEW < 0
    np.testing.assert_allclose(s[free], (pull / pull.sum(axis=1, keepdims=True))[free], atol=1e-3)


@pytest.mark.extended
@pytest.mark.slow
def test_many_tasks_at_once():
    tasks = np.stack([POINTS, POINTS[::-1], -POINTS])
    labels = np.stack([FEW, FEW[::-1], FEW])
    together = jax.vmap(lambda x, y: transductive_few_shot(x, y, 3).labels)(tasks, labels)
    for found, x, y in zip(together, tasks, labels, strict=True):
        np.testing.assert_array_equal(found, transductive_few_shot(x, y).labels)


@pytest.mark.slow
@pytest.mark.parametrize("prototypes", ["shifts", "modes"])
def test_points_with_copies(prototypes):
    """All nearest neighbours are at distance 0."""
    found = transductive_few_shot(np.eye(3)[TRUTH], FEW, prototypes=prototypes)
    np.testing.assert_array_equal(found.labels, TRUTH)
    assert np.isfinite(found.energy)


@pytest.mark.slow
def test_any_unit():
    for unit in (1e-25, 1e18):
        found = transductive_few_shot(unit * POINTS, FEW, directions=False)
        assert np.mean(found.labels == TRUTH) > 0.95


def test_accuracy_from_hidden_labels():
    labels = np.where(np.arange(60) % 20 < 5, TRUTH, -1)
    assert few_shot_accuracy(POINTS, labels) > 0.9
    assert few_shot_accuracy(RNG.standard_normal((60, 3)), labels) < 0.7
    with pytest.raises(InputError, match="y: got a class with 1 labeled points"):
        few_shot_accuracy(POINTS, FEW)


@pytest.mark.extended
@pytest.mark.slow
def test_corrected_means():
    """Unlabeled points that another camera has moved come back."""
    moved = POINTS + np.where(FEW < 0, 3.0, 0)[:, None] * [1, 0, 0]
    plain, corrected = (
        np.mean(transductive_few_shot(moved, FEW, smoothness=0, directions=False, corrected=c, steps=1).labels == TRUTH)
        for c in (False, True)
    )
    assert corrected > 0.95 and corrected >= plain


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((POINTS, FEW, 4), {}, "y: got no labeled point of class 3"),
        ((POINTS, FEW * 0 - 1), {}, "classes: got None"),
        ((POINTS, FEW[:3]), {}, "y: got"),
        ((POINTS, FEW), {"neighbors": 60}, "neighbors: got 60"),
        ((POINTS, FEW), {"center": [0.0]}, "center: got"),
        ((POINTS, FEW), {"prototypes": "mode"}, "did you mean 'modes'"),
    ],
)
def test_bad_input(arguments, options, message):
    with pytest.raises(InputError, match=message):
        transductive_few_shot(*arguments, **options)


@pytest.mark.parametrize(("size", "shots"), [(100, 5), (100, 1), (10, 2)])
def test_few_shot_labels_of_three_groups_in_a_row(size, shots):
    classes = np.repeat([0, 1, 2], size)
    points = (8.0 * classes[:, None] + np.random.default_rng(0).normal(size=(3 * size, 2))).astype(np.float32)
    found = transductive_few_shot(points, np.where(np.arange(3 * size) % size < shots, classes, -1))
    assert found.success and np.all(found.labels == classes)
    assert "prototypes do not suit" in found.warnings[0]


@pytest.mark.parametrize("seed", range(8))
def test_a_large_loss_with_one_label_for_each_class_is_flagged(seed):
    points, classes = load_iris(return_X_y=True)
    points = scale(points).astype(np.float32)
    random = np.random.default_rng(seed)
    known = [random.choice(np.flatnonzero(classes == label)) for label in range(3)]
    found = transductive_few_shot(points, np.where(np.isin(np.arange(150), known), classes, -1))
    trivial = KNeighborsClassifier(1).fit(points[known], classes[known]).score(points, classes)
    is_flagged = any("label a second point" in message for message in found.warnings)
    assert is_flagged or np.mean(found.labels == classes) >= trivial - 0.1
