"""Find the best fixed point of a stream of losses in hindsight, and an online learner's regret against it.

The best fixed point u minimizes F = Σ_t f_t over the learner's set X. It is found by accelerated projected gradients,
which restart without momentum where that points uphill (B. O'Donoghue and E. Candès, *Adaptive Restart for Accelerated
Gradient Schemes*, 2015). For convex losses, F(u) exceeds the minimum by at most the Frank–Wolfe gap
max_{s ∈ X} ⟨∇F(u), u − s⟩. Where columns in different units keep that gap large, Newton steps supply a better start.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree, Scalar

from ..core.arrays import trees
from ..core.compilation.compiling import QuickCompileJit
from ..core.objectives.problem import EmpiricalRisk, Problem
from ..parts.mirror import Euclidean
from .learner import FeasibleSet

__all__ = ["Regret", "measure_regret"]

_MAX_GRADIENT_STEPS = 2000
_CURVATURE_DECAY = 0.9  # after an accepted step, so that the step size can grow again

# The Frank–Wolfe gap, relative to the smaller of the regret and the loss, at which the search stops; and up to which
# its result is reported as exact.
_RELATIVE_TOLERANCE = 1e-3
_NEGLIGIBLE_RELATIVE_ERROR = 0.01

_MAX_NEWTON_STEPS = 10
_MAX_HESSIAN_SIZE = 500  # coordinates, since each Newton step diagonalizes a dense Hessian


class Regret(NamedTuple):
    """A learner's regret, an upper bound on it for convex losses, and the points with which it was compared."""

    value: float
    upper_bound: float
    is_exact: bool
    best_point: PyTree
    best_losses: Float[np.ndarray, " rounds"]
    initial_losses: Float[np.ndarray, " rounds"]


def measure_regret(
    problem: EmpiricalRisk, feasible_set: FeasibleSet, points: PyTree, losses: Float[Array, " rounds"]
) -> Regret:
    """Compute an online learner's regret, the excess of its total loss over that of the best fixed point in the set.

    `points` are the points that the learner has played, stacked along a leading axis, and `losses` are their losses.
    """
    first_point = jax.tree.map(lambda stacked: np.asarray(stacked)[0], points)
    mean_point = jax.tree.map(_mean_over_rounds, points)

    # Search for the best fixed point by projected gradients, from the mean of the played points. The search also
    # evaluates the learner's first point in every round, for comparison.
    search = _search_best_fixed_point(problem, feasible_set, mean_point, first_point, losses)

    is_stationary = False
    if not search.has_converged and trees.flat_size(first_point) <= _MAX_HESSIAN_SIZE:
        refined_point, is_stationary = _refine_by_newton(problem, feasible_set, search.best_point)
        search = _search_best_fixed_point(problem, feasible_set, refined_point, first_point, losses)

    learner_losses = np.asarray(losses, np.float64)
    best_losses = np.asarray(search.best_losses, np.float64)
    initial_losses = np.asarray(search.initial_losses, np.float64)
    is_finite = np.isfinite(learner_losses) & np.isfinite(best_losses)
    regret = float(np.sum(learner_losses[is_finite] - best_losses[is_finite]))

    # The gap bounds how far the total loss of the best point found is above the true minimum.
    gap = float(search.optimality_gap)
    best_total = abs(float(np.sum(best_losses[is_finite])))
    has_small_gap = gap <= _NEGLIGIBLE_RELATIVE_ERROR * min(abs(regret), best_total)

    # The point found cannot be the minimum if the learner's first point is clearly better.
    excess_over_first_point = np.sum(best_losses[is_finite] - initial_losses[is_finite])
    loses_to_first_point = excess_over_first_point > _NEGLIGIBLE_RELATIVE_ERROR * best_total
    return Regret(
        value=regret,
        upper_bound=regret + gap if is_finite.all() else math.inf,
        is_exact=(is_stationary or has_small_gap) and not loses_to_first_point,
        best_point=search.best_point,
        best_losses=best_losses,
        initial_losses=initial_losses,
    )


def _mean_over_rounds(stacked: Array) -> np.ndarray:
    return np.mean(np.asarray(stacked), axis=0, dtype=np.float64).astype(stacked.dtype)


class _BestFixedPoint(NamedTuple):
    """The outcome of a search. `optimality_gap` bounds how far the sum of `best_losses` is above its minimum."""

    best_point: PyTree
    optimality_gap: Array
    has_converged: Array
    best_losses: Array
    initial_losses: Array


@functools.partial(QuickCompileJit, static=())
def _search_best_fixed_point(
    problem: EmpiricalRisk, feasible_set: FeasibleSet, x: PyTree, first_point: PyTree, losses: Float[Array, " rounds"]
) -> _BestFixedPoint:
    """Search from `x` for the best fixed point, and evaluate it and the learner's first point in each round."""
    search = _minimize_mean_loss(problem, feasible_set, x, jnp.mean(losses))
    return _BestFixedPoint(
        best_point=search.x,
        optimality_gap=len(losses) * jnp.maximum(search.frank_wolfe_gap, 0),
        has_converged=search.has_converged,
        best_losses=problem.losses(search.x, problem.data),
        initial_losses=problem.losses(first_point, problem.data),
    )


def _refine_by_newton(problem: Problem, feasible_set: FeasibleSet, x: PyTree) -> tuple[PyTree, bool]:
    """Take projected Newton steps from the projection of `x` onto the set, as long as the steps lower the loss.

    Return the last point, and whether it is stationary. A point counts as stationary if Newton's method predicts a
    negligible decrease there.
    """
    flat_start = np.asarray(trees.flatten(x))

    # `like` supplies only the pytree structure for the flat vector.
    point, value, gradient, hessian = _project_and_differentiate(problem, feasible_set, like=x, flat=flat_start)
    eps = float(jnp.finfo(value.dtype).eps)
    relative_rounding = 10 * eps  # the relative error of a sum of a few terms

    for _ in range(_MAX_NEWTON_STEPS):
        flat_point = np.asarray(trees.flatten(point), np.float64)
        g = np.asarray(gradient, np.float64)
        H = np.asarray(hessian, np.float64)
        is_finite = np.isfinite(g).all() and np.isfinite(H).all()
        can_step = is_finite and np.all(np.diag(H) > 0)
        if not can_step:
            break

        scales = np.sqrt(np.diag(H))
        step, null_space_gradient_norm = _newton_step(g, H, scales, eps)
        predicted_decrease = -g @ step

        # The predicted decrease ignores the numerical null space of H. So it is reliable only if the gradient in that
        # space is a rounding error. The scaled gradient is compared with √loss, its typical size for a sum of squares.
        is_prediction_reliable = null_space_gradient_norm <= relative_rounding * np.sqrt(abs(value))

        # First test of stationarity: the predicted decrease is no larger than the effect of rounding the point. Near a
        # minimum, a rounding error δ changes the loss by about Σ Hᵢᵢ δᵢ².
        loss_resolution = (relative_rounding * np.linalg.norm(scales * flat_point)) ** 2
        if is_prediction_reliable and abs(predicted_decrease) <= loss_resolution:
            return point, True

        # Try the step. If it fails, the function returns, so the old gradient and Hessian are not needed again.
        flat_trial = (flat_point + step).astype(value.dtype)
        trial, trial_value, gradient, hessian = _project_and_differentiate(
            problem, feasible_set, like=point, flat=flat_trial
        )
        has_decreased = trial_value < value
        if not has_decreased:
            # Second, looser test: the step has failed, and promised only a tiny fraction of the loss.
            is_stationary = is_prediction_reliable and predicted_decrease <= _RELATIVE_TOLERANCE * abs(value)
            return point, bool(is_stationary)
        point, value = trial, trial_value
    return point, False


def _newton_step(
    gradient: Float[np.ndarray, " d"], hessian: Float[np.ndarray, "d d"], scales: Float[np.ndarray, " d"], eps: float
) -> tuple[Float[np.ndarray, " d"], np.floating]:
    """Solve for the Newton step, in variables whose `scales` give the Hessian a unit diagonal.

    Also return the norm of the scaled gradient along the directions whose curvature is lost in rounding.
    """
    min_curvature = 2 * eps
    curvatures, directions = np.linalg.eigh(hessian / np.outer(scales, scales))
    components = (gradient / scales) @ directions
    scaled_step = -directions @ (components / np.maximum(curvatures, min_curvature))
    is_resolved = curvatures > min_curvature
    return scaled_step / scales, np.linalg.norm(components[~is_resolved])


@eqx.filter_jit
def _project_and_differentiate(
    problem: Problem, feasible_set: FeasibleSet, like: PyTree, flat: np.ndarray
) -> tuple[PyTree, Array, Array, Array]:
    """Project a flat vector onto the set. Return that point, its mean loss, and the flat gradient and Hessian."""
    x = trees.cast_like(feasible_set(trees.unflatten(flat, like), 1.0), like)

    def loss(flat: Array) -> Array:
        return problem.value(trees.unflatten(flat, like))

    value, gradient = jax.value_and_grad(loss)(trees.flatten(x))
    return x, value, gradient, jax.hessian(loss)(trees.flatten(x))


class _AcceleratedSearchState(NamedTuple):
    """The state of accelerated projected gradients. The step size is 1 / `curvature`; `frank_wolfe_gap` is at `x`."""

    x: PyTree
    extrapolated: PyTree
    momentum: Array
    curvature: Array
    frank_wolfe_gap: Array
    has_converged: Array
    steps: Array


def _minimize_mean_loss(
    problem: Problem, feasible_set: FeasibleSet, x: PyTree, learner_loss: Scalar
) -> _AcceleratedSearchState:
    """Minimize the mean loss over the set `feasible_set` by accelerated projected gradients, starting from `x`.

    The minimum is needed for the mean regret of an online learner, which is `learner_loss` − minimum. So the search
    stops when its error is small relative to both the minimum and that regret.
    """
    # The Frank–Wolfe gap bounds how far a convex loss is above its minimum over the set.
    _, gradient = jax.value_and_grad(problem.value)(x)
    gap = _frank_wolfe_gap(feasible_set, x, gradient)

    # The step size is 1 / curvature. A step then lowers the loss by about ‖gradient‖² / curvature. Choose the first
    # curvature so that this decrease equals the gap.
    curvature = trees.norm(gradient) ** 2 / jnp.where(gap > 0, gap, 1)
    initial = _AcceleratedSearchState(
        x=x,
        extrapolated=x,
        momentum=jnp.ones_like(learner_loss),  # Nesterov's sequence t begins at 1, in the dtype of the loss
        curvature=curvature,
        frank_wolfe_gap=gap,
        has_converged=gap <= 0,
        steps=jnp.int32(0),
    )

    def should_continue(search: _AcceleratedSearchState) -> Array:
        return ~search.has_converged & (search.steps < _MAX_GRADIENT_STEPS)

    return jax.lax.while_loop(
        should_continue, functools.partial(_try_accelerated_step, problem, feasible_set, learner_loss), initial
    )


def _try_accelerated_step(
    problem: Problem, feasible_set: FeasibleSet, learner_loss: Scalar, search: _AcceleratedSearchState
) -> _AcceleratedSearchState:
    """Try a step of Nesterov's projected gradient method on the mean loss, within the set `feasible_set`.

    The step size is 1 / `search.curvature`. A step that is too long is rejected, and the curvature doubles. After an
    accepted step, the curvature shrinks a little.

    The minimum is needed for an online learner's mean regret, which is `learner_loss` − minimum. The search has
    converged when its error bound, the Frank–Wolfe gap, is small relative to both the loss and that regret.
    """
    value_and_gradient = jax.value_and_grad(problem.value)
    _, extrapolated_gradient = value_and_gradient(search.extrapolated)
    take_projected_step = Euclidean().step
    x = take_projected_step(search.extrapolated, extrapolated_gradient, 1 / search.curvature, feasible_set)
    value, gradient = value_and_gradient(x)

    # Accept the step if the curvature along it is at most half the assumed one. For convex losses this implies the
    # decrease that the method needs, and unlike a comparison of values it does not suffer from rounding.
    step = _subtract(x, search.extrapolated)
    gradient_change = _subtract(gradient, extrapolated_gradient)
    is_accepted = _dot(gradient_change, step) <= search.curvature / 2 * _dot(step, step)
    is_accepted &= jnp.isfinite(value)

    # Restart without momentum if the iterates move against the gradient step.
    should_restart = _dot(step, _subtract(x, search.x)) < 0

    # Nesterov's sequence t determines the weight of the extrapolation. The state stores t as `momentum`.
    t = search.momentum
    grown_t = (1 + jnp.sqrt(1 + 4 * t**2)) / 2
    next_t = jnp.where(should_restart, 1.0, grown_t).astype(learner_loss.dtype)
    beta = jnp.where(should_restart, 0, (t - 1) / next_t)
    extrapolated = jax.tree.map(lambda new, old: (new + beta * (new - old)).astype(new.dtype), x, search.x)

    gap = _frank_wolfe_gap(feasible_set, x, gradient)
    mean_regret = learner_loss - value
    accepted = _AcceleratedSearchState(
        x=x,
        extrapolated=extrapolated,
        momentum=next_t,
        curvature=_CURVATURE_DECAY * search.curvature,
        frank_wolfe_gap=gap,
        has_converged=gap <= _RELATIVE_TOLERANCE * jnp.minimum(jnp.abs(mean_regret), jnp.abs(value)),
        steps=search.steps + 1,
    )
    rejected = search._replace(curvature=2 * search.curvature, steps=search.steps + 1)
    return jax.tree.map(functools.partial(jnp.where, is_accepted), accepted, rejected)


def _frank_wolfe_gap(feasible_set: FeasibleSet, x: PyTree, gradient: PyTree) -> Array:
    """Compute max ⟨gradient, x − s⟩ over the points s of the set, which bounds the excess of a convex loss at x."""
    return _dot(gradient, _subtract(x, feasible_set.lmo(gradient)))


def _subtract(a: PyTree, b: PyTree) -> PyTree:
    return jax.tree.map(jnp.subtract, a, b)


def _dot(a: PyTree, b: PyTree) -> Array:
    return jnp.vdot(trees.flatten(a), trees.flatten(b))
