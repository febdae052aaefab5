"""The way of the clients' changes to the server: through a codec, past an attack, into an aggregator.

    client i:   payload_i = Q(Δ_i + e_i),   e_i ← Δ_i + e_i − payload_i        e_i = 0 without error feedback
    server:     Δ = aggregator(payload_1, …, payload_s)                        over those who replied

A *change* is any part of a client's message that has the form of the model. Each is encoded on its own. Other parts,
such as FedNova's number of steps, travel as they are, and are combined by their median if the aggregator is robust.

A client's tensors are encoded on their device. The server aggregates in JAX for both libraries.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Int, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays import trees
from ...core.arrays._keys import fold_into_key, numpy_seed_from_key
from ...core.compilation.compiling import jit_run_once
from ...core.errors import InputError
from ...core.models.tensors import as_array, as_tensor, import_torch, is_tensor
from ...parts._number_types import Count
from .._torch_codecs import make_device_codec
from ..aggregators import Aggregator, Median
from ..attacks import Attack, Place
from ..cluster.workers import sum_in_fixed_order
from ..codecs import Codec

__all__ = ["FeedbackMemory", "Uplink", "rule_memory", "unflatten_change"]

_KEY_TAG = 0x75706C  # folded into a key, so that a task draws what it would draw without a codec or an attack


class FeedbackMemory(NamedTuple):
    """What a client with error feedback remembers: the memory of its `rule`, and the `errors` of its changes."""

    rule: PyTree
    errors: list[PyTree]


def rule_memory(memory: PyTree) -> PyTree:
    """Return a client's memory without the errors of its codec."""
    return memory.rule if isinstance(memory, FeedbackMemory) else memory


class _Change(NamedTuple):
    """Marks a change in a message. Its `content` is a payload, and on the server a vector."""

    content: PyTree


def _is_change(part: PyTree) -> bool:
    return isinstance(part, _Change)


class Uplink(eqx.Module):
    """A codec, an aggregator and an attack. None stands for no compression, the weighted mean, and no attack."""

    codec: Codec | None
    aggregator: Aggregator | None
    attack: Attack | None
    has_feedback: bool = eqx.field(static=True)

    def check(self, x: PyTree, client_count: int, sampled: int) -> None:
        """Raise `InputError` if a part does not fit the model, or rounds of `sampled` clients."""
        size = arrays.flat_size(x)
        if self.codec is not None:
            self.codec.nbytes(size)  # raises an error if the codec does not fit the size
        if self.aggregator is not None:
            self.aggregator.check(sampled)
        if self.attack is not None:
            self.attack.check(size)
            self.attack.check_tolerated(self.aggregator, client_count, sampled)

    def init_errors(self, message: PyTree, x: PyTree) -> list[PyTree]:
        """Return a client's errors before its first message of this form."""
        changes = filter(_is_change, jax.tree.leaves(_mark_changes(message, x), _is_change))
        return [arrays.zeros_like(_promote(change.content)) for change in changes]

    def send(self, message: PyTree, x: PyTree, errors: list[PyTree] | None, key: Array) -> tuple[PyTree, list[PyTree]]:
        """Encode the changes in a message, each with its old error. Return what travels, and the new errors."""
        new_errors = []

        def encode(part: PyTree) -> PyTree:
            if not _is_change(part):
                return part if is_tensor(part) else arrays.small_array_namespace(x).asarray(part)
            number = len(new_errors)
            vector = part.content if errors is None else part.content + errors[number]
            payload, error = _encode(self.codec, vector, key, number)
            new_errors.append(error)
            return _Change(payload)

        return jax.tree.map(encode, _mark_changes(message, x), is_leaf=_is_change), new_errors

    def receive(
        self, messages: PyTree, clients: Int[Array, " s"], weights: Array, sums: Array | None, x: PyTree, key: Array
    ) -> tuple[PyTree, Array, Array | None, PyTree]:
        """Decode the stacked messages of some clients, let the attackers replace theirs, and aggregate them.

        **Arguments:**
        - `clients`: the numbers of the senders, in ascending order.
        - `weights`: for all clients, and 0 for any that has not replied.
        - `sums`: for all clients, the sum of the last change of each message so far; or None.

        Return the aggregate in the form of a message, the weights with 0 for those whose changes are not finite, the
        new sums, and their aggregate in the form of the model.
        """
        parts, layout = jax.tree.flatten(messages, _is_change)
        stacks = []
        for number, part in enumerate(parts):
            if not _is_change(part):
                stacks.append(arrays.to_numpy(part))
                continue
            vectors = _decode(self.codec, part.content, x)
            if self.attack is not None:
                attack_key = fold_into_key(key, _KEY_TAG + number)
                vectors = self._replace_by_forgeries(self.attack, vectors, clients, weights, x, attack_key)
            stacks.append(_Change(vectors))
        results, weights, sums, of_sums = _call_beside(x, _aggregate, self.aggregator, stacks, clients, weights, sums)

        def restore(result: PyTree, part: PyTree) -> PyTree:
            if _is_change(part):
                return unflatten_change(result, x)
            return arrays.convert_like(result, part) if is_tensor(part) else result

        aggregate = layout.unflatten(map(restore, results, parts))
        return aggregate, weights, sums, None if sums is None else unflatten_change(of_sums, x)

    def _replace_by_forgeries(
        self, attack: Attack, vectors: Array, clients: Array, weights: Array, x: PyTree, key: Array
    ) -> Float[Array, "s m"]:
        """Replace the attackers' rows by their forged changes, which pass through the codec too."""
        xp = arrays.small_array_namespace(x)
        first = max(len(clients) - attack.byzantine, 0)  # No attacker comes before this row.
        forged = _call_beside(x, _forge, attack, vectors, clients, weights, arrays.to_numpy(_flatten(x)), key)[first:]
        if xp is jnp:
            payloads, _ = jax.vmap(lambda row, i: _encode(self.codec, row, key, i))(forged, jnp.arange(len(forged)))
        else:
            payloads = np.stack([_encode(self.codec, row, key, i)[0] for i, row in enumerate(as_tensor(forged))])
        is_attacker = clients[first:, None] >= len(weights) - attack.byzantine
        last_rows = xp.where(is_attacker, _decode(self.codec, payloads, x), vectors[first:])
        return xp.concatenate([vectors[:first], last_rows])


def _mark_changes(message: PyTree, x: PyTree) -> PyTree:
    """Replace each part of a message that has the form of the model by a `_Change` with its entries as a vector."""
    model_leaves, model_structure = jax.tree.flatten(x)

    def has_model_form(part: PyTree) -> bool:
        leaves, structure = jax.tree.flatten(part)
        return structure == model_structure and list(map(np.shape, leaves)) == list(map(np.shape, model_leaves))

    parts, layout = jax.tree.flatten(message, has_model_form)
    marked = [_Change(_flatten(part)) if has_model_form(part) else part for part in parts]
    if not any(map(_is_change, marked)):
        expected = "one with a part in the form of the model, on which codec, aggregator and attack can act"
        raise InputError("make_client_message", got="a message without a change", expected=expected)
    return layout.unflatten(marked)


def _flatten(change: PyTree) -> PyTree:
    if not arrays.has_tensors(change):
        return trees.flatten(change)
    return import_torch().cat([leaf.reshape(-1) for leaf in jax.tree.leaves(change)])


def unflatten_change(vector: PyTree, x: PyTree) -> PyTree:
    """Cut a vector into the form of the model."""
    if not arrays.has_tensors(x):
        return trees.unflatten(vector, x)
    leaves, structure = jax.tree.flatten(x)
    pieces = (vector if is_tensor(vector) else as_tensor(vector)).split([leaf.numel() for leaf in leaves])
    return structure.unflatten([piece.view(leaf.shape).to(leaf) for piece, leaf in zip(pieces, leaves, strict=True)])


def _promote(vectors: PyTree) -> PyTree:
    """Give vectors at least 32 bits, which those of PyTorch have already. Sums in 16 bits would lose small terms."""
    return vectors if is_tensor(vectors) else vectors.astype(jnp.promote_types(vectors.dtype, jnp.float32))


def _encode(codec: Codec | None, vector: PyTree, key: Array, number: Count) -> tuple[PyTree, PyTree]:
    """Return the payload of a vector, and its error. A tensor's payload is an array of NumPy."""
    if codec is None:
        return arrays.to_numpy(vector), None
    if not is_tensor(vector):
        return codec.encode_with_residual(_promote(vector), key=jax.random.fold_in(key, _KEY_TAG + number))
    seed = zlib.crc32(f"{numpy_seed_from_key(key)} codec {number}".encode()) if codec.random else 0
    device_codec = make_device_codec(codec, len(vector))
    single = vector.float()
    words = device_codec.encode(single, seed)
    return as_array(words), vector - device_codec.decode(words, import_torch().empty_like(single))


def _decode(codec: Codec | None, payloads: PyTree, x: PyTree) -> PyTree:
    """Return the vectors of stacked payloads. Beside tensors they are NumPy's."""
    size = arrays.flat_size(x)
    if codec is None:
        return payloads
    if not arrays.has_tensors(x):
        return jax.vmap(lambda payload: codec.decode(payload, size))(payloads)

    device_codec = make_device_codec(codec, size)
    vectors = np.empty((len(payloads), size), np.float32)
    for words, vector in zip(as_tensor(payloads), as_tensor(vectors), strict=True):
        try:
            device_codec.decode(words, vector)
        except IndexError, RuntimeError:  # A broken node may send indices out of range.
            vector.fill_(np.nan)
    return vectors.astype(arrays.real_dtype(x), copy=False)


def _call_beside(x: PyTree, function: Callable[..., PyTree], *arguments: PyTree) -> PyTree:
    """Call a function of JAX. Beside a model of tensors it computes in their precision, and returns NumPy's arrays."""
    if not arrays.has_tensors(x):
        return function(*arguments)
    with jax.enable_x64(arrays.real_dtype(x) == np.float64):
        return jax.device_get(function(*arguments))


@jit_run_once  # It runs in each round, but costs little beside the clients' steps.
def _aggregate(
    aggregator: Aggregator | None, stacks: list[PyTree], clients: Array, weights: Array, sums: Array | None
) -> tuple[list[Array], Array, Array | None, Array | None]:
    """Combine each stacked part of the messages. See `Uplink.receive` for the other results."""
    changes = [_promote(stack.content) for stack in stacks if _is_change(stack)]
    is_finite = jnp.stack([jnp.isfinite(vectors).all(axis=1) for vectors in changes]).all(axis=0)
    sender_weights = jnp.where(is_finite, weights[clients], 0)

    def combine(stack: PyTree) -> Array:
        if _is_change(stack):
            return _combine(aggregator, _promote(stack.content), sender_weights)
        rows = _promote(stack).reshape(len(clients), -1)
        return _combine(None if aggregator is None else Median(), rows, sender_weights).reshape(stack.shape[1:])

    aggregate_of_sums = None
    if sums is not None:
        sums = sums.at[clients].add(jnp.where(sender_weights[:, None] > 0, changes[-1], 0))
        was_heard = (sums != 0).any(axis=1)
        aggregate_of_sums = _combine(aggregator, sums, was_heard)
    return list(map(combine, stacks)), weights.at[clients].set(sender_weights), sums, aggregate_of_sums


def _combine(aggregator: Aggregator | None, vectors: Float[Array, "s m"], weights: Array) -> Float[Array, " m"]:
    """Combine the vectors that have a weight. Only the mean, for which `aggregator` is None, follows the weights."""
    is_present = weights > 0
    if aggregator is None:
        fractions = (weights / weights.sum()).astype(vectors.dtype)
        return sum_in_fixed_order(jnp.where(is_present[:, None], fractions[:, None] * vectors, 0))
    return jax.lax.cond(
        is_present.all(),
        lambda: aggregator(vectors),
        lambda: jnp.where(is_present.any(), aggregator.of_present(vectors, is_present), 0),
    )


@jit_run_once
def _forge(attack: Attack, vectors: Array, clients: Array, weights: Array, x: Array, key: Array) -> Float[Array, "s m"]:
    """Return the vectors of the clients, with those of the attackers replaced. These come last."""
    honest_count = len(weights) - attack.byzantine
    is_attacker = clients >= honest_count

    # The mean of the honest replies stands in for an honest client without one.
    is_heard = (weights[clients] > 0) & ~is_attacker
    vectors = jnp.where((is_heard | is_attacker)[:, None], vectors, _combine(None, vectors, is_heard))

    def forge_last(count: int) -> Array:
        honest, own = jnp.split(vectors, [len(vectors) - count])
        forged = attack.say(honest if len(honest) else own, own, Place(x, key, first_index=0)) if count else own
        return jnp.concatenate([honest, jnp.broadcast_to(forged, own.shape).astype(vectors.dtype)])

    # An attack needs static shapes, so there is a branch for each number of attackers that a sample may have.
    counts = range(max(len(vectors) - honest_count, 0), min(attack.byzantine, len(vectors)) + 1)
    return jax.lax.switch(is_attacker.sum() - counts[0], [functools.partial(forge_last, count) for count in counts])
