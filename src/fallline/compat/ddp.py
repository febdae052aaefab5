"""Training with PyTorch over a slow link: `CO2`, and communication hooks for `DistributedDataParallel`.

```python
from fallline import distributed as fd
from fallline.compat import ddp

optimizer = ddp.CO2(torch.optim.AdamW(module.parameters()), codec=fd.TopK(density=0.04))  # in the place of DDP
```

With Adam take `CO2`, which compresses the changes of the parameters. The hooks compress gradients, and are for SGD:
their error feedback holds gradients back for many steps in a memory that the model does not see, and Adam then loses.

```python
model = torch.nn.parallel.DistributedDataParallel(module)
hook = ddp.double_squeeze(model)  # or ddp.top_k(model, 0.01), or ddp.majority_vote(model)
```

After `backward`, each parameter's `grad` holds the decoded aggregate, and the optimizer can step. With SGD the iterates
are those of the methods of `fallline.distributed`, applied to each bucket of `bucket_cap_mb`, with its own scale
and its own k. A bucket is encoded on its device and sent as soon as it is full, while the backward pass goes on.
"""

from __future__ import annotations

import bisect
import importlib
import itertools
import math
import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

import jax
from jaxtyping import Array, PyTree

from ..core.errors import InputError, check_fraction
from ..core.models._torch_private import call_after_backward_pass, is_in_backward_pass
from ..core.models.tensors import import_torch
from ..core.running.setup import as_random_key
from ..distributed.aggregators import Aggregator, Majority, Mean
from ..distributed.codecs import Codec, Signs, TopK
from ..distributed.feedback import ErrorFeedback
from ._hooks.segment import ExchangeMethod, GradientSegment, Link, segment_sizes
from ._hooks.vote_check import VoteCheck
from ._lazy_classes import list_loadable_classes

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.amp.grad_scaler import GradScaler  # pyright: ignore[reportMissingImports]
    from torch.distributed import GradBucket, ProcessGroup, Work  # pyright: ignore[reportMissingImports, reportPrivateImportUsage]
    from torch.futures import Future  # pyright: ignore[reportMissingImports]
    from torch.nn.parallel import DistributedDataParallel  # pyright: ignore[reportMissingImports]

    from ._co2.lightning_callback import LightningCO2Callback as LightningCO2Callback
    from ._co2.trainer_callback import CO2Callback as CO2Callback
    from .local_steps import CO2

__all__ = ["CO2", "CompressionHook", "double_squeeze", "majority_vote", "top_k"]

# Subclasses of the classes of PyTorch, Hugging Face and Lightning, which can be defined only after importing those.
_MODULE_OF_CLASS = {
    "CO2": "local_steps",
    "CO2Callback": "_co2.trainer_callback",
    "LightningCO2Callback": "_co2.lightning_callback",
}

_FIRST_BUCKET_BYTES = 2**20  # DDP's own, unless `bucket_cap_mb` is given
_BYTES_PER_ENTRY = 4  # the memories are in float32, whatever the model's dtype


if not TYPE_CHECKING:  # or a type checker would accept any name

    def __getattr__(name: str) -> type:
        """Import `CO2` or one of its callbacks at its first use."""
        if name not in _MODULE_OF_CLASS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = importlib.import_module(f".{_MODULE_OF_CLASS[name]}", __package__)
        return getattr(module, name)


def __dir__() -> list[str]:
    """List the classes for completion too, but only those that load: `help` reads every name that is listed."""
    return sorted({*globals(), *list_loadable_classes(_MODULE_OF_CLASS)})


class _BackwardPass:
    """The buckets that DDP has handed over in one backward pass, and the exchanges that have begun for them."""

    def __init__(self) -> None:
        self.buckets: list[tuple[Future[Tensor], Tensor]] = []
        self.gradients: dict[Tensor, Tensor] = {}  # of each parameter, as a view of its bucket
        self.sent_segments: list[GradientSegment] = []
        self.sparse_exchanges: list[tuple[Work, Tensor]] = []
        self.has_joined = False  # whether this process has run out of batches, and only serves the others


class CompressionHook:
    """A communication hook that compresses gradients, and registers itself with the model.

    Each process saves and loads its own `state_dict`, which has its error feedback or momentum.

    With a downlink, each process aggregates one slice of each bucket, as in `Round(exchange="sliced")`; without one, it
    receives all payloads. If a gradient is not finite anywhere, all get NaN and the state stays as it was. Sparse
    gradients are averaged without compression, as by DDP; a majority vote takes the sign of that average.
    Under `model.join()`, a process without batches adds zeros to a mean, as in DDP, and abstains otherwise.

    **Attributes:** `steps`; `bytes_sent`, the payloads that this process has sent to the others.

    **Raises:** `InputError` for a model that is no `DistributedDataParallel`, or has complex parameters.
    """

    def __init__(
        self,
        model: DistributedDataParallel,
        uplink: Link,
        aggregator: Aggregator,
        downlink: Link | None,
        beta: float | None = None,
        key: Array | int = 0,
    ):
        """Allocate the state for error feedback or momentum, and register the hook with the model.

        **Arguments:**
        - `uplink`: the codec that compresses each process's gradient.
        - `aggregator`: combines the gradients of all processes.
        - `downlink`: the codec that compresses the combined gradient, or None.
        - `beta`: a momentum. If it is given, each process sends the running average of its gradients.
        - `key`: the seed for a random codec.
        """
        self._torch = import_torch()
        if not isinstance(model, self._torch.nn.parallel.DistributedDataParallel):
            raise InputError("model", got=type(model).__name__, expected="a torch.nn.parallel.DistributedDataParallel")
        self._key = _key_as_integers(key)
        self._method = ExchangeMethod(uplink=uplink, aggregator=aggregator, downlink=downlink, beta=beta)
        self._group = cast("ProcessGroup", model.process_group)
        self._parameters = _dense_parameters(model)
        self._device = next(model.parameters()).device

        # With this option, DDP does not call the hook for a bucket whose parameters are all unused.
        self._skips_unused_buckets = getattr(model, "skip_all_reduce_unused_params", False)

        # The gradient is encoded in segments: fixed ranges of it, each with its own error feedback or momentum.
        sizes = self._plan_segments(model)
        segments = self._new_segments(sizes)
        self._install_segments(segments)

        self._backward_pass = _BackwardPass()
        self.steps = 0
        self.bytes_sent = 0

        # DDP calls the hook with each bucket of gradients as soon as the backward pass has filled it.
        model.register_comm_hook(None, lambda _, bucket: self._on_bucket(bucket))

    def state_dict(self) -> dict[str, PyTree]:
        """Return the state of this process, as tensors and numbers."""
        uplink_memory, downlink_memory = self._join_memories(self._segments)
        return {
            "up": uplink_memory,
            "down": downlink_memory,
            "segments": [segment.size for segment in self._segments],
            "steps": self.steps,
            "bytes_sent": self.bytes_sent,
            "rank": self._group.rank(),
        }

    def load_state_dict(self, state: Mapping[str, PyTree]) -> None:
        """Continue from a `state_dict` of this process, with its error feedback or momentum.

        The gradient is cut into the same segments as in the saved run, whatever DDP's buckets are now. A state that
        lists no segments has a single one.

        **Raises:** `InputError` for the state of another rank, model or method.
        """
        segments = self._new_segments(self._read_segment_sizes(state))
        self._check_state(state, segments)

        # "up" is the compression error or the momentum of this process's gradient. "down" is the compression error of
        # the aggregated gradient, or None. Both concatenate the segments along their last axis, with the same widths.
        start = 0
        for segment in segments:
            _, width = segment.uplink_memory.shape
            columns = slice(start, start + width)
            segment.uplink_memory.copy_(state["up"][:, columns])
            if segment.downlink_memory is not None:
                segment.downlink_memory.copy_(state["down"][columns])
            start += width

        self._install_segments(segments)
        self.steps = state["steps"]
        self.bytes_sent = state["bytes_sent"]

    def _check_state(self, state: Mapping[str, PyTree], segments: list[GradientSegment]) -> None:
        """Raise `InputError` unless this process saved the state, with memories like those of these segments."""
        uplink_memory, downlink_memory = self._join_memories(segments)
        rank = self._group.rank()
        has_same_uplink = state["up"].shape == uplink_memory.shape
        has_same_downlink = (state["down"] is None) == (downlink_memory is None)
        if state["rank"] != rank or not has_same_uplink or not has_same_downlink:
            got = f"that of rank {state['rank']}, of shape {tuple(state['up'].shape)}"
            expected = f"that of rank {rank}, of shape {tuple(uplink_memory.shape)}, of the same method"
            raise InputError("state", got, expected)

    def _read_segment_sizes(self, state: Mapping[str, PyTree]) -> list[int]:
        """Return the sizes of a saved run's segments, each of which must end where a parameter of this model does."""
        parameter_ends = set(itertools.accumulate(p.numel() for p in self._parameters))
        total_size = max(parameter_ends, default=0)
        sizes = state.get("segments", [total_size])
        if sum(sizes) != total_size or not parameter_ends.issuperset(itertools.accumulate(sizes)):
            got = f"that of other parameters, {sum(sizes)} in all"
            raise InputError("state", got, expected=f"that of this model's {total_size}")
        return sizes

    def _plan_segments(self, model: DistributedDataParallel) -> list[int]:
        """Return the sizes of the segments, which are the ranges of the gradient that are encoded separately.

        They are cut as DDP cuts its buckets. There is only one if the method needs the whole gradient at once.
        """
        sizes = [p.numel() for p in self._parameters]
        if not self._method.is_divisible:
            return segment_sizes(sizes, first_capacity=sum(sizes), capacity=sum(sizes))

        # DDP makes its first bucket small, so that sending begins early, unless the user has chosen a size.
        capacity = model.bucket_bytes_cap // _BYTES_PER_ENTRY
        has_default_buckets = getattr(model, "bucket_bytes_cap_default", False)
        first_capacity = _FIRST_BUCKET_BYTES // _BYTES_PER_ENTRY if has_default_buckets else capacity
        return segment_sizes(sizes, first_capacity=first_capacity, capacity=capacity)

    def _new_segments(self, sizes: list[int]) -> list[GradientSegment]:
        return [GradientSegment(size, self._method, self._group, self._device) for size in sizes]

    def _install_segments(self, segments: list[GradientSegment]) -> None:
        """Store the segments into which the flat gradient is cut, and locate each parameter in them.

        A parameter's location is its segment, together with the index of the parameter's first entry in that segment.
        """
        segment_starts = [0, *itertools.accumulate(segment.size for segment in segments)]
        self._segments = segments
        self._locations: dict[Tensor, tuple[GradientSegment, int]] = {}
        parameter_start = 0
        for parameter in self._parameters:
            segment_index = bisect.bisect_right(segment_starts, parameter_start) - 1
            start_in_segment = parameter_start - segment_starts[segment_index]
            self._locations[parameter] = segments[segment_index], start_in_segment
            parameter_start += parameter.numel()

        # All segments are decoded into one shared buffer. Decoding pads a segment to the size of its `uplink_memory`.
        padded_sizes = [segment.uplink_memory.numel() for segment in segments]
        max_size = max(padded_sizes, default=0)
        self._work_space = self._torch.empty(max_size, dtype=self._torch.float32, device=self._device)

    def _join_memories(self, segments: list[GradientSegment]) -> tuple[Tensor, Tensor | None]:
        """Concatenate the segments' memories for the uplink, and those for the downlink if they have any."""
        torch = self._torch
        if not segments:
            return torch.zeros(0, 0), None
        uplink_memory = torch.cat([segment.uplink_memory for segment in segments], dim=1)
        if segments[0].downlink_memory is None:
            return uplink_memory, None
        return uplink_memory, torch.cat([segment.downlink_memory for segment in segments])

    def _on_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        """Take a bucket of gradients from DDP, and begin to exchange the segments of the gradient that it completes.

        Return a future, which gets the bucket's aggregated gradients when `_finish_pass` runs at the end of the
        backward pass. `self._backward_pass` collects the buckets until then.
        """
        torch = self._torch
        is_first_bucket = not self._backward_pass.buckets
        if is_first_bucket:
            # Under `model.join()`, DDP hands zeros to the hook of a process without batches, outside any backward pass.
            self._backward_pass.has_joined = not is_in_backward_pass()
        if is_first_bucket and self._skips_unused_buckets and not self._backward_pass.has_joined:
            # If DDP skips buckets of unused parameters, the last bucket may never come. So autograd is told to call
            # `_finish_pass` at its end, which is before DDP waits for the futures.
            call_after_backward_pass(self._finish_pass)

        buffer = bucket.buffer()
        future = torch.futures.Future(devices=[buffer.device] if buffer.is_cuda else None)
        self._backward_pass.buckets.append((future, buffer))

        if buffer.is_sparse:
            self._average_sparse(buffer)
        else:
            # The gradients are views of the bucket's flat buffer, into which the aggregate will be written.
            parameters = bucket.parameters()
            gradients = buffer.split([p.numel() for p in parameters])
            for parameter, gradient in zip(parameters, gradients, strict=True):
                if parameter.numel():
                    self._add_gradient(parameter, gradient)

        if bucket.is_last():
            self._finish_pass()
        return future

    def _add_gradient(self, parameter: Tensor, gradient: Tensor) -> None:
        """Add a parameter's gradient to its segment of the whole gradient, and send the segment once it is complete."""
        segment, start = self._locations[parameter]
        self._backward_pass.gradients[parameter] = gradient
        segment.add_gradient(start, gradient)
        if segment.missing_entries == 0:
            # All processes must begin their exchanges in one order, so a segment is aggregated after the next is sent.
            seed = self._seed(segment, "send")
            self.bytes_sent += segment.send_gradient(seed, self.steps, self._backward_pass.has_joined)
            self._aggregate_latest()
            self._backward_pass.sent_segments.append(segment)

    def _aggregate_latest(self) -> None:
        """Aggregate this process's block of the segment that was sent last, and begin to send the result to all."""
        if self._backward_pass.sent_segments:
            latest = self._backward_pass.sent_segments[-1]
            self.bytes_sent += latest.send_aggregate(self._seed(latest, "serve"), self.steps)

    def _seed(self, segment: GradientSegment, stage: str) -> int:
        """Derive a different seed for each key, process, step, segment and stage."""
        index = self._segments.index(segment)  # not its turn, which changes when DDP rearranges its buckets
        return zlib.crc32(repr((self._key, self._group.rank(), self.steps, index, stage)).encode())

    def _average_sparse(self, gradient: Tensor) -> None:
        """Begin to average a sparse gradient over the processes, without compression."""
        count = self._group.size()
        gradient.copy_(gradient.coalesce() / count)
        self.bytes_sent += (gradient.indices().nbytes + gradient.values().nbytes) * (count - 1)
        work = self._torch.distributed.all_reduce(gradient, group=self._group, async_op=True)
        self._backward_pass.sparse_exchanges.append((work, gradient))

    def _finish_pass(self) -> None:
        """Finish the gradient exchange of a backward pass, and hand the aggregated gradients to DDP.

        If the gradient of any process was not finite, all gradients become NaN, and the error feedback or the momentum
        stays unchanged.
        """
        # Both DDP's last bucket and the end of autograd may trigger this method. The second call finds no buckets.
        finished_pass = self._backward_pass
        if not finished_pass.buckets:
            return

        # The gradient is sent in segments, each as soon as it is complete. Unused parameters have left some segments
        # incomplete, so fill these with zeros and send them.
        self._complete_segments()

        # A segment is normally aggregated when the next segment is sent. The last segment has no successor.
        self._aggregate_latest()
        self._backward_pass = _BackwardPass()

        are_gradients_finite = self._receive_into_buckets(finished_pass)
        if are_gradients_finite:
            self.steps += 1
            for segment in finished_pass.sent_segments:
                segment.commit_memories()  # keep this step's compression error or momentum
        else:
            for _, buffer in finished_pass.buckets:
                entries = buffer.values() if buffer.is_sparse else buffer
                entries.fill_(math.nan)

        for future, buffer in finished_pass.buckets:
            future.set_result(buffer)

    def _receive_into_buckets(self, backward_pass: _BackwardPass) -> bool:
        """Wait for all exchanges of a backward pass, and write the aggregated gradients into DDP's buckets.

        Return whether the gradients of all processes were finite.
        """
        finite_flags = []
        for segment in backward_pass.sent_segments:
            finite_flags.append(self._receive(segment, backward_pass.gradients))
        for exchange, sparse_gradient in backward_pass.sparse_exchanges:
            finite_flags.append(self._receive_sparse(exchange, sparse_gradient))
        return all(finite_flags)

    def _complete_segments(self) -> None:
        """Supply zero gradients for the unused parameters that DDP has skipped, where a segment waits for them."""
        for parameter, (segment, _) in self._locations.items():
            was_skipped = parameter not in self._backward_pass.gradients
            is_segment_begun = segment.missing_entries < segment.size
            if was_skipped and is_segment_begun:
                self._add_gradient(parameter, parameter.new_zeros(parameter.numel()))

    def _receive(self, segment: GradientSegment, gradients: dict[Tensor, Tensor]) -> Tensor:
        """Write the aggregate of a segment into the buckets. Return whether all processes' gradients were finite."""
        aggregate, is_finite = segment.receive_aggregate(self._work_space)
        for parameter, gradient in gradients.items():
            its_segment, start = self._locations[parameter]
            if its_segment is segment:
                gradient.copy_(aggregate[start : start + len(gradient)])
        return is_finite

    def _receive_sparse(self, work: Work, gradient: Tensor) -> Tensor:
        """Wait for the mean of a sparse gradient, and take its sign for a vote. Return whether it is finite."""
        work.wait()
        values = gradient.copy_(gradient.coalesce()).values()
        is_finite = values.isfinite().all()
        if isinstance(self._method.aggregator, Majority):
            values.sign_()
        return is_finite


def _key_as_integers(key: Array | int) -> int | list[int]:
    """Return a seed as it is, and a key of JAX as the list of its integers."""
    if type(key) is int:
        return key
    return jax.random.key_data(as_random_key(key, "a random codec")).tolist()


def _dense_parameters(model: DistributedDataParallel) -> list[Tensor]:
    """List the parameters whose gradients DDP averages in dense buckets.

    That leaves out frozen, ignored and empty parameters, and the weights of embeddings with sparse gradients.

    **Raises:** `InputError` for a complex parameter.
    """
    nn = import_torch().nn
    embeddings = [module for module in model.module.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    sparse_weights = {embedding.weight for embedding in embeddings if embedding.sparse}

    parameters = []
    for name, parameter in model.module.named_parameters():
        if parameter.is_complex():
            raise InputError("model", got=f"complex parameters in {name}", expected="real ones")
        is_reduced = parameter.requires_grad and name not in model.parameters_to_ignore
        if is_reduced and parameter.numel() and parameter not in sparse_weights:
            parameters.append(parameter)
    return parameters


class _VoteHook(CompressionHook):
    """Votes on unscaled gradients, and returns the result in the scale of the loss, which the scaler then removes."""

    def __init__(self, model: DistributedDataParallel, beta: float, scaler: GradScaler | None):
        if scaler is not None and not callable(getattr(scaler, "get_scale", None)):
            raise InputError("scaler", got=type(scaler).__name__, expected="a torch.amp.GradScaler, or None")
        super().__init__(model, uplink=Signs("none"), aggregator=Majority(), downlink=Signs("none"), beta=beta)
        self._scaler = scaler
        self._scale = 1.0
        self._vote_check = VoteCheck(self._parameters)

    def _on_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        """Begin the majority vote on a bucket of gradients, and return a future for the result.

        In mixed precision, a `GradScaler` multiplies the loss by a scale. The gradients are divided by this scale
        before the vote, so that the momentum keeps its units when the scale changes. The result is scaled back.
        """
        is_first_bucket = not self._backward_pass.buckets
        if is_first_bucket:
            self._vote_check.on_backward()
            self._scale = 1.0 if self._scaler is None else self._scaler.get_scale()

        scale = self._scale
        if scale == 1:
            return super()._on_bucket(bucket)

        bucket.buffer().div_(scale)
        future_votes = super()._on_bucket(bucket)
        return future_votes.then(lambda votes: votes.value().mul_(scale))


def majority_vote(
    model: DistributedDataParallel, beta: float = 0.9, *, scaler: GradScaler | None = None
) -> CompressionHook:
    """signSGD or Signum with majority vote: one bit for each parameter in both directions, and gradients of ±1.

    Use `torch.optim.SGD` without momentum, and a learning rate as small as for Adam. Zeros and ties are +1 and −1 in
    turn. The first step warns if the votes reach the optimizer much smaller than ±1, as they do after gradient clipping
    or with a `GradScaler` that is not passed here. See `fallline.distributed.sign_sgd_majority_vote`.

    **Arguments:** `model` — a `DistributedDataParallel`; `beta` — the momentum of each process, 0 for signSGD;
    `scaler` — the `GradScaler` of the training, if it has one.
    """
    check_fraction("beta", beta)
    return _VoteHook(model, float(beta), scaler)


def top_k(model: DistributedDataParallel, density: float = 0.01) -> CompressionHook:
    """Top-k with error feedback: each process sends this fraction of the entries, 8 bytes each, to all others.

    With SGD at a constant learning rate this is `fallline.distributed.topk_sparsified`.
    """
    return CompressionHook(model, ErrorFeedback(TopK(density=density)), Mean(), None)


def double_squeeze(
    model: DistributedDataParallel, codec: Codec | None = None, *, key: Array | int = 0
) -> CompressionHook:
    """DoubleSqueeze: compression with error feedback in both directions; see `fallline.distributed.double_squeeze`.

    **Arguments:** `codec` — one of `fallline.distributed`, by default `Signs("l2")`; `key` — for a random codec.
    A codec with a number `k` encodes the whole gradient at once. So do `Split` and your own codecs, on the host.
    """
    feedback = ErrorFeedback(Signs("l2") if codec is None else codec)
    return CompressionHook(model, feedback, Mean(), feedback, key=key)
