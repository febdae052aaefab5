"""The objective of `niw_meta`, which learns a Gaussian prior from many tasks, and EM for that prior."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.compilation.compiling import jit_run_once
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from .common_shift import find_common_shift
from .expected_loss import Traced
from .local_posterior import Gaussian, Loss, Quadratic, fit_laplace_quadratic

__all__ = [
    "EM",
    "Episodes",
    "Evidence",
    "build_diagonal_prior",
    "choose_initial_prior_std",
    "estimate_negative_elbo",
    "make_total_task_loss",
]

_MAX_HESSIAN_ENTRIES = 2**24  # of all tasks that are processed together, 64 MB in float32
_EM_TOLERANCE = 1e-4  # EM has converged when a step changes the prior by less, in units of its spread


def build_diagonal_prior(x: dict[str, Array]) -> Gaussian:
    """Build the diagonal prior from its trained variables."""
    return Gaussian(x["mean"], jnp.exp(x["log_spread"]))


def estimate_negative_elbo(loss: Loss, posterior: Gaussian, prior: Gaussian, key: Array) -> Float[Array, ""]:
    """Estimate the negative evidence lower bound, E_q loss + KL(q ‖ prior), from one draw of the posterior q."""
    return loss(posterior.draw(key)) + posterior.kl_divergence(prior)


class Episodes(eqx.Module):
    """The objective on a random batch of tasks.

    `tasks` is either a function that draws a task from a key, or all tasks stacked and padded to one length. In the
    second case `lengths` has their true lengths.
    """

    losses: Traced
    tasks: PyTree
    lengths: np.ndarray | None
    fit_quadratic: Callable[..., Quadratic]
    has_full_hessians: bool = eqx.field(static=True)  # or only their diagonals
    batch_size: int = eqx.field(static=True)

    def __call__(self, x: dict[str, Array], key: Array) -> Float[Array, ""]:
        """Average the bound over a batch. A task's quadratic is a constant, so no derivative passes through its fit."""

        def task_bound(keys: Array) -> Array:
            task_key, fit_key, draw_key = keys
            loss = self._draw_task_loss(task_key)
            prior = build_diagonal_prior(x)
            quadratic = self.fit_quadratic(loss, jax.lax.stop_gradient(prior), self.has_full_hessians, fit_key)
            return estimate_negative_elbo(loss, quadratic.posterior(prior), prior, draw_key)

        return jnp.mean(jax.vmap(task_bound)(jax.random.split(key, (self.batch_size, 3))))

    @property
    def num_tasks(self) -> int:
        """The number of stacked tasks."""
        assert self.lengths is not None
        return len(self.lengths)

    def map_over_tasks(self, fn: Callable[..., PyTree], num_parameters: int, *per_task_arrays: Array) -> PyTree:
        """Call `fn(loss, *rows)` with each task's loss and its row of each of `per_task_arrays`, and stack the results.

        `num_parameters` is the number of parameters, which limits how many tasks are processed at once.
        """

        def apply_to_task(arguments: PyTree) -> PyTree:
            task, length, *rows = arguments
            return fn(make_total_task_loss(self.losses, task, length), *rows)

        stacked_arguments = (self.tasks, self.lengths, *per_task_arrays)
        tasks_at_once = max(_MAX_HESSIAN_ENTRIES // num_parameters**2, 1)
        if self.num_tasks <= tasks_at_once:
            return jax.vmap(apply_to_task)(stacked_arguments)
        return jax.lax.map(apply_to_task, stacked_arguments, batch_size=tasks_at_once)

    def _draw_task_loss(self, key: Array) -> Loss:
        if self.lengths is None:
            return make_total_task_loss(self.losses, self.tasks(key))
        index = jax.random.randint(key, (), 0, self.num_tasks)
        task, length = jax.tree.map(lambda stacked: jnp.asarray(stacked)[index], (self.tasks, self.lengths))
        return make_total_task_loss(self.losses, task, length)


def make_total_task_loss(losses: Traced, task: PyTree, length: Array | None = None) -> Loss:
    """Build a task's total loss as a function of the parameters. Rows beyond `length` are padding, and do not count."""

    def loss(theta: Array) -> Array:
        row_losses = losses(theta, task)
        is_real_row = None if length is None else jnp.arange(len(row_losses)) < length
        return jnp.sum(row_losses, where=is_real_row).astype(theta.dtype)

    return loss


class Evidence(Problem):
    """The objective on all tasks, each replaced by its exact quadratic. A pass over them counts as one `value`."""

    oracles: ClassVar[frozenset[str]] = frozenset({"value"})
    measures: ClassVar[tuple[str, ...]] = ("value", "change")
    measuring: ClassVar[Calls] = Calls(value=1)

    episodes: Episodes

    def take_em_step(self, x: dict[str, Array]) -> tuple[dict[str, Array], dict[str, Array]]:
        """Take one step of EM for a diagonal Gaussian prior: fit each task's posterior, and match their moments.

        `x` holds the prior's "mean" and its log standard deviations, "log_spread".

        Return two diagnostics at `x`, and the next prior in the same form as `x`. The diagnostic "value" is the mean
        negative evidence lower bound. The diagnostic "change" is the largest of three kinds of numbers: the moves of
        the mean in standard deviations, the moves of "log_spread", and the gains that Newton's method still predicts
        for the tasks.
        """
        episodes = self.episodes  # the collection of tasks
        prior = build_diagonal_prior(x)
        parameter_count = len(x["mean"])

        # EM is slow if parameters are strongly correlated. A Newton step that shifts the means of all tasks by the same
        # vector then speeds it up. That step needs the full Hessians of all tasks in memory at once.
        hessians_fit_in_memory = episodes.num_tasks * parameter_count**2 <= _MAX_HESSIAN_ENTRIES
        uses_shift = episodes.has_full_hessians and hessians_fit_in_memory

        def fit_posterior(loss: Loss) -> PyTree:
            """Fit one task's Gaussian posterior by Laplace's method, from a quadratic model of the task's loss."""
            quadratic = fit_laplace_quadratic(loss, prior, episodes.has_full_hessians)
            posterior = quadratic.posterior(prior)
            value = loss(quadratic.center) + quadratic.expectation_under(posterior) + posterior.kl_divergence(prior)
            return {
                "negative_elbo": value,
                "mean": posterior.mean,
                "variance": posterior.variance,
                "remaining_gain": quadratic.remaining_gain,  # the decrease that one more Newton step predicts
                "quadratic": quadratic if uses_shift else None,
            }

        def mean_loss(task_parameters: Array) -> Array:
            return episodes.map_over_tasks(lambda loss, theta: loss(theta), parameter_count, task_parameters).mean()

        # Apply `fit_posterior` to the loss of each task. `parameter_count` only sizes the batches of tasks.
        fits = episodes.map_over_tasks(fit_posterior, parameter_count)

        # The new prior has the mean and the variance of the mixture of all posteriors.
        mean = fits["mean"].mean(axis=0)
        log_deviations = jnp.log(fits["variance"].mean(axis=0) + fits["mean"].var(axis=0)) / 2
        if uses_shift:
            mean += find_common_shift(mean_loss, fits["mean"], fits["quadratic"])

        # EM has converged only if the prior has stopped moving and the mode of every task has been found.
        prior_deviations = prior.root  # the square root of the diagonal covariance
        mean_changes = (mean - prior.mean) / prior_deviations
        spread_changes = log_deviations - x["log_spread"]
        largest_change = jnp.abs(jnp.concatenate([mean_changes, spread_changes, fits["remaining_gain"]])).max()
        diagnostics = {"value": fits["negative_elbo"].mean(), "change": largest_change}
        return diagnostics, {"mean": mean, "log_spread": log_deviations}

    def measure(self, x: PyTree) -> dict[str, Array]:
        measures, _ = self.take_em_step(x)
        return measures

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.measure(x)["value"]


class _EMState(State):
    """`change` is the size of the step to `next_prior`."""

    next_prior: dict[str, Array]
    change: Float[Array, ""]


class EM(Solver):
    """Expectation–maximization, which iterates the equations of a stationary prior."""

    needs: ClassVar[frozenset[str]] = frozenset({"value"})

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> _EMState:
        measures, next_prior = cast(Evidence, problem).take_em_step(x)
        return _EMState(x, Calls(value=1), next_prior, **measures, done=measures["change"] < _EM_TOLERANCE)

    def step(self, problem: Problem, state: _EMState, *, key: Array | None) -> _EMState:
        next_state = self.init(problem, state.next_prior, key=key)
        return dataclasses.replace(next_state, calls=state.calls + next_state.calls)


@jit_run_once
def choose_initial_prior_std(episodes: Episodes, mean: Array) -> Float[Array, " d"]:
    """Choose a generous initial spread of the prior, in the units of the data.

    Its square is a task's posterior variance plus the mean squared Newton step from `mean`, for each coordinate alone.
    """

    def derivatives(loss: Loss) -> tuple[Array, Array]:
        return jax.grad(loss)(mean), jnp.diag(jax.hessian(loss)(mean))

    gradients, curvatures = episodes.map_over_tasks(derivatives, len(mean))
    curvature = jnp.abs(curvatures).mean(axis=0)
    variance = 1 / curvature + jnp.mean((gradients / curvature) ** 2, axis=0)
    return jnp.where(curvature > 0, jnp.sqrt(variance), 1)
