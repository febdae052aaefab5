"""Find signs of bugs in a model's recorded graph: cut gradients, and predictions that depend on wrong inputs."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ...core.models.tensors import arrays_by_path, map_arrays
from ..batches import batch_array_to_numpy, convert_to_match
from ..result import format_name_list
from .graph import (
    DATA_MOVEMENT_OPS,
    RESHAPE_OPS,
    SAMPLE_SIZE,
    Node,
    Trace,
    find_producer,
    has_parameter_operand,
    walk_ancestors,
)
from .label_checks import check_label_shift, find_label_offsets
from .padding_checks import check_padding_invariance
from .signs import FaultSign, Remedy, make_fault_sign, make_operation_edit

_RECURRENT_OPS = frozenset({"lstm", "gru", "rnn_tanh", "rnn_relu", "scan"})
_SEQUENCE_OPS = _RECURRENT_OPS | {"multi_head_attention_forward", "scaled_dot_product_attention"}
_ELEMENTWISE_OPS = frozenset({"add", "sub", "mul", "div"})
_DETACHING_OPS = ("detach", "data", "stop_gradient")

_MIXING_THRESHOLD = 1.5  # examples are mixed if a change of one reaches the entries of more than so many
_MIN_EXAMPLES = 6  # of a batch in which that can be seen
_MAX_NONCAUSAL_FRACTION = (
    0.75  # of a causal model's rows may follow later tokens: those of padding attend to everything
)

# The relative change of a result that rounding can cause.
_TOLERANCE_BY_DTYPE = {"float16": 2e-2, "bfloat16": 5e-2}
_DEFAULT_TOLERANCE = 1e-4


class ModelRerunner(NamedTuple):
    """A way to run the model again, in evaluation mode where there is one.

    `run(batch, samples)` returns the trace, with samples of its results if asked, and a few classes of each prediction.
    `batch_size` is that of the loader, if it is known.
    """

    run: Callable[[PyTree, bool], tuple[Trace, np.ndarray | None]]
    batch: PyTree
    batch_size: int | None


def find_gradient_cuts(
    trace: Trace, names_without_gradient: Collection[str], affects_all_parameters: bool
) -> Iterator[FaultSign]:
    """Yield a sign if the loss depends on parameters only through a cut: an operation, like `detach`, without gradient.

    `names_without_gradient` names the parameters that should learn but have no gradient, and `affects_all_parameters`
    says that no parameter
    has one. `walk_ancestors` walks back through the recorded graph; `trace.loss_ancestors` are all nodes behind the
    loss, and `trace.escaping_nodes` the operations, like `item`, that took a value out of the framework.
    """
    if trace.loss_node is None or not names_without_gradient:
        return

    reached_by_gradient = set(walk_ancestors([trace.loss_node], lambda node: node.passes_gradient))
    candidates = [*trace.loss_ancestors, *trace.escaping_nodes] if affects_all_parameters else trace.loss_ancestors
    cuts = [
        node
        for node in candidates
        if not node.passes_gradient and any(operand.passes_gradient for operand in node.inputs)
    ]

    def list_parameters_behind(cuts: list[Node]) -> list[str]:
        """Return the names of the gradient-less parameters that feed into these cuts."""
        cut_off = {
            node.name for node in walk_ancestors(cuts) if node.op == "parameter" and node not in reached_by_gradient
        }
        return [name for name in names_without_gradient if name in cut_off]

    # `stop_gradient` may freeze a part of a model on purpose, so it is judged last, and apart from the others.
    stop_gradients = [] if affects_all_parameters else [cut for cut in cuts if cut.op == "stop_gradient"]

    # Blame one cut: preferably one that the loss depends on, and of those the last in the pass.
    for cut in sorted(cuts, key=lambda node: (node not in trace.loss_ancestors, -node.index)):
        names = [] if cut in stop_gradients else list_parameters_behind([cut])
        if names:
            yield _blame_gradient_cut(trace, cut, names, affects_all_parameters)
            return

    stopped_names = list_parameters_behind(stop_gradients)
    if stopped_names:
        yield _blame_stop_gradient(
            trace, [stop for stop in stop_gradients if list_parameters_behind([stop])], stopped_names
        )

    if affects_all_parameters and not any(node.op == "parameter" for node in trace.loss_ancestors):
        sentence = "the loss is not connected with any parameter of the model, so none gets a gradient"
        advice = "do not wrap the output or the loss in a new tensor or Variable, and check which model the loss calls"
        yield make_fault_sign("no gradient", sentence, advice, trace.loss_node.location)


def _blame_gradient_cut(trace: Trace, cutting_node: Node, names: list[str], affects_all_parameters: bool) -> FaultSign:
    """Return the sign for an operation that keeps the gradient from the named parameters, or from all."""
    runs_under_no_grad = has_parameter_operand(cutting_node) and cutting_node.op not in _DETACHING_OPS
    reason = f"{cutting_node} runs with gradients turned off" if runs_under_no_grad else f"{cutting_node} passes none"
    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them: {reason}"
    advice = "compute the loss from the model's output by differentiable operations; freeze them if this is intended"

    is_removable = cutting_node.op in (*_DETACHING_OPS, "round")
    remedy = (
        Remedy(f"without the {cutting_node}", make_operation_edit(trace.nodes, cutting_node, "skip"))
        if is_removable
        else None
    )
    is_certain = affects_all_parameters or not runs_under_no_grad  # `no_grad` is a usual way to freeze a part
    return make_fault_sign("no gradient", sentence, advice, cutting_node.location, is_certain=is_certain, remedy=remedy)


def _blame_stop_gradient(trace: Trace, stop_gradient_nodes: list[Node], names: list[str]) -> FaultSign:
    """Return an uncertain sign for the parameters `names`, which the `stop_gradient_nodes` cut off.

    The sign becomes a fault if a trial without the stops does better. That trial removes only stops that feed a
    trainable layer. The others produce targets, and training through those would lower the loss to no purpose.
    """

    def is_layer(node: Node) -> bool:
        """Return whether a node applies weights to data (it has `batch_input_paths`) and passes a gradient."""
        has_frozen_weights = any(
            find_producer(operand) in stop_gradient_nodes and not operand.batch_input_paths for operand in node.inputs
        )
        return (
            node.passes_gradient
            and bool(node.batch_input_paths)
            and (has_parameter_operand(node) or has_frozen_weights)
        )

    before_layers = set(walk_ancestors(filter(is_layer, trace.loss_ancestors)))
    edits = [make_operation_edit(trace.nodes, stop, "skip") for stop in stop_gradient_nodes if stop in before_layers]
    remedy = None

    # One edit skips them all: it identifies the first stop by `occurrence_index`, and the others by `further`.
    if edits:
        further_numbers = tuple(edit.occurrence_index for edit in edits[1:])
        remedy = Remedy("without the stop_gradient", edits[0]._replace(further=further_numbers))

    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them: stop_gradient passes none"
    advice = "remove it; if they are to stay frozen, say so to the optimizer, as by optax.set_to_zero"
    uncertain_sign = make_fault_sign(
        "no gradient", sentence, advice, stop_gradient_nodes[0].location, is_certain=False, remedy=remedy
    )
    return uncertain_sign._replace(frozen=tuple(names))


def _find_changed_entries(before: np.ndarray, after: np.ndarray, tolerance: float) -> np.ndarray:
    """Mark the entries that differ by more than `tolerance` standard deviations. Masks of inf count as 0."""
    before = np.nan_to_num(before.astype(float), posinf=0, neginf=0)
    after = np.nan_to_num(after.astype(float), posinf=0, neginf=0)
    return np.abs(after - before) > tolerance * np.std(before)


class _InputPerturbationTest(NamedTuple):
    """A probe with its `predictions` on the unchanged batch, and the relative change that rounding can cause."""

    probe: ModelRerunner
    predictions: np.ndarray
    tolerance: float

    def replace_input(self, path: str, values: np.ndarray) -> PyTree:
        """Return the batch with other values in the array at this path."""
        return map_arrays(lambda at, array: convert_to_match(values, array) if at == path else array, self.probe.batch)

    def predict(self, batch: PyTree) -> np.ndarray | None:
        return self.probe.run(batch, False)[1]

    def mark_changed_predictions(self, path: str, values: np.ndarray) -> np.ndarray | None:
        """Mark the predictions that change with other values of one input; None if the model fails on them."""
        predictions = self.predict(self.replace_input(path, values))
        if predictions is None or predictions.shape != self.predictions.shape:
            return None
        return _find_changed_entries(self.predictions, predictions, self.tolerance)


def check_prediction_dependence(trace: Trace, probe: ModelRerunner) -> Iterator[FaultSign]:
    """Rerun the model on altered inputs, and yield signs of predictions that depend on what they must not.

    A prediction must not depend on dropout in evaluation mode, on later tokens in a causal model, on padding, or on the
    other examples of the batch. `trace` is a recorded training pass, whose `loss_function_calls` are its loss
    functions; `probe` reruns the model in evaluation mode.
    """
    if not trace.loss_function_calls:
        return

    # The inputs are the batch's dense arrays, other than vectors, from which the predictions are computed.
    input_paths = [
        path
        for path, array in arrays_by_path(probe.batch).items()
        if array.ndim > 1
        and not getattr(array, "is_sparse", False)
        and path in trace.loss_function_calls[0].prediction_node.batch_input_paths
    ]
    if not input_paths:
        return

    # Get the reference predictions on the unchanged batch.
    evaluation_trace, predictions = probe.run(probe.batch, False)
    if predictions is None or not np.isfinite(predictions).any():
        return

    # Changes within the rounding error of the least precise dtype in the pass do not count.
    tolerance = max(_TOLERANCE_BY_DTYPE.get(node.dtype, _DEFAULT_TOLERANCE) for node in trace.nodes)
    experiment = _InputPerturbationTest(probe, predictions, tolerance)
    yield from _find_active_dropout(trace, evaluation_trace)
    yield from _check_next_token_labels(trace, experiment, input_paths[0])
    yield from check_padding_invariance(probe.batch, predictions, experiment.predict, tolerance)

    sign = _check_independent_examples(experiment, input_paths[0])
    if sign is not None:
        yield sign


def _find_active_dropout(training_trace: Trace, evaluation_trace: Trace) -> Iterator[FaultSign]:
    """Yield a sign if a dropout inside the model stays on in evaluation mode."""
    for node in evaluation_trace.nodes:
        if node.op == "dropout" and node.layer_name and any(other.op == "dropout" for other in training_trace.nodes):
            sentence = "this dropout stays on after model.eval(), so that predictions are random"
            advice = "pass training=self.training, or use nn.Dropout; ignore this if you sample predictions on purpose"
            yield make_fault_sign("dropout in evaluation", sentence, advice, node.location)
            return


def _check_next_token_labels(trace: Trace, experiment: _InputPerturbationTest, input_path: str) -> Iterator[FaultSign]:
    """If the labels are the input tokens at some offset, check that offset, and that the model cannot see ahead.

    `input_path` locates the batch's first input, which is used if the array of those tokens cannot be identified.
    """
    embedding_by_offset = find_label_offsets(trace, trace.loss_function_calls[0])
    if not embedding_by_offset:
        return

    # Find the array that feeds that embedding. Only it must be read causally, and not the input of an encoder.
    arrays = arrays_by_path(experiment.probe.batch)
    embedded_paths = next(iter(embedding_by_offset.values())).batch_input_paths
    token_path = next((path for path in arrays if path in embedded_paths and arrays[path].ndim == 2), input_path)
    tokens = batch_array_to_numpy(arrays[token_path])

    is_causal = None
    if tokens.dtype.kind in "iu":
        is_causal = _is_causal(tokens, functools.partial(experiment.mark_changed_predictions, token_path))
    yield from check_label_shift(trace, is_causal)


def _is_causal(tokens: np.ndarray, find_changes: Callable[[np.ndarray], np.ndarray | None]) -> bool | None:
    """Test whether the model is causal: its predictions before the middle of a row must ignore the tokens after it.

    `find_changes(other_tokens)` reruns the model, and marks the entries of its predictions that differ from those for
    `tokens`; its last axis is that of the classes. Return None if the test is inconclusive.
    """
    row_count = len(tokens)
    middle = tokens.shape[1] // 2
    if tokens.ndim != 2 or middle < 2:
        return None

    # Overwrite the second half of each row with the beginning of another row.
    other_tokens = tokens.copy()
    other_tokens[:, middle:] = tokens[::-1, : tokens.shape[1] - middle]
    changes = find_changes(other_tokens)
    if changes is None or not changes.any():
        return None

    # The predictions must split into one row for each example, with a position for each token up to the middle.
    changed_positions = changes.any(axis=-1)
    if changed_positions.size % row_count or changed_positions.size // row_count < middle:
        return None

    # Some rows may change even in a causal model, since positions of padding can attend to everything.
    changed_before_middle = changed_positions.reshape(row_count, -1)[:, middle - 1]
    return bool(changed_before_middle.mean() < _MAX_NONCAUSAL_FRACTION)


def _check_independent_examples(experiment: _InputPerturbationTest, input_path: str) -> FaultSign | None:
    """Replace the batch's first example by another, and return a sign if the predictions respond wrongly.

    Two faults can show: the predictions of other examples change too, or all examples get the same prediction.
    `input_path` locates the input array in the batch.
    """
    probe, predictions, tolerance = experiment
    inputs = batch_array_to_numpy(arrays_by_path(probe.batch)[input_path])
    example_count = len(inputs)
    other_example = next((row for row in inputs[::-1] if not np.array_equal(row, inputs[0])), None)
    if other_example is None or example_count < _MIN_EXAMPLES:
        return None

    new_inputs = np.concatenate([other_example[None], inputs[1:]])
    changes = experiment.mark_changed_predictions(input_path, new_inputs)
    if changes is None:
        return None

    # One example owns 1 / example_count of the predictions. If clearly more have changed, examples are mixed.
    changed_rows = np.asarray(changes.any(axis=-1))
    changed_fraction = changed_rows.mean()
    is_mixed = changed_fraction > _MIXING_THRESHOLD / example_count and changed_rows.size % example_count == 0

    # All is well if examples are not mixed and their predictions differ.
    if not is_mixed and np.ptp(predictions.reshape(-1, predictions.shape[-1]), axis=0).any():
        return None

    # To find the operation that is to blame, rerun both passes with samples of every intermediate result.
    original_trace, _ = probe.run(probe.batch, True)
    altered_trace, _ = probe.run(experiment.replace_input(input_path, new_inputs), True)
    if [node.op for node in original_trace.nodes] != [node.op for node in altered_trace.nodes]:
        return None
    changed_fractions = {
        original: _estimate_changed_fraction(original, altered, tolerance)
        for original, altered in zip(original_trace.nodes, altered_trace.nodes, strict=True)
    }
    if is_mixed:
        return _blame_example_mixing(original_trace, changed_fractions, changed_rows, example_count, probe.batch_size)
    return _blame_constant_result(original_trace, changed_fractions)


def _estimate_changed_fraction(before: Node, after: Node, tolerance: float) -> float | None:
    """Estimate the fraction of a result's entries that differ between two passes; None without samples of both."""
    if before.sample is None or after.sample is None or before.shape != after.shape:
        return None
    return float(np.mean(_find_changed_entries(before.sample, after.sample, tolerance)))


def _blame_example_mixing(
    trace: Trace,
    changed_fractions: Mapping[Node, float | None],
    changed_rows: np.ndarray,
    num_examples: int,
    loader_batch_size: int | None,
) -> FaultSign | None:
    """Return a sign for the first operation that spreads a change of one example over the whole batch.

    `changed_fractions` has, for each node, the estimated fraction of its entries that changed when one example was
    replaced, and `changed_rows` marks the predictions that changed. Return None for an operation that may mix on
    purpose, such as a batch statistic. `DATA_MOVEMENT_OPS` are operations that only rearrange entries, and a node has
    `batch_input_paths` if it depends on the batch.
    """
    # Without mixing, 1 / example_count of the entries change. Allow for the sampling error of the estimate.
    five_standard_errors = 5 / (num_examples * SAMPLE_SIZE) ** 0.5
    min_fraction = max(_MIXING_THRESHOLD / num_examples, 1 / num_examples + five_standard_errors)
    mixing_nodes = (
        candidate
        for candidate in trace.nodes
        if candidate.size >= num_examples and (changed_fractions[candidate] or 0) > min_fraction
    )
    node = next(mixing_nodes, None)
    if node is None or node.op in DATA_MOVEMENT_OPS:
        return None

    # The input's first axis might count positions, which may rightly be mixed. Collect evidence that it counts
    # examples.
    is_batch_axis_known = loader_batch_size == num_examples
    has_one_row_per_example = changed_rows.size == num_examples

    # A reshape just before the node that moves the examples from axis 0 to axis 1 is to blame instead of the layer.
    reshapes = [
        candidate
        for candidate in walk_ancestors(node.inputs, lambda candidate: candidate.op in DATA_MOVEMENT_OPS)
        if candidate.op in RESHAPE_OPS and candidate.batch_input_paths
    ]
    moves_batch_axis = any(
        candidate.inputs[0].shape[:1] == candidate.shape[1:2] == (num_examples,) != candidate.shape[:1]
        for candidate in reshapes
    )
    data_shapes = {operand.shape for operand in node.inputs if operand.batch_input_paths}

    if node.op in _SEQUENCE_OPS and not moves_batch_axis:
        sign = _blame_sequence_layer(node, is_batch_axis_known, has_one_row_per_example)
    elif node.op in _ELEMENTWISE_OPS and len(data_shapes) == 2:
        sign = _blame_broadcast(node, data_shapes, num_examples)
    elif node.op in ("softmax", "log_softmax"):
        sign = _blame_softmax(trace, node, is_certain=is_batch_axis_known or has_one_row_per_example)
    else:
        sign = _blame_reshape(reshapes) if has_parameter_operand(node) else None
    if sign is None:
        return None
    evidence = f"changing one of {num_examples} examples changes {changed_rows.mean():.0%} of the predictions"
    return sign.with_sentence(f"{evidence}: {sign.finding.sentence}")


def _blame_sequence_layer(node: Node, is_batch_axis_known: bool, has_one_row_per_example: bool) -> FaultSign:
    """Return the sign for a recurrent or attention layer that runs along the axis of the examples."""
    shape = next((operand.shape for operand in node.inputs if operand.batch_input_paths), ())
    is_batch_of_sequences = len(shape) == 3 and min(shape[:2]) > 1
    is_certain = is_batch_axis_known or (has_one_row_per_example and is_batch_of_sequences)

    sentence = f"{node} takes the examples for the positions of one sequence, in the shape {shape}"
    advice = "set batch_first=True, or put the axis of the positions where the layer expects it"
    layer_name = node.layer_name.split(" (")[0]  # without its class
    remedy = Remedy("with batch_first changed", flag_to_toggle=(layer_name, "batch_first"))
    sign = make_fault_sign("examples mixed", sentence, advice, node.location, is_certain=is_certain, remedy=remedy)
    return sign._replace(is_note=False)  # the default layout of these layers has the positions first


def _blame_broadcast(node: Node, shapes: Collection[tuple[int, ...]], num_examples: int) -> FaultSign | None:
    """Return a sign if two arrays with one row for each example broadcast because one of them has lost an axis."""
    have_as_many_axes = len(set(map(len, shapes))) == 1  # as have pairs that are formed on purpose
    if have_as_many_axes or any(shape[:1] != (num_examples,) for shape in shapes):
        return None
    operand_shapes = " and ".join(str(operand.shape) for operand in node.inputs)
    sentence = f"{node} broadcasts the shapes {operand_shapes} to {node.shape}"
    return make_fault_sign("shapes broadcast", sentence, "keep the reduced axis, as by keepdim=True", node.location)


def _blame_softmax(trace: Trace, node: Node, *, is_certain: bool) -> FaultSign:
    """Return the sign for a softmax over the axis of the examples."""
    sentence = f"{node} normalizes across the batch"
    advice = "normalize over the last axis"
    remedy = Remedy("over the last axis", make_operation_edit(trace.nodes, node, "last axis"), is_internal=True)
    return make_fault_sign("examples mixed", sentence, advice, node.location, is_certain=is_certain, remedy=remedy)


def _blame_reshape(reshapes: list[Node]) -> FaultSign | None:
    """Return a sign for the first of the reshapes before a layer that changes the length of the first axis."""
    for reshape in reshapes:
        old_shape = reshape.inputs[0].shape
        if old_shape[:1] != reshape.shape[:1]:
            sentence = f"{reshape} from {old_shape} to {reshape.shape} puts entries of different examples into one row"
            advice = "move axes with permute or transpose; a reshape keeps the order"
            return make_fault_sign("examples mixed", sentence, advice, reshape.location)
    return None


def _blame_constant_result(trace: Trace, changed_fractions: Mapping[Node, float | None]) -> FaultSign | None:
    """Return a sign for the operation after which nothing changes with the input any more."""
    changing = [node for node in trace.nodes if changed_fractions[node]]
    if not changing:
        return None
    node = next((a for a in trace.nodes if changing[-1] in a.inputs and changed_fractions[a] == 0), None)
    if node is None:
        return None

    sentence = f"all examples get the same prediction: the input of {node} changes with them, and its output does not"
    advice = "look for units that are dead or saturated there, weights of 0, or a normalization over a single entry"
    normalizes_one_entry = "norm" in node.op and node.shape[-1:] == (1,)
    return make_fault_sign(
        "predictions ignore the inputs", sentence, advice, node.location, is_certain=normalizes_one_entry
    )
