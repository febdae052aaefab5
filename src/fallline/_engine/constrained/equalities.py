"""The solver that continues checkpoints of releases up to 0.2.0 with equality constraints. No new run uses it.

It is the exact augmented Lagrangian, and the interior point where that fails. The first gets a few steps to reach a
minimum, since it also ends at saddles. If it does not, the interior-point method begins again at the start.
"""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

import equinox as eqx
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree

from ...constrained.exact_augmented_lagrangian import AugmentedLagrangianState, System, exact_augmented_lagrangian
from ...core.algorithms.solver import Solver, State, init_solver_state
from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.running.chunk import select_tree
from ...core.running.stopping import StoppingRule
from .batched_cond import step_where
from .interior_point import SHORT_RELATIVE_STEP, InteriorPoint
from .interior_point_state import InteriorPointState

__all__ = ["Equations"]

_MAX_LAGRANGIAN_STEPS = 30  # steps of the augmented Lagrangian
_REPORTED_FIELDS = ("x", "multipliers", "value", "stationarity", "infeasibility", "done")

_VIOLATION_ROUNDINGS = 100  # a violation that this many rounding errors of x can cause is negligible
_STEP_ROUNDINGS = 10  # a step of this many rounding errors of x is negligible


class EquationsState(State):
    """The states of both methods. The fallback takes over once the augmented Lagrangian `has_failed`."""

    lagrangian_state: AugmentedLagrangianState
    fallback_state: InteriorPointState | None
    num_lagrangian_steps: Int[Array, ""]
    has_failed: Bool[Array, ""]
    first_value: Float[Array, ""]
    first_norm: Float[Array, ""]
    multipliers: Float[Array, " m"]
    stationarity: Float[Array, ""]
    infeasibility: Float[Array, ""]

    @property
    def at_end(self) -> tuple[Array, Array, Array]:
        """The point, the multipliers and the forces of bounds, of which there are none."""
        flat = trees.flatten(self.x)
        return flat, self.multipliers, jnp.zeros((2, flat.size), flat.dtype)

    @property
    def is_feasible(self) -> Bool[Array, ...]:
        """Whether the equations are known to hold, for one state or for each of a sweep."""
        assert self.fallback_state is not None
        return jnp.where(self.has_failed, self.fallback_state.is_feasible, self.done)


class Equations(Solver):
    """The exact augmented Lagrangian, followed by the interior-point method if it fails.

    Unless it `falls_back` itself, a failure ends the run and the caller continues. Then the second method is compiled
    only where it is needed.
    """

    needs: ClassVar[frozenset[str]] = InteriorPoint.needs
    takes_few_steps: ClassVar[bool] = True

    falls_back: bool = eqx.field(static=True)

    @property
    def name(self) -> str:
        return "ExactAugmentedLagrangian or InteriorPoint" if self.falls_back else "ExactAugmentedLagrangian"

    def stopping(self) -> StoppingRule | None:
        return None  # it ends by `done`

    def check(self, problem: Problem, x: PyTree) -> None:
        InteriorPoint().check(problem, x)

    def init(self, problem: Any, x: PyTree, *, key: Array | None) -> EquationsState:
        """Initialize the exact augmented Lagrangian, and the interior-point method if that serves as a fallback."""
        lagrangian_state = init_solver_state(exact_augmented_lagrangian(), problem, x, key=None)
        fallback_state = init_solver_state(InteriorPoint(), problem, x, key=None) if self.falls_back else None
        fallback_calls = Calls() if fallback_state is None else fallback_state.calls
        return EquationsState(
            calls=lagrangian_state.calls + fallback_calls,
            lagrangian_state=lagrangian_state,
            fallback_state=fallback_state,
            num_lagrangian_steps=jnp.int32(0),
            has_failed=jnp.bool_(False),
            # The initial value and the initial norm of x are scales for the test of convergence.
            first_value=lagrangian_state.value,
            first_norm=trees.norm(x),
            **_reported_fields(lagrangian_state),
        )

    def step(self, problem: Any, state: EquationsState, *, key: Array | None) -> EquationsState:
        """Take a step of the first method, or of the second once the first has failed."""
        if not self.falls_back:
            state = _augmented_lagrangian_step(problem, state)
            return dataclasses.replace(state, done=state.done | state.has_failed)
        is_first = ~state.has_failed & ~state.done
        is_second = state.has_failed & ~state.done
        state = step_where(is_first, _augmented_lagrangian_step, state, problem)
        return step_where(is_second, _interior_point_step, state, problem)


def _augmented_lagrangian_step(problem: Constrained, state: EquationsState) -> EquationsState:
    """Take a step of the augmented Lagrangian. It fails at a saddle, at NaN, or after too many steps."""
    new, system, residual = exact_augmented_lagrangian(inner="lu").advance(problem, state.lagrangian_state, None)
    new = trees.cast_like(new, state.lagrangian_state)
    is_finite = jnp.isfinite(new.value) & jnp.isfinite(new.stationarity) & jnp.isfinite(new.infeasibility)
    steps = state.num_lagrangian_steps
    # The first system knows no multipliers, and so nothing of how the equations bend.
    is_at_rest = (steps > 0) & _is_step_short(new, state) & _is_solved(state, new, system, residual)
    is_minimum = is_finite & is_at_rest & system.is_convex
    new = dataclasses.replace(select_tree(is_finite, new, state.lagrangian_state), calls=new.calls, done=is_minimum)
    has_failed = ~is_minimum & (~is_finite | is_at_rest | (steps + 1 >= _MAX_LAGRANGIAN_STEPS))
    return _update_state(
        state, lagrangian_state=new, num_lagrangian_steps=steps + 1, has_failed=has_failed, **_reported_fields(new)
    )


def _is_step_short(new_state: AugmentedLagrangianState, state: EquationsState) -> Array:
    """Whether the curvature before the step still holds after it. A long step may land exactly on a saddle."""
    flat = trees.flatten(new_state.x)
    size = jnp.maximum(jnp.linalg.norm(flat), jnp.finfo(flat.dtype).eps ** 0.5 * state.first_norm)
    return jnp.linalg.norm(flat - trees.flatten(state.x)) <= SHORT_RELATIVE_STEP * size


def _is_solved(
    old_state: EquationsState, new_state: AugmentedLagrangianState, system: System, residual: Array
) -> Array:
    """Return whether the equations hold and one more Newton step would gain nothing, both up to rounding errors.

    `system` is the KKT system of the step from `old_state` to `new_state`. `residual` holds the gradient of the
    Lagrangian, followed by the violations of the equations.
    """
    flat_x = trees.flatten(new_state.x)
    n = flat_x.size
    eps = jnp.finfo(residual.dtype).eps
    gradient, violation = residual[:n], residual[n:]
    step = jnp.linalg.solve(system.matrix, residual)[:n]

    # Measure the gain relative to |f|, but at least eps · |initial f|, since f may be 0 at the minimum. The KKT system
    # uses the scaled objective f / objective_unit, so scale this reference too.
    reference_value = jnp.maximum(jnp.abs(new_state.value), eps * jnp.abs(old_state.first_value))
    objective_unit, _ = new_state.units
    scaled_reference_value = reference_value / objective_unit

    # The violation may be as large as the effect of a few rounding errors in x: |J| · eps · |x|.
    x_magnitudes = jnp.maximum(jnp.abs(flat_x), jnp.abs(trees.flatten(old_state.x)))
    max_violation = (_VIOLATION_ROUNDINGS * eps * jnp.abs(system.jacobian)) @ x_magnitudes
    is_feasible = jnp.all(jnp.abs(violation) <= max_violation)

    has_negligible_gain = jnp.abs(jnp.vdot(gradient, step)) <= eps * scaled_reference_value
    has_negligible_step = jnp.all(jnp.abs(step) <= _STEP_ROUNDINGS * eps * x_magnitudes)
    return is_feasible & (has_negligible_gain | has_negligible_step)


def _interior_point_step(problem: Constrained, state: EquationsState) -> EquationsState:
    """Take a step of the interior-point method."""
    assert state.fallback_state is not None
    new = InteriorPoint().advance(problem, state.fallback_state)
    return _update_state(state, fallback_state=new, **_reported_fields(new))


def _reported_fields(inner_state: State) -> dict[str, Any]:
    return {name: getattr(inner_state, name) for name in _REPORTED_FIELDS}


def _update_state(state: EquationsState, **changes: Any) -> EquationsState:
    """The state with these changes, and with the oracle calls of both methods."""
    new = dataclasses.replace(state, **changes)
    calls = new.lagrangian_state.calls + (Calls() if new.fallback_state is None else new.fallback_state.calls)
    return dataclasses.replace(new, calls=calls)
