"""Translating the renamed keywords of a call."""

from collections.abc import Mapping
from typing import Any

from .places import by_target, warn
from .renamed import KEYWORDS

RENAMED_KEYWORDS = by_target(KEYWORDS, "(")


def with_new_keywords(name: str, renames: Mapping[str, str], keywords: Mapping[str, Any]) -> dict[str, Any]:
    """The keyword arguments of a call of `name`, under today's names."""
    for old, new in renames.items():
        if old in keywords:
            if new in keywords:
                raise TypeError(f"{name}() got both {new!r} and its deprecated name {old!r}")
            warn(f"{name}({old}=...)", f"{name}({new}=...)")
    return {renames.get(keyword, keyword): value for keyword, value in keywords.items()}
