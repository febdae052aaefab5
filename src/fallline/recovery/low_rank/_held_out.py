"""Predictions of held-out entries beside the trivial ones, the means of the columns."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Float

__all__ = ["NO_BETTER_THAN_MEANS", "Compression", "HeldOut", "choose_compression"]

Values = Float[np.ndarray, " m"]

NO_BETTER_THAN_MEANS = "held-out entries are predicted no better than by the means of the columns"

_CLEAR_ERROR_RATIO = 0.95  # an error must fall to this fraction to outweigh the sampling error of the held-out entries
_HEAVY_KURTOSIS = 12.0  # that of normal data is 3, and that of exponential data 9


class HeldOut(NamedTuple):
    """Entries that a fit has not seen, its predictions of them, and the means of their columns."""

    values: Values
    predictions: Values
    means: Values

    @property
    def relative_error(self) -> float:
        """The root mean square error of the predictions over that of the means; 0 if both are 0."""
        error = np.linalg.norm(self.predictions - self.values)
        baseline = np.linalg.norm(self.means - self.values)
        return float(error / baseline) if baseline else float("inf" if error else 0)

    def list_errors(self, shrinkage_factor: float) -> Values:
        """Return the errors of the predictions after their deviations from the means are shrunk by this factor."""
        return self.means + shrinkage_factor * (self.predictions - self.means) - self.values

    def is_better_than_means_by(self, standard_errors: float) -> bool:
        """Return whether the mean squared error is below that of the means by so many of its standard errors."""
        gains = (self.means - self.values) ** 2 - (self.predictions - self.values) ** 2
        return bool(gains.mean() > standard_errors * gains.std() / np.sqrt(len(gains)))

    @property
    def beats_means(self) -> bool:
        """Whether the predictions are better than the means by more than chance."""
        return (
            self.relative_error < 0.5
            or self.is_better_than_means_by(3)
            or (self.relative_error <= _CLEAR_ERROR_RATIO and self.is_better_than_means_by(1))
        )

    @property
    def shrinkage_factor(self) -> float:
        """The factor t in [0, 1] for which the held-out entries support means + t · (predictions − means).

        It is 1 for predictions that beat the means. For others it is the least-squares factor less its standard error.
        """
        if self.beats_means:
            return 1.0
        predicted_deviations = self.predictions - self.means
        true_deviations = self.values - self.means
        squared_norm = float(predicted_deviations @ predicted_deviations)
        if not squared_norm:
            return 0.0
        slope = float(predicted_deviations @ true_deviations) / squared_norm
        residuals = true_deviations - slope * predicted_deviations
        standard_error = np.linalg.norm(predicted_deviations * residuals) / squared_norm
        return float(np.clip(slope - standard_error, 0, 1))


class Compression(NamedTuple):
    """The scale asinh((y − center) / width), which is linear near the center and logarithmic far from it."""

    center: float
    width: float

    def compress(self, values: Values) -> Values:
        return np.arcsinh((values - self.center) / self.width)

    def expand(self, compressed: Values) -> Values:
        return self.center + self.width * np.sinh(compressed)


def choose_compression(values: Values) -> Compression | None:
    """Return a compressing scale for values with heavy tails, whose largest few would decide a fit, and else None."""
    center = float(np.median(values))
    deviations = np.abs(values - center)
    if not deviations.any():
        return None
    squares = ((values - values.mean()) / deviations.max()) ** 2
    if np.mean(squares**2) <= _HEAVY_KURTOSIS * np.mean(squares) ** 2:
        return None
    return Compression(center, 2 * float(np.median(deviations[deviations > 0])))
