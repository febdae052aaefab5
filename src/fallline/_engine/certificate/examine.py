"""`certify_point`: certify a point of a problem, by a factorization of its Hessian, by its spectrum, or by both."""

from __future__ import annotations

import dataclasses
import time
from typing import NamedTuple

import jax
import numpy as np

from ...core.errors import InputError
from ...core.objectives._plain_calls import TraceMismatch
from ...core.results.calls import Calls
from ...core.results.certificate import Certificate, Verdict
from ...parts.kinks import nearest_kinks
from ..constrained.multipliers import estimate_multipliers, move_onto_nearby_bounds, refine_multipliers
from ..kinks.relaxation import Relaxation
from ..plan import MAX_DENSE_SPECTRUM_SIZE, CurvatureSource, ProblemTraits, choose_plan
from ..problem.active_set import ActiveSetModel
from ..problem.compiled import Compiled
from ..problem.problem import HostProblem
from ..problem.programs import NO_DERIVATIVE_ERRORS
from .factorization import certify_by_factorization, note_dependent_constraints
from .limits import CertificateLimits
from .on_kinks import certify_on_kinks
from .plateau import check_discontinuity
from .spectral import certify_by_spectrum
from .value_check import check_by_values

__all__ = ["CertificateWithModel", "certify_point", "is_factorized_minimum"]


class CertificateWithModel(NamedTuple):
    """A certificate, and the quadratic model at its point if one was built."""

    certificate: Certificate
    model: ActiveSetModel | None = None


def certify_point(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None, limits: CertificateLimits, start_time: float
) -> CertificateWithModel:
    """Certify the point `x` by derivatives, and then check the verdict against values of the user's function.

    Missing `multipliers` of the constraints are estimated. The time limit in `limits` counts from `start_time`, a
    reading of `time.perf_counter`.

    Return the certificate, which counts only the calls made here, and the quadratic model at `x` if one was built.
    """
    previous_calls = problem.objective.calls.copy()

    kink_certificate = _certify_if_on_kinks(problem, x, limits, start_time)
    if kink_certificate is not None and kink_certificate.is_minimum:
        certificate, model = kink_certificate, None
    else:
        certificate, model = _examine_by_plan(problem, x, multipliers, limits, start_time)

        # The verdict of a flat point on kinks stands, unless the curvature shows a minimum or a lower point.
        is_decided_by_curvature = certificate.is_minimum or certificate.step is not None
        if kink_certificate is not None and not is_decided_by_curvature:
            certificate, model = kink_certificate, None

    has_tested_kinks = certificate is kink_certificate
    with np.errstate(all="ignore"):
        checked = _cross_check_with_values(problem, x, certificate, model, has_tested_kinks=has_tested_kinks)
    calls = Calls(**(problem.objective.calls - previous_calls))
    return CertificateWithModel(dataclasses.replace(checked, calls=calls), model)


def _certify_if_on_kinks(
    problem: HostProblem, x: np.ndarray, limits: CertificateLimits, start_time: float
) -> Certificate | None:
    """Return the certificate of `x` if it is a minimum or a flat point on convex kinks, and else None.

    The test needs factorizations. It is skipped if they would exceed the `limits`, which count from `start_time`.
    """
    if _factorization_exceeds_budget(problem, limits, start_time):
        return None
    relaxation = Relaxation.from_problem(problem, x)
    if relaxation is None:  # The problem has no kinks that can be smoothed.
        return None
    return certify_on_kinks(relaxation, x, limits)


def _cross_check_with_values(
    problem: HostProblem,
    x: np.ndarray,
    certificate: Certificate,
    model: ActiveSetModel | None,
    *,
    has_tested_kinks: bool,
) -> Certificate:
    """Return the certificate, with a weaker verdict if values of the user's function contradict the derivatives.

    `model` is the quadratic model behind the certificate, if any. `has_tested_kinks` says that the certificate comes
    from the exact test for points on kinks, and so does not assume a derivative at `x`.
    """
    is_minimum_or_flat = certificate.is_minimum or certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
    if not is_minimum_or_flat:
        # At a jump or on a plateau, finite differences show a slope or a curvature that does not exist.
        is_feasible = (certificate.infeasibility or 0) <= certificate.tolerance
        may_be_artifact = certificate.verdict in (Verdict.NOT_STATIONARY, Verdict.INCONCLUSIVE)
        if may_be_artifact and is_feasible and problem.objective.function.is_approximate:
            return check_discontinuity(problem, x, certificate)
        return certificate

    # The verdict is about the compiled functions. It is void if the user's plain functions return other values here.
    if not _agrees_with_plain_calls(problem, x):
        reason = f"here a function {TraceMismatch.TRACING}; start again from this point"
        return dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)
    if certificate.step is not None:  # A lower point is known already.
        return certificate

    needs_no_derivative = has_tested_kinks or _holds_without_derivatives(problem, certificate)
    return check_by_values(problem, x, certificate, model, has_tested_kinks=needs_no_derivative)


def _holds_without_derivatives(problem: HostProblem, certificate: Certificate) -> bool:
    """Whether a verdict rests on a declared lower bound, or on kinks that were located in the traced program."""
    if certificate.verdict is Verdict.GLOBAL_MINIMUM and certificate.obstacle is not None:
        return True
    has_exact_derivatives = not any(function.is_approximate for function in problem.functions)
    return has_exact_derivatives and not all(function.is_smooth for function in problem.functions)


def _examine_by_plan(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None, limits: CertificateLimits, start_time: float
) -> CertificateWithModel:
    """Certify a point by a factorization of its KKT matrix, by its Hessian's spectrum, or by both in turn.

    The factorization runs first, and the spectrum follows only if the factorization is not decisive. If the problem
    allows neither source of curvature, the result is inconclusive.
    """
    sources = choose_plan(problem, x).curvature_sources
    factorized = None
    if CurvatureSource.FACTORIZATION in sources and not _factorization_exceeds_budget(problem, limits, start_time):
        factorized = _examine_by_factorization(problem, x, multipliers, limits)

        # Plan again: computing the derivatives has shown which modes of differentiation JAX has for these functions.
        sources = choose_plan(problem, x).curvature_sources

    allows_spectrum = CurvatureSource.SPECTRUM in sources
    if factorized is not None and (not allows_spectrum or _is_decisive(problem, x, factorized.certificate)):
        result = factorized
    elif sources:
        result = _examine_by_spectrum(problem, x, multipliers, limits, start_time, factorized)
    else:
        result = CertificateWithModel(_inconclusive_for_size(problem, x, limits))

    # A factorization does not look for kinks. So its verdict of a minimum is weakened, unless the kinks were located.
    if result is factorized and not _has_located_kinks(problem, sources):
        return result._replace(certificate=_downgrade_minimum(result.certificate))
    return result


def is_factorized_minimum(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None = None, tolerance: float | None = None
) -> bool:
    """Whether a factorization alone proves a minimum: a quick test that compiles nothing more, and explains nothing."""
    if not problem.objective.function.has_matrices(x):
        return False
    return _examine_by_factorization(
        problem, x, multipliers, CertificateLimits(tolerance=tolerance)
    ).certificate.is_minimum


def _agrees_with_plain_calls(problem: HostProblem, x: np.ndarray) -> bool:
    """Whether the compiled functions that may differ from the user's do not, near `x`."""
    parts = (pair for function in problem.functions for pair in function.parts_at(x))
    return all(
        part.matches_plain_calls_near(part_x)
        for part, part_x in parts
        if isinstance(part, Compiled) and part.matches_plain_calls_near
    )


def _factorization_exceeds_budget(problem: HostProblem, limits: CertificateLimits, start_time: float) -> bool:
    """Whether the user's limits leave no room for a factorization, which cannot be cut short as Lanczos' method can."""
    is_late = limits.seconds is not None and time.perf_counter() - start_time > limits.seconds
    has_few_products = limits.max_hvp < min(len(problem.lower), MAX_DENSE_SPECTRUM_SIZE)
    return (is_late or has_few_products) and problem.traced() is not None


def _examine_by_factorization(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None, limits: CertificateLimits
) -> CertificateWithModel:
    """Certify a point by factorizations of its KKT matrix.

    If a constrained problem comes without `multipliers`, `x` is moved onto the nearby bounds, and the multipliers are
    estimated.

    Return the certificate and the quadratic model at the point.
    """
    with np.errstate(all="ignore"):
        # Measuring the noise at `x` also resets the steps of finite differences, which may be left from another run.
        problem.objective.function.noise(x)
        estimates_multipliers = problem.constraints is not None and multipliers is None
        if estimates_multipliers:
            x = move_onto_nearby_bounds(problem, x)
            multipliers = estimate_multipliers(problem, x, limits.tolerance_for_dtype(problem.dtype))
        model = ActiveSetModel(problem, x, multipliers)
        certificate = certify_by_factorization(model, limits.tolerance, limits.curvature_tolerance)

        # Where the variables have very different units, the error of estimated multipliers looks like a slope. So if
        # no lower point confirms the slope, try again with refined multipliers.
        has_unconfirmed_slope = certificate.verdict is Verdict.NOT_STATIONARY and certificate.step is None
        refined_multipliers = refine_multipliers(model) if estimates_multipliers and has_unconfirmed_slope else None
        if refined_multipliers is not None:
            refined_model = ActiveSetModel(problem, x, refined_multipliers)
            refined = certify_by_factorization(refined_model, limits.tolerance, limits.curvature_tolerance)
            if refined.is_minimum:
                return CertificateWithModel(note_dependent_constraints(refined, refined_model), refined_model)
        return CertificateWithModel(note_dependent_constraints(certificate, model), model)


def _is_decisive(problem: HostProblem, x: np.ndarray, certificate: Certificate) -> bool:
    """Return whether a factorization's certificate is final, so that the Hessian's spectrum need not be tested.

    The certificate must prove a minimum, with no kink between `x` and that minimum. It must not depend on a symmetry
    or a lower bound that the user has declared, since only the spectrum tests such declarations.
    """
    is_fit = problem.statistics is not None
    meets_declared_bound = certificate.verdict is Verdict.GLOBAL_MINIMUM and not is_fit
    proved_curvature = certificate.lower or 0
    has_positive_curvature = proved_curvature > 0
    depends_on_declared_bound = meets_declared_bound and not has_positive_curvature
    if not certificate.is_minimum or depends_on_declared_bound or ProblemTraits(problem, x).has_symmetry:
        return False
    if all(function.is_smooth for function in problem.functions):
        return True

    # The functions have kinks somewhere. Kinks can be located only in a traced problem without constraints.
    prepared = problem.traced()
    if prepared is None or problem.constraints is not None:
        return False
    kinks = nearest_kinks(prepared.problem, problem.tree(x), np.random.default_rng(0), size=float(np.linalg.norm(x)))
    if kinks.on or kinks.unknown:  # A kink is at the point, or its position is unknown.
        return False
    distance_to_minimum = certificate.distance or 0
    return kinks.clearance > distance_to_minimum


def _has_located_kinks(problem: HostProblem, sources: tuple[CurvatureSource, ...]) -> bool:
    """False for a constrained problem with kinks and no second source. Without constraints, values have shown them."""
    is_smooth = all(function.is_smooth for function in problem.functions)
    return is_smooth or CurvatureSource.SPECTRUM in sources or problem.constraints is None or problem.traced() is None


def _downgrade_minimum(certificate: Certificate) -> Certificate:
    """Weaken the verdict of a minimum to "second-order stationary", since kinks may be near."""
    if not certificate.is_minimum:
        return certificate
    reason = "the derivatives indicate a local minimum, but the functions have kinks that were not located"
    return dataclasses.replace(certificate, verdict=Verdict.SECOND_ORDER_STATIONARY, reason=reason)


def _examine_by_spectrum(
    problem: HostProblem,
    x: np.ndarray,
    multipliers: np.ndarray | None,
    limits: CertificateLimits,
    start_time: float,
    factorization_result: CertificateWithModel | None,
) -> CertificateWithModel:
    """Certify a point by its Hessian's spectrum, which needs a problem that JAX can trace.

    `factorization_result` is the result of an earlier test by factorization, or None. That result is returned instead
    if it shows a descent that the spectrum misses, or if JAX cannot differentiate the problem.
    """
    prepared = problem.traced()
    assert prepared is not None

    # If sparse factorizations fill in too much, use Lanczos' method. Fewer products than variables select that method.
    if problem.objective.function.has_large_fill_in:
        limits = dataclasses.replace(limits, max_hvp=min(limits.max_hvp, len(x) - 1))

    try:
        problem_at_x = prepared.with_point(problem.tree(x))
        certificate = certify_by_spectrum(problem_at_x, *problem.traced_bounds, limits, start_time).certificate
    except InputError as error:
        # Where JAX lacks a derivative, a factorization can use finite differences.
        lacks_derivative = isinstance(error.__cause__, NO_DERIVATIVE_ERRORS)
        if lacks_derivative and problem.objective.function.has_matrices(x):
            return factorization_result or _examine_by_factorization(problem, x, multipliers, limits)
        raise
    problem.objective.calls.update(certificate.calls.as_dict())

    # As NumPy arrays, the direction keeps its precision outside the run's 64-bit mode.
    if certificate.direction is not None:
        certificate = dataclasses.replace(certificate, direction=jax.tree.map(np.asarray, certificate.direction))

    if factorization_result is None or factorization_result.model is None:
        return CertificateWithModel(certificate)
    if _has_missed_descent(certificate, factorization_result.certificate, factorization_result.model):
        return factorization_result
    return CertificateWithModel(certificate, factorization_result.model)


def _has_missed_descent(spectral: Certificate, factorized: Certificate, model: ActiveSetModel) -> bool:
    """Return whether the `spectral` certificate misses a descent that the `factorized` certificate shows.

    `model` is the quadratic model that was factorized. A certificate has a `step` if it has measured a lower point.
    """
    if spectral.is_minimum and factorized.step is not None:
        return True

    # The whitened coordinates of a fit can show a slope that the Hessian loses in its flat directions.
    has_whitened_slope = factorized.verdict is Verdict.NOT_STATIONARY and model.whitening_basis is not None
    has_positive_curvature = (spectral.lower or 0) > 0
    is_flat = spectral.verdict is Verdict.SECOND_ORDER_STATIONARY and not has_positive_curvature
    return has_whitened_slope and is_flat and spectral.step is None


def _inconclusive_for_size(problem: HostProblem, x: np.ndarray, limits: CertificateLimits) -> Certificate:
    """Return the certificate of a problem that is too large for a Hessian by finite differences."""
    value, gradient = problem.objective.first_order(x)
    return Certificate(
        verdict=Verdict.INCONCLUSIVE,
        reason=f"second derivatives of {len(x)} variables by differences would take too long: give the gradient",
        x=problem.rebuild(problem.tree(x)),
        value=value,
        gradient_norm=float(np.linalg.norm(gradient)),
        gradient_scale=np.nan,
        tolerance=limits.tolerance_for_dtype(problem.dtype),
        dimension=len(x),
    )
