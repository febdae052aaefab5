"""The second-order model of a problem at one point, along its active bounds and constraints.

Its coordinates make every curvature about 1: those of a sum of squares whiten JᵀJ, so that no digits are lost to its
condition, and all are then equilibrated. If the KKT matrix [[H − σ, Aᵀ], [A, −δ]] has as many negative eigenvalues as A
has rows, then H − σ + AᵀA/δ is positive definite, and so is H − σ along the constraints, whether or not these repeat
each other (Nocedal and Wright, *Numerical Optimization*, 2nd ed., section 19.3).
"""

import functools
from collections.abc import Iterator

import numpy as np

from .factor import Factor
from .functions import MAX_DENSE_VARIABLES
from .matrices import (
    Matrix,
    dense,
    entries,
    equilibrated,
    is_dense,
    plus_diagonal,
    saddle_matrix,
    scaled,
    submatrix,
    summed,
)
from .objectives import Squares
from .problem import HostProblem, relative_violations_of

__all__ = ["ActiveSetModel", "max_absolute_row_sum", "polish_by_newton", "snap_to_nearby_bounds", "variable_sizes_of"]

# The dual regularization δ. Without pivoting, a factorization has errors of about ε/δ.
_USUAL_DUAL_REGULARIZATION = 1e-9
_SMALL_DUAL_REGULARIZATION = 1e-13  # for nearly dependent constraints, as in a long chain
_LARGE_DUAL_REGULARIZATION = 1e-6  # for curvature that the errors of the usual one hide
_MAX_PIVOTED_ROWS = 2000  # rows of a sparse matrix that may be factorized as a dense one, with pivoting: 0.1 s
_INVERSE_ITERATIONS = 5  # the direction only has to suggest a shift, which a factorization then tests
_NEGLIGIBLE_CHANGE = 1e-6  # relative change of the value over a variable's size: the tolerance of a certificate
_ERROR_FLOOR_FACTOR = 1e3  # a curvature counts only where it exceeds the errors of finite differences by far
_MAX_FLOOR_FRACTION = 0.1  # of the first-order change of the objective
_POLISHING_STEPS = 4  # quadratic convergence needs no more from the barrier's last point


def variable_sizes_of(x: np.ndarray) -> np.ndarray:
    """The size of each variable, at least 1."""
    return np.maximum(np.abs(x), 1)


def snap_to_nearby_bounds(problem: HostProblem, x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Move each variable that is within about √ε of a bound onto it. Return the point, and those thresholds."""
    thresholds = problem.machine_epsilon**0.5 * np.minimum(variable_sizes_of(x), problem.upper - problem.lower)
    snapped = np.where(x - problem.lower <= thresholds, problem.lower, x)
    snapped = np.where(problem.upper - x <= thresholds, problem.upper, snapped)
    return snapped, thresholds


def _absolute_row_sums(a: Matrix) -> np.ndarray:
    return np.asarray(abs(a).sum(axis=1)).ravel()


def max_absolute_row_sum(a: Matrix) -> float:
    """The largest sum of the magnitudes in a row, which bounds the eigenvalues."""
    return float(_absolute_row_sums(a).max()) if a.shape[0] else 0.0


class ActiveSetModel:
    """The quadratic model of the Lagrangian at `x`, in the variables that no bound holds.

    An inequality is active where its multiplier is not 0. Only the bounds that the mask `holds` marks can be active.

    **Attributes in the user's variables:**
    - `is_free`, `num_free`: the mask of the variables that no bound holds, and their number.
    - `is_active`, `num_active`: the mask of the active constraints, and their number.
    - `objective_gradient`, `lagrangian_gradient`, and `constraint_jacobian`, which has all constraints.
    - `constraint_residuals`: the signed distances of the active constraints from their limits.
    - `relative_violations`, `infeasibility`: the relative violations of all constraints, and the largest one.

    **Attributes in the model's coordinates:** `hessian`, `jacobian` and `gradient`. `step_to_user_units` converts a
    step back.
    """

    def __init__(
        self,
        problem: HostProblem,
        x: np.ndarray,
        multipliers: np.ndarray | None = None,
        *,
        may_be_held: np.ndarray | bool = True,
    ):
        """Find the active set at `x`, and compute the scaled first and second derivatives along it.

        **Arguments:**
        - `multipliers`: needed for a constrained problem. An inequality is active if its multiplier is not 0.
        - `may_be_held`: a mask of the variables that an active bound may hold fixed. All other variables are free.
        """
        self.problem = problem
        self.x = x
        self.value, self.objective_gradient = problem.objective.first_order(x)

        # These are the values without constraints. `_linearize_constraints` overwrites them.
        self.lagrangian_gradient = self.objective_gradient
        self.multipliers = np.zeros(0)
        self.is_active = np.zeros(0, bool)
        self.constraint_residuals = np.zeros(0)
        self.relative_violations = np.zeros(0)
        self.constraint_jacobian = np.zeros((0, len(x)))
        if problem.constraints is not None:
            assert multipliers is not None
            self._linearize_constraints(multipliers)
        self.infeasibility = float(np.max(self.relative_violations, initial=0))
        self.is_free = self._find_free_variables(may_be_held)

        # A least-squares problem with few variables is examined in a whitening basis, in which JᵀJ is the identity.
        self.gram_factor: np.ndarray | None = None
        self.whitening_basis: np.ndarray | None = None
        self.jacobian_condition = 1.0
        self.jacobian_error = 0.0
        if isinstance(problem.objective, Squares) and len(x) <= MAX_DENSE_VARIABLES and self.is_free.any():
            self.gram_factor = problem.objective.jacobian_factor(x)[:, self.is_free]
            self._whiten(self.gram_factor)

        self._compute_scaled_derivatives()

    def _find_free_variables(self, may_be_held: np.ndarray | bool) -> np.ndarray:
        """Return the mask of the variables that are neither fixed nor held by a bound which descent would cross."""
        lower, upper = self.problem.lower, self.problem.upper
        gradient = self.lagrangian_gradient
        is_pushed_out = ((self.x <= lower) & (gradient > 0)) | ((self.x >= upper) & (gradient < 0))
        is_held = (is_pushed_out | self._is_at_open_bound()) & may_be_held
        return ~is_held & (lower < upper)

    def _compute_scaled_derivatives(self) -> None:
        """Store the Hessian and gradient of the Lagrangian and the Jacobian of the active constraints, all scaled.

        Only the free variables take part. If there is a whitening basis, they are expressed in that basis.
        """
        gradient = self.lagrangian_gradient
        self.unscaled_hessian = self.hessian_at(self.x, self.multipliers)
        jacobian = submatrix(self.constraint_jacobian, rows=self.is_active, columns=self.is_free)
        if self.whitening_basis is not None:
            jacobian = jacobian @ self.whitening_basis[self.is_free]
        self.num_free = self.unscaled_hessian.shape[0]
        self.num_active = jacobian.shape[0]

        # A single NaN or infinite entry makes this sum not finite.
        sum_of_entries = entries(self.unscaled_hessian).sum() + entries(jacobian).sum() + gradient[self.is_free].sum()
        self.is_finite = bool(np.isfinite(sum_of_entries))

        # Scale the variables to curvatures of about 1, and the active constraints to normals of about unit length.
        self.scales, self.row_scales = self._choose_scales(jacobian)
        self.hessian = self.scale_matrix(self.unscaled_hessian)
        self.jacobian = scaled(jacobian, self.row_scales, self.scales)
        self.gradient = self.gradient_to_model_units(gradient)

    def _linearize_constraints(self, multipliers: np.ndarray) -> None:
        """Find the active constraints from their multipliers, and add their terms to the Lagrangian's gradient."""
        constraints = self.problem.constraints
        x = self.x
        assert constraints is not None
        limits = np.where(multipliers > 0, constraints.upper_limits, constraints.lower_limits)
        self.is_active = (constraints.lower_limits == constraints.upper_limits) | (
            (multipliers != 0) & np.isfinite(limits)
        )
        self.multipliers = np.where(self.is_active, multipliers, 0)
        self.constraint_jacobian = constraints.function.jacobian(x)
        self.constraint_residuals = (constraints.function.values(x) - limits)[self.is_active]
        self.relative_violations = relative_violations_of(constraints.excess(x), self.constraint_jacobian, x)
        self.lagrangian_gradient = self.lagrangian_gradient + self.multipliers @ self.constraint_jacobian

    def _is_at_open_bound(self) -> np.ndarray | bool:
        """Return the mask of the variables whose minimum is very near a bound at which the objective is undefined.

        An example is p = 1e-11 in p·log p with the bound p ≥ 0. If there is no such variable, the result may be the
        scalar False.
        """
        problem = self.problem
        x = self.x
        if not problem.is_bounded:
            return False

        snapped_x, thresholds = snap_to_nearby_bounds(problem, x)

        if not np.sign(x - snapped_x).any():
            return False

        # Stop if the objective is defined on the bounds. `keep_if_defined` returns `x` itself only if it is not.
        if problem.keep_if_defined(x, snapped_x) is not x:
            return False
        return self._is_minimum_beside_bound(snapped_x, thresholds)

    def _is_minimum_beside_bound(self, snapped_x: np.ndarray, thresholds: np.ndarray) -> np.ndarray:
        """Return the mask of the variables whose minimum lies within the distance `thresholds` of their bound.

        `snapped_x` is a copy of the current point. In this copy, each variable within the threshold lies on its bound.
        """
        x = self.x
        inward = np.sign(x - snapped_x)  # +1 beside a lower bound, −1 beside an upper bound, and 0 elsewhere

        # A downhill move must lower the value only negligibly. The decrease is |slope| · distance. If the value rises
        # inward, the move goes as far as the bound. Otherwise it goes inward by one threshold.
        inward_slope = inward * self.lagrangian_gradient
        decrease_toward_bound = inward_slope * np.abs(x - snapped_x)
        decrease_toward_inside = -inward_slope * thresholds
        decrease = np.where(inward_slope > 0, decrease_toward_bound, decrease_toward_inside)
        is_decrease_negligible = decrease <= _NEGLIGIBLE_CHANGE * abs(self.value)

        # One threshold further inside, the value must rise.
        inner_point = x + inward * thresholds
        inner_gradient = self.problem.objective.gradient(inner_point) + self.multipliers @ self.constraint_jacobian
        rises_inside = inward * inner_gradient > 0
        return rises_inside & is_decrease_negligible

    def _whiten(self, gram_factor: np.ndarray) -> None:
        """Set `whitening_basis` to a basis in which JᵀJ is the identity, where J is the Jacobian of the residuals.

        `gram_factor` is a matrix R with RᵀR = JᵀJ, for the free variables. With the column norms D of R,

            R D⁻¹ = U S Vᵀ  and  basis = D⁻¹ V S⁻¹.

        No basis is set if J is nearly singular. `jacobian_error` and `jacobian_condition` are set for J D⁻¹.
        """
        column_norms = np.linalg.norm(gram_factor, axis=0)

        # Get the error of each free column of J. The function may return one number for all columns.
        column_errors = np.broadcast_to(self.problem.objective.function.jacobian_error(self.x), len(self.x))[
            self.is_free
        ]

        # Cap each relative error at 0.1%, so that one very inexact column does not make all columns seem dependent. A
        # column of zeros is left out of the norm, and then ends this method.
        relative_errors = np.minimum(column_errors / column_norms, 1e-3)
        self.jacobian_error = float(np.linalg.norm(relative_errors[column_norms > 0]))
        if not (column_norms.all() and np.isfinite(column_norms).all()):
            return

        _, singular_values, right_vectors = np.linalg.svd(gram_factor / column_norms, full_matrices=False)
        rounding_error = 100 * len(column_norms) * self.problem.machine_epsilon * singular_values[0]

        # J has full rank if its least singular value clearly exceeds both errors. The factors 100 and 3 are margins.
        if singular_values[-1] > rounding_error + 3 * self.jacobian_error:
            self.whitening_basis = np.zeros((len(self.x), len(column_norms)))
            self.whitening_basis[self.is_free] = right_vectors.T / singular_values / column_norms[:, None]
            self.jacobian_condition = singular_values[0] / singular_values[-1]

    def _choose_scales(self, jacobian: Matrix) -> tuple[np.ndarray, np.ndarray]:
        """Return the scales of the free variables and of the active constraints, which have this Jacobian."""
        if not self.is_finite:
            return np.ones(self.num_free), np.ones(self.num_active)
        if self.num_active:
            return self._constrained_scales(jacobian)
        return self._unconstrained_scales(), np.ones(0)

    def _unconstrained_scales(self) -> np.ndarray:
        """Return the scales of the free variables that equilibrate the Hessian, ignoring any constraints.

        A variable with the curvature c gets a scale of about 1/√c.
        """
        scales = equilibrated(self.unscaled_hessian)

        # Finite differences cannot resolve a curvature below c = _NEGLIGIBLE_CHANGE · |value| / max(|xᵢ|, 1)². Cap each
        # scale at 1/√c, so that their errors are not magnified. This formula does not apply if a whitening basis has
        # mixed the variables.
        has_original_variables = self.whitening_basis is None
        if self.problem.objective.function.uses_differences and has_original_variables and self.value != 0:
            max_scales = variable_sizes_of(self.x[self.is_free]) / np.sqrt(_NEGLIGIBLE_CHANGE * abs(self.value))
            scales = np.minimum(scales, max_scales)

        # A Hessian without a zero on its diagonal has no row of zeros.
        if self.unscaled_hessian.diagonal().all():
            return scales

        # A variable with a row of zeros is scaled as if it had the curvature |value| / max(|xᵢ|, 1)².
        default_scales = variable_sizes_of(self.x[self.is_free]) / np.sqrt(abs(self.value) or 1)
        has_curvature = _absolute_row_sums(self.unscaled_hessian) > 0
        return np.where(has_curvature, scales, default_scales)

    def _constrained_scales(self, jacobian: Matrix) -> tuple[np.ndarray, np.ndarray]:
        """Return the scales of the free variables and the scales of the active constraints.

        The variables are scaled so that each absolute row sum of the Hessian is about 1. The constraints are then
        scaled so that each absolute row sum of their `jacobian` is 1.
        """
        # Measure each variable relative to its size. Coordinates in a whitening basis are already normalized.
        sizes = variable_sizes_of(self.x[self.is_free]) if self.whitening_basis is None else np.ones(self.num_free)
        hessian_row_sums = self._measure_curvatures(sizes)

        # Replace a row sum that is practically 0 by the median of the positive row sums. If all are 0, use |value| or
        # 1.
        typical_row_sum = abs(self.value) or 1.0
        if hessian_row_sums.any():
            typical_row_sum = float(np.median(hessian_row_sums[hessian_row_sums > 0]))
        has_curvature = hessian_row_sums > 1e-12 * typical_row_sum
        scales = sizes / np.sqrt(np.where(has_curvature, hessian_row_sums, typical_row_sum))

        row_norms = _absolute_row_sums(scaled(jacobian, right=scales))
        return scales, 1 / np.where(row_norms > 0, row_norms, 1)

    def _measure_curvatures(self, sizes: np.ndarray) -> np.ndarray:
        """Return the absolute row sums of the Hessian, with each free variable measured in units of `sizes`.

        Errors of finite differences must not be mistaken for curvature. So each row sum is raised to at least a
        multiple of its error.
        """
        curvatures = _absolute_row_sums(scaled(self.unscaled_hessian, sizes, sizes))

        # This is the largest first-order change of the objective when one variable moves by its own size.
        gradient = self.problem.objective.gradient(self.x)
        largest_change = float(np.max(np.abs(gradient) * variable_sizes_of(self.x)))

        # Cap this floor at a fraction of that change. At a kink the errors are huge, and an uncapped floor would scale
        # them away, so that the kink would go unnoticed.
        floor_cap = _MAX_FLOOR_FRACTION * largest_change
        for errors in self._difference_errors:
            error_floor = _ERROR_FLOOR_FACTOR * _absolute_row_sums(scaled(errors, sizes, sizes))
            curvatures = np.maximum(curvatures, np.minimum(error_floor, floor_cap))

        # If the gradient is 0, the cap is 0 too. The multipliers are then 0, and the Hessian consists of errors only.
        # So use a tiny fraction of |value| as the floor.
        is_gradient_zero = floor_cap == 0
        if self._difference_errors and is_gradient_zero:
            return np.maximum(curvatures, _NEGLIGIBLE_CHANGE * (abs(self.value) or 1))
        return curvatures

    # ---- other points and coordinates --------------------------------------------------------------

    def lagrangian(self, x: np.ndarray) -> float:
        """f + λᵀc at another point."""
        constraints = self.problem.constraints
        value = self.problem.objective.value(x)
        return value + float(self.multipliers @ constraints.function.values(x)) if constraints else value

    def hessian_at(self, x: np.ndarray, multipliers: np.ndarray) -> Matrix:
        """The Hessian of the Lagrangian on the free variables, before it is equilibrated."""
        constraints = self.problem.constraints
        of_constraints = constraints and constraints.function.curvature(x, multipliers, self.whitening_basis)
        return self._restrict_to_free(
            summed([self.problem.objective.hessian(x, self.whitening_basis), of_constraints], len(x))
        )

    def _restrict_to_free(self, matrix: Matrix) -> Matrix:
        return submatrix(matrix, self.is_free, self.is_free) if self.whitening_basis is None else matrix

    def scale_matrix(self, unscaled: Matrix) -> Matrix:
        """Convert a matrix like `unscaled_hessian` to the model's coordinates."""
        return scaled(unscaled, self.scales, self.scales)

    def step_to_user_units(self, step: np.ndarray) -> np.ndarray:
        """The change of x for a step in the model's coordinates."""
        if self.whitening_basis is not None:
            return self.whitening_basis @ (self.scales * step)
        change = np.zeros(len(self.x))
        change[self.is_free] = self.scales * step
        return change

    def gradient_to_model_units(self, gradient: np.ndarray) -> np.ndarray:
        """A gradient in the model's coordinates."""
        free = gradient[self.is_free]
        return self.scales * (free if self.whitening_basis is None else free @ self.whitening_basis[self.is_free])

    @functools.cached_property
    def tangent_basis(self) -> np.ndarray:
        """Orthonormal columns along the constraints, in the free variables scaled by `balanced_sizes`; dense."""
        jacobian = dense(submatrix(self.constraint_jacobian, self.is_active, self.is_free)) * self.balanced_sizes
        norms = np.linalg.norm(jacobian, axis=1, keepdims=True)
        _, singular, right = np.linalg.svd(jacobian / np.where(norms > 0, norms, 1))
        return right[np.count_nonzero(singular > 1e-9) :].T

    @functools.cached_property
    def balanced_sizes(self) -> np.ndarray:
        """For each free variable, a change that counts about as much as those of the others."""
        if self.gram_factor is None:
            return self.scales
        norms = np.linalg.norm(self.gram_factor, axis=0)
        return 1 / np.where(norms > 0, norms, norms.max() or 1)

    # ---- errors ------------------------------------------------------------------------------------

    @functools.cached_property
    def _difference_errors(self) -> list[Matrix]:
        """Matrices of about the size of the errors that differences have left in `unscaled_hessian`."""
        constraints = self.problem.constraints
        parts = [self.problem.objective.hessian_error(self.x, self.whitening_basis)]
        if constraints is not None:
            parts.append(constraints.function.curvature_error(self.x, self.multipliers, self.whitening_basis))
        return [self._restrict_to_free(part) for part in parts if part is not None]

    @functools.cached_property
    def eigenvalue_error(self) -> float:
        """A bound on the error of the Hessian's eigenvalues, by rounding and by differences."""
        of_differences = sum(max_absolute_row_sum(self.scale_matrix(part)) for part in self._difference_errors)
        of_rounding = (
            10 * self.problem.machine_epsilon * self.jacobian_condition * max(max_absolute_row_sum(self.hessian), 1)
        )
        return float(of_differences + of_rounding)

    # ---- factorizations ----------------------------------------------------------------------------

    @functools.cached_property
    def _kkt_matrix(self) -> Matrix:
        return saddle_matrix(self.hessian, self.jacobian)

    def _factorizations(self, shift: float) -> Iterator[Factor]:
        """Yield factorizations of the KKT matrix [[H + shift·I, Aᵀ], [A, −δ·I]], for several regularizations δ.

        H is the scaled Hessian, and A the scaled Jacobian of the active constraints. The cheapest factorization comes
        first, and the others are computed only if the caller goes on. A small δ suits nearly dependent constraints, and
        a large one has smaller rounding errors.
        """

        def factorize(matrix: Matrix, delta: float) -> Factor:
            diagonal = np.repeat([shift, -delta], [self.num_free, self.num_active])
            return Factor(plus_diagonal(matrix, diagonal), definite=not self.num_active)

        usual = factorize(self._kkt_matrix, _USUAL_DUAL_REGULARIZATION)
        yield usual
        if not self.num_active:  # then δ has no effect
            return
        yield factorize(self._kkt_matrix, _SMALL_DUAL_REGULARIZATION)

        # A sparse factorization does not pivot. If it was inexact, try a larger δ, and then a dense one.
        if is_dense(self._kkt_matrix) or usual.has_reliable_inertia():
            return
        yield factorize(self._kkt_matrix, _LARGE_DUAL_REGULARIZATION)
        if self._kkt_matrix.shape[0] <= _MAX_PIVOTED_ROWS:
            yield factorize(dense(self._kkt_matrix), _USUAL_DUAL_REGULARIZATION)
            yield factorize(dense(self._kkt_matrix), _SMALL_DUAL_REGULARIZATION)

    def factorize_shifted(self, shift: float) -> Factor | None:
        """A factorization in which H + shift seems positive definite along the constraints. It proves nothing."""
        return next((factor for factor in self._factorizations(shift) if factor.has_inertia(self.num_active)), None)

    def proves_curvature_above(self, bound: float) -> bool:
        """Whether a factorization, whose error was measured, shows no curvature along the constraints below this."""
        if self.num_active:  # Cholesky's factorization is stable, and suffices for a convex Lagrangian
            convex = Factor(plus_diagonal(self.hessian, -bound), definite=True)
            if convex.has_inertia() and convex.has_reliable_inertia():
                return True
        return any(
            factor.has_inertia(self.num_active) and factor.has_reliable_inertia()
            for factor in self._factorizations(-bound)
        )

    def newton_step(self, factor: Factor, residuals: np.ndarray | None = None) -> tuple[np.ndarray, np.ndarray]:
        """Newton's step in the model's coordinates, and the multipliers after it.

        With other `residuals` of the active constraints, the step removes these and ignores the gradient.
        """
        gradient = self.gradient if residuals is None else np.zeros(self.num_free)
        violation = self.row_scales * (self.constraint_residuals if residuals is None else residuals)
        solution = factor.solve_with_refinement(-np.concatenate([gradient, violation]))
        multipliers = self.multipliers.copy()
        multipliers[self.is_active] += self.row_scales * solution[self.num_free :]
        return solution[: self.num_free], multipliers

    def inverse_iteration(self, factor: Factor, v: np.ndarray) -> np.ndarray:
        """A unit vector along the constraints, by one step of inverse iteration from `v`."""
        v = factor.solve(np.concatenate([v, np.zeros(self.num_active)]))[: self.num_free]
        return v / (np.linalg.norm(v) or 1)

    def estimate_min_curvature(self, factor: Factor, iterations: int = _INVERSE_ITERATIONS) -> tuple[np.ndarray, float]:
        """About the direction of the least curvature along the constraints, and that curvature."""
        v = np.sin(1.0 + np.arange(self.num_free) ** 2)  # as good as random, and the same in every call
        for _ in range(iterations):
            v = self.inverse_iteration(factor, v)
        return v, float(v @ (self.hessian @ v))


def polish_by_newton(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Refine a nearly optimal point and its multipliers by Newton's method on the active constraints.

    Each iterate is judged by the Newton step that starts from it. The iterate is trusted if it is feasible, and if that
    step is less than half as long as the previous step.

    Return the last trusted point with its multipliers.
    """
    constraints = problem.constraints
    assert constraints is not None

    # Newton's steps may end slightly outside of the constraints, which `keep_feasible` forbids. So do not polish.
    if constraints.keep_feasible.any():
        return x, multipliers
    is_inequality = constraints.lower_limits < constraints.upper_limits

    last_trusted = (x, multipliers)
    previous_length = np.inf
    for iteration in range(_POLISHING_STEPS):
        model = ActiveSetModel(problem, x, multipliers)
        newton_step = _compute_polishing_step(model)
        if newton_step is None:
            break
        change, new_multipliers = newton_step

        # Decide whether to trust the current iterate. The given point may be slightly infeasible.
        relative_length = float(np.max(np.abs(change) / variable_sizes_of(x)))
        has_left_feasible_set = iteration > 0 and model.infeasibility > 1e-9
        is_converging = relative_length < 0.5 * previous_length
        if has_left_feasible_set or not is_converging:
            break
        last_trusted = (x, multipliers)
        previous_length = relative_length

        # A step of more than 1% may change the active set, so do not take it.
        if relative_length > 1e-2:
            break

        has_changed_sign = new_multipliers * multipliers <= 0
        multipliers = np.where(is_inequality & has_changed_sign, 0, new_multipliers)

        # If the step is only rounding error, the point has converged. Keep it, with the updated multipliers.
        if relative_length <= 1e-13:
            return x, multipliers
        x = problem.clip_to_bounds(x + change)  # This clips the point to its bounds.
    return last_trusted


def _compute_polishing_step(model: ActiveSetModel) -> tuple[np.ndarray, np.ndarray] | None:
    """Return Newton's step on the active set, in the user's units, together with the new multipliers.

    Return None unless the point is nearly feasible and the Hessian is positive semidefinite along the constraints.
    """
    if not (model.is_finite and model.num_free and model.infeasibility <= 1e-4):
        return None

    # Small shifts of the Hessian allow for flat directions.
    factor = model.factorize_shifted(1e-12) or model.factorize_shifted(1e-6)
    if factor is None:
        return None
    step, multipliers = model.newton_step(factor)
    return model.step_to_user_units(step), multipliers
