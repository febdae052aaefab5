"""Check a few-shot labeling against the baseline that gives each point the class of the nearest labeled point.

The first criterion is the number of errors on labeled points that are held out in turn. With few labels these numbers
often tie, and a class with one label has none to hold out. Then the unlabeled points decide: good labels seldom differ
between neighbors.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from scipy.special import softmax

from ._nearest_points import nearest_points, squared_distances
from ._propagation import (
    Labels,
    Points,
    Propagation,
    Scores,
    assign_folds,
    has_enough_points,
)

__all__ = [
    "Replacement",
    "find_better_labeling",
    "guessing_warning",
    "is_graph_worse_than_baseline",
    "unchecked_labels_warning",
]

_SAMPLE_SIZE = 500  # points whose neighbors are examined; a fraction of 10% is then known to about 1%
_NEIGHBOR_COUNT = 5
_MAX_LOW_DIMENSION = 8  # up to here, normalizing the points loses so much that the graph is always tried
_MAX_UNCHECKED_FRACTION = 0.1  # a labeling loses at most as much accuracy as the fraction of its labels that differ
_MIN_JUDGED_LABELS = 20  # with fewer, even useful features often do no better than chance
_MIN_LEAD = 1.5  # standard errors above guessing; a stricter test would fail weak but useful features

# Without more held-out errors than the baseline, a labeling loses only if its cut is larger by such a factor.
_CUT_MARGIN_LOW_DIMENSION = 1.1
_CUT_MARGIN_HIGH_DIMENSION = 1.5

_REPLACEMENT_REASON = "prototypes do not suit these points"


class Replacement(NamedTuple):
    """Soft assignments that are better than those of prototypes, and a sentence that says where they come from."""

    scores: Scores
    reason: str


class _NearestLabelBaseline:
    """The labeling by the nearest labeled point, and the means to compare another labeling with it."""

    def __init__(self, points: Points, labels: Labels):
        """Give each point the class of its nearest labeled point, and count this baseline's leave-one-out errors.

        `labels` is −1 for an unlabeled point.
        """
        self.points = points
        self.labels = labels

        labeled_rows = np.flatnonzero(labels >= 0)
        labeled_points = points[labeled_rows]
        known_labels = labels[labeled_rows]
        self.predictions = known_labels[nearest_points(points, labeled_points, 1)[:, 0]]
        self.predictions[labeled_rows] = known_labels

        # Predict each labeled point from the other labeled points. That needs a second labeled point of its class.
        # `assign_folds` is nonnegative exactly for the points that have one.
        self.held_out_rows = np.flatnonzero(assign_folds(labels) >= 0)
        self.num_errors = 0
        if len(self.held_out_rows):
            # Find each held-out point's index among the labeled points, so that the search can exclude the point
            # itself.
            own_positions = np.searchsorted(labeled_rows, self.held_out_rows)
            nearest_others = nearest_points(points[self.held_out_rows], labeled_points, 1, excluded=own_positions)
            self.num_errors = self.count_errors(known_labels[nearest_others[:, 0]])

        # Store the neighbors of a fixed random sample. They serve later to measure how often neighbors get different
        # labels.
        neighbor_count = min(_NEIGHBOR_COUNT, len(points) - 1)
        self._sample = np.random.default_rng(0).permutation(len(points))[:_SAMPLE_SIZE]
        self._neighbors = nearest_points(points[self._sample], points, neighbor_count, excluded=self._sample)

    def count_errors(self, held_out_predictions: Labels) -> int:
        """Count the wrong ones among predictions for the points of `held_out_rows`."""
        return int(np.sum(held_out_predictions != self.labels[self.held_out_rows]))

    def cut_fraction(self, predictions: Labels) -> float:
        """Estimate the fraction of the pairs of neighbors whose predicted labels differ."""
        return float(np.mean(predictions[self._sample, None] != predictions[self._neighbors]))

    def beats(self, predictions: Labels, errors: int) -> bool:
        """Return whether the baseline is better than another labeling, `predictions`, with `errors` held-out errors.

        A difference in errors of more than two standard errors decides. A smaller one may be chance; then the labeling
        with the smaller cut wins, the cut being the fraction of neighboring pairs whose labels differ.
        """
        # The variance of a difference of two Poisson counts is their sum.
        excess_errors = errors - self.num_errors
        standard_error = np.sqrt(errors + self.num_errors)
        if abs(excess_errors) > 2 * standard_error:
            return excess_errors > 0

        cut = self.cut_fraction(predictions)
        baseline_cut = self.cut_fraction(self.predictions)
        if excess_errors > 0:
            return cut > baseline_cut

        # The other labeling makes no more errors, so it loses only if its cut is larger by a margin.
        is_low_dimensional = self.points.shape[1] <= _MAX_LOW_DIMENSION
        margin = _CUT_MARGIN_LOW_DIMENSION if is_low_dimensional else _CUT_MARGIN_HIGH_DIMENSION
        return cut > margin * baseline_cut

    def scores(self) -> Scores:
        """Compute soft assignments from each point's distance to the nearest labeled point of each class."""
        class_count = self.labels.max() + 1
        squares = np.empty((len(self.points), class_count))
        for label in range(class_count):
            members = self.points[self.labels == label]
            nearest_members = members[nearest_points(self.points, members, 1)[:, 0]]
            squares[:, label] = np.sum((self.points - nearest_members) ** 2, axis=1)

        temperature = np.mean(squares.min(axis=1)) or 1.0
        soft_assignments = softmax(-squares / temperature, axis=1)
        one_hot_labels = np.eye(class_count)[self.labels]
        return np.where(self.labels[:, None] < 0, soft_assignments, one_hot_labels)


def _predict_leaving_out(features: Points, predictions: Labels, rows: np.ndarray, class_count: int) -> Labels:
    """Give each point of `rows` the class with the nearest mean, where the point is left out of its own class."""
    membership = (predictions == np.arange(class_count)[:, None]).astype(features.dtype)
    class_sizes = membership.sum(axis=1)
    class_means = membership @ features / class_sizes[:, None]
    squares = squared_distances(features[rows], class_means)

    # Leaving a point out of a class of m points moves the mean away from it by the factor m / (m − 1).
    own_classes = predictions[rows]
    own_sizes = class_sizes[own_classes]
    squares[np.arange(len(rows)), own_classes] *= (own_sizes / (own_sizes - 1)) ** 2
    return np.argmin(squares, axis=1)


def is_graph_worse_than_baseline(graph: Propagation, predictions: Labels, points: Points, labels: Labels) -> bool:
    """Return whether the `predictions` of label propagation on `graph` lose to the nearest labeled point."""
    baseline = _NearestLabelBaseline(points, labels)
    errors = baseline.count_errors(graph.held_out_labels(labels)[baseline.held_out_rows])
    return baseline.beats(predictions, errors)


def guessing_warning(points: Points, labels: Labels, features: Points) -> str:
    """Return a warning text if no method predicts held-out labels better than guessing does, and otherwise "".

    The methods are the nearest class mean of the `features`, the nearest labeled point, and label propagation.
    """
    if not _MIN_JUDGED_LABELS <= np.sum(labels >= 0) < len(labels):
        return ""
    rows = np.flatnonzero(assign_folds(labels) >= 0)
    classes, known_labels, class_sizes = np.unique(labels[rows], return_inverse=True, return_counts=True)
    if len(rows) < _MIN_JUDGED_LABELS or len(classes) < 2:
        return ""

    # A guess draws each class with its frequency.
    chance = np.sum((class_sizes / len(rows)) ** 2)
    max_errors = len(rows) * (1 - chance) - _MIN_LEAD * np.sqrt(len(rows) * chance * (1 - chance))

    # Only labeled points make up the means, since the predictions for the others depend on the held-out label.
    nearest_means = _predict_leaving_out(features[rows], known_labels, np.arange(len(rows)), len(classes))
    errors = int(np.sum(nearest_means != known_labels))
    if errors > max_errors:
        errors = min(errors, _NearestLabelBaseline(points, labels).num_errors)
    if errors > max_errors and has_enough_points(len(points), labels.max() + 1):
        errors = min(errors, int(np.sum(Propagation(points).held_out_labels(labels)[rows] != labels[rows])))
    if errors <= max_errors:
        return ""
    return (
        f"{len(rows) - errors} of {len(rows)} held-out labels are predicted correctly, which is no better than "
        "guessing: use other features, or label more points"
    )


def unchecked_labels_warning(predictions: Labels, points: Points, labels: Labels) -> str:
    """Return a warning text if the `predictions` are doubtful and cannot be validated, and otherwise "".

    They are doubtful if many points get another class than their nearest labeled point has. They cannot be validated if
    each class has only one labeled point. `labels` is −1 for an unlabeled point.
    """
    # In high dimension one labeled point says little about its class, so that differences are expected.
    is_high_dimensional = points.shape[1] > _MAX_LOW_DIMENSION
    is_unlabeled = labels < 0
    has_several_classes = labels.max() >= 1
    if is_high_dimensional or not has_several_classes or not is_unlabeled.any():
        return ""

    # If some class has two labeled points, these get a cross-validation fold (≥ 0), and validation is possible.
    if np.any(assign_folds(labels) >= 0):
        return ""

    differs = predictions != _NearestLabelBaseline(points, labels).predictions
    mismatch = np.mean(differs[is_unlabeled])
    if mismatch <= _MAX_UNCHECKED_FRACTION:
        return ""
    return (
        f"{mismatch:.0%} of the labels differ from that of the nearest labeled point, and with one label for each "
        "class none can be held back to tell which is better: label a second point of each class"
    )


def find_better_labeling(predictions: Labels, points: Points, labels: Labels, features: Points) -> Replacement | None:
    """Return a better labeling than the `predictions` of class prototypes, or None if these are good enough.

    The first candidate is label propagation on a graph of neighbors. The second is the baseline, which gives each point
    the class of the nearest labeled point. Labelings are compared by their errors on held-out labels and by their cut,
    the fraction of neighboring pairs with different labels.

    `labels` is −1 for an unlabeled point. `features` are the normalized points from which the prototypes were computed.
    """
    class_count = labels.max() + 1

    # There is nothing to improve with one class, or if all points are labeled.
    if class_count < 2 or labels.min() >= 0:
        return None

    # Besides its own labeling, the baseline object has the methods that score any labeling.
    baseline = _NearestLabelBaseline(points, labels)
    held_out_rows = baseline.held_out_rows
    prototype_errors = 0
    if len(held_out_rows):
        prototype_errors = baseline.count_errors(
            _predict_leaving_out(features, predictions, held_out_rows, class_count)
        )
    baseline_beats_prototypes = baseline.beats(predictions, prototype_errors)

    # In low dimension the graph is tried even if the prototypes beat the baseline, since normalizing the points for the
    # prototypes loses much information there.
    is_low_dimensional = points.shape[1] <= _MAX_LOW_DIMENSION
    is_graph_worth_trying = baseline_beats_prototypes or is_low_dimensional
    if has_enough_points(len(points), class_count) and is_graph_worth_trying:
        graph = Propagation(points)
        graph_scores = graph.distributions(labels)
        graph_predictions = np.argmax(graph_scores, axis=1)

        # `held_out_labels` predicts each labeled point while its label is hidden.
        graph_errors = baseline.count_errors(graph.held_out_labels(labels)[held_out_rows])

        graph_halves_cut = baseline.cut_fraction(graph_predictions) < baseline.cut_fraction(predictions) / 2
        graph_beats_prototypes = graph_errors <= prototype_errors and graph_halves_cut
        are_prototypes_beaten = baseline_beats_prototypes or graph_beats_prototypes

        # Use the graph if either candidate beats the prototypes, unless the baseline also beats the graph.
        if are_prototypes_beaten and not baseline.beats(graph_predictions, graph_errors):
            return Replacement(
                graph_scores, f"{_REPLACEMENT_REASON}, so the labels were spread along a graph of nearest neighbors"
            )

    # Otherwise the baseline is the only candidate left.
    if baseline_beats_prototypes:
        return Replacement(
            baseline.scores(), f"{_REPLACEMENT_REASON}, so each has the class of the nearest labeled point"
        )
    return None
