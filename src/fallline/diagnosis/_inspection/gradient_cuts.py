"""Find the operations of a recorded pass, such as `detach`, that keep the gradient from some parameters."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from ..result import format_name_list
from .graph import (
    PREDICTION_KIND_BY_LOSS,
    Node,
    Trace,
    find_producer,
    has_parameter_operand,
    has_zero_advantages,
    walk_ancestors,
)
from .signs import FaultSign, Remedy, make_fault_sign, make_operation_edit, make_skip_remedy, make_warning_sign

_DETACHING_OPS = ("detach", "data", "stop_gradient")


def find_gradient_cuts(
    trace: Trace, names_without_gradient: Collection[str], affects_all_parameters: bool
) -> Iterator[FaultSign]:
    """Report parameters that the loss depends on only through a cut: an operation, such as `detach`, without gradient.

    **Arguments:**
    - `trace`: the recorded graph of a pass.
    - `names_without_gradient`: the parameters that should learn but have no gradient.
    - `affects_all_parameters`: whether the gradient is missing for every parameter of the model.
    """
    if trace.loss_node is None or not names_without_gradient or (affects_all_parameters and has_zero_advantages(trace)):
        return
    reached_by_gradient = set(walk_ancestors([trace.loss_node], should_descend=lambda node: node.passes_gradient))

    def list_parameters_behind(nodes: list[Node]) -> list[str]:
        """Return the names of the parameters without a gradient that feed into these nodes."""
        cut_off = {
            node.name for node in walk_ancestors(nodes) if node.op == "parameter" and node not in reached_by_gradient
        }
        return [name for name in names_without_gradient if name in cut_off]

    all_cuts = _list_cuts(trace, includes_python_conversions=affects_all_parameters)

    # If some parameters still get a gradient, each `stop_gradient` may be intended. Otherwise all cuts are suspicious.
    may_be_partly_frozen = not affects_all_parameters
    possibly_intended_cuts = [cut for cut in all_cuts if cut.op == "stop_gradient" and may_be_partly_frozen]
    suspicious_cuts = [cut for cut in all_cuts if cut not in possibly_intended_cuts]

    # The likeliest culprit is the last cut among the ancestors of the loss.
    for cut in sorted(suspicious_cuts, key=lambda cut: (cut in trace.loss_ancestors, cut.index), reverse=True):
        names = list_parameters_behind([cut])
        if names:
            yield _blame_gradient_cut(trace, cut, names, affects_all_parameters)
            return

    stopped_names = list_parameters_behind(possibly_intended_cuts)
    if stopped_names:
        freezing_cuts = [node for node in possibly_intended_cuts if list_parameters_behind([node])]
        yield _blame_stop_gradient(trace, freezing_cuts, stopped_names)

    for term in _list_dropped_terms(trace):
        if names := list_parameters_behind([term]):
            sentence = f"the term {term} is no part of the loss, so no gradient reaches {format_name_list(names)}"
            advice = "add it to the loss; if it is only a metric, compute it without gradients"
            yield make_warning_sign("no gradient", sentence, advice, term.location)
            break

    if affects_all_parameters and not any(node.op == "parameter" for node in trace.loss_ancestors):
        sentence = "the loss is not connected with any parameter of the model, so none gets a gradient"
        advice = "do not wrap the output or the loss in a new tensor or Variable, and check which model the loss calls"
        yield make_fault_sign("no gradient", sentence, advice, trace.loss_node.location)


def _list_dropped_terms(trace: Trace) -> list[Node]:
    """Return the scalars and the losses of rows that have a gradient but do not enter the loss.

    An unused output of the model, such as that of BERT's pooler, is neither.
    """
    used_nodes = set(trace.loss_ancestors)
    loss_functions = PREDICTION_KIND_BY_LOSS.keys() - {"sub", "log_softmax"}  # These two also occur inside models.
    unused_nodes = (node for node in trace.nodes if node.passes_gradient and node not in used_nodes)
    return [node for node in unused_nodes if node.batch_input_paths and (not node.shape or node.op in loss_functions)]


def _list_cuts(trace: Trace, *, includes_python_conversions: bool) -> list[Node]:
    """Return the ancestors of the loss that pass no gradient, although one of their operands passes a gradient.

    With `includes_python_conversions`, operations that return a Python or NumPy value, such as `item`, count too.
    """
    candidates = [*trace.loss_ancestors, *trace.escaping_nodes] if includes_python_conversions else trace.loss_ancestors
    return [
        node
        for node in candidates
        if not node.passes_gradient and any(operand.passes_gradient for operand in node.inputs)
    ]


def _blame_gradient_cut(trace: Trace, cutting_node: Node, names: list[str], affects_all_parameters: bool) -> FaultSign:
    """Report that no gradient flows back through `cutting_node`, so that the parameters in `names` cannot learn."""
    # An ordinary layer with parameters is differentiable. If it has no gradient, it must have run under `no_grad`.
    is_explicit_detach = cutting_node.op in _DETACHING_OPS
    runs_under_no_grad = has_parameter_operand(cutting_node) and not is_explicit_detach

    behavior = "runs with gradients turned off" if runs_under_no_grad else "passes none"
    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them: {cutting_node} {behavior}"
    advice = "compute the loss from the model's output by differentiable operations; freeze them if this is intended"

    remedy = None
    if is_explicit_detach or cutting_node.op == "round":
        remedy = make_skip_remedy(trace, cutting_node)

    # `no_grad` is a usual way to freeze a part of a model on purpose.
    is_certain = affects_all_parameters or not runs_under_no_grad
    sign = make_warning_sign("no gradient", sentence, advice, cutting_node.location, is_certain=is_certain)
    return sign._replace(remedy=remedy)


def _blame_stop_gradient(trace: Trace, stop_gradient_nodes: list[Node], names: list[str]) -> FaultSign:
    """Report as a possible fault that `stop_gradient` calls leave the parameters in `names` without a gradient.

    The calls may be intended. So the report also lists these parameters as frozen, in case the calls prove harmless.
    """
    sentence = f"the loss depends on {format_name_list(names)}, but no gradient reaches them: stop_gradient passes none"
    advice = "remove it; if they are to stay frozen, say so to the optimizer, as by optax.set_to_zero"
    remedy = _make_stop_gradient_remedy(trace, stop_gradient_nodes)
    location = stop_gradient_nodes[0].location
    report = make_fault_sign("no gradient", sentence, advice, location, is_certain=False, remedy=remedy)
    return report._replace(frozen_names=tuple(names))


def _make_stop_gradient_remedy(trace: Trace, stop_gradient_nodes: list[Node]) -> Remedy | None:
    """Return the remedy that removes the `stop_gradient` calls which feed a layer, or None if there are no such calls.

    A call that feeds no layer produces a target of the loss. That call must stay, since targets must not be trained.
    """
    layer_nodes = [node for node in trace.loss_ancestors if _is_differentiable_layer(node, stop_gradient_nodes)]
    layer_ancestors = set(walk_ancestors(layer_nodes))
    removable_nodes = [node for node in stop_gradient_nodes if node in layer_ancestors]
    if not removable_nodes:
        return None

    first_edit, *other_edits = [make_operation_edit(trace.nodes, node, change="skip") for node in removable_nodes]
    further_indices = tuple(edit.occurrence_index for edit in other_edits)
    return Remedy("without the stop_gradient", edit=first_edit._replace(further_indices=further_indices))


def _is_differentiable_layer(node: Node, stop_gradient_nodes: list[Node]) -> bool:
    """Return whether a node applies weights to data from the batch, and passes a gradient."""
    depends_on_batch = bool(node.batch_input_paths)
    if not node.passes_gradient or not depends_on_batch:
        return False

    # The weights enter either directly, or through a `stop_gradient` of something that is independent of the batch.
    batch_independent_operands = [operand for operand in node.inputs if not operand.batch_input_paths]
    has_frozen_weights = any(find_producer(operand) in stop_gradient_nodes for operand in batch_independent_operands)
    return has_parameter_operand(node) or has_frozen_weights
