"""LV-HBA: first-order bilevel optimization with constraints that couple x and y.

Solves min f(x, y) over (x, y) ∈ C, where y minimizes g(x, ·) under the constraints h(x, ·) ≤ 0 of C. g and h are convex
in y, not strongly, so that the lower level may have many solutions. A point solves it if g does not exceed a smoothed
value of the lower level,

    v(x, y, z) = min_θ max_λ  g(x, θ) + λᵀh(x, θ) + ‖θ − y‖²/(2 γ₁) − ‖λ − z‖²/(2 γ₂),   θ ∈ Y,  λ ∈ [0, r]

and g − v ≥ 0 is the penalty, whose weight c_k = c₀ (k + 1)ᵖ grows:

    θ ← Π_Y(θ − η (∇_y g(x, θ) + ∇_y hᵀλ + (θ − y)/γ₁))
    λ ← Π(λ + η (h(x, θ) − (λ − z)/γ₂)), from the old θ
    d_x = ∇_x f(x, y)/c_k + ∇_x g(x, y) − ∇_x g(x, θ) − ∇_x hᵀ(x, θ) λ
    d_y = ∇_y f(x, y)/c_k + ∇_y g(x, y) − (y − θ)/γ₁
    (x, y) ← Π_C((x, y) − α (d_x, d_y)),   z ← Π(z + β (λ − z)/γ₂)

| paper           | here                                     |
|-----------------|------------------------------------------|
| F, f, g         | f, g, h: `upper`, `lower` and `both`     |
| α, η, β         | `step_size`, `inner_step_size`, `multiplier_step_size` |
| γ₁, γ₂          | `proximity`, `multiplier_proximity`      |
| c₀, p, r        | `penalty`, `growth`, `limit`             |

Source: W. Yao, C. Yu, S. Zeng and J. Zhang, *Constrained Bi-Level Optimization: Proximal Lagrangian Value function
Approach and Hessian-free Algorithm*, ICLR 2024 (arXiv 2401.16164), Algorithm 1.

Guarantee: with small constant steps and p in (0, 1/2) the least residual of K steps is O(K^−(1/2 − p)), and g − v is
O(K^−p) (the rates from memory).

Departures: multipliers of equality constraints are in [−r, r]. x drifts at a speed of 1/c_k, and under the paper's
weights often does not arrive. So without a `penalty` the weight is at most e^(k/1000), which meets c_k near step 4,000.

Use it where bounds or budgets of the lower level depend on x. The steps of θ and λ turn around each other: η must be
small against 1/γ₁ + 1/γ₂ over the squared gradients of h, so scale h (the sets of `polyhedra.py` are scaled). The
larger the penalty, the slower x drifts to its solution: compare two runs of different length. Where g is badly
conditioned, g − v hardly sees its flat directions, and the pair may lower f along them instead of solving the lower
level: solve that again at the final x. Without such constraints `bilevel_penalty` is simpler.
"""

from __future__ import annotations

import dataclasses
import math
from typing import ClassVar, cast

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_positive, is_traced, warn
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, strong
from ..core.running.stopping import StoppingRule
from ..parts.tuning.tuned import Default, are_defaults, plain
from .coupled import CoupledBilevel
from .polyhedra import Polyhedron, project_from
from .problem import Number, check_positive_or_infinite, descend, subtract
from .tuning import in_its_unit

__all__ = ["lv_hba"]

_STEP = Default(0.05)
_INNER_STEP = Default(0.1)
_MULTIPLIER_STEP = Default(0.1)
_PROXIMITY = Default(10.0)
_MULTIPLIER_PROXIMITY = Default(1.0)
_PENALTY = Default(5.0)
_WARM_UP = 1000  # steps in which the first weights grow by e; x then drifts as far as in 100,000 steps of the paper's


class LvHbaState(State):
    """`x` is the pair (x, y); `theta` and `multipliers` follow the saddle point, `z` the multipliers."""

    theta: PyTree
    multipliers: Float[Array, " l"]
    z: Float[Array, " l"]
    count: Int[Array, ""]
    moved: Float[Array, ""]  # how far all of them moved in the last step, over the step sizes
    at_limit: Int[Array, ""]  # how many multipliers are at r


class LvHba(Solver):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lagrangian_gradient"})

    step_size: Number
    inner_step_size: Number
    multiplier_step_size: Number
    proximity: Number
    multiplier_proximity: Number
    penalty: Number
    growth: Number
    limit: Number
    tolerance: Number
    rise: ArrayLike | None = None  # the logarithm of c_k is at most (k + 1) times this

    @property
    def name(self) -> str:
        return "lv_hba"

    def stopping(self) -> StoppingRule | None:
        return None  # `done` tests how far the last step moved

    def as_released(self) -> Solver:
        return dataclasses.replace(self, rise=None)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Measure a unit for the pair, unless the user has set anything that has units."""
        step_sizes = (self.step_size, self.inner_step_size, self.multiplier_step_size)
        has_defaults = are_defaults(*step_sizes, self.proximity, self.multiplier_proximity) and self.limit == math.inf
        return in_its_unit(self, cast(CoupledBilevel, problem), x) if has_defaults else self

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> LvHbaState:
        """Start from the projection of the pair `x` onto the set that couples its upper and lower variable.

        `theta` is a copy of the lower variable y, and starts at y. The `multipliers` and their proximal center `z` have
        an entry for each constraint, and start at 0.
        """
        problem = cast(CoupledBilevel, problem)
        point = problem.both(x, 1.0)  # the proximal map of a set is its projection, for any step
        zeros = jnp.zeros_like(problem.excess(*point))
        return LvHbaState(
            x=point,
            calls=strong(Calls(upper_gradient=0, lagrangian_gradient=0)),
            theta=trees.copy_tree(point[1]),
            multipliers=zeros,
            z=zeros,
            count=jnp.int32(0),
            moved=jnp.full((), jnp.inf, trees.real_dtype(point)),
            at_limit=jnp.int32(0),
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: LvHbaState, *, key: Array | None) -> LvHbaState:
        """Move θ and λ toward the saddle point of the lower level's Lagrangian, then the pair (x, y), then z.

        θ is a copy of the lower variable y, λ are the multipliers of the constraints, and z is the proximal center of
        λ. The pair takes a projected gradient step on the upper objective with a penalty for not solving the lower
        level. The run is done when no variable moves by more than the tolerance times its step size.
        """
        problem = cast(CoupledBilevel, problem)

        # Multipliers lie in [0, limit] for inequalities, and in [−limit, limit] for equalities.
        min_multiplier = jnp.where(jnp.asarray(problem.equal), -self.limit, 0)
        theta, multipliers = self._step_to_saddle_point(problem, state, min_multiplier)
        gradient = self._compute_penalized_gradient(problem, state, theta, multipliers)
        point = _project(problem, descend(state.x, gradient, self.step_size), previous=state.x)
        z_ascent = (multipliers - state.z) / self.multiplier_proximity
        z = jnp.clip(state.z + self.multiplier_step_size * z_ascent, min_multiplier, self.limit)

        speeds = (
            trees.norm(subtract(point, state.x)) / self.step_size,
            trees.norm((subtract(theta, state.theta), multipliers - state.multipliers)) / self.inner_step_size,
            trees.norm(z - state.z) / self.multiplier_step_size,
        )
        max_speed = jnp.max(jnp.stack(speeds))

        # If a step of the tolerance's size is lost in the rounding of the point, standing still proves no convergence.
        is_tolerance_visible = self.tolerance * self.step_size > jnp.finfo(max_speed.dtype).eps * trees.norm(point)

        # Warn when the first multiplier reaches its limit, since the lower level is then no longer solved.
        at_limit = jnp.sum((jnp.abs(multipliers) >= self.limit) & jnp.isfinite(multipliers)).astype(jnp.int32)
        has_just_reached_limit = (at_limit > 0) & (state.at_limit == 0)
        jax.lax.cond(
            has_just_reached_limit, lambda: jax.debug.callback(_warn_of_limit, has_just_reached_limit), lambda: None
        )
        return LvHbaState(
            x=point,
            calls=state.calls + Calls(upper_gradient=1, lagrangian_gradient=3),
            theta=theta,
            multipliers=multipliers,
            z=z,
            count=state.count + 1,
            moved=max_speed,
            at_limit=at_limit,
            done=(max_speed <= self.tolerance) & is_tolerance_visible,
        )

    def _step_to_saddle_point(
        self, problem: CoupledBilevel, state: LvHbaState, min_multiplier: Array
    ) -> tuple[PyTree, Array]:
        """Descend in θ and ascend in λ on the lower level's Lagrangian, with proximal terms toward y and z."""
        x, y = state.x
        (_, gradient), excess = problem.lagrangian_gradient(x, state.theta, state.multipliers)
        gradient = jax.tree.map(lambda g, theta, y: g + (theta - y) / self.proximity, gradient, state.theta, y)
        theta = descend(state.theta, gradient, self.inner_step_size, problem.y_set)
        ascent = excess - (state.multipliers - state.z) / self.multiplier_proximity
        return theta, jnp.clip(state.multipliers + self.inner_step_size * ascent, min_multiplier, self.limit)

    def _compute_penalized_gradient(
        self, problem: CoupledBilevel, state: LvHbaState, theta: PyTree, multipliers: Array
    ) -> PyTree:
        """Compute the gradient in (x, y) of f/c + g − v, for the penalty's weight c and the smoothed lower value v."""
        x, y = state.x
        weight = self.penalty * (state.count + 1.0) ** self.growth
        if self.rise is not None:
            weight = jnp.minimum(weight, jnp.exp((state.count + 1.0) * self.rise))

        f_gradient = problem.upper_gradient(x, y, None)
        g_gradient, _ = problem.lagrangian_gradient(x, y, jnp.zeros_like(multipliers))
        (v_x, _), _ = problem.lagrangian_gradient(x, theta, multipliers)
        v_y = jax.tree.map(lambda y, theta: (y - theta) / self.proximity, y, theta)
        return jax.tree.map(lambda f, g, v: f / weight + g - v, f_gradient, g_gradient, (v_x, v_y))


def _project(problem: CoupledBilevel, pair: PyTree, previous: PyTree) -> PyTree:
    """Project a pair onto C. A polyhedron starts from the rows that were active at the `previous` pair."""
    if type(problem.both) is Polyhedron:  # a subclass may have a projection of its own
        return project_from(problem.both, pair, previous)
    return problem.both(pair, 1.0)


def _warn_of_limit(has_reached_limit: Array) -> None:
    """Warn from inside a run. Under `vmap` it is called for each element, whether that has reached the limit or not."""
    if has_reached_limit:
        warn("lv_hba: a multiplier has reached `limit`, so that the lower level is no longer solved; raise it")


def lv_hba(
    step_size: float = _STEP,
    *,
    inner_step_size: float = _INNER_STEP,
    multiplier_step_size: float = _MULTIPLIER_STEP,
    proximity: float = _PROXIMITY,
    multiplier_proximity: float = _MULTIPLIER_PROXIMITY,
    penalty: float = _PENALTY,
    growth: float = 0.3,
    limit: float = math.inf,
    tolerance: float = 1e-8,
) -> LvHba:
    """LV-HBA (Yao et al. 2024) for `CoupledBilevel`.

    **Arguments:**
    - `step_size`, `inner_step_size`, `multiplier_step_size`: α of (x, y), η of θ and λ, β of z.
    - `proximity`, `multiplier_proximity`: γ₁ and γ₂.
    - `penalty`, `growth`: c_k = `penalty` (k + 1)^`growth`, with an exponent above 0 and below 1/2. Without a
      `penalty` the weights rise from 1 to those of `penalty=5`, so allow at least 5,000 steps; with one they are the
      paper's from the first step.
    - `limit`: r, the largest multiplier. A warning says where one reaches it.
    - `tolerance`: the run ends where no variable moves faster than this in a step, relative to its step size. float32
      cannot show that: there it continues to the step limit.

    A step takes 1 gradient of f, 3 of g and h, and a projection onto C, which for a `Polyhedron` starts from the rows
    that were active before. The state has `moved` and `multipliers`.
    With linear constraints and without step sizes, proximities, `limit` and `y_set`, `minimize` measures a unit for the
    pair from its curvature; `moved` and `tolerance` are then in that unit.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range.

    **Example:** The lower level wants y = 3 but must keep y ≤ x. So y = x, and the upper objective is least at x = 1.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> from fallline.bilevel.polyhedra import HalfSpace
    >>> upper = lambda x, y: (x**2 + (y - 2) ** 2) / 2
    >>> lower = lambda x, y: (y - 3) ** 2 / 2
    >>> problem = fl.bilevel.CoupledBilevel(upper, lower, HalfSpace([-1.0, 1.0], 0.0))
    >>> x, y = fl.minimize(problem, (jnp.array(0.0), jnp.array(0.0)), fl.bilevel.lv_hba(), steps=20_000).x
    >>> print(f"x = {x:.1f}, y = {y:.1f}")
    x = 1.0, y = 1.0
    ```
    """
    numbers = {
        "step_size": step_size,
        "inner_step_size": inner_step_size,
        "multiplier_step_size": multiplier_step_size,
        "proximity": proximity,
        "multiplier_proximity": multiplier_proximity,
        "penalty": penalty,
        "growth": growth,
        "tolerance": tolerance,
    }
    for name, number in numbers.items():
        check_positive(name, number)
    if not is_traced(growth) and growth >= 0.5:
        raise InputError("growth", growth, "a number above 0 and below 1/2")
    check_positive_or_infinite("limit", limit)

    # `rise` caps the growth of the logarithm of the penalty per step. Only the default penalty has this warm-up.
    return LvHba(
        step_size=step_size,
        inner_step_size=inner_step_size,
        multiplier_step_size=multiplier_step_size,
        proximity=proximity,
        multiplier_proximity=multiplier_proximity,
        penalty=plain(penalty),
        growth=growth,
        limit=limit,
        tolerance=tolerance,
        rise=1 / _WARM_UP if are_defaults(penalty) else math.inf,
    )
