"""`Linearization`: the values and first derivatives of a problem at one point."""

from typing import NamedTuple

import numpy as np

from .matrices import Matrix, as_csr, dense, equilibrated, is_dense, saddle_matrix, scaled, stacked, summed
from .problem import HostProblem

__all__ = ["ActiveLimits", "Linearization", "Slacks", "keep_finite", "linearize"]

_SCALING_SWEEPS = 10  # one is exact for a full matrix, and a sparse one only needs the orders of magnitude


class Slacks(NamedTuple):
    """How far quantities may fall and rise within their limits. A slack is negative where its limit is violated."""

    below: np.ndarray
    above: np.ndarray

    @property
    def violations(self) -> np.ndarray:
        """How far each quantity is beyond its limits."""
        return np.maximum(-np.minimum(self.below, self.above), 0)

    def toward(self, changes: np.ndarray) -> np.ndarray:
        """Return the distances to the limits that these changes point at, and 0 where nothing changes."""
        return np.select([changes < 0, changes > 0], [self.below, self.above]).clip(0)


class ActiveLimits(NamedTuple):
    """The bounds and constraints that a point is on. `indices` counts the variables first, and then the constraints."""

    indices: np.ndarray
    normals: np.ndarray  # as rows, which point into the feasible set
    is_equation: np.ndarray
    signs: np.ndarray  # +1 at a lower limit, and −1 at an upper one

    def select(self, rows: np.ndarray) -> ActiveLimits:
        """Return the limits that a mask or an array of positions selects."""
        return ActiveLimits(*(field[rows] for field in self))


class Linearization(NamedTuple):
    """The objective's value and gradient at `x`, the constraints' values and Jacobian, and the slacks of all limits."""

    x: np.ndarray
    value: float
    gradient: np.ndarray
    constraint_values: np.ndarray
    jacobian: Matrix
    bound_slacks: Slacks
    constraint_slacks: Slacks

    def choose_lengths(self, gradient: np.ndarray) -> np.ndarray:
        """Return a length for each variable, over which `gradient` and the Jacobian have entries of similar sizes.

        Over its length, the steepest variable changes the value by about the size of the value's terms.
        """
        n = len(self.x)
        sizes = np.minimum(np.maximum(np.abs(self.x), 1), self.bound_slacks.below + self.bound_slacks.above)
        sizes = sizes * _geometric_column_scales(scaled(self.jacobian, right=sizes))
        rows = scaled(stacked([gradient[None], self.jacobian]), right=sizes)
        row_sums = abs(rows) @ np.ones(n)
        rows = scaled(rows, 1 / np.where(row_sums > 0, row_sums, 1))
        lengths = sizes * equilibrated(saddle_matrix(summed([], n), rows))[:n]

        term_size = abs(self.value) + np.abs(self.gradient) @ np.abs(self.x)
        largest_change = np.max(np.abs(gradient) * lengths)
        return lengths * term_size / largest_change if term_size > 0 and largest_change > 0 else lengths

    def choose_lengths_with_curvature(self, hessian_terms: np.ndarray) -> np.ndarray:
        """Return a positive length for each variable, over which neither its slope nor its curvature dominates.

        The lengths from first derivatives are shortened until |Hᵢⱼ| · lengthᵢ · lengthⱼ is at most a typical change of
        the value. `hessian_terms` is |H|.
        """
        lengths = self.choose_lengths(self.gradient)
        is_usable = np.isfinite(lengths) & (lengths > 0)
        lengths = np.where(is_usable, lengths, np.min(lengths[is_usable], initial=1))
        linear_changes = np.abs(self.gradient) * lengths
        quadratic_changes = scaled(hessian_terms, lengths, lengths)

        sizes = np.abs(self.x)
        typical_change = abs(self.value) + (np.abs(self.gradient) + hessian_terms @ sizes) @ sizes
        if typical_change == 0:  # A value of 0 at the origin has no size.
            typical_change = linear_changes.max() or np.median(quadratic_changes.diagonal()) or 1
        shrink_factors = equilibrated(quadratic_changes / typical_change)
        return lengths * np.minimum(shrink_factors, 1)

    def find_active_limits(
        self, lengths: np.ndarray, tolerance: float, is_held: np.ndarray | bool = False
    ) -> ActiveLimits:
        """Return the bounds and constraints that a step of `tolerance` · `lengths` reaches, or that `is_held` marks.

        The bounds are numbered before the constraints. The normals are gradients with respect to x / `lengths`.
        """
        step = tolerance * np.minimum(lengths, np.maximum(np.abs(self.x), 1))
        max_slacks = np.concatenate([step, abs(self.jacobian) @ step])
        to_lower = np.concatenate([self.bound_slacks.below, self.constraint_slacks.below])
        to_upper = np.concatenate([self.bound_slacks.above, self.constraint_slacks.above])
        is_equation = to_lower + to_upper == 0
        is_active = is_held | is_equation | (np.minimum(to_lower, to_upper) <= max_slacks)

        inward_signs = np.where(to_lower <= to_upper, 1.0, -1.0)
        normals = inward_signs[:, None] * np.vstack([np.diag(lengths), dense(self.jacobian) * lengths])
        all_limits = ActiveLimits(np.arange(len(normals)), normals, is_equation, inward_signs)
        return all_limits.select(is_active & normals.any(axis=1))


def linearize(problem: HostProblem, x: np.ndarray, gradient: np.ndarray, jacobian: Matrix | None) -> Linearization:
    """Evaluate a problem at `x`, where its objective has this `gradient`. A `jacobian` of None is computed.

    Derivatives that are not finite, such as that of √x at 0, become 0. Only values can judge such a variable.
    """
    constraints = problem.constraints
    if constraints is None:
        values = np.zeros(0)
        slacks = Slacks(values, values)
        jacobian = np.zeros((0, len(x)))
    else:
        values = constraints.function.values(x)
        slacks = Slacks(values - constraints.lower_limits, constraints.upper_limits - values)
        if jacobian is None:
            jacobian = constraints.function.jacobian(x)
    return Linearization(
        x=x,
        value=problem.objective.uncounted_value(x),
        gradient=keep_finite(gradient),
        constraint_values=values,
        jacobian=keep_finite(jacobian),
        bound_slacks=Slacks(x - problem.lower, problem.upper - x),
        constraint_slacks=slacks,
    )


def _geometric_column_scales(matrix: Matrix) -> np.ndarray:
    """Return the factors of the columns that, with factors of the rows, bring the nonzero entries nearest to ±1.

    Unlike the equilibration of the largest entries, this has one solution in all units (Curtis and Reid 1972).
    """
    m, n = matrix.shape
    rows, columns = matrix.nonzero()
    if not len(rows):
        return np.ones(n)
    logarithms = np.log(np.abs(matrix[rows, columns]))
    row_counts = np.bincount(rows, minlength=m).clip(1)
    column_counts = np.bincount(columns, minlength=n).clip(1)
    column_means = np.zeros(n)
    for _ in range(_SCALING_SWEEPS):
        row_means = np.bincount(rows, logarithms - column_means[columns], m) / row_counts
        column_means = np.bincount(columns, logarithms - row_means[rows], n) / column_counts
    return np.exp(-column_means)


def keep_finite(derivatives: Matrix) -> Matrix:
    """Return the derivatives with 0 in place of those that are not finite."""
    if is_dense(derivatives):
        return np.where(np.isfinite(derivatives), derivatives, 0)
    matrix = as_csr(derivatives).copy()
    matrix.data = keep_finite(matrix.data)
    return matrix
