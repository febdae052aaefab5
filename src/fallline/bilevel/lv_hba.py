"""LV-HBA: first-order bilevel optimization with constraints that couple x and y.

It takes no minibatches, and some hundred constraints at most. With a constraint for each example, as in the paper's
support vector machines, that limits the training set.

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
The rows of linear constraints are scaled to length 1, which changes the steps of λ; the authors' example leaves its row
as it is. The iterate y also descends on f, and so fits the validation rows, most of all where g is nearly flat. Without
a `penalty` and a `stop`, and outside `jit`, `minimize` therefore solves the lower level at the final x, and returns and
measures that pair. `calls` does not count this solve, and `state.x` and `history` are those of the iterates.

Use it where bounds or budgets of the lower level depend on x. The steps of θ and λ turn around each other: η must be
small against 1/γ₁ + 1/γ₂ over the squared gradients of h, so scale h (the sets of `polyhedra.py` are scaled). The
larger the penalty, the slower x drifts to its solution: compare two runs of different length. Where g is badly
conditioned, g − v hardly sees its flat directions, and the pair may lower f along them instead of solving the lower
level, which leaves a poor x. Without such constraints `bilevel_penalty` is simpler.
"""

from __future__ import annotations

import math
from typing import ClassVar, cast

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_positive, is_traced, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts.tuning.tuned import Default, are_defaults, plain
from .coupled import CoupledBilevel
from .polyhedra import Polyhedron, project_from
from .problem import Number, check_positive_or_infinite, subtract, take_projected_step
from .tuning import rescale_by_curvature

__all__ = ["lv_hba"]

_DEFAULT_STEP_SIZE = Default(0.05)
_DEFAULT_INNER_STEP_SIZE = Default(0.1)
_DEFAULT_MULTIPLIER_STEP_SIZE = Default(0.1)
_DEFAULT_PROXIMITY = Default(10.0)
_DEFAULT_MULTIPLIER_PROXIMITY = Default(1.0)
_DEFAULT_PENALTY = Default(5.0)
# steps in which the first weights grow by e; x then drifts as far as in 100,000 steps of the paper's
_WARM_UP_STEPS = 1000


class LvHbaState(State):
    """`x` is the pair (x, y); `theta` and `multipliers` follow the saddle point, `z` the multipliers."""

    theta: PyTree
    multipliers: Float[Array, " l"]
    z: Float[Array, " l"]
    count: Int[Array, ""]
    max_speed: Float[Array, ""]  # the largest distance moved in the last step, over its step size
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
    max_log_growth: ArrayLike | None = None  # the logarithm of c_k is at most (k + 1) times this

    @property
    def name(self) -> str:
        return "lv_hba"

    def stopping(self) -> StoppingRule | None:
        return None  # `done` tests how far the last step moved

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Measure a unit for the pair, unless the user has set anything that has units."""
        step_sizes = (self.step_size, self.inner_step_size, self.multiplier_step_size)
        has_defaults = are_defaults(*step_sizes, self.proximity, self.multiplier_proximity) and self.limit == math.inf
        return rescale_by_curvature(self, cast(CoupledBilevel, problem), x) if has_defaults else self

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> LvHbaState:
        """Project the pair `x` of the upper and the lower variable onto the feasible set, and build the first state."""
        problem = cast(CoupledBilevel, problem)
        point = problem.coupling_set(x, 1.0)  # The proximal map of a set is its projection, for any step.
        upper_variable, lower_variable = point

        # `excess` evaluates the constraint functions. There is one multiplier for each of them.
        constraint_values = problem.excess(upper_variable, lower_variable)
        zero_multipliers = jnp.zeros_like(constraint_values)
        return LvHbaState(
            x=point,
            calls=counts_as_int32(Calls(upper_gradient=0, lagrangian_gradient=0)),
            theta=trees.copy_tree(lower_variable),  # will follow the solution of the lower level
            multipliers=zero_multipliers,
            z=zero_multipliers,  # a slowly moving copy of the multipliers, toward which they are regularized
            count=jnp.int32(0),
            max_speed=jnp.full(
                (), jnp.inf, trees.real_dtype(point)
            ),  # how far the last step moved, divided by its step size
            at_limit=jnp.int32(0),  # the number of multipliers at their bound
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: LvHbaState, *, key: Array | None) -> LvHbaState:
        """Take one step of LV-HBA, which updates three groups of variables in turn.

        1. A copy θ of y and the multipliers λ move toward the saddle point of the lower level's Lagrangian.
        2. The pair (x, y) takes a projected gradient step on the upper objective plus a penalty for the lower level.
        3. The anchor z moves toward λ. In the Lagrangian, the term ‖λ − z‖² / (2γ₂) keeps λ near z.

        The run has converged when no group moves farther than the tolerance times its step size.
        """
        problem = cast(CoupledBilevel, problem)

        # Multipliers lie in [0, limit] for inequalities, and in [−limit, limit] for equalities.
        is_equality = jnp.asarray(problem.equal)
        min_multiplier = jnp.where(is_equality, -self.limit, 0)
        theta, multipliers = self._step_to_saddle_point(problem, state, min_multiplier)

        gradient = self._compute_penalized_gradient(problem, state, theta, multipliers)

        # Take the gradient step on the pair (x, y) without any set, and project it separately.
        unconstrained_point = take_projected_step(state.x, gradient, self.step_size, feasible_set=None)
        point = _project(problem, unconstrained_point, previous=state.x)

        gamma_2 = self.multiplier_proximity
        z_ascent = (multipliers - state.z) / gamma_2
        z = jnp.clip(state.z + self.multiplier_step_size * z_ascent, min_multiplier, self.limit)

        # The speed of a group is the distance that it moved, divided by its step size.
        max_speed = self._measure_max_speed(state, point, theta, multipliers, z)

        # A point may also stand still because its steps are rounded away. That does not count as convergence.
        rounding_error = jnp.finfo(max_speed.dtype).eps * trees.norm(point)
        is_tolerance_above_rounding = self.tolerance * self.step_size > rounding_error

        # Count the multipliers that have reached their bound `self.limit`.
        num_multipliers_at_limit = self._count_at_limit(multipliers, previous_count=state.at_limit)
        return LvHbaState(
            x=point,
            calls=state.calls + Calls(upper_gradient=1, lagrangian_gradient=3),
            theta=theta,
            multipliers=multipliers,
            z=z,
            count=state.count + 1,
            max_speed=max_speed,
            at_limit=num_multipliers_at_limit,
            done=(max_speed <= self.tolerance) & is_tolerance_above_rounding,
        )

    def _measure_max_speed(self, old: LvHbaState, point: PyTree, theta: PyTree, multipliers: Array, z: Array) -> Array:
        """Return the largest distance that a group of variables has moved from the state `old`, over its step size."""
        speeds = (
            trees.norm(subtract(point, old.x)) / self.step_size,
            trees.norm((subtract(theta, old.theta), multipliers - old.multipliers)) / self.inner_step_size,
            trees.norm(z - old.z) / self.multiplier_step_size,
        )
        return jnp.max(jnp.stack(speeds))

    def _count_at_limit(self, multipliers: Array, previous_count: Array) -> Array:
        """Count the multipliers that are at their limit, and warn when the count becomes positive.

        With a multiplier at its limit, the lower level is no longer solved.
        """
        count = jnp.sum((jnp.abs(multipliers) >= self.limit) & jnp.isfinite(multipliers)).astype(jnp.int32)
        has_just_reached_limit = (count > 0) & (previous_count == 0)

        def warn() -> None:
            jax.debug.callback(_warn_of_limit, has_just_reached_limit)

        jax.lax.cond(has_just_reached_limit, warn, lambda: None)
        return count

    def _step_to_saddle_point(
        self, problem: CoupledBilevel, state: LvHbaState, min_multiplier: Array
    ) -> tuple[PyTree, Array]:
        """Descend in θ and ascend in λ on the lower level's Lagrangian, with proximal terms toward y and z."""
        x, y = state.x
        (_, gradient), excess = problem.lagrangian_gradient(x, state.theta, state.multipliers)
        gradient = jax.tree.map(lambda g, theta, y: g + (theta - y) / self.proximity, gradient, state.theta, y)
        theta = take_projected_step(state.theta, gradient, self.inner_step_size, problem.y_set)
        ascent = excess - (state.multipliers - state.z) / self.multiplier_proximity
        return theta, jnp.clip(state.multipliers + self.inner_step_size * ascent, min_multiplier, self.limit)

    def _compute_penalized_gradient(
        self, problem: CoupledBilevel, state: LvHbaState, theta: PyTree, multipliers: Array
    ) -> PyTree:
        """Compute the gradient in (x, y) of the penalized objective f / weight + g − v.

        f is the upper objective and g is the lower objective. v is the smoothed optimal value of the lower level. The
        gradient of v follows from the approximate saddle point (`theta`, `multipliers`) of the lower Lagrangian. The
        weight grows with the step count, but its logarithm is at most `max_log_growth` times that count.
        """
        x, y = state.x
        weight = self.penalty * (state.count + 1.0) ** self.growth
        if self.max_log_growth is not None:
            weight = jnp.minimum(weight, jnp.exp((state.count + 1.0) * self.max_log_growth))

        f_gradient = problem.upper_gradient(x, y, None)
        g_gradient, _ = problem.lagrangian_gradient(x, y, jnp.zeros_like(multipliers))
        (v_x, _), _ = problem.lagrangian_gradient(x, theta, multipliers)
        v_y = jax.tree.map(lambda y, theta: (y - theta) / self.proximity, y, theta)
        return jax.tree.map(lambda f, g, v: f / weight + g - v, f_gradient, g_gradient, (v_x, v_y))


def _project(problem: CoupledBilevel, pair: PyTree, previous: PyTree) -> PyTree:
    """Project a pair onto C. A polyhedron starts from the rows that were active at the `previous` pair."""
    if type(problem.coupling_set) is Polyhedron:  # a subclass may have a projection of its own
        return project_from(problem.coupling_set, pair, previous)
    return problem.coupling_set(pair, 1.0)


def _warn_of_limit(has_reached_limit: Array) -> None:
    """Warn from inside a run. Under `vmap` it is called for each element, whether that has reached the limit or not."""
    if has_reached_limit:
        warn_user("lv_hba: a multiplier has reached `limit`, so that the lower level is no longer solved; raise it")


def lv_hba(
    step_size: float = _DEFAULT_STEP_SIZE,
    *,
    inner_step_size: float = _DEFAULT_INNER_STEP_SIZE,
    multiplier_step_size: float = _DEFAULT_MULTIPLIER_STEP_SIZE,
    proximity: float = _DEFAULT_PROXIMITY,
    multiplier_proximity: float = _DEFAULT_MULTIPLIER_PROXIMITY,
    penalty: float = _DEFAULT_PENALTY,
    growth: float = 0.3,
    limit: float = math.inf,
    tolerance: float = 1e-8,
) -> LvHba:
    """LV-HBA (Yao et al. 2024) for `CoupledBilevel`.

    The problem is to minimize f(x, y), where y minimizes g(x, ·) under the constraints h(x, ·) ≤ 0. The method takes
    projected gradient steps on f + c_k (g − v), with a growing penalty weight c_k. Here v is a smoothed optimal value
    of the lower level:

        v = min_θ max_λ  g(x, θ) + λᵀh(x, θ) + ‖θ − y‖²/(2γ₁) − ‖λ − z‖²/(2γ₂)

    θ is a copy of y, λ are the multipliers of the constraints, and z is a slowly moving copy of λ.

    **Arguments:**
    - `step_size`: the step size of the pair (x, y).
    - `inner_step_size`: the step size of θ and λ.
    - `multiplier_step_size`: the step size of z.
    - `proximity`: γ₁. A smaller value keeps θ closer to y.
    - `multiplier_proximity`: γ₂. A smaller value keeps λ closer to z.
    - `penalty`, `growth`: the weight in step k is c_k = `penalty` · (k + 1)^`growth`, with 0 < `growth` < 1/2. If you
      give no `penalty`, c_k starts at 1 and slowly rises to this schedule with `penalty=5`. Allow at least 5,000 steps
      for that warm-up.
    - `limit`: the largest allowed multiplier. A warning is given when a multiplier reaches it.
    - `tolerance`: the run ends when no variable moves farther in one step than `tolerance` times its step size. In
      float32 such small moves are lost in rounding, so the run continues to the step limit.

    A step takes 1 gradient of f, 3 gradients of g and h, and a projection onto the feasible set. The projection onto a
    `Polyhedron` starts from the constraints that were active before. You can record `multipliers` and `moved`, which is
    the quantity that is compared with `tolerance`.

    `minimize` rescales (x, y) by the measured curvature if the constraints are linear, the problem has no `y_set`, and
    you give no step size, proximity or `limit`. `moved` and `tolerance` then refer to the rescaled variables.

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
        raise InputError("growth", got=growth, expected="a number above 0 and below 1/2")
    check_positive_or_infinite("limit", limit)

    # Only the default penalty has a warm-up, which limits how much log c_k may grow in one step.
    # The default has a marker type, which `are_defaults` detects and `plain` converts to float.
    max_log_growth = 1 / _WARM_UP_STEPS if are_defaults(penalty) else math.inf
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
        max_log_growth=max_log_growth,
    )
