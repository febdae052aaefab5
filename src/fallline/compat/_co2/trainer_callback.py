"""The end of a run of CO2 in the Hugging Face `Trainer`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.errors import InputError
from ..local_steps import CO2
from ..torch_trainer import TrainerCallback

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainerState, TrainingArguments  # pyright: ignore[reportMissingImports]


class CO2Callback(TrainerCallback):
    """Call `CO2.finish` after the last step of a `Trainer`, before its last evaluation and checkpoint.

    List it after any callback that stops the training. It also turns off `average_tokens_across_devices`, with which
    the workers would wait for each other in every step.

    **Raises:** `InputError` at the start of a training run whose optimizer is no `CO2`.
    """

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: object
    ) -> None:
        """Check the optimizer, and let each worker normalize its loss by its own tokens."""
        _find_co2(objects["optimizer"])
        args.average_tokens_across_devices = False

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: object
    ) -> None:
        """Finish if the training is about to stop."""
        if control.should_training_stop:
            _find_co2(objects["optimizer"]).finish()

    # Early stopping decides after an evaluation, and the data may run out at the end of an epoch.
    on_evaluate = on_step_end
    on_epoch_end = on_step_end

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **objects: object
    ) -> None:
        """Finish a training run that has ended in any other way."""
        _find_co2(objects["optimizer"]).finish()


def _find_co2(optimizer: object) -> CO2:
    """Return the `CO2` inside Accelerate's wrappers."""
    if isinstance(optimizer, CO2):
        return optimizer
    wrapped = getattr(optimizer, "optimizer", None)
    if wrapped is None:
        expected = "a CO2 for CO2Callback, as in Trainer(optimizers=(CO2(optimizer), None))"
        raise InputError("optimizers", got=type(optimizer).__name__, expected=expected)
    return _find_co2(wrapped)
