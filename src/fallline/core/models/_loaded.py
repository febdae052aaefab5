"""The check of a model in a loaded result, where `load` leaves a dictionary of arrays unless it gets `model=`."""

from __future__ import annotations

from ..errors import InputError


def check_model_is_loaded(model: object, name: str) -> None:
    """Raise `InputError` if a result has only the arrays of the model that it must call."""
    if isinstance(model, dict):
        expected = f"fallline.load(path, model={name}), since a file holds the weights of your model but not its code"
        raise InputError("result", got=f"one that was loaded without its {name}", expected=expected)
