"""Measure by finite differences the convex basin ("bowl") of a function around a point: its axes and its width.

Along each direction of a basis, a step is sought at which the second difference has a given size, the *level*. The
differences at those steps give a Hessian, whose eigenvectors are the next basis, until it is about the identity. In a
single pass, 32 bits would lose the Hessian to a feature such as a year. A line search along Newton's step then tells
how far the minimum is. Where the function was not quadratic on the way, the measurement is repeated there: a robust
loss is curved only near its minimum.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

__all__ = ["Bowl", "measured_bowl"]

# The levels to try, as fractions of the value, each with its number of bases. The second one is for a robust loss,
# across whose kinks its long steps reach.
_LEVELS = (0.01, 4), (1.0, 6)

# Limits on the work. The first two each cover a factor of at least 2²⁴, the resolution of float32.
_MAX_RESIZINGS = 24
_MAX_DOUBLINGS = 24
_MAX_MEASURED_POINTS = 5
_MAX_GRADIENTS_PER_VARIABLE = 120

_FIRST_STEP = 1e-3  # relative to a coordinate; only a guess, which is then resized
_MAX_FIRST_STEP_GROWTH = 1e15  # a coordinate along which such a multiple of the first step does not rise is flat
_MAX_ANISOTROPY = 3.0  # a Hessian whose eigenvalues are within this factor of 1 needs no further basis
_MIN_CURVATURE = 1e-4  # so that a step grows at most a hundredfold from one basis to the next
_QUADRATIC_TOLERANCE = 0.05  # Newton's step achieves the predicted decrease within this fraction on a quadratic
_ROUNDING_EPSILONS = 16  # a second difference below so many rounding errors of its terms counts as 0

Oracle = Callable[[np.ndarray], tuple[float, np.ndarray | None]]


class Bowl(NamedTuple):
    """In the variables z of x + `matrix` z the curvature is about 1, and the minimum is about `distance` away."""

    matrix: np.ndarray
    distance: float


class _Axis(NamedTuple):
    """A step, the changes of the value at plus and minus that step, and with gradients the Hessian times the step."""

    step: np.ndarray
    forward_rise: float
    backward_rise: float
    hessian_product: np.ndarray | None


class _LocalModel(NamedTuple):
    """The measurement at one point: a `matrix` as that of `Bowl`, and the `step` toward the minimum."""

    matrix: np.ndarray
    step: np.ndarray
    level: float
    is_convex: bool
    is_quadratic: bool


class _MeasurementFailed(Exception):
    """The function fits no quadratic at the current point, or the budget of calls is spent."""


def measured_bowl(oracle: Oracle, x: np.ndarray, eps: float, *, is_global: bool = False) -> Bowl | None:
    """Measure the convex basin that `x` lies in. Return None where the function is flat, not finite or not convex.

    **Arguments:**
    - `oracle`: returns the function's value, and its gradient or None.
    - `eps`: the machine epsilon of the function.
    - `is_global`: whether the function must also look convex at `x`, and along the axes far beyond the minimum.
    """
    prober = _CurvatureProber(oracle, len(x), eps, is_global)
    models, minimizer = _follow_newton_steps(prober, x)
    if not models or not models[-1].is_convex or prober.has_found_nonconvexity:
        return None

    # A model's matrix maps coordinates of unit curvature to the user's coordinates. Shrink the last matrix, so that the
    # curvature is at most 1 at all points on the way.
    last = models[-1]
    shrinkage = max(np.linalg.norm(np.linalg.solve(model.matrix, last.matrix), 2) for model in models)

    # The distance to the minimum is taken to be at least the step length of the finite differences.
    difference_step = last.level**0.5
    distance = max(np.linalg.norm(np.linalg.solve(last.matrix, minimizer - x)), difference_step)
    return Bowl(matrix=last.matrix / shrinkage, distance=float(distance * shrinkage))


def _follow_newton_steps(prober: _CurvatureProber, x: np.ndarray) -> tuple[list[_LocalModel], np.ndarray]:
    """Fit quadratic models and take their Newton steps from `x`, until a model predicts well or a measurement fails.

    Return the models and the point reached.
    """
    models: list[_LocalModel] = []
    point = x
    with np.errstate(all="ignore"), contextlib.suppress(_MeasurementFailed):
        for _ in range(_MAX_MEASURED_POINTS):
            model = prober.fit_model_at(point)
            models.append(model)
            point = point + model.step
            if model.is_quadratic:
                break
    return models, point


class _CurvatureProber:
    """Takes the finite differences around one point after another, and counts the oracle's calls.

    The *level* is the size that second differences should have: a fraction of the value at the current point.
    """

    def __init__(self, oracle: Oracle, size: int, eps: float, is_global: bool):
        self._oracle = oracle
        self._size = size
        self._eps = eps
        self._is_global = is_global
        self._x = np.zeros(size)
        self._value = 0.0
        self._target_difference = 1.0
        self._calls = 0
        self.has_found_nonconvexity = False

    def fit_model_at(self, x: np.ndarray) -> _LocalModel:
        """Fit a quadratic model at `x` by finite differences, or raise `_MeasurementFailed`.

        The steps are sized so that their second differences are a given fraction of |f(x)|. If the fit fails, it is
        repeated with a larger fraction.
        """
        self._x = x
        self._value, _ = self._evaluate(x)
        if not np.isfinite(self._value):
            raise _MeasurementFailed
        for fraction, max_bases in _LEVELS:
            self._target_difference = fraction * (abs(self._value) or 1.0)
            model = self._fit_model(max_bases)
            if model is not None:
                return model
        raise _MeasurementFailed

    def _evaluate(self, x: np.ndarray) -> tuple[float, np.ndarray | None]:
        """Call the oracle, and give up once the budget of calls is spent."""
        value, gradient = self._oracle(x)
        self._calls += 1
        calls_per_gradient = 1 if gradient is not None else 1 + self._size / 2
        if self._calls > _MAX_GRADIENTS_PER_VARIABLE * (self._size + 2) * calls_per_gradient:
            raise _MeasurementFailed
        return value, gradient

    def _fit_model(self, max_bases: int) -> _LocalModel | None:
        """Fit a quadratic model at the current point, by adapting a basis of steps until it whitens the Hessian.

        An axis is a step whose second difference is about the level, a fixed fraction of the function's value. Each
        round estimates the Hessian in the axes, relative to the level, and takes its scaled eigenvectors as the next
        basis. Return None if that is not near the identity after `max_bases` rounds.

        Bases are expressed in `units`, the first axis along each coordinate. Directions without curvature are set aside
        as the orthonormal rows of `flat`.
        """
        axes, units, flat = self._find_coordinate_axes()
        for _ in range(max_bases):
            if not axes:
                return None
            hessian = self._estimate_hessian(axes)
            if not np.isfinite(hessian).all():
                return None

            eigenvalues, eigenvectors = np.linalg.eigh(hessian)
            curvatures = np.maximum(np.abs(eigenvalues), _MIN_CURVATURE)
            basis = eigenvectors.T @ [axis.step / units for axis in axes] / np.sqrt(curvatures)[:, None]

            is_near_identity = curvatures.min() > 1 / _MAX_ANISOTROPY and curvatures.max() < _MAX_ANISOTROPY
            if is_near_identity:
                if self._is_global:
                    self._require_convexity(axes)

                # Transform the central first differences along the axes to the gradient in the new basis.
                central_differences = [(axis.forward_rise - axis.backward_rise) / 2 for axis in axes]
                gradient = eigenvectors.T @ central_differences / np.sqrt(curvatures) / self._target_difference
                return self._build_model(basis, flat, gradient, units, is_convex=bool(eigenvalues[0] > 0))
            axes, flat = self._find_axes_along(basis, flat, units)
        return None

    def _find_coordinate_axes(self) -> tuple[list[_Axis], np.ndarray, np.ndarray]:
        """Return the axes of the curved coordinates, a unit for each coordinate, and the flat ones as unit rows."""
        first_steps = _FIRST_STEP * np.maximum(np.abs(self._x), 1)
        axes = [self._find_axis(step, _MAX_FIRST_STEP_GROWTH) for step in np.diag(first_steps)]

        # The unit of a flat coordinate is its own size.
        units = [1e3 * first_steps[i] if axis is None else axis.step[i] for i, axis in enumerate(axes)]
        flat = np.eye(len(axes))[[axis is None for axis in axes]]
        return [axis for axis in axes if axis is not None], np.array(units), flat

    def _find_axes_along(
        self, basis: np.ndarray, flat: np.ndarray, units: np.ndarray
    ) -> tuple[list[_Axis], np.ndarray]:
        """Find an axis along each row of `basis`: a step whose second difference is about the target size (the level).

        A row along which there is none has no curvature, and joins the orthonormal rows of `flat`. Both matrices are
        expressed in `units`, which has a length for each coordinate. Return the axes and the new `flat`. An empty list
        of axes means failure.
        """
        max_length = self._eps**-0.6  # along a longer step, rounding alone would look like curvature

        # Shorten the rows that are longer than that.
        basis = basis / np.maximum(np.linalg.norm(basis, axis=1, keepdims=True) / max_length, 1)
        axes = [self._find_axis(row * units, max_length / np.linalg.norm(row)) for row in basis]

        # Collinear columns make a direction flat. Steps along it only lose digits, so it is projected out of the rest.
        is_flat = np.array([axis is None for axis in axes])
        if is_flat.any():
            flat = np.linalg.qr(np.vstack([flat, basis[is_flat]]).T)[0].T
            axes = [self._find_axis((row - flat @ row @ flat) * units, max_length) for row in basis[~is_flat]]
            if any(axis is None for axis in axes):
                return [], flat
        return [axis for axis in axes if axis is not None], flat

    def _build_model(
        self, basis: np.ndarray, flat: np.ndarray, gradient: np.ndarray, units: np.ndarray, is_convex: bool
    ) -> _LocalModel:
        """Search along Newton's step from the current point, and return the local quadratic model.

        The level is the size of the second differences. The rows of `basis` are steps, in `units`, in whose coordinates
        the Hessian is the level times the identity. `gradient` is in the same coordinates, divided by the level. The
        rows of `flat` are the directions without curvature, which complete the basis.

        The model counts as quadratic if the point is near the minimum already, or if the full step gains what it
        predicts.
        """
        newton_step = -gradient @ basis * units
        predicted_decrease = float(gradient @ gradient) / 2 * self._target_difference
        length, decrease = self._search_line(newton_step)
        is_near_minimum = decrease < self._target_difference / 2
        is_as_predicted = length == 1 and abs(decrease - predicted_decrease) < _QUADRATIC_TOLERANCE * predicted_decrease

        # Of all matrices that make the Hessian the identity, take the symmetric one: it mixes coordinates the least.
        _, singular_values, rotation = np.linalg.svd(np.vstack([basis, flat]))
        matrix = units[:, None] * (rotation.T * singular_values @ rotation) / np.sqrt(self._target_difference)
        return _LocalModel(
            matrix=matrix,
            step=length * newton_step,
            level=self._target_difference,
            is_convex=is_convex,
            is_quadratic=is_near_minimum or is_as_predicted,
        )

    def _value_change_along(self, step: np.ndarray) -> float:
        """Return the change of the value along a step, or infinity if that is not finite."""
        rise = self._evaluate(self._x + step)[0] - self._value
        return rise if np.isfinite(rise) else np.inf

    def _find_axis(self, direction: np.ndarray, max_length: float) -> _Axis | None:
        """Find a multiple of `direction` whose second difference is within a factor of 2 of its target, the level.

        Return that step with the changes of the value on both sides. Return None if the second difference is still too
        small at the multiple `max_length`: the direction is flat. Raise `_MeasurementFailed` if the search does not
        end.
        """
        length = 1.0
        too_short = 0.0
        too_long = np.inf
        for _ in range(_MAX_RESIZINGS):
            axis = self._probe_both_sides(length * direction)
            ratio = self._second_difference_in_levels(axis)  # the second difference over the level
            if 0.5 <= ratio <= 2:
                return axis

            if ratio >= 1:
                too_long = length
            elif length >= max_length:
                return None
            else:
                too_short = length

            # Once the multiple is bracketed, bisect its logarithm.
            if too_short > 0 and too_long < np.inf:
                length = (too_short * too_long) ** 0.5
            else:
                # On a quadratic the ratio grows as length². Trust that for a factor of at most 100.
                factor = float(np.clip(max(ratio, 1e-12) ** -0.5, 1e-2, 1e2))
                length = min(length * factor, max_length)
        raise _MeasurementFailed

    def _probe_both_sides(self, step: np.ndarray) -> _Axis:
        """Evaluate the function at the current point plus and minus a step."""
        forward_value, forward_gradient = self._evaluate(self._x + step)
        backward_value, backward_gradient = self._evaluate(self._x - step)
        hessian_product = None
        if forward_gradient is not None and backward_gradient is not None:
            hessian_product = (forward_gradient - backward_gradient) / 2
        return _Axis(step, forward_value - self._value, backward_value - self._value, hessian_product)

    def _second_difference_in_levels(self, axis: _Axis) -> float:
        """Return the magnitude of the second difference along an axis over the level; 0 if it is only rounding."""
        second_difference = axis.forward_rise + axis.backward_rise
        ratio = abs(second_difference) / self._target_difference if np.isfinite(second_difference) else np.inf
        rounding = _ROUNDING_EPSILONS * self._eps * (abs(axis.forward_rise) + abs(axis.backward_rise))
        return 0.0 if ratio * self._target_difference < rounding else ratio

    def _estimate_hessian(self, axes: list[_Axis]) -> np.ndarray:
        """Estimate the Hessian in the basis of the axes' steps, relative to the second differences' target size.

        An axis has a step s, the rises of the value at +s and −s, and, if the function has gradients, the product H s
        from their difference.
        """
        has_gradients = axes[0].hessian_product is not None
        if has_gradients:
            hessian = np.array([axis.step for axis in axes]) @ np.array([axis.hessian_product for axis in axes]).T
            return (hessian + hessian.T) / 2 / self._target_difference

        # Without gradients, each mixed derivative takes the values at the four corners (±u ± v) / 2.
        hessian = np.diag([axis.forward_rise + axis.backward_rise for axis in axes])
        for i, j in itertools.combinations(range(len(axes)), 2):
            u = axes[i].step
            v = axes[j].step
            signs = itertools.product((1, -1), repeat=2)
            hessian[i, j] = hessian[j, i] = sum(a * b * self._value_change_along((a * u + b * v) / 2) for a, b in signs)
        return hessian / self._target_difference

    def _search_line(self, step: np.ndarray) -> tuple[float, float]:
        """Search the multiples 2^k · `step` from the current point for the largest decrease of the value.

        Return the factor 2^k and the decrease, or two zeros if no multiple lowers the value.
        """
        min_gain = 1.1  # A change of the length must improve the decrease by this factor.
        length = 1.0
        decrease = -self._value_change_along(step)

        # First double the length for as long as that helps, and then halve it.
        for factor in (2.0, 0.5):
            is_halving = factor < 1
            for _ in range(_MAX_DOUBLINGS):
                new_decrease = -self._value_change_along(factor * length * step)

                # Until the value has fallen at all, only halving makes sense.
                should_continue = new_decrease > min_gain * decrease if decrease > 0 else is_halving
                if not should_continue:
                    break
                length = factor * length
                decrease = new_decrease
        if decrease > 0:
            return length, decrease
        return 0.0, 0.0

    def _require_convexity(self, axes: list[_Axis]) -> None:
        """Give up, and discard all earlier measurements, unless the function looks convex far along each axis."""
        if not all(self._is_convex_along(axis.step) for axis in axes):
            self.has_found_nonconvexity = True
            raise _MeasurementFailed

    def _is_convex_along(self, step: np.ndarray) -> bool:
        """Tell whether the secant slopes along a line never fall by much, from −4,096 to 4,096 times the step."""
        powers = 2.0 ** np.arange(13)
        lengths = np.array([*-powers[::-1], 0, *powers])
        slopes = np.diff([self._value_change_along(length * step) for length in lengths]) / np.diff(lengths)
        slopes = slopes[np.isfinite(slopes)]
        running_maximum = np.maximum.accumulate(slopes)
        tolerance = np.abs(running_maximum) / 2 + self._target_difference / 100  # small wiggles make no second basin
        return bool(np.all(running_maximum - slopes <= tolerance))
