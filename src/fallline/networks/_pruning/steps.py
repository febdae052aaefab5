"""The steps of pruning from data: each measures the inputs of a few layers, and solves their problems."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, cast

import numpy as np

from ...core.errors import InputError
from ...parts._heap import trim_heap
from .layer_solver import CalibrationSample, LayerMoments, LayerProblem, measure_fit_errors, measure_moments, rank_units
from .network import ArraysByName, Layer, Network, Tensor
from .unit_groups import UnitGroup, find_kept_columns, zero_units

_KeptUnits = Mapping[UnitGroup, np.ndarray]


class State(NamedTuple):
    """The new `arrays`, and for each task its `kept_units`. Both are empty until their step.

    Removed units have no outgoing weights. The arrays shrink at the end, so that stored activations stay valid.
    """

    arrays: dict[str, Tensor]
    kept_units: list[np.ndarray]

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
    """Leave a group with `num_kept` units: the `prescribed_units`, or if they are None, the most needed ones."""

    group: UnitGroup
    num_kept: int
    prescribed_units: np.ndarray | None = None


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
        """Run pruning task `number`, counted from 1, and return the new state.

        A task either makes weights sparse or removes hidden units. The state has the new arrays by name, and for each
        task the indices of the units that it keeps.
        """
        task_index = number - 1
        task = self.tasks[task_index]
        kept_units_by_task = list(state.kept_units)

        # Get a new dictionary of the arrays that earlier tasks have pruned. The task adds its results to it in place.
        pruned_arrays = state.changed_arrays

        # In a mixture of experts, the task runs once per expert. For an ordinary layer, it runs once.
        if isinstance(task, WeightTask):
            self._prune_weights_of_each_expert(task, pruned_arrays)
        else:
            kept_units_by_task[task_index] = self._prune_units_of_each_expert(
                task_index, state.kept_units, pruned_arrays
            )

        trim_heap()  # Return freed memory to the operating system.

        # `state.arrays` has an entry for every array, with an empty placeholder until that array is pruned.
        return State(arrays=state.arrays | pruned_arrays, kept_units=kept_units_by_task)

    def _prune_weights_of_each_expert(self, task: WeightTask, changed_arrays: dict[str, Tensor]) -> None:
        """Make the task's layers sparse. In a mixture of experts, prune one expert at a time."""
        experts_by_layer = [layer.split_experts() for layer in task.layers]  # An ordinary layer gives [layer].
        layers_by_expert = zip(*experts_by_layer, strict=True)
        for layers in layers_by_expert:
            self._prune_weights(task._replace(layers=layers), changed_arrays)

    def _prune_units_of_each_expert(
        self, task_index: int, kept_units_by_task: Sequence[np.ndarray], changed_arrays: dict[str, Tensor]
    ) -> np.ndarray:
        """Remove hidden units, and return the indices of the kept units. A mixture of experts gets a row per expert."""
        tasks = cast(Sequence[UnitTask], self.tasks)
        task = tasks[task_index]
        earlier = {other.group: units for other, units in zip(tasks[:task_index], kept_units_by_task, strict=False)}
        deferred_layers = {layer for other in tasks[task_index + 1 :] for layer in other.group.consumers}
        kept_by_expert = [
            self._prune_units(task._replace(group=group), changed_arrays, earlier, deferred_layers)
            for group in task.group.split_experts()  # An ordinary group gives a list of one group.
        ]
        is_mixture = task.group.num_experts > 0
        return np.stack(kept_by_expert) if is_mixture else kept_by_expert[0]

    def find_underdetermined_layers(self, steps: int) -> dict[str, tuple[int, int]]:
        """Find the layers that had fewer rows of data than they have inputs, among those of the first `steps` tasks.

        Return the numbers of rows and of inputs by the name of the weights.
        """
        self.network.close()  # the stored activations belong to later layers
        shortages = {}
        for task in self.tasks[:steps]:
            layer = task.layers[0] if isinstance(task, WeightTask) else task.group.consumers[0]
            width = math.prod(self.network.arrays[layer.weight_name].shape[axis] for axis in layer.input_axes)
            rows = min(map(self._count_rows, layer.split_experts()))
            if rows < width:
                shortages[layer.weight_name] = (rows, width)
        return shortages

    def read_samples(
        self, layer: Layer, changed_arrays: ArraysByName, batch: int, first_changeable_node: int
    ) -> Iterator[CalibrationSample]:
        """Yield a layer's inputs on one batch, in the model with the `changed_arrays` and in the dense one.

        No later call changes a layer before `first_changeable_node`.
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
        """Return the stacked weights of layers that share the input x, and the means of xxᵀ and exᵀ.

        Here e is the error of the layers' outputs that the pruning of earlier layers has caused. The means are taken
        over the calibration batches.

        **Arguments:**
        - `changed_arrays`: the arrays that have already been pruned, which replace the model's arrays.
        - `first_changeable_layer`: the first layer that may still change. Earlier activations are cached.

        The weights have the shape (groups, outputs, inputs). Only a grouped convolution has several groups.
        """
        xp = self.network.xp
        matrices = [layer.weight_matrices(xp, self.network.arrays[layer.weight_name]) for layer in layers]
        output_axis = 1
        weights = xp.concatenate(matrices, output_axis)

        # All layers have the same input, so it is read at the first layer. The weights are needed to compute e.
        first_layer = layers[0]
        samples = self._collect_samples(
            first_layer, changed_arrays, self.calibration_batches, first_changeable_layer, weights
        )
        moments = measure_moments(xp, weights, samples, center=first_layer.bias_name is not None)
        if not math.isfinite(float(moments.gram.sum() + moments.error_covariance.sum())):
            got = f"batches for which the inputs of {first_layer.weight_name} are not finite"
            expected = "finite inputs that take the same path through the model, without overflow"
            raise InputError("data", got, expected)

        # Keep the row count for the warning about too little data.
        self._row_counts[first_layer, first_layer.expert] = moments.row_count
        trim_heap()  # Return freed memory to the operating system.
        return weights, moments

    def store_fit(self, layer: Layer, fit: LayerFit, changed_arrays: dict[str, Tensor]) -> None:
        """Store a layer's refitted weights in `changed_arrays`, and add `fit.bias_shift` to its bias there.

        The network's own arrays are copied first, and never modified.
        """
        xp = self.network.xp

        # Copy the arrays before writing to them.
        is_after_first_expert = layer.expert is not None and layer.expert > 0
        for parameter_name in filter(None, (layer.weight_name, layer.bias_name)):
            # All experts of a mixture share one array, which the first expert has already copied.
            if is_after_first_expert and parameter_name in changed_arrays:
                continue
            array = changed_arrays.get(parameter_name, self.network.arrays[parameter_name])

            # Copy through a flat array, to get the same contiguous layout as after loading a checkpoint.
            flat_copy = xp.asarray(array.reshape(-1), copy=True)
            changed_arrays[parameter_name] = flat_copy.reshape(array.shape)

        # Write through a view of this layer's slice of the array, with the output axes first, as in `fit.weights`.
        weights_view = layer.view_outputs_first(xp, changed_arrays[layer.weight_name])
        weights_view[...] = fit.weights.reshape(weights_view.shape)
        if layer.bias_name is not None:
            # This is a view of the layer's slice of the bias.
            bias_view = layer.select_part(changed_arrays[layer.bias_name])
            bias_view[...] = bias_view + fit.bias_shift.reshape(bias_view.shape)

    def _prune_weights(self, task: WeightTask, changed_arrays: dict[str, Tensor]) -> None:
        """Make the layers of a task sparse, and store their new weights and biases in `changed_arrays`.

        The layers read the same input, so they share one Gram matrix. Their weights are stacked along the axis of the
        outputs, in an array of shape (groups, outputs, inputs). Only a grouped convolution has several groups.
        """
        xp = self.network.xp
        first_layer = task.layers[0]
        stacked_weights, moments = self.measure_input_moments(task.layers, changed_arrays, first_layer)
        held_out_samples = list(
            self._collect_samples(
                layer=first_layer,
                changed_arrays=changed_arrays,
                batches=self.held_out_batches,
                first_changeable_layer=first_layer,
                weights=stacked_weights,
            )
        )

        start = 0
        for layer in task.layers:
            output_rows = slice(start, start + self._count_outputs_per_group(layer))
            start = output_rows.stop
            unpruned_weights = stacked_weights[:, output_rows]

            # `LayerProblem` overwrites the Gram matrix, so all but the last layer get a copy.
            is_last_layer = layer is task.layers[-1]
            layer_moments = moments._replace(
                gram=xp.asarray(moments.gram, copy=not is_last_layer),
                error_covariance=moments.error_covariance[:, output_rows],
                mean_error=moments.mean_error[..., output_rows],
            )
            problem = LayerProblem(xp, unpruned_weights, layer_moments)
            sparse_weights = problem.prune_weights(task.sparsity, two_of_four=task.two_of_four)

            # Shift the bias so that the outputs keep their mean.
            sparse_fit = add_bias_shift(unpruned_weights, sparse_weights, layer_moments)

            # Compare the fit on held-out data with simply zeroing the same weights, and store the better of the two.
            self.store_fit(
                layer, self._choose_better_fit(unpruned_weights, sparse_fit, held_out_samples), changed_arrays
            )

    def _count_outputs_per_group(self, layer: Layer) -> int:
        """Return the number of a layer's outputs. For a grouped convolution, count the outputs of one group."""
        weights = self.network.arrays[layer.weight_name]
        input_count = math.prod(weights.shape[axis] for axis in layer.input_axes)
        own_weights = layer.select_part(weights)  # Several layers may be packed into one array.
        return math.prod(own_weights.shape) // (layer.groups * input_count)

    def _prune_units(
        self, task: UnitTask, changed_arrays: dict[str, Tensor], earlier: _KeptUnits, deferred_layers: Collection[Layer]
    ) -> np.ndarray:
        """Choose which units of a hidden layer to keep, refit the layers that read them, and return the kept indices.

        Unless the task prescribes the units, those that matter most to the reading layers are kept. The refitted
        arrays are stored in `changed_arrays`, at their full size and with zeros for the removed units.

        A layer after a concatenation reads several groups. It is refitted once, with the last of them; until then it is
        among the `deferred_layers`. `earlier` has the kept units of the finished tasks.
        """
        xp = self.network.xp
        group = task.group
        first_layer = group.consumers[0]
        refitted_layers = [layer for layer in group.consumers if layer not in deferred_layers]

        # The fit begins at the dense weights, so the zeros of earlier groups are taken back for the measurement.
        for layer in refitted_layers:
            if any(layer in other.consumers for other in earlier):
                changed_arrays[layer.weight_name] = self.network.arrays[layer.weight_name]

        def set_up_problem(layer: Layer) -> tuple[Tensor, LayerMoments, LayerProblem]:
            """Return a layer's unpruned weights, the moments of its current inputs, and its least-squares problem."""
            # Nothing before the first reading layer changes, so the activations up to that layer can be cached.
            weights, moments = self.measure_input_moments([layer], changed_arrays, first_changeable_layer=first_layer)
            return weights, moments, LayerProblem(xp, weights, moments)

        problems = {layer: set_up_problem(layer) for layer in group.ranking_consumers}
        kept_units = task.prescribed_units
        if kept_units is None and task.num_kept == group.num_units:
            kept_units = np.arange(group.num_units)
        if kept_units is None:
            eliminations = [
                problem.start_elimination(group.find_unit_columns(layer, weights.shape[-1]))
                for layer, (weights, _, problem) in problems.items()
            ]
            kept_units = np.sort(rank_units(xp, eliminations, task.num_kept, group.num_partitions)[: task.num_kept])
            del eliminations

        for layer in refitted_layers:
            # Only the first layer can reuse its problem, since refitting one layer may change the inputs of the next.
            is_measured = layer == first_layer and layer in problems
            weights, moments, problem = problems[layer] if is_measured else set_up_problem(layer)

            # Fit the weights of the kept units, and shift the bias so that the outputs keep their mean.
            kept_columns = find_kept_columns(layer, weights.shape[-1], {**earlier, group: kept_units})
            refit = add_bias_shift(weights, problem.fit_columns(kept_columns), moments)

            # Compare the refit on held-out data with simply zeroing the same weights, and store the better of the two.
            held_out_samples = self._collect_samples(
                layer,
                changed_arrays,
                batches=self.held_out_batches,
                first_changeable_layer=first_layer,
                weights=weights,
            )
            self.store_fit(layer, self._choose_better_fit(weights, refit, held_out_samples), changed_arrays)

        deferred_names = {layer.weight_name for layer in deferred_layers}
        deferred_axes = [unit_axis for unit_axis in group.consumer_axes if unit_axis.array_name in deferred_names]
        changed_arrays.update(zero_units(self.network, changed_arrays, deferred_axes, kept_units))
        return kept_units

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
        first_node = self.network.graph.nodes_by_layer[layer][0]
        pieces = (self.network.read_layer_inputs(None, batch, layer, first_node) for batch in self.calibration_batches)
        return sum(inputs.shape[1] for batch_pieces in pieces for inputs in batch_pieces)


def add_bias_shift(dense: Tensor, fitted: Tensor, moments: LayerMoments) -> LayerFit:
    """Complete new weights by the shift of the bias that gives the layer's outputs the dense model's mean."""
    return LayerFit(fitted, moments.mean_input @ (dense - fitted).mT + moments.mean_error)
