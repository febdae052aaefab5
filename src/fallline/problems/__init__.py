"""Built-in problems with real or generated data, and what is known about their solutions."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from ..core.errors import InputError, check_choice
from .clients import clients
from .coded_diffraction import coded_diffraction
from .color_transfer import color_transfer
from .digits import as_image, leading_pattern
from .digits_on_workers import digits_on_workers
from .forecast import forecast
from .gaussian_phase_retrieval import gaussian_phase_retrieval
from .instance import Images, Instance
from .land_cover import land_cover
from .linear_autoencoder import linear_autoencoder, principal_components, widen_autoencoder
from .missing_entries import missing_entries
from .phase_retrieval import phase_retrieval
from .rosenbrock import rosenbrock
from .saddle import saddle
from .shares import shares
from .tanh_classifier import tanh_classifier, widen_classifier

__all__ = [
    "PROBLEMS",
    "Images",
    "Instance",
    "as_image",
    "clients",
    "coded_diffraction",
    "color_transfer",
    "digits_on_workers",
    "forecast",
    "gaussian_phase_retrieval",
    "instance",
    "land_cover",
    "leading_pattern",
    "linear_autoencoder",
    "missing_entries",
    "options",
    "phase_retrieval",
    "principal_components",
    "rosenbrock",
    "saddle",
    "shares",
    "tanh_classifier",
    "widen_autoencoder",
    "widen_classifier",
]

PROBLEMS: dict[str, Callable[..., Instance]] = {
    "clients": clients,
    "coded-diffraction": coded_diffraction,
    "digits-on-workers": digits_on_workers,
    "forecast": forecast,
    "land-cover": land_cover,
    "linear-autoencoder": linear_autoencoder,
    "gaussian-phase-retrieval": gaussian_phase_retrieval,
    "missing-entries": missing_entries,
    "phase-retrieval": phase_retrieval,
    "rosenbrock": rosenbrock,
    "saddle": saddle,
    "shares": shares,
    "color-transfer": color_transfer,
    "tanh-classifier": tanh_classifier,
}
"""Functions that make the built-in problems, by name."""


def options(name: str) -> dict[str, Any]:
    """Return the options of a built-in problem with their defaults."""
    parameters = inspect.signature(PROBLEMS[name]).parameters.values()
    return {parameter.name: parameter.default for parameter in parameters}


def instance(name: str, **chosen: Any) -> Instance:
    """Build a built-in problem by its name, which may have hyphens or underscores, with the `chosen` options.

    **Raises:** `InputError` for an unknown name or option, or a value out of range.
    """
    name = name.replace("_", "-")
    check_choice("problem", name, PROBLEMS)

    defaults = options(name)
    for option, value in chosen.items():
        check_choice(f"option of {name}", option, defaults)
        if isinstance(defaults[option], int) and not isinstance(value, int):
            raise InputError(option, got=repr(value), expected="a whole number")
    return PROBLEMS[name](**chosen)
