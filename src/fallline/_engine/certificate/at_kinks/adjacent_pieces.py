"""The smooth pieces that meet at a point on kinks. A piece fixes the sign (side) of each kink's argument (gap).

The point is a minimum if it is one of each piece.

A piece is the objective with a side for each kink, subject to the gaps having these sides (`cones`).
"""

import dataclasses
import enum
import itertools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.objectives.problem import Problem
from ....core.results.calls import Calls
from ....core.tracing.pieces import Pieces
from ....parts._gap_layout import describe_gaps
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..budget import Budget
from ..kkt.cones import CurvatureRay

__all__ = [
    "PROBE_DISTANCES",
    "AdjacentPieces",
    "KinkSelection",
    "PieceOutcome",
    "PieceShape",
    "can_enumerate_pieces",
    "evaluate_gaps",
]

_MAX_KINKS = 12  # 4,096 pieces take seconds
_MAX_WORK = 1e11  # pieces times the cube of the number of variables: about a minute of eigenvalues
# up to so many zero gaps, all their pieces are searched for hidden kinks; else as many at random
_MAX_FULLY_SAMPLED_GAPS = 8
PROBE_DISTANCES = (1e-5, 1e-2, 1.0)  # relative distances at which a piece shows whether it is quadratic


class PieceShape(enum.IntEnum):
    """What is known of a piece. The lowest one of all pieces is that of the objective."""

    CURVES_DOWN = enum.auto()
    UNKNOWN = enum.auto()
    FLAT = enum.auto()  # to second order, in some direction
    LEVEL = enum.auto()  # likewise, but it has no higher terms, and so does not fall
    RISES = enum.auto()


class PieceOutcome(NamedTuple):
    """A shape, a reason that can follow "the point is on kinks, and", and the ray along which the piece curves down."""

    shape: PieceShape
    reason: str = ""
    descent_ray: CurvatureRay | None = None


@dataclasses.dataclass(frozen=True)
class KinkSelection:
    """The kinks to test, by their role. Each is given by the index of its gap.

    **Fields:**
    - `two_sided_indices`: both sides are tested.
    - `symmetry_directions`: orthonormal rows, the directions that are left out.
    - `slack_indices`: the slacks of constraints, of which only the positive side is tested.
    - `held_indices`: continuous kinks across which the value rises, with the `held_multipliers` of their negative side.
    - `feasible_sides`: the only feasible side of further gaps.
    """

    two_sided_indices: np.ndarray
    symmetry_directions: np.ndarray
    slack_indices: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0, int))
    held_indices: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0, int))
    held_multipliers: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0))
    feasible_sides: Mapping[int, bool] = dataclasses.field(default_factory=dict)

    @property
    def gap_indices(self) -> np.ndarray:
        """All of these gaps, the held ones last."""
        return np.concatenate([self.two_sided_indices, self.slack_indices, self.held_indices])

    def list_sides(self, gaps: np.ndarray) -> Iterator[np.ndarray]:
        """The sides of each piece to be tested, at a point with these gaps."""
        for choice in itertools.product([False, True], repeat=len(self.two_sided_indices)):
            sides = gaps > 0
            sides[self.two_sided_indices] = choice
            sides[self.slack_indices] = True
            sides[self.held_indices] = False
            sides[list(self.feasible_sides)] = list(self.feasible_sides.values())
            yield sides


def can_enumerate_pieces(num_kinks: int, num_variables: int) -> bool:
    """Whether all pieces of so many kinks can be tested."""
    return num_kinks <= _MAX_KINKS and 2**num_kinks * num_variables**3 <= _MAX_WORK


class AdjacentPieces:
    """The pieces of a problem around a point, whose relative error is `machine_epsilon`. `calls` counts the work."""

    def __init__(self, problem: Problem, point: PyTree, budget: Budget):
        """Evaluate the gaps of all kinks at the point. The `budget` has the user's precision and tolerances."""
        self.problem = problem
        self.point = point
        self.machine_epsilon = budget.problem.machine_epsilon
        self.tolerance = budget.limits.tolerance_for_dtype(budget.problem.dtype)
        self.curvature_tolerance = budget.limits.curvature_tolerance
        self.flat_point = np.asarray(trees.flatten(point))
        self.gaps = np.asarray(evaluate_gaps(problem, point, None, 0 * self.flat_point))
        self.variable_sizes = np.abs(self.flat_point) + 1
        self.calls = Calls(value=1)
        self.random = np.random.default_rng(0)

    def draw_random_step(self, lengths: np.ndarray | float) -> np.ndarray:
        """Draw a random step in which each variable moves by about its length."""
        count = len(self.flat_point)
        step = lengths * self.random.uniform(0.5, 1, count) * self.random.choice([-1, 1], count)
        return step.astype(self.flat_point.dtype)

    def find_hidden_kinks(self, gap_indices: np.ndarray) -> np.ndarray | None:
        """Find the kinks at the point that are missing from the known kinks, `gap_indices`.

        In |max(x, 0)| at x = 0, the gap of the outer kink stays 0 for all x < 0, so a step that way does not reveal it.
        This method therefore takes short steps on several pieces, and looks for gaps that become nonzero.

        Return the indices of the new kinks. Return None if the branches of a new kink's operation cannot be selected.
        """
        candidate_indices = np.setdiff1d(np.flatnonzero(self.gaps == 0), gap_indices)
        if not len(candidate_indices):
            return candidate_indices

        zero_gap_indices = np.concatenate([gap_indices, candidate_indices])
        has_become_nonzero = np.zeros(len(candidate_indices), bool)
        for sign_pattern in self._choose_sign_patterns(len(zero_gap_indices)):
            sides = self.gaps > 0
            sides[zero_gap_indices] = sign_pattern
            step = self.draw_random_step(min(PROBE_DISTANCES) * self.variable_sizes)
            (gaps_after_step,) = self._sample_gaps(sides, [step])
            has_become_nonzero |= gaps_after_step[candidate_indices] != 0

        new_indices = candidate_indices[has_become_nonzero]
        layout = describe_gaps(self.problem, self.point)
        can_select_branch = np.repeat(layout.has_sides, layout.sizes)
        return new_indices if can_select_branch[new_indices].all() else None

    def _choose_sign_patterns(self, num_gaps: int) -> np.ndarray | Iterator[tuple[bool, ...]]:
        """Return patterns of signs for `num_gaps` gaps, in which True stands for a positive gap.

        A few gaps get all patterns. Many gaps get random patterns, from mostly negative to mostly positive.
        """
        num_samples = 2**_MAX_FULLY_SAMPLED_GAPS
        random_patterns = self.random.random((num_samples, num_gaps)) < np.linspace(0, 1, num_samples)[:, None]
        if num_gaps <= _MAX_FULLY_SAMPLED_GAPS:
            return itertools.product([False, True], repeat=num_gaps)
        return random_patterns

    def drop_infeasible_sides(self, selection: KinkSelection) -> KinkSelection:
        """Remove the infeasible sides of kinks from a selection, so that fewer pieces must be tested.

        For example, |x| subject to x ≥ 0 has only the piece +x. In general, a kink has only one feasible side if its
        argument is a constant multiple of a constraint's slack.

        Return the smaller selection. Return `selection` itself if the reduction is too small or is not safe.
        """
        steps = [self.draw_random_step(distance * self.variable_sizes) for distance in PROBE_DISTANCES]
        reference_samples = self._sample_gaps(self.gaps > 0, steps)
        feasible_sides = self._find_feasible_sides(selection, reference_samples)
        two_sided_indices = np.setdiff1d(selection.two_sided_indices, list(feasible_sides))
        if not can_enumerate_pieces(len(two_sided_indices), len(self.flat_point)):
            return selection
        reduced = dataclasses.replace(selection, two_sided_indices=two_sided_indices, feasible_sides=feasible_sides)

        # The multiples were found on one piece only. To be safe, require that these arguments and the slacks have the
        # same sampled values on every other piece.
        columns = [*feasible_sides, *selection.slack_indices]
        for sides in reduced.list_sides(self.gaps):
            samples = self._sample_gaps(sides, steps)
            if not np.array_equal(samples[:, columns], reference_samples[:, columns]):
                return selection
        return reduced

    def _sample_gaps(self, sides: np.ndarray, steps: list[np.ndarray]) -> np.ndarray:
        """Return the gaps on the piece with these `sides`, with a row for each step and a column for each kink."""
        self.calls += Calls(value=len(steps))
        return np.array([evaluate_gaps(self.problem, self.point, sides, step) for step in steps])

    def _find_feasible_sides(self, selection: KinkSelection, gaps: np.ndarray) -> dict[int, bool]:
        """Return the feasible side of each continuous kink whose sampled `gaps` are a constant multiple of a slack.

        A slack is never negative at a feasible point, so that side is positive (True) if the multiple is.
        """
        slacks = gaps[:, selection.slack_indices]

        # A comparison such as x > 0 is the only operation that may jump.
        layout = describe_gaps(self.problem, self.point)
        operation_by_column = np.repeat(layout.operation_names, layout.sizes)
        is_continuous = operation_by_column[selection.two_sided_indices] != "comparison"

        relative_rounding_error = SUM_ERROR_IN_EPSILONS * self.machine_epsilon
        feasible_sides: dict[int, bool] = {}
        for column in selection.two_sided_indices[is_continuous]:
            ratios = gaps[:, [column]] / slacks
            first_ratios = ratios[0]
            is_constant = np.ptp(ratios, axis=0) < relative_rounding_error * np.abs(first_ratios)
            if is_constant.any():
                multiple = first_ratios[is_constant][0]
                feasible_sides[int(column)] = bool(multiple > 0)
        return feasible_sides


@jit_with_problem
def evaluate_gaps(problem: Problem, x: PyTree, sides: Array | None, step: Array) -> Array:
    """Return the gaps of all kinks at x + step, on the piece with these sides, or on the point's own."""
    return jnp.concatenate(Pieces(sides).gaps(problem, trees.unflatten(trees.flatten(x) + step, x)))
