"""A compiled trust-region interior-point method: min f with h(v) = 0 and bounds, for v = (x, slacks).

It is the method for constraints inside `jit` and `vmap`, and the second one on the host.

Solves min f(x) subject to l ≤ x ≤ u and a ≤ c(x) ≤ b. Each inequality gets a slack s = c(x) between its limits, so that
with v = (x, s) only equations h(v) = 0 and bounds are left. A barrier keeps v off its bounds, and falls to 0:

    φ(v) = f(x) − μ Σ log(v − l) − μ Σ log(u − v)

A step solves the Newton system of the Lagrangian φ + λᵀh where that is convex along the constraints and the step short
enough. Elsewhere it is the sum of a step toward the constraints and the minimum of the quadratic model along them,
within a ball in which the model is trusted. So it leaves strict saddles, and takes constraints that depend on each
other. A step is accepted if φ + ν‖h‖ falls.

| symbol | name                                                                        |
|--------|-----------------------------------------------------------------------------|
| μ, ν   | `barrier`, `penalty`                                                        |
| λ      | `multipliers`                                                               |
| z      | `forces`, the bound multipliers, about μ/(v − l)                            |

Source: R. H. Byrd, M. E. Hribar and J. Nocedal, *An Interior Point Algorithm for Large-Scale Nonlinear Programming*,
SIAM J. Optim. 9 (1999); A. Wächter and L. T. Biegler, *On the Implementation of an Interior-Point Filter Line-Search
Algorithm for Large-Scale Nonlinear Programming*, Math. Program. 106 (2006), for the bound multipliers.
"""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, Bool, Float, Int, PyTree

from ...core.algorithms.solver import Solver, State
from ...core.arrays import trees
from ...core.errors import InputError
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.running.chunk import select_tree
from ...core.running.stopping import StoppingRule
from ...parts.trust_region import boundary_step, next_radius
from ..certificate.rule import default_tolerance, is_gain_negligible, is_step_short
from .batched_cond import rarely, step_where

__all__ = ["InteriorPoint"]

MAX_VARIABLES = 5000  # slacks included: the step needs dense matrices
SHORT_RELATIVE_STEP = 1e-2  # a step, relative to the point, after which the curvature before it still holds
_MIN_REDUCTION_RATIO = 1e-4  # η: the least ratio of actual to predicted reduction at which a step is accepted
_NORMAL_FRACTION = 0.8  # ζ of Byrd et al.: the part of the radius for the step toward the constraints
_BOUND_PUSH = 1e-2  # κ₁ of Wächter and Biegler: the relative distance of a start from its bounds
_BOUNDARY_MARGIN = 0.005  # 1 − τ of Byrd et al.: the fraction of the distance to a bound that a step leaves
_BARRIER_FACTOR = 0.2  # their θ: the largest ratio of two barriers
_MULTIPLIER_RANGE = 1e10  # κ_Σ: by how much z may differ from μ/(v − l)
_COMPLEMENTARITY_FACTOR = 10.0  # κ_ε: by how many times μ the products z (v − l) may differ from it when it falls
_PENALTY_MARGIN = 0.3  # ρ of Byrd et al.: the part of the predicted reduction of ν‖h‖ that a rise of φ must leave
_MAX_SCALING_ERROR = 100.0  # by how much ν and the units of the violations may be too large at the end
_MAX_RESCALINGS = 4  # how often they are measured again


class Point(NamedTuple):
    """The point `place` = v = (x, s), with f, h and their first derivatives there. Checkpoints have these names."""

    place: Float[Array, " n"]
    value: Float[Array, ""]
    gradient: Float[Array, " n"]
    violation: Float[Array, " m"]
    jacobian: Float[Array, "m n"]


class BarrierModel(NamedTuple):
    """The quadratic model of φ and the linear one of h, for steps multiplied by `scale`.

    `scaled_point_norm` is the size of the point in these coordinates.
    """

    hessian: Float[Array, "n n"]
    jacobian: Float[Array, "m n"]
    gradient: Float[Array, " n"]
    violation: Float[Array, " m"]
    scale: Float[Array, " n"]
    scaled_point_norm: Float[Array, ""]


class CompositeStep(NamedTuple):
    """A step in scaled coordinates. `pseudoinverse` maps a violation to the shortest step that causes it."""

    change: Float[Array, " n"]
    multipliers: Float[Array, " m"]
    pseudoinverse: Float[Array, "n m"]
    radius: Float[Array, ""]
    on_boundary: Bool[Array, ""]


class _Prediction(NamedTuple):
    """What the model predicts for the fraction of a step that stays within the bounds."""

    directional_derivative: Float[Array, ""]  # of φ along the whole step
    penalty: Float[Array, ""]  # ν, raised so that the merit falls
    reduction: Float[Array, ""]  # of the merit φ + ν‖h‖


class _Trial(NamedTuple):
    """The end of a step with the multipliers there, and the result of its test."""

    point: Point
    multipliers: Float[Array, " m"]
    bound_multipliers: Float[Array, "2 n"]
    change: Float[Array, " n"]  # the whole step, in the user's units
    on_boundary: Bool[Array, ""]
    is_accepted: Bool[Array, ""]
    is_unmeasurable: Bool[Array, ""]  # whether the predicted reduction is within `merit_error`
    merit_error: Float[Array, ""]
    penalty: Float[Array, ""]
    radius: Float[Array, ""]  # for the next step


class _Bounds(NamedTuple):
    """The bounds of v, infinite where there is none."""

    lower: Float[Array, " n"]
    upper: Float[Array, " n"]

    @property
    def is_free(self) -> Bool[Array, " n"]:
        """The mask of the coordinates that are not fixed."""
        return self.lower < self.upper

    def distances(self, v: Array) -> Float[Array, "2 n"]:
        """Return the distances to the lower and the upper bounds; infinite without one, or for a fixed coordinate."""
        return jnp.where(self.is_free, jnp.stack([v - self.lower, self.upper - v]), jnp.inf)


class InteriorPointState(State):
    """The state of the method.

    **Fields:**
    - `here`: the point with its slacks and its first derivatives.
    - `forces`: the multipliers of the lower and of the upper bounds.
    - `weights`: the factors that give each violation the size 1, measured at the start and where the run would end.
    - `renewals`: how often the run continued with new weights.
    """

    here: Point
    multipliers: Float[Array, " m"]
    forces: Float[Array, "2 n"]
    weights: Float[Array, " m"]
    radius: Float[Array, ""]
    barrier: Float[Array, ""]
    first_barrier: Float[Array, ""]
    penalty: Float[Array, ""]
    renewals: Int[Array, ""]
    first_value: Float[Array, ""]
    stationarity: Float[Array, ""]
    infeasibility: Float[Array, ""]

    @property
    def at_end(self) -> tuple[Array, Array, Array]:
        """The point with its slacks, the multipliers and the forces."""
        return self.here.place, self.multipliers, self.forces

    @property
    def has_given_up(self) -> Bool[Array, ""]:
        """Whether the radius has collapsed at a point that is not stationary."""
        return self.radius == 0

    @property
    def is_feasible(self) -> Bool[Array, ...]:
        """Whether the constraints hold as closely as a certificate asks, for one state or for each of a sweep."""
        tolerance = default_tolerance(float(jnp.finfo(self.weights.dtype).eps))
        return jnp.all(jnp.abs(self.weights * self.here.violation) <= tolerance, axis=-1)


class InteriorPoint(Solver):
    """See the module's docstring. The bounds of x are flat vectors, infinite where there is none, or both None."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp", "constraint"})
    takes_few_steps: ClassVar[bool] = True

    lower: ArrayLike | None = None
    upper: ArrayLike | None = None

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`

    def check(self, problem: Problem, x: PyTree) -> None:
        assert isinstance(problem, Constrained)
        if (n := trees.flat_size(x) + len(problem.inequalities)) > MAX_VARIABLES:
            got = f"{n} variables and inequalities"
            raise InputError("x0", got, expected=f"at most {MAX_VARIABLES}, whose matrices are dense")

    # ---- the problem of x and its slacks -----------------------------------------------------------

    def bounds(self, problem: Constrained, flat_point: Array) -> tuple[Array, Array]:
        """Return the lower and the upper bounds of v, for the flat point x."""
        infinite = jnp.full_like(flat_point, jnp.inf)
        lower = -infinite if self.lower is None else self.lower
        upper = infinite if self.upper is None else self.upper
        inequalities = jnp.asarray(problem.inequalities, jnp.int32)
        slack_lower, slack_upper = (
            jnp.asarray(limit, flat_point.dtype)[inequalities] for limit in (problem.least, problem.most)
        )
        return jnp.concatenate([lower, slack_lower]).astype(flat_point.dtype), jnp.concatenate(
            [upper, slack_upper]
        ).astype(flat_point.dtype)

    def _evaluate(self, problem: Constrained, v: Array, template: PyTree) -> Point:
        """Compute f, h and their first derivatives at v. `template` is a point with the structure of x."""
        n = trees.flat_size(template)
        slack_gradient = jnp.zeros(len(problem.inequalities), v.dtype)
        value, gradient = problem.value_and_gradient(trees.unflatten(v[:n], template))
        gradient = jnp.concatenate([trees.flatten(gradient).astype(v.dtype), slack_gradient])
        violation = problem.violation(v, template)
        jacobian = problem.slack_jacobian(v, template)
        return Point(v, jnp.asarray(value, v.dtype), gradient, violation, jacobian)

    def lagrangian_gradient_and_violation(
        self, problem: Constrained, v: Array, multipliers: Array, template: PyTree
    ) -> tuple[Array, Array]:
        """The gradient of f + λᵀh with respect to v, and h(v)."""
        n = trees.flat_size(template)
        inequalities = jnp.asarray(problem.inequalities, jnp.int32)
        gradient = problem.lagrangian_gradient(trees.unflatten(v[:n], template), multipliers)[2]
        return jnp.concatenate([gradient, -multipliers[inequalities]]), problem.violation(v, template)

    # ---- the run -----------------------------------------------------------------------------------

    def init(self, problem: Any, x: PyTree, *, key: Array | None) -> InteriorPointState:
        """Return the first state: `x` strictly inside its bounds, with multipliers and a barrier parameter.

        The method's variables are v = (x, slacks), and each slack starts at the value of its inequality. `weights`
        scale each constraint to the size 1. In the state, `here` is the point with its derivatives, and `forces` are
        the bound multipliers.
        """
        flat_x = trees.flatten(x)
        lower, upper = self.bounds(problem, flat_x)
        constraint_values = problem.constraint(x).astype(flat_x.dtype)
        inequalities = jnp.asarray(problem.inequalities, jnp.int32)
        weights = _violation_weights(problem, flat_x, constraint_values, problem.jacobian(x))

        v = jnp.concatenate([flat_x, constraint_values[inequalities]])
        sizes = _coordinate_sizes(problem, v, weights)
        point = self._evaluate(problem, _move_strictly_inside(v, lower, upper, sizes), x)
        multipliers = -jnp.linalg.lstsq(point.jacobian.T, point.gradient)[0]  # least squares for ∇f + Jᵀλ = 0
        barrier, bound_multipliers = _choose_first_barrier(problem, point, multipliers, lower, upper, sizes)

        zero = jnp.zeros((), flat_x.dtype)
        state = InteriorPointState(
            x=x,
            calls=Calls(gradient=1, constraint=1, hvp=0, value=0),
            here=point,
            multipliers=multipliers,
            forces=bound_multipliers,
            weights=weights,
            radius=zero + jnp.inf,  # no limit yet
            barrier=barrier,
            first_barrier=barrier,
            penalty=zero,
            renewals=jnp.int32(0),
            first_value=point.value,
            stationarity=zero,  # this and the next are filled in below
            infeasibility=zero,
            done=jnp.bool_(False),
        )
        return self._with_metrics(problem, state)

    def _with_metrics(self, problem: Constrained, state: InteriorPointState) -> InteriorPointState:
        """Return the state with its reported fields: x without the slacks, value, stationarity and infeasibility.

        `state.here` is the current point, whose `place` is v = (x, slacks), and `state.forces` are the bound
        multipliers. `problem.least` and `problem.most` are the limits of the constraints.
        """
        point = state.here
        n = trees.flat_size(state.x)
        dual_residual = _dual_residual(point, state.multipliers, state.forces)
        constraint_values = _constraint_values(problem, point)
        lower, upper = (jnp.asarray(limit, constraint_values.dtype) for limit in (problem.least, problem.most))
        return dataclasses.replace(
            state,
            x=trees.unflatten(point.place[:n], state.x),
            value=point.value,
            stationarity=jnp.linalg.norm(dual_residual),
            infeasibility=jnp.linalg.norm(constraint_values - jnp.clip(constraint_values, lower, upper)),
        )

    def step(self, problem: Any, state: InteriorPointState, *, key: Array | None) -> InteriorPointState:
        return step_where(~state.done, InteriorPoint.advance, state, self, problem)

    def advance(self, problem: Constrained, state: InteriorPointState) -> InteriorPointState:
        """Take one trust-region step, lower the barrier parameter if its problem is solved, and test for convergence.

        In the state, `here` is the current point and its `place` the vector v = (x, slacks). `forces` are the bound
        multipliers, `weights` scale the violations to the size 1, and `penalty` is their factor in the merit function.
        A rejected step changes the radius but not the point.
        """
        n = trees.flat_size(state.x)
        bounds = _Bounds(*self.bounds(problem, trees.flatten(state.x)))
        model = self._build_model(problem, state, bounds.distances(state.here.place), bounds.is_free)
        trial = self._try_step(problem, state, model, bounds)
        is_settled, lowers_barrier, barrier = _update_barrier(state, trial, model.scale, bounds)

        # The run ends if the barrier problem is solved and the barrier cannot fall, after a step that is short and
        # inside the radius, or whose gain is lost in rounding. A step at the radius may hide a large gradient, and a
        # long one may land on a saddle.
        is_short = ~trial.on_boundary & (
            jnp.linalg.norm(trial.change) <= SHORT_RELATIVE_STEP * jnp.linalg.norm(trial.point.place)
        )
        would_end = is_settled & ~lowers_barrier & (trial.is_unmeasurable | is_short)

        point, multipliers, bound_multipliers = select_tree(
            trial.is_accepted,
            (trial.point, trial.multipliers, trial.bound_multipliers),
            (state.here, state.multipliers, state.forces),
        )

        # A penalty or weights that were measured at a far start make real progress look like rounding errors. So before
        # the run ends they are measured again, and if they were far off it goes on with the new ones.
        weights = _violation_weights(
            problem, point.place[:n], _constraint_values(problem, point), point.jacobian[:, :n]
        )
        lagrangian_scale = _value_scale(state) + jnp.linalg.norm(multipliers / weights)
        has_stale_penalty = (lagrangian_scale > 0) & (state.penalty > _MAX_SCALING_ERROR * lagrangian_scale)
        has_stale_weights = jnp.any(weights > _MAX_SCALING_ERROR * state.weights)
        renews = would_end & (has_stale_penalty | has_stale_weights) & (state.renewals < _MAX_RESCALINGS)
        done = would_end & ~renews

        # With a collapsed radius, steps predict only rounding errors, whatever the gradient is. If the point is not
        # stationary, the final radius is set to exactly 0 to report that the method has given up.
        dual_residual = (
            jnp.where(bounds.is_free, _dual_residual(point, multipliers, bound_multipliers), 0) / model.scale
        )
        is_stuck = trial.on_boundary & ~_is_stationary(
            dual_residual, model.scale, _value_scale(state), lagrangian_scale
        )
        final_radius = jnp.where(is_stuck, 0, jnp.maximum(trial.radius, jnp.finfo(trial.radius.dtype).tiny))

        state = dataclasses.replace(
            state,
            calls=state.calls + Calls(gradient=1, constraint=3, hvp=n, value=2),
            here=point,
            multipliers=multipliers,
            forces=bound_multipliers,
            radius=jnp.where(done, final_radius, trial.radius),
            barrier=barrier,
            penalty=jnp.where(lowers_barrier | renews, 0, trial.penalty),
            weights=jnp.where(would_end, weights, state.weights),
            renewals=state.renewals + renews,
            done=done,
        )
        return self._with_metrics(problem, state)

    def _try_step(
        self, problem: Constrained, state: InteriorPointState, model: BarrierModel, bounds: _Bounds
    ) -> _Trial:
        """Compute a step, test it by the merit φ + ν‖h‖ (barrier function and violation), and choose a radius."""
        point = state.here
        n = trees.flat_size(state.x)

        # Shorten the step so that it does not quite reach the bounds.
        step = _composite_step(model, state.radius)
        change = step.change / model.scale
        distances = bounds.distances(point.place)
        margin = jnp.minimum(_BOUNDARY_MARGIN, 0.1 * _barrier_progress(state))
        fraction = _fraction_to_boundary(distances, change, margin)
        slope, penalty, predicted = _predict_merit_reduction(model, step, fraction, state.penalty, _value_scale(state))

        def merit(v: Array, value: Array, violation: Array) -> Array:
            distances = bounds.distances(v)
            logarithms = jnp.where(jnp.isfinite(distances), jnp.log(distances), 0)
            return value - state.barrier * jnp.sum(logarithms) + penalty * jnp.linalg.norm(violation)

        def evaluate_merit(v: Array) -> tuple[Array, Array]:
            """Return the merit at v, and the weighted violation there."""
            value = jnp.asarray(problem.value(trees.unflatten(v[:n], state.x)), v.dtype)
            violation = problem.violation(v, state.x) * state.weights
            return merit(v, value, violation), violation

        # If the step gains much less than predicted, try a second-order correction for the constraints' curvature.
        current_merit = merit(point.place, point.value, model.violation)
        plain_v = point.place + fraction * change
        plain_merit, violation = evaluate_merit(plain_v)
        corrected_v = plain_v - step.pseudoinverse @ violation / model.scale
        corrected_merit, _ = evaluate_merit(corrected_v)
        is_poor = ~((current_merit - plain_merit) >= 0.25 * predicted)
        uses_correction = is_poor & (corrected_merit < jnp.where(jnp.isfinite(plain_merit), plain_merit, jnp.inf))
        new_v = jnp.where(uses_correction, corrected_v, plain_v)
        new_merit = jnp.where(uses_correction, corrected_merit, plain_merit)

        # Accept or reject it. The weighted violations have size 1, so their errors count by the penalty.
        eps = jnp.finfo(point.place.dtype).eps
        merit_error = 10 * eps * (_value_scale(state) + state.barrier * bounds.is_free.size + penalty)
        is_unmeasurable = ~(predicted > merit_error)
        ratio = jnp.where(is_unmeasurable, 1, (current_merit - new_merit) / predicted)
        new_point = self._evaluate(problem, new_v, state.x)
        has_derivatives = jnp.all(jnp.isfinite(new_point.gradient)) & jnp.all(jnp.isfinite(new_point.jacobian))
        is_better = (
            jnp.isfinite(new_merit) & (ratio > _MIN_REDUCTION_RATIO) & (new_merit <= current_merit + merit_error)
        )
        is_accepted = has_derivatives & is_better

        length = fraction * jnp.linalg.norm(step.change)
        ratio = jnp.where(is_accepted, ratio, -1)
        radius = next_radius(step.radius, length, step.on_boundary, ratio, fraction * slope, new_merit - current_merit)
        new_distances = bounds.distances(new_v)
        bound_multipliers = _next_bound_multipliers(
            state.forces, state.barrier, distances, new_distances, change, margin
        )
        return _Trial(
            point=new_point,
            multipliers=state.multipliers + fraction * (step.multipliers * state.weights - state.multipliers),
            bound_multipliers=bound_multipliers,
            change=change,
            on_boundary=step.on_boundary,
            is_accepted=is_accepted,
            is_unmeasurable=is_unmeasurable,
            merit_error=merit_error,
            penalty=penalty,
            radius=radius,
        )

    def _build_model(
        self, problem: Constrained, state: InteriorPointState, distances: Array, is_free: Array
    ) -> BarrierModel:
        """Build the quadratic model of the barrier problem at the current point, scaled to curvatures of about 1.

        The coordinates are v = (x, slacks). `distances` has a row for their lower and one for their upper bounds, as
        have the bound multipliers `state.forces`. `is_free` marks the coordinates that are not fixed. The constraints
        are scaled by `state.weights`.
        """
        point = state.here
        eps = jnp.finfo(point.place.dtype).eps
        gradient = point.gradient - state.barrier / distances[0] + state.barrier / distances[1]
        hessian = problem.lagrangian_hessian(state.x, state.multipliers).astype(gradient.dtype)
        hessian = jnp.pad(hessian, (0, gradient.size - len(hessian)))  # the slacks have no curvature of their own
        barrier_curvature = jnp.sum(state.forces / distances, axis=0)  # in its primal-dual form
        hessian = hessian + jnp.diag(barrier_curvature)

        # A coordinate without curvature is expected to move by its own size at most.
        sizes = _coordinate_sizes(problem, point.place, state.weights)
        curvature = jnp.maximum(jnp.abs(jnp.diagonal(hessian)), jnp.abs(gradient) / sizes)
        scale = jnp.sqrt(jnp.maximum(curvature, eps * jnp.max(curvature)))
        scale = jnp.where(is_free & (scale > 0), scale, 1)

        # A fixed coordinate gets unit curvature and no derivatives, so that no step moves it.
        hessian = jnp.where(jnp.outer(is_free, is_free), hessian / jnp.outer(scale, scale), jnp.eye(scale.size))
        gradient = jnp.where(is_free, gradient / scale, 0)
        jacobian = jnp.where(is_free, point.jacobian / scale, 0) * state.weights[:, None]
        size = jnp.maximum(jnp.linalg.norm(scale * sizes), jnp.linalg.norm(gradient))
        return BarrierModel(hessian, jacobian, gradient, state.weights * point.violation, scale, size)


def _choose_first_barrier(
    problem: Constrained, point: Point, multipliers: Array, lower: Array, upper: Array, sizes: Array
) -> tuple[Array, Array]:
    """Return the first barrier parameter μ, and the bound multipliers μ / distance that go with it.

    μ is a tenth of the Lagrangian's mean change on the way from the point to a bound, to first order, and 0 without
    bounds. `point.place` is v = (x, slacks), with the bounds `lower` and `upper` and the typical magnitudes `sizes`.
    The multipliers have a row for the lower and one for the upper bounds.
    """
    distances = jnp.stack([point.place - lower, upper - point.place])
    free = lower < upper
    has_bound = jnp.isfinite(distances) & free
    derivatives = jnp.abs(point.gradient + multipliers @ point.jacobian)

    total_change = jnp.sum(jnp.where(has_bound, derivatives * distances, 0))

    # A curved inequality, such as a ball, also limits the coordinates without bounds. They count with their sizes.
    if problem.inequalities:
        is_unbounded = free & ~jnp.any(has_bound, axis=0)
        total_change += jnp.sum(jnp.where(is_unbounded, derivatives * sizes, 0))

    num_bounds = jnp.maximum(jnp.sum(has_bound), 1)
    eps = jnp.finfo(point.place.dtype).eps
    min_barrier = eps**0.5 * jnp.maximum(jnp.abs(point.value), eps)
    barrier = jnp.maximum(0.1 * total_change / num_bounds, min_barrier)
    barrier = jnp.where(jnp.any(has_bound), barrier, 0)
    return barrier, jnp.where(has_bound, barrier / distances, 0)


def _value_scale(state: InteriorPointState) -> Array:
    """Return the size of the objective. Below ε² times its first value, nothing is left of it."""
    eps = jnp.finfo(state.here.place.dtype).eps
    return jnp.maximum(jnp.abs(state.here.value), eps**2 * jnp.abs(state.first_value))


def _barrier_progress(state: InteriorPointState) -> Array:
    """Return √(μ / μ₀), which falls from 1 to 0 over the run; 0 without a barrier."""
    return jnp.sqrt(state.barrier / jnp.where(state.barrier > 0, state.first_barrier, 1))


def _update_barrier(
    state: InteriorPointState, trial: _Trial, scale: Array, bounds: _Bounds
) -> tuple[Array, Array, Array]:
    """Lower the barrier parameter μ if the trial point solves its problem, or if steps gain only rounding errors.

    Return three arrays: whether either holds (the problem is settled), whether μ is lowered, and its new value. It is
    not lowered once it has reached its minimum. `scale` holds the square roots of the model's curvatures, and
    `trial.point.place` is v = (x, slacks).
    """
    barrier = state.barrier
    distances = bounds.distances(trial.point.place)
    has_bound = jnp.isfinite(distances)
    num_bounds = jnp.sum(has_bound)

    # What can still be gained must be below the barrier's own effect. And for each bound multiplier z, the product z ·
    # distance must be near μ.
    dual_residual = _dual_residual(trial.point, trial.multipliers, trial.bound_multipliers) / scale
    remaining_gain = jnp.sum(jnp.where(bounds.is_free, dual_residual, 0) ** 2) / 2
    remaining_gain += trial.penalty * jnp.linalg.norm(trial.point.violation * state.weights)
    has_small_gain = remaining_gain <= jnp.maximum(barrier * num_bounds, trial.merit_error)
    complementarity = trial.bound_multipliers * jnp.where(has_bound, distances, 0) - barrier
    is_centered = jnp.max(jnp.where(has_bound, jnp.abs(complementarity), 0)) <= _COMPLEMENTARITY_FACTOR * barrier
    is_settled = (trial.is_accepted & has_small_gain & is_centered) | trial.is_unmeasurable

    # The smallest μ changes the value by only a rounding error. On the way there, μ falls ever faster.
    eps = jnp.finfo(trial.point.place.dtype).eps
    value_error = 10 * eps * jnp.maximum(_value_scale(state), eps * jnp.abs(state.first_value))
    min_barrier = value_error / jnp.maximum(num_bounds, 1)
    is_lowered = is_settled & (barrier > min_barrier)
    lower_barrier = jnp.maximum(jnp.minimum(_BARRIER_FACTOR, _barrier_progress(state)) * barrier, min_barrier)
    return is_settled, is_lowered, jnp.where(is_lowered, lower_barrier, barrier)


def _fraction_to_boundary(distances: Array, change: Array, margin: Array) -> Array:
    """Return the largest fraction of a change, at most 1, that leaves this `margin` of each distance to a bound."""
    to_lower, to_upper = distances
    fractions = jnp.where(change < 0, to_lower / -change, jnp.where(change > 0, to_upper / change, jnp.inf))
    return jnp.minimum(1, (1 - margin) * jnp.min(fractions))


def _predict_merit_reduction(
    model: BarrierModel, step: CompositeStep, fraction: Array, penalty: Array, value_scale: Array
) -> _Prediction:
    """Predict the reduction of the merit φ + ν‖h‖ for a fraction of a step.

    The penalty ν is raised until a step toward the constraints counts as progress. If it is still 0, it becomes the
    size of the objective, `value_scale`.
    """
    slope = jnp.vdot(model.gradient, step.change)
    curvature = jnp.vdot(step.change, model.hessian @ step.change)
    value_reduction = -(fraction * slope + fraction**2 / 2 * curvature)
    remaining_violation = jnp.linalg.norm(model.violation + fraction * model.jacobian @ step.change)
    violation_reduction = jnp.linalg.norm(model.violation) - remaining_violation

    usable_reduction = (1 - _PENALTY_MARGIN) * jnp.where(violation_reduction > 0, violation_reduction, jnp.inf)
    min_penalty = -value_reduction / usable_reduction
    penalty = jnp.where(min_penalty > penalty, 2 * min_penalty, penalty)
    penalty = jnp.where(penalty > 0, penalty, jnp.where(value_scale > 0, value_scale, 1))
    return _Prediction(slope, penalty, value_reduction + penalty * violation_reduction)


def _dual_residual(point: Point, multipliers: Array, bound_multipliers: Array) -> Array:
    """Return the gradient of the Lagrangian with respect to v, with the multipliers of the bounds."""
    return point.gradient + multipliers @ point.jacobian - bound_multipliers[0] + bound_multipliers[1]


def _is_stationary(dual_residual: Array, scale: Array, value_scale: Array, lagrangian_scale: Array) -> Array:
    """Whether a step against the scaled dual residual would gain nothing, or would be short beside a value near 0."""
    tolerance = default_tolerance(float(jnp.finfo(dual_residual.dtype).eps))
    gain = jnp.vdot(dual_residual, dual_residual) / 2
    is_short = is_step_short(dual_residual / scale, jnp.zeros_like(dual_residual), tolerance)
    is_beside_zero = is_short & (gain >= 0.1 * value_scale)
    return jnp.asarray(is_gain_negligible(gain, lagrangian_scale, tolerance) | is_beside_zero)


def _constraint_values(problem: Constrained, point: Point) -> Array:
    """Return c(x), which is the violation plus the limit of an equation or the slack of an inequality."""
    inequalities = jnp.asarray(problem.inequalities, jnp.int32)
    slacks = point.place[point.place.size - inequalities.size :]
    return point.violation + jnp.asarray(problem.least, slacks.dtype).at[inequalities].set(slacks)


def _violation_weights(problem: Constrained, flat_point: Array, values: Array, jacobian: Array) -> Array:
    """Return one over the size of each constraint.

    That is the largest of its value, its finite limits, and its change when every coordinate moves by its own size.
    """
    sizes = jnp.linalg.norm(jacobian * jnp.maximum(jnp.abs(flat_point), 1), axis=1).astype(flat_point.dtype)
    for numbers in (values, problem.least, problem.most):
        sizes = jnp.maximum(sizes, jnp.where(jnp.isfinite(numbers), jnp.abs(numbers), 0).astype(flat_point.dtype))
    return 1 / jnp.where(sizes > 0, sizes, 1)


def _next_bound_multipliers(
    z: Array, barrier: Array, distances: Array, new_distances: Array, change: Array, margin: Array
) -> Array:
    """Take Newton's step for the bound multipliers z, keeping them positive and near μ / distance."""
    z_step = barrier / distances - z * (1 + jnp.stack([change, -change]) / distances)
    max_fraction = jnp.min(jnp.where(z_step < 0, -z / z_step, jnp.inf))
    z = z + jnp.minimum(1, (1 - margin) * max_fraction) * z_step
    return jnp.clip(z, barrier / (_MULTIPLIER_RANGE * new_distances), _MULTIPLIER_RANGE * barrier / new_distances)


def _coordinate_sizes(problem: Constrained, v: Array, weights: Array) -> Array:
    """The size of each coordinate, at least 1, and of each slack, at least that of its constraint."""
    slacks = 1 / weights[jnp.asarray(problem.inequalities, jnp.int32)]
    return jnp.maximum(jnp.abs(v), jnp.ones_like(v).at[v.size - slacks.size :].set(slacks))


def _move_strictly_inside(v: Array, lower: Array, upper: Array, sizes: Array) -> Array:
    """Move the iterate strictly inside its bounds."""
    margin = _BOUND_PUSH * jnp.where(jnp.isfinite(upper - lower), upper - lower, sizes)
    return jnp.where(lower < upper, jnp.clip(v, lower + margin, upper - margin), lower)


def _composite_step(model: BarrierModel, radius: Array) -> CompositeStep:
    """Return the step that removes the linearized violation and minimizes the quadratic model, within the `radius`.

    Where the model is convex along the constraints, this is Newton's step of the KKT system, cut off at the radius. Two
    Cholesky factorizations give it: of M = H + JᵀJ, and of the Schur complement J M⁻¹ Jᵀ. If one fails, Byrd and
    Omojokun's step is taken instead. `rarely` computes that only for the members of a batch that need it.
    """
    hessian, jacobian, gradient, violation, _, _ = model

    # Adding JᵀJ to H can make it positive definite, and only shifts the multipliers by the violation.
    factor = jax.scipy.linalg.cho_factor(hessian + jacobian.T @ jacobian, lower=True)
    solutions = jax.scipy.linalg.cho_solve(factor, jnp.concatenate([jacobian.T, gradient[:, None]], axis=1))
    solved_normals, solved_gradient = solutions[:, :-1], solutions[:, -1]  # M⁻¹Jᵀ and M⁻¹g
    schur_factor = jax.scipy.linalg.cho_factor(jacobian @ solved_normals, lower=True)
    shifted_multipliers = jax.scipy.linalg.cho_solve(schur_factor, violation - jacobian @ solved_gradient)
    change = -solved_gradient - solved_normals @ shifted_multipliers
    pseudoinverse = jax.scipy.linalg.cho_solve(schur_factor, solved_normals.T).T  # M⁻¹Jᵀ (J M⁻¹ Jᵀ)⁻¹, for corrections

    length = jnp.linalg.norm(change)
    change = change * jnp.minimum(1, radius / jnp.where(length > 0, length, 1))
    newton_step = CompositeStep(
        change, shifted_multipliers - violation, pseudoinverse, radius, on_boundary=length > radius
    )

    # A failed factorization gives NaN. Without curvature, rounding errors may pass for a factor.
    has_factors = jnp.isfinite(length) & jnp.all(jnp.isfinite(pseudoinverse)) & jnp.any(hessian != 0)
    return rarely(~has_factors, _byrd_omojokun_step, newton_step, model, radius)


def _byrd_omojokun_step(model: BarrierModel, radius: Array) -> CompositeStep:
    """Return Byrd and Omojokun's trust-region step, which needs neither a convex model nor independent constraints.

    It is the sum of a normal step toward the linearized constraints, within a fraction of the `radius`, and a
    tangential step that minimizes the quadratic model along them, within the rest. An infinite radius is replaced by
    the size of the point.
    """
    hessian, jacobian, gradient, violation, _, size = model
    n = gradient.size
    eps = jnp.finfo(gradient.dtype).eps
    radius = jnp.where(jnp.isfinite(radius), radius, size)

    # The truncated SVD allows for constraints that depend on each other.
    left, singular_values, right = jnp.linalg.svd(jacobian, full_matrices=False)
    cutoff = n * eps * singular_values[0] if singular_values.size else 0
    is_nonzero = singular_values > cutoff
    right = jnp.where(is_nonzero[:, None], right, 0)
    inverse_values = jnp.where(is_nonzero, 1 / jnp.where(is_nonzero, singular_values, 1), 0)
    pseudoinverse = (right.T * inverse_values) @ left.T

    normal_step = -pseudoinverse @ violation
    normal_length = jnp.linalg.norm(normal_step)
    normal_step *= jnp.minimum(1, _NORMAL_FRACTION * radius / jnp.where(normal_length > 0, normal_length, 1))

    # Solve the trust-region subproblem in the tangent space. The normal space gets a large curvature and no gradient.
    onto_normals = right.T @ right
    onto_tangents = jnp.eye(n, dtype=gradient.dtype) - onto_normals
    reduced_hessian = onto_tangents @ hessian @ onto_tangents + jnp.max(jnp.abs(hessian)) * onto_normals
    eigenvalues, vectors = jnp.linalg.eigh(reduced_hessian)
    eigenvalue_error = n * eps * jnp.max(jnp.abs(eigenvalues))
    reduced_gradient = vectors.T @ (onto_tangents @ (gradient + hessian @ normal_step))
    remaining_radius = jnp.sqrt(radius**2 - jnp.sum(normal_step**2))

    # `boundary_step` works in the eigenbasis. Its `shift` of the Hessian is positive if the radius limits the step.
    tangential_step, shift = boundary_step(eigenvalues, reduced_gradient, remaining_radius, eigenvalue_error)

    is_constant = (eigenvalue_error == 0) & jnp.all(reduced_gradient == 0)  # then only the constraints count
    tangential_step = jnp.where(is_constant, 0, tangential_step)
    shift = jnp.where(is_constant, 0, shift)

    change = normal_step + onto_tangents @ (vectors @ tangential_step)
    multipliers = -pseudoinverse.T @ (gradient + hessian @ change)  # by least squares, at the step's end
    on_boundary = (shift > 0) | (normal_length > _NORMAL_FRACTION * radius)
    return CompositeStep(change, multipliers, pseudoinverse, radius, on_boundary)
