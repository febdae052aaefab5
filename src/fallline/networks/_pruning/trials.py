"""Measure what a smaller architecture costs in quality and gains in speed, on a few of the user's batches."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Sequence

import numpy as np

from ...core.errors import InputError
from ...core.models.tensors import arrays_by_path
from .batches import count_examples, take_examples
from .dimensions import BlockStack, PrunableWidth
from .distillation import compute_distillation_loss
from .network import ArraysByName, Batch, Layer, Model, ModelOutput, OutputRole
from .resizing import Architecture, apply_architecture
from .survey import TrialRefits, refit_at_trial_widths
from .timing import measure_speedup
from .torch_network import TorchNetwork
from .unit_groups import remove_units

_TIMING_ROUNDS = 2  # the first also warms the caches up
_NUM_ROUGH_TIMING_BATCHES = 2  # of a timing that only has to tell how much one width or one stack can save
_TRIAL_REFIT_ROWS_PER_INPUT = 1.5  # rows of data for each input of a layer, in the rough refits that the trials use
_MIN_SAMPLE_OUTPUT_ROWS = 256  # of the output, on which the harm is measured
_MAX_SAMPLE_BATCHES = 4  # a classifier has one row for each example, and would need many


class ArchitectureTrials:
    """Tries architectures of a `network`, which has these `widths` and `stacks`, on the `calibration` batches."""

    def __init__(
        self,
        network: TorchNetwork,
        widths: Sequence[PrunableWidth],
        stacks: Sequence[BlockStack],
        calibration: Sequence[int],
    ):
        self.network = network
        self.widths = widths
        self.stacks = stacks
        self._dense_model = network.copy_sharing_weights({}).eval()
        self._batch_entry_counts = [_count_batch_entries(batch) for batch in network.runner.batches]
        self._shuffled_batch_indices = (
            np.random.default_rng(0).permutation(calibration).tolist()
        )  # the data may be sorted
        self._sample_runner = copy.copy(network.runner)

    @functools.cached_property
    def survey(self) -> TrialRefits:
        """Rough refits of all widths at their trial counts, and the ranking of the attention heads."""
        consumers = [layer for width in self.widths for group in width.groups for layer in group.consumers]
        return refit_at_trial_widths(
            self.network, self.widths, self.choose_batches(consumers, _TRIAL_REFIT_ROWS_PER_INPUT)
        )

    def release_survey(self) -> None:
        """Free the arrays of `survey`, if it was computed."""
        vars(self).pop("survey", None)

    @property
    def predicts_tokens(self) -> bool:
        """Whether the model's outputs are the logits of tokens."""
        return self._sample_outputs[0].role is OutputRole.TOKENS

    def measure_output_error(self, architecture: Architecture) -> float:
        """Return the distillation loss of a smaller architecture against the dense model, on a few sample batches.

        The narrowed layers get the rough refits that `self.survey` has stored for their numbers of units. The result is
        infinite if the architecture cannot be built, fails to run, or gives outputs that cannot be compared.
        """
        refitted_arrays = {}
        kept_units = {}
        for width, count in architecture.counts.items():
            refitted_arrays |= self.survey.refitted_arrays[width, count]
            kept_units |= self.survey.kept_units[width, count]

        narrowed_arrays = remove_units(self.network, refitted_arrays, kept_units)
        model = self._build_trial_model(narrowed_arrays, architecture)
        if model is None:  # No Transformers configuration describes this architecture.
            return math.inf

        losses = []
        for batch, dense_output in enumerate(self._sample_outputs):
            try:
                pruned_output = self._sample_runner.read_output(model, batch)
            except InputError:
                return math.inf
            if dense_output.rows.shape != pruned_output.rows.shape:
                return math.inf
            losses.append(float(compute_distillation_loss(dense_output, pruned_output)))
        return math.inf if np.isnan(losses).any() else float(np.mean(losses))

    def measure_speedup(self, architecture: Architecture, *, is_rough: bool = False) -> float:
        """Return the dense model's time over that of an architecture, or NaN if the architecture does not work.

        A rough timing uses a few of the sample batches. Otherwise the user's batches are timed.
        """
        # The values of the weights do not matter for the time, so each group simply keeps its first units.
        kept_units = {}
        for width, count in architecture.counts.items():
            kept_units |= {
                group: np.arange(unit_count) for group, unit_count in width.compute_units_per_group(count).items()
            }
        model = self._build_trial_model(remove_units(self.network, {}, kept_units), architecture)
        if model is None:
            return math.nan

        # Evaluating `_sample_outputs` also gives `_sample_runner` its batches. One call then shows whether the model
        # runs.
        rough_batches = range(min(len(self._sample_outputs), _NUM_ROUGH_TIMING_BATCHES))
        try:
            self._sample_runner.read_output(model, 0)
        except InputError:
            return math.nan
        if is_rough:
            return measure_speedup(self._sample_runner, self._dense_model, model, rough_batches, _TIMING_ROUNDS)
        return self.measure_model_speedup(model, _TIMING_ROUNDS)

    def measure_model_speedup(self, model: Model, rounds: int) -> float:
        """Return the speed-up of a model in evaluation mode, on a small, a typical and a large batch."""
        by_size = sorted(self._shuffled_batch_indices, key=self._batch_entry_counts.__getitem__)
        quantiles = [by_size[len(by_size) * sixths // 6] for sixths in (1, 3, 5)]
        batches = list({self._batch_entry_counts[batch]: batch for batch in quantiles}.values())
        return measure_speedup(self.network.runner, self._dense_model, model, batches, rounds)

    def choose_batches(self, layers: Sequence[Layer], rows_per_input: float) -> list[int]:
        """Choose enough calibration batches to give each layer about `rows_per_input` rows for each of its inputs.

        A row is one example, token or patch at the layer's input. The batches are taken in their shuffled order.
        """
        # The graph has the shapes for the first batch. They tell how many batches of its size each layer needs.
        graph = self.network.graph
        first_batches_needed = 0.0
        for layer in layers:
            shape = self.network.arrays[layer.weight].shape
            input_count = math.prod(shape[axis] for axis in layer.input_axes)
            output_entries = sum(math.prod(graph.shapes.get(use, ())) for use in graph.nodes_by_layer[layer])

            # Stacked experts divide the rows among them.
            rows_in_first_batch = output_entries / shape[layer.output_axes[0]] / max(layer.experts, 1)
            first_batches_needed = max(first_batches_needed, rows_per_input * input_count / rows_in_first_batch)

        # Batches differ in size, so take as many as have the same total number of entries.
        cumulative_sizes = np.cumsum([self._batch_entry_counts[batch] for batch in self._shuffled_batch_indices])
        count = int(np.searchsorted(cumulative_sizes, first_batches_needed * self._batch_entry_counts[0])) + 1
        return self._shuffled_batch_indices[:count]

    def _build_trial_model(self, arrays: ArraysByName, architecture: Architecture) -> Model | None:
        """Return the model with these arrays and this architecture, or None if it could not be saved."""
        model = self.network.copy_sharing_weights(arrays).eval()
        return model if apply_architecture(model, architecture, self.stacks) else None

    @functools.cached_property
    def _sample_outputs(self) -> list[ModelOutput]:
        """The dense model's outputs on the sample of batches on which the error of an architecture is measured.

        Batches are read until the outputs have `_MIN_SAMPLE_OUTPUT_ROWS` rows. As a side effect, the sample becomes the
        batches of `_sample_runner`.
        """
        runner = self._sample_runner

        # The sample comes from the end of the shuffled order, and the batches for refits from its start.
        batches = [
            self.network.runner.batches[batch] for batch in self._shuffled_batch_indices[::-1][:_MAX_SAMPLE_BATCHES]
        ]
        runner.batches = batches
        outputs = []
        row_count = 0
        while row_count < _MIN_SAMPLE_OUTPUT_ROWS and len(outputs) < len(batches):
            number = len(outputs)
            output = runner.read_output(self._dense_model, number)

            # A language model has a row for each token, so a part of the batch may suffice.
            if output.role is OutputRole.TOKENS and len(output.rows) > 2 * _MIN_SAMPLE_OUTPUT_ROWS:
                examples = math.ceil(count_examples(batches[number]) * _MIN_SAMPLE_OUTPUT_ROWS / len(output.rows))
                batches[number] = take_examples(batches[number], 0, examples)
                output = runner.read_output(self._dense_model, number)

            # The few examples near a class boundary would dominate a divergence, so the logits themselves are compared.
            outputs.append(output._replace(role=OutputRole.VALUES) if output.role is OutputRole.CLASSES else output)
            row_count += len(output.rows)
        return outputs


def _count_batch_entries(batch: Batch) -> int:
    """Return the number of entries in a batch's arrays, to which its rows and its time are about proportional."""
    return sum(math.prod(array.shape) for array in arrays_by_path(batch).values())
