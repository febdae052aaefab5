"""The outputs of examples that are stored in the pages, so that they can be read in the repository.

`make outputs` runs the pages that store any, and `make outputs PAGES="fitting transport"` runs those that it names.
Below a `{code-cell}`, and before the next one, a page may ask for

- what the cell prints, by the line `<!-- output -->`, or `<!-- output 5 -->` for five lines: a `text` block follows;
- the cell's figure, by an ordinary image `![What it shows](../_static/outputs/some_name.png)`: that file is written.
  Name it `.jpg` if it has photographs, since a `.png` gets few colors.

The name `README` draws the figure of that file's race.

Runs are cached with those of `make docs-executed`, which shows every cell's own output in place of the stored ones.
"""

import base64
import io
import os
import re
import sys
from pathlib import Path

import generated_tables
import pages
from jupyter_cache import get_cache
from jupyter_cache.base import CacheBundleIn
from jupyter_cache.executors.utils import single_nb_execution
from myst_nb.core.read import read_myst_markdown_notebook
from nbformat import NotebookNode
from nbformat.v4 import new_code_cell, new_notebook
from PIL import Image

CACHE = generated_tables.DOCS / "_build" / ".jupyter_cache"
README = generated_tables.DOCS.parent / "README.md"
SECONDS_PER_CELL = 300  # a cell starts processes, and machines may be busy
COLORS = 64  # enough for smooth lines and color maps, and far smaller than full color
JPEG_QUALITY = 85  # titles stay sharp
CELL = re.compile(r"^(?=```\{code-cell\})", re.MULTILINE)
TEXT = re.compile(r"^(<!-- output(?: (\d+))? -->\n)(?:```text\n.*?^```\n)?", re.DOTALL | re.MULTILINE)
PICTURE = re.compile(r"^!\[.+\]\((\S*_static/outputs/\w+\.(?:png|jpg))\)\n", re.MULTILINE)
# What differs from run to run: the times in a printed result, and the file in which the kernel keeps a cell.
TIMES = re.compile(r"^[\d.]+ s(, of which .* compiling)?\n|(,| in) [\d.]+ s\b", re.MULTILINE)
CELL_FILE = re.compile(r"\S*ipykernel_\d+[/\\]\d+\.py")


def remove_stored(text: str) -> str:
    """The text of a page without its stored outputs."""
    return PICTURE.sub("", TEXT.sub("", text))


def run(page: Path) -> list[NotebookNode]:
    """The code cells of a page with their outputs, from the cache unless they or the code that they call changed."""
    notebook = read_myst_markdown_notebook(pages.filled(page.read_text("utf-8")))
    cache = get_cache(CACHE)
    try:
        _, notebook = cache.merge_match_into_notebook(notebook)
    except KeyError:
        done = single_nb_execution(notebook, cwd=str(page.parent), timeout=SECONDS_PER_CELL, allow_errors=False)
        if done.err is not None:
            raise ValueError(done.exc_string) from None
        cache.cache_notebook_bundle(CacheBundleIn(notebook, str(page)), check_validity=False, overwrite=True)
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def format_printed(cell: NotebookNode, limit: int | None) -> str:
    """A block with up to `limit` lines of what a cell printed. Warnings and progress bars are not on stdout."""
    printed = "".join(output.text for output in cell.outputs if output.get("name") == "stdout")
    if not printed.strip():
        raise ValueError(f"<!-- output --> follows a cell that prints nothing:\n{cell.source}")
    lines = CELL_FILE.sub("<cell>", TIMES.sub("", printed)).strip("\n").splitlines()
    shown = lines if limit is None or len(lines) <= limit else [*lines[:limit], "…"]
    return "".join(f"{line.rstrip()}\n" for line in ["```text", *shown, "```"])


def save_figures(cell: NotebookNode, files: list[Path]) -> None:
    """Write the first figures of a cell into the files."""
    figures = [output.data["image/png"] for output in cell.outputs if "image/png" in output.get("data", {})]
    if len(figures) < len(files):
        raise ValueError(f"{files[-1].name} follows a cell that does not draw it:\n{cell.source}")
    for file, figure in zip(files, figures, strict=False):
        picture = Image.open(io.BytesIO(base64.b64decode(figure))).convert("RGB")
        file.parent.mkdir(exist_ok=True)
        if file.suffix == ".png":
            picture = picture.quantize(COLORS, Image.Quantize.FASTOCTREE)
        picture.save(file, optimize=True, quality=JPEG_QUALITY)


def store(page: Path) -> None:
    """Run a page, and write the outputs that it asks for."""
    cells = run(page)
    text, *sections = CELL.split(page.read_text("utf-8"))
    for cell, section in zip(cells, sections, strict=True):
        save_figures(cell, [page.parent / file for file in PICTURE.findall(section)])
        if marker := TEXT.search(section):
            limit = int(marker[2]) if marker[2] else None
            text += section.replace(marker[0], marker[1] + format_printed(cell, limit))
        else:
            text += section
    page.write_text(text, "utf-8")


def store_readme_figure() -> None:
    """Run the README's last example, and write its figure."""
    *_, source = re.findall(r"^```python\n(.*?)^```", README.read_text("utf-8"), re.DOTALL | re.MULTILINE)
    done = single_nb_execution(new_notebook(cells=[new_code_cell(source)]), None, SECONDS_PER_CELL, allow_errors=False)
    if done.err is not None:
        raise ValueError(done.exc_string)
    save_figures(done.nb.cells[0], [generated_tables.DOCS / "_static" / "outputs" / "first_race.png"])


def main(names: list[str]) -> int:
    """Store the outputs of the named pages, or of all that have any. The exit status is 1 if a page failed."""
    os.environ.pop("MPLBACKEND", None)  # the kernel's own backend hands the figures over
    texts = {page: page.read_text("utf-8") for page in generated_tables.list_pages()}
    runnable = {page.stem: page for page, text in texts.items() if CELL.search(text)}
    with_outputs = [name for name, page in runnable.items() if remove_stored(texts[page]) != texts[page]]
    runnable["README"] = README
    if unknown := sorted(set(names) - set(runnable)):
        sys.exit(f"No page with examples is named {', '.join(unknown)}. Choose from {', '.join(runnable)}.")
    failed = False
    for name in names or [*with_outputs, "README"]:
        print(name, flush=True)
        try:
            if name == "README":
                store_readme_figure()
            else:
                store(runnable[name])
        except ValueError as error:
            print(error, file=sys.stderr)
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
