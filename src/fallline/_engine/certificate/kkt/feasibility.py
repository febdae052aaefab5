"""`Feasibility`: the one measure of violated constraints in a certificate, and its description in words."""

import numpy as np

from ....core.objectives.constrained import describe_dependent_constraints
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.linearization import Slacks
from ...problem.matrices import Matrix, dense, submatrix
from ...problem.problem import relative_violations_of
from ...rounding import default_tolerance

__all__ = ["Feasibility"]


class Feasibility:
    """How well constraints with these `slacks` and this `jacobian` hold at `x`."""

    def __init__(self, slacks: Slacks, jacobian: Matrix, x: np.ndarray, machine_epsilon: float):
        self._slacks = slacks
        self._jacobian = jacobian
        self._num_variables = len(x)
        self._machine_epsilon = machine_epsilon
        self.relative_violations = relative_violations_of(slacks.violations, jacobian, x, machine_epsilon)
        self.infeasibility = float(np.max(self.relative_violations, initial=0))

    def describe_violation(self, tolerance: float) -> str:
        """Return a phrase that names the most violated constraint, or an empty string if all meet the tolerance."""
        if self.infeasibility <= tolerance:
            return ""
        phrase = self.describe_row(int(np.argmax(self.relative_violations)))
        contradiction = self.describe_dependence()
        return f"{phrase}, since {contradiction}" if contradiction else phrase

    def describe_row(self, row: int) -> str:
        """Return a phrase that gives the violation of one constraint."""
        return f"constraint {row} is off by {self._slacks.violations[row]:.2g}"

    def describe_dependence(self) -> str:
        """Say which constraints repeat or contradict each other, where they are few enough to find out."""
        below, above = self._slacks
        is_violated = self.relative_violations > default_tolerance(self._machine_epsilon)
        excess = np.where(is_violated, np.minimum(below, 0) - np.minimum(above, 0), 0)
        is_binding = (below == -above) | is_violated
        if max(np.count_nonzero(is_binding), self._num_variables) > MAX_DENSE_VARIABLES:
            return ""
        normals = dense(submatrix(self._jacobian, is_binding, None))
        return describe_dependent_constraints(normals, excess[is_binding], np.flatnonzero(is_binding))
