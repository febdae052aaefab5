"""Check that each summand of a training loss has a gradient, and that none is drowned by the others."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence

import numpy as np
from jaxtyping import PyTree

from .. import measurements, trials
from ..evidence import MIN_CLEAR_GAIN, MIN_RELEVANT_GAIN
from ..training import Training
from .graph import ADDITION_OPS, DATA_MOVEMENT_OPS, LossFunctionCall, Node, Trace, walk_ancestors
from .passes import PassRecorder
from .properties import are_predictions_uncorrelated
from .signs import FaultSign, Remedy, make_fault_sign, make_operation_edit, make_warning_sign

_SCALING_OPS = DATA_MOVEMENT_OPS | {"mul", "div"}
_LINEAR_OPS = _SCALING_OPS | {"neg", "mean", "sum"}

_MAX_TERMS = 6  # that are measured: JAX compiles each, and more are usually a penalty for each layer
# times the steps of other trials: the weights must first grow back from where other terms hold them
_TRIAL_LENGTH_FACTOR = 3
_MIN_HARMFUL_FRACTION = 0.1  # of the loss: a smaller term that nothing lowers costs no more than a small regularizer
_RELATIVE_ROUNDING_ERROR = 1e-5  # of the loss: a summand that is known as a difference in float32 varies by less
_NUM_BATCHES = 6  # enough for a standard error


def split_loss_terms(trace: Trace) -> list[Node]:
    """Return the graph nodes of the loss's summands that depend on parameters.

    For the loss (a + 0.1 b) / n, these are the nodes of a and of 0.1 b.
    """
    return [] if trace.loss_node is None else _list_summands(trace.loss_node)


def _list_summands(node: Node) -> list[Node]:
    """Split a scalar sum recursively into the summands that depend on parameters. Any other node is one summand."""
    operands = node.parameter_dependent_inputs
    is_scalar_operation = node.size == 1 and all(operand.size == 1 for operand in operands)
    if not is_scalar_operation:
        return [node]
    if node.op == "add":
        return [summand for operand in operands for summand in _list_summands(operand)]

    # A scaled sum such as (a + b) / n is split into a and b. A scaled single term such as 0.1 b stays whole.
    if node.op in _SCALING_OPS and len(operands) == 1:
        inner_summands = _list_summands(operands[0])
        is_scaled_sum = len(inner_summands) > 1
        if is_scaled_sum:
            return inner_summands
    return [node]


def _is_linear_in_scalars(node: Node) -> bool:
    """Return whether an operation on the way to the loss adds scalars, or scales the only one with a gradient."""
    is_scaling = node.op in _LINEAR_OPS and sum(operand.passes_gradient for operand in node.inputs) == 1
    return node.size == 1 and node.passes_gradient and (node.op in ADDITION_OPS or is_scaling)


def list_gradient_free_terms(trace: Trace) -> list[Node]:
    """Find the terms of the loss that were computed by the model but have lost their gradient.

    An example is `loss + penalty.item()`. For each such term, the result has the node that adds the term to the loss.
    """
    if trace.loss_node is None:
        return []

    # Consider only the scalar sums and scalings at the end of the loss.
    loss_sum_nodes = list(walk_ancestors([trace.loss_node], should_descend=_is_linear_in_scalars))
    differentiable_nodes = {node for node in loss_sum_nodes if node.passes_gradient}

    additions: list[Node] = []
    for node in loss_sum_nodes:
        adds_term_without_gradient = node.summand_values is not None
        if not adds_term_without_gradient:
            continue

        term_ancestors = list(walk_ancestors(operand for operand in node.inputs if not operand.passes_gradient))

        # If that summand was computed from the differentiable loss, as in `loss + (value - loss).detach()`, the user
        # cuts gradients on purpose. Then no term at all is reported, not even those that were found earlier.
        is_computed_from_loss = not differentiable_nodes.isdisjoint(term_ancestors)
        if is_computed_from_loss:
            return []
        if _has_lost_gradient(term_ancestors, node, trace):
            additions.append(node)
    return additions


def _has_lost_gradient(term_ancestors: list[Node], addition: Node, trace: Trace) -> bool:
    """Return whether a term without a gradient seems to come from the model, through a call like `detach` or `item`.

    `term_ancestors` are the nodes that the term is computed from, and `addition` adds the term to the loss.
    """
    had_gradient_earlier = any(node.passes_gradient for node in term_ancestors)
    if had_gradient_earlier:
        return True

    # The graph does not show where a plain number comes from. It may be the result of any earlier call like `item`.
    is_plain_number = not any(node.depends_on_parameters or node.batch_input_paths for node in term_ancestors)
    follows_item_call = any(
        call.depends_on_parameters and call.index <= addition.index for call in trace.escaping_nodes
    )
    return is_plain_number and follows_item_call


def find_gradient_free_terms(traces: Sequence[Trace]) -> Iterator[FaultSign]:
    """Report each term of the loss that has no gradient, although its value changes between the recorded passes.

    A constant term is harmless. A varying term is a certain fault if it is a sizable part of the loss.
    """
    # Each term is represented by the node that adds it to the rest of the loss.
    additions_by_pass = [list_gradient_free_terms(trace) for trace in traces]
    for additions in zip(*additions_by_pass, strict=False):
        term_values, rest_values = np.array([addition.summand_values for addition in additions]).T
        loss_size = np.mean(np.abs(term_values) + np.abs(rest_values))

        # The nodes of the different passes belong to the same term only if they come from the same source line.
        is_same_term = len({addition.location for addition in additions}) == 1
        if is_same_term and np.ptp(term_values) > _RELATIVE_ROUNDING_ERROR * loss_size:
            sentence = (
                f"a term of the loss, of {term_values.mean():.3g} beside {rest_values.mean():.3g}, "
                "changes from batch to batch but has no gradient, so it moves no parameter"
            )
            advice = "compute it from the model's output by differentiable operations, without item, numpy or detach"
            is_sizable = bool(np.abs(term_values).mean() > _MIN_HARMFUL_FRACTION * loss_size)
            yield make_warning_sign("no gradient", sentence, advice, additions[0].location, is_certain=is_sizable)


def find_dominated_terms(passes: PassRecorder, trace: Trace, steps: int, *, has_labels: bool) -> Iterator[FaultSign]:
    """Report a term of the loss that the model learns when trained on that term alone, but not on the total loss.

    Such a term is dominated by the other terms. The trial training runs last a multiple of `steps`. `has_labels` says
    whether the batches have labels that can be shuffled.
    """
    training = passes.training
    terms = split_loss_terms(trace)
    if len(terms) < 2:
        return
    training_batches, held_out = trials.split_train_and_held_out(len(training.batches))
    trial_steps = _TRIAL_LENGTH_FACTOR * steps

    @functools.cache
    def train_on_total_loss() -> PyTree:
        return trials.run_trial(training, training.current_run, trial_steps, training_batches)

    def is_learned(term: Node, term_training: Training, x: PyTree, min_rise: float) -> bool:
        """Return whether the model with the parameters `x` has learned the term."""
        if has_labels:
            return _is_input_dependent(term_training, x, held_out, min_rise)
        return _is_correlated_with_targets(passes, trace, term, x, held_out)

    # Regularizers of the weights do not depend on the batch, and have nothing to learn.
    data_terms = [term for term in terms if term.batch_input_paths and term.shape == ()]
    for term in data_terms[:_MAX_TERMS]:
        term_training = _isolate_term(passes, trace, term, has_labels=has_labels)
        if term_training is None:
            continue

        # Changes of the term are judged relative to its value for a network whose weights are all 0.
        term_scale = abs(measurements.compute_uninformed_loss(term_training, held_out))
        lenient_threshold = MIN_RELEVANT_GAIN * term_scale
        strict_threshold = MIN_CLEAR_GAIN * term_scale
        if is_learned(term, term_training, training.x, lenient_threshold):
            continue
        if is_learned(term, term_training, train_on_total_loss(), lenient_threshold):
            continue

        x_alone = trials.run_trial(term_training, term_training.start_run(training.x), trial_steps, training_batches)
        usual_losses = measurements.compute_batch_losses(term_training, train_on_total_loss(), held_out)
        losses_alone = measurements.compute_batch_losses(term_training, x_alone, held_out)
        gain = measurements.estimate_loss_gain(losses_alone, usual_losses)
        if gain.value > max(2 * gain.error, strict_threshold) and is_learned(
            term, term_training, x_alone, strict_threshold
        ):
            outcome = (
                f"after {trial_steps} steps it is {measurements.estimate_mean(usual_losses)}, "
                f"but {measurements.estimate_mean(losses_alone)} if it is trained alone"
            )
            yield _blame_dominated_term(term, terms, outcome, has_labels=has_labels)
            return


def _isolate_term(passes: PassRecorder, trace: Trace, term: Node, *, has_labels: bool) -> Training | None:
    """Return a copy of the training whose whole loss is `term`, or None if the term cannot be tested.

    The term must have a gradient. With `has_labels`, it must also depend on the labels.
    """
    term_training = passes.make_repaired_training(Remedy("alone", make_operation_edit(trace.nodes, term, "only")))
    if term_training is None or not term.passes_gradient:
        return None
    if has_labels and not measurements.is_loss_label_dependent(term_training):
        return None
    return term_training


def _blame_dominated_term(term: Node, terms: Sequence[Node], outcome: str, *, has_labels: bool) -> FaultSign:
    """Return the sign for a `term` that the other `terms` of the loss drown. `outcome` describes the trials."""
    symptom = "is the same with shuffled labels" if has_labels else "has predictions unrelated to their targets"
    sentence = f"one of the {len(terms)} terms of the loss {symptom}; {outcome}"
    other_locations = dict.fromkeys(other.location for other in terms if other is not term and other.location)
    advice = f"lower the weight of the other terms ({'; '.join(other_locations)}); look for a sum beside a mean"
    return make_fault_sign("loss term drowned", sentence, advice, term.location)


def _is_correlated_with_targets(passes: PassRecorder, trace: Trace, term: Node, x: PyTree, batches: range) -> bool:
    """Return whether the predictions in a term of the loss correlate with their targets, at the parameters `x`.

    The result is also True if the correlation cannot be measured, as for a term without targets.
    """
    # The loss functions of the term are identified in other passes by their positions in the list of calls.
    term_nodes = set(walk_ancestors([term]))
    call_indices = [i for i, loss_call in enumerate(trace.loss_function_calls) if loss_call.node in term_nodes]
    if not call_indices:
        return True

    term_calls: list[LossFunctionCall] = []
    for batch_index in batches[:_NUM_BATCHES]:
        loss_calls = passes.record_trace(passes.training.batches[batch_index], x, seed=batch_index).loss_function_calls
        term_calls += [call for i, call in enumerate(loss_calls) if i in call_indices]
    return not are_predictions_uncorrelated(term_calls)


def _is_input_dependent(training: Training, x: PyTree, batches: range, min_rise: float) -> bool:
    """Return whether shuffled labels raise the loss at x by more than `min_rise`. True if they cannot be shuffled."""
    rise = measurements.estimate_input_dependence(
        training, x, batches, measurements.compute_batch_losses(training, x, batches)
    )
    return rise is None or rise.value > min_rise
