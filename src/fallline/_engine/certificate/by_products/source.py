"""Examine a point by Hessian–vector products on its *face*: the set where its active bounds and constraints hold.

The two signs of the curvature have different evidence:

- One vector proves negative curvature: by its Rayleigh quotient, and by a measured decrease along it that the gradient
  does not explain.
- A lower bound on λ_min comes from the dense Hessian's spectrum where that is cheap, rounding errors included.
  Otherwise it holds with a stated probability over Lanczos' random start.
"""

import dataclasses

import jax
import numpy as np

from ....core.errors import InputError
from ...plan import MAX_DENSE_SPECTRUM_SIZE
from ...problem.active_set import ActiveSetModel
from ...problem.linearization import linearize
from ...problem.matrices import Matrix
from ..at_kinks.held_kinks import check_kinks_at_active_limits
from ..at_kinks.traced import retrace_in_float64
from ..budget import Budget
from ..kkt.feasibility import Feasibility
from ..limits import ExaminationStopped
from ..measurements import Finding, Measurements, Shape
from ..rule import AT_VERTEX, classify_face
from .evidence import ProductEvidence
from .examination import Examination, ExaminationSettings
from .face import Face, find_face_within_bounds
from .surface import find_surface

__all__ = ["measure_by_products"]

_MAX_DENSE_WITHOUT_SAMPLE = 48  # variables; Lanczos' method and Newton's step take at least so many products
_MAX_DENSE_WITH_SAMPLE = 16  # the same with a preconditioner


def measure_by_products(
    budget: Budget, multipliers: np.ndarray | None, model: ActiveSetModel | None = None
) -> Measurements:
    """Find the face of the point `budget.x`, and return the measurements of the gradient and the curvature on it.

    The `multipliers`, if known, suggest which constraints are active. The Hessian of a quadratic `model` is reused if
    it covers all variables in their original basis. An infeasible point is reported as not stationary (SLOPED).
    """
    problem = budget.problem
    x = budget.x
    if problem.constraints is None:
        is_model_in_x = model is not None and model.whitening_basis is None and model.is_free.all()
        hessian = model.unscaled_hessian if model is not None and is_model_in_x else budget.known_hessian
        return _measure_on_face(find_face_within_bounds(problem, x), budget, hessian)

    point = linearize(problem, x, problem.objective.gradient(x), jacobian=None)
    feasibility = Feasibility(point.constraint_slacks, point.jacobian, x, problem.machine_epsilon)
    tolerance = budget.limits.tolerance_for_dtype(problem.dtype)
    if violation := feasibility.describe_violation(tolerance):
        measurements = Measurements(point.value, tolerance, dimension=len(x), on_face=Finding(Shape.SLOPED, violation))
    else:
        # Where that is cheap, the multipliers are fitted anew, since the solver's may suggest a wrong active set.
        surface = find_surface(problem, point, None if budget.has_cheap_hessian else multipliers)
        measurements = _measure_on_face(surface, budget, known_hessian=None)
        if dependence := feasibility.describe_dependence():
            measurements.on_face = measurements.on_face._replace(reason=f"{measurements.on_face.reason}; {dependence}")
    measurements.infeasibility = feasibility.infeasibility
    return measurements


def _measure_on_face(face: Face, budget: Budget, known_hessian: Matrix | None) -> Measurements:
    """Measure the point along its face. If it may be a minimum there, also test the kinks that lead off the face."""
    problem = face.problem
    tolerance = budget.limits.tolerance_for_dtype(problem.dtype)
    dimension = face.n - len(face.normals)
    if dimension == 0:
        value = problem.objective.value(budget.x)
        measurements = Measurements(value, tolerance, dimension, gradient_norm=0.0, multipliers=face.multipliers)
        measurements.on_face = AT_VERTEX
    else:
        measurements = _examine_in_enough_precision(face, _choose_settings(face, budget, known_hessian))

    on_face = measurements.on_face
    is_constrained = not face.is_whole
    if is_constrained and on_face.shape in (Shape.FLAT, Shape.RISES):
        kink_finding = check_kinks_at_active_limits(budget)
        if kink_finding is not None:
            measurements.on_face = kink_finding._replace(lower_point=on_face.lower_point)
    return measurements


def _choose_settings(face: Face, budget: Budget, known_hessian: Matrix | None) -> ExaminationSettings:
    """Return the settings of the examination, which choose between a dense eigendecomposition and Lanczos' method."""
    problem = face.problem
    function = problem.objective.function
    limits = budget.limits
    may_be_dense = face.n <= min(MAX_DENSE_SPECTRUM_SIZE, limits.max_hvp) and not function.has_large_fill_in
    if limits.key is None and not may_be_dense:
        expected = f"a key or a seed: with {face.n} real variables Lanczos starts at random"
        raise InputError("key", got=None, expected=expected)

    # The Hessian of subsampled data preconditions Lanczos. Without it, the dense method is cheaper up to a larger size.
    is_dense = may_be_dense and (face.n <= _MAX_DENSE_WITH_SAMPLE or budget.affords_dense_hessian(face.n))
    sample_hessian = None if is_dense else problem.objective.sample_hessian(face.center)
    if sample_hessian is None and may_be_dense and face.n <= _MAX_DENSE_WITHOUT_SAMPLE:
        is_dense = True

    return ExaminationSettings(
        tolerance=limits.tolerance_for_dtype(problem.dtype),
        budget=budget,
        uses_dense_hessian=is_dense,
        has_cheap_hessian=budget.has_cheap_hessian,
        sample_hessian=sample_hessian,
        known_hessian=known_hessian,
    )


def _examine_in_enough_precision(face: Face, settings: ExaminationSettings) -> Measurements:
    """Examine a face. A small unconstrained problem with kinks is traced again in float64, to locate them reliably."""
    problem = face.problem
    needs_float64 = problem.dtype != np.float64 and not problem.objective.function.is_smooth
    traced = problem.traced() if needs_float64 and not problem.has_limits and settings.uses_dense_hessian else None
    if traced is not None:
        with jax.enable_x64(True):
            float64_problem = retrace_in_float64(problem, traced)
            if float64_problem is not None:
                float64_face = find_face_within_bounds(float64_problem, face.center)
                float64_settings = dataclasses.replace(settings, has_cheap_hessian=False, known_hessian=None)
                return _examine(float64_face, float64_settings)
    return _examine(face, settings)


def _examine(face: Face, settings: ExaminationSettings) -> Measurements:
    """Examine a face under a progress bar. If the user or the clock ends the tests, the point stays undecided."""
    # After a solver's run, products with a costly Hessian come from forward differences of the gradient, if possible.
    is_hessian_costly = not (settings.has_cheap_hessian or settings.uses_dense_hessian)
    prefers_differences = settings.budget.run is not None and is_hessian_costly and face.is_whole
    face.takes_forward_products = prefers_differences and face.problem.objective.function.suits_forward_products

    examination = Examination(face, settings)
    with settings.budget.limits.watching(settings.budget.start_time) as report_progress:
        face.before_call = lambda: report_progress(examination.num_products, settings.budget.max_products)
        try:
            finding = classify_face(ProductEvidence(examination))
        except ExaminationStopped as stop:
            finding = Finding(Shape.UNKNOWN, str(stop))
            examination.measurements.was_stopped = True
    if not finding.is_minimum:
        finding = finding._replace(lower_point=examination.lower_point)
    examination.measurements.on_face = finding
    return examination.measurements
