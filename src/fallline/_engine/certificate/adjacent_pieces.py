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
        """Find further kinks at the point: those whose gap is 0 here, but varies on some adjacent piece.

        `gap_indices` holds the indices of the gaps that are known to be kinks at the point. A search by random steps
        misses a kink whose gap varies only on a narrow piece, so this method evaluates the gaps on chosen pieces.
        Return the indices of the new kinks, or None if one of them cannot be split into two sides.
        """
        zero_gaps = np.setdiff1d(np.flatnonzero(self.gaps == 0), gap_indices)
        if not len(zero_gaps):
            return zero_gaps

        # Try all combinations of sides if they are few, and else random ones, from mostly negative to mostly positive.
        switched_gaps = np.concatenate([gap_indices, zero_gaps])
        num_samples = 2**_MAX_FULLY_SAMPLED_GAPS
        choices = self.random.random((num_samples, len(switched_gaps))) < np.linspace(0, 1, num_samples)[:, None]
        if len(switched_gaps) <= _MAX_FULLY_SAMPLED_GAPS:
            choices = itertools.product([False, True], repeat=len(switched_gaps))

        varies = np.zeros(len(zero_gaps), bool)
        for choice in choices:
            # `sides` selects a piece: it is True for each gap that is taken as positive.
            sides = self.gaps > 0
            sides[switched_gaps] = choice
            step = self.draw_random_step(_PROBE_DISTANCES[0] * (np.abs(self.flat_point) + 1))
            varies |= np.asarray(_evaluate_gaps(self.problem, self.point, sides, step))[zero_gaps] != 0
            self.calls += Calls(value=1)

        hidden = zero_gaps[varies]
        layout = describe_gaps(self.problem, self.point)
        has_sides = np.repeat(layout.has_sides, layout.sizes)
        return hidden if has_sides[hidden].all() else None

    def _drop_infeasible_sides(self, selection: KinkSelection) -> KinkSelection:
        """Return the request with fewer pieces to test, by leaving out the sides of kinks that the constraints exclude.

        If the gap of a continuous kink is a constant multiple of a constraint's slack, as for |x| subject to x ≥ 0,
        only one of its sides is feasible. Such kinks move from `selection.two_sided_indices` (both sides are tested) to
        `one_sided`.
        `selection.positive_side_indices` indexes the gaps that are slacks. The request is returned unchanged if too
        many pieces would remain, or if the proportion does not hold on all of them.
        """
        steps = [self.draw_random_step(distance * (np.abs(self.flat_point) + 1)) for distance in _PROBE_DISTANCES]

        def probe_gaps(sides: np.ndarray) -> np.ndarray:
            """Return the gaps of a piece, with a row for each step."""
            self.calls += Calls(value=len(steps))
            return np.array([_evaluate_gaps(self.problem, self.point, sides, step) for step in steps])

        layout = describe_gaps(self.problem, self.point)
        is_continuous = np.repeat(layout.operation_names, layout.sizes) != "comparison"

        # A gap is a multiple of a slack if their ratio is the same at all steps. Its sign gives the feasible side.
        gaps = probe_gaps(self.gaps > 0)
        one_sided: dict[int, bool] = {}
        for index in selection.two_sided_indices[is_continuous[selection.two_sided_indices]]:
            ratios = gaps[:, [index]] / gaps[:, selection.positive_side_indices]
            is_constant = np.ptp(ratios, axis=0) < _SUM_ERROR_IN_EPSILONS * self.machine_epsilon * np.abs(ratios[0])
            if is_constant.any():
                one_sided[int(index)] = bool(ratios[0, is_constant][0] > 0)

        reduced = dataclasses.replace(
            selection,
            two_sided_indices=np.setdiff1d(selection.two_sided_indices, list(one_sided)),
            feasible_sides=one_sided,
        )
        if not can_enumerate_pieces(len(reduced.two_sided_indices), len(self.flat_point)):
            return selection

        # A gap that contains another kink may be such a multiple on some pieces only.
        related = [*one_sided, *selection.positive_side_indices]
        for sides in reduced.list_sides(self.gaps):
            if not np.array_equal(probe_gaps(sides)[:, related], gaps[:, related]):
                return selection
        return reduced

    def find_worst_outcome(self, selection: KinkSelection) -> PieceOutcome:
        """Test all pieces of a request, and return the outcome of the one that is least like a minimum."""
        size = len(self.flat_point)
        if (
            len(selection.positive_side_indices)
            and can_enumerate_pieces(0, size)
            and not can_enumerate_pieces(len(selection.two_sided_indices), size)
        ):
            selection = self._drop_infeasible_sides(selection)
        if not can_enumerate_pieces(len(selection.two_sided_indices), len(self.flat_point)):
            return PieceOutcome(
                PieceShape.UNKNOWN, f"the pieces of {len(selection.two_sided_indices)} of them are too many to test"
            )
        try:
            return _PieceClassifier(self, selection).find_worst()
        except FloatingPointError:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has no finite derivatives")


class _PieceClassifier:
    """The test of all pieces of one request. The gaps that are not held are the inequalities of a piece."""

    def __init__(self, pieces: AdjacentPieces, selection: KinkSelection):
        """Expand every piece once, to choose the units of the variables and the errors that the tests allow.

        `pieces` evaluates the objective's pieces around the point `pieces.flat_point`, and `selection` says which kinks
        to
        test. `_expand_piece` returns a piece's value, gradient and Hessian, with the gaps and their gradients
        (`normals`). It measures in `_units`, which are 1 until they are chosen below.
        """
        self._pieces = pieces
        self._selection = selection
        self._gap_indices = selection.gap_indices  # the indices of the tested gaps
        self._num_inequalities = len(self._gap_indices) - len(selection.held_indices)
        self._relative_error = _SUM_ERROR_IN_EPSILONS * pieces.machine_epsilon
        self._units = np.ones(len(pieces.flat_point))
        self._current_expansion = self._expand_piece(pieces.gaps > 0)  # the piece that the point itself is on
        self._value = float(_evaluate_objective(pieces.problem, pieces.point))

        # The point may be off by its distance from the kinks and by its rounding error. A tiny variable may really be
        # 0, so all of it counts as error.
        sizes = np.abs(pieces.flat_point)
        kink_distance = np.abs(
            np.linalg.lstsq(self._current_expansion.normals, self._current_expansion.gaps, rcond=None)[0]
        )
        kink_distance = np.minimum(kink_distance, pieces.tolerance * np.maximum(sizes, 1))
        self._point_error = _ERROR_MARGIN * (
            kink_distance + np.where(sizes < _NEGLIGIBLE_VARIABLE_SIZE, 1, pieces.machine_epsilon) * sizes
        )

        # Choose units in which all variables have the same curvature, so that a stiff one hides no other. A variable
        # without curvature takes its unit from the normals.
        curvatures = np.zeros(len(sizes))
        gradient_sizes = np.zeros(len(sizes))
        for sides in self._list_all_sides():
            piece = self._expand_piece(sides)
            curvatures = np.maximum(curvatures, np.abs(np.diagonal(piece.hessian)))
            gradient_sizes = np.maximum(gradient_sizes, np.abs(piece.gradient))
        scales = np.where(curvatures > 0, np.sqrt(curvatures), np.abs(self._current_expansion.normals).max(axis=0))
        self._units = 1 / np.where(scales > 0, scales, 1)
        self._gradient_sizes = gradient_sizes * self._units

        # Newton's step has already accepted the slope along all kinks, so a slope of that order counts as 0 on every
        # piece.
        first_piece = self._expand_piece(next(self._list_all_sides()))
        tangential_slope = np.linalg.norm(first_piece.gradient @ null_space(first_piece.normals))
        max_slope = pieces.tolerance * np.linalg.norm(self._gradient_sizes + np.sqrt(curvatures) * np.maximum(sizes, 1))
        slope_rounding = self._relative_error * np.linalg.norm(self._gradient_sizes)
        self._derivative_error = _ERROR_MARGIN * min(tangential_slope, max_slope) + slope_rounding

        # If the point is not exactly stationary, a small curvature may vanish on the way to the stationary point, so
        # the caller's looser tolerance applies.
        is_exactly_stationary = tangential_slope <= slope_rounding
        tolerance = _MIN_CURVATURE if is_exactly_stationary else pieces.curvature_tolerance
        self._curvature_tolerance = max(tolerance, self._relative_error)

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
        """Return the second-order expansion of a piece's Lagrangian, at the point plus `step`, in the survey's units.

        `sides` selects the piece: it is True for each gap that is positive on it. `multipliers` weight the inequalities
        that bound the piece. The tested gaps and their gradients (normals) get the signs with which they are positive
        on the piece. Raise a `FloatingPointError` if the derivatives are not finite at the point itself.
        """
        pieces = self._pieces
        if step is None:
            step = 0 * pieces.flat_point
        arrays = _compute_piece_expansion(
            pieces.problem, pieces.point, step, *self._lagrangian_fields(sides, multipliers)
        )
        pieces.calls += Calls(gradient=1, hvp=len(step))
        value, gradient, hessian, gaps, normals = (np.asarray(array, np.float64) for array in arrays)

        is_finite = all(np.isfinite(array).all() for array in (value, gradient, hessian, normals))
        if not is_finite and not step.any():
            raise FloatingPointError

        # `gaps` and `normals` are padded, to save compilations. Only their first `len(signs)` rows are real.
        signs = np.where(sides[self._gap_indices], 1, -1)
        return _PieceExpansion(
            value=value,
            gradient=gradient * self._units,
            hessian=(hessian + hessian.T) / 2 * np.outer(self._units, self._units),
            gaps=signs * gaps[: len(signs)],
            normals=signs[:, None] * normals[: len(signs)] * self._units,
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
        """Test the first- and second-order conditions for a minimum of one piece, on the cone where it is valid.

        The piece with these `sides` is minimized subject to its gaps being nonnegative. The gaps of the held kinks,
        across which the value is known to rise, are equations instead. The steps are: rule out a jump, find the KKT
        multipliers, and test the curvature on the critical cone.
        """
        from scipy.optimize import nnls

        piece = self._expand_piece(sides)

        # The expansion at a second point within the error of this one shows how uncertain the derivatives are.
        perturbed = (
            self._expand_piece(sides, step=self._pieces.draw_random_step(self._point_error))
            if self._point_error.any()
            else piece
        )
        if jump := self._check_continuity(sides, piece):
            return jump

        # A normal that vanishes within the error of the point says nothing about the cone.
        is_reliable = np.linalg.norm(piece.normals, axis=1) > np.linalg.norm(perturbed.normals - piece.normals, axis=1)
        normals, held_normals = np.split(piece.normals * is_reliable[:, None], [self._num_inequalities])

        # Along the held kinks, the gradient must be a nonnegative combination of the normals. Fit that combination.
        tangents = null_space(held_normals)
        normal_lengths = np.linalg.norm(normals, axis=1)
        normal_lengths[normal_lengths == 0] = 1
        unit_normals = normals @ tangents / normal_lengths[:, None]
        unit_multipliers = 0 * normal_lengths  # stays 0 if there is nothing to fit
        if unit_normals.size:
            unit_multipliers, _ = nnls(unit_normals.T, piece.gradient @ tangents, maxiter=100 * len(unit_normals))
        multipliers = unit_multipliers / normal_lengths

        # What the fit leaves of the gradient must be within the errors of the point and of rounding.
        slope_error = self._derivative_error + np.linalg.norm(np.abs(piece.hessian) @ (self._point_error / self._units))
        slope_error += self._relative_error * np.linalg.norm(
            np.abs(self._selection.held_multipliers) @ np.abs(held_normals)
        )
        if not np.linalg.norm(piece.gradient - multipliers @ normals) <= slope_error:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece may fall to first order")
        if len(held_normals) and not self._rises_across_held_kinks(sides, multipliers, held_normals):
            return PieceOutcome(PieceShape.UNKNOWN, "on an adjacent piece the value may fall across one of them")

        # The critical cone keeps the gaps with positive multipliers at 0, and leaves out the symmetries.
        is_strongly_active = unit_multipliers > _ERROR_MARGIN * slope_error
        equations = np.concatenate([held_normals, normals[is_strongly_active]])
        if not self._keeps_symmetries(sides, multipliers, null_space(equations), float(slope_error)):
            return PieceOutcome(PieceShape.UNKNOWN, "variables without effect on one piece have one on another")
        basis = null_space(np.concatenate([equations, self._selection.symmetry_directions * self._units]))
        if not basis.size:  # no direction without slope remains
            return PieceOutcome(PieceShape.RISES)

        cone = _CriticalCone(basis, normals[~is_strongly_active], normals, multipliers)
        return self._classify_curvature(sides, piece, perturbed, cone)

    def _classify_curvature(
        self, sides: np.ndarray, piece: _PieceExpansion, perturbed: _PieceExpansion, cone: _CriticalCone
    ) -> PieceOutcome:
        """Classify a stationary piece by the least curvature of its Lagrangian on the critical cone.

        `piece` is the Taylor expansion of the piece with these `sides`. `perturbed` is the expansion at a point within
        the error of this one, which shows the error of the Hessian. A `CurvatureRay` is a unit direction in the cone,
        with its curvature. Zero curvature gives LEVEL if the piece is exactly quadratic, and FLAT if higher terms may
        decide.
        """
        hessian = self._expand_piece(sides, cone.multipliers).hessian if cone.multipliers.any() else piece.hessian
        hessian_norm = max(np.linalg.norm(hessian, 2), np.linalg.norm(piece.hessian, 2), 1.0)
        hessian_error = _ERROR_MARGIN * np.linalg.norm(perturbed.hessian - piece.hessian)
        tolerance = float(self._curvature_tolerance * hessian_norm + hessian_error)

        def find_lowest_ray(matrix: np.ndarray) -> CurvatureRay:
            return find_min_curvature_in_cone(matrix, cone.weak_normals, cone.basis, tolerance)

        # First try the multipliers that the cone came with.
        ray = find_lowest_ray(hessian)

        # With dependent normals the multipliers are not unique, and others may give more curvature. A multiplier of 1
        # on a single gap subtracts that gap's Hessian, which recovers it.
        if not ray.curvature > tolerance and null_space(cone.normals.T).size and not len(self._selection.held_indices):
            gap_hessians = np.array(
                [piece.hessian - self._expand_piece(sides, unit).hessian for unit in np.eye(self._num_inequalities)]
            )
            ray = find_best_multipliers(
                piece.hessian, gap_hessians, cone.normals, cone.multipliers, find_lowest_ray, tolerance
            )

        if ray.curvature > tolerance:
            return PieceOutcome(PieceShape.RISES)
        if ray.curvature >= -tolerance:
            is_level = ray.curvature >= -self._relative_error * hessian_norm and self._is_quadratic(sides, piece)
            return PieceOutcome(PieceShape.LEVEL if is_level else PieceShape.FLAT)
        if ray.direction is None:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has too many faces to test")

        direction = ray.direction * self._units  # in the user's variables
        length = float(np.linalg.norm(direction))
        ray = CurvatureRay(ray.curvature / length**2, direction / length)
        return PieceOutcome(PieceShape.CURVES_DOWN, "an adjacent piece may have negative curvature", ray)

    def _check_continuity(self, sides: np.ndarray, piece: _PieceExpansion) -> PieceOutcome | None:
        """Test whether the objective is continuous from the point onto the piece with these `sides`.

        Return None if it is. `piece` is the expansion of that piece at the point. The outcome is UNKNOWN if the piece's
        value is lower than the objective's or if a gap jumps, and RISES if the piece's value is clearly higher.
        """
        pieces = self._pieces
        point_error = self._point_error / self._units
        gap_errors = np.abs(piece.normals) @ point_error + _ERROR_MARGIN * np.abs(self._current_expansion.gaps)

        # The tested gaps must stay at 0, and all others on their sides.
        gaps = np.asarray(_evaluate_gaps(pieces.problem, pieces.point, sides, 0 * pieces.flat_point))
        has_jumped = np.sign(gaps) != np.sign(pieces.gaps)
        has_jumped[self._gap_indices] = np.abs(piece.gaps) > gap_errors

        # The value may differ by its rounding, by the effect of the point's error, and by the terms of the held kinks.
        max_gradient = self._gradient_sizes + np.abs(piece.hessian) @ point_error
        value_error = self._relative_error * abs(self._value) + max_gradient @ point_error
        value_error += np.abs(self._selection.held_multipliers) @ gap_errors[self._num_inequalities :]
        if has_jumped.any() or piece.value < self._value - value_error:
            return PieceOutcome(PieceShape.UNKNOWN, "the objective may jump there")

        # A smaller rise may be a rounding error of terms that cancel.
        min_rise = pieces.tolerance * (abs(self._value) + self._gradient_sizes.sum())
        return PieceOutcome(PieceShape.RISES) if piece.value > self._value + value_error + min_rise else None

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
