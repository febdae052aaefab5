"""`NumPyFunction`: the calls of a function that is not traced, and what becomes of its exceptions."""

import functools
from collections.abc import Callable

import numpy as np

from ...core.objectives._differences import FLOAT64_EPS
from ...core.running._job import check_interruption
from .domain_errors import report_failure
from .functions import Function
from .matrices import Matrix

__all__ = ["FLOAT32_EPS", "NumPyFunction"]

FLOAT32_EPS = float(np.finfo(np.float32).eps)


class NumPyFunction(Function):
    """The values of `function(x)`. The arguments are those of its subclass `Numerical`, which adds derivatives."""

    def __init__(
        self, function: Callable[[np.ndarray], np.ndarray], lower: np.ndarray, upper: np.ndarray, magnitude: float
    ):
        self.function = function
        self.lower = lower
        self.upper = upper
        self.magnitude = magnitude
        self._last_valid_x: np.ndarray | None = None
        self._output_size = 0
        self.output_epsilon = FLOAT64_EPS
        self.forget_measurements()

    def forget_measurements(self) -> None:
        self._cache: dict[str, tuple[bytes, Matrix]] = {}

    def _cached(self, name: str, x: np.ndarray, compute: Callable[[np.ndarray], Matrix]) -> Matrix:
        """Return `compute(x)`, unless the quantity of this name was last computed at the same point."""
        key = x.tobytes()
        if self._cache.get(name, (None,))[0] != key:
            self._cache[name] = key, compute(x)
        return self._cache[name][1]

    def values(self, x: np.ndarray) -> np.ndarray:
        return self._cached("values", x, self.probe)

    def probe(self, x: np.ndarray) -> np.ndarray:
        """Call the function at `x` without caching, and return its values in float64.

        Once a call has succeeded, a domain error such as that of log(−1) gives NaN, so that the solver can step back.
        So does any exception that a probe's point alone causes, unlike an outage or a spent budget. Others are raised.
        """
        check_interruption()  # A Hessian by differences takes many calls.
        if self._last_valid_x is not None and np.isnan(x).any():  # A step has overflowed. The function may refuse NaN.
            return np.full(self._output_size, np.nan)
        try:
            values = self._call_on_copy(x)
        except Exception as error:
            if self._last_valid_x is None:
                raise
            call_here, call_at_valid_x = (functools.partial(self._call_on_copy, at) for at in (x, self._last_valid_x))
            if not report_failure(error, call_here, call_at_valid_x):
                raise
            return np.full(self._output_size, np.nan)

        self._last_valid_x = x.copy()
        self._output_size = values.size
        self.output_epsilon = FLOAT32_EPS if values.dtype == np.float32 else FLOAT64_EPS
        return np.array(values, np.float64)  # a copy, since a function may fill the same array at each call

    def _call_on_copy(self, x: np.ndarray) -> np.ndarray:
        return self.function(x.copy())  # The function may write to its argument.

    def measure_nondeterminism(self, x: np.ndarray) -> float:
        """Norm of the difference of two calls at the same point, where that is more than rounding explains; else 0."""
        first = self.values(x)
        if not np.array_equal(beside := self.clip_to_bounds(x + 1e-10 * np.maximum(np.abs(x), 1)), x):
            self.probe(beside)  # a function may remember its last point
        difference = float(np.linalg.norm(self.probe(x) - first))
        # Threads may sum in any order, which changes the last few digits.
        return difference if difference > 1e-12 * (np.linalg.norm(first) + self.magnitude) else 0.0

    def clip_to_bounds(self, x: np.ndarray) -> np.ndarray:
        """The nearest point within the bounds."""
        return np.minimum(np.maximum(x, self.lower), self.upper)
