"""First-order conditions on kinks such as |z| at z = 0: subgradients (slopes) θ with which the gradient vanishes.

A kink is a nonsmooth operation σ(z), such as |z|, and its gap is its argument z, which is 0 on the kink.
With these slopes the Lagrangian L has each kink σ(z) replaced by θ·z, and is smooth. The weight w of a kink is the
derivative of L with respect to its value. Where all w > 0, the Lagrangian of the problem itself is

    L + Σ w (σ(z) − θ·z) ≥ L,

and rises to first order as a kink is left whose θ is inside its set. So a minimum of L along those kinks is a minimum
of the problem, whether or not the gradients of the gaps are independent (Griewank and Walther 2016, for `abs`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE
from ...core.tracing._slope_sets import Block, SubgradientSet
from ..problem.active_set import variable_sizes_of
from ..problem.least_norm import LeastNormSolver, inverse_row_sizes
from ..problem.matrices import Matrix, as_csr, entries, scaled, stacked, submatrix
from ..problem.problem import HostProblem
from .layout import KinkLayout
from .relaxation import Relaxation, RelaxationState, draw_nearby_points, rounding_length_scales

__all__ = ["Face", "KinkLocation", "locate_kinks", "solve_kink_conditions"]

_MAX_NEWTON_ROUNDS = (
    8  # of Newton's method for slopes on which other weights depend; one more for each level of nesting
)
_MAX_SPLITTING_ITERATIONS = 3000  # Douglas–Rachford iterations, each two products with the normals
_FAR_PROBE_DISTANCE = 1e-3  # relative distance at which an effect that is 0 is not merely lost in rounding errors
# the sets are shrunk by this fraction, which halves after so many iterations
_FIRST_MARGIN = 0.1
_HALVING_INTERVAL = 30
_SEPARATION_INTERVAL = 5  # iterations between tests for a separating hyperplane, each of which costs about one
_MARGIN_DIVISOR = 8  # divisor of a margin that is shown to be too wide; seven such steps reach the slopes' error
_MIN_SEPARATION = 1e-7  # relative; the far point for a smaller one would lose it in rounding errors


class KinkLocation(NamedTuple):
    """The exact `gaps`, the size of the terms in each, and the mask of the entries that are on a kink."""

    gaps: np.ndarray
    term_sizes: np.ndarray
    is_on_kink: np.ndarray


def locate_kinks(relaxation: Relaxation, x: np.ndarray) -> KinkLocation:
    """Find the kinks at a point: those within a hundred rounding errors, or the accuracy of a linear program."""
    layout = relaxation.layout
    gaps = relaxation.gaps(x)
    finite_gaps = np.where(np.abs(gaps) < INFINITY_SUBSTITUTE / 2, np.abs(gaps), 0)
    sizes = relaxation.typical_gap_changes(x, rounding_length_scales(x)) + finite_gaps
    tolerance = max(1e-9, 100 * relaxation.problem.rounding)
    is_on = layout.map_blocks(SubgradientSet.distance_to_kink, gaps) <= tolerance * layout.max_per_kink(sizes)
    return KinkLocation(gaps, sizes, is_on)


class Face(NamedTuple):
    """Slopes and `multipliers` that meet the first-order conditions.

    `relaxation_state` gives the smooth piece. `normals` has a row for each equation that keeps the point on the kinks
    whose slopes are inside their sets. `value_rounding_error` is the error of the value from that of the gaps.
    """

    relaxation_state: RelaxationState
    multipliers: np.ndarray
    normals: Matrix
    value_rounding_error: float


def solve_kink_conditions(
    relaxation: Relaxation, x: np.ndarray, location: KinkLocation, tolerance: float
) -> Face | None:
    """Solve the first-order conditions at a point on kinks. Return None if they fail, or if a kink there is not convex.

    Each kink σ(z) is replaced by θ·z, with a slope θ from its subdifferential. The unknowns are the slopes of the kinks
    at the point (`location.is_on_kink`) and the constraints' multipliers, such that the Lagrangian L is stationary.
    Constraints count as active within `tolerance`.

    A kink's weight is the derivative of L with respect to its value, and its normal is the gradient of z. In nested
    kinks these depend on other slopes, so the linear conditions are solved again until they settle.
    """
    problem = relaxation.problem
    layout = relaxation.layout

    # Start from the derivative of each kink, with the arguments of those at the point set to exactly 0.
    slopes = layout.map_blocks(SubgradientSet.subgradient, _snap_gaps(layout, location))
    # A norm away from its kink is smooth, and keeps its exact form.
    penalties = np.where(layout.has_slope_set(SubgradientSet.BALL) & ~location.is_on_kink, relaxation.exact_penalty, 0)
    state = RelaxationState(slopes, penalties)
    signs = _allowed_multiplier_signs(problem, x, tolerance)
    multipliers = _guess_multipliers(relaxation.relaxed_problem(state), x, signs)
    slope_error = max(1e-7, 1e4 * problem.rounding)  # Newton's step on the smooth piece later judges what remains.

    previous_terms = None
    is_stationary = False
    for _ in range(_MAX_NEWTON_ROUNDS):
        weights = relaxation.kink_weights(x, state, multipliers)
        normals = relaxation.gap_gradients(x, state, location.is_on_kink)
        terms = scaled(normals, weights[location.is_on_kink])  # the derivatives of ∇L with respect to the slopes
        if not np.isfinite(entries(terms)).all():
            return None
        if previous_terms is not None and abs(terms - previous_terms).max() <= slope_error * abs(terms).max():
            break  # they have settled
        system = _StationarityEquations(relaxation.relaxed_problem(state), x, layout, location.is_on_kink, terms, signs)
        slopes, multipliers, is_stationary = system.solve(slopes, multipliers, slope_error)
        state = RelaxationState(slopes, penalties)
        previous_terms = terms
    else:
        return None

    if not is_stationary or not _are_kinks_convex(relaxation, x, state, multipliers, weights, location):
        return None

    # Hinges are kinks that are written with `where`.
    if relaxation.has_hinges and not _hinges_are_maxima(relaxation, x, state, location):
        return None

    equations = _select_held_equations(layout, location, slopes, weights, min_margin=10 * slope_error) @ normals
    return Face(state, multipliers, equations, _value_error_from_gaps(relaxation, x, location, weights))


def _select_held_equations(
    layout: KinkLayout, location: KinkLocation, slopes: np.ndarray, weights: np.ndarray, min_margin: float
) -> Matrix:
    """Return the matrix that maps the gaps at the point to the equations of the kinks that hold the point.

    A kink holds the point if its weight in the Lagrangian is positive, and its slope lies inside its subdifferential
    by more than `min_margin`.
    """
    is_inside = layout.map_blocks(SubgradientSet.distance_to_boundary, slopes) > min_margin
    is_held = location.is_on_kink & (weights > 0) & is_inside
    return layout.held_kink_equations(is_held)[:, np.flatnonzero(location.is_on_kink)]


def _snap_gaps(layout: KinkLayout, location: KinkLocation) -> np.ndarray:
    """Return the gaps, with those at a kink set to exactly 0."""
    return np.where(location.is_on_kink, 0, layout.map_blocks(SubgradientSet.ascent_direction, location.gaps))


def _allowed_multiplier_signs(problem: HostProblem, x: np.ndarray, tolerance: float) -> np.ndarray:
    """Return two masks as rows: the multipliers that may be negative, and those that may be positive.

    The constraints come first, and then the bounds.
    """
    at_bounds = np.array([x <= problem.lower, x >= problem.upper])
    if problem.constraints is None:
        return at_bounds
    return np.hstack([np.array(problem.constraints.find_active_limits(x, tolerance)), at_bounds])


def _guess_multipliers(smooth_piece: HostProblem, x: np.ndarray, allowed_signs: np.ndarray) -> np.ndarray:
    """Guess multipliers of the `allowed_signs` and the right order. With 0, a constraint's kinks have no weight."""
    if smooth_piece.constraints is None:
        return np.zeros(0)
    may_be_negative, may_be_positive = allowed_signs[:, : len(smooth_piece.constraints.least)]
    constraint_changes = abs(smooth_piece.constraints.function.jacobian(x)) @ rounding_length_scales(x)
    objective_change = float(np.abs(smooth_piece.objective.gradient(x)) @ rounding_length_scales(x))
    directions = np.where(may_be_positive, 1, -1.0 * may_be_negative)
    return directions * objective_change / np.where(constraint_changes > 0, constraint_changes, 1)


def _are_kinks_convex(
    relaxation: Relaxation,
    x: np.ndarray,
    state: RelaxationState,
    multipliers: np.ndarray,
    weights: np.ndarray,
    location: KinkLocation,
) -> bool:
    """Return whether each kink at `x` enters the Lagrangian with a weight that stays positive nearby, or has no effect.

    A weight is the derivative of the Lagrangian with respect to a kink's value. `weights` holds the weights at `x`, for
    the slopes in `state` and these `multipliers`.

    The probes move the point, and also add offsets to the values of the kinks. The offsets are needed for a function
    such as −|x|·|y|, whose two weights are 0 all over the smooth piece.
    """
    problem = relaxation.problem
    layout = relaxation.layout
    is_on = location.is_on_kink
    random_factors = layout.max_per_kink(np.random.default_rng(1).uniform(0.5, 1, layout.size) * is_on)

    def draw_probe(lengths: np.ndarray, gap_changes: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return a point at about these lengths from `x`, and offsets of about the size of `gap_changes`."""
        return next(draw_nearby_points(problem, x, lengths)), random_factors * layout.max_per_kink(gap_changes * is_on)

    distance = max(1e-7, 1e3 * problem.rounding)  # just beyond the error of the point
    point, offsets = draw_probe(distance * rounding_length_scales(x), distance * location.term_sizes)
    near_weights = relaxation.kink_weights(point, state, multipliers, offsets)
    is_convex = (weights > 0) & (np.abs(near_weights - weights) <= weights / 2)
    if is_convex[is_on].all():
        return True

    # A kink is harmless too if its weight is 0 even at a distance.
    sizes = variable_sizes_of(x)
    far_gap_changes = _FAR_PROBE_DISTANCE * relaxation.typical_gap_changes(x, sizes)
    point, offsets = draw_probe(_FAR_PROBE_DISTANCE * sizes, far_gap_changes)
    far_weights = relaxation.kink_weights(point, state, multipliers, offsets)
    has_no_weight = (weights == 0) & (near_weights == 0) & (far_weights == 0)
    if (is_convex | has_no_weight)[is_on].all():
        return True

    # A kink whose argument (gap) is constant is harmless as well.
    gap_changes = relaxation.offset_gaps(point, state, offsets) - relaxation.offset_gaps(x, state, 0 * offsets)
    is_constant = layout.max_per_kink(np.abs(gap_changes)) == 0
    return bool((is_convex | has_no_weight | is_constant)[is_on].all())


def _hinges_are_maxima(relaxation: Relaxation, x: np.ndarray, state: RelaxationState, location: KinkLocation) -> bool:
    """Return whether each `where(a > b, p, q)` that is treated as a maximum of its branches really is one around `x`.

    The gap is the difference of the branches p and q, and the margin is the compared difference a − b. The `where` is
    a maximum if its gap is a nonnegative multiple of its margin, or if it does not switch nearby. `state` holds the
    slopes of the kinks.
    """
    # These arrays have a row for each probe. The first probe is the point itself.
    probes = _draw_hinge_probes(relaxation, x, location)
    gaps = np.array([relaxation.offset_gaps(point, state, offsets) for point, offsets in probes])
    margins = np.array(
        [relaxation.offset_gaps(point, state, offsets, "comparison_margins") for point, offsets in probes]
    )
    is_far_from_switch = ~location.is_on_kink & (np.abs(margins[0]) > _FAR_PROBE_DISTANCE * np.ptp(margins, axis=0))

    # Fit gap = factor · margin by least squares, with a factor that is not negative.
    squares = np.sum(margins**2, axis=0)
    factors = np.maximum(np.sum(gaps * margins, axis=0), 0) / np.where(squares > 0, squares, 1)
    residuals = np.abs(gaps - factors * margins).max(axis=0)

    # The residual may be as large as the rounding error of a long sum, relative to the distance of a probe.
    relative_error = 100 * relaxation.problem.rounding / _FAR_PROBE_DISTANCE
    is_proportional = residuals <= max(relative_error, 1e-7) * np.abs(gaps).max(axis=0)
    return bool(np.all(is_far_from_switch | is_proportional))


def _draw_hinge_probes(
    relaxation: Relaxation, x: np.ndarray, location: KinkLocation
) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return pairs of a point near `x` and of random offsets for the values of the kinks at `x`.

    The offsets reach narrow pieces that the points alone would miss. The first pair is `x` itself, without offsets.
    """
    layout = relaxation.layout
    random = np.random.default_rng(2)
    sizes = variable_sizes_of(x)

    # An offset is in proportion to the typical change of its kink's gap. A constant gap gets a default size.
    gap_changes = relaxation.typical_gap_changes(x, sizes) * location.is_on_kink
    measured_sizes = _FAR_PROBE_DISTANCE * layout.max_per_kink(gap_changes)
    default_sizes = _FAR_PROBE_DISTANCE * layout.max_per_kink(location.is_on_kink)
    offset_sizes = np.where(measured_sizes > 0, measured_sizes, default_sizes)

    probes = [(x, 0 * offset_sizes)]
    for point in draw_nearby_points(relaxation.problem, x, _FAR_PROBE_DISTANCE * sizes):
        probes.append((point, offset_sizes * layout.max_per_kink(random.random(layout.size))))
    return probes


def _value_error_from_gaps(relaxation: Relaxation, x: np.ndarray, location: KinkLocation, weights: np.ndarray) -> float:
    """The error of the value from that of the gaps on kinks.

    A variable at 0 has a size only by convention (`rounding_length_scales`), which in small units would excuse any
    value.
    """
    errors = 30 * relaxation.problem.rounding * np.abs(weights) * location.is_on_kink
    of_zeros = min(float(errors @ location.term_sizes), relaxation.problem.rounding**2)
    return float(errors @ relaxation.typical_gap_changes(x, np.abs(x))) + of_zeros


class _StationarityEquations:
    """The linear equations ∇L = 0 for the slopes of the entries `is_on_kink` and the multipliers of active rows.

    `terms` are the derivatives of ∇L with respect to these slopes, as rows. The unknowns are scaled so that their
    columns have about unit length; the entries of one kink share a scale, which keeps its set convex and round.
    """

    def __init__(
        self,
        smooth_piece: HostProblem,
        x: np.ndarray,
        layout: KinkLayout,
        is_on_kink: np.ndarray,
        slope_derivatives: Matrix,
        allowed_signs: np.ndarray,
    ):
        """Assemble and factorize the linear equations ∇L = 0 for the kinks' slopes and the active multipliers.

        **Arguments:**
        - `smooth_piece`: the smooth problem whose Lagrangian is L.
        - `is_on_kink`: marks the entries of `layout` that are on a kink.
        - `slope_derivatives`: the derivative of ∇L with respect to the slope of each such entry, as rows.
        - `allowed_signs`: two masks over the constraints and then the bounds. The first mask says where a multiplier
          may be negative, and the second mask where it may be positive.
        """
        from scipy import sparse

        self.piece = smooth_piece
        self.x = x
        self.is_on_kink = is_on_kink
        self.num_slopes = slope_derivatives.shape[0]
        may_be_negative, may_be_positive = allowed_signs
        self.is_active = may_be_negative | may_be_positive

        # The first row holds the lower limits of the multipliers, and the second row the upper limits.
        self.multiplier_limits = np.where(allowed_signs[:, self.is_active], [[-np.inf], [np.inf]], 0)

        # Only the kinks at the point matter. The entries of a maximum that are below its largest have no free slope.
        is_involved = layout.max_per_kink(is_on_kink)
        self.layout = _restrict_layout(layout, is_involved)
        self.is_free = is_on_kink[is_involved]

        # Each unknown multiplies one gradient: that of a kink's gap, of an active constraint, or of an active bound.
        gradients = sparse.vstack([as_csr(slope_derivatives), self._stack_active_normals()])

        # Scale each equation by the terms of its kinks. An equation without kinks is scaled by all of its terms.
        kink_scales = inverse_row_sizes(slope_derivatives.T)
        self.row_scales = np.where(kink_scales > 0, kink_scales, inverse_row_sizes(gradients.T))
        scaled_gradients = scaled(as_csr(gradients), None, self.row_scales)
        self.unknown_scales = self._choose_unknown_scales(scaled_gradients)

        # The matrix has a row for each variable and each maximum, and a column for each unknown.
        self.matrix = stacked([scaled(scaled_gradients, 1 / self.unknown_scales).T, self._build_simplex_sums()])
        self.solver = LeastNormSolver(self.matrix)

    def _stack_active_normals(self) -> Matrix:
        """Return the gradients of the active constraints and then of the active bounds, as sparse rows."""
        from scipy import sparse

        normals = [as_csr(sparse.eye_array(len(self.x)))]
        if self.piece.constraints is not None:
            normals.insert(0, as_csr(self.piece.constraints.function.jacobian(self.x)))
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

    def _project(self, unknowns: np.ndarray, margin: float) -> np.ndarray:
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
        nearest = self._project(solution, margin)
        normal = self.solver(self.matrix @ (nearest - solution))
        length = np.linalg.norm(normal)
        reach = np.linalg.norm(self.unknown_scales)
        if not length > _MIN_SEPARATION * reach:
            return False
        # The projection of a far point minimizes a linear function, here to an eighth of the separation.
        lowest = self._project(nearest - 16 * (reach / length) ** 2 * normal, margin)
        return bool(normal @ (lowest - solution) > length**2 / 2)

    def solve(
        self, slopes: np.ndarray, multipliers: np.ndarray, slope_error: float
    ) -> tuple[np.ndarray, np.ndarray, bool]:
        """Solve ∇L = 0 for the slopes of the kinks at the point and the active multipliers, within their allowed sets.

        `slopes` and `multipliers` are the first guess, and `slope_error` is the error that a slope may have. The
        unknowns are the slopes and then the multipliers, times `self.unknown_scales`.

        Return the new slopes and multipliers, and whether they solve the equations in the least-squares sense.
        """
        residual = self._compute_residual(multipliers)
        all_multipliers = np.pad(multipliers, (0, len(self.x)))  # with those of the bounds
        start = self.unknown_scales * np.concatenate([slopes[self.is_on_kink], all_multipliers[self.is_active]])

        def project_onto_equations(unknowns: np.ndarray) -> np.ndarray:
            """Return the least-squares solution of the equations that is nearest to `unknowns`."""
            return unknowns - self.solver(self.matrix @ (unknowns - start) + residual)

        # The scale of a multiplier has the units of the objective. Only those of the slopes say what is small.
        is_slope = np.arange(len(start)) < self.num_slopes
        largest_scale = np.max(self.unknown_scales[: self.num_slopes] if self.num_slopes else self.unknown_scales)
        errors = slope_error * np.where(is_slope, self.unknown_scales, largest_scale)
        unknowns, is_solved, margin = self._douglas_rachford(project_onto_equations, start, errors)

        # A constraint may force a slope onto the edge of its set, where the remaining margin would look like a
        # gradient. Alternating projections without a margin remove it.
        if is_solved and margin <= 10 * slope_error and not is_slope.all():
            for _ in range(_HALVING_INTERVAL):
                unknowns = self._project(project_onto_equations(unknowns), 0.0)

        # A multiplier that is a rounding error of the slopes would hold its constraint, and hide a saddle behind it.
        noise = 1e3 * self.piece.rounding * np.max(self.unknown_scales[: self.num_slopes], initial=0)
        unknowns = np.where(~is_slope & (np.abs(unknowns) <= noise), 0, unknowns)

        free_slopes, active_multipliers = np.split(unknowns / self.unknown_scales, [self.num_slopes])
        new_slopes = slopes.copy()
        new_slopes[self.is_on_kink] = free_slopes
        all_multipliers[self.is_active] = active_multipliers
        return new_slopes, all_multipliers[: len(multipliers)], is_solved

    def _compute_residual(self, multipliers: np.ndarray) -> np.ndarray:
        """Return the scaled gradient of the Lagrangian, followed by a 0 for each equation on a sum of slopes."""
        gradient = self.piece.objective.gradient(self.x)
        if self.piece.constraints is not None:
            gradient = gradient + multipliers @ self.piece.constraints.function.jacobian(self.x)
        residual = np.nan_to_num(self.row_scales * gradient, posinf=INFINITY_SUBSTITUTE, neginf=-INFINITY_SUBSTITUTE)
        return np.pad(residual, (0, self.matrix.shape[0] - len(gradient)))

    def _douglas_rachford(
        self, project_onto_equations: Callable[[np.ndarray], np.ndarray], start: np.ndarray, errors: np.ndarray
    ) -> tuple[np.ndarray, bool, float]:
        """Look for a solution of the linear equations in the unknowns' convex sets, by Douglas–Rachford splitting.

        The iteration shrinks the sets by a margin, so that the solution lies well inside them if possible. The margin
        falls over time.

        Return the last point in the sets, whether that point is within `errors` of a solution, and the last margin.
        """
        iterate = start
        in_sets = start
        margin = _FIRST_MARGIN

        # If the equations have only one solution, a single test settles the question.
        max_iterations = 1 if self.solver.is_unique else _MAX_SPLITTING_ITERATIONS
        for iteration in range(1, 1 + max_iterations):
            solution = project_onto_equations(iterate)
            in_sets = self._project(solution, 0.0)
            distances = np.abs(in_sets - solution)
            if np.all(distances <= errors):
                return in_sets, True, margin

            # If a hyperplane separates the solutions from the shrunk sets, the margin is too wide.
            if iteration % _SEPARATION_INTERVAL == 0 and self._is_separated(solution, margin):
                if np.any(distances > 10 * errors) and self._is_separated(solution, 0.0):
                    break  # not even the whole sets contain a solution
                margin /= _MARGIN_DIVISOR
                iterate = solution
            elif iteration % _HALVING_INTERVAL == 0:
                margin /= 2
            iterate = iterate + self._project(2 * solution - iterate, margin) - solution  # Douglas–Rachford's update
        return in_sets, False, margin


def _restrict_layout(layout: KinkLayout, is_involved: np.ndarray) -> KinkLayout:
    """The layout of the kinks whose entries a mask selects."""
    ends = np.cumsum([block.number * block.length for block in layout.blocks])[:-1]
    pairs = zip(layout.blocks, np.split(is_involved, ends), strict=True)
    return KinkLayout([Block(b.slopes, int(mask.sum()) // b.length, b.length) for b, mask in pairs if mask.any()])
