"""Record forward passes of a training run as graphs, in PyTorch and JAX, and apply remedies for suspected bugs."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import trees
from ...core.models.pytree_model import PytreeModel
from ...core.models.tensors import arrays_by_path, import_torch, is_tensor
from ...core.models.torch_model import TorchModel
from ..training import DiagnosisInterrupted, Training
from .graph import Node, Trace
from .jax_trace import LossJaxpr
from .signs import OperationEdit, Remedy
from .torch_trace import Args, Kwargs, TorchFunction, TraceRecorder, intercept_calls, name_operation

if TYPE_CHECKING:
    from torch import Tensor, nn  # pyright: ignore[reportMissingImports]


class PassRecorder:
    """Records passes of a training run's loss as traces.

    `unregistered_tensors` has the tensors of the last PyTorch trace that get gradients, but are no parameters of the
    model.
    """

    def __init__(self, training: Training):
        self.training = training
        self.unregistered_tensors: dict[Node, Tensor] = {}
        self._jaxpr_cache: dict[object, LossJaxpr] = {}

    def record_trace(
        self,
        batch: PyTree,
        x: PyTree = None,
        *,
        seed: int = 0,
        checks: bool = False,
        samples: bool = False,
        evaluation: bool = False,
    ) -> Trace:
        """Record one pass over `batch` as a graph. For PyTorch, also set `self.unregistered_tensors`.

        **Arguments:**
        - `x`: the parameters, by default the present ones.
        - `seed`: the seed of dropout.
        - `checks`: whether to run the backward pass too, and to note which nodes produce NaN or inf.
        - `samples`: whether each node keeps a few entries of its array, so that two passes can be compared.
        - `evaluation`: whether to put a PyTorch model in evaluation mode.
        """
        self.training.before_each_pass()
        model = self.training.model
        x = self.training.x if x is None else x
        if not isinstance(model, TorchModel):
            return self._get_loss_jaxpr(batch, seed).trace(x, batch, checks=checks, samples=samples)

        recorder = TraceRecorder(checks=checks, samples=samples)
        recorder.register_module(model.module)

        def recorded_loss(module: nn.Module, device_batch: PyTree) -> Tensor:
            """Mark the batch's tensors as data, and compute the user's loss while every PyTorch call is recorded."""
            for path, array in arrays_by_path(device_batch).items():
                if is_tensor(array):
                    recorder.register_batch_tensor(path, array)
            with intercept_calls(recorder):
                return model.loss_function(module, device_batch)

        with model.using_parameters(x, seed):
            if evaluation:
                model.module.eval()
            loss = model.loss_tensor(batch, recorded_loss)

            # The recorder stores its own exceptions, so that they do not interrupt the user's code.
            if recorder.error is not None:
                raise recorder.error
            trace = recorder.finish(loss)
            if checks:
                with recorder.checking_gradients(loss):
                    model.unscaled_gradient_of(loss)  # runs the backward pass
        self.unregistered_tensors = recorder.unregistered_tensors
        return trace

    def _get_loss_jaxpr(self, batch: PyTree, seed: int) -> LossJaxpr:
        """Return the jaxpr of a JAX loss, which is traced once for each shape of batch and each seed."""
        model = self.training.model
        assert isinstance(model, PytreeModel)
        key = (trees.shapes_and_dtypes(batch), seed)
        if key not in self._jaxpr_cache:
            names = [layer.name for layer in model.layers]
            self._jaxpr_cache[key] = LossJaxpr(
                functools.partial(model.uncompiled_loss, seed=seed), model.x, batch, names
            )
        return self._jaxpr_cache[key]

    def record_predictions(self, batch: PyTree, samples: bool, seed: int = 0) -> tuple[Trace, np.ndarray | None]:
        """Return the trace of a pass in evaluation mode, and a few classes of each of its predictions.

        A loss that fails in that mode, as those of object detectors do, has an empty trace and no predictions.
        """
        try:
            trace = self.record_trace(batch, seed=seed, samples=samples, evaluation=True)
        except DiagnosisInterrupted:
            raise
        except Exception:
            return Trace(), None
        return trace, trace.loss_function_calls[0].node.sampled_predictions if trace.loss_function_calls else None

    def make_repaired_training(self, remedy: Remedy) -> Training | None:
        """Return a copy of the training with a remedy applied, or None if that is impossible.

        Training extra parameters and toggling a flag of a layer are possible only in PyTorch.
        """
        training = self.training
        model = training.model
        if remedy.transform_batches is not None:
            return training.with_batches(remedy.transform_batches(training.batches))
        if isinstance(model, PytreeModel):
            return None if remedy.edit is None else training.with_model(_edit_jax_model(model, remedy.edit))

        assert isinstance(model, TorchModel)
        if remedy.extra_parameters:
            return training.with_parameters(remedy.extra_parameters)

        changed_model = copy.copy(model)
        if remedy.edit is not None:
            changed_model.loss_function = _edit_torch_loss(model.loss_function, remedy.edit)
        elif remedy.flag_to_toggle is not None:
            layer_name, flag = remedy.flag_to_toggle
            layer = dict(model.module.named_modules()).get(layer_name)
            if not hasattr(layer, flag):
                return None
            toggled_value = not getattr(layer, flag)
            changed_model.loss_function = _make_loss_with_flag(model.loss_function, layer, flag, toggled_value)
        return training.with_model(changed_model)


def _make_loss_with_flag(
    loss: Callable[[nn.Module, PyTree], Tensor], layer: object, flag: str, value: bool
) -> Callable[[nn.Module, PyTree], Tensor]:
    """Return a loss function that first sets an attribute of a layer."""

    def loss_with_flag(module: nn.Module, batch: PyTree) -> Tensor:
        assert isinstance(layer, import_torch().nn.Module)
        setattr(layer, flag, value)  # `TorchModel.using_parameters` restores it
        return loss(module, batch)

    return loss_with_flag


def _edit_jax_model(model: PytreeModel, edit: OperationEdit) -> PytreeModel:
    """Return the model whose loss has one operation changed. Its jaxpr is read from a batch of zeros."""
    names = [layer.name for layer in model.layers]

    def edited_loss(x: PyTree, batch: PyTree) -> jax.Array:
        zeros = jax.tree.map(lambda a: np.zeros(a.shape, a.dtype) if isinstance(a, jax.Array) else a, batch)
        program = LossJaxpr(functools.partial(model.uncompiled_loss, seed=0), model.x, zeros, names)
        return program.evaluate_edited_loss(jax.tree.leaves(x), batch, edit)

    return model.with_loss(edited_loss)


def _edit_torch_loss(
    loss: Callable[[nn.Module, PyTree], Tensor], edit: OperationEdit
) -> Callable[[nn.Module, PyTree], Tensor]:
    """Return a loss function like `loss(model, batch)`, but with one of its operations changed."""

    def edited_loss(model: nn.Module, batch: PyTree) -> Tensor:
        call_number = -1  # counts the calls of the operation `edit.op`
        kept_terms: list[Tensor] = []

        def handler(function: TorchFunction, args: Args, kwargs: Kwargs) -> object:
            nonlocal call_number
            if name_operation(function) != edit.op:
                return function(*args, **kwargs)
            call_number += 1
            if call_number != edit.occurrence_index:
                return function(*args, **kwargs)
            if edit.change != "only":
                return _call_edited(edit, function, args, kwargs)
            result = function(*args, **kwargs)
            kept_terms.append(result.clone())  # later terms may be added to it in place
            return result

        with intercept_calls(handler):
            value = loss(model, batch)
        return kept_terms[0] if kept_terms else value

    return edited_loss


def _call_edited(edit: OperationEdit, function: TorchFunction, args: Args, kwargs: Kwargs) -> object:
    """Skip a call, move its softmax to the last axis, align its operands' shapes, or put a log_softmax before it."""
    first, *others = args
    if edit.change == "skip":
        return first
    if edit.change == "last axis":
        return getattr(first, edit.op)(-1)
    if edit.change == "align":
        return function(first, others[0].reshape(first.shape), *others[1:], **kwargs)
    class_axis = -1 if edit.op == "kl_div" else 1
    return function(first.log_softmax(class_axis), *others, **kwargs)
