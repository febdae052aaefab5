"""Checks and scaling of the points, labels and seeds that the estimators of this subpackage take."""

from __future__ import annotations

from typing import Protocol, TypeAlias, cast

import numpy as np
from jaxtyping import Float
from numpy.typing import ArrayLike
from sklearn.utils.multiclass import check_classification_targets
from sklearn.utils.validation import check_random_state, validate_data

from ..core.arrays.inputs import masked_to_nan
from ..core.errors import InputError, check_flag
from ..parts.scaling import ColumnScales, column_scales, warn_if_unscaled

__all__ = [
    "Points",
    "Seed",
    "as_generator",
    "check_class_labels",
    "learn_scales",
    "prepare_new_points",
    "validate_training_data",
]


Points: TypeAlias = Float[np.ndarray, "n d"]
Seed: TypeAlias = int | np.random.RandomState | None


class _Estimator(Protocol):
    """An estimator with the option `standardize`."""

    standardize: bool
    scales_: ColumnScales | None


def validate_training_data(
    estimator: _Estimator, X: ArrayLike, y: ArrayLike, min_points: int = 1
) -> tuple[Points, np.ndarray]:
    """Check points and labels by scikit-learn's rules, which also records the columns in the estimator."""
    arrays = validate_data(
        estimator, masked_to_nan(X), masked_to_nan(y, "y"), dtype=np.float64, ensure_min_samples=min_points
    )
    return cast(tuple[Points, np.ndarray], arrays)


def learn_scales(estimator: _Estimator, X: ArrayLike, points: Points, rows: slice | np.ndarray = slice(None)) -> Points:
    """Set an estimator's `scales_` from these `rows` of the training points, and return all points standardized.

    If the estimator does not standardize, `scales_` is None and the points stay as they are. `X` is the caller's
    table, whose column names appear in the warning about unequal scales.
    """
    check_flag("standardize", estimator.standardize)
    if not estimator.standardize:
        estimator.scales_ = None
        warn_if_unscaled("X", X if hasattr(X, "columns") else points)
        return points
    estimator.scales_ = column_scales(points[rows])
    return estimator.scales_.standardize(points)


def prepare_new_points(estimator: _Estimator, X: ArrayLike) -> Points:
    """Check new points, and standardize them if the fitted estimator does."""
    points = cast(Points, validate_data(estimator, masked_to_nan(X), reset=False, dtype=np.float64))
    scales = estimator.scales_
    return points if scales is None else scales.standardize(points)


def check_class_labels(y: ArrayLike) -> None:
    """Raise an `InputError` for labels that do not name classes, such as continuous numbers."""
    try:
        check_classification_targets(y)
    except ValueError as error:
        raise InputError("y", got=str(error).split(".")[0], expected="a class for each point") from None


def as_generator(random_state: Seed) -> np.random.RandomState:
    """Return NumPy's generator for anything that scikit-learn allows as `random_state`."""
    try:
        return check_random_state(random_state)
    except ValueError:
        raise InputError("random_state", got=repr(random_state), expected="a seed, or NumPy's RandomState") from None
