"""Primal–dual curvature for the Newton steps of a stage (Chan, Golub and Mulet 1999; Hintermüller and Stadler 2006).

A relaxed kink has curvature only in a narrow zone. Newton's method on the relaxation alone forgets a kink as soon as
its gap leaves that zone, and finds such kinks again one step at a time. With a dual iterate d for the slope s, a gap
outside the zone keeps the curvature of the secant from d to s. It vanishes as d reaches s.
"""

import numpy as np

from ...core.tracing._slope_sets import SubgradientSet
from .relaxation import Relaxation, RelaxationState

__all__ = ["DualIterate"]


class DualIterate:
    """The dual iterate of a stage, which starts at the stage's slopes. `stiffness` is the curvature that it adds."""

    def __init__(self, relaxation: Relaxation, state: RelaxationState, x: np.ndarray):
        self._relaxation = relaxation
        self._state = state
        self._layout = relaxation.layout
        self._dual = state.slopes
        self._update_slopes(x)
        self._update_stiffness()

    def _update_slopes(self, x: np.ndarray) -> None:
        """Compute θ + ρz at a point, and the slopes s, which are its projection onto the subdifferentials."""
        state = self._state
        layout = self._layout
        gaps = layout.map_blocks(SubgradientSet.ascent_direction, self._relaxation.gaps(x, state))
        shifted = state.slopes + state.penalties * gaps
        self._slopes = layout.map_blocks(SubgradientSet.project, shifted)
        self._shifted_slopes = layout.map_blocks(SubgradientSet.center_rows, shifted)

    def _update_stiffness(self) -> None:
        """Give each gap outside its smoothed zone the curvature of the secant from the dual iterate to its slope."""
        layout = self._layout
        to_slope = layout.map_blocks(SubgradientSet.entry_magnitudes, self._slopes - self._dual)
        to_shifted = layout.map_blocks(SubgradientSet.entry_magnitudes, self._shifted_slopes - self._dual)
        ratio = np.divide(to_slope, to_shifted, out=np.zeros(len(to_shifted)), where=to_shifted > 0)
        self._secant_ratio = np.minimum(ratio, 1)
        self._is_outside_zone = (
            layout.map_blocks(SubgradientSet.entry_magnitudes, self._shifted_slopes - self._slopes) > 1e-12
        )  # by more than rounding
        self.stiffness = np.where(self._is_outside_zone, self._secant_ratio * self._state.penalties, 0)

    def take_dual_step(self, x: np.ndarray, fraction: float) -> None:
        """Take the dual step that belongs to the step to `x`, which was this fraction of Newton's."""
        previous_slopes = self._slopes
        previous_shifted = self._shifted_slopes
        rates = np.where(self._is_outside_zone, self._secant_ratio, 1)
        self._update_slopes(x)
        predicted = (
            self._dual + fraction * (previous_slopes - self._dual) + rates * (self._shifted_slopes - previous_shifted)
        )
        self._dual = self._layout.map_blocks(SubgradientSet.project, predicted)
        self._update_stiffness()
