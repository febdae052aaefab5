"""CO2 around a PyTorch optimizer; `fallline.distributed.co2` has the method."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models.tensors import import_torch
from ..distributed.co2 import DEFAULT_MOMENTUM, DEFAULT_PENALTY, co2, list_outer_step_options
from ..distributed.codecs import Codec, Plain
from ._co2.averaging import AveragingRounds
from ._co2.outer_momentum import OuterMomentumRounds
from ._co2.peers import PeerGroup
from ._shards import find_parameter_part

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]

__all__ = ["CO2"]


class CO2:
    """Local steps on each process, whose changes are sent during the next ones and applied one round late.

    Use it in the place of the optimizer, on a module that is not wrapped in `DistributedDataParallel`, and call
    `finish` at the end. All processes begin with the first one's values of the optimizer's parameters, frozen ones too.
    Other parameters and buffers stay local. Give a learning rate scheduler the inner optimizer, and a `GradScaler` this
    one. To unfreeze or add parameters, call `finish` and make a new `CO2`.

    A step that a `GradScaler` skips still counts toward the round. Workers may also take different numbers of steps,
    since `finish` answers the rounds of the others. Then call no other collective on `group`, and no `state_dict`,
    before `finish`; or skip a batch by `zero_grad()` and `step()`, which keeps the count.

    A worker may be a group of processes that shard their state: by `fully_shard` on the group's mesh, or by a
    `ZeroRedundancyOptimizer` and a `DistributedDataParallel` on its process group. Each process then keeps its part of
    the outer state, and exchanges it with the processes that hold the same part in the other groups.

    **Arguments:**
    - `optimizer`: any `torch.optim.Optimizer`.
    - `codec`: one of `fallline.distributed`, such as `TopK(density=0.04)`, for each process's part of the parameters.
      What it leaves out stays in the worker's model. By default the models are averaged without compression, as by
      `fallline.distributed.co2(codec=Plain())`.
    - `local_steps`: the steps of a round, by default 10, or 1 with a codec that compresses.
    - `momentum`, `outer_step_size`, `penalty`, `clip`, `lookahead`: as for `fallline.distributed.co2`. Setting one of
      them, other than `momentum=0` or `penalty=None`, selects the paper's outer step, which takes no codec and trains
      worse with Adam. Its step size γ is the learning rate of the optimizer's first group.
    - `group`: the processes of all workers, by default all.

    **Raises:** `InputError` for a number out of range, for a codec together with an outer step, and before
    `torch.distributed.init_process_group`.
    """

    # With this flag a `GradScaler` calls `step` even after an overflow, and leaves `found_inf` and `grad_scale` here.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        optimizer: Optimizer,
        *,
        codec: Codec | None = None,
        local_steps: int | None = None,
        momentum: float = DEFAULT_MOMENTUM,
        outer_step_size: float = 1.0,
        penalty: str | float | None = DEFAULT_PENALTY,
        clip: float | None = None,
        lookahead: bool = True,
        group: ProcessGroup | None = None,
    ):
        """Check the options, give all workers the same parameters, and choose how their models are combined.

        The class docstring describes the arguments. A worker is one copy of the model. By default, the workers average
        their models after each round of local steps. The paper instead takes an outer step with momentum.
        """
        torch = import_torch()
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise InputError("optimizer", got=type(optimizer).__name__, expected="a torch.optim.Optimizer")

        # Build the JAX solver `fallline.distributed.co2`, only to check the options and fill in their defaults. The
        # partial omits `lookahead` and `codec`, since a checkpoint may later supply other values for them.
        self._make_method = functools.partial(
            co2, local_steps=local_steps, momentum=momentum, outer_step_size=outer_step_size, penalty=penalty, clip=clip
        )
        checked_options = self._make_method(lookahead=lookahead, codec=codec)
        if not torch.distributed.is_initialized():
            raise InputError(
                "group", got="none", expected="one from torch.distributed.init_process_group, called before"
            )

        self.optimizer = optimizer
        self._codec = Plain() if codec is None else codec
        self._local_steps = checked_options.local_steps

        # A worker's model may be split over several processes. `_shard` is this process's part of the parameters, and
        # `_peers` are the processes that hold the same part in the other workers.
        self._shard = find_parameter_part(optimizer, group)
        self._peers = PeerGroup(self._shard.find_peers(group))

        # All workers begin with the first one's parameters. Frozen ones are sent only if they differ.
        common_start = self._peers.broadcast(self._shard.read_vector())
        self._shard.write_vector(common_start)
        self._peers.broadcast_differing(self._shard.frozen_tensors())

        # The outer step is used only if the user has set at least one of its options.
        requested_outer_options = list_outer_step_options(
            momentum=momentum, outer_step_size=outer_step_size, penalty=penalty, clip=clip, lookahead=lookahead
        )

        # This object carries out the exchange at the end of each round.
        self._rounds: AveragingRounds | OuterMomentumRounds
        if requested_outer_options:
            self._rounds = OuterMomentumRounds(self._shard, self._peers, checked_options)
        else:
            self._rounds = AveragingRounds(self._shard, self._peers, self._codec)

    @property
    def param_groups(self) -> list[dict[str, PyTree]]:
        """The parameter groups of the inner optimizer."""
        return self.optimizer.param_groups

    @property
    def bytes_sent(self) -> int:
        """What this process has sent to other workers since the initial broadcast, without the link's own headers."""
        return self._peers.bytes_sent

    @bytes_sent.setter
    def bytes_sent(self, count: int) -> None:
        self._peers.bytes_sent = count

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, as the inner optimizer does."""
        self.optimizer.zero_grad(set_to_none)

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Take a local step of the wrapped optimizer, and return the closure's loss.

        After every `local_steps` steps a round ends, and the workers exchange their progress.

        **Raises:** `InputError` for a parameter that was unfrozen or added after this `CO2` was made.
        """
        self._shard.check_covers_parameters()

        # PyTorch's `GradScaler` sets the attributes `found_inf` and `grad_scale`. A step that overflows is skipped.
        loss = None
        has_overflowed = bool(getattr(self, "found_inf", False))
        if not has_overflowed:
            self._unscale_gradients(getattr(self, "grad_scale", None))
            loss = self.optimizer.step(closure)

        learning_rate = float(self.param_groups[0]["lr"])
        self._rounds.count_step(learning_rate)
        if self._rounds.steps >= self._local_steps:
            self._rounds.end_round()
        return loss

    def _unscale_gradients(self, scale: Tensor | None) -> None:
        """Divide the gradients by a `GradScaler`'s scale, which is None if the user has had them unscaled before."""
        if scale is None:
            return
        inverse_scale = 1 / float(scale)
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad.detach().mul_(inverse_scale)

    def finish(self) -> None:
        """Complete the exchanges, so that all processes have the same parameters. Training may go on afterward.

        It sends the whole model once more, without compression.
        """
        self._rounds.finish()

    def state_dict(self) -> dict[str, PyTree]:
        """Return the state of this process, with the inner optimizer's. It waits for the exchange that is under way."""
        return {
            "outer": self._rounds.save(),
            "inner": self._shard.save_optimizer(),
            "place": self._shard.shard_coordinates,
        }

    def load_state_dict(self, state: Mapping[str, PyTree]) -> None:
        """Restore the state that `state_dict` has saved in this process.

        First construct the `CO2`, and only then load the module's weights. The constructor would overwrite the loaded
        weights with those of the first process.

        The saved state decides whether the workers average their models or take the paper's outer step with momentum.
        It also decides the option `lookahead`. All runs before release 0.5.0 were saved with the outer step.

        **Raises:** `InputError` for the state of another shard, or of a run with another codec.
        """
        self._peers.wait()  # Let any communication that is under way finish first.

        # A process may hold only a shard of the model. "place" identifies the shard that the saving process held.
        shard_coordinates = self._shard.shard_coordinates
        saved_coordinates = state.get("place", shard_coordinates)
        if saved_coordinates != shard_coordinates:
            raise InputError(
                "state", got=f"that of shard {saved_coordinates}", expected=f"this process's own, {shard_coordinates}"
            )

        # "outer" is the state of the exchange between the workers, and "inner" is the state of the wrapped optimizer.
        exchange_state = dict(state["outer"])

        # Up to release 0.3.0 every process stored the vectors of the whole model, so cut out this process's shard.
        is_old_format = "place" not in state
        if is_old_format:
            for name, entry in state["outer"].items():
                is_vector = getattr(entry, "ndim", 0) > 0
                if is_vector:
                    exchange_state[name] = self._shard.select(entry)

        # Build the object that runs the rounds. The saved keys tell whether it averages or takes outer steps.
        round_runner = self._make_rounds_for_saved_state(exchange_state)
        round_runner.load(exchange_state)
        self._shard.load_optimizer(state["inner"])
        self._rounds = round_runner

    def _make_rounds_for_saved_state(self, saved: Mapping[str, PyTree]) -> AveragingRounds | OuterMomentumRounds:
        """Make the kind of rounds that has saved this state, which is told by its keys.

        **Raises:** `InputError` for the state of the paper's outer step, if this `CO2` has a codec.
        """
        if "codec" in saved:
            return AveragingRounds(self._shard, self._peers, self._codec)
        if type(self._codec) is not Plain:
            raise InputError("state", got="that of a run without a codec", expected="that of one with this CO2's codec")
        has_lookahead = "start" in saved
        return OuterMomentumRounds(self._shard, self._peers, self._make_method(lookahead=has_lookahead))
