"""The tests of a large PyTorch module that need the Hessian, in the memory of four vectors and one product.

The general tests hold dozens of vectors, in JAX and in float64. These leave out what proves a minimum: the best verdict
is "second-order stationary", which is also the most that can be said of a network with flat directions.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Generator

import numpy as np
from jaxtyping import PyTree

from ....core.models.torch_problem import TorchProblem
from ....core.results.calls import Calls
from ....core.results.certificate import Certificate
from ....parts.lanczos_in_place import combination, follow_in_place, inner, start_in_place
from ....parts.linalg import tridiagonal_eigh
from ...rounding import POINT_ERROR_IN_EPSILONS, SUM_ERROR_IN_EPSILONS
from ..limits import CertificateLimits, ExaminationStopped, ProgressCallback
from ..measurements import Finding, Measurements, Shape
from ..rule import NO_LOWER_VALUE, CurvatureSign, Evidence, classify_face, describe_saddle
from ..verdict import issue_certificate
from .curvature import FALLS_BY_GRADIENT
from .examination import DescentStep
from .lanczos import MAX_LANCZOS_STEPS, LanczosGoal, run_lanczos
from .large_models import is_value_near_zero
from .spectrum import Spectrum

__all__ = ["certify_module", "is_large_module"]

_MIN_LARGE_PARAMETERS = 2**22
_MAX_KRYLOV_DIMENSION = 30  # Lanczos steps for Newton's step, at most
_NEWTON_BUDGET_DIVISOR = 8  # each Lanczos pass for Newton's step gets at most an eighth of the allowed products
_LINE_SEARCH_STEPS = 2.0 ** np.arange(2, -22, -2)  # relative to the point's norm: from 4 down to a millionth


def is_large_module(problem: TorchProblem) -> bool:
    """Whether these tests are for this problem."""
    return problem.model.size > _MIN_LARGE_PARAMETERS and problem.lower_bound is None and problem.tangents is None


def certify_module(
    problem: TorchProblem, point: PyTree, limits: CertificateLimits, random: np.random.Generator, start_time: float
) -> Certificate:
    """Certify the parameters of a large PyTorch module, by Lanczos' method with few vectors in memory.

    An interrupt or the time limit makes the verdict inconclusive. The caller sets the certificate's `x`. The limit
    counts from `start_time`, a reading of `time.perf_counter`.
    """
    with limits.watching(start_time) as report_progress:
        evidence = _ModuleEvidence(problem, point, limits, int(random.integers(2**62)), report_progress)
        try:
            finding = classify_face(evidence)
        except ExaminationStopped as stop:
            finding = Finding(Shape.UNKNOWN, str(stop))
    evidence.measurements.on_face = finding
    evidence.measurements.seconds = time.perf_counter() - start_time
    certificate = issue_certificate(None, evidence.measurements, finding)
    if evidence.descent is None:
        return certificate
    direction, step, decrease = evidence.descent
    return dataclasses.replace(
        certificate, direction=problem.model.split_by_name(direction), step=step, decrease=decrease
    )


@dataclasses.dataclass(eq=False)
class _ModuleEvidence(Evidence):
    """The `measurements` of a module, and the `descent` from a saddle."""

    problem: TorchProblem
    point: PyTree
    limits: CertificateLimits
    seed: int
    report_progress: ProgressCallback

    def __post_init__(self) -> None:
        """Compute the value and the gradient's norm at `point`, the module's parameters by name.

        `seed` fixes the random start of Lanczos' method. `report_progress` is called before each costly evaluation.
        """
        self.model = self.problem.model
        self.tolerance = self.limits.tolerance_for_dtype(self.model.dtype)

        self.flat_point = self.problem.flatten_point(self.point)
        point_norm = inner(self.flat_point, self.flat_point) ** 0.5
        self.point_scale = max(point_norm, 1.0)

        # The gradient is not stored, to save its memory.
        self.value, gradient = self.model.gradient(self.flat_point, batch=None, seed=0)
        self.gradient_norm = inner(gradient, gradient) ** 0.5

        # These are placeholders until the Hessian has been examined.
        self.hessian_norm = 0.0
        self.negative_curvature_direction = np.zeros(0)
        self.descent: DescentStep | None = None
        self.measurements = Measurements(self.value, self.tolerance, self.model.size, self.gradient_norm)
        self.measurements.calls += Calls(gradient=1)

    def check_first_order(self) -> Finding | None:
        if self.gradient_norm and (gain := self._measure_newton_decrease()):
            return Finding(Shape.SLOPED, f"Newton's step lowers the value by {gain:.1e}: keep minimizing")
        return None

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Return NEGATIVE or FLAT by Lanczos' method, or a finding if it cannot tell. POSITIVE is never proved."""
        errors = self.problem.errors(self.point)  # They are 0 unless the products come from finite differences.
        self.measurements.calls += errors.calls
        with self._hessian_product() as product:
            spectrum, ritz_coordinates = self._run_lanczos(product)
            if not spectrum.is_finite:
                return Finding(Shape.UNKNOWN, "the Hessian is not finite here")
            zero_threshold = self._record_spectrum(spectrum, errors.hvp)
            if spectrum.least_curvature < -zero_threshold:
                self.negative_curvature_direction = combination(product, self._draw_lanczos_start(), ritz_coordinates)
                return CurvatureSign.NEGATIVE

        lower_bound = spectrum.eigenvalue_lower_bound
        if lower_bound < -zero_threshold:
            reason = f"no negative curvature was found, but λ_min may be as low as {lower_bound:.2e}; raise max_hvp"
            return self.check_remaining_decrease() or Finding(Shape.UNKNOWN, reason, obstacle="budget")
        self.flat_reason = (
            f"no curvature is below −{zero_threshold:.1e} with probability at least "
            f"{1 - self.limits.failure_probability:g}; for so large a module a minimum is not proved"
        )
        return CurvatureSign.FLAT

    def check_remaining_decrease(self) -> Finding | None:
        if self._is_gradient_large():
            return Finding(Shape.SLOPED, f"the gradient norm is {self.gradient_norm:.2e}: keep minimizing")
        return None

    def _is_gradient_large(self) -> bool:
        """Return whether the gradient's norm exceeds the tolerance, relative to ‖H‖·‖x‖."""
        return self.gradient_norm > self.tolerance * self.hessian_norm * self.point_scale

    @contextlib.contextmanager
    def _hessian_product(self) -> Generator[Callable[[np.ndarray], np.ndarray]]:
        """Provide the product with the Hessian, which counts its calls and checks the limits."""
        with self.model.hessian(self.flat_point, None, 0) as product:

            def counted(v: np.ndarray) -> np.ndarray:
                self.report_progress(int(self.measurements.calls.hvp), self.limits.max_hvp)
                self.measurements.calls += Calls(hvp=1)
                return product(v)

            yield counted

    def _compute_gradient(self) -> np.ndarray:
        self.measurements.calls += Calls(gradient=1)
        return self.model.gradient(self.flat_point, None, 0)[1]

    def _draw_lanczos_start(self) -> np.ndarray:
        """Return the start of Lanczos' method. It is drawn again for the second pass, instead of being stored."""
        return np.random.default_rng(self.seed).standard_normal(self.model.size, self.model.dtype)

    def _measure_decrease(self, v: np.ndarray, step: float) -> float:
        """Return f(x) − f(x + step · v); −∞ where that is not finite."""
        self.report_progress(int(self.measurements.calls.hvp), self.limits.max_hvp)
        self.measurements.calls += Calls(value=1)
        point_after = step * v
        decrease = self.value - self.model.loss(np.add(point_after, self.flat_point, out=point_after), None, 0)
        return decrease if np.isfinite(decrease) else -np.inf

    def _measure_newton_decrease(self) -> float:
        """Return the measured decrease along Newton's step, or 0 if it is negligible or the Hessian is unusable.

        The step is −|H|⁻¹g within the Krylov space of the gradient g, where |H| has the absolute Ritz values. A first
        Lanczos pass predicts the decrease. If the prediction is significant, a second pass builds the step. This method
        also sets `self.hessian_norm`.
        """
        max_steps = max(1, min(_MAX_KRYLOV_DIMENSION, self.limits.max_hvp // _NEWTON_BUDGET_DIVISOR))

        lanczos: PyTree = start_in_place(self._compute_gradient(), max_steps)
        with self._hessian_product() as hessian_times:
            while lanczos.steps < max_steps and lanczos.alive:
                lanczos = follow_in_place(lanczos, hessian_times(lanczos.current))
            if not np.isfinite(lanczos.diagonal).all():
                return 0.0
            ritz_values, ritz_vectors, _ = tridiagonal_eigh(lanczos)
            del lanczos  # frees its vectors
            self.hessian_norm = float(np.max(np.abs(ritz_values)))
            self.measurements.gradient_scale = self.hessian_norm * self.point_scale
            if not self.hessian_norm:
                return 0.0

            # The first Lanczos vector is g / ‖g‖. So row 0 of `ritz_vectors` is g / ‖g‖ in the basis of Ritz vectors.
            gradient_coordinates = ritz_vectors[0]
            curvatures = np.maximum(np.abs(ritz_values), self.model.machine_epsilon * self.hessian_norm)
            mean_inverse_curvature = float(gradient_coordinates**2 @ (1 / curvatures))
            predicted_decrease = self.gradient_norm**2 * mean_inverse_curvature / 2  # ½ gᵀ|H|⁻¹g
            min_decrease = self._max_negligible_decrease()
            if predicted_decrease <= min_decrease:
                return 0.0

            coefficients = -self.gradient_norm * ritz_vectors @ (gradient_coordinates / curvatures)
            step = combination(hessian_times, self._compute_gradient(), coefficients)

        # The first coefficient belongs to g / ‖g‖, so it gives the first-order decrease of the step.
        decrease = self._search_along_step(step, linear_decrease=-self.gradient_norm * float(coefficients[0]))
        return 0.0 if self._is_short_step_to_zero(step) or decrease <= min_decrease else decrease

    def _max_negligible_decrease(self) -> float:
        """Return the tolerance for the value, plus the rise ½‖H‖δ² that a rounding error δ of the point can cause."""
        point_error = POINT_ERROR_IN_EPSILONS * self.model.machine_epsilon * self.point_scale
        return self.tolerance * abs(self.value) + self.hessian_norm * point_error**2 / 2

    def _search_along_step(self, step: np.ndarray, linear_decrease: float) -> float:
        """Return the largest decrease at shrinking multiples of `step` that the gradient g explains.

        `linear_decrease` is −gᵀ·step. A decrease of more than twice the linear prediction is due to negative curvature.
        """
        gain = 0.0
        for length in 4.0 ** -np.arange(6):
            decrease = self._measure_decrease(step, float(length))
            if decrease <= 2 * length * linear_decrease:
                gain = max(gain, decrease)
        return gain

    def _is_short_step_to_zero(self, step: np.ndarray) -> bool:
        """Return whether Newton's `step` is short, and the point is near a minimum of value 0.

        Near such a minimum every decrease is large relative to the value, so the length of the step decides instead.
        """
        point_size = max(self.flat_point.max(), -self.flat_point.min()) or 1  # Unlike `abs`, this allocates no vector.
        is_short = max(step.max(), -step.min()) <= self.tolerance**0.5 * min(point_size, 1)

        def value_after(change: np.ndarray) -> float:
            return self.value - self._measure_decrease(change, 1.0)

        is_near_zero = is_value_near_zero(self.value, self.flat_point, value_after, self.tolerance)
        return is_short and is_near_zero

    def _run_lanczos(self, product: Callable[[np.ndarray], np.ndarray]) -> tuple[Spectrum, np.ndarray]:
        """Run Lanczos' method with half of the remaining products, since the Ritz vector takes a second pass."""
        limits, model = self.limits, self.model
        steps = max(1, min((limits.max_hvp - int(self.measurements.calls.hvp)) // 2, MAX_LANCZOS_STEPS))
        goal = LanczosGoal(
            model.size, self.hessian_norm, limits.curvature_tolerance, limits.failure_probability, model.machine_epsilon
        )
        return run_lanczos(product, start_in_place(self._draw_lanczos_start(), steps), goal)

    def _record_spectrum(self, spectrum: Spectrum, product_error: float) -> float:
        """Put a spectrum into the certificate, and return the largest curvature that counts as 0."""
        self.hessian_norm = spectrum.hessian_norm
        spectrum.eigenvalue_lower_bound -= product_error
        zero_threshold = self.limits.curvature_tolerance * self.hessian_norm + spectrum.rounding_error + product_error
        spectrum.record_in(self.measurements)
        self.measurements.curvature_tolerance = zero_threshold
        self.measurements.failure_probability = self.limits.failure_probability
        self.measurements.product_error = product_error
        self.measurements.gradient_scale = self.hessian_norm * self.point_scale
        return zero_threshold

    def search_curvature_descent(self) -> Finding:
        """Search along the negative curvature, store the best step, and tell whether the gradient explains it."""
        direction = self.negative_curvature_direction
        direction /= inner(direction, direction) ** 0.5  # in place, to save memory
        slope = inner(direction, self._compute_gradient())
        least_ritz_value = float(self.measurements.rayleigh or 0)

        downhill_sign = -1 if slope > 0 else 1
        trial_steps = [float(step) for step in downhill_sign * self.point_scale * _LINE_SEARCH_STEPS]
        decreases = [self._measure_decrease(direction, step) for step in trial_steps]
        best_decrease, best_step = max(zip(decreases, trial_steps, strict=True))
        if not best_decrease > SUM_ERROR_IN_EPSILONS * self.model.machine_epsilon * abs(self.value):
            return NO_LOWER_VALUE
        self.descent = DescentStep(direction, best_step, best_decrease)

        decrease_from_slope = -slope * best_step
        is_mostly_due_to_slope = 2 * decrease_from_slope > best_decrease
        if is_mostly_due_to_slope or self._is_gradient_large():
            return FALLS_BY_GRADIENT
        return Finding(Shape.CURVES_DOWN, describe_saddle(least_ritz_value))
