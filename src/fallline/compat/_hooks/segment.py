"""A segment: a range of the gradient that is encoded and exchanged as a unit, with its error feedback or momentum.

Segments are cut as DDP cuts its buckets, but once and for all. DDP itself rearranges its buckets after the first step
of each run, and a resumed run would then differ from an unbroken one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...core.models.tensors import import_torch
from ...distributed._torch_codecs import DeviceCodec, aggregate_messages, fits_any_length, make_device_codec
from ...distributed.aggregators import Aggregator, Mean, Total
from ...distributed.codecs import Codec
from ...distributed.feedback import ErrorFeedback
from ...distributed.round import alternates_zeros, get_codec

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch import device as Device  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup, Work  # pyright: ignore[reportMissingImports]

Link = Codec | ErrorFeedback

_BYTES_PER_WORD = 4
_MIN_ENTRIES = 1024  # the signs of fewer entries take about as many bytes as the headers of a packet

# The bits of a message's last word.
_IS_FINITE = 1
_ABSTAINS = 2


class ExchangeMethod(NamedTuple):
    """How gradients are exchanged, with the parts of a `fallline.distributed.Round`.

    The `uplink` encodes each process's gradient, the `aggregator` combines them, and the `downlink`, if there is one,
    encodes the result. With a momentum `beta`, a process sends the running average of its gradients.
    """

    uplink: Link
    aggregator: Aggregator
    downlink: Link | None
    beta: float | None

    @property
    def is_divisible(self) -> bool:
        """Whether the method can treat parts of the gradient separately."""
        codecs = [get_codec(link) for link in (self.uplink, self.downlink) if link is not None]
        return self.aggregator.coordinatewise and all(fits_any_length(codec) for codec in codecs)


def segment_sizes(sizes: Sequence[int], first_capacity: int, capacity: int) -> list[int]:
    """Group consecutive parameters of these `sizes` into segments, and return the number of entries in each segment.

    The parameters are taken from last to first, as the backward pass produces their gradients. A segment is closed once
    it reaches its capacity: `first_capacity` for the first one formed, and `capacity` for the others. The result is in
    the order of the parameters.
    """
    segments = list[int]()
    open_entries = 0
    for size in reversed(sizes):
        open_entries += size
        current_capacity = capacity if segments else first_capacity
        if open_entries >= max(current_capacity, _MIN_ENTRIES):
            segments.append(open_entries)
            open_entries = 0

    # A remainder that is too small to be worth a message of its own joins its neighbor.
    if segments and open_entries < _MIN_ENTRIES:
        segments[-1] += open_entries
    elif open_entries:
        segments.append(open_entries)
    return segments[::-1]


class GradientSegment:
    """The exchange of one range of the gradient, and the memories that carry its error feedback or momentum.

    With a downlink the entries are cut into a block for each process, which aggregates that block for all. Without one
    they are a single block, which every process aggregates. A message is a vector of 32-bit words, of which the last
    says whether the encoded vector was finite, and whether its process abstains.

    A step calls `add_gradient` for each parameter, and then `send_gradient`, `send_aggregate` and `receive_aggregate`.
    If all gradients were finite, it ends with `commit_memories`.

    **Attributes:** `uplink_memory`, with a row for each block; `downlink_memory`, for this process's block, or None;
    `missing_entries`, the number of entries whose gradient this step has not yet added.
    """

    def __init__(self, size: int, method: ExchangeMethod, group: ProcessGroup, device: Device):
        """Allocate the codecs and the buffers for `size` entries of the gradient, which are exchanged within `group`.

        The codec `method.uplink` compresses each process's gradient. The optional codec `method.downlink` compresses
        the aggregate of all gradients. With that second codec, the entries are cut into blocks, and each process
        aggregates one block.
        """
        torch = import_torch()
        self._torch = torch
        self.size = size
        self.missing_entries = size  # how many entries the current backward pass has not supplied yet
        self._method = method
        self._group = group
        self._abstains = False  # in the current step

        block_count = 1 if method.downlink is None else group.size()
        block_size = -(-size // block_count)  # rounded up; the last blocks are padded with zeros
        self._gradient_codec = make_device_codec(get_codec(method.uplink), block_size)
        self._aggregate_codec: DeviceCodec | None = None
        if method.downlink is method.uplink:
            self._aggregate_codec = self._gradient_codec  # sharing the codec also shares its buffers
        elif method.downlink is not None:
            self._aggregate_codec = make_device_codec(get_codec(method.downlink), block_size)

        # These tensors last from one step to the next. The uplink's holds the gradient's compression error or its
        # momentum, depending on the method. The downlink's holds the aggregate's compression error.
        self.uplink_memory: Tensor = torch.zeros(block_count, block_size, dtype=torch.float32, device=device)
        self.downlink_memory: Tensor | None = None
        if isinstance(method.downlink, ErrorFeedback):
            self.downlink_memory = torch.zeros_like(self.uplink_memory[0])

        # These are the work buffers for the gradient and for the aggregate, which is empty without a downlink. They end
        # a step with the next values of the two memories. Being separate, they can be discarded after a NaN.
        self._outgoing: Tensor = torch.zeros_like(self.uplink_memory)
        self._aggregate: Tensor = self.uplink_memory.new_empty(0 if method.downlink is None else block_size)

        # The exchange that is under way, and the buffer for its messages. Each exchange allocates a new buffer.
        self._exchange: Work | None = None
        self._received: Tensor = torch.empty(0)

    def add_gradient(self, start: int, gradient: Tensor) -> None:
        """Combine the gradient of the entries from `start` on with their memory, into the vector that will be sent."""
        entries = slice(start, start + len(gradient))
        memory = self.uplink_memory.view(-1)[entries]
        outgoing = self._outgoing.view(-1)[entries]
        if self._method.beta is None:  # the memory is the error of the earlier messages
            self._torch.add(memory, gradient.to(memory.device), out=outgoing)
        else:  # the memory is the momentum
            self._torch.lerp(memory, gradient.to(memory), 1 - self._method.beta, out=outgoing)
        self.missing_entries -= len(gradient)

    def send_gradient(self, seed: int, step: int, has_joined: bool) -> int:
        """Encode this process's segment of the gradient, start sending it, and return the number of bytes sent.

        The segment is normally one block, which goes to all processes. If the aggregate is compressed too, there is a
        block for each process, and block i goes to process i. `seed` is for a random codec. `has_joined` says that
        this process has no gradient.
        """
        # Reset the count of the gradient entries that the next backward pass has yet to supply.
        self.missing_entries = self.size
        self._abstains = has_joined and type(self._method.aggregator) not in (Mean, Total)

        # `_outgoing` has the segment's gradient, one block per row. With error feedback, `_encode` replaces each block
        # in place by its compression error.
        has_feedback = isinstance(self._method.uplink, ErrorFeedback)
        messages: list[Tensor] = []
        for index, block in enumerate(self._outgoing):
            vector = self._choose_signs_of_zeros(self._method.uplink, block, step)
            messages.append(self._encode(self._gradient_codec, vector, has_feedback=has_feedback, seed=seed + index))
            if self._abstains:
                messages[-1][-1] |= _ABSTAINS

        # If the method has error feedback or a momentum (with the coefficient `beta`), the blocks now hold that
        # quantity, and the next step needs it. Then clear only the padding beyond the segment's end. Otherwise clear
        # everything.
        has_momentum = self._method.beta is not None
        if has_feedback or has_momentum:
            padding = slice(self.size, None)
            self._outgoing.view(-1)[padding] = 0
        else:
            self._outgoing.zero_()

        if self._aggregate_codec is None:
            return self._start_exchange(messages[0])
        return self._start_exchange(self._torch.stack(messages))

    def send_aggregate(self, seed: int, step: int) -> int:
        """Aggregate this process's block of the gradient, and start sending the encoded result to all processes.

        Each process is responsible for one block, and has received that block from all other processes. `seed` is for a
        random codec.

        Return the number of bytes sent, which is 0 if the method does not compress the aggregate.
        """
        if self._aggregate_codec is None:
            return 0
        received_messages, finite_flags, is_counted = self._wait_for_messages()
        block = self._aggregate  # This one buffer holds first the aggregate, and later its compression error.
        aggregate_messages(self._method.aggregator, self._gradient_codec, received_messages, is_counted, out=block)

        # Entries beyond the end of the segment are padding. Decoding may have made them nonzero, so clear them.
        block_start = self._group.rank() * len(block)
        padding = slice(max(0, self.size - block_start), None)
        block[padding] = 0

        # With error feedback, add the last step's compression error.
        previous_error = self.downlink_memory
        if previous_error is not None:
            block.add_(previous_error)
        vector = self._choose_signs_of_zeros(self._method.downlink, block, step)
        message = self._encode(self._aggregate_codec, vector, has_feedback=previous_error is not None, seed=seed)

        # With error feedback, `_encode` has overwritten the buffer with the new error. Compression may have put an
        # error into the padding, so clear the padding again.
        new_error = block
        new_error[padding] = 0

        # The last word of a message is 1 if the encoded vector is finite. Combine it by a logical AND with the same
        # flags of the received messages.
        were_all_gradients_finite = finite_flags.amin()
        message[-1] &= were_all_gradients_finite
        return self._start_exchange(message)

    def receive_aggregate(self, work_space: Tensor) -> tuple[Tensor, Tensor]:
        """Write the aggregate of all processes' gradients into `work_space`. Return it, and whether all were finite."""
        words, finite_flags, is_counted = self._wait_for_messages()
        blocks = work_space[: self.uplink_memory.numel()].view_as(self.uplink_memory)
        if self._aggregate_codec is None:
            aggregate_messages(self._method.aggregator, self._gradient_codec, words, is_counted, blocks[0])
        else:
            for block_words, block in zip(words, blocks, strict=True):
                self._aggregate_codec.decode(block_words, block)
        return blocks.view(-1), finite_flags.all()

    def commit_memories(self) -> None:
        """Keep the memories of this step. The old ones are the work space of the next."""
        if not self._abstains:
            self.uplink_memory, self._outgoing = self._outgoing, self.uplink_memory
        if self.downlink_memory is not None:
            self.downlink_memory, self._aggregate = self._aggregate, self.downlink_memory

    def _choose_signs_of_zeros(self, link: Link | None, vector: Tensor, step: int) -> Tensor:
        """Return a copy with −1 for zeros in every other step, if the link would send them as +1."""
        is_negative = step % 2 == 1 and alternates_zeros(link, self._method.aggregator)
        return vector.masked_fill(vector == 0, -1) if is_negative else vector

    def _encode(self, codec: DeviceCodec, vector: Tensor, has_feedback: bool, seed: int) -> Tensor:
        """Return the message for a vector. With feedback the vector is then replaced by the error of its encoding."""
        is_finite = vector.sum().isfinite()
        words = codec.encode(vector, seed % 2**32)
        if has_feedback:
            codec.add_decoded(words, vector, -1.0)
        return self._torch.cat([words, is_finite[None].int()])

    def _start_exchange(self, messages: Tensor) -> int:
        """Begin to send one message to all processes, or a row of a matrix to each. Return the number of bytes."""
        distributed = self._torch.distributed
        process_count = self._group.size()
        message_words = messages.shape[-1]
        self._received = messages.new_empty(process_count, message_words)
        if messages.ndim == 1:
            self._exchange = distributed.all_gather(list(self._received), messages, group=self._group, async_op=True)
        else:
            self._exchange = distributed.all_to_all_single(self._received, messages, group=self._group, async_op=True)
        return _BYTES_PER_WORD * message_words * (process_count - 1)

    def _wait_for_messages(self) -> tuple[Tensor, Tensor, Tensor]:
        """Wait for the exchange. Return each process's words, 1 if its vector was finite, and whether it counts."""
        assert self._exchange is not None
        self._exchange.wait()
        flags = self._received[:, -1]
        return self._received[:, :-1], flags & _IS_FINITE, (flags & _ABSTAINS) == 0
