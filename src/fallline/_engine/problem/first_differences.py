"""`FirstDifferences`: a Jacobian by the scheme of `core.objectives._differences`, within the bounds."""

from collections.abc import Callable

import numpy as np

from ...core.objectives._differences import (
    FLOAT64_EPS,
    DerivativeEstimate,
    estimate_noise,
    estimate_noise_over_step,
    estimate_partial_derivative,
)
from .matrices import Matrix
from .numpy_function import FLOAT32_EPS, NumPyFunction

__all__ = ["FLOAT32_STEP", "TINY", "FirstDifferences"]

TINY = float(np.finfo(np.float64).tiny)
_MAX_UNSEEN_ERROR = 100  # ratio of the rounding of the terms to the measured noise, above which the steps are too short
FLOAT32_STEP = 5e-3  # relative, of its central differences: ε^(1/3) of float32


class FirstDifferences(NumPyFunction):
    """A NumPy function with its measured noise, and with differences in the place of a Jacobian that is not given."""

    given_jacobian: Callable[[np.ndarray], Matrix] | None = None
    is_scalar: bool = False

    def forget_measurements(self) -> None:
        super().forget_measurements()

        # The first calls measure these quantities. Each variable has a step, and an error of its Jacobian column.
        self.difference_steps = np.zeros(len(self.lower))
        self._column_errors = np.zeros(len(self.lower))
        self.last_noise = 0.0
        self._value_error = 0.0

    @property
    def has_differenced_jacobian(self) -> bool:  # type: ignore[override]
        return self.given_jacobian is None

    def noise(self, x: np.ndarray) -> float:
        return self._cached("noise", x, self._measure_noise)

    def _measure_noise(self, x: np.ndarray) -> float:
        """Estimate the error of the values at `x` from their scatter at nearby points."""
        self.last_noise = estimate_noise(self.probe, x, self.values(x), self.lower, self.upper)
        has_noisy_gradient = self.given_jacobian is not None and self._column_errors.any()
        if self.is_scalar and (self.given_jacobian is None or has_noisy_gradient):
            distant_noise = estimate_noise_over_step(
                self.probe, x, self.values(x), self.lower, self.upper, known_noise=self.last_noise
            )
            self.last_noise = max(self.last_noise, distant_noise)
        if has_noisy_gradient or self.output_epsilon == FLOAT32_EPS:  # The value has only single precision.
            self.last_noise = max(self.last_noise, float(FLOAT32_EPS * np.linalg.norm(self.values(x))))
        return self.last_noise

    def jacobian(self, x: np.ndarray) -> Matrix:
        if self.given_jacobian is not None:
            return self._cached("jacobian", x, lambda x: self.given_jacobian(x.copy()).copy())  # type: ignore[misc]
        return self._cached("jacobian", x, self._differenced_jacobian)

    def rough_jacobian(self, x: np.ndarray, step: np.ndarray | float = FLOAT64_EPS**0.5) -> Matrix:
        """Return the user's Jacobian if there is one, or else a cheap one from one-sided differences.

        `step` is relative to max(|xᵢ|, 1). A variable that cannot move gets a column of zeros.
        """
        if self.given_jacobian is not None:
            return self.jacobian(x)
        values_at_x = self.values(x)
        steps = step * np.maximum(np.abs(x), 1)

        steps = self.clip_to_bounds(x + np.where(x + steps <= self.upper, steps, -steps)) - x

        columns = np.zeros((len(x), len(values_at_x)))
        for i in np.flatnonzero(steps):
            point = x.copy()
            point[i] += steps[i]
            columns[i] = (self.probe(point) - values_at_x) / steps[i]
        return columns.T

    def differentiate_along_axis(self, x: np.ndarray, index: int) -> np.ndarray:
        """Return one column of the Jacobian by differences, and keep what was measured at the last point."""
        noise = max(self._value_error, TINY)
        return self._partial_derivative(self.probe, x, self.probe(x), index, noise, self.is_scalar).value

    def jacobian_error(self, x: np.ndarray) -> np.ndarray | float:
        if self.given_jacobian is None:
            self.jacobian(x)
        return self._column_errors  # 0 for a given Jacobian, unless it has turned out to be noisy

    def _differenced_jacobian(self, x: np.ndarray) -> Matrix:
        """Return the Jacobian by adaptive differences in each variable, and store the steps and the errors."""
        values = self.values(x)
        noise = self._bound_value_error(x, values)
        jacobian = self._differentiate_all(x, values, noise)

        # A value of 0 can hide all noise, as that of x² + y² − 1 at (1, 0).
        term_error = self._estimate_term_error(x, jacobian)
        if _MAX_UNSEEN_ERROR * noise < term_error < np.inf and self._has_linear_terms(x, values, jacobian):
            return self._differentiate_all(x, values, term_error)
        return jacobian

    def _estimate_term_error(self, x: np.ndarray, jacobian: np.ndarray) -> float:
        """Estimate the rounding error of the function's terms, which have about the size |J||x|."""
        return self.output_epsilon * float(np.linalg.norm(np.abs(jacobian) @ np.abs(x)))

    def short_step_jacobian(self, x: np.ndarray) -> Matrix:
        return self.jacobian(x) if self.given_jacobian else self._cached("short steps", x, self._short_differences)

    def _short_differences(self, x: np.ndarray) -> np.ndarray:
        """Return the Jacobian from stencils of five points that fit within one usual step on each side of `x`."""
        jacobian = self.jacobian(x).copy()
        values = self.values(x)
        noise = max(self._value_error, TINY)
        lower = self.clip_to_bounds(x - self.difference_steps)
        upper = self.clip_to_bounds(x + self.difference_steps)
        for i in np.flatnonzero(lower < upper).tolist():
            estimate = estimate_partial_derivative(
                self.probe, x, values, i, noise, uses_five_points=True, bounds=(lower[i], upper[i]), first_step=np.inf
            )
            jacobian[:, i] = estimate.value
        return jacobian

    def _has_linear_terms(self, x: np.ndarray, values: np.ndarray, jacobian: np.ndarray) -> bool:
        """Return whether the largest term of |J||x| is real, and no artifact of differences across a nearby kink."""
        index = np.argmax(np.linalg.norm(jacobian, axis=0) * np.abs(x))
        offset = self.output_epsilon**0.5 * x * (np.arange(len(x)) == index)
        for point in (self.clip_to_bounds(x + offset), self.clip_to_bounds(x - offset)):
            predicted = jacobian @ (point - x)
            if np.linalg.norm(self.probe(point) - values - predicted) > np.linalg.norm(predicted) / 2:
                return False
        return True

    def _differentiate_all(self, x: np.ndarray, values: np.ndarray, noise: float) -> np.ndarray:
        """Return the Jacobian of a function whose `values` at `x` have an error of the norm `noise`."""
        self._value_error = noise

        # A scalar function is an objective, whose gradient gets the more accurate five-point formula.
        columns = np.zeros((len(x), len(values)))
        for i in np.flatnonzero(self.lower < self.upper).tolist():
            column, step, error = self._partial_derivative(
                self.probe, x, values, i, noise, uses_five_points=self.is_scalar
            )
            columns[i] = column
            self.difference_steps[i] = step
            self._column_errors[i] = error
        return columns.T

    def _bound_value_error(self, x: np.ndarray, values: np.ndarray) -> float:
        """Return the error of the `values` at `x`: their measured noise, or their rounding error if that is larger."""
        # The noise of an objective is measured at each point, and that of a vector function only at the first point.
        is_first_point = not self.difference_steps.any()
        if self.is_scalar or is_first_point:
            self.noise(x)  # This call updates `last_noise`.
        rounding_error = self.output_epsilon * (float(np.linalg.norm(values)) + self.magnitude)
        return max(self.last_noise, rounding_error, TINY)

    def _partial_derivative(
        self,
        function: Callable[[np.ndarray], np.ndarray],
        x: np.ndarray,
        values_at_x: np.ndarray,
        i: int,
        noise: float,
        uses_five_points: bool,
    ) -> DerivativeEstimate:
        """The derivative with respect to one variable, starting from its last step."""
        bounds = (self.lower[i], self.upper[i])
        step = self.difference_steps[i]
        if self.given_jacobian is not None and self._column_errors[i]:  # noise would lead to steps beyond all curvature
            reach = FLOAT32_STEP * max(abs(x[i]), 1)
            bounds = max(bounds[0], x[i] - reach), min(bounds[1], x[i] + reach)
        return estimate_partial_derivative(
            function, x, values_at_x, i, noise, uses_five_points=uses_five_points, bounds=bounds, first_step=step
        )
