"""Classify the smooth pieces at a point on kinks by their first and second derivatives: do they rise, or curve down?

The argument of a kink is its *gap*, and the gap's gradient its *normal*. A *piece* is the region in which each gap has
a fixed sign; its `sides` are True for the positive gaps. So each kink is an inequality constraint of a piece, except
that a *held* kink, across which the value is known to rise, is an equation.
"""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.compilation.compiling import jit_with_problem
from ....core.objectives.problem import Problem
from ....core.results.calls import Calls
from ....core.running._job import check_interruption
from ....core.tracing.pieces import Piece
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..kkt.cones import CurvatureRay, find_best_multipliers, find_min_curvature_in_cone, null_space
from .adjacent_pieces import (
    PROBE_DISTANCES,
    AdjacentPieces,
    KinkSelection,
    PieceOutcome,
    PieceShape,
    can_enumerate_pieces,
    evaluate_gaps,
)

__all__ = ["find_worst_outcome"]

_ERROR_MARGIN = 10.0  # between an estimated error and what counts
# a smaller variable may be 0, since a kink within a tenth of this counts as being at the point
_NEGLIGIBLE_VARIABLE_SIZE = 1e-10
_MIN_CURVATURE = 1e-11  # relative; it allows for a thousandfold cancellation in the sums of a Hessian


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


def find_worst_outcome(pieces: AdjacentPieces, selection: KinkSelection) -> PieceOutcome:
    """Test all 2ᵏ pieces of k two-sided kinks, and return the outcome of the one that is least like a minimum."""
    num_variables = len(pieces.flat_point)
    has_constraints = len(selection.slack_indices) > 0

    # Zero kinks give 2⁰ = 1 piece. With many variables, even that one piece may be too expensive.
    can_test_one_piece = can_enumerate_pieces(num_kinks=0, num_variables=num_variables)
    can_test_all_pieces = can_enumerate_pieces(len(selection.two_sided_indices), num_variables)

    # Infeasible pieces need no test, so dropping them may make the work affordable.
    if has_constraints and can_test_one_piece and not can_test_all_pieces:
        selection = pieces.drop_infeasible_sides(selection)

    num_kinks = len(selection.two_sided_indices)
    if not can_enumerate_pieces(num_kinks, num_variables):
        return PieceOutcome(PieceShape.UNKNOWN, f"the pieces of {num_kinks} of them are too many to test")
    try:
        return _PieceClassifier(pieces, selection).find_worst()
    except FloatingPointError:
        return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has no finite derivatives")


class _PieceClassifier:
    """The test of all pieces of a selection. Derivatives are with respect to x / `_units`.

    In the methods, `expansion` holds a piece's derivatives at the point, and `perturbed` holds them after a random step
    within the point's error. Their difference estimates the errors of the derivatives.
    """

    def __init__(self, pieces: AdjacentPieces, selection: KinkSelection):
        """Choose a unit for each variable, and the tolerances for testing the pieces."""
        self._pieces = pieces
        self._selection = selection
        self._gap_indices = selection.gap_indices
        self._num_inequalities = len(self._gap_indices) - len(selection.held_indices)
        self._relative_error = SUM_ERROR_IN_EPSILONS * pieces.machine_epsilon

        self._units = np.ones(len(pieces.flat_point))
        self._expansion_at_point = self._expand_piece(sides=pieces.gaps > 0)
        self._value = float(_evaluate_objective(pieces.problem, pieces.point))
        self._point_error = self._estimate_point_error()  # the uncertainty of each variable
        curvatures, gradient_sizes = self._measure_largest_derivatives()

        # Later expansions use the real units, but `_expansion_at_point` stays unscaled.
        self._units = self._choose_units(curvatures)
        self._gradient_sizes = gradient_sizes * self._units
        self._slope_tolerance, self._curvature_tolerance = self._choose_tolerances(curvatures)

    def _choose_units(self, curvatures: np.ndarray) -> np.ndarray:
        """Return the scale factor 1 / √curvature of each variable, which makes all `curvatures` equal to 1.

        A variable without curvature is scaled so that the largest derivative of a gap is 1. If no gap depends on the
        variable either, its factor is 1.
        """
        largest_gap_derivatives = np.abs(self._expansion_at_point.normals).max(axis=0)
        inverse_units = np.where(curvatures > 0, np.sqrt(curvatures), largest_gap_derivatives)
        return 1 / np.where(inverse_units > 0, inverse_units, 1)

    def _estimate_point_error(self) -> np.ndarray:
        """Estimate the error of each variable, as its distance from the kinks plus its rounding error."""
        pieces = self._pieces
        expansion = self._expansion_at_point
        sizes = np.abs(pieces.flat_point)

        offset_from_kinks, *_ = np.linalg.lstsq(expansion.normals, expansion.gaps, rcond=None)
        kink_distance = np.minimum(np.abs(offset_from_kinks), pieces.tolerance * np.maximum(sizes, 1))

        # A tiny variable may really be 0, so its whole value counts as error.
        relative_error = np.where(sizes < _NEGLIGIBLE_VARIABLE_SIZE, 1, pieces.machine_epsilon)
        return _ERROR_MARGIN * (kink_distance + relative_error * sizes)

    def _measure_largest_derivatives(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the largest |∂²f/∂xᵢ²| and the largest |∂f/∂xᵢ| of each variable, over all pieces."""
        curvatures = np.zeros_like(self._units)
        gradient_sizes = np.zeros_like(self._units)
        for sides in self._selection.list_sides(self._pieces.gaps):
            piece = self._expand_piece(sides)
            curvatures = np.maximum(curvatures, np.abs(np.diagonal(piece.hessian)))
            gradient_sizes = np.maximum(gradient_sizes, np.abs(piece.gradient))
        return curvatures, gradient_sizes

    def _choose_tolerances(self, curvatures: np.ndarray) -> tuple[float | np.floating, float]:
        """Return the largest slope and the largest relative curvature that count as 0 on a piece.

        At an exact minimum, the slope in the directions tangent to the kinks would be 0. The slope that remains in
        these directions thus shows how accurate the point is.

        `curvatures` holds the largest second derivative of each variable, over all pieces.
        """
        pieces = self._pieces
        first_piece = self._expand_piece(next(self._selection.list_sides(pieces.gaps)))
        remaining_slope = np.linalg.norm(first_piece.gradient @ null_space(first_piece.normals))
        rounding_error = self._relative_error * np.linalg.norm(self._gradient_sizes)

        # A typical gradient is |g| + curvature · |x|. Slopes refer to variables that are scaled by 1 / √curvature,
        # which turns the second term into √curvature · |x|.
        variable_sizes = np.maximum(np.abs(pieces.flat_point), 1)
        typical_gradient_norm = np.linalg.norm(self._gradient_sizes + np.sqrt(curvatures) * variable_sizes)

        tolerated_slope = min(remaining_slope, pieces.tolerance * typical_gradient_norm)
        slope_tolerance = _ERROR_MARGIN * tolerated_slope + rounding_error

        # A tiny curvature can be trusted only at an exact stationary point. Elsewhere the user's tolerance applies.
        is_exactly_stationary = remaining_slope <= rounding_error
        curvature_tolerance = _MIN_CURVATURE if is_exactly_stationary else pieces.curvature_tolerance
        return slope_tolerance, max(curvature_tolerance, self._relative_error)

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
        """Expand a piece's Lagrangian, for these `multipliers` of its inequalities, at the point or after a `step`.

        The gaps and normals have the signs with which gap ≥ 0 on the piece. Raise a `FloatingPointError` if the
        derivatives are not finite at the point itself.
        """
        pieces = self._pieces
        if step is None:
            step = 0 * pieces.flat_point

        fields = self._lagrangian_fields(sides, multipliers)
        arrays = _compute_piece_expansion(pieces.problem, pieces.point, step, *fields)
        pieces.calls += Calls(gradient=1, hvp=len(step))
        value, gradient, hessian, padded_gaps, padded_normals = (np.asarray(array, np.float64) for array in arrays)

        is_finite = all(np.isfinite(array).all() for array in (value, gradient, hessian, padded_normals))
        is_at_point = not step.any()
        if is_at_point and not is_finite:
            raise FloatingPointError

        signs = np.where(sides[self._gap_indices], 1, -1)
        num_constraints = len(signs)
        return _PieceExpansion(
            value=value,
            gradient=gradient * self._units,
            hessian=(hessian + hessian.T) / 2 * np.outer(self._units, self._units),
            gaps=signs * padded_gaps[:num_constraints],
            normals=signs[:, None] * padded_normals[:num_constraints] * self._units,
        )

    def find_worst(self) -> PieceOutcome:
        """Classify the pieces in turn, and return the lowest shape. Negative curvature ends the search."""
        worst = PieceOutcome(PieceShape.RISES)
        for sides in self._selection.list_sides(self._pieces.gaps):
            check_interruption()
            worst = min(worst, self._classify_piece(sides), key=lambda outcome: outcome.shape)
            if worst.shape is PieceShape.CURVES_DOWN:
                break
        return worst

    def _classify_piece(self, sides: np.ndarray) -> PieceOutcome:
        """Test whether the point is a minimum of one smooth piece: first for a jump, then by the KKT conditions."""
        expansion = self._expand_piece(sides)
        if self._point_error.any():
            perturbed = self._expand_piece(sides, step=self._pieces.draw_random_step(self._point_error))
        else:
            perturbed = expansion
        return self._check_continuity(sides, expansion) or self._test_kkt_conditions(sides, expansion, perturbed)

    def _test_kkt_conditions(
        self, sides: np.ndarray, expansion: _PieceExpansion, perturbed: _PieceExpansion
    ) -> PieceOutcome:
        """Test the first- and second-order KKT conditions for a minimum of one smooth piece of the objective."""
        normal_errors = np.linalg.norm(perturbed.normals - expansion.normals, axis=1)
        is_reliable = np.linalg.norm(expansion.normals, axis=1) > normal_errors
        normals, equation_normals = np.split(expansion.normals * is_reliable[:, None], [self._num_inequalities])

        # First order: the gradient must be a nonnegative combination of the inequalities' normals.
        multipliers, multipliers_times_norms = self._fit_multipliers(expansion.gradient, normals, equation_normals)
        slope_error = self._estimate_slope_error(expansion, equation_normals)
        is_stationary = np.linalg.norm(expansion.gradient - multipliers @ normals) <= slope_error
        if not is_stationary:
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece may fall to first order")
        if len(equation_normals) and not self._rises_across_held_kinks(sides, multipliers, equation_normals):
            return PieceOutcome(PieceShape.UNKNOWN, "on an adjacent piece the value may fall across one of them")

        # Second order: the critical cone is tangent to the equations and to the strongly active inequalities.
        is_strongly_active = multipliers_times_norms > _ERROR_MARGIN * slope_error
        binding_normals = np.concatenate([equation_normals, normals[is_strongly_active]])

        # Symmetries are left out of the cone, which is valid only if this piece is constant along them too.
        if not self._keeps_symmetries(sides, multipliers, null_space(binding_normals), float(slope_error)):
            return PieceOutcome(PieceShape.UNKNOWN, "variables without effect on one piece have one on another")
        scaled_symmetries = self._selection.symmetry_directions * self._units
        cone_basis = null_space(np.concatenate([binding_normals, scaled_symmetries]))
        if not cone_basis.size:  # Every direction has a positive slope.
            return PieceOutcome(PieceShape.RISES)

        cone = _CriticalCone(cone_basis, normals[~is_strongly_active], normals, multipliers)
        return self._classify_curvature(sides, expansion, perturbed, cone)

    def _fit_multipliers(
        self, gradient: np.ndarray, normals: np.ndarray, held_normals: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """Fit gradient ≈ Σ λᵢ normalsᵢ with λ ≥ 0 along the held kinks. Return λ, and the products λᵢ ‖normalsᵢ‖."""
        from scipy.optimize import nnls

        tangent_basis = null_space(held_normals)
        norms = np.linalg.norm(normals, axis=1)
        norms[norms == 0] = 1
        projected_normals = normals @ tangent_basis / norms[:, None]

        if not projected_normals.size:
            return 0 * norms, 0 * norms
        products, _ = nnls(projected_normals.T, gradient @ tangent_basis, maxiter=100 * len(normals))
        return products / norms, products

    def _estimate_slope_error(self, piece: _PieceExpansion, held_normals: np.ndarray) -> float | np.floating:
        """Estimate the error of the gradient of a piece's Lagrangian.

        The error of the point changes the gradient by Hessian · error. The equality constraints, whose gradients are
        `held_normals`, add the rounding errors of their terms.
        """
        error_from_point = np.linalg.norm(np.abs(piece.hessian) @ (self._point_error / self._units))
        size_of_held_terms = np.linalg.norm(np.abs(self._selection.held_multipliers) @ np.abs(held_normals))
        return self._slope_tolerance + error_from_point + self._relative_error * size_of_held_terms

    def _classify_curvature(
        self, sides: np.ndarray, expansion: _PieceExpansion, perturbed: _PieceExpansion, cone: _CriticalCone
    ) -> PieceOutcome:
        """Classify a stationary piece by the least curvature of its Lagrangian on the critical cone."""
        lagrangian = self._expand_piece(sides, cone.multipliers) if cone.multipliers.any() else expansion
        hessian_norm = max(np.linalg.norm(lagrangian.hessian, 2), np.linalg.norm(expansion.hessian, 2), 1.0)
        hessian_error = _ERROR_MARGIN * np.linalg.norm(perturbed.hessian - expansion.hessian)
        zero_curvature_threshold = float(self._curvature_tolerance * hessian_norm + hessian_error)

        def find_lowest_ray(matrix: np.ndarray) -> CurvatureRay:
            return find_min_curvature_in_cone(matrix, cone.weak_normals, cone.basis, zero_curvature_threshold)

        ray = find_lowest_ray(lagrangian.hessian)
        if ray.curvature > zero_curvature_threshold:
            return PieceOutcome(PieceShape.RISES)

        # Any other valid multipliers may prove a minimum too. The search for them cannot handle equations.
        has_other_multipliers = null_space(cone.normals.T).size > 0
        if has_other_multipliers and not len(self._selection.held_indices):
            hessians = self._compute_constraint_hessians(sides, expansion)
            ray = find_best_multipliers(
                expansion.hessian, hessians, cone.normals, cone.multipliers, find_lowest_ray, zero_curvature_threshold
            )

        if ray.curvature > zero_curvature_threshold:
            return PieceOutcome(PieceShape.RISES)
        if ray.curvature >= -zero_curvature_threshold:
            is_nonnegative_up_to_rounding = ray.curvature >= -self._relative_error * hessian_norm
            cannot_fall = is_nonnegative_up_to_rounding and self._is_quadratic(sides, expansion)
            return PieceOutcome(PieceShape.LEVEL if cannot_fall else PieceShape.FLAT)
        if ray.direction is None:  # A search that gives up returns the curvature −∞ and no direction.
            return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has too many faces to test")

        direction = ray.direction * self._units
        length = float(np.linalg.norm(direction))
        descent_ray = CurvatureRay(curvature=ray.curvature / length**2, direction=direction / length)
        return PieceOutcome(PieceShape.CURVES_DOWN, "an adjacent piece may have negative curvature", descent_ray)

    def _compute_constraint_hessians(self, sides: np.ndarray, expansion: _PieceExpansion) -> np.ndarray:
        """Return the Hessians of the inequalities cᵢ ≥ 0 of the piece that has this `expansion`."""
        # With the i-th unit vector as multipliers, the Lagrangian is L = f − cᵢ. So ∇²cᵢ = ∇²f − ∇²L.
        lagrangians = (self._expand_piece(sides, multipliers) for multipliers in np.eye(self._num_inequalities))
        return np.array([expansion.hessian - lagrangian.hessian for lagrangian in lagrangians])

    def _check_continuity(self, sides: np.ndarray, expansion: _PieceExpansion) -> PieceOutcome | None:
        """Test whether the objective jumps between the point and the adjacent piece on these `sides` of the kinks.

        A *gap* is a kink's argument, as z in |z|, and a *normal* its gradient. `expansion` is the piece's. Return
        None if nothing jumps, RISES if the value clearly jumps up, and UNKNOWN if it jumps down or a gap jumps.
        """
        pieces = self._pieces
        point_error = self._point_error / self._units  # in the scaled variables of the expansion
        gap_errors = np.abs(expansion.normals) @ point_error + _ERROR_MARGIN * np.abs(self._expansion_at_point.gaps)

        # The gaps of the kinks at the point (`_gap_indices`) must stay at 0, and all others must keep their signs.
        gaps_on_piece = np.asarray(evaluate_gaps(pieces.problem, pieces.point, sides, 0 * pieces.flat_point))
        has_jumped = np.sign(gaps_on_piece) != np.sign(pieces.gaps)
        has_jumped[self._gap_indices] = np.abs(expansion.gaps) > gap_errors

        # The value errs by rounding, by the point's error, and by the Lagrangian's terms for the equations gap = 0.
        max_gradient = self._gradient_sizes + np.abs(expansion.hessian) @ point_error
        error_of_equations = np.abs(self._selection.held_multipliers) @ gap_errors[self._num_inequalities :]
        value_error = self._relative_error * abs(self._value) + max_gradient @ point_error + error_of_equations
        if has_jumped.any() or expansion.value < self._value - value_error:
            return PieceOutcome(PieceShape.UNKNOWN, "the objective may jump there")

        # A rise below `min_rise` may be a rounding error of terms that cancel.
        min_rise = pieces.tolerance * (abs(self._value) + self._gradient_sizes.sum())
        is_clearly_higher = expansion.value > self._value + value_error + min_rise
        return PieceOutcome(PieceShape.RISES) if is_clearly_higher else None

    def _rises_across_held_kinks(self, sides: np.ndarray, multipliers: np.ndarray, normals: np.ndarray) -> bool:
        """Whether the jump of the slope across each held kink exceeds its multiplier on this piece too."""
        pieces = self._pieces
        fields = self._lagrangian_fields(sides, multipliers)
        jumps = np.asarray(_compute_gradient_jumps(pieces.problem, pieces.point, *fields))
        pieces.calls += Calls(gradient=len(self._gap_indices) + 1)
        slope_jumps = -np.sum(jumps[self._num_inequalities : len(self._gap_indices)] * self._units * normals, axis=1)
        min_jumps = (1 + pieces.tolerance) * self._selection.held_multipliers * np.sum(normals**2, axis=1)
        return bool(np.all(slope_jumps > min_jumps))

    def _keeps_symmetries(self, sides: np.ndarray, multipliers: np.ndarray, critical: np.ndarray, error: float) -> bool:
        """Whether the variables that are left out as symmetries leave the slopes in the critical directions alone."""
        is_left_out = np.isclose(np.sum(self._selection.symmetry_directions**2, axis=0), 1)
        if not is_left_out.any():
            return True
        step = self._pieces.draw_random_step(PROBE_DISTANCES[1] * is_left_out * self._pieces.variable_sizes)
        change = self._expand_piece(sides, multipliers, step).gradient - self._expand_piece(sides, multipliers).gradient
        return bool(np.linalg.norm(change @ critical) <= error)

    def _is_quadratic(self, sides: np.ndarray, piece: _PieceExpansion) -> bool:
        """Whether the Hessian and the normals of a piece, which is analytic, are the same at random points."""
        for distance in PROBE_DISTANCES:
            step = self._pieces.draw_random_step(distance * self._pieces.variable_sizes)
            other = self._expand_piece(sides, step=step)
            if (other.hessian != piece.hessian).any() or (other.normals != piece.normals).any():
                return False
        return True


@jit_with_problem
def _evaluate_objective(problem: Problem, x: PyTree) -> Array:
    return problem.value(x)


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
