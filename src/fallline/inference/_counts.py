"""Keep the forecast of counts nonnegative."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float, PRNGKeyArray
from numpy.typing import ArrayLike

from .predictive import Predictive, Values

__all__ = ["Censored", "find_floor"]


class Censored(Predictive):
    """A `Predictive` whose quantiles, draws and mean are raised to a floor.

    The total is that of the uncensored terms, raised to the floor: a sum of raised terms would be biased upward.
    """

    floor: float = -np.inf

    def cdf(self, y: ArrayLike) -> Values:
        """Compute the probability that the observation is at most `y`."""
        return super().cdf(y) * (self._broadcast("y", y) >= self.floor)

    def ppf(self, q: ArrayLike) -> Values:
        """Compute the quantile: the least y with `cdf(y) ≥ q`, for q between 0 and 1."""
        return np.maximum(super().ppf(q), self.floor)

    def mean(self) -> Values:
        """Compute the mean. Small samples leave tails so heavy that the median says more."""
        return np.maximum(super().mean(), self.floor)

    def rvs(self, size: int, *, key: PRNGKeyArray | int = 0) -> Float[np.ndarray, "size ..."]:
        """Draw samples of the whole future, of shape (size, *shape)."""
        return np.maximum(super().rvs(size, key=key), self.floor)

    def total(self) -> Predictive:
        """Build the distribution of the sum over the last axis. Its terms share their parameters, which widens it."""
        total = super().total()
        censored = Censored(total.family(**total.parameters), plug_in=total.plug_in)
        censored.floor = self.floor
        return censored


def find_floor(values: Float[np.ndarray, " n"]) -> float:
    """Return 0 if all values but NaN are counts, and otherwise −∞."""
    return -np.inf if np.any((values < 0) | (values % 1 > 0)) else 0.0
