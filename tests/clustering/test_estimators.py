"""Estimators by scikit-learn's own checks, and beside its estimators of the same form."""

import numpy as np
import pytest
from sklearn.cluster import KMeans
from sklearn.datasets import make_moons
from sklearn.utils.estimator_checks import parametrize_with_checks

from fallline import InputError
from fallline.clustering import FewShot, PowerKMeans, SimpleBinaryClassifier, TransductiveFewShot, _few_shot_estimator
from fallline.clustering._annealing import power_k_means_step

RNG = np.random.default_rng(0)


class LabelSpreading(TransductiveFewShot):
    """By this name the checks know that −1 marks a missing label."""


@pytest.fixture
def without_compiling(monkeypatch):
    """The checks fit tables of twenty shapes, and for each the methods compile again: here means take their place."""

    def few_shot(X, y, classes, **options):
        scores = np.eye(classes)[y]
        return FewShot(y, scores, scores.T @ X / scores.sum(axis=0)[:, None], 0, 0)

    monkeypatch.setattr(_few_shot_estimator, "transductive_few_shot", few_shot)


@pytest.mark.slow
def expected_failures(estimator):
    """As for scikit-learn's `KMeans`, repeated points draw other seeds than weighted ones do."""
    forms = ("dense", "sparse") if isinstance(estimator, PowerKMeans) else ()
    return {f"check_sample_weight_equivalence_on_{form}_data": "random seeds" for form in forms}


@pytest.mark.extended
@parametrize_with_checks([PowerKMeans(3), LabelSpreading()], expected_failed_checks=expected_failures)
@pytest.mark.filterwarnings("ignore")
def test_as_an_estimator(estimator, check, without_compiling):
    check(estimator)


def test_power_k_means_finds_what_restarts_of_k_means_find():
    groups = np.repeat(RNG.uniform(-20, 20, (12, 2)), 20, axis=0) + RNG.standard_normal((240, 2))
    found = PowerKMeans(12).fit(groups + 1e5)
    best = KMeans(12, n_init=50, random_state=0).fit(groups)
    assert found.inertia_ < 1.01 * best.inertia_ and found.transform(groups + 1e5).shape == (240, 12)
    np.testing.assert_array_equal(found.predict(found.cluster_centers_), np.arange(12))


def test_copies_and_small_units():
    points = np.eye(3).repeat(4, axis=0)
    groups = np.arange(3).repeat(4)
    model = TransductiveFewShot(prototypes="shifts").fit(points, np.where(np.arange(12) % 4, -1, groups))
    np.testing.assert_array_equal(model.predict(points), groups)
    assert PowerKMeans(3).fit(1e-25 * points).inertia_ < 1e-60


@pytest.mark.parametrize("options", [{}, {"prototypes": "shifts", "corrected": True}, {"directions": False}])
def test_new_points_get_the_label_of_their_group(options):
    truth = np.repeat(["a", "b", "c"], 20).astype(object)
    centers = 5 * np.eye(3).repeat(20, axis=0)
    few = np.where(np.arange(60) % 20 < 2, truth, -1)
    model = TransductiveFewShot(**options).fit(centers + RNG.standard_normal((60, 3)), few)
    assert np.mean(model.transduction_ == truth) > 0.95 and list(model.classes_) == ["a", "b", "c"]
    assert model.score(centers + RNG.standard_normal((60, 3)), truth) > 0.95


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (PowerKMeans(61), "n_clusters: got 61"),
        (PowerKMeans(3, s0=1.0), "s0: got 1.0"),
        (TransductiveFewShot(center=[1.0]), "center: got"),
        (TransductiveFewShot(neighbors=60), "neighbors: got 60"),
    ],
)
def test_bad_input(model, message):
    with pytest.raises(InputError, match=message):
        model.fit(RNG.standard_normal((60, 3)), np.arange(60) % 3)
    with pytest.raises(InputError, match="y: got no label"):
        TransductiveFewShot().fit(np.eye(3), [-1, -1, -1])


@pytest.mark.slow
def test_the_mark_of_a_missing_label_is_no_class_among_names():
    points = np.random.default_rng(0).normal(size=(20, 3))
    with pytest.warns(UserWarning, match="label a second point of each class"):
        assert TransductiveFewShot().fit(points, ["a", "b"] + [-1] * 18).classes_.tolist() == ["a", "b"]


@pytest.mark.slow
def test_power_k_means_takes_the_place_of_k_means_in_a_search_over_a_pipeline():
    from sklearn.model_selection import GridSearchCV
    from sklearn.pipeline import make_pipeline

    points = np.random.default_rng(0).normal(size=(20, 3))
    pipeline = make_pipeline(PowerKMeans()).set_output(transform="pandas")
    search = GridSearchCV(pipeline, {"powerkmeans__n_clusters": [2]}, cv=2).fit(points)
    assert search.transform(points).columns.tolist() == ["powerkmeans0", "powerkmeans1"]
    assert search.score(points) == pytest.approx(-search.best_estimator_[-1].inertia_)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*no better than guessing")  # which is true while the column hides the others
@pytest.mark.parametrize("make", [lambda **k: PowerKMeans(2, **k), TransductiveFewShot, SimpleBinaryClassifier])
def test_a_column_that_hides_the_others_is_named_or_standardized(make):
    truth = np.arange(60) % 2
    noise = np.random.default_rng(0).normal(size=(60, 3))
    points = np.column_stack([2000 + 20 * truth + noise[:, 0], 20 * truth + noise[:, 1], 1e6 * noise[:, 2]])
    labels = np.where(np.arange(60) < 20, truth, -1) if make is TransductiveFewShot else truth
    with pytest.warns(UserWarning, match="column 2 varies far more.*standardize=True"):
        make().fit(points, labels)
    predicted = make(standardize=True).fit(points, labels).predict(points)
    assert max(np.mean(predicted == truth), np.mean(predicted != truth)) > 0.9


def test_a_step_on_the_host_is_the_weighted_mean_of_the_paper():
    points = RNG.standard_normal((50, 3))
    centers = RNG.standard_normal((4, 3))
    s = -2.5
    distances = np.sum((points[:, None] - centers) ** 2, axis=2)
    weights = distances ** (s - 1) * np.mean(distances**s, axis=1, keepdims=True) ** (1 / s - 1)
    moved = power_k_means_step(points, np.sum(points**2, axis=1), centers, s)
    np.testing.assert_allclose(moved, weights.T @ points / weights.sum(axis=0)[:, None], rtol=1e-9)


def test_a_small_distant_cluster_survives_the_sampling():
    points = np.vstack([np.random.default_rng(0).standard_normal((30_000, 2)), np.full((2, 2), 1e4)])
    assert np.bincount(PowerKMeans(3).fit(points).labels_).min() == 2


def test_labels_spread_along_classes_that_are_no_round_groups():
    points, truth = make_moons(600, noise=0.06, random_state=0)
    few = np.where(np.arange(400) < 12, truth[:400], -1)
    model = TransductiveFewShot().fit(points[:400], few)
    assert model.propagates_ and np.mean(model.transduction_ == truth[:400]) > 0.98
    assert model.score(points[400:], truth[400:]) > 0.98
    with pytest.warns(UserWarning, match="smoothness has no effect"):
        TransductiveFewShot(smoothness=2.0, propagate=True).fit(points[:400], few)


def test_power_k_means_takes_the_sample_weights_of_k_means():
    points = np.array([[0.0], [0.2], [4.0], [4.2], [90.0]])
    for last in (1e-9, 0):
        found = PowerKMeans(2).fit(points, sample_weight=[1, 1, 3, 1, last])
        assert np.sort(found.cluster_centers_.ravel()) == pytest.approx([0.1, 4.05], abs=1e-3)
    assert found.score(points, sample_weight=[1, 1, 3, 1, 0]) == pytest.approx(-0.05)
    for weights in ([1, 1], [1, 1, 1, 1, -1], [1, 0, 0, 0, 0]):
        with pytest.raises(InputError, match="sample_weight"):
            PowerKMeans(2).fit(points, sample_weight=weights)


def test_weights_decide_the_sample_of_many_points():
    points = np.random.default_rng(0).normal(size=(9000, 1)) / 10 + np.arange(9000)[:, None] % 3 * 5
    found = PowerKMeans(2).fit(points, sample_weight=np.where(points[:, 0] > 7, 1e-6, 1))
    assert np.sort(found.cluster_centers_.ravel()) == pytest.approx([0, 5], abs=0.01)


def test_new_points_are_labeled_where_prototypes_were_replaced():
    classes = np.repeat([0, 1, 2], 100)
    points = 8.0 * classes[:, None] + np.random.default_rng(0).normal(size=(300, 2))
    model = TransductiveFewShot(propagate=False).fit(points, np.where(np.arange(300) % 100 < 5, classes, -1))
    assert model.propagates_ and model.score(points + 0.1, classes) == 1
