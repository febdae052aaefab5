"""The estimator that labels all points from a few labeled ones."""

from __future__ import annotations

from typing import cast

import jax
import numpy as np
from jaxtyping import Bool, Float, Int
from numpy.typing import ArrayLike
from scipy.spatial.distance import cdist
from scipy.special import softmax
from sklearn.base import BaseEstimator, ClassifierMixin
from sklearn.neighbors import NearestNeighbors
from sklearn.utils.validation import check_array, check_is_fitted

from ..core.errors import InputError, check_flag, warn_user
from ..core.results._references import CitableEstimator
from ..parts._ignored import warn_of_ignored_options
from ..parts.scaling import ColumnScales
from ._estimator_inputs import (
    Points,
    check_class_labels,
    learn_scales,
    prepare_new_points,
    validate_training_data,
)
from ._nearest_labeled import is_graph_worse_than_baseline, unchecked_labels_warning
from ._propagation import Propagation, prefers_propagation
from .transductive_few_shot import transductive_few_shot

__all__ = ["TransductiveFewShot"]


_MISSING_LABELS = (-1, "-1", "-1.0", b"-1")  # NumPy turns the number into text where other labels are text
_MIN_COLUMNS_FOR_DIRECTIONS = 32  # with fewer, normalizing a point loses a large part of its information
_MIN_KERNEL_WIDTH = 1e-12  # for data in which all points have copies

# If one of these parameters is changed, the user wants prototypes and no graph.
_PROTOTYPE_DEFAULTS = {"prototypes": "means", "smoothness": 0.7, "neighbors": 2, "corrected": False}


class TransductiveFewShot(CitableEstimator, ClassifierMixin, BaseEstimator):
    """Labels for all points from a few of them. `transductive_few_shot` says what the arguments are.

    `propagate`: whether the labels spread along a graph of nearest neighbors instead, which suits classes that are no
    round groups, such as raw pixels. By default cross-validation on the labeled points decides, unless one of
    `prototypes`, `smoothness`, `neighbors` and `corrected` is changed. The graph uses `directions` from 32 columns on.
    Both ways take the classes to be about equally large, and so give a rare class too many points. Prototypes that
    lose to the nearest labeled point are replaced in any case, as by `transductive_few_shot`.

    −1 marks a missing label, as in `LabelSpreading`, also as text among names. After `fit`: `classes_`;
    `transduction_`, the label of each point, and `label_distributions_`, the soft assignments, of shape (n, classes);
    `propagates_`, the choice that was made.
    """

    scales_: ColumnScales | None
    propagate: bool | None = None  # for estimators that an earlier version has pickled
    propagates_: bool = False
    _links_directions: bool = True

    def __init__(
        self,
        *,
        prototypes: str = "means",
        smoothness: float = 0.7,
        neighbors: int = 2,
        center: ArrayLike | None = None,
        directions: bool = True,
        corrected: bool = False,
        standardize: bool = False,
        propagate: bool | None = None,
    ):
        self.prototypes = prototypes
        self.smoothness = smoothness
        self.neighbors = neighbors
        self.center = center
        self.directions = directions
        self.corrected = corrected
        self.standardize = standardize
        self.propagate = propagate

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("label-propagation",) if self.propagates_ else ("transductive-few-shot",)

    def fit(self, X: ArrayLike, y: ArrayLike) -> TransductiveFewShot:
        """Label all points `X`, of shape (n, d), of which some have a label in `y`, and the others −1."""
        points, y = validate_training_data(self, X, y, min_points=2)
        points = learn_scales(self, X, points)
        labels = self._learn_classes(y)
        self._learn_center(points)

        self._links_directions = True
        self.propagates_ = self._try_propagation(points, labels)
        if not self.propagates_:
            self._fit_prototypes(points, labels)
        return self

    def _learn_classes(self, y: np.ndarray) -> Int[np.ndarray, " n"]:
        """Store `classes_`, and return the index of each point's class, or −1 for an unlabeled point."""
        is_labeled = np.array([label not in _MISSING_LABELS for label in y.tolist()])
        if not is_labeled.any():
            raise InputError("y", got="no label", expected="a labeled point of each class, and −1 for the others")
        check_class_labels(y[is_labeled])

        self.classes_, class_indices = np.unique(y[is_labeled], return_inverse=True)
        labels = np.full(len(y), -1)
        labels[is_labeled] = class_indices
        return labels

    def _learn_center(self, points: Points) -> None:
        """Store the center of the points, and their root mean square distance from it."""
        center = points.mean(axis=0) if self.center is None else self.center
        self._data_center = cast(np.ndarray, check_array(center, ensure_2d=False, dtype="float64", input_name="center"))
        if self._data_center.shape != points.shape[1:]:
            raise InputError("center", got=self.center, expected=f"{points.shape[1]} numbers")
        if self.center is not None and self.scales_ is not None:
            self._data_center = self.scales_.standardize(self._data_center)
        self._rms_distance = np.sqrt(np.mean(np.sum((points - self._data_center) ** 2, axis=1))) or 1.0

    def _fit_prototypes(self, points: Points, labels: Int[np.ndarray, " n"]) -> None:
        """Label the points by `transductive_few_shot`, and store what `predict_proba` needs for new points.

        `labels` has class indices, or −1 for an unlabeled point.
        """
        scaled_points = (points - self._data_center) / self._rms_distance

        # Pass on the estimator's parameters. The points are centered already, so `transductive_few_shot` gets the
        # center 0.
        options = self.get_params()
        del options["standardize"], options["propagate"]
        options["center"] = np.zeros(points.shape[1], np.float32)
        jax_dtype = jax.dtypes.canonicalize_dtype(np.float64)
        result = transductive_few_shot(scaled_points.astype(jax_dtype), labels, len(self.classes_), **options)

        if not result.is_settled:
            warn_user(f"the prototypes have not come to rest ({result.status})")

        # If prototypes do not suit the points, `transductive_few_shot` labels them in another way and leaves a notice.
        # That case is handled below, so the notice is not passed on as a warning.
        fallback_notice = result.replaced
        has_fallen_back = bool(fallback_notice)
        for message in result.warnings:
            if message != fallback_notice:
                warn_user(message)
        self.transduction_ = self.classes_[np.asarray(result.labels)]
        self.label_distributions_ = np.asarray(result.scores, np.float64)

        if has_fallen_back:
            # New points get the labels of their neighbors in a graph of the scaled points.
            self.propagates_ = True
            self._links_directions = False  # the points of this graph are not normalized to unit length
            self._graph = Propagation(scaled_points)
        else:
            self._prototypes = np.asarray(result.prototypes, np.float64)

            # `_prototype_features` does its own scaling, so it gets the original points.
            self._index_neighbors(self._prototype_features(points), is_labeled=labels >= 0)

    def _index_neighbors(self, features: Points, is_labeled: Bool[np.ndarray, " n"]) -> None:
        """Store the shift of unlabeled points, an index of the shifted `features`, and the width of the kernel."""
        self._bias_correction = np.zeros(features.shape[1])
        if self.corrected and not is_labeled.all():
            self._bias_correction = features[is_labeled].mean(axis=0) - features[~is_labeled].mean(axis=0)
        features[~is_labeled] += self._bias_correction

        self._neighbor_index = NearestNeighbors(n_neighbors=self.neighbors + 1).fit(features)
        distances, _ = self._neighbor_index.kneighbors(n_neighbors=self.neighbors)
        self._kernel_width = max(2 * np.mean(distances**2), _MIN_KERNEL_WIDTH)

    def _try_propagation(self, points: Points, labels: Int[np.ndarray, " n"]) -> bool:
        """Label the points by propagation on a neighbor graph if that is chosen, and return whether it was.

        `propagate=True` forces propagation, and False forbids it. With None, propagation is used under three
        conditions:

        - The options that only the alternative method (class prototypes) uses all have their defaults.
        - In cross-validation, propagation is about as good as class means, or better.
        - Propagation is at least as good as copying the class of the nearest labeled point.

        On success, `_graph`, `label_distributions_` and `transduction_` are set. `labels` has class indices, or −1.
        """
        check_flag("directions", self.directions)  # whether the points are normalized to unit length
        if self.propagate is not None:
            check_flag("propagate", self.propagate)

        is_forced = bool(self.propagate)
        is_forbidden = self.propagate is not None and not is_forced
        is_changed_by_option_name = {
            name: not np.array_equal(getattr(self, name), default) for name, default in _PROTOTYPE_DEFAULTS.items()
        }
        if is_forced:
            warn_of_ignored_options("with propagate=True", **is_changed_by_option_name)
        elif is_forbidden or any(is_changed_by_option_name.values()):
            return False

        features = self._graph_features(points)
        graph = Propagation(features)
        is_chosen = is_forced or prefers_propagation(graph, self._prototype_features(points), labels)
        if not is_chosen:
            return False

        distributions = graph.distributions(labels)
        predictions = np.argmax(distributions, axis=1)
        if is_graph_worse_than_baseline(graph, predictions, features, labels):
            if not is_forced:
                return False
            warn_user("propagate: the graph labels these points worse than the nearest labeled point does; pass None")
        reliability_warning = unchecked_labels_warning(predictions, features, labels)
        if reliability_warning:
            warn_user(reliability_warning)

        self._graph = graph
        self.label_distributions_ = distributions
        self.transduction_ = self.classes_[predictions]
        return True

    def predict_proba(self, X: ArrayLike) -> Float[np.ndarray, "n classes"]:
        """Return the class probabilities of new points `X`, of shape (n, classes).

        After label propagation, they are a weighted mean over the nearest training points. Otherwise each class has a
        prototype, a typical point, and a new point pays a cost that grows with its distance from that prototype:

            probabilities = softmax(smoothness × summed probabilities of the nearest training points − costs).
        """
        check_is_fitted(self)
        points = prepare_new_points(self, X)
        if self.propagates_:
            return self._graph.interpolate(self._graph_features(points), self.label_distributions_)

        # `fit` may have shifted the unlabeled points to correct their bias. New points get the same shift, or zero.
        features = self._prototype_features(points) + self._bias_correction
        squared_distances = cdist(features, self._prototypes, "sqeuclidean")

        # For class means the cost is the squared distance. For other prototypes it is minus a Gaussian kernel.
        costs = squared_distances if self.prototypes == "means" else -np.exp(-squared_distances / self._kernel_width)

        # Each of the nearest training points votes with its class probabilities.
        neighbors = self._neighbor_index.kneighbors(features, return_distance=False)
        neighbor_votes = self.label_distributions_[neighbors].sum(axis=1)
        return softmax(self.smoothness * neighbor_votes - costs, axis=1)

    def predict(self, X: ArrayLike) -> np.ndarray:
        """The most likely class of new points."""
        best = np.argmax(self.predict_proba(X), axis=1)
        return self.classes_[best]

    def _graph_features(self, points: Points) -> Points:
        """Transform points for the graph: as for the prototypes if they have many columns, else only scale them."""
        if self._links_directions and points.shape[1] >= _MIN_COLUMNS_FOR_DIRECTIONS:
            return self._prototype_features(points)
        return (points - self._data_center) / self._rms_distance

    def _prototype_features(self, points: Points) -> Points:
        """Center the points, and scale each to unit length, or without `directions` all by one factor."""
        centered = points - self._data_center
        if not self.directions:
            return centered / self._rms_distance
        norms = np.linalg.norm(centered, axis=1, keepdims=True)
        return centered / np.where(norms > 0, norms, 1)
