"""Methods in which a server gives tasks to clients, and hears only the mean of their replies.

A method writes its round from the server's side, as its paper does:

    heard = network.ask(self.work, x, chosen)     # each chosen client runs `work` on its own data
    x = x + heard.mean

The `Network` here simulates the clients, a few at a time, and keeps only the sum of their replies: memory does not grow
with their number, but for what each client remembers. `fallline.compat.flower` has a network of real machines.

A client whose reply is not finite is left out of that mean, the weights of the others are scaled to sum to 1, and the
client keeps its old memory. If nobody replies, the server keeps its model. The run has diverged when ten different
clients, or all who have a weight, were asked in vain since the last reply.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from types import MethodType
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree

from ...core.algorithms.solver import State
from ...core.arrays import _arrays as arrays
from ...core.arrays import trees
from ...core.arrays._keys import draw_permutation, fold_into_key, split_keys
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls, counts_as_int32
from ...core.tracing._cpu_rewrites import optimized_for_cpu
from ...parts._number_types import Count, Scalar
from ..cluster.sharded import Sharded
from .client import Client
from .method import Answer, Method
from .uplink import FeedbackMemory, Uplink, rule_memory, unflatten_change

__all__ = [
    "AggregatedReplies",
    "Federation",
    "FederationState",
    "Network",
    "Reply",
    "Request",
    "UpdateLog",
    "make_client",
]  # fmt: skip

# Clients are simulated in groups under `vmap`. These limits keep a group's models and memories in the CPU's cache.
_MAX_GROUP_ENTRIES = 1 << 17
_MAX_GROUP_SIZE = 8

# A run has diverged when so many different clients in a row give no finite reply. A few may just have bad data.
_MAX_UNANSWERED = 10


def _add_weighted_messages(total: PyTree, weights: Array, messages: PyTree) -> PyTree:
    """Add the weighted sum of stacked messages to `total`, in the dtypes of `total`."""

    def add_leaf(leaf_total: Array, stacked: Array) -> Array:
        return leaf_total + _weighted_sum(weights, stacked, template=leaf_total)

    return jax.tree.map(add_leaf, total, messages)


def _make_zero_sum(stacked_shapes: PyTree, dtype: np.dtype) -> PyTree:
    """Return zeros in the shapes of one message of a stack, with at least the precision of `dtype`."""
    return jax.tree.map(lambda a: jnp.zeros(a.shape[1:], jnp.promote_types(a.dtype, dtype)), stacked_shapes)


def _merge_groups(messages: PyTree, client_count: int) -> PyTree:
    """Merge the leading axes (groups, clients of a group) of stacked messages, and drop the padding at the end."""
    return jax.tree.map(lambda a: a.reshape(-1, *a.shape[2:])[:client_count], messages)


class Reply(NamedTuple):
    """The result of a client's task: what it sends, what it remembers, a loss that it reports, and its oracle calls."""

    message: PyTree
    memory: PyTree
    value: Scalar
    calls: Calls


class AggregatedReplies(NamedTuple):
    """What the server receives: the weighted `mean` of the messages, and the `total_weight` of those who replied.

    The `losses` are NaN for the clients who were not asked or did not reply. With an aggregator, `mean` is its result,
    and `aggregate_of_sums` its result for the state's `change_sums`, if there are any.
    """

    mean: PyTree
    total_weight: Float[Array, ""]
    losses: Float[Array, " clients"]
    aggregate_of_sums: PyTree = None

    def update_running_mean(self, running_mean: PyTree, mean_change: PyTree) -> PyTree:
        """Return the new mean, over all clients, of the sum of each one's changes so far.

        Only a mean can be updated by the mean change. The errors of any other aggregator would add up over the rounds.
        """
        if self.aggregate_of_sums is not None:
            return self.aggregate_of_sums
        return arrays.add_scale(running_mean, self.total_weight, mean_change)


Task = Callable[..., Reply]
"""What a client runs: a method of the solver, `(client, memory, message, key) -> Reply`."""

Sketching = Callable[[PyTree, PyTree], PyTree]
"""A linear compression of a client's message, given the server's: `(reply, message) -> what is sent`."""


class Request(NamedTuple):
    """The arguments of `Network.ask`, and the key from which those of the clients are made."""

    task: Task
    message: PyTree
    sketch: Sketching | None
    key: Array
    is_replayed: bool = False
    is_stacked: bool = False
    uplink: Uplink | None = None

    @property
    def can_repeat_client(self) -> bool:
        """Whether a simulation may pad a group with a copy of a client.

        It may not for methods without gradients, where each value of the loss may be a costly experiment.
        """
        method = getattr(self.task, "__self__", None)
        return getattr(method, "differentiates", True)

    def reply(self, client: Client, memory: PyTree) -> tuple[Reply, Bool[Array, ""]]:
        """Run the task on one client. Return its reply, and whether the message and the loss in it are finite."""
        reply = self.run(client, memory, jax.random.fold_in(self.key, client.number))
        reply = reply._replace(memory=trees.cast_like(reply.memory, memory), calls=counts_as_int32(reply.calls))
        return reply, trees.all_finite((reply.message, reply.value))

    def run(self, client: Client, memory: PyTree, key: Array) -> Reply:
        """Run the task with a client's key, and encode its message if the request has an uplink."""
        errors = memory.errors if isinstance(memory, FeedbackMemory) else None
        reply = self.task(client, rule_memory(memory), self.message, key)
        if self.uplink is not None:
            reply, errors = self._encode_reply(self.uplink, reply, errors, key)
        return reply if errors is None else reply._replace(memory=FeedbackMemory(reply.memory, errors))

    def _encode_reply(self, uplink: Uplink, reply: Reply, errors: PyTree, key: Array) -> tuple[Reply, PyTree]:
        """Return the reply as it travels, and the new errors, which are None without error feedback."""
        x, _ = self.message
        sent, new_errors = uplink.send(reply.message, x, errors, key)

        # A payload may hide NaN in its bits, so the loss reports it.
        is_finite = arrays.is_finite if arrays.has_tensors(x) else trees.all_finite
        value = arrays.small_array_namespace(x).where(is_finite(reply.message), reply.value, np.nan)
        reply = reply._replace(message=sent, value=value)
        if uplink.has_feedback:
            return reply, new_errors
        if uplink.codec is None:
            return reply, None
        method = cast(MethodType, self.task).__self__
        memory = cast(Federation, method).forget_unsent(reply.memory, unflatten_change(new_errors[-1], x))
        return reply._replace(memory=memory), None

    def compress_message(self, client_message: PyTree) -> PyTree:
        """Return a client's message in the form in which it travels: compressed, if the request has a sketch."""
        return client_message if self.sketch is None else self.sketch(client_message, self.message)


class UpdateLog(NamedTuple):
    """What a client needs to rebuild the model from compact updates.

    `version` counts the server's updates, `update` is the last one, and `Federation.replay_update` passes the
    `replay_state` from one update to the next.
    """

    version: Int[Array, ""]
    update: PyTree
    replay_state: PyTree


class FederationState(State):
    """The state after a round. Bytes are those of an average client since the start."""

    rounds: Int[Array, ""]
    bytes_up: Float[Array, ""]
    bytes_down: Float[Array, ""]
    server: PyTree
    clients: PyTree  # the memories of all clients, stacked
    missed_requests: Int[Array, " clients"]  # how often each one was asked and left out
    unanswered: Bool[Array, " clients"]  # who was asked since the last reply
    gradient_trend: PyTree = eqx.field(default=None, kw_only=True)  # by which a private method judges its run
    change_sums: PyTree = eqx.field(default=None, kw_only=True)  # a row for each client; see `init_change_sums`


class Network:
    """The clients as the server sees them during one round. `state` keeps their memories and the accounts."""

    def __init__(self, problem: Sharded, state: FederationState, key: Array):
        self.problem = problem
        self.state = state
        self.key = key
        self.num_clients = problem.workers.count
        self.round = state.rounds
        self.xp = arrays.small_array_namespace(state.x)
        self.num_requests = 0
        self.was_answered = self.xp.bool_(True)

    def sample_clients(self, count: int | None, key: Array) -> Int[Array, " count"]:
        """Draw so many different clients uniformly, or return all of them if `count` is None."""
        if count is None:
            return self.xp.arange(self.num_clients)
        return self.xp.asarray(draw_permutation(key, self.num_clients))[:count]

    def make_client_mask(self, chosen: Array) -> Bool[Array, " clients"]:
        """Return a mask that is true for the chosen clients."""
        if self.xp is jnp:
            return jnp.zeros(self.num_clients, bool).at[chosen].set(True)
        return self.xp.bincount(chosen, minlength=self.num_clients) > 0

    def count_download(self, size: Array | float) -> None:
        """Add bytes that all clients together receive beside the messages."""
        self.state = dataclasses.replace(self.state, bytes_down=self.state.bytes_down + size / self.num_clients)

    def ask(
        self,
        task: Task,
        message: PyTree,
        chosen: Array | None = None,
        sketch: Sketching | None = None,
        *,
        is_replayed: bool = False,
        is_stacked: bool = False,
        uplink: Uplink | None = None,
    ) -> AggregatedReplies:
        """Send a message to the chosen clients, by default to all, and aggregate their replies.

        **Arguments:**
        - `task`: the function that each client runs. It is a bound method of the solver, `(client, memory, message,
          key) -> Reply`. Everything that the task needs from the server must be in the message.
        - `sketch`: a bound method of the solver that compresses a reply, `(reply's message, server's message) ->
          payload`. It must be linear in its first argument, since a simulation applies it only once, to the mean.
        - `is_replayed`: whether the clients rebuild the model themselves, with `replay_update`. `message` is then a
          pair (model, rest). Only the rest is counted as a download here, and the solver counts the replayed updates.
        - `is_stacked`: whether the server receives all replies instead of their mean. They are in the order of the
          chosen clients, with zeros for a client that did not reply.
        - `uplink`: a codec, an aggregator and an attack for the replies. `message` is then a pair (model, rest).
        """
        xp = self.xp  # This is NumPy for a PyTorch model, and otherwise `jax.numpy`.
        asked = xp.arange(self.num_clients) if chosen is None else xp.asarray(chosen)
        if uplink is not None:
            asked = xp.sort(asked)
            is_stacked = True

        request_key = fold_into_key(self.key, self.num_requests)
        request = Request(task, message, sketch, request_key, is_replayed, is_stacked, uplink)
        sum_or_stack, losses, calls, memories = self.collect(request, asked)
        self.num_requests += 1

        downloaded = message[1] if is_replayed else message
        self.count_download(len(asked) * arrays.count_bytes(downloaded))
        bytes_per_reply = arrays.count_bytes(sum_or_stack) // (len(asked) if is_stacked else 1)

        aggregate_of_sums = None
        if uplink is not None:
            weights = xp.where(xp.isnan(losses), 0, self.problem.weights)
            sum_or_stack, weights, sums, aggregate_of_sums = uplink.receive(
                sum_or_stack, asked, weights, self.state.change_sums, message[0], request_key
            )
            losses = xp.where(weights > 0, losses, xp.nan)
            self.state = dataclasses.replace(self.state, change_sums=sums)

        has_replied = ~xp.isnan(losses)
        total_weight = xp.sum(xp.where(has_replied, self.problem.weights, 0)).astype(losses.dtype)
        self._record_participation(asked, has_replied, bytes_per_reply)

        self.state = dataclasses.replace(self.state, calls=self.state.calls + calls, clients=memories)

        if is_stacked:
            return AggregatedReplies(sum_or_stack, total_weight, losses, aggregate_of_sums)
        mean = self.divide_by_weight(sum_or_stack, xp.where(total_weight > 0, total_weight, 1))
        return AggregatedReplies(mean, total_weight, losses)

    def _record_participation(self, client_numbers: PyTree, has_replied: PyTree, bytes_per_reply: int) -> None:
        """Count the uploaded bytes of a request, and record which clients failed to reply.

        `client_numbers` lists the clients that got the request. `has_replied` is a mask over all clients.
        """
        state = self.state
        was_asked = self.make_client_mask(client_numbers)
        reply_count = self.xp.sum(has_replied)

        # The round counts as answered only if each of its requests gets at least one reply.
        self.was_answered &= reply_count > 0

        # The state counts the bytes of an average client, and each client's failures to reply.
        mean_bytes_up = state.bytes_up + reply_count * (bytes_per_reply / self.num_clients)
        total_missed_requests = state.missed_requests + (was_asked & ~has_replied)

        # `unanswered` marks the clients that were asked during the current streak of requests without any reply. One
        # reply ends the streak and clears all marks. A client of weight 0 is never marked. A diverged model makes every
        # reply non-finite, so `run_phase` reports a divergence once enough clients are marked.
        nobody_replied = reply_count == 0
        has_weight = self.problem.weights > 0
        is_in_silent_streak = (state.unanswered | was_asked) & nobody_replied & has_weight
        self.state = dataclasses.replace(
            state, bytes_up=mean_bytes_up, missed_requests=total_missed_requests, unanswered=is_in_silent_streak
        )

    def divide_by_weight(self, total: PyTree, total_weight: Array) -> PyTree:
        """Divide the weighted sum of the messages by the total weight of those who replied."""
        return jax.tree.map(lambda a: a / total_weight, total)

    def collect(self, request: Request, chosen: Array) -> tuple[PyTree, Array, Calls, PyTree]:
        """Run a request on the chosen clients, one group after another.

        **Returns:**
        - the weighted sum of their messages, or the stacked messages if `request.is_stacked`. This result is compressed
          if the request has a compression;
        - the loss of each client, which is NaN without a reply;
        - the oracle calls;
        - the new memories of all clients. A memory is the state that a client keeps between rounds.
        """
        dtype = trees.real_dtype(self.state.x)
        weights = jnp.asarray(self.problem.weights)
        initial_memories = self.state.clients

        # The clients of a group run side by side. `groups` has a row of client numbers for each group, and the last row
        # is padded with the number `self.num_clients`, which no client has.
        groups = self._form_groups(request, chosen)

        @jax.jit  # so that `eval_shape` and `scan` below share one trace
        def run_group(group: Array, memories: PyTree) -> tuple[Reply, Array]:
            return self._run_group(request, group, memories)

        def add_group(carry: PyTree, group: Array) -> tuple[PyTree, tuple[Calls, PyTree]]:
            """Run one group, and record the finite replies of its clients of positive weight. Ignore all others."""
            message_sum, losses, memories = carry
            replies, is_finite = run_group(group, memories)
            is_client = group < self.num_clients  # and not padding
            is_counted = is_finite & is_client & (weights[group] > 0)

            # Either keep each message, with zeros for those that are ignored, or add them to the weighted sum.
            kept_messages = None
            if request.is_stacked:
                zeros = arrays.zeros_like(replies.message)
                kept_messages = jax.vmap(arrays.select_tree)(is_counted, replies.message, zeros)
            else:
                group_weights = jnp.where(is_counted, weights[group], 0)
                message_sum = _add_weighted_messages(message_sum, group_weights, replies.message)

            indices = jnp.where(is_counted, group, self.num_clients)  # an index out of range drops the write
            losses = losses.at[indices].set(jnp.asarray(replies.value).astype(dtype), mode="drop")
            memories = jax.tree.map(lambda a, new: a.at[indices].set(new, mode="drop"), memories, replies.memory)
            calls = jax.tree.map(lambda count: count * is_client, replies.calls)
            return (message_sum, losses, memories), (calls, kept_messages)

        zero_sum = None  # A stacked request needs no sum.
        if not request.is_stacked:
            reply_shapes, _ = jax.eval_shape(run_group, groups[0], initial_memories)
            zero_sum = _make_zero_sum(reply_shapes.message, dtype)
        initial_carry = zero_sum, jnp.full(self.num_clients, jnp.nan, dtype), initial_memories

        # The first tuple is accumulated over the groups, and the second is stacked by group. Of `message_sum` and
        # `kept_messages`, one is always None.
        (message_sum, losses, memories), (calls, kept_messages) = jax.lax.scan(add_group, initial_carry, groups)

        combined = _merge_groups(kept_messages, len(chosen)) if request.is_stacked else message_sum
        return request.compress_message(combined), losses, counts_as_int32(jax.tree.map(jnp.sum, calls)), memories

    def _form_groups(self, request: Request, chosen: Array) -> Int[Array, "groups size"]:
        """Divide the chosen clients into groups of equal size, each of which fits in memory at once.

        Return a row of client numbers for each group. Empty places at the end get the number `self.num_clients`, which
        no client has.
        """
        memory_entries = sum(stacked[0].size for stacked in jax.tree.leaves(self.state.clients))
        entries_per_client = trees.flat_size(self.state.x) + memory_entries
        max_size = min(max(_MAX_GROUP_ENTRIES // entries_per_client, 1), _MAX_GROUP_SIZE)

        group_count = math.ceil(len(chosen) / max_size)
        if not request.can_repeat_client:  # An empty place would run a client again, so the groups must be full.
            while len(chosen) % group_count:
                group_count += 1
        empty_places = -len(chosen) % group_count
        padded = jnp.pad(chosen, (0, empty_places), constant_values=self.num_clients)
        return padded.reshape(group_count, -1)

    def _run_group(self, request: Request, group: Array, memories: PyTree) -> tuple[Reply, Array]:
        """Run a request on a group of clients side by side. Return their replies, and whether each is finite."""

        def run_client(number: Array) -> tuple[Reply, Array]:
            client = make_client(self.problem, number, self.round)
            return request.reply(client, jax.tree.map(lambda a: a[number], memories))

        if len(group) > 1:
            return jax.vmap(run_client)(group)
        return jax.tree.map(lambda a: a[None], run_client(group[0]))


def make_client(problem: Sharded, number: Count, round_: Count) -> Client:
    """Return the worker with this number as a `Client` in the given round."""
    data = jax.tree.map(lambda a: jnp.asarray(a)[number], problem.data)
    return Client(problem, data, cast(Array, number), cast(Array, round_))


def _weighted_sum(weights: Array, stacked: Array, template: Array) -> Array:
    """Compute Σ wᵢ aᵢ in the dtype of `template`. A weight of 0 hides even NaN."""
    # The terms are written out, because XLA sums slowly over a leading axis.
    total = jnp.zeros_like(template)
    for weight, term in zip(weights.astype(template.dtype), stacked, strict=True):
        total = total + jnp.where(weight != 0, weight * term, 0)
    return total


class Federation(Method):
    """A method with a server. A subclass defines `round` and the tasks of its clients; all else has a default."""

    random: ClassVar[bool] = True
    weighs: ClassVar[bool] = True

    def init_server_memory(self, problem: Sharded, x: PyTree, key: Array) -> PyTree:
        """Return the server's initial memory. It may use the sizes and shapes of the data, not their values."""
        return None

    def init_client_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        """Return a client's initial memory."""
        return None

    def init_errors(self, client: Client, x: PyTree, key: Array) -> list[PyTree] | None:
        """Return the initial errors of a client's codec, or None without error feedback."""
        return None

    def init_stored_memory(self, client: Client, x: PyTree, key: Array) -> PyTree:
        """Return all that a client stores at the start: its memory, and any errors of its codec."""
        memory = self.init_client_memory(client, x, key)
        errors = self.init_errors(client, x, key)
        return memory if errors is None else FeedbackMemory(memory, errors)

    def init_change_sums(self, problem: Sharded, x: PyTree) -> PyTree:
        """Return zeros for the sum of each client's changes, if the server needs that for `update_running_mean`."""
        return None

    def forget_unsent(self, memory: PyTree, unsent: PyTree) -> PyTree:
        """Return a client's memory, given the part of its message's last change that a codec has lost for good."""
        return memory

    def round(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Run one round; return the next model and the server's memory. Every round must make the same requests."""
        raise NotImplementedError

    def update_log(self, server: PyTree) -> UpdateLog | None:
        """Return the last compact update, if the clients rebuild the model from these; else None."""
        return None

    def replay_update(self, x: PyTree, carried: PyTree, update: PyTree) -> tuple[PyTree, PyTree]:
        """Apply a compact update to a model. Return the new model, and the state for the next update."""
        raise NotImplementedError

    def for_deployment(self) -> Federation:
        """Return the method with its defaults for real machines."""
        return self

    def finish(self, network: Network, x: PyTree, server: PyTree, key: Array) -> tuple[PyTree, PyTree]:
        """Do what is needed once after the last round; return the model and the server's memory."""
        return x, server

    def personal_model(self, client: Client, memory: PyTree, x: PyTree, server: PyTree) -> PyTree:
        """Return a client's personal model at the end, or None if all use the common one."""
        return None

    def remarks(self, problem: Sharded, state: FederationState) -> tuple[str, ...]:
        """Return sentences about the finished run, which its summary shows."""
        return ()

    def describe_doubts(self) -> tuple[str, ...]:
        """Return warnings about the method's settings, which the result of a run repeats."""
        return ()

    def check(self, problem: Problem, x: PyTree) -> None:
        if cast(Sharded, problem).workers.mesh is not None:
            raise InputError(
                "mesh", got="one", expected=f"None: {self.name} runs on real machines by fallline.compat.flower"
            )

    def init_memory_of_client(self, problem: Sharded, x: PyTree, number: Count, key: Array) -> PyTree:
        """Return the initial memory of the client with this number, given the key of `init`."""
        key = jax.random.fold_in(jax.random.split(key)[1], number)
        return trees.drop_weak_types(self.init_stored_memory(make_client(problem, number, jnp.int32(0)), x, key))

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> FederationState:
        """Create the memories of the server and of all clients, and set the counters to zero."""
        assert isinstance(problem, Sharded) and key is not None
        client_count = problem.workers.count
        zero = jnp.zeros((), trees.real_dtype(x))
        return FederationState(
            x=x,
            calls=counts_as_int32(Calls(local_gradient=0, local_value=0)),
            batch_value=zero,
            rounds=jnp.int32(0),
            bytes_up=zero,
            bytes_down=zero,
            # The server takes the first of two subkeys. `init_memory_of_client` splits `key` itself, and takes the
            # second.
            server=trees.drop_weak_types(self.init_server_memory(problem, x, jax.random.split(key)[0])),
            clients=jax.vmap(lambda client_number: self.init_memory_of_client(problem, x, client_number, key))(
                jnp.arange(client_count)
            ),
            missed_requests=jnp.zeros(client_count, jnp.int32),
            unanswered=jnp.zeros(client_count, bool),  # who was asked since any client last replied
            change_sums=self.init_change_sums(problem, x),
        )

    def run_phase(
        self, part: str, problem: Sharded, state: FederationState, key: Array, network: Callable[..., Network] = Network
    ) -> FederationState:
        """Run one phase of the method, and return the new state.

        **Arguments:**
        - `part`: the phase, `"round"` for a round of training, or `"finish"` for the phase after the last round.
        - `network`: a function that builds the connection to the clients. By default the clients are simulated.
        """
        server_key, client_key = split_keys(key, 2)
        is_round = part == "round"
        phase_function = self.round if is_round else self.finish

        # Each request updates the clients' memories and the counters in `connection.state`.
        connection = network(problem, state, client_key)
        new_model_and_memory = phase_function(connection, state.x, state.server, server_key)

        # If some request got no reply at all, the server keeps its previous model and memory. The cast keeps their
        # dtypes.
        old_model_and_memory = (state.x, state.server)
        x, server_memory = arrays.cast_like(
            arrays.select_tree(connection.was_answered, new_model_and_memory, old_model_and_memory),
            old_model_and_memory,
        )

        # A diverged model makes all replies non-finite, and these count as missing. `unanswered` marks the clients that
        # were asked since the last usable reply. The run has diverged if all clients, or many, are marked.
        xp = connection.xp  # This is NumPy for a PyTorch model, and otherwise `jax.numpy`.
        unanswered_count = xp.sum(connection.state.unanswered)
        has_diverged = unanswered_count >= xp.minimum(xp.sum(problem.weights > 0), _MAX_UNANSWERED)
        new_state = dataclasses.replace(
            connection.state,
            x=x,
            server=server_memory,
            rounds=state.rounds + is_round,
            batch_value=xp.where(has_diverged, xp.nan, 0),  # NaN reports the divergence to the loop.
        )

        # A compiled JAX loop needs the whole state to keep its dtypes.
        return trees.cast_like(new_state, state) if xp is jnp else new_state

    def step(self, problem: Problem, state: FederationState, *, key: Array | None) -> FederationState:
        assert isinstance(problem, Sharded) and key is not None
        return self.run_phase("round", problem, state, key)

    def cause(self, problem: Problem, state: FederationState, *, key: Array | None) -> str:
        return "the replies of the clients, or the losses of most of them, are not finite"

    def answer(self, problem: Problem, state: FederationState, key: Array) -> Answer:
        assert isinstance(problem, Sharded)
        final_state, personal_models = _finish(self, problem, state, key)
        state = dataclasses.replace(final_state, clients=state.clients)
        return Answer(state.x, personal_models, state, self.remarks(problem, state), self.describe_doubts())


@jit_run_once
@optimized_for_cpu
def _finish(method: Federation, problem: Sharded, state: FederationState, key: Array) -> tuple[FederationState, PyTree]:
    """Run the method's `finish`. Return the state, without a copy of the clients' memories, and the personal models."""
    final_state = method.run_phase("finish", problem, state, key)

    def personal_model(number_and_memory: tuple[Array, PyTree]) -> PyTree:
        number, memory = number_and_memory
        client = make_client(problem, number, final_state.rounds)
        return method.personal_model(client, rule_memory(memory), final_state.x, final_state.server)

    models = jax.lax.map(personal_model, (jnp.arange(problem.workers.count), state.clients))
    return dataclasses.replace(final_state, clients=None), models
