"""The rounds of CO2 as published: the late mean of the workers' changes drives an outer step with momentum."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from jaxtyping import PyTree

from ...core.algorithms.solver import get_algorithm_ids
from ...core.models.tensors import import_torch
from ...distributed.co2 import CO2, GAP_SMOOTHING
from .._shards import ParameterPart
from .peers import PeerGroup

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]


class OuterMomentumRounds:
    """The state of one process in `fallline.distributed.co2` without a codec, whose docstring has the update.

    **Attributes:** `steps`, the local steps since the last round ended; `message_format`, which all must share.
    """

    def __init__(self, part: ParameterPart, peers: PeerGroup, method: CO2):
        """Initialize the outer momentum method at the current parameters.

        In each round, the workers take local steps. An outer step then moves their common model by their mean change.

        **Arguments:**
        - `part`: this process's shard of the parameters, which is read and written as one vector.
        - `peers`: the processes that hold the same shard in the other workers.
        - `method`: the options of the outer step.
        """
        self._torch = import_torch()
        self._parameter_shard = part
        self._peers = peers
        self._outer_options = method
        self.algorithm_ids = get_algorithm_ids(method)

        # The local steps of a round begin at the common model. With lookahead they begin at a prediction of the next
        # common model instead, which needs a tensor of its own.
        self._common_model = part.read_vector()
        self._round_start = self._common_model.clone() if method.lookahead else self._common_model
        self._momentum = self._torch.zeros_like(self._common_model)
        self._mean_change = self._torch.zeros_like(self._common_model)
        self.message_format = f"outer steps for {len(self._common_model)} parameters"

        # The mean change arrives one round late, and is penalized for that. The penalty compares the length of the last
        # outer step with the running mean of these lengths, either for each coordinate or as a norm.
        length_shape = self._common_model.shape if method.penalty == "coordinates" else ()
        self._outer_step_length = self._common_model.new_zeros(length_shape)
        self._mean_outer_step_length = self._common_model.new_zeros(length_shape)

        self._local_step_size = 0.0  # the learning rate is not known before the first local step
        self.steps = 0

    def count_step(self, step_size: float) -> None:
        """Note a local step. Changes are measured in units of the last step size that was not zero."""
        self.steps += 1
        if step_size:
            self._local_step_size = step_size

    def end_round(self) -> None:
        """Take the outer step with the mean of the round before, and begin to send this round's change."""
        self._agree_on_round()
        self._send_change()

    def finish(self) -> None:
        """Take part in rounds until no worker has local steps left to send, and apply the last mean."""
        while self._agree_on_round():
            self._send_change()
        self._take_outer_step()
        self._mean_change.zero_()
        self._round_start = self._common_model.clone() if self._outer_options.lookahead else self._common_model
        self._parameter_shard.write_vector(self._round_start)

    def _agree_on_round(self) -> bool:
        """Adopt the workers' largest step size, and return whether any of them has taken a step in this round.

        Their schedules differ after a skipped step, but the outer step must be the same for all.
        """
        status = self._common_model.new_tensor([self._local_step_size, self.steps])
        self._local_step_size, max_steps = self._peers.all_reduce_max(status).tolist()
        return max_steps > 0

    def _send_change(self) -> None:
        """End a round of local steps: take an outer step, and start averaging this round's change over the workers.

            change = (parameters at the start of the round − current parameters) / local step size

        The outer step uses the mean change of the previous round. The new mean will arrive in `self._mean_change`.
        """
        worker_count = self._peers.world_size
        # with the step size 0 the model has not moved, and any divisor will do
        step_size = self._local_step_size or 1.0
        displacement = self._round_start - self._parameter_shard.read_vector()

        # Divide by the number of workers too, so that the sum over the workers is the mean change.
        change_over_worker_count = displacement.div_(step_size * worker_count)

        # Move the common model in place. Without the option `lookahead`, `_round_start` is the same tensor, so the next
        # round starts at the common model.
        self._take_outer_step()

        # With lookahead, the next round starts at a prediction of the next common model. The new mean change is not
        # known yet, so the prediction uses this worker's change instead.
        if self._outer_options.lookahead:
            own_change = worker_count * change_over_worker_count  # undo the division by the number of workers
            expected_move, _, _ = self._compute_outer_step(own_change)
            self._round_start = self._common_model - expected_move
        self._parameter_shard.write_vector(self._round_start)

        self._mean_change = self._peers.start_all_reduce_sum(change_over_worker_count)
        self.steps = 0

    def _take_outer_step(self) -> None:
        """Take the outer step on the common model, with the mean change that has arrived."""
        move, self._momentum, self._mean_outer_step_length = self._compute_outer_step(self._mean_change)
        self._outer_step_length = (
            move.abs() if self._outer_options.penalty == "coordinates" else self._parameter_shard.norm(move)
        )
        self._common_model.sub_(move)

    def _compute_outer_step(self, mean_change: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Compute the outer momentum step for the workers' mean change, without changing any state.

        The mean change is one round old, so it is divided by a penalty for staleness. The penalty is either a constant,
        or

            penalty = 1 + (length of the last outer step) / (running mean of these lengths).

        Return the vector to subtract from the model, the new momentum, and the new running mean of the lengths.
        """
        options = self._outer_options
        last_length = self._outer_step_length
        old_average = self._mean_outer_step_length

        # The running mean is an exponential average, which begins at the first nonzero length.
        decay = GAP_SMOOTHING  # The paper calls the length of an outer step the staleness gap.
        smoothed_length = decay * old_average + (1 - decay) * last_length
        average_length = self._torch.where(old_average > 0, smoothed_length, last_length)

        has_constant_penalty = options.penalty is None
        if has_constant_penalty:
            penalty = options.constant_penalty
        else:
            penalty = 1 + last_length / self._torch.where(average_length > 0, average_length, 1)

        # new momentum = momentum coefficient · old momentum + mean change / penalty, with each entry clipped
        new_momentum = (mean_change / penalty).add_(self._momentum, alpha=options.momentum)
        new_momentum.clamp_(-options.clip, options.clip)

        # The changes were divided by the local step size, so multiply by it to return to the units of the parameters.
        move = options.outer_step_size * self._local_step_size * new_momentum
        return move, new_momentum, average_length

    def common_tensors(self) -> list[Tensor]:
        """Return the part of the state that must be the same in all workers."""
        return [self._common_model, self._momentum, self._mean_change]

    def save(self) -> dict[str, PyTree]:
        """Return a copy of the state for a checkpoint, after waiting for the exchange that is under way.

        The keys are fixed by the format of existing checkpoints:
        - "x", "momentum": the model that all workers share, and the momentum of its outer steps.
        - "pending": the workers' mean change that has not been applied yet.
        - "gap", "usual_gap": the length of the last outer step, and the running mean of these lengths.
        - "steps", "step_size": the number of local steps in this round, and their learning rate.
        - "start": the point at which these local steps began. It differs from "x" only with the option `lookahead`.
        """
        if not self._peers.try_wait():
            self._mean_change = self._torch.zeros_like(self._common_model)  # a failed exchange leaves a partial sum
        state = {
            "x": self._common_model.clone(),
            "momentum": self._momentum.clone(),
            "pending": self._mean_change.clone(),
            "gap": self._outer_step_length.clone(),
            "usual_gap": self._mean_outer_step_length.clone(),
            "steps": self.steps,
            "step_size": self._local_step_size,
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
        self._local_step_size = state["step_size"]
        self.steps = state["steps"]
