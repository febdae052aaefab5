"""A series with what is known about the reliability of each of its values."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float

__all__ = ["Observations", "Series"]

Series = Float[np.ndarray, " n"]


class Observations(NamedTuple):
    """The `values` of a series, which were only filled in where `is_gap` is set.

    `noise` is the relative standard deviation of the shock at each time, and goes on into the future.
    """

    values: Series
    is_gap: Bool[np.ndarray, " n"]
    noise: Float[np.ndarray, " n+steps"]

    def window(self, start: int, end: int) -> Observations:
        """Return the part of the series from the time `start` to just before `end`."""
        return Observations(self.values[start:end], self.is_gap[start:end], self.noise[start:])

    def future_noise(self, steps: int) -> Float[np.ndarray, " steps"]:
        return self.noise[len(self.values) :][:steps]
