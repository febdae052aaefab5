"""Quasi-Newton steps for a sum over many rows, which begin on samples of growing size.

1. A stage descends on a sample, until as many unseen rows gain no more. The next has four times the rows, and keeps the
   estimate of the Hessian.
2. The last stage has all rows, and starts from the Hessian of a sample where that is cheap.

A stage on a sample counts as one step, or as a few if it is long. Its end is kept only if it is lower on all rows, so
every recorded value belongs to them.

Source: Jin and Mokhtari, "Exploiting local convergence of quasi-Newton methods globally: adaptive sample size
approach", NeurIPS 2021.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterator

import numpy as np

from ..parts._quasi_newton import DenseInverse, Point, QuasiNewton
from .phases import SampleState
from .problem.objectives import Scalar

__all__ = ["MIN_BLOCKS", "GrowingSamples"]

_GROWTH_FACTOR = 4  # It halves the sampling error of the minimum.
MIN_BLOCKS = 3  # A sample has at most a third of the rows, or its stage would save less than it costs.
_VALIDATION_INTERVAL = 5  # steps, so that the unseen rows add a fifth to their cost
_PATIENCE = 1  # passes over all rows that a stage may spend without a gain, since it may be crossing a plateau
_MAX_PASSES_PER_STEP = 10  # A stopped run loses no more work than so many passes over all rows.
_MIN_RELATIVE_GAIN = 1e-9  # of a stage's gain; smaller steps fill the estimate of the Hessian with rounding errors
_MIN_RELATIVE_EIGENVALUE = 1e-4  # A sample misses the curvature of rare features, whose steps must stay bounded.


@dataclasses.dataclass(frozen=True)
class GrowingSamples:
    """The steps of the `method` for all rows of an `objective`, after stages on samples."""

    method: QuasiNewton
    objective: Scalar
    state: SampleState

    @property
    def has_all_rows(self) -> bool:
        """Whether the last stage has begun."""
        return bool(self.state.has_all_rows) or self.objective.function.num_blocks < MIN_BLOCKS

    def step(self, current: Point) -> Point | None:
        """Return the next point with the value and the gradient of all rows, or None if a line search has failed."""
        if self.has_all_rows:
            return self.method.step(current)

        sample_size = int(self.state.sample_blocks)
        if MIN_BLOCKS * sample_size <= self.objective.function.num_blocks:
            return self._step_on_sample(current, sample_size)

        self.state.has_all_rows = True
        self._start_from_sample_hessian(current)
        return self.method.step(current)

    def _step_on_sample(self, current: Point, sample_size: int) -> Point:
        """Return the end of a descent on a sample, or the `current` point if that end is no lower on all rows."""
        x, is_exhausted = self._descend_on_sample(current.x, sample_size)
        value = current.value if x is current.x else self.method.value(x)
        is_lower = value < current.value
        if is_exhausted or not is_lower:
            self.state.sample_blocks = _GROWTH_FACTOR * sample_size
        return Point(x, value, self.method.gradient(x)) if is_lower else current

    def _descend_on_sample(self, x: np.ndarray, sample_size: int) -> tuple[np.ndarray, bool]:
        """Minimize on the first `sample_size` blocks of rows, with early stopping on as many held-out blocks.

        Return the point with the lowest held-out loss, and whether the sample is exhausted. It is unless the limit on
        the work has cut the descent short. Work is counted in passes over the whole data set.
        """
        function = self.objective.function
        sample = Scalar(function.on_blocks(range(sample_size)))
        held_out = Scalar(function.on_blocks(range(sample_size, 2 * sample_size)))
        method = dataclasses.replace(
            self.method, value=lambda x: sample.first_order(x)[0], gradient=lambda x: sample.function.jacobian(x)[0]
        )

        def count_passes() -> float:
            return (sample.calls.total() + held_out.calls.total()) * sample_size / function.num_blocks

        best_x = x
        best_value = held_out.value(x)
        passes_at_best = 0.0
        is_exhausted = True
        for point in _take_steps(method, x):
            value = held_out.value(point.x)
            if value < best_value:
                best_x, best_value = point.x, value
                passes_at_best = count_passes()
            elif count_passes() - passes_at_best >= _PATIENCE:
                break
            if count_passes() >= _MAX_PASSES_PER_STEP:
                is_exhausted = False
                break

        self.objective.calls["gradient"] += math.ceil(count_passes())
        return best_x, is_exhausted

    def _start_from_sample_hessian(self, current: Point) -> None:
        """Replace a dense estimate by the inverse of a sample's Hessian, with the magnitudes of its eigenvalues."""
        inverse = self.method.inverse
        if not isinstance(inverse, DenseInverse):
            return
        hessian = self.objective.sample_hessian(current.x)
        if hessian is None:
            return
        eigenvalues, vectors = np.linalg.eigh(hessian)
        curvatures = np.abs(eigenvalues) + _MIN_RELATIVE_EIGENVALUE * np.abs(eigenvalues).max()
        if curvatures.all():
            inverse.restore_state({"inverse": (vectors / curvatures) @ vectors.T})


def _take_steps(method: QuasiNewton, x: np.ndarray) -> Iterator[Point]:
    """Descend from `x`, and yield every `_VALIDATION_INTERVAL`-th point as well as the last one.

    The descent ends when a line search fails, or when a step gains a negligible fraction of the total decrease.
    """
    first = point = Point(x, method.value(x), method.gradient(x))
    for step in itertools.count(1):
        next_point = method.step(point)
        if next_point is None:
            method.inverse.restore_state({})  # Reset the inverse Hessian, or later descents would fail too.
            yield point
            return
        is_negligible = point.value - next_point.value <= _MIN_RELATIVE_GAIN * (first.value - next_point.value)
        point = next_point
        if is_negligible:
            yield point
            return
        if step % _VALIDATION_INTERVAL == 0:
            yield point
