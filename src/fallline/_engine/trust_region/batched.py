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

_VALUE_ROUNDINGS = 10  # the rounding error of a value, in machine epsilons
_RESIDUAL_ROUNDINGS = 100  # a change of the residuals by this many machine epsilons may be a rounding error
_MIN_EIGENVALUE_ERROR = _TINY / _EPS  # keeps divisions by the eigenvalues' error from overflowing
_REJECTED_RATIO = -1  # the ratio of actual to predicted reduction with which a rejected step counts for the radius
_UNSET_RADIUS = 0.0  # of a fit that has not taken a step yet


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

    def coordinates_of(self, steps: np.ndarray) -> np.ndarray:
        """Convert steps in the user's variables to the eigenvector coordinates. This is the inverse of `to_steps`."""
        return self.to_coordinates(self.scale * steps)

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

    There are two modes. With a `geodesic_term`, the fits are accurate: they use geodesic acceleration, and a fit stops
    if JᵀJ is too ill-conditioned. Without it, the fits are only rough, so an ill-conditioned JᵀJ is regularized.

    **Arguments:**
    - `evaluate`: `evaluate(indices, x)` returns ½‖r‖², JᵀJ and Jᵀr for the fits with these indices.
    - `steps`: the largest number of iterations.
    - `tolerance`: a fit ends if Newton's step promises less than this fraction of the value.
    - `geodesic_term`: gives the curvature of the residuals along a step.

    Return the last points and their normal equations.
    """
    is_rough_mode = geodesic_term is None
    box = Box(lower, upper)
    points = starts.copy()
    first_equations = evaluate(np.arange(len(points)), points)
    fits = _Fits(
        x=points,
        equations=NormalEquations(*(np.array(field) for field in first_equations)),
        scales=np.zeros_like(points),
        radii=np.full(len(points), _UNSET_RADIUS),
    )

    running = np.flatnonzero(fits.equations.is_finite)  # the indices of the fits that have not ended
    for _ in range(steps):
        running, models, is_free = _select_unconverged_fits(fits, running, box, tolerance, regularize=is_rough_mode)
        if not running.size:
            break
        fits.scales[running] = models.scale
        proposal = _propose_steps(fits, running, models, is_free, box, geodesic_term)
        _accept_or_reject_steps(fits, running, models, proposal, box, evaluate)

        # A fit also ends once the reduction that its model predicts is lost in rounding errors.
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


def _select_unconverged_fits(
    fits: _Fits, indices: np.ndarray, box: Box, tolerance: float, *, regularize: bool
) -> tuple[np.ndarray, _DiagonalizedModels, np.ndarray]:
    """Build the Gauss–Newton models of the fits with these `indices`, and select the fits that must continue.

    A fit continues if its model is well conditioned (`is_usable`), and if the Gauss–Newton step predicts a reduction of
    more than `tolerance` · value. With `regularize`, small eigenvalues are raised until every nonzero model is well
    conditioned.

    Return the indices of the selected fits, their models, and the masks of their variables without an active bound.
    """
    x = fits.x[indices]
    equations = NormalEquations(*(field[indices] for field in fits.equations))
    is_free = box.is_free(x, equations.gradient)
    models = _gauss_newton_models(x, equations, is_free, fits.scales[indices])
    if regularize:
        largest_eigenvalues = models.eigenvalues[:, -1]
        eigenvalue_floors = largest_eigenvalues / _MAX_CONDITION
        raised_eigenvalues = np.maximum(models.eigenvalues, eigenvalue_floors[:, None])
        is_matrix_nonzero = eigenvalue_floors > 0  # A zero matrix cannot be regularized in this way.
        models = models._replace(eigenvalues=raised_eigenvalues, is_usable=is_matrix_nonzero)

    # The predicted reduction is ½ Σ gᵢ² / λᵢ, with the gradient g in the eigenbasis. Each eigenvalue λᵢ counts as at
    # least its rounding error.
    curvatures = np.maximum(models.eigenvalues, models.eigenvalue_error[:, None])
    newton_reductions = 0.5 * np.sum(models.gradient_coordinates**2 / curvatures, axis=1)
    must_continue = models.is_usable & (newton_reductions > tolerance * equations.value)
    return indices[must_continue], models.take(must_continue), is_free[must_continue]


def _propose_steps(
    fits: _Fits,
    indices: np.ndarray,
    models: _DiagonalizedModels,
    is_free: np.ndarray,
    box: Box,
    geodesic_term: GeodesicTermFunction | None,
) -> _Proposal:
    """Minimize the `models` of the fits with these `indices`, within their trust regions and within the bounds.

    `is_free` masks the variables without an active bound. With a `geodesic_term`, the steps get geodesic acceleration.
    """
    x = fits.x[indices]
    value = fits.equations.value[indices]

    has_radius = fits.radii[indices] > _UNSET_RADIUS
    radius = np.where(has_radius, fits.radii[indices], _first_radii(x, value, models))

    # Each step is found in the eigenbasis of its model. The shift is the μ in (JᵀJ + μD²) step = −Jᵀr, where the
    # diagonal matrix D scales the variables.
    eigen_coordinates, shift = _solve_subproblems(models, radius)

    # Values can confirm a predicted reduction only if it exceeds their rounding error.
    value_error = _VALUE_ROUNDINGS * _EPS * value
    is_measurable = models.predicted_reduction(eigen_coordinates) > value_error

    if geodesic_term is None:
        step = models.to_steps(eigen_coordinates)
    else:
        step = _accelerate_steps(
            geodesic_term, box, indices, x, models=models, eigen_steps=eigen_coordinates, shift=shift
        )

    has_bounds = np.isfinite(box.lower).any() or np.isfinite(box.upper).any()
    if has_bounds:
        free_step = np.where(is_free, step, 0)
        step = _project_steps_into_bounds(box, x, is_free, models, steps=free_step, radius=radius, shift=shift)
        # The projection has changed the steps, so convert them back to the eigenbasis.
        eigen_coordinates = models.coordinates_of(step)
    return _Proposal(step=step, coordinates=eigen_coordinates, radius=radius, shift=shift, is_measurable=is_measurable)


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
    step_in_eigenbasis = proposal.coordinates
    predicted_reduction = models.predicted_reduction(step_in_eigenbasis)
    ratio = (value - trial.value) / predicted_reduction
    is_accepted = (ratio > MIN_REDUCTION_RATIO) & (predicted_reduction > 0) & trial.is_finite

    accepted_fits = indices[is_accepted]
    fits.x[accepted_fits] = trial_x[is_accepted]
    fits.equations.value[accepted_fits] = trial.value[is_accepted]
    fits.equations.gram[accepted_fits] = trial.gram[is_accepted]
    fits.equations.gradient[accepted_fits] = trial.gradient[is_accepted]

    counted_ratio = np.where(is_accepted, ratio, _REJECTED_RATIO)
    fits.radii[indices] = _next_radii(models, proposal, is_accepted, counted_ratio, value_change=trial.value - value)


def _next_radii(
    models: _DiagonalizedModels,
    proposal: _Proposal,
    is_accepted: np.ndarray,
    ratio: np.ndarray,
    value_change: np.ndarray,
) -> np.ndarray:
    """Return each fit's trust-region radius after its proposed step.

    `ratio` is the actual reduction over the predicted reduction, and `value_change` is the new value minus the old.
    """
    step_in_eigenbasis, gradient_in_eigenbasis = proposal.coordinates, models.gradient_coordinates
    step_length = np.linalg.norm(step_in_eigenbasis, axis=1)
    slope = np.sum(step_in_eigenbasis * gradient_in_eigenbasis, axis=1)

    # The trust region's Lagrange multiplier is positive exactly if the radius has limited the step.
    multiplier = proposal.shift
    on_boundary = multiplier > 0

    usual_radius = next_radius(proposal.radius, step_length, on_boundary, ratio, slope, value_change)  # pyright: ignore[reportArgumentType]

    # After an accepted step that the radius has not limited, cap the radius at a small multiple of the step's length.
    max_radius = np.where(is_accepted & (multiplier == 0), INTERIOR_RADIUS_GROWTH * step_length, np.inf)
    return np.minimum(usual_radius, max_radius)


def _gauss_newton_models(
    x: np.ndarray, normal_equations: NormalEquations, is_free: np.ndarray, earlier_scale: np.ndarray
) -> _DiagonalizedModels:
    """Scale and diagonalize the Gauss–Newton matrix JᵀJ of each fit.

    `normal_equations` holds ½‖r‖², JᵀJ and Jᵀr at the points `x`. `is_free` masks the variables without an active
    bound. The scale of a variable is the norm of its column of J, but at least its `earlier_scale`.
    """
    _, n = x.shape
    column_norms = np.sqrt(np.einsum("kii->ki", normal_equations.gram))
    largest_norms = np.maximum(earlier_scale, column_norms)
    scale = np.where(largest_norms > 0, largest_norms, 1)

    # A variable that cannot move gets a row and a column of zeros.
    can_move = is_free & _affects_residuals(x, column_norms, residual_norms=np.sqrt(2 * normal_equations.value))
    inverse_scale = np.where(can_move, 1 / scale, 0)
    scaled_gram = normal_equations.gram * inverse_scale[:, None] * inverse_scale[..., None]
    raw_eigenvalues, raw_vectors = np.linalg.eigh(scaled_gram)

    # Each variable that cannot move adds a zero eigenvalue. These eigenvalues come first, and are ignored.
    num_immobile = n - can_move.sum(axis=1)
    is_ignored = np.arange(n) < num_immobile[:, None]
    is_well_conditioned = np.all(is_ignored | (raw_eigenvalues * _MAX_CONDITION > raw_eigenvalues[:, -1:]), axis=1)
    eigenvalues = np.where(is_ignored, 0, raw_eigenvalues)
    eigenvectors = np.where(can_move[..., None], raw_vectors, 0)
    gradient_coordinates = np.einsum("kij,ki->kj", eigenvectors, normal_equations.gradient * inverse_scale)

    # The eigenvalues are the squared singular values of J, whose error is n · ε times the largest singular value.
    eigenvalue_error = (n * _EPS) ** 2 * eigenvalues[:, -1]
    return _DiagonalizedModels(
        scale=scale,
        eigenvalues=eigenvalues,
        eigenvectors=eigenvectors,
        gradient_coordinates=np.where(is_ignored, 0, gradient_coordinates),
        eigenvalue_error=np.maximum(eigenvalue_error, _MIN_EIGENVALUE_ERROR),
        is_usable=is_well_conditioned,
    )


def _affects_residuals(x: np.ndarray, column_norms: np.ndarray, residual_norms: np.ndarray) -> np.ndarray:
    """Return for each fit the mask of the variables whose effect on the residuals exceeds the rounding errors.

    The effect of xᵢ is the change of the residuals when xᵢ changes by max(|xᵢ|, 1). `column_norms` are those of J.
    """
    effects = column_norms * np.maximum(np.abs(x), 1)

    # An effect is negligible only if it is tiny beside both the residuals and the largest effect of any variable.
    reference = np.minimum(residual_norms, effects.max(axis=1))
    return effects > _RESIDUAL_ROUNDINGS * _EPS * reference[:, None]


def _first_radii(x: np.ndarray, value: np.ndarray, models: _DiagonalizedModels) -> np.ndarray:
    """Return the initial radii, as `step.current_or_initial_radius` chooses them for least squares."""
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
    eigen_steps: np.ndarray,
    shift: np.ndarray,
) -> np.ndarray:
    """Return each fit's step in the user's variables, with geodesic acceleration (Transtrum and Sethna 2012).

    Only steps on the boundary of the trust region or in a narrow valley are accelerated.

    **Arguments:**
    - `geodesic_term`: `geodesic_term(indices, x, steps)` returns Jᵀr'', where r'' is the second derivative of the
      residuals along the step.
    - `indices`: the positions of these fits in the whole batch.
    - `eigen_steps`: the steps in the eigenbases of the `models`.
    - `shift`: the multiplier μ of each trust region, which is positive for a step on the boundary.
    """
    steps = models.to_steps(eigen_steps)
    is_narrow_valley = models.eigenvalues[:, 0] < NARROW_VALLEY_RATIO * models.eigenvalues[:, -1]
    selected = np.flatnonzero((shift > 0) | is_narrow_valley)
    if not selected.size:
        return steps

    # The residuals are differentiated along the part of each step that stays within the bounds.
    clipped_steps = np.clip(x[selected] + steps[selected], box.lower, box.upper) - x[selected]
    curvature_terms = geodesic_term(indices[selected], x[selected], clipped_steps)
    steps[selected] += _geodesic_corrections(models.take(selected), steps[selected], curvature_terms, shift[selected])
    return steps


def _geodesic_corrections(
    models: _DiagonalizedModels, steps: np.ndarray, curvature_terms: np.ndarray, shift: np.ndarray
) -> np.ndarray:
    """Return the second-order correction a/2 of each fit's step, or 0 where the acceleration a is too large.

    With the `curvature_terms` Jᵀr'', the `shift` μ and the models' scale D, the acceleration solves

        (JᵀJ + μD²) a = −Jᵀr''.
    """
    right_side_in_eigenbasis = -models.to_coordinates(curvature_terms / models.scale)
    acceleration = models.to_steps(right_side_in_eigenbasis / models.shifted_eigenvalues(shift))

    # Transtrum and Sethna's test is 2‖a‖ / ‖step‖ ≤ α, in the scaled norm.
    acceleration_norm = np.linalg.norm(models.scale * acceleration, axis=1)
    step_norm = np.linalg.norm(models.scale * steps, axis=1)
    is_small = 2 * acceleration_norm / step_norm <= MAX_ACCELERATION
    return np.where(is_small[:, None], 0.5 * acceleration, 0)


def _project_steps_into_bounds(
    box: Box,
    x: np.ndarray,
    is_free: np.ndarray,
    models: _DiagonalizedModels,
    steps: np.ndarray,
    radius: np.ndarray,
    shift: np.ndarray,
) -> np.ndarray:
    """Replace each fit's step by the result of a projected search, if it leaves the bounds or does not lower the model.

    `is_free` masks the variables that can move, and `shift` is the multiplier of each trust region.

    Return `steps`, which is changed in place.
    """
    overshoot = x + steps - np.clip(x + steps, box.lower, box.upper)
    is_descent = models.predicted_reduction(models.coordinates_of(steps)) > 0
    selected = np.flatnonzero(overshoot.any(axis=1) | ~is_descent)
    if not selected.size:
        return steps

    selected_models = models.take(selected)
    downhill = _steepest_descent_steps(selected_models, is_free[selected], radius[selected])
    corrected = _steps_without_overshoot(
        selected_models, steps[selected], overshoot[selected], is_free[selected], shift[selected]
    )
    directions = np.stack([steps[selected], corrected, downhill], axis=1)
    steps[selected] = _search_projected_steps(box, x[selected], selected_models, directions)
    return steps


def _steepest_descent_steps(models: _DiagonalizedModels, is_free: np.ndarray, radius: np.ndarray) -> np.ndarray:
    """Return each fit's step along the negative scaled gradient, to the boundary of its trust region."""
    gradient_norm = np.maximum(np.linalg.norm(models.gradient_coordinates, axis=1), _TINY)
    step_size = radius / gradient_norm
    direction = -models.to_steps(models.gradient_coordinates)
    return np.where(is_free, direction * step_size[:, None], 0)


def _steps_without_overshoot(
    models: _DiagonalizedModels, steps: np.ndarray, overshoot: np.ndarray, is_free: np.ndarray, shift: np.ndarray
) -> np.ndarray:
    """Remove each step's `overshoot` over the bounds, and adapt the other free variables so as to minimize the model.

    `shift` is the multiplier of each trust region. Where the correction overflows, the entry of the step is kept.
    """
    corrected_steps = np.where(is_free, steps - _bound_corrections(models, shift, overshoot), 0)
    return np.where(np.isfinite(corrected_steps), corrected_steps, steps)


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
