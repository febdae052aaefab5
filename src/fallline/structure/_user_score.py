"""`UserScore`: the search over orders with the user's own loss of a variable given its parents."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from jaxtyping import Bool, Float

from ..core.errors import InputError, summarize_error
from .order import Order
from .scores import Fit, RegressionScore

__all__ = ["LocalScore", "UserScore"]

LocalScore = Callable[[Float[np.ndarray, "n k"], Float[np.ndarray, " n"]], float]
"""`score(parents, child)`: the loss of predicting a column from k ≥ 0 others."""


class UserScore(RegressionScore):
    """The sum of `score` over the columns of `values`.

    Such a score has no weights, so an edge has the strength √(2 ΔQ), where ΔQ is what its parent saves of the child's
    loss. For half the mean squared residual, that is |w| times the standard deviation of the parent given the others.
    """

    def __init__(self, score: LocalScore, values: Float[np.ndarray, "n d"]):
        super().__init__()
        self._score = score
        self._values = values

    def fit(self, j: int, mask: Bool[np.ndarray, " d"]) -> Fit:
        expected = "a function score(parents, child) that returns one finite loss, also for parents of shape (n, 0)"
        try:
            loss = float(self._score(self._values[:, mask], self._values[:, j].copy()))
        except Exception as error:
            raise InputError("score", f"a function that fails with {summarize_error(error)}", expected) from error
        if not np.isfinite(loss):
            raise InputError("score", f"{loss} for column {j} and the parents {np.flatnonzero(mask)}", expected)
        return Fit(loss, loss, weights=np.zeros(0), slopes=np.zeros(0))

    def loss_without_edges(self) -> float:
        """Compute the score of the empty graph."""
        d = self._values.shape[1]
        return float(self._losses([(j, np.zeros(d, bool)) for j in range(d)]).sum())

    def weights(self, order: Order) -> Float[np.ndarray, "d d"]:
        return self._measure_edges(order, are_present=True)

    def slopes(self, order: Order) -> Float[np.ndarray, "d d"]:
        return self._measure_edges(order, are_present=False)

    def _measure_edges(self, order: Order, *, are_present: bool) -> Float[np.ndarray, "d d"]:
        """Return the strengths of the edges that the order allows, or else of those that it forbids."""
        d = len(order)
        position = np.argsort(order)
        is_allowed = position[:, None] < position
        strengths = np.zeros((d, d))
        for i, j in np.argwhere(is_allowed if are_present else is_allowed.T):
            is_parent = np.arange(d) == i
            with_parent, without_parent = is_allowed[:, j] | is_parent, is_allowed[:, j] & ~is_parent
            saving = self._cached_fit(j, without_parent).loss - self._cached_fit(j, with_parent).loss
            strengths[i, j] = np.sqrt(2 * max(saving, 0))
        return strengths
