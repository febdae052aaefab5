"""Old solver names, options and JSON keys of the command."""

import warnings
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

from .decorators import Function, old_keywords, with_current_keywords
from .places import warn

_SOLVER_NAMES = {"robust-pca": "trimmed-gradient", "subgm-robust-recovery": "subgradient"}


def _shown() -> AbstractContextManager[object]:
    """Python hides a `DeprecationWarning` that points at no line of a script, and a command has no such line."""
    return warnings.catch_warnings(action="default", category=DeprecationWarning)


def current_solver_name(name: str) -> str:
    """Today's name of the solver that `--with` names."""
    old = name.replace("_", "-")
    if old not in _SOLVER_NAMES:
        return name
    with _shown():
        warn(f"--with {old}", f"--with {_SOLVER_NAMES[old]}")
    return _SOLVER_NAMES[old]


def current_options(factory: Function, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """The options of `--set` under today's names. If one has both its names, the caller rejects the old one."""
    if any(old in options and new in options for old, new in old_keywords(factory).items()):
        return options
    with _shown():
        return with_current_keywords(factory, options)


def old_method_keys(entry: Any) -> dict[str, str]:
    """For `show METHOD --json`, from the method's catalog entry. The texts are paragraphs of its `description`."""
    paragraphs: list[str] = entry.description().split("\n\n")

    def beginning(words: str) -> str:
        return "\n\n".join(paragraph for paragraph in paragraphs if paragraph.startswith(words))

    guarantee = beginning("Guarantee")  # which states its assumptions
    texts = {"update": beginning(" "), "assumptions": guarantee, "guarantee": guarantee}
    return {"kind": entry.kind, "room": entry.room, **texts, "departures": beginning("Departure")}
