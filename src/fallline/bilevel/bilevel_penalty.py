"""Penalty methods for min f(x, y) with y minimizing g(x, ·): first derivatives only, and g may have many minimizers.

Solves min over x ∈ X of ψ(x) = min over y ∈ S(x) of f(x, y), where S(x) = argmin over y ∈ Y of g(x, y). The lower level
becomes a penalty with σ > 0, and the penalized function has a gradient without second derivatives:

    ψ_σ(x) = min_y max_z f(x, y) + (g(x, y) − g(x, z)) / σ  ≤  ψ(x)
    ∇ψ_σ(x) = ∇_x f(x, y) + (∇_x g(x, y) − ∇_x g(x, z)) / σ,   y ∈ argmin σ f + g,   z ∈ argmin g

The double loop follows y and z by T steps, which may be held near where they began (ρ, β):

    w ← y, u ← z;  T times:   w ← Π_Y(w − γ (σ ∇_y f(x, w) + ∇_y g(x, w) + (w − y)/ρ))
                              u ← Π_Y(u − γ (∇_y g(x, u) + (u − z)/ρ))
    y ← (1 − β) y + β w,   z ← (1 − β) z + β u
    x ← Π_X(x − α (∇_x f(x, w) + (∇_x g(x, w) − ∇_x g(x, u)) / σ))

The single loop takes one such step of each, with estimates by recursive momentum instead of the gradients.

| paper        | here                                        |
|--------------|---------------------------------------------|
| x, (y, z)    | `x` is the pair (x, y); z of the state      |
| α, γ         | `step_size`, `lower_step_size`              |
| σ_k          | `sigma` (k + 1)^−`decay`                    |
| T, ρ, β      | `lower_steps`, `proximity`, `averaging`     |
| η            | `weight`                                    |

Source: J. Kwon, D. Kwon, S. Wright and R. Nowak, *On Penalty Methods for Nonconvex Bilevel Optimization and First-Order
Stochastic Approximation*, ICLR 2024 (arXiv 2309.01753), Algorithms 1 and 2; Theorem 3.1 for the hypergradient.

Guarantee: where σ f + g has a proximal error bound with constant μ, uniformly in σ, |ψ_σ − ψ| = O(σ/μ) and
‖∇ψ_σ − ∇ψ‖ = O(σ/μ³). An ε-stationary point of ψ_σ with σ = O(ε) takes O(ε⁻³) steps without noise; with noise O(ε⁻⁷)
samples in the double loop and O(ε⁻⁵) in the single one. Without the error bound ψ_σ need not tend to ψ: for g = xy on
[−1, 1] it does not. (The numbers of theorem and algorithms, and the form of the averaging, are from memory.)

Departures: in the single loop all gradients are taken at one point, before y and z move, so that one sample serves all.
γ is 1/(2 (L_g + σ L_f) + 1/ρ) by default, with the curvatures measured at the start by 40 Hessian–vector products,
which count as gradients of their level. Without γ and Y, a badly conditioned y of up to 64 entries steps in the metric
of σ f + g (`bilevel.metric`). Without options and minibatches, a smooth and strongly convex g is solved for each x,
which takes the steps of L-BFGS along the limit of ∇ψ_σ for σ → 0. With minibatches and without α, a problem in PyTorch
or a y of more than 64 entries gets adaptive steps: α follows AdaGrad-Norm, the double loop averages ∇ψ_σ over its inner
steps, and one power iteration in each step follows L_g. Such a large y can memorize `upper_data`. So unless `paper`,
`minimize` returns and measures (x, z) for it, also without minibatches; `state.x` and `history` are those of (x, y).

Use it where g has many minimizers, where second derivatives are out of reach, or where Y has bounds. The answer is off
by about σ: halve `sigma` and compare. `step_size` must fall with σ where `lower_steps` are few. In float32 the
difference of gradients loses all digits for σ below 1e-4. With strongly convex g and cheap Hessian–vector products
`bo_rep` is exact.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag, check_positive, is_traced
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts.tuning.tuned import Default, Tuned, Tuning, are_defaults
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
    subtract,
    take_projected_step,
)
from .recursive_momentum import storm
from .tuning import tune_step_size

__all__ = ["bilevel_penalty", "bilevel_penalty_single_loop"]

_DEFAULT_STEP_SIZE = Default(0.02)
_DEFAULT_SINGLE_LOOP_STEP_SIZE = Default(0.01)
_ROUNDING_EPSILONS = 4  # machine epsilons, relative to ‖y‖ and ‖z‖ times the curvature
_MAX_TOLERANCES = 1000  # beyond so many, rounding excuses nothing: one steep coordinate would excuse all others

# With these settings and no step size, the user has chosen nothing that L-BFGS would ignore.
_UNCHOSEN_SETTINGS = {
    "sigma": 0.5,
    "decay": 1 / 3,
    "lower_steps": 10,
    "lower_step_size": None,
    "proximity": math.inf,
    "averaging": 1.0,
    "tolerance": 1e-6,
    "paper": False,
}


class PenaltyState(State):
    """`x` is the pair (x, y); `curvatures` are those of f and g in y, or None where the step size is given."""

    z: PyTree  # follows a minimizer of g alone, as y follows one of σ f + g
    curvatures: tuple[Array, Array] | None
    count: Int[Array, ""]
    hypergradient_norm: Float[Array, ""]  # of the estimated ∇ψ_σ; with a set X, of (x − x⁺)/α
    preconditioner: Metric | None = eqx.field(default=None, kw_only=True)

    # Only `_AdaptiveSteps` sets these.
    sum_of_squares: Float[Array, ""] | None = eqx.field(default=None, kw_only=True)  # of the hypergradients
    max_curvature_direction: PyTree = eqx.field(default=None, kw_only=True)


class _Penalty(Solver):
    """What both loops share; see the module's docstring for the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lower_gradient"})
    _first_step_length: ClassVar[float] = 0.5  # of x under AdaGrad-Norm; it suits logarithms of weights and penalties

    step_size: Number
    sigma: Number
    decay: Number
    lower_step_size: Number | None
    averaging: Number
    paper: bool = eqx.field(static=True, default=False, kw_only=True)

    def stopping(self) -> StoppingRule | None:
        return None  # `done` tests the gradient of ψ_σ

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        problem = cast(Bilevel, problem)
        if are_defaults(self.step_size) and is_stochastic_training(problem, x[1]):
            return _TunedForTraining(self, _TrainingDefaults(Calls()))
        return tune_step_size(self, problem, x)

    def _move_x(
        self, problem: Bilevel, state: PenaltyState, hypergradient: PyTree
    ) -> tuple[PyTree, Array, Array | None]:
        """Return the next x, the norm of the gradient mapping, and the next `sum_of_squares`."""
        x, _ = state.x
        step_size = self.step_size
        sum_of_squares = None
        if state.sum_of_squares is not None:
            sum_of_squares = state.sum_of_squares + trees.norm(hypergradient) ** 2
            step_size = self._first_step_length / jnp.sqrt(jnp.where(sum_of_squares > 0, sum_of_squares, 1))
        new_x = take_projected_step(x, hypergradient, step_size, problem.x_set)
        return new_x, trees.norm(subtract(x, new_x)) / step_size, sum_of_squares

    def _make_common_fields(self, problem: Bilevel, point: PyTree, proximal_weight: Number = 0.0) -> dict[str, Any]:
        """Return the fields of the initial state that both penalty solvers share.

        `point` is the pair (x, y) of the upper and the lower variable. The state also has z, a second copy of y that
        will minimize the lower objective alone.

        Unless the user gave a step size for y, measure the largest curvature in y of both objectives, from which the
        default step size follows. An unconstrained y with few entries then also gets a preconditioner.
        `proximal_weight` is the curvature that a proximal term adds.
        """
        x, y = point
        calls = Calls(upper_gradient=0, lower_gradient=0)
        curvatures = None
        if self.lower_step_size is None:
            # Select the data rows on which curvature is estimated.
            upper_rows = problem.curvature_rows(problem.upper_data)
            lower_rows = problem.curvature_rows(problem.lower_data)

            # Each gradient oracle returns a pair (gradient in x, gradient in y).
            upper_curvature, _ = estimate_max_curvature(lambda y: problem.upper_gradient(x, y, upper_rows)[1], y)
            lower_curvature, _ = estimate_max_curvature(lambda y: problem.lower_gradient(x, y, lower_rows)[1], y)
            curvatures = (upper_curvature, lower_curvature)
            calls = _count_on_both_levels(NUM_POWER_ITERATIONS)

        # The preconditioner is for the penalized objective σ · upper + lower. It is not used with constraints on y.
        preconditioner = None
        if self.lower_step_size is None and problem.y_set is None and not self.paper:
            preconditioner = compute_preconditioner(
                _make_penalized_gradient(problem, x, self.sigma, proximal_weight), y
            )

            # Building it took several Hessians, each at one Hessian–vector product per entry of y, on both objectives.
            products = 0 if preconditioner is None else NUM_INITIAL_HESSIANS * trees.flat_size(y)
            calls += _count_on_both_levels(products)
        return {
            "preconditioner": preconditioner,
            "x": point,
            "calls": counts_as_int32(calls),
            "z": trees.copy_tree(y),
            "curvatures": curvatures,
            "count": jnp.int32(0),
            "hypergradient_norm": jnp.full((), jnp.inf, trees.real_dtype(point)),
            "done": jnp.bool_(False),
        }

    def _compute_sigma(self, state: PenaltyState) -> Array:
        return self.sigma * (state.count + 1.0) ** -self.decay

    def _choose_lower_rate(
        self, problem: Bilevel, state: PenaltyState, sigma: Array, proximal_weight: Number = 0.0
    ) -> tuple[Number, Metric | None, Calls]:
        """Choose the step size and the preconditioner of the lower variables.

        For the upper objective f and the lower objective g, the default step size is 1/(2L), so that

            1 / step size = 2 · (curvature of g + σ · curvature of f) + proximal_weight.

        If a preconditioner is in use, L is instead the largest curvature after preconditioning.

        Return the step size, the preconditioner or None, and the oracle calls that refreshed the preconditioner.
        """
        # No curvatures are measured if the user has given the step size.
        if state.curvatures is None:
            assert self.lower_step_size is not None
            return self.lower_step_size, None, Calls()

        x, y = state.x  # the upper and the lower variable
        is_refresh_due = state.count % REFRESH_INTERVAL == REFRESH_INTERVAL - 1
        penalized_gradient = _make_penalized_gradient(problem, x, sigma, proximal_weight)
        preconditioner, hessian_products = refresh_preconditioner(
            state.preconditioner, penalized_gradient, y, is_refresh_due
        )
        calls = _count_on_both_levels(hessian_products)  # Each product differentiates both f and g.

        upper_curvature, lower_curvature = state.curvatures
        plain_curvature = lower_curvature + sigma * upper_curvature + proximal_weight / 2
        L = preconditioned_curvature(preconditioner, batch_size=problem.batch_size, fallback=plain_curvature)
        return 1 / (2 * L), preconditioner, calls


def _make_penalized_gradient(
    problem: Bilevel, x: PyTree, sigma: Number, proximal_weight: Number
) -> Callable[[PyTree], PyTree]:
    """Return the gradient in y of σ f + g + `proximal_weight` ‖y‖²/2, on the rows for estimates of curvature."""

    def gradient(y: PyTree) -> PyTree:
        _, f_y = problem.upper_gradient(x, y, problem.curvature_rows(problem.upper_data))
        _, g_y = problem.lower_gradient(x, y, problem.curvature_rows(problem.lower_data))
        return jax.tree.map(lambda f, g, y: sigma * f + g + proximal_weight * y, f_y, g_y, y)

    return gradient


def _count_on_both_levels(count: int | Array) -> Calls:
    return Calls(upper_gradient=count, lower_gradient=count)


class DoubleLoop(_Penalty):
    """The paper's Algorithm 1, with several steps of y and z for each step of x."""

    lower_steps: int | Array
    proximity: Number
    tolerance: Number

    @property
    def name(self) -> str:
        return "bilevel_penalty"

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Without arguments, switch to L-BFGS with an exactly solved lower level, if the problem allows it."""
        has_defaults = (
            type(self) is DoubleLoop and are_defaults(self.step_size) and has_settings(self, _UNCHOSEN_SETTINGS)
        )
        replacement = try_reduced_descent(self, cast(Bilevel, problem), x) if has_defaults else None
        return replacement or super().tuned(problem, x)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> PenaltyState:
        return PenaltyState(**self._make_common_fields(cast(Bilevel, problem), x, 1 / self.proximity))

    def step(self, problem: Problem, state: PenaltyState, *, key: Array | None) -> PenaltyState:
        """Take inner steps on two copies of the lower variable, and then one hypergradient step in x.

        Let f be the upper objective, g the lower objective, and σ the penalty parameter. The state has two estimates of
        the lower variable: y for the minimizer of σ f + g, and z for the minimizer of g. The inner steps improve y to
        w, and z to u. The hypergradient is estimated as

            ∇_x f(x, w) + (∇_x g(x, w) − ∇_x g(x, u)) / σ.

        Finally y moves toward w and z moves toward u, by the fraction `averaging` of the distance.
        """
        problem = cast(Bilevel, problem)
        x, y = state.x  # the upper and the lower variable
        sigma = self._compute_sigma(state)

        # In the inner loop, a proximal term of weight 1 / proximity holds w near y and u near z.
        lower_rate, preconditioner, preconditioner_calls = self._choose_lower_rate(
            problem, state, sigma, proximal_weight=1 / self.proximity
        )
        w, u, inner_sum = self._run_inner_loop(problem, state, sigma, lower_rate, preconditioner, key)

        upper_sample, lower_sample = _draw_samples(problem, key)
        f_x, _ = problem.upper_gradient(x, w, upper_sample)
        g_x_at_w, _ = problem.lower_gradient(x, w, lower_sample)
        g_x_at_u, _ = problem.lower_gradient(x, u, lower_sample)
        hypergradient = jax.tree.map(lambda f, at_w, at_u: f + (at_w - at_u) / sigma, f_x, g_x_at_w, g_x_at_u)
        if inner_sum is not None:
            hypergradient = jax.tree.map(lambda a, b: (a + b) / (self.lower_steps + 1), hypergradient, inner_sum)
        new_x, hypergradient_norm, sum_of_squares = self._move_x(problem, state, hypergradient)
        is_stationary = self._is_stationary(state, (w, u), hypergradient_norm, sigma, lower_rate)

        calls = Calls(upper_gradient=self.lower_steps + 1, lower_gradient=2 * self.lower_steps + 2)
        return PenaltyState(
            x=(new_x, interpolate(y, w, self.averaging)),
            calls=state.calls + preconditioner_calls + calls,
            z=interpolate(state.z, u, self.averaging),
            curvatures=state.curvatures,
            count=state.count + 1,
            hypergradient_norm=hypergradient_norm,
            sum_of_squares=sum_of_squares,
            preconditioner=preconditioner,
            # Only a run with a constant σ and exact gradients can be declared converged.
            done=is_stationary & (self.decay == 0) & (not problem.random),
        )

    def _run_inner_loop(
        self,
        problem: Bilevel,
        state: PenaltyState,
        sigma: Array,
        rate: Number,
        metric: Metric | None,
        key: Array | None,
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Improve both estimates of the lower variable by projected gradient steps, and return the results (w, u).

        Let f be the upper objective, g the lower objective, and ρ = 1 / `self.proximity`. The state has the estimates y
        and z. The steps have the size `rate`, and use the preconditioner `metric`.

            w starts at y and descends on  σ f + g + (ρ/2) ‖w − y‖²
            u starts at z and descends on  g + (ρ/2) ‖u − z‖²

        With adaptive steps, the third result is the sum of the hypergradients along the way. Otherwise it is None.
        """
        x, y = state.x
        z = state.z
        proximal_weight = 1 / self.proximity

        def take_inner_step(t: Array, carry: tuple[PyTree, PyTree, PyTree]) -> tuple[PyTree, PyTree, PyTree]:
            w, u, total = carry
            upper_sample, lower_sample = _draw_samples(problem, None if key is None else jax.random.fold_in(key, t))
            f_x, f_gradient_at_w = problem.upper_gradient(x, w, upper_sample)
            g_x_at_w, g_gradient_at_w = problem.lower_gradient(x, w, lower_sample)
            g_x_at_u, g_gradient_at_u = problem.lower_gradient(x, u, lower_sample)
            if total is not None:
                terms = total, f_x, subtract(g_x_at_w, g_x_at_u)
                total = jax.tree.map(lambda old, f, g: (old + f + g / sigma).astype(old.dtype), *terms)
            w_gradient = jax.tree.map(
                lambda f, g, w, y: sigma * f + g + proximal_weight * (w - y), f_gradient_at_w, g_gradient_at_w, w, y
            )
            u_gradient = jax.tree.map(lambda g, u, z: g + proximal_weight * (u - z), g_gradient_at_u, u, z)
            new_w = take_projected_step(w, apply_preconditioner(metric, w_gradient), rate, problem.y_set)
            new_u = take_projected_step(u, apply_preconditioner(metric, u_gradient), rate, problem.y_set)
            return new_w, new_u, total

        total = None if state.sum_of_squares is None else jax.tree.map(jnp.zeros_like, x)
        return jax.lax.fori_loop(0, self.lower_steps, take_inner_step, (y, z, total))

    def _is_stationary(
        self,
        state: PenaltyState,
        new_y_and_z: tuple[PyTree, PyTree],
        hypergradient_norm: Array,
        sigma: Array,
        rate: Number,
    ) -> Array:
        """Test whether the gradients in x, y and z are all within the tolerance or within their rounding errors.

        x is the upper variable, f the upper objective, and g the lower objective. y and z are two copies of the lower
        variable: y minimizes σ f + g, and z minimizes g.
        `new_y_and_z` is the result of the inner loop, whose step size is `rate`.
        """
        x, y = state.x  # The solver's point is the pair (x, y).

        # The distance that gradient descent moved, divided by its step size, stands for the norm of the gradient.
        distance_moved = trees.norm(subtract(new_y_and_z, (y, state.z)))
        inner_gradient_norm = distance_moved / rate

        # The rounding error of the lower gradient is about ε · curvature · ‖(y, z)‖.
        rounding_allowance = 0.0
        if state.curvatures is not None:
            _, lower_curvature = state.curvatures
            eps = jnp.finfo(trees.real_dtype(x)).eps
            estimated_rounding = _ROUNDING_EPSILONS * eps * lower_curvature * trees.norm(new_y_and_z)

            # The estimate uses the largest curvature, which may be far too large for most coordinates. So cap it at a
            # multiple of the tolerance. The factor σ cancels in the test of x below.
            max_allowance = _MAX_TOLERANCES * self.tolerance * sigma
            rounding_allowance = jnp.minimum(estimated_rounding, max_allowance)

        # The hypergradient divides a difference of lower gradients by σ, which magnifies the error.
        is_x_stationary = hypergradient_norm <= jnp.maximum(self.tolerance, rounding_allowance / sigma)
        are_y_and_z_stationary = inner_gradient_norm <= jnp.maximum(self.tolerance, rounding_allowance)
        return is_x_stationary & are_y_and_z_stationary


class MomentumState(PenaltyState):
    """`estimates` are those of the five gradients of `_compute_gradients`. `previous_point` is (x, y, z)."""

    estimates: PyTree
    previous_point: PyTree


class SingleLoop(_Penalty):
    """The paper's Algorithm 2, with one step of each variable, by gradients from recursive momentum."""

    _first_step_length: ClassVar[float] = 0.1  # y and z have a tenth of the steps in which to follow x

    weight: Number

    @property
    def name(self) -> str:
        return "bilevel_penalty_single_loop"

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> MomentumState:
        problem = cast(Bilevel, problem)
        outer, y = x
        point = (outer, y, y)
        estimates = _compute_gradients(problem, point, *_draw_samples(problem, key))
        fields = self._make_common_fields(problem, x)
        fields["calls"] += Calls(upper_gradient=1, lower_gradient=2)
        return MomentumState(**fields, estimates=estimates, previous_point=trees.copy_tree(point))

    def step(self, problem: Problem, state: MomentumState, *, key: Array | None) -> MomentumState:
        """Update the gradient estimates by recursive momentum (STORM), and take one step in each of x, y and z.

        x is the upper variable, and y and z are two copies of the lower variable. For the upper objective f, the lower
        objective g and the penalty parameter σ:
        - y descends on σ f + g.
        - z descends on g.
        - x descends along ∇_x f + (∇_x g(x, y) − ∇_x g(x, z)) / σ.

        The variables y and z take only the fraction `averaging` of their steps.
        """
        problem = cast(Bilevel, problem)
        x, y = state.x
        z = state.z
        samples = _draw_samples(problem, key)
        sigma = self._compute_sigma(state)

        # STORM evaluates the same sample at this point and at the previous one. `self.weight` is the weight that it
        # gives to the new sample.
        new_gradients = _compute_gradients(problem, (x, y, z), *samples)
        old_gradients = _compute_gradients(problem, state.previous_point, *samples)
        estimates = storm(state.estimates, new_gradients, old_gradients, self.weight)

        # These estimate ∇_x f, ∇_x g(x, y) − ∇_x g(x, z), ∇_y f, ∇_y g(x, y) and ∇_y g(x, z).
        f_x, g_x_difference, f_y, g_y, g_z = estimates

        lower_rate, preconditioner, preconditioner_calls = self._choose_lower_rate(problem, state, sigma)
        y_gradient = jax.tree.map(lambda f, g: sigma * f + g, f_y, g_y)
        new_y = take_projected_step(y, apply_preconditioner(preconditioner, y_gradient), lower_rate, problem.y_set)
        new_z = take_projected_step(z, apply_preconditioner(preconditioner, g_z), lower_rate, problem.y_set)
        hypergradient = jax.tree.map(lambda f, g: f + g / sigma, f_x, g_x_difference)
        new_x, hypergradient_norm, sum_of_squares = self._move_x(problem, state, hypergradient)
        return MomentumState(
            x=(new_x, interpolate(y, new_y, self.averaging)),
            calls=state.calls + preconditioner_calls + Calls(upper_gradient=2, lower_gradient=4),
            z=interpolate(z, new_z, self.averaging),
            curvatures=state.curvatures,
            count=state.count + 1,
            hypergradient_norm=hypergradient_norm,
            sum_of_squares=sum_of_squares,
            estimates=estimates,
            previous_point=(x, y, z),
            preconditioner=preconditioner,
            done=state.done,
        )


class _TunedForTraining(Tuned):
    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("adaptive-bilevel-penalty",)


class _TrainingDefaults(Tuning):
    """Makes the step sizes adaptive."""

    def solver(self, solver: Solver) -> Solver:
        return _AdaptiveSteps(solver)


class _AdaptiveSteps(Solver):
    """Runs a penalty method with AdaGrad-Norm for x, and follows the curvature of g, which grows in training."""

    method: Solver

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> State:
        state = self.method.init(problem, x, key=key)
        direction = trees.normal_like(jax.random.key(0), x[1])
        zero = jnp.zeros((), trees.real_dtype(x))
        return dataclasses.replace(state, sum_of_squares=zero, max_curvature_direction=direction)

    def step(self, problem: Problem, state: PenaltyState, *, key: Array | None) -> State:
        problem = cast(Bilevel, problem)
        direction = state.max_curvature_direction
        if state.curvatures is not None:
            _, sample = _draw_samples(problem, key)
            gradient = bind_lower_gradient(problem, state.x[0], sample)
            direction, measured = power_iteration_step(lambda v: jax.jvp(gradient, (state.z,), (v,))[1], direction)
            upper_curvature, lower_curvature = state.curvatures
            curvatures = upper_curvature, limit_curvature_decrease(lower_curvature, measured)
            state = dataclasses.replace(state, curvatures=curvatures, calls=state.calls + Calls(lower_gradient=1))
        new = self.method.step(problem, state, key=key)

        # The step of a user's subclass may build its state without the sum.
        sum_of_squares = state.sum_of_squares if new.sum_of_squares is None else new.sum_of_squares
        return dataclasses.replace(new, sum_of_squares=sum_of_squares, max_curvature_direction=direction)


def _draw_samples(problem: Bilevel, key: Array | None) -> tuple[PyTree, PyTree]:
    """Draw one sample of each level. y and z share that of the lower one, or its noise would be divided by σ."""
    upper_key, lower_key = (None, None) if key is None else jax.random.split(key)
    return problem.upper_sample(upper_key), problem.lower_sample(lower_key)


def _compute_gradients(
    problem: Bilevel, point: tuple[PyTree, PyTree, PyTree], upper_sample: PyTree, lower_sample: PyTree
) -> tuple[PyTree, ...]:
    """Compute ∇_x f(x, y), ∇_x g(x, y) − ∇_x g(x, z), ∇_y f(x, y), ∇_y g(x, y) and ∇_y g(x, z)."""
    x, y, z = point
    f_x, f_y = problem.upper_gradient(x, y, upper_sample)
    g_x_at_y, g_y = problem.lower_gradient(x, y, lower_sample)
    g_x_at_z, g_z = problem.lower_gradient(x, z, lower_sample)
    return f_x, subtract(g_x_at_y, g_x_at_z), f_y, g_y, g_z


def bilevel_penalty(
    step_size: float | None = None,
    *,
    sigma: float = 0.5,
    decay: float = 1 / 3,
    lower_steps: int = 10,
    lower_step_size: float | None = None,
    proximity: float = math.inf,
    averaging: float = 1.0,
    tolerance: float = 1e-6,
    paper: bool = False,
) -> DoubleLoop:
    """The penalty method with a double loop (Kwon et al. 2024, Algorithm 1), for a `Bilevel` problem.

    Without arguments, `minimize` solves a smooth, strongly convex lower level for each x, and moves x by L-BFGS until
    it converges. That needs a problem without minibatches whose only set is a `Box` for x.

    **Arguments:**
    - `step_size`: α, of x, by default 0.02. On a small problem `minimize` divides the default by the curvature, and
      begins with a line search (`bilevel.tuning`). For a network on minibatches the default is adaptive, with a first
      step of length 0.5.
    - `sigma`, `decay`: σ_k = `sigma` (k + 1)^−`decay`; 0 keeps it constant, and then the answer is off by about σ.
      σ has the unit of g over that of f: scale both to order 1.
    - `lower_steps`: T, of y and z for each step of x.
    - `lower_step_size`: γ; measured by default.
    - `proximity`, `averaging`: ρ and β. A finite ρ below 1/L makes the steps of y and z a convex problem where g is not
      convex; the defaults ∞ and 1 are for lower levels without local minima.
    - `tolerance`: with constant σ and without minibatches the run ends where ‖∇ψ_σ‖ and the last moves of y and z,
      divided by γ, are at most this, or at most what rounding makes of them, up to 1,000 times this.
    - `paper`: whether to take the paper's steps on any problem, without L-BFGS, a tuned α or a preconditioner.

    A step takes T + 1 gradients of f and 2 T + 2 of g. The state has `hypergradient_norm`, ‖∇ψ_σ‖, which can be
    recorded.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range.

    **Example:** The lower level gives y = x, so the upper objective is least at x = 1. The penalty leaves a bias of
    order σ.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> upper = lambda x, y: (x**2 + (y - 2) ** 2) / 2
    >>> lower = lambda x, y: (y - x) ** 2 / 2
    >>> solver = fl.bilevel.bilevel_penalty(0.1, sigma=0.02, decay=0)
    >>> x, y = fl.minimize(fl.bilevel.Bilevel(upper, lower), (jnp.array(0.0), jnp.array(0.0)), solver).x
    >>> print(f"x = {x:.2f}, y = {y:.2f}")
    x = 0.99, y = 1.01
    ```
    """
    check_flag("paper", paper)
    if step_size is None:
        step_size = float(_DEFAULT_STEP_SIZE) if paper else _DEFAULT_STEP_SIZE  # `minimize` tunes no plain number
    _check_common_arguments(step_size, sigma, decay, lower_step_size, averaging)
    check_count("lower_steps", lower_steps, 1)
    check_positive_or_infinite("proximity", proximity)
    check_positive("tolerance", tolerance)
    return DoubleLoop(
        step_size, sigma, decay, lower_step_size, averaging, lower_steps, proximity, tolerance, paper=bool(paper)
    )


def bilevel_penalty_single_loop(
    step_size: float = _DEFAULT_SINGLE_LOOP_STEP_SIZE,
    *,
    sigma: float = 0.5,
    decay: float = 1 / 3,
    weight: float = 0.1,
    lower_step_size: float | None = None,
    averaging: float = 1.0,
) -> SingleLoop:
    """The penalty method with a single loop and recursive momentum (Kwon et al. 2024, Algorithm 2).

    **Arguments:** `weight` — η, the weight of a new sample, in (0, 1]; 1 is without momentum; the others as for
    `bilevel_penalty`.

    A step takes 2 gradients of f and 4 of g, on one sample of each. The run ends at its step limit.

    **Raises:** `InputError` for values out of range.
    """
    _check_common_arguments(step_size, sigma, decay, lower_step_size, averaging)
    _check_positive_fraction("weight", weight)
    return SingleLoop(step_size, sigma, decay, lower_step_size, averaging, weight)


def _check_common_arguments(
    step_size: float, sigma: float, decay: float, lower_step_size: float | None, averaging: float
) -> None:
    """Check the arguments that the single and the double loop share."""
    check_positive("step_size", step_size)
    check_positive("sigma", sigma)
    if not is_traced(decay):
        try:
            is_valid = not isinstance(decay, bool | str) and 0 <= float(decay) < 0.5
        except TypeError, ValueError, OverflowError:
            is_valid = False
        if not is_valid:
            raise InputError("decay", got=repr(decay), expected="a number of at least 0 and below 1/2: σ must not grow")
    if lower_step_size is not None:
        check_positive("lower_step_size", lower_step_size)
    _check_positive_fraction("averaging", averaging)


def _check_positive_fraction(argument: str, value: float) -> None:
    check_positive(argument, value)
    if not is_traced(value) and value > 1:
        raise InputError(argument, got=value, expected="a number above 0, at most 1")
