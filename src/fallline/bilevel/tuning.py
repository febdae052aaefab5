"""Defaults of the bilevel solvers that `minimize` measures: the step size of x, and the unit of a coupled pair.

The papers' step sizes suit a curvature of 1. For a small problem it is measured by differences of x ↦ f(x, y*(x)),
along a line search whose best point is the first x of the run.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..parts.tuning.tuned import Tuned, Tuning, are_defaults
from ._kinks import has_kink_at_zero
from .coupled import CoupledBilevel
from .metric import NUM_INITIAL_HESSIANS, NUM_NEWTON_STEPS
from .polyhedra import Linear
from .problem import NUM_POWER_ITERATIONS, Bilevel, estimate_max_curvature, split_pair

__all__ = ["rescale_by_curvature", "tune_step_size"]

MAX_TUNED_SIZE = 12  # entries of x; each takes several solutions of the lower level
_STABLE_CURVATURE = 8.0  # in the pair, at which the default steps of `lv_hba` are safe
_ROUNDING_EPSILONS = 1000  # machine epsilons of the value: a smaller difference tells nothing
_MAX_WIDENINGS = 12  # of the finite differences by a factor of 4, which covers seven decades
_MAX_DOUBLINGS = 20  # of the step in the line search, and halvings on its way back
_SUFFICIENT_GAIN = 0.99  # of the greatest gain: where the value levels off, the line search goes no further

Objective = Callable[[np.ndarray], float]


class StepSize(Tuning):
    """The step size of x, and the x at which the line search ended."""

    step_size: Float[Any, ""]
    searched_x: PyTree

    def solver(self, solver: Any) -> Solver:
        return dataclasses.replace(solver, step_size=self.step_size)

    def start(self, x: PyTree) -> PyTree:
        return self.searched_x, x[1]


def tune_step_size(solver: Any, problem: Bilevel, point: PyTree) -> Solver:
    """Divide a solver's default step size by the curvature of x ↦ f(x, y*(x)), if that can be measured cheaply.

    The curvature is measured by finite differences along a line search, and the run then starts at the x where that
    search ended. The solver is returned as it is if the user chose the step size, with minibatches or mixed dtypes, or
    if x or y is too large.
    """
    if not are_defaults(solver.step_size) or problem.random or not _has_one_float_dtype(point):
        return solver
    reduced_objective, x = problem.reduced(point)  # the function x ↦ f(x, y*(x)) or None, and the x to start from
    if reduced_objective is None or trees.flat_size(x) > MAX_TUNED_SIZE:
        return solver
    solver.check(problem, point)
    dtype = trees.real_dtype(x)
    evaluations = 0

    def evaluate(flat_x: np.ndarray) -> float:
        nonlocal evaluations
        evaluations += 1
        return float(_evaluate_flat(reduced_objective, x, flat_x.astype(dtype)))

    flat_start = np.asarray(trees.flatten(x), np.float64)
    with np.errstate(all="ignore"):
        search_result = _search_line(
            evaluate, flat_start, relative_noise=_ROUNDING_EPSILONS * float(np.finfo(dtype).eps)
        )

    # The run is charged for these calls even if the search found nothing.
    given_x, y = point
    calls = Calls(value=evaluations, lower_gradient=evaluations * _count_gradients_per_solve(problem, y))
    if search_result is None:
        no_change = Tuning(calls=calls)  # this only charges the calls
        return Tuned(solver, tuning=no_change)

    flat_end, max_curvature = search_result
    if type(problem) is Bilevel and has_kink_at_zero(problem, given_x, y, problem.lower_data):
        # The search found y*(x) by Newton's method, which fails at a kink. So its values cannot be trusted: keep the
        # initial x and the default step size.
        # Dividing by a curvature of 1 below leaves the step size unchanged.
        flat_end = flat_start
        max_curvature = 1.0
    run_start_x = trees.unflatten(flat_end, x)
    if problem.x_set is not None:
        run_start_x = problem.x_set(run_start_x, 1.0)  # The proximal map of a set is its projection, for any step.

    step_size = np.asarray(solver.step_size / max_curvature, dtype)
    return Tuned(solver, tuning=StepSize(calls=calls, step_size=step_size, searched_x=run_start_x))


@jit_adaptive_effort
def _evaluate_flat(function: Callable[[PyTree], Array], template: PyTree, flat_x: PyTree) -> Float[Array, ""]:
    return function(trees.unflatten(flat_x, template))


def _count_gradients_per_solve(problem: Bilevel, y: PyTree) -> int:
    """Count the lower gradients of one solve by Newton's method, with a Hessian–vector product as one gradient."""
    iterations = NUM_INITIAL_HESSIANS + NUM_NEWTON_STEPS
    gradients_per_iteration = trees.flat_size(y) + 1  # An iteration takes a dense Hessian and a gradient.
    return iterations * gradients_per_iteration * getattr(problem, "blocks", 1)


def _search_line(objective: Objective, x: np.ndarray, relative_noise: float) -> tuple[np.ndarray, float] | None:
    """Search along the negative finite-difference gradient for a short step that achieves nearly the best decrease.

    The rounding error of the objective is taken to be `relative_noise` times its value.

    Return the end of the step, and an estimate of the largest curvature along the step. Return None if no decrease
    exceeds the rounding error, or if a result is not finite.
    """
    value = objective(x)
    if not np.isfinite(value):
        return None

    # The central differences approximate the gradient times `width`.
    noise = relative_noise * abs(value)
    differences, width = _take_differences(objective, x, noise)
    difference_norm = np.linalg.norm(differences)
    if not noise < difference_norm < np.inf:
        return None

    # Try steps of doubling lengths.
    lengths = width * 2.0 ** np.arange(-2, _MAX_DOUBLINGS)
    trial_gains = [value - objective(x - length * differences / difference_norm) for length in lengths]
    gains = np.nan_to_num(trial_gains, nan=-np.inf)
    if not noise < gains.max() < np.inf:
        return None

    # Shorten the best step for as long as it keeps nearly all of its gain.
    best_move = -lengths[np.argmax(gains)] * differences / difference_norm
    move = _shorten_move(objective, x, best_move, max_value=value - _SUFFICIENT_GAIN * gains.max())

    max_curvature = _estimate_curvature_along(objective, x, value, move, gradient_norm=difference_norm / width)
    return (x + move, float(max_curvature)) if np.isfinite(max_curvature) else None


def _estimate_curvature_along(
    objective: Objective, x: np.ndarray, value: float, move: np.ndarray, gradient_norm: float | np.floating
) -> np.floating:
    """Estimate the largest curvature between x and x + move, given the `value` and the `gradient_norm` at x.

    The result is the largest of three estimates: the gradient norm over the distance moved, and the summed second
    differences at each end.
    """
    length = np.linalg.norm(move)
    end = x + move
    end_value = objective(end)
    spacing = length / 4
    second_differences = [
        _sum_second_differences(objective, x, value, spacing),
        _sum_second_differences(objective, end, end_value, spacing),
    ]
    return np.max([gradient_norm / length, *np.divide(second_differences, spacing**2)])


def _take_differences(objective: Objective, x: np.ndarray, noise: float) -> tuple[np.ndarray, float]:
    """Take central differences along each axis, and widen them until some difference exceeds `noise` or is NaN.

    Return the differences (f(x + h e_i) − f(x − h e_i)) / 2, and their width h.
    """
    width = 1e-5 * (np.abs(x).max() or 1.0)
    differences = np.zeros(len(x))
    for _ in range(_MAX_WIDENINGS):
        width *= 4
        changes = [objective(x + width * axis) - objective(x - width * axis) for axis in np.eye(len(x))]
        differences = np.array(changes) / 2
        is_within_noise = np.abs(differences).max() <= noise
        if not is_within_noise:
            break
    return differences, width


def _shorten_move(objective: Objective, x: np.ndarray, move: np.ndarray, max_value: float) -> np.ndarray:
    """Halve a move as a whole, and then in each entry, for as long as the objective stays at most `max_value`.

    Far out on a plateau, an entry would have no gradient to come back by.
    """
    for mask in (np.ones(len(x)), *np.eye(len(x))):
        for _ in range(_MAX_DOUBLINGS):
            shorter = move * (1 - mask / 2)
            if not objective(x + shorter) <= max_value:
                break
            move = shorter
    return move


def _sum_second_differences(objective: Objective, x: np.ndarray, value: float, spacing: float | np.floating) -> float:
    """Sum the absolute second differences along all axes at x, where the objective has this value."""
    return sum(abs(objective(x + step) + objective(x - step) - 2 * value) for step in spacing * np.eye(len(x)))


def _has_one_float_dtype(point: PyTree) -> bool:
    return {leaf.dtype.name for leaf in jax.tree.leaves(point)} in ({"float32"}, {"float64"})


class Unit(Tuning):
    """The pair is `origin` + `length` · z: one factor for all entries, so that projections stay what they are.

    `offset` is that of the linear constraints in z.
    """

    origin: PyTree
    length: Float[Any, ""]
    offset: Float[Any, " l"]

    def problem(self, problem: Any) -> Problem:
        changed = _Rebuild(problem.rebuild, self), self.offset
        return eqx.tree_at(
            lambda p: (p.rebuild, p.coupling_set.offset), problem, changed, is_leaf=lambda leaf: leaf is None
        )

    def start(self, x: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf, origin: (leaf - origin) / self.length, x, self.origin)

    def point(self, z: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf, origin: origin + self.length * leaf, z, self.origin)

    def attribute(self, state: Any, name: str) -> Any:
        """Return a field of the solver's state in the user's units."""
        value = getattr(state, name)
        if name == "theta":  # it has the unit of y
            return self.point((state.x[0], value))[1]
        return value / self.length if name in ("multipliers", "z") else value


class _Rebuild(eqx.Module):
    """Turns a pair in the measured unit into the user's form."""

    rebuild: Callable[[PyTree], PyTree] | None
    unit: Unit

    def __call__(self, z: PyTree) -> PyTree:
        return self.unit.point(z) if self.rebuild is None else self.rebuild(self.unit.point(z))


def rescale_by_curvature(solver: Solver, problem: CoupledBilevel, point: PyTree) -> Solver:
    """Rescale the pair (x, y) for a solver, so that the largest curvature of the lower objective in y is about 1.

    The returned solver works on z, where (x, y) = `point` + length · z.

    Nothing is rescaled if a constraint is not linear, if the point has mixed dtypes, or if the curvature is 0 or not
    finite.
    """
    has_only_linear_constraints = (
        isinstance(problem.coupling_set, Linear) and problem.constraint is None and problem.y_set is None
    )
    if not has_only_linear_constraints or not _has_one_float_dtype(point):
        return solver
    solver.check(problem, point)

    # Charge the run for the power iterations that measure the curvature.
    calls = Calls(upper_gradient=NUM_POWER_ITERATIONS, lagrangian_gradient=2 * NUM_POWER_ITERATIONS)
    max_curvature = float(_measure_pair_curvature(problem, point))
    if not 0 < max_curvature < np.inf:
        no_change = Tuning(calls=calls)  # This only charges the run for the measurement.
        return Tuned(solver, tuning=no_change)

    # The length is 1/√curvature, rounded to a power of 2 so that scaling by it is exact.
    log2_length = -np.log2(max_curvature) / 2
    length = 2 ** np.round(log2_length)

    # The constraints A (x, y) ≤ b become A z ≤ (b − A · point) / length.
    linear_set = cast(Linear, problem.coupling_set)
    rows = np.asarray(linear_set.matrix, np.float64)
    origin = np.asarray(trees.flatten(point), np.float64)
    offset = (np.asarray(linear_set.offset, np.float64) - rows @ origin) / length
    dtype = trees.real_dtype(point)

    # `Unit` records the change of variables, and the right-hand side of the new constraints.
    rescaling = Unit(calls=calls, origin=point, length=np.asarray(length, dtype), offset=offset.astype(dtype))
    return Tuned(solver, tuning=rescaling)


@jit_run_once
def _measure_pair_curvature(problem: CoupledBilevel, point: PyTree) -> Float[Array, ""]:
    """Return the largest curvature of g in y, or a fraction of that of f or g in the pair; 0 if both are linear."""

    def measure(function: Callable[[PyTree], Array], at: PyTree) -> Array:
        _, last_product = estimate_max_curvature(jax.grad(function), at)
        return trees.norm(last_product)  # unlike the first result, this may be 0

    x, y = point
    upper_in_pair = measure(problem.value, point)
    lower_in_pair = measure(lambda point: problem.total_lower(*split_pair(point)), point)
    lower_in_y = measure(lambda y: problem.total_lower(x, y), y)
    return jnp.maximum(lower_in_y, jnp.maximum(upper_in_pair, lower_in_pair) / _STABLE_CURVATURE)
