"""The result of structure learning: a directed acyclic graph, with figures that tell how far to trust it."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable
from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from ..core.results._references import NOT_RECORDED
from ..core.results.result import Quality, Result
from ..core.results.status import Ending, Status
from ..parts.endings import ended
from .order import Order

__all__ = ["Graph", "OrderFit"]

_MAX_PRINTED_EDGES = 12  # so that a printed graph fits on a screen


class OrderFit(NamedTuple):
    """An order of the variables, its loss Q, and its weights W."""

    order: Order
    loss: float
    weights: Float[np.ndarray, "d d"]


@dataclasses.dataclass(frozen=True)
class Graph(Result):
    """The graph that `notears_topo` found, a `Result` whose `x` are the weights.

    It is a success if the search was not stopped, the data do not contradict that all errors have equal variance, and
    the edges are better than chance. Those of networks must not predict clearly worse than those of a linear graph.

    **Fields:**
    - `weights`: W, of shape (d, d). `weights[i, j]` is the edge from i to j, and 0 where there is none.
    - `names`: the names of the columns, or their numbers.
    - `unevenness`: the ratio of the largest to the smallest standard deviation of the variables' residuals. The graph
      with the best score is the true one only if this is near 1. It is None for binary data and for your own score.
    - `by_chance`: the expected number of false edges in a table with this many rows. It is None for binary data, for
      networks, and unless there are more rows than columns.
    - `fit`: the final order, its loss, and all its weights, including those below the threshold.
    - `by_variance`: the same for the order that sorts the variables by their variances.
    - `losses`: the loss of the initial order, and the loss after each step.
    - `kkt`: how far `fit` is from the KKT conditions; see `kkt_residual`. The unit is the least variance of a column.
    - `baseline`: the loss of the graph without edges.
    - `ending`: why the search ended.
    """

    weights: Float[np.ndarray, "d d"]
    names: tuple[Hashable, ...]
    unevenness: float | None
    by_chance: float | None
    fit: OrderFit
    by_variance: OrderFit
    losses: Float[np.ndarray, " steps"]
    kkt: float
    baseline: float = np.nan
    ending: Ending = Ending.CONVERGED
    warnings: tuple[str, ...] = ()
    algorithm_ids: tuple[str, ...] = NOT_RECORDED

    def _algorithm_ids(self) -> tuple[str, ...]:
        return self.algorithm_ids

    @property
    def x(self) -> Float[np.ndarray, "d d"]:
        return self.weights

    @property
    def status(self) -> Status:
        return ended("notears_topo", self.ending, len(self.losses) - 1)

    @property
    def success(self) -> bool:
        return self.ending is Ending.CONVERGED and not self.warnings

    @property
    def quality(self) -> Quality:
        return Quality("loss", self.fit.loss, self.baseline, "no edges")

    @property
    def edges(self) -> list[tuple[Hashable, Hashable, float]]:
        """The edges as triples (parent, child, weight), sorted by decreasing absolute weight."""
        pairs = np.argwhere(self.weights)
        magnitudes = np.abs(self.weights[pairs[:, 0], pairs[:, 1]])
        sorted_pairs = pairs[np.argsort(-magnitudes)]
        return [(self.names[i], self.names[j], float(self.weights[i, j])) for i, j in sorted_pairs]

    def __str__(self) -> str:
        """Summarize the graph's size, its loss and how far it can be trusted, and list the strongest edges."""
        edges = self.edges
        headline = f"{len(edges)} edges between {len(self.names)} variables, no cycle"

        expected_false_edges = self.by_chance
        if expected_false_edges is not None and not self.warnings:
            headline += f"; chance alone would give {expected_false_edges:.2g}"

        # The baseline is the loss of the naive graph that orders the variables by their variance.
        lines = [headline, f"loss {self.fit.loss:.6g}; variables sorted by variance: {self.by_variance.loss:.6g}"]

        # The graph of lowest loss is the true graph only if all variables have about equal noise. So report the ratio
        # of the largest to the smallest standard deviation of their residuals, which should be near 1.
        noise_ratio = self.unevenness
        if noise_ratio is not None:
            lines.append(f"errors differ by a factor {noise_ratio:.3g}; the best graph is the true one only near 1")

        for parent, child, weight in edges[:_MAX_PRINTED_EDGES]:
            lines.append(f"  {parent} → {child}  {weight:.3g}")
        if len(edges) > _MAX_PRINTED_EDGES:
            lines.append("  …")

        return self.summary(*lines)
