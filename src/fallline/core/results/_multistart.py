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
    - `first_value`: the end of the descent from `x0`; NaN if that run has diverged, collapsed or is infeasible.
    - `best_value`: the value of the solution.
    - `chain_values`: the value at which each independent chain has ended, the lowest first. The last chains may have
      been cut short. The descent from a given start, or from a wide draw that has settled, is a chain without moves.
    - `num_reached`: the number of chains that have reached the best value.
    - `num_diverged`: the number of descents that were discarded because they collapsed or diverged.
    - `history`: arrays of the lowest `"value"` so far, and of the work until then in `"gradients"`.
    - `num_starts`, `num_descents`: the starts that were asked for, and the short descents that they have bought. Both
      are 0 in a result of release 0.9.0.
    """

    first_value: float
    best_value: float
    chain_values: np.ndarray
    num_reached: int
    num_diverged: int
    history: dict[str, np.ndarray] = dataclasses.field(repr=False)
    num_starts: int = 0
    num_descents: int = 0

    def __str__(self) -> str:
        if not len(self.chain_values):
            return "search: no descent reached a minimum"
        first = "found no minimum" if math.isnan(self.first_value) else f"ended at {self.first_value:.6g}"
        chains = _count(len(self.chain_values), "chain")
        result = f"search: the first descent {first}; {self.num_reached} of {chains} reached {self.best_value:.6g}"
        if not self.num_starts:
            return result
        return f"{_count(self.num_starts, 'start')}: {_count(self.num_descents, 'short descent')} in {chains}\n{result}"


def _count(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"
