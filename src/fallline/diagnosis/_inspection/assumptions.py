"""Test what other checks assume: that a batch has labels, and that a lower loss means a better model."""

from __future__ import annotations

import numpy as np

from ...core.models import Layer
from ...core.models.model import Vector
from ...core.models.tensors import arrays_by_path
from ...core.models.torch_model import TorchModel
from .._torch_optimizer import find_other_optimizers, list_optimized_parameters
from ..batches import shuffle_labels
from ..torch_steps import TorchOptimizerAdapter
from ..training import Training
from . import graph
from .graph import ADDITION_OPS, CLAMP_OPS, DATA_MOVEMENT_OPS, Node, Trace, has_zero_advantages, walk_ancestors
from .passes import PassRecorder

POLICY_GRADIENT = "the loss is the surrogate of a policy gradient, whose value does not show progress"
ADVERSARY = "the loss depends on a network that another optimizer trains, so its value does not show progress"
REVERSED_GRADIENT = "a reversed gradient trains some layers to raise the loss, so its value does not show progress"
MOVING_TARGETS = "the model computes its own targets, so the value of the loss does not show progress"

_MAX_FIRST_LAYERS = 3  # whose gradients are compared with finite differences, since each costs a pass
_RELATIVE_STEP = 0.003  # of a layer's norm: above rounding in float32, and short enough for the loss to be linear
_LINEARITY_TOLERANCE = 0.25  # between the changes over equal steps; noise and rounding differ by more
_MAX_BATCHES = 32  # that are searched for advantages, since each costs a recorded pass
_SAMPLING_OPS = ("multinomial", "bernoulli", "normal")
_PIECEWISE_LINEAR_OPS = DATA_MOVEMENT_OPS | ADDITION_OPS | CLAMP_OPS | {"mean", "sum", "reduce_sum", "neg", "where"}


def are_labels_inputs(training: Training, trace: Trace) -> bool:
    """Return whether the presumed labels are further inputs, such as rejected answers or a diffusion's condition."""
    arrays = arrays_by_path(training.batches[0])
    shuffled_arrays = arrays_by_path(shuffle_labels(training.batches[0], seed=0))
    label_paths = {path for path, array in shuffled_arrays.items() if array is not arrays[path]}
    input_paths = {path for node in trace.nodes if graph.is_layer(node) for path in node.batch_input_paths}
    if not label_paths or not label_paths <= input_paths:
        return False

    # A decoder reads its labels too. But unlike the other inputs, they also reach the loss directly.
    direct_paths = input_paths & {node.name for node in trace.nodes_after_layers if node.op == "data"}
    return not direct_paths or not direct_paths <= label_paths


def is_policy_gradient(trace: Trace) -> bool:
    """Return whether the loss scores the model's own samples, or weighs log probabilities by advantages."""
    if any(node.op in _SAMPLING_OPS and node.depends_on_parameters for node in trace.nodes_after_layers):
        return True
    if trace.loss_value == 0 and has_zero_advantages(trace):
        return True

    def is_piecewise_linear(node: Node) -> bool:
        is_scaling = node.op in ("mul", "div") and sum(operand.passes_gradient for operand in node.inputs) == 1
        return is_scaling or node.op in _PIECEWISE_LINEAR_OPS

    return any(map(_has_advantages, walk_ancestors(trace.loss_ancestors[:1], is_piecewise_linear)))


def _has_advantages(node: Node) -> bool:
    """Return whether log probabilities are multiplied by weights of both signs, which labels and masks never have."""
    weights = graph.read_log_probability_weights(node)
    return weights is not None and bool(weights.min() < 0 < weights.max())


def explain_uninformative_loss(passes: PassRecorder, trace: Trace) -> str:
    """Return why trials cannot be compared by their losses, or "" if they can. `trace` is of the first batch."""
    # If the first batch has no advantages, the other batches must decide.
    traces = map(passes.record_trace, passes.training.batches[:_MAX_BATCHES]) if has_zero_advantages(trace) else [trace]
    if any(map(is_policy_gradient, traces)):
        return POLICY_GRADIENT
    if trace.loss_function_calls and all(map(_has_moving_targets, trace.loss_function_calls)):
        return MOVING_TARGETS
    if _has_reversed_gradient(passes, trace):
        return REVERSED_GRADIENT
    return ADVERSARY if _has_adversary(passes, trace) else ""


def _has_moving_targets(loss_call: graph.LossFunctionCall) -> bool:
    """Return whether the weights that a regression trains also compute its detached targets, as in Q-learning."""
    targets = loss_call.target_node
    if loss_call.prediction_kind != "values" or targets is None or targets.passes_gradient:
        return False
    trained = set(walk_ancestors([loss_call.prediction_node], lambda node: node.passes_gradient))
    return any(node.op == "parameter" and node.passes_gradient for node in trained & set(walk_ancestors([targets])))


def _has_reversed_gradient(passes: PassRecorder, trace: Trace) -> bool:
    """Return whether a custom backward function negates its gradient, or that of a first layer points downhill."""
    training = passes.training
    has_custom_backward = any(node.has_custom_backward for node in trace.nodes)
    if has_custom_backward and passes.record_trace(training.batches[0], checks=True).has_gradient_reversal:
        return True

    # A reversal, however it is written, reaches all layers before it.
    first_names: set[str] = set()
    for node in filter(graph.is_layer, trace.nodes):
        sources = [graph.find_producer(operand) for operand in node.parameter_dependent_inputs]
        if all(source.op == "parameter" for source in sources):
            first_names.update(source.name for source in sources[:1])
    first_layers = [layer for layer in training.layers if layer.name in first_names][:_MAX_FIRST_LAYERS]
    loss, gradient = training.gradient(training.x, 0)
    return any(_does_descent_raise_loss(training, layer, float(loss), gradient) for layer in first_layers)


def _does_descent_raise_loss(training: Training, layer: Layer, loss: float, gradient: Vector) -> bool:
    """Return whether the first batch's `loss` rises linearly against a layer's gradient, on both sides of the point."""
    x = training.flatten(training.x) + 0  # a copy, in NumPy and in PyTorch
    weights = x[layer.flat_slice]
    direction = training.to_device(gradient)[layer.flat_slice]
    squared_norm = float(direction @ direction)
    if not squared_norm > 0:
        return False
    step = _RELATIVE_STEP * (float(weights @ weights) / squared_norm) ** 0.5 * direction

    # A step that overshoots can raise the loss linearly too, as in a large embedding of which the batch uses few rows.
    # But only a reversed gradient lowers the loss on the other side.
    x[layer.flat_slice] += step
    losses = [training.loss(training.model.point(x), 0), loss]
    if not -np.inf < losses[0] < loss:
        return False

    x[layer.flat_slice] -= step
    for _ in range(2):
        x[layer.flat_slice] -= step
        losses.append(training.loss(training.model.point(x), 0))
        if not losses[-2] < losses[-1] < np.inf:
            return False
    rises = np.diff(losses)
    return bool(np.ptp(rises) < _LINEARITY_TOLERANCE * rises.mean())


def _has_adversary(passes: PassRecorder, trace: Trace) -> bool:
    """Return whether a loss without targets from the data or from a teacher uses the weights of another optimizer."""
    model, optimizer = passes.training.model, passes.training.optimizer
    if not isinstance(model, TorchModel) or not isinstance(optimizer, TorchOptimizerAdapter):
        return False
    has_teacher = any(call.target_node and call.target_node.depends_on_parameters for call in trace.loss_function_calls)
    if has_teacher or any(node.op == "data" for node in trace.nodes_after_layers):
        return False

    weights = [*model.module.parameters(), *passes.unregistered_tensors.values()]
    foreign_ids = set(map(id, weights)) - set(map(id, list_optimized_parameters(optimizer.user_optimizer)))
    others = find_other_optimizers(optimizer.user_optimizer) if foreign_ids else []
    return any(id(parameter) in foreign_ids for other in others for parameter in list_optimized_parameters(other))
