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
| z      | `bound_multipliers`, about μ/(v − l)                                        |

Source: R. H. Byrd, M. E. Hribar and J. Nocedal, *An Interior Point Algorithm for Large-Scale Nonlinear Programming*,
SIAM J. Optim. 9 (1999); A. Wächter and L. T. Biegler, *On the Implementation of an Interior-Point Filter Line-Search
Algorithm for Large-Scale Nonlinear Programming*, Math. Program. 106 (2006), for the bound multipliers.
"""

import dataclasses
from typing import Any, ClassVar

import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, PyTree

from ...core.algorithms.solver import Solver
from ...core.arrays import trees
from ...core.errors import InputError
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.running.chunk import select_tree
from ...core.running.stopping import StoppingRule
from ..certificate.rule import is_gain_negligible, is_step_short
from ..rounding import default_tolerance
from ..trust_region.step import reported_radius
from .batched_cond import step_where
from .interior_point_state import (
    Bounds,
    InteriorPointState,
    Point,
    barrier_progress,
    coordinate_sizes,
    evaluate_point,
    value_scale_of,
)
from .interior_point_step import Trial, build_model, try_step

__all__ = ["InteriorPoint"]

MAX_VARIABLES = 5000  # slacks included: the step needs dense matrices
SHORT_RELATIVE_STEP = 1e-2  # a step, relative to the point, after which the curvature before it still holds
_BOUND_PUSH = 1e-2  # κ₁ of Wächter and Biegler: the relative distance of a start from its bounds
_BARRIER_FACTOR = 0.2  # θ of Byrd et al.: the largest ratio of two barriers
_COMPLEMENTARITY_FACTOR = 10.0  # κ_ε: by how many times μ the products z (v − l) may differ from it when it falls
_MAX_SCALING_ERROR = 100.0  # by how much ν and the units of the violations may be too large at the end
_MAX_RESCALINGS = 4  # how often they are measured again
_FIRST_BARRIER_FRACTION = 0.1  # of the mean change of the Lagrangian on the way to a bound
_VALUE_ROUNDINGS = 10  # the rounding error of the objective's value, in machine epsilons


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
        """Return the lower and the upper bounds of v = (x, slacks). A slack has the limits of its inequality."""
        dtype = flat_point.dtype
        infinite = jnp.full_like(flat_point, jnp.inf)
        x_lower = -infinite if self.lower is None else self.lower
        x_upper = infinite if self.upper is None else self.upper

        inequalities = jnp.asarray(problem.inequalities, jnp.int32)
        slack_lower = jnp.asarray(problem.lower_limits, dtype)[inequalities]
        slack_upper = jnp.asarray(problem.upper_limits, dtype)[inequalities]

        lower = jnp.concatenate([x_lower, slack_lower]).astype(dtype)
        upper = jnp.concatenate([x_upper, slack_upper]).astype(dtype)
        return lower, upper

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

        The method's variables are v = (x, slacks), and each slack starts at the value of its inequality.
        """
        flat_x = trees.flatten(x)
        lower, upper = self.bounds(problem, flat_x)
        constraint_values = problem.constraint(x).astype(flat_x.dtype)
        inequality_indices = jnp.asarray(problem.inequalities, jnp.int32)

        constraint_weights = _violation_weights(problem, flat_x, constraint_values, problem.jacobian(x))

        v = jnp.concatenate([flat_x, constraint_values[inequality_indices]])
        typical_sizes = coordinate_sizes(problem, v, constraint_weights)
        point = evaluate_point(problem, _move_strictly_inside(v, lower, upper, typical_sizes), template=x)
        multipliers = -jnp.linalg.lstsq(point.jacobian.T, point.gradient)[0]  # least squares for ∇f + Jᵀλ = 0
        barrier, bound_multipliers = _choose_first_barrier(problem, point, multipliers, lower, upper, typical_sizes)

        zero = jnp.zeros((), flat_x.dtype)
        unlimited_radius = jnp.full((), jnp.inf, flat_x.dtype)
        state = InteriorPointState(
            x=x,
            calls=Calls(gradient=1, constraint=1, hvp=0, value=0),
            point=point,
            multipliers=multipliers,
            bound_multipliers=bound_multipliers,
            constraint_weights=constraint_weights,
            radius=unlimited_radius,
            barrier=barrier,
            first_barrier=barrier,
            penalty=zero,
            num_rescalings=jnp.int32(0),
            first_value=point.value,
            stationarity=zero,
            infeasibility=zero,
            done=jnp.bool_(False),
        )
        return self._with_metrics(problem, state)

    def _with_metrics(self, problem: Constrained, state: InteriorPointState) -> InteriorPointState:
        """Return the state with its reported fields: x without the slacks, value, stationarity and infeasibility."""
        point = state.point
        n = trees.flat_size(state.x)

        dual_residual = _dual_residual(point, state.multipliers, state.bound_multipliers)

        constraint_values = _constraint_values(problem, point)
        lower, upper = (
            jnp.asarray(limit, constraint_values.dtype) for limit in (problem.lower_limits, problem.upper_limits)
        )
        return dataclasses.replace(
            state,
            x=trees.unflatten(point.v[:n], state.x),
            value=point.value,
            stationarity=jnp.linalg.norm(dual_residual),
            infeasibility=jnp.linalg.norm(constraint_values - jnp.clip(constraint_values, lower, upper)),
        )

    def step(self, problem: Any, state: InteriorPointState, *, key: Array | None) -> InteriorPointState:
        return step_where(~state.done, InteriorPoint.advance, state, self, problem)

    def advance(self, problem: Constrained, state: InteriorPointState) -> InteriorPointState:
        """Take one trust-region step, update the barrier parameter, and test for convergence."""
        bounds = Bounds(*self.bounds(problem, trees.flatten(state.x)))
        model = build_model(problem, state, bounds.distances(state.point.v), bounds.is_free)
        trial = try_step(problem, state, model, bounds)
        is_barrier_problem_solved, is_barrier_lowered, barrier = _update_barrier(state, trial, model.scale, bounds)
        is_last_step = _is_last_step(trial, is_barrier_problem_solved, is_barrier_lowered)

        point, multipliers, bound_multipliers = select_tree(
            trial.is_accepted,
            (trial.point, trial.multipliers, trial.bound_multipliers),
            (state.point, state.multipliers, state.bound_multipliers),
        )

        # The step has evaluated the Hessian, the merit function at two points, and the derivatives at the new point.
        # Each of the last three evaluations includes the constraints.
        calls = Calls(gradient=1, constraint=3, hvp=trees.flat_size(state.x), value=2)
        stepped_state = dataclasses.replace(
            state,
            calls=state.calls + calls,
            point=point,
            multipliers=multipliers,
            bound_multipliers=bound_multipliers,
            radius=trial.radius,
            barrier=barrier,
            penalty=jnp.where(is_barrier_lowered, 0, trial.penalty),  # A new barrier problem chooses its own penalty.
            done=is_last_step,
        )

        checked_state, lagrangian_size = self._continue_if_scaling_is_stale(problem, state, stepped_state)

        # The state has no status field. So at the end, a special value of the radius tells the caller whether the
        # method has converged or given up. It has given up if the radius has collapsed at a nonstationary point.
        lagrangian_gradient = jnp.where(bounds.is_free, _dual_residual(point, multipliers, bound_multipliers), 0)
        scaled_gradient = lagrangian_gradient / model.scale
        is_stationary = _is_stationary(scaled_gradient, model.scale, value_scale_of(state), lagrangian_size)
        radius = reported_radius(trial.radius, checked_state.done, is_stuck=trial.on_boundary & ~is_stationary)
        return self._with_metrics(problem, dataclasses.replace(checked_state, radius=radius))

    def _continue_if_scaling_is_stale(
        self, problem: Constrained, old_state: InteriorPointState, new_state: InteriorPointState
    ) -> tuple[InteriorPointState, Array]:
        """Undo the end of a run if the weights of the constraints no longer fit the current point.

        Each constraint is weighted by 1 / (its typical size). These sizes were measured at an earlier point. If the
        step from `old_state` to `new_state` has ended the run, the weights are replaced by fresh ones. If the old
        weights were far off, the run continues, but at most `_MAX_RESCALINGS` times.

        Return the corrected `new_state`, and the typical size of the Lagrangian f + λᵀh.
        """
        point = new_state.point
        n = trees.flat_size(new_state.x)
        constraint_values = _constraint_values(problem, point)
        fresh_weights = _violation_weights(problem, point.v[:n], constraint_values, point.jacobian[:, :n])

        # size of the Lagrangian = size of f + ‖λ · sizes of h‖, and the sizes of h are 1 / weights.
        lagrangian_size = value_scale_of(old_state) + jnp.linalg.norm(new_state.multipliers / fresh_weights)

        has_ended = jnp.asarray(new_state.done)
        num_rescalings = old_state.num_rescalings
        is_stale = _has_stale_scaling(old_state, fresh_weights, lagrangian_size)
        must_continue = has_ended & is_stale & (num_rescalings < _MAX_RESCALINGS)
        corrected_state = dataclasses.replace(
            new_state,
            # A continued run chooses the penalty of its merit function anew, starting from 0.
            penalty=jnp.where(must_continue, 0, new_state.penalty),
            constraint_weights=jnp.where(has_ended, fresh_weights, old_state.constraint_weights),
            num_rescalings=num_rescalings + must_continue,
            done=has_ended & ~must_continue,
        )
        return corrected_state, lagrangian_size


def _is_last_step(trial: Trial, is_settled: Array, lowers_barrier: Array) -> Array:
    """Return whether a trial step solves the last barrier problem, and is short or gains only rounding errors.

    A step at the radius may hide a large gradient, and a long step may land on a saddle.
    """
    is_short = ~trial.on_boundary & (
        jnp.linalg.norm(trial.change) <= SHORT_RELATIVE_STEP * jnp.linalg.norm(trial.point.v)
    )
    return is_settled & ~lowers_barrier & (trial.is_unmeasurable | is_short)


def _has_stale_scaling(state: InteriorPointState, new_weights: Array, lagrangian_scale: Array) -> Array:
    """Return whether the state's penalty or its weights of the violations are far from newly measured values.

    A scaling that was measured at a distant start makes real progress look like rounding errors.
    """
    has_stale_penalty = (lagrangian_scale > 0) & (state.penalty > _MAX_SCALING_ERROR * lagrangian_scale)
    has_stale_weights = jnp.any(new_weights > _MAX_SCALING_ERROR * state.constraint_weights)
    return has_stale_penalty | has_stale_weights


def _choose_first_barrier(
    problem: Constrained, point: Point, multipliers: Array, lower: Array, upper: Array, typical_magnitudes: Array
) -> tuple[Array, Array]:
    """Choose the first barrier parameter μ and the first bound multipliers.

    Moving vᵢ to a bound changes the Lagrangian L by about |∂L/∂vᵢ| · distance. μ is a fraction of the mean of these
    changes. Without bounds, μ is 0.

    **Arguments:**
    - `multipliers`: the multipliers of the equations, which define L.
    - `lower`, `upper`, `typical_magnitudes`: the bounds and the typical magnitudes of v = (x, slacks).

    Return μ and the multipliers μ / distance, with one row for the lower bounds and one row for the upper bounds.
    """
    v = point.v
    distances = jnp.stack([v - lower, upper - v])
    can_move = lower < upper
    has_bound = jnp.isfinite(distances) & can_move
    absolute_slopes = jnp.abs(point.gradient + multipliers @ point.jacobian)
    total_change = jnp.sum(jnp.where(has_bound, absolute_slopes * distances, 0))

    # An inequality such as ‖x‖ ≤ 1 also confines coordinates that have no bounds. For each such coordinate, add the
    # change over a distance of its typical magnitude.
    if problem.inequalities:
        is_unbounded = can_move & ~jnp.any(has_bound, axis=0)
        total_change += jnp.sum(jnp.where(is_unbounded, absolute_slopes * typical_magnitudes, 0))

    # The floor keeps μ well above the rounding error of the value, even where the gradient vanishes.
    eps = jnp.finfo(v.dtype).eps
    min_barrier = eps**0.5 * jnp.maximum(jnp.abs(point.value), eps)

    num_bounds = jnp.maximum(jnp.sum(has_bound), 1)
    positive_barrier = jnp.maximum(_FIRST_BARRIER_FRACTION * total_change / num_bounds, min_barrier)
    barrier = jnp.where(jnp.any(has_bound), positive_barrier, 0)
    return barrier, jnp.where(has_bound, barrier / distances, 0)


def _update_barrier(
    state: InteriorPointState, trial: Trial, scale: Array, bounds: Bounds
) -> tuple[Array, Array, Array]:
    """Lower the barrier parameter μ if a trial step has solved the current barrier problem.

    `scale` holds the square roots of the curvatures along the coordinates.

    Return whether the barrier problem is solved, whether μ is lowered, and the new μ.
    """
    mu = state.barrier
    distances = bounds.distances(trial.point.v)
    num_bounds = jnp.sum(jnp.isfinite(distances))
    is_solved = _solves_barrier_problem(state, trial, scale, bounds.is_free, distances)

    # The barrier term changes the value by about μ for each bound. So lower μ only until this total reaches the
    # rounding error of the value. That error has a floor, from the initial value, for a minimum of value 0.
    eps = jnp.finfo(trial.point.v.dtype).eps
    value_size = jnp.maximum(value_scale_of(state), eps * jnp.abs(state.first_value))
    value_error = _VALUE_ROUNDINGS * eps * value_size
    min_mu = value_error / jnp.maximum(num_bounds, 1)

    reduction_factor = jnp.minimum(_BARRIER_FACTOR, barrier_progress(state))
    smaller_mu = jnp.maximum(reduction_factor * mu, min_mu)
    is_lowered = is_solved & (mu > min_mu)
    return is_solved, is_lowered, jnp.where(is_lowered, smaller_mu, mu)


def _solves_barrier_problem(
    state: InteriorPointState, trial: Trial, scale: Array, is_free: Array, distances: Array
) -> Array:
    """Return whether a trial point solves the barrier problem for the current parameter μ.

    The answer is also True if the step's predicted reduction is lost in rounding errors.

    **Arguments:**
    - `scale`: the square roots of the curvatures along the coordinates.
    - `is_free`: the mask of the coordinates that are not fixed.
    - `distances`: the distances of the trial point to its lower and upper bounds.
    """
    mu = state.barrier
    has_bound = jnp.isfinite(distances)

    # Estimate how much the merit function can still fall: by Newton's step, ½‖scaled gradient‖², and by removing the
    # penalized violation. The sum must be below the effect of the barrier term, which is about μ for each bound, or
    # below the rounding error of the merit function.
    scaled_gradient = _dual_residual(trial.point, trial.multipliers, trial.bound_multipliers) / scale
    newton_decrease = jnp.sum(jnp.where(is_free, scaled_gradient, 0) ** 2) / 2
    penalty_term = trial.penalty * jnp.linalg.norm(trial.point.violation * state.constraint_weights)
    max_decrease = jnp.maximum(mu * jnp.sum(has_bound), trial.merit_error)
    has_small_decrease = newton_decrease + penalty_term <= max_decrease

    # For each bound, the product multiplier · distance must be near μ.
    centering_error = trial.bound_multipliers * jnp.where(has_bound, distances, 0) - mu
    is_centered = jnp.max(jnp.where(has_bound, jnp.abs(centering_error), 0)) <= _COMPLEMENTARITY_FACTOR * mu

    return (trial.is_accepted & has_small_decrease & is_centered) | trial.is_unmeasurable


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
    slacks = point.v[point.v.size - inequalities.size :]
    return point.violation + jnp.asarray(problem.lower_limits, slacks.dtype).at[inequalities].set(slacks)


def _violation_weights(problem: Constrained, flat_point: Array, values: Array, jacobian: Array) -> Array:
    """Return one over the size of each constraint.

    That is the largest of its value, its finite limits, and its change when every coordinate moves by its own size.
    """
    sizes = jnp.linalg.norm(jacobian * jnp.maximum(jnp.abs(flat_point), 1), axis=1).astype(flat_point.dtype)
    for numbers in (values, problem.lower_limits, problem.upper_limits):
        sizes = jnp.maximum(sizes, jnp.where(jnp.isfinite(numbers), jnp.abs(numbers), 0).astype(flat_point.dtype))
    return 1 / jnp.where(sizes > 0, sizes, 1)


def _move_strictly_inside(v: Array, lower: Array, upper: Array, sizes: Array) -> Array:
    """Move the iterate strictly inside its bounds."""
    margin = _BOUND_PUSH * jnp.where(jnp.isfinite(upper - lower), upper - lower, sizes)
    return jnp.where(lower < upper, jnp.clip(v, lower + margin, upper - margin), lower)
