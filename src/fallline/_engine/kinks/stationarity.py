"""The linear equations for the subgradients and multipliers with which the Lagrangian's gradient vanishes on kinks."""

from collections.abc import Callable

import numpy as np

from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE
from ...core.tracing._slope_sets import SubgradientSet
from ..problem.least_norm import LeastNormSolver, inverse_row_sizes
from ..problem.matrices import Matrix, as_csr, scaled, stacked, submatrix
from ..problem.problem import HostProblem
from .layout import KinkLayout

__all__ = ["CLEAR_EXCESS", "StationarityEquations"]

CLEAR_EXCESS = 10  # a distance clearly exceeds a tolerance if it is this many times larger
_MAX_SPLITTING_ITERATIONS = 3000  # Douglas–Rachford iterations, each two products with the normals
# the sets are shrunk by this fraction, which halves after so many iterations
_FIRST_MARGIN = 0.1
_MARGIN_HALVING_INTERVAL = 30
_SEPARATION_INTERVAL = 5  # iterations between tests for a separating hyperplane, each of which costs about one
_MARGIN_DIVISOR = 8  # divisor of a margin that is shown to be too wide; seven such steps reach the slopes' error
_MIN_SEPARATION = 1e-7  # relative; the far point for a smaller one would lose it in rounding errors
_MULTIPLIER_ROUNDINGS = 1e3  # a multiplier up to this many rounding errors of the subgradients counts as 0
_NUM_ALTERNATING_PROJECTIONS = 30  # iterations that remove what is left of the margin


class StationarityEquations:
    """The linear equations ∇L = 0 for the slopes of the entries `is_on_kink` and the multipliers of active rows.

    The unknowns are scaled so that their columns have about unit length. The entries of one kink share a scale, which
    keeps its set convex and round.
    """

    def __init__(
        self,
        smooth_problem: HostProblem,
        x: np.ndarray,
        layout: KinkLayout,
        is_on_kink: np.ndarray,
        slope_derivatives: Matrix,
        allowed_signs: np.ndarray,
    ):
        """Assemble and factorize the linear equations ∇L = 0 for the subgradients and the active multipliers.

        A kink σ(z), such as |z| or max(a, b, c), has one or more arguments z. Each argument has a subgradient θ, also
        called its slope. The unknowns are some of the θ, followed by the multipliers of the active constraints and
        bounds.

        **Arguments:**
        - `smooth_problem`: the problem with each kink σ(z) replaced by θ·z. Its Lagrangian is L.
        - `layout`: says which entries of the vector of all arguments belong to which kink.
        - `is_on_kink`: a mask over all arguments. It marks those whose θ is unknown, because `x` is on their kink.
        - `slope_derivatives`: the derivative of ∇L with respect to each unknown θ, as rows.
        - `allowed_signs`: the pair of masks (may be negative, may be positive) for the multipliers. Each mask covers
          the constraints, followed by the bounds.
        """
        self.smooth_problem = smooth_problem
        self.x = x
        self.is_on_kink = is_on_kink
        self.num_slopes = slope_derivatives.shape[0]

        # A multiplier that may have neither sign is 0, and its constraint is inactive.
        may_be_negative, may_be_positive = allowed_signs
        self.is_active = may_be_negative | may_be_positive
        lower_limits = np.where(may_be_negative[self.is_active], -np.inf, 0)
        upper_limits = np.where(may_be_positive[self.is_active], np.inf, 0)
        self.multiplier_limits = lower_limits, upper_limits

        # Drop the kinks that have no unknown θ, but keep all arguments of the other kinks. Among the kept arguments,
        # `is_free` marks the unknown θ: in max(a, b, c) with a = b > c, all three are kept, and a and b are free.
        is_kept_argument = layout.max_per_kink(is_on_kink)
        self.layout = layout.select(is_kept_argument)
        self.is_free = is_on_kink[is_kept_argument]

        # Scale the equations ∂L/∂xᵢ = 0 by `row_scales`, and the unknowns by `unknown_scales`. The transposed Jacobian
        # has a row for each unknown, so `left=` scales the unknowns.
        transposed_jacobian, self.row_scales = self._stack_and_scale_derivatives(slope_derivatives)
        self.unknown_scales = self._choose_unknown_scales(transposed_jacobian)
        jacobian = scaled(transposed_jacobian, left=1 / self.unknown_scales).T

        self.matrix = stacked([jacobian, self._build_simplex_sums()])
        self.least_norm_solver = LeastNormSolver(self.matrix)

    def _stack_and_scale_derivatives(self, slope_derivatives: Matrix) -> tuple[Matrix, np.ndarray]:
        """Return the derivatives of ∇L with respect to all unknowns as rows, with scaled columns, and those scales.

        The given `slope_derivatives` are the rows of the subgradients. The rows of the active multipliers follow.
        """
        from scipy import sparse

        derivatives = sparse.vstack([as_csr(slope_derivatives), self._stack_active_normals()])

        # In each column, the largest entry of a subgradient becomes 1. If there is none, the largest entry becomes 1.
        subgradient_scales = inverse_row_sizes(slope_derivatives.T)
        column_scales = np.where(subgradient_scales > 0, subgradient_scales, inverse_row_sizes(derivatives.T))
        return scaled(as_csr(derivatives), right=column_scales), column_scales

    def _stack_active_normals(self) -> Matrix:
        """Return the gradients of the active constraints and then of the active bounds, as sparse rows."""
        from scipy import sparse

        normals = [as_csr(sparse.eye_array(len(self.x)))]
        if self.smooth_problem.constraints is not None:
            normals.insert(0, as_csr(self.smooth_problem.constraints.function.jacobian(self.x)))
        return submatrix(sparse.vstack(normals, format="csr"), self.is_active, None)

    def _choose_unknown_scales(self, gradients: Matrix) -> np.ndarray:
        """Return the length of each unknown's row of the sparse `gradients`. The slopes of a kink share the longest."""
        lengths = np.sqrt(np.asarray((gradients * gradients).sum(axis=1)).ravel())
        lengths_by_entry = self._embed_in_all_entries(lengths[: self.num_slopes], 0)
        lengths[: self.num_slopes] = self.layout.max_per_kink(lengths_by_entry)[self.is_free]
        return np.where(lengths > 0, lengths, 1)

    def _build_simplex_sums(self) -> Matrix:
        """Return a sparse matrix with a row for each maximum, which sums the unknown slopes of that maximum.

        The slopes of a maximum lie in a simplex, so their sum must stay the same.
        """
        from scipy import sparse

        columns = np.flatnonzero(self.layout.has_slope_set(SubgradientSet.SIMPLEX)[self.is_free])
        maxima, rows = np.unique(self.layout.kink_of_entry[self.is_free][columns], return_inverse=True)
        shape = len(maxima), len(self.unknown_scales)
        return sparse.csr_array((np.ones(len(rows)), (rows, columns)), shape=shape)

    def _embed_in_all_entries(self, slopes: np.ndarray, fill: float) -> np.ndarray:
        """Return a vector for all entries of the kinks, with `fill` for those that are no unknowns."""
        all_entries = np.full(self.layout.size, float(fill))
        all_entries[self.is_free] = slopes
        return all_entries

    def _project_onto_sets(self, unknowns: np.ndarray, margin: float) -> np.ndarray:
        """Project the unknowns onto their sets. Those of the slopes are shrunk by the fraction `margin`."""
        slopes, multipliers = np.split(unknowns / self.unknown_scales, [self.num_slopes])
        centers = self.layout.map_blocks(SubgradientSet.subgradient, self._embed_in_all_entries(0 * slopes, -1))[
            self.is_free
        ]
        stretched = self._embed_in_all_entries(centers + (slopes - centers) / (1 - margin), -INFINITY_SUBSTITUTE)
        slopes = centers + (1 - margin) * (
            self.layout.map_blocks(SubgradientSet.project, stretched)[self.is_free] - centers
        )
        return self.unknown_scales * np.concatenate([slopes, np.clip(multipliers, *self.multiplier_limits)])

    def _is_separated(self, solution: np.ndarray, margin: float) -> bool:
        """Whether a hyperplane near a solution of the equations separates all solutions from the shrunk sets."""
        nearest = self._project_onto_sets(solution, margin)
        normal = self.least_norm_solver(self.matrix @ (nearest - solution))
        length = np.linalg.norm(normal)
        reach = np.linalg.norm(self.unknown_scales)
        if not length > _MIN_SEPARATION * reach:
            return False
        # The projection of a far point minimizes a linear function, here to an eighth of the separation.
        lowest = self._project_onto_sets(nearest - 16 * (reach / length) ** 2 * normal, margin)
        return bool(normal @ (lowest - solution) > length**2 / 2)

    def solve(
        self, subgradients: np.ndarray, multipliers: np.ndarray, subgradient_error: float
    ) -> tuple[np.ndarray, np.ndarray, bool]:
        """Solve ∇L = 0 for subgradients within their subdifferentials, and for multipliers of the allowed signs.

        `subgradients` and `multipliers` are the first guess. A subgradient may be off by `subgradient_error`.

        Return the new subgradients and multipliers, and whether they solve the equations in the least-squares sense.
        """
        # This is ∇L at the guess. The smooth problem already contains the guessed subgradients.
        residual = self._compute_residual(multipliers)

        # Append a multiplier for the bounds of each variable. These start at 0, and are not returned.
        all_multipliers = np.pad(multipliers, (0, len(self.x)))

        # The subgradients of the kinks at the point come first, and then the active multipliers.
        guess = np.concatenate([subgradients[self.is_on_kink], all_multipliers[self.is_active]])
        scaled_solution, is_solved = self._solve_scaled(self.unknown_scales * guess, residual, subgradient_error)
        solution = self._zero_tiny_multipliers(scaled_solution) / self.unknown_scales
        solved_subgradients, solved_multipliers = np.split(solution, [self.num_slopes])

        new_subgradients = subgradients.copy()
        new_subgradients[self.is_on_kink] = solved_subgradients
        all_multipliers[self.is_active] = solved_multipliers
        return new_subgradients, all_multipliers[: len(multipliers)], is_solved

    def _solve_scaled(
        self, start: np.ndarray, residual: np.ndarray, subgradient_error: float
    ) -> tuple[np.ndarray, bool]:
        """Solve A (u − start) + residual = 0 for the scaled unknowns u, each within its convex set.

        A is `self.matrix`. Each entry of u is an unknown times its entry of `self.unknown_scales`.

        Return u, and whether u is a solution.
        """

        def project_onto_equations(unknowns: np.ndarray) -> np.ndarray:
            """Return the least-squares solution of the equations that is nearest to `unknowns`."""
            return unknowns - self.least_norm_solver(self.matrix @ (unknowns - start) + residual)

        # A subgradient has a size of about 1, so its scaled tolerance is error · scale. A multiplier has no natural
        # size, and uses the largest scale of the subgradients, or of all unknowns if there are no subgradients.
        is_subgradient = np.arange(len(start)) < self.num_slopes
        largest_scale = np.max(self.unknown_scales[: self.num_slopes] if self.num_slopes else self.unknown_scales)
        tolerances = subgradient_error * np.where(is_subgradient, self.unknown_scales, largest_scale)
        unknowns, is_solved, margin = self._douglas_rachford(project_onto_equations, start, tolerances)

        # The search shrinks the sets by a margin, which it lowers as needed. If a constraint forces a subgradient onto
        # the boundary of its set, the margin ends tiny but not 0, and leaves a residual. Remove that residual by
        # alternating projections without a margin.
        has_tiny_margin = margin <= CLEAR_EXCESS * subgradient_error
        has_multipliers = not is_subgradient.all()
        if is_solved and has_tiny_margin and has_multipliers:
            for _ in range(_NUM_ALTERNATING_PROJECTIONS):
                unknowns = self._project_onto_sets(project_onto_equations(unknowns), margin=0.0)
        return unknowns, is_solved

    def _zero_tiny_multipliers(self, unknowns: np.ndarray) -> np.ndarray:
        """Return the scaled unknowns, with 0 for each multiplier that is only a rounding error of the subgradients.

        A nonzero multiplier would exclude directions from the test of curvature, which could then miss a saddle.
        """
        largest_subgradient_scale = np.max(self.unknown_scales[: self.num_slopes], initial=0)
        rounding_error = _MULTIPLIER_ROUNDINGS * self.smooth_problem.machine_epsilon * largest_subgradient_scale
        is_multiplier = np.arange(len(unknowns)) >= self.num_slopes
        return np.where(is_multiplier & (np.abs(unknowns) <= rounding_error), 0, unknowns)

    def _compute_residual(self, multipliers: np.ndarray) -> np.ndarray:
        """Return the scaled gradient of the Lagrangian, followed by a 0 for each equation on a sum of slopes."""
        gradient = self.smooth_problem.objective.gradient(self.x)
        if self.smooth_problem.constraints is not None:
            gradient = gradient + multipliers @ self.smooth_problem.constraints.function.jacobian(self.x)
        residual = np.nan_to_num(self.row_scales * gradient, posinf=INFINITY_SUBSTITUTE, neginf=-INFINITY_SUBSTITUTE)
        return np.pad(residual, (0, self.matrix.shape[0] - len(gradient)))

    def _douglas_rachford(
        self, project_onto_equations: Callable[[np.ndarray], np.ndarray], start: np.ndarray, tolerances: np.ndarray
    ) -> tuple[np.ndarray, bool, float]:
        """Look for a solution of the linear equations within a convex set C, by Douglas–Rachford splitting.

        In C, each subgradient lies in its subdifferential, and each multiplier has an allowed sign. To find a solution
        well inside C, the iteration uses a copy of C that is shrunk by a margin. The margin falls quickly when it is
        proved to be too wide, and slowly otherwise.

        Return the last point in C, whether that point is within `tolerances` of a solution, and the last margin.
        """
        iterate = start
        feasible_point = start
        margin = _FIRST_MARGIN

        # If the equations have only one solution, a single test settles the question.
        max_iterations = 1 if self.least_norm_solver.is_unique else _MAX_SPLITTING_ITERATIONS
        for iteration in range(1, 1 + max_iterations):
            solution = project_onto_equations(iterate)
            feasible_point = self._project_onto_sets(solution, margin=0.0)
            distances = np.abs(feasible_point - solution)
            if np.all(distances <= tolerances):
                return feasible_point, True, margin

            # From time to time, look for a hyperplane between the solutions and the shrunk set. It proves that the
            # margin is too wide.
            is_margin_too_wide = iteration % _SEPARATION_INTERVAL == 0 and self._is_separated(solution, margin)
            if is_margin_too_wide:
                is_far_outside = np.any(distances > CLEAR_EXCESS * tolerances)
                if is_far_outside and self._is_separated(solution, margin=0.0):
                    break  # Even the whole of C contains no solution.

                margin /= _MARGIN_DIVISOR
                iterate = solution
            elif iteration % _MARGIN_HALVING_INTERVAL == 0:
                margin /= 2

            # This is the Douglas–Rachford step.
            reflection = 2 * solution - iterate
            iterate = iterate + self._project_onto_sets(reflection, margin) - solution
        return feasible_point, False, margin
