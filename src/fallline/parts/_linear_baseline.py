"""The simple answer against which a network is judged: a ridge regression, on rows that it has not fitted."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float

__all__ = ["MIN_JUDGED_ROWS", "describe_shortfall", "measure_errors", "predict_left_out"]

Vector = Float[np.ndarray, " n"]

MIN_JUDGED_ROWS = 60  # of fewer, a held-out quarter tells nothing
_RELATIVE_RIDGES = np.logspace(-4, 3, 8)  # from nearly least squares to nearly the mean
_MIN_GAIN = 0.01  # of the constant's error; a network that gains less is that constant
_MAX_EXCESS = 0.1  # of the constant's error; a usual penalty costs less, even where a linear model is exact


def predict_left_out(rows: Float[np.ndarray, "n d"], targets: Vector) -> Vector:
    """Predict each target by a ridge regression on the other rows, with the best of several ridges."""
    count = len(rows)
    deviations = rows.std(axis=0)
    standardized = (rows - rows.mean(axis=0)) / np.where(deviations > 0, deviations, 1)
    basis, singular_values, _ = np.linalg.svd(standardized, full_matrices=False)

    # Each ridge is a column. A residual grows by 1 / (1 − leverage) when its row is left out.
    squares = singular_values[:, None] ** 2
    gains = squares / (squares + count * _RELATIVE_RIDGES)
    centered = targets - targets.mean()
    leverages = basis**2 @ gains + 1 / count
    residuals = (centered[:, None] - (basis * (centered @ basis)) @ gains) / (1 - leverages)
    return targets - residuals[:, np.argmin(np.sum(residuals**2, axis=0))]


def measure_errors(predictions: Vector, targets: Vector, loss: str) -> Vector:
    """Return each row's squared error. For labels ±1, return 1 for a wrong sign and 0 for a right one."""
    return (predictions - targets) ** 2 if loss == "squares" else 1.0 * ((predictions > 0) != (targets > 0))


def describe_shortfall(errors: Vector, linear_errors: Vector, constant_errors: Vector) -> str:
    """Say how a network's errors fall short of those of a simple answer on the same rows, or return ""."""
    constant_error = constant_errors.mean()
    excess = errors - linear_errors
    if excess.mean() > max(_MAX_EXCESS * constant_error, 2 * _standard_error(excess)):
        return f"clearly worse than a linear model (mean error {errors.mean():.3g} against {linear_errors.mean():.3g})"
    gain = constant_errors - errors
    if not gain.mean() >= max(_MIN_GAIN * constant_error, _standard_error(gain)):
        return f"no better than a constant (mean error {errors.mean():.3g} against {constant_error:.3g})"
    return ""


def _standard_error(values: Vector) -> float:
    return float(values.std() / np.sqrt(len(values)))
