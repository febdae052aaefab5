"""Check a fine-tuning while the user's loop runs: its first examples, its initial weights, and each target's loss."""

from __future__ import annotations

import collections
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...core.models.tensors import import_torch
from .._inspection.examples import MIN_EXAMPLES_FOR_PATTERN, TokenizedExample, Tokenizer, read_tokenized_examples
from .._inspection.graph import Trace
from .._inspection.signs import FaultSign
from .._inspection.target_checks import (
    MIN_STEPS_TO_LEARN_LABELS,
    DeviceTargetResults,
    check_learned_targets,
    read_per_target_results,
)
from .._inspection.token_checks import check_tokens_and_labels, format_first_example
from .._inspection.weight_checks import (
    check_pretrained_weights,
    find_frozen_random_head,
    find_matrices_without_gradient,
)
from .first_passes import ModelCall, convert_args_to_keywords, guess_batch_size, unwrap_module

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]

_MAX_STORED_BATCHES = 64  # whose targets are kept: with 8 examples in each, a class with 5% of them can be judged
# in which all targets are read; later ever fewer are, so that the kept ones span half of the run
_NUM_FULLY_READ_PASSES = 128
# in which a matrix has had no gradient: by then LoRA's second factor has left 0, also in a warm-up
_MIN_STEPS_WITHOUT_GRADIENT = 8

_MAX_PASSES_FOR_EXAMPLES = MIN_EXAMPLES_FOR_PATTERN  # enough to collect those examples even with batches of one


class FineTuningChecks:
    """Follows the model that a loop trains. `example_text` is its first example as text, if there is a tokenizer."""

    def __init__(self, tokenizer: Tokenizer | None):
        self.tokenizer = tokenizer
        self.example_text = ""
        self.reset()

    def reset(self) -> None:
        """Forget what was read: another model is trained from here on."""
        self._model: weakref.ref[nn.Module] | None = None
        self._examples: list[TokenizedExample] = []
        self._are_examples_checked = False
        self._recent_target_results: collections.deque[tuple[int, DeviceTargetResults]] = collections.deque(
            maxlen=_MAX_STORED_BATCHES
        )
        self._num_passes = 0
        self._num_steps = 0
        self._names_without_gradient: set[str] | None = None  # the trainable parameters that have had no gradient yet

    def check_pass(self, loss: Tensor, call: ModelCall, trace: Trace | None) -> Iterator[FaultSign]:
        """Just before a backward pass, collect its text examples and the loss of each label, and report any faults.

        `call` is the model's last call, and `trace` the recorded graph of this pass, if there is one.
        """
        self._num_passes += 1
        model = unwrap_module(call.module)

        if self._model is None:
            self._model = weakref.ref(model)
            yield from check_pretrained_weights(model)
            if trace is not None:
                yield from find_frozen_random_head(trace, model)

        # Collect text examples until there are enough. Give up after some passes, since the model may take no text.
        if not self._are_examples_checked and self._num_passes <= _MAX_PASSES_FOR_EXAMPLES:
            self._examples += read_tokenized_examples(convert_args_to_keywords(call).kwargs)
            if len(self._examples) >= MIN_EXAMPLES_FOR_PATTERN:
                yield from self._check_examples()

        self._sample_losses_by_label(loss, call)

    def _sample_losses_by_label(self, loss: Tensor, call: ModelCall) -> None:
        """Store the loss of each label: in every pass at first, later in every second pass, then every third, etc."""
        sampling_interval = 1 + self._num_passes // _NUM_FULLY_READ_PASSES
        if self._num_passes % sampling_interval != 0:
            return
        results = read_per_target_results(loss, num_examples=guess_batch_size(call))
        if results is not None:
            self._recent_target_results.append((self._num_passes, results))

    def check_step_gradients(self) -> Iterator[FaultSign]:
        """At each of the first steps, note which parameters have a gradient; then report those that had none."""
        self._num_steps += 1
        model = self._find_model()
        if model is None or self._num_steps > _MIN_STEPS_WITHOUT_GRADIENT:
            return

        parameters = dict(model.named_parameters())
        if self._names_without_gradient is None:
            self._names_without_gradient = {name for name, parameter in parameters.items() if parameter.requires_grad}

        self._names_without_gradient &= parameters.keys()
        self._names_without_gradient -= _find_nonzero_gradients(
            {name: parameters[name] for name in self._names_without_gradient}
        )

        if self._num_steps == _MIN_STEPS_WITHOUT_GRADIENT:
            # Each remaining gradient is either None or 0. So if none of them is None, all are 0.
            are_zero_rather_than_missing = all(
                parameters[name].grad is not None for name in self._names_without_gradient
            )
            yield from find_matrices_without_gradient(
                parameters, self._names_without_gradient, are_gradients_zero=are_zero_rather_than_missing
            )

    def finish(self) -> Iterator[FaultSign]:
        """Check the examples of a run that was too short to have done so."""
        if not self._are_examples_checked:
            yield from self._check_examples()

    def find_unlearned_targets(self, location: str) -> Iterator[FaultSign]:
        """Judge the targets of the last third of the run. `location` is the line of the backward pass."""
        recent = [targets for number, targets in self._recent_target_results if 3 * number > 2 * self._num_passes]
        return check_learned_targets(
            recent, self.tokenizer, location, has_trained_enough=self._num_steps >= MIN_STEPS_TO_LEARN_LABELS
        )

    def _find_model(self) -> nn.Module | None:
        return None if self._model is None else self._model()

    def _check_examples(self) -> Iterator[FaultSign]:
        self._are_examples_checked = True
        examples = self._examples
        self._examples = []
        model = self._find_model()
        if model is None or not examples:
            return
        if self.tokenizer is not None:
            self.example_text = format_first_example(examples, model, self.tokenizer)
        yield from check_tokens_and_labels(examples, model, self.tokenizer)


def _find_nonzero_gradients(parameters: dict[str, Tensor]) -> set[str]:
    """Return the names of the parameters whose gradient exists and is not all 0.

    Sparse and sharded gradients count as nonzero, since reading them is slow or would communicate.
    """
    torch = import_torch()
    gradients = {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}
    dense = {
        name: gradient
        for name, gradient in gradients.items()
        if type(gradient) is torch.Tensor and not gradient.is_sparse and not gradient.is_meta
    }
    if not dense:
        return set(gradients)

    # Stack the flags on one device, so that a single copy brings them to the host.
    device = next(iter(dense.values())).device
    is_nonzero = torch.stack([gradient.any().to(device) for gradient in dense.values()]).tolist()
    zero_names = {name for name, nonzero in zip(dense, is_nonzero, strict=True) if not nonzero}
    return gradients.keys() - zero_names
