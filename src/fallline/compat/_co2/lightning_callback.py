"""The end of a run of CO2 in Lightning's `Trainer`, and the steps that its `GradScaler` skips."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.errors import InputError
from ...core.models._torch_private import leave_unscaling_to_caller
from .._lightning import Callback
from ..local_steps import CO2

if TYPE_CHECKING:
    from pytorch_lightning import Trainer  # pyright: ignore[reportMissingImports]


class LightningCO2Callback(Callback):
    """Call `CO2.finish` after the last step of Lightning's `Trainer`, before its last validation and checkpoint.

    **Raises:** `InputError` at the start of a training run in which no optimizer is a `CO2`.
    """

    def __init__(self) -> None:
        self._steps_due: list[CO2] = []  # an optimizer for each step that Lightning has announced and not taken

    def on_train_start(self, trainer: Trainer, pl_module: object) -> None:
        """Leave the unscaling of gradients to Lightning, which otherwise refuses to clip them in mixed precision."""
        for optimizer in _list_co2(trainer):
            leave_unscaling_to_caller(optimizer)
            optimizer.register_step_post_hook(lambda *_, optimizer=optimizer: self._note_step(optimizer))

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: object, optimizer: object) -> None:
        """Note a step that a `GradScaler` may skip."""
        has_scaler = getattr(trainer.precision_plugin, "scaler", None) is not None
        if has_scaler and isinstance(optimizer, CO2):
            self._steps_due.append(optimizer)

    def _note_step(self, optimizer: CO2) -> None:
        if optimizer in self._steps_due:
            self._steps_due.remove(optimizer)

    def on_train_batch_end(self, trainer: Trainer, *_: object) -> None:
        """Count the skipped steps, so that all workers end their rounds together, and finish after the last batch."""
        for optimizer in list(self._steps_due):
            optimizer.zero_grad()
            optimizer.step()
        if _is_ending(trainer):
            _finish(trainer)

    def on_save_checkpoint(self, trainer: Trainer, pl_module: object, checkpoint: dict[str, object]) -> None:
        """Finish before the checkpoint of an early stop, which no other hook precedes."""
        if trainer.state.status == "running" and trainer.should_stop and _is_ending(trainer):
            _finish(trainer)  # this also updates the checkpoint's weights, which share the parameters' memory
            if "optimizer_states" in checkpoint:
                checkpoint["optimizer_states"] = list(map(trainer.strategy.optimizer_state, trainer.optimizers))

    def on_train_end(self, trainer: Trainer, pl_module: object) -> None:
        """Finish a training run that has ended in any other way."""
        _finish(trainer)


def _list_co2(trainer: Trainer) -> list[CO2]:
    optimizers = [optimizer for optimizer in trainer.optimizers if isinstance(optimizer, CO2)]
    if not optimizers:
        raise InputError("configure_optimizers", got="no CO2", expected="CO2(optimizer) for LightningCO2Callback")
    return optimizers


def _finish(trainer: Trainer) -> None:
    for optimizer in _list_co2(trainer):
        optimizer.finish()


def _is_ending(trainer: Trainer) -> bool:
    """Whether no training batch follows the current one."""
    completed_epochs = trainer.current_epoch + trainer.is_last_batch
    has_reached_limit = completed_epochs == trainer.max_epochs or 0 <= trainer.max_steps <= trainer.global_step
    may_stop = completed_epochs >= (trainer.min_epochs or 0) and trainer.global_step >= (trainer.min_steps or 0)
    return has_reached_limit or (trainer.should_stop and may_stop)
