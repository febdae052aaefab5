"""The tests of a point by its Hessian's spectrum, dense or by Lanczos' method, with kinks and symmetries."""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np

from ..._deprecated import serve_old_names
from ...core.errors import InputError
from ...core.results.certificate import Verdict
from ...parts.kinks import Kinks
from ...parts.linalg import orthonormal_rows, row_basis
from . import nonsmooth
from .curvature import confirm_by_value_search, examine_newton_step, search_negative_curvature
from .derivative_check import describe_hessian_mismatch
from .examination import Examination
from .newton_step import NewtonStep
from .rule import CurvatureDescent, CurvatureSign, Evidence, Finding, check_lower_bound, decide_verdict
from .spectrum import Spectrum, dense_hessian, dense_spectrum, estimate_hessian_norm, lanczos_spectrum
from .stationarity import (
    NegligibleGainReason,
    describe_falling_variable,
    explain_negligible_gain,
    find_first_order_descent,
    is_gradient_large,
    is_newton_step_short,
    report_remaining_gain,
)

__all__ = ["hessian_if_cheap", "judge_by_spectrum"]

_MAX_SMALL_DIMENSION = 256  # with up to so many variables the whole Hessian is computed at once, also to find its scale
_NORM_ESTIMATE_STEPS = 16  # Lanczos steps to estimate the Hessian's scale
_RANK_TOLERANCE = 1e-9  # rows whose independent part is below this count as dependent
_NONFINITE_HESSIAN_FINDING = Finding(Verdict.INCONCLUSIVE, "the Hessian is not finite here")


def judge_by_spectrum(examination: Examination) -> Finding:
    """The verdict on the point of an examination."""
    return decide_verdict(_SpectralEvidence(examination))


class _SpectralEvidence(Evidence):
    """The measurements for the verdict rule, from the spectrum at the point of an examination."""

    _spectrum: Spectrum  # `curvature` sets it

    def __init__(self, examination: Examination):
        self.examination = examination
        self._full_spectrum: Spectrum | None = None  # of a small Hessian, with no direction left out
        self._kink_distance = np.inf
        self._deflated_rows = np.zeros(
            (0, examination.n), examination.dtype
        )  # orthonormal rows: the directions that are left out
        self._cached_newton_step: NewtonStep | None = None
        self._why_gain_is_negligible: NegligibleGainReason | None = None  # why the gain of Newton's step does not count

    def check_first_order(self) -> Finding | None:
        """Return the finding that needs no eigenvalue: from kinks, a steep gradient, or unusable derivatives.

        Return None if the curvature must decide. On the way, this records the errors of the derivatives and the
        distance to the nearest kink. At a point on kinks it may replace `exam.problem` by the smooth piece along them.
        """
        exam = self.examination
        if not np.isfinite(exam.value):
            return Finding(Verdict.NOT_STATIONARY, "the value is not finite here", rests_on_values=True)
        if not np.isfinite(exam.gradient_norm):
            return exam.judge_by_values("the gradient is not finite here")

        # Derivatives by finite differences have errors, which take calls to estimate.
        exam.derivative_errors = exam.problem.errors(exam.point)
        exam.calls += exam.derivative_errors.calls
        exam.certificate_fields.update(
            gradient_error=exam.derivative_errors.gradient, product_error=exam.derivative_errors.product
        )

        kinks = nonsmooth.locate_nearby_kinks(exam)
        if nonsmooth.can_test_kinks_exactly(exam, kinks):  # the point is on kinks, and the exact test applies
            _estimate_hessian_norm(exam)
            try:
                finding = nonsmooth.judge_first_order_on_kinks(exam, kinks)
            except FloatingPointError:
                return exam.judge_by_values("the point is on kinks, and a piece beside them has no finite gradient")
            if finding:
                return finding

            # The problem is now the smooth piece along the kinks, so forget those at the point.
            kinks = Kinks(kinks.radius)
        self._kink_distance = kinks.clearance
        return self._check_derivatives(kinks)

    def _check_derivatives(self, kinks: Kinks) -> Finding | None:
        """Return the finding if the gradient is steep, or if the Hessian does not describe the function; else None.

        `kinks` lists those at the point (`on`) and those that could not be located (`unknown`), and has the distance to
        the nearest (`radius`). This also sets `exam.hessian_norm`, and raises an `InputError` if the value is below the
        declared lower bound.
        """
        exam = self.examination

        # Whether a gradient is small depends on the norm of the Hessian.
        hessian = hessian_if_cheap(exam)
        if hessian is None:
            _estimate_hessian_norm(exam)
        else:
            self._full_spectrum, _ = dense_spectrum(hessian, np.zeros((0, exam.n), exam.dtype))
            exam.set_hessian_norm(self._full_spectrum.largest)
        if not np.isfinite(exam.hessian_norm):
            return _NONFINITE_HESSIAN_FINDING
        if is_gradient_large(exam):
            return nonsmooth.judge_nonstationary_point(exam, kinks)

        _check_lower_bound(exam)
        if kinks.on or kinks.unknown:
            return nonsmooth.judge_kink_by_values(exam, kinks)

        # Compare the Hessian with differences of the gradient.
        if exam.settings.uses_dense_hessian:
            _compute_hessian(exam)
        if reason := describe_hessian_mismatch(exam, kinks.radius):
            exam.certificate_fields.update(obstacle="kink")
            return Finding(Verdict.INCONCLUSIVE, reason + exam.record_descent(exam.find_lower_point_nearby()))
        return None

    # ---- curvature ---------------------------------------------------------------------------------

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Find the sign of the least curvature, without the directions of symmetries and those across kinks.

        The directions that are left out are stored in `self._deflated_rows`. If no direction remains,
        `self.vertex_reason` is set to the explanation for the certificate.

        Return the sign, or a `Finding` if the sign cannot be determined.
        """
        exam = self.examination
        exam.certificate_fields.update(failure_probability=exam.settings.failure_probability)

        # Leave out the tangents of the declared symmetry.
        tangents = _symmetry_basis(exam)
        self._set_deflated_rows(tangents, len(tangents))
        if len(tangents) == exam.n:
            exam.certificate_fields.update(symmetry_residual=0.0)
            self.vertex_reason = "every direction is a symmetry"
            return CurvatureSign.NO_DIRECTION

        # On kinks, also leave out their normals, and the weights of network units that are all 0 (`asleep`).
        if exam.kink_conditions is not None:
            rows = _orthonormal_basis([tangents, exam.kink_conditions.normals, exam.kink_conditions.asleep])
            self._set_deflated_rows(rows, len(tangents))
            if len(self._deflated_rows) == exam.n:
                self.has_symmetry = False
                self.vertex_reason = "the value rises across kinks in all directions"
                return CurvatureSign.NO_DIRECTION

        result = self._lanczos_spectrum() if exam.hessian is None else self._dense_spectrum(exam.hessian)
        if result is None:  # Further symmetries take up all remaining directions.
            self.has_symmetry = True
            self.vertex_reason = "every direction is a symmetry, or the value rises across a kink"
            return CurvatureSign.NO_DIRECTION
        spectrum, tangent_curvature = result
        return self._classify_spectrum(spectrum, tangent_curvature)

    def _classify_spectrum(self, spectrum: Spectrum, tangent_curvature: float) -> CurvatureSign | Finding:
        """Record a spectrum, and return the sign of its least eigenvalue, or a finding if that is unknown.

        `spectrum.rayleigh` is the least curvature that was found, and `spectrum.lower` a lower bound on it.
        `tangent_curvature` is the largest ‖Ht‖ along the declared symmetry. Raise an `InputError` if that is not 0.
        """
        exam = self.examination
        settings = exam.settings
        if not spectrum.is_finite:
            return _NONFINITE_HESSIAN_FINDING
        self._spectrum = spectrum
        tolerance = _record_spectrum(exam, spectrum)  # the curvature that counts as 0

        # On kinks, where `kink_conditions` is set, the left-out rows include normals, which may have curvature.
        if self.has_symmetry and exam.kink_conditions is None:
            exam.certificate_fields.update(symmetry_residual=tangent_curvature / exam.hessian_norm)
            if tangent_curvature > tolerance + settings.tolerance * exam.hessian_norm:
                got = f"tangents with ‖Ht‖/‖H‖ = {tangent_curvature / exam.hessian_norm:.1e}"
                raise InputError("symmetry", got, expected="directions along which the objective is constant")

        if spectrum.rayleigh < -tolerance and spectrum.direction is not None:
            return nonsmooth.check_saddle_on_kinks(exam, spectrum.direction) or CurvatureSign.NEGATIVE
        if spectrum.lower < -tolerance:
            reason = f"no negative curvature was found, but λ_min may be as low as {spectrum.lower:.2e}; raise max_hvp"
            return Finding(Verdict.INCONCLUSIVE, reason)

        # Prepare the phrases from which the verdict's reason is built.
        probability = (
            "" if settings.uses_dense_hessian else f" with probability at least {1 - settings.failure_probability:g}"
        )
        self.confidence_text = probability + exam.reason_suffix
        self.flat_reason = (
            f"no curvature is below −{tolerance:.1e}{self.confidence_text}; "
            "higher derivatives decide along the flat directions"
        )
        return CurvatureSign.POSITIVE if spectrum.lower > 0 else CurvatureSign.FLAT

    def _set_deflated_rows(self, rows: np.ndarray, num_symmetries: int) -> None:
        """Leave out these directions, so many of which belong to symmetries."""
        self._deflated_rows = rows
        self.has_symmetry = bool(num_symmetries)
        self.examination.certificate_fields.update(
            dimension=self.examination.n - len(rows), symmetry_dimension=num_symmetries
        )

    def _dense_spectrum(self, hessian: np.ndarray) -> tuple[Spectrum, float] | None:
        """Diagonalize the Hessian orthogonal to the rows of `self._deflated_rows`.

        While the least curvature is flat, the symmetries of a ReLU network are added to these rows, one kind after the
        other. Return the spectrum and the largest curvature along the left-out rows, or None if no direction is left.
        """
        exam = self.examination
        if self._full_spectrum is not None and not len(self._deflated_rows):  # reuse the earlier decomposition
            spectrum = self._full_spectrum
            tangent_curvature = 0.0
        else:
            spectrum, tangent_curvature = dense_spectrum(hessian, self._deflated_rows)

        for kind in ("rescaled or inactive units", "duplicate units"):
            is_flat = abs(spectrum.rayleigh) <= exam.settings.curvature_tolerance * exam.hessian_norm
            if not is_flat:
                break
            if kind == "duplicate units":
                symmetries = nonsmooth.find_duplicate_unit_symmetries(exam, spectrum)
            else:
                symmetries = nonsmooth.find_relu_symmetries(exam, hessian)
            if not len(symmetries):
                continue

            # Of the left-out rows, all but those across kinks count as symmetries.
            rows = _orthonormal_basis([self._deflated_rows, symmetries])
            conditions = exam.kink_conditions
            num_across_kinks = (
                0 if conditions is None else len(_orthonormal_basis([conditions.normals, conditions.asleep]))
            )
            self._set_deflated_rows(rows, len(rows) - num_across_kinks)
            if len(rows) == exam.n:
                return None
            spectrum, tangent_curvature = dense_spectrum(hessian, rows)
        return spectrum, tangent_curvature

    def _lanczos_spectrum(self) -> tuple[Spectrum, float]:
        """Run Lanczos' method with the remaining products. Return the spectrum, and the curvature along symmetries."""
        exam = self.examination
        settings = exam.settings
        spectrum, tangent_curvature, calls = lanczos_spectrum(
            exam.problem,
            exam.point,
            self._deflated_rows,
            exam.random,
            hessian_norm=exam.hessian_norm,
            tolerance=settings.curvature_tolerance,
            failure_probability=settings.failure_probability,
            max_products=settings.max_hvp - int(exam.calls.hvp),
            report_progress=settings.report_progress,
        )
        exam.calls += calls
        return spectrum, tangent_curvature

    def search_curvature_descent(self) -> CurvatureDescent:
        assert self._spectrum.direction is not None
        return search_negative_curvature(
            self.examination, self._spectrum.direction, self._spectrum.rayleigh, self._deflated_rows
        )

    # ---- Newton's step -----------------------------------------------------------------------------

    @property
    def _newton_step(self) -> NewtonStep:
        if self._cached_newton_step is None:
            self._cached_newton_step = examine_newton_step(self.examination, self._spectrum, self._deflated_rows)
        return self._cached_newton_step

    def is_at_lower_bound(self) -> bool:
        """Whether the value is not above the declared lower bound."""
        exam = self.examination
        if exam.lower_bound is None or exam.value > exam.lower_bound:
            return False
        exam.certificate_fields.update(value_tolerance=exam.value_rounding_error(exam.lower_bound))
        return True

    def check_remaining_decrease(self) -> Finding | None:
        """Return a finding if Newton's step or a flat direction gains significantly, or if rounding hides that.

        The reason why the gain is negligible is stored in `self._why_gain_is_negligible`, which is None if the gain
        counts.
        """
        exam = self.examination
        newton = self._newton_step
        self._why_gain_is_negligible = explain_negligible_gain(exam, newton)
        has_significant_gain = self._why_gain_is_negligible is None

        # Without a positive bound on the curvature there may be flat directions. Newton's step leaves those out, so
        # measured values decide.
        if self._spectrum.lower <= 0:
            if reason := exam.describe_endless_descent() or describe_falling_variable(exam):
                return Finding(Verdict.NOT_STATIONARY, reason)
            if lower_point := find_first_order_descent(exam, [newton.step] if has_significant_gain else [], newton):
                exam.record_descent(lower_point)
                return report_remaining_gain(exam, lower_point.decrease)

            # Newton's step counts if it achieves at least half of its promise.
            min_decrease = exam.settings.tolerance * abs(exam.value) + exam.rise_from_rounding(30)
            measured_decrease = exam.value - newton.value_after_step
            if has_significant_gain and measured_decrease > max(min_decrease, 0.5 * newton.predicted_decrease):
                return report_remaining_gain(exam, measured_decrease)
        elif has_significant_gain:
            return report_remaining_gain(exam, newton.predicted_decrease)

        # A gain that only rounding errors excuse leaves the verdict open, unless a minimum is proved to be near.
        if self._why_gain_is_negligible is NegligibleGainReason.ROUNDING and not newton.proves_minimum:
            reason = (
                f"{exam.dtype} does not suffice: rounding errors hide a decrease of "
                f"{newton.predicted_decrease:.1e} from "
                f"{exam.value:.1e}; center and scale the variables"
            )
            if exam.machine_epsilon > 1e-10:  # the precision is below float64
                reason += ", or use float64"
            return Finding(Verdict.INCONCLUSIVE, reason, rests_on_values=True)
        return None

    def meets_lower_bound(self) -> bool:
        """Whether a short Newton step with a negligible gain ends within the errors of the declared lower bound."""
        exam = self.examination
        newton = self._newton_step
        if exam.lower_bound is None:
            return False

        # Allow for rounding errors, and for what further steps could still gain.
        allowed = min(
            exam.value_rounding_error(exam.lower_bound) + 0.01 * newton.predicted_decrease,
            exam.settings.max_excess_over_bound,
        )
        exam.certificate_fields.update(value_tolerance=allowed)
        is_stationary = self._why_gain_is_negligible is not None and is_newton_step_short(exam, newton)
        return is_stationary and min(exam.value, newton.value_after_step) <= exam.lower_bound + allowed

    def check_remaining_distance(self) -> Finding | None:
        """Return "not stationary" unless Newton's step is short beside each variable."""
        exam = self.examination
        newton = self._newton_step
        if is_newton_step_short(exam, newton):
            return None
        longest = float(np.max(np.abs(newton.step) / exam.examined.user_unit))
        reason = f"the gradient is small for the largest curvature, but a variable is still wrong by {longest:.1e}"
        return Finding(Verdict.NOT_STATIONARY, f"{reason}: {exam.describe_endless_descent() or 'keep minimizing'}")

    def measure_hessian_change(self) -> tuple[float, float]:
        return self._newton_step.hessian_change, self._newton_step.contraction

    def confirm_by_values(self, finding: Finding) -> Finding:
        """Return the finding, unless a nearby kink, an adjacent smooth piece, or a lower value contradicts it."""
        exam = self.examination
        newton_step = self._cached_newton_step

        # The Hessian predicts the minimum only up to the nearest kink.
        is_local_minimum = finding.verdict in (Verdict.LOCAL_MINIMUM, Verdict.MINIMUM_MODULO_SYMMETRY)
        if is_local_minimum and newton_step is not None and newton_step.distance_to_minimum > self._kink_distance:
            reason = (
                f"all curvature is positive{self.confidence_text}, "
                "but there is a kink closer than the predicted minimum"
            )
            return Finding(Verdict.INCONCLUSIVE, reason)

        # At a point on kinks, a smooth piece beside the kinks may object to the finding.
        objection = None
        if finding.verdict is not Verdict.GLOBAL_MINIMUM:
            objection = nonsmooth.check_adjacent_pieces(exam, exam.settings.curvature_tolerance, self._deflated_rows)
        if objection is not None:
            if objection.verdict is not Verdict.SECOND_ORDER_STATIONARY:
                return objection
            if finding.verdict is not objection.verdict:  # A flat piece weakens the verdict of a minimum.
                return confirm_by_value_search(
                    exam, objection.verdict, objection.reason, newton_step=None, deflated_rows=self._deflated_rows
                )
        return confirm_by_value_search(exam, finding.verdict, finding.reason, newton_step, self._deflated_rows)


def hessian_if_cheap(examination: Examination) -> np.ndarray | None:
    """The Hessian, where it is known or cheap."""
    if examination.settings.uses_dense_hessian and examination.n <= _MAX_SMALL_DIMENSION:
        _compute_hessian(examination)
    return examination.hessian


def _compute_hessian(examination: Examination) -> None:
    if examination.hessian is None:
        examination.hessian, calls = dense_hessian(
            examination.problem, examination.point, examination.settings.report_progress
        )
        examination.calls += calls


def _estimate_hessian_norm(examination: Examination) -> None:
    """Estimate the norm of the Hessian by a few Lanczos steps."""
    scale, calls = estimate_hessian_norm(
        examination.problem,
        examination.point,
        examination.random,
        min(_NORM_ESTIMATE_STEPS, examination.n, examination.settings.max_hvp // 2),
    )
    examination.calls += calls
    examination.set_hessian_norm(scale)


def _check_lower_bound(examination: Examination) -> None:
    """Refuse a declared lower bound that the value is below by more than its errors."""
    if examination.lower_bound is None or not examination.value < examination.lower_bound:
        return  # without measuring the noise, which costs calls
    errors = max(examination.value_rounding_error(examination.lower_bound), examination.value_noise)
    check_lower_bound(examination.value, examination.lower_bound, examination.settings.tolerance, errors)


def _record_spectrum(examination: Examination, spectrum: Spectrum) -> float:
    """Put a spectrum into the examination, and return the curvature that counts as zero."""
    examination.set_hessian_norm(max(examination.hessian_norm, abs(spectrum.largest), abs(spectrum.rayleigh)))
    limit = examination.settings.curvature_tolerance * examination.hessian_norm + examination.derivative_errors.product
    spectrum.lower -= examination.derivative_errors.product
    examination.spectrum = spectrum
    names = ("rayleigh", "residual", "lower", "largest", "spread", "method")
    examination.certificate_fields.update({name: getattr(spectrum, name) for name in names})
    examination.certificate_fields.update(curvature_tolerance=limit, lanczos_steps=spectrum.steps or None)
    return limit


def _symmetry_basis(examination: Examination) -> np.ndarray:
    """Orthonormal real rows that span the declared tangents; shape (0, n) if there are none."""
    rows = None if examination.examined.symmetry_tangents is None else examination.examined.symmetry_tangents()
    if rows is None or not len(rows):
        return np.zeros((0, examination.n), examination.dtype)
    return np.asarray(
        orthonormal_rows(jnp.asarray(rows, examination.dtype), float(np.sqrt(np.finfo(examination.dtype).eps)))
    )


def _orthonormal_basis(rows: list[np.ndarray]) -> np.ndarray:
    """Orthonormal rows that span all given ones."""
    return row_basis(np.concatenate([np.asarray(part, np.float64) for part in rows]), _RANK_TOLERANCE)


serve_old_names(__name__)
