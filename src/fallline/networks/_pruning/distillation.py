"""Train a pruned PyTorch model to imitate the dense one, on the calibration batches and without labels.

The loss compares the outputs of the two models, and the vector of each token after each residual block.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ...core.models._torch_copy import copy_module
from ...core.models._torch_gradients import compute_gradients, needs_loss_scale
from ...core.models.tensors import arrays_by_path, as_tensor, import_torch
from ...core.running._host_loop import run_host_loop
from .blocks import find_residual_stacks, is_inside_submodules, map_to_last_replaced_block, path_after_deletion
from .network import Model, OutputRole, OutputsByName, Tensor, promote_to_float32
from .output_loss import OutputLoss, compute_relative_row_errors
from .torch_graph import SubmoduleCall
from .torch_network import TorchNetwork, make_traceable
from .torch_runner import find_token_mask

# By default the training makes one pass over the batches. Few batches get a second one, which is cheap.
_MAX_TWO_PASS_STEPS = 64
_MAX_DEFAULT_STEPS = 1000
# of the dense model's outputs; those of further batches are computed again in each pass
_MAX_TEACHER_CACHE_BYTES = 2**30

# Adam's step size is this fraction of the root mean square of each matrix, so that it suits any scale of the weights.
# The gradient of logits is noisy: four times this step size left DistilBERT worse than its refit alone.
_RELATIVE_RATES = {
    OutputRole.CLASSES: 1e-3,
    OutputRole.LABELS: 1e-3,
    OutputRole.POSITIONS: 1e-3,
    OutputRole.TOKENS: 1.5e-3,
    OutputRole.EMBEDDINGS: 1e-2,
    OutputRole.VALUES: 4e-3,
    OutputRole.VALUES_OR_CLASSES: 4e-3,
}

# The steps of a unit's weights add up, so a narrower classifier needs longer ones to recover its rare classes.
_TUNED_WIDTH = 384
_MAX_RATE_FACTOR = 16.0  # keeps a step below 2% of a weight

_MIN_VECTOR_SCALE = 0.05  # a bias may be 0, so its own size is no scale for its steps
_WARMUP_FRACTION = 0.08  # of the steps, in which the step size rises; it then falls linearly to 0
_ADAM_BETAS = (0.9, 0.99)  # the second is below Adam's usual 0.999, since a run has only hundreds of steps
_NUM_SCALE_BATCHES = 16  # on which the frequencies of classes and the variances of columns are estimated

# A classifier's few logits say little about an example, so the errors of its blocks count so many times as much.
_BLOCK_WEIGHT_FOR_CLASSES = 5.0
_CLASSIFIER_ROLES = {OutputRole.CLASSES, OutputRole.LABELS, OutputRole.POSITIONS}


class _Activations(NamedTuple):
    """What is compared of one forward pass: the model's `outputs`, and the rows of each block's output."""

    outputs: OutputsByName
    block_outputs: list[Tensor]


class _Training(NamedTuple):
    """The state of the training: the `parameters` by name, and Adam's `moments` and step count for each."""

    parameters: dict[str, Tensor]
    moments: dict[str, dict[str, Tensor]]
    loss: float


def distill_model(
    network: TorchNetwork,
    model: Model,
    removed_blocks: Collection[str],
    mask: Mapping[str, np.ndarray],
    calibration_batches: Sequence[int],
    held_out_batches: Sequence[int],
    length: bool | int,
    where: Callable[[str], bool] | None = None,
) -> int:
    """Train the pruned `model` in place to imitate the unpruned `network`, and return the number of steps taken.

    The model keeps its old weights unless the new weights have a lower loss on the held-out batches.

    **Arguments:**
    - `removed_blocks`: the paths of the blocks that were deleted from the dense model.
    - `mask`: a boolean array for each parameter. Weights stay 0 where it is False.
    - `calibration_batches`, `held_out_batches`: the indices of the batches for training and for validation.
    - `length`: the number of steps, or True for the default.
    - `where`: selects the layers to train by their path.
    """
    batch_count = len(calibration_batches)
    uses_default_steps = length is True
    steps = _choose_default_steps(batch_count) if uses_default_steps else int(length)

    # The student is a trainable copy of the pruned model. Its teacher is the unpruned network.
    student = _Student(network, model, removed_blocks, mask, calibration_batches, where)
    if not student.parameters:
        return 0
    initial_loss = student.evaluate(held_out_batches)

    # Caching the teacher's outputs helps only if a batch is visited twice.
    student.caches_teacher_outputs = steps > batch_count
    trainer = _Trainer(student, calibration_batches, steps)
    loop = run_host_loop(
        "distill",
        trainer.init(),
        trainer.step,
        steps,
        compute_metrics=lambda state: {"loss": state.loss},
        get_point=lambda state: state.parameters,
    )

    # Load the final state into the student, since the state may come from a checkpoint.
    trainer.load_state(loop.state)

    # Copy the student's weights back into the pruned model if the training has helped.
    if student.evaluate(held_out_batches) < initial_loss:
        for name, parameter in student.parameters.items():
            model.get_parameter(name).detach().copy_(parameter.detach())
    return loop.step


def _choose_default_steps(batch_count: int) -> int:
    """Return the default number of training steps: one pass over the batches, or up to two if there are few."""
    two_pass_steps = min(2 * batch_count, _MAX_TWO_PASS_STEPS)
    steps = max(batch_count, two_pass_steps)
    return min(steps, _MAX_DEFAULT_STEPS)


def _pair_student_teacher_blocks(
    network: TorchNetwork, removed_blocks: Collection[str]
) -> list[tuple[SubmoduleCall, SubmoduleCall]]:
    """Pair each block that is left with the dense block whose output it is to match: itself, or a removed one after it.

    Blocks inside other blocks count only if some were removed.
    """
    stacks = list(find_residual_stacks(network).values())
    if not removed_blocks:
        all_blocks = [block.name for blocks in stacks for block in blocks]
        stacks = [blocks for blocks in stacks if not is_inside_submodules(blocks[0].name, all_blocks)]
    pairs = [pair for blocks in stacks for pair in map_to_last_replaced_block(blocks, removed_blocks).items()]
    return [(survivor, target) for survivor, target in pairs if not is_inside_submodules(survivor.name, removed_blocks)]


class _Student:
    """A working copy of a pruned model in at least 32 bits, with the dense model as its teacher.

    `parameters` are those that are trained. While it `caches_teacher_outputs`, the teacher need not see a batch twice.
    The arguments are those of `distill_model`.
    """

    def __init__(
        self,
        network: TorchNetwork,
        pruned_model: Model,
        removed_blocks: Collection[str],
        mask: Mapping[str, np.ndarray],
        calibration_batches: Sequence[int],
        where: Callable[[str], bool] | None,
    ):
        """Copy the pruned model as the student, and the unpruned `network` as the teacher.

        **Arguments:**
        - `removed_blocks`: the paths of the blocks that the pruning has deleted. A deletion renumbers the later blocks.
        - `mask`: a boolean array for each parameter, which is False for the pruned weights.
        - `calibration_batches`: the indices of the batches, a few of which give the loss its scales.
        - `where`: a predicate on a layer's path, which tells whether to train that layer.
        """
        self._network = network

        # The teacher is a copy of the unpruned model that shares all its weights, with no array replaced.
        self._teacher = make_traceable(network.copy_sharing_weights(changed_arrays={}))

        self.caches_teacher_outputs = True
        self._teacher_cache: dict[int, _Activations] = {}  # the teacher's cached activations, by batch
        self._cached_bytes = 0

        # The loss compares the outputs of the blocks `_student_blocks[i]` and `_teacher_blocks[i]`, given as paths.
        # `_is_in_decoder[i]` tells whether the decoder's or the encoder's padding mask applies to that pair.
        self._student_blocks: list[str] = []
        self._teacher_blocks: list[str] = []
        self._is_in_decoder: list[bool] = []
        for surviving_block, teacher_block in _pair_student_teacher_blocks(network, removed_blocks):
            path_in_student = path_after_deletion(surviving_block.name, network.module, removed_blocks)
            output_node = surviving_block.nodes[-1]
            self._student_blocks.append(str(path_in_student))
            self._teacher_blocks.append(teacher_block.name)
            self._is_in_decoder.append(output_node in network.decoder_nodes)

        first_outputs = self._get_teacher_activations(batch_index=0).outputs.values()
        self.output_roles = {output.role for output in first_outputs}

        # The sample is spread over the batches, since the data may be sorted.
        needs_sample = any(output.has_classes or output.has_separate_columns for output in first_outputs)
        stride = math.ceil(len(calibration_batches) / _NUM_SCALE_BATCHES)
        sample = calibration_batches[::stride] if needs_sample else ()
        self._output_loss = OutputLoss(self._get_teacher_activations(batch).outputs for batch in sample)

        # Make the student, in which only the selected parameters require a gradient.
        trained_names_before_deletion = self._select_trained_parameters(where)
        trained_names_after_deletion = {
            path_after_deletion(name, network.module, removed_blocks) for name in trained_names_before_deletion
        }
        self._module = self._copy_for_training(pruned_model, trained=trained_names_after_deletion)
        self.parameters = {name: p for name, p in self._module.named_parameters() if p.requires_grad}

        # Remember where the pruned weights are, to reset them to 0 after each step.
        self._pruned_weight_masks = {
            name: as_tensor(~mask[name]).to(p.device) for name, p in self.parameters.items() if not mask[name].all()
        }

    @property
    def dense_width(self) -> int:
        """The largest rank that a layer of the dense model can have, which in a transformer is its hidden size."""
        weights = [self._network.arrays[layer.weight_name] for layer in self._network.graph.nodes_by_layer]
        return max(min(len(weight), weight[0].numel()) for weight in weights)

    def compute_loss(self, batch_index: int) -> Tensor:
        """Return the distance from the teacher on the batch with this number, for differentiation."""
        targets = self._get_teacher_activations(batch_index)
        activations = self._compute_activations(self._module, self._student_blocks, batch_index, with_gradient=True)
        block_errors = []
        for dense, pruned in zip(targets.block_outputs, activations.block_outputs, strict=True):
            if dense.shape == pruned.shape and len(dense):
                weights = self._output_loss.weigh_rows(targets.outputs, len(dense))
                block_errors.append((weights * compute_relative_row_errors(dense, pruned)).mean())
        mean_block_error = sum(block_errors) / max(len(block_errors), 1)
        block_weight = _BLOCK_WEIGHT_FOR_CLASSES if self.output_roles <= _CLASSIFIER_ROLES else 1.0
        return self._output_loss.compute(targets.outputs, activations.outputs) + block_weight * mean_block_error

    def evaluate(self, batches: Sequence[int]) -> float:
        """Return the mean distance between the outputs of student and teacher on the batches with these numbers."""
        outputs = (
            (self._get_teacher_activations(b).outputs, self._network.runner.read_outputs(self._module, b))
            for b in batches
        )
        return float(np.mean([float(self._output_loss.compute(dense, pruned)) for dense, pruned in outputs]))

    def restore_zeros(self) -> None:
        """Set the pruned weights back to 0."""
        for name, is_zero in self._pruned_weight_masks.items():
            self.parameters[name].detach().masked_fill_(is_zero, 0)

    def _select_trained_parameters(self, where: Callable[[str], bool] | None) -> list[str]:
        """Return the names, in the dense model, of the parameters that the distillation trains.

        Embeddings and the routers of mixtures of experts stay frozen. So do the layers whose path `where` rejects.
        """
        graph = self._network.graph
        frozen = graph.find_embeddings() | graph.router_weight_names

        # A language model's output layer has a row for each token, and most tokens never occur in the batches.
        if OutputRole.TOKENS in self.output_roles:
            frozen |= graph.find_output_layer_weights()
        if where is not None:
            rejected_layers = [layer for layer in graph.nodes_by_layer if not where(layer.weight_name)]
            frozen |= {name for layer in rejected_layers for name in (layer.weight_name, layer.bias_name)}
        return [name for name in self._network.parameter_names if name not in frozen]

    def _copy_for_training(self, model: Model, trained: Collection[str | None]) -> Model:
        """Copy a model in at least 32 bits. Only the `trained` parameters need a gradient and memory of their own."""
        torch = import_torch()
        replacements = {id(b): promote_to_float32(torch, b.clone()) for b in model.buffers() if b.is_floating_point()}
        for name, parameter in model.named_parameters():
            if parameter.is_floating_point():
                values = promote_to_float32(torch, parameter.detach())
                is_trained = name in trained
                replacements[id(parameter)] = torch.nn.Parameter(values.clone() if is_trained else values, is_trained)
        return make_traceable(copy_module(model, replacements))

    def _get_teacher_activations(self, batch_index: int) -> _Activations:
        """Return the teacher's activations for a batch. They are stored while there is room."""
        if batch_index in self._teacher_cache:
            return self._teacher_cache[batch_index]
        targets = self._compute_activations(self._teacher, self._teacher_blocks, batch_index, with_gradient=False)
        size = sum(tensor.nbytes for tensor in arrays_by_path(targets).values())
        if self.caches_teacher_outputs and self._cached_bytes + size <= _MAX_TEACHER_CACHE_BYTES:
            self._cached_bytes += size
            self._teacher_cache[batch_index] = targets
        return targets

    def _compute_activations(
        self, module: Model, blocks: Sequence[str], batch_index: int, *, with_gradient: bool
    ) -> _Activations:
        """Run a module on one batch, and return its output together with the outputs of the submodules `blocks`.

        The output of a block is its first tensor, flattened to a row for each example, token or pixel. Padding tokens
        are left out. `blocks[i]` belongs to the decoder if `self._is_in_decoder[i]` is True. A block that does not run
        on this batch gets an empty tensor.
        """
        runner = self._network.runner

        # The batch's inputs are needed here only to find the padding tokens.
        args, kwargs = runner.make_call_arguments(module, batch_index)
        batch_inputs = runner.get_arguments_by_name(args, kwargs)
        block_outputs = [import_torch().zeros(0)] * len(blocks)

        def record_block_output(index: int, block: Model, args: tuple, result: object) -> None:
            """Store the result of `blocks[index]`. The other arguments are those of a PyTorch forward hook."""
            is_token = find_token_mask(batch_inputs, in_decoder=self._is_in_decoder[index])

            # A block may return several tensors. Take the first.
            block_output = next(iter(arrays_by_path(result).values()))
            block_outputs[index] = runner.flatten_features(block_output, is_token)

        with contextlib.ExitStack() as hooks:
            for index, path in enumerate(blocks):
                hook = functools.partial(record_block_output, index)
                hooks.enter_context(module.get_submodule(path).register_forward_hook(hook))

            # This call runs the module, and the hooks fill `block_outputs` meanwhile.
            outputs = runner.read_outputs(module, batch_index, with_gradient=with_gradient)
        return _Activations(outputs, block_outputs)


def _choose_relative_rate(student: _Student) -> float:
    """Return the peak step size as a fraction of the weights: the smallest that any output asks for."""
    factor = min(max(_TUNED_WIDTH / student.dense_width, 1.0), _MAX_RATE_FACTOR)
    return min(_RELATIVE_RATES[role] * (factor if role in _CLASSIFIER_ROLES else 1.0) for role in student.output_roles)


class _Trainer:
    """Takes `steps` steps of Adam on a student. Each pass visits the `batches` in another order."""

    def __init__(self, student: _Student, batches: Sequence[int], steps: int):
        """Set up Adam, with a peak step size for each parameter in proportion to its root mean square."""
        self._student = student
        self._batches = batches
        self._total_steps = steps
        self._peak_learning_rates = []
        relative_rate = _choose_relative_rate(student)
        for parameter in student.parameters.values():
            scale = float(parameter.detach().square().mean().sqrt())

            # A vector such as a bias may be 0, so its scale has a floor.
            scale = scale if parameter.ndim > 1 else max(scale, _MIN_VECTOR_SCALE)
            self._peak_learning_rates.append(relative_rate * scale)

        # Each parameter is a group of its own, so that `step` can set its step size.
        parameter_groups = [{"params": [parameter]} for parameter in student.parameters.values()]
        is_fused = all(parameter.device.type in ("cpu", "cuda") for parameter in student.parameters.values())
        self._optimizer = import_torch().optim.Adam(parameter_groups, betas=_ADAM_BETAS, eps=1e-12, fused=is_fused)
        self._is_fused = is_fused

    def init(self) -> _Training:
        """Return the state before the first step. It shares its memory with the student and the optimizer."""
        torch = import_torch()
        moments = {}
        for name, parameter in self._student.parameters.items():
            moments[name] = {
                "step": torch.zeros((), device=parameter.device if self._is_fused else "cpu"),
                "exp_avg": torch.zeros_like(parameter),
                "exp_avg_sq": torch.zeros_like(parameter),
            }
        return _Training({name: p.detach() for name, p in self._student.parameters.items()}, moments, math.nan)

    def load_state(self, state: _Training) -> None:
        """Make the student and the optimizer work on the tensors of a state, which may come from a checkpoint."""
        for name, parameter in self._student.parameters.items():
            parameter.data = state.parameters[name]
            self._optimizer.state[parameter] = state.moments[name]

    def step(self, state: _Training, number: int) -> _Training:
        """Take the Adam step with this number, counted from 1, and return the state with the loss of its batch.

        The state's parameters and moments change in place. A step whose gradient is not finite is skipped.
        """
        torch = import_torch()

        # Point the student and the optimizer at the state's tensors, which may come from a checkpoint.
        self.load_state(state)

        # Each epoch's order of the batches is seeded by its number, so that a resumed run sees the same order.
        epoch, position = divmod(number - 1, len(self._batches))
        order = np.random.default_rng(epoch).permutation(len(self._batches))
        batch = self._batches[order[position]]

        # The step size rises linearly during the warm-up, and then falls linearly to 0.
        warmup_factor = number / (_WARMUP_FRACTION * self._total_steps)
        decay_factor = (self._total_steps - number + 1) / ((1 - _WARMUP_FRACTION) * self._total_steps)
        for group, peak_rate in zip(self._optimizer.param_groups, self._peak_learning_rates, strict=True):
            group["lr"] = peak_rate * min(warmup_factor, decay_factor, 1.0)

        with torch.enable_grad():
            loss = self._student.compute_loss(batch)
            if needs_loss_scale(loss):
                parameters = [parameter for parameter in self._student.parameters.values() if parameter.numel()]
                for parameter, gradient in zip(parameters, compute_gradients(loss, parameters), strict=True):
                    parameter.grad = gradient
            elif loss.requires_grad:
                loss.backward()
        gradient_norm = torch.nn.utils.clip_grad_norm_(self._student.parameters.values(), 1.0)
        if gradient_norm.isfinite():
            self._optimizer.step()
            self._student.restore_zeros()
            torch.clear_autocast_cache()  # It may hold casts of the old weights.
        self._optimizer.zero_grad()
        return state._replace(loss=float(loss.detach()))
