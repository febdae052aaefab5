"""Zeroth-order Frank–Wolfe: constrained minimization without projections or derivatives.

Solves min f(x) over a bounded convex set X, with f(x) = E F(x, ξ) of which only values are known. A step needs an
estimate ḡ of the gradient (`forward_differences`) and the linear minimization s(g) = argmin_{u ∈ X} ⟨g, u⟩ of the set:

    zeroth_order_cg             z ← (1 − α) z + α s(ḡ(z))
    projected_zeroth_order_cg   x ← ICG(x, ḡ(x), γ, μ)
    accelerated_zeroth_order_cg x ← ICG(x, ḡ((1 − α_k) z + α_k x), γ_k, μ_k),   z ← (1 − α_k) z + α_k x
                                with α_k = 2/(k + 1), γ_k = 4L/k, μ_k = μ/k

ICG is the projection of x − g/γ onto X by conditional gradients, up to the accuracy μ: from ȳ = x, for t = 1, 2, …

    y = s(g + γ(ȳ − x));   end if ⟨g + γ(ȳ − x), y − ȳ⟩ ≥ −μ;   ȳ ← ((t − 1) ȳ + 2y) / (t + 1)

| paper            | here                              |
|------------------|-----------------------------------|
| z_k, or x_k      | `x`                               |
| α                | `step_size` of `zeroth_order_cg`  |
| 1/L, 1/γ         | `step_size` of the other two      |
| μ                | `tolerance`                       |
| m, ν             | `directions`, `radius`            |

Source: K. Balasubramanian and S. Ghadimi, *Zeroth-order (Non)-Convex Stochastic Optimization via Conditional Gradient
and Gradient Updates*, NeurIPS 2018, and its journal version (arXiv 1809.06474), Algorithms 1 to 4; 5 to 7 are in
`zeroth_order_descent`.

Guarantee: with `paper_schedule`, an expected Frank–Wolfe gap max_u ⟨∇f(z), z − u⟩ of ε after O(1/ε²) linear
minimizations and O(d/ε⁴) values; for a convex f an error of ε after O(1/ε) and O(d/ε³), accelerated O(d/ε²).

Departures: the theorem for a non-convex f is about an iterate drawn at random, which is the last one of a run with a
random number of steps. ICG ends after 1,000 rounds in any case. The number of directions does not grow with k.
Without a step size `zeroth_order_cg` keeps ḡ, and corrects it along each step's directions (`memory`). If they are
fewer than the variables and f has no noise, they go round an orthogonal basis. With `memory` the default differences
are central, since the bias of forward ones would remain in ḡ when its variance has vanished.

Use it where a simulator must stay within a set that is hard to project on, or where corners are likely answers. With
derivatives, or in a few dimensions, other methods need far fewer function evaluations.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.compilation.compiling import jit_with_problem
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_nonnegative,
    check_positive,
    is_traced,
)
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule
from .estimators import Differences, central_differences, check_estimator, forward_differences, propagate_nan
from .problem import is_noisy, minimize_linear, project_to_feasible_set

__all__ = ["accelerated_zeroth_order_cg", "paper_schedule", "projected_zeroth_order_cg", "zeroth_order_cg"]

_MAX_PROJECTION_ROUNDS = 1000  # ends an inexact projection whose tolerance is 0, or below rounding
_START_TOLERANCE = 1e-3  # relative distance from the set that an initial point may have from rounding
_DEFAULT_ESTIMATOR = forward_differences()


class ConditionalGradientState(State):
    """`gap` is ⟨ḡ, z − s⟩ at the point before the step: it estimates the Frank–Wolfe gap, which is 0 at a solution."""

    gap: Float[Array, ""]
    steps: Int[Array, ""]
    estimate: PyTree = None  # the gradient ḡ, if the next step corrects it


class ProjectedState(State):
    """`center` is the paper's x_k, and `rounds` the number of linear minimizations so far."""

    center: Float[Array, " n"]
    steps: Int[Array, ""]
    rounds: Int[Array, ""]


class _WithinSet(Solver):
    """The base of the methods that need a bounded set with linear minimization."""

    needs: ClassVar[frozenset[str]] = frozenset({"value", "lmo"})
    random: ClassVar[bool] = True

    step_size: float | None
    estimator: Differences

    def stopping(self) -> StoppingRule | None:
        return None  # a small gradient is no sign of a solution on the boundary

    def check(self, problem: Problem, x: PyTree) -> None:
        """Raise `InputError` if the set is unbounded, or the initial point lies outside of it."""
        corners, distance, norm = _examine_set(problem, x)
        if not all(np.isfinite(np.asarray(leaf, np.float64)).all() for leaf in jax.tree.leaves(corners)):
            raise InputError("problem", got=f"{problem.label} within an unbounded set", expected="a bounded set")
        if float(distance) > _START_TOLERANCE * max(1.0, float(norm)):
            raise InputError("x0", got=f"a point {float(distance):.3g} outside of the set", expected="one within it")


@jit_with_problem
def _examine_set(problem: Problem, x: PyTree) -> tuple[list[PyTree], Array, Array]:
    """Return two opposite corners of the set, the distance of `x` from it (0 without a projection), and ‖x‖."""

    def find_corner(sign: int) -> PyTree:
        return minimize_linear(problem, jax.tree.map(lambda leaf: jnp.full_like(leaf, sign), x))

    corners = [find_corner(1), find_corner(-1)]
    distance = trees.norm(jax.tree.map(jnp.subtract, x, project_to_feasible_set(problem, x)))
    return corners, distance, trees.norm(x)


class ZerothOrderCG(_WithinSet):
    """Frank–Wolfe steps with estimated gradients; see `zeroth_order_cg`."""

    has_memory: bool | None = eqx.field(static=True, default=None)
    _is_estimator_default: bool = eqx.field(static=True, default=False)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ConditionalGradientState:
        """Start at `x`. A method with memory starts from the gradient estimate 0."""
        gap = jnp.zeros((), trees.real_dtype(x))
        has_memory = self.has_memory
        if has_memory is None:
            has_memory = self.step_size is None
        estimate = jax.tree.map(jnp.zeros_like, x) if has_memory else None
        return ConditionalGradientState(x, Calls(), gap=gap, steps=jnp.int32(0), estimate=estimate)

    def step(self, problem: Problem, state: ConditionalGradientState, *, key: Array | None) -> ConditionalGradientState:
        """Take a Frank–Wolfe step z ← (1 − α) z + α s from the point z, with an estimated gradient g.

        The corner s is the point of the set that minimizes ⟨g, s⟩. With memory, new finite differences correct the
        previous estimate of g; otherwise g is estimated from scratch. The new state's `gap` is ⟨g, z − s⟩, the
        estimated Frank–Wolfe gap before the step. A NaN in g makes the new point NaN.
        """
        assert key is not None
        has_memory = state.estimate is not None
        estimator = self.estimator
        if has_memory and self._is_estimator_default:
            # This takes as many values as the forward differences, which under noise need two for each direction too.
            estimator = central_differences(estimator.directions if is_noisy(problem) else estimator.directions // 2)

        if has_memory:
            gradient = estimator.correct_gradient(problem, state.x, key, state.estimate, state.steps)
        else:
            gradient = estimator.gradient(problem, state.x, key)
        corner = minimize_linear(problem, gradient)

        alpha = self.step_size
        if alpha is None:  # the paper's schedule for convex functions
            alpha = 6 / (state.steps.astype(state.gap.dtype) + 6)
        x = jax.tree.map(lambda z, s: ((1 - alpha) * z + alpha * s).astype(z.dtype), state.x, corner)
        return ConditionalGradientState(
            x=propagate_nan(x, gradient),
            calls=state.calls + estimator.gradient_calls(problem),
            gap=jnp.vdot(trees.flatten(gradient), trees.flatten(state.x) - trees.flatten(corner)),
            steps=state.steps + 1,
            estimate=gradient if has_memory else None,
        )


class InexactlyProjected(_WithinSet):
    """Gradient steps, plain or accelerated, that are projected by Frank–Wolfe iterations."""

    tolerance: float
    accelerated: bool = eqx.field(static=True)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ProjectedState:
        return ProjectedState(x, Calls(), center=trees.flatten(x), steps=jnp.int32(0), rounds=jnp.int32(0))

    def step(self, problem: Problem, state: ProjectedState, *, key: Array | None) -> ProjectedState:
        """Take step k: a gradient step of length 1/γ from `state.center`, projected on the set by Frank–Wolfe steps.

        The method keeps two points. It takes its steps from `state.center`, and it reports the running average z =
        `state.x`:

            gradient at (1 − α) z + α center,    new z = (1 − α) z + α new center.
        """
        assert key is not None and self.step_size is not None
        z = trees.flatten(state.x)
        k = state.steps.astype(z.dtype) + 1

        # γ is the inverse step size, and `tolerance` is the accuracy of the projection. Without acceleration α = 1, so
        # that z and the center coincide. With acceleration, all three shrink like 1/k.
        alpha = 1.0
        gamma = 1 / self.step_size
        tolerance = self.tolerance
        if self.accelerated:
            alpha = 2 / (k + 1)
            gamma = 4 * gamma / k
            tolerance = tolerance / k

        def find_corner(flat_gradient: Array) -> Array:
            """Return the point of the set that minimizes the inner product with the gradient, as a flat vector."""
            return trees.flatten(minimize_linear(problem, trees.unflatten(flat_gradient, state.x)))

        query_point = trees.unflatten((1 - alpha) * z + alpha * state.center, state.x)
        gradient = self.estimator.gradient(problem, query_point, key)
        new_center, linear_minimizations = inexact_projection(
            find_corner, state.center, trees.flatten(gradient), gamma, tolerance
        )
        new_z = trees.unflatten((1 - alpha) * z + alpha * new_center, state.x)

        return ProjectedState(
            x=propagate_nan(new_z, gradient),
            calls=state.calls + self.estimator.gradient_calls(problem),
            center=new_center,
            steps=state.steps + 1,
            rounds=state.rounds + linear_minimizations,
        )


def inexact_projection(
    minimize_linear: Callable[[Array], Array],
    x: Float[Array, " n"],
    g: Float[Array, " n"],
    weight: Array | float,
    tolerance: Array | float,
) -> tuple[Float[Array, " n"], Int[Array, ""]]:
    """Minimize ⟨g, u⟩ + `weight`/2 ‖u − x‖² over a set by Frank–Wolfe steps, until the gap is at most `tolerance`.

    The exact minimizer is the projection of x − g / `weight` on the set. `minimize_linear(c)` returns the corner of the
    set that minimizes ⟨c, u⟩. This is the paper's inexact conditional gradient method, ICG. It returns the point u and
    the number of linear minimizations.
    """

    def linearize(u: Array) -> tuple[Array, Array]:
        """Return the best corner for the linearized model at u, and the predicted change there: minus the gap."""
        model_gradient = g + weight * (u - x)
        corner = minimize_linear(model_gradient)
        return corner, jnp.vdot(model_gradient, corner - u)

    def should_continue(carry: tuple[Array, ...]) -> Array:
        _, _, predicted_change, rounds = carry
        return (predicted_change < -tolerance) & (rounds < _MAX_PROJECTION_ROUNDS)

    def step(carry: tuple[Array, ...]) -> tuple[Array, ...]:
        u, corner, _, rounds = carry

        # Move toward the corner by the usual Frank–Wolfe step size, 2 / (rounds + 1).
        u = ((rounds - 1) * u + 2 * corner) / (rounds + 1)
        return u, *linearize(u), rounds + 1

    # The loop carries u, its best corner, the predicted change, and the number of linear minimizations.
    u, _, _, rounds = jax.lax.while_loop(should_continue, step, (x, *linearize(x), jnp.int32(1)))
    return u, rounds


def zeroth_order_cg(
    step_size: float | None = None, *, estimator: Differences | None = None, memory: bool | None = None
) -> ZerothOrderCG:
    """The zeroth-order conditional gradient method (Balasubramanian and Ghadimi 2018, Algorithm 1).

    It needs a PRNG `key`, and a problem with a bounded set: `simulator(fn, within=Box(0, 1))`.

    **Arguments:**
    - `step_size`: α, at most 1; 1/√N for N steps on a non-convex function. None takes α_k = 6/(k + 5), for convex ones.
    - `estimator`: of the gradient. The default is the paper's `forward_differences(directions=100)`, or with `memory`
      central differences that take as many values.
    - `memory`: whether new differences correct the last estimate, which saves many values where there are fewer
      directions than variables. False is the paper's rule, and the default with a `step_size`.

    `record=("value", "gap")` shows how far from a solution the run is, as far as the estimates tell.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range; a run raises it for an initial point outside of the set.

    **Example:** The point of the unit square nearest to (2, 0.3), from function values alone.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> distance = lambda x: jnp.sum((x - jnp.array([2.0, 0.3])) ** 2)
    >>> problem = fl.blackbox.simulator(distance, within=fl.constrained.Box(0, 1))
    >>> solver = fl.blackbox.zeroth_order_cg(estimator=fl.blackbox.forward_differences(directions=100))
    >>> print(fl.minimize(problem, jnp.zeros(2), solver, key=0).x.round(1))
    [1.  0.3]
    ```
    """
    if step_size is not None:
        check_positive("step_size", step_size)
        if not is_traced(step_size) and step_size > 1:
            raise InputError("step_size", got=step_size, expected="a number above 0 and at most 1")
    if memory is not None:
        check_flag("memory", memory)
    if estimator is None:
        return ZerothOrderCG(step_size, _DEFAULT_ESTIMATOR, memory, _is_estimator_default=True)
    check_estimator(estimator)
    return ZerothOrderCG(step_size, estimator, memory)


def projected_zeroth_order_cg(
    step_size: float, *, tolerance: float = 1e-3, estimator: Differences = _DEFAULT_ESTIMATOR
) -> InexactlyProjected:
    """Zeroth-order gradient steps with inexact projections (Balasubramanian and Ghadimi, Algorithms 2 and 4).

    **Arguments:** `step_size` — 1/γ, the paper's 1/(2L); `tolerance` — μ, of the projections, in the units of f;
    `estimator` — as for `zeroth_order_cg`. `state.rounds` counts the linear minimizations.

    **Raises:** `InputError` for values out of range.
    """
    return _make_projected(step_size, tolerance, estimator, accelerated=False)


def accelerated_zeroth_order_cg(
    step_size: float, *, tolerance: float = 1e-3, estimator: Differences = _DEFAULT_ESTIMATOR
) -> InexactlyProjected:
    """The accelerated method for convex functions (Balasubramanian and Ghadimi, Algorithms 2 and 3).

    **Arguments:** `step_size` — 1/L for an L-smooth function; `tolerance` — k μ_k, the paper's L D₀/N; `estimator` — as
    for `zeroth_order_cg`.

    **Raises:** `InputError` for values out of range.
    """
    return _make_projected(step_size, tolerance, estimator, accelerated=True)


def _make_projected(
    step_size: float, tolerance: float, estimator: Differences, accelerated: bool
) -> InexactlyProjected:
    check_positive("step_size", step_size)
    check_nonnegative("tolerance", tolerance)
    check_estimator(estimator)
    return InexactlyProjected(step_size, estimator, tolerance, accelerated)


def paper_schedule(
    method: str,
    steps: int,
    *,
    dimension: int,
    smoothness: float = 1.0,
    gradient_bound: float = 1.0,
    noise: float = 0.0,
    distance: float = 1.0,
) -> dict[str, Any]:
    """Return the paper's settings for a run of n = `steps` steps, as keyword arguments of the method.

    They are those of its theorems, and require very many directions.

    **Arguments:**
    - `method`: the theorem to follow. `"non-convex"` and `"convex"` give settings for `zeroth_order_cg`. `"projected"`
      is for `projected_zeroth_order_cg`, and `"accelerated"` is for `accelerated_zeroth_order_cg`.
    - `dimension`: the number d of variables.
    - `smoothness`: the Lipschitz constant L of the gradient of the objective f.
    - `gradient_bound`: an upper bound on ‖∇f‖ on the set.
    - `noise`: the standard deviation σ of the gradient of one noisy sample of f.
    - `distance`: an upper bound on the squared distance ‖x₀ − x*‖² from the start to a solution.

    **Raises:** `InputError` for another method and for values out of range.
    """
    check_choice("method", method, ("non-convex", "convex", "projected", "accelerated"))
    check_count("steps", steps, 1)
    check_count("dimension", dimension, 1)
    check_nonnegative("noise", noise)
    check_positive("smoothness", smoothness)
    check_positive("gradient_bound", gradient_bound)
    check_positive("distance", distance)

    n = int(steps)
    d = int(dimension)
    squared_distance = distance

    # The paper's B: √(gradient_bound² + noise²) / smoothness, but at least 1.
    gradient_scale = max(math.hypot(gradient_bound, noise) / smoothness, 1.0)

    # The constants in each case are those of the paper's theorem for that method.
    if method == "projected":
        estimator = forward_differences(directions=6 * (d + 5) * n, radius=math.sqrt(1 / (2 * n * (d + 3) ** 3)))
        return {"step_size": 1 / (2 * smoothness), "tolerance": 1 / (4 * n), "estimator": estimator}

    if method == "accelerated":
        directions = math.ceil(n * (n + 1) / squared_distance * max((d + 5) * gradient_scale * n, d + 3))
        radius = max(1 / (d + 3), math.sqrt(squared_distance / (d * (n + 1)))) / math.sqrt(2 * n)
        estimator = forward_differences(directions, radius)
        return {"step_size": 1 / smoothness, "tolerance": smoothness * squared_distance / n, "estimator": estimator}

    # The remaining methods are "non-convex" and "convex". The faster convex rate needs n times as many directions.
    sample_factor = n**2 if method == "convex" else n
    directions = math.ceil(2 * gradient_scale * (d + 5) * sample_factor)
    radius = math.sqrt(2 * gradient_scale / (sample_factor * (d + 3) ** 3))
    estimator = forward_differences(directions, radius)
    if method == "convex":
        # A step size of None selects the decreasing steps 6/(k + 5). Without `memory`, each step estimates the gradient
        # afresh, as in the paper.
        return {"step_size": None, "estimator": estimator, "memory": False}

    # This is the non-convex case.
    return {"step_size": 1 / math.sqrt(n), "estimator": estimator}
