"""Measure how each parameter changes between two backward passes of the user's loop, by an optimizer or by hand."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ...core.models.tensors import as_array, import_torch
from .._inspection.signs import FaultSign, make_fault_sign, make_warning_sign
from .._inspection.updates import ASCENT_ADVICE, MIN_ASCENT_COSINE, OVERSIZED_RELATIVE_UPDATE
from ..result import format_name_list
from .first_passes import unwrap_module

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

# Tensors are read only in the first passes, since each reading waits for the device.
_USUAL_PASS_LIMIT = 32
_EXTENDED_PASS_LIMIT = 256  # where few steps have come yet, as with accumulated gradients

_NUM_SAMPLED_ENTRIES = 256  # of a tensor, which give a cosine to about 0.06
_MIN_UPDATES = 3  # of a tensor, from which their mean is judged


def _sample_entries(tensors: Sequence[Tensor]) -> list[np.ndarray]:
    """Return a few hundred evenly spaced entries of each tensor, as NumPy vectors in the order of `tensors`."""
    torch = import_torch()

    # Group the samples by device and dtype, under the index of their tensor.
    groups: dict[object, dict[int, Tensor]] = collections.defaultdict(dict)
    for index, tensor in enumerate(tensors):
        stride = (tensor.numel() // _NUM_SAMPLED_ENTRIES) | 1  # odd, so that it does not stay in one column
        positions = torch.arange(0, tensor.numel(), stride, device=tensor.device)
        groups[tensor.device, tensor.dtype][index] = tensor.detach().take(positions)

    # Copy each group to the host at once, since every copy waits for the device, and split it up again.
    samples: dict[int, np.ndarray] = {}
    for group in groups.values():
        joined = np.array(as_array(torch.cat(list(group.values()))), float)
        boundaries = np.cumsum([len(part) for part in group.values()])[:-1]
        samples.update(zip(group, np.split(joined, boundaries), strict=True))
    return [samples[index] for index in range(len(tensors))]


def _can_be_sampled(parameter: Tensor, gradient: Tensor) -> bool:
    """Return whether a parameter holds floating-point values, and has a plain dense gradient of the same size."""
    if type(gradient) is not import_torch().Tensor or gradient.is_sparse or parameter.is_meta:
        return False
    return parameter.is_floating_point() and parameter.numel() > 0 and gradient.numel() == parameter.numel()


class _ParameterSample(NamedTuple):
    """Some entries of a parameter and of its gradient, after a backward pass."""

    name: str
    parameter: Tensor
    weights: np.ndarray
    gradient: np.ndarray


class UpdateChecks:
    """Compares the change of some entries of each parameter with their gradient."""

    def __init__(self) -> None:
        self._parameter_samples: list[_ParameterSample] = []
        self._update_gradient_cosines: dict[str, list[float]] = collections.defaultdict(list)
        self._relative_changes: dict[str, list[float]] = collections.defaultdict(list)
        self._num_passes = 0
        self._are_gradients_readable = False

    @property
    def has_enough_updates(self) -> bool:
        """Whether enough updates of some parameter have been seen to judge them."""
        return any(len(cosines) >= _MIN_UPDATES for cosines in self._update_gradient_cosines.values())

    @property
    def is_awaiting_updates(self) -> bool:
        """Whether gradients can be read, but too few updates have followed them yet."""
        return self._are_gradients_readable and not self.has_enough_updates and self._num_passes <= _EXTENDED_PASS_LIMIT

    def sample_weights_and_gradients(
        self, models: Iterable[nn.Module], gradients: Mapping[int, Tensor | None] | None = None
    ) -> None:
        """After a backward pass, store some entries of each parameter and of its gradient, to judge the next update.

        By default the gradients are read from `p.grad`. A loop that uses `autograd.grad` passes them as `gradients`,
        which maps the `id` of each parameter to its gradient.
        """
        # Only the first passes are read. With gradient accumulation updates are rare, so more passes are needed.
        self._num_passes += 1
        pass_limit = _USUAL_PASS_LIMIT if self.has_enough_updates else _EXTENDED_PASS_LIMIT
        if self._num_passes > pass_limit:
            return

        # Models may share parameters, so deduplicate them by `id`.
        distinct = {id(p): (name, p) for model in models for name, p in unwrap_module(model).named_parameters()}
        readable: list[tuple[str, Tensor]] = []
        tensors_to_sample: list[Tensor] = []
        for name, parameter in distinct.values():
            gradient = parameter.grad if gradients is None else gradients.get(id(parameter))
            if gradient is not None and _can_be_sampled(parameter, gradient):
                readable.append((name, parameter))
                tensors_to_sample += [parameter, gradient]
        self._are_gradients_readable |= bool(readable)

        # All tensors are sampled in one call, which saves copies to the host. The samples come in the same order.
        samples = iter(_sample_entries(tensors_to_sample))
        for name, parameter in readable:
            weight_sample = next(samples)
            gradient_sample = next(samples)
            self._parameter_samples.append(_ParameterSample(name, parameter, weight_sample, gradient_sample))

    def record_weight_changes(self) -> None:
        """Compare the parameters with the samples of `sample_weights_and_gradients`, and discard those samples.

        For each parameter that has changed, record the cosine between its change and its gradient, and for a weight
        matrix also ‖change‖ / ‖weights‖.
        """
        old_samples = [
            sample for sample in self._parameter_samples if not sample.parameter.is_meta and sample.parameter.numel()
        ]
        self._parameter_samples = []
        new_entries = _sample_entries([sample.parameter for sample in old_samples])

        with np.errstate(all="ignore"):
            for (name, parameter, old_weights, gradient), new_weights in zip(old_samples, new_entries, strict=True):
                if new_weights.shape != old_weights.shape:  # it has been sharded meanwhile
                    continue
                change = new_weights - old_weights
                cosine = change @ gradient / (np.linalg.norm(change) * np.linalg.norm(gradient))
                if not np.isfinite(cosine):  # there was no step, or no gradient
                    continue

                self._update_gradient_cosines[name].append(float(cosine))
                if parameter.ndim > 1 and old_weights.any():  # biases begin near 0, so their relative change is large
                    self._relative_changes[name].append(float(np.linalg.norm(change) / np.linalg.norm(old_weights)))

    def find_uphill_updates(
        self, first_loss: float, last_loss: float, location: str, *, is_harmful: bool
    ) -> Iterator[FaultSign]:
        """Yield a sign if some parameters move along their gradient, and not against it."""
        means = {
            name: np.mean(cosines)
            for name, cosines in self._update_gradient_cosines.items()
            if len(cosines) >= _MIN_UPDATES
        }
        ascending = [name for name, cosine in means.items() if cosine > MIN_ASCENT_COSINE]
        if ascending:
            sentence = (
                f"the updates of {format_name_list(ascending)} point along their gradient "
                f"(cosine {means[ascending[0]]:.2f}), and the loss goes from {first_loss:.3g} to {last_loss:.3g}"
            )
            yield make_warning_sign("update goes uphill", sentence, ASCENT_ADVICE, location, is_certain=is_harmful)

    def find_oversized_updates(self, location: str) -> Iterator[FaultSign]:
        """Yield a note if each step changes some weights by a large part of their size."""
        medians = {
            name: np.median(changes) for name, changes in self._relative_changes.items() if len(changes) >= _MIN_UPDATES
        }
        oversized = [name for name, change in medians.items() if change > OVERSIZED_RELATIVE_UPDATE]
        if oversized:
            sentence = f"a step changes {format_name_list(oversized)} by {medians[oversized[0]]:.0%} of their size"
            advice = "lower their learning rate, ten times"
            yield make_fault_sign("learning rate too high", sentence, advice, location, is_certain=False)
