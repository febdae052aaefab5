"""Variable projection: the parameters in which the model is linear are solved for, for each choice of the others.

The Jacobian of the projected residuals is Kaufman's, which drops a term of the size of the residuals. A robust loss is
minimized by iteratively reweighted least squares.
"""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np

from ..._engine.trust_region.batched import NormalEquations, trust_region_in_batch
from ...core.objectives.losses import LOSSES, loss_derivatives
from .curves import ResidualEvaluator

__all__ = ["ProjectedFits", "VariableProjection", "solve_bounded_least_squares"]

_LINEAR_STEP = 1e80  # so large that the targets do not swallow the change by a column as small as exp(−k·year)
_DIFFERENCE_STEP = 2e-8  # relative; about the square root of the machine precision
_DIFFERENCE_ERROR = 1e-6  # relative, of such a difference, where the model's terms cancel in a digit or two
_NUM_REWEIGHTINGS = 3  # enough to rank candidates; the default solver finishes the best
_PARAMETERS_PER_CALL = 5  # whose differences are taken together
_MAX_DESIGN_SIZE = 1_000_000  # numbers in the design matrices that are in memory at once


class ProjectedFits(NamedTuple):
    """Rows of parameters with their best linear parameters filled in, and the fit at each."""

    points: np.ndarray
    residuals: np.ndarray
    objective_values: np.ndarray  # of the objective; infinite where anything is not finite
    design: np.ndarray  # the derivatives by the linear parameters as rows, zero for those at a bound
    root_weights: np.ndarray  # the square roots of the weights under a robust loss


@dataclasses.dataclass(frozen=True)
class VariableProjection:
    """A fit as a function of its nonlinear parameters."""

    evaluator: ResidualEvaluator
    linear_indices: list[int]  # the indices of the parameters that are solved for
    lower: np.ndarray
    upper: np.ndarray
    loss: str
    loss_scale: float
    root_weights: np.ndarray  # the square roots of the first weights under a robust loss
    input_range: tuple[float, float]

    def with_linear_indices(self, linear_indices: list[int]) -> VariableProjection:
        """Return a copy in which only these parameters are solved for."""
        return dataclasses.replace(self, linear_indices=linear_indices)

    def subsample(self, importance: np.ndarray, random: np.random.Generator) -> tuple[VariableProjection, np.ndarray]:
        """Sample a long data set as `ResidualEvaluator.subsample` does, and return the residuals' indices too."""
        curves, indices = self.evaluator.subsample(importance, random)
        return dataclasses.replace(self, evaluator=curves, root_weights=self.root_weights[indices]), indices

    def linearize(self, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Write the residuals at each point as offset + c·design, for the linear parameters c. Return both arrays.

        The design has the shape (points, linear parameters, residuals).
        """
        count = len(self.linear_indices)
        grid = np.repeat(points[:, None], count + 1, axis=1)
        grid[:, :, self.linear_indices] = _LINEAR_STEP * np.eye(count + 1, count, -1)  # all zero, then one at a time
        residuals = self.evaluator.evaluate_grid(grid)
        return residuals[:, 0], (residuals[:, 1:] - residuals[:, :1]) / _LINEAR_STEP

    def __call__(self, points: np.ndarray) -> ProjectedFits:
        """Solve for the best linear parameters of each parameter vector in `points`, and evaluate these fits.

        The nonlinear parameters stay as they are. The best fit is reported to the search's `monitor`, which may end
        the search after a time limit or Ctrl-C.
        """
        # For each parameter vector, residuals = offset + Σₖ cₖ · design[k], where the cₖ are the linear parameters.
        offset, design = self.linearize(points)
        is_robust_loss = self.loss != "linear"  # "linear" is SciPy's name for plain least squares.
        if is_robust_loss:
            solution, objective_values, root_weights = self._solve_robustly(offset, design)
        else:
            solution = solve_bounded_least_squares(
                design, offset, self.lower[self.linear_indices], self.upper[self.linear_indices]
            )
            objective_values = np.einsum("ij,ij->i", solution.residuals, solution.residuals) / 2

            # These are the square roots of the residuals' weights, which only a robust loss changes.
            root_weights = self.root_weights[None]

        solved_vectors = points.copy()
        solved_vectors[:, self.linear_indices] = solution.coefficients

        # A sum is NaN or infinite if any of its terms is. So one test covers the objective and all parameters.
        parameter_sums = solved_vectors.sum(axis=1)
        is_finite = np.isfinite(objective_values + parameter_sums)
        objective_values[~is_finite] = np.inf
        self.evaluator.monitor.record(solved_vectors, objective_values)

        # A linear parameter at a bound cannot adjust, so its derivatives are set to zero.
        free_design = design * solution.is_free[..., None]
        return ProjectedFits(solved_vectors, solution.residuals, objective_values, free_design, root_weights)

    def _solve_robustly(self, offset: np.ndarray, design: np.ndarray) -> tuple[LinearSolution, np.ndarray, np.ndarray]:
        """Minimize the robust loss of offset + c · design over c, by iteratively reweighted least squares.

        There is one problem for each entry of the first axis; `design` has the shape (problems, linear parameters,
        residuals). Return the solution with its unweighted residuals, the objective values, and the square roots of the
        last weights.
        """
        lower = self.lower[self.linear_indices]
        upper = self.upper[self.linear_indices]

        # If the data are subsampled, each residual has been multiplied by a factor, since it stands for several data
        # points. The loss ρ must see the residual without that factor. These factors are unrelated to the robust
        # weights, whose square roots are `root_weights`.
        sampling_factors = self.evaluator.weights

        def reweight(root_weights: np.ndarray) -> tuple[LinearSolution, np.ndarray, np.ndarray]:
            """Solve one weighted problem. Return its solution, z = (residual / scale)², and the new weights √ρ′(z)."""
            solution = solve_bounded_least_squares(design * root_weights[:, None], offset * root_weights, lower, upper)
            residuals = offset + (solution.coefficients[:, None] @ design)[:, 0]
            scaled_squares = (residuals / (self.loss_scale * sampling_factors)) ** 2

            new_root_weights = np.sqrt(loss_derivatives(self.loss, scaled_squares, np)[0])
            return solution._replace(residuals=residuals), scaled_squares, new_root_weights

        solution, scaled_squares, root_weights = reweight(self.root_weights[None])
        if self.linear_indices:  # without linear parameters, further rounds would change nothing
            for _ in range(_NUM_REWEIGHTINGS - 1):
                solution, scaled_squares, root_weights = reweight(root_weights)

        # objective = ½ · scale² · Σ sampling_factor² · ρ(z)
        objective_values = (
            np.sum(LOSSES[self.loss](scaled_squares, np) * sampling_factors**2, axis=1) * self.loss_scale**2 / 2
        )
        return solution, objective_values, root_weights

    def solve_linear_parameters(self, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return many points with their best linear parameters, and their objective values, in bounded memory."""
        design_size = len(points) * (len(self.linear_indices) + 1) * len(self.root_weights)
        block_count = min(design_size // _MAX_DESIGN_SIZE + 1, max(len(points), 1))
        solved_points = []
        values = []
        for block in np.array_split(points, block_count):
            projected = self(block)
            solved_points.append(projected.points)
            values.append(projected.objective_values)
        return np.concatenate(solved_points), np.concatenate(values)

    def differentiate(self, projected: ProjectedFits, parameter_indices: list[int]) -> np.ndarray:
        """Differentiate the residuals at each of `projected.points` with respect to the parameters with these indices.

        The derivatives are forward differences, with the linear parameters held. They have the shape (points,
        parameters, residuals).
        """
        points = projected.points
        num_parameters = len(parameter_indices)
        steps = self._choose_difference_steps(points[:, parameter_indices], self.upper[parameter_indices])
        derivatives = np.empty((len(points), num_parameters, projected.residuals.shape[1]))

        # A vectorized model varies only a few parameters in each call, so that the unchanged terms are computed once.
        group_count = max(num_parameters // _PARAMETERS_PER_CALL, 1) if self.evaluator.is_vectorized else 1
        for group in np.array_split(np.arange(num_parameters), group_count):
            # Copy 0 of each point stays unchanged. Each further copy takes a step in one parameter of the group.
            copies = np.repeat(points[:, None], len(group) + 1, axis=1)
            moved_copies = 1 + np.arange(len(group))
            moved_parameters = np.array(parameter_indices, int)[group]
            copies[:, moved_copies, moved_parameters] += steps[:, group]

            residuals = self.evaluator.evaluate_grid(copies)
            derivatives[:, group] = (residuals[:, 1:] - residuals[:, :1]) / steps[:, group, None]
        return derivatives

    def _choose_difference_steps(self, values: np.ndarray, upper: np.ndarray) -> np.ndarray:
        """Choose a step for each value of a parameter: exactly representable, and backward at its upper bound."""
        scales = np.where(values != 0, np.abs(values), 1)

        # A position far from the origin, such as a time stamp, varies on the scale of the input's range.
        low, high = self.input_range
        may_be_position = (low <= values) & (values <= high)
        scales = np.where(may_be_position, np.clip(high - low, 1e-5 * scales, scales), scales)

        steps = _DIFFERENCE_STEP * scales
        steps = np.where(values + steps <= upper, steps, -steps)
        return (values + steps) - values

    def refine(
        self, points: np.ndarray, parameter_indices: list[int], steps: int, tolerance: float
    ) -> tuple[np.ndarray, np.ndarray]:
        """Minimize over the nonlinear parameters from each row of `points`, by Gauss–Newton with variable projection.

        All runs advance together, for at most `steps` iterations or until the relative gain is below `tolerance`.

        Return the final points, with their best linear parameters, and their objective values.
        """
        points = points.copy()

        def evaluate_runs(run_indices: np.ndarray, nonlinear_values: np.ndarray) -> NormalEquations:
            trial_points = points[run_indices]
            trial_points[:, parameter_indices] = nonlinear_values
            return self._compute_normal_equations(trial_points, parameter_indices)

        if parameter_indices and len(points):
            lower = self.lower[parameter_indices]
            upper = self.upper[parameter_indices]
            starts = points[:, parameter_indices]
            ends, _ = trust_region_in_batch(evaluate_runs, starts, lower, upper, steps, tolerance)
            points[:, parameter_indices] = ends
        return self.solve_linear_parameters(points)

    def _compute_normal_equations(self, points: np.ndarray, parameter_indices: list[int]) -> NormalEquations:
        """Return the objective, JᵀJ and Jᵀr at each row of `points`, after solving for the linear parameters.

        J is the Jacobian of the residuals r with respect to the nonlinear parameters with these indices.
        """
        # Calling `self` solves for the linear parameters. The Jacobian and the design are stored transposed, with the
        # shape (points, parameters, residuals).
        fits = self(points)
        jacobian_t = self.differentiate(fits, parameter_indices)
        design = fits.design
        residuals = fits.residuals

        if self.loss != "linear":
            jacobian_t = jacobian_t * fits.root_weights[:, None]
            design = design * fits.root_weights[:, None]
            residuals = residuals * fits.root_weights

        # The linear parameters absorb the part of each derivative that lies in the span of the design matrix.
        reduced_jacobian_t = _project_out(jacobian_t, design)

        # A run would follow the errors of an absorbed derivative, until a factor such as a in a·exp(t − t₀) is huge.
        is_absorbed = np.abs(reduced_jacobian_t).max(axis=2) < _DIFFERENCE_ERROR * np.abs(jacobian_t).max(axis=2)
        reduced_jacobian_t[is_absorbed] = 0
        gram = reduced_jacobian_t @ reduced_jacobian_t.mT  # JᵀJ
        gradient = (reduced_jacobian_t @ residuals[..., None])[..., 0]
        return NormalEquations(fits.objective_values, gram, gradient)


def _normalize_rows(design: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Scale each row to a largest entry of 1, and return the divisors too. Rows that are not finite become 0."""
    scales = np.max(np.abs(design), axis=2)
    is_usable = np.isfinite(scales) & (scales > 0)
    scales = np.where(is_usable, scales, 1)
    design = design / scales[..., None]
    design[~is_usable] = 0
    return design, scales


def _compute_gram(design: np.ndarray) -> np.ndarray:
    """Compute the Gram matrices of the rows, with a ridge just above their rounding errors."""
    gram = design @ design.mT
    ridge = 1e-14 * np.einsum("kii->k", gram) + 1e-300
    return gram + ridge[:, None, None] * np.eye(design.shape[1])


def _project_out(vectors: np.ndarray, design: np.ndarray) -> np.ndarray:
    """Remove from the rows of `vectors` their components in the span of the rows of `design`, for each problem."""
    if not design.shape[1]:
        return vectors
    design, _ = _normalize_rows(design)
    gram = _compute_gram(design)
    for _ in range(2):  # the second pass makes up for the digits that the Gram matrix loses
        vectors = vectors - np.linalg.solve(gram, design @ vectors.mT).mT @ design
    return vectors


class LinearSolution(NamedTuple):
    """The solutions of linear least-squares problems, with a mask of the coefficients that are at no bound."""

    coefficients: np.ndarray
    residuals: np.ndarray
    is_free: np.ndarray


def solve_bounded_least_squares(
    design: np.ndarray, offset: np.ndarray, lower: np.ndarray, upper: np.ndarray
) -> LinearSolution:
    """For each problem along the first axis, find the coefficients c within bounds that minimize ‖offset + c·design‖.

    `design` has the shape (problems, coefficients, residuals). This is an active-set method that never releases a
    bound: a coefficient that passes its bound is fixed there, and the free coefficients are solved for again. So the
    result is feasible, but not always optimal.

    The residuals in the result are NaN where the design is not finite.
    """
    count = design.shape[1]
    scaled_coefficients = np.zeros(design.shape[:2])
    is_free = np.ones(design.shape[:2], bool)
    if not count:
        return LinearSolution(scaled_coefficients, offset, is_free)

    # Each row of the design is divided by its largest entry, which multiplies its coefficient by the same scale.
    is_finite = np.isfinite(design.sum(axis=(1, 2)))
    scaled_design, scales = _normalize_rows(design)
    full_gram = _compute_gram(scaled_design)

    # Each pass corrects the free coefficients by the normal equations of the current residuals. There are enough passes
    # to fix every coefficient in turn.
    gram = full_gram
    residuals = offset
    for iteration in range(count + 2):
        gradient = (scaled_design @ residuals[..., None]) * is_free[..., None]
        unclipped = scaled_coefficients - np.linalg.solve(gram, gradient)[..., 0]
        scaled_coefficients = np.clip(unclipped, lower * scales, upper * scales)
        residuals = offset + (scaled_coefficients[:, None] @ scaled_design)[:, 0]

        is_clipped = np.abs(scaled_coefficients - unclipped) > 0
        if is_clipped.any():
            # Decouple the fixed coefficients in the Gram matrix. Their gradient is masked, so they no longer move.
            is_free &= ~is_clipped
            are_both_free = is_free[:, None] & is_free[..., None]
            gram = full_gram * (are_both_free | np.eye(count, dtype=bool))
        elif iteration > 0:  # A second pass is always made, to recover the digits that the Gram matrix loses.
            break

    coefficients = np.clip(scaled_coefficients / scales, lower, upper)
    return LinearSolution(coefficients, np.where(is_finite[:, None], residuals, np.nan), is_free)
