"""The rounds of CO2 without an outer step: each worker swaps its last message for the mean of all messages."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from jaxtyping import PyTree

from ...core.errors import InputError
from ...core.models.tensors import import_torch
from ...distributed._changes import choose_encoding
from ...distributed.codecs import Codec, Plain
from .._hooks.codecs import make_device_codec
from .._shards import ParameterPart
from .peers import PeerGroup

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]


class AveragingRounds:
    """The state of one process in `fallline.distributed.co2(codec=...)`, whose docstring has the update.

    The last entry of a message is 1 while its sender trains, and 0 once that waits in `finish`. Uncompressed messages
    are summed by an all-reduce. Compressed ones are gathered as words, since their sum is no longer compressed.

    **Attributes:** `steps`, the local steps since the last round ended.
    """

    def __init__(self, part: ParameterPart, peers: PeerGroup, codec: Codec):
        """Start from the current parameters as the workers' common model, and choose how messages are encoded.

        `part` reads and writes this process's parameters as one vector, and `peers` exchanges it with the other
        workers. `codec` is the compression that the user has asked for.
        """
        self._torch = import_torch()
        self._parameter_shard = part
        self._peers = peers
        self._common_model = part.read_vector()

        size = len(self._common_model)
        if not size:  # a shard may be empty, which no codec takes
            codec = Plain()

        # A message is `_gain` times the worker's difference from the common model, and the mean of all messages is
        # applied with `_mean_weight`. `_codec` is None if nothing is compressed; its name is checked on loading.
        codec, self._gain, self._mean_weight = choose_encoding(codec, size)
        self._codec = None if type(codec) is Plain else make_device_codec(codec, size)
        self._codec_name = f"{type(codec).__name__} of {codec.nbytes(size) if size else 0} bytes"
        message_dtype = self._common_model.dtype if self._codec is None else self._torch.float32
        self._buffer = self._common_model.new_empty(size, dtype=message_dtype)

        # The messages of the exchange that is under way, or None.
        self._sent: Tensor | None = None
        self._received: Tensor | None = None
        self._rounds = 0
        self.steps = 0

    def count_step(self, step_size: float) -> None:
        """Note a local step. Its size is not needed, since messages are in the units of the parameters."""
        self.steps += 1

    def end_round(self) -> None:
        """Apply the messages of the round before, and begin to send the next one."""
        model = self._parameter_shard.read_vector()
        self._receive(model)
        self._parameter_shard.write_vector(model)
        self._send(model, is_training=True)
        self.steps = 0

    def finish(self) -> None:
        """Take part in rounds until all workers have finished, and then give them the exact mean of their models.

        The workers may have taken different numbers of steps, and those that still train need a message from every
        worker in each round. `_receive` updates `model` and the common model in place.
        """
        model = self._parameter_shard.read_vector()
        self._receive(model)
        is_anyone_training = True
        while is_anyone_training:
            self._send(model, is_training=False)
            is_anyone_training = self._receive(model)

        # Average the differences from the common model, without compression. They are small, so their sum has less
        # rounding error than that of the models.
        mean_difference = model.sub_(self._common_model).div_(self._peers.world_size)
        self._peers.start_all_reduce_sum(mean_difference)
        self._peers.wait()
        self._parameter_shard.write_vector(self._common_model.add_(mean_difference))
        self.steps = 0

    def _send(self, model: Tensor, *, is_training: bool) -> None:
        """Start sending the scaled difference between this worker's `model` and the workers' common model.

        The last entry of the message is the flag `is_training`. The message is stored in `self._sent`, and the messages
        of all workers will arrive in `self._received`.
        """
        torch = self._torch
        difference = torch.sub(model, self._common_model, out=self._buffer).mul_(self._gain)
        self._rounds += 1

        def append_flag(vector: Tensor) -> Tensor:
            return torch.cat([vector, vector.new_full((1,), is_training)])

        if self._codec is None:
            # Uncompressed messages are summed by an all-reduce. That works in place, so it gets a copy.
            message = append_flag(difference)
            self._received = self._peers.start_all_reduce_sum(message.clone())
        else:
            # A random codec needs a different seed for each worker, shard and round.
            message_id = (self._peers.rank, self._parameter_shard.shard_coordinates, self._rounds)
            seed = zlib.crc32(repr(message_id).encode())

            # Compressed messages cannot be summed, so they are gathered.
            message = append_flag(self._codec.encode(difference, seed))
            self._received = self._peers.start_all_gather(message)
        self._sent = message

    def _receive(self, model: Tensor) -> bool:
        """Wait for the workers' messages, and apply them in place to the common model and to this worker's `model`.

        Each message is a scaled difference between a worker's model and the common model. The updates are

            common model += weighted mean of all messages
            model += weighted mean of all messages − this worker's message

        Return whether any worker was still training. Without a pending exchange, return False.
        """
        self._peers.wait()
        if self._sent is None or self._received is None:
            return False

        # The last entry of each message is a flag that says whether the sender was training.
        own_message = self._sent[:-1]
        messages = self._received[..., :-1]
        is_anyone_training = bool(self._received[..., -1].any())

        # During training, a weight above 1 lengthens the step. After training, the plain mean is used.
        mean_weight = self._mean_weight if is_anyone_training else 1.0
        message_weight = mean_weight / self._peers.world_size

        if self._codec is None:
            # Uncompressed messages arrive as their sum.
            update = message_weight * messages
            self._common_model.add_(update)
            update.sub_(own_message)
        else:
            # Compressed messages arrive as rows. `add_decoded` adds a multiple of a decoded message to `update`.
            update = self._buffer.zero_()
            for encoded in messages:
                self._codec.add_decoded(encoded, update, message_weight)
            self._common_model.add_(update)
            self._codec.add_decoded(own_message, update, -1.0)
        model.add_(update)

        self._sent = None
        self._received = None
        return is_anyone_training

    def save(self) -> dict[str, PyTree]:
        """Copy the state, after the exchange that is under way has arrived."""
        self._peers.wait()
        return {
            "codec": self._codec_name,
            "x": self._common_model.clone(),
            "sent": None if self._sent is None else self._sent.clone(),
            "received": None if self._received is None else self._received.clone(),
            "rounds": self._rounds,
            "steps": self.steps,
        }

    def load(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save`.

        **Raises:** `InputError` if the stored messages are those of another codec or model.
        """
        saved = f"{state['codec']} for {len(state['x'])} parameters"
        expected = f"{self._codec_name} for {len(self._common_model)} parameters"
        if saved != expected:
            raise InputError("state", got=f"that of a run with {saved}", expected=f"that of one with {expected}")

        device = self._common_model.device
        self._common_model.copy_(state["x"])
        self._sent = None if state["sent"] is None else state["sent"].to(device, copy=True)
        self._received = None if state["received"] is None else state["received"].to(device, copy=True)
        self._rounds = state["rounds"]
        self.steps = state["steps"]
