"""Find signs of bugs in a PyTorch module and its optimizer: registration, modes, precision, gradients, schedule."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import ModuleType
from typing import TYPE_CHECKING, NamedTuple

from ...core.models._torch_private import MODULE_TABLE_NAMES, is_batch_norm
from ...core.models.tensors import import_torch, is_tensor, is_torch_module
from .._torch_optimizer import count_optimizer_steps, get_peak_rate, list_optimized_parameters
from ..batches import sample_entries
from ..result import format_name_list
from .graph import Node, Trace
from .signs import FaultSign, Remedy, make_fault_sign

if TYPE_CHECKING:
    from jaxtyping import PyTree
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]
    from torch.optim import Optimizer  # pyright: ignore[reportMissingImports]
    from torch.optim.lr_scheduler import LRScheduler  # pyright: ignore[reportMissingImports]

_MAX_SEARCH_DEPTH = 3  # of containers and objects, in which a module's unregistered tensors are looked for
_INITIALIZERS = ("uniform", "normal", "kaiming_uniform")
_STEPS_TO_SETTLE_AVERAGES = 20  # after which a momentum or a running statistic is an average

_MAX_ROUNDED_FRACTION = 0.5  # of the weights: if more lose a step to rounding, the training is mostly rounding
_NUM_SAMPLED_WEIGHTS = 4096  # of each array, which give that fraction to about 1%

# Gradients that are left in the parameters have piled up if they are so many times the largest one of a batch.
_ACCUMULATED_NORM_FACTOR = 4.0
_EXTREME_ACCUMULATION_FACTOR = 50.0  # beyond the usual number of accumulated batches
_MIN_MOMENTUM_COSINE = 0.75  # with the momentum; independent gradients have √(1 − β²), which is 0.44 at β = 0.9

_MAX_SCHEDULE_CYCLES = 4  # lengths of a cosine schedule: so many are no rounding of the number of steps
_WARM_UP_START_FRACTION = 0.05  # of its peak: a smaller rate is the start of a warm-up

_SETTLED_MOMENTUM_RATIO = 2  # of the norm of SGD's momentum to that of the gradient, which takes several steps to reach
_MIN_STEPS_TO_JUDGE_SCHEDULE = 20  # a shorter run only tests the script
_PLANNED_LENGTH_TOLERANCE = 2  # the factor by which a schedule's planned length may differ from the optimizer's steps
_LAG_FACTOR = 10  # a scheduler lags if it should have made over so many times its steps


def _find_attribute_tensors(module: nn.Module) -> dict[int, str]:
    """Find the tensors that a module holds without registering them: in plain attributes, containers or other objects.

    Return a dictionary from the `id` of each to its path, such as `encoder.layers[0].weight`.
    """
    paths: dict[int, str] = {}

    def search(path: str, value: PyTree, depth: int) -> None:
        """Add the tensors in `value` to `paths`, descending at most `depth` levels into containers and objects."""
        if is_tensor(value):
            paths.setdefault(id(value), path)
        elif is_torch_module(value):
            paths.update({id(p): f"{path}.{name}" for name, p in value.named_parameters()})
        elif depth and isinstance(value, list | tuple | dict):
            items = value.items() if isinstance(value, dict) else enumerate(value)
            for key, item in items:
                search(f"{path}[{key!r}]", item, depth - 1)
        elif depth and not isinstance(value, type | ModuleType):
            for key, item in getattr(value, "__dict__", {}).items():
                search(f"{path}.{key}", item, depth - 1)

    # Skip the three dictionaries in which PyTorch keeps what is registered.
    for prefix, part in module.named_modules():
        for name, value in vars(part).items():
            if name not in MODULE_TABLE_NAMES:
                search(f"{prefix}.{name}".lstrip("."), value, _MAX_SEARCH_DEPTH)
    return paths


def find_unregistered_weights(
    trace: Trace,
    unregistered_tensors: Mapping[Node, Tensor],
    modules: Sequence[nn.Module],
    ids_in_optimizers: Collection[int],
) -> Iterator[FaultSign]:
    """Report a fault if the loss depends on weights that no module has registered, so that no optimizer trains them.

    `unregistered_tensors` maps leaves of the recorded pass to tensors that require gradients but are not parameters.
    Such a tensor counts as weights if a module stores it, or if the pass initializes it. Otherwise it is taken for an
    input whose gradient the user wants.
    """
    ancestors = set(trace.loss_ancestors)
    tensor_by_untrained_leaf = {
        leaf: tensor
        for leaf, tensor in unregistered_tensors.items()
        if leaf in ancestors and id(tensor) not in ids_in_optimizers
    }
    if not tensor_by_untrained_leaf:
        return

    path_by_id: dict[int, str] = {}
    for module in modules:
        path_by_id.update(_find_attribute_tensors(module))

    # Map each leaf to an operation that uses it. Because of `reversed`, the first one in `loss_ancestors` wins.
    consumer_of = {
        leaf: node
        for node in reversed(trace.loss_ancestors)
        for leaf in node.inputs
        if leaf in tensor_by_untrained_leaf
    }
    used_leaves = [leaf for leaf in tensor_by_untrained_leaf if leaf in consumer_of]

    attribute_leaves = [leaf for leaf in used_leaves if id(tensor_by_untrained_leaf[leaf]) in path_by_id]
    if attribute_leaves:
        tensors = tuple(tensor_by_untrained_leaf[leaf] for leaf in attribute_leaves)
        names = format_name_list([path_by_id[id(tensor)] for tensor in tensors])
        sentence = f"{names} get gradients, but are not registered in the module, so nothing trains them"
        advice = "keep layers in an nn.Module, nn.ModuleList or nn.ModuleDict, and tensors in nn.Parameter"

        remedy = Remedy("with them trained", extra_parameters=tensors)
        location = consumer_of[attribute_leaves[0]].location
        yield make_fault_sign("parameters not registered", sentence, advice, location, remedy=remedy)
        return

    initializer_inputs = {leaf for node in trace.nodes if node.op in _INITIALIZERS for leaf in node.inputs}
    created_leaves = [leaf for leaf in used_leaves if leaf in initializer_inputs]
    if created_leaves:
        sentence = (
            f"{len(created_leaves)} arrays of weights are initialized during the pass, so each step has new random ones"
        )
        location = consumer_of[created_leaves[0]].location
        yield make_fault_sign("layer made in forward", sentence, "create the layer in __init__", location)


def find_unoptimized_parameters(
    parameters: Mapping[str, Tensor],
    optimizer: Optimizer,
    names_with_gradient: Collection[str],
    ids_in_optimizers: Collection[int],
    ids_in_other_models: Collection[int],
) -> Iterator[FaultSign]:
    """Yield a sign if some of a model's parameters get a gradient, but are in no optimizer.

    The sign is certain if `optimizer` holds stale arrays in their place: trainable ones that no model has. That happens
    when a layer is replaced after the optimizer was made. The `ids_…` arguments hold the `id` of each parameter.
    """
    missing = [name for name in names_with_gradient if id(parameters[name]) not in ids_in_optimizers]
    if not missing:
        return

    ids_in_models = {id(p) for p in parameters.values()} | set(ids_in_other_models)
    stale = [
        p
        for p in list_optimized_parameters(optimizer)
        if id(p) not in ids_in_models and p.grad is None and p.requires_grad
    ]

    # A replaced layer may have another size, so only the numbers of axes are compared.
    is_replaced = any(p.ndim == parameters[name].ndim for p in stale for name in missing)

    sentence = f"{format_name_list(missing)} get a gradient, but are not in the optimizer"
    if stale:
        sentence += f", which holds {len(stale)} arrays that the model does not have"
    advice = "make the optimizer after the last change of the model's layers; freeze them if this is intended"
    yield make_fault_sign("no update", sentence, advice, missing[0], is_certain=is_replaced)


def _list_batch_norms(module: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the batch normalizations of a model that keep running statistics, with their names."""
    layers = [(name, part) for name, part in module.named_modules() if is_batch_norm(part)]
    return [(name, part) for name, part in layers if part.running_var is not None]


def _has_initial_statistics(layer: nn.Module) -> bool:
    """Return whether a batch normalization still has the running mean 0 and the running variance 1."""
    return bool(layer.get_buffer("running_var").eq(1).all()) and not bool(layer.get_buffer("running_mean").any())


def find_batch_norm_in_eval_mode(module: nn.Module, has_stepped: bool) -> Iterator[FaultSign]:
    """Yield a sign if the optimizer has trained a batch normalization that has never been in training mode."""
    if not has_stepped:
        return
    for name, layer in _list_batch_norms(module):
        weight = getattr(layer, "weight", None)
        is_trainable = weight is None or weight.requires_grad
        if not layer.training and is_trainable and _has_initial_statistics(layer):
            sentence = f"{name} is in evaluation mode and still has its initial statistics, so it has never normalized"
            yield make_fault_sign(
                "wrong mode", sentence, "call model.train() before the training steps", f"layer {name}"
            )
            return


def count_tracked_batches(module: nn.Module) -> int:
    """Return the largest number of batches that a normalization layer has seen in training mode."""
    counts = [int(count) for name, count in module.named_buffers() if name.endswith("num_batches_tracked")]
    return max(counts, default=0)


def find_frozen_running_statistics(module: nn.Module) -> Iterator[FaultSign]:
    """Yield a sign if a batch normalization has seen many batches, but its running statistics have never changed."""
    for name, layer in _list_batch_norms(module):
        count = count_tracked_batches(layer)
        if count >= _STEPS_TO_SETTLE_AVERAGES and _has_initial_statistics(layer):
            sentence = f"after {count} batches {name} still has its initial statistics, so eval() gives another model"
            advice = (
                f"raise its momentum of {layer.momentum}: in PyTorch that is the weight of the new batch, usually 0.1"
            )
            yield make_fault_sign("evaluation differs from training", sentence, advice, f"layer {name}")
            return


def rounds_updates(optimizer: Optimizer) -> bool:
    """Tell whether an optimizer is PyTorch's or ours. Others may keep weights in 32 bits, or round stochastically."""
    return type(optimizer).__module__.startswith(("torch.optim", "fallline.compat._optimizers", "fallline.parts"))


def check_half_precision_updates(parameters: Mapping[str, Tensor], optimizer: Optimizer) -> Iterator[FaultSign]:
    """Yield a sign if an optimizer like Adam updates 16-bit weights, so that its `eps` or its steps are rounded to 0.

    Such an optimizer is recognized by the option `eps`. Only those of PyTorch and of this library are judged.
    """
    if not rounds_updates(optimizer):
        return
    is_ours = type(optimizer).__module__.startswith("fallline.")
    names = {id(parameter): name for name, parameter in parameters.items()}
    weight_count = 0
    rounded_count = 0.0  # of the weights that a step does not change

    for group in optimizer.param_groups:
        # Adam moves each weight by about its learning rate. Take the peak rate of the schedule, if there is one.
        step_size = max(get_peak_rate(group), float(group.get("lr") or 0))
        eps = group.get("eps")
        for parameter in group["params"]:
            if id(parameter) not in names or not isinstance(eps, float):
                continue
            weight_count += parameter.numel()
            if parameter.element_size() > 2:  # more than 16 bits
                continue
            computes_in_float32 = is_ours or group.get("fused")
            if not computes_in_float32 and float(import_torch().tensor(eps, dtype=parameter.dtype)) == 0:
                name = names[id(parameter)]
                sentence = (
                    f"{name} is in float16, where the optimizer's eps of {eps:g} is 0, so that its step divides by 0"
                )
                advice = "keep the weights in float32 and use autocast, or raise eps to 1e-4"
                yield make_fault_sign("precision too low", sentence, advice, name)
                return
            rounded_count += parameter.numel() * _estimate_rounded_fraction(parameter, step_size)

    if weight_count and rounded_count > _MAX_ROUNDED_FRACTION * weight_count:
        fraction = rounded_count / weight_count
        sentence = f"a step of the learning rate is rounded away for {fraction:.0%} of the weights, which have 16 bits"
        yield make_fault_sign("precision too low", sentence, "keep the weights in float32 and use autocast")


def _estimate_rounded_fraction(weights: Tensor, step: float) -> float:
    """Estimate the fraction of the weights that stay as they are when `step` is added in their own precision."""
    sample = sample_entries(weights.detach().flatten(), _NUM_SAMPLED_WEIGHTS)
    return float((sample + step == sample).float().mean())


def find_uncleared_gradients(
    parameters: Mapping[str, Tensor], optimizer: Optimizer, largest_norm: float
) -> Iterator[FaultSign]:
    """Report gradients that have accumulated in the parameters, because the user's loop never calls `zero_grad`.

    `largest_norm` is the largest gradient norm of a single batch. Gradients that are never cleared hardly change from
    step to step, so they are parallel to the optimizer's momentum. Only such parallel gradients are a certain fault.
    """
    stored_gradients = _list_leftover_gradients(parameters, optimizer)
    stored_norm = _compute_joint_norm([gradient for _, gradient in stored_gradients])
    is_far_above_one_batch = largest_norm > 0 and stored_norm > _ACCUMULATED_NORM_FACTOR * largest_norm
    if not is_far_above_one_batch:
        return

    norm_ratio = stored_norm / largest_norm
    sentence = f"the gradients that your loop left in the parameters are {norm_ratio:.3g} times those of a batch"
    is_parallel_to_momentum = _is_aligned_with_momentum(stored_gradients, stored_norm, optimizer)
    if is_parallel_to_momentum:
        sentence += ", and hardly changed over the last steps"

    # Gradients that are not parallel to the momentum may be accumulated on purpose. They are reported only if they are
    # extremely large, or if `optimizer.state` is empty, so that there is no momentum to compare with.
    is_extreme = stored_norm > _EXTREME_ACCUMULATION_FACTOR * largest_norm
    if is_parallel_to_momentum or is_extreme or not optimizer.state:
        advice = "call optimizer.zero_grad() before each backward pass"
        yield make_fault_sign("gradients accumulate", sentence, advice, is_certain=is_parallel_to_momentum)


def _list_leftover_gradients(parameters: Mapping[str, Tensor], optimizer: Optimizer) -> list[tuple[Tensor, Tensor]]:
    """Return (parameter, gradient) for each parameter that `optimizer` trains and that has a dense gradient."""
    # The keys of the state are the parameters that the optimizer has updated. Without a state, take all its parameters.
    optimized = list(optimizer.state) if optimizer.state else list_optimized_parameters(optimizer)
    optimized_ids = {id(p) for p in optimized}
    return [
        (p, p.grad)
        for p in parameters.values()
        if p.grad is not None and not p.grad.is_sparse and id(p) in optimized_ids
    ]


def _compute_joint_norm(tensors: Sequence[Tensor]) -> float:
    return sum(float(tensor.float().norm()) ** 2 for tensor in tensors) ** 0.5


def _is_aligned_with_momentum(
    parameter_gradient_pairs: Sequence[tuple[Tensor, Tensor]], gradient_norm: float, optimizer: Optimizer
) -> bool:
    """Return whether the gradients are nearly parallel to the optimizer's momentum.

    `gradient_norm` is the norm of all gradients together. The result is False if the optimizer has no momentum, or has
    made too few steps for its momentum to be an average.
    """
    momenta: list[Tensor] = []
    inner_product = 0.0
    for parameter, gradient in parameter_gradient_pairs:
        state = optimizer.state.get(parameter, {})
        # Adam and SGD store their momentum under different keys.
        momentum = state.get("exp_avg", state.get("momentum_buffer"))
        if momentum is None:
            return False
        momenta.append(momentum)
        inner_product += float((momentum.float() * gradient.float()).sum())
    momentum_norm = _compute_joint_norm(momenta)

    step_count = count_optimizer_steps(optimizer)
    if step_count is None:
        # SGD stores no step count. But its momentum is a sum of gradients, which grows with the number of steps.
        has_enough_steps = momentum_norm > _SETTLED_MOMENTUM_RATIO * gradient_norm
    else:
        has_enough_steps = step_count >= _STEPS_TO_SETTLE_AVERAGES
    return has_enough_steps and inner_product > _MIN_MOMENTUM_COSINE * momentum_norm * gradient_norm


class SchedulerState(NamedTuple):
    class_name: str
    num_steps: int
    learning_rate: float
    peak_rate: float
    planned_steps: int | None = None

    @classmethod
    def from_scheduler(cls, scheduler: LRScheduler, optimizer: Optimizer) -> SchedulerState:
        """Read the present state of a scheduler, for the parameter group with the largest rate."""
        group = max(optimizer.param_groups, key=get_peak_rate)
        return cls(
            class_name=type(scheduler).__name__,
            num_steps=scheduler.last_epoch,
            learning_rate=float(group["lr"]),
            peak_rate=get_peak_rate(group),
            planned_steps=getattr(scheduler, "total_steps", getattr(scheduler, "T_max", None)),
        )


def check_scheduler_step_counts(schedules: Sequence[SchedulerState], optimizer_steps: int) -> Iterator[FaultSign]:
    """Report each learning rate scheduler that is stepped too rarely or too often."""
    if optimizer_steps < _MIN_STEPS_TO_JUDGE_SCHEDULE:
        return
    for schedule in schedules:
        rate, peak_rate = schedule.learning_rate, schedule.peak_rate
        sentence = (
            f"after {optimizer_steps} steps of the optimizer {schedule.class_name or 'the scheduler'} "
            f"has made {schedule.num_steps}, and the rate is {rate:.3g}, with a peak of {peak_rate:.3g}"
        )
        is_lagging = _is_scheduler_lagging(schedule, optimizer_steps)
        is_stepped_after_most_batches = schedule.num_steps > optimizer_steps / 2
        has_cycled = schedule.num_steps > _MAX_SCHEDULE_CYCLES * (schedule.planned_steps or math.inf)

        if schedule.num_steps <= 0 or is_lagging:
            advice = "call scheduler.step() after each optimizer.step(), or after each epoch if it counts epochs"
            is_stuck_at_warm_up_start = rate <= _WARM_UP_START_FRACTION * peak_rate
            is_certain = is_lagging or is_stuck_at_warm_up_start
            yield make_fault_sign("scheduler not stepped", sentence, advice, is_certain=is_certain)
        elif is_stepped_after_most_batches and has_cycled:
            # The applied rates cannot show this fault, since they look like restarts by design.
            advice = "call scheduler.step() once an epoch, if its settings count epochs"
            sentence += f"; it has cycled since step {schedule.planned_steps}"
            yield make_fault_sign("schedule ended early", sentence, advice)


def _is_scheduler_lagging(schedule: SchedulerState, optimizer_steps: int) -> bool:
    """Return whether a scheduler should step after each batch, but has made far fewer steps than the optimizer."""
    planned_steps = schedule.planned_steps
    if planned_steps is None:
        return False

    # If the planned length is near the number of optimizer steps, that length is in batches and not in epochs.
    is_planned_in_batches = (
        planned_steps / _PLANNED_LENGTH_TOLERANCE < optimizer_steps <= _PLANNED_LENGTH_TOLERANCE * planned_steps
    )
    expected_steps = min(optimizer_steps, planned_steps)
    return is_planned_in_batches and _LAG_FACTOR * schedule.num_steps < expected_steps
