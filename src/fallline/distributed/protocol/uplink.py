"""The way of the clients' changes to the server: through a codec, past an attack, into an aggregator.

    client i:   payload_i = Q(Δ_i + e_i),   e_i ← Δ_i + e_i − payload_i        e_i = 0 without error feedback
    server:     Δ = aggregator(payload_1, …, payload_s)                        over those who replied

A *change* is any part of a client's message that has the form of the model. Each is encoded on its own. Other parts,
such as FedNova's number of steps, travel as they are, and are combined by their median if the aggregator is robust.

A client's tensors are encoded on their device. The server aggregates in JAX for both libraries.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays import trees
from ...core.arrays._keys import fold_into_key, numpy_seed_from_key
from ...core.compilation.compiling import jit_adaptive_effort
from ...core.errors import InputError
from ...core.models.tensors import as_array, as_tensor, import_torch, is_tensor
from .._torch_codecs import make_device_codec
from ..aggregators import Aggregator, Median
from ..attacks import Attack, Place
from ..cluster.workers import sum_in_fixed_order
from ..codecs import Codec

__all__ = ["FeedbackMemory", "Uplink", "rule_memory"]


class FeedbackMemory(NamedTuple):
    """What a client with error feedback remembers: the memory of its `rule`, and the `errors` of its changes."""

    rule: PyTree
    errors: list[PyTree]


def rule_memory(memory: PyTree) -> PyTree:
    """Return a client's memory without the errors of its codec."""
    return memory.rule if isinstance(memory, FeedbackMemory) else memory


class _Encoded(NamedTuple):
    """The place of a change in a message."""

    payload: PyTree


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

    # ---- a client

    def init_errors(self, message: PyTree, x: PyTree) -> list[PyTree]:
        """Return the errors before the first message of this form."""
        parts, _, change_indices = _split_message(message, x)
        return [arrays.zeros_like(_promote(_flatten(parts[index]))) for index in change_indices]

    def send(self, message: PyTree, x: PyTree, errors: list[PyTree] | None, key: Array) -> tuple[PyTree, list[PyTree]]:
        """Encode the changes in a message, each with its old error. Return what travels, and the new errors."""
        parts, layout, change_indices = _split_message(message, x)
        new_errors = []
        for number, index in enumerate(change_indices):
            vector = _flatten(parts[index])
            if errors is not None:
                vector = vector + errors[number]
            payload, error = _encode(self.codec, vector, fold_into_key(key, number))
            parts[index] = _Encoded(payload)
            new_errors.append(error)

        xp = arrays.small_array_namespace(x)
        sent = jax.tree.map(lambda a: a if is_tensor(a) else xp.asarray(a), layout.unflatten(parts))
        return sent, new_errors

    # ---- the server

    def receive(
        self, messages: PyTree, clients: Int[Array, " s"], weights: Float[Array, " n"], x: PyTree, key: Array
    ) -> tuple[PyTree, Float[Array, "s m"], Bool[Array, " s"]]:
        """Decode the stacked messages of some clients, let the attackers replace theirs, and aggregate them.

        `clients` has the senders' numbers in ascending order. `weights` is 0 for any client that has not replied.

        Return the aggregate in the form of a message, the last change of each sender, and whose changes are finite.
        """
        parts, layout = jax.tree.flatten(messages, is_leaf=lambda part: isinstance(part, _Encoded))
        xp = arrays.small_array_namespace(x)
        has_replied = xp.asarray(weights)[clients] > 0

        changes = {}
        is_counted = has_replied
        for index, part in enumerate(parts):
            if isinstance(part, _Encoded):
                vectors = _decode(self.codec, part.payload, x)
                if self.attack is not None:
                    attack_key = fold_into_key(key, index)
                    vectors = self._attack(vectors, clients, has_replied, len(weights), x, attack_key)
                changes[index] = vectors
                is_counted = is_counted & xp.isfinite(vectors).all(axis=1)

        counted_weights = xp.where(is_counted, xp.asarray(weights)[clients], 0)
        for index, part in enumerate(parts):
            if index in changes:
                parts[index] = unflatten_change(_aggregate(self.aggregator, changes[index], counted_weights), x)
                continue
            rule = None if self.aggregator is None else Median()
            combined = _aggregate(rule, arrays.to_numpy(part).reshape(len(clients), -1), counted_weights)
            combined = combined.reshape(tuple(part.shape[1:]))
            parts[index] = arrays.convert_like(combined, part) if is_tensor(part) else combined
        return layout.unflatten(parts), changes[max(changes)], is_counted

    def add_to_sums(
        self, sums: Float[Array, "n m"], clients: Array, changes: Array, is_counted: Array, x: PyTree
    ) -> tuple[Float[Array, "n m"], PyTree]:
        """Add the counted changes to their clients' sums. Return the sums, and their aggregate as a model."""
        xp = arrays.small_array_namespace(x)
        counted = xp.where(is_counted[:, None], changes, 0)
        if xp is jnp:
            sums = jnp.asarray(sums).at[clients].add(counted)
        else:
            sums = sums.copy()
            sums[clients] += counted
        was_heard = (sums != 0).any(axis=1)
        return sums, unflatten_change(_aggregate(self.aggregator, sums, was_heard.astype(sums.dtype)), x)

    def _attack(
        self, vectors: Array, clients: Array, has_replied: Array, client_count: int, x: PyTree, key: Array
    ) -> Float[Array, "s m"]:
        """Replace the attackers' rows by their forged changes, which pass through the codec too."""
        assert self.attack is not None
        xp = arrays.small_array_namespace(x)
        is_attacker = clients >= client_count - self.attack.byzantine
        first = max(len(clients) - self.attack.byzantine, 0)  # No attacker comes before this row.
        min_count = max(len(clients) - (client_count - self.attack.byzantine), 0)
        model = arrays.to_numpy(_flatten(x))
        forged = _run(_forge, self.attack, vectors, is_attacker, has_replied, min_count, model, key)[first:]

        if self.codec is not None and xp is jnp:
            keys = jax.random.split(key, len(forged))
            payloads, _ = jax.vmap(functools.partial(_encode, self.codec))(forged, keys)
            forged = _decode(self.codec, payloads, x)
        elif self.codec is not None:
            payloads = [_encode(self.codec, as_tensor(row), fold_into_key(key, i))[0] for i, row in enumerate(forged)]
            forged = _decode(self.codec, np.stack(payloads), x)
        return xp.concatenate([vectors[:first], xp.where(is_attacker[first:, None], forged, vectors[first:])])


def _split_message(message: PyTree, x: PyTree) -> tuple[list[PyTree], PyTree, list[int]]:
    """Cut a message into its changes and its other leaves. Return these, the layout, and the changes' indices."""

    def describe(tree: PyTree) -> PyTree:
        leaves, structure = jax.tree.flatten(tree)
        return structure, [tuple(np.shape(leaf)) for leaf in leaves]

    model_form = describe(x)
    parts, layout = jax.tree.flatten(message, is_leaf=lambda part: describe(part) == model_form)
    change_indices = [index for index, part in enumerate(parts) if describe(part) == model_form]
    if not change_indices:
        expected = "one with a part in the form of the model, on which codec, aggregator and attack can act"
        raise InputError("make_client_message", got="a message without a change", expected=expected)
    return parts, layout, change_indices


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


def _encode(codec: Codec | None, vector: PyTree, key: Array) -> tuple[PyTree, PyTree]:
    """Return the payload of a vector, and its error. A tensor's payload is an array of NumPy."""
    if codec is None:
        return arrays.to_numpy(vector), None
    if not is_tensor(vector):
        return codec.encode_with_residual(_promote(vector), key=key)
    device_codec = make_device_codec(codec, len(vector))
    single = vector.float()
    words = device_codec.encode(single, numpy_seed_from_key(key) % 2**32)
    return as_array(words), vector - device_codec.decode(words, import_torch().empty_like(single))


def _decode(codec: Codec | None, payloads: PyTree, x: PyTree) -> Float[Array, "s m"]:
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
        except (IndexError, RuntimeError):  # A broken node may send indices out of range.
            vector.fill_(np.nan)
    return vectors.astype(arrays.real_dtype(x), copy=False)


def _run(function: PyTree, part: Attack | Aggregator | None, vectors: PyTree, *arguments: PyTree) -> PyTree:
    """Call a compiled function of stacked vectors. Those of NumPy keep their library, and their 64 bits."""
    if not isinstance(vectors, np.ndarray):
        return function(part, vectors, *arguments)
    with jax.enable_x64(vectors.dtype == np.float64):
        return np.asarray(function(part, vectors, *arguments))


def _aggregate(aggregator: Aggregator | None, vectors: PyTree, weights: Array) -> PyTree:
    """Combine the vectors that have a weight. Only the mean, for which `aggregator` is None, follows the weights."""
    is_complete = isinstance(weights, np.ndarray) and bool(weights.all())  # This saves compiling the other case.
    return _run(_combine, aggregator, vectors, weights, is_complete)


@jit_adaptive_effort
def _combine(aggregator: Aggregator | None, vectors: Array, weights: Array, is_complete: bool) -> Array:
    vectors = _promote(vectors)
    is_present = weights > 0
    if aggregator is None:
        fractions = (weights / jnp.where(is_present.any(), weights.sum(), 1)).astype(vectors.dtype)
        return sum_in_fixed_order(jnp.where(is_present[:, None], fractions[:, None] * vectors, 0))
    if is_complete:
        return aggregator(vectors)
    combined = jax.lax.cond(
        is_present.all(), lambda: aggregator(vectors), lambda: aggregator.of_present(vectors, is_present)
    )
    return jnp.where(is_present.any(), combined, 0)


@jit_adaptive_effort
def _forge(
    attack: Attack, vectors: Array, is_attacker: Array, has_replied: Array, min_count: int, x: Array, key: Array
) -> Float[Array, "s m"]:
    """Return the vectors with those of the attackers replaced, who come last and are at least `min_count`."""
    # The mean of the honest replies stands in for an honest client without one.
    is_heard = (has_replied & ~is_attacker)[:, None]
    honest_mean = jnp.where(is_heard, vectors, 0).sum(axis=0) / jnp.maximum(is_heard.sum(), 1)
    vectors = jnp.where(is_heard | is_attacker[:, None], vectors, honest_mean.astype(vectors.dtype))

    def forge_last(count: int) -> Array:
        if count == 0:
            return vectors
        honest, own = vectors[:-count], vectors[-count:]
        forged = attack.say(honest if len(honest) else own, own, Place(x, key, first_index=0))
        return jnp.concatenate([honest, jnp.broadcast_to(forged, own.shape).astype(vectors.dtype)])

    # An attack needs static shapes, so there is a branch for each number of attackers that a sample may have.
    counts = range(min_count, min(attack.byzantine, len(vectors)) + 1)
    return jax.lax.switch(is_attacker.sum() - min_count, [functools.partial(forge_last, count) for count in counts])
