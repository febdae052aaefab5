"""The certificate of a minimum from factorizations of the Hessian: dense or sparse, of any size.

The inertia of the shifted KKT matrix bounds the curvature along the active constraints from below. Values around the
point must then rise as the model says, which wrong derivatives and kinks do not.
"""

from __future__ import annotations

import dataclasses
import functools
import time
from typing import Any, NamedTuple

import numpy as np

from ...core.objectives.constrained import describe_dependent_constraints
from ...core.results.calls import Calls
from ...core.results.certificate import Certificate, Verdict
from ..problem.active_set import ActiveSetModel, max_absolute_row_sum, variable_sizes_of
from ..problem.factor import Factor
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.matrices import Matrix, dense, submatrix
from .rule import (
    CurvatureDescent,
    CurvatureSign,
    Evidence,
    Finding,
    decide_verdict,
    default_tolerance,
    is_gain_negligible,
    is_step_short,
    length_scales,
)

__all__ = ["certify_by_factorization", "note_dependent_constraints"]

_MAX_RISE_ERROR = 0.3  # of the measured rise relative to the model's; a kink or a wrong derivative is off by far more
_RISE_FACTORS = (1.0, 1e3, 1e6, 1e9, 1e12)  # of the least rise that can be measured, tried in turn
_MAX_HESSIAN_ERROR = 0.1  # beside a curvature of 1; second differences with larger errors say nothing
_MAX_SHIFT = 1e6  # no eigenvalue of an equilibrated Hessian comes near it
_SADDLE_ITERATIONS = 20  # the shift is below twice |λ_min|, so each halves the part of the positive eigenvalues
_MAX_CHANGE_BESIDE_ZERO = (
    0.02  # change of the Hessian along a step within which the step measures the distance to the minimum
)
_MAX_CHORD_STEPS = 8  # back to the constraints; each gains as many digits as the step is short


def certify_by_factorization(
    model: ActiveSetModel, tolerance: float | None = None, curvature_tolerance: float = 1e-4
) -> Certificate:
    """Certify the point of a quadratic model, with the tolerances of `certify`.

    A weakly active bound or inequality, whose multiplier is negligible, may hide negative curvature. So a minimum is
    tested again with such constraints released. The second certificate counts if it has found a lower point, or a flat
    direction that only an uncertain multiplier had blocked.
    """
    problem = model.problem
    if tolerance is None:
        tolerance = default_tolerance(problem.rounding)

    with np.errstate(all="ignore"):
        certificate = _certify_model(model, tolerance, curvature_tolerance)
        if not certificate.is_minimum or not certificate.multipliers:
            return certificate

        # A bound's multiplier is the Lagrangian's gradient. Subtracting its error gives the least possible magnitude.
        min_bound_multipliers = np.abs(model.lagrangian_gradient) - 10 * problem.objective.gradient_error(model.x)
        is_weak_bound, is_weak_constraint = _find_weakly_active(model, min_bound_multipliers, tolerance)
        if not (is_weak_bound.any() or is_weak_constraint.any()):
            return certificate

        strong_multipliers = np.where(is_weak_constraint, 0, model.multipliers)
        released_model = ActiveSetModel(problem, model.x, strong_multipliers, may_be_held=~is_weak_bound)
        released = _certify_model(released_model, tolerance, curvature_tolerance)

    has_uncertain_bound = bool(np.any(is_weak_bound & (min_bound_multipliers < 0)))
    is_flat = has_uncertain_bound and released.verdict is Verdict.SECOND_ORDER_STATIONARY
    has_lower_point = released.step is not None
    if has_lower_point or (is_flat and certificate.verdict is Verdict.LOCAL_MINIMUM):
        return released
    return certificate


def _find_weakly_active(
    model: ActiveSetModel, bound_multipliers: np.ndarray, tolerance: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return masks of the active bounds and of the active inequality constraints whose multipliers are negligible.

    A multiplier is negligible if it changes the value by at most tolerance · |f| when each variable moves by its size.
    """
    problem = model.problem
    sizes = variable_sizes_of(model.x)
    negligible_change = tolerance * abs(model.value)

    is_active_bound = ~model.is_free & (problem.lower < problem.upper)
    is_weak_bound = is_active_bound & (bound_multipliers * sizes <= negligible_change)

    value_changes = np.abs(model.multipliers) * (abs(model.constraint_jacobian) @ sizes)
    is_weak_constraint = model.is_active & (value_changes <= negligible_change)
    if problem.constraints is not None:
        is_inequality = problem.constraints.least < problem.constraints.most
        is_weak_constraint &= is_inequality
    return is_weak_bound, is_weak_constraint


def _certify_model(model: ActiveSetModel, tolerance: float, curvature_tolerance: float) -> Certificate:
    """Apply the verdict rule to one model, and count its calls and its time."""
    clock = time.perf_counter()
    problem = model.problem
    calls_before = problem.objective.calls.copy()
    evidence = _FactorizationEvidence(model, tolerance, curvature_tolerance)
    verdict, reason, _ = decide_verdict(evidence)
    x = problem.rebuild(problem.tree(model.x))
    calls = Calls(**(problem.objective.calls - calls_before))
    seconds = time.perf_counter() - clock
    return Certificate(
        verdict, reason, x, tolerance=tolerance, calls=calls, seconds=seconds, **evidence.certificate_fields
    )


def _named_multipliers(model: ActiveSetModel) -> dict[str, float]:
    """Return the multipliers of the active bounds and constraints, by name and with the signs of a certificate."""
    problem = model.problem
    held = np.flatnonzero(~model.is_free & (problem.lower < problem.upper))
    of_bounds = {problem.names[i]: float(model.lagrangian_gradient[i]) for i in held}
    return of_bounds | {f"constraint {i}": -float(model.multipliers[i]) for i in np.flatnonzero(model.is_active)}


def note_dependent_constraints(certificate: Certificate, model: ActiveSetModel) -> Certificate:
    """Add to the reason at a feasible point which of its constraints repeat each other."""
    if model.problem.constraints is None or not model.infeasibility <= certificate.tolerance:
        return certificate
    repeated = _describe_dependent_constraints(model)
    return dataclasses.replace(certificate, reason=f"{certificate.reason}; {repeated}") if repeated else certificate


def _describe_dependent_constraints(model: ActiveSetModel) -> str:
    """Which constraints repeat or contradict each other, in words, where they are few enough to find out."""
    constraints = model.problem.constraints
    assert constraints is not None
    excess = constraints.excess(model.x) * (model.relative_violations > 1e-6)
    is_binding = (constraints.least == constraints.most) | (excess != 0)
    if np.count_nonzero(is_binding) > MAX_DENSE_VARIABLES or len(model.x) > MAX_DENSE_VARIABLES:
        return ""
    return describe_dependent_constraints(
        dense(submatrix(model.constraint_jacobian, is_binding, None)), excess[is_binding], np.flatnonzero(is_binding)
    )


class _NewtonStep(NamedTuple):
    change: np.ndarray  # of x
    multipliers: np.ndarray  # after the step
    predicted_decrease: float


class _FactorizationEvidence(Evidence):
    """Evidence from factorizations of the Hessian. Curvatures are in the model's coordinates, so about 1."""

    _factor: Factor  # of the Hessian, shifted to be positive definite; `curvature` sets it

    def __init__(self, model: ActiveSetModel, tolerance: float, curvature_tolerance: float):
        """Record the first-order fields of the certificate. The curvature is measured on demand.

        `model` is the quadratic model at the point, along its active bounds and constraints. `model.is_free` masks the
        variables that no bound holds, and `num_active` counts the active constraints.
        """
        self.model = model
        self.problem = model.problem
        self.tolerance = tolerance
        self.curvature_tolerance = curvature_tolerance
        self.certificate_fields: dict[str, Any] = {
            "value": model.value,
            "lower_bound": self.problem.lower_bound,
            "multipliers": _named_multipliers(model),
            "gradient_norm": float(np.linalg.norm(model.lagrangian_gradient[model.is_free])),
            "gradient_scale": np.nan,
            "dimension": max(model.num_free - model.num_active, 0),
            "infeasibility": model.infeasibility if self.problem.constraints else None,
        }

        self._proved_curvature = 0.0  # a positive lower bound on the curvature, once one is proved
        self._lowest_direction: np.ndarray | None = None  # about that of the least curvature; None at a vertex
        self._value_noise = 0.0  # the error of the value
        self._rounding_rise = 0.0  # by how much rounding the point raises the value

    def check_first_order(self) -> Finding | None:
        """Return a finding if the point is infeasible, or if its value or its derivatives are not finite."""
        model = self.model
        if not np.isfinite(model.value):
            return Finding(Verdict.NOT_STATIONARY, "the value is not finite here")

        if model.infeasibility > self.tolerance:
            assert self.problem.constraints is not None
            contradiction = _describe_dependent_constraints(model)  # a sentence about conflicting constraints, or empty
            worst = int(np.argmax(model.relative_violations))
            violation = abs(self.problem.constraints.excess(model.x)[worst])
            reason = f"constraint {worst} is off by {violation:.2g}"
            return Finding(Verdict.NOT_STATIONARY, f"{reason}, since {contradiction}" if contradiction else reason)

        if model.num_free and not model.is_finite:
            return self._judge_without_derivatives("the derivatives are not finite here")
        return None

    def _judge_without_derivatives(self, reason: str) -> Finding:
        """The finding where the derivatives are of no use: only a declared lower bound can decide."""
        if self.model.value == self.problem.lower_bound:
            return Finding(Verdict.GLOBAL_MINIMUM, "the value meets the declared lower bound")
        return Finding(Verdict.INCONCLUSIVE, reason)

    # ---- curvature ---------------------------------------------------------------------------------

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Find the sign of the least curvature, from the shift that makes the Hessian positive definite.

        The factorization of the scaled Hessian plus shift · I succeeds only if this matrix is positive definite along
        the active constraints. The successful factorization is kept in `self._factor`.

        Return the sign, or a `Finding` if the sign cannot be determined.
        """
        model = self.model
        if not model.num_free:
            return CurvatureSign.NO_DIRECTION
        self._record_hessian_fields()
        if self._prove_positive_definite():
            return CurvatureSign.POSITIVE
        if model.eigenvalue_error > _MAX_HESSIAN_ERROR:
            reason = "second differences do not agree: a kink at this point, or a function too inexact for them"
            self.certificate_fields["obstacle"] = "kink"
            return self._judge_without_derivatives(reason)

        # The curvature is flat if a shift within the tolerance suffices. A tiny one gives the better Newton step.
        flat_shift = self.curvature_tolerance + 3 * model.eigenvalue_error
        tiny_shift = min(1e-8 + 3 * model.eigenvalue_error, flat_shift)
        factor = model.factorize_shifted(tiny_shift) or model.factorize_shifted(flat_shift)
        if factor is not None:
            if not model.proves_curvature_above(-2 * flat_shift):
                return Finding(Verdict.INCONCLUSIVE, "the factorization of the Hessian is too inexact for a verdict")
            self._factor = factor
            self.certificate_fields["lower"] = -self.certificate_fields["curvature_tolerance"]
            return CurvatureSign.FLAT

        # The curvature is negative. Double the shift until a factorization exists, which then yields the direction.
        shift = 2 * flat_shift
        while shift <= _MAX_SHIFT:
            factor = model.factorize_shifted(shift)
            if factor is not None:
                self._factor = factor
                return CurvatureSign.NEGATIVE
            shift *= 2
        return Finding(Verdict.INCONCLUSIVE, "the Hessian could not be factorized")

    def _record_hessian_fields(self) -> None:
        """Record the Hessian's eigenvalues and errors in the user's units, and estimate the errors of the value."""
        model = self.model
        fields = self.certificate_fields
        eps = self.problem.rounding
        hessian = model.unscaled_hessian

        # The model of a fit has whitened coordinates, whose axes are the columns of `whitening_basis`. Undo this.
        if model.whitening_basis is not None:
            inverse_basis = np.linalg.inv(model.whitening_basis[model.is_free])
            hessian = inverse_basis.T @ hessian @ inverse_basis

        # The value rises by ½ Σ |Hᵢᵢ| δᵢ² if each variable is off by δᵢ, here 30 rounding errors.
        sizes = np.abs(model.x[model.is_free])
        self._rounding_rise = 0.5 * float(np.abs(hessian.diagonal()) @ (30 * eps * sizes) ** 2)
        self._value_noise = self.problem.objective.noise(model.x) + 10 * eps * abs(model.value)

        # The largest absolute row sum bounds all eigenvalues. A small Hessian gets exact eigenvalues instead.
        norm_bound = max_absolute_row_sum(hessian)
        fields.update(rayleigh=norm_bound, residual=2 * norm_bound, largest=norm_bound, method="factorization")
        if model.num_free <= MAX_DENSE_VARIABLES:
            self._record_eigenvalues(hessian)
        norm = fields["largest"]

        uses_differences = any(function.is_approximate for function in self.problem.functions)
        fields["gradient_error"] = float(np.linalg.norm(self.problem.objective.gradient_error(model.x)[model.is_free]))
        fields["product_error"] = model.eigenvalue_error * norm * uses_differences
        fields["curvature_tolerance"] = self.curvature_tolerance * norm + 3 * fields["product_error"]
        fields["gradient_scale"] = norm * max(float(np.linalg.norm(sizes)), 1)

    def _record_eigenvalues(self, hessian: Matrix) -> None:
        """Diagonalize a small Hessian along the active constraints, and record the extreme eigenvalues."""
        model = self.model
        if model.num_active:
            tangents, _ = np.linalg.qr(model.balanced_sizes[:, None] * model.tangent_basis)
            hessian = tangents.T @ (hessian @ tangents)
        eigenvalues = np.linalg.eigvalsh(dense(hessian))
        self.certificate_fields["dimension"] = len(eigenvalues)
        if not len(eigenvalues):
            return

        norm = float(np.max(np.abs(eigenvalues)))
        self.certificate_fields.update(
            rayleigh=float(eigenvalues[0]),
            largest=norm,
            spread=float(np.ptp(eigenvalues)),
            residual=model.num_free * self.problem.rounding * norm,
        )

    def _prove_positive_definite(self) -> bool:
        """Try to prove a positive lower bound on the curvature along the active constraints, and return the success.

        Inverse iteration estimates the least curvature. A shifted factorization then proves a fraction of that
        estimate. On success, the factorization, the bound and the direction of least curvature are stored.
        """
        model = self.model
        factor = model.factorize_shifted(self.problem.rounding)
        if factor is None:  # The Hessian is not positive definite, even with this tiny shift.
            return False

        # If inverse iteration leaves the constraints, no direction runs along them. At such a vertex any bound holds.
        direction, estimate = model.estimate_min_curvature(factor)
        is_vertex = bool(model.num_active) and np.linalg.norm(model.jacobian @ direction) > 1e-4

        def can_prove(bound: float) -> bool:
            return bound > 2 * model.eigenvalue_error and model.proves_curvature_above(bound)

        candidate_bounds = [1.0] if is_vertex else [estimate / 2, estimate / 50]
        bound = next(filter(can_prove, candidate_bounds), None)
        if bound is None:
            return False

        self._factor = factor
        self._proved_curvature = bound - model.eigenvalue_error
        self._lowest_direction = None if is_vertex else direction

        # Inexact multipliers can give a flat direction a trace of curvature. So a tiny bound is withdrawn if Newton's
        # step with it shows that the point has not converged.
        may_be_spurious = model.num_active and bound < 1e-8
        if may_be_spurious and (self._has_significant_gain() or self.check_remaining_distance()):
            self._proved_curvature = 0.0
            self._lowest_direction = None
            del self._newton_step  # the cached step belongs to this factor
            return False

        self._record_curvature_bound()
        return True

    def _record_curvature_bound(self) -> None:
        """Record the proved lower bound on the curvature in the user's units, as the certificate's field `lower`."""
        model = self.model
        fields = self.certificate_fields
        if model.whitening_basis is None:
            max_scale = np.max(model.scales)
        else:
            max_scale = np.linalg.norm(model.whitening_basis * model.scales)
        fields["lower"] = self._proved_curvature / float(max_scale) ** 2

        v = self._lowest_direction
        if v is None:
            return
        if model.num_free > MAX_DENSE_VARIABLES:
            # A large Hessian was not diagonalized, so the Rayleigh quotient of v estimates its least eigenvalue.
            fields["rayleigh"] = float(v @ (model.hessian @ v) / np.sum(model.step_to_user_units(v) ** 2))
        else:
            # For a small Hessian, `rayleigh` is the least eigenvalue, which may give a closer bound.
            error = fields["residual"] + model.eigenvalue_error * fields["largest"]
            fields["lower"] = max(fields["lower"], fields["rayleigh"] - error)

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
        """Return whether Newton's step promises a decrease beyond the tolerance and the errors of value and gradient.

        Near a minimum of value 0, every decrease is large relative to the value. Such a decrease does not count.
        """
        model = self.model
        gain = self._newton_step.predicted_decrease
        errors = self._rounding_rise + 3 * self._value_noise

        # The error of the gradient promises a spurious gain. The cap keeps that gain from excusing any real gain.
        gradient_error = self.problem.objective.gradient_error(model.x)
        if gradient_error.any():
            max_spurious_gain = 100 * (self.tolerance * abs(model.value) + errors)
            errors += min(self._estimate_spurious_gain(gradient_error), max_spurious_gain)

        is_negligible = is_gain_negligible(gain, model.value, self.tolerance, errors) or self._is_near_zero_minimum()
        return not is_negligible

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

        Near such a minimum, the gain of Newton's step is never small relative to the value. So the length of the step
        decides instead.
        """
        model = self.model
        newton_step, _, gain = self._newton_step

        # Both the step and the value are negligible in absolute terms.
        if np.max(np.abs(newton_step)) <= 1e-9 and abs(model.value) <= 1e-16:
            return True

        # Toward a minimum of |x|ᵖ, Newton's step promises at least half of the value. Much less rules this case out.
        if gain < 0.1 * abs(model.value):
            return False

        # Accept a step that finite differences cannot resolve.
        step_tolerance = self.tolerance**0.5
        resolution = min(model.eigenvalue_error, step_tolerance) * np.minimum(np.abs(model.x), 1)
        if self.problem.objective.gradient_error(model.x).any() and np.all(np.abs(newton_step) <= resolution):
            return True

        if not self._proved_curvature or model.whitening_basis is not None:
            return False
        return self._is_sublevel_set_small(step_tolerance) and self._relative_hessian_change <= _MAX_CHANGE_BESIDE_ZERO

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
        is_nonzero_at_minimum = np.abs(minimum) > 0.3 * np.abs(step) + 100 * self.problem.rounding * np.linalg.norm(x)
        lengths = length_scales(np.maximum(np.abs(x), np.abs(minimum)), 1 / model.scales, is_nonzero_at_minimum)
        return bool(np.all(widths <= relative_tolerance * lengths))

    def check_remaining_decrease(self) -> Finding | None:
        """Return a finding if the value can still fall significantly, and None if the point is stationary.

        With positive curvature, the gain that Newton's step promises decides. With flat directions that promise is
        unreliable, so values along the step are measured. The finding is "not stationary", or "inconclusive" if finite
        differences show a slope that the values do not.
        """
        model = self.model
        objective = self.problem.objective
        newton_step, _, predicted_gain = self._newton_step
        relative_length = float(np.max(np.abs(newton_step) / variable_sizes_of(model.x)))
        is_flat = not self._proved_curvature

        def report_gain(gain: float) -> Finding:
            return Finding(Verdict.NOT_STATIONARY, f"the value can still fall by {gain:.1e}: keep minimizing")

        def search_along_step() -> Finding | None:
            """Search along Newton's step, and report the measured decrease if there is one."""
            has_lower_value = self._find_lower_value([newton_step / relative_length], self.tolerance)
            return report_gain(self.certificate_fields["decrease"]) if has_lower_value else None

        # In a flat valley of the value 0, the errors of finite differences promise a gain that does not exist.
        is_in_noise = is_flat and abs(model.value) < objective.noise(model.x)
        uses_differences = objective.gradient_error(model.x).any()
        if not self._has_significant_gain() or (is_in_noise and uses_differences):
            # Along a flat direction the gradient may gain far more than the shifted model promises.
            may_gain_more = is_flat and relative_length > 0 and not self.meets_lower_bound()
            return search_along_step() if may_gain_more else None

        # An inexact slope without curvature can promise any gain, so only a measured gain counts.
        needs_measurement = uses_differences and is_flat and newton_step.any()
        if not needs_measurement:
            return report_gain(predicted_gain)
        if finding := search_along_step():
            return finding
        reason = "differences show a slope, but no value along it is lower: a kink, or the edge of a plateau"
        self.certificate_fields["obstacle"] = "kink"
        return Finding(Verdict.INCONCLUSIVE, reason)

    def meets_lower_bound(self) -> bool:
        """Return whether the value after a short Newton step is within its errors of the declared lower bound.

        The allowed error is recorded as the certificate's `value_tolerance`. Newton's step counts only if the curvature
        is proved to be positive, and then it must be short.
        """
        bound = self.problem.lower_bound
        if bound is None or (self._proved_curvature and self.check_remaining_distance()):
            return False

        gain = self._newton_step.predicted_decrease if self._proved_curvature else 0.0

        # Allow for the rounding of the bound and of the point, for the value's noise, and for an error in the gain.
        allowed_error = 100 * self.problem.rounding * abs(bound) + self._rounding_rise + self._value_noise + 0.01 * gain
        data_norm = getattr(self.problem.objective, "magnitude", 0)
        if data_norm:  # the residuals of a fit must also be negligible beside its data
            allowed_error = min(allowed_error, (self.tolerance * data_norm) ** 2)
        self.certificate_fields["value_tolerance"] = allowed_error

        if self.model.value < bound - allowed_error:  # then it is no lower bound
            return False
        return self.model.value - gain <= bound + allowed_error

    def check_remaining_distance(self) -> Finding | None:
        """Return "not stationary" unless Newton's step is short beside each variable."""
        if is_step_short(self._newton_step.change, self.model.x, self.tolerance):
            return None
        reason = (
            f"the gradient is small, but a variable is still wrong by {np.max(np.abs(self._newton_step.change)):.1e}"
        )
        return Finding(Verdict.NOT_STATIONARY, f"{reason}: keep minimizing; there may be no minimum")

    @property
    def _step_with_rounding(self) -> np.ndarray:
        """Newton's step, lengthened by the rounding of the point."""
        model = self.model
        change = self._newton_step.change
        return change + 10 * self.problem.rounding * np.abs(model.x) * np.where(change < 0, -1, 1) * model.is_free

    @functools.cached_property
    def _relative_hessian_change(self) -> float:
        """The change of the Hessian along Newton's step beyond its error, relative to the least curvature."""
        model = self.model
        end_of_step = self.problem.inside(model.x + self._step_with_rounding)
        hessian_after = model.hessian_at(end_of_step, self._newton_step.multipliers)
        change = max_absolute_row_sum(model.scale_matrix(hessian_after - model.unscaled_hessian))
        return max(change - model.eigenvalue_error, 0) / self._proved_curvature

    def measure_hessian_change(self) -> tuple[float, float]:
        return self._relative_hessian_change, 0.0

    # ---- values around the point -------------------------------------------------------------------

    def confirm_by_values(self, finding: Finding) -> Finding:
        """Return the finding, with the distance to the minimum, unless values around the point contradict it."""
        if not self._proved_curvature or finding.verdict is Verdict.GLOBAL_MINIMUM:
            return finding
        if not self._rises_as_predicted():
            reason = "the values around the point do not rise as the derivatives say: it may be a kink"
            self.certificate_fields["obstacle"] = "kink"
            return Finding(Verdict.INCONCLUSIVE, reason)
        if finding.verdict is not Verdict.LOCAL_MINIMUM:
            return finding

        kantorovich_factor = 1.2  # The distance to the minimum is at most this many Newton steps, for h = ¼.
        self.certificate_fields["distance"] = kantorovich_factor * float(np.linalg.norm(self._step_with_rounding))
        is_vertex = self._lowest_direction is None
        return finding._replace(reason=self.vertex_reason) if is_vertex else finding

    def _rises_as_predicted(self) -> bool:
        """Return whether the Lagrangian rises as the quadratic model predicts, which it does not at a kink.

        The test runs along the direction of least curvature and along a pseudorandom one. Each must match for at least
        one of several sizes of the rise. It passes trivially at a vertex, which has no direction, and where constraints
        with `keep_feasible` forbid the trial points.
        """
        model = self.model
        problem = self.problem
        must_stay_feasible = problem.constraints is not None and problem.constraints.kept.any()
        if self._lowest_direction is None or must_stay_feasible:
            return True
        lagrangian_at_x = model.lagrangian(model.x)
        target_rises = self._choose_target_rises()

        def matches_model(v: np.ndarray, rise: float) -> bool:
            """Step along ±v until the model predicts this rise, and compare at the ends that are within the bounds."""
            step = model.step_to_user_units(v) * np.sqrt(2 * rise / (v @ (model.hessian @ v)))
            ends = [model.x + step, model.x - step]
            points = [x for x in ends if np.all((x >= problem.lower) & (x <= problem.upper))]
            return all(abs((model.lagrangian(x) - lagrangian_at_x) / rise - 1) <= _MAX_RISE_ERROR for x in points)

        pseudorandom = np.cos(np.arange(model.num_free) ** 2.0)
        if model.num_active:  # Inverse iteration makes the direction tangent to the constraints.
            pseudorandom = model.inverse_iteration(self._factor, pseudorandom)
        for direction in (self._lowest_direction, pseudorandom):
            if not any(matches_model(direction, rise) for rise in target_rises):
                return False
        return True

    def _choose_target_rises(self) -> list[float]:
        """Return rises of the value that are well above its errors, at which the quadratic model can be tested."""
        value_size = abs(self.model.value)
        measurable_rise = 1e3 * (self._value_noise + self._newton_step.predicted_decrease) + self._rounding_rise
        min_rise = max(1e-9 * value_size, measurable_rise, 1e-280)

        # A value near 0 may be a difference of terms of unknown size, so much larger rises are tried too.
        is_near_zero = min_rise > 1e-8 * value_size
        factors = _RISE_FACTORS if is_near_zero else _RISE_FACTORS[:2]
        rises = [min_rise * factor for factor in factors]
        if min_rise < 1e-24:
            rises.append(1e-12)
        return rises

    def search_curvature_descent(self) -> CurvatureDescent:
        """Find a direction of negative curvature by inverse iteration, and search it for a lower value.

        The curvature and any lower point are recorded in the fields of the certificate.

        Return the curvature in the user's units, whether a lower value was measured, and a "not stationary" finding if
        Newton's step gains significantly too.
        """
        model = self.model
        fields = self.certificate_fields

        # For a small Hessian, `rayleigh` is the least eigenvalue. Subtracting its errors gives a lower bound.
        if model.num_free <= MAX_DENSE_VARIABLES:
            fields["lower"] = fields["rayleigh"] - fields["residual"] - fields["product_error"]

        # Away from a stationary point any direction of descent will do. At a saddle, iterate longer.
        if self._has_significant_gain():
            v, scaled_curvature = model.estimate_min_curvature(self._factor)
        else:
            v, scaled_curvature = model.estimate_min_curvature(self._factor, _SADDLE_ITERATIONS)
        direction = model.step_to_user_units(v)
        curvature = scaled_curvature / float(direction @ direction)
        fields["rayleigh"] = curvature

        # Scale the direction so that the variable that moves most does so by its own size.
        direction /= np.max(np.abs(direction) / variable_sizes_of(model.x))
        has_lower_value = scaled_curvature < 0 and self._find_lower_value([direction, -direction], 0.0)
        if not self._has_significant_gain():
            return CurvatureDescent(curvature, has_lower_value)
        gain = self._newton_step.predicted_decrease
        reason = f"negative curvature, and the value can fall by {gain:.1e}: keep minimizing"
        return CurvatureDescent(curvature, has_lower_value, Finding(Verdict.NOT_STATIONARY, reason))

    def _find_lower_value(self, directions: list[np.ndarray], tolerance: float) -> bool:
        """Search `directions` for a feasible point that is lower by more than the relative `tolerance` and the errors.

        Return whether there is one. The lowest one is recorded in `certificate_fields`, the fields of the certificate,
        as a unit `direction`, a `step` and a `decrease`.
        """
        model = self.model
        problem = self.problem
        best_point = None
        best_value = model.value - tolerance * abs(model.value) - 10 * self._value_noise - self._rounding_rise
        lagrangian_offset = model.value - model.lagrangian(model.x)

        # The steps go from the size of the variables down to a billionth of it.
        for change in (direction * 4.0**-k for direction in directions for k in range(16)):
            x = self._restore_feasibility(problem.inside(model.x + change))  # `inside` clips to the bounds
            if x is None:
                continue
            value = problem.objective.value(x)

            # The Lagrangian, shifted to equal the value at the model's point, discounts what a slight violation gains.
            if problem.constraints is not None:
                value = max(value, model.lagrangian(x) + lagrangian_offset)
            if value < best_value:
                best_point = x
                best_value = value
        if best_point is None:
            return False

        step = float(np.linalg.norm(best_point - model.x))
        decrease = model.value - problem.objective.value(best_point)
        self.certificate_fields.update(
            direction=problem.tree((best_point - model.x) / step), step=step, decrease=decrease
        )
        return True

    def _restore_feasibility(self, x: np.ndarray) -> np.ndarray | None:
        """Move `x` back to the active constraints, and return it. Return None if any constraint stays violated.

        The chord method repeats Newton's correction with the factorization from the model's point. Each iterate is
        clipped to the bounds.
        """
        model = self.model
        constraints = self.problem.constraints
        if constraints is None:
            return x

        # The limit of an active constraint is its value minus its residual.
        active_limits = constraints.function.values(model.x)[model.is_active] - model.constraint_residuals
        for _ in range(_MAX_CHORD_STEPS):
            residuals = constraints.function.values(x)[model.is_active] - active_limits
            if np.isfinite(residuals).all():
                step, _ = model.newton_step(self._factor, residuals)
                x = self.problem.inside(x + model.step_to_user_units(step))

        # A violation counts as 0 if it is far below the constraint's typical change, |Jacobian| · sizes.
        max_violations = 1e-9 * (abs(model.constraint_jacobian) @ variable_sizes_of(x))
        return x if np.all(np.abs(constraints.excess(x)) <= max_violations) else None
