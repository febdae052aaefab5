"""Compressed gradients for PyTorch's `DistributedDataParallel`, as communication hooks.

```python
from fallline.compat import ddp

model = torch.nn.parallel.DistributedDataParallel(module)
hook = ddp.double_squeeze(model)  # or ddp.top_k(model, 0.01), or ddp.majority_vote(model)
```

After `backward`, each parameter's `grad` holds the decoded aggregate, and any optimizer can step. With SGD the iterates
are those of the methods of `fallline.distributed`, whose codecs do the work, on the host.

The gradients of all buckets are encoded as one vector, in the order of the parameters. So the result does not depend
on DDP's buckets, but the exchange begins only when the backward pass has ended.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.errors import InputError, check_fraction
from ..core.models.tensors import as_tensor, pytorch
from ..core.setup import check_key
from ..distributed.aggregators import Aggregator, Majority, Mean
from ..distributed.codecs import Codec, Signs, TopK
from ..distributed.feedback import ErrorFeedback
from ..distributed.round import codec_of
from ..distributed.wire import from_words, to_words
from .local_steps import CO2

__all__ = ["CO2", "CompressionHook", "double_squeeze", "majority_vote", "top_k"]

Link = Codec | ErrorFeedback


class _Stages(eqx.Module):
    """The three computations of a step, between which words are exchanged. A last word says whether all was finite."""

    uplink: Link
    aggregator: Aggregator
    downlink: Link | None
    beta: float | None
    blocks: int
    piece: int

    @eqx.filter_jit
    def send(self, gradient: Array, memory: Any, key: Array) -> tuple[Array, Any]:
        blocks = gradient.reshape(self.blocks, self.piece)
        if self.beta is not None:
            blocks = memory = self.beta * memory + (1 - self.beta) * blocks
        words, memory = jax.vmap(functools.partial(_encoded, self.uplink))(
            blocks, memory, jax.random.split(key, self.blocks)
        )
        return jnp.column_stack([words, jnp.isfinite(blocks).all(axis=1)]), memory

    @eqx.filter_jit
    def serve(self, words: Any, memory: Any, inside: Any, key: Array) -> tuple[Array, Any]:
        """The aggregate of one block, encoded if there is a downlink. Only its first entries are `inside` the model."""
        payloads = jax.vmap(lambda row: self._payload(self.uplink, row))(words)
        is_inside = jnp.arange(self.piece) < inside
        mean = jnp.where(is_inside, self.aggregator.of_payloads(payloads, codec_of(self.uplink), self.piece), 0)
        if self.downlink is None:
            return mean, None
        sent, memory = _encoded(self.downlink, mean.astype(jnp.float32), memory, key)
        return jnp.append(sent, words[:, -1].min()), None if memory is None else jnp.where(is_inside, memory, 0)

    @eqx.filter_jit
    def receive(self, words: Any) -> Array:
        assert (link := self.downlink) is not None
        return jax.vmap(lambda row: link.decode(self._payload(link, row), self.piece))(words).ravel()

    def _payload(self, link: Link, words: Array) -> PyTree:
        like = jax.eval_shape(lambda: codec_of(link).encode(jnp.zeros(self.piece, jnp.float32), key=jax.random.key(0)))
        return from_words(words, like)


def _encoded(link: Link, v: Array, memory: Any, key: Array) -> tuple[Array, Any]:
    if isinstance(link, ErrorFeedback):
        payload, memory = link.encode(v, memory, key=key)
        return to_words(payload), memory
    return to_words(link.encode(v, key=key)), memory


class CompressionHook:
    """A registered hook. Each process saves and loads its own `state_dict`, which has its error feedback or momentum.

    With a downlink, each process aggregates one slice of the coordinates, as in `Round(exchange="sliced")`; without
    one, it receives all payloads. If a gradient is not finite anywhere, all get NaN and the state stays as it was.

    **Attributes:** `steps`; `bytes_sent`, the payloads that this process has sent to the others.

    **Raises:** `InputError` for a model that is no `DistributedDataParallel`, or has complex parameters.
    """

    def __init__(
        self,
        model: Any,
        uplink: Link,
        aggregator: Aggregator,
        downlink: Link | None,
        beta: float | None = None,
        key: Array | int = 0,
    ):
        torch = self._torch = pytorch()
        if not isinstance(model, torch.nn.parallel.DistributedDataParallel):
            raise InputError("model", type(model).__name__, "a torch.nn.parallel.DistributedDataParallel")
        key = check_key(key, "a random codec")
        self._group, self._places, self._size = model.process_group, dict[Any, slice](), 0
        for name, p in model.module.named_parameters():
            if p.is_complex():
                raise InputError("model", f"complex parameters in {name}", "real ones")
            if p.requires_grad and name not in model.parameters_to_ignore:
                self._places[p], self._size = slice(self._size, self._size + p.numel()), self._size + p.numel()
        self._count, self._rank = self._group.size(), self._group.rank()
        blocks = 1 if downlink is None else self._count
        piece = -(-self._size // blocks)
        codec_of(uplink).nbytes(piece)  # raises an error if the codec does not fit the size
        self._stages = _Stages(uplink, aggregator, downlink, beta, blocks, piece)
        self._gradient, self._waiting = torch.zeros(blocks * piece, dtype=torch.float32, device="cpu"), list[Any]()
        self._up = jnp.zeros((blocks, piece), jnp.float32)
        self._down = jnp.zeros(piece, jnp.float32) if isinstance(downlink, ErrorFeedback) else None
        self._key, self.steps, self.bytes_sent = jax.random.fold_in(key, self._rank), 0, 0
        model.register_comm_hook(None, lambda _, bucket: self._on_bucket(bucket))

    def state_dict(self) -> dict[str, Any]:
        """The state of this process, as tensors and numbers."""
        memories = {"up": self._up, "down": self._down}
        tensors = {name: None if a is None else as_tensor(a).clone() for name, a in memories.items()}
        return {**tensors, "steps": self.steps, "bytes_sent": self.bytes_sent, "rank": self._rank}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a `state_dict`. **Raises:** `InputError` for that of another rank, model or method."""
        forms = [(s["rank"], tuple(s["up"].shape), s["down"] is None) for s in (state, self.state_dict())]
        if forms[0] != forms[1]:
            got, expected = (f"that of rank {rank}, of shape {shape}" for rank, shape, _ in forms)
            raise InputError("state", got, f"{expected}, of the same method")
        self._up, self._down = (None if state[n] is None else jnp.array(state[n].cpu().numpy()) for n in ("up", "down"))
        self.steps, self.bytes_sent = state["steps"], state["bytes_sent"]

    def _on_bucket(self, bucket: Any) -> Any:
        buffer = bucket.buffer()
        future = self._torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)
        pieces = buffer.split([p.numel() for p in bucket.parameters()])
        views = [(self._places[p], piece) for p, piece in zip(bucket.parameters(), pieces, strict=True)]
        for place, piece in views:
            self._gradient[place].copy_(piece)
        self._waiting.append((future, buffer, views))
        if bucket.is_last():
            aggregate, waiting, self._waiting = self._exchange(buffer.device), self._waiting, []
            for done, filled, views in waiting:
                for place, piece in views:
                    piece.copy_(aggregate[place])
                done.set_result(filled)
        return future

    def _exchange(self, device: Any) -> Any:
        stages, (own, served) = self._stages, jax.random.split(jax.random.fold_in(self._key, self.steps))
        words, up = stages.send(self._gradient.numpy(), self._up, own)
        if stages.downlink is None:
            words = self._collect(words[0], device)
            aggregate, down = stages.serve(words, None, np.int32(self._size), served)
        else:
            inside = np.int32(np.clip(self._size - self._rank * stages.piece, 0, stages.piece))
            answer, down = stages.serve(self._collect(words, device), self._down, inside, served)
            aggregate = stages.receive(words := self._collect(answer, device))
        if not words[:, -1].all():
            return self._torch.full_like(self._gradient, np.nan)
        if padding := up.size - self._size:
            up = _without_padding(up, padding)
        self._up, self._down, self.steps = up, down, self.steps + 1
        return as_tensor(aggregate)

    def _collect(self, words: Array, device: Any) -> np.ndarray:
        """A row from each process: its vector of words, or the row of its matrix that is meant for this process."""
        torch = self._torch
        sent = torch.tensor(np.asarray(words).view(np.int32), device=device)
        received = sent.new_empty(self._count, sent.shape[-1])
        if sent.ndim == 1:
            torch.distributed.all_gather(list(received), sent, group=self._group)
        else:
            torch.distributed.all_to_all_single(received, sent, group=self._group)
        self.bytes_sent += 4 * sent.shape[-1] * (self._count - 1)
        return received.cpu().numpy().view(np.uint32)


@functools.partial(jax.jit, static_argnums=1, donate_argnums=0)
def _without_padding(blocks: Array, padding: int) -> Array:
    return blocks.ravel().at[-padding:].set(0).reshape(blocks.shape)


def majority_vote(model: Any, beta: float = 0.9) -> CompressionHook:
    """signSGD or Signum with majority vote: one bit for each parameter in both directions, and gradients of ±1.

    Use `torch.optim.SGD` without momentum, and a learning rate as small as for Adam. A gradient of 0 votes for +1, so
    freeze embeddings whose rows are rarely used. See `fallline.distributed.sign_sgd_majority_vote`.

    **Arguments:** `model` — a `DistributedDataParallel`; `beta` — the momentum of each process, 0 for signSGD.
    """
    check_fraction("beta", beta)
    return CompressionHook(model, Signs("none"), Majority(), Signs("none"), float(beta))


def top_k(model: Any, density: float = 0.01) -> CompressionHook:
    """Top-k with error feedback: each process sends this fraction of the entries, 8 bytes each, to all others.

    With SGD at a constant learning rate this is `fallline.distributed.topk_sparsified`.
    """
    return CompressionHook(model, ErrorFeedback(TopK(density=density)), Mean(), None)


def double_squeeze(model: Any, codec: Codec | None = None, *, key: Array | int = 0) -> CompressionHook:
    """DoubleSqueeze: compression with error feedback in both directions; see `fallline.distributed.double_squeeze`.

    **Arguments:** `codec` — one of `fallline.distributed`, by default `Signs("l2")`; `key` — for a random codec.
    """
    feedback = ErrorFeedback(Signs("l2") if codec is None else codec)
    return CompressionHook(model, feedback, Mean(), feedback, key=key)
