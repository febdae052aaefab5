"""The outputs of examples that are stored in the documentation. No example runs here."""

import importlib
import re
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

DOCS = Path(__file__).resolve().parent.parent / "docs"
LARGEST_PICTURE = 60_000  # bytes; photographs need up to 50 kB, and every new run adds its files to the history


@pytest.fixture(scope="module")
def outputs() -> Iterator[ModuleType]:
    pytest.importorskip("myst_nb")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(DOCS)
        yield importlib.import_module("outputs")


@pytest.fixture(scope="module")
def texts(outputs: ModuleType) -> dict[Path, str]:
    return {page: page.read_text("utf-8") for page in outputs.generated_tables.list_pages()}


@pytest.mark.extended
def test_each_marker_follows_a_cell_and_has_its_text(outputs: ModuleType, texts: dict[Path, str]) -> None:
    for page, text in texts.items():
        start, *sections = outputs.CELL.split(text)
        assert outputs.remove_stored(start) == start, page.name
        assert "<!-- output" not in outputs.remove_stored(text), f"{page.name} has a misspelled marker"
        assert all(section.count("<!-- output") <= 1 for section in sections), page.name
        for marker in outputs.TEXT.finditer(text):
            assert marker[0] != marker[1], f"run `make outputs PAGES={page.stem}`"
            assert not re.search(r"\d m?s\b|/\w+/", marker[0]), f"{page.name} stores a time or a path"


def test_the_stored_pictures_are_those_that_pages_show(outputs: ModuleType, texts: dict[Path, str]) -> None:
    texts = texts | {outputs.README: outputs.README.read_text("utf-8")}
    shown = {(page.parent / file).resolve() for page, text in texts.items() for file in outputs.PICTURE.findall(text)}
    assert sorted(shown) == sorted((DOCS / "_static" / "outputs").iterdir()), "run `make outputs`, or delete a file"
    assert [file.name for file in shown if file.stat().st_size > LARGEST_PICTURE] == []


def test_printed_text_is_stored_without_times_paths_and_stderr(outputs: ModuleType) -> None:
    printed = "converged\n0.24 s, of which 0.17 s compiling\n5 value, 0.00 s\nin /tmp/ipykernel_1/23.py:11\n50 steps\n"
    streams = [{"name": "stderr", "text": "a warning\n"}, {"name": "stdout", "text": printed}]
    cell = outputs.NotebookNode(outputs=[outputs.NotebookNode(stream) for stream in streams])
    assert outputs.format_printed(cell, None) == "```text\nconverged\n5 value\nin <cell>:11\n50 steps\n```\n"
    assert outputs.format_printed(cell, 1) == "```text\nconverged\n…\n```\n"
