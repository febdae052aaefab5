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
    """Certify the point `x`: by the test for kinks or by its curvature, and then by values of the user's function.

    Missing `multipliers` of the constraints are estimated. The time limit in `limits` counts from `start_time`, a
    reading of `time.perf_counter`. Return the certificate, which counts only the calls made here, and the quadratic
    model at `x` if one was built.
    """
    previous_calls = problem.objective.calls.copy()

    # A relaxation exists if the traced functions have convex kinks. The test on kinks returns None unless it finds a
    # minimum or a flat point there.
    relaxation = (
        None if _factorization_exceeds_budget(problem, limits, start_time) else Relaxation.from_problem(problem, x)
    )
    kink_certificate = None if relaxation is None else certify_on_kinks(relaxation, x, limits)

    if kink_certificate is not None and kink_certificate.is_minimum:
        certificate, model = CertificateWithModel(kink_certificate)
    else:
        certificate, model = _examine_by_plan(problem, x, multipliers, limits, start_time)

        # A flat point on kinks stands, unless the curvature shows a minimum or a `step` to a lower point.
        if kink_certificate is not None and not certificate.is_minimum and certificate.step is None:
            certificate, model = CertificateWithModel(kink_certificate)

    with np.errstate(all="ignore"):
        certificate = _cross_check_with_values(
            problem, x, certificate, model, has_tested_kinks=certificate is kink_certificate
        )
    calls = Calls(**(problem.objective.calls - previous_calls))
    return CertificateWithModel(dataclasses.replace(certificate, calls=calls), model)


def _cross_check_with_values(
    problem: HostProblem,
    x: np.ndarray,
    certificate: Certificate,
    model: ActiveSetModel | None,
    *,
    has_tested_kinks: bool,
) -> Certificate:
    """Compare a certificate that rests on derivatives with values of the user's function. Weaken it if they differ.

    `model` is the quadratic model behind the certificate, if any. `has_tested_kinks` says that the certificate comes
    from the exact test for points on kinks, and so does not assume a derivative at `x`.
    """
    finds_no_descent = certificate.is_minimum or certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
    if not finds_no_descent:
        # At a jump or on a plateau, finite differences (`is_approximate`) make up a slope or a curvature.
        is_feasible = (certificate.infeasibility or 0) <= certificate.tolerance

        # An approximate function is one with derivatives by finite differences.
        is_unresolved = certificate.verdict in (Verdict.NOT_STATIONARY, Verdict.INCONCLUSIVE)
        if is_unresolved and is_feasible and problem.objective.function.is_approximate:
            return check_discontinuity(problem, x, certificate)
        return certificate

    # The verdict is about the compiled functions, so it is void if the user's own return other values here.
    if not _agrees_with_plain_calls(problem, x):
        reason = f"here a function {TraceMismatch.TRACING}; start again from this point"
        return dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)
    if certificate.step is not None:  # a lower point is known already
        return certificate
    covers_kinks = has_tested_kinks or _holds_without_derivatives(problem, certificate)
    return check_by_values(problem, x, certificate, model, has_tested_kinks=covers_kinks)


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

    `choose_plan` lists which of these sources of curvature the problem allows. The factorization runs first, and the
    spectrum only if the factorization is not decisive. With no source the result is inconclusive.
    """
    sources = choose_plan(problem, x).curvature_sources
    factorized = None
    if CurvatureSource.FACTORIZATION in sources and not _factorization_exceeds_budget(problem, limits, start_time):
        factorized = _examine_by_factorization(problem, x, multipliers, limits)

        # Plan again: computing the derivatives has shown which modes of differentiation JAX has for these functions.
        sources = choose_plan(problem, x).curvature_sources

    if factorized is not None and (
        CurvatureSource.SPECTRUM not in sources or _is_decisive(problem, x, factorized.certificate)
    ):
        examined = factorized
    elif sources:
        examined = _examine_by_spectrum(problem, x, multipliers, limits, start_time, factorized)
    else:
        examined = CertificateWithModel(_inconclusive_for_size(problem, x, limits))

    # A factorization does not look for kinks, so its minimum is weakened if nothing else has located them.
    if examined is factorized and not _has_located_kinks(problem, sources):
        return examined._replace(certificate=_downgrade_minimum(examined.certificate))
    return examined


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
    """Certify a point by factorizations of its KKT matrix. Return the certificate and the quadratic model there.

    If a constrained problem comes without `multipliers`, `x` is moved onto the bounds that it is next to and the
    multipliers are estimated.
    """
    with np.errstate(all="ignore"):
        # Measuring the noise at `x` also resets the steps of finite differences, which may be left from another run.
        problem.objective.function.noise(x)
        is_estimated = problem.constraints is not None and multipliers is None
        if is_estimated:
            x = move_onto_nearby_bounds(problem, x)
            multipliers = estimate_multipliers(problem, x, limits.tolerance_for_dtype(problem.dtype))
        model = ActiveSetModel(problem, x, multipliers)
        certificate = certify_by_factorization(model, limits.tolerance, limits.curvature_tolerance)

        # The error of estimated multipliers looks like a slope where the variables have very different units. So if no
        # step to a lower point confirms the slope, try again with refined multipliers.
        has_unmeasured_slope = certificate.verdict is Verdict.NOT_STATIONARY and certificate.step is None
        refined_multipliers = refine_multipliers(model) if is_estimated and has_unmeasured_slope else None
        if refined_multipliers is not None:
            refined_model = ActiveSetModel(problem, x, refined_multipliers)
            refined_certificate = certify_by_factorization(refined_model, limits.tolerance, limits.curvature_tolerance)
            if refined_certificate.is_minimum:
                certificate = refined_certificate
                model = refined_model
        return CertificateWithModel(note_dependent_constraints(certificate, model), model)


def _is_decisive(problem: HostProblem, x: np.ndarray, certificate: Certificate) -> bool:
    """Return whether a factorization's certificate is final, so that the Hessian's spectrum need not be tested.

    It must prove a minimum, with no kink between `x` and that minimum. The spectrum is also needed to test what the
    user has declared: a symmetry, or a lower bound on which the verdict depends because the curvature is flat.
    """
    # `statistics` is set only for a fit. `certificate.lower` is the proved lower bound on the curvature.
    meets_declared_bound = certificate.verdict is Verdict.GLOBAL_MINIMUM and problem.statistics is None
    has_positive_curvature = (certificate.lower or 0) > 0
    rests_on_bound = meets_declared_bound and not has_positive_curvature
    if not certificate.is_minimum or rests_on_bound or ProblemTraits(problem, x).has_symmetry:
        return False
    if all(function.is_smooth for function in problem.functions):
        return True

    # The functions have kinks somewhere. They can be located only in a traced problem without constraints.
    prepared = problem.traced()
    if prepared is None or problem.constraints is not None:
        return False
    kinks = nearest_kinks(prepared.problem, problem.tree(x), np.random.default_rng(0), float(np.linalg.norm(x)))

    # No kink may be at the point or of unknown position, and the nearest must lie beyond the minimum.
    return not kinks.on and not kinks.unknown and kinks.clearance > (certificate.distance or 0)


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

    `factorization_result` is the result of an earlier test by factorization, or None. It is returned instead if it has
    found a
    descent that the spectrum misses, or if JAX cannot differentiate the problem. The time limit counts from
    `start_time`.
    """
    prepared = problem.traced()
    assert prepared is not None

    # `has_large_fill_in` is set where sparse factorizations fill in too much. Allowing fewer Hessian products than
    # variables then selects Lanczos' method over the dense Hessian.
    if problem.objective.function.has_large_fill_in:
        limits = dataclasses.replace(limits, max_hvp=min(limits.max_hvp, len(x) - 1))

    try:
        certificate = certify_by_spectrum(
            prepared.with_point(problem.tree(x)), *problem.traced_bounds, limits, start_time
        ).certificate
    except InputError as error:
        # Where JAX lacks a derivative, a factorization can use finite differences.
        if not (isinstance(error.__cause__, NO_DERIVATIVE_ERRORS) and problem.objective.function.has_matrices(x)):
            raise
        return factorization_result or _examine_by_factorization(problem, x, multipliers, limits)

    problem.objective.calls.update(certificate.calls.as_dict())

    # As NumPy arrays, the direction keeps its precision outside the run's 64-bit mode.
    if certificate.direction is not None:
        certificate = dataclasses.replace(certificate, direction=jax.tree.map(np.asarray, certificate.direction))
    if factorization_result is None or factorization_result.model is None:
        return CertificateWithModel(certificate)

    if certificate.is_minimum and factorization_result.certificate.step is not None:  # a lower value was measured
        return factorization_result

    # The coordinates that whiten a fit (`model.whitening_basis`) can show a slope that the Hessian loses in its flat
    # directions. `certificate.lower` is the proved lower bound on the curvature.
    has_whitened_slope = (
        factorization_result.certificate.verdict is Verdict.NOT_STATIONARY
        and factorization_result.model.whitening_basis is not None
    )
    is_flat = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY and not (certificate.lower or 0) > 0
    if has_whitened_slope and is_flat and certificate.step is None:
        return factorization_result
    return CertificateWithModel(certificate, factorization_result.model)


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
