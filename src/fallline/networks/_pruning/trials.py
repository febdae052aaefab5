"""Measure what a smaller architecture costs in quality and gains in speed, on a few of the user's batches."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Sequence

import numpy as np

from ...core.errors import InputError
from ...core.models.tensors import arrays_by_path
from . import timing
from .batches import count_examples, take_examples
from .dimensions import BlockStack, PrunableWidth
from .network import ArraysByName, Batch, Layer, Model, OutputRole, OutputsByName, have_same_shapes
from .output_loss import OutputLoss
from .resizing import Architecture, apply_architecture
from .survey import TrialRefits, refit_at_trial_widths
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
        # the data may be sorted
        self._shuffled_batch_indices = np.random.default_rng(0).permutation(calibration).tolist()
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
        """Whether an output of the model has the logits of tokens."""
        return any(output.role is OutputRole.TOKENS for output in self._sample_outputs[0].values())

    def measure_output_error(self, architecture: Architecture) -> float:
        """Return the distillation loss of a smaller architecture against the dense model, on a few sample batches.

        The result is infinite if the architecture cannot be built, fails to run, or gives outputs that cannot be
        compared.
        """
        if any(block in architecture.removed_blocks for stack in self.stacks for block in stack.pinned):
            return math.inf

        refitted_arrays = {}
        kept_units = {}
        for width, unit_count in architecture.unit_counts.items():
            refitted_arrays |= self.survey.refitted_arrays[width, unit_count]
            kept_units |= self.survey.kept_units[width, unit_count]

        narrowed_arrays = remove_units(self.network, refitted_arrays, kept_units)
        model = self._build_trial_model(narrowed_arrays, architecture)
        if model is None:  # No Transformers configuration describes this architecture.
            return math.inf

        losses = []
        for batch_index, unpruned_outputs in enumerate(self._sample_outputs):
            try:
                pruned_outputs = self._sample_runner.read_outputs(model, batch_index)
            except InputError:
                return math.inf
            if not have_same_shapes(unpruned_outputs, pruned_outputs):
                return math.inf

            # The divergence of a classifier would be dominated by the few examples near a class boundary.
            losses.append(float(self._output_loss.compute(unpruned_outputs, pruned_outputs, squares_logits=True)))
        return math.inf if np.isnan(losses).any() else float(np.mean(losses))

    def measure_speedup(self, architecture: Architecture, *, is_rough: bool = False) -> float:
        """Return the unpruned model's time divided by that of an architecture, or NaN if the architecture fails.

        With `is_rough`, only a few small sample batches are timed. Otherwise the user's batches are timed.
        """
        model = self._build_timing_model(architecture)
        if model is None:
            return math.nan

        # One call on the first sample batch shows whether the model runs.
        sample_batch_count = self._prepare_sample_batches()
        try:
            self._sample_runner.read_outputs(model, batch_index=0)
        except InputError:
            return math.nan

        if not is_rough:
            return self.measure_model_speedup(model, _TIMING_ROUNDS)
        rough_batches = range(min(sample_batch_count, _NUM_ROUGH_TIMING_BATCHES))
        return timing.measure_speedup(self._sample_runner, self._dense_model, model, rough_batches, _TIMING_ROUNDS)

    def _build_timing_model(self, architecture: Architecture) -> Model | None:
        """Build a model that has the shapes of an architecture, or return None if no configuration describes it."""
        # The values of the weights do not matter for the time, so each group simply keeps its first units.
        kept_units = {}
        for width, count in architecture.unit_counts.items():
            for group, unit_count in width.compute_units_per_group(count).items():
                kept_units[group] = group.choose_units(np.zeros(group.num_units), unit_count)
        smaller_arrays = remove_units(self.network, changed_arrays={}, kept_units=kept_units)
        return self._build_trial_model(smaller_arrays, architecture)

    def _prepare_sample_batches(self) -> int:
        """Make sure that `_sample_runner` has its batches, and return how many of them are in use."""
        outputs = self._sample_outputs  # The first access to this cached property chooses the batches.
        return len(outputs)

    def measure_model_speedup(self, model: Model, rounds: int) -> float:
        """Return the speed-up of a model in evaluation mode, on a small, a typical and a large batch."""
        by_size = sorted(self._shuffled_batch_indices, key=self._batch_entry_counts.__getitem__)
        quantiles = [by_size[len(by_size) * sixths // 6] for sixths in (1, 3, 5)]
        batches = list({self._batch_entry_counts[batch]: batch for batch in quantiles}.values())
        return timing.measure_speedup(self.network.runner, self._dense_model, model, batches, rounds)

    def choose_batches(self, layers: Sequence[Layer], rows_per_input: float) -> list[int]:
        """Choose enough calibration batches for the least-squares fits of `layers`, and return their indices.

        A layer with d input features needs about `rows_per_input` · d rows of data. A row is one example, token or
        image patch. The batches are taken in their shuffled order.
        """
        # Express the demand of the most demanding layer as a multiple of the first batch, whose shapes are known.
        multiple_of_first_batch = 0.0
        for layer in layers:
            shape = self.network.arrays[layer.weight_name].shape
            feature_count = math.prod(shape[axis] for axis in layer.input_axes)
            rows_needed = rows_per_input * feature_count
            multiple_of_first_batch = max(multiple_of_first_batch, rows_needed / self._count_rows_in_first_batch(layer))

        # Batches differ in size, which is measured in array entries. Take batches until their total size suffices.
        size_needed = multiple_of_first_batch * self._batch_entry_counts[0]
        cumulative_sizes = np.cumsum([self._batch_entry_counts[batch] for batch in self._shuffled_batch_indices])
        count = int(np.searchsorted(cumulative_sizes, size_needed)) + 1
        return self._shuffled_batch_indices[:count]

    def _count_rows_in_first_batch(self, layer: Layer) -> float:
        """Count the examples, tokens or patches that a layer processes in the first batch, per expert in a mixture."""
        graph = self.network.graph
        output_entries = sum(math.prod(graph.shapes.get(use, ())) for use in graph.nodes_by_layer[layer])
        outputs_per_row = self.network.arrays[layer.weight_name].shape[layer.output_axes[0]]
        expert_count = max(layer.num_experts, 1)
        return output_entries / outputs_per_row / expert_count

    def _build_trial_model(self, arrays: ArraysByName, architecture: Architecture) -> Model | None:
        """Return the model with these arrays and this architecture, or None if it could not be saved."""
        model = self.network.copy_sharing_weights(arrays).eval()
        return model if apply_architecture(model, architecture, self.stacks) else None

    @functools.cached_property
    def _output_loss(self) -> OutputLoss:
        return OutputLoss(self._sample_outputs)

    @functools.cached_property
    def _sample_outputs(self) -> list[OutputsByName]:
        """The unpruned model's outputs on the few sample batches on which the error of an architecture is measured.

        The first access chooses these batches, and stores them in `_sample_runner`. Batches are read until the main
        output has `_MIN_SAMPLE_OUTPUT_ROWS` rows. A classifier gets all sample batches, for its rare classes.
        """
        # Take the batches from the end of the shuffled order. The trial weights are fitted on batches from its start.
        all_batches = self.network.runner.batches
        last_to_first = self._shuffled_batch_indices[::-1]
        self._sample_runner.batches = [all_batches[index] for index in last_to_first[:_MAX_SAMPLE_BATCHES]]

        samples = []
        row_count = 0
        for batch_index in range(len(self._sample_runner.batches)):
            samples.append(self._shorten_and_read_sample_batch(batch_index))
            outputs = list(samples[-1].values())
            row_count += len(outputs[0].rows)
            if row_count >= _MIN_SAMPLE_OUTPUT_ROWS and not any(output.has_classes for output in outputs):
                break
        return samples

    def _shorten_and_read_sample_batch(self, batch_index: int) -> OutputsByName:
        """Return the unpruned model's output on a sample batch. A needlessly long batch is shortened for good.

        A language model has an output row for each token, so a few of the batch's examples may give enough rows.
        """
        runner = self._sample_runner
        outputs = runner.read_outputs(self._dense_model, batch_index)
        output, *_ = outputs.values()
        is_too_long = output.role is OutputRole.TOKENS and len(output.rows) > 2 * _MIN_SAMPLE_OUTPUT_ROWS
        if not is_too_long:
            return outputs

        batches = list(runner.batches)
        example_count = math.ceil(count_examples(batches[batch_index]) * _MIN_SAMPLE_OUTPUT_ROWS / len(output.rows))
        batches[batch_index] = take_examples(batches[batch_index], start=0, stop=example_count)
        runner.batches = batches
        return runner.read_outputs(self._dense_model, batch_index)


def _count_batch_entries(batch: Batch) -> int:
    """Return the number of entries in a batch's arrays, to which its rows and its time are about proportional."""
    return sum(math.prod(array.shape) for array in arrays_by_path(batch).values())
