"""The certificate from the spectrum of the Hessian, for a problem that JAX can trace.

A Ritz value with a small residual proves that *some* eigenvalue is near it, not that none is lower. So the two parts of
the verdict have different evidence:

- One vector proves negative curvature: by its Rayleigh quotient, and by a measured decrease along it that the gradient
  does not explain.
- A lower bound on λ_min holds with a stated probability over Lanczos' random start (Kuczyński and Woźniakowski 1992,
  Theorem 4.2). Up to 2,000 real coordinates it comes from the spectrum of the dense Hessian, rounding errors included.

Positive curvature alone does not prove a minimum. Newton's step must prove that one is near, there must be no kink on
the way to it, and no value around the point may be lower (`newton_step`, `value_search`).

The directions of declared symmetries are projected out first. Along them the objective is constant, and a minimum would
look degenerate.

Where the curvatures of the variables differ much, the tests run a second time in units in which they are equal
(`scaling`). `stages` has the measurements.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

import equinox as eqx
import jax
import numpy as np

from ..._deprecated import serve_old_names
from ...core.arrays import inputs, trees
from ...core.errors import InputError, call_or_raise_input_error
from ...core.objectives.constrained import Constrained
from ...core.objectives.host_calls import reraising_callback_errors
from ...core.objectives.prepared import PreparedProblem
from ...core.objectives.residuals import Residuals
from ...core.results.calls import Calls
from ...core.results.certificate import Certificate, Verdict
from ...core.running.progress import ProgressBar, deferring_interrupts
from ..plan import MAX_DENSE_SPECTRUM_SIZE
from .constraint_manifold import ConstraintSurface
from .examination import Examination, ExaminationSettings, ExaminedProblem
from .free_variables import FreeVariables
from .held_kinks import check_kinks_at_active_limits
from .large_models import is_large_network
from .limits import CertificateLimits
from .rule import MINIMUM_VERDICTS, Finding
from .scaling import Rescaled, convert_fields_to_user_units, find_equilibrating_units
from .stages import hessian_if_cheap, judge_by_spectrum

__all__ = ["SpectralCertificate", "certify_by_spectrum"]

_DECIDED_VERDICTS = (Verdict.STRICT_SADDLE, *MINIMUM_VERDICTS)
# The ratio of the variables' units from which the tests run again, after a decided verdict and after any other.
_RESCALE_RATIO_IF_DECIDED = 100.0
_RESCALE_RATIO_IF_UNDECIDED = 4.0
_TINY_POINT_NORM = 1e-2  # below this size of the point, the unit 1 is too long for the tests as well


class SpectralCertificate(NamedTuple):
    """A certificate, and the diagonal of the Hessian where it was computed for all variables."""

    certificate: Certificate
    hessian_diagonal: np.ndarray | None = None


def certify_by_spectrum(
    prepared: PreparedProblem, lower: Any, upper: Any, limits: CertificateLimits, start_time: float
) -> SpectralCertificate:
    """Certify the point of a problem that was prepared in `full_precision`, by the spectrum of its Hessian.

    `lower` and `upper` are flat bounds, or both None. The time limit counts from `start_time`. Return the certificate,
    and the Hessian's diagonal if it was computed for all variables.
    """
    problem = prepared.problem
    point = prepared.x
    x = prepared.rebuild(point)  # the point in the user's own structure
    tolerance = limits.tolerance_for_dtype(trees.real_dtype(point))
    fields: dict[str, Any] = {"gradient_scale": float("nan"), "tolerance": tolerance}

    # Bounds and constraints are eliminated: the reduced problem has only the directions along the active ones.
    reduced: ConstraintSurface | FreeVariables | None = None
    if isinstance(problem, Constrained):
        reduced = ConstraintSurface(problem, point, lower, upper)
        violation = reduced.max_relative_violation
        if violation > tolerance:
            fields |= {"value": reduced.value, "gradient_norm": float("nan"), "infeasibility": violation}
            reason = reduced.violation_text
            infeasible = Certificate(Verdict.NOT_STATIONARY, reason, x, dimension=len(reduced.start), **fields)
            return SpectralCertificate(infeasible)
    elif lower is not None:
        reduced = FreeVariables(problem, point, lower, upper)
    n = trees.flat_size(point if reduced is None else reduced.start)
    has_all_variables = not isinstance(reduced, ConstraintSurface) and n == trees.flat_size(point)

    with _settings_with_progress(prepared, n, limits, start_time) as settings:
        rounding = float(np.finfo(trees.real_dtype(point)).eps)
        if reduced is None:
            examined = _examine_unconstrained(prepared, rounding, settings)
        else:
            examined = _examine_reduced(reduced, rounding, settings)

        # The reduced problem does not see kinks in the directions that were eliminated.
        if not has_all_variables:
            with np.errstate(all="ignore"):
                finding, calls = check_kinks_at_active_limits(examined.finding, problem, point, lower, upper, settings)
            examined = examined._replace(finding=finding, calls=examined.calls + calls)

    # Assemble the certificate in the user's variables.
    fields |= {"dimension": n, **examined.certificate_fields}
    verdict, reason, _ = examined.finding
    if reduced is not None:
        fields = reduced.to_user_variables(fields)
    if isinstance(reduced, ConstraintSurface):
        fields["infeasibility"] = reduced.max_relative_violation
        if reduced.dependent_constraints_note:
            reason += f"; {reduced.dependent_constraints_note}"
    certificate = Certificate(
        verdict, reason, x, calls=examined.calls, seconds=time.perf_counter() - start_time, **fields
    )
    if has_all_variables and examined.hessian is not None:
        return SpectralCertificate(certificate, hessian_diagonal=np.diagonal(examined.hessian))
    return SpectralCertificate(certificate)


@contextmanager
def _settings_with_progress(
    prepared: PreparedProblem, n: int, limits: CertificateLimits, start_time: float
) -> Generator[ExaminationSettings]:
    """Yield the `ExaminationSettings` for tests in `n` variables, showing progress and catching interrupts.

    The dense Hessian is used if its `n` products fit the budget, and else Lanczos' method, which needs a random key.
    The tests call `report_progress` with their progress. It raises `_ExaminationStopped` after an interrupt, or once
    the time limit since `start_time` is over.
    """
    is_dense = n <= min(MAX_DENSE_SPECTRUM_SIZE, limits.max_hvp)
    if limits.key is None and not is_dense:
        raise InputError("key", got=None, expected=f"a key or a seed: with {n} real variables Lanczos starts at random")

    # A fit is at its lower bound only if the residuals are negligible beside its data. `max_excess` is the most by
    # which its value may exceed the bound.
    tolerance = limits.tolerance_for_dtype(trees.real_dtype(prepared.x))
    data_norm = prepared.declared.magnitude if isinstance(prepared.declared, Residuals) else 0
    max_excess = (tolerance * data_norm) ** 2 if data_norm else np.inf

    with (
        reraising_callback_errors(),
        deferring_interrupts() as interrupted,
        closing(ProgressBar("certify", limits.max_hvp, limits.progress)) as bar,
    ):

        def report(done: int, total: int) -> None:
            bar.update(done, f"of at most {total} products")
            if interrupted():
                raise _ExaminationStopped("interrupted")
            if limits.seconds is not None and time.perf_counter() - start_time > limits.seconds:
                raise _ExaminationStopped(f"the time limit of {limits.seconds:g} s was reached")

        yield ExaminationSettings(
            tolerance=tolerance,
            curvature_tolerance=float(limits.curvature_tolerance),
            failure_probability=float(limits.failure_probability),
            max_hvp=int(limits.max_hvp),
            uses_dense_hessian=is_dense,
            random=limits.random_generator(),
            report_progress=report,
            max_excess_over_bound=max_excess,
        )


class _ExaminationStopped(Exception):
    """The user or the clock ended the examination."""


class _ExaminationResult(NamedTuple):
    """The finding of the tests, the other fields of its certificate, and the dense Hessian if it was computed."""

    finding: Finding
    certificate_fields: dict[str, Any]
    calls: Calls = Calls()
    hessian: np.ndarray | None = None


def _examine_reduced(
    reduced: ConstraintSurface | FreeVariables, machine_epsilon: float, settings: ExaminationSettings
) -> _ExaminationResult:
    """Test the problem along the active bounds and constraints, without its symmetry, which may lead out of them."""
    if not reduced.start.size:
        reason = "every variable is fixed by an active bound or constraint"
        return _ExaminationResult(Finding(Verdict.LOCAL_MINIMUM, reason), certificate_fields={})

    examined = ExaminedProblem(
        reduced.problem, reduced.start, machine_epsilon, bound_distance=reduced.bound_distance, has_named_arrays=False
    )
    if isinstance(reduced, ConstraintSurface):
        examined = dataclasses.replace(
            examined, is_unconstrained=False, user_unit=1 / reduced.length_unit, variable_sizes=reduced.sizes
        )
    else:
        has_no_bounds = bool(np.isinf(reduced.bound_distance).all())
        examined = dataclasses.replace(examined, is_unconstrained=has_no_bounds)
    return _examine_in_both_units(examined, settings)


def _examine_unconstrained(
    prepared: PreparedProblem, machine_epsilon: float, settings: ExaminationSettings
) -> _ExaminationResult:
    """Test the point of a problem without bounds or constraints. `machine_epsilon` is that of the user's point.

    A small float32 problem with kinks is traced again in float64, since float32 cannot tell whether a point is on a
    kink. If the function does not allow that, it is tested as it is.
    """

    def examine(problem: PreparedProblem) -> _ExaminationResult:
        # Naming the arrays that grow forever takes two vectors for each, which is too much for a large network.
        has_names = not is_large_network(problem.x)
        subject = ExaminedProblem(
            problem.problem,
            problem.x,
            machine_epsilon,
            lambda: _symmetry_tangents(prepared),
            has_named_arrays=has_names,
        )
        return _examine_in_both_units(subject, settings)

    point = prepared.x
    if trees.real_dtype(point) == np.float64 or not settings.uses_dense_hessian or not prepared.problem.kinks(point):
        return examine(prepared)

    with jax.enable_x64(True):
        try:
            widened = prepared.retrace_at(
                jax.tree.map(lambda leaf: np.asarray(leaf, np.result_type(leaf.dtype, float)), point)
            )
        except InputError:  # a function that takes only float32
            widened = None
        examined = None if widened is None else examine(widened)
    if examined is None:
        return examine(prepared)

    # Return the direction to a lower point in the user's precision.
    if examined.certificate_fields.get("direction") is not None:
        examined.certificate_fields["direction"] = trees.cast_like(examined.certificate_fields["direction"], point)
    return examined


def _examine_in_both_units(examined_problem: ExaminedProblem, settings: ExaminationSettings) -> _ExaminationResult:
    """Test a point in the user's units and, if a stiff variable may hide another there, in units of equal curvature.

    Return the finding and the other fields of its certificate, all in the user's units. A verdict is called decided if
    it is a minimum or a strict saddle.
    """
    exam, finding = _examine_in_user_units(examined_problem, settings)
    hessian = _hessian_for_units(exam, finding)
    if hessian is None:  # other units would be costly to find, or could change nothing
        return _ExaminationResult(finding, exam.certificate_fields, exam.calls)

    # Test again if the units differ much, or if the point is so small that the unit 1 is too long for it.
    # `exam.kink_conditions` is set if the point is on kinks.
    units = find_equilibrating_units(hessian)
    is_decided = finding.verdict in _DECIDED_VERDICTS
    is_uneven = units.max() >= (_RESCALE_RATIO_IF_DECIDED if is_decided else _RESCALE_RATIO_IF_UNDECIDED)
    is_tiny = 0 < exam.point_norm < _TINY_POINT_NORM and (exam.kink_conditions is not None or not is_decided)
    if not (is_uneven or is_tiny):
        return _ExaminationResult(finding, exam.certificate_fields, exam.calls, hessian)

    scaled_exam = Examination(_rescale_examined_problem(examined_problem, exam, hessian, units), settings)
    try:
        scaled_finding = _judge_until_stopped(scaled_exam)
    except InputError:  # a declared symmetry or bound held in the user's units, but rescaling has magnified its errors
        scaled_finding = finding
    calls = exam.calls + scaled_exam.calls

    # The second finding replaces the first only if it differs, and is decided or rests on measured values.
    are_both_minima = scaled_finding.verdict in MINIMUM_VERDICTS and finding.verdict in MINIMUM_VERDICTS
    is_reliable = scaled_finding.rests_on_values or scaled_finding.verdict in _DECIDED_VERDICTS
    if scaled_finding.verdict is finding.verdict or are_both_minima or not is_reliable:
        return _ExaminationResult(finding, exam.certificate_fields, calls, hessian)
    eigenvector = None if scaled_exam.spectrum is None else scaled_exam.spectrum.direction
    facts = convert_fields_to_user_units(
        scaled_exam.certificate_fields, exam.certificate_fields, units, eigenvector, examined_problem.point
    )
    return _ExaminationResult(scaled_finding, facts, calls, hessian)


def _examine_in_user_units(
    examined_problem: ExaminedProblem, settings: ExaminationSettings
) -> tuple[Examination, Finding]:
    """Run the tests once. Raise an `InputError` if the function has a value but no derivatives."""
    point = examined_problem.point
    problem = examined_problem.problem
    if settings.uses_dense_hessian:
        # Units of 1 give the problem the form of a rescaled problem, so that both share their compiled programs.
        problem = Rescaled(problem, np.ones(trees.flat_size(point), trees.real_dtype(point)))
    try:
        exam = Examination(dataclasses.replace(examined_problem, problem=problem), settings)
        return exam, _judge_until_stopped(exam)
    except (TypeError, ValueError, NotImplementedError) as error:
        # If JAX cannot trace a Hessian–vector product, report that as the cause.
        if not isinstance(error, InputError):
            call_or_raise_input_error(
                "problem", problem.label, lambda: jax.eval_shape(lambda x: problem.hvp(x, x), point)
            )
        raise


def _hessian_for_units(examination: Examination, finding: Finding) -> np.ndarray | None:
    """Return the Hessian from which to choose other units; None if it is costly, or if they could change nothing."""
    is_half_precision = any(leaf.dtype.itemsize < 4 for leaf in jax.tree.leaves(examination.point))
    if finding.rests_on_values or is_half_precision or not np.isfinite(examination.gradient_norm):
        return None
    try:
        return hessian_if_cheap(examination)
    except _ExaminationStopped:
        return None


def _rescale_examined_problem(
    examined_problem: ExaminedProblem, examination: Examination, hessian: np.ndarray, units: np.ndarray
) -> ExaminedProblem:
    """Return a problem and its point in the variables u = x / units.

    `examination` is the finished examination in x, and `hessian` is the Hessian from there. The scaled Hessian is
    passed on, unless the point is on kinks. There the Hessian belongs to one smooth piece, and not to the objective.
    """
    tangents = examined_problem.symmetry_tangents
    return dataclasses.replace(
        examined_problem,
        problem=Rescaled(examined_problem.problem, units.astype(examination.dtype)),
        point=trees.unflatten(examination.flat_point / units, examined_problem.point),
        symmetry_tangents=None if tangents is None else lambda: tangents() / units,
        user_unit=examined_problem.user_unit / units,
        bound_distance=examined_problem.bound_distance / units,
        variable_sizes=examined_problem.variable_sizes / units,
        hessian=None if examination.kink_conditions else (hessian * units * units[:, None]).astype(examination.dtype),
        is_rescaled=True,
    )


def _judge_until_stopped(examination: Examination) -> Finding:
    """Return the verdict, which is "inconclusive" if the user or the clock ends the tests."""
    try:
        with np.errstate(all="ignore"):  # far trial points overflow; the tests discard what is not finite
            return judge_by_spectrum(examination)
    except _ExaminationStopped as stop:
        return Finding(Verdict.INCONCLUSIVE, f"{stop} before the verdict was certain", rests_on_values=True)


def _symmetry_tangents(prepared: PreparedProblem) -> np.ndarray:
    """Return the directions of the declared symmetry at the point as real rows, after checking their shapes."""
    point = prepared.x
    tangents = call_or_raise_input_error(
        "symmetry", "a function", lambda: prepared.declared.symmetry(prepared.rebuild(point))
    )
    if tangents is None:
        return np.zeros((0, trees.flat_size(point)))
    tangents = eqx.filter(tangents, trees.is_floating)
    shapes = [np.shape(t)[1:] for t in jax.tree.leaves(tangents)]
    if shapes != [np.shape(a) for a in jax.tree.leaves(point)]:
        raise InputError(
            "symmetry", got=f"tangents of shapes {shapes}", expected="a pytree like x with one leading axis"
        )
    rows = np.asarray(jax.vmap(trees.flatten)(tangents))
    inputs.check_finite("symmetry", rows)
    return rows


serve_old_names(__name__)
