"""Feasible points around a candidate minimum, and the values of the user's function there."""

import functools
from collections.abc import Callable

import numpy as np

from ....core.objectives._differences import estimate_noise
from ...problem.active_set import snap_to_nearby_bounds, variable_sizes_of
from ...problem.derivative_errors import bound_jacobian_error
from ...problem.least_norm import LeastNormSolver
from ...problem.linearization import keep_finite, linearize
from ...problem.matrices import Matrix, dense, entries, scaled, submatrix
from ...problem.problem import Constraints, HostProblem, relative_violations_of
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..kkt.cones import normalize_rows
from ..measurements import LowerPoint, Measurements

__all__ = ["CLEAR_DECREASE_FACTOR", "FeasibleRay", "Neighborhood"]

_NEGLIGIBLE_VARIABLE_SIZE = 1e-9  # a smaller variable may be 0 up to a solver's accuracy, so its magnitude is no length
_NEARLY_ACTIVE_GAP = 1e-4  # relative gap of a constraint that even the short steps of a ray may violate
_MAX_CHORD_STEPS = 8  # back to the constraints; each gains as many digits as the step is short
_NOISE_INSET = 1e-6  # relative; far longer than the line on which noise is measured
CLEAR_DECREASE_FACTOR = 10  # times the tolerance: a decrease that no certificate excuses

# A ray is followed over these multiples of its direction. A barrier on it is missed only if it is narrower than a step.
_WALK_DISTANCES = 4.0 ** np.arange(-15, 21)
_NEAR_DISTANCE = 4.0  # beyond this multiple, a ray is followed only while it falls and has no clearly lower point yet
_SLOPE_MARGIN = 2  # times the decrease that the remaining gradient predicts

_MIN_STEP_PER_BLUR = 10  # At a cusp of degree k, an infeasible point has a ratio of up to k.
_MAX_DENSE_ENTRIES = 10**6  # of a Jacobian whose singular values take less than a second
_FAR_STEP_FACTOR = 100  # Constraints that touch within rounding have clearly parted at this multiple of the step,
_MIN_FAR_DISTANCE = 0.1  # or else at this relative distance.


class Neighborhood:
    """The surroundings of the point `x` of a certificate, where the objective has this `value`.

    **Attributes:**
    - `inward_signs`: +1 for a variable at its lower bound, −1 at its upper bound, and otherwise 0.
    - `length_scales`: for each variable, the length to which distances are relative; 0 if it is fixed.
    - `value_rounding_error`: the rounding error of the value.
    - `kink_offset_error`: how much lower the value may be only because `x` is not exactly on its kinks.
    """

    def __init__(
        self, problem: HostProblem, x: np.ndarray, value: float, measurements: Measurements, jacobian: Matrix | None
    ):
        """The `measurements` say which decreases are excused. A `jacobian` of None is computed on demand."""
        self.problem = problem
        self.x = x
        self.value = value
        self._measurements = measurements
        self._known_jacobian = jacobian
        self._values: dict[bytes, float] = {}  # a cache of the objective, by the bytes of the point

        snapped_x, _ = snap_to_nearby_bounds(problem, x)
        is_at_lower = snapped_x == problem.lower
        is_at_upper = snapped_x == problem.upper
        self.inward_signs = np.select([is_at_lower & is_at_upper, is_at_lower, is_at_upper], [0.0, 1.0, -1.0], 0.0)
        self.is_at_bound = self.inward_signs != 0

        # A variable's length scale is |xᵢ|. At 0 or at a bound, |xᵢ| is meaningless, so max(|xᵢ|, 1) is used instead.
        is_magnitude_meaningful = (np.abs(x) > _NEGLIGIBLE_VARIABLE_SIZE) & ~self.is_at_bound
        uncapped_scales = np.where(is_magnitude_meaningful, np.abs(x), variable_sizes_of(x))
        self.length_scales = np.minimum(uncapped_scales, problem.upper - problem.lower)

        self.relative_rounding_error = SUM_ERROR_IN_EPSILONS * problem.machine_epsilon
        self.value_rounding_error = self.relative_rounding_error * abs(value)
        self.kink_offset_error = 0.0  # until a search has measured it

    def turn_inward(self, signs: np.ndarray | int) -> np.ndarray:
        """Return these signs of a step, but for each variable at a bound the sign that leads away from it."""
        return np.where(self.is_at_bound, self.inward_signs, signs)

    def draw_direction(self, random: np.random.Generator) -> np.ndarray:
        """Draw a direction in which all variables move at once, each by about its length and away from its bound."""
        signs = self.turn_inward(random.integers(2, size=len(self.x)) * 2 - 1)
        return signs * self.length_scales * random.uniform(0.5, 1, len(self.x))

    def value_change_at(self, point: np.ndarray) -> float:
        """Return f(point) − f(x). It is NaN beyond a constraint that the user wants kept, where f is not called."""
        key = point.tobytes()
        if key not in self._values:
            self._values[key] = self.problem.value_if_allowed(point)
        return self._values[key] - self.value

    # ---- constraints -------------------------------------------------------------------------------

    @property
    def constraints(self) -> Constraints:
        """The constraints, for the callers that know that there are some."""
        assert self.problem.constraints is not None
        return self.problem.constraints

    @functools.cached_property
    def constraint_values(self) -> np.ndarray:
        """The values of the constraints at `x`."""
        return self.constraints.function.values(self.x)

    def constraint_changes_at(self, point: np.ndarray) -> np.ndarray:
        """Return c(point) − c(x)."""
        return self.constraints.function.values(point) - self.constraint_values

    @functools.cached_property
    def constraint_jacobian(self) -> Matrix:
        """The Jacobian of the constraints at `x`. At a kink it is only a guess."""
        if self.problem.constraints is None:
            return np.zeros((0, len(self.x)))
        return self.constraints.function.jacobian(self.x) if self._known_jacobian is None else self._known_jacobian

    @functools.cached_property
    def constraint_rounding_errors(self) -> np.ndarray:
        """The rounding error of each constraint."""
        terms = np.abs(self.constraint_values) + np.nan_to_num(abs(self.constraint_jacobian) @ np.abs(self.x), posinf=0)
        return self.relative_rounding_error * terms

    @functools.cached_property
    def is_constraint_active(self) -> np.ndarray:
        """The mask of the constraints that are at a limit, or nearly so."""
        to_lower = np.abs(self.constraint_values - self.constraints.lower_limits)
        to_upper = np.abs(self.constraint_values - self.constraints.upper_limits)
        slack = np.minimum(to_lower, to_upper)
        return ~(relative_violations_of(slack, self.constraint_jacobian, self.x) > _NEARLY_ACTIVE_GAP)

    def violation_at(self, point: np.ndarray) -> np.ndarray:
        """Return the signed violation of each constraint. One that `x` violates slightly may stay so."""
        values = self.constraints.function.values(point)
        lower_limits = np.minimum(self.constraints.lower_limits, self.constraint_values)
        upper_limits = np.maximum(self.constraints.upper_limits, self.constraint_values)
        return values - np.clip(values, lower_limits, upper_limits)

    @functools.cached_property
    def multipliers(self) -> np.ndarray:
        """The multipliers λ of the Lagrangian f + λᵀc."""
        return self._measurements.constraint_multipliers(len(self.constraint_values))

    # ---- which decreases count ---------------------------------------------------------------------

    def is_clearly_lower(self, point: np.ndarray) -> bool:
        """Return whether a feasible point is so much lower than the certified point `x` that it refutes the verdict.

        The decrease must exceed the tolerance and the errors of the value. It must also exceed what can be gained only
        because `x` is slightly beside a kink, slightly inside of the constraints, or not exactly stationary.
        """
        decrease = -self.value_change_at(point)
        tolerated_decrease = CLEAR_DECREASE_FACTOR * self._measurements.tolerance * abs(self.value)
        cheap_threshold = tolerated_decrease + self.value_rounding_error + self.kink_offset_error
        if not decrease > cheap_threshold:  # The costlier terms below could only raise the threshold.
            return False

        threshold = cheap_threshold + self.gain_from_constraints(point) + self._gain_from_gradient(point)
        return bool(decrease > threshold + self.value_noise) and self._is_feasibility_resolved(point)

    def _is_feasibility_resolved(self, point: np.ndarray) -> bool:
        """Return whether the step to `point` is long beside the distance by which errors blur the feasible set.

        That distance is error / σ, for the least nonzero singular value σ of the active constraints' Jacobian. Where
        two discs touch, or at a cusp, σ shrinks with the step, and points far outside seem feasible. The decrease of
        the value must also exceed what this blur can explain.
        """
        if self.problem.constraints is None:
            return True
        at_point = linearize(self.problem, point, gradient=np.zeros(len(point)), jacobian=None)
        step_sizes = self._relative_distance_to(point) * self.length_scales
        typical_changes = abs(at_point.jacobian) @ step_sizes
        violations = np.abs(self.violation_at(point))
        if np.any(_MIN_STEP_PER_BLUR * violations > typical_changes):
            return False
        if np.prod(at_point.jacobian.shape) > _MAX_DENSE_ENTRIES:
            return True

        # To remove the violation of one constraint may take as much of the slack of each other constraint and bound.
        relative_error = self.relative_rounding_error + np.nanmax(violations / typical_changes, initial=0)
        errors = self.constraint_rounding_errors + relative_error * typical_changes
        is_active = (np.minimum(*at_point.constraint_slacks) <= errors) & (errors > 0)
        point_errors = self.relative_rounding_error * np.abs(point) + relative_error * step_sizes
        is_free = np.minimum(*at_point.bound_slacks) > point_errors

        # With rows in units of their errors and columns in units of the step, a singular value is step / blur.
        weights = np.outer(1 / errors[is_active], step_sizes * is_free)
        left, singular_values, right = np.linalg.svd(weights * dense(at_point.jacobian)[is_active], full_matrices=False)
        uncertainty = np.linalg.norm(weights * bound_jacobian_error(self.problem, at_point)[is_active])
        rank = self._measure_rank_beyond(point, is_active, is_free)
        if rank == 0:
            return True
        if not np.all(singular_values[:rank] - uncertainty > _MIN_STEP_PER_BLUR):
            return False

        # A multiplier that is 0 at `x` need not be 0 at the point, where a hidden violation then lowers the value.
        gradient = keep_finite(self.problem.objective.gradient(point)) * step_sizes
        multipliers = left[:, :rank] @ (right[:rank] @ gradient / singular_values[:rank]) / errors[is_active]
        hidden_violations = violations + self.problem.machine_epsilon * np.abs(self.constraint_values)
        return bool(-self.value_change_at(point) > np.abs(multipliers) @ hidden_violations[is_active])

    def _measure_rank_beyond(self, point: np.ndarray, rows: np.ndarray, columns: np.ndarray) -> int:
        """Return the rank of a block of the constraints' Jacobian, far out on the ray from `x` through `point`.

        Repeated constraints are still linearly dependent there, but those that only touch at `x` are not.
        """
        problem = self.problem
        factor = max(_FAR_STEP_FACTOR, _MIN_FAR_DISTANCE / self._relative_distance_to(point))
        far_point = problem.clip_to_bounds(self.x + factor * (point - self.x))
        jacobian = keep_finite(dense(self.constraints.function.jacobian(far_point)))
        block = normalize_rows(jacobian[rows] * self.length_scales)[:, columns]
        return int(np.sum(np.linalg.svdvals(block) > problem.tolerance))

    def _relative_distance_to(self, point: np.ndarray) -> float:
        return float(np.nanmax(np.abs(point - self.x) / self.length_scales))

    def gain_from_constraints(self, point: np.ndarray) -> float:
        """Bound the decrease from `x` to `point` that comes only from moving onto the active constraints c.

        A solver ends slightly inside of the constraints. To first order, moving gains λᵀ(c(point) − c(x)).
        """
        if self.problem.constraints is None:
            return 0.0
        gain = max(float(self.multipliers @ self.constraint_changes_at(point)), 0)
        return gain + float(np.abs(self.multipliers) @ self.constraint_rounding_errors)

    def _gain_from_gradient(self, point: np.ndarray) -> float:
        """Bound the decrease from `x` to `point` that comes from the small gradient which the certificate accepted."""
        max_slope = np.nan_to_num(self._measurements.gradient_norm + self._measurements.gradient_error, posinf=0)
        return float(_SLOPE_MARGIN * max_slope * np.linalg.norm(point - self.x))

    @functools.cached_property
    def value_noise(self) -> float:
        """A generous bound on the measured error of the value. Measuring it takes calls, so it is asked for last."""
        problem = self.problem
        function = problem.objective.function
        noise = problem.objective.noise(self.x)

        # Exact derivatives need no estimate of the noise, but a value near 0 may be a difference of large terms.
        if function.is_smooth and not function.uses_differences and not noise:
            noise = self.measure_noise(self.x, change=0.0)

            # A root at a bound is as rough as noise, but only right at that bound.
            if noise > self.value_rounding_error and self.is_at_bound.any():
                inside = self.x + _NOISE_INSET * self.inward_signs * self.length_scales
                noise = min(noise, self.measure_noise(inside, self.value_change_at(inside)) or noise)
        return 10 * noise

    def measure_noise(self, center: np.ndarray, change: float) -> float:
        """Return the scatter of the values around a point `center`, where f(center) − f(x) is this `change`."""

        def evaluate(point: np.ndarray) -> np.ndarray:
            return np.array([self.value_change_at(point)])

        return estimate_noise(evaluate, center, np.array([change]), self.problem.lower, self.problem.upper)

    @property
    def value_error(self) -> float:
        """The rounding error of the value plus its noise."""
        return self.value_rounding_error + self.value_noise


class FeasibleRay:
    """The feasible points near x + t · direction for distances t > 0, or near a `path(t)` with that tangent."""

    def __init__(
        self, neighborhood: Neighborhood, direction: np.ndarray, path: Callable[[float], np.ndarray] | None = None
    ):
        self.neighborhood = neighborhood
        self.direction = direction
        self._path = path or (lambda distance: neighborhood.x + distance * direction)

    def point_in_bounds(self, distance: float) -> np.ndarray:
        """Return the point at a distance, within the bounds but whatever the constraints."""
        return self.neighborhood.problem.clip_to_bounds(self._path(distance))

    def change_at(self, distance: float) -> float:
        """Return the change of the value from x to that point."""
        return self.neighborhood.value_change_at(self.point_in_bounds(distance))

    def feasible_point(self, distance: float) -> np.ndarray | None:
        """Return the point at `distance` along this ray, projected onto the constraints, or None if that fails.

        The projection repeats least-norm Newton corrections with a fixed Jacobian (the chord method). This is the
        Jacobian of the active constraints at the ray's origin. Its rows and columns are scaled, so that the units of
        constraints and variables do not matter.
        """
        neighborhood = self.neighborhood
        point = self.point_in_bounds(distance)
        if neighborhood.problem.constraints is None:
            return point

        # A constraint counts as met within the rounding errors of its value at the origin, of its change over the step,
        # and of a correction, whose terms are about distance · row_scales.
        row_scales = self._typical_constraint_changes
        step_terms = np.nan_to_num(abs(neighborhood.constraint_jacobian) @ np.abs(point - neighborhood.x), posinf=0)
        step_rounding = neighborhood.problem.machine_epsilon * (
            SUM_ERROR_IN_EPSILONS * step_terms + distance * row_scales
        )
        for _ in range(_MAX_CHORD_STEPS):
            violation = neighborhood.violation_at(point)
            is_met = np.abs(violation) <= neighborhood.constraint_rounding_errors + step_rounding
            if is_met.all():
                return point
            if not np.isfinite(violation).all():
                return None

            is_active = neighborhood.is_constraint_active
            violates_inactive_constraint = np.any(~is_met & ~is_active)
            if violates_inactive_constraint or self._chord_solver is None:
                return None
            scaled_correction = self._chord_solver(violation[is_active] / row_scales[is_active])
            point = neighborhood.problem.clip_to_bounds(point - self._variable_weights * scaled_correction)
        return None

    @functools.cached_property
    def _variable_weights(self) -> np.ndarray:
        """The lengths in which a chord step is shortest. A variable at a bound has only its move along the ray."""
        return np.maximum(np.abs(self.direction), self.neighborhood.length_scales * ~self.neighborhood.is_at_bound)

    @functools.cached_property
    def _typical_constraint_changes(self) -> np.ndarray:
        """For each constraint, about its change if all variables move by their weights; positive."""
        changes = np.nan_to_num(abs(self.neighborhood.constraint_jacobian) @ self._variable_weights, posinf=0)
        return np.maximum(changes, np.finfo(float).tiny)

    @functools.cached_property
    def _chord_solver(self) -> LeastNormSolver | None:
        """The solver for the linearized active constraints; None where they have no finite derivatives."""
        is_active = self.neighborhood.is_constraint_active
        normals = submatrix(self.neighborhood.constraint_jacobian, is_active, None)
        normals = scaled(scaled(normals, None, self._variable_weights), 1 / self._typical_constraint_changes[is_active])

        # Redundant constraints differ by the errors of their normals. To solve for that difference would leave the ray.
        rank_cutoff = self.neighborhood.problem.machine_epsilon**0.5
        return LeastNormSolver(normals, rank_cutoff) if np.isfinite(entries(normals)).all() else None

    def follow_descent(self) -> LowerPoint | None:
        """Follow the ray outward until the value rises. Return the lowest point if it is clearly lower, else None.

        The search ends at the first rise, because a lower value behind a rise is compatible with a local minimum.
        """
        neighborhood = self.neighborhood
        lowest_point = None
        lowest_change = 0.0  # Each change is the value at a point minus the value at the ray's origin.
        is_still_falling = False
        is_behind_gap = False  # Where no feasible point was found, a rise may have been missed.
        for distance in _WALK_DISTANCES:
            if distance > _NEAR_DISTANCE:
                if lowest_point is None or not is_still_falling:
                    break
                if neighborhood.is_clearly_lower(lowest_point):
                    break

            point = self.feasible_point(distance)
            if point is None:
                is_still_falling = False
                is_behind_gap = True
                continue

            change = neighborhood.value_change_at(point)
            value_error = neighborhood.value_error + neighborhood.relative_rounding_error * abs(lowest_change)
            has_risen = change > lowest_change + value_error + neighborhood.kink_offset_error
            if has_risen:
                break
            is_still_falling = change < lowest_change - value_error
            if change < lowest_change and not is_behind_gap:
                lowest_point = point
                lowest_change = change
            is_behind_gap = False

        if lowest_point is None or not neighborhood.is_clearly_lower(lowest_point):
            return None
        return LowerPoint(lowest_point, decrease=-lowest_change)
