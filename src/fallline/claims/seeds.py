"""Fresh seeds, with which a claim that was revised after a first run is confirmed."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

__all__ = ["OFFSET", "fresh_seeds", "shifted"]

OFFSET = 1_000_000

_used: ContextVar[list[Any] | None] = ContextVar("fresh seeds used", default=None)


def shifted(seed: Any) -> Any:
    """The seed itself; inside `fresh_seeds`, plus `OFFSET`. Of a list or tuple of integers the last one is shifted."""
    used = _used.get()
    if used is None:
        return seed
    used.append(None)
    return [*seed[:-1], seed[-1] + OFFSET] if isinstance(seed, list | tuple) else seed + OFFSET


@contextmanager
def fresh_seeds() -> Generator[list[Any]]:
    """Make `shifted` give fresh seeds. The list gains an item at each call, so that it tells whether any was used."""
    used: list[Any] = []
    token = _used.set(used)
    try:
        yield used
    finally:
        _used.reset(token)
