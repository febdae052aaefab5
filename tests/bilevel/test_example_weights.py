"""Weights of examples: planted errors are found, units and names do not matter, and bad arrays are refused."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from sklearn.datasets import load_digits, make_moons
from sklearn.kernel_ridge import KernelRidge
from sklearn.metrics import f1_score

import fallline as fl
from fallline.bilevel import example_weights
from fallline.bilevel._label_transitions import estimate_transitions
from fallline.bilevel._similar_examples import _predict_left_out
from fallline.bilevel._trusted_tests import find_inflated_class
from fallline.bilevel.example_weights import FITTING_RIDGE, _estimate_f1, _fit_weighted_softmax

DRAW = np.random.default_rng(0)
CENTERS = np.array([[0.0, 3.0, 0.0], [3.0, 0.0, 0.0], [0.0, 0.0, 3.0]])


def blobs(n):
    """Three classes in three dimensions, easy to separate."""
    labels = np.arange(n) % 3
    return CENTERS[labels] + 0.7 * DRAW.standard_normal((n, 3)), labels


(X, TRUE) = blobs(150)
FEW = blobs(15)
(TEST, RIGHT) = blobs(300)
SAID = np.where((TRUE == 0) & (np.arange(150) % 4 != 0), 1, TRUE)  # most of class 0 are called 1
WRONG = SAID != TRUE


@pytest.fixture(scope="module")
def found():
    with jax.enable_x64(True):
        return example_weights(X, SAID, trusted=FEW)


def test_finds_labels_that_are_wrong_by_habit(found):
    assert np.mean(found.weights[WRONG] < 0.5) > 0.9 and np.mean(found.weights[~WRONG] > 0.5) > 0.9
    assert np.all((found.weights >= 0) & (found.weights <= 1))
    assert set(found.doubted[:10]) <= set(np.flatnonzero(WRONG))
    accuracy = np.mean(found.predict(TEST) == RIGHT)
    assert accuracy > 0.95 and found.plain_accuracy < 0.8 < found.accuracy
    assert str(found).startswith(f"{len(found.doubted)} of 150 examples are doubted\naccuracy on held-out trusted rows")


def test_probabilities_are_those_of_the_model(found):
    chances = found.probabilities(TEST)
    np.testing.assert_allclose(chances.sum(axis=1), 1)
    np.testing.assert_array_equal(found.classes[np.argmax(chances, axis=1)], found.predict(TEST))


def test_neither_units_nor_names_matter(x64, found):
    names = np.array(["ant", "bee", "cow"], object)  # as a column of a data frame has them
    other = example_weights(1e6 * X - 1e7, names[SAID], trusted=(1e6 * FEW[0] - 1e7, names[FEW[1]]))
    np.testing.assert_allclose(other.weights, found.weights, atol=1e-4)
    np.testing.assert_array_equal(other.predict(1e6 * TEST - 1e7), names[found.predict(TEST)])


def test_says_that_right_labels_need_no_weights(x64):
    clean = example_weights(X, TRUE, trusted=FEW)
    assert str(clean).endswith("the weights gain nothing on these rows")


def test_a_fit_is_the_minimum_of_its_loss(x64):
    """Its gradient in NumPy is 0."""
    weights = DRAW.uniform(0.1, 1, 150)
    (labels, d) = (SAID, 3)
    slopes, offsets = (
        np.asarray(a) for a in jax.jit(lambda: _fit_weighted_softmax(jnp.asarray(X), jnp.asarray(labels), weights, d))()
    )
    powers = np.exp(X @ slopes + offsets)
    off = weights[:, None] * (powers / powers.sum(axis=1, keepdims=True) - np.eye(3)[labels]) / weights.sum()
    np.testing.assert_allclose(X.T @ off + FITTING_RIDGE * slopes, 0, atol=1e-5)
    np.testing.assert_allclose(off.sum(axis=0), 0, atol=1e-5)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            {"trusted": (FEW[0][FEW[1] > 0], FEW[1][FEW[1] > 0])},
            "trusted: got no row of class 0; expected at least one",
        ),
        ({"trusted": (FEW[0], FEW[1] + 1)}, "trusted: got no row of class 0"),
        ({"trusted": (FEW[0], np.where(FEW[1] > 1, 7, FEW[1])), "y": SAID % 2}, "trusted: got rows of class 7"),
        ({"trusted": FEW[0]}, "trusted: got ndarray; expected a pair (X, y)"),
        ({"trusted": (FEW[0][:, :2], FEW[1])}, "trusted[0]: got rows of 2 numbers; expected rows of 3 numbers"),
        ({"y": SAID[:9]}, "y: got int64[9]; expected a class for each of 150 rows"),
        ({"y": SAID + 0.5}, "y: got float64[150]; expected a class for each of 150 rows"),
        ({"X": np.ones((150, 3))}, "X: got rows that are all equal; expected columns that vary"),
        ({"X": np.full((150, 3), np.nan)}, "X: got float64[150,3] with 450 NaN"),
    ],
)
def test_bad_arrays_are_refused(x64, change, message):
    with pytest.raises(fl.InputError) as refusal:
        example_weights(**{"X": X, "y": SAID, "trusted": FEW, **change})
    assert str(refusal.value).startswith(message)


def test_labels_that_are_wrong_at_random_need_no_bilevel_problem():
    draw = np.random.default_rng(1)
    truth = np.arange(600) % 3
    rows = CENTERS[truth] + 0.7 * draw.standard_normal((600, 3))
    said = np.where(draw.random(600) < 0.3, (truth + draw.integers(1, 3, 600)) % 3, truth)
    found = example_weights(rows, said, trusted=FEW)
    assert found.status.solver != "bo_rep" and np.mean((found.weights < 0.5) == (said != truth)) > 0.97
    assert np.mean(found.predict(TEST) == RIGHT) > 0.97


@pytest.mark.slow
def test_flipped_labels_are_ranked_last_among_few_rows_of_two_classes():
    draw = np.random.default_rng(0)
    truth = np.arange(320) % 2
    rows = draw.standard_normal((320, 5)) + 1.2 * truth[:, None]
    is_wrong = draw.random(300) < 0.4
    weights = example_weights(rows[:300], truth[:300] ^ is_wrong, trusted=(rows[300:], truth[300:])).weights
    assert np.mean(weights[is_wrong, None] < weights[~is_wrong]) > 0.85  # the area under the ROC curve


def test_predictions_clip_the_outliers_that_the_fit_clipped():
    """Two values of the first column are gross errors, so the fit clips that column."""
    rows = np.array(X)
    rows[:2, 0] = 1e6
    found = example_weights(rows, TRUE, trusted=FEW)
    spiked = np.array(TEST)
    spiked[:, 0] = 1e6
    at_limit = np.array(TEST)
    at_limit[:, 0] = found.limits[1][0]
    assert at_limit[0, 0] < 100
    np.testing.assert_array_equal(found.probabilities(spiked), found.probabilities(at_limit))


@pytest.mark.parametrize("rate", [0.4, 0.7])
def test_systematic_errors_are_doubted_in_a_minority_or_a_majority_of_their_classes(rate):
    images, truth = load_digits(return_X_y=True)
    draw = np.random.default_rng(1)
    rows, trusted = np.split(draw.permutation(len(truth))[:860], [800])
    habit = np.array([0, 1, 2, 8, 9, 5, 6, 1, 8, 9])
    labels = np.where(draw.random(800) < rate, habit[truth[rows]], truth[rows])
    is_wrong = labels != truth[rows]
    doubted = example_weights(images[rows], labels, (images[trusted], truth[trusted])).doubted
    assert is_wrong[doubted].sum() > 0.75 * max(is_wrong.sum(), len(doubted))


def test_a_list_of_doubts_among_overlapping_classes_is_no_success(found):
    draw = np.random.default_rng(0)
    truth = np.arange(460) % 2
    rows = draw.standard_normal((460, 2)) + 0.8 * truth[:, None]
    labels = truth[:400] ^ (draw.random(400) < 0.15)
    overlapping = example_weights(rows[:400], labels, trusted=(rows[400:], truth[400:]))
    assert not overlapping.success and "overlap too much" in str(overlapping)
    assert found.success and found.expected_f1 > 0.9


def test_similar_examples_predict_a_label_as_a_kernel_regression_without_it(monkeypatch):
    monkeypatch.setattr("fallline.bilevel._similar_examples._BLOCK_ROWS", 40)
    targets = np.eye(3)[SAID] - np.eye(3)[SAID].mean(axis=0)
    reference = KernelRidge(kernel="rbf", gamma=1 / X.var(axis=0).sum()).fit(X[:-1], targets[:-1])
    predicted = _predict_left_out(X, targets, np.random.default_rng(0))
    np.testing.assert_allclose(predicted[-1:], reference.predict(X[-1:]), atol=1e-3)


def test_only_a_frequent_error_gets_a_rate_of_its_own():
    counts = np.array([[590, 400, 10], [8, 980, 12], [13, 7, 980]])
    truth, labels = np.divmod(np.repeat(np.arange(9), counts.ravel()), 3)
    expected = [[0.59, 0.4, 0.01], [0.01, 0.98, 0.01], [0.01, 0.01, 0.98]]
    np.testing.assert_allclose(estimate_transitions(np.eye(3)[truth], labels), expected, atol=5e-4)


@pytest.mark.extended
@pytest.mark.slow
def test_the_bilevel_method_finds_labels_that_are_wrong_by_habit(x64):
    weights = example_weights(X, SAID, trusted=FEW, method="bilevel").weights
    assert np.mean(weights[WRONG] < 0.5) > 0.9 and np.mean(weights[~WRONG] > 0.5) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_torch_tensors_may_require_a_gradient(dtype):
    torch = pytest.importorskip("torch")
    rows, few, test = (torch.tensor(a, dtype=getattr(torch, dtype), requires_grad=True) for a in (X, FEW[0], TEST))
    found = example_weights(rows, torch.tensor(SAID), (few, torch.tensor(FEW[1])))
    assert np.mean(found.predict(test) == RIGHT) > 0.95


def test_classes_that_look_alike_are_not_reported_as_wrong_labels():
    random = np.random.default_rng(0)
    labels = np.concatenate([np.arange(40) % 4, random.choice(4, 600, p=[0.4, 0.1, 0.4, 0.1])])
    rows = 2 * CENTERS[labels // 2] + random.normal(size=(640, 3))
    found = example_weights(rows[40:], labels[40:], (rows[:40], labels[:40]))
    assert not found.success and "trusted rows would be doubted too" in found.warnings[0]


@pytest.mark.extended
@pytest.mark.parametrize(("seed", "is_regional"), [(0, True), (1, True), (1, False)])
def test_errors_of_one_region_that_pass_for_a_rare_class_are_found(seed, is_regional):
    random = np.random.default_rng(seed)
    X = random.normal(size=(4000, 3))
    truth = (3 * X[:, 0] + random.logistic(size=4000) > 6.5).astype(int)
    trusted = np.concatenate([3000 + np.flatnonzero(truth[3000:] == label)[:10] for label in (0, 1)])
    rates = 0.4 * (X[:, 0] + X[:, 1] > 0.95) if is_regional else 0.2
    labels = truth ^ (random.random(4000) < rates)
    found = example_weights(X[:3000], labels[:3000], (X[trusted], truth[trusted]))
    assert found.success and f1_score((labels != truth)[:3000], found.weights < 0.5) >= 0.7


@pytest.mark.parametrize("rate", [0.0, 0.4])
def test_errors_in_a_ball_are_told_from_a_curved_boundary(rate):
    X, truth = make_moons(620, noise=0.15, random_state=0)
    is_wrong = (np.linalg.norm(X - [-0.7, 0.6], axis=1) < 0.7) & (np.random.default_rng(0).random(620) < rate)
    found = example_weights(X[20:], (truth ^ is_wrong)[20:], (X[:20], truth[:20]))
    assert found.success and np.mean((found.weights < 0.5) != is_wrong[20:]) < 0.02


def test_a_moved_boundary_that_the_trusted_rows_reveal_is_no_success():
    X = np.random.default_rng(0).normal(size=(400, 2))
    found = example_weights(X[100:], X[100:, 0] > 0.6, (X[:100], X[:100, 0] > 0))
    assert not found.success and "gone unnoticed" in found.warnings[0]


def test_doubts_that_the_trusted_rows_dispute_are_no_success(found):
    disputed = dataclasses.replace(found, _disputed=0.5)
    assert not disputed.success and "confirms 50% of the doubted labels" in disputed.warnings[0]


def overlapping_classes(seed, trusted_count):
    """Two classes of which the best classifier confuses an eighth, and trusted rows of both."""
    truth = np.arange(600 + trusted_count) % 2
    rows = np.random.default_rng(seed).normal(size=(len(truth), 4)) + 1.15 * truth[:, None]
    return rows[:600], truth[:600], (rows[600:], truth[600:])


@pytest.mark.parametrize("seed", range(4))
def test_errors_that_widen_the_overlap_of_two_classes_are_no_success(seed):
    """The labels near the boundary are tossed coins, which no model of the labels can tell from hard examples."""
    rows = np.random.default_rng(seed).normal(size=(620, 2))
    truth = rows[:, 0] > 0
    is_wrong = np.random.default_rng(seed + 10).random(620) < 1 / (1 + np.exp(2.5 * np.abs(rows[:, 0])))
    found = example_weights(rows[20:], (truth ^ is_wrong)[20:], (rows[:20], truth[:20]))
    assert f1_score(is_wrong[20:], found.weights < 0.5) < 0.7
    assert not found.success and found.warnings


def test_more_trusted_rows_confirm_that_overlapping_classes_have_right_labels():
    few = example_weights(*overlapping_classes(0, 20))
    assert not few.success and "add trusted rows" in few.warnings[0]
    assert example_weights(*overlapping_classes(0, 400)).success


def test_the_estimate_of_f1_counts_missed_errors_and_false_alarms():
    weights = np.repeat([0.0, 1.0], [20, 80])
    assert _estimate_f1(weights) == 1
    assert _estimate_f1(weights, extra_missed=10) == pytest.approx(40 / 50)
    assert _estimate_f1(weights, extra_false_alarms=8) == pytest.approx(24 / 32)
    assert _estimate_f1(weights, extra_false_alarms=40) == 0


def rare_class_at_high_values():
    """3% of 1,500 examples are positive, at high values of the first column; 15 trusted rows of each class follow."""
    random = np.random.default_rng(2)
    rows = random.normal(size=(4000, 2))
    truth = 3 * rows[:, 0] + random.logistic(size=4000) > 6.5
    trusted = np.concatenate([1500 + np.flatnonzero(truth[1500:] == label)[:15] for label in (False, True)])
    return rows[:1500], truth[:1500], (rows[trusted], truth[trusted])


def test_a_region_of_mostly_wrong_labels_that_passes_for_a_rare_class_is_no_success():
    rows, truth, trusted = rare_class_at_high_values()
    is_wrong = (rows[:, 0] > 0.5) & (np.random.default_rng(0).random(1500) < 0.7)
    found = example_weights(rows, truth ^ is_wrong, trusted)
    assert not found.success or f1_score(is_wrong, found.weights < 0.5) >= 0.7


def test_a_rare_class_that_is_never_predicted_leaves_success_to_right_labels():
    rows, truth, _ = rare_class_at_high_values()
    found = example_weights(rows[:1200], truth[:1200], (rows[1200:], truth[1200:]))
    assert dataclasses.replace(found, accuracy=found.guessed, trusted_accuracy=found.guessed).success


def test_trusted_rows_that_avoid_most_of_their_class_show_it_inflated():
    scores = np.column_stack([np.zeros(200), np.linspace(-5, 5, 200)])
    labels = (scores[:, 1] > 0).astype(int)
    typical = np.arange(5, 200, 10)
    extreme = np.r_[typical[:10], 190:200]
    assert find_inflated_class(scores, labels, scores[typical], labels[typical]) is None
    assert find_inflated_class(scores, labels, scores[extreme], labels[extreme]) == 1
