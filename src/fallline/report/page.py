"""Write an HTML page with text, tables and figures in a single file."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import Any

from ..core.records import has_form

__all__ = ["Section", "what_was_read", "write_page"]


@dataclasses.dataclass
class Section:
    """A heading with, in this order: a paragraph, a table of two columns, a grid, figures, preformatted text.

    `grid` is a table with a row of headings first; `figures` are pairs of an `<svg>` element and its caption.
    """

    heading: str
    text: str = ""
    table: Sequence[tuple[str, str]] = ()
    grid: Sequence[Sequence[str]] = ()
    figures: Sequence[tuple[str, str]] = ()
    code: str = ""


def what_was_read(about: Mapping[str, Any]) -> list[Section]:
    """The section on the files that a command read, if it read any."""
    if not has_form(dict(about), {"read": [{"text": [str]}]}):
        return []
    return [Section("What was read", code="\n".join(line for one in about["read"] for line in one["text"]))]


@functools.cache
def _template() -> Any:
    from jinja2 import Environment

    text = resources.files("fallline.report").joinpath("page.html").read_text(encoding="utf-8")
    return Environment(autoescape=True, trim_blocks=True, lstrip_blocks=True).from_string(text)


def write_page(path: Path, *, title: str, lead: str, sections: Sequence[Section], footer: str) -> None:
    """Write the page; `lead` is a sentence under the title with the main result."""
    page = _template().render(title=title, lead=lead, sections=sections, footer=footer)
    path.write_text(page, encoding="utf-8")
