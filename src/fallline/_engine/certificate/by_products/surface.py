"""`Surface`: the objective on the manifold where the active constraints hold, around a point `center` on it.

A shift u is projected onto the tangent space, and the point then returns to the constraints along their normals at the
center. The objective there is a function of u alone, whose minima are those of the constrained problem. Its gradient is
that of the Lagrangian, and its Hessian is ZᵀHZ for the Lagrangian's Hessian H and the tangent map Z.
"""

import numpy as np

from ...constrained.multipliers import estimate_multipliers, fit_multipliers
from ...plan import MAX_SMALL_PROBLEM_SIZE
from ...problem.linearization import Linearization, Slacks
from ...problem.matrices import dense, submatrix, summed
from ...problem.problem import HostProblem, counted_sizes_of
from ...rounding import SUM_ERROR_IN_EPSILONS
from .face import Face, Product, deflate

__all__ = ["Surface", "find_surface"]

_MAX_CHORD_STEPS = 16  # back to the surface; each gains as many digits as the shift is short
_RANK_TOLERANCE = 1e-10  # singular values of the unit normals up to this count as 0
_ON_LIMIT_EXPONENT = 0.5  # a point is at a limit within eps to this power, relative to its size
_NEAR_LIMIT_EXPONENT = 1 / 3  # the same where a weak force pushes it there; a barrier method leaves it so far away
_MAX_NEAR_FRACTION = 0.1  # of the interval between two limits; a point that is farther inside is near neither
_GRADIENT_ERROR_IN_EPSILONS = 1e3  # relative to the gradient's largest entry


class Surface(Face):
    """The face of a constrained problem on which the limits with a multiplier and the equations hold."""

    def __init__(self, problem: HostProblem, x: np.ndarray, multipliers: np.ndarray, bound_multipliers: np.ndarray):
        """Read the active set from the multipliers λ and z, with ∇f + Jᵀλ + z ≈ 0, and project `x` onto its manifold.

        A multiplier is positive at an upper limit, negative at a lower limit, and 0 where neither is active.
        """
        constraints = problem.constraints
        assert constraints is not None
        x_on_bounds = np.select([bound_multipliers > 0, bound_multipliers < 0], [problem.upper, problem.lower], x)
        is_free = (bound_multipliers == 0) & (problem.lower < problem.upper)
        self._constraints = constraints
        self._is_active = (multipliers != 0) | (constraints.lower_limits == constraints.upper_limits)
        self._limits = np.where(multipliers > 0, constraints.upper_limits, constraints.lower_limits)[self._is_active]
        self._multipliers = multipliers

        # The certificate reports the multipliers by name, and with the opposite sign.
        reported = {problem.names[i]: -float(bound_multipliers[i]) for i in np.flatnonzero(bound_multipliers)}
        reported |= {f"constraint {row}": -float(multipliers[row]) for row in np.flatnonzero(self._is_active)}
        super().__init__(problem, x_on_bounds, is_free, reported)

        self._factorize_jacobian()
        self.center = self._return_to_limits(x_on_bounds)
        self._center_violations = np.abs(constraints.excess(self.center))
        self._factorize_jacobian()  # The center has moved.

    def set_units(self, units: np.ndarray) -> None:
        self.units = units
        self._factorize_jacobian()

    def _factorize_jacobian(self) -> None:
        """Store the constraints' rounding errors at the center, and the active ones' normals and pseudoinverse."""
        jacobian = self._constraints.function.jacobian(self.center)
        sizes = counted_sizes_of(self.center, self.problem.machine_epsilon)
        term_sizes = abs(jacobian) @ sizes + np.abs(self._constraints.function.values(self.center))
        self._constraint_errors = SUM_ERROR_IN_EPSILONS * self.problem.machine_epsilon * np.nan_to_num(term_sizes)

        # With rows of norm 1, the Jacobian is U Σ Vᵀ. Σ⁻¹Uᵀ maps residuals to a correction along the normals Vᵀ.
        self.jacobian = self._active_jacobian(self.center)
        row_norms = np.linalg.norm(self.jacobian, axis=1)
        self._row_norms = np.where(row_norms > 0, row_norms, 1)
        left, singular_values, right = np.linalg.svd(self.jacobian / self._row_norms[:, None], full_matrices=False)
        is_independent = singular_values > _RANK_TOLERANCE
        self.normals = right[is_independent]
        self._center_inverse = (left[:, is_independent] / singular_values[is_independent]).T / self._row_norms

        canceling_terms = np.abs(self._multipliers[self._is_active]) @ np.abs(self.jacobian)  # |λ|ᵀ|J|, in ∇f + Jᵀλ
        self.gradient_terms = float(np.linalg.norm(canceling_terms))

    def _active_jacobian(self, x: np.ndarray) -> np.ndarray:
        """Return the Jacobian of the active constraints in the variables u. Entries that are not finite become 0."""
        jacobian = submatrix(self._constraints.function.jacobian(x), self._is_active, self.is_free)
        return np.nan_to_num(dense(jacobian), posinf=0, neginf=0) * self.units

    def _residuals(self, x: np.ndarray) -> np.ndarray:
        return self._constraints.function.values(x)[self._is_active] - self._limits

    def _return_to_limits(self, x: np.ndarray) -> np.ndarray:
        """Move along the normals toward the active limits by the chord method, while the corrections shrink."""
        best_point = x
        best_distance = np.inf
        for _ in range(_MAX_CHORD_STEPS):
            correction = self._center_inverse @ self._residuals(x)
            distance = float(np.linalg.norm(correction))
            if not distance < best_distance:
                break
            best_point = x
            best_distance = distance
            x = self.problem.clip_to_bounds(x - self.to_user_step(correction @ self.normals))
        return best_point

    def point_at(self, shift: np.ndarray) -> np.ndarray | None:
        if not shift.any():
            return self.center
        tangent_step = self.to_user_step(deflate(shift, self.normals))
        x = self._return_to_limits(self.problem.clip_to_bounds(self.center + tangent_step))

        # Redundant constraints may contradict each other slightly, so the center's own errors are allowed too.
        allowed_errors = self._constraint_errors + 2 * self._center_violations
        is_feasible = np.all(np.abs(self._constraints.excess(x)) <= allowed_errors)
        is_on_surface = np.all(np.abs(self._residuals(x)) <= allowed_errors[self._is_active])
        return x if is_feasible and is_on_surface else None

    def value(self, shift: np.ndarray) -> float:
        self.before_call()
        x = self.point_at(shift)
        return np.inf if x is None else self.problem.objective.value(x) + self._residual_term(x)

    def _residual_term(self, x: np.ndarray) -> float:
        """Return the term of the Lagrangian, without which a point slightly beside the surface could seem lower."""
        return float(self._multipliers[self._is_active] @ self._residuals(x))

    def value_and_gradient(self, shift: np.ndarray) -> tuple[float, np.ndarray]:
        self.before_call()
        x = self.point_at(shift)
        if x is None:
            return np.inf, np.full(self.n, np.nan)
        value, gradient = self.problem.objective.first_order(x)
        jacobian, inverse = self._linearize(x)
        multipliers = self._correct_multipliers(gradient, jacobian, inverse)
        return value + self._residual_term(x), self.to_face_gradient(gradient) + multipliers[self._is_active] @ jacobian

    def _linearize(self, x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the active Jacobian J at a point, and the pseudoinverse of J Nᵀ for the center's normals N."""
        if x is self.center or self._constraints.function.is_linear:
            return self.jacobian, self._center_inverse
        jacobian = self._active_jacobian(x)
        return jacobian, np.linalg.pinv(jacobian @ self.normals.T / self._row_norms[:, None]) / self._row_norms

    def _correct_multipliers(self, gradient: np.ndarray, jacobian: np.ndarray, inverse: np.ndarray) -> np.ndarray:
        """Correct the multipliers, so that the Lagrangian's gradient has no component along the normals."""
        multipliers = self._multipliers.copy()
        lagrangian_gradient = self.to_face_gradient(gradient) + multipliers[self._is_active] @ jacobian
        multipliers[self._is_active] -= (self.normals @ lagrangian_gradient) @ inverse
        return multipliers

    def hessian_product(self, shift: np.ndarray | None = None) -> Product:
        """Return v ↦ ZᵀHZv at the center plus `shift`. H is the Lagrangian's Hessian, and Z projects onto the tangents.

        Z = I − Nᵀ(JNᵀ)⁺J, for the Jacobian J and the center's normals N. Without a shift, the caller must apply Z.
        """
        x = self.center if shift is None else self.point_at(shift)
        if x is None:  # The shifted point could not be projected onto the manifold.
            return lambda v: np.full(self.n, np.nan)
        jacobian, inverse = self._linearize(x)  # J and (JNᵀ)⁺
        multipliers = self._correct_multipliers(self.problem.objective.gradient(x), jacobian, inverse)
        objective_product = self.problem.objective.products(x)
        constraint_product = self._constraints.function.products(x, multipliers)
        multiply = self._in_face_variables(lambda v: objective_product(v) + constraint_product(v))
        if shift is None:
            return multiply

        def product(v: np.ndarray) -> np.ndarray:
            image = multiply(v - self.normals.T @ (inverse @ (jacobian @ v)))
            return image - jacobian.T @ (inverse.T @ (self.normals @ image))

        return product

    def hessian_matrix(self) -> np.ndarray:
        x = self.center
        multipliers = self._correct_multipliers(self.problem.objective.gradient(x), self.jacobian, self._center_inverse)
        terms = [self.problem.objective.hessian(x), self._constraints.function.curvature(x, multipliers)]
        return self.restrict_matrix(summed(terms, len(x)))


def find_surface(problem: HostProblem, point: Linearization, multipliers: np.ndarray | None) -> Surface:
    """Guess which bounds and constraints are active at a feasible point, and return the surface on which they hold."""
    if multipliers is None and sum(point.jacobian.shape) <= MAX_SMALL_PROBLEM_SIZE:
        return Surface(problem, point.x, *_fit_active_set(point, problem.machine_epsilon))
    if multipliers is None:
        multipliers = estimate_multipliers(problem, point.x, problem.tolerance)

    # A multiplier's sign points `toward` a lower or upper limit. Drop it if that is infinite, or a bound not reached.
    has_limit = np.isfinite(point.constraint_slacks.toward(multipliers))
    multipliers = np.where(has_limit, multipliers, 0)
    bound_multipliers = -(point.gradient + multipliers @ point.jacobian)
    is_on_bound = (point.bound_slacks.toward(bound_multipliers) <= 0) & (problem.lower < problem.upper)
    return Surface(problem, point.x, multipliers, np.where(is_on_bound, bound_multipliers, 0))


def _fit_active_set(point: Linearization, machine_epsilon: float) -> tuple[np.ndarray, np.ndarray]:
    """Fit multipliers to the nearby constraints and to the nearby bounds. Those within the gradient's error are 0."""
    jacobian = np.nan_to_num(dense(point.jacobian), posinf=0, neginf=0)
    near_constraints = _keep_near_limits(point.constraint_slacks, point.constraint_values, machine_epsilon)
    near_bounds = _keep_near_limits(point.bound_slacks, point.x, machine_epsilon)
    of_constraints, of_bounds = fit_multipliers(point.gradient, jacobian, near_constraints, near_bounds)

    gradient_error = _GRADIENT_ERROR_IN_EPSILONS * machine_epsilon * np.max(np.abs(point.gradient))
    is_equation = point.constraint_slacks.below + point.constraint_slacks.above == 0
    is_fixed = point.bound_slacks.below + point.bound_slacks.above == 0
    has_force = np.abs(of_constraints) * np.linalg.norm(jacobian, axis=1) > gradient_error
    is_held = (np.abs(of_bounds) > gradient_error) & ~is_fixed
    return np.where(has_force | is_equation, of_constraints, 0), np.where(is_held, of_bounds, 0)


def _keep_near_limits(slacks: Slacks, values: np.ndarray, machine_epsilon: float) -> Slacks:
    """Return the slacks of the limits at which a barrier method may have left these values; infinity for the others."""
    sizes = counted_sizes_of(values, machine_epsilon)
    interval = slacks.below + slacks.above
    on_distance = machine_epsilon**_ON_LIMIT_EXPONENT * sizes
    near_distance = np.minimum(machine_epsilon**_NEAR_LIMIT_EXPONENT * sizes, _MAX_NEAR_FRACTION * interval)
    is_near = np.minimum(*slacks) <= np.maximum(on_distance, near_distance)
    below = np.where(is_near & (slacks.below <= slacks.above), slacks.below, np.inf)
    above = np.where(is_near & (slacks.above <= slacks.below), slacks.above, np.inf)
    is_equation = interval == 0
    return Slacks(np.where(is_equation, 0, below), np.where(is_equation, 0, above))
