"""`Multistart`: the record of a search for a lower minimum, which says how far to trust its answer."""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from ._outcome import Outcome

__all__ = ["Multistart"]


@dataclasses.dataclass(frozen=True, eq=False)
class Multistart(Outcome):
    """What `minimize(..., starts=)` has found. Even if all chains agree, a lower minimum may exist.

    **Fields:**
    - `first_value`: the minimum of a call without `starts`; NaN if that run has diverged, collapsed or is infeasible.
    - `best_value`: the value of the solution.
    - `chain_values`: the value at which each independent chain has ended, the lowest first. The last chains may have
      been cut short. Without components, each descent is a chain, also one that has given up.
    - `num_reached`: the number of chains that have reached the best value.
    - `num_diverged`: the number of descents that were discarded because they collapsed or diverged.
    - `history`: arrays of the lowest `"value"` so far, and of the work until then in `"gradients"`.
    """

    first_value: float
    best_value: float
    chain_values: np.ndarray
    num_reached: int
    num_diverged: int
    history: dict[str, np.ndarray] = dataclasses.field(repr=False)

    def __str__(self) -> str:
        if not len(self.chain_values):
            return "search: no descent reached a minimum"
        first = "found no minimum" if math.isnan(self.first_value) else f"ended at {self.first_value:.6g}"
        chains = "1 chain" if len(self.chain_values) == 1 else f"{len(self.chain_values)} chains"
        return f"search: the first descent {first}; {self.num_reached} of {chains} reached {self.best_value:.6g}"
