"""Find the kinks of a lower level, such as those of a lasso's penalty.

A solution that lies on a kink stays there while x moves a little. So for the hypergradient the kink is an active
constraint, and second derivatives that ignore it give a wrong answer.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.errors import is_traced, warn_user
from ..core.objectives.problem import Problem
from ..core.tracing.pieces import Pieces
from ..core.tracing.smoothness import KinkMap
from .problem import Bilevel

__all__ = ["compute_kink_gaps", "find_kink_operations", "find_zeros_on_kinks", "has_kink_at_zero", "warn_of_kink"]

# Across a kink the gradient jumps by the same amount however short the step. Elsewhere the jump shrinks with the step.
_SHORT_STEP = 1e-6
_LONG_STEP_FACTOR = 100.0
_MIN_JUMP_RATIO = 0.5


class _LowerLevelOfY(Problem):
    """The lower level at a fixed x, in the form that `Pieces` evaluates."""

    problem: Bilevel
    outer: PyTree

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.problem.lower_value(self.outer, x, self.problem.lower_data)


def find_kink_operations(problem: Bilevel, x: PyTree, y: PyTree, data: PyTree) -> KinkMap:
    """Find the operations of the lower level that may have a kink in y."""
    program = jax.make_jaxpr(lambda y: problem.lower_value(x, y, data))(y)
    return KinkMap(program, [True] * len(jax.tree.leaves(y)))


def compute_kink_gaps(
    problem: Bilevel, x: PyTree, y: PyTree
) -> tuple[Float[Array, " gaps"], Bool[np.ndarray, " gaps"]]:
    """Compute numbers that are 0 on the kinks of the lower level, and mark the kinks where just two pieces meet."""
    pieces = Pieces()
    gaps = pieces.gaps(_LowerLevelOfY(problem, x), y)
    has_two_sides = np.repeat(np.array(pieces.has_sides, bool), [gap.size for gap in gaps])
    return jnp.concatenate([jnp.zeros(0, trees.real_dtype(y)), *gaps]), has_two_sides


def _find_jumps(gradient: Callable[[Array], Array], point: Array, step: Array) -> Bool[Array, " d"]:
    """Mark the entries of the gradient that jump between `point` − `step` and `point` + `step`."""
    multiples = jnp.array([1, -1, _LONG_STEP_FACTOR, -_LONG_STEP_FACTOR], point.dtype)
    gradients = jax.lax.map(lambda multiple: gradient(point + multiple * step), multiples)
    short_change = jnp.abs(gradients[0] - gradients[1])
    long_change = jnp.abs(gradients[2] - gradients[3])
    rounding = 100 * jnp.finfo(point.dtype).eps * jnp.max(jnp.abs(gradients))
    return (short_change > _MIN_JUMP_RATIO * long_change) & (short_change > rounding)


def _make_flat_gradient(problem: Bilevel, x: PyTree, y: PyTree, data: PyTree) -> Callable[[Array], Array]:
    return jax.grad(lambda flat: problem.lower_value(x, trees.unflatten(flat, y), data))


def _draw_short_step(size: int) -> np.ndarray:
    """Draw a short step in which no two entries are equal, so that it also crosses the kinks of their differences."""
    return _SHORT_STEP * np.random.default_rng(0).uniform(0.5, 1, size)


def find_zeros_on_kinks(problem: Bilevel, x: PyTree, y: PyTree, is_zero: np.ndarray) -> Bool[np.ndarray, " d"]:
    """Mark which of the entries `is_zero` of y lie on a kink, such as that of the norm of their group."""
    flat = trees.flatten(y)
    step = is_zero * _draw_short_step(flat.size) * (float(jnp.max(jnp.abs(flat))) or 1.0)
    gradient = _make_flat_gradient(problem, x, y, problem.lower_data)
    return is_zero & np.asarray(_find_jumps(gradient, jnp.where(is_zero, 0, flat), jnp.asarray(step, flat.dtype)))


def has_kink_at_zero(problem: Bilevel, x: PyTree, y: PyTree, data: PyTree) -> bool:
    """Return whether the lower level has a kink at y = 0, as all penalties for sparsity have. False inside `jit`."""
    if is_traced((problem, x, y, data)):
        return False
    kinks = find_kink_operations(problem, x, y, data)
    if not (kinks.kink_names or kinks.has_norm):
        return False
    step = _draw_short_step(trees.flat_size(y)).astype(trees.real_dtype(y))
    has_jump = _has_jump_at_zero(problem, x, y, problem.curvature_rows(data), step)
    return not is_traced(has_jump) and bool(has_jump)


@jit_run_once
def _has_jump_at_zero(problem: Bilevel, x: PyTree, y: PyTree, data: PyTree, step: Array) -> Bool[Array, ""]:
    return jnp.any(_find_jumps(_make_flat_gradient(problem, x, y, data), jnp.zeros_like(step), step))


def warn_of_kink(method: str, problem: Bilevel, x: PyTree, y: PyTree, data: PyTree) -> None:
    """Warn that a method's second derivatives miss a kink of the lower level, if it has one at y = 0."""
    if has_kink_at_zero(problem, x, y, data):
        warn_user(
            f"lower: it has a kink at y = 0, as a lasso has, so the hypergradient of {method} is wrong where entries "
            "of y vanish. Use bilevel_penalty, which needs no second derivatives, or smooth the kink"
        )
