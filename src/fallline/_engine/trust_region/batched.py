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
    """Run a Gauss–Newton trust-region fit from each row of `starts`, within shared bounds.

    **Arguments:**
    - `evaluate`: `evaluate(indices, x)` returns ½‖r‖², JᵀJ and Jᵀr for the fits with these indices.
    - `steps`: the largest number of iterations.
    - `tolerance`: a fit ends if Newton's step promises less than this fraction of the value.
    - `geodesic_term`: gives the residuals' curvature for geodesic acceleration. Without it, the fits are rough: they
      have no acceleration, and they go on where JᵀJ is ill-conditioned.

    Return the last points and their normal equations.
    """
    box = Box(lower, upper)
    points = starts.copy()
    first_equations = evaluate(np.arange(len(points)), points)
    fits = _Fits(
        x=points,
        equations=NormalEquations(*(np.array(field) for field in first_equations)),
        scales=np.zeros_like(points),
        radii=np.zeros(len(points)),
    )

    running = np.flatnonzero(fits.equations.is_finite)  # These fits have not ended.
    for _ in range(steps):
        running, models, is_free = _model_unconverged_fits(
            fits, running, box, tolerance, caps_condition=geodesic_term is None
        )
        if not running.size:
            break
        fits.scales[running] = models.scale
        proposal = _propose_steps(fits, running, models, is_free, box, geodesic_term)
        _accept_or_reject_steps(fits, running, models, proposal, box, evaluate)
        running = running[proposal.is_measurable]
    return fits.x, fits.equations


class _Fits(NamedTuple):
    """The state of all fits of a batch. The arrays are updated in place."""

    x: np.ndarray
    equations: NormalEquations
    scales: np.ndarray
    radii: np.ndarray  # 0 until a fit's first step


class _Proposal(NamedTuple):
    """The trial steps of the running fits."""

    step: np.ndarray  # in the user's variables
    coordinates: np.ndarray  # the step in the eigenbasis of the model
    radius: np.ndarray
    shift: np.ndarray  # of the eigenvalues, which is positive if the radius limits the step
    is_measurable: np.ndarray  # whether the predicted reduction exceeds the rounding errors of the value


def _model_unconverged_fits(
    fits: _Fits, indices: np.ndarray, box: Box, tolerance: float, *, caps_condition: bool
) -> tuple[np.ndarray, _DiagonalizedModels, np.ndarray]:
    """Build the Gauss–Newton models of the fits with these `indices`, and select the fits that go on.

    A fit goes on if its model is usable and promises more than `tolerance` times the value. With `caps_condition`, the
    small eigenvalues of an ill-conditioned model are raised, so that the model stays usable.

    Return the indices of the selected fits, their models, and the masks of their variables that no bound holds.
    """
    x = fits.x[indices]
    equations = NormalEquations(*(field[indices] for field in fits.equations))
    is_free = box.is_free(x, equations.gradient)
    models = _gauss_newton_models(x, equations, is_free, fits.scales[indices])
    if caps_condition:
        floor = models.eigenvalues[:, -1:] / _MAX_CONDITION
        models = models._replace(eigenvalues=np.maximum(models.eigenvalues, floor), is_usable=floor[:, 0] > 0)

    curvatures = np.maximum(models.eigenvalues, models.eigenvalue_error[:, None])
    newton_gains = 0.5 * np.sum(models.gradient_coordinates**2 / curvatures, axis=1)
    goes_on = models.is_usable & (newton_gains > tolerance * equations.value)
    return indices[goes_on], models.take(goes_on), is_free[goes_on]


def _propose_steps(
    fits: _Fits,
    indices: np.ndarray,
    models: _DiagonalizedModels,
    is_free: np.ndarray,
    box: Box,
    geodesic_term: GeodesicTermFunction | None,
) -> _Proposal:
    """Minimize the `models` of the fits with these `indices`, within their trust regions and within the bounds.

    `is_free` masks the variables that no bound holds. With a `geodesic_term`, the steps get geodesic acceleration.
    """
    x = fits.x[indices]
    value = fits.equations.value[indices]
    has_radius = fits.radii[indices] > 0
    radius = np.where(has_radius, fits.radii[indices], _first_radii(x, value, models))
    coordinates, shift = _solve_subproblems(models, radius)
    is_measurable = models.predicted_reduction(coordinates) > 10 * _EPS * value

    if geodesic_term is None:
        step = models.to_steps(coordinates)
    else:
        step = _accelerate_steps(geodesic_term, box, indices, x, models, coordinates, shift)

    has_bounds = np.isfinite(box.lower).any() or np.isfinite(box.upper).any()
    if has_bounds:
        step = _project_steps_into_bounds(box, x, is_free, models, np.where(is_free, step, 0), radius, shift)
        coordinates = models.to_coordinates(models.scale * step)
    return _Proposal(step, coordinates, radius, shift, is_measurable)


def _accept_or_reject_steps(
    fits: _Fits,
    indices: np.ndarray,
    models: _DiagonalizedModels,
    proposal: _Proposal,
    box: Box,
    evaluate: NormalEquationsFunction,
) -> None:
    """Evaluate the proposed steps of the fits with these `indices`, and update their points and radii in place."""
    x = fits.x[indices]
    value = fits.equations.value[indices]
    trial_x = box.snap_to_bounds(x, x + proposal.step, _EPS)
    trial = evaluate(indices, trial_x)
    predicted = models.predicted_reduction(proposal.coordinates)
    ratio = (value - trial.value) / predicted
    is_accepted = (ratio > MIN_REDUCTION_RATIO) & (predicted > 0) & trial.is_finite

    accepted_fits = indices[is_accepted]
    fits.x[accepted_fits] = trial_x[is_accepted]
    for field, trial_field in zip(fits.equations, trial, strict=True):
        field[accepted_fits] = trial_field[is_accepted]

    # For the next radius, a rejected step counts with the ratio −1.
    length = np.linalg.norm(proposal.coordinates, axis=1)
    slope = np.sum(proposal.coordinates * models.gradient_coordinates, axis=1)
    on_boundary = proposal.shift > 0
    outcome = proposal.radius, length, on_boundary, np.where(is_accepted, ratio, -1), slope, trial.value - value

    # After a step inside the radius, the next step may be only a little longer.
    max_radius = np.where(is_accepted & (proposal.shift == 0), INTERIOR_RADIUS_GROWTH * length, np.inf)
    fits.radii[indices] = np.minimum(next_radius(*outcome), max_radius)  # pyright: ignore[reportArgumentType]


def _gauss_newton_models(
    x: np.ndarray, normal_equations: NormalEquations, is_free: np.ndarray, earlier_scale: np.ndarray
) -> _DiagonalizedModels:
    """Scale and diagonalize the Gauss–Newton matrix JᵀJ of each fit.

    `normal_equations` holds ½‖r‖², JᵀJ and Jᵀr at the points `x`. `is_free` masks the variables that no bound holds.
    The scale of a variable is the norm of its column of J, but at least its `earlier_scale`.
    """
    n = x.shape[1]
    column_norms = np.sqrt(np.einsum("kii->ki", normal_equations.gram))
    largest_norms = np.maximum(earlier_scale, column_norms)
    scale = np.where(largest_norms > 0, largest_norms, 1)

    # A variable's effect is the change of the residuals when the variable moves by its size. A variable cannot move if
    # its effect is lost in rounding errors.
    effects = column_norms * np.maximum(np.abs(x), 1)
    residual_norms = np.sqrt(2 * normal_equations.value)
    min_effect = 100 * _EPS * np.minimum(residual_norms, effects.max(axis=1))[:, None]
    can_move = (effects > min_effect) & is_free
    inverse_scale = can_move / scale
    raw_eigenvalues, raw_vectors = np.linalg.eigh(
        normal_equations.gram * inverse_scale[:, None] * inverse_scale[..., None]
    )

    # Each variable that cannot move adds a zero eigenvalue. These eigenvalues come first, and are ignored.
    num_immobile = n - can_move.sum(axis=1)
    is_ignored = np.arange(n) < num_immobile[:, None]
    is_well_conditioned = np.all(is_ignored | (raw_eigenvalues * _MAX_CONDITION > raw_eigenvalues[:, -1:]), axis=1)
    eigenvalues = np.where(is_ignored, 0, raw_eigenvalues)
    eigenvectors = np.where(can_move[..., None], raw_vectors, 0)
    gradient_coordinates = np.einsum("kij,ki->kj", eigenvectors, normal_equations.gradient * inverse_scale)

    return _DiagonalizedModels(
        scale=scale,
        eigenvalues=eigenvalues,
        eigenvectors=eigenvectors,
        gradient_coordinates=np.where(is_ignored, 0, gradient_coordinates),
        eigenvalue_error=np.maximum((n * _EPS) ** 2 * eigenvalues[:, -1], _TINY / _EPS),
        is_usable=is_well_conditioned,
    )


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

    # A singular model needs at least a shift of the size of its rounding errors.
    is_definite = eigenvalues[:, 0] > models.eigenvalue_error
    low = np.where(is_definite, 0, models.eigenvalue_error)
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
    """Return each fit's step in the user's variables, with geodesic acceleration (Transtrum and Sethna 2012).

    Only steps on the boundary of the trust region or in a narrow valley are accelerated. Half of the acceleration is
    added to such a step, unless the acceleration is too large.

    **Arguments:**
    - `geodesic_term`: `geodesic_term(indices, x, steps)` returns Jᵀr'' for the fits with these indices, where r'' is
      the second derivative of the residuals along the step.
    - `coordinates`: the steps in the eigenbases of the `models`.
    - `shift`: the multiplier μ of each trust region, which is positive for a step on the boundary.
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
    """Replace each fit's step by a projected step if it leaves the bounds or does not lower the fit's model.

    Three directions are searched: the step, a direction along the bounds that the step meets, and the negative
    gradient. `is_free` masks the variables that can move, and `shift` is the multiplier of each trust region.

    Return `steps`, which is changed in place.
    """
    excess = x + steps - np.clip(x + steps, box.lower, box.upper)
    is_descent = models.predicted_reduction(models.to_coordinates(models.scale * steps)) > 0
    indices = np.flatnonzero(excess.any(axis=1) | ~is_descent)
    if not indices.size:
        return steps

    # Go on with only the fits that need a search.
    is_free = is_free[indices]
    models = models.take(indices)
    old_steps = steps[indices]

    # The gradient step has the length of the radius.
    gradient_multiple = radius[indices] / np.maximum(np.linalg.norm(models.gradient_coordinates, axis=1), _TINY)
    downhill = np.where(is_free, -models.to_steps(models.gradient_coordinates) * gradient_multiple[:, None], 0)
    corrected_steps = np.where(is_free, old_steps - _bound_corrections(models, shift[indices], excess[indices]), 0)
    along_bounds = np.where(np.isfinite(corrected_steps), corrected_steps, old_steps)

    directions = np.stack([old_steps, along_bounds, downhill], axis=1)
    steps[indices] = _search_projected_steps(box, x[indices], models, directions)
    return steps


def _search_projected_steps(box: Box, x: np.ndarray, models: _DiagonalizedModels, directions: np.ndarray) -> np.ndarray:
    """Halve each direction repeatedly, clip these steps to the bounds, and return each fit's best step by its model.

    `directions` has the axes (fit, direction, variable).
    """
    num_fits, n = x.shape
    fractions = 2.0 ** -np.arange(PROJECTED_SEARCH_HALVINGS)[:, None]
    candidates = (directions[:, :, None] * fractions).reshape(num_fits, -1, n)
    clipped_steps = np.clip(x[:, None] + candidates, box.lower, box.upper) - x[:, None]
    reductions = models.predicted_reduction(models.to_coordinates(models.scale[:, None] * clipped_steps))
    return clipped_steps[np.arange(num_fits), np.argmax(reductions, axis=1)]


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
