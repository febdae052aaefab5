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
    """Yield a sign if the loss depends on parameters only through a cut, such as `detach`, which passes no gradient.

    **Arguments:**
    - `trace`: the recorded graph of a pass.
    - `names_without_gradient`: the parameters that should learn but have no gradient.
    - `affects_all_parameters`: whether no parameter at all has a gradient.
    """
    if trace.loss_node is None or not names_without_gradient:
        return

    reached_by_gradient = set(walk_ancestors([trace.loss_node], should_descend=lambda node: node.passes_gradient))

    def list_parameters_behind(nodes: list[Node]) -> list[str]:
        """Return the names of the parameters without a gradient that feed into these nodes."""
        cut_off = {
            node.name for node in walk_ancestors(nodes) if node.op == "parameter" and node not in reached_by_gradient
        }
        return [name for name in names_without_gradient if name in cut_off]

    # A `stop_gradient` may freeze a part of a model on purpose, so it is judged separately, after the other cuts.
    cuts = _list_cuts(trace, includes_escapes=affects_all_parameters)
    stop_gradients = [] if affects_all_parameters else [cut for cut in cuts if cut.op == "stop_gradient"]
    other_cuts = [cut for cut in cuts if cut not in stop_gradients]

    # Blame only one cut. Prefer cuts that the loss depends on, and among them the last cut of the pass.
    for cut in sorted(other_cuts, key=lambda node: (node not in trace.loss_ancestors, -node.index)):
        names = list_parameters_behind([cut])
        if names:
            yield _blame_gradient_cut(trace, cut, names, affects_all_parameters)
            return

    stopped_names = list_parameters_behind(stop_gradients)
    if stopped_names:
        effective_stops = [stop for stop in stop_gradients if list_parameters_behind([stop])]
        yield _blame_stop_gradient(trace, effective_stops, stopped_names)

    if affects_all_parameters and not any(node.op == "parameter" for node in trace.loss_ancestors):
        sentence = "the loss is not connected with any parameter of the model, so none gets a gradient"
        advice = "do not wrap the output or the loss in a new tensor or Variable, and check which model the loss calls"
        yield make_fault_sign("no gradient", sentence, advice, trace.loss_node.location)


def _list_cuts(trace: Trace, *, includes_escapes: bool) -> list[Node]:
    """Return the ancestors of the loss that pass no gradient, although one of their operands passes a gradient.

    With `includes_escapes`, operations that take a value out of the framework, such as `item`, are considered too.
    """
    candidates = [*trace.loss_ancestors, *trace.escaping_nodes] if includes_escapes else trace.loss_ancestors
    return [
        node
        for node in candidates
        if not node.passes_gradient and any(operand.passes_gradient for operand in node.inputs)
    ]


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
    """Return an uncertain sign for the named parameters, whose gradient the `stop_gradient_nodes` cut off.

    The remedy of the sign removes the stops, so that a trial can test whether they do harm. Only stops that feed a
    trainable layer are removed. The other stops produce targets, and training the targets would be cheating.
    """

    def is_trainable_layer(node: Node) -> bool:
        """Return whether a node applies weights to data from the batch, and passes a gradient."""
        has_stopped_weights = any(
            find_producer(operand) in stop_gradient_nodes and not operand.batch_input_paths for operand in node.inputs
        )
        depends_on_batch = bool(node.batch_input_paths)
        return node.passes_gradient and depends_on_batch and (has_parameter_operand(node) or has_stopped_weights)

    before_layers = set(walk_ancestors(filter(is_trainable_layer, trace.loss_ancestors)))
    edits = [make_operation_edit(trace.nodes, stop, "skip") for stop in stop_gradient_nodes if stop in before_layers]

    # A remedy holds a single edit, so merge the other edits into the first.
    remedy = None
    if edits:
        first_edit, *other_edits = edits
        merged_edit = first_edit._replace(further=tuple(edit.occurrence_index for edit in other_edits))
        remedy = Remedy("without the stop_gradient", merged_edit)

    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them: stop_gradient passes none"
    advice = "remove it; if they are to stay frozen, say so to the optimizer, as by optax.set_to_zero"
    location = stop_gradient_nodes[0].location
    sign = make_fault_sign("no gradient", sentence, advice, location, is_certain=False, remedy=remedy)
    return sign._replace(frozen=tuple(names))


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
    """Check that a language model's labels are the next input tokens, and that the model cannot see those tokens.

    Nothing is checked unless the labels repeat the input tokens at some offset. `input_path` locates the batch's first
    input array, which serves as the tokens if no better array is found.
    """
    embedding_by_offset = find_label_offsets(trace, trace.loss_function_calls[0])
    if not embedding_by_offset:
        return

    # Find the array whose tokens the labels repeat. Other inputs, such as that of an encoder, need not be causal.
    arrays = arrays_by_path(experiment.probe.batch)
    embedding = next(iter(embedding_by_offset.values()))
    token_paths = (path for path in arrays if path in embedding.batch_input_paths and arrays[path].ndim == 2)
    token_path = next(token_paths, input_path)
    tokens = batch_array_to_numpy(arrays[token_path])

    is_causal = None  # unknown
    has_integer_tokens = tokens.dtype.kind in "iu"
    if has_integer_tokens:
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
    """Replace the batch's first example by another example, and return a sign if the predictions respond wrongly.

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
    is_mixed = changed_rows.mean() > _MIXING_THRESHOLD / example_count and changed_rows.size % example_count == 0
    prediction_rows = predictions.reshape(-1, predictions.shape[-1])
    is_healthy = not is_mixed and np.ptp(prediction_rows, axis=0).any()
    if is_healthy:
        return None

    # To find the operation that is to blame, rerun both passes with samples of every intermediate result.
    keeps_samples = True
    original_trace, _ = probe.run(probe.batch, keeps_samples)
    altered_trace, _ = probe.run(experiment.replace_input(input_path, new_inputs), keeps_samples)
    changed_fractions = _compare_intermediate_results(original_trace, altered_trace, tolerance)
    if changed_fractions is None:
        return None
    if is_mixed:
        return _blame_example_mixing(original_trace, changed_fractions, changed_rows, example_count, probe.batch_size)
    return _blame_constant_result(original_trace, changed_fractions)


def _compare_intermediate_results(
    original_trace: Trace, altered_trace: Trace, tolerance: float
) -> dict[Node, float | None] | None:
    """Estimate, for each node of the original pass, the fraction of its entries that differ in the altered pass.

    Return None if the two passes consist of different operations.
    """
    if [node.op for node in original_trace.nodes] != [node.op for node in altered_trace.nodes]:
        return None
    return {
        original: _estimate_changed_fraction(original, altered, tolerance)
        for original, altered in zip(original_trace.nodes, altered_trace.nodes, strict=True)
    }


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

    One example of the batch has been replaced. `changed_fractions` has the fraction of each node's entries that have
    changed, and `changed_rows` marks the predictions that have changed.

    Return None if the operation may mix examples on purpose, as a batch statistic does.
    """
    node = _find_first_mixing_node(trace, changed_fractions, num_examples)
    if node is None or node.op in DATA_MOVEMENT_OPS:
        return None

    # The first axis might count positions, which may rightly be mixed. Collect evidence that it counts examples.
    is_batch_axis_known = loader_batch_size == num_examples
    has_one_row_per_example = changed_rows.size == num_examples

    # A reshape of the data just before the node may be to blame instead of the node.
    rearrangements = walk_ancestors(node.inputs, should_descend=lambda ancestor: ancestor.op in DATA_MOVEMENT_OPS)
    reshapes = [ancestor for ancestor in rearrangements if ancestor.op in RESHAPE_OPS and ancestor.batch_input_paths]
    moves_batch_axis = any(_moves_examples_to_second_axis(reshape, num_examples) for reshape in reshapes)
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


def _find_first_mixing_node(
    trace: Trace, changed_fractions: Mapping[Node, float | None], num_examples: int
) -> Node | None:
    """Return the first node in which clearly more entries have changed than one example accounts for, or None."""
    # Without mixing, 1 / num_examples of the entries change. Allow for the sampling error of the estimated fractions.
    five_standard_errors = 5 / (num_examples * SAMPLE_SIZE) ** 0.5
    min_fraction = max(_MIXING_THRESHOLD / num_examples, 1 / num_examples + five_standard_errors)
    for node in trace.nodes:
        if node.size >= num_examples and (changed_fractions[node] or 0) > min_fraction:
            return node
    return None


def _moves_examples_to_second_axis(reshape: Node, num_examples: int) -> bool:
    """Return whether a reshape turns the shape (num_examples, ...) into (m, num_examples, ...) with another m."""
    batch_axis = (num_examples,)
    return reshape.inputs[0].shape[:1] == reshape.shape[1:2] == batch_axis and reshape.shape[:1] != batch_axis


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
    """Return a sign for the operation after which the results no longer depend on the model's input.

    `changed_fractions` has the fraction of each node's entries that changed when one example was replaced.
    """
    changed_nodes = [node for node in trace.nodes if changed_fractions[node]]
    if not changed_nodes:
        return None
    last_changed = changed_nodes[-1]
    unchanged_consumers = (node for node in trace.nodes if last_changed in node.inputs and changed_fractions[node] == 0)
    culprit = next(unchanged_consumers, None)
    if culprit is None:
        return None

    sentence = (
        f"all examples get the same prediction: the input of {culprit} changes with them, and its output does not"
    )
    advice = "look for units that are dead or saturated there, weights of 0, or a normalization over a single entry"
    normalizes_one_entry = "norm" in culprit.op and culprit.shape[-1:] == (1,)
    return make_fault_sign(
        "predictions ignore the inputs", sentence, advice, culprit.location, is_certain=normalizes_one_entry
    )
