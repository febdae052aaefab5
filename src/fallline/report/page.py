"""Write an HTML page with text, tables and figures in a single file."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..core.results.records import matches_schema

if TYPE_CHECKING:
    from jinja2 import Template

__all__ = ["Section", "input_files_section", "write_page"]

type JsonObject = Mapping[str, Any]
"""The content of a JSON file, or a part of it."""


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


def input_files_section(record: JsonObject) -> list[Section]:
    """Return the section on the files that a command read, or no section if it read none."""
    if not matches_schema(dict(record), {"read": [{"text": [str]}]}):
        return []
    lines = [line for file in record["read"] for line in file["text"]]
    return [Section("What was read", code="\n".join(lines))]


def describe_environment(environment: JsonObject) -> str:
    """Write the versions of the packages and the device as one line, for the footer of a page."""
    packages = ", ".join(f"{name} {version}" for name, version in environment["versions"].items())
    return f"{packages}; {environment['device']}"


def capitalize_first(text: str) -> str:
    """Make the first letter a capital. Unlike `str.capitalize`, leave the others as they are."""
    return text[:1].upper() + text[1:]


def fit_to_page_width(svg: str) -> str:
    """Let a figure shrink with the page, so that all of it is in sight on a phone too."""
    return svg.replace("<svg ", '<svg style="max-width: 100%" ', 1)


@functools.cache
def _load_template() -> Template:
    from jinja2 import Environment

    text = resources.files("fallline.report").joinpath("page.html").read_text(encoding="utf-8")
    return Environment(autoescape=True, trim_blocks=True, lstrip_blocks=True).from_string(text)


def write_page(path: Path, *, title: str, lead: str, sections: Sequence[Section], footer: str) -> None:
    """Write an HTML page. `lead` is a sentence under the title with the main result."""
    page = _load_template().render(title=title, lead=lead, sections=sections, footer=footer)
    path.write_text(page, encoding="utf-8")
