"""What the documentation draws from the package: a page and pictures for each method, and parts of committed pages."""

import hashlib
import importlib
import importlib.util
import inspect
import itertools
import json
import multiprocessing
import pkgutil
import re
import shutil
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import generated_tables

import fallline
from fallline import parts
from fallline.claims import drawing
from fallline.claims.evidence import claims_of, committed, finding_of, source_hash
from fallline.claims.labels import label, outcome
from fallline.claims.registry import catalog
from fallline.report import figures, findings

DOCS = Path(__file__).parent
ROOT = DOCS.parent
METHODS = DOCS / "methods"
EXAMPLE = "**Example:**"
MAIN_FUNCTIONS = {f"fallline.{row.room}.{row.function}" for row in catalog().values()}
PLACES = [getattr(fallline, room) for room in ("problems", *generated_tables.SUBPACKAGES)]
PUBLIC_PARTS = ("curvature", "mirror", "prox")

# ---- a page for each method ------------------------------------------------------------------


def write_methods():
    """Write the page of each method, and its pictures where these are older than what they are drawn from."""
    METHODS.mkdir(exist_ok=True)
    for old in METHODS.iterdir():
        if old.stem not in catalog():
            shutil.rmtree(old) if old.is_dir() else old.unlink()
    guide = {page: code_of(page.read_text("utf-8")) for page in generated_tables.list_pages()}
    # Drawing takes a second or two a method; processes of their own, since those that JAX is in must not fork.
    with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as pool:
        list(pool.map(draw, catalog()))
    for row in catalog().values():
        found = committed(row.id)
        text = "".join(method(row, found, [page.relative_to(DOCS) for page, code in guide.items() if uses(code, row)]))
        page = METHODS / f"{row.id}.md"
        if not page.exists() or page.read_text("utf-8") != text:  # Sphinx reads again what was written again
            page.write_text(text, "utf-8")


def draw(name):
    """Draw the figure of each claim of a method, and its small picture."""
    row = catalog()[name]
    found = committed(name)
    if found is None:
        return
    folder = METHODS / row.id
    small = picture(row)
    evidence = Path(fallline.__file__).parent / "evidence" / f"{row.id}.json"
    modules = [sys.modules[name] for name in (__name__, findings.__name__, figures.__name__, drawing.__name__)]
    sources = [evidence, importlib.util.find_spec(row.claim).origin, *(module.__file__ for module in modules)]
    if small.exists() and small.stat().st_mtime > max(Path(source).stat().st_mtime for source in sources):
        return
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for claim in found["claims"]:
        svg = findings.draw_claim_figure(row, claim)
        if svg is not None:
            (folder / f"{claim['name']}.svg").write_text(svg, "utf-8")
    draw_small(row, found).savefig(small, dpi=200)


def draw_small(row, found):
    """The first figure of a method without any words, to tell it from others at a glance."""
    figure = figures.new_figure(2.4, 1.5)
    others = figures.new_figure(9, 3)
    axis = figure.subplots()
    first = found["claims"][0]
    for claim, measured in zip(claims_of(row), found["claims"], strict=False):
        if claim.draw is not None:
            claim.draw(measured["measured"], axis, *(others.add_subplot() for _ in range(claim.panels - 1)))
            break
    else:  # then the first check, beside that of the control
        heights = [first[part][0]["value"] or 0 for part in ("checks", "control_checks")]
        axis.bar([0, 1], heights, color=drawing.COLORS[:2], log=min(heights) > 0)
    for extra in (*figure.axes[1:], *axis.texts, *filter(None, [axis.get_legend()])):
        extra.remove()
    axis.set(xlabel="", ylabel="", title="")
    axis.tick_params(which="both", length=0, labelbottom=False, labelleft=False)
    axis.spines[["top", "right"]].set_visible(False)
    return figure


def picture(row):
    """The file with the small picture of a method."""
    return METHODS / row.id / "small.png"


def method(row, found, guide):
    """The page of one method: what it is for, its example, what its module says, its functions, its evidence."""
    summary, _, description = row.description().partition("\n\n")
    facts = [f"A {row.use}. Largest run: {row.largest_run}."]
    facts.append(f"Result: [{label(row, found)}](#claims)." if found else "No evidence yet.")
    if row.source.arxiv:
        facts.append(f"Paper: [arXiv {row.source.arxiv}](https://arxiv.org/abs/{row.source.arxiv}).")
    if guide:
        facts.append(f"In the guide: {', '.join(f'[](../{page})' for page in guide)}.")
    yield f"""# {row.title}

I have {row.have}.

````{{markdown}}
{summary}
````

{" ".join(facts)}

{example(row)}
## Algorithm

````{{markdown}}
{labelled(description)}
````

## Functions

```{{eval-rst}}
"""
    for name in row.kinds:
        yield f".. autofunction:: fallline.{row.room}.{name}\n   :no-index:\n\n"
    yield "```\n"
    if found:
        versions = ", ".join(f"{name} {version}" for name, version in found["versions"].items())
        yield f"\n## Claims\n\n{headline(row, found)}\nMeasured with {versions}; {found['device']}.\n"
        yield from (claim_section(row, claim) for claim in found["claims"])
    yield f"\n## Source\n\n```bibtex\n{row.source.bibtex()}\n```\n"


def example(row):
    """The example at the end of the docstring of a method's main function."""
    _, found, text = inspect.getdoc(row.load()).partition(EXAMPLE)
    return f"## Example\n\n````{{markdown}}\n{text.strip()}\n````\n" if found else ""


def labelled(description):
    """The docstring of a method's module, with the first words of its paragraphs on the paper in bold."""
    return re.sub(r"(?<=\n\n)(Sources?|Guarantee|Departures|Counted calls)(?=[:,])", r"**\1**", description)


RELATION = {"<=": "≤", ">=": "≥"}
MET = {True: "met", False: "**missed**", None: "open"}


def headline(row, found):
    """The paper's main statement, what was found of it, and both scales."""
    on_full_data = (
        f"On a full data set\n: {row.headline.full_data} ([The runs](../benchmarks/distributed.md#fashion-mnist))\n\n"
    )
    return f"""Headline
: {row.headline.statement}

Result
: **{label(row, found)}** ([what that means](../reference/claims.md))

The paper's scale
: {row.headline.paper_scale}

Our scale
: {row.headline.our_scale}

{on_full_data if row.headline.full_data else ""}Code checked against
: {row.checked_against}

[Run beside the authors' code](../benchmarks/authors_code.md)
: {describe_comparisons(row)}
"""


def describe_comparisons(row):
    """Say what was compared with the authors' code, at which commit, and with which outcome."""
    lines = (ROOT / "benchmarks/results/authors/numbers.jsonl").read_text("utf-8").splitlines()
    results = [result for result in map(json.loads, lines) if result["method"] == row.id]
    if not results:
        return "No."
    outcomes = "".join("\n  - {subject}: {outcome} ({difference:.0e})".format(**result) for result in results)
    return f"Yes, {results[0]['repository']} at {results[0]['commit'][:7]}, with these differences:{outcomes}"


def claim_section(row, claim):
    """One claim: what it says, what was measured, and the control."""
    seeds = f"{claim['seeds']} seed" + ("s" if claim["seeds"] != 1 else "")
    figure = f"{row.id}/{claim['name']}.svg"
    shown = f"![{claim['name']}]({figure})" if (METHODS / figure).exists() else ""
    said = next(finding_of(row, one) for one in claims_of(row) if one.name == claim["name"])
    finding = f"What we found: {said}" if said else ""
    effects = "".join(f"- {findings.describe_effect(effect)}\n" for effect in claim.get("effects", ()))
    return f"""
### {claim["name"]} ({row.role(claim["name"])}): {outcome(row, claim)}

````{{markdown}}
{claim["statement"]}

{effects}
{findings.describe_revision(row, claim)}

{shown}

{table("measured", claim["checks"])}
{table("control", claim["control_checks"])}

{finding}

Refuted by
: {claim["refuted_by"]}

Control
: {claim["control"]}

Thresholds
: {claim["tolerance"]}

Source
: {claim["source"]}; {seeds}, float{claim["precision"]}
````
"""


def table(heading, checks):
    """Checks with their values and thresholds."""
    lines = [f"| {heading} | value | threshold | |", "|---|---|---|---|"]
    for check in checks:
        threshold = f"{RELATION[check['relation']]} {check['threshold']:.4g}"
        lines.append(f"| {check['name']} | {number(check)} | {threshold} | {MET[check['met']]} |")
    return "\n".join(lines) + "\n"


def number(check):
    """A measured value, with its interval where it has one."""
    value = "not finite" if check["value"] is None else f"{check['value']:.4g}"
    return value if check["interval"] is None else value + " [{:.3g}, {:.3g}]".format(*check["interval"])


# ---- parts of committed pages, each in the place of the comment that names it ----------------


def methods():
    """The methods of each subpackage, by the problem that one has."""
    for room in generated_tables.SUBPACKAGES:
        yield f"\n## {room.capitalize()}\n\n{getattr(fallline, room).__doc__}\n"
        yield from cards(row for row in catalog().values() if row.room == room)


def gallery():
    """A dozen methods for the first page: one of each subpackage, then a second one, until there are enough."""
    grouped = ([row for row in catalog().values() if row.room == room] for room in generated_tables.SUBPACKAGES)
    turns = itertools.chain.from_iterable(itertools.zip_longest(*grouped))
    yield from cards(itertools.islice(filter(None, turns), 12))


def cards(rows):
    """Methods side by side: a small picture, the link, and the problem."""
    yield "\n```{container} cards\n"
    for row in rows:
        page = f"methods/{row.id}.md"
        small = picture(row)
        shown = f"[![{row.title}]({small.relative_to(DOCS)})]({page})" if small.exists() else ""
        yield f"- {shown}\n  **[{row.title}]({page})**\\\n  I have {row.have}.\n"
        standings = (generated_tables.standing(row, paper=paper) for paper in (False, True))
        yield from (f"  `fl.{found.call}` is {found}.\n" for found in standings if found)
    yield "```\n"


def interface():
    """What each subpackage offers, by the modules that have it; then the public modules of `parts`."""
    seen = set()
    for place in PLACES:
        yield f"\n## {place.__name__}\n\n{place.__doc__}\n"
        modules = {}
        for name in place.__all__:
            thing = getattr(place, name)
            if inspect.isfunction(thing) or inspect.isclass(thing):
                modules.setdefault(thing.__module__, []).append(f"{place.__name__}.{name}")
                seen.add(thing)
        yield from itertools.starmap(described, sorted(modules.items()))
    yield f"\n## {parts.__name__}\n\n{parts.__doc__}\n"
    for part in PUBLIC_PARTS:
        module = importlib.import_module(f"{parts.__name__}.{part}")
        offered = {name: getattr(module, name) for name in getattr(module, "__all__", ())}
        others = [
            f"{module.__name__}.{name}"
            for name, thing in offered.items()
            if (inspect.isfunction(thing) or inspect.isclass(thing)) and thing not in seen
        ]
        if others:
            yield described(module.__name__, others)


def described(module, names):
    """The functions and classes of one module, below the first words of its docstring."""
    heading = sys.modules[module].__doc__.splitlines()[0].partition(":")[0].rstrip(".")
    lines = []
    for name in names:
        path, _, last = name.rpartition(".")
        is_class = inspect.isclass(getattr(sys.modules[path], last))
        lines.append(f".. autoclass:: {name}\n   :members:" if is_class else f".. autofunction:: {name}")
    return "\n### {}\n\n```{{eval-rst}}\n{}\n```\n".format(heading, "\n".join(lines))


def changelog():
    """The changelog."""
    yield (ROOT / "CHANGELOG.md").read_text("utf-8")


def filled(text):
    """The text of a committed page with what is drawn from the package.

    Outputs of examples are cached by their code and by what the page says of its kernel. So it says there which code of
    the library the examples run: a change of that code runs them again.
    """
    # Here a method has a page and a picture, which the committed tables cannot link to.
    text = generated_tables.updated(
        text, methods=methods, evidence=lambda: generated_tables.evidence(lambda row: f"methods/{row.id}.md")
    )
    for part in (gallery, interface, changelog):
        place = f"<!-- {part.__name__} -->"
        if place in text:
            text = text.replace(place, "".join(part()))
    return text.replace("\n  name: python3\n", f"\n  name: python3\n  runs: {hash_behind(code_of(text))}\n", 1)


def code_of(text):
    """The Python code of a page."""
    return "".join(re.findall(r"^```(?:python|\{code-cell\} python3)\n(.*?)^```", text, re.DOTALL | re.MULTILINE))


def uses(code, row):
    """Whether code names a function of a method."""
    return any(re.search(rf"\.{name}\b", code) for name in row.kinds)


def hash_behind(code):
    """A hash over what code runs: the modules of fallline that it names, what they import, examples, other packages."""
    imports = " ".join(re.findall(r"^.*\bimport\b.*$", code, re.MULTILINE))
    words = {*re.findall(r"\w+", imports), *re.findall(r"\.(\w+)", code)}
    named = {module.name for module in pkgutil.walk_packages(fallline.__path__, "fallline.")}
    modules = {name for name in named if name.rpartition(".")[2] in words}
    modules |= {getattr(fallline, name).__module__ for name in fallline.__all__}
    files = [ROOT / "constraints.txt", *(file for file in sorted(ROOT.glob("examples/*.py")) if file.name in code)]
    behind = [*map(source_hash, sorted(modules)), *(file.read_text("utf-8") for file in files)]
    return hashlib.sha256("".join(behind).encode()).hexdigest()[:16]
