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
from ..problem.matrices import dense, submatrix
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
    """Certify the point of a quadratic model. The tolerances are those of `certify`.

    A bound or inequality whose multiplier is negligible (weakly active) may hide negative curvature. So a minimum is
    tested again with those released. The second certificate is returned if it has a `step` to a lower point, or if it
    shows a flat direction that only an uncertain multiplier had closed.
    """
    problem = model.problem
    if tolerance is None:
        tolerance = default_tolerance(problem.rounding)

    with np.errstate(all="ignore"):
        certificate = _certify_model(model, tolerance, curvature_tolerance)
        if not certificate.is_minimum or not certificate.multipliers:
            return certificate

        # A multiplier is weak if it hardly changes the value when the variables move by their sizes. A bound's
        # multiplier is the Lagrangian's gradient there, which is reduced here by its error.
        sizes = variable_sizes_of(model.x)
        negligible_change = tolerance * abs(model.value)
        min_bound_multipliers = np.abs(model.lagrangian_gradient) - 10 * problem.objective.gradient_error(model.x)
        is_held = ~model.is_free & (problem.lower < problem.upper)
        is_weak_bound = is_held & (min_bound_multipliers * sizes <= negligible_change)

        constraint_effects = np.abs(model.multipliers) * (abs(model.constraint_jacobian) @ sizes)
        is_weak_row = model.is_active & (constraint_effects <= negligible_change)
        if problem.constraints is not None:  # an equation is never released
            is_weak_row &= problem.constraints.least < problem.constraints.most
        if not (is_weak_bound.any() or is_weak_row.any()):
            return certificate

        released_model = ActiveSetModel(
            problem, model.x, np.where(is_weak_row, 0, model.multipliers), may_be_held=~is_weak_bound
        )
        released = _certify_model(released_model, tolerance, curvature_tolerance)

    # A multiplier below the error of its finite differences may be 0, and then does not hold its variable.
    has_uncertain_bound = bool(np.any(is_weak_bound & (min_bound_multipliers < 0)))
    is_flat = has_uncertain_bound and released.verdict is Verdict.SECOND_ORDER_STATIONARY
    if released.step is not None or (is_flat and certificate.verdict is Verdict.LOCAL_MINIMUM):
        return released
    return certificate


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
        """Return the finding if the point is infeasible, or if its value or its derivatives are not finite; else None.

        `model` is the quadratic model at the point. Its `relative_violations` are the relative violations of the
        constraints, and `infeasibility` is the largest one.
        """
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

        `model.factorize_shifted(shift)` factorizes the scaled Hessian plus shift · I along the active constraints, and
        returns
        None unless that is positive definite. `model.eigenvalue_error` is the error of the scaled Hessian. The
        factorization that succeeds is kept in `self._factor`. Return a `Finding` if the sign cannot be determined.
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

        # It is negative. Double the shift until a factor exists, with which its direction can be found.
        shift = 2 * flat_shift
        while shift <= _MAX_SHIFT:  # false for NaN too
            factor = model.factorize_shifted(shift)
            if factor is not None:
                self._factor = factor
                return CurvatureSign.NEGATIVE
            shift *= 2
        return Finding(Verdict.INCONCLUSIVE, "the Hessian could not be factorized")

    def _record_hessian_fields(self) -> None:
        """Record the Hessian's eigenvalues and errors in the user's units, and estimate the errors of the value.

        The results go into `self.certificate_fields`, the fields of the certificate: `rayleigh` estimates the least
        eigenvalue within `residual`, `largest` is the norm, and `spread` the width of the spectrum. This also sets
        `_rounding_rise` and `_value_noise`.
        """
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

        # Of a large Hessian only a bound on its norm is known: the largest absolute row sum. A small one is
        # diagonalized along the constraints.
        norm = max_absolute_row_sum(hessian)
        fields.update(rayleigh=norm, residual=2 * norm, largest=norm, method="factorization")
        if model.num_free <= MAX_DENSE_VARIABLES:
            if model.num_active:
                tangents, _ = np.linalg.qr(model.balanced_sizes[:, None] * model.tangent_basis)
                hessian = tangents.T @ (hessian @ tangents)
            eigenvalues = np.linalg.eigvalsh(dense(hessian))
            fields["dimension"] = len(eigenvalues)
            if len(eigenvalues):
                norm = float(np.max(np.abs(eigenvalues)))
                fields.update(rayleigh=float(eigenvalues[0]), largest=norm, spread=float(np.ptp(eigenvalues)))
                fields.update(residual=model.num_free * eps * norm)

        uses_differences = any(function.is_approximate for function in self.problem.functions)
        fields["gradient_error"] = float(np.linalg.norm(self.problem.objective.gradient_error(model.x)[model.is_free]))
        fields["product_error"] = model.eigenvalue_error * norm * uses_differences
        fields["curvature_tolerance"] = self.curvature_tolerance * norm + 3 * fields["product_error"]
        fields["gradient_scale"] = norm * max(float(np.linalg.norm(sizes)), 1)

    def _prove_positive_definite(self) -> bool:
        """Try to prove a positive lower bound on the curvature along the active constraints.

        Return whether that worked. Inverse iteration estimates the least curvature, and a shifted factorization then
        proves a fraction of that estimate. On success the factor, the bound and the direction of least curvature are
        stored, and the bound is recorded for the certificate. `model.eigenvalue_error` is the error of the scaled
        Hessian.
        """
        model = self.model

        # `factor` returns None unless the Hessian, with this tiny shift, is positive definite.
        factor = model.factorize_shifted(self.problem.rounding)
        if factor is None:
            return False

        # If inverse iteration cannot stay along the constraints, they leave no direction, and any bound holds.
        direction, estimate = model.estimate_min_curvature(factor)
        is_vertex = bool(model.num_active) and np.linalg.norm(model.jacobian @ direction) > 1e-4
        candidates = [1.0] if is_vertex else [estimate / 2, estimate / 50]
        for bound in candidates:
            if bound > 2 * model.eigenvalue_error and model.proves_curvature_above(bound):
                break
        else:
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
        """Record the proved lower bound of the curvature in the user's units."""
        model = self.model
        facts = self.certificate_fields
        v = self._lowest_direction
        max_scale = (
            np.max(model.scales)
            if model.whitening_basis is None
            else np.linalg.norm(model.whitening_basis * model.scales)
        )
        facts["lower"] = self._proved_curvature / float(max_scale) ** 2
        if v is not None and model.num_free > MAX_DENSE_VARIABLES:
            facts["rayleigh"] = float(v @ (model.hessian @ v) / np.sum(model.step_to_user_units(v) ** 2))
        elif v is not None:  # the eigenvalues give a closer bound
            error = facts["residual"] + model.eigenvalue_error * facts["largest"]
            facts["lower"] = max(facts["lower"], facts["rayleigh"] - error)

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

        A gain beside a minimum of value 0 does not count, although it is large relative to the value.
        """
        model = self.model
        gain = self._newton_step.predicted_decrease
        errors = (
            self._rounding_rise + 3 * self._value_noise
        )  # from rounding the point, and from evaluating the objective

        # The error e of a gradient by differences promises a spurious gain of the order eᵀH⁻¹e. Only the magnitudes of
        # e are known, so it gets pseudorandom signs. The zeros are for the constraint rows of the KKT system.
        gradient_error = self.problem.objective.gradient_error(model.x)
        if gradient_error.any():
            signs = np.sign(np.sin(1.0 + np.arange(len(gradient_error)) ** 2))
            right_side = np.concatenate(
                [model.gradient_to_model_units(gradient_error * signs), np.zeros(model.num_active)]
            )
            spurious_gain = 4 * abs(float(right_side @ self._factor.solve(right_side)))

            # Cap the spurious gain, so that it cannot excuse an arbitrarily large one.
            errors += min(spurious_gain, 100 * (self.tolerance * abs(model.value) + errors))

        return not (is_gain_negligible(gain, model.value, self.tolerance, errors) or self._is_near_zero_minimum())

    def _is_near_zero_minimum(self) -> bool:
        """Return whether the point is so close to a minimum of value 0 that it counts as being there.

        Near such a minimum, the gain of Newton's step is never small relative to the value. So the length of the step
        decides instead. `model.scales` converts the model's scaled coordinates to the free variables.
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

        # The last test needs a proved curvature, in coordinates that are not whitened.
        if not self._proved_curvature or model.whitening_basis is not None:
            return False

        # All points at least as low as this one lie within these widths of the minimum. They must be small beside each
        # variable's length, and the Hessian must hardly change along the step.
        widths = np.sqrt(2 * gain / self._proved_curvature) * model.scales
        x = model.x[model.is_free]
        step = newton_step[model.is_free]
        is_nonzero_at_minimum = np.abs(x + step) > 0.3 * np.abs(step) + 100 * self.problem.rounding * np.linalg.norm(x)
        lengths = length_scales(np.maximum(np.abs(x), np.abs(x + step)), 1 / model.scales, is_nonzero_at_minimum)
        return (
            bool(np.all(widths <= step_tolerance * lengths))
            and self._relative_hessian_change <= _MAX_CHANGE_BESIDE_ZERO
        )

    def check_remaining_decrease(self) -> Finding | None:
        """Return a finding if the value can still fall significantly, and None if the point is stationary.

        With positive curvature, the gain that Newton's step promises decides. With flat directions that promise is
        unreliable, so values along the step are measured. The finding is "not stationary", or "inconclusive" if finite
        differences show a slope that the values do not.
        """
        model = self.model
        objective = self.problem.objective
        newton_step, _, gain = self._newton_step
        relative_length = float(np.max(np.abs(newton_step) / variable_sizes_of(model.x)))
        is_flat = not self._proved_curvature

        def finds_lower_value() -> bool:
            """Search along Newton's step. Record a lower point and its `decrease` in `certificate_fields`."""
            return self._find_lower_value([newton_step / relative_length], self.tolerance)

        # In a valley of zeros, the errors of differences promise a gain along the flat direction.
        is_in_noise = is_flat and abs(model.value) < objective.noise(model.x)
        uses_differences = objective.gradient_error(model.x).any()
        if not self._has_significant_gain() or (is_in_noise and uses_differences):
            # Along a flat direction the gradient may gain far more than the shifted model promises.
            may_gain_more = is_flat and relative_length > 0 and not self.meets_lower_bound()
            if not (may_gain_more and finds_lower_value()):
                return None
            gain = self.certificate_fields["decrease"]
        elif uses_differences and is_flat and newton_step.any():
            # An inexact slope over no curvature promises any gain. Only a measured one counts.
            if not finds_lower_value():
                reason = "differences show a slope, but no value along it is lower: a kink, or the edge of a plateau"
                self.certificate_fields["obstacle"] = "kink"
                return Finding(Verdict.INCONCLUSIVE, reason)
            gain = self.certificate_fields["decrease"]
        return Finding(Verdict.NOT_STATIONARY, f"the value can still fall by {gain:.1e}: keep minimizing")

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
        hessian_after = model.hessian_at(
            self.problem.inside(model.x + self._step_with_rounding), self._newton_step.multipliers
        )
        return (
            max(
                max_absolute_row_sum(model.scale_matrix(hessian_after - model.unscaled_hessian))
                - model.eigenvalue_error,
                0,
            )
            / self._proved_curvature
        )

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
        self.certificate_fields["distance"] = 1.2 * float(
            np.linalg.norm(self._step_with_rounding)
        )  # Kantorovich's factor for h = ¼
        return finding._replace(reason=self.vertex_reason) if self._lowest_direction is None else finding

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
        at_x = model.lagrangian(model.x)

        # Aim for rises well above the errors of the value. Near the value 0, the size of the terms that cancel in it is
        # unknown, so much larger rises are tried too.
        measurable_rise = 1e3 * (self._value_noise + self._newton_step.predicted_decrease) + self._rounding_rise
        min_rise = max(1e-9 * abs(model.value), measurable_rise, 1e-280)
        is_near_zero = min_rise > 1e-8 * abs(model.value)
        rises = [min_rise * factor for factor in (_RISE_FACTORS if is_near_zero else _RISE_FACTORS[:2])]
        if min_rise < 1e-24:
            rises.append(1e-12)

        def matches(v: np.ndarray, rise: float) -> bool:
            """Whether steps along ±v for which the model predicts this rise have it, unless they leave the bounds."""
            change = model.step_to_user_units(v) * np.sqrt(2 * rise / (v @ (model.hessian @ v)))
            points = [model.x + change, model.x - change]
            points = [x for x in points if np.all((x >= problem.lower) & (x <= problem.upper))]
            return all(abs((model.lagrangian(x) - at_x) / rise - 1) <= _MAX_RISE_ERROR for x in points)

        generic = np.cos(np.arange(model.num_free) ** 2.0)
        if model.num_active:
            generic = model.inverse_iteration(self._factor, generic)  # now it runs along the constraints
        return all(any(matches(v, rise) for rise in rises) for v in (self._lowest_direction, generic))

    def search_curvature_descent(self) -> CurvatureDescent:
        """Find a direction of negative curvature by inverse iteration, and search it for a lower value.

        Return the curvature in the user's units, whether a lower value was measured, and a "not stationary" finding if
        Newton's step gains significantly too. The curvature and any lower point are recorded in
        `self.certificate_fields`, the fields of the certificate.
        """
        model = self.model
        fields = self.certificate_fields

        # For a small Hessian, `rayleigh` is still the least eigenvalue. Less its errors, it bounds the curvature.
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
        reason = (
            f"negative curvature, and the value can fall by {self._newton_step.predicted_decrease:.1e}: keep minimizing"
        )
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

        # `model.constraint_residuals` are the distances of the active constraints from their limits, at the model's
        # point.
        active_limits = constraints.function.values(model.x)[model.is_active] - model.constraint_residuals
        for _ in range(_MAX_CHORD_STEPS):
            residuals = constraints.function.values(x)[model.is_active] - active_limits
            if np.isfinite(residuals).all():
                step, _ = model.newton_step(self._factor, residuals)
                x = self.problem.inside(x + model.step_to_user_units(step))

        # A violation is negligible beside the constraint's change when the variables move by their sizes.
        max_violations = 1e-9 * (abs(model.constraint_jacobian) @ variable_sizes_of(x))
        return x if np.all(np.abs(constraints.excess(x)) <= max_violations) else None
