"""The tests of a large PyTorch module that need the Hessian, in the memory of four vectors and one product.

The general tests hold dozens of vectors, in JAX and in float64. These leave out what proves a minimum: the best verdict
is "second-order stationary", which is also the most that can be said of a network with flat directions.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Generator
from typing import Any

import numpy as np
from jaxtyping import PyTree

from ...core.models.torch_problem import TorchProblem
from ...core.results.calls import Calls
from ...core.results.certificate import Certificate, Verdict
from ...core.running.progress import ProgressBar, deferring_interrupts
from ...parts.lanczos_in_place import combination, follow_in_place, inner, start_in_place
from ...parts.linalg import Lanczos, lanczos_gap, tridiagonal_eigh
from .large_models import is_value_near_zero
from .limits import CertificateLimits
from .rule import CurvatureDescent, CurvatureSign, Evidence, Finding, decide_verdict

__all__ = ["certify_module", "is_large_module"]

_MIN_LARGE_PARAMETERS = 2**22  # parameters
_MAX_NEWTON_STEPS = 30  # Lanczos steps for Newton's step, at most
# Lanczos steps for the spectrum, at most; and between two looks at it
_MAX_LANCZOS_STEPS = 1024
_CHECK_INTERVAL = 8


class _ExaminationStopped(Exception):
    """The user or the clock ended the tests."""


def is_large_module(problem: TorchProblem) -> bool:
    """Whether these tests are for this problem."""
    return problem.model.size > _MIN_LARGE_PARAMETERS and problem.lower_bound is None and problem.tangents is None


def certify_module(
    problem: TorchProblem,
    point: PyTree,
    x: PyTree,
    limits: CertificateLimits,
    random: np.random.Generator,
    start_time: float,
) -> Certificate:
    """Certify a large PyTorch module `x`, whose parameters by name are `point`.

    `decide_verdict` applies the verdict rule, and asks the evidence for each measurement that it needs. A progress bar
    counts the Hessian–vector products. An interrupt or the time limit, which counts from `start_time`, makes the
    verdict inconclusive.
    """
    with (
        deferring_interrupts() as interrupted,
        contextlib.closing(ProgressBar("certify", limits.max_hvp, limits.progress)) as bar,
    ):

        def tick() -> None:
            """Show the progress, and raise `_ExaminationStopped` if the user or the clock ends the tests."""
            bar.update(int(evidence.calls.hvp), f"of at most {limits.max_hvp} products")
            if interrupted():
                raise _ExaminationStopped("interrupted")
            if limits.seconds is not None and time.perf_counter() - start_time > limits.seconds:
                raise _ExaminationStopped(f"the time limit of {limits.seconds:g} s was reached")

        seed = int(random.integers(2**62))
        evidence = _ModuleEvidence(problem, point, limits, seed, tick)
        try:
            verdict, reason, _ = decide_verdict(evidence)
        except _ExaminationStopped as stop:
            verdict, reason = Verdict.INCONCLUSIVE, f"{stop} before the verdict was certain"
    return Certificate(
        verdict,
        reason,
        x,
        calls=evidence.calls,
        seconds=time.perf_counter() - start_time,
        **evidence.certificate_fields,
    )


class _ModuleEvidence(Evidence):
    """`certificate_fields` collects the fields of the certificate."""

    def __init__(
        self,
        problem: TorchProblem,
        point: PyTree,
        limits: CertificateLimits,
        seed: int,
        check_progress: Callable[[], None],
    ):
        """Compute the value and the gradient's norm at `point`, the module's parameters by name.

        `seed` fixes the random start of Lanczos' method. `check_progress` is called before each costly evaluation, to
        show progress and to stop on request. `certificate_fields` collects the fields of the certificate.
        """
        self.problem = problem
        self.point = point
        self.limits = limits
        self.seed = seed
        self.check_progress = check_progress
        self.model = problem.model
        self.tolerance = limits.tolerance_for_dtype(self.model.dtype)
        self.calls = Calls()

        self.flat_point = problem.flatten_point(point)
        self.point_scale = max(inner(self.flat_point, self.flat_point) ** 0.5, 1.0)  # the norm of the point, at least 1

        # The gradient is not stored, to save its memory.
        self.value, gradient = self.model.gradient(self.flat_point, None, 0)
        self.gradient_norm = inner(gradient, gradient) ** 0.5
        self.hessian_norm = 0.0
        self.negative_curvature_direction = np.zeros(0)  # of negative curvature, once that is found
        self.certificate_fields: dict[str, Any] = {
            "value": self.value,
            "gradient_norm": self.gradient_norm,
            "gradient_scale": np.nan,
            "tolerance": self.tolerance,
            "dimension": self.model.size,
        }

    def check_first_order(self) -> Finding | None:
        if self.gradient_norm and (gain := self._measure_newton_decrease()):
            return Finding(Verdict.NOT_STATIONARY, f"Newton's step lowers the value by {gain:.1e}: keep minimizing")
        return None

    def classify_curvature(self) -> CurvatureSign | Finding:
        """Find the sign of the least curvature by Lanczos' method. It is never proved to be positive.

        The direction of a negative curvature is stored in `self.negative_curvature_direction`.

        Return the sign, or a `Finding` if the sign stays unknown.
        """
        with self._hessian_product() as product:
            ritz_weights = self._run_lanczos(product)
            least_ritz_value = self.certificate_fields["rayleigh"]
            if not np.isfinite(least_ritz_value):
                return Finding(Verdict.INCONCLUSIVE, "the Hessian is not finite here")
            tolerance = self.certificate_fields["curvature_tolerance"]
            if least_ritz_value < -tolerance:
                # The Lanczos vectors were not stored, so a second pass from the same start builds the Ritz vector.
                self.negative_curvature_direction = combination(product, self._draw_lanczos_start(), ritz_weights)
                return CurvatureSign.NEGATIVE

        lower_bound = self.certificate_fields["lower"]
        if lower_bound < -tolerance:
            reason = f"no negative curvature was found, but λ_min may be as low as {lower_bound:.2e}; raise max_hvp"
            return self.check_remaining_decrease() or Finding(Verdict.INCONCLUSIVE, reason)
        self.flat_reason = (
            f"no curvature is below −{tolerance:.1e} with probability at least "
            f"{1 - self.limits.failure_probability:g}; for so large a module a minimum is not proved"
        )
        return CurvatureSign.FLAT

    def check_remaining_decrease(self) -> Finding | None:
        if self.gradient_norm > self.tolerance * self.hessian_norm * self.point_scale:
            return Finding(Verdict.NOT_STATIONARY, f"the gradient norm is {self.gradient_norm:.2e}: keep minimizing")
        return None

    @contextlib.contextmanager
    def _hessian_product(self) -> Generator[Callable[[np.ndarray], np.ndarray]]:
        """Provide the product with the Hessian, which counts its calls and checks the limits."""
        with self.model.hessian(self.flat_point, None, 0) as product:

            def counted(v: np.ndarray) -> np.ndarray:
                self.check_progress()
                self.calls += Calls(hvp=1)
                return product(v)

            yield counted

    def _compute_gradient(self) -> np.ndarray:
        self.calls += Calls(gradient=1)
        return self.model.gradient(self.flat_point, None, 0)[1]

    def _draw_lanczos_start(self) -> np.ndarray:
        """Return the start of Lanczos' method. It is drawn again for the second pass, instead of being stored."""
        return np.random.default_rng(self.seed).standard_normal(self.model.size, self.model.dtype)

    def _measure_decrease(self, v: np.ndarray, step: float) -> float:
        """Return f(x) − f(x + step · v); −∞ where that is not finite."""
        self.check_progress()
        self.calls += Calls(value=1)
        point_after = step * v
        decrease = self.value - self.model.loss(np.add(point_after, self.flat_point, out=point_after), None, 0)
        return decrease if np.isfinite(decrease) else -np.inf

    def _measure_newton_decrease(self) -> float:
        """Return the measured decrease along Newton's step, or 0 if it is negligible or the Hessian is unusable.

        The step is −|H|⁻¹g within the Krylov space of the gradient g, where |H| has the absolute Ritz values. A first
        Lanczos pass gives the predicted gain. Only if that counts does a second pass build the step. This also sets
        `self.hessian_norm`.
        """
        eps = self.model.machine_epsilon
        max_steps = max(1, min(_MAX_NEWTON_STEPS, self.limits.max_hvp // 8))
        lanczos: PyTree = start_in_place(self._compute_gradient(), max_steps)
        with self._hessian_product() as product:
            while lanczos.steps < max_steps and lanczos.alive:  # `alive` turns False when the recurrence breaks down
                lanczos = follow_in_place(lanczos, product(lanczos.current))
            if not np.isfinite(lanczos.diagonal).all():
                return 0.0
            ritz_values, ritz_vectors, _ = tridiagonal_eigh(lanczos)
            del lanczos  # frees its vectors
            self.hessian_norm = float(np.max(np.abs(ritz_values)))
            self.certificate_fields.update(gradient_scale=self.hessian_norm * self.point_scale)
            if not self.hessian_norm:
                return 0.0

            # A gain must exceed the tolerance, and the rise from rounding the point.
            min_gain = self.tolerance * abs(self.value) + self.hessian_norm * (30 * eps * self.point_scale) ** 2 / 2

            # The gradient is the first Lanczos vector, so `ritz_vectors[0]` is its direction in the Ritz basis.
            curvatures = np.maximum(np.abs(ritz_values), eps * self.hessian_norm)
            predicted_gain = self.gradient_norm**2 * float(ritz_vectors[0] ** 2 @ (1 / curvatures)) / 2
            if predicted_gain <= min_gain:
                return 0.0
            weights = -self.gradient_norm * ritz_vectors @ (ritz_vectors[0] / curvatures)
            step = combination(product, self._compute_gradient(), weights)

        gain = self._search_along_step(step, linear_decrease=-self.gradient_norm * float(weights[0]))
        is_negligible = self._is_short_step_to_zero(step) or gain <= min_gain
        return 0.0 if is_negligible else gain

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

    def _run_lanczos(self, product: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
        """Run Lanczos' method until the sign of the least eigenvalue is clear, and record its bounds.

        `product` multiplies a vector by the Hessian. Return the weights of the Lanczos vectors in the lowest Ritz
        vector. If the Hessian is not finite, return no weights, and set the certificate's field `rayleigh` to NaN.
        """
        limits = self.limits

        # Half of the remaining products are reserved for a second pass, which builds the Ritz vector.
        max_steps = max(1, min((limits.max_hvp - int(self.calls.hvp)) // 2, _MAX_LANCZOS_STEPS))
        num_checks = max_steps // _CHECK_INTERVAL + 1

        # The bound can fail at each check and at both ends of the spectrum, so these share the failure probability.
        failure_per_check = limits.failure_probability / (2 * num_checks)
        errors = self.problem.errors(self.point)
        self.calls += errors.calls

        lanczos: PyTree = start_in_place(self._draw_lanczos_start(), max_steps)
        while True:
            lanczos = follow_in_place(lanczos, product(lanczos.current))
            if not np.isfinite(lanczos.diagonal).all():
                self.certificate_fields.update(rayleigh=np.nan)
                return np.zeros(0)
            is_last_step = lanczos.steps >= max_steps or not lanczos.alive  # `alive` turns False on a breakdown
            if is_last_step or lanczos.steps % _CHECK_INTERVAL == 0:
                ritz_weights, is_clear = self._record_spectrum(lanczos, failure_per_check, errors.product)
                if is_clear or is_last_step:
                    return ritz_weights

    def _record_spectrum(
        self, lanczos: Lanczos, failure_probability: float, product_error: float
    ) -> tuple[np.ndarray, bool]:
        """Record the least Ritz value, and a bound on the eigenvalues that fails with this probability.

        `product_error` is the error of a Hessian–vector product. Return the weights of the Lanczos vectors in the
        lowest Ritz vector, and whether the sign of the least eigenvalue is clear: a converged Ritz value is negative,
        or the lower bound is not, both beyond the tolerance.
        """
        ritz_values, vectors, last_off_diagonal = tridiagonal_eigh(lanczos)
        self.hessian_norm = max(self.hessian_norm, float(np.max(np.abs(ritz_values))))
        steps = int(lanczos.steps)
        rayleigh = float(ritz_values[0])
        spread = float(np.ptp(ritz_values))
        residual = last_off_diagonal * abs(float(vectors[-1, 0]))  # ‖Hv − θv‖ of the lowest Ritz pair (θ, v)

        # Each end of the spectrum is within this fraction of its width from a Ritz value (Kuczyński and Woźniakowski).
        # A run that is no longer `alive` has found an invariant subspace, and is exact.
        relative_gap = lanczos_gap(self.model.size, steps, failure_probability) if lanczos.alive else 0.0
        lanczos_error = relative_gap * spread / (1 - 2 * relative_gap) if relative_gap < 0.5 else np.inf
        lower_bound = rayleigh - lanczos_error - product_error
        lower_bound -= 10 * steps * self.model.machine_epsilon * self.hessian_norm  # the recurrence's rounding error
        tolerance = self.limits.curvature_tolerance * self.hessian_norm + product_error

        self.certificate_fields.update(
            rayleigh=rayleigh,
            residual=residual,
            lower=lower_bound,
            largest=self.hessian_norm,
            spread=spread,
            curvature_tolerance=tolerance,
            method="lanczos",
            lanczos_steps=steps,
            failure_probability=self.limits.failure_probability,
            product_error=product_error,
            gradient_scale=self.hessian_norm * self.point_scale,
        )
        is_negative = rayleigh < -tolerance and residual <= -0.1 * rayleigh
        return vectors[:, 0], bool(is_negative or lower_bound >= -tolerance)

    def search_curvature_descent(self) -> CurvatureDescent:
        """Search downhill along the negative curvature, and tell whether the gradient explains the decrease.

        The point is a saddle only if the value falls beyond rounding and the gradient is not the cause. Otherwise the
        result has no lower value, or carries a "not stationary" finding. The best step is recorded in
        `certificate_fields`, the fields of the certificate.
        """
        v = self.negative_curvature_direction
        v /= inner(v, v) ** 0.5  # in place, to save memory
        slope = inner(v, self._compute_gradient())
        curvature = self.certificate_fields["rayleigh"]  # the least Ritz value

        downhill_sign = -1 if slope > 0 else 1
        steps = downhill_sign * self.point_scale * 2.0 ** np.arange(2, -22, -2)
        decrease, step = max((self._measure_decrease(v, float(step)), float(step)) for step in steps)
        if not decrease > 100 * self.model.machine_epsilon * abs(self.value):
            return CurvatureDescent(curvature, has_lower_value=False)

        self.certificate_fields.update(direction=self.model.split_by_name(v), step=step, decrease=decrease)
        gradient_explains_half = decrease < -2 * slope * step
        if gradient_explains_half or self.check_remaining_decrease():
            reason = "negative curvature, but the value falls because of the gradient: keep minimizing"
            return CurvatureDescent(
                curvature, has_lower_value=True, remaining_decrease=Finding(Verdict.NOT_STATIONARY, reason)
            )
        return CurvatureDescent(curvature, has_lower_value=True)
