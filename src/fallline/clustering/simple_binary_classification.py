"""Simple binary classification: classify points of which only the signs of m random projections are known, by counting.

    Q = sign(AX − τ)        m bits for each point, A random

For each level ℓ = 1 … L there are m random sets Λ of ℓ bits. Training counts, for each set and each pattern t of its
bits, the points P_g of class g that show it. A new point reads its patterns t* and adds up, over all sets,

    r(t, g) = (P_g / Σ_j P_j) · (Σ_j |P_g − P_j| / Σ_j P_j)

The class with the largest sum wins. A pattern that training never showed adds nothing.

| paper     | here                                                       |
|-----------|------------------------------------------------------------|
| m, L      | `measurements`, `levels`                                   |
| τ         | `offsets`, random thresholds; 0 in the paper               |
| r̃(g)      | `SimpleBinaryClassifier.transform`, the mean over all sets |

Source: D. Needell, R. Saab and T. Woolf, *Simple Classification using Binary Data*, Journal of Machine Learning
Research 19 (2018) (arXiv 1707.01945), Algorithms 1 and 2; D. Molitor and D. Needell, *An iterative method for
classification of binary data* (arXiv 1809.03041), for `stages`.

Guarantee: for two classes that are sectors of the plane with equal angles, and one level, the probability of the right
class tends to 1 as m grows.

Departures: data are centered first, since points on one side of all hyperplanes have equal bits. Classes can have
weights. What is stored are the patterns that were seen, at most one for each point and set, instead of tables with 2^ℓ
entries.

Use it where only bits can be stored or sent. It trains in one pass without any optimization. From 50 bits on the 5
nearest neighbors in the same bits are more accurate, but they need all training points.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64, check_finite, detached
from ..core.errors import InputError, check_flag
from ..parts.balancing import balance

if TYPE_CHECKING:
    from .estimators import SimpleBinaryClassifier

__all__ = ["simple_binary_classification"]


def simple_binary_classification(
    X: ArrayLike,
    y: ArrayLike,
    measurements: int = 200,
    levels: int = 8,
    *,
    offsets: bool = False,
    class_weight: str | dict | None = None,
    stages: int = 1,
    standardize: bool | None = None,
    random_state: int | np.random.RandomState | None = 0,
) -> SimpleBinaryClassifier:
    """Learn to classify points from the signs of random projections alone (Needell, Saab and Woolf 2018).

    **Arguments:**
    - `X`, of shape (n, d), and `y`, of shape (n,): the training points and their labels of any kind.
    - `measurements`: m, the number of random hyperplanes. A point is reduced to one bit for each, its side of the
      plane.
    - `levels`: L ≤ m, the largest number of bits that are looked at together.
    - `offsets`: whether hyperplanes go through random points; by default all go through the mean of the data.
    - `class_weight`: a dictionary of weights, or "balanced" to divide each class's counts by the size of the class.
    - `stages`: with more than one, the scores of each stage are the data of the next.
    - `standardize`: whether to divide each column by its standard deviation. By default this is done if the columns
      seem to have different units. In either case the data are centered, in a way that outliers do not affect.
    - `random_state`: a seed, or a `RandomState` of NumPy.

    **Returns:** a fitted `SimpleBinaryClassifier`, an estimator of scikit-learn: `predict`, `transform`, `score`.

    **Raises:** `InputError` for data and numbers that cannot be used.

    **Example:** Classify wines, each reduced to 200 bits.

    ```pycon
    >>> from sklearn.datasets import load_wine
    >>> import fallline as fl
    >>> X, y = load_wine(return_X_y=True)
    >>> classifier = fl.clustering.simple_binary_classification(X[::2], y[::2], standardize=True)
    >>> print(f"test accuracy {classifier.score(X[1::2], y[1::2]):.2f}")
    test accuracy 0.94
    ```
    """
    points = as_float64("X", X, "a real array of shape (n, d)", ndim=2)
    if standardize is not None:
        check_flag("standardize", standardize)
    labels = _as_label_vector(y, len(points))

    from sklearn.utils.validation import validate_data  # here, because scikit-learn takes a second to import

    from .estimators import SimpleBinaryClassifier

    model = SimpleBinaryClassifier(
        measurements, levels, offsets=offsets, class_weight=class_weight, stages=stages, random_state=random_state
    )

    # The model is trained on the scaled points.
    scaling = balance(points, standardize)
    column_factors = scaling.stretch
    model.fit(scaling(points), labels)
    validate_data(model, detached(X))  # records the names of the columns

    # A bit is (x − center) · direction ≥ threshold. Fold the scaling into the first stage's centers and directions, so
    # that the model takes points in the units of X.
    center, directions, thresholds = model.projections_[0]
    unscaled_center = scaling.center + center / column_factors
    unscaled_directions = directions * column_factors
    model.projections_[0] = unscaled_center, unscaled_directions, thresholds
    model.limits_ = scaling.low, scaling.high
    return model


def _as_label_vector(y: ArrayLike, point_count: int) -> np.ndarray:
    """Convert `y` to an array, and check that it has one label of any kind for each point."""
    try:
        labels = np.asarray(detached(y))
    except ValueError:  # rows of different lengths
        labels = np.empty(0)
    if labels.shape != (point_count,):
        raise InputError(
            "y", got=trees.describe_array(y), expected=f"an array of shape ({point_count},), a label for each row of X"
        )
    check_finite("y", labels)
    return labels
