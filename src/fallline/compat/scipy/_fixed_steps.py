"""Differences with fixed steps, which certify a well-scaled minimum with a third of the calls of measured steps."""

from __future__ import annotations

import itertools

import numpy as np

from ..._engine.problem.differences import Numerical
from ..._engine.problem.functions import Function

__all__ = ["FixedSteps"]

_VALUE_STEP = 2e-5  # relative; about ε^(1/3), since the mixed differences are one-sided
_GRADIENT_STEP = 1e-7  # relative; about √ε
_MIN_SIZE = 0.1  # of a variable for its step; a shorter one would leave second differences to rounding


class FixedSteps(Function):
    """An objective whose errors are the change of its differences when their steps double.

    Where the steps do not suit it, these errors are large and no minimum is certified. It `is_blind` once a step has
    left the value unchanged, as that of a rounded function: then the errors are 0 too, and mean nothing.
    """

    is_approximate = True

    def __init__(self, inner: Numerical):
        self.inner = inner
        self.is_blind = False
        self._last: tuple[np.ndarray, np.ndarray] | None = None  # point and steps of the last longer differences
        self._known: dict[tuple[bytes, int], tuple[np.ndarray, np.ndarray]] = {}

    def values(self, x: np.ndarray) -> np.ndarray:
        return self.inner.values(x)

    def jacobian(self, x: np.ndarray) -> np.ndarray:
        return self._differentiate(x, 1)[0][None]

    def jacobian_error(self, x: np.ndarray) -> np.ndarray:
        return np.abs(self._differentiate(x, 1)[0] - self._differentiate(x, 2)[0])

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> np.ndarray:
        if self._last is not None and (x.tobytes(), 1) not in self._known:
            center, steps = self._last
            if np.all(np.abs(x - center) <= np.abs(steps)):  # those differences have already seen this far
                return weights[0] * self._differentiate(center, 2)[1]
        return weights[0] * self._differentiate(x, 1)[1]

    def curvature_error(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> np.ndarray:
        return weights[0] * (self._differentiate(x, 1)[1] - self._differentiate(x, 2)[1])

    def _differentiate(self, x: np.ndarray, stretch: int) -> tuple[np.ndarray, np.ndarray]:
        """Gradient and Hessian with the steps stretched by a factor. These lead away from the nearer bound."""
        key = x.tobytes(), stretch
        if key not in self._known:
            inner = self.inner
            steps = (_GRADIENT_STEP if inner.given_jacobian else _VALUE_STEP) * np.maximum(np.abs(x), _MIN_SIZE)
            steps = stretch * np.minimum(steps, (inner.upper - inner.lower) / 8)
            steps = (x + np.where(inner.upper - x >= x - inner.lower, steps, -steps)) - x
            if stretch == 2:
                self._last = x.copy(), steps
            self._known[key] = (self._difference_gradients if inner.given_jacobian else self._difference_values)(
                x, steps
            )
        return self._known[key]

    def _difference_gradients(self, x: np.ndarray, steps: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        assert self.inner.given_jacobian is not None
        gradient = self.inner.jacobian(x)[0]
        moves = np.diag(steps)
        rows = np.zeros_like(moves)
        for i in np.flatnonzero(steps):
            rows[i] = (self.inner.given_jacobian(x + moves[i])[0] - gradient) / steps[i]
        return gradient, (rows + rows.T) / 2

    def _difference_values(self, x: np.ndarray, steps: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        value = self.values(x)[0]

        def measure_rise(move: np.ndarray) -> float:
            return self.inner.probe(x + move)[0] - value

        moves = np.diag(steps)
        rises = {i: measure_rise(moves[i]) for i in np.flatnonzero(steps).tolist()}
        self.is_blind |= 0 in rises.values()
        third = np.where(self.inner.inside(x - steps) == x - steps, -1, 2)  # point of each parabola, in steps
        gradient = np.zeros(len(x))
        hessian = np.zeros_like(moves)
        for i, rise in rises.items():
            bend = measure_rise(third[i] * moves[i]) - third[i] * rise
            gradient[i] = (rise - bend / 2) / steps[i]
            hessian[i, i] = bend / steps[i] ** 2
        for i, j in itertools.combinations(rises, 2):
            hessian[i, j] = (measure_rise(moves[i] + moves[j]) - rises[i] - rises[j]) / (steps[i] * steps[j])
            hessian[j, i] = hessian[i, j]
        return gradient, hessian
