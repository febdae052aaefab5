"""Check that each summand of a training loss has a gradient, and that none is drowned by the others."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from jaxtyping import PyTree

from .. import measurements, trials
from ..evidence import MIN_CLEAR_GAIN, MIN_RELEVANT_GAIN
from ..training import Training
from .graph import ADDITION_OPS, DATA_MOVEMENT_OPS, Node, Trace, walk_ancestors
from .passes import PassRecorder
from .properties import MIN_CORRELATION, correlate_with_targets
from .signs import FaultSign, Remedy, make_fault_sign, make_operation_edit

_SCALING_OPS = DATA_MOVEMENT_OPS | {"mul", "div"}
_LINEAR_OPS = _SCALING_OPS | {"neg", "mean", "sum"}

_MAX_TERMS = 6  # that are measured: JAX compiles each, and more are usually a penalty for each layer
_TRIAL_LENGTH_FACTOR = (
    3  # times the steps of other trials: the weights must first grow back from where other terms hold them
)
_MIN_HARMFUL_FRACTION = 0.1  # of the loss: a smaller term that nothing lowers costs no more than a small regularizer
_RELATIVE_ROUNDING_ERROR = 1e-5  # of the loss: a summand that is known as a difference in float32 varies by less
_NUM_BATCHES = 6  # enough for a standard error


def split_loss_terms(trace: Trace) -> list[Node]:
    """Return the graph nodes of the loss's summands that depend on parameters, each including its own weight.

    For (a + 0.1 b) / n these are a and 0.1 b.
    """

    def split(node: Node) -> list[Node]:
        """Return the summands of one node. Anything but a sum or a scaling of scalars is a single term."""
        operands = node.parameter_dependent_inputs
        if node.size != 1 or any(operand.size != 1 for operand in operands):
            return [node]
        if node.op == "add":
            return [term for operand in operands for term in split(operand)]

        # A factor of a whole sum is passed over, while that of a single term stays with it.
        inner_terms = split(operands[0]) if node.op in _SCALING_OPS and len(operands) == 1 else []
        return inner_terms if len(inner_terms) > 1 else [node]

    return [] if trace.loss_node is None else split(trace.loss_node)


def _is_linear_in_scalars(node: Node) -> bool:
    """Return whether an operation on the way to the loss adds scalars, or scales the only one with a gradient."""
    is_scaling = node.op in _LINEAR_OPS and sum(operand.passes_gradient for operand in node.inputs) == 1
    return node.size == 1 and node.passes_gradient and (node.op in ADDITION_OPS or is_scaling)


def list_gradient_free_terms(trace: Trace) -> list[Node]:
    """Return the additions that add a term to the loss which comes from the model but has no gradient.

    An example is the addition in `loss + penalty.item()`.
    """
    if trace.loss_node is None:
        return []

    # Consider only the scalar sums and scalings at the end of the loss.
    linear_part = list(walk_ancestors([trace.loss_node], should_descend=_is_linear_in_scalars))
    with_gradient = {node for node in linear_part if node.passes_gradient}

    additions: list[Node] = []
    for addition in linear_part:
        # `summand_values` is set only for a sum of two scalars of which exactly one has a gradient.
        if addition.summand_values is None:
            continue
        term_ancestors = list(walk_ancestors(operand for operand in addition.inputs if not operand.passes_gradient))

        # A term that is computed from the rest of the loss is intended. It gives a surrogate loss another value.
        if with_gradient.intersection(term_ancestors):
            return []

        # The term was either detached, or is a plain number that may come from an earlier call such as `item`.
        is_detached = any(ancestor.passes_gradient for ancestor in term_ancestors)
        is_number = not any(ancestor.depends_on_parameters or ancestor.batch_input_paths for ancestor in term_ancestors)
        follows_item_call = any(
            escape.depends_on_parameters and escape.index <= addition.index for escape in trace.escaping_nodes
        )
        if is_detached or (is_number and follows_item_call):
            additions.append(addition)
    return additions


def find_gradient_free_terms(traces: Sequence[Trace]) -> Iterator[FaultSign]:
    """Yield a sign for each term of the loss that has no gradient, although its value changes between the `traces`.

    A constant term is harmless. The sign is certain if the term is a sizable part of the loss.
    """
    for additions in zip(*map(list_gradient_free_terms, traces), strict=False):  # the same addition in each pass
        # `summand_values` is the pair (value of the term without a gradient, value of the other operand).
        inert, others = np.array([addition.summand_values for addition in additions]).T
        loss_size = np.mean(np.abs(inert) + np.abs(others))
        is_same_line = len({addition.location for addition in additions}) == 1
        if is_same_line and np.ptp(inert) > _RELATIVE_ROUNDING_ERROR * loss_size:
            sentence = (
                f"a term of the loss, of {inert.mean():.3g} beside {others.mean():.3g}, changes from batch to batch "
                "but has no gradient, so it moves no parameter"
            )
            advice = "compute it from the model's output by differentiable operations, without item, numpy or detach"
            has_harm = bool(np.abs(inert).mean() > _MIN_HARMFUL_FRACTION * loss_size)
            yield make_fault_sign("no gradient", sentence, advice, additions[0].location, is_certain=has_harm)


def find_dominated_terms(passes: PassRecorder, trace: Trace, steps: int, *, has_labels: bool) -> Iterator[FaultSign]:
    """Yield a sign for a term of the loss that is drowned by the other terms.

    A term is drowned if training on the whole loss does not learn it, but training on the term alone does. With
    `has_labels`, a term counts as learned if shuffled labels raise it. Otherwise it counts as learned if its
    predictions correlate with their targets. The trials last a multiple of `steps`.
    """
    training = passes.training
    terms = split_loss_terms(trace)
    if len(terms) < 2:
        return
    training_batches, held_out = trials.split_train_and_held_out(len(training.batches))
    trial_steps = _TRIAL_LENGTH_FACTOR * steps
    x_whole_loss = None  # the parameters after a trial on the whole loss, which is run only when first needed

    def is_learned(term: Node, term_training: Training, x: PyTree, min_rise: float) -> bool:
        if has_labels:
            return _is_input_dependent(term_training, x, held_out, min_rise)
        return _is_correlated_with_targets(passes, trace, term, x, held_out)

    # Only scalar terms that depend on the batch are tested, which leaves out regularizers.
    data_terms = [term for term in terms if term.batch_input_paths and not term.shape]
    for term in data_terms[:_MAX_TERMS]:
        term_training = _isolate_term(passes, trace, term, has_labels=has_labels)
        if term_training is None:
            continue

        # Skip the term if it is learned now, or after a trial on the whole loss.
        term_scale = abs(measurements.compute_uninformed_loss(term_training, held_out))
        if is_learned(term, term_training, training.x, MIN_RELEVANT_GAIN * term_scale):
            continue
        if x_whole_loss is None:
            x_whole_loss = trials.run_trial(training, training.run, trial_steps, training_batches)
        if is_learned(term, term_training, x_whole_loss, MIN_RELEVANT_GAIN * term_scale):
            continue

        # Test whether training on the term alone clearly lowers the term, and learns it.
        x_alone = trials.run_trial(term_training, term_training.begun(training.x), trial_steps, training_batches)
        usual_losses = measurements.compute_batch_losses(term_training, x_whole_loss, held_out)
        losses_alone = measurements.compute_batch_losses(term_training, x_alone, held_out)
        gain = measurements.estimate_loss_gain(losses_alone, usual_losses)
        clear_change = MIN_CLEAR_GAIN * term_scale
        if gain.value > max(2 * gain.error, clear_change) and is_learned(term, term_training, x_alone, clear_change):
            outcome = (
                f"after {trial_steps} steps it is {measurements.estimate_mean(usual_losses)}, "
                f"but {measurements.estimate_mean(losses_alone)} if it is trained alone"
            )
            yield _blame_drowned_term(term, terms, outcome, has_labels=has_labels)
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


def _blame_drowned_term(term: Node, terms: Sequence[Node], outcome: str, *, has_labels: bool) -> FaultSign:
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

    correlations: list[float] = []
    for batch_index in batches[:_NUM_BATCHES]:
        loss_calls = passes.record_trace(passes.training.batches[batch_index], x, seed=batch_index).loss_function_calls
        correlations += [correlate_with_targets(call) for i, call in enumerate(loss_calls) if i in call_indices]
    is_negligible = bool(correlations) and np.mean(correlations) + np.std(correlations) < MIN_CORRELATION
    return not is_negligible


def _is_input_dependent(training: Training, x: PyTree, batches: range, min_rise: float) -> bool:
    """Return whether shuffled labels raise the loss at x by more than `min_rise`. True if they cannot be shuffled."""
    rise = measurements.estimate_input_dependence(
        training, x, batches, measurements.compute_batch_losses(training, x, batches)
    )
    return rise is None or rise.value > min_rise
