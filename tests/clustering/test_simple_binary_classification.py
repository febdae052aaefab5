"""Simple binary classification against its formula, written with dictionaries, and scikit-learn's own checks."""

import itertools
from collections import Counter

import numpy as np
import pytest
from sklearn.utils.estimator_checks import parametrize_with_checks

from fallline import InputError
from fallline.clustering import SimpleBinaryClassifier, simple_binary_classification
from fallline.clustering.sign_patterns import compute_membership_scores

RNG = np.random.default_rng(0)
BITS = RNG.integers(0, 2, (40, 6))
LABELS = (BITS[:, 0] + BITS[:, 1] * BITS[:, 2]) % 3


@pytest.mark.known_answer
def test_scores_by_the_formula():
    model = SimpleBinaryClassifier(levels=3).fit_bits(BITS, LABELS)
    fresh = np.array(list(itertools.product((0, 1), repeat=6)))
    scores = np.zeros((len(fresh), 3))
    for level in model.levels_[0]:
        for chosen in level.sets:
            seen = Counter((tuple(row[chosen]), label) for row, label in zip(BITS, LABELS, strict=True))
            for i, row in enumerate(fresh):
                counts = np.array([seen[tuple(row[chosen]), g] for g in range(3)])
                if total := counts.sum():
                    scores[i] += counts / total * np.abs(counts[:, None] - counts).sum(axis=1) / total / 18
    np.testing.assert_array_equal(model.predict_bits(fresh), np.argmax(scores, axis=1))
    np.testing.assert_array_equal(SimpleBinaryClassifier(levels=3).fit_bits(2 * BITS - 1, LABELS).predict_bits(fresh),
                                  model.predict_bits(fresh))  # fmt: skip


def test_a_pattern_that_was_never_seen_is_no_error():
    model = SimpleBinaryClassifier(levels=1).fit_bits([[0, 1], [0, 0], [0, 1]], ["a", "b", "b"])
    assert model.predict_bits([[1, 0]])[0] == "b"
    all_new = SimpleBinaryClassifier(levels=1).fit_bits([[0, 0], [0, 1]], [0, 1])
    assert all_new.predict_bits([[1, 1]])[0] == 1


def test_units_and_places_do_not_matter():
    x = RNG.standard_normal((300, 4))
    y = x[:, 0] > x[:, 1]
    plain = simple_binary_classification(x, y, 50, 4)
    assert plain.score(x, y) > 0.9 and plain.transform(x).shape == (300, 2)
    moved = simple_binary_classification(1e-6 * x + 3, y, 50, 4)
    assert np.mean(moved.predict(1e-6 * x + 3) == plain.predict(x)) > 0.99
    for options in ({"offsets": True}, {"stages": 2}, {"class_weight": "balanced"}):
        assert simple_binary_classification(x, y, 50, 4, **options).score(x, y) > 0.85


@pytest.mark.extended
@pytest.mark.slow
@parametrize_with_checks([SimpleBinaryClassifier(20, 3)])
@pytest.mark.filterwarnings("ignore")
def test_as_an_estimator(estimator, check):
    check(estimator)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: simple_binary_classification(BITS, LABELS, 0), "measurements: got 0"),
        (
            lambda: simple_binary_classification(BITS, LABELS, 3, 4),
            "levels: got 4; expected at most the number of bits, 3",
        ),
        (lambda: simple_binary_classification(BITS, LABELS * 0), "y: got 1 class"),
        (
            lambda: simple_binary_classification(BITS, BITS[:, 0] + 0.5 * LABELS),
            "y: got Unknown label type: continuous",
        ),
        (lambda: simple_binary_classification(BITS, np.where(LABELS, LABELS, np.nan)), "y: got .* NaN"),
        (lambda: simple_binary_classification(BITS * 0, LABELS), "X: got points that are all equal"),
        (
            lambda: simple_binary_classification(BITS, LABELS, 6, 2, class_weight={0: 0, 1: 1, 2: 1}),
            "expected finite weights above 0",
        ),
        (
            lambda: SimpleBinaryClassifier(levels=1).fit_bits(BITS, LABELS).predict_bits(np.ones((2, 9))),
            "bits: got 9 a row; expected 6",
        ),
        (lambda: SimpleBinaryClassifier(levels=1).fit_bits(BITS * 0, LABELS), "bits that are all equal"),
        (lambda: SimpleBinaryClassifier(levels=1).fit_bits(BITS * 2, LABELS), "bits: got 2 different values"),
    ],
)
def test_bad_input(call, message):
    with pytest.raises(InputError, match=message):
        call()


def test_new_points_are_clipped_like_the_outliers_of_the_training():
    points = np.random.default_rng(0).normal(size=(200, 2))
    labels = points[:, 1] > 0
    points[:2, 0] = 1e6
    model = simple_binary_classification(points, labels)
    at_limit = np.array([[model.limits_[1][0], 1.0]])
    assert at_limit[0, 0] < 100
    np.testing.assert_array_equal(model.transform([[1e6, 1.0]]), model.transform(at_limit))


def test_the_scores_of_many_patterns_are_computed_in_blocks():
    counts = np.tile([[3.0, 1.0], [0.0, 2.0], [1.0, 1.0]], (700, 1))
    expected = np.tile([[0.375, 0.125], [0.0, 1.0], [0.0, 0.0]], (700, 1))
    np.testing.assert_array_equal(compute_membership_scores(counts), expected)
