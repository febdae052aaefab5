"""Test whether a point is as good as those around it, from function values and in any units.

Along each direction of a basis, a step is sought at which the function rises by about the tolerance. The differences at
those steps give a quadratic model, whose minimum is tried and whose axes are the next basis. So a narrow valley is
followed, where a search along the coordinates would end. A simplex search in the last basis follows its bends.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .._deprecated import serve_old_names

__all__ = ["NearbySearch"]

_MAX_BASES = 4  # quadratic models that are built, each along the axes of the one before
_INITIAL_RELATIVE_STEP = 1e-3

# A step grows or shrinks by this factor until the function rises by about the target. 4³⁰ spans 18 decades.
_STEP_FACTOR = 4.0
_MAX_RESIZINGS = 30

_MIN_CURVATURE_RATIO = 0.2  # of the smallest to the largest curvature; above it, no narrow valley hides in a basis
_MIN_CURVATURE = 1e-6  # limits Newton's step along a flat axis, in a Hessian with a unit diagonal
_SIMPLEX_EVALUATIONS_PER_VARIABLE = 200
_SIMPLEX_TOLERANCE = 0.01  # the size of the final simplex, in steps of the basis


class _AxisProbe(NamedTuple):
    """A step, and how much the function rises along it and against it."""

    step: np.ndarray
    forward_rise: float
    backward_rise: float


class NearbySearch:
    """A search around `x`, where `function` has this `value`, for a point that is lower by more than `tolerance`.

    `has_flat_direction` says whether it has met a direction along which the function does not rise.
    """

    def __init__(self, function: Callable[[np.ndarray], float], x: np.ndarray, value: float, tolerance: float):
        self._function = function
        self._x = x
        self._value = value
        self._tolerance = tolerance
        self._min_rise = 0.0  # over all points that were tried
        self._target_rise = tolerance  # what the steps of a basis are sized for
        self.has_flat_direction = False

    def finds_no_lower_point(self, max_rise: float = 0.0) -> bool:
        """Return whether no lower point was found, in a basis that leaves no direction out.

        Rounding errors may hide such a basis. It is then sought again with longer steps, provided that the rise which
        they aim at is at most `max_rise`.
        """
        if self._search_with_adapted_basis():
            return True
        self._target_rise = _STEP_FACTOR**2 * self._tolerance
        may_retry = not self._has_found_lower and self._target_rise <= max_rise
        return may_retry and self._search_with_adapted_basis()

    def _search_with_adapted_basis(self) -> bool:
        """Search around `x` for a lower point, in a basis that is adapted until the function is well conditioned.

        The rows of the basis are steps from `x`. Each round scales the steps, fits a quadratic model by finite
        differences, and takes the model's axes as the next basis. Every evaluation updates `_has_found_lower`.

        Return True if the adaptation succeeds and no lower point is found.
        """
        basis = np.diag(_INITIAL_RELATIVE_STEP * np.where(self._x == 0, 1, np.abs(self._x)))
        with np.errstate(all="ignore"):
            for _ in range(_MAX_BASES):
                attempts = [self._scale_step_to_target_rise(step) for step in basis if not self._has_found_lower]
                if self._has_found_lower:
                    return False

                # A step that could not be sized is None, and its direction is dropped as flat.
                probes = [probe for probe in attempts if probe is not None]
                self.has_flat_direction |= len(probes) < len(attempts)
                if not probes:
                    return True

                hessian = self._difference_hessian(probes)
                if not np.isfinite(hessian).all():
                    return False

                curvatures, axes = self._try_newton_steps(probes, hessian)
                basis = axes * np.sqrt(self._target_rise)

                # With similar curvatures, no narrow valley hides in the basis. A simplex search then decides.
                if curvatures[0] > _MIN_CURVATURE_RATIO * curvatures[-1]:
                    return not self._has_found_lower and self._survives_simplex_search(basis)
        return False

    def _difference_hessian(self, probes: list[_AxisProbe]) -> np.ndarray:
        """Estimate the Hessian in the basis of the probes' steps, by central second differences."""
        hessian = np.diag([probe.forward_rise + probe.backward_rise for probe in probes])
        for i, j in itertools.combinations(range(len(probes)), 2):
            diagonal_step = probes[i].step + probes[j].step
            second_difference = self._measure_rise(diagonal_step) + self._measure_rise(-diagonal_step)
            hessian[i, j] = hessian[j, i] = (second_difference - hessian[i, i] - hessian[j, j]) / 2
        return hessian

    def _try_newton_steps(self, probes: list[_AxisProbe], hessian: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Evaluate the function along Newton's step of the quadratic model. Return the model's curvatures and axes.

        Each probe has a step and the rises along and against it, and `hessian` is in the basis of these steps. The
        curvatures are its ascending eigenvalues after scaling to a unit diagonal. The axes are the eigenvectors, as
        rows in the space of `x`.
        """
        steps = np.array([probe.step for probe in probes])
        first_differences = np.array([probe.forward_rise - probe.backward_rise for probe in probes])

        scales = np.sqrt(np.abs(np.diag(hessian))) + 1e-300  # never zero
        curvatures, eigenvectors = np.linalg.eigh(hessian / np.outer(scales, scales))
        change_of_basis = eigenvectors.T / scales
        axes = change_of_basis @ steps
        gradient = change_of_basis @ first_differences / 2

        # The results are not needed here: `_measure_rise` itself records whether a point is lower.
        for fraction in (1.0, 0.25):
            self._measure_rise(-fraction * gradient / np.maximum(np.abs(curvatures), _MIN_CURVATURE) @ axes)
        return curvatures, axes

    def _survives_simplex_search(self, basis: np.ndarray) -> bool:
        """Return whether Nelder and Mead's method finds no point that is lower than `x` by more than the tolerance.

        Unlike a quadratic model, it follows a curved valley. It works in the coordinates of the rows of `basis`. Its
        result is not needed, since `_measure_rise` records every value and so updates `_has_found_lower`.
        """
        import scipy.optimize

        def objective(coordinates: np.ndarray) -> float:
            # Once the answer is known, a constant ends the search without further evaluations.
            return 0.0 if self._has_found_lower else self._measure_rise(coordinates @ basis)

        dimension = len(basis)
        simplex = np.vstack([np.zeros(dimension), np.eye(dimension) / _STEP_FACTOR])
        options = {
            "initial_simplex": simplex,
            "maxfev": _SIMPLEX_EVALUATIONS_PER_VARIABLE * dimension,
            "xatol": _SIMPLEX_TOLERANCE,
            "fatol": np.inf,  # only the simplex's size and the budget end it
            "adaptive": True,
        }
        scipy.optimize.minimize(objective, simplex[0], method="Nelder-Mead", options=options)
        return not self._has_found_lower

    @property
    def _has_found_lower(self) -> bool:
        return self._min_rise < -self._tolerance

    def _measure_rise(self, step: np.ndarray) -> float:
        """Return how much higher the function is after `step`, or infinity where it is undefined. Track the minimum."""
        rise = float(np.nan_to_num(self._function(self._x + step) - self._value, nan=np.inf, posinf=np.inf))
        self._min_rise = min(self._min_rise, rise)
        return rise

    def _scale_step_to_target_rise(self, step: np.ndarray) -> _AxisProbe | None:
        """Scale a step until the function rises by about `_target_rise` on both sides. Return it with both rises.

        Return None if a lower point turns up, if the function is undefined, or if one side stays flat, as at a bound.
        """
        has_grown = False
        for _ in range(_MAX_RESIZINGS):
            forward_rise = self._measure_rise(step)
            backward_rise = self._measure_rise(-step)
            if self._has_found_lower:
                return None

            is_too_short = min(forward_rise, backward_rise) < self._target_rise / _STEP_FACTOR
            is_too_long = forward_rise + backward_rise > _STEP_FACTOR**4 * self._target_rise
            if is_too_short:
                step = step * _STEP_FACTOR
                has_grown = True
            elif is_too_long and not has_grown:  # never back after growing, which could cycle
                step = step / _STEP_FACTOR
            elif np.isfinite(forward_rise + backward_rise):
                return _AxisProbe(step, forward_rise, backward_rise)
            else:
                return None
        return None


serve_old_names(__name__)
