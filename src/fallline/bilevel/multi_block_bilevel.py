"""BSVRB: bilevel optimization with many lower-level problems that share x, of which each step visits a few.

Solves min over x of F(x) = (1/m) Σ f_i(x, y_i(x)), y_i(x) = argmin_y g_i(x, y), with strongly convex g_i. A step
samples I blocks and a minibatch of each. The estimates s_i of ∇_y g_i, and u_i or H_i, follow their moving targets by
MSVR, and the gradient z of F by STORM (`recursive_momentum.py`): each sample is used at the last point too.

    version 2:  u_i ← MSVR of ∇²_yy g_i v_i − ∇_y f_i,   p_i = v_i          (products with vectors)
    version 1:  H_i ← MSVR of ∇²_yy g_i, at least λ,     p_i = H_i⁻¹ ∇_y f_i    (a matrix for each block)
    z ← (1 − β)(z − Ḡ) + G,   G the mean over the blocks drawn of ∇_x f_i − ∇²_xy g_i p_i, Ḡ the same at the last point
    x ← x − η z
    version 2, blocks drawn:  y_i ← y_i − τ d_i s_i,   v_i ← Π(v_i − τ d_i u_i),   d_i the steps since the last visit
    version 1, all blocks:    y_i ← y_i − τ s_i

| paper        | here                                       |
|--------------|--------------------------------------------|
| x, y         | `x` is the pair (x, y), y with an axis of m |
| I            | `blocks`                                   |
| η, τ         | `step_size`, `lower_step_size`             |
| α, γ; β      | `weight`, `gamma`; `upper_weight`          |
| λ, V         | `smallest_curvature`, `radius`             |

Source: Q. Hu, Z.-H. Qiu, Z. Guo, L. Zhang and T. Yang, *Blockwise Stochastic Variance-Reduced Methods with Parallel
Speedup for Multi-Block Bilevel Optimization*, ICML 2023 (arXiv 2305.18730), Algorithms 1 and 2.

Guarantee: an ε-stationary point after O(m ε⁻³/(I √I) + m ε⁻³/(I √B)) steps with B rows of each block (the first term
only for I < m).

Departures: γ is 1 − α by default. That of the paper, `msvr_gamma(m, I, α)` of `recursive_momentum.py`, is about m/I,
for the steps since the last visit; on a noisy quadratic problem with I = m/10 it diverged for α = 0.1 and was no better
for α = 0.5. The estimates begin with a sample of every block. d_i is at most 2 m/I, or a rare visit would take too long
a step. τ is I/(2 m L) by default, with the largest curvature L of the blocks measured at the start by 20 Hessian–vector
products for each; λ is L/1000. In version 2 without τ and V, a badly conditioned y_i of up to 64 entries steps in the
metric of g_i (`bilevel.metric`), with L = 1. Where x has more than 12 entries, as a shared network has, the default η
is AdaGrad-Norm's, and L is measured again at each visit, since it grows in training.

Use it where there are too many lower problems to visit all in a step. On a small quadratic problem a plain method with
one tuned average (SOBA) was as good, and better under strong noise. Version 1 inverts a matrix for each block and step:
only for a y_i of some dozens.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_count, check_flag, check_nonnegative, check_positive, is_traced
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts._power_iteration import power_iteration
from ..parts.tuning.tuned import Default, Tuned, Tuning, are_defaults
from ._kinks import warn_of_kink
from .blocks import BilevelBlocks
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
    Number,
    bind_lower_gradient,
    check_positive_or_infinite,
    estimate_max_curvature,
    subtract,
    take_projected_step,
)
from .recursive_momentum import msvr, storm
from .tuning import MAX_TUNED_SIZE, tune_step_size

__all__ = ["multi_block_bilevel"]

_DEFAULT_STEP_SIZE = Default(0.02)
_MAX_MATRIX_SIZE = 500  # entries of a block's y in version 1, which decomposes a matrix for each block and step
_DEFAULT_CONDITION = 1000  # by default, version 1 takes the smallest curvature to be the largest divided by this
_FIRST_MOVE = 0.1  # of max(‖x‖, 1), for adaptive steps that visit all blocks; y cannot follow much longer ones
_VISIT_PRODUCTS = 3  # power iterations from a block's gradient; few suffice, since an unstable direction dominates it


class BlocksState(State):
    """`x` is the pair (x, y), and `previous_point` is (x, y, v). The estimates have a leading axis of m blocks."""

    s: PyTree  # the estimates of ∇_y g
    hessians_or_residuals: PyTree  # the estimates u of ∇²_yy g v − ∇_y f, or in version 1 H of the Hessian
    v: PyTree  # follows the solution of that system; None in version 1
    z: PyTree  # the estimate of the hypergradient
    previous_point: tuple[PyTree, PyTree, PyTree]
    last_visits: Int[Array, " m"]  # the step of each block's last visit
    count: Int[Array, ""]
    lower_rate: Float[Array, ""]  # τ
    min_eigenvalue: Float[Array, ""]  # λ
    hypergradient_norm: Float[Array, ""]  # ‖z‖
    preconditioners: Metric | None = None  # of each block
    sum_of_squares: Float[Array, ""] | None = None  # of all ‖z‖ so far; None if the step sizes are fixed


class _Derivatives(NamedTuple):
    """The derivatives of some blocks at a point, on one sample."""

    lower_gradient: PyTree  # ∇_y g
    hessians_or_residuals: PyTree  # ∇²_yy g v − ∇_y f, or in version 1 the matrix ∇²_yy g
    x_gradient: PyTree  # ∇_x f − ∇²_xy g v, or in version 1 only ∇_x f
    upper_gradient: PyTree  # ∇_y f


class MultiBlockBilevel(Solver):
    """See the module's docstring for the algorithm and the names."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lower_gradient", "lower_product", "blocks"})
    random: ClassVar[bool] = True

    step_size: Number
    weight: Number
    gamma: Number | None
    upper_weight: Number
    lower_step_size: Number | None
    radius: Number
    smallest_curvature: Number | None
    blocks_per_step: int | None = eqx.field(static=True)
    stores_hessians: bool = eqx.field(static=True)
    paper: bool = eqx.field(static=True, default=False, kw_only=True)

    @property
    def name(self) -> str:
        return "multi_block_bilevel"

    def stopping(self) -> StoppingRule | None:
        return None  # the gradient is only estimated

    def tuned(self, problem: Problem, x: PyTree) -> Solver:
        """Measure the default step size of a small x, and make that of a large one adaptive."""
        if self.paper:
            return self
        if are_defaults(self.step_size) and trees.flat_size(x[0]) > MAX_TUNED_SIZE:
            self.check(problem, x)
            return Tuned(self, tuning=_AdaptiveDefaults(calls=Calls()))
        return tune_step_size(self, cast(BilevelBlocks, problem), x)

    def _count_drawn(self, problem: BilevelBlocks) -> int:
        """Return I, the number of blocks that a step visits."""
        return max(1, problem.blocks // 10) if self.blocks_per_step is None else self.blocks_per_step

    def check(self, problem: Problem, x: PyTree) -> None:
        """Refuse more blocks than the problem has and matrices that are too large, and warn of a kink."""
        problem = cast(BilevelBlocks, problem)
        outer, y = x
        if self._count_drawn(problem) > problem.blocks:
            raise InputError(
                "blocks", got=self.blocks_per_step, expected=f"at most the number of blocks, {problem.blocks}"
            )
        size = trees.flat_size(y) // problem.blocks
        if self.stores_hessians and size > _MAX_MATRIX_SIZE:
            raise InputError(
                "matrices", got=True, expected=f"False where each y has {size} numbers, more than {_MAX_MATRIX_SIZE}"
            )
        first_y, first_data = jax.tree.map(lambda leaf: leaf[0], (y, problem.lower_data))
        warn_of_kink(self.name, problem, outer, first_y, first_data)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> BlocksState:
        """Choose the default step size, and start all estimates from one sample of each block.

        Each block has an upper objective f and a lower objective g. Its hypergradient needs the solution v of the
        linear system ∇²_yy g · v = ∇_y f. The solver either stores the Hessians ∇²_yy g and solves these systems
        directly, or stores each v and improves it by gradient steps.
        """
        problem = cast(BilevelBlocks, problem)
        upper_variable, y = x
        block_count = problem.blocks
        dtype = trees.real_dtype(x)
        max_curvature, preconditioners, calls = self._measure_blocks(problem, x)

        # The default step size of y is 1/(2 · max_curvature), times the fraction of the blocks that one step visits.
        lower_rate = self.lower_step_size
        if lower_rate is None:
            blocks_per_step = self._count_drawn(problem)
            lower_rate = blocks_per_step / (2 * block_count * max_curvature)

        # The eigenvalues of estimated Hessians are kept above this bound.
        if self.smallest_curvature is None:
            min_curvature = jnp.asarray(max_curvature / _DEFAULT_CONDITION, dtype)
        else:
            min_curvature = jnp.asarray(self.smallest_curvature, dtype)

        samples = problem.samples(jnp.arange(block_count), key)
        v = None if self.stores_hessians else jax.tree.map(jnp.zeros_like, y)
        derivatives = self._differentiate(problem, (upper_variable, y, v), samples)

        # Each block's linear system is tracked by its Hessian if Hessians are stored, and otherwise by its residual.
        hessians_or_residuals = derivatives.hessians_or_residuals
        if self.stores_hessians:
            hessians_or_residuals = _raise_eigenvalues(hessians_or_residuals, min_curvature)
        hypergradient = self._average_hypergradients(
            problem, upper_variable, y, hessians_or_residuals, derivatives, samples
        )

        previous_point = trees.copy_tree((upper_variable, y, v))
        step_of_last_visit = jnp.zeros(block_count, jnp.int32)
        return BlocksState(
            x=x,
            calls=counts_as_int32(self._count_calls(x, block_count, evaluations=block_count) + calls),
            s=derivatives.lower_gradient,  # the estimate of each block's ∇_y g
            hessians_or_residuals=hessians_or_residuals,
            v=v,
            z=hypergradient,
            previous_point=previous_point,
            last_visits=step_of_last_visit,
            count=jnp.int32(0),
            lower_rate=jnp.asarray(lower_rate, dtype),
            min_eigenvalue=min_curvature,
            hypergradient_norm=trees.norm(hypergradient),
            preconditioners=preconditioners,
        )

    def _measure_blocks(self, problem: BilevelBlocks, point: PyTree) -> tuple[Array, Metric | None, Calls]:
        """Measure the largest curvature in y among all blocks' lower objectives, and a preconditioner for each block.

        Return both, and the oracle calls spent. Each is measured only if a default setting needs it; otherwise the
        curvature is 1 and the preconditioners are None.
        """
        x, y = point
        has_default_step_size = self.lower_step_size is None

        # The default floor for the eigenvalues of those Hessians is a fraction of the largest curvature.
        needs_eigenvalue_floor = self.stores_hessians and self.smallest_curvature is None

        def measure_curvature(y: PyTree, data: PyTree) -> Array:
            curvature, _direction = estimate_max_curvature(bind_lower_gradient(problem, x, data), y)
            return curvature

        def measure_preconditioner(y: PyTree, data: PyTree) -> Metric | None:
            has_no_radius = jnp.isinf(self.radius)  # A user's finite `radius` turns preconditioning off.
            return compute_preconditioner(bind_lower_gradient(problem, x, data), y, is_wanted=has_no_radius)

        # A Hessian–vector product is counted as one gradient of the lower level.
        products = 0
        max_curvature = jnp.ones((), trees.real_dtype(point))
        if has_default_step_size or needs_eigenvalue_floor:
            max_curvature = jnp.max(jax.vmap(measure_curvature)(y, problem.lower_data))
            products += NUM_POWER_ITERATIONS * problem.blocks

        preconditioners = None
        if has_default_step_size and not self.stores_hessians and not self.paper:
            preconditioners = jax.vmap(measure_preconditioner)(y, problem.lower_data)
            if preconditioners is not None:
                # A preconditioner is built from several Hessians, each at one product per entry of its block. Here y
                # holds all blocks.
                products += NUM_INITIAL_HESSIANS * trees.flat_size(y)
        return max_curvature, preconditioners, Calls(lower_gradient=products)

    def step(self, problem: Problem, state: BlocksState, *, key: Array | None) -> BlocksState:
        """Draw some blocks, update the estimates of their derivatives, and take a gradient step in x and y.

        Each block has an upper objective f and a lower objective g. Its hypergradient needs the solution v of the
        linear system ∇²_yy g · v = ∇_y f. The solver either estimates the Hessians ∇²_yy g and solves these systems
        directly, or estimates their residuals and moves each v against its residual.
        """
        assert key is not None
        problem = cast(BilevelBlocks, problem)
        x, y = state.x
        drawn_count = self._count_drawn(problem)
        block_key, sample_key = jax.random.split(key)
        drawn = jax.random.choice(block_key, problem.blocks, (drawn_count,), replace=False)
        samples = problem.samples(drawn, sample_key)

        drawn_y, drawn_v = _take_blocks((y, state.v), drawn)
        drawn_lower_gradients, drawn_hessians_or_residuals, hypergradient = self._update_estimates(
            problem, state, drawn, (x, drawn_y, drawn_v), samples
        )
        lower_gradients = _set_blocks(state.s, drawn, drawn_lower_gradients)

        # With stored Hessians, y moves in all blocks. Otherwise y and v move in the drawn blocks only.
        follows_curvature = state.sum_of_squares is not None and self.lower_step_size is None
        lower_rate = state.lower_rate
        if self.stores_hessians:
            if follows_curvature:
                curvature = jnp.max(jnp.linalg.eigvalsh(drawn_hessians_or_residuals))
                lower_rate = jnp.minimum(lower_rate, drawn_count / (2 * problem.blocks * curvature))
            new_y = take_projected_step(y, lower_gradients, lower_rate, feasible_set=None)
            new_v = None
            preconditioners = None
            products = 0
        else:
            preconditioners, products = _refresh_preconditioners(problem, state, drawn_count)
            drawn_residuals = drawn_hessians_or_residuals  # The residual of a system is the gradient for its v.
            gradients = (drawn_lower_gradients, drawn_residuals)
            if follows_curvature:
                damp = functools.partial(_damp_gradients, problem, x, drawn_count / (2 * problem.blocks * lower_rate))
                _, lower_samples = samples
                gradients = jax.vmap(damp)(drawn_y, lower_samples, _take_blocks(preconditioners, drawn), gradients)
                products += _VISIT_PRODUCTS * drawn_count
            moved = self._move_drawn_blocks(
                problem,
                state,
                drawn,
                preconditioners,
                y_and_v=(drawn_y, drawn_v),
                gradients=gradients,
            )
            new_y, new_v = _set_blocks((y, state.v), drawn, moved)

        step_size = self.step_size
        sum_of_squares = state.sum_of_squares
        if sum_of_squares is not None:
            step_size, sum_of_squares = _adapt_step_size(state, hypergradient, drawn_count / problem.blocks)

        previous_point = (x, y, state.v)
        step_of_last_visit = state.last_visits.at[drawn].set(state.count + 1)
        calls = self._count_calls(state.x, problem.blocks, evaluations=2 * drawn_count)
        return dataclasses.replace(
            state,
            x=(take_projected_step(x, hypergradient, step_size, problem.x_set), new_y),
            calls=state.calls + calls + Calls(lower_gradient=products),
            s=lower_gradients,
            hessians_or_residuals=_set_blocks(state.hessians_or_residuals, drawn, drawn_hessians_or_residuals),
            v=new_v,
            z=hypergradient,
            previous_point=previous_point,
            last_visits=step_of_last_visit,
            count=state.count + 1,
            lower_rate=lower_rate,
            sum_of_squares=sum_of_squares,
            hypergradient_norm=trees.norm(hypergradient),
            preconditioners=preconditioners,
        )

    def _update_estimates(
        self,
        problem: BilevelBlocks,
        state: BlocksState,
        drawn: Array,
        point: tuple[PyTree, PyTree, PyTree],
        samples: tuple[PyTree, PyTree],
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Update the state's estimates by recursive momentum, from `samples` of the blocks with the indices `drawn`.

        `point` is the current (x, y, v), restricted to the drawn blocks. v approximates the solution of a block's
        linear system ∇²_yy g · v = ∇_y f. Recursive momentum differentiates on the same data `samples` at this point
        and at the previous point.

        Return three estimates, for the upper objectives f and the lower objectives g:
        - the gradients ∇_y g of the drawn blocks,
        - their Hessians ∇²_yy g if the solver stores Hessians, and otherwise their residuals ∇²_yy g · v − ∇_y f,
        - the hypergradient.
        """
        x, y, _ = point
        old_x, all_old_y, all_old_v = state.previous_point
        old_y, old_v = _take_blocks((all_old_y, all_old_v), drawn)
        derivatives_now = self._differentiate(problem, point, samples)
        derivatives_before = self._differentiate(problem, (old_x, old_y, old_v), samples)

        # Single blocks use the MSVR estimator: (1 − α) estimate + α now + γ (now − before).
        alpha = self.weight
        gamma = 1 - alpha if self.gamma is None else self.gamma
        old_gradients = _take_blocks(state.s, drawn)
        old_system_estimates = _take_blocks(state.hessians_or_residuals, drawn)
        gradients = msvr(old_gradients, derivatives_now.lower_gradient, derivatives_before.lower_gradient, alpha, gamma)
        system_estimates = msvr(
            old_system_estimates,
            derivatives_now.hessians_or_residuals,
            derivatives_before.hessians_or_residuals,
            alpha,
            gamma,
        )

        if self.stores_hessians:
            system_estimates = _raise_eigenvalues(system_estimates, state.min_eigenvalue)

        # The hypergradient uses the STORM estimator: (1 − β)(estimate − before) + now.
        beta = self.upper_weight
        old_estimate = state.z
        hypergradient_now = self._average_hypergradients(problem, x, y, system_estimates, derivatives_now, samples)
        hypergradient_before = self._average_hypergradients(
            problem, old_x, old_y, old_system_estimates, derivatives_before, samples
        )
        return gradients, system_estimates, storm(old_estimate, hypergradient_now, hypergradient_before, beta)

    def _move_drawn_blocks(
        self,
        problem: BilevelBlocks,
        state: BlocksState,
        drawn: Array,
        preconditioners: Metric | None,
        y_and_v: tuple[PyTree, PyTree],
        gradients: tuple[PyTree, PyTree],
    ) -> tuple[PyTree, PyTree]:
        """Take a gradient step in y and in v for each drawn block, and return the new pair (y, v) of these blocks.

        **Arguments:**
        - `drawn`: the indices of the drawn blocks.
        - `preconditioners`: the preconditioners of all blocks, or None.
        - `y_and_v`: the lower variables y of the drawn blocks, and the approximate solutions v of their linear systems.
        - `gradients`: the gradients for y and for v.
        """
        block_count = problem.blocks
        drawn_count = len(drawn)

        # A block's delay is the number of steps since its last visit, and its step is that many times as long.
        # The delay is limited to twice its mean, so that a rarely visited block does not take too long a step.
        step_of_last_visit = state.last_visits[drawn]
        delays = jnp.minimum(state.count + 1 - step_of_last_visit, 2 * block_count / drawn_count)

        def choose_rate(preconditioner: Metric | None) -> Array:
            """Return a block's step size for a delay of 1."""
            if preconditioner is None:
                return state.lower_rate

            # Recover the curvature from the stored rate, which is drawn_count / (2 · block_count · curvature).
            plain_curvature = drawn_count / (2 * block_count * state.lower_rate)

            # If the preconditioner is in use, replace that curvature by the preconditioned one. Then compute the rate
            # again.
            curvature = preconditioned_curvature(preconditioner, problem.batch_size, fallback=plain_curvature)
            return drawn_count / (2 * block_count * curvature)

        def move(
            preconditioner: Metric | None, delay: Array, y_and_v: PyTree, gradients: PyTree
        ) -> tuple[PyTree, PyTree]:
            y, v = y_and_v
            y_gradient, v_gradient = gradients
            rate = delay * choose_rate(preconditioner)

            # Both steps are unconstrained. Only v is afterward projected onto the ball of the solver's `radius`.
            new_y = take_projected_step(y, apply_preconditioner(preconditioner, y_gradient), rate, feasible_set=None)
            new_v = take_projected_step(v, apply_preconditioner(preconditioner, v_gradient), rate, feasible_set=None)
            return new_y, self._project_onto_ball(new_v)

        return jax.vmap(move)(_take_blocks(preconditioners, drawn), delays, y_and_v, gradients)

    def _differentiate(
        self, problem: BilevelBlocks, point: tuple[PyTree, PyTree, PyTree], samples: tuple[PyTree, PyTree]
    ) -> _Derivatives:
        """Differentiate the upper objective f and the lower objective g of some blocks, on their samples.

        `point` is (x, y, v), where v approximately solves ∇²_yy g · v = ∇_y f. Each block gets four results:
        - with `stores_hessians`: ∇_y g, the Hessian ∇²_yy g, ∇_x f, and ∇_y f.
        - otherwise: ∇_y g, the residual ∇²_yy g · v − ∇_y f, the hypergradient ∇_x f − ∇²_xy g · v, and ∇_y f.
        """
        x, y, v = point

        def differentiate_block(y: PyTree, v: PyTree, upper_sample: PyTree, lower_sample: PyTree) -> _Derivatives:
            f_x, f_y = problem.upper_gradient(x, y, upper_sample)
            _, g_y = problem.lower_gradient(x, y, lower_sample)
            if self.stores_hessians:
                return _Derivatives(g_y, _compute_hessian(problem, x, y, lower_sample), f_x, f_y)
            cross_term, hessian_times_v = problem.lower_product(x, y, v, lower_sample)
            return _Derivatives(g_y, subtract(hessian_times_v, f_y), subtract(f_x, cross_term), f_y)

        return jax.vmap(differentiate_block)(y, v, *samples)

    def _average_hypergradients(
        self, problem: BilevelBlocks, x: PyTree, y: PyTree, hessians: PyTree, derivatives: _Derivatives, samples: PyTree
    ) -> PyTree:
        """Average the hypergradients of some blocks, whose upper objective is f and whose lower objective is g.

            hypergradient = ∇_x f − ∇²_xy g · p, where ∇²_yy g · p = ∇_y f

        If the solver stores Hessians, p is computed here from the `hessians` ∇²_yy g. Otherwise
        `derivatives.x_gradient` is already each block's whole hypergradient, and `hessians` is ignored. `samples` is
        the pair of the data for f and for g.
        """

        def subtract_cross_term(y: PyTree, hessian: Array, f_x: PyTree, f_y: PyTree, lower_sample: PyTree) -> PyTree:
            p = trees.unflatten(jnp.linalg.solve(hessian, trees.flatten(f_y)), y)
            cross_term, _ = problem.lower_product(x, y, p, lower_sample)  # (∇²_xy g · p, ∇²_yy g · p)
            return subtract(f_x, cross_term)

        if self.stores_hessians:
            f_x = derivatives.x_gradient  # ∇_x f
            f_y = derivatives.upper_gradient  # ∇_y f
            _, lower_samples = samples
            hypergradients = jax.vmap(subtract_cross_term)(y, hessians, f_x, f_y, lower_samples)
        else:
            hypergradients = derivatives.x_gradient
        return jax.tree.map(lambda leaf: jnp.mean(leaf, axis=0), hypergradients)

    def _project_onto_ball(self, v: PyTree) -> PyTree:
        factor = jnp.minimum(1, self.radius / trees.norm(v))
        return jax.tree.map(lambda leaf: (leaf * factor).astype(leaf.dtype), v)

    def _count_calls(self, x: PyTree, m: int, evaluations: int) -> Calls:
        """Count the calls for so many evaluations of one of m blocks. A Hessian takes a product for each entry of y."""
        products = 1 + trees.flat_size(x[1]) // m if self.stores_hessians else 1
        return Calls(upper_gradient=evaluations, lower_gradient=evaluations, lower_product=evaluations * products)


class _AdaptiveDefaults(Tuning):
    """Makes the step sizes adaptive."""

    def solver(self, solver: Solver) -> Solver:
        return _AdaptiveSteps(solver)


class _AdaptiveSteps(Solver):
    """Starts the method with a sum of squares in its state, which makes its steps adaptive."""

    method: Solver

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> State:
        state = self.method.init(problem, x, key=key)
        return dataclasses.replace(state, sum_of_squares=jnp.zeros((), trees.real_dtype(x)))

    def step(self, problem: Problem, state: BlocksState, *, key: Array | None) -> State:
        return self.method.step(problem, state, key=key)


def _adapt_step_size(state: BlocksState, hypergradient: PyTree, drawn_fraction: float) -> tuple[Array, Array]:
    """Return AdaGrad-Norm's step size of x, and the new sum of the hypergradients' squared norms."""
    assert state.sum_of_squares is not None
    squared_norm = trees.norm(hypergradient) ** 2
    sum_of_squares = state.sum_of_squares + squared_norm
    first_move = _FIRST_MOVE * math.sqrt(drawn_fraction) * jnp.maximum(trees.norm(state.x[0]), 1)

    # A hypergradient above the average moves no farther than an average one. Otherwise y lags, and it grows further.
    divisor = jnp.sqrt(jnp.maximum(sum_of_squares, (state.count + 1) * squared_norm))
    return first_move / jnp.where(divisor > 0, divisor, 1), sum_of_squares


def _damp_gradients(
    problem: BilevelBlocks,
    x: PyTree,
    initial_curvature: Array,
    y: PyTree,
    sample: PyTree,
    preconditioner: Metric | None,
    gradients: tuple[PyTree, PyTree],
) -> tuple[PyTree, PyTree]:
    """Divide a block's gradients for y and v by the factor by which its curvature exceeds the assumed one."""

    def multiply(direction: PyTree) -> PyTree:
        _, product = problem.lower_product(x, y, direction, sample)
        return apply_preconditioner(preconditioner, product)

    _, curvature = power_iteration(multiply, apply_preconditioner(preconditioner, gradients[0]), _VISIT_PRODUCTS)
    assumed_curvature = preconditioned_curvature(preconditioner, problem.batch_size, fallback=initial_curvature)
    growth = jnp.maximum(curvature / assumed_curvature, 1)
    return jax.tree.map(lambda leaf: (leaf / growth).astype(leaf.dtype), gradients)


def _take_blocks(tree: PyTree, indices: Array) -> PyTree:
    return jax.tree.map(lambda leaf: leaf[indices], tree)


def _set_blocks(tree: PyTree, indices: Array, blocks: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf, new: leaf.at[indices].set(new.astype(leaf.dtype)), tree, blocks)


def _refresh_preconditioners(
    problem: BilevelBlocks, state: BlocksState, drawn_count: int
) -> tuple[Metric | None, int | Array]:
    """Recompute the preconditioners of all blocks, if that is due.

    A step visits `drawn_count` blocks. A refresh is due each time the average block has had `REFRESH_INTERVAL` more
    visits.

    Return the preconditioners (None if there are none), and the number of Hessian–vector products spent.
    """
    if state.preconditioners is None:
        return None, 0

    x, y = state.x  # the upper variable, and the lower variables of all blocks

    def refresh_block(preconditioner: Metric | None, y: PyTree, data: PyTree) -> Metric | None:
        return refresh_preconditioner(preconditioner, bind_lower_gradient(problem, x, data), y, is_due=True)[0]

    def refresh_all() -> Metric | None:
        return jax.vmap(refresh_block)(state.preconditioners, y, problem.lower_data)

    steps_between_refreshes = REFRESH_INTERVAL * problem.blocks // drawn_count

    # There is nothing to refresh if no block uses its preconditioner. A refresh takes one product per entry of y.
    is_due = ((state.count + 1) % steps_between_refreshes == 0) & state.preconditioners.is_used.any()
    return jax.lax.cond(is_due, refresh_all, lambda: state.preconditioners), is_due * trees.flat_size(y)


def _compute_hessian(problem: BilevelBlocks, x: PyTree, y: PyTree, sample: PyTree) -> Float[Array, "d d"]:
    """Compute ∇²_yy g of one block."""

    def column(v: Array) -> Array:
        return trees.flatten(problem.lower_product(x, y, trees.unflatten(v, y), sample)[1])

    return jax.vmap(column)(jnp.eye(trees.flat_size(y), dtype=trees.real_dtype(y)))


def _raise_eigenvalues(matrices: Float[Array, "I d d"], minimum: Array) -> Float[Array, "I d d"]:
    """Project onto the symmetric matrices without eigenvalues below the minimum."""
    values, vectors = jnp.linalg.eigh(matrices)
    return (vectors * jnp.maximum(values, minimum)[:, None]) @ vectors.mT


def multi_block_bilevel(
    step_size: float = _DEFAULT_STEP_SIZE,
    *,
    blocks: int | None = None,
    weight: float = 0.5,
    gamma: float | None = None,
    upper_weight: float = 0.1,
    lower_step_size: float | None = None,
    matrices: bool = False,
    radius: float = math.inf,
    smallest_curvature: float | None = None,
    paper: bool = False,
) -> MultiBlockBilevel:
    """BSVRB (Hu et al. 2023) for `BilevelBlocks`; needs a PRNG `key`.

    The problem is to minimize the mean of f_i(x, y_i) over the blocks i, where each y_i minimizes g_i(x, ·). The
    gradient of that mean in x is the hypergradient. It needs the solution v_i of a linear system for each block:

        ∇²_yy g_i · v_i = ∇_y f_i

    Each step draws a few blocks, and updates running estimates of their derivatives and of the hypergradient.

    **Arguments:**
    - `step_size`: the step size of x. On a small problem `minimize` divides the default by the measured curvature, and
      begins with a line search (`bilevel.tuning`). For a larger x the default step sizes adapt during the run.
    - `blocks`: the number of blocks that each step draws, by default a tenth of all blocks.
    - `weight`: the weight α in (0, 1) of a new sample in a block's estimates.
    - `gamma`: the weight of the variance-reducing correction in these estimates, by default 1 − α. With 0 the
      estimates are plain moving averages.
    - `upper_weight`: the weight in (0, 1) of a new sample in the estimate of the hypergradient.
    - `lower_step_size`: the step size of y_i and v_i. By default it follows from the measured curvature.
    - `matrices`: if True, estimate each block's Hessian ∇²_yy g_i and solve for v_i directly (the paper's version 1).
      If False, improve v_i by gradient steps (version 2).
    - `radius`: an upper bound on ‖v_i‖, for `matrices=False`.
    - `smallest_curvature`: a lower bound on the eigenvalues of each ∇²_yy g_i, for `matrices=True`.
    - `paper`: whether to keep the step sizes fixed, with no line search and no preconditioner for y.

    A step evaluates each drawn block at two points. Each evaluation takes a gradient of f_i, a gradient of g_i, and a
    product with second derivatives of g_i. With `matrices=True` it takes one more product for each entry of y_i.
    The run ends at its step limit. You can record `hypergradient_norm`, the norm of the estimated hypergradient.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for values out of range. `minimize` raises it if `blocks` exceeds the problem's blocks.

    **Example:** Block i has the solution yᵢ = x + cᵢ. The mean of yᵢ² is least where x is minus the mean of c.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> c = jnp.linspace(1.0, 3.0, 20)[:, None]  # 20 blocks of one row each
    >>> upper = lambda x, y: y**2 / 2
    >>> lower = lambda x, y, rows: jnp.mean((y - x - rows) ** 2) / 2
    >>> problem = fl.bilevel.BilevelBlocks(upper, lower, lower_data=c)
    >>> solver = fl.bilevel.multi_block_bilevel(0.005, blocks=10)
    >>> x, y = fl.minimize(problem, (0.0, jnp.zeros(20)), solver, steps=3000, key=0).x
    >>> print(f"{x:.1f}")
    -2.0
    ```
    """
    check_positive("step_size", step_size)
    if blocks is not None:
        check_count("blocks", blocks, 1)
    for name, fraction in (("weight", weight), ("upper_weight", upper_weight)):
        check_positive(name, fraction)
        if not is_traced(fraction) and fraction >= 1:
            raise InputError(name, got=fraction, expected="a number above 0 and below 1")
    if gamma is not None:
        check_nonnegative("gamma", gamma)
    for name, number in (("lower_step_size", lower_step_size), ("smallest_curvature", smallest_curvature)):
        if number is not None:
            check_positive(name, number)
    check_flag("matrices", matrices)
    check_flag("paper", paper)
    check_positive_or_infinite("radius", radius)
    return MultiBlockBilevel(
        step_size=step_size,
        weight=weight,
        gamma=gamma,
        upper_weight=upper_weight,
        lower_step_size=lower_step_size,
        radius=radius,
        smallest_curvature=smallest_curvature,
        blocks_per_step=None if blocks is None else int(blocks),
        stores_hessians=bool(matrices),
        paper=bool(paper),
    )
