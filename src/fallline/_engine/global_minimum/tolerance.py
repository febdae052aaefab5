"""The gap between value and lower bound that counts as closed."""

from __future__ import annotations

import dataclasses
import math

import numpy as np

__all__ = ["GAP", "Tolerance"]

GAP = 1e-6  # the tolerance of a local certificate
_MIN_GAP = 100  # machine epsilons, as the rounding error of a long sum
_MAX_ROUNDING = 1000.0  # gaps; rounding errors of the value up to this size widen the tolerance


@dataclasses.dataclass
class Tolerance:
    """The options `gap` and `absolute_gap`, with what a run has measured.

    **Fields:** `epsilon` — of the problem's precision; `variation` — between typical values and the best one;
    `rounding` — uncertainty of the best value in interval arithmetic.
    """

    gap: float
    absolute_gap: float | None
    epsilon: float
    variation: float = math.inf
    rounding: float = 0.0

    def measure_variation(self, sample: np.ndarray, least: float) -> None:
        """Take the variation from the first sample that has one."""
        differences = sample - least
        differences = differences[(differences > 0) & np.isfinite(differences)]
        if len(differences) and self.variation == math.inf:
            self.variation = float(np.median(differences))

    def at(self, value: float) -> float:
        """The gap for this best value.

        It is relative to the value, or to the variation where a constant makes the value larger. A value of nearly 0
        has no digits to be relative to, and gets an absolute gap.
        """
        if not math.isfinite(value):
            return 0.0
        gap, size, absolute = max(self.gap, _MIN_GAP * self.epsilon), abs(value), self.absolute_gap
        if absolute is None:
            floor = gap * min(1.0, self.variation)
            absolute = floor if size <= floor else 0.0
        tolerance = max(gap * min(size, self.variation), absolute, _MIN_GAP * self.epsilon * size)
        return float(max(tolerance, min(self.rounding, _MAX_ROUNDING * tolerance)))
