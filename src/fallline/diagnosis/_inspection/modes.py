"""The losses of a model in training mode and in evaluation mode: in PyTorch, Equinox and Flax NNX."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable

import equinox as eqx
import jax
import numpy as np
import optax
from jaxtyping import PyTree

from ...core.arrays.inputs import is_nnx_module
from ...core.models.torch_model import TorchModel
from .. import measurements
from .._torch_optimizer import count_optimizer_steps
from ..torch_steps import TorchOptimizerAdapter
from ..training import DiagnosisInterrupted, Training
from .passes import PassRecorder
from .torch_checks import count_tracked_batches

_NUM_BATCHES = 6  # enough for a standard error


def compute_train_and_eval_losses(passes: PassRecorder) -> tuple[np.ndarray, np.ndarray] | None:
    """Return the losses of the first few batches as two arrays: in training mode, and in evaluation mode.

    Return None if the model has no such modes, if the loss fails in one of them, or if a loss is not finite.
    """
    training = passes.training
    batches = range(min(_NUM_BATCHES, len(training.batches)))

    if isinstance(training.model, TorchModel):
        # `record_predictions` runs the model in evaluation mode, and returns its trace first, whose `loss_value` is the
        # loss.
        evaluation_traces = (passes.record_predictions(training.batches[i], samples=False)[0] for i in batches)
        evaluation_losses = np.array([trace.loss_value for trace in evaluation_traces])
        training_losses = measurements.compute_batch_losses(training, training.x, batches)
    elif _has_evaluation_mode(training.user_model):
        try:
            in_training = training.with_loss(_make_loss_in_mode(training.user_loss, in_evaluation_mode=False))
            in_evaluation = training.with_loss(_make_loss_in_mode(training.user_loss, in_evaluation_mode=True))
            training_losses = measurements.compute_batch_losses(in_training, training.x, batches)
            evaluation_losses = measurements.compute_batch_losses(in_evaluation, training.x, batches)
        except DiagnosisInterrupted:
            raise
        except Exception:  # the loss may work in only one mode, as when it passes no key for dropout
            return None
    else:
        return None

    losses = training_losses, evaluation_losses
    return losses if np.isfinite(losses).all() else None


def count_trained_steps(training: Training) -> int:
    """Return the number of steps that the model has been trained for, as far as it or its optimizer has counted."""
    if isinstance(training.model, TorchModel) and isinstance(training.optimizer, TorchOptimizerAdapter):
        return count_optimizer_steps(training.optimizer.user_optimizer) or count_tracked_batches(training.model.module)
    with contextlib.suppress(TypeError):  # a count that is no number
        counts = optax.tree_utils.tree_get_all_with_path(training.run.state, "count")
        return max((int(count) for _, count in counts), default=0)
    return 0


def _has_evaluation_mode(model: PyTree) -> bool:
    """Return whether a model is of Flax NNX or Equinox. The mode of plain parameters is hidden in the loss."""
    parts = jax.tree.leaves(model, is_leaf=lambda part: isinstance(part, eqx.Module))
    return is_nnx_module(model) or any(isinstance(part, eqx.Module) for part in parts)


def _make_loss_in_mode(loss: Callable[..., object], *, in_evaluation_mode: bool) -> Callable[..., object]:
    """Return a loss function that first puts its model, which is a copy, into evaluation or into training mode."""

    @functools.wraps(loss)  # its signature says whether it takes a key
    def loss_in_mode(model: PyTree, *args: object) -> object:
        if not is_nnx_module(model):
            return loss(eqx.nn.inference_mode(model, in_evaluation_mode), *args)
        if in_evaluation_mode:
            model.eval()
        else:
            model.train()
        return loss(model, *args)

    return loss_in_mode
