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

_NEWTON_STEP_FRACTIONS = (1.0, 0.25)  # the points that are tried along Newton's step
_MIN_SCALE = 1e-300  # keeps the scale of a direction without curvature positive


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
        """Return True if a search around `x` completes without finding a lower point.

        The search adapts its basis until the function is well conditioned. Each round fits a quadratic model by finite
        differences, tries the model's minimum, and takes the model's eigenvectors as the next basis. Any evaluation
        that finds a lower value sets `_has_found_lower`.
        """
        basis = np.diag(_INITIAL_RELATIVE_STEP * np.where(self._x == 0, 1, np.abs(self._x)))  # with vectors as rows
        with np.errstate(all="ignore"):
            for _ in range(_MAX_BASES):
                # A probe is a step along one basis vector, with the function's rises on both sides of x.
                probes = self._probe_basis(basis)
                if self._has_found_lower:
                    return False
                if not probes:  # The function is flat in all directions.
                    return True

                hessian = self._difference_hessian(probes)
                if not np.isfinite(hessian).all():
                    return False
                curvatures, eigenvectors, gradient = self._diagonalize_model(probes, hessian)
                self._try_newton_step(curvatures, eigenvectors, gradient)

                # The finite differences aim at a rise of `_target_rise`. The curvature along each eigenvector is of
                # order 1, so a step of √rise has about that rise.
                basis = eigenvectors * np.sqrt(self._target_rise)

                # If the smallest and the largest curvature are similar, the basis is good enough, and a simplex search
                # decides.
                if curvatures[0] > _MIN_CURVATURE_RATIO * curvatures[-1]:
                    return not self._has_found_lower and self._survives_simplex_search(basis)
        return False

    def _probe_basis(self, basis: np.ndarray) -> list[_AxisProbe]:
        """Scale each row of `basis` to a step for finite differences, and measure the function on both sides of `x`.

        A direction in which the function does not rise is left out, and sets `has_flat_direction`. If a lower point
        turns up, the work stops and the list is empty.
        """
        probes = []
        for step in basis:
            if self._has_found_lower:
                break
            probe = self._scale_step_to_target_rise(step)
            if probe is not None:
                probes.append(probe)
        if self._has_found_lower:
            return []
        self.has_flat_direction |= len(probes) < len(basis)
        return probes

    def _difference_hessian(self, probes: list[_AxisProbe]) -> np.ndarray:
        """Estimate the Hessian in the basis of the probes' steps, by central second differences."""
        hessian = np.diag([probe.forward_rise + probe.backward_rise for probe in probes])
        for i, j in itertools.combinations(range(len(probes)), 2):
            diagonal_step = probes[i].step + probes[j].step
            second_difference = self._measure_rise(diagonal_step) + self._measure_rise(-diagonal_step)
            hessian[i, j] = hessian[j, i] = (second_difference - hessian[i, i] - hessian[j, j]) / 2
        return hessian

    def _diagonalize_model(
        self, probes: list[_AxisProbe], hessian: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Diagonalize the quadratic model at `x`, after scaling its Hessian to a unit diagonal.

        Each probe holds a step s, and the rises f(x + s) − f(x) and f(x − s) − f(x). `hessian` is in the basis of these
        steps.

        Return the ascending eigenvalues, the eigenvectors as rows in the space of `x`, and the gradient in their basis.
        """
        steps = np.array([probe.step for probe in probes])
        central_differences = np.array([probe.forward_rise - probe.backward_rise for probe in probes])

        scales = np.sqrt(np.abs(np.diag(hessian))) + _MIN_SCALE
        eigenvalues, scaled_eigenvectors = np.linalg.eigh(hessian / np.outer(scales, scales))
        change_of_basis = scaled_eigenvectors.T / scales
        eigenvectors = change_of_basis @ steps
        gradient = (change_of_basis @ central_differences) / 2
        return eigenvalues, eigenvectors, gradient

    def _try_newton_step(self, curvatures: np.ndarray, eigenvectors: np.ndarray, gradient: np.ndarray) -> None:
        """Evaluate the function along Newton's step of a diagonalized model, which updates `_has_found_lower`.

        `gradient` is in the basis of the `eigenvectors`, which are rows in the space of `x`.
        """
        positive_curvatures = np.maximum(np.abs(curvatures), _MIN_CURVATURE)
        for fraction in _NEWTON_STEP_FRACTIONS:
            coordinates = -fraction * gradient / positive_curvatures
            self._measure_rise(coordinates @ eigenvectors)

    def _survives_simplex_search(self, basis: np.ndarray) -> bool:
        """Return whether Nelder and Mead's method finds no point that is lower than `x` by more than the tolerance.

        Unlike a quadratic model, it follows a curved valley. It works in the coordinates of the rows of `basis`. Its
        result is not needed, since `_measure_rise` records every value and so updates `_has_found_lower`.
        """
        from ..parts._private_scipy import scipy_minimize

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
        scipy_minimize(objective, simplex[0], method="Nelder-Mead", options=options)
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
