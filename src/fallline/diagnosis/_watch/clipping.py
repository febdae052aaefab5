"""Gradient clipping in a training loop: whether the user's own code clips, and whether a clip comes in time."""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...core.models.tensors import import_torch
from .._inspection.signs import FaultSign, make_fault_sign
from .steps import NUM_GRADIENT_CHECK_STEPS, checksum, find_parameter_with_gradient

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

_NORM_TOLERANCE = 1e-4  # relative, of two norms at one limit: rounding in float32, and the 1e-6 that is added to a norm
_MIN_FAULTY_STEPS = 3  # in a row with a misplaced clip: a skipped step leaves its calls to the next one

_MIN_NORM_DIFFERENCE = 10 * _NORM_TOLERANCE  # relative, from which two norms count as different


class _GradientNorms(NamedTuple):
    """The two norms of all gradients together that a clip may limit."""

    euclidean: float
    maximum: float


class _NormChange(NamedTuple):
    """The norms of the gradients before and after the user's code has changed the gradients."""

    before: _GradientNorms
    after: _GradientNorms


def _have_common_limit(first: _NormChange, second: _NormChange) -> bool:
    """Return whether two changes lead from different norms to the same norm, in the Euclidean or the maximum norm."""
    for kind in ("euclidean", "maximum"):
        ends_alike = math.isclose(getattr(first.after, kind), getattr(second.after, kind), rel_tol=_NORM_TOLERANCE)
        starts_alike = math.isclose(
            getattr(first.before, kind), getattr(second.before, kind), rel_tol=_MIN_NORM_DIFFERENCE
        )
        if ends_alike and not starts_alike:
            return True
    return False


def _compute_gradient_norms(models: Iterable[nn.Module]) -> _GradientNorms:
    """Return the joint Euclidean norm and the maximum norm of all dense gradients of the models."""
    torch = import_torch()

    # Models may share parameters, so deduplicate them by `id`.
    gradients = {id(p): p.grad for model in models for p in model.parameters()}.values()
    dense = [g.detach() for g in gradients if g is not None and type(g) is torch.Tensor and not g.is_sparse]
    readable = [g for g in dense if g.numel() and not g.is_meta]
    if not readable:
        return _GradientNorms(euclidean=0.0, maximum=0.0)

    # Copy both norms of all gradients to the host at once, since each copy waits for the device.
    device = readable[0].device
    norms = [torch.linalg.vector_norm(g, order).to(device) for g in readable for order in (2, math.inf)]
    host_norms = torch.stack(norms).tolist()
    euclidean_norms, maximum_norms = host_norms[::2], host_norms[1::2]
    return _GradientNorms(euclidean=math.hypot(*euclidean_norms), maximum=max(maximum_norms))


class ManualClippingDetector:
    """Detects a clip by its effect: it brings gradients of different norms down to the same one.

    A constant weight or an average also shrinks the gradients, but not to the same norm.
    """

    def __init__(self) -> None:
        self._norms_after_backward: _GradientNorms | None = None
        self._last_norm_change: _NormChange | None = None  # from the last time that the gradients shrank

    def record_gradient_norms(self, models: Iterable[nn.Module]) -> None:
        """Measure the gradients as a backward pass has left them."""
        self._norms_after_backward = _compute_gradient_norms(models)

    def forget_gradient_norms(self) -> None:
        """Drop that measurement, since the next change of the gradients has a known cause."""
        self._norms_after_backward = None

    def detect_clipping(self, models: Iterable[nn.Module]) -> bool:
        """Return whether the user's own code seems to have clipped the gradients since the last backward pass.

        Clipping shrinks gradients of different norms to the same norm. So whenever the gradients shrink, the change is
        compared with the previous such change. Each backward pass is examined only once.
        """
        recorded_norms = self._norms_after_backward
        self._norms_after_backward = None
        if recorded_norms is None:
            return False

        current_norms = _compute_gradient_norms(models)
        are_norms_usable = current_norms.euclidean > 0 and math.isfinite(recorded_norms.euclidean)
        has_shrunk = current_norms.euclidean < (1 - _NORM_TOLERANCE) * recorded_norms.euclidean
        if not are_norms_usable or not has_shrunk:
            return False

        change = _NormChange(before=recorded_norms, after=current_norms)
        previous_change = self._last_norm_change
        self._last_norm_change = change
        return previous_change is not None and _have_common_limit(change, previous_change)


class ClipOrderCheck:
    """Checks that a clip comes once, between the last backward pass and the step.

    `clip_source_line` is the line of the user's code that clips.
    """

    def __init__(self) -> None:
        self.clip_source_line = ""
        self._sentinel_parameter: weakref.ref[Tensor] | None = None
        self._gradient_checksum = 0.0
        self._num_early_clip_steps = 0
        self._num_ineffective_clip_steps = 0

    def remember_gradient(self, models: Iterable[nn.Module]) -> None:
        """Remember one parameter's gradient as a backward pass has left it, to see whether anything changes it."""
        parameter = find_parameter_with_gradient([p for model in models for p in model.parameters()])
        if parameter is None or parameter.grad is None or parameter.grad.is_sparse:
            self._sentinel_parameter = None
        else:
            self._gradient_checksum = checksum(parameter.grad)
            self._sentinel_parameter = weakref.ref(parameter)

    def check_step(
        self, events: Sequence[str], event_counts: Mapping[str, int], *, can_accumulate: bool
    ) -> Iterator[FaultSign]:
        """At an optimizer step, report gradient clipping that has been misplaced for several steps in a row.

        **Arguments:**
        - `events`: what happened since the last step, in order, such as "backward" and "clip".
        - `event_counts`: the number of each event in the whole loop.
        - `can_accumulate`: whether several backward passes in one step mean gradient accumulation.
        """
        clips_during_accumulation = can_accumulate and _clips_after_each_batch(events)
        self._num_early_clip_steps = self._num_early_clip_steps + 1 if clips_during_accumulation else 0
        if self._num_early_clip_steps == _MIN_FAULTY_STEPS:
            sentence = "the gradients are clipped after each accumulated batch, which weights the earlier ones less"
            advice = "clip once, just before the step"
            yield make_fault_sign("clipping during accumulation", sentence, advice, self.clip_source_line)

        is_ineffective = self._is_clip_ineffective(events, event_counts)
        self._num_ineffective_clip_steps = self._num_ineffective_clip_steps + 1 if is_ineffective else 0
        if self._num_ineffective_clip_steps == _MIN_FAULTY_STEPS:
            sentence = (
                "the gradients are clipped before the backward pass or after the step, where that changes nothing"
            )
            advice = "clip between backward() and step()"
            yield make_fault_sign("clipping without effect", sentence, advice, self.clip_source_line)

    def _is_clip_ineffective(self, events: Sequence[str], event_counts: Mapping[str, int]) -> bool:
        """Return whether the gradients of this step stay unclipped, since the clip precedes the last backward pass."""
        if not _is_clip_before_last_backward(events):
            return False

        # Hand-written clipping is noticed only when it changes the gradients, so it does have an effect.
        if event_counts["clip by hand"] > 0:
            return False

        # If the gradients have changed since the backward pass, some unseen code may have clipped them in time.
        return not self._may_gradient_have_changed(event_counts)

    def _may_gradient_have_changed(self, event_counts: Mapping[str, int]) -> bool:
        """Return whether anything but a scaler, such as manual clipping, may have changed the remembered gradient."""
        if event_counts["step"] > NUM_GRADIENT_CHECK_STEPS:  # gradients are no longer read
            return True
        if self._sentinel_parameter is None or event_counts["scale"]:
            return False
        parameter = self._sentinel_parameter()
        if parameter is None or parameter.grad is None:
            return False
        return abs(checksum(parameter.grad) - self._gradient_checksum) > 0  # false for the NaN of a sharded gradient


def _clips_after_each_batch(events: Sequence[str]) -> bool:
    """Return whether the `events` of one optimizer step include several backward passes and several clips."""
    # If a `GradScaler` has skipped a step, the list also contains the events of that step, and so shows nothing.
    includes_skipped_step = events.count("scaler step") > 1
    return events.count("clip") > 1 and events.count("backward") > 1 and not includes_skipped_step


def _is_clip_before_last_backward(events: Sequence[str]) -> bool:
    """Return whether a step has a clip and a backward pass, and no clip comes after its last backward pass."""
    if "clip" not in events or "backward" not in events:
        return False
    latest_first = events[::-1]
    return latest_first.index("backward") < latest_first.index("clip")
