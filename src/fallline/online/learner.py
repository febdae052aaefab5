"""The protocol of online learning, and what every learner remembers of the gradients.

    state = learner.init(x0)
    x = learner.play(state)                       # the point of this round
    state = learner.update(state, gradient)       # the gradient of this round's loss at x

All three are pure functions of pytrees: they run in a Python loop, in `jax.lax.scan`, under `jit` and `vmap`.
"""

from __future__ import annotations

import math

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree, Scalar

from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_positive, is_traced
from ..core.objectives.problem import EmpiricalRisk
from ..parts.prox import Ball, Box, Simplex

__all__ = ["FeasibleSet", "Learner", "Rounds", "as_bounded_set"]

FeasibleSet = Ball | Box | Simplex
"""The sets whose diameter is known."""


class Rounds(eqx.Module):
    """Statistics of the gradients g_s of the rounds before round t.

    - `hint`: the guess M_t of this round's gradient.
    - `played`: the number of rounds that were learned from.
    - `variation`: the sum of the hints' squared errors, V̄_{t−1} = Σ_{s<t} ‖g_s − M_s‖².
    - `largest`: the largest gradient norm G.
    - `diameter`: the diameter D of the set.
    - `skipped`: the number of rounds whose gradient was not finite.
    """

    hint: PyTree
    played: Int[Array, ""]
    variation: Float[Array, ""]
    largest: Float[Array, ""]
    diameter: Float[Array, ""]
    skipped: Int[Array, ""]

    @classmethod
    def begin(cls, x: PyTree, within: FeasibleSet, gradient_bound: float | Array) -> Rounds:
        """Build the statistics before the first round. A `gradient_bound` of 0 means that none is known."""
        dtype = trees.real_dtype(x)
        return cls(
            hint=jax.tree.map(jnp.zeros_like, x),
            played=jnp.int32(0),
            variation=jnp.zeros((), dtype),
            largest=jnp.asarray(gradient_bound, dtype),
            diameter=jnp.asarray(_diameter(within, x), dtype),
            skipped=jnp.int32(0),
        )

    def hearing(self, gradient: PyTree) -> Rounds:
        """Set the gradient bound to this gradient's norm if it is still 0, so that a first step has a step size."""
        largest = jnp.where(self.largest > 0, self.largest, trees.norm(gradient))
        return eqx.tree_at(lambda rounds: rounds.largest, self, largest)

    def after(self, gradient: PyTree, hint: PyTree) -> Rounds:
        """Add this round's gradient to the statistics, and store the hint for the next round."""
        hint_error = trees.norm(jax.tree.map(jnp.subtract, gradient, self.hint))
        return Rounds(
            hint=hint,
            played=self.played + 1,
            variation=self.variation + hint_error**2,
            largest=jnp.maximum(self.largest, trees.norm(gradient)),
            diameter=self.diameter,
            skipped=self.skipped,
        )


class Learner(eqx.Module):
    """An online learner on the set `within`. Subclasses define `begin`, `play` and `learn`; states have `rounds`."""

    within: eqx.AbstractVar[FeasibleSet]

    def init(self, x0: PyTree) -> PyTree:
        """Check the first point, and build the state before the first round.

        **Arguments:** `x0` — the first point, a floating-point array or a pytree of them. If `x0` lies outside the
        learner's feasible set, it is projected onto that set.

        **Raises:** `InputError` where `x0` cannot be used, or does not fit the set.
        """
        x, _ = inputs.split_parameters(x0)
        if any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(x)):
            raise InputError("x0", got="complex entries", expected="real ones")

        try:
            projected = self._project(x)
        except InputError:
            raise
        except ValueError, TypeError:
            shapes = ", ".join(trees.describe_array(leaf) for leaf in jax.tree.leaves(x))
            raise InputError(
                "x0", got=shapes, expected=f"a point of the shape of the set, {type(self.within).__name__}"
            ) from None

        # Each learner builds its own kind of state in `begin`. JAX's weak types would change within a compiled loop.
        state = self.begin(projected)
        return trees.drop_weak_types(state)

    def _project(self, x: PyTree) -> PyTree:
        """Project a point onto the learner's feasible set, in the Euclidean norm."""
        # A set is called like a proximal operator. The projection does not depend on the operator's step size.
        unused_step_size = 1.0
        return self.within(x, unused_step_size)

    def begin(self, x: PyTree) -> PyTree:
        """Build the initial state at a point of the set."""
        raise NotImplementedError

    def play(self, state: PyTree) -> PyTree:
        """Choose the point of this round."""
        raise NotImplementedError

    def learn(self, state: PyTree, gradient: PyTree, hint: PyTree) -> PyTree:
        """Compute the state after a round, from a gradient and a hint that are finite."""
        raise NotImplementedError

    def update(self, state: PyTree, gradient: PyTree, hint: PyTree | None = None) -> PyTree:
        """Learn from this round's gradient, and return the next state.

        **Arguments:**
        - `gradient`: the gradient of this round's loss at the point that `play` gave, with the shapes of that point. If
          it is not finite, the round is left out and counted in `state.rounds.skipped`.
        - `hint`: a guess of the next round's gradient; by default this round's. With zeros the method is plain mirror
          descent.

        **Raises:** `InputError` for another structure or other shapes.
        """
        template = state.rounds.hint
        gradient = _convert_to_match_point("gradient", gradient, template)
        hint = gradient if hint is None else _convert_to_match_point("hint", hint, template)
        is_usable = trees.all_finite((gradient, hint))

        learned_state = trees.cast_like(self.learn(state, gradient, hint), state)
        skipping_state = eqx.tree_at(lambda state: state.rounds.skipped, state, state.rounds.skipped + 1)
        return jax.tree.map(lambda new, old: jnp.where(is_usable, new, old), learned_state, skipping_state)


def row_loss(problem: EmpiricalRisk, x: PyTree, row: PyTree) -> Scalar:
    """Evaluate the loss of one row of the data at the point `x`."""
    batch = jax.tree.map(lambda entry: entry[None], row)
    return problem.losses(x, batch)[0]


def compute_row_loss_and_gradient(problem: EmpiricalRisk, x: PyTree, row: PyTree) -> tuple[Scalar, PyTree]:
    """Compute one row's loss and its gradient. The gradient is NaN if the loss is not finite, so learners skip it."""
    loss, gradient = jax.value_and_grad(lambda x: row_loss(problem, x, row))(x)
    return loss, jax.tree.map(lambda leaf: jnp.where(jnp.isfinite(loss), leaf, jnp.nan), gradient)


def as_bounded_set(within: FeasibleSet | float, argument: str = "within") -> FeasibleSet:
    """Check that the user's set is bounded, and return it. A number D stands for the ball of diameter D around 0.

    **Raises:** `InputError` for anything else. The message names it as `argument`.
    """
    if not isinstance(within, FeasibleSet):
        try:
            check_positive(argument, within)
        except InputError:
            description = type(within).__name__ if callable(within) else repr(within)
            expected = "a Ball, Box or Simplex of fallline.parts.prox, or the diameter of a ball, a number above 0"
            raise InputError(argument, got=description, expected=expected) from None
        return Ball(within / 2)

    if isinstance(within, Box) and not is_traced(within):
        for name, bound in (("lower", within.lower), ("upper", within.upper)):
            is_finite = all(np.isfinite(np.asarray(leaf)).all() for leaf in jax.tree.leaves(bound))
            if not is_finite:
                raise InputError(f"{argument}.{name}", got=bound, expected="finite numbers: the set must be bounded")
    return within


def _diameter(feasible_set: FeasibleSet, x: PyTree) -> float | Array:
    """Compute the largest distance between two points of the set, whose points have the shapes of `x`."""
    if isinstance(feasible_set, Ball):
        return 2 * feasible_set.radius
    if isinstance(feasible_set, Box):
        # `lmo` minimizes a linear function over the set.
        ones = jax.tree.map(jnp.ones_like, x)
        upper_corner = feasible_set.lmo(jax.tree.map(jnp.negative, ones))
        lower_corner = feasible_set.lmo(ones)
        return trees.norm(jax.tree.map(jnp.subtract, upper_corner, lower_corner))
    return math.sqrt(2)  # the distance between two vertices of a simplex


def _convert_to_match_point(argument: str, value: PyTree, point: PyTree) -> PyTree:
    """Check that `value` has the structure and the shapes of `point`, and cast it to its dtypes."""
    structure = jax.tree.structure(value)
    expected_structure = jax.tree.structure(point)
    if structure != expected_structure:
        raise InputError(argument, got=f"the structure {structure}", expected=f"{expected_structure}, as the point")

    for leaf, point_leaf in zip(jax.tree.leaves(value), jax.tree.leaves(point), strict=True):
        has_same_shape = jnp.shape(leaf) == jnp.shape(point_leaf)
        if not has_same_shape or not jnp.issubdtype(jnp.result_type(leaf), jnp.floating):
            raise InputError(
                argument, got=trees.describe_array(leaf), expected=f"{trees.describe_array(point_leaf)}, as the point"
            )
    return jax.tree.map(lambda leaf, point_leaf: jnp.asarray(leaf, point_leaf.dtype), value, point)
