"""The Gauss–Newton steps of `spectral.py` for many small fits at once, in NumPy. Each fit is on the first axis.

Every fit takes the steps that it would take alone, up to rounding, so that the number of data sets changes no result.
The spectrum comes from JᵀJ instead of J; a fit for which that loses too many digits ends here, and is run alone.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .spectral import (
    Model,
    affects_residuals,
    geodesic_correction,
    min_eigenvalue_error,
    needs_acceleration,
    needs_projection,
    propose_step,
    search_projected_steps,
)
from .step import MIN_REDUCTION_RATIO, VALUE_ROUNDINGS, Box, TrialStep, choose_next_radius, initial_radius, norms_of

__all__ = ["NormalEquations", "NormalEquationsFunction", "trust_region_in_batch"]

_EPS = float(np.finfo(float).eps)
_MAX_CONDITION = 1e11  # of the scaled JᵀJ; the steps then agree with those from J to five digits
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
"""`geodesic_term(indices, x, steps)`: Jᵀ times the second derivative of their residuals along the steps."""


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

        # A fit also ends once the reduction that its model predicts is lost in rounding errors.
        is_measurable = proposal.predicted_without_bounds > VALUE_ROUNDINGS * _EPS * fits.equations.value[running]
        _accept_or_reject_steps(fits, running, proposal, box, evaluate)
        running = running[is_measurable]
    return fits.x, fits.equations


class _Fits(NamedTuple):
    """The state of all fits of a batch. The arrays are updated in place."""

    x: np.ndarray
    equations: NormalEquations
    scales: np.ndarray
    radii: np.ndarray  # 0 until a fit's first step


def _select_unconverged_fits(
    fits: _Fits, indices: np.ndarray, box: Box, tolerance: float, *, regularize: bool
) -> tuple[np.ndarray, Model, np.ndarray]:
    """Build the Gauss–Newton models of the fits with these `indices`, and select the fits that must continue.

    A fit continues if its model is well conditioned, and if the Gauss–Newton step predicts a reduction of
    more than `tolerance` · value. With `regularize`, small eigenvalues are raised until every nonzero model is well
    conditioned.

    Return the indices of the selected fits, their models, and the masks of their variables without an active bound.
    """
    x = fits.x[indices]
    equations = NormalEquations(*(field[indices] for field in fits.equations))
    is_free = box.is_free(x, equations.gradient)
    models, is_usable = _gauss_newton_models(x, equations, is_free, fits.scales[indices])
    if regularize:
        eigenvalue_floors = models.eigenvalues[:, -1] / _MAX_CONDITION
        models = models._replace(eigenvalues=np.maximum(models.eigenvalues, eigenvalue_floors[:, None]))
        is_usable = eigenvalue_floors > 0  # A zero matrix cannot be regularized in this way.

    must_continue = is_usable & (models.gain(models.gradient_coordinates) > tolerance * equations.value)
    return indices[must_continue], _take(models, must_continue), is_free[must_continue]


def _take(models: Model, mask: np.ndarray) -> Model:
    return Model(*(field[mask] for field in models))


def _propose_steps(
    fits: _Fits,
    indices: np.ndarray,
    models: Model,
    is_free: np.ndarray,
    box: Box,
    geodesic_term: GeodesicTermFunction | None,
) -> TrialStep:
    """Minimize the `models` of the fits with these `indices`. Only the steps that need a correction pay for it."""
    x = fits.x[indices]
    gradient_norms = norms_of(models.gradient_coordinates)
    first_radii = initial_radius(models.scale * x, fits.equations.value[indices], gradient_norms, _EPS)
    radii = np.where(fits.radii[indices] > _UNSET_RADIUS, fits.radii[indices], first_radii)

    def accelerate(steps: np.ndarray, shifts: np.ndarray) -> np.ndarray:
        mask = needs_acceleration(models, shifts)
        if geodesic_term is not None and mask.any():
            term = functools.partial(geodesic_term, indices[mask])
            steps[mask] += geodesic_correction(term, box, x[mask], steps[mask], _take(models, mask), shifts[mask])
        return steps

    def project(steps: np.ndarray, shifts: np.ndarray) -> np.ndarray:
        steps = np.where(is_free, steps, 0)
        mask = needs_projection(box, x, models, steps)
        if mask.any():
            steps[mask] = search_projected_steps(
                box, x[mask], is_free[mask], _take(models, mask), steps[mask], radii[mask], shifts[mask]
            )
        return steps

    has_bounds = np.isfinite(box.lower).any() or np.isfinite(box.upper).any()
    return propose_step(models, radii, accelerate, project if has_bounds else None)


def _accept_or_reject_steps(
    fits: _Fits, indices: np.ndarray, proposal: TrialStep, box: Box, evaluate: NormalEquationsFunction
) -> None:
    """Evaluate the proposed steps of the fits with these `indices`, and update their points and radii in place."""
    x = fits.x[indices]
    trial_x = box.snap_to_bounds(x, x + proposal.step, _EPS)
    trial = evaluate(indices, trial_x)
    value_change = trial.value - fits.equations.value[indices]
    ratio = -value_change / proposal.predicted_reduction
    is_accepted = (ratio > MIN_REDUCTION_RATIO) & (proposal.predicted_reduction > 0) & trial.is_finite

    accepted_fits = indices[is_accepted]
    fits.x[accepted_fits] = trial_x[is_accepted]
    for field, trial_field in zip(fits.equations, trial, strict=True):
        field[accepted_fits] = trial_field[is_accepted]
    fits.radii[indices] = choose_next_radius(proposal, value_change, ratio, is_accepted, is_least_squares=True)


def _gauss_newton_models(
    x: np.ndarray, normal_equations: NormalEquations, is_free: np.ndarray, earlier_scale: np.ndarray
) -> tuple[Model, np.ndarray]:
    """Scale and diagonalize the Gauss–Newton matrix JᵀJ of each fit. Also return where it is well conditioned.

    `normal_equations` holds ½‖r‖², JᵀJ and Jᵀr at the points `x`. `is_free` masks the variables without an active
    bound. The scale of a variable is the norm of its column of J, but at least its `earlier_scale`.
    """
    _, n = x.shape
    column_norms = np.sqrt(np.einsum("kii->ki", normal_equations.gram))
    largest_norms = np.maximum(earlier_scale, column_norms)
    scale = np.where(largest_norms > 0, largest_norms, 1)

    # A variable that cannot move gets a row and a column of zeros.
    can_move = is_free & affects_residuals(x, column_norms, np.sqrt(2 * normal_equations.value), _EPS)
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
    models = Model(
        scale=scale,
        eigenvalues=eigenvalues,
        eigenvectors=eigenvectors,
        gradient_coordinates=np.where(is_ignored, 0, gradient_coordinates),
        eigenvalue_error=np.maximum(eigenvalue_error, min_eigenvalue_error(x, _EPS)),
        gradient_error=np.zeros(len(x)),
    )
    return models, is_well_conditioned
