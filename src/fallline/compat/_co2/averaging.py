"""The rounds of CO2 without an outer step: each worker swaps its last message for the mean of all messages."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from jaxtyping import PyTree

from ...core.errors import InputError
from ...core.models.tensors import import_torch
from ...distributed._numerics.change_encoding import choose_encoding
from ...distributed._torch_codecs import make_device_codec
from ...distributed.codecs import Codec, Plain
from .._shards import ParameterPart
from .peers import PeerGroup

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]


class AveragingRounds:
    """The state of one process in `fallline.distributed.co2(codec=...)`, whose docstring has the update.

    The last entry of a message is 1 while its sender trains, and 0 once that waits in `finish`. Uncompressed messages
    are summed by an all-reduce. Compressed ones are gathered as words, since their sum is no longer compressed.

    **Attributes:** `steps`, the local steps since the last round ended; `message_format`, which all must share.
    """

    algorithm_ids = ("delayed-averaging",)

    def __init__(self, part: ParameterPart, peers: PeerGroup, codec: Codec):
        """Prepare the exchange of messages, starting from the current parameters.

        All workers keep the same reference copy of the parameters, which is called the common model. A message is a
        worker's difference from the common model, scaled and possibly compressed.

        **Arguments:**
        - `part`: reads and writes this process's parameters as one vector.
        - `peers`: exchanges such vectors with the other workers.
        - `codec`: the compression that the user has asked for.
        """
        self._torch = import_torch()
        self._parameter_shard = part
        self._peers = peers
        self._common_model = part.read_vector()

        size = len(self._common_model)
        requested_codec = codec if size else Plain()  # an empty shard cannot be compressed

        # A sender multiplies its difference by `_message_scale`. A receiver weights the mean message by `_mean_weight`.
        chosen_codec, self._message_scale, self._mean_weight = choose_encoding(requested_codec, size)
        is_compressed = type(chosen_codec) is not Plain
        self._codec = make_device_codec(chosen_codec, size) if is_compressed else None

        # A checkpoint stores this description, so that a run cannot resume with another codec.
        message_bytes = chosen_codec.nbytes(size) if size else 0
        self._codec_name = f"{type(chosen_codec).__name__} of {message_bytes} bytes"
        self.message_format = f"{self._codec_name} for {size} parameters"

        # Every round reuses this vector for encoding and decoding.
        message_dtype = self._torch.float32 if is_compressed else self._common_model.dtype
        self._scratch_vector = self._common_model.new_empty(size, dtype=message_dtype)

        # The messages of the exchange that is under way, or None.
        self._sent: Tensor | None = None
        self._received: Tensor | None = None
        self._sender_count = 0  # a resumed run may have another number of workers than its pending exchange
        self._rounds_sent = 0
        self.steps = 0  # the local optimizer steps within the current round

    def count_step(self, step_size: float) -> None:
        """Note a local step. Its size is not needed, since messages are in the units of the parameters."""
        self.steps += 1

    def end_round(self) -> None:
        """Apply the messages of the round before, and begin to send the next one."""
        model = self._parameter_shard.read_vector()
        self._apply_messages(model)
        self._parameter_shard.write_vector(model)
        self._send(model, is_training=True)
        self.steps = 0

    def finish(self) -> None:
        """Wait until all workers have finished training, and then give them the exact mean of their models.

        A worker that still trains needs a message from every other worker in each round. So this worker keeps sending
        messages until nobody trains any more.
        """
        # Copy this process's part of the parameters into one flat vector.
        model = self._parameter_shard.read_vector()

        # The messages of the last training round may still be pending. They update `model` in place.
        self._apply_messages(model)

        is_anyone_training = True
        while is_anyone_training:
            self._send(model, is_training=False)

            # Applying the messages changes `model` in place. It also reads their flags, which say who still trains.
            is_anyone_training = self._apply_messages(model)

        # All workers hold the same reference vector, `_common_model`. Averaging the small differences from it gives
        # less rounding error than averaging the models. This line overwrites `model`, which is no longer needed.
        own_contribution = model.sub_(self._common_model).div_(self._peers.world_size)

        # The sum runs in the background, so `mean_difference` is valid only after `wait`.
        mean_difference = self._peers.start_all_reduce_sum(own_contribution)
        self._peers.wait()
        self._parameter_shard.write_vector(self._common_model.add_(mean_difference))
        self.steps = 0  # the local steps of the current round

    def _send(self, model: Tensor, *, is_training: bool) -> None:
        """Start sending this worker's message for the current round to all workers.

            message = scale · (model − common model), followed by the flag `is_training`

        The common model is the reference copy of the parameters that all workers share. The scale is a constant that
        suits the codec.

        The message is stored in `self._sent`. The messages of all workers will arrive in `self._received`.
        """
        torch = self._torch
        difference = torch.sub(model, self._common_model, out=self._scratch_vector).mul_(self._message_scale)
        self._rounds_sent += 1

        def append_flag(vector: Tensor) -> Tensor:
            return torch.cat([vector, vector.new_full((1,), is_training)])

        if self._codec is None:
            # Uncompressed messages are summed by an all-reduce. The all-reduce overwrites its input, so pass a copy.
            message = append_flag(difference)
            self._received = self._peers.start_all_reduce_sum(message.clone())
        else:
            # A random codec needs a different seed for each worker, shard and round.
            message_id = (self._peers.rank, self._parameter_shard.shard_coordinates, self._rounds_sent)
            seed = zlib.crc32(repr(message_id).encode())

            # Compressed messages cannot be summed, so they are gathered.
            message = append_flag(self._codec.encode(difference, seed))
            self._received = self._peers.start_all_gather(message)
        self._sent = message
        self._sender_count = self._peers.world_size

    def _apply_messages(self, model: Tensor) -> bool:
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
        message_weight = mean_weight / self._sender_count

        if self._codec is None:
            # Uncompressed messages arrive as their sum.
            update = message_weight * messages
            self._common_model.add_(update)
            update.sub_(own_message)
        else:
            # Compressed messages arrive as rows. `add_decoded` adds a multiple of a decoded message to `update`.
            update = self._scratch_vector.zero_()
            for encoded in messages:
                self._codec.add_decoded(encoded, update, message_weight)
            self._common_model.add_(update)
            self._codec.add_decoded(own_message, update, -1.0)
        model.add_(update)

        self._sent = None
        self._received = None
        return is_anyone_training

    def common_tensors(self) -> list[Tensor]:
        """Return the part of the state that must be the same in all workers."""
        return [self._common_model] if self._received is None else [self._common_model, self._received]

    def save(self) -> dict[str, PyTree]:
        """Copy the state, after the exchange that is under way has arrived or failed."""
        if not self._peers.try_wait():
            # This worker loses none of its own progress, which stays in its model until a message is applied.
            self._sent = None
            self._received = None
        return {
            "codec": self._codec_name,
            "x": self._common_model.clone(),
            "sent": None if self._sent is None else self._sent.clone(),
            "received": None if self._received is None else self._received.clone(),
            "senders": self._sender_count,
            "rounds": self._rounds_sent,
            "steps": self.steps,
        }

    def load(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save`.

        **Raises:** `InputError` if the stored messages are those of another codec or model.
        """
        saved = f"{state['codec']} for {len(state['x'])} parameters"
        if saved != self.message_format:
            raise InputError("state", f"that of a run with {saved}", expected=f"that of one with {self.message_format}")

        device = self._common_model.device
        self._common_model.copy_(state["x"])
        self._sent = None if state["sent"] is None else state["sent"].to(device, copy=True)
        self._received = None if state["received"] is None else state["received"].to(device, copy=True)
        if self._received is not None:
            # Release 0.5.0 stored no count, but each sender has contributed a flag of 1.
            self._sender_count = state.get("senders", int(self._received[..., -1].sum().real))
        self._rounds_sent = state["rounds"]
        self.steps = state["steps"]
