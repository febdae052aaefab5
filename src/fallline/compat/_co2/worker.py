"""The state of one process of CO2, its checkpoints, and the workers' agreement on their common model.

Messages are differences from a common model, which must be the same everywhere. A program may load weights or a state
in any order, and in only some of its processes. So loading communicates nothing, and the workers compare checksums at
the next step. If these differ, they begin new rounds from the weights of the worker that has taken the most steps.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from jaxtyping import PyTree

from ...core.errors import InputError, warn_user
from ...core.models.tensors import import_torch
from .._shards import ParameterPart
from .averaging import AveragingRounds
from .outer_momentum import OuterMomentumRounds
from .peers import PeerGroup

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

Rounds = AveragingRounds | OuterMomentumRounds

# Makes the kind of rounds that has saved a state, or for None the kind that the user has chosen.
RoundsFactory = Callable[[ParameterPart, PeerGroup, Mapping[str, PyTree] | None], Rounds]


class _Report(NamedTuple):
    """What a process tells its peers before their first round."""

    message_format: str
    total_steps: int
    common_checksum: int
    weights_checksum: int
    weights_match_state: bool
    is_finished: bool
    takes_step: bool

    @property
    def priority(self) -> tuple[int, bool]:
        """Prefer the latest state, and within an unfinished run the weights that were saved with their state."""
        return self.total_steps, self.weights_match_state and not self.is_finished


class Worker:
    """All that changes in a `CO2`. Lightning calls an optimizer's methods on a proxy, which would keep assignments.

    **Attributes:** `part` and `peers`; `replaces_ddp`, which is false from `finish` until the next step.
    """

    def __init__(self, part: ParameterPart, peers: PeerGroup, make_rounds: RoundsFactory, local_steps: int):
        self.part = part
        self.peers = peers
        self.replaces_ddp = True
        self._make_rounds = make_rounds
        self._local_steps = local_steps
        self._total_steps = 0
        self._has_agreed = False
        self._begin_new_rounds()
        self._message_format = self._rounds.message_format

    @property
    def algorithm_ids(self) -> tuple[str, ...]:
        """The algorithm of the current rounds, which a loaded state may have changed."""
        return self._rounds.algorithm_ids

    def _begin_new_rounds(self) -> None:
        """Take the current weights as the common model."""
        self._rounds = self._make_rounds(self.part, self.peers, None)
        self._is_finished = True

        # Until the workers have agreed, this identifies the weights to which the state belongs. None accepts any.
        self._weights_checksum: int | None = _checksum(self.part.read_vector())

    def agree(self, *, takes_step: bool = False) -> bool:
        """Make sure that all workers have one common model. Return whether any of them has progress to exchange.

        **Raises:** `InputError` without a process group, and for workers with different models or codecs.
        """
        is_launched_alone = os.environ.get("WORLD_SIZE") == "1"  # the frameworks then make no process group
        if not import_torch().distributed.is_initialized() and not is_launched_alone:
            expected = (
                "one from torch.distributed.init_process_group, called before, or a script that torchrun has started "
                "(for one worker: torchrun --nproc-per-node=1)"
            )
            raise InputError("group", "none", expected=expected)

        reports = self.peers.gather_objects(self._make_report(takes_step))
        formats = sorted({report.message_format for report in reports})
        if len(formats) > 1:
            got = "workers that send " + " and ".join(formats)
            raise InputError("optimizer", got, expected="the same trainable parameters and codec in all workers")

        source = max(range(len(reports)), key=lambda rank: reports[rank].priority)
        self.peers.broadcast_differing(self.part.frozen_tensors(), source)

        has_one_common_model = len({report.common_checksum for report in reports}) == 1
        can_continue = has_one_common_model and all(report.weights_match_state for report in reports)
        is_anyone_stepping = any(report.takes_step for report in reports)
        if self.part.holds_in_any_shard(not can_continue):
            self._restart_from(source, reports)
            return is_anyone_stepping

        # A framework may have moved the parameters to another device since the rounds were made.
        self._rounds = self._restore_rounds(self._rounds.save())
        return is_anyone_stepping or not all(report.is_finished for report in reports)

    def _make_report(self, takes_step: bool) -> _Report:
        weights_checksum = _checksum(self.part.read_vector())
        return _Report(
            message_format=self._message_format,
            total_steps=self._total_steps,
            common_checksum=_checksum(*self._rounds.common_tensors()),
            weights_checksum=weights_checksum,
            weights_match_state=self._weights_checksum in (None, weights_checksum),
            is_finished=self._is_finished,
            takes_step=takes_step,
        )

    def _restart_from(self, source: int, reports: list[_Report]) -> None:
        """Begin new rounds from one worker's weights, which cross the link only if another worker lacks them."""
        weights = self.part.read_vector()
        if len({report.weights_checksum for report in reports}) > 1:
            self.peers.broadcast(weights, source)
        self.part.write_vector(weights)
        self._begin_new_rounds()
        self._total_steps = reports[source].total_steps

        own = reports[self.peers.rank]
        has_loaded = own.total_steps > 0 or not own.weights_match_state
        if has_loaded and own.weights_checksum != reports[source].weights_checksum:
            warn_user(
                f"The workers of CO2 have loaded different checkpoints. Worker {self.peers.rank} continues from the "
                f"weights of worker {source}, which has taken {self._total_steps} steps."
            )

    def begin_step(self) -> None:
        """Prepare a local step, before the optimizer changes the weights."""
        self.part.check_covers_parameters()
        if not self._has_agreed:
            self.agree(takes_step=True)
            self._has_agreed = True
        self._is_finished = False
        self.replaces_ddp = True

    def end_step(self, learning_rate: float) -> None:
        """Count a local step, and end the round if it is the last one."""
        self._total_steps += 1
        self._rounds.count_step(learning_rate)
        if self._rounds.steps >= self._local_steps:
            self._rounds.end_round()

    def finish(self) -> None:
        """Give all workers the same weights. They agree again at the next step, since the program may load others."""
        if self._has_agreed or self.agree():
            self._rounds.finish()
        self._weights_checksum = _checksum(self.part.read_vector())
        self._is_finished = True
        self._has_agreed = False
        self.replaces_ddp = False

    def save(self) -> dict[str, PyTree]:
        """Return the state of the rounds ("outer"), that of the wrapped optimizer ("inner"), and their origin."""
        return {
            "outer": self._rounds.save(),
            "inner": self.part.save_optimizer(),
            "place": self.part.shard_coordinates,
            "total_steps": self._total_steps,
            "is_finished": self._is_finished,
            "weights_checksum": _checksum(self.part.read_vector()) if self._has_agreed else self._weights_checksum,
        }

    def load(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save`, or from the state of the wrapped optimizer alone."""
        self.peers.try_wait()
        if "outer" in state:
            rounds = self._restore_rounds(self._read_outer_state(state))
            self.part.load_optimizer(state["inner"])
            self._rounds = rounds
            self._is_finished = state.get("is_finished", False)
            self._weights_checksum = state.get("weights_checksum")
        else:
            self.part.load_optimizer(state)
            self._begin_new_rounds()

        # A state without a count, as up to release 0.5.0, still takes priority over a worker that has loaded nothing.
        self._total_steps = state.get("total_steps", 1)
        self._has_agreed = False

    def _read_outer_state(self, state: Mapping[str, PyTree]) -> Mapping[str, PyTree]:
        """Return the saved state of this shard's rounds. Raise `InputError` if another shard has saved it."""
        if "place" not in state:
            # Up to release 0.3.0 every process stored the vectors of the whole model.
            entries = state["outer"].items()
            return {name: self.part.select(entry) if getattr(entry, "ndim", 0) else entry for name, entry in entries}

        coordinates = self.part.shard_coordinates
        if state["place"] != coordinates:
            raise InputError("state", f"that of shard {state['place']}", expected=f"this process's own, {coordinates}")
        return state["outer"]

    def _restore_rounds(self, saved: Mapping[str, PyTree]) -> Rounds:
        rounds = self._make_rounds(self.part, self.peers, saved)
        rounds.load(saved)
        return rounds


def _checksum(*tensors: Tensor) -> int:
    """Return the CRC of the tensors' bytes, which unlike a floating-point sum is the same on every device."""
    checksum = 0
    for tensor in tensors:
        checksum = zlib.crc32(tensor.cpu().contiguous().numpy().data, checksum)
    return checksum
