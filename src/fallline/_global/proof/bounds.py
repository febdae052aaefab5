"""Rigorous lower bounds of an objective on boxes, from the Taylor models of its parts.

Three bounds are tried, each on the boxes that the one before it has left:

1. The range of the objective, and those of the constraints.
2. A Lagrangian. A square has w·u² ≥ λu − λ²/(4w), and a constraint u ∈ [a, b] has 0 ≥ λu − max(λa, λb), for any λ.
   With the best λ this is the minimum of the Gauss–Newton model, whatever its condition. Every term of the Taylor
   models counts as a variable of its own, so λ is orthogonal to what the linear parameters of a fit can change. That
   eliminates them, as variable projection does.
3. The minimum of the convex part of the quadratic model. Its error is of third order near a strict minimum, so the
   boxes do not cluster there.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...core.tracing._expression_graph import ExpressionGraph
from .enclose import enclose_steps, gather_operand_models
from .intervals import EPS, UNDERFLOW_ALLOWANCE, Interval, round_down
from .multipliers import ConvexRelaxation, find_multipliers
from .propagation import narrow_boxes
from .schedule import RowGroup, Schedule, expand_linear, round_factor
from .taylor import NOWHERE, Monomial, TaylorModel

__all__ = ["BoxBounds", "IntervalBounder"]

_MAX_RELAXATION_COLUMNS = 48  # terms that are variables of the relaxation, whose cost is cubic in their number
_MAX_CONVEX_VARIABLES = 20  # up to which the quadratic model is minimized, by an eigendecomposition for each box
_MAX_MAGNITUDE = 1e100  # of a row of the relaxation, whose square must not overflow
_CONVEX_WEIGHT = 0.1  # of quadratic terms in the choice of a variable, where the third bound makes up for most of them
_NUM_FIXED_ARRAYS = 8  # of a Taylor model beside its terms, for the estimate of the work


class BoxBounds(NamedTuple):
    """What is known of each box. Below, d ∈ [−1, 1]ⁿ are the coordinates of the scaled box.

    **Fields:**
    - `lower`: the lower bound of the objective, infinite without a feasible point.
    - `narrowed_boxes`: the part in which a feasible point can reach the cutoff; its corners are crossed if there is
      none.
    - `affine_gradient`, `affine_minimum`: the objective is at least the affine function at_corner + Σ (gradientⱼdⱼ +
      |gradientⱼ|).
    - `looseness`: how much each variable adds to the distance between the bound and the true minimum.
    - `midpoint_estimate`: about the value at the midpoint.
    - `work_per_box`: the count of numbers that were computed for one box.
    """

    lower: np.ndarray
    narrowed_boxes: Interval
    affine_gradient: np.ndarray
    affine_minimum: np.ndarray
    looseness: np.ndarray
    midpoint_estimate: np.ndarray
    work_per_box: int

    def select(self, boxes: np.ndarray) -> BoxBounds:
        """Return the bounds of some of the boxes."""
        return BoxBounds(
            lower=self.lower[boxes],
            narrowed_boxes=self.narrowed_boxes.map(lambda corners: corners[boxes]),
            affine_gradient=self.affine_gradient[boxes],
            affine_minimum=self.affine_minimum[boxes],
            looseness=self.looseness[boxes],
            midpoint_estimate=self.midpoint_estimate[boxes],
            work_per_box=self.work_per_box,
        )

    def improve_affine_bounds(self, boxes: np.ndarray, affine_minimum: np.ndarray, gradient: np.ndarray) -> None:
        """Take over new affine bounds for some boxes, where their `affine_minimum` is higher than the old one."""
        is_better = affine_minimum > self.affine_minimum[boxes]
        boxes = boxes[is_better]
        self.affine_minimum[boxes] = affine_minimum[is_better]
        self.affine_gradient[boxes] = gradient[is_better]
        self.lower[boxes] = np.maximum(self.lower[boxes], affine_minimum[is_better])


class _DenseModels(NamedTuple):
    """Taylor models with a first axis of boxes, a second of functions, and in `terms` a third of monomials."""

    center: np.ndarray
    terms: np.ndarray
    error: np.ndarray
    lower: np.ndarray
    upper: np.ndarray


class _Minorant(NamedTuple):
    """One quadratic polynomial for each box, which is nowhere above the objective."""

    center: np.ndarray
    terms: np.ndarray
    monomials: list[Monomial]

    @property
    def lower_bound(self) -> np.ndarray:
        """A bound from setting each basis function to ±1 on its own."""
        radius = np.abs(self.terms).sum(axis=1)
        return _subtract_rounding(self.center - radius, np.abs(self.center) + radius, self.terms.shape[1])


class _RowModels(NamedTuple):
    """The residuals and then the constraints, each as center + terms · basis ± error, with a bound on its magnitude."""

    center: np.ndarray
    terms: np.ndarray
    error: np.ndarray
    magnitude: np.ndarray


def _subtract_rounding(sums: np.ndarray, magnitude: np.ndarray, num_operations: int) -> np.ndarray:
    """Bound computed sums from below, given the total magnitude of their terms and the number of operations."""
    rounding = (num_operations + 8) * EPS * magnitude + UNDERFLOW_ALLOWANCE
    return np.where(np.isfinite(magnitude), round_down(sums - rounding), -np.inf)


class IntervalBounder:
    """Bounds the node `objective` of a graph from below, subject to the nodes `constraints` lying within `limits`.

    The objective is split into Σ weight · residual² + rest. The residuals and the constraints together are the *rows*.
    """

    def __init__(self, graph: ExpressionGraph, objective: int, constraints: Sequence[int], limits: Interval):
        """Split the objective into Σ weight · residual² + rest, and schedule the evaluation of all these parts.

        `objective` and `constraints` are nodes of the expression `graph`, and `limits` are those of the constraints.
        The residuals and the constraints together are called the rows.
        """
        # Write the objective as offset + Σ weight · node, and pick out the squares with positive weights.
        weights, offset = expand_linear(graph, objective)
        squares = {node: weight for node, weight in weights.items() if weight > 0 and _is_square(graph, node)}
        other_terms = [graph.scale(weight, node) for node, weight in weights.items() if node not in squares]
        rest = graph.sum([*other_terms, graph.scale(offset, graph.constant(1.0))])
        residuals = [graph.nodes[node].operands[0] for node in squares]
        rows = [*residuals, *constraints]

        self._schedule = Schedule(graph, [objective, rest, *rows])
        (self._objective,) = self._schedule.group_rows([objective])
        (self._rest,) = self._schedule.group_rows([rest])
        self._row_groups = self._schedule.group_rows(rows)
        self._constraint_groups = self._schedule.group_rows(constraints)
        self._limits = limits
        self._residual_weights = np.array([round_factor(weight) for weight in squares.values()])

    @property
    def integer_variables(self) -> list[int]:
        """The variables that occur only as `floor(x)`, so that their integers give all values."""
        steps = self._schedule.steps
        used_directly = {operand.step_index for step in steps if step.operation != "floor" for operand in step.operands}
        used_directly.update(group.operand.step_index for group in (self._objective, self._rest, *self._row_groups))
        variables = {index: step for index, step in enumerate(steps) if step.operation == "variable"}
        return [int(step.parameter) for index, step in variables.items() if index not in used_directly]

    def value_range(self, point: np.ndarray) -> tuple[float, float]:
        """Return an interval that contains the exact value at a point."""
        with np.errstate(all="ignore"):
            results = enclose_steps(self._schedule.steps, Interval(point[None], point[None]))
        lower, upper = gather_operand_models(results, self._objective.operand).range
        return lower.item(), upper.item()

    def __call__(self, boxes: Interval, cutoff: float) -> BoxBounds:
        """Bound the objective from below on boxes, whose corners have the shape `(boxes, variables)`.

        A box whose bound exceeds `cutoff` will be discarded. The other boxes are called open. The bounds are improved
        in stages of growing cost, and each stage treats only the boxes that are still open.
        """
        n = boxes.lower.shape[1]

        # Enclose every step of the computation in a Taylor model. Their ranges give the first bounds.
        models = enclose_steps(self._schedule.steps, boxes)
        bounds = self._bound_by_ranges(models, boxes)
        open_boxes = np.flatnonzero(bounds.lower <= cutoff)
        if len(open_boxes) == 0:
            return bounds

        # Shrink each box to the part that can be feasible and reach the cutoff. Crossed corners mean that none can.
        lower, upper = self._narrow_by_propagation(models, boxes, open_boxes, cutoff)
        bounds.narrowed_boxes.lower[open_boxes] = lower
        bounds.narrowed_boxes.upper[open_boxes] = upper
        open_boxes = open_boxes[(lower <= upper).all(axis=1)]
        bounds.looseness[open_boxes] = self._attribute_looseness(models, open_boxes, n, cutoff)  # to choose a split
        if not np.isfinite(cutoff) or len(open_boxes) == 0:
            return bounds

        if self._row_groups:  # The problem has squared residuals or constraints.
            open_boxes = self._improve_by_lagrangian(bounds, models, open_boxes, n, cutoff)

        # Finally, minimize the convex part of a quadratic that lies below the objective itself.
        minorant = self._build_minorant(models, open_boxes, n)
        bounds.improve_affine_bounds(open_boxes, *_bound_by_convexity(minorant, n, cutoff))
        return bounds

    def _improve_by_lagrangian(
        self, bounds: BoxBounds, step_models: list[TaylorModel], boxes: np.ndarray, n: int, cutoff: float
    ) -> np.ndarray:
        """Improve the `bounds` in place, by a quadratic Lagrangian in `n` variables that lies below the objective.

        `step_models` holds the Taylor models of the computation, and `boxes` the indices of the boxes to treat.

        Return the indices of the boxes whose bound was still at most `cutoff` after the Lagrangian's affine bound.
        """
        lagrangian = self._build_lagrangian(step_models, boxes, n, cutoff)
        linear_terms = lagrangian.terms[:, :n]
        bounds.improve_affine_bounds(boxes, lagrangian.lower_bound, linear_terms)
        is_open = bounds.lower[boxes] <= cutoff
        open_boxes = boxes[is_open]

        # With constraints, the convex part of the Lagrangian may give a better bound.
        if self._constraint_groups:
            on_open_boxes = lagrangian._replace(center=lagrangian.center[is_open], terms=lagrangian.terms[is_open])
            bounds.improve_affine_bounds(open_boxes, *_bound_by_convexity(on_open_boxes, n, cutoff))
        return open_boxes

    def _bound_by_ranges(self, step_models: list[TaylorModel], boxes: Interval) -> BoxBounds:
        """Return the first bounds on the `boxes`, from the ranges of the objective and of the constraints alone.

        `step_models` has the Taylor model of each step of the schedule, with arrays of the shape (entries, boxes). The
        lower bound is infinite where the objective is defined nowhere or no point is feasible. The other fields get
        starting values, which later stages improve.
        """
        count, n = boxes.lower.shape
        objective = gather_operand_models(step_models, self._objective.operand)
        objective_lower = np.where(objective.defined == NOWHERE, np.inf, objective.range.lower)[0]
        lower = np.where(self._is_infeasible(step_models), np.inf, np.broadcast_to(objective_lower, count))

        steps = zip(self._schedule.steps, step_models, strict=True)
        numbers_per_box = sum(step.num_nodes * (len(model.terms) + _NUM_FIXED_ARRAYS) for step, model in steps)
        return BoxBounds(
            lower=lower,
            narrowed_boxes=boxes.map(np.ndarray.copy),
            affine_gradient=np.zeros((count, n)),
            affine_minimum=np.full(count, -np.inf),  # There is no affine bound yet.
            looseness=np.zeros((count, n)),
            midpoint_estimate=np.broadcast_to(objective.center[0] + objective.error[0], count),
            work_per_box=numbers_per_box,
        )

    def _select_limits(self, constraints: RowGroup) -> Interval:
        """Return the limits of a group of constraints as columns, which broadcast over boxes."""
        return self._limits.map(lambda limits: limits[constraints.positions, None])

    def _is_infeasible(self, step_models: list[TaylorModel]) -> np.ndarray:
        """Mark the boxes on which some constraint is violated, or has no value, at every point."""
        is_infeasible = np.zeros(1, bool)
        for group in self._constraint_groups:
            model = gather_operand_models(step_models, group.operand)
            limits = self._select_limits(group)
            is_outside = (model.range.lower > limits.upper) | (model.range.upper < limits.lower)
            is_infeasible = is_infeasible | (is_outside | (model.defined == NOWHERE)).any(axis=0)
        return is_infeasible

    def _narrow_by_propagation(
        self, step_models: list[TaylorModel], boxes: Interval, indices: np.ndarray, cutoff: float
    ) -> Interval:
        """Shrink some boxes to the part in which the constraints can hold and the objective can reach the cutoff."""
        up_to_cutoff = Interval(np.full((1, 1), -np.inf), np.full((1, 1), cutoff))
        allowed = [(self._objective.operand, up_to_cutoff)]
        allowed += [(group.operand, self._select_limits(group)) for group in self._constraint_groups]
        ranges = [model.range.map(lambda array: _select_boxes(array, indices)) for model in step_models]
        return narrow_boxes(self._schedule.steps, ranges, allowed, boxes.map(lambda corners: corners[indices]))

    def _build_minorant(self, step_models: list[TaylorModel], boxes: np.ndarray, n: int) -> _Minorant:
        """Lower the polynomial of the objective's Taylor model by its error, on the boxes with these indices."""
        monomials = _list_monomials([step_models[self._objective.operand.step_index]], n)
        model = _to_dense(step_models, [self._objective], boxes, monomials)
        center = _subtract_rounding(model.center - model.error, np.abs(model.center) + model.error, 1)
        return _Minorant(center[:, 0], model.terms[:, 0], monomials)

    def _build_lagrangian(self, step_models: list[TaylorModel], boxes: np.ndarray, n: int, cutoff: float) -> _Minorant:
        """Return a quadratic polynomial for each box that is below the objective at all feasible points.

        The objective is Σ weight · residual² + rest. For any multipliers λ, this Lagrangian is such a lower bound:

            rest + Σ λᵢ rowᵢ − ½ Σ hᵢλᵢ²

        The rows are the residuals, with h = 1 / (2 weight), and the constraints, with h = 0. The multipliers are chosen
        to lift the bound above `cutoff` if possible. All errors of the Taylor models are subtracted.

        `step_models` holds the Taylor models in `n` variables, and `boxes` the indices of the boxes to treat.
        """
        used_models = [step_models[group.operand.step_index] for group in (self._rest, *self._row_groups)]
        monomials = _list_monomials(used_models, n)

        # The rest is a single function, so its axis of functions is dropped.
        rest = _DenseModels(*(array[:, 0] for array in _to_dense(step_models, [self._rest], boxes, monomials)))
        rows = self._center_rows(_to_dense(step_models, self._row_groups, boxes, monomials))
        h = np.pad(1 / (2 * self._residual_weights), (0, len(self._limits.lower)))
        multipliers = self._choose_multipliers(rest, rows, h, n, cutoff)

        conjugates = np.sum(multipliers * (h * multipliers), axis=1) / 2
        row_minima = np.sum(multipliers * rows.center - np.abs(multipliers) * rows.error, axis=1)
        center = rest.center - rest.error + row_minima - conjugates
        terms = rest.terms + (multipliers[:, None] @ rows.terms)[:, 0]

        # The total magnitude of the summands bounds the rounding error of this computation.
        rest_magnitude = np.abs(rest.center) + np.abs(rest.terms).sum(axis=1) + rest.error
        magnitude = rest_magnitude + np.sum(np.abs(multipliers) * rows.magnitude, axis=1) + conjugates
        return _Minorant(_subtract_rounding(center, magnitude, len(h)), terms, monomials)

    def _center_rows(self, models: _DenseModels) -> _RowModels:
        """Return the Taylor models of the residuals and the constraints (the rows), prepared for the Lagrangian.

        A constraint says that its function minus some number within its limits is 0. So the midpoint of the limits is
        subtracted from the model's center, and their radius is added to its error. The residuals, which come first,
        stay as they are. Rows that cannot raise the bound are set to zero. The arrays have the axes (box, row), and
        `terms` a third one of monomials.
        """
        residual_count = len(self._residual_weights)

        # Intersect each constraint's limits with its range on the box.
        lower = np.maximum(models.lower[:, residual_count:], self._limits.lower)
        upper = np.minimum(models.upper[:, residual_count:], self._limits.upper)
        padding = ((0, 0), (residual_count, 0))
        midpoint, radius = (np.pad(array, padding) for array in Interval(lower, upper).midpoint_and_radius())

        center = models.center - midpoint
        error = models.error + radius
        variation = np.abs(models.terms).sum(axis=2)
        magnitude = np.abs(models.center) + np.abs(midpoint) + variation + error

        # A row whose error covers all the rest of it can be 0 at every point.
        is_useful = (magnitude < _MAX_MAGNITUDE) & (error < np.abs(center) + variation)
        return _RowModels(
            center=np.where(is_useful, center, 0),
            terms=np.where(is_useful[..., None], models.terms, 0),
            error=np.where(is_useful, error, 0),
            magnitude=np.where(is_useful, magnitude, 0),
        )

    def _choose_multipliers(
        self, rest: _DenseModels, rows: _RowModels, h: np.ndarray, n: int, cutoff: float
    ) -> np.ndarray:
        """Find multipliers of the `rows` for each box that lift the Lagrangian's bound above `cutoff` if possible.

        The Lagrangian is rest + Σ λᵢ rowᵢ − ½ Σ hᵢλᵢ², where `rest` and the rows are Taylor models: center + terms ·
        monomials ± error. The multipliers come from a convex relaxation in which each monomial is an independent
        variable in [−1, 1]. The first `n` monomials are the linear ones.
        """
        monomial_count = rows.terms.shape[2]

        # Choose the monomials that become variables: without constraints only those that occur in a row, and only the
        # linear ones if there are too many. The others count as errors.
        is_column = np.ones(monomial_count, bool)
        if not self._constraint_groups:
            is_column &= rows.terms.any(axis=(0, 1))
        if monomial_count > _MAX_RELAXATION_COLUMNS:
            is_column[n:] = False
        columns = np.flatnonzero(is_column)
        left_out = np.flatnonzero(~is_column)

        relaxation = ConvexRelaxation(
            g=rest.terms[:, columns],
            a=rows.terms[..., columns],
            c=rows.center,
            e=rows.error + np.abs(rows.terms[..., left_out]).sum(axis=2),
            h=np.broadcast_to(h, rows.center.shape),
        )
        # If the relaxation's minimum exceeds this target, the box's bound exceeds the cutoff.
        target = cutoff - rest.center + rest.error + np.abs(rest.terms[:, left_out]).sum(axis=1)
        return find_multipliers(relaxation, target)

    def _attribute_looseness(
        self, step_models: list[TaylorModel], boxes: np.ndarray, n: int, cutoff: float
    ) -> np.ndarray:
        """Score each of the `n` variables by how much nonlinearity it causes on each box, to choose the one to split.

        The objective is Σ weight · residual² + rest. The rest, each residual and each constraint get an importance from
        0 to 1. Each importance is then shared among the variables that cause the nonlinearity.

        `step_models` holds the Taylor models of the computation, and `boxes` the indices of the boxes to score.

        Return an array of the shape (boxes, n).
        """
        looseness = np.zeros((len(boxes), n))

        # Without residuals and constraints, the convex bound covers most of the quadratic terms, so they count less.
        quadratic_weight = 1.0 if self._row_groups else _CONVEX_WEIGHT
        for group in (self._rest, *self._row_groups):
            model = gather_operand_models(step_models, group.operand).map(lambda array: _select_boxes(array, boxes))
            nonlinearity = (
                np.fmin(model.error + quadratic_weight * model.quadratic_bound, _MAX_MAGNITUDE) + UNDERFLOW_ALLOWANCE
            )

            if group is not self._rest:
                importance = self._weigh_rows(model, group.positions, nonlinearity, cutoff)
            elif self._row_groups and np.isfinite(cutoff):
                importance = nonlinearity / (nonlinearity + abs(cutoff) + UNDERFLOW_ALLOWANCE)
            else:
                importance = np.ones((1, 1))

            fractions = model.attribute_to_variables(linear_weight=0.0, quadratic_weight=quadratic_weight)
            for variable, fraction in fractions.items():
                looseness[:, variable] += np.sum(importance * fraction, axis=0)
        return looseness

    def _weigh_rows(
        self, model: TaylorModel, positions: list[int], nonlinearity: np.ndarray, cutoff: float
    ) -> np.ndarray:
        """Rate from 0 to 1 how much the `nonlinearity` of some residuals or constraints loosens the bound on each box.

        `model` holds their Taylor models, and `positions` their indices in the list of all residuals and then all
        constraints. Both ratings are computed for every row, and the one that applies is selected. The result has the
        shape (rows, boxes).
        """
        row_indices = np.array(positions)[:, None]
        residual_count = len(self._residual_weights)

        # A residual's rating grows with its nonlinearity, and levels off at the size at which its square reaches the
        # cutoff.
        weights = np.pad(self._residual_weights, (0, len(self._limits.lower)), constant_values=1)
        critical_size = np.fmin(np.sqrt(abs(cutoff) / weights)[row_indices], _MAX_MAGNITUDE)
        of_residuals = nonlinearity / (nonlinearity + critical_size) / np.sqrt(max(residual_count, 1))

        # A constraint counts only where it may be violated, by its nonlinearity relative to the width of its range.
        limits = self._limits.map(lambda limits: np.pad(limits, (residual_count, 0))[row_indices])
        may_be_violated = (model.range.lower < limits.lower) | (model.range.upper > limits.upper)
        width = np.fmin(model.range.upper - model.range.lower, _MAX_MAGNITUDE)
        of_constraints = may_be_violated * nonlinearity / (nonlinearity + width)
        return np.where(row_indices < residual_count, of_residuals, of_constraints)


def _is_square(graph: ExpressionGraph, index: int) -> bool:
    node = graph.nodes[index]
    return node.operation == "power" and node.parameter == 2


def _list_monomials(models: Sequence[TaylorModel], n: int) -> list[Monomial]:
    """List the linear monomials of all n variables in their order, and then the quadratic ones that occur."""
    linear = [(index,) for index in range(n)]
    quadratic = {monomial for model in models for monomial in model.terms if len(monomial) == 2}
    return [*linear, *sorted(quadratic)]


def _select_boxes(array: np.ndarray, boxes: np.ndarray) -> np.ndarray:
    """Index the axis of the boxes in an array of a Taylor model, unless that axis is broadcast."""
    return array if array.shape[1] == 1 else array[:, boxes]


def _to_dense(
    step_models: list[TaylorModel], groups: list[RowGroup], boxes: np.ndarray, monomials: list[Monomial]
) -> _DenseModels:
    """Collect the Taylor models of some functions in dense arrays, for the boxes with the indices `boxes`.

    `step_models` holds the models of all steps of the computation. Each of the `groups` selects some functions from
    one step, and says which positions these functions get in the output.

    The returned arrays have the axes (box, function). The `terms` have a third axis for the `monomials`.
    """
    function_count = sum(len(group.positions) for group in groups)
    center, error, lower, upper = np.zeros((4, len(boxes), function_count))
    terms = np.zeros((len(monomials), function_count, len(boxes)))  # transposed, so that it is filled row by row
    column_of = {monomial: column for column, monomial in enumerate(monomials)}

    for operand, positions in groups:
        model = gather_operand_models(step_models, operand).map(lambda array: _select_boxes(array, boxes))
        center[:, positions] = model.center.T
        error[:, positions] = model.error.T
        lower[:, positions] = model.range.lower.T
        upper[:, positions] = model.range.upper.T
        for monomial, term in model.terms.items():
            terms[column_of[monomial], positions] = term
    return _DenseModels(center=center, terms=np.ascontiguousarray(terms.T), error=error, lower=lower, upper=upper)


def _bound_by_convexity(minorant: _Minorant, n: int, cutoff: float) -> tuple[np.ndarray, np.ndarray]:
    """Bound a quadratic in `n` variables from below on each box, by minimizing its convex part where that may pay off.

    The quadratic is center + terms · basis, in coordinates d ∈ [−1, 1]ⁿ. Its basis functions are the dᵢ, which come
    first, the products dᵢdⱼ, and 2dᵢ² − 1 for the squares. Only boxes whose bound could rise above `cutoff` are
    treated. The others keep the simple bound.

    **Returns:** the bound, and the gradient of an affine function that lies between the bound and the quadratic.
    """
    lower_bound = minorant.lower_bound
    gradient = minorant.terms[:, :n].copy()

    # No bound exceeds the value at the midpoint, where each basis function 2d² − 1 is −1.
    is_square = np.array([len(monomial) == 2 and monomial[0] == monomial[1] for monomial in minorant.monomials])
    midpoint_value = minorant.center - minorant.terms[:, is_square].sum(axis=1)
    magnitude = np.abs(minorant.center) + 4 * np.abs(minorant.terms).sum(axis=1)
    treated = np.flatnonzero((lower_bound <= cutoff) & (midpoint_value > cutoff) & (magnitude < _MAX_MAGNITUDE))
    is_linear = len(minorant.monomials) == n
    if n > _MAX_CONVEX_VARIABLES or is_linear or len(treated) == 0:
        return lower_bound, gradient

    hessian = _assemble_hessians(minorant.terms[treated, n:], minorant.monomials[n:], n)
    convex_bound, tangent = _bound_quadratic(
        midpoint_value[treated], minorant.terms[treated, :n], hessian, magnitude[treated], cutoff
    )

    is_better = convex_bound > lower_bound[treated]
    lower_bound[treated[is_better]] = convex_bound[is_better]
    gradient[treated[is_better]] = tangent[is_better]
    return lower_bound, gradient


def _assemble_hessians(coefficients: np.ndarray, monomials: list[Monomial], n: int) -> np.ndarray:
    """Return the n × n Hessian of a quadratic for each box, from a row of `coefficients` of its quadratic monomials.

    The monomial (i, j) stands for dᵢdⱼ. The monomial (i, i) stands for 2dᵢ² − 1, whose second derivative is 4.
    """
    rows, columns = np.transpose(monomials)
    entries = coefficients * np.where(rows == columns, 4, 1)
    hessians = np.zeros((len(coefficients), n, n))
    hessians[:, rows, columns] = entries
    hessians[:, columns, rows] = entries
    return hessians


def _bound_quadratic(
    constant: np.ndarray, gradient: np.ndarray, hessian: np.ndarray, magnitude: np.ndarray, cutoff: float
) -> tuple[np.ndarray, np.ndarray]:
    """Bound constant + gᵀd + ½ dᵀHd from below on d ∈ [−1, 1]ⁿ, for each box on the first axis.

    The Hessian is split as H = FFᵀ + N, into its convex part and a remainder. Any vector y then gives an affine bound:

        ½ dᵀHd ≥ yᵀFᵀd − ½ yᵀy + ½ dᵀNd

    `magnitude` is the size of the polynomial's terms, which bounds the rounding errors.

    Return the minimum and the gradient of the affine lower bound.
    """
    count, n = gradient.shape
    eigenvalues, eigenvectors = np.linalg.eigh(hessian)
    factor = eigenvectors * np.sqrt(np.maximum(eigenvalues, 0))[:, None]
    factor_transposed = np.ascontiguousarray(factor.transpose(0, 2, 1))

    # Each entry of N lowers ½ dᵀNd by at most half its magnitude, and a positive diagonal entry not at all.
    remainder = hessian - factor @ factor_transposed
    positive_diagonal = np.maximum(np.einsum("bii->bi", remainder), 0).sum(axis=1)
    concave_loss = (np.abs(remainder).sum(axis=(1, 2)) - positive_diagonal) / 2

    # Choose y as the multipliers of min gᵀd + ½‖Fᵀd‖². The search may stop once the bound exceeds `cutoff`.
    zeros = np.zeros((count, n))
    relaxation = ConvexRelaxation(g=gradient, a=factor_transposed, c=zeros, e=zeros, h=zeros + 1)
    y = find_multipliers(relaxation, target_bound=cutoff - constant + concave_loss)

    tangent = gradient + (factor @ y[..., None])[..., 0]
    bound = constant - concave_loss - np.sum(y * y, axis=1) / 2 - np.abs(tangent).sum(axis=1)
    magnitude = magnitude + np.sum((np.abs(factor).sum(axis=1) + np.abs(y)) ** 2, axis=1)
    return _subtract_rounding(bound, magnitude, n * n + 2 * n), tangent
