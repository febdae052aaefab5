"""The trust-region subproblem by factorizations of H + μD², dense or sparse (Moré and Sorensen 1983)."""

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

_MIN_NORM_BOUND = 1e-100  # keeps the bound of a zero Hessian positive
_EIGENVALUE_ROUNDINGS = 10  # the relative error of an eigenvalue, in machine epsilons
_NORM_BOUND_MARGIN = 1.01  # a shift of this many times the bound of the eigenvalues makes the Hessian definite
_MIN_BRACKET_FRACTION = 1e-3  # a safeguarded shift lies at least this fraction of the bracket above its lower end
_CLIPPING_TOLERANCE = 1e-12  # a smaller relative change of a step by clipping is a rounding error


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
        """Build the quadratic model in the scaled variables y = scale · x, and factorize its Hessian H.

        **Arguments:**
        - `is_free`: the mask of the variables that can move.
        - `shift`: the last multiplier μ of the trust region, from which the search for the next μ starts.
        - `previous`: an earlier model whose sparse orderings are reused.
        """
        self.scale = scale
        self.gradient = gradient / scale
        self.is_free = is_free
        self.shift = shift
        self.scaled_hessian = self._scale_hessian(hessian, scale, is_free)

        # The largest absolute row sum bounds the eigenvalues, by Gershgorin's theorem.
        self.norm_bound = max(float(abs(self.scaled_hessian).sum(axis=1).max()), _MIN_NORM_BOUND)
        self.eigenvalue_error = _EIGENVALUE_ROUNDINGS * np.finfo(float).eps * self.norm_bound

        # Factorize H + (rounding error) · I, so that a semidefinite H counts as definite. This shift is unrelated to μ.
        previous_factor = None if previous is None else previous.hessian_factor
        self.hessian_factor = self._factorize(shift=self.eigenvalue_error, previous=previous_factor)
        self.is_convex = self.hessian_factor.has_inertia(negative=0)

        # The search for μ will store its latest factor of H + μI here. Start with that of the previous model, of which
        # only the sparse ordering is reused.
        self.shifted_factor: Factor | None = None if previous is None else previous.shifted_factor

        self.descent_step = -self.hessian_factor.solve(self.gradient) if self.is_convex else -self.gradient

        # For a convex model, this is the decrease ½ gᵀH⁻¹g that Newton's step predicts. Otherwise it is ½‖g‖².
        self.newton_gain = np.float64(-self.gradient @ self.descent_step / 2)

    @staticmethod
    def _scale_hessian(hessian: Matrix, scale: np.ndarray, is_free: np.ndarray) -> Matrix:
        """Return Hᵢⱼ / (scaleᵢ · scaleⱼ), with 0 for variables that are not free and for nonfinite entries."""
        inverse_scale = is_free / scale  # The mask counts as 0 or 1.
        scaled_hessian = scaled(hessian, left=inverse_scale, right=inverse_scale)
        stored_entries = entries(scaled_hessian)  # This is a view, for a dense or a sparse matrix.
        stored_entries[~np.isfinite(stored_entries)] = 0.0
        return scaled_hessian

    def _factorize(self, shift: float, previous: Factor | None) -> Factor:
        """Factorize H + shift · I, with 1 on the diagonal for the variables that cannot move."""
        return Factor(
            plus_diagonal(self.scaled_hessian, np.where(self.is_free, shift, 1)), definite=True, before=previous
        )

    def trial(self, box: Box, current: Iterate, radius: float) -> TrialStep:
        """Return the step from the `current` iterate that minimizes the model within the radius and the bounds."""
        x = current.x

        # The model, including `self.gradient`, is in scaled variables.
        scaled_step, is_on_radius = self._minimize_within_radius(radius)
        predicted_without_bounds = self._predicted_reduction(scaled_step)
        predicted = predicted_without_bounds
        step = scaled_step / self.scale

        leaves_bounds = box.lower is not None and np.any((x + step < box.lower) | (x + step > box.upper))
        if leaves_bounds:
            step = self._project_into_bounds(box, x, step, radius, on_boundary=is_on_radius)
            scaled_step = step * self.scale
            predicted = self._predicted_reduction(scaled_step)

        return TrialStep(
            step=step,
            radius=np.float64(radius),
            scaled_length=np.linalg.norm(scaled_step),
            directional_derivative=scaled_step @ self.gradient,
            predicted_reduction=predicted,
            predicted_without_bounds=predicted_without_bounds,
            on_boundary=np.bool_(is_on_radius),
            is_convex=np.bool_(self.is_convex),
            # The decrease that a full Newton step predicts, and a function that computes it for another gradient.
            newton_gain=self.newton_gain,
            newton_gain_for=self._newton_gain_for,
        )

    def _project_into_bounds(
        self, box: Box, x: np.ndarray, step: np.ndarray, radius: float, *, on_boundary: bool
    ) -> np.ndarray:
        """Replace a `step` from `x` that leaves the bounds by the best step that projected searches find.

        The searches follow three directions: the steepest descent, the step corrected for the bounds, and `step`
        itself.

        `step` and the result are in the user's variables. The model and the `radius` refer to scaled steps, which are
        steps times `self.scale`. `on_boundary` says whether the radius has limited the step.
        """
        # The steepest descent step is −gradient in the scaled variables, with the length of the radius. Dividing by the
        # scale converts this step to the user's variables.
        step_size = radius / max(float(np.linalg.norm(self.gradient)), np.finfo(float).tiny)
        steepest_descent_step = -self.gradient / self.scale * step_size

        # The corrected step fixes the variables that `step` takes beyond a bound, and minimizes the model over the
        # other variables. If the radius has limited `step`, the correction uses the same shifted Hessian H + μI.
        clipped_step = np.clip(x + step, box.lower, box.upper) - x
        hits_bound = np.abs(clipped_step - step) > _CLIPPING_TOLERANCE * np.abs(step)
        scaled_corrected_step = self._step_along_bounds(clipped_step * self.scale, hits_bound, is_shifted=on_boundary)
        corrected_step = scaled_corrected_step / self.scale

        directions = [step, corrected_step, steepest_descent_step]
        return box.best_projected_step(x, directions, lambda steps: self._predicted_reduction(steps * self.scale))

    def _newton_gain_for(self, gradient: np.ndarray) -> np.float64:
        """The reduction of Newton's step for another gradient; with negative curvature, that of a gradient step."""
        gradient = gradient / self.scale
        return np.float64(gradient @ (self.hessian_factor.solve(gradient) if self.is_convex else gradient) / 2)

    def _predicted_reduction(self, scaled_steps: np.ndarray) -> np.ndarray:
        """The reduction of the model after a step, or after each row of steps."""
        return -np.sum(scaled_steps * (self.gradient + 0.5 * (self.scaled_hessian @ scaled_steps.T).T), axis=-1)

    def _minimize_within_radius(self, radius: float) -> tuple[np.ndarray, bool]:
        """Return the scaled step that minimizes the model within about the radius, and whether the radius limits it."""
        if self.is_convex and np.linalg.norm(self.descent_step) <= _MAX_LENGTH_TO_RADIUS * radius:
            return self.descent_step, False
        return self._find_boundary_step(radius), True

    def _find_boundary_step(self, radius: float) -> np.ndarray:
        """Return the scaled step s = −(H + μI)⁻¹ g whose length is about the radius.

        Moré and Sorensen's safeguarded Newton iteration finds the shift μ in a bracket from `low` to `high`. If no
        shift fits, the result is a shorter step. `self.shift` remembers the last shift for the next search.
        """
        low, high, shift = self._bracket_shift(radius)
        short_step = self._safe_gradient_step(radius)
        for _ in range(_MAX_SHIFTS):
            if not low < shift <= high:
                shift = max(np.sqrt(low * high), low + _MIN_BRACKET_FRACTION * (high - low))
            factor = self._factorize(shift, previous=self.shifted_factor)
            self.shifted_factor = factor
            is_positive_definite = factor.has_inertia(negative=0)
            if not is_positive_definite:
                low = shift
                continue

            step = -factor.solve(self.gradient)
            length = float(np.linalg.norm(step))
            self.shift = shift
            if _MIN_LENGTH_TO_RADIUS * radius <= length <= _MAX_LENGTH_TO_RADIUS * radius:
                return step

            if length > radius:
                low = shift
            else:
                short_step = step
                high = shift

                # In the hard case, the step is too short although μ is within a factor 2 of −λ_min.
                if not self.is_convex and high <= 2 * low:
                    return self._solve_hard_case(factor, step, radius)
            shift = _next_shift(factor, shift, step, radius)
        return short_step

    def _bracket_shift(self, radius: float) -> tuple[float, float, float]:
        """Return a lower and an upper bound of the μ for which ‖(H + μI)⁻¹ g‖ equals the radius, and a first guess."""
        # The Hessian's factor was computed with this tiny shift, and a smaller shift would be lost in rounding errors.
        low = self.eigenvalue_error
        high_if_convex = float(np.linalg.norm(self.gradient)) / radius
        if self.is_convex:
            return low, high_if_convex, _next_shift(self.hessian_factor, low, self.descent_step, radius)

        # The shift must also outweigh the negative eigenvalues. The guess is the shift of the last search.
        return low, high_if_convex + _NORM_BOUND_MARGIN * self.norm_bound, self.shift

    def _safe_gradient_step(self, radius: float) -> np.ndarray:
        """Return a step along the negative gradient that stays within the radius and surely lowers the model."""
        gradient_norm = float(np.linalg.norm(self.gradient))
        if gradient_norm == 0:
            return self.gradient
        step_size = min(1 / self.norm_bound, radius / gradient_norm)
        return -self.gradient * step_size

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
