"""Test a point by the spectrum of its Hessian in the scaled variables x / `units`, with some directions deflated."""

import functools

import numpy as np

from ....parts.kinks import Kinks
from ....parts.linalg import row_basis
from ..at_kinks import nonsmooth, relu_networks, second_order
from ..measurements import Finding, Shape
from ..rule import NO_LOWER_VALUE, CurvatureSign, Evidence, check_lower_bound
from .curvature import confirm_by_value_search, judge_negative_curvature
from .derivative_check import describe_hessian_mismatch
from .examination import Examination
from .lanczos import LanczosGoal, Preconditioner, build_preconditioner, lanczos_spectrum
from .newton_step import NewtonStep, take_newton_step
from .spectrum import Spectrum, dense_spectrum, find_eigenvalues_in_user_units
from .stationarity import (
    NegligibleGainReason,
    explain_negligible_gain,
    find_first_order_descent,
    is_gradient_large,
    is_newton_step_short,
    report_remaining_gain,
)
from .symmetry import check_symmetries, find_declared_symmetries
from .value_search import judge_by_values

__all__ = ["ProductEvidence"]

_NONFINITE_HESSIAN_FINDING = Finding(Shape.UNKNOWN, "the Hessian is not finite here")
_RELATIVE_GAIN_ERROR = 0.01  # of the decrease that Newton's step predicts: what further steps could still gain
_LOW_PRECISION_THRESHOLD = 1e-10  # a larger machine epsilon belongs to a format below float64

_BOUND_PROBE_IN_EPSILONS = 30  # Where large terms cancel, a shorter move may change none of their roundings.
_BOUND_SCATTER_MARGIN = 4  # since a descent picks the most favorable of many rounding errors


class ProductEvidence(Evidence):
    """The measurements for the rule, from the spectrum at the point of an examination."""

    _spectrum: Spectrum  # `classify_curvature` sets it

    def __init__(self, examination: Examination):
        self.examination = examination
        self._kink_distance = np.inf
        self._deflated_rows = examination.face.normals  # orthonormal; left out of the spectrum
        self._symmetries = np.zeros((0, examination.n))  # those of these rows that are symmetries
        self._preconditioner: Preconditioner | None = None
        self._why_gain_is_negligible: NegligibleGainReason | None = None

    def check_first_order(self) -> Finding | None:
        """Choose the units, and run the tests that need no eigenvalue. Return None if the curvature must decide.

        These tests cover values that are not finite, kinks, a large gradient and unusable derivatives.
        """
        examination = self.examination
        if not np.isfinite(examination.value):
            return Finding(Shape.SLOPED, "the value is not finite here")
        if not np.isfinite(examination.gradient_norm):
            return judge_by_values(examination, "the gradient is not finite here")
        examination.measure_scales()
        self._deflated_rows = examination.face.normals

        kinks = nonsmooth.locate_nearby_kinks(examination)
        if nonsmooth.can_test_kinks_exactly(examination, kinks):
            if finding := nonsmooth.judge_first_order_on_kinks(examination, kinks):
                return finding

            # The derivatives are now those of the smooth piece, which has only the other kinks.
            kinks = Kinks(radius=kinks.radius)
            examination.measure_hessian_norm()
        self._kink_distance = kinks.clearance
        return self._check_derivatives(kinks)

    def _check_derivatives(self, kinks: Kinks) -> Finding | None:
        """Return a finding if the gradient is large, or if the Hessian does not describe the function. Else None."""
        examination = self.examination
        if not np.isfinite(examination.hessian_norm):
            return _NONFINITE_HESSIAN_FINDING
        if is_gradient_large(examination):
            return nonsmooth.judge_nonstationary_point(examination, kinks)

        _check_lower_bound(examination)
        if kinks.operations_at_kink or kinks.unsupported_operations:
            return nonsmooth.judge_kink_by_values(examination, kinks)
        if mismatch := describe_hessian_mismatch(examination, kink_distance=kinks.radius):
            examination.measurements.has_wrong_hessian = True
            return judge_by_values(examination, mismatch)._replace(obstacle="kink")
        return None

    # ---- curvature ---------------------------------------------------------------------------------

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Find the sign of the least curvature after deflating the kinks' normals, and then the symmetries.

        Return a `Finding` if it cannot be determined. If no direction remains, `vertex_reason` tells the user why.
        """
        examination = self.examination
        examination.measurements.failure_probability = examination.limits.failure_probability
        kink_normals = nonsmooth.list_kink_normals(examination)
        self._deflate(kink_normals)
        if self._has_no_direction:
            self.vertex_reason = "the value rises across kinks in all directions"
            return CurvatureSign.NO_DIRECTION

        symmetries = find_declared_symmetries(examination)
        if not len(kink_normals):
            check_symmetries(examination, symmetries)
        self._deflate_symmetries(symmetries)

        spectrum = None if self._has_no_direction else self._measure_spectrum()
        if spectrum is None:
            across_kinks = ", or the value rises across a kink" if len(kink_normals) else ""
            self.vertex_reason = f"every direction is a symmetry{across_kinks}"
            return CurvatureSign.NO_DIRECTION
        if not spectrum.is_finite:
            return _NONFINITE_HESSIAN_FINDING
        self._adopt_spectrum(spectrum)
        return self._classify_spectrum(spectrum)

    @property
    def _has_no_direction(self) -> bool:
        return len(self._deflated_rows) == self.examination.n

    def _deflate(self, rows: np.ndarray) -> None:
        """Leave out the directions of these rows too."""
        if len(rows):
            self._deflated_rows = row_basis(np.concatenate([self._deflated_rows, rows]), nonsmooth.RANK_TOLERANCE)
        self.examination.measurements.dimension = self.examination.n - len(self._deflated_rows)

    def _deflate_symmetries(self, symmetries: np.ndarray) -> None:
        """Leave out these directions too, and count the new ones as symmetries."""
        if not len(symmetries):
            return
        earlier_rows = self._deflated_rows
        self._deflate(symmetries)
        self._symmetries = np.concatenate([self._symmetries, _remove_subspace(self._deflated_rows, earlier_rows)])
        self.examination.measurements.symmetry_dimension = len(self._symmetries)
        self.has_symmetry = len(self._symmetries) > 0

    def _measure_spectrum(self) -> Spectrum | None:
        """Return the spectrum after deflating any symmetries of a ReLU network, or None if no direction remains."""
        examination = self.examination
        hessian = examination.hessian
        if hessian is None:
            return self._run_lanczos()

        machine_epsilon = float(np.finfo(examination.dtype).eps)
        zero_threshold = examination.limits.curvature_tolerance * examination.hessian_norm
        spectrum = dense_spectrum(hessian, self._deflated_rows, machine_epsilon)
        for find_symmetries in (relu_networks.find_relu_symmetries, relu_networks.find_duplicate_unit_symmetries):
            is_singular = abs(spectrum.least_curvature) <= zero_threshold
            if not is_singular:
                break
            symmetries = find_symmetries(examination, spectrum)
            if len(symmetries):
                self._deflate_symmetries(symmetries)
                if self._has_no_direction:
                    return None
                spectrum = dense_spectrum(hessian, self._deflated_rows, machine_epsilon)
        return spectrum

    def _run_lanczos(self) -> Spectrum:
        """Run Lanczos' method with the products that are left, preconditioned by any Hessian of subsampled data."""
        examination = self.examination
        settings = examination.settings
        limits = examination.limits
        norm = examination.hessian_norm
        if settings.sample_hessian is not None and norm > 0:
            sample = examination.face.restrict_matrix(settings.sample_hessian)
            shift = limits.curvature_tolerance * norm
            self._preconditioner = build_preconditioner(sample, self._deflated_rows, norm, shift)

        goal = LanczosGoal(
            dimension=examination.n,
            hessian_norm=norm,
            tolerance=limits.curvature_tolerance,
            failure_probability=limits.failure_probability,
            product_epsilon=float(np.finfo(examination.dtype).eps),
            preconditioner=self._preconditioner,
            harmless_curvature=2 * settings.tolerance * abs(examination.value) / examination.point_scale**2,
        )
        max_products = settings.budget.max_products - examination.num_products
        return lanczos_spectrum(examination.hessian_times, self._deflated_rows, goal, max_products, examination.random)

    def _adopt_spectrum(self, spectrum: Spectrum) -> None:
        """Record a spectrum, allowing for its errors, and set the size up to which a curvature counts as 0."""
        examination = self.examination
        self._spectrum = examination.spectrum = spectrum
        examination.set_hessian_norm(max(examination.hessian_norm, spectrum.hessian_norm))
        errors = spectrum.rounding_error + examination.product_error
        examination.zero_curvature = examination.limits.curvature_tolerance * examination.hessian_norm + errors
        spectrum.eigenvalue_lower_bound -= examination.product_error
        _record_spectrum(examination, spectrum, self._symmetries)

    def _classify_spectrum(self, spectrum: Spectrum) -> CurvatureSign | Finding:
        """Return the sign of λ_min from its Rayleigh quotient and its lower bound, or a finding if they do not tell."""
        examination = self.examination
        if spectrum.least_curvature < -examination.zero_curvature and spectrum.direction is not None:
            self._switch_to_unscaled_eigenvector(spectrum)

            # On kinks, the negative curvature may belong to a smooth branch that the objective does not follow.
            if finding := second_order.check_saddle_on_kinks(examination, spectrum.direction):
                return finding
            if not self._is_curvature_rounding_error():
                _record_negative_curvature(examination, spectrum, spectrum.direction)
                return CurvatureSign.NEGATIVE
        elif spectrum.eigenvalue_lower_bound < -examination.zero_curvature:
            bound = spectrum.eigenvalue_lower_bound
            reason = f"no negative curvature was found, but λ_min may be as low as {bound:.2e}"
            advice = examination.settings.budget.advice_on_products
            return self.check_remaining_decrease() or Finding(Shape.UNKNOWN, f"{reason}; {advice}", obstacle="budget")

        # Any negative curvature is within the tolerance `zero_curvature`, or is a rounding error.
        confidence = 1 - examination.limits.failure_probability
        probability = "" if spectrum.method == "dense" else f" with probability at least {confidence:g}"
        self.confidence_text = probability + examination.reason_suffix
        self.flat_reason = (
            f"no curvature is below −{examination.measurements.curvature_tolerance:.1e}{self.confidence_text}; "
            "higher derivatives decide along the flat directions"
        )
        _record_flat_directions(examination, spectrum)
        return CurvatureSign.POSITIVE if spectrum.eigenvalue_lower_bound > 0 else CurvatureSign.FLAT

    def _switch_to_unscaled_eigenvector(self, spectrum: Spectrum) -> None:
        """Replace `spectrum.direction` by the unscaled Hessian's lowest eigenvector, if that clearly curves down."""
        examination = self.examination
        units = examination.face.units
        hessian = examination.hessian
        deflates_only_symmetries = len(self._deflated_rows) == len(self._symmetries)
        if hessian is None or np.all(units == 1) or not deflates_only_symmetries:
            return

        user_hessian = hessian / np.outer(units, units)
        if len(self._symmetries):
            user_symmetries, _ = np.linalg.qr((self._symmetries * units).T)
            projector = np.eye(len(units)) - user_symmetries @ user_symmetries.T
            user_hessian = projector @ user_hessian @ projector
        eigenvalues, vectors = np.linalg.eigh(user_hessian)

        scaled_eigenvector = vectors[:, 0] / units
        direction = scaled_eigenvector / np.linalg.norm(scaled_eigenvector)
        curvature = float(direction @ hessian @ direction)
        zero_threshold = examination.limits.curvature_tolerance * np.max(np.abs(eigenvalues))
        if eigenvalues[0] < -zero_threshold and curvature < -examination.zero_curvature:
            spectrum.direction = direction
            spectrum.least_curvature = curvature

    def _is_curvature_rounding_error(self) -> bool:
        """Return whether a curvature is negative only in the new units, and no value along it is lower."""
        measurements = self.examination.measurements
        assert measurements.lower is not None and measurements.curvature_tolerance is not None
        is_zero_in_user_units = measurements.lower >= -measurements.curvature_tolerance
        return is_zero_in_user_units and self._curvature_descent is NO_LOWER_VALUE

    @functools.cached_property
    def _curvature_descent(self) -> Finding:
        spectrum = self._spectrum
        assert spectrum.direction is not None
        return judge_negative_curvature(
            self.examination, spectrum.direction, spectrum.least_curvature, self._deflated_rows
        )

    def search_curvature_descent(self) -> Finding:
        return self._curvature_descent

    # ---- Newton's step -----------------------------------------------------------------------------

    @functools.cached_property
    def _newton_step(self) -> NewtonStep:
        return take_newton_step(self.examination, self._spectrum, self._deflated_rows, self._preconditioner)

    def is_at_lower_bound(self) -> bool:
        """Whether the value is not above the declared lower bound."""
        examination = self.examination
        if examination.lower_bound is None or examination.value > examination.lower_bound:
            return False
        examination.measurements.value_tolerance = examination.value_rounding_error(examination.lower_bound)
        return True

    def check_remaining_decrease(self) -> Finding | None:
        """Return a finding if the value can still fall significantly, and None if the point is stationary.

        If only rounding errors make the gain of Newton's step look negligible, the finding may be "inconclusive".
        """
        examination = self.examination
        newton = self._newton_step
        examination.measurements.predicted_decrease = newton.predicted_decrease
        self._why_gain_is_negligible = explain_negligible_gain(examination, newton)

        # With a positive definite Hessian, the prediction is reliable. Otherwise line searches measure the decrease.
        may_be_singular = self._spectrum.eigenvalue_lower_bound <= 0
        is_gain_significant = self._why_gain_is_negligible is None
        if may_be_singular:
            if finding := self._measure_remaining_decrease():
                return finding
        elif is_gain_significant:
            return report_remaining_gain(examination, newton.predicted_decrease)

        is_hidden_by_rounding = self._why_gain_is_negligible is NegligibleGainReason.ROUNDING
        return self._report_insufficient_precision() if is_hidden_by_rounding and not newton.proves_minimum else None

    def _measure_remaining_decrease(self) -> Finding | None:
        """Search for lower values along the flat directions, and along Newton's step if it predicts a gain."""
        examination = self.examination
        newton = self._newton_step
        is_gain_significant = self._why_gain_is_negligible is None
        if descent := find_first_order_descent(examination, [newton.step] if is_gain_significant else [], newton):
            examination.record_descent(descent)
            return report_remaining_gain(examination, descent.decrease)

        min_decrease = examination.settings.tolerance * abs(examination.value) + examination.rise_from_rounding()
        measured_decrease = examination.value - newton.value_after_step
        if is_gain_significant and measured_decrease > max(min_decrease, 0.5 * newton.predicted_decrease):
            return report_remaining_gain(examination, measured_decrease)
        return None

    def _report_insufficient_precision(self) -> Finding:
        """Return "inconclusive" for a point at which rounding errors hide the decrease that Newton's step predicts."""
        examination = self.examination
        reason = (
            f"{examination.dtype} does not suffice: rounding errors hide a decrease of "
            f"{self._newton_step.predicted_decrease:.1e} from {examination.value:.1e}; center and scale the variables"
        )
        if examination.machine_epsilon > _LOW_PRECISION_THRESHOLD:
            reason += ", or use float64"
        return Finding(Shape.UNKNOWN, reason)

    def meets_lower_bound(self) -> bool:
        """Return whether the point is stationary, and its value equals the declared lower bound up to errors.

        The value after Newton's step may be used instead, if it is lower.
        """
        examination = self.examination
        newton = self._newton_step
        bound = examination.lower_bound
        if bound is None:
            return False

        # Only a data fit has a `magnitude`, the norm of its data. Its residuals must be negligible beside that norm.
        allowed_error = examination.value_rounding_error(bound) + _RELATIVE_GAIN_ERROR * newton.predicted_decrease
        if data_norm := examination.face.problem.objective.magnitude:
            allowed_error = min(allowed_error, (examination.settings.tolerance * data_norm) ** 2)
        examination.measurements.value_tolerance = allowed_error

        is_stationary = self._why_gain_is_negligible is not None and is_newton_step_short(examination, newton)
        return is_stationary and min(examination.value, newton.value_after_step) <= bound + allowed_error

    def check_remaining_distance(self) -> Finding | None:
        """Return "not stationary" unless Newton's step is short relative to each variable, or is only noise."""
        examination = self.examination
        newton = self._newton_step

        # Along an undeclared symmetry, the step is the ratio of two rounding errors.
        is_nearly_singular = newton.min_curvature <= examination.machine_epsilon**0.5 * examination.hessian_norm
        gains_nothing = newton.predicted_decrease <= examination.machine_epsilon * abs(examination.value)
        is_step_noise = is_nearly_singular and gains_nothing and not newton.proves_minimum
        if is_step_noise or is_newton_step_short(examination, newton):
            return None
        longest = float(np.max(np.abs(newton.step) * examination.face.units))
        reason = f"the gradient is small relative to the curvature, but a variable is still wrong by {longest:.1e}"
        return Finding(Shape.SLOPED, f"{reason}: keep minimizing")

    def measure_hessian_change(self) -> tuple[float, float]:
        return self._newton_step.hessian_change, self._newton_step.contraction

    def confirm_by_values(self, finding: Finding) -> Finding:
        """Run three last tests on a minimum or a second-order stationary point, and weaken the finding if one fails.

        1. No kink may lie between the point and the predicted minimum.
        2. At a point on kinks, the smooth pieces on all sides of the kinks must rise.
        3. A search around the point must find no lower value.
        """
        examination = self.examination
        has_newton_step = examination.measurements.predicted_decrease is not None
        newton_step = self._newton_step if has_newton_step else None
        is_local_minimum = finding.shape is Shape.RISES
        if is_local_minimum and newton_step is not None and newton_step.distance_to_minimum > self._kink_distance:
            reason = "but there is a kink closer than the predicted minimum"
            return Finding(Shape.UNKNOWN, f"all curvature is positive{self.confidence_text}, {reason}")

        # A global minimum is proved by the declared lower bound, so its pieces need no test.
        if finding.shape is not Shape.AT_LOWER_BOUND:
            objection = second_order.check_adjacent_pieces(examination, self._symmetries)
            if objection and objection.shape is not Shape.FLAT:
                return objection
            if objection and is_local_minimum:  # A piece is flat, so Newton's step proves nothing.
                finding = objection
                newton_step = None

        # Also search the directions that the spectrum has left out, unless they include normals of constraints.
        searched_rows = None if len(examination.face.normals) else self._deflated_rows
        return confirm_by_value_search(examination, finding, newton_step, searched_rows)


def _remove_subspace(basis: np.ndarray, subspace: np.ndarray) -> np.ndarray:
    """Return the orthogonal complement of `subspace` within the span of `basis`. All three have orthonormal rows."""
    # The singular values are 1 for the directions that remain, and 0 for the directions that were projected out.
    _, singular_values, rows = np.linalg.svd(basis - basis @ subspace.T @ subspace, full_matrices=False)
    return rows[singular_values > 0.5]


def _check_lower_bound(examination: Examination) -> None:
    """Refuse a declared lower bound that the value is below by more than its errors."""
    if examination.lower_bound is None or not examination.value < examination.lower_bound:
        return  # without measuring the noise, which costs calls
    scatter = _BOUND_SCATTER_MARGIN * examination.measure_scatter(_BOUND_PROBE_IN_EPSILONS)
    errors = max(examination.value_rounding_error(examination.lower_bound), scatter)
    check_lower_bound(examination.value, examination.lower_bound, examination.settings.tolerance, errors)


def _record_spectrum(examination: Examination, spectrum: Spectrum, symmetries: np.ndarray) -> None:
    """Put a spectrum of DHD into the measurements, as statements on the Hessian H in the user's units.

    D = diag(units) has entries of at least 1. So a negative lower bound on the eigenvalues of DHD holds for H too, and
    a positive one shrinks by at most the square of the largest unit.
    """
    measurements = examination.measurements
    units = examination.face.units
    max_unit = float(np.max(units))
    bound = spectrum.eigenvalue_lower_bound
    squared_length = 1.0 if spectrum.direction is None else float(np.sum((units * spectrum.direction) ** 2))

    spectrum.record_in(measurements)
    measurements.lower = bound / max_unit**2 if bound > 0 else bound  # ≤ λ_min(H)
    measurements.rayleigh = spectrum.least_curvature / squared_length
    measurements.curvature_tolerance = examination.zero_curvature
    if max_unit == 1:  # D is the identity.
        return
    if spectrum.eigendecomposition is None or examination.hessian is None:  # Bound the residual by ‖HDv‖ / ‖Dv‖.
        measurements.residual = (abs(spectrum.least_curvature) + spectrum.residual) / squared_length**0.5
        return

    # With a dense Hessian, the eigenvalues of H itself replace the estimates above.
    _, basis = spectrum.eigendecomposition
    eigenvalues = find_eigenvalues_in_user_units(examination.hessian, basis, symmetries, units)
    direct_bound = float(eigenvalues[0]) - spectrum.rounding_error - examination.product_error
    measurements.rayleigh = max(float(eigenvalues[0]), measurements.lower)
    measurements.residual = spectrum.rounding_error
    measurements.lower = max(measurements.lower, direct_bound)
    measurements.largest = float(np.max(np.abs(eigenvalues)))
    measurements.spread = float(np.ptp(eigenvalues))


def _record_negative_curvature(examination: Examination, spectrum: Spectrum, direction: np.ndarray) -> None:
    """Record the curvature along a `direction` in the user's units, with the threshold that it has passed."""
    measurements = examination.measurements
    user_direction = examination.face.units * direction
    squared_length = float(user_direction @ user_direction)
    measurements.rayleigh = spectrum.least_curvature / squared_length
    measurements.curvature_tolerance = examination.zero_curvature / squared_length
    if examination.hessian is not None and not len(examination.face.normals):
        residual = examination.hessian @ direction / examination.face.units - measurements.rayleigh * user_direction
        measurements.residual = float(np.linalg.norm(residual)) / squared_length**0.5


def _record_flat_directions(examination: Examination, spectrum: Spectrum) -> None:
    """Record a random vector in the Hessian's numerical null space and, if known, the point's projection onto it."""
    to_user_step = examination.face.to_user_step
    if spectrum.eigendecomposition is not None:
        eigenvalues, eigenvectors = spectrum.eigendecomposition
        null_basis = eigenvectors[:, eigenvalues <= max(examination.zero_curvature, eigenvalues[0])]

        # Draw in the user's variables. In the scaled ones, those without any curvature would dominate the direction.
        user_basis, _ = np.linalg.qr(to_user_step(null_basis.T).T)
        null_vector = user_basis @ examination.random.standard_normal(null_basis.shape[1])
        flat_part = null_basis @ (examination.flat_point @ null_basis)
        examination.measurements.record_flatness(flat_direction=null_vector, flat_part=to_user_step(flat_part))
    elif spectrum.direction is not None:  # Lanczos' lowest Ritz vector is a random flat direction already.
        examination.measurements.record_flatness(flat_direction=to_user_step(spectrum.direction))
