"""The measurements for the verdict rule, from factorizations of the Hessian of a quadratic model."""

import functools
from typing import NamedTuple

import numpy as np

from ...problem.active_set import ActiveSetModel, max_absolute_row_sum
from ...problem.differences import Numerical
from ...problem.factor import Factor
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.linearization import Slacks
from ...problem.matrices import Matrix
from ...rounding import POINT_ERROR_IN_EPSILONS
from ..kkt.feasibility import Feasibility
from ..kkt.zero_minimum import NEGLIGIBLE_VALUE
from ..measurements import Finding, LowerPoint, Measurements, Shape
from ..rule import (
    AT_LOWER_BOUND,
    NO_LOWER_VALUE,
    CurvatureSign,
    Evidence,
    describe_saddle,
    is_gain_negligible,
    is_step_short,
    length_scales,
)
from .hessian_fields import EIGENVALUE_ERROR_MARGIN, hessian_in_user_variables, record_curvature_bound, record_hessian
from .model_values import NOISE_MARGIN_FOR_SEARCHES, cancellation_over, find_lowest_point, rises_as_predicted

__all__ = ["FactorizationEvidence", "measure_feasibility"]

_RISE_FACTORS = (1.0, 1e3, 1e6, 1e9, 1e12)  # of the least rise that can be measured, tried in turn
_MAX_HESSIAN_ERROR = 0.1  # beside a curvature of 1; second differences with larger errors say nothing
_MAX_SHIFT = 1e6  # no eigenvalue of an equilibrated Hessian comes near it
_SADDLE_ITERATIONS = 20  # the shift is below twice |λ_min|, so each halves the part of the positive eigenvalues
# change of the Hessian along a step within which the step measures the distance to the minimum
_MAX_HESSIAN_CHANGE_NEAR_ZERO = 0.02

# Margins for estimated errors.
_NOISE_MARGIN_FOR_PREDICTIONS = 3  # times the value's noise, which a predicted decrease must exceed
_VALUE_ERROR_IN_EPSILONS = 10  # the relative rounding error of the value
_BOUND_ERROR_IN_EPSILONS = 100  # the relative rounding error of a declared lower bound
_RELATIVE_GAIN_ERROR = 0.01  # of the decrease that Newton's step predicts
_MAX_SPURIOUS_GAIN_RATIO = 100  # the gradient's error excuses at most this many times the otherwise negligible gain

# Curvatures of the equilibrated Hessian, whose typical curvature is 1.
_TYPICAL_CURVATURE = 1.0
_TINY_CURVATURE = 1e-8
_ESTIMATE_DIVISORS = (2, 50)  # an estimate of the least curvature, divided by each, is tried as a lower bound
_MAX_TANGENT_RESIDUAL = 1e-4  # ‖Jacobian · v‖ up to which a unit vector v runs along the constraints

# Near a minimum of value 0.
_NEGLIGIBLE_STEP = 1e-9  # absolute
_MIN_GAIN_FRACTION = 0.1  # of the value; toward the minimum of |x|ᵖ, Newton's step predicts at least half

_KANTOROVICH_FACTOR = 1.2  # bounds the distance to the minimum in Newton steps, if the Hessian changes by at most ¼


def _named_multipliers(model: ActiveSetModel) -> dict[str, float]:
    """Return the multipliers of the active bounds and constraints, by name and with the signs of a certificate."""
    problem = model.problem
    held = np.flatnonzero(~model.is_free & (problem.lower < problem.upper))
    of_bounds = {problem.names[i]: float(model.lagrangian_gradient[i]) for i in held}
    return of_bounds | {f"constraint {i}": -float(model.multipliers[i]) for i in np.flatnonzero(model.is_active)}


def measure_feasibility(model: ActiveSetModel) -> Feasibility | None:
    """Return how well the constraints hold at the point of a model, or None if there are none."""
    constraints = model.problem.constraints
    if constraints is None:
        return None
    values = constraints.function.values(model.x)
    slacks = Slacks(values - constraints.lower_limits, constraints.upper_limits - values)
    return Feasibility(slacks, model.constraint_jacobian, model.x, model.problem.machine_epsilon)


class _NewtonStep(NamedTuple):
    change: np.ndarray  # of x
    multipliers: np.ndarray  # after the step
    predicted_decrease: float


class FactorizationEvidence(Evidence):
    """Evidence from factorizations of the Hessian. Curvatures are in the model's coordinates, so about 1."""

    _factor: Factor  # of the Hessian, shifted to be positive definite; `classify_curvature` sets it

    def __init__(self, model: ActiveSetModel, tolerance: float, curvature_tolerance: float):
        """Record the measurements of first order. The curvature is measured on demand."""
        self.model = model
        self.problem = model.problem
        self.tolerance = tolerance
        self.curvature_tolerance = curvature_tolerance
        self._feasibility = measure_feasibility(model)
        self.measurements = Measurements(
            value=model.value,
            tolerance=tolerance,
            dimension=max(model.num_free - model.num_active, 0),
            gradient_norm=float(np.linalg.norm(model.lagrangian_gradient[model.is_free])),
            lower_bound=self.problem.lower_bound,
            multipliers=_named_multipliers(model),
            infeasibility=self._feasibility.infeasibility if self._feasibility else None,
        )
        self.lower_point: LowerPoint | None = None

        # `classify_curvature` sets these.
        self._proved_curvature = 0.0  # a positive lower bound, if there is one
        self._lowest_direction: np.ndarray | None = None  # with that bound, unless the point is a vertex
        self._value_noise = 0.0
        self._error_from_rounding_x = 0.0

    def check_first_order(self) -> Finding | None:
        """Return a finding if the point is infeasible, or if its value or its derivatives are not finite."""
        model = self.model
        if not np.isfinite(model.value):
            return Finding(Shape.SLOPED, "the value is not finite here")

        if self._feasibility and self._feasibility.infeasibility > self.tolerance:
            return Finding(Shape.SLOPED, self._feasibility.describe_violation(self.tolerance))

        if model.num_free and not model.is_finite:
            return self._judge_without_derivatives("the derivatives are not finite here")
        return None

    def _judge_without_derivatives(self, reason: str) -> Finding:
        """The finding where the derivatives are of no use: only a declared lower bound can decide."""
        if self.model.value == self.problem.lower_bound:
            return AT_LOWER_BOUND
        return Finding(Shape.UNKNOWN, reason)

    # ---- curvature ---------------------------------------------------------------------------------

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Find the sign of the least curvature, from the shift that makes the Hessian positive definite.

        The factorization of the scaled Hessian plus shift · I succeeds only if this matrix is positive definite along
        the active constraints. The successful factorization is kept in `self._factor`.
        """
        model = self.model
        measurements = self.measurements
        if not model.num_free:
            return CurvatureSign.NO_DIRECTION
        hessian = hessian_in_user_variables(model)
        self._estimate_value_errors(hessian)
        record_hessian(measurements, model, hessian, self.curvature_tolerance)
        curvatures = np.full(len(model.x), np.inf)
        curvatures[model.is_free] = np.abs(hessian.diagonal())
        measurements.record_flatness(curvatures=curvatures)

        if self._prove_positive_definite():
            return CurvatureSign.POSITIVE
        if model.eigenvalue_error > _MAX_HESSIAN_ERROR:
            reason = "second differences do not agree: a kink at this point, or a function too inexact for them"
            return self._judge_without_derivatives(reason)._replace(obstacle="kink")

        # The curvature counts as 0 if a shift up to `max_flat_shift` makes the Hessian positive definite. Try a tiny
        # shift first, because a smaller shift distorts Newton's step less.
        error_allowance = EIGENVALUE_ERROR_MARGIN * model.eigenvalue_error
        max_flat_shift = self.curvature_tolerance + error_allowance
        tiny_shift = min(_TINY_CURVATURE + error_allowance, max_flat_shift)
        factor = model.factorize_shifted(tiny_shift) or model.factorize_shifted(max_flat_shift)
        if factor is not None:
            # Rounding errors can let a factorization succeed wrongly, so it is verified with a factor of 2 to spare.
            if not model.proves_curvature_above(-2 * max_flat_shift):
                return Finding(Shape.UNKNOWN, "the factorization of the Hessian is too inexact for a verdict")
            self._factor = factor
            measurements.lower = -(measurements.curvature_tolerance or 0.0)
            self._record_flat_part()
            return CurvatureSign.FLAT

        # The curvature is negative. Double the shift until a factorization exists, which then yields the direction.
        shift = 2 * max_flat_shift
        while shift <= _MAX_SHIFT:
            factor = model.factorize_shifted(shift)
            if factor is not None:
                self._factor = factor
                return CurvatureSign.NEGATIVE
            shift *= 2
        return Finding(Shape.UNKNOWN, "the Hessian could not be factorized")

    def _record_flat_part(self) -> None:
        """Record the point's projection onto the direction of least curvature, along which it may have run away."""
        scaled_direction, _ = self.model.estimate_min_curvature(self._factor)
        direction = self.model.step_to_user_units(scaled_direction)
        flat_part = direction * (direction @ self.model.x) / (direction @ direction)
        self.measurements.record_flatness(flat_part=flat_part, flat_direction=direction)

    def _estimate_value_errors(self, hessian: Matrix) -> None:
        """Estimate two errors of the objective's value: the effect of rounding x, and the noise of an evaluation.

        At a minimum, the value rises by about ½ Σ |Hᵢᵢ| δᵢ² if each free variable is off by δᵢ.
        """
        model = self.model
        function = self.problem.objective.function
        epsilon = max(self.problem.machine_epsilon, function.output_epsilon if isinstance(function, Numerical) else 0)
        variable_errors = POINT_ERROR_IN_EPSILONS * epsilon * np.abs(model.x[model.is_free])
        self._error_from_rounding_x = 0.5 * float(np.abs(hessian.diagonal()) @ variable_errors**2)
        rounding_error = _VALUE_ERROR_IN_EPSILONS * self.problem.machine_epsilon * abs(model.value)
        self._value_noise = self.problem.objective.noise(model.x) + rounding_error + cancellation_over(model, model.x)

    def _prove_positive_definite(self) -> bool:
        """Try to prove a positive lower bound on the curvature along the active constraints, and return the success.

        Inverse iteration estimates the least curvature. A shifted factorization then proves a fraction of that
        estimate. On success, the factorization, the bound and the direction of least curvature are stored.
        """
        model = self.model
        factor = model.factorize_shifted(self.problem.machine_epsilon)
        if factor is None:  # The Hessian is not positive definite, even with this tiny shift.
            return False

        # If the direction is not tangent to the active constraints, no tangent exists: the point is a vertex. There any
        # lower bound on the curvature holds, so a typical value serves as the candidate.
        direction, estimate = model.estimate_min_curvature(factor)
        has_active_constraints = model.num_active > 0
        is_vertex = has_active_constraints and np.linalg.norm(model.jacobian @ direction) > _MAX_TANGENT_RESIDUAL
        candidates = [_TYPICAL_CURVATURE] if is_vertex else [estimate / divisor for divisor in _ESTIMATE_DIVISORS]
        above_errors = [bound for bound in candidates if bound > 2 * model.eigenvalue_error]
        curvature_bound = next(filter(model.proves_curvature_above, above_errors), None)
        if curvature_bound is None:
            return False

        self._factor = factor
        self._proved_curvature = curvature_bound - model.eigenvalue_error

        # Inexact multipliers can turn a curvature of 0 into a tiny positive one, until Newton's method has converged.
        may_be_spurious = has_active_constraints and curvature_bound < _TINY_CURVATURE
        if may_be_spurious and (self._has_significant_gain() or not self._is_newton_step_short()):
            self._proved_curvature = 0.0
            del self._newton_step  # The cached step belongs to this factorization.
            return False

        self._lowest_direction = None if is_vertex else direction
        record_curvature_bound(self.measurements, model, self._proved_curvature, self._lowest_direction)
        return True

    def _is_newton_step_short(self) -> bool:
        """Return whether Newton's step is small beside each variable."""
        return bool(is_step_short(self._newton_step.change, self.model.x, self.tolerance))

    @property
    def _is_positive_definite(self) -> bool:
        """Whether a positive lower bound on the curvature has been proved."""
        return bool(self._proved_curvature)

    def _has_inexact_gradient(self) -> bool:
        """Return whether the gradient has an error, as it does with finite differences."""
        return bool(self.problem.objective.gradient_error(self.model.x).any())

    # ---- Newton's step -----------------------------------------------------------------------------

    @functools.cached_property
    def _newton_step(self) -> _NewtonStep:
        """Newton's step, with the decrease that it promises."""
        model = self.model
        step, multipliers = model.newton_step(self._factor)
        complementarity = abs(float(model.multipliers[model.is_active] @ model.constraint_residuals))
        gain = 0.5 * abs(float(model.gradient @ step)) + complementarity
        return _NewtonStep(model.step_to_user_units(step), multipliers, gain)

    def _has_significant_gain(self) -> bool:
        """Return whether the decrease (gain) that Newton's step predicts exceeds the relative tolerance and the errors.

        A point that is very close to a minimum of value 0 is an exception. Its gain is never significant.
        """
        model = self.model
        errors = self._error_from_rounding_x + _NOISE_MARGIN_FOR_PREDICTIONS * self._value_noise
        errors += _NOISE_MARGIN_FOR_PREDICTIONS * cancellation_over(model, self._newton_step.change)

        # An inexact gradient predicts a gain even at a minimum. Allow for this spurious gain, but only up to a cap, so
        # that a very inexact gradient cannot make every point pass.
        gradient_error = self.problem.objective.gradient_error(model.x)
        if gradient_error.any():
            max_spurious_gain = _MAX_SPURIOUS_GAIN_RATIO * (self.tolerance * abs(model.value) + errors)
            errors += min(self._estimate_spurious_gain(gradient_error), max_spurious_gain)

        if is_gain_negligible(self._newton_step.predicted_decrease, model.value, self.tolerance, errors):
            return False
        return not self._is_near_zero_minimum()

    def _estimate_spurious_gain(self, gradient_error: np.ndarray) -> float:
        """Estimate the decrease that Newton's step promises only because of the gradient's error e, as 4 eᵀH⁻¹e."""
        # Only the magnitudes of e are known, so e gets pseudorandom signs.
        signs = np.sign(np.sin(1.0 + np.arange(len(gradient_error)) ** 2))
        scaled_error = self.model.gradient_to_model_units(gradient_error * signs)

        # The KKT system also has a row for each active constraint.
        right_side = np.concatenate([scaled_error, np.zeros(self.model.num_active)])
        return 4 * abs(float(right_side @ self._factor.solve(right_side)))

    def _is_near_zero_minimum(self) -> bool:
        """Return whether the point is so close to a minimum of value 0 that it counts as being there.

        Near such a minimum, the decrease that Newton's step predicts is never small relative to the value. So the
        length of the step decides instead.
        """
        model = self.model
        step_sizes = np.abs(self._newton_step.change)
        if np.max(step_sizes) <= _NEGLIGIBLE_STEP and abs(model.value) <= NEGLIGIBLE_VALUE:
            return True

        # Reject if the step removes only a small part of the value, since the value at the minimum is then not 0.
        if self._newton_step.predicted_decrease < _MIN_GAIN_FRACTION * abs(model.value):
            return False

        # Accept a step that is too short for finite differences to resolve. The relative error of the Hessian's
        # eigenvalues serves as their resolution, capped at the tolerance for steps.
        step_tolerance = self.tolerance**0.5
        relative_resolution = min(model.eigenvalue_error, step_tolerance)
        capped_magnitudes = np.minimum(np.abs(model.x), 1)
        if self._has_inexact_gradient() and np.all(step_sizes <= relative_resolution * capped_magnitudes):
            return True

        # The last test needs a positive definite Hessian, and coordinates that only rescale each variable.
        has_mixed_coordinates = model.whitening_basis is not None
        if not self._is_positive_definite or has_mixed_coordinates:
            return False

        if not self._is_sublevel_set_small(step_tolerance):
            return False
        return self._relative_hessian_change <= _MAX_HESSIAN_CHANGE_NEAR_ZERO

    def _is_sublevel_set_small(self, relative_tolerance: float) -> bool:
        """Return whether all points that the quadratic model puts below the current value are close to its minimum.

        The width of this set along each variable is compared with the length scale of that variable. The test needs a
        proved positive curvature, in coordinates that are not whitened.
        """
        model = self.model
        newton_step, _, gain = self._newton_step
        widths = np.sqrt(2 * gain / self._proved_curvature) * model.scales

        x = model.x[model.is_free]
        step = newton_step[model.is_free]
        minimum = x + step
        minimum_error = 0.3 * np.abs(step) + 100 * self.problem.machine_epsilon * np.linalg.norm(x)
        is_nonzero_at_minimum = np.abs(minimum) > minimum_error
        lengths = length_scales(np.maximum(np.abs(x), np.abs(minimum)), 1 / model.scales, is_nonzero_at_minimum)
        return bool(np.all(widths <= relative_tolerance * lengths))

    def check_remaining_decrease(self) -> Finding | None:
        """Return a finding if the value can still fall significantly, and None if the point is stationary.

        With a positive definite Hessian, the decrease (gain) that Newton's step predicts decides.
        """
        predicted_gain = self._newton_step.predicted_decrease
        self.measurements.predicted_decrease = predicted_gain
        self.measurements.record_flatness(newton_step=self._newton_step.change)
        if not self._is_positive_definite:
            return self._check_decrease_with_singular_hessian()
        return self._report_gain(predicted_gain) if self._has_significant_gain() else None

    def _check_decrease_with_singular_hessian(self) -> Finding | None:
        """Return a finding if the value can still fall at a point whose Hessian is singular, and otherwise None.

        Newton's step then comes from a regularized Hessian, so in doubtful cases a line search tests its prediction.
        """
        model = self.model
        step, _, predicted_decrease = self._newton_step

        # If the value itself is below its noise, finite differences predict a gain that does not exist.
        is_value_in_noise = abs(model.value) < self.problem.objective.noise(model.x)
        has_inexact_gradient = self._has_inexact_gradient()
        is_prediction_noise = is_value_in_noise and has_inexact_gradient
        if not self._has_significant_gain() or is_prediction_noise:
            # Case 1: no real decrease is predicted. But regularization shortens the step, so try longer steps.
            return self._search_along(step) if np.abs(step).max() > 0 and not self.meets_lower_bound() else None

        # Case 2: finite differences predict a decrease. Their error may be the cause, so a line search must confirm it.
        if has_inexact_gradient and step.any():
            reason = "differences show a slope, but no value along it is lower: a kink, or the edge of a plateau"
            return self._search_along(step) or Finding(Shape.UNKNOWN, reason, obstacle="kink")

        # Case 3: the predicted decrease can be trusted.
        return self._report_gain(predicted_decrease)

    def _search_along(self, step: np.ndarray) -> Finding | None:
        """Return "not stationary" if the value falls significantly in the direction of a step, and else None."""
        self.lower_point = self._find_lower_point([step], self.tolerance)
        return None if self.lower_point is None else self._report_gain(self.lower_point.decrease)

    def _report_gain(self, gain: float) -> Finding:
        """Return the finding for a point from which the value can still fall by `gain`."""
        return Finding(Shape.SLOPED, f"the value can still fall by {gain:.1e}: keep minimizing")

    def meets_lower_bound(self) -> bool:
        """Return whether the value equals the lower bound that the user has declared, up to its errors.

        With a positive definite Hessian, Newton's step must be short, and the value predicted after the step is
        compared. The allowed error is recorded as the certificate's `value_tolerance`.
        """
        bound = self.problem.lower_bound
        if bound is None:
            return False
        if self._is_positive_definite and not self._is_newton_step_short():
            return False

        predicted_decrease = self._newton_step.predicted_decrease if self._is_positive_definite else 0.0
        allowed_error = self._allowed_error_at_bound(bound, predicted_decrease)
        self.measurements.value_tolerance = allowed_error

        is_bound_refuted = self.model.value < bound - allowed_error
        return not is_bound_refuted and self.model.value - predicted_decrease <= bound + allowed_error

    def _allowed_error_at_bound(self, bound: float, predicted_decrease: float) -> float:
        """Return by how much the value after Newton's step may differ from the lower `bound` and still meet it."""
        bound_error = _BOUND_ERROR_IN_EPSILONS * self.problem.machine_epsilon * abs(bound)
        prediction_error = _RELATIVE_GAIN_ERROR * predicted_decrease
        total_error = bound_error + self._error_from_rounding_x + self._value_noise + prediction_error

        # Only a data fit has a `magnitude`, the norm of its data. Its residuals must be negligible beside that norm.
        data_norm = self.problem.objective.magnitude
        return min(total_error, (self.tolerance * data_norm) ** 2) if data_norm else total_error

    def check_remaining_distance(self) -> Finding | None:
        """Return "not stationary" unless Newton's step is short beside each variable."""
        if self._is_newton_step_short():
            return None
        longest = np.max(np.abs(self._newton_step.change))
        reason = f"the gradient is small, but a variable is still wrong by {longest:.1e}"
        return Finding(Shape.SLOPED, f"{reason}: keep minimizing; there may be no minimum")

    @property
    def _newton_step_plus_rounding(self) -> np.ndarray:
        """Newton's step, lengthened by the rounding of the point."""
        change = self._newton_step.change
        rounding_errors = 10 * self.problem.machine_epsilon * np.abs(self.model.x) * self.model.is_free
        return change + np.where(change < 0, -rounding_errors, rounding_errors)

    @functools.cached_property
    def _relative_hessian_change(self) -> float:
        """The change of the Hessian along Newton's step beyond its error, relative to the least curvature."""
        model = self.model
        end_of_step = self.problem.clip_to_bounds(model.x + self._newton_step_plus_rounding)
        hessian_after = model.hessian_at(end_of_step, self._newton_step.multipliers)
        change = max_absolute_row_sum(model.scale_matrix(hessian_after - model.unscaled_hessian))
        return max(change - model.eigenvalue_error, 0) / self._proved_curvature

    def measure_hessian_change(self) -> tuple[float, float]:
        return self._relative_hessian_change, 0.0

    # ---- values around the point -------------------------------------------------------------------

    def confirm_by_values(self, finding: Finding) -> Finding:
        """Check a finding that rests on a positive definite Hessian against values around the point.

        Return "inconclusive" if the values do not rise as the Hessian predicts, and otherwise the finding. For a local
        minimum, also record a bound on the distance to the exact minimum, from Kantorovich's theorem.
        """
        if not self._is_positive_definite or finding.shape is Shape.AT_LOWER_BOUND:
            return finding
        direction = self._lowest_direction  # of the least curvature; None at a vertex, where no direction is free
        target_rises = self._choose_target_rises()
        if direction is not None and not rises_as_predicted(self.model, self._factor, direction, target_rises):
            reason = "the values around the point do not rise as the derivatives say: it may be a kink"
            return Finding(Shape.UNKNOWN, reason, obstacle="kink")
        if finding.shape is not Shape.RISES:
            return finding

        step_length = float(np.linalg.norm(self._newton_step_plus_rounding))
        self.measurements.distance = _KANTOROVICH_FACTOR * step_length
        return finding._replace(reason=self.vertex_reason) if direction is None else finding

    def _choose_target_rises(self) -> list[float]:
        """Return rises of the value that are well above its errors, at which the quadratic model can be tested."""
        value_size = abs(self.model.value)
        measurable_rise = 1e3 * (self._value_noise + self._newton_step.predicted_decrease) + self._error_from_rounding_x
        min_rise = max(1e-9 * value_size, measurable_rise, 1e-280)

        # A value near 0 may be a difference of terms of unknown size, so much larger rises are tried too.
        is_near_zero = min_rise > 1e-8 * value_size
        factors = _RISE_FACTORS if is_near_zero else _RISE_FACTORS[:2]
        rises = [min_rise * factor for factor in factors]
        if min_rise < 1e-24:
            rises.append(1e-12)
        return rises

    def search_curvature_descent(self) -> Finding:
        """Find a direction of negative curvature by inverse iteration, and run a line search along that direction.

        The curvature and any lower point are recorded in the measurements. If Newton's step predicts a
        significant decrease, the point is no saddle, and the finding is "not stationary".
        """
        model = self.model
        measurements = self.measurements

        has_exact_eigenvalues = model.num_free <= MAX_DENSE_VARIABLES
        if has_exact_eigenvalues:
            least_eigenvalue = measurements.rayleigh or 0.0
            rounding_error = measurements.residual or 0.0
            measurements.lower = least_eigenvalue - rounding_error - measurements.product_error  # ≤ λ_min

        # A saddle needs an accurate direction, and thus more iterations. Elsewhere any direction of descent will do.
        is_stationary = not self._has_significant_gain()
        if is_stationary:
            scaled_direction, scaled_curvature = model.estimate_min_curvature(self._factor, _SADDLE_ITERATIONS)
        else:
            scaled_direction, scaled_curvature = model.estimate_min_curvature(self._factor)
        direction = model.step_to_user_units(scaled_direction)
        curvature = scaled_curvature / float(direction @ direction)
        measurements.rayleigh = curvature  # the Rayleigh quotient of the direction, in the user's units
        measurements.curvature_tolerance = self.curvature_tolerance / float(direction @ direction)

        if scaled_curvature < 0:
            self.lower_point = self._find_lower_point([direction, -direction], tolerance=0.0)

        if is_stationary:
            return Finding(Shape.CURVES_DOWN, describe_saddle(curvature)) if self.lower_point else NO_LOWER_VALUE
        decrease = self._newton_step.predicted_decrease
        return Finding(Shape.SLOPED, f"negative curvature, and the value can fall by {decrease:.1e}: keep minimizing")

    def _find_lower_point(self, directions: list[np.ndarray], tolerance: float) -> LowerPoint | None:
        """Run a line search along each of the `directions`, and return the lowest feasible point, or None.

        The decrease must exceed `tolerance` · |value| plus the errors of the value.
        """
        value = self.model.value
        noise_allowance = NOISE_MARGIN_FOR_SEARCHES * self._value_noise
        merit_to_beat = value - tolerance * abs(value) - noise_allowance - self._error_from_rounding_x
        x = find_lowest_point(self.model, self._factor, directions, merit_to_beat)
        return None if x is None else LowerPoint(x, value - self.problem.objective.value(x))
