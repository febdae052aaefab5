"""Labels that spread along a graph of nearest neighbors, and the choice between this and prototypes.

With W the weights of the graph and D its degrees, the scores F solve (D − αW) F = Y, where Y has the centered
indicators of the labeled points, each class with the same total. Without the centering, the labeled point of the
highest degree would claim all distant points once α is near 1.
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Float, Int
from scipy import sparse
from scipy.sparse.csgraph import connected_components, reverse_cuthill_mckee
from scipy.spatial import KDTree
from scipy.special import softmax

from ..parts._batched_cg import improve_by_batched_cg
from ._nearest_points import nearest_points

__all__ = [
    "Labels",
    "Points",
    "Propagation",
    "Scores",
    "assign_folds",
    "has_enough_points",
    "prefers_propagation",
]

Points = Float[np.ndarray, "n d"]
Labels = Int[np.ndarray, " n"]  # the classes 0, 1, …, and −1 for an unlabeled point
Scores = Float[np.ndarray, "n classes"]

_NEIGHBOR_COUNT = 10
_ALPHA = 0.99  # a label reaches about a hundred steps of a random walk
_FOLD_COUNT = 5
_K_MEANS_STEPS = 10
_K_MEANS_POINTS_PER_CLASS = 1000
_MIN_POINTS_PER_CLASS = 20  # with fewer, the neighbors of a point reach across classes
_TINY = 1e-300  # replaces a denominator of zero

_MIN_FLOAT32_POINTS = 7500  # from here on the solves take about a second, and half as long in float32

_MIN_TREE_POINTS = 7500  # with fewer, scikit-learn's exact search takes a fraction of a second
_LEAF_SIZE = 32  # points; the fastest for about 8 columns
_TREE_SLACK = 0.35  # a neighbor may be farther than the true one by this fraction, but about 99% are the true ones

# By the size of a float in bytes. Conjugate gradients reduce the squared residual so far in about 55 and 80 steps: the
# condition number is below 2 / (1 − α).
_SQUARED_RESIDUAL_REDUCTION = {4: 1e-7, 8: 1e-10}
_HELD_OUT_REDUCTION = {4: 1e-4, 8: 1e-10}  # on a large graph, half the steps suffice to compare two methods
_COLUMNS_AT_ONCE = 64  # a sparse product with so many takes half the time for each as one with ten


class Propagation:
    """Label propagation on the graph of nearest neighbors of some points.

    Pickled estimators hold an instance, so the attributes keep their names.
    """

    def __init__(self, points: Points):
        """Build the nearest-neighbor graph of the points, with symmetric Gaussian weights W and the degrees D."""
        from sklearn.neighbors import NearestNeighbors  # here, because the import takes a second

        point_count = len(points)
        neighbor_count = min(_NEIGHBOR_COUNT, point_count - 1)
        self._points = points
        rounded_points = points.astype(np.float32)
        neighbor_index = NearestNeighbors(n_neighbors=neighbor_count).fit(rounded_points)
        self._neighbor_index = neighbor_index
        distances, neighbors = self._find_neighbors(rounded_points, neighbor_count)

        # Each row of the sparse matrix has exactly `neighbor_count` entries.
        row_starts = np.arange(0, neighbors.size + 1, neighbor_count)
        entries = _kernel_weights(distances).ravel()
        weights = sparse.csr_array((entries, neighbors.ravel(), row_starts), (point_count, point_count))
        weights = (weights + weights.T) / 2

        # Normalize the weights to D^(−1/2) W D^(−1/2). A large graph is stored in float32 for speed.
        root_degrees = np.sqrt(weights.sum(axis=1))[:, None]
        normalized_weights = sparse.csr_array(weights / root_degrees / root_degrees.T)
        if point_count >= _MIN_FLOAT32_POINTS:
            normalized_weights = normalized_weights.astype(np.float32)
        _, component_of_point = connected_components(weights, directed=False)

        self._root_degrees = root_degrees
        self._normalized_weights = normalized_weights
        self._component_of_point = component_of_point

        # The cache of `held_out_labels`: its last argument and its result.
        self._held_out: tuple[Labels, Labels] | None = None

    def _find_neighbors(self, points: Points, count: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the ascending distances and the indices of each point's neighbors; approximate ones of many points."""
        from ._cell_neighbors import find_neighbors_in_cells, is_exact_search_slow  # it imports scikit-learn too

        if not is_exact_search_slow(points.shape):
            is_large = len(points) >= _MIN_TREE_POINTS
            return _find_neighbors_in_tree(points, count) if is_large else self._neighbor_index.kneighbors()
        distances, neighbors = find_neighbors_in_cells(points, count)
        is_incomplete = np.isinf(distances[:, -1])
        if is_incomplete.any():
            exact_distances, exact_neighbors = self._neighbor_index.kneighbors(points[is_incomplete], count + 1)
            distances[is_incomplete] = exact_distances[:, 1:]
            neighbors[is_incomplete] = exact_neighbors[:, 1:]
        return distances, neighbors

    def _score(self, labelings: list[Labels], class_count: int, reduction: float) -> list[Scores]:
        """Propagate each labeling along the graph, and return the score of each class at each point.

        In a labeling, −1 marks an unlabeled point. The graph has the weights W and the degrees D. Y holds the class
        indicators of the labeled points, rescaled and centered as below. For the constant α = `_ALPHA`, the scores F
        solve (D − αW) F = Y. This is solved in the normalized form

            (I − α D^(−1/2) W D^(−1/2)) Z = D^(−1/2) Y,      F = D^(−1/2) Z.

        Conjugate gradients run until the squared residual has fallen by the factor `reduction`.
        """
        dtype = self._normalized_weights.dtype
        right_sides = np.zeros((len(self._points), len(labelings), class_count), dtype)
        for index, labels in enumerate(labelings):
            rows = np.flatnonzero(labels >= 0)
            indicators = (labels[rows, None] == np.arange(class_count)).astype(float)

            # Give each class the total 1, so that a class with more labels gets no advantage. Then center each point's
            # indicators across the classes.
            class_sizes = np.maximum(indicators.sum(axis=0), 1)
            balanced = indicators / class_sizes
            centered = balanced - balanced.mean(axis=1, keepdims=True)
            right_sides[rows, index] = centered / self._root_degrees[rows]

        solutions = self._solve(right_sides.reshape(len(right_sides), -1), reduction).reshape(right_sides.shape)

        # Components of the graph without a labeled point get no score from the solve, and are filled in separately.
        return [
            self._fill_unlabeled_components(solutions[:, index] / self._root_degrees, labels)
            for index, labels in enumerate(labelings)
        ]

    def _solve(self, right_sides: Scores, reduction: float) -> Scores:
        """Solve (I − αS) Z = `right_sides` by conjugate gradients, for the normalized weights S = D^(−1/2) W D^(−1/2).

        The iteration ends when each column's squared residual is at most `reduction` times its initial value.
        """
        # In this order neighbors are near each other in memory, which makes the products faster.
        order = reverse_cuthill_mckee(self._normalized_weights, symmetric_mode=True)
        minus_alpha_links = -_ALPHA * sparse.csr_array(self._normalized_weights)[order][:, order]

        def multiply(vectors: Scores) -> Scores:
            product = minus_alpha_links @ vectors
            product += vectors
            return product

        solution = np.zeros_like(right_sides)
        improve_by_batched_cg(np, multiply, _dot_columns, solution, right_sides[order], reduction=reduction)

        # Undo the reordering.
        return solution[np.argsort(order)]

    def _fill_unlabeled_components(self, scores: Scores, labels: Labels) -> Scores:
        """Score, in place, the points in components of the graph that have no labeled point.

        No label propagates to them. Each gets the class of the nearest labeled point, with a typical margin.
        """
        labeled_rows = np.flatnonzero(labels >= 0)
        is_reached = np.isin(self._component_of_point, self._component_of_point[labeled_rows])
        unreached_rows = np.flatnonzero(~is_reached)
        if len(unreached_rows):
            nearest = nearest_points(self._points[unreached_rows], self._points[labeled_rows], 1)[:, 0]
            typical_margin = np.median(np.ptp(scores[is_reached], axis=1))
            scores[unreached_rows, labels[labeled_rows[nearest]]] = typical_margin
        return scores

    def distributions(self, labels: Labels) -> Scores:
        """Propagate the labels, and return soft assignments. Labeled points keep their class."""
        class_count = labels.max() + 1
        (scores,) = self._score(
            [labels], class_count, _SQUARED_RESIDUAL_REDUCTION[self._normalized_weights.dtype.itemsize]
        )
        typical_deviation = np.median(np.std(scores, axis=1)) or 1.0
        soft_assignments = softmax(2 * scores / typical_deviation, axis=1)
        return np.where(labels[:, None] < 0, soft_assignments, np.eye(class_count)[labels])

    def held_out_labels(self, labels: Labels) -> Labels:
        """Cross-validate: return the class that is predicted for each labeled point while its fold's labels are hidden.

        The label −1 means unlabeled. The result is −1 for unlabeled points. It is also −1 for a point that is the only
        labeled one of its class. The last result is cached in `_held_out`, by the identity of the array `labels`.
        """
        if self._held_out is not None:
            cached_labels, cached_predictions = self._held_out
            if cached_labels is labels:
                return cached_predictions

        folds = assign_folds(labels)
        predictions = np.full(len(labels), -1)
        class_count = labels.max() + 1
        fold_count = folds.max() + 1

        # `_score` solves by conjugate gradients, until the squared residual has fallen by this factor. The factor
        # differs between float32 (4 bytes) and float64 (8 bytes).
        bytes_per_number = self._normalized_weights.dtype.itemsize
        residual_reduction = _HELD_OUT_REDUCTION[bytes_per_number]

        # Solving for several folds at once is faster. Each fold needs one right-hand side for each class.
        folds_per_batch = max(_COLUMNS_AT_ONCE // class_count, 1)
        for first_fold in range(0, fold_count, folds_per_batch):
            masks = [folds == fold for fold in range(first_fold, min(first_fold + folds_per_batch, fold_count))]
            labelings = [np.where(is_hidden, -1, labels) for is_hidden in masks]
            scores_by_fold = self._score(labelings, class_count, residual_reduction)
            for is_hidden, scores in zip(masks, scores_by_fold, strict=True):
                predictions[is_hidden] = np.argmax(scores[is_hidden], axis=1)
        self._held_out = labels, predictions
        return predictions

    def interpolate(self, new_points: Points, distributions: Scores) -> Scores:
        """Return soft assignments of new points: the weighted means of the `distributions` of their neighbors."""
        distances, neighbors = self._neighbor_index.kneighbors(new_points.astype(np.float32))
        weights = _kernel_weights(distances)
        return np.einsum("nk,nkc->nc", weights / weights.sum(axis=1, keepdims=True), distributions[neighbors])


def _find_neighbors_in_tree(points: Points, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the ascending distances and the indices of each point's approximate neighbors, in few columns."""
    tree = KDTree(points, leafsize=_LEAF_SIZE, balanced_tree=False)

    # In the tree's own order, successive queries visit the same leaves, which stay in the processor's cache.
    order = tree.indices
    distances = np.empty((len(points), count + 1))
    neighbors = np.empty((len(points), count + 1), np.intp)
    distances[order], neighbors[order] = tree.query(points[order], count + 1, eps=_TREE_SLACK)

    # A point is not its own neighbor. Where its copies have crowded it out, the last of them is dropped instead.
    is_kept = neighbors != np.arange(len(points))[:, None]
    is_kept[is_kept.all(axis=1), -1] = False
    return distances[is_kept].reshape(-1, count), neighbors[is_kept].reshape(-1, count)


def _dot_columns(first: Scores, second: Scores) -> Float[np.ndarray, " classes"]:
    """Return the inner product of each column of one matrix with the same column of the other."""
    return np.einsum("nc,nc->c", first, second)


def _kernel_weights(distances: Float[np.ndarray, "n k"]) -> Float[np.ndarray, "n k"]:
    """Weight each point's neighbors by a Gaussian kernel whose width is half the distance of its last neighbor."""
    distances = distances.astype(float)
    return np.exp(-4 * (distances / np.maximum(distances[:, -1:], _TINY)) ** 2)


def has_enough_points(point_count: int, class_count: int) -> bool:
    """Return whether there are so many points that the neighbors of most can be of their own class."""
    return point_count >= _MIN_POINTS_PER_CLASS * class_count


def assign_folds(labels: Labels) -> Labels:
    """Return each point's fold for cross-validation, or −1 if it is unlabeled or the only labeled one of its class."""
    folds = np.full(len(labels), -1)
    for label in range(labels.max() + 1):
        members = np.flatnonzero(labels == label)
        if len(members) > 1:
            folds[members] = np.arange(len(members)) % _FOLD_COUNT
    return folds


def prefers_propagation(graph: Propagation, points: Points, labels: Labels) -> bool:
    """Return whether label propagation on `graph` predicts held-out labels about as well as k-means, or better.

    Both are cross-validated on the same folds of the labeled points. `labels` is −1 for an unlabeled point.
    """
    class_count = labels.max() + 1
    if not has_enough_points(len(points), class_count):
        return False

    # To save time, k-means sees all labeled points but only a random sample of the others, one in `thinning`.
    thinning = max(len(points) // (_K_MEANS_POINTS_PER_CLASS * class_count), 1)
    is_drawn = np.random.default_rng(0).integers(thinning, size=len(points)) == 0
    rows = np.flatnonzero((labels >= 0) | is_drawn)
    sample_points = points[rows]
    sample_labels = labels[rows]
    folds = assign_folds(labels)[rows]
    graph_is_right = graph.held_out_labels(labels)[rows] == sample_labels

    graph_lead = 0  # how many more points the graph gets right than k-means does
    disagreements = 0  # how many points exactly one of the two gets right
    for fold in range(folds.max() + 1):
        is_hidden = folds == fold
        predictions = _label_by_k_means(sample_points, np.where(is_hidden, -1, sample_labels), class_count)
        means_are_right = predictions[is_hidden] == sample_labels[is_hidden]
        graph_lead += int(graph_is_right[is_hidden].sum() - means_are_right.sum())
        disagreements += int(np.sum(graph_is_right[is_hidden] != means_are_right))

    # As in McNemar's test, the lead has the standard error √disagreements. The graph assumes less about the classes, so
    # it is preferred unless it trails by more than that.
    return graph_lead >= -np.sqrt(disagreements)


def _label_by_k_means(points: Points, labels: Labels, class_count: int) -> Labels:
    """Label all points by k-means in which the labeled points keep their class.

    This is `transductive_few_shot` without its smoothness term.
    """
    points = points.astype(np.float32)
    predictions = labels
    for _ in range(_K_MEANS_STEPS):
        membership = (predictions == np.arange(class_count)[:, None]).astype(np.float32)
        means = membership @ points / membership.sum(axis=1, keepdims=True)
        nearest_mean = np.argmin(np.sum(means**2, axis=1) - 2 * points @ means.T, axis=1)
        predictions = np.where(labels < 0, nearest_mean, labels)
    return predictions
