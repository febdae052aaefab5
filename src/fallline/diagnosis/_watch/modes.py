"""Find a loop that trains in evaluation mode, or that evaluates in training mode."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...core.models.tensors import import_torch
from .._inspection.signs import FaultSign, make_fault_sign
from .._inspection.torch_trace import find_user_line

if TYPE_CHECKING:
    from torch import nn  # pyright: ignore[reportMissingImports]

_MIN_STEPS_IN_EVALUATION = 5  # in a row; an adversarial training changes modes within a step
_MIN_EVALUATION_PASSES = 3  # in a row without gradients; pseudo-labels take one or two


@dataclasses.dataclass
class _ModeHistory:
    """The modes that one model has run in."""

    mode_dependent_layer: str  # its first dropout or batch normalization, which the mode acts on; empty without one
    was_trained: bool = False  # whether an earlier step was in training mode
    trains_in_this_step: bool | None = None  # whether a pass with gradients was in training mode; None without one
    steps_in_evaluation_mode: int = 0
    passes_without_gradients: int = 0
    last_evaluated_step: int = -2
    is_evaluated_each_step: bool = False
    source_line: str = ""  # of the user's last call with gradients in evaluation mode


def _find_mode_dependent_layer(module: nn.Module, *, must_be_training: bool) -> str:
    """Return the name and class of a model's first dropout or batch normalization; empty if it has none."""
    layers = import_torch().nn.modules
    for name, part in module.named_modules():
        is_random = isinstance(part, layers.dropout._DropoutNd) and getattr(part, "p", 0) > 0
        # Without a momentum the statistics are being computed anew, as after weight averaging.
        has_statistics = isinstance(part, layers.batchnorm._BatchNorm) and part.track_running_stats and part.momentum
        if (is_random or has_statistics) and (part.training or not must_be_training):
            return f"{name} ({type(part).__name__})"
    return ""


class TrainEvalModeChecks:
    """Follows the mode of each model in its passes with and without gradients."""

    def __init__(self) -> None:
        self._histories: weakref.WeakKeyDictionary[nn.Module, _ModeHistory] = weakref.WeakKeyDictionary()

    def check_call(self, module: nn.Module, num_steps: int, has_one_optimizer: bool) -> Iterator[FaultSign]:
        """Record the mode of a model's call, and yield a sign if the model is being evaluated in training mode.

        A call without gradients counts as evaluation. `num_steps` is the number of optimizer steps so far. Models
        without dropout or batch normalization are ignored, since their mode makes no difference.
        """
        if module not in self._histories:
            self._histories[module] = _ModeHistory(_find_mode_dependent_layer(module, must_be_training=False))
        history = self._histories[module]
        if not history.mode_dependent_layer:
            return

        if import_torch().is_grad_enabled():
            history.passes_without_gradients = 0
            history.trains_in_this_step = bool(history.trains_in_this_step or module.training)
            if not module.training:
                history.source_line = find_user_line()
            return

        # When a series of passes without gradients begins, note whether the previous series was only one step ago.
        if not history.passes_without_gradients:
            history.is_evaluated_each_step = num_steps - history.last_evaluated_step <= 1
            history.last_evaluated_step = num_steps
        history.passes_without_gradients += 1
        yield from self._find_evaluation_in_training_mode(module, num_steps, has_one_optimizer)

    def _find_evaluation_in_training_mode(
        self, module: nn.Module, num_steps: int, has_one_optimizer: bool
    ) -> Iterator[FaultSign]:
        """Yield a sign if a model that has been trained now runs without gradients, but is still in training mode.

        The first pass of a series gives an uncertain sign. The sign can become certain after several passes in a row.
        """
        history = self._histories[module]
        is_due = history.passes_without_gradients in (1, _MIN_EVALUATION_PASSES)
        if not (module.training and history.was_trained and is_due):
            return
        layer = _find_mode_dependent_layer(module, must_be_training=True)
        if not layer:
            return

        # If such passes occur in every step, they are part of the training method and not an evaluation.
        is_evaluation = history.passes_without_gradients == _MIN_EVALUATION_PASSES and num_steps > 1
        is_certain = is_evaluation and has_one_optimizer and not history.is_evaluated_each_step
        sentence = f"the model runs without gradients but in training mode, so that {layer} acts as in training"
        advice = "call model.eval() before evaluating, and model.train() after it"
        yield make_fault_sign("evaluation in training mode", sentence, advice, find_user_line(), is_certain=is_certain)

    def check_step(self) -> Iterator[FaultSign]:
        """At an optimizer step, yield a sign for each model whose last few steps were all made in evaluation mode.

        `history.trains_in_this_step` says whether the model ran with gradients in training mode since the last step; it
        is None if it did not run with gradients, and is reset here. The sign is certain if earlier steps used training
        mode.
        """
        for module, history in self._histories.items():
            if history.trains_in_this_step is None:  # the model took no part in this step
                continue
            if history.trains_in_this_step:
                history.was_trained = True
                history.steps_in_evaluation_mode = 0
            else:
                history.steps_in_evaluation_mode += 1

            is_due = history.steps_in_evaluation_mode == _MIN_STEPS_IN_EVALUATION
            if is_due and any(p.requires_grad for p in module.parameters()):
                sentence = f"the model is trained in evaluation mode, so that {history.mode_dependent_layer} is off"
                if history.was_trained:
                    sentence += "; earlier steps were in training mode"
                advice = "call model.train() before the steps, also after each evaluation"
                name = "training in evaluation mode"
                yield make_fault_sign(name, sentence, advice, history.source_line, is_certain=history.was_trained)
            history.trains_in_this_step = None
