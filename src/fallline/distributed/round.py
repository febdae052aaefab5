"""A round: worker rule → uplink → aggregator → downlink → server rule, freely composed.

    worker i:   v_i = worker(x, data_i);          payload_i = uplink(v_i)           memory of the worker
    receiver:   a = aggregator(payload_1 … payload_n);  payload = downlink(a)      memory of the server
    all:        x ← server(payload, x)

Every part is a small module of this package: codecs, `ErrorFeedback`, aggregators, attacks, channels and rules. A
`Round` is a solver for `fallline.minimize` on a `Sharded` problem. If the problem has a mesh, the round runs on its
devices; if not, the same code simulates it.

With `blocks` B > 1 each message is divided into B equal pieces before it is encoded (the last one is padded with
zeros), and each piece has its own scale, k and memory. There are two kinds of exchange. *Gathered*: every device
receives all payloads and does the work of the server. *Sliced*: each device receives its pieces from all workers and
encodes their aggregates, which are then gathered. So both directions are compressed, and no device receives n whole
messages.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from types import UnionType
from typing import Any, ClassVar, NamedTuple, TypedDict, TypeVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, warn_user
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running.stopping import StoppingRule
from ..parts._number_types import Count
from ._numerics.wire import from_words, to_words
from .aggregators import Aggregator, Majority, Mean, Median, TrimmedMean
from .attacks import Attack, Place
from .channels import Channel, Delays, StaleReads
from .cluster.sharded import Sharded
from .codecs import Codec, Plain, RandomK, Signs, Split, TopK
from .feedback import ErrorFeedback
from .rules import Gradient, ServerRule, WorkerRule, scale_by_step_size
from .serverless.replicas import format_worker_list, stack_copies

__all__ = ["Account", "Round", "RoundState"]

Link = Codec | ErrorFeedback
_Blocks = TypeVar("_Blocks", bound=Array | None)

_MAX_SPARSE_DENSITY = 0.5  # Below it, most workers send 0 in a typical coordinate.


def _call_on_single_block(
    aggregate_block: Callable[..., PyTree], payloads: PyTree, errors: Array | None, shared: PyTree
) -> tuple[PyTree, Array | None]:
    """Call `aggregate_block((block number, payloads), errors, shared)` for messages that have only one block.

    The axis of blocks is removed from the arguments, and added to the results.
    """
    block_number = jnp.int32(0)
    block_payloads = jax.tree.map(lambda a: a[:, 0], payloads)  # The leading axes are (workers, blocks).
    block_errors = _drop_leading_axis(errors)

    # The barriers keep the compiler from fusing this with the workers' code, which could change its rounding.
    arguments = jax.lax.optimization_barrier(((block_number, block_payloads), block_errors, shared))
    results = jax.lax.optimization_barrier(aggregate_block(*arguments))
    return _add_leading_axis(results)


class _WorkerMemories(NamedTuple):
    """The memories of a worker: of its rule, of the uplink's error feedback, and of the channel."""

    rule: PyTree
    uplink: PyTree
    channel: PyTree


class _SharedResults(NamedTuple):
    """The results of a round that are equal on all devices."""

    x: PyTree
    server_memory: PyTree
    downlink_memory: PyTree  # None if that memory is divided among the devices
    mean_loss: Array


@dataclasses.dataclass(frozen=True)
class Account:
    """Bytes sent in one round.

    **Fields:** `up` and `down`: what one worker sends and receives on average in the paper's topology; `dense`: what it
    would send without compression; `transport`: what one device really sends in the exchange (payloads, without network
    headers).
    """

    up: float
    down: float
    dense: int
    transport: int


class RoundState(State):
    """The state after a round. Bytes are those of an average worker since the start.

    The leading axis `n` is for the workers, `b` for the pieces of a message.
    """

    rounds: Int[Array, ""]
    bytes_up: Float[Array, ""]
    bytes_down: Float[Array, ""]
    worker: PyTree  # n, the memories of the workers
    uplink: Float[Array, "n b s"] | None
    channel: PyTree  # n, b, the memories of the channel, such as delayed payloads
    downlink: Float[Array, "b s"] | None
    server: PyTree
    reads: PyTree


class RoundOptions(TypedDict, total=False):
    """The keyword arguments of `Round` that the named methods pass on."""

    channel: Channel | None
    attack: Attack | None
    reads: StaleReads | None
    blocks: int
    exchange: str


class _Broadcast(NamedTuple):
    """What every worker knows at the start of a round. `old_models` is the history for stale reads, or None."""

    x: PyTree
    old_models: PyTree
    round: Int[Array, ""]
    key: Array | None


class Round(Solver):
    """A solver that is composed of a worker rule, an uplink, an aggregator, a downlink and a server rule.

    **Arguments:**
    - `worker`: a worker rule, such as `Gradient()`.
    - `uplink`: a codec, or `ErrorFeedback(codec)`.
    - `aggregator`: such as `Mean()`.
    - `downlink`: a codec, or `ErrorFeedback(codec)`; None if there is no server, and every worker receives all
      payloads.
    - `server`: a server rule, such as `Step(optax.sgd, learning_rate=0.1)`.
    - `channel`: losses, delays or errors of payloads from workers.
    - `attack`: the behavior of Byzantine workers, which know all messages.
    - `reads`: `StaleReads`, if workers may use old models.
    - `blocks`: B, the number of pieces of a message.
    - `exchange`: `"gathered"` or `"sliced"`; for the latter B must be a multiple of the number of devices.

    **Raises:** `InputError` for parts that do not fit together; and when a run begins, for a number of workers with
    which the aggregator cannot work, or more Byzantine ones than it tolerates.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"workers"})

    worker: WorkerRule
    uplink: Link
    aggregator: Aggregator
    downlink: Link | None
    server: ServerRule
    channel: Channel | None
    attack: Attack | None
    reads: StaleReads | None
    blocks: int = eqx.field(static=True)
    exchange: str = eqx.field(static=True)
    label: str = eqx.field(static=True)

    def __init__(
        self,
        worker: WorkerRule,
        uplink: Link,
        aggregator: Aggregator,
        downlink: Link | None,
        server: ServerRule,
        *,
        channel: Channel | None = None,
        attack: Attack | None = None,
        reads: StaleReads | None = None,
        blocks: int = 1,
        exchange: str = "gathered",
        label: str = "Round",
    ):
        """Check that the parts are of the right kinds and fit together, and store them."""
        check_part("worker", worker, WorkerRule, "a worker rule such as Gradient()")
        check_part("uplink", uplink, Link, "a codec such as Signs(), or ErrorFeedback of one")
        check_part("aggregator", aggregator, Aggregator, "an aggregator such as Mean()")
        check_part("downlink", downlink, Link | None, "a codec such as Signs(), ErrorFeedback of one, or None")
        check_part("server", server, ServerRule, "a server rule such as Step(optax.sgd, learning_rate=0.1)")
        check_part("channel", channel, Channel | None, "a channel such as Drops(0.1), or None")
        check_part("attack", attack, Attack | None, "an attack such as SignFlip(1), or None")
        check_part("reads", reads, StaleReads | None, "StaleReads(most), or None")
        check_count("blocks", blocks, 1)
        check_choice("exchange", exchange, ("gathered", "sliced"))

        # Each block of a message is aggregated separately. In a "sliced" exchange each device aggregates only some of
        # the blocks, and sends its results to the others through the downlink.
        if not aggregator.coordinatewise and (blocks > 1 or exchange == "sliced"):
            expected = 'a coordinatewise one, for more than one block or exchange="sliced"'
            raise InputError("aggregator", got=type(aggregator).__name__, expected=expected)
        if exchange == "sliced" and downlink is None:
            raise InputError(
                "downlink", got=None, expected='a codec, for exchange="sliced": the aggregates are sent too'
            )
        for warning in describe_poor_pair(get_codec(uplink), aggregator):
            warn_user(warning)

        self.worker = worker
        self.uplink = uplink
        self.aggregator = aggregator
        self.downlink = downlink
        self.server = server
        self.channel = channel
        self.attack = attack
        self.reads = reads
        self.blocks = int(blocks)
        self.exchange = exchange
        self.label = label

    @property
    def name(self) -> str:
        return self.label

    @property
    def random(self) -> bool:  # type: ignore[override]
        links = [get_codec(link) for link in (self.uplink, self.downlink) if link is not None]
        parts = [*links, self.channel, self.attack]
        return self.reads is not None or any(part is not None and part.random for part in parts)

    def stopping(self) -> StoppingRule | None:
        return None  # with minibatches the gradient norm does not become small

    def check(self, problem: Problem, x: PyTree) -> None:
        """Raise `InputError` if a component of the round does not fit the workers, the devices or the model."""
        assert isinstance(problem, Sharded)
        workers = problem.workers
        size = trees.flat_size(x)
        self.aggregator.check(workers.count)
        self.server.check(x)
        if self.attack is not None:  # An attack simulates malicious workers.
            self.attack.check_tolerated(self.aggregator, workers.count, workers.count)
            self.attack.check(size)

        # Each message is cut into `self.blocks` blocks. In a "sliced" exchange, each device aggregates an equal share
        # of these blocks.
        if self.blocks > size:
            raise InputError("blocks", got=self.blocks, expected=f"at most the size of the point, {size}")
        if self.exchange == "sliced" and self.blocks % workers.num_devices:
            raise InputError("blocks", got=self.blocks, expected=f"a multiple of the {workers.num_devices} devices")

        # Counting the bytes raises an error if a codec does not fit the size of a block.
        block_size = self._block_size(size)
        for link in (self.uplink, self.downlink):
            if link is not None:
                get_codec(link).nbytes(block_size, trees.real_dtype(x))

        # A channel with delays delivers encoded zeros until the first message arrives.
        if isinstance(self.channel, Delays):
            self._check_uplink_can_send_zeros(block_size)

    def _check_uplink_can_send_zeros(self, block_size: int) -> None:
        """Raise `InputError` unless a block of zeros survives the uplink's codec.

        A channel with delays needs this, since it delivers encoded zeros until the first payload arrives.
        """
        codec = get_codec(self.uplink)
        encoded_zeros = codec.encode(jnp.zeros(block_size), key=jax.random.key(0))
        if bool(jnp.any(codec.decode(encoded_zeros, block_size) != 0)):
            raise InputError("channel", got="Delays", expected=f"an uplink that can send zeros, which {codec} cannot")

    def account(self, problem: Sharded, x: PyTree, devices: int | None = None) -> Account:
        """Count the bytes of one round. `devices` is by default the problem's number of devices.

        In the result, `up` and `down` are what one worker sends and receives on average, `dense` is the size of an
        uncompressed message, and `transport` is what one device sends to the other devices.
        """
        workers = problem.workers
        if devices is None:
            devices = workers.num_devices
        size = trees.flat_size(x)
        dtype = trees.real_dtype(x)
        bytes_per_float = jnp.dtype(dtype).itemsize
        block_size = self._block_size(size)

        # A message consists of `self.blocks` blocks, which are encoded separately. A codec may send only a fraction of
        # its messages, and leave the others empty.
        uplink_codec = get_codec(self.uplink)
        full_upload_bytes = self.blocks * uplink_codec.nbytes(block_size, dtype)
        mean_upload_bytes = full_upload_bytes * uplink_codec.sent_fraction
        if self.downlink is None:  # every worker receives the messages of all others
            full_download_bytes = 0
            mean_download_bytes = (workers.count - 1) * mean_upload_bytes
        else:
            downlink_codec = get_codec(self.downlink)
            full_download_bytes = self.blocks * downlink_codec.nbytes(block_size, dtype)
            mean_download_bytes = full_download_bytes * downlink_codec.sent_fraction

        # The devices exchange arrays of a fixed size, so empty messages count in full. Each block also carries one
        # float, the worker's loss.
        bytes_per_worker = full_upload_bytes + self.blocks * bytes_per_float
        bytes_of_local_workers = workers.count // devices * bytes_per_worker
        transport = self._count_transport_bytes(bytes_of_local_workers, full_download_bytes, devices)
        return Account(
            up=mean_upload_bytes, down=mean_download_bytes, dense=size * bytes_per_float, transport=transport
        )

    def _count_transport_bytes(self, message_bytes: int, aggregate_bytes: int, devices: int) -> int:
        """Count the bytes that one device sends to the other devices in a round.

        `message_bytes` is the size of the messages of all its workers, and `aggregate_bytes` that of the whole
        aggregate.
        """
        other_devices = devices - 1
        if self.exchange == "sliced":
            # Each device aggregates the fraction 1 / devices of the coordinates. So every other device gets that
            # fraction of the messages, and then that fraction of the aggregate.
            return (message_bytes + aggregate_bytes) * other_devices // devices
        return message_bytes * other_devices

    def _block_size(self, size: int) -> int:
        return math.ceil(size / self.blocks)

    def _split_into_blocks(self, v: Float[Array, " d"]) -> Float[Array, "b s"]:
        """Divide a vector into blocks of equal size. The last one is padded with zeros."""
        return jnp.pad(v, (0, -v.size % self.blocks)).reshape(self.blocks, -1)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> RoundState:
        """Create the memories of all parts of the round, each on the device that uses it.

        A memory is the state that a component keeps between rounds. The state stores each under the name of its
        component. Every worker has one for its rule, for the uplink's error feedback, and for the simulated channel.

        Messages are cut into `self.blocks` blocks. In a sliced exchange, each device aggregates some of the blocks, and
        keeps the downlink's memory for these. Otherwise all devices share the downlink's memory.
        """
        assert isinstance(problem, Sharded)
        workers = problem.workers
        dtype = trees.real_dtype(x)
        block_size = self._block_size(trees.flat_size(x))
        is_sliced = self.exchange == "sliced"

        def on_device(_: PyTree, x: PyTree) -> tuple[PyTree, PyTree]:
            """Return the memories that belong to this device, and the memories that are equal on all devices."""
            uplink_memory = _initial_errors(self.uplink, (self.blocks, block_size), dtype)
            channel_memory = self._initial_channel(block_size, dtype)
            worker_memories = stack_copies(
                (self.worker.init(x), uplink_memory, channel_memory), workers.workers_per_device
            )

            blocks_of_device = self.blocks // workers.num_devices if is_sliced else self.blocks
            downlink_memory = _initial_errors(self.downlink, (blocks_of_device, block_size), dtype)
            local_downlink_memory, shared_downlink_memory = self._split_downlink_memory(downlink_memory)
            return (worker_memories, local_downlink_memory), (self.server.init(x), shared_downlink_memory)

        # No input is divided among the devices, and x is shared.
        local_memories, shared_memories = workers.run_on_devices(on_device)((), x)
        (rule_memory, uplink_memory, channel_memory), local_downlink_memory = local_memories
        server_memory, shared_downlink_memory = shared_memories
        zero = jnp.zeros((), dtype)
        return RoundState(
            x=x,
            calls=Calls(),
            rounds=jnp.int32(0),
            batch_value=zero,
            bytes_up=zero,
            bytes_down=zero,
            worker=rule_memory,
            uplink=uplink_memory,
            channel=channel_memory,
            downlink=local_downlink_memory if is_sliced else shared_downlink_memory,
            server=server_memory,
            # If workers may read stale models, this is the history of recent models.
            reads=None if self.reads is None else self.reads.init(x),
        )

    def _initial_channel(self, block_size: int, dtype: DTypeLike) -> PyTree:
        """Return the channel's memory for each block of one worker, or None without a channel."""
        if self.channel is None:
            return None
        codec = get_codec(self.uplink)
        zero_payload = codec.encode(jnp.zeros(block_size, dtype), key=jax.random.key(0) if codec.random else None)
        return stack_copies(self.channel.init(zero_payload), self.blocks)

    def _split_downlink_memory(self, memory: Array | None) -> tuple[Array | None, Array | None]:
        """Return the downlink's memory as a pair (divided among the devices, shared by all), of which one is None."""
        return (memory, None) if self.exchange == "sliced" else (None, memory)

    def step(self, problem: Problem, state: RoundState, *, key: Array | None) -> RoundState:
        """Run one round on all devices, and add its oracle calls and bytes to the counters.

        Each component of the round keeps a memory, which the state stores under the component's name. For example,
        `state.uplink` is the memory of `self.uplink`. If workers may read stale models, `state.reads` has the recent
        models.
        """
        assert isinstance(problem, Sharded)
        worker_memories = _WorkerMemories(rule=state.worker, uplink=state.uplink, channel=state.channel)
        broadcast = _Broadcast(x=state.x, old_models=state.reads, round=state.rounds, key=key)

        # The local inputs are divided among the devices, and the shared inputs are equal on all devices. The downlink's
        # memory is local if each device aggregates its own slice of the messages, and otherwise shared.
        is_sliced = self.exchange == "sliced"
        local_downlink_memory, shared_downlink_memory = self._split_downlink_memory(state.downlink)
        local_inputs = problem.data, worker_memories, local_downlink_memory
        shared_inputs = broadcast, state.server, shared_downlink_memory

        run_round = problem.workers.run_on_devices(functools.partial(self._step_on_device, problem))
        (new_worker_memories, new_local_downlink_memory), shared_results = run_round(local_inputs, shared_inputs)

        # Every round sends the same number of bytes, so the totals follow from the number of rounds.
        rounds = state.rounds + 1

        bytes_per_worker = self.account(problem, state.x)
        rounds_as_float = rounds.astype(state.bytes_up.dtype)
        return RoundState(
            x=shared_results.x,
            calls=state.calls + self.worker.calls(problem),
            rounds=rounds,
            batch_value=shared_results.mean_loss.astype(state.batch_value.dtype),
            bytes_up=rounds_as_float * bytes_per_worker.up,
            bytes_down=rounds_as_float * bytes_per_worker.down,
            worker=new_worker_memories.rule,
            uplink=new_worker_memories.uplink,
            channel=new_worker_memories.channel,
            downlink=new_local_downlink_memory if is_sliced else shared_results.downlink_memory,
            server=shared_results.server_memory,
            # If workers may read stale models, the new model joins the history of models.
            reads=None if self.reads is None else self.reads.push(state.reads, shared_results.x),
        )

    def _step_on_device(self, problem: Sharded, local: PyTree, shared: PyTree) -> tuple[PyTree, PyTree]:
        """Do one device's part of a round: send its workers' messages, aggregate its blocks, and update the model.

        `local` holds what belongs to this device, and `shared` what is equal on all devices. In a sliced exchange, each
        device aggregates only some blocks of the messages, so the downlink's memory is local. Otherwise it is shared.

        Return the device's new local memories, and the `_SharedResults`.
        """
        data, worker_memories, local_downlink_memory = local
        broadcast, server_memory, shared_downlink_memory = shared

        # Shortcut: if the round only averages gradients, one backward pass over all workers' batches gives the mean.
        # The workers' individual messages are then never formed.
        if self._averages_gradients and problem.can_pool(broadcast.x):
            x, new_server_memory, mean_loss = self._pooled_step(problem, broadcast, server_memory)
            results = _SharedResults(x, new_server_memory, downlink_memory=None, mean_loss=mean_loss)
            return (worker_memories, local_downlink_memory), results

        # Encode and exchange the messages. `first_block` is the index of the first block that this device aggregates.
        payloads, new_worker_memories, losses = self._send_messages(problem, data, worker_memories, broadcast)
        received_payloads, all_losses, first_block = self._exchange_with_losses(problem, payloads, losses)

        is_sliced = self.exchange == "sliced"
        downlink_memory = local_downlink_memory if is_sliced else shared_downlink_memory
        aggregates, new_downlink_memory = self._aggregate(
            problem, received_payloads, downlink_memory, broadcast, first_block
        )
        if is_sliced and problem.workers.mesh is not None:
            # Gather the blocks of all devices, along the one leading axis. They travel packed into a single buffer.
            aggregates = _communicate_as_words(problem.workers.gather, aggregates, leading_axes=1)

        x, new_server_memory = self._update_model(aggregates, broadcast.x, server_memory)

        # The downlink's memory goes into one of these two, and the other is None.
        new_local_downlink_memory, new_shared_downlink_memory = self._split_downlink_memory(new_downlink_memory)
        results = _SharedResults(
            x, new_server_memory, downlink_memory=new_shared_downlink_memory, mean_loss=self._mean_value(all_losses)
        )
        return (new_worker_memories, new_local_downlink_memory), results

    def _exchange_with_losses(self, problem: Sharded, payloads: PyTree, losses: Array) -> tuple[PyTree, Array, Count]:
        """Exchange the payloads and the losses of this device's workers with the other devices.

        The payloads have the leading axes (workers, blocks). Return all workers' payloads for the blocks that this
        device aggregates, all workers' losses, and the number of the first of these blocks.
        """
        # A device may receive only some blocks, so a copy of the worker's loss travels with each block.
        losses_by_block = stack_copies(losses, self.blocks).T
        received, first_block = self._exchange(problem, (payloads, losses_by_block))
        received_payloads, received_losses = received
        return received_payloads, received_losses[:, 0], first_block

    @property
    def _averages_gradients(self) -> bool:
        """Whether the server gets the mean of the workers' gradients, and nothing depends on a single one."""
        is_plain = type(self.uplink) is Plain and (self.downlink is None or type(self.downlink) is Plain)
        is_reliable = self.channel is None and self.attack is None and self.reads is None
        return type(self.worker) is Gradient and type(self.aggregator) is Mean and is_plain and is_reliable

    def is_mostly_products(self, problem: Problem, x: PyTree) -> bool:
        return self._averages_gradients and isinstance(problem, Sharded) and problem.can_pool(x)

    def _pooled_step(self, problem: Sharded, broadcast: _Broadcast, server: PyTree) -> tuple[PyTree, PyTree, Array]:
        """Compute a round of plain averaging by one backward pass, on the batches that the workers would draw.

        Return the next model, the server's memory and the mean value.
        """
        assert isinstance(self.worker, Gradient)
        sample_keys = jax.vmap(lambda number: _worker_keys(broadcast.key, number)[0])(
            problem.workers.local_worker_ids()
        )
        value, gradient = problem.ask_pooled(broadcast.x, sample_keys)
        message = scale_by_step_size(self.worker.step_size, broadcast.round, trees.flatten(gradient))
        x, server = self.server.apply(message, broadcast.x, server)
        return trees.cast_like(x, broadcast.x), server, value

    def _send_messages(
        self, problem: Sharded, data: PyTree, memories: PyTree, broadcast: _Broadcast
    ) -> tuple[PyTree, PyTree, Array]:
        """Let each worker of this device compute its message, encode it by blocks, and pass it through the channel.

        `memories` has, stacked by worker, the memories of the worker's rule, of the uplink's error feedback and of the
        channel. Return the payloads with the leading axes (workers, blocks), the new memories, and the workers' losses.
        """

        def send(id_and_examples: PyTree, own_memories: PyTree, broadcast: _Broadcast) -> PyTree:
            """Return one worker's pair (payload, loss), and its new memories."""
            worker_id, examples = id_and_examples
            rule_memory, old_compression_errors, channel_memory = own_memories
            sample_key, codec_key, channel_key, read_key = _worker_keys(broadcast.key, worker_id)

            # `self.reads` simulates stale reads: the worker gets a model drawn at random from the recent ones.
            x = broadcast.x if self.reads is None else self.reads.read(broadcast.old_models, read_key)

            # The rule gets a key only if the problem draws random numbers, such as minibatches.
            message, new_rule_memory, loss = self.worker.message(
                problem, x, examples, rule_memory, broadcast.round, sample_key if problem.random else None
            )

            # With error feedback, the encoder adds the old compression errors and returns the new ones. Errors in the
            # padding of the last block are discarded.
            blocks = self._split_into_blocks(self._choose_signs_of_zeros(self.uplink, message, broadcast.round))
            payload, padded_errors = _encode_blocks(self.uplink, blocks, old_compression_errors, codec_key)
            new_compression_errors = self._zero_padding(padded_errors, first_block=0, size=message.size)

            if self.channel is not None:  # The channel may lose, delay or corrupt each block.
                block_keys = _split_key(channel_key, self.blocks)
                payload, channel_memory = _map_blocks(self.channel.carry, payload, channel_memory, block_keys)
            return (payload, loss), _WorkerMemories(
                rule=new_rule_memory, uplink=new_compression_errors, channel=channel_memory
            )

        workers = problem.workers
        ids_and_data = workers.local_worker_ids(), data
        (payloads, losses), new_memories = workers.map_with_memory(send, ids_and_data, memories, broadcast)
        return payloads, new_memories, losses

    def _choose_signs_of_zeros(self, link: Link, message: Array, round_: Int[Array, ""]) -> Array:
        """Replace zeros by −1 in every other round, if the link would send them as +1."""
        if not alternates_zeros(link, self.aggregator):
            return message
        return jnp.where((message == 0) & (round_ % 2 == 1), -1, message)

    def _exchange(self, problem: Sharded, payloads: PyTree) -> tuple[PyTree, Count]:
        """Collect all workers' payloads for the blocks that this device aggregates. Also return its first block."""
        workers = problem.workers
        if workers.mesh is None:
            return payloads, 0
        if self.exchange == "gathered":
            return _communicate_as_words(workers.gather, payloads, leading_axes=2), 0

        payloads = _communicate_as_words(workers.transpose, payloads, leading_axes=2)
        device = workers.local_worker_ids()[0] // workers.workers_per_device
        return payloads, device * (self.blocks // workers.num_devices)

    def _aggregate(
        self, problem: Sharded, payloads: PyTree, errors: Array | None, broadcast: _Broadcast, first_block: Count
    ) -> tuple[PyTree, Array | None]:
        """Aggregate the payloads of this device's blocks, and encode the results for the downlink.

        `payloads` has the leading axes (workers, blocks), and `first_block` is the number of its first block within the
        whole message. `errors` has the downlink's last compression errors, or is None without error feedback. Return
        the aggregates, stacked by block and encoded if there is a downlink, and the new errors.
        """
        model = trees.flatten(broadcast.x)

        def aggregate_block(number_and_payloads: PyTree, block_errors: Array | None, shared: PyTree) -> PyTree:
            """Return the aggregate of all workers' payloads for one block, and the block's new errors."""
            block_number, honest_payloads = number_and_payloads
            model_blocks, key, round_ = shared
            _, block_size = model_blocks.shape
            attack_key, codec_key = _server_keys(key, problem.workers.count, block_number)

            # If an attack is simulated, it replaces the payloads of the malicious workers.
            received_payloads = self._apply_attack(honest_payloads, model_blocks, block_number, attack_key)

            # Decode and combine the payloads. The last block may reach beyond the model, and that padding is set to 0.
            padded_aggregate = self.aggregator.of_payloads(received_payloads, get_codec(self.uplink), block_size)
            aggregate = self._zero_padding(
                padded_aggregate.astype(model_blocks.dtype), first_block=block_number, size=model.size
            )
            if self.downlink is None:
                return aggregate, None
            aggregate = self._choose_signs_of_zeros(self.downlink, aggregate, round_)
            encoded_aggregate, new_errors = _encode(self.downlink, aggregate, block_errors, codec_key)
            return encoded_aggregate, self._zero_padding(new_errors, first_block=block_number, size=model.size)

        shared = self._split_into_blocks(model), broadcast.key, broadcast.round
        if self.blocks == 1:
            return _call_on_single_block(aggregate_block, payloads, errors, shared)

        # `workers.map_with_memory` maps over a leading axis, which here is that of the blocks. It calls
        # `aggregate_block(block's inputs, block's errors, shared inputs)`.
        payloads_by_block = jax.tree.map(lambda a: jnp.moveaxis(a, 1, 0), payloads)
        block_numbers = first_block + jnp.arange(jax.tree.leaves(payloads_by_block)[0].shape[0])
        return problem.workers.map_with_memory(aggregate_block, (block_numbers, payloads_by_block), errors, shared)

    def _apply_attack(
        self, payloads: PyTree, model_blocks: Float[Array, "B s"], block: Count, key: Array | None
    ) -> PyTree:
        """Replace the Byzantine workers' payloads of one block by the encoded messages that the attack forges.

        **Arguments:**
        - `payloads`: the encoded messages of the block, with a row for each worker. The Byzantine workers come last.
        - `model_blocks`: the current model, cut into blocks.
        - `block`: the index of the block.
        """
        if self.attack is None or self.attack.byzantine == 0:
            return payloads
        byzantine_count = self.attack.byzantine
        codec = get_codec(self.uplink)
        block_size = model_blocks.shape[1]

        # A payload is an encoded message. The attack sees all decoded messages, and also a `Place`: this block of the
        # model, a random key, and the index of the block's first coordinate.
        decoded_messages = jax.vmap(lambda payload: codec.decode(payload, block_size))(payloads)
        model_block = jax.lax.dynamic_index_in_dim(model_blocks, block, keepdims=False)
        attack_context = Place(model_block, key, first_index=block * block_size)

        # The attack returns a message for every worker. Keep only those of the Byzantine workers.
        forged_messages = self.attack.messages(decoded_messages, attack_context)[-byzantine_count:]

        keys = _split_key(key, byzantine_count) if codec.random else None
        forged_payloads = jax.vmap(lambda message, key: codec.encode(message, key=key))(forged_messages, keys)

        def replace_last_rows(honest: Array, forged: Array) -> Array:
            return jnp.concatenate([honest[:-byzantine_count], forged.astype(honest.dtype)])

        return jax.tree.map(replace_last_rows, payloads, forged_payloads)

    def _zero_padding(self, blocks: _Blocks, first_block: Count, size: int) -> _Blocks:
        """Set the entries of consecutive blocks to zero that lie beyond the end of a vector of this size."""
        if blocks is None or size % self.blocks == 0:
            return blocks
        indices = first_block * blocks.shape[-1] + jnp.arange(blocks.size).reshape(blocks.shape)
        return cast(_Blocks, jnp.where(indices < size, blocks, 0))

    def _update_model(self, answer: PyTree, x: PyTree, server: PyTree) -> tuple[PyTree, PyTree]:
        """Decode the aggregate and apply the server's rule. Every device does this."""
        answer, x, server = jax.lax.optimization_barrier((answer, x, server))
        size = trees.flat_size(x)
        if self.downlink is None:
            blocks = answer
        else:
            codec = get_codec(self.downlink)
            blocks = jax.vmap(lambda payload: codec.decode(payload, self._block_size(size)))(answer)
        new_x, server = self.server.apply(blocks.reshape(-1)[:size], x, server)
        return trees.cast_like(new_x, x), server

    def _mean_value(self, values: Float[Array, " n"]) -> Float[Array, ""]:
        """Average the workers' values, by which divergence is detected. Robust rules skip those that are not finite."""
        if not self.aggregator.robust:
            return jnp.mean(values)
        is_finite = jnp.isfinite(values)
        mean = jnp.sum(jnp.where(is_finite, values, 0)) / jnp.maximum(jnp.sum(is_finite), 1)
        return jnp.where(jnp.any(is_finite), mean, jnp.nan)

    def cause(self, problem: Problem, state: RoundState, *, key: Array | None) -> str:
        """Explain a divergence by naming the workers whose messages are not finite. Return "" if there are none.

        The messages are those of the round that starts from `state`; they are computed again with the same `key`.
        """
        assert isinstance(problem, Sharded)

        # Each device gets its workers' data and memories. All devices get the model, its history, the round and the
        # key.
        data_and_memories = problem.data, (state.worker, state.uplink, state.channel)
        broadcast = _Broadcast(state.x, state.reads, state.rounds, key)
        check_messages = problem.workers.run_on_devices(functools.partial(self._check_messages, problem))

        # The check has no result of its own for each device, only a shared flag for each worker.
        _no_device_results, are_finite = jax.jit(check_messages)(data_and_memories, broadcast)

        failed_workers = np.flatnonzero(~np.asarray(are_finite))
        if len(failed_workers) == 0:
            return ""
        if len(failed_workers) == 1:
            return f"{format_worker_list(failed_workers)} sent a message that is not finite"
        if len(failed_workers) == problem.workers.count:
            return "all workers sent messages that are not finite"
        return f"{format_worker_list(failed_workers)} sent messages that are not finite"

    def _check_messages(self, problem: Sharded, local: PyTree, broadcast: _Broadcast) -> tuple[None, Array]:
        """Send the messages of a round again, and find out which workers' messages arrive with finite values.

        A message is examined as the server sees it: after any simulated transmission faults and attacks, and decoded.

        **Arguments:**
        - `local`: the data of this device's workers, and the state that these workers keep between rounds.
        - `broadcast`: what all workers get, such as the model and the random key.

        `run_on_devices` expects a pair (results of this device, results equal on all devices). Return None as the
        first, and a flag for every worker as the second.
        """
        data, memories = local
        local_payloads, _, _ = self._send_messages(problem, data, _WorkerMemories(*memories), broadcast)
        payloads = problem.workers.gather(local_payloads)  # The leading axes are (workers, blocks).
        model_blocks = self._split_into_blocks(trees.flatten(broadcast.x))
        block_size = model_blocks.shape[1]

        # A payload is an encoded message. This function decodes one block for all workers at once.
        decode = jax.vmap(lambda payload: get_codec(self.uplink).decode(payload, block_size))

        def receive_block(block: int) -> Array:
            attack_key, _ = _server_keys(broadcast.key, problem.workers.count, block)
            block_payloads = jax.tree.map(lambda array: array[:, block], payloads)
            return decode(self._apply_attack(block_payloads, model_blocks, block, attack_key))

        are_finite = jnp.bool_(True)
        for block in range(self.blocks):
            are_finite = are_finite & jnp.all(jnp.isfinite(receive_block(block)), axis=1)
        return None, are_finite


def get_codec(link: Link) -> Codec:
    """Return the codec of a link, which may have error feedback."""
    return link.codec if isinstance(link, ErrorFeedback) else link


def unsplit(codec: Codec | None) -> Codec | None:
    """Return the codec that encodes the pieces of a `Split`, or else the codec itself."""
    return unsplit(codec.codec) if isinstance(codec, Split) else codec


def alternates_zeros(link: Link | None, aggregator: Aggregator) -> bool:
    """Whether zeros and ties are sent as +1 and −1 in turn. One bit has no zero, and a fixed sign is a drift."""
    codec = None if isinstance(link, ErrorFeedback) else unsplit(link)  # Error feedback corrects the drift itself.
    sends_votes = isinstance(codec, Signs) and codec.scale == "none"
    return sends_votes and isinstance(aggregator, Majority) and aggregator.tie == "zero"


def describe_poor_pair(codec: Codec | None, aggregator: Aggregator | None) -> tuple[str, ...]:
    """Return a warning if the aggregator loses most of the codec's messages."""
    codec = unsplit(codec)
    is_sparse = isinstance(codec, TopK | RandomK) and (codec.density or 0) < _MAX_SPARSE_DENSITY
    if not (is_sparse and isinstance(aggregator, Majority | Median | TrimmedMean)):
        return ()
    return (
        f"{type(aggregator).__name__} works coordinate by coordinate, where most of the sparse messages of "
        f"{type(codec).__name__} are 0, so it loses most of what is sent; use aggregator=ClippedMean()",
    )


def check_part(argument: str, part: object, kind: type | UnionType, expected: str) -> None:
    """Refuse a part of the wrong kind, such as a class in place of its instance."""
    if not isinstance(part, kind):
        got = f"the class {part.__name__}" if isinstance(part, type) else type(part).__name__
        raise InputError(argument, got, expected)


def _initial_errors(link: Link | None, shape: tuple[int, ...], dtype: DTypeLike) -> Array | None:
    """Return the initial memory of a link's error feedback, or None if it has none."""
    if not isinstance(link, ErrorFeedback):
        return None
    return jnp.zeros(shape, jnp.promote_types(dtype, jnp.float32))


def _encode(link: Link, v: Array, errors: Array | None, key: Array | None) -> tuple[PyTree, Array | None]:
    """Encode one block. Return the payload, and the new memory of the link's error feedback."""
    if isinstance(link, ErrorFeedback):
        assert errors is not None
        return link.encode(v, errors, key=key)
    return link.encode(v, key=key), errors


def _encode_blocks(
    link: Link, blocks: Float[Array, "b s"], errors: Array | None, key: Array | None
) -> tuple[PyTree, Array | None]:
    """Encode each block of a message separately."""
    keys = _split_key(key, len(blocks)) if get_codec(link).random else None
    return _map_blocks(functools.partial(_encode, link), blocks, errors, keys)


def _map_blocks(function: Callable[..., PyTree], *arguments: PyTree) -> PyTree:
    """Map a function over the leading axis of its arguments, without `vmap` if that axis has the length 1."""
    block_count = jax.tree.leaves(arguments)[0].shape[0]
    if block_count > 1:
        return jax.vmap(function)(*arguments)
    return _add_leading_axis(function(*_drop_leading_axis(arguments)))


def _drop_leading_axis(tree: PyTree) -> PyTree:
    """Remove a leading axis of length 1. This is a reshape, since indexing would make a copy under `vmap`."""
    return jax.tree.map(lambda a: a.reshape(a.shape[1:]), tree)


def _add_leading_axis(tree: PyTree) -> PyTree:
    """Add a leading axis of length 1."""
    return jax.tree.map(lambda a: jnp.reshape(a, (1, *jnp.shape(a))), tree)


def _worker_keys(key: Array | None, worker: Count) -> list[Any]:
    """Derive a worker's four keys: for its sample, the codec, the channel and a stale read. Without a key, all None."""
    if key is None:
        return [None] * 4
    return list(jax.random.split(jax.random.fold_in(key, worker), 4))


def _server_keys(key: Array | None, worker_count: int, block: Count) -> tuple[Array | None, Array | None]:
    """Derive the server's keys for a block, for the attack and the codec. Its number follows the workers'."""
    if key is None:
        return None, None
    attack_key, codec_key = jax.random.split(jax.random.fold_in(jax.random.fold_in(key, worker_count), block))
    return attack_key, codec_key


def _split_key(key: Array | None, count: int) -> Array | None:
    return None if key is None else jax.random.split(key, count)


def _communicate_as_words(collective: Callable[[Array], Array], payloads: PyTree, leading_axes: int) -> PyTree:
    """Apply a collective operation to stacked payloads, which are packed into one buffer of words for it."""
    single_payload = jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape[leading_axes:], a.dtype), payloads)
    pack = to_words
    unpack = functools.partial(from_words, payload_template=single_payload)
    for _ in range(leading_axes):
        pack = jax.vmap(pack)
        unpack = jax.vmap(unpack)
    return unpack(collective(pack(payloads)))
