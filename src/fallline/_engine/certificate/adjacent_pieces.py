"""Test each smooth piece that meets a point on kinks. A piece fixes the sign (side) of each kink's argument (gap).

The point is a minimum if it is one of each piece.

A piece is the objective with a side for each kink, subject to the gaps having these sides (`cones`).
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_with_problem
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.tracing.pieces import Piece, Pieces
from ...parts._gap_layout import describe_gaps
from .cones import CurvatureRay, find_best_multipliers, find_min_curvature_in_cone, null_space

__all__ = ["AdjacentPieces", "KinkSelection", "PieceOutcome", "PieceShape", "can_enumerate_pieces"]

_MAX_KINKS = 12  # 4,096 pieces take seconds
_MAX_WORK = 1e11  # pieces times the cube of the number of variables: about a minute of eigenvalues
_MAX_FULLY_SAMPLED_GAPS = (
    8  # up to so many zero gaps, all their pieces are searched for hidden kinks; else as many at random
)
_ERROR_MARGIN = 10.0  # between an estimated error and what counts
_SUM_ERROR_IN_EPSILONS = 100  # machine epsilons, as the error of a long sum
_NEGLIGIBLE_VARIABLE_SIZE = (
    1e-10  # a smaller variable may be 0, since a kink within a tenth of this counts as being at the point
)
_MIN_CURVATURE = 1e-11  # relative; it allows for a thousandfold cancellation in the sums of a Hessian
_PROBE_DISTANCES = (1e-5, 1e-2, 1.0)  # relative distances at which a piece shows whether it is quadratic


class PieceShape(enum.IntEnum):
    """What is known of a piece. The lowest one of all pieces is that of the objective."""

    CURVES_DOWN = enum.auto()
    UNKNOWN = enum.auto()
    FLAT = enum.auto()  # to second order, in some direction
    LEVEL = enum.auto()  # likewise, but it has no higher terms, and so does not fall
    RISES = enum.auto()


class PieceOutcome(NamedTuple):
    """A shape, the reason why it is unknown, and the ray along which it curves down."""

    shape: PieceShape
    reason: str = ""
    descent_ray: CurvatureRay | None = None


@dataclasses.dataclass(frozen=True)
class KinkSelection:
    """The kinks to test, by their role. Each is given by the index of its gap.

    **Fields:**
    - `two_sided_indices`: both sides are tested.
    - `symmetry_directions`: orthonormal rows, the directions that are left out.
    - `positive_side_indices`: only the positive side is tested, as for the slack of a constraint.
    - `held_indices`: continuous kinks across which the value rises, with the `held_multipliers` of their negative side.
    - `feasible_sides`: the only feasible side of further gaps.
    """

    two_sided_indices: np.ndarray
    symmetry_directions: np.ndarray
    positive_side_indices: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0, int))
    held_indices: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0, int))
    held_multipliers: np.ndarray = dataclasses.field(default_factory=lambda: np.zeros(0))
    feasible_sides: Mapping[int, bool] = dataclasses.field(default_factory=dict)

    @property
    def gap_indices(self) -> np.ndarray:
        """All of these gaps, the held ones last."""
        return np.concatenate([self.two_sided_indices, self.positive_side_indices, self.held_indices])

    def list_sides(self, gaps: np.ndarray) -> Iterator[np.ndarray]:
        """The sides of each piece to be tested, at a point with these gaps."""
        for choice in itertools.product([False, True], repeat=len(self.two_sided_indices)):
            sides = gaps > 0
            sides[self.two_sided_indices] = choice
            sides[self.positive_side_indices] = True
            sides[self.held_indices] = False
            sides[list(self.feasible_sides)] = list(self.feasible_sides.values())
            yield sides


class _PieceExpansion(NamedTuple):
    """Taylor coefficients of a piece plus multiples of its gaps, and the values and `normals` of these gaps."""

    value: np.ndarray
    gradient: np.ndarray
    hessian: np.ndarray
    gaps: np.ndarray
    normals: np.ndarray


class _CriticalCone(NamedTuple):
    """The directions d in the span of `basis` with weak_normals · d ≥ 0, along which a piece has no slope.

    `normals` and `multipliers` belong to all inequalities of the piece.
    """

    basis: np.ndarray
    weak_normals: np.ndarray
    normals: np.ndarray
    multipliers: np.ndarray


def can_enumerate_pieces(num_kinks: int, num_variables: int) -> bool:
    """Whether all pieces of so many kinks can be tested."""
    return num_kinks <= _MAX_KINKS and 2**num_kinks * num_variables**3 <= _MAX_WORK


class AdjacentPieces:
    """The pieces of a problem around a point, whose relative error is `machine_epsilon`. `calls` counts the work."""

    def __init__(
        self, problem: Problem, point: PyTree, machine_epsilon: float, tolerance: float, curvature_tolerance: float
    ):
        """Evaluate the gaps of all kinks at the point. The tolerances are those of `certify`."""
        self.problem = problem
        self.point = point
        self.machine_epsilon = machine_epsilon
        self.tolerance = tolerance
        self.curvature_tolerance = curvature_tolerance
        self.flat_point = np.asarray(trees.flatten(point))
        self.gaps = np.asarray(_evaluate_gaps(problem, point, None, 0 * self.flat_point))
        self.calls = Calls(value=1)
        self.random = np.random.default_rng(0)

    def draw_random_step(self, lengths: np.ndarray | float) -> np.ndarray:
        """Draw a random step in which each variable moves by about its length."""
        count = len(self.flat_point)
        step = lengths * self.random.uniform(0.5, 1, count) * self.random.choice([-1, 1], count)
        return step.astype(self.flat_point.dtype)

    def find_hidden_kinks(self, gap_indices: np.ndarray) -> np.ndarray | None:
        """Find further kinks at the point, whose gaps are 0 here but vary on some adjacent piece.

        A search by random steps misses a kink whose gap varies only on a narrow piece. So this method evaluates the
        gaps on chosen pieces. `gap_indices` holds the indices of the kinks that are already known.

        Return the indices of the new kinks, or None if a new kink cannot be split into two sides.
        """
        zero_gaps = np.setdiff1d(np.flatnonzero(self.gaps == 0), gap_indices)
        if not len(zero_gaps):
            return zero_gaps

        switched_gaps = np.concatenate([gap_indices, zero_gaps])
        varies = np.zeros(len(zero_gaps), bool)
        for choice in self._choose_sign_patterns(len(switched_gaps)):
            # `sides` selects a piece: it is True for each gap that is taken as positive.
            sides = self.gaps > 0
            sides[switched_gaps] = choice
            step = self.draw_random_step(_PROBE_DISTANCES[0] * (np.abs(self.flat_point) + 1))
            gaps_after_step = np.asarray(_evaluate_gaps(self.problem, self.point, sides, step))
            varies |= gaps_after_step[zero_gaps] != 0
            self.calls += Calls(value=1)

        hidden_kinks = zero_gaps[varies]
        layout = describe_gaps(self.problem, self.point)
        has_sides = np.repeat(layout.has_sides, layout.sizes)
        return hidden_kinks if has_sides[hidden_kinks].all() else None

    def _choose_sign_patterns(self, num_gaps: int) -> np.ndarray | Iterator[tuple[bool, ...]]:
        """Return patterns of signs for `num_gaps` gaps, in which True stands for a positive gap.

        A few gaps get all patterns. Many gaps get random patterns, from mostly negative to mostly positive.
        """
        num_samples = 2**_MAX_FULLY_SAMPLED_GAPS
        random_patterns = self.random.random((num_samples, num_gaps)) < np.linspace(0, 1, num_samples)[:, None]
        if num_gaps <= _MAX_FULLY_SAMPLED_GAPS:
            return itertools.product([False, True], repeat=num_gaps)
        return random_patterns

    def _drop_infeasible_sides(self, selection: KinkSelection) -> KinkSelection:
        """Return a selection with fewer pieces to test, without the sides of kinks that the constraints exclude.

        If the gap of a continuous kink is a constant multiple of a constraint's slack, only one side of the kink is
        feasible. An example is |x| subject to x ≥ 0.

        Return `selection` unchanged if too many pieces would remain, or if a multiple differs between the pieces.
        """
        steps = [self.draw_random_step(distance * (np.abs(self.flat_point) + 1)) for distance in _PROBE_DISTANCES]

        def probe_gaps(sides: np.ndarray) -> np.ndarray:
            """Return the gaps of a piece, with a row for each step."""
            self.calls += Calls(value=len(steps))
            return np.array([_evaluate_gaps(self.problem, self.point, sides, step) for step in steps])

        gaps = probe_gaps(self.gaps > 0)
        feasible_sides = self._find_feasible_sides(selection, gaps)
        two_sided_indices = np.setdiff1d(selection.two_sided_indices, list(feasible_sides))
        if not can_enumerate_pieces(len(two_sided_indices), len(self.flat_point)):
            return selection
        reduced = dataclasses.replace(selection, two_sided_indices=two_sided_indices, feasible_sides=feasible_sides)

        # A gap that contains another kink may be a multiple of a slack on some pieces only.
        gaps_and_slacks = [*feasible_sides, *selection.positive_side_indices]
        for sides in reduced.list_sides(self.gaps):
            if not np.array_equal(probe_gaps(sides)[:, gaps_and_slacks], gaps[:, gaps_and_slacks]):
                return selection
        return reduced

    def _find_feasible_sides(self, selection: KinkSelection, gaps: np.ndarray) -> dict[int, bool]:
        """Find the continuous kinks whose gap is a constant multiple of a constraint's slack.

        `gaps` holds all gaps, including the slacks, with a row for each of several points.

        Return a dictionary that maps the index of each such kink to whether its positive side is the feasible side.
        """
        layout = describe_gaps(self.problem, self.point)
        is_continuous = np.repeat(layout.operation_names, layout.sizes) != "comparison"
        continuous_kinks = selection.two_sided_indices[is_continuous[selection.two_sided_indices]]
        slacks = gaps[:, selection.positive_side_indices]

        feasible_sides: dict[int, bool] = {}
        for index in continuous_kinks:
            ratios = gaps[:, [index]] / slacks
            is_constant = np.ptp(ratios, axis=0) < _SUM_ERROR_IN_EPSILONS * self.machine_epsilon * np.abs(ratios[0])
            if is_constant.any():
                constant_ratios = ratios[0, is_constant]
                feasible_sides[int(index)] = bool(constant_ratios[0] > 0)
        return feasible_sides

    def find_worst_outcome(self, selection: KinkSelection) -> PieceOutcome:
        """Test all pieces of the selected kinks, and return the outcome of the piece that is least like a minimum."""
        num_variables = len(self.flat_point)

        def can_enumerate(num_kinks: int) -> bool:
            return can_enumerate_pieces(num_kinks, num_variables)

        # If there are too many pieces, the constraints may exclude enough of them.
        has_constraints = len(selection.positive_side_indices) > 0
        if has_constraints and can_enumerate(num_kinks=0) and not can_enumerate(len(selection.two_sided_indices)):
            selection = self._drop_infeasible_sides(selection)

        num_kinks = len(selection.two_sided_indices)
        if not can_enumerate(num_kinks):
            return PieceOutcome(PieceShape.UNKNOWN, f"the pieces of {num_kinks} of them are too many to test")
        try:
            return _PieceClassifier(self, selection).find_worst()
        except FloatingPointError:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has no finite derivatives")


class _PieceClassifier:
    """The test of all pieces of one request. The gaps that are not held are the inequalities of a piece."""

    def __init__(self, pieces: AdjacentPieces, selection: KinkSelection):
        """Choose the units of the variables and the errors that the tests of the pieces allow.

        `pieces` evaluates the objective's pieces around the point, and `selection` says which kinks to test.
        """
        self._pieces = pieces
        self._selection = selection
        self._gap_indices = selection.gap_indices
        self._num_inequalities = len(self._gap_indices) - len(selection.held_indices)
        self._relative_error = _SUM_ERROR_IN_EPSILONS * pieces.machine_epsilon
        self._units = np.ones(len(pieces.flat_point))  # Expansions use these units until better units are chosen.
        self._current_expansion = self._expand_piece(pieces.gaps > 0)  # The point itself is on this piece.
        self._value = float(_evaluate_objective(pieces.problem, pieces.point))
        self._point_error = self._estimate_point_error()

        # Choose units in which all variables have the same curvature, so that a stiff variable hides no other. A
        # variable without curvature takes its unit from the gradients of the gaps.
        curvatures, gradient_sizes = self._measure_largest_derivatives()
        gap_slopes = np.abs(self._current_expansion.normals).max(axis=0)
        inverse_units = np.where(curvatures > 0, np.sqrt(curvatures), gap_slopes)
        self._units = 1 / np.where(inverse_units > 0, inverse_units, 1)
        self._gradient_sizes = gradient_sizes * self._units

        self._derivative_error, self._curvature_tolerance = self._choose_tolerances(curvatures)

    def _estimate_point_error(self) -> np.ndarray:
        """Estimate the error of each variable, as its distance from the kinks plus its rounding error."""
        pieces = self._pieces
        expansion = self._current_expansion
        sizes = np.abs(pieces.flat_point)

        offset_from_kinks, *_ = np.linalg.lstsq(expansion.normals, expansion.gaps, rcond=None)
        kink_distance = np.minimum(np.abs(offset_from_kinks), pieces.tolerance * np.maximum(sizes, 1))

        # A tiny variable may really be 0, so its whole value counts as error.
        relative_error = np.where(sizes < _NEGLIGIBLE_VARIABLE_SIZE, 1, pieces.machine_epsilon)
        return _ERROR_MARGIN * (kink_distance + relative_error * sizes)

    def _measure_largest_derivatives(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the largest |∂²f/∂xᵢ²| and the largest |∂f/∂xᵢ| of each variable, over all pieces."""
        num_variables = len(self._pieces.flat_point)
        curvatures = np.zeros(num_variables)
        gradient_sizes = np.zeros(num_variables)
        for sides in self._list_all_sides():
            piece = self._expand_piece(sides)
            curvatures = np.maximum(curvatures, np.abs(np.diagonal(piece.hessian)))
            gradient_sizes = np.maximum(gradient_sizes, np.abs(piece.gradient))
        return curvatures, gradient_sizes

    def _choose_tolerances(self, curvatures: np.ndarray) -> tuple[float | np.floating, float]:
        """Return the largest slope and the largest relative curvature that count as 0 on a piece.

        `curvatures` holds the largest second derivative of each variable, over all pieces.
        """
        pieces = self._pieces
        sizes = np.maximum(np.abs(pieces.flat_point), 1)

        # An earlier test has accepted the slope along all kinks, so a slope of that order counts as 0 on every piece.
        first_piece = self._expand_piece(next(self._list_all_sides()))
        tangential_slope = np.linalg.norm(first_piece.gradient @ null_space(first_piece.normals))
        max_slope = pieces.tolerance * np.linalg.norm(self._gradient_sizes + np.sqrt(curvatures) * sizes)
        slope_rounding = self._relative_error * np.linalg.norm(self._gradient_sizes)
        slope_tolerance = _ERROR_MARGIN * min(tangential_slope, max_slope) + slope_rounding

        # If the point is not exactly stationary, a small curvature may vanish on the way to the stationary point. Then
        # the caller's looser tolerance applies.
        is_exactly_stationary = tangential_slope <= slope_rounding
        curvature_tolerance = _MIN_CURVATURE if is_exactly_stationary else pieces.curvature_tolerance
        return slope_tolerance, max(curvature_tolerance, self._relative_error)

    def _list_all_sides(self) -> Iterator[np.ndarray]:
        return self._selection.list_sides(self._pieces.gaps)

    def _lagrangian_fields(
        self, sides: np.ndarray, multipliers: np.ndarray | float
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the fields of the `Piece` that is the Lagrangian for these multipliers of the inequalities."""
        count = len(self._gap_indices)
        padding = max(16, 1 << count.bit_length()) - count  # few lengths, few compilations
        signs = np.where(sides[self._gap_indices[: self._num_inequalities]], -1, 1)
        weights = np.concatenate([signs * multipliers, self._selection.held_multipliers, np.zeros(padding)])
        places = np.concatenate([self._gap_indices, np.full(padding, len(sides))])
        return sides, places.astype(np.int32), weights.astype(self._pieces.flat_point.dtype)

    def _expand_piece(
        self, sides: np.ndarray, multipliers: np.ndarray | float = 0.0, step: np.ndarray | None = None
    ) -> _PieceExpansion:
        """Return the second-order Taylor expansion of a piece's Lagrangian, in the units `self._units`.

        The tested gaps and their gradients (normals) get the signs with which the gaps are positive on the piece.
        Raise a `FloatingPointError` if the derivatives are not finite at the point itself.

        **Arguments:**
        - `sides`: selects the piece. It is True for each gap that is positive on the piece.
        - `multipliers`: the Lagrange multipliers of the inequalities that bound the piece.
        - `step`: the offset of the expansion from the point. By default there is no offset.
        """
        pieces = self._pieces
        if step is None:
            step = 0 * pieces.flat_point
        lagrangian_fields = self._lagrangian_fields(sides, multipliers)
        arrays = _compute_piece_expansion(pieces.problem, pieces.point, step, *lagrangian_fields)
        pieces.calls += Calls(gradient=1, hvp=len(step))
        value, gradient, hessian, padded_gaps, padded_normals = (np.asarray(array, np.float64) for array in arrays)

        is_finite = all(np.isfinite(array).all() for array in (value, gradient, hessian, padded_normals))
        is_at_point = not step.any()
        if is_at_point and not is_finite:
            raise FloatingPointError

        # The padding only saves compilations, and is cut off here.
        signs = np.where(sides[self._gap_indices], 1, -1)
        num_gaps = len(signs)
        return _PieceExpansion(
            value=value,
            gradient=gradient * self._units,
            hessian=(hessian + hessian.T) / 2 * np.outer(self._units, self._units),
            gaps=signs * padded_gaps[:num_gaps],
            normals=signs[:, None] * padded_normals[:num_gaps] * self._units,
        )

    def find_worst(self) -> PieceOutcome:
        """Classify the pieces in turn, and return the lowest shape. Negative curvature ends the search."""
        worst = PieceOutcome(PieceShape.RISES)
        for sides in self._list_all_sides():
            worst = min(worst, self._classify_piece(sides), key=lambda outcome: outcome.shape)
            if worst.shape is PieceShape.CURVES_DOWN:
                break
        return worst

    def _classify_piece(self, sides: np.ndarray) -> PieceOutcome:
        """Test the first- and second-order KKT conditions for a minimum of the piece with these `sides`.

        The piece is minimized subject to gap ≥ 0 for its kinks. A kink is called held if the value is known to rise
        across it, and then has the constraint gap = 0. A normal is the gradient of a gap.
        """
        piece = self._expand_piece(sides)

        # A second expansion, within the error of the point, shows how uncertain the derivatives are.
        perturbed = piece
        if self._point_error.any():
            perturbed = self._expand_piece(sides, step=self._pieces.draw_random_step(self._point_error))
        if jump := self._check_continuity(sides, piece):
            return jump

        # The first-order condition is that the gradient is a nonnegative combination of the normals.
        normals, held_normals = self._split_reliable_normals(piece, perturbed)
        multipliers, unit_multipliers = self._fit_multipliers(piece.gradient, normals, held_normals)
        slope_error = self._estimate_slope_error(piece, held_normals)
        is_stationary = np.linalg.norm(piece.gradient - multipliers @ normals) <= slope_error
        if not is_stationary:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece may fall to first order")
        if len(held_normals) and not self._rises_across_held_kinks(sides, multipliers, held_normals):
            return PieceOutcome(PieceShape.UNKNOWN, "on an adjacent piece the value may fall across one of them")

        # The critical cone keeps the gaps with positive multipliers at 0, and leaves out the symmetries.
        is_strongly_active = unit_multipliers > _ERROR_MARGIN * slope_error
        equations = np.concatenate([held_normals, normals[is_strongly_active]])
        if not self._keeps_symmetries(sides, multipliers, null_space(equations), float(slope_error)):
            return PieceOutcome(PieceShape.UNKNOWN, "variables without effect on one piece have one on another")
        basis = null_space(np.concatenate([equations, self._selection.symmetry_directions * self._units]))
        if not basis.size:  # Every direction has a positive slope.
            return PieceOutcome(PieceShape.RISES)

        cone = _CriticalCone(basis, weak_normals=normals[~is_strongly_active], normals=normals, multipliers=multipliers)
        return self._classify_curvature(sides, piece, perturbed, cone)

    def _split_reliable_normals(
        self, piece: _PieceExpansion, perturbed: _PieceExpansion
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the gradients (normals) of a piece's inequality constraints, and those of its equality constraints.

        `perturbed` expands the same piece within the error of the point. A normal that changes by its own length
        between the two expansions is unreliable, and is set to 0.
        """
        lengths = np.linalg.norm(piece.normals, axis=1)
        errors = np.linalg.norm(perturbed.normals - piece.normals, axis=1)
        is_reliable = lengths > errors
        normals, held_normals = np.split(piece.normals * is_reliable[:, None], [self._num_inequalities])
        return normals, held_normals

    def _fit_multipliers(
        self, gradient: np.ndarray, normals: np.ndarray, held_normals: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """Fit gradient ≈ Σ λᵢ normalsᵢ with λ ≥ 0 by least squares, in the null space of `held_normals`.

        Return the multipliers λ, and the multipliers that the same normals would have if their length were 1.
        """
        from scipy.optimize import nnls

        tangents = null_space(held_normals)
        lengths = np.linalg.norm(normals, axis=1)
        lengths[lengths == 0] = 1
        unit_normals = normals @ tangents / lengths[:, None]

        if unit_normals.size:
            unit_multipliers, _ = nnls(unit_normals.T, gradient @ tangents, maxiter=100 * len(unit_normals))
        else:
            unit_multipliers = 0 * lengths
        return unit_multipliers / lengths, unit_multipliers

    def _estimate_slope_error(self, piece: _PieceExpansion, held_normals: np.ndarray) -> float | np.floating:
        """Estimate the error of the gradient of a piece's Lagrangian.

        The error of the point changes the gradient by Hessian · error. The equality constraints, whose gradients are
        `held_normals`, add the rounding errors of their terms.
        """
        error_from_point = np.linalg.norm(np.abs(piece.hessian) @ (self._point_error / self._units))
        size_of_held_terms = np.linalg.norm(np.abs(self._selection.held_multipliers) @ np.abs(held_normals))
        return self._derivative_error + error_from_point + self._relative_error * size_of_held_terms

    def _classify_curvature(
        self, sides: np.ndarray, piece: _PieceExpansion, perturbed: _PieceExpansion, cone: _CriticalCone
    ) -> PieceOutcome:
        """Classify a stationary piece by the least curvature of its Lagrangian on the critical cone.

        `piece` is the Taylor expansion of the piece with these `sides`. `perturbed` is a second expansion within the
        error of the point, which shows the error of the Hessian.

        Zero curvature gives LEVEL if the piece is exactly quadratic, and FLAT if higher terms may decide.
        """
        hessian = self._expand_piece(sides, cone.multipliers).hessian if cone.multipliers.any() else piece.hessian
        hessian_norm = max(np.linalg.norm(hessian, 2), np.linalg.norm(piece.hessian, 2), 1.0)
        hessian_error = _ERROR_MARGIN * np.linalg.norm(perturbed.hessian - piece.hessian)
        tolerance = float(self._curvature_tolerance * hessian_norm + hessian_error)

        ray = self._find_least_curved_ray(sides, piece, hessian, cone, tolerance)
        if ray.curvature > tolerance:
            return PieceOutcome(PieceShape.RISES)
        if ray.curvature >= -tolerance:
            is_level = ray.curvature >= -self._relative_error * hessian_norm and self._is_quadratic(sides, piece)
            return PieceOutcome(PieceShape.LEVEL if is_level else PieceShape.FLAT)
        if ray.direction is None:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has too many faces to test")

        # Convert the direction of negative curvature to the user's variables.
        direction = ray.direction * self._units
        length = float(np.linalg.norm(direction))
        descent_ray = CurvatureRay(curvature=ray.curvature / length**2, direction=direction / length)
        return PieceOutcome(PieceShape.CURVES_DOWN, "an adjacent piece may have negative curvature", descent_ray)

    def _find_least_curved_ray(
        self, sides: np.ndarray, piece: _PieceExpansion, hessian: np.ndarray, cone: _CriticalCone, tolerance: float
    ) -> CurvatureRay:
        """Find the direction in the critical cone along which the Lagrangian of a piece has the least curvature.

        `hessian` is the Lagrangian's Hessian for `cone.multipliers`. If these multipliers are not unique and give no
        curvature above `tolerance`, the multipliers that give the most curvature are used instead.
        """

        def find_lowest_ray(matrix: np.ndarray) -> CurvatureRay:
            return find_min_curvature_in_cone(matrix, cone.weak_normals, cone.basis, tolerance)

        ray = find_lowest_ray(hessian)
        if ray.curvature > tolerance:
            return ray
        has_unique_multipliers = null_space(cone.normals.T).size == 0
        if has_unique_multipliers or len(self._selection.held_indices):
            return ray

        # With the multiplier 1 on a single gap, the Lagrangian's Hessian is the piece's Hessian minus that gap's.
        single_multipliers = np.eye(self._num_inequalities)
        gap_hessians = np.array([piece.hessian - self._expand_piece(sides, row).hessian for row in single_multipliers])
        return find_best_multipliers(
            piece.hessian, gap_hessians, cone.normals, cone.multipliers, find_lowest_ray, tolerance
        )

    def _check_continuity(self, sides: np.ndarray, piece: _PieceExpansion) -> PieceOutcome | None:
        """Test whether the objective jumps between the point and the piece with these `sides`.

        `piece` is the Taylor expansion of that piece at the point.

        Return None if there is no jump. Return RISES if the piece's value is clearly higher than the objective's.
        Return UNKNOWN if the piece's value is lower, or if a gap jumps.
        """
        pieces = self._pieces
        point_error = self._point_error / self._units
        gap_errors = np.abs(piece.normals) @ point_error + _ERROR_MARGIN * np.abs(self._current_expansion.gaps)

        # The tested gaps must stay at 0, and all other gaps must keep their signs.
        no_step = 0 * pieces.flat_point
        gaps_on_piece = np.asarray(_evaluate_gaps(pieces.problem, pieces.point, sides, no_step))
        has_jumped = np.sign(gaps_on_piece) != np.sign(pieces.gaps)
        has_jumped[self._gap_indices] = np.abs(piece.gaps) > gap_errors

        # The value has errors from rounding, from the point, and from the gaps that are held at 0 by multipliers.
        rounding_error = self._relative_error * abs(self._value)
        max_gradient = self._gradient_sizes + np.abs(piece.hessian) @ point_error
        held_gap_errors = gap_errors[self._num_inequalities :]
        error_from_held_gaps = np.abs(self._selection.held_multipliers) @ held_gap_errors
        value_error = rounding_error + max_gradient @ point_error + error_from_held_gaps
        if has_jumped.any() or piece.value < self._value - value_error:
            return PieceOutcome(PieceShape.UNKNOWN, "the objective may jump there")

        # A rise below `min_rise` may be a rounding error of terms that cancel.
        min_rise = pieces.tolerance * (abs(self._value) + self._gradient_sizes.sum())
        is_clearly_higher = piece.value > self._value + value_error + min_rise
        return PieceOutcome(PieceShape.RISES) if is_clearly_higher else None

    def _rises_across_held_kinks(self, sides: np.ndarray, multipliers: np.ndarray, normals: np.ndarray) -> bool:
        """Whether the jump of the slope across each held kink exceeds its multiplier on this piece too."""
        pieces = self._pieces
        jumps = np.asarray(
            _compute_gradient_jumps(pieces.problem, pieces.point, *self._lagrangian_fields(sides, multipliers))
        )
        pieces.calls += Calls(gradient=len(self._gap_indices) + 1)
        slope_jumps = -np.sum(jumps[self._num_inequalities : len(self._gap_indices)] * self._units * normals, axis=1)
        return bool(
            np.all(slope_jumps > (1 + pieces.tolerance) * self._selection.held_multipliers * np.sum(normals**2, axis=1))
        )

    def _keeps_symmetries(self, sides: np.ndarray, multipliers: np.ndarray, critical: np.ndarray, error: float) -> bool:
        """Whether the variables that are left out as symmetries leave the slopes in the critical directions alone."""
        is_left_out = np.isclose(np.sum(self._selection.symmetry_directions**2, axis=0), 1)
        if not is_left_out.any():
            return True
        step = self._pieces.draw_random_step(_PROBE_DISTANCES[1] * is_left_out * (np.abs(self._pieces.flat_point) + 1))
        change = self._expand_piece(sides, multipliers, step).gradient - self._expand_piece(sides, multipliers).gradient
        return bool(np.linalg.norm(change @ critical) <= error)

    def _is_quadratic(self, sides: np.ndarray, piece: _PieceExpansion) -> bool:
        """Whether the Hessian and the normals of a piece, which is analytic, are the same at random points."""
        steps = (
            self._pieces.draw_random_step(length * (np.abs(self._pieces.flat_point) + 1)) for length in _PROBE_DISTANCES
        )
        others = (self._expand_piece(sides, step=step) for step in steps)
        return all(
            (other.hessian == piece.hessian).all() and (other.normals == piece.normals).all() for other in others
        )


@jit_with_problem
def _evaluate_objective(problem: Problem, x: PyTree) -> Array:
    return problem.value(x)


@jit_with_problem
def _evaluate_gaps(problem: Problem, x: PyTree, sides: Array | None, step: Array) -> Array:
    """Return the gaps of all kinks at x + step, on the piece with these sides, or on the point's own."""
    return jnp.concatenate(Pieces(sides).gaps(problem, trees.unflatten(trees.flatten(x) + step, x)))


@jit_with_problem
def _compute_piece_expansion(
    problem: Problem, x: PyTree, step: Array, sides: Array, gap_indices: Array, multipliers: Array
) -> tuple[Array, ...]:
    """Return a piece's value, gradient and Hessian at x + step, and the gaps at `gap_indices` with their gradients."""
    piece = Piece(problem, sides, gap_indices, multipliers)
    point = trees.unflatten(trees.flatten(x) + step, x)
    value, gaps = piece.with_gaps(point)
    gradient, hessian, normals = piece.second_order(point)
    return value, gradient, hessian, gaps, normals


@jit_with_problem
def _compute_gradient_jumps(problem: Problem, x: PyTree, sides: Array, gap_indices: Array, multipliers: Array) -> Array:
    """Return, for each gap at `gap_indices`, how a piece's gradient changes if that kink switches its side."""
    piece = Piece(problem, sides, gap_indices, multipliers)
    return piece.switched(x, jnp.arange(len(sides))) - trees.flatten(piece.gradient(x))
