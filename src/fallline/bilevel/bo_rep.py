"""BO-REP: bilevel optimization of f(x, y*(x)), with y* minimizing g(x, ·), where f has unbounded smoothness.

Solves min_x Φ(x) = f(x, y*(x)), y*(x) = argmin_y g(x, y), for g smooth and strongly convex in y. f may have curvatures
that grow with its gradient, as with recurrent networks. Only the direction of the averaged gradient is used:

    at the start:  y ← stochastic gradient descent on g(x₀, ·) in epochs: the steps halve, a ball around y shrinks
    every I steps: y ← N steps  Π_B(y − γ ∇_y g(x, y)),   B the ball of radius R around the y before them
    z ← z − ν (∇²_yy g(x, y) z − ∇_y f(x, y))
    m ← β m + (1 − β) (∇_x f(x, y) − ∇²_xy g(x, y) z)
    x ← x − η m / ‖m‖

z follows the solution of a linear system, with which ∇Φ = ∇_x f − ∇²_xy g · z. Each line samples its own minibatches.

| paper        | here                                      |
|--------------|-------------------------------------------|
| x, y         | `x` is the pair (x, y)                    |
| η, β         | `step_size`, `momentum`                   |
| I, N         | `period`, `lower_steps`                   |
| γ, ν         | `lower_step_size`, `system_step_size`     |
| R            | `radius`                                  |

Source: J. Hao, X. Gong and M. Liu, *Bilevel Optimization under Unbounded Smoothness: A New Algorithm and Convergence
Analysis*, ICLR 2024 (arXiv 2401.09587), Algorithm 1.

Guarantee: for a curvature of f of at most L₀ + L₁ ‖∇f‖ the mean of ‖∇Φ‖ over K = Õ(ε⁻⁴) steps is at most ε with high
probability, with η = Θ(ε³) and 1 − β = Θ(ε²) (the orders from memory).

Departures: γ and ν are 1/(2 L) by default. L is the largest curvature of g, measured at the start by 20 Hessian–vector
products and followed by one in each step. Without γ, ν and R, a badly conditioned y of up to 64 entries steps in the
metric of g (`bilevel.metric`). The refinement has three epochs, and its details are from memory. Without options and
minibatches, y and z are solved for each x, which takes the steps of L-BFGS. The authors' code for data cleaning takes
∇²_yy g before y moves, and does not clear the gradient of y between its steps; ours follows the lines above. With
minibatches, L falls by at most 10% in a step for a problem in PyTorch or a y of more than 64 entries, unless `paper`.

Use it where plain steps diverge or need another step size for each initial point. Where f has a bounded curvature, a
plain step (`normalized=False`) is as good. Steps of length η never settle: the end is within about η of a stationary
point. Run again from it with a tenth of η and `refinement=0`. The linear system needs ν below 2/L and follows slowly
where g has small curvatures; `bilevel_penalty` does without it. For training examples with noisy labels
`example_weights` does all of this.
"""

from __future__ import annotations

import copy
import math
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag, check_fraction, check_positive
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts._paper import check_paper
from ..parts.tuning.tuned import Default, Tuned, Tuning, are_defaults
from ._kinks import warn_of_kink
from ._reduced_descent import try_reduced_descent
from .metric import (
    NUM_INITIAL_HESSIANS,
    REFRESH_INTERVAL,
    Metric,
    apply_preconditioner,
    compute_preconditioner,
    preconditioned_curvature,
    refresh_preconditioner,
)
from .problem import (
    NUM_POWER_ITERATIONS,
    Bilevel,
    Number,
    bind_lower_gradient,
    check_positive_or_infinite,
    estimate_max_curvature,
    has_settings,
    interpolate,
    is_stochastic_training,
    limit_curvature_decrease,
    power_iteration_step,
    split_pair,
    subtract,
    take_projected_step,
)

__all__ = ["bo_rep"]

_DEFAULT_STEP_SIZE = Default(0.03)
_REFINEMENT_EPOCHS = 3  # of the refinement: 1, 2 and 4 sevenths of its steps

# With these settings and no step size, the user has chosen nothing that L-BFGS would ignore.
_UNCHOSEN_SETTINGS = {
    "momentum": 0.9,
    "period": 2,
    "lower_steps": 3,
    "lower_step_size": None,
    "system_step_size": None,
    "radius": math.inf,
    "refinement": 200,
    "normalized": True,
    "paper": False,
}


class BoRepState(State):
    """`x` is the pair (x, y); z solves the linear system, m is the average of gradients."""

    z: PyTree
    m: PyTree
    max_curvature: Float[Array, ""]  # L, of g in y
    max_curvature_direction: PyTree  # None where both step sizes are given
    count: Int[Array, ""]
    hypergradient_norm: Float[Array, ""]  # of m, without its bias towards 0
    preconditioner: Metric | None = None


class BoRep(Solver):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lower_gradient", "lower_product"})

    step_size: Number
    momentum: Number
    period: int | Array
    lower_steps: int | Array
    lower_step_size: Number | None
    system_step_size: Number | None
    radius: Number
    refinement: int | Array
    normalized: bool = eqx.field(static=True)
    paper: bool = eqx.field(static=True, default=False, kw_only=True)
    _has_steady_curvature: bool = eqx.field(static=True, default=False, kw_only=True, repr=False)

    @property
    def name(self) -> str:
        return "bo_rep"

    @property
    def uses_measured_curvature(self) -> bool:
        """Whether γ or ν follow the curvature of g."""
        return self.lower_step_size is None or self.system_step_size is None

    def stopping(self) -> StoppingRule | None:
        return None  # steps of a fixed length do not settle

    def check(self, problem: Problem, x: PyTree) -> None:
        if getattr(problem, "y_set", None) is not None:
            raise InputError(
                "problem", got=f"{problem.label} with y_set", expected="one without: bilevel_penalty takes sets for y"
            )
        if type(problem) is Bilevel:
            warn_of_kink(self.name, problem, *split_pair(x), problem.lower_data)

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Steady the curvature of a training run. Without arguments, switch to L-BFGS if the problem allows it."""
        if self.uses_measured_curvature and not self.paper and is_stochastic_training(cast(Bilevel, problem), x[1]):
            self.check(problem, x)
            return Tuned(self, _SteadyCurvature(Calls()))
        has_defaults = type(self) is BoRep and are_defaults(self.step_size) and has_settings(self, _UNCHOSEN_SETTINGS)
        replacement = try_reduced_descent(self, cast(Bilevel, problem), x) if has_defaults else None
        return replacement or self

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> BoRepState:
        """Measure the curvature of the lower objective g, and bring the lower variable y near its minimum.

        `x` is the initial pair of the upper variable and y. The upper objective is f.
        """
        problem = cast(Bilevel, problem)
        upper_variable, y = x
        dtype = trees.real_dtype(x)
        calls = Calls(upper_gradient=0, lower_gradient=0, lower_product=0)
        lower_gradient = bind_lower_gradient(problem, upper_variable, problem.lower_data)

        # If a step size is left to its default, estimate the largest curvature of g in y and its direction.
        largest_curvature = jnp.ones((), dtype)
        curvature_direction = None
        if self.uses_measured_curvature:
            largest_curvature, curvature_direction = estimate_max_curvature(lower_gradient, y)
            calls += Calls(lower_gradient=NUM_POWER_ITERATIONS)

        # Try a preconditioner if the user has given neither step size. The result is None if y has too many entries.
        # With a finite `radius`, the preconditioner is marked as unused.
        preconditioner = None
        if self.lower_step_size is None and self.system_step_size is None and not self.paper:
            has_unbounded_steps = jnp.isinf(self.radius)
            preconditioner = compute_preconditioner(lower_gradient, y, is_wanted=has_unbounded_steps)
            if preconditioner is not None:
                # This took several Hessians, each at the cost of one gradient per entry of y.
                calls += Calls(lower_gradient=NUM_INITIAL_HESSIANS * trees.flat_size(y))

        # The default step size of y follows the largest curvature after preconditioning.
        effective_curvature = preconditioned_curvature(preconditioner, problem.batch_size, largest_curvature)
        rate = _choose_rate(self.lower_step_size, effective_curvature)

        # Take `self.refinement` gradient steps on y.
        refined_y = self._refine(problem, upper_variable, y, rate, preconditioner, key)
        return BoRepState(
            x=(upper_variable, refined_y),
            calls=counts_as_int32(calls + Calls(lower_gradient=self.refinement)),
            z=jax.tree.map(jnp.zeros_like, y),  # will follow the solution of ∇²_yy g · z = ∇_y f
            m=jax.tree.map(jnp.zeros_like, upper_variable),  # the moving average of the hypergradients
            max_curvature=largest_curvature,
            max_curvature_direction=curvature_direction,
            count=jnp.int32(0),
            hypergradient_norm=jnp.full((), jnp.inf, dtype),
            preconditioner=preconditioner,
        )

    def _refine(
        self, problem: Bilevel, x: PyTree, y: PyTree, rate: Number, metric: Metric | None, key: Array | None
    ) -> PyTree:
        """Bring y near the minimum of the lower level by `self.refinement` gradient steps, and return the new y.

        The steps are grouped in epochs, and y stays in a ball during each epoch. From one epoch to the next, the
        number of steps doubles, the step size `rate` halves, and the ball shrinks by √2. `metric` is a preconditioner.
        """

        def count_steps_before(epoch: Array) -> Array:
            return (2**epoch - 1) * self.refinement // (2**_REFINEMENT_EPOCHS - 1)

        def run_epoch(epoch: Array, y: PyTree) -> PyTree:
            steps = count_steps_before(epoch + 1) - count_steps_before(epoch)
            epoch_key = None if key is None else jax.random.fold_in(key, epoch)
            radius = self.radius / 2 ** (epoch / 2)
            epoch_rate = rate / 2**epoch
            return _descend_lower_level(problem, x, y, steps, epoch_rate, radius, epoch_key, metric)

        return jax.lax.fori_loop(0, _REFINEMENT_EPOCHS, run_epoch, y)

    def step(self, problem: Problem, state: BoRepState, *, key: Array | None) -> BoRepState:
        """Take one step of BO-REP, which updates y, z, the averaged hypergradient m, and x in turn.

        For the upper objective f and the lower objective g, the hypergradient is

            ∇_x f − ∇²_xy g · z, where z solves ∇²_yy g · z = ∇_y f.
        """
        problem = cast(Bilevel, problem)
        x, y = state.x
        y_key, hessian_key, right_side_key, direct_key, cross_key = (
            [None] * 5 if key is None else jax.random.split(key, 5)
        )
        hessian_sample = problem.lower_sample(hessian_key)

        # The default step sizes follow the largest curvature of g in y, after preconditioning.
        curvature_direction, largest_curvature = self._track_curvature(problem, state, hessian_sample)
        is_refresh_due = state.count % REFRESH_INTERVAL == REFRESH_INTERVAL - 1
        lower_gradient = bind_lower_gradient(problem, x, problem.lower_data)
        preconditioner, products = refresh_preconditioner(state.preconditioner, lower_gradient, y, is_refresh_due)
        effective_curvature = preconditioned_curvature(preconditioner, problem.batch_size, largest_curvature)

        # y takes a few gradient steps once in every `period` steps.
        lower_steps = jnp.where(state.count % self.period == 0, self.lower_steps, 0)
        lower_rate = _choose_rate(self.lower_step_size, effective_curvature)
        new_y = _descend_lower_level(problem, x, y, lower_steps, lower_rate, self.radius, y_key, preconditioner)

        # z takes one gradient step on its linear system.
        _, hessian_times_z = problem.lower_product(x, new_y, state.z, hessian_sample)
        _, upper_y_gradient = problem.upper_gradient(x, new_y, problem.upper_sample(right_side_key))
        residual = apply_preconditioner(preconditioner, subtract(hessian_times_z, upper_y_gradient))
        z_rate = _choose_rate(self.system_step_size, effective_curvature)
        z = take_projected_step(state.z, residual, z_rate, feasible_set=None)

        # x moves against the moving average of the hypergradient, by a fixed length if `normalized`.
        direct_term, _ = problem.upper_gradient(x, new_y, problem.upper_sample(direct_key))
        cross_term, _ = problem.lower_product(x, new_y, z, problem.lower_sample(cross_key))
        m = self._update_average(state.m, subtract(direct_term, cross_term))
        m_norm = trees.norm(m)
        step_size = self.step_size
        if self.normalized:
            step_size = self.step_size / jnp.where(m_norm > 0, m_norm, 1)

        # The average starts at 0, so its reported norm gets a bias correction, as in Adam.
        bias_correction = 1 - self.momentum ** (state.count + 1.0)

        # The step of z and the cross term take one second-order product each. Tracking the curvature takes another.
        curvature_products = 1 if self.uses_measured_curvature else 0
        calls = Calls(
            upper_gradient=2,
            lower_gradient=lower_steps + products,
            lower_product=2 + curvature_products,
        )
        return BoRepState(
            x=(take_projected_step(x, m, step_size, problem.x_set), new_y),
            calls=state.calls + calls,
            z=z,
            m=m,
            max_curvature=largest_curvature,
            max_curvature_direction=curvature_direction,
            count=state.count + 1,
            hypergradient_norm=m_norm / bias_correction,
            preconditioner=preconditioner,
        )

    def _track_curvature(self, problem: Bilevel, state: BoRepState, sample: PyTree) -> tuple[PyTree, Array]:
        """Update the top eigenvector and eigenvalue of the lower level's Hessian in y by one power iteration.

        Return the state's old pair if no step size depends on the curvature.
        """
        if not self.uses_measured_curvature:
            return state.max_curvature_direction, state.max_curvature
        x, y = state.x

        def multiply_hessian(v: PyTree) -> PyTree:
            _, product = problem.lower_product(x, y, v, sample)
            return product

        direction, curvature = power_iteration_step(multiply_hessian, state.max_curvature_direction)
        if self._has_steady_curvature:
            curvature = limit_curvature_decrease(state.max_curvature, curvature)
        return direction, curvature

    def _update_average(self, average: PyTree, hypergradient: PyTree) -> PyTree:
        """Add a hypergradient to an exponential moving average whose decay is `self.momentum`."""

        def update_leaf(old: Array, new: Array) -> Array:
            return (old + (1 - self.momentum) * (new - old)).astype(old.dtype)

        return jax.tree.map(update_leaf, average, hypergradient)


class _SteadyCurvature(Tuning):
    """Lets the curvature L fall only slowly."""

    def solver(self, solver: Solver) -> Solver:
        steady = copy.copy(solver)  # The constructor of a user's subclass may take other arguments.
        vars(steady)["_has_steady_curvature"] = True
        return steady


def _choose_rate(step_size: Number | None, max_curvature: Number) -> Number:
    """Return the user's step size, or else half of the inverse curvature."""
    return 0.5 / max_curvature if step_size is None else step_size


def _descend_lower_level(
    problem: Bilevel,
    x: PyTree,
    start: PyTree,
    steps: Array,
    rate: Number,
    radius: Number,
    key: Array | None,
    metric: Metric | None,
) -> PyTree:
    """Take some stochastic gradient steps on g(x, ·), each projected onto the ball around the start."""

    def step(t: Array, y: PyTree) -> PyTree:
        sample = problem.lower_sample(None if key is None else jax.random.fold_in(key, t))
        y = take_projected_step(y, apply_preconditioner(metric, problem.lower_gradient(x, y, sample)[1]), rate)
        distance = trees.norm(subtract(y, start))
        return interpolate(start, y, jnp.minimum(1, radius / distance))

    return jax.lax.fori_loop(0, steps, step, start)


def bo_rep(
    step_size: float | None = None,
    *,
    momentum: float = 0.9,
    period: int = 2,
    lower_steps: int = 3,
    lower_step_size: float | None = None,
    system_step_size: float | None = None,
    radius: float = math.inf,
    refinement: int = 200,
    normalized: bool = True,
    paper: bool = False,
) -> BoRep:
    """BO-REP (Hao, Gong and Liu 2024) for a `Bilevel` problem whose lower level is strongly convex.

    For the upper objective f and the lower objective g, each step moves x against an average of the hypergradients

        ∇_x f − ∇²_xy g · z, where z approximately solves the linear system ∇²_yy g · z = ∇_y f.

    If you call `bo_rep()` without arguments, `minimize` uses another method where it can: it solves the lower level for
    each x, and moves x by L-BFGS until convergence. This needs a smooth lower level, no minibatches, and no constraints
    except a `Box` for x.

    **Arguments:**
    - `step_size`: the length η of a step of x, by default 0.03. With `normalized=False` it multiplies the gradient.
    - `momentum`: the decay β of the average of the hypergradients, at least 0 and below 1.
    - `period`, `lower_steps`: y takes `lower_steps` gradient steps once in every `period` steps of x. Set both to 1 to
      move y in each step.
    - `lower_step_size`, `system_step_size`: the step sizes of y and of z. By default they follow from the measured
      curvature of g, which takes one more Hessian–vector product in each step.
    - `radius`: the largest distance that y may move in one period.
    - `refinement`: steps of y before the first step of x; 0 for a y that is solved already.
    - `normalized`: False takes steps in proportion to the gradient.
    - `paper`: whether to take the paper's steps on any problem, without L-BFGS and without a preconditioner for y.

    A step takes 2 gradients of f, 2 products with second derivatives of g, and on average `lower_steps / period`
    gradients of g. The run ends at its step limit. You can record `hypergradient_norm`, the norm of the average.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range. `minimize` raises it if the problem constrains y to a set.

    **Example:** The lower level gives y = x, so the upper objective is least at x = 1.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> upper = lambda x, y: (x**2 + (y - 2) ** 2) / 2
    >>> lower = lambda x, y: (y - x) ** 2 / 2
    >>> x0 = jnp.array(0.0), jnp.array(0.0)
    >>> x, y = fl.minimize(fl.bilevel.Bilevel(upper, lower), x0, fl.bilevel.bo_rep(0.003), key=0).x
    >>> print(f"x = {x:.1f}, y = {y:.1f}")
    x = 1.0, y = 1.0
    ```
    """
    check_paper(paper, "BO-REP normalizes its steps", normalized=normalized is False)
    if step_size is None:
        step_size = _DEFAULT_STEP_SIZE
    check_positive("step_size", step_size)
    check_fraction("momentum", momentum)
    check_count("period", period, 1)
    check_count("lower_steps", lower_steps, 1)
    for name, rate in (("lower_step_size", lower_step_size), ("system_step_size", system_step_size)):
        if rate is not None:
            check_positive(name, rate)
    check_positive_or_infinite("radius", radius)
    check_count("refinement", refinement, 0)
    check_flag("normalized", normalized)
    return BoRep(
        step_size=step_size,
        momentum=momentum,
        period=period,
        lower_steps=lower_steps,
        lower_step_size=lower_step_size,
        system_step_size=system_step_size,
        radius=radius,
        refinement=refinement,
        normalized=bool(normalized),
        paper=bool(paper),
    )
