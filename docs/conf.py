"""Sphinx: pages in Markdown by MyST-NB, the interface from docstrings, the methods from the catalog."""

import re
import sys
from pathlib import Path

import docutils.utils
from docutils import nodes
from myst_parser.parsers.sphinx_ import MystParser
from sphinx.addnodes import pending_xref
from sphinx.util.docutils import SphinxDirective

import fallline

sys.path.insert(0, str(Path(__file__).parent))
import generated_tables
import outputs
import pages

project = "fallline"
author = "The fallline developers"
version = release = fallline.__version__

extensions = ["sphinx.ext.autodoc", "myst_nb", "sphinxcontrib.bibtex"]
exclude_patterns = ["_build", "jupyter_execute"]
html_theme = "furo"
html_title = f"fallline {version}"
html_static_path = ["_static"]
html_css_files = ["pages.css"]
html_copy_source = html_show_sphinx = html_show_copyright = False
pygments_style = "friendly"

myst_enable_extensions = ["deflist"]  # no dollars: formulas are Unicode, as in the docstrings
myst_heading_anchors = 3
nb_execution_mode = "cache"
nb_execution_cache_path = str(outputs.CACHE)
nb_execution_raise_on_error = True
nb_execution_timeout = outputs.SECONDS_PER_CELL
bibtex_bibfiles = ["references.bib"]

autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_typehints = "none"
autodoc_preserve_defaults = True
python_maximum_signature_line_length = 80

# Earlier names of pages, which links from elsewhere may have.
REDIRECTS = {
    "benchmarks": "benchmarks/index",
    "faults": "guides/diagnosis",
    "growth": "benchmarks/scaling",
    "labels_and_simulators": "guides/bilevel",
    "many_small_tasks": "guides/meta_learning",
    "training": "guides/diagnosis",
    "your_network": "guides/network_bounds",
}

PUBLIC = {name: f"{place.__name__}.{name}" for place in (*pages.PLACES, fallline) for name in place.__all__}


# x_t, x_{t+1}, Var_i, Σ^{1/2}; but learning_rate is a name.
SCRIPT = re.compile(
    r"(?<=\S)(?:([_^])\{([^{}]*)\}|(\^|(?:(?<![A-Za-z][a-z])|(?=_[a-z]\b))_)"
    r"(\([^()]*\)|[a-z\u0300-\u036f]+|[0-9]+|[A-ZΑ-Ωα-ω]))"
)


def with_scripts(text):
    """A formula as nodes, with its subscripts and superscripts."""
    end = 0
    for found in SCRIPT.finditer(text):
        kind = nodes.subscript if found[1] == "_" or found[3] == "_" else nodes.superscript
        yield from (nodes.Text(text[end : found.start()]), kind("", found[2] or found[4]))
        end = found.end()
    yield nodes.Text(text[end:])


class Markdown(SphinxDirective):
    """What the package says: Markdown, where a public name in backticks is a link and x_t a formula."""

    has_content = True

    def run(self):
        document = docutils.utils.new_document(self.get_source_info()[0], self.state.document.settings)
        # A bar between spaces ends a cell of a table; the others are absolute values.
        rows = [re.sub(r"(?<=\S)\||\|(?=\S)", r"\|", line) if line[:2] == "| " else line for line in self.content]
        MystParser().parse("\n".join(rows), document)
        for text in list(document.findall(nodes.Text)):
            if not isinstance(text.parent, nodes.literal) and text.parent.get("language", "none") == "none":
                text.parent.replace(text, list(with_scripts(text)))
        for literal in list(document.findall(nodes.literal)):
            name = literal.astext()
            if name in PUBLIC:
                place = {"refdomain": "py", "reftype": "obj", "reftarget": PUBLIC[name], "refdoc": self.env.docname}
                literal.replace_self(pending_xref("", literal.deepcopy(), refexplicit=True, **place))
        return document.children


def as_markdown(app, what, name, obj, options, lines):
    """Hand a docstring to MyST. The page of a method shows the example of its main function at the top, not here."""
    if "no-index" in options and name in pages.MAIN_FUNCTIONS:
        lines[:] = "\n".join(lines).partition(pages.EXAMPLE)[0].splitlines()
    if what != "module":
        lines[:] = [".. markdown::", "", *(f"   {line}" for line in lines), ""]


def fill(app, docname, source):
    """Put what is drawn from the package in its places, and remember it. Fresh outputs replace the stored ones."""
    text = pages.filled(source[0])
    app.env.metadata[docname]["filled"] = text
    source[0] = text if app.config.nb_execution_mode == "off" else outputs.remove_stored(text)


def refilled(app, env, added, changed, removed):
    """The pages in which something else is to be drawn than when Sphinx read them last."""
    texts = {name: Path(env.doc2path(name)).read_text("utf-8") for name in env.metadata.keys() - removed}
    return [name for name, text in texts.items() if pages.filled(text) != env.metadata[name].get("filled")]


def is_skipped(app, what, name, obj, skip, options):
    """Leave out what scikit-learn adds to estimators: its text is not Markdown."""
    return True if name.startswith("set_") and name.endswith("_request") else None


def remove_blank_outputs(app, doctree):
    """Remove the empty box that an erased progress line leaves below a cell."""
    for block in list(doctree.findall(nodes.literal_block)):
        if "output" in block["classes"] and not block.astext().strip():
            block.replace_self(nodes.comment())


def write_redirects(app, error):
    """Write a page under each earlier name that forwards the browser. Up to 0.3.0 no page was in a folder."""
    names = [page.relative_to(app.srcdir).with_suffix("") for page in generated_tables.list_pages()]
    moved = {page.name: page.as_posix() for page in names if page.parent.name and page.name != "index"}
    for old, new in (moved | REDIRECTS).items():
        page = f'<!doctype html><meta http-equiv="refresh" content="0; url={new}.html"><a href="{new}.html">Moved</a>'
        Path(app.outdir, f"{old}.html").write_text(page, "utf-8")


def setup(app):
    app.add_directive("markdown", Markdown)
    app.connect("builder-inited", lambda app: pages.write_methods())
    app.connect("build-finished", write_redirects)
    app.connect("env-get-outdated", refilled)
    app.connect("source-read", fill)
    app.connect("doctree-read", remove_blank_outputs)
    app.connect("autodoc-process-docstring", as_markdown)
    app.connect("autodoc-skip-member", is_skipped)
