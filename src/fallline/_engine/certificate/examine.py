"""Certify a point by a factorization or by the spectrum of its Hessian. `on_face` is the finding on the active set."""

import dataclasses
import time
from typing import NamedTuple

import numpy as np

from ...core.results.calls import Calls
from ...core.results.certificate import Certificate
from ...parts.kinks import nearest_kinks
from ..constrained.multipliers import estimate_multipliers, move_onto_nearby_bounds
from ..kinks.relaxation import Relaxation
from ..plan import MAX_DENSE_SPECTRUM_SIZE, ProblemTraits
from ..problem.active_set import ActiveSetModel
from ..problem.differences import Numerical
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.problem import HostProblem
from .at_kinks.nonsmooth import HIDDEN_KINKS
from .budget import Budget, RunSummary
from .by_factorization.factorization import measure_by_factorization, note_dependent_constraints
from .by_factorization.on_kinks import measure_on_kinks
from .by_products.source import measure_by_products
from .by_products.symmetry import call_declared_symmetry
from .by_values.asymptote import find_asymptote, report_overshoot
from .by_values.edge import describe_edge, find_edge
from .by_values.plateau import find_plateau
from .by_values.valley_floor import find_dense_hessian
from .by_values.value_check import check_by_values
from .kkt.conditions import check_kkt_conditions
from .limits import CertificateLimits
from .measurements import Edge, Finding, Flatness, LowerPoint, Measurements, Shape
from .verdict import issue_certificate

__all__ = ["ExaminedPoint", "certify_point", "is_factorized_minimum"]

_MAX_DENSE_NORMAL_ENTRIES = 2e7  # of the constraints' Jacobian, whose singular values then take some seconds


class ExaminedPoint(NamedTuple):
    """A certificate, the quadratic model at its point if one was built, and where the point is undetermined."""

    certificate: Certificate
    model: ActiveSetModel | None
    flatness: Flatness


@np.errstate(all="ignore")  # Far trial points overflow, and the tests discard what is not finite.
def certify_point(
    problem: HostProblem,
    x: np.ndarray,
    multipliers: np.ndarray | None,
    limits: CertificateLimits,
    start_time: float,
    run: RunSummary | None = None,
) -> ExaminedPoint:
    """Return the certificate of `x`, from the KKT conditions, nearby values, and tests for plateaus and asymptotes.

    Missing `multipliers` of the constraints are estimated. The time limit in `limits` counts from `start_time`, a
    reading of `time.perf_counter`. The `run` that has found the point sets a ceiling on the work.
    """
    earlier_calls = problem.objective.calls.copy()
    budget = Budget(problem, x, limits, start_time, run)

    measurements, model, finding = _test_optimality(budget, multipliers)
    edge = find_edge(budget, measurements, finding)
    if isinstance(edge, Edge):
        measurements, finding = _test_other_variables(budget, multipliers, edge, measurements)
    elif isinstance(edge, LowerPoint) and finding.lower_point is None:
        finding = report_overshoot(edge)
    else:
        finding = _check_far_values(budget, measurements, finding, model)
        if isinstance(edge, Finding) and finding.shape is Shape.FLAT and finding.lower_point is None:
            finding = edge
        if finding.shape is Shape.FLAT:
            measurements.record_flatness(hessian=find_dense_hessian(problem, measurements, model))

    measurements.calls = Calls(**(problem.objective.calls - earlier_calls))
    measurements.seconds = time.perf_counter() - start_time
    certificate = issue_certificate(problem.rebuild(problem.tree(x)), measurements, finding)
    if finding.lower_point is not None:
        lower_x, decrease = finding.lower_point
        step = float(np.linalg.norm(lower_x - x))
        direction = problem.tree((lower_x - x) / step)
        certificate = dataclasses.replace(certificate, direction=direction, step=step, decrease=decrease)
    return ExaminedPoint(certificate, model, measurements.flatness)


def _check_far_values(
    budget: Budget, measurements: Measurements, finding: Finding, model: ActiveSetModel | None
) -> Finding:
    """Return the `finding`, unless the point lies on a plateau or an asymptote."""
    on_plateau = find_plateau(budget, measurements, finding)
    if on_plateau is not None and not on_plateau.may_be_minimum:
        return on_plateau

    # A plateau of the value 0 may be an asymptote that has underflowed.
    return find_asymptote(budget, measurements, finding, model) or finding


def _test_other_variables(
    budget: Budget, multipliers: np.ndarray | None, edge: Edge, earlier: Measurements
) -> tuple[Measurements, Finding]:
    """Examine the variables that are not at the `edge`. No point attains the limit, so at best this one is flat."""
    flatness = earlier.flatness
    problem = edge.fix_variables(budget.problem, budget.x)
    free = earlier.free_hessian
    hessian = free.matrix if free is not None and free.is_free.all() else None
    restricted = dataclasses.replace(budget, problem=problem, known_hessian=hessian)
    measurements, _, finding = _test_optimality(restricted, multipliers)

    # Nearer to the point, raising the other logits of a softmax would count as a further asymptote.
    at_limit = dataclasses.replace(budget, problem=edge.fix_variables(budget.problem, edge.far_x), x=edge.far_x)
    finding = find_asymptote(at_limit, measurements, finding, model=None) or finding
    measurements.flatness = flatness  # Restarts may move all variables.
    if not finding.may_be_minimum:
        return measurements, finding
    measurements.flatness = flatness._replace(edge=edge)
    return measurements, Finding(Shape.FLAT, describe_edge(budget.problem, edge), obstacle="asymptote")


def _test_optimality(
    budget: Budget, multipliers: np.ndarray | None
) -> tuple[Measurements, ActiveSetModel | None, Finding]:
    """Test the KKT conditions and nearby values. Convex kinks have a special test, which includes these conditions."""
    on_kinks = _measure_if_on_kinks(budget)

    # Unless the special test proves a minimum, the general test runs too, and wins if it decides.
    if on_kinks is None or not on_kinks.on_face.is_minimum:
        general, model = _measure(budget, multipliers)
        is_decided = general.on_face.is_minimum or general.on_face.lower_point is not None
        if on_kinks is None or is_decided or general.on_face == HIDDEN_KINKS:
            finding = check_kkt_conditions(budget, general, model)
            return general, model, check_by_values(budget, general, finding, model, has_tested_kinks=False)
    return on_kinks, None, check_by_values(budget, on_kinks, on_kinks.on_face, None, has_tested_kinks=True)


def is_factorized_minimum(
    problem: HostProblem, x: np.ndarray, multipliers: np.ndarray | None = None, tolerance: float | None = None
) -> bool:
    """Whether a factorization alone proves a minimum: a quick test that compiles nothing more, and explains nothing."""
    if not problem.objective.function.has_matrices(x):
        return False
    budget = Budget(problem, x, CertificateLimits(tolerance=tolerance), time.perf_counter())
    measurements, model = _factorize(budget, multipliers)
    return measurements.on_face.is_minimum and check_kkt_conditions(budget, measurements, model).is_minimum


def _measure_if_on_kinks(budget: Budget) -> Measurements | None:
    """Return the measurements of a minimum or a flat point on convex kinks, and else None."""
    if _limits_forbid_factorization(budget):
        return None
    relaxation = Relaxation.from_problem(budget.problem, budget.x)
    return None if relaxation is None else measure_on_kinks(relaxation, budget.x, budget.limits)


# ---- the source of curvature -------------------------------------------------------------------------


def _measure(budget: Budget, multipliers: np.ndarray | None) -> tuple[Measurements, ActiveSetModel | None]:
    """Measure by a factorization, and by the spectrum if that does not decide. Also return any factorized model."""
    problem = budget.problem
    if not _should_factorize(budget):
        if _has_products(problem):
            return measure_by_products(budget, multipliers), None
        return _measure_only_gradient(budget), None

    factorized, model = _factorize(budget, multipliers)
    if _can_compute_spectrum(budget):
        if _is_decisive(problem, budget.x, factorized):
            return factorized, model
        spectral = measure_by_products(budget, multipliers, model)
        preferred = factorized if _is_more_conclusive(factorized, spectral, model) else spectral
        return preferred, model

    # A factorization overlooks kinks. A test of values makes up for that, but only if there are no constraints.
    may_hide_kinks = problem.has_kinks and problem.constraints is not None
    if factorized.on_face.is_minimum and may_hide_kinks and problem.traced() is not None:
        reason = "the derivatives indicate a local minimum, but the functions have kinks that were not located"
        factorized.on_face = Finding(Shape.FLAT, reason)
    return factorized, model


def _should_factorize(budget: Budget) -> bool:
    """Return whether to test the curvature by a factorization of the Hessian, rather than by its spectrum."""
    problem = budget.problem
    constraints = problem.constraints
    if constraints is not None:
        has_large_jacobian = len(constraints.lower_limits) * len(budget.x) > _MAX_DENSE_NORMAL_ENTRIES
        if has_large_jacobian or constraints.keep_feasible.any():  # The spectral test cannot handle these.
            return True
    if not budget.has_cheap_hessian or _limits_forbid_factorization(budget):
        return False

    # The spectrum of a small problem is quick, and copes better with kinks and with float32.
    traits = ProblemTraits(problem, budget.x)
    if constraints is None:
        prefers_spectrum = traits.n <= MAX_DENSE_VARIABLES and (traits.has_kinks or traits.is_float32)
    else:
        has_kinks_or_curved_constraints = traits.has_kinks or not traits.has_linear_constraints
        prefers_spectrum = traits.is_small and traits.is_float32 and has_kinks_or_curved_constraints
    return not (prefers_spectrum and traits.has_jax_hessians)


def _limits_forbid_factorization(budget: Budget) -> bool:
    """Whether the user's limits leave no room for a factorization, which cannot be cut short as products can."""
    limits = budget.limits
    has_few_products = limits.max_hvp < min(len(budget.x), MAX_DENSE_SPECTRUM_SIZE)
    return (limits.is_late(budget.start_time) or has_few_products) and _has_products(budget.problem)


def _has_products(problem: HostProblem) -> bool:
    """Return False where a product with the Hessian would need gradients by differences, or was never asked for."""
    function = problem.objective.function
    if problem.route.descends_first:
        return True
    if not isinstance(function, Numerical):
        return problem.traced() is not None
    return function.given_jacobian is not None and problem.traced() is not None


def _can_compute_spectrum(budget: Budget) -> bool:
    """Return whether the spectrum can add to a factorization. Ask after it, since JAX may prove to lack derivatives."""
    problem = budget.problem
    traits = ProblemTraits(problem, budget.x)
    if problem.constraints is not None:
        return traits.is_small and traits.has_jax_hessians
    if problem.route.descends_first or call_declared_symmetry(problem, budget.x) is not None:
        return True
    return traits.has_jax_hessians and (traits.n <= MAX_DENSE_SPECTRUM_SIZE or traits.has_kinks)


@np.errstate(all="ignore")
def _factorize(budget: Budget, multipliers: np.ndarray | None) -> tuple[Measurements, ActiveSetModel]:
    """Measure by factorizations of the KKT matrix. Missing `multipliers` are estimated on the nearby bounds."""
    problem = budget.problem
    limits = budget.limits
    x = budget.x
    tolerance = limits.tolerance_for_dtype(problem.dtype)
    problem.objective.function.noise(x)  # The steps of differences may be left from another run.
    if problem.constraints is not None and multipliers is None:
        x = move_onto_nearby_bounds(problem, x)
        multipliers = estimate_multipliers(problem, x, tolerance)
    model = ActiveSetModel(problem, x, multipliers)
    measurements = measure_by_factorization(model, tolerance, limits.curvature_tolerance)
    note_dependent_constraints(measurements, model)
    return measurements, model


def _is_decisive(problem: HostProblem, x: np.ndarray, factorized: Measurements) -> bool:
    """Return whether the result of a factorization is final, so that the Hessian's spectrum need not be computed.

    It must prove a minimum, with no kink between `x` and that minimum. It must not depend on a symmetry or a lower
    bound that the user has declared, since only the spectrum tests such declarations.

    A flat point of a convex quadratic program is final too, and so is a violation of linear constraints.
    """
    traits = ProblemTraits(problem, x)
    finding = factorized.on_face
    if traits.has_linear_constraints and not factorized.is_feasible:
        return True
    if finding.shape is Shape.FLAT and problem.lower_bound is None:
        return traits.is_convex_quadratic_program

    # A data fit, which has `statistics`, gets its lower bound from its loss and not from the user.
    meets_declared_bound = finding.shape is Shape.AT_LOWER_BOUND and problem.statistics is None
    is_positive_definite = (factorized.lower or 0) > 0  # `lower` bounds λ_min from below.
    depends_on_declared_bound = meets_declared_bound and not is_positive_definite
    if not finding.is_minimum or depends_on_declared_bound or call_declared_symmetry(problem, x) is not None:
        return False
    return not traits.has_kinks or _is_free_of_kinks(problem, x, radius=factorized.distance or 0)


def _is_free_of_kinks(problem: HostProblem, x: np.ndarray, radius: float) -> bool:
    """Return whether the ball of this `radius` around `x` is known to contain no kink.

    Kinks can be located only if JAX has traced the problem, and if the problem has no constraints.
    """
    prepared = problem.traced()
    if prepared is None or problem.constraints is not None:
        return False
    kinks = nearest_kinks(prepared.problem, problem.tree(x), np.random.default_rng(0), size=float(np.linalg.norm(x)))
    return not kinks.operations_at_kink and not kinks.unsupported_operations and kinks.clearance > radius


def _is_more_conclusive(factorized: Measurements, spectral: Measurements, model: ActiveSetModel) -> bool:
    """Return whether the factorization of a `model` has measured a descent that the spectrum misses."""
    if spectral.on_face.is_minimum and factorized.on_face.lower_point is not None:
        return True

    # The whitened coordinates of a fit can show a slope that the Hessian loses in its flat directions.
    has_whitened_slope = factorized.on_face.shape is Shape.SLOPED and model.whitening_basis is not None
    is_singular = spectral.on_face.shape is Shape.FLAT and (spectral.lower or 0) <= 0
    return has_whitened_slope and is_singular and spectral.on_face.lower_point is None


def _measure_only_gradient(budget: Budget) -> Measurements:
    """Return the measurements of a problem that is too large for a Hessian by finite differences."""
    problem = budget.problem
    n = len(budget.x)
    value, gradient = problem.objective.first_order(budget.x)
    reason = f"second derivatives of {n} variables by differences would take too long: give the gradient"
    return Measurements(
        value=value,
        tolerance=budget.limits.tolerance_for_dtype(problem.dtype),
        dimension=n,
        gradient_norm=float(np.linalg.norm(gradient)),
        on_face=Finding(Shape.UNKNOWN, reason),
    )
