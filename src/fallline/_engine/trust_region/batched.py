"""The Gauss–Newton steps of `step.py` for many small fits at once, in NumPy. Each fit is on the first axis.

Every fit takes the steps that it would take alone, up to rounding, so that the number of data sets changes no result.
The spectrum comes from JᵀJ instead of J; a fit for which that loses too many digits ends here, and is run alone.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..._deprecated import serve_old_names
from ...parts.trust_region import next_radius
from .step import (
    INTERIOR_RADIUS_GROWTH,
    MAX_ACCELERATION,
    MIN_REDUCTION_RATIO,
    NARROW_VALLEY_RATIO,
    PROJECTED_SEARCH_HALVINGS,
    Box,
)

__all__ = ["NormalEquations", "NormalEquationsFunction", "trust_region_in_batch"]

_EPS = float(np.finfo(float).eps)
_TINY = float(np.finfo(float).tiny)
_MAX_CONDITION = 1e11  # of the scaled JᵀJ; the steps then agree with those from J to five digits
# as in `parts.trust_region.boundary_step`
_MAX_ROOT_STEPS = 40
_RADIUS_TOLERANCE = 0.01


class NormalEquations(NamedTuple):
    """½‖r‖², JᵀJ and Jᵀr of each problem, which are on the first axis."""

    value: np.ndarray
    gram: np.ndarray
    gradient: np.ndarray

    @property
    def is_finite(self) -> np.ndarray:
        """Which problems have finite numbers only."""
        return np.isfinite(self.value + self.gram.sum(axis=(1, 2)) + self.gradient.sum(axis=1))


NormalEquationsFunction = Callable[[np.ndarray, np.ndarray], NormalEquations]
"""`evaluate(indices, x)`: the normal equations of the fits with these indices, at the rows of `x`."""

GeodesicTermFunction = Callable[[np.ndarray, np.ndarray, np.ndarray], np.ndarray]
"""`bend(indices, x, steps)`: Jᵀ times the second derivative of their residuals along the steps."""


class _DiagonalizedModels(NamedTuple):
    """The diagonalized Gauss–Newton model of each fit, with the fields of `step.Model`.

    `is_usable` is false where JᵀJ is too ill-conditioned.
    """

    scale: np.ndarray
    eigenvalues: np.ndarray
    eigenvectors: np.ndarray
    gradient_coordinates: np.ndarray
    eigenvalue_error: np.ndarray
    is_usable: np.ndarray

    def take(self, indices: np.ndarray) -> _DiagonalizedModels:
        return _DiagonalizedModels(*(field[indices] for field in self))

    def to_steps(self, coordinates: np.ndarray) -> np.ndarray:
        """Convert from the eigenvector coordinates to steps in the user's variables."""
        return np.einsum("kij,kj->ki", self.eigenvectors, coordinates) / self.scale

    def to_coordinates(self, scaled: np.ndarray) -> np.ndarray:
        """Convert scaled vectors to the eigenvector coordinates."""
        return np.einsum("kij,k...i->k...j", self.eigenvectors, scaled)

    def predicted_reduction(self, coordinates: np.ndarray) -> np.ndarray:
        """Return the reduction of each model after a step, or after each of several on a second axis."""
        step_axes = tuple(range(1, coordinates.ndim - 1))
        slopes = np.expand_dims(self.gradient_coordinates, step_axes)
        eigenvalues = np.expand_dims(self.eigenvalues, step_axes)
        return -np.sum(coordinates * (slopes + 0.5 * eigenvalues * coordinates), axis=-1)

    def shifted_eigenvalues(self, shift: np.ndarray) -> np.ndarray:
        """Return the eigenvalues plus the shift μ, which is raised to their rounding error."""
        return self.eigenvalues + np.maximum(shift, self.eigenvalue_error)[:, None]


def trust_region_in_batch(
    evaluate: NormalEquationsFunction,
    starts: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
    steps: int,
    tolerance: float,
    geodesic_term: GeodesicTermFunction | None = None,
) -> tuple[np.ndarray, NormalEquations]:
    """Run a Gauss–Newton trust-region fit from each row of `starts`. Return the last points and their normal equations.

    `evaluate(indices, x)` returns ½‖r‖², JᵀJ and Jᵀr of the fits with these indices. All fits share the bounds `lower`
    and `upper`. A fit ends after `steps` iterations, or where its step promises less than `tolerance` times its value.

    `geodesic_term` gives the residuals' curvature for geodesic acceleration. Without it the runs are rough, for a
    search: they have no acceleration, and go on where JᵀJ is ill-conditioned instead of ending.
    """
    box = Box(lower, upper)
    has_bounds = np.isfinite(lower).any() or np.isfinite(upper).any()
    all_x = starts.copy()
    all_normal = NormalEquations(
        *map(np.array, evaluate(np.arange(len(all_x)), all_x))
    )  # copies, which are updated in place
    scales = np.zeros_like(all_x)
    radii = np.zeros(len(all_x))  # 0 until a fit's first step
    running = np.flatnonzero(all_normal.is_finite)  # the indices of the fits that have not ended

    for _ in range(steps):
        # Build the models, and drop the fits that have converged.
        x = all_x[running]
        normal = NormalEquations(*(field[running] for field in all_normal))
        free = box.is_free(x, normal.gradient)
        models = _gauss_newton_models(x, normal, free, scales[running])
        if geodesic_term is None:  # cap the condition number
            floor = models.eigenvalues[:, -1:] / _MAX_CONDITION
            models = models._replace(eigenvalues=np.maximum(models.eigenvalues, floor), is_usable=floor[:, 0] > 0)

        # Newton's step gains ½ Σ slope² / eigenvalue, where the slopes are the gradient in the eigenbasis.
        gains = 0.5 * np.sum(
            models.gradient_coordinates**2 / np.maximum(models.eigenvalues, models.eigenvalue_error[:, None]), axis=1
        )
        continues = models.is_usable & (gains > tolerance * normal.value)
        running = running[continues]
        if not running.size:
            break
        x = x[continues]
        free = free[continues]
        value = normal.value[continues]
        models = models.take(continues)

        # Solve the trust-region subproblems. `coordinates` are the steps in the eigenbasis, and a positive `shift`
        # means that the radius limits a step.
        scales[running] = models.scale
        radius = np.where(radii[running] > 0, radii[running], _first_radii(x, value, models))
        coordinates, shift = _solve_subproblems(models, radius)
        is_measurable = models.predicted_reduction(coordinates) > 10 * _EPS * value
        if geodesic_term is None:
            step = models.to_steps(coordinates)
        else:
            step = _accelerate_steps(geodesic_term, box, running, x, models, coordinates, shift)
        if has_bounds:
            step = _project_steps_into_bounds(box, x, free, models, np.where(free, step, 0), radius, shift)
            coordinates = models.to_coordinates(models.scale * step)

        # Accept or reject the steps.
        trial_x = box.snap_to_bounds(x, x + step, _EPS)
        trial = evaluate(running, trial_x)
        predicted = models.predicted_reduction(coordinates)
        ratio = (value - trial.value) / predicted
        is_accepted = (ratio > MIN_REDUCTION_RATIO) & (predicted > 0) & trial.is_finite
        all_x[running[is_accepted]] = trial_x[is_accepted]
        for field, trial_field in zip(all_normal, trial, strict=True):
            field[running[is_accepted]] = trial_field[is_accepted]

        # Choose the next radii. A rejected step counts with the ratio −1. After a step inside the radius, the next may
        # be only a little longer.
        length = np.linalg.norm(coordinates, axis=1)
        slope = np.sum(coordinates * models.gradient_coordinates, axis=1)
        outcome = radius, length, shift > 0, np.where(is_accepted, ratio, -1), slope, trial.value - value
        max_radius = np.where(is_accepted & (shift == 0), INTERIOR_RADIUS_GROWTH * length, np.inf)
        radii[running] = np.minimum(next_radius(*outcome), max_radius)  # pyright: ignore[reportArgumentType]

        # A fit whose predicted reduction is lost in rounding errors has ended.
        running = running[is_measurable]
    return all_x, all_normal


def _gauss_newton_models(
    x: np.ndarray, normal_equations: NormalEquations, is_free: np.ndarray, earlier_scale: np.ndarray
) -> _DiagonalizedModels:
    """Diagonalize the scaled Gauss–Newton matrix JᵀJ of each fit. All arrays have the fits on their first axis.

    `normal_equations` holds ½‖r‖², JᵀJ (`gram`) and Jᵀr at the points `x`, and `is_free` masks the variables that no
    bound holds. A variable's scale is the largest norm that its column of J has had, so it is at least `earlier_scale`.
    """
    n = x.shape[1]
    column_norms = np.sqrt(np.einsum("kii->ki", normal_equations.gram))
    scale = np.maximum(earlier_scale, column_norms)
    scale = np.where(scale > 0, scale, 1)

    # A variable stays where it is if a bound holds it, or if its effect is lost in rounding errors.
    effects = column_norms * np.maximum(np.abs(x), 1)
    min_effect = 100 * _EPS * np.minimum(np.sqrt(2 * normal_equations.value), effects.max(axis=1))[:, None]
    can_move = (effects > min_effect) & is_free
    factors = can_move / scale
    eigenvalues, vectors = np.linalg.eigh(normal_equations.gram * factors[:, None] * factors[..., None])

    # Each variable that cannot move has an eigenvalue 0. These come first, and do not count for the condition.
    is_null = np.arange(n) < (n - can_move.sum(axis=1))[:, None]
    is_usable = np.all(is_null | (eigenvalues * _MAX_CONDITION > eigenvalues[:, -1:]), axis=1)
    eigenvalues = np.where(is_null, 0, eigenvalues)
    vectors = np.where(can_move[..., None], vectors, 0)

    # The slopes are the gradient in the eigenbasis.
    slopes = np.where(is_null, 0, np.einsum("kij,ki->kj", vectors, normal_equations.gradient * factors))
    eigenvalue_error = np.maximum((n * _EPS) ** 2 * eigenvalues[:, -1], _TINY / _EPS)
    return _DiagonalizedModels(scale, eigenvalues, vectors, slopes, eigenvalue_error, is_usable)


def _first_radii(x: np.ndarray, value: np.ndarray, models: _DiagonalizedModels) -> np.ndarray:
    """Return the initial radii, as `step.first_radius` chooses them for least squares."""
    size = np.linalg.norm(models.scale * x, axis=1)
    gradient_norm = np.linalg.norm(models.gradient_coordinates, axis=1)
    return np.maximum(np.where(size > 0, size, gradient_norm), 1e3 * _EPS * value / gradient_norm)


def _solve_subproblems(models: _DiagonalizedModels, radius: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Minimize each fit's convex quadratic model within its trust-region radius Δ.

    Return the steps s(μ) = −slopes / (eigenvalues + μ) in the eigenbasis, and the shifts μ. Where the unshifted step is
    too long, Newton's method solves 1/‖s(μ)‖ = 1/Δ for μ, in the bracket from `low` to `high`.
    """
    eigenvalues = models.eigenvalues
    slopes = models.gradient_coordinates  # the gradient in the basis of the eigenvectors
    low = np.where(
        eigenvalues[:, 0] > models.eigenvalue_error, 0, models.eigenvalue_error
    )  # eigenvalues up to `eigenvalue_error` are rounding errors
    high = low + np.linalg.norm(slopes, axis=1) / radius
    needs_shift = np.linalg.norm(slopes / (eigenvalues + low[:, None]), axis=1) > radius
    shift = np.where(needs_shift, np.maximum(low, high - eigenvalues[:, -1]), low)

    # Iterate only on the fits whose step still misses the radius.
    unsolved = np.flatnonzero(needs_shift)
    for _ in range(_MAX_ROOT_STEPS):
        shifted = eigenvalues[unsolved] + shift[unsolved, None]
        length = np.linalg.norm(slopes[unsolved] / shifted, axis=1)
        misses_radius = np.abs(length - radius[unsolved]) > _RADIUS_TOLERANCE * radius[unsolved]
        unsolved = unsolved[misses_radius]
        if not unsolved.size:
            break
        shifted = shifted[misses_radius]
        length = length[misses_radius]

        is_too_long = length > radius[unsolved]
        low[unsolved] = np.where(is_too_long, shift[unsolved], low[unsolved])
        high[unsolved] = np.where(is_too_long, high[unsolved], shift[unsolved])

        # Take Newton's step for μ, or bisect where that would leave the bracket.
        derivative = np.sum(slopes[unsolved] ** 2 / shifted**3, axis=1) / length**3
        newton_shift = shift[unsolved] - (1 / length - 1 / radius[unsolved]) / derivative
        is_in_bracket = (newton_shift > low[unsolved]) & (newton_shift < high[unsolved])
        shift[unsolved] = np.where(is_in_bracket, newton_shift, (low[unsolved] + high[unsolved]) / 2)
    return -slopes / (eigenvalues + shift[:, None]), shift


def _accelerate_steps(
    geodesic_term: GeodesicTermFunction,
    box: Box,
    indices: np.ndarray,
    x: np.ndarray,
    models: _DiagonalizedModels,
    coordinates: np.ndarray,
    shift: np.ndarray,
) -> np.ndarray:
    """Return each fit's step in the user's variables, plus half of its geodesic acceleration where that is small.

    `coordinates` are the steps in the eigenbases of the `models`, and `shift` is positive for those on the boundary of
    the trust region. Only these, and steps in a narrow valley, are accelerated (Transtrum and Sethna 2012).
    `geodesic_term(indices, x, steps)` gives Jᵀr'' for the fits with these `indices`, where r'' is the residuals' second
    derivative along the step.
    """
    steps = models.to_steps(coordinates)
    is_narrow_valley = models.eigenvalues[:, 0] < NARROW_VALLEY_RATIO * models.eigenvalues[:, -1]
    curved = np.flatnonzero((shift > 0) | is_narrow_valley)
    if not curved.size:
        return steps

    x = x[curved]
    models = models.take(curved)
    velocity = steps[curved]

    # The acceleration solves the same shifted system as the step: (JᵀJ + μD²) a = −Jᵀr''.
    right_side = geodesic_term(indices[curved], x, np.clip(x + velocity, box.lower, box.upper) - x)
    acceleration = models.to_steps(
        -models.to_coordinates(right_side / models.scale) / models.shifted_eigenvalues(shift[curved])
    )

    acceleration_norm = np.linalg.norm(models.scale * acceleration, axis=1)
    velocity_norm = np.linalg.norm(models.scale * velocity, axis=1)
    is_small = 2 * acceleration_norm / velocity_norm <= MAX_ACCELERATION
    steps[curved] += np.where(is_small[:, None], 0.5 * acceleration, 0)
    return steps


def _project_steps_into_bounds(
    box: Box,
    x: np.ndarray,
    is_free: np.ndarray,
    models: _DiagonalizedModels,
    steps: np.ndarray,
    radius: np.ndarray,
    shift: np.ndarray,
) -> np.ndarray:
    """Replace each fit's step by a projected one if it leaves the bounds or does not lower its model. Return the steps.

    The best point of three projected searches is taken: along the step, along the bounds that it meets, and along the
    negative gradient. `steps` is changed in place. `is_free` masks the variables that can move, and `shift` has the
    multiplier μ of each trust region. All arrays have the fits on their first axis.
    """
    excess = x + steps - np.clip(x + steps, box.lower, box.upper)
    is_descent = models.predicted_reduction(models.to_coordinates(models.scale * steps)) > 0
    indices = np.flatnonzero(excess.any(axis=1) | ~is_descent)
    if not indices.size:
        return steps

    # Go on with only the fits that need a search.
    x = x[indices]
    is_free = is_free[indices]
    models = models.take(indices)
    step = steps[indices]

    # The gradient step has the length of the radius.
    gradient_multiple = radius[indices] / np.maximum(np.linalg.norm(models.gradient_coordinates, axis=1), _TINY)
    downhill = np.where(is_free, -models.to_steps(models.gradient_coordinates) * gradient_multiple[:, None], 0)
    along_bounds = np.where(is_free, step - _bound_corrections(models, shift[indices], excess[indices]), 0)
    along_bounds = np.where(np.isfinite(along_bounds), along_bounds, step)

    # The candidates have the axes (fit, direction and halving, variable).
    directions = np.stack([step, along_bounds, downhill], axis=1)
    candidates = (directions[:, :, None] * 2.0 ** -np.arange(PROJECTED_SEARCH_HALVINGS)[:, None]).reshape(
        len(x), -1, x.shape[1]
    )
    candidates = np.clip(x[:, None] + candidates, box.lower, box.upper) - x[:, None]
    reductions = models.predicted_reduction(models.to_coordinates(models.scale[:, None] * candidates))
    steps[indices] = candidates[np.arange(len(x)), np.argmax(reductions, axis=1)]
    return steps


def _bound_corrections(models: _DiagonalizedModels, shift: np.ndarray, excess: np.ndarray) -> np.ndarray:
    """Return the change of each step that removes its `excess` over the bounds at the least cost in its model."""
    is_blocked = excess != 0
    inverse = np.einsum(
        "kil,kl,kjl->kij", models.eigenvectors, 1 / models.shifted_eigenvalues(shift), models.eigenvectors
    )
    system = np.where(is_blocked[:, None] & is_blocked[..., None], inverse, 0)
    diagonal = np.einsum("kii->ki", system)  # a view, through which the system is regularized
    diagonal += np.where(is_blocked, 10 * _EPS * np.abs(diagonal) + _TINY, 1)
    return (inverse @ np.linalg.solve(system, (excess * models.scale)[..., None]))[..., 0] / models.scale


serve_old_names(__name__)
