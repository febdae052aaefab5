"""The generated tables of the documentation: benchmarks, the list of methods, and the results of the claims.

`make tables` rewrites them from `benchmarks/results/`, the catalog and the evidence. A table stands between
`<!-- benchmark solvers/nist -->` and `<!-- end benchmark solvers/nist -->`. To add one, write the first comment.
"""

import itertools
import json
import math
import re
import warnings
from pathlib import Path

import fallline
from fallline.claims._standing import PAPER_ROW, QUALITIES, standing
from fallline.claims.evidence import committed
from fallline.claims.labels import label, misses_only_own_threshold, outcome
from fallline.claims.registry import catalog

DOCS = Path(__file__).parent
ROOT = DOCS.parent
SUBPACKAGES = sorted({row.room for row in catalog().values()})
NOT_SHOWN = ("profile:", "curves:", "runs:")  # titles of results that are not tables for a reader
# Single cases and intermediate figures, which stay in the result files: names of tables, rows or columns.
TRAINING_DETAILS = ("step sizes tried", "second, s", "peak GB")
RAW = {
    "compat/ddp_hooks": ("MB by `bytes_sent`",),
    "compat/scipy_clients": ("the tests that fail with ours",),
    "compat/scipy_tests": ("excluded", "failing"),
    "core/everyday_tools": ("call",),
    "core/full_size": ("fallline alone",),
    "core/raw_units": SUBPACKAGES,
    "core/tenfold": ("at ten times the size",),  # shown as a picture
    "diagnosis/fine_tuning_faults": ("faults", "faults at the first count"),
    "diagnosis/real_faults": ("fault",),
    "diagnosis/unseen_faults": ("faults", "faults at the first count"),
    "distributed/fashion_mnist": TRAINING_DETAILS,
    "federated/fashion_mnist": TRAINING_DETAILS,
    "federated/new_tasks": ("runs at the first count",),
    "networks/pretrained_pruning": ("GB before", "CPU s", "peak GB", "MiniLM"),
    "networks/pruning_to_speed": ("stated speed-up", "CPU minutes for the batches"),
    "solvers/cutest_inequalities": ("not solved by fallline", "left out"),
    "suites/learning": (
        "success",
        "memory / peer's",
        "float32",
        "version",
        "peer's violation",
        "precision",
        "many minima, seed 1",
        "many minima, seed 2",
    ),
    "solvers/whole_calls": ("value / peer's", "steps", "verdict", "standard errors", "success", "largest difference"),
}
# The rows of the suites whose tools can express doubt, by a status or a warning. The other peers vouch for nothing.
TOOLS_WITH_STATUS = ("fallline", PAPER_ROW, "IterativeImputer", "NumPyro's NUTS")
# Standard errors that the pages state in their text, by the name of a column or the title of a table.
STATED_ERRORS = {
    "networks/pretrained_pruning": {"accuracy": 0.02},
    "networks/pruning_to_speed": {"accuracy": 0.01, "chrF": 1},
}
# Times and their ratios vary by about a tenth between runs, so they keep two digits.
TIME_VARIATION = 0.1
# The name of a time or of a ratio of times. "peer's" and "within 5 s" are none.
TIME = re.compile(r"(?<!')(?<!\d )\b(m?s|seconds|minutes|time|speed-up|ratio)\b")
# Benchmarks in which every fractional figure varies as a time does, whatever its name.
TIMINGS = (
    "compat/optimizer_steps",
    "fitting/many_fits",
    "solvers/whole_calls",
)
PERCENT_RESOLUTION = 0.1  # no percentage rests on enough runs for a second decimal
MARKED = re.compile(
    r"^<!-- (benchmark \S+|methods|evidence|standings) -->(?:.*?^<!-- end \1 -->)?", re.DOTALL | re.MULTILINE
)


def updated(text, **generators):
    """The text of a page with its tables generated anew. `generators` replace those of this module, by name."""
    generators = {
        "benchmark": benchmark,
        "methods": methods,
        "evidence": evidence,
        "standings": standings,
        **generators,
    }

    def generate(found):
        name, *arguments = found[1].split()
        if generators[name] is benchmark and not results_file(*arguments).exists():
            warnings.warn(f"no table for {found[1]}: {results_file(*arguments)} is missing", stacklevel=1)
            return found[0]
        return f"<!-- {found[1]} -->\n{''.join(generators[name](*arguments))}\n<!-- end {found[1]} -->"

    return MARKED.sub(generate, text)


def list_pages():
    """The committed pages; the build adds those in `methods/`."""
    return sorted(page for folder in ("", "guides", "reference", "benchmarks") for page in (DOCS / folder).glob("*.md"))


def outdated():
    """The pages whose tables differ from their sources, with their new text."""
    texts = {page: page.read_text("utf-8") for page in list_pages()}
    return {page: new for page, text in texts.items() if (new := updated(text)) != text}


def source_file(row):
    """The module of a method, whose docstring describes it. Its page exists only in the built documentation."""
    return f"../src/{row.module.replace('.', '/')}.py"


def methods():
    """The methods of each subpackage, by the problem that one has."""
    for room in SUBPACKAGES:
        yield f"\n## {room.capitalize()}\n\n{getattr(fallline, room).__doc__}\n"
        yield "\n| I have | method | call | quality | time / peer's | peer |\n|---|---|---|---|---|---|\n"
        for row in catalog().values():
            if row.room == room:
                link = f"[{row.title}]({source_file(row)})"
                lines = [[row.have, link, *standing_cells(row)]]
                if standing(row, paper=True):
                    lines.append(["", "in the paper's form", *standing_cells(row, paper=True)])
                for cells in lines:
                    yield f"| {' | '.join(map(cell, cells))} |\n"


def standing_cells(row, paper=False):
    """The call of a tool that was measured, its quality, its ratio of time, and its peer."""
    found = standing(row, paper=paper)
    if found is None:
        return [f"`fl.{row.room}.{row.function}`", "not measured" if row.use == "tool" else row.use, "", ""]
    return [f"`fl.{found.call}`", found.quality, found.format_time_ratio(), found.peer]


def count_qualities(rows, paper=False):
    """How many of these tools have each quality, as text."""
    qualities = [standing_cells(row, paper)[1] for row in rows]
    return ", ".join(f"{qualities.count(kind)} *{kind}*" for kind in (*QUALITIES, "not measured") if kind in qualities)


def standings():
    """How many tools have each quality, by default and in their papers' forms, and how their times compare."""
    tools = [row for row in catalog().values() if row.use == "tool"]
    yield f"\nOf {len(tools)} tools, by default: {count_qualities(tools)}.\n"

    ratios = [found.time_ratio for found in map(standing, tools) if found and found.time_ratio]
    faster = sum(ratio < 1 for ratio in ratios)
    far_slower = sum(ratio > 10 for ratio in ratios)
    yield f"Of the {len(ratios)} with a recorded time, {faster} are faster than their peer, "
    yield f"and {far_slower} take over ten times as long.\n"

    with_two_forms = [row for row in tools if standing(row, paper=True)]
    yield f"\nOf the {len(with_two_forms)} tools with two standings, "
    yield f"the defaults are {count_qualities(with_two_forms)}. "
    yield f"The papers' forms are {count_qualities(with_two_forms, paper=True)}.\n"


def evidence(link=source_file):
    """How many methods have each label; then all methods, with their headline's result and their other claims.

    `link` gives the target of the link of a method, from `docs/`. The table stands in `reference/`.
    """
    stored = {name: committed(name) for name in catalog()}
    labels = [str(label(row, stored[row.id])) for row in catalog().values()]
    counts = sorted(((labels.count(name), name) for name in set(labels)), reverse=True)
    yield f"\nOf {len(labels)} methods: {', '.join(f'{count} *{name}*' for count, name in counts)}.\n"
    versions = sorted({found["versions"]["fallline"] for found in stored.values() if found})
    yield f"Measured with fallline {', '.join(versions)}.\n"
    yield "\n| method | label | the paper's scale | our scale | other claims that did not hold |\n"
    yield "|---|---|---|---|---|\n"
    for row, result in zip(catalog().values(), labels, strict=True):
        found = stored[row.id] or {"claims": []}
        main = [claim for claim in found["claims"] if claim["name"] in row.headline.claims]
        marks = "†" * any(claim["kind"] == "comparison" and not has_interval(claim) for claim in main)
        marks += "‡" * any(claim["name"] in row.revised and "confirmation" not in claim for claim in main)
        marks += "§" * any(claim.get("scale") == "full" for claim in main)
        marks += "¶" * any(misses_only_own_threshold(row, claim) for claim in main)
        others = [claim for claim in found["claims"] if claim not in main]
        missed = ", ".join(claim["name"] for claim in others if outcome(row, claim) not in ("reproduced", "passed"))
        ours = row.headline.our_scale
        if row.headline.full_data:
            ours += "; also [Fashion-MNIST](../benchmarks/distributed.md#fashion-mnist)"
        cells = [f"[{row.title}](../{link(row)})", f"**{result}**{marks}", row.headline.paper_scale, ours, missed]
        yield f"| {' | '.join(cells)} |\n"


def has_interval(claim):
    """Whether a claim was judged by confidence intervals."""
    return bool(claim.get("effects")) or all(check["interval"] for check in claim["checks"])


def results_file(name):
    """The JSON file of a benchmark."""
    return ROOT / "benchmarks" / "results" / f"{name}.json"


def benchmark(name):
    """The recorded results of a benchmark, such as "solvers/nist", as tables with their command and hardware."""
    found = json.loads(results_file(name).read_text("utf-8"))
    version = found["versions"]["fallline"]
    shown = without(found["tables"], RAW.get(name, ()))
    if name.startswith("suites/") and "tool" in shown:
        shown["tool"] = {tool: with_plain_failures(tool, row) for tool, row in shown["tool"].items()}
    tables = {title: rows for title, rows in shown.items() if rows and not title.startswith(NOT_SHOWN)}
    for title, rows in merged(tables):
        columns = list(dict.fromkeys(column for row in rows.values() for column in row))
        if all(row.get("version") == version for row in rows.values()):
            columns.remove("version")
        yield f"\n| {' | '.join([title, *columns])} |\n|{'---|' * (len(columns) + 1)}\n"
        for heading, row in rows.items():
            errors = uncertainties(name, title, heading, row)
            figures = [rounded(row.get(column, ""), errors.get(column)) for column in columns]
            cells = [heading, *figures]
            yield f"| {' | '.join(map(cell, cells))} |\n"
    machine = found["hardware"]
    cores = "1 core" if machine["cores"] == 1 else f"{machine['cores']} cores"
    yield f"\nMeasured by `{found['command']}` with fallline {version} on {cores} ({machine['processor']}).\n"


def with_plain_failures(tool, row):
    """A suite's row in which the unflagged failures are "wrong", and which says if the tool has no status."""
    counts = {"right": row["right"], "flagged": row["flagged"], "wrong": row["wrong with success"]}
    shown = counts | without(row, ("wrong with success",))
    return shown if tool in TOOLS_WITH_STATUS else shown | {"of the right, without success": "no status"}


def uncertainties(name, title, heading, row):
    """The uncertainty of each number in a row of a benchmark's table, where one is known."""
    numbers = {column: value for column, value in row.items() if type(value) in (int, float)}
    stated = STATED_ERRORS.get(name, {})
    errors = {}
    for column, value in numbers.items():
        label = column or heading  # a list of figures has no names of columns
        is_time = TIME.search(label) or title.startswith("CPU s") or (name in TIMINGS and isinstance(value, float))
        if label in stated or title in stated:
            errors[column] = stated.get(label, stated.get(title))
        elif is_time:
            errors[column] = TIME_VARIATION * abs(float(f"{value:.2g}"))  # so that 0.997 becomes 1.0, not 1.00
        elif label.endswith(", %"):
            errors[column] = PERCENT_RESOLUTION

    # A measured standard error follows its figure, and decides for both.
    for column, following in itertools.pairwise(numbers):
        if following == "its standard error":
            errors[column] = errors[following] = numbers[following]
    return errors


def rounded(value, error):
    """A number up to the leading digit of its uncertainty, as text. Without an uncertainty, the value itself."""
    if not error or not math.isfinite(error):
        return value
    decimals = -math.floor(math.log10(error))
    if type(value) is int:
        decimals = min(decimals, 0)
    short = round(value, decimals)
    is_tiny = 0 < abs(short) < 1e-4  # where Python, and so `cell`, turns to an exponent
    return f"{short:g}" if is_tiny else f"{short:z,.{max(decimals, 0)}f}"


def without(figures, names):
    """Nested figures without the entries of these names, at any depth."""
    if not isinstance(figures, dict):
        return figures
    return {name: without(inner, names) for name, inner in figures.items() if name not in names}


def merged(tables):
    """Each table as its title and its rows by columns. Consecutive lists of figures become the rows of one table where
    more than half of the names of the shorter list are in the other."""
    groups = []
    names = set()
    for title, rows in tables.items():
        flat = set() if any(isinstance(row, dict) for row in rows.values()) else set(rows)
        if 2 * len(flat & names) > min(len(flat), len(names)):
            groups[-1][title] = rows
        else:
            groups.append({title: rows})
        names = flat
    for group in groups:
        if len(group) > 1:
            yield "", group
        else:
            [(title, rows)] = group.items()
            yield title, {heading: row if isinstance(row, dict) else {"": row} for heading, row in rows.items()}


def cell(value):
    """A recorded value in a table: floats to three digits, and large numbers with separators."""
    if isinstance(value, float):
        short = float(f"{value:.3g}")
        return f"{short:,.0f}" if 1e3 <= abs(short) < 1e9 else f"{value:z.3g}"
    return f"{value:,}" if type(value) is int else str(value).replace("|", r"\|")


if __name__ == "__main__":
    for page, text in outdated().items():
        page.write_text(text, "utf-8")
        print(f"rewrote {page.relative_to(ROOT)}")
