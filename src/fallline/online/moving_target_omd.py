"""Optimistic online mirror descent for a target that moves: experts with different step sizes, and their mixture.

Short steps average noise away, long ones follow changes. N experts take the steps of `optimistic_omd`, each with its
own step size, all with the gradient g_t at the mixture x_t = Σ p_{t,i} x_{t,i}. Optimistic Hedge sets the weights:

    η_i = min(1/(8L), 2^{i−1} D / (G √(8T))),   i = 1, …, N
    ℓ_{t,i} = ⟨g_t, x_{t,i}⟩ + 2L ‖x_{t,i} − x_{t−1,i}‖²,   m_{t,i} the same with the hint M_t for g_t
    p_{t,i} ∝ exp(−ε_t (Σ_{s<t} ℓ_{s,i} + m_{t,i})),   ε_t = min(1/(8D²L), √(log N / (D² (V̄_{t−1} + 4G²))))

Against any points u_1, u_2, … whose path Σ ‖u_t − u_{t−1}‖ has the length P, the expected regret is
O(P + √(1 + P) (√σ² + √Σ²)). After T rounds the method starts again from its last point, with 2T for T.

Source: Chen et al., as for `optimistic_omd`. Departures: N is fixed, so that one program serves all horizons; without L
the terms with L are left out. The term 4G² in ε_t is ours.
"""

from __future__ import annotations

import math

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from ..parts.mirror import Euclidean
from .learner import FeasibleSet, Learner, Rounds

__all__ = ["MovingTargetOMD"]

_NUM_EXPERTS = 10  # for up to 30,000 rounds, the longest of these steps crosses the whole set


class MovingTargetState(eqx.Module):
    """The state of the experts, whose arrays have a leading axis with one entry for each expert.

    - `centers`: the points x̂_{t,i} from which their steps begin.
    - `points`, `previous_points`: their points x_{t,i} of this round, and x_{t−1,i} of the previous one.
    - `losses`: their cumulative losses Σ_{s<t} ℓ_{s,i}.
    - `horizon`: the number T of rounds between two restarts.
    """

    centers: PyTree
    points: PyTree
    previous_points: PyTree
    losses: Float[Array, " experts"]
    horizon: Float[Array, ""]
    rounds_left: Float[Array, ""]
    rounds: Rounds


class MovingTargetOMD(Learner):
    """A mixture of optimistic gradient methods with different step sizes. `optimistic_omd(moving=True)` builds it."""

    within: FeasibleSet
    gradient_bound: float | Array = 0.0
    smoothness: float | Array = 0.0
    horizon: int | Array = 64

    def begin(self, x: PyTree) -> MovingTargetState:
        """Build the initial state, in which all experts are at the point `x` and have a total loss of 0.

        The experts are copies of the method with different step sizes. Their step sizes are tuned for `self.horizon`
        rounds. After that many rounds, the method restarts with twice the horizon.
        """
        gradient_statistics = Rounds.begin(x, self.within, self.gradient_bound)
        dtype = trees.real_dtype(x)
        points = _copy_for_experts(x)
        horizon = jnp.asarray(self.horizon, dtype)
        return MovingTargetState(
            centers=points,  # the points from which the experts' steps begin
            points=points,  # the experts' points in this round
            previous_points=points,
            losses=jnp.zeros(_NUM_EXPERTS, horizon.dtype),
            horizon=horizon,
            rounds_left=horizon,
            rounds=gradient_statistics,
        )

    def play(self, state: MovingTargetState) -> PyTree:
        """Average the experts' points with the weights of optimistic Hedge, which anticipate this round's losses."""
        rounds = state.rounds
        loss_scale = jnp.sqrt(rounds.variation + 4 * rounds.largest**2) * rounds.diameter
        max_rate = 1 / (8 * rounds.diameter**2 * self.smoothness)  # infinite if no smoothness is known
        rate = jnp.minimum(max_rate, math.sqrt(math.log(_NUM_EXPERTS)) / jnp.where(loss_scale > 0, loss_scale, 1))

        anticipated_losses = state.losses + self._expert_losses(state, rounds.hint)
        weights = jax.nn.softmax(-rate * anticipated_losses)
        return jax.tree.map(lambda stacked: jnp.tensordot(weights.astype(stacked.dtype), stacked, 1), state.points)

    def learn(self, state: MovingTargetState, gradient: PyTree, hint: PyTree) -> MovingTargetState:
        """Update all experts by an optimistic mirror descent step, and return the next state.

        Each expert has two positions: a center, and the point that it proposes. The center moves along this round's
        `gradient`. The next point is a further step from that center, along the `hint`, which predicts the next
        gradient.

        At the end of the horizon, all experts restart from the point just played, and the horizon doubles.
        """
        is_last_round = state.rounds_left <= 1
        old_statistics = state.rounds  # statistics of the gradients so far, which determine the step sizes

        def select(*, on_restart: PyTree, otherwise: PyTree) -> PyTree:
            return jax.tree.map(lambda a, b: jnp.where(is_last_round, a, b), on_restart, otherwise)

        # The step sizes need a bound on the gradients. If there is none yet, `hearing` takes the norm of this gradient.
        statistics_with_bound = old_statistics.hearing(gradient)

        restart_points = _copy_for_experts(self.play(state))
        stepped_centers = self._take_expert_steps(state.centers, gradient, state.horizon, statistics_with_bound)
        centers = select(on_restart=restart_points, otherwise=stepped_centers)
        previous_points = select(on_restart=restart_points, otherwise=state.points)

        total_losses = state.losses + self._expert_losses(state, gradient)
        losses = select(on_restart=jnp.zeros_like(state.losses), otherwise=total_losses)

        new_statistics = _update_gradient_statistics(old_statistics, gradient, hint, is_restart=is_last_round)

        horizon = select(on_restart=2 * state.horizon, otherwise=state.horizon)
        next_rounds_left = select(on_restart=2 * state.horizon, otherwise=state.rounds_left - 1)
        return MovingTargetState(
            centers=centers,
            points=self._take_expert_steps(centers, hint, horizon, new_statistics),
            previous_points=previous_points,
            losses=losses,
            horizon=horizon,
            rounds_left=next_rounds_left,
            rounds=new_statistics,
        )

    def _take_expert_steps(self, centers: PyTree, gradient: PyTree, horizon: Array, rounds: Rounds) -> PyTree:
        """Take a projected gradient step from each expert's center. The step size doubles from one to the next."""
        gradient_bound = jnp.where(rounds.largest > 0, rounds.largest, 1)
        shortest = rounds.diameter / (gradient_bound * jnp.sqrt(8 * horizon))
        longest = 1 / (8 * jnp.asarray(self.smoothness, shortest.dtype))  # infinite if no smoothness is known
        step_sizes = jnp.minimum(longest, shortest * 2.0 ** jnp.arange(_NUM_EXPERTS))

        def step_expert(center: PyTree, step_size: Array) -> PyTree:
            return Euclidean().step(center, gradient, step_size, self.within)

        return jax.vmap(step_expert)(centers, step_sizes)

    def _expert_losses(self, state: MovingTargetState, gradient: PyTree) -> Float[Array, " experts"]:
        """Compute each expert's linearized loss, plus a penalty on the distance that it moved since the last round."""

        def expert_loss(x: PyTree, previous_x: PyTree) -> Array:
            distance = trees.norm(jax.tree.map(jnp.subtract, x, previous_x))
            return trees.flatten(gradient) @ trees.flatten(x) + 2 * self.smoothness * distance**2

        return jax.vmap(expert_loss)(state.points, state.previous_points)


def _copy_for_experts(x: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: jnp.broadcast_to(leaf, (_NUM_EXPERTS, *leaf.shape)), x)


def _update_gradient_statistics(statistics: Rounds, gradient: PyTree, hint: PyTree, *, is_restart: Array) -> Rounds:
    """Add this round's `gradient` to the statistics, and store the `hint`, which predicts the next gradient.

    A restart clears the variation, which is the sum of the squared errors of all earlier hints.
    """
    updated = statistics.after(gradient, hint)
    variation = jnp.where(is_restart, 0.0, updated.variation)
    return eqx.tree_at(lambda fields: fields.variation, updated, variation)
