"""The dual problems of `sparsity_constrained_ot`, solved by L-BFGS, or by Adam on samples of the sparse lines.

A line is a column of the plan, or a row, that may have only k entries. α are the potentials across the lines, and β
those of the lines. Both duals are negated here, so that they are minimized.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float

from ..core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ..core.errors import is_inside_jax_transform
from ..core.running._host_loop import run_host_loop
from .cost import Cost
from .inputs import to_step_count
from .quasi_newton import Run, continue_lbfgs, init_lbfgs
from .sparse_refit import evaluate_semi_dual, sum_across_lines

__all__ = ["Dual", "marginal_dual_term"]

_MAX_ROUNDING_ERROR = 1e-3  # the largest marginal error that rounding excuses
_LEARNING_RATE = 0.03  # of Adam at its start, for costs whose range is 1
_CHUNK_ENTRIES = 2**26  # costs that are read between two checks of the progress and of Ctrl-C


class _Sampled(NamedTuple):
    """α, the state of Adam, and its number of steps."""

    x: Float[Array, " others"]
    adam: optax.OptState
    steps: Array


class Dual(eqx.Module):
    """A dual problem with its solver's settings.

    Solve it `normalized`, by `extract_solution(run_until(initial_state(), n))`.
    """

    costs: Cost  # a row of costs for each line
    row_masses: Array
    column_masses: Array
    gamma: Array
    price: Array | None  # of the divergence from the marginals, in an unbalanced problem
    tolerance: Array
    max_steps: Array
    key: Array | None  # for sampling lines
    cost_unit: float | Array  # 0 stands for their range
    k: int = eqx.field(static=True)
    is_full_dual: bool = eqx.field(static=True)  # whether β is a variable too, unlike in the semi-dual problem
    batch_size: int | None = eqx.field(static=True)

    def normalized(self) -> tuple[Dual, Array, Array]:
        """Scale the costs to their unit and the total mass to 1. Return that problem, the unit and the former mass."""
        cost_range = self.costs.spread()
        total_mass = jnp.sum(self.row_masses)
        cost_unit = jnp.where(self.cost_unit > 0, self.cost_unit, jnp.where(cost_range > 0, cost_range, 1))
        problem = dataclasses.replace(
            self,
            tolerance=self.reachable_tolerance(),
            costs=self.costs.times(1 / cost_unit).stored(),
            row_masses=self.row_masses / total_mass,
            column_masses=self.column_masses / total_mass,
        )
        return problem, cost_unit, total_mass

    def reachable_tolerance(self) -> Array:
        """Return the tolerance, raised to the marginal error that rounding may cause."""
        rounding = 4 * jnp.finfo(self.column_masses.dtype).eps * max(self.costs.shape) / self.gamma
        return jnp.maximum(self.tolerance, jnp.minimum(rounding, _MAX_ROUNDING_ERROR))

    def has_met_marginals(self, state: Run | _Sampled | None) -> bool:
        """Return whether the result of `run_on_host` is known to give a feasible plan."""
        gradient_is_marginal_error = not self.is_full_dual and self.price is None
        return isinstance(state, Run) and gradient_is_marginal_error and bool(_has_converged(self, state))

    def initial_state(self) -> Run | _Sampled:
        """Make the solver's state before its first step."""
        variable_count = len(self.column_masses) + (len(self.row_masses) if self.is_full_dual else 0)
        zeros = jnp.zeros(variable_count, self.column_masses.dtype)
        if self.batch_size is None:
            return init_lbfgs(zeros)
        return _Sampled(zeros, optax.scale_by_adam().init(zeros), jnp.int32(0))

    def run_until(self, state: Run | _Sampled, limit: Array) -> Run | _Sampled:
        """Run the solver until it ends, or has taken `limit` steps in all."""
        if isinstance(state, Run):
            objective = self._evaluate_dual if self.is_full_dual else self._evaluate_semi_dual
            return continue_lbfgs(objective, state, self.tolerance, limit)
        take_step = functools.partial(Dual._take_adam_step, self)
        return jax.lax.while_loop(lambda state: state.steps < limit, take_step, state)

    def extract_solution(self, state: Run | _Sampled) -> tuple[Array, Array, Array]:
        """Return the potentials, minus the dual value, and the number of steps."""
        if isinstance(state, Run):
            return state.x, state.value, state.steps - 1  # its first step only evaluates the start
        value, _ = self._evaluate_semi_dual(state.x)
        return state.x, value, state.steps

    def run_on_host(self) -> Run | _Sampled | None:
        """Run the solver in compiled chunks, with progress and checkpoints between them, and return its last state.

        The solver is L-BFGS, or Adam if there is a `batch_size`. Inside `jit`, `vmap` or a derivative no such loop is
        possible. The result is then None, and `find_sparse_plan` runs the solver itself.
        """
        if is_inside_jax_transform():
            return None

        def count_steps(state: Run | _Sampled) -> int:
            if isinstance(state, Run):  # the first step of L-BFGS only evaluates the start
                return max(int(state.steps) - 1, 0)
            return int(state.steps)

        def compute_metrics(state: Run | _Sampled) -> dict[str, float]:
            """Return the value of L-BFGS. Adam computes no value."""
            return {"value": float(state.value)} if isinstance(state, Run) else {}

        # A step reads all rows of the cost matrix, or a batch of them. Chunks are sized by the number of costs read.
        row_count, row_length = self.costs.shape
        entries_per_step = (self.batch_size or row_count) * row_length
        return run_host_loop(
            "sparsity_constrained_ot",
            _initial_state(self),
            lambda state, until: _advance(self, state, to_step_count(until)),
            int(self.max_steps),
            chunk=max(_CHUNK_ENTRIES // entries_per_step, 1),
            count=count_steps,
            compute_metrics=compute_metrics,
            get_point=lambda state: state.x,
        ).state

    def _evaluate_semi_dual(self, alpha: Array) -> tuple[Array, Array]:
        """Compute the negated semi-dual objective and its gradient, which is the error of the marginal across."""
        scores, indices = self.costs.largest(alpha, self.k)
        conjugate, marginal, _ = evaluate_semi_dual(scores, indices, self.row_masses, self.gamma, self.column_masses)
        linear_term, target_marginal = marginal_dual_term(alpha, self.column_masses, self.price)
        return conjugate - linear_term, marginal - target_marginal

    def _evaluate_dual(self, potentials: Array) -> tuple[Array, Array]:
        """Compute the negated dual objective of α and β in one vector, and its gradient: both marginal errors."""
        alpha = potentials[: len(self.column_masses)]
        beta = potentials[len(self.column_masses) :]
        scores, indices = self.costs.largest(alpha, self.k)
        entries = jnp.maximum(scores + beta[:, None], 0) / self.gamma
        alpha_term, target_sums = marginal_dual_term(alpha, self.column_masses, self.price)
        beta_term, target_masses = marginal_dual_term(beta, self.row_masses, self.price)

        alpha_gradient = sum_across_lines(entries, indices, self.column_masses) - target_sums
        beta_gradient = jnp.sum(entries, axis=1) - target_masses
        value = self.gamma / 2 * jnp.sum(entries**2) - alpha_term - beta_term
        return value, jnp.concatenate((alpha_gradient, beta_gradient))

    def _take_adam_step(self, state: _Sampled) -> _Sampled:
        """Take a step of Adam on the negated semi-dual, with a gradient estimated from a random batch of rows.

        Each row of the plan has at most k entries. The variable α is the potential of the columns, and determines the
        best plan. The gradient is that plan's column sums minus the required column sums.
        """
        assert self.key is not None and self.batch_size is not None
        alpha = state.x
        costs, row_masses, column_masses = self.costs, self.row_masses, self.column_masses
        row_count = len(row_masses)
        batch = jax.random.randint(jax.random.fold_in(self.key, state.steps), (self.batch_size,), 0, row_count)

        # Select the batch's rows of the costs, and find the k best scores α − cost in each. Each row spreads its mass
        # over these, with the quadratic regularization γ. Only the resulting column sums are needed.
        scores, indices = costs.at(batch).largest(alpha, self.k)
        _, batch_column_sums, _ = evaluate_semi_dual(scores, indices, row_masses[batch], self.gamma, column_masses)

        # In an unbalanced problem the required sums may deviate from the masses. `self.price` weights the KL penalty
        # for that.
        _, target_column_sums = marginal_dual_term(alpha, column_masses, kl_weight=self.price)
        gradient = batch_column_sums * (row_count / self.batch_size) - target_column_sums

        update, adam_state = optax.scale_by_adam().update(gradient, state.adam)

        # The learning rate falls linearly to 0 over the run.
        rate = _LEARNING_RATE * (1 - state.steps / self.max_steps)
        return _Sampled(alpha - rate * jnp.asarray(update), adam_state, state.steps + 1)


_initial_state = jit_run_once(Dual.initial_state)


@jit_run_once
def _has_converged(problem: Dual, state: Run) -> Array:
    return (state.steps > 0) & (jnp.sum(jnp.abs(state.gradient)) <= problem.reachable_tolerance())


@jit_adaptive_effort
def _advance(problem: Dual, state: Run | _Sampled, limit: Array) -> Run | _Sampled:
    normalized, _, _ = problem.normalized()
    return normalized.run_until(state, limit)


def marginal_dual_term(alpha: Array, weights: Array, kl_weight: Array | None) -> tuple[Float[Array, ""], Array]:
    """Compute the term min_r r·α + price · KL(r | weights), and the best marginal r. Without a price r is fixed."""
    if kl_weight is None:
        return jnp.vdot(weights, alpha), weights
    marginal = weights * jnp.exp(-alpha / kl_weight)
    return kl_weight * jnp.sum(weights - marginal), marginal
