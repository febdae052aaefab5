"""DIFF2: private training that adds its noise to differences of gradients, which are small, and so need little of it.

    every T rounds:   v ← mean_i clip(∇ℓ_i(x_r), C₁) + noise
    in between:       v ← v + mean_i clip(∇ℓ_i(x_r) − ∇ℓ_i(x_{r−1}), C₂ ‖x_r − x_{r−1}‖) + noise
    then:             x_{r+1} = x_r − η v

The means are over all examples of all clients, and the noise is in proportion to the radius of the clip. T = 1 is
private gradient descent (DP-GD). With K > 1 one random client takes K − 1 further steps from there, and updates its
copy of v by the second line on samples of its own rows (the subroutine BVR-L-SGD). With `sample_rate` < 1 the means
are over a Poisson sample of the examples, and T = 1 is DP-SGD.

| paper      | here                      |
|------------|---------------------------|
| η          | `step_size`               |
| C₁, C₂     | `clip`, `difference_clip` |
| R, T       | `rounds`, `restart`       |
| K, b / n_p | `local_steps`, `sampled`  |

Source: T. Murata and T. Suzuki, *DIFF2: Differential Private Optimization via Gradient Differences for Nonconvex
Distributed Learning*, ICML 2023 (arXiv 2302.03884).

Guarantee: the sequence of all models is (ε, δ)-private against the replacement of one example, for any loss. For
G-Lipschitz, L-smooth losses and n examples in d dimensions, a random iterate has E‖∇f‖² = Õ((LGd)^{2/3} / (nε)^{4/3}),
where DP-GD has Õ(√d / (nε)).

To judge the run, its late restarts also release a histogram of how the losses have changed since the start. An
example's term is then (√¾ · clipped gradient, √¼ · C₁ · h), with a vector h of norm at most 1, so the gradient is 15%
noisier. The last twentieth of the rounds take no step. They test the final model by the mean change of the losses,
with a cap on each example's change. Both releases have the sensitivity and the noise of their round in the account.

Without a key, the noise comes from the operating system's entropy, and no exact loss is sent or recorded unless it is
asked for. The privacy does not cover:
- anybody who knows or guesses a key that you give: seeds are for experiments. JAX's generator is not a cryptographic
  one, and the proof is for real numbers, not for floating-point ones;
- losses that you ask for, also by a stopping rule or a `race`, and checkpoints, which are as secret as the data;
- tuning: every further run on the same data spends its own ε;
- the clients' sizes, the refusal of data that are not finite, and the time that a round takes;
- the server, unless `noise_by="each"`, which is the default on real machines. A node then answers each round of a run
  once, but it joins any new run that the server begins.

Departures: the result is the last iterate, and the last rounds only test it. The accounting is exact for K = 1 without
sampling, and otherwise a Rényi bound. The noise of the local steps is a reconstruction; they clip with C₂, and their ε
assumes that the same client is chosen every time. Single examples' gradients and losses count as `local_gradient`s, one
for the rows of a batch.
For a network (in `minimize`, for one of 10,000 or more parameters), both gradients of a difference are first clipped
to C₁. That changes nothing under the paper's hypothesis G ≤ C₁, nor the privacy. But a network's gradients are far
longer, and v would add their changes to clipped ones.

Use it for tens of thousands of noisy examples and a small model, and try `restart=1` first: in our experiment DIFF2
lowered the squared gradient norm by a sixth to a third, and its loss was no lower. Keep `difference_clip` above the
curvature of single examples: clipped differences drift away from the gradient between restarts.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import ClassVar, NamedTuple, Protocol, cast, runtime_checkable

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, Bool, Float, PyTree

from ..core.algorithms.solver import Solver
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_fraction, check_positive, is_traced
from ..core.objectives import model_state
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.privacy import NO_EVIDENCE, NO_MINIMUM, NOT_JUDGED, WORSE_THAN_START
from ..core.running.stopping import RunObservation, StoppingRule
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._number_types import Count, Scalar
from ..parts._paper import check_paper
from ..parts.tuning._step_trial import MIN_WIDE_NETWORK_PARAMETERS
from ..parts.tuning.tuned import Default, are_defaults
from ._bias_search import BiasSearch, find_output_bias
from ._gradient_trend import MAX_FINAL_GRADIENT, NOISE_MARGIN, GradientTrend
from ._loss_change import NUM_BINS, bin_changes, cap_changes, choose_cap, shows_fall, shows_rise, subtract_losses
from ._schedules import ScalarOrSchedule
from .cluster.sharded import Batch, Sharded
from .privacy import PoissonReleases, Releases, calibrate, clipped_gradient, epsilon_of
from .protocol.client import Client, check_step_size, evaluate_schedule
from .protocol.federation import Federation, FederationState, Network, Reply
from .protocol.method import Method

__all__ = ["Diff2", "diff2"]

_DEFAULT_ROUNDS = 100
_DEFAULT_RESTARTS = 4  # in a whole run
_DEFAULT_SAMPLED = 0.05
_DEFAULT_STEP_SIZE = Default(0.1)

# The limit of η C₁ for a network. Its clipped gradients mostly cancel: their mean is about a tenth of C₁.
_MAX_STEP_TIMES_CLIP = 3.0

# The noise of a whole run may move a weight by this fraction of the size of a typical initial weight.
_MAX_RELATIVE_DRIFT = 0.5

# Long steps along clipped gradients oscillate about a minimum, so a network's default step falls linearly to 0 over
# this last part of the run.
_DECAY_FRACTION = 0.5

# A step that decays may start longer. Perceptrons on Fashion-MNIST and on small digits gain accuracy up to these
# limits, and some lose much of it at η C₁ = 9.
_MAX_RELATIVE_DRIFT_WITH_DECAY = 2.5
_MAX_STEP_TIMES_CLIP_WITH_DECAY = 5.0

# Such steps overshoot on a regression, where all residuals change their sign together. So in each round the step is
# multiplied by exp(gain · (⟨v, previous v⟩ / C₁² + tolerance)). Classifiers oscillate within this tolerance.
_OSCILLATION_TOLERANCE = 0.03
_DAMPING_GAIN = 4.0
_DAMPING_CHANGE_LIMITS = (0.4, 1.2)  # in one round, so that one noisy product cannot decide
_MIN_DAMPING = 1e-3  # A step that was lost in rounding must be able to grow again.

_MAX_SEARCH_FRACTION = 0.6  # of the rounds, for the output bias; the other weights need the rest

# A run is judged by about this last fraction of its rounds. An average over more would remember the descent.
_JUDGED_FRACTION = 0.125

# A judged restart divides an example's radius between its gradient and the change of its loss. The squares must add up
# to 1. A larger part for the loss finds few more bad runs on public tables, and makes each run's last steps noisier.
_LOSS_PART = 0.5
_GRADIENT_PART = math.sqrt(1 - _LOSS_PART**2)

# One in so many rounds tests the final model. At ε = 3, the noise then hides large rises in only a few dozen rows.
_ROUNDS_PER_TEST = 20

# Clipping a fall can only cost a success, so its limit may be this fraction of the cap, which saves noise.
_FLOOR_FRACTION = 0.25

_LOSS_BLOCK_ROWS = 256  # whose losses are computed at once, with the activations of a usual batch

# A block has room for a sample that is so many standard deviations above its mean. A larger one takes more blocks.
_BLOCK_MARGIN = 3

# If there are local steps, the rounds alone may spend this fraction of ε.
_EPSILON_FRACTION_OF_ROUNDS = 0.8


def _add_gaussian_noise(vector: Array, std: Array, key: Array) -> Array:
    """Add independent normal noise with the standard deviation `std` to each entry, in the vector's dtype."""
    return vector + std.astype(vector.dtype) * jax.random.normal(key, vector.shape, vector.dtype)


@runtime_checkable
class _ClippingLoss(Protocol):
    """A loss that clips its examples' gradients itself, because JAX cannot vectorize them."""

    def sum_clipped_gradients(
        self, x: PyTree, batch: Batch, radius: Scalar, minus: PyTree, each_radius: Scalar | None
    ) -> PyTree:
        """Compute what `privacy.clipped_gradient` does."""

    def example_losses(self, x: PyTree, batch: Batch) -> Float[Array, " rows"]:
        """Compute the loss of each row as a batch of its own, without dropout."""
        ...


class Plan(NamedTuple):
    """The number of `rounds` R, the `restart_period` T, and the noise multipliers of the three kinds of release.

    A multiplier is the standard deviation of the noise over the sensitivity of what is released.
    """

    rounds: int
    restart_period: int
    restart_noise: float
    difference_noise: float
    local_step_noise: float


class PrivacyBudget(StoppingRule):
    """Stop when the clients have computed no gradient since the last record, which happens after round R."""

    converges: ClassVar[bool] = False

    def init(self) -> np.int32:
        return np.int32(-1)

    def __call__(self, seen: RunObservation, memory: Array) -> tuple[Array, Array]:
        return seen.solver_calls.local_gradient == memory, seen.solver_calls.local_gradient

    def describe(self) -> str:
        return "the end of the rounds that epsilon pays for"


class Diff2(Federation):
    """The solver of `diff2`. The server remembers the gradient estimate v and the previous model."""

    minimizes: ClassVar[bool] = False
    is_private: ClassVar[bool] = True

    step_size: ScalarOrSchedule
    epsilon: float
    delta: float
    clip: float
    difference_clip: float
    rounds: int | None
    restart: int | None
    restart_share: float
    local_steps: int = eqx.field(static=True)
    sampled: float = eqx.field(static=True)
    noise_by: str | None = eqx.field(static=True)
    accountant: str = eqx.field(static=True)
    plan: Plan = cast(Plan, None)  # `planned` sets it before any run
    sample_rate: float | None = eqx.field(static=True, default=None, kw_only=True)
    has_network_defaults: bool | None = eqx.field(static=True, default=None, kw_only=True)  # None: by the model
    has_decaying_step: bool = eqx.field(static=True, default=False, kw_only=True)
    paper: bool = eqx.field(static=True, default=False, kw_only=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        period = self.plan.restart_period
        if is_traced(period) or np.any(period > 1) or self.local_steps > 1:
            return ("diff2",)
        return ("dp-gd",) if self._rate == 1 else ("dp-sgd",)

    @property
    def _rate(self) -> float:
        """The probability with which an example takes part in a round."""
        return self.sample_rate or 1.0

    @property
    def _stepping_rounds(self) -> Array:
        """The number of rounds that take a step. The others test the final model, if two restarts come before them."""
        rounds, period = self.plan.rounds, self.plan.restart_period
        test_rounds = -(-rounds // _ROUNDS_PER_TEST)
        return jnp.minimum(jnp.maximum(rounds - test_rounds, period + 1), rounds)

    @property
    def _floor_fraction(self) -> float:
        """The account of a sample bounds the size of each term, and not only the difference of two."""
        return _FLOOR_FRACTION if self._rate == 1 else 1.0

    # ---- the server

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        return jnp.zeros_like(trees.flatten(x)), x

    def round(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Update the private estimate of the gradient, and take a step along that estimate.

        In a restart round, the clients send clipped gradients, whose noisy mean replaces the estimate. In other rounds,
        they send clipped differences between their gradients at x and at the previous model. The noisy mean of the
        differences is added to the estimate.

        `self.noise_by` says who adds the privacy noise: the "server" adds all of it, the "clients" add a share each, or
        "each" client adds enough to make its own reply private.

        `server` is the server's memory: the old estimate and the previous model. Return the next model and the new
        memory.
        """
        old_estimate, previous_x = server
        noise_key, choice_key = jax.random.split(key)
        weights = network.problem.weights
        is_restart = self._is_restart(network.round)

        # Replacing one example changes its client's mean by at most 2 · radius / size, for the clipping radius. The
        # noise is a multiplier times the largest weighted such change.
        multiplier_times_radius = self._noise_scale(network.round, self._difference_radius(x, previous_x))
        total_noise_std = multiplier_times_radius * (2 * jnp.max(weights / network.problem.sizes))

        # In the mode "clients", the shares must add up to the total noise in the weighted sum. Otherwise they are 0.
        client_noise_std = total_noise_std / jnp.linalg.norm(weights) * (self.noise_by == "clients")
        needs_start = is_restart | self._is_test(network.round)
        start = trees.unflatten(network.state.gradient_trend.start, x)
        reference_x = optax.tree.where(needs_start, trees.cast_like(start, previous_x), previous_x)
        replies = network.ask(self.work, (x, reference_x, client_noise_std, self._choose_cap(network)))
        is_absent = jnp.isnan(replies.losses)  # A client without a reply has the loss NaN.

        if self.noise_by == "clients":  # The server makes up for the noise of the absent clients.
            server_noise_std = client_noise_std * jnp.linalg.norm(weights * is_absent)
        elif self.noise_by == "each":  # Every client has added all the noise that it needs.
            server_noise_std = 0.0
        else:
            server_noise_std = total_noise_std

        # The mean is the weighted sum divided by the total weight, so the noise is divided in the same way.
        noise_std_of_mean = server_noise_std / replies.total_weight
        release = _add_gaussian_noise(replies.mean, noise_std_of_mean, noise_key)
        noisy_mean = release[:-NUM_BINS] / self._gradient_part(network.round)
        estimate = jnp.where(is_restart, noisy_mean, old_estimate + noisy_mean)
        self._update_trend(network, x, release, replies.total_weight)

        if self.has_decaying_step and self.local_steps == 1:
            next_x = self._take_default_step(network, x, estimate, server)
        else:
            next_x = self._find_next_model(network, x, estimate, is_absent, choice_key)

        takes_step = network.round < self._stepping_rounds
        return optax.tree.where(takes_step, (next_x, (estimate, x)), (x, server))

    def _take_default_step(self, network: Network, x: PyTree, estimate: Array, server: PyTree) -> PyTree:
        """Take a network's damped step, or at first a step of its output bias alone, if that is far off.

        Only noisy estimates and models enter, which the account treats as published. So this spends no privacy.
        """
        damping = self._compute_damping(x, estimate, server, network.round)
        bias = find_output_bias(x)
        if bias is None:
            return self._descend(x, damping * estimate, network.round)

        old_estimate, previous_x = server
        search = BiasSearch(bias, last_step=trees.flatten(x) - trees.flatten(previous_x))
        noise_std = _compute_restart_noise_std(self, network.problem)
        bias_step = search.next_step(
            estimate / self.clip, old_estimate / self.clip, noise_std / self.clip, network.round
        )
        shifted = trees.unflatten(trees.flatten(x) + bias_step.astype(estimate.dtype), x)

        # The length of a step of the bias says nothing about the damping.
        damping = jnp.where(search.is_running, 1, damping)
        descended = self._descend(x, damping * estimate, network.round)

        # The noise of differences grows with the step, so only a run that restarts in each round can search.
        may_search = (self.plan.restart_period == 1) & (network.round < _MAX_SEARCH_FRACTION * self.plan.rounds)
        return optax.tree.where(may_search & jnp.any(bias_step != 0), shifted, descended)

    def _compute_damping(self, x: PyTree, estimate: Array, server: PyTree, round_: Array) -> Float[Array, ""]:
        """Return the fraction of the planned step to take. It falls while successive estimates oppose each other."""
        old_estimate, previous_x = server
        planned_length = self._planned_step_size(round_ - 1, estimate.dtype) * trees.norm(old_estimate)
        length = trees.norm(trees.flatten(x) - trees.flatten(previous_x))
        has_stepped = planned_length > 0
        old_damping = jnp.where(has_stepped, length, 1) / jnp.where(has_stepped, planned_length, 1)

        agreement = jnp.vdot(estimate, old_estimate).real / self.clip**2
        change = jnp.clip(jnp.exp(_DAMPING_GAIN * (agreement + _OSCILLATION_TOLERANCE)), *_DAMPING_CHANGE_LIMITS)
        return jnp.clip(old_damping * change, _MIN_DAMPING, 1).astype(estimate.dtype)

    def _find_next_model(self, network: Network, x: PyTree, estimate: Array, is_absent: Array, key: Array) -> PyTree:
        """Take one step along the gradient estimate, or let a random client take several local steps."""
        if self.local_steps == 1:
            return self._descend(x, estimate, network.round)

        # The client with the highest random number is chosen. An absent client's number is lowered by 1.
        chosen = jnp.argmax(jax.random.uniform(key, is_absent.shape) - is_absent)
        return network.ask(self.walk, (x, estimate), chosen[None]).mean

    def _is_restart(self, round_: Array) -> Array:
        return round_ % self.plan.restart_period == 0

    def _is_judged(self, round_: Array) -> Array:
        """Whether the round is one of the last restarts, which also release a histogram of the losses."""
        remaining = self._stepping_rounds - round_
        is_late = remaining <= jnp.maximum(self.plan.restart_period, _JUDGED_FRACTION * self.plan.rounds)
        return self._is_restart(round_) & is_late & (round_ > 0) & (remaining > 0)

    def _is_test(self, round_: Array) -> Array:
        """Whether the round releases only the capped change of the final model's losses."""
        return (round_ >= self._stepping_rounds) & (round_ < self.plan.rounds)

    def _gradient_part(self, round_: Array) -> Array:
        """Return the factor of the clipped gradients in what a round releases."""
        return jnp.where(self._is_judged(round_), _GRADIENT_PART, 1.0)

    def _noise_multiplier(self, round_: Array) -> Float[Array, ""]:
        return jnp.where(self._is_restart(round_), self.plan.restart_noise, self.plan.difference_noise)

    def _noise_scale(self, round_: Array, difference_radius: Array) -> Float[Array, ""]:
        """Return the noise multiplier of a round times the radius of a ball that holds every example's term.

        That is the clipping radius. In a sample it is larger, since each term is divided by the sample rate.
        """
        radius = jnp.where(self._is_restart(round_) | self._is_test(round_), self.clip, difference_radius)
        return self._noise_multiplier(round_) * radius / self._rate

    def _difference_radius(self, x: PyTree, previous_x: PyTree) -> Float[Array, ""]:
        """Return the norm to which the difference of an example's gradients at two points is clipped."""
        return self.difference_clip * trees.norm(trees.flatten(x) - trees.flatten(previous_x))

    def _gradient_radius(self, x: PyTree) -> float | None:
        """Return the norm to which both gradients of a difference are clipped first, or None if they are not."""
        is_network = self.has_network_defaults or _is_wide_network(x)
        return self.clip if is_network and not self.paper else None

    def _planned_step_size(self, round_: Array, dtype: np.dtype) -> Scalar:
        step_size = evaluate_schedule(self.step_size, round_)
        if self.has_decaying_step:
            remaining_fraction = 1 - round_ / self._stepping_rounds
            step_size = step_size * jnp.minimum(remaining_fraction / _DECAY_FRACTION, 1).astype(dtype)
        return step_size

    def _descend(self, x: PyTree, estimate: Array, round_: Array) -> PyTree:
        step_size = self._planned_step_size(round_, estimate.dtype)
        return trees.unflatten(trees.flatten(x) - step_size * estimate, x)

    # ---- the test of the result: only noisy releases and models enter, so it spends no privacy

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> FederationState:
        state = super().init(problem, x, key=key)
        return dataclasses.replace(state, gradient_trend=GradientTrend.begin(trees.flatten(x)))

    def _update_trend(self, network: Network, x: PyTree, release: Array, total_weight: Array) -> None:
        """Add what a restart or a test has released to the trend in the network's state. Differences would drift."""
        old_trend: GradientTrend = network.state.gradient_trend
        gradient_part = self._gradient_part(network.round)
        gradient = release[:-NUM_BINS] / (self.clip * gradient_part)
        changes = release[-NUM_BINS:] / self.clip
        noise_std = self._relative_noise_std(network.problem, total_weight, self._noise_multiplier(network.round))

        def add_if(condition: Array, new: PyTree, old: PyTree) -> PyTree:
            return optax.tree.where(condition & (total_weight > 0), trees.cast_like(new, old), old)

        judged_restarts = _JUDGED_FRACTION * self.plan.rounds / self.plan.restart_period
        trend = old_trend.add(trees.flatten(x), gradient, noise_std / gradient_part, judged_restarts)
        histogram = old_trend.histogram.add(changes / _LOSS_PART, noise_std / _LOSS_PART)
        capped_change = old_trend.capped_change.add(changes[0], noise_std)

        has_restarted = self._is_restart(network.round) & (network.round < self._stepping_rounds)
        trend = add_if(has_restarted, trend, old_trend)._replace(
            start=old_trend.start,
            histogram=add_if(self._is_judged(network.round), histogram, old_trend.histogram),
            capped_change=add_if(self._is_test(network.round), capped_change, old_trend.capped_change),
        )
        network.state = dataclasses.replace(network.state, gradient_trend=trend)

    def _choose_cap(self, network: Network) -> Float[Array, ""]:
        """Return the cap on an example's change of loss, which is the same in all rounds that test the final model."""
        test_rounds = jnp.arange(2) + self._stepping_rounds  # A rare restart among them makes little difference.
        multiplier = jnp.max(self._noise_multiplier(test_rounds))
        count = jnp.maximum(self.plan.rounds - self._stepping_rounds, 1)
        noise_std = self._relative_noise_std(network.problem, 1.0, multiplier) / jnp.sqrt(count)
        return choose_cap(network.state.gradient_trend.histogram, noise_std, self._floor_fraction).astype(jnp.float32)

    def _relative_noise_std(self, problem: Sharded, total_weight: Scalar, multiplier: Scalar) -> Float[Array, ""]:
        """Return the noise in an entry of a release over its radius. A mean over less total weight has more."""
        return multiplier * _compute_sensitivity(self, problem) / (self.clip * total_weight)

    def has_final_verdict(self, state: FederationState) -> Bool[Array, ""]:
        """Whether the rounds that ε pays for are over, with at least two gradients to compare."""
        return (state.rounds >= self.plan.rounds) & state.gradient_trend.can_be_judged

    def has_missed_minimum(self, problem: Sharded, state: FederationState) -> Bool[Array, ""]:
        """Whether the noisy releases show the model far from a minimum, or fail to show it better than the start."""
        trend = state.gradient_trend
        has_loss_fallen = shows_fall(trend.capped_change) & ~shows_rise(trend.histogram, trend.capped_change)
        return self._has_bad_gradients(problem, state) | ~has_loss_fallen

    def _has_bad_gradients(self, problem: Sharded, state: FederationState) -> Bool[Array, ""]:
        min_total_weight = jnp.sum(problem.weights * (state.missed_requests == 0))
        noise_std = self._relative_noise_std(problem, min_total_weight, self.plan.restart_noise) / _GRADIENT_PART
        x = trees.flatten(state.x)
        estimate, previous_x = state.server
        has_missed = ~jnp.isfinite(trees.norm(x)) | state.gradient_trend.shows_failure(noise_std)

        if self.has_decaying_step:  # It ends the oscillation, so the last gradient must be short.
            max_norm = jnp.hypot(MAX_FINAL_GRADIENT, noise_std * (math.sqrt(estimate.size) + NOISE_MARGIN))
            return has_missed | ((self.plan.restart_period == 1) & (trees.norm(estimate) / self.clip > max_norm))
        if _has_hidden_layer(state.x):  # Such a model learns well while it oscillates.
            return has_missed
        swing = self.plan.restart_period * trees.norm(x - trees.flatten(previous_x))
        return has_missed | state.gradient_trend.swings_widely(x, swing, noise_std)

    def explain_failure(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        """Return a sentence unless the noisy releases show that the model can be used."""
        trend = state.gradient_trend
        if self._has_bad_gradients(problem, state):
            return (NO_MINIMUM,)
        if shows_rise(trend.histogram, trend.capped_change):
            return (WORSE_THAN_START,)
        if not (trend.can_be_judged and trend.capped_change.num_releases > 0):
            return (NOT_JUDGED,)
        return () if shows_fall(trend.capped_change) else (NO_EVIDENCE,)

    # ---- a client: it reports no loss, and after round R it does not look at its data

    def work(self, client: Client, memory: None, message: PyTree, key: Array) -> Reply:
        """Compute a client's contribution to the private estimate of the gradient.

        In a restart round, the client sends the mean of its examples' clipped gradients. In other rounds, it sends the
        mean of the clipped differences between the gradients at x and at the previous model. A histogram of the
        changes of the losses follows, which is 0 unless the round is judged. In a test of the final model, the first
        bin holds the mean capped change, and all else is 0. The reported loss is always 0, since the true loss would
        not be private.

        The second point of the `message` is the start of the run in a restart or a test, and otherwise the previous
        model. Its last entry is the cap.

        `self.noise_by` says who adds the noise. With "server" the client adds none. With "clients" it adds a share,
        whose standard deviation is in the `message`. With "each" it adds enough noise to make its own reply private.
        """
        x, reference_x, noise_share_std, cap = message
        difference_radius = self._difference_radius(x, reference_x)
        is_judged = self._is_judged(client.round)
        no_changes = jnp.zeros(NUM_BINS, trees.real_dtype(x))
        batch_key, noise_key = (key, key) if self._rate == 1 else jax.random.split(key)

        def send_zeros() -> Array:
            return jnp.concatenate([jnp.zeros_like(trees.flatten(x)), no_changes])

        def average(weighted_sum: Callable[[Batch], Array]) -> Array:
            if self._rate == 1:
                return weighted_sum(client.full_batch()._replace(key=client.problem.dropout_key(batch_key)))
            return _average_poisson_sample(weighted_sum, send_zeros(), client, self._rate, batch_key)

        def compute_changes(batch: Batch) -> Array:
            return subtract_losses(*(_compute_example_losses(client, batch, point) for point in (x, reference_x)))

        def sum_bins(batch: Batch) -> Array:
            histogram = bin_changes(compute_changes(batch), batch.weights)
            return (_LOSS_PART * self.clip * histogram).astype(no_changes.dtype)

        def sum_capped_changes(batch: Batch) -> Array:
            total = jnp.sum(batch.weights * cap_changes(compute_changes(batch), cap, self._floor_fraction))
            return send_zeros().at[-NUM_BINS].set((self.clip * total).astype(no_changes.dtype))

        def sum_gradients(batch: Batch) -> Array:
            gradient = _mean_clipped_gradient(client, batch, x, reference_x=None, radius=self.clip)
            changes = jax.lax.cond(is_judged, lambda: sum_bins(batch), lambda: no_changes)
            return jnp.concatenate([self._gradient_part(client.round) * gradient, changes])

        def sum_differences(batch: Batch) -> Array:
            gradient_radius = self._gradient_radius(x)  # If it is not None, both gradients are clipped to it first.
            difference = _mean_clipped_gradient(client, batch, x, reference_x, difference_radius, gradient_radius)
            return jnp.concatenate([difference, no_changes])

        # An example needs 0 gradients once the steps are over, 1 at a restart, and 2 for a difference. Outside of a
        # test, this count also serves as the index of the function that computes the reply.
        is_test = self._is_test(client.round)
        gradients_per_example = jnp.where(self._is_restart(client.round), 1, 2) * (client.round < self._stepping_rounds)
        averages = [functools.partial(average, terms) for terms in (sum_gradients, sum_differences, sum_capped_changes)]
        clipped_mean = jax.lax.switch(jnp.where(is_test, 3, gradients_per_example), [send_zeros, *averages])

        if self.noise_by == "clients":
            clipped_mean = _add_gaussian_noise(clipped_mean, noise_share_std, noise_key)
        elif self.noise_by == "each":
            # Replacing one example changes the client's mean by at most 2 · radius / size, for the clipping radius.
            own_noise_std = 2 * self._noise_scale(client.round, difference_radius) / client.size
            clipped_mean = _add_gaussian_noise(clipped_mean, own_noise_std, noise_key)

        # The true size of a sample is a secret, on which the account relies.
        expected_rows = jnp.ceil(self._rate * client.size).astype(jnp.int32)
        calls = _count_calls(client, rows=(gradients_per_example + 2 * (is_judged | is_test)) * expected_rows)
        return Reply(clipped_mean, memory=None, value=jnp.zeros(()), calls=calls)

    def walk(self, client: Client, memory: None, message: PyTree, key: Array) -> Reply:
        """Take all local steps on the chosen client, and reply with the resulting model.

        The first step follows the server's gradient estimate. Before each further step, the client samples some of its
        rows, and adds the noisy mean of their clipped gradient differences to the estimate. The reported loss is always
        0, since the true one would not be private.
        """
        x, server_estimate = message
        sampled_fraction = self.sampled
        sample_size = jnp.floor(sampled_fraction * client.size).astype(jnp.int32)

        def step(k: Array, carry: PyTree) -> PyTree:
            local_model, previous_model, estimate = carry
            dtype = estimate.dtype
            sample_key, noise_key = jax.random.split(jax.random.fold_in(key, k))
            batch = self._sample_rows(client, sample_size, sample_key, dtype)

            # The differences are clipped to `difference_radius`. So their mean has the sensitivity 2 · radius / sample
            # size.
            difference_radius = self._difference_radius(local_model, previous_model)
            noise_std = (self.plan.local_step_noise * 2 * difference_radius / sample_size).astype(dtype)
            gradient_radius = self._gradient_radius(
                local_model
            )  # If it is not None, both gradients are clipped to it first.
            mean_gradient_difference = _mean_clipped_gradient(
                client, batch, local_model, previous_model, difference_radius, each_radius=gradient_radius
            )
            estimate += mean_gradient_difference + noise_std * jax.random.normal(noise_key, estimate.shape, dtype)

            # Take the step. The current model becomes the previous model of the next step.
            return self._descend(local_model, estimate, client.round), local_model, estimate

        # Once the steps are over, the loop is empty, so that the client does not look at its data.
        further_steps = (self.local_steps - 1) * (client.round < self._stepping_rounds)
        initial_estimate = server_estimate.astype(trees.real_dtype(x))
        after_first_step = self._descend(x, initial_estimate, client.round)
        local_model, _, _ = jax.lax.fori_loop(0, further_steps, step, (after_first_step, x, initial_estimate))

        example_gradient_count = 2 * further_steps * sample_size  # A difference takes two gradients.
        return Reply(
            local_model, memory=None, value=jnp.zeros(()), calls=_count_calls(client, rows=example_gradient_count)
        )

    def _sample_rows(self, client: Client, size: Array, key: Array, dtype: np.dtype) -> Batch:
        """Draw `size` of a client's rows without replacement. The batch is padded to the largest client's sample."""
        problem = client.problem
        max_size = math.ceil(self.sampled * problem.largest)

        # The rows with the highest random scores are drawn. Indices beyond the client's size score below all others.
        scores = jax.random.uniform(key, (problem.largest,)) - (jnp.arange(problem.largest) >= client.size)
        _, indices = jax.lax.top_k(scores, max_size)
        indices = jnp.minimum(indices, client.size - 1)
        weights = (jnp.arange(max_size) < size) / size.astype(dtype)
        return Batch(problem.rows_of(client.data, indices), weights, problem.dropout_key(key))

    # ---- the account

    def planned(self, rounds: int) -> Diff2:
        """Return a copy of the method with the least noise that keeps `rounds` rounds (ε, δ)-private.

        The method publishes three kinds of noisy means, called releases: gradients in restart rounds, gradient
        differences in all other rounds, and gradient differences in local steps. The copy's `plan` has a noise
        multiplier for each kind, which is the noise's standard deviation divided by the sensitivity.

        The first two multipliers have a fixed ratio. `calibrate` finds their smallest common scale that meets ε.
        """
        period = self.restart or math.ceil(rounds / _DEFAULT_RESTARTS)  # rounds from one restart to the next
        if self.paper:
            period = max(period, 2)  # or a short run would send no difference
        restart_count = math.ceil(rounds / period)

        # The privacy cost of Gaussian releases is the sum of their 1/multiplier². With these factors, the restarts take
        # the fraction `restart_share` of that sum, and the other rounds the rest.
        restart_share = float(self.restart_share)
        restart_factor = math.sqrt(restart_count / restart_share)
        difference_factor = math.sqrt(max(rounds - restart_count, 1) / (1 - restart_share))

        def make_plan(scale: float, local_multiplier: float = 1.0) -> Plan:
            return Plan(rounds, period, scale * restart_factor, scale * difference_factor, local_multiplier)

        def releases_of_rounds(scale: float) -> list[Releases]:
            restart_releases, difference_releases, _local_releases = self._list_noisy_releases(make_plan(scale), rounds)
            return [restart_releases, difference_releases]

        epsilon = float(self.epsilon)
        delta = float(self.delta)
        if self.local_steps == 1:
            scale = calibrate(releases_of_rounds, epsilon, delta, self.accountant)
            return dataclasses.replace(self, plan=make_plan(scale))

        # With local steps, the rounds get only a part of ε, and the local steps get what is left.
        scale = calibrate(releases_of_rounds, _EPSILON_FRACTION_OF_ROUNDS * epsilon, delta, self.accountant)
        local_multiplier = calibrate(
            lambda multiplier: self._list_noisy_releases(make_plan(scale, multiplier), rounds),
            epsilon,
            delta,
            self.accountant,
        )
        return dataclasses.replace(self, plan=make_plan(scale, local_multiplier))

    def _list_noisy_releases(self, plan: Plan, rounds: int) -> list[Releases]:
        """List the noisy releases of the first so many rounds: restarts, differences and local steps."""
        rounds = min(int(rounds), int(plan.rounds))
        restarts = math.ceil(rounds / int(plan.restart_period))
        return [
            PoissonReleases(float(plan.restart_noise), restarts, self._rate),
            PoissonReleases(float(plan.difference_noise), rounds - restarts, self._rate),
            Releases(float(plan.local_step_noise), rounds * (self.local_steps - 1), self.sampled),
        ]

    def spent(self, rounds: int, accountant: str = "exact") -> float:
        """Compute the ε of the first so many rounds, `"exact"` or by the bound `"zcdp"`; see `epsilon_of`."""
        return epsilon_of(self._list_noisy_releases(self.plan, rounds), float(self.delta), accountant)

    def for_model(self, x: PyTree) -> Diff2:
        """Give a network its defaults: a restart in every round, and a step that is long at first and then decays."""
        if self.paper or not _is_network(x):
            return self
        method = dataclasses.replace(
            self, restart=self.restart or 1, has_network_defaults=True, has_decaying_step=are_defaults(self.step_size)
        )
        return method if method.restart == self.restart else method.planned(self.plan.rounds)

    def prepare_run(self, problem: Sharded, x: PyTree, rounds: int) -> tuple[Problem, PyTree, Method]:
        return problem, x, self.planned(int(rounds)) if self.rounds is None else self

    def public_step_size(self, problem: Sharded, x: PyTree) -> float | None:
        """Choose the step size for a network from public figures only, so that the choice costs no privacy.

        The step size is limited in two ways. The noise of the whole run may move a weight only about as far as a
        typical initial weight. The product of the step size and the clipping radius is bounded too. The result is never
        below the default step size.

        Return None if the user has set the step size, or if the model is no network.
        """
        is_network = self.has_network_defaults or _is_wide_network(x)
        if not (is_network and are_defaults(self.step_size)):
            return None

        # Every T rounds, the gradient estimate restarts from a new noisy mean, whose noise then enters T steps. A run
        # of R rounds has R/T restarts with independent noise. At the step size 1, a parameter therefore drifts by T
        # √(R/T) = √(R T) standard deviations.
        noise_std = float(_compute_restart_noise_std(self, problem))
        drift = noise_std * math.sqrt(self.plan.rounds * self.plan.restart_period)
        typical_parameter = float(trees.norm(x)) / math.sqrt(trees.flat_size(x))
        max_drift = _MAX_RELATIVE_DRIFT_WITH_DECAY if self.has_decaying_step else _MAX_RELATIVE_DRIFT
        noise_limit = max_drift * typical_parameter / drift
        max_step_times_clip = _MAX_STEP_TIMES_CLIP_WITH_DECAY if self.has_decaying_step else _MAX_STEP_TIMES_CLIP
        clip_limit = max_step_times_clip / float(self.clip)

        # Both limits apply to a whole round, which consists of `local_steps` steps.
        step_size = min(noise_limit, clip_limit) / self.local_steps

        # Round to two digits, so that a run that resumes from a checkpoint gets exactly the same step size.
        rounded = float(f"{step_size:.2g}")
        return max(rounded, float(_DEFAULT_STEP_SIZE))

    def for_deployment(self) -> Diff2:
        return dataclasses.replace(self, noise_by=self.noise_by or "each")

    def stopping(self) -> StoppingRule:
        return PrivacyBudget()

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        assert isinstance(problem, Sharded)
        if model_state.has_running_statistics(problem.rebuild):
            expected = "one with group or layer normalization: batch statistics would reveal examples"
            raise InputError("x0", got="a network with running statistics", expected=expected)
        if self.local_steps > 1:
            min_size = int(np.min(problem.sizes))
            if self.sampled * min_size < 1:
                raise InputError(
                    "sampled", got=self.sampled, expected=f"at least 1/{min_size}, one row of the smallest client"
                )

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        epsilon = self.spent(int(state.rounds), "exact")
        privacy = f"privacy of the model for each example: ε = {epsilon:.3g}"
        if self.local_steps == 1 and self._rate == 1:
            privacy += f" (the zCDP bound is {self.spent(int(state.rounds), 'zcdp'):.3g})"
        privacy += f" at δ = {float(self.delta):.2g}"

        if self.noise_by == "each":
            return privacy, "this covers all that leaves a client"
        return privacy, "this assumes a trusted server"


def _compute_restart_noise_std(method: Diff2, problem: Sharded) -> Float[Array, ""]:
    """Compute the standard deviation of the noise in the weighted mean of all examples' clipped gradients."""
    return _compute_sensitivity(method, problem) * method.plan.restart_noise


def _compute_sensitivity(method: Diff2, problem: Sharded) -> Float[Array, ""]:
    """Compute the factor of the noise multiplier in the weighted mean of all examples' clipped gradients."""
    example_weights = jnp.asarray(problem.weights) / problem.sizes  # of one example of each client

    # Usually the noise must hide only the example with the largest weight. But if each client hides its own
    # examples, independent noises add up, and the total is in proportion to √(Σ example_weights²).
    effective_weight = jnp.linalg.norm(example_weights) if method.noise_by == "each" else example_weights.max()
    return 2 * method.clip * effective_weight / (method.sample_rate or 1.0)


def explain_unfinished_descent(method: Solver, problem: Sharded, state: FederationState) -> tuple[str, ...]:
    """Return a sentence if the method is DIFF2, and its noisy gradients do not show that the model can be used."""
    return method.explain_failure(problem, state) if isinstance(method, Diff2) else ()


def _is_network(x: PyTree) -> bool:
    """Whether the model has several arrays, among them a matrix whose initial weights set a scale for the steps."""
    leaves = jax.tree.leaves(x)
    return len(leaves) > 1 and any(np.ndim(leaf) > 1 and np.any(np.asarray(leaf)) for leaf in leaves)


def _is_wide_network(x: PyTree) -> bool:
    """Whether the model is a wide network: it has many parameters, and more than one matrix of them."""
    return trees.flat_size(x) >= MIN_WIDE_NETWORK_PARAMETERS and _has_hidden_layer(x)


def _has_hidden_layer(x: PyTree) -> bool:
    return sum(np.ndim(leaf) > 1 for leaf in jax.tree.leaves(x)) > 1


def _average_poisson_sample(
    weighted_sum: Callable[[Batch], Array], zeros: Array, client: Client, rate: float, key: Array
) -> Float[Array, " d"]:
    """Estimate a mean over a client's examples from a sample that has each of them with the probability `rate`.

    `weighted_sum` adds the terms of a batch, to a vector like `zeros`. No sample is cut short, however large it is.
    """
    problem = client.problem
    sample_key, block_key = jax.random.split(key)

    # A comparison of random floats would round the probability up, beyond what the account assumes.
    is_drawn = jax.random.bits(sample_key, (problem.largest,), jnp.uint32) < np.uint32(rate * 2**32)
    is_drawn &= jnp.arange(problem.largest) < client.size
    drawn_so_far = jnp.cumsum(is_drawn)
    sample_size = drawn_so_far[-1]

    max_expected_size = rate * problem.largest
    block_size = math.ceil(max_expected_size + _BLOCK_MARGIN * math.sqrt(max_expected_size * (1 - rate)))

    def add_block(block: Array, total: Array) -> Array:
        positions = block * block_size + jnp.arange(block_size)
        indices = jnp.minimum(jnp.searchsorted(drawn_so_far, positions + 1), client.size - 1)
        weights = (positions < sample_size) / jnp.asarray(rate * client.size, zeros.dtype)
        dropout_key = problem.dropout_key(jax.random.fold_in(block_key, block))
        return total + weighted_sum(Batch(problem.rows_of(client.data, indices), weights, dropout_key))

    block_count = -(-sample_size // block_size)
    return jax.lax.fori_loop(0, block_count, add_block, zeros)


def _mean_clipped_gradient(
    client: Client, batch: Batch, x: PyTree, reference_x: PyTree, radius: Scalar, each_radius: Scalar | None = None
) -> Float[Array, " d"]:
    """Compute the weighted mean of the clipped gradients of a batch's examples, as a flat vector.

    With g_i as the gradient of example i, the terms of the mean are

        clip(g_i(x), radius)                       if `reference_x` is None,
        clip(g_i(x) − g_i(reference_x), radius)    otherwise.

    If `each_radius` is given, both gradients of a difference are first clipped to that norm.
    """
    loss = client.problem.loss
    if isinstance(loss, _ClippingLoss):
        return trees.flatten(loss.sum_clipped_gradients(x, batch, radius, reference_x, each_radius))

    # Each example gets its own dropout key. As plain integers, the keys can be padded and sliced with the rows.
    key_data = None
    if batch.key is not None:
        key_data = jax.random.key_data(jax.random.split(batch.key, len(batch.weights)))

    def losses(x: PyTree, example: PyTree) -> Array:
        """Compute the loss of a batch of one row, with the dropout key of that row."""
        row, row_key_data = example

        # The key data have the same leading axis of length 1 as the row.
        key = None if row_key_data is None else jax.random.wrap_key_data(row_key_data[0])

        return client.problem.in_mode(key).losses(x, row)

    # With `minus`, the gradient at that second point is subtracted before the clipping.
    examples = (batch.rows, key_data)
    mean = clipped_gradient(
        losses, x, examples, radius, weights=batch.weights, minus=reference_x, each_radius=each_radius
    )
    return trees.flatten(mean)


def _compute_example_losses(client: Client, batch: Batch, x: PyTree) -> Float[Array, " rows"]:
    """Compute the loss of each row as a batch of its own, so that no other example can affect it."""
    loss = client.problem.loss
    if isinstance(loss, _ClippingLoss):
        return loss.example_losses(x, batch)

    def row_loss(row: PyTree) -> Array:
        return client.problem.losses(x, jax.tree.map(lambda a: a[None], row))[0]

    return jax.lax.map(row_loss, batch.rows, batch_size=min(len(batch.weights), _LOSS_BLOCK_ROWS))


def _count_calls(client: Client, rows: Count) -> Calls:
    """Count the gradients of so many single rows in batches, rounded up."""
    batch_size = client.problem.batch_size or client.size
    return Calls(local_gradient=-(-rows // batch_size))


def diff2(
    step_size: ScalarOrSchedule = _DEFAULT_STEP_SIZE,
    epsilon: float = 3.0,
    delta: float = 1e-5,
    *,
    clip: float = 1.0,
    difference_clip: float = 1.0,
    rounds: int | None = None,
    restart: int | None = None,
    restart_share: float = 0.5,
    local_steps: int = 1,
    sampled: float = _DEFAULT_SAMPLED,
    noise_by: str | None = None,
    accountant: str = "exact",
    sample_rate: float = 1.0,
    paper: bool = False,
) -> Diff2:
    """DIFF2 (Murata and Suzuki 2023), for `fallline.federated.train` and `Sharded` problems.

    This is differentially private gradient descent. Every T rounds, the gradient estimate restarts from a noisy mean of
    clipped gradients. In between, it is updated by clipped differences of gradients, which need less noise.

    A round reads all rows, or the fraction `sample_rate`, whatever the batch size. The module's docstring says what the
    privacy does not cover.

    **Arguments:**
    - `step_size`: η, a number or a schedule `round -> number`. It is not measured from the data, since that would spend
      privacy. So standardize the columns and the targets by public figures. For a network, `train` raises the
      default to at most 5/C₁, as far as the accumulated noise stays near the initial weights, and lowers it to 0 over
      the second half of the run. Without local steps, it also shortens the step while the noisy gradients oscillate,
      and the first rounds move only the output bias if the targets are far from 0.
      A network is a model of several arrays with a matrix that does not start at 0.
    - `epsilon`, `delta`: the privacy of the whole run; δ should be well below one over the number of examples.
    - `clip`: C₁, the norm to which an example's gradient is clipped. Choose about the norm of such a gradient.
    - `difference_clip`: C₂. A difference of gradients is clipped to C₂ times the distance between their points. Choose
      about the curvature of an example's loss.
    - `rounds`: R, the number of rounds over which ε is spread. Later rounds do not change the model. The default is the
      number of rounds of `train`, or 100 outside of `train`.
    - `restart`: T, by default R/4, and 1 for a network in `train` and on Flower.
    - `restart_share`: the fraction of the privacy budget that the restarts spend, in (0, 1). The budget is Σ 1/z² over
      all noisy means, where z is the noise's standard deviation divided by the sensitivity of the mean.
    - `local_steps`: K. If K > 1, one random client takes K − 1 further steps in each round. The noise of the rounds is
      then calibrated to 0.8 ε, and the local steps spend the rest of ε.
    - `sampled`: the fraction of its rows that the client draws for a local step, without replacement, in (0, 1).
    - `noise_by`: who adds the noise. `"server"` is the default in a simulation. With `"clients"`, every client adds a
      share of the noise. With `"each"`, the default on Flower, every client adds enough noise to make its own reply
      private. For P equal clients that is √P times as much noise.
    - `accountant`: `"exact"`, or `"zcdp"`, which adds more noise than ε needs.
    - `sample_rate`: the probability, in (0, 1], with which an example takes part in a round. The run then makes
      `rounds · sample_rate` passes over the data. Choose it so that all clients together draw about a thousand rows.
    - `paper`: whether a network also gets the paper's differences, with a constant step and without the first clip of
      their two gradients. By default it gets DP-GD, or DP-SGD with a `sample_rate`.

    **Returns:** a solver of a `Sharded` problem for `minimize`, and a method for `federated.train`.

    **Raises:** `InputError` for a number out of range, such as ε ≤ 0; and when a run begins, for an empty sample.

    **Example:** Differentially private linear regression over four clients. The privacy noise leaves a small error.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> features = np.random.default_rng(0).normal(size=(4, 5000, 2))
    >>> clients = [(X, X @ [2.0, -1.0]) for X in features]
    >>> loss = lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2
    >>> method = fl.distributed.diff2(epsilon=3.0, clip=4.0, difference_clip=4.0)
    >>> print(fl.federated.train(loss, np.zeros(2), clients, method, key=0).x.round(1))
    [ 2. -1.]
    ```
    """
    check_step_size("step_size", step_size)
    check_positive("epsilon", epsilon)
    check_positive("clip", clip)
    check_positive("difference_clip", difference_clip)
    for name, fraction in {"delta": delta, "restart_share": restart_share, "sampled": sampled}.items():
        check_positive(name, fraction)
        check_fraction(name, fraction)
    check_positive("sample_rate", sample_rate)
    if sample_rate > 1:
        raise InputError("sample_rate", got=sample_rate, expected="a probability of at most 1")
    if rounds is not None:
        check_count("rounds", rounds, 1)
        rounds = int(rounds)
    if restart is not None:
        check_count("restart", restart, 1)
        restart = int(restart)
    check_count("local_steps", local_steps, 1)
    if noise_by is not None:
        check_choice("noise_by", noise_by, ("server", "clients", "each"))
    reason = "DIFF2 sends differences between its restarts, and reads all rows in each round"
    check_paper(paper, reason, restart=restart == 1, sample_rate=sample_rate < 1)
    is_sampled_ignored = local_steps == 1 and differs_from_default(sampled, _DEFAULT_SAMPLED)
    warn_of_ignored_options(reason="with local_steps=1", sampled=is_sampled_ignored)

    # The settings that may be integers are multiplied by 1.0 to make them floats.
    method = Diff2(
        step_size=step_size,
        epsilon=1.0 * epsilon,
        delta=delta,
        clip=1.0 * clip,
        difference_clip=1.0 * difference_clip,
        rounds=rounds,
        restart=restart,
        restart_share=restart_share,
        local_steps=int(local_steps),
        sampled=float(sampled),
        noise_by=noise_by,
        accountant=accountant,
        sample_rate=float(sample_rate) if sample_rate < 1 else None,
        paper=bool(paper),
    )

    # Calibrate the noise now, so that the method is ready for `minimize`. If `rounds` is None, `train` calibrates it
    # again for its own number of rounds.
    return method.planned(rounds or _DEFAULT_ROUNDS)
