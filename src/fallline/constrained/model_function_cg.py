"""Conditional gradients (Frank–Wolfe) with convex models: minimize a nonsmooth function over a convex set.

Solves min f(x) over a convex set C, for f with a convex model f_x that agrees with f at x, and nearby up to second
order. A step goes toward the minimum of the model in C, so that it stays in C without a projection:

    y_k ∈ argmin_{y ∈ C} f_{x_k}(y),   Δ_k = f_{x_k}(x_k) − f_{x_k}(y_k)
    γ_k = the first of γ̄, γ̄δ, γ̄δ², … with f(x_k + γ(y_k − x_k)) ≤ f(x_k) − ργΔ_k
    x_{k+1} = x_k + γ_k (y_k − x_k)

With `smoothness` L, where |f(y) − f_x(y)| ≤ L‖y − x‖²/2, no search is needed:

    γ_k = min(1, 2(1 − ρ)Δ_k / (L‖y_k − x_k‖²))

| paper   | here                                        |
|---------|---------------------------------------------|
| f_x, C  | a problem of `fallline.constrained.models`  |
| Δ       | `decrease`                                  |
| ρ, δ, γ̄ | `share`, `shrink`, `first`                  |

Source: Y. Malitsky and P. Ochs, *Model Function Based Conditional Gradient Method with Armijo-like Line Search*, ICML
2019 (arXiv 1901.08087), Algorithm 1.

Guarantee: f(x_k) never rises, and every limit point is stationary for its model, if C is bounded.

Departures: a model whose minimum is no closed form is minimized until at most half of the possible decrease is left,
or for 1000 steps. Δ is then the decrease at the point that was found, and `gap` the most that the exact minimum could
give.

Use it where projections are expensive or f is nonsmooth, such as a sum of absolute residuals. For a linear model it is
the method of Frank and Wolfe, whose last digits come slowly; `Hybrid` adds curvature. A point with gap 0 is stationary
for its model, which need not be a minimum.
"""

from __future__ import annotations

from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import RunObservation, StoppingRule
from ..parts.line_search import armijo
from .models import Built, Found, ModelFunction

__all__ = ["model_function_cg"]

# In units of the machine epsilon: the rounding errors of an objective's value, and of a model's decrease.
_VALUE_ROUNDING = 8
_DECREASE_ROUNDING = 100


class ModelState(State):
    """The state of `model_function_cg` at a point x.

    - `target`: the point y of the set where the model around x is low.
    - `decrease`: the model's decrease Δ from x to y; `gap`: an upper bound on the largest possible decrease.
    - `step_size`: the step size γ of the last step.
    - `warm_start`: the state from which the next model's minimization starts.
    """

    target: PyTree
    decrease: Float[Array, ""]
    gap: Float[Array, ""]
    step_size: Float[Array, ""]
    warm_start: PyTree = None


class _SmallGap(StoppingRule):
    """The gap is within the rounding error of the value, or a small fraction of both the value and the largest gap.

    Neither fraction is enough alone: a constant makes the value large, and a poor start the first gaps. Where the least
    value is 0 the gap is never a small fraction of it, and the run continues until rounding keeps the value from
    falling.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"value", "gap"})
    tolerance: float

    def init(self) -> PyTree:
        """Return the largest gap and the previous value before the first step."""
        return np.float32(0), np.float32(np.inf)

    def __call__(self, seen: RunObservation, memory: PyTree) -> tuple[Array, PyTree]:
        gap = seen.measures["gap"]
        value = seen.measures["value"]
        largest_gap, previous_value = memory
        largest_gap = jnp.maximum(largest_gap, jnp.where(jnp.isfinite(gap), gap, 0))

        has_shrunk = gap <= self.tolerance * largest_gap
        is_negligible = (gap <= self.tolerance * jnp.abs(value)) | (value >= previous_value)
        is_rounding = gap <= _VALUE_ROUNDING * jnp.finfo(value.dtype).eps * jnp.abs(value)
        return (has_shrunk & is_negligible) | is_rounding, (largest_gap, value)

    def describe(self) -> str:
        return f"a relative gap of {float(self.tolerance):g}"


class ModelFunctionCG(Solver):
    """The solver that `model_function_cg` builds and describes."""

    needs: ClassVar[frozenset[str]] = frozenset({"model", "value"})
    takes_few_steps: ClassVar[bool] = True

    smoothness: float | None
    armijo_fraction: float
    shrink: float
    first_step_size: float
    max_trials: int
    tolerance: float

    def stopping(self) -> StoppingRule | None:
        return _SmallGap(self.tolerance)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ModelState:
        step_size = jnp.zeros((), trees.real_dtype(x))
        return _state_at(cast(ModelFunction, problem), x, Calls(model=1, value=0), step_size, memory=None)

    def step(self, problem: Problem, state: ModelState, *, key: Array | None) -> ModelState:
        """Step toward the minimizer of the current convex model, and minimize the model around the new point.

        Let Δ be the model's decrease from x to its minimizer. A step of size γ must lower the objective by ρ γ Δ, for
        a fixed fraction ρ. The step size comes from Armijo's backtracking, or from a formula if a smoothness constant L
        is known.
        """
        rho = self.armijo_fraction
        model_minimizer = state.target
        direction = jax.tree.map(jnp.subtract, model_minimizer, state.x)

        def point_at(step_size: Array) -> PyTree:
            return jax.tree.map(lambda x, d: (x + step_size * d).astype(x.dtype), state.x, direction)

        if self.smoothness is None:
            step_size, _, evaluations = armijo(
                lambda step_size: problem.value(point_at(step_size)),
                state.value,
                state.decrease,
                share=rho,
                first=self.first_step_size,
                shrink=self.shrink,
                most=self.max_trials,
            )
        else:
            # The objective exceeds its model by at most L γ² ‖direction‖² / 2. Take the largest γ ≤ 1 for which this
            # still leaves the required decrease.
            curvature_along_direction = self.smoothness * trees.norm(direction) ** 2
            safe_curvature = jnp.where(curvature_along_direction > 0, curvature_along_direction, 1)
            step_size = jnp.minimum(1, 2 * (1 - rho) * state.decrease / safe_curvature)
            evaluations = 0

        calls = state.calls + Calls(model=1, value=evaluations)
        return _state_at(cast(ModelFunction, problem), point_at(step_size), calls, step_size, memory=state.warm_start)

    def check(self, problem: Problem, x: PyTree) -> None:
        if isinstance(problem, Built):  # the library's own models need no test
            return
        fault = _describe_fault(cast(ModelFunction, problem), x)
        if fault:
            raise InputError(
                "problem", got=fault, expected="a model oracle whose points are in the set and no worse than x"
            )

    def cause(self, problem: Problem, state: ModelState, *, key: Array | None) -> str:
        return _describe_fault(cast(ModelFunction, problem), state.x)


def _state_at(problem: ModelFunction, x: PyTree, calls: Calls, step_size: Array, memory: PyTree) -> ModelState:
    """Minimize the model around `x`, and build the state there. A faulty model gives the value NaN, ending the run."""
    minimum = problem.model(x, memory)
    return ModelState(
        x=x,
        calls=calls,
        target=minimum.target,
        decrease=minimum.decrease,
        gap=minimum.gap,
        step_size=step_size,
        warm_start=minimum.memory,
        value=jnp.where(_is_valid(problem, minimum), minimum.value, jnp.nan),
    )


def _is_valid(problem: ModelFunction, minimum: Found) -> Array:
    """Say whether a model's minimizer lies in the set and, up to rounding, is no worse than the current point."""
    eps = jnp.finfo(minimum.value.dtype).eps
    rounding = _DECREASE_ROUNDING * eps * (jnp.abs(minimum.value) + jnp.abs(minimum.gap))
    return problem.within.contains(minimum.target) & (minimum.decrease >= -rounding)


def _describe_fault(problem: ModelFunction, x: PyTree) -> str:
    """Say what is wrong with the problem's model around `x`. The text is empty if nothing is."""
    minimum = _minimize_model(problem, x)
    if not problem.within.contains(minimum.target):
        return f"{problem.label}.model left the set `within`"
    if not jnp.isfinite(minimum.value):
        return "the value is not finite there"
    if not _is_valid(problem, minimum):
        return f"{problem.label}.model found a point that is worse than x"
    return ""


@eqx.filter_jit
def _minimize_model(problem: ModelFunction, x: PyTree) -> Found:
    return problem.model(x)


def model_function_cg(
    *,
    smoothness: float | None = None,
    tolerance: float = 1e-6,
    share: float = 0.1,
    shrink: float = 0.5,
    first: float = 1.0,
    searches: int = 50,
) -> ModelFunctionCG:
    """Conditional gradients with convex models (Malitsky and Ochs 2019), for a problem with the oracle `model`.

    Each step minimizes a convex model of the objective f over the set, and moves x toward that minimizer. The gap is an
    upper bound on the decrease that the model allows. It vanishes at a stationary point.

    **Arguments:**
    - `smoothness`: a constant L such that f exceeds its model by at most L ‖d‖²/2 after a step d. If L is given, the
      step size comes from a formula. By default it comes from a line search.
    - `tolerance`: the run has converged when the gap is at most `tolerance` times the largest gap so far, and also at
      most `tolerance` times |f|. The second condition is waived once f stops falling, which matters if f tends to 0.
    - `share`: the fraction of the model's decrease that a step must achieve (Armijo's constant).
    - `shrink`: the factor by which the line search reduces the step size after a failed trial.
    - `first`: the first step size that the line search tries.
    - `searches`: the largest number of trials in one line search.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range; with a problem, where its initial point is outside of the set, and
    where a model oracle leaves the set or finds a point that is worse.

    **Example:** Least squares in an L1 ball: the solution is sparse.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> objective = lambda x: jnp.sum((x - jnp.array([2.0, 1.5, 0.1])) ** 2)
    >>> problem = fl.constrained.Smooth(objective, fl.constrained.L1Ball(1.0))
    >>> solution = fl.minimize(problem, jnp.zeros(3), fl.constrained.model_function_cg())
    >>> print(solution.x.round(2))
    [0.75 0.25 0.  ]
    ```
    """
    if smoothness is not None:
        check_positive("smoothness", smoothness)
    check_positive("tolerance", tolerance)
    for name, fraction in (("share", share), ("shrink", shrink)):
        check_positive(name, fraction)
        if fraction >= 1:
            raise InputError(name, got=fraction, expected="a number above 0 and below 1")
    check_positive("first", first)
    if first > 1:
        raise InputError("first", got=first, expected="a number above 0 and at most 1")
    check_count("searches", searches, 1)
    return ModelFunctionCG(
        smoothness=smoothness,
        armijo_fraction=share,
        shrink=shrink,
        first_step_size=first,
        max_trials=searches,
        tolerance=tolerance,
    )
