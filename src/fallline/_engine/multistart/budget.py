"""`SearchBudget`: how many gradients the descents of a search may take, so that N starts cost about N descents."""

import sys
from collections.abc import Sequence

import numpy as np

from ..plan import descends_by_differences
from ..problem.problem import HostProblem
from .costs import DescentCosts
from .descents import Method

__all__ = ["SearchBudget"]

_NUM_CALIBRATING_DESCENTS = 3  # One of them may hardly end, and another may end at once.
_WORK_PER_START = 1.5  # complete descents of the search, which stop earlier than ordinary ones
_SHARE_OF_FIRST = 0.75  # of the first run by differences, whose last quarter goes to Newton's method
_MAX_LENGTH_RATIO = 3  # between the first run and another descent; a start at the minimum would leave no budget
_STARTS_BESIDE_SEARCH = 2.5  # The first descent and the finish of the winner cost about so many.
_USUAL_GRADIENTS_PER_START = 150  # Models take from about 100 to 2,000.
_MIN_DESCENT_LIMIT = 400  # evaluations, in which a collapse shows; a longer creep would use up the work of many moves
_MAX_BONUS = 3  # times as many gradients in compiled descents; then the moves take as long as they do
_SAMPLE_SHARE = 0.2  # of the work of descents on all rows; a small sample misleads more chains, so it gets more of them


class SearchBudget:
    """The work of `num_starts` descents of a `problem`, which may be on a sample with this fraction of the rows.

    The first few descents calibrate it, together with the `first_work` of the run from the user's own start.

    **Attributes:**
    - `lengths`, `spent`: the work of each calibrating descent, and that of all descents so far, in gradients.
    - `total`: the budget in gradients, which is infinite until it is calibrated.
    - `bonus`: the factor by which a compiled loop has raised that total.
    - `max_evaluations`, `method`: the limit and the method of the next descents.
    """

    def __init__(self, problem: HostProblem, num_starts: int, sample_fraction: float, first_work: float):
        self.num_starts = num_starts
        self._sample_fraction = sample_fraction
        self._costs = DescentCosts(problem)

        # Only by differences does the first run take much the same steps as the descents of the search.
        self._first_work = first_work if descends_by_differences(problem) else None
        self._num_calibrating = min(_NUM_CALIBRATING_DESCENTS if self._first_work is None else 1, num_starts)

        self.lengths: list[float] = []
        self.spent = 0.0
        self.total = np.inf
        self.max_evaluations = sys.maxsize
        self.bonus = 1.0
        self.method = self._costs.plain_method
        if self._costs.has_cheap_gradient:
            self._choose_method(num_starts * _USUAL_GRADIENTS_PER_START)

    @property
    def is_calibrated(self) -> bool:
        """Whether the work of a start is known."""
        return self.total < np.inf

    def spend(self, work: float) -> None:
        """Note the work of a descent."""
        self.spent += work + self._costs.move_in_gradients(self.method)
        if not self.is_calibrated:
            self.calibrate([*self.lengths, work])

    def calibrate(self, lengths: Sequence[float]) -> None:
        """Take the work of the calibrating descents so far, and set the budget if they are enough."""
        self.lengths = list(lengths)
        if len(lengths) < self._num_calibrating:
            return
        gradients_per_start = self._estimate_gradients_per_start()
        self.max_evaluations = max(_MIN_DESCENT_LIMIT, int(gradients_per_start))
        total = self.num_starts * gradients_per_start
        if not self._costs.gains_from_loop and self._sample_fraction == 1 and self.method is not Method.SOLVER:
            total *= max(1 - _STARTS_BESIDE_SEARCH / self.num_starts, 1 / 2)
        total *= float(np.clip(_SAMPLE_SHARE / self._sample_fraction, 1, _MAX_BONUS))
        self.total = self._choose_method(total)
        self.bonus = self.total / total

    def _choose_method(self, num_gradients: float) -> float:
        """Set the method, and return how many gradients it takes while plain restarts take so many."""
        self.method, affordable = self._costs.choose_method(num_gradients, _MAX_BONUS * num_gradients, self.method)
        return affordable

    def _estimate_gradients_per_start(self) -> float:
        # Perturbed starts are mostly worse than the user's, so the shortest descent counts, unless it was on a plateau.
        gradients = _WORK_PER_START * max(min(self.lengths), float(np.median(self.lengths)) / 2)
        if self._first_work is not None:
            limits = gradients / _MAX_LENGTH_RATIO, gradients * _MAX_LENGTH_RATIO
            return float(np.clip(_SHARE_OF_FIRST * self._first_work, *limits))
        return max(gradients, _USUAL_GRADIENTS_PER_START) if self._costs.has_cheap_gradient else gradients
