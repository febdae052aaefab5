"""A looser form of `flat_directions.py` for `jit` and `vmap`, where a few Newton steps replace further descents."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.scipy.linalg import cho_factor, cho_solve
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.objectives.constrained import Constrained
from ....core.objectives.problem import Problem
from ....core.tracing.smoothness import find_nonsmooth_operations
from ...constrained.interior_point_state import InteriorPointState
from ...trust_region.compiled import TracedOracle, TrustRegionState
from ...trust_region.spectral import Model
from ...trust_region.step import VALUE_ROUNDINGS, Box
from ..rule import default_tolerance

__all__ = ["has_unexplained_flatness", "is_on_feasible_plateau"]

_NUM_DOUBLINGS = 22  # of a probe's distance, from half a variable's size to a million sizes
_MIN_ONSET_RATIO = 1e4  # of the changes at two successive distances; a minimum as flat as x¹⁰ has 1e3
_COPY_FRACTION = 0.999  # of the way to another entry; an exact copy of a center of k-means gains nothing
_MIN_GROWTH = 1e3  # since the start
_MIN_VALLEY_GROWTH = 10  # In float32, a valley that falls as 1/x has a singular Hessian after little more.
_MIRROR_FACTOR = -0.01  # On a floor that falls as 1/x, it gains a hundred times as much as all the way to infinity.
_FLOOR_STEPS = 8  # of Newton's method, which begins near the floor


def has_unexplained_flatness(problem: Problem, state: TrustRegionState, start: Array, box: Box) -> Array:
    """Return whether a run from the flat `start` has ended with dormant variables, or with runaway ones that cancel."""
    model = state.model
    if model is None:  # The variables are too many for a dense Hessian.
        return jnp.bool_(False)
    x = trees.flatten(state.x)
    sizes = jnp.maximum(jnp.abs(start), 1)
    curvatures = model.scale**2 * jnp.abs(model.eigenvectors**2 @ model.eigenvalues)

    # Along a symmetry, such as that of collinear columns, the terms stay about as large as the data that they fit.
    has_grown = jnp.abs(x) > _MIN_GROWTH * sizes
    has_huge_term = curvatures * x**2 > _MIN_GROWTH**2 * (jnp.abs(state.first_value) + jnp.abs(state.value))
    is_singular = model.eigenvalues[0] <= model.eigenvalue_error
    has_run_away = is_singular & (jnp.sum(has_grown & has_huge_term) > 1)
    has_run_away |= _falls_along_valley(problem, state, model, sizes, box)

    return (has_run_away & ~_is_exact_fit(state)) | _has_dormant_variables(problem, state, curvatures, start, box)


def is_on_feasible_plateau(problem: Constrained, state: InteriorPointState, start: Array, box: Box) -> Array:
    """Return whether a run with constraints has ended with dormant variables that have an effect at feasible points."""
    x = trees.flatten(state.x)
    curvatures = jnp.abs(TracedOracle(problem, state.x).hessian(x).diagonal())
    return _has_dormant_variables(problem, state, curvatures, start, box)


def _is_exact_fit(state: TrustRegionState | InteriorPointState) -> Array:
    tolerance = default_tolerance(float(jnp.finfo(trees.real_dtype(state.x)).eps))
    return jnp.abs(state.value) <= tolerance**2 * jnp.abs(state.first_value)


def _has_dormant_variables(
    problem: Problem, state: TrustRegionState | InteriorPointState, curvatures: Array, start: Array, box: Box
) -> Array:
    """Return whether variables had no effect at either end of a run, but have one farther away."""
    x = trees.flatten(state.x)
    tolerance = default_tolerance(float(jnp.finfo(x.dtype).eps))
    sizes = jnp.maximum(jnp.abs(start), 1)
    negligible = tolerance * jnp.minimum(jnp.abs(state.value), jnp.abs(state.first_value))
    is_flat = curvatures * sizes**2 <= negligible
    first_gradient = problem.gradient(trees.unflatten(start, state.x))
    is_dormant = is_flat & (jnp.abs(trees.flatten(first_gradient)) * sizes <= negligible) & ~_is_exact_fit(state)

    def value_at(point: Array) -> Array:
        return _value_if_feasible(problem, trees.unflatten(jnp.clip(point, box.lower, box.upper), state.x), state.x)

    if find_nonsmooth_operations(problem.value, state.x):
        return _can_only_fall(value_at, x, is_dormant * sizes)

    # Behind a weight that has gone to 0 nothing could have an effect, so the flat variables return to the start.
    return _has_sudden_effect(value_at, jnp.where(is_flat, start, x), is_dormant * sizes)


def _value_if_feasible(problem: Problem, point: PyTree, end: PyTree) -> Array:
    """Return the value at a point, or NaN if it violates a constraint more than the `end` of the run does."""
    value = problem.value(point).astype(trees.real_dtype(point))
    if not isinstance(problem, Constrained):
        return value
    at_point, at_end = problem.constraint(point), problem.constraint(end)
    rounding_error = VALUE_ROUNDINGS * jnp.finfo(value.dtype).eps * jnp.abs(at_end)
    lower = jnp.minimum(jnp.asarray(problem.lower_limits, at_end.dtype), at_end) - rounding_error
    upper = jnp.maximum(jnp.asarray(problem.upper_limits, at_end.dtype), at_end) + rounding_error
    return jnp.where(jnp.all((lower <= at_point) & (at_point <= upper)), value, jnp.nan)


def _falls_along_valley(problem: Problem, state: TrustRegionState, model: Model, sizes: Array, box: Box) -> Array:
    """Return whether the value is clearly lower with the variable that has grown most doubled, and the others refitted.

    Along such a valley each variable is about a power of that one. The flat direction gives the exponents. Then the
    grown variables are tried beyond infinity, where they have the other sign.
    """
    x = trees.flatten(state.x)
    machine_epsilon = float(jnp.finfo(x.dtype).eps)
    growths = jnp.abs(x) / sizes
    leader = jnp.argmax(growths)
    is_suspect = (model.eigenvalues[0] <= model.eigenvalue_error) & (growths[leader] > _MIN_VALLEY_GROWTH)
    rates = model.eigenvectors[:, 0] / model.scale / x
    exponents = jnp.clip(jnp.nan_to_num(jnp.round(rates / rates[leader])), -2, 2)
    mirrored = jnp.where(growths > _MIN_GROWTH, _MIRROR_FACTOR * x, x)
    is_refitted = box.is_free(x, state.gradient) & (jnp.arange(x.size) != leader)

    # Rounding errors grow with the terms that cancel.
    terms = jnp.sqrt(jnp.abs(model.eigenvectors**2 @ model.eigenvalues)) @ jnp.abs(model.scale * x)
    noise = machine_epsilon * (terms * jnp.sqrt(jnp.abs(state.value)) + VALUE_ROUNDINGS * jnp.abs(state.first_value))
    target = state.value - default_tolerance(machine_epsilon) * jnp.abs(state.value) - noise

    def should_continue(carry: tuple[Array, Array, Array]) -> Array:
        count, _, is_lower = carry
        return is_suspect & (count < 2 * _FLOOR_STEPS) & ~is_lower

    def newton_step(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        count, point, _ = carry
        point = jnp.clip(jnp.where(count == _FLOOR_STEPS, mirrored, point), box.lower, box.upper)
        oracle = TracedOracle(problem, state.x)
        value, gradient = oracle.first_order(point)
        hessian = oracle.hessian(point)
        units = jnp.where(is_refitted & (hessian.diagonal() > 0), jax.lax.rsqrt(hessian.diagonal()), 0)
        damped = units[:, None] * hessian * units + VALUE_ROUNDINGS * machine_epsilon * jnp.eye(x.size, dtype=x.dtype)
        return count + 1, point - units * cho_solve(cho_factor(damped), units * gradient), value < target

    first_carry = jnp.int32(0), x * 2**exponents, jnp.asarray(False)
    _, _, is_lower = jax.lax.while_loop(should_continue, newton_step, first_carry)
    return is_lower


def _has_sudden_effect(value_at: Callable[[Array], Array], x: Array, move: Array) -> Array:
    """Return whether the value is level along a probe's ray at first, and then changes as suddenly as e⁻ˣ does."""
    value = value_at(x)
    rounding_error = jnp.finfo(x.dtype).eps * jnp.abs(value)

    def should_continue(carry: tuple[Array, Array, Array]) -> Array:
        count, _, is_found = carry
        return (count < _count_probes(move)) & ~is_found

    def probe(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        count, previous_change, _ = carry
        point, doublings = _locate_probe(x, move, count)
        change = jnp.abs(value_at(point) - value)
        was_level = (doublings > 0) & (previous_change <= _MIN_ONSET_RATIO * rounding_error)
        return count + 1, change, was_level & (change > _MIN_ONSET_RATIO * (previous_change + rounding_error))

    first_carry = jnp.int32(0), jnp.zeros((), x.dtype), jnp.asarray(False)
    _, _, is_found = jax.lax.while_loop(should_continue, probe, first_carry)
    return is_found


def _can_only_fall(value_at: Callable[[Array], Array], x: Array, move: Array) -> Array:
    """Return whether a probe is lower and none is higher, as for a dead center of k-means but not for a dead ReLU."""
    value = value_at(x)
    negligible = default_tolerance(float(jnp.finfo(x.dtype).eps)) * jnp.abs(value)

    def should_continue(carry: tuple[Array, Array, Array]) -> Array:
        count, _, has_risen = carry
        return (count < _count_probes(move)) & ~has_risen

    def probe(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        count, has_fallen, _ = carry
        point, _ = _locate_probe(x, move, count)
        change = value_at(point) - value
        return count + 1, has_fallen | (change < -negligible), change > negligible

    first_carry = jnp.int32(0), jnp.asarray(False), jnp.asarray(False)
    _, has_fallen, has_risen = jax.lax.while_loop(should_continue, probe, first_carry)
    return has_fallen & ~has_risen


def _count_probes(move: Array) -> Array:
    return jnp.where(jnp.any(move != 0), 2 * (_NUM_DOUBLINGS + move.size - 1), 0)


def _locate_probe(x: Array, move: Array, index: Array) -> tuple[Array, Array]:
    """Return the probe with this index, and how often the distance has doubled on its ray.

    The first rays go along ±`move`. On the others, the moving variables go halfway and nearly all the way to the values
    of other entries, such as a live component's.
    """
    move = move * jnp.linspace(1, 0.5, x.size, dtype=x.dtype)  # Equal moves could cancel.
    side, doublings = jnp.divmod(index, _NUM_DOUBLINGS)
    is_copy = side > 1
    doublings = jnp.where(is_copy, index % 2, doublings)
    way_to_copy = _COPY_FRACTION * (move != 0) * (jnp.roll(x, index // 2 - _NUM_DOUBLINGS + 1) - x)
    direction = jnp.where(is_copy, way_to_copy, (1 - 2 * side) * move)
    return x + jnp.ldexp(direction, doublings - 1), doublings
