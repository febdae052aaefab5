"""`Proof`: what branch and bound has shown about all points of a box."""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from ._outcome import Outcome

__all__ = ["Proof"]


@dataclasses.dataclass(frozen=True, eq=False)
class Proof(Outcome):
    """A lower bound of an objective in a box, and how it was reached. `print` gives the gap in a sentence.

    **Fields:**
    - `lower_bound`: no feasible point of the box has a lower value; −∞ where nothing is known, and ∞ where no point is
      feasible.
    - `value`: the lowest value that was found at a feasible point; `gap` is its distance from the bound.
    - `tolerance`: the gap at which the proof is complete.
    - `obstacle`: why it is not complete; empty if it is.
    - `boxes`: the number of boxes that were bounded.
    - `history`: arrays of `"seconds"`, `"value"` and `"lower_bound"`, for a plot of the gap over time.
    """

    lower_bound: float
    value: float
    tolerance: float
    obstacle: str
    boxes: int
    history: dict[str, np.ndarray] = dataclasses.field(repr=False)

    @property
    def gap(self) -> float:
        """How much lower than `value` a feasible point can be."""
        return 0.0 if self.value == self.lower_bound else self.value - self.lower_bound

    @property
    def is_complete(self) -> bool:
        """Whether the gap is closed to the tolerance, or the box is shown to have no feasible point."""
        return not self.obstacle

    def times(self, factor: float) -> Proof:
        """Return the proof for the objective times a positive `factor`."""
        history = {name: column if name == "seconds" else factor * column for name, column in self.history.items()}
        return Proof(
            lower_bound=factor * self.lower_bound,
            value=factor * self.value,
            tolerance=factor * self.tolerance,
            obstacle=self.obstacle,
            boxes=self.boxes,
            history=history,
        )

    def __str__(self) -> str:
        boxes = "1 box" if self.boxes == 1 else f"{self.boxes:,} boxes"
        if self.lower_bound == math.inf:
            return f"proved with {boxes}: no point within the bounds is feasible and has a value"
        if self.lower_bound == -math.inf:
            return f"no lower bound is known, since {self.obstacle}"
        bound = f"no feasible point within the bounds is below {self.lower_bound:.10g}, a gap of {self.gap:.2g}"
        return f"proved with {boxes}: {bound}" if self.is_complete else f"{bound}; it is open since {self.obstacle}"
