"""The steps of pruning from data: each measures the inputs of a few layers, and solves their problems."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ...core.errors import InputError
from ...parts._heap import trim_heap
from .layer_solver import CalibrationSample, LayerMoments, LayerProblem, measure_fit_errors, measure_moments
from .network import ArraysByName, Layer, Network, Tensor
from .unit_groups import UnitGroup


class State(NamedTuple):
    """The new `arrays`, and for each task the units that are `kept`. Both are empty until their step.

    Removed units have no outgoing weights. The arrays shrink at the end, so that stored activations stay valid.
    """

    arrays: dict[str, Tensor]
    kept: list[np.ndarray]

    @property
    def changed_arrays(self) -> dict[str, Tensor]:
        """The arrays of the finished steps."""
        return {name: array for name, array in self.arrays.items() if 0 not in array.shape}


class WeightTask(NamedTuple):
    """Remove the fraction `sparsity` of the weights of layers that have the same input."""

    layers: Sequence[Layer]
    sparsity: float
    two_of_four: bool


class UnitTask(NamedTuple):
    """Leave a group with `kept` units: these `units`, or if they are None, the most needed ones."""

    group: UnitGroup
    kept: int
    units: np.ndarray | None = None


class LayerFit(NamedTuple):
    """The new matrix of a layer, and what is added to its bias."""

    weights: Tensor
    bias_shift: Tensor


@dataclasses.dataclass
class Pruner:
    """Does `tasks` on a network. It fits on `calibration_batches` and tests on `held_out_batches`."""

    network: Network
    calibration_batches: Sequence[int]
    held_out_batches: Sequence[int]
    tasks: Sequence[WeightTask | UnitTask] = ()
    _row_counts: dict[tuple[Layer, int | None], int] = dataclasses.field(default_factory=dict, init=False)

    def init(self) -> State:
        """Return the state before the first step."""
        xp = self.network.xp
        arrays = {name: xp.zeros(0, dtype=a.dtype, device=a.device) for name, a in self.network.arrays.items()}
        return State(arrays, [np.zeros(0, int) for _ in self.tasks])

    def step(self, state: State, number: int) -> State:
        """Run the pruning task with this number, counted from 1, and return the state with the new arrays.

        A task makes weights sparse or removes hidden units. The experts of a mixture of experts are pruned one at a
        time, and an ordinary layer counts as a single expert.
        """
        task = self.tasks[number - 1]
        changed_arrays = state.changed_arrays  # Both pruning methods store their results in this dictionary.
        kept_units_by_task = list(state.kept)
        if isinstance(task, WeightTask):
            experts_by_layer = [layer.split_experts() for layer in task.layers]
            for layers_of_expert in zip(*experts_by_layer, strict=True):
                self._prune_weights(task._replace(layers=layers_of_expert), changed_arrays)
        else:
            units_by_expert = []
            for expert_group in task.group.split_experts():
                units_by_expert.append(self._prune_units(task._replace(group=expert_group), changed_arrays))
            kept_units_by_task[number - 1] = np.stack(units_by_expert) if task.group.num_experts else units_by_expert[0]
        trim_heap()
        return State(arrays=state.arrays | changed_arrays, kept=kept_units_by_task)

    def find_underdetermined_layers(self, steps: int) -> dict[str, tuple[int, int]]:
        """Find the layers that had fewer rows of data than they have inputs, among those of the first `steps` tasks.

        Return the numbers of rows and of inputs by the name of the weights.
        """
        self.network.close()  # the stored activations belong to later layers
        shortages = {}
        for task in self.tasks[:steps]:
            layer = task.layers[0] if isinstance(task, WeightTask) else task.group.consumers[0]
            width = math.prod(self.network.arrays[layer.weight].shape[axis] for axis in layer.input_axes)
            rows = min(map(self._count_rows, layer.split_experts()))
            if rows < width:
                shortages[layer.weight] = (rows, width)
        return shortages

    def read_samples(
        self, layer: Layer, changed_arrays: ArraysByName, batch: int, first_changeable_node: int
    ) -> Iterator[CalibrationSample]:
        """Yield a layer's inputs on one batch, in the model with the `changed` arrays and in the dense one.

        No later call changes a layer before the node `settled`.
        """
        network = self.network
        # A router may pick other tokens in the two models, so the rows of an expert have no counterparts.
        is_comparable = (
            bool(changed_arrays) and network.graph.nodes_by_layer[layer][0] not in network.graph.row_selection_nodes
        )
        references = network.read_layer_inputs(None, batch, layer, first_changeable_node) if is_comparable else iter(())
        for inputs in network.read_layer_inputs(changed_arrays, batch, layer, first_changeable_node):
            reference = next(references, inputs)
            yield CalibrationSample(reference if reference.shape == inputs.shape else inputs, inputs)

    def measure_input_moments(
        self, layers: Sequence[Layer], changed_arrays: ArraysByName, first_changeable_layer: Layer
    ) -> tuple[Tensor, LayerMoments]:
        """Measure the first and second moments of the input that these layers share, on the calibration batches.

        **Arguments:**
        - `changed_arrays`: the arrays that have already been pruned, which replace the model's dense arrays.
        - `first_changeable_layer`: the first layer that may still change. Earlier activations are cached.

        Return the weight matrices of the layers, stacked along the output axis, and the moments.
        """
        xp = self.network.xp
        matrices = [layer.weight_matrices(xp, self.network.arrays[layer.weight]) for layer in layers]
        weights = xp.concatenate(matrices, 1)

        # All layers have the same input, so it is read at the first layer.
        layer = layers[0]
        samples = self._collect_samples(
            layer, changed_arrays, self.calibration_batches, first_changeable_layer, weights
        )
        moments = measure_moments(xp, weights, samples, center=layer.bias is not None)
        if not math.isfinite(float(moments.gram.sum() + moments.drift.sum())):
            got = f"batches for which the inputs of {layer.weight} are not finite"
            expected = "finite inputs that take the same path through the model, without overflow"
            raise InputError("data", got, expected)

        # The row count is kept for the warning about too little data.
        self._row_counts[layer, layer.expert] = moments.rows
        trim_heap()
        return weights, moments

    def store_fit(self, layer: Layer, fit: LayerFit, changed_arrays: dict[str, Tensor]) -> None:
        """Store a layer's refitted weights in `changed_arrays`, and add `fit.bias_shift` to its bias there.

        `changed_arrays` holds the new arrays by name. The network's own arrays are copied first, and never modified.
        """
        xp = self.network.xp

        # Experts share one stacked array. Expert 0 copies it, and the later ones write into that copy.
        for name in filter(None, (layer.weight, layer.bias)):
            if name not in changed_arrays or not layer.expert:
                array = changed_arrays.get(name, self.network.arrays[name])
                # The copy is contiguous, as it would be after resuming.
                changed_arrays[name] = xp.asarray(array.reshape(-1), copy=True).reshape(array.shape)

        # `view_outputs_first` and `select_part` return views of this layer's part of an array, so these assignments
        # change `changed_arrays`.
        weights_view = layer.view_outputs_first(xp, changed_arrays[layer.weight])
        weights_view[...] = fit.weights.reshape(weights_view.shape)
        if layer.bias is not None:
            bias = layer.select_part(changed_arrays[layer.bias])
            bias[...] = bias + fit.bias_shift.reshape(bias.shape)

    def _prune_weights(self, task: WeightTask, changed_arrays: dict[str, Tensor]) -> None:
        """Make the layers of a task sparse, and store their new weights and biases in `changed_arrays`.

        The layers read the same input, so they share one Gram matrix. Their weights are stacked along the axis of the
        outputs, in an array of shape (groups, outputs, inputs).
        """
        xp = self.network.xp
        first_layer = task.layers[0]
        stacked_weights, moments = self.measure_input_moments(task.layers, changed_arrays, first_layer)
        held_out_samples = list(
            self._collect_samples(first_layer, changed_arrays, self.held_out_batches, first_layer, stacked_weights)
        )

        groups, _, input_count = stacked_weights.shape
        start = 0
        for layer in task.layers:
            weight_count = math.prod(layer.select_part(self.network.arrays[layer.weight]).shape)
            output_rows = slice(start, start + weight_count // (groups * input_count))
            start = output_rows.stop
            dense_weights = stacked_weights[:, output_rows]

            # A problem overwrites its Gram matrix, so all layers but the last get a copy.
            layer_moments = moments._replace(
                gram=xp.asarray(moments.gram, copy=layer is not task.layers[-1]),
                drift=moments.drift[:, output_rows],
                mean_error=moments.mean_error[..., output_rows],
            )
            problem = LayerProblem(xp, dense_weights, layer_moments)
            sparse_weights = problem.prune_weights(task.sparsity, two_of_four=task.two_of_four)

            # Add the shift of the bias. The refit is kept only if, on held-out data, it beats the dense weights with
            # the same zeros.
            refit = add_bias_shift(dense_weights, sparse_weights, layer_moments)
            self.store_fit(layer, self._choose_better_fit(dense_weights, refit, held_out_samples), changed_arrays)

    def _prune_units(self, task: UnitTask, changed_arrays: dict[str, Tensor]) -> np.ndarray:
        """Choose the units that a group keeps, refit the layers that read them, and return the kept units.

        The refitted arrays are stored in `changed_arrays`, at their dense size and with zeros for the removed units.
        If `task.units` is given, these units are kept. Otherwise it keeps the `task.kept` units that matter most
        to the last layer that reads them.
        """
        xp = self.network.xp
        consumers = list(task.group.consumers)

        # `measure_input_moments` returns a layer's matrix and the moments of its inputs. Its last argument is the first
        # layer that may still change, before which the activations can be cached.
        weights, moments = self.measure_input_moments(consumers[-1:], changed_arrays, consumers[0])
        problem = LayerProblem(xp, weights, moments)
        units = task.units
        if units is None:
            units = problem.choose_units(task.group.find_unit_columns(consumers[-1], weights.shape[-1]), task.kept)

        for layer in consumers:
            # With several readers, each is measured anew, since refitting one may change the inputs of the next.
            if len(consumers) > 1:
                weights, moments = self.measure_input_moments([layer], changed_arrays, consumers[0])
                problem = LayerProblem(xp, weights, moments)
            kept_columns = task.group.find_unit_columns(layer, weights.shape[-1])[units]
            refit = add_bias_shift(weights, problem.fit_columns(kept_columns), moments)

            # The refit is kept only if, on held-out data, it beats the dense weights with the same zeros.
            held_out_samples = self._collect_samples(
                layer, changed_arrays, self.held_out_batches, consumers[0], weights
            )
            self.store_fit(layer, self._choose_better_fit(weights, refit, held_out_samples), changed_arrays)
        return units

    def _choose_better_fit(self, dense: Tensor, refit: LayerFit, held_out: Iterable[CalibrationSample]) -> LayerFit:
        """Return the refit if it wins on the held-out rows, and otherwise the dense weights with the same zeros."""
        xp = self.network.xp
        plain = LayerFit(dense * (refit.weights != 0), xp.zeros_like(refit.bias_shift))
        errors = np.zeros(2)
        for sample in held_out:
            errors += measure_fit_errors(xp, dense, sample, (refit, plain))
        refit_error, plain_error = errors
        return refit if refit_error < plain_error else plain

    def _collect_samples(
        self,
        layer: Layer,
        changed_arrays: ArraysByName,
        batches: Iterable[int],
        first_changeable_layer: Layer,
        weights: Tensor,
    ) -> Iterator[CalibrationSample]:
        """Yield a layer's non-empty samples, typed as `weights`. Layers before `first_changeable_layer` are final."""
        xp = self.network.xp
        for batch in batches:
            for sample in self.read_samples(
                layer, changed_arrays, batch, self.network.graph.nodes_by_layer[first_changeable_layer][0]
            ):
                if sample.inputs.shape[1]:
                    yield CalibrationSample(
                        *(None if a is None else xp.asarray(a, dtype=weights.dtype) for a in sample)
                    )

    def _count_rows(self, layer: Layer) -> int:
        """Return the number of a layer's rows in the calibration. Those of an earlier call's steps are counted anew."""
        if (layer, layer.expert) in self._row_counts:
            return self._row_counts[layer, layer.expert]
        settled = self.network.graph.nodes_by_layer[layer][0]
        pieces = (self.network.read_layer_inputs(None, batch, layer, settled) for batch in self.calibration_batches)
        return sum(inputs.shape[1] for batch_pieces in pieces for inputs in batch_pieces)


def add_bias_shift(dense: Tensor, fitted: Tensor, moments: LayerMoments) -> LayerFit:
    """Complete new weights by the shift of the bias that gives the layer's outputs the dense model's mean."""
    return LayerFit(fitted, moments.mean @ (dense - fitted).mT + moments.mean_error)
