"""The estimator that classifies points by the signs of random projections."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
from jaxtyping import Bool, Float
from numpy.typing import ArrayLike
from sklearn.base import BaseEstimator, ClassifierMixin, ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils.class_weight import compute_class_weight
from sklearn.utils.validation import check_is_fitted

from ..core.arrays.inputs import detached
from ..core.errors import InputError, check_count, check_flag
from ..core.results._references import CitableEstimator
from ..parts.scaling import ColumnScales
from ._estimator_inputs import (
    Points,
    Seed,
    as_generator,
    check_class_labels,
    learn_scales,
    prepare_new_points,
    validate_training_data,
)
from .sign_patterns import Level, count_patterns, score_points

__all__ = ["SimpleBinaryClassifier"]

_Bits: TypeAlias = Bool[np.ndarray, "n m"]
_Projection: TypeAlias = tuple[np.ndarray, np.ndarray, np.ndarray]  # the center, directions and thresholds
_MAX_LEVELS = 48  # a pattern and the index of its set must fit into one integer of 64 bits


class SimpleBinaryClassifier(
    CitableEstimator, ClassNamePrefixFeaturesOutMixin, ClassifierMixin, TransformerMixin, BaseEstimator
):
    """An estimator for scikit-learn. `simple_binary_classification` says what the arguments are.

    After `fit`: `classes_`; `levels_`, the counts of each stage. `transform` gives the scores r̃ of shape (n, classes),
    as features for another classifier. `fit_bits` and `predict_bits` take bits that were measured elsewhere.
    """

    scales_: ColumnScales | None

    # `simple_binary_classification` clips columns with extreme outliers to these limits. New points are clipped alike.
    limits_: tuple[np.ndarray, np.ndarray]

    def __init__(
        self,
        measurements: int = 200,
        levels: int = 8,
        *,
        offsets: bool = False,
        class_weight: str | dict | None = None,
        stages: int = 1,
        random_state: Seed = 0,
        standardize: bool = False,
    ):
        self.measurements = measurements
        self.levels = levels
        self.offsets = offsets
        self.class_weight = class_weight
        self.stages = stages
        self.random_state = random_state
        self.standardize = standardize

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("simple-binary-classification",)

    @property
    def _n_features_out(self) -> int:
        return len(self.classes_)

    def fit(self, X: ArrayLike, y: ArrayLike) -> SimpleBinaryClassifier:
        """Train on the points `X`, of shape (n, d), with labels `y`.

        Each stage draws random hyperplanes, and gives each point one bit for each hyperplane: the side on which it
        lies. It then takes random sets of bits, and counts how often each class shows each bit pattern. A level holds
        these counts for sets of one size.
        """
        self._check_parameters()
        points, labels = validate_training_data(self, X, y)
        check_class_labels(labels)
        generator = as_generator(self.random_state)
        self._learn_classes(labels)
        if np.all(points == points[0]):
            raise InputError("X", got="points that are all equal", expected="points that differ")

        features = learn_scales(self, X, points)

        # New points are clipped to these limits. Here they are infinite, so nothing is clipped.
        self.limits_ = np.full(points.shape[1], -np.inf), np.full(points.shape[1], np.inf)
        self.projections_: list[_Projection] = []
        self.levels_: list[list[Level]] = []

        # The class scores of each stage are the features of the next stage.
        for stage in range(1, self.stages + 1):
            projection = self._draw_projection(features, generator)
            bits = _measure_bits(features, projection)
            levels = self._count_patterns(bits, generator)
            self.projections_.append(projection)
            self.levels_.append(levels)
            if stage < self.stages:
                features = score_points(bits, levels)
        return self

    def fit_bits(self, bits: ArrayLike, y: ArrayLike) -> SimpleBinaryClassifier:
        """Train on points of which only bits are known: `bits` of shape (n, m), 0 and 1, −1 and 1, or booleans."""
        self._check_parameters()
        bits = _as_bits(bits)
        y = np.asarray(detached(y))
        if y.shape != (len(bits),):
            raise InputError("y", got=f"shape {y.shape}", expected=f"a label for each of {len(bits)} rows of bits")
        if self.stages != 1:
            raise InputError("stages", got=self.stages, expected="1: further stages need points")
        if bits.all() or not bits.any():
            raise InputError(
                "bits", got="bits that are all equal", expected="bits that tell points apart: center the data first"
            )

        # There is a single stage, and no hyperplanes: the empty `projections_` makes `transform` refuse points.
        self._learn_classes(y)
        self.levels_ = [self._count_patterns(bits, as_generator(self.random_state))]
        self.projections_ = []
        return self

    def transform(self, X: ArrayLike) -> Float[np.ndarray, "n classes"]:
        """Return the last stage's score r̃ of each row of `X` for each class."""
        check_is_fitted(self, "levels_")
        if not self.projections_:
            raise InputError("X", got="points for a classifier of bits", expected="its own bits: `predict_bits`")
        lower, upper = self.limits_
        points = prepare_new_points(self, X)
        features = np.clip(points, lower, upper).astype(points.dtype, copy=False)
        for projection, levels in zip(self.projections_, self.levels_, strict=True):
            features = score_points(_measure_bits(features, projection), levels)
        return features

    def predict(self, X: ArrayLike) -> np.ndarray:
        """The class of each row of `X`, of shape (n, d)."""
        return self._best_classes(self.transform(X))

    def predict_bits(self, bits: ArrayLike) -> np.ndarray:
        """The class of each row of `bits`, after `fit_bits`."""
        check_is_fitted(self, "levels_")
        bits = _as_bits(bits)
        bit_count = len(self.levels_[0][0].sets)
        if bits.shape[1] != bit_count:
            raise InputError("bits", got=f"{bits.shape[1]} a row", expected=f"{bit_count}, as in training")
        return self._best_classes(score_points(bits, self.levels_[0]))

    def _check_parameters(self) -> None:
        """Check the constructor's arguments, which scikit-learn leaves to `fit`."""
        check_count("measurements", self.measurements, 1)
        check_count("levels", self.levels, 1)
        check_count("stages", self.stages, 1)
        check_flag("offsets", self.offsets)
        if self.levels > _MAX_LEVELS:
            raise InputError("levels", got=self.levels, expected=f"at most {_MAX_LEVELS}")

    def _learn_classes(self, y: np.ndarray) -> None:
        """Check the labels `y`, and store what is derived from them.

        `classes_` are the distinct labels, `_labels` each point's index among them, `class_counts_` the size of each
        class, and `_weights` its weight according to `class_weight`.
        """
        self.classes_, self._labels = np.unique(y, return_inverse=True)
        if len(self.classes_) < 2:
            raise InputError(
                "y", got=f"1 class, {self.classes_[0]!r}", expected="more than one class: the classifier needs two"
            )
        self.class_counts_ = np.bincount(self._labels)

        try:
            self._weights = compute_class_weight(self.class_weight, classes=self.classes_, y=y)
        except ValueError:
            expected = "'balanced', or a dictionary with a weight for each class"
            raise InputError("class_weight", got=repr(self.class_weight), expected=expected) from None
        if not (np.min(self._weights) > 0 and np.max(self._weights) < np.inf):
            raise InputError("class_weight", got=self.class_weight, expected="finite weights above 0")

    def _draw_projection(self, points: Points, generator: np.random.RandomState) -> _Projection:
        """Draw random hyperplanes through the mean of the points, or with `offsets` through random points."""
        center = points.mean(axis=0)
        directions = generator.standard_normal((self.measurements, points.shape[1]))
        if not self.offsets:
            return center, directions, np.zeros(self.measurements)
        anchors = points[generator.randint(len(points), size=self.measurements)] - center
        return center, directions, np.sum(anchors * directions, axis=1)

    def _count_patterns(self, bits: _Bits, generator: np.random.RandomState) -> list[Level]:
        """Count, by class, the patterns that the training points show in random sets of their bits.

        `bits` has the shape (points, m). Return one `Level` for each set size from 1 to `levels`, with the counts for m
        sets of that size. Each row of `sets` holds the indices of one set's bits.
        """
        bit_count = bits.shape[1]
        if self.levels > bit_count:
            raise InputError("levels", got=self.levels, expected=f"at most the number of bits, {bit_count}")

        levels = []
        for set_size in range(1, self.levels + 1):
            if set_size == 1:
                sets = np.arange(bit_count)[:, None]
            else:
                # Sorting random numbers gives a random permutation in each row, whose first entries are distinct bits.
                permutations = np.argsort(generator.random_sample((bit_count, bit_count)), axis=1)
                sets = permutations[:, :set_size]
            levels.append(count_patterns(bits, self._labels, self._weights, sets))
        return levels

    def _best_classes(self, scores: Float[np.ndarray, "n classes"]) -> np.ndarray:
        """Return the class of each row's largest score, or the most frequent class where no pattern was known."""
        indices = np.where(scores.any(axis=1), np.argmax(scores, axis=1), np.argmax(self.class_counts_))
        return self.classes_[indices]


def _measure_bits(points: Points, projection: _Projection) -> _Bits:
    """Return on which side of each hyperplane each point lies."""
    center, directions, thresholds = projection
    return (points - center) @ directions.T >= thresholds


def _as_bits(bits: ArrayLike) -> _Bits:
    """Check a matrix of 0 and 1, of −1 and 1, or of booleans, and return it as booleans."""
    expected = "0 and 1, −1 and 1, or booleans, of shape (n, m)"
    try:
        array = np.asarray(detached(bits))
        values = set(np.unique(array).tolist())
    except TypeError, ValueError:  # rows of different lengths
        raise InputError("bits", got=type(bits).__name__, expected=expected) from None

    is_matrix = array.ndim == 2 and array.size > 0
    is_binary = values <= {0, 1} or values <= {-1, 1}
    if not (is_matrix and is_binary):
        raise InputError("bits", got=f"{len(values)} different values of shape {array.shape}", expected=expected)
    return array > 0
