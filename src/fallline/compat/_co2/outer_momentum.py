"""The rounds of CO2 as published: the late mean of the workers' changes drives an outer step with momentum."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from jaxtyping import PyTree

from ...core.models.tensors import import_torch
from ...distributed.co2 import CO2, GAP_SMOOTHING
from .._shards import ParameterPart
from .peers import PeerGroup

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]


class OuterMomentumRounds:
    """The state of one process in `fallline.distributed.co2` without a codec, whose docstring has the update.

    **Attributes:** `steps`, the local steps since the last round ended.
    """

    def __init__(self, part: ParameterPart, peers: PeerGroup, method: CO2):
        """Start from the current parameters as the workers' common model, with zero momentum and no pending change.

        `part` reads and writes this process's parameters as one vector, `peers` exchanges it with the other workers,
        and `method` has the options of the outer step.
        """
        self._torch = import_torch()
        self._parameter_shard = part
        self._peers = peers
        self._outer_options = method

        # Each round's local steps begin at `_round_start`. Without lookahead that is the common model itself, not a
        # copy.
        self._common_model = part.read_vector()
        self._round_start = self._common_model.clone() if method.lookahead else self._common_model
        self._momentum = self._torch.zeros_like(self._common_model)
        self._mean_change = self._torch.zeros_like(self._common_model)

        # The gap is the size of the last outer step, for each coordinate or as a norm. Relative to its running mean,
        # the usual gap, it sets the penalty on stale changes.
        gap_shape = self._common_model.shape if method.penalty == "coordinates" else ()
        self._outer_step_length = self._common_model.new_zeros(gap_shape)
        self._mean_outer_step_length = self._common_model.new_zeros(gap_shape)
        self._step_size = 0.0
        self.steps = 0

    def count_step(self, step_size: float) -> None:
        """Note a local step. Changes are measured in units of the last step size that was not zero."""
        self.steps += 1
        if step_size:
            self._step_size = step_size

    def end_round(self) -> None:
        """Take the outer step with the mean of the round before, and begin to send this round's change."""
        self._agree_on_round()
        self._send_change()

    def finish(self) -> None:
        """Take part in rounds until no worker has local steps left to send, and apply the last mean."""
        while self._agree_on_round():
            self._send_change()
        self._apply_mean()
        self._mean_change.zero_()
        self._round_start = self._common_model.clone() if self._outer_options.lookahead else self._common_model
        self._parameter_shard.write_vector(self._round_start)

    def _agree_on_round(self) -> bool:
        """Adopt the workers' largest step size, and return whether any of them has taken a step in this round.

        Their schedules differ after a skipped step, but the outer step must be the same for all.
        """
        status = self._common_model.new_tensor([self._step_size, self.steps])
        self._step_size, max_steps = self._peers.all_reduce_max(status).tolist()
        return max_steps > 0

    def _send_change(self) -> None:
        """End a round of local steps: take an outer step, and start averaging this round's change over the workers.

            change = (parameters at the start of the round − current parameters) / local step size

        The outer step uses the mean change of the previous round. The new mean will arrive in `self._mean_change`.
        """
        worker_count = self._peers.world_size
        step_size = self._step_size or 1.0  # with the step size 0 the model has not moved, and any divisor will do
        displacement = self._round_start - self._parameter_shard.read_vector()
        term_of_mean = displacement.div_(step_size * worker_count)

        # The outer step moves the common model. Without lookahead, `_round_start` is the same tensor and moves too.
        self._apply_mean()

        # With lookahead, the next round starts where this worker's own change predicts the next outer step to lead.
        if self._outer_options.lookahead:
            own_change = worker_count * term_of_mean
            expected_move, _, _ = self._outer_step(own_change)
            self._round_start = self._common_model - expected_move
        self._parameter_shard.write_vector(self._round_start)

        self._mean_change = self._peers.start_all_reduce_sum(term_of_mean)
        self.steps = 0

    def _apply_mean(self) -> None:
        """Take the outer step on the common model, with the mean change that has arrived."""
        move, self._momentum, self._mean_outer_step_length = self._outer_step(self._mean_change)
        self._outer_step_length = (
            move.abs() if self._outer_options.penalty == "coordinates" else self._parameter_shard.norm(move)
        )
        self._common_model.sub_(move)

    def _outer_step(self, mean: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Compute the outer momentum step for the workers' mean change `mean`, without changing any state.

        The mean change is one round old, so it is divided by a penalty for staleness. Unless the penalty is a constant,

            penalty = 1 + (length of the last outer step) / (running mean of these lengths).

        Return the vector to subtract from the model, the new momentum, and the new running mean of the lengths.
        """
        options = self._outer_options
        last_length = self._outer_step_length
        old_mean_length = self._mean_outer_step_length

        # The running mean begins at the first nonzero length.
        smoothed_length = GAP_SMOOTHING * old_mean_length + (1 - GAP_SMOOTHING) * last_length
        mean_length = self._torch.where(old_mean_length > 0, smoothed_length, last_length)
        if options.penalty is None:
            penalty = options.constant
        else:
            penalty = 1 + last_length / self._torch.where(mean_length > 0, mean_length, 1)

        momentum = (mean / penalty).add_(self._momentum, alpha=options.momentum)
        momentum.clamp_(-options.clip, options.clip)
        move = options.outer_step_size * self._step_size * momentum
        return move, momentum, mean_length

    def save(self) -> dict[str, PyTree]:
        """Return a copy of the state for a checkpoint, after waiting for the exchange that is under way.

        "x" is the common model, and "pending" the mean change that has not been applied yet. "start", where the local
        steps began, is stored only with lookahead, since it otherwise equals "x".
        """
        self._peers.wait()
        state = {
            "x": self._common_model.clone(),
            "momentum": self._momentum.clone(),
            "pending": self._mean_change.clone(),
            "gap": self._outer_step_length.clone(),
            "usual_gap": self._mean_outer_step_length.clone(),
            "steps": self.steps,
            "step_size": self._step_size,
        }
        if self._outer_options.lookahead:
            state["start"] = self._round_start.clone()
        return state

    def load(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save`."""

        def copy_of(name: str) -> Tensor:
            return state[name].to(self._common_model, copy=True)

        self._common_model = copy_of("x")
        self._round_start = copy_of("start") if self._outer_options.lookahead else self._common_model
        self._momentum = copy_of("momentum")
        self._mean_change = copy_of("pending")
        self._outer_step_length = copy_of("gap")
        self._mean_outer_step_length = copy_of("usual_gap")
        self._step_size = state["step_size"]
        self.steps = state["steps"]
