"""The accuracy of `transductive_few_shot`, cross-validated on the few known labels."""

from __future__ import annotations

from typing import TypedDict, Unpack

import numpy as np
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_floats
from ..core.errors import InputError
from .transductive_few_shot import as_labels, transductive_few_shot

__all__ = ["few_shot_accuracy"]


class FewShotOptions(TypedDict, total=False):
    """The keyword arguments of `transductive_few_shot`."""

    classes: int | None
    prototypes: str
    smoothness: float
    neighbors: int
    center: ArrayLike | None
    directions: bool
    corrected: bool
    standardize: bool | None
    steps: int


def few_shot_accuracy(X: ArrayLike, y: ArrayLike, **options: Unpack[FewShotOptions]) -> float:
    """Estimate the accuracy of `transductive_few_shot` by hiding one label of each class at a time.

    The result is the fraction of the labeled points that get their class while their label is hidden. Chance alone
    gives 1 / classes. With few labels the estimate is rough: with 25, its standard error is up to 0.1.

    **Arguments:** as for `transductive_few_shot`, with at least two labeled points of each class.

    **Raises:** `InputError` for data and numbers that cannot be used.
    """
    points = as_floats("X", X, "a real array of shape (n, d)", ndim=2)
    labels = np.asarray(as_labels(y, len(points)))
    rows_by_class = [np.flatnonzero(labels == label) for label in range(labels.max() + 1)]
    class_sizes = [len(rows) for rows in rows_by_class]
    min_class_size = min(class_sizes, default=0)
    if min_class_size < 2:
        raise InputError("y", got=f"a class with {min_class_size} labeled points", expected="at least 2 of each class")

    # Fold i hides the i-th labeled point of each class.
    labels_by_fold = np.tile(labels, (max(class_sizes), 1))
    for rows in rows_by_class:
        labels_by_fold[np.arange(len(rows)), rows] = -1
    is_hidden = (labels_by_fold < 0) & (labels >= 0)

    options = {"classes": len(rows_by_class), **options}
    predictions = [transductive_few_shot(X, fold_labels, **options).labels for fold_labels in labels_by_fold]
    is_right = np.asarray(predictions) == labels
    return float(np.mean(is_right[is_hidden]))
