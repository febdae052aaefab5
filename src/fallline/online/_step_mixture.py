"""The default learner of `play_stream`: gradient methods (experts) with different step sizes, mixed by AdaHedge.

The paper's step grows with the diameter of the set, which is usually a loose guess. Expert 0 is the paper's learner,
and expert k takes plain steps that are 2ᵏ times shorter. Each sees the loss ℓ and its gradient at its own point. The
point that is played is their mean with the weights of AdaHedge, which needs no unit of the losses:

    p_k ∝ 4ᵏ exp(−Σ ℓ_k / Δ),    Δ ← Δ + (Σ_k p_k ℓ_k + Δ log Σ_k p_k exp(−ℓ_k / Δ)) / log 14

The prior 4ᵏ offsets the first losses of long steps, which grow with their squares. The odd experts forget old
gradients, so that their steps stop shrinking and can follow a drift.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree, Scalar

from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.objectives.problem import EmpiricalRisk
from .learner import Learner, compute_row_loss_and_gradient
from .optimistic_omd import OptimisticOMDState

__all__ = ["Mixture", "average_expert_points", "init_mixture", "play_mixture_round"]

_NUM_EXPERTS = 14  # enough for a set that is a thousand times too wide
_FORGETTING_WINDOW_ROUNDS = 1000  # of the experts that forget; so many tell the size of the gradients to a few percent


class Mixture(NamedTuple):
    """The state of a mixture.

    - `experts`: the experts' states, stacked along a leading axis.
    - `losses`: their cumulative losses, minus that of the best expert.
    - `mixability_gap`: AdaHedge's cumulative Δ, which is the temperature of the weights.
    - `skipped`: the number of rounds from which no expert could learn.
    """

    experts: OptimisticOMDState
    losses: Float[Array, " experts"]
    mixability_gap: Float[Array, ""]
    skipped: Int[Array, ""]


@jit_run_once
def init_mixture(learner: Learner, x: PyTree) -> Mixture:
    """Build the state before the first round. Expert k assumes a set 2ᵏ times smaller, which shortens its steps."""
    initial_state = learner.init(x)

    def make_expert(diameter: Array) -> OptimisticOMDState:
        return eqx.tree_at(lambda state: state.rounds.diameter, initial_state, diameter)

    diameters = initial_state.rounds.diameter / 2 ** jnp.arange(_NUM_EXPERTS)
    tiny_gap = jnp.asarray(jnp.finfo(diameters.dtype).tiny ** 0.5, diameters.dtype)  # it is a divisor, so not 0
    return Mixture(jax.vmap(make_expert)(diameters), jnp.zeros_like(diameters), tiny_gap, jnp.int32(0))


def _compute_expert_log_weights(mixture: Mixture) -> Float[Array, " experts"]:
    """Compute the logarithms of the experts' weights, from the prior 4ᵏ and their cumulative losses."""
    log_prior = math.log(4) * jnp.arange(_NUM_EXPERTS, dtype=mixture.mixability_gap.dtype)
    return jax.nn.log_softmax(log_prior - mixture.losses / mixture.mixability_gap)


def average_expert_points(learner: Learner, mixture: Mixture) -> tuple[PyTree, PyTree]:
    """Return the weighted mean of the experts' points, and those points, stacked."""
    points = jax.vmap(learner.play)(mixture.experts)
    weights = jnp.exp(_compute_expert_log_weights(mixture))

    def average(stacked: Array) -> Array:
        # Averaging the differences from one expert is exact wherever all experts agree.
        reference = stacked[-1]
        return (reference + jnp.tensordot(weights, stacked - reference, 1)).astype(stacked.dtype)

    return jax.tree.map(average, points), points


def play_mixture_round(
    problem: EmpiricalRisk, learner: Learner, mixture: Mixture, row: PyTree
) -> tuple[Mixture, PyTree]:
    """Play the weighted mean of the experts' points on one row of data, and update the experts and their weights.

    The experts are copies of `learner` with different step sizes. AdaHedge computes their weights from their cumulative
    losses and the mixability gap.

    Return the next mixture, and the pair of the played point and its loss.
    """

    def update_expert(state: OptimisticOMDState, gradient: PyTree, is_optimistic: Array) -> OptimisticOMDState:
        # The hint predicts the next gradient: this gradient for an optimistic expert, and 0 for the others.
        hint = jax.tree.map(lambda leaf: is_optimistic * leaf, gradient)
        return learner.update(state, gradient, hint)

    # The played point joins the experts' points, so that a loss in PyTorch takes one call for all.
    x, expert_points = average_expert_points(learner, mixture)
    points = jax.tree.map(lambda stacked, leaf: jnp.concatenate([stacked, leaf[None]]), expert_points, x)
    all_losses, all_gradients = jax.vmap(lambda point: compute_row_loss_and_gradient(problem, point, row))(points)
    losses, gradients = jax.tree.map(lambda stacked: stacked[:-1], (all_losses, all_gradients))

    # Only expert 0 is optimistic, which means that it expects the next gradient to equal this one.
    indices = jnp.arange(_NUM_EXPERTS)
    stepped_experts = jax.vmap(update_expert)(mixture.experts, gradients, indices == 0)

    # An expert's variation is the sum Σ ‖gradient − hint‖², and its step size shrinks as that sum grows. The experts
    # with odd indices let the sum decay, so that their steps stop shrinking and can follow a drift.
    decay = jnp.where(indices % 2 == 1, 1 - 1 / _FORGETTING_WINDOW_ROUNDS, 1)
    decayed_variation = decay * stepped_experts.rounds.variation
    experts = eqx.tree_at(lambda state: state.rounds.variation, stepped_experts, decayed_variation)

    # An expert skips a round whose loss or gradient is not finite, and then increments its count of skipped rounds.
    has_skipped = experts.rounds.skipped > mixture.experts.rounds.skipped
    excess_losses = _subtract_best_loss(losses, is_valid=~has_skipped)
    cumulative_losses = mixture.losses + excess_losses
    next_mixture = Mixture(
        experts=experts,
        losses=cumulative_losses - jnp.min(cumulative_losses),
        mixability_gap=mixture.mixability_gap + _mixability_gap(mixture, excess_losses),
        skipped=mixture.skipped + has_skipped.all(),  # counts the rounds that every expert has skipped
    )
    return trees.cast_like(next_mixture, mixture), (x, all_losses[-1])


def _subtract_best_loss(losses: Array, is_valid: Array) -> Array:
    """Subtract the lowest valid loss from each expert's loss. An invalid loss counts as the highest valid loss."""
    best_loss = jnp.min(losses, where=is_valid, initial=jnp.inf)
    valid_excesses = jnp.where(is_valid, losses - best_loss, 0)
    return jnp.where(is_valid, valid_excesses, jnp.max(valid_excesses))


def _mixability_gap(mixture: Mixture, losses: Float[Array, " experts"]) -> Scalar:
    """Compute AdaHedge's increment of the temperature: the mean loss minus its soft minimum, over log(experts)."""
    log_weights = _compute_expert_log_weights(mixture)
    mean_loss = jnp.exp(log_weights) @ losses
    negative_soft_minimum = mixture.mixability_gap * jax.nn.logsumexp(log_weights - losses / mixture.mixability_gap)
    return jnp.fmax((mean_loss + negative_soft_minimum) / math.log(_NUM_EXPERTS), 0)
