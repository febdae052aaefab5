"""The Newton system of the barrier method, dense or sparse, and the shift that gives it the inertia of a minimum."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..problem.factor import Factor
from ..problem.matrices import Matrix, is_dense, plus_diagonal, saddle_matrix, summed
from .slack_problem import SlackProblem

__all__ = ["DIVERGENCE_THRESHOLD", "REGULARIZATION", "NewtonSolver", "NewtonStep", "NewtonSystem"]

REGULARIZATION = 1e-10  # on the diagonal, so that no pivoting is needed and constraints may repeat each other
DIVERGENCE_THRESHOLD = 1e30  # iterates and shifts beyond this count as infinite


class NewtonStep(NamedTuple):
    """A Newton step of the variables with their slacks, and of the multipliers."""

    v: np.ndarray
    multipliers: np.ndarray


NewtonSolver = Callable[[np.ndarray, np.ndarray], NewtonStep]
"""The Newton step for a gradient and a violation."""


class NewtonSystem:
    """Factorizes the Newton systems of one run."""

    def __init__(self, slack_problem: SlackProblem):
        self.slack_problem = slack_problem
        self._factor: Factor | None = None

    def _factorize(self, kkt: Matrix, diagonal: np.ndarray, dual_regularization: float) -> NewtonSolver | None:
        """Factorize the Newton system [[H + D, Jᵀ], [J, −δ·I]], after eliminating the slack variables.

        **Arguments:**
        - `kkt`: the matrix [[H, Jᵀ], [J, 0]] of the Hessian H and the constraints' Jacobian J, without the slacks.
        - `diagonal`: the diagonal of D, first for the n variables and then for the slacks.
        - `dual_regularization`: the number δ.

        Return a function that solves the system. Return None if the system lacks the inertia of a minimum, which is
        one negative eigenvalue for each constraint.
        """
        n = self.slack_problem.n
        inequalities = self.slack_problem.inequality_indices
        is_free = self.slack_problem.scaling.sizes > 0  # A fixed variable has the size 0.
        variable_diagonal = np.where(is_free, diagonal[:n], 1)
        slack_diagonal = diagonal[n:]

        # The step Δs of a slack and the step Δλ of its multiplier satisfy D·Δs − Δλ = −gradient. Substituting Δs adds
        # −1/D to the diagonal entry of the slack's constraint.
        dual_diagonal = np.full(kkt.shape[0] - n, -dual_regularization)
        dual_diagonal[inequalities] -= 1 / slack_diagonal

        reduced_matrix = plus_diagonal(kkt, np.concatenate([variable_diagonal, dual_diagonal]))
        factor = Factor(reduced_matrix, before=self._factor)  # The last factor supplies its sparse ordering.
        self._factor = factor
        if not (factor.has_inertia(negative=len(dual_diagonal)) or self._is_sparse_and_convex(factor.matrix)):
            return None

        def solve(gradient: np.ndarray, violation: np.ndarray) -> NewtonStep:
            """Return Newton's step of v = (x, slacks) and of the multipliers, for this gradient and violation."""
            # `gradient` is ordered (x, slacks). The reduced system is ordered (x, multipliers), so its row n + i
            # belongs to constraint i.
            slack_gradient = gradient[n:]
            right_side = -np.concatenate([gradient[:n], violation])
            right_side[n + inequalities] -= slack_gradient / slack_diagonal
            solution = factor.solve_with_refinement(right_side)

            # Recover the steps of the slacks: Δs = (Δλ − gradient) / D.
            variable_step = solution[:n] * is_free
            slack_step = (solution[n + inequalities] - slack_gradient) / slack_diagonal
            return NewtonStep(v=np.concatenate([variable_step, slack_step]), multipliers=solution[n:])

        return solve

    def _is_sparse_and_convex(self, matrix: Matrix) -> bool:
        """Whether a sparse Newton system with linear constraints has a positive definite block H + D.

        Its inertia is then right, although a factorization without pivoting miscounts it if constraints are dependent.
        """
        if is_dense(matrix) or not self.slack_problem.has_linear_constraints:
            return False
        n = self.slack_problem.n
        return Factor(matrix[:n, :n], definite=True).has_inertia()

    def factorize_without_hessian(
        self, jacobian: Matrix, diagonal: np.ndarray, dual_regularization: float
    ) -> NewtonSolver | None:
        """Return the solver of the same system with H = 0, which is a least-squares problem."""
        n = self.slack_problem.n
        zero = np.zeros((n, n)) if is_dense(jacobian) else summed([], n)
        return self._factorize(saddle_matrix(zero, jacobian), diagonal, dual_regularization)

    def factorize_with_inertia_shift(
        self, kkt: Matrix, diagonal: np.ndarray, dual_regularization: float, last_shift: float
    ) -> tuple[NewtonSolver | None, float]:
        """Factorize the system, with the Hessian shifted until the system's inertia is that of a minimum.

        This is Algorithm IC of Wächter and Biegler. Return the solver and the shift, or None and 0 if none suffices.
        """
        # The last shift is 0 until some iteration needs one. Afterward, start a little below it and grow in smaller
        # factors. The four numbers are the defaults of Wächter and Biegler.
        if last_shift:
            first_shift = max(last_shift / 3, REGULARIZATION)
            growth_factor = 8
        else:
            first_shift = 1e-4
            growth_factor = 100

        trial_shift = 0.0
        while trial_shift < DIVERGENCE_THRESHOLD:
            solve = self._factorize(kkt, diagonal + trial_shift + REGULARIZATION, dual_regularization)
            if solve is not None:
                return solve, trial_shift
            trial_shift = trial_shift * growth_factor if trial_shift else first_shift
        return None, 0.0
