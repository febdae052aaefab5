"""Weighted averages of iterates: a solver whose point is the average of another solver's points.

    x̄_T = Σ_{t<T} w_t x_t / Σ_{t<T} w_t,   w_t = (t + a)^p

p = 0 is the plain average; with a larger p, early points have less weight. It is updated without large sums:

    x̄ ← x̄ + (x_t − x̄) / u_t,   u_t = Σ_{s≤t} w_s / w_t,   u_0 = 1,   u_{t+1} = 1 + u_t ((t + a) / (t + 1 + a))^p

Sources: S. Stich, J.-B. Cordonnier and M. Jaggi, *Sparsified SGD with Memory* (2018), Theorem 2.4 (p = 2);
S. Lacoste-Julien, M. Schmidt and F. Bach, *A simpler approach to obtaining an O(1/t) convergence rate for the projected
stochastic subgradient method* (2012) (p = 1).
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State, init_solver_state
from ..core.arrays import trees
from ..core.errors import InputError, check_nonnegative, check_positive
from ..core.objectives.problem import Problem
from ..core.running.stopping import StoppingRule

__all__ = ["Averaged", "AveragedState"]


class AveragedState(State):
    """`x` is the average. `inner` is the state of the wrapped solver, whose `x` is its current point."""

    inner: State
    steps: Int[Array, ""]
    weight: Float[Array, ""]  # the sum of all weights over the weight of the next point: u_t in the formula above


class Averaged(Solver):
    """Runs a solver without changes, and returns the average of its points.

    **Arguments:** `solver` — any solver; `power` — p, at least 0; `shift` — a, above 0.

    After T steps it is the average of x_0 … x_{T−1}, as in the source. Value and gradient norm are measured at the
    average, which costs oracle calls for each record. The changes of the average become small: in 16-bit precision it
    stops changing after a few hundred steps.

    **Raises:** `InputError` for another kind of solver, and for numbers out of range.
    """

    solver: Solver
    power: float
    shift: float

    def __init__(self, solver: Solver, power: float = 2.0, shift: float = 1.0):
        if not isinstance(solver, Solver):
            raise InputError(
                "solver", got=type(solver).__name__, expected="a fallline solver; wrap Optax ones in optimizer(...)"
            )
        check_nonnegative("power", power)
        check_positive("shift", shift)
        self.solver = solver
        self.power = power
        self.shift = shift

    @property
    def needs(self) -> frozenset[str]:  # type: ignore[override]
        return self.solver.needs

    @property
    def random(self) -> bool:  # type: ignore[override]
        return self.solver.random

    @property
    def name(self) -> str:
        return f"{self.solver.name}, averaged"

    def _algorithm_ids(self) -> tuple[str, ...]:
        return (*self.solver._algorithm_ids(), "averaging of the iterates")

    def check(self, problem: Problem, x: PyTree) -> None:
        self.solver.check(problem, x)

    def stopping(self) -> StoppingRule | None:
        return self.solver.stopping()

    def may_pause(self, state: AveragedState) -> bool:
        return self.solver.may_pause(state.inner)

    def is_paused(self, problem: Problem, state: AveragedState, *, key: Array | None) -> Array | bool:
        return self.solver.is_paused(problem, state.inner, key=key)

    def cause(self, problem: Problem, state: AveragedState, *, key: Array | None) -> str:
        return self.solver.cause(problem, state.inner, key=key)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> AveragedState:
        """Start the wrapped solver, with the initial point as the average."""
        inner = init_solver_state(self.solver, problem, x, key)
        return _make_state(x, inner, steps=jnp.int32(0), weight=jnp.ones((), trees.real_dtype(x)))

    def step(self, problem: Problem, state: AveragedState, *, key: Array | None) -> AveragedState:
        """Add the wrapped solver's current point to the average, and then let that solver take a step."""

        def update_average(average: Array, point: Array) -> Array:
            return (average + (point - average) / state.weight).astype(average.dtype)

        average = jax.tree.map(update_average, state.x, state.inner.x)
        inner = self.solver.step(problem, state.inner, key=key)

        # Point t has the weight (t + shift)^power; `weight` is the sum of all weights over that of the newest point.
        shifted_step = state.steps + self.shift
        steps = state.steps + 1
        weight = 1 + state.weight * (shifted_step / (shifted_step + 1)) ** self.power
        return _make_state(average, inner, steps, weight)


def _make_state(average: PyTree, inner: State, steps: Array, weight: Array) -> AveragedState:
    return AveragedState(average, inner.calls, inner, steps, weight, batch_value=inner.batch_value, done=inner.done)
