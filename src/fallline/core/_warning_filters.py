"""Collect the warnings of one thread. `warnings.catch_warnings` would take those of all threads."""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections.abc import Generator
from typing import TextIO, cast

from ._threads import restoring, shared_by_threads

__all__ = ["recorded_warnings"]

_records_by_thread: dict[int, list[warnings.WarningMessage] | None] = {}


class _ThreadCategory(type):
    """The type of a category to which all warnings of one `thread` belong, and no others."""

    thread: int

    def __subclasscheck__(cls, subclass: type) -> bool:
        return threading.get_ident() == cls.thread


@shared_by_threads
def _diverting_warnings() -> contextlib.AbstractContextManager[None]:
    show = warnings.showwarning

    def record_or_show(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        file: TextIO | None = None,
        line: str | None = None,
    ) -> None:
        records = _records_by_thread.get(threading.get_ident())
        if records is None:
            show(message, category, filename, lineno, file, line)
        else:
            records.append(warnings.WarningMessage(message, category, filename, lineno, file, line))

    warnings.showwarning = record_or_show
    return restoring(lambda: setattr(warnings, "showwarning", show))


@contextlib.contextmanager
def recorded_warnings(message: str = "") -> Generator[list[warnings.WarningMessage]]:
    """Collect the warnings of a block in a list instead of showing them. No filter hides those matching `message`."""
    thread = threading.get_ident()
    category = cast(type[Warning], _ThreadCategory("ThreadWarning", (Warning,), {"thread": thread}))
    filters = cast(list[tuple[object, ...]], warnings.filters)
    outer_records = _records_by_thread.get(thread)

    def restore() -> None:
        _records_by_thread[thread] = outer_records
        for entry in [entry for entry in filters if entry[2] is category]:
            filters.remove(entry)

    with _diverting_warnings(), restoring(restore):
        _records_by_thread[thread] = records = []
        warnings.filterwarnings("always", message, category)
        yield records
