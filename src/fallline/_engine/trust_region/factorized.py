"""The trust-region subproblem by factorizations of H + μD², dense or sparse (Moré and Sorensen 1983)."""

from __future__ import annotations

import numpy as np

from ..problem.factor import Factor
from ..problem.matrices import Matrix, entries, plus_diagonal, scaled
from .step import Box, Iterate, TrialStep

__all__ = ["FactorizedModel"]

_MAX_SHIFTS = 30  # the safeguarded iteration bisects a logarithm, and rarely needs more than five
# lengths that count as the radius: a closer one is not worth a factorization
_MIN_LENGTH_TO_RADIUS = 0.7
_MAX_LENGTH_TO_RADIUS = 1.2
_INVERSE_ITERATIONS = 6  # in the hard case the shift is within a factor 2 of the eigenvalue


class FactorizedModel:
    """The quadratic model in the coordinates D s, with the held variables decoupled.

    `shift` is the last μ, from which the search for the next one starts. The orderings of the factorizations of the
    model `previous` are taken over.
    """

    def __init__(
        self,
        hessian: Matrix,
        gradient: np.ndarray,
        scale: np.ndarray,
        is_free: np.ndarray,
        shift: float,
        previous: FactorizedModel | None,
    ):
        """Build the quadratic model in the variables times `scale`, factorize its Hessian, and compute Newton's step.

        **Arguments:**
        - `is_free`: the mask of the variables that can move.
        - `shift`: the last multiplier μ of the trust region, from which the search for the next μ starts.
        - `previous`: an earlier model whose sparse orderings are reused.
        """
        self.scale = scale
        self.gradient = gradient / scale
        self.is_free = is_free
        self.shift = shift

        # The entries for variables that cannot move become 0, as do entries that are not finite.
        inverse_scale = is_free / scale
        self.scaled_hessian = scaled(hessian, inverse_scale, inverse_scale)
        np.nan_to_num(entries(self.scaled_hessian), copy=False, nan=0.0, posinf=0.0, neginf=0.0)

        # The largest absolute row sum bounds the eigenvalues, by Gershgorin's theorem.
        self.norm_bound = max(float(abs(self.scaled_hessian).sum(axis=1).max()), 1e-100)
        self.eigenvalue_error = 10 * np.finfo(float).eps * self.norm_bound

        # The first factor is of the Hessian H, up to rounding errors. The second is the latest factor of H + μI.
        previous_factor = None if previous is None else previous.unshifted_factor
        self.unshifted_factor = self._factorize(self.eigenvalue_error, previous_factor)
        self.shifted_factor: Factor | None = None if previous is None else previous.shifted_factor

        # Unless the Hessian is positive definite, the negative gradient replaces Newton's step.
        self.is_convex = self.unshifted_factor.has_inertia(negative=0)
        self.newton_step = -self.unshifted_factor.solve(self.gradient) if self.is_convex else -self.gradient
        self.newton_gain = np.float64(-self.gradient @ self.newton_step / 2)

    def _factorize(self, shift: float, previous: Factor | None) -> Factor:
        """Factorize H + shift · I, with 1 on the diagonal for the variables that cannot move."""
        return Factor(
            plus_diagonal(self.scaled_hessian, np.where(self.is_free, shift, 1)), definite=True, before=previous
        )

    def trial(self, box: Box, current: Iterate, radius: float) -> TrialStep:
        """Return the step from the `current` iterate that minimizes the model within the radius and the bounds."""
        x = current.x
        scaled_step, on_boundary = self._minimize_within_radius(radius)
        predicted_without_bounds = self._predicted_reduction(scaled_step)
        predicted = predicted_without_bounds
        step = scaled_step / self.scale

        leaves_bounds = box.lower is not None and np.any((x + step < box.lower) | (x + step > box.upper))
        if leaves_bounds:
            step = self._project_into_bounds(box, x, step, radius, on_boundary=on_boundary)
            scaled_step = step * self.scale
            predicted = self._predicted_reduction(scaled_step)

        return TrialStep(
            step=step,
            radius=np.float64(radius),
            scaled_length=np.linalg.norm(scaled_step),
            directional_derivative=scaled_step @ self.gradient,
            predicted_reduction=predicted,
            predicted_without_bounds=predicted_without_bounds,
            on_boundary=np.bool_(on_boundary),
            is_convex=np.bool_(self.is_convex),
            newton_gain=self.newton_gain,
            newton_gain_for=self._newton_gain_for,
        )

    def _project_into_bounds(
        self, box: Box, x: np.ndarray, step: np.ndarray, radius: float, *, on_boundary: bool
    ) -> np.ndarray:
        """Replace a `step` from `x` that leaves the bounds by the best step of three projected searches.

        The searches go along the step, along the bounds that the step meets, and along the negative gradient.
        `on_boundary` says whether the trust-region radius has limited the step.
        """
        # The gradient step has the length of the radius.
        gradient_multiple = radius / max(float(np.linalg.norm(self.gradient)), np.finfo(float).tiny)
        downhill = -self.gradient / self.scale * gradient_multiple

        # Hold the variables that a bound blocks, and minimize over the remaining variables.
        clipped_step = np.clip(x + step, box.lower, box.upper) - x
        is_blocked = np.abs(clipped_step - step) > 1e-12 * np.abs(step)
        along_bounds = self._step_along_bounds(clipped_step * self.scale, is_blocked, on_boundary) / self.scale

        def predict_reduction(steps: np.ndarray) -> np.ndarray:
            return self._predicted_reduction(steps * self.scale)

        return box.best_projected_step(x, [step, along_bounds, downhill], predict_reduction)

    def _newton_gain_for(self, gradient: np.ndarray) -> np.float64:
        """The reduction of Newton's step for another gradient; with negative curvature, that of a gradient step."""
        gradient = gradient / self.scale
        return np.float64(gradient @ (self.unshifted_factor.solve(gradient) if self.is_convex else gradient) / 2)

    def _predicted_reduction(self, scaled_steps: np.ndarray) -> np.ndarray:
        """The reduction of the model after a step, or after each row of steps."""
        return -np.sum(scaled_steps * (self.gradient + 0.5 * (self.scaled_hessian @ scaled_steps.T).T), axis=-1)

    def _minimize_within_radius(self, radius: float) -> tuple[np.ndarray, bool]:
        """Return the scaled step that minimizes the model within about the radius, and whether it is on the boundary.

        With the scaled Hessian H and the scaled gradient g, a step on the boundary is

            s = −(H + μI)⁻¹ g.

        Moré and Sorensen's safeguarded Newton iteration finds the shift μ in the bracket from `low` to `high`.
        """
        if self.is_convex and np.linalg.norm(self.newton_step) <= _MAX_LENGTH_TO_RADIUS * radius:
            return self.newton_step, False

        gradient_norm = float(np.linalg.norm(self.gradient))
        low = self.eigenvalue_error
        high = gradient_norm / radius + (0 if self.is_convex else 1.01 * self.norm_bound)
        shift = (
            _next_shift(self.unshifted_factor, self.eigenvalue_error, self.newton_step, radius)
            if self.is_convex
            else self.shift
        )

        # If no shift fits, return the last step inside the radius, or else a safe gradient step.
        fallback = -self.gradient * min(1 / self.norm_bound, radius / gradient_norm) if gradient_norm else self.gradient
        for _ in range(_MAX_SHIFTS):
            if not low < shift <= high:  # the safeguard of Moré and Sorensen
                shift = max(np.sqrt(low * high), low + 1e-3 * (high - low))
            factor = self._factorize(shift, self.shifted_factor)
            self.shifted_factor = factor
            if not factor.has_inertia():  # H + μI is not positive definite
                low = shift
                continue

            step = -factor.solve(self.gradient)
            length = float(np.linalg.norm(step))
            self.shift = shift
            if _MIN_LENGTH_TO_RADIUS * radius <= length <= _MAX_LENGTH_TO_RADIUS * radius:
                return step, True

            if length > radius:
                low = shift
            else:
                fallback = step
                high = shift

                # The hard case: the step is too short although μ is close to −λ_min.
                if not self.is_convex and high <= 2 * low:
                    return self._solve_hard_case(factor, step, radius), True
            shift = _next_shift(factor, shift, step, radius)
        return fallback, True

    def _solve_hard_case(self, factor: Factor, scaled_step: np.ndarray, radius: float) -> np.ndarray:
        """Lengthen a step to the boundary along the direction v of least curvature, which inverse iteration finds."""
        v = np.random.default_rng(0).standard_normal(len(scaled_step)) * self.is_free
        for _ in range(_INVERSE_ITERATIONS):
            v = factor.solve(v)
            v /= np.linalg.norm(v)

        # The line through the step along v meets the boundary twice.
        along = scaled_step @ v
        half_chord = np.sqrt(along**2 + radius**2 - scaled_step @ scaled_step)
        candidates = [scaled_step, scaled_step + (half_chord - along) * v, scaled_step - (half_chord + along) * v]
        return max(candidates, key=lambda candidate: float(self._predicted_reduction(candidate)))

    def _step_along_bounds(self, scaled_step: np.ndarray, is_blocked: np.ndarray, is_shifted: bool) -> np.ndarray:
        """The step whose other variables minimize the shifted model, given those that are blocked at a bound."""
        is_moving = self.is_free & ~is_blocked
        blocked_step = np.where(is_blocked, scaled_step, 0)
        shifts = np.where(is_moving, self.shift if is_shifted else self.eigenvalue_error, 1)
        factor = Factor(
            plus_diagonal(scaled(self.scaled_hessian, 1.0 * is_moving, 1.0 * is_moving), shifts), definite=True
        )
        if not factor.has_inertia():
            return scaled_step
        return blocked_step - factor.solve(is_moving * (self.gradient + self.scaled_hessian @ blocked_step))


def _next_shift(factor: Factor, shift: float, scaled_step: np.ndarray, radius: float) -> float:
    """Newton's method for the secular equation 1/‖s(μ)‖ = 1/Δ (Nocedal and Wright, (4.44))."""
    square = scaled_step @ scaled_step
    return float(shift + square / (scaled_step @ factor.solve(scaled_step)) * (np.sqrt(square) / radius - 1))
